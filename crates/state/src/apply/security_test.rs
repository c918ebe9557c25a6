//! Tests for join tokens, the keys of agents, users and the audit trail.

use std::sync::Arc;

use bytes::Bytes;
use mesarch_types::Millis;

use crate::{
    Command, Outcome,
    command::{AuditSubject, Audited, BeginTerm, DrainAgent, MarkAgentGone, SecurityChange},
    model::{AUDIT_RECORDS_MAX, Origin, Revocation, StoredAuthority, User, Verifier},
    outcome::{OperatorError, SecurityError},
    snapshot,
    testing::*,
};

fn authority(generation: u64, previous: Option<&str>) -> Arc<StoredAuthority> {
    let previous = previous.map(str::to_owned);
    Arc::new(StoredAuthority {
        generation,
        root: "root".into(),
        key: Bytes::new(),
        cross: Vec::new(),
        previous,
    })
}

fn user(is_admin: bool) -> User {
    User { is_admin, verifier: Verifier::Password("hash".into()) }
}

fn secure(world: &mut World, change: SecurityChange) -> Result<(), SecurityError> {
    match world.apply(Command::Secure(change)).outcome {
        Outcome::Done => Ok(()),
        Outcome::Denied(OperatorError::Security(error)) => Err(error),
        other => panic!("{other:?}"),
    }
}

fn initialize() -> SecurityChange {
    SecurityChange::Initialize {
        authority: authority(1, None),
        admin: ("admin".into(), user(true)),
        permissive: false,
    }
}

fn token(id: &str, is_for_masters: bool, lifetime: Millis) -> SecurityChange {
    SecurityChange::CreateJoinToken { id: id.into(), is_for_masters, hash: [0; 32], lifetime, uses: 1 }
}

/// Returns a cluster with a CA and the token `t` for one agent.
fn secured() -> World {
    let mut world = World::new();
    secure(&mut world, initialize()).expect("a new cluster");
    secure(&mut world, token("t", false, Millis::FOREVER)).expect("there is a CA");
    world
}

fn join(token: Option<&str>, key: u8, nonce: Option<u8>) -> SecurityChange {
    let (token, nonce) = (token.map(str::to_owned), nonce.map(|nonce| [nonce; 16]));
    SecurityChange::Join { token, key: [key; 32], nonce, name: "host".into(), node: None }
}

fn audited(command: Command) -> Command {
    let origin = Origin { principal: "ann".into(), address: "10.0.0.9".into(), request: "r1".into() };
    Command::Audited(Audited { origin, subject: AuditSubject::Command(Box::new(command)) })
}

#[test]
fn a_token_admits_one_machine_of_its_role_which_may_repeat_its_request() {
    let mut world = secured();
    assert_eq!(secure(&mut world, join(Some("t"), 1, None)), Err(SecurityError::InvalidToken));
    assert_eq!(secure(&mut world, join(Some("t"), 1, Some(1))), Ok(()));
    assert_eq!(secure(&mut world, join(Some("t"), 1, Some(1))), Ok(()));
    assert_eq!(secure(&mut world, join(Some("t"), 2, Some(2))), Err(SecurityError::TokenUsed));
    secure(&mut world, token("m", true, Millis::FOREVER)).unwrap();
    let results = [3, 3, 4].map(|key| secure(&mut world, join(Some("m"), key, None)));
    assert_eq!(results, [Ok(()), Ok(()), Err(SecurityError::TokenUsed)]);
    secure(&mut world, token("late", false, Millis::ZERO)).unwrap();
    assert_eq!(secure(&mut world, join(Some("late"), 5, Some(5))), Err(SecurityError::TokenExpired));
}

#[test]
fn a_gone_agent_cannot_use_its_key_or_its_token_again() {
    let mut world = secured();
    secure(&mut world, join(Some("t"), 1, Some(1))).unwrap();
    let agent = world.agent(1);
    world.apply(Command::MarkAgentGone(MarkAgentGone { agent: agent.clone() }));
    assert_eq!(world.state.security().agent_keys[&[1; 32]].revocation, Some(Revocation::Gone(agent)));
    assert_eq!(secure(&mut world, join(Some("t"), 1, Some(1))), Err(SecurityError::TokenUsed));
}

#[test]
fn only_after_a_restore_can_an_unknown_agent_join_without_a_token() {
    let mut world = secured();
    secure(&mut world, join(Some("t"), 1, Some(1))).unwrap();
    assert_eq!(secure(&mut world, join(None, 2, Some(2))), Err(SecurityError::TokenNeeded));
    world.state.drop_outdated_requests();
    world.apply(Command::BeginTerm(BeginTerm { incarnation: 9, ..begin_term() }));
    assert!(world.state.security().join_tokens.is_empty());
    assert_eq!(secure(&mut world, join(None, 3, Some(1))), Err(SecurityError::TokenNeeded));
    assert_eq!(secure(&mut world, join(None, 2, Some(2))), Ok(()));
}

#[test]
fn of_two_concurrent_rotations_one_wins_and_removes_the_tokens() {
    let mut world = secured();
    assert_eq!(secure(&mut world, initialize()), Err(SecurityError::AuthorityChanged));
    let results =
        [(); 2].map(|()| secure(&mut world, SecurityChange::SetAuthority(authority(2, Some("old")))));
    assert_eq!(results, [Ok(()), Err(SecurityError::AuthorityChanged)]);
    assert!(world.state.security().join_tokens.is_empty());
}

#[test]
fn a_rejected_change_of_users_changes_nothing() {
    let mut world = secured();
    let before = world.state.security().clone();
    assert_eq!(secure(&mut world, SecurityChange::RemoveUser("admin".into())), Err(SecurityError::LastAdmin));
    let users = vec![("bob".into(), user(false)), ("admin".into(), user(false))];
    assert_eq!(
        secure(&mut world, SecurityChange::AddUsers(users)),
        Err(SecurityError::UserExists("admin".into()))
    );
    assert_eq!(*world.state.security(), before);
}

#[test]
fn the_audit_trail_has_the_values_of_applied_changes_and_survives_a_snapshot() {
    let mut world = secured();
    secure(&mut world, join(Some("t"), 1, Some(1))).unwrap();
    let agent = world.agent(1);
    for agent in [agent.clone(), "unknown".into()] {
        world.apply(audited(Command::DrainAgent(DrainAgent { agent, max_grace_ns: None, mark_gone: false })));
    }
    let mut bytes = Vec::new();
    snapshot::encode(&world.state, &mut bytes).unwrap();
    let restored = snapshot::decode(&mut &bytes[..]).unwrap();
    assert_eq!(restored.security(), world.state.security());
    let [record] = restored.audit().collect::<Vec<_>>()[..] else { panic!("one change was applied") };
    let texts = [&record.origin.principal, &record.action, &record.before, &record.after];
    assert_eq!(texts, ["ann", "drain_agent", "active", "draining"]);
    assert!(record.object.starts_with(agent.as_str()));
}

#[test]
fn the_audit_trail_keeps_the_newest_records() {
    let mut world = World::new();
    for number in 0..=AUDIT_RECORDS_MAX {
        let subject =
            AuditSubject::Note { action: "a".into(), object: number.to_string(), values: Default::default() };
        world.state.apply(world.at(), Command::Audited(Audited { origin: Origin::default(), subject }));
    }
    assert_eq!(
        (world.state.audit().count(), &*world.state.audit().next().unwrap().object),
        (AUDIT_RECORDS_MAX, "1")
    );
}

#[test]
fn audited_commands_cannot_be_nested() {
    let once = audited(Command::Secure(initialize()));
    assert_eq!(Command::decode(&once.encode()), Ok(once.clone()));
    assert!(Command::decode(&audited(once).encode()).is_err());
}

#[test]
fn a_master_is_admitted_under_a_node_id_that_is_not_retired() {
    let mut world = secured();
    let (id, hash) = ("m".to_owned(), [0; 32]);
    let create = SecurityChange::CreateJoinToken {
        id,
        is_for_masters: true,
        hash,
        lifetime: Millis::FOREVER,
        uses: 2,
    };
    secure(&mut world, create).unwrap();
    let admit = |world: &mut World, node: u8| {
        let (token, name) = (Some("m".to_owned()), "host".to_owned());
        secure(
            world,
            SecurityChange::Join { token, key: [node; 32], nonce: None, name, node: Some(node.into()) },
        )
    };
    for node in [2, 3, 2] {
        assert_eq!(admit(&mut world, node), Ok(()), "a repetition needs no use of the token");
    }
    assert_eq!(admit(&mut world, 4), Err(SecurityError::TokenUsed));
    assert_eq!(world.state.security().admitting_token(2, &[2; 32]), Some("m"));
    assert_eq!(world.state.security().admitting_token(2, &[3; 32]), None);

    secure(&mut world, SecurityChange::RetireNodeId(2)).unwrap();
    assert_eq!(admit(&mut world, 2), Err(SecurityError::NodeIdRetired(2)));
    let mut bytes = Vec::new();
    snapshot::encode(&world.state, &mut bytes).unwrap();
    let mut restored = snapshot::decode(&mut &bytes[..]).unwrap();
    assert_eq!([1, 2, 3].map(|node| restored.security().is_retired(node)), [false, true, false]);
    restored.retire_node_ids([1]);
    assert_eq!([1, 3, 4].map(|node| restored.security().is_retired(node)), [true, true, false]);
}

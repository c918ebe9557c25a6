//! Tests for join tokens, the keys of agents, users and the audit trail.

use std::sync::Arc;

use bytes::Bytes;
use mesarch_types::{AgentId, CommandStamp, Millis, ResourceVersion, TaskState, WallMillis};

use crate::{
    Command, Effect, Outcome,
    command::{
        AttachAgent, AuditSubject, Audited, BeginTerm, DrainAgent, InventoryExecutor, InventoryTask,
        MarkAgentGone, SecurityChange, StoredResources, Teardown,
    },
    model::{
        AUDIT_RECORDS_MAX, AUDIT_RECORDS_OF_USERS_MAX, AUDIT_RECORDS_PER_USER_MAX, Credential, EXEC_ACTION,
        EXEC_RECORDS_MAX, FRAMEWORK_BYTES_PER_USER_MAX, Origin, Revocation, StoredAuthority,
        TEAM_SECRET_BYTES_MAX, TEAM_SECRETS_MAX, User, Verifier,
    },
    outcome::{CommandRejection, OperatorError, SecurityError},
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

pub(in crate::apply) fn user(is_admin: bool) -> User {
    User::new(
        is_admin,
        Credential {
            verifier: Verifier::Password("hash".into()),
            created: Default::default(),
            expires: None,
        },
    )
}

pub(in crate::apply) fn secure(world: &mut World, change: SecurityChange) -> Result<(), SecurityError> {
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
pub(in crate::apply) fn secured() -> World {
    let mut world = World::new();
    secure(&mut world, initialize()).expect("a new cluster");
    secure(&mut world, token("t", false, Millis::FOREVER)).expect("there is a CA");
    world
}

fn join(token: Option<&str>, key: u8, nonce: Option<u8>) -> SecurityChange {
    let token = token.map(str::to_owned);
    let nonce = nonce.map(|nonce| [nonce; 16]);
    SecurityChange::Join { token, key: [key; 32], nonce, name: "host".into(), node: None }
}

fn audited(command: Command) -> Command {
    let origin = Origin { principal: "ann".into(), address: "10.0.0.9".into(), request: "r1".into() };
    Command::Audited(Audited { origin, subject: AuditSubject::Command(Box::new(command)) })
}

#[test]
fn a_new_cluster_is_permissive_only_on_request() {
    for permissive in [false, true] {
        let mut world = World::new();
        let admin = ("admin".into(), user(true));
        let change = SecurityChange::Initialize { authority: authority(1, None), admin, permissive };
        secure(&mut world, change).unwrap();

        assert_eq!(world.state.security().acls.as_ref().unwrap().permissive, permissive);
    }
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
    world.apply(Command::MarkAgentGone(MarkAgentGone::of(agent.clone())));
    assert_eq!(world.state.security().agent_keys[&[1; 32]].revocation, Some(Revocation::Gone(agent)));
    assert_eq!(secure(&mut world, join(Some("t"), 1, Some(1))), Err(SecurityError::TokenUsed));
}

#[test]
fn a_join_token_expires_by_either_clock() {
    const HOUR: u64 = 3_600_000;
    let mut world = secured();
    secure(&mut world, token("hour", false, Millis(HOUR))).unwrap();

    let created = world.at();
    for (cluster_time, wall_time, has_expired) in
        [(HOUR - 1, HOUR - 1, false), (HOUR, 0, true), (0, HOUR, true)]
    {
        let at = CommandStamp {
            index: created.index + 1,
            now: Millis(created.now.0 + cluster_time),
            wall: WallMillis(created.wall.0 + wall_time),
            ..created
        };
        let outcome = world.state.clone().apply(at, Command::Secure(join(Some("hour"), 1, Some(1)))).outcome;
        let expected =
            if has_expired { Outcome::Denied(SecurityError::TokenExpired.into()) } else { Outcome::Done };
        assert_eq!(outcome, expected, "after {cluster_time} and {wall_time} ms");
    }
}

#[test]
fn a_valid_key_stays_with_its_agent() {
    let mut world = secured();
    secure(&mut world, join(Some("t"), 1, Some(1))).unwrap();
    secure(&mut world, token("u", false, Millis::FOREVER)).unwrap();
    assert_eq!(secure(&mut world, join(Some("u"), 1, Some(2))), Err(SecurityError::KeyInUse));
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
fn only_the_last_administrator_cannot_be_removed() {
    let mut world = secured();
    let users = vec![("ann".into(), user(true)), ("bob".into(), user(false))];
    secure(&mut world, SecurityChange::AddUsers(users)).unwrap();

    let results =
        ["admin", "ann", "bob"].map(|name| secure(&mut world, SecurityChange::RemoveUser(name.into())));

    assert_eq!(results, [Ok(()), Err(SecurityError::LastAdmin), Ok(())]);
}

/// Gives the administrator another token, and returns its id.
fn add_user_token(world: &mut World, hash: u8, expires: Option<WallMillis>) -> String {
    let verifier = Verifier::Token { hash: [hash; 32], proof_key: Bytes::new() };
    let credential = Credential { verifier, created: WallMillis(0), expires };
    let id = credential.id();
    secure(world, SecurityChange::AddCredential("admin".into(), credential)).unwrap();
    id
}

fn credential_ids(world: &World) -> Vec<String> {
    world.state.security().users["admin"].credentials.iter().map(Credential::id).collect()
}

#[test]
fn a_new_token_of_a_user_replaces_only_expired_ones() {
    let mut world = secured();
    let now = world.at().wall;
    let valid = add_user_token(&mut world, 1, Some(WallMillis(u64::MAX)));
    add_user_token(&mut world, 2, Some(now));

    let new = add_user_token(&mut world, 3, None);

    assert_eq!(credential_ids(&world), ["password", &valid, &new]);
}

#[test]
fn only_the_named_token_of_a_user_is_revoked() {
    let mut world = secured();
    let revoked = add_user_token(&mut world, 1, None);
    let kept = add_user_token(&mut world, 2, None);
    let revoke = SecurityChange::RemoveCredential("admin".into(), revoked.clone());

    let results = [secure(&mut world, revoke.clone()), secure(&mut world, revoke)];

    assert_eq!(results, [Ok(()), Err(SecurityError::Unknown("token", revoked))]);
    assert_eq!(credential_ids(&world), ["password", &kept]);
}

#[test]
fn each_sign_out_is_counted_so_that_no_earlier_session_is_valid() {
    let mut world = secured();
    for expected in 1..=2 {
        secure(&mut world, SecurityChange::EndSessions("admin".into())).unwrap();
        assert_eq!(world.state.security().users["admin"].sign_outs, expected);
    }
}

#[test]
fn the_audit_trail_has_the_values_of_applied_changes_and_survives_a_snapshot() {
    let mut world = secured();
    secure(&mut world, join(Some("t"), 1, Some(1))).unwrap();
    let agent = world.agent(1);
    for agent in [agent.clone(), "unknown".into()] {
        world.apply(audited(Command::DrainAgent(DrainAgent {
            agent,
            max_grace_ns: None,
            mark_gone: false,
            deadline: None,
        })));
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
    let id = "m".to_owned();
    let hash = [0; 32];
    let create = SecurityChange::CreateJoinToken {
        id,
        is_for_masters: true,
        hash,
        lifetime: Millis::FOREVER,
        uses: 2,
    };
    secure(&mut world, create).unwrap();
    let admit = |world: &mut World, node: u8| {
        let token = Some("m".to_owned());
        let name = "host".to_owned();
        secure(
            world,
            SecurityChange::Join { token, key: [node; 32], nonce: None, name, node: Some(node.into()) },
        )
    };
    for node in [2, 3, 2] {
        assert_eq!(admit(&mut world, node), Ok(()), "a repetition needs no use of the token");
    }
    assert_eq!(admit(&mut world, 4), Err(SecurityError::TokenUsed));
    let rival = SecurityChange::Join {
        token: Some("m".to_owned()),
        key: [3; 32],
        nonce: None,
        name: "host".to_owned(),
        node: Some(2),
    };
    assert_eq!(secure(&mut world, rival), Err(SecurityError::NodeIdTaken(2)));
    assert_eq!(world.state.security().admitting_token(2, &[2; 32]), Some("m"));
    assert_eq!(world.state.security().admitting_token(2, &[3; 32]), None);

    for node in [1, 2] {
        secure(&mut world, SecurityChange::BindMasterKey(node, [9; 32])).unwrap();
    }
    assert_eq!([1, 2].map(|node| world.state.security().master_keys[&node]), [[9; 32], [2; 32]]);

    secure(&mut world, SecurityChange::RetireNodeId(2)).unwrap();
    assert_eq!(admit(&mut world, 2), Err(SecurityError::NodeIdRetired(2)));
    let mut bytes = Vec::new();
    snapshot::encode(&world.state, &mut bytes).unwrap();
    let mut restored = snapshot::decode(&mut &bytes[..]).unwrap();
    assert_eq!([1, 2, 3].map(|node| restored.security().is_retired(node)), [false, true, false]);
    restored.retire_node_ids([1]);
    assert_eq!([1, 3, 4].map(|node| restored.security().is_retired(node)), [true, true, false]);
    assert!(restored.security().master_keys.is_empty());
}

fn add_team(world: &mut World, name: &str, unix_user: Option<&str>) -> Result<(), SecurityError> {
    secure(world, SecurityChange::AddTeam { name: name.into(), unix_user: unix_user.map(Into::into) })
}

fn add_user(world: &mut World, name: &str) {
    secure(world, SecurityChange::AddUsers(vec![(name.into(), user(false))])).expect("a new name");
}

fn add_member(world: &mut World, team: &str, user: &str) -> Result<(), SecurityError> {
    secure(world, SecurityChange::SetMember { team: team.into(), user: user.into(), is_member: true })
}

#[test]
fn the_unix_user_of_a_team_depends_on_its_name_and_is_its_own() {
    let unix_user = |world: &World| world.state.security().teams["shop"].unix_user.clone();
    let ids: Vec<_> = mesarch_types::team::unix_users_for("shop").take(2).collect();
    // After a restore, teams may be added in another order.
    for (other, expected) in [(None, &ids[0]), (Some(&*ids[0]), &ids[1])] {
        let mut world = secured();
        add_team(&mut world, "bank", other).unwrap();
        assert_eq!([(); 2].map(|()| add_team(&mut world, "shop", None)), [Ok(()), Ok(())]);
        assert_eq!(unix_user(&world), *expected);
    }
    let mut world = secured();
    add_team(&mut world, "shop", Some("www")).unwrap();
    assert_eq!(add_team(&mut world, "shop", Some("other")), Err(SecurityError::TeamExists("shop".into())));
    assert_eq!(add_team(&mut world, "blog", Some("www")), Err(SecurityError::UnixUserTaken("shop".into())));
}

#[test]
fn a_removed_team_leaves_no_members_and_no_secrets() {
    let mut world = secured();
    add_team(&mut world, "eng", None).unwrap();
    add_user(&mut world, "ann");
    add_member(&mut world, "eng", "ann").unwrap();
    assert_eq!(add_member(&mut world, "eng", "admin"), Err(SecurityError::CannotBeMember));
    assert_eq!(add_member(&mut world, "other", "ann"), Err(SecurityError::Unknown("team", "other".into())));
    for name in ["eng", "eng-2/a", "eng/a", "eng0"] {
        secure(&mut world, SecurityChange::SetSecret(name.into(), Bytes::new())).unwrap();
    }
    let framework = world.framework();
    let remove = || SecurityChange::RemoveTeam("eng".into());
    assert_eq!(secure(&mut world, remove()), Err(SecurityError::TeamInUse(framework.clone())));
    world.apply(Command::Teardown(Teardown { framework }));
    secure(&mut world, remove()).unwrap();
    let security = world.state.security();
    assert!(security.users["ann"].teams.is_empty());
    assert_eq!(security.secrets.keys().collect::<Vec<_>>(), ["eng", "eng-2/a", "eng0"]);
}

/// Continues with the state that a snapshot restores.
fn reload(world: &mut World) {
    let mut bytes = Vec::new();
    snapshot::encode(&world.state, &mut bytes).unwrap();
    world.state = snapshot::decode(&mut &bytes[..]).unwrap();
}

#[test]
fn a_team_gets_the_name_or_the_unix_user_of_a_removed_one_only_on_request() {
    let mut world = secured();
    let of_blog: Vec<_> = mesarch_types::team::unix_users_for("blog").take(2).collect();
    for (name, unix_user) in [("shop", "www"), ("bank", of_blog[0].as_str())] {
        add_team(&mut world, name, Some(unix_user)).unwrap();
        secure(&mut world, SecurityChange::RemoveTeam(name.into())).unwrap();
    }
    reload(&mut world);
    let refusal = Err(SecurityError::TeamWasRemoved("shop".into()));
    assert_eq!(add_team(&mut world, "shop", None), refusal);
    assert_eq!(add_team(&mut world, "shop", Some("other")), refusal);
    assert_eq!(add_team(&mut world, "blog", Some("www")), refusal);
    add_team(&mut world, "blog", None).unwrap();
    assert_eq!(
        ["shop", "blog", "new"].map(|name| world.state.security().is_or_was_team(name)),
        [true, true, false]
    );

    secure(&mut world, SecurityChange::AddInheritingTeam { name: "shop".into(), unix_user: None }).unwrap();
    assert_eq!(add_team(&mut world, "shop", None), Ok(()), "a present team can be changed");
    let teams = &world.state.security().teams;
    assert_eq!(teams["shop"].unix_user, "www");
    assert_eq!(teams["blog"].unix_user, of_blog[1]);
}

#[test]
fn a_user_gets_the_name_of_a_removed_one_only_on_request() {
    let mut world = secured();
    let users = || vec![("ann".to_owned(), user(false))];
    add_user(&mut world, "ann");
    for _ in 0..2 {
        secure(&mut world, SecurityChange::RemoveUser("ann".into())).unwrap();
        reload(&mut world);
        assert_eq!(
            secure(&mut world, SecurityChange::AddUsers(users())),
            Err(SecurityError::UserWasRemoved("ann".into()))
        );
        secure(&mut world, SecurityChange::AddInheritingUsers(users())).unwrap();
        assert_eq!(
            secure(&mut world, SecurityChange::AddUsers(users())),
            Err(SecurityError::UserExists("ann".into()))
        );
    }
    assert_eq!(world.state.security().removed_users.len(), 1);
    add_user(&mut world, "bob");
}

#[test]
fn each_team_has_its_own_share_of_secrets() {
    let mut world = secured();
    for name in ["shop", "blog"] {
        add_team(&mut world, name, None).unwrap();
    }
    let mut set = |name: &str, bytes| {
        secure(&mut world, SecurityChange::SetSecret(name.into(), vec![0; bytes].into())).is_ok()
    };
    assert!((0..TEAM_SECRETS_MAX).all(|number| set(&format!("shop/{number}"), 1)));
    assert_eq!(
        [set("shop/more", 1), set("blog/a", TEAM_SECRET_BYTES_MAX), set("blog/b", 1), set("c", 1)],
        [false, true, false, true]
    );
}

#[test]
fn users_cannot_push_the_records_of_others_out_of_the_audit_trail() {
    let mut world = secured();
    let names: Vec<String> =
        (0..=AUDIT_RECORDS_OF_USERS_MAX / AUDIT_RECORDS_PER_USER_MAX).map(|n| format!("u{n}")).collect();
    for name in &names {
        add_user(&mut world, name);
    }
    let mut write = |principal: &str, count| {
        for _ in 0..count {
            let subject =
                AuditSubject::Note { action: "a".into(), object: String::new(), values: Default::default() };
            let origin = Origin { principal: principal.into(), ..Origin::default() };
            world.state.apply(world.at(), Command::Audited(Audited { origin, subject }));
        }
        world.state.audit().count()
    };
    assert_eq!((write("admin", 1), write("u1", 1)), (1, 2));
    assert_eq!(write("u0", AUDIT_RECORDS_PER_USER_MAX + 10), AUDIT_RECORDS_PER_USER_MAX + 2);
    let counts: Vec<_> = names.iter().map(|name| write(name, AUDIT_RECORDS_PER_USER_MAX)).collect();
    assert_eq!(counts.last(), Some(&(AUDIT_RECORDS_OF_USERS_MAX + 1)));
    assert_eq!(world.state.audit().next().unwrap().origin.principal, "admin");
}

#[test]
fn the_frameworks_of_a_user_have_a_share_and_idle_ones_end_with_the_user() {
    let mut world = secured();
    add_user(&mut world, "ann");
    let agent = world.agent(1);
    let mut streams = 0..;
    let mut subscribe_as = |world: &mut World, principal: &str| {
        let mut command = subscribe();
        command.stream = format!("s{:?}", streams.next()).into();
        (command.spec.principal, command.spec.info) =
            (Some(principal.into()), vec![0; FRAMEWORK_BYTES_PER_USER_MAX / 3 + 1].into());
        match world.apply(Command::Subscribe(command)).outcome {
            Outcome::Subscribed { framework, .. } => Ok(framework),
            other => Err(other),
        }
    };
    let [busy, idle, third] = [(); 3].map(|()| subscribe_as(&mut world, "ann"));
    assert_eq!(third, Err(Outcome::Refused(CommandRejection::UserHasTooManyFrameworks)));
    assert!((0..3).all(|_| subscribe_as(&mut world, "admin").is_ok()));
    world.launch(busy.as_ref().unwrap(), &agent, &task("t", "cpus:0.1;mem:32"));
    secure(&mut world, SecurityChange::RemoveUser("ann".into())).unwrap();
    assert_eq!([busy, idle].map(|id| world.state.framework(&id.unwrap()).is_some()), [true, false]);
    assert_eq!(world.state.frameworks().count(), 4);
}

#[test]
fn only_the_key_of_an_agent_that_is_not_registered_is_revoked_directly() {
    let mut world = secured();
    secure(&mut world, token("u", false, Millis::FOREVER)).unwrap();
    secure(&mut world, join(Some("t"), 1, Some(1))).unwrap();
    secure(&mut world, join(Some("u"), 2, Some(2))).unwrap();
    let agent = world.agent(1);
    let results = [1, 2, 2].map(|key| secure(&mut world, SecurityChange::RevokeAgentKey([key; 32])));
    assert_eq!(results, [Err(SecurityError::AgentRegistered(agent)), Ok(()), Ok(())]);
    assert_eq!(world.state.security().agent_keys[&[2; 32]].revocation, Some(Revocation::Revoked));
}

#[test]
fn the_reports_of_an_agent_replace_only_its_own() {
    let mut world = secured();
    let [of_user, of_agent, of_all] = EXEC_RECORDS_MAX;
    add_user(&mut world, "ann");
    let mut write = |action: &str, agent: usize, principal: &str, count| {
        for _ in 0..count {
            let subject = AuditSubject::Note {
                action: action.into(),
                object: format!("S1{} (host-of-{principal})", " (h)".repeat(agent)),
                values: Default::default(),
            };
            let origin = Origin { principal: principal.into(), ..Origin::default() };
            world.state.apply(world.at(), Command::Audited(Audited { origin, subject }));
        }
        world.state.audit().count()
    };
    assert_eq!(
        (write("other", 1, "ann", AUDIT_RECORDS_PER_USER_MAX - 1), write(EXEC_ACTION, 0, "ann", 1)),
        (499, 500)
    );
    assert_eq!(write(EXEC_ACTION, 1, "ann", 2 * of_user), 500 + of_user);
    assert_eq!(write("other", 1, "ann", 1), 501 + of_user);
    let mut flood =
        |agent| (0..of_agent + 10).map(|number| write(EXEC_ACTION, agent, &format!("u{number}"), 1)).last();
    assert_eq!(flood(1), Some(501 + of_agent));
    assert_eq!((2..7).map(flood).last(), Some(Some(500 + of_all)));

    // A user with records on many agents displaces only the own ones.
    write(EXEC_ACTION, 7, "admin", 1);
    for agent in 8..10 + of_all / of_user {
        write(EXEC_ACTION, agent, "eve", of_user);
    }
    assert!(world.state.audit().any(|record| &*record.origin.principal == "admin"));
    assert_eq!(world.state.audit().filter(|record| record.action == "other").count(), 500);
}

#[test]
fn the_record_of_new_acls_has_the_rules_that_changed() {
    use mesarch_types::acl::{Acls, Entity, Rule};
    let mut world = secured();
    let rule = |user: &str| Rule { principals: Entity::Some([user.to_owned()].into()), objects: Entity::Any };
    for second in ["bob", "eve"] {
        let lists = [("run_tasks".to_owned(), vec![rule("ann"), rule(second)])].into();
        world.apply(audited(Command::Secure(SecurityChange::SetAcls(
            Acls { permissive: false, lists }.into(),
        ))));
    }
    let record = world.state.audit().last().unwrap();
    assert_eq!(record.before, "run_tasks, rule 2: principals 'bob'; users ANY");
    assert_eq!(record.after, "run_tasks, rule 2: principals 'eve'; users ANY");
}

#[test]
fn with_security_an_agent_reports_only_work_that_was_sent_to_it() {
    let mut world = secured();
    let agent = world.agent(1);
    let framework = world.framework();
    for name in ["real", "grown", "finished"] {
        world.launch(&framework, &agent, &task_with_executor(name, name));
        world.record(&framework, name, TaskState::Running, 1);
        world.acknowledge(&framework, &agent, name, 1);
    }
    let mut inventory = world.inventory(&agent);
    world.record(&framework, "finished", TaskState::Finished, 2);
    world.acknowledge(&framework, &agent, "finished", 2);
    let finished = inventory.tasks.iter().find(|item| item.spec.id.as_str() == "finished").unwrap();
    world.forgot(&agent, &framework, "finished", finished.launch, 2);
    let ghost = task_with_executor("ghost", "ghost");
    inventory
        .executors
        .push(InventoryExecutor { framework: framework.clone(), spec: ghost.executor.clone().unwrap() });
    inventory.tasks.push(InventoryTask { spec: ghost, ..inventory.tasks[0].clone() });
    let taken = resources("cpus:1");
    let made = resources("cpus(shop):1");
    inventory.resources = Some(StoredResources {
        version: ResourceVersion { incarnation: 9, ..Default::default() },
        taken,
        made,
    });
    for item in inventory.tasks.iter_mut().filter(|item| item.spec.id.as_str() == "grown") {
        item.spec.resources = resources("cpus:1000");
    }
    for item in inventory.executors.iter_mut().filter(|item| item.spec.id.as_str() == "grown") {
        item.spec.resources = resources("cpus:1000");
    }
    world.detach(&agent);
    world.give_up(&agent);
    let applied = world.attach(&agent, Some(inventory));
    let names = ["real", "grown", "finished", "ghost"];
    assert_eq!(
        names.map(|name| world.state.task(&framework, &name.into()).is_some()),
        [true, true, false, false]
    );
    let executors: Vec<_> =
        world.state.executors_on(&agent).map(|executor| executor.key.executor.as_str()).collect();
    assert_eq!(executors, ["finished", "grown", "real"]);
    let cpus = |resources: &mesarch_types::Resources| {
        resources.size_of("cpus") < mesarch_types::Scalar::from_units(9)
    };
    assert!(cpus(&world.state.task(&framework, &"grown".into()).unwrap().spec.resources));
    assert!(world.state.executors_on(&agent).all(|executor| cpus(&executor.spec.resources)));
    let count =
        |is_meant: fn(&Effect) -> bool| applied.effects.iter().filter(|effect| is_meant(effect)).count();
    assert_eq!(count(|effect| matches!(effect, Effect::KillTask { .. })), 2);
    assert_eq!(count(|effect| matches!(effect, Effect::ShutdownExecutor(_))), 1);
    assert_eq!(world.state.agent(&agent).unwrap().converted, None);
}

#[test]
fn with_security_known_work_continues_when_its_agent_attaches_again() {
    let mut world = secured();
    let agent = world.agent(1);
    let framework = world.framework();
    world.launch(&framework, &agent, &task_with_executor("t", "e"));
    world.record(&framework, "t", TaskState::Running, 1);
    let inventory = world.inventory(&agent);
    world.attach(&agent, Some(inventory));
    assert_eq!(world.state.task(&framework, &"t".into()).map(|task| task.state), Some(TaskState::Running));
    assert_eq!(world.state.executors_on(&agent).count(), 1);
}

#[test]
fn only_a_task_that_the_masters_gave_up_returns_and_only_as_it_was_sent() {
    let mut world = secured();
    let agent = world.agent(1);
    let framework = world.framework();
    world.launch(&framework, &agent, &task("t", "cpus:1"));
    world.record(&framework, "t", TaskState::Running, 1);
    world.acknowledge(&framework, &agent, "t", 1);
    let mut inventory = world.inventory(&agent);
    let sent = std::mem::replace(&mut inventory.tasks[0].spec.info, Bytes::from_static(b"forged"));
    let returned = |world: &mut World, inventory: &crate::command::Inventory| {
        world.give_up(&agent);
        world.attach(&agent, Some(inventory.clone()));
        world.state.task(&framework, &"t".into()).map(|task| task.spec.info.clone())
    };
    assert_eq!(returned(&mut world, &inventory), Some(sent));

    world.record(&framework, "t", TaskState::Finished, 2);
    world.acknowledge(&framework, &agent, "t", 2);
    world.forgot(&agent, &framework, "t", inventory.tasks[0].launch, 2);
    assert_eq!(returned(&mut world, &inventory), None);
}

#[test]
fn executors_that_return_keep_their_reported_descriptions_only_within_a_limit() {
    let half = crate::apply::inventory::REPORTED_EXECUTOR_BYTES_MAX / 2;
    let sent = task_with_executor("b", "b").executor.unwrap().info.len();
    for (first, second) in [(half, half), (half + 1, sent)] {
        let mut world = secured();
        let agent = world.agent(1);
        let framework = world.framework();
        for id in ["a", "b"] {
            world.launch(&framework, &agent, &task_with_executor(id, id));
        }
        world.record(&framework, "a", TaskState::Running, 1);
        world.record(&framework, "b", TaskState::Running, 2);
        let mut inventory = world.inventory(&agent);
        for (item, bytes) in inventory.executors.iter_mut().zip([first, half]) {
            item.spec.info = vec![0; bytes].into();
        }
        world.detach(&agent);
        world.give_up(&agent);
        world.attach(&agent, Some(inventory));
        let sizes = world.state.executors_on(&agent).map(|executor| executor.spec.info.len());
        assert_eq!(sizes.collect::<Vec<_>>(), [first, second]);
    }
}

#[test]
fn a_task_that_its_agent_has_denied_does_not_return() {
    let mut world = secured();
    let agent = world.agent(1);
    let framework = world.framework();
    world.launch(&framework, &agent, &task("t", "cpus:1"));
    world.record(&framework, "t", TaskState::Running, 1);
    let inventory = world.inventory(&agent);
    world.attach(&agent, Some(Default::default()));
    world.attach(&agent, Some(inventory));
    assert!(world.state.task(&framework, &"t".into()).is_none());
}

#[test]
fn an_agent_cannot_reserve_more_for_a_team_than_when_it_registered() {
    let mut world = secured();
    add_team(&mut world, "shop", None).unwrap();
    let agent = world.agent(1);
    let mut attach = |serial, total: &str| {
        let spec = Some(crate::command::AgentSpec { total: resources(total), ..agent_spec() });
        let agent: AgentId = agent.clone();
        let stored = ResourceVersion::default();
        let attach = AttachAgent { agent, link: link(serial), spec, inventory: None, stored, nonce: None };
        world.apply(Command::AttachAgent(attach)).outcome
    };
    assert_eq!(attach(100, "cpus:4;cpus(shop/web):9"), Outcome::Refused(CommandRejection::ReservesForTeam));
    assert!(matches!(attach(101, "cpus:8;cpus(other):9"), Outcome::AgentAttached { .. }));
}

#[test]
fn a_user_cannot_push_out_the_removed_frameworks_of_others() {
    use crate::apply::framework_removal::{REMOVED_RECORDS_MAX, REMOVED_RECORDS_PER_PRINCIPAL_MAX};
    let mut world = secured();
    let mut run = |principal: &str, count| {
        for _ in 0..count {
            let framework =
                world.framework_with(|subscribe| subscribe.spec.principal = Some(principal.into()));
            world.apply(Command::Teardown(Teardown { framework }));
        }
        let records: Vec<_> =
            world.state.removed_frameworks().filter_map(|(_, removed)| removed.record.clone()).collect();
        (
            records.len(),
            records.iter().filter(|record| record.spec.principal.as_deref() == Some("ann")).count(),
        )
    };
    assert_eq!(run("ann", 3), (3, 3));
    assert_eq!(run("eve", 2 * REMOVED_RECORDS_PER_PRINCIPAL_MAX), (REMOVED_RECORDS_PER_PRINCIPAL_MAX + 3, 3));
    let counts = (0..6).map(|number| run(&format!("u{number}"), REMOVED_RECORDS_PER_PRINCIPAL_MAX));
    assert_eq!(counts.last(), Some((REMOVED_RECORDS_MAX, 3)));
}

#[test]
fn the_tasks_of_a_team_have_a_share_of_the_masters_memory() {
    let mut world = secured();
    let agent = world.agent(1);
    let framework = world.framework();
    world.launch(&framework, &agent, &task("first", "cpus:0.1"));
    let offers = vec![world.offer(&framework, &agent, "cpus:1")];
    let launches = |world: &World, free_bytes: usize| {
        let mut state = world.state.clone();
        let mut large = crate::model::Task::clone(state.task(&framework, &"first".into()).unwrap());
        large.spec.info = vec![0; crate::model::TASK_BYTES_PER_TEAM_MAX - free_bytes].into();
        state.task_sizes.added(&large);
        let launches = vec![launch_on_nothing(task("t", "cpus:0.1"))];
        let operations = Vec::new();
        let accept = crate::command::AcceptOffers {
            framework: framework.clone(),
            offers: offers.clone(),
            launches,
            operations,
            refuse: refuse(0),
        };
        // `State::apply` would notice that the index is wrong.
        crate::apply_context::ApplyContext::new(&mut state, world.at())
            .dispatch(Command::AcceptOffers(accept))
            .unwrap();
        state.task(&framework, &"t".into()).is_some()
    };
    assert!(launches(&world, 0), "the role is no team");
    add_team(&mut world, role().top_level(), None).unwrap();
    assert_eq!([launches(&world, 8192), launches(&world, 0)], [true, false]);
}

#[test]
fn large_statuses_wait_while_those_of_their_team_take_too_much_memory() {
    let mut world = secured();
    let agent = world.agent(1);
    let framework = world.framework();
    world.launch(&framework, &agent, &task("t", "cpus:0.1"));
    let mut command = world.status(&framework, "t", mesarch_types::TaskState::Running, 1);
    world.apply(Command::RecordUpdates(command.clone()));
    world.acknowledge(&framework, &agent, "t", 1);
    command.updates[0].status = vec![0; 100_000].into();
    let waits = |world: &World, held_bytes: usize| {
        let mut state = world.state.clone();
        crate::apply_context::ApplyContext::new(&mut state, world.at()).edit_task(
            &(framework.clone(), "t".into()),
            |task| {
                std::sync::Arc::make_mut(&mut task.statuses[0]).status = vec![0; held_bytes].into();
            },
        );
        state.must_wait(&command.updates[0])
    };
    let share = crate::model::TASK_BYTES_PER_TEAM_MAX;
    assert!(!waits(&world, 2 * share), "the role is no team");
    add_team(&mut world, role().top_level(), None).unwrap();
    assert_eq!([waits(&world, share), waits(&world, 2 * share)], [false, true]);
}

#[test]
fn a_user_has_a_share_of_the_outboxes() {
    let mut world = secured();
    let [small, first, second] = [(); 3].map(|()| world.framework());
    for (id, items) in [(&small, 100), (&first, crate::model::OUTBOX_PER_USER_MAX - 201), (&second, 101)] {
        let item = crate::model::OutboxItem::Failure { agent: "S".into(), executor: None, status: None };
        let framework = Arc::make_mut(world.state.frameworks.get_mut(id).unwrap());
        framework.outbox.extend(
            (0..items as u64).map(|position| (crate::command::OutboxPosition(position), item.clone())),
        );
    }
    assert!(!world.state.has_too_many_unread(&second));
    Arc::make_mut(&mut world.state.security).users.insert("principal".into(), user(false).into());
    assert_eq!([&small, &second].map(|id| world.state.has_too_many_unread(id)), [false, true]);
}

#[test]
fn after_a_restore_a_certificate_admits_for_an_hour_and_a_key_acts_as_one_agent() {
    let mut world = secured();
    let old = world.agent(1);
    let nonce = world.state.agent(&old).unwrap().nonce;
    world.state.meta.incarnation += 1;
    world.state.meta.restored_at = Some(world.at().now);
    let mut attach = |id: &str| {
        let spec = Some(agent_spec());
        let inventory = Some(Default::default());
        let stored = ResourceVersion::default();
        let attach = AttachAgent { agent: id.into(), link: link(50), spec, inventory, stored, nonce };
        world.state.apply(world.at(), Command::AttachAgent(attach)).outcome
    };
    assert!(matches!(attach("x1"), Outcome::AgentAttached { .. }));
    assert_eq!(
        [attach("x2"), attach(old.as_str())],
        [(); 2].map(|()| Outcome::Refused(CommandRejection::WrongNonce))
    );

    let mut join = |key: u8, seconds| {
        let change = SecurityChange::Join {
            token: None,
            key: [key; 32],
            nonce: Some([key; 16]),
            name: "h".into(),
            node: None,
        };
        let now =
            world.state.meta.restored_at.unwrap().saturating_add(mesarch_types::Millis::from_secs(seconds));
        world.state.apply(mesarch_types::CommandStamp { now, ..world.at() }, Command::Secure(change));
        world.state.security().agent_keys.contains_key(&[key; 32])
    };
    assert_eq!([join(7, 3599), join(8, 3600)], [true, false]);
}

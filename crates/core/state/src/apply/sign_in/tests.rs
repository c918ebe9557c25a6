//! Tests for issuers, their rules and their users.

use std::collections::BTreeMap;

use bytes::Bytes;
use mesarch_types::{
    Millis, WallMillis,
    issuer::{Grant, InteractiveClient, Issuer, Rule},
    team::ReadAccess,
};

use crate::apply::security::tests::{secure, secured};
use crate::{
    command::SecurityChange,
    model::{Credential, SIGN_IN_TOKENS_MAX, Security, SignIn, Verifier},
    outcome::SecurityError,
    testing::World,
};

const ANN: &str = "ann@example.org(corp-1)";
const BOB: &str = "bob@example.org(corp-2)";
const SHOP: u64 = 1;
const BLOG: u64 = 2;
const READ_ONLY: u64 = 3;
const ADMIN: u64 = 4;
const EXPIRY: WallMillis = WallMillis(u64::MAX / 2);

fn issuer(audience: &str) -> Issuer {
    Issuer {
        url: "https://corp".into(),
        audience: audience.into(),
        client: None,
        ca: None,
        token_lifetime: Millis(1000),
        rules: BTreeMap::new(),
    }
}

fn add_rule(grant: Grant) -> SecurityChange {
    SecurityChange::AddRule("corp".into(), Rule { claims: [("sub".into(), "x".into())].into(), grant })
}

fn with_rules() -> World {
    with_rules_of(issuer("mesarch"))
}

fn with_rules_of(issuer: Issuer) -> World {
    let mut world = secured();
    secure(&mut world, SecurityChange::AddIssuer("corp".into(), issuer)).unwrap();
    for team in ["shop", "blog"] {
        secure(&mut world, SecurityChange::AddTeam { name: team.into(), unix_user: None }).unwrap();
        secure(&mut world, add_rule(Grant::Team(team.into()))).unwrap();
    }
    secure(&mut world, add_rule(Grant::ReadOnly)).unwrap();
    secure(&mut world, add_rule(Grant::Admin)).unwrap();
    world
}

/// The subject is the part of the name after the parenthesis. The token expires `token` ms after [`EXPIRY`].
fn sign_in(world: &mut World, user: &str, rules: &[u64], token: u8) -> Result<(), SecurityError> {
    let subject = user.split_once('(').unwrap().1.to_owned();
    let sign_in = SignIn { issuer: "corp".into(), subject, rules: rules.iter().copied().collect() };
    let credential = Credential {
        verifier: Verifier::Token { hash: [token; 32], proof_key: Bytes::new() },
        created: WallMillis(0),
        expires: Some(WallMillis(EXPIRY.0 + u64::from(token))),
    };
    secure(world, SecurityChange::SignIn { user: user.into(), sign_in, credential })
}

fn names(security: &Security) -> Vec<&str> {
    security.users.keys().map(String::as_str).collect()
}

fn tokens(security: &Security, user: &str) -> Vec<u64> {
    security.users[user].credentials.iter().map(|token| token.expires.unwrap().0 - EXPIRY.0).collect()
}

#[test]
fn each_sign_in_sets_the_rights_anew() {
    let mut world = with_rules();
    for (rules, teams, read_access, is_admin) in [
        (vec![SHOP, BLOG], vec!["blog", "shop"], None, false),
        (vec![SHOP, READ_ONLY, ADMIN], vec![], None, true),
        (vec![READ_ONLY, ADMIN], vec![], None, true),
        (vec![SHOP, READ_ONLY], vec!["shop"], None, false),
        (vec![READ_ONLY], vec![], Some(ReadAccess::Cluster), false),
    ] {
        sign_in(&mut world, ANN, &rules, 1).unwrap();
        let user = &world.state.security().users[ANN];
        assert_eq!(user.teams.iter().map(String::as_str).collect::<Vec<_>>(), teams);
        assert_eq!((user.read_access, user.is_admin), (read_access, is_admin));
    }
}

#[test]
fn earlier_tokens_stay_only_with_the_same_rules_and_up_to_the_limit() {
    let mut world = with_rules();
    for token in 0..=SIGN_IN_TOKENS_MAX as u8 {
        sign_in(&mut world, ANN, &[SHOP], token).unwrap();
    }
    assert_eq!(tokens(world.state.security(), ANN), (1..=SIGN_IN_TOKENS_MAX as u64).collect::<Vec<_>>());
    sign_in(&mut world, ANN, &[SHOP, BLOG], 99).unwrap();
    assert_eq!(tokens(world.state.security(), ANN), [99]);
}

#[test]
fn a_new_address_replaces_the_user_of_the_same_subject() {
    let mut world = with_rules();
    for user in [ANN, BOB, "anna@example.org(corp-1)"] {
        sign_in(&mut world, user, &[SHOP], 1).unwrap();
    }
    assert_eq!(names(world.state.security()), ["admin", "anna@example.org(corp-1)", BOB]);
}

#[test]
fn other_rules_replace_a_person_but_not_a_parallel_job() {
    const LATER: &str = "later(corp-1)";
    for (client, left) in
        [(Some(InteractiveClient::default()), vec!["admin", LATER]), (None, vec!["admin", ANN, LATER])]
    {
        let mut world = with_rules_of(Issuer { client, ..issuer("mesarch") });
        sign_in(&mut world, ANN, &[SHOP], 1).unwrap();
        sign_in(&mut world, LATER, &[BLOG], 2).unwrap();
        assert_eq!(names(world.state.security()), left);
    }
}

#[test]
fn removing_a_rule_its_team_or_its_issuer_revokes_and_refuses_a_late_sign_in() {
    for (removal, left) in [
        (SecurityChange::RemoveRule(SHOP), vec!["admin", BOB]),
        (SecurityChange::RemoveTeam("shop".into()), vec!["admin", BOB]),
        (SecurityChange::RemoveIssuer("corp".into()), vec!["admin"]),
    ] {
        let mut world = with_rules();
        sign_in(&mut world, ANN, &[SHOP], 1).unwrap();
        sign_in(&mut world, BOB, &[BLOG], 1).unwrap();
        secure(&mut world, removal).unwrap();
        assert_eq!(names(world.state.security()), left);
        assert_eq!(sign_in(&mut world, ANN, &[SHOP], 2), Err(SecurityError::RuleRemoved));
        assert!(world.state.security().is_limited(ANN), "the user's stacks still count");
    }
}

#[test]
fn pruning_removes_expired_tokens_and_users_without_one() {
    let mut world = with_rules();
    for (user, token) in [(ANN, 1), (ANN, 3), (BOB, 2)] {
        sign_in(&mut world, user, &[SHOP], token).unwrap();
    }
    let mut security = Security::clone(world.state.security());
    security.prune_sign_ins(WallMillis(EXPIRY.0 + 2));
    assert_eq!((names(&security), tokens(&security, ANN)), (vec!["admin", ANN], vec![3]));
}

#[test]
fn a_local_administrator_remains() {
    let mut world = with_rules();
    sign_in(&mut world, ANN, &[ADMIN], 1).unwrap();
    assert_eq!(secure(&mut world, SecurityChange::RemoveUser("admin".into())), Err(SecurityError::LastAdmin));
}

#[test]
fn additions_can_be_repeated_but_change_nothing_that_exists() {
    let mut world = with_rules();
    let before = Security::clone(world.state.security());
    let mut add =
        |name: &str, audience| secure(&mut world, SecurityChange::AddIssuer(name.into(), issuer(audience)));
    assert_eq!(add("corp", "mesarch"), Ok(()));
    assert_eq!(add("corp", "other"), Err(SecurityError::IssuerExists("corp".into())));
    assert_eq!(add("other", "mesarch"), Err(SecurityError::IssuerExists("corp".into())));
    assert_eq!(secure(&mut world, add_rule(Grant::Admin)), Ok(()));
    assert_eq!(
        secure(&mut world, add_rule(Grant::Team("none".into()))),
        Err(SecurityError::Unknown("team", "none".into()))
    );
    assert_eq!(Security::clone(world.state.security()), before);
}

//! Compares the decisions of ACLs with a model that follows the description of Mesos' local authorizer.

use mesarch_types::acl::{Acls, Action, Entity, Permissions, Rule, effective_user};
use proptest::prelude::*;

const PRINCIPALS: [&str; 3] = ["alice", "bob", "carol"];
const ROLES: [&str; 6] = ["a", "ab", "a/b", "a/b/c", "b", "*"];

/// A request is `SOME` with one value, or `ANY`.
fn matches(entity: &Entity, request: Option<&str>, is_role: bool) -> bool {
    let Entity::Some(values) = entity else { return true };
    let Some(request) = request else { return false };
    values.iter().any(|value| {
        let pattern: Vec<_> = value.split('/').collect();
        let path: Vec<_> = request.split('/').collect();
        match pattern.split_last() {
            Some((&"%", above)) if is_role => path.len() > above.len() && path[..above.len()] == *above,
            _ => pattern == path,
        }
    })
}

fn allows(entity: &Entity, request: Option<&str>, is_role: bool) -> bool {
    *entity != Entity::None && matches(entity, request, is_role)
}

/// Returns the deciding rule and the decision.
fn model(
    acls: &Acls,
    principal: Option<&str>,
    action: Action,
    object: Option<&str>,
) -> (Option<usize>, bool) {
    let is_role = action.objects() == "roles";
    for (index, rule) in acls.lists.get(action.list()).into_iter().flatten().enumerate() {
        if matches(&rule.principals, principal, false) && matches(&rule.objects, object, is_role) {
            return (
                Some(index),
                allows(&rule.principals, principal, false) && allows(&rule.objects, object, is_role),
            );
        }
    }
    (None, acls.permissive)
}

fn entity(
    names: &'static [&'static str],
    patterns: &'static [&'static str],
) -> impl Strategy<Value = Entity> {
    let some = |values: Vec<&str>| Entity::Some(values.into_iter().map(str::to_owned).collect());
    prop_oneof![
        1 => Just(Entity::Any),
        1 => Just(Entity::None),
        4 => prop::sample::subsequence(names, 0..=2).prop_map(some),
        2 => prop::sample::subsequence(patterns, 1).prop_map(some),
    ]
}

fn rules() -> impl Strategy<Value = Vec<Rule>> {
    let rule = (entity(&PRINCIPALS, &PRINCIPALS), entity(&ROLES, &["a/%", "a/b/%"]));
    prop::collection::vec(rule.prop_map(|(principals, objects)| Rule { principals, objects }), 0..6)
}

#[test]
fn only_the_permissions_of_administrators_allow_everything() {
    for action in Action::ALL {
        assert!(Permissions::all().allows_all(*action) && !Permissions::default().allows(*action, None));
    }
}

#[test]
fn a_task_without_a_user_counts_as_root() {
    assert_eq!(["", "ann"].map(effective_user), ["root", "ann"]);
}

proptest! {
    #[test]
    fn decisions_agree_with_the_model(permissive: bool, of_roles in rules(), of_users in rules()) {
        let lists = [("register_frameworks".to_owned(), of_roles), ("run_tasks".to_owned(), of_users)];
        let acls = Acls { permissive, lists: lists.into() };
        for principal in PRINCIPALS.map(Some).into_iter().chain([None]) {
            let permissions = acls.permissions_of(principal);
            for action in [Action::RegisterFramework, Action::RunTask, Action::ViewRole] {
                for object in ROLES.map(Some).into_iter().chain([None, Some("a/%")]) {
                    let (rule, decision) = model(&acls, principal, action, object);
                    prop_assert_eq!(permissions.allows(action, object), decision, "{:?} {:?}", principal, object);
                    prop_assert_eq!(permissions.check(action, object).is_ok(), decision);
                    prop_assert_eq!(acls.deciding_rule(principal, action, object), rule);
                    prop_assert!(decision || !permissions.allows_all(action));
                }
            }
        }
    }
}

//! Tests for the rights of teams and read-only users, and for their order with ACL rules.

use mesarch_types::{
    acl::{Acls, Action, Action::*, Entity, Permissions, Rule},
    team::{ReadAccess, Rights, Team, is_team_name, team_user_id},
};

fn rights(teams: &[&str]) -> Rights {
    let team = |name: &&str| Team {
        name: (*name).to_owned(),
        unix_user: format!("u-{name}"),
        may_publish: false,
        may_use_agent_network: false,
        may_borrow: false,
    };
    Rights { teams: teams.iter().map(team).collect(), read_access: None, unix_user: None }
}

fn member_of(teams: &[&str]) -> Permissions {
    Acls::default().permissions_with(Some("ann"), rights(teams))
}

fn allowed(permissions: &Permissions, object: &str, role: &str) -> Vec<Action> {
    Action::ALL
        .iter()
        .copied()
        .filter(|action| permissions.allows_in(*action, Some(object), [role]))
        .collect()
}

#[test]
fn a_member_may_do_nothing_in_another_role() {
    let ann = member_of(&["shop"]);
    for role in ["blog", "shopping", "blog/shop", "*", ""] {
        for object in [role, "u-shop", "root", "blog/key", "/metrics"] {
            assert_eq!(allowed(&ann, object, role), [], "{object} in {role}");
        }
        assert!(
            !ann.allows_in(UseSecret, Some("shop/key"), [role])
                && !ann.allows_in(Reserve, Some("shop"), [role])
        );
    }
    assert!(Action::ALL.iter().all(|action| !ann.allows_all(*action)));
}

#[test]
fn a_team_that_may_publish_does_so_only_in_its_own_role() {
    let team = Team { may_publish: true, ..rights(&["shop"]).teams[0].clone() };
    assert!(team.allows(PublishService, Some("shop"), None));
    assert!(!team.allows(PublishService, Some("blog"), None));
}

#[test]
fn inside_the_team_programs_run_only_as_its_user_and_with_its_secrets() {
    let ann = member_of(&["shop", "blog"]);
    let for_any_object = [
        TeardownFramework,
        Unreserve,
        DestroyVolume,
        ViewFramework,
        ViewTask,
        ViewExecutor,
        AccessSandbox,
        ViewContainer,
        UseImage,
    ];
    let more = |object| {
        let all = allowed(&ann, object, "shop/web");
        assert!(for_any_object.iter().all(|action| all.contains(action)));
        all.into_iter().filter(|action| !for_any_object.contains(action)).collect::<Vec<_>>()
    };
    assert_eq!((more("root"), more("u-blog")), (vec![], vec![]));
    assert_eq!(more("u-shop").len(), 10);
    assert!(more("u-shop").contains(&RunTask));
    assert_eq!(
        more("shop"),
        [RegisterFramework, Reserve, CreateVolume, ResizeVolume, ViewRole, GetQuota, ManageStack]
    );
    assert!(more("shop/key").contains(&UseSecret) && !more("blog/key").contains(&UseSecret));
}

#[test]
fn teams_must_cover_all_roles_and_at_least_one() {
    let sees = |teams, roles: &[&str]| member_of(teams).allows_in(ViewFramework, Some("root"), roles);
    assert!(sees(&["shop", "blog"], &["shop", "blog"]));
    assert!(
        !sees(&["shop"], &["shop", "blog"]) && !sees(&["blog"], &["shop", "blog"]) && !sees(&["shop"], &[])
    );
}

#[test]
fn a_team_borrows_only_with_its_permission_and_in_its_roles() {
    for may_borrow in [false, true] {
        let mut rights = rights(&["shop"]);
        rights.teams[0].may_borrow = may_borrow;
        let ann = Acls::default().permissions_with(Some("ann"), rights);

        let roles = ["shop/preemptible", "shop/ci/preemptible", "shop/ci", "blog/preemptible", "preemptible"];
        let allowed = roles.map(|role| ann.allows(RegisterFramework, Some(role)));
        assert_eq!(allowed, [may_borrow, may_borrow, true, false, false]);
    }
}

#[test]
fn a_pattern_of_roles_can_forbid_borrowing_but_not_allow_it() {
    for (action, is_denial, value, role, expected) in [
        (RegisterFramework, false, "eng/%", "eng/web", true),
        (RegisterFramework, false, "eng/%", "eng/preemptible", false),
        (RegisterFramework, true, "eng/%", "eng/preemptible", false),
        (RegisterFramework, false, "eng/preemptible", "eng/preemptible", true),
        (RegisterFramework, false, "*", "preemptible", false),
        (ViewRole, false, "eng/%", "eng/preemptible", true),
    ] {
        let principals = if is_denial { Entity::None } else { Entity::Any };
        let rule = Rule { principals, objects: Entity::Some([value.to_owned()].into()) };
        let acls = Acls { permissive: is_denial, lists: [(action.list().to_owned(), vec![rule])].into() };
        assert_eq!(acls.permissions_of(Some("ann")).allows(action, Some(role)), expected, "{value}: {role}");
    }
}

#[test]
fn a_rule_decides_before_the_team() {
    for objects in [Entity::Some(["u-shop".to_owned()].into()), Entity::Any] {
        let lists = [(RunTask.list().to_owned(), vec![Rule { principals: Entity::None, objects }])].into();
        let ann = Acls { permissive: false, lists }.permissions_with(Some("ann"), rights(&["shop"]));
        assert!(
            !ann.allows_in(RunTask, Some("u-shop"), ["shop"])
                && ann.allows_in(ViewTask, Some("u-shop"), ["shop"])
        );
    }
}

#[test]
fn read_access_changes_nothing_and_opens_no_sandbox() {
    let with = |access| {
        Acls::default().permissions_with(Some("ann"), Rights { read_access: Some(access), ..rights(&[]) })
    };
    let metrics = with(ReadAccess::Metrics);
    let cluster = with(ReadAccess::Cluster);
    assert_eq!(
        (allowed(&metrics, "/metrics", "a"), allowed(&metrics, "/logging/toggle", "a")),
        (vec![GetEndpoint], vec![])
    );
    let views =
        [ViewRole, GetQuota, ViewFramework, ViewTask, ViewExecutor, GetSchedule, GetMaintenanceStatus];
    assert_eq!(allowed(&cluster, "root", "a"), views);
    assert!(cluster.allows_all(ViewTask) && cluster.hides_variables() && !metrics.hides_variables());
    assert_eq!(cluster.at_agent(), metrics);
}

#[test]
fn diagnosis_shows_tasks_but_neither_enters_them_nor_reads_their_files() {
    for permissions in [member_of(&["shop"]), Permissions::clone(&Permissions::all())] {
        let left = allowed(&permissions.only_diagnosis(), "u-shop", "shop");
        assert!(left.contains(&ViewTask));
        for action in [AccessSandbox, AttachOutput, LaunchSessionAsUser, KillNested] {
            assert!(!left.contains(&action), "{action:?}");
        }
    }
}

#[test]
fn an_account_allows_only_its_own_programs_and_sandboxes() {
    let ann = Rights { unix_user: Some("ann".to_owned()), ..rights(&[]) };

    for action in [RunTask, AttachOutput, AccessSandbox] {
        assert!(ann.allows(action, Some("ann"), None), "{action:?}");
        assert!(!ann.allows(action, Some("bob"), None), "{action:?}");
        assert!(!rights(&[]).allows(action, None, None), "{action:?}");
    }

    // The objects of these actions only happen to have the account's name.
    for action in [RegisterFramework, UseSecret, ManageStack] {
        assert!(!ann.allows(action, Some("ann"), None), "{action:?}");
    }
}

#[test]
fn only_a_further_team_extends_permissions() {
    let member = member_of(&["shop"]);
    assert!(member.extends(&member) && member_of(&["blog", "shop"]).extends(&member));
    assert!(!member_of(&["blog"]).extends(&member));
    assert!(!member.clone().only_diagnosis().extends(&member));
    let without_team = |permissive, read_access| {
        let rights = Rights { teams: Vec::new(), read_access, unix_user: None };
        Acls { permissive, lists: Default::default() }.permissions_with(None, rights)
    };
    assert!(!without_team(false, None).extends(&without_team(true, None)));
    assert!(!without_team(false, None).extends(&without_team(false, Some(ReadAccess::Metrics))));
}

#[test]
fn a_first_account_extends_permissions_and_another_one_does_not() {
    let with_account = |account: Option<&str>| {
        let rights = Rights { unix_user: account.map(str::to_owned), ..rights(&["shop"]) };
        Acls::default().permissions_with(Some("ann"), rights)
    };
    let earlier = with_account(Some("ann"));

    assert!(earlier.extends(&with_account(None)));
    assert!(earlier.extends(&earlier));
    assert!(!with_account(Some("bob")).extends(&earlier));
    assert!(!with_account(None).extends(&earlier));
}

#[test]
fn names_and_numbers_have_one_form() {
    assert!(["shop", "0-a_b", &"a".repeat(63)].into_iter().all(is_team_name));
    assert!(
        !["", "*", "-a", "a/b", "Shop", "a.b", "preemptible", &"a".repeat(64)].into_iter().any(is_team_name)
    );
    let ids = ["2000000001", "+2000000001", "02000000001", "0", "1000"].map(team_user_id);
    assert_eq!(ids, [Some(2_000_000_001), None, None, None, None]);
}

#[test]
fn rules_that_defeat_a_team_are_named_in_both_directions() {
    let names = |name: &str| Entity::Some([name.to_owned()].into());
    let team = &rights(&["shop"]).teams[0];
    let conflicts = |action: Action, principals, objects| {
        let acls = Acls {
            permissive: false,
            lists: [(action.list().to_owned(), vec![Rule { principals, objects }])].into(),
        };
        team.conflicts(&acls, &["ann"], |name| name == "eve").join("; ")
    };
    assert_eq!(
        conflicts(RunTask, names("ann"), Entity::None),
        "rule 1 of run_tasks takes a right from the member ann"
    );
    assert_eq!(conflicts(RunTask, names("eve"), names("root")), "rule 1 of run_tasks opens the team to eve");
    assert_eq!(
        conflicts(UseSecret, Entity::Any, names("shop/%")),
        "rule 1 of use_secrets opens the team to every user"
    );
    assert_eq!(
        conflicts(RunPrivileged, names("eve"), Entity::Any),
        "rule 1 of run_privileged_containers opens the team to eve"
    );
    assert_eq!(
        conflicts(RunTask, names("eve"), names("nobody")) + &conflicts(ViewTask, names("ann"), Entity::Any),
        ""
    );
    assert_eq!(
        conflicts(DrainAgent, Entity::Any, Entity::None) + &conflicts(UseImage, Entity::Any, Entity::Any),
        ""
    );
    assert_eq!(team.conflicts(&Acls { permissive: true, ..Acls::default() }, &[], |_| true).len(), 1);
}

#[test]
fn a_rule_that_changes_nothing_leaves_equal_permissions() {
    for (permissive, objects, teams) in [(true, Entity::Any, &["shop"][..]), (false, Entity::None, &[])] {
        let lists = [("run_tasks".to_owned(), vec![Rule { principals: Entity::Any, objects }])].into();
        let [with, without] = [lists, [].into()]
            .map(|lists| Acls { permissive, lists }.permissions_with(Some("ann"), rights(teams)));
        assert_eq!(with, without);
    }
}

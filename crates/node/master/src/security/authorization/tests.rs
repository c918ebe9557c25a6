//! Tests that each request needs exactly its permissions.

use std::sync::Arc;

use http::HeaderValue;
use mesarch_http_server::{Caller, CallerKind};
use mesarch_proto::mesos::v1::{
    TaskInfo,
    resource::{DiskInfo, disk_info::Persistence},
};
use mesarch_state::{
    Command, State,
    command::{
        self as commands, ConvertResources, FrameworkSpec, Machines, SecurityChange, SetPolicy,
        SetPriorities, SetQuota, SetSchedule, SetWeights, SetWhitelist, Teardown,
    },
};
use mesarch_types::{
    Conversion, Disk, FrameworkCapabilities, Millis, Quantities, Quota, Reservation, ReservationKind,
    Resource, Resources, Role, Weight,
    acl::{Acls, Action, Action::*, Denied, Entity, Permissions, Rule},
    parse_resources,
    team::{Rights, Team},
};
use prost::Message;
use serde_json::{Value, json};

use super::*;
use crate::scheduler::reconcile::tests::World;

/// An action with its object. `None` stands for all objects.
type Grant = (Action, Option<&'static str>);

/// Returns permissions with `grants` as the only exceptions from the decision `permissive`.
fn except(permissive: bool, grants: &[Grant]) -> Permissions {
    let mut acls = Acls { permissive, ..Acls::default() };
    for (action, object) in grants {
        let principals = if permissive { Entity::None } else { Entity::Any };
        let objects = object.map_or(Entity::Any, |object| Entity::Some([object.to_owned()].into()));
        acls.lists.entry(action.list().to_owned()).or_default().push(Rule { principals, objects });
    }
    acls.permissions_of(Some("ann"))
}

fn ann(permissions: &Permissions) -> Caller {
    Caller::new(CallerKind::User("ann".into()), Arc::new(permissions.clone()))
}

fn admin() -> Caller {
    Caller::admin(CallerKind::User("root".into()))
}

/// Asserts that `grants` are enough for a check, and that the check fails if only one of them is denied.
#[track_caller]
fn needs<E: Into<Forbidden>>(grants: &[Grant], check: impl Fn(&Permissions) -> Result<(), E>) {
    assert_eq!(check(&except(false, grants)).map_err(Into::into), Ok(()), "{grants:?}");
    for &(action, object) in grants {
        let denied = Denied { action, object: object.map(str::to_owned) };
        let result: Result<(), Forbidden> = check(&except(true, &[(action, object)])).map_err(Into::into);
        if action == RunPrivileged {
            assert!(matches!(result, Err(Forbidden::Privileges { .. })), "{result:?}");
        } else {
            assert_eq!(result, Err(denied.into()));
        }
    }
}

/// Returns a disk with these reservations, each with its role and principal.
fn reserved(reservations: &[(&str, &str)]) -> Resource {
    let reservation = |(role, principal): &(&str, &str)| Reservation {
        kind: ReservationKind::Dynamic,
        role: Role::from(*role),
        principal: Some((*principal).into()),
        labels: Default::default(),
    };
    let disks = parse_resources("disk:1", &Role::any()).expect("well-formed");
    let disk = disks.iter().next().expect("one resource").clone();
    Resource { reservations: reservations.iter().map(reservation).collect(), ..disk }
}

fn volume(role: &str, creator: &str) -> Resource {
    let persistence = Some(Persistence { id: "v".to_owned(), principal: Some(creator.to_owned()) });
    let info = DiskInfo { persistence, ..DiskInfo::default() }.encode_to_vec().into();
    let disk = Disk { info, persistence_id: Some("v".into()), ..Disk::default() };
    Resource { disk: Some(Arc::new(disk)), ..reserved(&[(role, "reserver")]) }
}

fn list<const N: usize>(resources: [Resource; N]) -> Resources {
    Resources::new(resources).expect("valid resources")
}

fn rereserve(source: &[(&str, &str)], target: &[(&str, &str)]) -> Conversion {
    Conversion::Rereserve { source: list([reserved(source)]), target: list([reserved(target)]) }
}

fn convert(conversion: Conversion) -> Command {
    Command::ConvertResources(ConvertResources { agent: "S1".into(), conversion })
}

fn framework(principal: Option<&str>, roles: &[&str]) -> FrameworkSpec {
    FrameworkSpec {
        info: Default::default(),
        name: "f".into(),
        user: "u".into(),
        principal: principal.map(Into::into),
        roles: roles.iter().map(|role| Role::from(*role)).collect(),
        capabilities: FrameworkCapabilities::NONE,
        checkpoint: true,
        failover_timeout: Millis::ZERO,
        rules: Default::default(),
    }
}

#[test]
fn each_command_needs_its_own_acl() {
    let agent = || "S1".into();
    let machines = || Machines { machines: Vec::new() };
    let drain = |mark_gone| {
        Command::DrainAgent(commands::DrainAgent {
            agent: agent(),
            max_grace_ns: None,
            mark_gone,
            deadline: None,
        })
    };
    let weights = ["a", "b"].map(|role| (Role::from(role), Weight::ONE)).to_vec();
    let quota = |role| Quota::stored(Role::from(role), &Quantities::default(), Quantities::default());
    let quotas = SetQuota { quotas: ["a", "b"].map(quota).to_vec(), force: false, must_exist: None };
    let table: &[(Command, &[Grant])] = &[
        (
            Command::SetWeights(SetWeights { weights }),
            &[(UpdateWeight, Some("a")), (UpdateWeight, Some("b"))],
        ),
        (Command::SetWeights(SetWeights { weights: Vec::new() }), &[(UpdateWeight, None)]),
        (Command::SetQuota(quotas), &[(UpdateQuota, Some("a")), (UpdateQuota, Some("b"))]),
        (Command::SetPriorities(SetPriorities::default()), &[(UpdateAllocation, None)]),
        (Command::SetWhitelist(SetWhitelist { hosts: None }), &[(UpdateAllocation, None)]),
        (Command::SetPolicy(SetPolicy { name: "drf".into() }), &[(UpdateAllocation, None)]),
        (convert(Conversion::Reserve(list([reserved(&[("a", "ann")])]))), &[(Reserve, Some("a"))]),
        (drain(false), &[(Action::DrainAgent, None)]),
        (drain(true), &[(Action::DrainAgent, None), (Action::MarkAgentGone, None)]),
        (
            Command::DeactivateAgent(commands::DeactivateAgent { agent: agent() }),
            &[(Action::DeactivateAgent, None)],
        ),
        (
            Command::ReactivateAgent(commands::ReactivateAgent { agent: agent() }),
            &[(Action::ReactivateAgent, None)],
        ),
        (Command::MarkAgentGone(commands::MarkAgentGone::of(agent())), &[(Action::MarkAgentGone, None)]),
        (Command::SetSchedule(SetSchedule { windows: Vec::new() }), &[(UpdateSchedule, None)]),
        (Command::StartMaintenance(machines()), &[(StartMaintenance, None)]),
        (Command::StopMaintenance(machines()), &[(StopMaintenance, None)]),
    ];
    for (command, grants) in table {
        needs(grants, |permissions| check_command(&ann(permissions), &State::new(), command));
    }
}

#[test]
fn a_teardown_needs_the_acl_for_the_principal_of_the_framework() {
    let mut world = World::new();
    let framework = world.subscribe(framework(Some("bob"), &["a"]));
    let teardown = Command::Teardown(Teardown { framework });
    needs(&[(TeardownFramework, Some("bob"))], |permissions| {
        check_command(&ann(permissions), &world.state, &teardown)
    });
}

#[test]
fn no_acl_replaces_an_administrator() {
    let user = ann(&Permissions::all());
    let command = Command::Secure(SecurityChange::RemoveUser("bob".into()));
    assert_eq!((require_admin(&admin()), require_admin(&user)), (Ok(()), Err(Forbidden::NotAdmin)));
    assert_eq!(check_command(&admin(), &State::new(), &command), Ok(()));
    assert_eq!(check_command(&user, &State::new(), &command), Err(Forbidden::NotAdmin));
}

#[test]
fn a_revoked_administrator_may_do_nothing() {
    let caller = admin();
    let command = Command::SetWhitelist(SetWhitelist { hosts: None });
    caller.revoked.cancel();
    assert_eq!(require_admin(&caller), Err(Forbidden::Revoked));
    assert_eq!(check_command(&caller, &State::new(), &command), Err(Forbidden::Revoked));
}

#[test]
fn explanations_are_only_for_callers_who_see_everything() {
    assert_eq!(check_may_explain(&ann(&Permissions::all()), None), Ok(()));
    assert_eq!(
        check_may_explain(&ann(&except(true, &[(ViewRole, Some("a"))])), None),
        Err(Forbidden::NotAdmin)
    );
}

#[test]
fn only_the_request_of_a_master_is_forwarded_without_a_credential() {
    let header = HeaderValue::from_static("Bearer t");
    assert_eq!(forwarded_credential(&CallerKind::Master, None), None);
    assert_eq!(forwarded_credential(&CallerKind::User("ann".into()), Some(&header)), Some(header));
    assert_eq!(forwarded_credential(&CallerKind::Anonymous, None).unwrap(), "Anonymous");
}

#[test]
fn a_subscription_needs_its_roles_and_those_of_a_framework_without_an_owner() {
    let a = (RegisterFramework, Some("a"));
    let b = (RegisterFramework, Some("b"));
    let subscribe = |stored: Option<FrameworkSpec>, roles: &'static [&str]| {
        move |permissions: &Permissions| {
            check_subscription(permissions, stored.as_ref(), &framework(Some("ann"), roles))
        }
    };
    needs(&[a, b], subscribe(None, &["a", "b"]));
    needs(&[(RegisterFramework, None)], subscribe(None, &[]));
    needs(&[a], subscribe(Some(framework(Some("ann"), &["b"])), &["a"]));
    needs(&[a, b], subscribe(Some(framework(None, &["b"])), &["a"]));
}

#[test]
fn no_user_sends_calls_for_the_framework_of_another_principal() {
    let user = ann(&Permissions::all());
    assert!(check_owner(&user, &framework(Some("ann"), &["a"])).is_ok());
    assert!(check_owner(&user, &framework(None, &["a"])).is_ok());
    assert!(check_owner(&user, &framework(Some("bob"), &["a"])).is_err());
    assert!(check_owner(&admin(), &framework(Some("bob"), &["a"])).is_err());
}

#[test]
fn tasks_are_stopped_by_their_owner_or_with_the_right_to_tear_down() {
    let stop = |owner| {
        let mut world = World::new();
        let id = world.subscribe(framework(owner, &["a"]));
        move |caller: &Caller| check_may_stop(caller, &world.state, world.state.framework(&id).unwrap())
    };
    needs(&[], |permissions| stop(Some("ann"))(&ann(permissions)));
    needs(&[(TeardownFramework, Some("bob"))], |permissions| stop(Some("bob"))(&ann(permissions)));
    needs(&[(TeardownFramework, None)], |permissions| stop(None)(&ann(permissions)));
    let revoked = ann(&Permissions::all());
    revoked.revoked.cancel();
    assert_eq!(stop(Some("ann"))(&revoked), Err(Forbidden::Revoked));
}

#[test]
fn each_conversion_needs_its_acl_for_all_of_its_resources() {
    let reservations = || list([reserved(&[("a", "bob")]), reserved(&[("b", "dora"), ("b/c", "carl")])]);
    let volumes = || list([volume("a", "bob"), volume("b", "carl")]);
    let outer = ("a", "bob");
    let inner = ("a/b", "carl");
    let subtract = Default::default();
    let table: &[(Conversion, &[Grant])] = &[
        (Conversion::Reserve(reservations()), &[(Reserve, Some("a")), (Reserve, Some("b/c"))]),
        (Conversion::Unreserve(reservations()), &[(Unreserve, Some("bob")), (Unreserve, Some("carl"))]),
        (Conversion::Create(volumes()), &[(CreateVolume, Some("a")), (CreateVolume, Some("b"))]),
        (Conversion::Destroy(volumes()), &[(DestroyVolume, Some("bob")), (DestroyVolume, Some("carl"))]),
        (
            Conversion::Grow { volume: volume("a", "bob"), addition: reserved(&[outer]) },
            &[(ResizeVolume, Some("a"))],
        ),
        (Conversion::Shrink { volume: volume("a", "bob"), subtract }, &[(ResizeVolume, Some("a"))]),
        (rereserve(&[outer], &[outer, inner]), &[(Reserve, Some("a/b"))]),
        (rereserve(&[outer, inner], &[outer]), &[(Unreserve, Some("carl"))]),
        (rereserve(&[outer], &[("b", "ann")]), &[(Unreserve, Some("bob")), (Reserve, Some("b"))]),
        // Requests that change nothing still write to the log.
        (rereserve(&[outer], &[outer]), &[(Reserve, None)]),
        (Conversion::Destroy(Resources::default()), &[(Reserve, None)]),
    ];
    for (conversion, grants) in table {
        needs(grants, |permissions| check_conversion(permissions, conversion, None));
    }
}

#[test]
fn only_administrators_reserve_and_create_under_another_principal() {
    let conversions = |principal| {
        [
            Conversion::Reserve(list([reserved(&[("a", "ann")]), reserved(&[("b", principal)])])),
            rereserve(&[("a", "carl")], &[("a", "carl"), ("a/b", principal)]),
            Conversion::Create(list([volume("a", principal)])),
        ]
    };
    let check = |caller: &Caller, conversion| check_command(caller, &State::new(), &convert(conversion));
    let user = ann(&Permissions::all());
    for (own, foreign) in conversions("ann").into_iter().zip(conversions("bob")) {
        assert_eq!(check(&user, own), Ok(()));
        assert_eq!(check(&admin(), foreign.clone()), Ok(()));
        assert_eq!(check(&user, foreign), Err(Forbidden::OtherPrincipal("ann".to_owned())));
    }
}

fn task_with(mut fields: Value) -> TaskInfo {
    (fields["name"], fields["task_id"], fields["agent_id"]) =
        (json!("t"), json!({"value": "t"}), json!({"value": "S1"}));
    mesarch_mesos_api::json::decode(fields.to_string().as_bytes()).expect("a task")
}

/// Asserts that a task with these fields needs exactly its role and `grants`.
#[track_caller]
fn task_needs(grants: &[Grant], framework_user: &str, task: Value) {
    let task = task_with(task);
    let grants = [grants, &[(RegisterFramework, Some("a"))][..]].concat();
    needs(&grants, |permissions| check_task(permissions, framework_user, &"a".into(), &task));
}

#[test]
fn a_task_needs_the_acl_for_each_of_its_users_and_secrets() {
    let [web, bob, root] = ["web", "bob", "root"].map(|user| (RunTask, Some(user)));
    let executor = |command| json!({"executor_id": {"value": "e"}, "command": command});
    task_needs(&[web], "web", json!({"command": {}}));
    task_needs(&[root], "", json!({"command": {}}));
    task_needs(&[web], "web", json!({"command": {"user": ""}}));
    task_needs(&[bob], "web", json!({"command": {"user": "bob"}}));
    task_needs(&[bob], "web", json!({"executor": executor(json!({"user": "bob"}))}));
    task_needs(&[web, bob], "web", json!({"command": {"user": "bob"}, "executor": executor(json!({}))}));
    task_needs(&[web, bob], "web", json!({"command": {}, "health_check": {"command": {"user": "bob"}}}));
    task_needs(
        &[web, bob],
        "web",
        json!({"command": {}, "check": {"command": {"command": {"user": "bob"}}}}),
    );
    let variables = ["a", "b"].map(|name| json!({"name": name, "secret": {"reference": {"name": name}}}));
    let task = json!({"command": {"environment": {"variables": variables}}});
    task_needs(&[web, (UseSecret, Some("a")), (UseSecret, Some("b"))], "web", task);
}

#[test]
fn a_file_needs_the_acl_for_its_secret_and_no_privileges() {
    let web = (RunTask, Some("web"));
    let image = (UseImage, Some("app"));
    let task = |kind| {
        let source = json!({"type": kind, "secret": {"reference": {"name": "a"}}});
        let mesos = json!({"image": {"type": "DOCKER", "docker": {"name": "app"}}});
        let volume = json!({"mode": "RO", "container_path": "/a", "source": source});
        json!({"container": {"type": "MESOS", "mesos": mesos, "volumes": [volume]}})
    };
    task_needs(&[web, image, (UseSecret, Some("a"))], "web", task("SECRET"));
    task_needs(&[web, image, (RunPrivileged, None)], "web", task("SANDBOX_PATH"));
}

#[test]
fn a_container_needs_the_acls_for_its_image_and_for_access_to_the_host() {
    let image = (UseImage, Some("app"));
    let privileged = (RunPrivileged, None);
    let mesos = json!({"image": {"type": "DOCKER", "docker": {"name": "app"}}});
    let volumes = |key: &str, value| json!([{"mode": "RW", "container_path": "a", key: value}]);
    let with_source = |source| json!({"type": "MESOS", "volumes": volumes("source", source)});
    let with_limit = |kind| json!({"type": "MESOS", "rlimit_info": {"rlimits": [{"type": kind}]}});
    let table: &[(Value, &[Grant])] = &[
        (json!({"type": "MESOS", "mesos": mesos}), &[image]),
        (
            json!({"type": "MESOS", "mesos": mesos, "volumes": volumes("host_path", json!("b"))}),
            &[image, privileged],
        ),
        (json!({"type": "MESOS", "volumes": volumes("host_path", json!("b"))}), &[]),
        (json!({"type": "MESOS", "volumes": volumes("host_path", json!("/b"))}), &[privileged]),
        (with_source(json!({"sandbox_path": {"path": "b"}})), &[]),
        (with_source(json!({"host_path": {"path": "b"}})), &[privileged]),
        (with_source(json!({"docker_volume": {"name": "b"}})), &[privileged]),
        (with_limit("RLMT_NOFILE"), &[]),
        (with_limit("RLMT_MEMLOCK"), &[privileged]),
        (with_limit("RLMT_NICE"), &[privileged]),
        (with_limit("RLMT_RTPRIO"), &[privileged]),
        (json!({"type": "DOCKER"}), &[privileged]),
        (json!({"type": "MESOS", "docker": {"image": "app"}}), &[image, privileged]),
    ];
    for (container, grants) in table {
        let grants = [grants, &[(RunTask, Some("web"))][..]].concat();
        task_needs(&grants, "web", json!({"container": container}));
        task_needs(
            &grants,
            "web",
            json!({"executor": {"executor_id": {"value": "e"}, "container": container}}),
        );
    }
}

#[test]
fn only_a_master_names_the_address_of_another_client() {
    let address = |is_master| client_address([10, 0, 0, 1].into(), "10.9.9.9", is_master).to_string();
    assert_eq!([true, false].map(address), ["10.9.9.9", "10.0.0.1"]);
}

/// Returns the user `ann` as a member of the team `shop`, whose Unix user is `www`.
fn member(permissive: bool) -> Caller {
    let teams = vec![Team {
        name: "shop".to_owned(),
        unix_user: "www".to_owned(),
        may_publish: false,
        may_use_agent_network: false,
        may_borrow: false,
    }];
    ann(&Acls { permissive, ..Acls::default() }
        .permissions_with(Some("ann"), Rights { teams, read_access: None, unix_user: None }))
}

#[test]
fn a_member_runs_docker_containers_with_the_volumes_of_the_team() {
    let check = |name: &str| {
        let source = json!({"type": "DOCKER_VOLUME", "docker_volume": {"name": name}});
        let container = json!({"type": "DOCKER", "docker": {"image": "app", "network": "BRIDGE"},
            "volumes": [{"mode": "RW", "container_path": "/a", "source": source}]});
        let task = task_with(json!({"command": {}, "container": container}));
        check_task(&member(false).permissions, "www", &"shop/web".into(), &task)
    };
    assert_eq!(check("shop.data"), Ok(()));
    assert_eq!(
        check("blog.data"),
        Err(Forbidden::Privileges { fields: "volumes (blog.data)".to_owned(), has_host_data: false })
    );
}

#[test]
fn commands_and_executors_of_a_team_need_the_network_of_the_agent() {
    let container = json!({"type": "DOCKER", "docker": {"image": "app", "network": "BRIDGE"}});
    let executor = json!({"executor_id": {"value": "e"}});
    let in_group = json!({"command": {}, "container": container, "executor": executor});
    for fields in [json!({"command": {}}), json!({"executor": executor}), in_group] {
        let checked = check_task(&member(false).permissions, "www", &"shop".into(), &task_with(fields));
        assert_eq!(checked, Err(Forbidden::AgentNetwork("shop".to_owned())));
    }
}

/// Docker's root directory allows device nodes, and an abstract socket could pass it to a plain command.
#[test]
fn the_permission_for_the_network_of_the_agent_covers_images_only_without_docker() {
    let check = |may_use_agent_network, container: &Value| {
        let team = Team {
            name: "shop".to_owned(),
            unix_user: "www".to_owned(),
            may_publish: false,
            may_use_agent_network,
            may_borrow: false,
        };
        let acls = Acls { permissive: false, ..Acls::default() };
        let permissions = acls
            .permissions_with(Some("ann"), Rights { teams: vec![team], read_access: None, unix_user: None });
        let task = task_with(json!({"command": {}, "container": container}));
        check_task(&permissions, "www", &"shop".into(), &task)
    };

    let runc = json!({"type": "MESOS", "mesos": {"image": {"type": "DOCKER", "docker": {"name": "app"}}}});
    assert_eq!(check(false, &runc), Err(Forbidden::AgentNetwork("shop".to_owned())));
    assert_eq!(check(true, &runc), Ok(()));

    let docker = json!({"type": "DOCKER", "docker": {"image": "app", "network": "HOST"}});
    assert!(matches!(check(true, &docker), Err(Forbidden::Privileges { .. })));
}

#[test]
fn a_member_manages_only_the_secrets_of_the_team_even_with_permissive_acls() {
    for permissive in [false, true] {
        let may_set = |name: &str| {
            let changes = [
                SecurityChange::SetSecret(name.into(), Default::default()),
                SecurityChange::RemoveSecret(name.into()),
            ];
            changes.map(|change| {
                check_command(&member(permissive), &State::new(), &Command::Secure(change)).is_ok()
            })
        };
        assert_eq!(
            ["shop/db", "shop", "shopping/db", "blog/db"].map(may_set),
            [[true; 2], [false; 2], [false; 2], [false; 2]]
        );
    }
    assert_eq!(check_secret(&admin(), "blog/db"), Ok(()));
}

#[test]
fn a_member_stops_and_explains_only_frameworks_of_the_team() {
    let mut world = World::new();
    for (roles, is_allowed) in [(&["shop/web"][..], true), (&["blog"], false), (&["shop", "blog"], false)] {
        let id = world.subscribe(framework(Some("bob"), roles));
        let caller = member(false);
        let known = world.state.framework(&id).unwrap();
        let results = [
            check_may_stop(&caller, &world.state, known),
            check_may_explain(&caller, Some(known)),
            check_command(&caller, &world.state, &Command::Teardown(Teardown { framework: id.clone() })),
        ];
        assert_eq!(results.map(|result| result.is_ok()), [is_allowed; 3], "{roles:?}");
    }
}

#[test]
fn seeing_a_framework_is_not_enough_to_explain_it() {
    let mut world = World::new();
    let id = world.subscribe(framework(Some("bob"), &["shop"]));
    let viewer = ann(&except(false, &[(ViewFramework, None)]));
    assert!(check_may_explain(&viewer, world.state.framework(&id)).is_err());
}

#[test]
fn work_in_the_role_of_a_team_needs_the_permission_for_that_role() {
    let mut world = World::new();
    let id = world.subscribe(framework(Some("ann"), &["shop"]));
    world.task_with_update(&id, "status".into());
    for (team, grants) in [("blog", &[][..]), ("shop", &[(RegisterFramework, Some("shop"))])] {
        world.apply(Command::Secure(SecurityChange::AddTeam { name: team.into(), unix_user: None }));
        let known = world.state.framework(&id).unwrap();
        needs(grants, |permissions| check_work_of_teams(permissions, &world.state, known));
    }
}

#[test]
fn a_member_who_may_not_borrow_subscribes_again_only_without_that_role() {
    let mut world = World::new();
    let id = world.subscribe(framework(Some("ann"), &["shop/preemptible"]));
    world.task_with_update(&id, "status".into());
    world.apply(Command::Secure(SecurityChange::AddTeam { name: "shop".into(), unix_user: None }));
    let known = world.state.framework(&id).unwrap();

    let caller = member(false);
    let refusal = check_framework(&caller.permissions, &known.spec).unwrap_err();
    assert!(refusal.to_string().contains("--preemptible"), "{refusal}");
    assert_eq!(check_work_of_teams(&caller.permissions, &world.state, known), Ok(()));
    assert!(check_work_of_teams(&Permissions::default(), &world.state, known).is_err());
}

#[test]
fn a_member_reserves_only_offered_resources_that_the_quota_limits() {
    let reserve = Conversion::Reserve(list([reserved(&[("shop", "ann")])]));
    let role = Role::from("shop");
    let is_allowed = |limits: Option<&str>| {
        let limits: Option<Quantities> = limits.map(|text| text.parse().unwrap());
        check_conversion(&member(false).permissions, &reserve, limits.as_ref().map(|limits| (&role, limits)))
            .is_ok()
    };
    assert_eq!([Some("disk:10"), Some("cpus:1"), None].map(is_allowed), [true, false, false]);
}

#[test]
fn only_a_user_gives_a_framework_its_first_principal() {
    let described = |principal| FrameworkSpec { info: "info".into(), ..framework(principal, &["a"]) };
    let stranger = Caller::admin(CallerKind::Anonymous);
    let claim = described(Some("ann"));
    assert_eq!(
        check_first_principal(&stranger, &described(None), &claim),
        Err(Forbidden::PrincipalNotProved)
    );
    assert_eq!(check_first_principal(&member(false), &described(None), &claim), Ok(()));
    assert_eq!(check_first_principal(&stranger, &described(None), &described(None)), Ok(()));
    assert_eq!(check_first_principal(&stranger, &claim, &claim), Ok(()));
    assert_eq!(check_first_principal(&stranger, &framework(None, &["a"]), &claim), Ok(()));
}

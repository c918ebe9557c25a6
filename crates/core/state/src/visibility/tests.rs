//! Tests that each ACL for reads hides its objects, and only these.

use mesarch_proto::mesos::v1::{CommandInfo, ExecutorInfo, TaskInfo};
use mesarch_types::{
    Quantities, Quota, Weight,
    acl::{Acls, Action, Entity, Permissions, Rule},
    team::{ReadAccess, Rights, Team},
};
use prost::Message;

use crate::{
    Command, State, Viewer,
    command::{
        AgentSpec, AuditSubject, Audited, MarkUnreachable, RegisterAgent, SecurityChange, SetQuota,
        SetWeights, TaskSpec,
    },
    model::{Origin, ProblemReport},
    testing::*,
};

/// Returns permissions that allow everything except this action for this object.
fn without(action: Action, object: &str) -> Permissions {
    let rule = Rule { principals: Entity::None, objects: Entity::Some([object.to_owned()].into()) };
    Acls { permissive: true, lists: [(action.list().to_owned(), vec![rule])].into() }.permissions_of(None)
}

fn command(user: &str) -> Option<CommandInfo> {
    Some(CommandInfo { user: Some(user.to_owned()), ..CommandInfo::default() })
}

/// Returns a cluster with a framework of the Unix user `user`. Its tasks are named after the users as which
/// they run.
fn world() -> World {
    let mut world = World::new();
    let agent = world.agent(1);
    let framework = world.framework();
    for (id, user) in [("user", ""), ("ann", "ann")] {
        let info = TaskInfo { command: command(user), ..TaskInfo::default() }.encode_to_vec().into();
        world.launch(&framework, &agent, &TaskSpec { info, ..task(id, "cpus:0.1;mem:32") });
    }
    let mut of_bob = task_with_executor("bob", "e");
    of_bob.executor.as_mut().expect("the task has one").info =
        ExecutorInfo { command: command("bob"), ..ExecutorInfo::default() }.encode_to_vec().into();
    world.launch(&framework, &agent, &of_bob);
    world.offer(&framework, &agent, "cpus:0.1;mem:32");
    let spec = AgentSpec { total: resources("cpus:1;cpus(eng):1"), ..agent_spec() };
    world.apply(Command::RegisterAgent(RegisterAgent { nonce: [2; 16], spec, link: link(2) }));
    world.apply(Command::SetWeights(SetWeights {
        weights: vec![(role(), Weight::from_f64(2.0).expect("valid"))],
    }));
    let quota = Quota::stored(role(), &Quantities::default(), resources("cpus:100").quantities());
    world.apply(Command::SetQuota(SetQuota { quotas: vec![quota], force: true, must_exist: None }));
    world.apply(Command::Secure(SecurityChange::SetSecret("s".to_owned(), Default::default())));
    world
}

/// Lists the kinds of objects in a state, and the ids of its tasks.
fn content(state: &State) -> Vec<String> {
    let is_reserved = |resource: &mesarch_types::Resource| resource.reserved_role().is_some();
    let kinds = [
        ("framework", !state.frameworks.is_empty()),
        ("offer", !state.offers.is_empty()),
        ("executor", !state.executors.is_empty()),
        ("weight", !state.allocation_settings.weights.is_empty()),
        ("quota", !state.allocation_settings.quotas.is_empty()),
        ("reservation", state.agents.values().any(|agent| agent.spec.total.iter().any(is_reserved))),
        ("allocation", state.agents.values().any(|agent| !agent.ledger.used.is_empty())),
        ("secret", !state.security.secrets.is_empty()),
    ];
    let tasks: Vec<_> = state.tasks().map(|task| &task.spec.id).collect();
    assert_eq!(state.frameworks().flat_map(|framework| &framework.tasks).collect::<Vec<_>>(), tasks);
    let kinds = kinds.into_iter().filter(|(_, exists)| *exists).map(|(kind, _)| kind.to_owned());
    kinds.chain(tasks.into_iter().map(ToString::to_string)).collect()
}

#[test]
fn each_acl_hides_its_objects_and_no_others() {
    let state = world().state;
    for (action, object, expected) in [
        (Action::ViewFramework, "other", ""),
        (Action::ViewFramework, "user", "framework offer executor ann bob user"),
        (Action::ViewTask, "user", "user"),
        (Action::ViewTask, "ann", "ann"),
        (Action::ViewTask, "bob", "bob"),
        (Action::ViewExecutor, "user", ""),
        (Action::ViewExecutor, "bob", "executor"),
        (Action::ViewRole, "eng", "weight reservation allocation"),
        (Action::GetQuota, "eng", "quota"),
    ] {
        let permissions = without(action, object);
        assert!(!Viewer(&permissions).sees_all());
        let visible = content(&Viewer(&permissions).restrict(&state));
        let mut hidden = content(&state);
        hidden.retain(|name| !visible.contains(name));
        // No copy has the security settings.
        let secret = hidden.iter().position(|name| name == "secret").expect("the secret is hidden");
        hidden.remove(secret);
        assert_eq!(hidden.join(" "), expected, "{action:?} {object}");
    }
    assert!(Viewer(&without(Action::RunTask, "root")).sees_all());
}

#[test]
fn hidden_tasks_stay_hidden_on_an_unreachable_agent() {
    let mut world = world();
    let agents = world.state.agents().map(|agent| (agent.id.clone(), agent.link)).collect();
    world.apply(Command::MarkUnreachable(MarkUnreachable { agents }));
    let copy = Viewer(&without(Action::ViewTask, "ann")).restrict(&world.state);
    let of_frameworks = copy.frameworks().flat_map(|framework| framework.unreachable.keys());
    let of_agents = copy.unreachable_agents().flat_map(|agent| agent.tasks.keys().map(|(_, task)| task));
    assert_eq!(
        of_frameworks.chain(of_agents).map(ToString::to_string).collect::<Vec<_>>(),
        ["bob", "user", "bob", "user"]
    );
}

#[test]
fn hidden_reservations_stay_hidden_on_an_unreachable_agent() {
    let mut world = world();
    let agents = world.state.agents().map(|agent| (agent.id.clone(), agent.link)).collect();
    world.apply(Command::MarkUnreachable(MarkUnreachable { agents }));

    let shows_reservation = |hidden_role| {
        let copy = Viewer(&without(Action::ViewRole, hidden_role)).restrict(&world.state);
        let mut resources = copy.unreachable_agents().flat_map(|away| away.agent.spec.total.iter());
        resources.any(|resource| resource.reserved_role().is_some())
    };
    assert!(shows_reservation("other"));
    assert!(!shows_reservation("eng"));
}

#[test]
fn a_restricted_copy_has_no_audit_trail() {
    let mut world = world();
    let subject =
        AuditSubject::Note { action: "a".into(), object: String::new(), values: Default::default() };
    world.apply(Command::Audited(Audited { origin: Origin::default(), subject }));
    assert_eq!(world.state.audit().count(), 1);

    let copy = Viewer(&without(Action::ViewTask, "ann")).restrict(&world.state);

    assert_eq!(copy.audit().count(), 0);
}

#[test]
fn past_problems_are_hidden_because_they_may_name_hidden_objects() {
    let mut world = world();
    let problem =
        ProblemReport { code: "lost".into(), ids: vec!["ann".into()], cause: String::new(), since: None };
    world.apply(Command::RecordProblems(vec![problem]));
    assert_eq!(world.state.problem_records().len(), 1);

    let copy = Viewer(&without(Action::ViewTask, "ann")).restrict(&world.state);

    assert_eq!(copy.problem_records(), []);
}

#[test]
fn a_hidden_framework_stays_hidden_if_some_tasks_are_hidden_too() {
    let rule = |object: &str| {
        vec![Rule { principals: Entity::None, objects: Entity::Some([object.to_owned()].into()) }]
    };
    let lists = [(Action::ViewFramework, rule("user")), (Action::ViewTask, rule("other"))];
    let acls = Acls {
        permissive: true,
        lists: lists.map(|(action, rules)| (action.list().to_owned(), rules)).into(),
    };
    assert_eq!(Viewer(&acls.permissions_of(None)).restrict(&world().state).frameworks().count(), 0);
}

#[test]
fn a_team_sees_its_role_whatever_the_unix_user() {
    let state = world().state;
    let seen_by = |name: &str| {
        let teams = vec![Team {
            name: name.to_owned(),
            unix_user: "user".to_owned(),
            may_publish: false,
            may_use_agent_network: false,
            may_borrow: false,
        }];
        content(
            &Viewer(
                &Acls::default().permissions_with(None, Rights { teams, read_access: None, unix_user: None }),
            )
            .restrict(&state),
        )
        .join(" ")
    };
    assert_eq!(seen_by("eng"), "framework offer executor weight quota reservation allocation ann bob user");
    assert_eq!(seen_by("other"), "");
}

#[test]
fn a_read_only_user_sees_no_variables() {
    use mesarch_proto::mesos::v1::{Environment, command_info::Uri, environment::Variable};
    let mut world = World::new();
    let agent = world.agent(1);
    let framework = world.framework();
    let variables = vec![Variable { name: "HIDDEN".to_owned(), ..Variable::default() }];
    let uris = vec![Uri { value: "https://ann:HIDDEN@host/a".to_owned(), ..Uri::default() }];
    let command =
        Some(CommandInfo { environment: Some(Environment { variables }), uris, ..CommandInfo::default() });
    let executor =
        ExecutorInfo { command: command.clone(), data: Some("HIDDEN".into()), ..ExecutorInfo::default() };
    let mut spec = task_with_executor("t", "e");
    spec.executor.as_mut().unwrap().info = executor.encode_to_vec().into();
    spec.info = TaskInfo { command, executor: Some(executor), ..TaskInfo::default() }.encode_to_vec().into();
    world.launch(&framework, &agent, &spec);
    let permissions = Acls::default().permissions_with(
        None,
        Rights { teams: Vec::new(), read_access: Some(ReadAccess::Cluster), unix_user: None },
    );
    let viewer = Viewer(&permissions);
    assert!(
        viewer.sees_all() && !viewer.sees_all_details() && Viewer(&Permissions::all()).sees_all_details()
    );
    let has_variables = |state: &State| format!("{state:?}").contains("HIDDEN");
    assert!(has_variables(&world.state) && !has_variables(&viewer.restrict(&world.state)));
    world.apply(Command::Teardown(crate::command::Teardown { framework }));
    assert!(!has_variables(&viewer.restrict(&world.state)));
}

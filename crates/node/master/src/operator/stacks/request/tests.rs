//! Tests of the permissions for stacks, and of their secrets.

use std::{collections::BTreeMap, sync::Arc};

use mesarch_proto::stack::{
    AssignVolume, ChangeRequest, Definition, Port, Remove, Run, Scale, Service, StopRuns,
    change_request::Change,
};
use mesarch_proto::{cluster::volume_copy::State as CopyState, link::VolumeInfo};
use mesarch_services_core::{Simulation, framework_spec, template_task};
use mesarch_state::{
    Command, LEVEL_2, Outcome, Published, State,
    command::{
        AgentSpec, AttachAgent, BeginTerm, ForgetVolume, Inventory, InventoryTask, RegisterAgent,
        SecurityChange, SetLevel, SetQuota, StackChange, TaskSpec,
    },
    model::stack::Stack,
};
use mesarch_types::{
    AgentId, ClusterId, OUTPUT_LABEL, Quantities, Quota, TaskState, WORKDIR_LABEL,
    acl::{Acls, Entity, Permissions, Rule},
    data::{DataUse, VolumeId},
    team::{ReadAccess, Rights},
};
use serde_json::{Value, json};

use crate::operator::ApiError;
use crate::operator::stacks::{
    inputs::describe,
    network_plan::differences_from_compose,
    request::{Prepared, Translator, check_consents},
    volume_list::merge,
    volumes::{check_has_files, check_unused},
};
use crate::security::{
    KeyRing,
    secrets::stored_secret_purpose,
    stacks::{check_may_delete, check_may_manage, check_stack_change, may_discover},
    tests::secret_fields::{contains_secret, examples},
};

/// A cluster with one agent, and with the teams `shop` and `blog`.
struct Cluster(Simulation);

impl Cluster {
    fn new() -> Self {
        let mut cluster = Self(Simulation {
            conditions: Default::default(),
            state: State::new(),
            index: 0,
            now: Default::default(),
            wall: Default::default(),
            survey: Default::default(),
        });
        cluster.0.apply(Command::BeginTerm(BeginTerm {
            cluster: ClusterId([1; 16]),
            incarnation: 1,
            level: 1,
            policy: None,
            election: None,
        }));
        let (info, attributes, capabilities, version) = Default::default();
        let spec = AgentSpec {
            info,
            hostname: "node".into(),
            port: 1,
            total: mesarch_types::parse_resources("ports:[31000-32000]", &mesarch_types::Role::any())
                .unwrap(),
            attributes,
            capabilities,
            version,
            ip: None,
            forwarder_port: 2,
            architecture: None,
            cluster_ip: None,
            feature_level: 0,
        };
        cluster.0.apply(Command::RegisterAgent(RegisterAgent {
            nonce: [1; 16],
            spec,
            link: Default::default(),
        }));
        cluster.add_team("shop");
        cluster.add_team("blog");
        cluster
    }

    fn add_team(&mut self, name: &str) {
        let add = SecurityChange::AddTeam { name: name.into(), unix_user: Some(name.into()) };
        assert_eq!(self.0.apply(Command::Secure(add)), Outcome::Done);
        self.0.apply(Command::Secure(SecurityChange::SetAgentNetwork(name.into(), true)));
    }

    fn set_secret(&mut self, name: &str, value: &str) {
        let sealed = KeyRing::default().current().seal(&stored_secret_purpose(name), value.as_bytes());
        assert_eq!(
            self.0.apply(Command::Secure(SecurityChange::SetSecret(name.into(), sealed.into()))),
            Outcome::Done
        );
    }

    /// The permissions of a member of these teams, whom these lists allow everything.
    fn user(&self, teams: &[&str], lists: &[&str]) -> Arc<Permissions> {
        let lists = lists
            .iter()
            .map(|list| (list.to_string(), vec![Rule { principals: Entity::Any, objects: Entity::Any }]))
            .collect();
        let teams = teams.iter().map(|team| (*self.0.state.security().teams[*team]).clone()).collect();
        Arc::new(
            Acls { permissive: false, lists }
                .permissions_with(Some("user"), Rights { teams, read_access: None, unix_user: None }),
        )
    }

    fn translator(&self, permissions: &Arc<Permissions>) -> Translator {
        let published = Arc::new(Published { state: self.0.state.clone(), index: self.0.index });
        Translator {
            tags: Default::default(),
            master_ports: [5050].into(),
            published,
            permissions: permissions.clone(),
            author: "user".into(),
            ring: KeyRing::default(),
            wall: self.0.wall,
            now: self.0.now,
        }
    }

    fn prepare(
        &self,
        permissions: &Arc<Permissions>,
        stack: &str,
        change: Change,
        allow: &[&str],
    ) -> Result<Prepared, String> {
        let allow = allow.iter().copied().map(String::from).collect();
        let request = ChangeRequest {
            stack: stack.into(),
            idempotency_key: String::new(),
            change: Some(change),
            allow,
        };
        self.translator(permissions).translate(request).map_err(|error| error.to_string())
    }

    /// The values of `--allow` that the refusal of an administrator's change names.
    fn missing(&self, stack: &str, change: Change, allow: &[&str]) -> Vec<String> {
        let prepared = self.prepare(&Permissions::all(), stack, change, allow).unwrap();
        let Prepared::Command { missing, .. } = prepared else { panic!("no command") };
        let Err(refusal) = check_consents(&missing) else { return Vec::new() };
        refusal.to_string().lines().map(|line| line.split_once("--allow ").unwrap().1.to_owned()).collect()
    }

    /// Applies a change with all consents. Returns the error of the other checks, or an empty text.
    fn change(&mut self, permissions: &Arc<Permissions>, stack: &str, change: Change) -> String {
        match self.prepare(permissions, stack, change, &[]) {
            Ok(Prepared::Command { mut command, missing, .. }) => {
                command.allow.extend(missing.into_iter().map(|consent| consent.name));
                self.0.apply(Command::ChangeStack(*command));
            }
            Ok(_) => panic!("no command"),
            Err(error) => return error,
        }
        self.0.step(stack);
        String::new()
    }

    #[track_caller]
    fn expect(&mut self, permissions: &Arc<Permissions>, stack: &str, change: Change, error: &str) {
        let actual = self.change(permissions, stack, change.clone());
        assert!(actual.contains(error) && actual.is_empty() == error.is_empty(), "{change:?}: {actual:?}");
    }

    fn revision(&self, stack: &str) -> u32 {
        self.0.state.stack(stack).unwrap().revision()
    }
}

/// A definition with the service `web`, whose task has these further fields.
fn definition(role: &str, fields: Value) -> Definition {
    let mut task = json!({"name": "", "task_id": {"value": ""}, "agent_id": {"value": ""}, "command": {"value": "true"}});
    task.as_object_mut().unwrap().extend(fields.as_object().cloned().unwrap_or_default());
    let web =
        Service { name: "web".into(), task: serde_json::from_value(task).unwrap(), ..Service::default() };
    Definition { services: vec![web], role: role.into(), ..Definition::default() }
}

fn deploy(role: &str, fields: Value) -> Change {
    Change::Deploy(definition(role, fields))
}

fn with_secret(name: &str) -> Value {
    let variable = json!({"name": "KEY", "type": "SECRET", "secret": {"type": "REFERENCE", "reference": {"name": name}}});
    json!({"command": {"value": "true", "environment": {"variables": [variable]}}})
}

fn with_volume() -> Value {
    let volume = json!({"mode": "RW", "container_path": "/a", "source": {"type": "DOCKER_VOLUME", "docker_volume": {"name": "data"}}});
    json!({"container": {"type": "DOCKER", "docker": {"image": "db", "network": "BRIDGE"}, "volumes": [volume]}})
}

fn with_host_path() -> Value {
    let volume = json!({"mode": "RW", "container_path": "/a", "host_path": "/srv"});
    json!({"container": {"type": "DOCKER", "docker": {"image": "db", "network": "BRIDGE"}, "volumes": [volume]}})
}

fn starting_changes() -> [Change; 8] {
    let scale = Change::Scale(Scale { service: "web".into(), replicas: Some(2) });
    let assign = Change::AssignVolume(AssignVolume {
        volume: "data".into(),
        agent: "S1".into(),
        accepts_empty: false,
    });
    [
        Change::Rollback(1),
        Change::SetPaused(false),
        scale,
        Change::Restart("web".into()),
        Change::Start("web".into()),
        Change::RunJob(Run { service: "web".into(), ..Run::default() }),
        Change::RunOnce(Run { service: "web".into(), command: vec!["env".into()], ..Run::default() }),
        assign,
    ]
}

fn stopping_changes() -> [Change; 4] {
    [
        Change::Stop("web".into()),
        Change::StopRuns(StopRuns { job: "web".into(), run: Some(0) }),
        Change::SetPaused(true),
        Change::Remove(Remove {}),
    ]
}

#[test]
fn only_its_team_and_the_acl_manage_a_stack() {
    let mut cluster = Cluster::new();
    let alice = cluster.user(&["shop"], &[]);
    let bob = cluster.user(&["blog"], &[]);
    let reader = Arc::new(Acls::default().permissions_with(
        None,
        Rights { teams: Vec::new(), read_access: Some(ReadAccess::Cluster), unix_user: None },
    ));
    let launcher = cluster.user(&[], &["register_frameworks", "run_tasks"]);
    cluster.expect(&launcher, "a", deploy("shop", Value::Null), "manage_stacks");
    cluster.expect(
        &cluster.user(&["shop", "blog"], &[]),
        "a",
        deploy("", Value::Null),
        "choose one with --team",
    );
    cluster.expect(&alice, "a", deploy("", Value::Null), "");
    cluster.expect(&bob, "a", deploy("", Value::Null), "a stack of another team has this name");
    cluster.expect(&alice, "a", deploy("shop/other", Value::Null), "role: cannot change");
    cluster.expect(&alice, "a", deploy("shop", Value::Null), "");
    cluster.expect(
        &alice,
        "a",
        Change::Deploy(Definition { is_run: true, ..definition("", Value::Null) }),
        "is in use",
    );
    cluster.expect(&cluster.user(&[], &["manage_stacks"]), "a", Change::SetPaused(true), "");
    cluster.expect(
        &cluster.user(&[], &["manage_stacks"]),
        "a",
        Change::SetPaused(false),
        "register_frameworks",
    );
    for change in starting_changes().into_iter().chain(stopping_changes()) {
        cluster.expect(&bob, "a", change.clone(), "there is no stack a");
        cluster.expect(&reader, "a", change.clone(), "manage_stacks");
        cluster.expect(&alice, "a", change, "");
    }
}

#[test]
fn a_stack_keeps_its_unix_user() {
    let mut cluster = Cluster::new();
    let admin = Permissions::all();
    let as_user =
        |user: &str| Change::Deploy(Definition { user: user.into(), ..definition("", Value::Null) });
    cluster.expect(&admin, "a", as_user("www"), "");

    cluster.expect(&admin, "a", as_user("root"), "x-mesarch.user: cannot change from www");
    cluster.expect(&admin, "a", as_user("www"), "");
    cluster.expect(&admin, "a", as_user(""), "");
}

#[test]
fn a_member_may_stop_but_not_start_what_an_administrator_has_deployed() {
    let mut cluster = Cluster::new();
    let alice = cluster.user(&["shop"], &[]);
    let admin = Permissions::all();
    let denied = "Not authorized: the ACL 'run_privileged";
    cluster.expect(
        &alice,
        "a",
        Change::Deploy(Definition { user: "root".into(), ..definition("", Value::Null) }),
        "run_tasks",
    );
    cluster.expect(&admin, "a", deploy("shop", with_host_path()), "");
    // An update that fails would return to the privileged revision.
    for change in starting_changes().into_iter().chain([deploy("", Value::Null)]) {
        cluster.expect(&alice, "a", change, denied);
    }
    for change in stopping_changes() {
        cluster.expect(&alice, "a", change, "");
    }

    let mut renamed = definition("", Value::Null);
    renamed.services[0].name = "other".into();
    cluster.expect(&admin, "b", deploy("shop", with_host_path()), "");
    cluster.expect(&alice, "b", Change::Deploy(renamed), "");
    cluster.expect(&alice, "b", Change::Rollback(0), denied);
}

#[test]
fn a_member_may_scale_but_not_resume_after_a_privileged_update_has_failed() {
    let mut cluster = Cluster::new();
    let alice = cluster.user(&["shop"], &[]);
    cluster.expect(&alice, "a", deploy("shop", Value::Null), "");
    let before = Stack::clone(cluster.0.state.stack("a").unwrap());
    cluster.expect(&Permissions::all(), "a", deploy("shop", with_host_path()), "");
    // The service has returned to the first revision. Resuming would start the second one again.
    let stack = Stack { services: before.services, ..Stack::clone(cluster.0.state.stack("a").unwrap()) };
    let is_allowed = |change| {
        check_stack_change(&alice, &cluster.0.state, "a", Some(&stack), (&stack.role, "shop"), &change)
            .is_ok()
    };
    assert_eq!([StackChange::Scale("web".into(), 2), StackChange::Resume].map(is_allowed), [true, false]);
}

const SESSIONS: [&str; 2] =
    ["launch_nested_container_sessions_as_user", "launch_nested_container_sessions_under_parent_with_user"];

#[test]
fn only_those_who_may_enter_an_instance_choose_its_command_or_variables() {
    let mut cluster = Cluster::new();
    cluster.expect(&Permissions::all(), "a", deploy("", Value::Null), "");
    let plain = Run { service: "web".into(), ..Run::default() };
    let with_command = Run { command: vec!["env".into()], ..plain.clone() };
    let with_variable = Run { variables: [("KEY".into(), "hunter2".into())].into(), ..plain.clone() };
    for (lists, error) in [(&SESSIONS[..1], SESSIONS[1]), (&SESSIONS[1..], SESSIONS[0]), (&SESSIONS[..], "")]
    {
        let user =
            cluster.user(&[], &[&["manage_stacks", "register_frameworks", "run_tasks"][..], lists].concat());
        cluster.expect(&user, "a", Change::RunJob(plain.clone()), "");
        cluster.expect(&user, "a", Change::RunJob(with_variable.clone()), error);
        cluster.expect(&user, "a", Change::RunOnce(with_command.clone()), error);
    }
    cluster.expect(&Permissions::all(), "a", Change::RunJob(with_command), "command: a run of a job");
    cluster.expect(&Permissions::all(), "a", Change::RunOnce(plain), "command: must have");
}

#[test]
fn the_right_to_enter_must_be_for_the_user_of_the_service() {
    let mut cluster = Cluster::new();
    let as_postgres = json!({"command": {"value": "true", "user": "postgres"}});
    cluster.expect(&Permissions::all(), "a", deploy("", as_postgres), "");
    let run = Run { service: "web".into(), command: vec!["env".into()], ..Run::default() };
    for (allowed, error) in [("other", SESSIONS[0]), ("postgres", "")] {
        let allow = |list: &str, objects| (list.to_owned(), vec![Rule { principals: Entity::Any, objects }]);
        let lists = SESSIONS.map(|list| allow(list, Entity::Some([allowed.to_owned()].into())));
        let others =
            ["manage_stacks", "register_frameworks", "run_tasks"].map(|list| allow(list, Entity::Any));
        let acls = Acls { permissive: false, lists: lists.into_iter().chain(others).collect() };
        let user = acls
            .permissions_with(Some("user"), Rights { teams: Vec::new(), read_access: None, unix_user: None });
        cluster.expect(&Arc::new(user), "a", Change::RunOnce(run.clone()), error);
    }
}

#[test]
fn a_team_cannot_set_the_labels_of_compose() {
    let mut cluster = Cluster::new();
    let alice = cluster.user(&["shop"], &[]);
    let with_label = |label: &str| {
        let docker =
            json!({"image": "db", "network": "BRIDGE", "parameters": [{"key": "label", "value": label}]});
        deploy("", json!({"container": {"type": "DOCKER", "docker": docker}}))
    };
    cluster.expect(&alice, "a", with_label("com.docker.compose.project=blog"), "com.docker.compose.");
    cluster.expect(&alice, "a", with_label("com.example.project=blog"), "");
}

#[test]
fn a_revision_from_before_its_team_is_privileged() {
    let mut cluster = Cluster::new();
    let launcher = cluster.user(&[], &["manage_stacks", "register_frameworks", "run_tasks"]);
    cluster.expect(
        &launcher,
        "a",
        Change::Deploy(Definition { user: "new".into(), ..definition("new", Value::Null) }),
        "",
    );
    cluster.add_team("new");
    cluster.expect(&cluster.user(&["new"], &[]), "a", Change::Restart("web".into()), "run_privileged");
}

/// Deploys a container with an external volume.
fn deploy_external(name: &str) -> Change {
    let mut fields = with_volume();
    fields["container"]["volumes"][0]["source"]["docker_volume"]["name"] = json!(name);
    let mut definition = definition("", fields);
    definition.services[0].external_volumes = vec![name.to_owned()];
    Change::Deploy(definition)
}

#[test]
fn a_volume_has_the_prefix_of_its_team_and_belongs_to_it() {
    let mut cluster = Cluster::new();
    let alice = cluster.user(&["shop"], &[]);
    let bob = cluster.user(&["blog"], &["run_privileged_containers"]);
    let agent = cluster.0.state.agents().next().unwrap().id.to_string();
    cluster.expect(&alice, "a", deploy("", with_volume()), "");
    let template = &cluster.0.state.stack("a").unwrap().spec("web", 1).unwrap().template;
    assert!(template.needs_user_namespace && template.volumes.contains_key("shop.data"), "{template:?}");
    let assign = AssignVolume { volume: "shop.data".into(), agent, accepts_empty: true };
    cluster.expect(&alice, "a", Change::AssignVolume(assign), "");
    cluster.expect(&alice, "b", deploy_external("shop.data"), "");
    cluster.expect(&alice, "c", deploy_external("data"), "volumes (data)");
    cluster.expect(&bob, "d", deploy("", with_volume()), "");
    cluster.expect(&bob, "e", deploy_external("shop.data"), "shop.data belongs to a stack of another team");
}

/// Returns a cluster in which the removed stack `a` of a role has left a volume.
fn with_left_volume(role: &str, volume: &str) -> Cluster {
    let mut cluster = Cluster::new();
    let admin = Permissions::all();
    let agent = cluster.0.state.agents().next().unwrap().id.to_string();
    let assign = AssignVolume { volume: volume.into(), agent, accepts_empty: true };

    cluster.expect(&admin, "a", deploy(role, with_volume()), "");
    cluster.expect(&admin, "a", Change::AssignVolume(assign), "");
    cluster.expect(&admin, "a", deploy("blog", with_volume()), "remove the stack and its volumes");
    cluster.expect(&admin, "a", Change::Remove(Remove {}), "");
    assert!(cluster.0.state.stack("a").is_none());
    cluster
}

#[test]
fn a_name_keeps_its_role_until_its_volumes_are_deleted() {
    let admin = Permissions::all();
    let file = |role| deploy(role, with_volume());
    with_left_volume("*", "data").expect(&admin, "a", file("*"), "");

    let mut cluster = with_left_volume("*", "data");
    cluster.expect(&admin, "a", file("shop"), "belongs to the role * while its volumes exist (data)");
    cluster.expect(&admin, "b", file("shop"), "");

    let agent = cluster.0.state.agents().next().unwrap().id.clone();
    cluster.0.apply(Command::ForgetVolume(ForgetVolume { volume: "data".into(), agent }));
    cluster.expect(&admin, "a", file("shop"), "");
}

#[test]
fn another_team_learns_only_that_the_name_of_a_removed_stack_is_taken() {
    let mut cluster = with_left_volume("shop", "shop.data");
    let refusal = cluster.change(&cluster.user(&["blog"], &[]), "a", deploy("", Value::Null));
    assert!(refusal.contains("another team has this name") && !refusal.contains("shop"), "{refusal}");
}

#[test]
fn a_privileged_container_only_reads_the_volume_of_a_team() {
    let mut cluster = Cluster::new();
    let admin = Permissions::all();
    let mut task = with_volume();
    task["container"]["docker"]["privileged"] = json!(true);
    cluster.expect(&admin, "a", deploy("shop", task.clone()), "cannot write shop.data");
    let mut run = Definition { is_run: true, ..definition("shop", task.clone()) };
    run.services[0].job = Some(Default::default());
    cluster.expect(&admin, "run-a", Change::Deploy(run), "cannot write shop.data");
    task["container"]["volumes"][0]["mode"] = json!("RO");
    cluster.expect(&admin, "a", deploy("shop", task), "");
}

#[test]
fn a_rollback_cannot_switch_the_user_namespace_of_a_volume() {
    let mut cluster = Cluster::new();
    let admin = Permissions::all();
    cluster.expect(&admin, "a", deploy_external("late.data"), "");

    // The volumes of a team belong to the remapped users.
    cluster.add_team("late");
    cluster.expect(&admin, "a", deploy_external("late.data"), "");
    cluster.expect(&admin, "a", Change::Rollback(1), "cannot write late.data");
}

#[test]
fn an_explicit_rollback_is_stored_only_from_feature_level_2() {
    let mut cluster = Cluster::new();
    let mut file = definition("shop", Value::Null);
    file.services[0].update.get_or_insert_default().roll_back_on_failure = true;

    for is_stored in [false, true] {
        cluster.expect(&Permissions::all(), "a", Change::Deploy(file.clone()), "");
        let spec = cluster.0.state.stack("a").unwrap().target_spec("web").unwrap();
        assert_eq!(spec.update.roll_back_on_failure, is_stored);
        cluster.0.apply(Command::SetLevel(SetLevel { level: LEVEL_2 }));
    }
}

#[test]
fn a_refusal_names_every_service() {
    let mut cluster = Cluster::new();
    let alice = cluster.user(&["shop"], &[]);
    for (path, has_data) in [("/srv", true), ("/proc", false)] {
        let mut task = with_host_path();
        task["container"]["volumes"][0]["host_path"] = json!(path);
        let mut many = definition("", task);
        let web = many.services.remove(0);
        many.services.extend((0..30).map(|number| Service { name: format!("web{number}"), ..web.clone() }));
        let error = cluster.change(&alice, "a", Change::Deploy(many));
        for number in 0..30 {
            assert!(
                error.contains(&format!("services.web{number}: needs privileges for volumes ({path})\n")),
                "{error}"
            );
        }
        assert_eq!(error.matches("run_privileged_containers").count(), 1, "{error}");
        assert_eq!(error.contains("use a named volume"), has_data, "{error}");
    }
}

#[test]
fn a_template_cannot_name_data_in_its_labels() {
    let labels = json!({"labels": {"labels": [{"key": "mesarch.data.local", "value": "blog_db@1f0c9a27"}]}});
    Cluster::new().expect(&Permissions::all(), "a", deploy("", labels), "reserved prefix");

    let parameters = json!([{"key": "label", "value": "mesarch.data.agent=forged"}]);
    let docker = json!({"image": "db", "network": "BRIDGE", "parameters": parameters});
    let task = json!({"container": {"type": "DOCKER", "docker": docker}});
    Cluster::new().expect(
        &Permissions::all(),
        "a",
        deploy("", task),
        "'mesarch.data.agent' has the reserved",
    );
}

#[test]
fn only_its_team_deletes_a_volume_and_needs_the_right_to_mount_it() {
    let cluster = Cluster::new();
    for (team, lists, id, is_allowed) in [
        ("shop", &[][..], "shop.a_data", true),
        ("shop", &[], "a_db@1f0c9a27", true),
        ("blog", &["run_privileged_containers"], "shop.a_data", false),
        ("shop", &[], "legacy", false),
        ("shop", &[], "blog.a_data", false),
        ("shop", &["run_privileged_containers"], "legacy", true),
        ("shop", &[], "a:/srv/db", false),
        ("shop", &["run_privileged_containers"], "a:/srv/db", true),
    ] {
        let allowed = check_may_delete(&cluster.user(&[team], lists), &id.into(), &"shop".into());
        assert_eq!(allowed.is_ok(), is_allowed, "{team} {lists:?} {id}");
    }
}

#[test]
fn a_volume_that_another_stack_will_mount_is_not_deleted() {
    let mut cluster = Cluster::new();
    let alice = cluster.user(&["shop"], &[]);
    let agent = cluster.0.state.agents().next().unwrap().id.clone();
    let id = VolumeId::from("shop.data");

    // The agent has no CPUs, so no instance starts.
    cluster.expect(&alice, "a", deploy("", with_volume()), "");
    check_unused(&cluster.0.state, &id, &agent, "a").unwrap();

    cluster.expect(&alice, "b", deploy_external("shop.data"), "");
    let refusal = check_unused(&cluster.0.state, &id, &agent, "a").unwrap_err().to_string();
    assert!(refusal.contains("is also a mount of the stack b"), "{refusal}");
}

#[test]
fn an_agent_is_asked_for_its_copies_once_for_each_link() {
    let cluster = Cluster::new();
    let agent = cluster.0.state.agents().next().unwrap();
    let mut other_link = agent.link;
    other_link.serial += 1;

    for (link, is_cached) in [(agent.link, true), (other_link, false)] {
        let mut cache = crate::leader::reported_copies::ReportedCopies::default();
        cache.insert(agent.id.clone(), link, vec!["data".into()]);
        cache.expire(&cluster.0.state);
        assert_eq!(cache.contains(&agent.id), is_cached);
    }
}

#[test]
fn a_copy_without_files_is_assigned_only_with_consent() {
    let empty = VolumeInfo { exists: true, ..Default::default() };
    let filled = VolumeInfo { has_files: true, ..empty.clone() };

    for (info, needs_consent) in [(None, true), (Some(&empty), true), (Some(&filled), false)] {
        assert_eq!(check_has_files(&"data".into(), "node", info, false).is_err(), needs_consent, "{info:?}");
        check_has_files(&"data".into(), "node", info, true).unwrap();
    }
}

#[test]
fn the_list_of_volumes_trusts_an_agent_only_without_a_record() {
    let mut cluster = Cluster::new();
    let [alice, bob] = ["shop", "blog"].map(|team| cluster.user(&[team], &["run_privileged_containers"]));
    let agent = cluster.0.state.agents().next().unwrap().id.to_string();
    cluster.expect(&alice, "a", deploy("", with_volume()), "");
    let assign = AssignVolume { volume: "shop.data".into(), agent, accepts_empty: true };
    cluster.expect(&alice, "a", Change::AssignVolume(assign), "");

    let info = VolumeInfo { stack: "b".into(), role: "blog".into(), ..Default::default() };
    let infos = BTreeMap::from(["shop.data", "b_logs"].map(|id| (VolumeId::from(id), info.clone())));
    let reports = BTreeMap::from([(AgentId::from("other"), infos)]);
    let list = |permissions: &Permissions| {
        let copies = merge(&cluster.0.state, permissions, "", &reports);
        copies.into_iter().map(|copy| (copy.state(), copy.name)).collect::<BTreeMap<_, _>>()
    };
    let of_shop = [CopyState::Conflict, CopyState::NoAnswer].map(|state| (state, "shop.data".to_owned()));
    assert_eq!(list(&alice), BTreeMap::from(of_shop));
    assert_eq!(list(&bob), BTreeMap::from([(CopyState::Unused, "b_logs".to_owned())]));

    let replaced =
        BTreeMap::from([(VolumeId::from("b_logs"), VolumeInfo { is_replaced: true, ..info.clone() })]);
    let copies = merge(&cluster.0.state, &bob, "", &BTreeMap::from([(AgentId::from("other"), replaced)]));
    assert_eq!(copies[0].state(), CopyState::Replaced);

    let leftover = BTreeMap::from([(VolumeId::from("shop.data"), VolumeInfo { is_leftover: true, ..info })]);
    let copies = merge(&cluster.0.state, &alice, "", &BTreeMap::from([(AgentId::from("other"), leftover)]));
    assert_eq!(copies.iter().find(|copy| copy.agent_id == "other").unwrap().state(), CopyState::Unused);
}

#[test]
fn data_that_was_used_since_a_restored_backup_has_a_user_and_cannot_be_deleted() {
    let mut cluster = Cluster::new();
    let alice = cluster.user(&["shop"], &["run_privileged_containers"]);
    cluster.expect(&alice, "a", deploy("", with_volume()), "");
    cluster.0.state.forget_streams();
    cluster.0.state.drop_outdated_requests();
    cluster.0.apply(Command::BeginTerm(BeginTerm {
        cluster: ClusterId([1; 16]),
        incarnation: 2,
        level: 1,
        policy: None,
        election: None,
    }));

    let id = VolumeId::from("shop.newer");
    let used = DataUse {
        stack: "a".into(),
        role: "shop".into(),
        task: format!("a_web.1.{:x}00-0", u64::MAX),
        volume: id.clone(),
        path: "/data".into(),
        is_writable: true,
    };
    let known = cluster.0.state.agents().next().unwrap();
    let agent = known.id.clone();
    let mut link = known.link;
    link.serial += 1;
    cluster.0.apply(Command::AttachAgent(AttachAgent {
        agent: agent.clone(),
        link,
        spec: None,
        inventory: Some(Inventory { data_uses: vec![used], ..Inventory::default() }),
        stored: Default::default(),
        nonce: None,
    }));

    let refusal = check_unused(&cluster.0.state, &id, &agent, "a").unwrap_err().to_string();
    assert!(refusal.contains("stack resume a --allow data:shop.newer"), "{refusal}");

    let info = VolumeInfo { stack: "a".into(), role: "shop".into(), ..Default::default() };
    let reports = BTreeMap::from([(agent, BTreeMap::from([(id, info)]))]);
    let copies = merge(&cluster.0.state, &alice, "a", &reports);
    let newer = copies.iter().find(|copy| copy.name == "shop.newer").unwrap();
    assert_eq!(newer.users, ["a/web (since the backup)"]);
}

#[test]
fn each_secret_of_a_service_is_sealed_or_refused() {
    let mut sealed = Vec::new();
    for (path, task) in examples("mesos.v1.TaskInfo") {
        let mut cluster = Cluster::new();
        let error = cluster.change(&Permissions::all(), "a", deploy("", task));
        assert!(!contains_secret(error.as_bytes()), "{path}: {error}");
        if let Some(stack) = cluster.0.state.stack("a") {
            assert!(!contains_secret(&stack.spec("web", 1).unwrap().template.task), "{path}");
            sealed.push(path);
        }
    }
    assert!(sealed.iter().any(|path| path == "command.environment.variables.secret"), "{sealed:?}");
}

#[test]
fn secrets_are_copied_and_sealed_and_only_a_new_value_makes_a_revision() {
    let mut cluster = Cluster::new();
    let alice = cluster.user(&["shop"], &[]);
    let admin = Permissions::all();
    cluster.set_secret("shop/key", "swordfish");
    cluster.set_secret("blog/key", "swordfish");
    for (name, error) in [
        ("blog/key", "use_secrets"),
        ("blog/none", "use_secrets"),
        ("shop/none", "no secret"),
        ("shop/key", ""),
    ] {
        cluster.expect(&alice, "a", deploy("", with_secret(name)), error);
    }
    let template = &cluster.0.state.stack("a").unwrap().spec("web", 1).unwrap().template;
    let text = String::from_utf8_lossy(&template.task);
    assert!(!text.contains("swordfish") && !text.contains("shop/key"));
    assert!(mesarch_mesos_api::team::is_marked(&template_task(template).command.unwrap()));

    cluster.expect(&alice, "a", Change::Restart("web".into()), "");
    cluster.expect(&admin, "a", deploy("", with_secret("blog/key")), "belongs to shop");
    cluster.expect(&admin, "a", deploy("shop", with_secret("shop/key")), "");
    assert_eq!(cluster.revision("a"), 2);
    cluster.set_secret("shop/key", "tuna");
    cluster.expect(&alice, "a", deploy("", with_secret("shop/key")), "");
    assert_eq!(cluster.revision("a"), 3);
}

/// A container that mounts the volume `name` with these options of its driver.
fn with_volume_options(name: &str, options: &[(&str, &str)]) -> Value {
    let parameters: Vec<_> = options.iter().map(|(key, value)| json!({"key": key, "value": value})).collect();
    let mut task = with_volume();
    task["container"]["volumes"][0]["source"]["docker_volume"] =
        json!({"name": name, "driver_options": {"parameter": parameters}});
    task
}

#[test]
fn a_service_with_a_privilege_that_its_team_lacks_needs_consent() {
    let cluster = Cluster::new();
    let consent = ["privileged:web"];
    assert!(cluster.missing("a", deploy("*", with_host_path()), &[]).is_empty());
    assert!(cluster.missing("a", deploy("shop", with_volume()), &[]).is_empty());
    assert_eq!(cluster.missing("a", deploy("shop", with_host_path()), &["privileged:db"]), consent);
    assert!(cluster.missing("a", deploy("shop", with_host_path()), &consent).is_empty());

    let as_root = Definition { user: "root".into(), ..definition("shop", Value::Null) };
    assert_eq!(cluster.missing("b", Change::Deploy(as_root), &[]), consent);

    // The consent is no permission.
    let member = cluster.user(&["shop"], &[]);
    assert!(cluster.prepare(&member, "a", deploy("shop", with_host_path()), &consent).is_err());
}

#[test]
fn each_change_of_a_privileged_service_needs_consent_again() {
    let admin = Permissions::all();
    let consent = ["privileged:web"];
    let task = with_volume_options("data", &[("type", "tmpfs"), ("device", "tmpfs")]);
    let edited = |edit: fn(&mut Definition)| {
        let mut definition = definition("shop", task.clone());
        edit(&mut definition);
        Change::Deploy(definition)
    };
    let mut cluster = Cluster::new();
    cluster.expect(&admin, "a", edited(|_| {}), "");

    let overlay = [("type", "overlay"), ("device", "tmpfs"), ("o", "lowerdir=/etc:/srv")];
    let mut other_image = task.clone();
    other_image["container"]["docker"]["image"] = json!("evil");
    for change in [
        deploy("shop", with_volume_options("data", &overlay)),
        deploy("shop", other_image),
        edited(|file| drop(file.services[0].labels.insert("new".into(), "label".into()))),
    ] {
        assert_eq!(cluster.missing("a", change.clone(), &[]), consent, "{change:?}");
    }

    for change in [
        edited(|_| {}),
        edited(|file| file.services[0].replicas = Some(0)),
        Change::Scale(Scale { service: "web".into(), replicas: Some(0) }),
        Change::Stop("web".into()),
        Change::Restart("web".into()),
    ] {
        assert_eq!(cluster.missing("a", change.clone(), &[]), [""; 0], "{change:?}");
    }

    // A restart changes the template, but not what it runs.
    cluster.expect(&admin, "a", Change::Restart("web".into()), "");
    assert_eq!(cluster.missing("a", Change::Rollback(1), &[]), [""; 0]);

    cluster.expect(&admin, "a", deploy("shop", Value::Null), "");
    assert_eq!(cluster.missing("a", Change::Rollback(1), &[]), consent);
}

#[test]
fn the_plan_shows_all_that_a_privileged_service_gets() {
    let mut cluster = Cluster::new();
    let mut task = with_volume_options("data", &[("type", "overlay"), ("o", "lowerdir=/etc:/srv")]);
    let variables = json!({"variables": [{"name": "LD_PRELOAD", "value": "/a/hook"}]});
    task["command"] =
        json!({"shell": false, "arguments": ["-c", "/a"], "user": "root", "environment": variables});
    task["container"]["docker"]["parameters"] = json!([{"key": "entrypoint", "value": "tar"}]);
    let mut code = with_volume_options("shop.code", &[])["container"]["volumes"][0].take();
    code["container_path"] = json!("/opt");
    code["mode"] = json!("RO");
    task["container"]["volumes"].as_array_mut().unwrap().push(code);
    let mut file = definition("shop", task);
    file.services =
        (1..=7).map(|n| Service { name: format!("web{n}"), ..file.services[0].clone() }).collect();
    cluster.expect(&Permissions::all(), "a", Change::Deploy(file), "");

    let stack = cluster.0.state.stack("a").unwrap();
    let lines = describe(&cluster.0.state, stack, &stack.revisions[&1]);
    for part in [
        "type=overlay",
        "o=lowerdir=/etc:/srv",
        "user (root)",
        "image db",
        "tar -c /a",
        "LD_PRELOAD",
        "shop.code at /opt (members",
    ] {
        assert!(lines.iter().any(|line| line.contains(part) && line.contains("web7")), "{part}: {lines:#?}");
    }
}

#[test]
fn an_idempotency_key_repeats_only_its_own_change() {
    let admin = Permissions::all();
    let mut cluster = Cluster::new();
    cluster.expect(&admin, "a", deploy("", Value::Null), "");
    let scale = |replicas| ChangeRequest {
        stack: "a".into(),
        idempotency_key: "key".into(),
        change: Some(Change::Scale(Scale { service: "web".into(), replicas: Some(replicas) })),
        allow: Vec::new(),
    };

    // Both requests are checked before the first one is committed.
    let translator = cluster.translator(&admin);
    for (replicas, is_applied) in [(2, true), (3, false)] {
        let Ok(Prepared::Command { command, .. }) = translator.translate(scale(replicas)) else {
            panic!("no command")
        };
        let outcome = cluster.0.apply(Command::ChangeStack(*command));
        assert_eq!(matches!(outcome, Outcome::StackChanged(_)), is_applied, "{outcome}");
    }

    for ring in [KeyRing::default(), KeyRing::default().with_new_key()] {
        let translator = Translator { ring, ..cluster.translator(&admin) };
        assert!(matches!(translator.translate(scale(2)), Ok(Prepared::Repeated(_))));
        assert!(matches!(translator.translate(scale(3)), Err(ApiError::Conflict(_))));
    }
}

#[test]
fn an_absent_number_is_not_zero() {
    let admin = Permissions::all();
    let mut cluster = Cluster::new();
    cluster.expect(&admin, "a", deploy("", Value::Null), "");

    for (number, error) in [(None, "is missing"), (Some(0), "")] {
        cluster.expect(&admin, "a", Change::Scale(Scale { service: "web".into(), replicas: number }), error);
        cluster.expect(&admin, "a", Change::StopRuns(StopRuns { job: "web".into(), run: number }), error);
    }
}

#[test]
fn a_refusal_names_the_flag_for_data() {
    let mut cluster = Cluster::new();
    let agent = cluster.0.state.agents().next().unwrap().id.to_string();
    let assign = AssignVolume { volume: "data".into(), agent, accepts_empty: true };
    cluster.expect(&Permissions::all(), "a", deploy("", with_volume()), "");
    cluster.expect(&Permissions::all(), "a", Change::AssignVolume(assign), "");

    let scale = Change::Scale(Scale { service: "web".into(), replicas: Some(2) });
    assert_eq!(cluster.missing("a", scale.clone(), &["data:other"]), ["data:data"]);
    assert!(cluster.missing("a", scale, &["data:data"]).is_empty());
}

#[test]
fn a_secret_crosses_the_border_of_a_team_only_with_consent() {
    let admin = Permissions::all();
    for (role, secret, is_foreign) in [
        ("shop", "shop/key", false),
        ("shop/web", "shop/key", false),
        ("shop", "blog/key", true),
        ("shop", "shop", true),
        ("shop", "other/key", true),
        ("*", "blog/key", true),
        ("*", "other/key", false),
        ("*", "key", false),
    ] {
        let mut cluster = Cluster::new();
        cluster.set_secret(secret, "swordfish");
        let file = deploy(role, with_secret(secret));
        let name = format!("secret:{secret}");
        assert_eq!(cluster.missing("a", file.clone(), &["secret:another"]).contains(&name), is_foreign);
        assert!(cluster.missing("a", file.clone(), &[name.as_str()]).is_empty());

        cluster.expect(&admin, "a", file.clone(), "");
        assert!(cluster.missing("a", file, &[]).is_empty());
    }

    let mut cluster = Cluster::new();
    cluster.set_secret("blog/key", "swordfish");
    let theft = deploy("", with_secret("blog/key"));
    let result = cluster.prepare(&cluster.user(&["shop"], &[]), "a", theft, &["secret:blog/key"]);
    assert!(result.is_err_and(|error| error.contains("use_secrets")));
}

#[test]
fn a_stack_with_the_name_of_a_removed_one_gets_the_data_of_another_team_only_with_consent() {
    let mut cluster = Cluster::new();
    let admin = Permissions::all();
    let task = with_host_path();
    let agent = cluster.0.state.agents().next().unwrap().id.to_string();
    let assign = AssignVolume { volume: "a:/srv".into(), agent, accepts_empty: true };
    cluster.expect(&admin, "a", deploy("shop", task.clone()), "");
    cluster.expect(&admin, "a", Change::AssignVolume(assign), "");
    cluster.expect(&admin, "a", Change::Remove(Remove {}), "");
    assert_eq!(cluster.0.apply(Command::Secure(SecurityChange::RemoveTeam("shop".into()))), Outcome::Done);
    for role in ["blog", "*"] {
        assert_eq!(cluster.missing("a", deploy(role, task.clone()), &["privileged:web"]), ["volume:a:/srv"]);
    }
    // This volume has no record.
    assert_eq!(cluster.missing("a", deploy_external("shop.data"), &[]), ["volume:shop.data"]);
    assert!(cluster.missing("b", deploy_external("other.data"), &[]).is_empty());
}

#[test]
fn a_task_is_validated_and_its_secrets_are_bounded() {
    let mut cluster = Cluster::new();
    let admin = Permissions::all();
    cluster.expect(&admin, "A", deploy("", Value::Null), "name: must");
    cluster.expect(
        &admin,
        "a",
        deploy("", json!({"kill_policy": {"grace_period": {"nanoseconds": -1}}})),
        "services.web: Task's",
    );
    cluster.set_secret("large", &"x".repeat(64 << 10));
    let one = definition("", with_secret("large"));
    let services =
        (0..17).map(|number| Service { name: format!("s{number}"), ..one.services[0].clone() }).collect();
    cluster.expect(&admin, "a", Change::Deploy(Definition { services, ..one }), "their values exceed");
}

#[test]
fn a_rollback_skips_restarts_and_failed_revisions() {
    let mut cluster = Cluster::new();
    let admin = Permissions::all();
    let version = |number: u8| deploy("", json!({"command": {"value": number.to_string()}}));
    cluster.expect(&admin, "a", version(1), "");
    cluster.expect(&admin, "a", version(2), "");
    cluster.0.now.0 += 3_600_000;
    cluster.0.step("a");
    for change in [version(3), Change::Restart("web".into()), Change::Rollback(0)] {
        cluster.expect(&admin, "a", change, "");
    }
    let newest = &cluster.0.state.stack("a").unwrap().revisions[&5];
    assert_eq!((&*newest.description, newest.is_rollback), ("rollback to 1: web", true));
}

#[test]
fn a_stack_that_is_newer_than_the_backup_never_runs_twice() {
    let mut cluster = Cluster::new();
    let alice = cluster.user(&["shop"], &[]);
    let bob = cluster.user(&["blog"], &[]);
    let file = || deploy("", Value::Null);
    cluster.expect(&alice, "a", file(), "");
    // A restore pauses the stack from the backup.
    cluster.expect(&alice, "a", Change::SetPaused(true), "");
    cluster.0.apply(Command::BeginTerm(BeginTerm {
        cluster: ClusterId([1; 16]),
        incarnation: 2,
        level: 1,
        policy: None,
        election: None,
    }));
    cluster.expect(&alice, "b", file(), "just restored");
    cluster.0.now.0 += 15_000;

    let (info, resources, launch, link, stored) = Default::default();
    let spec = TaskSpec { id: "task".into(), info, resources, executor: None };
    let task = InventoryTask {
        framework: "newer".into(),
        launch,
        spec,
        state: TaskState::Running,
        acknowledged: None,
    };
    let frameworks = vec![("newer".into(), framework_spec("a", &"shop".into(), "shop").info)];
    let inventory = Some(Inventory { tasks: vec![task], frameworks, ..Inventory::default() });
    let agent = cluster.0.state.agents().next().unwrap().id.clone();
    cluster.0.apply(Command::AttachAgent(AttachAgent {
        agent,
        link,
        spec: None,
        inventory,
        stored,
        nonce: None,
    }));
    cluster.expect(&alice, "a", file(), "mesarch stack rm a");
    cluster.expect(&alice, "a", Change::SetPaused(false), "mesarch stack rm a");
    cluster.expect(&alice, "a", Change::Remove(Remove {}), "");
    cluster.expect(&bob, "a", file(), "another team");
    cluster.expect(&Permissions::all(), "a", file(), "with the role shop");
    cluster.expect(&alice, "a", file(), "");
    assert_eq!(cluster.0.state.stack("a").unwrap().framework.as_str(), "newer");
}

#[test]
fn a_run_has_the_permissions_of_a_framework() {
    let mut cluster = Cluster::new();
    let launcher = cluster.user(&[], &["register_frameworks", "run_tasks"]);
    let mut run = Definition { is_run: true, ..definition("", Value::Null) };
    cluster.expect(&launcher, "run-a", Change::Deploy(run.clone()), "only jobs");
    run.services[0].job = Some(Default::default());
    cluster.expect(&launcher, "a", Change::Deploy(run.clone()), "begins with run-");
    let mut joining = run.clone();
    joining.services[0].networks.push("back".into());
    cluster.expect(&launcher, "run-b", Change::Deploy(joining.clone()), "external networks need");
    let manager = cluster.user(&[], &["register_frameworks", "run_tasks", "manage_stacks"]);
    cluster.expect(&manager, "run-b", Change::Deploy(joining), "");
    cluster.expect(&launcher, "run-a", Change::Deploy(run), "");
    cluster.expect(&launcher, "run-a", deploy("", Value::Null), "is in use");
    cluster.expect(&launcher, "run-a", Change::Remove(Remove {}), "");
    assert!(check_may_manage(&launcher, "user", &"preemptible".into(), Some("user")).is_ok());
    for (list, is_allowed) in
        [("register_frameworks", false), ("manage_stacks", false), ("teardown_frameworks", true)]
    {
        assert_eq!(
            check_may_manage(&cluster.user(&[], &[list]), "other", &"*".into(), Some("user")).is_ok(),
            is_allowed
        );
    }
}

/// Deploys a container on the bridge, after `edit` has changed its service.
fn deploy_container(edit: impl FnOnce(&mut Service)) -> Change {
    let mut definition = definition(
        "",
        json!({"container": {"type": "DOCKER", "docker": {"image": "a", "network": "BRIDGE"}}}),
    );
    edit(&mut definition.services[0]);
    Change::Deploy(definition)
}

fn publishing(published: u32) -> Change {
    deploy_container(|web| web.ports.push(Port { target: 3000, published, ..Port::default() }))
}

fn preemptible(change: Change) -> Change {
    let Change::Deploy(definition) = change else { panic!("no deploy") };
    Change::Deploy(Definition { is_preemptible: true, ..definition })
}

#[test]
fn without_the_permission_to_borrow_a_stack_can_only_stop() {
    let permit = |may_borrow| Command::Secure(SecurityChange::SetBorrowing("shop".into(), may_borrow));
    let borrower = || preemptible(deploy("shop", Value::Null));
    let mut cluster = Cluster::new();
    cluster.0.apply(permit(true));
    cluster.expect(&cluster.user(&["shop"], &[]), "a", borrower(), "");

    cluster.0.apply(permit(false));
    let alice = cluster.user(&["shop"], &[]);
    for caller in [&alice, &Permissions::all()] {
        cluster.expect(caller, "b", borrower(), "--preemptible");
        cluster.expect(caller, "a", Change::Start("web".into()), "team add shop --preemptible");
    }
    cluster.expect(&alice, "a", Change::Stop("web".into()), "");
    assert_eq!(check_may_manage(&alice, "user", &"shop/preemptible".into(), Some("user")), Ok(()));
}

#[test]
fn a_stack_stays_preemptible_or_regular() {
    let mut cluster = Cluster::new();
    let admin = Permissions::all();
    let plain = || deploy("", Value::Null);
    for change in [preemptible(plain()), preemptible(deploy("*", Value::Null)), plain()] {
        cluster.expect(&admin, "a", change, "");
        assert_eq!(cluster.0.state.stack("a").unwrap().role.as_str(), "preemptible");
    }

    cluster.expect(&admin, "b", plain(), "");
    cluster.expect(&admin, "b", preemptible(plain()), "role: cannot change from *");
}

#[test]
fn nothing_binds_a_preemptible_stack_to_an_agent() {
    let mut cluster = Cluster::new();
    let admin = Permissions::all();
    for data in [with_volume(), with_host_path()] {
        let mut definition = definition("preemptible", data);
        cluster.expect(&admin, "a", Change::Deploy(definition.clone()), "keeps no local data");
        definition.services[0].is_ephemeral = true;
        cluster.expect(&admin, "a", Change::Deploy(definition), "");
    }

    let fixed = deploy_container(|web| web.ports.push(Port { target: 80, host: 80, ..Port::default() }));
    cluster.expect(&admin, "b", preemptible(fixed), "cannot hold the port 80");

    cluster.expect(&admin, "b", preemptible(deploy_container(|_| {})), "");
    let spec = cluster.0.state.stack("b").unwrap().target_spec("web").unwrap();
    assert!(!spec.template.may_keep_anonymous_volumes);
}

#[test]
fn a_plain_command_needs_the_permission_of_its_team_or_the_consent_of_an_administrator() {
    let mut cluster = Cluster::new();
    let plain = || deploy("shop", Value::Null);
    cluster.expect(&cluster.user(&["shop"], &[]), "a", plain(), "");
    assert!(cluster.missing("b", plain(), &[]).is_empty());

    cluster.0.apply(Command::Secure(SecurityChange::SetAgentNetwork("shop".into(), false)));
    let alice = cluster.user(&["shop"], &[]);
    cluster.expect(&alice, "a", Change::Restart("web".into()), "team add shop --agent-network");
    cluster.expect(&alice, "a", deploy_container(|_| {}), "an administrator must deploy this change");
    cluster.expect(&alice, "b", plain(), "team add shop --agent-network");
    assert_eq!(cluster.missing("b", plain(), &[]), ["privileged:web"]);
    cluster.expect(&alice, "b", deploy_container(|_| {}), "");
    cluster.expect(&cluster.user(&["shop"], &["run_privileged_containers"]), "c", plain(), "");
}

#[test]
fn the_plan_gives_no_advice_about_tcp_for_a_udp_port() {
    for is_udp in [false, true] {
        let mut cluster = Cluster::new();
        let change = deploy_container(|web| {
            web.ports.push(Port { target: 53, is_udp, ..Port::default() });
            web.is_discoverable = true;
        });
        cluster.expect(&cluster.user(&["shop"], &[]), "a", change, "");

        let spec = cluster.0.state.stack("a").unwrap().spec("web", 1).unwrap();
        assert_eq!(differences_from_compose(spec).concat().contains("`53:53`"), !is_udp);
    }
}

#[test]
fn publishing_needs_its_permission() {
    let mut cluster = Cluster::new();
    let labelled = deploy_container(|web| {
        web.labels.insert("traefik.http.middlewares.zip.compress".into(), "true".into());
    });
    for (may_publish, error) in [(false, "publish_services"), (true, "")] {
        cluster.0.apply(Command::Secure(SecurityChange::SetPublishing("shop".into(), may_publish)));
        let alice = cluster.user(&["shop"], &[]);
        cluster.expect(&alice, "a", publishing(80), error);
        cluster.expect(&alice, "b", labelled.clone(), error);
        let on_host = Port { target: 3000, host: 31_000, ..Port::default() };
        cluster.expect(&alice, "c", deploy_container(|web| web.ports.push(on_host.clone())), error);
    }
    cluster.0.apply(Command::Secure(SecurityChange::SetPublishing("shop".into(), false)));
    let alice = cluster.user(&["shop"], &[]);
    cluster.expect(&alice, "a", deploy_container(|_| {}), "");
    cluster.expect(&alice, "a", Change::Rollback(1), "publish_services");
    let without_route = deploy_container(|web| {
        web.labels.insert("traefik.frontend.rule".into(), "Host:a.org".into());
    });
    cluster.expect(&alice, "d", without_route, "");
}

#[test]
fn the_plan_lists_what_a_stack_publishes() {
    let mut cluster = Cluster::new();
    let file = deploy_container(|web| {
        web.ports.push(Port { target: 3000, published: 80, ..Port::default() });
        web.ports.push(Port { target: 3001, host: 31_000, ..Port::default() });
        web.labels.insert("traefik.http.routers.web.rule".into(), "Host(`a.org`)".into());
        web.labels.insert("traefik.http.services.web.loadbalancer.server.port".into(), "3000".into());
        web.labels.insert("backup.rule".into(), "daily".into());
    });
    cluster.expect(&Permissions::all(), "a", file, "");
    let stack = cluster.0.state.stack("a").unwrap();
    let lines = describe(&cluster.0.state, stack, &stack.revisions[&1]);
    for expected in ["published port 80", "host port 31000", "labels for Traefik", "route Host(`a.org`)"] {
        assert!(lines.contains(&format!("privilege {expected}, for web")), "{expected}: {lines:?}");
    }
    assert_eq!(lines.concat().matches("route ").count(), 1, "other labels may be secret: {lines:?}");
}

#[test]
fn a_published_port_is_none_that_the_machines_need() {
    let mut cluster = Cluster::new();
    for (port, error) in
        [(1, "node listens"), (2, "node listens"), (5050, "a master"), (31_500, "offers"), (80, "")]
    {
        cluster.expect(&Permissions::all(), "a", publishing(port), error);
    }
    for (host, error) in [(5050, "a master"), (53, "")] {
        let fixed = deploy_container(|web| web.ports.push(Port { target: 53, host, ..Port::default() }));
        cluster.expect(&Permissions::all(), "b", fixed, error);
    }
}

#[test]
fn a_link_needs_the_right_to_change_its_stack() {
    let mut cluster = Cluster::new();
    let alice = cluster.user(&["shop"], &[]);
    let bob = cluster.user(&["blog"], &[]);
    let linking = |service: &str| deploy_container(|web| drop(web.links.insert("db".into(), service.into())));
    cluster.expect(&alice, "data", deploy_container(|_| {}), "");
    cluster.expect(&alice, "a", linking("data/web"), "");
    cluster.expect(&alice, "a", linking("data/none"), "there is no service data/none");
    cluster.expect(&bob, "b", linking("data/web"), "may not change its stack");

    let Change::Deploy(definition) = linking("data/web") else { panic!("a deploy") };
    let of_blog = Definition { role: "blog".into(), ..definition };
    assert_eq!(cluster.missing("b", Change::Deploy(of_blog.clone()), &[]), ["link:data/web"]);
    cluster.expect(&bob, "b", Change::Deploy(of_blog.clone()), "may not change its stack");
    cluster.expect(&Permissions::all(), "b", Change::Deploy(of_blog), "");
    cluster.expect(&bob, "b", deploy_container(|_| {}), "");
    cluster.expect(&bob, "b", Change::Rollback(1), "may not change its stack");
}

#[test]
fn an_external_network_has_a_limit_of_services_in_each_role() {
    let mut cluster = Cluster::new();
    let alice = cluster.user(&["shop"], &[]);
    let joining = |count: usize| {
        let mut file = definition("", Value::Null);
        let member = Service { networks: vec!["back".into()], replicas: Some(0), ..file.services.remove(0) };
        file.services
            .extend((0..count).map(|number| Service { name: format!("s{number}"), ..member.clone() }));
        Change::Deploy(file)
    };
    for (stack, count, error) in
        [("a", 100, ""), ("b", 100, ""), ("c", 55, ""), ("c", 56, ""), ("d", 1, "would have 257 services")]
    {
        cluster.expect(&alice, stack, joining(count), error);
    }
    cluster.expect(&cluster.user(&["blog"], &[]), "d", joining(1), "");
}

#[test]
fn discovery_lists_a_stack_for_those_who_see_its_tasks_and_for_monitoring() {
    let mut cluster = Cluster::new();
    cluster.expect(&cluster.user(&["shop"], &[]), "a", deploy("", json!({})), "");
    let metrics = Acls::default().permissions_with(
        None,
        Rights { teams: Vec::new(), read_access: Some(ReadAccess::Metrics), unix_user: None },
    );
    for (permissions, is_listed) in [
        (cluster.user(&["shop"], &[]), true),
        (cluster.user(&["blog"], &[]), false),
        (cluster.user(&[], &["view_frameworks"]), false),
        (cluster.user(&[], &["view_tasks"]), false),
        (cluster.user(&[], &["view_frameworks", "view_tasks"]), true),
        (Arc::new(metrics), true),
    ] {
        let state = &cluster.0.state;
        assert_eq!(
            may_discover(&permissions, state, state.stack("a").unwrap()),
            is_listed,
            "{permissions:?}"
        );
    }
}

#[test]
fn a_limit_becomes_a_reservation_only_under_a_quota_for_memory() {
    let mut cluster = Cluster::new();
    let quota = Quota::stored("blog".into(), &Quantities::default(), "mem:9000".parse().unwrap());
    cluster.0.apply(Command::SetQuota(SetQuota { quotas: vec![quota], force: true, must_exist: None }));
    for (team, limit, reserved) in [("shop", 6000, 128.0), ("shop", 64, 64.0), ("blog", 6000, 6000.0)] {
        let limits = json!({"limits": {"cpus": {"value": 8}, "mem": {"value": limit}}});
        cluster.expect(&Permissions::all(), team, deploy(team, limits), "");
        let stack = cluster.0.state.stack(team).unwrap();
        let resources = &stack.spec("web", stack.revision()).unwrap().template.resources;
        assert_eq!(["cpus", "mem"].map(|name| resources.get(name).to_f64()), [0.1, reserved]);
    }
    for (team, reserved) in [("shop", 64.0), ("blog", 256.0)] {
        let reservation = json!({"name": "mem", "type": "SCALAR", "scalar": {"value": 64}});
        let both = json!({"resources": [reservation], "limits": {"mem": {"value": 256}}});
        cluster.expect(&Permissions::all(), team, deploy(team, both), "");
        let stack = cluster.0.state.stack(team).unwrap();
        let resources = &stack.spec("web", stack.revision()).unwrap().template.resources;
        assert_eq!(resources.get("mem").to_f64(), reserved);
    }
}

#[test]
fn an_agent_of_version_0_1_prevents_a_working_directory_and_an_output_file() {
    for key in [WORKDIR_LABEL, OUTPUT_LABEL] {
        let change = deploy("shop", json!({"labels": {"labels": [{"key": key, "value": "/srv"}]}}));
        Cluster::new().expect(&Permissions::all(), "app", change, "the agent on node runs version 0.1");
    }
}

#[test]
fn a_deploy_warns_if_level_1_drops_the_sharing_of_data() {
    let mut definition = definition("shop", json!({}));
    definition.services[0].replicas_share_data = true;
    let warnings = |cluster: &Cluster| {
        let prepared = cluster.prepare(&Permissions::all(), "app", Change::Deploy(definition.clone()), &[]);
        let Ok(Prepared::Command { warnings, .. }) = prepared else { panic!("no command") };
        warnings.concat()
    };

    let mut cluster = Cluster::new();
    assert!(warnings(&cluster).starts_with("web: `replicas_share_data` is not stored"));
    cluster.0.apply(Command::SetLevel(SetLevel { level: LEVEL_2 }));
    assert_eq!(warnings(&cluster), "");
}

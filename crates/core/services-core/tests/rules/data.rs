//! An instance starts only where its data is.

use mesarch_proto::{
    instructions::FileOptions, mesos::v1::command_info::Uri, report::InstanceReport, stack as pb,
};
use mesarch_services_core::{
    Finding, Inputs, Pull, PullResults, Simulation, compile, decide, end_conflict, explain, framework_spec,
    future_users, plan, running_users,
};
use mesarch_state::{
    Command,
    command::{
        AgentForgot, ChangeStack, DeactivateAgent, ForgetVolume, Inventory, MarkAgentGone, StackChange,
    },
    model::stack::{Location, WaitReason},
};
use mesarch_types::{AgentId, TaskState, data::VolumeId};
use serde_json::json;

use crate::{
    agents::{in_rack, restore, restore_without_agents},
    cluster::*,
};

pub(crate) const PATH: &str = "shop:/srv/db";

pub(crate) fn db(program: &str) -> pb::Service {
    service("db", program, 1)
}

pub(crate) fn with_path(mode: &str, path: &str, service: pb::Service) -> pb::Service {
    in_docker(service, json!([{"mode": mode, "container_path": "/data", "host_path": path}]))
}

pub(crate) fn files() -> Finding {
    Finding { exists: true, has_data: true, ..Finding::default() }
}

pub(crate) fn shared() -> Finding {
    Finding { is_shared: true, ..files() }
}

impl Cluster {
    pub(crate) fn finds(&mut self, volume: &str, agent: usize, finding: Finding) -> &mut Self {
        let findings = self.simulation.survey.findings.entry(volume.into()).or_default();
        findings.insert(self.agents[agent].clone(), finding);
        self
    }

    pub(crate) fn host_of(&self, prefix: &str) -> usize {
        self.agents.iter().position(|agent| *agent == self.task(prefix).agent).unwrap()
    }

    /// Commits what the master commits for `stack volume assign`.
    pub(crate) fn assign(&mut self, volume: &str, agent: usize) -> &mut Self {
        let agent = self.agents[agent].clone();
        self.change(StackChange::AssignVolume(volume.into(), Location::Local(agent.clone())));
        if let Some(step) = end_conflict(self.state(), self.stack(), &volume.into(), &agent) {
            self.apply(Command::StepStack(step));
        }
        self
    }

    /// Starts the instances of `mute`, with an image that has a VOLUME. Returns the later starts and kills.
    pub(crate) fn start_with_image_volume(&mut self) -> Vec<String> {
        for task in self.tasks("").iter().filter(|task| task.state == TaskState::Staging) {
            let report =
                InstanceReport { anonymous_volumes: vec!["/var/lib/db".into()], ..Default::default() };
            self.simulation.report(task, TaskState::Running, status_with(report, Some(true)));
        }
        self.run(60)
    }

    /// The reason why the first slot of `db` waits.
    pub(crate) fn reason(&self) -> String {
        let slot = *self.stack().services["db"].slots.keys().next().unwrap();
        explain(self.state(), &self.simulation.conditions, self.stack(), "db", slot).unwrap_or_default()
    }

    /// Describes the volumes in the instructions of a task.
    pub(crate) fn guarded_data(&self, prefix: &str) -> Vec<String> {
        let mut lines = Vec::new();
        for volume in instructions(&self.task(prefix)).volumes {
            lines.push(format!("{} {}", volume.scope().as_str_name().to_lowercase(), volume.id));
            if volume.is_unbound {
                lines.push(format!("unbound {}", volume.id));
            }
            if volume.was_used {
                lines.push(format!("used {}", volume.id));
            }
        }
        lines
    }
}

#[test]
fn rule_12_a_mount_has_data_if_a_service_of_the_stack_keeps_some_there() {
    let nfs = json!({"name": "nfs", "driver_options": {"parameter": [{"key": "type", "value": "nfs"}]}});
    let services = [
        with_path("RW", "/srv//db/", db("v1")),
        with_path("RO", "/srv/db/wal", service("reader", "v1", 1)),
        with_path("RO", "/srv", service("monitor", "v1", 1)),
        with_path("RW", "/var/run/docker.sock", service("proxy", "v1", 1)),
        pb::Service { is_ephemeral: true, ..with_volume(service("cache", "v1", 1)) },
        in_docker(
            service("web", "v1", 1),
            json!([{"mode": "RW", "container_path": "/a", "source": {"docker_volume": nfs}}]),
        ),
    ];
    let specs = compile(&services, |_, _| Ok(())).unwrap();
    let describe =
        |name: &str| format!("{:?} {}", specs[name].template.volumes, specs[name].template.writes_data);
    assert_eq!(
        ["db", "reader", "monitor", "proxy", "cache", "web"].map(describe),
        [
            r#"{"/srv/db": Own} true"#,
            r#"{"/srv/db": Own} false"#,
            r#"{"/srv/db": Own} false"#,
            "{} false",
            r#"{"data": Ephemeral} true"#,
            r#"{"nfs": Shared} true"#
        ]
    );
    assert!(compile(&[with_path("RW", "/tmp/../srv", db("v1"))], |_, _| Ok(())).is_err());
}

#[test]
fn rule_12_a_host_path_keeps_its_writer_through_any_number_of_crashes() {
    let mut cluster = Cluster::with(&[with_path("RW", "/srv/db", db("v1"))]);
    let host = cluster.host_of("db");
    for _ in 0..6 {
        cluster.crash("db").run(100);
        assert_eq!(cluster.host_of("db"), host);
    }
    assert_eq!(cluster.guarded_data("db")[0], "local shop:/srv/db");
}

#[test]
fn rule_12_the_agent_that_has_the_data_is_chosen_and_of_several_the_user_chooses() {
    let services = [with_path("RW", "/srv/db", db("v1"))];
    for host in 0..3 {
        let mut cluster = Cluster::new(3);
        let mut copied = cluster.finds(PATH, host, files()).clone();
        cluster.deploy(&services).run(60);
        assert_eq!(cluster.host_of("db"), host);

        assert!(copied.finds(PATH, (host + 1) % 3, files()).deploy(&services).run(60).is_empty());
        assert_eq!(copied.waits("db"), [WaitReason::VolumeCopies]);
        copied.assign(PATH, host).run(60);
        assert_eq!(copied.host_of("db"), host);
    }
}

#[test]
fn agents_on_one_machine_have_one_copy() {
    let same = || Finding { identity: "directory".into(), ..files() };
    let mut cluster = Cluster::new(3);
    cluster.finds("data", 1, same()).finds("data", 2, same());
    assert_eq!(cluster.deploy(&[with_volume(db("v1"))]).run(60), ["0 +db.1 v1"]);
}

#[test]
fn rule_12_an_external_volume_is_never_created() {
    let mut cluster =
        Cluster::with(&[pb::Service { external_volumes: vec!["data".into()], ..with_volume(db("v1")) }]);
    assert_eq!(cluster.waits("db"), [WaitReason::VolumeMissing]);
    cluster.apply(Command::DeactivateAgent(DeactivateAgent { agent: cluster.agents[1].clone() }));
    assert!(cluster.finds("data", 1, Finding { has_data: false, ..files() }).run(60).is_empty());
    assert_eq!(cluster.waits("db"), [WaitReason::Volume]);
}

#[test]
fn rule_11_the_only_writer_of_shared_data_is_replaced_only_on_request() {
    for (replicas, replace_after_ms, expected) in
        [(1, None, &[][..]), (1, Some(30_000), &["30 +db.1 v1"]), (2, None, &["0 +db.1 v1"])]
    {
        let mut cluster = Cluster::new(3);
        cluster.finds(PATH, 1, shared()).finds(PATH, 2, shared());
        let db =
            pb::Service { replace_after_ms, ..with_path("RW", "/srv/db", service("db", "v1", replicas)) };
        cluster.deploy(&[sharing(db)]).run(60);
        assert_eq!(cluster.guarded_data("db")[0], "shared shop:/srv/db");
        cluster.lose(&cluster.task("db.1").agent);
        assert_eq!(cluster.run(600), expected);
        assert!(cluster.tasks("db").iter().all(|task| task.agent != cluster.agents[0]));
    }
}

#[test]
fn rule_11_the_only_writer_of_shared_data_is_not_replaced_while_its_agent_is_silent() {
    for (replicas, replace_after_ms, expected) in
        [(1, None, &[][..]), (1, Some(30_000), &["25 +db.1 v1"]), (2, None, &["5 +db.1 v1"])]
    {
        let mut cluster = Cluster::new(2);
        cluster.finds(PATH, 0, shared()).finds(PATH, 1, shared());
        let db =
            pb::Service { replace_after_ms, ..with_path("RW", "/srv/db", service("db", "v1", replicas)) };
        cluster.deploy(&[sharing(db)]).run(60);

        cluster.silence(&cluster.task("db.1").agent, false);
        assert_eq!(cluster.run(70), expected);
    }
}

#[test]
fn rule_12_the_volume_of_an_image_binds_a_single_replica_and_outlasts_its_stack() {
    let image = |version: &str| {
        let mut db = in_docker(db("mute"), json!([]));
        db.task.as_mut().unwrap().command.as_mut().unwrap().arguments = vec![version.to_owned()];
        [db]
    };
    let mut cluster = Cluster::with(&image("1"));
    cluster.start_with_image_volume();
    let host = cluster.host_of("db");
    assert!(cluster.stack().events.iter().any(|event| event.message.contains("keeps /var/lib/db on node")));
    assert_eq!(cluster.deploy(&image("2")).run(1), ["0 -db.1 mute", "0 +db.1 mute"]);
    for _ in 0..4 {
        cluster.start_with_image_volume();
        cluster.crash("db").run(60);
        assert_eq!(cluster.host_of("db"), host);
    }
    cluster.change(StackChange::Remove).run(60);
    cluster.apply(Command::DeactivateAgent(DeactivateAgent { agent: cluster.agents[host].clone() }));
    assert!(cluster.deploy(&image("2")).run(60).is_empty());

    let volume = cluster.stack().slot_volume("db");
    let forget = |agent: &AgentId| {
        Command::ForgetVolume(ForgetVolume { volume: volume.clone(), agent: agent.clone() })
    };
    cluster.apply(forget(&cluster.agents[(host + 1) % 3]));
    assert!(cluster.run(60).is_empty());
    cluster.apply(forget(&cluster.agents[host]));
    assert_eq!(cluster.run(60), ["0 +db.1 mute"]);
}

#[test]
fn rule_12_the_volume_of_an_image_is_ephemeral_in_runs_and_caches() {
    let image = |service| in_docker(service, json!([]));
    for service in [pb::Service { is_ephemeral: true, ..db("mute") }, job("db", "mute", pb::Job::default())] {
        let mut cluster = Cluster::with(&[image(service)]);
        cluster.start_with_image_volume();
        assert!(cluster.guarded_data("db").is_empty() && cluster.state().volumes().next().is_none());
    }
}

#[test]
fn rule_3_a_single_replica_whose_image_has_no_volume_starts_first() {
    let image = |program| [in_docker(db(program), json!([]))];
    assert_eq!(Cluster::with(&image("v1")).deploy(&image("v2")).run(60), ["0 +db.1 v2", "10 -db.1 v1"]);
}

/// Returns a backup with the volume on the first agent, and the cluster after its move to the second one.
pub(crate) fn moved_after_backup() -> [Cluster; 2] {
    let mut present = Cluster::new(3);
    present.finds("data", 0, files()).deploy(&[with_volume(db("v1"))]).run(60);
    let mut backup = present.clone();
    present.assign("data", 1).run(60);
    backup.finds("data", 1, files());
    [backup, present]
}

#[test]
fn rule_19_after_a_restore_the_copy_in_use_counts() {
    let [mut backup, present] = moved_after_backup();
    backup.finds("data", 1, Finding { is_in_use: true, ..files() });
    let mut cluster = restore(backup, &present);
    assert!(cluster.run(60).is_empty());
    assert_eq!(cluster.change(StackChange::Resume).run(60), ["0 -db.1 v1", "0 +db.1 v1"]);
    assert_eq!(cluster.host_of("db"), 1);
}

#[test]
fn rule_19_after_a_restore_no_instance_starts_on_a_doubtful_copy() {
    let [backup, present] = moved_after_backup();
    let mut cluster = restore_without_agents(backup.clone(), &present);
    cluster.attach(&present.agents[0], present.inventory(&present.agents[0]));
    assert!(cluster.change(StackChange::Resume).run(60).is_empty());
    cluster.attach(&present.agents[1], Default::default());
    cluster.attach(&present.agents[2], Default::default());
    assert!(cluster.run(60).is_empty());
    assert_eq!(cluster.waits("db"), [WaitReason::VolumeCopies]);

    let mut cluster = restore(backup, &present);
    cluster.simulation.survey.silent = [present.agents[0].clone()].into();
    for findings in cluster.simulation.survey.findings.values_mut() {
        findings.remove(&present.agents[0]);
    }
    assert_eq!(cluster.change(StackChange::Resume).run(60), [""; 0]);
}

#[test]
fn the_plan_says_where_the_data_is_and_names_silent_agents() {
    let notes = |cluster: &mut Cluster| {
        let mut simulation = cluster.clone();
        plan(None, simulation.deploy(&[with_volume(db("v1"))]).simulation.clone(), SHOP)
            .services
            .remove(0)
            .notes
    };
    let mut cluster = Cluster::new(2);
    assert_eq!(notes(cluster.clone().finds("data", 1, files())), ["its data data is on node1"]);
    cluster.simulation.survey.silent = [cluster.agents[1].clone()].into();
    cluster.lose(&cluster.agents[1].clone());
    let expected = "its data data starts empty, probably on node0; no answer from node1, which may have it";
    assert!(notes(&mut cluster).contains(&expected.to_owned()));
}

#[test]
fn the_plan_of_an_update_notes_the_outage_but_not_the_data_that_stays() {
    let mut cluster = Cluster::new(1);
    cluster.deploy(&[with_volume(db("v1"))]).run(60);
    let before = cluster.stack().clone();
    cluster.deploy(&[with_volume(db("v2"))]);

    let planned = plan(Some(&before), cluster.simulation.clone(), SHOP).services.remove(0);
    assert_eq!(planned.notes, ["1 replaced, stop first; the service is down meanwhile"]);
    assert_eq!(planned.details, ["stops first because of its volumes", "its data data is on node0"]);
}

#[test]
fn the_plan_says_that_a_folder_fills_a_new_volume() {
    for (target, expected) in [
        (Some("/data"), "starts as a copy of its folder, probably on node0"),
        (None, "starts empty, probably on node0"),
    ] {
        let mut service = with_volume(db("v1"));
        let source = json!({"type": "SECRET", "secret": {}});
        let file = json!({"mode": "RO", "container_path": "/.seed/data", "source": source});
        let container = service.task.as_mut().unwrap().container.as_mut().unwrap();
        container.volumes.push(serde_json::from_value(file).unwrap());
        let options =
            FileOptions { is_archive: true, seed_of: target.map(str::to_owned), ..Default::default() };
        service.file_options.insert("/.seed/data".to_owned(), options);

        let simulation = Cluster::new(1).deploy(&[service]).simulation.clone();
        assert_eq!(
            plan(None, simulation, SHOP).services.remove(0).notes,
            [format!("its data data {expected}")]
        );
    }
}

#[test]
fn rule_19_an_agent_that_returns_late_in_the_pause_has_the_copy_that_counts() {
    let [mut backup, present] = moved_after_backup();
    backup.simulation.survey.findings.clear();
    backup.finds("data", 0, files());
    let mut cluster = restore_without_agents(backup, &present);
    for agent in [0, 2] {
        cluster.attach(&present.agents[agent], Default::default());
    }
    cluster.lose(&present.agents[1]);
    cluster.run(600);
    cluster.finds("data", 1, Finding { is_in_use: true, ..files() });
    cluster.attach(&present.agents[1], present.inventory(&present.agents[1]));
    cluster.run(60);
    cluster.change(StackChange::Resume).run(60);
    assert_eq!(cluster.host_of("db"), 1);
}

#[test]
fn rule_19_data_that_no_agent_has_after_a_restore_is_not_created_again() {
    let [mut backup, present] = moved_after_backup();
    backup.simulation.survey.findings.clear();
    let mut cluster = restore(backup, &present);
    cluster.run(60);
    assert_eq!(cluster.change(StackChange::Resume).run(60), ["0 -db.1 v1"]);
    assert_eq!(cluster.waits("db"), [WaitReason::VolumeMissing]);
    assert_eq!(cluster.assign("data", 2).run(60), ["0 +db.1 v1"]);
}

#[test]
fn rule_12_a_volume_that_changes_its_service_has_one_writer() {
    let plain = |name| in_docker(service(name, "v1", 1), json!([]));
    let writer = |name| with_volume(service(name, "v2", 1));
    let slow = |service| pb::Service { shutdown_delay_ms: Some(20_000), ..service };
    let mut cluster = Cluster::with(&[slow(writer("a")), plain("b")]);
    let log = cluster.deploy(&[slow(plain("a")), writer("b")]).run(120);
    let position = |line: &str| log.iter().position(|own| own.ends_with(line)).unwrap();
    assert!(position("-a.1 v2") < position("+b.1 v2"), "{log:?}");
}

/// Returns a database that runs `app:1`, just after a deploy with this image.
fn updated_to(image: &str) -> Cluster {
    let mut cluster = Cluster::new(2);
    cluster.finds("data", 1, files()).deploy(&[with_volume(db("v1"))]).run(60);
    let mut new = with_volume(db("v2"));
    new.task.as_mut().unwrap().container.as_mut().unwrap().docker.as_mut().unwrap().image = image.into();
    cluster.deploy(&[new]);
    cluster
}

/// Applies all steps that follow from these results. Returns the pulls that are still needed.
fn settle_with(cluster: &mut Cluster, results: &PullResults) -> Vec<Pull> {
    for _ in 0..100 {
        let Simulation { now, wall, conditions, .. } = &cluster.simulation;
        let inputs = Inputs { now: *now, wall: *wall, conditions, last_shortage: None, pulls: Some(results) };
        let decision = decide(cluster.state(), cluster.stack(), inputs);
        match decision.step {
            Some(step) => _ = cluster.apply(Command::StepStack(step)),
            None if decision.questions.is_empty() => return Vec::from_iter(decision.pulls),
            // The agents answer the survey.
            None => _ = cluster.simulation.step(SHOP),
        }
    }
    panic!("the stack does not settle");
}

fn is_retired(cluster: &Cluster) -> bool {
    cluster.stack().services["db"].instances.values().any(|instance| instance.retirement.is_some())
}

#[test]
fn a_database_runs_until_its_agent_has_the_new_image() {
    let mut cluster = updated_to("app:2");
    let [pull]: [Pull; 1] = settle_with(&mut cluster, &PullResults::new()).try_into().unwrap();
    assert_eq!(pull.agent, cluster.agents[1]);
    assert_eq!(cluster.waits("db"), [WaitReason::Pull]);
    assert!(!is_retired(&cluster));

    let mut failing = cluster.clone();
    assert!(settle_with(&mut failing, &[(pull.clone(), Err("no such tag".to_owned()))].into()).is_empty());
    let (_, reason) = failing.stack().services["db"].rollout.failure.clone().unwrap();
    assert!(reason.contains("on node1: no such tag"), "{reason}");
    assert!(!is_retired(&failing));
    assert_eq!(failing.run(60), Vec::<String>::new());

    settle_with(&mut cluster, &[(pull, Ok(()))].into());
    assert!(is_retired(&cluster));
}

#[test]
fn a_migration_runs_until_its_agent_has_the_next_image() {
    let mut cluster = Cluster::with(&[with_volume(db("v1"))]);
    cluster.deploy(&[with_volume(db("hang"))]).run(5);
    let mut typo = with_volume(db("v3"));
    typo.task.as_mut().unwrap().container.as_mut().unwrap().docker.as_mut().unwrap().image = "typo".into();
    cluster.deploy(&[typo]);

    let [pull]: [Pull; 1] = settle_with(&mut cluster, &PullResults::new()).try_into().unwrap();
    let mut failing = cluster.clone();
    settle_with(&mut failing, &[(pull.clone(), Err("no such tag".to_owned()))].into());
    assert!(failing.stack().services["db"].rollout.failure.is_some() && !is_retired(&failing));

    settle_with(&mut cluster, &[(pull, Ok(()))].into());
    assert!(is_retired(&cluster));
}

#[test]
fn an_outdated_instance_that_has_not_started_waits_for_no_pull() {
    let mut cluster = Cluster::with(&[with_volume(db("v1"))]);
    cluster.deploy(&[with_volume(db("mute"))]).run(5);
    let mut new = with_volume(db("v3"));
    new.task.as_mut().unwrap().container.as_mut().unwrap().docker.as_mut().unwrap().image = "app:3".into();

    settle_with(cluster.deploy(&[new]), &PullResults::new());
    assert!(is_retired(&cluster));
}

#[test]
fn an_update_with_the_same_image_waits_for_no_pull() {
    let mut cluster = updated_to("app:1");
    assert!(settle_with(&mut cluster, &PullResults::new()).is_empty());
    assert!(is_retired(&cluster));
}

#[test]
fn the_plan_says_if_an_instance_stops_before_the_pull() {
    let mut running = Cluster::new(2);
    running.finds("data", 1, files()).deploy(&[with_volume(db("v1"))]).run(60);
    for (image, fetches, is_late) in [("app:2", true, true), ("app:2", false, false), ("app:1", true, false)]
    {
        let mut new = with_volume(db("v2"));
        let task = new.task.as_mut().unwrap();
        task.container.as_mut().unwrap().docker.as_mut().unwrap().image = image.into();
        let uri = Uri { value: "https://example.org/login.tgz".to_owned(), ..Uri::default() };
        task.command.as_mut().unwrap().uris.extend(fetches.then_some(uri));
        let mut cluster = running.clone();
        let simulation = cluster.deploy(&[new]).simulation.clone();
        let notes = plan(Some(&**running.stack()), simulation, SHOP).services.remove(0).notes;
        assert_eq!(notes.concat().contains("before the new image is pulled"), is_late, "{notes:?}");
        if is_late {
            assert!(settle_with(&mut cluster, &PullResults::new()).is_empty());
            assert!(is_retired(&cluster));
        }
    }
}

/// Restores a backup. One agent becomes unreachable without an answer, and the others report what they run in
/// `present`.
fn restore_without(lost: usize, backup: Cluster, present: &Cluster) -> Cluster {
    let mut cluster = restore_without_agents(backup, present);
    for agent in present.agents.iter().filter(|agent| **agent != present.agents[lost]) {
        cluster.attach(agent, present.inventory(agent));
    }
    cluster.lose(&present.agents[lost]);
    cluster.run(60);
    cluster
}

#[test]
fn rule_19_shared_data_waits_for_every_unheard_agent() {
    let mut present = Cluster::new(3);
    present.finds(PATH, 0, shared()).deploy(&[with_path("RW", "/srv/db", db("v1"))]).run(60);
    let mut cluster = restore_without(2, present.clone(), &present);
    assert_eq!(cluster.change(StackChange::Resume).crash("db").run(600), [""; 0]);
    assert!(cluster.reason().contains("`mesarch gone node2`"), "{}", cluster.reason());
    cluster.attach(&present.agents[2], Inventory::default());
    assert_eq!(cluster.run(60), ["0 +db.1 v1"]);
}

#[test]
fn rule_19_an_unused_copy_waits_for_an_unheard_agent_until_it_answers_or_the_user_decides() {
    let [mut backup, present] = moved_after_backup();
    backup.simulation.survey.findings.clear();
    backup.finds("data", 0, files());
    let mut cluster = restore_without(1, backup, &present);
    assert_eq!(cluster.change(StackChange::Resume).run(600), [""; 0]);
    assert!(cluster.reason().contains("`mesarch gone node1`"), "{}", cluster.reason());

    let mut assigned = cluster.clone();
    assert_eq!(assigned.assign("data", 0).run(60), ["0 +db.1 v1"]);

    let mut given_up = cluster.clone();
    given_up.apply(Command::MarkAgentGone(MarkAgentGone::of(present.agents[1].clone())));
    assert_eq!(given_up.run(60), ["0 +db.1 v1"]);

    cluster.finds("data", 1, Finding { is_in_use: true, ..files() });
    cluster.attach(&present.agents[1], present.inventory(&present.agents[1]));
    cluster.run(60);
    assert_eq!(cluster.host_of("db"), 1);
}

#[test]
fn rule_19_an_unknown_instance_runs_on_while_its_successor_waits_for_an_unheard_agent() {
    let services = [with_path("RW", "/srv/db", db("v1"))];
    for (finding, expected) in [(files(), &["0 -db.1 v1", "0 +db.1 v1"][..]), (shared(), &[])] {
        let mut present = Cluster::new(3);
        let backup = present.finds(PATH, 0, Finding { is_in_use: true, ..finding }).clone();
        present.deploy(&services).run(60);
        assert_eq!(restore_without(2, backup, &present).deploy(&services).run(60), expected);
    }
}

#[test]
fn rule_19_only_an_image_that_has_not_run_waits_for_an_unheard_agent() {
    let services = [in_docker(db("v1"), json!([]))];
    let mut present = Cluster::new(3);
    let backup = present.clone();
    present.deploy(&services).run(60);
    let host = present.host_of("db");

    let mut known = restore_without((host + 1) % 3, present.clone(), &present);
    assert_eq!(known.change(StackChange::Resume).crash("db").run(60).len(), 1);

    let mut cluster = restore_without(host, backup, &present);
    assert_eq!(cluster.deploy(&services).run(60), [""; 0]);
    assert!(cluster.reason().contains("has not answered since the restore"), "{}", cluster.reason());
    let volume = cluster.stack().slot_volume("db");
    cluster.finds(volume.as_str(), host, Finding { is_in_use: true, ..files() });
    cluster.attach(&present.agents[host], present.inventory(&present.agents[host]));
    assert_eq!(cluster.run(60), ["0 -db.1 v1", "0 +db.1 v1"]);
    assert_eq!(cluster.host_of("db"), host);
}

#[test]
fn rule_19_a_rollout_without_slots_does_not_show_that_an_image_has_no_volume() {
    let services = |replicas| [in_docker(service("db", "v1", replicas), json!([]))];
    let backup = Cluster::with(&services(0));
    let mut present = backup.clone();
    present.deploy(&services(1)).run(60);
    let mut cluster = restore_without(present.host_of("db"), backup, &present);
    assert_eq!(cluster.deploy(&services(1)).run(60), [""; 0]);
    assert!(cluster.reason().contains("has not answered since the restore"), "{}", cluster.reason());
}

/// Restores a backup from before an update to `v2`, and deploys `v2` again.
fn updated_after_backup(services: impl Fn(&str) -> Vec<pb::Service>) -> Cluster {
    let mut backup = Cluster::new(3);
    backup.finds("data", 0, Finding { is_in_use: true, ..files() }).deploy(&services("v1")).run(120);
    let mut present = backup.clone();
    present.deploy(&services("v2")).run(120);
    let mut cluster = restore(backup, &present);
    cluster.run(60);
    cluster.deploy(&services("v2"));
    cluster
}

#[test]
fn rule_19_no_slot_starts_the_revision_of_the_backup_on_newer_data() {
    for (is_global, count) in [(true, 3), (false, 2)] {
        let mut cluster = updated_after_backup(|version| {
            let replicated = with_volume(service("db", version, 2));
            vec![if is_global { global(replicated) } else { sharing(replicated) }]
        });
        let notes = plan(None, cluster.simulation.clone(), SHOP).services.remove(0).notes;
        assert!(
            notes[0].starts_with(&format!("{count} instances that the backup lacks stop at once")),
            "{notes:?}"
        );
        let log = cluster.run(120);
        assert!(log.len() == 2 * count && log.iter().all(|line| line.ends_with("v2")), "{log:?}");
        assert_eq!(cluster.programs("db"), vec!["v2"; count]);
    }
}

#[test]
fn rule_19_an_unknown_instance_with_data_runs_while_its_rollout_waits_for_a_dependency() {
    let mut cluster = updated_after_backup(|version| {
        let depends_on = [("db".to_owned(), pb::Condition::Started as i32)].into();
        let app = pb::Service { depends_on, ..with_volume(service("app", version, 1)) };
        vec![app, with_volume(db(version))]
    });
    let log = cluster.run(120);
    let events: Vec<_> = log.iter().map(|line| line.split_once(' ').unwrap().1).collect();
    assert_eq!(events, ["-db.1 v2", "+db.1 v2", "-app.1 v2", "+app.1 v2"]);
}

#[test]
fn rule_19_a_late_writer_of_another_copy_runs_until_the_user_chooses() {
    let [backup, present] = moved_after_backup();
    let mut cluster = restore_without(1, backup, &present);
    assert_eq!(cluster.assign("data", 0).change(StackChange::Resume).run(60), ["0 +db.1 v1"]);
    cluster.attach(&present.agents[1], present.inventory(&present.agents[1]));
    assert_eq!(cluster.run(600), [""; 0]);
    assert!(cluster.reason().contains("on node1, and another copy is on node0"), "{}", cluster.reason());
    for chosen in [0, 1] {
        let mut cluster = cluster.clone();
        cluster.assign("data", chosen).run(60);
        assert_eq!(cluster.tasks("db").len(), 1);
        assert_eq!(cluster.host_of("db"), chosen);
        assert!(cluster.waits("db").is_empty());
    }
}

#[test]
fn rule_19_an_unknown_instance_runs_until_its_agent_has_answered_for_its_data() {
    let [mut backup, present] = moved_after_backup();
    backup.simulation.survey.findings.clear();
    backup.finds("data", 0, files()).simulation.survey.silent = [present.agents[1].clone()].into();
    let mut cluster = restore(backup, &present);
    assert_eq!(cluster.change(StackChange::Resume).run(60), [""; 0]);
    cluster.finds("data", 1, Finding { is_in_use: true, ..files() }).simulation.survey.silent.clear();
    assert_eq!(cluster.run(60), ["0 -db.1 v1", "0 +db.1 v1"]);
    assert_eq!(cluster.host_of("db"), 1);
}

#[test]
fn rule_19_data_in_use_is_located_although_an_agent_is_disconnected() {
    let mut present = Cluster::new(3);
    present.finds("data", 0, Finding { is_in_use: true, ..files() }).deploy(&[with_volume(db("v1"))]).run(60);
    let mut cluster = restore_without_agents(present.clone(), &present);
    cluster.attach(&present.agents[0], present.inventory(&present.agents[0]));
    cluster.change(StackChange::Resume).run(30);
    assert_eq!(cluster.finds("data", 0, files()).crash("db").run(60).len(), 1);
    assert_eq!(cluster.host_of("db"), 0);
}

/// Deploys a stack, restores an older backup without the agent that has the data, and creates the stack under
/// a new framework id. Returns the cluster after the agent is back, and the one before the restore.
fn deployed_again_while_away(finding: Finding, role: &str) -> [Cluster; 2] {
    let services = [with_path("RW", "/srv/db", db("v1"))];
    let mut present = Cluster::new(3);
    let backup = present.clone();
    present.finds(PATH, 1, finding.clone()).deploy(&services).run(60);
    let mut cluster = restore_without(1, backup, &present);
    let mut change = cluster.deployment(&services, false);
    let StackChange::Create { framework, .. } = &mut change else { panic!("the backup has the stack") };
    *framework = framework_spec(SHOP, &role.into(), "nobody");
    cluster.apply(Command::ChangeStack(ChangeStack {
        framework: "new".into(),
        ..cluster.command(SHOP, change)
    }));
    assert_eq!(cluster.run(30), [""; 0]);
    cluster.finds(PATH, 1, finding);
    cluster.attach(&present.agents[1], present.inventory(&present.agents[1]));
    [cluster, present]
}

#[test]
fn rule_19_a_late_instance_of_a_stack_that_the_backup_lacks_ends_before_its_successor_starts() {
    for finding in [files(), shared()] {
        let [mut cluster, present] = deployed_again_while_away(finding, SHOP);
        let agent = present.agents[1].clone();
        let earlier = present.stack().framework.clone();
        assert!(cluster.state().agent(&agent).unwrap().pending_shutdowns.contains(&earlier));
        assert_eq!(cluster.run(30), [""; 0]);
        let forgot = AgentForgot { agent, acknowledged: Vec::new(), frameworks: vec![earlier] };
        cluster.apply(Command::AgentForgot(forgot));
        assert_eq!(cluster.run(30), ["0 +db.1 v1"]);
        assert_eq!(cluster.host_of("db"), 1);
    }
}

#[test]
fn rule_19_a_stack_of_another_team_does_not_end_late_instances_with_its_name() {
    let [cluster, present] = deployed_again_while_away(files(), "other");
    assert!(cluster.state().agent(&present.agents[1]).unwrap().pending_shutdowns.is_empty());
    assert_eq!(cluster.state().tasks_of(&present.stack().framework).count(), 1);
}

#[test]
fn rule_12_shared_data_must_exist_from_its_first_use_until_it_is_assigned() {
    let mut cluster = Cluster::new(2);
    cluster.finds(PATH, 0, shared()).finds(PATH, 1, shared());
    let must_exist = |cluster: &Cluster| cluster.guarded_data("db").contains(&format!("used {PATH}"));
    cluster.deploy(&[with_path("RW", "/srv/db", db("v1"))]).run(60);
    assert!(!must_exist(&cluster));
    let first = cluster.task("db").agent;
    cluster.drain(&first).run(60);
    assert!(cluster.task("db").agent != first && must_exist(&cluster));
    let everywhere = Location::Shared(cluster.agents.iter().cloned().collect());
    cluster.change(StackChange::AssignVolume(PATH.into(), everywhere)).crash("db").run(60);
    assert!(!must_exist(&cluster));
}

#[test]
fn rule_11_an_ephemeral_service_leaves_local_data_but_is_the_only_writer_of_shared_data() {
    for (finding, expected) in [(files(), &["0 +db.1 v1"][..]), (shared(), &[])] {
        let mut cluster = Cluster::new(3);
        cluster.finds(PATH, 1, finding.clone()).finds(PATH, 2, finding);
        cluster.deploy(&[pb::Service { is_ephemeral: true, ..with_path("RW", "/srv/db", db("v1")) }]).run(60);
        cluster.lose(&cluster.task("db").agent);
        assert_eq!(cluster.run(600), expected);
    }
}

#[test]
fn rule_12_data_that_was_ephemeral_does_not_return_to_its_old_copy_by_itself() {
    let durable = [with_volume(db("v1"))];
    let mut cluster = Cluster::new(2);
    cluster.finds("data", 0, files()).deploy(&durable).run(60);
    cluster.deploy(&[pb::Service { is_ephemeral: true, ..durable[0].clone() }]).run(60);
    let first = cluster.agents[0].clone();
    cluster.drain(&first).run(60);
    assert_eq!(cluster.host_of("db"), 1);
    assert!(cluster.guarded_data("db").is_empty());

    assert!(cluster.finds("data", 1, files()).deploy(&durable).run(60).is_empty());
    assert_eq!(cluster.waits("db"), [WaitReason::VolumeCopies]);
    assert_eq!(cluster.assign("data", 1).run(60), ["0 -db.1 v1", "0 +db.1 v1"]);
    assert_eq!(cluster.host_of("db"), 1);
}

#[test]
fn rule_12_a_named_volume_that_binds_a_directory_goes_to_the_agent_with_its_files() {
    let options = [("type", "none"), ("o", "bind"), ("device", "/srv/db/")];
    let options = options.map(|(key, value)| json!({"key": key, "value": value}));
    let source = json!({"docker_volume": {"name": "data", "driver_options": {"parameter": options}}});
    let services =
        [in_docker(db("v1"), json!([{"mode": "RW", "container_path": "/data", "source": source}]))];
    for host in 0..3 {
        let mut cluster = Cluster::new(3);
        cluster.finds(PATH, host, files()).deploy(&services).run(60);
        assert_eq!(cluster.host_of("db"), host);
        assert_eq!(cluster.guarded_data("db")[0], "local shop:/srv/db");
    }
}

#[test]
fn the_users_of_a_path_include_readers_of_other_stacks_and_services_without_instances() {
    let reader = |replicas| Cluster::with(&[with_path("RO", "/srv/db/wal", service("db", "v1", replicas))]);
    let of_other_stack = VolumeId::from("other:/srv/db");
    let running = reader(1);
    let host = running.task("db").agent;
    assert_eq!(Vec::from_iter(running_users(running.state(), &of_other_stack, &host)), [SHOP]);
    assert!(running_users(running.state(), &"other:/srv/d".into(), &host).is_empty());
    let stopped = reader(0);
    assert!(running_users(stopped.state(), &of_other_stack, &host).is_empty());
    assert_eq!(Vec::from_iter(future_users(stopped.state(), &of_other_stack, &host)), [SHOP]);

    // A writer needs only the copy on its own agent.
    let writer = Cluster::with(&[with_path("RW", "/srv/db", db("v1"))]);
    for agent in &writer.agents {
        let is_user = !future_users(writer.state(), &of_other_stack, agent).is_empty();
        assert_eq!(is_user, *agent == writer.task("db").agent);
    }
}

#[test]
fn rule_21_the_data_of_a_replaced_agent_waits_for_its_assignment_to_the_new_one() {
    let mut cluster = Cluster::new(1);
    cluster.deploy(&[with_volume(db("v1"))]).run(60);
    cluster.lose(&cluster.agents[0].clone());
    cluster.run(60);
    assert!(cluster.reason().ends_with("starts when it returns"), "{}", cluster.reason());
    cluster.add_agent_at("node0", "cpus:4;mem:4096");
    assert!(cluster.run(60).is_empty());
    assert!(
        cluster.reason().ends_with("`mesarch stack volume assign shop data node0`"),
        "{}",
        cluster.reason()
    );
    assert_eq!(cluster.assign("data", 1).run(60), ["0 +db.1 v1"]);
}

#[test]
fn rule_21_the_placement_is_blamed_only_if_it_excludes_the_agent_with_the_data() {
    let mut cluster = Cluster::with(&[with_volume(db("v1"))]);
    let old = cluster.host_of("db");
    let agent = cluster.agents[old].clone();
    assert!(cluster.silence(&agent, false).assign("data", (old + 1) % 3).run(1).is_empty());
    assert!(cluster.reason().starts_with(&format!("node{old} does not answer")), "{}", cluster.reason());

    let mut cluster = Cluster::with(&[in_rack("1", with_volume(db("v1")))]);
    cluster.assign("data", 1).run(60);
    assert!(cluster.reason().contains("does not match `deploy.placement`"), "{}", cluster.reason());
}

//! Agents that cannot look for data, that refuse it, or that have a further copy.

use mesarch_proto::{
    report::{EndCause, InstanceReport},
    stack as pb,
};
use mesarch_services_core::{Finding, find_conflicts, locate, remaining_copy};
use mesarch_state::{
    Command,
    command::{ForgetVolume, MarkAgentGone, RecordUpdates, StackChange, StatusUpdate},
    model::stack::{Location, WaitReason},
};
use mesarch_types::{Reason, Source, TaskState, UpdateUuid, data::MountRefusal};
use prost::Message;
use serde_json::json;

use crate::{
    agents::restore,
    cluster::*,
    consent::database,
    data::{PATH, db, files, moved_after_backup, shared, with_path},
};

fn failed() -> Finding {
    Finding { has_failed: true, ..Finding::default() }
}

/// Two clusters whose second agent cannot look for a volume.
fn without_answer(volume: &str) -> [Cluster; 2] {
    let mut silent = Cluster::new(2);
    silent.simulation.survey.silent = [silent.agents[1].clone()].into();
    let mut without_engine = Cluster::new(2);
    without_engine.finds(volume, 1, failed());
    [silent, without_engine]
}

#[test]
fn rule_12_the_first_use_of_a_host_path_waits_for_an_agent_that_could_not_look() {
    for mut cluster in without_answer(PATH) {
        assert_eq!(cluster.deploy(&[with_path("RW", "/srv/db", db("v1"))]).run(60), [""; 0]);
        assert!(cluster.reason().starts_with("node1 may have its data"), "{}", cluster.reason());
        assert_eq!(cluster.clone().assign(PATH, 0).run(60), ["0 +db.1 v1"]);

        let mut given_up = cluster.clone();
        given_up.apply(Command::MarkAgentGone(MarkAgentGone::of(cluster.agents[1].clone())));
        assert_eq!(given_up.run(60), ["0 +db.1 v1"]);

        cluster.simulation.survey.silent.clear();
        cluster.finds(PATH, 1, files()).run(60);
        assert_eq!(cluster.host_of("db"), 1);
    }
}

#[test]
fn rule_12_a_new_named_volume_waits_for_no_agent() {
    for mut cluster in without_answer("data") {
        assert_eq!(cluster.deploy(&[with_volume(db("v1"))]).run(60), ["0 +db.1 v1"]);
    }
}

/// Deploys `db`, and checks that it waits for a silent agent that may have the volume `data`.
#[track_caller]
fn assert_awaits_silent_agent(mut cluster: Cluster, db: pb::Service) {
    cluster.simulation.survey.silent = [cluster.agents[1].clone()].into();
    cluster.deploy(&[db]).run(60);
    assert!(cluster.reason().starts_with("node1 may have its data data"), "{}", cluster.reason());
}

#[test]
fn rule_12_a_named_volume_waits_if_it_is_external_or_another_agent_has_files() {
    let external = pb::Service { external_volumes: vec!["data".into()], ..with_volume(db("v1")) };
    assert_awaits_silent_agent(Cluster::new(2), external);

    let mut with_copy = Cluster::new(2);
    with_copy.finds("data", 0, files());
    assert_awaits_silent_agent(with_copy, with_volume(db("v1")));
}

#[test]
fn rule_12_a_named_volume_waits_if_a_service_has_used_it_without_a_record() {
    let logs = with_volume(service("logs", "v1", 1));
    let ephemeral = Cluster::with(&[pb::Service { is_ephemeral: true, ..logs.clone() }]);
    let on_each_agent = Cluster::with(&[global(logs)]);
    let mut removed = on_each_agent.clone();
    removed.change(StackChange::Remove).run(60);

    for cluster in [ephemeral, on_each_agent, removed] {
        assert_awaits_silent_agent(cluster, with_volume(db("v1")));
    }
}

#[test]
fn rule_12_the_volume_of_a_removed_stack_has_a_history_until_it_is_deleted() {
    let with_history =
        |cluster: &Cluster| ["a", "b", "new"].map(|name| cluster.state().has_history(&name.into()));

    for service in [database("a:/a b:/b"), global(database("a:/a b:/b"))] {
        let mut cluster = Cluster::with(&[service]);
        let agent = cluster.task("db").agent;
        cluster.change(StackChange::Remove).run(60);
        assert_eq!(with_history(&cluster), [true, true, false]);

        cluster.apply(Command::ForgetVolume(ForgetVolume { volume: "a".into(), agent }));
        assert_eq!(with_history(&cluster), [false, true, false]);
    }
}

#[test]
fn rule_19_a_volume_that_the_backup_lacks_waits_for_the_agent_of_its_instance() {
    let backup = Cluster::with(&[db("v1")]);
    let mut present = backup.clone();
    present.finds("data", 1, files()).deploy(&[with_volume(db("v1"))]).run(60);

    let mut cluster = restore(backup, &present);
    assert!(cluster.state().has_history(&"data".into()));
    assert!(!cluster.state().has_history(&"other".into()));

    cluster.simulation.survey.silent = [cluster.agents[1].clone()].into();
    assert_eq!(cluster.deploy(&[with_volume(db("v1"))]).run(60), [""; 0]);
}

#[test]
fn rule_12_two_copies_need_a_choice_even_if_a_third_agent_could_not_look() {
    let mut cluster = Cluster::new(3);
    cluster.finds("data", 0, files()).finds("data", 1, files()).finds("data", 2, failed());

    cluster.deploy(&[with_volume(db("v1"))]).run(1);
    assert_eq!(cluster.waits("db"), [WaitReason::VolumeCopies]);
}

#[test]
fn rule_12_an_agent_that_could_not_look_keeps_its_access_to_shared_data() {
    let mut cluster = Cluster::new(2);
    cluster.finds(PATH, 0, shared()).finds(PATH, 1, shared());
    cluster.deploy(&[with_path("RW", "/srv/db", db("v1"))]).run(60);

    for (finding, loses_access) in [(failed(), false), (Finding::default(), true)] {
        cluster.finds(PATH, 1, finding);
        let step = locate(cluster.state(), cluster.stack(), &cluster.simulation.survey);
        let is_changed = step.is_some_and(|step| step.volumes.iter().any(|(id, _)| id.as_str() == PATH));
        assert_eq!(is_changed, loses_access);
    }
}

#[test]
fn rule_12_a_service_without_mounts_waits_only_for_an_agent_that_remembers_its_data() {
    for (has_data, starts) in [(false, 1), (true, 0)] {
        let mut cluster = Cluster::new(3);
        cluster.simulation.survey.silent = [cluster.agents[2].clone()].into();
        let volume = cluster.deploy(&[in_docker(db("v1"), json!([]))]).stack().slot_volume("db");

        cluster.finds(volume.as_str(), 1, Finding { has_data, ..failed() });
        assert_eq!(cluster.run(60).len(), starts);
    }
}

#[test]
fn rule_12_a_dead_agent_does_not_delay_a_stack_whose_data_has_a_record() {
    let mut cluster = Cluster::new(2);
    cluster.finds("data", 0, files()).deploy(&[with_volume(db("v1"))]).run(60);
    cluster.change(StackChange::Remove).run(60);

    let dead = cluster.agents[1].clone();
    cluster.lose(&dead);
    cluster.simulation.survey.silent = [dead].into();
    let web = in_docker(service("web", "v1", 1), json!([]));
    assert_eq!(cluster.deploy(&[with_volume(db("v1")), web]).run(60).len(), 2);
}

#[test]
fn rule_19_the_copy_in_the_backup_does_not_win_against_an_agent_that_could_not_look() {
    let [mut backup, present] = moved_after_backup();
    backup.finds("data", 1, failed());
    let mut cluster = restore(backup, &present);

    assert_eq!(cluster.change(StackChange::Resume).run(60), [""; 0]);
    assert_eq!(cluster.stack().unanswered[&"data".into()], cluster.agents[1]);
}

/// Fails the start of `db`, and runs until the next attempt.
pub(crate) fn fail_start(cluster: &mut Cluster, refusal: Option<MountRefusal>) {
    let task = cluster.task("db");
    let cause = match refusal {
        Some(MountRefusal::NotOnAgent) => EndCause::MountNotOnAgent,
        Some(MountRefusal::LostFolder) => EndCause::LostFolder,
        Some(MountRefusal::Mismatch) => EndCause::DataMismatch,
        None => EndCause::Unspecified,
    };
    let status = status_with(InstanceReport { end_cause: cause as i32, ..Default::default() }, None);
    let update = StatusUpdate {
        framework: task.framework,
        task: task.spec.id,
        launch: task.launch,
        status: status.encode_to_vec().into(),
        state: TaskState::Failed,
        latest: TaskState::Failed,
        uuid: UpdateUuid([1; 16]),
        source: Source::Executor,
        reason: Some(Reason::ContainerLaunchFailed),
    };
    cluster.apply(Command::RecordUpdates(RecordUpdates { agent: task.agent, updates: vec![update] }));
    cluster.run(30);
}

#[test]
fn rule_12_after_a_refusal_the_agents_are_asked_again() {
    let mut cluster = Cluster::new(2);
    cluster.deploy(&[with_volume(db("mute"))]).run(1);
    let host = cluster.host_of("db");

    fail_start(cluster.finds("data", host, files()), Some(MountRefusal::Mismatch));
    assert_eq!(cluster.host_of("db"), host);
}

#[test]
fn rule_12_a_slot_with_shared_data_stays_on_the_agent_that_refused_it_until_an_assignment() {
    let mut cluster = Cluster::new(2);
    cluster.finds(PATH, 0, shared()).finds(PATH, 1, shared());
    cluster.deploy(&[with_path("RW", "/srv/db", db("mute"))]).run(1);
    let host = cluster.host_of("db");

    for refusal in [Some(MountRefusal::Mismatch), None] {
        fail_start(&mut cluster, refusal);
        assert_eq!(cluster.host_of("db"), host);
    }

    let everywhere = Location::Shared(cluster.agents.iter().cloned().collect());
    fail_start(cluster.change(StackChange::AssignVolume(PATH.into(), everywhere)), None);
    assert_ne!(cluster.host_of("db"), host);
}

/// Records the conflicts of `data`, and returns the numbers of their agents.
fn conflicts(cluster: &mut Cluster) -> Vec<usize> {
    if let Some(step) = find_conflicts(cluster.state(), cluster.stack(), &cluster.simulation.survey) {
        cluster.apply(Command::StepStack(step));
    }
    let volume = cluster.state().volume(&"data".into()).unwrap();
    (0..cluster.agents.len()).filter(|agent| volume.conflicts.contains(&cluster.agents[*agent])).collect()
}

#[test]
fn rule_12_only_an_assignment_makes_a_copy_old() {
    let [_, mut cluster] = moved_after_backup();
    assert!(conflicts(cluster.finds("data", 1, files())).is_empty());
    assert_eq!(conflicts(cluster.finds("data", 2, files())), [2]);

    let mut silent = cluster.clone();
    silent.simulation.survey.findings.clear();
    silent.simulation.survey.silent = [cluster.agents[2].clone()].into();
    assert_eq!(conflicts(&mut silent), [2]);

    assert!(conflicts(cluster.assign("data", 1)).is_empty());
}

#[test]
fn rule_12_the_copies_of_a_global_service_are_no_conflicts() {
    let [_, mut cluster] = moved_after_backup();
    assert_eq!(conflicts(cluster.finds("data", 2, files())), [2]);

    cluster.deploy(&[with_volume(db("v1")), global(with_volume(service("logs", "v1", 1)))]).run(60);
    assert!(conflicts(&mut cluster).is_empty());
}

#[test]
fn rule_12_the_current_copy_is_deleted_after_the_old_ones() {
    let [_, mut cluster] = moved_after_backup();
    let forgotten = Finding { is_forgotten: true, ..files() };
    for (old, remains) in [(files(), true), (failed(), true), (Finding::default(), false), (forgotten, false)]
    {
        cluster.finds("data", 0, old);
        let other = remaining_copy(cluster.state(), &"data".into(), &cluster.simulation.survey);
        assert_eq!(other.is_some(), remains);
    }
}

#[test]
fn rule_19_a_copy_that_was_old_in_the_backup_is_a_conflict() {
    let [_, mut present] = moved_after_backup();
    present.finds("data", 1, Finding { is_in_use: true, ..files() });
    let mut cluster = restore(present.clone(), &present);

    cluster.change(StackChange::Resume).run(60);
    assert_eq!(conflicts(&mut cluster), [0]);
}

//! Faults of agents during a rollout.

use mesarch_proto::{
    mesos::v1::TaskStatus,
    report::{EndCause, InstanceReport},
    stack as pb,
};
use mesarch_state::{
    Command,
    command::{ReactivateAgent, RecordUpdates, StatusUpdate},
    model::stack::Phase,
};
use mesarch_types::{AgentCondition, Reason, Source, TaskState, UpdateUuid, data::MountRefusal};
use prost::Message;

use crate::{cluster::*, surveys::fail_start};

fn db(program: &str) -> [pb::Service; 1] {
    [rolling_back(with_volume(service("db", program, 1)))]
}

/// A cluster in which the new instance of an update has run for some seconds, and is not ready yet.
fn updating_for(seconds: u64) -> Cluster {
    let mut cluster = Cluster::with(&db("v1"));
    cluster.deploy(&db("hang")).run(seconds);
    cluster
}

fn end_by_executor(cluster: &mut Cluster) {
    let task = cluster.task("db");
    let state = TaskState::Failed;
    let update = StatusUpdate {
        framework: task.framework.clone(),
        task: task.spec.id.clone(),
        launch: task.launch,
        status: TaskStatus { state: state as i32, ..TaskStatus::default() }.encode_to_vec().into(),
        state,
        latest: state,
        uuid: UpdateUuid(u128::from(cluster.simulation.index).to_le_bytes()),
        source: Source::Agent,
        reason: Some(Reason::ExecutorTerminated),
    };
    cluster.apply(Command::RecordUpdates(RecordUpdates { agent: task.agent, updates: vec![update] }));
}

fn end_by_engine(cluster: &mut Cluster) {
    let task = cluster.task("db");
    let report = InstanceReport { end_cause: EndCause::Interrupted as i32, ..Default::default() };
    cluster.simulation.report(&task, TaskState::Failed, status_with(report, None));
}

fn end_by_full_disk(cluster: &mut Cluster) {
    let agent = cluster.task("db").agent;
    cluster.set_condition(&agent, AgentCondition::EngineDiskFull).crash("db").run(5);
    cluster.simulation.conditions.clear();
}

#[test]
fn rule_7_only_the_failures_of_the_program_count() {
    for end in [end_by_executor, end_by_engine, end_by_full_disk] {
        let mut cluster = updating_for(5);
        for _ in 0..3 {
            end(&mut cluster);
            cluster.run(10);
        }
        for _ in 0..3 {
            assert_eq!(cluster.phase("db"), Phase::Updating);
            cluster.crash("db").run(30);
        }
        assert_eq!(cluster.phase("db"), Phase::RolledBack);
    }
}

#[test]
fn rule_7_interruptions_restart_the_deadline_three_times() {
    let mut cluster = updating_for(500);
    for _ in 0..4 {
        assert_eq!(cluster.phase("db"), Phase::Updating);
        end_by_executor(&mut cluster);
        cluster.run(500);
    }
    assert_eq!(cluster.phase("db"), Phase::RolledBack);
}

#[test]
fn rule_7_an_update_outlasts_a_fault_of_the_agent_with_its_data() {
    for fault in ["lost", "drained", "stopped", "full"] {
        let mut cluster = Cluster::with(&db("v1"));
        let agent = cluster.task("db").agent;
        let mut inventory = None;
        match fault {
            "lost" => inventory = Some(cluster.lose(&agent)),
            "drained" => _ = cluster.drain(&agent),
            "stopped" => _ = cluster.set_condition(&agent, AgentCondition::EngineStopped),
            _ => _ = cluster.set_condition(&agent, AgentCondition::WorkDiskFull),
        }
        cluster.deploy(&db("v2")).run(700);
        assert_eq!(cluster.phase("db"), Phase::Updating, "{fault}");

        if let Some(inventory) = inventory {
            cluster.attach(&agent, inventory);
        }
        cluster.simulation.conditions.clear();
        cluster.apply(Command::ReactivateAgent(ReactivateAgent { agent }));
        cluster.run(60);
        assert_eq!(cluster.phase("db"), Phase::Done, "{fault}");
    }
}

#[test]
fn rule_7_an_update_waits_for_a_disk_unless_only_the_new_revision_needs_it() {
    for (earlier, refusals, expected) in
        [(db("v1"), 25, Phase::Updating), ([service("db", "v1", 1)], 3, Phase::RolledBack)]
    {
        let mut cluster = Cluster::with(&earlier);
        let update = Some(pb::Update { stop_first: Some(true), ..pb::Update::default() });
        let [next] = db("mute");
        cluster.deploy(&[pb::Service { update, backoff_max_ms: Some(1000), ..next }]).run(5);

        for _ in 0..refusals {
            fail_start(&mut cluster, Some(MountRefusal::LostFolder));
        }
        assert_eq!(cluster.phase("db"), expected);
    }
}

#[test]
fn an_update_and_a_run_fail_for_a_missing_path_only_after_each_agent_was_tried() {
    for (job, first, expected) in
        [(None, "v1", Phase::RolledBack), (Some(pb::Job::default()), "exit", Phase::Failed)]
    {
        let reader = |program| [pb::Service { job: job.clone(), update: None, ..service("db", program, 1) }];
        let mut cluster = Cluster::new(6);
        cluster.deploy(&reader(first)).run(60);
        cluster.deploy(&reader("mute")).run(5);

        for _ in 0..7 {
            assert_eq!(cluster.phase("db"), Phase::Updating);
            fail_start(&mut cluster, Some(MountRefusal::NotOnAgent));
        }
        assert_eq!(cluster.phase("db"), expected);
    }
}

#[test]
fn rule_7_the_deadline_continues_when_the_engine_answers_again() {
    let mut cluster = updating_for(100);
    let agent = cluster.task("db").agent;
    assert_eq!(cluster.set_condition(&agent, AgentCondition::EngineHangs).run(700), [""; 0]);

    cluster.simulation.conditions.clear();
    assert_eq!(cluster.run(600), ["500 -db.1 hang", "500 +db.1 v1"]);
}

#[test]
fn rule_7_a_lost_agent_does_not_protect_a_revision_that_hangs_elsewhere() {
    let awaited = |program| [pb::Service { replace_after_ms: Some(u64::MAX), ..web(program) }];
    let mut cluster = Cluster::with(&awaited("v1"));
    cluster.deploy(&awaited("hang")).run(5);

    let used: Vec<_> = cluster.tasks("web.1").into_iter().map(|task| task.agent).collect();
    let other = cluster.agents.iter().find(|agent| !used.contains(agent)).unwrap().clone();
    cluster.lose(&other);
    cluster.run(600);
    assert!(cluster.stack().revisions[&2].has_failed);
}

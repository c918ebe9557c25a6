//! Programs that stall their machines.

use mesarch_state::model::{
    Excuse, Silence,
    stack::{Phase, WaitReason},
};
use mesarch_types::{AgentId, TaskState};

use crate::cluster::*;

/// A cluster whose instances have just been launched.
fn launched(program: &str, replicas: u32) -> Cluster {
    let mut cluster = Cluster::new(8);
    cluster.run(20);
    cluster.deploy(&[service("web", program, replicas)]).run(0);
    cluster
}

/// The answering agents that run a program.
fn agents_of(cluster: &Cluster, name: &str) -> Vec<AgentId> {
    let agents = cluster.tasks("web").into_iter().filter(|task| program(task) == name).map(|task| task.agent);
    agents.filter(|agent| cluster.state().agent(agent).unwrap().silence.is_none()).collect()
}

/// Stalls the machines of a program after some seconds. Returns the number of instances that replace them.
fn stall(cluster: &mut Cluster, program: &str, after: u64) -> usize {
    cluster.run(after + 5);
    for agent in agents_of(cluster, program) {
        cluster.silence(&agent, false);
    }
    cluster.run(5).len()
}

#[test]
fn rule_22_a_slot_waits_five_minutes_after_its_second_stall_and_each_further_one() {
    let mut cluster = launched("hog", 2);
    assert_eq!([1, 59].map(|after| stall(&mut cluster, "hog", after)), [2, 0]);
    assert_eq!(cluster.waits("web"), [WaitReason::Stalls; 2]);
    assert_eq!(cluster.run(295), ["295 +web.1 hog", "295 +web.2 hog"]);
    assert_eq!(stall(&mut cluster, "hog", 1), 0);
}

#[test]
fn rule_22_a_fixed_revision_does_not_wait() {
    for after in [1, 30] {
        let mut cluster = launched("hog", 2);
        assert_eq!([after; 2].map(|after| stall(&mut cluster, "hog", after)), [2, 0]);
        cluster.deploy(&[service("web", "v2", 2)]).run(30);
        assert_eq!((agents_of(&cluster, "v2").len(), cluster.phase("web")), (2, Phase::Done));
    }
}

#[test]
fn rule_22_a_stalling_update_waits_beside_the_old_instance() {
    let mut cluster = launched("v1", 1);
    cluster.run(100);
    cluster.deploy(&[service("web", "hog", 1)]);
    assert_eq!([1, 1].map(|after| stall(&mut cluster, "hog", after)), [1, 0]);
    cluster.report(&cluster.task("web"), TaskState::Running, Some(true)).run(1);
    assert_eq!(cluster.waits("web"), [WaitReason::Stalls]);
}

#[test]
fn rule_22_an_instance_that_runs_for_a_minute_ends_the_series() {
    let mut cluster = launched("v1", 1);
    assert_eq!([1, 60, 1, 1].map(|after| stall(&mut cluster, "v1", after)), [1, 1, 1, 0]);
}

#[test]
fn rule_22_an_instance_counts_once_and_not_for_a_restart_of_its_agent() {
    let mut cluster = launched("v1", 1);
    let agent = cluster.task("web").agent;
    cluster.silence(&agent, false).set_silence(&agent, None);
    assert_eq!(stall(&mut cluster, "v1", 1), 1);

    let agent = agents_of(&cluster, "v1").remove(0);
    let restart = Silence { since: cluster.simulation.now, excuse: Some(Excuse::Restart) };
    cluster.set_silence(&agent, Some(restart)).run(1);
    assert_eq!(cluster.waits("web"), [WaitReason::Unreachable]);
}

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
fn rule_22_three_replicas_get_one_further_machine_after_a_delay_that_doubles() {
    let mut cluster = launched("hog", 3);
    assert_eq!(stall(&mut cluster, "hog", 1), 0);
    assert_eq!(cluster.waits("web"), [WaitReason::Stalls; 3]);

    assert_eq!(cluster.run(295), ["295 +web.1 hog"]);
    assert_eq!(stall(&mut cluster, "hog", 50), 0);
    assert_eq!(cluster.run(595), ["595 +web.1 hog"]);
    assert_eq!(stall(&mut cluster, "hog", 1), 0);
    assert_eq!(cluster.run(1195), ["1195 +web.1 hog"]);
}

#[test]
fn rule_22_all_slots_start_once_a_trial_has_lived_for_a_minute() {
    let mut cluster = launched("v1", 3);
    assert_eq!(stall(&mut cluster, "v1", 1), 0);
    assert_eq!(cluster.run(400), ["295 +web.1 v1", "355 +web.2 v1", "355 +web.3 v1"]);
}

#[test]
fn rule_22_a_fixed_revision_does_not_wait() {
    let mut cluster = launched("hog", 2);
    assert_eq!(stall(&mut cluster, "hog", 1), 0);
    cluster.deploy(&[service("web", "v2", 2)]).run(30);
    assert_eq!((agents_of(&cluster, "v2").len(), cluster.phase("web")), (2, Phase::Done));
}

#[test]
fn rule_22_replicas_on_one_machine_count_once() {
    let mut cluster = Cluster::new(1);
    cluster.run(20);
    cluster.deploy(&[service("web", "v1", 2)]).run(0);
    cluster.add_agent();
    assert_eq!(stall(&mut cluster, "v1", 1), 2);
}

/// Starts four replicas in two zones, and silences one zone. Returns the number of replacements.
fn lose_young_zone(agents_per_zone: usize) -> usize {
    let mut cluster = Cluster::new(0);
    for zone in ['a', 'b'].repeat(agents_per_zone) {
        cluster.add_agent_in(zone);
    }
    cluster.run(20);
    cluster.deploy(&[service("web", "v1", 4)]).run(5);

    for agent in cluster.agents.clone().iter().step_by(2) {
        cluster.silence(agent, false);
    }
    cluster.run(15).len()
}

#[test]
fn rule_22_a_zone_that_falls_silent_does_not_count() {
    assert_eq!(lose_young_zone(3), 2);
    assert_eq!(lose_young_zone(2), 0, "the service may have stalled each agent of the zone");
}

#[test]
fn at_level_1_each_slot_counts_its_own_stalls() {
    let mut cluster = Cluster::at_level_1(14);
    cluster.run(20);
    cluster.deploy(&[service("web", "hog", 2)]).run(0);
    assert_eq!([1, 59].map(|after| stall(&mut cluster, "hog", after)), [2, 0]);
    assert_eq!(cluster.run(295), ["295 +web.1 hog", "295 +web.2 hog"]);
    assert_eq!([60, 1, 1].map(|after| stall(&mut cluster, "hog", after)), [2, 2, 0]);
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
fn rule_22_a_program_that_has_lived_for_a_minute_is_not_blamed() {
    let mut cluster = launched("v1", 1);
    assert_eq!([1, 60, 1, 1, 1].map(|after| stall(&mut cluster, "v1", after)), [1; 5]);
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

//! Instances on agents that are silent, but not yet unreachable for frameworks.

use mesarch_proto::stack as pb;
use mesarch_services_core::{SinglePoint, explain, ready_instances, single_point_of_failure};
use mesarch_state::{
    Command,
    command::{ReactivateAgent, StackChange},
    model::{
        Excuse, Silence,
        stack::{Pause, SlotId, WaitReason},
    },
};
use mesarch_types::{Millis, TaskState};

use crate::{agents::in_rack, cluster::*};

fn ready(cluster: &Cluster, service: &str) -> usize {
    cluster.stack().services[service].ready()
}

fn reason(cluster: &Cluster, service: &str) -> String {
    explain(
        cluster.state(),
        &cluster.simulation.conditions,
        cluster.stack(),
        service,
        SlotId { run: 0, number: 1 },
    )
    .unwrap()
}

#[test]
fn rule_11_an_instance_is_not_ready_after_5_seconds_and_replaced_after_10() {
    let mut cluster = Cluster::with(&[web("v1")]);
    let old = cluster.task("web.1");
    cluster.silence(&old.agent, false);
    assert_eq!(ready(&cluster, "web"), 2);
    assert!(cluster.run(0).is_empty());
    assert!(reason(&cluster, "web").contains("does not answer; the instance is replaced after"));
    assert_eq!(cluster.run(60), ["5 +web.1 v1"]);
    assert_eq!(ready(&cluster, "web"), 3);

    assert_eq!(cluster.set_silence(&old.agent, None).run(60).len(), 1, "the surplus is retired");
    assert_eq!(cluster.task("web.1").spec.id, old.spec.id, "its successor shared an agent");
    assert_eq!(ready(&cluster, "web"), 3);
}

#[test]
fn rule_11_a_returned_instance_makes_room_for_an_empty_slot() {
    let mut cluster = Cluster::new(0);
    for _ in 0..3 {
        cluster.add_agent_with("cpus:1;mem:4096");
    }
    cluster.deploy(&[service("web", "v1", 2)]).run(120);
    let agent = cluster.task("web.1").agent;
    cluster.silence(&agent, false).run(30);
    cluster.lose(&cluster.task("web.2").agent);
    assert!(cluster.run(30).is_empty());

    cluster.set_silence(&agent, None).run(60);
    assert_eq!([cluster.tasks("web.1").len(), cluster.tasks("web.2").len()], [1, 1]);
    assert_eq!(ready(&cluster, "web"), 2);
}

#[test]
fn rule_11_a_short_silence_starts_and_stops_nothing() {
    for attaches in [false, true] {
        let mut cluster = Cluster::with(&[web("v1"), global(service("log", "v1", 1))]);
        let agent = cluster.task("web.1").agent;
        assert!(cluster.silence(&agent, false).run(4).is_empty());
        if attaches {
            cluster.attach(&agent, cluster.inventory(&agent));
        } else {
            cluster.set_silence(&agent, None);
        }
        assert!(cluster.run(60).is_empty());
        assert_eq!([ready(&cluster, "web"), ready(&cluster, "log")], [3, 3]);
    }
}

#[test]
fn rule_11_a_starting_replacement_stays_until_the_returned_instance_is_stable() {
    let mut cluster = Cluster::with(&[web("hang")]);
    for task in cluster.tasks("web") {
        cluster.report(&task, TaskState::Running, Some(true));
    }
    cluster.run(60);
    let old = cluster.task("web.1");
    assert_eq!(cluster.silence(&old.agent, false).run(12), ["5 +web.1 hang"]);
    assert!(cluster.set_silence(&old.agent, None).run(2).is_empty());
    assert!(cluster.silence(&old.agent, false).run(12).is_empty());
    assert_eq!(cluster.set_silence(&old.agent, None).run(60), ["10 -web.1 hang"]);
    assert_eq!(cluster.task("web.1").spec.id, old.spec.id);
}

#[test]
fn rule_11_an_excused_agent_keeps_its_instances_until_it_is_unreachable() {
    let mut cluster = Cluster::with(&[web("v1")]);
    let agent = cluster.task("web.1").agent;
    assert!(cluster.silence(&agent, true).run(70).is_empty());
    cluster.lose(&agent);
    assert_eq!(cluster.run(0), ["0 +web.1 v1"]);
}

#[test]
fn rule_11_the_first_agent_that_returns_from_a_common_outage_waits_for_the_others() {
    let mut cluster = Cluster::with(&[web("v1")]);
    cluster.run(10);
    let agents = ["web.1", "web.2", "web.3"].map(|slot| cluster.task(slot).agent);
    for agent in &agents {
        cluster.silence(agent, true);
    }
    cluster.run(70);
    let [first, second, _] = agents.each_ref().map(|agent| cluster.lose(agent));
    cluster.run(10);
    cluster.attach(&agents[0], first);
    assert!(cluster.run(12).is_empty());
    cluster.attach(&agents[1], second);
    assert_eq!(cluster.run(60), ["30 +web.3 v1"]);
}

#[test]
fn rule_11_a_new_leader_gives_silent_agents_time_to_find_it() {
    let mut cluster = Cluster::with(&[web("v1")]);
    let agent = cluster.task("web.1").agent;
    cluster.silence(&agent, false).begin_term(1);
    assert_eq!(cluster.run(60), ["15 +web.1 v1"]);
}

#[test]
fn rule_11_a_new_leader_also_waits_for_an_agent_that_was_silent_long_before() {
    let mut cluster = Cluster::with(&[web("v1")]);
    let agent = cluster.task("web.1").agent;
    let since = cluster.simulation.now.saturating_sub(Millis::from_secs(20));
    cluster.set_silence(&agent, Some(Silence { since, excuse: None })).begin_term(1);
    assert_eq!(cluster.run(60), ["15 +web.1 v1"]);
}

#[test]
fn rule_11_a_slot_that_seeks_room_does_not_wait_again_for_a_new_leader() {
    let mut cluster = Cluster::new(1);
    cluster.deploy(&[service("web", "v1", 1)]).run(60);
    let agent = cluster.task("web").agent;
    cluster.silence(&agent, false).run(30);

    cluster.begin_term(1);
    cluster.add_agent();
    assert_eq!(cluster.run(60), ["0 +web.1 v1"]);
}

#[test]
fn rule_11_replace_after_counts_from_the_last_sign_of_life() {
    let mut cluster = Cluster::with(&[pb::Service { replace_after_ms: Some(100_000), ..web("v1") }]);
    let agent = cluster.task("web.1").agent;
    assert!(cluster.silence(&agent, false).run(70).is_empty());
    cluster.lose(&agent);
    assert_eq!(cluster.run(60), ["25 +web.1 v1"]);
}

#[test]
fn rule_11_data_global_slots_and_runs_wait_for_a_silent_agent() {
    let mut cluster = Cluster::new(1);
    let report = job("report", "slow", pb::Job { schedule: "* * * * *".into(), ..Default::default() });
    cluster.deploy(&[with_volume(service("db", "v1", 1)), global(service("log", "v1", 1)), report]).run(60);
    let agent = cluster.agents[0].clone();
    cluster.add_agent();
    cluster.run(1);
    assert!(cluster.silence(&agent, false).run(70).is_empty());
    assert_eq!(cluster.waits("db"), [WaitReason::Unreachable]);
    assert!(reason(&cluster, "db").contains("which does not answer"));
    assert_eq!(cluster.stack().services["log"].desired(), 2);
    assert_eq!(ready(&cluster, "log"), 1);
}

#[test]
fn rule_21_a_slot_names_the_absent_agent_that_its_placement_matches() {
    let mut cluster = Cluster::with(&[in_rack("1", service("web", "v1", 1))]);
    let agent = cluster.agents[0].clone();
    cluster.silence(&agent, false).run(60);
    let text = reason(&cluster, "web");
    assert!(text.starts_with("its placement matches node0, which does not answer"), "{text}");
    cluster.lose(&agent);
    cluster.run(60);
    let text = reason(&cluster, "web");
    assert!(text.starts_with("its placement matches node0, which is unreachable"), "{text}");
}

#[test]
fn a_failed_instance_does_not_restart_on_a_silent_agent() {
    let mut cluster = Cluster::with(&[web("v1")]);
    let agent = cluster.task("web.1").agent;
    cluster.crash("web.1").silence(&agent, true).run(60);
    assert_ne!(cluster.task("web.1").agent, agent);
}

#[test]
fn discovery_lists_instances_on_silent_agents_only_if_no_other_is_left() {
    let ports = vec![pb::Port::default()];
    let mut cluster = Cluster::with(&[pb::Service { ports, ..service("web", "v1", 2) }]);
    let listed = |cluster: &Cluster| ready_instances(cluster.state(), cluster.stack(), "web").count();
    cluster.silence(&cluster.task("web.1").agent, true);
    assert_eq!(listed(&cluster), 1);
    cluster.silence(&cluster.task("web.2").agent, true);
    assert_eq!(listed(&cluster), 2);
}

#[test]
fn replicas_on_one_agent_are_reported_if_a_rollout_can_spread_them() {
    let mut cluster = Cluster::new(2);
    cluster.deploy(&[service("web", "v1", 2)]).run(60);
    let only_agent = |cluster: &Cluster| {
        single_point_of_failure(cluster.state(), &cluster.simulation.conditions, cluster.stack(), "web")
    };
    assert_eq!(only_agent(&cluster), None);
    let agent = cluster.agents[0].clone();
    cluster.drain(&agent).run(60);
    assert_eq!(only_agent(&cluster), None, "no other agent is active");
    cluster.apply(Command::ReactivateAgent(ReactivateAgent { agent }));
    assert_eq!(only_agent(&cluster), Some(SinglePoint::Agent(cluster.agents[1].clone())));
    cluster.deploy(&[service("web", "v2", 2)]).run(120);
    assert_eq!(only_agent(&cluster), None);
}

#[test]
fn rule_19_the_second_witness_of_lost_history_pauses_all_stacks_once() {
    let mut cluster = Cluster::with(&[web("v1")]);
    let agents = cluster.agents.clone();
    let silence = Some(Silence { since: cluster.simulation.now, excuse: Some(Excuse::LostHistory) });

    assert!(cluster.set_silence(&agents[0], silence).run(600).is_empty());
    assert_eq!(cluster.stack().pause, None);

    cluster.set_silence(&agents[1], silence);
    assert_eq!(cluster.stack().pause, Some(Pause::LostHistory));

    cluster.change(StackChange::Resume).set_silence(&agents[2], silence);
    assert_eq!(cluster.stack().pause, None);
}

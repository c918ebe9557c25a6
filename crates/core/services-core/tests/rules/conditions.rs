//! Agents with bad conditions.

use mesarch_proto::{mesos::v1::container_info::docker_info::Network, stack as pb};
use mesarch_services_core::plan;
use mesarch_state::model::stack::*;
use mesarch_types::{AgentCondition, AgentCondition::*, AgentId, TaskState};
use serde_json::json;

use crate::{cluster::*, consent::mounting, data::with_path};

fn container(name: &str, program: &str, replicas: u32) -> pb::Service {
    in_docker(service(name, program, replicas), json!([]))
}

impl Cluster {
    pub(crate) fn set_condition(&mut self, agent: &AgentId, condition: AgentCondition) -> &mut Self {
        self.simulation.conditions.insert(agent.to_string(), condition.into());
        self
    }
}

fn on_host_network(mut service: pb::Service) -> pb::Service {
    let docker = service.task.as_mut().unwrap().container.as_mut().unwrap().docker.as_mut().unwrap();
    docker.set_network(Network::Host);
    service
}

#[test]
fn a_condition_keeps_away_only_the_instances_that_it_concerns() {
    let on_host = on_host_network(container("host", "v1", 1));
    let services = [service("plain", "v1", 1), on_host, container("bridged", "v1", 1)];
    for (condition, reason, waiting) in [
        (WorkDiskFull, WaitReason::Full, [true, true, true]),
        (VictimsStuck, WaitReason::Full, [true, true, true]),
        (NoEngine, WaitReason::NoEngine, [false, true, true]),
        (EngineStopped, WaitReason::EngineDown, [false, true, true]),
        (EngineHangs, WaitReason::EngineDown, [false, true, true]),
        (EngineDiskFull, WaitReason::EngineDiskFull, [false, true, true]),
    ] {
        let mut cluster = Cluster::new(1);
        let agent = cluster.agents[0].clone();
        cluster.set_condition(&agent, condition).deploy(&services).run(60);
        let names = ["plain", "host", "bridged"];
        assert_eq!(names.map(|name| cluster.waits(name) == [reason]), waiting, "{condition:?}");
        assert_eq!(names.map(|name| cluster.tasks(name).is_empty()), waiting, "{condition:?}");
        cluster.simulation.conditions.clear();
        cluster.run(60);
        assert_eq!(cluster.tasks("").len(), 3);
    }
}

fn of_team(mut service: pb::Service) -> pb::Service {
    mesarch_mesos_api::team::mark(service.task.as_mut().unwrap().command.as_mut().unwrap(), SHOP);
    service
}

#[test]
fn a_container_of_a_team_with_a_user_waits_for_an_engine_that_remaps_users() {
    let mut web = of_team(container("web", "v1", 2));
    let docker = web.task.as_mut().unwrap().container.as_mut().unwrap().docker.as_mut().unwrap();
    docker.parameters.push(mesarch_proto::mesos::v1::Parameter { key: "user".into(), value: "root".into() });
    let mut cluster = Cluster::new(2);
    let remapping = cluster.agents[1].clone();
    cluster.deploy(&[web]).run(60);
    assert!(cluster.waits("web").contains(&WaitReason::NoUserNamespace) && cluster.tasks("web").is_empty());
    let obstacles = plan(None, cluster.simulation.clone(), SHOP).services.remove(0).obstacles.concat();
    assert!(obstacles.contains("userns-remap") && obstacles.contains("this hides"), "{obstacles}");
    cluster.set_condition(&remapping, RemapsUsers).run(60);
    assert_eq!(["web.1", "web.2"].map(|name| cluster.task(name).agent == remapping), [true; 2]);
}

#[test]
fn the_plan_names_the_agents_whose_engine_does_not_suit_a_container() {
    let notes = |service: pb::Service| {
        let mut cluster = Cluster::new(3);
        let agents = cluster.agents.clone();
        cluster.set_condition(&agents[0], NoEngine).set_condition(&agents[1], RemapsUsers).deploy(&[service]);
        plan(None, cluster.simulation.clone(), SHOP).services.remove(0).notes.join("\n")
    };
    let confined = notes(of_team(container("web", "v1", 1)));
    assert!(
        confined.starts_with("on node2 it runs as the team's") && confined.contains("userns-remap"),
        "{confined}"
    );
    assert!(confined.contains("this hides"), "{confined}");
    assert_eq!(notes(container("web", "v1", 1)), "");
    let other = notes(with_path("RO", "/proc", service("web", "v1", 1)));
    assert!(other.starts_with("on node1 Docker remaps users") && other.contains("new volumes"), "{other}");
    assert_eq!(notes(of_team(service("web", "v1", 1))), "");
}

#[test]
fn the_plan_has_the_note_about_remapped_users_once() {
    let mut cluster = Cluster::new(1);
    let agent = cluster.agents[0].clone();
    cluster
        .set_condition(&agent, RemapsUsers)
        .deploy(&["api", "db", "web"].map(|name| with_path("RO", "/proc", service(name, "v1", 1))));
    let services = plan(None, cluster.simulation.clone(), SHOP).services;
    let notes: Vec<_> = services.into_iter().flat_map(|service| service.notes).collect();
    assert!(notes.len() == 1 && notes[0].ends_with("(also for db, web)"), "{notes:?}");
}

#[test]
fn the_reason_names_the_broken_engine_and_not_the_agent_without_one() {
    let mut cluster = Cluster::new(2);
    let agents = cluster.agents.clone();
    cluster.set_condition(&agents[0], EngineHangs).set_condition(&agents[1], NoEngine);
    cluster.deploy(&[container("web", "v1", 1)]).run(60);
    assert_eq!(cluster.waits("web"), [WaitReason::EngineDown]);
}

#[test]
fn a_hanging_engine_stops_no_instance_that_has_started_but_its_successor_starts_elsewhere() {
    let mut cluster = Cluster::with(&[container("web", "v1", 3)]);
    let sick = cluster.task("web.1").agent;
    assert_eq!(cluster.set_condition(&sick, EngineHangs).run(700), [""; 0]);
    cluster.crash("web.1").run(60);
    assert_ne!(cluster.task("web.1").agent, sick);
}

#[test]
fn an_instance_that_has_not_started_moves_even_with_a_new_volume() {
    for service in [container("web", "mute", 3), with_volume(service("web", "mute", 1))] {
        let mut cluster = Cluster::new(3);
        assert_eq!(cluster.deploy(&[service]).run(5), ["0 +web.1 mute"]);
        let sick = cluster.task("web").agent;
        cluster.set_condition(&sick, EngineHangs).run(5);
        assert_ne!(cluster.task("web").agent, sick);
        assert!(cluster.stack().services["web"].slots.values().all(|slot| slot.failures == 0));
    }
}

#[test]
fn an_instance_that_has_not_started_waits_for_a_slow_engine_until_another_agent_is_fit() {
    let mut cluster = Cluster::new(2);
    cluster.deploy(&[container("web", "mute", 1)]).run(5);
    let first = cluster.task("web").agent;
    for agent in cluster.agents.clone() {
        cluster.set_condition(&agent, EngineHangs);
    }
    assert_eq!(cluster.run(60), [""; 0]);
    cluster.add_agent();
    cluster.run(5);
    assert_ne!(cluster.task("web").agent, first);
}

#[test]
fn a_run_that_has_not_started_moves_without_using_an_attempt() {
    let once = pb::Job { max_attempts: Some(1), ..pb::Job::default() };
    let mut cluster = Cluster::new(2);
    cluster.deploy(&[in_docker(job("once", "mute", once), json!([]))]).run(5);
    let sick = cluster.task("once").agent;
    cluster.set_condition(&sick, EngineHangs).run(60);
    assert_ne!(cluster.task("once").agent, sick);
}

#[test]
fn an_instance_that_has_not_started_stays_if_it_is_the_only_writer_of_shared_data() {
    let task = || job("db", "mute", pb::Job::default());
    for (writer, stays) in [
        (service("db", "mute", 1), true),
        (pb::Service { replicas_share_data: true, ..service("db", "mute", 1) }, false),
        (task(), true),
        (pb::Service { replicas: Some(2), ..task() }, false),
    ] {
        let mut cluster = Cluster::new(2);
        cluster.deploy(&[mounting("nfs-a:/a", writer.clone())]).run(5);
        let sick = cluster.task("db").agent;
        cluster.set_condition(&sick, EngineHangs).run(60);
        assert_eq!(cluster.tasks("db").iter().any(|task| task.agent == sick), stays, "{writer:?}");
    }
}

#[test]
fn an_instance_that_has_not_started_stays_with_its_data() {
    let mut cluster = Cluster::new(2);
    cluster.deploy(&[with_volume(service("db", "mute", 1))]).run(5);
    let first = cluster.task("db");
    cluster.report(&first, TaskState::Running, Some(true)).run(60);
    cluster.crash("db").run(60);
    assert_eq!(cluster.task("db").state, TaskState::Staging);
    assert_eq!(cluster.set_condition(&first.agent, EngineHangs).run(60), [""; 0]);
}

#[test]
fn a_global_container_leaves_out_machines_without_docker_unless_there_are_no_others() {
    let mut cluster = Cluster::new(1);
    let plain = cluster.agents[0].clone();
    let log = global(container("log", "v1", 1));
    cluster.set_condition(&plain, NoEngine).deploy(std::slice::from_ref(&log)).run(60);
    assert_eq!(cluster.waits("log"), [WaitReason::NoEngine]);

    cluster.add_agent();
    let prune = global(in_docker(job("prune", "exit", pb::Job::default()), json!([])));
    cluster.deploy(&[log, prune]).run(60);
    assert_eq!(cluster.stack().services["log"].desired(), 1);
    assert_eq!([cluster.phase("log"), cluster.phase("prune")], [Phase::Done; 2]);
}

#[test]
fn a_global_instance_that_cannot_start_does_not_keep_the_others_waiting_for_its_digest() {
    let mut cluster = Cluster::new(3);
    assert_eq!(cluster.deploy(&[global(container("log", "mute", 1))]).run(5).len(), 1);
    let sick = cluster.task("log").agent;
    let changes = cluster.set_condition(&sick, EngineHangs).run(5);
    assert!(changes.len() == 1 && changes[0].contains('+'), "{changes:?}");
}

#[test]
fn a_full_disk_does_not_cancel_the_start_that_may_have_filled_it() {
    for condition in [EngineDiskFull, WorkDiskFull] {
        let mut cluster = Cluster::new(2);
        cluster.deploy(&[container("web", "mute", 1)]).run(5);
        let agent = cluster.task("web").agent;
        assert_eq!(cluster.set_condition(&agent, condition).run(60), [""; 0], "{condition:?}");
    }
}

#[test]
fn rule_16_only_containers_with_their_own_network_leave_an_agent_without_packet_rules() {
    let on_host = on_host_network(container("host", "v1", 1));
    let mut cluster = Cluster::new(1);
    cluster.deploy(&[service("plain", "v1", 1), on_host, container("web", "v1", 1)]).run(60);
    let sick = cluster.agents[0].clone();
    assert_eq!(cluster.set_condition(&sick, PacketRulesMissing).run(60), [""; 0], "no agent is better");
    cluster.add_agent();
    assert_eq!(cluster.run(60), ["0 +web.1 v1", "0 -web.1 v1"]);
    cluster.deploy(&[container("web", "v1", 3)]).run(60);
    assert_eq!(cluster.tasks("web").iter().filter(|task| task.agent != sick).count(), 3);
}

#[test]
fn an_instance_without_a_better_agent_restarts_without_packet_rules() {
    for (service, sick_agents) in [(with_volume(service("db", "v1", 1)), 1), (container("db", "v1", 1), 2)] {
        let mut cluster = Cluster::new(1);
        cluster.deploy(&[service]).run(60);
        cluster.add_agent();
        for agent in cluster.agents.clone().iter().take(sick_agents) {
            cluster.set_condition(agent, PacketRulesMissing);
        }
        assert_eq!(cluster.run(60), [""; 0]);
        assert_eq!(cluster.crash("db").run(60).len(), 1);
        assert_eq!(cluster.task("db").agent, cluster.agents[0]);
    }
}

#[test]
fn rule_8_a_global_rollout_leaves_out_a_sick_agent_until_it_recovers() {
    for stop_first in [false, true] {
        for fault in ["stopped", "hangs", "silent"] {
            let update = || Some(pb::Update { stop_first: Some(stop_first), ..Default::default() });
            let log = |program| [pb::Service { update: update(), ..global(container("log", program, 1)) }];
            let mut cluster = Cluster::with(&log("v1"));
            let sick = cluster.task("log.1").agent;
            match fault {
                "stopped" => cluster.set_condition(&sick, EngineStopped).crash("log.1"),
                "hangs" => cluster.set_condition(&sick, EngineHangs),
                _ => cluster.silence(&sick, false),
            };
            for program in ["v2", "v3"] {
                let changes = cluster.deploy(&log(program)).run(60);
                let result = (changes.len(), cluster.phase("log"));
                assert_eq!(result, (4, Phase::Done), "{fault}, stop-first {stop_first}: {changes:?}");
            }
            cluster.simulation.conditions.clear();
            cluster.set_silence(&sick, None).run(60);
            assert_eq!(cluster.programs("log"), ["v3"; 3], "{fault}, stop-first {stop_first}");
        }
    }
}

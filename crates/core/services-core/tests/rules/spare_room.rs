//! The warning about services that would lack room after the loss of one agent.

use mesarch_proto::stack as pb;
use mesarch_services_core::services_without_spare_room;

use crate::{agents::in_rack, cluster::*};

fn lacking(agents: u8, services: &[pb::Service]) -> Vec<String> {
    let mut cluster = Cluster::new(agents);
    cluster.deploy(services).run(120);
    let found = services_without_spare_room(cluster.state(), &cluster.simulation.conditions);
    found.into_iter().map(|(_, service)| service).collect()
}

fn with_cpus(cpus: f64, mut service: pb::Service) -> pb::Service {
    service.task.as_mut().unwrap().resources[0].scalar.as_mut().unwrap().value = cpus;
    service
}

#[test]
fn the_instances_of_an_agent_must_fit_on_the_others_together() {
    assert!(lacking(3, &[service("web", "v1", 8)]).is_empty());
    assert_eq!(lacking(3, &[service("web", "v1", 9)]), ["web"]);
    assert_eq!(
        lacking(2, &[service("a", "v1", 2), service("b", "v1", 2), service("c", "v1", 2)]),
        ["b", "c"]
    );
}

#[test]
fn room_in_pieces_or_on_unsuitable_agents_does_not_count() {
    assert_eq!(lacking(4, &[with_cpus(3.0, service("web", "v1", 4))]), ["web"]);
    assert_eq!(lacking(3, &[in_rack("2", service("web", "v1", 5))]), ["web"]);
}

#[test]
fn only_services_that_could_move_are_reported() {
    assert!(lacking(1, &[web("v1")]).is_empty());

    let beside_global = |work| lacking(2, &[global(service("log", "v1", 1)), with_cpus(3.0, work)]);
    assert_eq!(beside_global(service("web", "v1", 2)), ["web"]);

    let filler = in_rack("2", service("filler", "v1", 4));
    let beside_filler = |work| {
        let mut cluster = Cluster::new(2);
        cluster.deploy(std::slice::from_ref(&filler)).run(60);
        cluster.deploy(&[filler.clone(), work]).run(60);
        services_without_spare_room(cluster.state(), &cluster.simulation.conditions).len()
    };
    assert_eq!(beside_filler(service("web", "v1", 1)), 1);
    assert_eq!(beside_filler(with_volume(service("db", "v1", 1))), 0);
    assert_eq!(beside_filler(job("report", "v1", pb::Job::default())), 0);
}

//! The warning about services that would lack room after the loss of one agent.

use mesarch_proto::stack as pb;
use mesarch_services_core::{Shortage, plan, services_without_spare_room};
use mesarch_state::{Command, command::SetQuota};
use mesarch_types::{Quantities, Quota};

use crate::{agents::in_rack, cluster::*};

fn lacking(agents: u8, services: &[pb::Service]) -> Vec<String> {
    let mut cluster = Cluster::new(agents);
    cluster.deploy(services).run(120);
    let found = services_without_spare_room(cluster.state(), &cluster.simulation.conditions);
    found.into_keys().map(|(_, service)| service).collect()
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

fn guarantee(cluster: &mut Cluster, role: &str, cpus: u32) {
    let amounts = format!("cpus:{cpus}").parse().unwrap();
    let quota = Quota::stored(role.into(), &amounts, Quantities::default());
    cluster.apply(Command::SetQuota(SetQuota { quotas: vec![quota], force: true, must_exist: None }));
}

#[test]
fn the_plan_and_the_warning_agree_that_guarantees_keep_successors_out() {
    // Two agents of 4 CPUs have two instances each, so 2 CPUs are free after a loss.
    for (other, own, starts) in [(0, 0, 2), (1, 0, 1), (2, 0, 0), (4, 0, 0), (4, 3, 1), (4, 4, 2), (1, 3, 1)]
    {
        let case = format!("guarantees of {other} and {own} CPUs");
        let mut cluster = Cluster::new(2);
        cluster.deploy(&[service("web", "v1", 4)]).run(120);
        guarantee(&mut cluster, "other", other);
        guarantee(&mut cluster, SHOP, own);
        let warned = services_without_spare_room(cluster.state(), &cluster.simulation.conditions);

        let before = cluster.stack().clone();
        cluster.lose(&cluster.agents[0].clone());
        let plan = plan(Some(&before), cluster.simulation.clone(), SHOP);
        let web = &plan.services[0];

        let is_blocked = starts < 2;
        assert_eq!((web.starts, plan.is_complete), (starts, true), "{case}");
        assert_eq!(web.obstacles.concat().contains("guarantees of other roles"), is_blocked, "{case}");
        assert_eq!(warned.into_values().next(), is_blocked.then_some(Shortage::Guarantees), "{case}");
    }
}

#[test]
fn a_plan_names_the_guarantees_that_keep_new_work_out() {
    let gang = pb::Job { gang: true, ..pb::Job::default() };
    let gang = pb::Service { replicas: Some(3), ..job("train", "v1", gang) };
    for (work, starts) in [(service("web", "v1", 3), 2), (gang, 0)] {
        let mut cluster = Cluster::new(1);
        guarantee(&mut cluster, "other", 2);
        cluster.deploy(&[work]);

        let plan = plan(None, cluster.simulation.clone(), SHOP);
        assert_eq!((plan.services[0].starts, plan.is_complete), (starts, true), "{plan:?}");
        assert!(plan.services[0].obstacles.concat().contains("guarantees of other roles"), "{plan:?}");
    }
}

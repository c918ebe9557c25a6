//! The demand that a stack declares to the allocator.

use mesarch_proto::stack as pb;
use mesarch_state::{
    Command,
    command::{OfferRequest, RecordWaits, SlotDemand},
};
use mesarch_types::{ClaimId, DemandKind, Hold, HoldPrecedence, Quantities, Scalar, Wait};

use crate::{agents::in_rack, cluster::*};

fn sized(mut service: pb::Service, cpus: f64) -> pb::Service {
    service.task.as_mut().unwrap().resources[0].scalar.as_mut().unwrap().value = cpus;
    service
}

fn declared(cluster: &Cluster) -> Vec<&SlotDemand> {
    cluster.state().framework(&cluster.stack().framework).unwrap().demands().collect()
}

/// Number of hosts for whose offers the next step asks.
fn requested_hosts(cluster: &Cluster) -> usize {
    let Some(OfferRequest::Revive(_, rules, ..)) = cluster.next_step().unwrap().offers else { return 0 };
    rules.constraints[&cluster.stack().role].groups().len()
}

#[test]
fn each_waiting_service_has_a_demand() {
    let services = [("full", 4.0), ("large", 3.0), ("a-small", 1.0)]
        .map(|(name, cpus)| sized(service(name, "v1", 1), cpus));
    let mut cluster = Cluster::new(1);
    for count in 1..=3 {
        cluster.deploy(&services[..count]).run(20);
    }

    let sizes: Vec<_> = declared(&cluster).iter().map(|slot| slot.demand.size.get("cpus")).collect();
    assert_eq!(sizes, [1, 3].map(Scalar::from_units));
}

#[test]
fn a_service_with_a_hold_does_not_insist_on_its_best_agent() {
    let mut cluster = Cluster::new(1);
    cluster.deploy(&[sized(service("web", "v1", 2), 3.0)]).run(20);
    cluster.add_agent();
    cluster.add_agent();
    assert_eq!(requested_hosts(&cluster), 1);

    let now = cluster.simulation.now;
    let hold =
        Hold { precedence: HoldPrecedence::Ordinary, places: vec![cluster.agents[0].clone()], since: now };
    let claim = ClaimId { kind: DemandKind::Service, service: "web".into(), position: 0 };
    let role = cluster.stack().role.clone();
    let wait = Wait { role, claim, size: Quantities::default(), since: now, hold: Some(hold) };
    let waits = vec![(cluster.stack().framework.clone(), vec![wait])];
    cluster.apply(Command::RecordWaits(RecordWaits { waits }));

    assert_eq!(requested_hosts(&cluster), 3);
}

#[test]
fn a_lost_instance_is_declared_until_it_is_replaced() {
    let mut cluster = Cluster::new(2);
    cluster.deploy(&[sized(service("web", "v1", 2), 3.0)]).run(120);
    let lost = cluster.task("web.1").agent;
    cluster.silence(&lost, false).run(20);
    assert_eq!(declared(&cluster)[0].demand.kind, DemandKind::Replacement);

    cluster.add_agent();
    cluster.run(20);
    assert!(declared(&cluster).is_empty());
}

#[test]
fn an_update_to_another_agent_is_new_work_but_needs_no_quota() {
    let mut cluster = Cluster::new(2);
    let full = in_rack("2", sized(service("full", "v1", 1), 4.0));
    cluster.deploy(&[full.clone(), in_rack("1", service("web", "v1", 1))]).run(60);
    cluster.deploy(&[full, in_rack("2", service("web", "v1", 1))]).run(5);

    let demand = &declared(&cluster)[0].demand;
    assert_eq!((demand.kind, &demand.granted), (DemandKind::Service, &demand.size));
}

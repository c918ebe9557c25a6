//! The spread of a service over zones.

use mesarch_proto::stack as pb;
use mesarch_services_core::{SinglePoint, single_point_of_failure};
use mesarch_state::command::StackChange;

use crate::cluster::*;

/// A cluster with one agent for each letter, which names its zone.
fn deployed(zones: &str, web: pb::Service) -> Cluster {
    let mut cluster = Cluster::new(0);
    add_agents(&mut cluster, zones);
    cluster.deploy(&[web]).run(100);
    cluster
}

fn add_agents(cluster: &mut Cluster, zones: &str) {
    for zone in zones.chars() {
        cluster.add_agent_in(zone);
    }
}

/// The zones of all instances, sorted.
fn zones(cluster: &Cluster) -> String {
    let agents = cluster.tasks("web").into_iter().map(|task| cluster.state().agent(&task.agent).unwrap());
    let mut zones: Vec<_> = agents.map(|agent| agent.zone().unwrap().name).collect();
    zones.sort_unstable();
    zones.concat()
}

fn scale(cluster: &mut Cluster, replicas: u32) -> String {
    cluster.change(StackChange::Scale("web".into(), replicas)).run(60);
    zones(cluster)
}

fn single_point(cluster: &Cluster) -> Option<SinglePoint> {
    single_point_of_failure(cluster.state(), &cluster.simulation.conditions, cluster.stack(), "web")
}

#[test]
fn rule_17_instances_stay_spread_over_zones_in_updates_and_scaling() {
    let mut cluster = deployed("aaaaaabbc", service("web", "v1", 6));
    assert_eq!(zones(&cluster), "aabbcc");
    cluster.deploy(&[service("web", "v2", 6)]).run(200);
    assert_eq!(zones(&cluster), "aabbcc");
    assert_eq!(scale(&mut cluster, 3), "abc");
}

#[test]
fn rule_11_a_zone_that_returns_keeps_its_share_once_it_is_stable() {
    for (first, later) in [("aaaabbbb", ""), ("aaaa", "bbbb")] {
        let mut cluster = deployed(first, service("web", "v1", 4));
        add_agents(&mut cluster, later);
        let zone_a = cluster.agents[..4].to_vec();
        let inventories: Vec<_> = zone_a.iter().map(|agent| cluster.lose(agent)).collect();
        cluster.run(100);
        assert_eq!((zones(&cluster).as_str(), single_point(&cluster)), ("bbbb", None));

        for (agent, inventory) in zone_a.iter().zip(inventories) {
            cluster.attach(agent, inventory);
            cluster.run(1);
        }
        assert!(zones(&cluster).ends_with("bbbb"), "the zone may fail again");
        assert!(cluster.run(60).iter().all(|line| !line.contains('+')));
        assert_eq!(zones(&cluster), "aabb");
        assert_eq!(scale(&mut cluster, 2), "ab");
    }
}

#[test]
fn rule_17_replicas_in_one_zone_are_reported_until_the_advice_is_followed() {
    for stop_first in [false, true] {
        let update = Some(pb::Update { stop_first: Some(stop_first), ..Default::default() });
        let mut cluster = deployed("aaaaa", pb::Service { update, ..service("web", "v1", 4) });
        assert_eq!(single_point(&cluster), None);
        add_agents(&mut cluster, "bb");
        assert_eq!(single_point(&cluster), Some(SinglePoint::Zone("eu/a".parse().unwrap())));

        if stop_first {
            scale(&mut cluster, 1);
            scale(&mut cluster, 4);
        } else {
            cluster.deploy(&[service("web", "v2", 4)]).run(200);
        }
        assert_eq!((zones(&cluster).as_str(), single_point(&cluster)), ("aabb", None));
        assert_eq!(scale(&mut cluster, 2), "ab");
    }
}

//! A slot keeps the room for the successor of an instance that has ended, or that stops first.

use mesarch_proto::stack as pb;
use mesarch_services_core::plan;
use mesarch_state::{
    Command,
    command::{SetQuota, StackChange},
    model::stack::WaitReason,
};
use mesarch_types::{Quantities, Quota, TaskState};

use crate::{agents::in_rack, cluster::*, network::create};

/// A service whose instances may all stop at once. Each needs `cpus`, and takes `delay_ms` to stop.
fn stopping_first(name: &str, replicas: u32, cpus: f64, delay_ms: u64) -> pb::Service {
    let update = Some(pb::Update { stop_first: true, parallelism: Some(replicas), ..Default::default() });
    let mut service =
        pb::Service { update, shutdown_delay_ms: Some(delay_ms), ..service(name, "v1", replicas) };
    service.task.as_mut().unwrap().resources[0].scalar.as_mut().unwrap().value = cpus;
    service
}

fn with_quota(agents: u8, limit: &str) -> Cluster {
    let mut cluster = Cluster::new(agents);
    set_quota(&mut cluster, limit);
    cluster
}

fn set_quota(cluster: &mut Cluster, limit: &str) {
    let quota = Quota::stored(SHOP.into(), &Quantities::default(), limit.parse().unwrap());
    cluster.apply(Command::SetQuota(SetQuota { quotas: vec![quota], force: true, there: None }));
}

/// Returns the least number of instances that the stack has in the next two minutes, at the end of any second.
fn least_instances(cluster: &mut Cluster) -> usize {
    let after_a_second = |_| {
        cluster.run(1);
        cluster.tasks("").len()
    };
    (0..120).map(after_a_second).min().unwrap()
}

#[test]
fn rule_16_instances_do_not_count_on_the_same_free_resources() {
    let two_services =
        |delay_ms| vec![stopping_first("a", 1, 1.0, delay_ms), stopping_first("b", 1, 1.0, delay_ms)];
    for services in [two_services(8000), two_services(0), vec![stopping_first("a", 2, 1.0, 8000)]] {
        let mut cluster = Cluster::new(1);
        cluster.deploy(&services).run(60);
        cluster.add_agent_with("cpus:1;mem:4096");
        cluster.drain(&cluster.agents[0].clone());
        assert_eq!(least_instances(&mut cluster), 2);
        assert_eq!(cluster.tasks("").iter().filter(|task| task.agent == cluster.agents[1]).count(), 1);
    }
}

#[test]
fn rule_4_an_instance_that_is_stopping_keeps_its_room_from_all_other_services() {
    for [first, second] in [["a", "b"], ["b", "a"]] {
        let services = |[early, late]: [f64; 2]| {
            [stopping_first(first, 1, early, 8000), stopping_first(second, 1, late, 8000)]
        };
        let mut cluster = Cluster::new(1);
        cluster.deploy(&services([1.0, 1.0])).run(60);
        cluster.deploy(&services([3.0, 1.0])).run(2);
        cluster.deploy(&services([3.0, 3.0]));
        assert_eq!(least_instances(&mut cluster), 2, "{first} grows first");
    }
}

#[test]
fn rule_4_instances_do_not_count_on_the_same_quota() {
    let mut cluster = with_quota(3, "cpus:3");
    cluster.deploy(&[stopping_first("a", 2, 1.0, 8000)]).run(60);
    let events = cluster.deploy(&[stopping_first("a", 2, 2.0, 8000)]).run(120);
    assert_eq!(events.len(), 2, "one instance is replaced: {events:?}");
}

#[test]
fn rule_16_instances_do_not_count_on_the_same_spare_agent() {
    let mut cluster = Cluster::new(2);
    cluster.deploy(&[pb::Service { max_replicas_per_node: 1, ..stopping_first("a", 2, 1.0, 8000) }]).run(60);
    for agent in cluster.agents.clone() {
        cluster.drain(&agent);
    }
    cluster.add_agent();
    assert_eq!(least_instances(&mut cluster), 2);
}

#[test]
fn rule_4_a_successor_leaves_the_agent_of_another_slot_free() {
    // The names decide which of the empty agents a service prefers.
    for name in ('a'..='p').map(|letter| format!("a{letter}")) {
        let services =
            |cpus| [in_rack("1", stopping_first("db", 1, cpus, 0)), stopping_first(&name, 1, cpus, 0)];
        let mut cluster = Cluster::new(3);
        cluster.deploy(&services(3.0)[..1]).run(60);
        cluster.deploy(&services(3.0)).run(60);
        cluster.deploy(&services(2.5));
        assert_eq!(least_instances(&mut cluster), 2, "{name}");
    }
}

#[test]
fn rule_4_waiting_slots_do_not_take_the_room_of_an_instance_that_stops_or_crashes() {
    for mut cluster in [with_quota(3, "cpus:4"), Cluster::new(1)] {
        let services = |cpus| [service("app", "v1", 2), stopping_first("db", 1, cpus, 0)];
        cluster.deploy(&services(2.0)).run(60);
        cluster.change(StackChange::Scale("app".into(), 4)).run(60);
        assert_eq!(cluster.crash("db").run(60).len(), 1);
        assert_eq!(cluster.tasks("db").len(), 1);
        assert_eq!(cluster.deploy(&services(1.5)).run(60), ["0 -db.1 v1", "0 +db.1 v1"]);
    }
}

#[test]
fn rule_16_slots_that_wait_for_quota_occupy_no_agent() {
    let mut cluster = with_quota(1, "cpus:3");
    cluster.deploy(&[service("app", "v1", 2), stopping_first("db", 1, 1.0, 0)]).run(60);
    cluster.add_agent();
    cluster.change(StackChange::Scale("app".into(), 12)).run(60);
    cluster.drain(&cluster.agents[0].clone()).run(60);
    assert_eq!(cluster.task("db").agent, cluster.agents[1]);
}

#[test]
fn rule_4_instances_that_a_limit_stops_first_do_not_count_on_the_same_room() {
    let services = |cpus| {
        ["a", "b"].map(|name| pb::Service {
            update: None,
            max_replicas_per_node: 1,
            ..stopping_first(name, 1, cpus, 8000)
        })
    };
    let mut cluster = Cluster::new(1);
    cluster.deploy(&services(1.0)).run(60);
    cluster.deploy(&services(3.0));
    assert_eq!(least_instances(&mut cluster), 2);
}

#[test]
fn an_instance_stays_on_its_reservation_and_leaves_it_only_with_enough_quota() {
    for (limit, moves) in [("cpus:3", false), ("cpus:4", true)] {
        let mut cluster = with_quota(0, limit);
        cluster.add_agent_with("cpus(shop):2;mem:4096");
        let reserved = cluster.agents[0].clone();
        cluster.deploy(&[stopping_first("db", 1, 1.0, 0)]).run(60);
        (0..9).for_each(|_| cluster.add_agent());
        cluster.deploy(&[stopping_first("db", 1, 2.0, 0)]).run(60);
        assert_eq!(cluster.task("db").agent, reserved);
        cluster.drain(&reserved).run(60);
        assert_eq!(cluster.task("db").agent != reserved, moves);
    }
}

#[test]
fn claims_do_not_exceed_the_limit_per_agent() {
    let mut cluster = Cluster::new(1);
    cluster.deploy(&[service("a", "v1", 2)]).run(60);
    cluster.deploy(&[pb::Service { max_replicas_per_node: 1, ..service("a", "v1", 2) }]).run(60);
    cluster.crash("a.1").run(60);
    assert!(!cluster.tasks("a").is_empty());
    cluster.tasks("a").iter().for_each(|task| _ = cluster.report(task, TaskState::Failed, None));
    cluster.run(60);
    assert_eq!(cluster.tasks("a").len(), 1);
}

#[test]
fn rule_4_a_slot_keeps_its_quota_while_its_agent_is_drained() {
    let anywhere = pb::Service { max_replicas_per_node: 1, ..service("db", "v1", 2) };
    let on_first = in_rack("1", service("db", "v1", 2));
    for (db, first_agent) in
        [(anywhere, "cpus:2"), (on_first.clone(), "cpus:2"), (on_first, "cpus(shop):1;cpus:1")]
    {
        let mut cluster = with_quota(0, "cpus:4");
        cluster.add_agent_with(&format!("{first_agent};mem:4096"));
        cluster.add_agent();
        cluster.deploy(&[in_rack("2", service("app", "v1", 2)), db]).run(60);
        cluster.change(StackChange::Scale("app".into(), 4)).run(60);
        let agent = cluster.agents[0].clone();
        for task in cluster.tasks("db").iter().filter(|task| task.agent == agent) {
            cluster.report(task, TaskState::Failed, None);
        }
        cluster.drain(&agent).run(60);
        assert_eq!(cluster.waits("app"), [WaitReason::QuotaKept; 2], "{first_agent}");
    }
}

#[test]
fn rule_4_a_slot_keeps_its_quota_while_its_instance_is_unreachable() {
    let mut cluster = with_quota(2, "cpus:4");
    let db = pb::Service { max_replicas_per_node: 1, ..service("db", "v1", 2) };
    cluster.deploy(&[in_rack("2", service("app", "v1", 2)), db]).run(60);
    cluster.change(StackChange::Scale("app".into(), 4)).run(60);
    cluster.lose(&cluster.agents[0].clone());
    cluster.run(600);
    assert_eq!(cluster.waits("app"), [WaitReason::QuotaKept; 2]);
}

#[test]
fn a_slot_that_exceeds_the_whole_quota_keeps_none() {
    let mut cluster = with_quota(2, "cpus:4");
    cluster
        .deploy(&[in_rack("2", service("app", "v1", 1)), in_rack("1", stopping_first("db", 1, 3.0, 0))])
        .run(60);
    cluster.drain(&cluster.agents[0].clone()).crash("db").run(60);
    set_quota(&mut cluster, "cpus:2");
    cluster.change(StackChange::Scale("app".into(), 2)).run(60);
    assert_eq!(cluster.tasks("app").len(), 2);
}

#[test]
fn rule_4_a_slot_that_waits_for_its_agent_blocks_no_update() {
    for (limit, stop_first) in [("cpus:2", false), ("cpus:1", true)] {
        let update = Some(pb::Update { stop_first, ..Default::default() });
        let services = |program| {
            [
                in_rack("1", service("db", "v1", 1)),
                in_rack("2", pb::Service { update, ..service("web", program, 1) }),
            ]
        };
        let mut cluster = with_quota(2, "cpus:2");
        cluster.deploy(&services("v1")).run(60);
        cluster.drain(&cluster.agents[0].clone()).crash("db").run(60);
        set_quota(&mut cluster, limit);
        cluster.deploy(&services("v2")).run(60);
        assert_eq!(cluster.programs(""), ["v2"]);
    }
}

#[test]
fn rule_4_a_slot_that_has_lost_its_room_does_not_take_that_of_another() {
    let services = |program| [service("app", "v1", 2), with_volume(service("db", program, 1))];
    let mut cluster = with_quota(3, "cpus:3");
    cluster.deploy(&services("v1")).run(60);
    set_quota(&mut cluster, "cpus:2");
    cluster.crash("app.1").run(60);
    assert_eq!(cluster.deploy(&services("v2")).run(60), ["0 -db.1 v1", "0 +db.1 v2"]);
}

#[test]
fn the_claim_returns_to_the_instance_that_outlives_its_successor() {
    let mut cluster = Cluster::with(&[in_rack("1", service("db", "v1", 1))]);
    cluster.deploy(&[in_rack("2", service("db", "crash", 1))]).run(120);
    let claims = cluster.stack().services["db"].slots.values().map(|slot| slot.claim.clone());
    assert_eq!(Vec::from_iter(claims), [Some(cluster.agents[0].clone())]);
}

#[test]
fn a_service_with_constraints_chooses_its_agent_first() {
    for name in ('a'..='p').map(|letter| format!("a{letter}")) {
        let mut cluster = Cluster::new(3);
        cluster
            .deploy(&[stopping_first(&name, 1, 3.0, 0), in_rack("1", stopping_first("db", 1, 3.0, 0))])
            .run(60);
        assert_eq!(cluster.tasks("").len(), 2, "{name}");
    }
}

#[test]
fn the_plan_warns_if_another_stack_waits_for_what_an_instance_releases() {
    for (limit, cpus, warning) in [
        ("cpus:9", 1.0, None),
        ("cpus:9", 2.0, Some("resources")),
        ("cpus:9", 5.0, None),
        ("cpus:3", 1.0, Some("quota")),
    ] {
        let mut cluster = with_quota(1, limit);
        cluster.deploy(&[stopping_first("db", 1, 3.0, 0)]).run(60);
        create(&mut cluster, "blog", &[stopping_first("site", 1, cpus, 0)]);
        let before = cluster.stack().clone();
        cluster.deploy(&[stopping_first("db", 1, 2.5, 0)]);
        let notes = plan(Some(&before), cluster.simulation.clone(), SHOP).services.remove(0).notes;
        let waits_for = notes.iter().find_map(|note| note.split_once("waits for ")?.1.split(',').next());
        assert_eq!(waits_for, warning, "{limit}, {cpus}");
    }
}

#[test]
fn rule_4_the_claim_follows_a_volume_to_its_new_agent() {
    let services = |rack| {
        [with_volume(stopping_first("db", 1, 3.0, 0)), in_rack(rack, stopping_first("web", 1, 3.0, 0))]
    };
    let mut cluster = Cluster::new(2);
    cluster.deploy(&services("2")).run(60);
    cluster.change(StackChange::AssignVolume("data".into(), cluster.agents[1].clone())).run(60);
    cluster.deploy(&services("1")).run(60);
    assert_eq!([cluster.task("web").agent, cluster.task("db").agent], cluster.agents[..]);
}

#[test]
fn rule_4_a_job_leaves_the_room_on_the_new_agent_of_a_volume_free() {
    let report = pb::Service {
        job: Some(pb::Job { schedule: "@yearly".into(), ..Default::default() }),
        update: None,
        shutdown_delay_ms: None,
        ..stopping_first("report", 1, 3.0, 0)
    };
    let mut cluster = Cluster::new(1);
    cluster.deploy(&[with_volume(stopping_first("db", 1, 3.0, 8000)), report]).run(60);
    cluster.add_agent();
    cluster.change(StackChange::AssignVolume("data".into(), cluster.agents[1].clone())).run(1);
    cluster.change(StackChange::RunJob("report".into())).run(60);
    assert_eq!([cluster.task("report").agent, cluster.task("db").agent], cluster.agents[..]);
}

#[test]
fn rule_4_a_new_volume_stops_no_instance_whose_successor_has_no_room() {
    let (db, web) = (with_volume(stopping_first("db", 1, 3.0, 0)), stopping_first("web", 1, 3.0, 0));
    let mut cluster = Cluster::new(2);
    cluster.deploy(&[db.clone(), web.clone()]).run(60);
    cluster.deploy(&[db, with_volume(web)]);
    assert_eq!(least_instances(&mut cluster), 2);
}

#[test]
fn rule_4_a_new_volume_of_two_services_stops_only_the_one_that_has_room_beside_it() {
    for delay_ms in [0, 8000] {
        let services = ["a", "b"].map(|name| stopping_first(name, 1, 3.0, delay_ms));
        let mut cluster = Cluster::new(2);
        cluster.deploy(&services).run(60);
        cluster.deploy(&services.map(with_volume));
        assert_eq!(least_instances(&mut cluster), 2, "{delay_ms}");
    }
}

#[test]
fn rule_4_a_volume_that_moves_does_not_take_the_room_of_an_instance_that_restarts() {
    let web = |cpus| in_rack("2", stopping_first("web", 1, cpus, 0));
    let db = with_volume(stopping_first("db", 1, 3.0, 8000));
    let mut cluster = Cluster::new(2);
    cluster.deploy(&[db.clone(), web(3.0)]).run(60);
    cluster.change(StackChange::AssignVolume("data".into(), cluster.agents[1].clone())).run(1);
    cluster.deploy(&[db, web(2.5)]).run(60);
    assert_eq!([cluster.tasks("web").len(), cluster.tasks("db").len()], [1, 0]);
}

#[test]
fn rule_4_a_new_volume_keeps_its_agent_until_the_first_successor_has_started() {
    let mut cluster = Cluster::new(2);
    cluster.deploy(&[stopping_first("b", 1, 3.0, 8000), stopping_first("a", 1, 3.0, 0)]).run(60);
    let b = with_volume(stopping_first("b", 1, 3.0, 8000));
    cluster.deploy(&[b.clone(), stopping_first("a", 1, 3.0, 0)]).run(1);
    cluster.deploy(&[b, with_volume(stopping_first("a", 1, 3.0, 0))]);
    assert_eq!(least_instances(&mut cluster), 2);
}

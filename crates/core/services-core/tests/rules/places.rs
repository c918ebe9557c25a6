//! A slot holds its resources through crashes and updates.

use mesarch_proto::{mesos::v1, stack as pb};
use mesarch_services_core::{plan, reserve_memory_limit};
use mesarch_state::{
    Command, Outcome,
    command::{MarkAgentGone, ReactivateAgent, RecordUpdates, SetQuota, StackChange, StatusUpdate},
    model::stack::{Location, SlotId, WaitReason},
};
use mesarch_types::{Quantities, Quota, Reason, Scalar, Source, TaskState, UpdateUuid};
use prost::Message;

use crate::{agents::in_rack, cluster::*, network::create};

/// A service whose instances may all stop at once. Each needs `cpus`, and takes `delay_ms` to stop.
fn stopping_first(name: &str, replicas: u32, cpus: f64, delay_ms: u64) -> pb::Service {
    let update =
        Some(pb::Update { stop_first: Some(true), parallelism: Some(replicas), ..Default::default() });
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
    cluster.apply(Command::SetQuota(SetQuota { quotas: vec![quota], force: true, must_exist: None }));
}

/// Returns the least number of instances that the stack has in the next two minutes, at the end of any
/// second.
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
fn rule_11_a_slot_keeps_its_quota_through_the_loss_and_the_return_of_its_agent() {
    let cpus = |cluster: &Cluster| cluster.state().consumed(SHOP).unwrap().get("cpus").to_f64();
    let mut cluster = with_quota(2, "cpus:4");
    cluster.deploy(&[stopping_first("web", 1, 3.0, 0)]).run(60);
    let agent = cluster.task("web.1").agent;

    cluster.silence(&agent, false).run(4);
    assert_eq!(cpus(&cluster), 3.0, "other work must not take the quota first");
    assert_eq!(cluster.run(2), ["1 +web.1 v1"]);
    assert_eq!(cpus(&cluster), 3.0);

    let mut lost = cluster.clone();
    lost.lose(&agent);
    assert_eq!(cpus(&lost), 3.0);

    cluster.attach(&agent, cluster.inventory(&agent));
    assert_eq!(cpus(&cluster), 6.0, "both instances run");
    assert_eq!(cluster.run(60).len(), 1, "the surplus is retired");
    assert_eq!(cpus(&cluster), 3.0);
}

/// A service whose instances take five minutes to stop.
fn stopping_slowly(replicas: u32) -> pb::Service {
    let update =
        Some(pb::Update { stop_first: Some(false), parallelism: Some(replicas), ..Default::default() });
    pb::Service { update, shutdown_delay_ms: Some(300_000), ..service("web", "v1", replicas) }
}

#[test]
fn a_new_slot_does_not_get_the_quota_of_an_instance_that_is_stopping() {
    let mut cluster = with_quota(3, "cpus:4");
    cluster.deploy(&[stopping_slowly(3)]).run(60);
    cluster.change(StackChange::Scale("web".into(), 0)).run(5);

    cluster.change(StackChange::Scale("web".into(), 3)).run(60);
    assert_eq!(cluster.tasks("web").len(), 4);
    assert_eq!(cluster.state().consumed(SHOP).unwrap().get("cpus").to_f64(), 4.0);

    cluster.run(300);
    assert_eq!((cluster.tasks("web").len(), cluster.waits("web")), (3, Vec::new()));
}

#[test]
fn a_rollout_does_not_spend_the_quota_of_an_instance_that_has_outlived_its_slot() {
    let with_cpus = |replicas, cpus| pb::Service {
        task: stopping_first("web", 1, cpus, 0).task,
        ..stopping_slowly(replicas)
    };
    let mut cluster = with_quota(3, "cpus:5");
    cluster.deploy(&[with_cpus(1, 4.0)]).run(60);
    cluster.deploy(&[with_cpus(1, 1.0)]).run(30);
    cluster.change(StackChange::Scale("web".into(), 0)).run(5);

    cluster.deploy(&[with_cpus(2, 3.0)]).run(30);
    assert_eq!(cluster.tasks("web").len(), 2, "no instance starts beside the two that are stopping");
}

#[test]
fn a_rollout_keeps_no_quota_beyond_the_limit() {
    let mut cluster = with_quota(3, "cpus:1");
    cluster.deploy(&[in_rack("1", stopping_slowly(1))]).run(60);
    cluster.deploy(&[in_rack("2", stopping_slowly(1))]).run(30);
    let moved = cluster.tasks("web").into_iter().find(|task| task.agent != cluster.agents[0]).unwrap();

    let update = pb::Service { task: service("web", "v2", 2).task, ..stopping_slowly(2) };
    cluster.deploy(&[in_rack("2", update)]).run(1);
    cluster.report(&moved, TaskState::Failed, None).run(400);
    assert_eq!(cluster.programs("web"), ["v2"]);
}

#[test]
fn an_agent_of_version_0_1_gets_no_instance_with_a_working_directory() {
    let mut web = service("web", "v1", 1);
    mesarch_mesos_api::job::set_workdir(web.task.as_mut().unwrap(), "/srv".to_owned());

    let mut cluster = Cluster::new(1);
    assert_eq!(cluster.deploy(&[web]).run(30), [""; 0]);
    assert_eq!(cluster.waits("web"), [WaitReason::Constraints]);
}

#[test]
fn at_level_1_a_lost_instance_is_replaced_at_the_limit_and_no_step_has_newer_fields() {
    let cpus = |cluster: &Cluster| cluster.state().consumed(SHOP).unwrap().get("cpus");
    let mut cluster = Cluster::at_level_1(2);
    set_quota(&mut cluster, "cpus:4");
    cluster.deploy(&[stopping_first("web", 1, 3.0, 8000)]).run(60);
    let agent = cluster.task("web.1").agent;
    cluster.silence(&agent, false).run(4);
    cluster.simulation.now.0 += 2000;

    for _ in 0..10 {
        cluster.simulation.step(SHOP);
        let framework = cluster.state().framework(&cluster.stack().framework).unwrap();
        assert!(framework.service_demands.is_empty());
        assert!(
            framework.demands().all(|slot| slot.demand.ports.is_empty() && slot.demand.granted.is_empty())
        );
        assert!(cluster.stack().services["web"].slots.values().all(|slot| !slot.is_displaced()));
        assert!(cluster.state().tasks().all(|task| task.launched_at.is_none()));
    }
    assert_eq!((cluster.state().tasks().count(), cpus(&cluster)), (2, Scalar::from_units(3)));

    // The slot's own account replaces the mark on the silent agent.
    cluster.raise_level();
    assert_eq!(cpus(&cluster), Scalar::from_units(3));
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
fn an_instance_stays_on_its_reservation_and_leaves_it_in_a_drain_without_more_quota() {
    let mut cluster = with_quota(0, "cpus:3");
    cluster.add_agent_with("cpus(shop):2;mem:4096");
    let reserved = cluster.agents[0].clone();
    cluster.deploy(&[stopping_first("db", 1, 1.0, 0)]).run(60);
    for _ in 0..9 {
        cluster.add_agent();
    }
    cluster.deploy(&[stopping_first("db", 1, 2.0, 0)]).run(60);
    assert_eq!(cluster.task("db").agent, reserved);

    cluster.drain(&reserved).run(60);
    assert_ne!(cluster.task("db").agent, reserved);
}

#[test]
fn places_do_not_exceed_the_limit_per_agent() {
    let mut cluster = Cluster::new(1);
    cluster.deploy(&[service("a", "v1", 2)]).run(60);
    cluster.deploy(&[pb::Service { max_replicas_per_node: 1, ..service("a", "v1", 2) }]).run(60);
    cluster.crash("a.1").run(60);
    assert!(!cluster.tasks("a").is_empty());
    for task in &cluster.tasks("a") {
        cluster.report(task, TaskState::Failed, None);
    }
    cluster.run(60);
    assert_eq!(cluster.tasks("a").len(), 1);
}

#[test]
fn rule_4_a_slot_that_waits_for_its_agent_blocks_no_update() {
    for (limit, stop_first) in [("cpus:3", false), ("cpus:1", true)] {
        let update = Some(pb::Update { stop_first: Some(stop_first), ..Default::default() });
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
fn the_place_returns_to_the_instance_that_outlives_its_successor() {
    let mut cluster = Cluster::with(&[in_rack("1", service("db", "v1", 1))]);
    cluster.deploy(&[in_rack("2", service("db", "crash", 1))]).run(120);
    let places =
        cluster.stack().services["db"].slots.values().map(|slot| Some(slot.place.as_ref()?.agent.clone()));
    assert_eq!(places.collect::<Vec<_>>(), [Some(cluster.agents[0].clone())]);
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
fn rule_4_the_place_follows_a_volume_to_its_new_agent() {
    let services = |rack| {
        [with_volume(stopping_first("db", 1, 3.0, 0)), in_rack(rack, stopping_first("web", 1, 3.0, 0))]
    };
    let mut cluster = Cluster::new(2);
    cluster.deploy(&services("2")).run(60);
    cluster
        .change(StackChange::AssignVolume("data".into(), Location::Local(cluster.agents[1].clone())))
        .run(60);
    cluster.deploy(&services("1")).run(60);
    assert_eq!([cluster.task("web").agent, cluster.task("db").agent], cluster.agents[..]);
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
    cluster
        .change(StackChange::AssignVolume("data".into(), Location::Local(cluster.agents[1].clone())))
        .run(1);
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

fn free_cpus(cluster: &Cluster) -> Vec<i64> {
    let free = |id| cluster.state().agent(id).map_or(Scalar(0), |agent| agent.available().size_of("cpus"));
    cluster.agents.iter().map(|id| free(id).0 / 1000).collect()
}

#[test]
fn rule_4_another_stack_never_gets_the_place_of_a_database() {
    let db = |program| [with_volume(service("db", program, 1))];
    let mut cluster = Cluster::new(1);
    cluster.deploy(&db("v1")).run(60);
    create(&mut cluster, "blog", &[service("site", "v1", 4)]);
    let assert_kept = |cluster: &mut Cluster| {
        for _ in 0..5 {
            cluster.simulation.step("blog");
        }
        let tasks = cluster.state().tasks().filter(|task| task.spec.id.as_str().starts_with("blog"));
        assert_eq!((tasks.count(), free_cpus(cluster)), (3, vec![0]));
    };
    assert_kept(cluster.crash("db"));
    assert_eq!(cluster.run(60), ["1 +db.1 v1"]);

    cluster.deploy(&db("v2"));
    while cluster.task("db").kill.is_none() {
        cluster.simulation.step(SHOP);
    }
    assert_kept(cluster.report(&cluster.task("db"), TaskState::Killed, None));
    assert_eq!(cluster.run(60), ["0 +db.1 v2"]);
}

#[test]
fn rule_4_a_database_keeps_its_place_through_a_drain_and_a_long_reboot() {
    let mut cluster = Cluster::new(1);
    let agent = cluster.agents[0].clone();
    cluster.deploy(&[with_volume(service("db", "v1", 1)), service("web", "v1", 1)]).run(60);
    cluster.drain(&agent).run(700);
    assert_eq!((cluster.tasks("").len(), free_cpus(&cluster)), (0, vec![3]));
    cluster.apply(Command::ReactivateAgent(ReactivateAgent { agent: agent.clone() }));
    cluster.run(60);

    cluster.lose(&agent);
    cluster.run(60);
    cluster.attach(&agent, Default::default());
    assert_eq!(free_cpus(&cluster), [3]);
    assert_eq!(cluster.run(60).len(), 2);
}

#[test]
fn rule_4_a_rollback_finds_the_room_that_a_smaller_successor_has_left() {
    let mut cluster = Cluster::new(1);
    cluster.deploy(&[stopping_first("db", 1, 3.0, 0)]).run(60);
    cluster.deploy(&[stopping_first("db", 1, 1.0, 0)]).run(9);
    assert_eq!(free_cpus(&cluster), [1]);
    cluster.run(1);
    assert_eq!(free_cpus(&cluster), [3]);
}

#[test]
fn rule_4_completed_and_removed_slots_hold_nothing() {
    let once = script(service("once", "exit", 1));
    let report = job("report", "crash", pb::Job::default());
    let mut cluster = Cluster::new(1);
    cluster.deploy(&[once, report, service("web", "crash", 1)]).run(60);
    assert_eq!(free_cpus(&cluster), [3]);
    cluster.change(StackChange::Scale("web".into(), 0));
    assert_eq!(free_cpus(&cluster), [4]);
}

#[test]
fn rule_9_a_slot_keeps_its_agent_and_port_until_the_third_failure() {
    let web = pb::Service { ports: vec![pb::Port::default()], ..service("web", "v1", 1) };
    for (web, may_move) in [(web.clone(), true), (with_volume(web), false)] {
        let mut cluster = Cluster::with(&[web]);
        let address = |cluster: &Cluster| {
            let instance = cluster.stack().services["web"].instances.values().next().unwrap();
            (instance.agent.clone(), instance.ports.clone())
        };
        let first = address(&cluster);
        for _ in 0..2 {
            cluster.crash("web").run(60);
            assert_eq!(address(&cluster), first);
        }
        cluster.crash("web").run(60);
        assert_ne!(address(&cluster), first);
        assert_eq!(cluster.task("web").agent != first.0, may_move);
    }
}

#[test]
fn rule_21_a_waiting_slot_names_what_it_lacks() {
    let one = || service("web", "v1", 1);
    let on_port = pb::Service { ports: vec![pb::Port { host: 5051, ..Default::default() }], ..one() };
    for (service, expected) in [
        (stopping_first("web", 1, 9.0, 0), "cpus: needs 9, the most free is 4 (3 agents)"),
        (stopping_first("web", 1, 3.0, 0), "quota: an instance needs 3 cpus, and shop has 2 left"),
        (on_port, "port 5051: in use (3 agents)"),
        (in_rack("9", one()), "constraint rack == 9: no agent matches (3 agents)"),
    ] {
        let mut cluster = with_quota(3, "cpus:2");
        cluster.deploy(&[service]).run(60);
        let text = mesarch_services_core::explain(
            cluster.state(),
            &cluster.simulation.conditions,
            cluster.stack(),
            "web",
            SlotId { run: 0, number: 1 },
        );
        assert!(text.as_ref().unwrap().starts_with(expected), "{text:?}");
    }
}

#[test]
fn a_plan_says_why_an_update_does_not_fit_into_the_quota() {
    let web = |version, stop_first| {
        let update = Some(pb::Update { stop_first: Some(stop_first), ..Default::default() });
        let mut web = pb::Service { update, ..service("web", version, 2) };
        let task = web.task.as_mut().unwrap();
        task.limits.insert("mem".to_owned(), v1::value::Scalar { value: 256.0 });
        reserve_memory_limit(task);
        web
    };
    for stop_first in [false, true] {
        let mut cluster = with_quota(3, "mem:600");
        cluster.deploy(&[web("v1", stop_first)]).run(60);
        let before = cluster.stack().clone();
        cluster.deploy(&[web("v2", stop_first)]);
        let plan = plan(Some(&before), cluster.simulation.clone(), SHOP).services.remove(0);
        assert!(plan.details.concat().contains("reserves its limit of 256 MB"), "{plan:?}");
        assert_eq!(plan.obstacles.is_empty(), stop_first, "{plan:?}");
        assert_eq!(plan.obstacles.concat().contains("`order: stop-first`"), !stop_first, "{plan:?}");
    }
}

#[test]
fn a_plan_warns_of_a_limit_that_only_a_later_quota_sets() {
    for (limit, remedy) in [(f64::INFINITY, Some("limits.memory")), (256.0, Some("again")), (128.0, None)] {
        let mut db = service("db", "v1", 1);
        db.task.as_mut().unwrap().limits.insert("mem".to_owned(), v1::value::Scalar { value: limit });
        let mut cluster = Cluster::with(&[db]);
        let before = cluster.stack().clone();
        assert!(plan(Some(&before), cluster.simulation.clone(), SHOP).warnings.is_empty());

        set_quota(&mut cluster, "mem:600");
        let text = plan(Some(&before), cluster.simulation.clone(), SHOP).warnings.concat();
        assert_eq!(text.contains("reservation of 128 MB"), remedy.is_some(), "{text}");
        assert!(text.contains(remedy.unwrap_or_default()), "{text}");
    }
}

#[test]
fn an_instance_without_memory_names_the_quota_that_has_limited_it() {
    for (quota, is_named) in [("mem:600", true), ("cpus:2", false)] {
        let mut cluster = with_quota(1, quota);
        cluster.deploy(&[service("db", "v1", 1)]).run(60);

        let task = cluster.task("db");
        let update = StatusUpdate {
            framework: task.framework.clone(),
            task: task.spec.id.clone(),
            launch: task.launch,
            status: v1::TaskStatus::default().encode_to_vec().into(),
            state: TaskState::Failed,
            latest: TaskState::Failed,
            uuid: UpdateUuid([7; 16]),
            source: Source::Executor,
            reason: Some(Reason::ContainerLimitationMemory),
        };
        cluster.apply(Command::RecordUpdates(RecordUpdates { agent: task.agent, updates: vec![update] }));
        let message = &cluster.stack().events.last().unwrap().message;
        assert_eq!(message.contains("the quota limits the memory"), is_named, "{message}");
    }
}

#[test]
fn a_vacant_place_on_an_agent_that_is_gone_keeps_its_quota() {
    let mut cluster = with_quota(1, "cpus:1");
    cluster.deploy(&[service("web", "v1", 1)]).run(60);
    let agent = cluster.task("web").agent;
    let consumed = |cluster: &Cluster| cluster.state().consumed(SHOP).unwrap_or_default();
    let before = consumed(&cluster);
    assert_eq!(consumed(cluster.crash("web")), before);
    cluster.apply(Command::MarkAgentGone(MarkAgentGone::of(agent)));
    assert_eq!(consumed(&cluster), before);

    // Operators see that quota, and cannot set a lower limit by mistake.
    assert_eq!(cluster.state().consumption_in_use()[SHOP], before);
    let quota = Quota::stored(SHOP.into(), &Quantities::default(), "cpus:0.5".parse().unwrap());
    let outcome =
        cluster.apply(Command::SetQuota(SetQuota { quotas: vec![quota], force: false, must_exist: None }));
    assert!(matches!(outcome, Outcome::Denied(_)), "{outcome:?}");
}

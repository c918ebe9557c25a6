//! Placement, lost agents, drains, maintenance and restores.

use mesarch_proto::stack as pb;
use mesarch_state::{
    Command,
    command::*,
    model::{DrainState, MachineId, stack::*},
};
use mesarch_types::{AgentCondition, Millis, Quantities, Quota, TaskState, Unavailability};
use serde_json::json;

use crate::cluster::*;

fn per_agent(cluster: &Cluster, service: &str) -> Vec<usize> {
    cluster
        .agents
        .iter()
        .map(|agent| cluster.tasks(service).iter().filter(|task| task.agent == *agent).count())
        .collect()
}

pub(crate) fn in_rack(rack: &str, service: pb::Service) -> pb::Service {
    let constraint =
        json!({"selector": {"attribute_name": "rack"}, "predicate": {"text_equals": {"value": rack}}});
    pb::Service { constraints: vec![serde_json::from_value(constraint).unwrap()], ..service }
}

#[test]
fn rule_17_an_agent_with_gpus_is_used_last() {
    let array = pb::Service { replicas: Some(5), ..job("web", "v1", pb::Job::default()) };
    // For a service, the spread comes first.
    for (work, expected) in [(service("web", "v1", 5), 2), (array, 1)] {
        let mut cluster = Cluster::new(1);
        cluster.add_agent_with("cpus:4;mem:4096;gpus:1");
        cluster.deploy(&[work]).run(60);

        let tasks = cluster.tasks("web");
        let beside_gpus = tasks.iter().filter(|task| task.agent == cluster.agents[1]);
        assert_eq!((tasks.len(), beside_gpus.count()), (5, expected));
    }
}

#[test]
fn a_program_that_cannot_be_started_is_tried_on_each_agent_in_turn() {
    let mut cluster = Cluster::new(6);
    cluster.deploy(&[service("web", "mute", 1)]).run(60);

    let mut tried = Vec::new();
    for _ in 0..6 {
        let agent = cluster.task("web").agent;
        assert!(!tried.contains(&agent), "{agent} is among {tried:?}");
        tried.push(agent);
        cluster.crash("web").run(200);
    }
    assert_eq!(cluster.task("web").agent, tried[0]);
}

#[test]
fn rule_11_an_unreachable_instance_is_replaced_and_retired_when_it_returns() {
    let mut cluster = Cluster::with(&[web("v1")]);
    let agent = cluster.task("web.1").agent;
    let inventory = cluster.lose(&agent);
    assert_eq!(cluster.run(20), ["0 +web.1 v1"]);
    cluster.deploy(&[web("v2")]).run(60);
    assert_eq!(cluster.phase("web"), Phase::Done);
    cluster.attach(&agent, inventory);
    assert_eq!(cluster.run(60), ["0 -web.1 v1"]);
}

#[test]
fn rule_11_a_pinned_or_irreplaceable_instance_is_awaited() {
    let db = service("db", "v1", 1);
    for db in [with_volume(db.clone()), pb::Service { replace_after_ms: Some(u64::MAX), ..db }] {
        let mut cluster = Cluster::with(&[db]);
        let agent = cluster.task("db").agent;
        let inventory = cluster.lose(&agent);
        assert!(cluster.run(3600).is_empty());
        assert_eq!(cluster.waits("db"), [WaitReason::Unreachable]);
        cluster.attach(&agent, inventory);
        assert!(cluster.run(60).is_empty() && cluster.stack().services["db"].ready() == 1);
    }
}

#[test]
fn the_task_of_a_removed_service_is_killed_when_it_returns() {
    let mut cluster = Cluster::with(&[service("db", "v1", 1)]);
    let agent = cluster.task("db").agent;
    let inventory = cluster.lose(&agent);
    cluster.deploy(&[web("v1")]).run(60);
    cluster.attach(&agent, inventory);
    assert_eq!(cluster.run(0), ["0 -db.1 v1"]);
}

#[test]
fn rule_12_a_volume_keeps_its_users_on_one_agent_until_it_is_assigned() {
    let services = [sharing(with_volume(service("a", "v1", 2))), with_volume(service("b", "v1", 1))];
    let mut cluster = Cluster::with(&services);
    assert!(per_agent(&cluster, "").contains(&3));
    let other = per_agent(&cluster, "").iter().position(|count| *count == 0).unwrap();
    cluster
        .change(StackChange::AssignVolume("data".into(), Location::Local(cluster.agents[other].clone())))
        .run(60);
    assert_eq!(per_agent(&cluster, "")[other], 3);
    cluster.change(StackChange::Remove).run(0);
    cluster.deploy(&services).run(0);
    assert_eq!(per_agent(&cluster, "")[other], 3);
}

#[test]
fn rule_16_a_drain_moves_services_lets_runs_finish_and_stops_bound_instances_last() {
    let mut cluster = Cluster::new(1);
    let one = |name| service(name, "v1", 1);
    cluster
        .deploy(&[
            one("web"),
            with_volume(one("db")),
            global(one("log")),
            job("report", "v1", pb::Job::default()),
        ])
        .run(60);
    cluster.add_agent();
    assert_eq!(cluster.run(60), ["0 +log.2 v1"]);
    let agent = cluster.agents[0].clone();
    assert_eq!(cluster.drain(&agent).run(60), ["0 +web.1 v1", "0 -web.1 v1"]);
    assert_eq!(
        cluster.report(&cluster.task("report"), TaskState::Finished, None).run(60),
        ["0 -db.1 v1", "0 -log.1 v1"]
    );
    assert_eq!(
        cluster.state().agent(&agent).unwrap().administration.drain.unwrap().state,
        DrainState::Drained
    );
    assert_eq!(cluster.waits("db"), [WaitReason::Volume]);
    cluster.apply(Command::ReactivateAgent(ReactivateAgent { agent }));
    assert_eq!(cluster.run(60), ["0 +db.1 v1", "0 +log.1 v1"]);
}

#[test]
fn rule_16_the_deadline_kills_the_rest_even_in_a_paused_stack() {
    for change in [StackChange::Resume, StackChange::Pause(Pause::User)] {
        let mut cluster = Cluster::new(1);
        let agent = cluster.agents[0].clone();
        cluster.deploy(&[pb::Service { shutdown_delay_ms: Some(9000), ..service("web", "v1", 1) }]).run(60);
        cluster.change(change).drain(&agent).run(60);
        let mut taken_back = cluster.clone();
        assert_eq!(cluster.run(900), ["540 -web.1 v1"]);
        taken_back.apply(Command::ReactivateAgent(ReactivateAgent { agent }));
        assert!(taken_back.run(900).is_empty());
    }
}

/// Plans a window without an end for the first `hosts` machines.
fn schedule_maintenance(cluster: &mut Cluster, hosts: u8, in_seconds: i64) -> &mut Cluster {
    let machines = (0..hosts)
        .map(|number| MachineId { hostname: format!("node{number}").into(), ip: "".into() })
        .collect();
    let unavailability = Unavailability {
        start_ns: (cluster.simulation.wall.0 as i64 + in_seconds * 1000) * 1_000_000,
        duration_ns: None,
    };
    cluster.apply(Command::SetSchedule(SetSchedule { windows: vec![Window { machines, unavailability }] }));
    cluster
}

#[test]
fn instances_leave_ten_minutes_before_maintenance_unless_all_machines_go_down() {
    for (hosts, expected) in [(1, &["3000 +web.1 v1", "3000 -web.1 v1"][..]), (2, &[])] {
        let mut cluster = Cluster::new(1);
        cluster.deploy(&[service("web", "v1", 1)]).run(60);
        cluster.add_agent();
        assert_eq!(schedule_maintenance(&mut cluster, hosts, 3600).run(4000), expected);
    }
}

#[test]
fn rule_17_instances_spread_and_an_idle_stack_wants_nothing() {
    let mut cluster = Cluster::with(&[web("v1")]);
    cluster.deploy(&[web("v2")]).run(60);
    cluster.crash("web.2").run(60);
    assert_eq!(per_agent(&cluster, "web"), [1, 1, 1]);
    assert_eq!(cluster.simulation.step(SHOP), Default::default());
    assert!(!cluster.state().frameworks().any(|framework| framework.wants(&SHOP.into())));
    let by_rack = Cluster::with(&[pb::Service { spread: vec!["rack".into()], ..service("web", "v1", 8) }]);
    assert_eq!(per_agent(&by_rack, "web"), [4, 2, 2]);
}

#[test]
fn rule_17_a_slot_waits_two_seconds_for_its_best_agent() {
    let mut cluster = Cluster::with(&[service("web", "v1", 2)]);
    cluster.change(StackChange::Scale("web".into(), 3));
    for (waited, launches) in [(0, 0), (1999, 0), (1, 1)] {
        cluster.simulation.now = cluster.simulation.now.saturating_add(Millis(waited));
        cluster.next_step().map(|step| cluster.apply(Command::StepStack(step)));
        let (task, state) = (cluster.task("web.1"), cluster.state());
        let (agent, framework) =
            (state.agent(&task.agent).unwrap(), state.framework(&task.framework).unwrap());
        assert_eq!(framework.spec.rules.constraints[&task.role].groups().len(), 1 + 2 * launches);
        let item = OfferItem {
            framework: task.framework,
            role: task.role,
            agent: task.agent,
            resources: agent.available().clone(),
            framework_version: framework.version,
            agent_version: agent.version,
        };
        cluster
            .apply(Command::IssueOffers(IssueOffers { policy: state.policy_version(), items: vec![item] }));
        let step = cluster.next_step().unwrap();
        assert_eq!((step.launches.len(), step.declines.len()), (launches, 1 - launches));
        cluster.apply(Command::StepStack(step));
    }
}

#[test]
fn a_new_constraint_moves_instances_and_an_impossible_one_rolls_back() {
    let mut cluster = Cluster::with(&[web("v1")]);
    assert_eq!(cluster.deploy(&[in_rack("1", web("v1"))]).run(60).len(), 4);
    assert_eq!((per_agent(&cluster, "web"), cluster.phase("web")), (vec![3, 0, 0], Phase::Done));
    let stop_first = pb::Service {
        update: Some(pb::Update { stop_first: Some(true), ..Default::default() }),
        ..web("v1")
    };
    assert!(cluster.deploy(&[in_rack("9", stop_first)]).run(700).is_empty());
    assert_eq!(cluster.phase("web"), Phase::RolledBack);
}

#[test]
fn a_global_service_keeps_the_instance_of_an_agent_that_returns() {
    let mut cluster = Cluster::with(&[in_rack("2", global(web("v1")))]);
    assert_eq!(per_agent(&cluster, "web"), [0, 1, 1]);
    let agent = cluster.agents[1].clone();
    let inventory = cluster.lose(&agent);
    cluster.add_agent();
    assert_eq!(cluster.run(60), ["0 +web.3 v1"]);
    cluster.attach(&agent, inventory);
    assert!(cluster.run(60).is_empty());
    assert_eq!(cluster.stack().services["web"].desired(), 3);
}

#[test]
fn rule_21_an_empty_slot_names_its_reason() {
    let one = || service("web", "v1", 1);
    for (agents, service, reason) in [
        (0, one(), WaitReason::NoAgent),
        (1, in_rack("2", one()), WaitReason::Constraints),
        (1, service("web", "v1", 5), WaitReason::Resources),
        (
            1,
            pb::Service { ports: vec![pb::Port { host: 5051, ..Default::default() }], ..one() },
            WaitReason::Ports,
        ),
        (2, pb::Service { max_replicas_per_node: 1, ..web("v1") }, WaitReason::LimitPerAgent),
    ] {
        let mut cluster = Cluster::new(agents);
        cluster.deploy(&[service]).run(60);
        let index = cluster.simulation.index;
        cluster.run(60);
        assert_eq!((cluster.waits("web"), cluster.simulation.index), (vec![reason], index));
    }
}

#[test]
fn a_quota_limits_instances_and_their_memory_even_if_it_is_newer_than_the_revision() {
    let mut cluster = Cluster::with(&[service("web", "v1", 1)]);
    let quota = Quota::stored(SHOP.into(), &Quantities::default(), "mem:300".parse().unwrap());
    // Only the first limit needs force.
    for (force, is_refused) in [(false, true), (true, false), (false, false)] {
        let outcome = cluster.apply(Command::SetQuota(SetQuota {
            quotas: vec![quota.clone()],
            force,
            must_exist: None,
        }));
        assert_eq!(format!("{outcome:?}").contains("shop/web"), is_refused, "{outcome:?}");
    }
    cluster.change(StackChange::Scale("web".into(), 3)).run(5);
    assert_eq!(cluster.waits("web"), [WaitReason::Quota]);
    assert_eq!(
        cluster.tasks("web").iter().map(|task| info(task).limits["mem"].value).collect::<Vec<_>>(),
        [f64::INFINITY, 128.0]
    );
}

/// Restores `backup`, and attaches the agents with what they run in `present`.
pub(crate) fn restore(backup: Cluster, present: &Cluster) -> Cluster {
    let mut restored = restore_without_agents(backup, present);
    for agent in &present.agents {
        restored.attach(agent, present.inventory(agent));
    }
    restored
}

pub(crate) fn restore_without_agents(mut backup: Cluster, present: &Cluster) -> Cluster {
    backup.simulation.state.forget_streams();
    backup.simulation.state.drop_outdated_requests();
    (backup.simulation.index, backup.simulation.wall) =
        (present.simulation.index + 100, present.simulation.wall);
    backup.begin_term(2);
    backup
}

#[test]
fn rule_19_a_restore_pauses_and_then_unknown_instances_are_replaced() {
    let mut present = Cluster::new(3);
    let without_stack = present.clone();
    present.deploy(&[service("web", "v1", 1)]).run(60);
    let with_v1 = present.clone();
    let newest = [service("web", "v2", 1), with_volume(service("db", "v1", 1))];
    present.deploy(&newest).run(60);
    for backup in [without_stack, with_v1.clone()] {
        let mut cluster = restore(backup, &present);
        cluster.simulation.now = cluster.simulation.now.saturating_add(Millis::from_secs(15));
        assert!(cluster.run(600).is_empty());
        assert_eq!(
            cluster.deploy(&newest).run(60),
            ["0 -db.1 v1", "0 +web.1 v2", "0 +db.1 v1", "10 -web.1 v2"]
        );
        assert_eq!([cluster.phase("web"), cluster.phase("db")], [Phase::Done; 2]);
    }
    let mut resumed = restore(with_v1, &present);
    resumed.run(15);
    let plan =
        mesarch_services_core::plan(None, resumed.change(StackChange::Resume).simulation.clone(), SHOP);
    assert!(plan.services.iter().any(|service| service.name == "db" && service.stops == 1));
    resumed.run(120);
    assert_eq!(resumed.programs(""), ["v1"]);
}

#[test]
fn a_restore_keeps_an_end_that_the_backup_knows() {
    let mut backup = Cluster::with(&[service("web", "v1", 1)]);
    let agent = backup.state().tasks().next().unwrap().agent.clone();
    let mut inventory = backup.inventory(&agent);
    inventory.tasks[0].state = TaskState::Failed;
    backup.attach(&agent, inventory.clone());

    let mut cluster = restore_without_agents(backup.clone(), &backup);
    inventory.newest = inventory.tasks.remove(0).launch;
    cluster.attach(&agent, inventory);
    let framework = cluster.state().framework(&cluster.stack().framework).unwrap();
    assert_eq!(framework.completed.iter().map(|task| task.state).collect::<Vec<_>>(), [TaskState::Failed]);
}

#[test]
fn rule_19_an_unknown_instance_makes_room_for_its_successor() {
    let mut present = Cluster::new(1);
    let backup = present.clone();
    present.deploy(&[service("web", "v1", 4)]).run(60);
    let mut cluster = restore(backup, &present);
    assert_eq!(cluster.deploy(&[service("web", "v2", 4)]).run(60).len(), 8);
    assert_eq!(cluster.programs("web"), ["v2"; 4]);
}

#[test]
fn rule_13_a_restore_repeats_no_scheduled_run() {
    let mut present =
        Cluster::with(&[job("report", "exit", pb::Job { schedule: "@hourly".into(), ..Default::default() })]);
    let backup = present.clone();
    assert_eq!(present.run(3600).len(), 1);
    assert_eq!(restore(backup, &present).change(StackChange::Resume).run(3600), ["3540 +report.0 exit"]);
}

#[test]
fn rule_3_a_constraint_that_no_agent_matches_does_not_stop_a_global_service() {
    let mut cluster = Cluster::with(&[global(web("v1"))]);
    assert!(cluster.deploy(&[in_rack("9", global(web("v1")))]).run(700).is_empty());
    assert_eq!(cluster.phase("web"), Phase::RolledBack);
}

#[test]
fn rule_8_an_old_revision_keeps_its_constraints() {
    let mut cluster = Cluster::with(&[in_rack("1", web("v1"))]);
    let slow =
        pb::Service { update: Some(pb::Update { delay_ms: 30_000, ..Default::default() }), ..web("v2") };
    assert_eq!(cluster.deploy(&[in_rack("2", slow)]).run(20), ["0 +web.1 v2", "10 -web.1 v1"]);
    cluster.crash("web.3").run(5);
    assert_eq!(per_agent(&cluster, "web.3"), [1, 0, 0]);
}

#[test]
fn rule_12_a_removal_waits_for_an_unreachable_instance_with_a_volume() {
    let mut cluster = Cluster::with(&[with_volume(service("db", "v1", 1))]);
    let agent = cluster.task("db").agent;
    cluster.lose(&agent);
    cluster.change(StackChange::Remove).run(60);
    assert_eq!(cluster.waits("db"), [WaitReason::Unreachable]);
    cluster.apply(Command::MarkAgentGone(MarkAgentGone::of(agent)));
    cluster.run(0);
    assert!(cluster.state().stack(SHOP).is_none());
}

#[test]
fn rule_16_a_drain_shortens_the_grace_period_of_an_instance_that_is_being_killed() {
    let mut cluster = Cluster::with(&[web("v1")]);
    cluster.change(StackChange::Remove);
    while cluster.simulation.step(SHOP).1 {}
    let agent = cluster.task("web").agent;
    cluster.apply(Command::DrainAgent(DrainAgent {
        agent,
        max_grace_ns: Some(1),
        mark_gone: false,
        deadline: None,
    }));
    assert!(cluster.task("web").kill.unwrap().policy.is_some());
}

#[test]
fn rule_19_a_run_that_has_ended_since_the_backup_is_not_repeated() {
    let mut present =
        Cluster::with(&[job("report", "slow", pb::Job { max_attempts: Some(2), ..Default::default() })]);
    let backup = present.clone();
    present.report(&present.task("report"), TaskState::Finished, None).run(1);
    assert!(restore(backup, &present).change(StackChange::Resume).run(60).is_empty());
}

#[test]
fn rule_9_agents_that_cannot_start_a_service_trap_neither_its_slot_nor_its_new_volume() {
    for (service, good) in [service("web", "mute", 3), with_volume(service("web", "mute", 1))]
        .into_iter()
        .flat_map(|service| [(service.clone(), 0), (service, 1)])
    {
        let mut cluster = Cluster::with(std::slice::from_ref(&service));
        for _ in 0..12 {
            for task in cluster.tasks("web") {
                let state =
                    if task.agent == cluster.agents[good] { TaskState::Running } else { TaskState::Dropped };
                cluster.report(&task, state, Some(true));
            }
            cluster.run(60);
        }
        assert_eq!(per_agent(&cluster, "web")[good], service.replicas() as usize);
        cluster.crash("web").run(60);
        assert_eq!(cluster.crash("web").state().volume(&"data".into()).is_some(), service.replicas() == 1);
    }
}

#[test]
fn rule_3_a_successor_on_a_disconnected_agent_is_not_stable() {
    let mut cluster = Cluster::with(&[in_rack("2", service("web", "v1", 1))]);
    cluster.deploy(&[in_rack("1", service("web", "v2", 1))]).run(5);
    let agent = cluster.agents[0].clone();
    cluster.apply(Command::DetachAgent(DetachAgent {
        agent: agent.clone(),
        link: Link::default(),
        has_left: false,
    }));
    assert!(cluster.run(60).is_empty());
    cluster.attach(&agent, cluster.inventory(&agent));
    assert_eq!(cluster.run(60), ["10 -web.1 v1"]);
}

#[test]
fn rule_10_a_slot_without_an_agent_does_not_block_other_repairs() {
    let mut cluster = Cluster::with(&[pb::Service { max_replicas_per_node: 1, ..web("v1") }]);
    cluster.apply(Command::DeactivateAgent(DeactivateAgent { agent: cluster.task("web.1").agent }));
    assert_eq!(cluster.report(&cluster.task("web.1"), TaskState::Running, Some(false)).run(60).len(), 1);
    assert_eq!(cluster.report(&cluster.task("web.2"), TaskState::Running, Some(false)).run(60).len(), 2);
}

#[test]
fn a_lower_limit_per_agent_moves_instances() {
    let mut cluster = Cluster::with(&[in_rack("1", web("v1"))]);
    assert_eq!(cluster.deploy(&[pb::Service { max_replicas_per_node: 1, ..web("v1") }]).run(60).len(), 4);
    assert_eq!((per_agent(&cluster, "web"), cluster.phase("web")), (vec![1, 1, 1], Phase::Done));
}

#[test]
fn a_removal_that_waits_does_not_block_the_users_of_other_volumes() {
    let other = |program| {
        in_docker(
            in_rack("2", service("web", program, 1)),
            json!([{"mode": "RW", "container_path": "/a", "host_path": "/a"}]),
        )
    };
    let mut cluster = Cluster::with(&[in_rack("1", with_volume(service("db", "v1", 1))), other("v1")]);
    cluster.lose(&cluster.task("db").agent);
    assert_eq!(cluster.deploy(&[other("v2")]).run(60), ["0 -web.1 v1", "0 +web.1 v2"]);
}

#[test]
fn rule_19_a_volume_can_be_assigned_during_the_pause() {
    let db = |version| [with_volume(service("db", version, 1))];
    let backup = Cluster::with(&db("v1"));
    let mut present = backup.clone();
    present.deploy(&db("v2")).run(60);
    let other = present.agents.iter().position(|agent| *agent != present.task("db").agent).unwrap();
    let mut cluster = restore(backup, &present);
    cluster.assign("data", other).change(StackChange::Resume).run(60);
    assert_eq!(cluster.task("db").agent, present.agents[other]);
}

#[test]
fn rule_19_a_run_that_waited_in_the_backup_does_not_start() {
    let mut cluster = Cluster::new(0);
    cluster.deploy(&[job("report", "exit", pb::Job::default())]).run(1);
    cluster.add_agent();
    assert!(restore(cluster.clone(), &cluster).change(StackChange::Resume).run(60).is_empty());
}

#[test]
fn rule_7_one_broken_agent_does_not_fail_an_update() {
    let mut cluster = Cluster::with(&[service("web", "v1", 9)]);
    cluster.add_agent();
    let update = Some(pb::Update { parallelism: Some(3), ..Default::default() });
    cluster.deploy(&[pb::Service { update, ..service("web", "mute", 9) }]);
    for _ in 0..20 {
        cluster.run(5);
        for task in cluster.tasks("web").iter().filter(|task| task.state == TaskState::Staging) {
            let state = if task.agent == cluster.agents[3] { TaskState::Failed } else { TaskState::Running };
            cluster.report(task, state, Some(true));
        }
    }
    assert_eq!(cluster.phase("web"), Phase::Done);
}

#[test]
fn rule_4_nothing_stops_first_for_a_successor_that_could_never_start() {
    let db = |program| with_volume(service("db", program, 1));
    let (mut cluster, mut huge) = (Cluster::with(&[db("v1")]), db("v2"));
    huge.task.as_mut().unwrap().resources[0].scalar.as_mut().unwrap().value = 64.0;
    let too_large = cluster.deploy(&[huge]).run(700);
    cluster.apply(Command::SetWhitelist(SetWhitelist { hosts: Some([].into()) }));
    assert_eq!([too_large, cluster.deploy(&[db("v2")]).run(700)], [[""; 0]; 2]);
}

#[test]
fn a_global_service_is_updated_on_a_deactivated_agent_when_that_is_reactivated() {
    let mut cluster = Cluster::with(&[global(web("v1"))]);
    let agent = cluster.task("web.1").agent;
    cluster.apply(Command::DeactivateAgent(DeactivateAgent { agent: agent.clone() }));
    assert_eq!((cluster.deploy(&[global(web("v2"))]).run(60).len(), cluster.phase("web")), (4, Phase::Done));
    cluster.apply(Command::ReactivateAgent(ReactivateAgent { agent }));
    assert_eq!(cluster.run(60), ["0 +web.1 v2", "0 -web.1 v1"]);
}

#[test]
fn a_global_update_does_not_succeed_while_all_agents_are_deactivated() {
    let mut cluster = Cluster::with(&[global(web("v1"))]);
    for agent in cluster.agents.clone() {
        cluster.apply(Command::DeactivateAgent(DeactivateAgent { agent }));
    }
    cluster.deploy(&[global(web("v2"))]).run(60);
    assert_eq!(cluster.phase("web"), Phase::Updating);
}

fn on_port(host: u32, service: pb::Service) -> pb::Service {
    let ports = vec![pb::Port { host, ..Default::default() }];
    pb::Service { ports, shutdown_delay_ms: Some(0), ..service }
}

#[test]
fn rule_4_an_agent_without_the_fixed_port_is_no_spare_agent() {
    for ports in ["31000-31009", "80-80"] {
        let mut cluster = Cluster::new(1);
        cluster.add_agent_with(&format!("cpus:4;mem:4096;ports:[{ports}]"));
        let both = |port, program| {
            [on_port(port, service("web", program, 1)), in_rack("2", on_port(80, service("db", "v1", 1)))]
        };
        cluster.deploy(&both(80, "v1")).run(60);
        assert_eq!(cluster.deploy(&both(80, "v2")).run(60), ["0 -web.1 v1", "0 +web.1 v2"]);
    }
}

#[test]
fn rule_4_nothing_stops_first_for_a_port_that_another_service_holds() {
    let both = |port| [on_port(port, service("web", "v1", 1)), on_port(80, service("db", "v1", 1))];
    let mut cluster = Cluster::new(1);
    cluster.deploy(&both(31_000)).run(60);
    assert_eq!(cluster.deploy(&both(80)).run(700), [""; 0]);
}

/// A cluster whose first agent runs the stop-first service `web`, and whose second agent is full.
fn without_room() -> Cluster {
    let update = Some(pb::Update { stop_first: Some(true), ..Default::default() });
    let mut cluster = Cluster::new(1);
    let services = [pb::Service { update, ..service("web", "v1", 1) }, in_rack("2", service("db", "v1", 4))];
    cluster.deploy(&services).run(20);
    cluster.add_agent();
    cluster.run(60);
    cluster
}

#[test]
fn rule_16_an_instance_stops_first_only_if_another_agent_has_room() {
    for is_drain in [false, true] {
        let mut cluster = without_room();
        if is_drain {
            cluster.drain(&cluster.agents[0].clone());
        } else {
            schedule_maintenance(&mut cluster, 1, 0);
        }
        assert_eq!(cluster.run(60), [""; 0]);
        cluster.change(StackChange::Scale("db".into(), 3)).run(60);
        assert_eq!(per_agent(&cluster, "web"), [0, 1]);
    }
}

#[test]
fn rule_16_a_repair_uses_a_machine_that_goes_down_if_no_other_has_room() {
    let mut cluster = without_room();
    assert_eq!(schedule_maintenance(&mut cluster, 1, 0).crash("web").run(60), ["1 +web.1 v1"]);
}

#[test]
fn rule_16_a_machine_in_the_maintenance_schedule_can_be_drained() {
    let mut cluster = Cluster::new(1);
    cluster.deploy(&[with_volume(service("db", "v1", 1))]).run(60);
    let agent = cluster.agents[0].clone();
    assert_eq!(schedule_maintenance(&mut cluster, 1, 0).drain(&agent).run(60), ["0 -db.1 v1"]);
}

#[test]
fn rule_16_a_drain_can_be_taken_back_while_an_instance_stops() {
    let mut cluster = Cluster::new(1);
    cluster.deploy(&[service("web", "hang", 1), with_volume(service("db", "v1", 1))]).run(60);
    let agent = cluster.agents[0].clone();
    cluster.drain(&agent);
    while cluster.simulation.step(SHOP).1 {}
    assert!(cluster.task("web").kill.is_some());
    cluster.apply(Command::ReactivateAgent(ReactivateAgent { agent }));
    assert_eq!(cluster.run(60), ["0 +web.1 hang"]);
}

#[test]
fn rule_7_a_rollback_does_not_wait_for_a_slot_that_the_update_has_not_changed() {
    let limited = |program| [pb::Service { max_replicas_per_node: 1, ..web(program) }];
    let mut cluster = Cluster::with(&limited("v1"));
    cluster.lose(&cluster.task("web.1").agent);
    assert!(cluster.deploy(&limited("v2")).run(601).is_empty());
    assert_eq!(cluster.phase("web"), Phase::RolledBack);
}

#[test]
fn rule_19_a_task_of_a_run_that_began_after_the_backup_is_stopped() {
    let hourly = pb::Job { schedule: "@hourly".into(), ..Default::default() };
    let mut present = Cluster::with(&[pb::Service { replicas: Some(2), ..job("report", "slow", hourly) }]);
    let backup = present.clone();
    present.change(StackChange::RunJob("report".into())).run(5);
    present.report(&present.task("report.1"), TaskState::Finished, None);
    let mut cluster = restore(backup, &present);
    assert!(cluster.run(60).is_empty());
    assert_eq!(cluster.change(StackChange::Resume).run(0), ["0 -report.0 slow"]);
}

#[test]
fn rule_4_a_global_instance_with_a_volume_waits_for_the_earlier_one_on_its_agent() {
    let log = pb::Service { shutdown_delay_ms: Some(8000), ..global(with_volume(service("log", "v1", 1))) };
    let mut cluster = Cluster::with(&[log]);
    let agent = cluster.task("log.1").agent;
    cluster.drain(&agent).run(2);
    cluster.apply(Command::ReactivateAgent(ReactivateAgent { agent }));
    assert_eq!(cluster.run(60), ["6 -log.1 v1", "6 +log.4 v1"]);
}

#[test]
fn rule_12_volumes_that_a_service_needs_together_get_one_agent() {
    let mounting = |names: &[&str], service| {
        let volume = |name: &&str| {
            let source = json!({"type": "DOCKER_VOLUME", "docker_volume": {"name": name}});
            json!({"mode": "RW", "container_path": format!("/{name}"), "source": source})
        };
        in_docker(service, names.iter().map(volume).collect())
    };
    let yearly = |name| job(name, "exit", pb::Job { schedule: "@yearly".into(), ..Default::default() });
    for rack in ["1", "2"] {
        let mut cluster = Cluster::with(&[
            mounting(&["a"], service("app", "v1", 1)),
            mounting(&["a", "b"], yearly("backup")),
            mounting(&["b", "c"], yearly("copy")),
            mounting(&["c"], in_rack(rack, service("db", "v1", 1))),
        ]);
        assert_eq!(cluster.task("app").agent, cluster.task("db").agent);
        let other = cluster.agents.iter().find(|agent| **agent != cluster.task("db").agent).unwrap().clone();
        cluster.change(StackChange::AssignVolume("b".into(), Location::Local(other)));
        cluster.change(StackChange::RunJob("backup".into())).run(1);
        assert!(cluster.waits("backup")[0].to_string().contains("different agents"));
    }
}

#[test]
fn rule_4_nothing_stops_first_on_an_agent_that_is_full() {
    let db = |program| [with_volume(service("db", program, 1))];
    let mut cluster = Cluster::with(&db("v1"));
    let agent = cluster.task("db").agent;
    cluster.set_condition(&agent, AgentCondition::WorkDiskFull);
    assert_eq!(cluster.deploy(&db("v2")).run(60), [""; 0]);
    assert_eq!(cluster.waits("db"), [WaitReason::Full]);
    assert_eq!(cluster.run(700), [""; 0]);
}

#[test]
fn rule_4_nothing_stops_first_for_a_successor_that_lacks_free_resources_or_quota() {
    let db = |cpus| {
        let mut db = with_volume(service("db", "v1", 1));
        db.task.as_mut().unwrap().resources[0].scalar.as_mut().unwrap().value = cpus;
        [db, service("web", "v1", 1)]
    };
    for (limit, too_large) in [("cpus:9", 4.0), ("cpus:3", 3.0)] {
        let mut cluster = Cluster::new(1);
        let quota = Quota::stored(SHOP.into(), &Quantities::default(), limit.parse().unwrap());
        cluster.apply(Command::SetQuota(SetQuota { quotas: vec![quota], force: true, must_exist: None }));
        cluster.deploy(&db(1.0)).run(60);
        assert_eq!(cluster.deploy(&db(too_large)).run(700), [""; 0]);
        assert_eq!(cluster.deploy(&db(too_large - 1.0)).run(60), ["0 -db.1 v1", "0 +db.1 v1"]);
    }
}

#[test]
fn global_instances_and_runs_wait_for_an_agent_that_is_full() {
    let mut cluster = Cluster::new(3);
    let agent = cluster.agents[0].clone();
    cluster.set_condition(&agent, AgentCondition::WorkDiskFull);
    let services = [global(service("log", "v1", 1)), global(job("clean", "exit", pb::Job::default()))];
    cluster.deploy(&services).run(60);
    assert_eq!([cluster.waits("log"), cluster.waits("clean")], [[WaitReason::Full]; 2]);
    cluster.simulation.conditions.clear();
    assert_eq!(cluster.run(60).len(), 2);
}

#[test]
fn constraints_select_the_id_and_the_platform_of_an_agent() {
    let empty = Cluster::new(3);
    for (name, value, expected) in [
        ("node.id", empty.agents[1].as_str(), [0, 1, 0]),
        ("node.platform.os", "linux", [1; 3]),
        ("node.platform.os", "windows", [0; 3]),
        ("node.platform.arch", "x86_64", [1; 3]),
        ("node.platform.arch", "aarch64", [0; 3]),
    ] {
        let constraint =
            json!({"selector": {"attribute_name": name}, "predicate": {"text_equals": {"value": value}}});
        let constraints = vec![serde_json::from_value(constraint).unwrap()];
        let mut cluster = empty.clone();
        cluster.deploy(&[global(pb::Service { constraints, ..web("v1") })]).run(5);
        assert_eq!(per_agent(&cluster, "web"), expected, "{name} == {value}");
    }
}

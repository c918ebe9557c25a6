//! Stacks that borrow idle resources, and stacks that take them back.

use mesarch_proto::{mesos::v1::TaskStatus, stack as pb};
use mesarch_services_core::{compile, explain, framework_spec, plan_for, ready_instances};
use mesarch_state::{
    Command, Outcome, Viewer,
    command::{IssueOffers, OfferItem, RecordUpdates, SecurityChange, SetQuota, StackChange, StatusUpdate},
    model::{
        Task,
        stack::{Phase, Revision, SlotId, WaitReason},
    },
};
use mesarch_types::{Quantities, Quota, Reason, Source, TaskState, UpdateUuid, acl::Permissions};
use prost::Message;

use crate::{cluster::*, network::create};

/// Creates a preemptible stack of the team `shop`, and launches its instances.
fn borrow(cluster: &mut Cluster, name: &str, service: pb::Service) {
    let services = compile(&[service], |_, _| Ok(())).unwrap();
    let change = StackChange::Create {
        framework: framework_spec(name, &"shop/preemptible".into(), "nobody"),
        revision: Revision { services, ..Revision::default() },
        is_detached_run: false,
    };
    let outcome = cluster.apply(Command::ChangeStack(cluster.command(name, change)));
    assert!(matches!(outcome, Outcome::StackChanged(_)), "{outcome:?}");

    while cluster.simulation.step(name).1 {}
}

fn batch(tasks: u32) -> pb::Service {
    pb::Service { replicas: Some(tasks), ..job("work", "v1", pb::Job::default()) }
}

fn set_limit(cluster: &mut Cluster, limit: &str) {
    let quota = Quota::stored(SHOP.into(), &Quantities::default(), limit.parse().unwrap());
    cluster.apply(Command::SetQuota(SetQuota { quotas: vec![quota], force: true, must_exist: None }));
}

fn victims(cluster: &Cluster) -> Vec<Task> {
    cluster.state().tasks().filter(|task| task.is_victim()).cloned().collect()
}

fn end_victims(cluster: &mut Cluster) {
    for task in victims(cluster) {
        let update = StatusUpdate {
            framework: task.framework.clone(),
            task: task.spec.id.clone(),
            launch: task.launch,
            status: TaskStatus::default().encode_to_vec().into(),
            state: TaskState::Gone,
            latest: TaskState::Gone,
            uuid: UpdateUuid([7; 16]),
            source: Source::Agent,
            reason: Some(Reason::ContainerPreempted),
        };
        cluster.apply(Command::RecordUpdates(RecordUpdates { agent: task.agent, updates: vec![update] }));
    }
}

#[test]
fn a_borrower_gets_what_is_idle_and_unreserved_whatever_the_quota_is() {
    let mut cluster = Cluster::new(0);
    cluster.add_agent_with("cpus:3;cpus(shop):1;mem:4096");
    set_limit(&mut cluster, "cpus:1");

    borrow(&mut cluster, SHOP, service("web", "v1", 4));
    cluster.run(60);
    assert_eq!(cluster.tasks("web").len(), 3);
    assert_eq!(cluster.waits("web"), [WaitReason::Resources]);

    let slot = SlotId { run: 0, number: 4 };
    let text =
        explain(cluster.state(), &cluster.simulation.conditions, cluster.stack(), "web", slot).unwrap();
    assert!(text.contains("the most free is 0") && text.contains("preemptible work waits"), "{text}");
}

#[test]
fn a_preempted_instance_counts_for_nothing_and_runs_again_after_any_wait() {
    for work in [service("work", "v1", 1), batch(1)] {
        let mut cluster = Cluster::new(1);
        borrow(&mut cluster, SHOP, work);
        cluster.run(1);

        create(&mut cluster, "rival", &[service("web", "v1", 4)]);
        end_victims(&mut cluster);
        assert!(cluster.run(1200).is_empty());
        assert_eq!(cluster.phase("work"), Phase::Updating);
        let slot = cluster.stack().services["work"].slots.values().next().unwrap();
        assert_eq!((slot.attempts, slot.failures), (0, 0));

        cluster.add_agent();
        assert_eq!(cluster.run(0).len(), 1);
    }
}

#[test]
fn a_victim_uses_no_attempt_if_its_last_update_is_late_or_lost() {
    for is_lost in [false, true] {
        let mut cluster = Cluster::new(1);
        borrow(&mut cluster, SHOP, batch(1));
        cluster.run(1);
        create(&mut cluster, "rival", &[service("web", "v1", 4)]);

        let task = cluster.task("work");
        let repeated = StatusUpdate {
            framework: task.framework.clone(),
            task: task.spec.id.clone(),
            launch: task.launch,
            status: TaskStatus::default().encode_to_vec().into(),
            state: TaskState::Running,
            latest: TaskState::Gone,
            uuid: task.acknowledged.unwrap(),
            source: Source::Agent,
            reason: None,
        };
        cluster.apply(Command::RecordUpdates(RecordUpdates {
            agent: task.agent.clone(),
            updates: vec![repeated],
        }));
        if is_lost {
            cluster.lose(&task.agent);
        } else {
            end_victims(&mut cluster);
        }

        let job = &cluster.stack().services["work"];
        assert!(job.instances.is_empty());
        assert_eq!(job.slots.values().next().unwrap().attempts, 0);
    }
}

#[test]
fn a_victim_is_not_ready_from_the_launch_that_preempts_it() {
    let mut cluster = Cluster::new(1);
    borrow(&mut cluster, SHOP, pb::Service { ports: vec![pb::Port::default()], ..service("work", "v1", 1) });
    cluster.run(60);
    assert_eq!(ready_instances(cluster.state(), cluster.stack(), "work").count(), 1);

    create(&mut cluster, "rival", &[service("web", "v1", 4)]);
    assert_eq!(cluster.task("work").state, TaskState::Running);
    assert_eq!(cluster.stack().services["work"].ready(), 0);
    assert_eq!(ready_instances(cluster.state(), cluster.stack(), "work").count(), 0);
}

#[test]
fn a_victim_that_reaches_its_time_limit_while_it_stops_uses_no_attempt() {
    let mut cluster = Cluster::new(1);
    borrow(&mut cluster, SHOP, job("work", "v1", pb::Job { timeout_ms: Some(60_000), ..pb::Job::default() }));
    cluster.run(50);
    create(&mut cluster, "rival", &[service("web", "v1", 4)]);

    cluster.simulation.now.0 += 20_000;
    while cluster.simulation.step(SHOP).1 {}
    assert!(
        cluster.stack().services["work"].instances.values().any(|instance| instance.retirement.is_some())
    );

    end_victims(&mut cluster);
    assert_eq!(cluster.stack().services["work"].slots.values().next().unwrap().attempts, 0);
}

#[test]
fn a_gang_uses_no_attempt_if_its_tasks_crash_before_the_victim_has_ended() {
    let mut cluster = Cluster::new(1);
    let gang = pb::Job { gang: true, ..pb::Job::default() };
    borrow(&mut cluster, SHOP, pb::Service { job: Some(gang), ..batch(4) });
    cluster.run(1);

    create(&mut cluster, "rival", &[service("web", "v1", 1)]);
    for task in cluster.tasks("work").iter().filter(|task| !task.is_victim()) {
        cluster.report(task, TaskState::Failed, None);
    }
    end_victims(&mut cluster);
    assert!(cluster.run(60).is_empty());

    cluster.add_agent();
    assert_eq!(cluster.run(0).len(), 4);
}

#[test]
fn the_rollout_of_a_borrower_that_fits_on_no_agent_fails() {
    let mut cluster = Cluster::new(0);
    cluster.add_agent_with("cpus:0.5;cpus(shop):4;mem:4096");
    borrow(&mut cluster, SHOP, web("v1"));
    cluster.run(1200);
    assert_eq!(cluster.phase("web"), Phase::Failed);
}

#[test]
fn a_stack_declines_an_offer_that_would_preempt_and_waits_for_an_idle_agent() {
    for regular in [service("work", "v1", 1), batch(4)] {
        let mut cluster = Cluster::new(1);
        borrow(&mut cluster, "batch", batch(4));
        cluster.deploy(&[regular]);
        while cluster.state().offers().next().is_none() {
            assert!(cluster.simulation.step(SHOP).1);
        }

        cluster.add_agent();
        assert!(!cluster.run(60).is_empty());
        assert!(victims(&cluster).is_empty());
    }
}

#[test]
fn a_job_that_has_waited_for_quota_prefers_an_idle_agent_too() {
    let mut cluster = Cluster::new(1);
    borrow(&mut cluster, "batch", batch(4));
    cluster.add_agent();
    set_limit(&mut cluster, "cpus:0.5");
    cluster.deploy(&[batch(1)]).run(60);
    assert_eq!(cluster.waits("work"), [WaitReason::Quota]);

    set_limit(&mut cluster, "cpus:4");
    let framework = cluster.state().framework(&cluster.stack().framework).unwrap();
    let lent = cluster.state().agent(&cluster.agents[0]).unwrap();
    let item = OfferItem {
        framework: framework.id.clone(),
        role: SHOP.into(),
        agent: lent.id.clone(),
        resources: lent.available().clone(),
        framework_version: framework.version,
        agent_version: lent.version,
    };
    let policy = cluster.state().policy_version();
    cluster.apply(Command::IssueOffers(IssueOffers { policy, items: vec![item] }));
    assert_eq!(cluster.state().offers().count(), 1);

    cluster.run(60);
    assert_eq!(cluster.task("work").agent, cluster.agents[1]);
}

#[test]
fn a_service_preempts_to_keep_its_replicas_apart() {
    let mut cluster = Cluster::new(1);
    borrow(&mut cluster, "batch", batch(4));
    cluster.add_agent();
    cluster.deploy(&[service("web", "v1", 2)]).run(60);
    assert_ne!(cluster.task("web.1").agent, cluster.task("web.2").agent);
}

#[test]
fn a_dynamic_port_preempts_nothing_while_another_is_idle() {
    let with_port = pb::Service { ports: vec![pb::Port::default()], ..service("web", "v1", 1) };
    let mut cluster = Cluster::new(0);
    cluster.add_agent_with("cpus:4;mem:4096;ports:[31000-31001]");
    borrow(&mut cluster, "batch", with_port.clone());

    cluster.deploy(&[with_port]).run(60);
    assert_eq!(cluster.state().tasks().count(), 2);
    assert!(victims(&cluster).is_empty());
}

#[test]
fn a_service_that_loses_its_agent_in_a_cluster_full_of_borrowers_is_launched_after_10_seconds() {
    let mut cluster = Cluster::with(&[service("web", "v1", 1)]);
    borrow(&mut cluster, "batch", batch(11));
    assert_eq!(cluster.state().tasks().count(), 12);

    let lost = cluster.task("web").agent;
    assert_eq!(cluster.silence(&lost, false).run(60), ["5 +web.1 v1"]);
    assert_eq!(victims(&cluster).len(), 1);
}

#[test]
fn a_plan_names_the_victims_that_its_caller_may_see_and_counts_the_others() {
    let mut cluster = Cluster::new(1);
    borrow(&mut cluster, "batch", batch(3));
    cluster.deploy(&[web("v1")]);
    let warnings = |permissions: &Permissions| {
        plan_for(Viewer(permissions), None, cluster.simulation.clone(), SHOP).warnings
    };

    assert_eq!(warnings(&Permissions::default()), ["would preempt 2 tasks that you may not see"]);
    let text = warnings(&Permissions::all()).concat();
    assert_eq!(text.matches("batch_work.").count(), 2, "{text}");
}

#[test]
fn a_team_that_loses_its_permission_keeps_only_its_regular_instances() {
    let permit = |may_borrow| Command::Secure(SecurityChange::SetBorrowing(SHOP.into(), may_borrow));
    let mut cluster = Cluster::new(1);
    cluster.apply(Command::Secure(SecurityChange::AddTeam { name: SHOP.into(), unix_user: None }));
    cluster.apply(permit(true));
    create(&mut cluster, "regular", &[web("v1")]);
    borrow(&mut cluster, SHOP, service("work", "v1", 1));
    cluster.run(60);

    cluster.apply(permit(false));
    assert!(cluster.run(60).is_empty());
    assert_eq!(cluster.waits("work"), [WaitReason::NoPermission]);
    assert_eq!(cluster.state().tasks().filter(|task| task.kill.is_none()).count(), 3);

    cluster.apply(permit(true));
    assert_eq!(cluster.run(0), ["0 +work.1 v1"]);
}

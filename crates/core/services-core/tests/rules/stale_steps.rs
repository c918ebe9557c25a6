//! The checks of the state machine, for steps and changes that were decided on an older state.

use mesarch_proto::stack as pb;
use mesarch_services_core::framework_spec;
use mesarch_state::{
    Command, Outcome,
    command::*,
    model::stack::*,
    outcome::{CommandRejection, StackError},
};
use mesarch_types::{Epoch, TaskState};
use serde_json::json;

use crate::cluster::*;

fn assert_refused(cluster: &Cluster, step: StepStack, reason: &'static str) {
    let mut copy = cluster.clone();
    assert_eq!(copy.apply(Command::StepStack(step)), Outcome::Refused(CommandRejection::StaleStep(reason)));
    assert_eq!((copy.stack(), copy.state().counts()), (cluster.stack(), cluster.state().counts()));
}

fn step_with(cluster: &Cluster, service: &str, action: ServiceAction) -> StepStack {
    StepStack {
        stack: SHOP.into(),
        version: cluster.stack().version,
        actions: vec![(service.into(), action)],
        ..Default::default()
    }
}

/// Runs the scheduler until its next step has launches, and returns that step.
fn launching(cluster: &mut Cluster) -> StepStack {
    let next = |_| {
        cluster.simulation.step(SHOP);
        cluster.next_step().filter(|step| !step.launches.is_empty())
    };
    (0..10).find_map(next).unwrap()
}

#[test]
fn a_launch_is_refused_as_a_whole() {
    let mut cluster = Cluster::with(&[web("v1")]);
    let step = launching(cluster.deploy(&[web("v2")]));
    let with_second = |number| {
        let second = InstanceLaunch { slot: SlotId { run: 0, number }, ..step.launches[0].clone() };
        StepStack { launches: vec![step.launches[0].clone(), second], ..step.clone() }
    };
    assert_refused(&cluster, with_second(1), "the slot has too many instances");
    assert_refused(&cluster, with_second(2), "the service has too many instances");
    assert_refused(&cluster, StepStack { version: Epoch(1), ..step.clone() }, "the stack has changed");
    cluster.apply(Command::RescindOffers(RescindOffers {
        offers: cluster.state().offers().map(|offer| offer.id.clone()).collect(),
    }));
    assert_refused(&cluster, step, "a task does not fit into its place, the offers or the team's share");
}

#[test]
fn a_launch_is_refused_if_its_volume_has_moved_or_its_predecessor_has_returned() {
    let mut cluster = Cluster::new(2);
    let step = launching(cluster.deploy(&[with_volume(service("db", "v1", 1))]));
    let other = cluster.agents.iter().find(|agent| **agent != step.launches[0].agent).unwrap().clone();
    cluster.change(StackChange::AssignVolume("data".into(), Location::Local(other.clone())));
    assert_refused(
        &cluster,
        StepStack { version: cluster.stack().version, ..step.clone() },
        "a volume is on another agent",
    );

    cluster.run(60);
    let inventory = cluster.lose(&other);
    let step =
        launching(cluster.change(StackChange::AssignVolume(
            "data".into(),
            Location::Local(step.launches[0].agent.clone()),
        )));
    cluster.attach(&other, inventory);
    assert_refused(&cluster, step, "the slot has too many instances");
}

#[test]
fn a_launch_is_refused_if_its_anonymous_volumes_have_moved() {
    let mut cluster = Cluster::new(2);
    let step = launching(cluster.deploy(&[in_docker(service("db", "v1", 1), json!([]))]));
    let other = cluster.agents.iter().find(|agent| **agent != step.launches[0].agent).unwrap().clone();

    cluster.change(StackChange::AssignVolume(cluster.stack().slot_volume("db"), Location::Local(other)));
    let mut step = StepStack { version: cluster.stack().version, ..step };
    assert_refused(&cluster, step.clone(), "a volume is on another agent");

    step.launches[0].keeps_anonymous_volumes = false;
    assert_eq!(cluster.apply(Command::StepStack(step)), Outcome::Done);
}

#[test]
fn a_retirement_is_refused_if_another_instance_has_failed() {
    let mut cluster = Cluster::with(&[web("v1")]);
    let old = cluster.task("web.1").spec.id;
    cluster.deploy(&[web("v2")]).run(5);
    let step = step_with(&cluster, "web", ServiceAction::Retire(old.clone(), StopReason::Outdated));
    assert_eq!(cluster.clone().apply(Command::StepStack(step.clone())), Outcome::Done);
    assert_refused(
        &cluster,
        StepStack { actions: Vec::new(), kills: vec![old], ..step.clone() },
        "an instance is not retired",
    );
    cluster.report(&cluster.task("web.2"), TaskState::Running, Some(false));
    assert_refused(&cluster, step, "too few instances would stay ready");
}

/// The scheduler retires an outdated instance at once if it is not ready. It can become ready before the step
/// applies.
#[test]
fn a_retirement_is_refused_if_only_another_slot_has_a_successor() {
    let mut cluster = Cluster::with(&[global(web("v1"))]);
    let only = cluster.task("web.2").spec.id;
    assert_eq!(cluster.deploy(&[global(web("v2"))]).run(5), ["0 +web.1 v2"]);
    let step = step_with(&cluster, "web", ServiceAction::Retire(only, StopReason::Outdated));
    assert_refused(&cluster, step, "too few instances would stay ready");
}

#[test]
fn a_stop_for_a_drain_is_refused_if_the_drain_has_ended() {
    let mut cluster = Cluster::with(&[with_volume(service("db", "v1", 1))]);
    let agent = cluster.task("db").agent;
    let step = cluster.drain(&agent).next_step().unwrap();
    cluster.apply(Command::ReactivateAgent(ReactivateAgent { agent }));
    assert_refused(&cluster, step, "the drain of an agent has ended");
}

#[test]
fn a_stop_at_the_deadline_of_an_earlier_drain_is_refused() {
    let mut cluster = Cluster::with(&[service("web", "v1", 1)]);
    let task = cluster.task("web");
    cluster.drain(&task.agent);
    let step = step_with(&cluster, "web", ServiceAction::Retire(task.spec.id, StopReason::DrainDeadline));
    assert_refused(&cluster, step, "the drain of an agent has ended");
}

#[test]
fn a_restart_in_place_is_refused_if_the_agent_was_deactivated() {
    let mut cluster = Cluster::with(&[pb::Service { restart_delay_ms: Some(0), ..service("web", "v1", 1) }]);
    let agent = cluster.task("web").agent;
    let step = cluster.crash("web").next_step().unwrap();
    cluster.apply(Command::DeactivateAgent(DeactivateAgent { agent }));
    assert_refused(&cluster, step, "an agent is not active");
}

#[test]
fn a_scheduled_time_is_handled_once() {
    let cluster = Cluster::with(&[job(
        "report",
        "exit",
        pb::Job { schedule: "* * * * *".into(), ..Default::default() },
    )]);
    let time = cluster.simulation.wall;
    for action in
        [ServiceAction::StartRun(Some(time)), ServiceAction::OmitRun(time, RunState::Missed, String::new())]
    {
        assert_refused(&cluster, step_with(&cluster, "report", action), "the scheduled time was handled");
    }
}

#[test]
fn a_change_applies_once_and_only_to_the_revision_that_was_authorized() {
    let mut cluster = Cluster::with(&[job("report", "exit", pb::Job::default())]);
    let run = ChangeStack {
        idempotency_key: "key".into(),
        ..cluster.command(SHOP, StackChange::RunJob("report".into()))
    };
    for outdated in
        [ChangeStack { base: 0, ..run.clone() }, ChangeStack { framework: "other".into(), ..run.clone() }]
    {
        assert_eq!(
            cluster.apply(Command::ChangeStack(outdated)),
            Outcome::Denied(StackError::Outdated.into())
        );
    }
    let first = cluster.apply(Command::ChangeStack(run.clone()));
    assert_eq!(cluster.run(5).len(), 1);
    assert_eq!((cluster.apply(Command::ChangeStack(run)), cluster.run(5).len()), (first, 0));
}

#[test]
fn no_scheduler_takes_over_or_tears_down_a_stack() {
    let mut cluster = Cluster::with(&[web("v1")]);
    let (framework, spec) =
        (cluster.stack().framework.clone(), framework_spec("other", &SHOP.into(), "nobody"));
    let subscribe = Subscribe {
        framework: None,
        spec: spec.clone(),
        suppressed: [].into(),
        stream: "s".into(),
        resume: None,
    };
    for command in [
        Command::Subscribe(Subscribe {
            framework: Some(framework.clone()),
            spec: FrameworkSpec { principal: None, ..spec.clone() },
            ..subscribe.clone()
        }),
        Command::Subscribe(subscribe),
        Command::UpdateFramework(UpdateFramework {
            framework: framework.clone(),
            spec,
            suppressed: [].into(),
        }),
        Command::Teardown(Teardown { framework }),
    ] {
        assert_eq!(cluster.apply(command), Outcome::Refused(CommandRejection::BuiltIn));
    }
}

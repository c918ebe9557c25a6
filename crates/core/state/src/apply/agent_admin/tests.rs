//! Tests for agents that operators drain, deactivate or mark gone.

use bytes::Bytes;
use mesarch_proto::{
    mesos::v1::{self, DurationInfo, KillPolicy, TaskInfo, TaskStatus},
    wire,
};
use mesarch_types::{
    AgentId, FrameworkCapabilities, FrameworkId, Reason, TaskId, TaskState, capability::FrameworkCapability,
};
use prost::Message;

use crate::{
    Change, Command, Effect, Outcome,
    command::{
        DeactivateAgent, DrainAgent, Inventory, MarkAgentGone, ReactivateAgent, RecordUpdates, RequestKill,
    },
    model::{DrainState, OutboxItem},
    open_work,
    outcome::{CommandRejection, OfferRefusal, OperatorError},
    testing::*,
};

fn drain(agent: &AgentId) -> DrainAgent {
    DrainAgent { agent: agent.clone(), max_grace_ns: None, mark_gone: false, deadline: None }
}

fn state_of(world: &World, agent: &AgentId) -> Option<DrainState> {
    world.state.agent(agent).expect("known").administration.drain.map(|drain| drain.state)
}

/// Creates a framework with one task on one agent.
fn scene() -> (World, FrameworkId, AgentId) {
    let mut world = World::new();
    let framework = world.framework();
    let agent = world.agent(1);
    world.launch(&framework, &agent, &task("t", "cpus:1;mem:128"));
    (world, framework, agent)
}

fn kills(effects: &[Effect]) -> usize {
    effects.iter().filter(|effect| matches!(effect, Effect::KillTask { .. })).count()
}

#[test]
fn a_drain_ends_when_the_last_terminal_status_is_acknowledged() {
    let (mut world, framework, agent) = scene();
    let offer = world.offer(&framework, &agent, "cpus:1;mem:128");
    let stale = world.offer_item(&framework, &agent, "cpus:1;mem:128");
    let applied = world.apply(Command::DrainAgent(drain(&agent)));
    assert_eq!(applied.outcome, Outcome::Changed { rescinded: 1 });
    assert!(applied.changes.contains(&Change::OfferRemoved {
        offer,
        framework: framework.clone(),
        agent: agent.clone()
    }));
    assert_eq!(kills(&applied.effects), 1);
    assert_eq!(state_of(&world, &agent), Some(DrainState::Draining));

    let fresh = world.offer_item(&framework, &agent, "cpus:1;mem:128");
    for item in [stale, fresh] {
        let policy = world.state.policy_version();
        let issue = crate::command::IssueOffers { policy, items: vec![item] };
        let outcome = world.apply(Command::IssueOffers(issue)).outcome;
        assert_eq!(outcome, Outcome::Issued(vec![Err(OfferRefusal::AgentChanged)]));
    }

    world.record(&framework, "t", TaskState::Killed, 1);
    assert_eq!(state_of(&world, &agent), Some(DrainState::Draining), "nobody has acknowledged the end");
    let applied = world.acknowledge(&framework, &agent, "t", 1);
    assert!(applied.changes.contains(&Change::Agent(agent.clone())));
    assert_eq!(state_of(&world, &agent), Some(DrainState::Drained));
    assert!(!world.state.agent(&agent).expect("known").is_active());
}

#[test]
fn an_agent_without_tasks_is_drained_at_once() {
    let mut world = World::new();
    let agent = world.agent(1);
    world.apply(Command::DrainAgent(drain(&agent)));
    assert_eq!(state_of(&world, &agent), Some(DrainState::Drained));
}

#[test]
fn a_drain_continues_after_a_failover() {
    let (mut world, framework, agent) = scene();
    world.apply(Command::DrainAgent(drain(&agent)));
    world.begin_term();
    assert_eq!(kills(&open_work(&world.state)), 0, "nobody is there to be told");
    let inventory = world.inventory(&agent);
    assert_eq!(kills(&world.attach(&agent, Some(inventory)).effects), 1);
    world.record(&framework, "t", TaskState::Killed, 1);
    world.acknowledge(&framework, &agent, "t", 1);
    assert_eq!(state_of(&world, &agent), Some(DrainState::Drained));
}

#[test]
fn the_shortest_grace_period_applies_to_drained_tasks() {
    let secs = |secs: i64| secs * 1_000_000_000;
    let policy = |grace: i64| KillPolicy { grace_period: Some(DurationInfo { nanoseconds: secs(grace) }) };
    let check = |own: Option<i64>, max: Option<u64>, expect: Option<i64>| {
        let mut world = World::new();
        let framework = world.framework();
        let agent = world.agent(1);
        let info = TaskInfo { kill_policy: own.map(policy), ..TaskInfo::default() };
        let spec =
            crate::command::TaskSpec { info: info.encode_to_vec().into(), ..task("t", "cpus:1;mem:128") };
        world.launch(&framework, &agent, &spec);
        let max_grace_ns = max.map(|max| max * 1_000_000_000);
        world.apply(Command::DrainAgent(DrainAgent { max_grace_ns, ..drain(&agent) }));
        let found = |world: &World| {
            let kill = world.state.task(&framework, &TaskId::from("t")).expect("known").kill.clone();
            let policy = kill.expect("to be ended").policy?;
            Some(KillPolicy::decode(policy).expect("ours").grace_period.expect("given").nanoseconds)
        };
        assert_eq!(found(&world), expect.map(secs), "own {own:?}, at most {max:?}");
        let asked = RequestKill {
            framework: framework.clone(),
            task: TaskId::from("t"),
            agent: None,
            policy: Some(policy(7).encode_to_vec().into()),
        };
        world.apply(Command::RequestKill(asked));
        assert_eq!(found(&world), Some(secs(max.map_or(7, |max| 7.min(max as i64)))));
    };
    check(None, None, None);
    check(Some(30), None, None);
    check(None, Some(5), Some(5));
    check(Some(30), Some(5), Some(5));
    check(Some(2), Some(5), Some(2));
    check(Some(2), Some(0), Some(0));
}

/// Returns the final state and reason that the framework receives if a drained agent reports a killed task.
fn told_end(mark_gone: bool, aware: bool) -> (TaskState, Option<i32>) {
    let mut world = World::new();
    let framework = world.framework_with(|subscribe| {
        subscribe.spec.capabilities = if aware {
            FrameworkCapabilities::NONE.with(FrameworkCapability::PartitionAware)
        } else {
            FrameworkCapabilities::NONE
        };
    });
    let agent = world.agent(1);
    world.launch(&framework, &agent, &task("t", "cpus:1;mem:128"));
    world.apply(Command::DrainAgent(DrainAgent { mark_gone, ..drain(&agent) }));
    let mut updates = world.status(&framework, "t", TaskState::Killed, 1).updates;
    let status = TaskStatus { state: TaskState::Killed as i32, ..TaskStatus::default() };
    updates[0].status = status.encode_to_vec().into();
    world.apply(Command::RecordUpdates(RecordUpdates { agent: agent.clone(), updates }));
    let known = world.state.task(&framework, &TaskId::from("t")).expect("not acknowledged");
    let report = known.pending().expect("not acknowledged").clone();
    assert_eq!(report.reason, Some(Reason::AgentDraining));
    let status = TaskStatus::decode(report.status.clone()).expect("ours");
    assert_eq!((status.state, known.state), (report.state as i32, report.state));
    world.acknowledge(&framework, &agent, "t", 1);
    assert_eq!(world.state.gone_agent(&agent).is_some(), mark_gone);
    (report.state, status.reason)
}

#[test]
fn the_terminal_status_of_a_drained_task_has_the_reason() {
    let draining = Some(v1::task_status::Reason::AgentDraining as i32);
    assert_eq!(told_end(false, true), (TaskState::Killed, draining));
    assert_eq!(told_end(true, true), (TaskState::GoneByOperator, draining));
    assert_eq!(told_end(true, false), (TaskState::Killed, draining));
}

#[test]
fn tasks_that_return_to_a_draining_agent_are_killed() {
    let (mut world, framework, agent) = scene();
    world.record(&framework, "t", TaskState::Running, 1);
    let inventory = world.inventory(&agent);
    world.give_up(&agent);
    assert_eq!(world.apply(Command::DrainAgent(drain(&agent))).outcome, Outcome::Changed { rescinded: 0 });
    let away = world.state.unreachable_agent(&agent).expect("away").agent.administration;
    assert!(away.is_draining());
    let applied = world.attach(&agent, Some(inventory));
    assert_eq!(kills(&applied.effects), 1);
    assert_eq!(state_of(&world, &agent), Some(DrainState::Draining));

    world.give_up(&agent);
    world.attach(&agent, Some(Inventory::default()));
    assert_eq!(state_of(&world, &agent), Some(DrainState::Drained), "it came back with nothing");
}

#[test]
fn an_agent_cannot_be_reactivated_while_it_drains() {
    let (mut world, framework, agent) = scene();
    let reactivate = || Command::ReactivateAgent(ReactivateAgent { agent: agent.clone() });
    let not = Outcome::Denied(OperatorError::NotDeactivated(agent.clone()));
    assert_eq!(world.apply(reactivate()).outcome, not);
    world.offer(&framework, &agent, "cpus:1;mem:128");
    let deactivate = Command::DeactivateAgent(DeactivateAgent { agent: agent.clone() });
    assert_eq!(world.apply(deactivate.clone()).outcome, Outcome::Changed { rescinded: 1 });
    assert!(!world.state.agent(&agent).expect("known").view().active);
    assert_eq!(world.apply(reactivate()).outcome, Outcome::Changed { rescinded: 0 });
    assert!(world.state.agent(&agent).expect("known").view().active);

    world.apply(Command::DrainAgent(drain(&agent)));
    let draining = Outcome::Denied(OperatorError::Draining(agent.clone()));
    assert_eq!(world.apply(reactivate()).outcome, draining);
    world.apply(deactivate);
    assert_eq!(state_of(&world, &agent), Some(DrainState::Draining), "a drain is a deactivation and more");
    world.record(&framework, "t", TaskState::Killed, 1);
    world.acknowledge(&framework, &agent, "t", 1);
    assert_eq!(world.apply(reactivate()).outcome, Outcome::Changed { rescinded: 0 });
    world.offer(&framework, &agent, "cpus:1;mem:128");
}

#[test]
fn deactivation_survives_absence_and_failover() {
    let mut world = World::new();
    let agent = world.agent(1);
    world.apply(Command::DeactivateAgent(DeactivateAgent { agent: agent.clone() }));
    world.detach(&agent);
    world.attach(&agent, None);
    world.begin_term();
    world.give_up(&agent);
    world.attach(&agent, Some(Inventory::default()));
    let known = world.state.agent(&agent).expect("known");
    assert!(known.is_present() && known.administration.deactivated && !known.is_active());
}

#[test]
fn tasks_of_a_gone_agent_are_gone_and_the_agent_cannot_return() {
    for (aware, expect, reason) in [
        (true, TaskState::GoneByOperator, Reason::AgentRemovedByOperator),
        (false, TaskState::Lost, Reason::AgentRemoved),
    ] {
        let mut world = World::new();
        let framework = world.framework_with(|subscribe| {
            if !aware {
                subscribe.spec.capabilities = FrameworkCapabilities::NONE;
            }
        });
        let agent = world.agent(1);
        world.launch(&framework, &agent, &task_with_executor("t", "e"));
        let offer = world.offer(&framework, &agent, "cpus:1;mem:128");
        let gone = Command::MarkAgentGone(MarkAgentGone::of(agent.clone()));
        let applied = world.apply(gone.clone());
        assert_eq!(applied.outcome, Outcome::Done);
        assert!(applied.changes.contains(&Change::AgentRemoved(agent.clone())));
        let news = world.news(&framework);
        assert_eq!((news[0].state, news[0].reason), (expect, Some(reason)));
        let outbox: Vec<_> =
            world.state.framework(&framework).expect("known").outbox.values().cloned().collect();
        assert!(outbox.iter().any(|item| **item == OutboxItem::Rescind(offer.clone())));
        assert!(outbox.iter().any(|item| matches!(&**item, OutboxItem::Failure { .. })));
        assert_eq!(world.state.executors().count(), 0);
        assert_eq!(world.apply(gone).outcome, Outcome::Done, "once more");
        let back = world.attach(&agent, Some(Inventory::default()));
        assert_eq!(back.outcome, Outcome::Refused(CommandRejection::AgentGone));
    }
}

#[test]
fn an_unreachable_agent_can_be_declared_gone() {
    let (mut world, framework, agent) = scene();
    world.give_up(&agent);
    world.apply(Command::MarkAgentGone(MarkAgentGone::of(agent.clone())));
    let delivered_updates = world.delivered_updates(&framework);
    assert_eq!(delivered_updates.last(), Some(&("t".to_owned(), TaskState::GoneByOperator)));
    assert!(world.state.unreachable_agent(&agent).is_none());
    assert!(world.state.known_state(&framework, &TaskId::from("t")).is_none());
    assert_eq!(world.attach(&agent, None).outcome, Outcome::Refused(CommandRejection::AgentGone));
}

#[test]
fn a_pending_terminal_status_is_sent_before_the_agent_is_gone() {
    let (mut world, framework, agent) = scene();
    world.record(&framework, "t", TaskState::Finished, 1);
    world.apply(Command::MarkAgentGone(MarkAgentGone::of(agent)));
    assert_eq!(world.delivered_updates(&framework), [("t".to_owned(), TaskState::Finished)]);
}

#[test]
fn agent_commands_need_a_known_agent() {
    let mut world = World::new();
    let nope = AgentId::from("nope");
    let commands = [
        Command::DrainAgent(drain(&nope)),
        Command::DeactivateAgent(DeactivateAgent { agent: nope.clone() }),
        Command::ReactivateAgent(ReactivateAgent { agent: nope.clone() }),
        Command::MarkAgentGone(MarkAgentGone::of(nope.clone())),
    ];
    for command in commands {
        let unknown = Outcome::Denied(OperatorError::UnknownAgent(nope.clone()));
        assert_eq!(world.apply(command).outcome, unknown);
    }
}

/// Masters of different versions must store the same bytes.
#[test]
fn a_drain_keeps_status_fields_that_this_version_does_not_know() {
    let (mut world, framework, agent) = scene();
    world.apply(Command::DrainAgent(drain(&agent)));
    let mut updates = world.status(&framework, "t", TaskState::Killed, 1).updates;
    let status = TaskStatus::default().encode_to_vec();
    let later = wire::with(&status, 1000, wire::Value::Bytes(b"later"));
    updates[0].status = later.expect("a message").into();
    world.apply(Command::RecordUpdates(RecordUpdates { agent, updates }));
    let known = world.state.task(&framework, &TaskId::from("t")).expect("not acknowledged");
    assert!(known.pending().expect("not acknowledged").status.ends_with(b"later"));
}

#[test]
fn an_undecodable_status_is_kept_unchanged() {
    let (mut world, framework, agent) = scene();
    world.apply(Command::DrainAgent(drain(&agent)));
    let mut updates = world.status(&framework, "t", TaskState::Killed, 1).updates;
    updates[0].status = Bytes::from_static(b"\xff");
    world.apply(Command::RecordUpdates(RecordUpdates { agent, updates }));
    let known = world.state.task(&framework, &TaskId::from("t")).expect("not acknowledged");
    assert_eq!(known.pending().expect("not acknowledged").status, Bytes::from_static(b"\xff"));
}

#[test]
fn marking_an_expected_agent_gone_ends_its_tasks() {
    let (mut world, framework, agent) = scene();
    world.begin_term();
    world.apply(Command::MarkAgentGone(MarkAgentGone::of(agent.clone())));
    assert_eq!(world.delivered_updates(&framework), [("t".to_owned(), TaskState::GoneByOperator)]);
    assert!(world.state.agent(&agent).is_none());
    assert_eq!(world.attach(&agent, None).outcome, Outcome::Refused(CommandRejection::AgentGone));
}

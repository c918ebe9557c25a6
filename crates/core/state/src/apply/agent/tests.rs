//! Tests for agents that are detached or become unreachable.

use mesarch_types::{AgentId, FrameworkId, Reason, TaskId, TaskState};

use crate::{
    Change, Command, Effect, Outcome,
    command::{DetachAgent, MarkUnreachable, Subscribe},
    model::{Attachment, OutboxItem},
    outcome::CommandRejection,
    testing::{TOTAL, World, link, subscribe, task, task_with_executor},
};

fn world_with(checkpoint: bool) -> (World, AgentId, FrameworkId) {
    let mut world = World::new();
    let agent = world.agent(1);
    let framework = world.framework_with(|c| c.spec.checkpoint = checkpoint);
    (world, agent, framework)
}

#[test]
fn a_detached_agent_offers_nothing_and_keeps_checkpointed_tasks() {
    for (checkpoint, delivered_updates) in [(true, vec![]), (false, vec![("t".into(), TaskState::Lost)])] {
        let (mut world, agent, framework) = world_with(checkpoint);
        world.launch(&framework, &agent, &task_with_executor("t", "e"));
        let offer = world.offer(&framework, &agent, "cpus:4");
        let version = world.state.agent(&agent).expect("known").version;
        let applied = world.detach(&agent);
        assert_eq!(applied.outcome, Outcome::Done);
        assert_eq!(applied.changes.last(), Some(&Change::Agent(agent.clone())));
        let known = world.state.agent(&agent).expect("known");
        assert!(matches!(known.attachment, Attachment::Detached { .. }) && known.version > version);
        assert_eq!(world.delivered_updates(&framework), delivered_updates);
        assert_eq!(world.state.counts().executors, usize::from(checkpoint));
        let outbox = &world.state.framework(&framework).expect("known").outbox;
        assert!(outbox.values().any(|item| **item == OutboxItem::Rescind(offer.clone())));
        assert_eq!(world.free(&agent), if checkpoint { "cpus:6;mem:8000" } else { TOTAL });
    }
}

#[test]
fn a_late_detach_does_not_affect_a_newer_link() {
    let (mut world, agent, _) = world_with(true);
    world.attach(&agent, None);
    let late = DetachAgent { agent: agent.clone(), link: link(1), has_left: false };
    assert_eq!(
        world.apply(Command::DetachAgent(late)).outcome,
        Outcome::Refused(CommandRejection::StaleLink)
    );
    let late = MarkUnreachable { agents: vec![(agent.clone(), link(1)), (AgentId::from("x"), link(1))] };
    assert_eq!(world.apply(Command::MarkUnreachable(late)).changes, []);
    assert!(world.state.is_attached(world.state.agent(&agent).expect("known")));
    let unknown = DetachAgent { agent: AgentId::from("x"), link: link(1), has_left: false };
    assert_eq!(
        world.apply(Command::DetachAgent(unknown)).outcome,
        Outcome::Refused(CommandRejection::UnknownAgent)
    );
}

#[test]
fn unsent_launches_are_dropped_if_the_agent_does_not_return() {
    let (mut world, agent, framework) = world_with(true);
    world.launch(&framework, &agent, &task("before", "cpus:1"));
    world.begin_term();
    world.apply(Command::Subscribe(Subscribe { framework: Some(framework.clone()), ..subscribe() }));
    world.launch(&framework, &agent, &task_with_executor("after", "e"));
    world.detach(&agent);
    assert_eq!(world.delivered_updates(&framework), [("after".into(), TaskState::Dropped)]);
    assert_eq!(world.news(&framework)[0].reason, Some(Reason::AgentDisconnected));
    assert!(world.state.task(&framework, &TaskId::from("before")).is_some(), "may have been sent");
    assert_eq!(world.state.counts().executors, 0);
    assert_eq!(world.free(&agent), "cpus:7;mem:8192");
}

/// If only the leader changes, tasks must survive even if their frameworks do not use checkpointing.
#[test]
fn an_agent_that_attaches_late_keeps_its_tasks() {
    let mut world = World::new();
    let agent = world.agent(1);
    let framework = world.framework_with(|c| c.spec.checkpoint = false);
    world.launch(&framework, &agent, &task_with_executor("t", "e"));
    world.record(&framework, "t", TaskState::Running, 1);
    world.begin_term();
    world.apply(Command::Subscribe(Subscribe { framework: Some(framework.clone()), ..subscribe() }));
    world.detach(&agent);
    assert_eq!(world.delivered_updates(&framework), []);
    assert_eq!(world.state.counts().executors, 1);
}

#[test]
fn tasks_of_an_unreachable_agent_become_unreachable_or_lost() {
    for (partition_aware, delivered_updates) in [(true, TaskState::Unreachable), (false, TaskState::Lost)] {
        let mut world = World::new();
        let agent = world.agent(1);
        let framework = world.framework_with(|c| {
            if !partition_aware {
                c.spec.capabilities = Default::default();
            }
        });
        let bystander = world.framework();
        world.launch(&framework, &agent, &task_with_executor("t", "e"));
        world.record(&framework, "t", TaskState::Running, 1);
        let applied = world.give_up(&agent);
        assert!(applied.changes.contains(&Change::AgentRemoved(agent.clone())));
        assert_eq!(world.delivered_updates(&framework), [("t".into(), delivered_updates)]);
        let news = &world.news(&framework)[0];
        assert_eq!((news.reason, news.unreachable.is_some()), (Some(Reason::AgentRemoved), true));
        let away = world.state.unreachable_agent(&agent).expect("kept");
        assert_eq!(away.tasks.len(), 1);
        let known = world.state.known_state(&framework, &TaskId::from("t"));
        assert_eq!(known, Some((TaskState::Unreachable, agent.clone(), Some(away.wall))));
        let failure = OutboxItem::Failure { agent: agent.clone(), executor: None, status: None };
        for framework in [&framework, &bystander] {
            let outbox = &world.state.framework(framework).expect("known").outbox;
            assert!(outbox.values().any(|item| **item == failure));
        }
        assert_eq!(
            world.state.counts().agents + world.state.counts().tasks + world.state.counts().executors,
            0
        );
    }
}

#[test]
fn a_recorded_terminal_status_survives_its_agent() {
    let (mut world, agent, framework) = world_with(true);
    world.launch(&framework, &agent, &task("t", "cpus:1"));
    world.record(&framework, "t", TaskState::Finished, 1);
    world.give_up(&agent);
    assert_eq!(world.delivered_updates(&framework), [("t".into(), TaskState::Finished)]);
    assert!(world.state.unreachable_agent(&agent).expect("kept").tasks.is_empty());
    assert_eq!(world.state.framework(&framework).expect("known").completed.len(), 1);
}

#[test]
fn registering_with_the_same_nonce_returns_the_same_id() {
    let mut world = World::new();
    let one = world.agent(1);
    let two = world.agent(2);
    assert_eq!(one.as_str(), "abababab-abab-abab-abab-abababababab-1-S0");
    assert_ne!(one, two);
    assert_eq!(world.agent(1), one);
    world.detach(&one);
    let register =
        crate::command::RegisterAgent { nonce: [1; 16], spec: crate::testing::agent_spec(), link: link(50) };
    let applied = world.apply(Command::RegisterAgent(register));
    assert_eq!(applied.outcome, Outcome::AgentAttached { agent: one.clone() });
    assert!(world.state.is_attached(world.state.agent(&one).expect("known")));
    assert_eq!(world.state.counts().agents, 2);
}

#[test]
fn a_reregistered_agent_receives_undelivered_launches() {
    let (mut world, agent, framework) = world_with(true);
    world.launch(&framework, &agent, &task("t", "cpus:1"));
    let register =
        crate::command::RegisterAgent { nonce: [1; 16], spec: crate::testing::agent_spec(), link: link(50) };
    let applied = world.apply(Command::RegisterAgent(register));
    assert!(matches!(applied.effects[..], [Effect::RunTask { .. }]));
}

#[test]
fn an_agent_whose_tasks_were_removed_must_send_its_inventory() {
    for (checkpoint, outcome) in [(true, None), (false, Some(CommandRejection::InventoryNeeded))] {
        let (mut world, agent, framework) = world_with(checkpoint);
        world.launch(&framework, &agent, &task_with_executor("t", "e"));
        let listed = world.inventory(&agent);
        world.detach(&agent);
        // The leader compared the digest before the detachment was committed.
        let applied = world.attach(&agent, None);
        let refused = match applied.outcome {
            Outcome::Refused(refusal) => Some(refusal),
            _ => None,
        };
        assert_eq!(refused, outcome, "checkpointing {checkpoint}");
        if outcome.is_some() {
            assert_eq!(world.state.counts().executors, 0);
            world.attach(&agent, Some(listed));
            assert_eq!(world.state.counts().executors, 1, "what runs is charged again");
            assert!(!world.state.agent(&agent).expect("known").must_send_inventory);
        }
    }
}

//! Tests for terms, feature levels and outboxes.

use mesarch_types::{AgentId, ClusterId, CommandStamp, Epoch, Millis, StreamId, TaskState, WallMillis};

use crate::{
    Change, Command, Effect, FEATURE_LEVEL_MAX, Outcome, State,
    command::{
        AttachAgent, BeginTerm, EventsDelivered, Inventory, InventoryTask, Link, MarkAgentGone,
        OutboxPosition, RescindOffers, SetLevel, SetWeights, Subscribe,
    },
    model::{Attachment, Connection, OUTBOX_MAX, OutboxItem, TaskNotification},
    open_work,
    outcome::CommandRejection,
    snapshot,
    testing::{World, begin_term, subscribe, task},
};

#[test]
fn a_new_term_expects_all_agents_and_detaches_none() {
    let mut world = World::new();
    let agent = world.agent(1);
    let framework = world.framework();
    let offer = world.offer(&framework, &agent, "cpus:1");
    world.launch(&framework, &agent, &task("t", "cpus:1"));
    let applied = world.begin_term();
    assert_eq!(
        (applied.outcome, applied.changes, applied.effects),
        (Outcome::TermBegun, vec![Change::TermBegan], vec![])
    );
    let known = world.state.agent(&agent).expect("known");
    assert_eq!((world.state.attachment(known), known.is_active()), (Attachment::Expected, true));
    let known = world.state.framework(&framework).expect("known");
    assert!(matches!(known.connection, Connection::Expected { .. }) && known.is_active());
    assert!(world.state.offer(&offer).is_some());
    assert_eq!(open_work(&world.state), []);
    assert_eq!(world.state.term(), 2);
}

/// The start of a term does not change the agents' records. A snapshot must still show these agents as
/// expected.
#[test]
fn a_snapshot_contains_which_agents_are_expected() {
    let mut world = World::new();
    let back = world.agent(1);
    let away = world.agent(2);
    world.begin_term();
    world.attach(&back, None);
    let mut bytes = Vec::new();
    snapshot::encode(&world.state, &mut bytes).expect("written");
    let restored = snapshot::decode(&mut &*bytes).expect("read");
    let attachment = |id| restored.agent(id).expect("known").attachment;
    assert!(matches!(attachment(&back), Attachment::Attached { .. }));
    assert_eq!(attachment(&away), Attachment::Expected);
    assert_eq!(restored.digest(), world.state.digest());
}

#[test]
fn another_cluster_or_an_older_incarnation_is_rejected() {
    let mut world = World::new();
    let table = [
        (BeginTerm { cluster: ClusterId([1; 16]), ..begin_term() }, CommandRejection::WrongCluster),
        (BeginTerm { incarnation: 0, ..begin_term() }, CommandRejection::StaleIncarnation),
    ];
    for (command, expect) in table {
        assert_eq!(world.apply(Command::BeginTerm(command)).outcome, Outcome::Refused(expect));
    }
    world.apply(Command::BeginTerm(BeginTerm { incarnation: 3, level: 9, ..begin_term() }));
    assert_eq!((world.state.incarnation(), world.state.level()), (3, FEATURE_LEVEL_MAX));
    assert!(world.framework().as_str().ends_with("-3-0000"));
}

#[test]
fn the_feature_level_only_rises() {
    const OLD: u32 = FEATURE_LEVEL_MAX;
    const NEW: u32 = OLD + 1;
    let mut world = World::new();
    let table = [
        (OLD - 1, Err(CommandRejection::StaleLevel), OLD),
        (OLD, Err(CommandRejection::StaleLevel), OLD),
        (NEW, Ok(Outcome::Done), NEW),
        (NEW, Err(CommandRejection::StaleLevel), NEW),
        (OLD, Err(CommandRejection::StaleLevel), NEW),
    ];
    for (level, expect, then) in table {
        let applied = world.apply(Command::SetLevel(SetLevel { level }));
        let expect = expect.unwrap_or_else(Outcome::Refused);
        assert_eq!((applied.outcome, applied.effects), (expect, vec![]), "to {level}");
        assert_eq!(world.state.level(), then);
        // A new leader of any version keeps the existing feature level.
        world.apply(Command::BeginTerm(BeginTerm { level: OLD, ..begin_term() }));
        assert_eq!(world.state.level(), then);
    }
}

#[test]
fn commands_before_the_first_term_are_rejected() {
    let mut state = State::new();
    let applied =
        state.apply(CommandStamp::default(), Command::SetWeights(SetWeights { weights: Vec::new() }));
    assert_eq!(applied.outcome, Outcome::Refused(CommandRejection::WrongCluster));
}

#[test]
fn cluster_time_is_monotonic() {
    let mut world = World::new();
    for (now, expect) in [(5000, 5000), (4000, 5000), (6000, 6000)] {
        world.now = now;
        world.begin_term();
        assert_eq!((world.state.now(), world.state.term_began()), (Millis(expect), Millis(expect)));
        assert_eq!(world.state.wall(), WallMillis(now));
    }
}

#[test]
fn delivered_events_are_removed_only_for_the_current_stream() {
    let mut world = World::new();
    let agent = world.agent(1);
    let framework = world.framework();
    let stream = world.epoch();
    world.give_up(&agent);
    let delivered =
        |stream| EventsDelivered { framework: framework.clone(), stream, up_to: OutboxPosition(0) };
    let stale = world.apply(Command::EventsDelivered(delivered(Epoch(1))));
    assert_eq!(stale.outcome, Outcome::Refused(CommandRejection::StaleStream));
    let position = OutboxPosition(0);
    assert_eq!(open_work(&world.state), [Effect::SendOutbox { framework: framework.clone(), position }]);
    assert_eq!(world.apply(Command::EventsDelivered(delivered(stream))).outcome, Outcome::Done);
    assert_eq!(open_work(&world.state), []);
}

#[test]
fn a_full_outbox_drops_failure_events_first() {
    let mut world = World::new();
    let framework = world.framework();
    let mut known = world.state.framework(&framework).expect("known").clone();
    let failure = || OutboxItem::Failure { agent: AgentId::from("a"), executor: None, status: None };
    let update = || {
        OutboxItem::Update(TaskNotification {
            task: "t".into(),
            agent: None,
            state: TaskState::Lost,
            source: mesarch_types::Source::Master,
            reason: None,
            message: "".into(),
            unreachable: None,
            at: WallMillis(0),
        })
    };
    known.post(update(), OUTBOX_MAX);
    known.post(failure(), OUTBOX_MAX);
    for _ in 2..OUTBOX_MAX {
        known.post(update(), OUTBOX_MAX);
    }
    known.post(update(), OUTBOX_MAX);
    assert!(known.outbox_minor.is_empty() && known.outbox.contains_key(&OutboxPosition(0)));
    known.post(update(), OUTBOX_MAX);
    assert!(!known.outbox.contains_key(&OutboxPosition(0)));
    assert_eq!((known.outbox.len(), known.outbox_dropped), (OUTBOX_MAX, 2));
}

/// An operator marks a busy agent gone. The agent reported its tasks shortly before.
#[test]
fn a_subscribed_framework_receives_all_updates_of_an_agent_with_many_tasks() {
    const TASKS: usize = OUTBOX_MAX;
    let mut world = World::new();
    let agent = world.agent(1);
    let framework = world.framework();
    world.launch(&framework, &agent, &task("0", "mem:0.5"));
    let listed = world.inventory(&agent).tasks.remove(0);
    let tasks = (0..TASKS).map(|id| InventoryTask {
        spec: task(&id.to_string(), "mem:0.5"),
        state: TaskState::Running,
        ..listed.clone()
    });
    let inventory = Some(Inventory { tasks: tasks.collect(), ..Inventory::default() });
    let link = Link { term: 1, serial: 2 };
    let stored = Default::default();
    let attach = AttachAgent { agent: agent.clone(), link, spec: None, inventory, stored, nonce: None };
    for command in [Command::AttachAgent(attach), Command::MarkAgentGone(MarkAgentGone::of(agent))] {
        world.index += 1;
        world.state.apply(world.at(), command);
    }
    let delivered_updates = world.delivered_updates(&framework);
    let gone = delivered_updates.iter().filter(|(_, state)| *state == TaskState::GoneByOperator);
    let running = delivered_updates.iter().filter(|(_, state)| *state == TaskState::Running);
    assert_eq!((gone.count(), running.count()), (TASKS, TASKS - 1));
}

/// `effect.rs` states this guarantee: undelivered RESCIND and FAILURE events survive streams and leaders.
#[test]
fn undelivered_events_are_sent_to_the_next_stream_in_any_term() {
    let mut world = World::new();
    let agent = world.agent(1);
    let gone = world.agent(2);
    let framework = world.framework();
    let offer = world.offer(&framework, &agent, "cpus:1");
    world.apply(Command::RescindOffers(RescindOffers { offers: vec![offer] }));
    world.give_up(&gone);
    let owed = |world: &World| {
        let position = |effect| match effect {
            Effect::SendOutbox { position, .. } => Some(position.0),
            _ => None,
        };
        open_work(&world.state).into_iter().filter_map(position).collect::<Vec<_>>()
    };
    let resume = |world: &mut World| {
        let resume = Some(StreamId::from("stream-1"));
        world.apply(Command::Subscribe(Subscribe {
            framework: Some(framework.clone()),
            resume,
            ..subscribe()
        }));
        world.epoch()
    };
    assert_eq!(owed(&world), [0, 1], "RESCIND, then FAILURE");
    let first = resume(&mut world);
    assert_eq!(owed(&world), [0, 1], "the stream before took nothing");
    let delivered = |stream, position| {
        let up_to = OutboxPosition(position);
        Command::EventsDelivered(EventsDelivered { framework: framework.clone(), stream, up_to })
    };
    world.apply(delivered(first, 0));
    world.begin_term();
    assert_eq!(owed(&world), [0; 0], "nobody to tell");
    let second = resume(&mut world);
    assert_eq!(owed(&world), [1], "what was taken is not told again, the other is");
    world.apply(delivered(second, 1));
    world.begin_term();
    resume(&mut world);
    assert_eq!(owed(&world), [0; 0]);
}

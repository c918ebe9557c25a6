//! Tests for subscriptions, disconnections and removal of frameworks.

use mesarch_types::{AgentId, Epoch, FrameworkId, StreamId, TaskId, TaskState};

use crate::{
    Applied, Change, Command, Effect, Outcome,
    command::{
        AgentForgot, DeactivateFramework, Disconnect, ExpireFailover, FrameworkRoles, FrameworkSpec,
        RescindOffers, Subscribe, Teardown, UpdateFramework,
    },
    model::Connection,
    outcome::CommandRejection,
    testing::{TOTAL, World, framework_spec, refuse, role, subscribe, task, task_with_executor},
};

fn again(framework: &FrameworkId, stream: &str) -> Subscribe {
    Subscribe { framework: Some(framework.clone()), stream: StreamId::from(stream), ..subscribe() }
}

fn refused(applied: &Applied) -> Option<CommandRejection> {
    match applied.outcome {
        Outcome::Refused(refusal) => Some(refusal),
        _ => None,
    }
}

#[test]
fn new_frameworks_get_numbered_ids_and_unknown_ids_are_accepted() {
    let mut world = World::new();
    assert_eq!(world.framework().as_str(), "abababab-abab-abab-abab-abababababab-1-0000");
    assert_eq!(world.framework().as_str(), "abababab-abab-abab-abab-abababababab-1-0001");
    let own = FrameworkId::from("own");
    let applied = world.apply(Command::Subscribe(again(&own, "s")));
    let stream = world.epoch();
    let id = StreamId::from("s");
    let outcome = Outcome::Subscribed { framework: own.clone(), stream, id, resumed: false };
    assert_eq!(applied, Applied { outcome, changes: vec![Change::Framework(own)], effects: vec![] });
}

#[test]
fn a_new_subscription_replaces_the_old_one_without_rescinds() {
    let mut world = World::new();
    let agent = world.agent(1);
    let framework = world.framework();
    let first = world.state.framework(&framework).and_then(|known| known.stream().map(|(_, epoch)| epoch));
    let kept = world.offer(&framework, &agent, "cpus:1");
    let rescinded = world.offer(&framework, &agent, "cpus:1");
    world.launch(&framework, &agent, &task("t", "cpus:1"));
    world.record(&framework, "t", TaskState::Running, 1);
    world.apply(Command::RescindOffers(RescindOffers { offers: vec![rescinded] }));
    let applied = world.apply(Command::Subscribe(again(&framework, "stream-2")));
    let stream = world.epoch();
    let id = StreamId::from("stream-2");
    assert_eq!(
        applied.outcome,
        Outcome::Subscribed { framework: framework.clone(), stream, id, resumed: false }
    );
    let close = Effect::CloseStream {
        framework: framework.clone(),
        stream: StreamId::from("stream-1"),
        epoch: first.expect("connected"),
        error: Some("Framework failed over"),
    };
    let update = Effect::SendUpdate {
        framework: framework.clone(),
        task: TaskId::from("t"),
        uuid: crate::testing::uuid(1),
    };
    assert_eq!(applied.effects, [close, update], "no RESCIND, the pending update again");
    assert!(world.state.offer(&kept).is_none());
    let stale = Disconnect { framework: framework.clone(), stream: first.expect("connected") };
    assert_eq!(refused(&world.apply(Command::Disconnect(stale))), Some(CommandRejection::StaleStream));
    assert!(world.state.framework(&framework).expect("known").is_connected());
}

#[test]
fn a_resumed_stream_keeps_its_offers() {
    for new_term in [false, true] {
        let mut world = World::new();
        let agent = world.agent(1);
        let framework = world.framework();
        let offer = world.offer(&framework, &agent, "cpus:1");
        if new_term {
            world.begin_term();
        }
        let resume = Subscribe { resume: Some(StreamId::from("stream-1")), ..again(&framework, "stream-2") };
        let applied = world.apply(Command::Subscribe(resume));
        let stream = world.epoch();
        let id = StreamId::from("stream-1");
        assert_eq!(
            applied.outcome,
            Outcome::Subscribed { framework: framework.clone(), stream, id, resumed: true }
        );
        let send = Effect::SendOffer { framework: framework.clone(), offer };
        assert_eq!(applied.effects.last(), Some(&send));
        let known = world.state.framework(&framework).expect("known");
        assert_eq!(known.stream(), Some((&StreamId::from("stream-1"), stream)));
    }
}

/// Subscribes a framework again. `resume` is the stream to resume, and `stream` the id for a new one.
fn claim(framework: &FrameworkId, resume: Option<&str>, stream: &str) -> Command {
    Command::Subscribe(Subscribe { resume: resume.map(StreamId::from), ..again(framework, stream) })
}

#[test]
fn resuming_a_replaced_stream_fails() {
    for (resume, stream, is_away, expect) in [
        (Some("stream-1"), "new", false, Err(CommandRejection::FailedOver)),
        (Some("stream-1"), "new", true, Err(CommandRejection::FailedOver)),
        // The scheduler got no answer and repeats its request for the same stream.
        (Some("stream-1"), "stream-2", false, Ok(("stream-2", true))),
        (Some("stream-1"), "stream-2", true, Ok(("stream-2", false))),
        (None, "stream-2", false, Ok(("stream-2", true))),
        (Some("stream-2"), "new", false, Ok(("stream-2", true))),
        (Some("stream-2"), "new", true, Ok(("new", false))),
        // Mesos clients subscribe in this way.
        (None, "new", false, Ok(("new", false))),
    ] {
        let mut world = World::new();
        let framework = world.framework();
        world.apply(claim(&framework, None, "stream-2"));
        if is_away {
            let stream = world.epoch();
            world.apply(Command::Disconnect(Disconnect { framework: framework.clone(), stream }));
        }
        let found = match world.apply(claim(&framework, resume, stream)).outcome {
            Outcome::Subscribed { id, resumed, .. } => Ok((id.as_str().to_owned(), resumed)),
            Outcome::Refused(refusal) => Err(refusal),
            other => panic!("{other:?}"),
        };
        let expect = expect.map(|(id, resumed)| (id.to_owned(), resumed));
        assert_eq!(found, expect, "{resume:?} {stream} {is_away}");
    }
}

#[test]
fn after_a_restore_any_stream_may_subscribe_and_gets_no_old_events() {
    for is_away in [false, true] {
        let mut world = World::new();
        let agent = world.agent(1);
        let lost = world.agent(2);
        let framework = world.framework();
        let stream = world.epoch();
        world.launch(&framework, &agent, &task("t", "cpus:1"));
        world.record(&framework, "t", TaskState::Running, 1);
        world.offer(&framework, &agent, "cpus:1");
        world.give_up(&lost);
        if is_away {
            world.apply(Command::Disconnect(Disconnect { framework: framework.clone(), stream }));
        }
        world.state.forget_streams();
        world.begin_term();
        let applied = world.apply(claim(&framework, Some("of-after-the-backup"), "new"));
        assert!(matches!(applied.outcome, Outcome::Subscribed { resumed: false, .. }), "{applied:?}");
        let owed = &applied.effects[..];
        assert!(matches!(owed, [Effect::SendUpdate { .. }]), "{owed:?}");
    }
}

#[test]
fn a_repeated_first_subscription_creates_one_framework() {
    let mut world = World::new();
    for _ in 0..2 {
        let outcome = world.apply(Command::Subscribe(subscribe())).outcome;
        assert!(matches!(outcome, Outcome::Subscribed { .. }), "{outcome:?}");
    }
    assert_eq!(world.state.frameworks().count(), 1);
}

#[test]
fn a_first_subscription_that_is_repeated_after_the_teardown_creates_no_framework() {
    let mut world = World::new();
    let framework = world.framework();
    world.apply(Command::Teardown(Teardown { framework }));
    world.apply(Command::Subscribe(subscribe()));
    assert_eq!(world.state.frameworks().count(), 0);
}

#[test]
fn fixed_fields_stay_and_removed_frameworks_cannot_return() {
    let mut world = World::new();
    let framework = world.framework();
    let mut changed = again(&framework, "s");
    changed.spec.user = "root".into();
    changed.spec.checkpoint = false;
    changed.spec.name = "new name".into();
    world.apply(Command::Subscribe(changed.clone()));
    let spec = &world.state.framework(&framework).expect("known").spec;
    assert_eq!((&*spec.user, spec.checkpoint, &*spec.name), ("user", true, "new name"));
    changed.spec.principal = None;
    assert_eq!(
        refused(&world.apply(Command::Subscribe(changed.clone()))),
        Some(CommandRejection::PrincipalChanged)
    );
    world.apply(Command::Teardown(Teardown { framework: framework.clone() }));
    changed.spec.principal = Some("principal".into());
    assert_eq!(refused(&world.apply(Command::Subscribe(changed))), Some(CommandRejection::FrameworkRemoved));
}

#[test]
fn a_rejected_user_change_is_reverted_in_the_stored_info() {
    use mesarch_proto::mesos::v1::FrameworkInfo;
    use prost::Message;
    let info = |user: &str| FrameworkInfo { user: user.into(), name: "n".into(), ..Default::default() };
    let mut world = World::new();
    let framework = world.framework_with(|c| c.spec.info = info("user").encode_to_vec().into());
    let mut changed = again(&framework, "s");
    changed.spec.user = "root".into();
    changed.spec.info = info("root").encode_to_vec().into();
    world.apply(Command::Subscribe(changed));
    let stored = &world.state.framework(&framework).expect("known").spec.info;
    assert_eq!(FrameworkInfo::decode(stored.clone()).expect("message").user, "user");
}

#[test]
fn disconnecting_releases_offers_and_keeps_tasks() {
    let mut world = World::new();
    let agent = world.agent(1);
    let framework = world.framework();
    let stream = world.epoch();
    world.launch(&framework, &agent, &task("t", "cpus:1"));
    world.offer(&framework, &agent, "cpus:4");
    let applied = world.apply(Command::Disconnect(Disconnect { framework: framework.clone(), stream }));
    assert_eq!((applied.outcome, applied.effects), (Outcome::Done, vec![]));
    assert_eq!(world.free(&agent), "cpus:7;mem:8192");
    let known = world.state.framework(&framework).expect("known");
    assert!(matches!(known.connection, Connection::Disconnected { .. }));
    assert_eq!(known.tasks.len(), 1);
    assert!(known.outbox.is_empty());
}

#[test]
fn the_failover_timeout_applies_only_to_its_disconnection() {
    let mut world = World::new();
    let framework = world.framework();
    let stream = world.epoch();
    world.apply(Command::Disconnect(Disconnect { framework: framework.clone(), stream }));
    let first = world.epoch();
    let expire =
        |disconnected| Command::ExpireFailover(ExpireFailover { framework: framework.clone(), disconnected });
    assert_eq!(refused(&world.apply(expire(Epoch(7)))), Some(CommandRejection::Resubscribed));
    world.apply(Command::Subscribe(again(&framework, "s")));
    let second = world.epoch();
    assert_eq!(refused(&world.apply(expire(first))), Some(CommandRejection::Resubscribed));
    assert_eq!(refused(&world.apply(expire(second))), Some(CommandRejection::Resubscribed), "connected");
    world.begin_term();
    assert_eq!(world.apply(expire(second)).outcome, Outcome::Done, "expected and never back");
    assert!(world.state.removed_framework(&framework).is_some());
}

/// Creates a framework with two tasks on one agent, one of them with an executor.
fn with_tasks() -> (World, AgentId, FrameworkId) {
    let mut world = World::new();
    let agent = world.agent(1);
    let framework = world.framework();
    world.launch(&framework, &agent, &task("t", "cpus:1"));
    world.launch(&framework, &agent, &task_with_executor("u", "e"));
    (world, agent, framework)
}

#[test]
fn teardown_is_resent_until_the_agent_confirms_it() {
    let (mut world, agent, framework) = with_tasks();
    let epoch = world.state.framework(&framework).and_then(|known| known.stream()).expect("connected").1;
    world.offer(&framework, &agent, "cpus:1");
    let applied = world.apply(Command::Teardown(Teardown { framework: framework.clone() }));
    let stream = StreamId::from("stream-1");
    let shutdown = Effect::ShutdownFramework { agent: agent.clone(), framework: framework.clone() };
    let close = Effect::CloseStream { framework: framework.clone(), stream, epoch, error: None };
    assert_eq!(applied.effects, [close, shutdown.clone()]);
    assert_eq!(applied.changes.last(), Some(&Change::FrameworkRemoved(framework.clone())));
    assert_eq!(world.free(&agent), TOTAL);
    assert_eq!(world.state.counts().tasks + world.state.counts().executors + world.state.counts().offers, 0);
    let record = world.state.removed_framework(&framework).and_then(|removed| removed.record.clone());
    let states: Vec<TaskState> = record.expect("kept").completed.iter().map(|task| task.state).collect();
    assert_eq!(states, [TaskState::Killed; 2]);
    world.begin_term();
    assert_eq!(world.attach(&agent, None).effects, [shutdown]);
    let frameworks = vec![framework];
    world.apply(Command::AgentForgot(AgentForgot { agent: agent.clone(), acknowledged: vec![], frameworks }));
    assert_eq!(world.attach(&agent, None).effects, []);
}

#[test]
fn teardown_removes_tasks_on_unreachable_agents() {
    let (mut world, agent, framework) = with_tasks();
    world.give_up(&agent);
    world.apply(Command::Teardown(Teardown { framework: framework.clone() }));
    assert!(world.state.unreachable_agent(&agent).expect("kept").tasks.is_empty());
    let applied = world.attach(&agent, Some(Default::default()));
    assert_eq!(applied.effects, [Effect::ShutdownFramework { agent, framework }]);
}

#[test]
fn suppress_and_revive_accept_only_subscribed_roles() {
    let mut world = World::new();
    let framework = world.framework_with(|c| c.spec.roles = [role(), "web".into()].into());
    let named = |roles: &[&str]| FrameworkRoles {
        framework: framework.clone(),
        roles: roles.iter().map(|role| (*role).into()).collect(),
    };
    let suppressed = |world: &World| world.state.framework(&framework).expect("known").suppressed.len();
    assert_eq!(
        refused(&world.apply(Command::Suppress(named(&["eng", "x"])))),
        Some(CommandRejection::UnknownRole)
    );
    assert_eq!(suppressed(&world), 0);
    for (command, expect, changes) in [
        (Command::Suppress(named(&["web"])), 1, 1),
        (Command::Suppress(named(&["web"])), 1, 0),
        (Command::Suppress(named(&[])), 2, 1),
        (Command::Revive(named(&["eng"])), 1, 2),
        (Command::Revive(named(&[])), 0, 2),
        (Command::Revive(named(&[])), 0, 1),
    ] {
        let applied = world.apply(command.clone());
        assert_eq!((suppressed(&world), applied.changes.len()), (expect, changes), "{command:?}");
    }
}

#[test]
fn filters_are_removed_with_the_stream() {
    let mut world = World::new();
    let agent = world.agent(1);
    let framework = world.framework();
    let stream = world.epoch();
    let offer = world.offer(&framework, &agent, "cpus:1");
    let decline = crate::command::DeclineOffers {
        framework: framework.clone(),
        offers: vec![offer],
        refuse: refuse(60),
    };
    world.apply(Command::DeclineOffers(decline));
    assert_eq!(world.state.filters().count(), 1);
    let applied = world.apply(Command::Disconnect(Disconnect { framework: framework.clone(), stream }));
    assert_eq!(world.state.filters().count(), 0);
    assert!(applied.changes.contains(&Change::Revived { framework, roles: vec![] }));
}

fn update(framework: &FrameworkId, edit: impl FnOnce(&mut FrameworkSpec)) -> UpdateFramework {
    let mut spec = framework_spec();
    edit(&mut spec);
    UpdateFramework { framework: framework.clone(), spec, suppressed: [].into() }
}

#[test]
fn leaving_a_role_removes_its_offers() {
    let mut world = World::new();
    let agent = world.agent(1);
    let framework = world.framework();
    let offer = world.offer(&framework, &agent, "cpus:1");
    let same = update(&framework, |spec| spec.name = "new".into());
    let applied = world.apply(Command::UpdateFramework(same));
    assert_eq!(
        (applied.outcome, applied.changes),
        (Outcome::Done, vec![Change::Framework(framework.clone())])
    );
    let known = world.state.framework(&framework).expect("known");
    assert_eq!((&*known.spec.name, known.version), ("new", world.epoch()));
    assert!(known.is_connected() && world.state.offer(&offer).is_some());
    let left = update(&framework, |spec| spec.roles = ["ops".into()].into());
    let applied = world.apply(Command::UpdateFramework(left));
    let revived = Change::Revived { framework: framework.clone(), roles: vec![role()] };
    assert_eq!((&applied.changes[0], world.state.offer(&offer)), (&revived, None));
    assert!(matches!(applied.effects[..], [Effect::SendOutbox { .. }]), "RESCIND: {applied:?}");
    let suppressed = UpdateFramework { suppressed: [role()].into(), ..update(&framework, |_| {}) };
    world.apply(Command::UpdateFramework(suppressed));
    assert!(!world.state.framework(&framework).expect("known").wants(&role()));
}

#[test]
fn a_framework_without_a_principal_keeps_the_first_one_that_it_gets() {
    let mut world = World::new();
    let framework = world.framework_with(|subscribe| subscribe.spec.principal = None);
    let mut subscribe_as = |principal: &str| {
        let mut subscribe = again(&framework, principal);
        subscribe.spec.principal = Some(principal.into());
        refused(&world.apply(Command::Subscribe(subscribe)))
    };
    assert_eq!([subscribe_as("ann"), subscribe_as("bob")], [None, Some(CommandRejection::PrincipalChanged)]);
}

#[test]
fn principal_user_and_checkpointing_cannot_change() {
    let mut world = World::new();
    let framework = world.framework();
    let mut check = |update: UpdateFramework, expect| {
        assert_eq!(refused(&world.apply(Command::UpdateFramework(update))), Some(expect));
        assert_eq!(*world.state.framework(&framework).expect("known").spec, framework_spec());
    };
    check(update(&framework, |spec| spec.principal = None), CommandRejection::PrincipalChanged);
    check(update(&framework, |spec| spec.user = "other".into()), CommandRejection::UserChanged);
    check(update(&framework, |spec| spec.checkpoint = false), CommandRejection::CheckpointChanged);
    check(update(&"nobody".into(), |_| {}), CommandRejection::UnknownFramework);
}

#[test]
fn a_deactivated_framework_gets_no_offers_until_it_subscribes_again() {
    let mut world = World::new();
    let agent = world.agent(1);
    let framework = world.framework();
    world.launch(&framework, &agent, &task("t", "cpus:1"));
    world.offer(&framework, &agent, "cpus:1");
    let (_, stream) = world.state.framework(&framework).expect("known").stream().expect("connected");
    let deactivate =
        Command::DeactivateFramework(DeactivateFramework { framework: framework.clone(), stream });
    assert_eq!(world.apply(deactivate.clone()).outcome, Outcome::Done);
    let known = world.state.framework(&framework).expect("known");
    assert!(known.is_connected() && !known.is_active() && !known.wants(&role()));
    assert_eq!((world.state.counts().offers, world.state.counts().tasks), (0, 1));

    world.apply(Command::Subscribe(again(&framework, "successor")));
    assert_eq!(refused(&world.apply(deactivate)), Some(CommandRejection::StaleStream));
    assert!(world.state.framework(&framework).expect("known").wants(&role()));
}

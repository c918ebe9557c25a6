//! Tests for agents that attach again, and for their inventories.

use mesarch_types::{
    AgentId, FrameworkId, LaunchId, Reason, TaskId, TaskState,
    digest::{SetHash, task_hash},
};

use crate::{
    Change, Command, Effect, Outcome,
    command::{AttachAgent, Inventory, InventoryTask, MarkAgentGone, Teardown},
    model::Connection,
    outcome::{CommandRejection, UpdateRefusal},
    testing::{TOTAL, World, agent_spec, link, resources, task, task_with_executor, uuid},
};

/// Creates three tasks: `quiet` has an acknowledged update, `loud` has an unacknowledged one, and `new` was
/// never reported.
fn three_tasks() -> (World, AgentId, FrameworkId) {
    let mut world = World::new();
    let agent = world.agent(1);
    let framework = world.framework();
    for id in ["quiet", "loud", "new"] {
        world.launch(&framework, &agent, &task(id, "cpus:1"));
    }
    world.record(&framework, "quiet", TaskState::Running, 1);
    world.acknowledge(&framework, &agent, "quiet", 1);
    world.record(&framework, "loud", TaskState::Running, 2);
    (world, agent, framework)
}

fn launch_of(world: &World, framework: &FrameworkId, task: &str) -> LaunchId {
    world.state.task(framework, &TaskId::from(task)).expect("known").launch
}

fn refused(outcome: &Outcome) -> Option<CommandRejection> {
    match outcome {
        Outcome::Refused(refusal) => Some(*refusal),
        _ => None,
    }
}

#[test]
fn digests_match_when_master_and_agent_know_the_same_tasks() {
    let (world, agent, framework) = three_tasks();
    let entry = |task: &str| (framework.clone(), TaskId::from(task), launch_of(&world, &framework, task));
    let quiet = entry("quiet");
    let mut digest = SetHash::default();
    digest.insert(task_hash(&quiet.0, &quiet.1, quiet.2, Some(uuid(1))));
    let knows = |digest: SetHash, listed: &[_]| world.state.knows_tasks_of(&agent, digest, listed);
    assert!(knows(digest, &[entry("loud")]), "it never got the new one");
    assert!(knows(digest, &[entry("loud"), entry("new")]), "or is launching it");
    assert!(knows(SetHash::default(), &[entry("loud"), quiet]), "all listed");
    assert!(!knows(digest, &[]), "it lost the loud one");
    assert!(!knows(SetHash::default(), &[entry("loud")]), "it lost the quiet one");
    let stranger = (framework.clone(), TaskId::from("x"), LaunchId::default());
    assert!(!knows(digest, &[entry("loud"), stranger]), "it has one that is not known");
    let old_life = (framework.clone(), TaskId::from("loud"), LaunchId::default());
    assert!(!knows(digest, &[entry("loud"), old_life]));
}

#[test]
fn pending_messages_are_sent_when_an_agent_attaches() {
    let (mut world, agent, framework) = three_tasks();
    world.begin_term();
    let version = world.state.agent(&agent).expect("known").version;
    let applied = world.attach(&agent, None);
    assert_eq!(applied.outcome, Outcome::AgentAttached { agent: agent.clone() });
    let run = Effect::RunTask {
        agent: agent.clone(),
        framework: framework.clone(),
        task: TaskId::from("new"),
        launch: launch_of(&world, &framework, "new"),
    };
    let acknowledge = Effect::SendAcknowledgement {
        agent: agent.clone(),
        framework: framework.clone(),
        task: TaskId::from("quiet"),
        launch: launch_of(&world, &framework, "quiet"),
        uuid: uuid(1),
    };
    assert_eq!(applied.effects, [run, acknowledge]);
    assert_eq!(applied.changes, [Change::Agent(agent.clone())]);
    assert_eq!(world.state.agent(&agent).expect("known").version, version, "no plan is upset");
}

#[test]
fn attach_rejects_stale_links_and_unknown_agents() {
    let mut world = World::new();
    let agent = world.agent(5);
    let attach = |agent: &AgentId, serial| AttachAgent {
        agent: agent.clone(),
        link: link(serial),
        spec: None,
        inventory: None,
        stored: Default::default(),
        nonce: None,
    };
    let table = [
        (attach(&agent, 4), Some(CommandRejection::StaleLink)),
        (attach(&agent, 5), None),
        (attach(&AgentId::from("x"), 9), Some(CommandRejection::UnknownAgent)),
    ];
    for (command, expect) in table {
        assert_eq!(refused(&world.apply(Command::AttachAgent(command)).outcome), expect);
    }
    world.detach(&agent);
    let late = world.apply(Command::AttachAgent(attach(&agent, 5)));
    assert_eq!(refused(&late.outcome), Some(CommandRejection::StaleLink), "the link that ended");
    world.give_up(&agent);
    assert_eq!(refused(&world.attach(&agent, None).outcome), Some(CommandRejection::InventoryNeeded));
}

#[test]
fn after_a_restore_an_inventory_is_needed() {
    let mut world = World::new();
    let agent = world.agent(1);
    world.apply(Command::BeginTerm(crate::command::BeginTerm {
        incarnation: 2,
        ..crate::testing::begin_term()
    }));
    assert_eq!(refused(&world.attach(&agent, None).outcome), Some(CommandRejection::InventoryNeeded));
    assert!(!world.state.knows_tasks_of(&agent, SetHash::default(), &[]));
    assert_eq!(refused(&world.attach(&agent, Some(Inventory::default())).outcome), None);
    assert_eq!(refused(&world.attach(&agent, None).outcome), None);
}

#[test]
fn a_changed_agent_rescinds_its_offers() {
    let mut world = World::new();
    let agent = world.agent(1);
    let framework = world.framework();
    world.launch(&framework, &agent, &task("t", "cpus:2"));
    world.offer(&framework, &agent, "cpus:1");
    let version = world.state.agent(&agent).expect("known").version;
    for (serial, total, free) in
        [(60, "cpus:3;mem:64", "cpus:1;mem:64"), (61, "cpus:1", ""), (62, TOTAL, "cpus:6;mem:8192")]
    {
        let spec = crate::command::AgentSpec { total: resources(total), ..agent_spec() };
        let attach = AttachAgent {
            agent: agent.clone(),
            link: link(serial),
            spec: Some(spec),
            inventory: None,
            stored: Default::default(),
            nonce: None,
        };
        world.apply(Command::AttachAgent(attach));
        assert_eq!(world.state.counts().offers, 0);
        assert_eq!(world.free(&agent), free, "{total}");
    }
    assert!(world.state.agent(&agent).expect("known").version > version);
}

#[test]
fn a_task_missing_from_the_inventory_is_gone_unless_it_never_arrived() {
    let (mut world, agent, framework) = three_tasks();
    world.detach(&agent);
    let mut inventory = world.inventory(&agent);
    inventory.tasks.retain(|item| item.spec.id.as_str() == "quiet");
    let applied = world.attach(&agent, Some(inventory));
    assert_eq!(world.delivered_updates(&framework), [("loud".into(), TaskState::Gone)]);
    assert_eq!(world.news(&framework)[0].reason, Some(Reason::Reconciliation));
    assert!(
        applied
            .effects
            .iter()
            .any(|effect| matches!(effect, Effect::RunTask { task, .. } if task.as_str() == "new"))
    );
    assert_eq!(world.free(&agent), "cpus:6;mem:8192");
}

#[test]
fn an_unreachable_agent_returns_with_its_tasks() {
    let (mut world, agent, framework) = three_tasks();
    let mut inventory = world.inventory(&agent);
    inventory.tasks.retain(|item| item.spec.id.as_str() != "new");
    inventory.tasks[0].state = TaskState::Finished;
    assert_eq!(inventory.tasks[0].spec.id.as_str(), "loud");
    world.give_up(&agent);
    let before = world.delivered_updates(&framework).len();
    let applied = world.attach(&agent, Some(inventory));
    assert_eq!(applied.outcome, Outcome::AgentAttached { agent: agent.clone() });
    let delivered_updates = world.delivered_updates(&framework).split_off(before);
    let expect = [("quiet".to_owned(), TaskState::Running), ("new".to_owned(), TaskState::Gone)];
    assert_eq!(delivered_updates, expect, "the agent reports the end of loud itself");
    assert_eq!(world.news(&framework)[before].reason, Some(Reason::AgentReregistered));
    assert_eq!(world.free(&agent), "cpus:7;mem:8192");
    assert!(world.state.framework(&framework).expect("known").unreachable.is_empty());
    assert_eq!(
        world.record(&framework, "loud", TaskState::Running, 2).outcome,
        Outcome::Recorded(vec![Ok(())])
    );
}

#[test]
fn tasks_unknown_to_the_master_are_adopted() {
    use mesarch_proto::mesos::v1::FrameworkInfo;
    use prost::Message;
    let mut world = World::new();
    let framework = FrameworkId::from("from-a-former-life");
    let spec = task_with_executor("t", "e");
    let executor = spec.executor.clone().expect("has one");
    let item = InventoryTask {
        framework: framework.clone(),
        launch: LaunchId { index: 5, position: 0 },
        spec,
        state: TaskState::Running,
        acknowledged: Some(uuid(1)),
    };
    let info = FrameworkInfo {
        user: "u".into(),
        name: "n".into(),
        failover_timeout: Some(1.5),
        ..Default::default()
    };
    let inventory = Inventory {
        tasks: vec![item],
        executors: vec![crate::command::InventoryExecutor { framework: framework.clone(), spec: executor }],
        newest: mesarch_types::LaunchId::default(),
        frameworks: vec![(framework.clone(), info.encode_to_vec().into())],
        ..Inventory::default()
    };
    let agent = AgentId::from("own");
    let spec = Some(agent_spec());
    let attach = AttachAgent {
        agent: agent.clone(),
        link: link(1),
        spec,
        inventory: Some(inventory),
        stored: Default::default(),
        nonce: None,
    };
    let applied = world.apply(Command::AttachAgent(attach));
    assert_eq!(applied.outcome, Outcome::AgentAttached { agent: agent.clone() });
    let owner = world.state.framework(&framework).expect("created");
    assert!(matches!(owner.connection, Connection::Disconnected { .. }));
    assert_eq!((owner.spec.failover_timeout.0, &*owner.spec.name), (1500, "n"));
    assert_eq!(world.delivered_updates(&framework), [("t".into(), TaskState::Running)]);
    assert_eq!(world.free(&agent), "cpus:6;mem:8000");
    let mut digest = SetHash::default();
    digest.insert(task_hash(&framework, &"t".into(), LaunchId { index: 5, position: 0 }, Some(uuid(1))));
    assert!(world.state.knows_tasks_of(&agent, digest, &[]));
}

#[test]
fn adopted_tasks_can_overcommit_the_agent_until_they_end() {
    let mut world = World::new();
    let agent = world.agent(1);
    let framework = world.framework();
    world.launch(&framework, &agent, &task("known", "cpus:2"));
    world.record(&framework, "known", TaskState::Running, 1);
    let mut inventory = world.inventory(&agent);
    let mut extra = inventory.tasks[0].clone();
    extra.spec = task("extra", "cpus:7");
    inventory.tasks.push(extra);
    world.offer(&framework, &agent, "cpus:6");
    world.attach(&agent, Some(inventory));
    assert!(world.state.agent(&agent).expect("known").ledger.is_overcommitted());
    assert_eq!((world.free(&agent).as_str(), world.state.counts().offers), ("", 0));
    world.record(&framework, "extra", TaskState::Failed, 2);
    assert_eq!(world.free(&agent), "cpus:6;mem:8192");
}

#[test]
fn an_agent_replaces_the_task_of_another_only_with_a_newer_launch_after_a_restore() {
    let mut world = World::new();
    let agent = world.agent(1);
    let other = world.agent(2);
    let framework = world.framework();
    let launch = world.launch(&framework, &agent, &task("t", "cpus:1"));
    let mut item = world.inventory(&agent).tasks.remove(0);
    item.state = TaskState::Running;
    item.launch = LaunchId { index: launch.index - 1, position: 0 };
    let inventory = Inventory { tasks: vec![item.clone()], ..Inventory::default() };
    let older = world.attach(&other, Some(inventory)).effects;
    let expect = Effect::KillTask {
        agent: other.clone(),
        framework: framework.clone(),
        task: TaskId::from("t"),
        launch: item.launch,
    };
    assert_eq!(older, [expect]);
    item.launch = LaunchId { index: launch.index + 1, position: 0 };
    let claim = Inventory { tasks: vec![item.clone()], ..Inventory::default() };
    assert!(matches!(world.attach(&other, Some(claim.clone())).effects[..], [Effect::KillTask { .. }]));
    assert_eq!(world.state.task(&framework, &TaskId::from("t")).expect("known").agent, agent);
    world.term += 1;
    world.apply(Command::BeginTerm(crate::command::BeginTerm {
        incarnation: 2,
        ..crate::testing::begin_term()
    }));
    world.attach(&other, Some(claim));
    let known = world.state.task(&framework, &TaskId::from("t")).expect("known");
    assert_eq!((&known.agent, known.launch), (&other, item.launch));
    assert_eq!(world.free(&agent), TOTAL);
}

#[test]
fn one_nonce_cannot_attach_under_a_second_id() {
    let mut world = World::new();
    world.agent(1);
    let attach = |nonce| {
        let agent = "second".into();
        let spec = Some(agent_spec());
        let inventory = Some(Inventory::default());
        Command::AttachAgent(AttachAgent {
            agent,
            link: link(9),
            spec,
            inventory,
            stored: Default::default(),
            nonce: Some([nonce; 16]),
        })
    };
    assert_eq!(world.apply(attach(1)).outcome, Outcome::Refused(CommandRejection::WrongNonce));
    assert!(matches!(world.apply(attach(2)).outcome, Outcome::AgentAttached { .. }));
}

#[test]
fn tasks_of_a_removed_framework_are_shut_down() {
    let (mut world, agent, framework) = three_tasks();
    let inventory = world.inventory(&agent);
    world.detach(&agent);
    world.apply(Command::Teardown(Teardown { framework: framework.clone() }));
    let forgot = crate::command::AgentForgot {
        agent: agent.clone(),
        acknowledged: Vec::new(),
        frameworks: vec![framework.clone()],
    };
    world.apply(Command::AgentForgot(forgot));
    let applied = world.attach(&agent, Some(inventory));
    assert_eq!(applied.effects, [Effect::ShutdownFramework { agent, framework }]);
    assert_eq!(world.state.counts().tasks, 0);
}

#[test]
fn an_executor_missing_from_the_inventory_is_freed_unless_its_task_never_arrived() {
    for (reported, executors) in [(false, 1), (true, 0)] {
        let mut world = World::new();
        let agent = world.agent(1);
        let framework = world.framework();
        world.launch(&framework, &agent, &task_with_executor("t", "e"));
        if reported {
            world.record(&framework, "t", TaskState::Running, 1);
        }
        world.attach(&agent, Some(Inventory::default()));
        assert_eq!(world.state.counts().executors, executors);
    }
}

#[test]
fn an_acknowledgement_known_only_to_the_agent_is_kept() {
    let (mut world, agent, framework) = three_tasks();
    let mut inventory = world.inventory(&agent);
    let loud = inventory.tasks.iter_mut().find(|item| item.spec.id.as_str() == "loud").expect("listed");
    loud.acknowledged = Some(uuid(2));
    world.attach(&agent, Some(inventory));
    let known = world.state.task(&framework, &TaskId::from("loud")).expect("known");
    assert_eq!((known.acknowledged, known.unacknowledged), (Some(uuid(2)), false));
}

/// The first agent became unreachable, its task ended, and the framework used the task id again. The second
/// launch has ended, too.
#[test]
fn an_older_launch_of_a_completed_task_is_killed_silently() {
    for state in [TaskState::Running, TaskState::Failed] {
        let mut world = World::new();
        let away = world.agent(1);
        let agent = world.agent(2);
        let framework = world.framework();
        let first = world.launch(&framework, &away, &task("t", "cpus:1"));
        world.record(&framework, "t", TaskState::Running, 1);
        world.acknowledge(&framework, &away, "t", 1);
        let listed = InventoryTask { state, ..world.inventory(&away).tasks[0].clone() };
        world.attach(&away, Some(Inventory::default()));
        let second = world.launch(&framework, &agent, &task("t", "cpus:1"));
        world.record(&framework, "t", TaskState::Finished, 2);
        world.acknowledge(&framework, &agent, "t", 2);
        world.forgot(&agent, &framework, "t", second, 2);
        let before = world.delivered_updates(&framework).len();
        let inventory = Inventory { tasks: vec![listed], ..Inventory::default() };
        let applied = world.attach(&away, Some(inventory));
        assert_eq!(world.state.task(&framework, &TaskId::from("t")), None, "{state:?}");
        assert_eq!(world.delivered_updates(&framework).len(), before);
        let kill = Effect::KillTask { agent: away, framework, task: TaskId::from("t"), launch: first };
        assert_eq!(applied.effects.contains(&kill), state == TaskState::Running);
    }
}

/// Creates the running task `t` of a framework without `PARTITION_AWARE`.
fn task_of_unaware_framework(checkpoint: bool) -> (World, AgentId, FrameworkId) {
    let mut world = World::new();
    let agent = world.agent(1);
    let framework = world.framework_with(|subscribe| {
        subscribe.spec.checkpoint = checkpoint;
        subscribe.spec.capabilities = Default::default();
    });
    world.launch(&framework, &agent, &task("t", "cpus:1"));
    world.record(&framework, "t", TaskState::Running, 1);
    world.acknowledge(&framework, &agent, "t", 1);
    (world, agent, framework)
}

#[test]
fn a_task_without_checkpointing_is_lost_once() {
    for is_unreachable in [false, true] {
        for state in [TaskState::Running, TaskState::Gone] {
            let case = format!("unreachable: {is_unreachable}, listed as {state:?}");
            let (mut world, agent, framework) = task_of_unaware_framework(false);
            let mut inventory = world.inventory(&agent);
            inventory.tasks[0].state = state;
            let end = world.status(&framework, "t", TaskState::Lost, 2);
            if is_unreachable {
                world.give_up(&agent);
            } else {
                world.detach(&agent);
            }
            let effects = world.attach(&agent, Some(inventory)).effects;
            let is_killed = effects.iter().any(|effect| matches!(effect, Effect::KillTask { .. }));
            assert_eq!(is_killed, state == TaskState::Running, "{case}");
            let outcome = world.apply(Command::RecordUpdates(end)).outcome;
            assert_eq!(outcome, Outcome::Recorded(vec![Err(UpdateRefusal::UnknownTask)]), "{case}");
            assert_eq!(world.delivered_updates(&framework), [("t".into(), TaskState::Lost)], "{case}");
        }
    }
}

#[test]
fn a_lost_task_of_an_unreachable_agent_is_reported_again_only_if_it_runs() {
    for listed in [None, Some(TaskState::Staging), Some(TaskState::Running), Some(TaskState::Failed)] {
        let (mut world, agent, framework) = task_of_unaware_framework(true);
        let item = world.inventory(&agent).tasks.remove(0);
        let tasks: Vec<_> = listed.map(|state| InventoryTask { state, ..item }).into_iter().collect();
        world.give_up(&agent);
        world.attach(&agent, Some(Inventory { tasks, ..Inventory::default() }));
        let returns = listed == Some(TaskState::Running);
        let mut expect = vec![("t".to_owned(), TaskState::Lost)];
        expect.extend(returns.then(|| ("t".to_owned(), TaskState::Running)));
        assert_eq!(world.delivered_updates(&framework), expect, "{listed:?}");
        assert_eq!(world.state.counts().tasks, usize::from(returns), "{listed:?}");
    }
}

#[test]
fn a_lost_task_is_not_reported_again_when_its_agent_is_gone() {
    let (mut world, agent, framework) = task_of_unaware_framework(true);
    world.give_up(&agent);
    world.apply(Command::MarkAgentGone(MarkAgentGone::of(agent)));
    assert_eq!(world.delivered_updates(&framework), [("t".into(), TaskState::Lost)]);
}

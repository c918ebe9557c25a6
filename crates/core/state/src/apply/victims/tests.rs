use mesarch_types::TaskState;

use super::*;
use crate::{
    Command, check,
    command::{BeginTerm, RequestKill, SecurityChange},
    testing::{World, begin_term, role, task, task_with_executor},
};

/// Returns a cluster with the command tasks `t` and `spared`, and the tasks `a` and `b` of one executor.
fn busy() -> (World, FrameworkId, AgentId) {
    let mut world = World::new();
    let framework = world.framework();
    let agent = world.agent(1);
    let tasks = [
        task("t", "cpus:1"),
        task("spared", "cpus:1"),
        task_with_executor("a", "e"),
        task_with_executor("b", "e"),
    ];
    for spec in &tasks {
        world.launch(&framework, &agent, spec);
        world.record(&framework, spec.id.as_str(), TaskState::Running, 1);
        world.acknowledge(&framework, &agent, spec.id.as_str(), 1);
    }
    (world, framework, agent)
}

/// Returns the ids of the tasks and executors that the effects end.
fn ended(effects: &[Effect]) -> Vec<String> {
    let ids = effects.iter().filter_map(|effect| match effect {
        Effect::KillTask { task, .. } => Some(task.to_string()),
        Effect::ShutdownExecutor(key) => Some(key.executor.to_string()),
        _ => None,
    });
    ids.collect()
}

fn preempt(world: &mut World, framework: &FrameworkId, task: &str) -> Vec<String> {
    let at = world.at();
    let mut context = ApplyContext::new(&mut world.state, at);
    context.preempt_task(&(framework.clone(), task.into()), None);
    let ids = ended(&context.effects);
    assert_eq!(check(&world.state), Ok(()));
    ids
}

#[test]
fn a_victim_ends_with_its_executor_and_a_new_leader_repeats_that() {
    let (mut world, framework, agent) = busy();
    assert_eq!(preempt(&mut world, &framework, "t"), ["t"]);
    assert_eq!(preempt(&mut world, &framework, "a"), ["a", "b", "e"]);
    assert!(preempt(&mut world, &framework, "b").is_empty());

    world.begin_term();
    assert_eq!(ended(&world.attach(&agent, None).effects), ["a", "b", "t", "e"]);
    let is_victim = |id: &str| world.state.task(&framework, &id.into()).unwrap().is_victim();
    assert_eq!(["t", "a", "b", "spared"].map(is_victim), [true, true, true, false]);
}

#[test]
fn an_idle_executor_can_be_a_victim() {
    let (mut world, framework, agent) = busy();
    for id in ["a", "b"] {
        world.record(&framework, id, TaskState::Finished, 2);
    }

    let key = ExecutorKey { framework, agent, executor: "e".into() };
    let at = world.at();
    let mut context = ApplyContext::new(&mut world.state, at);
    context.preempt_executor(&key, None);
    assert_eq!(ended(&context.effects), ["e"]);
    assert!(world.state.executor(&key).unwrap().is_victim());
}

#[test]
fn a_restore_cancels_preemptions_but_not_the_kills_of_frameworks() {
    for is_unreachable in [false, true] {
        let (mut world, framework, agent) = busy();
        let kill = RequestKill { framework: framework.clone(), task: "b".into(), agent: None, policy: None };
        world.apply(Command::RequestKill(kill));
        preempt(&mut world, &framework, "t");
        preempt(&mut world, &framework, "a");
        let inventory = world.inventory(&agent);
        if is_unreachable {
            world.give_up(&agent);
        }

        world.state.forget_streams();
        world.state.drop_outdated_requests();
        world.term += 1;
        world.apply(Command::BeginTerm(BeginTerm { incarnation: 2, ..begin_term() }));
        assert_eq!(ended(&world.attach(&agent, Some(inventory)).effects), ["b"]);
        assert!(!world.state.task(&framework, &"t".into()).unwrap().is_victim());
    }
}

#[test]
fn the_message_has_only_names_that_the_owner_may_know() {
    let mut world = World::new();
    let framework = world.framework();
    let whom = |state: &State, victim: &str| {
        let beneficiary = Beneficiary { role: role(), framework: Some(framework.clone()) };
        state
            .preemption_message(&Role::from(victim), Some(&beneficiary))
            .replace("Preempted to make room for ", "")
    };
    assert_eq!(whom(&world.state, "lab/preemptible"), "'name' in the role eng");

    world.apply(Command::Secure(SecurityChange::AddTeam { name: "lab".into(), unix_user: None }));
    world.apply(Command::Secure(SecurityChange::SetBorrowing("lab".into(), true)));
    assert_eq!(whom(&world.state, "lab/preemptible"), "regular work of another role");
    assert_eq!(whom(&world.state, "eng/preemptible"), "'name' in the role eng");

    Arc::make_mut(&mut world.state.security).acls = Some(Arc::default());
    assert_eq!(whom(&world.state, "eng/preemptible"), "regular work");
}

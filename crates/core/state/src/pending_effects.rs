//! Lists the pending effects of a state.
//!
//! A new leader does not replay the effects of earlier leaders. Instead it derives from the state what is
//! still to be done, and does it, possibly for the second time. Frameworks without a stream and agents
//! without a link have no pending effects; theirs are listed when they connect again.

use std::collections::BTreeSet;

use mesarch_fault_injection::{Fault, on};
use mesarch_types::{AgentId, FrameworkId};

use crate::{
    effect::Effect,
    machine::State,
    model::{Framework, Operation, Task, TaskGroup},
};

/// All pending effects.
pub fn open_work(state: &State) -> Vec<Effect> {
    let frameworks = state.frameworks().flat_map(|known| open_work_of_framework(state, &known.id));
    frameworks.chain(state.agents().flat_map(|known| open_work_of_agent(state, &known.id))).collect()
}

/// Pending effects for one framework, in this order: outbox in log order, unacknowledged updates, final
/// statuses of operations, offers, inverse offers. Empty if the framework has no stream.
pub fn open_work_of_framework(state: &State, id: &FrameworkId) -> Vec<Effect> {
    let Some(framework) = state.framework(id).filter(|known| known.is_connected()) else {
        return Vec::new();
    };

    let outbox = framework
        .outbox
        .keys()
        .map(|position| Effect::SendOutbox { framework: id.clone(), position: *position });
    let offers = framework
        .offers
        .iter()
        .map(|offer| Effect::SendOffer { framework: id.clone(), offer: offer.clone() });
    let inverse = state.inverse_offers_of(id).into_iter();
    let inverse = inverse.map(|(agent, _)| Effect::SendInverseOffer { framework: id.clone(), agent });
    let operations = state.operations_of(id).filter(|operation| operation.finished).map(finished);
    let updates = pending_updates(state, framework);

    outbox.chain(updates).chain(operations).chain(offers).chain(inverse).collect()
}

/// Unacknowledged updates of a framework's tasks. After a restore, the framework may have acknowledged an
/// update since the backup and used the task id again. The update therefore waits until the agent attaches
/// and repeats it.
fn pending_updates<'a>(state: &'a State, framework: &'a Framework) -> impl Iterator<Item = Effect> + 'a {
    let due = state.tasks_due_to_framework(&framework.id);
    let due = due.filter(|task| {
        state.agent(&task.agent).is_some_and(|agent| !state.is_unattached_since_restore(agent))
    });
    due.filter_map(|task| {
        let uuid = task.pending()?.uuid?;
        Some(Effect::SendUpdate { framework: framework.id.clone(), task: task.spec.id.clone(), uuid })
    })
}

/// The effect that sends the final status of an operation to its framework.
pub(crate) fn finished(operation: &Operation) -> Effect {
    Effect::SendOperation {
        framework: operation.framework.clone(),
        operation: operation.id.clone(),
        uuid: operation.uuid,
    }
}

/// Pending effects for one agent; empty if the agent has no link.
///
/// Converted resources come first, because launches may use them. Launches come
/// before kills, so that a kill finds its task.
pub fn open_work_of_agent(state: &State, id: &AgentId) -> Vec<Effect> {
    let Some(agent) = state.agent(id).filter(|known| state.is_attached(known)) else {
        return Vec::new();
    };
    // Injected fault: the new leader assumes that its predecessor has carried out all effects.
    if on(Fault::OpenWorkForgotten) {
        return Vec::new();
    }

    let mut effects = Vec::new();
    if agent.is_owed_resources() {
        effects.push(Effect::SendResources { agent: id.clone() });
    }

    let tasks: Vec<&Task> = state.tasks_due_to_agent(id).collect();
    effects.extend(launches(state, &tasks));
    effects.extend(tasks.iter().filter(|task| task.kill.is_some()).map(|task| kill(task)));

    effects.extend(tasks.iter().filter(|task| task.is_ack_unconfirmed).filter_map(|task| acknowledge(task)));
    for ((framework, task, launch), uuid) in &agent.forgetting {
        effects.push(Effect::SendAcknowledgement {
            agent: id.clone(),
            framework: framework.clone(),
            task: task.clone(),
            launch: *launch,
            uuid: *uuid,
        });
    }

    for executor in state.executors_on(id).filter(|executor| executor.shutdown_requested) {
        effects.push(Effect::ShutdownExecutor(executor.key.clone()));
    }
    for framework in &agent.pending_shutdowns {
        effects.push(Effect::ShutdownFramework { agent: id.clone(), framework: framework.clone() });
    }
    effects
}

/// Returns true if the agent must receive a message about the task.
pub(crate) fn is_owed_something(task: &Task) -> bool {
    needs_launch(task) || task.kill.is_some() || task.is_ack_unconfirmed
}

fn needs_launch(task: &Task) -> bool {
    !task.reported && !task.state.is_terminal()
}

/// Launches that the agent has not reported. A group is sent as a unit, with all its tasks that are still in
/// the table.
fn launches(state: &State, tasks: &[&Task]) -> Vec<Effect> {
    let mut groups = BTreeSet::new();
    let mut effects = Vec::new();
    for task in tasks.iter().copied().filter(|task| needs_launch(task)) {
        let Some(group) = state.group_of(task) else {
            effects.push(run(task));
            continue;
        };
        if groups.insert(group.launch) {
            effects.push(run_group(&task.agent, group));
        }
    }
    effects
}

/// The effect that sends a group to its agent.
pub(crate) fn run_group(agent: &AgentId, group: &TaskGroup) -> Effect {
    Effect::RunTaskGroup { agent: agent.clone(), launch: group.launch }
}

fn run(task: &Task) -> Effect {
    Effect::RunTask {
        agent: task.agent.clone(),
        framework: task.framework.clone(),
        task: task.spec.id.clone(),
        launch: task.launch,
    }
}

fn kill(task: &Task) -> Effect {
    Effect::KillTask {
        agent: task.agent.clone(),
        framework: task.framework.clone(),
        task: task.spec.id.clone(),
        launch: task.launch,
    }
}

fn acknowledge(task: &Task) -> Option<Effect> {
    Some(Effect::SendAcknowledgement {
        agent: task.agent.clone(),
        framework: task.framework.clone(),
        task: task.spec.id.clone(),
        launch: task.launch,
        uuid: task.acknowledged?,
    })
}

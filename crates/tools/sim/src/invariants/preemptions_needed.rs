//! Invariants after each command: regular work is never preempted, and each new victim had to go.
//!
//! A victim had to go if its command can add regular use to an agent, and if the victim does not fit beside
//! the regular work and the spared borrowers. The check does not know how the masters choose victims.

use std::collections::BTreeSet;

use mesarch_state::{Command, State};
use mesarch_types::{AgentId, FrameworkId, Resources};

use super::Violation;

const NEEDED: &str = "each preemption has a launch or reservation that needed it";

/// The unit of preemption: a command task, or an executor with its tasks.
#[derive(Debug)]
struct Occupant {
    name: String,
    agent: AgentId,
    resources: Resources,
    is_preemptible: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Preemptions {
    /// The names of the victims that have been checked.
    checked: BTreeSet<String>,
}

impl Preemptions {
    pub(crate) fn count(&self) -> usize {
        self.checked.len()
    }

    /// Checks the new victims. `state` is the state after the command.
    pub(crate) fn check(&mut self, state: &State, command: &Command) -> Result<(), Violation> {
        let mut victims = occupants(state, true);
        victims.retain(|victim| self.checked.insert(victim.name.clone()));
        if let Some(victim) = victims.iter().find(|victim| !victim.is_preemptible) {
            return Err(Violation::new(
                "regular work is never preempted",
                format!("{victim:?} by {command:?}"),
            ));
        }

        // An agent that was unreachable brings back the victims of earlier commands.
        if matches!(command, Command::AttachAgent(_)) {
            return Ok(());
        }

        for victim in &victims {
            if !adds_regular_use(state, command) {
                return Err(Violation::new(NEEDED, format!("{victim:?} is preempted by {command:?}")));
            }
            let room = room_without_victims(state, &victim.agent);
            if room.contains(&victim.resources) {
                return Err(Violation::new(NEEDED, format!("{victim:?} fits into {room} after {command:?}")));
            }
        }
        Ok(())
    }
}

fn adds_regular_use(state: &State, command: &Command) -> bool {
    match command {
        Command::AcceptOffers(accept) => is_regular(state, &accept.framework),
        Command::StepStack(step) => {
            state.stack(&step.stack).is_some_and(|stack| !stack.role.is_preemptible())
        }
        Command::ConvertResources(_) => true,
        _ => false,
    }
}

fn is_regular(state: &State, id: &FrameworkId) -> bool {
    state
        .framework(id)
        .is_some_and(|framework| framework.spec.roles.iter().any(|role| !role.is_preemptible()))
}

fn room_without_victims(state: &State, id: &AgentId) -> Resources {
    let Some(agent) = state.agent(id) else { return Resources::default() };

    // The ledger of regular work also has the places that slots keep between two instances.
    let mut room =
        agent.total().saturating_sub(&Resources::sum(agent.ledger.used().values()).without_allocation());
    for spared in occupants(state, false) {
        if spared.is_preemptible && spared.agent == *id {
            room = room.saturating_sub(&spared.resources);
        }
    }
    room
}

/// Lists either the victims or the other occupants of all agents.
fn occupants(state: &State, are_victims: bool) -> Vec<Occupant> {
    let mut found = Vec::new();
    for task in state.tasks().filter(|task| task.is_victim() == are_victims) {
        if task.spec.executor.is_none() && !task.state.is_terminal() {
            found.push(Occupant {
                name: task.spec.id.to_string(),
                agent: task.agent.clone(),
                resources: task.spec.resources.without_allocation(),
                is_preemptible: task.role.is_preemptible(),
            });
        }
    }

    for executor in state.executors().filter(|executor| executor.is_victim() == are_victims) {
        let tasks = executor.tasks.iter().filter_map(|task| state.task(&executor.key.framework, task));
        let used = tasks.filter(|task| !task.state.is_terminal()).map(|task| &task.spec.resources);
        found.push(Occupant {
            name: format!("the executor of {} with {:?}", executor.key.framework, executor.launch),
            agent: executor.key.agent.clone(),
            resources: Resources::sum(used.chain([&executor.spec.resources])).without_allocation(),
            is_preemptible: executor.role.is_preemptible(),
        });
    }
    found
}

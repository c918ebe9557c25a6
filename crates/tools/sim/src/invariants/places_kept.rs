//! Invariant after each command: no framework takes the place of a slot. After the end of a slot's instance,
//! its resources are neither used by another task nor offered.
//!
//! The check derives the places from launches and tasks, and sums up what the agent has given away. It
//! forgets a place as soon as the slot may have given it up, until the next launch.

use std::collections::BTreeMap;

use mesarch_state::{
    Command, Outcome, State,
    command::ServiceAction,
    model::{Agent, Task, stack::StopReason},
};
use mesarch_types::{AgentId, CommandStamp, Quantities, TaskId, TaskState};

use super::{
    Violation,
    stack_rules::{policy, require, slot_of},
};
use crate::stacks::{Data, SHOP};

/// The name of a service, and the number of a slot.
type SlotKey = (String, usize);

/// The places of the slots, each from its newest launch.
#[derive(Debug, Default)]
pub(super) struct Places(BTreeMap<SlotKey, Place>);

#[derive(Debug)]
struct Place {
    task: TaskId,
    agent: AgentId,
    resources: Quantities,
    /// True if the masters know that the instance has run with local data. The place then outlasts any
    /// absence of the agent.
    has_local_data: bool,
    is_retired: bool,
    is_vacant: bool,
}

fn key_of(task: &TaskId) -> SlotKey {
    let (service, number) = slot_of(task);
    (service.to_owned(), number)
}

impl Places {
    /// Follows the launches, stops and moves of a step.
    pub(super) fn applied(&mut self, state: &State, at: CommandStamp, command: &Command, outcome: &Outcome) {
        let (Command::StepStack(step), Outcome::Done) = (command, outcome) else { return };
        if step.stack != SHOP {
            return;
        }
        let framework = SHOP.into();
        for task in state.tasks_of(&framework).filter(|task| task.launch.index == at.index) {
            let place = Place {
                task: task.spec.id.clone(),
                agent: task.agent.clone(),
                resources: task.spec.resources.quantities(),
                has_local_data: false,
                is_retired: false,
                is_vacant: false,
            };
            self.0.insert(key_of(&task.spec.id), place);
        }
        for (_, action) in &step.actions {
            let ServiceAction::Retire(task, reason) = action else { continue };
            let Some(place) = self.0.get_mut(&key_of(task)).filter(|place| place.task == *task) else {
                continue;
            };
            place.is_retired = true;
            // An earlier instance has returned with the data, so the slot belongs to its agent.
            if *reason == StopReason::Misplaced {
                self.0.remove(&key_of(task));
            }
        }
        // A release is no excuse.
        for change in &step.places {
            let key = (change.service.clone(), change.slot.shown_number() as usize);
            let Some((new, old)) = change.place.as_ref().zip(self.0.get_mut(&key)) else { continue };
            old.resources = old.resources.min(&new.resources.quantities());
            if old.agent != new.agent {
                self.0.remove(&key);
            }
        }
    }

    /// Checks the state after a command. `replicas` has the numbers that the user has asked for.
    pub(super) fn check(
        &mut self,
        state: &State,
        replicas: &BTreeMap<String, usize>,
    ) -> Result<(), Violation> {
        let framework = SHOP.into();
        let live = state.tasks_of(&framework).filter(|task| !task.state.is_terminal());
        let live: Vec<_> = live.map(|task| (slot_of(&task.spec.id), task)).collect();
        self.0.retain(|(service, number), place| {
            let in_slot = live.iter().filter(|(slot, _)| *slot == (service.as_str(), *number));
            let is_wanted = replicas.get(service).is_none_or(|replicas| *number <= *replicas);
            is_wanted && place.follow(state, in_slot.map(|(_, task)| *task))
        });
        let mut vacant = BTreeMap::<_, Vec<_>>::new();
        for place in self.0.values().filter(|place| place.is_vacant) {
            vacant.entry(&place.agent).or_default().push(place);
        }
        for (agent, places) in vacant {
            let Some(agent) = state.agent(agent).filter(|agent| !agent.ledger.is_overcommitted()) else {
                continue;
            };
            let needed =
                places.iter().fold(Quantities::default(), |sum, place| sum.saturating_add(&place.resources));
            let free = free_resources(state, agent);
            require(free.contains(&needed), "no framework takes the place of a slot", (&places, &free))?;
        }
        Ok(())
    }
}

impl Place {
    /// Looks at the live tasks of the slot, and at the agent. Returns false if the slot may have given up
    /// this place.
    fn follow<'a>(&mut self, state: &State, in_slot: impl Iterator<Item = &'a Task>) -> bool {
        let mut has_other = false;
        self.is_vacant = true;
        for task in in_slot {
            if task.spec.id != self.task {
                has_other = true;
                continue;
            }
            self.is_vacant = false;
            let is_local = policy(slot_of(&self.task).0).data.is_some_and(|data| data != Data::SharedPath);
            let has_run = task.reported_by_agent().is_some_and(|report| report.state == TaskState::Running);
            self.has_local_data |= is_local && has_run;
        }
        let returns_to_other = has_other && (self.is_vacant || self.is_retired);
        !returns_to_other
            && (self.has_local_data || state.agent(&self.agent).is_some_and(Agent::accepts_tasks))
    }
}

/// The resources of an agent that no task, executor or offer has.
fn free_resources(state: &State, agent: &Agent) -> Quantities {
    let tasks = agent.tasks.iter().filter_map(|(framework, task)| state.task(framework, task));
    let tasks = tasks.filter(|task| !task.state.is_terminal()).map(|task| &task.spec.resources);
    let executors = state.executors_on(&agent.id).map(|executor| &executor.spec.resources);
    let offers = agent.offers.iter().filter_map(|offer| state.offer(offer)).map(|offer| &offer.resources);
    let taken = tasks.chain(executors).chain(offers);
    taken.fold(agent.total().quantities(), |free, resources| free.saturating_sub(&resources.quantities()))
}

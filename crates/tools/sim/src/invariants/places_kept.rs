//! Invariant after each command: no framework takes the place of a slot. After the end of a slot's instance,
//! its resources are neither used by another task nor offered.
//!
//! The check derives the places from launches and tasks, and sums up what the agent has given away. It
//! forgets a place as soon as the slot may have given it up, until the next launch.

use std::collections::BTreeMap;

use mesarch_state::{
    Command, Outcome, State,
    command::{ServiceAction, StepStack},
    model::{
        Agent,
        stack::{Stack, StopReason},
    },
};
use mesarch_types::{AgentId, CommandStamp, Quantities, TaskId, TaskState};

use super::{Violation, require};
use crate::{
    convert::{Program, SlotName},
    data::is_shared,
    stacks::has_services,
};

/// The places of the slots, each from its newest launch, by the name of the slot.
#[derive(Debug, Default)]
pub(super) struct Places(BTreeMap<String, Place>);

#[derive(Debug)]
struct Place {
    task: TaskId,
    agent: AgentId,
    resources: Quantities,
    mounts: Vec<String>,
    uses_local_data: bool,
    /// True if the masters know that the instance has run with local data. The place then outlasts any
    /// absence of the agent.
    has_local_data: bool,
    has_run: bool,
    is_retired: bool,
    is_vacant: bool,
}

fn key_of(task: &TaskId) -> String {
    SlotName::of_instance(task).to_string()
}

impl Places {
    /// Checks a command. `state` is the state after it.
    pub(super) fn applied(
        &mut self,
        state: &State,
        at: CommandStamp,
        command: &Command,
        outcome: &Outcome,
    ) -> Result<(), Violation> {
        if let (Command::StepStack(step), Outcome::Done) = (command, outcome)
            && let Some(stack) = state.stack(&step.stack).filter(|stack| has_services(stack))
        {
            self.follow_launches(state, stack, at);
            self.follow_moves(step);
        }

        // Most commands concern only offers.
        if !matches!(command, Command::IssueOffers(_) | Command::DeclineOffers(_)) {
            self.0.retain(|_, place| place.follow(state));
        }
        self.check(state)
    }

    fn follow_launches(&mut self, state: &State, stack: &Stack, at: CommandStamp) {
        for task in state.tasks_of(&stack.framework).filter(|task| task.launch.index == at.index) {
            let program = Program::of(&task.spec.info).expect("an instance has a command");
            let mut mounts = program.mounts.values().filter(|mount| mount.is_writable);
            let place = Place {
                task: task.spec.id.clone(),
                agent: task.agent.clone(),
                resources: task.spec.resources.quantities(),
                uses_local_data: program.has_image || mounts.any(|mount| !is_shared(&mount.id(&stack.name))),
                mounts: program.mounts.values().map(|mount| mount.source.clone()).collect(),
                has_local_data: false,
                has_run: false,
                is_retired: false,
                is_vacant: false,
            };
            self.0.insert(key_of(&task.spec.id), place);
        }
    }

    fn follow_moves(&mut self, step: &StepStack) {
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
            let key = SlotName { stack: &step.stack, service: &change.service, number: change.slot.number }
                .to_string();
            let Some((new, old)) = change.place.as_ref().zip(self.0.get_mut(&key)) else { continue };
            old.resources = old.resources.min(&new.resources.quantities());
            if old.agent != new.agent {
                self.0.remove(&key);
            }
        }
    }

    fn check(&self, state: &State) -> Result<(), Violation> {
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
    fn follow(&mut self, state: &State) -> bool {
        let name = SlotName::of_instance(&self.task);
        let Some(stack) = state.stack(name.stack) else { return false };
        let mut slots = stack.services.get(name.service).into_iter().flat_map(|service| service.slots.keys());
        if stack.is_removing_service(name.service) || !slots.any(|id| id.number == name.number) {
            return false;
        }

        // Other data may be on another agent.
        let mounts =
            stack.current_spec(name.service).into_iter().flat_map(|spec| spec.template.mounts.values());
        let has_left = state.unreachable_agent(&self.agent).is_some_and(|away| away.has_left);
        if has_left || !mounts.map(|mount| &mount.source).eq(&self.mounts) {
            return false;
        }

        // Another service may have created the data of an unchanged mount on its own agent.
        let volumes =
            stack.current_spec(name.service).into_iter().flat_map(|spec| stack.mounted_volumes(spec));
        let mut homes = volumes.filter_map(|(id, _)| state.volume(&id)?.location.agent());
        if !self.has_local_data && homes.any(|home| *home != self.agent) {
            return false;
        }

        let live = state.tasks_of(&stack.framework).filter(|task| !task.state.is_terminal());
        let in_slot = live.filter(|task| SlotName::of(&task.spec.id) == Some(name));
        let mut has_other = false;
        self.is_vacant = true;
        for task in in_slot {
            if task.spec.id != self.task {
                has_other = true;
                continue;
            }
            self.is_vacant = false;
            let has_run = task.reported_by_agent().is_some_and(|report| report.state == TaskState::Running);
            self.has_run |= has_run;
            self.has_local_data |= self.uses_local_data && has_run;
        }
        let returns_to_other = has_other && (self.is_vacant || self.is_retired);
        // A slot tries another agent if its program could not be started.
        let was_refused = self.is_vacant && !self.has_run;
        let is_usable = state.agent(&self.agent).is_some_and(|agent| {
            agent.accepts_tasks() && agent.recorded_conditions == 0 && state.is_whitelisted(agent)
        });
        !returns_to_other && !was_refused && (self.has_local_data || is_usable)
    }
}

/// The resources of an agent that no regular task, executor or offer has.
fn free_resources(state: &State, agent: &Agent) -> Quantities {
    let tasks = agent.tasks.iter().filter_map(|(framework, task)| state.task(framework, task));
    let tasks = tasks.filter(|task| !task.state.is_terminal()).map(|task| (&task.role, &task.spec.resources));
    let executors = state.executors_on(&agent.id).map(|executor| (&executor.role, &executor.spec.resources));
    let offers = agent.offers.iter().filter_map(|offer| state.offer(offer));
    let offers = offers.map(|offer| (&offer.role, &offer.resources));

    let regular = tasks.chain(executors).chain(offers).filter(|(role, _)| !role.is_preemptible());
    let taken = regular.map(|(_, resources)| resources);
    taken.fold(agent.total().quantities(), |free, resources| free.saturating_sub(&resources.quantities()))
}

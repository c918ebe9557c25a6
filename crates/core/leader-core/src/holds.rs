//! Connects the allocator's holds to the state: describes the running work, and stores the waits.

use std::{cell::OnceCell, collections::BTreeMap};

use mesarch_allocator::{Allocator, Workload};
use mesarch_fault_injection::{Fault, on};
use mesarch_state::{
    Command, State,
    command::RecordWaits,
    model::{Task, stack::Stack},
};
use mesarch_types::{AgentId, LaunchId, Quantities, Resource, Resources};

use crate::step_context::StepContext;

/// Maximum number of waits in one command.
const WAITS_PER_COMMAND_MAX: usize = 64;

/// Reviews the holds if that is due, and proposes the waits that have changed. No plan may be in flight.
pub(crate) fn review(context: &mut StepContext<'_>, allocator: &mut Allocator) {
    allocator.review_holds(context.now, &StateWorkload { state: context.state, services: OnceCell::new() });

    let changed = allocator.take_changed_waits().into_iter();
    let waits: Vec<_> = changed.map(|((framework, role), wait)| (framework, role, wait)).collect();
    for piece in waits.chunks(WAITS_PER_COMMAND_MAX) {
        context.propose_with_retry(Command::RecordWaits(RecordWaits { waits: piece.to_vec() }));
    }
}

struct StateWorkload<'a> {
    state: &'a State,
    /// Computed only in a review that chooses agents.
    services: OnceCell<ServicePlaces>,
}

/// The sums of the places of all regular services.
#[derive(Default)]
struct ServicePlaces {
    by_agent: BTreeMap<AgentId, Resources>,
    by_team: BTreeMap<String, Quantities>,
}

impl ServicePlaces {
    fn of(state: &State) -> Self {
        let mut sums = Self::default();
        for stack in state.stacks().filter(|stack| !stack.role.is_preemptible()) {
            let services = stack.services.iter().filter(|(name, _)| is_service(stack, name));
            let slots = services.flat_map(|(_, service)| service.slots.values());
            for place in slots.filter_map(|slot| slot.place.as_ref()) {
                let resources = place.resources.without_allocation();
                *sums.by_agent.entry(place.agent.clone()).or_default() += &resources;

                // The place of a lost instance must not count against its replacement.
                if state.agent(&place.agent).is_some_and(|agent| agent.silence.is_none()) {
                    let quota = sums.by_team.entry(stack.role.top_level().to_owned()).or_default();
                    *quota = quota.saturating_add(&resources.filter(Resource::counts_in_quota).quantities());
                }
            }
        }
        sums
    }
}

impl StateWorkload<'_> {
    fn services(&self) -> &ServicePlaces {
        self.services.get_or_init(|| ServicePlaces::of(self.state))
    }

    fn belongs_to_service(&self, task: &Task) -> bool {
        let Some(stack) = self.state.stack_of(&task.framework) else { return false };
        stack.instance(&task.spec.id).is_some_and(|(name, _)| is_service(stack, name))
    }
}

impl Workload for StateWorkload<'_> {
    fn services_on(&self, agent: &AgentId) -> Resources {
        // Injected fault: no agent is suitable for a hold.
        if on(Fault::NoHolds) {
            return self.state.agent(agent).map(|agent| agent.view().total).unwrap_or_default();
        }
        self.services().by_agent.get(agent).cloned().unwrap_or_default()
    }

    fn services_of(&self, team: &str) -> Quantities {
        self.services().by_team.get(team).cloned().unwrap_or_default()
    }

    fn tasks_on(&self, agent: &AgentId) -> Vec<(LaunchId, Resources)> {
        let keys = self.state.agent(agent).into_iter().flat_map(|agent| &agent.tasks);
        keys.filter_map(|(framework, task)| self.state.task(framework, task))
            .filter(|task| !task.state.is_terminal() && !task.role.is_preemptible())
            .filter(|task| !self.belongs_to_service(task))
            .map(|task| (task.launch, task.spec.resources.without_allocation()))
            .collect()
    }
}

fn is_service(stack: &Stack, name: &str) -> bool {
    stack.current_spec(name).is_some_and(|spec| spec.job.is_none())
}

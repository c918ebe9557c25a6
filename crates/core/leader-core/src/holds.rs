//! Connects the allocator's holds to the state: describes the running work, and stores the waits.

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
    allocator.review_holds(context.now, &StateWorkload { state: context.state });

    let changed = allocator.take_changed_waits().into_iter();
    let waits: Vec<_> = changed.map(|((framework, role), wait)| (framework, role, wait)).collect();
    for piece in waits.chunks(WAITS_PER_COMMAND_MAX) {
        context.propose_with_retry(Command::RecordWaits(RecordWaits { waits: piece.to_vec() }));
    }
}

struct StateWorkload<'a> {
    state: &'a State,
}

impl StateWorkload<'_> {
    fn regular_tasks(&self, agent: &AgentId) -> Vec<&Task> {
        let keys = self.state.agent(agent).into_iter().flat_map(|agent| &agent.tasks);
        keys.filter_map(|(framework, task)| self.state.task(framework, task))
            .filter(|task| !task.state.is_terminal() && !task.role.is_preemptible())
            .collect()
    }

    fn belongs_to_service(&self, task: &Task) -> bool {
        let Some(stack) = self.state.stack_of(&task.framework) else { return false };
        stack.instance(&task.spec.id).is_some_and(|(name, _)| is_service(stack, name))
    }

    fn quota_of_services(
        &self,
        includes_stack: impl Fn(&Stack) -> bool,
        includes_agent: impl Fn(&AgentId) -> bool,
    ) -> Quantities {
        let mut sum = Quantities::default();
        for stack in self.state.stacks().filter(|stack| includes_stack(stack) && !stack.role.is_preemptible())
        {
            let services = stack.services.iter().filter(|(name, _)| is_service(stack, name));
            let slots = services.flat_map(|(_, service)| service.slots.values());
            for place in slots.filter_map(|slot| slot.place.as_ref()) {
                if includes_agent(&place.agent) {
                    sum = sum.saturating_add(&place.resources.filter(Resource::counts_in_quota).quantities());
                }
            }
        }
        sum
    }
}

impl Workload for StateWorkload<'_> {
    fn services_on(&self, agent: &AgentId) -> Resources {
        // Injected fault: no agent is suitable for a hold.
        if on(Fault::NoHolds) {
            return self.state.agent(agent).map(|agent| agent.view().total).unwrap_or_default();
        }

        let mut sum = self.state.regular_vacancies_on(agent);
        for task in self.regular_tasks(agent).into_iter().filter(|task| self.belongs_to_service(task)) {
            sum += &task.spec.resources.without_allocation();
        }
        sum
    }

    fn services_of(&self, team: &str) -> Quantities {
        // The place of a lost instance must not count against its replacement.
        let answers = |agent: &AgentId| self.state.agent(agent).is_some_and(|agent| agent.silence.is_none());
        self.quota_of_services(|stack| stack.role.top_level() == team, answers)
    }

    fn all_services(&self, includes: impl Fn(&AgentId) -> bool) -> Quantities {
        self.quota_of_services(|_| true, includes)
    }

    fn tasks_on(&self, agent: &AgentId) -> Vec<(LaunchId, Resources)> {
        let tasks = self.regular_tasks(agent).into_iter().filter(|task| !self.belongs_to_service(task));
        let executors = self.state.executors_on(agent).filter(|executor| !executor.role.is_preemptible());
        tasks
            .map(|task| (task.launch, task.spec.resources.without_allocation()))
            .chain(executors.map(|executor| (executor.launch, executor.spec.resources.without_allocation())))
            .collect()
    }
}

fn is_service(stack: &Stack, name: &str) -> bool {
    stack.current_spec(name).is_some_and(|spec| spec.job.is_none())
}

//! Connects the allocator's holds to the state: describes the running work, stores the waits, and delays the
//! offers of agents that services may need.

use mesarch_allocator::{Allocator, Occupant, Workload};
use mesarch_state::{
    Command, LEVEL_2, State,
    command::RecordWaits,
    model::{
        Executor, Framework, Task,
        stack::{Instance, Stack},
    },
};
use mesarch_types::{AgentId, FrameworkId, Millis, Resources, Role};

use crate::{
    allocator_index::AllocatorIndex,
    proposals::{ProposalKind, RETRY_AFTER},
    step_context::StepContext,
};

/// Maximum number of frameworks in one command with waits.
const FRAMEWORKS_PER_COMMAND_MAX: usize = 64;
/// Maximum number of tasks and offers that one forecast of quota reads. The rest is assumed not to end.
const OCCUPANTS_MAX: usize = 10_000;

/// Reviews the holds if that is due. No plan may be in flight.
pub(crate) fn review(context: &StepContext<'_>, allocator: &mut Allocator) {
    allocator.review_holds(context.now, &StateWorkload { state: context.state, now: context.now });
}

/// Keeps the agents that have arrived for the services that wait. Call it before each plan.
pub(crate) fn delay_arrivals(context: &StepContext<'_>, allocator: &mut Allocator) {
    let arrivals = allocator.take_arrivals();
    if !arrivals.is_empty() && context.state.stacks().any(|stack| may_need_new_agent(stack)) {
        for agent in &arrivals {
            allocator.delay_offers(agent, context.now);
        }
    }
}

/// Keeps the agents on which a stack has freed room for its owed slots that wait. Call it before each plan.
///
/// A slot claims no agent on which other instances have its fixed port or fill its limit per agent. Its stack
/// adds the agent to the claim after the end of such an instance, but the next plan would come first.
pub(crate) fn delay_vacated(context: &StepContext<'_>, index: &mut AllocatorIndex) {
    for (framework, agents) in std::mem::take(&mut index.vacated) {
        if context.state.stack_of(&framework).is_some_and(|stack| may_need_position(stack)) {
            for agent in &agents {
                index.allocator.delay_offers(agent, context.now);
            }
        }
    }
}

/// Like [`delay_arrivals`] at the start of a term, when all agents are new to the allocator.
pub(crate) fn continue_delays(context: &StepContext<'_>, allocator: &mut Allocator) {
    let arrivals = allocator.take_arrivals();
    if context.state.stacks().any(|stack| may_need_new_agent(stack)) {
        for agent in arrivals.iter().filter_map(|id| context.state.agent(id)) {
            allocator.delay_offers(&agent.id, agent.answers_since);
        }
    }
}

/// Returns true if a regular stack has a global service, or a service with a slot that waits.
fn may_need_new_agent(stack: &Stack) -> bool {
    if stack.is_detached_run || stack.role.is_preemptible() || stack.pause.is_some() {
        return false;
    }

    stack.services.iter().any(|(name, service)| {
        stack.current_spec(name).is_some_and(|spec| {
            spec.job.is_none() && (spec.is_global || service.slots.values().any(|slot| slot.wait.is_some()))
        })
    })
}

/// Returns true if a stack has an empty owed slot with a fixed port or a limit per agent.
fn may_need_position(stack: &Stack) -> bool {
    stack.pause.is_none()
        && stack.services.iter().any(|(name, service)| {
            stack.current_spec(name).is_some_and(|spec| spec.limit_per_agent().is_some())
                && service.slots.values().any(|slot| slot.is_displaced())
        })
}

/// Proposes the waits that have changed. One command is in flight at a time, so that no old record can
/// overtake a new one.
#[derive(Clone, Debug, Default)]
pub(crate) struct WaitRecorder {
    in_flight: Vec<FrameworkId>,
    /// The end of the pause after a lost command.
    retry_at: Option<Millis>,
}

impl WaitRecorder {
    /// The time at which [`Self::run`] must be called even without an event.
    pub(crate) fn next(&self) -> Option<Millis> {
        self.retry_at
    }

    pub(crate) fn run(&mut self, context: &mut StepContext<'_>, allocator: &mut Allocator) {
        self.retry_at.take_if(|at| *at <= context.now);
        if !self.in_flight.is_empty() || self.retry_at.is_some() || context.state.level() < LEVEL_2 {
            return;
        }

        let waits = allocator.take_changed_waits(FRAMEWORKS_PER_COMMAND_MAX);
        if !waits.is_empty() {
            self.in_flight = waits.iter().map(|(framework, _)| framework.clone()).collect();
            context.proposals.propose(ProposalKind::Waits, Command::RecordWaits(RecordWaits { waits }));
        }
    }

    pub(crate) fn answered(&mut self) {
        self.in_flight.clear();
    }

    pub(crate) fn lost(&mut self, context: &StepContext<'_>, allocator: &mut Allocator) {
        for framework in self.in_flight.drain(..) {
            allocator.mark_waits_changed(framework);
        }
        self.retry_at = Some(context.after(RETRY_AFTER));
    }
}

struct StateWorkload<'a> {
    state: &'a State,
    now: Millis,
}

impl StateWorkload<'_> {
    /// Describes a task; `None` if it has ended or is preemptible.
    fn of_task(&self, task: &Task) -> Option<Occupant> {
        if task.state.is_terminal() || task.role.is_preemptible() {
            return None;
        }

        let stack = self.state.stack_of(&task.framework);
        let remaining = match stack.and_then(|stack| Some((stack, stack.instance(&task.spec.id)?))) {
            Some((stack, (name, instance))) => self.remaining_of_instance(stack, name, instance),
            None => self.remaining(task.launched_at, task.time_limit()),
        };
        Some(occupant(&task.agent, &task.role, &task.spec.resources, remaining))
    }

    fn remaining_of_instance(&self, stack: &Stack, name: &str, instance: &Instance) -> Millis {
        let Some(job) = stack.current_spec(name).and_then(|spec| spec.job.as_ref()) else {
            return Millis::FOREVER;
        };
        self.remaining(instance.started_at.or(Some(instance.launched_at)), job.timeout)
    }

    fn of_executor(&self, executor: &Executor) -> Option<Occupant> {
        if executor.role.is_preemptible() {
            return None;
        }

        let remaining = self.remaining(executor.launched_at, None);
        Some(occupant(&executor.key.agent, &executor.role, &executor.spec.resources, remaining))
    }

    /// A task is expected to run as long again as it has, but not beyond its limit. If it is past its limit,
    /// only the time since then counts.
    fn remaining(&self, started_at: Option<Millis>, limit: Option<Millis>) -> Millis {
        let age = self.now.saturating_sub(started_at.unwrap_or(self.state.term_began()));
        limit.map_or(age, |limit| age.min(Millis(limit.0.abs_diff(age.0))))
    }

    /// The offers of a framework, and its tasks that belong to no service.
    fn ending_work_of<'a>(&'a self, framework: &'a Framework) -> impl Iterator<Item = Occupant> + 'a {
        let offers = framework.offers.iter().filter_map(|id| self.state.offer(id));
        let offers = offers.map(|offer| occupant(&offer.agent, &offer.role, &offer.resources, Millis::ZERO));

        let has_jobs = |stack: &Stack| stack.services.values().any(|job| job.active_runs().next().is_some());
        let may_end = self.state.stack_of(&framework.id).is_none_or(|stack| has_jobs(stack));
        let tasks = framework.tasks.iter().take_while(move |_| may_end);
        offers.chain(tasks.filter_map(|id| self.of_task(self.state.task(&framework.id, id)?)))
    }
}

impl Workload for StateWorkload<'_> {
    fn on_agent(&self, agent: &AgentId) -> Vec<Occupant> {
        let keys = self.state.agent(agent).into_iter().flat_map(|agent| &agent.tasks);
        let tasks = keys.filter_map(|(framework, id)| self.of_task(self.state.task(framework, id)?));
        let executors = self.state.executors_on(agent).filter_map(|executor| self.of_executor(executor));
        let vacancies =
            occupant(agent, &Role::any(), &self.state.regular_vacancies_on(agent), Millis::FOREVER);
        tasks.chain(executors).chain([vacancies]).collect()
    }

    fn of_team(&self, team: Option<&str>) -> Vec<Occupant> {
        let is_in_team =
            |role: &Role| !role.is_preemptible() && team.is_none_or(|team| role.top_level() == team);
        let frameworks =
            self.state.frameworks().filter(|framework| framework.spec.roles.iter().any(is_in_team));
        let tasks = frameworks.flat_map(|framework| self.ending_work_of(framework)).take(OCCUPANTS_MAX);
        let executors =
            self.state.executors().filter(|executor| is_in_team(&executor.role)).take(OCCUPANTS_MAX);

        let all = tasks.chain(executors.filter_map(|executor| self.of_executor(executor)));
        all.filter(|occupant| is_in_team(&occupant.role) && occupant.remaining < Millis::FOREVER).collect()
    }
}

fn occupant(agent: &AgentId, role: &Role, resources: &Resources, remaining: Millis) -> Occupant {
    Occupant {
        agent: agent.clone(),
        role: role.clone(),
        resources: resources.without_allocation(),
        remaining,
    }
}

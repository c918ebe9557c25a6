//! Finds the next transition of a service or job: a change, such as the start of a rollout, that gives its
//! other records a new meaning. A transition ends the decision about its service, so that the later stages
//! never read records that are about to change.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_state::{
    command::ServiceAction,
    model::stack::{Instance, RunState, Slot, SlotId, StopReason},
};
use mesarch_types::{AgentId, Millis, TaskState, text::service_of_one_off};

use crate::{
    agent_faults,
    agents::{conditions, filter},
    context::{Member, ServiceView},
    data::{self, Binding},
    job,
    orders::ACTIONS_MAX,
    replacement::must_return,
    rollout,
};

type Transition = fn(&ServiceView<'_>) -> Vec<ServiceAction>;

/// The transitions that apply also in a pause.
const ALWAYS: &[Transition] = &[retire_overdue, retire_without_slot];
const REMOVAL: &[Transition] = &[retire_all, remove];
const OF_SERVICE: &[Transition] = &[
    rollout::begin,
    retire_stranded,
    retire_hanging,
    follow_agents,
    retire_without_successor,
    retire_failed_trials,
    retire_unhealthy,
    agent_faults::excuse_failures,
    rollout::end,
];
const OF_JOB: &[Transition] = &[
    rollout::begin,
    retire_stranded,
    retire_hanging,
    job::give_up_unreachable,
    job::retire_timed_out,
    job::end_runs,
    job::follow_rollout,
    fail_runs_on_old_data,
    job::follow_schedule,
    job::remove_one_off,
];

/// Returns the actions of the first transition that has any.
pub(crate) fn transition(view: &ServiceView<'_>) -> Vec<ServiceAction> {
    let further: &[Transition] = if view.context.is_paused() {
        &[job::retire_timed_out]
    } else if view.context.stack.is_removing_service(view.name) {
        REMOVAL
    } else if view.service.revision.is_none() {
        &[rollout::begin]
    } else if view.spec.job.is_some() {
        OF_JOB
    } else {
        OF_SERVICE
    };

    for transition in ALWAYS.iter().chain(further) {
        let actions = transition(view);
        if !actions.is_empty() {
            return actions;
        }
    }
    Vec::new()
}

/// Retires the instances in service for which `reason` returns one.
fn retire_where(
    view: &ServiceView<'_>,
    reason: impl Fn(Member<'_>) -> Option<StopReason>,
) -> Vec<ServiceAction> {
    view.in_service()
        .filter_map(|member| Some(ServiceAction::Retire(member.task.clone(), reason(member)?)))
        .collect()
}

/// Ends the instances on agents whose drain has reached its deadline, without a further shutdown delay.
fn retire_overdue(view: &ServiceView<'_>) -> Vec<ServiceAction> {
    let context = view.context;
    let mut actions = Vec::new();
    for Member { task, instance } in view.reachable() {
        let is_ending = instance
            .retirement
            .is_some_and(|(reason, kill_at)| reason == StopReason::DrainDeadline || context.is_due(kill_at));
        if !is_ending && context.is_drain_overdue(&instance.agent) {
            actions.push(ServiceAction::Retire(task.clone(), StopReason::DrainDeadline));
        }
    }
    actions
}

/// Retires the instances of ended runs, of stopped services and of removed replicas.
fn retire_without_slot(view: &ServiceView<'_>) -> Vec<ServiceAction> {
    retire_where(view, |Member { instance, .. }| {
        if view.service.slots.contains_key(&instance.slot) {
            None
        } else if instance.slot.run > 0 {
            Some(StopReason::RunEnded)
        } else if view.service.is_stopped {
            Some(StopReason::ServiceStopped)
        } else if view.spec.is_global {
            // `follow_agents` may give the instance its slot again.
            None
        } else {
            Some(StopReason::ScaledDown)
        }
    })
}

/// Fails the runs without an instance whose data a deploy has taken from their job or service. A run keeps
/// its definition, so it would migrate or back up the old data.
fn fail_runs_on_old_data(view: &ServiceView<'_>) -> Vec<ServiceAction> {
    let owner = service_of_one_off(view.name).unwrap_or(view.name);

    let mut actions = Vec::new();
    for run in view.service.active_runs() {
        let Some((path, source)) = job::old_data(view, run) else { continue };
        if !job::has_instances(view, run) {
            let reason =
                format!("{owner} no longer keeps {source} in {path}; run it again after the rollout");
            actions.push(ServiceAction::EndRun(run.number, RunState::Failed, reason));
        }
    }
    actions
}

fn retire_all(view: &ServiceView<'_>) -> Vec<ServiceAction> {
    retire_where(view, |_| Some(StopReason::Removed))
}

/// The unreachable instances for which a removal waits. The same service could be deployed again, and would
/// not know about them.
pub(crate) fn awaited<'v>(view: &'v ServiceView<'_>) -> impl Iterator<Item = &'v Instance> {
    let instances = view.service.instances.values().map(|instance| &**instance);
    instances.filter(|instance| !instance.is_reachable && must_return(view, instance))
}

fn remove(view: &ServiceView<'_>) -> Vec<ServiceAction> {
    let context = view.context;
    let has_unknown_tasks =
        !context.unknown.is_empty() || context.state.unreachable_unknown_writer(context.stack).is_some();
    let has_tasks = view.reachable().next().is_some() || (context.stack.is_removing && has_unknown_tasks);
    if has_tasks || awaited(view).next().is_some() {
        return Vec::new();
    }

    vec![ServiceAction::Remove]
}

/// Retires the instances that wait for an engine that does not answer, if another agent is fit for them.
/// Otherwise an engine that is only slow would get the same start again and again, and finish none.
fn retire_stranded(view: &ServiceView<'_>) -> Vec<ServiceAction> {
    retire_where(view, |Member { instance, .. }| {
        let spec = view.spec_in(instance.revision);
        let moves = conditions::is_stranded(view, instance)
            && data::may_start_elsewhere(view, instance)
            && view.context.state.agents().any(|agent| filter::accepts(view, spec, agent));
        if moves { Some(StopReason::Stranded) } else { None }
    })
}

/// Retires the instances whose program has not started within the deadline.
fn retire_hanging(view: &ServiceView<'_>) -> Vec<ServiceAction> {
    retire_where(view, |member| {
        let deadline = start_deadline(view, member)?;
        if view.context.is_due(deadline) { Some(StopReason::StartDeadline) } else { None }
    })
}

/// The cluster time by which the program of an instance must start; `None` if the instance is not starting,
/// or if its agent could not report the start.
pub(crate) fn start_deadline(view: &ServiceView<'_>, member: Member<'_>) -> Option<Millis> {
    let state = view.context.state;
    let instance = member.instance;
    let is_starting =
        !instance.has_run && matches!(view.task(member)?.state, TaskState::Staging | TaskState::Starting);
    if !is_starting || !state.is_attached(state.agent(&instance.agent)?) {
        return None;
    }

    // Each failure extends the deadline, so that a download that is only slow succeeds in the end.
    let failures = view.service.slots.get(&instance.slot).map_or(0, |slot| slot.failures);
    let extension = Millis(view.spec.update.deadline.0.saturating_mul(failures.into()));
    Some(view.deadline_after(instance.launched_at.saturating_add(extension)))
}

/// Gives a global service one slot on each matching agent.
fn follow_agents(view: &ServiceView<'_>) -> Vec<ServiceAction> {
    if !view.spec.is_global || view.service.is_stopped {
        return Vec::new();
    }

    let occupied: BTreeMap<_, _> = view
        .with_task()
        .filter(|member| member.instance.retirement.is_none())
        .map(|Member { instance, .. }| (&instance.agent, instance.slot))
        .collect();
    let mut wanted: BTreeSet<&AgentId> =
        filter::global_agents(view).into_iter().map(|agent| &agent.id).collect();
    for agent in occupied.keys().filter_map(|id| view.context.state.agent(id)) {
        if !wanted.contains(&agent.id) && filter::matches(view, agent, view.spec) {
            wanted.insert(&agent.id);
        }
    }
    if wanted.is_empty() {
        // The constraint probably has a typing error. The instances stay, and the rollout fails.
        wanted.extend(occupied.keys());
    }

    let slots = &view.service.slots;
    let mut actions = Vec::new();
    for (id, slot) in slots {
        if let Some(agent) = &slot.agent
            && wanted.contains(agent)
        {
            wanted.remove(agent);
        } else {
            actions.push(ServiceAction::RemoveSlot(*id));
        }
    }

    // The agents that remain in `wanted` have no slot.
    let ids = (1..).map(|number| SlotId { run: 0, number });
    let mut unused = ids.filter(|id| !slots.contains_key(id) && view.members(*id).next().is_none());
    let mut added = Vec::new();
    for agent in wanted.into_iter().take(ACTIONS_MAX) {
        // An agent that returns gets the slot of its instance again.
        let earlier = occupied.get(agent).copied().filter(|id| !slots.contains_key(id));
        if let Some(id) = earlier.or_else(|| unused.next()) {
            added.push((id, agent.clone()));
        }
    }
    if !added.is_empty() {
        actions.push(ServiceAction::AddSlots(added));
    }
    actions
}

/// Retires the instances that stop although no other instance replaces them.
fn retire_without_successor(view: &ServiceView<'_>) -> Vec<ServiceAction> {
    retire_where(view, |Member { instance, .. }| match view.service.slots.get(&instance.slot) {
        None => Some(StopReason::Misplaced),
        Some(slot) if slot.is_complete => Some(StopReason::Surplus),
        Some(_) if is_next_in_drain(view, instance) => Some(StopReason::Drain),
        Some(_) => None,
    })
}

/// Returns true if an instance cannot leave its draining agent, and no task there stops before it. Instances
/// with data follow all tasks that can move, and global ones come last, because the others may need them.
fn is_next_in_drain(view: &ServiceView<'_>, instance: &Instance) -> bool {
    let state = view.context.state;
    if !view.context.is_draining(&instance.agent) {
        return false;
    }

    let own = data::binding(state, view.context.stack, view.name, instance);
    if own == Binding::Free {
        return false;
    }

    let keys = state.agent(&instance.agent).into_iter().flat_map(|agent| &agent.tasks);
    let mut tasks =
        keys.filter_map(|(framework, id)| state.task(framework, id)).filter(|task| !task.state.is_terminal());
    tasks.all(|task| {
        let Some(stack) = state.stack_of(&task.framework) else { return false };
        let Some((name, other)) = stack.instance(&task.spec.id) else { return false };
        data::binding(state, stack, name, other) >= own
    })
}

/// Retires the [failed trials](rollout::is_failed_trial) of an update at once, because the service may be
/// down until the rollback. All other instances get time: they may be databases that recover or migrate.
fn retire_failed_trials(view: &ServiceView<'_>) -> Vec<ServiceAction> {
    retire_where(view, |Member { instance, .. }| {
        let has_failed = rollout::is_failed_trial(view, instance) && !rollout::may_migrate(view, instance);
        if has_failed { Some(StopReason::Unhealthy) } else { None }
    })
}

/// The cluster time at which an instance has been unhealthy for `replace_unhealthy_after`. The period begins
/// again with each leader, because the report of a recovery may still wait at the agent.
pub(crate) fn recovery_deadline(view: &ServiceView<'_>, instance: &Instance) -> Option<Millis> {
    let since = instance.unhealthy_since?.max(view.context.state.term_began());
    Some(since.saturating_add(view.spec.restart.replace_unhealthy_after))
}

/// Retires one instance that stays unhealthy, unless the last one still lacks a successor with a result. If
/// all checks fail because a database is down, the service is thus not restarted as a whole.
fn retire_unhealthy(view: &ServiceView<'_>) -> Vec<ServiceAction> {
    let slots = &view.service.slots;
    let unhealthy = view
        .in_service()
        .filter(|member| recovery_deadline(view, member.instance).is_some_and(|at| view.context.is_due(at)));
    let next = unhealthy
        .min_by_key(|member| slots.get(&member.instance.slot).map(|slot| (!slot.is_updating, slot.failures)));
    let Some(next) = next else { return Vec::new() };

    let is_stopping =
        view.reachable().any(|member| matches!(member.instance.retirement, Some((StopReason::Unhealthy, _))));
    if is_stopping || slots.iter().any(|(id, slot)| is_recovering(view, *id, slot)) {
        return Vec::new();
    }

    vec![ServiceAction::Retire(next.task.clone(), StopReason::Unhealthy)]
}

/// Returns true if the successor of an unhealthy instance is under way, and has no result of its check yet.
fn is_recovering(view: &ServiceView<'_>, id: SlotId, slot: &Slot) -> bool {
    slot.last_end.as_ref().is_some_and(|end| end.was_unhealthy)
        && slot.wait.is_none_or(|(reason, _)| reason.is_routine())
        && view.members(id).all(|member| member.instance.is_healthy.is_none())
}

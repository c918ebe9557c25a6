//! Runs the stages for all services of a stack, and combines their results into one step.

use std::collections::BTreeSet;

use mesarch_state::{
    State,
    command::{ServiceAction, StepStack},
    model::stack::{Stack, StopReason, WaitReason},
};
use mesarch_types::{AgentId, Millis, Resources, TaskId, data::VolumeId};

use crate::{
    agent_faults,
    budget::budget,
    classify::classify,
    context::{Context, Inputs, Pull, ServiceView},
    job,
    orders::{ACTIONS_MAX, Orders, empty_step},
    placement::{demand::OfferTurn, place, supply::Supply},
    rollout, survey, transition,
    unknown::replaced_tasks,
    wakeup::Wakeup,
};

/// The result of one look at a stack.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Decision {
    /// The command to commit, after which the stack needs the next decision. `None` if there is nothing to do
    /// now.
    pub step: Option<StepStack>,
    /// Cluster time at which a delay or a deadline ends.
    pub timer: Option<Millis>,
    /// Cluster time for the next look at inputs that change without a `Change::Stack`: other agents, and the
    /// time of day.
    pub poll: Option<Millis>,
    /// The resources that the stack would accept at once.
    pub wanted: Vec<(AgentId, Resources)>,
    /// The volumes about which the agents should be asked, for [`locate`](survey::locate). Each decision
    /// repeats them while a location stays unclear.
    pub questions: BTreeSet<VolumeId>,
    /// The images that agents should pull, for [`Inputs::pulls`]. Each decision repeats them while it needs
    /// their results.
    pub pulls: BTreeSet<Pull>,
}

impl Decision {
    /// The latest cluster time for the next decision, even if the stack does not change.
    pub fn wake(&self) -> Option<Millis> {
        self.timer.into_iter().chain(self.poll).min()
    }
}

/// Decides the next step of a stack.
pub fn decide(state: &State, stack: &Stack, inputs: Inputs<'_>) -> Decision {
    let context = Context::new(state, stack, inputs);
    let mut supply = Supply::new(state, stack);
    let mut step = empty_step(stack);
    let mut wakeup = Wakeup::of_stack(&context);

    // A service that may run anywhere must not take the only agent of another one.
    let mut names: Vec<_> = stack.services.keys().collect();
    names.sort_by_key(|name| {
        stack.current_spec(name).is_some_and(|spec| spec.placement.constraints.is_empty())
    });

    let framework = state.framework(&stack.framework);
    if let Some(framework) = framework {
        names.sort_by_cached_key(|name| OfferTurn::of(framework, name));
    }

    let mut defers_answer = false;
    for name in names {
        let Some(view) = ServiceView::new(&context, name) else {
            step.actions.push((name.clone(), ServiceAction::Remove));
            continue;
        };
        let mut actions = transition::transition(&view);
        if !actions.is_empty() {
            let mut demands = framework.into_iter().flat_map(|framework| framework.demands());
            defers_answer |= demands.any(|demand| demand.service == *name);
        } else if !context.is_paused() {
            actions = decide_slots(&view, &mut supply, &mut step);
        }
        step.actions.extend(actions.into_iter().map(|action| (name.clone(), action)));
        wakeup.add_service(&view);
    }

    let kills = retired_tasks(&context).into_iter().chain(replaced_tasks(&context));
    step.kills = kills.take(ACTIONS_MAX).cloned().collect();

    // In a full step, the reasons for waits are left out first.
    step.actions.sort_by_key(|(_, action)| matches!(action, ServiceAction::SetWait(..)));
    step.actions.truncate(ACTIONS_MAX);

    let pulls = std::mem::take(&mut supply.pulls);
    let wanted = supply.answer_offers(&mut step);

    // The waiting slots of a service in transition have had no turn. The next decision follows at once, and
    // they must not lose their offers or holds meanwhile.
    if defers_answer {
        step.offers = None;
        step.declines.clear();
    }

    Decision {
        step: if step == empty_step(stack) { None } else { Some(step) },
        timer: wakeup.timer,
        poll: wakeup.poll,
        wanted,
        questions: survey::questions(&context),
        pulls,
    }
}

/// Adds the launches and places of a service to the step, and returns its actions.
fn decide_slots<'a>(
    view: &ServiceView<'a>,
    supply: &mut Supply<'a>,
    step: &mut StepStack,
) -> Vec<ServiceAction> {
    let mut orders = slot_orders(view);
    place(view, &mut orders, supply, step);

    let mut actions = orders.actions;
    for (id, slot) in &view.service.slots {
        let reason = orders.waits.get(id).copied();
        if reason != slot.wait.map(|(known, _)| known) {
            actions.push(ServiceAction::SetWait(*id, reason));
        }
    }
    actions
}

/// Returns what the slots should do while there is no transition.
fn slot_orders<'a>(view: &ServiceView<'a>) -> Orders<'a> {
    if view.context.stack.is_removing_service(view.name) {
        let waits =
            transition::awaited(view).map(|instance| (instance.slot, WaitReason::Unreachable)).collect();
        return Orders { waits, ..Orders::default() };
    }
    if let Some(job) = &view.spec.job {
        return job::orders(view, job);
    }

    // A slot that the rollout reaches now gets a new target, so the next decision classifies it.
    let reached = rollout::reached_slots(view);
    let open = view.service.slots.iter().filter(|(id, slot)| !slot.is_complete && !reached.contains(id));
    let targets: Vec<_> = open.filter_map(|(id, _)| view.target(*id)).collect();

    let mut orders = budget(view, classify(view, &targets));
    orders.actions.extend(rollout::completed_slots(view).into_iter().map(ServiceAction::CompleteSlot));
    orders.actions.extend(reached.into_iter().map(ServiceAction::UpdateSlot));
    orders.actions.extend(agent_faults::update_blocked(view));
    orders
}

/// The retired instances whose shutdown delay is over. In a pause, only requests of users, time limits and
/// drains stop instances.
fn retired_tasks<'a>(context: &Context<'a>) -> Vec<&'a TaskId> {
    let mut tasks = Vec::new();
    for (id, instance) in context.stack.services.values().flat_map(|service| &service.instances) {
        let Some((reason, kill_at)) = instance.retirement else { continue };
        let is_requested = matches!(
            reason,
            StopReason::RunEnded
                | StopReason::ScaledDown
                | StopReason::ServiceStopped
                | StopReason::TimeLimit
        );
        let may_stop = !context.is_paused() || is_requested || context.is_drain_overdue(&instance.agent);
        if may_stop && context.is_due(kill_at) && context.is_killable(id) {
            tasks.push(id);
        }
    }
    tasks
}

//! The earliest time for the successor of an instance. A successor must not write beside its predecessor, and
//! a program that crashes must not restart in a tight loop.

use mesarch_fault_injection::{Fault, on};
use mesarch_proto::fields;
use mesarch_state::model::stack::{Instance, RestartPolicy, Slot, WaitReason};
use mesarch_types::Millis;

use crate::{
    context::{Context, ServiceView, Target},
    data::{self, Binding},
};

/// The least restart delay from which the doubling starts.
const BACKOFF_BASE_MIN: Millis = Millis(100);

/// Default time for which an agent is silent before its instances are replaced.
const REPLACE_AFTER: Millis = Millis::from_secs(10);

/// Returns true if no other instance of its slot may run beside this one.
pub(crate) fn stops_first(view: &ServiceView<'_>, instance: &Instance) -> bool {
    view.spec.is_always_stop_first() || instance.keeps_anonymous_volumes
}

/// Returns true if an instance on a silent or unreachable agent must not be replaced now.
pub(crate) fn must_return(view: &ServiceView<'_>, instance: &Instance) -> bool {
    !view.context.is_due(awaited_until(view, instance))
}

/// The cluster time at which the present wait for an instance on a silent or unreachable agent ends.
pub(crate) fn awaited_until(view: &ServiceView<'_>, instance: &Instance) -> Millis {
    let context = view.context;
    let binding = data::binding(context.state, context.stack, view.name, instance);
    if binding == Binding::Data {
        return Millis::FOREVER;
    }

    // A job's task gets a successor only on request. A one-off command writes the data of its service.
    let is_of_service = view.spec.job.is_none() || view.service.one_off.is_some();
    let is_only_writer = data::is_only_shared_writer(view, instance);
    let may_still_write = is_of_service && is_only_writer && !on(Fault::IgnorePredecessor);
    let delay = match view.spec.restart.replace_after {
        None if may_still_write => Some(Millis::FOREVER),
        configured => configured,
    };

    // The agent is silent, but not yet marked unreachable.
    if let Some(silence) = context.state.agent(&instance.agent).and_then(|agent| agent.silence) {
        if silence.excuse.is_some() || binding != Binding::Free {
            return Millis::FOREVER;
        }
        let replace_at = silence.since.saturating_add(delay.unwrap_or(REPLACE_AFTER));

        // A new leader gives agents time to find it. But a slot that already seeks room must keep its claim.
        let wait = view.service.slots.get(&instance.slot).and_then(|slot| slot.wait);
        let seeks_room =
            wait.is_some_and(|(reason, since)| reason != WaitReason::Unreachable && since >= replace_at);
        return if seeks_room { replace_at } else { replace_at.max(context.agents_back_at()) };
    }

    let unreachable = context.state.unreachable_agent(&instance.agent);
    let silence = unreachable.and_then(|unreachable| unreachable.agent.silence);
    if silence.is_some_and(|silence| silence.excuse.is_some())
        && let Some(back_at) = context.excused_agents_back_at()
        && !context.is_due(back_at)
    {
        return back_at;
    }

    match (delay, unreachable) {
        (Some(delay), Some(unreachable)) => {
            silence.map_or(unreachable.since, |silence| silence.since).saturating_add(delay)
        }
        _ if may_still_write => Millis::FOREVER,
        _ => Millis::ZERO,
    }
}

/// The cluster time until which a slot waits, because a writer on a gone agent may still use its data.
pub(crate) fn blocked_until(view: &ServiceView<'_>, target: Target<'_>) -> Millis {
    let Context { state, stack, .. } = view.context;
    state.blocked_until(stack, view.name, target.revision)
}

/// The time between the stop signal and SIGKILL in an encoded `TaskInfo`; zero if it names none.
pub(crate) fn grace_period(task_info: &[u8]) -> Millis {
    let period = fields::TaskInfo(task_info).kill_policy().and_then(|policy| policy.grace_period);
    Millis(period.map_or(0, |period| period.nanoseconds.unsigned_abs() / 1_000_000))
}

/// Returns true if a slot must wait after a failure.
pub(crate) fn is_in_restart_delay(view: &ServiceView<'_>, slot: &Slot) -> bool {
    !view.context.is_due(restart_time(&view.spec.restart, slot))
}

/// Returns the cluster time at which the restart delay of a slot ends.
pub fn restart_time(policy: &RestartPolicy, slot: &Slot) -> Millis {
    let Some(end) = slot.last_failure() else { return Millis::ZERO };
    if end.seeks_path {
        return end.at.saturating_add(policy.delay);
    }

    let base = if slot.failures == 1 { policy.delay } else { policy.delay.max(BACKOFF_BASE_MIN) };
    let doubled = Millis(base.0.saturating_mul(2_u64.saturating_pow(slot.failures - 1)));
    end.at.saturating_add(doubled.min(policy.backoff_max.max(policy.delay)))
}

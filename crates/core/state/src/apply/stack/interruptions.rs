//! Tells the failures of a program from *interruptions*: ends of instances that an agent or a user has
//! caused. An interruption says nothing about a revision, so it must not fail a rollout.

use mesarch_proto::report::{EndCause, InstanceReport};
use mesarch_types::{Millis, Reason, TaskState};

use crate::model::{
    Task,
    stack::{Instance, Rollout, Service, Stack, StopReason},
};

/// Number of interruptions in a row that restart the deadline of a rollout. Further ones do not, because the
/// program itself may kill its executor or its machine.
const INTERRUPTIONS_MAX: u32 = 3;

/// Returns true if an instance has ended because of its program or its definition.
pub(super) fn is_own_failure(instance: &Instance, task: &Task) -> bool {
    match instance.retirement {
        Some((reason, _)) => reason == StopReason::Unhealthy,
        None => !is_interruption(instance, task),
    }
}

/// Returns true if an instance has ended because of its agent, or because a user has killed it.
pub(super) fn is_interruption(instance: &Instance, task: &Task) -> bool {
    if let Some((reason, _)) = instance.retirement {
        return reason.is_drawback()
            || matches!(reason, StopReason::Drain | StopReason::DrainDeadline | StopReason::Stranded);
    }
    if !matches!(task.state, TaskState::Failed | TaskState::Finished | TaskState::Error) {
        return true;
    }

    // A reboot is reported as the end of the executor.
    task.forwarded().is_some_and(|last| {
        matches!(last.reason, Some(Reason::ExecutorTerminated | Reason::ExecutorRegistrationTimeout))
            || InstanceReport::of_status(&last.status).end_cause() == EndCause::Interrupted
    })
}

/// Returns true if the masters have ended a task because they removed its agent. The program may still run.
pub(super) fn is_removed_with_agent(task: &Task) -> bool {
    let reason = task.forwarded().and_then(|last| last.reason);
    matches!(reason, Some(Reason::AgentRemoved | Reason::AgentRemovedByOperator))
}

/// Returns true if an instance has ended only to make room for regular work. Its slot then counts nothing.
///
/// The agent reports TASK_KILLED if a kill came first. A later retirement changes nothing: a victim may fail
/// its check or reach its time limit while it stops.
pub(super) fn is_preemption(task: &Task) -> bool {
    match task.state {
        TaskState::Killed => false,
        // The state can arrive before the update with the reason, and the agent can be lost in between.
        TaskState::Gone if task.is_victim() => true,
        _ => task.forwarded().is_some_and(|last| last.reason == Some(Reason::ContainerPreempted)),
    }
}

impl Service {
    /// Restarts the deadline of a rollout that waits for the slot. There is no limit, because a program
    /// cannot cause its own preemption.
    pub(super) fn record_preemption(&mut self, now: Millis, instance: &Instance) {
        let is_awaited = self.slots.get(&instance.slot).is_some_and(|slot| slot.is_unproven());
        if is_awaited && self.rollout.phase.is_active() {
            self.rollout.progress_at = self.rollout.progress_at.max(now);
        }
    }
}

impl Stack {
    /// Restarts the deadline of a rollout that has lost a new instance, whose successor needs the full time.
    pub(super) fn record_interruption(&mut self, now: Millis, name: &str, instance: &Instance) -> Option<()> {
        let is_current = instance.fingerprint == self.current_spec(name)?.template.fingerprint;
        let service = self.service_mut(name)?;
        let is_new = is_current && service.slots.get(&instance.slot)?.is_unproven();

        let rollout = &mut service.rollout;
        if is_new && rollout.phase.is_active() && rollout.interruptions < INTERRUPTIONS_MAX {
            rollout.interruptions += 1;
            rollout.progress_at = rollout.progress_at.max(now);
        }
        Some(())
    }
}

impl Rollout {
    /// Stops or continues the clock of the deadline.
    pub(super) fn set_blocked(&mut self, now: Millis, is_blocked: bool) {
        if let Some(since) = self.blocked_since {
            let blocked_for = now.saturating_sub(since.max(self.progress_at));
            self.progress_at = self.progress_at.saturating_add(blocked_for);
        }
        self.blocked_since = if is_blocked { Some(now) } else { None };
    }
}

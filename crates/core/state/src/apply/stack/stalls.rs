//! Counts the [`Stalls`] of slots. Without them, the scheduler would hand a program that stalls its machine
//! to one agent after the other, until all are down.

use mesarch_types::Millis;

use crate::model::{
    Excuse, Silence,
    stack::{Instance, Service, Stalls},
};

/// Time after its start in which an instance is suspected if its agent falls silent.
const STALL_WINDOW: Millis = Millis::from_secs(60);

/// Returns true if a silence is new, and may be caused by this instance. Each instance counts only once. Runs
/// do not count, because they wait for their agents.
pub(super) fn is_stall(instance: &Instance, silence: Silence) -> bool {
    // The machine may have stalled before its agent could report the start.
    let is_early = instance.started_at.is_none_or(|start| silence.since.saturating_sub(start) < STALL_WINDOW);
    let may_count = instance.is_reachable && !instance.has_stalled && instance.slot.run == 0;
    is_early && may_count && !silence.excuse.is_some_and(Excuse::is_known_cause)
}

impl Service {
    pub(super) fn count_stall(&mut self, now: Millis, instance: &Instance) {
        let Some(slot) = self.slot_mut(instance.slot) else { return };
        let fingerprint = instance.fingerprint;
        let earlier = slot.stalls.filter(|stalls| stalls.fingerprint == fingerprint);
        let count = earlier.map_or(1, |stalls| stalls.count.saturating_add(1));
        slot.stalls = Some(Stalls { fingerprint, count, last_at: now });
    }

    /// Forgets the stalls of a slot if this instance shows that their template is harmless.
    pub(super) fn reset_stalls(&mut self, now: Millis, instance: &Instance) {
        let runs_since = if instance.has_stalled { instance.ready_since } else { instance.started_at };
        if instance.is_reachable
            && runs_since.is_some_and(|since| now.saturating_sub(since) >= STALL_WINDOW)
            && let Some(slot) = self.slot_mut(instance.slot)
        {
            slot.stalls.take_if(|stalls| stalls.fingerprint == instance.fingerprint);
        }
    }
}

//! Keeps the quota of services that have lost their place, until their replacements have asked for it.
//!
//! The quota is free at once, but a stack declares its replacements a moment later, and one after the other.
//! Waiting tasks of the same role would take the quota meanwhile, and the service would stay down until they
//! end.

use mesarch_types::{Millis, Quantities, Role};

use crate::allocator::Allocator;

/// Time for which the quota is kept.
const KEPT_FOR: Millis = Millis::from_secs(10);

/// Quota that counts as used for all clients, except for replacements.
#[derive(Debug)]
pub(super) struct LostQuota {
    amounts: Vec<(Role, Quantities)>,
    until: Millis,
}

impl Allocator {
    /// Keeps these amounts of quota for replacements, instead of any earlier amounts.
    pub fn keep_lost_quota(&mut self, amounts: Vec<(Role, Quantities)>, now: Millis) {
        self.release_lost_quota();
        if !amounts.is_empty() {
            self.holds.lost_quota = Some(LostQuota { amounts, until: now.saturating_add(KEPT_FOR) });
        }
    }

    /// The time at which [`Allocator::expire_lost_quota`] has work.
    pub(crate) fn next_lost_quota_expiry(&self) -> Option<Millis> {
        self.holds.lost_quota.as_ref().map(|lost| lost.until)
    }

    pub(crate) fn expire_lost_quota(&mut self, now: Millis) {
        if self.next_lost_quota_expiry().is_some_and(|until| until <= now) {
            self.release_lost_quota();
        }
    }

    fn release_lost_quota(&mut self) {
        if self.holds.lost_quota.take().is_some() {
            self.agents.dirty.unite(&self.agents.withheld_for_quota);
        }
    }

    /// Takes the lost quota for the rest of a plan (`sign` 1), or releases it (−1).
    pub(super) fn book_lost_quota(&mut self, sign: i64) {
        let Some(lost) = &self.holds.lost_quota else { return };
        for (role, amounts) in &lost.amounts {
            let quota = self.quotas.of_role(role);
            for (name, amount) in amounts.iter() {
                self.quotas.give(quota, self.kinds.number(name), amount.0.wrapping_mul(sign));
            }
        }
    }
}

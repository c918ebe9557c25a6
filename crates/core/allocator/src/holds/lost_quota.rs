//! Keeps the quota of services whose agent was removed, until their replacements can ask for it.
//!
//! The removal frees the quota at once, but a stack declares the replacement only after its restart delay.
//! Waiting tasks of the same role would take the quota meanwhile, and the service would stay down until they
//! end. A new leader does not know the kept quota.

use mesarch_types::{Millis, Quantities, Resources, Role};

use crate::{allocator::Allocator, quota::counts};

/// Time for which the quota is kept.
const KEPT_FOR: Millis = Millis::from_secs(10);

/// Quota that counts as used for all clients, except for replacements.
#[derive(Debug)]
pub(super) struct LostQuota {
    role: Role,
    amounts: Quantities,
    until: Millis,
}

impl Allocator {
    /// Records that services in `role` have lost these resources, because their agent was removed.
    pub fn keep_lost_quota(&mut self, role: &Role, resources: &Resources, now: Millis) {
        if self.quotas.of_role(role).is_none() {
            return;
        }

        self.holds.lost_quota.push_back(LostQuota {
            role: role.clone(),
            amounts: resources.filter(counts).quantities(),
            until: now.saturating_add(KEPT_FOR),
        });
    }

    /// The next time at which [`Allocator::expire_lost_quota`] has work.
    pub(crate) fn next_lost_quota_expiry(&self) -> Option<Millis> {
        self.holds.lost_quota.front().map(|lost| lost.until)
    }

    pub(crate) fn expire_lost_quota(&mut self, now: Millis) {
        while self.next_lost_quota_expiry().is_some_and(|until| until <= now) {
            self.holds.lost_quota.pop_front();
            self.agents.dirty.unite(&self.agents.withheld_for_quota);
        }
    }

    /// Takes the lost quota for the rest of a plan (`sign` 1), or releases it (−1).
    pub(super) fn book_lost_quota(&mut self, sign: i64) {
        for lost in &self.holds.lost_quota {
            let quota = self.quotas.of_role(&lost.role);
            for (name, amount) in lost.amounts.iter() {
                self.quotas.give(quota, self.kinds.number(name), amount.0.wrapping_mul(sign));
            }
        }
    }
}

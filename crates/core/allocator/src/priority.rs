//! Strict priority: the contender with the highest priority is served first, however much it holds.
//!
//! A role's priority orders its whole subtree among the sibling roles. A framework's priority orders it
//! within its role. Contenders with equal priority share by dominant share. Frameworks with low priority only
//! get what others decline, and starve if they decline nothing
//! ([`Allocator::queue`](crate::Allocator::queue) lists them). Quota guarantees are served before any
//! priority.

use crate::{Contender, Drf, Policy, Rank};

/// Serves the highest priority first, and among equal priorities the smallest weighted dominant share.
#[derive(Clone, Copy, Debug, Default)]
pub struct StrictPriority;

impl Policy for StrictPriority {
    fn rank(&self, contender: &Contender<'_>) -> Rank {
        Rank { tier: -i64::from(contender.priority), ..Drf.rank(contender) }
    }
}

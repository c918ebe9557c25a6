//! Weighted dominant resource fairness (DRF).

use crate::{Contender, Policy, Rank};

/// Serves the contender with the smallest weighted dominant share first. Contenders with equal shares take
/// turns.
#[derive(Clone, Copy, Debug, Default)]
pub struct Drf;

impl Policy for Drf {
    fn rank(&self, contender: &Contender<'_>) -> Rank {
        let share = contender.usage.dominant_share().per_weight(contender.weight_thousandths);
        Rank { tier: 0, share, allocations: contender.allocations }
    }
}

//! Weighted random policy: each agent is offered to a randomly chosen framework.

use crate::{Contender, Policy, Rank, Ranking, Share};

/// Chooses among siblings at each level of the role tree, separately for each agent. The probability is
/// proportional to the weight.
///
/// The choices depend on the allocator's seed and the number of the plan, so the same history gives the same
/// offers.
#[derive(Clone, Copy, Debug, Default)]
pub struct WeightedRandom;

impl Policy for WeightedRandom {
    fn rank(&self, contender: &Contender<'_>) -> Rank {
        Rank { share: Share::drawn(contender.random_bits, contender.weight_thousandths), ..Rank::default() }
    }

    fn ranking(&self) -> Ranking {
        Ranking::PerAgent
    }
}

//! The policy's order of the clients.

use std::cmp::Ordering;

use super::Accounting;
use crate::{
    hash::mix,
    index::{AgentIx, ClientIx},
    role_tree::{AgentRanking, RankContext},
};

impl Accounting {
    /// The seed of the current plan, for policies with random choices.
    pub(crate) fn seed(&self) -> u64 {
        mix(self.config.seed ^ mix(self.sequence))
    }

    /// Updates the cached ranks.
    pub(crate) fn refresh_order(&mut self) {
        if self.ranker.advance(self.now) {
            self.tree.mark_all_stale();
        }
        self.tree.refresh(&RankContext { ranker: &self.ranker, kinds: &self.kinds });

        // If a script has just used up its budget, only some of the ranks are its own.
        if self.ranker.advance(self.now) {
            self.tree.mark_all_stale();
            self.tree.refresh(&RankContext { ranker: &self.ranker, kinds: &self.kinds });
        }
    }

    /// Context for ranking clients for one agent.
    pub(crate) fn ranking_of(&self, agent_ix: AgentIx, seed: u64) -> AgentRanking<'_> {
        AgentRanking::new(
            RankContext { ranker: &self.ranker, kinds: &self.kinds },
            self.agents.slots[agent_ix].view.as_ref(),
            mix(seed ^ self.agents.salts[agent_ix.0 as usize]),
        )
    }

    /// Compares two clients in the policy's order, for no particular agent.
    pub(crate) fn compare_clients(&self, left: ClientIx, right: ClientIx) -> Ordering {
        let context = RankContext { ranker: &self.ranker, kinds: &self.kinds };
        let ranking = AgentRanking::new(context, None, self.seed());
        self.tree.compare(self.clients.get(left).leaf, self.clients.get(right).leaf, &ranking)
    }
}

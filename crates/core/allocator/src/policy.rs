//! Allocation policies, which rank siblings in the role tree.
//!
//! A policy only sorts, and its result depends only on the [`Contender`]. The built-in policies are a few
//! lines each. Operators write their own as a [`Script`], whose work the [`Ranker`] bounds.

mod language;
mod ranker;
mod script;

use std::sync::Arc;

use mesarch_types::{AgentView, FrameworkLabels};

use crate::{Share, share::Usage};

pub(crate) use ranker::Ranker;
pub use ranker::{OPERATIONS_PER_SECOND_MAX, ScriptCost, ScriptReport};
pub use script::{Script, ScriptError};

/// An allocation policy.
#[derive(Clone, Debug, Default)]
pub enum Policy {
    /// Weighted dominant resource fairness (DRF): serves the smallest weighted dominant share first.
    /// Contenders with equal shares take turns.
    #[default]
    Drf,
    /// Serves the highest priority first, however much it holds, and equal priorities as DRF does.
    ///
    /// A low priority only gets what others decline, and starves if they decline nothing
    /// ([`Allocator::queue`](crate::Allocator::queue) lists such frameworks).
    Priority,
    /// Chooses among siblings for each agent, with a probability that is proportional to the weight.
    ///
    /// The choices depend on the allocator's seed and the number of the plan, so the same history gives the
    /// same offers.
    Random,
    /// An operator's own policy.
    Script(Arc<Script>),
}

/// Error: there is no built-in policy with this name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("policy: there is no {0:?}, only {known}", known = Policy::BUILT_IN.join(", "))]
pub struct UnknownPolicy(String);

/// The kind of a [`Contender`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ContenderKind {
    /// A role with its subtree, or the group of a role's own frameworks, which has the name `role/.`.
    Role,
    /// The stored jobs of one user in one role.
    User,
    /// A framework in one role.
    Framework,
}

/// A node of the role tree, which competes with its siblings.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Contender<'a> {
    pub(crate) kind: ContenderKind,
    /// The path of a role, or the name of a user or framework.
    pub(crate) name: &'a Arc<str>,
    /// `None` for roles and users.
    pub(crate) labels: Option<&'a FrameworkLabels>,
    /// The role's weight in thousandths; 1000 for frameworks and for roles without a weight.
    pub(crate) weight_thousandths: u64,
    /// The priority of the role or framework; 0 if none is set.
    pub(crate) priority: i32,
    /// Resources held by the contender and all its descendants, whether offered or in use.
    pub(crate) usage: Usage<'a>,
    /// Number of allocations since the contender was added.
    pub(crate) allocations: u64,
    /// The agent to be offered. `None` for a cached rank.
    pub(crate) agent: Option<&'a Arc<AgentView>>,
    /// Uniformly distributed bits that differ for each agent, plan and contender. They depend only on the
    /// seed, the number of the plan and the names. Zero for a cached rank.
    pub(crate) random_bits: u64,
}

/// Sort key of a contender. The smallest rank is served first, and equal ranks are ordered by name.
///
/// Within a tier, stacks that wait for a service come first. Stored jobs break ties by their age.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    pub(crate) tier: i64,
    pub(crate) share: Share,
    pub(crate) tie_breaker: u64,
}

/// Validity of a rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ranking {
    /// The rank is valid until the contender or the cluster's total changes. The tree stays sorted.
    Cached,
    /// The siblings are ranked again for each agent. Decisions for no particular agent use cached ranks.
    PerAgent,
    /// The rank is drawn again for each decision.
    Drawn,
}

impl Policy {
    /// The names of the built-in policies.
    pub const BUILT_IN: [&str; 3] = ["drf", "priority", "random"];

    /// Returns the built-in policy with this name.
    pub fn built_in(name: &str) -> Result<Self, UnknownPolicy> {
        match name {
            "drf" => Ok(Self::Drf),
            "priority" => Ok(Self::Priority),
            "random" => Ok(Self::Random),
            _ => Err(UnknownPolicy(name.to_owned())),
        }
    }
}

impl Rank {
    fn of_drf(contender: &Contender<'_>) -> Self {
        let share = contender.usage.dominant_share().per_weight(contender.weight_thousandths);
        Self { tier: 0, share, tie_breaker: contender.allocations }
    }

    fn of_priority(contender: &Contender<'_>) -> Self {
        Self { tier: -i64::from(contender.priority), ..Self::of_drf(contender) }
    }

    fn of_random(contender: &Contender<'_>) -> Self {
        Self { share: Share::drawn(contender.random_bits, contender.weight_thousandths), ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn built_in_policies_are_found_by_name() {
        assert!(Policy::BUILT_IN.iter().all(|name| Policy::built_in(name).is_ok()));
        let error = Policy::built_in("fifo").expect_err("unknown").to_string();
        assert_eq!(error, "policy: there is no \"fifo\", only drf, priority, random");
    }
}

//! The interface for allocation policies, which rank siblings in the role tree.

use std::{fmt, sync::Arc};

use mesarch_types::AgentView;

use crate::{Drf, Share, Usage};

/// A role or framework that competes with its siblings: roles with their sibling roles, frameworks with the
/// other frameworks of their role.
#[derive(Clone, Copy, Debug)]
pub struct Contender<'a> {
    /// The role's path or the framework's id. The frameworks of a role form one additional child of that role
    /// with the name `role/.`.
    pub name: &'a str,
    /// The role's weight in thousandths; 1000 for frameworks and for roles without a weight.
    pub weight_thousandths: u64,
    /// The priority of the role or framework; 0 if none is set.
    pub priority: i32,
    /// Resources held by the contender and all its descendants, whether offered or in use.
    pub usage: Usage<'a>,
    /// Number of allocations since the contender was added.
    pub allocations: u64,
    /// The agent to be offered. Set only for policies with [`Ranking::PerAgent`], and not when the
    /// allocator orders the frameworks that wait for a hold.
    pub agent: Option<&'a AgentView>,
    /// Uniformly distributed bits that differ for each agent, plan and contender. They depend only on the
    /// seed, the number of the plan and the names. Zero for policies without [`Ranking::PerAgent`].
    pub random_bits: u64,
}

/// Sort key of a contender. The smallest rank is served first, and equal ranks are ordered by name.
///
/// Within a tier, stacks that wait for a service come first. Stored jobs break ties by their age.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    /// Compared first. Zero for policies without tiers.
    pub tier: i64,
    /// Compared second.
    pub share: Share,
    /// Compared third.
    pub allocations: u64,
}

/// Validity of a rank.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Ranking {
    /// The rank is valid until the contender's resources, weight or priority change, or the cluster's total.
    /// The allocator keeps the order sorted.
    #[default]
    Cached,
    /// The rank is valid for one agent in one plan. The allocator sorts the siblings again for each agent, so
    /// the cost grows with their number.
    PerAgent,
}

/// An allocation policy, which orders contenders.
///
/// A policy must be a pure function of its arguments: no clock, no random source (use
/// [`Contender::random_bits`]) and no state.
pub trait Policy: fmt::Debug + Send + Sync {
    /// Returns the rank of `contender` among its siblings.
    fn rank(&self, contender: &Contender<'_>) -> Rank;

    /// Returns the validity of this policy's ranks.
    fn ranking(&self) -> Ranking {
        Ranking::Cached
    }
}

/// The policies of a cluster: one for roles among their siblings, one for frameworks within their role.
#[derive(Clone, Debug)]
pub struct Policies {
    /// Orders roles among their siblings.
    pub roles: Arc<dyn Policy>,
    /// Orders the frameworks of a role.
    pub frameworks: Arc<dyn Policy>,
}

impl Policies {
    /// Uses the same policy for roles and frameworks.
    pub fn both(policy: impl Policy + 'static) -> Self {
        let policy = Arc::new(policy);
        Self { roles: policy.clone(), frameworks: policy }
    }
}

impl Default for Policies {
    fn default() -> Self {
        Self::both(Drf)
    }
}

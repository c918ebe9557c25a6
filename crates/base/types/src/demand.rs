//! The work for which a framework waits, and the hold that gathers room for it.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};
use serde::Serialize;

use crate::{AgentId, Millis, Quantities, Resources};

/// The tasks that a framework wants to launch next.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct Demand {
    /// The kind of work.
    #[n(0)]
    pub kind: DemandKind,
    /// The size of one task.
    #[n(1)]
    pub size: Quantities,
    /// Number of tasks that must start together.
    #[n(2)]
    pub tasks: u32,
    /// The agents that can take a task; `None` if the framework's offer constraints decide.
    #[n(3)]
    pub agents: Option<BTreeSet<AgentId>>,
    /// Cluster time at which a stack's job was submitted. It orders jobs with equal shares.
    #[n(4)]
    pub submitted: Option<Millis>,
    /// Maximum number of the tasks on one agent.
    #[n(10)]
    pub tasks_per_agent: Option<u32>,
}

impl Demand {
    /// The demand of a job for one task on any agent.
    pub fn one_task(size: Quantities) -> Self {
        Self { kind: DemandKind::Job, size, tasks: 1, agents: None, submitted: None, tasks_per_agent: None }
    }

    /// The size of all tasks together.
    pub fn total(&self) -> Quantities {
        (0..self.tasks).fold(Quantities::default(), |total, _| total.saturating_add(&self.size))
    }

    /// Number of the tasks that fit into these resources of one agent.
    pub fn tasks_in(&self, room: &Resources) -> u32 {
        let allowed = self.tasks_per_agent.unwrap_or(u32::MAX).min(self.tasks);
        let counts = self.size.iter().filter_map(|(name, amount)| room.size_of(name).0.checked_div(amount.0));
        counts.map(|count| u32::try_from(count).unwrap_or(u32::MAX)).fold(allowed, u32::min)
    }

    /// Returns false if the demand names its agents, and this agent is not among them.
    pub fn allows(&self, agent: &AgentId) -> bool {
        self.agents.as_ref().is_none_or(|agents| agents.contains(agent))
    }
}

/// The kind of waiting work. The most urgent kind sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Serialize)]
#[cbor(index_only)]
pub enum DemandKind {
    /// The replacement of a service's lost instance.
    #[n(0)]
    Replacement,
    /// Any other instance of a service.
    #[n(1)]
    Service,
    /// A task of a job, or of a framework that is no stack.
    #[n(2)]
    Job,
}

/// The wait of a framework for an offer in one role. Times are cluster time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct Wait {
    /// The size of one task.
    #[n(0)]
    pub size: Quantities,
    /// The start of the demand, or the end of the last offer that was large enough.
    #[n(1)]
    pub since: Millis,
    /// The present hold.
    #[n(2)]
    pub hold: Option<Hold>,
    /// Number of holds that have expired during this wait.
    #[n(3)]
    pub expired_holds: u32,
    /// The end of the pause after an expired hold.
    #[n(4)]
    pub no_hold_before: Millis,
}

/// Room that is booked for a waiting framework. For all other frameworks, it counts as used.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct Hold {
    /// The rank among other holds.
    #[n(0)]
    pub precedence: HoldPrecedence,
    /// The agent of each task. An agent can occur several times.
    #[n(1)]
    pub places: Vec<AgentId>,
    /// The start of the hold.
    #[n(2)]
    pub since: Millis,
    /// The least that the hold has lacked so far: the sum of the missing room and the missing quota.
    #[n(3)]
    pub missing: Quantities,
    /// The time at which `missing` last shrank, or else the start of the hold.
    #[n(4)]
    pub gained_at: Millis,
}

/// The rank of a hold. The hold that is served first sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Serialize)]
#[cbor(index_only)]
pub enum HoldPrecedence {
    /// The hold is for the replacement of a service's lost instance.
    #[n(0)]
    Replacement,
    /// The unused guarantee of the role covered the demand when the hold began.
    #[n(1)]
    Guarantee,
    /// Any other hold.
    #[n(2)]
    Ordinary,
}

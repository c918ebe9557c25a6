//! The work for which a framework waits, and the hold that gathers room for it.

pub mod level_1;

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};
use serde::Serialize;

use crate::{AgentId, Millis, Quantities, Resources, Role, cbor};

/// The tasks that a framework wants to launch next.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct Demand {
    /// The kind of work.
    #[n(0)]
    pub kind: DemandKind,
    /// The size of one task.
    #[n(1)]
    pub size: Quantities,
    /// Number of tasks. Those of new work must start together, and those of owed slots are independent.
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
    /// The fixed ports of a task. It needs only those that its agent offers.
    #[cbor(n(11), default, skip_if = "cbor::is_default")]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<u16>,
    /// The part of `size` for which the team's limit is charged already.
    #[cbor(n(12), default, skip_if = "cbor::is_default")]
    #[serde(skip_serializing_if = "Quantities::is_empty")]
    pub granted: Quantities,
    /// The time limit of a task with its grace period; `None` if it has no limit.
    #[n(13)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub duration: Option<Millis>,
}

impl Demand {
    /// The demand of a job for one task on any agent.
    pub fn one_task(size: Quantities) -> Self {
        Self {
            kind: DemandKind::Job,
            size,
            tasks: 1,
            agents: None,
            submitted: None,
            tasks_per_agent: None,
            ports: Vec::new(),
            granted: Quantities::default(),
            duration: None,
        }
    }

    /// Returns true if several tasks must start together.
    pub fn is_gang(&self) -> bool {
        self.tasks > 1 && !self.kind.is_owed()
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
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Serialize)]
#[cbor(index_only)]
pub enum DemandKind {
    /// The next instance of an owed slot that is empty.
    #[n(0)]
    Replacement,
    /// The next instance of an owed slot whose present one must leave its agent.
    #[n(3)]
    Move,
    /// Any other instance of a service, or a task of a job that a deploy awaits.
    #[n(1)]
    Service,
    /// A task of any other job, or of a framework that is no stack.
    #[default]
    #[n(2)]
    Job,
}

impl DemandKind {
    /// Returns true for the slots of services that own their quota, and false for new work.
    pub fn is_owed(self) -> bool {
        match self {
            Self::Replacement | Self::Move => true,
            Self::Service | Self::Job => false,
        }
    }
}

/// Identifies a demand among those of one framework in one role. A framework that is no stack has only the
/// default.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Serialize)]
pub struct ClaimId {
    /// The kind of the demand.
    #[n(0)]
    pub kind: DemandKind,
    /// Name of the service or job.
    #[n(1)]
    pub service: String,
    /// The position among the service's demands of this kind, from 0.
    #[n(2)]
    pub position: u32,
}

/// The wait of one demand for an offer. Times are cluster time.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct Wait {
    /// The role in which the framework waits.
    #[n(0)]
    pub role: Role,
    /// The demand.
    #[n(1)]
    pub claim: ClaimId,
    /// The size of one task.
    #[n(2)]
    pub size: Quantities,
    /// The start of the demand, or the end of the last offer that was large enough for new work.
    #[n(3)]
    pub since: Millis,
    /// The present hold.
    #[n(4)]
    pub hold: Option<Hold>,
}

/// Room that is booked for a waiting demand. For other work, it counts as used.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct Hold {
    /// The rank among other holds.
    #[n(0)]
    pub precedence: HoldPrecedence,
    /// The agent of each task. An agent can occur several times. Some owed slots may have none.
    #[n(1)]
    pub places: Vec<AgentId>,
    /// The start of the hold.
    #[n(2)]
    pub since: Millis,
}

/// The rank of a hold. The hold that is served first sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Serialize)]
#[cbor(index_only)]
pub enum HoldPrecedence {
    /// The hold is for owed slots.
    #[n(0)]
    Owed,
    /// The unused guarantee of the role covered the demand when the hold began.
    #[n(1)]
    Guarantee,
    /// Any other hold.
    #[n(2)]
    Ordinary,
}

//! Operator commands for agents and for the machines that they run on.

use std::collections::BTreeSet;

use mesarch_types::{AgentId, Epoch, FrameworkId, Millis, OfferId, Unavailability, cbor};
use minicbor::{Decode, Encode};
use serde::Serialize;

use super::Refuse;
use crate::model::MachineId;

/// See [`Command::DrainAgent`](super::Command::DrainAgent). Replaces an earlier drain of the agent.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct DrainAgent {
    /// The agent to drain.
    #[n(0)]
    pub agent: AgentId,
    /// Maximum grace period of a kill in nanoseconds. `None` keeps the grace period of each task.
    #[n(1)]
    pub max_grace_ns: Option<u64>,
    /// Marks the agent gone as soon as it has no more tasks.
    #[n(2)]
    pub mark_gone: bool,
    /// Time for which the instances of stacks may stay. `None` selects ten minutes.
    #[n(3)]
    pub deadline: Option<Millis>,
}

/// See [`Command::DeactivateAgent`](super::Command::DeactivateAgent).
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct DeactivateAgent {
    /// The agent to deactivate.
    #[n(0)]
    pub agent: AgentId,
}

/// See [`Command::ReactivateAgent`](super::Command::ReactivateAgent).
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct ReactivateAgent {
    /// The agent to reactivate.
    #[n(0)]
    pub agent: AgentId,
}

/// See [`Command::MarkAgentGone`](super::Command::MarkAgentGone). Has no effect if the agent is already gone.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct MarkAgentGone {
    /// The agent that is gone.
    #[n(0)]
    pub agent: AgentId,
    /// The shared data that does not wait for the end of its writer on this agent, as `data:NAME`.
    #[cbor(n(1), default, skip_if = "cbor::is_default")]
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub allow: BTreeSet<String>,
}

impl MarkAgentGone {
    /// The removal of an agent that frees no data.
    pub fn of(agent: AgentId) -> Self {
        Self { agent, allow: BTreeSet::new() }
    }
}

/// See [`Command::SetSchedule`](super::Command::SetSchedule). Replaces the whole previous schedule.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct SetSchedule {
    /// Maintenance windows in the operator's order. Each machine occurs at most once.
    #[n(0)]
    pub windows: Vec<Window>,
}

/// Maintenance window: a period in which several machines are down.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct Window {
    /// Machines in the operator's order; at least one.
    #[n(0)]
    pub machines: Vec<MachineId>,
    /// Planned outage of these machines.
    #[n(1)]
    pub unavailability: Unavailability,
}

/// See [`Command::StartMaintenance`](super::Command::StartMaintenance) and
/// [`Command::StopMaintenance`](super::Command::StopMaintenance).
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct Machines {
    /// Machines, each at most once. The command changes all of them or none.
    #[n(0)]
    pub machines: Vec<MachineId>,
}

/// See [`Command::IssueInverseOffers`](super::Command::IssueInverseOffers). At most 256 items.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct IssueInverseOffers {
    /// Planned inverse offers. Each one is checked independently.
    #[n(0)]
    pub items: Vec<InverseOfferItem>,
}

/// One planned inverse offer.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct InverseOfferItem {
    /// Recipient of the inverse offer.
    #[n(0)]
    pub framework: FrameworkId,
    /// Agent that the framework is asked to leave.
    #[n(1)]
    pub agent: AgentId,
    /// [`Agent::version`](crate::model::Agent) on which the plan is based.
    #[n(2)]
    pub agent_version: Epoch,
}

/// See [`Command::AnswerInverseOffers`](super::Command::AnswerInverseOffers). Unknown inverse offers are
/// ignored.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct AnswerInverseOffers {
    /// The framework that answers.
    #[n(0)]
    pub framework: FrameworkId,
    /// Inverse offers that the answer applies to.
    #[n(1)]
    pub offers: Vec<OfferId>,
    /// True if the framework will leave the agents.
    #[n(2)]
    pub accepted: bool,
    /// Duration for which the framework does not want another inverse offer for these agents.
    #[n(3)]
    pub refuse: Refuse,
}

//! The locations of volumes. The records outlast their stacks, as the data does.

use std::collections::BTreeSet;

use mesarch_fault_injection::{Fault, on};
use mesarch_types::{AgentId, Epoch, Role, cbor, data::VolumeId, user_namespace::UserNamespace};
use minicbor::{Decode, Encode};
use serde::Serialize;

use crate::machine::State;

/// The record of a volume. Global services have none, because each agent has its own data.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Volume {
    /// The agents that reach the data.
    #[n(0)]
    pub location: Location,
    /// The agents whose copies an assignment has superseded. Nothing else makes a copy old.
    #[cbor(n(1), default, skip_if = "cbor::is_default")]
    pub old_copies: BTreeSet<AgentId>,
    /// The agents with any further copy that an instance has used. Each may be the real data.
    #[cbor(n(2), default, skip_if = "cbor::is_default")]
    pub conflicts: BTreeSet<AgentId>,
    /// The first stack that used the volume.
    #[n(3)]
    pub stack: String,
    /// The role of that stack.
    #[n(4)]
    pub role: Role,
    /// Log position of the last change of the location.
    #[n(5)]
    pub since: Epoch,
    /// True for shared data with which an instance has run since its last assignment. No agent may create it
    /// again.
    #[cbor(n(6), default, skip_if = "cbor::is_default")]
    pub must_exist: bool,
}

impl Volume {
    /// Returns true if a copy on this agent is neither the recorded one nor an old one.
    pub fn conflicts_with(&self, agent: &AgentId) -> bool {
        self.location.agent().is_some_and(|own| own != agent) && !self.old_copies.contains(agent)
    }
}

/// The agents that reach the data of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub enum Location {
    /// The agent of the first user, which has not run yet. If it cannot start, the volume may go to another
    /// agent.
    #[n(0)]
    Planned(#[n(0)] AgentId),
    /// The agent that has the data.
    #[n(1)]
    Local(#[n(0)] AgentId),
    /// The agent in a restored backup. No user starts until the agents have been asked.
    #[n(2)]
    Restored(#[n(0)] AgentId),
    /// The agents that mount the data from a network file system.
    #[n(3)]
    Shared(#[n(0)] BTreeSet<AgentId>),
}

impl Location {
    /// The only agent; `None` for shared data.
    pub fn agent(&self) -> Option<&AgentId> {
        match self {
            Self::Planned(agent) | Self::Local(agent) | Self::Restored(agent) => Some(agent),
            Self::Shared(_) => None,
        }
    }

    /// Returns true if a user of the volume may start on this agent.
    pub fn admits(&self, agent: &AgentId) -> bool {
        match self {
            Self::Planned(own) | Self::Local(own) => own == agent || on(Fault::IgnoreVolumeLocation),
            Self::Restored(_) => false,
            Self::Shared(agents) => agents.contains(agent),
        }
    }
}

impl State {
    /// The record of a volume; `None` before its first use.
    pub fn volume(&self, id: &VolumeId) -> Option<&Volume> {
        self.volumes.get(id)
    }

    /// The user namespace of a volume's first writer on an engine that remaps users.
    pub fn volume_namespace(&self, id: &VolumeId) -> Option<UserNamespace> {
        self.volume_namespaces.get(id).copied()
    }

    /// The records of all volumes, by id.
    pub fn volumes(&self) -> impl Iterator<Item = (&VolumeId, &Volume)> {
        self.volumes.iter()
    }
}

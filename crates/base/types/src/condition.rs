//! The conditions of an agent: the parts of its machine that do not work at the moment, and the kind of its
//! Docker Engine.
//!
//! An agent probes these parts, and reports the result with each answer to a ping. The leader keeps it only
//! in memory, because a new leader hears it again.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A fact that decides which tasks an agent can start. The numbers are bits in `Pong.conditions`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AgentCondition {
    /// No Docker Engine has ever answered the agent. This is no fault.
    NoEngine = 0,
    /// The disk of the work directory is full, or the agent lacks file descriptors. No task can start.
    WorkDiskFull = 1,
    /// The Docker Engine has answered earlier, and now accepts no connections.
    EngineStopped = 2,
    /// The Docker Engine accepts connections, and does not answer.
    EngineHangs = 3,
    /// The disk with the images and containers is full.
    EngineDiskFull = 4,
    /// Docker's rules in the packet filter were deleted, so containers reach no other machine. Or the agent
    /// cannot install its own.
    PacketRulesMissing = 5,
    /// The Docker Engine runs with `userns-remap`, so teams can run ordinary images. This is no fault.
    RemapsUsers = 6,
    /// Preempted tasks do not end although they were killed, so resources that seem free are in use.
    VictimsStuck = 7,
}

impl AgentCondition {
    /// All conditions.
    pub const ALL: [Self; 8] = [
        Self::NoEngine,
        Self::WorkDiskFull,
        Self::EngineStopped,
        Self::EngineHangs,
        Self::EngineDiskFull,
        Self::PacketRulesMissing,
        Self::RemapsUsers,
        Self::VictimsStuck,
    ];

    /// The name in metrics and logs.
    pub fn name(self) -> &'static str {
        match self {
            Self::NoEngine => "no_engine",
            Self::WorkDiskFull => "work_disk_full",
            Self::EngineStopped => "engine_stopped",
            Self::EngineHangs => "engine_hangs",
            Self::EngineDiskFull => "engine_disk_full",
            Self::PacketRulesMissing => "packet_rules_missing",
            Self::RemapsUsers => "remaps_users",
            Self::VictimsStuck => "victims_stuck",
        }
    }

    fn bit(self) -> u32 {
        1 << (self as u32)
    }
}

/// A set of [`AgentCondition`]s, one bit each. Unknown bits have no effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AgentConditions(pub u32);

/// The agents that have conditions, by id.
pub type ConditionsByAgent = BTreeMap<String, AgentConditions>;

impl AgentConditions {
    /// Returns true if the set has this condition.
    pub fn contains(self, condition: AgentCondition) -> bool {
        self.0 & condition.bit() != 0
    }

    /// Returns true if the set has no condition.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns true if the agent must get no new work of any kind.
    pub fn bars_all_work(self) -> bool {
        self.contains(AgentCondition::WorkDiskFull) || self.contains(AgentCondition::VictimsStuck)
    }

    /// Returns the conditions that an operator must repair.
    pub fn faults(self) -> Self {
        Self(self.0 & !(AgentCondition::NoEngine.bit() | AgentCondition::RemapsUsers.bit()))
    }

    /// Adds or removes a condition.
    pub fn set(&mut self, condition: AgentCondition, applies: bool) {
        if applies {
            self.0 |= condition.bit();
        } else {
            self.0 &= !condition.bit();
        }
    }
}

impl From<AgentCondition> for AgentConditions {
    fn from(condition: AgentCondition) -> Self {
        Self(condition.bit())
    }
}

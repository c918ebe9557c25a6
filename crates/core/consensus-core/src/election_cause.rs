//! The reason for an election, as its winner has seen it.

use std::fmt;

use crate::handover::Trouble;

/// Reason why a master ran for election. Its text says what happened to the previous leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ElectionCause {
    /// The master has heard no leader since its start.
    #[default]
    Start,
    /// The port of the leader refused connections.
    Crash,
    /// The heartbeats of the leader stopped.
    Silence,
    /// The leader resigned. It has no trouble if an operator asked for that, or stopped it.
    Handover(Option<Trouble>),
    /// The master itself was the last leader, and a later term had no winner.
    NoSuccessor,
}

impl fmt::Display for ElectionCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Start => "no master led when this one started",
            Self::Crash => "it refused connections, as after a crash",
            Self::Silence => "it was silent, or reached no majority",
            Self::Handover(None) => "it handed over on request, or before it stopped",
            Self::Handover(Some(Trouble::Slow)) => "it handed over, because writes to the disk took too long",
            Self::Handover(Some(Trouble::Stalled)) => {
                "it handed over, because it committed or applied nothing"
            }
            Self::Handover(Some(Trouble::CutOff)) => "it handed over, because most agents did not reach it",
            Self::Handover(Some(Trouble::LacksResources)) => {
                "it handed over, because it lacked disk space, memory or file descriptors"
            }
            Self::Handover(Some(Trouble::Misplaced)) => "it handed over, because it ran at a wrong address",
            Self::NoSuccessor => "its term ended, and no other master took over",
        })
    }
}

//! The starts of the last terms, from which operators learn of elections, and the hosts and losses of
//! masters.

use mesarch_types::{Millis, WallMillis};
use minicbor::{Decode, Encode};
use serde::Serialize;

/// An election, as its winner reports it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct Election {
    /// Node id of the winner.
    #[n(0)]
    pub leader: u64,
    /// Text for operators that says what happened to the previous leader.
    #[n(1)]
    pub cause: String,
}

/// The start of a term.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TermStart {
    /// Time of day.
    #[n(0)]
    pub at: WallMillis,
    /// `None` if the leader began its term again, without an election.
    #[n(1)]
    pub election: Option<Election>,
    /// Node id of the master that led before. `None` in the first term.
    #[n(2)]
    pub predecessor: Option<u64>,
    /// Time without a working leader before this term. `None` in the first term, and after a restore.
    #[n(3)]
    pub leaderless: Option<Millis>,
}

/// The machine of a master. The state has it, so that a master keeps its name while it is down.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct MasterHost {
    /// Node id of the master.
    #[n(0)]
    pub node: u64,
    /// Host name of the machine.
    #[n(1)]
    pub hostname: String,
    /// The fault domain, as `region/zone`.
    #[n(2)]
    pub domain: Option<String>,
}

/// The loss or the return of a master.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct MasterEvent {
    /// Time of day at which the silence began or ended.
    #[n(0)]
    pub at: WallMillis,
    /// Node id of the master.
    #[n(1)]
    pub node: u64,
    /// False for a return.
    #[n(2)]
    pub is_lost: bool,
}

impl MasterEvent {
    /// The name of the event, for operators.
    pub fn name(&self) -> &'static str {
        if self.is_lost { "lost" } else { "returned" }
    }
}

//! The starts of the last terms, from which operators learn of elections.

use mesarch_types::WallMillis;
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
}

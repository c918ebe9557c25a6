//! Decides when a node votes, and when it runs for election.
//!
//! - A voter refuses all candidates for `election_max` after each heartbeat of a leader. It stops earlier if
//!   this leader resigns, or if its process has ended.
//! - A leader claims its leadership in heartbeats only while a quorum answers them.
//! - Every election begins with a pre-vote, which changes no term. One node alone can therefore not depose a
//!   leader.
//! - An election that is under way gets the time that the network and the disks need. Each failed one doubles
//!   the time.
//!
//! The current time is an argument. The timeouts need no random numbers: they are a hash of the node's id,
//! its term and its number of attempts. The module `election` of the crate `consensus` sends the messages.
//! `tests/election_search` runs these rules in all fixed networks of three and five masters.

mod peers;
mod state;
mod time;

pub use peers::{Answer, Peers, Voters, is_quorum};
pub use state::{
    Annotations, Claim, ELECTION_TIME_MAX, ElectionState, Handover, Heartbeat, RaftView, Timing, VOTE_WAIT,
};
pub use time::MonotonicTime;

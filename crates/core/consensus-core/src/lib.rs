//! The decisions that masters make beside Raft. Real masters and the simulations run the same code.
//!
//! - [`election`]: decides when a master votes, and when it runs for election
//! - [`handover`]: decides when a sick leader gives up its leadership
//! - [`reachability`]: decides how many voters may fail, and finds the blocked paths between them
//! - [`replication_progress`]: decides which members keep up with the leader's log
//! - [`election_cause`]: says why a leader was replaced
//! - [`digest_comparison`]: decides which replica stops if the states differ
//! - [`lost_entries`]: decides whether a master has lost log entries that it had confirmed
//! - [`lost_history`]: decides whether the cluster has lost committed entries that a master still has
//!
//! # Invariants
//!
//! - No clock, no randomness and no I/O.
//! - Nothing here knows what the state or a command means.

pub mod digest_comparison;
pub mod election;
pub mod election_cause;
pub mod handover;
pub mod lost_entries;
pub mod lost_history;
pub mod reachability;
pub mod replication_progress;

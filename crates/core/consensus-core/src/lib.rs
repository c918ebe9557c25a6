//! The decisions that masters make beside Raft. Real masters and the simulator run the same code.
//!
//! - [`handover`]: decides when a sick leader gives up its leadership
//! - [`digest_comparison`]: decides which replica stops if the states differ
//!
//! # Invariants
//!
//! - No clock, no randomness and no I/O.
//! - Nothing here knows what the state or a command means.

pub mod digest_comparison;
pub mod handover;

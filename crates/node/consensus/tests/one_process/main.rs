//! Tests of a consensus cluster in one process, with real Raft, real disks and real sockets.
//!
//! [`support`] starts such clusters. The other modules cover one topic each.
// With the feature `turmoil`, nodes use a simulated network.
#![cfg(not(feature = "turmoil"))]
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod cluster;
mod compare;
mod disk_and_network_faults;
mod faults;
mod large;
mod lost_history;
mod members;
mod reads;
mod sick_nodes;
mod support;
mod wire;

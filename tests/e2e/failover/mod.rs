//! A cluster keeps its data and its tasks when masters crash, hang or become slow.

mod all_masters;
mod failover_time;
mod handover;
mod lost_agents;
pub(crate) mod lost_history;
mod overloaded_leader;
mod repeated_leader_kill;
mod silent_leader;
mod slow_disk_clock_skew;
mod slow_network;
mod snapshot_transfer;
pub(crate) mod state_divergence;
pub(crate) mod state_invariants;
mod terms;
mod waiting_jobs;

//! End-to-end tests with real processes on loopback, and with clients from other projects.
//!
//! The tests run the `mesarch` binary of the same profile, so `cargo build` must come first. Each module covers one guarantee.
//! Helpers that several modules use are in `support`: `task_load.rs` launches short tasks all the time, and
//! `long_running_task.rs` keeps one task running.
//!
//! `cargo test` starts about 25 clusters, which together cover the product. Every other test with a cluster is
//! marked as slow, and runs in `cargo xtask verify`.

mod all_masters;
mod binary;
mod blocked_log;
mod clients;
mod dependencies;
mod documented_guarantees;
mod drains;
mod duplicate_accept;
mod endpoint_coverage;
mod failover_time;
mod frameworks;
mod golden;
mod groups;
mod handover;
mod installation;
mod levels;
mod lost_agents;
mod monitoring;
mod native_schedulers;
mod networks;
mod operations;
mod protocol;
mod reference;
mod repeated_leader_kill;
mod security;
mod silent_leader;
mod slow_disk_clock_skew;
mod slow_network;
mod snapshot;
mod start_faults;
mod state_divergence;
mod support;
mod task_lifecycle;
mod terms;
mod upgrade;
mod web_ui;
mod zookeeper;

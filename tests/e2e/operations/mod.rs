//! The work of operators: starts, membership changes, drains, restores and upgrades.

mod blocked_log;
pub(crate) mod data_dir;
mod drains;
mod feature_levels;
mod incident_review;
mod lost_history;
mod members;
pub(crate) mod restore;
mod start_faults;
mod systemd;
mod upgrade;

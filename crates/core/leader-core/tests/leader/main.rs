//! Tests the leader with the real state machine: one log, one thread, virtual time.

mod administration;
mod allocation_settings;
mod attach;
mod borrowers;
mod cluster;
mod copies;
mod frameworks;
mod lost_history;
mod offer_expiry;
mod outages;
mod overload;
mod planning;
mod removal;
mod scene;

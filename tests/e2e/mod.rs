//! End-to-end tests with real processes on loopback.

mod cli;
pub(crate) mod docs;
pub(crate) mod failover;
mod frameworks;
mod operations;
pub(crate) mod security;

//! Starts masters and agents as child processes on this machine. `mesarch dev`, `mesarch demo` and the tests
//! build their clusters from these parts.
//!
//! Main items:
//! - [`Node`]: one process, which can be killed, paused and restarted
//! - [`free_addresses`]: ports that no other local cluster uses
//! - [`secure::start`]: creates a cluster with TLS and credentials
//!
//! A node ends with the process that started it.

mod log_pipe;
mod node;
mod ports;
pub mod secure;
mod wait;

pub use log_pipe::{BlockedLog, LogPipe};
pub use node::Node;
pub use ports::{free_address, free_addresses};
pub use wait::{DEADLINE, wait_for, wait_for_within};

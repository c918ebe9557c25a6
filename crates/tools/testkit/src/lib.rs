//! Runs clusters of real master and agent processes on this machine, for tests and benchmarks.
//!
//! Main items:
//! - [`Cluster`]: starts masters and agents on loopback; start reading at [`cluster`]
//! - [`Node`]: one process, which a test can kill, pause and restart
//! - [`wait_for`]: waits for a condition; tests must not sleep instead
//! - [`RawHttp`]: sends and receives raw bytes, for tests of the protocol
//! - [`lab`]: private networks and Docker Engines, for tests that run as root
//!
//! Invariants:
//! - All processes of a [`Cluster`] end when it is dropped, even if the test panics. After a panic, the logs
//!   are printed.
//! - No traffic leaves the machine.
//! - The crate ends only processes that it has started.

pub mod cluster;
pub mod faulty_host;
pub mod file_fault;
pub mod lab;
pub mod raw_http;

pub use cluster::{Cluster, Host, Settings, SpareMaster, Spares, Timers};
pub use faulty_host::FaultyHost;
pub use mesarch_local_cluster::{
    BlockedLog, DEADLINE, LogPipe, Node, free_address, free_addresses, secure, wait_for, wait_for_within,
};
pub use raw_http::RawHttp;

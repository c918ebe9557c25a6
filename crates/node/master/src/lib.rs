//! The master of a Mesarch cluster.
//!
//! A master serves frameworks, agents and operators on one port. All masters replicate the cluster's state
//! with Raft; the elected leader makes offers and launches tasks. This crate contains the I/O: it turns HTTP
//! and gRPC calls into commands for the replicated log, and sends the resulting events to frameworks and
//! agents.
//!
//! Start reading at [`Master::start`]. The main modules are:
//!
//! - `transport`: translates HTTP, gRPC and the web UI
//! - `operator` and `scheduler`: the operations of operators and the calls of frameworks, independent of the
//!   protocol
//! - `leader`: one term: proposals, effects, links to agents, streams to frameworks
//! - `security`: the identity of this master, and the checks of callers
//! - `replica`: state machine, published state, clock and members, which every master has
//!
//! Each of them imports only later ones.
//!
//! # Invariants
//!
//! - Clients hear only about committed changes. SUBSCRIBED and the 202 response to ACCEPT, REVIVE, KILL,
//!   SHUTDOWN and TEARDOWN are sent after the commit. A status update reaches its framework after the update
//!   is committed, and a task reaches its agent after the ACCEPT is committed.
//! - Only the leader serves calls and reads, and only after its BeginTerm command is applied. Other masters
//!   redirect clients to the leader (307). While there is no leader, they delay requests for a moment and
//!   then reject them (503).
//! - Every queue to a peer has a limit. A peer that reads too slowly loses its stream or link, but no data.
//! - This crate does not decide which offers are made, which agents are removed or which work is pending.
//!   `mesarch_leader_core` and `mesarch_state` decide that.
//! - Everything that must survive a restart is in the log.

mod background;
mod blocking_pool;
mod context;
mod leader;
mod log_throttle;
pub mod metrics;
mod operator;
mod options;
mod replica;
mod scheduler;
mod security;
mod shared_limit;
mod start;
mod transport;

pub use mesarch_client::master_discovery::MasterAddress;
pub use mesarch_http_server::PortOptions;
pub use mesarch_web_ui::BarColor;
pub use options::{
    CLIENT_PORT, Options, OptionsError, RAFT_PORT, SNAPSHOT_ENTRIES, STATE_DIGEST_INTERVAL_MS,
};
pub use security::{ADMIN_CONFIG_FILE, CLUSTER_KEY_FILE, SecurityError, check_cluster_key};
pub use start::{Deps, Master, Running, StartError, StopError};
pub use transport::protocol::codes as error_statuses;

//! The master of a Mesarch cluster.
//!
//! A master serves frameworks, agents and operators on one port. All masters replicate the cluster's state with Raft;
//! the elected leader makes offers and launches tasks. This crate contains the I/O: it turns HTTP and gRPC calls into
//! commands for the replicated log, and sends the resulting events to frameworks and agents.
//!
//! Start reading at [`Master::start`]. The main modules are:
//!
//! - `state_machine`: applies committed log entries to the state
//! - `leader`: runs the leader's state machine for one term
//! - `calls`: the scheduler API, independent of the protocol
//! - `api`: the operations of operators, independent of the protocol
//! - `http` and `grpc`: translate requests and responses; `operator_calls` is the part that both share
//! - `security`: the identity of this master, and the checks of callers
//! - `effect_executor`: sends events to frameworks and messages to agents
//!
//! # Invariants
//!
//! - Clients hear only about committed changes. SUBSCRIBED and the 202 response to ACCEPT, REVIVE, KILL, SHUTDOWN and
//!   TEARDOWN are sent after the commit. A status update reaches its framework after the update is committed, and a
//!   task reaches its agent after the ACCEPT is committed.
//! - Only the leader serves calls and reads, and only after its BeginTerm command is applied. Other masters redirect
//!   clients to the leader (307). While there is no leader, they delay requests for a moment and then reject them
//!   (503).
//! - Every queue to a peer has a limit. A peer that reads too slowly loses its stream or link, but no data.
//! - This crate does not decide which offers are made, which agents are removed or which work is pending.
//!   `mesarch_leader_core` and `mesarch_state` decide that.
//! - Everything that must survive a restart is in the log.

mod agent_check_ins;
mod agent_link_codec;
mod agent_links;
mod agent_resource_limits;
mod api;
mod blocking_pool;
mod bootstrap_guard;
mod calls;
mod clock;
mod context;
mod effect_executor;
mod event_counts;
mod event_queue;
mod events;
mod framework_validation;
mod grpc;
mod http;
mod leader;
mod leadership;
mod maintenance_codec;
mod membership;
pub mod metrics;
mod metrics_snapshot;
mod operation_validation;
mod operator_calls;
mod operator_streams;
mod options;
mod protocol;
mod queue_memory;
mod raft_runtime;
mod replica;
mod requirements;
mod scheduler_streams;
mod security;
mod spec_conversion;
mod start;
mod state_events;
mod state_machine;
mod task_validation;
mod web_ui;

pub use mesarch_allocator::{Contender, Policies, Policy, Rank, Ranking, Registry};
pub use mesarch_http_server::PortOptions;
pub use mesarch_web_ui::BarColor;
pub use options::{Domain, MasterAddress, Options, OptionsError, SNAPSHOT_ENTRIES, STATE_DIGEST_INTERVAL_MS};
pub use security::{ADMIN_CONFIG_FILE, CLUSTER_KEY_FILE, SecurityError};
pub use start::{Deps, Master, Running, StartError, StopError};

//! The Mesarch agent: runs tasks on one machine on behalf of the leading master.
//!
//! [`Agent`] keeps a gRPC link to the leader, starts executors in sandboxes, and serves the executor API
//! (`/api/v1/executor`) and the operator API (`/api/v1`). The crate `mesarch-agent-core` decides what happens
//! to tasks and updates, and `mesarch-containers` runs the programs. This crate owns the files and sockets
//! around them.
//!
//! Start reading at `agent_loop/mod.rs` (the main loop), then `link/leader_connection.rs`, `api/executor.rs`,
//! and `executors/containerizer/`.
//!
//! # Invariants
//!
//! - No effect is performed before its records are on disk. `agent_loop/mod.rs` is the only place that
//!   performs the core's outputs.
//! - Every executor has its own session. Executors of checkpointing frameworks survive a restart of the
//!   agent: a new agent process in the same work directory finds them again. Tasks continue while the link to
//!   the masters is down.
//! - The agent stores no credentials of users; `api/authenticator.rs` asks a master. The values of secrets
//!   are sealed everywhere except on their way to an executor.
//! - This crate never decides the state of a task, never kills a process that it did not start, and never
//!   serves a file outside a sandbox.
//! - Every spawned task is registered in `background_tasks.rs`, has a name, and ends with the agent.
//!
//! # Limitations
//!
//! The agent rejects tasks that need one of the following features; it never ignores them: custom executors
//! in containers with images; and, except in Docker containers, networks, capabilities, seccomp profiles,
//! resource limits (`rlimit_info`) and terminals. The operator call LAUNCH_CONTAINER returns 501.
//!
//! The kernel enforces the limits of tasks only if the agent can create control groups, and tasks run as the
//! users of their frameworks only if the agent runs as root.

mod agent;
mod agent_info;
mod agent_loop;
mod api;
mod background_tasks;
mod clock;
mod executors;
mod link;
mod model;
mod resource_flag;
mod transport;
mod work_dir;

pub mod options;

pub use agent::{Agent, RunError, StartError};
pub use api::context::RenderMetrics;
pub use executors::packet_rules::check_packet_rules;
pub use link::enrollment::stored_masters;
pub use link::leader_connection::FIRST_MESSAGE_TIMEOUT;
pub use link::leader_finder::Leader;
pub use link::link_codec::add_message;
pub use link::master_watch;
pub use mesarch_containers::files::SECURITY_FOLDER;
pub use mesarch_http_server::PortOptions;
pub use options::{ExecutorAuth, InvalidOptions, Options};
pub use work_dir::checkpoint::CheckpointError;

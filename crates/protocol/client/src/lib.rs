//! The client SDK of Mesarch, for frameworks, executors and operator tools. It finds the leading master and
//! follows leader changes.
//!
//! | entry point | use |
//! |---|---|
//! | [`pool::Pool`] | ready-made framework: runs submitted tasks and returns their results, also through failovers |
//! | [`scheduler::Scheduler`] | framework: subscribes, resumes after a failover with valid offers, acknowledges updates |
//! | [`executor::Executor`] | executor: subscribes to its agent and repeats unacknowledged updates |
//! | [`operator::Operator`] | tool: reads the state of masters and agents |
//! | [`exec::Session`] | tool: runs a command in the container of a running task |
//! | [`master_discovery::resolve`] | determines the masters' addresses and the [`Access`] (TLS and credential), in the same way for every tool |
//!
//! # Guarantees
//!
//! - A call that returns `Ok` was accepted by a leader.
//! - Every error says whether a retry can help ([`Retry`]), and whether the call may have had an effect
//!   nevertheless ([`CallError::OutcomeUnknown`]).
//! - Every call has a deadline, and every queue has a limit.
//! - The SDK never repeats a call that may have launched something, never hides a lost subscription, and
//!   never prints.
//!
//! # Example
//!
//! A complete framework that runs one command and waits for its end:
//!
//! ```no_run
#![doc = include_str!("../examples/hello.rs")]
//! ```

mod access;
pub mod backoff;
pub mod builders;
pub mod config;
pub mod dev_registry;
mod error;
mod event_budget;
pub mod exec;
pub mod executor;
mod http;
pub mod join;
mod learned_masters;
pub mod local_master;
pub mod master_discovery;
pub mod operator;
pub mod orphans;
pub mod pool;
pub mod readiness;
mod relay;
pub mod route;
pub mod scheduler;

pub use access::{Access, AddCredential, AgentChannel, GrpcChannel, dial, endpoint, resolve_ahead};
pub use error::{CallError, Ended, OperatorError, ResolveError, Retry};
pub use mesarch_mesos_api::ContentType;
pub use mesarch_proto::mesos::v1;
pub use mesarch_security::{Credential, MachineRole, Trust};
pub use mesarch_types::with_causes;

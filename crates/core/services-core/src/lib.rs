//! The scheduler of stacks. It compares what a stack should run with what runs, and returns the next launches and stops together
//! with their reasons. The leader commits them as one log entry. `ops/docs/reference/stack-rules.md` lists the rules.
//!
//! - [`compile`] checks a definition, and fills in its defaults.
//! - [`decide`] returns the next step of one stack. Start reading there, then `service.rs`, `rollout.rs` and `placement.rs`.
//! - [`plan()`] repeats `decide` on a [`Simulation`] to predict the effect of a change.
//! - [`RouteIndex`] has the table of each agent's forwarder. [`ready_instances`] and [`traefik`] serve discovery.
//!
//! The scheduler is a part of the leader, and not a framework of its own. A separate process would launch everybody's tasks with
//! its own rights, need two commits for a launch and its record, and need its own election and storage.
//!
//! # Invariants
//!
//! - No I/O, no clock, no randomness.
//! - The scheduler has no memory. Each decision follows from the replicated state and the time, so a failover changes none.
//! - A stack with nothing to do returns no step, and so writes nothing to the log.

mod claims;
mod decision;
mod definition;
mod diff;
mod discovery;
mod job;
mod placement;
mod plan;
mod reconciler;
mod rollout;
mod routes;
mod schedule;
mod service;
mod simulation;
mod task;
pub mod traefik;

pub use decision::{Decision, decide};
pub use definition::{carry_over, compile, framework_spec, is_stack_name};
pub use discovery::{Endpoint, ready_instances};
pub use plan::plan;
pub use reconciler::restart_time;
pub use routes::{Affected, RouteFeed, RouteIndex, StackRoutes, host_names};
pub use schedule::next_run;
pub use simulation::Simulation;
pub use task::{is_memory_limited, template_task};

//! Deterministic simulator for a whole cluster: it runs the unchanged cores (`state`, `leader-core`,
//! `agent-core`, `services-core`) in virtual time, with faults that are generated from a seed.
//!
//! One thread simulates masters as a replicated log with leaders that die, agents with disks, executors that
//! survive their agents, and schedulers that disconnect and repeat their calls. A run starts with a phase of
//! faults and ends with a phase without faults. Safety invariants are checked all the time, liveness
//! invariants at the end.
//!
//! Start reading at `world.rs` for the event loop, then `master.rs`, `host.rs`, `scheduler.rs`, `stacks.rs`
//! and `edits.rs` for the simulated I/O, and `invariants.rs` for the checks. [`sharing`] also lets a test
//! play one case step by step.
//!
//! Invariants:
//!
//! - [`run`] depends only on its [`Options`]: the same seed gives the same trace, event by event.
//! - The simulated I/O behaves as badly as the real one can. Messages are late, lost or truncated, but keep
//!   their order within a connection. Messages of a broken connection may arrive after a newer connection was
//!   opened. Schedulers reuse the ids of ended tasks.
//! - No code reads a clock or uses a random number that does not come from the seed. No core is changed to
//!   make a test pass.
//!
//! The network between masters is not simulated here. The tests of consensus and storage cover it with real
//! sockets, disks and faults, because a simulated network stack for hundreds of agents and frameworks would
//! cost too much. The exceptions are the comparison of the masters' states (`comparison.rs`) and the rule for
//! sick leaders (`handover.rs`).

mod chaos;
mod comparison;
mod convert;
mod data;
mod edits;
mod event;
mod handover;
mod host;
mod invariants;
mod master;
mod process;
mod rng;
mod scheduler;
pub mod sharing;
mod stack_file;
mod stacks;
mod world;

pub use edits::EditCounts;
pub use invariants::Violation;
pub use world::{Options, Report, Returns, Workload, run};

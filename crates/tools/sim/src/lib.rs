//! Deterministic simulator for a whole cluster. It runs the unchanged cores (`state`, `leader-core`,
//! `agent-core`, `services-core`) in virtual time, with the settings of production.
//!
//! One thread simulates masters as a replicated log with leaders that die, agents with disks, executors that
//! survive their agents, and schedulers that disconnect and repeat their calls.
//!
//! | part | files | question |
//! |---|---|---|
//! | input | `scenario/` | What do people do, and what fails? A seed draws it, and a failure shrinks it. |
//! | phases | `run.rs`, or `cluster.rs` for a test that takes one step at a time | When does a run end? |
//! | steps | `people.rs`, `faults.rs` | What does a step do? |
//! | I/O | `world.rs`, `master.rs`, `stacks.rs`, `host.rs`, `process.rs`, `data.rs`, `scheduler.rs`, `backlog.rs` | What surrounds the cores? |
//! | safety | `invariants/` | What must never happen? |
//! | liveness | `promises/` | What must happen in time? |
//! | coverage | `coverage.rs` | Which situations have occurred? |
//! | all orders | `search/` | Does one task survive every order of its events? |
//! | job logs | `replay/` | How long would the jobs of a real cluster wait? |
//!
//! Invariants:
//!
//! - [`run()`] depends only on its arguments: the same [`Scenario`] gives the same trace, event by event.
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

mod backlog;
mod cluster;
mod comparison;
mod convert;
mod coverage;
mod data;
mod event;
mod faults;
mod handover;
mod host;
mod invariants;
mod master;
mod people;
mod process;
mod promises;
pub mod replay;
mod rng;
mod run;
mod scenario;
mod scheduler;
pub mod search;
mod stacks;
mod world;

pub use cluster::{AGENT, Cluster};
pub use coverage::Coverage;
pub use invariants::Violation;
pub use run::{Options, Report, run};
pub use scenario::{ENDLESS, InvalidScenario, Kind, Mount, OfferAnswer, Scenario, Service, Step, Work};

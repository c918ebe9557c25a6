//! Cases in which services, jobs and frameworks compete, each in a cluster in virtual time.

mod backfill;
mod gangs;
mod holds;
mod preemption;
mod queue;
mod services;

use mesarch_sim::{ENDLESS, Work};

/// A framework with one task that needs a whole agent.
fn large(role: &'static str) -> Work {
    Work { cpus: 4, ..Work::framework("large", role) }
}

/// One endless task of 1 CPU on each agent. No agent has the memory for two.
fn blockers(agents: u32) -> Work {
    Work { tasks: agents, mem: 2100, seconds: ENDLESS, ..Work::framework("blockers", "blockers") }
}

/// A framework that takes every free CPU for ever, and needs 3 s to give it back.
fn borrower() -> Work {
    Work { seconds: ENDLESS, stop_seconds: 3, ..Work::stream("borrower", "batch/preemptible") }
}

#[track_caller]
fn assert_at_most(measured: f64, max: f64) {
    assert!(measured <= max, "measured {measured:.3}, expected at most {max}");
}

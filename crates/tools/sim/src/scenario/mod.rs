//! The input of a simulation: what people do, and which faults happen, each at its time.
//!
//! A scenario is plain data, and is complete before the run begins. No step depends on another one: a step
//! whose subject does not exist has no effect. Any part of a scenario is therefore a scenario too, which
//! `shrink.rs` relies on.

mod draw;
mod draw_stacks;
mod service;
mod shrink;
mod validate;
mod work;

use std::fmt;

use serde::{Deserialize, Serialize};
use strum::{IntoStaticStr, VariantNames};

pub(crate) use service::{BROKEN, DATA_PATH, Mounts, SHUTDOWN_DELAY, compile, writes, written};
pub use service::{Mount, Service};
pub use validate::InvalidScenario;
pub use work::{ENDLESS, Kind, OfferAnswer, Work};

/// The steps of one run. [`Display`](fmt::Display) writes them in [RON](https://docs.rs/ron), and
/// [`parse`](Self::parse) reads that text.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(bound(deserialize = "'de: 'static"), deny_unknown_fields)]
pub struct Scenario {
    /// The seed for the delays of messages, and for the run times of tasks.
    pub seed: u64,
    /// The steps in their order, each with its time in ms.
    pub steps: Vec<(u64, Step)>,
}

/// An action of a person, or a fault. Hosts and zones have numbers. An outage of `None` seconds never ends.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, IntoStaticStr, VariantNames)]
#[serde(deny_unknown_fields)]
#[expect(missing_docs, reason = "the names of the fields say it")]
pub enum Step {
    // Operators.
    /// Starts an agent with 1 GB of memory for each CPU, and with eight ports.
    AddAgent {
        host: usize,
        cpus: u32,
        #[serde(default, skip_serializing_if = "is_default")]
        gpus: u32,
        #[serde(default, skip_serializing_if = "is_default")]
        zone: usize,
    },
    /// Replaces the quota of a team. It names only CPUs.
    SetQuota {
        team: &'static str,
        #[serde(default, skip_serializing_if = "is_default")]
        guarantee: u32,
        #[serde(default, skip_serializing_if = "is_default")]
        limit: Option<u32>,
    },
    /// Sets the priority of a team, and selects the policy that uses it.
    SetPriority { team: &'static str, priority: i32 },
    /// Sets the weight of a team.
    SetWeight { team: &'static str, weight: u64 },
    /// Selects an allocation policy.
    SetPolicy { name: &'static str },
    /// Sets a whitelist with all hosts but one. `None` removes it.
    Exclude { host: Option<usize> },
    /// Reserves one CPU for a team.
    Reserve { host: usize, team: &'static str },
    /// Ends all reservations of CPUs on a host.
    Unreserve { host: usize },
    /// Drains an agent. The default deadline is that of the masters.
    Drain {
        host: usize,
        #[serde(default, skip_serializing_if = "is_default")]
        deadline_seconds: Option<u64>,
        #[serde(default, skip_serializing_if = "is_default")]
        marks_gone: bool,
    },
    /// Deactivates an agent.
    Deactivate { host: usize },
    /// Ends a drain or a deactivation.
    Reactivate { host: usize },
    /// Marks an agent gone, whether or not it runs.
    MarkGone { host: usize },
    /// Adds a machine to the maintenance schedule.
    PlanMaintenance { host: usize, in_seconds: u64 },
    /// Takes a scheduled machine down.
    StartMaintenance { host: usize },
    /// Brings a machine up, or takes it off the schedule.
    EndMaintenance { host: usize },
    /// Saves a backup of the masters.
    BackUp,
    /// Restores the last backup, if it has the present agents and stacks. Other backups need more steps of an
    /// operator.
    Restore,

    // The users of stacks. A user who `consents` repeats a refused request with the names in the refusal.
    /// Creates a stack, or replaces its definition.
    Deploy {
        stack: &'static str,
        role: &'static str,
        services: Vec<Service>,
        #[serde(default, skip_serializing_if = "is_default")]
        consents: bool,
    },
    /// Sets the replicas of a service.
    Scale {
        stack: &'static str,
        service: &'static str,
        replicas: u32,
        #[serde(default, skip_serializing_if = "is_default")]
        consents: bool,
    },
    /// Deploys an earlier revision again.
    RollBack {
        stack: &'static str,
        revisions: usize,
        #[serde(default, skip_serializing_if = "is_default")]
        consents: bool,
    },
    /// Stops a service.
    Stop { stack: &'static str, service: &'static str },
    /// Starts a stopped service.
    Start { stack: &'static str, service: &'static str },
    /// Pauses a stack.
    Pause { stack: &'static str },
    /// Resumes a stack.
    Resume { stack: &'static str },
    /// Removes a stack or a job, or tears down a framework.
    Remove { name: &'static str },

    // Other work.
    /// Deploys a job that runs every minute. A new run replaces an active one, or else is skipped.
    Schedule { replaces: bool },
    /// Submits a job, or starts a framework.
    Submit(Work),
    /// Starts a framework that makes random calls, also late, repeated and invalid ones.
    StartErratic { role: &'static str, checkpoints: bool, is_partition_aware: bool },

    // Faults.
    /// Ends all processes of a host.
    LosePower { host: usize, seconds: Option<u64> },
    /// Ends all processes in a zone.
    ZoneLosesPower { zone: usize, seconds: Option<u64> },
    /// Drops all packets of a host. Its tasks still reach shared data.
    LoseNetwork { host: usize, seconds: Option<u64> },
    /// Drops all packets of a zone.
    ZoneLosesNetwork { zone: usize, seconds: Option<u64> },
    /// Kills an agent. Its executors live on.
    StopAgent { host: usize, seconds: Option<u64> },
    /// Kills an agent in its next step, between its writes and their effects.
    CrashAfterWrite { host: usize },
    /// Breaks the connection of an agent.
    BreakLink { host: usize },
    /// Breaks the event stream of a framework.
    BreakStream { nth: usize },
    /// Delays the start and the end of tasks on a host for a while. SIGKILL does not help, as with a slow
    /// Docker Engine.
    SlowDown { host: usize, seconds: u64, start_seconds: u64, stop_seconds: u64 },
    /// Kills an executor with its tasks.
    KillExecutor { host: usize, nth: usize },
    /// Lets the program of an instance fail.
    FailProgram { host: usize, nth: usize },
    /// Lets the health check of an instance fail.
    FailCheck { host: usize, nth: usize },
    /// Kills the leader. The wall clock of the next one is ahead by this time.
    KillLeader {
        #[serde(default, skip_serializing_if = "is_default")]
        clock_error_seconds: i64,
    },
    /// Drops some proposals of the leader for a while.
    Overload { seconds: u64 },
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Scenario {
    /// Reads a scenario. Its names borrow from the text.
    ///
    /// # Errors
    ///
    /// The error names the first mistake.
    pub fn parse(text: &'static str) -> Result<Self, InvalidScenario> {
        let scenario = ron::from_str(text).map_err(Box::new)?;
        validate::check(&scenario)?;
        Ok(scenario)
    }
}

impl Step {
    /// The duration of a fault that ends; otherwise 0.
    pub(crate) fn outage_seconds(&self) -> u64 {
        match *self {
            Self::LosePower { seconds, .. }
            | Self::ZoneLosesPower { seconds, .. }
            | Self::LoseNetwork { seconds, .. }
            | Self::ZoneLosesNetwork { seconds, .. }
            | Self::StopAgent { seconds, .. } => seconds.unwrap_or(0),
            Self::SlowDown { seconds, .. } | Self::Overload { seconds } => seconds,
            _ => 0,
        }
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "(seed: {}, steps: [", self.seed)?;
        for (at, step) in &self.steps {
            writeln!(f, "    ({at}, {step}),")?;
        }
        write!(f, "])")
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let one_line = ron::ser::PrettyConfig::new().depth_limit(0);
        f.write_str(&ron::ser::to_string_pretty(self, one_line).map_err(|_| fmt::Error)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scenario_can_be_read_from_its_text() {
        for seed in 0..50 {
            let scenario = Scenario::draw(seed);
            assert_eq!(Scenario::parse(scenario.to_string().leak()), Ok(scenario));
        }
    }
}

//! Fits the jobs of a log to a cluster, and defines each one as `mesarch run --detach` does.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_proto::stack as pb;
use mesarch_services_core::{compile, framework_spec};
use mesarch_state::{
    command::{ChangeStack, StackChange},
    model::stack::{GANG_TASKS_MAX, Revision},
};
use mesarch_types::{Millis, Role};

use super::{Log, ReplayError, SkipReason};
use crate::{rng::Rng, scenario::Service};

/// The memory of each task, in MB. Agents have so much that only CPUs are scarce.
const TASK_MEMORY: u32 = 64;
/// The longest time limit that a job may have. A job that has requested more gets no limit.
const TIME_LIMIT_MAX: Millis = Millis::from_secs(366 * 86_400);

/// The simulated cluster, and the way in which its users submit jobs.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// Number of agents.
    pub machines: u32,
    /// The CPUs of each agent.
    pub machine_cpus: u32,
    /// True if each user has a team. Otherwise all users share one.
    pub has_team_per_user: bool,
    /// Percentage of the jobs that are submitted without a time limit. EASY still knows their requests.
    pub no_limit_percent: u64,
    /// Maximum factor by which the intervals of periodic wake-ups grow; 1 for the intervals of production.
    pub stretch: u64,
}

impl Settings {
    /// The CPUs of all agents.
    pub fn total_cpus(&self) -> u32 {
        self.machines.saturating_mul(self.machine_cpus)
    }
}

/// A job of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Job {
    /// The job's number in the log.
    pub(super) number: u32,
    pub(super) submitted: Millis,
    /// At most the requested time.
    pub(super) run_time: Millis,
    pub(super) requested_time: Option<Millis>,
    pub(super) cpus: u32,
    pub(super) user: u32,
}

impl Job {
    /// Number of equal tasks: as few as the size of the machines allows.
    pub(super) fn tasks(&self, settings: &Settings) -> u32 {
        self.cpus.div_ceil(settings.machine_cpus)
    }

    /// The CPUs of each task, in thousandths. Whole CPUs would make a gang larger than the job in the log.
    pub(super) fn task_millicpus(&self, settings: &Settings) -> u64 {
        u64::from(self.cpus) * 1000 / u64::from(self.tasks(settings))
    }

    /// The same jobs lack their limit in each replay.
    fn time_limit(&self, settings: &Settings) -> Option<Millis> {
        if Rng::new(self.number.into()).chance(settings.no_limit_percent) {
            return None;
        }
        self.requested_time.filter(|time| *time <= TIME_LIMIT_MAX)
    }

    fn definition(&self, settings: &Settings) -> pb::Service {
        let tasks = self.tasks(settings);
        let cpus = self.task_millicpus(settings) as f64 / 1000.0;
        let service = Service { name: "job", replicas: tasks, cpus, mem: TASK_MEMORY, ..Service::default() };

        let job = pb::Job {
            gang: tasks > 1,
            timeout_ms: self.time_limit(settings).map(|limit| limit.0),
            ..Default::default()
        };
        pb::Service { job: Some(job), ..service.definition() }
    }

    /// The request that creates the job's stack. The stack's framework has the same name.
    pub(super) fn submission(&self, name: &str, settings: &Settings) -> Result<ChangeStack, ReplayError> {
        let services = compile(&[self.definition(settings)], |_, _| Ok(()))
            .map_err(|errors| ReplayError::Refused { job: self.number, reason: errors.join("; ") })?;

        let user = format!("user-{}", self.user);
        let team = if settings.has_team_per_user { user.as_str() } else { "team" };
        let framework = framework_spec(name, &Role::from(team), "nobody");
        let revision = Revision { services, author: user, ..Revision::default() };
        Ok(change_stack(name, 0, StackChange::Create { framework, revision, is_detached_run: true }))
    }
}

pub(super) fn change_stack(name: &str, base: u32, change: StackChange) -> ChangeStack {
    ChangeStack {
        stack: name.to_owned(),
        framework: name.into(),
        base,
        allow: BTreeSet::new(),
        idempotency_key: String::new(),
        request_hash: 0,
        change,
    }
}

/// The jobs of a log that a cluster can run.
#[derive(Debug)]
pub struct Workload {
    /// The jobs, in the order of their submission.
    pub jobs: Vec<Job>,
    /// Number of the other jobs, by reason.
    pub skipped: BTreeMap<SkipReason, usize>,
}

impl Workload {
    /// Skips the jobs that are too wide.
    pub fn new(log: Log, settings: &Settings) -> Self {
        let mut jobs = Vec::new();
        let mut skipped = log.skipped;
        for job in log.jobs {
            if job.cpus > settings.total_cpus() {
                *skipped.entry(SkipReason::WiderThanCluster).or_default() += 1;
            } else if job.tasks(settings) > GANG_TASKS_MAX {
                *skipped.entry(SkipReason::GangTooLarge).or_default() += 1;
            } else {
                jobs.push(job);
            }
        }
        Self { jobs, skipped }
    }

    /// Divides the jobs into `count` equal parts, and returns the first `size` jobs of each. A short log has
    /// fewer windows, so that they do not overlap.
    pub fn windows(&self, count: usize, size: usize) -> Vec<&[Job]> {
        let size = size.min(self.jobs.len());
        if size == 0 {
            return Vec::new();
        }

        let count = count.min(self.jobs.len() / size);
        (0..count).map(|window| &self.jobs[window * self.jobs.len() / count..][..size]).collect()
    }
}

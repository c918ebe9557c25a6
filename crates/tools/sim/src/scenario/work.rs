//! The description of a service, a job or a framework.

use mesarch_proto::stack as pb;
use mesarch_state::{command::ExecutorSpec, model::stack::Revision};
use mesarch_types::{Millis, Quantities, Resources, Scalar};
use serde::{Deserialize, Serialize};

use super::{Service, compile, is_default};
use crate::convert;

/// A value of [`Work::seconds`] that outlasts every simulation.
pub const ENDLESS: (u64, u64) = (1_000_000, 1_000_000);
/// The resources of a custom executor. They are large enough to decide whether another task fits.
const EXECUTOR: &str = "mem:1024";

/// Equal tasks of one owner. Start from a constructor, as in `Work { cpus: 4, ..Work::job("large", "a") }`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Work {
    /// The unique name of the stack or framework.
    pub name: &'static str,
    /// The role, which also decides whether the work is preemptible.
    pub role: &'static str,
    /// The scheduler of the tasks.
    pub kind: Kind,
    /// Number of tasks that must finish, or of a service's replicas.
    pub tasks: u32,
    /// The CPUs of each task.
    pub cpus: u32,
    /// The memory of each task, in MB.
    pub mem: u32,
    /// The GPUs of each task.
    #[serde(default, skip_serializing_if = "is_default")]
    pub gpus: u32,
    /// The shortest and the longest run time of a task.
    pub seconds: (u64, u64),
    /// Time that a task needs to end after a kill.
    #[serde(default, skip_serializing_if = "is_default")]
    pub stop_seconds: u64,
    /// True if the agent cannot shorten that time, as with a hung Docker Engine.
    #[serde(default, skip_serializing_if = "is_default")]
    pub survives_sigkill: bool,
    /// Stacks only: `restart_policy.delay`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub restart_delay_seconds: Option<u64>,
    /// Services only: true if the stack also has a job of the same size, which its deploy awaits.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_migration: bool,
    /// Jobs only: `max_attempts`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub attempts: Option<u32>,
    /// Jobs only: `timeout`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub timeout_seconds: Option<u64>,
    /// Jobs only: the user who submits the job.
    #[serde(default, skip_serializing_if = "is_default")]
    pub user: &'static str,
    /// Jobs only: true if the tasks start and stop together.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_gang: bool,
    /// Frameworks only: true if the size of a task is the minimum of an offer.
    #[serde(default, skip_serializing_if = "is_default")]
    pub declares_size: bool,
    /// Frameworks only: true if each task takes the highest offered port.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_port: bool,
    /// Frameworks only: true if the tasks on an agent share a custom executor.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_executor: bool,
    /// Frameworks only: the reaction to an offer.
    #[serde(default, skip_serializing_if = "is_default")]
    pub answer: OfferAnswer,
}

/// The scheduler of some work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// A stack with one service.
    Service,
    /// A stored job, as from `run --detach`.
    Job,
    /// A framework, which replaces each task that does not finish.
    Framework,
}

/// The reaction of a framework to an offer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OfferAnswer {
    /// Launches as many tasks as fit.
    #[default]
    Launch,
    /// Launches them after this number of seconds, even if the offer was rescinded.
    LaunchAfter(u64),
    /// Launches them, and reserves one of the remaining CPUs.
    LaunchAndReserve,
    /// Never answers.
    Keep,
    /// Declines, and revives a second later.
    DeclineAndRevive,
}

impl Work {
    /// Describes a framework with one task of 1 CPU and 20 to 40 s.
    pub fn framework(name: &'static str, role: &'static str) -> Self {
        Self {
            name,
            role,
            kind: Kind::Framework,
            tasks: 1,
            cpus: 1,
            mem: 128,
            gpus: 0,
            seconds: (20, 40),
            stop_seconds: 0,
            survives_sigkill: false,
            restart_delay_seconds: None,
            has_migration: false,
            attempts: None,
            timeout_seconds: None,
            user: "",
            is_gang: false,
            declares_size: true,
            has_port: false,
            has_executor: false,
            answer: OfferAnswer::Launch,
        }
    }

    /// Describes a framework that keeps the cluster full with tasks of 1 CPU and 20 to 40 s.
    pub fn stream(name: &'static str, role: &'static str) -> Self {
        Self { tasks: u32::MAX, ..Self::framework(name, role) }
    }

    /// Describes a job with one task of 1 CPU and 20 to 40 s.
    pub fn job(name: &'static str, role: &'static str) -> Self {
        Self { kind: Kind::Job, declares_size: false, ..Self::framework(name, role) }
    }

    /// Describes a service with one replica of 1 CPU.
    pub fn service(name: &'static str, role: &'static str) -> Self {
        Self { kind: Kind::Service, seconds: ENDLESS, ..Self::framework(name, role) }
    }

    pub(crate) fn is_stack(&self) -> bool {
        self.kind != Kind::Framework
    }

    pub(crate) fn is_job(&self) -> bool {
        self.kind == Kind::Job
    }

    pub(crate) fn is_stream(&self) -> bool {
        self.tasks == u32::MAX
    }

    pub(crate) fn time_limit(&self) -> Option<Millis> {
        self.timeout_seconds.map(Millis::from_secs)
    }

    pub(crate) fn executor_resources(&self) -> Resources {
        if self.has_executor { convert::resources(EXECUTOR) } else { Resources::default() }
    }

    /// The room that the first task on an agent needs.
    pub(crate) fn size(&self) -> Quantities {
        let mut size = (&convert::resources(&self.scalars()) + &self.executor_resources()).quantities();
        if self.has_port || self.is_gang {
            size.set("ports".into(), Scalar::from_units(1));
        }
        size
    }

    fn scalars(&self) -> String {
        format!("cpus:{};mem:{};gpus:{}", self.cpus, self.mem, self.gpus)
    }

    /// The custom executor of a framework's tasks.
    pub(crate) fn executor(&self) -> Option<ExecutorSpec> {
        self.has_executor.then(|| convert::executor_spec("executor", EXECUTOR, self.role))
    }

    /// The definition of a job's or a service's stack.
    pub(crate) fn revision(&self) -> Revision {
        let service = Service {
            name: self.name,
            replicas: self.tasks,
            cpus: self.cpus.into(),
            mem: self.mem,
            gpus: self.gpus,
            restart_delay_seconds: self.restart_delay_seconds,
            ..Service::default()
        };
        let job = pb::Job {
            max_attempts: self.attempts,
            gang: self.is_gang,
            timeout_ms: self.timeout_seconds.map(|seconds| seconds * 1000),
            ..Default::default()
        };

        let mut definitions = vec![pb::Service { job: self.is_job().then_some(job), ..service.definition() }];
        if self.has_migration {
            let migration = Service { name: "migration", ..service }.definition();
            definitions.push(pb::Service { job: Some(pb::Job::default()), ..migration });
        }
        Revision { author: self.user.to_owned(), ..compile(&definitions) }
    }
}

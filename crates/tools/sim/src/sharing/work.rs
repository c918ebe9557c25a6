//! The description of a service, a job or a framework.

use mesarch_proto::stack as pb;
use mesarch_services_core::framework_spec;
use mesarch_state::command::{ChangeStack, StackChange};
use mesarch_types::{Quantities, Resources, Role, Scalar};

use crate::{
    convert,
    stacks::{self, PLAIN},
};

/// A value of [`Work::seconds`] that outlasts every simulation.
pub const ENDLESS: (u64, u64) = (1_000_000, 1_000_000);
/// The resources of a custom executor. They are large enough to decide whether another task fits.
pub(super) const EXECUTOR: &str = "mem:1024";

/// Equal tasks of one owner. Start from a constructor, as in `Work { cpus: 4, ..Work::job("large", "a") }`.
#[derive(Clone, Copy, Debug)]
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
    pub gpus: u32,
    /// The shortest and the longest run time of a task.
    pub seconds: (u64, u64),
    /// Time that a task needs to end after a kill.
    pub stop_seconds: u64,
    /// True if the agent cannot shorten that time, as with a hung Docker Engine.
    pub survives_sigkill: bool,
    /// Stacks only: `restart_policy.delay`.
    pub restart_delay_seconds: Option<u64>,
    /// Jobs only: `max_attempts`.
    pub attempts: Option<u32>,
    /// Jobs only: `timeout`.
    pub timeout_seconds: Option<u64>,
    /// Jobs only: true if the tasks start and stop together.
    pub is_gang: bool,
    /// Frameworks only: true if the size of a task is the minimum of an offer.
    pub declares_size: bool,
    /// Frameworks only: true if each task takes the highest offered port.
    pub has_port: bool,
    /// Frameworks only: true if the tasks on an agent share a custom executor.
    pub has_executor: bool,
    /// Frameworks only: the reaction to an offer.
    pub answer: OfferAnswer,
}

/// The scheduler of some work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A stack with one service.
    Service,
    /// A stored job, as from `run --detach`.
    Job,
    /// A framework, which replaces each task that does not finish.
    Framework,
}

/// The reaction of a framework to an offer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OfferAnswer {
    /// Launches as many tasks as fit.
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
            attempts: None,
            timeout_seconds: None,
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
        Self { kind: Kind::Job, ..Self::framework(name, role) }
    }

    /// Describes a service with one replica of 1 CPU.
    pub fn service(name: &'static str, role: &'static str) -> Self {
        Self { kind: Kind::Service, seconds: ENDLESS, ..Self::framework(name, role) }
    }

    pub(crate) fn is_stack(&self) -> bool {
        self.kind != Kind::Framework
    }

    pub(crate) fn is_stream(&self) -> bool {
        self.tasks == u32::MAX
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

    pub(super) fn stack_request(&self) -> ChangeStack {
        let is_job = self.kind == Kind::Job;
        let job = pb::Job {
            max_attempts: self.attempts,
            gang: self.is_gang,
            timeout_ms: self.timeout_seconds.map(|seconds| seconds * 1000),
            ..Default::default()
        };
        let mut service = pb::Service {
            name: self.name.to_owned(),
            job: is_job.then_some(job),
            ..PLAIN.service("work", self.tasks, &self.scalars())
        };
        if let Some(seconds) = self.restart_delay_seconds {
            service.restart_delay_ms = Some(seconds * 1000);
        }

        ChangeStack {
            stack: self.name.to_owned(),
            framework: self.name.into(),
            base: 0,
            allow: [].into(),
            idempotency_key: String::new(),
            request_hash: 0,
            change: StackChange::Create {
                framework: framework_spec(self.name, &Role::from(self.role), "nobody"),
                revision: stacks::revision(&[service]),
                is_detached_run: is_job,
            },
        }
    }
}

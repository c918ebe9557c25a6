//! Services, jobs and frameworks that compete for one cluster.
//!
//! The rules for queues, holds and preemption span all cores, and their faults show only after minutes. This
//! module therefore tests them from outside: it submits [`Work`], and records which tasks run on the
//! simulated hosts. A test writes one case with a [`Cluster`]. The workload in `random.rs` draws its work and
//! its faults from a seed. Both check that no agent is overcommitted, and that each preemption is needed.

mod cluster;
mod framework;
mod random;
mod tasks;
mod work;

use std::collections::BTreeMap;

use mesarch_state::{Command, Outcome, command::SetQuota};
use mesarch_types::{FrameworkId, Quantities, Quota, Role};

pub use cluster::Cluster;
pub(crate) use framework::Backlog;
pub(crate) use tasks::StartedTask;
pub use work::{ENDLESS, Kind, OfferAnswer, Work};

use crate::{
    event::Event,
    invariants::{Violation, check_gangs},
    scheduler::Scheduler,
    world::World,
};

/// The resources of a usual agent. It has few ports, so that tasks compete for them.
pub const AGENT: &str = "cpus:4;mem:4096;ports:[31000-31007]";

/// The submitted work, and its history on the hosts.
#[derive(Default)]
pub(crate) struct Sharing {
    pub(crate) submitted: Vec<Work>,
    /// All tasks, in the order of their starts.
    pub(crate) tasks: Vec<StartedTask>,
    pub(crate) by_framework: BTreeMap<FrameworkId, Work>,
    /// True if SIGKILL ends each task that starts from now on, whatever its work says.
    is_sigkill_reliable: bool,
}

impl Sharing {
    pub(crate) fn tasks_of(&self, name: &str) -> impl Iterator<Item = &StartedTask> {
        self.tasks.iter().filter(move |task| task.work.name == name)
    }

    pub(crate) fn running(&self, name: &str) -> usize {
        self.tasks_of(name).filter(|task| task.is_running()).count()
    }

    pub(crate) fn finished(&self, name: &str) -> usize {
        self.tasks_of(name).filter(|task| task.has_finished).count()
    }

    pub(crate) fn stack_names(&self) -> Vec<&'static str> {
        self.submitted.iter().filter(|work| work.is_stack()).map(|work| work.name).collect()
    }
}

impl World {
    /// Creates a stack, or starts a scheduler. The request for a stack is lost if the leader dies.
    fn submit(&mut self, work: Work) {
        self.note_line(format_args!("submitted: {work:?}"));
        self.sharing.submitted.push(work);

        if work.is_stack() {
            self.sharing.by_framework.insert(work.name.into(), work);
            self.order(Command::ChangeStack(work.stack_request()));
        } else {
            let scheduler = self.schedulers.len();
            self.schedulers.push(Scheduler::with_backlog(Backlog::new(work)));
            self.soon(1, 50, Event::Subscribe { scheduler });
        }
    }

    fn set_quota(&mut self, role: &str, guarantees: Quantities, limits: Quantities) {
        let quota = Quota::stored(Role::from(role), &guarantees, limits);
        self.note_line(format_args!("{quota:?}"));
        self.order(Command::SetQuota(SetQuota { quotas: vec![quota], force: true, must_exist: None }));
    }

    /// Describes the hosts and the progress of all work, for the message of a failure.
    fn describe_work(&self) -> String {
        let state = &self.master.state;
        let mut lines =
            vec![format!("at {} ms, after {} preemptions:", self.now.0, self.watch.preemptions.count())];
        lines.extend(state.quotas().map(|quota| format!("{quota:?}")));

        for work in &self.sharing.submitted {
            let services = state.stack(work.name).into_iter().flat_map(|stack| stack.services.values());
            let wait = services.flat_map(|service| service.slots.values()).find_map(|slot| slot.wait);
            let running = self.sharing.running(work.name);
            let finished = self.sharing.finished(work.name);
            lines.push(format!("{running} running, {finished} finished, wait {wait:?}: {work:?}"));
        }

        for (number, host) in self.hosts.iter().enumerate() {
            let tasks = self.sharing.tasks.iter().filter(|task| task.agent == number && task.is_running());
            let names: Vec<_> = tasks.map(|task| task.work.name).collect();
            let available = host.id().and_then(|id| state.agent(id)).map(|agent| agent.available());
            lines.push(format!("host-{number} runs {names:?}; available for regular work: {available:?}"));
        }
        lines.join("\n  ")
    }

    /// Checks a command that was just applied, and aims faults at its preemptions.
    pub(crate) fn follow_sharing(&mut self, command: &Command, outcome: &Outcome) {
        if let (Command::ChangeStack(_), Outcome::Refused(rejection)) = (command, outcome) {
            self.watch.note(Err(Violation::new("valid work is accepted", rejection.to_string())));
        }
        self.watch.note(check_gangs(&self.sharing, command, outcome));

        let victims = match self.watch.preemptions.check(&self.master.state, command) {
            Ok(victims) => victims,
            Err(violation) => return self.watch.note(Err(violation)),
        };
        for victim in victims {
            let Some(agent) = self.hosts.iter().position(|host| host.id() == Some(&victim.agent)) else {
                continue;
            };
            self.note_line(format_args!("host-{agent}: {} is preempted", victim.name));
            if !self.calm && self.rng.chance(25) {
                let within = self.rng.pick(&[30, 3000]);
                self.soon(1, within, Event::InterruptPreemption { agent });
            }
        }
    }
}

fn quantities(text: &str) -> Quantities {
    text.parse().expect("texts are made here")
}

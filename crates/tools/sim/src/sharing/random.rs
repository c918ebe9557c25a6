//! The workload with random work, settings and faults.

use mesarch_state::{Command, command::ConvertResources};
use mesarch_types::{Millis, Quantities};

use super::{Kind, OfferAnswer, Work, framework::reserve_cpu, quantities};
use crate::{
    event::Event,
    invariants::{Violation, unfinished_work},
    world::World,
};

/// The names of the work of a run, which also limit its amount.
const NAMES: [&str; 8] = ["w0", "w1", "w2", "w3", "w4", "w5", "w6", "w7"];
const REGULAR_ROLES: [&str; 3] = ["a", "b", "c"];
const PREEMPTIBLE_ROLES: [&str; 3] = ["a/preemptible", "b/preemptible", "preemptible"];
/// The first arrivals are large borrowers, so that later ones have something to preempt.
const FIRST_BORROWERS: usize = 2;
/// More attempts than the faults of a run can use.
const ATTEMPTS: u32 = 50;
/// One in this number of seeds ends with a stream, which costs as much as the rest of a run.
const STREAM_EVERY: u64 = 5;
/// Interval between two looks at the progress of the work.
const PROGRESS_INTERVAL: Millis = Millis::from_secs(10);

/// Number of finished tasks that count as progress. A task of a gang can finish in each attempt.
fn finishes_max(work: &Work) -> usize {
    let attempts = if work.is_gang { ATTEMPTS } else { 1 };
    (work.tasks * attempts) as usize
}

impl World {
    /// Submits work or changes a setting, and schedules the next arrival.
    pub(crate) fn arrive(&mut self) {
        if self.calm {
            return;
        }
        if self.master.leader.is_none() {
            return self.soon(100, 1000, Event::Arrive);
        }
        self.soon(100, 9000, Event::Arrive);

        let role = self.rng.pick(&REGULAR_ROLES);
        let cpus = quantities(&format!("cpus:{}", self.rng.between(2, 7)));
        match self.rng.between(0, 100) {
            0..8 => self.set_quota(role, cpus, Quantities::default()),
            8..16 => self.set_quota(role, Quantities::default(), cpus),
            16..26 => self.reserve(role),
            _ => {
                if let Some(&name) = NAMES.get(self.sharing.submitted.len()) {
                    let work = self.random_work(name);
                    self.submit(work);
                }
            }
        }
    }

    fn reserve(&mut self, role: &str) {
        let number = self.rng.index(self.hosts.len());
        if let Some(agent) = self.hosts[number].id().cloned() {
            self.note_line(format_args!("host-{number}: an operator reserves a CPU for {role}"));
            self.order(Command::ConvertResources(ConvertResources { agent, conversion: reserve_cpu(role) }));
        }
    }

    fn random_work(&mut self, name: &'static str) -> Work {
        let rng = &mut self.rng;
        let is_first = self.sharing.submitted.len() < FIRST_BORROWERS;
        let is_preemptible = is_first || rng.chance(20);
        let role = rng.pick(if is_preemptible { &PREEMPTIBLE_ROLES } else { &REGULAR_ROLES });

        let mut work = match rng.between(0, 100) {
            0..15 if !is_preemptible => Work::service(name, role),
            0..40 => Work { attempts: Some(ATTEMPTS), is_gang: rng.chance(40), ..Work::job(name, role) },
            _ => Work {
                declares_size: rng.chance(70),
                has_port: rng.chance(40),
                has_executor: rng.chance(35),
                answer: match rng.between(0, 100) {
                    0..15 if !is_preemptible => OfferAnswer::LaunchAndReserve,
                    0..25 => OfferAnswer::LaunchAfter(3),
                    _ => OfferAnswer::Launch,
                },
                ..Work::framework(name, role)
            },
        };

        work.cpus = rng.pick(&[1, 1, 2, 2, 3, 4]);
        work.mem = rng.pick(&[128, 128, 1024, 2048]);
        work.tasks = if is_first { 8 / work.cpus } else { rng.pick(&[1, 2, 3]) };
        if work.kind != Kind::Service {
            work.seconds = if is_first { (30, 60) } else { (1, 20) };
        }

        if is_preemptible {
            work.stop_seconds = rng.pick(&[0, 2, 10, 70]);
            work.survives_sigkill = rng.chance(30);
            // Only a victim that hangs for more than a minute makes its agent drop a launch.
            if work.survives_sigkill && work.stop_seconds > 60 {
                work.seconds = (90, 120);
            }
        }
        work
    }

    /// Plays the phase without faults.
    pub(crate) fn complete_sharing(&mut self) {
        // A task that survives SIGKILL is a fault too. If each new victim hung, agents could drop the
        // launches of a gang for ever.
        self.sharing.is_sigkill_reliable = true;

        self.await_agents();
        self.await_work("all work that fits starts");
        if self.watch.violation.is_some() || !self.options.seed.is_multiple_of(STREAM_EVERY) {
            return;
        }

        // Finite work ends even without holds. A stream takes each CPU as soon as it is free.
        self.submit(Work::stream("stream", "small"));
        self.play_for(Millis::from_secs(20));
        let kind = self.rng.pick(&[Kind::Job, Kind::Framework]);
        self.submit(Work { kind, cpus: 3, seconds: (1, 1), ..Work::framework("large", "large") });
        self.await_work("small tasks do not starve a large one");
    }

    /// Plays until the agents of all hosts are attached. Before that, work can seem not to fit only because
    /// its room is on an unreachable agent.
    fn await_agents(&mut self) {
        let start = self.now;
        while self.watch.violation.is_none() {
            self.play_for(PROGRESS_INTERVAL);
            let state = &self.master.state;
            let mut agents = self.hosts.iter().map(|host| host.id().and_then(|id| state.agent(id)));
            let absent = agents.position(|agent| agent.is_none_or(|agent| !state.is_attached(agent)));
            let Some(number) = absent else { return };

            if self.now.saturating_sub(start) > Millis(self.options.heal_ms) {
                let what = format!("host-{number} is not attached {}", self.describe_work());
                self.watch.note(Err(Violation::new("all agents return after the faults end", what)));
            }
        }
    }

    /// Plays until all work that fits is done. It is a violation if none of its tasks finishes for `heal_ms`.
    fn await_work(&mut self, invariant: &'static str) {
        let mut finished = 0;
        let mut last_progress = self.now;
        while self.watch.violation.is_none() {
            self.play_for(PROGRESS_INTERVAL);
            let Some(name) = unfinished_work(self) else { return };

            let finite = self.sharing.submitted.iter().filter(|work| !work.is_stream());
            let count: usize =
                finite.map(|work| self.sharing.finished(work.name).min(finishes_max(work))).sum();
            if count > finished {
                finished = count;
                last_progress = self.now;
            } else if self.now.saturating_sub(last_progress) > Millis(self.options.heal_ms) {
                let what = format!("{name} still waits {}", self.describe_work());
                self.watch.note(Err(Violation::new(invariant, what)));
            }
        }
    }
}

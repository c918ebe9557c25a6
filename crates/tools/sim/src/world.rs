//! The event loop of the simulation.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
};

use mesarch_leader_core::{Input, ProposalFailure};
use mesarch_types::{FrameworkId, Millis};

use crate::{
    coverage::Coverage,
    data::FileSystem,
    event::Event,
    host::Host,
    invariants::{Violation, Watch},
    master::Master,
    people::People,
    process::StartedTask,
    promises::Promises,
    rng::Rng,
    run::Options,
    scenario::Work,
    scheduler::Scheduler,
};

const INDEX_MATCHES: &str = "the allocator index matches the state";

/// Maximum number of events at one time. More events indicate an endless loop.
const EVENTS_PER_MOMENT_MAX: u32 = 100_000;
/// Number of events between two comparisons of the planner's index with the state.
const INDEX_CHECK_EVERY: u64 = 1024;
/// One in this number of seeds has the checks that cost more than the run itself.
const THOROUGH_EVERY: u64 = 16;
/// Number of trace lines kept for a report.
const LINES_KEPT: usize = 40;

/// The complete state of a simulation.
pub(crate) struct World {
    pub(crate) seed: u64,
    options: Options,
    /// The true time since the start.
    pub(crate) now: Millis,
    /// The time of the scenario's last step.
    pub(crate) calm_from: Millis,
    pub(crate) rng: Rng,
    pub(crate) queue: BTreeMap<(Millis, u64), Event>,

    pub(crate) master: Master,
    pub(crate) hosts: Vec<Host>,
    /// The network file system that all machines mount.
    pub(crate) shared_data: FileSystem,
    pub(crate) schedulers: Vec<Scheduler>,
    pub(crate) people: People,
    /// The descriptions of the frameworks that have one.
    pub(crate) works: BTreeMap<FrameworkId, Work>,

    /// All tasks, in the order of their starts.
    pub(crate) history: Vec<StartedTask>,
    pub(crate) watch: Watch,
    pub(crate) promises: Promises,
    pub(crate) coverage: Coverage,
    pub(crate) lines: VecDeque<String>,
    pub(crate) events: u64,
    serial: u64,
    moment: u32,
}

impl World {
    /// Creates a cluster without agents.
    pub(crate) fn new(seed: u64, options: Options) -> Self {
        let mut world = Self {
            seed,
            options,
            now: Millis::ZERO,
            calm_from: Millis::ZERO,
            rng: Rng::new(seed),
            queue: BTreeMap::new(),
            master: Master::default(),
            hosts: Vec::new(),
            shared_data: FileSystem::new(),
            schedulers: Vec::new(),
            people: People::default(),
            works: BTreeMap::new(),
            history: Vec::new(),
            watch: Watch::default(),
            promises: Promises::default(),
            coverage: Coverage::default(),
            lines: VecDeque::new(),
            events: 0,
            serial: 0,
            moment: 0,
        };
        world.soon(1, 10, Event::Election);
        world.soon(1, 10, Event::Observe);
        world
    }

    /// Returns true after the last step. Erratic schedulers and broken connections then behave.
    pub(crate) fn is_calm(&self) -> bool {
        self.now > self.calm_from
    }

    pub(crate) fn is_thorough(&self) -> bool {
        self.seed % THOROUGH_EVERY == THOROUGH_EVERY - 1
    }

    /// Returns a new unique number.
    pub(crate) fn fresh(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    pub(crate) fn at(&mut self, at: Millis, event: Event) {
        let serial = self.fresh();
        self.queue.insert((at, serial), event);
    }

    /// Schedules an event after a random delay from `low` to `high - 1` ms.
    pub(crate) fn soon(&mut self, low: u64, high: u64, event: Event) {
        let delay = self.rng.between(low, high);
        self.at(Millis(self.now.0 + delay), event);
    }

    /// Lets time pass, unless there is a violation.
    pub(crate) fn play_for(&mut self, time: Millis) {
        let end = self.now.saturating_add(time);
        while self.watch.violation.is_none() {
            let leader = self.master.leader.as_ref().and_then(|leader| leader.next_wake());
            let leader = leader.map(|wake| self.master.true_time(wake));
            let agents = self
                .hosts
                .iter()
                .enumerate()
                .filter_map(|(agent, host)| host.core.as_ref()?.next_wake().map(|wake| (wake, agent)));
            let agent = agents.min();
            let event = self.queue.first_key_value().map(|((at, _), _)| *at);

            let wakes = [event, leader, agent.map(|(wake, _)| wake)];
            let next = wakes.into_iter().flatten().min().unwrap_or(Millis::FOREVER).max(self.now);
            if next > end {
                self.now = end;
                return;
            }

            self.count(next);
            self.now = next;
            if event.is_some_and(|at| at <= next) {
                self.next_event();
            } else if leader.is_some_and(|wake| wake <= next) {
                self.step_leader(Input::Wake);
            } else if let Some((_, agent)) = agent {
                self.agent_step(agent, mesarch_agent_core::Input::Timer);
            }
        }
    }

    fn count(&mut self, next: Millis) {
        self.events += 1;
        self.moment = if next > self.now { 0 } else { self.moment + 1 };
        if self.moment > EVENTS_PER_MOMENT_MAX {
            self.watch.note(Err(Violation::new(
                "the number of events at one time is limited",
                format!("at {} ms", next.0),
            )));
        }
        if self.events.is_multiple_of(INDEX_CHECK_EVERY) {
            self.check_index();
        }
    }

    fn next_event(&mut self) {
        let Some((_, event)) = self.queue.pop_first() else {
            return;
        };
        if self.options.traces_events {
            self.note_line(format_args!("{event:?}"));
        }

        match event {
            Event::Commit { term, proposer, command } => self.committed(term, proposer, command),
            Event::QueueFull { term, id } => {
                if term == self.master.term {
                    self.step_leader(Input::Lost { id, why: ProposalFailure::QueueFull });
                }
            }
            Event::Drain { term } => self.drain(term),
            Event::Election => {
                self.elect();
                self.watch.term_began(&self.master.state);
            }
            Event::Up { conn, message } => self.arrived(conn, message),
            Event::Down { conn, fence, index, message } => self.came_down(conn, fence, index, *message),
            Event::Broken { agent, conn } => self.broken(agent, conn),
            Event::LateUp { conn, message } => self.arrived_late(conn, message),
            Event::LateDown { conn, fence, index, message } => {
                self.came_down_late(conn, fence, index, *message)
            }
            Event::Ping { conn, number } => self.pinged(conn, number),
            Event::Pong { conn, number } => self.ponged(conn, number),
            Event::LeaderEndGone { conn } => self.leader_end_gone(conn),
            Event::AgentEndGone { agent, conn } => self.agent_end_gone(agent, conn),
            Event::Connect { agent } => self.connect(agent),
            Event::Start { agent } => self.start_agent(agent),
            Event::ReportShutdown { agent, deadline } => self.report_shutdown(agent, deadline),
            Event::Executor { agent, run, act } => self.executor_acts(agent, &run, act),
            Event::Subscribe { scheduler } => self.subscribe(scheduler),
            Event::Call { scheduler, call } => self.called(scheduler, call),
            Event::Tell { scheduler, epoch, news } => self.deliver_to_scheduler(scheduler, epoch, news),
            Event::Written { framework, epoch, position } => {
                self.written(Input::Delivered { framework, epoch, up_to: position });
            }
            Event::StreamGone { framework, epoch } => self.stream_gone(framework, epoch),
            Event::Improvise { scheduler } => self.improvise(scheduler),
            Event::Step(step) => self.take_step(*step),
            Event::Repeat { request, command } => self.send_request(request, command),
            Event::Observe => self.observe(),
            Event::Decide { stack } => self.decide(&stack),
            Event::Surveyed { term, stack, survey } => self.surveyed(term, &stack, survey),
        }
    }

    pub(crate) fn note_line(&mut self, text: fmt::Arguments<'_>) {
        self.lines.push_back(format!("{} {text}", self.now.0));
        if !self.options.traces_events && self.lines.len() > LINES_KEPT {
            self.lines.pop_front();
        }
    }

    pub(crate) fn check_index(&mut self) {
        let Some(leader) = &self.master.leader else { return };
        if !self.master.is_leader_caught_up() {
            return;
        }

        let agrees = leader.check_index(&self.master.state);
        self.watch.note(agrees.map_err(|error| Violation::new(INDEX_MATCHES, error.to_string())));
    }
}

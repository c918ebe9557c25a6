//! The event loop of the simulation.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
};

use mesarch_leader_core::{Counters, Input, ProposalFailure};
use mesarch_state::{Command, command::DeclineOffers, command::Refuse};
use mesarch_types::{Millis, WallMillis};

use crate::{
    comparison, convert,
    data::FileSystem,
    edits::{EditCounts, Editor},
    event::Event,
    handover,
    host::Host,
    invariants::{
        Violation, Watch, check_edits, check_executors, check_liveness, check_replicas, check_resources,
    },
    master::Master,
    rng::Rng,
    scheduler::Scheduler,
    sharing::{self, Sharing},
};

/// Maximum number of events at one time. More events indicate an endless loop.
const EVENTS_PER_MOMENT_MAX: u32 = 100_000;
/// Number of events between two comparisons of the planner's index with the state.
const INDEX_CHECK_EVERY: u64 = 256;
/// Number of seeds between two comparisons of replicas in a quick run.
const QUICK_COMPARE_EVERY: u64 = 8;
/// Number of trace lines kept for a report.
const LINES_KEPT: usize = 60;

/// The users of the simulated cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    /// Schedulers launch tasks.
    Frameworks,
    /// Beside the schedulers, a user deploys and scales stacks whose volumes stay the same.
    Stacks,
    /// A user edits the volumes and services of a stack, and restores backups. There are no schedulers,
    /// because their guarantees do not hold across a restore.
    Edits,
    /// Regular and preemptible frameworks, jobs and services compete under quotas and reservations.
    Sharing,
}

impl Workload {
    /// The usual duration of the phase with faults, in ms. Each restore pauses the edits for 15 s.
    pub fn chaos_ms(self) -> u64 {
        if self == Self::Edits { 240_000 } else { 60_000 }
    }

    /// Number of commands between two checks of the whole state in a quick run.
    pub(crate) fn quick_check_every(self) -> usize {
        if self == Self::Sharing { 64 } else { 16 }
    }
}

/// Options of a simulation.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Random seed.
    pub seed: u64,
    /// Duration of the phase with faults, in ms of virtual time.
    pub chaos_ms: u64,
    /// Duration of the following phase without faults, in ms of virtual time. With [`Workload::Sharing`],
    /// that phase lasts until the work is done, and this is the longest time without progress.
    pub heal_ms: u64,
    /// Number of agents, at most 200.
    pub agents: usize,
    /// Number of schedulers.
    pub schedulers: usize,
    /// If true, operators drain, deactivate and reactivate agents during the run.
    pub operators: bool,
    /// The users of the cluster.
    pub workload: Workload,
    /// If true, expensive checks run less often. The simulated events stay the same.
    pub quick: bool,
    /// If true, the whole trace is kept.
    pub trace: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            seed: 0,
            chaos_ms: Workload::Frameworks.chaos_ms(),
            heal_ms: 240_000,
            agents: 4,
            schedulers: 3,
            operators: false,
            workload: Workload::Frameworks,
            quick: false,
            trace: false,
        }
    }
}

/// Counts returning agents by the method with which they attached, for all leaders that died.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Returns {
    /// Attached with a matching digest.
    pub digest: u64,
    /// Attached with an inventory because the digests differed.
    pub differed: u64,
    /// Attached with an inventory at the agent's request.
    pub wanted: u64,
    /// Attached with an inventory because the agent had been marked unreachable.
    pub unknown: u64,
}

impl Returns {
    /// Adds the counts of another run.
    pub fn add(&mut self, more: Self) {
        self.digest += more.digest;
        self.differed += more.differed;
        self.wanted += more.wanted;
        self.unknown += more.unknown;
    }
}

/// Result of a simulation.
#[derive(Clone, Debug)]
pub struct Report {
    /// Duration of the run, in ms of virtual time.
    pub simulated_ms: u64,
    /// Number of events.
    pub events: u64,
    /// Number of log entries.
    pub entries: usize,
    /// Number of leaders.
    pub terms: u64,
    /// Number of accepted tasks.
    pub tasks: usize,
    /// Number of late messages from broken connections.
    pub late: u64,
    /// Number of launches that reused the id of an ended task.
    pub reused: u64,
    /// Number of final operation statuses that schedulers received, including repeated ones.
    pub operations_ended: u64,
    /// Number of schedulers that stopped answering offers.
    pub silent: usize,
    /// Number of ready instances that stacks have replaced.
    pub replaced: usize,
    /// Number of preempted command tasks and executors.
    pub preemptions: usize,
    /// Counts of the edits of a stack.
    pub edits: EditCounts,
    /// Hash of the whole trace. Equal runs have equal hashes.
    pub trace_hash: u64,
    /// Counts of returning agents.
    pub returns: Returns,
    /// The last lines of the trace, or all lines.
    pub lines: Vec<String>,
    /// The first violation, if any.
    pub violation: Option<Violation>,
}

/// The complete state of a simulation.
pub(crate) struct World {
    pub(crate) options: Options,
    pub(crate) now: Millis,
    pub(crate) rng: Rng,
    pub(crate) queue: BTreeMap<(Millis, u64), Event>,
    pub(crate) master: Master,
    pub(crate) hosts: Vec<Host>,
    /// The network file system that all machines mount.
    pub(crate) shared_data: FileSystem,
    pub(crate) schedulers: Vec<Scheduler>,
    pub(crate) editor: Editor,
    pub(crate) sharing: Sharing,
    pub(crate) watch: Watch,
    /// True in the phase without faults.
    pub(crate) calm: bool,
    pub(crate) returns: Returns,
    pub(crate) late: u64,
    pub(crate) reused: u64,
    pub(crate) operations_ended: u64,
    serial: u64,
    events: u64,
    moment: u32,
    trace_hash: u64,
    pub(crate) lines: VecDeque<String>,
}

/// Runs one simulation until its end or its first violation.
pub fn run(options: Options) -> Report {
    let mut world = World::new(options);
    world.open();
    world.play(Millis(options.chaos_ms));
    world.heal();
    if options.workload == Workload::Sharing {
        world.complete_sharing();
        world.check_masters();
        return world.report();
    }

    world.play(Millis(options.chaos_ms + options.heal_ms / 2));
    for scheduler in &mut world.schedulers {
        // From here on, offers are only counted, so that running tasks can end.
        scheduler.wants = 0;
        scheduler.offers_seen = 0;
    }
    // REVIVE removes the filters, so that each scheduler can get an offer in the rest of the run.
    for scheduler in 0..world.schedulers.len() {
        world.revive(scheduler);
    }
    world.play(Millis(options.chaos_ms + options.heal_ms));
    world.check_masters();
    world.check_at_rest();
    world.report()
}

impl World {
    pub(crate) fn new(options: Options) -> Self {
        let schedulers = match options.workload {
            Workload::Frameworks | Workload::Stacks => options.schedulers,
            Workload::Edits | Workload::Sharing => 0,
        };
        let total =
            if options.workload == Workload::Sharing { sharing::AGENT } else { "cpus:4;mem:4096;disk:1000" };

        Self {
            options,
            now: Millis::ZERO,
            rng: Rng::new(options.seed),
            queue: BTreeMap::new(),
            master: Master::default(),
            hosts: (0..options.agents)
                .map(|_| Host { total: convert::resources(total), ..Host::default() })
                .collect(),
            shared_data: FileSystem::new(),
            schedulers: (0..schedulers).map(|_| Scheduler::wanting(4)).collect(),
            editor: Editor::default(),
            sharing: Sharing::default(),
            watch: Watch::default(),
            calm: false,
            returns: Returns::default(),
            late: 0,
            reused: 0,
            operations_ended: 0,
            serial: 0,
            events: 0,
            moment: 0,
            trace_hash: 0xcbf2_9ce4_8422_2325,
            lines: VecDeque::new(),
        }
    }

    pub(crate) fn open(&mut self) {
        self.soon(1, 10, Event::Election);
        for agent in 0..self.hosts.len() {
            self.soon(10, 500, Event::Start { agent });
        }
        for scheduler in 0..self.schedulers.len() {
            self.soon(10, 500, Event::Subscribe { scheduler });
        }
        self.soon(100, 3000, Event::Fault);
        match self.options.workload {
            Workload::Frameworks => {}
            Workload::Stacks => self.soon(10, 1000, Event::UseStacks),
            Workload::Edits => self.soon(10, 1000, Event::EditStack),
            Workload::Sharing => self.soon(10, 1000, Event::Arrive),
        }
        if self.options.operators {
            self.soon(500, 4000, Event::Operate);
        }
    }

    /// The masters' time of day. A minute ends 25 s after the start, so that faults hit a scheduled time.
    pub(crate) fn wall(&self) -> WallMillis {
        WallMillis(self.now.0 + 35_000)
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

    pub(crate) fn play_for(&mut self, time: Millis) {
        self.play(self.now.saturating_add(time));
    }

    fn play(&mut self, end: Millis) {
        while self.watch.violation.is_none() {
            let leader = self.master.leader.as_ref().and_then(|leader| leader.next_wake());
            let agents = self
                .hosts
                .iter()
                .enumerate()
                .filter_map(|(agent, host)| host.core.as_ref()?.next_wake().map(|wake| (wake, agent)));
            let agent = agents.min();
            let event = self.queue.first_key_value().map(|((at, _), _)| *at);
            let wakes = [event, leader, agent.map(|(wake, _)| wake)];
            let Some(next) = wakes.into_iter().flatten().min().map(|next| next.max(self.now)) else {
                break;
            };
            if next > end {
                break;
            }
            self.count(next);
            self.now = next;
            if event.is_some_and(|at| at <= next) {
                self.next_event();
            } else if leader.is_some_and(|wake| wake <= next) {
                self.mind(Input::Wake);
            } else if let Some((_, agent)) = agent {
                self.agent_step(agent, mesarch_agent_core::Input::Timer);
            }
        }
        self.now = self.now.max(end);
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
        // The starts and ends of tasks say more about sharing than the last messages, and cost less to write.
        let is_recovery = matches!(event, Event::Election | Event::Start { .. });
        if self.options.workload != Workload::Sharing || self.options.trace || is_recovery {
            self.note_line(format_args!("{event:?}"));
        }

        match event {
            Event::Commit { term, proposer, command } => self.committed(term, proposer, command),
            Event::QueueFull { term, id } => {
                if term == self.master.term {
                    self.mind(Input::Lost { id, why: ProposalFailure::QueueFull });
                }
            }
            Event::Drain { term } => self.drain(term),
            Event::Election => {
                self.elect();
                self.watch.term_began(&self.master.state);
            }
            Event::Up { conn, message } => self.arrived(conn, message),
            Event::Down { conn, fence, message } => self.came_down(conn, fence, *message),
            Event::Broken { agent, conn } => self.broken(agent, conn),
            Event::LateUp { conn, message } => self.arrived_late(conn, message),
            Event::LateDown { conn, fence, message } => self.came_down_late(conn, fence, *message),
            Event::Ping { conn, number } => self.pinged(conn, number),
            Event::Pong { conn, number } => self.ponged(conn, number),
            Event::LeaderEndGone { conn } => self.leader_end_gone(conn),
            Event::AgentEndGone { agent, conn } => self.agent_end_gone(agent, conn),
            Event::Connect { agent } => self.connect(agent),
            Event::Start { agent } => self.start_agent(agent),
            Event::Executor { agent, run, act } => self.executor_acts(agent, &run, act),
            Event::Subscribe { scheduler } => self.subscribe(scheduler),
            Event::Call { scheduler, call } => self.called(scheduler, call),
            Event::Tell { scheduler, epoch, news } => self.deliver_to_scheduler(scheduler, epoch, news),
            Event::Written { framework, epoch, position } => {
                self.written(Input::Delivered { framework, epoch, up_to: position });
            }
            Event::StreamGone { framework, epoch } => self.stream_gone(framework, epoch),
            Event::Fault => self.fault(),
            Event::Operate => self.operate(),
            Event::Arrive => self.arrive(),
            Event::InterruptPreemption { agent } => self.interrupt_preemption(agent),
            Event::UseStacks => self.use_stacks(),
            Event::EditStack => self.edit_stack(),
            Event::Consent { request } => self.send_request(*request),
            Event::Decide { stack } => self.decide(stack),
            Event::Surveyed { term, stack, survey } => self.surveyed(term, stack, survey),
        }
    }

    pub(crate) fn note_line(&mut self, text: fmt::Arguments<'_>) {
        let line = format!("{} {text}", self.now.0);
        for byte in line.bytes() {
            self.trace_hash = (self.trace_hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
        self.lines.push_back(line);
        if !self.options.trace && self.lines.len() > LINES_KEPT {
            self.lines.pop_front();
        }
    }

    fn check_index(&mut self) {
        let Some(leader) = &self.master.leader else { return };
        if !self.master.is_leader_caught_up() {
            return;
        }

        let agrees = leader.check_index(&self.master.state);
        let describe = |error| Violation::new("the allocator index matches the state", format!("{error}"));
        self.watch.note(agrees.map_err(describe));
    }

    /// Adds the counters of a leader that died.
    pub(crate) fn add_counters(&mut self, counters: &Counters) {
        self.returns.add(Returns {
            digest: counters.attached_digest,
            differed: counters.attached_differed,
            wanted: counters.attached_inventory_requested,
            unknown: counters.attached_unknown,
        });
    }

    /// Ends the faults. The leader dies one last time, so that all agents and frameworks reconnect.
    fn heal(&mut self) {
        self.calm = true;
        self.leader_dies();
        for host in &mut self.hosts {
            host.dies_next = false;
            host.away_until = Millis::ZERO;
        }
        self.soon(3500, 3501, Event::Election);
        for number in 0..self.schedulers.len() {
            let refuse = Refuse { duration: Millis::ZERO };
            let offers: Vec<_> = self.schedulers[number].held_offers();
            if let Some(framework) = self.schedulers[number].id.clone() {
                let decline = DeclineOffers { framework, offers, refuse };
                self.insist(number, Command::DeclineOffers(decline));
            }
            self.revive(number);
        }
    }

    /// Simulates the comparison of replicas for this log, with and without a damaged replica.
    fn compare(&self) -> Result<(), Violation> {
        let is_skipped = self.options.quick && !self.options.seed.is_multiple_of(QUICK_COMPARE_EVERY);
        // The replicas start empty, so they cannot apply the log of a restored cluster.
        if is_skipped || self.master.base.is_some() {
            return Ok(());
        }
        let plays =
            [false, true].map(|damaged| comparison::play(&self.master.log, self.options.seed, damaged));
        plays.into_iter().collect()
    }

    /// Checks the masters' log and state at the end of a run.
    fn check_masters(&mut self) {
        if self.watch.violation.is_some() {
            return;
        }

        self.check_index();
        self.watch.note(check_replicas(&self.master.state, self.master.base.as_ref(), &self.master.log));
        self.watch.note(self.watch.accepted.check(&self.master.state));
    }

    /// Checks the end of a run in which all tasks of frameworks have had time to end.
    fn check_at_rest(&mut self) {
        if self.watch.violation.is_some() {
            return;
        }

        let replicas = self.compare().and_then(|()| handover::play(self.options.seed));
        let live =
            check_liveness(self).and_then(|()| check_executors(self)).and_then(|()| check_resources(self));
        let converged = match self.options.workload {
            Workload::Frameworks | Workload::Sharing => Ok(()),
            Workload::Stacks => self.watch.stacks.check_converged(self),
            Workload::Edits => check_edits(self),
        };
        self.watch.note(replicas.and(live).and(converged));
    }

    fn report(self) -> Report {
        Report {
            simulated_ms: self.now.0,
            events: self.events,
            entries: self.master.log.len(),
            terms: self.master.term,
            tasks: self.watch.accepted.count(),
            late: self.late,
            reused: self.reused,
            operations_ended: self.operations_ended,
            silent: self.schedulers.iter().filter(|scheduler| scheduler.is_silent).count(),
            replaced: self.watch.stacks.replaced,
            preemptions: self.watch.preemptions.count(),
            edits: self.editor.counts,
            trace_hash: self.trace_hash,
            returns: self.returns,
            lines: self.lines.into(),
            violation: self.watch.violation,
        }
    }
}

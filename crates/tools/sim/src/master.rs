//! The simulated masters: one replicated log, the resulting state, and the current leader.
//!
//! A dying leader loses everything in its memory. Of its open proposals, a random number of the first ones
//! get into the log, and their proposers do not learn the result. Sometimes the leader receives entries late,
//! so that the published state is ahead of them.

use std::collections::{BTreeMap, VecDeque};

use mesarch_agent_core::ToMaster;
use mesarch_leader_core::{CloseReason, Config, Input, Leader, Output, ProposalFailure, ProposalId, ToAgent};
use mesarch_state::{
    Applied, Command, Effect, FEATURE_LEVEL_MAX, Outcome, State,
    command::{BeginTerm, Link},
    model::OutboxItem,
    outcome::CommandRejection,
    snapshot,
};
use mesarch_types::{ClusterId, CommandStamp, Epoch, FencingToken, FrameworkId, Millis, WallMillis};

use crate::{
    convert,
    coverage::Situation,
    event::{ConnId, Event, News, Proposer},
    invariants::{Violation, WatchBackup, check_replicas, launched},
    promises::Grants,
    stacks::StackLoop,
    world::World,
};

const CLUSTER: ClusterId = ClusterId([0xc1; 16]);
/// The true time of day at the start. A minute ends 25 s later, so that faults hit a scheduled time.
const START_OF_RUN: WallMillis = WallMillis(86_400_000 + 35_000);
/// Maximum cluster time that a new term adds for the time since the last entry, as in the real master.
const ABSENCE_MAX: Millis = Millis::from_secs(10);
/// Percentage of the leader's proposals that an overload drops.
const OVERLOAD_LOSS_PERCENT: u64 = 5;
/// Number of commands between two checks of the whole state, unless the run is thorough.
const STATE_CHECK_EVERY: usize = 128;

/// All masters together.
#[derive(Default)]
pub(crate) struct Master {
    pub(crate) state: State,
    pub(crate) log: Vec<(CommandStamp, Command)>,
    /// The state before the first entry of `log`, if that is a restored backup.
    pub(crate) base: Option<State>,
    restores: u64,
    /// Log index of the last entry.
    pub(crate) index: u64,
    /// The time of each entry, in the order of the log.
    entry_times: Vec<Millis>,
    /// Cluster time minus the true time, in ms.
    cluster_time_offset: i64,
    /// The error of the leader's wall clock, in ms.
    clock_error: i64,
    /// The error of the next leader's wall clock, in ms.
    pub(crate) next_clock_error: i64,
    /// True if the wall clock of a leader has been behind that of its predecessor.
    pub(crate) has_clock_gone_back: bool,
    pub(crate) overloaded_until: Millis,
    pub(crate) term: u64,
    pub(crate) leader: Option<Leader>,
    pub(crate) conns: BTreeMap<ConnId, Conn>,
    /// Broken connections that may still deliver messages.
    pub(crate) torn: BTreeMap<ConnId, TruncatedConnection>,
    /// Connections that the leader has closed. They still deliver what it has sent before.
    closing: BTreeMap<ConnId, usize>,
    pub(crate) streams: BTreeMap<FrameworkId, Stream>,
    pub(crate) stack_loop: StackLoop,
    /// Inputs for entries that were applied but not yet passed to the leader.
    held: VecDeque<Input>,
    last_commit: Millis,
}

/// A backup of the masters.
pub(crate) struct Backup {
    pub(crate) state: State,
    watch: WatchBackup,
    grants: Grants,
}

/// A broken connection. All of its messages, or only the first ones, may still arrive late and in order.
pub(crate) struct TruncatedConnection {
    agent: usize,
    late_by: Millis,
    /// True if all further messages are lost.
    ended: bool,
}

/// A connection of an agent, as long as the leader's side is open.
pub(crate) struct Conn {
    pub(crate) agent: usize,
    /// True if no more messages pass through.
    pub(crate) cut: bool,
    up_at: Millis,
    down_at: Millis,
}

/// The event stream of a scheduler, as long as the leader's side is open.
#[derive(Clone)]
pub(crate) struct Stream {
    pub(crate) scheduler: usize,
    pub(crate) epoch: Epoch,
    /// True if no more events pass through.
    pub(crate) cut: bool,
    at: Millis,
}

impl Master {
    /// Returns true if all applied entries have been passed to the leader.
    pub(crate) fn is_leader_caught_up(&self) -> bool {
        self.held.is_empty()
    }

    /// The true time at which an entry was applied.
    pub(crate) fn entry_time(&self, index: u64) -> Millis {
        self.entry_times[index as usize - 1]
    }

    /// Converts a cluster time of this term to the true time.
    pub(crate) fn true_time(&self, cluster_time: Millis) -> Millis {
        Millis(cluster_time.0.saturating_add_signed(-self.cluster_time_offset))
    }
}

impl World {
    fn link(&self, conn: ConnId) -> Link {
        Link { term: self.master.term, serial: conn }
    }

    // Clocks.

    /// The leader's monotonic clock.
    pub(crate) fn cluster_time(&self) -> Millis {
        Millis(self.now.0.saturating_add_signed(self.master.cluster_time_offset))
    }

    pub(crate) fn true_wall(&self) -> WallMillis {
        WallMillis(START_OF_RUN.0 + self.now.0)
    }

    /// The leader's time of day.
    pub(crate) fn wall(&self) -> WallMillis {
        WallMillis(self.true_wall().0.saturating_add_signed(self.master.clock_error))
    }

    /// Continues cluster time from the state. The wall clocks tell how long ago its last entry was.
    fn set_clocks(&mut self) {
        self.master.has_clock_gone_back |= self.master.next_clock_error < self.master.clock_error;
        self.master.clock_error = self.master.next_clock_error;

        let state = &self.master.state;
        let absence = Millis(self.wall().0.saturating_sub(state.wall().0)).min(ABSENCE_MAX);
        let cluster_time = state.now().saturating_add(absence);
        self.master.cluster_time_offset = cluster_time.0.cast_signed() - self.now.0.cast_signed();
    }

    // The log.

    /// Returns true while the leader drops some of its proposals.
    pub(crate) fn is_overloaded(&self) -> bool {
        self.now < self.master.overloaded_until
    }

    fn drops_proposal(&mut self) -> bool {
        self.is_overloaded() && self.rng.chance(OVERLOAD_LOSS_PERCENT)
    }

    /// Schedules a proposal after all earlier ones.
    pub(crate) fn propose(&mut self, proposer: Proposer, command: Command) {
        let delay = self.rng.between(1, 15);
        let at = self.master.last_commit.max(Millis(self.now.0 + delay));
        self.master.last_commit = at;
        let term = self.master.term;
        self.at(at, Event::Commit { term, proposer, command });
    }

    pub(crate) fn committed(&mut self, term: u64, proposer: Proposer, command: Command) {
        if term != self.master.term || self.master.leader.is_none() {
            return;
        }
        if let Proposer::Leader(id) = proposer
            && self.drops_proposal()
        {
            // The proposal loses its place, because a later one was committed first.
            return self.step_leader(Input::Lost { id, why: ProposalFailure::QueueFull });
        }
        let (proposers, commands): (Vec<_>, Vec<_>) = self.entry(term, proposer, command).into_iter().unzip();
        let (outcomes, applied) = self.apply(commands.clone());
        let index = self.master.index;
        let mut answers = Vec::new();
        for ((proposer, command), outcome) in proposers.into_iter().zip(commands).zip(outcomes) {
            match proposer {
                Proposer::Subscriber(scheduler) => self.subscribed(scheduler, &outcome),
                Proposer::Leader(id) => answers.push(Input::Answered { id, outcome, index }),
                Proposer::Stack(stack) => self.step_resolved(&stack),
                Proposer::Person(request) => self.answered(request, command, &outcome),
                Proposer::Caller => {}
            }
        }
        self.master.held.push_back(applied);
        self.master.held.extend(answers);
        if self.rng.chance(75) {
            self.drain(term);
        } else {
            self.soon(1, 25, Event::Drain { term });
        }
    }

    pub(crate) fn drain(&mut self, term: u64) {
        while term == self.master.term {
            let Some(input) = self.master.held.pop_front() else {
                return;
            };
            if let Input::Applied { changes, .. } = &input {
                self.wake_changed_stacks(changes);
            }
            self.step_leader(input);
        }
    }

    /// Returns the commands of one entry: a proposal and sometimes the next ones.
    fn entry(&mut self, term: u64, proposer: Proposer, command: Command) -> Vec<(Proposer, Command)> {
        let mut packed = vec![(proposer, command)];
        while self.rng.chance(30) {
            let next = self.queue.first_key_value().filter(|(_, event)| is_proposal(event, term));
            let Some((key, _)) = next else { break };
            let key = *key;
            if let Some(Event::Commit { proposer, command, .. }) = self.queue.remove(&key) {
                packed.push((proposer, command));
            }
        }
        packed
    }

    fn apply(&mut self, commands: Vec<Command>) -> (Vec<Outcome>, Input) {
        self.master.index += 1;
        self.master.entry_times.push(self.now);
        let index = self.master.index;
        let mut outcomes = Vec::new();
        let mut changes = Vec::new();
        let mut effects = Vec::new();
        for (position, command) in (0..).zip(commands) {
            let term = self.master.term;
            let wall = self.wall();
            let now = self.cluster_time();
            let applied = self.apply_one(CommandStamp { index, position, term, now, wall }, command);
            outcomes.push(applied.outcome);
            changes.extend(applied.changes);
            effects.extend(applied.effects);
        }
        (outcomes, Input::Applied { index, changes, effects })
    }

    fn apply_one(&mut self, at: CommandStamp, command: Command) -> Applied {
        self.master.log.push((at, command.clone()));
        let applied = self.master.state.apply(at, command.clone());

        self.watch.applied(&self.master.state, &self.hosts, at, &command, &applied);
        if self.is_thorough() || self.master.log.len().is_multiple_of(STATE_CHECK_EVERY) {
            self.watch.check_state(&self.master.state, &command);
        }
        if matches!(command, Command::MarkAgentGone(_) | Command::StartMaintenance(_)) {
            self.note_removals();
        }
        self.check_command(&command, &applied.outcome);

        for (framework, task) in launched(&command, &applied.outcome) {
            let owner =
                |scheduler: &&mut crate::scheduler::Scheduler| scheduler.id.as_ref() == Some(framework);
            for scheduler in self.schedulers.iter_mut().filter(owner) {
                scheduler.begin(framework, task);
            }
        }
        applied
    }

    /// Restores the state from a snapshot, as after a restart of the next leader's process.
    fn restore(&mut self) {
        let mut bytes = Vec::new();
        let restored = snapshot::encode(&self.master.state, &mut bytes).map_err(|error| error.to_string());
        let restored = restored
            .and_then(|()| snapshot::decode(&mut bytes.as_slice()).map_err(|error| error.to_string()));
        match restored {
            Ok(state) => self.master.state = state,
            Err(error) => self.watch.note(Err(Violation::new("snapshots can be restored", error))),
        }
    }

    pub(crate) fn back_up(&self) -> Backup {
        Backup {
            state: self.master.state.clone(),
            watch: self.watch.back_up(),
            grants: self.promises.back_up(),
        }
    }

    /// Replaces all masters by new ones that start from a backup. Terms and log indexes continue.
    pub(crate) fn restore_backup(&mut self, backup: Backup) {
        self.leader_dies();
        let master = &mut self.master;
        self.watch.note(check_replicas(&master.state, master.base.as_ref(), &master.log));

        master.state = backup.state;
        master.state.forget_streams();
        master.state.drop_outdated_requests();
        master.base = Some(master.state.clone());
        master.log.clear();
        master.restores += 1;
        self.watch.restore(&master.state, master.index, backup.watch);
        self.promises.restore(backup.grants);
    }

    // Leadership.

    pub(crate) fn elect(&mut self) {
        if self.master.leader.is_some() {
            return;
        }
        if self.rng.chance(30) {
            self.restore();
        }
        self.master.term += 1;
        self.set_clocks();
        let begin = BeginTerm {
            cluster: CLUSTER,
            incarnation: 1 + self.master.restores,
            level: FEATURE_LEVEL_MAX,
            policy: None,
            election: None,
        };
        self.apply(vec![Command::BeginTerm(begin)]);
        let index = self.master.index;
        let (leader, outputs) =
            Leader::begin(Config::default(), &self.master.state, index, self.cluster_time());
        self.master.leader = Some(leader);
        self.start_stack_loop();
        self.carry_out(outputs);
    }

    pub(crate) fn leader_dies(&mut self) {
        let Some(leader) = self.master.leader.take() else {
            return;
        };
        self.coverage.count_returns(leader.counters());
        let proposed = self.take_proposals();
        let kept = self.rng.index(proposed.len() + 1);
        for command in proposed.into_iter().take(kept) {
            self.apply(vec![command]);
        }
        self.master.held.clear();
        for (conn, end) in std::mem::take(&mut self.master.conns) {
            self.tear(conn, end.agent);
            self.soon(1, 500, Event::AgentEndGone { agent: end.agent, conn });
        }
        for (_, stream) in std::mem::take(&mut self.master.streams) {
            self.end_stream(&stream);
        }
        self.soon(10, 3000, Event::Election);
    }

    fn take_proposals(&mut self) -> Vec<Command> {
        let term = self.master.term;
        let is_ours = |event: &Event| matches!(event, Event::Commit { term: of, .. } if *of == term);
        let keys: Vec<_> =
            self.queue.iter().filter(|(_, event)| is_ours(event)).map(|(key, _)| *key).collect();
        let events = keys.into_iter().filter_map(|key| self.queue.remove(&key));
        let command = |event| match event {
            Event::Commit { command, .. } => Some(command),
            _ => None,
        };
        events.filter_map(command).collect()
    }

    // The leader's state machine.

    pub(crate) fn step_leader(&mut self, input: Input) {
        let now = self.cluster_time();
        let Some(leader) = &mut self.master.leader else {
            return;
        };
        let outputs = leader.step(&self.master.state, now, input);
        self.carry_out(outputs);
    }

    fn carry_out(&mut self, outputs: Vec<Output>) {
        for output in outputs {
            match output {
                Output::Propose { id, command } => self.proposed(id, command),
                Output::Send { link, message } => self.send(link, message),
                // No simulated disk of a master returns to an older state.
                Output::CloseLink { reason: CloseReason::LostHistory, link } => {
                    let what = format!("the leader refuses {link:?}");
                    self.watch.note(Err(Violation::new("no agent is refused for lost history", what)));
                }
                Output::CloseLink { link, .. } => self.close(link.serial),
                Output::Perform(effect) => self.perform(effect),
            }
        }
    }

    fn proposed(&mut self, id: ProposalId, command: Command) {
        if self.drops_proposal() {
            let term = self.master.term;
            return self.soon(1, 5, Event::QueueFull { term, id });
        }
        self.propose(Proposer::Leader(id), command);
    }

    fn send(&mut self, link: Link, message: ToAgent) {
        let delay = self.rng.between(1, 30);
        let Some(conn) = self.master.conns.get_mut(&link.serial).filter(|conn| !conn.cut) else {
            return;
        };
        conn.down_at = conn.down_at.max(Millis(self.now.0 + delay));
        let at = conn.down_at;
        let conn = link.serial;
        if let ToAgent::Ping { number } = message {
            return self.at(at, Event::Ping { conn, number });
        }
        let Some(fence) = self.master.state.fence() else {
            return;
        };
        if let Some(message) = convert::message(&self.master.state, message) {
            let index = self.master.state.last_index();
            self.at(at, Event::Down { conn, fence, index, message: Box::new(message) });
        }
    }

    fn close(&mut self, conn: ConnId) {
        let Some(end) = self.master.conns.remove(&conn) else { return };
        if !end.cut {
            self.master.closing.insert(conn, end.agent);
        }

        let last_arrival = end.down_at.saturating_sub(self.now).0;
        self.soon(last_arrival + 1, last_arrival + 50, Event::AgentEndGone { agent: end.agent, conn });
    }

    /// Delays all further messages of a connection until `stalled` is over.
    pub(crate) fn stall(&mut self, conn: ConnId, stalled: Millis) {
        let until = self.now.saturating_add(stalled);
        if let Some(end) = self.master.conns.get_mut(&conn) {
            end.up_at = end.up_at.max(until);
            end.down_at = end.down_at.max(until);
        }
    }

    /// Closes a connection for new messages.
    ///
    /// Its remaining messages are lost, or arrive when a newer connection may exist, as from the buffers of a
    /// slow reader. This is the only way for a message to arrive late or twice, because each connection keeps
    /// the order.
    pub(crate) fn tear(&mut self, conn: ConnId, agent: usize) {
        if !self.is_calm() && !self.master.torn.contains_key(&conn) && self.rng.chance(80) {
            let late_by = Millis(self.rng.between(1, 20_000));
            self.master.torn.insert(conn, TruncatedConnection { agent, late_by, ended: false });
        }
    }

    /// Returns the time at which the next message of a broken connection arrives; `None` if it is lost.
    fn late(&mut self, conn: ConnId) -> Option<Millis> {
        let ends = self.rng.chance(10);
        let torn = self.master.torn.get_mut(&conn)?;
        torn.ended |= ends;
        (!torn.ended).then(|| self.now.saturating_add(torn.late_by))
    }

    pub(crate) fn came_down_late(
        &mut self,
        conn: ConnId,
        fence: FencingToken,
        index: u64,
        message: mesarch_agent_core::MasterMessage,
    ) {
        if let Some(agent) = self.master.torn.get(&conn).map(|torn| torn.agent) {
            self.coverage.count(Situation::LateMessage);
            self.agent_step(agent, mesarch_agent_core::Input::Master { link: conn, fence, index, message });
        }
    }

    /// Delivers a late message, unless the leader has already noticed the end of the connection.
    pub(crate) fn arrived_late(&mut self, conn: ConnId, message: ToMaster) {
        if self.master.conns.contains_key(&conn) && self.master.torn.contains_key(&conn) {
            self.coverage.count(Situation::LateMessage);
            self.take_up(conn, message);
        }
    }

    // Agents.

    /// Connects an agent to the leader, if there is one.
    pub(crate) fn connect_agent(&mut self, agent: usize) -> Option<ConnId> {
        self.master.leader.as_ref()?;
        let conn = self.fresh();
        let up_at = self.now;
        let down_at = self.now;
        self.master.conns.insert(conn, Conn { agent, cut: false, up_at, down_at });
        Some(conn)
    }

    pub(crate) fn send_up(&mut self, conn: ConnId, message: ToMaster) {
        let delay = self.rng.between(1, 30);
        let Some(end) = self.master.conns.get_mut(&conn).filter(|end| !end.cut) else {
            return;
        };
        end.up_at = end.up_at.max(Millis(self.now.0 + delay));
        let at = end.up_at;
        self.at(at, Event::Up { conn, message });
    }

    pub(crate) fn is_through(&self, conn: ConnId) -> bool {
        self.master.conns.get(&conn).is_some_and(|end| !end.cut)
    }

    pub(crate) fn arrived(&mut self, conn: ConnId, message: ToMaster) {
        if self.is_through(conn) {
            return self.take_up(conn, message);
        }
        if let Some(at) = self.late(conn) {
            self.at(at, Event::LateUp { conn, message });
        }
    }

    /// Passes an agent's message to the leader.
    fn take_up(&mut self, conn: ConnId, message: ToMaster) {
        let Some(agent) = self.master.conns.get(&conn).map(|end| end.agent) else {
            return;
        };

        if let ToMaster::Update { key, .. } = &message
            && self.is_overloaded()
        {
            self.promises.update_met_overload(key.launch);
        }

        let link = self.link(conn);
        let input = match message {
            ToMaster::Hello(hello) => Input::LinkOpened {
                link,
                hello: convert::hello(agent, &self.hosts[agent], link.serial, *hello),
            },
            ToMaster::Inventory(inventory) => {
                let data_uses = self.hosts[agent].data_uses.clone();
                Input::LinkInventory { link, inventory: convert::inventory(inventory, data_uses) }
            }
            other => match convert::report(other) {
                Some(message) => Input::FromAgent { link, message },
                None => return,
            },
        };
        self.step_leader(input);
    }

    /// Delivers a message to an agent.
    pub(crate) fn came_down(
        &mut self,
        conn: ConnId,
        fence: FencingToken,
        index: u64,
        message: mesarch_agent_core::MasterMessage,
    ) {
        let through = self.master.conns.get(&conn).filter(|end| !end.cut).map(|end| end.agent);
        match through.or(self.master.closing.get(&conn).copied()) {
            Some(agent) if self.hosts[agent].conn == Some(conn) => {
                self.agent_step(
                    agent,
                    mesarch_agent_core::Input::Master { link: conn, fence, index, message },
                );
            }
            Some(_) => {}
            None => {
                if let Some(at) = self.late(conn) {
                    self.at(at, Event::LateDown { conn, fence, index, message: Box::new(message) });
                }
            }
        }
    }

    pub(crate) fn ponged(&mut self, conn: ConnId, number: u64) {
        if self.is_through(conn) {
            let link = self.link(conn);
            let core = self.master.conns.get(&conn).and_then(|end| self.hosts[end.agent].core.as_ref());
            let mut conditions = mesarch_types::AgentConditions::default();
            conditions.set(
                mesarch_types::AgentCondition::VictimsStuck,
                core.is_some_and(|core| core.has_stuck_victims()),
            );
            self.step_leader(Input::Pong { link, number, conditions });
        }
    }

    pub(crate) fn leader_end_gone(&mut self, conn: ConnId) {
        if self.master.conns.remove(&conn).is_some() {
            let link = self.link(conn);
            self.step_leader(Input::LinkClosed { link });
        }
    }

    // Schedulers.

    /// Opens the stream before the leader handles the subscription, because the same entry contains effects
    /// for the stream.
    fn subscribed(&mut self, scheduler: usize, outcome: &Outcome) {
        match outcome {
            Outcome::Subscribed { framework, stream, resumed, .. } => {
                let epoch = *stream;
                let at = self.now;
                let stream = Stream { scheduler, epoch, cut: false, at };
                if let Some(old) = self.master.streams.insert(framework.clone(), stream) {
                    self.end_stream(&old);
                }
                let known = self.master.state.framework(framework).and_then(|known| known.stream());
                let Some((stream, _)) = known else { return };
                let framework = framework.clone();
                let stream = stream.clone();
                let resumed = *resumed;
                self.notify(
                    &framework.clone(),
                    News::Subscribed { framework: framework.clone(), stream, resumed },
                );
                self.master.held.push_back(Input::StreamOpened { framework, epoch });
            }
            Outcome::Refused(CommandRejection::FrameworkRemoved) => {
                let epoch = Epoch::default();
                self.soon(1, 20, Event::Tell { scheduler, epoch, news: News::Removed });
            }
            _ => {}
        }
    }

    fn notify(&mut self, framework: &FrameworkId, news: News) -> Option<Millis> {
        let delay = self.rng.between(1, 30);
        let stream = self.master.streams.get_mut(framework).filter(|stream| !stream.cut)?;
        stream.at = stream.at.max(Millis(self.now.0 + delay));
        let at = stream.at;
        let scheduler = stream.scheduler;
        let epoch = stream.epoch;
        self.at(at, Event::Tell { scheduler, epoch, news });
        Some(at)
    }

    /// Notifies the scheduler about the end of its stream, after all events in flight.
    pub(crate) fn end_stream(&mut self, stream: &Stream) {
        let delay = self.rng.between(1, 500);
        let at = stream.at.max(Millis(self.now.0 + delay));
        let scheduler = stream.scheduler;
        let epoch = stream.epoch;
        self.at(at, Event::Tell { scheduler, epoch, news: News::Closed });
    }

    fn perform(&mut self, effect: Effect) {
        let state = &self.master.state;
        match effect {
            Effect::SendOffer { framework, offer } if state.offer(&offer).is_some() => {
                self.notify(&framework, News::Offer(offer));
            }
            Effect::SendUpdate { framework, task, uuid } => {
                let Some(known) = state.task(&framework, &task) else {
                    return;
                };
                let Some(pending) = known.pending().filter(|pending| pending.uuid == Some(uuid)) else {
                    return;
                };
                let state = pending.state;
                let agent = known.agent.clone();
                self.notify(&framework, News::Update { task, uuid, state, agent });
            }
            Effect::SendOperation { framework, operation, uuid } => {
                let known = state.operation(&framework, &operation);
                if known.is_some_and(|known| known.finished && known.uuid == uuid) {
                    self.notify(&framework, News::Operation { operation, uuid });
                }
            }
            Effect::SendOutbox { framework, position } => {
                let known =
                    state.framework(&framework).and_then(|known| known.outbox.get(&position).cloned());
                let news = match known.as_deref() {
                    Some(OutboxItem::Update(news)) => {
                        News::Status { task: news.task.clone(), state: news.state }
                    }
                    Some(OutboxItem::Rescind(offer)) => News::Rescind(offer.clone()),
                    // These events require no reaction of the scheduler.
                    Some(
                        OutboxItem::Failure { .. } | OutboxItem::RescindInverse(_) | OutboxItem::Operation(_),
                    ) => News::Failure,
                    None => return,
                };
                let epoch = self.master.streams.get(&framework).map(|stream| stream.epoch);
                if let (Some(at), Some(epoch)) = (self.notify(&framework, news), epoch) {
                    self.at(Millis(at.0 + 1), Event::Written { framework, epoch, position });
                }
            }
            Effect::CloseStream { framework, epoch, .. } => {
                let is_it = self.master.streams.get(&framework).is_some_and(|stream| stream.epoch == epoch);
                if is_it && let Some(stream) = self.master.streams.remove(&framework) {
                    self.end_stream(&stream);
                }
            }
            _ => {}
        }
    }

    /// Reports delivered events to the leader, but only if they arrived. Events lost with a broken stream
    /// require reconciliation, which is not simulated.
    pub(crate) fn written(&mut self, input: Input) {
        let Input::Delivered { framework, epoch, .. } = &input else {
            return;
        };
        let stream = self.master.streams.get(framework);
        if stream.is_some_and(|stream| stream.epoch == *epoch && !stream.cut) {
            self.step_leader(input);
        }
    }

    pub(crate) fn stream_gone(&mut self, framework: FrameworkId, epoch: Epoch) {
        if self.master.streams.get(&framework).is_some_and(|stream| stream.epoch == epoch) {
            self.master.streams.remove(&framework);
            self.step_leader(Input::StreamClosed { framework, epoch });
        }
    }
}

fn is_proposal(event: &Event, term: u64) -> bool {
    matches!(event, Event::Commit { term: of, .. } if *of == term)
}

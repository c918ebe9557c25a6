//! Runs the leader's state machine for one term: feeds inputs to it and carries out its outputs.
//!
//! This module makes no decisions. They belong to [`mesarch_leader_core`].

use std::{
    collections::VecDeque,
    panic::resume_unwind,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use mesarch_cluster_view::{AgentHealth, AllocationHealth, OfferOrder};
use mesarch_consensus::ProposalError;
use mesarch_leader_core::{Input, Leader, Output, PlanInFlight, ProposalFailure, ProposalId};
use mesarch_state::Command;
use mesarch_types::ConditionsByAgent;
use tokio::{
    sync::mpsc,
    task::{JoinError, JoinHandle},
};

use super::{Deps, EnqueueError, LeaderHandle, LeaderInput, PendingProposal};
use crate::{
    leader::{
        effect_executor::{EFFECT_TASKS_MAX, EffectTask},
        lag::LagMeter,
    },
    metrics,
    replica::{
        clock::Clock,
        state_machine::{AppliedEntry, CommandResult, StateHandles},
    },
};

/// Maximum number of outputs that wait to be carried out.
///
/// At this limit, the leader task accepts no new requests. If this many effects wait, it does not accept
/// applied entries either, which blocks the log. This cannot deadlock, because the effects task never waits
/// for a peer.
const BACKLOG_MAX: usize = 4096;
/// Maximum number of inputs that are handled in a row before the loop checks its timers and all event sources
/// again.
const BURST_MAX: usize = 16;
/// Interval between two updates of the leader's metrics. They also change while the leader has nothing to do.
const METRICS_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of ids in each list of [`AllocationHealth`].
const REPORTED_MAX: usize = 5000;

/// The leader's state machine with the queues for its outputs.
pub(super) struct Term {
    core: Leader,
    leader: Arc<LeaderHandle>,
    clock: Arc<Clock>,
    handles: StateHandles,
    inbox: mpsc::Receiver<LeaderInput>,
    proposals: VecDeque<(ProposalId, Command)>,
    /// The proposal that waits for a slot in the proposal queue. Only one waits at a time, to keep proposals
    /// in order.
    proposing: Option<BoxFuture<'static, (ProposalId, Result<PendingProposal, EnqueueError>)>>,
    /// Proposals that are queued but have no result yet.
    in_flight: FuturesUnordered<BoxFuture<'static, (ProposalId, Result<CommandResult, ProposalError>)>>,
    /// Tasks that wait for a free slot in `outbound`, the queue of the effects task.
    effect_backlog: VecDeque<EffectTask>,
    outbound: mpsc::Sender<EffectTask>,
    effects: JoinHandle<()>,
    lag: LagMeter,
    /// The offer plan that is being committed, and the start of the step that created it.
    plan: Option<(PlanInFlight, Instant)>,
    /// Time of the last update of the metrics.
    last_metrics: Instant,
    /// Number of agents whose removal was delayed at the last update of the metrics.
    removals_held: u64,
    /// Number of expired offers that the metric has counted.
    offers_expired: u64,
}

/// Event that the loop handles next.
#[expect(clippy::large_enum_variant, reason = "only one event exists at a time")]
enum Event {
    Applied(AppliedEntry),
    Answered(ProposalId, Result<CommandResult, ProposalError>),
    Proposed(ProposalId, Result<PendingProposal, EnqueueError>),
    Input(LeaderInput),
    /// The queue of the effects task has a free slot.
    EffectSlotFree,
}

impl Term {
    /// Builds the leader's state machine from the state after `first`, the entry with BeginTerm.
    ///
    /// With tens of thousands of agents this takes several hundred milliseconds, so it runs on a blocking
    /// thread. Returns `None` if the runtime is shutting down.
    pub(super) async fn begin(
        deps: &Deps,
        leader: Arc<LeaderHandle>,
        inbox: mpsc::Receiver<LeaderInput>,
        first: AppliedEntry,
    ) -> Option<Self> {
        let config = deps.config.clone();
        let now = deps.clock.now();
        let begun = Instant::now();
        let AppliedEntry { index, published, .. } = first;

        let read = tokio::task::spawn_blocking(move || Leader::begin(config, &published.state, index, now));
        let (mut core, outputs) = match read.await.map_err(JoinError::try_into_panic) {
            Ok(read) => read,
            Err(Ok(panic)) => resume_unwind(panic),
            Err(Err(_never_run)) => return None,
        };
        core.set_watermark(now);

        let (outbound, tasks) = mpsc::channel(EFFECT_TASKS_MAX);
        let effects = tokio::spawn(deps.effect_executor.clone().run(leader.clone(), tasks));
        let mut term = Self {
            core,
            leader,
            clock: deps.clock.clone(),
            handles: deps.handles.clone(),
            inbox,
            proposals: VecDeque::new(),
            proposing: None,
            in_flight: FuturesUnordered::new(),
            effect_backlog: VecDeque::new(),
            outbound,
            effects,
            lag: LagMeter::new(now),
            plan: None,
            last_metrics: Instant::now(),
            removals_held: 0,
            offers_expired: 0,
        };

        term.watch_plan(begun);
        term.dispatch(outputs, Some(index));
        Some(term)
    }

    /// Runs until the channel of applied entries closes, or until this process has been suspended. The future
    /// may be dropped at any await point.
    ///
    /// Clients lose their connections to a suspended master. In a new term they are expected to return.
    /// Otherwise, they would count as disconnected, and some of their tasks would be killed at once.
    pub(super) async fn run(&mut self, entries: &mut mpsc::Receiver<AppliedEntry>) {
        // No client has connected to this term yet.
        self.clock.take_suspension();
        loop {
            if self.clock.take_suspension() {
                tracing::warn!("this master was suspended for some seconds: all clients must connect again");
                return;
            }

            self.handles.event_log.lock().advance(Instant::now());
            self.take_burst(entries);
            self.send_marker();
            let wake = self.wake();
            let has_room = self.has_room();
            let event = tokio::select! {
                entry = entries.recv(), if self.effect_backlog.len() < BACKLOG_MAX => match entry {
                    Some(entry) => Event::Applied(entry),
                    None => return,
                },
                Some((id, answer)) = self.in_flight.next() => Event::Answered(id, answer),
                (id, proposed) = ready(&mut self.proposing) => Event::Proposed(id, proposed),
                Some(message) = self.inbox.recv(), if has_room => Event::Input(message),
                Ok(_) = self.outbound.reserve(), if !self.effect_backlog.is_empty() => Event::EffectSlotFree,
                () = tokio::time::sleep_until(wake.into()) => Event::Input(LeaderInput::Input(Input::Wake)),
            };
            self.handle(event);
        }
    }

    /// Handles events that are already available. Under load this is the common case, and waiting for all
    /// sources and a timer costs more than handling most events.
    fn take_burst(&mut self, entries: &mut mpsc::Receiver<AppliedEntry>) {
        for _ in 0..BURST_MAX {
            self.propose_next();
            let Some(event) = self.ready_event(entries) else { return };
            self.handle(event);
        }
        self.propose_next();
    }

    fn ready_event(&mut self, entries: &mut mpsc::Receiver<AppliedEntry>) -> Option<Event> {
        let proposed = self.proposing.as_mut().and_then(FutureExt::now_or_never);
        if let Some((id, proposed)) = proposed {
            return Some(Event::Proposed(id, proposed));
        }

        // Check results here as well as in the main wait: there can be as many results as inputs.
        if let Some((id, answer)) = self.in_flight.next().now_or_never().flatten() {
            return Some(Event::Answered(id, answer));
        }

        if self.effect_backlog.len() < BACKLOG_MAX
            && let Ok(entry) = entries.try_recv()
        {
            return Some(Event::Applied(entry));
        }

        if !self.has_room() {
            return None;
        }
        self.inbox.try_recv().ok().map(Event::Input)
    }

    fn has_room(&self) -> bool {
        self.effect_backlog.len() + self.proposals.len() < BACKLOG_MAX
    }

    /// Ends the term: stops sending and closes all streams that were about to open.
    pub(super) async fn end(self) {
        let Self { mut inbox, outbound, effects, effect_backlog, .. } = self;
        drop(outbound);
        if let Err(error) = effects.await {
            tracing::error!(%error, "the effects task failed");
        }

        inbox.close();
        while let Ok(message) = inbox.try_recv() {
            match message {
                LeaderInput::Open { stream, .. } => stream.close(None),
                LeaderInput::Input(_) | LeaderInput::Explain { .. } | LeaderInput::Marker => {}
            }
        }

        for task in effect_backlog {
            match task {
                EffectTask::Open { stream, .. } => stream.close(None),
                EffectTask::Perform { .. }
                | EffectTask::Send { .. }
                | EffectTask::CloseLink { .. }
                | EffectTask::Marker(_) => {}
            }
        }
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Applied(entry) => {
                let AppliedEntry { index, changes, effects, .. } = entry;
                self.leader.changed_stacks.add(&changes);
                self.leader.router.changed_stacks.add(&changes);
                self.step(Input::Applied { index, changes, effects }, Some(index));
            }
            Event::Answered(id, Ok(CommandResult { index, outcome })) => {
                self.step(Input::Answered { id, outcome, index }, None);
            }
            // The proposal was dropped because a later entry was queued first or Raft rejected the proposal
            // for too long. The term may continue.
            Event::Answered(id, Err(ProposalError::NotCommitted)) => {
                tracing::debug!(id = id.0, "a proposal of the leader was not committed");
                self.step(Input::Lost { id, why: ProposalFailure::QueueFull }, None);
            }
            // The result will never be known here: this node is stopping, or it installed a snapshot that
            // contains the entry.
            Event::Answered(id, Err(error @ ProposalError::Unknown)) => {
                tracing::debug!(id = id.0, %error, "the outcome of a proposal is unknown")
            }
            Event::Proposed(id, proposed) => self.proposed(id, proposed),
            Event::Input(LeaderInput::Input(input)) => {
                if input == Input::Wake {
                    self.publish_metrics();
                }
                self.step(input, None);
            }
            Event::Input(LeaderInput::Explain { framework, agent, answer }) => {
                let why = self.core.explain(&framework, agent.as_ref(), self.clock.now());
                // The receiver may be gone.
                drop(answer.send(why));
            }
            Event::Input(LeaderInput::Open { stream, subscribed }) => self.open_stream(stream, subscribed),
            Event::Input(LeaderInput::Marker) => {
                if let Some(watermark) = self.lag.returned(self.clock.now()) {
                    self.core.set_watermark(watermark);
                    self.step(Input::Wake, None);
                }
            }
            Event::EffectSlotFree => self.flush_effect_backlog(),
        }
    }

    /// Sends a marker if one is due, see [`lag`](super::lag).
    fn send_marker(&mut self) {
        let now = self.clock.now();
        if let Some(due) = self.lag.next_due(self.core.next_timer())
            && due <= now
        {
            let marker = self.lag.send(self.leader.clone(), due, now);
            self.effect_backlog.push_back(marker);
            self.flush_effect_backlog();
        }
    }

    fn publish_metrics(&mut self) {
        if self.last_metrics.elapsed() < METRICS_INTERVAL {
            return;
        }
        self.last_metrics = Instant::now();

        let expired = self.core.counters().offers_expired;
        metrics::unanswered_offers(expired - self.offers_expired, self.core.hoarding_frameworks());
        self.offers_expired = expired;
        self.publish_held_removals();
        *self.leader.script_cost.lock() = self.core.script_cost();

        let queue = self.core.queue(self.clock.now());
        let conditions = self.reported_conditions();
        let have_changed = conditions != self.leader.allocation.load().agents.conditions;
        let expected_starts = AgentHealth::expected_starts_of(&queue);
        self.leader.allocation.store(Arc::new(AllocationHealth {
            order: Some(OfferOrder::new(queue.into_iter().take(REPORTED_MAX))),
            hoarding: self.core.hoarding_ids().take(REPORTED_MAX).map(ToString::to_string).collect(),
            agents: AgentHealth { conditions, expected_starts, ..AgentHealth::default() },
            removals_held: self.removals_held,
            overload_lag_ms: self.lag.overload(self.clock.now()).map(|lag| lag.0),
            failover_ends: self
                .core
                .failover_ends()
                .take(REPORTED_MAX)
                .map(|(id, at)| (id.to_string(), at.0))
                .collect(),
        }));

        // Conditions are not in the log, so no entry wakes a stack whose instances must move.
        if have_changed {
            for stack in self.handles.newest().state.stacks() {
                self.leader.changed_stacks.insert(stack.name.clone());
            }
        }
    }

    /// Returns the conditions of at most [`REPORTED_MAX`] agents. Agents with a fault come first, so that the
    /// others do not displace them in a large cluster.
    fn reported_conditions(&self) -> ConditionsByAgent {
        let faulty = self.core.agent_conditions().filter(|(_, conditions)| !conditions.faults().is_empty());
        let others = self.core.agent_conditions().filter(|(_, conditions)| conditions.faults().is_empty());
        faulty.chain(others).take(REPORTED_MAX).map(|(id, conditions)| (id.to_string(), conditions)).collect()
    }

    fn publish_held_removals(&mut self) {
        let held = self.core.counters().removals_held;
        if (held > 0) != (self.removals_held > 0) {
            match held {
                0 => tracing::info!("disconnected agents are marked unreachable again"),
                _ => tracing::warn!(
                    held,
                    "no disconnected agent is marked unreachable, because the masters may be the cause: too many agents are \
                     disconnected at once (--agent-removal-limit-percent)"
                ),
            }
        }

        self.removals_held = held;
        metrics::removals_held(held);
    }

    fn proposed(&mut self, id: ProposalId, proposed: Result<PendingProposal, EnqueueError>) {
        self.proposing = None;
        match proposed {
            Ok(proposed) => {
                self.in_flight.push(async move { (id, proposed.resolved().await) }.boxed());
            }
            Err(error @ (EnqueueError::TooLarge { .. } | EnqueueError::Unreadable)) => {
                tracing::error!(id = id.0, %error, "a proposal of the leader does not fit into the log");
                crate::metrics::too_large();
                self.step(Input::Lost { id, why: ProposalFailure::TooLarge }, None);
            }
            Err(error) => {
                tracing::debug!(id = id.0, %error, "a proposal of the leader could not be queued");
                self.step(Input::Lost { id, why: ProposalFailure::QueueFull }, None);
            }
        }
    }

    fn open_stream(
        &mut self,
        stream: Arc<crate::leader::scheduler_streams::Stream>,
        subscribed: Box<crate::leader::events::Event>,
    ) {
        let framework = stream.framework.clone();
        let epoch = stream.epoch;
        self.effect_backlog.push_back(EffectTask::Open { stream, subscribed });
        self.step(Input::StreamOpened { framework, epoch }, None);
    }

    fn step(&mut self, input: Input, index: Option<u64>) {
        let newest = self.handles.newest();
        let begun = Instant::now();
        let refused = &self.leader.refused_clients;
        let outputs = refused.step(&mut self.core, &newest.state, self.clock.now(), input);
        self.watch_plan(begun);
        self.dispatch(outputs, index);
    }

    /// Updates the plan metrics after a step that began at `begun`: records the duration of a finished plan
    /// and remembers the start of a new one.
    fn watch_plan(&mut self, begun: Instant) {
        let current = self.core.plan_in_flight();
        if self.plan.map(|(plan, _)| plan) == current {
            return;
        }

        if let Some((plan, since)) = self.plan.take() {
            metrics::plan_landed(plan.offers, since.elapsed());
        }
        self.plan = current.map(|plan| (plan, begun));
    }

    /// Distributes the outputs to their queues. `index` is the log entry that caused them.
    fn dispatch(&mut self, outputs: Vec<Output>, index: Option<u64>) {
        let mut effects = Vec::new();
        for output in outputs {
            match output {
                Output::Propose { id, command } => self.proposals.push_back((id, command)),
                Output::Perform(effect) => effects.push(effect),
                Output::Send { link, message } => {
                    self.effect_backlog.push_back(EffectTask::Send { link, message })
                }
                Output::CloseLink { link, reason } => {
                    self.effect_backlog.push_back(EffectTask::CloseLink { link, reason })
                }
            }
        }

        if !effects.is_empty() {
            self.effect_backlog.push_back(EffectTask::Perform { index, effects });
        }
        self.flush_effect_backlog();
    }

    fn flush_effect_backlog(&mut self) {
        while let Some(task) = self.effect_backlog.pop_front() {
            match self.outbound.try_send(task) {
                Ok(()) => {}
                Err(mpsc::error::TrySendError::Full(task) | mpsc::error::TrySendError::Closed(task)) => {
                    self.effect_backlog.push_front(task);
                    return;
                }
            }
        }
    }

    fn propose_next(&mut self) {
        if self.proposing.is_some() {
            return;
        }
        let Some((id, command)) = self.proposals.pop_front() else {
            return;
        };

        let leader = self.leader.clone();
        self.proposing = Some(async move { (id, leader.propose_own(&command).await) }.boxed());
    }

    fn wake(&self) -> Instant {
        let latest = self.last_metrics + METRICS_INTERVAL;
        let marker = self.lag.next_due(self.core.next_timer());
        let earliest = self.core.next_wake().into_iter().chain(marker).min();
        earliest.map_or(latest, |at| self.clock.instant_of(at).min(latest))
    }
}

async fn ready<T>(future: &mut Option<BoxFuture<'static, T>>) -> T {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

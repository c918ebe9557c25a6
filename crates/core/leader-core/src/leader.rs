//! The leader: passes each input to the component that handles it, then runs everything that is due.

use std::collections::BTreeSet;

use mesarch_allocator::{Allocator, QueuedClient, ScriptCost, ScriptReport, Waiter, Why};
use mesarch_state::{
    Change, Command, Effect, Outcome, State,
    command::{ExecutorKey, RecordConditions, RescindOffers},
    model::Attachment,
    open_work_of_framework,
};
use mesarch_types::{AgentConditions, AgentId, CommandStamp, Epoch, FrameworkId, LaunchId, Millis};

use crate::{
    ack_batcher::AckBatcher,
    agent_removal::RemovalLimiter,
    allocator_index::{AllocatorIndex, IndexError},
    attach::is_ahead_of_leader,
    config::Config,
    counters::Counters,
    frameworks::Frameworks,
    holds::{self, WaitRecorder},
    inverse_offer_planner::InversePlanner,
    links::Links,
    message::{Input, LinkHandshake, Output, ProposalFailure, ProposalId, ToAgent},
    offer_planner::{PlanInFlight, Planner, rescind_expired},
    policy_faults::PolicyFaultRecorder,
    proposals::{ProposalKind, ProposalTracker},
    silence::SilenceDetector,
    step_context::StepContext,
    timers::{Timer, Timers},
};

/// Interval at which the final status of an operation is sent again until the framework acknowledges it.
const OPERATIONS_REPEAT: Millis = Millis::from_secs(10);

/// The leader's state machine for one term. It is dropped at the end of the term, and nothing in it must be
/// saved.
#[derive(Clone, Debug)]
pub struct Leader {
    shared: SharedState,
    components: Components,
}

/// State shared by all components.
#[derive(Clone, Debug)]
struct SharedState {
    config: Config,
    now: Millis,
    /// See [`Leader::set_watermark`].
    watermark: Millis,
    proposals: ProposalTracker,
    timers: Timers,
    counters: Counters,
}

#[derive(Clone, Debug)]
pub(crate) struct Components {
    /// Log index of the initial state. Changes up to this entry are already in the allocator's index.
    initial_index: u64,
    pub(crate) links: Links,
    pub(crate) silence: SilenceDetector,
    removals: RemovalLimiter,
    frameworks: Frameworks,
    pub(crate) batch: AckBatcher,
    index: AllocatorIndex,
    planner: Planner,
    inverse: InversePlanner,
    waits: WaitRecorder,
    policy_faults: PolicyFaultRecorder,
    /// True while the timer for repeating the final statuses of operations is set.
    repeats_operations: bool,
}

impl Leader {
    /// Starts the term of `state`. Call it after this leader's `BeginTerm` has been applied, and pass every
    /// later entry as [`Input::Applied`].
    ///
    /// `index` is the log index of `state`, and `now` is the cluster time. No agent or framework is connected
    /// in this term yet. Their pending messages are listed when they return.
    pub fn begin(config: Config, state: &State, index: u64, now: Millis) -> (Self, Vec<Output>) {
        let shared = SharedState {
            now: now.max(state.now()),
            watermark: Millis::FOREVER,
            proposals: ProposalTracker::default(),
            timers: Timers::default(),
            counters: Counters::default(),
            config,
        };
        let components = Components {
            initial_index: index,
            links: Links::default(),
            silence: SilenceDetector::default(),
            removals: RemovalLimiter::new(&shared.config),
            frameworks: Frameworks::default(),
            batch: AckBatcher::default(),
            index: AllocatorIndex::rebuild(&shared.config, state),
            planner: Planner::new(index),
            inverse: InversePlanner::new(index),
            waits: WaitRecorder::default(),
            policy_faults: PolicyFaultRecorder::default(),
            repeats_operations: false,
        };
        let mut leader = Self { shared, components };

        let mut context = leader.shared.context(state);
        leader.components.begin(&mut context);
        leader.components.run_due(&mut context, Millis::FOREVER);
        let outputs = leader.shared.proposals.take();
        (leader, outputs)
    }

    /// Handles one input and returns the outputs, which must be carried out in order.
    ///
    /// `state` is the newest published state, at least as new as the input. `now` is the cluster time.
    pub fn step(&mut self, state: &State, now: Millis, input: Input) -> Vec<Output> {
        self.shared.now = now.max(self.shared.now);
        let watermark = self.shared.watermark;
        let mut context = self.shared.context(state);
        self.components.handle_input(&mut context, input);
        self.components.run_due(&mut context, watermark);
        self.shared.proposals.take()
    }

    /// Declares that all inputs which arrived before the cluster time `watermark` have been passed to
    /// [`Self::step`]. Timers for later times wait, because the answer that they check for may still be in a
    /// queue of this master.
    ///
    /// A caller without queues never calls this, and timers then follow the clock.
    pub fn set_watermark(&mut self, watermark: Millis) {
        self.shared.watermark = watermark;
    }

    /// The cluster time of the earliest timer. It needs a [watermark](Self::set_watermark) of at least that
    /// time.
    pub fn next_timer(&self) -> Option<Millis> {
        self.shared.timers.next()
    }

    /// The cluster time at which [`Input::Wake`] is needed if there is no earlier input. It may be in the
    /// past.
    pub fn next_wake(&self) -> Option<Millis> {
        let planner = self.components.planner.next(&self.components.index, self.shared.now);
        let timer = self.next_timer().filter(|at| *at <= self.shared.watermark);
        let others = [timer, self.shared.proposals.next_retry(), self.components.batch.next()];
        let inverse = self.components.inverse.next(&self.components.index, self.shared.now);
        let expiry =
            self.components.index.allocators().filter_map(|allocator| allocator.next_expiry_wake()).min();
        let review = match self.plan_in_flight() {
            Some(_) => None,
            None => self.components.index.allocator.next_hold_review(),
        };
        others
            .into_iter()
            .chain([
                planner,
                inverse,
                expiry,
                review,
                self.components.waits.next(),
                self.components.policy_faults.next(),
            ])
            .flatten()
            .min()
    }

    /// Compares the planner's index with `state`, whose entries must all have been passed to this leader.
    ///
    /// Intended for tests, the simulator and debug builds: it costs as much as [`Leader::begin`].
    pub fn check_index(&self, state: &State) -> Result<(), IndexError> {
        self.components.index.check(&self.shared.config, state)
    }

    /// Lists the frameworks that wait for offers, in the order in which they are served. Borrowers are last.
    pub fn queue(&mut self, now: Millis) -> Vec<QueuedClient> {
        self.components.index.allocators_mut().flat_map(|allocator| allocator.queue(now)).collect()
    }

    /// Returns the number of frameworks that come last, because they have answered no offer since one
    /// expired.
    pub fn hoarding_frameworks(&self) -> usize {
        self.hoarding_ids().collect::<BTreeSet<_>>().len()
    }

    /// Returns the ids of the [`hoarding_frameworks`](Self::hoarding_frameworks).
    pub fn hoarding_ids(&self) -> impl Iterator<Item = &FrameworkId> {
        self.components.index.allocators().flat_map(|allocator| allocator.hoarding_ids())
    }

    /// Returns the agents that have conditions.
    pub fn agent_conditions(&self) -> impl Iterator<Item = (&AgentId, AgentConditions)> {
        self.components.index.conditions.iter().map(|(id, conditions)| (id, *conditions))
    }

    /// Returns the time at which each disconnected framework is removed. It may include frameworks that have
    /// returned.
    pub fn failover_ends(&self) -> impl Iterator<Item = (&FrameworkId, Millis)> {
        self.shared.timers.failover_ends()
    }

    /// Lists the demands of regular work with their waits and holds, for tests.
    pub fn waiters(&self) -> Vec<Waiter> {
        self.components.index.allocator.waiters()
    }

    /// The offer plan in flight, if any. One step may end a plan and start the next one.
    pub fn plan_in_flight(&self) -> Option<PlanInFlight> {
        self.components.planner.in_flight()
    }

    /// Explains why `framework` has no offer of `agent`, or of any agent if `agent` is `None`.
    ///
    /// The cost is proportional to the number of agents in question.
    pub fn explain(&mut self, framework: &FrameworkId, agent: Option<&AgentId>, now: Millis) -> Vec<Why> {
        self.shared.now = now.max(self.shared.now);
        self.components.index.explain(framework, agent, self.shared.now)
    }

    /// Returns the version of the policy's script, and its work in this term; `None` for a built-in policy.
    pub fn script_cost(&self) -> Option<(Epoch, ScriptCost)> {
        let index = &self.components.index;
        let report = index.allocators().map(Allocator::script_report).reduce(ScriptReport::merge)?;
        Some((index.script_version()?, report.cost))
    }

    /// The counters of this term.
    pub fn counters(&self) -> &Counters {
        &self.shared.counters
    }
}

impl SharedState {
    fn context<'a>(&'a mut self, state: &'a State) -> StepContext<'a> {
        StepContext {
            state,
            now: self.now,
            config: &self.config,
            proposals: &mut self.proposals,
            timers: &mut self.timers,
            counters: &mut self.counters,
        }
    }
}

impl Components {
    fn begin(&mut self, context: &mut StepContext<'_>) {
        let state = context.state;
        self.links.expect_all(context);
        context.timers.at(context.after_term_began(context.config.resume_grace), Timer::ExpectedFrameworks);

        // Handle everything in the state as if it had just changed.
        for agent in state.agents() {
            self.agent_changed(context, &agent.id);
        }
        for framework in state.frameworks() {
            self.frameworks.changed(context, framework);
            if framework.is_connected() {
                for effect in open_work_of_framework(state, &framework.id) {
                    context.proposals.perform(effect);
                }
            }
        }
        for offer in state.offers() {
            self.index.offer_issued(offer, context.now);
        }
        holds::continue_delays(context, &mut self.index.allocator);
    }

    fn handle_input(&mut self, context: &mut StepContext<'_>, input: Input) {
        match input {
            Input::Applied { index, changes, effects } => self.applied(context, index, &changes, effects),
            Input::Answered { id, outcome, index } => self.answered(context, id, &outcome, index),
            Input::Lost { id, why } => self.lost(context, id, why),
            Input::LinkOpened { link, hello } => {
                if let LinkHandshake::Attach(hello) = &hello
                    && is_ahead_of_leader(context.state, hello)
                {
                    self.silence.history_lost(context, &hello.agent);
                }
                self.links.opened(context, link, hello);
            }
            Input::LinkInventory { link, inventory } => self.links.inventory(context, link, inventory),
            Input::LinkClosed { link } => self.links.closed(context, link),
            Input::LinkThrottled { link } => {
                self.links.heard(context, &mut self.removals, &mut self.silence, link);
            }
            Input::FromAgent { link, message } => self.reported(context, link, message),
            Input::Pong { link, number, conditions } => {
                self.links.heard(context, &mut self.removals, &mut self.silence, link);
                self.links.challenge_answered(context, link, number);
                if let Some(agent) = self.links.agent_of(link).cloned() {
                    self.index.set_conditions(context.state, &agent, conditions);
                    self.rescind_if_unfit(context, &agent);
                    record_conditions(context, agent, conditions);
                }
            }
            Input::StreamOpened { framework, epoch } => self.frameworks.stream_opened(framework, epoch),
            Input::StreamClosed { framework, epoch } => {
                self.frameworks.stream_closed(context, framework, epoch)
            }
            Input::Delivered { framework, epoch, up_to } => {
                self.batch.delivered(context.now, framework, epoch, up_to);
            }
            Input::ClientsRefused { only_frameworks } => {
                self.frameworks.postpone(context);
                if !only_frameworks {
                    self.removals.postpone(context);
                }
            }
            Input::Wake => {}
        }
    }

    fn run_due(&mut self, context: &mut StepContext<'_>, watermark: Millis) {
        while let Some(timer) = context.timers.pop_due(context.now.min(watermark)) {
            self.handle_timer(context, timer);
        }

        // An attachment is not proposed again after its link has closed.
        context.proposals.retry(context.now, |purpose| match purpose {
            ProposalKind::Attach(link) => self.links.is_open(*link),
            _ => true,
        });
        for command in self.batch.flush(context.now) {
            context.propose_with_retry(command);
        }

        self.removals.run(context, &self.links);
        rescind_expired(context, &mut self.index);
        if self.planner.in_flight().is_none() {
            holds::delay_arrivals(context, &mut self.index.allocator);
            holds::delay_vacated(context, &mut self.index);
            holds::review(context, &mut self.index.allocator);
        }
        self.waits.run(context, &mut self.index.allocator);
        self.planner.run(context, &mut self.index);
        self.inverse.run(context, &mut self.index);
        self.policy_faults.run(context, &mut self.index);
    }

    fn handle_timer(&mut self, context: &mut StepContext<'_>, timer: Timer) {
        match timer {
            Timer::AgentAway(agent) => self.links.away_due(context, &agent),
            Timer::ExpectedAgents => self.links.expected_due(context),
            Timer::Reregister(agent, since) => self.removals.reregister_due(context, &agent, since),
            Timer::Ping(link) => {
                self.links.ping_due(context, &mut self.removals, &mut self.silence, link);
                if let Some(agent) = self.links.agent_of(link).cloned() {
                    self.rescind_if_unfit(context, &agent);
                }
            }
            Timer::Silence(agent) => {
                self.silence.tick(context, &agent, self.removals.is_postponed(context.now))
            }
            Timer::Inventory(link) => self.links.inventory_due(context, link),
            Timer::Challenge(link) => self.links.challenge_due(context, link),
            Timer::RecordTime => self.removals.record_time(context),
            Timer::Removals => self.removals.disarm(),
            Timer::FailoverEnd(framework, epoch) => self.frameworks.failover_due(context, &framework, epoch),
            Timer::StreamMissing(framework, epoch) => self.frameworks.stream_due(context, &framework, epoch),
            Timer::ExpectedFrameworks => self.frameworks.expected_due(context),
            Timer::Operations => self.operations_due(context),
        }
    }

    // Applied log entries.

    fn applied(
        &mut self,
        context: &mut StepContext<'_>,
        index: u64,
        changes: &[Change],
        effects: Vec<Effect>,
    ) {
        for change in changes {
            if index > self.initial_index {
                self.index.apply_change(change, context.state, context.now);
            }
            self.changed(context, change);
        }

        for effect in launches_in_order(effects) {
            if !is_sent_later(context.state, index, &effect) {
                self.send_effect(context, effect);
            }
        }

        self.planner.applied(index, context.now);
        self.inverse.applied(index);
    }

    fn changed(&mut self, context: &mut StepContext<'_>, change: &Change) {
        let state = context.state;
        match change {
            Change::Agent(id) => self.agent_changed(context, id),
            Change::AgentRemoved(id) => {
                self.removals.forget(id);
                self.silence.forget(id);
                self.links.agent_removed(context, id);
            }
            Change::Framework(id) => {
                if let Some(framework) = state.framework(id) {
                    self.frameworks.changed(context, framework);
                }
            }
            Change::FrameworkRemoved(id) => self.frameworks.removed(context, id),
            Change::TermBegan
            | Change::OfferAdded(_)
            | Change::OfferRemoved { .. }
            | Change::AnsweredLate(_)
            | Change::InverseOfferAdded { .. }
            | Change::InverseOfferRemoved { .. }
            | Change::Revived { .. }
            | Change::Taken(_)
            | Change::Released { .. }
            | Change::Converted { .. }
            | Change::TaskAdded(..)
            | Change::TaskUpdated { .. }
            | Change::OomKills { .. }
            | Change::TaskOutcome { .. }
            | Change::TaskRemoved(..)
            | Change::ExecutorAdded(_)
            | Change::ExecutorRemoved(_)
            | Change::Audited(_)
            | Change::Stack(_)
            | Change::QuotaAdjusted(..)
            | Change::AllocationSettings => {}
        }
    }

    fn agent_changed(&mut self, context: &mut StepContext<'_>, id: &AgentId) {
        let state = context.state;
        self.links.agent_changed(context, id);
        if let Some(agent) = state.agent(id) {
            self.removals.agent_changed(context, agent, self.links.last_seen(id));
            self.silence.agent_changed(context, agent, self.links.last_seen(id));
        }
    }

    /// Rescinds the offers of an agent that cannot start tasks.
    fn rescind_if_unfit(&self, context: &mut StepContext<'_>, id: &AgentId) {
        if !self.index.is_unfit(id) {
            return;
        }
        let Some(agent) = context.state.agent(id) else { return };

        let offers: Vec<_> = agent.offers.iter().cloned().collect();
        if !offers.is_empty() {
            context.propose_with_retry(Command::RescindOffers(RescindOffers { offers }));
        }
    }

    fn answered(&mut self, context: &mut StepContext<'_>, id: ProposalId, outcome: &Outcome, index: u64) {
        match context.proposals.answered(id) {
            Some(ProposalKind::Attach(link)) => self.links.answered(context, link, outcome),
            Some(ProposalKind::Plan) => self.planner.answered(context, &mut self.index, id, outcome, index),
            Some(ProposalKind::Inverse) => self.inverse.answered(context, &mut self.index, outcome, index),
            Some(ProposalKind::Waits) => self.waits.answered(),
            Some(ProposalKind::Exit(executor, newest)) => self.exit_noted(context, executor, newest),
            Some(ProposalKind::Once | ProposalKind::WithRetry) | None => {}
        }
    }

    fn lost(&mut self, context: &mut StepContext<'_>, id: ProposalId, why: ProposalFailure) {
        if why == ProposalFailure::TooLarge {
            context.counters.too_large += 1;
        }

        match context.proposals.lost(id, why, context.now) {
            Some(ProposalKind::Plan) => self.planner.lost(context, &mut self.index, id),
            Some(ProposalKind::Inverse) => self.inverse.lost(context, &mut self.index),
            Some(ProposalKind::Waits) => self.waits.lost(context, &mut self.index.allocator),
            Some(ProposalKind::Attach(link)) if why == ProposalFailure::TooLarge => {
                self.links.too_large(context, link)
            }
            _ => {}
        }
    }

    // Effects.

    /// Sends an effect to its agent or framework if that is connected. Otherwise the effect is listed again
    /// from the state when the agent or framework returns.
    pub(crate) fn send_effect(&mut self, context: &mut StepContext<'_>, effect: Effect) {
        match effect {
            Effect::CloseStream { .. } => context.proposals.perform(effect),
            Effect::SendOperation { ref framework, .. } => {
                if is_connected(context.state, framework) {
                    context.proposals.perform(effect);
                    self.repeat_operations(context);
                }
            }
            Effect::SendOffer { ref framework, .. }
            | Effect::SendInverseOffer { ref framework, .. }
            | Effect::SendUpdate { ref framework, .. }
            | Effect::SendOutbox { ref framework, .. } => {
                if is_connected(context.state, framework) {
                    context.proposals.perform(effect);
                }
            }
            Effect::SendResources { ref agent }
            | Effect::RunTask { ref agent, .. }
            | Effect::RunTaskGroup { ref agent, .. }
            | Effect::KillTask { ref agent, .. }
            | Effect::SendAcknowledgement { ref agent, .. }
            | Effect::ShutdownExecutor(ExecutorKey { ref agent, .. })
            | Effect::ShutdownFramework { ref agent, .. } => {
                if let Some(link) = self.links.attached(agent) {
                    context.proposals.send(link, ToAgent::Effect(effect));
                }
            }
        }
    }

    /// Sets the timer for repeating unacknowledged final statuses of operations. Agents do not repeat them,
    /// so the leader must.
    fn repeat_operations(&mut self, context: &mut StepContext<'_>) {
        if !self.repeats_operations {
            self.repeats_operations = true;
            context.timers.at(context.after(OPERATIONS_REPEAT), Timer::Operations);
        }
    }

    fn operations_due(&mut self, context: &mut StepContext<'_>) {
        self.repeats_operations = false;
        let state = context.state;
        for operation in state.operations().filter(|operation| operation.finished) {
            let framework = operation.framework.clone();
            let uuid = operation.uuid;
            let effect = Effect::SendOperation { framework, operation: operation.id.clone(), uuid };
            self.send_effect(context, effect);
        }
    }
}

/// Sorts the launches among the effects by launch id. All other effects keep their position.
///
/// An agent ignores launches up to the highest launch id that it has seen, so the ids must arrive in
/// ascending order. A launch after a SHUTDOWN must stay after it.
fn launches_in_order(mut effects: Vec<Effect>) -> Vec<Effect> {
    if effects.iter().filter_map(launch_id).is_sorted() {
        return effects;
    }

    let (positions, mut launches): (Vec<usize>, Vec<Effect>) = effects
        .iter()
        .enumerate()
        .filter(|(_, effect)| launch_id(effect).is_some())
        .map(|(position, effect)| (position, effect.clone()))
        .unzip();
    launches.sort_by_key(launch_id);
    for (position, effect) in positions.into_iter().zip(launches) {
        effects[position] = effect;
    }
    effects
}

fn launch_id(effect: &Effect) -> Option<LaunchId> {
    match effect {
        Effect::RunTask { launch, .. } | Effect::RunTaskGroup { launch, .. } => Some(*launch),
        _ => None,
    }
}

/// Returns true if the effect's agent has attached in a later entry than `index`.
///
/// `state` can be newer than the entry. When the agent attaches, all its pending effects are sent in order,
/// and this effect would overtake older ones.
fn is_sent_later(state: &State, index: u64, effect: &Effect) -> bool {
    let agent = effect.agent().and_then(|id| state.agent(id));
    let next = CommandStamp { index: index + 1, ..CommandStamp::default() }.epoch();
    agent.is_some_and(
        |agent| matches!(state.attachment(agent), Attachment::Attached { since } if since >= next),
    )
}

fn is_connected(state: &State, framework: &FrameworkId) -> bool {
    state.framework(framework).is_some_and(|framework| framework.is_connected())
}

/// Proposes an event if an agent reports other faults than the state has. The next pong repeats a lost
/// proposal.
fn record_conditions(context: &mut StepContext<'_>, agent: AgentId, conditions: AgentConditions) {
    let conditions = conditions.faults();
    if context.state.agent(&agent).is_some_and(|known| known.recorded_conditions != conditions.0) {
        let command = RecordConditions { agent, conditions: conditions.0 };
        context.proposals.propose(ProposalKind::Once, Command::RecordConditions(command));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_launches_are_sorted() {
        let run = |index| Effect::RunTask {
            agent: "a".into(),
            framework: "f".into(),
            task: "t".into(),
            launch: LaunchId { index, position: 0 },
        };
        let end = Effect::ShutdownExecutor(ExecutorKey {
            framework: "f".into(),
            agent: "a".into(),
            executor: "e".into(),
        });
        let mixed = vec![run(7), end.clone(), run(5), run(9)];
        assert_eq!(launches_in_order(mixed), [run(5), end.clone(), run(7), run(9)]);
        let sorted = vec![run(1), end.clone(), run(2)];
        assert_eq!(launches_in_order(sorted.clone()), sorted);
    }
}

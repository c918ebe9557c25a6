//! Marks disconnected agents unreachable, at a limited rate.
//!
//! Nothing is marked while too many agents are disconnected at once, because the masters' own network may
//! have failed.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_state::{
    Command,
    command::{Link, MarkUnreachable, RescindOffers},
    model::{Agent, Attachment},
};
use mesarch_types::{AgentId, Epoch, Millis, TokenBucket};

use crate::{config::Config, links::Links, step_context::StepContext, timers::Timer};

/// Number of disconnected agents up to which the percentage limit does not apply.
pub const REMOVAL_GUARD_FLOOR: usize = 10;
/// Maximum number of agents marked unreachable by one command.
const PER_COMMAND_MAX: usize = 100;
/// Number of consecutive ping timeouts after which an agent counts as disconnected for the percentage limit.
const SILENT_TIMEOUTS: u64 = 2;
/// Minimum time for disconnected agents to return after the start of a term. After a time without any master,
/// agents try to connect every ten seconds.
const RETURN_TIME: Millis = Millis::from_secs(15);
/// Interval at which the leader checks that the log has a recent entry, while it waits for agents.
const RECORD_TIME_EVERY: Millis = Millis::from_secs(5);
/// Interval at which postponed removals are checked again.
const RECHECK_AFTER: Millis = Millis(1000);

/// Disconnected agents, and those among them that are due for removal.
#[derive(Clone, Debug)]
pub(crate) struct RemovalLimiter {
    /// Detached agents, with the epoch of the detachment for which a timer is set, and the first time of that
    /// timer.
    detached: BTreeMap<AgentId, (Epoch, Millis)>,
    /// Attached agents that do not answer pings.
    silent: BTreeSet<AgentId>,
    /// Agents to mark unreachable, with their failed link.
    due: BTreeMap<AgentId, Link>,
    /// No agent is marked unreachable before this time. It is set after too many agents were disconnected at
    /// once, because the masters' own network may just have recovered.
    not_before: Millis,
    /// Until this time, absent agents get more time, because this master has refused clients.
    postponed_until: Millis,
    rate_limit: TokenBucket,
    /// True while the timer for checking `due` is set.
    armed: bool,
    /// True while the timer for [`Self::record_time`] is set.
    records_time: bool,
}

impl RemovalLimiter {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            detached: BTreeMap::new(),
            silent: BTreeSet::new(),
            due: BTreeMap::new(),
            not_before: Millis::ZERO,
            postponed_until: Millis::ZERO,
            rate_limit: TokenBucket::new(config.agent_removals_per_second_max),
            armed: false,
            records_time: false,
        }
    }

    /// Handles a change of an agent's attachment. `last_seen` is the latest time at which the agent may have
    /// been alive, if it has lost its link in this term.
    pub(crate) fn agent_changed(
        &mut self,
        context: &mut StepContext<'_>,
        agent: &Agent,
        last_seen: Option<Millis>,
    ) {
        match context.state.attachment(agent) {
            Attachment::Detached { since, at } => {
                // Count the agent only once.
                self.silent.remove(&agent.id);
                if self.detached.get(&agent.id).is_none_or(|(known, _)| *known != since) {
                    let until = reregister_deadline(context, at, last_seen);
                    self.detached.insert(agent.id.clone(), (since, until));
                    context.timers.at(until, Timer::Reregister(agent.id.clone(), since));
                }
            }
            Attachment::Attached { .. } => self.returned(context, |removals| removals.forget(&agent.id)),
            Attachment::Expected => self.forget(&agent.id),
        }
    }

    /// Forgets an agent that has returned or was removed.
    pub(crate) fn forget(&mut self, agent: &AgentId) {
        self.detached.remove(agent);
        self.clear_silence(agent);
    }

    /// Handles an answer to a ping.
    pub(crate) fn alive(&mut self, context: &StepContext<'_>, agent: &AgentId) {
        self.returned(context, |removals| removals.clear_silence(agent));
    }

    fn clear_silence(&mut self, agent: &AgentId) {
        self.silent.remove(agent);
        if !self.detached.contains_key(agent) {
            self.due.remove(agent);
        }
    }

    /// Handles an attached agent that has answered no ping for the time `silence`.
    pub(crate) fn silent(&mut self, context: &StepContext<'_>, agent: &AgentId, link: Link, silence: Millis) {
        if silence.0 >= SILENT_TIMEOUTS * context.config.ping_timeout.0 {
            self.silent.insert(agent.clone());
        }

        // The agent may have lost its link, and this master may refuse the new one.
        let times = if self.is_postponed(context.now) { 2 } else { 1 };
        if silence.0 >= context.config.silence_max().0.saturating_mul(times) {
            self.due.insert(agent.clone(), link);
        }
    }

    /// Schedules the removal of an agent that is still detached at its deadline.
    pub(crate) fn reregister_due(&mut self, context: &mut StepContext<'_>, id: &AgentId, since: Epoch) {
        let Some(agent) = context.state.agent(id) else { return };
        let Some((_, deadline)) = self.detached.get(id) else { return };
        let attachment = context.state.attachment(agent);
        if !matches!(attachment, Attachment::Detached { since: current, .. } if current == since) {
            return;
        }

        let until = self.postponed_until.min(deadline.saturating_add(context.config.silence_max()));
        if context.now < until {
            return context.timers.at(until, Timer::Reregister(id.clone(), since));
        }

        self.due.insert(id.clone(), agent.link);
    }

    /// Records that the timer has expired. [`Self::run`] sets it again if needed.
    pub(crate) fn disarm(&mut self) {
        self.armed = false;
    }

    /// Gives absent agents time to try again, because this master has refused clients. Each agent gets at
    /// most as much more time as it may stay silent, so that dead agents are found even if this master
    /// refuses clients all the time.
    pub(crate) fn postpone(&mut self, context: &StepContext<'_>) {
        self.postponed_until = context.after(context.config.silence_max());
    }

    /// Returns true if this master has lately refused clients.
    pub(crate) fn is_postponed(&self, now: Millis) -> bool {
        now < self.postponed_until
    }

    /// Proposes an empty command if the log is idle. The state and the next leader know the cluster time only
    /// from the newest entry, so the time that agents have been absent would not count for them.
    pub(crate) fn record_time(&mut self, context: &mut StepContext<'_>) {
        self.records_time = false;
        let is_idle =
            context.proposals.is_idle() && context.now > context.state.now().saturating_add(RECHECK_AFTER);
        if is_idle && self.awaits_agents(context) {
            context.propose_with_retry(Command::RescindOffers(RescindOffers { offers: Vec::new() }));
        }
    }

    fn awaits_agents(&self, context: &StepContext<'_>) -> bool {
        !self.detached.is_empty() || !self.silent.is_empty() || context.state.awaits_unknown_agents()
    }

    /// Marks agents unreachable, as far as the percentage limit and the rate limit allow.
    pub(crate) fn run(&mut self, context: &mut StepContext<'_>, links: &Links) {
        if self.awaits_agents(context) && !self.records_time {
            self.records_time = true;
            context.timers.at(context.after(RECORD_TIME_EVERY), Timer::RecordTime);
        }

        if self.due.is_empty() {
            context.counters.removals_held = 0;
            return;
        }

        let is_held = self.is_guarded(context) || context.now < self.not_before;
        let next = if is_held { context.after(RECHECK_AFTER) } else { self.mark_unreachable(context, links) };
        context.counters.removals_held = if is_held { self.due.len() as u64 } else { 0 };

        if !self.due.is_empty() && !self.armed {
            self.armed = true;
            context.timers.at(next, Timer::Removals);
        }
    }

    /// Updates the disconnected agents after one has returned.
    ///
    /// If this ends the hold by the percentage limit, other agents may also be returning. They get as much
    /// time as an agent may stay silent.
    fn returned(&mut self, context: &StepContext<'_>, forget: impl FnOnce(&mut Self)) {
        let was_guarded = self.is_guarded(context);
        forget(self);
        if was_guarded && !self.is_guarded(context) {
            self.not_before = context.after(context.config.silence_max());
        }
    }

    /// Returns true if the percentage limit holds back all removals.
    fn is_guarded(&self, context: &StepContext<'_>) -> bool {
        let away = self.detached.len() + self.silent.len();
        let percent = context.config.agent_removal_limit_percent as usize;
        percent < 100 && away > REMOVAL_GUARD_FLOOR && away * 100 > percent * context.state.counts().agents
    }

    /// Marks agents unreachable within the rate limit, except those that are attaching. Returns the time at
    /// which the next one is allowed.
    fn mark_unreachable(&mut self, context: &mut StepContext<'_>, links: &Links) -> Millis {
        let mut agents = Vec::new();
        let mut attaching = BTreeMap::new();
        let allowed = self.rate_limit.available(context.now);
        while agents.len() < allowed {
            let Some((agent, link)) = self.due.pop_first() else {
                break;
            };
            if links.is_attaching(&agent) {
                attaching.insert(agent, link);
            } else if context.state.agent(&agent).is_some_and(|known| known.link == link) {
                agents.push((agent, link));
            }
        }

        self.rate_limit.spend(agents.len());
        context.counters.unreachable_proposals += agents.len() as u64;
        for piece in agents.chunks(PER_COMMAND_MAX) {
            context.propose_with_retry(Command::MarkUnreachable(MarkUnreachable { agents: piece.to_vec() }));
        }

        // Agents that are attaching stay due, because their attachment can still fail.
        if self.due.is_empty() && !attaching.is_empty() {
            self.due = attaching;
            return context.after(RECHECK_AFTER);
        }
        self.due.append(&mut attaching);
        self.rate_limit.ready_at(context.now).max(context.after(Millis(1)))
    }
}

/// Returns the time at which a detached agent is due for removal.
///
/// The time of an absent agent continues when the leader changes. But a new leader first gives the agent time
/// to find it, because there may have been no leader for a while. An agent that was already overdue under
/// earlier leaders gets less, so that it is marked even if the leader changes all the time.
fn reregister_deadline(context: &StepContext<'_>, detached_at: Millis, last_seen: Option<Millis>) -> Millis {
    let timeout = context.config.agent_reregister_timeout;
    let deadline = last_seen.unwrap_or(detached_at).saturating_add(timeout);

    let was_overdue = deadline < context.state.term_began();
    let returns_within = if was_overdue { context.config.agents_expected } else { RETURN_TIME };
    let deadline = deadline.max(context.after_term_began(returns_within.min(timeout)));

    // Agents that were lost together are detached by then, and count for the percentage limit.
    deadline.max(detached_at.saturating_add(context.config.detach_after))
}

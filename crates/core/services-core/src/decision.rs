//! Combines the decisions about all services of a stack into one step.

use std::collections::BTreeSet;

use mesarch_state::{
    State,
    command::{OfferRequest, ServiceAction, StepStack},
    model::stack::{Stack, StopReason},
};
use mesarch_types::{AgentId, Millis, Resources, WallMillis};

use crate::{claims::renew_claims, placement::Cluster, reconciler::Reconciler};

/// Maximum number of actions, and of kills, in one step. The others follow in the next one.
pub(crate) const ACTIONS_MAX: usize = 500;

/// The result of one look at a stack.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Decision {
    /// The command to commit, after which the stack needs the next decision. `None` if there is nothing to do now.
    pub step: Option<StepStack>,
    /// Cluster time at which a delay or a deadline ends.
    pub timer: Option<Millis>,
    /// Cluster time for the next look at inputs that change without a `Change::Stack`: other agents, and the time of day.
    pub poll: Option<Millis>,
    /// The resources that the stack would accept at once.
    pub wanted: Vec<(AgentId, Resources)>,
}

impl Decision {
    /// The latest cluster time for the next decision, even if the stack does not change.
    pub fn wake(&self) -> Option<Millis> {
        self.timer.into_iter().chain(self.poll).min()
    }
}

/// The inputs of a decision, and its growing result.
pub(crate) struct Context<'a> {
    pub(crate) state: &'a State,
    pub(crate) stack: &'a Stack,
    pub(crate) full: &'a BTreeSet<String>,
    pub(crate) now: Millis,
    pub(crate) wall: WallMillis,
    pub(crate) cluster: Cluster<'a>,
    pub(crate) step: StepStack,
    timer: Option<Millis>,
    poll: Option<Millis>,
}

/// Decides the next step of a stack. `now` is the cluster time, and `wall` the time of day for schedules and maintenance.
/// `full` has the ids of the agents that refuse launches, which only the leader knows.
pub fn decide(
    state: &State,
    stack: &Stack,
    full: &BTreeSet<String>,
    now: Millis,
    wall: WallMillis,
) -> Decision {
    let empty = StepStack { stack: stack.name.to_string(), version: stack.version, ..StepStack::default() };
    let cluster = Cluster::new(state, stack);
    let mut context =
        Context { state, stack, full, now, wall, cluster, step: empty.clone(), timer: None, poll: None };
    renew_claims(&mut context);
    // A service that may run anywhere must not take the only agent of another one.
    let mut services = Vec::from_iter(&stack.services);
    services.sort_by_key(|(name, _)| {
        stack.current_spec(name).is_some_and(|spec| spec.placement.constraints.is_empty())
    });
    for (name, service) in services {
        Reconciler::run(&mut context, name, service);
    }
    context.kill_retired();
    context.answer_offers();

    let Context { mut step, timer, poll, cluster, .. } = context;
    step.actions.sort_by_key(|(_, action)| matches!(action, ServiceAction::SetWait(..)));
    step.actions.truncate(ACTIONS_MAX);
    step.kills.truncate(ACTIONS_MAX);
    Decision { step: (step != empty).then_some(step), timer, poll, wanted: cluster.into_wanted() }
}

impl Context<'_> {
    /// Returns true if this cluster time has come. Otherwise sets a timer for it.
    pub(crate) fn is_due(&mut self, at: Millis) -> bool {
        if at > self.now {
            self.timer = Some(self.timer.map_or(at, |timer| timer.min(at)));
        }
        at <= self.now
    }

    /// Like [`Self::is_due`], for a deadline. If it has passed without a leader or in a pause, agents first get time to
    /// deliver their updates.
    pub(crate) fn has_expired(&mut self, deadline: Millis) -> bool {
        /// After a time without any master, agents try to connect every ten seconds.
        const RETURN_TIME: Millis = Millis::from_secs(15);
        let resumed_at = self.state.term_began().max(self.stack.resumed_at);
        self.is_due(if deadline < resumed_at { resumed_at.saturating_add(RETURN_TIME) } else { deadline })
    }

    /// Asks for another decision after at most this time.
    pub(crate) fn poll_after(&mut self, delay: Millis) {
        let at = self.now.saturating_add(delay);
        self.poll = Some(self.poll.map_or(at, |poll| poll.min(at)));
    }

    /// Asks for another decision at a time of day, or earlier, because the clock may jump.
    pub(crate) fn poll_at(&mut self, wall: WallMillis) {
        const CLOCK_CHECK: Millis = Millis::from_secs(10);
        self.poll_after(Millis(wall.0.saturating_sub(self.wall.0)).min(CLOCK_CHECK));
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.stack.pause.is_some() && !self.stack.is_removing
    }

    /// Returns true if the agent's drain has reached its deadline.
    pub(crate) fn is_drain_overdue(&mut self, agent: &AgentId) -> bool {
        let drain = self.state.agent(agent).and_then(|agent| agent.administration.drain);
        drain.is_some_and(|drain| self.is_due(drain.deadline))
    }

    /// Kills the instances whose shutdown delay is over, and the tasks of services that no longer exist.
    fn kill_retired(&mut self) {
        let (state, stack) = (self.state, self.stack);
        for task in
            state.tasks_of(&stack.framework).filter(|task| task.kill.is_none() && !task.state.is_terminal())
        {
            let retirement = stack
                .instance(&task.spec.id)
                .map_or(Some((StopReason::Removed, Millis::ZERO)), |(_, instance)| instance.retirement);
            let Some((reason, kill_at)) = retirement else { continue };
            if self.is_due(kill_at)
                && (!self.is_paused()
                    || matches!(reason, StopReason::RunEnded | StopReason::ScaledDown)
                    || self.is_drain_overdue(&task.agent))
            {
                self.step.kills.push(task.spec.id.clone());
            }
        }
    }

    /// Declines the offers that no launch uses, and asks for those that empty slots need.
    fn answer_offers(&mut self) {
        let inverse_offers = self.state.inverse_offers_of(&self.stack.framework);
        self.step.inverse_offers = inverse_offers.into_iter().map(|(_, offer)| offer.id).collect();
        self.step.declines = self.cluster.unused_offers(&self.step.launches);
        self.step.offers = match self.cluster.demand() {
            None => self.stack.demand.map(|_| OfferRequest::Suppress),
            Some((key, _)) if self.stack.demand == Some(key) && self.step.launches.is_empty() => None,
            Some((key, rules)) => Some(OfferRequest::Revive(key, rules)),
        };
    }
}

//! The allocator's API: recording changes, planning offers, and statistics.

use std::{cell::RefCell, collections::BTreeMap};

use mesarch_types::{
    AgentId, AgentView, FrameworkId, FrameworkView, Millis, PatternCache, RefuseFilter, Resources, Role,
    TokenBucket,
};

use crate::{
    Config, PlannedOffer,
    agent::Agents,
    client::Clients,
    filter::Filters,
    gangs::Gangs,
    holds::Holds,
    idle::IDLE_OFFERS_PER_SECOND_MAX,
    index::{AgentIx, ClientIx},
    inverse_offers::Inverse,
    offer_expiry::OutstandingOffers,
    policy::Ranker,
    quota::Quotas,
    resource_kinds::{Amount, ResourceKinds},
    role_tree::{Tree, WeightAndPriority},
    settings::Whitelist,
};

/// The planner's index over agents, frameworks, held resources and offer filters.
///
/// Changes may arrive in any order. For example, held resources may be recorded before their agent or
/// framework.
#[derive(Clone, Debug)]
pub struct Allocator {
    pub(crate) config: Config,
    pub(crate) kinds: ResourceKinds,
    pub(crate) tree: Tree,
    pub(crate) ranker: Ranker,
    /// Weights and priorities of roles, including roles without frameworks.
    pub(crate) preferences: BTreeMap<Role, WeightAndPriority>,
    /// Priorities of frameworks, including unknown frameworks.
    pub(crate) priorities: BTreeMap<FrameworkId, i32>,
    pub(crate) quotas: Quotas,
    /// Hosts whose agents may be offered; `None` for all hosts.
    pub(crate) whitelist: Option<Whitelist>,
    pub(crate) agents: Agents,
    pub(crate) clients: Clients,
    pub(crate) filters: Filters,
    pub(crate) gangs: Gangs,
    pub(crate) holds: Holds,
    pub(crate) inverse: Inverse,
    pub(crate) offers: OutstandingOffers,
    /// Agents that defer quiet frameworks after the expiry of an offer, with the time at which this ends.
    pub(crate) reclaimed: BTreeMap<AgentIx, Millis>,
    /// Compiled patterns of offer constraints. A pattern is compiled at its first use.
    pub(crate) patterns: RefCell<PatternCache>,
    /// Rate limit for planned offers.
    pub(crate) rate_limit: TokenBucket,
    /// Rate limit for offers of declined resources to idle clients.
    pub(crate) idle_rate_limit: TokenBucket,
    /// Number of plans so far. Policies with random choices use it as a part of their seed.
    pub(crate) sequence: u64,
    /// The latest cluster time that a caller has passed.
    pub(crate) now: Millis,
    /// The last handled tick.
    pub(crate) round: u64,
    /// True if an interval has ended and its declined resources must be forgotten.
    interval_ended: bool,
    /// Reusable buffer for amounts, empty between two calls.
    pub(crate) scratch: Vec<Amount>,
    /// Number of times that more was given back than was held. This means a bug in the caller.
    pub(crate) mismatches: u64,
}

/// Reason for which resources are given back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryCause {
    /// The framework declined the resources. They are not offered to the same framework before the next tick.
    Declined {
        /// Cluster time of the decline.
        now: Millis,
    },
    /// A task ended, an offer was rescinded or a framework was removed. The resources can be offered
    /// immediately.
    Freed,
}

/// Statistics for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Number of known agents.
    pub agents: usize,
    /// Number of known frameworks.
    pub frameworks: usize,
    /// Number of agents that the next plan visits.
    pub agents_dirty: u32,
    /// Number of agents that wait for the next tick.
    pub agents_waiting: u32,
    /// Number of clients (frameworks in one role) that want offers.
    pub clients_wanting: u32,
    /// Number of agents with resources that are withheld because of quota.
    pub agents_held_back: u32,
    /// Number of stored offer filters.
    pub filters: usize,
    /// Number of filters that were removed early because the limit was reached.
    pub filters_evicted: u64,
    /// Number of times that more was given back than was held. Always 0 unless the caller has a bug.
    pub mismatches: u64,
}

impl Allocator {
    /// Creates an empty index.
    pub fn new(config: Config) -> Self {
        Self {
            kinds: ResourceKinds::new(config.excluded_names.clone()),
            rate_limit: TokenBucket::new(config.offers_per_second_max),
            idle_rate_limit: TokenBucket::new(IDLE_OFFERS_PER_SECOND_MAX),
            ranker: Ranker::new(config.policy.clone()),
            config,
            tree: Tree::new(),
            preferences: BTreeMap::new(),
            priorities: BTreeMap::new(),
            quotas: Quotas::default(),
            whitelist: None,
            agents: Agents::default(),
            clients: Clients::default(),
            filters: Filters::default(),
            gangs: Gangs::default(),
            holds: Holds::default(),
            inverse: Inverse::default(),
            offers: OutstandingOffers::default(),
            reclaimed: BTreeMap::new(),
            now: Millis::ZERO,
            patterns: RefCell::default(),
            sequence: 0,
            round: 0,
            interval_ended: false,
            scratch: Vec::new(),
            mismatches: 0,
        }
    }

    /// Adds an agent or replaces its data.
    ///
    /// If more than the version has changed, the next plan visits the agent. New attributes remove the
    /// agent's offer filters.
    pub fn set_agent(&mut self, view: AgentView) {
        self.replace_agent(view);
    }

    /// Removes an agent and releases everything that is held on it. Later calls to give back these resources
    /// are ignored.
    pub fn remove_agent(&mut self, id: &AgentId) {
        self.drop_agent(id);
    }

    /// Adds a framework or replaces its data.
    ///
    /// If the framework now wants offers for a role or has new capabilities, the next plan visits all agents
    /// with free resources. The filters of a role are removed when the framework disconnects, leaves the role
    /// or ends its suppression.
    pub fn set_framework(&mut self, view: FrameworkView) {
        self.replace_framework(view);
    }

    /// Names the user of a job. Within a role, a user's jobs compete as one. Call it before
    /// [`Allocator::set_framework`]; it has no effect on a framework that is known already.
    pub fn set_user(&mut self, framework: &FrameworkId, user: &str) {
        self.clients.set_user(framework, user);
    }

    /// Removes a framework, which then gets no more offers. Its held resources still count until they are
    /// given back.
    pub fn remove_framework(&mut self, id: &FrameworkId) {
        self.drop_framework(id);
        self.holds.forget_framework(id);
    }

    /// Records that resources of an agent are offered to or used by a framework in a role. Do not call this
    /// again when an offer becomes a task.
    pub fn track_allocation(
        &mut self,
        framework: &FrameworkId,
        role: &Role,
        agent: &AgentId,
        resources: &Resources,
    ) {
        let resources = resources.without_allocation();
        if resources.is_empty() {
            return;
        }

        let client = self.client_or_new(framework, role);
        let agent_ix = self.agents.find_or_new(agent);
        self.hold(client, agent_ix, &resources, true);
    }

    /// Records that resources are free again. Resources that the framework does not hold are ignored, for
    /// example after the removal of their agent.
    pub fn recover_resources(
        &mut self,
        framework: &FrameworkId,
        role: &Role,
        agent: &AgentId,
        resources: &Resources,
        why: RecoveryCause,
    ) {
        let Some((client, agent_ix)) = self.pair(framework, role, agent) else {
            return;
        };
        let released = self.release(client, agent_ix, &resources.without_allocation());
        if released.is_empty() {
            return;
        }

        self.agents.may_have_free.set(agent_ix.0);
        match why {
            RecoveryCause::Freed => {
                self.agents.dirty.set(agent_ix.0);
                self.holds.note_release(agent_ix);
                if self.clients.hoarding.has(client.0) {
                    // If other agents waited for the next tick, the client would take the released quota
                    // again.
                    self.agents.dirty.unite(&self.agents.withheld_for_quota);
                }
            }
            RecoveryCause::Declined { now } => {
                self.advance_interval(now);
                let generation = self.clients.get(client).generation;
                let interval = self.agents.interval;
                self.agents.slots[agent_ix].note_declined(client, generation, &released, interval);
                self.agents.waiting.set(agent_ix.0);

                self.note_decline(client);
                self.clients.note_answer(self.clients.get(client).framework);
                if self.may_offer_declined(client, now) {
                    self.agents.dirty.set(agent_ix.0);
                }
            }
        }

        self.release_if_idle(client);
        self.remove_if_unreferenced(agent_ix);
    }

    /// Records that a framework launched a task on an agent, with resources of a role.
    pub fn launched(&mut self, framework: &FrameworkId, role: &Role, agent: &AgentId, now: Millis) {
        self.advance_interval(now);
        if let Some((client, _)) = self.pair(framework, role, agent) {
            self.note_use(client);
            self.clients.note_answer(self.clients.get(client).framework);
        }
    }

    /// Records that an operation converted some of a framework's held resources.
    ///
    /// This does not count as an allocation and triggers no plan. The agent's new total arrives through
    /// [`Allocator::set_agent`], before or after this call.
    pub fn convert(
        &mut self,
        framework: &FrameworkId,
        role: &Role,
        agent: &AgentId,
        from: &Resources,
        to: &Resources,
    ) {
        let Some((client, agent_ix)) = self.pair(framework, role, agent) else { return };
        let released = self.release(client, agent_ix, &from.without_allocation());
        if released.is_empty() {
            return;
        }

        self.hold(client, agent_ix, &to.without_allocation(), false);
        self.note_use(client);
        self.clients.note_answer(self.clients.get(client).framework);
    }

    /// Adds an offer filter of a framework for an agent. Has no effect if the framework does not have that
    /// role, or if the agent is unknown.
    pub fn add_offer_filter(
        &mut self,
        framework: &FrameworkId,
        role: &Role,
        agent: &AgentId,
        filter: RefuseFilter,
    ) {
        if let Some((client, agent_ix)) = self.pair(framework, role, agent) {
            let refused = filter.refused.without_allocation();
            self.add_filter(client, agent_ix, RefuseFilter { refused, ..filter });
        }
    }

    /// Removes the filters and declined resources of a framework in `roles`, or in all its roles if `roles`
    /// is empty.
    ///
    /// The next plan visits all agents with free resources. The end of a suppression arrives through
    /// [`Allocator::set_framework`].
    pub fn revive(&mut self, framework: &FrameworkId, roles: &[Role]) {
        let Some(framework_ix) = self.clients.framework(framework) else {
            return;
        };

        for client in self.clients.of(framework_ix) {
            if roles.is_empty() || roles.contains(&self.clients.get(client).role) {
                self.clients.begin_generation(client);
            }
        }
        self.forget_inverse_refusals(framework_ix);
        self.clients.note_call(framework_ix);
    }

    /// Makes the next plan visit an agent. Needed after an offer of this agent was rejected or could not be
    /// proposed.
    pub fn mark_dirty(&mut self, agent: &AgentId) {
        if let Some(agent_ix) = self.agents.find(agent) {
            self.agents.may_have_free.set(agent_ix.0);
            self.agents.dirty.set(agent_ix.0);
            self.inverse.mark_due(agent_ix);
            self.holds.forget_offers_of(agent_ix);
            // The resources that the plan reserved for this offer are available to others again.
            self.quotas.loosened |= !self.quotas.is_empty();
        }
    }

    /// Ends the allocation interval immediately, as a tick does: waiting agents become due, recently declined
    /// resources can be offered again, and the next plan visits every agent with free resources.
    pub fn end_interval(&mut self) {
        self.end_waits();
        self.interval_ended = true;
        self.agents.dirty.unite(&self.agents.may_have_free);
    }

    /// Plans offers for these agents only, as if their interval had ended. Other pending agents stay pending.
    /// Used by the scenario runner; otherwise the same as [`Allocator::plan`].
    pub fn plan_only(&mut self, agents: &[AgentId], now: Millis, offers_max: usize) -> Vec<PlannedOffer> {
        self.advance_interval(now);
        self.revisit_for_renewed();
        self.end_old_filters(now);

        // A plan visits all dirty agents, so the other agents leave that set until the plan is made.
        let later = std::mem::take(&mut self.agents.dirty);
        let agent_ixs: Vec<AgentIx> = agents.iter().filter_map(|id| self.agents.find(id)).collect();
        for agent_ix in agent_ixs {
            self.agents.end_wait(agent_ix);
        }

        let plans = self.run(now, offers_max);
        self.agents.dirty.unite(&later);
        plans
    }

    /// The earliest time at which any plan has work: now, at a tick, or never (`None`).
    pub fn next_wake(&self, now: Millis) -> Option<Millis> {
        self.next_plan_wake(now).into_iter().chain(self.next_inverse_wake(now)).min()
    }

    /// The earliest time at which [`Allocator::plan`] has work.
    pub fn next_plan_wake(&self, now: Millis) -> Option<Millis> {
        if !self.agents.dirty.is_empty() || !self.clients.renewed.is_empty() || self.gangs.is_due {
            return Some(self.rate_limit.ready_at(now));
        }

        let end_of_delay = self.agents.delayed.values().min().copied();
        self.next_tick_with_work().into_iter().chain(end_of_delay).min().map(|wake| wake.max(now))
    }

    fn next_tick_with_work(&self) -> Option<Millis> {
        let next_tick = self.config.tick(self.round.saturating_add(1));
        let loosened = self.quotas.loosened && !self.agents.withheld_for_quota.is_empty();
        if !self.agents.waiting.is_empty() || loosened || !self.gangs.clients.is_empty() {
            return Some(next_tick);
        }

        Some(self.config.tick_from(self.filters.first_end()?).max(next_tick))
    }

    /// Returns the offers to propose, at most `offers_max` and as many as the rate limit allows. `now` is
    /// cluster time. Only the offers of one gang can exceed these bounds.
    ///
    /// The offers are not recorded as held: see the contract in the crate's documentation.
    pub fn plan(&mut self, now: Millis, offers_max: usize) -> Vec<PlannedOffer> {
        self.run(now, offers_max)
    }

    /// Handles all ticks up to `now`.
    pub(crate) fn advance_interval(&mut self, now: Millis) {
        self.now = self.now.max(now);
        let round = self.config.round(now);
        if round > self.round {
            self.round = round;
            self.end_waits();
            self.interval_ended = true;
        }

        if std::mem::take(&mut self.interval_ended) {
            self.end_old_filters(now);
            self.reclaimed.retain(|_, until| *until > now);
            self.inverse.advance_interval(now);
        }
    }

    /// Starts a new interval. The next plan visits the agents that have waited for it.
    fn end_waits(&mut self) {
        let waiting = std::mem::take(&mut self.agents.waiting);
        self.agents.dirty.unite(&waiting);
        self.agents.interval += 1;
        self.inverse.end_waits();
        self.gangs.is_due = !self.gangs.clients.is_empty();

        if std::mem::take(&mut self.quotas.loosened) {
            self.agents.dirty.unite(&self.agents.withheld_for_quota);
        }
    }

    pub(crate) fn pair(
        &self,
        framework: &FrameworkId,
        role: &Role,
        agent: &AgentId,
    ) -> Option<(ClientIx, AgentIx)> {
        Some((self.clients.by_names(framework, role)?, self.agents.find(agent)?))
    }
}

//! The allocator's API. It translates names to slots, passes each change to the parts that it concerns, and
//! calls the stages. No stage imports this module.

mod borrowers;
mod inverse_offers;
pub(crate) mod offers;
mod queries;
mod settings;
pub(crate) mod waits;

use mesarch_types::{AgentId, AgentView, FrameworkId, FrameworkView, Millis, RefuseFilter, Resources, Role};

use crate::{
    Config, PlannedOffer,
    accounting::Accounting,
    claims::Claims,
    client::ClientChanges,
    explain::{Explainer, Why},
    gangs::Gangs,
    outstanding_offers::OutstandingOffers,
    plan,
};

/// The planner's index over agents, frameworks, held resources and offer filters.
///
/// Changes may arrive in any order. For example, held resources may be recorded before their agent or
/// framework.
#[derive(Clone, Debug)]
pub struct Allocator {
    accounting: Accounting,
    claims: Claims,
    gangs: Gangs,
    offers: OutstandingOffers,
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
            accounting: Accounting::new(config),
            claims: Claims::default(),
            gangs: Gangs::default(),
            offers: OutstandingOffers::default(),
        }
    }

    /// Adds an agent or replaces its data.
    ///
    /// If more than the version has changed, the next plan visits the agent. New attributes remove the
    /// agent's offer filters.
    pub fn set_agent(&mut self, view: AgentView) {
        self.accounting.replace_agent(view);
    }

    /// Removes an agent and releases everything that is held on it. Later calls to give back these resources
    /// are ignored.
    pub fn remove_agent(&mut self, id: &AgentId) {
        let Some(agent_ix) = self.accounting.agents.find(id) else { return };
        self.offers.remove_agent(agent_ix);
        self.claims.forget_offers_of(agent_ix);
        for client in self.accounting.drop_agent(agent_ix) {
            self.claims.forget_starts_of(client);
        }
    }

    /// Returns the agents that could not be offered at the last call, and can be now.
    pub fn take_arrivals(&mut self) -> Vec<AgentId> {
        self.accounting.take_arrivals()
    }

    /// Offers an agent only to owed slots until 2 s after it has arrived or got room. A running delay is not
    /// extended.
    pub fn delay_offers(&mut self, agent: &AgentId, arrived_at: Millis) {
        self.accounting.delay_offers(agent, arrived_at);
    }

    /// Adds a framework or replaces its data.
    ///
    /// If the framework now wants offers for a role or has new capabilities, the next plan visits all agents
    /// with free resources. The filters of a role are removed when the framework disconnects, leaves the role
    /// or ends its suppression.
    pub fn set_framework(&mut self, view: FrameworkView) {
        let changes = self.accounting.replace_framework(view);
        self.end_clients(changes);
    }

    /// Names the user of a job. Within a role, a user's jobs compete as one. Call it before
    /// [`Allocator::set_framework`]; it has no effect on a framework that is known already.
    pub fn set_user(&mut self, framework: &FrameworkId, user: &str) {
        self.accounting.clients.set_user(framework, user);
    }

    /// Removes a framework, which then gets no more offers. Its held resources still count until they are
    /// given back.
    pub fn remove_framework(&mut self, id: &FrameworkId) {
        let changes = self.accounting.drop_framework(id);
        self.end_clients(changes);
        self.claims.forget_framework(id);
    }

    /// Ends the claims and gangs of clients that want no more offers, and forgets the removed clients.
    fn end_clients(&mut self, changes: ClientChanges) {
        for client in changes.stopped {
            self.gangs.remove(client);
            if self.claims.end_all(client) {
                self.accounting.revisit_booked_agents();
            }
        }
        for client in changes.removed {
            self.claims.forget_starts_of(client);
        }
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

        let client = self.accounting.client_or_new(framework, role);
        let agent_ix = self.accounting.agents.find_or_new(agent);
        self.accounting.hold(client, agent_ix, &resources, true);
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
        let Some((client, agent_ix)) = self.accounting.pair(framework, role, agent) else {
            return;
        };
        let released = self.accounting.release(client, agent_ix, &resources.without_allocation());
        if released.is_empty() {
            return;
        }

        self.accounting.agents.may_have_free.set(agent_ix.0);
        match why {
            RecoveryCause::Freed => {
                self.accounting.revisit_freed(client, agent_ix);
                if self.accounting.booked_agents.has(agent_ix.0) {
                    self.claims.note_release();
                }
            }
            RecoveryCause::Declined { now } => {
                self.advance_interval(now);
                self.accounting.note_decline(client, agent_ix, &released, now);
            }
        }

        if self.accounting.release_if_idle(client) {
            self.claims.forget_starts_of(client);
        }
        self.accounting.remove_if_unreferenced(agent_ix);
    }

    /// Records that a framework launched a task on an agent, with resources of a role.
    pub fn launched(&mut self, framework: &FrameworkId, role: &Role, agent: &AgentId, now: Millis) {
        self.advance_interval(now);
        if let Some((client, _)) = self.accounting.pair(framework, role, agent) {
            self.accounting.note_use(client);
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
        let Some((client, agent_ix)) = self.accounting.pair(framework, role, agent) else { return };
        let released = self.accounting.release(client, agent_ix, &from.without_allocation());
        if released.is_empty() {
            return;
        }

        self.accounting.hold(client, agent_ix, &to.without_allocation(), false);
        self.accounting.note_use(client);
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
        if let Some((client, agent_ix)) = self.accounting.pair(framework, role, agent) {
            let refused = filter.refused.without_allocation();
            self.revisit_for_renewed();
            self.accounting.add_filter(client, agent_ix, RefuseFilter { refused, ..filter });
        }
    }

    /// Removes the filters and declined resources of a framework in `roles`, or in all its roles if `roles`
    /// is empty.
    ///
    /// The next plan visits all agents with free resources. The end of a suppression arrives through
    /// [`Allocator::set_framework`].
    pub fn revive(&mut self, framework: &FrameworkId, roles: &[Role]) {
        let Some(framework_ix) = self.accounting.clients.framework(framework) else {
            return;
        };

        for client in self.accounting.clients.of(framework_ix) {
            if roles.is_empty() || roles.contains(&self.accounting.clients.get(client).role) {
                self.accounting.clients.begin_generation(client);
            }
        }
        self.accounting.inverse.forget_refusals(framework_ix, &mut self.accounting.agents);
        self.accounting.clients.note_call(framework_ix);
    }

    /// Makes the next plan visit an agent. Needed after an offer of this agent was rejected or could not be
    /// proposed.
    pub fn mark_dirty(&mut self, agent: &AgentId) {
        if let Some(agent_ix) = self.accounting.agents.find(agent) {
            self.accounting.revisit_rejected(agent_ix);
            self.claims.forget_offers_of(agent_ix);
        }
    }

    /// Ends the allocation interval immediately, as a tick does: waiting agents become due, recently declined
    /// resources can be offered again, and the next plan visits every agent with free resources.
    pub fn end_interval(&mut self) {
        self.accounting.end_interval();
        self.gangs.begin_interval();
    }

    /// Plans offers for these agents only, as if their interval had ended. Other pending agents stay pending.
    /// Used by the scenario runner; otherwise the same as [`Allocator::plan`].
    pub fn plan_only(&mut self, agents: &[AgentId], now: Millis, offers_max: usize) -> Vec<PlannedOffer> {
        self.advance_interval(now);
        self.revisit_for_renewed();
        self.accounting.end_old_filters(now);

        // A plan visits all dirty agents, so the other agents leave that set until the plan is made.
        let later = std::mem::take(&mut self.accounting.agents.dirty);
        for agent_ix in self.accounting.agents.find_all(agents) {
            self.accounting.agents.end_wait(agent_ix);
        }

        let plans = self.plan(now, offers_max);
        self.accounting.agents.dirty.unite(&later);
        plans
    }

    /// The earliest time at which any plan has work: now, at a tick, or never (`None`).
    pub fn next_wake(&self, now: Millis) -> Option<Millis> {
        self.next_plan_wake(now).into_iter().chain(self.next_inverse_wake(now)).min()
    }

    /// The earliest time at which [`Allocator::plan`] has work.
    pub fn next_plan_wake(&self, now: Millis) -> Option<Millis> {
        let Accounting { agents, clients, rate_limit, .. } = &self.accounting;
        if !agents.dirty.is_empty() || !clients.renewed.is_empty() || self.gangs.is_due() {
            return Some(rate_limit.ready_at(now));
        }

        let end_of_delay = agents.delayed.values().min().copied();
        self.next_tick_with_work().into_iter().chain(end_of_delay).min().map(|wake| wake.max(now))
    }

    fn next_tick_with_work(&self) -> Option<Millis> {
        let Accounting { config, agents, quotas, filters, round, .. } = &self.accounting;
        let next_tick = config.tick(round.saturating_add(1));
        let loosened = quotas.loosened && !agents.withheld_for_quota.is_empty();
        if !agents.waiting.is_empty() || loosened || !self.gangs.clients().is_empty() {
            return Some(next_tick);
        }

        Some(config.tick_from(filters.first_end()?).max(next_tick))
    }

    /// Returns the offers to propose, at most `offers_max` and as many as the rate limit allows. `now` is
    /// cluster time. Only the offers of one gang can exceed these bounds.
    ///
    /// The offers are not recorded as held: see the contract in the crate's documentation.
    pub fn plan(&mut self, now: Millis, offers_max: usize) -> Vec<PlannedOffer> {
        self.advance_interval(now);
        self.accounting.end_delays(now);
        self.revisit_for_renewed();
        plan::plan_offers(&mut self.accounting, &mut self.claims, &mut self.gangs, now, offers_max)
    }

    /// Explains why `framework` has no offer of `agent`, or of any agent if `agent` is `None`.
    ///
    /// Returns a reason for each of the framework's roles, or one for all roles. If several agents have the
    /// same reason, they are counted together. `now` is cluster time.
    pub fn explain(&mut self, framework: &FrameworkId, agent: Option<&AgentId>, now: Millis) -> Vec<Why> {
        let Self { accounting, claims, gangs, offers } = self;
        Explainer { accounting, claims, gangs, offers }.explain(framework, agent, now)
    }

    /// Handles all ticks up to `now`.
    fn advance_interval(&mut self, now: Millis) {
        if self.accounting.advance_interval(now) {
            self.gangs.begin_interval();
        }
    }

    /// Handles clients that were added, revived or changed. They may compete for the outstanding offers.
    fn revisit_for_renewed(&mut self) {
        if self.accounting.revisit_for_renewed() {
            self.offers.check_all_soon();
        }
    }
}

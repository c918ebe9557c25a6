//! The planner's index: the allocator, updated by each change of the state.
//!
//! A new leader rebuilds the index from the state. Both ways give the same result, except for short offer
//! filters and the order of turns. A test compares them.
//!
//! The planner and `apply` both count what an offer may take of a role's limit, and must agree.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_allocator::{
    Allocator, IssuedOffer, Policy, Reason, RecoveryCause, Script, ScriptReport, Stats, Why,
};
use mesarch_fault_injection::{Fault, on};
use mesarch_state::{
    Change, Holding, LEVEL_2, QuotaAdjustment, Released, ReplicatedFilter, State,
    model::{Agent, Offer},
};
use mesarch_types::{
    AgentConditions, AgentId, AgentView, Epoch, FrameworkId, Millis, Priority, Quantities, Quota,
    RefuseFilter, Role,
};

use crate::{
    borrowers::{Borrowers, adds_borrower, has_borrowers, regular_part, set_framework},
    config::Config,
};

/// The allocator, with a record of the operator settings that were applied to it.
#[derive(Clone, Debug)]
pub(crate) struct AllocatorIndex {
    /// The allocator of regular roles.
    pub(crate) allocator: Allocator,
    /// `None` while no preemptible role is in use.
    borrowers: Option<Borrowers>,
    /// Version of the operator settings.
    pub(crate) settings_version: Epoch,
    applied: AppliedSettings,
    /// The agents that have conditions. Those with a full work disk are not offered.
    pub(crate) conditions: BTreeMap<AgentId, AgentConditions>,
    /// The agents on which each stack has freed room since the last plan.
    pub(crate) vacated: BTreeMap<FrameworkId, BTreeSet<AgentId>>,
}

/// Tracks the settings applied to the allocator, so that removed settings can be reset.
#[derive(Clone, Debug, Default)]
struct AppliedSettings {
    /// The version of the policy's script; `None` for a built-in policy.
    script: Option<Epoch>,
    /// The reason why this version of Mesarch cannot use that script, and uses DRF instead.
    script_error: Option<String>,
    quotas: BTreeSet<Role>,
    roles: BTreeSet<Role>,
    frameworks: BTreeSet<FrameworkId>,
}

impl AllocatorIndex {
    /// Builds the index of `state`.
    pub(crate) fn rebuild(config: &Config, state: &State) -> Self {
        let allocator = Allocator::new(config.allocator(state.term()));
        let mut index = Self {
            allocator,
            borrowers: None,
            settings_version: Epoch::default(),
            applied: AppliedSettings::default(),
            conditions: BTreeMap::new(),
            vacated: BTreeMap::new(),
        };
        index.set_allocation_settings(state);

        for framework in state.frameworks() {
            set_framework(
                &mut index.allocator,
                state,
                regular_part(framework.view()),
                framework,
                state.now(),
            );
            for wait in &framework.waits {
                index.allocator.restore_wait(&framework.id, wait);
            }
        }
        for agent in state.agents() {
            index.set_agent(state, agent);
        }
        if has_borrowers(state) {
            index.borrowers = Some(Borrowers::new(&mut index.allocator, state, Millis::ZERO));
        }
        for agent in state.agents() {
            index.track_allocations(agent);
        }

        for filter in state.filters() {
            index.add_offer_filter(&filter);
        }
        for (framework, agent, _) in state.inverse_offers() {
            index.allocator.add_inverse_offer(framework, agent);
        }
        index
    }

    /// The regular allocator, and then the borrowers' one.
    pub(crate) fn allocators(&self) -> impl Iterator<Item = &Allocator> {
        std::iter::once(&self.allocator).chain(self.borrowers.as_ref().map(|borrowers| &borrowers.allocator))
    }

    /// Like [`Self::allocators`], for modification.
    pub(crate) fn allocators_mut(&mut self) -> impl Iterator<Item = &mut Allocator> {
        let of_borrowers = self.borrowers.as_mut().map(|borrowers| &mut borrowers.allocator);
        std::iter::once(&mut self.allocator).chain(of_borrowers)
    }

    fn allocator_of(&mut self, role: &Role) -> &mut Allocator {
        match &mut self.borrowers {
            Some(borrowers) if role.is_preemptible() => &mut borrowers.allocator,
            _ => &mut self.allocator,
        }
    }

    /// Makes the next plans visit an agent.
    pub(crate) fn mark_dirty(&mut self, agent: &AgentId) {
        for allocator in self.allocators_mut() {
            allocator.mark_dirty(agent);
        }
    }

    /// Explains missing offers for the regular and the preemptible roles of a framework.
    pub(crate) fn explain(
        &mut self,
        framework: &FrameworkId,
        agent: Option<&AgentId>,
        now: Millis,
    ) -> Vec<Why> {
        let mut reasons = self.allocator.explain(framework, agent, now);
        let Some(borrowers) = &mut self.borrowers else { return reasons };

        let mut more = borrowers.allocator.explain(framework, agent, now);
        if reasons.iter().any(|why| why.reason == Reason::NoRole) {
            return more;
        }
        more.retain(|why| why.reason != Reason::NoRole && (why.role.is_some() || !reasons.contains(why)));
        reasons.extend(more);
        reasons
    }

    fn track_allocations(&mut self, agent: &Agent) {
        let holdings = agent.ledger.holdings().chain(agent.borrowed.holdings());
        for ((framework, role), resources) in holdings {
            self.allocator_of(role).track_allocation(framework, role, &agent.id, resources);
        }
    }

    /// Returns true if an agent with a link cannot start tasks.
    pub(crate) fn is_unfit(&self, id: &AgentId) -> bool {
        self.conditions.get(id).is_some_and(|conditions| conditions.bars_all_work())
    }

    fn set_agent(&mut self, state: &State, agent: &Agent) {
        let view = agent.view();
        // After a restore, offer an agent only once it has attached: resources that are free in the backup
        // may be in use now.
        let active = view.active && !state.is_unattached_since_restore(agent) && !self.is_unfit(&agent.id);
        self.allocator.set_agent(AgentView { active, ..view });
        if let Some(borrowers) = &mut self.borrowers {
            borrowers.follow_agent(&mut self.allocator, agent);
        }
    }

    /// Records the conditions of an agent. Each link reports them again.
    pub(crate) fn set_conditions(&mut self, state: &State, id: &AgentId, conditions: AgentConditions) {
        let before = if conditions.is_empty() {
            self.conditions.remove(id)
        } else {
            self.conditions.insert(id.clone(), conditions)
        };
        let has_changed = before.unwrap_or_default() != conditions;
        if has_changed && let Some(agent) = state.agent(id) {
            self.set_agent(state, agent);
        }
    }

    /// Starts the timeout of an offer.
    pub(crate) fn offer_issued(&mut self, offer: &Offer, now: Millis) {
        let Offer { id, framework, role, agent, resources, .. } = offer;
        self.allocator_of(role).offer_issued(IssuedOffer { id, framework, role, agent, resources }, now);
    }

    /// Applies one change to the index.
    ///
    /// `state` may be newer than the change. If the changed object no longer exists, the change is skipped,
    /// because the change that removes the object follows.
    pub(crate) fn apply_change(&mut self, change: &Change, state: &State, now: Millis) {
        if self.borrowers.is_none() && adds_borrower(change, state) {
            self.borrowers = Some(Borrowers::new(&mut self.allocator, state, now));
        }

        self.record_change(change, state, now);

        if let Some(borrowers) = &mut self.borrowers {
            borrowers.follow(&mut self.allocator, change, state);
            if borrowers.check_unused(now) {
                self.borrowers = None;
            }
        }
    }

    /// Passes a change to the allocator of its role, or else to the regular one.
    fn record_change(&mut self, change: &Change, state: &State, now: Millis) {
        match change {
            Change::Agent(id) => {
                if let Some(agent) = state.agent(id) {
                    self.set_agent(state, agent);
                }
            }
            Change::AgentRemoved(id) => {
                self.conditions.remove(id);
                self.allocator.remove_agent(id);
            }
            Change::Framework(id) => {
                if let Some(framework) = state.framework(id) {
                    set_framework(&mut self.allocator, state, regular_part(framework.view()), framework, now);
                }
            }
            Change::FrameworkRemoved(id) => {
                self.allocator.remove_framework(id);
                if self.applied.frameworks.remove(id) {
                    self.allocator.set_framework_priority(id, Priority::default());
                }
            }
            Change::Revived { framework, roles } => {
                self.allocator.revive(framework, roles);
                // A stack revives its offers with each new demand.
                if let Some(framework) = state.framework(framework) {
                    self.allocator.set_demands(&framework.id, &framework.claims(), now);
                }
            }
            Change::Taken(Holding { framework, role, agent, resources }) => {
                self.allocator_of(role).track_allocation(framework, role, agent, resources);
                // Injected fault: offered resources still count as free.
                if on(Fault::OverOffer) {
                    self.allocator_of(role).recover_resources(
                        framework,
                        role,
                        agent,
                        resources,
                        RecoveryCause::Freed,
                    );
                }
            }
            Change::Released { holding, how } => {
                self.release(holding, *how, now);
                if *how == Released::Freed && state.stack_of(&holding.framework).is_some() {
                    self.vacated.entry(holding.framework.clone()).or_default().insert(holding.agent.clone());
                }
            }
            Change::InverseOfferAdded { framework, agent } => {
                self.allocator.add_inverse_offer(framework, agent)
            }
            Change::InverseOfferRemoved { framework, agent, until } => {
                self.allocator.answer_inverse_offer(framework, agent, *until);
            }
            Change::Converted { holding: Holding { framework, role, agent, resources }, made } => {
                self.allocator.convert(framework, role, agent, resources, made);
            }
            Change::QuotaAdjusted(team, QuotaAdjustment { kept, uncounted }) => {
                self.allocator.adjust_quota(team, kept, uncounted)
            }
            Change::AllocationSettings => self.set_allocation_settings(state),
            Change::TaskAdded(framework, task) => {
                if let Some(task) = state.task(framework, task) {
                    self.allocator_of(&task.role).launched(framework, &task.role, &task.agent, now);
                    self.allocator.note_task_size(framework, &task.role, &task.spec.resources);
                }
            }
            Change::OfferAdded(id) => {
                if let Some(offer) = state.offer(id) {
                    self.offer_issued(offer, now);
                }
            }
            Change::OfferRemoved { offer, framework, agent } => {
                self.allocator.offer_ended(offer);
                self.allocator.end_served_waits(framework, agent, now);
            }
            Change::AnsweredLate(framework) => self.allocator.mark_responsive(framework),
            Change::TermBegan
            | Change::Audited(_)
            | Change::Stack(_)
            | Change::TaskUpdated { .. }
            | Change::OomKills { .. }
            | Change::TaskOutcome { .. }
            | Change::TaskRemoved(..)
            | Change::ExecutorAdded(_)
            | Change::ExecutorRemoved(_) => {}
        }
    }
}

impl AllocatorIndex {
    pub(crate) fn script_version(&self) -> Option<Epoch> {
        self.applied.script
    }

    /// Returns the work and the faults of the policy's script in both allocators.
    pub(crate) fn script_report(&mut self, now: Millis) -> ScriptReport {
        let refusal = self.applied.script_error.clone().map(|error| (now, error));
        let mut report = ScriptReport { last_failure: refusal, ..ScriptReport::default() };
        for allocator in self.allocators_mut() {
            allocator.update_ranks(now);
            report = report.merge(allocator.script_report());
        }
        report
    }

    fn set_allocation_settings(&mut self, state: &State) {
        for (role, weight) in state.weights() {
            self.allocator.set_weight(role, weight);
        }
        self.set_policy(state);
        self.set_quotas(state);
        self.set_priorities(state);
        let hosts = state.whitelist().map(|hosts| hosts.cloned().collect());
        self.allocator.set_whitelist(hosts);
        self.settings_version = state.policy_version();
    }

    /// Uses DRF for a policy that another version has accepted, and that this one does not support.
    fn set_policy(&mut self, state: &State) {
        let Some(script) = state.policy_script() else {
            self.applied.script = None;
            self.applied.script_error = None;
            return self.allocator.set_policy(Policy::built_in(state.policy()).unwrap_or_default());
        };
        if self.applied.script == Some(script.version) {
            return;
        }

        let compiled = Script::compile(&script.source);
        self.applied.script = Some(script.version);
        self.applied.script_error =
            compiled.as_ref().err().map(|error| format!("the leader cannot use it, so drf decides: {error}"));
        self.allocator.set_policy(compiled.map_or(Policy::Drf, |script| Policy::Script(script.into())));
    }

    fn set_quotas(&mut self, state: &State) {
        let present: BTreeSet<Role> = state.quotas().map(|quota| quota.role().clone()).collect();

        // A quota that was removed is replaced by an empty quota.
        let empty = |role: &Role| Quota::stored(role.clone(), &Quantities::default(), Quantities::default());
        let gone = self.applied.quotas.difference(&present).map(empty);
        self.allocator.set_quotas(gone.chain(state.quotas().cloned()));
        for team in &present {
            let QuotaAdjustment { kept, uncounted } = state.quota_adjustment(team.as_str());
            self.allocator.adjust_quota(team, &kept, &uncounted);
        }
        self.applied.quotas = present;
    }

    fn set_priorities(&mut self, state: &State) {
        let roles: BTreeSet<Role> = state.role_priorities().map(|(role, _)| role.clone()).collect();
        for gone in self.applied.roles.difference(&roles) {
            self.allocator.set_role_priority(gone, Priority::default());
        }
        for (role, priority) in state.role_priorities() {
            self.allocator.set_role_priority(role, priority);
        }
        self.applied.roles = roles;

        let frameworks: BTreeSet<FrameworkId> =
            state.framework_priorities().map(|(framework, _)| framework.clone()).collect();
        for gone in self.applied.frameworks.difference(&frameworks) {
            self.allocator.set_framework_priority(gone, Priority::default());
        }
        for (framework, priority) in state.framework_priorities() {
            self.allocator.set_framework_priority(framework, priority);
        }
        self.applied.frameworks = frameworks;
    }

    fn add_offer_filter(&mut self, filter: &ReplicatedFilter) {
        self.allocator_of(&filter.role).add_offer_filter(
            &filter.framework,
            &filter.role,
            &filter.agent,
            filter.filter.clone(),
        );
    }

    fn release(&mut self, holding: &Holding, how: Released, now: Millis) {
        let Holding { framework, role, agent, resources } = holding;
        let why = match how {
            Released::Refused { .. } => RecoveryCause::Declined { now },
            Released::Freed => RecoveryCause::Freed,
        };
        self.allocator_of(role).recover_resources(framework, role, agent, resources, why);

        if let Released::Refused { until } = how
            && until > now
        {
            let filter = RefuseFilter { refused: resources.clone(), until };
            self.allocator_of(role).add_offer_filter(framework, role, agent, filter);
        }
    }
}

/// Difference between the index and the state. It means a bug in one of the two.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IndexError {
    /// More resources were released than taken, this number of times.
    #[error("more resources were released than allocated, {0} times")]
    Unbalanced(u64),
    /// The numbers of agents, frameworks or requests differ.
    #[error("the index has different agents, frameworks or requests than the state")]
    Counts,
    /// The free resources of an agent differ.
    #[error("the index has different free resources on agent {0}")]
    Free(AgentId),
    /// The resources that a framework holds in a role on an agent differ.
    #[error("the index has a different allocation for framework {0} in role {1} on agent {2}")]
    Held(FrameworkId, Role, AgentId),
    /// A framework's share differs.
    #[error("the index has a different share for framework {0}")]
    Share(FrameworkId),
    /// The consumption of a role with a quota differs.
    #[error("the index has a different consumption for role {0}")]
    Consumed(Role),
    /// The index misses an outstanding inverse offer.
    #[error("the index lacks the inverse offer of agent {1} for framework {0}")]
    Asked(FrameworkId, AgentId),
}

impl AllocatorIndex {
    /// Compares the index with one that is rebuilt from `state`. All changes of `state` must have been
    /// applied to the index.
    ///
    /// The cost is that of a complete rebuild.
    pub(crate) fn check(&self, config: &Config, state: &State) -> Result<(), IndexError> {
        let rebuilt = Self::rebuild(config, state);
        if rebuilt.borrowers.is_some() && self.borrowers.is_none() {
            return Err(IndexError::Counts);
        }
        for (actual, rebuilt) in self.allocators().zip(rebuilt.allocators()) {
            Self::compare(actual, rebuilt, state)?;
        }

        // At level 1, `apply` leaves out replaced instances, and the planner does not.
        for quota in state.quotas().filter(|_| state.level() >= LEVEL_2) {
            if consumption_differs(&self.allocator, state, quota.role()) {
                return Err(IndexError::Consumed(quota.role().clone()));
            }
        }
        Ok(())
    }

    fn compare(actual: &Allocator, rebuilt: &Allocator, state: &State) -> Result<(), IndexError> {
        let stats = actual.stats();
        let expected = rebuilt.stats();
        if stats.mismatches > 0 {
            return Err(IndexError::Unbalanced(stats.mismatches));
        }
        let counts = |stats: &Stats| (stats.agents, stats.frameworks, stats.clients_wanting);
        if counts(&stats) != counts(&expected) {
            return Err(IndexError::Counts);
        }

        for agent in state.agents() {
            check_agent(actual, rebuilt, agent)?;
        }
        for (framework, agent, _) in state.inverse_offers() {
            if !actual.has_inverse_offer(framework, agent) {
                return Err(IndexError::Asked(framework.clone(), agent.clone()));
            }
        }
        for framework in state.frameworks() {
            if actual.framework_share(&framework.id) != rebuilt.framework_share(&framework.id) {
                return Err(IndexError::Share(framework.id.clone()));
            }
        }
        Ok(())
    }
}

/// Returns true if the planner and `apply` count different consumption for a role.
fn consumption_differs(actual: &Allocator, state: &State, role: &Role) -> bool {
    let indexed = actual.consumed(role).unwrap_or_default();
    let committed = state.consumed(role.as_str());
    committed.is_none_or(|committed| !committed.contains(&indexed) || !indexed.contains(&committed))
}

fn check_agent(actual: &Allocator, rebuilt: &Allocator, agent: &Agent) -> Result<(), IndexError> {
    if actual.free(&agent.id) != rebuilt.free(&agent.id) {
        return Err(IndexError::Free(agent.id.clone()));
    }

    for ((framework, role), _) in agent.ledger.holdings().chain(agent.borrowed.holdings()) {
        if actual.held(framework, role, &agent.id) != rebuilt.held(framework, role, &agent.id) {
            return Err(IndexError::Held(framework.clone(), role.clone(), agent.id.clone()));
        }
    }
    Ok(())
}

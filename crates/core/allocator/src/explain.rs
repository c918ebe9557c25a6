//! Explains why a framework does or does not get an offer of an agent, with the same code that makes the
//! decision.
//!
//! The checks go from the framework to each agent, and then to each *client* (the framework in one of its
//! roles). An eligible client can still wait for another client, the next tick or the rate limit. Agents with
//! the same reason are counted in one [`Why`].

use std::{collections::BTreeMap, fmt};

use mesarch_types::{AgentId, FrameworkId, FrameworkView, Millis, Quantities, Role, is_allocatable};
use serde::{Serialize, Serializer};

use crate::{
    accounting::Accounting,
    allocation_cycle::{AgentRemainder, AllocationCycle},
    claims::Claims,
    eligibility::Refusal,
    gangs::Gangs,
    holds::booking::{book_others, end_bookings},
    index::{AgentIx, ClientIx},
    offer_expiry::holders_before,
    outstanding_offers::OutstandingOffers,
    resource_kinds::FreeResources,
    selection::{guaranteed_roles, pick_guaranteed},
};

/// A reason for a missing offer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Why {
    /// The framework's role to which the reason applies; `None` for all roles.
    #[serde(serialize_with = "text_of_some", skip_serializing_if = "Option::is_none")]
    pub role: Option<Role>,
    /// The agent in question, or the agent with the lowest id to which the reason applies.
    #[serde(serialize_with = "text_of_some", skip_serializing_if = "Option::is_none")]
    pub agent: Option<AgentId>,
    /// Number of agents to which the reason applies; zero if it does not depend on an agent.
    pub agents: u32,
    /// The reason.
    #[serde(flatten)]
    pub reason: Reason,
}

/// Reason for a missing offer. Times are cluster time in milliseconds.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(tag = "reason", rename_all = "snake_case")]
#[expect(missing_docs, reason = "the fields are the moment of an end, or who and what the sentence names")]
pub enum Reason {
    /// The framework is unknown or was removed.
    FrameworkUnknown,
    /// The framework is not connected.
    FrameworkInactive,
    /// The framework has no role.
    NoRole,
    /// The agent is unknown or was removed.
    AgentUnknown,
    /// The cluster has no agents.
    NoAgents,
    /// The framework's own minimum offer is larger than every agent, even if all resources were free.
    NoAgentLargeEnough { needed: String, largest: String },
    /// The agent is detached, draining or deactivated, or cannot start tasks.
    AgentInactive,
    /// The agent's host is not on the whitelist.
    NotWhitelisted,
    /// The agent has joined, returned or got room less than 2 s ago, and a service may need it.
    JustArrived,
    /// The framework already has an offer or tasks on the agent.
    Holds { resources: String },
    /// Everything on the agent is offered or in use.
    NothingFree,
    /// Another framework has an unanswered offer of resources or quota that this framework could get. The
    /// offer will expire.
    OfferedToOther { framework: String },
    /// The framework has a hold on the agent, and waits for tasks to end.
    Gathering,
    /// The agent has room for a task of a gang, which is offered room for all its tasks or nothing.
    AwaitsGang,
    /// The hold of another framework takes room on the agent, or a part of the role's limit.
    HeldForOther { framework: String },
    /// The framework has let an offer expire. It comes last until it answers an offer.
    Hoards,
    /// The framework suppresses offers for this role.
    Suppressed,
    /// The agent has GPUs and the framework lacks the capability GPU_RESOURCES.
    NeedsGpuCapability,
    /// The agent is in another region and the framework is not region-aware.
    OtherRegion,
    /// The agent lacks a role capability that the framework or the role needs.
    AgentTooOld,
    /// The framework's own offer constraints exclude the agent.
    Constraint,
    /// The framework's offer constraints contain a pattern that this version cannot compile, and no other
    /// group of constraints matches the agent.
    UnusablePattern { pattern: String },
    /// Preemptible work runs on the agent, and the framework has wanted offers for less than a second.
    SparesBorrowers,
    /// The free resources are reserved for other roles, or the framework cannot handle them.
    NothingForRole,
    /// The free resources are less than the minimum offer.
    TooSmall,
    /// The role's quota limit leaves no room.
    OverLimit,
    /// The free resources are kept for guarantees of other roles.
    Headroom,
    /// An offer filter of the framework blocks these resources until this time.
    Refused { until_ms: u64 },
    /// The framework declined these resources since the last tick. They can be offered again from the next
    /// tick on.
    JustDeclined { until_ms: u64 },
    /// Another framework comes first in order.
    Behind { framework: String, role: String },
    /// The agent waits for the next tick. Then the framework gets an offer.
    WaitsForTick { until_ms: u64 },
    /// The maximum number of offers per second is reached.
    Paced { until_ms: u64 },
    /// The framework is first in order and gets an offer in the next plan.
    InTurn,
}

fn text_of_some<T: fmt::Display, S: Serializer>(value: &Option<T>, serializer: S) -> Result<S::Ok, S::Error> {
    match value {
        Some(value) => serializer.collect_str(value),
        None => serializer.serialize_none(),
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::FrameworkUnknown => f.write_str("the framework is not known"),
            Self::FrameworkInactive => f.write_str("the framework is not connected"),
            Self::NoRole => f.write_str("the framework has no role"),
            Self::AgentUnknown => f.write_str("the agent is not known"),
            Self::NoAgents => f.write_str("the cluster has no agents"),
            Self::NoAgentLargeEnough { needed, largest } => write!(
                f,
                "no agent is large enough: the framework needs {needed} on one agent, and the largest has {largest}"
            ),
            Self::AgentInactive => f.write_str("the agent is not active; `mesarch get agents` shows its state"),
            Self::NotWhitelisted => f.write_str("the agent's host is not on the whitelist"),
            Self::JustArrived => f.write_str("the agent has new room, which is kept for waiting services for 2 s"),
            Self::Holds { resources } => write!(f, "the framework already holds {resources}"),
            Self::NothingFree => f.write_str("all resources of the agent are offered or in use"),
            Self::OfferedToOther { framework } => write!(
                f,
                "framework {framework} has an unanswered offer, which is rescinded when its timeout ends"
            ),
            Self::Gathering => f.write_str("room is held for the framework until enough tasks have ended"),
            Self::AwaitsGang => {
                f.write_str("a task fits here, but the gang waits until all its tasks have room and quota")
            }
            Self::HeldForOther { framework } => {
                write!(f, "room or quota is held for the waiting framework {framework}")
            }
            Self::Hoards => f.write_str(
                "the framework has let an offer expire; it comes last until it answers one",
            ),
            Self::Suppressed => f.write_str("the framework suppressed its offers"),
            Self::NeedsGpuCapability => {
                f.write_str("the agent has gpus and the framework lacks the capability GPU_RESOURCES")
            }
            Self::OtherRegion => f.write_str(
                "the agent is in another region and the framework lacks the capability REGION_AWARE",
            ),
            Self::AgentTooOld => f.write_str("the agent lacks a capability for the framework's roles"),
            Self::Constraint => f.write_str("the framework's offer constraints exclude the agent"),
            Self::UnusablePattern { pattern } => write!(
                f,
                "the framework's offer constraints exclude the agent: this version cannot compile the pattern {pattern:?}"
            ),
            Self::SparesBorrowers => {
                f.write_str("the agent runs preemptible tasks, so it is offered one second after the others")
            }
            Self::NothingForRole => f.write_str(
                "the free resources are reserved for other roles or need a capability that the framework lacks",
            ),
            Self::TooSmall => f.write_str("the free resources are below the minimum offer size"),
            Self::OverLimit => f.write_str("the role has reached its quota limit"),
            Self::Headroom => {
                f.write_str("the free resources are kept for the quota guarantees of other roles")
            }
            Self::Refused { until_ms } => {
                write!(f, "a filter of the framework blocks these resources until {until_ms} ms")
            }
            Self::JustDeclined { until_ms } => {
                write!(f, "the framework declined these resources; the next offer is at {until_ms} ms")
            }
            Self::Behind { framework, role } => {
                write!(f, "framework {framework} in role {role} comes first in order")
            }
            Self::WaitsForTick { until_ms } => write!(f, "the agent waits for the tick at {until_ms} ms"),
            Self::Paced { until_ms } => {
                write!(f, "the limit of offers per second is reached until {until_ms} ms")
            }
            Self::InTurn => {
                f.write_str("the framework is first in order and gets an offer in the next cycle")
            }
        }
    }
}

/// Formats a sentence such as `role web, agent S1: the framework suppressed its offers`.
impl fmt::Display for Why {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(role) = &self.role {
            write!(f, "role {role}")?;
        }
        let comma = if self.role.is_some() { ", " } else { "" };
        match (&self.agent, self.agents) {
            (Some(agent), 0 | 1) => write!(f, "{comma}agent {agent}: ")?,
            (Some(agent), more) => write!(f, "{comma}{more} agents such as {agent}: ")?,
            (None, _) if self.role.is_some() => f.write_str(": ")?,
            (None, _) => {}
        }
        self.reason.fmt(f)
    }
}

/// The inputs of an explanation.
pub(crate) struct Explainer<'a> {
    pub(crate) accounting: &'a mut Accounting,
    pub(crate) claims: &'a Claims,
    pub(crate) gangs: &'a Gangs,
    pub(crate) offers: &'a OutstandingOffers,
}

impl Explainer<'_> {
    /// Returns the reasons for each role of a framework, on one agent or on all.
    pub(crate) fn explain(
        &mut self,
        framework: &FrameworkId,
        agent: Option<&AgentId>,
        now: Millis,
    ) -> Vec<Why> {
        let about_all = |reason| vec![Why { role: None, agent: agent.cloned(), agents: 0, reason }];
        let view = self.accounting.clients.framework(framework);
        let Some(mut view) =
            view.and_then(|framework_ix| self.accounting.clients.frameworks[framework_ix].view.clone())
        else {
            return about_all(Reason::FrameworkUnknown);
        };
        if !view.active {
            return about_all(Reason::FrameworkInactive);
        }
        if view.roles.is_empty() {
            return about_all(Reason::NoRole);
        }

        self.accounting.now = self.accounting.now.max(now);

        let is_known = |agent_ix: &AgentIx| self.accounting.agents.slots[*agent_ix].view.is_some();
        let agent_ixs: Vec<AgentIx> = match agent {
            Some(id) => self.accounting.agents.find(id).filter(is_known).into_iter().collect(),
            None => {
                self.accounting.agents.slots.iter().map(|(agent_ix, _)| agent_ix).filter(is_known).collect()
            }
        };
        if agent_ixs.is_empty() {
            return about_all(if agent.is_some() { Reason::AgentUnknown } else { Reason::NoAgents });
        }

        // A role whose minimum offer fits no agent gets only this reason, and none for single agents.
        let mut reasons = Vec::new();
        if agent.is_none() {
            for role in view.roles.clone() {
                let Some(reason) = self.check_size(&view, &role, &agent_ixs) else { continue };
                view.roles.remove(&role);
                reasons.push(Why { role: Some(role), agent: None, agents: 0, reason });
            }
        }
        if !view.roles.is_empty() {
            let bookings = book_others(self.accounting, self.claims, framework);
            reasons.extend(self.explain_agents(&view, agent_ixs, now));
            end_bookings(self.accounting, bookings);
        }

        if self
            .accounting
            .clients
            .framework(framework)
            .is_some_and(|framework_ix| self.accounting.clients.hoards(framework_ix))
        {
            reasons.push(Why { role: None, agent: None, agents: 0, reason: Reason::Hoards });
        }
        reasons
    }

    /// Returns a reason if none of the agents could ever meet the framework's own minimum offer.
    fn check_size(&self, view: &FrameworkView, role: &Role, agent_ixs: &[AgentIx]) -> Option<Reason> {
        let alternatives = view.min_allocatable.get(role).filter(|alternatives| !alternatives.is_empty())?;

        // The message names the agent's total and the alternative that come closest to each other.
        let mut best_part = -1;
        let mut best_needed = String::new();
        let mut largest = String::new();
        for agent_ix in agent_ixs {
            let total = self.accounting.agents.slots[*agent_ix].total();
            let total = total.filter(|resource| resource.is_allocatable_to(role));
            for needed in alternatives {
                let total: Quantities =
                    needed.iter().map(|(name, _)| (name.clone(), total.size_of(name))).collect();
                if total.contains(needed) {
                    return None;
                }

                let part = smallest_part(&total, needed);
                if part > best_part {
                    let amounts = needed.iter().map(|(name, _)| format!("{name}:{}", total.get(name)));
                    best_part = part;
                    best_needed = needed.to_string();
                    largest = amounts.collect::<Vec<_>>().join(";");
                }
            }
        }

        Some(Reason::NoAgentLargeEnough { needed: best_needed, largest })
    }

    fn explain_agents(&mut self, view: &FrameworkView, agent_ixs: Vec<AgentIx>, now: Millis) -> Vec<Why> {
        let mut groups: BTreeMap<(Option<Role>, Reason), (u32, AgentId)> = BTreeMap::new();
        for agent_ix in agent_ixs {
            let id = self.accounting.agents.slots[agent_ix].id.clone();
            for reason in self.explain_agent(view, agent_ix, now) {
                let (count, lowest_id) = groups.entry(reason).or_insert_with(|| (0, id.clone()));
                *count += 1;
                if id < *lowest_id {
                    *lowest_id = id.clone();
                }
            }
        }

        groups
            .into_iter()
            .map(|((role, reason), (agents, agent))| Why { role, agent: Some(agent), agents, reason })
            .collect()
    }

    fn explain_agent(
        &mut self,
        view: &FrameworkView,
        agent_ix: AgentIx,
        now: Millis,
    ) -> Vec<(Option<Role>, Reason)> {
        let mut reasons = self.holdings(view, agent_ix);
        for role in view.roles.iter().filter(|role| view.wants(role)) {
            let Some(client) = self.accounting.clients.by_names(&view.id, role) else { continue };
            for holder in holders_before(self.accounting, self.claims, self.offers, client, agent_ix) {
                reasons.push((Some(role.clone()), Reason::OfferedToOther { framework: holder.to_string() }));
            }
        }

        // Update the agent as a plan does when it visits the agent.
        let interval = self.accounting.agents.interval;
        let agent = &mut self.accounting.agents.slots[agent_ix];
        agent.begin_interval(interval);
        agent.learn_renewals(&self.accounting.clients);
        let free_resources = agent.free(&mut self.accounting.kinds, &self.accounting.config.min_allocatable);

        if !agent.is_active() {
            reasons.push((None, Reason::AgentInactive));
        } else if !agent.is_whitelisted(self.accounting.whitelist.as_ref()) {
            reasons.push((None, Reason::NotWhitelisted));
        } else if self.accounting.agents.delayed.contains_key(&agent_ix) {
            reasons.push((None, Reason::JustArrived));
        } else if free_resources.resources.is_empty() {
            reasons.push((None, Reason::NothingFree));
        } else {
            let free_resources = self.accounting.without_set_aside(agent_ix, free_resources);
            for role in &view.roles {
                reasons.push((
                    Some(role.clone()),
                    self.explain_role(view, role, agent_ix, &free_resources, now),
                ));
            }
        }
        reasons
    }

    fn holdings(&self, view: &FrameworkView, agent_ix: AgentIx) -> Vec<(Option<Role>, Reason)> {
        let holders = &self.accounting.agents.slots[agent_ix].holders;
        let mut reasons = Vec::new();
        for role in &view.roles {
            if let Some(client) = self.accounting.clients.by_names(&view.id, role)
                && let Some(holder) = holders.iter().find(|holder| holder.client == client)
            {
                reasons.push((Some(role.clone()), Reason::Holds { resources: holder.held.to_string() }));
            }
            let client = self.accounting.clients.by_names(&view.id, role);
            let mut own = self.claims.held().filter(|claim| Some(claim.key.client) == client);
            if own.any(|claim| claim.places().contains(&self.accounting.agents.slots[agent_ix].id)) {
                reasons.push((Some(role.clone()), Reason::Gathering));
            }
        }
        reasons
    }

    fn explain_role(
        &self,
        view: &FrameworkView,
        role: &Role,
        agent_ix: AgentIx,
        free_resources: &FreeResources,
        now: Millis,
    ) -> Reason {
        if !view.wants(role) {
            return Reason::Suppressed;
        }
        let Some(client) = self.accounting.clients.by_names(&view.id, role) else {
            return Reason::FrameworkUnknown;
        };

        let next_tick = self.accounting.config.tick(self.accounting.config.round(now) + 1);
        match self.refusal(client, agent_ix, free_resources, now) {
            None if self.gangs.clients().has(client.0) => Reason::AwaitsGang,
            None => self.explain_order(client, agent_ix, free_resources, now, next_tick),
            Some(Refusal::Constraint) => self.explain_constraint(view, role),
            Some(refusal) => match self.hold_in_the_way(client, agent_ix, refusal) {
                Some(framework) => Reason::HeldForOther { framework: framework.to_string() },
                None => reason_of(refusal, next_tick),
            },
        }
    }

    /// Returns the reason why neither stage of a plan has an offer for the client.
    fn refusal(
        &self,
        client: ClientIx,
        agent_ix: AgentIx,
        free_resources: &FreeResources,
        now: Millis,
    ) -> Option<Refusal> {
        let eligibility = self.accounting.eligibility(agent_ix, now);
        let first = eligibility.in_any_stage(client, free_resources).err()?.refusal;
        if matches!(first, Refusal::Refused { .. } | Refusal::JustDeclined) {
            return Some(first);
        }
        let second = eligibility.offerable_to(client, free_resources).err()?.refusal;
        if second != Refusal::Headroom {
            return Some(second);
        }

        // The headroom includes the role's own guarantee, and also cuts offers that are too small anyway.
        let entry = self.accounting.clients.get(client);
        let own =
            self.accounting.clients.view_of(client).and_then(|view| view.min_allocatable.get(&entry.role));
        let is_enough =
            is_allocatable(&free_resources.resources, own.unwrap_or(&self.accounting.config.min_allocatable));
        let others_lack = self.accounting.quotas.unmet().any(|(quota, _)| Some(quota) != entry.quota);
        Some(if is_enough && others_lack { Refusal::Headroom } else { Refusal::TooSmall })
    }

    /// Returns the other framework whose hold contributes to a refusal.
    fn hold_in_the_way(&self, client: ClientIx, agent_ix: AgentIx, refusal: Refusal) -> Option<FrameworkId> {
        let agent = &self.accounting.agents.slots[agent_ix].id;
        let team = self.accounting.clients.get(client).role.top_level();
        let mut others = self.claims.held().filter(|claim| claim.key.client != client);
        let other = match refusal {
            Refusal::OverLimit => others.find(|claim| claim.team() == team)?,
            Refusal::NothingForRole | Refusal::TooSmall => {
                others.find(|claim| claim.places().contains(agent))?
            }
            _ => return None,
        };
        Some(other.framework.clone())
    }

    fn explain_constraint(&self, view: &FrameworkView, role: &Role) -> Reason {
        let mut patterns = self.accounting.patterns.borrow_mut();
        let constraints = view.constraints.get(role);
        match constraints.and_then(|constraints| constraints.unusable_pattern(&mut patterns)) {
            Some(pattern) => Reason::UnusablePattern { pattern: pattern.as_str().to_owned() },
            None => Reason::Constraint,
        }
    }

    /// Explains a missing offer that only depends on the order of clients or on the time.
    fn explain_order(
        &self,
        client: ClientIx,
        agent_ix: AgentIx,
        free_resources: &FreeResources,
        now: Millis,
        next_tick: Millis,
    ) -> Reason {
        let first = self.first_in_order(agent_ix, free_resources, now).filter(|first| *first != client);
        if let Some(other) = first {
            let framework = self.accounting.clients.get(other).framework;
            let role = &self.accounting.clients.get(other).role;
            let framework = self.accounting.clients.frameworks[framework].id.to_string();
            return Reason::Behind { framework, role: role.to_string() };
        }

        let ready = self.accounting.rate_limit.ready_at(now);
        if self.accounting.agents.waiting.has(agent_ix.0) && !self.accounting.agents.dirty.has(agent_ix.0) {
            Reason::WaitsForTick { until_ms: next_tick.0 }
        } else if ready > now {
            Reason::Paced { until_ms: ready.0 }
        } else {
            Reason::InTurn
        }
    }

    /// Returns the client that would get the next offer of the agent.
    fn first_in_order(
        &self,
        agent_ix: AgentIx,
        free_resources: &FreeResources,
        now: Millis,
    ) -> Option<ClientIx> {
        let mut cycle = AllocationCycle::new(now, 0, self.accounting.seed());
        cycle.guaranteed = guaranteed_roles(self.accounting);
        let remainder = AgentRemainder {
            agent_ix,
            free_resources: free_resources.clone(),
            is_untouched: false,
            given: Vec::new(),
        };
        let mut preferred =
            self.accounting.preferred(agent_ix).unwrap_or_else(|| self.accounting.clients.wanting.clone());
        preferred.subtract(self.gangs.clients());

        // Follow the stages of a plan: unmet guarantees, then all roles, then deferred clients.
        if let Some((client, _)) =
            pick_guaranteed(self.accounting, &remainder, Some(&preferred), self.gangs.clients(), &cycle)
        {
            return Some(client);
        }

        let eligibility = self.accounting.eligibility(agent_ix, now);
        let ranking = self.accounting.ranking_of(agent_ix, cycle.seed);
        let first =
            self.accounting.tree.first(self.accounting.tree.root(), &ranking, &mut |client: ClientIx| {
                let is_eligible =
                    preferred.has(client.0) && eligibility.offerable_to(client, free_resources).is_ok();
                if is_eligible { Some(client) } else { None }
            });
        if first.is_some() {
            return first;
        }

        self.accounting
            .deferred(agent_ix)
            .into_iter()
            .find(|client| eligibility.in_any_stage(*client, free_resources).is_ok())
    }
}

/// Returns how much of `needed` is in `total`, in millionths, for the resource of which the smallest part is
/// there.
fn smallest_part(total: &Quantities, needed: &Quantities) -> i128 {
    let needed = needed.iter().filter(|(_, amount)| amount.0 > 0);
    let parts = needed.map(|(name, amount)| i128::from(total.get(name).0) * 1_000_000 / i128::from(amount.0));
    parts.min().unwrap_or(i128::MAX)
}

fn reason_of(refusal: Refusal, next_tick: Millis) -> Reason {
    match refusal {
        Refusal::FrameworkUnknown => Reason::FrameworkUnknown,
        Refusal::NeedsGpuCapability => Reason::NeedsGpuCapability,
        Refusal::OtherRegion => Reason::OtherRegion,
        Refusal::AgentTooOld => Reason::AgentTooOld,
        Refusal::Constraint => Reason::Constraint,
        Refusal::SparesBorrowers => Reason::SparesBorrowers,
        Refusal::NothingForRole => Reason::NothingForRole,
        Refusal::TooSmall => Reason::TooSmall,
        Refusal::OverLimit => Reason::OverLimit,
        Refusal::Headroom => Reason::Headroom,
        Refusal::Refused { until } => Reason::Refused { until_ms: until.0 },
        Refusal::JustDeclined => Reason::JustDeclined { until_ms: next_tick.0 },
    }
}

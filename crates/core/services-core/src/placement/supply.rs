//! Tracks the free and offered resources during one decision, so that no two instances get the same ones, and
//! asks for the offers that are missing.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mesarch_state::{
    LEVEL_2, State,
    command::{OfferRequest, OfferRules, StepStack},
    model::{
        Agent,
        stack::{Port, Stack, Template, WaitReason},
    },
};
use mesarch_types::{AgentId, Constraint, Constraints, Predicate, Quantities, Resources, Selector};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::{
    agents::{
        filter::{Planned, is_usable},
        resources::{Allocation, Held, allocate, free_quota, free_resources, quota_of, usable},
    },
    context::{Pull, ServiceView, Target},
    orders::LAUNCHES_MAX,
    placement::{charge::Charge, demand::Demands, level_1},
    queue::waits_in_queue,
};

/// Maximum number of hosts in a request for offers. A stack that needs more asks for all.
const HOSTS_MAX: usize = 200;
/// Maximum number of different sizes in such a request. With more, the stack asks for offers of any size.
const SIZES_MAX: usize = 16;
/// Maximum number of offers that one step declines.
const DECLINES_MAX: usize = 1000;

/// The part of the cluster that the earlier choices of a decision have left.
#[derive(Clone)]
pub(crate) struct Supply<'a> {
    state: &'a State,
    stack: &'a Stack,
    /// The resources that are offered to the stack.
    offered: BTreeMap<&'a AgentId, Resources>,
    /// The free resources of the agents that were looked at, even if they are offered.
    free: BTreeMap<&'a AgentId, Resources>,
    /// The resources that the earlier choices take on agents with borrowers.
    claimed: BTreeMap<&'a AgentId, Resources>,
    free_quota: OnceCell<Quantities>,
    /// The part of `free_quota` that the earlier choices need.
    taken_quota: Quantities,
    pub(super) free_task_bytes: usize,
    pub(super) planned: Planned,
    /// The images that the chosen agents need.
    pub(crate) pulls: BTreeSet<Pull>,
    /// The fixed ports that the earlier choices have taken.
    fixed_ports: BTreeSet<(&'a AgentId, (u16, bool))>,
    /// The resources that slots expect in offers, with the hosts and sizes to ask for.
    wanted: Vec<(AgentId, Resources)>,
    hosts: BTreeSet<&'a Arc<str>>,
    takes_any_host: bool,
    sizes: Vec<Quantities>,
    pub(super) demands: Demands<'a>,
    /// Hash of the slots that wait and of their agents. If it changes, an offer that was declined may be
    /// useful.
    key: u64,
}

impl<'a> Supply<'a> {
    pub(crate) fn new(state: &'a State, stack: &'a Stack) -> Self {
        let mut offered = BTreeMap::<_, Resources>::new();
        let ids = state.framework(&stack.framework).into_iter().flat_map(|framework| &framework.offers);
        for offer in ids.filter_map(|id| state.offer(id)) {
            let sum = offered.entry(&offer.agent).or_default();
            *sum = sum.saturating_add(&usable(&offer.resources.without_allocation(), &stack.role));
        }

        Self {
            state,
            stack,
            offered,
            free: BTreeMap::new(),
            claimed: BTreeMap::new(),
            free_quota: OnceCell::new(),
            taken_quota: Quantities::default(),
            free_task_bytes: state.free_task_bytes(&stack.role),
            planned: Planned::new(),
            pulls: BTreeSet::new(),
            fixed_ports: BTreeSet::new(),
            wanted: Vec::new(),
            hosts: BTreeSet::new(),
            takes_any_host: false,
            sizes: Vec::new(),
            demands: Demands::default(),
            key: 0,
        }
    }

    pub(super) fn has_offer(&self, agent: &Agent) -> bool {
        self.offered.contains_key(&agent.id)
    }

    /// Returns true if an earlier choice has one of the fixed ports on this agent.
    pub(super) fn has_chosen_port(&self, agent: &'a Agent, template: &Template) -> bool {
        template
            .ports
            .iter()
            .filter_map(Port::fixed)
            .any(|port| self.fixed_ports.contains(&(&agent.id, port)))
    }

    pub(super) fn choose_ports(&mut self, agent: &'a Agent, template: &Template) {
        self.fixed_ports.extend(template.ports.iter().filter_map(Port::fixed).map(|port| (&agent.id, port)));
    }

    /// Each attempt gets other dynamic ports, because a program outside of the cluster may use one.
    fn port_seed(&self, agent: &Agent) -> u64 {
        xxh3_64_with_seed(agent.id.as_str().as_bytes(), self.stack.version.0)
    }

    fn free(&mut self, agent: &'a Agent) -> &mut Resources {
        self.free.entry(&agent.id).or_insert_with(|| free_resources(agent, &self.stack.role))
    }

    /// Fits an instance into what its slot holds and what is free on an agent.
    pub(super) fn fit(
        &mut self,
        agent: &'a Agent,
        template: &Template,
        held: &Held,
        charge: &Charge,
    ) -> Result<Allocation, WaitReason> {
        let allocation = allocate(self.port_seed(agent), agent, template, held, self.free(agent))?;
        if self.has_quota_for(&allocation.lacking, charge) { Ok(allocation) } else { Err(WaitReason::Quota) }
    }

    fn has_quota_for(&self, lacking: &Resources, charge: &Charge) -> bool {
        needed_quota(lacking, charge).iter().all(|(name, amount)| {
            let free = self.free_quota.get_or_init(|| free_quota(self.state, &self.stack.role));
            free.get_exact(name).is_none_or(|free| amount <= free.saturating_sub(self.taken_quota.get(name)))
        })
    }

    /// Returns true if an instance and the earlier choices fit on an agent only without some borrower.
    pub(super) fn preempts(
        &mut self,
        agent: &'a Agent,
        template: &Template,
        held: &Held,
        charge: &Charge,
    ) -> bool {
        if self.stack.role.is_preemptible() {
            return false;
        }
        let Ok(allocation) = self.fit(agent, template, held, charge) else { return false };

        let claimed = self.claimed.get(&agent.id).cloned().unwrap_or_default();
        !self.state.victims_of(agent, &claimed.saturating_add(&allocation.lacking)).is_empty()
    }

    /// Like [`Self::fit`] with only the offered resources, which it takes.
    pub(super) fn take(
        &mut self,
        agent: &'a Agent,
        template: &Template,
        held: &Held,
        charge: &Charge,
    ) -> Option<Allocation> {
        let offered = self.offered.get(&agent.id).cloned().unwrap_or_default();
        let allocation = allocate(self.port_seed(agent), agent, template, held, &offered).ok()?;
        // An offer for an owed slot may exceed the limit.
        if !self.has_quota_for(&allocation.lacking, charge) {
            return None;
        }

        self.offered
            .entry(&agent.id)
            .and_modify(|offered| *offered = offered.saturating_sub(&allocation.lacking));
        self.set_aside(agent, &allocation.lacking, charge);
        Some(allocation)
    }

    /// Keeps resources for a slot that waits for their offer.
    pub(super) fn expect(&mut self, agent: &'a Agent, lacking: Resources, charge: &Charge) {
        self.set_aside(agent, &lacking, charge);
        self.wanted.push((agent.id.clone(), lacking));
    }

    fn set_aside(&mut self, agent: &'a Agent, resources: &Resources, charge: &Charge) {
        self.taken_quota = self.taken_quota.saturating_add(&needed_quota(resources, charge));
        let free = self.free(agent);
        *free = free.saturating_sub(resources);

        if agent.has_borrowers() {
            let claimed = self.claimed.entry(&agent.id).or_default();
            *claimed = claimed.saturating_add(resources);
        }
    }

    /// Asks for offers of these agents for a slot. A slot without room declines them, and so must ask again
    /// when it has some.
    pub(super) fn ask(
        &mut self,
        service: &str,
        target: Target<'_>,
        size: Quantities,
        agents: &[&'a Agent],
        has_room: bool,
    ) {
        let slot = format!("{service} {:?} {:?} {has_room}", target.id, target.spec.template.fingerprint);
        let seed = xxh3_64(slot.as_bytes());
        for agent in agents {
            // A sum does not depend on the ranking, which changes with the tasks of other frameworks.
            self.key = self.key.wrapping_add(xxh3_64_with_seed(agent.id.as_str().as_bytes(), seed));
            if self.hosts.len() <= HOSTS_MAX {
                self.hosts.insert(&agent.spec.hostname);
            }
        }

        if !self.sizes.contains(&size) {
            self.sizes.push(size);
        }
    }

    /// Names no hosts if a job in the queue has asked for all of them. The allocator then gives a new agent
    /// to the first job in its order, and not to the first one that polls.
    pub(super) fn include_new_agents(&mut self, view: &ServiceView<'_>, asked: &[&Agent]) {
        if self.takes_any_host || !waits_in_queue(view) || !view.spec.placement.constraints.is_empty() {
            return;
        }

        let usable = self.state.agents().filter(|agent| is_usable(view, agent));
        if usable.take(asked.len() + 1).count() == asked.len() {
            self.takes_any_host = true;
            // An unsuitable new agent changes nothing else in the key.
            self.key = self.key.wrapping_add(1);
        }
    }

    /// Declines the offers that the step does not use, and asks for the missing ones. Returns the resources
    /// that slots expect.
    pub(crate) fn answer_offers(mut self, step: &mut StepStack) -> Vec<(AgentId, Resources)> {
        let framework = &self.stack.framework;
        step.inverse_offers =
            self.state.inverse_offers_of(framework).into_iter().map(|(_, offer)| offer.id).collect();

        let places = step.places.iter().flat_map(|change| &change.place).map(|place| &place.agent);
        let used: BTreeSet<_> = step.launches.iter().map(|launch| &launch.agent).chain(places).collect();
        // A full step keeps the offers for the next one.
        if step.launches.len() < LAUNCHES_MAX {
            let ids = self.state.framework(framework).into_iter().flat_map(|framework| &framework.offers);
            let unused =
                ids.filter(|id| self.state.offer(id).is_some_and(|offer| !used.contains(&offer.agent)));
            step.declines = unused.take(DECLINES_MAX).cloned().collect();
        }

        let needs_offers = !self.hosts.is_empty();
        let (mut of_job, mut of_services) = std::mem::take(&mut self.demands).finish();
        if self.state.level() < LEVEL_2 {
            of_job = level_1::only_demand(of_job, std::mem::take(&mut of_services));
        }

        // A gang declines the rest of its offers if one is missing, and then needs the same ones again.
        let has_gang_declined =
            !step.declines.is_empty() && of_job.as_ref().is_some_and(|slot| slot.demand.is_gang());
        let declared = self.state.framework(framework).into_iter().flat_map(|framework| framework.demands());
        let is_new_demand = self.stack.demand != Some(self.key)
            || has_gang_declined
            || !declared.eq(of_services.iter().chain(&of_job))
            || !used.is_empty();
        step.offers = if needs_offers && is_new_demand {
            let of_services = if of_services.is_empty() { None } else { Some(of_services) };
            Some(OfferRequest::Revive(self.key, self.rules(), of_job.map(Box::new), of_services))
        } else if !needs_offers && self.stack.demand.is_some() {
            Some(OfferRequest::Suppress)
        } else {
            None
        };
        self.wanted
    }

    fn rules(&self) -> OfferRules {
        let role = &self.stack.role;
        let mut rules = OfferRules::default();

        let takes_any_size = self.sizes.len() > SIZES_MAX || self.sizes.iter().any(Quantities::is_empty);
        rules
            .min_allocatable
            .insert(role.clone(), if takes_any_size { Vec::new() } else { self.sizes.clone() });
        if self.hosts.len() <= HOSTS_MAX && !self.takes_any_host {
            let groups = self.hosts.iter().map(|host| {
                let predicate = Predicate::TextEquals(Arc::clone(host));
                vec![Constraint { selector: Selector::Hostname, predicate }]
            });
            rules.constraints.insert(role.clone(), Constraints::stored(groups.collect()));
        }
        rules
    }
}

/// The quota that an instance needs for the resources that its slot lacks. It has no zeros.
fn needed_quota(lacking: &Resources, charge: &Charge) -> Quantities {
    Quantities::min(&quota_of(lacking), &charge.needed).without_zeros()
}

//! The resources that are free or offered during one decision, and the offers that the stack still needs.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mesarch_state::{
    State,
    command::{InstanceLaunch, OfferRules},
    model::{
        Agent, Offer,
        stack::{SlotId, Stack, Template, WaitReason},
    },
};
use mesarch_types::{
    AgentId, Constraint, Constraints, Epoch, OfferId, PatternCache, Predicate, Quantities, Ranges, Resource,
    Resources, Role, Selector, Value,
};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::LAUNCHES_MAX;

/// Maximum number of hosts in a request for offers. A stack that needs more asks for all.
const HOSTS_MAX: usize = 200;
/// Maximum number of different sizes in such a request. With more, the stack asks for offers of any size.
const SIZES_MAX: usize = 16;
/// Maximum number of offers that one step declines.
const DECLINES_MAX: usize = 1000;

/// The resources of one instance.
pub(super) struct Allocation {
    pub(super) resources: Resources,
    /// In the order of the template.
    pub(super) ports: Vec<u16>,
}

/// The resources that an instance releases at its end. The default is for a successor that cannot wait for that.
#[derive(Default)]
pub(crate) struct Release<'a> {
    pub(crate) agent: Option<&'a AgentId>,
    pub(crate) resources: Resources,
}

/// The resources and the quota that an instance needs on an agent, besides those that its predecessor releases.
pub(crate) struct Room<'a> {
    pub(crate) agent: &'a Agent,
    resources: Resources,
    quota: Quantities,
    /// True if the predecessor still runs on this agent.
    is_occupied: bool,
}

/// The cluster as all services of one decision see it.
pub(crate) struct Cluster<'a> {
    state: &'a State,
    role: &'a Role,
    version: Epoch,
    offers: Vec<&'a Offer>,
    /// The offered resources that no launch has taken.
    offered: BTreeMap<&'a AgentId, Resources>,
    /// Cache of the resources that neither tasks nor the choices of this decision use.
    unused: BTreeMap<&'a AgentId, Resources>,
    quota_used: OnceCell<Quantities>,
    /// The quota that the choices of this decision need besides `quota_used`.
    quota_chosen: Quantities,
    /// The room that slots without an instance in service keep, by service and slot. It counts as used.
    claims: BTreeMap<&'a str, BTreeMap<SlotId, Room<'a>>>,
    /// The quota that slots keep from further replicas while their claimed agent cannot take an instance.
    quota_kept: Quantities,
    /// The part of each agent's reservations that these slots count on.
    reservations_kept: BTreeMap<&'a AgentId, Quantities>,
    free_task_bytes: usize,
    pub(super) patterns: PatternCache,
    /// The agents that this decision has chosen for volumes.
    pub(super) new_pins: BTreeMap<&'a str, &'a AgentId>,
    wanted: Vec<(AgentId, Resources)>,
    hosts: BTreeSet<&'a Arc<str>>,
    sizes: Vec<Quantities>,
    /// Hash of the slots that wait and of their agents. If it changes, an offer that was declined may be useful.
    key: u64,
}

impl<'a> Cluster<'a> {
    pub(crate) fn new(state: &'a State, stack: &'a Stack) -> Self {
        let ids = state.framework(&stack.framework).into_iter().flat_map(|framework| &framework.offers);
        let offers: Vec<_> = ids.filter_map(|id| state.offer(id)).collect();
        let mut offered = BTreeMap::<_, Resources>::new();
        for offer in &offers {
            let sum = offered.entry(&offer.agent).or_default();
            *sum = sum.saturating_add(&usable(&offer.resources.without_allocation(), &stack.role));
        }
        Self {
            state,
            role: &stack.role,
            version: stack.version,
            offers,
            offered,
            unused: BTreeMap::new(),
            quota_used: OnceCell::new(),
            quota_chosen: Quantities::default(),
            claims: BTreeMap::new(),
            quota_kept: Quantities::default(),
            reservations_kept: BTreeMap::new(),
            free_task_bytes: state.free_task_bytes(&stack.role),
            patterns: PatternCache::default(),
            new_pins: BTreeMap::new(),
            wanted: Vec::new(),
            hosts: BTreeSet::new(),
            sizes: Vec::new(),
            key: 0,
        }
    }

    pub(super) fn has_offer(&self, agent: &Agent) -> bool {
        self.offered.contains_key(&agent.id)
    }

    /// Returns false if the team's share of memory has no room for a task of this size.
    pub(super) fn reserve_task_bytes(&mut self, bytes: usize) -> bool {
        self.free_task_bytes.checked_sub(bytes).map(|rest| self.free_task_bytes = rest).is_some()
    }

    /// Each attempt gets other dynamic ports, because a program outside of the cluster may use one.
    fn port_seed(&self, agent: &Agent) -> u64 {
        xxh3_64_with_seed(agent.id.as_str().as_bytes(), self.version.0)
    }

    fn unused(&mut self, agent: &'a Agent) -> &mut Resources {
        let all = || Resources::sum(agent.ledger.offered().values().chain([agent.available()]));
        self.unused.entry(&agent.id).or_insert_with(|| usable(&all(), self.role))
    }

    /// Returns the room for an instance among the unused resources of an agent, even if they are offered to others.
    pub(crate) fn room_on(
        &mut self,
        agent: &'a Agent,
        template: &Template,
        release: &Release<'_>,
    ) -> Result<Room<'a>, WaitReason> {
        let (is_occupied, nothing) = (release.agent == Some(&agent.id), Resources::default());
        let released = if is_occupied { &release.resources } else { &nothing };
        let resources =
            allocate(self.port_seed(agent), &self.unused(agent).saturating_add(released), template)?
                .resources;
        let (needed, freed) = (quota_of(&resources), quota_of(&release.resources));
        if self.exceeds_quota(&needed, &freed) {
            return Err(WaitReason::Quota);
        }
        Ok(Room {
            agent,
            resources: resources.saturating_sub(released),
            quota: needed.saturating_sub(&freed),
            is_occupied,
        })
    }

    /// Returns the room on the first agent that has some.
    pub(super) fn first_room(
        &mut self,
        agents: &[&'a Agent],
        template: &Template,
        release: &Release<'_>,
    ) -> Result<Room<'a>, WaitReason> {
        let mut nearest = WaitReason::Resources;
        for agent in agents {
            match self.room_on(agent, template, release) {
                Ok(room) => return Ok(room),
                Err(reason) => nearest = nearest.max(reason),
            }
        }
        Err(nearest)
    }

    /// Checks that an instance would fit on one of these agents if that had no tasks.
    pub(crate) fn check_size(&self, agents: &[&Agent], template: &Template) -> Result<(), WaitReason> {
        let mut results =
            agents.iter().map(|agent| allocate(0, &usable(&agent.total(), self.role), template).map(drop));
        let first = results.next().unwrap_or(Err(WaitReason::NoAgent));
        first.or_else(|reason| results.find(Result::is_ok).unwrap_or(Err(reason)))
    }

    /// Returns true if an agent is large enough for an instance, and has its fixed ports free or among `released`.
    pub(crate) fn has_ports_for(&mut self, agent: &'a Agent, template: &Template, released: &[u16]) -> bool {
        let mut needed =
            template.ports.iter().filter_map(|port| port.host).filter(|port| !released.contains(port));
        needed.all(|port| find_port(self.unused(agent), Some(port), 0).is_some())
            && self.check_size(&[agent], template).is_ok()
    }

    /// Takes the resources of an instance out of the offers of an agent, unless other slots have claimed them.
    pub(super) fn take_offered(&mut self, agent: &'a Agent, template: &Template) -> Option<Allocation> {
        let allocation = allocate(self.port_seed(agent), self.offered.get(&agent.id)?, template).ok()?;
        self.room_on(agent, template, &Release::default()).ok()?;
        let offered = self.offered.get_mut(&agent.id)?;
        *offered = offered.saturating_sub(&allocation.resources);
        self.use_up(agent, &allocation.resources, &quota_of(&allocation.resources));
        Some(allocation)
    }

    /// Sets room aside for an instance that waits for its offer.
    pub(super) fn expect(&mut self, room: Room<'a>) {
        self.use_up(room.agent, &room.resources, &room.quota);
        self.wanted.push((room.agent.id.clone(), room.resources));
    }

    /// Keeps room from all other slots.
    pub(crate) fn claim(&mut self, service: &'a str, slot: SlotId, room: Room<'a>) {
        self.use_up(room.agent, &room.resources, &room.quota);
        self.claims.entry(service).or_default().insert(slot, room);
    }

    /// Makes the room that a slot has claimed available again, and returns it.
    pub(super) fn unclaim(&mut self, service: &str, slot: SlotId) -> Option<Room<'a>> {
        let room = self.claims.get_mut(service)?.remove(&slot)?;
        let unused = self.unused(room.agent);
        *unused = unused.saturating_add(&room.resources);
        self.quota_chosen = self.quota_chosen.saturating_sub(&room.quota);
        Some(room)
    }

    pub(super) fn has_claim(&self, service: &str, slot: SlotId) -> bool {
        self.claims.get(service).is_some_and(|claims| claims.contains_key(&slot))
    }

    /// The number of instances of a service that claims will add to each agent.
    pub(crate) fn claims_per_agent(&self, service: &str) -> BTreeMap<&'a AgentId, u32> {
        let mut counts = BTreeMap::new();
        for room in self.claims.get(service).into_iter().flat_map(BTreeMap::values) {
            *counts.entry(&room.agent.id).or_default() += u32::from(!room.is_occupied);
        }
        counts
    }

    /// Keeps the quota of an instance from further replicas. A reservation on its agent counts against the quota already.
    pub(crate) fn keep_quota(
        &mut self,
        agent: Option<&'a Agent>,
        template: &Template,
        release: &Release<'_>,
    ) {
        let Some(quota) = self.state.quota(&Role::from(self.role.top_level())) else { return };
        let limit_of = |name: &str| quota.limits().get_exact(name);
        if template.resources.iter().any(|(name, amount)| limit_of(name).is_some_and(|limit| amount > limit))
        {
            return;
        }
        let mut needed = template.resources.saturating_sub(&release.resources.quantities());
        if let Some(agent) = agent {
            let reserved =
                self.unused(agent).filter(|resource| resource.reserved_role().is_some()).quantities();
            let counted = self.reservations_kept.entry(&agent.id).or_default();
            let rest = needed.saturating_sub(&reserved.saturating_sub(counted));
            *counted = counted.saturating_add(&needed.saturating_sub(&rest));
            needed = rest;
        }
        self.quota_kept = self.quota_kept.saturating_add(&needed);
    }

    /// Returns true if an instance in this room would take quota that other slots keep.
    pub(super) fn takes_kept_quota(&self, room: &Room<'_>) -> bool {
        let kept = room.quota.iter().map(|(name, _)| name).any(|name| self.quota_kept.get(name).0 > 0);
        kept && self.exceeds_quota(&room.quota.saturating_add(&self.quota_kept), &Quantities::default())
    }

    fn use_up(&mut self, agent: &'a Agent, resources: &Resources, quota: &Quantities) {
        let unused = self.unused(agent);
        *unused = unused.saturating_sub(resources);
        self.quota_chosen = self.quota_chosen.saturating_add(quota);
    }

    /// Returns true if the team's tasks and reservations and the choices so far, except `freed`, leave less quota than `needed`.
    fn exceeds_quota(&self, needed: &Quantities, freed: &Quantities) -> bool {
        let team = Role::from(self.role.top_level());
        let Some((quota, consumed)) = self.state.quota(&team).zip(self.state.consumed(&team)) else {
            return false;
        };
        let used = self.quota_used.get_or_init(|| {
            let offers = self.state.offers().filter(|offer| offer.role.top_level() == team.as_str());
            offers.fold(consumed.clone(), |used, offer| used.saturating_sub(&quota_of(&offer.resources)))
        });
        let total = used.saturating_add(&self.quota_chosen).saturating_sub(freed).saturating_add(needed);
        needed
            .iter()
            .any(|(name, _)| quota.limits().get_exact(name).is_some_and(|limit| total.get(name) > limit))
    }

    /// Asks for offers of these agents for a slot. A slot without room declines them, and so must ask again when it has some.
    pub(super) fn ask(
        &mut self,
        service: &str,
        slot: SlotId,
        template: &Template,
        agents: &[&'a Agent],
        has_room: bool,
    ) {
        let seed = xxh3_64(format!("{service} {slot:?} {:?} {has_room}", template.fingerprint).as_bytes());
        for agent in agents {
            // A sum does not depend on the ranking, which changes with the tasks of other frameworks.
            self.key = self.key.wrapping_add(xxh3_64_with_seed(agent.id.as_str().as_bytes(), seed));
            if self.hosts.len() <= HOSTS_MAX {
                self.hosts.insert(&agent.spec.hostname);
            }
        }
        if !self.sizes.contains(&template.resources) {
            self.sizes.push(template.resources.clone());
        }
    }

    /// The key and the rules of the request for offers; `None` if no slot needs any.
    pub(crate) fn demand(&self) -> Option<(u64, OfferRules)> {
        if self.hosts.is_empty() {
            return None;
        }
        let mut rules = OfferRules::default();
        let sizes = if self.sizes.len() <= SIZES_MAX { self.sizes.clone() } else { Vec::new() };
        rules.min_allocatable.insert(self.role.clone(), sizes);
        if self.hosts.len() <= HOSTS_MAX {
            let group = |host: &&Arc<str>| {
                vec![Constraint {
                    selector: Selector::Hostname,
                    predicate: Predicate::TextEquals(Arc::clone(host)),
                }]
            };
            rules
                .constraints
                .insert(self.role.clone(), Constraints::stored(self.hosts.iter().map(group).collect()));
        }
        Some((self.key, rules))
    }

    /// The offers to decline. A full step keeps them for the next one.
    pub(crate) fn unused_offers(&self, launches: &[InstanceLaunch]) -> Vec<OfferId> {
        let used: BTreeSet<_> = launches.iter().map(|launch| &launch.agent).collect();
        let unused =
            self.offers.iter().filter(|offer| launches.len() < LAUNCHES_MAX && !used.contains(&offer.agent));
        unused.take(DECLINES_MAX).map(|offer| offer.id.clone()).collect()
    }

    pub(crate) fn into_wanted(self) -> Vec<(AgentId, Resources)> {
        self.wanted
    }
}

/// The quota that a task with these resources uses. Reservations count against the quota with or without a task.
fn quota_of(resources: &Resources) -> Quantities {
    resources.filter(Resource::counts_in_quota).quantities()
}

/// Instances use neither revocable resources nor the volumes and disks of other frameworks.
fn usable(resources: &Resources, role: &Role) -> Resources {
    resources
        .filter(|resource| resource.is_allocatable_to(role) && !resource.revocable && resource.disk.is_none())
}

/// Chooses the resources of one instance. Reserved ones come first, because they count against the quota anyway.
fn allocate(seed: u64, pool: &Resources, template: &Template) -> Result<Allocation, WaitReason> {
    let reserved = pool.filter(|resource| resource.reserved_role().is_some()).shrink_to(&template.resources);
    let rest = pool.unreserved().shrink_to(&template.resources.saturating_sub(&reserved.quantities()));
    let mut resources = reserved.saturating_add(&rest);
    if !resources.quantities().contains(&template.resources) {
        return Err(WaitReason::Resources);
    }
    let mut ports = vec![0; template.ports.len()];
    let mut wanted: Vec<_> = template.ports.iter().enumerate().collect();
    // A dynamic port must not take a fixed one.
    wanted.sort_by_key(|(_, port)| port.host.is_none());
    for (index, port) in wanted {
        // TCP and UDP share one resource.
        if let Some(number) = port.host.filter(|number| ports.contains(number)) {
            ports[index] = number;
            continue;
        }
        let (number, resource) =
            find_port(&pool.saturating_sub(&resources), port.host, seed).ok_or(WaitReason::Ports)?;
        (ports[index], resources) = (number, resources.saturating_add(&resource));
    }
    Ok(Allocation { resources, ports })
}

/// Finds the `wanted` port, or else one in the upper half of the free ones. Low ports stay free for the services that name them.
fn find_port(pool: &Resources, wanted: Option<u16>, seed: u64) -> Option<(u16, Resources)> {
    let invalid = Ranges::new([(0, 0), (u64::from(u16::MAX) + 1, u64::MAX)])?;
    pool.iter().filter(|resource| &*resource.name == "ports").find_map(|resource| {
        let Value::Ranges(ranges) = &resource.value else { return None };
        let free = ranges.difference(&invalid);
        let any = || {
            let position = seed.checked_rem(free.count().div_ceil(2))?;
            free.iter().flat_map(|range| range.begin..=range.end).nth_back(position as usize)
        };
        let number = wanted.map(u64::from).or_else(any).filter(|number| free.contains_number(*number))?;
        let value = Ranges::new([(number, number)])?.into();
        Some((number.try_into().ok()?, Resources::new([Resource { value, ..resource.clone() }]).ok()?))
    })
}

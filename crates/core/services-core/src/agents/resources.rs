//! Calculates whether the resources and ports of an agent are enough for an instance.

use mesarch_state::{
    State,
    model::{
        Agent,
        stack::{Template, WaitReason},
    },
};
use mesarch_types::{Quantities, Ranges, Resource, Resources, Role, Value};

use crate::context::{ServiceView, Target};

/// The resources that a slot has on an agent for its next instance.
#[derive(Default)]
pub(crate) struct Held {
    pub(crate) resources: Resources,
    /// The ports among them that the instance may get as dynamic ones.
    pub(crate) dynamic_ports: Resources,
}

/// The resources of one instance.
pub(crate) struct Allocation {
    pub(crate) resources: Resources,
    /// In the order of the template.
    pub(crate) ports: Vec<u16>,
    /// The part of `resources` that the slot does not hold yet.
    pub(crate) lacking: Resources,
}

/// The resources of an agent that no task and no slot holds. For a regular role, borrowers hold nothing.
pub(crate) fn free_resources(agent: &Agent, role: &Role) -> Resources {
    if role.is_preemptible() {
        return usable(&agent.room_for_borrowers(), role);
    }

    usable(&Resources::sum(agent.ledger.offered().values().chain([agent.available()])), role)
}

/// The resources that a role could get of an empty agent.
pub(crate) fn total_resources(agent: &Agent, role: &Role) -> Resources {
    if role.is_preemptible() { usable(&agent.lendable(), role) } else { usable(&agent.total(), role) }
}

/// The rest of each limit of a role's quota. Offers do not count, because they end soon.
pub(crate) fn free_quota(state: &State, role: &Role) -> Quantities {
    if role.is_preemptible() {
        return Quantities::default();
    }

    let team = Role::from(role.top_level());
    let mut free = Quantities::default();
    let Some((quota, consumed)) = state.quota(&team).zip(state.consumed(team.as_str())) else { return free };

    let offers = state.offers().filter(|offer| offer.role.top_level() == team.as_str());
    let used = offers.fold(consumed, |used, offer| used.saturating_sub(&quota_of(&offer.resources)));
    let rest = quota.limits().saturating_sub(&used);
    for (name, _) in quota.limits().iter() {
        free.set(name.clone(), rest.get(name));
    }
    free
}

/// Returns true if an agent is large enough for the next instance of a slot, and nothing else has its fixed
/// ports.
pub(crate) fn could_fit(view: &ServiceView<'_>, target: Target<'_>, agent: &Agent) -> bool {
    let stack = view.context.stack;
    let vacant =
        view.context.state.vacant_resources(stack, view.name, target.id, agent).cloned().unwrap_or_default();
    let free = free_resources(agent, &stack.role).saturating_add(&vacant);
    lacking_port(view, target, agent, &free).is_none() && is_large_enough(view, target, agent)
}

/// Returns true if the next instance of a slot would fit on an agent that runs nothing else.
pub(crate) fn is_large_enough(view: &ServiceView<'_>, target: Target<'_>, agent: &Agent) -> bool {
    let stack = view.context.stack;
    let template = &target.spec.template;
    let total = total_resources(agent, &stack.role);
    allocate(0, agent, template, &Held::default(), &total).is_ok()
}

/// Returns a fixed port that the agent itself or another slot has.
pub(crate) fn taken_port(view: &ServiceView<'_>, target: Target<'_>, agent: &Agent) -> Option<u16> {
    let context = view.context;
    // Two slots that are both between instances must not wait for each other.
    let is_newcomer = context.state.vacant_resources(context.stack, view.name, target.id, agent).is_none();
    context.state.taken_port(context.stack, (view.name, target.id), &target.spec.template, agent, is_newcomer)
}

/// Returns a fixed port that is taken, or that the agent offers and `free` lacks.
pub(crate) fn lacking_port(
    view: &ServiceView<'_>,
    target: Target<'_>,
    agent: &Agent,
    free: &Resources,
) -> Option<u16> {
    let mut fixed = target.spec.template.ports.iter().filter_map(|port| port.host);
    let lacking = fixed.find(|port| is_offered(agent, *port) && find_port(free, Some(*port), 0).is_none());
    lacking.or_else(|| taken_port(view, target, agent))
}

/// Returns true if frameworks could get the port, so that an instance must take it as a resource.
fn is_offered(agent: &Agent, port: u16) -> bool {
    find_port(&agent.spec.total, Some(port), 0).is_some()
}

/// The quota that a task with these resources uses. Reservations count against the quota with or without a
/// task.
pub(crate) fn quota_of(resources: &Resources) -> Quantities {
    resources.filter(Resource::counts_in_quota).quantities()
}

/// Instances use neither revocable resources nor the volumes and disks of other frameworks.
pub(crate) fn usable(resources: &Resources, role: &Role) -> Resources {
    resources
        .filter(|resource| resource.is_allocatable_to(role) && !resource.revocable && resource.disk.is_none())
}

/// Chooses the resources of one instance. Held ones come first, and then reserved ones, because they count
/// against the quota anyway.
pub(crate) fn allocate(
    seed: u64,
    agent: &Agent,
    template: &Template,
    held: &Held,
    free: &Resources,
) -> Result<Allocation, WaitReason> {
    let mut resources = Resources::default();
    for pool in
        [&held.resources, &free.filter(|resource| resource.reserved_role().is_some()), &free.unreserved()]
    {
        let missing = template.resources.saturating_sub(&resources.quantities());
        resources = resources.saturating_add(&pool.shrink_to(&missing));
    }
    if !resources.quantities().contains(&template.resources) {
        return Err(WaitReason::Resources);
    }

    let mut wanted: Vec<_> = template.agent_ports().enumerate().collect();
    let mut ports = vec![0; wanted.len()];
    // A dynamic port must not take a fixed one.
    wanted.sort_by_key(|(_, port)| port.host.is_none());
    for (index, port) in wanted {
        // TCP and UDP share one resource.
        if let Some(number) = port.host
            && (!is_offered(agent, number) || ports.contains(&number))
        {
            ports[index] = number;
            continue;
        }

        let own = if port.host.is_some() { &held.resources } else { &held.dynamic_ports };
        let find = |pool: &Resources, seed| find_port(&pool.saturating_sub(&resources), port.host, seed);
        let (number, resource) = find(own, 0)
            .or_else(|| find(&without_borrowed(agent, free), seed))
            .or_else(|| find(free, seed))
            .ok_or(WaitReason::Ports)?;
        ports[index] = number;
        resources = resources.saturating_add(&resource);
    }

    Ok(Allocation { lacking: resources.saturating_sub(&held.resources), resources, ports })
}

/// The part of `free` that no borrower uses.
fn without_borrowed(agent: &Agent, free: &Resources) -> Resources {
    agent.borrowed.used().values().fold(free.clone(), |rest, used| rest.saturating_sub(used))
}

/// Finds the `wanted` port, or else one in the upper half of the free ones. Low ports stay free for the
/// services that name them.
pub(crate) fn find_port(pool: &Resources, wanted: Option<u16>, seed: u64) -> Option<(u16, Resources)> {
    let invalid = Ranges::new([(0, 0), (u64::from(u16::MAX) + 1, u64::MAX)])?;
    pool.iter().filter(|resource| &*resource.name == "ports").find_map(|resource| {
        let Value::Ranges(ranges) = &resource.value else { return None };
        let free = ranges.difference(&invalid);
        let number = match wanted {
            Some(port) => u64::from(port),
            None => {
                let position = seed.checked_rem(free.count().div_ceil(2))?;
                free.iter().flat_map(|range| range.begin..=range.end).nth_back(position as usize)?
            }
        };
        if !free.contains_number(number) {
            return None;
        }

        let value = Ranges::new([(number, number)])?.into();
        Some((number.try_into().ok()?, Resources::new([Resource { value, ..resource.clone() }]).ok()?))
    })
}

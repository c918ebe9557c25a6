//! Finds the agents that can take an instance.
//!
//! The filters apply in this order: data, availability, constraints, conditions, and the limit per agent. The
//! first one that leaves no agent gives the slot its [`WaitReason`]. Resources, ports and quota are last, in
//! `placement/supply.rs`.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use mesarch_fault_injection::{Fault, on};
use mesarch_state::model::{
    Agent,
    stack::{Instance, Location, Place, ServiceSpec, StopReason, VolumeUse, WaitReason},
};
use mesarch_types::{
    AgentId, Attribute, AttributeValue, Constraint, Millis, PatternCache, WallMillis, data::VolumeId,
};

use crate::{
    agents::{conditions, resources::could_fit},
    context::{Member, ServiceView, Target},
    data, level_1,
    replacement::is_in_restart_delay,
};

/// Time before a maintenance window from which instances leave its machines.
const MAINTENANCE_LEAD: Millis = Millis::from_secs(600);

/// The agents that this decision has chosen for new volumes.
pub(crate) type Planned = BTreeMap<VolumeId, Location>;

/// Keeps the agents that pass a test. Fails with `reason` if none does.
pub(crate) fn narrow<'a>(
    mut agents: Vec<&'a Agent>,
    reason: WaitReason,
    test: impl Fn(&'a Agent) -> bool,
) -> Result<Vec<&'a Agent>, WaitReason> {
    agents.retain(|agent| test(agent));
    if agents.is_empty() { Err(reason) } else { Ok(agents) }
}

/// Applies all filters but the limit per agent. Returns at least one agent.
pub(crate) fn eligible<'a>(
    view: &ServiceView<'a>,
    target: Target<'a>,
    planned: &Planned,
) -> Result<Vec<&'a Agent>, WaitReason> {
    let state = view.context.state;
    let companions = companions(view, target, planned);
    let matching = |agent| matches(view, agent, target.spec);
    let fits = |agent| is_usable(view, agent) && matching(agent);

    let agents = if let Some(own) = &target.slot.agent {
        let agent = state.agent(own).ok_or(WaitReason::Constraints)?;
        narrow(vec![agent], WaitReason::Constraints, fits)?
    } else if let Some(with_data) = agents_with_data(view, target, &companions, planned)? {
        narrow(with_data.into_iter().filter_map(|id| state.agent(id)).collect(), WaitReason::Volume, fits)?
    } else {
        let active = narrow(state.agents().collect(), WaitReason::NoAgent, |agent| is_usable(view, agent))?;
        narrow(active, WaitReason::Constraints, matching)?
    };
    let agents = without_obstacles(view, agents, target.spec)?;

    // The first user of a volume chooses the agent for the others too.
    let suits_all = |agent| companions.iter().all(|companion| matches(view, agent, companion));
    Ok(narrow(agents.clone(), WaitReason::Constraints, suits_all).unwrap_or(agents))
}

fn location<'p>(view: &ServiceView<'p>, id: &VolumeId, planned: &'p Planned) -> Option<&'p Location> {
    view.context.state.volume(id).map(|volume| &volume.location).or_else(|| planned.get(id))
}

/// The agents that reach all volumes of a slot; `None` if any agent will do.
fn agents_with_data<'p>(
    view: &ServiceView<'p>,
    target: Target<'_>,
    companions: &[&ServiceSpec],
    planned: &'p Planned,
) -> Result<Option<BTreeSet<&'p AgentId>>, WaitReason> {
    let stack = view.context.stack;
    let mut allowed: Option<BTreeSet<_>> = None;
    let volumes = if on(Fault::IgnoreVolumeLocation) { Vec::new() } else { data::slot_volumes(view, target) };
    for (id, usage) in volumes {
        let mut agents = match (location(view, &id, planned), stack.unlocated.get(&id)) {
            (Some(Location::Planned(agent) | Location::Local(agent)), _) => BTreeSet::from([agent]),
            (Some(Location::Shared(agents)), _) => agents.iter().collect(),
            (None, Some(_)) if usage == VolumeUse::Ephemeral => continue,
            (_, Some(copies)) if !copies.is_empty() => return Err(WaitReason::VolumeCopies),
            (Some(Location::Restored(agent)), _) if view.context.state.agent(agent).is_none() => {
                return Err(WaitReason::Volume);
            }
            (Some(Location::Restored(_)), Some(_)) => return Err(WaitReason::VolumeMissing),
            (Some(Location::Restored(_)), None) | (None, None) => return Err(WaitReason::Survey),
            (None, Some(_)) if usage == VolumeUse::External => return Err(WaitReason::VolumeMissing),
            (None, Some(_)) => continue,
        };

        if let Some(earlier) = &allowed {
            agents.retain(|agent| earlier.contains(agent));
            if agents.is_empty() {
                return Err(WaitReason::VolumesApart);
            }
        }
        allowed = Some(agents);
    }

    if let Some((agent, _)) = data::refusal(view, target) {
        let reaches_data = allowed.is_none_or(|allowed| allowed.contains(agent));
        return if reaches_data { Ok(Some(BTreeSet::from([agent]))) } else { Err(WaitReason::Volume) };
    }

    // A new volume goes to the agent that has the data of a companion.
    let companion_agent = companions
        .iter()
        .flat_map(|companion| stack.mounted_volumes(companion))
        .filter(|(_, usage)| usage.binds())
        .find_map(|(id, _)| location(view, &id, planned)?.agent());
    if let Some(agent) = companion_agent
        && allowed.as_ref().is_none_or(|allowed| allowed.contains(agent))
    {
        return Ok(Some(BTreeSet::from([agent])));
    }
    Ok(allowed)
}

/// If a slot has a new volume, the definitions that must run on one agent with it: they share local data with
/// it, directly or through each other.
fn companions<'a>(view: &ServiceView<'a>, target: Target<'a>, planned: &Planned) -> Vec<&'a ServiceSpec> {
    let stack = view.context.stack;
    let mut volumes = local_volumes(view, target.spec, planned);
    if volumes.iter().all(|id| location(view, id, planned).is_some()) {
        return Vec::new();
    }

    let newest =
        stack.revisions.values().next_back().into_iter().flat_map(|revision| revision.services.values());
    let mut rest: Vec<_> = newest.map(|spec| (&**spec, local_volumes(view, spec, planned))).collect();
    let mut companions = Vec::new();
    while let Some(position) = rest.iter().position(|(_, own)| !own.is_disjoint(&volumes)) {
        let (spec, own) = rest.swap_remove(position);
        companions.push(spec);
        volumes.extend(own);
    }
    companions
}

/// The volumes that bind a definition to one agent, or will do so after their first use.
fn local_volumes(view: &ServiceView<'_>, spec: &ServiceSpec, planned: &Planned) -> BTreeSet<VolumeId> {
    if spec.is_global {
        return BTreeSet::new();
    }

    let binding = view.context.stack.mounted_volumes(spec).filter(|(_, usage)| usage.binds());
    binding
        .map(|(id, _)| id)
        .filter(|id| location(view, id, planned).is_none_or(|location| location.agent().is_some()))
        .collect()
}

/// Returns true if the allocator can offer the agent to the stack at all.
pub(crate) fn is_usable(view: &ServiceView<'_>, agent: &Agent) -> bool {
    let role = &view.context.stack.role;
    let has_cpus =
        agent.total().iter().any(|resource| &*resource.name == "cpus" && resource.is_allocatable_to(role));
    agent.accepts_tasks() && has_cpus && view.context.state.is_whitelisted(agent)
}

/// The constraints in force. An older template keeps its own, because it may not work elsewhere.
pub(crate) fn constraints<'s>(view: &ServiceView<'s>, spec: &'s ServiceSpec) -> &'s [Constraint] {
    let is_current = spec.template.fingerprint == view.spec.template.fingerprint;
    if is_current { &view.spec.placement.constraints } else { &spec.placement.constraints }
}

pub(crate) fn matches(view: &ServiceView<'_>, agent: &Agent, spec: &ServiceSpec) -> bool {
    satisfies(view, agent, constraints(view, spec))
}

pub(crate) fn satisfies(view: &ServiceView<'_>, agent: &Agent, constraints: &[Constraint]) -> bool {
    all_hold(constraints, agent, &mut view.context.patterns.borrow_mut())
}

pub(crate) fn all_hold(constraints: &[Constraint], agent: &Agent, patterns: &mut PatternCache) -> bool {
    if constraints.is_empty() {
        return true;
    }

    // In Mesos, a number satisfies every condition on text. Here, `rack == 1` must not match rack 2.
    let as_text = |attribute: &Attribute| Attribute {
        name: attribute.name.clone(),
        value: AttributeValue::Text(attribute.value.to_string().into()),
    };
    let of_swarm = [
        ("node.id", agent.id.as_str()),
        ("node.platform.os", "linux"),
        ("node.platform.arch", agent.spec.architecture.as_deref().unwrap_or_default()),
    ]
    .map(|(name, value)| Attribute { name: name.into(), value: AttributeValue::Text(value.into()) });
    let mut agent = agent.view();
    agent.attributes = of_swarm.into_iter().chain(agent.attributes.iter().map(as_text)).collect();

    constraints.iter().all(|constraint| constraint.holds(&agent, patterns))
}

/// Removes the agents with a condition that concerns this definition.
fn without_obstacles<'a>(
    view: &ServiceView<'_>,
    mut agents: Vec<&'a Agent>,
    spec: &ServiceSpec,
) -> Result<Vec<&'a Agent>, WaitReason> {
    for &(condition, reason) in conditions::obstacles(&spec.template) {
        agents = narrow(agents, reason, |agent| !conditions::of_agent(view, &agent.id).contains(condition))?;
    }

    let level = level_1::needed_agent_level(spec);
    let agents = narrow(agents, WaitReason::Constraints, |agent| agent.spec.feature_level >= level)?;
    narrow(agents, WaitReason::NoUserNamespace, |agent| {
        !conditions::lacks_user_namespace(view, &agent.id, &spec.template)
    })
}

/// The agents that get a slot of a global service or job.
///
/// A machine without Docker has no fault, so it gets no slot for a container. If no machine has Docker, the
/// slots exist to show that reason.
pub(crate) fn global_agents<'a>(view: &ServiceView<'a>) -> Vec<&'a Agent> {
    let agents = view.context.state.agents();
    let matching: Vec<_> =
        agents.filter(|agent| is_usable(view, agent) && matches(view, agent, view.spec)).collect();
    narrow(matching.clone(), WaitReason::NoEngine, |agent| !conditions::lacks_engine(view, &agent.id))
        .unwrap_or(matching)
}

/// Applies the filters to one agent, for a slot that has no data.
pub(crate) fn accepts(view: &ServiceView<'_>, spec: &ServiceSpec, agent: &Agent) -> bool {
    is_usable(view, agent)
        && matches(view, agent, spec)
        && !conditions::is_unfit(view, &agent.id, &spec.template)
}

/// Returns true if the agent of an instance breaks the constraints, or has too many instances.
pub(crate) fn is_misplaced(view: &ServiceView<'_>, instance: &Instance, spec: &ServiceSpec) -> bool {
    exceeds_limit_per_agent(view, instance)
        || view.context.state.agent(&instance.agent).is_some_and(|agent| !matches(view, agent, spec))
}

/// Returns true if lower slots fill `max_replicas_per_node` on the agent of a current instance.
fn exceeds_limit_per_agent(view: &ServiceView<'_>, instance: &Instance) -> bool {
    let Some(limit) = view.spec.placement.max_replicas_per_node else { return false };

    let mut lower: Vec<_> =
        view.slots_on(&instance.agent).iter().filter(|slot| **slot < instance.slot).collect();
    lower.dedup();
    lower.retain(|slot| {
        view.members(**slot).any(|Member { instance: other, .. }| {
            other.agent == instance.agent && view.is_current(other) && other.retirement.is_none()
        })
    });

    view.is_current(instance) && lower.len() >= limit as usize
}

/// The number of instances that an agent may get besides those of the slot that stay there.
pub(crate) fn free_positions(
    view: &ServiceView<'_>,
    target: Target<'_>,
    agent: &AgentId,
    stops_first: bool,
) -> usize {
    let Some(limit) = view.spec.limit_per_agent() else { return usize::MAX };
    let others = view.slots_on(agent).iter().filter(|slot| **slot != target.id).count();
    let own =
        view.members(target.id).filter(|member| !stops_first && member.instance.agent == *agent).count();
    (limit as usize).saturating_sub(others + own)
}

/// Returns true if only the limit per agent keeps the successor of an instance from starting beside it, and
/// no other agent has its size and its fixed ports. A lack of free resources never forces an instance to stop
/// first.
pub(crate) fn lacks_spare_agent<'a>(view: &ServiceView<'a>, target: Target<'a>, old: &Instance) -> bool {
    let is_spare =
        |agent: &&Agent| free_positions(view, target, &agent.id, false) > 0 && could_fit(view, target, agent);
    free_positions(view, target, &old.agent, false) == 0
        && !eligible(view, target, &Planned::new()).is_ok_and(|agents| agents.iter().any(is_spare))
}

/// Returns true if the next instance of an empty slot can start in its place, or if only that agent has its
/// data. During the restart delay, the agent need not be usable yet.
pub(crate) fn may_keep_place(view: &ServiceView<'_>, target: Target<'_>, place: &Place) -> bool {
    let state = view.context.state;
    let volumes = data::slot_volumes(view, target);
    let homes: Vec<_> = volumes.iter().filter_map(|(id, _)| state.volume(id)?.location.agent()).collect();
    if homes.iter().any(|home| **home != place.agent) {
        return false;
    }

    let is_bound = target.slot.agent.is_some() || !homes.is_empty();
    let Some(agent) = state.agent(&place.agent) else { return is_bound };
    !agent.ledger.is_overcommitted()
        && free_positions(view, target, &agent.id, true) > 0
        && (is_bound || is_in_restart_delay(view, target.slot) || accepts(view, target.spec, agent))
}

/// The time for which instances avoid an agent: from shortly before its maintenance window until the end.
pub(crate) fn leaving_time(agent: &Agent) -> Option<Range<WallMillis>> {
    let window = agent.unavailability?;
    let millis = |nanos: i64| u64::try_from(nanos / 1_000_000).unwrap_or_default();
    let end =
        window.duration_ns.map_or(u64::MAX, |duration| millis(window.start_ns.saturating_add(duration)));
    Some(WallMillis(millis(window.start_ns).saturating_sub(MAINTENANCE_LEAD.0))..WallMillis(end))
}

/// Returns the reason why an agent is only the last resort for a slot.
pub(crate) fn drawback(view: &ServiceView<'_>, target: Target<'_>, agent: &Agent) -> Option<StopReason> {
    if leaving_time(agent).is_some_and(|time| time.contains(&view.context.inputs.wall)) {
        Some(StopReason::Maintenance)
    } else if conditions::lacks_packet_rules(view, &agent.id, &target.spec.template) {
        Some(StopReason::PacketRules)
    } else {
        None
    }
}

/// Returns the drawback of the instance's agent, if a suitable agent has none.
pub(crate) fn avoidable_drawback<'a>(
    view: &ServiceView<'a>,
    target: Target<'a>,
    instance: &Instance,
) -> Option<StopReason> {
    let own = view.context.state.agent(&instance.agent)?;
    let reason = drawback(view, target, own)?;

    let is_avoidable = match eligible(view, target, &Planned::new()) {
        Ok(agents) => agents
            .iter()
            .any(|agent| drawback(view, target, agent).is_none() && could_fit(view, target, agent)),
        // The agents look for the data of a slot only when the slot needs a successor.
        Err(wait) => wait == WaitReason::Survey,
    };
    if is_avoidable { Some(reason) } else { None }
}

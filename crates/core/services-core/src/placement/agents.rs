//! The agents on which an instance may run.

use std::{ops::Range, rc::Rc};

use mesarch_state::model::{
    Agent,
    stack::{Instance, ServiceSpec, Slot, WaitReason},
};
use mesarch_types::{AgentId, Attribute, AttributeValue, Millis, WallMillis};

use super::{Release, Room};
use crate::reconciler::{AGENTS_POLL, Reconciler};

/// Time before a maintenance window from which instances leave its machines.
const MAINTENANCE_LEAD: Millis = Millis::from_secs(600);

/// Keeps the agents that pass a test. Fails with `reason` if none does.
fn narrow<'a>(
    mut agents: Vec<&'a Agent>,
    reason: WaitReason,
    mut test: impl FnMut(&'a Agent) -> bool,
) -> Result<Vec<&'a Agent>, WaitReason> {
    agents.retain(|agent| test(agent));
    if agents.is_empty() { Err(reason) } else { Ok(agents) }
}

/// The time for which instances avoid an agent: from shortly before its maintenance window until the end.
fn leaving_time(agent: &Agent) -> Option<Range<WallMillis>> {
    let window = agent.unavailability?;
    let millis = |nanos: i64| u64::try_from(nanos / 1_000_000).unwrap_or_default();
    let end =
        window.duration_ns.map_or(u64::MAX, |duration| millis(window.start_ns.saturating_add(duration)));
    Some(WallMillis(millis(window.start_ns).saturating_sub(MAINTENANCE_LEAD.0))..WallMillis(end))
}

impl<'a> Reconciler<'a, '_> {
    /// Returns true if the agent satisfies the constraints in force. An older template keeps its own: it may not work elsewhere.
    pub(crate) fn matches(&mut self, agent: &Agent, spec: &ServiceSpec) -> bool {
        let is_current = spec.template.fingerprint == self.spec.template.fingerprint;
        let constraints = &if is_current { self.spec } else { spec }.placement.constraints;
        if constraints.is_empty() {
            return true;
        }
        // In Mesos, a number satisfies every condition on text. Here, `rack == 1` must not match rack 2.
        let as_text = |attribute: &Attribute| Attribute {
            name: attribute.name.clone(),
            value: AttributeValue::Text(attribute.value.to_string().into()),
        };
        let mut view = agent.view();
        view.attributes = view.attributes.iter().map(as_text).collect();
        constraints.iter().all(|constraint| constraint.holds(&view, &mut self.context.cluster.patterns))
    }

    /// Returns true if the allocator can offer the agent to the stack at all.
    pub(crate) fn is_usable(&self, agent: &Agent) -> bool {
        let has_cpus = agent.total().iter().any(|resource| {
            &*resource.name == "cpus" && resource.is_allocatable_to(&self.context.stack.role)
        });
        agent.is_active() && has_cpus && self.context.state.is_whitelisted(agent)
    }

    /// Keeps the agents that accept launches. A full agent keeps its global slots, which then wait.
    fn without_full(&self, agents: Vec<&'a Agent>) -> Result<Vec<&'a Agent>, WaitReason> {
        narrow(agents, WaitReason::Full, |agent| !self.context.full.contains(agent.id.as_str()))
    }

    /// The agents of those volumes of a definition that have one.
    pub(crate) fn pins<'s>(&'s self, spec: &'s ServiceSpec) -> impl Iterator<Item = &'a AgentId> + 's {
        let volumes = spec.template.volumes.iter().filter(|_| !spec.is_global);
        volumes.filter_map(|volume| {
            let stored = self.context.state.volume_pin(volume).map(|pin| &pin.agent);
            stored.or_else(|| self.context.cluster.new_pins.get(volume.as_str()).copied())
        })
    }

    /// The definitions that must run on one agent with this one: they share a volume with it, directly or through each other.
    fn volume_group(&self, spec: &'a ServiceSpec) -> Vec<&'a ServiceSpec> {
        let newest = self.context.stack.revisions.values().next_back();
        let specs = newest.into_iter().flat_map(|revision| revision.services.values()).map(|other| &**other);
        let mut rest: Vec<_> = specs.filter(|other| !other.is_global).collect();
        let (mut group, mut visited) = (vec![spec], 0);
        while let Some(member) = group.get(visited).copied() {
            group.extend(
                rest.extract_if(.., |other| !other.template.volumes.is_disjoint(&member.template.volumes)),
            );
            visited += 1;
        }
        group
    }

    pub(crate) fn is_misplaced(&mut self, instance: &Instance, spec: &ServiceSpec) -> bool {
        let is_pinned_elsewhere = self.pins(spec).any(|pin| *pin != instance.agent);
        is_pinned_elsewhere
            || self.exceeds_limit(instance)
            || self.context.state.agent(&instance.agent).is_some_and(|agent| !self.matches(agent, spec))
    }

    /// Returns true if lower slots already fill the `max_replicas_per_node` of a current instance's agent.
    fn exceeds_limit(&self, instance: &Instance) -> bool {
        let limit = self
            .spec
            .placement
            .max_replicas_per_node
            .filter(|limit| self.per_agent.get(&instance.agent) > Some(limit));
        let is_current = |other: &Instance| {
            other.fingerprint == self.spec.template.fingerprint && other.retirement.is_none()
        };
        let lower = self.reachable().filter(|(_, other)| {
            other.agent == instance.agent && other.slot < instance.slot && is_current(other)
        });
        is_current(instance) && limit.is_some_and(|limit| lower.count() >= limit as usize)
    }

    /// Returns true from shortly before the agent's maintenance window until its end.
    pub(super) fn is_going_down(&self, agent: &Agent) -> bool {
        leaving_time(agent).is_some_and(|time| time.contains(&self.context.wall))
    }

    /// Returns true if the instance's machine goes down soon, and a suitable one does not.
    pub(crate) fn can_avoid_maintenance(
        &mut self,
        instance: &Instance,
        slot: &Slot,
        spec: &'a ServiceSpec,
    ) -> bool {
        let Some(time) = self.context.state.agent(&instance.agent).and_then(leaving_time) else {
            return false;
        };
        if self.context.wall < time.start {
            self.context.poll_at(time.start);
        }
        time.contains(&self.context.wall)
            && self.eligible(slot, spec).is_ok_and(|agents| {
                let staying = &agents[..agents.partition_point(|agent| !self.is_going_down(agent))];
                self.context.cluster.check_size(staying, &spec.template).is_ok()
            })
    }

    /// Returns the room for an instance on a spare agent. With `must_stay`, those that go down soon do not count.
    pub(crate) fn spare_room(
        &mut self,
        slot: &Slot,
        spec: &'a ServiceSpec,
        release: &Release<'_>,
        must_stay: bool,
    ) -> Result<Room<'a>, WaitReason> {
        let agents = narrow(self.spare_agents(slot, spec)?, WaitReason::LimitPerAgent, |agent| {
            !(must_stay && self.is_going_down(agent))
        })?;
        self.context.cluster.first_room(&agents, &spec.template, release)
    }

    /// The active agents that match and have the volumes; at least one. Those that go down soon come last.
    pub(crate) fn eligible(
        &mut self,
        slot: &Slot,
        spec: &'a ServiceSpec,
    ) -> Result<Rc<[&'a Agent]>, WaitReason> {
        self.context.poll_after(AGENTS_POLL);
        let state = self.context.state;
        let mut required: Vec<_> = self.pins(spec).cloned().chain(slot.agent.clone()).collect();
        let has_new_volumes = required.is_empty() && !spec.template.volumes.is_empty();
        let group = if has_new_volumes { self.volume_group(spec) } else { Vec::new() };
        required.extend(group.iter().find_map(|member| self.pins(member).next()).cloned());
        if let Some(only) = required.first() {
            if required.iter().any(|id| id != only) {
                return Err(WaitReason::VolumesApart);
            }
            let reason = if spec.is_global { WaitReason::Constraints } else { WaitReason::Volume };
            let fits = |agent: &Agent| self.is_usable(agent) && self.matches(agent, spec);
            let matching = narrow(Vec::from_iter(state.agent(only)), reason, fits)?;
            return self.without_full(matching).map(Rc::from);
        }
        if let Some(known) = self.eligible_cache.get(&spec.template.fingerprint) {
            return known.clone();
        }
        let active = narrow(state.agents().collect(), WaitReason::NoAgent, |agent| self.is_usable(agent));
        let matching = active
            .and_then(|agents| narrow(agents, WaitReason::Constraints, |agent| self.matches(agent, spec)));
        let sorted = matching.and_then(|agents| self.without_full(agents)).map(|agents| {
            // The first user of a volume chooses the agent for the others too.
            let suits_all = |agent| group.iter().all(|member| self.matches(agent, member));
            let mut agents = narrow(agents.clone(), WaitReason::Constraints, suits_all).unwrap_or(agents);
            agents.sort_by_key(|agent| self.is_going_down(agent));
            Rc::from(agents)
        });
        self.eligible_cache.entry(spec.template.fingerprint).or_insert(sorted).clone()
    }

    /// The eligible agents that may get a further instance of the service; at least one.
    pub(crate) fn spare_agents(
        &mut self,
        slot: &Slot,
        spec: &'a ServiceSpec,
    ) -> Result<Vec<&'a Agent>, WaitReason> {
        let agents = self.eligible(slot, spec)?.to_vec();
        let Some(limit) = self.spec.limit_per_agent() else { return Ok(agents) };
        let claimed = self.context.cluster.claims_per_agent(self.name);
        narrow(agents, WaitReason::LimitPerAgent, |agent| {
            self.per_agent.get(&agent.id).unwrap_or(&0) + claimed.get(&agent.id).unwrap_or(&0) < limit
        })
    }

    /// Counts an instance that this step launches or asks for.
    pub(super) fn occupy(&mut self, agent: &'a Agent, spec: &'a ServiceSpec) {
        *self.per_agent.entry(&agent.id).or_default() += 1;
        self.pin_volumes(agent, spec);
    }

    /// Makes the other users of these volumes choose the same agent in this decision.
    pub(crate) fn pin_volumes(&mut self, agent: &'a Agent, spec: &'a ServiceSpec) {
        let volumes = spec.template.volumes.iter().filter(|_| !spec.is_global);
        self.context.cluster.new_pins.extend(volumes.map(|volume| (volume.as_str(), &agent.id)));
    }
}

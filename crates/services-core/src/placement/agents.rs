//! The agents on which an instance may run, whatever their free resources are.

use std::rc::Rc;

use mesarch_state::model::{
    Agent,
    stack::{Instance, ServiceSpec, Slot, WaitReason},
};
use mesarch_types::{AgentId, Attribute, AttributeValue, Millis, WallMillis};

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

    /// The agents of those volumes of a definition that have one.
    pub(crate) fn pins<'s>(&'s self, spec: &'s ServiceSpec) -> impl Iterator<Item = &'a AgentId> + 's {
        let volumes = spec.template.volumes.iter().filter(|_| !spec.is_global);
        volumes.filter_map(|volume| {
            let stored = self.context.state.volume_pin(volume).map(|pin| &pin.agent);
            stored.or_else(|| self.context.cluster.new_pins.get(volume.as_str()).copied())
        })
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
    fn is_going_down(&mut self, agent: &Agent) -> bool {
        let Some(window) = agent.unavailability else { return false };
        let millis = |nanos: i64| u64::try_from(nanos / 1_000_000).unwrap_or_default();
        let from = WallMillis(millis(window.start_ns).saturating_sub(MAINTENANCE_LEAD.0));
        if self.context.wall < from {
            self.context.poll_at(from);
            return false;
        }
        window
            .duration_ns
            .is_none_or(|duration| self.context.wall.0 < millis(window.start_ns.saturating_add(duration)))
    }

    /// Returns true if the instance's machine goes down soon, and a suitable one does not.
    pub(crate) fn can_avoid_maintenance(
        &mut self,
        instance: &Instance,
        slot: &Slot,
        spec: &'a ServiceSpec,
    ) -> bool {
        self.context.state.agent(&instance.agent).is_some_and(|agent| self.is_going_down(agent))
            && self.eligible(slot, spec).is_ok_and(|agents| !self.is_going_down(agents[0]))
    }

    /// The active agents that match and have the volumes; at least one. Those that go down soon count only if all do.
    pub(crate) fn eligible(
        &mut self,
        slot: &Slot,
        spec: &'a ServiceSpec,
    ) -> Result<Rc<[&'a Agent]>, WaitReason> {
        self.context.poll_after(AGENTS_POLL);
        let state = self.context.state;
        let required: Vec<_> = self.pins(spec).cloned().chain(slot.agent.clone()).collect();
        if let Some(only) = required.first() {
            let reason = if spec.is_global { WaitReason::Constraints } else { WaitReason::Volume };
            let fits = |agent: &Agent| {
                self.is_usable(agent) && required.iter().all(|id| id == only) && self.matches(agent, spec)
            };
            return narrow(Vec::from_iter(state.agent(only)), reason, fits).map(Rc::from);
        }
        if let Some(known) = self.eligible_cache.get(&spec.template.fingerprint) {
            return known.clone();
        }
        let active = narrow(state.agents().collect(), WaitReason::NoAgent, |agent| self.is_usable(agent));
        let matching = active
            .and_then(|agents| narrow(agents, WaitReason::Constraints, |agent| self.matches(agent, spec)));
        let staying = matching.map(|agents| {
            narrow(agents.clone(), WaitReason::NoAgent, |agent| !self.is_going_down(agent)).unwrap_or(agents)
        });
        self.eligible_cache.entry(spec.template.fingerprint).or_insert(staying.map(Rc::from)).clone()
    }

    /// The eligible agents that may get a further instance of the service; at least one.
    pub(crate) fn spare_agents(
        &mut self,
        slot: &Slot,
        spec: &'a ServiceSpec,
    ) -> Result<Vec<&'a Agent>, WaitReason> {
        let (agents, limit) = (self.eligible(slot, spec)?.to_vec(), self.spec.limit_per_agent());
        narrow(agents, WaitReason::LimitPerAgent, |agent| {
            limit.is_none_or(|limit| self.per_agent.get(&agent.id) < Some(&limit))
        })
    }

    /// Counts an instance that this step launches or asks for.
    pub(super) fn occupy(&mut self, agent: &'a Agent, spec: &'a ServiceSpec) {
        *self.per_agent.entry(&agent.id).or_default() += 1;
        let volumes = spec.template.volumes.iter().filter(|_| !spec.is_global);
        self.context.cluster.new_pins.extend(volumes.map(|volume| (volume.as_str(), &agent.id)));
    }
}

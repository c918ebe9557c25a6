//! The parts of `apply` that only feature level 1 has. They work as in version 0.1, whose masters may be
//! members of the cluster.
//!
//! At that level, no slot owns its quota. Instead, an instance on a silent agent is *replaced*, and stops
//! using quota, when its stack declares or launches the successor. It counts again if the agent returns.

use std::sync::Arc;

use mesarch_types::{AgentId, FrameworkId, Millis, Role, WallMillis, demand::level_1::Wait};
use minicbor::{Decode, Encode};
use serde::Serialize;

use crate::{
    LEVEL_2, Outcome, State,
    allocation_policy::{Direction, counted_for},
    apply_context::ApplyContext,
    change::Change,
    model::{
        Agent, TaskKey,
        stack::{Fingerprint, Instance, Outage, Service, SlotId, Stack},
    },
};

/// See [`Command::RecordWaitsOfLevel1`](crate::Command::RecordWaitsOfLevel1).
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct RecordWaits {
    /// The waits that have changed; `None` for those that have ended.
    #[n(0)]
    pub waits: Vec<(FrameworkId, Role, Option<Wait>)>,
}

/// The consecutive instances of one slot whose agents fell silent within a minute of their start.
#[derive(Clone, Copy, Debug, PartialEq, Encode, Decode)]
pub struct SlotStalls {
    /// Hash of their template.
    #[n(0)]
    pub fingerprint: Fingerprint,
    /// Number of instances.
    #[n(1)]
    pub count: u32,
    /// Cluster time at which the last silence was recorded.
    #[n(2)]
    pub last_at: Millis,
}

impl Service {
    pub(crate) fn count_stalls_of_slot(&mut self, now: Millis, instance: &Instance, is_stall: bool) {
        let fingerprint = instance.fingerprint;
        if is_stall && let Some(slot) = self.slot_mut(instance.slot) {
            let earlier = slot.stalls_of_level_1.filter(|stalls| stalls.fingerprint == fingerprint);
            let count = earlier.map_or(1, |stalls| stalls.count.saturating_add(1));
            slot.stalls_of_level_1 = Some(SlotStalls { fingerprint, count, last_at: now });
        } else if instance.has_lived(now)
            && let Some(slot) = self.slot_mut(instance.slot)
        {
            slot.stalls_of_level_1.take_if(|stalls| stalls.fingerprint == fingerprint);
        }
    }
}

impl State {
    /// Returns the outage that a service has recorded at level 1, where each ready instance ends it.
    pub(crate) fn outage_of_level_1(&self, service: &Service) -> Option<Outage> {
        service.outage_since_of_level_1.map(|since| Outage::since(self.wall_time(since)))
    }

    /// Returns the time at which a backup was last requested. Level 1 does not know whether it was stored.
    pub(crate) fn backup_time_of_level_1(&self) -> Option<WallMillis> {
        self.audit().rfind(|record| record.action == "save_snapshot").map(|record| record.at)
    }

    /// Returns true if the replicas of a service may share data, because they began to do so at level 1.
    pub(crate) fn has_replicas_of_level_1(&self, service: &Service) -> bool {
        if self.level() < LEVEL_2 { service.replicas > 1 } else { service.has_replicas_of_level_1 }
    }
}

impl ApplyContext<'_> {
    pub(crate) fn record_waits_of_level_1(&mut self, c: RecordWaits) -> Outcome {
        if self.state.level() >= LEVEL_2 {
            return Outcome::Done;
        }

        for (id, role, wait) in c.waits {
            let Some(framework) = self.framework_mut(&id) else { continue };
            match wait {
                Some(wait) => framework.waits_of_level_1.insert(role, wait),
                None => framework.waits_of_level_1.remove(&role),
            };
        }
        Outcome::Done
    }

    /// Drops the records of level 1, and lets all stacks declare their demands again.
    pub(crate) fn leave_level_1(&mut self) {
        let state = self.state.clone();
        self.state.meta.backup_time = state.backup_time_of_level_1().or(Some(self.at.wall));
        for agent in state.agents().filter(|agent| !agent.replaced.is_empty()) {
            self.edit_replaced(&agent.id, |agent| agent.replaced.clear());
        }
        for id in state.frameworks.keys() {
            if let Some(framework) = self.framework_mut(id) {
                framework.waits_of_level_1.clear();
            }
        }
        for stack in state.stacks() {
            self.keep_replicas(&stack.name);
            self.keep_outages(&state, &stack.name);
            self.change(Change::Stack(stack.name.clone()));
        }
    }

    fn keep_outages(&mut self, before: &State, name: &str) {
        let Some(stack) = self.state.stacks.get_mut(name).map(Arc::make_mut) else { return };
        for (name, service) in stack.services.clone() {
            if let outage @ Some(_) = before.outage_of_level_1(&service) {
                let converted = Service { outage, outage_since_of_level_1: None, ..Service::clone(&service) };
                stack.services.insert(name, Arc::new(converted));
            }
        }
    }

    /// Lets the services of a stack keep the replicas that write the same data without a declaration.
    fn keep_replicas(&mut self, name: &str) {
        let Some(stack) = self.state.stacks.get_mut(name).map(Arc::make_mut) else { return };
        for (name, service) in stack.services.clone() {
            let mut specs = service.revisions_in_use().filter_map(|revision| stack.spec(&name, revision));
            if service.replicas > 1 && specs.any(|spec| spec.template.written_data().next().is_some()) {
                let marked = Service { has_replicas_of_level_1: true, ..Service::clone(&service) };
                stack.services.insert(name, Arc::new(marked));
            }
        }
    }

    /// Takes the instances that a slot has on silent agents out of the quota.
    pub(crate) fn mark_replaced(&mut self, stack: &Stack, service: &str, slot: SlotId) {
        // The task of a job is not replaced before its agent is unreachable.
        if self.state.level() >= LEVEL_2 || slot.run > 0 {
            return;
        }

        let Some(service) = stack.services.get(service) else { return };
        for (id, instance) in service.instances.iter().filter(|(_, instance)| instance.slot == slot) {
            let Some(task) = self.state.task(&stack.framework, id) else { continue };
            let is_silent = self.state.agent(&instance.agent).is_some_and(|agent| agent.silence.is_some());
            if !is_silent || task.state.is_terminal() {
                continue;
            }

            let quota =
                (task.role.clone(), counted_for(&task.role, &task.spec.resources.without_allocation()));
            self.edit_replaced(&instance.agent, |agent| {
                agent.replaced.insert((stack.framework.clone(), id.clone()), quota);
            });
        }
    }

    /// Lets a task use quota again. This must precede the release of its resources, which subtracts them.
    pub(crate) fn unmark_replaced(&mut self, agent: &AgentId, key: &TaskKey) {
        if self.state.agent(agent).is_some_and(|agent| agent.replaced.contains_key(key)) {
            self.edit_replaced(agent, |agent| {
                agent.replaced.remove(key);
            });
        }
    }

    fn edit_replaced(&mut self, id: &AgentId, edit: impl FnOnce(&mut Agent)) {
        self.count_agent(id, Direction::Out);
        if let Some(agent) = self.agent_mut(id) {
            edit(agent);
        }
        self.count_agent(id, Direction::In);
        self.change(Change::Agent(id.clone()));
    }
}

//! Keeps room for the successor of an instance that has ended, or that stops first.
//!
//! Resources return to the allocator when an instance ends. The stack's other slots would then take them, for example for a
//! further replica that has waited for quota, and a database would stay down after its update. Each slot therefore has a claim to
//! room on one agent. Every decision begins by setting this room aside, and only the slot itself may use it. A claim binds only
//! the stack: the allocator knows nothing of it.
//!
//! While the claimed agent has no room, the slot keeps its quota, but only from slots that have never had an instance. It may wait
//! for long, and must not block the repairs and updates of services that run.

use std::collections::BTreeSet;

use mesarch_state::{
    command::ServiceAction,
    model::stack::{Instance, ServiceSpec, Slot, SlotId, WaitReason},
};
use mesarch_types::AgentId;

use crate::{
    decision::Context,
    placement::{Release, Room},
    reconciler::{Member, Reconciler},
};

/// Sets aside the room that the slots of a stack have claimed. Slots that have already lost theirs come last, so that they do not
/// take that of an instance which has just stopped.
pub(crate) fn renew_claims(context: &mut Context<'_>) {
    let stack = context.stack;
    for lacks_room in [false, true] {
        for (name, service) in stack.services.iter().filter(|(name, _)| !stack.is_removing_service(name)) {
            if let Some(mut reconciler) = Reconciler::new(context, name, service) {
                reconciler.renew_claims(lacks_room);
            }
        }
    }
}

impl<'a> Reconciler<'a, '_> {
    /// Sets aside the claimed room of the slots without an instance in service: of those that lack room already or follow a moved
    /// volume, or of the others.
    fn renew_claims(&mut self, lacks_room: bool) {
        use WaitReason::{Ports, Quota, Resources};
        let Some(revision) = self.service.revision.filter(|_| self.spec.job.is_none()) else { return };
        for (id, slot) in self.service.slots.iter().filter(|(_, slot)| !slot.is_complete) {
            let reachable = || self.members(*id).filter(|(_, instance)| instance.is_reachable);
            let Some(claimed) = &slot.claim else { continue };
            if reachable().any(|(_, instance)| instance.retirement.is_none()) {
                continue;
            }
            let wanted = self.spec_in(self.wanted_revision(slot, revision));
            // The claim follows the volumes when all of them have moved.
            let pins = BTreeSet::from_iter(self.pins(wanted));
            let agent = pins.first().copied().filter(|_| pins.len() == 1).unwrap_or(claimed);
            if lacks_room != (agent != claimed || matches!(slot.wait, Some((Resources | Ports | Quota, _)))) {
                continue;
            }
            let stopping = reachable().max_by_key(|(_, instance)| instance.agent == *agent);
            let release = stopping.map(|member| self.release_of(member)).unwrap_or_default();
            let (is_at_limit, agent) = (self.is_at_limit(*id, agent), self.context.state.agent(agent));
            let usable =
                agent.filter(|agent| !is_at_limit && self.is_usable(agent) && self.matches(agent, wanted));
            let cluster = &mut self.context.cluster;
            if let Some(room) =
                usable.and_then(|agent| cluster.room_on(agent, &wanted.template, &release).ok())
            {
                let agent = room.agent;
                cluster.claim(self.name, *id, room);
                // After a failed start, the slot must be free to take a new volume to another agent.
                if pins.is_empty()
                    && !wanted.template.volumes.is_empty()
                    && (stopping.is_some() || slot.failures == 0)
                    && self
                        .eligible(slot, wanted)
                        .is_ok_and(|all| all.iter().any(|other| other.id == agent.id))
                {
                    self.pin_volumes(agent, wanted);
                }
            } else if !is_at_limit || self.service.rollout.phase.is_active() {
                // Only a rollback can bring a slot back to an agent at the limit.
                cluster.keep_quota(agent, &wanted.template, &release);
            }
        }
    }

    /// Returns true if the other slots fill the limit of instances on an agent.
    fn is_at_limit(&self, slot: SlotId, agent: &AgentId) -> bool {
        self.spec.limit_per_agent().is_some_and(|limit| {
            let claimed = self.context.cluster.claims_per_agent(self.name);
            let count = self.per_agent.get(agent).unwrap_or(&0) + claimed.get(agent).unwrap_or(&0);
            let own = self.members(slot).filter(|(_, instance)| instance.agent == *agent).count();
            count as usize >= limit as usize + own
        })
    }

    /// Claims the room for the successor of an instance that this step retires.
    pub(crate) fn claim(&mut self, id: SlotId, slot: &Slot, wanted: &'a ServiceSpec, room: Room<'a>) {
        self.pin_volumes(room.agent, wanted);
        if slot.claim.as_ref() != Some(&room.agent.id) {
            self.act(ServiceAction::Claim(id, room.agent.id.clone()));
        }
        self.context.cluster.claim(self.name, id, room);
    }

    /// Checks that an instance of `wanted` could start after `old` has ended. Returns `None` if it need not have room now.
    pub(crate) fn check_successor(
        &mut self,
        slot: &Slot,
        old: Member<'a>,
        wanted: &'a ServiceSpec,
    ) -> Result<Option<Room<'a>>, WaitReason> {
        let (agents, template, release) =
            (self.eligible(slot, wanted)?, &wanted.template, self.release_of(old));
        let own = agents.iter().find(|agent| agent.id == old.1.agent);
        let room = match own.map(|agent| self.context.cluster.room_on(agent, template, &release)) {
            Some(Ok(room)) => Ok(room),
            Some(Err(reason)) => {
                self.spare_room(slot, wanted, &release, false).map_err(|other| other.max(reason))
            }
            None if wanted.is_bound_to_agent() && self.must_leave(old.1) => {
                return self.context.cluster.check_size(&agents, template).map(|()| None);
            }
            None => self.spare_room(slot, wanted, &release, false),
        };
        room.map(Some)
    }

    /// Returns true if an instance cannot wait for the room of its successor. If its volume has moved, it must not write to the old
    /// copy any longer. That may also be true of an instance whose definition is lost.
    fn must_leave(&self, instance: &Instance) -> bool {
        let spec = instance.revision.and_then(|revision| self.context.stack.spec(self.name, revision));
        spec.is_none_or(|spec| spec.is_global || self.pins(spec).any(|pin| *pin != instance.agent))
    }

    pub(crate) fn release_of(&self, (id, instance): Member<'a>) -> Release<'a> {
        let task = self.context.state.task(&self.context.stack.framework, id);
        let resources = task.map(|task| task.spec.resources.without_allocation()).unwrap_or_default();
        Release { agent: Some(&instance.agent), resources }
    }
}

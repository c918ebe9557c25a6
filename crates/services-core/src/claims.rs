//! Keeps room for the successor of an instance that has ended, or that stops first.
//!
//! Resources return to the allocator when an instance ends. The stack's other slots would then take them, for example for a
//! further replica that has waited for quota, and a database would stay down after its update. Each slot therefore has a claim to
//! room on one agent. Every decision begins by setting this room aside, and only the slot itself may use it. A claim binds only
//! the stack: the allocator knows nothing of it.

use mesarch_state::{
    command::ServiceAction,
    model::stack::{ServiceSpec, Slot, SlotId, WaitReason},
};

use crate::{
    placement::{Release, Room},
    reconciler::{Member, Reconciler},
};

impl<'a> Reconciler<'a, '_> {
    /// Sets aside the claimed room of each slot without an instance in service, if that room still exists.
    pub(crate) fn renew_claims(&mut self) {
        let Some(revision) = self.service.revision.filter(|_| self.spec.job.is_none()) else { return };
        for (id, slot) in self.service.slots.iter().filter(|(_, slot)| !slot.is_complete) {
            let reachable = || self.members(*id).filter(|(_, instance)| instance.is_reachable);
            if reachable().any(|(_, instance)| instance.retirement.is_none()) {
                continue;
            }
            let Some(agent) = slot.claim.as_ref().and_then(|agent| self.context.state.agent(agent)) else {
                continue;
            };
            let stopping = reachable().max_by_key(|(_, instance)| instance.agent == agent.id);
            let release = stopping.map(|member| self.release_of(member)).unwrap_or_default();
            let wanted = self.spec_in(self.wanted_revision(slot, revision));
            if self.is_usable(agent)
                && self.matches(agent, wanted)
                && let Ok(room) = self.context.cluster.room_on(agent, &wanted.template, &release)
            {
                self.context.cluster.claim(self.name, *id, room);
            }
        }
    }

    /// Claims the room for the successor of an instance that this step retires.
    pub(crate) fn claim(&mut self, id: SlotId, slot: &Slot, room: Room<'a>) {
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
            // Its volume has moved, and it must not write to the old copy any longer.
            None if wanted.is_bound_to_agent() => {
                return self.context.cluster.check_size(&agents, template).map(|()| None);
            }
            None => self.spare_room(slot, wanted, &release, false),
        };
        room.map(Some)
    }

    pub(crate) fn release_of(&self, (id, instance): Member<'a>) -> Release<'a> {
        let task = self.context.state.task(&self.context.stack.framework, id);
        let resources = task.map(|task| task.spec.resources.without_allocation()).unwrap_or_default();
        Release { agent: Some(&instance.agent), resources }
    }
}

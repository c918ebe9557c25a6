//! The traces that stacks leave of their data, also after their removal.

use mesarch_types::data::VolumeId;

use super::{Stack, VolumeUse, volumes_of_task};
use crate::machine::State;

impl State {
    /// Returns true if a stack may have used a named volume, so that some agent may have its data.
    pub fn has_history(&self, id: &VolumeId) -> bool {
        self.volume(id).is_some()
            || self.removed_stacks.iter().any(|removed| removed.has_used(id))
            || self.stacks().any(|stack| self.has_used_without_record(stack, id))
    }

    fn has_used_without_record(&self, stack: &Stack, id: &VolumeId) -> bool {
        if stack.inherited.contains(id) || stack.released.contains(id) {
            return true;
        }

        // A restored backup lacks the records of newer volumes.
        let mut of_tasks = self.unknown_instances(stack).flat_map(volumes_of_task);
        if of_tasks.any(|own| own == *id) || stack.reported_uses().any(|used| used.volume == *id) {
            return true;
        }

        // The volumes of global and ephemeral services get no record.
        let mut specs = stack.revisions.values().flat_map(|revision| revision.services.values());
        specs.any(|spec| {
            let usage = spec.template.volumes.get(id.as_str());
            usage.is_some_and(|usage| spec.is_global || *usage == VolumeUse::Ephemeral)
        })
    }
}

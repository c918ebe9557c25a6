//! The traces that stacks leave of their data, also after their removal.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_types::{
    Role,
    data::{VolumeId, VolumeKind},
};

use super::{Location, Stack, VolumeUse, volumes_of_task};
use crate::machine::State;

impl State {
    /// The local volumes that the stacks with this name have left, by the role of the stack. A stack with
    /// another role would get new, empty volumes. It would find host paths and shared data, so they are not
    /// listed.
    pub fn volumes_left_by(&self, name: &str) -> BTreeMap<&Role, BTreeSet<&VolumeId>> {
        let mut volumes = Vec::new();
        for (id, volume) in self.volumes() {
            if volume.stack == name && matches!(volume.location, Location::Local(_) | Location::Restored(_)) {
                volumes.push((&volume.role, id));
            }
        }
        for removed in self.removed_stacks.iter().filter(|removed| removed.name == name) {
            volumes.extend(removed.global_volumes.iter().map(|id| (&removed.role, id)));
        }

        let mut by_role = BTreeMap::<_, BTreeSet<_>>::new();
        for (role, id) in volumes {
            if !matches!(id.kind(), VolumeKind::Path(_)) {
                by_role.entry(role).or_default().insert(id);
            }
        }
        by_role
    }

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

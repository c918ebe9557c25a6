//! Storage of reservations and volumes that operators and frameworks create on the agent's resources.
//!
//! The masters' log is authoritative, so the agent replaces its stored version whenever the leader sends a
//! different one. The received version is never older than the stored one, because links keep the order and
//! the fence excludes former leaders. A cluster that was restored from a backup adopts the stored version
//! before it changes anything.
//!
//! The resources that an agent reports are never changed. Reservations and volumes are stored beside it,
//! before the agent answers and before any launch that uses them.

use std::collections::BTreeSet;

use mesarch_types::{DiskSource, Resource, ResourceVersion, Resources, Role};

use crate::{Agent, Output, Record, ResourceFacts, ToMaster, agent::StepOutput};

impl Agent {
    /// Stores a new version of the resource changes and confirms it, as soon as all destroyed volumes are
    /// wiped.
    pub(crate) fn store_resources(&mut self, out: &mut StepOutput, received: ResourceFacts) {
        let present = &self.durable.resources;
        if received.version != present.version {
            let wiped_now = self.volumes_gone(&received);
            let gone = present.gone.saturating_add(&wiped_now);
            self.commit(out, Record::Resources(ResourceFacts { gone, ..received }));
            self.align_volumes(out, wiped_now);
        }
        self.confirm_resources(out);
    }

    /// Removes wiped volumes from the stored list. Tasks can then use new volumes in the same place.
    pub(crate) fn volumes_wiped(&mut self, out: &mut StepOutput, volumes: &Resources) {
        let present = self.durable.resources.clone();
        let gone = present.gone.saturating_sub(volumes);
        self.commit(out, Record::Resources(ResourceFacts { gone, ..present }));
        self.align_volumes(out, Resources::default());
        if self.attached() {
            self.confirm_resources(out);
        }
    }

    fn confirm_resources(&self, out: &mut StepOutput) {
        if self.durable.resources.gone.is_empty() {
            out.master(ToMaster::ResourcesStored(self.durable.resources.version));
        }
    }

    /// The version to confirm in the handshake. While a volume is being wiped, the masters send their version
    /// again.
    pub(crate) fn confirmed_resources(&self) -> ResourceVersion {
        let present = &self.durable.resources;
        if present.gone.is_empty() { present.version } else { ResourceVersion::default() }
    }

    /// Returns the volumes that must be removed from disk.
    fn volumes_gone(&self, received: &ResourceFacts) -> Resources {
        let before = &self.durable.resources;
        let kept: BTreeSet<VolumeKey<'_>> = received.made.iter().filter_map(volume_key).collect();
        before.made.filter(|volume| volume_key(volume).is_some_and(|key| !kept.contains(&key)))
    }

    /// Requests that the stored volumes exist on disk, and that those in `gone` are wiped. This is repeated
    /// at start, because a crash may have interrupted it.
    pub(crate) fn align_volumes(&self, out: &mut StepOutput, gone: Resources) {
        let made = self.durable.resources.made.clone();
        if made.iter().any(Resource::is_persistent) || !gone.is_empty() {
            out.outputs.push(Output::Volumes { made, gone });
        }
    }

    /// Returns true if the agent has the reservations and volumes that a task uses. An agent that has never
    /// received a version accepts all, because its cluster does not send them.
    pub(crate) fn has_converted(&self, wanted: &Resources) -> bool {
        let known = &self.durable.resources;
        known.version == Default::default() || known.made.contains(&wanted.with_volumes_of(&known.made))
    }
}

/// Role, id, and disk of a volume, but not its size.
type VolumeKey<'a> = (&'a Role, &'a str, DiskSource, Option<&'a str>);

/// Returns `None` if the resource is not a persistent volume.
fn volume_key(volume: &Resource) -> Option<VolumeKey<'_>> {
    let disk = volume.disk.as_ref()?;
    Some((volume.reserved_role()?, disk.persistence_id.as_deref()?, disk.source, disk.source_id.as_deref()))
}

#[cfg(test)]
mod tests;

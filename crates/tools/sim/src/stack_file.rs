//! The file of the stack that a user edits, reduced to the fields that matter for data.

use std::collections::BTreeMap;

use mesarch_proto::{mesos::v1, stack as pb};
use mesarch_state::model::stack::{Revision, ServiceSpec};
use mesarch_types::data::VolumeId;

use crate::{
    convert::Program,
    stacks::{self, PLAIN},
};

/// The name of the stack.
pub(crate) const WIKI: &str = "wiki";
/// The deadline of rollouts, in ms. It is short, so that rollouts without a fitting agent fail within a run.
const DEADLINE_MS: u64 = 30_000;

/// The services by name.
pub(crate) type StackFile = BTreeMap<String, Definition>;
/// The mounts by their path in the container.
pub(crate) type Mounts = BTreeMap<String, Mount>;

#[derive(Clone, Debug)]
pub(crate) struct Definition {
    pub(crate) command: String,
    pub(crate) replicas: u32,
    pub(crate) mounts: Mounts,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Mount {
    /// The name of a volume, or a host path.
    pub(crate) source: String,
    pub(crate) is_writable: bool,
}

impl Mount {
    pub(crate) fn of(volume: &v1::Volume) -> Self {
        let named = volume.source.as_ref().and_then(|source| source.docker_volume.as_ref());
        Self {
            source: named.map_or(volume.host_path(), |named| &named.name).to_owned(),
            is_writable: volume.mode() == v1::volume::Mode::Rw,
        }
    }

    pub(crate) fn id(&self) -> VolumeId {
        VolumeId::of_source(WIKI, &self.source)
    }

    pub(crate) fn at(&self, path: &str) -> v1::Volume {
        let mode = if self.is_writable { v1::volume::Mode::Rw } else { v1::volume::Mode::Ro };
        let mut volume =
            v1::Volume { mode: mode.into(), container_path: path.to_owned(), ..Default::default() };
        if self.source.starts_with('/') {
            volume.host_path = Some(self.source.clone());
        } else {
            let source = volume.source.get_or_insert_default();
            source.r#type = Some(v1::volume::source::Type::DockerVolume.into());
            source.docker_volume.get_or_insert_default().name.clone_from(&self.source);
        }
        volume
    }
}

/// The volumes of the writable mounts.
pub(crate) fn written(mounts: &Mounts) -> impl Iterator<Item = VolumeId> {
    mounts.values().filter(|mount| mount.is_writable).map(Mount::id)
}

pub(crate) fn writes(mounts: &Mounts, volume: &VolumeId) -> bool {
    written(mounts).any(|own| own == *volume)
}

impl Definition {
    pub(crate) fn of(spec: &ServiceSpec) -> Self {
        let program = Program::of(&spec.template.task).expect("a template has a command");
        Self { command: program.command, replicas: spec.replicas.unwrap_or(1), mounts: program.mounts }
    }

    fn service(&self, name: &str) -> pb::Service {
        let mut service = PLAIN.service(&self.command, self.replicas, "cpus:0.1");
        name.clone_into(&mut service.name);
        service.update.get_or_insert_default().deadline_ms = Some(DEADLINE_MS);
        service.task.get_or_insert_default().container.get_or_insert_default().volumes =
            self.mounts.iter().map(|(path, mount)| mount.at(path)).collect();
        service
    }
}

pub(crate) fn compile(file: &StackFile) -> Revision {
    let services: Vec<_> = file.iter().map(|(name, definition)| definition.service(name)).collect();
    stacks::revision(&services)
}

pub(crate) fn decompile(revision: &Revision) -> StackFile {
    revision.services.iter().map(|(name, spec)| (name.clone(), Definition::of(spec))).collect()
}

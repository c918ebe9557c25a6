//! The definition of a service, reduced to the fields that matter to the simulation.

use std::{collections::BTreeMap, sync::Arc};

use mesarch_mesos_api::convert::{ResourceForm, resources_to_v1};
use mesarch_proto::{mesos::v1, stack as pb};
use mesarch_state::model::stack::Revision;
use mesarch_types::{Millis, data::VolumeId};
use serde::{Deserialize, Serialize};

use super::is_default;
use crate::convert;

/// The command of a version that always crashes.
pub(crate) const BROKEN: &str = "broken";
/// The container path of the VOLUME in the only image.
pub(crate) const DATA_PATH: &str = "/data";
/// The shutdown delay of the services with a health check.
pub(crate) const SHUTDOWN_DELAY: Millis = Millis(2500);
/// Time for which an instance must be ready to be stable, in the services that state it.
const MONITOR: Millis = Millis(1000);

/// The mounts by their path in the container.
pub(crate) type Mounts = BTreeMap<String, Mount>;

/// A service in the file of a stack.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Service {
    /// The name within the stack.
    pub name: &'static str,
    /// Number of instances, unless the service is global.
    #[serde(default = "one")]
    pub replicas: u32,
    /// The CPUs of an instance.
    pub cpus: f64,
    /// The memory of an instance, in MB; 0 for the default.
    #[serde(skip_serializing_if = "is_default")]
    pub mem: u32,
    /// The GPUs of an instance.
    #[serde(skip_serializing_if = "is_default")]
    pub gpus: u32,
    /// A fixed port on the agent.
    #[serde(skip_serializing_if = "is_default")]
    pub port: Option<u16>,
    /// The release. A change replaces the instances.
    #[serde(skip_serializing_if = "is_default")]
    pub version: u32,
    /// True if the program crashes within a second.
    #[serde(skip_serializing_if = "is_default")]
    pub is_broken: bool,
    /// True for one instance on each agent.
    #[serde(skip_serializing_if = "is_default")]
    pub is_global: bool,
    /// True if the service has a health check, and a shutdown delay.
    #[serde(skip_serializing_if = "is_default")]
    pub has_check: bool,
    /// True if an instance stops before its successor starts.
    #[serde(skip_serializing_if = "is_default")]
    pub stops_first: bool,
    /// True for `failure_action: rollback`.
    #[serde(skip_serializing_if = "is_default")]
    pub rolls_back: bool,
    /// Number of slots that are updated together.
    #[serde(skip_serializing_if = "is_default")]
    pub parallelism: Option<u32>,
    /// Time without progress after which a rollout fails.
    #[serde(skip_serializing_if = "is_default")]
    pub deadline_seconds: Option<u64>,
    /// `restart_policy.delay`.
    #[serde(skip_serializing_if = "is_default")]
    pub restart_delay_seconds: Option<u64>,
    /// `stop_grace_period`.
    #[serde(skip_serializing_if = "is_default")]
    pub grace_seconds: Option<i64>,
    /// True if the service has an image with a VOLUME. The masters learn of it from the first TASK_RUNNING.
    #[serde(skip_serializing_if = "is_default")]
    pub has_image: bool,
    /// The volumes, by their path in the container.
    #[serde(skip_serializing_if = "is_default")]
    pub mounts: Mounts,
    /// True if the file declares that the replicas may write the same data.
    #[serde(skip_serializing_if = "is_default")]
    pub replicas_share_data: bool,
}

fn one() -> u32 {
    1
}

/// A named volume or a host path in a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// The name of a volume, or a host path. Paths below `/nfs` are on a network file system.
    pub source: String,
    /// False for a read-only mount.
    pub is_writable: bool,
}

impl Mount {
    pub(crate) fn of(volume: &v1::Volume) -> Self {
        let named = volume.source.as_ref().and_then(|source| source.docker_volume.as_ref());
        Self {
            source: named.map_or(volume.host_path(), |named| &named.name).to_owned(),
            is_writable: volume.mode() == v1::volume::Mode::Rw,
        }
    }

    pub(crate) fn id(&self, stack: &str) -> VolumeId {
        VolumeId::of_source(stack, &self.source)
    }

    fn at(&self, path: &str) -> v1::Volume {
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

/// The sources of the writable mounts.
pub(crate) fn written(mounts: &Mounts) -> impl Iterator<Item = &String> {
    mounts.values().filter(|mount| mount.is_writable).map(|mount| &mount.source)
}

pub(crate) fn writes(mounts: &Mounts, source: &str) -> bool {
    written(mounts).any(|own| own == source)
}

impl Service {
    pub(crate) fn command(&self) -> String {
        if self.is_broken { BROKEN.to_owned() } else { format!("version-{}", self.version) }
    }

    pub(crate) fn definition(&self) -> pb::Service {
        let update = pb::Update {
            parallelism: self.parallelism,
            // With a check and the default, instances of a proven revision take over early.
            monitor_ms: if self.has_check && self.replicas > 1 { None } else { Some(MONITOR.0) },
            stop_first: Some(self.stops_first),
            roll_back_on_failure: self.rolls_back,
            deadline_ms: self.deadline_seconds.map(|seconds| seconds * 1000),
            ..Default::default()
        };
        let port = self.port.map(|port| pb::Port { host: port.into(), ..Default::default() });

        pb::Service {
            name: self.name.to_owned(),
            task: Some(self.task()),
            is_global: self.is_global,
            replicas: (!self.is_global).then_some(self.replicas),
            ports: port.into_iter().collect(),
            update: Some(update),
            disable_check: !self.has_check,
            replace_unhealthy_after_ms: Some(1000),
            restart_delay_ms: self.restart_delay_seconds.map(|seconds| seconds * 1000),
            backoff_max_ms: Some(4000),
            replicas_share_data: self.replicas_share_data,
            shutdown_delay_ms: Some(if self.has_check { SHUTDOWN_DELAY.0 } else { 0 }),
            ..Default::default()
        }
    }

    fn task(&self) -> v1::TaskInfo {
        let resources = format!("cpus:{};mem:{};gpus:{}", self.cpus, self.mem, self.gpus);
        let mut task = v1::TaskInfo {
            command: Some(v1::CommandInfo { value: Some(self.command()), ..Default::default() }),
            resources: resources_to_v1(&convert::resources(&resources), ResourceForm::New),
            ..Default::default()
        };

        if self.has_check {
            task.health_check.get_or_insert_default().set_type(v1::health_check::Type::Command);
        }
        if let Some(seconds) = self.grace_seconds {
            let grace_period = Some(v1::DurationInfo { nanoseconds: seconds * 1_000_000_000 });
            task.kill_policy = Some(v1::KillPolicy { grace_period });
        }
        if self.has_image {
            task.container.get_or_insert_default().docker.get_or_insert_default().image = "search:1".into();
        }
        for (path, mount) in &self.mounts {
            task.container.get_or_insert_default().volumes.push(mount.at(path));
        }
        task
    }
}

/// Checks definitions and fills in their defaults, as the masters' API does.
pub(crate) fn compile(definitions: &[pb::Service]) -> Revision {
    let compiled = mesarch_services_core::compile(definitions, |_, _| Ok(()));
    let mut services = compiled.expect("the services of a scenario are valid");

    // The simulator has no containers with networks, so it declares that only forwarders reach them.
    for spec in services.values_mut().map(Arc::make_mut) {
        spec.may_stop_early = spec.shutdown_delay > Millis::ZERO;
    }
    Revision { services, ..Revision::default() }
}

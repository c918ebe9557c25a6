//! Revisions: the immutable definitions of a stack. All defaults are filled in.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use bytes::Bytes;
use mesarch_proto::{fields, instructions::Instructions, mesos::v1::TaskInfo};
use mesarch_types::{
    Constraint, Millis, Quantities, Role, WallMillis, archive::SEED_PATH_PREFIX, cbor, data::VolumeId,
    user_namespace::UserNamespace,
};
use minicbor::{Decode, Encode};
use prost::Message;
use serde::Serialize;

use super::Instance;
use crate::command::json;

/// One definition of a stack, with its files and the values of its secrets.
#[derive(Clone, Debug, Default, PartialEq, Encode, Decode, Serialize)]
pub struct Revision {
    /// Services and jobs by name.
    #[cbor(n(0), with = "cbor")]
    pub services: BTreeMap<String, Arc<ServiceSpec>>,
    /// The user who deployed the revision; empty without security.
    #[n(1)]
    pub author: String,
    /// The cause of the revision, for people.
    #[n(2)]
    pub description: String,
    /// Time of the request, for display.
    #[n(3)]
    pub at: WallMillis,
    /// The stored secrets whose values the revision has copied.
    #[n(4)]
    pub secrets: BTreeSet<String>,
    /// True if the last rollout of one of its definitions has failed, also under an earlier revision.
    #[n(5)]
    pub has_failed: bool,
    /// True if the revision returns to an earlier one. Jobs that have succeeded with its templates then do
    /// not run again.
    #[n(6)]
    pub is_rollback: bool,
    /// The detached runs that must have succeeded before this one starts. Needs feature level 2.
    #[cbor(n(7), default, skip_if = "cbor::is_default")]
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub after: BTreeSet<String>,
}

/// Definition of a service or job.
#[derive(Clone, Debug, Default, PartialEq, Encode, Decode, Serialize)]
pub struct ServiceSpec {
    /// The content of each instance.
    #[n(0)]
    pub template: Template,
    /// True if each matching agent has one slot.
    #[n(1)]
    pub is_global: bool,
    /// Number of slots; `None` keeps the present number.
    #[n(2)]
    pub replicas: Option<u32>,
    /// Conditions for the start of a rollout.
    #[n(3)]
    pub depends_on: BTreeMap<String, Condition>,
    /// Rules for the choice of agents.
    #[n(4)]
    pub placement: Placement,
    /// Rules for rollouts.
    #[n(5)]
    pub update: UpdatePolicy,
    /// Rules for repairs.
    #[n(6)]
    pub restart: RestartPolicy,
    /// Time between the retirement of a ready instance and its signal.
    #[n(7)]
    pub shutdown_delay: Millis,
    /// `None` for a service.
    #[n(8)]
    pub job: Option<JobSpec>,
    /// Labels of the service itself.
    #[n(9)]
    pub labels: BTreeMap<String, String>,
    /// The ports on every agent, each with the target of one of the template's TCP ports.
    #[cbor(n(10), default, skip_if = "cbor::is_default")]
    pub published: BTreeMap<u16, u16>,
    /// The addresses of those ports on every agent that have their own.
    #[cbor(n(11), default, skip_if = "cbor::is_default")]
    pub published_addresses: BTreeMap<u16, IpAddr>,
    /// Further host names of the service in its stack and its networks, in lower case.
    #[cbor(n(12), default, skip_if = "cbor::is_default")]
    pub aliases: BTreeSet<String>,
    /// True if the definition asks for ports on the agent, for proxies and Prometheus.
    #[cbor(n(13), default, skip_if = "cbor::is_default")]
    pub is_discoverable: bool,
    /// True if [`Self::shutdown_delay`] is only an upper bound: the definition states none, and only
    /// forwarders reach the instances.
    #[cbor(n(20), default, skip_if = "cbor::is_default")]
    pub may_stop_early: bool,
    /// True if the definition declares that the replicas may write the same data.
    #[cbor(n(21), default, skip_if = "cbor::is_default")]
    #[serde(skip_serializing_if = "cbor::is_default")]
    pub replicas_share_data: bool,
}

/// Everything that an instance runs. Each change replaces the instances, except that of the seed of a volume.
#[derive(Clone, Debug, Default, PartialEq, Encode, Decode, Serialize)]
pub struct Template {
    /// Encoding of a `mesos.v1.TaskInfo` without ids and resources. Its secrets are sealed.
    #[serde(serialize_with = "json::message::<TaskInfo, _>")]
    #[cbor(n(0), with = "cbor")]
    pub task: Bytes,
    /// Resources of one instance, without ports.
    #[n(1)]
    pub resources: Quantities,
    /// Ports of one instance.
    #[n(2)]
    pub ports: Vec<Port>,
    /// The names of the volumes and the host paths in `task` that have data.
    #[n(3)]
    pub volumes: BTreeMap<String, VolumeUse>,
    /// True if `task` writes to a named volume or a host path, even if that data may be lost.
    #[n(4)]
    pub writes_data: bool,
    /// The named volumes and host paths in `task`, with or without data, by their path in the container.
    #[cbor(n(5), default, skip_if = "cbor::is_default")]
    pub mounts: BTreeMap<String, Mount>,
    /// The revision that has asked to pull the image again, or 0.
    #[n(6)]
    pub pulled_in: u32,
    /// The revision that has asked for a restart, or 0.
    #[n(7)]
    pub restarted_in: u32,
    /// Hash of the fields above.
    #[n(8)]
    pub fingerprint: Fingerprint,
    /// Equal in templates that use the same digest. Otherwise any change could return to an old image that
    /// some agent still has.
    #[n(9)]
    pub image_key: Fingerprint,
    /// The services of other stacks that instances may reach, by their host name. [`Self::fingerprint`]
    /// includes them.
    #[cbor(n(10), default, skip_if = "cbor::is_default")]
    pub links: BTreeMap<String, ServiceLink>,
    /// True for a service with an image whose data must not be lost.
    #[n(11)]
    pub may_keep_anonymous_volumes: bool,
    /// True if `task` runs only on a Docker Engine that remaps users.
    #[cbor(n(12), default, skip_if = "cbor::is_default")]
    pub needs_user_namespace: bool,
    /// The external networks, which the service shares with other stacks of the same role.
    #[cbor(n(13), default, skip_if = "cbor::is_default")]
    pub networks: BTreeSet<String>,
    /// True for a global service whose containers have nothing to call, and so get no resolver. The deploy
    /// that adds the first service to call thus replaces them.
    #[cbor(n(14), default, skip_if = "cbor::is_default")]
    pub lacks_names: bool,
    /// The ports on which the program listens for other services. They get no port on the agent.
    #[cbor(n(15), default, skip_if = "cbor::is_default")]
    pub exposed_ports: Vec<PortRange>,
    /// The users of a Docker container on an engine that remaps users.
    #[cbor(n(16), default, skip_if = "cbor::is_default")]
    pub user_namespace: UserNamespace,
    /// The container paths of the writable mounts that cannot have data, such as a tmpfs.
    #[cbor(n(17), default, skip_if = "cbor::is_default")]
    pub scratch_paths: BTreeSet<String>,
    /// The container paths of the anonymous volumes that the definition declares.
    #[cbor(n(18), default, skip_if = "cbor::is_default")]
    pub anonymous_paths: BTreeSet<String>,
    /// Encoding of the part of the [`Instructions`] that comes from the definition.
    #[cbor(n(19), with = "cbor", default, skip_if = "cbor::is_default")]
    pub instructions: Bytes,
    /// The number of the command's first words that the command of a run does not replace.
    #[cbor(n(20), default, skip_if = "cbor::is_default")]
    pub entrypoint_words: u32,
}

/// A named volume, or a host path that is no system path.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct Mount {
    /// A name, or an absolute path without redundant parts.
    #[n(0)]
    pub source: String,
    /// False for a read-only mount.
    #[n(1)]
    pub is_writable: bool,
    /// The server and the directory of a network file system. Volumes with different names may share them.
    #[n(2)]
    pub remote: Option<String>,
}

impl Mount {
    /// The name of the files in all stacks.
    pub fn files(&self) -> &str {
        self.remote.as_deref().unwrap_or(&self.source)
    }
}

/// The kind of a mount that has data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
#[cbor(index_only)]
pub enum VolumeUse {
    /// A named volume or a host path that is created at its first use. The agents may report that a path is
    /// shared.
    #[n(0)]
    Own,
    /// A named volume that must exist already. The agents report whether it is shared.
    #[n(1)]
    External,
    /// A named volume that every agent can mount.
    #[n(2)]
    Shared,
    /// Like [`Self::Own`], but it counts only if the agents report that it is shared. Local data may be lost.
    #[n(3)]
    Ephemeral,
}

impl VolumeUse {
    /// Returns true if a local copy keeps its users on one agent.
    pub fn binds(self) -> bool {
        matches!(self, Self::Own | Self::External)
    }
}

/// A service of another stack.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct ServiceLink {
    /// `STACK/SERVICE`.
    #[n(0)]
    pub service: String,
    /// The role of that stack at the time of the deploy. The link does not lead to a later stack of another
    /// role.
    #[n(1)]
    pub role: Role,
}

/// Hash of a [`Template`]. Instances with another one are outdated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Serialize)]
#[cbor(transparent)]
pub struct Fingerprint(#[n(0)] pub u32);

impl Template {
    /// Computes the hashes after a change of the other fields.
    pub fn update_fingerprint(&mut self) {
        let hash = |bytes: Vec<u8>| Fingerprint(xxhash_rust::xxh3::xxh3_64(&bytes) as u32);
        (self.fingerprint, self.image_key) = Default::default();
        self.fingerprint = hash(cbor::to_vec(&self.without_seeds()));
        self.image_key = hash(cbor::to_vec(&(self.image(), self.pulled_in)));
    }

    /// Drops the first content of volumes. It differs between checkouts, and a running instance has its
    /// volumes already.
    fn without_seeds(&self) -> Self {
        let mut task = TaskInfo::decode(self.task.clone()).unwrap_or_default();
        let Some(container) = &mut task.container else { return self.clone() };
        container.volumes.retain(|volume| !volume.container_path.starts_with(SEED_PATH_PREFIX));
        Self { task: task.encode_to_vec().into(), ..self.clone() }
    }

    /// The instructions that all instances share.
    pub fn decode_instructions(&self) -> Instructions {
        Instructions::decode(self.instructions.clone()).unwrap_or_default()
    }

    /// The number of bytes that each instance copies into its task.
    pub fn task_bytes(&self) -> usize {
        self.task.len() + self.instructions.len()
    }

    /// Returns true if a mount takes the place of an anonymous volume at this container path.
    pub fn covers(&self, path: &str) -> bool {
        self.mounts.contains_key(path) || self.scratch_paths.contains(path)
    }

    /// The container paths of the writable mounts of all kinds.
    pub(super) fn writable_paths(&self) -> impl Iterator<Item = &String> {
        let with_source = self.mounts.iter().filter(|(_, mount)| mount.is_writable).map(|(path, _)| path);
        with_source.chain(&self.scratch_paths).chain(&self.anonymous_paths)
    }

    /// The ports for which an instance gets a port on its agent.
    pub fn agent_ports(&self) -> impl Iterator<Item = &Port> {
        self.ports.iter().filter(|port| !port.is_container_only)
    }

    /// Returns true if the instances can write to this named volume or host path.
    pub fn writes(&self, source: &str) -> bool {
        self.mounts.values().any(|mount| mount.is_writable && mount.source == source)
    }

    /// The named volumes and host paths that the instances can write.
    pub fn writable_mounts(&self) -> impl Iterator<Item = &Mount> {
        self.mounts.values().filter(|mount| mount.is_writable)
    }

    /// The writable mounts whose data must not be lost.
    pub fn written_data(&self) -> impl Iterator<Item = &Mount> {
        self.writable_mounts().filter(|mount| {
            self.volumes.get(&mount.source).is_some_and(|usage| *usage != VolumeUse::Ephemeral)
        })
    }

    /// The named volumes on the agent's disk that the instances write.
    pub fn written_volumes(&self) -> Vec<VolumeId> {
        self.volumes
            .iter()
            .filter(|(source, usage)| **usage != VolumeUse::Shared && !source.starts_with('/'))
            .filter(|(name, _)| self.writes(name))
            .map(|(name, _)| VolumeId::from(name.as_str()))
            .collect()
    }

    /// The name of the image, if the instances have one.
    pub fn image(&self) -> Option<&str> {
        fields::TaskInfo(&self.task).image()
    }

    /// Returns true if the templates are equal except for restarts and seeds.
    pub fn runs_like(&self, other: &Self) -> bool {
        let hashes =
            Self { fingerprint: other.fingerprint, image_key: other.image_key, ..self.without_seeds() };
        Self { restarted_in: other.restarted_in, ..hashes } == other.without_seeds()
    }

    /// The limit for memory without a quota, in MB. It may be infinite.
    pub fn memory_limit(&self) -> Option<f64> {
        Some(TaskInfo::decode(self.task.clone()).ok()?.limits.get("mem")?.value)
    }

    /// Describes the limit that a quota for memory gives an instance. `None` if the template has that limit
    /// itself.
    pub fn limit_from_quota(&self) -> Option<String> {
        let reserved = self.resources.get("mem");
        let limit = self.memory_limit()?;
        if limit <= reserved.to_f64().ceil() {
            return None;
        }

        // Under a quota, a deploy reserves the limit. A higher limit is therefore older than the quota.
        let remedy = if limit.is_finite() {
            format!("deploy the file again to reserve its limit of {limit} MB")
        } else {
            "set `deploy.resources.limits.memory` to what it needs".to_owned()
        };
        Some(format!(
            "the quota limits the memory of each instance to its reservation of {reserved} MB; {remedy}"
        ))
    }

    /// The name of the image, unless it has a digest.
    pub fn tag(&self) -> Option<&str> {
        self.image().filter(|image| !image.contains('@'))
    }

    /// Returns true for a tag with `pull_policy: always`.
    pub fn always_pulls(&self) -> bool {
        if self.tag().is_none() {
            return false;
        }
        let container =
            TaskInfo::decode(self.task.clone()).ok().and_then(|task| task.container).unwrap_or_default();
        container.docker.is_some_and(|docker| docker.force_pull_image())
            || container.mesos.and_then(|mesos| mesos.image).is_some_and(|image| !image.cached())
    }
}

/// A port of an instance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct Port {
    /// The port in a container with its own network; `None` for the same as on the agent.
    #[n(0)]
    pub target: Option<u16>,
    /// `None` for any offered port. A fixed port is a resource only on the agents that offer it.
    #[n(1)]
    pub host: Option<u16>,
    /// False for TCP.
    #[n(2)]
    pub is_udp: bool,
    /// The address at which the port is published, which may be unspecified. `None` for an internal port.
    #[n(3)]
    pub address: Option<IpAddr>,
    /// True if the instance gets no port on its agent for this target. Only the forwarder reaches it, at the
    /// address of the container.
    #[cbor(n(4), default, skip_if = "cbor::is_default")]
    pub is_container_only: bool,
}

impl Port {
    /// The number and the protocol of a fixed port. Each pair has one user on an agent.
    pub fn fixed(&self) -> Option<(u16, bool)> {
        Some((self.host?, self.is_udp))
    }

    /// Returns true if no other machine reaches the port.
    pub fn is_on_loopback(&self) -> bool {
        self.address.is_some_and(|address| address.is_loopback())
    }
}

/// Consecutive ports in a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct PortRange {
    /// The lowest port.
    #[n(0)]
    pub first: u16,
    /// The highest port.
    #[n(1)]
    pub last: u16,
    /// False for TCP.
    #[n(2)]
    pub is_udp: bool,
}

/// The state that a dependency must reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
#[cbor(index_only)]
pub enum Condition {
    /// An instance of its newest definition runs.
    #[n(0)]
    Started,
    /// Such an instance is ready.
    #[n(1)]
    Healthy,
    /// The job has succeeded.
    #[n(2)]
    Completed,
}

/// Rules for the choice of agents.
#[derive(Clone, Debug, Default, PartialEq, Encode, Decode, Serialize)]
pub struct Placement {
    /// Conditions that an agent must all satisfy.
    #[n(0)]
    pub constraints: Vec<Constraint>,
    /// Attributes over whose values the instances are spread, the most important first.
    #[n(1)]
    pub spread: Vec<String>,
    /// Maximum number of instances on one agent.
    #[n(2)]
    pub max_replicas_per_node: Option<u32>,
}

/// Rules for rollouts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct UpdatePolicy {
    /// Number of slots that are updated together; at least 1.
    #[n(0)]
    pub parallelism: u32,
    /// Pause after the update of a slot.
    #[n(1)]
    pub delay: Millis,
    /// Time for which an instance must be ready to be stable, if the definition states it. Every
    /// replacement then waits for this time, also with a proven template.
    #[n(2)]
    pub monitor: Option<Millis>,
    /// True if an instance ends before its successor starts.
    #[n(3)]
    pub stop_first: bool,
    /// True if a failed rollout does not roll back.
    #[n(4)]
    pub pause_on_failure: bool,
    /// Time without progress after which a rollout or a run fails.
    #[n(5)]
    pub deadline: Millis,
    /// True if a failed update rolls back even after a start with writable data.
    #[cbor(n(6), default, skip_if = "cbor::is_default")]
    pub roll_back_on_failure: bool,
}

impl UpdatePolicy {
    /// Default of `monitor`.
    pub const MONITOR_DEFAULT: Millis = Millis::from_secs(10);

    /// Time for which an instance must be ready to be stable.
    pub fn stable_after(&self) -> Millis {
        self.monitor.unwrap_or(Self::MONITOR_DEFAULT)
    }
}

/// Rules for repairs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct RestartPolicy {
    /// Delay after the first failure. It doubles with each further one.
    #[n(0)]
    pub delay: Millis,
    /// The longest delay.
    #[n(1)]
    pub backoff_max: Millis,
    /// True if the exit status 0 completes a slot.
    #[n(2)]
    pub only_on_failure: bool,
    /// Time after which an instance on an unreachable agent is replaced. `None` means at once, and never if
    /// it is the only writer of shared data.
    #[n(3)]
    pub replace_after: Option<Millis>,
    /// Time for which an instance must have been unhealthy before it is replaced.
    #[n(4)]
    pub replace_unhealthy_after: Millis,
}

/// Rules for the runs of a job.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct JobSpec {
    /// A cron expression. Without one, the job runs once after each change of its template.
    #[n(0)]
    pub schedule: Option<String>,
    /// IANA name of the schedule's time zone.
    #[n(1)]
    pub time_zone: String,
    /// Handling of a new run while another one is active.
    #[n(2)]
    pub overlap: Overlap,
    /// The longest delay of a scheduled run.
    #[n(3)]
    pub start_within: Millis,
    /// The longest duration of each attempt if the job waits in the queue, and else of a run.
    #[n(4)]
    pub timeout: Option<Millis>,
    /// Number of instances that a slot may use in one run.
    #[n(5)]
    pub max_attempts: u32,
    /// Maximum number of a run's tasks that have a slot at once, unless the job is global.
    #[n(6)]
    pub max_concurrent: u32,
    /// True if a task that was given up may use its further attempts.
    #[n(7)]
    pub retry_unreachable: bool,
    /// True if the tasks of a run start and stop together. The template's last port is then the gang's port.
    #[cbor(n(8), default, skip_if = "cbor::is_default")]
    pub is_gang: bool,
}

/// Handling of a new run while another one is active.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
#[cbor(index_only)]
pub enum Overlap {
    /// The new run does not start.
    #[n(0)]
    Skip,
    /// Both run.
    #[n(1)]
    Allow,
    /// The earlier run is stopped.
    #[n(2)]
    Replace,
}

impl ServiceSpec {
    /// Maximum number of replicas.
    pub fn replicas_max(&self) -> u32 {
        match &self.job {
            Some(job) if job.is_gang => super::GANG_TASKS_MAX,
            Some(_) => super::RUN_TASKS_MAX,
            None => super::REPLICAS_MAX,
        }
    }

    /// Returns true for a job whose tasks start and stop together.
    pub fn is_gang(&self) -> bool {
        self.job.as_ref().is_some_and(|job| job.is_gang)
    }

    /// Returns true if two instances of a slot never run together.
    pub fn is_always_stop_first(&self) -> bool {
        self.update.stop_first || self.template.writes_data || self.job.is_some()
    }

    /// Maximum number of instances on one agent. Without a spare agent, this limit forces the order
    /// stop-first.
    pub fn limit_per_agent(&self) -> Option<u32> {
        let has_fixed_port = self.template.ports.iter().any(|port| port.host.is_some());
        if has_fixed_port { Some(1) } else { self.placement.max_replicas_per_node }
    }

    /// Returns true if an instance counts for the N + P instances of its service. One that only waits for the
    /// end of its shutdown delay does not, so that the delays of an update overlap. With a limit per agent,
    /// it may occupy the only spare agent.
    pub fn counts(&self, instance: &Instance, now: Millis) -> bool {
        let is_in_delay = instance.retirement.is_some_and(|(_, kill_at)| kill_at > now);
        instance.is_reachable && (!is_in_delay || self.limit_per_agent().is_some())
    }

    /// The fixed TCP ports. None of them can also be on every agent.
    pub fn fixed_tcp_ports(&self) -> impl Iterator<Item = u16> + '_ {
        self.template.ports.iter().filter(|port| !port.is_udp).filter_map(|port| port.host)
    }

    /// The cron expression and the time zone of a scheduled job.
    pub fn schedule(&self) -> Option<(&str, &str)> {
        let job = self.job.as_ref()?;
        Some((job.schedule.as_deref()?, &job.time_zone))
    }

    /// Compose's name for the kind of service. It cannot change.
    pub fn mode(&self) -> &'static str {
        match (self.is_global, self.job.is_some()) {
            (false, false) => "replicated",
            (true, false) => "global",
            (false, true) => "replicated-job",
            (true, true) => "global-job",
        }
    }
}

//! Single writers: **data has one writer at a time, unless the definition declares that replicas share it.**
//!
//! A service that writes data without that declaration has one replica. Its successor starts only when the
//! end of the instance is a fact, which takes the report of its agent or the request of a person:
//!
//! | the agent | the record of the writer |
//! |---|---|
//! | is silent, unreachable, retired, or down for maintenance | its instance, which stays unreachable |
//! | is gone | an [`AbandonedWriter`], which outlasts the agent and the stack |
//!
//! Local data needs no such record, because it is gone with its agent.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use mesarch_proto::instructions::{Instructions, data_volume::Scope};
use mesarch_types::{
    AgentId, LaunchId, Millis, Role, cbor,
    data::{VolumeId, VolumeKind},
};
use minicbor::{Decode, Encode};

use super::{
    Consent, Location, Mount, ServiceSpec, Stack, VolumeUse, since_backup::uses_of_task, volumes_of_task,
};
use crate::{LEVEL_2, machine::State, model::Task};

/// The single writer of shared data on an agent that is gone. Its program may still run.
#[derive(Clone, Debug, PartialEq, Encode, Decode)]
pub struct AbandonedWriter {
    /// The data, as its stack names it.
    #[n(0)]
    pub volume: VolumeId,
    /// See [`Mount::files`].
    #[n(1)]
    pub files: String,
    /// Name of the stack, which may have been removed.
    #[n(2)]
    pub stack: String,
    /// The role of that stack.
    #[n(3)]
    pub role: Role,
    /// Name of the service.
    #[n(4)]
    pub service: String,
    /// The launch of the instance; zero if a restored backup lacks it.
    #[n(5)]
    pub launch: LaunchId,
    /// The agent.
    #[n(6)]
    pub agent: AgentId,
    /// Host name of the agent.
    #[n(7)]
    pub host: String,
    /// The nonce with which the agent proves its report.
    #[cbor(n(8), with = "cbor")]
    pub nonce: Option<[u8; 16]>,
    /// Cluster time of the removal of the agent.
    #[n(9)]
    pub removed_at: Millis,
    /// Cluster time from which `replace_after` counts: the start of the agent's silence, or else its removal.
    #[n(10)]
    pub lost_at: Millis,
}

impl AbandonedWriter {
    /// The value of `--allow` that frees the data.
    pub fn consent_name(&self) -> String {
        Consent::name_of_data(&self.volume)
    }

    /// Returns true if a mount reaches files of this writer. One path may be inside the other.
    pub(crate) fn conflicts_with(&self, mount: &Mount) -> bool {
        let own = Path::new(&self.files);
        let other = Path::new(mount.files());
        // Of a task without a record, only the name of the volume is known.
        own.starts_with(other) || other.starts_with(own) || self.files == mount.source
    }
}

/// The [files](Mount::files) of some volumes.
type Files = BTreeMap<VolumeId, String>;

/// An instance that may run on an agent.
struct PossibleWriter<'a> {
    stack: &'a Stack,
    service: &'a str,
    launch: LaunchId,
    /// The shared data that it writes alone.
    data: Files,
}

impl State {
    /// Returns true if a definition writes data, and its service may not have several writers. The rule does
    /// not concern jobs and global services. A one-off command counts like its service.
    pub fn is_single_writer(&self, stack: &Stack, name: &str, spec: &ServiceSpec) -> bool {
        let Some(service) = stack.services.get(name) else { return false };
        let is_job = spec.job.is_some() && service.one_off.is_none();
        let may_share = spec.replicas_share_data || self.has_replicas_of_level_1(service);
        if is_job || spec.is_global || may_share {
            return false;
        }

        // An ephemeral service may have any number of replicas. Its data counts if it turns out to be shared.
        spec.template.written_data().next().is_some()
            || (service.replicas <= 1 && self.written_shared_data(stack, spec).next().is_some())
    }

    /// The writable mounts of a definition that other agents reach too.
    pub fn written_shared_data<'a>(
        &'a self,
        stack: &'a Stack,
        spec: &'a ServiceSpec,
    ) -> impl Iterator<Item = &'a Mount> {
        spec.template.writable_mounts().filter(move |mount| {
            let record = self.volume(&VolumeId::of_source(&stack.name, &mount.source));
            spec.template.volumes.get(&mount.source) == Some(&VolumeUse::Shared)
                || record.is_some_and(|volume| matches!(volume.location, Location::Shared(_)))
        })
    }

    /// All abandoned writers, oldest first.
    pub fn abandoned_writers(&self) -> impl Iterator<Item = &AbandonedWriter> {
        self.abandoned_writers.iter()
    }

    /// The cluster time until which a revision of a service must not start because of abandoned writers.
    /// Only `replace_after` makes it finite.
    pub fn blocked_until(&self, stack: &Stack, name: &str, revision: u32) -> Millis {
        let blocking = self.blocking_writers(stack, name, revision);
        let Some(lost_at) = blocking.iter().map(|(_, writer)| writer.lost_at).max() else {
            return Millis::ZERO;
        };

        let replace_after = stack.current_spec(name).and_then(|spec| spec.restart.replace_after);
        lost_at.saturating_add(replace_after.unwrap_or(Millis::FOREVER))
    }

    /// The abandoned writers of the data that a revision of a service would write alone, each with the
    /// stack's own id of that data.
    pub fn blocking_writers(
        &self,
        stack: &Stack,
        name: &str,
        revision: u32,
    ) -> Vec<(VolumeId, &AbandonedWriter)> {
        if self.abandoned_writers.is_empty() {
            return Vec::new();
        }
        let spec = stack.effective_spec(name, revision);
        let Some(spec) = spec.filter(|spec| self.is_single_writer(stack, name, spec)) else {
            return Vec::new();
        };

        let mut blocking = Vec::new();
        for mount in spec.template.writable_mounts() {
            for writer in self.abandoned_writers().filter(|writer| writer.conflicts_with(mount)) {
                blocking.push((VolumeId::of_source(&stack.name, &mount.source), writer));
            }
        }
        blocking
    }

    /// The abandoned writers that keep any service of a stack from starting, as in
    /// [`blocking_writers`](Self::blocking_writers).
    pub fn writers_blocking_stack(&self, stack: &Stack) -> Vec<(VolumeId, &AbandonedWriter)> {
        let mut blocking = Vec::new();
        for (name, service) in &stack.services {
            let revisions: BTreeSet<_> = service.revisions_in_use().collect();
            for revision in revisions {
                blocking.extend(self.blocking_writers(stack, name, revision));
            }
        }
        blocking
    }

    /// Returns the writers that the removal of an agent would abandon at the cluster time `now`.
    pub fn writers_on(&self, id: &AgentId, now: Millis) -> Vec<AbandonedWriter> {
        if self.level() < LEVEL_2 {
            return Vec::new();
        }

        let Some(agent) = self.remembered_agent(id) else { return Vec::new() };
        let away = self.unreachable_agent(id);
        let unreachable = away.into_iter().flat_map(|away| away.tasks.values());
        let tasks = agent.tasks.iter().filter_map(|key| self.tasks.get(key)).chain(unreachable);
        let silent_since = agent.silence.map(|silence| silence.since);
        let lost_at = silent_since.or(away.map(|away| away.since)).unwrap_or(now);

        let mut possible: Vec<_> = tasks.filter_map(|task| self.possible_writer(task)).collect();
        if self.is_unattached_since_restore(agent) {
            possible.extend(self.stacks().flat_map(|stack| self.possible_writers_after_restore(stack)));
        }

        let mut writers = Vec::new();
        for PossibleWriter { stack, service, launch, data } in possible {
            let replace_after = stack.current_spec(service).and_then(|spec| spec.restart.replace_after);
            if replace_after.is_some_and(|delay| lost_at.saturating_add(delay) <= now) {
                continue;
            }

            writers.extend(data.into_iter().map(|(volume, files)| AbandonedWriter {
                volume,
                files,
                stack: stack.name.to_string(),
                role: stack.role.clone(),
                service: service.to_owned(),
                launch,
                agent: id.clone(),
                host: agent.spec.hostname.to_string(),
                nonce: agent.nonce,
                removed_at: now,
                lost_at,
            }));
        }
        writers
    }

    /// Returns `None` for a task that has ended, or that belongs to no stack.
    fn possible_writer<'a>(&'a self, task: &'a Task) -> Option<PossibleWriter<'a>> {
        if task.state.is_terminal() {
            return None;
        }

        let stack = self.stack_of(&task.framework)?;
        let (service, ..) = stack.parse_task_id(&task.spec.id)?;
        let data = match stack.instance(&task.spec.id) {
            Some((_, instance)) => self.data_of_single_writer(stack, service, instance.revision),
            None => data_of_unknown_writer(stack, service, task),
        };
        Some(PossibleWriter { stack, service, launch: task.launch, data })
    }

    /// The services that may have moved to any agent since a restored backup. A single writer has only one
    /// instance, so it does not count if an agent has reported that instance since the restore.
    fn possible_writers_after_restore<'a>(&'a self, stack: &'a Stack) -> Vec<PossibleWriter<'a>> {
        let mut reported = BTreeSet::new();
        for task in self.tasks_of(&stack.framework).filter(|task| !task.state.is_terminal()) {
            if self.agent(&task.agent).is_some_and(|agent| !self.is_unattached_since_restore(agent)) {
                reported.extend(stack.parse_task_id(&task.spec.id).map(|(service, ..)| service));
            }
        }

        let mut possible = Vec::new();
        for (service, record) in stack.services.iter().filter(|(name, _)| !reported.contains(name.as_str())) {
            let Some(revision) = record.next.or(record.revision) else { continue };
            let data = self.data_of_single_writer(stack, service, revision);
            possible.push(PossibleWriter { stack, service, launch: LaunchId::default(), data });
        }
        possible
    }

    /// The shared data that a revision of a service writes alone.
    fn data_of_single_writer(&self, stack: &Stack, name: &str, revision: u32) -> Files {
        let spec = stack.effective_spec(name, revision);
        let Some(spec) = spec.filter(|spec| self.is_single_writer(stack, name, spec)) else {
            return Files::new();
        };

        let mounts = self.written_shared_data(stack, spec);
        mounts
            .map(|mount| (VolumeId::of_source(&stack.name, &mount.source), mount.files().to_owned()))
            .collect()
    }

    /// Returns true if the masters need a report before they call a task ended, because a successor would
    /// write beside it.
    pub(crate) fn needs_report_of_end(&self, task: &Task) -> bool {
        if self.level() < LEVEL_2 {
            return false;
        }

        let Some(stack) = self.stack_of(&task.framework) else { return false };
        let Some((name, instance)) = stack.instance(&task.spec.id) else {
            return volumes_of_task(task).next().is_some();
        };

        let is_of_service = instance.slot.run == 0 || stack.services[name].one_off.is_some();
        let spec = stack.spec(name, instance.revision);
        let writes_data = spec.is_some_and(|spec| spec.template.writes_data);
        is_of_service && (writes_data || instance.keeps_anonymous_volumes)
    }
}

/// The shared data that a task without a record writes. Its definition is lost, so it counts as a single
/// writer, unless the present definition of its service says otherwise.
fn data_of_unknown_writer(stack: &Stack, name: &str, task: &Task) -> Files {
    let spec = stack.target_spec(name);
    if spec.is_some_and(|spec| spec.is_global || spec.job.is_some() || spec.replicas_share_data) {
        return Files::new();
    }

    let mut data = Files::new();
    for guarded in Instructions::of_task(&task.spec.info).volumes {
        let id = VolumeId::from(guarded.id.as_str());
        let (VolumeKind::Named(source) | VolumeKind::Path(source)) = id.kind() else { continue };
        if guarded.scope() == Scope::Shared
            && uses_of_task(stack, task, &id).iter().any(|used| used.is_writable)
        {
            data.insert(id.clone(), source.to_owned());
        }
    }
    data
}

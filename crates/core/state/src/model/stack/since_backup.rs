//! The data that a stack has used since a restored backup. One rule protects it: **the definition must
//! continue each such use, unless a request has given it up.** Naming a volume gives up only the known uses
//! that the definition lacks, because other services may keep the same volume.
//!
//! Agents record the mounts of each start on their disks, and list them in their inventories. So the evidence
//! outlasts the instance, and arrives in the log entry that ends the wait for its agent. Only the last start
//! of a slot counts, because the lost masters have asked for the consent to the changes before it.
//!
//! The reports belong to a name and a role. While no stack has these, a `RemovedStack` keeps the reports for
//! the next one. So they count in every order of reports, removals and deploys.
//!
//! Tasks without a record add their own mounts, because they may be about to start.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use mesarch_proto::mesos::v1;
use mesarch_types::{
    Epoch, cbor,
    data::{DataUse, VolumeId, VolumeKind},
    text::service_of_one_off,
};
use minicbor::{Decode, Encode};
use prost::Message;

use super::{Risks, ServiceSpec, Stack, volumes_of_task};
use crate::{machine::State, model::Task, outcome::StackError};

/// Size of a stack's record above which it takes no further reports, in bytes.
const RECORD_BYTES_MAX: usize = 256 << 10;

/// The agents' reports about the time between the backup of a stack and its restore.
#[derive(Clone, Debug, Default, PartialEq, Encode, Decode)]
pub struct SinceBackup {
    /// The stack's version in the backup, which lacks the launches that are based on this or a later one.
    #[n(0)]
    version: Epoch,
    /// The last reported start, by [`DataUse::user`].
    #[n(1)]
    starts: BTreeMap<String, LastStart>,
    /// The services of the backup that have started no instance since the restore.
    #[n(2)]
    unstarted: BTreeSet<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Encode, Decode)]
struct LastStart {
    /// Outlasts the uses, so that a late agent cannot bring back those of an earlier start.
    #[n(0)]
    version: Epoch,
    /// The uses that no instance has continued, and that no request has given up.
    #[n(1)]
    uses: Vec<DataUse>,
}

impl SinceBackup {
    /// Returns the record for a restore of this version and these services. `awaits_reports` is true if the
    /// backup was made before all agents had answered after an earlier restore.
    pub(super) fn at_restore(
        earlier: Option<Self>,
        version: Epoch,
        mut unstarted: BTreeSet<String>,
        awaits_reports: bool,
    ) -> Self {
        let version = match &earlier {
            Some(earlier) if awaits_reports => earlier.version,
            _ => version,
        };

        let earlier = earlier.unwrap_or_default();
        let mut starts = earlier.starts;
        starts.retain(|_, last| last.version >= version || !last.uses.is_empty());

        // A report from an earlier restore must not supersede a definition that has run since.
        for used in starts.values().flat_map(|last| &last.uses) {
            if !earlier.unstarted.contains(used.service()) {
                unstarted.remove(used.service());
            }
        }
        Self { version, starts, unstarted }
    }

    /// Returns the record for a removal. No report supersedes the uses that a removal records, because those
    /// of running tasks may be newer.
    pub(super) fn at_removal(&self) -> Self {
        Self { unstarted: BTreeSet::new(), ..self.clone() }
    }

    /// Adds the report of one agent. Returns true if any of it was new.
    pub(crate) fn add(&mut self, uses: Vec<DataUse>) -> bool {
        let mut bytes = cbor::encoded_len(&*self);
        let mut has_changed = false;
        for used in uses {
            let Some((user, version)) = used.user().zip(used.version()) else { continue };
            let size = cbor::encoded_len(&used);
            if version < self.version || bytes + size > RECORD_BYTES_MAX {
                continue;
            }

            let last = self.starts.entry(user).or_default();
            if version > last.version {
                *last = LastStart { version, uses: Vec::new() };
            }
            if version == last.version && !last.uses.contains(&used) {
                last.uses.push(used);
                bytes += size;
                has_changed = true;
            }
        }
        has_changed
    }

    pub(super) fn uses(&self) -> impl Iterator<Item = &DataUse> {
        self.starts.values().flat_map(|last| &last.uses)
    }

    /// Drops the uses that need no more protection.
    pub(super) fn settle(&mut self, is_settled: impl Fn(&DataUse) -> bool) {
        for last in self.starts.values_mut() {
            last.uses.retain(|used| !is_settled(used));
        }
    }
}

impl Stack {
    /// Prepares the stack of a backup for the reports.
    pub(crate) fn expect_reports(&mut self, awaits_reports: bool) {
        let services = self.services.keys().cloned().collect();
        let mut earlier = self.since_backup.take();
        // A launched instance counts as started, because it may have run right after the backup.
        if let Some(earlier) = &mut earlier {
            earlier
                .unstarted
                .retain(|name| self.services.get(name).is_none_or(|own| own.instances.is_empty()));
        }
        self.since_backup = Some(SinceBackup::at_restore(earlier, self.version, services, awaits_reports));
    }

    /// Records that an instance runs. The definition of its service protects its data from now on, unless a
    /// failure of the rollout would return to a revision without that data.
    pub(crate) fn continue_uses(&mut self, name: &str, revision: u32) {
        let Some(mut record) = self.since_backup.take() else { return };
        record.unstarted.remove(name);
        if let Some(spec) = self.spec(name, revision) {
            let completed = self.services.get(name).and_then(|service| self.spec(name, service.completed?));
            let fallback = completed.unwrap_or(spec);
            record.settle(|used| self.continues(name, spec, used) && self.continues(name, fallback, used));
        }
        self.since_backup = Some(record);
    }

    /// Drops the reported uses of the `named` data that the definition does not continue.
    pub(crate) fn give_up_uses(&mut self, named: &Risks) {
        let Some(mut record) = self.since_backup.take() else { return };
        record.settle(|used| named.contains_key(&used.volume) && !self.has_successor(used));
        self.since_backup = Some(record);
    }

    /// The reported uses that no instance has continued, and that no request has given up.
    pub fn reported_uses(&self) -> impl Iterator<Item = &DataUse> {
        self.since_backup.iter().flat_map(SinceBackup::uses)
    }

    fn has_successor(&self, used: &DataUse) -> bool {
        self.target_specs().any(|(name, spec)| self.continues(name, spec, used))
    }

    /// Returns true if the service `name` may start on outdated data while a use is stranded.
    pub fn is_held_back_by(&self, name: &str, spec: &ServiceSpec, used: &DataUse) -> bool {
        if service_of_one_off(name).unwrap_or(name) == used.service() {
            return true;
        }

        let template = &spec.template;
        let Some(waiting) = self.target_spec(used.service()) else {
            // A service that the stack lacks may be the predecessor of any service with data.
            return template.writes_data;
        };
        // A job would migrate or back up the old data of the waiting service.
        spec.job.is_some()
            && template.volumes.keys().any(|source| waiting.template.volumes.contains_key(source))
    }

    /// Returns a reported use of the service `name` that this definition does not continue.
    pub fn bypassed_use(&self, name: &str, spec: &ServiceSpec) -> Option<&DataUse> {
        self.reported_uses().find(|used| used.service() == name && !self.continues(name, spec, used))
    }

    /// Returns true if the service `name` continues a use with this definition.
    fn continues(&self, name: &str, spec: &ServiceSpec, used: &DataUse) -> bool {
        let template = &spec.template;
        let is_own = used.service() == name;
        let (VolumeKind::Named(source) | VolumeKind::Path(source)) = used.volume.kind() else {
            return is_own && template.may_keep_anonymous_volumes && !template.covers(&used.path);
        };

        if !template.volumes.contains_key(source) {
            false
        } else if is_own {
            let mount = template.mounts.iter().find(|(path, _)| Path::new(path) == Path::new(&used.path));
            used.path.is_empty() || mount.is_some_and(|(_, mount)| mount.source == source)
        } else {
            // A service that the stack lacks may have been renamed. A reader does not replace a writer.
            self.target_spec(used.service()).is_none() && (!used.is_writable || template.writes(source))
        }
    }
}

impl State {
    /// Prepares a backup for the reports about the stacks that it lacks or has removed.
    pub(crate) fn expect_reports_of_absent_stacks(&mut self, awaits_reports: bool) {
        let last_removal = self.removed_by_age.get_max().map(|(epoch, _)| *epoch);
        let version = self.stacks().map(|stack| stack.version).chain(last_removal).max().unwrap_or_default();

        if !awaits_reports || self.meta.backup_version.is_none() {
            self.meta.backup_version = Some(version);
        }
        for removed in self.removed_stacks.iter_mut() {
            removed.expect_reports(version, awaits_reports);
        }
    }

    /// The record of an unknown stack before its first report; `None` before a restore.
    pub(crate) fn empty_reports(&self) -> Option<SinceBackup> {
        Some(SinceBackup { version: self.meta.backup_version?, ..SinceBackup::default() })
    }

    /// The uses since the backup that the definition does not continue, and that no request has given up.
    pub fn stranded_uses(&self, stack: &Stack) -> Vec<DataUse> {
        if stack.is_removing {
            return Vec::new();
        }

        let mut uses = self.uses_of_unknown_instances(stack);
        uses.retain(|used| !stack.released.contains(&used.volume));
        uses.extend(stack.reported_uses().cloned());
        uses.retain(|used| !stack.has_successor(used));
        uses
    }

    /// Returns an unreachable task without a record that may still write data. The removal of the stack waits
    /// for this task, because the next stack with the same name would not know about it.
    pub fn unreachable_unknown_writer(&self, stack: &Stack) -> Option<&Task> {
        self.unreachable_unknown_instances(stack).into_iter().find(|task| {
            volumes_of_task(task).flat_map(|id| uses_of_task(stack, task, &id)).any(|used| used.is_writable)
        })
    }

    /// Refuses a run of a job, or a command of a service, that may get outdated data. A wait would not help:
    /// a run keeps its definition, even after a deploy of the newest file.
    pub(crate) fn check_run_has_newest_data(&self, stack: &Stack, name: &str) -> Result<(), StackError> {
        let Some(spec) = stack.current_spec(name) else { return Ok(()) };
        let stranded = self.stranded_uses(stack);
        let blocking = stranded.iter().find(|used| stack.is_held_back_by(name, spec, used));
        let Some(used) = blocking.or_else(|| stack.bypassed_use(name, spec)) else { return Ok(()) };

        Err(StackError::RunLacksData { stack: stack.name.to_string(), volume: used.volume.to_string() })
    }

    /// The reported uses, and those of the tasks without a record. A use may appear twice.
    pub(super) fn uses_since_backup(&self, stack: &Stack) -> Vec<DataUse> {
        stack.reported_uses().cloned().chain(self.uses_of_unknown_instances(stack)).collect()
    }

    fn uses_of_unknown_instances(&self, stack: &Stack) -> Vec<DataUse> {
        let mut uses = Vec::new();
        for task in self.unknown_instances(stack).filter(|task| task.kill.is_none()) {
            for id in volumes_of_task(task) {
                // A task names anonymous volumes even if the image has none. A survey finds the real ones.
                let exists = id.kind() != VolumeKind::Slot
                    || self.volume(&id).is_some()
                    || stack.unlocated.get(&id).is_some_and(|copies| !copies.is_empty());
                if exists {
                    uses.extend(uses_of_task(stack, task, &id));
                }
            }
        }
        uses
    }

    /// The services whose last instances the backup lacks. These show which data the service uses, and the
    /// definition from the backup does not.
    pub(super) fn superseded_services<'a>(&'a self, stack: &'a Stack) -> BTreeSet<&'a str> {
        let running = self.unknown_instances(stack).filter(|task| task.kill.is_none());
        let mut names: BTreeSet<_> =
            running.filter_map(|task| stack.parse_task_id(&task.spec.id)).map(|(name, ..)| name).collect();
        if let Some(record) = &stack.since_backup {
            let reported = stack.reported_uses().map(DataUse::service);
            names.extend(reported.filter(|name| record.unstarted.contains(*name)));
        }

        names.retain(|name| stack.services.get(*name).is_some_and(|own| own.instances.is_empty()));
        names
    }
}

/// The uses of one of a task's volumes. A task may mount it at several paths.
pub(super) fn uses_of_task(stack: &Stack, task: &Task, id: &VolumeId) -> Vec<DataUse> {
    let use_at = |path: &str, is_writable: bool| DataUse {
        stack: stack.name.to_string(),
        role: stack.role.as_str().to_owned(),
        task: task.spec.id.to_string(),
        volume: id.clone(),
        path: path.to_owned(),
        is_writable,
    };

    let container = v1::TaskInfo::decode(task.spec.info.clone()).ok().and_then(|info| info.container);
    let mut uses = Vec::new();
    for volume in container.unwrap_or_default().volumes {
        let named = volume.source.as_ref().and_then(|source| source.docker_volume.as_ref());
        let source = named.map_or(volume.host_path(), |named| named.name.as_str());
        if VolumeId::of_source(&stack.name, source) == *id {
            uses.push(use_at(&volume.container_path, volume.mode() == v1::volume::Mode::Rw));
        }
    }
    if uses.is_empty() {
        uses.push(use_at("", false));
    }
    uses
}

//! The rule of consent: **a request must name the existing data that it takes from a service, leaves without
//! a user, or lets a further service write.**
//!
//! The rule compares the *uses* of data in a stack before and after a change, so it knows nothing of deploys
//! or rollbacks. A service counts with the definition that it has or is about to get, so a request names only
//! what is new. The state machine applies the rule at the commit, because two changes that are harmless alone
//! can add up to a second writer. The replicas of a service have their own rule, in `writers.rs`.

mod level_1;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use mesarch_proto::instructions::Instructions;
use mesarch_types::{
    AgentId,
    data::{DataUse, VolumeId, VolumeKind},
    text::first_few,
};

use super::{
    Location, RemovedStack, Service, ServiceSpec, SinceBackup, Stack, VolumeUse,
    removed::{FormerUse, MountPoints},
};
use crate::{LEVEL_2, machine::State, model::Task};

/// An effect of a change that its request must name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Consent {
    /// The value of `--allow`, such as `data:shop_data`.
    pub name: String,
    /// The effect, for people. It names nothing of other teams.
    pub reason: String,
}

impl Consent {
    pub(crate) fn for_data(id: &VolumeId, reason: &str) -> Self {
        Self { name: Self::name_of_data(id), reason: reason.to_owned() }
    }

    /// The value of `--allow` that names a volume.
    pub fn name_of_data(id: &VolumeId) -> String {
        format!("data:{id}")
    }
}

/// The data that a change puts at risk, each with a reason.
pub(crate) type Risks = BTreeMap<VolumeId, String>;

/// One mount or anonymous volume of a service.
struct Use<'a> {
    stack: &'a Stack,
    service: &'a str,
    id: VolumeId,
    /// The path in the container; empty for anonymous volumes that no instance has reported.
    path: &'a str,
    /// The name of the files in all stacks; `None` for anonymous volumes, which nothing shares.
    files: Option<&'a str>,
    /// The only agent with the files, if it is known.
    agent: Option<&'a AgentId>,
    /// `None` if the files are no data, or may be lost.
    usage: Option<VolumeUse>,
    /// True for data that an instance may have written.
    exists: bool,
    is_writable: bool,
    /// Also true for a service that has completed, such as a script that prepares a volume.
    is_job: bool,
    /// Number of instances that share the files.
    instances: u32,
}

impl Use<'_> {
    /// Returns true if `other` keeps the same data at the same path.
    fn is_continued_by(&self, other: &Use<'_>) -> bool {
        other.usage.is_some() && self.id == other.id && (self.path == other.path || other.path.is_empty())
    }

    /// Returns true if an instance that a restored backup lacks has had this mount too.
    fn is_confirmed_by(&self, used: &DataUse) -> bool {
        let has_path = self.files.is_none() || Path::new(self.path) == Path::new(&used.path);
        self.service == used.service() && self.id == used.volume && has_path
    }

    /// Returns true for a new service, which may be a removed one under another name.
    fn is_added(&self) -> bool {
        self.stack.services.get(self.service).is_some_and(|own| own.revision.is_none())
    }

    /// Returns true if an instance has this data. It may write before its agent reports the start.
    fn is_launched(&self) -> bool {
        let Some(service) = self.stack.services.get(self.service) else { return false };
        let specs = service
            .instances
            .values()
            .filter_map(|instance| self.stack.spec(self.service, instance.revision));
        let mut mounted = specs.flat_map(|spec| self.stack.mounted_volumes(spec));
        self.usage.is_some() && mounted.any(|(id, _)| id == self.id)
    }

    fn is_writing_service(&self) -> bool {
        self.is_writable && !self.is_job
    }

    /// Returns true if the definition declares that the replicas of the service share their data.
    fn is_shared_by_replicas(&self) -> bool {
        self.stack.target_spec(self.service).is_some_and(|spec| spec.replicas_share_data)
    }

    /// Names the service for the users of `stack`.
    fn describe(&self, stack: &Stack) -> String {
        if self.stack.role != stack.role {
            "another stack".to_owned()
        } else if self.stack.name != stack.name {
            format!("the stack {}", self.stack.name)
        } else if self.instances > 1 {
            format!("several instances of {}", self.service)
        } else {
            self.service.to_owned()
        }
    }
}

/// The writable mounts, by the name of their files.
struct Writers<'a>(BTreeMap<&'a Path, Vec<&'a Use<'a>>>);

impl<'a> Writers<'a> {
    fn of(uses: &'a [Use<'a>]) -> Self {
        let mut writers = BTreeMap::<_, Vec<_>>::new();
        for writer in uses.iter().filter(|writer| writer.is_writable) {
            if let Some(files) = writer.files {
                writers.entry(Path::new(files)).or_default().push(writer);
            }
        }
        Self(writers)
    }

    /// The mounts of these files, and of the directories above them.
    fn reaching(&self, files: &'a Path) -> Vec<&'a Use<'a>> {
        files.ancestors().filter_map(|above| self.0.get(&above)).flatten().copied().collect()
    }
}

/// The writers of the same files before and after the change of a stack.
struct WritersOfFiles<'a> {
    /// The writer whose id names the data in a consent.
    named: &'a Use<'a>,
    /// The writers in the stack before the change.
    old: Vec<&'a Use<'a>>,
    /// The writers in the stack after the change.
    new: Vec<&'a Use<'a>>,
    /// The writers in other stacks.
    foreign: Vec<&'a Use<'a>>,
}

impl<'a> WritersOfFiles<'a> {
    /// Returns `None` if the stack does not write the files after the change.
    fn of(files: &'a Path, old: &Writers<'a>, new: &Writers<'a>, others: &Writers<'a>) -> Option<Self> {
        let new = new.reaching(files);
        let named = *new.iter().find(|writer| writer.exists).or(new.first())?;

        let mut foreign = others.reaching(files);
        foreign.retain(|other| named.agent.zip(other.agent).is_none_or(|(here, there)| here == there));
        Some(Self { named, old: old.reaching(files), new, foreign })
    }

    /// The writers after the change.
    fn all(&self) -> impl Iterator<Item = &'a Use<'a>> {
        self.new.iter().chain(&self.foreign).copied()
    }

    /// Returns true if the files may have been written, or belong to another stack.
    fn have_data(&self, reported: &BTreeSet<VolumeId>) -> bool {
        self.named.exists
            || self.named.usage == Some(VolumeUse::External)
            || reported.contains(&self.named.id)
            || self.old.iter().any(|writer| writer.exists)
            || self.foreign.iter().any(|other| other.usage.is_some())
    }

    /// Returns true if a service begins to write the files, and is not their only writer.
    fn has_further_service(&self) -> bool {
        // Data that is made for several writers is also safe with a job, such as a migration.
        let is_shared = self.new.iter().any(|writer| writer.is_shared_by_replicas());
        let mut newcomers = self.new.iter().filter(|writer| {
            let is_new = self.old.iter().all(|earlier| earlier.service != writer.service);
            is_new && !(writer.is_job && is_shared)
        });

        newcomers.any(|newcomer| {
            !self.foreign.is_empty() || self.new.iter().any(|other| other.service != newcomer.service)
        })
    }

    /// Returns true if several instances begin to write the files, although no file declares that. Only
    /// global services, jobs and ephemeral services can do so.
    fn has_new_group(&self) -> bool {
        self.new.iter().any(|writer| writer.instances > 1 && !writer.is_shared_by_replicas())
            && self.old.iter().all(|earlier| earlier.instances <= 1)
    }
}

fn second_writer(id: &VolumeId, writers: BTreeSet<String>) -> String {
    format!("{id} would get a second writer ({}), which can destroy a database", first_few(writers))
}

impl State {
    /// Returns the data that a change takes from a service or leaves without a user. `before` is `None` for a
    /// new stack.
    pub(crate) fn lost_data(&self, before: Option<&Stack>, after: &Stack) -> Risks {
        let old = before.map_or_else(|| self.former_uses(after), |before| self.uses(before));
        let mounted = match before {
            Some(before) => before.mount_points(),
            None => self
                .removed_predecessor(after)
                .map(|removed| removed.mount_points.clone())
                .unwrap_or_default(),
        };
        let mut users = BTreeMap::<_, Vec<_>>::new();
        for user in self.uses(after).into_iter().chain(self.uses_of_others(after)) {
            if user.usage.is_some() {
                users.entry(user.id.clone()).or_default().push(user);
            }
        }

        let mut risks = Risks::new();
        let superseded = self.superseded_services(after);
        let newer = self.uses_since_backup(after);
        for lost in old.iter().filter(|own| own.exists) {
            if superseded.contains(lost.service) && !newer.iter().any(|used| lost.is_confirmed_by(used)) {
                continue;
            }
            let remaining = users.get(&lost.id).map(Vec::as_slice).unwrap_or_default();
            let reason = loss(lost, remaining, after).or_else(|| covering(lost, &mounted, remaining, after));
            if let Some(reason) = reason {
                risks.insert(lost.id.clone(), reason);
            }
        }

        for DataUse { volume, .. } in self.stranded_uses(after) {
            let reason =
                format!("the stack has used {volume} since the backup, and no successor would get it");
            risks.entry(volume).or_insert(reason);
        }
        risks
    }

    /// Returns the existing data that a service begins to write beside another service.
    pub(crate) fn newly_shared_data(&self, before: Option<&Stack>, after: &Stack) -> Risks {
        if self.level() < LEVEL_2 {
            return self.newly_shared_data_at_level_1(before, after);
        }

        let new_uses = self.uses(after);
        let new = Writers::of(&new_uses);
        if new.0.is_empty() {
            return Risks::new();
        }
        let old_uses = before.map_or_else(|| self.former_uses(after), |before| self.uses(before));
        let old = Writers::of(&old_uses);
        let mut other_uses = self.uses_of_others(after);
        other_uses.extend(self.others(after).into_iter().flat_map(|other| self.removed_uses(other)));
        let others = Writers::of(&other_uses);
        let reported = self.reported_volumes(after);

        let mut risks = Risks::new();
        for files in new.0.keys().chain(others.0.keys()).copied() {
            let Some(writers) = WritersOfFiles::of(files, &old, &new, &others) else { continue };
            // Another stack may have taken over the data of a removed one.
            let joins_other_stack = before.is_none() && !writers.foreign.is_empty();
            let gets_writer = joins_other_stack || writers.has_further_service() || writers.has_new_group();

            // Only the stack that creates data may share it from the start.
            if writers.have_data(&reported) && gets_writer {
                let names = writers.all().map(|writer| writer.describe(after)).collect();
                risks.insert(writers.named.id.clone(), second_writer(&writers.named.id, names));
            }
        }
        risks
    }

    /// The volumes that agents have reported after a restore. The backup may have no record of them.
    fn reported_volumes(&self, stack: &Stack) -> BTreeSet<VolumeId> {
        let running = self.unknown_instances(stack).flat_map(volumes_of_task);
        running.chain(stack.reported_uses().map(|used| used.volume.clone())).collect()
    }

    /// Returns the reason why a service must not return to an earlier revision without a request. It may drop
    /// a mount that the failed revision has added.
    pub(crate) fn rollback_risk(&self, stack: &Stack, name: &str, revision: u32) -> Option<String> {
        let service = stack.services.get(name)?;
        let failed = self.uses_in(stack, name, stack.spec(name, service.revision?)?);
        let earlier = self.uses_in(stack, name, stack.spec(name, revision)?);

        let gained = discontinued(&earlier, &failed);
        for lost in discontinued(&failed, &earlier).into_iter().filter(|lost| lost.exists) {
            if let Some(other) = gained.iter().find(|other| other.id != lost.id) {
                return Some(format!("{name} would switch from the data {} to {}", lost.id, other.id));
            }
        }

        let returned = Service {
            revision: Some(revision),
            next: None,
            replicas: service.earlier_replicas.unwrap_or(service.replicas).min(service.replicas),
            ..Service::clone(service)
        };
        let mut after = stack.clone();
        after.services.insert(name.to_owned(), returned.into());

        let stranded = self.stranded_uses(stack);
        if let Some(used) = self.stranded_uses(&after).iter().find(|used| !stranded.contains(used)) {
            return Some(format!(
                "{name} would lack the data {}, which was used since the backup",
                used.volume
            ));
        }
        self.newly_shared_data(Some(stack), &after).into_values().next()
    }

    /// Returns the record that a stack leaves at its removal; `None` if the next stack needs none.
    pub(crate) fn record_of_removal(&self, stack: &Stack) -> Option<RemovedStack> {
        let superseded = self.superseded_services(stack);
        let existing = self
            .uses(stack)
            .into_iter()
            .filter(|own| own.exists || own.is_launched())
            .filter(|own| own.files.is_none() || !superseded.contains(own.service));
        let mut uses: Vec<_> = existing
            .map(|own| FormerUse {
                service: own.service.to_owned(),
                id: own.id,
                path: own.path.to_owned(),
                files: own.files.map(str::to_owned),
                is_writable: own.is_writable,
                is_job: stack.target_spec(own.service).is_some_and(|spec| spec.job.is_some()),
                instances: own.instances,
            })
            .collect();
        uses.extend(self.former_uses_since_backup(stack));

        let since_backup = stack.since_backup.as_ref().map(SinceBackup::at_removal);
        let is_empty = uses.is_empty() && since_backup == self.empty_reports();
        if is_empty || stack.is_detached_run || stack.is_removing {
            return None;
        }

        let mut mount_points = stack.mount_points();
        mount_points.retain(|name, _| uses.iter().any(|former| former.service == *name));
        Some(RemovedStack {
            name: stack.name.to_string(),
            role: stack.role.clone(),
            uses,
            mount_points,
            since_backup,
            global_volumes: BTreeSet::new(),
        })
    }

    /// The named volumes and host paths of the instances that a restored backup lacks.
    fn former_uses_since_backup(&self, stack: &Stack) -> Vec<FormerUse> {
        let running: BTreeSet<_> = self.unknown_instances(stack).map(|task| task.spec.id.as_str()).collect();
        let newer = self.uses_since_backup(stack);
        let mut mounts = BTreeMap::<_, BTreeSet<&str>>::new();
        for used in newer.iter().filter(|used| !used.path.is_empty()) {
            let mount = (used.service(), &used.volume, used.path.trim_end_matches('/'), used.is_writable);
            mounts.entry(mount).or_default().insert(used.task.as_str());
        }

        let mut uses = Vec::new();
        for ((service, id, path, is_writable), tasks) in mounts {
            let (VolumeKind::Named(source) | VolumeKind::Path(source)) = id.kind() else { continue };
            uses.push(FormerUse {
                service: service.to_owned(),
                id: id.clone(),
                path: path.to_owned(),
                files: Some(source.to_owned()),
                is_writable,
                is_job: stack.target_spec(service).is_some_and(|spec| spec.job.is_some()),
                // Ended instances may never have run at the same time.
                instances: tasks.intersection(&running).count() as u32,
            });
        }
        uses
    }

    /// Gives a new stack the facts about its data that must outlast the record of its predecessor.
    pub(crate) fn inherit_data(&self, stack: &mut Stack) {
        if stack.is_detached_run {
            return;
        }

        if let Some(removed) = self.removed_predecessor(stack) {
            stack.since_backup.clone_from(&removed.since_backup);
            stack.inherited = removed.uses.iter().map(|former| former.id.clone()).collect();
        } else {
            stack.since_backup = self.empty_reports();
        }
    }

    fn removed_predecessor(&self, stack: &Stack) -> Option<&RemovedStack> {
        self.removed_stacks.iter().find(|removed| removed.precedes(stack))
    }

    /// The uses of the removed stack that `stack` succeeds.
    fn former_uses<'a>(&'a self, stack: &'a Stack) -> Vec<Use<'a>> {
        let Some(removed) = self.removed_predecessor(stack) else {
            return Vec::new();
        };
        let uses = removed.uses.iter().map(|former| Use {
            stack,
            service: &former.service,
            id: former.id.clone(),
            path: &former.path,
            files: former.files.as_deref(),
            agent: None,
            usage: Some(VolumeUse::Own),
            exists: true,
            is_writable: former.is_writable,
            is_job: former.is_job,
            instances: former.instances,
        });
        uses.collect()
    }

    fn uses<'a>(&'a self, stack: &'a Stack) -> Vec<Use<'a>> {
        stack.target_specs().flat_map(|(name, spec)| self.uses_in(stack, name, spec)).collect()
    }

    fn others(&self, stack: &Stack) -> Vec<&Stack> {
        let all = self.stacks().map(|other| &**other);
        all.filter(|other| other.name != stack.name && !other.is_detached_run).collect()
    }

    fn uses_of_others<'a>(&'a self, stack: &Stack) -> Vec<Use<'a>> {
        self.others(stack).into_iter().flat_map(|other| self.uses(other)).collect()
    }

    /// The uses of services that are removed, but still run. Only the instances of their own stack wait for
    /// their end.
    fn removed_uses<'a>(&'a self, stack: &'a Stack) -> Vec<Use<'a>> {
        let mut uses = Vec::new();
        for (name, service) in &stack.services {
            if !service.instances.is_empty()
                && stack.is_removing_service(name)
                && let Some(spec) = stack.current_spec(name)
            {
                uses.extend(self.uses_in(stack, name, spec));
            }
        }
        uses
    }

    fn uses_in<'a>(&'a self, stack: &'a Stack, name: &'a str, spec: &'a ServiceSpec) -> Vec<Use<'a>> {
        let Some(service) = stack.services.get(name) else { return Vec::new() };
        let has_run = service.has_started();
        let has_completed = !service.slots.is_empty() && service.slots.values().all(|slot| slot.is_complete);
        let is_job = spec.job.is_some() || has_completed;

        let mut uses = Vec::new();
        for (path, mount) in &spec.template.mounts {
            let id = VolumeId::of_source(&stack.name, &mount.source);
            let location = self.volume(&id).map(|volume| &volume.location);
            let declared = spec.template.volumes.get(&mount.source).copied();
            let is_shared =
                declared == Some(VolumeUse::Shared) || matches!(location, Some(Location::Shared(_)));
            let usage = declared.filter(|usage| is_shared || usage.binds());

            let is_written = match location {
                Some(Location::Planned(_)) => false,
                Some(_) => true,
                None if stack.inherited.contains(&id) => true,
                // Global and shared data never gets a record.
                None => (spec.is_global || is_shared) && has_run && stack.has_mounted(name, &mount.source),
            };
            let instances = match (spec.is_global, is_shared) {
                (false, _) => service.replicas,
                (true, false) => 1,
                // A second agent may join at any time.
                (true, true) => 2,
            };
            uses.push(Use {
                stack,
                service: name,
                id,
                path,
                files: Some(mount.files()),
                agent: if spec.is_global { None } else { location.and_then(Location::agent) },
                usage,
                exists: usage.is_some() && is_written,
                is_writable: mount.is_writable,
                is_job,
                instances,
            });
        }

        if spec.template.may_keep_anonymous_volumes {
            let id = stack.slot_volume(name);
            let exists = self.volume(&id).is_some()
                || stack.inherited.contains(&id)
                || (spec.is_global && !service.anonymous_paths.is_empty());
            let mut paths: Vec<_> = service.anonymous_paths.iter().map(String::as_str).collect();
            if paths.is_empty() {
                paths.push("");
            }
            paths.retain(|path| !spec.template.covers(path));

            uses.extend(paths.into_iter().map(|path| Use {
                stack,
                service: name,
                id: id.clone(),
                path,
                files: None,
                agent: None,
                usage: Some(VolumeUse::Own),
                exists,
                is_writable: true,
                is_job,
                instances: 1,
            }));
        }
        uses
    }
}

/// The uses of data in `old` that `new` does not continue.
fn discontinued<'a>(old: &'a [Use<'a>], new: &[Use<'_>]) -> Vec<&'a Use<'a>> {
    let with_data = old.iter().filter(|own| own.usage.is_some());
    with_data.filter(|own| !new.iter().any(|other| own.is_continued_by(other))).collect()
}

/// Describes a new, writable mount below the path of a use. The service, or the one that takes its place,
/// would no longer see the files there. `mounted` is from before the change.
fn covering(old: &Use<'_>, mounted: &MountPoints, remaining: &[Use<'_>], after: &Stack) -> Option<String> {
    let Use { id, path, .. } = old;
    if path.is_empty() {
        return None;
    }

    let successors = if after.target_spec(old.service).is_some() {
        vec![old.service]
    } else {
        let added = remaining.iter().filter(|new| new.stack.name == after.name && new.is_added());
        added.filter(|new| old.is_continued_by(new)).map(|new| new.service).collect()
    };

    let earlier = mounted.get(old.service)?;
    successors.into_iter().find_map(|service| {
        let mut paths = after.target_spec(service)?.template.writable_paths();
        let inner = paths.find(|&inner| !earlier.contains(inner) && Path::new(inner).starts_with(path))?;
        Some(format!("the new mount of {service} at {inner} would hide a part of the data {id}"))
    })
}

/// Describes the end of a use, unless one of the `remaining` users of its data continues it.
fn loss(old: &Use<'_>, remaining: &[Use<'_>], after: &Stack) -> Option<String> {
    let Use { service, id, path, .. } = old;
    if after.target_spec(service).is_some() {
        let mut own = remaining.iter().filter(|new| new.stack.name == after.name && new.service == *service);
        if own.any(|new| old.is_continued_by(new)) {
            return None;
        }
        let place = if path.is_empty() { "its anonymous volumes" } else { *path };
        return Some(format!("{service} would no longer keep the data {id} in {place}"));
    }

    // A new service needs the data at the same path. A reader or a job, such as a backup, does not replace a
    // server.
    let has_successor = remaining.iter().any(|new| {
        // A global service would start without the data on all other agents.
        let is_global = new.stack.target_spec(new.service).is_some_and(|spec| spec.is_global);
        let takes_over = old.is_continued_by(new) && (old.agent.is_none() || !is_global);
        (!new.is_added() || takes_over) && (new.is_writing_service() || !old.is_writing_service())
    });
    if has_successor {
        None
    } else {
        Some(format!("no service would take over the data {id} from {service}"))
    }
}

/// The volumes in the instructions of a task, with the anonymous ones that its image may lack.
pub fn volumes_of_task(task: &Task) -> impl Iterator<Item = VolumeId> {
    Instructions::of_task(&task.spec.info)
        .volumes
        .into_iter()
        .map(|volume| VolumeId::from(volume.id.as_str()))
}

impl Stack {
    /// The definition that a service has or is about to get.
    pub fn target_spec(&self, name: &str) -> Option<&ServiceSpec> {
        if self.is_removing_service(name) {
            return None;
        }
        let service = self.services.get(name)?;
        self.spec(name, service.next.or(service.revision)?).map(|spec| &**spec)
    }

    /// Leaves out the commands of `service run`.
    pub(super) fn target_specs(&self) -> impl Iterator<Item = (&str, &ServiceSpec)> {
        let deployed = self.services.iter().filter(|(_, service)| service.one_off.is_none());
        deployed.filter_map(|(name, _)| Some((name.as_str(), self.target_spec(name)?)))
    }

    fn mount_points(&self) -> MountPoints {
        let mut all = MountPoints::new();
        for (name, spec) in self.target_specs() {
            let declared = spec.template.mounts.keys().chain(spec.template.writable_paths());
            let reported = self.services.get(name).into_iter().flat_map(|service| &service.anonymous_paths);
            all.insert(name.to_owned(), declared.chain(reported).cloned().collect());
        }
        all
    }

    /// Returns true if the definition in force of a service has this data.
    fn has_mounted(&self, name: &str, source: &str) -> bool {
        self.current_spec(name).is_some_and(|spec| spec.template.volumes.contains_key(source))
    }
}

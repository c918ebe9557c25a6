//! Invariants of the rule of consent: unless a request has named the data, no instance starts without the
//! data of its predecessor, or beside a writer of another service. Two instances of one service write the
//! same data only if its file declares that.
//!
//! The masters compare definitions when a request arrives. This check shares no code with them, and works
//! from the other end: it compares the mounts of the processes on the machines, and searches the history of
//! requests for the consent to each difference. So it also covers repairs, rollbacks and restores.
//!
//! Data *exists* once the masters have seen a running writer of it.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_state::{
    Command, Outcome, State,
    command::{ServiceAction, StackChange, StepStack},
    model::{
        Task,
        stack::{Phase, Stack},
    },
};
use mesarch_types::{Role, TaskId, TaskState, data::VolumeId};

use super::{Violation, require};
use crate::{
    convert::{Program, SlotName},
    data::Content,
    host::Host,
    scenario::{Mount, Mounts, writes, written},
};

/// The services of a stack by name.
type StackFile = BTreeMap<String, Definition>;

#[derive(Clone, Debug)]
struct Definition {
    replicas: u32,
    replicas_share_data: bool,
    mounts: Mounts,
}

/// The history of one stack. Data has the name of its source.
#[derive(Debug)]
pub(crate) struct Consents {
    stack: String,
    pub(crate) role: Role,
    /// The accepted requests and automatic rollbacks, also those that a restore has undone.
    history: Vec<Edit>,
    launches: BTreeMap<TaskId, Launch>,
    /// The newest instance that has started in each slot.
    newest: BTreeMap<(String, u32), TaskId>,
    /// The first running writer of each existing volume.
    creators: BTreeMap<String, TaskId>,
    /// The newest instances at the last restore.
    before_restore: BTreeSet<TaskId>,
    pub(super) logged: Logged,
}

/// The facts that follow from the masters' log. A restore returns to those of its backup.
#[derive(Clone, Debug, Default)]
pub(super) struct Logged {
    existing: BTreeSet<String>,
    /// The data that several services may write.
    shared: BTreeSet<String>,
    /// The instances that the masters have launched, or have chosen to replace.
    instances: BTreeSet<TaskId>,
    /// The last instances before a restore whose agents have attached since. They may have ended.
    reported: BTreeSet<TaskId>,
}

#[derive(Debug)]
struct Edit {
    /// The services that should run after the edit.
    target: StackFile,
    /// The existing data that the edit has not named.
    protected: BTreeSet<String>,
}

#[derive(Debug)]
struct Launch {
    /// Number of earlier launches.
    position: usize,
    /// Number of earlier edits.
    edits: usize,
    mounts: Mounts,
    /// True if the file of the instance lets replicas share data.
    replicas_share_data: bool,
    /// The data that several services could write at the launch.
    shared: BTreeSet<String>,
    /// [`Logged::reported`] at the launch.
    reported: BTreeSet<TaskId>,
}

impl Edit {
    fn has(&self, service: &str, path: &str, mount: &Mount) -> bool {
        self.target.get(service).is_some_and(|definition| definition.mounts.get(path) == Some(mount))
    }

    fn wants_writer(&self, task: &TaskId, volume: &str) -> bool {
        let SlotName { service, number, .. } = SlotName::of_instance(task);
        self.target.get(service).is_some_and(|own| number <= own.replicas && writes(&own.mounts, volume))
    }
}

fn target_of(stack: &Stack) -> StackFile {
    let staying = stack.services.iter().filter(|(name, _)| !stack.is_removing_service(name));
    let definitions = staying.filter_map(|(name, service)| {
        Some((name.clone(), definition_in(stack, name, service.next.or(service.revision)?)?))
    });
    definitions.collect()
}

fn definition_in(stack: &Stack, service: &str, revision: u32) -> Option<Definition> {
    let spec = stack.spec(service, revision)?;
    Some(Definition {
        replicas: stack.services.get(service)?.replicas,
        replicas_share_data: spec.replicas_share_data,
        mounts: Program::of(&spec.template.task)?.mounts,
    })
}

fn declares_sharing(stack: &Stack, task: &TaskId) -> bool {
    let spec =
        stack.instance(task).and_then(|(name, instance)| stack.effective_spec(name, instance.revision));
    spec.is_some_and(|spec| spec.replicas_share_data)
}

fn tasks_of<'a>(state: &'a State, stack: &str) -> impl Iterator<Item = &'a Task> + use<'a> {
    state.stack(stack).into_iter().flat_map(|stack| state.tasks_of(&stack.framework))
}

fn has_several_writers(file: &StackFile, volume: &str) -> bool {
    file.values().filter(|definition| writes(&definition.mounts, volume)).count() > 1
}

fn has_source_at(mounts: &Mounts, path: &str, mount: &Mount) -> bool {
    mounts.get(path).is_some_and(|own| own.source == mount.source)
}

// The history.
impl Consents {
    pub(super) fn new(stack: &Stack) -> Self {
        Self {
            stack: stack.name.to_string(),
            role: stack.role.clone(),
            history: Vec::new(),
            launches: BTreeMap::new(),
            newest: BTreeMap::new(),
            creators: BTreeMap::new(),
            before_restore: BTreeSet::new(),
            logged: Logged::default(),
        }
    }

    /// Follows a command. `state` is the state after it.
    pub(super) fn applied(&mut self, state: &State, hosts: &[Host], command: &Command, outcome: &Outcome) {
        // Most commands concern only offers.
        if matches!(command, Command::IssueOffers(_) | Command::DeclineOffers(_)) {
            return;
        }

        if let (Command::AttachAgent(attach), Outcome::AgentAttached { .. }) = (command, outcome) {
            let uses = attach.inventory.iter().flat_map(|inventory| &inventory.data_uses);
            let tasks = uses.map(|used| TaskId::from(used.task.clone()));
            self.logged.reported.extend(tasks.filter(|task| self.before_restore.contains(task)));
        }

        let Some(stack) = state.stack(&self.stack) else { return };
        match (command, outcome) {
            (Command::ChangeStack(request), Outcome::StackChanged(_))
                if request.stack == self.stack && !stack.is_removing =>
            {
                if let StackChange::AssignVolume(id, _) = &request.change {
                    self.creators.retain(|source, _| VolumeId::of_source(&request.stack, source) != *id);
                }
                self.requested(state, target_of(stack), &request.allow);
            }
            // The operator gives up the data that a restored backup does not know.
            (Command::MarkAgentGone(_), Outcome::Done) => {
                self.creators.retain(|source, _| self.logged.existing.contains(source));
            }
            (Command::StepStack(step), Outcome::Done) if step.stack == self.stack => {
                self.stepped(state, stack, step);
            }
            _ => {}
        }
        // After a restore or a removal, the user may still deploy the last file again.
        if stack.pause.is_none() && !stack.is_removing && !self.logged.shared.is_empty() {
            self.end_sharing(state, hosts);
        }

        for task in tasks_of(state, &self.stack).filter(|task| task.state == TaskState::Running) {
            for volume in written(&self.launches[&task.spec.id].mounts) {
                if self.logged.instances.contains(&task.spec.id) {
                    self.logged.existing.insert(volume.clone());
                }
                self.creators.entry(volume.clone()).or_insert_with(|| task.spec.id.clone());
            }
        }
    }

    fn requested(&mut self, state: &State, target: StackFile, allow: &BTreeSet<String>) {
        let mut existing = self.logged.existing.clone();
        for task in tasks_of(state, &self.stack).filter(|task| task.state == TaskState::Running) {
            existing.extend(written(&self.launches[&task.spec.id].mounts).cloned());
        }

        let is_named =
            |volume: &str| allow.contains(&format!("data:{}", VolumeId::of_source(&self.stack, volume)));
        for volume in target.values().flat_map(|definition| written(&definition.mounts)) {
            let may_share = is_named(volume) || !existing.contains(volume);
            if may_share && has_several_writers(&target, volume) {
                self.logged.shared.insert(volume.clone());
            }
        }

        let protected = self.creators.keys().filter(|volume| !is_named(volume)).cloned().collect();
        self.history.push(Edit { target, protected });
    }

    /// Ends the consent to several writers once the definitions have only one, and all others have ended.
    fn end_sharing(&mut self, state: &State, hosts: &[Host]) {
        let Some(edit) = self.history.last() else { return };
        let launched =
            tasks_of(state, &self.stack).filter(|task| !task.state.is_terminal()).map(|task| &task.spec.id);
        let running = hosts.iter().flat_map(Host::instances).map(|(task, _)| task);
        let running = running.filter(|task| self.launches.contains_key(*task));
        let live: BTreeSet<_> = launched.chain(running).collect();

        self.logged.shared.retain(|volume| {
            let mut writers = live.iter().filter(|task| writes(&self.launches[**task].mounts, volume));
            has_several_writers(&edit.target, volume)
                || writers.next().is_some_and(|task| !edit.wants_writer(task, volume))
                || writers.next().is_some()
        });
    }

    fn stepped(&mut self, state: &State, stack: &Stack, step: &StepStack) {
        for (service, action) in &step.actions {
            if matches!(action, ServiceAction::RollBack(_)) {
                self.rolled_back(stack, service);
            }
        }

        for task in tasks_of(state, &self.stack) {
            let id = &task.spec.id;
            let is_drained =
                state.agent(&task.agent).is_some_and(|agent| agent.administration.drain.is_some());
            if step.kills.contains(id) && !is_drained {
                self.logged.instances.insert(id.clone());
            }
            if !self.launches.contains_key(id) {
                let launch = Launch {
                    position: self.launches.len(),
                    edits: self.history.len(),
                    mounts: Program::of(&task.spec.info).expect("an instance has a command").mounts,
                    replicas_share_data: declares_sharing(stack, id),
                    shared: self.logged.shared.clone(),
                    reported: self.logged.reported.clone(),
                };
                self.launches.insert(id.clone(), launch);
                self.logged.instances.insert(id.clone());
            }
        }
    }

    /// An automatic rollback may drop a mount, unless the service gets other data for it. If a migration in
    /// one slot prevents the rollback of the service, the other slots still return to their own revisions.
    fn rolled_back(&mut self, stack: &Stack, service: &str) {
        let Some(failed) = self.history.last().map(|edit| edit.target.clone()) else { return };
        let Some(target) = target_of(stack).remove(service) else { return };

        let record = &stack.services[service];
        if record.rollout.phase == Phase::Failed {
            let revisions: BTreeSet<u32> = record.slots.values().filter_map(|slot| slot.revision).collect();
            for own in revisions.into_iter().filter_map(|revision| definition_in(stack, service, revision)) {
                self.returned(failed.clone(), service, own);
            }
        }
        self.returned(failed, service, target);
    }

    /// Records the edit that gives a service of the failed file an earlier definition.
    fn returned(&mut self, mut target: StackFile, service: &str, earlier: Definition) {
        let Some(failed) = target.insert(service.to_owned(), earlier.clone()) else { return };

        let mut gained = earlier.mounts;
        gained.retain(|path, mount| mount.is_writable && !has_source_at(&failed.mounts, path, mount));
        let mut protected: BTreeSet<_> = self.creators.keys().cloned().collect();
        for volume in failed.mounts.values().map(|mount| &mount.source) {
            if written(&gained).all(|other| other == volume) {
                protected.remove(volume);
            }
        }
        self.history.push(Edit { target, protected });
    }

    /// A restore changes the definitions, and neither gives nor ends a consent.
    pub(super) fn restored(&mut self, state: &State, logged: Logged) {
        let lost = std::mem::replace(&mut self.logged, logged);
        self.logged.shared.extend(lost.shared);
        // A predecessor that the lost masters never knew is older than the backup.
        let known = self.newest.values().filter(|task| lost.instances.contains(*task));
        self.before_restore = known.cloned().collect();

        let target = state.stack(&self.stack).map(|stack| target_of(stack)).unwrap_or_default();
        self.requested(state, target, &BTreeSet::new());
    }
}

// The checks.
impl Consents {
    /// Compares the mounts of a starting instance with those of its predecessors: the last instance of its
    /// slot, and those of removed services, which it may continue under another name.
    pub(crate) fn check_mounts(
        &mut self,
        task: &TaskId,
        mounts: &Mounts,
        hosts: &[Host],
    ) -> Result<(), Violation> {
        let launch = &self.launches[task];
        let history = &self.history[..launch.edits];
        let SlotName { service, number, .. } = SlotName::of_instance(task);
        let slot = (service.to_owned(), number);

        let predecessors = self.newest.extract_if(.., |other, newest| {
            let is_removed = history.last().is_some_and(|edit| !edit.target.contains_key(&other.0));
            (*other == slot || is_removed) && self.launches[newest].position < launch.position
        });
        for (_, predecessor) in predecessors {
            // After a restore, only an instance with data waits until the agents have reported their tasks.
            let is_running = hosts.iter().flat_map(Host::instances).any(|(other, _)| *other == predecessor);
            let is_known = is_running || launch.reported.contains(&predecessor);
            let is_awaited = is_known && written(mounts).next().is_some();
            if is_awaited || self.logged.instances.contains(&predecessor) {
                let lost = lost_mount(
                    history,
                    SlotName::of_instance(&predecessor).service,
                    &self.launches[&predecessor],
                    mounts,
                );
                require(
                    lost.is_none(),
                    "a service loses data only with consent",
                    (task, &predecessor, lost),
                )?;
            }
        }

        self.newest.entry(slot).or_insert_with(|| task.clone());
        Ok(())
    }

    /// Checks an instance that begins to write a folder with this content. `writers` are all running
    /// instances that write it.
    pub(crate) fn check_writer(
        &self,
        task: &TaskId,
        volume: &str,
        found: &Content,
        writers: &[TaskId],
    ) -> Result<(), Violation> {
        let creator = self.creators.get(volume);
        require(
            creator.is_none_or(|creator| found.contains(creator)),
            "an instance starts on the data of its predecessors",
            (task, volume, creator),
        )?;

        let others = writers.iter().filter(|other| *other != task && self.launches.contains_key(*other));
        for other in others {
            // Instances may start in another order than that of their launches.
            let mut pair = [task, other];
            pair.sort_by_key(|task| self.launches[*task].position);
            let [older, newer] = pair;

            if SlotName::of_instance(older).service == SlotName::of_instance(newer).service {
                let may_share = self.has_declared_sharing(older) || self.has_declared_sharing(newer);
                require(may_share, "replicas share data only if their file says so", (volume, pair))?;
            } else {
                // Nothing waits for the end of a replica that shares data.
                let launch = &self.launches[newer];
                let is_wanted =
                    self.history[..launch.edits].last().is_some_and(|edit| edit.wants_writer(older, volume));
                let may_share =
                    launch.shared.contains(volume) || (!is_wanted && self.has_declared_sharing(older));
                require(may_share, "data gets a second writer only with consent", (volume, pair))?;
            }
        }
        Ok(())
    }

    /// Returns true if the file of an instance, or a later one, lets the replicas of its service share data.
    fn has_declared_sharing(&self, task: &TaskId) -> bool {
        let launch = &self.launches[task];
        let service = SlotName::of_instance(task).service;
        let mut later = self.history[launch.edits..].iter().filter_map(|edit| edit.target.get(service));
        launch.replicas_share_data || later.any(|definition| definition.replicas_share_data)
    }
}

/// Returns a writable mount of a predecessor that `mounts` lack, and that no edit has released.
fn lost_mount<'a>(
    history: &[Edit],
    service: &str,
    predecessor: &'a Launch,
    mounts: &Mounts,
) -> Option<&'a Mount> {
    for (path, mount) in &predecessor.mounts {
        if !mount.is_writable || has_source_at(mounts, path, mount) {
            continue;
        }

        // A consent is used up when the service gets the mount again.
        let given = history[..predecessor.edits].iter().rposition(|edit| edit.has(service, path, mount));
        if !is_released(&history[given.unwrap_or_default()..], service, path, mount) {
            return Some(mount);
        }
    }
    None
}

/// Returns true if one of the edits takes a mount from a service, and may do so.
fn is_released(edits: &[Edit], service: &str, path: &str, mount: &Mount) -> bool {
    let read_only = Mount { is_writable: false, ..mount.clone() };
    let mut was_reader = false;
    for edit in edits {
        // A removed service may leave its data to another one. Only a writer replaces a writer.
        let mut remaining = edit.target.values().flat_map(|definition| definition.mounts.values());
        let is_handed_over = !edit.target.contains_key(service)
            && remaining.any(|other| other == mount || (was_reader && *other == read_only));
        if is_handed_over || !(edit.has(service, path, mount) || edit.protected.contains(&mount.source)) {
            return true;
        }
        was_reader = edit.has(service, path, &read_only);
    }
    false
}

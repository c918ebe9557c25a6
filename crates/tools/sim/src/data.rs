//! The data of stacks on the simulated machines: instances write it, and agents describe it to the leader.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_services_core::{Finding, Survey};
use mesarch_types::{
    Role, TaskId,
    data::{DataUse, VolumeId, VolumeKind},
};

use crate::{
    convert::{Program, SlotName},
    host::Host,
    invariants::{ONE_WRITER_AFTER_REMOVAL, Violation, Watch, check_slot_has_one_writer},
    process::Process,
    scenario::{Mounts, written},
    world::World,
};

/// The mount point of the network file system on every machine.
pub(crate) const SHARED_PATH: &str = "/nfs";

/// The content of a volume. Each instance adds its id when it starts.
pub(crate) type Content = BTreeSet<TaskId>;
/// The volumes of one file system.
pub(crate) type FileSystem = BTreeMap<VolumeId, Content>;

pub(crate) fn is_shared(volume: &VolumeId) -> bool {
    matches!(volume.kind(), VolumeKind::Path(path) if path.starts_with(SHARED_PATH))
}

impl Host {
    /// The running instances of stacks.
    pub(crate) fn instances(&self) -> impl Iterator<Item = (&TaskId, &Program)> {
        self.processes.values().filter_map(Process::running_instance)
    }

    /// Records a start in the marks of its volumes. A read-only host path has none.
    fn mark(&mut self, task: &TaskId, role: &Role, mounts: &Mounts) {
        let stack = SlotName::of_instance(task).stack;
        for (path, mount) in
            mounts.iter().filter(|(_, mount)| mount.is_writable || !mount.source.starts_with('/'))
        {
            let new = DataUse {
                stack: stack.to_owned(),
                role: role.as_str().to_owned(),
                task: task.to_string(),
                volume: mount.id(stack),
                path: path.clone(),
                is_writable: mount.is_writable,
            };
            self.data_uses.retain(|old| {
                old.volume != new.volume || old.user() != new.user() || old.version() >= new.version()
            });
            self.data_uses.push(new);
        }
    }
}

impl Program {
    fn uses(&self, task: &TaskId, volume: &VolumeId) -> bool {
        let stack = SlotName::of_instance(task).stack;
        self.image_volume.as_ref() == Some(volume)
            || self.mounts.values().any(|mount| mount.id(stack) == *volume)
    }

    fn writes(&self, task: &TaskId, volume: &VolumeId) -> bool {
        let stack = SlotName::of_instance(task).stack;
        self.image_volume.as_ref() == Some(volume)
            || written(&self.mounts).any(|source| VolumeId::of_source(stack, source) == *volume)
    }
}

impl World {
    /// Lets a starting instance read and write its data.
    pub(crate) fn use_data(&mut self, agent: usize, task: &TaskId, program: &Program) {
        let stack = SlotName::of_instance(task).stack;
        if program.has_image {
            // Without a volume, the instance has an empty folder that ends with it.
            let volume = program.image_volume.as_ref();
            let (found, writers) = volume.map(|volume| self.write(agent, task, volume)).unwrap_or_default();
            self.watch.note(self.watch.image_data.started(task, &found));
            self.check_writers(task, &writers, |_, writers| check_slot_has_one_writer(task, writers));
        }

        let Some(consents) = self.watch.consents.get_mut(stack) else { return };
        let result = consents.check_mounts(task, &program.mounts, &self.hosts);
        let role = consents.role.clone();
        self.watch.note(result);
        self.hosts[agent].mark(task, &role, &program.mounts);

        for mount in program.mounts.values() {
            let volume = mount.id(stack);
            if mount.is_writable {
                let (found, writers) = self.write(agent, task, &volume);
                self.check_writers(task, &writers, |watch, writers| {
                    watch.consents[stack].check_writer(task, &mount.source, &found, writers)?;
                    if is_shared(&volume) { Ok(()) } else { check_slot_has_one_writer(task, writers) }
                });
            } else if matches!(volume.kind(), VolumeKind::Named(_)) {
                self.hosts[agent].data.entry(volume).or_default();
            }
        }
    }

    /// Checks the writers of a folder. A violation gets a name of its own if only abandoned tasks cause it.
    fn check_writers(
        &mut self,
        task: &TaskId,
        writers: &[TaskId],
        check: impl Fn(&Watch, &[TaskId]) -> Result<(), Violation>,
    ) {
        let Err(violation) = check(&self.watch, writers) else { return };

        let mut known = writers.to_vec();
        for host in &self.hosts {
            for (other, position) in host.processes.values().flat_map(Process::live_tasks) {
                if other != task && host.is_abandoned(&self.history[position]) {
                    known.retain(|writer| writer != other);
                }
            }
        }

        match check(&self.watch, &known) {
            Ok(()) => self.watch.note(Err(Violation { invariant: ONE_WRITER_AFTER_REMOVAL, ..violation })),
            Err(other) => self.watch.note(Err(other)),
        }
    }

    /// Adds an instance to a folder. Returns the earlier content, and all running instances that write it.
    fn write(&mut self, agent: usize, task: &TaskId, volume: &VolumeId) -> (Content, Vec<TaskId>) {
        let hosts = if is_shared(volume) { &self.hosts[..] } else { &self.hosts[agent..=agent] };
        let writers =
            hosts.iter().flat_map(Host::instances).filter(|(task, program)| program.writes(task, volume));
        let writers = writers.map(|(task, _)| task.clone()).collect();

        let file_system = if is_shared(volume) { &mut self.shared_data } else { &mut self.hosts[agent].data };
        let content = file_system.entry(volume.clone()).or_default();
        let found = content.clone();
        content.insert(task.clone());

        self.watch.note(self.watch.migrations.started(task, &found));
        (found, writers)
    }

    /// Asks all agents for volumes. Only those with a working connection answer.
    pub(crate) fn survey(&self, volumes: &BTreeSet<VolumeId>) -> Survey {
        let state = &self.master.state;
        let known = state.agents().map(|agent| agent.id.clone());
        let mut survey = Survey {
            silent: known.chain(state.unreachable_agents().map(|away| away.agent.id.clone())).collect(),
            findings: volumes.iter().map(|volume| (volume.clone(), BTreeMap::new())).collect(),
        };
        for host in &self.hosts {
            let Some(agent) = self.connected_agent(host) else { continue };
            survey.silent.remove(agent);
            for (volume, findings) in &mut survey.findings {
                findings.extend(self.inspect(host, volume).map(|finding| (agent.clone(), finding)));
            }
        }
        survey
    }

    /// Returns `None` if the machine has no trace of the volume.
    fn inspect(&self, host: &Host, volume: &VolumeId) -> Option<Finding> {
        let is_shared = is_shared(volume);
        let file_system = if is_shared { &self.shared_data } else { &host.data };
        let exists = file_system.contains_key(volume);
        let is_in_use = host.instances().any(|(task, program)| program.uses(task, volume));
        let has_data = file_system.get(volume).is_some_and(|content| !content.is_empty());
        let finding = Finding { exists, has_data, is_shared, is_in_use, ..Finding::default() };
        (exists || is_shared).then_some(finding)
    }
}

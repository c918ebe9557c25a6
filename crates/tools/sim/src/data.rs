//! The data of stacks on the simulated machines: instances write it, and agents describe it to the leader.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_services_core::{Finding, Survey};
use mesarch_types::{
    AgentId, Role, TaskId,
    data::{DataUse, VolumeId, VolumeKind},
};

use crate::{
    convert::Program,
    host::Host,
    process::Process,
    stack_file::{Mounts, WIKI, writes},
    world::{Workload, World},
};

/// The mount point of the network file system on every machine.
pub(crate) const SHARED_PATH: &str = "/nfs";

/// The content of a volume. Each instance adds its id when it starts.
pub(crate) type Content = BTreeSet<TaskId>;
/// The volumes of one file system.
pub(crate) type FileSystem = BTreeMap<VolumeId, Content>;

fn is_shared(volume: &VolumeId) -> bool {
    matches!(volume.kind(), VolumeKind::Path(path) if path.starts_with(SHARED_PATH))
}

impl Host {
    /// The running instances of stacks.
    pub(crate) fn instances(&self) -> impl Iterator<Item = (&TaskId, &Program)> {
        self.processes.values().filter_map(Process::running_instance)
    }

    /// Records a start in the marks of its volumes. A read-only host path has none.
    fn mark(&mut self, task: &TaskId, mounts: &Mounts) {
        for (path, mount) in
            mounts.iter().filter(|(_, mount)| mount.is_writable || !mount.source.starts_with('/'))
        {
            let new = DataUse {
                stack: WIKI.to_owned(),
                role: Role::any().as_str().to_owned(),
                task: task.to_string(),
                volume: mount.id(),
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
    fn uses(&self, volume: &VolumeId) -> bool {
        self.volume.as_ref() == Some(volume) || self.mounts.values().any(|mount| mount.id() == *volume)
    }

    fn writes(&self, volume: &VolumeId) -> bool {
        let is_read = self.mounts.values().any(|mount| !mount.is_writable && mount.id() == *volume);
        if is_read { writes(&self.mounts, volume) } else { self.uses(volume) }
    }
}

impl World {
    /// Lets a starting instance read and write its data. Without a volume, it has an empty folder that ends
    /// with it.
    pub(crate) fn use_data(&mut self, agent: usize, task: &TaskId, program: &Program) {
        if self.options.workload == Workload::Edits {
            return self.use_mounts(agent, task, &program.mounts);
        }

        let (found, writers) =
            program.volume.as_ref().map(|volume| self.write(agent, task, volume)).unwrap_or_default();
        let result = self.watch.data.started(task, &found, &writers);
        self.watch.note(result);
    }

    fn use_mounts(&mut self, agent: usize, task: &TaskId, mounts: &Mounts) {
        let result = self.watch.consents.check_mounts(task, mounts, &self.hosts);
        self.watch.note(result);

        self.hosts[agent].mark(task, mounts);
        for mount in mounts.values() {
            let volume = mount.id();
            if mount.is_writable {
                let (found, writers) = self.write(agent, task, &volume);
                self.watch.note(self.watch.consents.check_writer(task, &volume, &found, &writers));
            } else if matches!(volume.kind(), VolumeKind::Named(_)) {
                self.hosts[agent].data.entry(volume).or_default();
            }
        }
    }

    /// Adds an instance to a folder. Returns the earlier content, and all running instances that write it.
    fn write(&mut self, agent: usize, task: &TaskId, volume: &VolumeId) -> (Content, Vec<TaskId>) {
        let hosts = if is_shared(volume) { &self.hosts[..] } else { &self.hosts[agent..=agent] };
        let writers = hosts.iter().flat_map(Host::instances).filter(|(_, program)| program.writes(volume));
        let writers = writers.map(|(task, _)| task.clone()).collect();

        let file_system = if is_shared(volume) { &mut self.shared_data } else { &mut self.hosts[agent].data };
        let content = file_system.entry(volume.clone()).or_default();
        let found = content.clone();
        content.insert(task.clone());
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

    pub(crate) fn connected_agent<'a>(&self, host: &'a Host) -> Option<&'a AgentId> {
        let state = &self.master.state;
        let id = host.core.as_ref()?.id()?;
        (self.is_through(host.conn?) && state.is_attached(state.agent(id)?)).then_some(id)
    }

    /// Returns `None` if the machine has no trace of the volume.
    fn inspect(&self, host: &Host, volume: &VolumeId) -> Option<Finding> {
        let is_shared = is_shared(volume);
        let file_system = if is_shared { &self.shared_data } else { &host.data };
        let exists = file_system.contains_key(volume);
        let is_in_use = host.instances().any(|(_, program)| program.uses(volume));
        let has_data = file_system.get(volume).is_some_and(|content| !content.is_empty());
        let finding = Finding { exists, has_data, is_shared, is_in_use, ..Finding::default() };
        (exists || is_shared).then_some(finding)
    }
}

//! The data of stacks on the simulated machines: instances write it, and agents describe it to the leader.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_services_core::{Finding, Survey};
use mesarch_types::{
    AgentId, TaskId,
    data::{VolumeId, VolumeKind},
};

use crate::{host::Host, process::Process, world::World};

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
    /// The running instances that mount a volume.
    fn writers(&self, volume: &VolumeId) -> Vec<TaskId> {
        let instances = self.processes.values().filter_map(Process::running_instance);
        let writers = instances.filter(|(_, program)| program.volume.as_ref() == Some(volume));
        writers.map(|(task, _)| task.clone()).collect()
    }
}

impl World {
    /// Lets a starting instance read and write its data. Without a volume, it has an empty folder that ends
    /// with it.
    pub(crate) fn use_data(&mut self, agent: usize, task: &TaskId, volume: Option<&VolumeId>) {
        let mut found = Content::new();
        let mut writers = Vec::new();
        if let Some(volume) = volume {
            let hosts = if is_shared(volume) { &self.hosts[..] } else { &self.hosts[agent..=agent] };
            writers.extend(hosts.iter().flat_map(|host| host.writers(volume)));
            let file_system =
                if is_shared(volume) { &mut self.shared_data } else { &mut self.hosts[agent].data };
            let content = file_system.entry(volume.clone()).or_default();
            found.clone_from(content);
            content.insert(task.clone());
        }
        let result = self.watch.data.started(task, &found, &writers);
        self.watch.note(result);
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

    fn connected_agent<'a>(&self, host: &'a Host) -> Option<&'a AgentId> {
        let state = &self.master.state;
        let id = host.core.as_ref()?.id()?;
        (self.is_through(host.conn?) && state.is_attached(state.agent(id)?)).then_some(id)
    }

    /// Returns `None` if the machine has no trace of the volume.
    fn inspect(&self, host: &Host, volume: &VolumeId) -> Option<Finding> {
        let is_shared = is_shared(volume);
        let file_system = if is_shared { &self.shared_data } else { &host.data };
        let exists = file_system.contains_key(volume);
        let is_in_use = !host.writers(volume).is_empty();
        let finding = Finding { exists, has_data: exists, is_shared, is_in_use, ..Finding::default() };
        (exists || is_shared).then_some(finding)
    }
}

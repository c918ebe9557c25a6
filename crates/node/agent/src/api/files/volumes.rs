//! Finds the persistent volumes of a sandbox by the resources of its tasks. The links in the sandbox prove
//! nothing, because tasks can create links too.

use std::path::{Path, PathBuf};

use mesarch_containers::{task_directory, volume_paths};
use mesarch_proto::mesos::v1::{ExecutorInfo, Resource, TaskInfo, executor_info};
use prost::Message;

use super::tree::SandboxPath;
use crate::model::snapshot::AgentSnapshot;

/// The mode with which a volume is listed.
pub(super) const DIRECTORY_MODE: u32 = 0o040_750;

/// A persistent volume in a sandbox.
pub(super) struct Volume {
    /// Path relative to the sandbox.
    pub(super) inside: PathBuf,
    pub(super) directory: PathBuf,
}

/// Returns the volumes that the executor and its tasks have now. Later, another framework may use them.
pub(super) fn of_sandbox(snapshot: &AgentSnapshot, sandbox: &SandboxPath) -> Vec<Volume> {
    let durable = snapshot.core.durable();
    let mut volumes = Vec::new();
    let mut add = |base: &Path, resources: &[Resource]| {
        let located = resources
            .iter()
            .filter_map(|resource| volume_paths::locate(&snapshot.startup_info.work_dir, resource).ok()?);
        volumes.extend(located.map(|(inside, directory)| Volume { inside: base.join(inside), directory }));
    };

    for (key, facts) in &durable.runs {
        let run = key.run(&facts.container);
        if !sandbox.may_be_of(snapshot.core.id(), &run) {
            continue;
        }

        let executor = ExecutorInfo::decode(facts.spec.info.clone()).unwrap_or_default();
        let root = Path::new("");
        let running = durable.tasks_of(&run).filter(|(_, task)| !task.state.is_terminal());
        for task in running.filter_map(|(_, task)| TaskInfo::decode(task.info.clone()).ok()) {
            match &task.executor {
                Some(own) if own.r#type() == executor_info::Type::Default => {
                    add(&task_directory(root, &task.task_id.value), &task.resources);
                }
                _ => add(root, &task.resources),
            }
        }
        add(root, &executor.resources);
    }
    volumes
}

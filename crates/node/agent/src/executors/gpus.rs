//! Gives each task GPUs of its own.
//!
//! The GPUs of an agent have the numbers below its resource `gpus`. A task finds its numbers in environment
//! variables, and a Docker container gets only these devices. A file for each task records them, because
//! tasks outlive the agent process.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
};

use mesarch_agent_core::DurableState;
use mesarch_containers::{files::runs_meta, gpu_count, properties};
use mesarch_proto::mesos::v1::{Resource, TaskInfo, environment::Variable};
use mesarch_types::{ContainerId, TaskId};

/// Directory with a file for each task that has GPUs, next to the identity of the executor.
const FOLDER: &str = "gpus";

type Owner = (ContainerId, TaskId);
/// Path below the directory of all runs, and the numbers of the GPUs.
pub(crate) type GpuFile = (PathBuf, String);

/// The GPUs of an agent, and the tasks that have them.
#[derive(Debug)]
pub(crate) struct Gpus {
    count: usize,
    assigned: BTreeMap<Owner, BTreeSet<usize>>,
}

impl Gpus {
    /// Loads what earlier agent processes have assigned.
    pub(crate) fn load(work_dir: &Path, resources: &[Resource]) -> Self {
        let read = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten();
        let mut assigned = BTreeMap::new();
        for run in read(runs_meta(work_dir)) {
            for task in read(run.path().join(FOLDER)) {
                let numbers = fs::read_to_string(task.path()).unwrap_or_default();
                let numbers = numbers.split(',').filter_map(|number| number.parse().ok()).collect();
                let run = run.file_name().to_string_lossy().into_owned();
                let task = task.file_name().to_string_lossy().into_owned();
                assigned.insert((run.into(), task.into()), numbers);
            }
        }
        Self { count: gpu_count(resources) as usize, assigned }
    }

    /// Assigns GPUs to new tasks of a run, and describes them in their environments. Returns the files to
    /// write before the tasks start.
    pub(crate) fn assign(
        &mut self,
        container: &ContainerId,
        tasks: &mut [TaskInfo],
        durable: &DurableState,
    ) -> io::Result<Vec<GpuFile>> {
        let mut files = Vec::new();
        for task in tasks {
            let wanted = gpu_count(&task.resources) as usize;
            if wanted == 0 {
                continue;
            }

            let live = durable.tasks.iter().filter(|(_, task)| !task.state.is_terminal());
            let live: BTreeSet<Owner> =
                live.filter_map(|(key, task)| Some((task.container.clone()?, key.task.clone()))).collect();
            self.assigned.retain(|owner, _| live.contains(owner));
            let owner = (container.clone(), TaskId::from(task.task_id.value.as_str()));
            // An ended task with the same id may have had another number of GPUs.
            if self.assigned.get(&owner).is_some_and(|own| own.len() != wanted) {
                self.assigned.remove(&owner);
            }

            let used: BTreeSet<usize> = self.assigned.values().flatten().copied().collect();
            let free = (0..self.count).filter(|number| !used.contains(number));
            let own = self.assigned.entry(owner).or_insert_with(|| free.take(wanted).collect());
            if own.len() < wanted {
                return Err(io::Error::other("other tasks still use the GPUs of this agent"));
            }

            let numbers = own.iter().map(usize::to_string).collect::<Vec<_>>().join(",");
            describe(task, &numbers);
            files.push((file_of(container, task), numbers));
        }
        Ok(files)
    }
}

/// Writes the files of [`Gpus::assign`]. Blocking.
pub(crate) fn record(work_dir: &Path, files: &[GpuFile]) -> io::Result<()> {
    for (file, numbers) in files {
        let file = runs_meta(work_dir).join(file);
        if let Some(parent) = file.parent() {
            fs::create_dir_all(parent)?;
        }
        fs::write(file, numbers)?;
    }
    Ok(())
}

/// Describes the recorded GPUs of a running task in its environment, for commands that run next to the task.
/// Blocking.
pub(crate) fn describe_recorded(work_dir: &Path, container: &ContainerId, task: &mut TaskInfo) {
    if gpu_count(&task.resources) > 0.0
        && let Ok(numbers) = fs::read_to_string(runs_meta(work_dir).join(file_of(container, task)))
    {
        describe(task, &numbers);
    }
}

/// Path below the directory of all runs.
fn file_of(container: &ContainerId, task: &TaskInfo) -> PathBuf {
    Path::new(container.as_str()).join(FOLDER).join(&task.task_id.value)
}

fn describe(task: &mut TaskInfo, numbers: &str) {
    let names = properties(task.container.as_ref()).gpu_variables;
    let command = task.command.get_or_insert_default();
    let variables = &mut command.environment.get_or_insert_default().variables;
    variables.extend(names.iter().map(|name| Variable {
        name: (*name).to_owned(),
        value: Some(numbers.to_owned()),
        ..Default::default()
    }));
}

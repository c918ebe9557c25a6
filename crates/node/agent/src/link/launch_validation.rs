//! Converts launches from the leader for the core, and rejects tasks that need unsupported features.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use mesarch_agent_core::{ExecutorSpec, FrameworkSpec, RunTask, RunTaskGroup};
use mesarch_containers::{gpu_count, inherited, properties, refusal_of_uris, volume_paths};
use mesarch_executor::task_info::{KILL_GRACE_MS, kill_grace, millis};
use mesarch_mesos_api::{
    convert::resources_from_v1,
    link::{InvalidField, decode_key},
    secrets::without_file_values,
};
use mesarch_proto::{
    instructions::Instructions,
    link,
    mesos::v1::{self, CommandInfo, ExecutorInfo, FrameworkInfo, TaskInfo, executor_info, value},
};
use mesarch_types::{AgentCondition, FrameworkId, Millis, ReservationKind, Resource, Resources, Role};
use prost::Message;
use rustix::fs::statvfs;
use tokio::time::timeout;

use crate::{
    model::{conditions::SharedConditions, secrets::TaskSecrets},
    work_dir::{disk_space::disk_shortage, volumes},
};

/// Additional time that the command executor gets to end after its task, in milliseconds.
const COMMAND_EXECUTOR_EXTRA_MS: u64 = 2_000;
/// Resources that Mesos counts for its command executor.
const COMMAND_EXECUTOR_CPUS: f64 = 0.1;
const COMMAND_EXECUTOR_MEM_MB: f64 = 32.0;
/// Number of files that the agent must still be able to open; below, it refuses launches. Executors could not
/// reach it otherwise.
const FREE_FILES_MIN: u64 = 64;

/// Interval of the messages about a disk that does not answer.
const WARN_INTERVAL: Duration = Duration::from_secs(15);

/// Settings for the conversion of launches.
#[derive(Clone, Debug)]
pub(crate) struct LaunchValidator {
    pub(crate) shutdown_grace: Millis,
    /// Path of the program that contains the built-in executor, shown in the executor's description.
    pub(crate) program: String,
    pub(crate) work_dir: PathBuf,
    pub(crate) secrets: TaskSecrets,
    pub(crate) conditions: SharedConditions,
}

impl LaunchValidator {
    /// Converts one launch. `newest` is the framework of the previous launch on the link, and `unavailable`
    /// the reason why nothing can start at the moment.
    pub(crate) fn prepare(
        &self,
        launch: link::RunTask,
        newest: &mut Option<FrameworkSpec>,
        unavailable: Option<&Arc<str>>,
    ) -> Result<RunTask, InvalidField> {
        let key = decode_key(launch.key)?;
        let task = TaskInfo::decode(launch.info.clone()).map_err(|_| InvalidField("info"))?;

        if let Some(info) = launch.framework_info {
            *newest = Some(framework_spec(&key.framework, info)?);
        }
        let framework = newest.clone().filter(|newest| newest.id == key.framework);

        let is_preemptible = Role::parse(&launch.role).is_ok_and(|role| role.is_preemptible());
        let resources = read_resources(&task.resources)?;
        let executor = match &task.executor {
            Some(info) => self.executor_spec(info, is_preemptible)?,
            None => self.command_executor(&task, &key.framework, is_preemptible),
        };
        let login = launch.registry_login.as_ref();
        let (info, refused) = match self.secrets.attach(&launch.info, &task, &launch.secrets, login) {
            Ok(info) => (info, refusal(&task, &Instructions::of_task(&launch.info))),
            Err(reason) => (launch.info, Some(reason)),
        };

        Ok(RunTask {
            converted: converted(&resources, &executor.resources),
            resources,
            framework: framework.ok_or(InvalidField("framework_info"))?,
            refused: refused.map(Arc::from),
            unavailable: unavailable.cloned(),
            key,
            info,
            executor,
        })
    }

    /// Converts the launch of a task group. Each task is checked separately.
    pub(crate) fn prepare_group(
        &self,
        group: link::RunTaskGroup,
        newest: &mut Option<FrameworkSpec>,
        unavailable: Option<&Arc<str>>,
    ) -> Result<RunTaskGroup, InvalidField> {
        let tasks = group.tasks.into_iter().map(|launch| self.prepare(launch, newest, unavailable));
        let size = usize::try_from(group.size).map_err(|_| InvalidField("size"))?;
        Ok(RunTaskGroup { tasks: tasks.collect::<Result<_, _>>()?, size })
    }

    /// Probes [`AgentCondition::WorkDiskFull`], and returns the reason why nothing can start now. Does not
    /// return while the disk does not answer, so that the agent becomes silent for the leader.
    pub(crate) async fn shortage(&self) -> Option<Arc<str>> {
        let work_dir = self.work_dir.clone();
        let mut found = tokio::task::spawn_blocking(move || shortage(&work_dir));
        loop {
            match timeout(WARN_INTERVAL, &mut found).await {
                Ok(found) => {
                    // Fails only if the agent is shutting down.
                    let reason = found.ok().flatten();
                    self.conditions.set(AgentCondition::WorkDiskFull, reason.as_deref());
                    return reason.map(Arc::from);
                }
                Err(_) => tracing::error!(
                    work_dir = %self.work_dir.display(),
                    "not answering the leader, because the disk of the work directory does not answer"
                ),
            }
        }
    }

    /// Describes the built-in executor for a task with a command, in the same form as Mesos.
    fn command_executor(
        &self,
        task: &TaskInfo,
        framework: &FrameworkId,
        is_preemptible: bool,
    ) -> ExecutorSpec {
        let task_command = task.command.clone().unwrap_or_default();
        let default_grace = if properties(task.container.as_ref()).uses_shutdown_grace {
            self.shutdown_grace.0
        } else {
            KILL_GRACE_MS
        };
        let grace = kill_grace(task.kill_policy.as_ref()).map_or(default_grace, |grace| grace.0);

        let shown = task_command.value.clone().unwrap_or_default();
        let id = &task.task_id.value;
        let command = CommandInfo {
            user: task_command.user,
            uris: task_command.uris,
            shell: Some(false),
            value: Some(self.program.clone()),
            arguments: ["mesarch", "command-executor"].map(str::to_owned).to_vec(),
            ..Default::default()
        };
        let info = ExecutorInfo {
            executor_id: mesarch_proto::mesos::v1::ExecutorId { value: id.clone() },
            framework_id: Some(mesarch_proto::mesos::v1::FrameworkId { value: framework.to_string() }),
            name: Some(format!("Command Executor (Task: {id}) (Command: {shown})")),
            source: Some(id.clone()),
            labels: task.labels.clone(),
            resources: command_executor_resources(task),
            command: Some(command),
            container: task.container.clone().map(without_file_values),
            ..Default::default()
        };

        ExecutorSpec {
            id: id.as_str().into(),
            info: info.encode_to_vec().into(),
            command: true,
            shutdown_grace: Millis(grace.saturating_add(COMMAND_EXECUTOR_EXTRA_MS)),
            resources: Resources::default(),
            is_preemptible,
        }
    }

    fn executor_spec(&self, info: &ExecutorInfo, is_preemptible: bool) -> Result<ExecutorSpec, InvalidField> {
        let grace = info.shutdown_grace_period.as_ref().and_then(millis);
        Ok(ExecutorSpec {
            id: info.executor_id.value.as_str().into(),
            info: info.encode_to_vec().into(),
            command: false,
            shutdown_grace: grace.unwrap_or(self.shutdown_grace),
            resources: read_resources(&info.resources)?,
            is_preemptible,
        })
    }
}

/// See [`LaunchValidator::shortage`].
fn shortage(work_dir: &Path) -> Option<String> {
    if let Some(free) = inherited::free_files().filter(|free| *free < FREE_FILES_MIN) {
        return Some(format!(
            "the agent has too many open files: it may open {free} more, and a launch needs {FREE_FILES_MIN}; raise its limit"
        ));
    }

    disk_shortage(&statvfs(work_dir).ok()?, work_dir)
}

fn framework_spec(id: &FrameworkId, info: Bytes) -> Result<FrameworkSpec, InvalidField> {
    let mut info = FrameworkInfo::decode(info).map_err(|_| InvalidField("framework_info"))?;
    info.id = Some(v1::FrameworkId { value: id.to_string() });
    Ok(FrameworkSpec { id: id.clone(), checkpoint: info.checkpoint(), info: info.encode_to_vec().into() })
}

/// Resources counted for the built-in executor in addition to its task, in the task's role. They are not
/// taken from an offer.
fn command_executor_resources(task: &TaskInfo) -> Vec<v1::Resource> {
    let allocation = task.resources.iter().find_map(|resource| resource.allocation_info.clone());
    let scalar = |(name, value): (&str, f64)| v1::Resource {
        name: name.to_owned(),
        r#type: value::Type::Scalar as i32,
        scalar: Some(value::Scalar { value }),
        allocation_info: allocation.clone(),
        ..Default::default()
    };
    [("cpus", COMMAND_EXECUTOR_CPUS), ("mem", COMMAND_EXECUTOR_MEM_MB)].map(scalar).to_vec()
}

fn read_resources(list: &[v1::Resource]) -> Result<Resources, InvalidField> {
    resources_from_v1(list).map_err(|_| InvalidField("resources"))
}

/// The resources of a task and its executor that exist only because of an operation: dynamic reservations and
/// volumes.
fn converted(of_task: &Resources, of_executor: &Resources) -> Resources {
    let all = of_task.saturating_add(of_executor).without_allocation();
    let dynamic = |resource: &Resource| {
        resource.reservations.last().is_some_and(|innermost| innermost.kind == ReservationKind::Dynamic)
    };
    all.filter(|resource| resource.is_persistent() || dynamic(resource))
}

/// Reason why this agent cannot run a task, if any. A task must not start without a feature that its
/// framework expects.
fn refusal(task: &TaskInfo, instructions: &Instructions) -> Option<String> {
    mesarch_containers::refusal(task, instructions).or_else(|| refusal_of_features(task))
}

/// Reason why a task cannot run that does not depend on its container, if any.
fn refusal_of_features(task: &TaskInfo) -> Option<String> {
    let executor = task.executor.as_ref();
    let executor_resources = executor.map(|executor| executor.resources.as_slice()).unwrap_or_default();
    let is_custom = executor.is_some_and(|executor| executor.r#type() != executor_info::Type::Default);
    if gpu_count(executor_resources) > 0.0 || gpu_count(&task.resources) > 0.0 && is_custom {
        return Some("not implemented: gpus for custom executors".to_owned());
    }
    if gpu_count(&task.resources).fract() > 0.0 {
        return Some("a task can only have whole gpus".to_owned());
    }

    if let Some(reason) = [&task.resources[..], executor_resources].into_iter().find_map(volumes::refusal) {
        return Some(reason);
    }

    let is_default = executor.is_some_and(|executor| executor.r#type() == executor_info::Type::Default);
    // The default executor has the directories of its tasks below `tasks`.
    let hides_tasks = |path: &str| Path::new(path).starts_with("tasks");
    if is_default && executor_resources.iter().filter_map(volume_paths::container_path).any(hides_tasks) {
        return Some("a volume of the default executor cannot be at 'tasks' in its sandbox".to_owned());
    }

    let command = match executor {
        Some(executor) if !is_default => executor.command.as_ref(),
        _ => task.command.as_ref(),
    };
    let Some(command) = command else {
        return Some("neither the task nor its executor has a command".to_owned());
    };
    refusal_of_uris(&command.uris)
}

#[cfg(test)]
mod tests;

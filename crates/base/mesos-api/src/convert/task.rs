//! Builds `mesos.v1.Task` messages, which masters and agents return to operators. Also reads the options of
//! volumes.

use bytes::Bytes;
use mesarch_proto::mesos::v1::{
    AgentId, ExecutorId, FrameworkId, Resource, Task, TaskId, TaskInfo, TaskState, TaskStatus,
    volume::source::DockerVolume,
};

/// Runtime information about a task, in addition to its description.
#[derive(Clone, Debug)]
pub struct TaskProgress {
    /// Id of the task's framework.
    pub framework: String,
    /// Id of the task's agent.
    pub agent: String,
    /// Reported state of the task.
    pub state: TaskState,
    /// Resources that the task uses.
    pub resources: Vec<Resource>,
    /// Status updates, oldest first.
    pub statuses: Vec<TaskStatus>,
    /// State and uuid of the newest update that was forwarded to the framework.
    pub forwarded: Option<(TaskState, Option<Bytes>)>,
}

/// Builds the message. `id` overrides the task id in `info`.
pub fn task_to_v1(id: &str, info: TaskInfo, progress: TaskProgress) -> Task {
    let executor_command = info.executor.as_ref().and_then(|executor| executor.command.as_ref());
    let user = info.command.as_ref().or(executor_command).and_then(|command| command.user.clone());
    let (forwarded_state, forwarded_uuid) = progress.forwarded.unzip();

    Task {
        name: info.name,
        task_id: TaskId { value: id.to_owned() },
        framework_id: FrameworkId { value: progress.framework },
        // A command task has no executor id, because it uses the agent's built-in executor.
        executor_id: info.executor.map(|executor| ExecutorId { value: executor.executor_id.value }),
        agent_id: AgentId { value: progress.agent },
        state: progress.state as i32,
        resources: progress.resources,
        statuses: progress.statuses,
        status_update_state: forwarded_state.map(|state| state as i32),
        status_update_uuid: forwarded_uuid.flatten(),
        labels: info.labels,
        discovery: info.discovery,
        container: info.container,
        health_check: info.health_check,
        kill_policy: info.kill_policy,
        user,
        limits: info.limits,
    }
}

/// The value of one of the `driver_opts` of a task's named volume.
pub fn driver_option<'a>(volume: &'a DockerVolume, key: &str) -> Option<&'a str> {
    let mut options = volume.driver_options.iter().flat_map(|options| &options.parameter);
    options.find(|option| option.key == key).map(|option| option.value.as_str())
}

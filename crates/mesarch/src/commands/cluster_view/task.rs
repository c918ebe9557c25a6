//! Tasks, and the reasons of their states.

use std::collections::BTreeMap;

use mesarch_client::builders::is_terminal;
use mesarch_client::v1::{self, ContainerId, TaskState, TaskStatus, task_status::Reason};
use serde::{Serialize, Serializer};
use serde_json::Value;

use super::{Amounts, lookup::without_cluster};

/// A live or ended task.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Task {
    pub(crate) id: String,
    pub(crate) short_id: String,
    pub(crate) name: String,
    #[serde(serialize_with = "serialize_state")]
    pub(crate) state: TaskState,
    /// Explanation of the state, unless it needs none.
    pub(crate) reason: Option<String>,
    pub(crate) framework_id: String,
    pub(crate) framework_name: String,
    pub(crate) slave_id: String,
    /// `None` if the agent was removed.
    pub(crate) hostname: Option<String>,
    /// Empty for a command task.
    pub(crate) executor_id: String,
    pub(crate) resources: Amounts,
    /// Inclusive ranges.
    pub(crate) ports: Vec<(u64, u64)>,
    pub(crate) image: Option<String>,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) start_time: Option<f64>,
    pub(crate) end_time: Option<f64>,
    pub(crate) statuses: Vec<Status>,
    /// The agent's statistics of the task's executor, if a command has asked for them.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub(crate) statistics: Value,
    #[serde(skip)]
    pub(crate) container: Option<ContainerId>,
    /// True if the task has ended and its framework has acknowledged this.
    #[serde(skip)]
    pub(crate) is_completed: bool,
}

/// A status update of a task.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Status {
    #[serde(serialize_with = "serialize_state")]
    pub(crate) state: TaskState,
    pub(crate) timestamp: f64,
    /// Name of the reason in the Mesos API.
    pub(crate) reason: Option<&'static str>,
    /// Reason and message for people; may be empty.
    pub(crate) message: String,
    pub(crate) healthy: Option<bool>,
}

fn serialize_state<S: Serializer>(state: &TaskState, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(state.as_str_name())
}

/// Converts `TASK_RUNNING` to `running`.
pub(crate) fn state_name(state: TaskState) -> String {
    state.as_str_name().trim_start_matches("TASK_").to_lowercase()
}

impl Status {
    fn of(status: &TaskStatus) -> Self {
        let reason = status.reason.map(|_| status.reason());
        let words = |reason: Reason| {
            reason.as_str_name().trim_start_matches("REASON_").replace('_', " ").to_lowercase()
        };
        let message = match (reason, status.message()) {
            (None, "") if status.healthy == Some(false) => "unhealthy".to_owned(),
            (Some(reason), "") => words(reason),
            // The messages of these reasons say it all.
            (
                None
                | Some(
                    Reason::CommandExecutorFailed
                    | Reason::ContainerLaunchFailed
                    | Reason::ContainerLimitation
                    | Reason::ContainerLimitationDisk
                    | Reason::ContainerLimitationMemory,
                ),
                message,
            ) => message.to_owned(),
            (Some(reason), message) => format!("{}: {message}", words(reason)),
        };
        Self {
            state: status.state(),
            timestamp: status.timestamp(),
            reason: reason.map(|reason| reason.as_str_name()),
            message,
            healthy: status.healthy,
        }
    }
}

impl Task {
    pub(super) fn of(task: v1::Task, is_completed: bool) -> Self {
        let state = task.state();
        let statuses: Vec<Status> = task.statuses.iter().map(Status::of).collect();
        // The state is newer than the last status while the framework does not acknowledge updates.
        let current = statuses.last().filter(|status| status.state == state);
        let reason = match state {
            TaskState::TaskFinished => None,
            TaskState::TaskRunning => {
                current.filter(|it| it.healthy == Some(false)).map(|_| "unhealthy".to_owned())
            }
            _ => current.map(|status| status.message.clone()).filter(|message| !message.is_empty()),
        };
        let containers = task.statuses.iter().rev().filter_map(|status| status.container_status.as_ref());
        let ports = task.resources.iter().filter(|it| it.name == "ports").flat_map(|it| &it.ranges);
        let labels = task.labels.into_iter().flat_map(|labels| labels.labels);
        Self {
            short_id: task.task_id.value.clone(),
            id: task.task_id.value,
            name: task.name,
            state,
            reason,
            framework_id: task.framework_id.value,
            framework_name: String::new(),
            slave_id: task.agent_id.value,
            hostname: None,
            executor_id: task.executor_id.unwrap_or_default().value,
            resources: Amounts::of(&task.resources),
            ports: ports.flat_map(|ranges| &ranges.range).map(|range| (range.begin, range.end)).collect(),
            image: task.container.and_then(image),
            labels: labels.map(|label| (label.key, label.value.unwrap_or_default())).collect(),
            start_time: statuses.first().map(|status| status.timestamp),
            end_time: statuses.last().filter(|_| is_terminal(state)).map(|status| status.timestamp),
            statuses,
            statistics: Value::Null,
            container: containers.filter_map(|status| status.container_id.clone()).next(),
            is_completed,
        }
    }

    pub(crate) fn has_ended(&self) -> bool {
        is_terminal(self.state)
    }

    /// Returns true if the task has ended neither by success nor on request.
    pub(crate) fn has_failed(&self) -> bool {
        use TaskState::{TaskDropped, TaskError, TaskFailed, TaskGone, TaskLost};
        matches!(self.state, TaskFailed | TaskError | TaskLost | TaskDropped | TaskGone)
    }

    /// The id of the task's executor. The executor of a command task has the id of the task.
    pub(crate) fn executor(&self) -> &str {
        if self.executor_id.is_empty() { &self.id } else { &self.executor_id }
    }

    /// Returns true if the task is in a group, and therefore has a directory of its own in the sandbox.
    pub(crate) fn is_nested(&self) -> bool {
        self.container.as_ref().is_some_and(|container| container.parent.is_some())
    }

    /// The container of the task's executor. The executor reports it, so it must not lead to another directory.
    pub(crate) fn executor_container(&self) -> Option<&str> {
        let container = self.container.as_ref()?;
        Some(container.parent.as_deref().unwrap_or(container).value.as_str())
            .filter(|id| !id.contains(['/', '.']))
    }

    /// The host name of the agent, or its short id if the agent was removed.
    pub(crate) fn host(&self) -> &str {
        self.hostname.as_deref().unwrap_or_else(|| without_cluster(&self.slave_id))
    }
}

fn image(container: v1::ContainerInfo) -> Option<String> {
    container.docker.map(|docker| docker.image).or_else(|| Some(container.mesos?.image?.docker?.name))
}

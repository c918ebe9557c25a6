//! Lists of the v1 API: tasks, executors, frameworks and the agent itself.

use mesarch_agent_core::{ExecutorSpec, FrameworkSpec, Run};
use mesarch_mesos_api::{
    convert::{TaskProgress, task_to_v1},
    link::encode_uuid,
    streaming_encoder::{Field, MessageWriter},
};
use mesarch_proto::mesos::v1::{
    self, AgentInfo, ExecutorInfo, FrameworkInfo, Task, TaskStatus,
    agent::response::{get_executors, get_frameworks},
};
use mesarch_types::{TaskKey, TaskState};
use prost::Message;

use super::json::task_info;
use crate::model::{history::TaskHistoryEntry, snapshot::AgentSnapshot};

/// Writes all lists from the same snapshot.
pub(crate) fn write_state(snapshot: &AgentSnapshot, out: &mut MessageWriter<'_>) {
    out.message(Field("get_tasks", 1), |lists| write_tasks(snapshot, lists));
    out.message(Field("get_executors", 2), |lists| write_executors(snapshot, lists));
    out.message(Field("get_frameworks", 3), |lists| write_frameworks(snapshot, lists));
}

/// Writes all tasks. The list of pending tasks is always empty, because the agent knows a task only when its
/// launch is stored. The task is then queued until its executor is ready.
pub(crate) fn write_tasks(snapshot: &AgentSnapshot, out: &mut MessageWriter<'_>) {
    let live = || snapshot.history.live();
    let show = |(key, entry)| task(snapshot, key, entry);
    let is_terminal = |entry: &TaskHistoryEntry| entry.state.is_terminal();
    let queued = live().filter(|(key, entry)| snapshot.is_queued(key, entry));
    let launched = live().filter(|(key, entry)| !is_terminal(entry) && !snapshot.is_queued(key, entry));
    out.list(Field("pending_tasks", 1), [] as [Task; 0]);
    out.list(Field("queued_tasks", 2), queued.map(show));
    out.list(Field("launched_tasks", 3), launched.map(show));
    out.list(Field("terminated_tasks", 4), live().filter(|(_, entry)| is_terminal(entry)).map(show));
    out.list(
        Field("completed_tasks", 5),
        snapshot.history.completed().map(|(key, entry)| show((key, entry))),
    );
}

pub(crate) fn write_executors(snapshot: &AgentSnapshot, out: &mut MessageWriter<'_>) {
    let running = snapshot.core.durable().runs.iter();
    let running = running.map(|(key, facts)| executor(&key.run(&facts.container), &facts.spec));
    out.list(Field("executors", 1), running);
    let ended = snapshot.history.ended().map(|past| executor(&past.run, &past.spec));
    out.list(Field("completed_executors", 2), ended);
}

/// Writes all frameworks. A framework is completed if only ended executor runs are left of it.
pub(crate) fn write_frameworks(snapshot: &AgentSnapshot, out: &mut MessageWriter<'_>) {
    let active = &snapshot.core.durable().frameworks;
    out.list(Field("frameworks", 1), active.values().map(|facts| framework(&facts.spec)));

    let (ended, _) = snapshot.past();
    let completed = ended.into_iter().filter(|(id, _)| !active.contains_key(*id));
    let newest = completed.filter_map(|(_, runs)| Some(framework(&runs.last()?.framework)));
    out.list(Field("completed_frameworks", 2), newest);
}

/// The agent's description, as registered with the masters.
pub(crate) fn agent_info(snapshot: &AgentSnapshot) -> AgentInfo {
    let id = snapshot.core.id().map(|id| v1::AgentId { value: id.to_string() });
    AgentInfo { id, ..snapshot.identity.info.clone() }
}

/// Describes an executor. The framework id is added, because executor descriptions may lack it.
fn executor(run: &Run, spec: &ExecutorSpec) -> get_executors::Executor {
    let framework_id = Some(v1::FrameworkId { value: run.framework.to_string() });
    let info = ExecutorInfo::decode(spec.info.clone()).unwrap_or_default();
    get_executors::Executor { executor_info: ExecutorInfo { framework_id, ..info } }
}

fn framework(spec: &FrameworkSpec) -> get_frameworks::Framework {
    let id = Some(v1::FrameworkId { value: spec.id.to_string() });
    let info = FrameworkInfo::decode(spec.info.clone()).unwrap_or_default();
    get_frameworks::Framework { framework_info: FrameworkInfo { id, ..info } }
}

fn task(snapshot: &AgentSnapshot, key: &TaskKey, entry: &TaskHistoryEntry) -> Task {
    let info = task_info(entry);
    let run = entry.container.as_ref().map(|container| Run {
        framework: key.framework.clone(),
        executor: entry.executor.clone(),
        container: container.clone(),
    });

    // The field `data` is only for the framework.
    let status = |update| {
        let status =
            TaskStatus::decode(snapshot.renderer.status(key, update, run.as_ref())).unwrap_or_default();
        TaskStatus { data: None, ..status }
    };

    let newest = entry.statuses.back();
    let progress = TaskProgress {
        framework: key.framework.to_string(),
        agent: snapshot.renderer.agent.as_ref().map(ToString::to_string).unwrap_or_default(),
        state: v1_state(entry.state),
        resources: info.resources.clone(),
        statuses: entry.statuses.iter().map(status).collect(),
        forwarded: newest.map(|update| (v1_state(update.state), Some(encode_uuid(update.uuid)))),
    };
    task_to_v1(key.task.as_str(), info, progress)
}

/// Converts a task state to the type of the API, which uses the same numbers.
fn v1_state(state: TaskState) -> v1::TaskState {
    v1::TaskState::try_from(state as i32).unwrap_or_default()
}

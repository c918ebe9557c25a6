//! The operator calls GET_TASKS and GET_EXECUTORS.

use mesarch_mesos_api::{
    convert::{ResourceForm, encode_resource},
    protobuf_writer::Encoder,
    streaming_encoder::{Field, MessageWriter},
};
use mesarch_proto::mesos::v1::{
    Task as TaskMessage, TaskStatus, master::response::get_executors::Executor as ExecutorMessage,
};
use mesarch_state::{
    State,
    model::{Framework, Report, Task},
};
use mesarch_types::{Reason, TaskState};
use prost::Message;

use crate::{prefetch::ahead, status, task_fields::TaskInfoRef};

pub(super) fn write(state: &State, out: &mut MessageWriter<'_>) {
    let tasks = ahead(state.tasks(), |task| task).map(|task| (task, task.state));
    out.encoded::<TaskMessage, _>(Field("tasks", 2), tasks, |(task, reported), out| {
        encode(task, reported, out)
    });

    let unreachable_tasks = state.frameworks().flat_map(|framework| unreachable(state, framework));
    let field = Field("unreachable_tasks", 5);
    out.encoded::<TaskMessage, _>(field, unreachable_tasks, |(task, reported), out| {
        encode(task, reported, out)
    });

    let removed = state.removed_frameworks().filter_map(|(_, removed)| removed.record.as_deref());
    let ended = state.frameworks().chain(removed).flat_map(|framework| framework.completed.iter());
    let field = Field("completed_tasks", 3);
    let ended = ahead(ended, |task| task);
    out.encoded::<TaskMessage, _>(field, ended, |task, out| encode(task, task.state, out));
}

/// Returns the tasks on unreachable agents, with the state that was reported to their framework.
fn unreachable<'a>(
    state: &'a State,
    framework: &'a Framework,
) -> impl Iterator<Item = (&'a Task, TaskState)> {
    let reported = if framework.is_partition_aware() {
        TaskState::Unreachable
    } else {
        TaskState::Unreachable.for_partition_unaware()
    };
    let keys = framework.unreachable.keys().map(|task| (framework.id.clone(), task.clone()));
    keys.filter_map(move |key| Some((state.unreachable_task(&key)?, reported)))
}

/// Converts a task to a message.
pub(super) fn to_message(task: &Task, reported: TaskState) -> TaskMessage {
    let mut bytes = Vec::new();
    encode(task, reported, &mut Encoder::new(&mut bytes));
    // The master has encoded all parts of this message, so it is valid.
    TaskMessage::decode(bytes.as_slice()).unwrap_or_default()
}

/// Writes a `mesos.v1.Task`. Most fields are copied in their encoded form.
fn encode(task: &Task, reported: TaskState, out: &mut Encoder<'_>) {
    let fields = TaskInfoRef::of(&task.spec.info);

    out.bytes(1, fields.name);
    out.name(2, task.spec.id.as_str());
    out.name(3, task.framework.as_str());
    out.optional(4, fields.executor_id());
    out.name(5, task.agent.as_str());
    out.symbol(6, reported as i32);

    for resource in task.spec.resources.iter() {
        encode_resource(7, resource, ResourceForm::New, out);
    }

    for report in &task.statuses {
        encode_status(task, report, out);
    }
    if let Some(report) = task.reported_by_agent() {
        out.symbol(9, report.state as i32);
        out.optional(10, report.uuid.as_ref().map(|uuid| &uuid.0[..]));
    }

    out.optional(11, fields.labels);
    out.optional(12, fields.discovery);
    out.optional(13, fields.container);
    out.optional(14, fields.user());
    out.optional(15, fields.health_check);
    out.optional(16, fields.kill_policy);
    for entry in fields.limits() {
        out.bytes(17, entry);
    }
}

/// Writes the same message as [`status()`], as a field of the task.
fn encode_status(task: &Task, report: &Report, out: &mut Encoder<'_>) {
    const DATA: u32 = 3;
    match report.uuid {
        Some(_) => out.message(8, |out| out.without(&report.status, DATA)),
        None => out.whole(8, &status(task, report)),
    }
}

/// Returns a status update without the executor's `data` field, which is meant only for the framework. For
/// reports of the masters, builds a status.
pub(super) fn status(task: &Task, report: &Report) -> TaskStatus {
    if let Some(reported) = status::of_report(report) {
        return TaskStatus { data: None, ..reported };
    }

    let reason = report.reason.unwrap_or(Reason::Reconciliation);
    let from_master =
        status::of_master(&task.spec.id, Some(&task.agent), report.state, reason, &report.message, report.at);
    TaskStatus {
        source: Some(report.source as i32),
        reason: report.reason.map(|reason| reason as i32),
        ..from_master
    }
}

pub(super) fn write_executors(state: &State, out: &mut MessageWriter<'_>) {
    out.encoded::<ExecutorMessage, _>(Field("executors", 1), state.executors(), |executor, out| {
        // The master has encoded this message, so it is valid.
        out.bytes(1, &executor.spec.info);
        out.name(2, executor.key.agent.as_str());
    });
}

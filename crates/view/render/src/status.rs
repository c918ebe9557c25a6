//! Builds the status updates of tasks and operations for frameworks.

use bytes::Bytes;
use mesarch_mesos_api::convert::{agent_id, executor_id};
use mesarch_proto::mesos::v1;
use mesarch_state::model::{Operation, OperationNotification, Report, Task, TaskNotification};
use mesarch_types::{
    AgentId, OperationId, OperationState, Reason, Source, TaskId, TaskState, UpdateUuid, WallMillis,
};
use prost::Message;

/// Message of reconciliation updates for known tasks.
const LATEST: &str = "Reconciliation: Latest task state";

/// Converts a wall-clock time to seconds, as Mesos represents it.
pub fn seconds(at: WallMillis) -> f64 {
    at.0 as f64 / 1000.0
}

/// Builds a status update on behalf of the masters. Without a UUID, it is not acknowledged.
pub fn of_master(
    task: &TaskId,
    agent: Option<&AgentId>,
    state: TaskState,
    reason: Reason,
    message: &str,
    at: WallMillis,
) -> v1::TaskStatus {
    v1::TaskStatus {
        task_id: v1::TaskId { value: task.to_string() },
        state: state as i32,
        message: (!message.is_empty()).then(|| message.to_owned()),
        source: Some(Source::Master as i32),
        reason: Some(reason as i32),
        agent_id: agent.map(agent_id),
        timestamp: Some(seconds(at)),
        ..Default::default()
    }
}

/// Builds the status update for an item of a framework's outbox.
pub fn of_news(news: &TaskNotification) -> v1::TaskStatus {
    let reason = news.reason.unwrap_or(Reason::Reconciliation);
    let mut status = of_master(&news.task, news.agent.as_ref(), news.state, reason, &news.message, news.at);
    status.source = Some(news.source as i32);
    status.reason = news.reason.map(|reason| reason as i32);
    status.unreachable_time = news.unreachable.map(time);
    status
}

/// Converts a wall-clock time to a message.
pub fn time(at: WallMillis) -> v1::TimeInfo {
    v1::TimeInfo { nanoseconds: i64::try_from(at.0).unwrap_or(i64::MAX).saturating_mul(1_000_000) }
}

/// Decodes a status update of an agent. Returns `None` for reports that the masters have generated.
pub fn of_report(report: &Report) -> Option<v1::TaskStatus> {
    report.uuid?;
    // The master has encoded this message, so it is valid.
    v1::TaskStatus::decode(report.status.clone()).ok()
}

/// Builds the reconciliation update of a known task, from the last state that was forwarded to the framework.
pub fn of_known(task: &Task, partition_aware: bool, at: WallMillis) -> v1::TaskStatus {
    let last = task.forwarded();
    let state = last.map_or(task.state, |report| report.state);
    let reported = if partition_aware { state } else { state.for_partition_unaware() };
    let known = last.and_then(|report| of_report(report)).unwrap_or_default();
    v1::TaskStatus {
        healthy: known.healthy,
        check_status: known.check_status,
        container_status: known.container_status,
        executor_id: task.spec.executor.as_ref().map(|executor| executor_id(&executor.id)),
        ..of_master(&task.spec.id, Some(&task.agent), reported, Reason::Reconciliation, LATEST, at)
    }
}

/// Builds an operation status on behalf of the masters. Without a UUID, it is not acknowledged.
pub fn of_operation(
    operation: &OperationId,
    agent: Option<&AgentId>,
    state: OperationState,
    message: &str,
) -> v1::OperationStatus {
    v1::OperationStatus {
        operation_id: Some(v1::OperationId { value: operation.to_string() }),
        state: state as i32,
        message: (!message.is_empty()).then(|| message.to_owned()),
        agent_id: agent.map(agent_id),
        ..Default::default()
    }
}

/// Builds the operation status for an item of a framework's outbox.
pub fn of_operation_news(news: &OperationNotification) -> v1::OperationStatus {
    of_operation(&news.operation, news.agent.as_ref(), news.state, &news.message)
}

/// Builds the current status of an operation. The final status has a UUID, so the framework acknowledges it.
pub fn of_known_operation(operation: &Operation) -> v1::OperationStatus {
    v1::OperationStatus {
        uuid: operation.finished.then(|| uuid(operation.uuid)),
        ..of_operation(&operation.id, Some(&operation.agent), operation.state(), "")
    }
}

/// Converts the UUID of an update to a message.
pub fn uuid(uuid: UpdateUuid) -> v1::Uuid {
    v1::Uuid { value: Bytes::copy_from_slice(&uuid.0) }
}

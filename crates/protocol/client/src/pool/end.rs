//! Decides from the state and the reason of an update what has ended an attempt. `_ends.py` of the Python
//! package has the same table.

use crate::v1::{TaskState, TaskStatus, task_status::Reason};

/// The cause of an attempt's end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The task itself, or a request to kill it. The task is never repeated.
    Program,
    /// The agent or its machine. Another attempt needs a retry.
    Machine,
    /// Regular work needed the room.
    Preemption,
    /// The command has never started, so another attempt is safe.
    NoStart,
    /// The masters name only the state. The agent's own update with the cause follows.
    Pending,
}

/// Returns what has ended an attempt, or `None` if it goes on. `is_confirmed` is true if an earlier update
/// has shown that its launch was committed.
pub fn end_of(status: &TaskStatus, is_confirmed: bool) -> Option<End> {
    use TaskState::{
        TaskDropped, TaskError, TaskFailed, TaskFinished, TaskGone, TaskGoneByOperator, TaskKilled,
        TaskKilling, TaskLost, TaskRunning, TaskStaging, TaskStarting, TaskUnknown, TaskUnreachable,
    };

    let end = match (status.state(), status.reason()) {
        (TaskStaging | TaskStarting | TaskRunning | TaskKilling, _) => return None,
        (TaskFailed | TaskKilled, Reason::Reconciliation) => End::Pending,
        // As in Mesos, a reboot is reported as the end of the executor.
        (TaskFailed, Reason::ExecutorTerminated | Reason::ExecutorRegistrationTimeout) => End::Machine,
        (TaskKilled, Reason::AgentDraining) => End::Machine,
        (TaskFinished | TaskError | TaskFailed | TaskKilled, _) => End::Program,
        (TaskDropped, _) => End::NoStart,
        // This pair answers RECONCILE both for a known task and for an unknown one. Only a known task has a
        // container.
        (TaskGone, Reason::Reconciliation) if status.container_status.is_some() => End::Pending,
        // A registered agent keeps a task until its updates are acknowledged, so it never started this one.
        (TaskGone, Reason::Reconciliation) if !is_confirmed => End::NoStart,
        (TaskGone, Reason::ContainerPreempted) => End::Preemption,
        (TaskGone | TaskGoneByOperator | TaskLost | TaskUnreachable | TaskUnknown, _) => End::Machine,
    };
    Some(end)
}

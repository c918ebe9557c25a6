//! Converts the final state of a task to the exit status of `run`.

use mesarch_client::v1::{TaskId, TaskState, TaskStatus, task_status::Reason};
use mesarch_containers::CommandExit;
use rustix::process::Signal;

use crate::exit_status::{STATUS_RUN, status_of_signal};

/// Formats a status update as one line.
pub(super) fn describe(task: &TaskId, status: &TaskStatus, host: &str) -> String {
    let mut line = format!("task {} on {host}: {}", task.value, status.state().as_str_name());
    if let Some(message) = status.message.as_deref().filter(|message| !message.is_empty()) {
        line.push_str(&format!(" ({message})"));
    }
    line
}

/// Returns the task's own exit status, 128+n for signal n, or [`STATUS_RUN`] if the task did not end by itself.
pub(super) fn exit_status(status: &TaskStatus, interrupted: Option<Signal>) -> u8 {
    let message = status.message.as_deref().unwrap_or_default();
    match status.state() {
        TaskState::TaskFinished => 0,
        TaskState::TaskKilled => status_of_signal(interrupted.unwrap_or(Signal::TERM)),
        TaskState::TaskFailed if status.reason() == Reason::ContainerLimitationMemory => {
            status_of_signal(Signal::KILL)
        }
        TaskState::TaskFailed => own_status(message).unwrap_or(STATUS_RUN),
        _ => STATUS_RUN,
    }
}

/// Parses the exit status or signal from the message of the command executor. The Mesos API has no separate field for
/// it.
fn own_status(message: &str) -> Option<u8> {
    match message.parse().ok()? {
        CommandExit::Exited(status) => u8::try_from(status).ok(),
        CommandExit::Signalled(number) => u8::try_from(number).ok().map(|number| number.saturating_add(128)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_status_depends_on_the_final_task_state() {
        use TaskState::*;
        let table = [
            (TaskFinished, "", None, 0),
            (TaskFailed, "Command exited with status 3", None, 3),
            (TaskFailed, "Command terminated with signal Killed", None, 137),
            (TaskFailed, "Command terminated with signal 15", None, 143),
            (TaskFailed, "Command terminated with signal Segmentation fault", None, 139),
            (TaskFailed, "Failed to launch container", None, 125),
            (TaskKilled, "", Some(Signal::INT), 130),
            (TaskKilled, "", None, 143),
            (TaskLost, "", None, 125),
            (TaskError, "exited with status 4", None, 125),
        ];
        for (state, message, interrupted, expect) in table {
            let message = Some(message.to_owned());
            let status = TaskStatus { state: state as i32, message, ..TaskStatus::default() };
            assert_eq!(exit_status(&status, interrupted), expect, "{status:?}");
        }
    }
}

//! Converts the final state of a task to the exit status of `run`.

use mesarch_client::builders::is_terminal;
use mesarch_client::v1::{TaskState, TaskStatus, task_status::Reason};
use mesarch_mesos_api::url::authority;
use rustix::process::Signal;

use crate::exit_status::{STATUS_NOT_FOUND, STATUS_RUN, failed_start, own_status, status_of_signal};

/// Formats a status update as one line.
pub(super) fn describe(status: &TaskStatus, host: &str, ports: &[u64]) -> String {
    let state = if is_preempted(status) { "preempted" } else { status.state().as_str_name() };
    let mut line = format!("task {} on {host}: {state}", status.task_id.value);
    if let Some(message) = status.message.as_deref().filter(|message| !message.is_empty()) {
        line.push_str(&format!(" ({message})"));
    }
    if status.state() == TaskState::TaskRunning && !ports.is_empty() {
        let addresses: Vec<String> = ports.iter().map(|port| authority(host, port)).collect();
        line += &format!(" at {}", addresses.join(", "));
    }
    line
}

/// Returns true if the task has ended to make room for regular work. Its message says for whom.
pub(super) fn is_preempted(status: &TaskStatus) -> bool {
    is_terminal(status.state()) && status.reason() == Reason::ContainerPreempted
}

/// Returns true if the task has ended in a way that neither its output nor its exit status explains.
pub(super) fn needs_explanation(status: &TaskStatus) -> bool {
    let is_expected = matches!(status.state(), TaskState::TaskFinished | TaskState::TaskKilled);
    is_terminal(status.state()) && !is_expected && own_status(status.message()).is_none()
}

/// Returns the task's own exit status, 128+n for signal n, 126 or 127 if `program` did not start, or
/// [`STATUS_RUN`] if the task did not end by itself.
pub(super) fn exit_status(status: &TaskStatus, program: Option<&str>, interrupted: Option<Signal>) -> u8 {
    let message = status.message.as_deref().unwrap_or_default();
    match status.state() {
        TaskState::TaskFinished => 0,
        TaskState::TaskKilled => status_of_signal(interrupted.unwrap_or(Signal::TERM)),
        TaskState::TaskFailed if status.reason() == Reason::ContainerLimitationMemory => {
            status_of_signal(Signal::KILL)
        }
        TaskState::TaskFailed => {
            own_status(message).or_else(|| start_status(message, program?)).unwrap_or(STATUS_RUN)
        }
        _ => STATUS_RUN,
    }
}

/// Returns a hint if the agent lacks a program whose name may be that of an image, as in `docker run ubuntu`.
pub(super) fn image_hint(status: &TaskStatus, program: &str) -> Option<String> {
    let is_missing = start_status(status.message(), program) == Some(STATUS_NOT_FOUND);
    if !is_missing || program.starts_with(['/', '.']) {
        return None;
    }
    Some(format!("if {program} is an image, use `mesarch run --image {program}`"))
}

/// Returns a hint if the agent of a task has no Docker Engine. Offers do not show that.
pub(super) fn runtime_hint(status: &TaskStatus) -> Option<&'static str> {
    if !status.message().contains("cannot reach the Docker Engine") {
        return None;
    }
    Some(
        "--image needs a Docker Engine; choose an agent that has one with --constraint, or add --runtime runc",
    )
}

/// Returns 126 or 127 if the message says that this program cannot be started.
pub(super) fn start_status(message: &str, program: &str) -> Option<u8> {
    let (failed, status) = failed_start(message)?;
    if failed == program { Some(status) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_program_without_a_path_may_be_an_image() {
        let hint = |program: &str, cause: &str| {
            let message = Some(format!("The command cannot be started: exec: \"{program}\": {cause}"));
            image_hint(&TaskStatus { message, ..TaskStatus::default() }, program)
        };
        assert!(hint("ubuntu", "No such file").unwrap().contains("--image ubuntu"));
        assert_eq!([hint("./build", "No such file"), hint("make", "Permission denied")], [None, None]);
    }

    #[test]
    fn a_preemption_is_reported_in_plain_words() {
        let status = TaskStatus {
            state: TaskState::TaskGone as i32,
            reason: Some(Reason::ContainerPreempted as i32),
            message: Some("for shop".to_owned()),
            ..TaskStatus::default()
        };
        assert!(describe(&status, "node1", &[]).ends_with("on node1: preempted (for shop)"));
        assert!(needs_explanation(&status));
        assert_eq!(exit_status(&status, None, None), STATUS_RUN);
    }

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
            (
                TaskFailed,
                "The command cannot be started: exec: \"x\": No such file or directory (os error 2)",
                None,
                127,
            ),
            (
                TaskFailed,
                "The command cannot be started: exec: \"x\": Permission denied (os error 13)",
                None,
                126,
            ),
            (TaskFailed, "The command cannot be started: /volume: No such file or directory", None, 125),
            (TaskFailed, "runc create failed: exec: \"x\": executable file not found in $PATH", None, 127),
            (TaskKilled, "", Some(Signal::INT), 130),
            (TaskKilled, "", None, 143),
            (TaskLost, "", None, 125),
            (TaskError, "exited with status 4", None, 125),
        ];
        for (state, message, interrupted, expect) in table {
            let message = Some(message.to_owned());
            let status = TaskStatus { state: state as i32, message, ..TaskStatus::default() };
            assert_eq!(exit_status(&status, Some("x"), interrupted), expect, "{status:?}");
        }
    }

    #[test]
    fn only_a_missing_engine_suggests_another_runtime() {
        for (message, has_hint) in
            [("cannot reach the Docker Engine of this agent", true), ("cannot pull the image", false)]
        {
            let status = TaskStatus { message: Some(message.to_owned()), ..TaskStatus::default() };
            assert_eq!(runtime_hint(&status).is_some(), has_hint, "{message}");
        }
    }
}

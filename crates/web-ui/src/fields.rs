//! Reads single fields of the encoded messages in the state. Decoding whole messages is too slow for 100,000 rows.

use std::borrow::Cow;

use mesarch_proto::wire::{Records, Value};
use mesarch_state::model::{Agent, Framework, Report, Task};

use crate::format::words;

/// Maximum length of a text that is read, in bytes. The rest is not shown.
const TEXT_BYTES_MAX: usize = 2048;

/// Returns the field with this path of field numbers.
fn field<'a>(message: &'a [u8], path: &[u32]) -> Option<&'a [u8]> {
    path.iter().try_fold(message, |outer, number| Records::of(outer).find(|it| it.0 == *number)?.1.bytes())
}

/// Returns a field that is not empty.
fn whole_text<'a>(message: &'a [u8], path: &[u32]) -> Option<&'a str> {
    std::str::from_utf8(field(message, path)?).ok().filter(|text| !text.is_empty())
}

fn text<'a>(message: &'a [u8], path: &[u32]) -> Option<&'a str> {
    let bytes = field(message, path)?;
    Some(bytes[..bytes.len().min(TEXT_BYTES_MAX)].utf8_chunks().next()?.valid())
}

/// `AgentInfo.domain.fault_domain`: the names of region and zone.
pub(crate) fn fault_domain(agent: &Agent) -> Option<(&str, &str)> {
    let domain = field(&agent.spec.info, &[10, 1])?;
    text(domain, &[1, 1]).zip(text(domain, &[2, 1]))
}

/// `FrameworkInfo.webui_url`, unless a link to it could run a script.
pub(crate) fn web_address(framework: &Framework) -> Option<&str> {
    text(&framework.spec.info, &[9]).filter(|url| url.starts_with("http://") || url.starts_with("https://"))
}

/// `TaskInfo.name`.
pub(crate) fn task_name(task: &Task) -> &str {
    text(&task.spec.info, &[1]).unwrap_or_default()
}

/// `TaskInfo.command.user`.
pub(crate) fn task_user(task: &Task) -> Option<&str> {
    whole_text(&task.spec.info, &[7, 5])
}

/// `command.user` of the task's executor. The executor of a command task has the user of the task's command.
pub(crate) fn executor_user(task: &Task) -> Option<&str> {
    whole_text(task.spec.executor.as_ref().map_or(&task.spec.info, |executor| &executor.info), &[7, 5])
}

/// `TaskStatus.container_status.container_id`: the container of the executor, and true if the task has a nested one.
pub(crate) fn executor_container(task: &Task) -> Option<(&str, bool)> {
    let id = task.statuses.iter().rev().find_map(|report| field(&report.status, &[13, 4]))?;
    let parent = whole_text(id, &[2, 1]);
    Some((parent.or_else(|| whole_text(id, &[1]))?, parent.is_some()))
}

/// `TaskStatus.healthy` of the last status.
pub(crate) fn is_healthy(task: &Task) -> Option<bool> {
    match Records::of(&task.statuses.last()?.status).find(|it| it.0 == 8)?.1 {
        Value::Varint(healthy) => Some(healthy != 0),
        _ => None,
    }
}

/// Returns the message of a status, or the name of its reason.
pub(crate) fn message(report: &Report) -> Cow<'_, str> {
    let own = &report.message[..report.message.floor_char_boundary(TEXT_BYTES_MAX)];
    match text(&report.status, &[4]).unwrap_or(own) {
        "" => report.reason.map(|reason| words(&format!("{reason:?}"))).unwrap_or_default().into(),
        message => message.into(),
    }
}

/// Returns the status with the task's present state. The agent sends it only after the framework has acknowledged the
/// earlier ones.
pub(crate) fn present_status(task: &Task) -> Option<&Report> {
    task.statuses.last().map(|last| &**last).filter(|last| last.state == task.state)
}

/// Returns the message of the status with the task's present state.
pub(crate) fn last_message(task: &Task) -> Cow<'_, str> {
    present_status(task).map(message).unwrap_or_default()
}

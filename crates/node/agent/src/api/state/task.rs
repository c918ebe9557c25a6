//! Tasks in the JSON format of Mesos.

use mesarch_agent_core::{Body, Update};
use mesarch_proto::mesos::v1::{Resource, TaskInfo, TaskStatus};
use mesarch_types::TaskKey;
use prost::Message;
use serde_json::{Map, Value, json};

use super::json::{amounts, copy, json_of, resources, task_info};
use crate::model::{
    history::TaskHistoryEntry,
    task_status::{StatusBuilder, seconds},
};

/// A task that was sent to its executor.
pub(super) fn view(key: &TaskKey, entry: &TaskHistoryEntry, renderer: &StatusBuilder) -> Value {
    let info = task_info(entry);
    let message = json_of(&info);
    let mut view = common(key, &info, renderer);
    view["framework_id"] = json!(key.framework.as_str());
    // Empty for tasks of the command executor, which belongs to the agent.
    view["executor_id"] =
        json!(info.executor.as_ref().map_or("", |executor| executor.executor_id.value.as_str()));
    view["state"] = json!(entry.state.name());
    view["statuses"] = entry.statuses.iter().map(status).collect();

    if !info.limits.is_empty() {
        view["limits"] = limits(&info);
    }
    let executor_command = info.executor.as_ref().and_then(|executor| executor.command.as_ref());
    if let Some(user) = info.command.as_ref().or(executor_command).and_then(|command| command.user.as_ref()) {
        view["user"] = json!(user);
    }
    if let Some(labels) = message.pointer("/labels/labels") {
        view["labels"] = labels.clone();
    }
    copy(&message, &["discovery", "container", "health_check"], &mut view);
    view
}

/// A task that waits for its executor.
pub(super) fn queued(key: &TaskKey, entry: &TaskHistoryEntry, renderer: &StatusBuilder) -> Value {
    let info = task_info(entry);
    let message = json_of(&info);
    let mut view = common(key, &info, renderer);
    if let Some(executor) = &info.executor {
        view["executor_id"] = json!(executor.executor_id.value);
    }
    if let Some(command) = message.get("command") {
        view["command"] = show_command(command);
    }
    copy(&message, &["discovery"], &mut view);
    view
}

fn common(key: &TaskKey, info: &TaskInfo, renderer: &StatusBuilder) -> Value {
    json!({
        "id": key.task.as_str(),
        "name": info.name,
        "slave_id": renderer.agent.as_ref().map(|id| id.as_str()).unwrap_or_default(),
        "resources": amounts(&resources(&info.resources)),
        "role": role_of(&info.resources),
    })
}

/// The role to which the resources are allocated.
pub(super) fn role_of(list: &[Resource]) -> String {
    let allocation = list.iter().find_map(|resource| resource.allocation_info.as_ref());
    allocation.and_then(|info| info.role.clone()).unwrap_or_else(|| "*".to_owned())
}

fn limits(info: &TaskInfo) -> Value {
    let value = |limit: f64| if limit.is_finite() { json!(limit) } else { json!("Infinity") };
    let limits = info.limits.iter().map(|(name, limit)| (name.clone(), value(limit.value)));
    Value::Object(limits.collect::<Map<_, _>>())
}

fn show_command(command: &Value) -> Value {
    let uris = command.get("uris").and_then(Value::as_array).into_iter().flatten();
    let uri = |uri: &Value| json!({ "value": uri["value"], "executable": uri["executable"] == true });
    let mut shown = json!({
        "argv": command.get("arguments").cloned().unwrap_or_else(|| json!([])),
        "uris": uris.map(uri).collect::<Vec<_>>(),
    });
    copy(command, &["shell", "value", "environment"], &mut shown);
    shown
}

fn status(update: &Update) -> Value {
    let status = match &update.body {
        Body::Executor(status) => TaskStatus::decode(status.clone()).unwrap_or_default(),
        Body::Agent { .. } => TaskStatus::default(),
    };
    let message = json_of(&status);
    let mut view = json!({
        "state": update.state.name(),
        "timestamp": status.timestamp.unwrap_or_else(|| seconds(update.wall)),
    });

    if let Some(labels) = message.pointer("/labels/labels") {
        view["labels"] = labels.clone();
    }
    if let Some(container) = message.get("container_status") {
        let mut shown = json!({});
        copy(container, &["container_id", "network_infos", "cgroup_info"], &mut shown);
        view["container_status"] = shown;
    }
    copy(&message, &["healthy"], &mut view);
    view
}

//! The endpoint `/tasks`, and the JSON of tasks for other endpoints.

use std::{io, sync::Arc};

use mesarch_mesos_api::Query;
use mesarch_proto::{json::text, mesos::v1};
use mesarch_state::{
    State,
    model::{Report, Task},
};
use mesarch_types::{
    TaskState,
    resource::{Resources, Value},
};
use prost::Message;
use serde::Serialize;

use super::{
    format::Amounts,
    frameworks::unreachable_tasks,
    json_writer::{self, JsonWriter, key},
};
use crate::{
    fragment_cache::CachedItem,
    prefetch::fetch,
    task_fields::{self, TaskInfoRef, TaskStatusRef},
};

/// Default number of tasks in a response.
const LIMIT: usize = 100;

/// A task and its displayed state. The displayed state differs from the stored one if another state was
/// reported to the framework.
#[derive(Clone, Copy)]
pub(super) struct TaskView<'a> {
    pub(super) task: &'a Task,
    pub(super) state: TaskState,
}

impl<'a> TaskView<'a> {
    /// Displays the stored state.
    pub(super) fn of(task: &'a Task) -> Self {
        Self { task, state: task.state }
    }

    /// Writes the task as JSON, directly from the state. Never fails for a valid task.
    pub(super) fn write(self, out: &mut JsonWriter<'_>) -> io::Result<()> {
        self.append(out.text())
    }

    fn append(self, out: &mut Vec<u8>) -> io::Result<()> {
        let task = self.task;
        let fields = TaskInfoRef::of(&task.spec.info);

        out.push(b'{');
        json_writer::text(out, "id", task.spec.id.as_str());
        json_writer::text(out, "name", task_fields::text(fields.name));
        json_writer::text(out, "framework_id", task.framework.as_str());
        // Command tasks have no executor id, because the agent provides their executor.
        let executor = task.spec.executor.as_ref().map_or("", |executor| executor.id.as_str());
        json_writer::text(out, "executor_id", executor);
        json_writer::text(out, "slave_id", task.agent.as_str());
        json_writer::text(out, "state", self.state.name());

        key(out, "resources");
        resources(task, out)?;
        if fields.has_limits {
            key(out, "limits");
            serde_json::to_writer(&mut *out, &limits(&task.spec.info))?;
        }
        json_writer::text(out, "role", task.role.as_str());

        key(out, "statuses");
        out.push(b'[');
        for report in &task.statuses {
            if out.last() != Some(&b'[') {
                out.push(b',');
            }
            status(report, out);
        }
        out.push(b']');

        options(&fields, out);
        out.push(b'}');
        Ok(())
    }
}

impl CachedItem for Task {
    fn write(&self, out: &mut Vec<u8>) -> io::Result<()> {
        TaskView::of(self).append(out)
    }

    /// Returns the resources of the task, or `None` if the task has ended.
    fn held(&self) -> Option<&Resources> {
        if self.state.is_terminal() { None } else { Some(&self.spec.resources) }
    }

    fn fetch(group: &[&Arc<Self>]) {
        fetch(group.iter().map(|task| &***task));
    }
}

/// Writes the resources of a task. If all are non-revocable standard scalars, which is the common case, this
/// needs no intermediate map.
fn resources(task: &Task, out: &mut Vec<u8>) -> io::Result<()> {
    let mut scalars = [0_i64; Amounts::ALWAYS.len()];
    for resource in task.spec.resources.iter() {
        let position = Amounts::ALWAYS.iter().position(|name| **name == *resource.name);
        match (position, &resource.value) {
            (Some(position), Value::Scalar(amount)) if !resource.revocable => {
                scalars[position] = scalars[position].saturating_add(amount.thousandths());
            }
            _ => return Ok(serde_json::to_writer(out, &Amounts::of([&task.spec.resources]))?),
        }
    }

    out.push(b'{');
    for (name, amount) in Amounts::ALWAYS.iter().zip(scalars) {
        key(out, name);
        text::thousandths(out, amount);
    }
    out.push(b'}');
    Ok(())
}

/// Writes the optional fields, which most tasks do not have.
fn options(fields: &TaskInfoRef<'_>, out: &mut Vec<u8>) {
    if let Some(user) = fields.user() {
        json_writer::text(out, "user", task_fields::text(user));
    }
    if let Some(labels) = fields.labels {
        json_writer::messages::<v1::Label>(out, "labels", task_fields::each(labels, 1));
    }
    if let Some(discovery) = fields.discovery {
        json_writer::message::<v1::DiscoveryInfo>(out, "discovery", discovery);
    }
    if let Some(container) = fields.container {
        json_writer::message::<v1::ContainerInfo>(out, "container", container);
    }
    if let Some(health_check) = fields.health_check {
        json_writer::message::<v1::HealthCheck>(out, "health_check", health_check);
    }
}

fn status(report: &Report, out: &mut Vec<u8>) {
    let fields = TaskStatusRef::of(report);

    out.push(b'{');
    json_writer::text(out, "state", report.state.name());
    key(out, "timestamp");
    text::double(out, fields.made(report));

    if let Some(labels) = fields.labels {
        json_writer::messages::<v1::Label>(out, "labels", task_fields::each(labels, 1));
    }
    if let Some(container) = fields.container {
        key(out, "container_status");
        container_status(container, out);
    }
    if let Some(healthy) = fields.healthy {
        key(out, "healthy");
        out.extend_from_slice(if healthy { b"true" } else { b"false" });
    }
    out.push(b'}');
}

fn container_status(container: &[u8], out: &mut Vec<u8>) {
    const NETWORKS: u32 = 1;

    out.push(b'{');
    if let Some(id) = task_fields::inner(container, 4) {
        json_writer::message::<v1::ContainerId>(out, "container_id", id);
    }
    if task_fields::inner(container, NETWORKS).is_some() {
        json_writer::messages::<v1::NetworkInfo>(
            out,
            "network_infos",
            task_fields::each(container, NETWORKS),
        );
    }
    if let Some(cgroup) = task_fields::inner(container, 2) {
        json_writer::message::<v1::CgroupInfo>(out, "cgroup_info", cgroup);
    }
    out.push(b'}');
}

fn limits(info: &bytes::Bytes) -> serde_json::Map<String, serde_json::Value> {
    let info = v1::TaskInfo::decode(info.clone()).unwrap_or_default();
    let value = |limit: f64| if limit.is_finite() { limit.into() } else { "Infinity".into() };
    info.limits.iter().map(|(name, limit)| (name.clone(), value(limit.value))).collect()
}

/// Lists the active, unreachable and completed tasks of all frameworks, newest first.
pub(super) fn list(state: &State, query: &Query, out: &mut JsonWriter<'_>) -> io::Result<()> {
    #[derive(Serialize)]
    struct Empty {}

    let limit = query.count("limit").unwrap_or(LIMIT);
    let offset = query.count("offset").unwrap_or(0);

    let all = state.frameworks().flat_map(|framework| {
        let live = state.tasks_of(&framework.id).map(TaskView::of);
        let completed = framework.completed.iter().map(|task| TaskView::of(task));
        live.chain(unreachable_tasks(state, framework)).chain(completed)
    });
    let mut tasks: Vec<(f64, TaskView<'_>)> = all
        .chain(removed(state))
        .filter(|view| query.get("framework_id").is_none_or(|only| view.task.framework.as_str() == only))
        .filter(|view| query.get("task_id").is_none_or(|only| view.task.spec.id.as_str() == only))
        .map(|view| (start_time(view.task), view))
        .collect();

    tasks.sort_by(|(one, _), (other, _)| one.total_cmp(other));
    if query.get("order") != Some("asc") {
        tasks.reverse();
    }

    let shown = tasks.into_iter().skip(offset).take(limit);
    let lists = |out: &mut JsonWriter<'_>| out.list("tasks", shown, |(_, view), out| view.write(out));
    out.object(&Empty {}, lists, &Empty {})
}

/// Returns the time of the first status update.
fn start_time(task: &Task) -> f64 {
    let first = task.statuses.first();
    first.map_or(0.0, |report| TaskStatusRef::of(report).made(report))
}

fn removed(state: &State) -> impl Iterator<Item = TaskView<'_>> {
    let records = state.removed_frameworks().filter_map(|(_, removed)| removed.record.as_deref());
    records.flat_map(|framework| framework.completed.iter().map(|task| TaskView::of(task)))
}

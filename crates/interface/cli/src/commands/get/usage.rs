//! Asks agents what their tasks use.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt;
use mesarch_client::{Access, MachineRole};
use mesarch_proto::cluster::Task;
use serde::Serialize;
use serde_json::Value;
use tokio::time::sleep;

use crate::format::{amount, amount_of};
use crate::model::{executor, has_ended};

/// Maximum time to ask the agents, and number of agents that are asked at once.
const USAGE_WITHIN: Duration = Duration::from_secs(2);
const AGENTS_AT_ONCE: usize = 64;

/// A task with the agent's statistics of its executor.
#[derive(Serialize)]
pub(crate) struct MeasuredTask {
    #[serde(flatten)]
    pub(crate) task: Task,
    #[serde(skip_serializing_if = "Value::is_null")]
    pub(crate) statistics: Value,
}

impl From<Task> for MeasuredTask {
    fn from(task: Task) -> Self {
        Self { task, statistics: Value::Null }
    }
}

/// Sets the `statistics` of live tasks. Tasks on agents that do not answer in time get none.
pub(crate) async fn add(access: &Access, tasks: &mut [MeasuredTask]) {
    let live = tasks.iter().map(|row| &row.task).filter(|task| !has_ended(task));
    let addresses: BTreeSet<&str> = live.filter_map(|task| task.agent_address.as_deref()).collect();
    let addresses = Vec::from_iter(addresses);
    mesarch_client::resolve_ahead(&addresses[..addresses.len().min(AGENTS_AT_ONCE)]).await;
    let asked = addresses.iter().map(async |address| {
        let reply = access.get(MachineRole::Agent, address, "/containers").await.ok()?;
        serde_json::from_slice::<Vec<Value>>(&reply.body).ok()
    });
    let answers = futures::stream::iter(asked.collect::<Vec<_>>()).buffer_unordered(AGENTS_AT_ONCE);
    let containers: Vec<Vec<Value>> =
        answers.take_until(sleep(USAGE_WITHIN)).filter_map(async |answer| answer).collect().await;
    let usage = containers.iter().flatten().filter_map(|container| {
        Some((
            (container["framework_id"].as_str()?, container["executor_id"].as_str()?),
            &container["statistics"],
        ))
    });
    let usage: BTreeMap<_, _> = usage.collect();
    for MeasuredTask { task, statistics } in tasks.iter_mut().filter(|row| !has_ended(&row.task)) {
        let found = usage.get(&(task.framework_id.as_str(), executor(task)));
        *statistics = found.map(|found| (*found).clone()).unwrap_or_default();
    }
}

/// CPU time of a task in seconds, or a dash.
pub(crate) fn cpu_time(row: &MeasuredTask) -> String {
    let part = |name: &str| row.statistics[name].as_f64();
    let sum =
        part("cpus_user_time_secs").zip(part("cpus_system_time_secs")).map(|(user, system)| user + system);
    sum.map_or_else(|| "-".to_owned(), |seconds| format!("{seconds:.1}s"))
}

/// Memory of a task: used and requested, such as `3M/64M`. Only the request if the use is unknown.
pub(crate) fn memory(row: &MeasuredTask) -> String {
    match row.statistics["mem_rss_bytes"].as_f64() {
        Some(bytes) => {
            format!(
                "{}/{}",
                amount("mem", (bytes / 1_048_576.0).ceil()),
                amount_of(&row.task.resources, "mem")
            )
        }
        None => amount_of(&row.task.resources, "mem"),
    }
}

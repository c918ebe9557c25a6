//! Asks agents what their tasks use.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt;
use mesarch_client::{Access, MachineRole};
use serde_json::Value;
use tokio::time::sleep;

use crate::commands::cluster_view::{Agent, Task};
use crate::commands::format::amount;

/// Maximum time to ask the agents, and number of agents that are asked at once.
const USAGE_WITHIN: Duration = Duration::from_secs(2);
const AGENTS_AT_ONCE: usize = 64;

/// Sets the `statistics` of live tasks. Tasks on agents that do not answer in time get none.
pub(crate) async fn add(access: &Access, tasks: &mut [Task], agents: &[Agent]) {
    let wanted: BTreeSet<&str> =
        tasks.iter().filter(|it| !it.has_ended()).map(|it| it.slave_id.as_str()).collect();
    let addresses = agents.iter().filter(|it| wanted.contains(it.id.as_str())).flat_map(|it| &it.address);
    let addresses: Vec<&str> = addresses.map(String::as_str).collect();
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
    for task in tasks.iter_mut().filter(|task| !task.has_ended()) {
        let statistics = usage.get(&(task.framework_id.as_str(), task.executor()));
        task.statistics = statistics.map(|it| (*it).clone()).unwrap_or_default();
    }
}

/// CPU time of a task in seconds, or a dash.
pub(crate) fn cpu_time(task: &Task) -> String {
    let part = |name: &str| task.statistics[name].as_f64();
    let sum =
        part("cpus_user_time_secs").zip(part("cpus_system_time_secs")).map(|(user, system)| user + system);
    sum.map_or_else(|| "-".to_owned(), |seconds| format!("{seconds:.1}s"))
}

/// Memory of a task: used and requested, such as `3M/64M`. Only the request if the use is unknown.
pub(crate) fn memory(task: &Task) -> String {
    match task.statistics["mem_rss_bytes"].as_f64() {
        Some(bytes) => {
            format!("{}/{}", amount("mem", (bytes / 1_048_576.0).ceil()), task.resources.show("mem"))
        }
        None => task.resources.show("mem"),
    }
}

//! Measures what the tasks of this agent use, for its metrics, and ends runs that use more disk space than
//! their tasks have requested.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mesarch_agent_core::{Input, Run};
use mesarch_containers::files::bytes_below;
use mesarch_executor::Limitation;
use mesarch_mesos_api::convert::resources_from_v1;
use mesarch_telemetry::names;
use mesarch_types::ContainerId;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::{
    model::{requests::Request, snapshot::AgentSnapshot},
    work_dir::sandbox::SandboxPaths,
};

const MB: u64 = 1 << 20;

/// The disk space that each run used at the last measurement, in bytes. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct DiskUse(Arc<Mutex<BTreeMap<ContainerId, u64>>>);

impl DiskUse {
    pub(crate) fn by_run(&self) -> BTreeMap<ContainerId, u64> {
        self.0.lock().clone()
    }

    /// Measures all runs again and again, until the task is aborted. If `enforce` is set, runs that use more
    /// than they may are killed.
    pub(crate) async fn measure(self, interval: Duration, enforce: bool, requests: mpsc::Sender<Request>) {
        loop {
            tokio::time::sleep(interval).await;
            let (reply, state) = oneshot::channel();
            // Both fail only if the main loop has ended.
            let _ = requests.send(Request::State { reply }).await;
            let Ok(state) = state.await else { return };

            let groups = state.groups.clone();
            if let Some(groups) = &groups
                && let Err(error) = groups.balance()
            {
                tracing::warn!(%error, "cannot divide the CPU time between the tasks");
            }

            let measured = tokio::task::spawn_blocking(move || measure(&state)).await.unwrap_or_default();
            let used: BTreeMap<_, _> =
                measured.iter().map(|(run, used, _)| (run.container.clone(), *used)).collect();
            metrics::gauge!(names::AGENT_TASKS_DISK_BYTES).set(used.values().sum::<u64>() as f64);
            if let Some(all) = groups.and_then(|groups| groups.usage()) {
                metrics::gauge!(names::AGENT_TASKS_MEMORY_BYTES).set(all.working_set_bytes as f64);
                metrics::counter!(names::AGENT_TASKS_CPU_SECONDS).absolute((all.user + all.system).as_secs());
            }
            *self.0.lock() = used;

            if !enforce {
                continue;
            }
            for (run, used, limit) in measured {
                let Some(limit) = limit.filter(|limit| used > *limit) else { continue };
                let limitation = Limitation::Disk { limit: limit / MB, used: used.div_ceil(MB) };
                let reason = limitation.reason();
                let message = limitation.to_string().into();
                let _ = requests.send(Request::Input(Input::LimitExceeded { run, reason, message })).await;
            }
        }
    }
}

/// All runs with the space that they use and the space that they may use, in bytes.
fn measure(state: &AgentSnapshot) -> Vec<(Run, u64, Option<u64>)> {
    let Some(agent) = state.core.id() else { return Vec::new() };
    let runs = state.core.durable().runs.iter();
    let measured = runs.map(|(key, facts)| {
        let run = key.run(&facts.container);
        // Persistent volumes have their own space. In the sandbox, there are only links to them.
        let mut given = state.given(key, facts);
        given.retain(|resource| resource.disk.is_none());
        // These resources were checked before the launch.
        let given = resources_from_v1(&given).unwrap_or_default().quantities();
        let limit = (given.get("disk").to_f64() * MB as f64) as u64;

        let sandbox = SandboxPaths::new(&state.startup_info.work_dir, agent, &run).sandbox;
        let written = state.containers(&run.container).written_directories();
        let used =
            written.iter().chain([&sandbox]).filter_map(|directory| bytes_below(directory, None)).sum();
        (run, used, (limit > 0).then_some(limit))
    });
    measured.collect()
}

//! Ends runs, and reports their end.

use std::{fs, io::ErrorKind, time::SystemTime};

use mesarch_agent_core::{Input, Run};
use mesarch_containers::{
    RunEnd,
    cgroup::{Cgroup, EXECUTOR, MemoryWatch, TASKS, memory_exceeded},
};
use mesarch_executor::Limitation;
use tokio_util::sync::CancellationToken;

use super::Inner;
use crate::model::requests::Request;

/// Time for a team's custom executor to free the memory of its ended tasks.
const MEMORY_FREED_WITHIN: std::time::Duration = std::time::Duration::from_secs(5);

impl Inner {
    /// Kills a team's custom executor that keeps the memory of ended tasks, for which its quota is no longer
    /// charged.
    pub(super) async fn enforce_memory_limit(self: std::sync::Arc<Self>, run: Run) {
        tokio::time::sleep(MEMORY_FREED_WITHIN).await;

        // The lock keeps the limits of a new task from being overwritten.
        let killed = {
            let mut runs = self.runs.lock();
            let Some(tracked) = runs.get_mut(&run.container) else { return };
            let Some((limits, group)) = tracked.limits_to_enforce.take().zip(self.group(&run)) else {
                return;
            };
            match group.force_memory_limit(&limits) {
                Err(error) if error.kind() == ErrorKind::ResourceBusy => tracked.killed.clone(),
                _ => return,
            }
        };

        tracing::info!(executor = %run.executor, "killing an executor that keeps the memory of its ended tasks");
        killed.cancel();
    }

    /// Begins to watch the memory of a custom executor and its tasks. Returns `None` for built-in executors,
    /// which control the memory of their tasks themselves.
    pub(super) fn watch_memory(&self, run: &Run) -> Option<MemoryWatch> {
        let group = self.group(run).map(|group| group.child(TASKS).child(EXECUTOR));
        group.filter(Cgroup::exists).map(|group| group.watch_memory())
    }

    /// Removes the control group and the containers of a run, and reports its end. `memory` is the watch of a
    /// custom executor.
    pub(super) async fn report(&self, run: &Run, memory: Option<MemoryWatch>, end: RunEnd, input: Input) {
        if let Some((limit, used)) = memory.and_then(|memory| memory.exceeded_mb()) {
            let limitation = Limitation::Memory { limit, used };
            let reason = limitation.reason();
            let message = limitation.to_string().into();
            let exceeded = Input::LimitExceeded { run: run.clone(), reason, message };
            // Fails only if the main loop has ended, like the report below.
            let _ = self.requests.send(Request::Input(exceeded)).await;
        }

        let container = self.runs.lock().get(&run.container).and_then(|tracked| tracked.container.clone());
        self.spawn_removals(self.containers(&run.container).remove(container.as_ref(), end).await);

        let sandbox = self.runs.lock().get(&run.container).map(|tracked| tracked.sandbox.clone());
        if let Some(sandbox) = sandbox.and_then(|sandbox| fs::File::open(sandbox).ok()) {
            // The time for which the sandbox is kept begins now. If this fails, it began with the last new
            // file.
            let _ = sandbox.set_modified(SystemTime::now());
        }

        let end_delays = self
            .runs
            .lock()
            .get(&run.container)
            .map(|tracked| tracked.end_delays.clone())
            .unwrap_or_default();
        end_delays.close();
        drop(tokio::time::timeout(super::LAST_MESSAGES_WAIT, end_delays.wait()).await);

        self.runs.lock().remove(&run.container);
        self.settings.packet_rules.remove(&run.container);
        // Fails only if the main loop has ended. The next agent process then finds that the run has ended.
        let _ = self.requests.send(Request::Input(input)).await;
    }
}

/// Waits until a run must be killed: on request, or because the kernel has killed one of its processes for
/// exceeding the memory limit. As in Mesos, the limit ends the whole run.
pub(super) async fn must_end(memory: Option<&MemoryWatch>, killed: &CancellationToken) {
    tokio::select! {
        () = killed.cancelled() => {}
        () = memory_exceeded(memory) => {}
    }
}

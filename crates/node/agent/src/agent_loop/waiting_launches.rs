//! Launches that wait until the directories of their tasks are ready.
//!
//! Only the launch itself waits. Other events for the same executor are sent meanwhile, because the wait can
//! be long.

use std::collections::BTreeMap;

use mesarch_agent_core::Run;
use mesarch_proto::mesos::v1::{TaskId, executor::Event};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::executors::launched;

/// All waiting launches, by number. There are at most as many as tasks.
#[derive(Debug, Default)]
pub(crate) struct WaitingLaunches {
    by_number: BTreeMap<u64, WaitingLaunch>,
    last_number: u64,
}

/// A launch that waits, for the executor's current stream.
#[derive(Debug)]
pub(super) struct WaitingLaunch {
    pub(super) run: Run,
    pub(super) stream: u64,
    pub(super) event: Event,
    /// Ends the preparation of the directories when the launch is removed.
    _preparation: DropGuard,
}

impl WaitingLaunches {
    /// Adds a launch. Returns its number, and a token that is cancelled when the launch does not wait any
    /// more.
    pub(super) fn add(&mut self, run: &Run, stream: u64, event: Event) -> (u64, CancellationToken) {
        let removed = CancellationToken::new();
        let launch =
            WaitingLaunch { run: run.clone(), stream, event, _preparation: removed.clone().drop_guard() };
        self.last_number += 1;
        self.by_number.insert(self.last_number, launch);
        (self.last_number, removed)
    }

    pub(super) fn remove(&mut self, number: u64) -> Option<WaitingLaunch> {
        self.by_number.remove(&number)
    }

    /// Removes and returns the waiting launch of a task.
    pub(super) fn remove_task(&mut self, run: &Run, stream: u64, task: &TaskId) -> Option<WaitingLaunch> {
        let has_task = |launch: &WaitingLaunch| {
            launch.is_for(run, stream) && launched(&launch.event).iter().any(|info| info.task_id == *task)
        };
        let (number, _) = self.by_number.iter().find(|(_, launch)| has_task(launch))?;
        self.remove(*number)
    }

    /// Removes all launches for a stream that has ended. After the next SUBSCRIBE, the executor gets
    /// everything that it does not know.
    pub(super) fn remove_stream(&mut self, run: &Run, stream: u64) {
        self.by_number.retain(|_, launch| !launch.is_for(run, stream));
    }
}

impl WaitingLaunch {
    fn is_for(&self, run: &Run, stream: u64) -> bool {
        self.run == *run && self.stream == stream
    }
}

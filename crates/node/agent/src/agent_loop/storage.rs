//! Writes the records of the core to the checkpoint, also while the disk is full.

use std::{
    io,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use mesarch_agent_core::{ExecutorEvent, Output, Record};
use mesarch_telemetry::names;

use super::{AgentLoop, LoopEnd, PendingOutput};
use crate::work_dir::{
    checkpoint::{Checkpoint, CheckpointError},
    sandbox::{delete_meta, run_meta},
};

/// Pause before the next attempt to write to a full disk.
const FULL_PAUSE: Duration = Duration::from_secs(5);
/// Maximum number of outputs that wait for free space. At the limit, the agent processes no further requests.
const PENDING_MAX: usize = 65_536;

type WriteResult = Result<(), CheckpointError>;

impl AgentLoop {
    /// Stores the records of `pending`. If the disk is full, the agent continues in the space that the
    /// checkpoint has reserved. Without such space, it waits until a kill, the deletion of old sandboxes or
    /// an operator has freed some.
    pub(super) async fn store(
        &mut self,
        records: Vec<Record>,
        pending: &[PendingOutput],
    ) -> Result<(), LoopEnd> {
        let checkpoint = self.checkpoint.take().ok_or(LoopEnd::Broken)?;
        let began = Instant::now();
        let ended: Vec<PathBuf> =
            records.iter().filter_map(|record| self.meta_dir_of_ended_run(record)).collect();

        let snapshot = if checkpoint.wants_compaction() { Some(self.core.snapshot()) } else { None };
        let (mut checkpoint, mut written) = write(checkpoint, move |checkpoint| {
            // The snapshot includes these records. If it cannot be written for lack of space or files, the
            // old log may still accept them.
            if let Some(snapshot) = snapshot {
                let compacted = checkpoint.compact(&snapshot);
                if shortage(&compacted).is_none() {
                    return compacted;
                }
            }
            checkpoint.append(&records)
        })
        .await?;

        if let Some(error) = shortage(&written) {
            tracing::warn!(work_dir = %self.startup_info.work_dir.display(), %error, "cannot extend the log; rewriting it in reserved space");
            // Retry with this one snapshot. Requests during the wait change the core, but a later call stores
            // their records.
            let snapshot = Arc::new(self.core.snapshot());
            (checkpoint, written) = compact(checkpoint, &snapshot).await?;
            while let Some(error) = shortage(&written) {
                tracing::error!(
                    work_dir = %self.startup_info.work_dir.display(),
                    %error,
                    "cannot store anything, so tasks can only be killed; if the disk is full, kill the task that has filled it, or delete \
                     files on it"
                );
                self.kill_early(pending);
                // The wait does not count as time spent on the current batch.
                self.progress.end();
                self.wait_for_space().await;
                self.progress.begin();
                (checkpoint, written) = compact(checkpoint, &snapshot).await?;
            }
        }
        written?;
        self.checkpoint = Some(checkpoint);

        // Delete these only after the end is stored. Otherwise, recovery concludes that the run never
        // started.
        if !ended.is_empty() {
            let deleted = tokio::task::spawn_blocking(move || {
                for meta in ended {
                    delete_meta(meta);
                }
            });
            deleted.await.map_err(|_| LoopEnd::Broken)?;
        }
        metrics::histogram!(names::AGENT_CHECKPOINT_SECONDS).record(began.elapsed().as_secs_f64());

        // Publish a new agent id, now that it is stored.
        if self.encoder.renderer.agent.as_ref() != self.core.id() {
            self.encoder.renderer.agent = self.core.id().cloned();
            self.startup_info.set_id(self.core.id().cloned());
        }
        Ok(())
    }

    /// Reserves disk space for the log, if there was too little before.
    pub(super) async fn reserve_space(&mut self) -> Result<(), LoopEnd> {
        if let Some(checkpoint) = self.checkpoint.take_if(|checkpoint| checkpoint.lacks_space()) {
            let (checkpoint, _) = write(checkpoint, |checkpoint| {
                checkpoint.reserve();
                Ok(())
            })
            .await?;
            self.checkpoint = Some(checkpoint);
        }
        Ok(())
    }

    /// Waits for free space. Meanwhile, the core processes requests, but only kills have an effect.
    async fn wait_for_space(&mut self) {
        let pause = tokio::time::sleep(FULL_PAUSE);
        tokio::pin!(pause);
        loop {
            let old_len = self.pending.len();
            tokio::select! {
                () = &mut pause => return,
                Some(request) = self.requests.recv(), if old_len < PENDING_MAX => self.handle_request(request),
            }
            self.kill_early(self.pending.get(old_len..).unwrap_or_default());
        }
    }

    /// Kills executors before the earlier records are stored, because one of their tasks may have filled the
    /// disk. Executors with other tasks continue.
    fn kill_early(&self, pending: &[PendingOutput]) {
        for PendingOutput { output, .. } in pending {
            let (run, killed) = match output {
                Output::KillExecutor(run) | Output::ToExecutor(run, ExecutorEvent::Shutdown) => (run, None),
                Output::ToExecutor(run, ExecutorEvent::Kill(task, _)) => (run, Some(task)),
                _ => continue,
            };

            let mut tasks = self.core.durable().tasks_of(run).filter(|(_, task)| !task.state.is_terminal());
            if killed.is_none_or(|killed| tasks.all(|(key, _)| key.task == *killed)) {
                self.containerizer.kill(run);
            }
        }
    }

    /// The directory with the identity of the process whose run ends with this record.
    fn meta_dir_of_ended_run(&self, record: &Record) -> Option<PathBuf> {
        match record {
            Record::ExecutorEnded(run) => Some(run_meta(&self.startup_info.work_dir, run)),
            _ => None,
        }
    }
}

async fn compact(
    checkpoint: Checkpoint,
    snapshot: &Arc<Vec<Record>>,
) -> Result<(Checkpoint, WriteResult), LoopEnd> {
    let snapshot = snapshot.clone();
    write(checkpoint, move |checkpoint| checkpoint.compact(&snapshot)).await
}

/// Lends the checkpoint to a thread for blocking work.
async fn write(
    mut checkpoint: Checkpoint,
    work: impl FnOnce(&mut Checkpoint) -> WriteResult + Send + 'static,
) -> Result<(Checkpoint, WriteResult), LoopEnd> {
    let written = tokio::task::spawn_blocking(move || {
        let written = work(&mut checkpoint);
        (checkpoint, written)
    });
    written.await.map_err(|_| LoopEnd::Broken)
}

fn shortage(written: &WriteResult) -> Option<&io::Error> {
    written.as_ref().err()?.shortage()
}

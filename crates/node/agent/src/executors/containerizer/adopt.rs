//! Tracks the runs that an earlier agent process has started.

use std::{
    fs,
    io::{self, ErrorKind},
    path::Path,
    sync::Arc,
    time::Duration,
};

use mesarch_agent_core::{Input, Run};
use mesarch_containers::{
    RunEnd,
    cgroup::Cgroup,
    files::PROCESS,
    process::{ProcessId, ProcessState, end_run, processes_in, processes_of, send},
};
use rustix::process::Signal;
use tokio_util::sync::CancellationToken;

use super::{END_PAUSE, Inner, UNKNOWN_STATUS, end::must_end};
use crate::work_dir::{
    run_record::RunRecord,
    sandbox::{is_elsewhere, revoke_start, run_meta, work_dir_of},
};

/// Pause before the next attempt to read the identity of an executor that may still be starting.
const RECORD_PAUSE: Duration = Duration::from_millis(20);
const RECORD_TRIES: u32 = 250;

impl Inner {
    pub(super) async fn watch_adopted(self: Arc<Self>, run: Run, killed: CancellationToken, rebooted: bool) {
        let meta = run_meta(&self.work_dir, &run);
        // After a reboot, files that were not synced may be missing.
        if !rebooted && revoke_start(&meta) {
            end_run(None, self.group(&run)).await;
            return self
                .report(&run, None, RunEnd::Clean, Input::ExecutorNeverStarted { run: run.clone() })
                .await;
        }

        let mut session = None;
        let memory = self.watch_memory(&run);
        let record_path = meta.join(PROCESS);
        let record = self.identify(&run, &record_path, if rebooted { 1 } else { RECORD_TRIES }).await;
        let is_of_earlier_boot =
            record.as_ref().map_or(rebooted, |record| record.process.is_of_earlier_boot());
        let mut end = if is_of_earlier_boot { RunEnd::Rebooted } else { RunEnd::Unclean };

        if let Some(RunRecord { process, starter }) = record {
            let mut process_state = process.read_state_with_retries().await;
            if starter.is_some_and(|starter| is_elsewhere(&starter.work_dir, &self.work_dir)) {
                tracing::warn!(executor = %run.executor, "ignoring an executor of the agent from which this work directory was copied");
                process_state = ProcessState::Replaced;
                end = RunEnd::Copied;
            }

            if process_state == ProcessState::Runs {
                // The connections of the operators' sessions have ended with the previous agent.
                let sessions = self.group(&run).map(|group| group.session_processes()).unwrap_or_default();
                for pid in sessions {
                    send(pid, Signal::KILL);
                }
                if let Some(tracked) = self.runs.lock().get_mut(&run.container) {
                    tracked.pid = Some(process.pid);
                }
                tokio::select! {
                    () = process.ended_at_last() => {}
                    () = must_end(memory.as_ref(), &killed) => {}
                }
            }
            if process_state != ProcessState::Replaced {
                session = Some(process.pid);
            }
        }

        // The task of an ended executor may still run.
        end_run(session, self.group(&run)).await;
        let input = match end {
            RunEnd::Rebooted => Input::ExecutorEndedByReboot { run: run.clone() },
            _ => Input::ExecutorExited { run: run.clone(), status: UNKNOWN_STATUS },
        };
        self.report(&run, memory, end, input).await;
    }

    /// Identifies the executor of a run by the file that it has written, or else by its control group.
    /// Without control groups, only the environment is left, which a framework can change.
    async fn identify(&self, run: &Run, record_path: &Path, tries: u32) -> Option<RunRecord> {
        match read_record(record_path, tries).await {
            Ok(Some(record)) => return Some(record),
            Ok(None) => {}
            Err(error) => {
                tracing::error!(path = %record_path.display(), %error, "cannot read the identity of an executor; searching for it");
            }
        }

        loop {
            let container = run.container.clone();
            let work_dir = self.work_dir.clone();
            let is_of_run = move |directory: &Path| {
                // The directories of tasks can be below the sandbox.
                let sandbox = directory.ancestors().find(|path| path.ends_with(container.as_str()));
                sandbox.and_then(work_dir_of).is_some_and(|found| !is_elsewhere(found, &work_dir))
            };
            let group = self.group(run).filter(Cgroup::exists);
            let found = tokio::task::spawn_blocking(move || match group {
                Some(group) => processes_of(&group),
                None => processes_in(is_of_run),
            })
            .await;

            match found.map_err(io::Error::other).flatten() {
                Ok(found) if found.is_empty() => return None,
                Ok(found) => match found.iter().find(|(pid, stat)| stat.session == *pid) {
                    Some((leader, _)) => {
                        if let Ok(process) = ProcessId::of(*leader) {
                            return Some(RunRecord { process, starter: None });
                        }
                    }
                    // The executor has ended, so the run has too.
                    None => {
                        for (pid, _) in &found {
                            send(*pid, Signal::KILL);
                        }
                    }
                },
                Err(error) => {
                    tracing::error!(executor = %run.executor, %error, "cannot search for an executor; trying again");
                }
            }
            tokio::time::sleep(END_PAUSE).await;
        }
    }
}

/// Identifies the executor of a run by the file that it has written. It may just be writing the file, so this
/// is tried several times. Returns `None` if the file is missing.
async fn read_record(path: &Path, tries: u32) -> io::Result<Option<RunRecord>> {
    for _ in 0..tries {
        match fs::read_to_string(path) {
            Ok(text) => {
                if let Ok(record) = text.parse() {
                    return Ok(Some(record));
                }
            }
            Err(error) if [ErrorKind::NotFound, ErrorKind::NotADirectory].contains(&error.kind()) => {}
            Err(error) => return Err(error),
        }
        tokio::time::sleep(RECORD_PAUSE).await;
    }
    Ok(None)
}

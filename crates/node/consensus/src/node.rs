//! A running node: its tasks, and the order in which it shuts down.

use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesarch_storage::{DataDir, Fatal, Log};
use mesarch_types::with_causes;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::control::RaftControl;
use crate::election::handover::TransferError;
use crate::erased::DynProposals;

/// Maximum wait for each background task to end.
const TASK_DEADLINE: Duration = Duration::from_secs(2);
/// Maximum wait, after a leadership transfer, for the outcomes of the commands that this node proposed.
const SETTLE_DEADLINE: Duration = Duration::from_secs(1);
/// Interval between checks for commands without an outcome.
const SETTLE_PAUSE: Duration = Duration::from_millis(2);
/// Maximum wait for Raft to end. Raft may be in the middle of a disk sync.
const RAFT_DEADLINE: Duration = Duration::from_secs(10);
/// Maximum wait for the last sync of the log.
const LOG_DEADLINE: Duration = Duration::from_secs(10);
/// Maximum wait for connections to drain.
const DRAIN_DEADLINE: Duration = Duration::from_millis(500);

/// Reason why a node did not shut down cleanly.
#[derive(Debug, thiserror::Error)]
pub enum StopError {
    /// Raft did not end in time.
    #[error("Raft did not end in time")]
    Raft,
    /// The log did not close in time, because the disk did not respond.
    #[error("the log was not closed in time")]
    LogTimedOut,
    /// The log could not be closed.
    #[error("the log could not be closed")]
    Log(#[source] std::io::Error),
}

/// A running node. End it with [`stop`](RunningNode::stop) or [`halt`](RunningNode::halt).
#[must_use = "a node must be stopped"]
pub struct RunningNode {
    pub(crate) address: Option<SocketAddr>,
    proposals: Arc<dyn DynProposals>,
    server: JoinHandle<()>,
    /// Closes the listener. Not cancelled on drop, because the other nodes would wrongly conclude that this
    /// process has ended while Raft still runs.
    stop_serving: CancellationToken,
    stop: CancellationToken,
    tasks: Vec<(&'static str, JoinHandle<()>)>,
    control: Arc<RaftControl>,
    log: Log,
    dir: Arc<DataDir>,
    fatal: Fatal,
}

impl RunningNode {
    pub(crate) fn new(
        server: JoinHandle<Result<(), tonic::transport::Error>>,
        stop_serving: CancellationToken,
        stop: CancellationToken,
        control: Arc<RaftControl>,
        proposals: Arc<dyn DynProposals>,
        stored: (Log, Arc<DataDir>),
        fatal: Fatal,
    ) -> Self {
        let server = tokio::spawn(guard_listener(server, stop_serving.clone()));
        let (log, dir) = stored;
        Self {
            address: None,
            proposals,
            server,
            stop_serving,
            stop,
            tasks: Vec::new(),
            control,
            log,
            dir,
            fatal,
        }
    }

    pub(crate) fn spawn(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.push((name, tokio::spawn(task)));
    }

    /// Returns the local address of the Raft listener.
    pub fn raft_address(&self) -> Option<SocketAddr> {
        self.address
    }

    /// Waits for a fatal error and returns its description. The caller should then
    /// [`halt`](RunningNode::halt) the node and exit the process with an error.
    pub async fn failed(&self) -> Arc<str> {
        self.fatal.reported().await
    }

    /// Shuts the node down cleanly: transfers the leadership if this node leads, stops Raft, closes the
    /// listener, then syncs and closes the log.
    pub async fn stop(self) -> Result<(), StopError> {
        match self.control.transfer(None).await {
            Ok(()) => tracing::info!("handed the leadership over"),
            Err(TransferError::NotLeader | TransferError::NoTarget) => {}
            Err(error) => tracing::warn!(%error, "stopping without handing the leadership over"),
        }
        // Wait even if this node does not lead: it may have lost the leadership just before, with commands
        // still pending.
        if timeout(SETTLE_DEADLINE, self.settled()).await.is_err() {
            tracing::warn!(open = self.proposals.open(), "the outcome of some commands is unknown");
        }
        self.halt().await
    }

    /// Waits until every command that this node proposed has an outcome.
    ///
    /// The next leader commits the commands that are in its log. Its first entry proves that the others will
    /// never commit. Clients that wait for these commands therefore get a definite answer.
    async fn settled(&self) {
        while self.proposals.open() > 0 {
            sleep(SETTLE_PAUSE).await;
        }
    }

    /// Shuts the node down at once, without a leadership transfer.
    pub async fn halt(mut self) -> Result<(), StopError> {
        self.stop.cancel();
        // Stop Raft before the listener closes: the other nodes treat a refused connection as proof that this
        // process has ended.
        let raft = timeout(RAFT_DEADLINE, self.control.shutdown()).await;
        self.stop_serving.cancel();
        drop(timeout(TASK_DEADLINE, &mut self.server).await);
        for (name, mut task) in std::mem::take(&mut self.tasks) {
            match timeout(TASK_DEADLINE, &mut task).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::error!(name, %error, "a background task panicked"),
                Err(_) => {
                    tracing::warn!(name, "a task did not end in time");
                    task.abort();
                }
            }
        }
        self.proposals.close_waiters();
        // Limit the wait: a disk that does not respond must not keep the process alive. All syncs were
        // requested earlier.
        let closed = timeout(LOG_DEADLINE, self.log.close()).await;
        self.dir.release();
        raft.map_err(|_| StopError::Raft)?;
        // An earlier failure of the log was already reported as fatal.
        if self.fatal.reason().is_some() {
            return Ok(());
        }
        closed.map_err(|_| StopError::LogTimedOut)?.map_err(StopError::Log)
    }
}

/// Aborts the process if the Raft listener ends while Raft still runs.
///
/// The other nodes would treat the closed listener as proof that this process has ended, and could never
/// connect to it again. Only ending the process makes that proof true.
async fn guard_listener(
    mut server: JoinHandle<Result<(), tonic::transport::Error>>,
    stop_serving: CancellationToken,
) {
    tokio::select! {
        ended = &mut server => {
            // The task is cancelled only when the runtime shuts down, which also ends Raft.
            let runtime_ends = ended.as_ref().is_err_and(tokio::task::JoinError::is_cancelled);
            if !runtime_ends && !stop_serving.is_cancelled() {
                let error = match ended {
                    Ok(served) => served.err().map(|error| with_causes(&error)),
                    Err(panic) => Some(panic.to_string()),
                };
                tracing::error!(error, "the Raft listener ended while the node runs: aborting");
                std::process::abort();
            }
        }
        () = stop_serving.cancelled() => {
            if timeout(DRAIN_DEADLINE, &mut server).await.is_err() {
                server.abort();
            }
        }
    }
}

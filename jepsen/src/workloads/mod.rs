//! The clients that put load on the cluster.
//!
//! A workload records its operations in the history, and the [`checkers`](crate::checkers) judge them after
//! the run. The run controls the workloads with tasks through [`tasks::Framework`], and the others through
//! [`Load`].
//!
//! | module | content |
//! |---|---|
//! | [`tasks`] | frameworks that launch short tasks, for `launch` and its variants |
//! | [`registers`] | operators that use weights and quotas, for `register` and `stale-reads` |
//! | [`membership`] | operators that add and remove masters |
//! | [`stacks`] | a user who deploys, breaks and scales a stack |
//! | [`service`] | clients that call a web server through every agent |
//! | [`preemption`] | a user who scales a service in a cluster that is full of borrowers |
//! | [`subscribers`] | beside the frameworks: operators that follow the event stream of each master |
//! | [`commit_probe`] | in every run: a client that writes all the time, for the liveness checker |

pub(crate) mod commit_probe;
pub(crate) mod membership;
pub(crate) mod preemption;
pub(crate) mod registers;
pub(crate) mod service;
pub(crate) mod stacks;
pub(crate) mod subscribers;
pub(crate) mod tasks;

use tokio::{sync::watch, task::JoinHandle};

/// Background task that puts load on the cluster. An error is a failure of the harness.
type Task = JoinHandle<anyhow::Result<()>>;

/// A running workload.
pub(crate) struct Load {
    stop: watch::Sender<bool>,
    tasks: Vec<Task>,
}

impl Load {
    /// Starts the tasks that `begin` returns. They run until the received flag becomes true.
    pub(crate) fn new(begin: impl FnOnce(watch::Receiver<bool>) -> Vec<Task>) -> Self {
        let (stop, stopped) = watch::channel(false);
        Self { stop, tasks: begin(stopped) }
    }

    /// Stops the workload and waits for the outcomes of all open operations. Fails if an operator has failed.
    pub(crate) async fn end(self) -> anyhow::Result<()> {
        self.stop.send_replace(true);
        for task in self.tasks {
            task.await??;
        }
        Ok(())
    }
}

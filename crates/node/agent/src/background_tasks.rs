//! The agent's background tasks. Each has a name, and all of them end with the agent.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    task::{Id, JoinError, JoinSet},
    time::timeout,
};

/// Maximum time that tasks have to end. An aborted task ends at its next await point.
const END_WITHIN: Duration = Duration::from_secs(2);

/// All background tasks of one agent. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tasks(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    running: JoinSet<()>,
    names: BTreeMap<Id, &'static str>,
    /// Set by [`Tasks::end`]. No new tasks are started then.
    over: bool,
}

impl Tasks {
    /// Starts a task, unless the agent is shutting down. The task may be aborted at any await point.
    pub(crate) fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let mut inner = self.0.lock();
        if inner.over {
            return;
        }
        while let Some(ended) = inner.running.try_join_next_with_id() {
            inner.note(ended);
        }
        let id = inner.running.spawn(task).id();
        inner.names.insert(id, name);
    }

    /// Aborts all tasks and waits until they have ended.
    pub(crate) async fn end(&self) {
        let mut inner = std::mem::replace(&mut *self.0.lock(), Inner { over: true, ..Inner::default() });
        inner.running.abort_all();
        let all = async {
            while let Some(ended) = inner.running.join_next_with_id().await {
                inner.note(ended);
            }
        };
        if timeout(END_WITHIN, all).await.is_err() {
            let names: Vec<&str> = inner.names.values().copied().collect();
            tracing::warn!(names = names.join(", "), "background tasks did not end in time");
        }
    }
}

impl Inner {
    fn note(&mut self, ended: Result<(Id, ()), JoinError>) {
        let (id, error) = match ended {
            Ok((id, ())) => (id, None),
            Err(error) => (error.id(), Some(error)),
        };
        let name = self.names.remove(&id).unwrap_or_default();
        if let Some(error) = error.filter(|error| !error.is_cancelled()) {
            tracing::error!(name, %error, "a background task failed");
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn shutdown_ends_all_tasks() {
        let tasks = Tasks::default();
        let (held, dropped) = oneshot::channel::<()>();
        tasks.spawn("waits for ever", async move {
            let _held = held;
            std::future::pending::<()>().await;
        });
        tasks.end().await;
        assert!(dropped.await.is_err(), "what the task held is gone");
        assert!(tasks.0.lock().names.is_empty());
        tasks.spawn("too late", async { unreachable!("it is not started") });
        tasks.end().await;
    }

    #[tokio::test]
    async fn ended_tasks_are_removed_when_the_next_one_starts() {
        let tasks = Tasks::default();
        for _ in 0..100 {
            let (done, wait) = oneshot::channel();
            tasks.spawn("short", async move { done.send(()).unwrap() });
            wait.await.unwrap();
            tokio::task::yield_now().await;
        }
        assert!(tasks.0.lock().names.len() < 3);
        tasks.end().await;
    }
}

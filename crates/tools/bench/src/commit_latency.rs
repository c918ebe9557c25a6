//! Measures the time of commits while other work is in progress.

use std::{cell::Cell, time::Duration};

use anyhow::{Context, ensure};
use mesarch_client::{builders, scheduler::Scheduler};
use tokio::time::{MissedTickBehavior, interval};

use crate::http1::{Connection, post};

/// Interval between two commits.
const EVERY: Duration = Duration::from_millis(10);

/// A framework that requests the shutdown of an unknown executor. The call is answered after its commit and
/// has no other effect.
pub(crate) struct Commits {
    _scheduler: Scheduler,
    /// A persistent connection. The first request on a new connection takes longer, which would distort the
    /// results.
    connection: Connection,
    request: Vec<u8>,
}

impl Commits {
    pub(crate) async fn subscribe(masters: &[String], leader: &str) -> anyhow::Result<Self> {
        let mut options = crate::security::scheduler_options(masters.to_vec(), builders::framework("probe"));
        options.suppressed_roles = options.framework.roles.clone();
        let scheduler = Scheduler::connect(options).await?;
        let (framework, stream) = scheduler.subscription().context("not subscribed")?;
        let headers = format!("Content-Type: application/json\r\nMesos-Stream-Id: {stream}\r\n");
        let call = serde_json::json!({
            "framework_id": {"value": framework.value}, "type": "SHUTDOWN",
            "shutdown": {"executor_id": {"value": "none"}, "agent_id": {"value": "none"}},
        });
        let request = post(leader, "/api/v1/scheduler", &headers, call.to_string().as_bytes());
        Ok(Self { _scheduler: scheduler, connection: Connection::open(leader).await?, request })
    }

    /// Sends commits one after another until `work` is done. Returns their times in ms, and the result of
    /// `work`.
    ///
    /// # Errors
    /// If a commit fails.
    pub(crate) async fn during<T>(&mut self, work: impl Future<Output = T>) -> anyhow::Result<(Vec<f64>, T)> {
        let done = Cell::new(false);
        let work = async {
            let result = work.await;
            done.set(true);
            Ok(result)
        };
        let ask = async {
            let mut times = Vec::new();
            let mut ticks = interval(EVERY);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                ticks.tick().await;
                if done.get() {
                    return Ok(times);
                }
                // Wait for the last commit as well, because a slow one must count too.
                let (answer, took) = self.connection.timed(&self.request).await?;
                ensure!(answer.status == 202, "a call of the probe failed with status {}", answer.status);
                times.push(took.as_secs_f64() * 1e3);
            }
        };
        tokio::try_join!(ask, work)
    }
}

//! Waits for a condition, with a timeout.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// Default timeout. Long enough for all expected events, even on a busy machine.
pub const DEADLINE: Duration = Duration::from_secs(60);
/// Shortest interval between two checks of the condition.
const INTERVAL_MIN: Duration = Duration::from_millis(10);
/// Longest such interval.
const INTERVAL_MAX: Duration = Duration::from_millis(100);

/// Calls `condition` until it returns `Some`, for at most [`DEADLINE`]. `what` describes the condition in the
/// timeout error.
pub async fn wait_for<T>(what: &str, condition: impl AsyncFnMut() -> Option<T>) -> anyhow::Result<T> {
    wait_for_within(DEADLINE, what, condition).await
}

/// Same as [`wait_for`], with the timeout `within`.
pub async fn wait_for_within<T>(
    within: Duration,
    what: &str,
    mut condition: impl AsyncFnMut() -> Option<T>,
) -> anyhow::Result<T> {
    let began = Instant::now();
    loop {
        if let Some(found) = condition().await {
            return Ok(found);
        }
        if began.elapsed() >= within {
            anyhow::bail!("timeout after {} s: {what}", within.as_secs());
        }
        // Each check takes CPU time from the cluster. This pause makes a wait at most a tenth longer.
        sleep((began.elapsed() / 10).clamp(INTERVAL_MIN, INTERVAL_MAX)).await;
    }
}

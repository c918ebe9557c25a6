//! Data that the main loop exchanges with the other parts: requests, snapshots, history and statuses.

pub(crate) mod conditions;
pub(crate) mod executor_call_counts;
pub(crate) mod history;
pub(crate) mod loop_progress;
pub(crate) mod requests;
pub(crate) mod secrets;
pub(crate) mod snapshot;
pub(crate) mod task_status;

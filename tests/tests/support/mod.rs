//! Helpers that several test modules share.

pub(crate) mod admin;
pub(crate) mod allocation;
pub(crate) mod curl;
pub(crate) mod long_running_task;
pub(crate) mod task_load;
pub(crate) mod zookeeper;

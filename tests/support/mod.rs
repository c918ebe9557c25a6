//! Helpers that several test modules share.

pub(crate) mod admin;
pub(crate) mod allocation;
pub(crate) mod command;
pub(crate) mod curl;
pub(crate) mod long_running_task;
pub(crate) mod script;
pub(crate) mod task_load;
pub(crate) mod zookeeper;

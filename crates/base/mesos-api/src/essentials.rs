//! Reduces descriptions to the fields that masters need to count resources and to control tasks.
//!
//! If an agent's inventory is too large for the masters, the agent shortens the descriptions with these
//! functions. The masters use the same functions to compare the executor of a new task with a shortened
//! description. If the fields change, masters reject further tasks for executors whose descriptions an agent
//! of another version has shortened.

use mesarch_proto::mesos::v1::{ContainerInfo, ExecutorInfo};

/// Reduces the description of an executor.
pub fn executor_essentials(info: ExecutorInfo) -> ExecutorInfo {
    ExecutorInfo {
        r#type: info.r#type,
        executor_id: info.executor_id,
        framework_id: info.framework_id,
        resources: info.resources,
        container: info.container.map(container_essentials),
        shutdown_grace_period: info.shutdown_grace_period,
        ..ExecutorInfo::default()
    }
}

/// Reduces the description of a container. Keeps `linux_info`, because masters check whether tasks share
/// their executor's cgroups when other tasks join them.
pub fn container_essentials(info: ContainerInfo) -> ContainerInfo {
    ContainerInfo { r#type: info.r#type, linux_info: info.linux_info, ..ContainerInfo::default() }
}

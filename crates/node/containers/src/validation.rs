//! Rejects containers with unsupported features. A task must not start without a feature that its framework
//! expects.

use mesarch_mesos_api::secrets::is_file;
use mesarch_proto::instructions::Instructions;
use mesarch_proto::mesos::v1::{ContainerInfo, NetworkInfo, Resource, TaskInfo, executor_info, linux_info};

use crate::{runtime::select, secret_files, volumes};

/// Name of the resource for GPUs.
pub const GPUS: &str = "gpus";

/// Number of GPUs among these resources.
pub fn gpu_count(resources: &[Resource]) -> f64 {
    let gpus = resources.iter().filter(|resource| resource.name == GPUS);
    gpus.filter_map(|resource| resource.scalar.as_ref()).map(|scalar| scalar.value).sum()
}

/// The processes that run in a container. They determine which features it supports.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ContainerUse {
    /// A task of a built-in executor.
    Task { in_group: bool },
    /// A custom executor with its tasks.
    Executor,
    /// Nothing that gets the features of this container: the default executor, or a task of a custom
    /// executor.
    Nothing,
}

/// Reason why the container of a task or of its executor cannot run, if any.
pub fn refusal(task: &TaskInfo, instructions: &Instructions) -> Option<String> {
    let executor = task.executor.as_ref();
    let (task_use, executor_use) = match executor.map(|executor| executor.r#type()) {
        None => (ContainerUse::Task { in_group: false }, ContainerUse::Nothing),
        Some(executor_info::Type::Default) => (ContainerUse::Task { in_group: true }, ContainerUse::Nothing),
        Some(_) => (ContainerUse::Nothing, ContainerUse::Executor),
    };
    let check = |info: Option<&ContainerInfo>, used| select(info).refusal(task, instructions, info?, used);
    check(task.container.as_ref(), task_use)
        .or_else(|| secret_files::refusal(task))
        .or_else(|| check(executor?.container.as_ref(), executor_use))
}

/// Reason why the launcher cannot provide a container, if any.
pub(crate) fn refusal_of_launcher(info: &ContainerInfo, used: ContainerUse) -> Option<String> {
    let is_unused = used == ContainerUse::Nothing;
    let linux = info.linux_info.clone().unwrap_or_default();
    let capabilities = [&linux.capability_info, &linux.bounding_capabilities, &linux.effective_capabilities];
    let ipc = linux.ipc_mode() == linux_info::IpcMode::Private || linux.shm_size.is_some();
    // Frameworks also use these names for the network of the machine.
    let has_network = |network: &NetworkInfo| !matches!(network.name(), "" | "default");
    let asked = [
        (
            is_unused && !info.volumes.is_empty(),
            "volumes of the default executor, and of tasks with a custom executor",
        ),
        (
            is_unused && info.rlimit_info.is_some(),
            "rlimit_info of the default executor, and of tasks with a custom executor",
        ),
        (info.tty_info.is_some() && !matches!(used, ContainerUse::Task { .. }), "tty_info of executors"),
        (info.network_infos.iter().any(has_network), "networks of containers"),
        (capabilities.into_iter().any(Option::is_some), "linux_info: capabilities"),
        (linux.seccomp.is_some(), "linux_info: seccomp"),
        (ipc, "linux_info: private IPC namespaces and shared memory"),
    ];
    let missing =
        asked.into_iter().find_map(|(asked, what)| asked.then(|| format!("not implemented: {what}")));
    let mut mounted = info.clone();
    if matches!(used, ContainerUse::Task { .. }) {
        mounted.volumes.retain(|volume| !is_file(volume));
    }
    missing.or_else(|| volumes::refusal(&mounted, used == ContainerUse::Task { in_group: true }))
}

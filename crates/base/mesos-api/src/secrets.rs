//! Finds the commands and the secrets in the description of a task.
//!
//! Masters seal the fields that [`secrets`] returns, and refuse a secret in any other field.

use mesarch_proto::mesos::v1::{
    CommandInfo, ContainerInfo, Image, Resource, Secret, TaskInfo, Volume, environment::Variable, offer,
    volume::source,
};

/// Returns all commands of a task: its own, its executor's, and those of its checks.
pub fn commands(task: &TaskInfo) -> impl Iterator<Item = &CommandInfo> {
    let executor = task.executor.as_ref().and_then(|executor| executor.command.as_ref());
    let health_check = task.health_check.as_ref().and_then(|check| check.command.as_ref());
    let check = task.check.as_ref().and_then(|check| check.command.as_ref()).map(|check| &check.command);
    [task.command.as_ref(), executor, health_check, check].into_iter().flatten()
}

/// Returns the secrets of all variables of a task, and then those of its files. Masters send the values to
/// agents in this order.
pub fn secrets(task: &TaskInfo) -> impl Iterator<Item = &Secret> {
    variable_secrets(task).chain(files(task).map(|(_, secret)| secret))
}

/// Like [`secrets`], in the same order.
pub fn secrets_mut(task: &mut TaskInfo) -> impl Iterator<Item = &mut Secret> {
    let (variables, container) = variables_and_container(task);
    variables
        .filter_map(|variable| variable.secret.as_mut())
        .chain(container.into_iter().flat_map(file_secrets_mut))
}

/// Returns true if a container of the task has a secret that is not one of its [`files`].
pub fn has_unsupported_secret(task: &TaskInfo) -> bool {
    containers(task).map(count_secrets).sum::<usize>() > files(task).count()
}

fn count_secrets(container: &ContainerInfo) -> usize {
    let has_config = |image: &&Image| image.docker.as_ref().is_some_and(|docker| docker.config.is_some());
    let own_image = container.mesos.as_ref().and_then(|mesos| mesos.image.as_ref());
    let images = container.volumes.iter().filter_map(|volume| volume.image.as_ref()).chain(own_image);
    let sources = container.volumes.iter().filter_map(|volume| volume.source.as_ref());
    let csi = sources.clone().filter_map(|source| source.csi_volume.as_ref()?.static_provisioning.as_ref());
    images.filter(has_config).count()
        + sources.filter(|source| source.secret.is_some()).count()
        + csi.map(|csi| csi.node_stage_secrets.len() + csi.node_publish_secrets.len()).sum::<usize>()
}

/// Returns an operation on resources without the fields that can contain secrets. No valid one uses them, but
/// masters also store the others.
pub fn without_secrets(mut operation: offer::Operation) -> offer::Operation {
    operation.launch = None;
    operation.launch_group = None;
    let mut resources: Vec<&mut Resource> = Vec::new();
    if let Some(reserve) = &mut operation.reserve {
        resources.extend(reserve.source.iter_mut().chain(&mut reserve.resources));
    }
    resources.extend(operation.unreserve.iter_mut().flat_map(|unreserve| &mut unreserve.resources));
    resources.extend(operation.create.iter_mut().flat_map(|create| &mut create.volumes));
    resources.extend(operation.destroy.iter_mut().flat_map(|destroy| &mut destroy.volumes));
    resources
        .extend(operation.grow_volume.iter_mut().flat_map(|grow| [&mut grow.volume, &mut grow.addition]));
    resources.extend(operation.shrink_volume.iter_mut().map(|shrink| &mut shrink.volume));
    resources.extend(operation.create_disk.iter_mut().map(|create| &mut create.source));
    resources.extend(operation.destroy_disk.iter_mut().map(|destroy| &mut destroy.source));
    for volume in resources.into_iter().filter_map(|resource| resource.disk.as_mut()?.volume.as_mut()) {
        volume.image = None;
        volume.source = None;
    }
    operation
}

/// Returns true if a volume is a file: its only source is a secret.
pub fn is_file(volume: &Volume) -> bool {
    volume.host_path.is_none()
        && volume.source.as_ref().is_some_and(|source| {
            source.r#type() == source::Type::Secret
                && source.secret.is_some()
                && source.host_path.is_none()
                && source.docker_volume.is_none()
        })
}

/// Returns the path and the content of each file of a task. Executors cannot have files.
pub fn files(task: &TaskInfo) -> impl Iterator<Item = (&str, &Secret)> {
    let files =
        task.container.iter().flat_map(|container| &container.volumes).filter(|volume| is_file(volume));
    files.filter_map(|file| Some((file.container_path.as_str(), file.source.as_ref()?.secret.as_ref()?)))
}

/// Empties the values of the files, for responses. They are sealed, but large.
pub fn without_file_values(mut container: ContainerInfo) -> ContainerInfo {
    for value in file_secrets_mut(&mut container).flat_map(|secret| &mut secret.value) {
        *value = Default::default();
    }
    container
}

fn file_secrets_mut(container: &mut ContainerInfo) -> impl Iterator<Item = &mut Secret> {
    let files = container.volumes.iter_mut().filter(|volume| is_file(volume));
    files.filter_map(|file| file.source.as_mut()?.secret.as_mut())
}

/// Returns the secrets of all variables of a task.
pub fn variable_secrets(task: &TaskInfo) -> impl Iterator<Item = &Secret> {
    let variables =
        commands(task).filter_map(|command| command.environment.as_ref()).flat_map(|all| &all.variables);
    variables.filter_map(|variable| variable.secret.as_ref())
}

/// Returns the variables that have a secret, in the order of [`secrets`].
pub fn secret_variables_mut(task: &mut TaskInfo) -> impl Iterator<Item = &mut Variable> {
    let (variables, _) = variables_and_container(task);
    variables.filter(|variable| variable.secret.is_some())
}

fn variables_and_container(
    task: &mut TaskInfo,
) -> (impl Iterator<Item = &mut Variable>, Option<&mut ContainerInfo>) {
    let executor = task.executor.as_mut().and_then(|executor| executor.command.as_mut());
    let health_check = task.health_check.as_mut().and_then(|check| check.command.as_mut());
    let check = task.check.as_mut().and_then(|check| check.command.as_mut()).map(|check| &mut check.command);
    let commands = [task.command.as_mut(), executor, health_check, check].into_iter().flatten();
    let variables =
        commands.filter_map(|command| command.environment.as_mut()).flat_map(|all| &mut all.variables);
    (variables, task.container.as_mut())
}

/// Returns the containers of a task and of its executor.
pub fn containers(task: &TaskInfo) -> impl Iterator<Item = &ContainerInfo> {
    task.container.iter().chain(task.executor.as_ref().and_then(|executor| executor.container.as_ref()))
}

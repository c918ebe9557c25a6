//! Finds the commands and the secrets in the description of a task.

use mesarch_proto::mesos::v1::{CommandInfo, ContainerInfo, Secret, TaskInfo, environment::Variable};

/// Returns all commands of a task: its own, its executor's, and those of its checks.
pub fn commands(task: &TaskInfo) -> impl Iterator<Item = &CommandInfo> {
    let executor = task.executor.as_ref().and_then(|executor| executor.command.as_ref());
    let health_check = task.health_check.as_ref().and_then(|check| check.command.as_ref());
    let check = task.check.as_ref().and_then(|check| check.command.as_ref()).map(|check| &check.command);
    [task.command.as_ref(), executor, health_check, check].into_iter().flatten()
}

/// Returns the secrets of all variables of a task. Masters send the values to agents in this order.
pub fn secrets(task: &TaskInfo) -> impl Iterator<Item = &Secret> {
    let variables =
        commands(task).filter_map(|command| command.environment.as_ref()).flat_map(|all| &all.variables);
    variables.filter_map(|variable| variable.secret.as_ref())
}

/// Returns the variables that have a secret, in the order of [`secrets`].
pub fn secret_variables_mut(task: &mut TaskInfo) -> impl Iterator<Item = &mut Variable> {
    let executor = task.executor.as_mut().and_then(|executor| executor.command.as_mut());
    let health_check = task.health_check.as_mut().and_then(|check| check.command.as_mut());
    let check = task.check.as_mut().and_then(|check| check.command.as_mut()).map(|check| &mut check.command);
    let commands = [task.command.as_mut(), executor, health_check, check].into_iter().flatten();
    let variables =
        commands.filter_map(|command| command.environment.as_mut()).flat_map(|all| &mut all.variables);
    variables.filter(|variable| variable.secret.is_some())
}

/// Returns the containers of a task and of its executor.
pub fn containers(task: &TaskInfo) -> impl Iterator<Item = &ContainerInfo> {
    task.container.iter().chain(task.executor.as_ref().and_then(|executor| executor.container.as_ref()))
}

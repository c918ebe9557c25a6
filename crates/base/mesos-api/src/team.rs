//! Marks the commands of teams, and gives their volumes the name of the team.
//!
//! The leader marks a command with a variable, because that stays with the command through checkpoints and
//! executors. The leader refuses the variable from clients. An agent also marks the commands of sessions,
//! whose callers can set it, so only the last one counts.

use mesarch_proto::mesos::v1::{CommandInfo, TaskInfo, environment::Variable, volume::source::DockerVolume};
use mesarch_types::data::is_volume_name;

/// The variable with the name of the team.
pub const TEAM_VARIABLE: &str = "MESARCH_TEAM";

/// Marks a command as one of this team.
pub fn mark(command: &mut CommandInfo, team: &str) {
    let variable =
        Variable { name: TEAM_VARIABLE.to_owned(), value: Some(team.to_owned()), ..Variable::default() };
    command.environment.get_or_insert_default().variables.push(variable);
}

/// Undoes [`mark`].
pub fn unmark(command: &mut CommandInfo, team: &str) {
    let Some(environment) = &mut command.environment else { return };
    environment.variables.pop_if(|last| last.name == TEAM_VARIABLE && last.value() == team);
}

/// Returns true if the command belongs to a team. Its processes must not gain privileges.
pub fn is_marked(command: &CommandInfo) -> bool {
    of_command(command).is_some()
}

/// Returns the team in the mark of a task.
pub fn of_task(task: &TaskInfo) -> Option<&str> {
    of_command(task.command.as_ref()?)
}

fn of_command(command: &CommandInfo) -> Option<&str> {
    let variables = &command.environment.as_ref()?.variables;
    variables.iter().rfind(|variable| variable.name == TEAM_VARIABLE).map(|variable| variable.value())
}

/// Returns true for a volume that is only a directory of the agent or its engine. Options can mount any path
/// or device.
fn is_plain(volume: &DockerVolume) -> bool {
    matches!(volume.driver(), "" | "local")
        && volume.driver_options.iter().all(|options| options.parameter.is_empty())
}

/// Returns the name of the team to which a volume with this name would belong. The names of teams have no
/// dots.
pub fn of_volume(name: &str) -> Option<&str> {
    name.split_once('.').map(|(team, _)| team)
}

/// Returns true for a plain volume with the name `TEAM.NAME`.
pub(crate) fn owns_volume(team: &str, volume: &DockerVolume) -> bool {
    of_volume(&volume.name) == Some(team) && is_volume_name(&volume.name) && is_plain(volume)
}

/// Puts the name of a team before the names of a task's plain volumes. The `external` ones exist already, and
/// keep their names.
pub fn prefix_volumes(task: &mut TaskInfo, team: &str, external: &[String]) {
    let mounts = task.container.iter_mut().flat_map(|container| &mut container.volumes);
    for volume in mounts.filter_map(|mount| mount.source.as_mut()?.docker_volume.as_mut()) {
        if is_plain(volume) && !owns_volume(team, volume) && !external.contains(&volume.name) {
            volume.name = format!("{team}.{}", volume.name);
        }
    }
}

//! Marks the commands of teams, and recognizes the Docker containers that teams may run.
//!
//! The leader marks a command with a variable, because that stays with the command through checkpoints and executors. A mark
//! only takes privileges away, so it does no harm if a framework sets it too.

use mesarch_proto::mesos::v1::{
    CommandInfo, ContainerInfo, TaskInfo,
    container_info::{Type, docker_info::Network},
    environment::Variable,
};

/// The variable with the name of the team.
const TEAM_VARIABLE: &str = "MESARCH_TEAM";

/// The parameters of Docker that have an effect only inside the container. `user` is not listed, because the agent sets it.
const BASELINE_PARAMETERS: [&str; 16] = [
    "add-host",
    "cap-drop",
    "dns",
    "dns-opt",
    "dns-option",
    "dns-search",
    "domainname",
    "entrypoint",
    "env",
    "expose",
    "hostname",
    "init",
    "label",
    "read-only",
    "stop-signal",
    "workdir",
];

/// Marks a command as one of this team.
pub fn mark(command: &mut CommandInfo, team: &str) {
    let variable =
        Variable { name: TEAM_VARIABLE.to_owned(), value: Some(team.to_owned()), ..Variable::default() };
    command.environment.get_or_insert_default().variables.push(variable);
}

/// Returns true if the command belongs to a team. Its processes must not gain privileges.
pub fn is_marked(command: &CommandInfo) -> bool {
    command.environment.iter().flat_map(|all| &all.variables).any(|variable| variable.name == TEAM_VARIABLE)
}

/// Returns true for a Docker container within Kubernetes' "baseline" Pod Security Standard: it is not privileged, and has no
/// paths, devices or namespaces of the host and no further capabilities. Its `task` has no persistent volumes and no URIs
/// either. A volume, or the programs that fetch files, would connect the container with tasks outside of containers.
pub fn is_baseline_docker(container: &ContainerInfo, task: &TaskInfo) -> bool {
    let Some(docker) = container.docker.as_ref().filter(|_| container.r#type == Type::Docker as i32) else {
        return false;
    };
    // Docker follows links in the paths of volumes, even inside the sandbox, where another task can replace them.
    // Files come from a directory of the agent, and no other task can change a path in the container.
    let mounts_only_files = container.volumes.iter().all(crate::secrets::is_file);
    let fetches_nothing = task.command.iter().all(|command| command.uris.is_empty());
    let mut disks = task.resources.iter().filter_map(|resource| resource.disk.as_ref());
    let has_only_plain_disks = disks.all(|disk| disk.persistence.is_none() && disk.volume.is_none());
    let shares_no_files = mounts_only_files && fetches_nothing && has_only_plain_disks;

    let is_unprivileged =
        container.rlimit_info.is_none() && docker.volume_driver.is_none() && !docker.privileged();
    let has_own_network =
        [Network::Bridge, Network::None].iter().any(|network| docker.network == Some(*network as i32));
    let has_baseline_parameters =
        docker.parameters.iter().all(|parameter| BASELINE_PARAMETERS.contains(&parameter.key.as_str()));
    shares_no_files && is_unprivileged && has_own_network && has_baseline_parameters
}

//! Finds the fields of a task that give access to its agent, and therefore need the ACL
//! `run_privileged_containers`.
//!
//! Masters ask before a launch, and agents before a user enters a container. Agents confine the Docker
//! container of a team exactly if it has no such field, so all three must use this one rule.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_proto::mesos::v1::{
    ContainerInfo, Parameter, TaskInfo, Volume,
    container_info::{DockerInfo, Type, docker_info::Network},
    r_limit_info::r_limit::Type::{RlmtMemlock, RlmtNice, RlmtRtprio},
    volume::Mode,
};
use mesarch_types::{
    PIDS_MAX,
    text::{first_few, shortened},
};

use crate::{
    secrets::{containers, is_file},
    team,
};

/// The capabilities of a team's container. They count only in its user namespace.
pub const TEAM_CAPABILITIES: [&str; 9] =
    ["CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "SETUID", "SETGID", "SETPCAP", "KILL", "NET_BIND_SERVICE"];

/// The parameters of Docker that have an effect only inside the container, whatever their value.
const HARMLESS_PARAMETERS: &str = "add-host cap-drop dns dns-opt dns-option dns-search domainname entrypoint env expose group-add hostname \
                                   init interactive label pull read-only shm-size stop-signal user workdir";
/// Other drivers make the daemon connect to addresses and sockets of its machine.
const HARMLESS_LOG_DRIVERS: &str = "json-file local none";
const HARMLESS_LOG_OPTIONS: &str = "compress max-file max-size";
/// Docker takes any flag of `mount` here, also `bind`.
const HARMLESS_TMPFS_OPTIONS: &str = "exec gid mode noatime nodev noexec nosuid ro rw size uid";
/// A memory limit does not make `memlock` harmless. Cached files are charged to the control group that has
/// first read or written them, so a container could lock the files of its image at the cost of the engine or
/// of another team.
const HARMLESS_ULIMITS: &str = "core cpu data fsize locks nofile nproc rss stack";
/// These belong to the network namespace of the container.
const HARMLESS_SYSCTLS: &str = "net.core.somaxconn net.ipv4.ip_local_port_range net.ipv4.ip_unprivileged_port_start \
                                net.ipv4.tcp_fin_timeout net.ipv4.tcp_keepalive_intvl net.ipv4.tcp_keepalive_probes \
                                net.ipv4.tcp_keepalive_time net.ipv4.tcp_syncookies net.ipv4.tcp_tw_reuse net.ipv4.ping_group_range \
                                net.ipv4.conf.all.accept_redirects net.ipv4.conf.all.secure_redirects net.ipv4.conf.all.send_redirects";
/// Many Compose files mount these, and every user of the agent can read them.
pub const TIME_ZONE_FILES: [&str; 2] = ["/etc/localtime", "/etc/timezone"];
/// Maximum length of a field or a value in a description, in characters.
const SHOWN_CHARS_MAX: usize = 64;

/// The options of volume drivers and log drivers whose values a description hides.
const SECRET_OPTIONS: [&str; 4] = ["pass", "password", "secret", "splunk-token"];

/// A part of a task that needs the permission.
#[derive(Clone, Copy)]
enum Privilege<'a> {
    /// A field with its value, which may be empty.
    Field(&'a str, &'a str),
    Volume(&'a Volume),
}

impl<'a> Privilege<'a> {
    /// The field, and the value by which its author recognizes it.
    fn summary(self) -> (&'a str, &'a str) {
        match self {
            Self::Field(field, value) => (field, value),
            Self::Volume(volume) => ("volumes", source_of(volume)),
        }
    }

    fn describe_in_full(self) -> String {
        match self {
            Self::Field(field, "") => field.to_owned(),
            Self::Field(field, value) => format!("{field} ({})", without_secrets(value)),
            Self::Volume(volume) => format!("volumes ({})", describe_volume(volume)),
        }
    }
}

/// Describes each privileged field of a task once, such as `cap_add (MKNOD, SYS_TIME)`. The fields have their
/// names in Compose, if they have any. `team` is the team in the mark that the task has or will get.
pub fn privileges(task: &TaskInfo, team: Option<&str>) -> Vec<String> {
    // Only a task with a command carries the mark.
    let team = team.filter(|_| task.command.is_some());
    let mut fields = BTreeMap::<&str, BTreeSet<&str>>::new();
    for privilege in containers(task).flat_map(|container| of_container(container, task, team)) {
        let (field, value) = privilege.summary();
        fields.entry(field).or_default().insert(value);
    }

    let shown = |text: &str| shortened(without_secrets(text).escape_debug(), SHOWN_CHARS_MAX);
    let describe = |(field, values): (&str, BTreeSet<&str>)| {
        let values = first_few(values.into_iter().filter(|value| !value.is_empty()).map(shown));
        if values.is_empty() { shown(field) } else { format!("{} ({values})", shown(field)) }
    };
    fields.into_iter().map(describe).collect()
}

/// Describes each privileged value of a launched task in full, so that a harmless one cannot hide another one
/// from a reviewer.
pub fn privileged_values(task: &TaskInfo) -> BTreeSet<String> {
    let team = team::of_task(task);
    let mut found = Vec::new();
    for container in containers(task) {
        found.extend(of_container(container, task, team));
        // Outside of teams, Docker itself is the privilege. No team has the empty name.
        found.extend(of_container(container, task, team.or(Some(""))));
    }
    found.into_iter().map(Privilege::describe_in_full).collect()
}

/// Describes a mount as `SOURCE:TARGET:MODE`. The name of a volume does not tell what it mounts, so its
/// driver and all its options follow.
fn describe_volume(volume: &Volume) -> String {
    let mode = if volume.mode() == Mode::Ro { "ro" } else { "rw" };
    let mut parts = vec![format!("{}:{}:{mode}", source_of(volume), volume.container_path)];

    if let Some(named) = volume.source.as_ref().and_then(|source| source.docker_volume.as_ref()) {
        parts.extend(named.driver.iter().map(|driver| format!("driver {driver}")));
        for option in named.driver_options.iter().flat_map(|options| &options.parameter) {
            // The option `o` is a list of options itself.
            parts.push(without_secrets(&format!("{}={}", option.key, without_secrets(&option.value))));
        }
    }
    parts.join("; ")
}

/// Hides the passwords in a list such as `user=ann,password=x`.
fn without_secrets(options: &str) -> String {
    let mut shown = Vec::new();
    for option in options.split(',') {
        shown.push(match option.split_once('=') {
            Some((name, _)) if SECRET_OPTIONS.contains(&name) => format!("{name}=(hidden)"),
            _ => option.to_owned(),
        });
    }
    shown.join(",")
}

/// Returns true if a launched task has a privileged field.
pub fn is_privileged(task: &TaskInfo) -> bool {
    !privileges(task, team::of_task(task)).is_empty()
}

/// Returns true if a task runs on the network of its agent. Only Docker gives a task a network of its own,
/// and only without an executor of the framework.
pub fn uses_agent_network(task: &TaskInfo) -> bool {
    let docker = task.container.as_ref().and_then(|container| container.docker.as_ref());
    task.executor.is_some() || docker.is_none_or(|docker| docker.network() == Network::Host)
}

/// Returns true for a Docker container of a team without privileges. The agent must confine it.
pub fn is_confined(task: &TaskInfo) -> bool {
    task.container.as_ref().is_some_and(|container| container.docker.is_some()) && !is_privileged(task)
}

/// Returns true for a confined container that cannot run as the Unix user of its team: it has a named volume,
/// or chooses its user or groups.
pub fn needs_user_namespace(task: &TaskInfo) -> bool {
    let Some(container) = task.container.as_ref().filter(|_| is_confined(task)) else { return false };
    let mut parameters = container.docker.iter().flat_map(|docker| &docker.parameters);
    !container.volumes.iter().all(is_harmless_file)
        || parameters.any(|parameter| matches!(parameter.key.as_str(), "user" | "group-add"))
}

/// Returns the name of a capability in the form of [`TEAM_CAPABILITIES`]. Docker ignores the case and the
/// prefix `CAP_`.
pub fn capability_name(text: &str) -> String {
    let name = text.to_uppercase();
    name.strip_prefix("CAP_").unwrap_or(&name).to_owned()
}

/// Returns true if the Docker container of a task asks for a capability, by its name or with all others.
pub fn adds_capability(task: &TaskInfo, name: &str) -> bool {
    let Some(docker) = task.container.as_ref().and_then(|container| container.docker.as_ref()) else {
        return false;
    };

    let parameters = docker.parameters.iter().filter(|parameter| parameter.key == "cap-add");
    let mut added = parameters.map(|parameter| capability_name(&parameter.value));
    docker.privileged() || added.any(|capability| capability == name || capability == "ALL")
}

fn of_container<'a>(container: &'a ContainerInfo, task: &TaskInfo, team: Option<&str>) -> Vec<Privilege<'a>> {
    match (container.r#type == Type::Docker as i32, &container.docker, team) {
        (false, None, _) => without_docker(container),
        (true, Some(docker), Some(team)) => {
            let mut found = shared_files(container, task, team);
            found.extend(of_docker(docker));
            found.extend(container.rlimit_info.as_ref().map(|_| Privilege::Field("rlimit_info", "")));
            found
        }
        // The engine runs it as the user of its image, usually root, who can leave setuid programs in the
        // sandbox.
        _ => vec![Privilege::Field("Docker outside of a team", "")],
    }
}

fn without_docker(container: &ContainerInfo) -> Vec<Privilege<'_>> {
    // `runc` creates mount points as root, at paths that another task of the user can change meanwhile. Files
    // alone are mounted before these paths exist.
    let has_image = container.mesos.as_ref().is_some_and(|mesos| mesos.image.is_some());
    let is_unsafe = |volume: &&Volume| if has_image { !is_file(volume) } else { is_outside_sandbox(volume) };
    let mut found: Vec<_> = container.volumes.iter().filter(is_unsafe).map(Privilege::Volume).collect();
    // The agent sets these limits as root. They let a task starve the agent.
    let mut limits = container.rlimit_info.iter().flat_map(|info| &info.rlimits);
    if limits.any(|limit| matches!(limit.r#type(), RlmtMemlock | RlmtNice | RlmtRtprio)) {
        found.push(Privilege::Field("rlimit_info", ""));
    }
    found
}

fn is_outside_sandbox(volume: &Volume) -> bool {
    volume.host_path().starts_with('/')
        || volume.source.iter().any(|source| source.host_path.is_some() || source.docker_volume.is_some())
}

/// Returns true for a file that any container may have: one of its task, or the agent's time zone.
fn is_harmless_file(volume: &Volume) -> bool {
    let path = volume.container_path.as_str();
    let is_time_zone = TIME_ZONE_FILES.contains(&path)
        && volume.host_path() == path
        && volume.source.is_none()
        && volume.mode == Mode::Ro as i32;
    is_file(volume) || is_time_zone
}

/// The name of a volume, or its path on the agent.
fn source_of(volume: &Volume) -> &str {
    let source = volume.source.as_ref();
    if let Some(named) = source.and_then(|source| source.docker_volume.as_ref()) {
        return &named.name;
    }
    source.and_then(|source| source.host_path.as_ref()).map_or(volume.host_path(), |host| &host.path)
}

/// Finds the directories that a Docker container would share with the machine, with other teams, or with
/// tasks outside of containers.
fn shared_files<'a>(container: &'a ContainerInfo, task: &TaskInfo, team: &str) -> Vec<Privilege<'a>> {
    let is_own = |volume: &Volume| {
        let source = volume.source.as_ref().filter(|source| source.host_path.is_none());
        let named = source.and_then(|source| source.docker_volume.as_ref());
        volume.host_path.is_none() && named.is_some_and(|named| team::owns_volume(team, named))
    };
    // Docker follows links in host paths, even inside the sandbox, where another task can replace them.
    let shared = container.volumes.iter().filter(|volume| !is_harmless_file(volume) && !is_own(volume));
    let mut found: Vec<_> = shared.map(Privilege::Volume).collect();
    if task.command.iter().any(|command| !command.uris.is_empty()) {
        found.push(Privilege::Field("x-mesarch.fetch", "URIs"));
    }
    let mut disks = task.resources.iter().filter_map(|resource| resource.disk.as_ref());
    if disks.any(|disk| disk.persistence.is_some() || disk.volume.is_some()) {
        found.push(Privilege::Field("persistent volumes", ""));
    }
    found
}

fn of_docker(docker: &DockerInfo) -> Vec<Privilege<'_>> {
    let mut found: Vec<_> = docker.parameters.iter().filter_map(of_parameter).collect();
    if docker.privileged() {
        found.push(Privilege::Field("privileged", ""));
    }
    if docker.volume_driver.is_some() {
        found.push(Privilege::Field("volume_driver", ""));
    }
    if !matches!(docker.network(), Network::Bridge | Network::None) {
        found.push(Privilege::Field("network_mode", docker.network().as_str_name()));
    }
    found
}

fn of_parameter(parameter: &Parameter) -> Option<Privilege<'_>> {
    fn name(option: &str) -> &str {
        option.split_once('=').map_or(option, |(name, _)| name)
    }
    let is_in = |list: &str, word: &str| list.split(' ').any(|known| known == word);
    let value = parameter.value.as_str();
    let (field, is_harmless) = match parameter.key.as_str() {
        "cap-add" => ("cap_add", TEAM_CAPABILITIES.contains(&capability_name(value).as_str())),
        "cgroupns" => ("cgroup", value == "private"),
        "device" => ("devices", false),
        "ipc" => ("ipc", is_in("none private", value)),
        "log-driver" => ("logging.driver", is_in(HARMLESS_LOG_DRIVERS, value)),
        "log-opt" => ("logging.options", is_in(HARMLESS_LOG_OPTIONS, name(value))),
        "pids-limit" => ("pids_limit", value.parse().is_ok_and(|limit: u32| (1..=PIDS_MAX).contains(&limit))),
        "security-opt" => {
            let spellings = "no-new-privileges no-new-privileges:true no-new-privileges=true";
            ("security_opt", is_in(spellings, value))
        }
        "sysctl" => ("sysctls", is_in(HARMLESS_SYSCTLS, name(value))),
        "tmpfs" => {
            let mut options = value.split_once(':').into_iter().flat_map(|(_, options)| options.split(','));
            ("tmpfs", options.all(|option| is_in(HARMLESS_TMPFS_OPTIONS, name(option))))
        }
        "ulimit" => ("ulimits", is_in(HARMLESS_ULIMITS, name(value))),
        key => (key, is_in(HARMLESS_PARAMETERS, key)),
    };
    if is_harmless { None } else { Some(Privilege::Field(field, value)) }
}

#[cfg(test)]
mod tests;

//! The `parameters` of a Docker container. They have the names of the flags of `docker run`, because Mesos
//! passes them to that program. The Docker Engine itself does not know these names.

use std::collections::HashMap;

use bollard::models::{
    ContainerCreateBody, DeviceMapping, DeviceRequest, HostConfigCgroupnsModeEnum, HostConfigLogConfig,
    NetworkingConfig, ResourcesUlimits,
};
use mesarch_proto::mesos::v1::TaskInfo;

/// Flags that the agent sets itself.
const RESERVED: [&str; 7] = ["name", "rm", "detach", "tty", "attach", "cidfile", "restart"];

/// Applies one parameter to a request.
///
/// # Errors
/// The text names the parameter if it is unknown or its value is invalid.
pub(super) fn apply(request: &mut ContainerCreateBody, key: &str, value: &str) -> Result<(), String> {
    let text = || value.to_owned();
    let some_text = || Some(text());
    let invalid = |form: &str| format!("the value {value:?} of the Docker parameter {key:?} is not {form}");
    let number = || value.parse::<i64>().map_err(|_| invalid("a number"));
    let bytes = || bytes(value).ok_or_else(|| invalid("a size such as 512m"));
    let boolean = || match value {
        "" | "true" => Ok(Some(true)),
        "false" => Ok(Some(false)),
        _ => Err(invalid("true or false")),
    };
    let pair = || value.split_once('=').ok_or_else(|| invalid("of the form name=value"));

    let host = request.host_config.get_or_insert_default();
    match key {
        "net" | "network" => host.network_mode = some_text(),
        "net-alias" | "network-alias" => {
            let network = host.network_mode.clone().unwrap_or_default();
            if network == "host" || network.starts_with("container:") {
                return Err(format!("the Docker parameter {key:?} needs a network with names"));
            }
            let networks = request.networking_config.get_or_insert_with(NetworkingConfig::default);
            let settings = networks.endpoints_config.get_or_insert_default().entry(network);
            settings.or_default().aliases.get_or_insert_default().push(text());
        }
        "add-host" => push(&mut host.extra_hosts, value),
        "cap-add" => push(&mut host.cap_add, value),
        "cap-drop" => push(&mut host.cap_drop, value),
        "cgroupns" => {
            host.cgroupns_mode = Some(match value {
                "private" => HostConfigCgroupnsModeEnum::PRIVATE,
                "host" => HostConfigCgroupnsModeEnum::HOST,
                _ => return Err(invalid("private or host")),
            });
        }
        "cpu-period" => host.cpu_period = Some(number()?),
        "cpu-quota" => host.cpu_quota = Some(number()?),
        "cpu-shares" => host.cpu_shares = Some(number()?),
        "cpuset-cpus" => host.cpuset_cpus = some_text(),
        "cpuset-mems" => host.cpuset_mems = some_text(),
        "device" => host.devices.get_or_insert_default().push(device(value)),
        "device-cgroup-rule" => push(&mut host.device_cgroup_rules, value),
        "dns" => push(&mut host.dns, value),
        "dns-opt" | "dns-option" => push(&mut host.dns_options, value),
        "dns-search" => push(&mut host.dns_search, value),
        "domainname" => request.domainname = some_text(),
        "entrypoint" => request.entrypoint = Some(vec![text()]),
        "env" => push(&mut request.env, value),
        "expose" => {
            let port = if value.contains('/') { text() } else { format!("{value}/tcp") };
            request.exposed_ports.get_or_insert_default().push(port);
        }
        "gpus" => {
            let requests = host.device_requests.get_or_insert_default();
            requests.push(gpus(value).ok_or_else(|| invalid("all, a number or device=NAMES"))?);
        }
        "group-add" => push(&mut host.group_add, value),
        "hostname" => request.hostname = some_text(),
        "init" => host.init = boolean()?,
        // Nothing writes to this input, so a shell waits and does not end.
        "interactive" => request.open_stdin = boolean()?,
        "ipc" => host.ipc_mode = some_text(),
        "label" => {
            let (name, value) = value.split_once('=').unwrap_or((value, ""));
            insert(&mut request.labels, name, value);
        }
        "link" => push(&mut host.links, value),
        "log-driver" => host.log_config.get_or_insert_with(HostConfigLogConfig::default).typ = some_text(),
        "log-opt" => {
            let (name, value) = pair()?;
            insert(&mut host.log_config.get_or_insert_with(HostConfigLogConfig::default).config, name, value);
        }
        "memory" => host.memory = Some(bytes()?),
        "memory-reservation" => host.memory_reservation = Some(bytes()?),
        "memory-swap" => host.memory_swap = Some(bytes()?),
        "memory-swappiness" => host.memory_swappiness = Some(number()?),
        "oom-kill-disable" => host.oom_kill_disable = boolean()?,
        "oom-score-adj" => host.oom_score_adj = Some(number()?),
        "pid" => host.pid_mode = some_text(),
        "pids-limit" => host.pids_limit = Some(number()?),
        "privileged" => host.privileged = boolean()?,
        // The agent pulls the image before this request; see `may_pull`.
        "pull" if value == "never" => {}
        "pull" => return Err(invalid("never; set force_pull_image to pull always")),
        "read-only" => host.readonly_rootfs = boolean()?,
        "runtime" => host.runtime = some_text(),
        "security-opt" => {
            if value.strip_prefix("seccomp=").is_some_and(|profile| profile != "unconfined") {
                return Err(invalid("supported: seccomp profiles in files cannot be used"));
            }
            push(&mut host.security_opt, value);
        }
        "shm-size" => host.shm_size = Some(bytes()?),
        "stop-signal" => request.stop_signal = some_text(),
        "storage-opt" => {
            let (name, value) = pair()?;
            insert(&mut host.storage_opt, name, value);
        }
        "sysctl" => {
            let (name, value) = pair()?;
            insert(&mut host.sysctls, name, value);
        }
        "tmpfs" => {
            let (path, options) = value.split_once(':').unwrap_or((value, ""));
            insert(&mut host.tmpfs, path, options);
        }
        "ulimit" => {
            let limits = host.ulimits.get_or_insert_default();
            limits.push(ulimit(value).ok_or_else(|| invalid("of the form name=soft:hard"))?);
        }
        "user" => request.user = some_text(),
        "userns" => host.userns_mode = some_text(),
        "uts" => host.uts_mode = some_text(),
        "volume" => push(&mut host.binds, value),
        "volume-driver" => host.volume_driver = some_text(),
        "volumes-from" => push(&mut host.volumes_from, value),
        "workdir" => request.working_dir = some_text(),
        key if RESERVED.contains(&key) => {
            return Err(format!(
                "the Docker parameter {key:?} is not possible, because the agent manages the container"
            ));
        }
        _ => return Err(format!("the Docker parameter {key:?} is not supported")),
    }
    Ok(())
}

/// Returns false if a task may use only an image that the engine has.
pub(super) fn may_pull(task: &TaskInfo) -> bool {
    let docker = task.container.as_ref().and_then(|container| container.docker.as_ref());
    let mut parameters = docker.into_iter().flat_map(|docker| &docker.parameters);
    !parameters.any(|parameter| parameter.key == "pull" && parameter.value == "never")
}

fn push(list: &mut Option<Vec<String>>, value: &str) {
    list.get_or_insert_default().push(value.to_owned());
}

fn insert(map: &mut Option<HashMap<String, String>>, name: &str, value: &str) {
    map.get_or_insert_default().insert(name.to_owned(), value.to_owned());
}

/// Parses a size: a number of bytes, or one with a unit such as `k`, `m` or `g`. `-1` means unlimited.
fn bytes(text: &str) -> Option<i64> {
    let text = text.to_lowercase();
    let text = text.strip_suffix('b').unwrap_or(&text);
    let units = [('k', 10), ('m', 20), ('g', 30), ('t', 40)];
    let unit = units.into_iter().find_map(|(unit, bits)| Some((text.strip_suffix(unit)?, bits)));
    let (number, bits) = unit.unwrap_or((text, 0));
    number.trim().parse::<i64>().ok()?.checked_mul(1 << bits)
}

/// Parses `path[:path in the container][:permissions]`.
fn device(text: &str) -> DeviceMapping {
    let mut parts: Vec<&str> = text.split(':').collect();
    let permissions = parts.pop_if(|part| part.chars().all(|letter| "rwm".contains(letter))).unwrap_or("rwm");
    let host = parts.first().copied().unwrap_or_default();
    DeviceMapping {
        path_on_host: Some(host.to_owned()),
        path_in_container: Some(parts.get(1).copied().unwrap_or(host).to_owned()),
        cgroup_permissions: Some(permissions.to_owned()),
    }
}

/// Parses `all`, a number of GPUs, or `device=` with their names.
fn gpus(text: &str) -> Option<DeviceRequest> {
    let request = DeviceRequest { capabilities: Some(vec![vec!["gpu".to_owned()]]), ..Default::default() };
    if let Some(devices) = text.trim_matches('"').strip_prefix("device=") {
        let devices = devices.split(',').map(str::to_owned).collect();
        return Some(DeviceRequest { device_ids: Some(devices), ..request });
    }
    let count = if text == "all" { -1 } else { text.parse().ok()? };
    Some(DeviceRequest { count: Some(count), ..request })
}

fn ulimit(text: &str) -> Option<ResourcesUlimits> {
    let (name, limits) = text.split_once('=')?;
    let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
    Some(ResourcesUlimits {
        name: Some(name.to_owned()),
        soft: soft.parse().ok(),
        hard: Some(hard.parse().ok()?),
    })
}

#[cfg(test)]
mod tests {
    use bollard::models::HostConfig;

    use super::*;

    fn applied(parameters: &[(&str, &str)]) -> Result<(ContainerCreateBody, HostConfig), String> {
        let mut request = ContainerCreateBody::default();
        parameters.iter().try_for_each(|(key, value)| apply(&mut request, key, value))?;
        let host = request.host_config.clone().unwrap_or_default();
        Ok((request, host))
    }

    #[test]
    fn parameters_become_fields_of_the_request() {
        let (request, host) = applied(&[
            ("cap-add", "NET_ADMIN"),
            ("cap-add", "SYS_PTRACE"),
            ("shm-size", "64m"),
            ("memory-swap", "-1"),
            ("ulimit", "nofile=1024:2048"),
            ("device", "/dev/fuse"),
            ("label", "team=a"),
            ("init", "true"),
            ("net", "own"),
            ("net-alias", "db"),
            ("gpus", "all"),
            ("gpus", "device=1,2"),
            ("device", "/dev/kvm:rw"),
            ("user", "nobody"),
        ])
        .unwrap();
        assert_eq!(host.cap_add.unwrap(), ["NET_ADMIN", "SYS_PTRACE"]);
        assert_eq!((host.shm_size, host.memory_swap, host.init), (Some(64 << 20), Some(-1), Some(true)));
        let ulimit = &host.ulimits.unwrap()[0];
        assert_eq!((ulimit.soft, ulimit.hard), (Some(1024), Some(2048)));
        let devices = host.devices.unwrap();
        assert_eq!(devices[0].path_in_container.as_deref(), Some("/dev/fuse"));
        let kvm = (devices[1].path_in_container.as_deref(), devices[1].cgroup_permissions.as_deref());
        assert_eq!(kvm, (Some("/dev/kvm"), Some("rw")));
        assert_eq!(request.labels.unwrap()["team"], "a");
        let networks = request.networking_config.unwrap().endpoints_config.unwrap();
        assert_eq!(networks["own"].aliases.as_deref(), Some(&["db".to_owned()][..]));
        let gpus = host.device_requests.unwrap();
        assert_eq!((request.user.as_deref(), gpus[0].count), (Some("nobody"), Some(-1)));
        assert_eq!(gpus[1].device_ids.as_deref(), Some(&["1".to_owned(), "2".to_owned()][..]));
    }

    /// The Compose reader checks the first step of each line.
    #[test]
    fn the_parameters_of_compose_files_reach_the_request() {
        for line in include_str!("../../../../protocol/compose/tests/docker_fields.txt").lines() {
            let parts: Vec<_> = line.split(" => ").collect();
            let (request, _) = applied(&[parts[1].split_once('=').unwrap()]).unwrap();
            let (pointer, expected) = parts[2].split_once(' ').unwrap();
            let expected: serde_json::Value = serde_json::from_str(expected).unwrap();
            assert_eq!(serde_json::to_value(request).unwrap().pointer(pointer), Some(&expected), "{line}");
        }
    }

    #[test]
    fn errors_name_the_parameter() {
        for (key, value) in [
            ("name", "x"),
            ("no-such", ""),
            ("pull", "always"),
            ("shm-size", "much"),
            ("init", "maybe"),
            ("ulimit", "nofile"),
        ] {
            let error = applied(&[(key, value)]).unwrap_err();
            assert!(error.contains(key), "{error}");
        }
    }

    #[test]
    fn sizes_may_have_units() {
        let table = [
            ("64m", Some(64 << 20)),
            ("1GB", Some(1 << 30)),
            ("5", Some(5)),
            ("-1", Some(-1)),
            ("m", None),
            ("", None),
        ];
        for (text, expect) in table {
            assert_eq!(bytes(text), expect, "{text}");
        }
    }
}

//! The image of a service, and the parameters of Docker.

use std::mem::take;

use mesarch_proto::mesos::v1::container_info::{DockerInfo, docker_info::Network};
use mesarch_proto::mesos::v1::{ContainerInfo, Parameter};
use serde_json::{Value, json};

use super::{Draft, yaml};
use crate::container::Runtime;

/// The form in which a field has the values of a parameter.
#[derive(Clone, Copy)]
enum Form {
    Single,
    List,
    /// A mapping, from values of the form `KEY=VALUE`.
    Pairs,
    /// A mapping, from values of the form `NAME=LIMIT` or `NAME=SOFT:HARD`.
    Limits,
}

/// Parameters, with the paths and the forms of their fields.
const PARAMETERS: &[(&str, &str, Form)] = &[
    ("add-host", "extra_hosts", Form::List),
    ("cap-add", "cap_add", Form::List),
    ("cap-drop", "cap_drop", Form::List),
    ("cgroupns", "cgroup", Form::Single),
    ("cpu-period", "cpu_period", Form::Single),
    ("cpu-quota", "cpu_quota", Form::Single),
    ("cpu-shares", "cpu_shares", Form::Single),
    ("cpuset-cpus", "cpuset", Form::Single),
    ("device", "devices", Form::List),
    ("device-cgroup-rule", "device_cgroup_rules", Form::List),
    ("dns", "dns", Form::List),
    ("dns-option", "dns_opt", Form::List),
    ("dns-search", "dns_search", Form::List),
    ("domainname", "domainname", Form::Single),
    ("group-add", "group_add", Form::List),
    ("hostname", "hostname", Form::Single),
    ("init", "init", Form::Single),
    ("interactive", "stdin_open", Form::Single),
    ("ipc", "ipc", Form::Single),
    ("label", "labels", Form::Pairs),
    ("log-driver", "logging.driver", Form::Single),
    ("log-opt", "logging.options", Form::Pairs),
    ("memory-swap", "memswap_limit", Form::Single),
    ("memory-swappiness", "mem_swappiness", Form::Single),
    ("oom-kill-disable", "oom_kill_disable", Form::Single),
    ("oom-score-adj", "oom_score_adj", Form::Single),
    ("pid", "pid", Form::Single),
    ("pids-limit", "pids_limit", Form::Single),
    ("pull", "pull_policy", Form::Single),
    ("read-only", "read_only", Form::Single),
    ("runtime", "runtime", Form::Single),
    ("security-opt", "security_opt", Form::List),
    ("shm-size", "shm_size", Form::Single),
    ("stop-signal", "stop_signal", Form::Single),
    ("storage-opt", "storage_opt", Form::Pairs),
    ("sysctl", "sysctls", Form::Pairs),
    ("tmpfs", "tmpfs", Form::List),
    ("ulimit", "ulimits", Form::Limits),
    ("user", "user", Form::Single),
    ("userns", "userns_mode", Form::Single),
    ("uts", "uts", Form::Single),
    ("workdir", "working_dir", Form::Single),
];

impl Draft<'_> {
    /// Writes a container without volumes. Returns its runtime, and the program of its entry point.
    pub(super) fn container(&mut self, mut container: ContainerInfo) -> (Runtime, Option<String>) {
        // The type follows from the field that is set.
        container.r#type = ContainerInfo::default().r#type;
        let found = if let Some(docker) = container.docker.take() {
            (Runtime::Docker, self.docker(docker))
        } else {
            (Runtime::Command, None)
        };

        self.rest("container", &container);
        found
    }

    fn docker(&mut self, mut docker: DockerInfo) -> Option<String> {
        self.set("image", take(&mut docker.image));
        self.set("privileged", docker.privileged.take().filter(|is_privileged| *is_privileged));
        self.set("pull_policy", (docker.force_pull_image.take() == Some(true)).then_some("always"));

        let network = docker.network();
        docker.network = None;
        self.set("network_mode", (network != Network::Bridge).then(|| network.as_str_name().to_lowercase()));

        let mut entrypoint = None;
        for parameter in take(&mut docker.parameters) {
            if parameter.key == "entrypoint" && entrypoint.is_none() {
                entrypoint = Some(parameter.value);
            } else if self.parameter(&parameter).is_none() {
                self.untranslated("parameter", &parameter);
            }
        }

        self.rest("docker", &docker);
        entrypoint
    }

    /// Returns `None` if no field can take the parameter.
    fn parameter(&mut self, parameter: &Parameter) -> Option<()> {
        let &(_, path, form) = PARAMETERS.iter().find(|(key, ..)| *key == parameter.key)?;
        let text = parameter.value.as_str();

        let (place, value) = match form {
            Form::List => {
                self.push(path, text);
                return Some(());
            }
            Form::Single => {
                (self.field(path), text.parse::<bool>().map_or_else(|_| json!(text), Value::Bool))
            }
            Form::Pairs => {
                let (key, value) = text.split_once('=')?;
                (&mut self.field(path)[key], json!(value))
            }
            Form::Limits => {
                let (name, limits) = text.split_once('=')?;
                let value = match limits.split_once(':') {
                    Some((soft, hard)) => json!({ "soft": soft, "hard": hard }),
                    None => json!(limits),
                };
                (&mut self.field(path)[name], value)
            }
        };

        if !place.is_null() {
            return None;
        }
        *place = yaml::literal(value);
        Some(())
    }
}

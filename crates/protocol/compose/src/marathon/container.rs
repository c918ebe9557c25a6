//! The container of an app, with its Docker parameters and volumes.

use serde_json::{Value, json};

use super::app::App;
use super::input::{Field, Object};
use super::{dns_label, push};
pub(super) use crate::container::Runtime;

const SANDBOX: &str = "/mnt/mesos/sandbox";

impl<'a> App<'a, '_> {
    pub(super) fn container(&mut self) {
        let container = self.fields.take("container").object();
        let engine = container.take("type");
        let docker = container.take("docker").object();
        let is_mesos = engine.choice(&["DOCKER", "MESOS"]) == Some("MESOS");
        let image = if docker.field.is_set() { docker.require("image") } else { None };

        self.network(&container, &docker, image.is_some());
        self.runtime = if image.is_some() { Runtime::Docker } else { Runtime::Command };
        self.service["image"] = image.into();
        self.service["pull_policy"] = docker.take("forcePullImage").is_true().then_some("always").into();

        self.volumes(&container.take("volumes").items());
        if self.runtime == Runtime::Command {
            return;
        }

        if !self.is_on_bridge {
            self.service["network_mode"] = "host".into();
            container.field.note(
                "gets `network_mode: host`, which needs the permission run_privileged_containers, also in a team \
                 with --agent-network; to avoid that, remove it, and name the program's ports in `ports`",
            );
        }

        let privileged = docker.take("privileged");
        let parameters = docker.take("parameters");
        if is_mesos {
            engine.note(
                "the service runs in Docker, as the USER of its image; its agents need a Docker Engine",
            );
            if privileged.is_true() {
                privileged.dropped("it had no effect with the type MESOS")
            } else {
                privileged.omit()
            }
            return parameters.dropped("they had no effect with the type MESOS");
        }

        self.service["privileged"] = privileged.is_true().then_some(true).into();
        for item in parameters.items() {
            let fields = item.object();
            let key = fields.require("key");
            let value = fields.take("value").scalar();
            if let Some((key, value)) = key.zip(value)
                && parameter(&mut self.service, key, &value).is_none()
            {
                item.dropped(format!("the Compose file has no field for this use of --{key}"));
            }
        }
    }

    fn volumes(&mut self, items: &[Field<'a>]) {
        // In Docker, a second volume mounts a persistent one from the sandbox to its real path.
        let is_persistent = |item: &Field| item.child("persistent").is_set();
        let mounts = |item: &Field, other: &Field| {
            is_persistent(other) && item.value["hostPath"] == other.value["containerPath"]
        };

        for item in items {
            let fields = item.object();
            let Some(path) = fields.require("containerPath") else { continue };
            let suffix = if fields.take("mode").choice(&["RW", "RO"]) == Some("RO") { ":ro" } else { "" };
            let host_path = fields.take("hostPath").text();
            let external = fields.take("external");

            let source = match host_path {
                _ if item.child("secret").is_set() => {
                    self.secret_file(&fields, path);
                    None
                }
                Some(host_path) if host_path.starts_with('/') => Some(host_path.to_owned()),
                _ if self.runtime != Runtime::Docker && external.is_set() => {
                    item.dropped(
                        "volume drivers need Docker; use a path below a --shared-path of the agents",
                    );
                    None
                }
                _ if self.runtime == Runtime::Command => {
                    fields.take("persistent");
                    item.dropped("named volumes need an image; use an absolute path of the agent");
                    None
                }
                _ if external.is_set() => self.external_volume(&external.object()),
                _ if is_persistent(item) => {
                    fields.take("persistent").note(
                        "becomes a named volume without a size or constraints; all instances share it on one agent, so \
                         write one service for each instance, and copy the data",
                    );
                    (!items.iter().any(|other| mounts(other, item))).then(|| self.local_volume(path))
                }
                Some(host_path) if items.iter().any(|other| mounts(item, other)) => {
                    Some(self.local_volume(host_path))
                }
                _ => {
                    item.dropped(
                        "`hostPath` is not absolute; use a named volume, or the file in $MESOS_SANDBOX",
                    );
                    None
                }
            };

            let is_in_sandbox = self.runtime != Runtime::Command && !path.starts_with('/');
            let target = if is_in_sandbox { format!("{SANDBOX}/{path}") } else { path.to_owned() };
            if let Some(source) = source {
                push(&mut self.service["volumes"], format!("{source}:{target}{suffix}"));
            }
        }
    }

    fn local_volume(&mut self, path: &str) -> String {
        let key = format!("{}-{}", self.name, dns_label(&[path]));
        self.stack["volumes"][&key] = json!({ "driver": "local" });
        key
    }

    fn external_volume(&mut self, external: &Object) -> Option<String> {
        let name = external.require("name")?;
        let options = external.take("options").object();
        let key = format!("external-{}", dns_label(&[name]));
        let driver = options.take("dvdi/driver").text();

        external.take("provider").omit();
        external.field.note("becomes a Docker volume that must exist; install its driver on the agents");
        self.stack["volumes"][&key] = json!({ "name": name, "external": true, "driver": driver });
        Some(key)
    }

    fn secret_file(&mut self, volume: &Object, path: &str) {
        let reference = volume.take("secret");
        let Some((name, key)) = self.stored_secret(&reference).zip(reference.value.as_str()) else { return };

        if self.runtime != Runtime::Command && !path.starts_with('/') {
            volume.field.note(format!("the file moves from the sandbox to /run/secrets/{path}"));
        }

        let key = format!("{}-{key}", self.name);
        self.stack["secrets"][&key] = json!({ "name": name, "external": true });
        push(&mut self.service["secrets"], json!({ "source": key, "target": path }));
    }
}

/// Adds a Docker parameter to a service. Returns `None` if it has no equivalent.
fn parameter(service: &mut Value, key: &str, value: &str) -> Option<()> {
    let field = key.replace('-', "_");
    let pair = value.split_once('=');
    match key {
        "hostname" | "shm-size" | "stop-signal" | "user" => service[field] = value.into(),
        "init" | "privileged" | "read-only" => {
            service[field] = match value {
                "1" | "t" | "T" | "true" | "True" | "TRUE" => true.into(),
                "0" | "f" | "F" | "false" | "False" | "FALSE" => false.into(),
                _ => return None,
            }
        }
        "cap-add" | "cap-drop" | "dns" | "security-opt" | "tmpfs" => push(&mut service[field], value),
        "add-host" => push(&mut service["extra_hosts"], value),
        "device" => push(&mut service["devices"], value),
        "entrypoint" => service[field] = json!([value]),
        "env" => {
            let (name, value) = pair?;
            service["environment"][name] = value.into();
        }
        "label" => push(&mut service["labels"], value),
        "log-driver" => service["logging"]["driver"] = value.into(),
        "log-opt" => {
            let (name, value) = pair?;
            service["logging"]["options"][name] = value.into();
        }
        "sysctl" => push(&mut service["sysctls"], value),
        "ulimit" => {
            let (name, limits) = pair?;
            let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
            service["ulimits"][name] =
                json!({ "soft": soft.parse::<i64>().ok()?, "hard": hard.parse::<i64>().ok()? });
        }
        "volume" if value.starts_with('/') && value.contains(':') => push(&mut service["volumes"], value),
        "workdir" => service["working_dir"] = value.into(),
        _ => return None,
    }
    Some(())
}

//! Service DNS for Docker containers: lets an instance of a stack's service reach other services by name.
//!
//! The agent's forwarder resolves these names, and carries the connections. This takes two steps:
//!
//! - Before the start, `nameservers` asks the forwarder for the address of its DNS server, which becomes the
//!   container's first nameserver.
//! - After the start, `register` sends the container's IP address to the forwarder, which needs it to
//!   recognize the container and to connect to it. So containers without service DNS register too.
//!
//! The task's `SERVICE_LABEL` is `STACK/SERVICE`, followed by the word `names` if it uses service DNS.

use std::{io, net::IpAddr, path::PathBuf};

use mesarch_forwarder::{
    control,
    machine::{RESOLV_CONF, nameservers},
};
use mesarch_proto::forwarder::{self, InstanceName};
use mesarch_types::SERVICE_LABEL;

use crate::{Container, Started};

/// The nameservers behind the stub of systemd-resolved.
const SYSTEMD_RESOLV_CONF: &str = "/run/systemd/resolve/resolv.conf";
/// The API of the daemon does not show its setting `dns`.
const DAEMON_SETTINGS: &str = "/etc/docker/daemon.json";

/// The value of the label [`SERVICE_LABEL`]: `STACK/SERVICE`, or `STACK/SERVICE names` with service DNS.
struct ServiceLabel<'a> {
    service: &'a str,
    uses_service_dns: bool,
}

impl<'a> ServiceLabel<'a> {
    fn parse(value: &'a str) -> Self {
        match value.split_once(' ') {
            Some((service, _)) => Self { service, uses_service_dns: true },
            None => Self { service: value, uses_service_dns: false },
        }
    }
}

/// A container whose task is labelled as an instance of a service. The forwarder verifies the claim.
pub(super) struct ServiceContainer {
    work_dir: PathBuf,
    /// Records the container's first process. It exists only if that process runs on this machine; otherwise,
    /// the pid is useless to the forwarder.
    first_process_file: PathBuf,
    framework: String,
    instance: InstanceName,
    uses_service_dns: bool,
    /// The nameservers of the task, or else those of the daemon.
    own_nameservers: Vec<String>,
    /// False on the default bridge, where programs ask the nameservers themselves.
    has_docker_resolver: bool,
}

impl ServiceContainer {
    pub(super) async fn of(container: &Container) -> Option<Self> {
        let label =
            container.task.labels.as_ref()?.labels.iter().rfind(|label| label.key == SERVICE_LABEL)?;
        let ServiceLabel { service, uses_service_dns } = ServiceLabel::parse(label.value());

        let parameters = &container.task.container.as_ref()?.docker.as_ref()?.parameters;
        let dns_parameters = parameters.iter().filter(|parameter| parameter.key == "dns");
        let mut own_nameservers: Vec<String> =
            dns_parameters.map(|parameter| parameter.value.clone()).collect();
        if own_nameservers.is_empty() {
            own_nameservers = daemon_nameservers().await.unwrap_or_default();
        }

        Some(Self {
            work_dir: container.run.settings.work_dir.clone(),
            first_process_file: container.run.meta().join(super::FIRST_PROCESS),
            framework: container.executor_variables.get("MESOS_FRAMEWORK_ID")?.to_str()?.to_owned(),
            instance: InstanceName {
                service: service.to_owned(),
                task: container.task.task_id.value.clone(),
            },
            uses_service_dns,
            own_nameservers,
            has_docker_resolver: container.run.settings.has_own_networks,
        })
    }

    /// Waits until the forwarder can resolve services for the container, and returns its nameservers. Without
    /// service DNS, the list is empty.
    pub(super) async fn nameservers(&self) -> io::Result<Vec<String>> {
        if !self.uses_service_dns {
            return Ok(Vec::new());
        }
        let Some(resolver) = control::resolver(&self.work_dir, &self.instance).await? else {
            return Ok(Vec::new());
        };

        let mut servers = vec![resolver.to_string()];
        servers.extend_from_slice(&self.own_nameservers);
        // Add fallbacks only behind Docker's resolver, which asks in order. musl asks all servers at once,
        // and could accept a fallback's NXDOMAIN for a service.
        if self.own_nameservers.is_empty() && self.has_docker_resolver {
            servers.extend(fallback_nameservers().await);
        }
        Ok(servers)
    }

    /// Keeps the container registered until it ends.
    pub(super) fn register(self, Started { running, wait }: Started) -> Started {
        let Self {
            work_dir, first_process_file, framework, instance, uses_service_dns, own_nameservers, ..
        } = self;
        let Some(ip) = running.addresses.iter().find(|ip| ip.is_ipv4()).map(ToString::to_string) else {
            return Started { running, wait };
        };

        let container = forwarder::Container {
            framework,
            instance: Some(instance),
            ip,
            pid: if running.pid.is_some() && first_process_file.exists() { running.pid } else { None },
            destinations: Vec::new(),
            is_caller: uses_service_dns,
            has_own_nameservers: !own_nameservers.is_empty(),
        };

        let wait = Box::pin(async move {
            tokio::select! {
                ending = wait => ending,
                never = control::register(&work_dir, container) => match never {},
            }
        });
        Started { running, wait }
    }
}

async fn daemon_nameservers() -> Option<Vec<String>> {
    let text = tokio::fs::read(DAEMON_SETTINGS).await.ok()?;
    let settings: serde_json::Value = serde_json::from_slice(&text).ok()?;
    serde_json::from_value(settings.get("dns")?.clone()).ok()
}

/// The nameservers of the machine that a container reaches itself. They resolve outside names while no
/// forwarder runs.
async fn fallback_nameservers() -> Vec<String> {
    for file in [RESOLV_CONF, SYSTEMD_RESOLV_CONF] {
        let mut found = nameservers(file).await;
        found.retain(|ip| ip.is_ipv4() && !ip.is_loopback());
        if !found.is_empty() {
            return found.iter().map(IpAddr::to_string).collect();
        }
    }
    Vec::new()
}

//! Connects the container of a stack's instance with the forwarder of its agent.

use std::{io, net::Ipv4Addr, path::PathBuf};

use bollard::models::ContainerCreateBody;
use mesarch_forwarder::control;
use mesarch_proto::forwarder::{self, InstanceName};
use mesarch_types::SERVICE_LABEL;

use crate::{Container, Started};

/// A container whose task says that it is an instance. The forwarder checks that.
pub(super) struct Member {
    work_dir: PathBuf,
    /// File in which the start records the first process, if that runs on this machine.
    first_process: PathBuf,
    framework: String,
    instance: InstanceName,
    names: Vec<String>,
}

impl Member {
    pub(super) fn of(container: &Container) -> Option<Self> {
        let label =
            container.task.labels.as_ref()?.labels.iter().rfind(|label| label.key == SERVICE_LABEL)?;
        let mut words = label.value().split(' ').map(str::to_owned);
        Some(Self {
            work_dir: container.run.settings.work_dir.clone(),
            first_process: container.run.meta().join(super::FIRST_PROCESS),
            framework: container.executor_variables.get("MESOS_FRAMEWORK_ID")?.to_str()?.to_owned(),
            instance: InstanceName { service: words.next()?, task: container.task.task_id.value.clone() },
            names: words.collect(),
        })
    }

    /// Waits until the names work, and returns their addresses.
    pub(super) async fn hosts(&self) -> io::Result<Vec<(String, Ipv4Addr)>> {
        if self.names.is_empty() {
            return Ok(Vec::new());
        }
        control::addresses(&self.work_dir, &self.instance, &self.names).await
    }

    /// Keeps the container registered until it ends.
    pub(super) fn register(self, Started { running, wait }: Started) -> Started {
        let Self { work_dir, first_process, framework, instance, names } = self;
        let Some(ip) = running.addresses.iter().find(|ip| ip.is_ipv4()).map(ToString::to_string) else {
            return Started { running, wait };
        };
        let pid = running.pid.filter(|_| first_process.exists());
        let container = forwarder::Container { framework, instance: Some(instance), ip, pid, names };
        let wait = Box::pin(async move {
            tokio::select! {
                ending = wait => ending,
                never = control::register(&work_dir, container) => match never {},
            }
        });
        Started { running, wait }
    }
}

/// Adds the names to `/etc/hosts`, except those that the container has already. A program may listen on its own host name.
pub(super) fn add_hosts(request: &mut ContainerCreateBody, hosts: &[(String, Ipv4Addr)]) {
    let settings = request.host_config.get_or_insert_default();
    let given = settings.extra_hosts.iter().flatten().filter_map(|entry| entry.split(':').next());
    let taken =
        Vec::from_iter(given.chain(request.hostname.as_deref()).chain(["localhost"]).map(str::to_lowercase));
    for (name, address) in hosts.iter().filter(|(name, _)| !taken.contains(&name.to_lowercase())) {
        settings.extra_hosts.get_or_insert_default().push(format!("{name}:{address}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_keeps_its_own_names() {
        let mut request = ContainerCreateBody { hostname: Some("web".into()), ..Default::default() };
        super::super::parameters::apply(&mut request, "add-host", "Mail:10.0.0.1").unwrap();
        let hosts =
            ["web", "mail", "localhost", "db"].map(|name| (name.to_owned(), Ipv4Addr::new(198, 18, 0, 1)));
        add_hosts(&mut request, &hosts);
        assert_eq!(request.host_config.unwrap().extra_hosts.unwrap(), ["Mail:10.0.0.1", "db:198.18.0.1"]);
    }
}

//! The containers on this agent, as their executors have registered them.

use std::{collections::HashMap, net::IpAddr, os::fd::OwnedFd, sync::Arc};

use mesarch_proto::forwarder::{Container, InstanceName};
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
    process::{Pid, PidfdFlags, pidfd_open},
};

/// A running container of an instance.
pub(crate) struct Registration {
    pub(crate) framework: String,
    pub(crate) instance: InstanceName,
    pub(crate) ip: IpAddr,
    pub(crate) names: Vec<String>,
    first_process: Option<OwnedFd>,
}

impl Registration {
    /// Returns `None` if the container has ended or has no address.
    pub(crate) fn new(container: Container) -> Option<Self> {
        let Container { framework, instance, ip, pid, names } = container;
        let first_process = match pid.and_then(Pid::from_raw).map(|pid| pidfd_open(pid, PidfdFlags::empty()))
        {
            Some(Err(Errno::SRCH)) => return None,
            opened => opened.and_then(Result::ok),
        };
        Some(Self { framework, instance: instance?, ip: ip.parse().ok()?, names, first_process })
    }

    /// Returns false if another container may have the address. An executor can be slow to notice that.
    pub(crate) fn is_running(&self) -> bool {
        self.first_process.as_ref().is_none_or(|process| {
            poll(&mut [PollFd::new(process, PollFlags::IN)], Some(&Timespec::default())) == Ok(0)
        })
    }
}

/// The registrations, by address and by framework and task id.
#[derive(Default)]
pub(crate) struct Containers {
    by_ip: HashMap<IpAddr, Arc<Registration>>,
    by_task: HashMap<(String, String), Arc<Registration>>,
}

impl Containers {
    pub(crate) fn insert(&mut self, container: Arc<Registration>) {
        self.by_ip.insert(container.ip, container.clone());
        self.by_task.insert((container.framework.clone(), container.instance.task.clone()), container);
    }

    /// Keeps a newer registration with the same address or task.
    pub(crate) fn remove(&mut self, container: &Arc<Registration>) {
        self.by_ip.retain(|_, known| !Arc::ptr_eq(known, container));
        self.by_task.retain(|_, known| !Arc::ptr_eq(known, container));
    }

    pub(crate) fn at(&self, ip: IpAddr) -> Option<Arc<Registration>> {
        self.by_ip.get(&ip).filter(|container| container.is_running()).cloned()
    }

    pub(crate) fn of_task(&self, framework: &str, task: &str) -> Option<Arc<Registration>> {
        let found = self.by_task.get(&(framework.to_owned(), task.to_owned()));
        found.filter(|container| container.is_running()).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_registration_ends_with_its_process() {
        let mut process = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let container = Container {
            instance: Some(InstanceName::default()),
            ip: "172.17.0.2".into(),
            pid: Some(process.id().cast_signed()),
            ..Container::default()
        };
        let mut containers = Containers::default();
        containers.insert(Arc::new(Registration::new(container.clone()).unwrap()));
        let found =
            || [containers.at([172, 17, 0, 2].into()).is_some(), containers.of_task("", "").is_some()];
        assert_eq!(found(), [true; 2]);
        process.kill().unwrap();
        process.wait().unwrap();
        assert_eq!(found(), [false; 2]);
        assert!(Registration::new(container).is_none());
    }
}

//! The containers on this agent, as their executors have registered them.

use std::{
    collections::HashMap,
    fs::File,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    io,
    net::{IpAddr, Ipv4Addr},
    os::fd::OwnedFd,
    sync::Arc,
};

use mesarch_proto::forwarder::{Container, Destination, InstanceName};
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
    process::{Pid, PidfdFlags, pidfd_open},
};
use tokio::sync::watch;

use crate::{machine::Network, redirect::DESTINATIONS_MAX};

/// Start of the reserved range 240.0.0.0/5, whose addresses stand for clients with IPv6.
const IPV6_CLIENTS: u32 = 240 << 24;
/// Length of a list of destinations from which it takes no further slots. The rest stays for the names of
/// services.
const SLOTS_BELOW: usize = 768;

/// A running container of an instance.
pub(crate) struct Registration {
    pub(crate) framework: String,
    pub(crate) instance: InstanceName,
    pub(crate) ip: Ipv4Addr,
    /// The meanings of the addresses that the container has got, by position. Its executor keeps a copy.
    pub(crate) destinations: watch::Sender<Vec<Destination>>,
    pub(crate) is_caller: bool,
    /// The nameservers for outside names. Empty for those of the machine.
    pub(crate) nameservers: Vec<IpAddr>,
    pub(crate) search_domains: Vec<String>,
    /// The network of its bridge.
    network: Option<Network>,
    first_process: Option<OwnedFd>,
    pid: Option<i32>,
}

impl Registration {
    /// Returns `None` if the container has ended or has no address.
    pub(crate) fn new(container: Container, routes: &[Network]) -> Option<Self> {
        let Container { framework, instance, ip, pid, destinations, is_caller, nameservers, search_domains } =
            container;
        let first_process = match pid.and_then(Pid::from_raw).map(|pid| pidfd_open(pid, PidfdFlags::empty()))
        {
            Some(Err(Errno::SRCH)) => return None,
            opened => opened.and_then(Result::ok),
        };
        let ip: Ipv4Addr = ip.parse().ok()?;
        let network =
            routes.iter().copied().filter(|route| route.contains(ip)).max_by_key(|route| route.mask);
        let destinations = watch::Sender::new(destinations);
        Some(Self {
            framework,
            instance: instance?,
            ip,
            destinations,
            is_caller,
            nameservers: nameservers.iter().filter_map(|address| address.parse().ok()).collect(),
            search_domains,
            network,
            first_process,
            pid,
        })
    }

    /// Returns the position of a destination, and adds it if it is new. Returns `None` if the list is full.
    pub(crate) fn position_of(&self, destination: &Destination) -> Option<usize> {
        let length_max = if destination.slot == 0 { DESTINATIONS_MAX } else { SLOTS_BELOW };
        let mut position = None;
        self.destinations.send_if_modified(|known| {
            position = known.iter().position(|other| other == destination);
            let is_added = position.is_none() && known.len() < length_max;
            if is_added {
                position = Some(known.len());
                known.push(destination.clone());
            }
            is_added
        });
        position
    }

    /// Returns the address that the container sees for a client. `None` stands for that of its gateway,
    /// because the container would not send replies to its loopback or its own network through the gateway.
    pub(crate) fn source_for(&self, client: IpAddr) -> Option<Ipv4Addr> {
        match client.to_canonical() {
            client if client.is_loopback() => None,
            IpAddr::V4(client) if self.network.is_some_and(|network| network.contains(client)) => None,
            IpAddr::V4(client) => Some(client),
            // The container has no IPv6, and the gateway's address would pass for that of a private client.
            IpAddr::V6(client) => {
                let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(client.to_bits() >> 64);
                Some(Ipv4Addr::from_bits(IPV6_CLIENTS | (hash as u32 >> 5)))
            }
        }
    }

    /// Opens the network namespace of the container.
    pub(crate) fn network_namespace(&self) -> io::Result<File> {
        let pid =
            self.pid.ok_or_else(|| io::Error::other("the agent does not see the container's process"))?;
        let namespace = File::open(format!("/proc/{pid}/ns/net"))?;

        // After the end of the container, another process may have its pid.
        if self.is_running() { Ok(namespace) } else { Err(io::Error::other("the container has ended")) }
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
        self.by_ip.insert(container.ip.into(), container.clone());
        self.by_task.insert((container.framework.clone(), container.instance.task.clone()), container);
    }

    /// Keeps a newer registration with the same address or task.
    pub(crate) fn remove(&mut self, container: &Arc<Registration>) {
        self.by_ip.retain(|_, known| !Arc::ptr_eq(known, container));
        self.by_task.retain(|_, known| !Arc::ptr_eq(known, container));
    }

    /// Returns true if a container has the forwarder as its nameserver.
    pub(crate) fn has_service_dns_user(&self) -> bool {
        self.by_ip.values().any(|container| container.is_caller)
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
        containers.insert(Arc::new(Registration::new(container.clone(), &[]).unwrap()));
        let found =
            || [containers.at([172, 17, 0, 2].into()).is_some(), containers.of_task("", "").is_some()];
        assert_eq!(found(), [true; 2]);
        process.kill().unwrap();
        process.wait().unwrap();
        assert_eq!(found(), [false; 2]);
        assert!(Registration::new(container, &[]).is_none());
    }

    #[test]
    fn a_destination_keeps_its_position_and_slots_leave_room_for_names() {
        let destination = |slot: u32, name: &str| Destination { slot, name: name.into() };
        let container = Container {
            instance: Some(InstanceName::default()),
            ip: "172.18.0.2".into(),
            destinations: vec![destination(0, "web"), destination(0, "db")],
            ..Container::default()
        };
        let container = Registration::new(container, &[]).unwrap();
        let slots = (1..1000).filter_map(|slot| container.position_of(&destination(slot, "shop/web")));
        assert!(slots.eq(2..SLOTS_BELOW));
        let names =
            (0..1000).filter_map(|name: u32| container.position_of(&destination(0, &name.to_string())));
        assert!(names.eq(SLOTS_BELOW..DESTINATIONS_MAX));
        assert_eq!(container.position_of(&destination(0, "db")), Some(1));
    }

    #[test]
    fn only_clients_on_the_agent_get_the_address_of_the_gateway() {
        let container = Container {
            instance: Some(InstanceName::default()),
            ip: "172.18.0.2".into(),
            ..Container::default()
        };
        let routes = [0, u32::MAX << 16].map(|mask| Network { address: Ipv4Addr::new(172, 18, 0, 0), mask });
        let container = Registration::new(container, &routes).unwrap();
        let source = |client: &str| container.source_for(client.parse().unwrap());
        assert_eq!(["127.0.0.1", "::1", "172.18.0.9"].map(source), [None; 3]);
        assert_eq!(
            ["203.0.113.7", "::ffff:203.0.113.7"].map(source),
            [Some(Ipv4Addr::new(203, 0, 113, 7)); 2]
        );
        for network in 1..20 {
            let first_byte = source(&format!("2001:db8:{network}::1")).unwrap().octets()[0];
            assert!((240..248).contains(&first_byte), "{first_byte}");
        }
        assert_ne!(source("2001:db8::1"), source("2001:db8:1::1"));
    }
}

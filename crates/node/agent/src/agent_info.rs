//! The agent's description for the masters, and the detection of the machine's resources.

use std::{
    net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket},
    path::Path,
};

use bytes::Bytes;
use mesarch_containers::{gpu_count, mount_table};
use mesarch_forwarder::machine::own_ip;
use mesarch_mesos_api::convert::{ResourceForm, attributes_to_v1, resources_to_v1};
use mesarch_proto::mesos::v1::{
    self,
    domain_info::fault_domain::{RegionInfo, ZoneInfo},
};
use mesarch_types::{AgentCapability, FaultDomain, Resources, address::Address};
use prost::Message;

use crate::{
    options::{InvalidOptions, Options, parse_advertised},
    resource_flag,
    work_dir::volumes::refusal_of_mount,
};

const MB: u64 = 1024 * 1024;
/// Memory and disk space reserved for the operating system, in MB. Machines with less than twice as much keep
/// half.
const MEM_KEPT_MB: u64 = 1024;
const DISK_KEPT_MB: u64 = 5 * 1024;
/// Fallback values of Mesos if the machine's memory or disk size is unknown.
const MEM_UNKNOWN_MB: u64 = 1024;
const DISK_UNKNOWN_MB: u64 = 10 * 1024;
const PORTS: &str = "[31000-32000]";

/// `mesos.v1.AgentInfo` without the id, and the agent's address.
#[derive(Clone, Debug)]
pub(crate) struct AgentIdentity {
    pub(crate) info: v1::AgentInfo,
    /// The canonical encoding of `info`.
    pub(crate) bytes: Bytes,
    /// Address of the agent's API.
    pub(crate) address: SocketAddr,
    /// The machine's own address, for internal ports. It differs from `address` behind NAT.
    pub(crate) cluster_ip: IpAddr,
    /// Port of the forwarder, at the same host.
    pub(crate) forwarder_port: u16,
    /// True if this machine had the IP address of `address` at the start. It does not behind NAT.
    pub(crate) was_local: bool,
    /// Capabilities of this agent, in addition to running tasks.
    pub(crate) capabilities: Vec<AgentCapability>,
}

impl AgentIdentity {
    /// Describes an agent that listens on `listening`. Blocking: an advertised host name is resolved with
    /// DNS.
    pub(crate) fn new(options: &Options, listening: SocketAddr) -> Result<Self, InvalidOptions> {
        let (name, address) = found_at(options, listening)?;
        let resources = resources(options)?;
        let attributes = options.parse_attributes()?;
        let info = v1::AgentInfo {
            hostname: options.hostname.clone().unwrap_or(name),
            port: Some(i32::from(address.port())),
            resources: resources_to_v1(&resources, ResourceForm::New),
            attributes: attributes_to_v1(&attributes),
            domain: options.domain.as_ref().map(domain_to_v1),
            ..Default::default()
        };
        let bytes = info.encode_to_vec().into();
        let capabilities = vec![
            AgentCapability::MultiRole,
            AgentCapability::HierarchicalRole,
            AgentCapability::ReservationRefinement,
            AgentCapability::ResourceProvider,
            AgentCapability::ResizeVolume,
            AgentCapability::AgentOperationFeedback,
            AgentCapability::AgentDraining,
        ];
        Ok(Self {
            info,
            bytes,
            address,
            cluster_ip: own_ip(options.listen.ip(), address.ip()),
            forwarder_port: options.forwarder_port,
            was_local: is_local(address.ip()),
            capabilities,
        })
    }

    /// The advertised IP address, unless the machine has lost it since the start. Only the host name leads to
    /// the agent then.
    pub(crate) fn present_ip(&self) -> Option<IpAddr> {
        Some(self.address.ip()).filter(|ip| !self.was_local || is_local(*ip))
    }

    /// The agent's libprocess id, which Mesos tools expect: `slave(1)@ip:port`.
    pub(crate) fn pid(&self) -> String {
        format!("slave(1)@{}", self.address)
    }
}

/// Returns true if this machine has the address.
pub(crate) fn is_local(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_ok()
}

/// The advertised host name and address of the API.
fn found_at(options: &Options, listening: SocketAddr) -> Result<(String, SocketAddr), InvalidOptions> {
    let Some(text) = &options.advertise else {
        return Ok((listening.ip().to_string(), listening));
    };
    let Address { host, port } = parse_advertised(text)?;
    let refused = |why: String| InvalidOptions::Advertise { text: text.clone(), why };
    let looked_up = (host.as_str(), port.unwrap_or(listening.port())).to_socket_addrs();
    let mut found = looked_up.map_err(|error| refused(format!("cannot be resolved: {error}")))?;
    // A host name may have several addresses. Use one of the same IP version as the listening address.
    let fits = |address: &SocketAddr| address.is_ipv4() == listening.is_ipv4();
    let address = found.find(fits).ok_or_else(|| {
        refused("has no address of the same IP version as the listening address".to_owned())
    })?;
    Ok((host, address))
}

/// The configured resources. Those that the operator does not name are detected.
fn resources(options: &Options) -> Result<Resources, InvalidOptions> {
    let given = options.parse_resources()?;
    let mounts = mount_table::read().unwrap_or_default();
    let work_dir = std::path::absolute(&options.work_dir).unwrap_or_else(|_| options.work_dir.clone());
    if let Some(reason) = given.iter().find_map(|disk| refusal_of_mount(&work_dir, disk, &given, &mounts)) {
        return Err(InvalidOptions::Resources(reason));
    }
    let named = |name: &str| resource_flag::names(options.resources.as_deref().unwrap_or_default(), name);
    if gpu_count(&resources_to_v1(&given, ResourceForm::New)).fract() > 0.0 {
        return Err(InvalidOptions::Resources("gpus must be a whole number".to_owned()));
    }
    let found = detect(&options.work_dir).into_iter().filter(|(name, _)| !named(name));
    let found: Vec<_> = found.map(|(name, amount)| format!("{name}:{amount}")).collect();
    let found = options.parse_in_default_role(&found.join(";"))?;
    given.checked_add(&found).ok_or_else(|| InvalidOptions::Resources("the amounts are too large".to_owned()))
}

fn domain_to_v1(domain: &FaultDomain) -> v1::DomainInfo {
    let region = RegionInfo { name: domain.region.to_string() };
    let zone = ZoneInfo { name: domain.zone.to_string() };
    v1::DomainInfo { fault_domain: Some(v1::domain_info::FaultDomain { region, zone }) }
}

/// The names and amounts of the machine's resources.
fn detect(work_dir: &Path) -> [(&'static str, String); 4] {
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
    let memory = rustix::system::sysinfo();
    let memory = (memory.totalram as u64).saturating_mul(u64::from(memory.mem_unit)) / MB;
    let disk =
        rustix::fs::statvfs(work_dir).map_or(0, |disk| disk.f_blocks.saturating_mul(disk.f_frsize) / MB);
    [
        ("cpus", cores.to_string()),
        ("mem", left(memory, MEM_KEPT_MB, MEM_UNKNOWN_MB).to_string()),
        ("disk", left(disk, DISK_KEPT_MB, DISK_UNKNOWN_MB).to_string()),
        ("ports", PORTS.to_owned()),
    ]
}

/// The part of `total` that can be offered: all but `kept`, or half on small machines.
fn left(total: u64, kept: u64, unknown: u64) -> u64 {
    match total {
        0 => unknown,
        total if total >= 2 * kept => total - kept,
        total => total / 2,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_of_the_memory_and_disk_is_not_offered() {
        let check = |total, expect| assert_eq!(left(total, 1024, 777), expect);
        check(0, 777);
        check(1000, 500);
        check(2048, 1024);
        check(8192, 7168);
    }

    #[test]
    fn configured_resources_replace_detected_ones() {
        let options = Options {
            resources: Some("cpus(eng):4;gpus:2".to_owned()),
            work_dir: std::env::temp_dir(),
            ..Options::default()
        };
        let found = resources(&options).unwrap();
        let names: Vec<_> = found.iter().map(|resource| resource.name.to_string()).collect();
        assert_eq!(names.iter().filter(|name| *name == "cpus").count(), 1);
        for name in ["gpus", "mem", "disk", "ports"] {
            assert!(names.iter().any(|found| found == name), "{name} in {names:?}");
        }
    }

    #[test]
    fn empty_amounts_are_not_detected_and_detected_resources_get_the_default_role() {
        let json = r#"[{"name":"disk","type":"SCALAR","scalar":{"value":0}},{"name":"ports","type":"RANGES","ranges":{}}]"#;
        for text in ["disk(ops):0; ports:[]", json] {
            let options =
                Options { resources: Some(text.into()), default_role: "eng".into(), ..Options::default() };
            let found = resources(&options).unwrap();
            assert_eq!(found.iter().map(|resource| &*resource.name).collect::<Vec<_>>(), ["cpus", "mem"]);
            assert!(found.iter().all(|resource| resource.reserved_role() == Some(&"eng".into())), "{found}");
        }
    }

    #[test]
    fn the_advertised_address_is_used() {
        let listening = "0.0.0.0:5051".parse().unwrap();
        let identity = |advertise: &str| {
            let options = Options {
                advertise: Some(advertise.to_owned()),
                work_dir: std::env::temp_dir(),
                ..Options::default()
            };
            AgentIdentity::new(&options, listening)
        };
        let found = identity("127.0.0.1").unwrap();
        assert_eq!(found.pid(), "slave(1)@127.0.0.1:5051");
        assert_eq!((found.info.hostname.as_str(), found.info.port), ("127.0.0.1", Some(5051)));
        let found = identity("localhost:6000").unwrap();
        assert_eq!(found.address, "127.0.0.1:6000".parse().unwrap());
        assert_eq!((found.info.hostname.as_str(), found.info.port), ("localhost", Some(6000)));
        assert!(identity("no-such-host.invalid").unwrap_err().to_string().starts_with("advertise"));
    }

    #[test]
    fn the_agent_info_contains_the_fault_domain() {
        let identity = |domain: Option<&str>| {
            let options = Options {
                domain: domain.map(|text| text.parse().unwrap()),
                work_dir: std::env::temp_dir(),
                ..Options::default()
            };
            AgentIdentity::new(&options, options.listen).unwrap().info.domain
        };
        assert_eq!(identity(None), None);
        let domain = identity(Some("eu/hall-2")).unwrap().fault_domain.unwrap();
        assert_eq!((domain.region.name.as_str(), domain.zone.name.as_str()), ("eu", "hall-2"));
    }

    #[test]
    fn errors_of_resources_name_the_option() {
        for text in ["cpus:", "gpus:0.5"] {
            let options = Options { resources: Some(text.to_owned()), ..Options::default() };
            assert!(resources(&options).unwrap_err().to_string().starts_with("resources: "), "{text}");
        }
    }

    #[test]
    fn an_address_that_the_machine_has_lost_is_not_reported() {
        let options = Options { work_dir: std::env::temp_dir(), ..Options::default() };
        let [own, other] = ["127.0.0.1:5051", "192.0.2.1:5051"]
            .map(|address| AgentIdentity::new(&options, address.parse().unwrap()).unwrap());
        assert!(own.was_local && own.present_ip().is_some() && other.present_ip().is_some());
        assert_eq!(AgentIdentity { was_local: true, ..other }.present_ip(), None);
    }
}

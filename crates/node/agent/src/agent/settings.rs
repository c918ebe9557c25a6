//! Derives the settings of the agent's parts from its options.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    path::{Path, PathBuf},
    time::Duration,
};

use mesarch_agent_core::Config;
use mesarch_containers::{
    Settings,
    downloads::{self, DownloadSettings},
};
use mesarch_mesos_api::{convert::resources_from_v1, gang, ports::AgentAddresses};
use mesarch_security::SecurityMode;
use mesarch_types::Millis;

use crate::{
    agent_info::AgentIdentity,
    executors::{
        environment::ExecutorEnvDefaults, executor_tokens::ExecutorTokens, program::ExecutorProgram,
        sandbox_cleanup::CleanupSettings,
    },
    link::launch_validation::LaunchValidator,
    model::secrets::TaskSecrets,
    options::Options,
};

pub(super) fn agent_core(options: &Options, identity: &AgentIdentity) -> Config {
    Config {
        total: resources_from_v1(&identity.info.resources).unwrap_or_default(),
        registration_timeout: Millis(options.executor_registration_timeout_ms),
        repeat_first: Millis(options.update_repeat_ms),
        is_gang_rank: gang::is_rank,
        ..Config::default()
    }
}

fn addresses(options: &Options, identity: &AgentIdentity) -> AgentAddresses {
    let default = match options.listen.ip() {
        // A cluster on one machine, such as `mesarch dev`, stays there.
        ip if ip.is_loopback() => ip,
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    AgentAddresses { cluster: identity.cluster_ip, publish: options.publish_address.unwrap_or(default) }
}

pub(super) fn containers(
    options: &Options,
    program: &ExecutorProgram,
    identity: &AgentIdentity,
    open_files: Option<u64>,
) -> Settings {
    Settings {
        addresses: addresses(options, identity),
        has_own_networks: !options.no_packet_rules,
        work_dir: options.work_dir.clone(),
        program: vec![program.path.clone()],
        // Executors have another current directory.
        docker_socket: absolute(&options.docker_socket),
        docker_config: options.docker_config.as_deref().map(absolute),
        helper_variables: ["PATH", "HOME"]
            .into_iter()
            .filter_map(|name| Some((name.to_owned(), std::env::var(name).ok()?)))
            .collect(),
        docker_registry: options.docker_registry.clone(),
        shared_paths: options.shared_paths.clone(),
        fetch_cache_bytes_max: options.fetch_cache_mb.saturating_mul(1 << 20),
        downloads: DownloadSettings {
            stall_timeout: Duration::from_millis(options.fetcher_stall_timeout_ms),
            insecure_registries: options.insecure_registries.clone(),
            variables: downloads::variables(|name| std::env::var(name).ok()),
        },
        output_bytes_max: options.output_bytes_max,
        open_files,
    }
}

/// Returns true if it is a problem that the agent keeps no packet rules. Without root or security, it
/// isolates no team anyway.
pub(super) fn expects_packet_rules(options: &Options) -> bool {
    !options.no_packet_rules && options.security != SecurityMode::Off && rustix::process::geteuid().is_root()
}

pub(super) fn forwarder(
    options: &Options,
    identity: &AgentIdentity,
    nonce: [u8; 16],
    addresses: AgentAddresses,
    has_packet_rules: bool,
) -> mesarch_proto::forwarder::Settings {
    let security_dir = options.work_dir.join(crate::SECURITY_FOLDER).to_string_lossy().into_owned();
    let ports = identity.info.resources.iter().filter(|resource| resource.name == "ports");
    let ranges = ports.flat_map(|resource| &resource.ranges).flat_map(|ranges| &ranges.range);
    let number = |port: u64| u32::try_from(port).unwrap_or(u32::MAX);
    // Copies of a work directory have one nonce, and agents in containers have one path.
    let owner = mesarch_security::sha256(&[&nonce, security_dir.as_bytes()].concat());
    mesarch_proto::forwarder::Settings {
        ip: options.listen.ip().to_string(),
        cluster_ip: addresses.cluster.to_string(),
        publish_ip: addresses.publish.to_string(),
        has_packet_rules,
        name_network: options.name_network.to_string(),
        port: options.forwarder_port.into(),
        security_dir: if options.security == SecurityMode::Off { String::new() } else { security_dir },
        requires_tls: options.security == SecurityMode::Required,
        owner: u64::from_le_bytes(std::array::from_fn(|index| owner[index])),
        recovery_timeout_ms: options.recovery_timeout_ms,
        offered_ports: ranges.map(|range| (number(range.begin), number(range.end))).collect(),
    }
}

pub(super) fn cleanup(options: &Options) -> CleanupSettings {
    CleanupSettings {
        delay: Duration::from_millis(options.gc_delay_ms),
        headroom: options.gc_disk_headroom,
        interval: Duration::from_millis(options.disk_watch_interval_ms),
    }
}

pub(super) fn launch_validator(options: &Options, program: &Path, secrets: TaskSecrets) -> LaunchValidator {
    let shutdown_grace = Millis(options.executor_shutdown_grace_ms);
    let program = program.display().to_string();
    let work_dir = options.work_dir.clone();
    LaunchValidator { shutdown_grace, program, work_dir, secrets, conditions: Default::default() }
}

pub(super) fn executor_defaults(
    options: &Options,
    identity: &AgentIdentity,
    tokens: ExecutorTokens,
) -> ExecutorEnvDefaults {
    ExecutorEnvDefaults {
        address: identity.address,
        pid: identity.pid(),
        recovery_timeout: Millis(options.recovery_timeout_ms),
        backoff_max: Millis(options.executor_reregistration_timeout_ms),
        tokens,
        native_executors: options.native_executors,
    }
}

/// Makes a path independent of the current directory. Only an empty path stays as it is.
fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

//! Settings of a master and their validation.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
    path::PathBuf,
};

use clap::Parser;
use mesarch_allocator::UnknownPolicy;
use mesarch_client::master_discovery::{MasterAddress, parse_members};
use mesarch_consensus::{Compaction, Timing};
use mesarch_http_server::node_api::mesos_flags;
use mesarch_http_server::{InvalidPort, PortOptions, TUNING};
use mesarch_leader_core::Config;
use mesarch_mesos_api::MasterIdentity;
use mesarch_security::{JoinToken, MachineRole, SecurityMode};
use mesarch_state::{FEATURE_LEVEL_MAX, FEATURE_LEVEL_MIN, FEATURE_LEVELS, POLICY_DEFAULT};
use mesarch_types::{
    FaultDomain, Millis, Quantities, ResourceTextError,
    address::{Address, is_host_port, parse_listen},
    duration::{UnitStyle, format_exact, parse_ms},
};

/// Valid range of [`Options::snapshot_entries`]. With fewer entries, the master would write snapshots all the
/// time. More entries would not fit into memory.
pub const SNAPSHOT_ENTRIES: RangeInclusive<u64> = 10..=1_000_000;

/// Valid range of [`Options::state_digest_interval_ms`].
pub const STATE_DIGEST_INTERVAL_MS: RangeInclusive<u64> = 100..=86_400_000;
/// Default interval between state digests, in ms. In a large cluster, a digest takes about a third of a
/// second of CPU time, which is then about half a percent of one core.
const STATE_DIGEST_INTERVAL_MS_DEFAULT: u64 = 60_000;

/// Default port for agents, frameworks and operators.
pub const CLIENT_PORT: u16 = 5050;
/// Default port for other masters.
pub const RAFT_PORT: u16 = 5052;
const ZOOKEEPER_PATH_BYTES_MAX: usize = 256;
const TIMES: &str = "Times, such as 500ms, 5secs or 10mins";

/// Settings of a master, and their flags. [`Master::start`](crate::Master::start) validates them.
#[derive(Clone, Debug, PartialEq, Parser)]
pub struct Options {
    /// Number of this master, unique in the cluster; never reuse it with another disk
    /// [default: the one in the data directory; --join assigns one, and any other new master has 1]
    #[arg(long, value_name = "N")]
    pub node_id: Option<u64>,
    /// Address to listen on, for agents, frameworks and operators [default: that of the last start; at first
    /// port 5050 on the route to the masters of --join, or on the default route; 127.0.0.1 if insecure]
    #[arg(long, value_parser = parse_listen::<CLIENT_PORT>, value_name = "IP:PORT")]
    pub listen: Option<SocketAddr>,
    /// Address to listen on, for other masters [default: port 5052 at the address of --listen; without
    /// --listen, that of the last start]
    #[arg(long, value_parser = parse_listen::<RAFT_PORT>, value_name = "IP:PORT")]
    pub raft_listen: Option<SocketAddr>,
    /// Address to answer DNS queries for the instances of stacks on, with UDP and TCP. Whoever reaches it
    /// sees the addresses of all teams [default: off]
    #[arg(long, value_parser = parse_listen::<53>, value_name = "IP:PORT")]
    pub dns_listen: Option<SocketAddr>,
    /// Address to answer ZooKeeper clients on, read-only, so that frameworks find the leader with zk://.
    /// Whoever reaches it sees the leader's address [default: off]
    #[arg(long, value_parser = parse_listen::<2181>, value_name = "IP:PORT")]
    pub zookeeper_listen: Option<SocketAddr>,
    /// Path in the zk:// address of frameworks; must be the same on all masters
    #[arg(long, default_value = "/mesos", value_name = "PATH")]
    pub zookeeper_path: String,
    /// Host name or address under which other machines reach this master
    #[arg(long, value_name = "HOST")]
    pub advertise: Option<String>,
    /// Directory for the Raft log, snapshots and this master's identity
    #[arg(long, alias = "work-dir", default_value = "/var/lib/mesarch/master", value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Name of the cluster, for display
    #[arg(long, default_value = "", value_name = "NAME")]
    pub cluster: String,
    /// Color of the top bar of the web UI, such as '#7a1f2b', to tell clusters apart; must be dark enough for
    /// white text
    #[arg(long, value_name = "COLOR")]
    pub ui_color: Option<crate::BarColor>,
    /// The first members, as number=host:raftport/clientport separated by commas; the same on all of them,
    /// and ignored once this master belongs to a cluster. Several first members need --insecure or
    /// --accept-insecure
    #[arg(long, default_value = "", value_name = "LIST", value_parser = parse_members)]
    pub initial_masters: BTreeMap<u64, MasterAddress>,
    /// New addresses of members, in the form of --initial-masters, if a majority has moved; the same on all
    /// masters. Ignored once the cluster has committed them. Otherwise use `mesarch members update`
    #[arg(long, default_value = "", value_name = "LIST", value_parser = parse_members)]
    pub moved_masters: BTreeMap<u64, MasterAddress>,
    /// Create a cluster of this master alone, unless it already belongs to a cluster or --initial-masters is
    /// given
    #[arg(long)]
    pub bootstrap: bool,
    /// Time to listen for other masters before a cluster is created; if one connects, the start fails,
    /// because this master has probably lost its disk
    #[arg(long = "bootstrap-wait", default_value = "3secs", value_name = "TIME", value_parser = parse_ms)]
    pub bootstrap_wait_ms: u64,
    /// Maximum number of agents that are marked unreachable per second
    #[arg(long, default_value_t = Config::default().agent_removals_per_second_max, value_name = "N")]
    pub agent_removals_per_second_max: u32,
    /// Mark no agent unreachable while more than this percentage of all agents is disconnected, because the
    /// masters' own network may have failed; 100 disables this limit
    #[arg(long, default_value_t = Config::default().agent_removal_limit_percent, value_name = "PERCENT")]
    pub agent_removal_limit_percent: u32,
    /// Maximum number of offers per second, for regular and for preemptible roles each
    #[arg(long, default_value_t = Config::default().offers_per_second_max, value_name = "N")]
    pub offers_per_second_max: u32,
    /// Minimum time for frameworks to subscribe again after a change of leader, before any of them expires
    #[arg(long = "framework-reregister-timeout", default_value = format_exact(Config::default().framework_reregister_timeout.0, UnitStyle::Mesos), value_name = "TIME", value_parser = parse_ms, help_heading = TIMES)]
    pub framework_reregister_timeout_ms: u64,
    /// Time for a disconnected agent to return before it is marked unreachable; continues when the leader
    /// changes
    #[arg(long = "agent-reregister-timeout", default_value = format_exact(Config::default().agent_reregister_timeout.0, UnitStyle::Mesos), value_name = "TIME", value_parser = parse_ms, help_heading = TIMES)]
    pub agent_reregister_timeout_ms: u64,
    /// Time for an agent to answer a ping
    #[arg(long = "agent-ping-timeout", default_value = format_exact(Config::default().ping_timeout.0, UnitStyle::Mesos), value_name = "TIME", value_parser = parse_ms, help_heading = TIMES)]
    pub agent_ping_timeout_ms: u64,
    /// Number of consecutive ping timeouts after which an agent is marked unreachable
    #[arg(long, default_value_t = Config::default().max_ping_timeouts, value_name = "N", help_heading = TIMES)]
    pub max_agent_ping_timeouts: u32,
    /// Time before declined resources are offered again
    #[arg(long = "allocation-interval", default_value = format_exact(Config::default().allocation_interval.0, UnitStyle::Mesos), value_name = "TIME", value_parser = parse_ms, help_heading = TIMES)]
    pub allocation_interval_ms: u64,
    /// Time after which an unanswered offer is rescinded if another framework could get its resources; 0s for
    /// never
    #[arg(long = "offer-timeout", default_value = "10secs", value_name = "TIME", value_parser = parse_ms, help_heading = TIMES)]
    pub offer_timeout_ms: u64,
    /// Allocation policy of a new cluster: drf, priority or random; `mesarch policy set` changes it later
    #[arg(long, default_value = POLICY_DEFAULT, value_parser = mesos_flags::allocator, value_name = "NAME", help_heading = "Allocation")]
    pub allocator: String,
    /// Minimum resources of an offer, as alternatives of which one must be met; frameworks can override it;
    /// empty for no minimum
    #[arg(long, default_value = "cpus:0.01|mem:32", value_name = "AMOUNTS|…", help_heading = "Allocation")]
    pub min_allocatable_resources: String,
    /// Resource names to exclude from the calculation of fair shares, separated by commas
    #[arg(long, value_delimiter = ',', value_name = "NAMES", help_heading = "Allocation")]
    pub fair_sharing_excluded_resource_names: Vec<String>,
    /// Offer agents with GPUs only to frameworks with the capability GPU_RESOURCES
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true", value_name = "BOOL", help_heading = "Allocation")]
    pub filter_gpu_resources: bool,
    /// Region and zone of this master; agents in other regions are offered only to region-aware frameworks
    #[arg(long, value_parser = mesos_flags::domain, value_name = "REGION/ZONE", help_heading = "Allocation")]
    pub domain: Option<FaultDomain>,
    /// Wait for the election timeout even if the leader's machine refuses connections, which normally proves
    /// that its process has ended
    #[arg(long, help_heading = TUNING)]
    pub no_crash_detector: bool,
    /// Interval between the heartbeats of a master
    #[arg(long = "heartbeat", default_value = format_exact(Timing::default().heartbeat.as_millis() as u64, UnitStyle::Mesos), value_name = "TIME", value_parser = parse_ms, help_heading = TUNING)]
    pub heartbeat_ms: u64,
    /// Minimum delay of an election after the leader counts as silent. Slow networks and disks extend all
    /// timeouts of elections by themselves. Until a master has known a leader, it uses the default
    #[arg(long = "election-min", default_value = format_exact(Timing::default().election_min.as_millis() as u64, UnitStyle::Mesos), value_name = "TIME", value_parser = parse_ms, help_heading = TUNING)]
    pub election_min_ms: u64,
    /// Time without a heartbeat after which the leader counts as silent, and this master accepts candidates;
    /// also the maximum delay of an election after that
    #[arg(long = "election-max", default_value = format_exact(Timing::default().election_max.as_millis() as u64, UnitStyle::Mesos), value_name = "TIME", value_parser = parse_ms, help_heading = TUNING)]
    pub election_max_ms: u64,
    /// Number of log entries between two snapshots, 10 to 1000000; a fifth of them is kept in the log for
    /// masters that lag slightly
    #[arg(long, default_value_t = Compaction::default().snapshot_entries, value_name = "N", help_heading = TUNING)]
    pub snapshot_entries: u64,
    /// Interval at which masters compare their states, 100ms to 1days; must be the same on all masters
    #[arg(long = "state-digest-interval", default_value = format_exact(STATE_DIGEST_INTERVAL_MS_DEFAULT, UnitStyle::Mesos), value_name = "TIME", value_parser = parse_ms, help_heading = TUNING)]
    pub state_digest_interval_ms: u64,
    /// Highest feature level that the cluster may reach; a lower level keeps a downgrade to an older version
    /// possible
    #[arg(long, default_value_t = FEATURE_LEVEL_MAX, value_name = "N")]
    pub feature_level_max: u32,
    /// Accept schedulers that use Mesos' native driver, such as Spark and Marathon. They find the leader with
    /// --zookeeper-listen
    #[arg(long, help_heading = "Native frameworks")]
    pub native_schedulers: bool,
    /// Networks in which a native driver may listen although it connects from another address, separated by
    /// commas. Any client can make this master send requests to them
    #[arg(long, value_delimiter = ',', value_name = "IP/PREFIX", help_heading = "Native frameworks")]
    pub native_scheduler_networks: Vec<ipnet::IpNet>,
    /// Limits of the client port.
    #[command(flatten)]
    pub port: PortOptions,
    /// File with the key that encrypts the CA and secrets; the same on all masters, and needed for a restore
    /// [default: security/cluster.key in the data directory]
    #[arg(long, value_name = "FILE", help_heading = "Security")]
    pub cluster_key: Option<PathBuf>,
    /// Treatment of clients, agents and masters without TLS and credentials.
    #[arg(skip = SecurityMode::Required)]
    pub security: SecurityMode,
    /// Token with which a new master joins a running cluster. Ignored once it has joined.
    #[arg(skip)]
    pub join: Option<JoinToken>,
}

impl Default for Options {
    fn default() -> Self {
        Self::parse_from([""])
    }
}

/// Reason why the settings are invalid. The message contains the name of the setting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text says it")]
pub enum OptionsError {
    #[error("node_id must be above zero")]
    NodeId,
    #[error("join: {0}")]
    Join(&'static str),
    #[error(
        "{setting} is the unspecified address {address}: set advertise to the name or address that other machines use"
    )]
    Unspecified { setting: &'static str, address: IpAddr },
    #[error(
        "dns_listen must be one address of this machine: clients drop an answer that comes from another one"
    )]
    DnsListen,
    #[error(
        "zookeeper_path must be an absolute path such as /mesos, without a slash at its end, and at most \
         {ZOOKEEPER_PATH_BYTES_MAX} bytes long"
    )]
    ZooKeeperPath,
    #[error("advertise must be a host name or an address, without port, scheme or path")]
    Advertise,
    #[error(
        "heartbeat_ms, election_min_ms and election_max_ms must be above zero and increase in this order"
    )]
    Elections,
    #[error("snapshot_entries must be from {} to {}", SNAPSHOT_ENTRIES.start(), SNAPSHOT_ENTRIES.end())]
    SnapshotEntries,
    #[error(
        "state_digest_interval_ms must be from {} to {} ms",
        STATE_DIGEST_INTERVAL_MS.start(),
        STATE_DIGEST_INTERVAL_MS.end()
    )]
    StateDigestInterval,
    #[error("feature_level_max must be from {FEATURE_LEVEL_MIN} to {}", FEATURE_LEVELS.end())]
    FeatureLevelMax,
    #[error("initial_masters: node {node}: {address:?} is not host:port")]
    InitialMasterAddress { node: u64, address: String },
    #[error("min_allocatable_resources: {text:?}: {error}")]
    MinAllocatable { text: String, error: ResourceTextError },
    #[error("allocator: {0}")]
    Allocator(UnknownPolicy),
    #[error("{0}")]
    Port(#[from] InvalidPort),
    #[error("{0}")]
    Leader(#[from] mesarch_leader_core::ConfigError),
}

impl Options {
    /// Validates everything that does not depend on the machine.
    pub fn validate(&self) -> Result<(), OptionsError> {
        if self.node_id == Some(0) {
            return Err(OptionsError::NodeId);
        }
        self.check_addresses()?;
        let rising = [0, self.heartbeat_ms, self.election_min_ms, self.election_max_ms];
        if !rising.windows(2).all(|pair| pair[0] < pair[1]) {
            return Err(OptionsError::Elections);
        }
        self.check_replication()?;
        self.check_initial_masters()?;
        self.check_security()?;
        self.port.validate()?;
        self.leader_config()?;
        Ok(())
    }

    /// Returns the node id. The start fills in a stored or assigned one.
    pub(crate) fn node_id(&self) -> u64 {
        self.node_id.unwrap_or(1)
    }

    /// Returns the listen address for clients. The start fills in a stored or derived one.
    pub(crate) fn listen(&self) -> SocketAddr {
        self.listen.unwrap_or(SocketAddr::from(([127, 0, 0, 1], CLIENT_PORT)))
    }

    /// Returns the listen address for other masters.
    pub(crate) fn raft_listen(&self) -> SocketAddr {
        self.raft_listen.unwrap_or((self.listen().ip(), RAFT_PORT).into())
    }

    fn check_security(&self) -> Result<(), OptionsError> {
        let Some(token) = &self.join else { return Ok(()) };
        Err(OptionsError::Join(match () {
            () if token.role != MachineRole::Master => {
                "this token is for agents; `mesarch join-token create master` prints one for masters"
            }
            () if self.security == SecurityMode::Off => {
                "a master with --insecure joins with `mesarch members add`"
            }
            () if self.bootstrap || !self.initial_masters.is_empty() => {
                "cannot be used with --bootstrap or --initial-masters"
            }
            () => return Ok(()),
        }))
    }

    /// Returns true if this master creates a cluster of itself alone, unless it belongs to one.
    pub(crate) fn creates_cluster_alone(&self) -> bool {
        if self.initial_masters.is_empty() {
            self.bootstrap
        } else {
            self.initial_masters.keys().eq([&self.node_id()])
        }
    }

    /// Returns true if a new master neither creates a cluster nor joins one by itself.
    pub(crate) fn waits_to_be_added(&self) -> bool {
        !self.bootstrap && self.initial_masters.is_empty() && self.join.is_none()
    }

    fn check_replication(&self) -> Result<(), OptionsError> {
        if !SNAPSHOT_ENTRIES.contains(&self.snapshot_entries) {
            return Err(OptionsError::SnapshotEntries);
        }
        if !STATE_DIGEST_INTERVAL_MS.contains(&self.state_digest_interval_ms) {
            return Err(OptionsError::StateDigestInterval);
        }
        if !FEATURE_LEVELS.contains(&self.feature_level_max) {
            return Err(OptionsError::FeatureLevelMax);
        }
        Ok(())
    }

    fn check_addresses(&self) -> Result<(), OptionsError> {
        if self.advertise.is_some() && self.advertised_host().is_none() {
            return Err(OptionsError::Advertise);
        }
        if self.dns_listen.is_some_and(|address| address.ip().is_unspecified()) {
            return Err(OptionsError::DnsListen);
        }
        if !is_zookeeper_path(&self.zookeeper_path) {
            return Err(OptionsError::ZooKeeperPath);
        }
        for (setting, address) in [("listen", self.listen().ip()), ("raft_listen", self.raft_listen().ip())] {
            if address.is_unspecified() && self.advertise.is_none() {
                return Err(OptionsError::Unspecified { setting, address });
            }
        }
        Ok(())
    }

    fn check_initial_masters(&self) -> Result<(), OptionsError> {
        let addresses =
            self.initial_masters.iter().flat_map(|(node, it)| [(node, &it.raft), (node, &it.client)]);
        match addresses.into_iter().find(|(_, address)| !is_host_port(address)) {
            Some((node, address)) => {
                Err(OptionsError::InitialMasterAddress { node: *node, address: address.clone() })
            }
            None => Ok(()),
        }
    }

    /// Returns the configuration of the leader's state machine.
    pub(crate) fn leader_config(&self) -> Result<Config, OptionsError> {
        let config = Config {
            allocation_interval: Millis(self.allocation_interval_ms),
            offers_per_second_max: self.offers_per_second_max,
            framework_reregister_timeout: Millis(self.framework_reregister_timeout_ms),
            agent_reregister_timeout: Millis(self.agent_reregister_timeout_ms),
            ping_timeout: Millis(self.agent_ping_timeout_ms),
            max_ping_timeouts: self.max_agent_ping_timeouts,
            agent_removals_per_second_max: self.agent_removals_per_second_max,
            agent_removal_limit_percent: self.agent_removal_limit_percent,
            offer_timeout: (self.offer_timeout_ms > 0).then_some(Millis(self.offer_timeout_ms)),
            min_allocatable: self.min_allocatable()?,
            excluded_names: self
                .fair_sharing_excluded_resource_names
                .iter()
                .map(|name| name.as_str().into())
                .collect(),
            filter_gpus: self.filter_gpu_resources,
            region: self.domain.as_ref().map(|domain| domain.region.clone()),
            ..Config::default()
        };
        Ok(config.validated()?)
    }

    fn min_allocatable(&self) -> Result<Vec<Quantities>, OptionsError> {
        let texts = self.min_allocatable_resources.split('|').map(str::trim).filter(|text| !text.is_empty());
        let wrong = |text: &str, error| OptionsError::MinAllocatable { text: text.to_owned(), error };
        texts.map(|text| text.parse().map_err(|error| wrong(text, error))).collect()
    }

    /// Returns the settings that correspond to a flag of Mesos, for the master with this identity.
    pub(crate) fn mesos_flags(&self, identity: &MasterIdentity) -> BTreeMap<&'static str, String> {
        let duration = |ms: u64| format_exact(ms, UnitStyle::Mesos);
        let authenticates = (self.security == SecurityMode::Required).to_string();
        let mut flags = BTreeMap::from([
            ("agent_ping_timeout", duration(self.agent_ping_timeout_ms)),
            ("agent_reregister_timeout", duration(self.agent_reregister_timeout_ms)),
            ("allocation_interval", duration(self.allocation_interval_ms)),
            ("authenticate_agents", authenticates.clone()),
            ("authenticate_frameworks", authenticates.clone()),
            ("authenticate_http_frameworks", authenticates.clone()),
            ("authenticate_http_readonly", authenticates.clone()),
            ("authenticate_http_readwrite", authenticates.clone()),
            ("filter_gpu_resources", self.filter_gpu_resources.to_string()),
            ("hostname", identity.host().to_owned()),
            ("max_agent_ping_timeouts", self.max_agent_ping_timeouts.to_string()),
            ("min_allocatable_resources", self.min_allocatable_resources.clone()),
            ("port", identity.port().to_string()),
            ("work_dir", self.data_dir.display().to_string()),
        ]);
        if self.offer_timeout_ms > 0 {
            flags.insert("offer_timeout", duration(self.offer_timeout_ms));
        }
        if !self.cluster.is_empty() {
            flags.insert("cluster", self.cluster.clone());
        }
        flags
    }

    /// Returns the time without a message after which an agent looks for another leader. It covers at least
    /// two pings.
    pub(crate) fn agent_silence_max(&self) -> Millis {
        Millis(self.agent_ping_timeout_ms.saturating_mul(u64::from(self.max_agent_ping_timeouts.max(2))))
    }

    /// Returns the address as `host:port` that other machines use for the socket bound to `bound`.
    pub(crate) fn advertised(&self, bound: SocketAddr) -> String {
        self.advertised_host().map_or_else(|| bound.to_string(), |host| host.with_port_or(bound.port()))
    }

    /// Returns the host in `advertise`. A port is invalid there, because a master has several.
    fn advertised_host(&self) -> Option<Address> {
        Address::parse(self.advertise.as_deref()?).filter(|address| address.port.is_none())
    }
}

fn is_zookeeper_path(path: &str) -> bool {
    let is_name = |name: &str| !matches!(name, "" | "." | "..");
    path.len() <= ZOOKEEPER_PATH_BYTES_MAX
        && path.strip_prefix('/').is_some_and(|names| names.split('/').all(is_name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(change: impl FnOnce(&mut Options), expect: Result<(), &str>) {
        let mut options = Options::default();
        change(&mut options);
        match (options.validate(), expect) {
            (Ok(()), Ok(())) => {}
            (Err(error), Err(text)) => assert!(error.to_string().contains(text), "{error}"),
            (result, expect) => panic!("{result:?} instead of {expect:?}"),
        }
    }

    #[test]
    fn invalid_master_settings_are_rejected_by_name() {
        let address = || MasterAddress { raft: "h:1".into(), client: "h:2".into() };
        let remote = SocketAddr::from(([10, 0, 0, 1], 5050));
        let any = SocketAddr::from(([0, 0, 0, 0], 5050));
        check(|_| {}, Ok(()));
        check(|o| o.node_id = Some(0), Err("node_id"));
        check(|o| o.listen = Some(remote), Ok(()));
        check(|o| o.listen = Some(any), Err("set advertise"));
        check(|o| o.dns_listen = Some(any), Err("dns_listen must be one address"));
        check(|o| o.zookeeper_path = "/site/mesos".into(), Ok(()));
        for path in ["mesos", "/", "/mesos/", "/../mesos", &"/a".repeat(129)] {
            check(|o| o.zookeeper_path = path.into(), Err("zookeeper_path must be"));
        }
        check(|o| (o.listen, o.advertise) = (Some(any), Some("m1".into())), Ok(()));
        check(|o| o.advertise = Some("m1:5050".into()), Err("without port"));
        check(|o| o.advertise = Some("::1".into()), Ok(()));
        check(|o| o.election_min_ms = 50, Err("election_min_ms"));
        check(|o| o.heartbeat_ms = 0, Err("heartbeat_ms"));
        check(|o| o.snapshot_entries = 9, Err("snapshot_entries must be from 10"));
        check(|o| o.snapshot_entries = 1_000_001, Err("to 1000000"));
        check(|o| o.snapshot_entries = 10, Ok(()));
        check(|o| o.state_digest_interval_ms = 99, Err("state_digest_interval_ms must be from 100"));
        check(|o| o.state_digest_interval_ms = 86_400_001, Err("to 86400000"));
        check(|o| o.feature_level_max = FEATURE_LEVEL_MIN - 1, Err("feature_level_max must be from"));
        check(|o| o.feature_level_max = FEATURE_LEVELS.end() + 1, Err("feature_level_max"));
        check(|o| o.feature_level_max = FEATURE_LEVEL_MIN, Ok(()));
        check(|o| o.allocation_interval_ms = 0, Err("allocation_interval"));
        check(
            |o| o.min_allocatable_resources = "cpus:1|mem".into(),
            Err("min_allocatable_resources: \"mem\""),
        );
        check(|o| o.min_allocatable_resources = String::new(), Ok(()));
        check(|o| drop(o.initial_masters.insert(1, address())), Ok(()));
        let wrong = MasterAddress { raft: "h".into(), ..address() };
        check(|o| o.initial_masters = [(1, wrong)].into(), Err("\"h\" is not host:port"));
    }

    #[test]
    fn the_advertised_address_contains_the_bound_port() {
        let bound = SocketAddr::from(([127, 0, 0, 1], 7));
        for (name, expect) in [
            (None, "127.0.0.1:7"),
            (Some("m1"), "m1:7"),
            (Some("::1"), "[::1]:7"),
            (Some("[::1]"), "[::1]:7"),
        ] {
            let options = Options { advertise: name.map(Into::into), ..Options::default() };
            assert_eq!(options.advertised(bound), expect);
        }
    }
}

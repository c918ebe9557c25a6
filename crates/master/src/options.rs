//! Settings of a master and their validation.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
    path::PathBuf,
    time::Duration,
};

use mesarch_allocator::UnknownPolicy;
use mesarch_consensus::{Compaction, Timing};
use mesarch_http_server::{InvalidPort, PortOptions};
use mesarch_leader_core::Config;
use mesarch_mesos_api::{MasterIdentity, url::authority};
use mesarch_security::{JoinToken, MachineRole, SecurityMode};
use mesarch_state::{FEATURE_LEVEL_MAX, FEATURE_LEVEL_MIN, FEATURE_LEVELS, POLICY_DEFAULT};
use mesarch_types::{Millis, Quantities, ResourceTextError};
use serde::{Deserialize, Serialize};

/// Valid range of [`Options::snapshot_entries`]. With fewer entries, the master would write snapshots all the time.
/// More entries would not fit into memory.
pub const SNAPSHOT_ENTRIES: RangeInclusive<u64> = 10..=1_000_000;

/// Valid range of [`Options::state_digest_interval_ms`].
pub const STATE_DIGEST_INTERVAL_MS: RangeInclusive<u64> = 100..=86_400_000;
/// Default interval between state digests, in ms. In a large cluster, a digest takes about a third of a second of CPU
/// time, which is then about half a percent of one core.
const STATE_DIGEST_INTERVAL_MS_DEFAULT: u64 = 60_000;

/// Addresses of a master, as used by other machines.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MasterAddress {
    /// Address for other masters, as `host:port`.
    pub raft: String,
    /// Address for agents, frameworks and operators, as `host:port`.
    pub client: String,
}

/// A fault domain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Domain {
    /// Name of the region, for example a city.
    pub region: String,
    /// Name of the zone within the region, for example a building.
    pub zone: String,
}

/// Settings of a master. Start from [`Options::default`]. [`Master::start`](crate::Master::start) validates the
/// settings.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Options {
    /// Node id of this master in the Raft group, above zero. The id belongs to the data directory. Never use it with
    /// another one.
    pub node_id: u64,
    /// Listen address for clients (HTTP/1.1, HTTP/2 and gRPC).
    pub listen: SocketAddr,
    /// Listen address for other masters.
    pub raft_listen: SocketAddr,
    /// Hostname or IP address that other machines use for this master. Defaults to the listen address.
    pub advertise: Option<String>,
    /// Directory for the log, the snapshots and the identity of this master. Created if missing. Only one process can
    /// use it at a time.
    pub data_dir: PathBuf,
    /// Name of the cluster, for display only.
    pub cluster: String,
    /// Color of the top bar of the web UI.
    pub ui_color: Option<crate::BarColor>,
    /// Initial members of the cluster by node id. Use the same list on all of them, at every start: it is ignored once
    /// this master belongs to a cluster. A master that the list does not contain waits until operators add it.
    pub initial_masters: BTreeMap<u64, MasterAddress>,
    /// Creates a cluster of this master alone, unless it already belongs to a cluster or `initial_masters` is set.
    pub bootstrap: bool,
    /// Time for which a master listens for the members of an earlier cluster before it creates one alone, in ms.
    pub bootstrap_wait_ms: u64,
    /// Interval between heartbeats of the leader, in ms.
    pub heartbeat_ms: u64,
    /// Minimum time between the end of a silent leader's lease and the next election, in ms.
    pub election_min_ms: u64,
    /// Maximum time between the end of a silent leader's lease and the next election, in ms. Each election uses a
    /// random value. This is also the duration of the leader lease.
    pub election_max_ms: u64,
    /// Starts an election at once if the leader refuses a connection. Disable this if something between the masters,
    /// such as a proxy, can refuse connections for them.
    pub crash_detector: bool,
    /// Number of log entries between two snapshots, within [`SNAPSHOT_ENTRIES`]. Snapshots are more frequent if the
    /// entries are large.
    pub snapshot_entries: u64,
    /// Interval at which the masters compare their states, in ms of cluster time, within [`STATE_DIGEST_INTERVAL_MS`].
    /// Must be the same on all masters. Masters with different values do not compare their states.
    pub state_digest_interval_ms: u64,
    /// Highest feature level that this master raises the cluster to, and the level of a new cluster. A value below the
    /// highest level of this version allows going back to an older version. The level of a cluster is never lowered.
    pub feature_level_max: u32,
    /// Minimum time after a change of leader during which no existing framework expires, in ms.
    pub framework_reregister_timeout_ms: u64,
    /// Time without a sign of life after which a disconnected agent is marked unreachable, in ms. Continues when the
    /// leader changes.
    pub agent_reregister_timeout_ms: u64,
    /// Time in which an agent must answer a ping, in ms.
    pub agent_ping_timeout_ms: u64,
    /// Number of consecutive ping timeouts after which an agent is marked unreachable.
    pub max_agent_ping_timeouts: u32,
    /// Maximum number of agents that are marked unreachable per second.
    pub agent_removals_per_second_max: u32,
    /// Maximum percentage of disconnected agents at which agents are still marked unreachable. Above it, the masters
    /// themselves may be the cause. 100 disables the limit.
    pub agent_removal_limit_percent: u32,
    /// Time until declined resources are offered again, in ms.
    pub allocation_interval_ms: u64,
    /// Maximum number of offers per second.
    pub offers_per_second_max: u32,
    /// Time after which an unanswered offer is rescinded if another framework could get its resources, in ms. `None`
    /// means never.
    pub offer_timeout_ms: Option<u64>,
    /// Name of the allocation policy of a new cluster. Used only by its first leader. After that, the policy is stored
    /// in the log, and operators can change it there.
    pub allocator: String,
    /// Minimum resources of an offer, as alternatives: `cpus:0.01|mem:32`. An offer must contain at least one of them,
    /// unless its framework sets other minimums. If empty, offers can have any size.
    pub min_allocatable_resources: String,
    /// Names of resources that are ignored when shares are computed.
    pub fair_sharing_excluded_resource_names: BTreeSet<String>,
    /// Offers agents with GPUs only to frameworks with the capability GPU_RESOURCES.
    pub filter_gpu_resources: bool,
    /// Fault domain of this master. Agents in another region are offered only to frameworks with the capability
    /// REGION_AWARE.
    pub domain: Option<Domain>,
    /// Limits of the client port.
    pub port: PortOptions,
    /// Treatment of clients, agents and masters without TLS and credentials.
    pub security: SecurityMode,
    /// File with the key that seals the CA and secrets. The default is `security/cluster.key` in the data directory.
    pub cluster_key: Option<PathBuf>,
    /// Token with which a new master joins a running cluster. Ignored once it has joined.
    #[serde(skip_serializing)]
    pub join: Option<JoinToken>,
}

impl Default for Options {
    fn default() -> Self {
        let leader = Config::default();
        let (timing, ms) = (Timing::default(), |time: Duration| time.as_millis() as u64);
        Self {
            node_id: 1,
            listen: SocketAddr::from(([127, 0, 0, 1], 5050)),
            raft_listen: SocketAddr::from(([127, 0, 0, 1], 5052)),
            advertise: None,
            data_dir: PathBuf::from("/var/lib/mesarch/master"),
            cluster: String::new(),
            ui_color: None,
            initial_masters: BTreeMap::new(),
            bootstrap: false,
            bootstrap_wait_ms: 3000,
            heartbeat_ms: ms(timing.heartbeat),
            election_min_ms: ms(timing.election_min),
            election_max_ms: ms(timing.election_max),
            crash_detector: true,
            snapshot_entries: Compaction::default().snapshot_entries,
            state_digest_interval_ms: STATE_DIGEST_INTERVAL_MS_DEFAULT,
            feature_level_max: FEATURE_LEVEL_MAX,
            framework_reregister_timeout_ms: leader.framework_reregister_timeout.0,
            agent_reregister_timeout_ms: leader.agent_reregister_timeout.0,
            agent_ping_timeout_ms: leader.ping_timeout.0,
            max_agent_ping_timeouts: leader.max_ping_timeouts,
            agent_removals_per_second_max: leader.agent_removals_per_second_max,
            agent_removal_limit_percent: leader.agent_removal_limit_percent,
            allocation_interval_ms: leader.allocation_interval.0,
            offers_per_second_max: leader.offers_per_second_max,
            offer_timeout_ms: Some(10_000),
            allocator: POLICY_DEFAULT.to_owned(),
            min_allocatable_resources: "cpus:0.01|mem:32".to_owned(),
            fair_sharing_excluded_resource_names: BTreeSet::new(),
            filter_gpu_resources: leader.filter_gpus,
            domain: None,
            port: PortOptions::default(),
            security: SecurityMode::Required,
            cluster_key: None,
            join: None,
        }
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
    #[error("advertise must be a host name or an address, without port, scheme or path")]
    Advertise,
    #[error(
        "heartbeat_ms, election_min_ms and election_max_ms must be above zero and increase in this order"
    )]
    Elections,
    #[error("snapshot_entries must be from {} to {}", SNAPSHOT_ENTRIES.start(), SNAPSHOT_ENTRIES.end())]
    SnapshotEntries,
    #[error(
        "state_digest_interval_ms must be from {} to {}",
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
        if self.node_id == 0 {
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

    fn check_security(&self) -> Result<(), OptionsError> {
        let Some(token) = &self.join else { return Ok(()) };
        Err(OptionsError::Join(match () {
            () if token.role != MachineRole::Master => {
                "this token is for agents; `mesarch token create master` prints one for masters"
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
        match self.initial_masters.is_empty() {
            true => self.bootstrap,
            false => self.initial_masters.keys().eq([&self.node_id]),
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
        let name = self.advertise.as_deref();
        if name.is_some_and(|name| name.is_empty() || name.contains(['/', '@', ' ']) || is_host_port(name)) {
            return Err(OptionsError::Advertise);
        }
        for (setting, address) in [("listen", self.listen.ip()), ("raft_listen", self.raft_listen.ip())] {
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
            offer_timeout: self.offer_timeout_ms.map(Millis),
            min_allocatable: self.min_allocatable()?,
            excluded_names: self
                .fair_sharing_excluded_resource_names
                .iter()
                .map(|name| name.as_str().into())
                .collect(),
            filter_gpus: self.filter_gpu_resources,
            region: self.domain.as_ref().map(|domain| domain.region.as_str().into()),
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
        let duration = |ms: u64| match ms % 1000 {
            0 => format!("{}secs", ms / 1000),
            _ => format!("{ms}ms"),
        };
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
        if let Some(timeout) = self.offer_timeout_ms {
            flags.insert("offer_timeout", duration(timeout));
        }
        if !self.cluster.is_empty() {
            flags.insert("cluster", self.cluster.clone());
        }
        flags
    }

    /// Returns the time without a message after which an agent looks for another leader.
    pub(crate) fn agent_silence_max(&self) -> Millis {
        Millis(self.agent_ping_timeout_ms.saturating_mul(u64::from(self.max_agent_ping_timeouts)))
    }

    /// Returns the address as `host:port` that other machines use for the socket bound to `bound`.
    pub(crate) fn advertised(&self, bound: SocketAddr) -> String {
        match &self.advertise {
            Some(host) => authority(host, bound.port()),
            None => bound.to_string(),
        }
    }
}

/// Returns true if the text has the form `host:port` or `[ipv6]:port`.
fn is_host_port(text: &str) -> bool {
    if text.parse::<IpAddr>().is_ok() {
        return false;
    }
    text.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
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
        check(|o| o.node_id = 0, Err("node_id"));
        check(|o| o.listen = remote, Ok(()));
        check(|o| o.listen = any, Err("set advertise"));
        check(|o| (o.listen, o.advertise) = (any, Some("m1".into())), Ok(()));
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
    fn unknown_keys_are_refused() {
        let error = serde_json::from_str::<Options>(r#"{"nodeid": 2}"#).expect_err("a wrong key");
        assert!(error.to_string().contains("nodeid"));
        let good: Options = serde_json::from_str(r#"{"node_id": 2}"#).expect("good");
        assert_eq!(good, Options { node_id: 2, ..Options::default() });
    }

    #[test]
    fn the_advertised_address_contains_the_bound_port() {
        let bound = SocketAddr::from(([127, 0, 0, 1], 7));
        for (name, expect) in [(None, "127.0.0.1:7"), (Some("m1"), "m1:7"), (Some("::1"), "[::1]:7")] {
            let options = Options { advertise: name.map(Into::into), ..Options::default() };
            assert_eq!(options.advertised(bound), expect);
        }
    }
}

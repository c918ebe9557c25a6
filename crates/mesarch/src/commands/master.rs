//! `mesarch master`: converts flags to [`mesarch_master::Options`] and runs one master.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use mesarch_master::{Domain, Master, MasterAddress, Options, Registry};
use mesarch_security::{Identity, SecurityMode};
use mesarch_types::FaultDomain;

use crate::arguments::named_as_flags;
use crate::commands::{StopSignals, exit_with_parent, service_logs, service_runtime};
use crate::duration::Span;
use crate::exit_status::usage;
use crate::port_flags::Port;
use crate::security_flags::{self, Security};
use crate::systemd;

/// Interval at which a new master looks for its first certificate.
const CERTIFICATE_POLL: Duration = Duration::from_millis(50);

const EXAMPLES: &str = "\
Examples:
  The first master creates the cluster, its CA, and /var/lib/mesarch/master/security/admin.toml for MESARCH_CONFIG:
    mesarch master --listen 10.0.0.1:5050 --bootstrap
  Each further master needs a number that was never used, and a token from `mesarch token create master`:
    mesarch master --node-id 2 --listen 10.0.0.2:5050 --join file:///etc/mesarch/token
  Remove --bootstrap after the first start: with a lost disk, it creates a second cluster if the other masters are down.
  Without security, masters can also start together, each with its own --node-id and addresses:
    mesarch master --insecure --node-id 1 --listen 10.0.0.1:5050 \\
      --initial-masters '1=10.0.0.1:5052/5050,2=10.0.0.2:5052/5050,3=10.0.0.3:5052/5050'

ops/docs/moving-from-mesos.md translates the flags of Mesos.";

/// Runs a master, which serves agents, frameworks and operators while it leads, and otherwise redirects them to the
/// leader
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
    /// File with further flags; see `mesarch config --help`. Variables such as MESARCH_MASTER_LISTEN also set flags
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Number of this master, unique in the cluster and bound to its data directory; never reuse it with another disk
    #[arg(long, default_value_t = 1, value_name = "N")]
    node_id: u64,
    /// Address to listen on, for agents, frameworks and operators
    #[arg(long, default_value = "127.0.0.1:5050", value_name = "IP:PORT")]
    listen: SocketAddr,
    /// Address to listen on, for other masters [default: port 5052 at the address of --listen]
    #[arg(long, value_name = "IP:PORT")]
    raft_listen: Option<SocketAddr>,
    /// Host name or address under which other machines reach this master
    #[arg(long, value_name = "HOST")]
    advertise: Option<String>,
    /// Directory for the Raft log, snapshots and this master's identity
    #[arg(long, alias = "work-dir", default_value_os_t = Options::default().data_dir, value_name = "DIR")]
    data_dir: PathBuf,
    /// Name of the cluster, for display
    #[arg(long, default_value = "", value_name = "NAME")]
    cluster: String,
    /// Color of the top bar of the web UI, such as '#7a1f2b', to tell clusters apart; must be dark enough for white text
    #[arg(long, value_name = "COLOR")]
    ui_color: Option<mesarch_master::BarColor>,
    /// The first members, as number=host:raftport/clientport separated by commas; the same on all of them, and ignored
    /// once this master belongs to a cluster. Several first members need --insecure or --accept-insecure
    #[arg(long, default_value = "", value_name = "LIST")]
    initial_masters: String,
    /// Create a cluster of this master alone, unless it already belongs to a cluster or --initial-masters is given
    #[arg(long)]
    bootstrap: bool,
    /// Time to listen for other masters before a cluster is created; if one connects, the start fails, because this master
    /// has probably lost its disk
    #[arg(long, default_value_t = Span::from_ms(Options::default().bootstrap_wait_ms), value_name = "TIME")]
    bootstrap_wait: Span,
    #[command(flatten)]
    timing: Timing,
    /// Maximum number of agents that are marked unreachable per second
    #[arg(long, default_value_t = Options::default().agent_removals_per_second_max, value_name = "N")]
    agent_removals_per_second_max: u32,
    /// Mark no agent unreachable while more than this percentage of all agents is disconnected, because the masters'
    /// own network may have failed; 100 disables this limit
    #[arg(long, default_value_t = Options::default().agent_removal_limit_percent, value_name = "PERCENT")]
    agent_removal_limit_percent: u32,
    /// Maximum number of offers per second
    #[arg(long, default_value_t = Options::default().offers_per_second_max, value_name = "N")]
    offers_per_second_max: u32,
    #[command(flatten)]
    sharing: Sharing,
    #[command(flatten)]
    advanced: Advanced,
    #[command(flatten)]
    port: Port,
    /// Wait for the election timeout even if the leader's machine refuses connections, which normally proves that its
    /// process has ended
    #[arg(long)]
    no_crash_detector: bool,
    /// File with the key that encrypts the CA and secrets; the same on all masters, and needed for a restore [default:
    /// security/cluster.key in the data directory]
    #[arg(long, value_name = "FILE", help_heading = "Security")]
    cluster_key: Option<PathBuf>,
    #[command(flatten)]
    security: Security,
    #[arg(long, hide = true, value_name = "PID")]
    exit_with_parent: Option<i32>,
}

#[derive(clap::Args)]
#[command(next_help_heading = "Times, such as 500ms, 5secs or 10mins")]
struct Timing {
    /// Interval between the heartbeats of a master
    #[arg(long, default_value_t = Span::from_ms(Options::default().heartbeat_ms), value_name = "TIME")]
    heartbeat: Span,
    /// Minimum delay between the end of the leader's lease and an election. Slow networks and disks extend all timeouts
    /// of elections by themselves
    #[arg(long, default_value_t = Span::from_ms(Options::default().election_min_ms), value_name = "TIME")]
    election_min: Span,
    /// Maximum delay between the end of the leader's lease and an election; also the time after the leader's heartbeat for
    /// which this master refuses all candidates
    #[arg(long, default_value_t = Span::from_ms(Options::default().election_max_ms), value_name = "TIME")]
    election_max: Span,
    /// Minimum time for frameworks to subscribe again after a change of leader, before any of them expires
    #[arg(long, default_value_t = Span::from_ms(Options::default().framework_reregister_timeout_ms), value_name = "TIME")]
    framework_reregister_timeout: Span,
    /// Time for a disconnected agent to return before it is marked unreachable; continues when the leader changes
    #[arg(long, default_value_t = Span::from_ms(Options::default().agent_reregister_timeout_ms), value_name = "TIME")]
    agent_reregister_timeout: Span,
    /// Time for an agent to answer a ping
    #[arg(long, default_value_t = Span::from_ms(Options::default().agent_ping_timeout_ms), value_name = "TIME")]
    agent_ping_timeout: Span,
    /// Number of consecutive unanswered pings after which an agent is marked unreachable
    #[arg(long, default_value_t = Options::default().max_agent_ping_timeouts, value_name = "N")]
    max_agent_ping_timeouts: u32,
    /// Time before declined resources are offered again
    #[arg(long, default_value_t = Span::from_ms(Options::default().allocation_interval_ms), value_name = "TIME")]
    allocation_interval: Span,
    /// Time after which an unanswered offer is rescinded if another framework could get its resources; 0s for never
    #[arg(long, default_value_t = Span::from_ms(Options::default().offer_timeout_ms.unwrap_or(0)), value_name = "TIME")]
    offer_timeout: Span,
}

#[derive(clap::Args)]
#[command(next_help_heading = "Allocation")]
struct Sharing {
    /// Allocation policy of a new cluster: drf, priority or random; `mesarch policy set` changes it later
    #[arg(long, default_value_t = Options::default().allocator, value_name = "NAME")]
    allocator: String,
    /// Minimum resources of an offer, as alternatives of which one must be met; frameworks can override it; empty for
    /// no minimum
    #[arg(long, default_value_t = Options::default().min_allocatable_resources, value_name = "AMOUNTS|…")]
    min_allocatable_resources: String,
    /// Resource names to exclude from the calculation of fair shares, separated by commas
    #[arg(long, value_delimiter = ',', value_name = "NAMES")]
    fair_sharing_excluded_resource_names: Vec<String>,
    /// Offer agents with GPUs only to frameworks with the capability GPU_RESOURCES
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true", value_name = "BOOL")]
    filter_gpu_resources: bool,
    /// Region and zone of this master; agents in other regions are offered only to region-aware frameworks
    #[arg(long, value_parser = crate::mesos_flags::domain, value_name = "REGION/ZONE")]
    domain: Option<String>,
}

#[derive(clap::Args)]
#[command(next_help_heading = "Advanced")]
struct Advanced {
    /// Number of log entries between two snapshots, 10 to 1000000; a fifth of them is kept in the log for masters that
    /// lag slightly
    #[arg(long, default_value_t = Options::default().snapshot_entries, value_name = "N")]
    snapshot_entries: u64,
    /// Interval at which masters compare their states, 100ms to 1days; must be the same on all masters
    #[arg(long, default_value_t = Span::from_ms(Options::default().state_digest_interval_ms), value_name = "TIME")]
    state_digest_interval: Span,
    /// Highest feature level that the cluster may reach; a lower level keeps a downgrade to an older version possible
    #[arg(long, default_value_t = Options::default().feature_level_max, value_name = "N")]
    feature_level_max: u32,
}

/// Runs the master until SIGTERM or SIGINT, and then transfers its leadership.
pub(crate) fn run(arguments: Arguments, log: Option<&str>) -> anyhow::Result<ExitCode> {
    service_logs(log)?;
    exit_with_parent(arguments.exit_with_parent)?;
    let options = checked_options(arguments)?;
    if let Some(warning) = warning_of_even(options.initial_masters.len()) {
        tracing::warn!("{warning}");
    }
    if let Some(warning) = security_flags::warning(options.security.name()) {
        tracing::warn!("{warning}");
    }
    service_runtime()?.block_on(serve(options))
}

async fn serve(options: Options) -> anyhow::Result<ExitCode> {
    let exporter = mesarch_telemetry::install()?;
    mesarch_telemetry::names::record_start("master", env!("CARGO_PKG_VERSION"));
    let upkeep = exporter.run_upkeep();
    let mut signals = StopSignals::new()?;
    let needs_certificate = options.security == SecurityMode::Required;
    let keys = needs_certificate.then(|| options.data_dir.join(mesarch_storage::SECURITY_FOLDER));
    let mut master = tokio::select! {
        started = Master::start(options, exporter) => started.context("cannot start the master")?,
        signal = signals.next() => {
            tracing::info!(?signal, "received a signal during startup; stopping");
            return Ok(ExitCode::SUCCESS);
        }
    };
    tokio::spawn(report_ready(keys));
    tokio::select! {
        ended = master.wait() => ended.context("the master failed")?,
        signal = signals.next() => {
            tracing::info!(?signal, "received a signal; stopping");
            signals.unless_repeated(master.shutdown()).await;
        }
    }
    upkeep.abort();
    Ok(ExitCode::SUCCESS)
}

/// Reports readiness as soon as the folder `keys` has a certificate. The first master gets it only after it has created the
/// cluster and the configuration of the administrator.
async fn report_ready(keys: Option<PathBuf>) {
    while keys.as_deref().is_some_and(|keys| !Identity::exists(keys)) {
        tokio::time::sleep(CERTIFICATE_POLL).await;
    }
    systemd::report_ready();
}

pub(super) fn checked_options(arguments: Arguments) -> anyhow::Result<Options> {
    let options = options(arguments)?;
    options.validate().map_err(|error| usage(named_as_flags::<Arguments>(&error.to_string())))?;
    Ok(options)
}

fn options(arguments: Arguments) -> anyhow::Result<Options> {
    let join = arguments.security.token(&arguments.data_dir.join(mesarch_storage::SECURITY_FOLDER))?;
    let (timing, sharing, advanced) = (arguments.timing, arguments.sharing, arguments.advanced);
    Registry::builtin().make(&sharing.allocator).map_err(|error| usage(format!("--allocator: {error}")))?;
    Ok(Options {
        node_id: arguments.node_id,
        listen: arguments.listen,
        raft_listen: arguments
            .raft_listen
            .unwrap_or((arguments.listen.ip(), Options::default().raft_listen.port()).into()),
        advertise: arguments.advertise,
        data_dir: arguments.data_dir,
        cluster: arguments.cluster,
        ui_color: arguments.ui_color,
        initial_masters: parse_masters(&arguments.initial_masters, "--initial-masters")?,
        bootstrap: arguments.bootstrap,
        bootstrap_wait_ms: arguments.bootstrap_wait.as_ms(),
        heartbeat_ms: timing.heartbeat.as_ms(),
        election_min_ms: timing.election_min.as_ms(),
        election_max_ms: timing.election_max.as_ms(),
        crash_detector: !arguments.no_crash_detector,
        snapshot_entries: advanced.snapshot_entries,
        state_digest_interval_ms: advanced.state_digest_interval.as_ms(),
        feature_level_max: advanced.feature_level_max,
        framework_reregister_timeout_ms: timing.framework_reregister_timeout.as_ms(),
        agent_reregister_timeout_ms: timing.agent_reregister_timeout.as_ms(),
        agent_ping_timeout_ms: timing.agent_ping_timeout.as_ms(),
        max_agent_ping_timeouts: timing.max_agent_ping_timeouts,
        agent_removals_per_second_max: arguments.agent_removals_per_second_max,
        agent_removal_limit_percent: arguments.agent_removal_limit_percent,
        allocation_interval_ms: timing.allocation_interval.as_ms(),
        offers_per_second_max: arguments.offers_per_second_max,
        offer_timeout_ms: Some(timing.offer_timeout.as_ms()).filter(|timeout| *timeout > 0),
        allocator: sharing.allocator,
        min_allocatable_resources: sharing.min_allocatable_resources,
        fair_sharing_excluded_resource_names: sharing
            .fair_sharing_excluded_resource_names
            .into_iter()
            .collect(),
        filter_gpu_resources: sharing.filter_gpu_resources,
        domain: sharing.domain.as_deref().map(parse_domain).transpose()?,
        port: arguments.security.apply_to(arguments.port.or(&Options::default().port)),
        security: arguments.security.mode(),
        cluster_key: arguments.cluster_key,
        join,
    })
}

/// Returns a warning if the number of first masters is even. Four masters need a majority of three, so they tolerate
/// one failure, as three masters do.
fn warning_of_even(masters: usize) -> Option<String> {
    let is_even = masters > 0 && masters.is_multiple_of(2);
    is_even.then(|| {
        let fewer = masters - 1;
        format!(
            "--initial-masters: {masters} masters tolerate no more failures than {fewer}; use an odd number"
        )
    })
}

fn parse_domain(text: &str) -> anyhow::Result<Domain> {
    let domain: FaultDomain = text.parse().map_err(|error| usage(format!("--domain: {error}")))?;
    Ok(Domain { region: domain.region.to_string(), zone: domain.zone.to_string() })
}

/// Parses `1=host:raftport/clientport,…`. An empty text means no masters. `flag` is the flag's name for errors.
pub(super) fn parse_masters(text: &str, flag: &str) -> anyhow::Result<BTreeMap<u64, MasterAddress>> {
    let mut masters = BTreeMap::new();
    for piece in text.split(',').map(str::trim).filter(|piece| !piece.is_empty()) {
        let wrong = || usage(format!("{flag}: {piece:?} is not number=host:raftport/clientport"));
        let (node, rest) = piece.split_once('=').ok_or_else(wrong)?;
        let (raft, client_port) = rest.rsplit_once('/').ok_or_else(wrong)?;
        let (host, raft_port) = raft.rsplit_once(':').ok_or_else(wrong)?;
        let node: u64 = node.trim().parse().map_err(|_| wrong())?;
        let ports_are_good =
            [raft_port, client_port].iter().all(|port| port.parse::<u16>().is_ok_and(|port| port > 0));
        if host.is_empty() || !ports_are_good {
            return Err(wrong());
        }
        let address = MasterAddress { raft: raft.to_owned(), client: format!("{host}:{client_port}") };
        if masters.insert(node, address).is_some() {
            return Err(usage(format!("{flag}: number {node} is given twice")));
        }
    }
    Ok(masters)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn library_errors_name_the_flags() {
        let told = |change: fn(&mut Options)| {
            let mut options = Options::default();
            change(&mut options);
            named_as_flags::<Arguments>(&options.validate().unwrap_err().to_string())
        };
        assert_eq!(told(|it| it.node_id = 0), "--node-id must be above zero");
        assert_eq!(told(|it| it.port.idle_timeout_ms = 0), "--idle-timeout must be from 1000 to 86400000");
        let elections = told(|it| it.heartbeat_ms = 0);
        assert!(
            elections.starts_with("--heartbeat, --election-min and --election-max must be"),
            "{elections}"
        );
    }

    #[test]
    fn an_even_number_of_initial_masters_causes_a_warning() {
        for masters in [0, 1, 3, 5] {
            assert_eq!(warning_of_even(masters), None);
        }
        for (masters, told) in [(2, "2 masters tolerate no more failures than 1"), (4, "4 masters")] {
            assert!(warning_of_even(masters).unwrap().contains(told));
        }
    }

    #[test]
    fn domains_consist_of_region_and_zone() {
        let domain = parse_domain("eu/hall-2").unwrap();
        assert_eq!((domain.region.as_str(), domain.zone.as_str()), ("eu", "hall-2"));
        let error = parse_domain("eu").unwrap_err().to_string();
        assert_eq!(error, "--domain: \"eu\" is not REGION/ZONE");
    }

    #[test]
    fn initial_masters_are_parsed_or_rejected() {
        let masters = parse_masters("1=10.0.0.1:5052/5050, 2=m2:7/8,", "--initial-masters").unwrap();
        assert_eq!(
            masters[&1],
            MasterAddress { raft: "10.0.0.1:5052".into(), client: "10.0.0.1:5050".into() }
        );
        assert_eq!(masters[&2], MasterAddress { raft: "m2:7".into(), client: "m2:8".into() });
        assert!(parse_masters("", "--initial-masters").unwrap().is_empty());
        for wrong in ["1", "x=h:1/2", "1=h:1", "1=h/2", "1=:1/2", "1=h:x/2", "1=h:1/0"] {
            let error = parse_masters(wrong, "--initial-masters").unwrap_err().to_string();
            assert!(error.contains(wrong), "{error}");
        }
        assert!(
            parse_masters("1=h:1/2,1=h:3/4", "--initial-masters").unwrap_err().to_string().contains("twice")
        );
    }
}

//! Starts a node: opens the storage, binds the listener, starts Raft and spawns the background tasks.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::future::{BoxFuture, FutureExt};
use mesarch_consensus_core::election::{ELECTION_TIME_MAX, ElectionState};
use mesarch_storage::{
    DataDir, DataDirError, DiskError, Fatal, Log, LogBackend, NodeInfo, RemovalMarker, SledLog,
    SnapshotStore, unique_bytes,
};
use mesarch_types::NodeId;
use mesarch_types::with_causes;
use openraft::{Config, ConfigError, SnapshotPolicy};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::address_check::check_address;
use crate::blocking::run_blocking;
use crate::compaction::compact;
use crate::control::{RaftControl, abandoned_after};
use crate::disk_exchange::complete_disk_ids;
use crate::election::campaign::Campaign;
use crate::election::handover::{CountAgents, Supervisor};
use crate::election::heartbeats::Heartbeats;
use crate::election::{Election, monotonic_now};
use crate::envelope::Origin;
use crate::erased::{DynMachine, DynProposals, Proposals, Replicated};
use crate::first_start::{FirstStart, finish, restore_first_entry};
use crate::handle::{Handle, Shared};
use crate::leadership::{RaftLeadership, follow};
use crate::machine::{Machine, Stamp};
use crate::membership_health::{HealthTracker, watch_members};
use crate::moves::{self, Moves};
use crate::network::client::Dialer;
use crate::network::history_guard::HistoryGuard;
use crate::network::peer_verifier::PeerVerifier;
use crate::network::rollback_guard::{RollbackGuard, refuse_rolled_back};
use crate::network::server::{Service, serve};
use crate::network::staleness::StalenessTracker;
use crate::network::tcp::{AcceptedConnections, TcpListener, accept};
use crate::network::transport::Transport;
use crate::node::RunningNode;
use crate::options::{Options, OptionsError};
use crate::pending_proposals::PendingProposals;
use crate::proposal_queue::Queue;
use crate::proposer::{Proposer, ProposerDeps, QUEUE};
use crate::removal_watcher::RemovalWatcher;
use crate::resource_guard::{ResourceExhausted, shortage, watch_resources};
use crate::state_digest::{Checkpoints, DigestExchange, FrozenState, compare, refuse_damage};
use crate::state_machine::{Applier, Raft};
use crate::status::Members;

/// Returns the current time for the [`Stamp`] of an entry. Called when the entry is packed.
pub type Clock = Arc<dyn Fn() -> Stamp + Send + Sync>;

/// External dependencies of a node.
pub struct Deps {
    /// Clock for the entries that this node proposes as leader.
    pub clock: Clock,
    /// A Raft listener that is already bound. If `None`, the node binds one to [`Options::raft_listen`].
    pub listener: Option<TcpListener>,
    /// Returns the address to dial for a peer, for example the address of a proxy that injects faults. If
    /// `None`, peers are dialed at the Raft address that they advertise.
    pub route: Option<Route>,
    /// Opens the log instead of [`SledLog`], for example to inject faults and delays.
    pub disk: Option<Disk>,
    /// TLS between the masters.
    pub transport: Transport,
    /// Counts the agents that reach this master, so that a leader notices when they reach only the others.
    pub count_agents: CountAgents,
}

impl Deps {
    /// Creates dependencies with the given clock and default values for everything else.
    pub fn new(clock: Clock) -> Self {
        let count_agents = Arc::new(Default::default);
        Self { clock, listener: None, route: None, disk: None, transport: Transport::default(), count_agents }
    }
}

/// Returns the `host:port` to dial for a peer.
pub type Route = Arc<dyn Fn(&NodeInfo) -> String + Send + Sync>;

/// Opens the log in a folder.
pub type Disk = Box<dyn FnOnce(&Path) -> Result<Box<dyn LogBackend>, DiskError> + Send>;

/// Reason why a node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The options are invalid.
    #[error(transparent)]
    Options(#[from] OptionsError),
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The log or the snapshots cannot be read or written.
    #[error(transparent)]
    Disk(DiskError),
    /// The log or the snapshots are corrupt.
    #[error(
        "{}: corrupt: {what}; keep this directory to investigate the cause, and replace the master by one with a \
         new id and an empty directory, with `mesarch members add`",
        path.display()
    )]
    Corrupt {
        /// The damaged file or directory.
        path: PathBuf,
        /// Description of the problem.
        what: String,
    },
    /// An earlier process stopped because its state differed from the state of a majority, and the stored
    /// data may contain the wrong state.
    #[error(
        "{}: the state after log entry {differs} differed from that of a majority of the masters, and the stored data, with \
         a snapshot of the log up to entry {covered}, may be damaged; keep this directory to investigate the cause, \
         and replace the master by one with a new id and an empty directory",
        path.display()
    )]
    Damaged {
        /// The data directory.
        path: PathBuf,
        /// Index of the log entry after which the state differed.
        differs: u64,
        /// Index of the last log entry that the snapshot covers; 0 without a snapshot.
        covered: u64,
    },
    /// The node was removed from its cluster.
    #[error(
        "{}: log entry {decided} removed this master from its cluster; start a new one with a new id and an empty directory, and \
         add it with `mesarch members add`",
        path.display()
    )]
    Removed {
        /// The data directory.
        path: PathBuf,
        /// Index of the log entry that removed the node.
        decided: u64,
    },
    /// The node has lost log entries that it had confirmed to a leader.
    #[error(
        "{}: this master has lost log entries that it had confirmed, as after a rollback of its disk, and may have \
         forgotten a vote; replace it: run `mesarch members remove {node}`, and start it again with a new --node-id, an \
         empty --data-dir and a token from `mesarch join-token create master` (with --insecure, run `mesarch members add` \
         and `mesarch members promote` instead)",
        path.display()
    )]
    RolledBack {
        /// The data directory.
        path: PathBuf,
        /// The id of the node.
        node: NodeId,
    },
    /// The Raft listener cannot be bound.
    #[error("cannot listen on {address}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// Raft rejected its configuration.
    #[error("Raft rejects its settings")]
    Settings(#[source] ConfigError),
    /// Raft cannot continue from the stored data.
    #[error("Raft cannot start: {0}")]
    Raft(String),
}

impl From<DiskError> for StartError {
    fn from(error: DiskError) -> Self {
        match error {
            DiskError::Corrupt { path, what } => Self::Corrupt { path, what },
            other => Self::Disk(other),
        }
    }
}

/// Entry point of this crate; see [`Consensus::start`].
pub struct Consensus;

/// The listener for connections from other masters.
struct RaftListener {
    address: SocketAddr,
    accepting: AcceptedConnections,
}

/// The opened data directory, log and snapshots.
struct OpenStorage {
    dir: Arc<DataDir>,
    log: Log,
    snapshots: SnapshotStore,
    moves: Moves,
    history_guard: HistoryGuard,
}

impl Consensus {
    /// Starts a node. If it belongs to no cluster and [`Options::bootstrap`] is set, it creates the cluster
    /// in the background as soon as all initial members run.
    ///
    /// Returns after the local state is restored. A leader may not be known yet.
    pub async fn start<M: Machine>(
        options: Options,
        machine: M,
        deps: Deps,
    ) -> Result<(Handle<M::Outcome>, RunningNode), StartError> {
        let origin = Origin { node: options.node_id.0, epoch: unique_bytes() };
        let proposals =
            Arc::new(Proposals { queue: Queue::new(QUEUE), pending: PendingProposals::new(origin) });
        let machine = Box::new(Replicated::new(machine, proposals.clone()));
        let (shared, running) = start(options, machine, proposals.clone(), deps).await?;
        Ok((Handle { proposals, shared: Arc::new(shared) }, running))
    }
}

/// Starts a node without generic types, so that Raft is compiled in this crate only. The function is neither
/// `async` nor inlined, because callers would otherwise compile its body again.
#[inline(never)]
fn start(
    options: Options,
    machine: Box<dyn DynMachine>,
    proposals: Arc<dyn DynProposals>,
    deps: Deps,
) -> BoxFuture<'static, Result<(Shared, RunningNode), StartError>> {
    Box::pin(async move {
        options.validate()?;
        let fatal = Fatal::default();
        let stored = open(&options, deps.disk, fatal.clone()).await?;
        restore_first_entry(&stored.dir, &stored.log).await?;
        let door = listen(&options, deps.listener).await?;
        let route = deps.route.unwrap_or_else(|| Arc::new(|info: &NodeInfo| info.raft.clone()));
        let node = Node::build(&options, machine, &stored, route, deps.transport, fatal).await?;
        if let Err(error) = finish(&node.raft, &stored.dir).await {
            drop(node.raft.shutdown().await);
            return Err(error);
        }
        Ok(node.run(options, stored, door, proposals, deps.clock, deps.count_agents))
    })
}

/// Raft and the components that depend on it.
struct Node {
    raft: Raft,
    verifier: PeerVerifier,
    dialer: Dialer,
    applied: watch::Receiver<u64>,
    staleness: StalenessTracker,
    election: Election,
    digests: DigestExchange,
    /// Frozen states that need a digest.
    taken: mpsc::Receiver<FrozenState>,
    /// The highest feature level that this node supports.
    level: u32,
    /// `host:port` at which this node serves clients.
    client: String,
    fatal: Fatal,
}

impl Node {
    async fn build(
        options: &Options,
        machine: Box<dyn DynMachine>,
        stored: &OpenStorage,
        route: Route,
        transport: Transport,
        fatal: Fatal,
    ) -> Result<Self, StartError> {
        let node = options.node_id.0;
        let (applied_sender, applied) = watch::channel(0);
        let (checkpoints, taken) = Checkpoints::new(options.node_id);
        let digests = DigestExchange::new(stored.dir.clone(), fatal.clone());
        let applier = Applier::new(machine, stored.snapshots.clone(), applied_sender, fatal.clone());
        let applier = applier.comparing(checkpoints);
        let verifier = PeerVerifier::new(stored.dir.clone());
        let mut dialer = Dialer::new(verifier.clone(), route, transport);
        dialer.moves = stored.moves.clone();
        let config = Arc::new(config(options)?);
        let raft = Raft::new(node, config, dialer.clone(), stored.log.clone(), applier).await;
        let raft = raft.map_err(|error| StartError::Raft(error.to_string()))?;
        let level = options.feature_level;
        let client = options.advertise.client.clone();
        let staleness = StalenessTracker::new(applied.clone());
        let vote = stored.log.vote().map(|vote| (vote.leader_id.term, vote.leader_id.voted_for));
        let now = monotonic_now();
        let election =
            Election::new(ElectionState::new(node, options.timing, options.crash_detector, vote, now));
        Ok(Self {
            raft,
            verifier,
            dialer,
            applied,
            staleness,
            election,
            digests,
            taken,
            level,
            client,
            fatal,
        })
    }

    fn run(
        self,
        options: Options,
        stored: OpenStorage,
        door: RaftListener,
        proposals: Arc<dyn DynProposals>,
        clock: Clock,
        count_agents: CountAgents,
    ) -> (Shared, RunningNode) {
        let stop = CancellationToken::new();
        let (leadership_sender, leadership) = watch::channel(RaftLeadership::default());
        let (members_sender, members) = watch::channel(Members::default());
        let control = Arc::new(RaftControl {
            raft: self.raft.clone(),
            leadership: leadership.clone(),
            log: stored.log.clone(),
            snapshots: stored.snapshots.clone(),
            applied: self.applied.clone(),
            health_tracker: HealthTracker::new(options.timing),
            election_max: options.timing.election_max,
            election: self.election.clone(),
            transferring: Default::default(),
            dialer: self.dialer.clone(),
            history_guard: stored.history_guard.clone(),
            level: self.level,
        });
        let (full_sender, full) = watch::channel(shortage(&options.data_dir, options.reserve));
        let mut running = self.serve(&stored, door, stop.clone(), proposals.clone(), control.clone());
        if stored.dir.identity().cluster.is_none() {
            running.spawn("first start", self.create_cluster(&options, &stored, stop.clone()));
        }
        let watch = self.raft.metrics();
        let following = follow(
            watch,
            self.election.clone(),
            (leadership_sender, members_sender),
            stop.clone(),
            self.fatal.clone(),
        );
        running.spawn("leadership", following);
        self.watch_disk(&mut running, &options, &stored, full_sender, &stop);
        let heartbeat = options.timing.heartbeat;
        let supervisor = Supervisor { control: control.clone(), full: full.clone(), count_agents, heartbeat };
        self.hold_elections(&mut running, supervisor, members.clone(), &stop);
        let (losses_sender, losses) = watch::channel(0);
        let parts = ProposerDeps {
            raft: self.raft.clone(),
            election: self.election.clone(),
            proposals: proposals.clone(),
            leadership: leadership.clone(),
            members: members.clone(),
            throttle: self.dialer.throttle.clone(),
            losses: losses_sender,
            clock,
            order_timeout: 2 * abandoned_after(options.timing.election_max),
            stop: stop.clone(),
        };
        running.spawn("proposer", Proposer::new(parts).run());
        let watching = watch_members(control.clone(), self.dialer.throttle.clone(), proposals, stop.clone());
        running.spawn("members", watching);
        let committing = moves::commit(control.clone(), stored.dir.clone(), options.moved);
        running.spawn("moves", stop.clone().run_until_cancelled_owned(committing).map(drop));
        let checking = check_address(
            options.node_id,
            options.advertise,
            options.bootstrap.and_then(|mut initial| initial.remove(&options.node_id)),
            stored.moves,
            members.clone(),
            self.election.clone(),
        );
        running.spawn("address", stop.clone().run_until_cancelled_owned(checking).map(drop));
        let watcher = self.removal_watcher(control.clone(), stored.dir.clone());
        running.spawn("removal watcher", watcher.run(stop.clone()));
        running.spawn("disk ids", complete_disk_ids(control.clone(), stored.dir.clone(), stop.clone()));
        let guarding =
            stored.history_guard.run(stored.dir.clone(), self.election.clone(), self.applied.clone());
        running.spawn("history", stop.clone().run_until_cancelled_owned(guarding).map(drop));
        let shared = self.shared(losses, members, full, control.clone(), stored.dir);
        let comparing = compare(self.taken, self.digests, control, self.dialer, stop);
        running.spawn("comparison", comparing);
        (shared, running)
    }

    /// Starts the tasks that replace a dead or sick leader.
    fn hold_elections(
        &self,
        running: &mut RunningNode,
        supervisor: Supervisor,
        members: watch::Receiver<Members>,
        stop: &CancellationToken,
    ) {
        let raft = self.raft.clone();
        let log = supervisor.control.log.clone();
        let me = NodeId(*raft.node_id());
        let interval = supervisor.heartbeat;
        let heartbeats =
            Heartbeats { me, election: self.election.clone(), dialer: self.dialer.clone(), interval };
        let campaign = Campaign { raft, log, election: self.election.clone(), dialer: self.dialer.clone() };
        for (name, task) in [
            ("heartbeats", heartbeats.run(members).boxed()),
            ("campaign", campaign.run().boxed()),
            ("supervisor", supervisor.run().boxed()),
        ] {
            running.spawn(name, stop.clone().run_until_cancelled_owned(task).map(drop));
        }
    }

    /// Starts the server for requests of the other masters.
    fn serve(
        &self,
        stored: &OpenStorage,
        door: RaftListener,
        stop: CancellationToken,
        proposals: Arc<dyn DynProposals>,
        control: Arc<RaftControl>,
    ) -> RunningNode {
        let stop_serving = CancellationToken::new();
        let rollback_guard = RollbackGuard::new(
            stored.dir.clone(),
            stored.log.clone(),
            self.applied.clone(),
            self.fatal.clone(),
        );
        let service = Service {
            raft: self.raft.clone(),
            verifier: self.verifier.clone(),
            rollback_guard,
            history_guard: stored.history_guard.clone(),
            snapshots: stored.snapshots.clone(),
            digests: self.digests.clone(),
            staleness: self.staleness.clone(),
            applied: self.applied.clone(),
            log: stored.log.clone(),
            election: self.election.clone(),
            level: self.level,
            client: self.client.clone(),
        };
        let server =
            tokio::spawn(serve(door.accepting, self.dialer.transport.clone(), service, stop_serving.clone()));
        let disk = (stored.log.clone(), stored.dir.clone());
        let fatal = self.fatal.clone();
        let mut running = RunningNode::new(server, stop_serving, stop, control, proposals, disk, fatal);
        running.address = Some(door.address);
        running
    }

    /// Creates the task that creates the cluster, if that is up to this node.
    fn create_cluster(
        &self,
        options: &Options,
        stored: &OpenStorage,
        stop: CancellationToken,
    ) -> impl Future<Output = ()> + use<> {
        let first_start = FirstStart {
            node: options.node_id,
            advertise: options.advertise.clone(),
            members: options.bootstrap.clone(),
            dir: stored.dir.clone(),
            raft: self.raft.clone(),
            dialer: self.dialer.clone(),
        };
        let fatal = self.fatal.clone();
        async move {
            if let Some(Err(error)) = stop.run_until_cancelled(first_start.run()).await {
                fatal.report(format!("cannot create the cluster: {}", with_causes(&error)));
            }
        }
    }

    /// Starts the tasks that compact the log and watch the free resources.
    fn watch_disk(
        &self,
        running: &mut RunningNode,
        options: &Options,
        stored: &OpenStorage,
        full: watch::Sender<Option<ResourceExhausted>>,
        stop: &CancellationToken,
    ) {
        let path = options.data_dir.clone();
        let reserve = options.reserve;
        let shortage = full.subscribe();
        running.spawn("limits", watch_resources(path, reserve, full, stop.clone()));
        let raft = self.raft.clone();
        let log = stored.log.clone();
        let snapshots = stored.snapshots.clone();
        let compacting = compact(raft, log, snapshots, options.compaction, shortage, stop.clone());
        running.spawn("compaction", compacting);
    }

    /// Creates the task that detects the removal of this node from the cluster.
    fn removal_watcher(&self, control: Arc<RaftControl>, dir: Arc<DataDir>) -> RemovalWatcher {
        let staleness = self.staleness.clone();
        let dialer = self.dialer.clone();
        let fatal = self.fatal.clone();
        RemovalWatcher { control, staleness, dialer, dir, fatal, member_at: None }
    }

    /// Builds the part of a handle that does not depend on the outcome type.
    fn shared(
        &self,
        losses: watch::Receiver<u64>,
        members: watch::Receiver<Members>,
        full: watch::Receiver<Option<ResourceExhausted>>,
        control: Arc<RaftControl>,
        dir: Arc<DataDir>,
    ) -> Shared {
        let identity = Box::new(move || {
            let identity = dir.identity();
            (identity.cluster, identity.incarnation)
        });
        let applied = self.applied.clone();
        let staleness = self.staleness.clone();
        let fatal = self.fatal.clone();
        let verifier = self.verifier.clone();
        Shared { losses, members, applied, staleness, full, control, identity, verifier, fatal }
    }
}

async fn open(options: &Options, disk: Option<Disk>, fatal: Fatal) -> Result<OpenStorage, StartError> {
    let options = options.clone();
    on_blocking_thread(move || {
        let dir = DataDir::open(&options.data_dir, options.node_id)?;
        let snapshots = SnapshotStore::open(&dir.snapshot_folder())?;
        let folder = dir.log_folder();
        let backend = match disk {
            Some(open) => open(&folder)?,
            None => Box::new(SledLog::recover(&folder)?),
        };
        let log = Log::open(&folder, backend, fatal)?;
        require_continuity(&dir, &log, &snapshots)?;
        refuse_damage(&dir, &snapshots)?;
        refuse_removed(&dir)?;
        refuse_rolled_back(&dir)?;
        let moves = Moves::open(&dir, &options.moved)?;
        let history_guard = HistoryGuard::open(&dir, log.clone())?;
        Ok(OpenStorage { dir: Arc::new(dir), log, snapshots, moves, history_guard })
    })
    .await?
}

/// Refuses to start a node that was removed from its cluster.
fn refuse_removed(dir: &DataDir) -> Result<(), StartError> {
    match dir.removal()? {
        None => Ok(()),
        Some(RemovalMarker { decided }) => {
            Err(StartError::Removed { path: dir.path().to_path_buf(), decided })
        }
    }
}

/// Checks that a snapshot covers all purged log entries. Otherwise, the restored state would silently lack
/// these entries.
fn require_continuity(dir: &DataDir, log: &Log, snapshots: &SnapshotStore) -> Result<(), DiskError> {
    let covered = snapshots.newest().and_then(|newest| newest.meta().last_log_id);
    match log.purged() {
        Some(purged) if covered.is_none_or(|covered| covered.index < purged.index) => {
            let what = format!("the log begins after {purged} and no valid snapshot reaches that far");
            Err(snapshots.take_read_error().unwrap_or_else(|| DiskError::corrupt(dir.path(), what)))
        }
        _ => Ok(()),
    }
}

async fn listen(options: &Options, bound: Option<TcpListener>) -> Result<RaftListener, StartError> {
    let address = options.raft_listen;
    let failed = |source| StartError::Listen { address, source };
    let listener = match bound {
        Some(listener) => listener,
        None => TcpListener::bind(address).await.map_err(failed)?,
    };
    let address = listener.local_addr().map_err(failed)?;
    Ok(RaftListener { address, accepting: accept(listener).map_err(failed)? })
}

fn config(options: &Options) -> Result<Config, StartError> {
    let compaction = options.compaction;
    let request_timeout = ELECTION_TIME_MAX.as_millis() as u64;
    let config = Config {
        cluster_name: "mesarch".into(),
        // The module `election` has the timers. openraft uses these three times only as the timeouts of empty
        // appends, votes and reads, and as its own limits for the silence of a leader and of a quorum.
        enable_tick: false,
        enable_elect: false,
        heartbeat_interval: request_timeout,
        election_timeout_min: request_timeout + 1,
        election_timeout_max: request_timeout + 2,
        // A restarted leader would otherwise run for election without a pre-vote, and disturb its successor.
        enable_leader_restore: Some(false),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(compaction.snapshot_entries),
        replication_lag_threshold: compaction.snapshot_entries.saturating_mul(2),
        max_in_snapshot_log_to_keep: compaction.keep_entries,
        purge_batch_size: 1_000.min(compaction.keep_entries.max(1)),
        max_payload_entries: 4_096,
        install_snapshot_timeout: 60_000,
        backoff: Some("50ms".into()),
        ..Config::default()
    };
    config.validate().map_err(StartError::Settings)
}

async fn on_blocking_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, StartError> {
    run_blocking(work).await.map_err(|error| StartError::Raft(error.to_string()))
}

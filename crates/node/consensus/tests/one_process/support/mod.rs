//! A cluster in one process, with real Raft and real sockets on loopback. The logs are in memory or in sled.
//! Proxies between the nodes can interrupt or slow down connections.

pub(crate) mod disk;
pub(crate) mod register;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use disk::{Fault, Faulty};
use mesarch_consensus::{
    Compaction, Consensus, Deps, Handle, NodeId, NodeInfo, Options, ProposalError, RunningNode, StartError,
    Timing,
};
use mesarch_consensus_core::handover::AgentContacts;
use mesarch_storage::{DiskError, LogBackend, MemoryLog, SledLog};
use parking_lot::Mutex;
pub(crate) use register::{BLOCKED, CHECKPOINT_EVERY, EntryMs, History, Register, clock, command};
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

/// Maximum time for any wait. A test that needs longer has failed.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);
/// Maximum wait for a snapshot that a halted node still writes. After a disk fault, its file can remain.
const SNAPSHOT_WRITER_WAIT: Duration = Duration::from_secs(5);

/// Timers of every node whose test chooses no others. A busy machine causes no election with them.
const PATIENT_TIMING: Timing = Timing {
    heartbeat: Duration::from_millis(100),
    election_min: Duration::from_secs(3),
    election_max: Duration::from_secs(4),
};

/// A running node.
pub(crate) struct Node {
    pub(crate) handle: Handle<usize>,
    pub(crate) running: RunningNode,
    pub(crate) history: History,
    pub(crate) entry_ms: EntryMs,
    /// Number of the agents that reach the node.
    pub(crate) agents: Arc<AtomicU32>,
}

/// A proxy for connections from one node to another, which can interrupt them.
struct Cable {
    address: String,
    whole: watch::Sender<bool>,
    carrier: JoinHandle<()>,
    lanes: Lanes,
    /// Number of all accepted connections.
    accepted: Arc<AtomicU32>,
    _port: TcpSocket,
}

/// Number of bytes that a slow proxy forwards at a time.
const PIECE_BYTES: usize = 16 << 10;

/// A lossy proxy delays one piece of data in this number.
const LOST_ONE_IN: u64 = 100;
/// Delay of a lost piece of data and everything after it. This is the shortest retransmission timeout of
/// Linux.
const RETRANSMITTED_AFTER: Duration = Duration::from_millis(200);

/// Maximum delay that a proxy makes up for. A busy machine wakes the proxy late, and without this the
/// bandwidth would be far too low.
const MADE_UP_FOR: Duration = Duration::from_millis(200);

/// Size above which a piece of data counts as a large packet.
const MTU_BYTES: usize = 1200;

/// Bandwidth, delay and losses of a proxy.
#[derive(Clone, Copy)]
pub(crate) struct Speed {
    pub(crate) bytes_per_second: u64,
    /// Delay in each direction.
    pub(crate) delay: Duration,
    pub(crate) loses: bool,
}

impl Speed {
    pub(crate) const FAST: Self = Self { bytes_per_second: 1 << 30, delay: Duration::ZERO, loses: false };
}

/// One direction of a proxy. All its connections share the bandwidth.
struct Lane {
    bytes_per_second: u64,
    /// Time at which the direction is free again, and the number of pieces forwarded so far.
    free: Mutex<(Instant, u64)>,
    delay: Duration,
    loses: bool,
    /// If set, a connection carries nothing more after its first large packet.
    loses_large: AtomicBool,
    carried_bytes: AtomicUsize,
}

impl Lane {
    fn new(Speed { bytes_per_second, delay, loses }: Speed) -> Arc<Self> {
        Arc::new(Self {
            bytes_per_second,
            free: Mutex::new((Instant::now(), 0)),
            delay,
            loses,
            loses_large: AtomicBool::new(false),
            carried_bytes: AtomicUsize::new(0),
        })
    }

    async fn carry(&self, bytes: usize) {
        self.carried_bytes.fetch_add(bytes, Ordering::Relaxed);
        let arrives = {
            let (free, carried) = &mut *self.free.lock();
            *free = (*free).max(Instant::now() - MADE_UP_FOR)
                + Duration::from_micros(bytes as u64 * 1_000_000 / self.bytes_per_second);
            *carried += 1;
            if self.loses && carried.is_multiple_of(LOST_ONE_IN) {
                *free += RETRANSMITTED_AFTER;
            }
            *free
        };
        tokio::time::sleep_until(arrives).await;
    }

    async fn pump(
        &self,
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
    ) -> io::Result<()> {
        // A delayed direction holds many pieces. Any other one must not hide its bandwidth behind a buffer.
        let (sent, mut under_way) = mpsc::channel(if self.delay.is_zero() { 1 } else { 1024 });
        let send = async move {
            let mut piece = vec![0; PIECE_BYTES];
            loop {
                let count = from.read(&mut piece).await?;
                if count > MTU_BYTES && self.loses_large.load(Ordering::Relaxed) {
                    std::future::pending::<()>().await;
                }
                self.carry(count).await;
                if count == 0
                    || sent.send((Instant::now() + self.delay, piece[..count].to_vec())).await.is_err()
                {
                    return Ok(());
                }
            }
        };
        let deliver = async {
            while let Some((arrives, piece)) = under_way.recv().await {
                if arrives > Instant::now() {
                    tokio::time::sleep_until(arrives).await;
                }
                to.write_all(&piece).await?;
            }
            to.shutdown().await
        };
        tokio::try_join!(send, deliver).map(drop)
    }
}

impl Cable {
    async fn lay(to: String, speed: Option<Speed>) -> Self {
        let (port, listener) = reserved_port().await;
        let address = listener.local_addr().unwrap().to_string();
        let whole = watch::Sender::new(true);
        let lanes = speed.map(|speed| (Lane::new(speed), Lane::new(speed)));
        let accepted = Arc::<AtomicU32>::default();
        let carrier = tokio::spawn(carry(listener, to, whole.clone(), lanes.clone(), accepted.clone()));
        Self { address, whole, carrier, lanes, accepted, _port: port }
    }

    /// Ends the proxy like a crashed process: connections break, and new ones are refused.
    async fn refuse(&self) {
        self.carrier.abort();
        self.set(false).await;
    }

    /// Interrupts or restores the proxy. Interrupting closes all connections and waits for their end, so that
    /// no more data is forwarded.
    async fn set(&self, whole: bool) {
        self.whole.send_replace(whole);
        if !whole {
            self.whole.closed().await;
        }
    }
}

/// A listener, and a socket that keeps its port. When the listener is gone, connections are refused until it
/// is bound again, and no other test gets the port.
async fn reserved_port() -> (TcpSocket, TcpListener) {
    let port = TcpSocket::new_v4().unwrap();
    // Allows the listener, which has this option, too.
    port.set_reuseaddr(true).unwrap();
    port.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = TcpListener::bind(port.local_addr().unwrap()).await.unwrap();
    (port, listener)
}

type Lanes = Option<(Arc<Lane>, Arc<Lane>)>;

async fn carry(
    listener: TcpListener,
    to: String,
    whole: watch::Sender<bool>,
    lanes: Lanes,
    accepted: Arc<AtomicU32>,
) {
    while let Ok((mut near, _)) = listener.accept().await {
        accepted.fetch_add(1, Ordering::Relaxed);
        let mut whole = whole.subscribe();
        let to = to.clone();
        let lanes = lanes.clone();
        tokio::spawn(async move {
            if !*whole.borrow() {
                return;
            }
            let Ok(mut far) = TcpStream::connect(&to).await else {
                return;
            };
            let _ = (near.set_nodelay(true), far.set_nodelay(true));
            tokio::select! {
                () = join(&mut near, &mut far, lanes) => {}
                _ = whole.wait_for(|whole| !whole) => {}
            }
        });
    }
}

/// Forwards data in both directions until one side closes.
async fn join(near: &mut TcpStream, far: &mut TcpStream, lanes: Lanes) {
    let Some((there, back)) = lanes else {
        let _ = tokio::io::copy_bidirectional(near, far).await;
        return;
    };
    let (near_read, near_write) = near.split();
    let (far_read, far_write) = far.split();
    let _ = tokio::try_join!(there.pump(near_read, far_write), back.pump(far_read, near_write));
}

/// A cluster of nodes, with optional proxies between them.
pub(crate) struct Cluster {
    pub(crate) nodes: BTreeMap<u64, Node>,
    pub(crate) infos: BTreeMap<NodeId, NodeInfo>,
    pub(crate) tune: fn(&mut Options),
    /// Disk faults by node.
    pub(crate) faults: BTreeMap<u64, Arc<Mutex<Fault>>>,
    /// Data directory of each node, and its log unless that is in sled.
    pub(crate) disks: BTreeMap<u64, (TempDir, MemoryLog)>,
    /// Stores the logs in sled instead of in memory.
    on_sled: bool,
    bound: BTreeMap<u64, TcpListener>,
    /// Keep the nodes' ports while they do not run.
    ports: Vec<TcpSocket>,
    /// Proxies by source and destination.
    cables: Option<BTreeMap<(u64, u64), Cable>>,
}

impl Cluster {
    /// Reserves addresses for nodes 1 to `count` without starting them.
    pub(crate) async fn plan(count: u64, tune: fn(&mut Options)) -> Self {
        let mut cluster = Self {
            nodes: BTreeMap::new(),
            infos: BTreeMap::new(),
            tune,
            faults: BTreeMap::new(),
            disks: BTreeMap::new(),
            on_sled: false,
            bound: BTreeMap::new(),
            ports: Vec::new(),
            cables: None,
        };
        for id in 1..=count {
            cluster.add(id).await;
        }
        cluster
    }

    /// Starts nodes 1 to `count`.
    pub(crate) async fn start(count: u64, tune: fn(&mut Options)) -> Self {
        let mut cluster = Self::plan(count, tune).await;
        cluster.boot().await;
        cluster
    }

    /// Like [`Cluster::plan`], with logs in sled.
    pub(crate) async fn plan_on_sled(count: u64, tune: fn(&mut Options)) -> Self {
        Self { on_sled: true, ..Self::plan(count, tune).await }
    }

    /// Like [`Cluster::start`], with logs in sled.
    pub(crate) async fn start_on_sled(count: u64, tune: fn(&mut Options)) -> Self {
        let mut cluster = Self::plan_on_sled(count, tune).await;
        cluster.boot().await;
        cluster
    }

    /// Like [`Cluster::start`], with proxies that can interrupt connections.
    pub(crate) async fn start_wired(count: u64, tune: fn(&mut Options)) -> Self {
        Self::plan(count, tune).await.boot_over(None).await
    }

    /// Like [`Cluster::start_wired`], with this bandwidth in each direction.
    pub(crate) async fn start_slow(count: u64, tune: fn(&mut Options), bytes_per_second: u64) -> Self {
        let speed = Speed { bytes_per_second, ..Speed::FAST };
        Self::plan(count, tune).await.boot_over(Some(speed)).await
    }

    /// Like [`Cluster::start_wired`], but every hundredth piece of data is delayed as if it were lost and
    /// sent again.
    pub(crate) async fn start_lossy(count: u64, tune: fn(&mut Options)) -> Self {
        let speed = Speed { loses: true, ..Speed::FAST };
        Self::plan(count, tune).await.boot_over(Some(speed)).await
    }

    /// Starts all planned nodes, with proxies between them.
    pub(crate) async fn boot_over(mut self, speed: Option<Speed>) -> Self {
        let mut cables = BTreeMap::new();
        for from in self.infos.keys() {
            for (to, info) in &self.infos {
                cables.insert((from.0, to.0), Cable::lay(info.raft.clone(), speed).await);
            }
        }
        self.cables = Some(cables);
        self.boot().await;
        self
    }

    /// Starts all planned nodes, which create the cluster.
    pub(crate) async fn boot(&mut self) {
        let members = self.infos.clone();
        for id in self.infos.keys().rev().map(|id| id.0).collect::<Vec<_>>() {
            self.start_node(id, Some(members.clone())).await.unwrap();
        }
    }

    /// Reserves an address and a data directory for another node.
    pub(crate) async fn add(&mut self, id: u64) {
        let (port, listener) = reserved_port().await;
        self.ports.push(port);
        let raft = listener.local_addr().unwrap().to_string();
        let info = NodeInfo { raft, client: format!("127.0.0.1:{id}") };
        self.infos.insert(NodeId(id), info);
        self.bound.insert(id, listener);
        self.new_disk(id);
        self.faults.insert(id, Arc::default());
    }

    /// Gives a node an empty disk.
    pub(crate) fn new_disk(&mut self, id: u64) {
        self.disks.insert(id, (tempfile::tempdir().unwrap(), MemoryLog::default()));
    }

    pub(crate) fn options(&self, id: u64) -> Options {
        let info = self.infos[&NodeId(id)].clone();
        let address = info.raft.parse().unwrap();
        let mut options = Options::new(self.disks[&id].0.path().into(), NodeId(id), address, info);
        options.timing = PATIENT_TIMING;
        (self.tune)(&mut options);
        options
    }

    pub(crate) async fn start_node(
        &mut self,
        id: u64,
        bootstrap: Option<BTreeMap<NodeId, NodeInfo>>,
    ) -> Result<(), StartError> {
        let mut options = self.options(id);
        options.bootstrap = bootstrap;
        let (history, entry_ms) = <(History, EntryMs)>::default();
        let fault = self.faults[&id].clone();
        let memory = (!self.on_sled).then(|| self.disks[&id].1.clone());
        let open = move |folder: &Path| -> Result<Box<dyn LogBackend>, DiskError> {
            let log: Box<dyn LogBackend> = match memory {
                Some(log) => Box::new(log),
                None => Box::new(SledLog::recover(folder)?),
            };
            Ok(Box::new(Faulty { log, fault }))
        };
        let agents = Arc::<AtomicU32>::default();
        let counted = agents.clone();
        let count_agents = move || {
            let count = counted.load(Ordering::Relaxed);
            AgentContacts { recent: count, steady: count, registered: 0 }
        };
        let deps = Deps {
            count_agents: Arc::new(count_agents),
            listener: self.bound.remove(&id),
            route: self.route(id),
            disk: Some(Box::new(open)),
            ..Deps::new(clock())
        };
        let (handle, running) =
            Consensus::start(options, Register(history.clone(), entry_ms.clone()), deps).await?;
        self.nodes.insert(id, Node { handle, running, history, entry_ms, agents });
        Ok(())
    }

    fn route(&self, from: u64) -> Option<mesarch_consensus::Route> {
        let cables = self.cables.as_ref()?;
        let ends = self.infos.iter().filter_map(|(to, info)| {
            let cable = cables.get(&(from, to.0))?;
            Some((info.raft.clone(), cable.address.clone()))
        });
        let ends: BTreeMap<String, String> = ends.collect();
        // Nodes that were added later have no proxies.
        Some(Arc::new(move |info: &NodeInfo| ends.get(&info.raft).unwrap_or(&info.raft).clone()))
    }

    /// Interrupts or restores all connections of a node.
    pub(crate) async fn connect(&self, id: u64, whole: bool) {
        for ((from, to), cable) in self.cables.as_ref().expect("the cluster is wired") {
            if *from == id || *to == id {
                cable.set(whole).await;
            }
        }
    }

    /// Interrupts the connections between two nodes.
    pub(crate) async fn part(&self, one: u64, other: u64) {
        let cables = self.cables.as_ref().expect("the cluster is wired");
        for ends in [(one, other), (other, one)] {
            cables[&ends].set(false).await;
        }
    }

    /// Ends all proxies in front of a node, so that its peers get refused connections.
    pub(crate) async fn refuse(&self, id: u64) {
        for ((_, to), cable) in self.cables.as_ref().expect("the cluster is wired") {
            if *to == id {
                cable.refuse().await;
            }
        }
    }

    /// Refuses the connections of one node to another one, like a firewall. The opposite direction still
    /// works.
    pub(crate) async fn refuse_from(&self, from: u64, to: u64) {
        self.cables.as_ref().expect("the cluster is wired")[&(from, to)].refuse().await;
    }

    /// Lets the large packets of a node disappear, as on a path with a wrong MTU, or ends this.
    pub(crate) fn lose_large_packets(&self, id: u64, loses: bool) {
        for (_, cable) in self.cables.iter().flatten().filter(|((from, _), _)| *from == id) {
            cable
                .lanes
                .as_ref()
                .expect("the proxies have a speed")
                .0
                .loses_large
                .store(loses, Ordering::Relaxed);
        }
    }

    /// Returns the number of all connections that one node has opened to another one.
    pub(crate) fn connections(&self, from: u64, to: u64) -> u32 {
        self.cables.as_ref().expect("the cluster is wired")[&(from, to)].accepted.load(Ordering::Relaxed)
    }

    /// Returns the number of bytes that one node has sent on its connections to another one.
    pub(crate) fn sent_bytes(&self, from: u64, to: u64) -> usize {
        let cable = &self.cables.as_ref().expect("the cluster is wired")[&(from, to)];
        let (forward, _) = cable.lanes.as_ref().expect("the proxies have a speed");
        forward.carried_bytes.load(Ordering::Relaxed)
    }

    /// Waits until a node stops because of an error, and returns the reason.
    pub(crate) async fn failed(&mut self, id: u64) -> Arc<str> {
        let node = self.nodes.remove(&id).unwrap();
        let why = timeout(PATIENCE, node.running.failed()).await.expect("it says so in time");
        // The disk is broken, so an error during the shutdown is expected.
        drop(node.running.halt().await);
        why
    }

    pub(crate) async fn halt(&mut self, id: u64) {
        let node = self.nodes.remove(&id).unwrap();
        assert_eq!(node.handle.fatal().reason(), None, "node {id}");
        node.running.halt().await.unwrap();

        // A real process takes its threads with it. Here, the writer of a snapshot can outlive its node.
        let snapshots = self.disks[&id].0.path().join("snapshots");
        let deadline = Instant::now() + SNAPSHOT_WRITER_WAIT;
        while is_writing_snapshot(&snapshots) && Instant::now() < deadline {
            sleep(Duration::from_millis(10)).await;
        }
    }

    pub(crate) async fn halt_all(&mut self) {
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.halt(id).await;
        }
    }

    pub(crate) fn handle(&self, id: u64) -> &Handle<usize> {
        &self.nodes[&id].handle
    }

    /// Waits until a node other than `not` leads. Returns its id and term.
    pub(crate) async fn leader_but(&self, not: Option<u64>) -> (u64, u64) {
        let found = until(|| {
            let mut nodes = self.nodes.iter().filter(|(id, _)| Some(**id) != not);
            nodes.find_map(|(id, node)| {
                let leadership = node.handle.leadership().borrow().clone();
                leadership.is_self.then_some((*id, leadership.term))
            })
        });
        found.await
    }

    pub(crate) async fn leader(&self) -> (u64, u64) {
        self.leader_but(None).await
    }

    /// Commits a number on the current leader.
    pub(crate) async fn commit(&self, number: u64) -> usize {
        self.commit_but(None, number).await
    }

    /// Commits a number on the current leader, which must not be `not`.
    pub(crate) async fn commit_but(&self, not: Option<u64>, number: u64) -> usize {
        let deadline = Instant::now() + PATIENCE;
        while Instant::now() < deadline {
            let (leader, term) = self.leader_but(not).await;
            let Ok(ticket) = self.handle(leader).propose(term, command(number)).await else {
                sleep(Duration::from_millis(5)).await;
                continue;
            };
            match timeout(PATIENCE, ticket).await.expect("a command is resolved in time") {
                Ok(position) => return position,
                Err(ProposalError::NotCommitted) => {}
                Err(ProposalError::Unknown) => panic!("the outcome is unknown although the node runs"),
            }
        }
        panic!("{number} was not committed in time");
    }

    /// Waits until a node has applied exactly `expected`.
    pub(crate) async fn settled(&self, id: u64, expected: &[u64]) {
        let history = &self.nodes[&id].history;
        let same = timeout(PATIENCE, until(|| (*history.lock() == expected).then_some(()))).await;
        assert!(same.is_ok(), "node {id}: {:?} is not {expected:?}", tail(&history.lock()));
    }

    pub(crate) async fn all_settled(&self, expected: &[u64]) {
        for id in self.nodes.keys() {
            self.settled(*id, expected).await;
        }
    }
}

fn tail(numbers: &[u64]) -> (usize, &[u64]) {
    (numbers.len(), &numbers[numbers.len().saturating_sub(5)..])
}

/// A command of `bytes` bytes that contains a number.
pub(crate) fn long_command(number: u64, bytes: usize) -> Bytes {
    let mut command = number.to_le_bytes().to_vec();
    command.resize(bytes, number as u8);
    command.into()
}

/// Waits until `probe` returns a value.
pub(crate) async fn until<T>(mut probe: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + PATIENCE;
    loop {
        if let Some(found) = probe() {
            return found;
        }
        assert!(Instant::now() < deadline, "it did not happen in time");
        sleep(Duration::from_millis(2)).await;
    }
}

/// A writer first has an unfinished file. After the rename there are three snapshots, until the writer has
/// removed the oldest one.
fn is_writing_snapshot(folder: &Path) -> bool {
    let Ok(entries) = std::fs::read_dir(folder) else { return false };
    let names: Vec<String> = entries.flatten().map(|entry| entry.file_name().display().to_string()).collect();
    let count = |suffix| names.iter().filter(|name| name.ends_with(suffix)).count();
    count(".unfinished") > 0 || count(".snapshot") > 2
}

/// Default options, with [`PATIENT_TIMING`].
pub(crate) fn plain(_: &mut Options) {}

/// The timers of the product. A test must tolerate unplanned elections with them, or be a long test.
pub(crate) fn production_timers(options: &mut Options) {
    options.timing = Timing::default();
}

/// Election timeouts far above [`PATIENCE`]: a test passes only if the leadership moves without them.
pub(crate) fn slow_timers(options: &mut Options) {
    let ms = Duration::from_millis;
    options.timing = Timing { heartbeat: ms(500), election_min: ms(120_000), election_max: ms(240_000) };
}

/// Takes snapshots after a few entries and removes almost all entries before them.
pub(crate) fn small_log(options: &mut Options) {
    options.compaction = Compaction { snapshot_entries: 20, keep_entries: 1, ..Compaction::default() };
}

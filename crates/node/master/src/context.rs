//! Shared context for all request handlers.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use mesarch_cluster_view::Health;
use mesarch_consensus::Handle;
use mesarch_fault_injection::{Fault, on};
use mesarch_http_server::{AuthenticationError, BodyReader};
use mesarch_mesos_api::MasterIdentity;
use mesarch_render::{LeaderInfo, RenderPool, StateSource, StateVersion};
use mesarch_state::Published;
use mesarch_telemetry::Exporter;
use mesarch_types::WallMillis;
use tokio::sync::{Semaphore, watch};

use crate::{
    Options,
    blocking_pool::{BlockingPool, FairPool, UserPermits},
    leader::{
        agent_links::Links,
        leadership::{Leadership, settled},
        operator_streams::Subscribers,
        queue_memory::QueueMemory,
        scheduler_streams::SchedulerStreams,
    },
    replica::{
        agent_check_ins::AgentCheckIns,
        clock::Clock,
        state_machine::{CommandResult, StateHandles},
        view_cache::ViewCache,
    },
    security::{Authenticator, MasterKeys, issuers::Issuers},
};

/// Minimum time for which a request waits for a leader before it is rejected. Some clients retry without a
/// delay, so a minimum is needed.
const HOLD_MIN: Duration = Duration::from_millis(200);
/// Maximum time for which a request waits for a leader. Requests get different timeouts between the minimum
/// and the maximum.
const HOLD_MAX: Duration = Duration::from_millis(500);
/// Maximum number of requests that wait for a leader. Further requests are rejected at once.
const HELD_MAX: usize = 4096;

/// Time without news from a quorum after which a master assumes that it has none. A longer `--election-max`
/// extends it.
const QUORUM_SILENCE_MAX: Duration = Duration::from_secs(3);
/// Time without a quorum after which a master no longer relies on the users that it knows.
const CUT_OFF_AFTER: Duration = Duration::from_secs(60);

/// Maximum number of concurrent copies of the whole state that are written outside the render threads.
const READS_MAX: usize = 4;

/// Shared context for all request handlers.
#[derive(Debug)]
pub(crate) struct ServerContext {
    pub(crate) options: Options,
    /// Identity of this master, without the cluster id.
    pub(crate) identity: MasterIdentity,
    /// The address at which other masters reach this one, as `host:port`.
    pub(crate) raft_address: String,
    /// The address at which this master reaches its own client port.
    pub(crate) local_address: std::net::SocketAddr,
    /// Limits the connections that this master relays.
    pub(crate) relays: crate::shared_limit::SharedLimit,
    /// Limits the links to native drivers that outlast a connection without a subscription.
    pub(crate) lingering_links: crate::shared_limit::SharedLimit,
    /// The last Raft term that this master has begun again for a native driver.
    pub(crate) repeated_term: AtomicU64,
    pub(crate) log_throttle: crate::log_throttle::LogThrottle,
    pub(crate) keys: MasterKeys,
    pub(crate) authenticator: Authenticator,
    pub(crate) issuers: Issuers,
    pub(crate) clock: Arc<Clock>,
    pub(crate) handles: StateHandles,
    pub(crate) streams: Arc<SchedulerStreams>,
    /// Memory of the queued events of all schedulers.
    pub(crate) stream_memory: QueueMemory,
    pub(crate) links: Arc<Links>,
    pub(crate) check_ins: Arc<AgentCheckIns>,
    pub(crate) leadership: watch::Receiver<Leadership>,
    pub(crate) consensus: Handle<CommandResult>,
    pub(crate) exporter: Option<Exporter>,
    /// Start time of this process, for display only.
    pub(crate) started: WallMillis,
    pub(crate) uptime: Instant,
    /// Limits the number of requests that wait for the election of a leader.
    pub(crate) leader_wait_permits: Semaphore,
    /// Limits the concurrent copies of the whole state that are written for gRPC and for state subscribers.
    pub(crate) reads: Arc<Semaphore>,
    /// The limits for request bodies. Handlers read with `RequestContext::bodies`.
    pub(crate) bodies: BodyReader,
    /// Renders all other reads of the state.
    pub(crate) renderer: RenderPool,
    /// Limits the number of large calls that are processed concurrently.
    pub(crate) large_call_pool: BlockingPool,
    /// Number of waits for a leader so far. It spreads their timeouts.
    pub(crate) leader_wait_count: AtomicU64,
    /// Held during a change of the members.
    pub(crate) member_change: tokio::sync::Mutex<()>,
    pub(crate) reserve_shares: crate::leader::reserve_shares::ReserveShares,
    /// Operators that are subscribed to state changes.
    pub(crate) subscribers: Subscribers,
    /// Memory of the states that operators have not read yet at the beginning of their subscriptions.
    pub(crate) state_copies: QueueMemory,
    /// Held exclusively while a change that is derived from the present maintenance schedule is committed.
    pub(crate) schedule_edit: tokio::sync::RwLock<()>,
    pub(crate) views: Arc<ViewCache>,
    /// The counters of the roles' resource-seconds, in the format of Prometheus.
    pub(crate) resource_seconds: arc_swap::ArcSwap<String>,
    /// Builds views, and writes answers and pages from them.
    pub(crate) view_pool: BlockingPool,
    /// Checks the changes of stacks, and runs their plans.
    pub(crate) stack_pool: FairPool,
    /// Limits the decoded requests about stacks, which can be thousands of times as large as their bodies.
    pub(crate) stack_requests: UserPermits<4>,
    /// The leader's last report, with the time of the request. Locked while the leader is asked.
    pub(crate) leader_health: tokio::sync::Mutex<Option<(Instant, ReportKey, Option<Health>)>>,
}

/// The term, the leader and the members with their votes, as this master knew them when it asked for a
/// report.
type ReportKey = (u64, Option<u64>, Vec<(u64, bool)>);

/// Returns the published state of this master, for reads.
pub(crate) fn state_source(handles: StateHandles, consensus: Handle<CommandResult>) -> Arc<StateSource> {
    let published = handles.published.clone();
    let read = move || {
        // Read the age before the state, so that the state is never older than reported.
        let staleness = consensus.staleness();
        let at = Instant::now();
        let published = handles.newest();
        // Injected bug: reports an index that may be newer than the state.
        let index = if on(Fault::IndexUnapplied) {
            consensus.status().last_log.unwrap_or_default()
        } else {
            published.index
        };
        (published, StateVersion { index, staleness, at })
    };
    Arc::new(StateSource { published, read: Box::new(read) })
}

impl ServerContext {
    /// Creates the semaphore for requests that wait for a leader.
    pub(crate) fn leader_wait_permits() -> Semaphore {
        Semaphore::new(HELD_MAX)
    }

    /// Creates the semaphore for copies of the state.
    pub(crate) fn read_permits() -> Arc<Semaphore> {
        Arc::new(Semaphore::new(READS_MAX))
    }

    /// Returns the latest state.
    pub(crate) fn newest(&self) -> Arc<Published> {
        self.handles.newest()
    }

    /// Returns true if this master has recently heard from a quorum, directly or through the leader.
    pub(crate) fn has_quorum(&self) -> bool {
        let silence_max = QUORUM_SILENCE_MAX.max(Duration::from_millis(self.options.election_max_ms));
        self.consensus.staleness().is_some_and(|age| age <= silence_max)
    }

    /// Returns true if this master may have missed the removal of a user long ago. It then serves users only
    /// for diagnosis.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.consensus.staleness().unwrap_or_else(|| self.uptime.elapsed()) > CUT_OFF_AFTER
    }

    /// Replaces the refusal of a credential while this master has no quorum: the credential may be newer than
    /// its state.
    pub(crate) fn unless_cut_off(&self, error: AuthenticationError) -> AuthenticationError {
        // A client that repeats its request soon reaches the limit of failed logins.
        if matches!(error, AuthenticationError::Invalid | AuthenticationError::TooManyFailures(_))
            && !self.has_quorum()
        {
            return AuthenticationError::Unavailable(
                "this master has no quorum, and does not know new users".to_owned(),
            );
        }
        error
    }

    /// Returns the identity of this master, including the cluster id.
    pub(crate) fn identity(&self) -> MasterIdentity {
        self.identity.within(self.newest().state.cluster())
    }

    /// Returns the leader that this master knows, for reads that any master may serve.
    pub(crate) fn last_leader(&self) -> Option<LeaderInfo> {
        let status = self.consensus.status();
        let leader = status.leader?;
        let (_, info) = status.members.all().find(|(node, _)| **node == leader)?;
        Some(LeaderInfo { identity: MasterIdentity::new(leader, &info.client), elected: None })
    }

    /// Returns the current leader. If there is none, waits for a short time until a leader is elected.
    pub(crate) async fn leadership(&self) -> Leadership {
        let current = self.leadership.borrow().clone();
        match (&current, self.leader_wait_permits.try_acquire()) {
            (Leadership::Electing { .. }, Ok(_permit)) => {
                Box::pin(settled(&self.leadership, self.leader_wait())).await
            }
            _ => current,
        }
    }

    /// Returns how long a request waits for a leader. Successive requests get evenly distributed timeouts,
    /// without random numbers.
    fn leader_wait(&self) -> Duration {
        const STEP_MS: u64 = 37;
        let span = (HOLD_MAX - HOLD_MIN).as_millis() as u64;
        let turn = self.leader_wait_count.fetch_add(1, Ordering::Relaxed);
        HOLD_MIN + Duration::from_millis(turn.wrapping_mul(STEP_MS) % span)
    }
}

//! Background task that keeps a framework's subscription: finds the leader, reads events, and resumes the
//! stream after every interruption.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::{BoxFuture, pending};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use http::{Method, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use mesarch_mesos_api::recordio;
use mesarch_types::backoff::doubled;
use rand::seq::SliceRandom;
use tokio::sync::mpsc::error::SendError;
use tokio::sync::{OwnedSemaphorePermit, mpsc, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::asked_masters::{AskedMasters, MasterIdentity};
use super::event::{self, Event, Read};
use super::leader_watch::{self, LeaderWatch, OwnCluster};
use super::subscription_state::SubscriptionState;
use super::{EVENTS_QUEUED_MAX, Options};
use crate::backoff::{self, Backoff};
use crate::error::Ended;
use crate::event_budget::{EventBudget, QueuedEvent};
use crate::http::{Connection, TransportError, not_a_master, read_reason, redirect_target, request};
use crate::v1;
use crate::v1::scheduler::{Call, Event as WireEvent, call};

pub(super) const PATH: &str = "/api/v1/scheduler";
/// Header with the id of the subscription's stream.
pub(super) const STREAM_ID: &str = "mesos-stream-id";
/// Header with the id of the stream to resume.
const RESUME: &str = "mesarch-resume";
/// Header with the requested id for a new stream.
const REQUESTED_ID: &str = "mesarch-stream-id";
/// Header with the framework's cluster. A master of another cluster rejects the subscription.
const CLUSTER: &str = "mesarch-cluster";
/// Header with the Raft term in which the leader has accepted a subscription.
const TERM: &str = "mesarch-term";
/// First timeout for the response to SUBSCRIBE. It is needed because a suspended master accepts connections
/// but never answers. It covers a commit on slow disks, and does not delay the requests to other masters.
const ANSWER_TIMEOUT_FIRST: Duration = Duration::from_secs(8);
/// Upper bound of this timeout, which doubles after each failure, so that an overloaded leader gets enough
/// time.
const ANSWER_TIMEOUT_MAX: Duration = Duration::from_secs(32);
/// Heartbeat interval until SUBSCRIBED contains another value.
const HEARTBEAT_DEFAULT: Duration = Duration::from_secs(15);
/// Maximum number of redirects without a pause. Two masters may redirect to each other for a moment.
const REDIRECTS_MAX: usize = 4;
/// Time for the answer of a master before the next one is asked as well.
const NEXT_MASTER_AFTER: Duration = Duration::from_millis(200);

/// The current subscription, as calls need it.
#[derive(Clone, Debug)]
pub(super) struct ActiveSubscription {
    /// Serial number of the subscription, which increases with each one.
    pub(super) serial: u64,
    pub(super) leader: Arc<str>,
    pub(super) stream_id: Arc<str>,
    pub(super) framework: v1::FrameworkId,
    /// The access with the token that was read last.
    pub(super) access: Arc<crate::Access>,
}

/// State of the session.
#[derive(Clone, Debug)]
pub(super) enum Phase {
    /// The SDK searches for the leader.
    Searching {
        /// Result of the last attempt.
        last_error: String,
    },
    /// The framework is subscribed.
    Up(ActiveSubscription),
    /// The subscription has ended for good.
    Ended(Ended),
}

/// Result of one attempt to subscribe.
enum AttemptResult {
    Stream(Box<Stream>),
    Redirect(String),
    /// Nothing was sent, because this master has an unanswered request under another name, or because the
    /// search has ended.
    NotSent,
    /// This master does not lead or cannot be reached. The text is the reason.
    Unavailable(String),
    TimedOut(String),
    Refused(String),
    /// The credential is invalid, or lacks a permission.
    Unauthorized(String),
}

/// SUBSCRIBE requests without an answer. Each one returns the address to which it was sent.
type Requests = FuturesUnordered<BoxFuture<'static, (String, AttemptResult)>>;

/// An open event stream before its first record.
struct Stream {
    /// Kept, because dropping it closes the socket.
    _connection: Connection,
    response: Response<Incoming>,
    leader: String,
    stream_id: Arc<str>,
}

pub(super) struct Session {
    options: Options,
    events: mpsc::Sender<QueuedEvent<Event>>,
    budget: EventBudget,
    /// Reserved slot in the event queue for [`Event::Disconnected`].
    ///
    /// Sending this event must never wait for the framework: the framework may be waiting for a call, and the
    /// call waits for the next leader.
    disconnect_permit: Option<mpsc::OwnedPermit<QueuedEvent<Event>>>,
    phase: watch::Sender<Phase>,
    subscription_state: SubscriptionState,
    serial: u64,
    /// Id of the stream to resume.
    last_stream: Option<Arc<str>>,
    /// Requested id for the next stream. All attempts use the same id. If the response to an attempt was
    /// lost, the master recognises the next attempt by this id, and does not treat it as another instance of
    /// the framework.
    requested_id: String,
    subscribe_timeout: Duration,
    asked_masters: AskedMasters,
    watch: LeaderWatch,
    /// The term of the current stream. A report of a leader in a later term ends the stream. Masters of 0.1
    /// do not name their term, so the first report stands for it.
    term: Option<u64>,
    /// True if the current stream has delivered SUBSCRIBED. Reports may be from another cluster until then.
    follows_reports: bool,
    /// The cluster that accepted the first subscription.
    cluster: OwnCluster,
    /// Addresses that have rejected SUBSCRIBE since the last subscription. A warning is logged once for each.
    rejecting_masters: BTreeSet<String>,
}

impl Session {
    pub(super) fn new(
        options: Options,
        subscription_state: SubscriptionState,
        events: mpsc::Sender<QueuedEvent<Event>>,
        phase: watch::Sender<Phase>,
    ) -> Self {
        let cluster = OwnCluster::default();
        let watch = LeaderWatch::start(options.access.clone(), options.masters.clone(), cluster.clone());
        Self {
            options,
            subscription_state,
            events,
            budget: EventBudget::new(),
            disconnect_permit: None,
            phase,
            serial: 0,
            last_stream: None,
            requested_id: Uuid::new_v4().to_string(),
            subscribe_timeout: ANSWER_TIMEOUT_FIRST,
            asked_masters: AskedMasters::default(),
            watch,
            term: None,
            follows_reports: false,
            cluster,
            rejecting_masters: BTreeSet::new(),
        }
    }

    /// Runs until the subscription ends for good or the [`Scheduler`](super::Scheduler) is dropped.
    pub(super) async fn run(mut self) {
        let mut lost_leader = None;
        let mut backoff = Backoff::new();
        let mut requests = Requests::new();
        loop {
            let found = match stream_of_pending_request(&mut requests).await {
                Some(stream) => Ok(stream),
                None => self.find_leader(lost_leader.as_deref(), &mut requests).await,
            };
            let stream = match found {
                Ok(stream) => stream,
                Err(refused) => return self.finish(Ended::Refused(refused)),
            };

            let leader = stream.leader.clone();
            let opened = Instant::now();
            match self.read_stream(stream).await {
                StreamError::Ended(ended) => return self.finish(ended),
                StreamError::Lost(reason) => {
                    tracing::debug!(%leader, %reason, "the scheduler stream failed");
                    self.phase.send_replace(Phase::Searching { last_error: reason.clone() });
                    if let Some(permit) = self.disconnect_permit.take() {
                        permit.send((Event::Disconnected { reason }, None));
                    }
                }
            }

            lost_leader = Some(leader);
            // Keep the pending requests only after a short stream, which one of them may have replaced.
            if opened.elapsed() > ANSWER_TIMEOUT_FIRST {
                requests.clear();
            }

            // Reset the backoff only after a stable stream. A stream that broke at once may contain an
            // unreadable event, and would break again.
            if opened.elapsed() > backoff::LONGEST {
                backoff.reset();
            } else {
                sleep(backoff.next()).await;
            }
        }
    }

    fn finish(&self, ended: Ended) {
        self.phase.send_replace(Phase::Ended(ended));
    }

    /// Asks the masters until one accepts the subscription. If a master is slow, the next one is asked as
    /// well, so that a hung machine does not delay the search. Requests that are still unanswered at the end
    /// remain in `requests`.
    ///
    /// Requests that are still connecting at the end are cancelled. Nothing polls them while the stream is
    /// read, so they would reach the next leader, with an outdated subscription. Giving one up there would
    /// disconnect the framework, which would lose its offers.
    ///
    /// # Errors
    /// Returns an error if all masters reject the first subscription. Later subscriptions are retried: a
    /// master that knows the framework ends it with an ERROR event, so a rejection comes from another service
    /// at that address, or concerns a token that the user may yet renew. [`Options::refused_max`] limits the
    /// latter.
    async fn find_leader(
        &mut self,
        lost_leader: Option<&str>,
        requests: &mut Requests,
    ) -> Result<Stream, String> {
        requests.clear();
        let search_ended = CancellationToken::new();
        let _end_on_return = search_ended.drop_guard_ref();

        let mut backoff = Backoff::new();
        let mut round = new_round(&self.masters(), lost_leader);
        let reported = self.watch.newest().leader;
        if !reported.is_empty() && Some(reported.as_str()) != lost_leader {
            round.push_front(reported);
        }

        let mut redirects = 0;
        // State of this round: the last rejection, and whether any master may still accept the subscription
        // later.
        let mut refusal = None;
        let mut may_accept = false;
        // The addresses of the requests without an answer.
        let mut awaited = BTreeSet::new();
        let mut unauthorized_since = None;
        loop {
            // Ask the next master that has no unanswered request.
            while let Some(master) = round.pop_front() {
                if awaited.insert(master.clone()) {
                    requests.push(self.subscribe(master, search_ended.clone()).boxed());
                    break;
                }
            }

            let pause = if round.is_empty() { backoff.next() } else { NEXT_MASTER_AFTER };
            let answer = async {
                match requests.next().await {
                    Some(answer) => answer,
                    None => pending().await,
                }
            };
            let Ok((master, result)) = timeout(pause, answer).await else {
                if round.is_empty() {
                    round = new_round(&self.masters(), None);
                    redirects = 0;
                    refusal = None;
                    may_accept = !awaited.is_empty();
                }
                continue;
            };

            awaited.remove(&master);
            if let AttemptResult::Unauthorized(reason) = &result {
                let since = unauthorized_since.get_or_insert_with(Instant::now);
                if self.options.refused_max.is_some_and(|limit| since.elapsed() >= limit) {
                    return Err(reason.clone());
                }

                // Not before each attempt, because a file system that hangs must not delay a failover.
                self.reload_credential();
            }

            let last_error = match result {
                AttemptResult::Stream(stream) => {
                    self.subscribe_timeout = ANSWER_TIMEOUT_FIRST;
                    return Ok(*stream);
                }
                AttemptResult::Refused(reason) | AttemptResult::Unauthorized(reason) => {
                    if self.rejecting_masters.insert(master) {
                        tracing::warn!(%reason, "a master rejected the subscription; trying the others");
                    }
                    refusal = Some(reason.clone());
                    reason
                }
                AttemptResult::Redirect(leader) => {
                    tracing::debug!(%master, %leader, "redirected to the leader");
                    redirects += 1;
                    if redirects <= REDIRECTS_MAX {
                        round.push_front(leader);
                    } else {
                        may_accept = true;
                    }
                    continue;
                }
                AttemptResult::NotSent => continue,
                AttemptResult::TimedOut(reason) => {
                    self.subscribe_timeout = doubled(self.subscribe_timeout, ANSWER_TIMEOUT_MAX);
                    may_accept = true;
                    reason
                }
                AttemptResult::Unavailable(reason) => {
                    may_accept = true;
                    reason
                }
            };

            tracing::debug!(last = %last_error, "searching for the leader");
            self.phase.send_replace(Phase::Searching { last_error });

            let is_over = round.is_empty() && awaited.is_empty() && !may_accept;
            let is_first_subscription = self.last_stream.is_none();
            if is_over
                && is_first_subscription
                && let Some(refusal) = refusal.take()
            {
                return Err(refusal);
            }
        }
    }

    fn reload_credential(&mut self) {
        let access = self.options.access.reloaded();
        if access.credential() != self.options.access.credential() {
            self.watch = LeaderWatch::start(access.clone(), self.masters(), self.cluster.clone());
            self.options.access = access;
        }
    }

    /// The configured masters and all known members.
    fn masters(&self) -> Vec<String> {
        leader_watch::known(&self.options.masters, &self.watch.newest())
    }

    /// Sends SUBSCRIBE to one master, if it is connected before the search ends. Returns the master as well.
    fn subscribe(
        &self,
        master: String,
        search_ended: CancellationToken,
    ) -> impl Future<Output = (String, AttemptResult)> + use<> {
        let media = self.options.content_type.as_str();
        let mut headers = vec![
            ("content-type", media.to_owned()),
            ("accept", media.to_owned()),
            (REQUESTED_ID, self.requested_id.clone()),
        ];
        if let Some(stream) = &self.last_stream {
            headers.push((RESUME, stream.to_string()));
        }
        if let Some(cluster) = self.cluster.get() {
            headers.push((CLUSTER, cluster.clone()));
        }

        let body = mesarch_mesos_api::encode(self.options.content_type, &self.subscribe_call());
        let subscribe_timeout = self.subscribe_timeout;
        let access = self.options.access.clone();
        let asked = self.asked_masters.clone();
        async move {
            let attempt = async {
                let (connection, identity) = tokio::select! {
                    biased;
                    () = search_ended.cancelled() => return Ok(AttemptResult::NotSent),
                    connected = connect(&access, &master) => connected?,
                };
                let Some(_guard) = asked.insert(identity) else { return Ok(AttemptResult::NotSent) };
                subscribe_at(connection, &master, &headers, body, subscribe_timeout).await
            };

            let result = match attempt.await {
                Ok(result) => result,
                Err(error @ TransportError::Silent(_)) => {
                    AttemptResult::TimedOut(format!("{master}: {error}"))
                }
                Err(error) if error.is_untrusted() => AttemptResult::Refused(format!("{master}: {error}")),
                Err(error) => AttemptResult::Unavailable(format!("{master}: {error}")),
            };
            (master, result)
        }
    }

    fn subscribe_call(&self) -> Call {
        let subscribe = self.subscription_state.now();
        Call {
            framework_id: subscribe.framework_info.id.clone(),
            r#type: Some(call::Type::Subscribe as i32),
            subscribe: Some(subscribe),
            ..Call::default()
        }
    }

    /// Reads events until the stream breaks or the subscription ends.
    async fn read_stream(&mut self, mut stream: Stream) -> StreamError {
        let mut decoder = recordio::Decoder::new(recordio::EVENT_BYTES_MAX);
        let mut silence_max = self.silence_max(HEARTBEAT_DEFAULT);
        self.follows_reports = false;

        loop {
            let frame = tokio::select! {
                frame = timeout(silence_max, stream.response.body_mut().frame()) => match frame {
                    Err(_) => return StreamError::Lost(format!("no data received for {} s", silence_max.as_secs())),
                    Ok(None) => return StreamError::Lost("the master closed the stream".to_owned()),
                    Ok(Some(Err(error))) => return StreamError::Lost(error.to_string()),
                    Ok(Some(Ok(frame))) => frame,
                },
                Ok(()) = self.watch.reports.changed(), if self.follows_reports => {
                    match self.reported_leader() {
                        Some(leader) => return StreamError::Lost(format!("{leader} is the new leader")),
                        None => continue,
                    }
                }
            };
            let Ok(data) = frame.into_data() else {
                continue;
            };

            decoder.push(&data);
            loop {
                let record = match decoder.next_record() {
                    Ok(Some(record)) => record,
                    Ok(None) => break,
                    Err(error) => {
                        tracing::warn!(leader = %stream.leader, %error, "cannot decode an event; subscribing again");
                        return StreamError::Lost(error.to_string());
                    }
                };
                match self.handle_record(record, &stream).await {
                    Ok(Some(heartbeat)) => silence_max = self.silence_max(heartbeat),
                    Ok(None) => {}
                    Err(error) => return error,
                }
            }
        }
    }

    /// Processes one record. Returns the heartbeat interval if the record is SUBSCRIBED.
    async fn handle_record(
        &mut self,
        record: Bytes,
        stream: &Stream,
    ) -> Result<Option<Duration>, StreamError> {
        let wire: WireEvent = mesarch_mesos_api::decode(self.options.content_type, &record)
            .map_err(|error| StreamError::Lost(format!("cannot decode a record: {error}")))?;
        let event = match event::read(wire) {
            Read::Nothing => return Ok(None),
            Read::Error(message) => return Err(StreamError::Ended(Ended::Refused(message))),
            Read::Event(event) => event,
            Read::Subscribed(subscribed) => {
                let cluster = subscribed.master_info.as_ref().and_then(|master| cluster_of(&master.id));
                let own = self.cluster.get().map(String::as_str);
                // Masters that do not know the cluster header accept frameworks of other clusters.
                if let (Some(cluster), Some(own)) = (cluster, own)
                    && cluster != own
                {
                    let leader = &stream.leader;
                    tracing::warn!(%leader, cluster, own, "leaving a master of another cluster");
                    return Err(StreamError::Lost(format!(
                        "{leader} belongs to cluster {cluster}, not to {own}"
                    )));
                }

                let interval = subscribed.heartbeat_interval_seconds;
                let event = self.begin(subscribed, stream);
                let (permit, _) = self.reserve_room(0).await?;
                let (disconnect_permit, _) = self.reserve_room(0).await?;
                permit.send((event, None));
                self.disconnect_permit = Some(disconnect_permit);
                return Ok(interval.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok()));
            }
        };

        self.queue_event(event, record.len()).await?;
        Ok(None)
    }

    /// Queues an event whose record has `bytes` bytes.
    async fn queue_event(&mut self, event: Event, bytes: usize) -> Result<(), StreamError> {
        let permit = self.events.clone().try_reserve_owned().ok();
        let (permit, memory_share) = match permit.zip(self.budget.try_reserve(bytes)) {
            Some((permit, memory_share)) => (permit, Some(memory_share)),
            None => {
                tracing::warn!(
                    EVENTS_QUEUED_MAX,
                    "the framework does not read its events; the stream is paused"
                );
                self.reserve_room(bytes).await?
            }
        };
        permit.send((event, memory_share));
        Ok(())
    }

    /// Waits for room in the event queue. The stream is not read meanwhile, so only a report can show that
    /// the leader is lost.
    async fn reserve_room(&mut self, bytes: usize) -> Result<QueueReservation, StreamError> {
        let events = self.events.clone();
        let budget = self.budget.clone();
        let permit = async move { Ok((events.reserve_owned().await?, budget.reserve(bytes).await)) };
        tokio::pin!(permit);

        loop {
            let newer = tokio::select! {
                permit = &mut permit => {
                    return permit.map_err(|_: SendError<()>| StreamError::Ended(Ended::Closed));
                }
                Ok(()) = self.watch.reports.changed(), if self.follows_reports => self.reported_leader(),
            };
            if let Some(leader) = newer {
                return Err(StreamError::Lost(format!("{leader} is the new leader")));
            }
        }
    }

    /// Returns the leader in the newest report, if it has replaced the leader of the stream.
    fn reported_leader(&mut self) -> Option<String> {
        self.watch.reports.mark_unchanged();
        let report = self.watch.newest();
        // A term begins without a leader, and the old one may serve until the election is over.
        if report.leader.is_empty() || report.term <= *self.term.get_or_insert(report.term) {
            return None;
        }

        self.term = Some(report.term);
        Some(report.leader)
    }

    /// Starts a new subscription: calls can be sent, and the next SUBSCRIBE resumes this stream.
    fn begin(&mut self, subscribed: v1::scheduler::event::Subscribed, stream: &Stream) -> Event {
        self.serial += 1;
        let resumed = self.last_stream.as_ref() == Some(&stream.stream_id);
        self.last_stream = Some(stream.stream_id.clone());
        self.requested_id = Uuid::new_v4().to_string();
        self.subscription_state.set_id(subscribed.framework_id.clone());
        self.rejecting_masters.clear();

        // The term never decreases, so a report ends only one stream, even if a restore resets the terms.
        self.term = term(&stream.response).map(|term| term.max(self.term.unwrap_or_default()));
        self.follows_reports = true;

        if let Some(cluster) = subscribed.master_info.as_ref().and_then(|master| cluster_of(&master.id)) {
            let is_first_cluster = self.cluster.set(cluster.to_owned()).is_ok();
            if is_first_cluster && self.watch.follows_other_cluster() {
                self.watch = LeaderWatch::start(
                    self.options.access.clone(),
                    self.options.masters.clone(),
                    self.cluster.clone(),
                );
            }
        }
        // Check the reports that arrived during the search for the leader.
        self.watch.reports.mark_changed();

        self.phase.send_replace(Phase::Up(ActiveSubscription {
            serial: self.serial,
            leader: Arc::from(stream.leader.as_str()),
            stream_id: stream.stream_id.clone(),
            framework: subscribed.framework_id.clone(),
            access: Arc::new(self.options.access.clone()),
        }));
        Event::Subscribed { framework: subscribed.framework_id, resumed, master: subscribed.master_info }
    }

    fn silence_max(&self, heartbeat: Duration) -> Duration {
        heartbeat * self.options.heartbeats_missed_max.max(1)
    }
}

/// Returns the stream of a request that the last search has left unanswered.
///
/// Without TLS, a slow leader may get two requests at two of its addresses. The second one then ends the
/// stream of the first one. A new search would only repeat this.
async fn stream_of_pending_request(requests: &mut Requests) -> Option<Stream> {
    let stream = async {
        loop {
            if let (_, AttemptResult::Stream(stream)) = requests.next().await? {
                return Some(*stream);
            }
        }
    };
    timeout(NEXT_MASTER_AFTER, stream).await.ok()?
}

/// Connects to a master, and returns its identity as well.
async fn connect(
    access: &crate::Access,
    master: &str,
) -> Result<(Connection, MasterIdentity), TransportError> {
    let (mut connection, key) = Connection::open_with_key(access, crate::MachineRole::Master, master).await?;
    let identity = match key {
        Some(key) => MasterIdentity::Key(key),
        None => MasterIdentity::Addresses(
            mesarch_security::resolve(master).await.map_err(TransportError::Connect)?,
        ),
    };

    // Otherwise `send` would wait for this, when the end of the search can no longer cancel the request.
    connection.ready().await?;
    Ok((connection, identity))
}

async fn subscribe_at(
    mut connection: Connection,
    master: &str,
    headers: &[(&'static str, String)],
    body: Bytes,
    subscribe_timeout: Duration,
) -> Result<AttemptResult, TransportError> {
    let headers: Vec<_> = headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
    let request = request(Method::POST, master, PATH, &headers, body)?;
    let response = connection.send(request, subscribe_timeout).await?;

    if let Some(leader) = redirect_target(&response) {
        return Ok(AttemptResult::Redirect(leader));
    }
    let status = response.status();
    if status == StatusCode::OK {
        return Ok(match stream_id(&response) {
            Some(stream_id) => AttemptResult::Stream(Box::new(Stream {
                _connection: connection,
                response,
                leader: master.to_owned(),
                stream_id,
            })),
            None => AttemptResult::Unavailable(format!("{master} answered without a stream id")),
        });
    }

    if status == StatusCode::NOT_FOUND {
        return Ok(AttemptResult::Refused(not_a_master(master)));
    }
    let reason = format!("{master}: {} ({})", read_reason(response).await, status.as_u16());
    if matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
        return Ok(AttemptResult::Unauthorized(reason));
    }
    Ok(if status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS {
        AttemptResult::Refused(reason)
    } else {
        AttemptResult::Unavailable(reason)
    })
}

/// A free slot in the event queue, and the share of the next event in the memory limit.
type QueueReservation = (mpsc::OwnedPermit<QueuedEvent<Event>>, Option<OwnedSemaphorePermit>);

/// Reason why an event stream ended.
enum StreamError {
    Lost(String),
    Ended(Ended),
}

/// The cluster in a master's id, which has the form `<cluster>-M<number>`. Apache Mesos masters have other
/// ids.
fn cluster_of(master: &str) -> Option<&str> {
    let (cluster, _) = master.rsplit_once("-M")?;
    if Uuid::parse_str(cluster).is_ok() { Some(cluster) } else { None }
}

fn stream_id(response: &Response<Incoming>) -> Option<Arc<str>> {
    response.headers().get(STREAM_ID)?.to_str().ok().map(Arc::from)
}

fn term(response: &Response<Incoming>) -> Option<u64> {
    response.headers().get(TERM)?.to_str().ok()?.parse().ok()
}

/// Random order in which the masters are asked. The master that was just lost comes last.
fn new_round(masters: &[String], lost_leader: Option<&str>) -> VecDeque<String> {
    let mut order = masters.to_vec();
    order.shuffle(&mut rand::rng());
    order.sort_by_key(|master| Some(master.as_str()) == lost_leader);
    order.into()
}

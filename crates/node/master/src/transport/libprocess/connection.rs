//! The task that handles the messages of one connection, in the order of their arrival.

use std::{
    collections::HashMap,
    fmt::Display,
    net::{IpAddr, SocketAddr},
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::future::join_all;
use mesarch_http_server::{BufferedBody, Caller, Client, ConnectionTimeouts, RequestGuard};
use mesarch_libprocess::{
    Envelope, Link, Pid,
    scheduler::{self, DriverMessage},
};
use mesarch_mesos_api::{DecodeError, scheduler::validate};
use mesarch_proto::mesos::v1::scheduler::{Call, call::Type};
use mesarch_security::SecurityMode;
use prost::Message;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    authentication::{Authentication, Credentials},
    driver::{DISCONNECTED, Driver},
    session::Session,
};
use crate::{
    blocking_pool::PoolError,
    context::ServerContext,
    leader::{LeaderHandle, leadership::Leadership},
};

/// Maximum size of the messages that wait for the task, in bytes. A larger message waits alone. At this limit
/// the server stops reading the connection.
const QUEUE_BYTES_MAX: usize = 64 * 1024;
/// Size with which each waiting message counts in addition to its body, in bytes.
const MESSAGE_OVERHEAD: usize = 512;
/// Maximum size of the calls that wait for their commit, in bytes. A larger call waits alone.
const UNCOMMITTED_BYTES_MAX: usize = 256 * 1024;
/// Maximum number of schedulers on one connection. A program has one connection for all its drivers.
pub(super) const SCHEDULERS_MAX: usize = 64;
/// Maximum time that a subscription waits for this master to lead. A detector can name it a moment earlier,
/// and the driver would repeat its message only after seconds.
const LEADER_WAIT: Duration = Duration::from_secs(2);
/// Time for the messages that still wait when a connection without a subscription closes, and for the errors
/// that schedulers then get.
pub(super) const DRAIN_WAIT: Duration = Duration::from_secs(3);
/// Maximum time for the last calls of a scheduler that has exited.
pub(super) const LAST_CALLS_WAIT: Duration = Duration::from_secs(30);

/// Queues messages for the task of a connection. The task ends when the last clone is dropped.
#[derive(Clone, Debug)]
pub(super) struct Mailbox {
    address: SocketAddr,
    queue: mpsc::UnboundedSender<Received>,
    /// Limits `queue` to [`QUEUE_BYTES_MAX`].
    free_bytes: Arc<Semaphore>,
    credentials: Credentials,
    /// The reason for which this master has closed the connection.
    failure: Arc<OnceLock<String>>,
    _closed: Arc<DropGuard>,
}

#[derive(Debug)]
struct Received {
    envelope: Envelope,
    caller: Arc<Caller>,
    body: BufferedBody,
    at: Instant,
    _bytes: OwnedSemaphorePermit,
}

impl Mailbox {
    /// Starts the task for the connection of `client`.
    pub(super) fn open(
        server: Arc<ServerContext>,
        client: &Client,
        timeouts: Arc<ConnectionTimeouts>,
        link: Link,
    ) -> Self {
        let (queue, messages) = mpsc::unbounded_channel();
        let closed = CancellationToken::new();
        let address = link.address();
        let credentials = Credentials::default();
        // A clone of the client would keep this mailbox, and with it the task.
        let client = client.without_extensions();
        let source = client.address;
        let failure = Arc::<OnceLock<String>>::default();

        let connection = Connection {
            server,
            link: Arc::new(link),
            timeouts,
            kept_open: None,
            authentication: Authentication::new(client, credentials.clone()),
            sessions: HashMap::new(),
            is_handling: watch::Sender::default(),
            calls: JoinSet::new(),
            uncommitted_bytes: Arc::new(Semaphore::new(UNCOMMITTED_BYTES_MAX)),
            closed: closed.clone(),
            has_subscribed: CancellationToken::new(),
            unanswered: None,
            failure: failure.clone(),
        };
        tokio::spawn(connection.run(messages, source));

        let free_bytes = Arc::new(Semaphore::new(QUEUE_BYTES_MAX));
        Self { address, queue, free_bytes, credentials, failure, _closed: Arc::new(closed.drop_guard()) }
    }

    /// The address of all drivers on this connection.
    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(super) fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    /// Records why the connection is closed, for the error that its schedulers get.
    pub(super) fn record_failure(&self, reason: impl Display) {
        self.failure.get_or_init(|| reason.to_string());
    }

    /// Queues a message as soon as there is room. Returns `None` if the task has ended.
    pub(super) async fn deliver(
        &self,
        envelope: Envelope,
        caller: Arc<Caller>,
        body: BufferedBody,
    ) -> Option<()> {
        let bytes = (body.bytes.len() + envelope.name.len() + MESSAGE_OVERHEAD).min(QUEUE_BYTES_MAX);
        let at = Instant::now();
        let bytes = self.free_bytes.clone().acquire_many_owned(bytes as u32).await.ok()?;
        self.queue.send(Received { envelope, caller, body, at, _bytes: bytes }).ok()
    }
}

struct Connection {
    server: Arc<ServerContext>,
    link: Arc<Link>,
    timeouts: Arc<ConnectionTimeouts>,
    /// Exempts the connection from the idle timeout. Drivers send no heartbeats.
    kept_open: Option<RequestGuard>,
    authentication: Authentication,
    sessions: HashMap<Pid, Session>,
    /// True while the task handles a message.
    is_handling: watch::Sender<bool>,
    /// The calls that wait for their commit.
    calls: JoinSet<()>,
    /// Limits `calls` to [`UNCOMMITTED_BYTES_MAX`].
    uncommitted_bytes: Arc<Semaphore>,
    /// Cancelled when the connection has closed.
    closed: CancellationToken,
    /// Cancelled at the first subscription.
    has_subscribed: CancellationToken,
    /// The last scheduler that has tried to authenticate or to subscribe, unless it has subscribed.
    unanswered: Option<Driver>,
    failure: Arc<OnceLock<String>>,
}

impl Connection {
    /// Serves the connection, and ends at most [`LAST_CALLS_WAIT`] plus [`DRAIN_WAIT`] after it has closed.
    async fn run(self, messages: mpsc::UnboundedReceiver<Received>, source: IpAddr) {
        let server = self.server.clone();
        let has_subscribed = self.has_subscribed.clone();
        let closed = self.closed.clone();
        let drained = CancellationToken::new();
        let linger = async {
            closed.cancelled().await;

            // A closed connection counts against no other limit.
            let permit = server.lingering_links.try_acquire(&source.to_string());
            if permit.is_some() || has_subscribed.is_cancelled() {
                let wait = if has_subscribed.is_cancelled() { LAST_CALLS_WAIT } else { DRAIN_WAIT };
                drop(timeout(wait, drained.cancelled()).await);
                drained.cancel();
                sleep(DRAIN_WAIT).await;
            }
        };

        tokio::select! {
            biased;
            () = linger => {}
            () = self.serve(messages, &drained) => {}
        }
    }

    /// Handles messages until the last one or until `drained`. Then tells the schedulers that their
    /// connection has ended.
    async fn serve(mut self, mut messages: mpsc::UnboundedReceiver<Received>, drained: &CancellationToken) {
        let handle_all = async {
            while let Some(received) = self.next(&mut messages).await {
                let from = received.envelope.from.clone();
                self.is_handling.send_replace(true);
                let handled = self.handle(received).await;
                self.is_handling.send_replace(false);
                if let Err(error) = handled {
                    self.failure.get_or_init(|| format!("a message is malformed: {error}"));
                    super::warn(&self.server, "a native driver sent a malformed message", from, error);
                    return;
                }
            }
        };
        drained.run_until_cancelled(handle_all).await;
        drained.cancel();
        drop(messages);

        self.timeouts.cut_within(Duration::ZERO);
        let error = match self.failure.get() {
            Some(reason) => format!("{DISCONNECTED}: {reason}"),
            None => DISCONNECTED.to_owned(),
        };
        join_all(self.sessions.into_values().map(|session| session.disconnect(error.clone()))).await;

        if let Some(driver) = self.unanswered {
            driver.recover_connection().await;
        }
        self.link.closed().await;
    }

    /// Waits for the next message. Meanwhile, the idle timeout applies again once no credential is left.
    async fn next(&mut self, messages: &mut mpsc::UnboundedReceiver<Received>) -> Option<Received> {
        if self.kept_open.is_some() && self.server.keys.mode == SecurityMode::Required {
            tokio::select! {
                biased;
                () = self.authentication.all_revoked() => self.kept_open = None,
                received = messages.recv() => return received,
            }
        }
        messages.recv().await
    }

    async fn handle(&mut self, received: Received) -> Result<(), DecodeError> {
        let Received { envelope: Envelope { from, name, .. }, caller, body, at, .. } = received;
        let driver = Driver {
            server: self.server.clone(),
            link: self.link.clone(),
            pid: from,
            is_handling: self.is_handling.subscribe(),
        };

        let decoded = self.decode(name.into(), body).await;
        self.sessions.retain(|_, session| session.is_open());

        match decoded? {
            Some(DriverMessage::Authenticate(scheduler)) => {
                let Some(pid) =
                    scheduler.parse::<Pid>().ok().filter(|pid| pid.address() == driver.pid.address())
                else {
                    driver.warn("ignored an authentication", "it is for a scheduler at another address");
                    return Ok(());
                };
                if self.leader(&driver).await.is_some() {
                    self.unanswered = Some(Driver { pid: pid.clone(), ..driver.clone() });
                    self.authentication.begin(&driver, pid).await;
                }
            }
            Some(DriverMessage::StartAuthentication(start)) => {
                let is_subscribed = |scheduler: &Pid| self.sessions.contains_key(scheduler);
                if self.authentication.finish(&driver, start, is_subscribed).await {
                    self.kept_open = Some(self.timeouts.busy());
                }
            }
            Some(DriverMessage::Call { call, force }) if call.r#type() == Type::Subscribe => {
                self.subscribe(driver, caller, call, force, at).await;
            }
            Some(DriverMessage::Call { call, .. }) => self.submit(&driver, caller, call).await,
            Some(DriverMessage::Deactivate) => {
                if let Some(session) = self.sessions.get(&driver.pid) {
                    session.deactivate(&caller).await;
                }
            }
            None => driver.warn("ignored a message of a native driver", "its type is unknown"),
        }
        Ok(())
    }

    /// Returns as soon as no later call can overtake this one. Frameworks launch and kill thousands of tasks
    /// one by one, so these calls must share their commits.
    async fn submit(&mut self, driver: &Driver, caller: Arc<Caller>, call: Box<Call>) {
        let Some(session) = self.sessions.get(&driver.pid) else {
            drop(call);
            return driver.refuse_call().await;
        };
        if !matches!(call.r#type(), Type::Accept | Type::Kill | Type::Revive | Type::Shutdown) {
            return session.submit(caller, call, None).await;
        }

        // Remove the calls that have finished.
        while self.calls.try_join_next().is_some() {}
        let bytes = (call.encoded_len() + MESSAGE_OVERHEAD).min(UNCOMMITTED_BYTES_MAX);
        let permit = self.uncommitted_bytes.clone().acquire_many_owned(bytes as u32).await;

        // The guard ends the wait below if the call finishes without being queued.
        let queued = CancellationToken::new();
        let result = session.submit(caller, call, Some(queued.clone()));
        let guard = queued.clone().drop_guard();
        self.calls.spawn(async move {
            result.await;
            drop((permit, guard));
        });
        queued.cancelled().await;
    }

    /// Waits for a thread as long as it takes, because the driver does not repeat a message.
    async fn decode(&self, name: Arc<str>, body: BufferedBody) -> Result<Option<DriverMessage>, DecodeError> {
        loop {
            let name = name.clone();
            match self
                .server
                .large_call_pool
                .read(body.bytes.clone(), move |body| scheduler::decode(&name, body))
                .await
            {
                Ok(decoded) => return decoded,
                Err(PoolError::Busy) => {}
                Err(PoolError::Panicked) => {
                    return Err(DecodeError::Protobuf("the decoder has failed".to_owned()));
                }
            }
        }
    }

    async fn subscribe(
        &mut self,
        driver: Driver,
        caller: Arc<Caller>,
        call: Box<Call>,
        force: bool,
        at: Instant,
    ) {
        if self.server.keys.mode == SecurityMode::Required && caller.principal().is_none() {
            // A stranger must not keep the memory of a decoded call while the master connects.
            drop(call);
            // The driver may have authenticated on a connection that has failed since.
            self.unanswered = Some(driver.clone());
            return driver.reject(&self.authentication.instructions(&self.server)).await;
        }

        let Some(leader) = self.leader(&driver).await else { return };
        if let Err(invalid) = validate(&call, caller.principal().map(|name| &**name)) {
            return driver.reject(&invalid.to_string()).await;
        }

        let subscribe = call.subscribe.unwrap_or_default();
        let current = self.sessions.get(&driver.pid).filter(|session| session.is_open_at(&leader));
        if current.is_some_and(|session| session.is_repetition(at)) {
            return;
        }
        if !self.sessions.contains_key(&driver.pid) && self.sessions.len() >= SCHEDULERS_MAX {
            return driver.reject(&format!("one program may run at most {SCHEDULERS_MAX} schedulers")).await;
        }

        self.unanswered = Some(driver.clone());
        if self.closed.is_cancelled() {
            return;
        }

        let pid = driver.pid.clone();
        // The earlier session lasts until this one exists. Its end would start the failover timeout, which
        // can be zero.
        if let Some(session) = Session::open(driver, leader, caller, subscribe, force, current).await {
            self.sessions.insert(pid, session);
            self.has_subscribed.cancel();
            self.unanswered = None;
            self.kept_open = Some(self.timeouts.busy());
        }
    }

    /// Waits up to [`LEADER_WAIT`] until this master leads.
    async fn leader(&self, driver: &Driver) -> Option<Arc<LeaderHandle>> {
        let mut leadership = self.server.leadership.clone();
        drop(timeout(LEADER_WAIT, leadership.wait_for(|now| matches!(now, Leadership::Leading(_)))).await);

        let leader = driver.leader();
        if leader.is_none() {
            let reason = "a driver cannot be redirected; give it a zk:// address, which masters serve with --zookeeper-listen";
            driver.warn("a native driver tries to subscribe, but this master does not lead", reason);
        }
        leader
    }
}

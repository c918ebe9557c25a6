//! The task that handles the messages of one connection, in the order of their arrival.

use std::{collections::HashMap, net::SocketAddr, sync::Arc, time::Duration};

use futures::future::join_all;
use http::HeaderValue;
use mesarch_http_server::{BufferedBody, Caller, Client, ConnectionTimeouts, RequestGuard};
use mesarch_libprocess::{
    Envelope, Link, Pid,
    scheduler::{self, DriverMessage},
};
use mesarch_mesos_api::{DecodeError, scheduler::validate};
use mesarch_proto::mesos::v1::scheduler::{Call, call::Type};
use mesarch_security::SecurityMode;
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    authentication::Authentication,
    session::{Driver, Session},
};
use crate::{
    blocking_pool::PoolError,
    context::ServerContext,
    leader::{LeaderHandle, leadership::Leadership},
};

/// Maximum size of the messages that wait for the task, in bytes. A larger message waits alone. At this limit the server stops
/// reading the connection.
const QUEUE_BYTES_MAX: usize = 64 * 1024;
/// Size with which each waiting message counts in addition to its body, in bytes.
const MESSAGE_OVERHEAD: usize = 512;
/// Maximum number of schedulers on one connection. A program has one connection for all its drivers.
pub(super) const SCHEDULERS_MAX: usize = 64;
/// Time after which a connection is closed unless a scheduler has authenticated or subscribed on it.
const FIRST_SCHEDULER_WITHIN: Duration = Duration::from_secs(30);
/// Maximum time that a subscription waits for this master to lead. A detector can name it a moment earlier, and the driver would
/// repeat its message only after seconds.
const LEADER_WAIT: Duration = Duration::from_secs(2);
/// Time for the messages that still wait when the connection of a subscribed scheduler closes.
const DRAIN_WAIT: Duration = Duration::from_secs(5);

/// The credentials that schedulers have proved on one connection, as values of the header `Authorization`.
pub(super) type Credentials = Arc<Mutex<HashMap<Pid, HeaderValue>>>;

/// The entry to the task of a connection. The task ends when the last clone is dropped.
#[derive(Clone, Debug)]
pub(super) struct Mailbox {
    address: SocketAddr,
    queue: mpsc::UnboundedSender<Received>,
    /// Limits `queue` to [`QUEUE_BYTES_MAX`].
    free_bytes: Arc<Semaphore>,
    credentials: Credentials,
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
        let ((queue, messages), closed) = (mpsc::unbounded_channel(), CancellationToken::new());
        let (address, credentials) = (link.address(), Credentials::default());
        // A clone of the client would keep this mailbox, and with it the task.
        let client = Client::new(client.address, client.peer.clone());
        timeouts.cut_within(FIRST_SCHEDULER_WITHIN);
        let connection = Connection {
            server,
            link: Arc::new(link),
            timeouts,
            kept_open: None,
            authentication: Authentication::new(client, credentials.clone()),
            sessions: HashMap::new(),
            has_subscribed: CancellationToken::new(),
        };
        tokio::spawn(connection.run(messages, closed.clone()));
        let free_bytes = Arc::new(Semaphore::new(QUEUE_BYTES_MAX));
        Self { address, queue, free_bytes, credentials, _closed: Arc::new(closed.drop_guard()) }
    }

    /// The address of all drivers on this connection.
    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(super) fn credential(&self, scheduler: &Pid) -> Option<HeaderValue> {
        self.credentials.lock().get(scheduler).cloned()
    }

    /// Queues a message as soon as there is room. Returns `None` if the task has ended.
    pub(super) async fn deliver(
        self,
        envelope: Envelope,
        caller: Arc<Caller>,
        body: BufferedBody,
    ) -> Option<()> {
        let Self { queue, free_bytes, _closed: closed, .. } = self;
        // The task must notice the end of the connection while this message waits.
        drop(closed);
        let bytes = (body.bytes.len() + envelope.name.len() + MESSAGE_OVERHEAD).min(QUEUE_BYTES_MAX);
        let (at, bytes) = (Instant::now(), free_bytes.acquire_many_owned(bytes as u32).await.ok()?);
        queue.send(Received { envelope, caller, body, at, _bytes: bytes }).ok()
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
    /// Cancelled at the first subscription.
    has_subscribed: CancellationToken,
}

impl Connection {
    async fn run(mut self, mut messages: mpsc::UnboundedReceiver<Received>, closed: CancellationToken) {
        let has_subscribed = self.has_subscribed.clone();
        let drained = async {
            closed.cancelled().await;
            // The link of a stranger must not outlast its connection, which alone counts against the limits.
            if has_subscribed.is_cancelled() {
                sleep(DRAIN_WAIT).await;
            }
        };
        let handle_all = async {
            while let Some(received) = messages.recv().await {
                let from = received.envelope.from.clone();
                if let Err(error) = self.handle(received).await {
                    return super::warn(
                        &self.server,
                        "a native driver sent a malformed message",
                        from,
                        error,
                    );
                }
            }
        };
        tokio::select! {
            () = handle_all => {}
            () = drained => {}
        }
        drop(messages);
        self.timeouts.cut_within(Duration::ZERO);
        drop(timeout(DRAIN_WAIT, join_all(self.sessions.into_values().map(Session::disconnect))).await);
    }

    async fn handle(&mut self, received: Received) -> Result<(), DecodeError> {
        let Received { envelope: Envelope { from, name, .. }, caller, body, at, .. } = received;
        let driver = Driver { server: self.server.clone(), link: self.link.clone(), pid: from };
        let decoded = self.decode(name.into(), body).await;
        self.sessions.retain(|_, session| session.is_open());
        match decoded? {
            Some(DriverMessage::Authenticate(scheduler)) => {
                if self.leader(&driver).await.is_some() {
                    self.authentication.begin(&driver, &scheduler).await;
                }
            }
            Some(DriverMessage::StartAuthentication(start)) => {
                if self.authentication.finish(&driver, start).await {
                    self.keep_open();
                }
            }
            Some(DriverMessage::Call { call, force }) if call.r#type() == Type::Subscribe => {
                self.subscribe(driver, caller, call, force, at).await;
            }
            Some(DriverMessage::Call { call, .. }) => match self.sessions.get(&driver.pid) {
                Some(session) => session.submit(&caller, call).await,
                None => {
                    drop(call);
                    driver.refuse_call().await;
                }
            },
            Some(DriverMessage::Deactivate) => {
                if let Some(session) = self.sessions.get(&driver.pid) {
                    session.deactivate(&caller).await;
                }
            }
            None => driver.warn("ignored a message of a native driver", "its type is unknown"),
        }
        Ok(())
    }

    /// Waits for a thread as long as it takes, because the driver does not repeat a message.
    async fn decode(&self, name: Arc<str>, body: BufferedBody) -> Result<Option<DriverMessage>, DecodeError> {
        loop {
            let name = name.clone();
            match self.server.large.read(body.bytes.clone(), move |body| scheduler::decode(&name, body)).await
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
            return driver.reject(&self.authentication.instructions(&self.server)).await;
        }
        let Some(leader) = self.leader(&driver).await else { return };
        if let Err(invalid) = validate(&call, caller.principal().map(|name| &**name)) {
            return driver.reject(&invalid.to_string()).await;
        }
        let subscribe = call.subscribe.unwrap_or_default();
        let current = self.sessions.get(&driver.pid).filter(|session| session.is_open_at(&leader));
        if current.is_some_and(|session| session.answers(&subscribe, force, at)) {
            return;
        }
        if !self.sessions.contains_key(&driver.pid) && self.sessions.len() >= SCHEDULERS_MAX {
            return driver.reject(&format!("one program may run at most {SCHEDULERS_MAX} schedulers")).await;
        }
        let (pid, is_repeated) = (driver.pid.clone(), current.is_some());
        // The earlier session lasts until this one exists. Its end would start the failover timeout, which can be zero.
        if let Some(session) = Session::open(driver, leader, caller, subscribe, force, is_repeated).await {
            self.sessions.insert(pid, session);
            self.has_subscribed.cancel();
            self.keep_open();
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

    fn keep_open(&mut self) {
        self.kept_open = Some(self.timeouts.busy());
        self.timeouts.spare();
    }
}

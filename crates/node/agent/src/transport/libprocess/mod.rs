//! Serves executors that use Mesos' old driver. Each message becomes the call of the v1 API that
//! [`crate::api::executor`] executes.
//!
//! The driver posts its messages to the agent's port, and listens for ours at the address in its pid. Three
//! facts shape this module:
//!
//! - **The driver sends no token.** The receiver of its messages is a secret of its run instead, see
//!   [`process_id`](crate::executors::executor_tokens::ExecutorTokens::process_id). Paths and the agent's own
//!   pid must therefore never be logged. The first registration fixes the driver's pid, so a secret that
//!   leaks later cannot redirect tasks.
//! - **The driver registers only once.** After a restart or a broken link, the agent must ask it to register
//!   again. The agent therefore stores the driver's pid.
//! - **The driver takes a closed connection, or a late response, for the end of the agent.** Its connection
//!   has no idle timeout, and a response only says that the message is queued.
//!
//! Each run has at most one [`driver`] task, with one link. Both end with the run.

mod driver;

use std::{collections::HashMap, fs, net::SocketAddr, sync::Arc};

use axum::body::Body;
use http::{HeaderValue, Request as HttpRequest, Response, StatusCode, header};
use hyper::body::Incoming;
use mesarch_containers::files::runs_meta;
use mesarch_http_server::node_api::endpoints::empty;
use mesarch_http_server::{BodyError, ConnectionTimeouts, RequestContext, RequestGuard, refusal};
use mesarch_libprocess::{Envelope, InvalidEnvelope, Link, Named, Pid, executor};
use mesarch_mesos_api::DecodeError;
use mesarch_proto::mesos::internal::RegisterExecutorMessage;
use mesarch_types::ContainerId;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::{
    agent_info::is_local,
    api::{
        context::HandlerContext,
        executor::{body_bytes_max, kind},
    },
    executors::containerizer::Containerizer,
    model::requests::Request,
};
use driver::{Driver, PID_FILE, QueuedCall, Registration};

/// Maximum number of calls of one driver that wait for the main loop. At this limit the server stops reading
/// its connection.
const QUEUED_CALLS_MAX: usize = 32;

/// Reason why a message is refused.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error(transparent)]
    Envelope(#[from] InvalidEnvelope),
    #[error("the receiver must be the id in the variable MESOS_SLAVE_PID of a running custom executor")]
    UnknownReceiver,
    #[error("the executor uses Mesos' old executor driver, which needs an agent with --native-executors")]
    Off,
    #[error(
        "the executor's driver listens at {0}, which is not an address of the agent's machine; let it listen at 127.0.0.1"
    )]
    ForeignAddress(SocketAddr),
    #[error("the sender is not the driver that has registered for this executor")]
    UnknownSender,
    #[error(transparent)]
    Body(#[from] BodyError),
    #[error("the message is malformed: {0}")]
    Malformed(#[from] DecodeError),
    #[error("the executor or the agent is ending")]
    Ending,
}

/// Returns the id of the receiver, if this is the path of a message.
pub(super) fn receiver(path: &str) -> Option<&str> {
    let (id, name) = path.strip_prefix('/')?.split_once('/')?;
    if name.starts_with("mesos.internal.") { Some(id) } else { None }
}

/// The drivers of all running executors.
pub(crate) struct Drivers {
    context: HandlerContext,
    containerizer: Containerizer,
    /// The agent's address, as executors know it.
    address: SocketAddr,
    is_enabled: bool,
    by_container: Mutex<HashMap<ContainerId, Mailbox>>,
}

/// The entry to the task of a driver.
struct Mailbox {
    pid: Pid,
    calls: mpsc::Sender<QueuedCall>,
    /// Exempts the connection of the newest message from the idle timeout.
    kept_open: Option<RequestGuard>,
    has_warned: bool,
}

impl Drivers {
    /// Reconnects to the drivers that an earlier agent process has stored. The containerizer must have
    /// adopted their runs. Blocking.
    pub(crate) fn recover(
        context: HandlerContext,
        containerizer: Containerizer,
        address: SocketAddr,
        is_enabled: bool,
    ) -> Arc<Self> {
        let runs = fs::read_dir(runs_meta(containerizer.work_dir())).into_iter().flatten().flatten();
        let drivers =
            Arc::new(Self { context, containerizer, address, is_enabled, by_container: Mutex::default() });

        for run in runs {
            let Ok(Ok(pid)) = fs::read_to_string(run.path().join(PID_FILE)).map(|text| text.parse()) else {
                continue;
            };
            let container = ContainerId::from(&*run.file_name().to_string_lossy());
            if is_enabled {
                let mut all = drivers.by_container.lock();
                if let Some(mailbox) = drivers.start(&container, pid, Registration::Recovered) {
                    all.insert(container, mailbox);
                }
            } else {
                tracing::warn!(%container, reason = %Refusal::Off, "cannot reconnect to an executor");
            }
        }
        drivers
    }

    /// Handles a request whose path has a [`receiver`].
    pub(super) async fn answer(
        self: &Arc<Self>,
        request: HttpRequest<Incoming>,
        timeouts: Arc<ConnectionTimeouts>,
        context: RequestContext,
    ) -> Response<Body> {
        let address = context.client.address;
        let Err(error) = self.receive(request, &timeouts, context).await else {
            return empty(StatusCode::ACCEPTED);
        };

        tracing::debug!(%address, %error, "refused a message of an executor's driver");
        let status = match &error {
            Refusal::Envelope(_) | Refusal::Malformed(_) => StatusCode::BAD_REQUEST,
            Refusal::UnknownReceiver | Refusal::UnknownSender | Refusal::ForeignAddress(_) => {
                StatusCode::FORBIDDEN
            }
            Refusal::Off => StatusCode::NOT_IMPLEMENTED,
            Refusal::Body(error) => error.status(),
            Refusal::Ending => StatusCode::SERVICE_UNAVAILABLE,
        };

        let mut response = refusal(status, &error.to_string());
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        response
    }

    async fn receive(
        self: &Arc<Self>,
        request: HttpRequest<Incoming>,
        timeouts: &Arc<ConnectionTimeouts>,
        context: RequestContext,
    ) -> Result<(), Refusal> {
        let Envelope { from, to, name } = Envelope::of(&request)?;
        let container = self.context.tokens.verify_process_id(&to).ok_or(Refusal::UnknownReceiver)?;
        let delay = self.containerizer.delay_end(&container).ok_or(Refusal::UnknownReceiver)?;
        if let Err(error) = self.check_can_serve(&from) {
            // The driver reads no response, and would wait until the registration times out.
            let message = error.to_string().into();
            let _ = self.context.requests.send(Request::RefuseExecutor { container, message }).await;
            return Err(error);
        }

        let (head, body) = request.into_parts();
        let read = async {
            let body =
                context.bodies.read_up_to(&head.headers, body, body_bytes_max(&context.bodies)).await?;
            Ok((executor::decode(&name, &body.bytes)?, body))
        };
        let (call, body) = read.await.inspect_err(|error| self.warn(&container, error))?;
        let Some(call) = call else { return Ok(()) };

        let calls = self.mailbox(container, from, &name, timeouts)?;
        // Further messages may wait in this connection until it has closed.
        context.client.extensions.lock().insert(delay.clone());
        let call = kind(&call).map(|kind| (kind, Box::new(call)));
        calls.send(QueuedCall { call, _body: body, _delay: delay }).await.map_err(|_| Refusal::Ending)
    }

    /// Logs the first unreadable message of a driver. It may have been the last update of a task.
    fn warn(&self, container: &ContainerId, reason: &Refusal) {
        if let Some(mailbox) = self.by_container.lock().get_mut(container)
            && !mailbox.has_warned
        {
            mailbox.has_warned = true;
            tracing::warn!(%container, %reason, "closing the connection of an executor's driver");
        }
    }

    fn check_can_serve(&self, driver: &Pid) -> Result<(), Refusal> {
        if !self.is_enabled {
            return Err(Refusal::Off);
        }
        // Custom executors share the agent's network, so the agent never needs to connect to another machine.
        let address = driver.address();
        if is_local(address.ip()) { Ok(()) } else { Err(Refusal::ForeignAddress(address)) }
    }

    /// Returns the queue of a run, if `sender` is its driver. The first registration starts the driver's
    /// task.
    fn mailbox(
        self: &Arc<Self>,
        container: ContainerId,
        sender: Pid,
        message_name: &str,
        timeouts: &Arc<ConnectionTimeouts>,
    ) -> Result<mpsc::Sender<QueuedCall>, Refusal> {
        let mut all = self.by_container.lock();
        if message_name == RegisterExecutorMessage::NAME && !all.contains_key(&container) {
            let mailbox = self.start(&container, sender.clone(), Registration::New);
            all.insert(container.clone(), mailbox.ok_or(Refusal::UnknownReceiver)?);
        }

        let mailbox =
            all.get_mut(&container).filter(|mailbox| mailbox.pid == sender).ok_or(Refusal::UnknownSender)?;
        mailbox.kept_open = Some(timeouts.busy());
        Ok(mailbox.calls.clone())
    }

    /// Starts the task of a driver. Returns `None` if the container's id is not one that agents create.
    fn start(
        self: &Arc<Self>,
        container: &ContainerId,
        pid: Pid,
        registration: Registration,
    ) -> Option<Mailbox> {
        let own = Pid::new(&self.context.tokens.process_id(container), self.address).ok()?;
        let link = Link::new(own, pid.address(), None);
        let driver = Driver::new(
            self.context.clone(),
            self.containerizer.clone(),
            container.clone(),
            pid.clone(),
            link,
        );

        let (calls, queue) = mpsc::channel(QUEUED_CALLS_MAX);
        let drivers = self.clone();
        let container = container.clone();
        self.context.tasks.spawn("driver of an executor", async move {
            driver.run(queue, registration).await;
            drivers.by_container.lock().remove(&container);
        });
        Some(Mailbox { pid, calls, kept_open: None, has_warned: false })
    }
}

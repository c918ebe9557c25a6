//! Calls of a subscribed framework.
//!
//! A call waits for a leader and is sent on a separate connection. It is repeated only if that is safe: the
//! call cannot have reached the master, the master confirmed that it had no effect, or executing it twice has
//! the same effect as once.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::{BoxFuture, FutureExt};
use http::{Method, Response, StatusCode, header};
use hyper::body::Incoming;
use mesarch_mesos_api::{content_type::RECORDIO, recordio};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout, timeout_at};

use super::Options;
use super::session::{ActiveSubscription, PATH, Phase, STREAM_ID};
use super::subscription_state::SubscriptionState;
use crate::ContentType;
use crate::backoff::Backoff;
use crate::error::{CallError, Ended};
use crate::http::{Connection, read_body, read_reason, request};
use crate::v1::scheduler::{Call, OfferConstraints, call};
use crate::v1::{
    AgentId, ExecutorId, ExecutorInfo, Filters, FrameworkId, FrameworkInfo, KillPolicy, Offer, OfferId,
    OperationStatus, TaskGroupInfo, TaskId, TaskInfo, TaskStatus, offer,
};

/// Maximum number of acknowledgements in one request. Masters accept no more.
const ACKNOWLEDGED_TOGETHER_MAX: usize = 256;
/// Maximum number of concurrent requests to a master that does not accept several acknowledgements in one
/// request.
const ACKNOWLEDGEMENTS_AT_ONCE: usize = 16;
/// Maximum number of idle connections. It is sufficient for a burst of acknowledgements.
const IDLE_MAX: usize = ACKNOWLEDGEMENTS_AT_ONCE;
/// Header with the encoding of the single calls in a request with several calls.
const MESSAGE_CONTENT_TYPE: &str = "message-content-type";
/// Header with the resource that the leader has exhausted.
const FULL: &str = "mesarch-full";
/// Upper bound for the `Retry-After` of a master.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(5);
/// Time after a new subscription for which the former leader can still answer a call that must not be
/// repeated.
const LAST_ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// Maximum size of a successful response, in bytes. Most have no body; the one to UPDATE_FRAMEWORK may have a
/// short one.
const ANSWER_BYTES_MAX: usize = 64 * 1024;

/// Sends calls to the leader. Cheap to clone.
///
/// A call that has returned is processed before all calls that start later. Concurrent calls have no order.
#[derive(Clone, Debug)]
pub struct Calls {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    phase: watch::Receiver<Phase>,
    terms: SubscriptionState,
    content_type: ContentType,
    call_max: Duration,
    idle: Mutex<IdleConnections>,
}

/// Idle connections to the leader of one subscription.
#[derive(Debug, Default)]
struct IdleConnections {
    /// The serial number of the subscription.
    serial: u64,
    connections: Vec<Connection>,
}

enum AttemptResult {
    Done,
    /// The call had no effect. Another attempt may succeed after the pause or with another subscription.
    NotDone {
        why: String,
        pause: Option<Duration>,
        /// The resource that the leader has exhausted, if that was the reason.
        out_of: Option<String>,
    },
    /// The call was sent, but there was no response.
    Unknown(String),
    Refused {
        status: u16,
        reason: String,
    },
}

impl Calls {
    pub(super) fn new(phase: watch::Receiver<Phase>, terms: SubscriptionState, options: &Options) -> Self {
        let content_type = options.content_type;
        let call_max = options.call_max;
        Self { shared: Arc::new(Shared { phase, terms, content_type, call_max, idle: Mutex::default() }) }
    }

    /// Launches tasks on offers of one agent. Unused resources are declined without a filter.
    ///
    /// # Errors
    /// After [`CallError::OutcomeUnknown`], the tasks may be running. Status updates show this, and
    /// [`Calls::reconcile`] requests them.
    pub async fn launch(
        &self,
        offers: impl IntoIterator<Item = OfferId>,
        tasks: impl IntoIterator<Item = TaskInfo>,
    ) -> Result<(), CallError> {
        let launch = offer::operation::Launch { task_infos: tasks.into_iter().collect() };
        let operation = offer::Operation {
            r#type: Some(offer::operation::Type::Launch as i32),
            launch: Some(launch),
            ..offer::Operation::default()
        };
        self.accept(offers, [operation], None).await
    }

    /// Launches a task group on offers of one agent: all tasks run together in one executor, or none is
    /// started. Unused resources are declined without a filter.
    ///
    /// # Errors
    /// See [`Calls::launch`].
    pub async fn launch_group(
        &self,
        offers: impl IntoIterator<Item = OfferId>,
        executor: ExecutorInfo,
        tasks: impl IntoIterator<Item = TaskInfo>,
    ) -> Result<(), CallError> {
        let task_group = TaskGroupInfo { tasks: tasks.into_iter().collect() };
        let operation = offer::Operation {
            r#type: Some(offer::operation::Type::LaunchGroup as i32),
            launch_group: Some(offer::operation::LaunchGroup { executor, task_group }),
            ..offer::Operation::default()
        };
        self.accept(offers, [operation], None).await
    }

    /// Accepts offers of one agent and role with any operations, which are applied in order.
    ///
    /// # Errors
    /// See [`Calls::launch`].
    pub async fn accept(
        &self,
        offers: impl IntoIterator<Item = OfferId>,
        operations: impl IntoIterator<Item = offer::Operation>,
        refuse: Option<Duration>,
    ) -> Result<(), CallError> {
        let accept = call::Accept {
            offer_ids: offers.into_iter().collect(),
            operations: operations.into_iter().collect(),
            filters: filters(refuse),
        };
        self.call(Call { accept: Some(accept), ..of_type(call::Type::Accept) }).await
    }

    /// Declines offers. `refuse` is the duration of the offer filter; the default is 5 s.
    pub async fn decline(
        &self,
        offers: impl IntoIterator<Item = OfferId>,
        refuse: Option<Duration>,
    ) -> Result<(), CallError> {
        let decline = call::Decline { offer_ids: offers.into_iter().collect(), filters: filters(refuse) };
        self.call(Call { decline: Some(decline), ..of_type(call::Type::Decline) }).await
    }

    /// Like [`Calls::decline`], for complete offers.
    pub async fn decline_all(&self, offers: &[Offer], refuse: Option<Duration>) -> Result<(), CallError> {
        self.decline(offers.iter().map(|offer| offer.id.clone()), refuse).await
    }

    /// Kills a task. A status update reports when it has ended.
    pub async fn kill(
        &self,
        task: &TaskId,
        agent: Option<&AgentId>,
        grace: Option<Duration>,
    ) -> Result<(), CallError> {
        let kill_policy = grace.map(|grace| KillPolicy {
            grace_period: Some(crate::v1::DurationInfo { nanoseconds: nanoseconds(grace) }),
        });
        let kill = call::Kill { task_id: task.clone(), agent_id: agent.cloned(), kill_policy };
        self.call(Call { kill: Some(kill), ..of_type(call::Type::Kill) }).await
    }

    /// Acknowledges an update, so that the master stops repeating it and sends the task's next update. Does
    /// nothing for updates without a uuid, which need no acknowledgement.
    pub async fn acknowledge(&self, status: &TaskStatus) -> Result<(), CallError> {
        match acknowledgement(status) {
            Some(call) => self.call(call).await,
            None => Ok(()),
        }
    }

    /// Acknowledges up to 256 updates in one request, which is much cheaper than single requests.
    ///
    /// If the master rejects the request, each update is acknowledged in its own request. The reason can be
    /// an older master or a single invalid acknowledgement. The result is then the first error of these
    /// requests.
    pub async fn acknowledge_together(&self, updates: &[TaskStatus]) -> Result<(), CallError> {
        let calls: Vec<Call> = updates.iter().filter_map(acknowledgement).collect();
        match &calls[..] {
            [] => return Ok(()),
            [one] => return self.call(one.clone()).await,
            _ => {}
        }
        match self.send(calls.clone()).await {
            Err(CallError::Refused { .. }) => {}
            sent => return sent,
        }
        let alone = futures::stream::iter(calls).map(|call| self.call(call));
        let answers: Vec<_> = alone.buffer_unordered(ACKNOWLEDGEMENTS_AT_ONCE).collect().await;
        answers.into_iter().collect()
    }

    /// Acknowledges an operation status, so that the master stops repeating it. Does nothing for a status
    /// without a uuid, which needs no acknowledgement.
    pub async fn acknowledge_operation(&self, status: &OperationStatus) -> Result<(), CallError> {
        let (Some(uuid), Some(operation)) = (&status.uuid, &status.operation_id) else {
            return Ok(());
        };
        let acknowledge = call::AcknowledgeOperationStatus {
            agent_id: status.agent_id.clone(),
            resource_provider_id: status.resource_provider_id.clone(),
            uuid: uuid.value.clone(),
            operation_id: operation.clone(),
        };
        let kind = of_type(call::Type::AcknowledgeOperationStatus);
        self.call(Call { acknowledge_operation_status: Some(acknowledge), ..kind }).await
    }

    /// Requests the current state of these tasks, or of all tasks if the list is empty. The answers are
    /// updates without a uuid.
    pub async fn reconcile(
        &self,
        tasks: impl IntoIterator<Item = (TaskId, Option<AgentId>)>,
    ) -> Result<(), CallError> {
        let tasks = tasks.into_iter().map(|(task_id, agent_id)| call::reconcile::Task { task_id, agent_id });
        let reconcile = call::Reconcile { tasks: tasks.collect() };
        self.call(Call { reconcile: Some(reconcile), ..of_type(call::Type::Reconcile) }).await
    }

    /// Removes the offer filters and the suppression of these roles, or of all roles if the list is empty,
    /// and requests offers.
    pub async fn revive(&self, roles: &[String]) -> Result<(), CallError> {
        let revive = call::Revive { roles: roles.to_vec() };
        self.call(Call { revive: Some(revive), ..of_type(call::Type::Revive) }).await
    }

    /// Stops offers for these roles, or for all roles if the list is empty, until [`Calls::revive`].
    pub async fn suppress(&self, roles: &[String]) -> Result<(), CallError> {
        let suppress = call::Suppress { roles: roles.to_vec() };
        self.call(Call { suppress: Some(suppress), ..of_type(call::Type::Suppress) }).await
    }

    /// Replaces the framework's description, its suppressed roles and its offer constraints. The framework id
    /// is filled in. The master rejects changes of user, principal and `checkpoint`.
    pub async fn update_framework(
        &self,
        framework_info: FrameworkInfo,
        suppressed_roles: &[String],
        offer_constraints: Option<OfferConstraints>,
    ) -> Result<(), CallError> {
        let suppressed_roles = suppressed_roles.to_vec();
        let update = call::UpdateFramework { framework_info, suppressed_roles, offer_constraints };
        self.call(Call { update_framework: Some(update), ..of_type(call::Type::UpdateFramework) }).await
    }

    /// Shuts down an executor and its tasks. [`Event::Failure`](super::Event::Failure) reports when it has
    /// ended.
    pub async fn shutdown(&self, executor: &ExecutorId, agent: &AgentId) -> Result<(), CallError> {
        let shutdown = call::Shutdown { executor_id: executor.clone(), agent_id: agent.clone() };
        self.call(Call { shutdown: Some(shutdown), ..of_type(call::Type::Shutdown) }).await
    }

    /// Sends a message to an executor. It is delivered at most once, so it is not repeated after a connection
    /// error.
    pub async fn message(
        &self,
        executor: &ExecutorId,
        agent: &AgentId,
        data: Bytes,
    ) -> Result<(), CallError> {
        let message = call::Message { agent_id: agent.clone(), executor_id: executor.clone(), data };
        self.call(Call { message: Some(message), ..of_type(call::Type::Message) }).await
    }

    /// Removes the framework and all its tasks. The subscription ends.
    pub async fn teardown(&self) -> Result<(), CallError> {
        match self.call(of_type(call::Type::Teardown)).await {
            // The framework is removed, although the answer to this call was lost or is late.
            Err(CallError::Ended(ended)) if ended.is_removal() => Ok(()),
            result => result,
        }
    }

    /// Sends any call. The framework id is filled in. Returns when a leader has accepted the call.
    pub async fn call(&self, call: Call) -> Result<(), CallError> {
        self.send(vec![call]).await
    }

    /// Sends one call, or several calls that may share a request. This is a separate function so that it is
    /// compiled in this crate, and not again in every program that uses it.
    #[inline(never)]
    fn send(&self, calls: Vec<Call>) -> BoxFuture<'_, Result<(), CallError>> {
        self.send_in_time(calls).boxed()
    }

    async fn send_in_time(&self, mut calls: Vec<Call>) -> Result<(), CallError> {
        let deadline = Instant::now() + self.shared.call_max;
        let again = calls.iter().all(|call| may_be_repeated(call.r#type()));
        let mut backoff = Backoff::new();
        let mut last = CallError::Unavailable { last: "no leader was found".to_owned() };
        // If an earlier attempt may have had an effect, the failure of a later attempt does not prove that
        // the call had none.
        let mut unknown = None;
        loop {
            let up = match timeout_at(deadline, self.subscription()).await {
                Ok(up) => up?,
                Err(_) => return Err(unknown.unwrap_or(last)),
            };
            for call in &mut calls {
                fill_in(call, &up.framework);
            }
            let tried = tokio::select! {
                tried = self.try_once(&up, &calls, deadline) => tried,
                // A leader that was lost may never answer, so the attempt ends when another subscription
                // exists.
                () = async {
                    self.replaced(&up).await;
                    if !again {
                        tokio::time::sleep(LAST_ANSWER_WITHIN).await;
                    }
                } => {
                    AttemptResult::Unknown(format!("{}: another subscription replaced this one", up.leader))
                }
            };
            let tried = match tried {
                // A SUBSCRIBE that was created before this call may still be in flight and would undo the
                // change. The call is therefore repeated if the subscription has changed.
                AttemptResult::Done if self.shared.terms.apply(&calls) && !self.stands(&up) => {
                    AttemptResult::Unknown(format!(
                        "{}: the stream ended before the response arrived",
                        up.leader
                    ))
                }
                tried => tried,
            };
            let (why, pause) = match tried {
                AttemptResult::Done => return Ok(()),
                AttemptResult::Refused { status, reason } => {
                    if self.stands(&up) {
                        return Err(CallError::Refused { status, reason });
                    }
                    (CallError::Unavailable { last: reason }, None)
                }
                AttemptResult::Unknown(cause) if !again => return Err(CallError::OutcomeUnknown { cause }),
                AttemptResult::Unknown(cause) => {
                    unknown = Some(CallError::OutcomeUnknown { cause: cause.clone() });
                    (CallError::Unavailable { last: cause }, None)
                }
                AttemptResult::NotDone { why, pause, out_of } => (not_done(why, pause, out_of), pause),
            };
            last = why;
            // The pause ends at the deadline, because another leader may accept the call until then.
            let left = deadline.saturating_duration_since(Instant::now());
            self.pause(&up, pause.unwrap_or_else(|| backoff.next()).min(left)).await;
            if Instant::now() >= deadline {
                return Err(unknown.unwrap_or(last));
            }
        }
    }

    /// Returns the result of the last attempt to subscribe, while the SDK searches for the leader.
    pub(crate) fn search_error(&self) -> Option<String> {
        match &*self.shared.phase.borrow() {
            Phase::Searching { last_error } => Some(last_error.clone()),
            Phase::Up(_) | Phase::Ended(_) => None,
        }
    }

    /// Returns true if `up` is still the current subscription. A rejection that refers to an older
    /// subscription is meaningless.
    fn stands(&self, up: &ActiveSubscription) -> bool {
        matches!(&*self.shared.phase.borrow(), Phase::Up(now) if now.serial == up.serial)
    }

    async fn subscription(&self) -> Result<ActiveSubscription, Ended> {
        let mut phase = self.shared.phase.clone();
        let decided = phase.wait_for(|phase| !matches!(phase, Phase::Searching { .. })).await;
        match decided.as_deref() {
            Ok(Phase::Up(up)) => Ok(up.clone()),
            Ok(Phase::Ended(ended)) => Err(ended.clone()),
            Ok(Phase::Searching { .. }) | Err(_) => Err(Ended::Closed),
        }
    }

    /// Waits until another subscription than `up` exists, or until the session has ended.
    async fn replaced(&self, up: &ActiveSubscription) {
        let mut phase = self.shared.phase.clone();
        let newer = phase.wait_for(|phase| matches!(phase, Phase::Up(now) if now.serial != up.serial));
        // Both results end the wait. The next attempt checks the phase itself.
        drop(newer.await);
    }

    /// Waits until another subscription exists or `pause` is over.
    async fn pause(&self, up: &ActiveSubscription, pause: Duration) {
        let _ = timeout(pause, self.replaced(up)).await;
    }

    async fn try_once(&self, up: &ActiveSubscription, calls: &[Call], deadline: Instant) -> AttemptResult {
        let not_done = |why: String| AttemptResult::NotDone { why, pause: None, out_of: None };
        let mut connection = match self.connection(up).await {
            Ok(connection) => connection,
            Err(error) => return not_done(format!("{}: {error}", up.leader)),
        };
        let content_type = self.shared.content_type;
        let stream_id = (STREAM_ID, &*up.stream_id);
        let request = match calls {
            [call] => {
                let headers = [("content-type", content_type.as_str()), stream_id];
                let body = mesarch_mesos_api::encode(content_type, call);
                request(Method::POST, &up.leader, PATH, &headers, body)
            }
            calls => {
                let each = (MESSAGE_CONTENT_TYPE, content_type.as_str());
                let headers = [("content-type", RECORDIO), each, stream_id];
                let records = calls.iter().map(|call| recordio::encode_message(content_type, call));
                let body = records.collect::<Vec<_>>().concat();
                request(Method::POST, &up.leader, PATH, &headers, body.into())
            }
        };
        let request = match request {
            Ok(request) => request,
            Err(error) => return not_done(error.to_string()),
        };
        let within = deadline.saturating_duration_since(Instant::now());
        match connection.send(request, within).await {
            Ok(response) => self.classify_response(response, up, connection).await,
            Err(error) if error.may_have_arrived() => {
                AttemptResult::Unknown(format!("{}: {error}", up.leader))
            }
            Err(error) => not_done(format!("{}: {error}", up.leader)),
        }
    }

    async fn classify_response(
        &self,
        response: Response<Incoming>,
        up: &ActiveSubscription,
        connection: Connection,
    ) -> AttemptResult {
        let status = response.status();
        if status.is_success() {
            // The connection can be reused only after the body was read.
            if read_body(response, ANSWER_BYTES_MAX, crate::http::CONNECT_MAX).await.is_ok() {
                self.give_back(up, connection);
            }
            return AttemptResult::Done;
        }
        let pause = retry_after(&response);
        let out_of = out_of(&response);
        let reason = read_reason(response).await;
        match status {
            // Mesos uses the same status for a framework that is not subscribed, which a retry can change.
            StatusCode::FORBIDDEN if reason.starts_with("Not authorized") => {
                AttemptResult::Refused { status: status.as_u16(), reason }
            }
            // The master also ends the stream of an expired token, and the next one may have a new token.
            StatusCode::UNAUTHORIZED
            | StatusCode::TEMPORARY_REDIRECT
            | StatusCode::FORBIDDEN
            | StatusCode::TOO_MANY_REQUESTS => AttemptResult::NotDone { why: reason, pause, out_of },
            // With `Retry-After`, the leader confirms that the call had no effect. Without it, the outcome is
            // unknown.
            StatusCode::SERVICE_UNAVAILABLE if pause.is_some() => {
                AttemptResult::NotDone { why: reason, pause, out_of }
            }
            status if status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED => {
                AttemptResult::Unknown(reason)
            }
            status => AttemptResult::Refused { status: status.as_u16(), reason },
        }
    }

    async fn connection(&self, up: &ActiveSubscription) -> Result<Connection, crate::http::TransportError> {
        if let Some(connection) = self.take_idle(up) {
            return Ok(connection);
        }
        Connection::open(&up.access, crate::MachineRole::Master, &up.leader).await
    }

    fn take_idle(&self, up: &ActiveSubscription) -> Option<Connection> {
        let mut idle = self.shared.idle.lock();
        if idle.serial != up.serial {
            *idle = IdleConnections { serial: up.serial, connections: Vec::new() };
        }
        std::iter::from_fn(|| idle.connections.pop()).find(Connection::is_ready)
    }

    fn give_back(&self, up: &ActiveSubscription, connection: Connection) {
        let mut idle = self.shared.idle.lock();
        if idle.serial == up.serial && idle.connections.len() < IDLE_MAX {
            idle.connections.push(connection);
        }
    }
}

/// Sends queued acknowledgements until the queue closes.
///
/// Acknowledgements that arrive during a request are sent together in the next one. Failed ones are not
/// repeated, because the agents repeat their updates.
pub(super) async fn acknowledge_all(calls: Calls, mut queue: mpsc::Receiver<TaskStatus>) {
    let mut updates = Vec::new();
    while queue.recv_many(&mut updates, ACKNOWLEDGED_TOGETHER_MAX).await > 0 {
        if let Err(error) = calls.acknowledge_together(&updates).await {
            tracing::debug!(%error, updates = updates.len(), "acknowledgements failed");
        }
        updates.clear();
    }
}

/// Creates the acknowledgement for an update, if it needs one.
fn acknowledgement(status: &TaskStatus) -> Option<Call> {
    let acknowledge = call::Acknowledge {
        agent_id: status.agent_id.clone()?,
        task_id: status.task_id.clone(),
        uuid: status.uuid.clone()?,
    };
    Some(Call { acknowledge: Some(acknowledge), ..of_type(call::Type::Acknowledge) })
}

/// Returns true if executing the call twice has the same effect as once. A second ACCEPT could launch a task
/// again that has ended meanwhile, and a second MESSAGE would be delivered again.
fn may_be_repeated(kind: call::Type) -> bool {
    use call::Type;
    match kind {
        Type::Accept | Type::Message | Type::Subscribe | Type::Unknown => false,
        Type::Teardown
        | Type::Decline
        | Type::AcceptInverseOffers
        | Type::DeclineInverseOffers
        | Type::Revive
        | Type::Kill
        | Type::Shutdown
        | Type::Acknowledge
        | Type::AcknowledgeOperationStatus
        | Type::Reconcile
        | Type::ReconcileOperations
        | Type::Request
        | Type::Suppress
        | Type::UpdateFramework => true,
    }
}

fn retry_after(response: &Response<Incoming>) -> Option<Duration> {
    let seconds = response.headers().get(header::RETRY_AFTER)?.to_str().ok()?.parse().ok()?;
    Some(Duration::from_secs(seconds).min(RETRY_AFTER_MAX))
}

/// The exhausted resource, if the leader names one as the reason for the rejection.
fn out_of(response: &Response<Incoming>) -> Option<String> {
    Some(response.headers().get(FULL)?.to_str().ok()?.to_owned())
}

/// The error of a call that had no effect, in case there is no time for another attempt.
fn not_done(reason: String, pause: Option<Duration>, out_of: Option<String>) -> CallError {
    match out_of {
        Some(what) => CallError::Full { what, reason, retry_after: pause.unwrap_or(crate::backoff::LONGEST) },
        None => CallError::Unavailable { last: reason },
    }
}

/// Fills in the framework id in all fields that need it.
fn fill_in(call: &mut Call, framework: &FrameworkId) {
    call.framework_id = Some(framework.clone());
    if let Some(update) = &mut call.update_framework {
        update.framework_info.id = Some(framework.clone());
    }
}

fn of_type(kind: call::Type) -> Call {
    Call { r#type: Some(kind as i32), ..Call::default() }
}

fn filters(refuse: Option<Duration>) -> Option<Filters> {
    refuse.map(|refuse| Filters { refuse_seconds: Some(refuse.as_secs_f64()) })
}

fn nanoseconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}

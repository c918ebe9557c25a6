//! The scheduler API, independent of the protocol.
//!
//! The handlers of HTTP, gRPC and libprocess decode a call, pass it to [`subscribe()`] or [`submit`], and
//! encode the result.

mod accept;
pub(crate) mod agent_resource_limits;
pub(crate) mod framework_validation;
pub(crate) mod operation_validation;
mod operations;
pub(crate) mod reconcile;
mod subscribe;
pub(crate) mod task_validation;
mod update_framework;

use std::{collections::BTreeSet, future::Future, sync::Arc, time::Duration};

use futures::{FutureExt, TryFutureExt};
use mesarch_consensus::{ProposalError, ResourceExhausted};
use mesarch_fault_injection::{Fault, on};
use mesarch_http_server::{Caller, CallerKind};
use mesarch_mesos_api::scheduler::InvalidCall;
use mesarch_proto::cluster::ErrorCode;
use mesarch_proto::{
    link,
    mesos::v1::{
        FrameworkInfo,
        scheduler::{Call, call, call::Type},
    },
};
use mesarch_state::{
    Command, Outcome,
    command::{
        AcknowledgeUpdates, Acknowledgement, AnswerInverseOffers, DeactivateFramework, DeclineOffers,
        ExecutorKey, FrameworkRoles, Refuse, RequestKill, Teardown,
    },
    outcome::CommandRejection,
};
use mesarch_types::{
    AgentId, ClusterId, FrameworkId, Millis, OfferId, REFUSE_DEFAULT, REFUSE_MAX, Role, TaskId, UpdateUuid,
};
use prost::Message;
use tokio_util::sync::CancellationToken;

use crate::{
    blocking_pool::PoolError,
    context::ServerContext,
    leader::{
        Encoded, EnqueueError, LeaderHandle, agent_link_codec,
        requirements::LevelTooLow,
        scheduler_streams::{LastCall, Stream, Suppressed},
        spec_conversion,
    },
    metrics,
    replica::state_machine::CommandResult,
    security::authorization::{Forbidden, check_owner},
};

pub(crate) use subscribe::{StreamRequest, Subscription, subscribe};

/// Maximum time for queueing a call. It includes the wait for earlier calls of the same framework and for a
/// slot in the proposal queue.
const PERMIT_WAIT: Duration = Duration::from_secs(1);

/// Maximum time that a request waits for the result of its command. After this time the outcome of the call
/// is unknown.
const DECISION_WAIT: Duration = Duration::from_secs(30);

/// Reason why a call was rejected. Unless the message says otherwise, the call had no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CallError {
    /// The call is malformed.
    #[error("Failed to validate scheduler::Call: {0}")]
    Invalid(#[from] InvalidCall),
    /// SUBSCRIBE contains a stream id. The master assigns the id.
    #[error("Subscribe calls should not include the 'Mesos-Stream-Id' header")]
    StreamIdOnSubscribe,
    /// The requested id for a new stream is not a UUID.
    #[error("'Mesarch-Stream-Id' must be a UUID")]
    NoUuid,
    /// The client expects another cluster.
    #[error("this master belongs to cluster {own}, not to {wanted}; nothing was done")]
    OtherCluster {
        /// Cluster id of this master.
        own: ClusterId,
        /// Cluster id that the client expects.
        wanted: String,
    },
    /// The framework does not exist or was removed.
    #[error("Framework cannot be found")]
    UnknownFramework,
    /// The framework has no stream on this master.
    #[error("Framework is not subscribed")]
    NotSubscribed,
    /// The call does not name its stream.
    #[error("All non-subscribe calls should include the 'Mesos-Stream-Id' header")]
    NoStreamId,
    /// A newer subscription has replaced the stream.
    #[error(
        "The stream ID included in this request didn't match the stream ID currently associated with the framework"
    )]
    WrongStreamId,
    /// The type of the call is UNKNOWN.
    #[error("Received 'UNKNOWN' call")]
    UnknownType,
    /// This part of the API is not implemented yet.
    #[error("not implemented: {0}")]
    NotImplemented(String),
    /// The FrameworkInfo is invalid.
    #[error("{0}")]
    Framework(String),
    /// The calls of one request belong to different frameworks, or are not all ACKNOWLEDGE calls. Contains
    /// the number of the first such call.
    #[error(
        "a request with several calls may contain only ACKNOWLEDGE calls of one framework: call {0} is not one"
    )]
    NotTogether(usize),
    /// The call launches too many tasks.
    #[error("ACCEPT: {tasks} tasks exceed the limit of {max}")]
    TooManyTasks {
        /// Number of tasks in the call.
        tasks: usize,
        /// Maximum number of tasks.
        max: usize,
    },
    /// The call contains too many operations.
    #[error("ACCEPT: {operations} operations exceed the limit of {max}")]
    TooManyOperations {
        /// Number of operations in the call.
        operations: usize,
        /// Maximum number of operations.
        max: usize,
    },
    /// The call does not fit into a log entry.
    #[error("the call is too large: {bytes} bytes exceed the limit of {max} bytes")]
    TooLarge {
        /// Size of the encoded command.
        bytes: usize,
        /// Maximum size.
        max: usize,
    },
    /// See [`EnqueueError::Unreadable`].
    #[error("{}; nothing was done", EnqueueError::Unreadable)]
    Unreadable,
    /// Not all masters support the call.
    #[error(transparent)]
    Level(LevelTooLow),
    /// The caller may not do this.
    #[error(transparent)]
    Forbidden(#[from] Forbidden),
    /// The user's share of the outboxes is full.
    #[error(
        "the frameworks of this user have too many unread events; nothing was done, read their streams or remove them"
    )]
    Unread,
    /// The call could not be queued in time.
    #[error("the leader is overloaded; nothing was done, try again")]
    Busy,
    /// The leader runs low on disk space, memory or file descriptors.
    #[error("the leader accepts no new work: {0}; nothing was done, try again")]
    Full(ResourceExhausted),
    /// This master no longer leads.
    #[error("this master does not lead any more; nothing was done")]
    LeadershipLost,
    /// The outcome is unknown. This is the only error after which the call may have had an effect.
    #[error("the outcome of the call is unknown: it may have been carried out")]
    Unknown,
}

impl From<PoolError> for CallError {
    fn from(error: PoolError) -> Self {
        match error {
            PoolError::Busy => Self::Busy,
            PoolError::Panicked => Self::Unknown,
        }
    }
}

impl CallError {
    pub(crate) fn code(&self) -> ErrorCode {
        match self {
            Self::Invalid(_)
            | Self::Framework(_)
            | Self::StreamIdOnSubscribe
            | Self::NoUuid
            | Self::OtherCluster { .. }
            | Self::NotTogether(_)
            | Self::Unreadable
            | Self::NoStreamId
            | Self::WrongStreamId => ErrorCode::Invalid,
            Self::UnknownFramework => ErrorCode::UnknownFramework,
            Self::NotSubscribed | Self::Forbidden(_) => ErrorCode::Forbidden,
            Self::Level(_) => ErrorCode::FailedPrecondition,
            Self::TooManyTasks { .. } | Self::TooManyOperations { .. } | Self::TooLarge { .. } => {
                ErrorCode::TooLarge
            }
            Self::UnknownType | Self::NotImplemented(_) => ErrorCode::NotImplemented,
            Self::Busy | Self::Unread | Self::Full(_) => ErrorCode::Busy,
            Self::LeadershipLost => ErrorCode::LeadershipLost,
            Self::Unknown => ErrorCode::OutcomeUnknown,
        }
    }
}

impl From<EnqueueError> for CallError {
    fn from(error: EnqueueError) -> Self {
        match error {
            EnqueueError::NotLeader => Self::LeadershipLost,
            EnqueueError::Busy => Self::Busy,
            EnqueueError::TooLarge { bytes, max } => Self::TooLarge { bytes, max },
            EnqueueError::Unreadable => Self::Unreadable,
            EnqueueError::Level(level) => Self::Level(level),
        }
    }
}

/// Replaces [`CallError::Busy`] with the exhausted resource, if there is one.
fn explained(server: &ServerContext, error: CallError) -> CallError {
    match error {
        CallError::Busy => server.consensus.status().full.map_or(CallError::Busy, CallError::Full),
        other => other,
    }
}

/// Waits for the result of a command, for at most [`DECISION_WAIT`].
pub(crate) async fn decided(
    resolved: impl Future<Output = Result<CommandResult, ProposalError>>,
) -> Result<CommandResult, CallError> {
    match tokio::time::timeout(DECISION_WAIT, resolved).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(ProposalError::NotCommitted)) => Err(CallError::LeadershipLost),
        Ok(Err(ProposalError::Unknown)) | Err(_) => Err(CallError::Unknown),
    }
}

/// Limits the time for queueing a call to [`PERMIT_WAIT`]. After a timeout the call is not in the queue and
/// has no effect.
///
/// This is not an async function, because its future would contain `proposing` twice and the future of a call
/// is moved as a whole.
fn in_time<T>(
    proposing: impl Future<Output = Result<T, CallError>>,
) -> impl Future<Output = Result<T, CallError>> {
    tokio::time::timeout(PERMIT_WAIT, proposing).map(|proposed| {
        proposed.unwrap_or_else(|_| {
            metrics::busy();
            Err(CallError::Busy)
        })
    })
}

/// Context of one call whose framework and stream are verified.
struct CallContext<'a> {
    server: &'a ServerContext,
    leader: &'a LeaderHandle,
    caller: &'a Caller,
    stream: Arc<Stream>,
    /// Cancelled as soon as the command is queued, if the call then waits for its commit.
    queued: Option<&'a CancellationToken>,
}

/// Executes a well-formed call other than SUBSCRIBE.
///
/// Most calls return after their command is committed. DECLINE, SUPPRESS, ACKNOWLEDGE and the answers to
/// inverse offers return as soon as the command is queued. If such a command is lost, a new subscription or a
/// repeated update of the agent repairs the loss. For the other calls, `queued` is cancelled at that time:
/// later calls cannot overtake them any more.
///
/// The future of a request is moved several times before it runs. To keep it small, the call and the large,
/// less frequent branches are boxed.
pub(crate) async fn submit(
    server: &ServerContext,
    leader: &LeaderHandle,
    caller: &Caller,
    call: Box<Call>,
    kind: Type,
    stream_id: Option<&str>,
    queued: Option<&CancellationToken>,
) -> Result<(), CallError> {
    let stream = admit(server, caller, &call, stream_id)?;
    metrics::called(kind);
    stream.call_count.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    if matches!(kind, Type::Decline | Type::Kill | Type::Shutdown) {
        let charged =
            server.reserve_shares.charge(server.consensus.shortage(), caller, || call.encoded_len());
        charged.map_err(CallError::Full)?;
    }
    let context = CallContext { server, leader, caller, stream, queued };
    match kind {
        Type::Teardown => Box::pin(context.teardown()).await,
        Type::Accept => Box::pin(context.accept(present(call.accept, "accept")?)).await,
        Type::Decline => context.decline(present(call.decline, "decline")?).await,
        Type::Revive => Box::pin(context.revive(call.revive.unwrap_or_default().roles)).await,
        Type::Suppress => context.suppress(call.suppress.unwrap_or_default().roles).await,
        Type::Kill => Box::pin(context.kill(present(call.kill, "kill")?)).await,
        Type::Shutdown => Box::pin(context.shutdown(present(call.shutdown, "shutdown")?)).await,
        Type::Acknowledge => context.acknowledge([present(call.acknowledge, "acknowledge")?]).await,
        Type::Reconcile => Box::pin(context.reconcile(present(call.reconcile, "reconcile")?)).await,
        Type::Message => {
            context.message(present(call.message, "message")?);
            Ok(())
        }
        Type::Request => {
            tracing::debug!(framework = %context.stream.framework, "REQUEST is accepted and ignored");
            Ok(())
        }
        Type::AcceptInverseOffers => {
            let call = present(call.accept_inverse_offers, "accept_inverse_offers")?;
            context.answer_inverse(call.inverse_offer_ids, true, call.filters.as_ref()).await
        }
        Type::DeclineInverseOffers => {
            let call = present(call.decline_inverse_offers, "decline_inverse_offers")?;
            context.answer_inverse(call.inverse_offer_ids, false, call.filters.as_ref()).await
        }
        Type::UpdateFramework => {
            Box::pin(context.update_framework(present(call.update_framework, "update_framework")?)).await
        }
        Type::AcknowledgeOperationStatus => {
            let acknowledge = call.acknowledge_operation_status;
            context.acknowledge_operation(present(acknowledge, "acknowledge_operation_status")?).await
        }
        Type::ReconcileOperations => {
            let requested = present(call.reconcile_operations, "reconcile_operations")?;
            Box::pin(context.reconcile_operations(requested)).await
        }
        Type::Unknown => Err(CallError::UnknownType),
        // All callers handle SUBSCRIBE before they call this function.
        Type::Subscribe => Err(CallError::Invalid(InvalidCall::NoType)),
    }
}

/// Executes several well-formed ACKNOWLEDGE calls of one framework. Either all of them are queued or none.
pub(crate) async fn acknowledge_together(
    server: &ServerContext,
    leader: &LeaderHandle,
    caller: &Caller,
    calls: Vec<Call>,
    stream_id: Option<&str>,
) -> Result<(), CallError> {
    let Some(first) = calls.first() else { return Ok(()) };
    let stream = admit(server, caller, first, stream_id)?;
    let framework = first.framework_id.clone();
    let is_other = |call: &Call| call.r#type() != Type::Acknowledge || call.framework_id != framework;
    if let Some(position) = calls.iter().position(is_other) {
        return Err(CallError::NotTogether(position + 1));
    }
    for _ in &calls {
        metrics::called(Type::Acknowledge);
    }
    CallContext { server, leader, caller, stream, queued: None }
        .acknowledge(calls.into_iter().filter_map(|call| call.acknowledge))
        .await
}

/// Deactivates the framework of a native driver that has aborted. The v1 API has no such call.
pub(crate) async fn deactivate(
    server: &ServerContext,
    leader: &LeaderHandle,
    caller: &Caller,
    framework: &FrameworkId,
    stream_id: &str,
) -> Result<(), CallError> {
    let stream = admit_framework(server, caller, framework, Some(stream_id))?;
    let command = DeactivateFramework { framework: framework.clone(), stream: stream.epoch };
    let context = CallContext { server, leader, caller, stream, queued: None };
    context.commit(Command::DeactivateFramework(command)).await.map(drop)
}

/// Gives a framework without a principal that of its caller, and one without a user the caller's own, or
/// else that of its team.
fn fill_defaults(info: &mut FrameworkInfo, caller: &Caller) {
    // Every user of its role could take over a framework without a principal, also a run of root.
    if info.principal.is_none() && matches!(caller.kind, CallerKind::User(_) | CallerKind::Master) {
        info.principal = Some(caller.name().to_owned());
    }
    let role = info.roles.first().map_or(info.role(), String::as_str);
    let rights = caller.permissions.rights();
    if info.user.is_empty()
        && let Some(team) = rights.team_with(role)
    {
        info.user.clone_from(rights.unix_user.as_ref().unwrap_or(&team.unix_user));
    }
}

fn present<T>(message: Option<T>, name: &'static str) -> Result<T, CallError> {
    message.ok_or(CallError::Invalid(InvalidCall::Missing(name)))
}

/// Refuses a call that does not name the framework's newest stream, so that a replaced scheduler cannot act.
fn check_stream_id(given: Option<&str>, current: &str) -> Result<(), CallError> {
    if given.ok_or(CallError::NoStreamId)? == current { Ok(()) } else { Err(CallError::WrongStreamId) }
}

/// Checks the framework id, the principal and the stream id of a call, and returns the framework's stream.
fn admit(
    server: &ServerContext,
    caller: &Caller,
    call: &Call,
    stream_id: Option<&str>,
) -> Result<Arc<Stream>, CallError> {
    let id = call.framework_id.as_ref().ok_or(CallError::Invalid(InvalidCall::Missing("framework_id")))?;
    admit_framework(server, caller, &FrameworkId::from(id.value.as_str()), stream_id)
}

fn admit_framework(
    server: &ServerContext,
    caller: &Caller,
    id: &FrameworkId,
    stream_id: Option<&str>,
) -> Result<Arc<Stream>, CallError> {
    let published = server.newest();
    let framework = published.state.framework(id).ok_or(CallError::UnknownFramework)?;
    check_owner(caller, &framework.spec)?;
    let (current, epoch) =
        framework.stream().filter(|_| framework.is_connected()).ok_or(CallError::NotSubscribed)?;
    check_stream_id(stream_id, current.as_str())?;
    server.streams.get(id).filter(|stream| stream.epoch == epoch).ok_or(CallError::NotSubscribed)
}

impl CallContext<'_> {
    fn framework(&self) -> FrameworkId {
        self.stream.framework.clone()
    }

    /// Queues a command after all earlier calls of the framework. Does not wait for the commit.
    fn enqueue(&self, command: Command) -> impl Future<Output = Result<(), CallError>> {
        let encoded = Encoded::from(&command);
        let leaves_suppression = matches!(
            command,
            Command::DeclineOffers(_)
                | Command::AcknowledgeUpdates(_)
                | Command::AcknowledgeOperation(_)
                | Command::AnswerInverseOffers(_)
        );
        in_time(async move {
            let mut calls = self.stream.calls.lock().await;
            calls.last = LastCall::Proposed(self.leader.propose(encoded).await?);
            if !leaves_suppression {
                calls.suppressed = None;
            }
            Ok(())
        })
        .map_err(|error| explained(self.server, error))
    }

    /// Commits a command after all earlier calls of the framework.
    async fn commit(&self, command: Command) -> Result<Outcome, CallError> {
        self.commit_encoded(Encoded::from(&command)).await
    }

    /// Like [`CallContext::commit`], for a command that is already encoded.
    async fn commit_encoded(&self, encoded: Encoded) -> Result<Outcome, CallError> {
        let proposing = async {
            let mut calls = self.stream.calls.lock().await;
            let proposed = self.leader.propose(encoded).await?.watched();
            calls.last = LastCall::Watched(proposed.clone());
            calls.suppressed = None;
            Ok(proposed)
        };
        let proposed = in_time(proposing).await.map_err(|error| explained(self.server, error))?;
        self.queued.inspect(|queued| queued.cancel());
        // Injected bug: responds before the command is committed.
        if on(Fault::AnswerBeforeCommit) {
            return Ok(Outcome::Done);
        }
        let answer = decided(proposed.resolved()).await?;
        if let Outcome::Refused(refusal) = &answer.outcome {
            tracing::debug!(framework = %self.stream.framework, %refusal, "a call had no effect");
        }
        Ok(answer.outcome)
    }

    async fn teardown(&self) -> Result<(), CallError> {
        tracing::info!(framework = %self.stream.framework, principal = self.caller.name(), "a framework tears itself down");
        self.commit(Command::Teardown(Teardown { framework: self.framework() })).await.map(drop)
    }

    async fn decline(&self, decline: call::Decline) -> Result<(), CallError> {
        let command = DeclineOffers {
            framework: self.framework(),
            offers: offer_ids(decline.offer_ids),
            refuse: refuse(decline.filters.as_ref()),
        };
        self.enqueue(Command::DeclineOffers(command)).await
    }

    /// Ignores inverse offers that are not outstanding, as Mesos does. If none is left, no command is
    /// proposed. Every inverse offer that a framework knows was committed before, so the state of this master
    /// contains it.
    async fn answer_inverse(
        &self,
        offers: Vec<mesarch_proto::mesos::v1::OfferId>,
        accepted: bool,
        filters: Option<&mesarch_proto::mesos::v1::Filters>,
    ) -> Result<(), CallError> {
        let answered: BTreeSet<OfferId> = offer_ids(offers).into_iter().collect();
        let known = self.server.newest().state.inverse_offers_of(&self.stream.framework);
        let known = known.into_iter().map(|(_, offer)| offer.id);
        let offers: Vec<OfferId> = known.filter(|id| answered.contains(id)).collect();
        if offers.is_empty() {
            return Ok(());
        }
        let command =
            AnswerInverseOffers { framework: self.framework(), offers, accepted, refuse: refuse(filters) };
        self.enqueue(Command::AnswerInverseOffers(command)).await
    }

    /// Waits for the commit, because nothing repeats a lost REVIVE: a framework that resumes its stream keeps
    /// its filters.
    async fn revive(&self, roles: Vec<String>) -> Result<(), CallError> {
        self.commit(Command::Revive(self.roles(roles))).await.map(drop)
    }

    /// Skips a SUPPRESS that repeats the previous one, see `Calls::suppressed`.
    async fn suppress(&self, roles: Vec<String>) -> Result<(), CallError> {
        let command = self.roles(roles);
        let requested = Suppressed { term: self.leader.term, roles: command.roles.clone() };
        let proposing = async {
            let mut calls = self.stream.calls.lock().await;
            if calls.suppressed.as_ref() == Some(&requested) {
                return Ok(());
            }
            let encoded = Encoded::from(&Command::Suppress(command));
            calls.last = LastCall::Proposed(self.leader.propose(encoded).await?);
            calls.suppressed = Some(requested);
            Ok(())
        };
        in_time(proposing).await.map_err(|error| explained(self.server, error))
    }

    /// Converts the role names without checking them. If a role is invalid or does not belong to the
    /// framework, `apply` ignores the whole call, as Mesos does.
    fn roles(&self, roles: Vec<String>) -> FrameworkRoles {
        FrameworkRoles { framework: self.framework(), roles: roles.into_iter().map(Role::from).collect() }
    }

    async fn kill(&self, kill: call::Kill) -> Result<(), CallError> {
        let task = TaskId::from(kill.task_id.value);
        let agent = kill.agent_id.map(|id| AgentId::from(id.value));
        let command = RequestKill {
            framework: self.framework(),
            task: task.clone(),
            agent: agent.clone(),
            policy: kill.kill_policy.map(|policy| policy.encode_to_vec().into()),
        };
        if self.commit(Command::RequestKill(command)).await?
            == Outcome::Refused(CommandRejection::UnknownTask)
        {
            reconcile::answer(&self.server.handles, &self.stream, vec![(task, agent)]);
        }
        Ok(())
    }

    async fn shutdown(&self, shutdown: call::Shutdown) -> Result<(), CallError> {
        let key = ExecutorKey {
            framework: self.framework(),
            agent: shutdown.agent_id.value.into(),
            executor: shutdown.executor_id.value.into(),
        };
        self.commit(Command::RequestShutdown(key)).await.map(drop)
    }

    /// Queues all acknowledgements in one command, or none of them.
    async fn acknowledge(&self, calls: impl IntoIterator<Item = call::Acknowledge>) -> Result<(), CallError> {
        let item = |acknowledge: call::Acknowledge| {
            let uuid = UpdateUuid::try_from(acknowledge.uuid.as_ref())
                .map_err(|_| CallError::Invalid(InvalidCall::BadUuid(acknowledge.uuid.len())))?;
            Ok::<_, CallError>(Acknowledgement {
                framework: self.framework(),
                agent: acknowledge.agent_id.value.into(),
                task: acknowledge.task_id.value.into(),
                uuid,
            })
        };
        let items = calls.into_iter().map(item).collect::<Result<_, _>>()?;
        self.enqueue(Command::AcknowledgeUpdates(AcknowledgeUpdates { items })).await
    }

    /// Sends a message to an executor. The message is lost if the agent is disconnected or reads too slowly.
    fn message(&self, message: call::Message) {
        let published = self.server.newest();
        let state = &published.state;
        let agent = state.agent(&AgentId::from(message.agent_id.value));
        let agent = agent.filter(|agent| state.is_attached(agent));
        let Some(agent) = agent else { return };
        let Some(data) = self.server.links.admit_scheduler_message(agent.link, message.data) else { return };
        let message = link::SchedulerMessage {
            framework: self.stream.framework.to_string(),
            executor: message.executor_id.value,
            data,
        };
        let message = agent_link_codec::scheduler_message(&published.state, self.leader.term, message);
        self.server.links.send(agent.link, message);
    }

    /// Waits until the local state contains all earlier calls of the framework. Returns an error unless a
    /// quorum confirms that this master still leads.
    async fn caught_up(&self) -> Result<(), CallError> {
        self.server.consensus.read_barrier().await.map_err(|_| CallError::LeadershipLost)?;
        let last = self.stream.calls.lock().await.last.watch();
        if let Some(last) = last {
            self.leader.flush_batch();
            decided(last.resolved()).await?;
        }
        Ok(())
    }

    async fn reconcile(&self, reconcile: call::Reconcile) -> Result<(), CallError> {
        self.caught_up().await?;
        let requested = reconcile.tasks;
        let is_large =
            reconcile::is_large(&self.server.newest().state, &self.stream.framework, requested.len());
        let handles = self.server.handles.clone();
        let stream = self.stream.clone();
        let answer = move || {
            let requested = requested.into_iter();
            let requested =
                requested.map(|task| (task.task_id.value.into(), task.agent_id.map(|id| id.value.into())));
            reconcile::answer(&handles, &stream, requested.collect());
        };
        if is_large {
            self.server.large_call_pool.run(answer).await?;
        } else {
            answer();
        }
        Ok(())
    }
}

fn offer_ids(ids: Vec<mesarch_proto::mesos::v1::OfferId>) -> Vec<OfferId> {
    ids.into_iter().map(|id| OfferId::from(id.value)).collect()
}

/// Returns the filter duration: 5 s if the call has none or an invalid one, and at most one year.
fn refuse(filters: Option<&mesarch_proto::mesos::v1::Filters>) -> Refuse {
    let seconds = filters.map_or(REFUSE_DEFAULT.0 as f64 / 1000.0, |filters| filters.refuse_seconds());
    let duration = if seconds >= 0.0 { spec_conversion::millis(seconds) } else { REFUSE_DEFAULT };
    Refuse { duration: duration.min(REFUSE_MAX).max(Millis::ZERO) }
}

#[cfg(test)]
mod tests {
    use mesarch_proto::mesos::v1::Filters;

    use super::*;

    #[test]
    fn offer_filters_last_5_seconds_by_default_and_at_most_a_year() {
        let check = |filters: Option<Option<f64>>, expect: u64| {
            let filters = filters.map(|refuse_seconds| Filters { refuse_seconds });
            assert_eq!(refuse(filters.as_ref()).duration, Millis(expect), "{filters:?}");
        };
        check(None, 5000);
        check(Some(None), 5000);
        check(Some(Some(0.0)), 0);
        check(Some(Some(1.5)), 1500);
        check(Some(Some(-1.0)), 5000);
        check(Some(Some(f64::NAN)), 5000);
        check(Some(Some(f64::INFINITY)), REFUSE_MAX.0);
    }

    #[tokio::test]
    async fn a_call_that_cannot_be_queued_in_a_second_is_rejected() {
        let began = std::time::Instant::now();
        let turn = tokio::sync::Mutex::new(());
        let _earlier = turn.lock().await;
        let refused = in_time(async {
            let _turn = turn.lock().await;
            Ok(())
        });
        assert_eq!(refused.await, Err(CallError::Busy));
        assert!(began.elapsed() >= PERMIT_WAIT);
        assert_eq!(in_time(async { Ok(7) }).await, Ok(7));
    }

    #[test]
    fn only_the_framework_of_an_anonymous_caller_has_no_owner() {
        for (kind, owner) in [(CallerKind::Master, Some("(master)")), (CallerKind::Anonymous, None)] {
            let mut info = FrameworkInfo::default();
            fill_defaults(&mut info, &Caller::admin(kind));
            assert_eq!(info.principal.as_deref(), owner);
        }
    }

    #[test]
    fn a_call_needs_the_current_stream_id() {
        assert!(check_stream_id(Some("a"), "a").is_ok());
        assert!(matches!(check_stream_id(Some("b"), "a"), Err(CallError::WrongStreamId)));
        assert!(matches!(check_stream_id(None, "a"), Err(CallError::NoStreamId)));
    }
}

//! Converts between the messages of scheduler drivers and the calls and events of the v1 API.

use mesarch_mesos_api::{DecodeError, codec::decode_call};
use mesarch_proto::mesos::{
    internal::*,
    v1::{
        self, FrameworkId,
        offer::operation,
        scheduler::{Call, Event, call, call::Type, event},
    },
};

use crate::{Message, Named, Pid};

/// Name of the message with which today's driver sends nearly all calls.
pub const CALL: &str = "mesos.scheduler.Call";

/// A message of a scheduler's driver.
#[derive(Clone, Debug, PartialEq)]
pub enum DriverMessage {
    /// Begins the authentication of the scheduler with this pid.
    Authenticate(String),
    /// Chooses the SASL mechanism, and contains its first data.
    StartAuthentication(AuthenticationStartMessage),
    /// A call that is not validated yet.
    Call {
        /// The call, in the form of the v1 API.
        call: Box<Call>,
        /// True for a SUBSCRIBE that replaces another scheduler of its framework.
        force: bool,
    },
    /// The driver has aborted, and ignores all further messages.
    Deactivate,
}

/// Decodes the body of a message. Returns `None` if masters do not know a message with this name.
///
/// # Errors
/// The body is not a valid message of its type.
pub fn decode(name: &str, body: &[u8]) -> Result<Option<DriverMessage>, DecodeError> {
    Ok(Some(match name {
        AuthenticateMessage::NAME => {
            DriverMessage::Authenticate(decode_call::<AuthenticateMessage>(body)?.pid)
        }
        AuthenticationStartMessage::NAME => DriverMessage::StartAuthentication(decode_call(body)?),
        DeactivateFrameworkMessage::NAME => {
            decode_call::<DeactivateFrameworkMessage>(body).map(|_| DriverMessage::Deactivate)?
        }
        CALL => match decode_call(body)? {
            SubscribeCall { framework_id, r#type, subscribe: Some(subscribe) } => {
                subscription(Call { framework_id, r#type, ..Call::default() }, subscribe)
            }
            SubscribeCall { subscribe: None, .. } => {
                DriverMessage::Call { call: Box::new(decode_call(body)?), force: false }
            }
        },
        RegisterFrameworkMessage::NAME => {
            registration(decode_call::<RegisterFrameworkMessage>(body)?.framework, false)
        }
        ReregisterFrameworkMessage::NAME => {
            let ReregisterFrameworkMessage { framework, failover } = decode_call(body)?;
            registration(framework, failover)
        }
        _ => match legacy_call(name, body)? {
            Some(call) => DriverMessage::Call { call: Box::new(call), force: false },
            None => return Ok(None),
        },
    }))
}

fn subscription(call: Call, subscribe: subscribe_call::Subscribe) -> DriverMessage {
    let subscribe_call::Subscribe { framework_info, force, suppressed_roles, offer_constraints } = subscribe;
    let subscribe = Some(call::Subscribe { framework_info, suppressed_roles, offer_constraints });
    DriverMessage::Call { call: Box::new(Call { subscribe, ..call }), force: force == Some(true) }
}

fn registration(framework_info: v1::FrameworkInfo, force: bool) -> DriverMessage {
    let call = Call {
        framework_id: framework_info.id.clone(),
        r#type: Some(Type::Subscribe as i32),
        ..Call::default()
    };
    subscription(call, subscribe_call::Subscribe { framework_info, force: Some(force), ..Default::default() })
}

/// Returns a call that has only its type and its framework.
pub fn call_of(kind: Type, framework: FrameworkId) -> Call {
    Call { framework_id: Some(framework), r#type: Some(kind as i32), ..Call::default() }
}

/// Converts a message that drivers sent before Mesos 0.23. Those that are written in other languages still
/// do.
fn legacy_call(name: &str, body: &[u8]) -> Result<Option<Call>, DecodeError> {
    Ok(Some(match name {
        UnregisterFrameworkMessage::NAME => {
            call_of(Type::Teardown, decode_call::<UnregisterFrameworkMessage>(body)?.framework_id)
        }
        LaunchTasksMessage::NAME => launch(decode_call(body)?),
        KillTaskMessage::NAME => {
            let KillTaskMessage { framework_id, task_id, kill_policy } = decode_call(body)?;
            let kill = Some(call::Kill { task_id, agent_id: None, kill_policy });
            Call { kill, ..call_of(Type::Kill, framework_id) }
        }
        StatusUpdateAcknowledgementMessage::NAME => {
            let StatusUpdateAcknowledgementMessage { agent_id, framework_id, task_id, uuid } =
                decode_call(body)?;
            let acknowledge = Some(call::Acknowledge { agent_id, task_id, uuid });
            Call { acknowledge, ..call_of(Type::Acknowledge, framework_id) }
        }
        ReconcileTasksMessage::NAME => {
            let ReconcileTasksMessage { framework_id, statuses } = decode_call(body)?;
            let task = |status: v1::TaskStatus| call::reconcile::Task {
                task_id: status.task_id,
                agent_id: status.agent_id,
            };
            let reconcile = Some(call::Reconcile { tasks: statuses.into_iter().map(task).collect() });
            Call { reconcile, ..call_of(Type::Reconcile, framework_id) }
        }
        ReviveOffersMessage::NAME => {
            let ReviveOffersMessage { framework_id, roles } = decode_call(body)?;
            Call { revive: Some(call::Revive { roles }), ..call_of(Type::Revive, framework_id) }
        }
        ResourceRequestMessage::NAME => {
            let ResourceRequestMessage { framework_id, requests } = decode_call(body)?;
            Call { request: Some(call::Request { requests }), ..call_of(Type::Request, framework_id) }
        }
        FrameworkToExecutorMessage::NAME => {
            let FrameworkToExecutorMessage { agent_id, framework_id, executor_id, data } = decode_call(body)?;
            let message = Some(call::Message { agent_id, executor_id, data });
            Call { message, ..call_of(Type::Message, framework_id) }
        }
        _ => return Ok(None),
    }))
}

fn launch(LaunchTasksMessage { framework_id, tasks, filters, offer_ids }: LaunchTasksMessage) -> Call {
    let filters = Some(filters);
    if tasks.is_empty() {
        return Call {
            decline: Some(call::Decline { offer_ids, filters }),
            ..call_of(Type::Decline, framework_id)
        };
    }
    let launch = v1::offer::Operation {
        r#type: Some(operation::Type::Launch as i32),
        launch: Some(operation::Launch { task_infos: tasks }),
        ..Default::default()
    };
    let accept = Some(call::Accept { offer_ids, operations: vec![launch], filters });
    Call { accept, ..call_of(Type::Accept, framework_id) }
}

/// Returns the message that answers a subscription. `is_repeated` is true if the scheduler was subscribed at
/// this master.
pub fn subscribed(framework_id: FrameworkId, master_info: v1::MasterInfo, is_repeated: bool) -> Message {
    if is_repeated {
        FrameworkReregisteredMessage { framework_id, master_info }.into()
    } else {
        FrameworkRegisteredMessage { framework_id, master_info }.into()
    }
}

/// Returns the message for an event that `master` sends to the scheduler of `framework`.
///
/// Returns `None` for SUBSCRIBED, which [`subscribed`] converts, and for the events that drivers have no
/// callback for: heartbeats, inverse offers and the statuses of operations.
pub fn encode(event: Event, framework: &FrameworkId, master: &Pid) -> Option<Message> {
    let framework_id = framework.clone();
    Some(match event.r#type() {
        event::Type::Offers => {
            // With the master's pid, the driver sends messages for executors to the master. Agents would not
            // know the sender.
            let offers = event.offers?.offers;
            ResourceOffersMessage { pids: vec![master.to_string(); offers.len()], offers }.into()
        }
        event::Type::Rescind => RescindResourceOfferMessage { offer_id: event.rescind?.offer_id }.into(),
        event::Type::Update => update(event.update?.status, framework_id, master),
        event::Type::Message => {
            let event::Message { agent_id, executor_id, data } = event.message?;
            ExecutorToFrameworkMessage { agent_id, framework_id, executor_id, data }.into()
        }
        event::Type::Failure => {
            let event::Failure { agent_id, executor_id, status } = event.failure?;
            let agent_id = agent_id?;
            let status = status.unwrap_or(-1);
            match executor_id {
                Some(executor_id) => {
                    ExitedExecutorMessage { agent_id, framework_id, executor_id, status }.into()
                }
                None => LostSlaveMessage { agent_id }.into(),
            }
        }
        event::Type::Error => FrameworkErrorMessage { message: event.error?.message }.into(),
        _ => return None,
    })
}

/// Returns the message for a status update.
pub fn update(status: v1::TaskStatus, framework_id: FrameworkId, master: &Pid) -> Message {
    let update = StatusUpdate {
        framework_id,
        executor_id: status.executor_id.clone(),
        agent_id: status.agent_id.clone(),
        timestamp: status.timestamp(),
        uuid: status.uuid.clone(),
        status,
    };
    // With a pid and without a uuid, the driver would acknowledge an empty uuid.
    StatusUpdateMessage { pid: update.uuid.is_some().then(|| master.to_string()), update }.into()
}

/// Reads the user and the secret from the data of the SASL mechanism PLAIN (RFC 4616). Returns `None` if the
/// data is malformed, or if the user wants to act as another one. A final newline is no part of the secret,
/// because frameworks send a file as it is.
pub fn plain_credential(data: &[u8]) -> Option<(&str, &str)> {
    let mut parts = str::from_utf8(data).ok()?.splitn(3, '\0');
    let acts_as = parts.next()?;
    let user = parts.next()?;
    let secret = parts.next()?;
    (acts_as.is_empty() || acts_as == user).then_some((user, secret.strip_suffix('\n').unwrap_or(secret)))
}

#[cfg(test)]
mod tests;

//! Converts between the messages of executor drivers and the calls and events of the v1 API.

use mesarch_mesos_api::{
    DecodeError,
    codec::{MEMORY_MAX, decode_call},
};
use mesarch_proto::{
    budget,
    mesos::{
        internal::*,
        v1::{
            ExecutorId, FrameworkId, TaskStatus,
            executor::{Call, Event, call, call::Type, event},
            task_status::Source,
        },
    },
};

use crate::{Message, Named};

/// Decodes the body of a message into a call that is not validated yet. Returns `None` if agents do not know
/// a message with this name.
///
/// # Errors
/// The body is not a valid message of its type.
pub fn decode(name: &str, body: &[u8]) -> Result<Option<Call>, DecodeError> {
    budget::within(MEMORY_MAX, || {
        Ok(Some(match name {
            RegisterExecutorMessage::NAME => {
                let RegisterExecutorMessage { framework_id, executor_id } = decode_call(body)?;
                let subscribe = Some(call::Subscribe::default());
                Call { subscribe, ..call_of(Type::Subscribe, framework_id, executor_id) }
            }
            ReregisterExecutorMessage::NAME => {
                let ReregisterExecutorMessage { executor_id, framework_id, tasks, updates } =
                    decode_call(body)?;
                let unacknowledged_updates = updates.into_iter().map(update_of).collect();
                let subscribe = Some(call::Subscribe { unacknowledged_tasks: tasks, unacknowledged_updates });
                Call { subscribe, ..call_of(Type::Subscribe, framework_id, executor_id) }
            }
            StatusUpdateMessage::NAME => {
                let update = decode_call::<StatusUpdateMessage>(body)?.update;
                let executor_id = update.executor_id.clone().unwrap_or_default();
                let call = call_of(Type::Update, update.framework_id.clone(), executor_id);
                Call { update: Some(update_of(update)), ..call }
            }
            ExecutorToFrameworkMessage::NAME => {
                let ExecutorToFrameworkMessage { framework_id, executor_id, data, .. } = decode_call(body)?;
                Call {
                    message: Some(call::Message { data }),
                    ..call_of(Type::Message, framework_id, executor_id)
                }
            }
            _ => return Ok(None),
        }))
    })
}

fn call_of(kind: Type, framework_id: FrameworkId, executor_id: ExecutorId) -> Call {
    Call { framework_id, executor_id, r#type: Some(kind as i32), ..Call::default() }
}

/// Drivers expect the acknowledgement for the uuid of the update, and some leave the status without a uuid
/// and a source.
fn update_of(StatusUpdate { status, timestamp, uuid, .. }: StatusUpdate) -> call::Update {
    let source = Some(Source::Executor as i32);
    let timestamp = status.timestamp.or(Some(timestamp));
    call::Update { status: TaskStatus { uuid, source, timestamp, ..status } }
}

/// Converts the events for one driver. It keeps the event SUBSCRIBED, because most messages repeat parts of
/// it.
#[derive(Debug, Default)]
pub struct Encoder {
    subscribed: event::Subscribed,
}

impl Encoder {
    /// Returns the message for an event, or `None` if drivers have none: for heartbeats, errors and task
    /// groups.
    ///
    /// `is_registered` says that the driver has received the answer to its first registration.
    pub fn encode(&mut self, event: Event, is_registered: bool) -> Option<Message> {
        let kind = event.r#type();
        if let Some(subscribed) = event.subscribed {
            self.subscribed = subscribed;
        }
        let event::Subscribed { executor_info, framework_info, agent_info, .. } = &self.subscribed;
        let framework_id = framework_info.id.clone().unwrap_or_default();
        let agent_id = agent_info.id.clone().unwrap_or_default();
        Some(match kind {
            event::Type::Subscribed if is_registered => {
                ExecutorReregisteredMessage { agent_id, agent_info: agent_info.clone() }.into()
            }
            event::Type::Subscribed => {
                let event::Subscribed { executor_info, framework_info, agent_info, .. } =
                    self.subscribed.clone();
                ExecutorRegisteredMessage {
                    executor_info,
                    framework_id,
                    framework_info,
                    agent_id,
                    agent_info,
                }
                .into()
            }
            event::Type::Launch => {
                let framework = framework_info.clone();
                let task = event.launch?.task;
                RunTaskMessage { framework_id: Some(framework_id), framework, pid: None, task }.into()
            }
            event::Type::Kill => {
                let event::Kill { task_id, kill_policy } = event.kill?;
                KillTaskMessage { framework_id, task_id, kill_policy }.into()
            }
            event::Type::Acknowledged => {
                let event::Acknowledged { task_id, uuid } = event.acknowledged?;
                StatusUpdateAcknowledgementMessage { agent_id, framework_id, task_id, uuid }.into()
            }
            event::Type::Message => {
                let executor_id = executor_info.executor_id.clone();
                let data = event.message?.data;
                FrameworkToExecutorMessage { agent_id, framework_id, executor_id, data }.into()
            }
            // This event can come without SUBSCRIBED, and drivers do not read the ids.
            event::Type::Shutdown => ShutdownExecutorMessage::default().into(),
            event::Type::LaunchGroup | event::Type::Error | event::Type::Heartbeat | event::Type::Unknown => {
                return None;
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use mesarch_mesos_api::executor::validate;
    use mesarch_proto::mesos::v1::{TaskInfo, TaskState};

    use super::*;

    fn decoded(message: impl Into<Message>) -> Result<Option<Call>, DecodeError> {
        let message = message.into();
        decode(message.name, &message.body)
    }

    #[test]
    fn a_status_gets_the_uuid_of_its_update() {
        let state = TaskState::TaskRunning as i32;
        let status = TaskStatus { state, uuid: Some(vec![1; 16].into()), ..Default::default() };
        let update =
            StatusUpdate { status, uuid: Some(vec![2; 16].into()), timestamp: 7.0, ..Default::default() };
        let call = decoded(StatusUpdateMessage { update, pid: None }).unwrap().unwrap();
        assert_eq!(validate(&call), Ok(Type::Update));
        let status = call.update.unwrap().status;
        assert_eq!((status.uuid(), status.timestamp), (&[2; 16][..], Some(7.0)));
    }

    #[test]
    fn decoding_checks_required_fields_and_has_the_memory_limit_of_executors() {
        assert!(decode(RegisterExecutorMessage::NAME, b"").unwrap_err().to_string().contains("required"));
        let tasks = vec![TaskInfo::default(); MEMORY_MAX / size_of::<TaskInfo>() + 1];
        let error =
            decoded(ReregisterExecutorMessage { tasks, ..Default::default() }).unwrap_err().to_string();
        assert!(error.contains(&MEMORY_MAX.to_string()), "{error}");
        assert_eq!(decode(RunTaskMessage::NAME, b"\xff"), Ok(None));
    }
}

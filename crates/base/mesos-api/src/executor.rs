//! Validates executor calls, without access to the agent's state.

use mesarch_proto::mesos::v1::executor::Call;
use mesarch_proto::mesos::v1::executor::call::Type;
use mesarch_proto::mesos::v1::{CheckStatusInfo, ExecutorId, TaskState, TaskStatus, check_info, task_status};
use prost::Message;

use crate::{ContentType, codec::DecodeError, recordio::RECORD_BYTES_MAX};

/// Size of a uuid, in bytes.
pub const UUID_BYTES: usize = 16;

/// Maximum size of a task status, and of the data of a message between scheduler and executor, in bytes of
/// protobuf. Every payload that fits into a call of the default size is accepted.
pub const PAYLOAD_BYTES_MAX: usize = RECORD_BYTES_MAX;

/// Reasons for rejecting a call with status 400. The caller adds the prefix "Failed to validate
/// executor::Call: ".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidCall {
    /// The field `type` is missing or has an unknown value.
    #[error("Expecting 'type' to be present")]
    NoType,
    /// The field with this name is missing.
    #[error("Expecting '{0}' to be present")]
    Missing(&'static str),
    /// The uuid does not have 16 bytes.
    #[error("'uuid' has {0} bytes instead of 16")]
    BadUuid(usize),
    /// The status names another executor than the call.
    #[error("Executor '{call}' of the call differs from executor '{status}' of the status")]
    ExecutorMismatch {
        /// Executor id in the call.
        call: String,
        /// Executor id in the status.
        status: String,
    },
    /// The source of the status is not SOURCE_EXECUTOR.
    #[error("Expecting 'source' to be SOURCE_EXECUTOR")]
    BadSource,
    /// The state is TASK_STAGING, which only the master may set.
    #[error("A status update may not be TASK_STAGING")]
    Staging,
    /// The type of the check status is missing or UNKNOWN.
    #[error("Expecting 'check_status' to have a known 'type'")]
    BadCheckType,
    /// The field is too large to be delivered to the scheduler.
    #[error("'{field}' has {bytes} bytes; at most {PAYLOAD_BYTES_MAX} are allowed")]
    TooLarge {
        /// Name of the field.
        field: &'static str,
        /// Size of the field, in bytes.
        bytes: usize,
    },
    /// The masters could not decode the field. JSON allows deeper nesting than protobuf.
    #[error("'{field}' cannot be sent to the masters: {error}")]
    Undecodable {
        /// Name of the field.
        field: &'static str,
        /// The error of the masters.
        error: DecodeError,
    },
}

/// Checks that a call has a type and valid fields for this type. Returns the type. An update may omit the
/// agent and executor ids, which the agent then adds.
pub fn validate(call: &Call) -> Result<Type, InvalidCall> {
    let kind = call.r#type.and_then(|number| Type::try_from(number).ok()).ok_or(InvalidCall::NoType)?;
    match kind {
        Type::Subscribe => present(&call.subscribe, "subscribe").map(drop)?,
        Type::Update => {
            let update = present(&call.update, "update")?;
            validate_status(&update.status, &call.executor_id)?;
        }
        Type::Message => within("message.data", present(&call.message, "message")?.data.len())?,
        Type::Heartbeat | Type::Unknown => {}
    }
    Ok(kind)
}

fn within(field: &'static str, bytes: usize) -> Result<(), InvalidCall> {
    if bytes > PAYLOAD_BYTES_MAX { Err(InvalidCall::TooLarge { field, bytes }) } else { Ok(()) }
}

/// Checks a status from the executor with this id, in an UPDATE call or among the unacknowledged updates of
/// SUBSCRIBE.
pub fn validate_status(status: &TaskStatus, executor_id: &ExecutorId) -> Result<(), InvalidCall> {
    const FIELD: &str = "update.status";
    within(FIELD, status.encoded_len())?;
    crate::decode::<TaskStatus>(ContentType::Protobuf, &status.encode_to_vec())
        .map_err(|error| InvalidCall::Undecodable { field: FIELD, error })?;
    let uuid = present(&status.uuid, "uuid")?;
    if uuid.len() != UUID_BYTES {
        return Err(InvalidCall::BadUuid(uuid.len()));
    }
    if let Some(other) = status.executor_id.as_ref().filter(|other| *other != executor_id) {
        let call = executor_id.value.clone();
        let status = other.value.clone();
        return Err(InvalidCall::ExecutorMismatch { call, status });
    }
    if status.source != Some(task_status::Source::Executor as i32) {
        return Err(InvalidCall::BadSource);
    }
    if status.state == TaskState::TaskStaging as i32 {
        return Err(InvalidCall::Staging);
    }
    status.check_status.as_ref().map_or(Ok(()), validate_check_status)
}

/// Checks that the field for the check's type is present. The field may be empty if there is no result yet.
fn validate_check_status(check: &CheckStatusInfo) -> Result<(), InvalidCall> {
    match check.r#type.and_then(|number| check_info::Type::try_from(number).ok()) {
        Some(check_info::Type::Command) => present(&check.command, "check_status.command").map(drop),
        Some(check_info::Type::Http) => present(&check.http, "check_status.http").map(drop),
        Some(check_info::Type::Tcp) => present(&check.tcp, "check_status.tcp").map(drop),
        Some(check_info::Type::Unknown) | None => Err(InvalidCall::BadCheckType),
    }
}

fn present<'a, T>(field: &'a Option<T>, name: &'static str) -> Result<&'a T, InvalidCall> {
    field.as_ref().ok_or(InvalidCall::Missing(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    const UUID: &str = r#""uuid":"AAAAAAAAAAAAAAAAAAAAAA==""#;

    fn validated(rest: &str) -> Result<Type, String> {
        let json = format!(r#"{{"executor_id":{{"value":"e"}},"framework_id":{{"value":"f"}}{rest}}}"#);
        let call: Call = crate::json::decode(json.as_bytes()).map_err(|error| error.to_string())?;
        validate(&call).map_err(|error| error.to_string())
    }

    fn update(state: &str, rest: &str) -> Result<Type, String> {
        let status = format!(r#"{{"task_id":{{"value":"t"}},"state":"{state}"{rest}}}"#);
        validated(&format!(r#","type":"UPDATE","update":{{"status":{status}}}"#))
    }

    #[test]
    fn valid_executor_calls_are_accepted() {
        assert_eq!(validated(r#","type":"SUBSCRIBE","subscribe":{}"#), Ok(Type::Subscribe));
        assert_eq!(validated(r#","type":"HEARTBEAT""#), Ok(Type::Heartbeat));
        assert_eq!(validated(r#","type":"MESSAGE","message":{"data":"AA=="}"#), Ok(Type::Message));
        assert_eq!(
            update("TASK_RUNNING", &format!(r#",{UUID},"source":"SOURCE_EXECUTOR""#)),
            Ok(Type::Update)
        );
        let check = r#""check_status":{"type":"COMMAND","command":{}}"#;
        let rest = format!(r#",{UUID},"source":"SOURCE_EXECUTOR","executor_id":{{"value":"e"}},{check}"#);
        assert_eq!(update("TASK_FINISHED", &rest), Ok(Type::Update));
    }

    #[test]
    fn executor_call_errors_name_the_field() {
        let check = |got: Result<Type, String>, expect: &str| assert_eq!(got, Err(expect.to_owned()));
        let source = r#""source":"SOURCE_EXECUTOR""#;
        check(validated(""), "Expecting 'type' to be present");
        check(validated(r#","type":"SUBSCRIBE""#), "Expecting 'subscribe' to be present");
        check(validated(r#","type":"UPDATE""#), "Expecting 'update' to be present");
        check(validated(r#","type":"MESSAGE""#), "Expecting 'message' to be present");
        check(update("TASK_RUNNING", &format!(",{source}")), "Expecting 'uuid' to be present");
        check(
            update("TASK_RUNNING", &format!(r#",{source},"uuid":"AA==""#)),
            "'uuid' has 1 bytes instead of 16",
        );
        check(update("TASK_RUNNING", &format!(",{UUID}")), "Expecting 'source' to be SOURCE_EXECUTOR");
        check(
            update("TASK_STAGING", &format!(",{UUID},{source}")),
            "A status update may not be TASK_STAGING",
        );
        check(
            update("TASK_RUNNING", &format!(r#",{UUID},{source},"executor_id":{{"value":"x"}}"#)),
            "Executor 'e' of the call differs from executor 'x' of the status",
        );
        check(
            update(
                "TASK_RUNNING",
                &format!(r#",{UUID},{source},"check_status":{{"type":"TCP","http":{{}}}}"#),
            ),
            "Expecting 'check_status.tcp' to be present",
        );
        check(
            update("TASK_RUNNING", &format!(r#",{UUID},{source},"check_status":{{}}"#)),
            "Expecting 'check_status' to have a known 'type'",
        );
    }

    #[test]
    fn a_status_that_masters_cannot_decode_is_rejected() {
        let nested = |levels| {
            let parents = r#"{"value":"c","parent":"#.repeat(levels);
            let container = format!(r#"{parents}{{"value":"c"}}{}"#, "}".repeat(levels));
            let status = format!(r#""container_status":{{"container_id":{container}}}"#);
            update("TASK_RUNNING", &format!(r#",{UUID},"source":"SOURCE_EXECUTOR",{status}"#))
        };
        assert_eq!(nested(90), Ok(Type::Update));
        let error = nested(110).expect_err("protobuf allows 100 levels");
        assert!(error.contains("nested too deeply"), "{error}");
    }

    #[test]
    fn the_largest_status_fits_into_a_scheduler_event() {
        use mesarch_proto::mesos::v1::{TaskId, scheduler::Event, scheduler::event};

        use crate::recordio::EVENT_BYTES_MAX;
        let status = |bytes: usize| TaskStatus {
            task_id: TaskId { value: "t".into() },
            uuid: Some(vec![1; UUID_BYTES].into()),
            source: Some(task_status::Source::Executor as i32),
            state: TaskState::TaskFinished as i32,
            data: Some(vec![7; bytes].into()),
            ..Default::default()
        };
        let room = PAYLOAD_BYTES_MAX - status(PAYLOAD_BYTES_MAX / 2).encoded_len() + PAYLOAD_BYTES_MAX / 2;
        let own = ExecutorId { value: "e".into() };
        assert_eq!(validate_status(&status(room), &own), Ok(()));
        let refusal = InvalidCall::TooLarge { field: "update.status", bytes: PAYLOAD_BYTES_MAX + 1 };
        assert_eq!(validate_status(&status(room + 1), &own), Err(refusal));
        let event = Event { update: Some(event::Update { status: status(room) }), ..Default::default() };
        assert!(crate::encode(crate::ContentType::Json, &event).len() <= EVENT_BYTES_MAX);
    }
}

//! Refuses requests with fields or enum values of a newer version.
//!
//! prost drops an unknown field, so only a part of such a change would be committed. The check compares the
//! numbers on the wire with the descriptors. It therefore accepts any order of fields, explicit defaults, and
//! lists that are not packed, all of which the clients of other languages may send.

use std::sync::LazyLock;

use bytes::Bytes;
use mesarch_proto::{
    FILE_DESCRIPTOR_SET,
    wire::{self, Value},
};
use prost::encoding::decode_varint;
use prost_reflect::{DescriptorPool, EnumDescriptor, Kind, MessageDescriptor};
use tokio::task::spawn_blocking;

use crate::operator::{ApiError, Invalid, validation::invalid};

pub(super) const CHANGE_REQUEST: &str = "mesarch.v1.stack.ChangeRequest";
pub(super) const PLAN_REQUEST: &str = "mesarch.v1.stack.PlanRequest";
pub(super) const REMOVE_VOLUME_REQUEST: &str = "mesarch.v1.stack.RemoveVolumeRequest";
pub(super) const KILL_TASKS_REQUEST: &str = "mesarch.v1.cluster.KillTasksRequest";
pub(super) const DRAIN_AGENT_REQUEST: &str = "mesarch.v1.cluster.DrainAgentRequest";
pub(super) const MARK_AGENT_GONE_REQUEST: &str = "mesarch.v1.cluster.MarkAgentGoneRequest";
pub(super) const REMOVE_FRAMEWORK_REQUEST: &str = "mesarch.v1.cluster.RemoveFrameworkRequest";

/// Maximum depth of nested messages, as in prost.
const DEPTH_MAX: usize = 100;

static MESSAGES: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(FILE_DESCRIPTOR_SET).expect("the build script has checked the files")
});

/// Returns the descriptor for one of the names above. The first call parses all descriptors.
pub(super) fn descriptor(name: &str) -> MessageDescriptor {
    MESSAGES.get_message_by_name(name).expect("the protobuf files have the message")
}

/// Checks that this version knows everything in an encoded request of the type `name`.
pub(super) async fn check(name: &'static str, request: Bytes) -> Result<(), ApiError> {
    let checked = spawn_blocking(move || check_message(&descriptor(name), &request, 0)).await;
    checked.map_err(|error| ApiError::Internal(error.to_string()))?.map_err(ApiError::from)
}

fn check_message(message: &MessageDescriptor, mut rest: &[u8], depth: usize) -> Result<(), Invalid> {
    if depth > DEPTH_MAX {
        return Err(invalid(format!("the request has more than {DEPTH_MAX} levels of messages")));
    }

    while !rest.is_empty() {
        let (number, value) = wire::record(&mut rest).map_err(|_| malformed())?;
        let Some(field) = message.get_field(number) else {
            return Err(too_new(&format!("field {number} of {}", message.full_name())));
        };

        match (field.kind(), value) {
            (Kind::Message(inner), Value::Bytes(bytes)) => check_message(&inner, bytes, depth + 1)?,
            (Kind::Enum(values), Value::Varint(varint)) => check_value(&values, varint)?,
            (Kind::Enum(values), Value::Bytes(mut packed)) => {
                while !packed.is_empty() {
                    check_value(&values, decode_varint(&mut packed).map_err(|_| malformed())?)?;
                }
            }
            // The decoder refuses a wrong wire type.
            _ => {}
        }
    }
    Ok(())
}

fn check_value(values: &EnumDescriptor, varint: u64) -> Result<(), Invalid> {
    // Protobuf keeps only the lower 32 bits.
    let number = varint as i32;
    if values.get_value(number).is_none() {
        return Err(too_new(&format!("value {number} of {}", values.full_name())));
    }
    Ok(())
}

fn malformed() -> Invalid {
    invalid("the request is no valid protobuf message")
}

fn too_new(item: &str) -> Invalid {
    invalid(format!(
        "the masters are older than this command, and do not know {item}; upgrade them, or use their version"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Wraps encoded fields in the messages at a path of field numbers.
    fn nested(path: &[u32], fields: &[u8]) -> Bytes {
        let mut message = fields.to_vec();
        for number in path.iter().rev() {
            message = wire::with(&[], *number, Value::Bytes(&message)).unwrap();
        }
        message.into()
    }

    #[tokio::test]
    async fn newer_fields_and_values_are_refused_at_every_level() {
        let field_99 = [0x98, 0x06, 1];
        for (name, request, item) in [
            (REMOVE_VOLUME_REQUEST, nested(&[], &field_99), "field 99"),
            (CHANGE_REQUEST, nested(&[3, 1, 2], &field_99), "field 99 of mesos.v1.TaskInfo"),
            (PLAN_REQUEST, nested(&[1, 7], &field_99), "field 99"),
            // An entry of `depends_on`.
            (CHANGE_REQUEST, nested(&[3, 1, 8], &[0x10, 77]), "value 77"),
            // A packed list in `mount_options`.
            (CHANGE_REQUEST, nested(&[3, 1, 29, 2, 1], &[0, 77]), "value 77"),
        ] {
            let error = check(name, request).await.unwrap_err().to_string();
            assert!(error.contains("masters are older") && error.contains(item), "{error}");
        }
    }

    #[tokio::test]
    async fn encodings_that_prost_does_not_write_are_accepted() {
        for request in [
            // Explicit defaults in descending order, one of them twice.
            nested(&[], &[0x12, 0, 0x0a, 0, 0x0a, 0]),
            // An entry of `depends_on` with its default value, in a padded varint.
            nested(&[3, 1, 8], &[0x10, 0x80, 0]),
            // A list in `mount_options` that is not packed.
            nested(&[3, 1, 29, 2], &[0x08, 0, 0x08, 1]),
        ] {
            check(CHANGE_REQUEST, request).await.unwrap();
        }
    }
}

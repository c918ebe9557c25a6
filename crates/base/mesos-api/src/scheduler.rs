//! Validates scheduler calls, without access to the cluster's state.

use mesarch_proto::mesos::v1::FrameworkId;
use mesarch_proto::mesos::v1::scheduler::Call;
use mesarch_proto::mesos::v1::scheduler::call::{Acknowledge, Subscribe, Type, UpdateFramework};
use mesarch_types::id::TEXT_ID_BYTES_MAX;

use crate::executor::{PAYLOAD_BYTES_MAX, UUID_BYTES};

/// Reasons for rejecting a call with status 400. The caller adds the prefix "Failed to validate
/// scheduler::Call: ".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidCall {
    /// The field `type` is missing or has an unknown value.
    #[error("Expecting 'type' to be present")]
    NoType,
    /// A required field of the call or of its message is missing.
    #[error("Expecting '{0}' to be present")]
    Missing(&'static str),
    /// The call contains two different framework ids.
    #[error("'framework_id' differs from '{0}.framework_info.id'")]
    FrameworkIdMismatch(&'static str),
    /// The call names another principal than the authenticated one.
    #[error(
        "Authenticated principal '{authenticated}' does not match principal '{claimed}' set in FrameworkInfo"
    )]
    PrincipalMismatch {
        /// Principal from the credentials.
        authenticated: String,
        /// Principal in the call.
        claimed: String,
    },
    /// The uuid does not have 16 bytes.
    #[error("'uuid' has {0} bytes instead of 16")]
    BadUuid(usize),
    /// The message is too large to be delivered to the executor.
    #[error("'message.data' has {0} bytes; at most {PAYLOAD_BYTES_MAX} are allowed")]
    MessageTooLarge(usize),
    /// The message names an executor that cannot exist.
    #[error("'message.executor_id' has {0} bytes; at most {TEXT_ID_BYTES_MAX} are allowed")]
    ExecutorIdTooLong(usize),
}

/// Checks that a call has a type and valid fields for this type. Returns the type. `principal` is the
/// authenticated principal, if any.
///
/// Accepts `UNKNOWN`, which the handler answers with status 501 after it has looked up the framework.
pub fn validate(call: &Call, principal: Option<&str>) -> Result<Type, InvalidCall> {
    let kind = call.r#type.and_then(|number| Type::try_from(number).ok()).ok_or(InvalidCall::NoType)?;
    if kind == Type::Subscribe {
        let subscribe = present(&call.subscribe, "subscribe")?;
        validate_subscribe(call.framework_id.as_ref(), subscribe, principal)?;
        return Ok(kind);
    }
    let framework_id = present(&call.framework_id, "framework_id")?;
    validate_message(call, kind, framework_id, principal)?;
    Ok(kind)
}

/// Checks a SUBSCRIBE call. The two ids of a new framework are missing or empty.
fn validate_subscribe(
    framework_id: Option<&FrameworkId>,
    subscribe: &Subscribe,
    principal: Option<&str>,
) -> Result<(), InvalidCall> {
    if !is_same(framework_id, subscribe.framework_info.id.as_ref()) {
        return Err(InvalidCall::FrameworkIdMismatch("subscribe"));
    }
    validate_principal(subscribe.framework_info.principal.as_deref(), principal)
}

fn validate_message(
    call: &Call,
    kind: Type,
    framework_id: &FrameworkId,
    principal: Option<&str>,
) -> Result<(), InvalidCall> {
    match kind {
        Type::Accept => present(&call.accept, "accept").map(drop),
        Type::Decline => present(&call.decline, "decline").map(drop),
        Type::AcceptInverseOffers => present(&call.accept_inverse_offers, "accept_inverse_offers").map(drop),
        Type::DeclineInverseOffers => {
            present(&call.decline_inverse_offers, "decline_inverse_offers").map(drop)
        }
        Type::Kill => present(&call.kill, "kill").map(drop),
        Type::Shutdown => present(&call.shutdown, "shutdown").map(drop),
        Type::Acknowledge => validate_acknowledge(present(&call.acknowledge, "acknowledge")?),
        Type::AcknowledgeOperationStatus => {
            let acknowledge = present(&call.acknowledge_operation_status, "acknowledge_operation_status")?;
            validate_uuid(&acknowledge.uuid)?;
            present(&acknowledge.agent_id, "acknowledge_operation_status.agent_id").map(drop)
        }
        Type::Reconcile => present(&call.reconcile, "reconcile").map(drop),
        Type::ReconcileOperations => present(&call.reconcile_operations, "reconcile_operations").map(drop),
        Type::Message => {
            let message = present(&call.message, "message")?;
            match (message.data.len(), message.executor_id.value.len()) {
                (bytes, _) if bytes > PAYLOAD_BYTES_MAX => Err(InvalidCall::MessageTooLarge(bytes)),
                (_, bytes) if bytes > TEXT_ID_BYTES_MAX => Err(InvalidCall::ExecutorIdTooLong(bytes)),
                _ => Ok(()),
            }
        }
        Type::Request => present(&call.request, "request").map(drop),
        Type::UpdateFramework => {
            validate_update(present(&call.update_framework, "update_framework")?, framework_id, principal)
        }
        Type::Subscribe | Type::Unknown | Type::Teardown | Type::Revive | Type::Suppress => Ok(()),
    }
}

fn validate_acknowledge(acknowledge: &Acknowledge) -> Result<(), InvalidCall> {
    validate_uuid(&acknowledge.uuid)
}

fn validate_update(
    update: &UpdateFramework,
    framework_id: &FrameworkId,
    principal: Option<&str>,
) -> Result<(), InvalidCall> {
    if !is_same(Some(framework_id), update.framework_info.id.as_ref()) {
        return Err(InvalidCall::FrameworkIdMismatch("update_framework"));
    }
    validate_principal(update.framework_info.principal.as_deref(), principal)
}

/// Compares two framework ids. As in Mesos, an empty id equals a missing one.
fn is_same(one: Option<&FrameworkId>, other: Option<&FrameworkId>) -> bool {
    one.map_or("", |id| &id.value) == other.map_or("", |id| &id.value)
}

/// Checks the principal in a `FrameworkInfo`. If it is missing, the handler later sets the authenticated one.
fn validate_principal(claimed: Option<&str>, authenticated: Option<&str>) -> Result<(), InvalidCall> {
    match (claimed, authenticated) {
        (Some(claimed), Some(authenticated)) if claimed != authenticated => {
            Err(InvalidCall::PrincipalMismatch {
                authenticated: authenticated.to_owned(),
                claimed: claimed.to_owned(),
            })
        }
        _ => Ok(()),
    }
}

fn validate_uuid(uuid: &[u8]) -> Result<(), InvalidCall> {
    if uuid.len() == UUID_BYTES { Ok(()) } else { Err(InvalidCall::BadUuid(uuid.len())) }
}

fn present<'a, T>(field: &'a Option<T>, name: &'static str) -> Result<&'a T, InvalidCall> {
    field.as_ref().ok_or(InvalidCall::Missing(name))
}

#[cfg(test)]
mod tests;

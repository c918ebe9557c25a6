//! Checks that an operator call to the master has a type and the field for it.

use mesarch_proto::mesos::v1::master::{Call, call::Type};

/// Reasons for rejecting a call with status 400. The caller adds the prefix "Failed to validate master::Call:
/// ".
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidCall {
    /// The field `type` is missing or has an unknown value.
    #[error("Expecting 'type' to be present")]
    NoType,
    /// The field for the call's type is missing.
    #[error("Expecting '{0}' to be present")]
    Missing(&'static str),
}

/// Returns the type of a call. Accepts `UNKNOWN`, which the handler answers with status 501.
///
/// # Errors
/// Fails if the field `type` is missing or has an unknown value.
pub fn call_type(call: &Call) -> Result<Type, InvalidCall> {
    call.r#type.and_then(|number| Type::try_from(number).ok()).ok_or(InvalidCall::NoType)
}

/// Returns the field for the call's type.
///
/// # Errors
/// Fails if the field is missing.
pub fn required<T>(field: Option<T>, name: &'static str) -> Result<T, InvalidCall> {
    field.ok_or(InvalidCall::Missing(name))
}

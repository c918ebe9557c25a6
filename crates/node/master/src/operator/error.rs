//! Errors of operations.

use std::sync::Arc;

use mesarch_mesos_api::convert::InvalidResource;
use mesarch_proto::cluster::ErrorCode;
use mesarch_state::outcome::{CommandRejection, OperatorError, SecurityError, StackError};
use mesarch_types::{ConversionError, acl::Denied};

use crate::{
    blocking_pool::PoolError,
    scheduler::CallError,
    security::{self, authorization::Forbidden},
};

/// Reason why a request is malformed. Contains the field and the limit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Invalid(pub(crate) String);

impl From<InvalidResource> for Invalid {
    fn from(error: InvalidResource) -> Self {
        Self(format!("resources: {error}"))
    }
}

/// Reason why an operation failed. Unless the outcome is unknown, the operation had no effect.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub(crate) enum ApiError {
    /// The request is malformed.
    #[error("{0}")]
    Invalid(#[from] Invalid),
    /// The state of the cluster does not allow the change.
    #[error("{0}")]
    FailedPrecondition(OperatorError),
    /// The command was rejected for a general reason that does not only concern operators.
    #[error("{0}")]
    Rejected(CommandRejection),
    /// The caller may not do this.
    #[error("{0}")]
    Forbidden(#[from] Forbidden),
    /// The machine may not join the cluster.
    #[error("{0}")]
    NotAdmitted(SecurityError),
    /// A JWT or the answer of a provider gives no token.
    #[error("{0}")]
    SignInRefused(String),
    /// The object does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The object does not exist in the state of a master that is not confirmed as the leader.
    #[error("{0}; but this master may have an old state, because it is not the confirmed leader")]
    UnconfirmedNotFound(String),
    /// A name means several objects.
    #[error("{0}")]
    Ambiguous(String),
    /// The change conflicts with the current state.
    #[error("{0}")]
    Conflict(String),
    /// Another master leads. Contains its client address.
    #[error("the leader is {0}")]
    NotLeader(Arc<str>),
    /// There is no leader, or this master cannot prove that it leads.
    #[error("No leader elected")]
    NoLeader,
    /// Too many requests of this kind are in progress.
    #[error("too many concurrent reads")]
    TooManyReads,
    /// The operation is not available at the moment.
    #[error("{0}")]
    Unavailable(String),
    /// There was no result in time.
    #[error("{0}")]
    Late(String),
    /// The result is unknown.
    #[error("{0}")]
    Unknown(String),
    /// An error of this master.
    #[error("{0}")]
    Internal(String),
    /// The operation does not exist here.
    #[error("not implemented: {0}")]
    NotImplemented(String),
    /// The command could not be committed.
    #[error("{0}")]
    Call(#[from] CallError),
}

impl From<PoolError> for ApiError {
    fn from(error: PoolError) -> Self {
        Self::Call(error.into())
    }
}

impl From<Denied> for ApiError {
    fn from(denied: Denied) -> Self {
        Self::Forbidden(denied.into())
    }
}

impl From<security::SecurityError> for ApiError {
    fn from(error: security::SecurityError) -> Self {
        Self::Internal(error.to_string())
    }
}

impl ApiError {
    pub(crate) fn code(&self) -> ErrorCode {
        match self {
            Self::Invalid(_) => ErrorCode::Invalid,
            Self::FailedPrecondition(OperatorError::Conversion(ConversionError::NotThere { .. })) => {
                ErrorCode::Conflict
            }
            Self::FailedPrecondition(OperatorError::NotDeactivated(_)) => ErrorCode::NotDeactivated,
            Self::FailedPrecondition(OperatorError::Quota { .. }) => ErrorCode::QuotaConflict,
            Self::FailedPrecondition(OperatorError::Stack(StackError::Unknown(..))) => ErrorCode::NotFound,
            Self::Ambiguous(_) => ErrorCode::Ambiguous,
            Self::NoLeader => ErrorCode::NoLeader,
            Self::FailedPrecondition(_)
            | Self::Rejected(CommandRejection::UnknownFramework | CommandRejection::FrameworkRemoved) => {
                ErrorCode::FailedPrecondition
            }
            Self::Rejected(_) | Self::Conflict(_) => ErrorCode::Conflict,
            Self::Forbidden(_) | Self::NotAdmitted(_) | Self::SignInRefused(_) => ErrorCode::Forbidden,
            Self::NotFound(_) | Self::UnconfirmedNotFound(_) => ErrorCode::NotFound,
            Self::NotLeader(_) => ErrorCode::NotLeader,
            Self::TooManyReads | Self::Unavailable(_) => ErrorCode::Unavailable,
            Self::Late(_) => ErrorCode::TimedOut,
            Self::Unknown(_) => ErrorCode::OutcomeUnknown,
            Self::Internal(_) => ErrorCode::Internal,
            Self::NotImplemented(_) => ErrorCode::NotImplemented,
            Self::Call(error) => error.code(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn similar_errors_have_different_codes() {
        let missing_service = StackError::Unknown("service", "web".to_owned());
        for (error, expected) in [
            (ApiError::FailedPrecondition(missing_service.into()), ErrorCode::NotFound),
            (ApiError::FailedPrecondition(StackError::RunActive(1).into()), ErrorCode::FailedPrecondition),
            (ApiError::NotLeader("m1:5050".into()), ErrorCode::NotLeader),
            (ApiError::Call(CallError::LeadershipLost), ErrorCode::LeadershipLost),
        ] {
            assert_eq!(error.code(), expected, "{error}");
        }
    }
}

//! The error of the operations for operators.

use super::{files::FileError, permissions::Forbidden};
use crate::executors::sessions::SessionError;

/// Reason why an operation failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApiError {
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Forbidden(String),
    #[error("{0}")]
    NotFound(String),
    #[error("not implemented: {0}")]
    NotImplemented(&'static str),
    /// A later attempt can succeed.
    #[error("{0}")]
    Unavailable(String),
    #[error("{0}")]
    Internal(String),
}

impl From<Forbidden> for ApiError {
    fn from(reason: Forbidden) -> Self {
        Self::Forbidden(reason.to_string())
    }
}

impl From<SessionError> for ApiError {
    fn from(error: SessionError) -> Self {
        let text = error.to_string();
        match error {
            SessionError::Unknown(_) => Self::NotFound(text),
            SessionError::Exists(_) | SessionError::Start(_) => Self::Invalid(text),
            SessionError::TooMany | SessionError::ShareUsed(_) => Self::Unavailable(text),
        }
    }
}

impl From<FileError> for ApiError {
    fn from(error: FileError) -> Self {
        use FileError::*;
        let text = format!("{error}\n");
        match error {
            NoPath | BadNumber(_) | IsFolder | NoFile | TooMany => Self::Invalid(text),
            NotFound => Self::NotFound(text),
            Forbidden => Self::Forbidden(text),
            NoKernel => Self::NotImplemented("files on a kernel without openat2"),
            Failed(error) => {
                tracing::warn!(%error, "cannot read a file of a sandbox");
                Self::Internal(text)
            }
        }
    }
}

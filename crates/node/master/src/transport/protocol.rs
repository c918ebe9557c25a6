//! Error codes and headers of stale responses, for HTTP and gRPC.

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use mesarch_render::StateVersion;
use tonic::Code;

use crate::operator::{ErrorCode, reads::ReadSource};

/// Headers that describe how old a stale response is: the log index of the last entry that the response
/// contains, and the maximum age of the data in milliseconds.
pub(crate) const FRESHNESS: [&str; 2] = ["mesarch-applied-index", "mesarch-staleness-ms"];

/// Returns the codes of an error in HTTP and in gRPC.
pub const fn codes(code: ErrorCode) -> (StatusCode, Code) {
    match code {
        ErrorCode::Invalid | ErrorCode::Ambiguous => (StatusCode::BAD_REQUEST, Code::InvalidArgument),
        ErrorCode::UnknownFramework => (StatusCode::BAD_REQUEST, Code::NotFound),
        ErrorCode::FailedPrecondition | ErrorCode::NotDeactivated | ErrorCode::QuotaConflict => {
            (StatusCode::BAD_REQUEST, Code::FailedPrecondition)
        }
        ErrorCode::Conflict => (StatusCode::CONFLICT, Code::FailedPrecondition),
        ErrorCode::NotFound => (StatusCode::NOT_FOUND, Code::NotFound),
        ErrorCode::Forbidden => (StatusCode::FORBIDDEN, Code::PermissionDenied),
        ErrorCode::TooLarge => (StatusCode::PAYLOAD_TOO_LARGE, Code::OutOfRange),
        ErrorCode::NotImplemented => (StatusCode::NOT_IMPLEMENTED, Code::Unimplemented),
        ErrorCode::NotLeader => (StatusCode::TEMPORARY_REDIRECT, Code::FailedPrecondition),
        ErrorCode::LeadershipLost => (StatusCode::SERVICE_UNAVAILABLE, Code::FailedPrecondition),
        ErrorCode::Busy => (StatusCode::SERVICE_UNAVAILABLE, Code::ResourceExhausted),
        ErrorCode::Unavailable | ErrorCode::NoLeader => (StatusCode::SERVICE_UNAVAILABLE, Code::Unavailable),
        ErrorCode::TimedOut => (StatusCode::SERVICE_UNAVAILABLE, Code::DeadlineExceeded),
        ErrorCode::OutcomeUnknown => (StatusCode::SERVICE_UNAVAILABLE, Code::Unknown),
        ErrorCode::Internal => (StatusCode::INTERNAL_SERVER_ERROR, Code::Internal),
    }
}

/// Adds the headers [`FRESHNESS`] to a stale response. Call this when the response is ready.
pub(crate) fn add_freshness(source: &ReadSource, version: StateVersion, headers: &mut HeaderMap) {
    if !matches!(source, ReadSource::Anyone) {
        return;
    }

    let [index, staleness] = FRESHNESS.map(HeaderName::from_static);
    headers.insert(index, HeaderValue::from(version.index));
    if let Some(age) = version.staleness {
        let age = age.saturating_add(version.at.elapsed());
        headers.insert(staleness, HeaderValue::from(u64::try_from(age.as_millis()).unwrap_or(u64::MAX)));
    }
}

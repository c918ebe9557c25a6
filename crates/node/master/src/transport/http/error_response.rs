//! Error responses over HTTP.

use std::sync::Arc;

use axum::body::Body;
use http::{HeaderName, HeaderValue, Response, StatusCode, header};
use mesarch_consensus::{Resource, ResourceExhausted};
use mesarch_http_server::node_api::endpoints::empty;
use mesarch_http_server::refusal;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use crate::{
    context::ServerContext,
    operator::{self, ApiError, ErrorCode},
    scheduler::CallError,
    transport::protocol::codes,
};

/// Header that names the exhausted resource when a call is rejected for lack of resources.
const FULL: HeaderName = HeaderName::from_static("mesarch-full");
/// Characters that must be encoded in a path.
const ENCODED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'#').add(b'%').add(b'<').add(b'>').add(b'?');

/// Path and query of a request, for redirects.
pub(super) struct Target {
    /// The decoded path including its process.
    pub(super) path: String,
    pub(super) query: Option<String>,
}

impl Target {
    /// Returns the response to a failed request.
    ///
    /// If another master leads, the client is redirected. `Retry-After` means that the request had no effect,
    /// so the header is omitted if the outcome is unknown.
    pub(super) async fn failure(&self, server: &ServerContext, error: &ApiError) -> Response<Body> {
        let elsewhere = match error {
            ApiError::NotLeader(leader) => Some(leader.clone()),
            // This master lost its leadership meanwhile.
            ApiError::Call(CallError::LeadershipLost) => match operator::leader(server).await {
                Err(ApiError::NotLeader(leader)) => Some(leader),
                Err(other) => return of(&other),
                Ok(_) => None,
            },
            _ => None,
        };
        match elsewhere {
            Some(leader) => self.redirect(&leader),
            None => of(error),
        }
    }

    fn redirect(&self, leader: &Arc<str>) -> Response<Body> {
        let query = self.query.as_ref().map(|query| format!("?{query}")).unwrap_or_default();
        redirect(&format!("//{leader}{}{query}", utf8_percent_encode(&self.path, ENCODED)))
    }
}

/// Redirects a client. The parts of the location come from a valid request line and a validated
/// configuration.
pub(super) fn redirect(location: &str) -> Response<Body> {
    match HeaderValue::from_str(location) {
        Ok(location) => {
            let mut response = empty(StatusCode::TEMPORARY_REDIRECT);
            response.headers_mut().insert(header::LOCATION, location);
            response
        }
        Err(_) => refusal(StatusCode::BAD_REQUEST, "the path cannot be redirected"),
    }
}

/// Returns the response to a failed request, without a redirect.
pub(super) fn of(error: &ApiError) -> Response<Body> {
    let kind = error.code();
    let (http_status, _) = codes(kind);
    let mut response = refusal(http_status, &error.to_string());

    if kind == ErrorCode::OutcomeUnknown {
        response.headers_mut().remove(header::RETRY_AFTER);
    } else if let ApiError::Call(CallError::Full(full)) = error {
        add_exhausted_resource(&mut response, full);
    }
    response
}

/// Adds the name of the exhausted resource to the response. `Retry-After` is longer than for a full queue,
/// because resources take longer to become free.
fn add_exhausted_resource(response: &mut Response<Body>, full: &ResourceExhausted) {
    const RETRY_AFTER_SECONDS: u16 = 5;
    response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(RETRY_AFTER_SECONDS));
    let what = match full.what {
        Resource::Disk => "disk space",
        Resource::Memory => "memory",
        Resource::Descriptors => "descriptors",
    };
    response.headers_mut().insert(FULL, HeaderValue::from_static(what));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rejected_call_names_the_exhausted_resource() {
        let full = ResourceExhausted { what: Resource::Disk, free: 1, reserve: 2 };
        let response = of(&CallError::Full(full).into());
        assert_eq!(response.headers()[FULL], "disk space");
        assert_eq!(response.headers()[header::RETRY_AFTER], "5");
        assert!(!of(&CallError::Busy.into()).headers().contains_key(FULL));
    }

    #[test]
    fn only_calls_without_effect_get_a_retry_after_header() {
        let table = [(CallError::Busy, true), (CallError::LeadershipLost, true), (CallError::Unknown, false)];
        for (error, expect) in table {
            let response = of(&error.into());
            assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
            assert_eq!(response.headers().contains_key(header::RETRY_AFTER), expect, "{response:?}");
        }
    }
}

//! Metrics of the HTTP server.

use http::Response;
use mesarch_telemetry::names;
use tonic::{Code, Status};

use crate::grpc::{LEADER, NO_LEADER};

/// Reason for rejecting a request before its handler runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RejectReason {
    Uri,
    Headers,
    Reserve,
    CrossOrigin,
    BodyTooLarge,
    BodyTooSlow,
    BodyBroken,
    Memory,
    NoTls,
    Unauthenticated,
    Unverified,
    Principal,
}

impl RejectReason {
    const ALL: [Self; 12] = [
        Self::Uri,
        Self::Headers,
        Self::Reserve,
        Self::CrossOrigin,
        Self::BodyTooLarge,
        Self::BodyTooSlow,
        Self::BodyBroken,
        Self::Memory,
        Self::NoTls,
        Self::Unauthenticated,
        Self::Unverified,
        Self::Principal,
    ];

    const fn label(self) -> &'static str {
        match self {
            Self::Uri => "uri",
            Self::Headers => "headers",
            Self::Reserve => "reserve",
            Self::CrossOrigin => "cross origin",
            Self::BodyTooLarge => "body too large",
            Self::BodyTooSlow => "body too slow",
            Self::BodyBroken => "body broken",
            Self::Memory => "memory",
            Self::NoTls => "no TLS",
            Self::Unauthenticated => "unauthenticated",
            Self::Unverified => "credential not checked",
            Self::Principal => "limit of principal",
        }
    }
}

/// The class of a response, for HTTP and gRPC alike.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ResponseClass {
    Ok,
    Redirect,
    ClientError,
    ServerError,
}

impl ResponseClass {
    const ALL: [Self; 4] = [Self::Ok, Self::Redirect, Self::ClientError, Self::ServerError];

    /// A gRPC call that fails before its first message has its code in the headers, and the HTTP status 200.
    fn of<B>(response: &Response<B>) -> Self {
        let Some(code) = response.headers().get(Status::GRPC_STATUS) else {
            return match response.status().as_u16() {
                ..300 | 304 => Self::Ok,
                300..400 => Self::Redirect,
                400..500 => Self::ClientError,
                500.. => Self::ServerError,
            };
        };

        match Code::from_bytes(code.as_bytes()) {
            Code::Ok => Self::Ok,
            _ if response.headers().contains_key(LEADER) => Self::Redirect,
            _ if response.headers().contains_key(NO_LEADER) => Self::ServerError,
            Code::Unknown
            | Code::DeadlineExceeded
            | Code::ResourceExhausted
            | Code::Unimplemented
            | Code::Internal
            | Code::Unavailable
            | Code::DataLoss => Self::ServerError,
            _ => Self::ClientError,
        }
    }

    fn counter(self) -> metrics::Counter {
        // Literal labels need no allocation.
        match self {
            Self::Ok => metrics::counter!(names::HTTP_RESPONSES, "result" => "ok"),
            Self::Redirect => metrics::counter!(names::HTTP_RESPONSES, "result" => "redirect"),
            Self::ClientError => metrics::counter!(names::HTTP_RESPONSES, "result" => "client_error"),
            Self::ServerError => metrics::counter!(names::HTTP_RESPONSES, "result" => "server_error"),
        }
    }
}

/// Registers all metrics with the value 0. An alert on a missing metric would never fire.
pub(crate) fn begin() {
    metrics::counter!(names::HTTP_ANONYMOUS_REQUESTS).increment(0);
    metrics::gauge!(names::HTTP_CONNECTIONS).set(0.0);
    metrics::gauge!(names::HTTP_BODY_BYTES).set(0.0);
    metrics::counter!(names::HTTP_CONNECTIONS_REFUSED).increment(0);

    for reason in RejectReason::ALL {
        metrics::counter!(names::HTTP_REQUESTS_REFUSED, "reason" => reason.label()).increment(0);
    }
    for class in ResponseClass::ALL {
        class.counter().increment(0);
    }
}

pub(crate) fn responded<B>(response: &Response<B>) {
    ResponseClass::of(response).counter().increment(1);
}

pub(crate) fn refused(reason: RejectReason) {
    metrics::counter!(names::HTTP_REQUESTS_REFUSED, "reason" => reason.label()).increment(1);
}

pub(crate) fn anonymous_request() {
    metrics::counter!(names::HTTP_ANONYMOUS_REQUESTS).increment(1);
}

pub(crate) fn connection_opened() {
    metrics::gauge!(names::HTTP_CONNECTIONS).increment(1.0);
}

pub(crate) fn connection_closed() {
    metrics::gauge!(names::HTTP_CONNECTIONS).decrement(1.0);
}

pub(crate) fn connection_refused() {
    metrics::counter!(names::HTTP_CONNECTIONS_REFUSED).increment(1);
}

pub(crate) fn body_bytes() -> metrics::Gauge {
    metrics::gauge!(names::HTTP_BODY_BYTES)
}

/// Records the Unix time at which the operator's certificate expires.
pub(crate) fn certificate_expiry(seconds: f64) {
    metrics::gauge!(names::TLS_CERTIFICATE_EXPIRY).set(seconds);
}

#[cfg(test)]
mod tests {
    use super::ResponseClass::{ClientError, Ok, Redirect, ServerError};
    use super::*;

    #[test]
    fn http_responses_are_classified_by_their_status() {
        let class = |status: u16| ResponseClass::of(&Response::builder().status(status).body(()).unwrap());
        assert_eq!([202, 304, 307, 404, 503].map(class), [Ok, Ok, Redirect, ClientError, ServerError]);
    }

    #[test]
    fn grpc_responses_are_classified_by_their_code() {
        let class = |code| ResponseClass::of(&Status::new(code, "").into_http::<()>());
        let codes = [Code::Ok, Code::FailedPrecondition, Code::ResourceExhausted];
        assert_eq!(codes.map(class), [Ok, ClientError, ServerError]);
    }

    #[test]
    fn a_master_that_does_not_lead_is_classified_as_with_http() {
        let class = |key: &'static str| {
            let mut status = Status::failed_precondition("");
            status.metadata_mut().insert(key, "any".parse().unwrap());
            ResponseClass::of(&status.into_http::<()>())
        };
        assert_eq!([LEADER, NO_LEADER].map(class), [Redirect, ServerError]);
    }
}

//! Metrics of the HTTP server.

/// Gauge: number of open connections.
pub const CONNECTIONS: &str = "mesarch_http_connections";
/// Counter: connections that were rejected because the connection limit was reached or no file descriptor was left.
pub const CONNECTIONS_REFUSED: &str = "mesarch_http_connections_refused_total";
/// Counter, by `reason`: requests that were rejected before their handler ran.
pub const REQUESTS_REFUSED: &str = "mesarch_http_requests_refused_total";
/// Counter: requests without credentials that were accepted because security is optional.
pub const ANONYMOUS_REQUESTS: &str = "mesarch_http_anonymous_requests_total";
/// Gauge: memory of large request bodies that are being received or processed, in bytes.
pub const BODY_BYTES: &str = "mesarch_http_body_bytes";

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

/// Registers all metrics with the value 0. An alert on a missing metric would never fire.
pub(crate) fn begin() {
    metrics::counter!(ANONYMOUS_REQUESTS).increment(0);
    metrics::gauge!(CONNECTIONS).set(0.0);
    metrics::gauge!(BODY_BYTES).set(0.0);
    metrics::counter!(CONNECTIONS_REFUSED).increment(0);
    for reason in RejectReason::ALL {
        metrics::counter!(REQUESTS_REFUSED, "reason" => reason.label()).increment(0);
    }
}

pub(crate) fn refused(reason: RejectReason) {
    metrics::counter!(REQUESTS_REFUSED, "reason" => reason.label()).increment(1);
}

pub(crate) fn anonymous_request() {
    metrics::counter!(ANONYMOUS_REQUESTS).increment(1);
}

pub(crate) fn connection_opened() {
    metrics::gauge!(CONNECTIONS).increment(1.0);
}

pub(crate) fn connection_closed() {
    metrics::gauge!(CONNECTIONS).decrement(1.0);
}

pub(crate) fn connection_refused() {
    metrics::counter!(CONNECTIONS_REFUSED).increment(1);
}

pub(crate) fn body_bytes() -> metrics::Gauge {
    metrics::gauge!(BODY_BYTES)
}

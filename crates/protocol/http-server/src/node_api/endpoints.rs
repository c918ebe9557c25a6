//! Endpoints of the v0 API about the node itself.

use std::collections::BTreeMap;

use crate::refusal;
use axum::body::Body;
use http::{HeaderValue, Response, StatusCode, header};
use mesarch_mesos_api::{
    API_VERSION, Query,
    query::Toggle,
    v0::{HelpView, SystemView},
};
use mesarch_telemetry::{Host, logs};
use serde::Serialize;

/// Creates a JSON or JSONP response.
pub fn json(value: &impl Serialize, query: &Query) -> Response<Body> {
    match serde_json::to_vec(value) {
        Ok(bytes) => {
            let (bytes, content_type) = query.wrap(bytes);
            response_with(content_type, bytes)
        }
        Err(error) => {
            tracing::error!(%error, "failed to write a response");
            refusal(StatusCode::INTERNAL_SERVER_ERROR, "the response could not be written")
        }
    }
}

fn response_with(content_type: &'static str, body: impl Into<Body>) -> Response<Body> {
    let mut response = Response::new(body.into());
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// Creates an empty response.
pub fn empty(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

/// Answers `/version`: the implemented version of the Mesos API, which clients compare, and the version of
/// Mesarch.
pub fn version(query: &Query) -> Response<Body> {
    #[derive(Serialize)]
    struct Version {
        version: &'static str,
        mesarch_version: &'static str,
        build_date: &'static str,
        build_time: f64,
        build_user: &'static str,
    }

    let version = Version {
        version: API_VERSION,
        mesarch_version: env!("CARGO_PKG_VERSION"),
        build_date: "",
        build_time: 0.0,
        build_user: "",
    };
    json(&version, query)
}

/// Answers `/flags`.
pub fn flags(flags: &impl Serialize, query: &Query) -> Response<Body> {
    json(&BTreeMap::from([("flags", flags)]), query)
}

/// Answers `/metrics` with the text that `render` returns. `None` means that the node records no metrics.
pub fn prometheus(render: Option<impl FnOnce() -> String>) -> Response<Body> {
    match render {
        Some(render) => response_with("text/plain; version=0.0.4; charset=utf-8", render()),
        None => refusal(StatusCode::NOT_FOUND, "this process was started without metrics"),
    }
}

/// Checks the parameter `timeout` of `/metrics/snapshot`. It has no effect, because all values are in memory.
///
/// # Errors
/// Returns a 400 response if it is not a duration.
pub fn check_timeout(query: &Query) -> Result<(), Box<Response<Body>>> {
    let Some(text) = query.get("timeout") else { return Ok(()) };
    if mesarch_types::duration::parse(text).is_ok() {
        return Ok(());
    }

    let reason = format!("timeout: {text:?} is not a duration, for example 5secs");
    Err(Box::new(refusal(StatusCode::BAD_REQUEST, &reason)))
}

/// Answers `/logging/toggle`: returns the log level, or changes it for a limited time.
pub fn logging(query: &Query) -> Response<Body> {
    match query.toggle() {
        Ok(Toggle::Show) => refusal(StatusCode::OK, &format!("{}\n", logs::verbosity())),
        Ok(Toggle::Set { level, duration }) => match logs::set_verbosity(level, duration) {
            Ok(()) => empty(StatusCode::OK),
            Err(error) => refusal(StatusCode::BAD_REQUEST, &error.to_string()),
        },
        Err(reason) => refusal(StatusCode::BAD_REQUEST, &reason),
    }
}

/// Answers `/system/stats.json`.
pub fn system(query: &Query) -> Response<Body> {
    let host = Host::read();
    let [one, five, fifteen] = host.loads;
    let view = SystemView {
        avg_load_1min: one,
        avg_load_5min: five,
        avg_load_15min: fifteen,
        cpus_total: host.cpus,
        mem_total_bytes: host.mem_total_bytes,
        mem_free_bytes: host.mem_free_bytes,
    };
    json(&view, query)
}

/// Answers `/help`: lists endpoints with their path and description, as HTML or, with `format=json`, as JSON.
pub fn help(endpoints: impl Iterator<Item = (&'static str, &'static str)>, query: &Query) -> Response<Body> {
    let view = HelpView::of(endpoints);
    match query.get("format") {
        Some("json") => json(&view, query),
        _ => response_with("text/html", view.page()),
    }
}

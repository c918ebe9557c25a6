//! The HTTP API of the agent.

mod executor;
mod files;
mod operator;
mod request_parsing;
mod sessions;

use std::borrow::Cow;

use axum::{
    extract::Request as HttpRequest,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use mesarch_http_server::EndpointAccess;
use mesarch_http_server::node_api::{
    endpoints as node,
    request_parsing::{ErrorResponse, refuse},
};
use mesarch_mesos_api::{Query, url::normal_path};
use mesarch_telemetry::names;
use mesarch_types::acl::Action;
use serde_json::{Value, json};

use crate::{
    api::{
        self,
        authorization::{Authorized, View},
        containers,
        context::HandlerContext,
        error::ApiError,
    },
    executors::executor_tokens::PROCESS_ID_PREFIX,
};

type Handled = Result<Response, ApiError>;

impl From<ApiError> for ErrorResponse {
    fn from(error: ApiError) -> Self {
        let status = match error {
            ApiError::Invalid(_) => StatusCode::BAD_REQUEST,
            ApiError::Forbidden(_) => StatusCode::FORBIDDEN,
            ApiError::NotFound(_) => StatusCode::NOT_FOUND,
            ApiError::NotImplemented(_) => return refuse(StatusCode::NOT_IMPLEMENTED, &format!("{error}\n")),
            ApiError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
            ApiError::Internal(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        refuse(status, &error.to_string())
    }
}

/// Dispatches a request by the longest matching path prefix. Like in Mesos, the path may start with the name
/// of the libprocess process.
pub(super) async fn route(context: &HandlerContext, request: HttpRequest) -> Result<Response, ErrorResponse> {
    let query = Query::parse(request.uri().query());
    let path = normal_path(request.uri().path()).map(Cow::into_owned);
    let endpoint = path
        .as_deref()
        .and_then(endpoint)
        .ok_or_else(|| refuse(StatusCode::NOT_FOUND, "no such endpoint\n"))?;
    authorize(context, endpoint, &query).await?;

    Ok(match endpoint {
        Endpoint::Executor => executor::handle(context, request).await,
        Endpoint::Operator => operator::handle(context, request).await?,
        Endpoint::Health if context.progress.is_stuck() => return Err(context.no_answer().into()),
        Endpoint::Health => StatusCode::OK.into_response(),
        Endpoint::Version => node::version(&query),
        Endpoint::Metrics => {
            metrics::gauge!(names::AGENT_STUCK).set(f64::from(u8::from(context.progress.is_stuck())));
            node::prometheus(context.metrics.as_ref().map(|render| || render()))
        }
        Endpoint::MetricsSnapshot => {
            node::check_timeout(&query)?;
            context
                .rendered(View::Metrics, move |snapshot| {
                    answer(&json!(api::metrics::gather(snapshot)), &query)
                })
                .await?
        }
        Endpoint::State => {
            context.rendered(View::State, move |snapshot| answer(&snapshot.render(), &query)).await?
        }
        Endpoint::Flags => node::flags(&context.startup_info.flags, &query),
        Endpoint::Containers => {
            context
                .rendered(View::Containers, move |snapshot| {
                    answer(&containers::list(snapshot, &query), &query)
                })
                .await?
        }
        Endpoint::Statistics => {
            context
                .rendered(View::Containers, move |snapshot| answer(&containers::monitor(snapshot), &query))
                .await?
        }
        Endpoint::Usage => {
            let body = api::operator::usage(context).await?;
            ([(header::CONTENT_TYPE, "application/x-protobuf")], body).into_response()
        }
        Endpoint::Browse => files::browse(context, query).await?,
        Endpoint::Read => files::read_part(context, query).await?,
        Endpoint::Download => files::download(context, query).await?,
        Endpoint::FileNames => {
            context
                .rendered(View::Sandboxes, move |snapshot| {
                    answer(&json!(api::files::names(snapshot)), &query)
                })
                .await?
        }
        Endpoint::Logging => node::logging(&query),
        Endpoint::System => node::system(&query),
        // Containers are created in one step, so no operation is ever pending.
        Endpoint::Pending => answer(&json!({ "pending": [] }), &query),
        Endpoint::Help => help(path.as_deref().unwrap_or_default(), &query),
        Endpoint::Unimplemented(name) => return Err(ApiError::NotImplemented(name).into()),
        Endpoint::OfMasters => {
            return Err(refuse(StatusCode::NOT_FOUND, "this is an agent; schedulers subscribe to masters\n"));
        }
    })
}

/// Creates a JSON or JSONP response.
fn answer(value: &Value, query: &Query) -> Response {
    let (body, kind) = query.wrap(value.to_string().into_bytes());
    ([(header::CONTENT_TYPE, kind)], body).into_response()
}

/// Returns the authentication that a path needs, with the realms of Mesos.
pub(super) fn access(path: &str) -> EndpointAccess {
    match normal_path(path).as_deref().and_then(endpoint) {
        Some(
            Endpoint::Health | Endpoint::Version | Endpoint::Help | Endpoint::System | Endpoint::OfMasters,
        )
        | None => EndpointAccess::Open,
        Some(Endpoint::Executor) => EndpointAccess::Open,
        Some(Endpoint::Operator | Endpoint::Usage) => EndpointAccess::Realm(READ_WRITE_REALM),
        Some(_) => EndpointAccess::Realm("mesos-agent-readonly"),
    }
}

pub(super) const READ_WRITE_REALM: &str = "mesos-agent-readwrite";

async fn authorize(context: &HandlerContext, endpoint: Endpoint, query: &Query) -> Authorized {
    if endpoint != Endpoint::Operator {
        context.check_not_executor()?;
    }
    match endpoint {
        Endpoint::Flags => context.check(Action::ViewFlags, None),
        Endpoint::Browse | Endpoint::Read | Endpoint::Download => {
            context.check_sandbox(query.get("path").unwrap_or_default()).await
        }
        Endpoint::Metrics
        | Endpoint::MetricsSnapshot
        | Endpoint::Containers
        | Endpoint::Statistics
        | Endpoint::FileNames
        | Endpoint::Logging
        | Endpoint::Pending => context.check(
            Action::GetEndpoint,
            ENDPOINTS.iter().find(|(_, known, _)| *known == endpoint).map(|(path, ..)| *path),
        ),
        // These are open, are filtered, or check each call.
        Endpoint::Executor
        | Endpoint::Operator
        | Endpoint::Usage
        | Endpoint::Health
        | Endpoint::Version
        | Endpoint::State
        | Endpoint::System
        | Endpoint::Help
        | Endpoint::Unimplemented(_)
        | Endpoint::OfMasters => Ok(()),
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Endpoint {
    Executor,
    Operator,
    Health,
    Version,
    /// Metrics for Prometheus.
    Metrics,
    /// Metrics under the names of Mesos.
    MetricsSnapshot,
    State,
    Flags,
    Containers,
    Statistics,
    Usage,
    Browse,
    Read,
    Download,
    FileNames,
    Logging,
    System,
    Pending,
    Help,
    /// Exists in Mesos, but not in Mesarch.
    Unimplemented(&'static str),
    /// Exists only at masters.
    OfMasters,
}

/// Paths, endpoints and their descriptions. A longer path must precede its prefixes. The agent's own
/// endpoints may follow the process name, `/slave(1)`.
const ENDPOINTS: [(&str, Endpoint, &str); 24] = [
    ("/api/v1/scheduler", Endpoint::OfMasters, ""),
    ("/api/v1/executor", Endpoint::Executor, "executor API"),
    ("/api/v1/resource_provider", Endpoint::Unimplemented("resource providers"), ""),
    ("/api/v1", Endpoint::Operator, "operator API"),
    ("/health", Endpoint::Health, "returns 200 while the agent works"),
    ("/version", Endpoint::Version, "API level and version"),
    ("/metrics/snapshot", Endpoint::MetricsSnapshot, "metrics with the names of Mesos; timeout, jsonp"),
    ("/metrics", Endpoint::Metrics, "metrics for Prometheus"),
    ("/state", Endpoint::State, "running and completed executors and tasks; jsonp"),
    ("/flags", Endpoint::Flags, "flags of the agent; jsonp"),
    (
        "/containers",
        Endpoint::Containers,
        "running containers with their resource usage; container_id, jsonp",
    ),
    ("/monitor/statistics", Endpoint::Statistics, "resource usage of the executors; jsonp"),
    ("/v1/usage", Endpoint::Usage, "resource usage with the working set, as protobuf"),
    ("/containerizer/debug", Endpoint::Pending, "pending operations of the containerizer; jsonp"),
    ("/files/browse", Endpoint::Browse, "a directory of a sandbox; path, jsonp"),
    ("/files/read", Endpoint::Read, "a part of a file; path, offset, length, jsonp"),
    ("/files/download", Endpoint::Download, "a file; path"),
    ("/files/debug", Endpoint::FileNames, "paths of the sandboxes; jsonp"),
    ("/logging/toggle", Endpoint::Logging, "changes the log level; level, duration"),
    ("/system/stats.json", Endpoint::System, "CPUs, memory and load of the host; jsonp"),
    ("/help", Endpoint::Help, "this list; format=json"),
    ("/profiler", Endpoint::Unimplemented("/profiler"), ""),
    ("/memory-profiler", Endpoint::Unimplemented("/memory-profiler"), ""),
    ("/__processes__", Endpoint::Unimplemented("/__processes__"), ""),
];

/// Removes the name of the agent's process from the start of a path. Custom executors take the name from
/// `MESOS_SLAVE_PID`.
fn without_process(path: &str) -> &str {
    match path.strip_prefix('/').and_then(|path| path.strip_prefix(PROCESS_ID_PREFIX)) {
        Some(rest) => rest.trim_start_matches(|character| character != '/'),
        None => path.strip_prefix("/slave(1)").unwrap_or(path),
    }
}

/// Finds the endpoint of a decoded and normalised path.
fn endpoint(path: &str) -> Option<Endpoint> {
    let path = without_process(path);
    let below =
        |known: &str| path.strip_prefix(known).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
    ENDPOINTS.iter().find(|(known, ..)| below(known)).map(|(_, endpoint, _)| *endpoint)
}

/// Handles `/help`: lists the endpoints whose path starts with the rest of the request's path.
fn help(path: &str, query: &Query) -> Response {
    let prefix = without_process(path).strip_prefix("/help").unwrap_or_default();
    let prefix = prefix.strip_prefix("/slave(1)").unwrap_or(prefix).trim_end_matches('/');
    let is_served =
        |endpoint: &Endpoint| !matches!(endpoint, Endpoint::Unimplemented(_) | Endpoint::OfMasters);
    let endpoints =
        ENDPOINTS.iter().filter(|(path, endpoint, _)| is_served(endpoint) && path.starts_with(prefix));
    node::help(endpoints.map(|(path, _, text)| (*path, *text)), query)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_prefix_selects_the_endpoint() {
        let check = |path, expect| assert_eq!(endpoint(path), expect, "{path}");
        check("/api/v1/executor", Some(Endpoint::Executor));
        check("/slave(1)/api/v1/executor", Some(Endpoint::Executor));
        check("/slave-c1.secret/api/v1/executor", Some(Endpoint::Executor));
        check("/api/v1/executor/more", Some(Endpoint::Executor));
        check("/api/v1", Some(Endpoint::Operator));
        check("/slave(1)/api/v1/operator", Some(Endpoint::Operator));
        check("/state/", Some(Endpoint::State));
        check("/slave(1)/state", Some(Endpoint::State));
        check("/metrics/snapshot", Some(Endpoint::MetricsSnapshot));
        check("/metrics", Some(Endpoint::Metrics));
        check("/slave(1)/monitor/statistics", Some(Endpoint::Statistics));
        check("/files/read/", Some(Endpoint::Read));
        check("/files", None);
        check("/stately", None);
    }

    #[test]
    fn every_endpoint_is_reachable_by_its_path() {
        for (path, expect, _) in ENDPOINTS {
            assert_eq!(endpoint(path), Some(expect), "{path}");
        }
    }
}

//! Calls of the v1 operator API about the node itself.
//!
//! The APIs of masters and agents have separate messages for these calls, with equal names and numbers. An
//! encoded response of a master is therefore also a response of an agent.

use std::time::Duration;

use mesarch_mesos_api::API_VERSION;
use mesarch_proto::mesos::v1::{
    Flag, Metric, VersionInfo,
    master::{
        Response,
        response::{self, Type},
    },
};
use mesarch_telemetry::logs;

/// Creates an empty response of the given type.
fn empty_response(kind: Type) -> Response {
    Response { r#type: Some(kind as i32), ..Response::default() }
}

/// Answers GET_HEALTH.
pub fn health(healthy: bool) -> Response {
    Response { get_health: Some(response::GetHealth { healthy }), ..empty_response(Type::GetHealth) }
}

/// Answers GET_FLAGS.
pub fn flags(flags: impl IntoIterator<Item = (String, Option<String>)>) -> Response {
    let flags = flags.into_iter().map(|(name, value)| Flag { name, value });
    let get_flags = response::GetFlags { flags: flags.collect() };
    Response { get_flags: Some(get_flags), ..empty_response(Type::GetFlags) }
}

/// Answers GET_VERSION.
pub fn version() -> Response {
    let version_info = VersionInfo { version: API_VERSION.to_owned(), ..VersionInfo::default() };
    Response { get_version: Some(response::GetVersion { version_info }), ..empty_response(Type::GetVersion) }
}

/// Answers GET_METRICS. The timeout of the call has no effect, because all values are in memory.
pub fn metrics(metrics: impl IntoIterator<Item = (String, f64)>) -> Response {
    let metrics = metrics.into_iter().map(|(name, value)| Metric { name, value: Some(value) });
    let get_metrics = response::GetMetrics { metrics: metrics.collect() };
    Response { get_metrics: Some(get_metrics), ..empty_response(Type::GetMetrics) }
}

/// Answers GET_LOGGING_LEVEL.
pub fn logging_level() -> Response {
    let get_logging_level = response::GetLoggingLevel { level: logs::verbosity() };
    Response { get_logging_level: Some(get_logging_level), ..empty_response(Type::GetLoggingLevel) }
}

/// Changes the log level for a limited time.
///
/// # Errors
/// Returns the reason if the duration or the level is invalid.
pub fn set_logging_level(level: u32, nanoseconds: i64) -> Result<(), String> {
    let duration = u64::try_from(nanoseconds).map_err(|_| "duration: must not be negative")?;
    logs::set_verbosity(level, Duration::from_nanos(duration)).map_err(|error| error.to_string())
}

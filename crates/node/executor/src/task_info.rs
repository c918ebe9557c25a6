//! Reads the descriptions of tasks and frameworks. The agent uses the same functions to compute its own
//! timeouts.

use mesarch_proto::mesos::v1::{DurationInfo, FrameworkInfo, KillPolicy, framework_info};
use mesarch_types::Millis;

/// Default time between SIGTERM and SIGKILL, in milliseconds.
pub const KILL_GRACE_MS: u64 = 3_000;
const NANOS_PER_MS: i64 = 1_000_000;

/// Converts a duration. Returns `None` if it is negative.
pub fn millis(duration: &DurationInfo) -> Option<Millis> {
    u64::try_from(duration.nanoseconds / NANOS_PER_MS).ok().map(Millis)
}

/// The grace period of a kill policy, if it has one.
pub fn kill_grace(policy: Option<&KillPolicy>) -> Option<Millis> {
    policy.and_then(|policy| policy.grace_period.as_ref()).and_then(millis)
}

/// Returns true if the framework has declared the capability.
pub fn has_capability(framework: &FrameworkInfo, wanted: framework_info::capability::Type) -> bool {
    framework.capabilities.iter().any(|capability| capability.r#type == Some(wanted as i32))
}

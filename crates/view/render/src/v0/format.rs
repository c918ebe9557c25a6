//! Formats resources, attributes and times for JSON.

use mesarch_types::WallMillis;

pub(super) use mesarch_mesos_api::v0::{Amounts, Attributes};

/// Converts a wall-clock time to seconds.
pub(super) fn seconds(at: WallMillis) -> f64 {
    crate::status::seconds(at)
}

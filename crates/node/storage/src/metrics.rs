//! Handles of the storage metrics.

use mesarch_telemetry::names;
use metrics::{Counter, Gauge, Histogram};

/// Metric handles of the storage thread.
pub(crate) struct LogMetrics {
    pub(crate) sync_seconds: Histogram,
    pub(crate) sync_entries: Histogram,
    pub(crate) appended_bytes: Counter,
}

impl LogMetrics {
    pub(crate) fn new() -> Self {
        Self {
            sync_seconds: metrics::histogram!(names::RAFT_LOG_SYNC_SECONDS),
            sync_entries: metrics::histogram!(names::RAFT_LOG_SYNC_ENTRIES),
            appended_bytes: metrics::counter!(names::RAFT_LOG_APPENDED_BYTES),
        }
    }
}

/// Gauges for the size of the in-memory log.
pub(crate) struct LogGauges {
    pub(crate) bytes: Gauge,
    pub(crate) entries: Gauge,
}

impl LogGauges {
    pub(crate) fn new() -> Self {
        Self {
            bytes: metrics::gauge!(names::RAFT_LOG_BYTES),
            entries: metrics::gauge!(names::RAFT_LOG_ENTRIES),
        }
    }
}

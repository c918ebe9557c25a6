//! Names and handles of the storage metrics.

use metrics::{Counter, Gauge, Histogram};

/// Histogram: duration of a sync of the log, in seconds.
pub const SYNC_SECONDS: &str = "mesarch_raft_log_sync_seconds";
/// Histogram: number of entries per sync.
pub const SYNC_ENTRIES: &str = "mesarch_raft_log_sync_entries";
/// Counter: bytes of entries appended to the log.
pub const APPENDED_BYTES: &str = "mesarch_raft_log_appended_bytes_total";
/// Gauge: size of all entries in the log, in bytes.
pub const LOG_BYTES: &str = "mesarch_raft_log_bytes";
/// Gauge: number of entries in the log.
pub const LOG_ENTRIES: &str = "mesarch_raft_log_entries";
/// Histogram: time to write a snapshot file, in seconds.
pub const SNAPSHOT_SECONDS: &str = "mesarch_raft_snapshot_write_seconds";
/// Gauge: size of the newest snapshot file, in bytes.
pub const SNAPSHOT_BYTES: &str = "mesarch_raft_snapshot_bytes";

/// Metric handles of the storage thread.
pub(crate) struct LogMetrics {
    pub(crate) sync_seconds: Histogram,
    pub(crate) sync_entries: Histogram,
    pub(crate) appended_bytes: Counter,
}

impl LogMetrics {
    pub(crate) fn new() -> Self {
        Self {
            sync_seconds: metrics::histogram!(SYNC_SECONDS),
            sync_entries: metrics::histogram!(SYNC_ENTRIES),
            appended_bytes: metrics::counter!(APPENDED_BYTES),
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
        Self { bytes: metrics::gauge!(LOG_BYTES), entries: metrics::gauge!(LOG_ENTRIES) }
    }
}

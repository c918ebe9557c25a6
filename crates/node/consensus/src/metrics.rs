//! Handles to update the Prometheus metrics of this crate.

use mesarch_consensus_core::digest_comparison::DigestVerdict;
use mesarch_telemetry::names;
use mesarch_types::NodeId;
use metrics::{Counter, Gauge, Histogram};

/// Value of the label `result` for a checkpoint without a digest.
pub(crate) const SKIPPED: &str = "skipped";

/// Returns the value of the label `result` for a verdict.
pub(crate) fn verdict(verdict: DigestVerdict) -> &'static str {
    match verdict {
        DigestVerdict::Agrees => "agreed",
        DigestVerdict::Differs { .. } => "differed",
        DigestVerdict::Split => "split",
        DigestVerdict::Undecided => "undecided",
        DigestVerdict::OtherDiffers { .. } => "other_differed",
    }
}

/// Sets a gauge of one member. The number of label values is small, because a cluster has few members.
pub(crate) fn member(node: NodeId, name: &'static str, value: f64) {
    metrics::gauge!(name, "node" => node.to_string()).set(value);
}

/// Metrics of the comparison of states.
pub(crate) struct DigestMetrics {
    pub(crate) seconds: Histogram,
}

impl DigestMetrics {
    pub(crate) fn new() -> Self {
        for result in ["agreed", "differed", "split", "undecided", "other_differed", SKIPPED] {
            // Create all counters at start, so that alerts can distinguish zero from a missing metric.
            metrics::counter!(names::STATE_DIGEST_CHECKS, "result" => result).increment(0);
        }
        Self { seconds: metrics::histogram!(names::STATE_DIGEST_SECONDS) }
    }

    /// Counts a result. This happens rarely, so no handles are kept.
    pub(crate) fn count(&self, result: &'static str) {
        metrics::counter!(names::STATE_DIGEST_CHECKS, "result" => result).increment(1);
    }
}

/// Metrics of the apply path.
pub(crate) struct ApplyMetrics {
    pub(crate) index: Gauge,
    pub(crate) commands: Counter,
}

impl ApplyMetrics {
    pub(crate) fn new() -> Self {
        Self {
            index: metrics::gauge!(names::RAFT_APPLIED_INDEX),
            commands: metrics::counter!(names::RAFT_COMMANDS_APPLIED),
        }
    }
}

/// Metrics of the proposer.
pub(crate) struct ProposeMetrics {
    pub(crate) entry_commands: Histogram,
    pub(crate) commit_seconds: Histogram,
}

impl ProposeMetrics {
    pub(crate) fn new() -> Self {
        Self {
            entry_commands: metrics::histogram!(names::RAFT_ENTRY_COMMANDS),
            commit_seconds: metrics::histogram!(names::RAFT_COMMIT_SECONDS),
        }
    }
}

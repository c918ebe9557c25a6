//! Starts counters and histograms at 0. Prometheus does not see the increase with which a series appears.

use crate::names::{self, FURTHER, Kind, METRICS};

/// Counters of masters, each with its label and the values of that label.
const LABELS: &[(&str, &str, &[&str])] = &[
    (
        names::MASTER_AGENT_ATTACH,
        "how",
        &["registered", "digest", "inventory_differed", "inventory_wanted", "inventory_unknown"],
    ),
    (names::MASTER_AGENT_REMOVALS, "reason", &["unreachable", "operator"]),
    (
        names::MASTER_JOINS_REFUSED,
        "reason",
        &["invalid_token", "expired_token", "used_token", "missing_token", "other"],
    ),
    (
        names::OPERATOR_STREAMS_ENDED,
        "reason",
        &[
            "gone",
            "too slow",
            "replaced by a new subscriber",
            "this master does not lead any more",
            "the state was replaced by a snapshot",
            "the permissions have changed",
            "this master stops",
        ],
    ),
    (names::RAFT_HANDOVERS, "trouble", &["slow", "stalled", "cut_off", "lacks_resources", "misplaced"]),
    (
        names::ZOOKEEPER_REFUSALS,
        "reason",
        &["write", "limit", "no_leader", "client_ahead", "malformed", "timeout"],
    ),
];

/// Prefixes of the metrics that their writers start, because only they know the labels or the first value.
const STARTED_BY_WRITER: &[&str] = &[
    names::AGENT_TASK_OUTCOMES,
    names::AGENT_TASKS_CPU_SECONDS,
    names::CLUSTER_FRAMEWORK_CALLS,
    "mesarch_http_",
    "mesarch_network_",
    "mesarch_raft_peer_",
    "mesarch_role_",
    names::SCHEDULER_CALLS,
    names::STATE_DIGEST_CHECKS,
    names::TASK_FAILURES,
    names::TASK_OUTCOMES,
    "process_",
];

/// Registers the series of a `master` or an `agent`.
pub(crate) fn register(component: &str) {
    for metric in METRICS.iter().chain(FURTHER) {
        let name = metric.name;
        let owner = if name.starts_with("mesarch_agent_") { "agent" } else { "master" };
        if owner != component || STARTED_BY_WRITER.iter().any(|prefix| name.starts_with(prefix)) {
            continue;
        }

        match (metric.kind, LABELS.iter().find(|(labelled, ..)| *labelled == name)) {
            (Kind::Counter, Some(&(_, label, values))) => {
                for &value in values {
                    metrics::counter!(name, label => value).increment(0);
                }
            }
            (Kind::Counter, None) => metrics::counter!(name).increment(0),
            (Kind::Histogram, _) => {
                let _registered = metrics::histogram!(name);
            }
            (Kind::Gauge, _) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_counters_and_histograms_of_a_component_start_at_zero() {
        let text = crate::metrics::render_separately(|| register("master"));
        for line in [
            "mesarch_master_leaderless_seconds_count 0",
            "mesarch_raft_crash_elections_total 0",
            r#"mesarch_raft_handovers_total{trouble="slow"} 0"#,
        ] {
            assert!(text.contains(line), "{line} is not in {text}");
        }
        assert!(!text.contains("mesarch_agent_launches_total"), "{text}");
    }
}

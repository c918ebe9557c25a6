//! The JSON of `/v1/members`.

use mesarch_cluster_view::{Health, Member};
use serde_json::{Value, json};

pub(super) fn report(health: &Health) -> Value {
    let members: Vec<Value> = health.members.iter().map(|member| row(health, member)).collect();
    json!({
        "term": health.term,
        "leader": health.leader,
        "failures_tolerated": health.failures_tolerated,
        "members": members,
    })
}

fn row(health: &Health, member: &Member) -> Value {
    let role = if health.leader == Some(member.node) {
        "leader"
    } else if member.is_voter {
        "voter"
    } else {
        "learner"
    };

    json!({
        "node": member.node,
        "raft": member.raft,
        "client": member.client,
        "role": role,
        "state": health.state_of(member).to_string(),
        "healthy": member.is_healthy,
        "healthy_ms": health.stable_ms(member),
        "silent_ms": member.silent_ms,
        "lag_entries": member.lag_entries,
        "snapshot_sent_bytes": member.snapshot_sent_bytes,
        "snapshot_bytes": member.snapshot_bytes,
    })
}

//! Collects the [`Health`] of the cluster. Followers ask the leader, and cache its answer, so the load on the
//! leader does not grow with the number of readers.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use http::HeaderMap;
use mesarch_cluster_view::{BlockedPath, Health, Member, MemberVitals};
use mesarch_consensus::SLOW_WRITE;
use mesarch_consensus_core::handover::{DELAY_MAX, Vitals};
use mesarch_consensus_core::reachability::Blockage;
use mesarch_security::MachineRole;
use mesarch_types::NodeId;
use mesarch_web_ui::Route;
use tokio::time::timeout;

use crate::security::connection::Connection;
use crate::{
    context::ServerContext,
    leader::leadership::Leadership,
    replica::{clock::wall_now, membership::MembershipReport},
};

/// Time for which an answer of the leader is used, and for which a failed request is not repeated.
const ANSWER_LIFETIME: Duration = Duration::from_secs(2);
/// Maximum time to wait for the leader. It covers a handshake and a request over a long distance.
const ANSWER_WAIT: Duration = Duration::from_millis(1500);

/// Returns the health according to the leader, or else according to this master.
pub(crate) async fn current(server: &ServerContext) -> Arc<Health> {
    let local = local(server);
    let leadership = server.leadership.borrow().clone();
    let (Leadership::Following { leader, .. }, Some(_)) = (leadership, local.leader) else {
        return Arc::new(local);
    };

    let members = local.members.iter().map(|member| (member.node, member.is_voter)).collect();
    let key = (local.term, local.leader, members);
    let mut cached = server.leader_health.lock().await;
    let is_fresh =
        cached.as_ref().is_some_and(|(at, old_key, _)| at.elapsed() < ANSWER_LIFETIME && *old_key == key);
    if !is_fresh {
        let answer = timeout(ANSWER_WAIT, ask(server, &leader)).await.ok().flatten();
        *cached = Some((Instant::now(), key, answer));
    }

    let answer = cached.as_ref().and_then(|(.., answer)| answer.clone());
    Arc::new(Health { now_ms: wall_now().0, ..answer.unwrap_or(local) })
}

async fn ask(server: &ServerContext, leader: &str) -> Option<Health> {
    let mut connection = Connection::open(&server.keys, MachineRole::Master, leader).await.ok()?;
    let response = connection.exchange(Route::LEADER_REPORT_PATH, HeaderMap::new(), None).await.ok()?;
    if !response.status().is_success() {
        return None;
    }
    serde_json::from_slice(response.body()).ok()
}

/// Returns what this master knows by itself. That is everything if it leads.
pub(crate) fn local(server: &ServerContext) -> Health {
    let report = MembershipReport::of(&server.consensus);
    let vitals = server.consensus.vitals();
    let now = wall_now();

    let reaches_quorum =
        |node: &u64| vitals.get(&NodeId(*node)).is_some_and(|leader| leader.quorum_delay != Duration::MAX);
    let (leader, allocation) = match &*server.leadership.borrow() {
        Leadership::Leading(leader) => (report.leader, Some(leader.allocation.load_full())),
        Leadership::Following { .. } => (report.leader.filter(reaches_quorum), None),
        Leadership::Electing { .. } => (None, None),
    };
    let forwarders = match &*server.leadership.borrow() {
        Leadership::Leading(leader) => leader.router.faults(),
        _ => Vec::new(),
    };

    let blocked_paths = server.consensus.blocked_paths().into_iter().map(|path| BlockedPath {
        from: path.from.0,
        to: path.to.0,
        loses_only_large_packets: path.blockage == Blockage::LargePackets,
    });

    let is_leading = allocation.is_some();
    let members = report.members.into_iter().map(|member| Member {
        node: member.node,
        raft: member.raft,
        client: member.client,
        is_voter: member.role.votes(),
        is_healthy: if is_leading { member.healthy } else { None },
        health_changed_ms: member.healthy_ms.map(|age| now.0.saturating_sub(age)),
        silent_ms: member.silent_ms,
        lag_entries: member.lag_entries,
        vitals: vitals.get(&NodeId(member.node)).map(|own| summarize_vitals(own, &vitals)),
    });

    let leader_has_shortage = is_leading && server.consensus.shortage().is_some();
    let mut allocation = allocation.as_deref().cloned().unwrap_or_default();
    allocation.agents.leader_has_shortage = leader_has_shortage;
    Health {
        now_ms: now.0,
        term: report.term,
        leader,
        failures_tolerated: if is_leading { report.failures_tolerated } else { None },
        members: members.collect(),
        blocked_paths: blocked_paths.collect(),
        allocation,
        forwarders,
    }
}

/// Compares the vitals of one master with the limits, and with the vitals of all masters.
fn summarize_vitals(own: &Vitals, all: &BTreeMap<NodeId, Vitals>) -> MemberVitals {
    MemberVitals {
        slow_write_ms: milliseconds_above(own.delay, SLOW_WRITE),
        stall_ms: milliseconds_above(own.stall, DELAY_MAX),
        lacks_resources: own.lacks_resources,
        is_cut_off: all.values().any(|other| own.is_cut_off(other)),
        missing_agents: all.values().map(|other| own.missing_agents(other)).max().unwrap_or(0),
        is_misplaced: own.is_misplaced,
    }
}

fn milliseconds_above(time: Duration, limit: Duration) -> Option<u64> {
    if time > limit { Some(time.as_millis() as u64) } else { None }
}

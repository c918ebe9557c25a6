//! Collects the [`Health`] of the cluster. Followers ask the leader, and cache its answer, so the load on the
//! leader does not grow with the number of readers.
//!
//! Every report on the health of the masters comes from here. Raft's own status would mislead: a leader that
//! has lost its quorum keeps its role there, and counts all followers as silent.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use http::HeaderMap;
use mesarch_cluster_view::{BlockedPath, Health, Member, MemberVitals};
use mesarch_consensus::SLOW_WRITE;
use mesarch_consensus_core::handover::{DELAY_MAX, Vitals};
use mesarch_consensus_core::reachability::{self, Blockage};
use mesarch_security::MachineRole;
use mesarch_types::NodeId;
use mesarch_web_ui::Route;
use tokio::time::timeout;

use crate::security::connection::Connection;
use crate::{
    context::ServerContext,
    leader::leadership::Leadership,
    replica::{clock::wall_now, membership},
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
    let status = server.consensus.status();
    let vitals = server.consensus.vitals();
    let blocked_paths = server.consensus.blocked_paths();
    let now = wall_now();

    let reaches_quorum =
        |node: &NodeId| vitals.get(node).is_some_and(|leader| leader.quorum_delay != Duration::MAX);
    let (leader, allocation) = match &*server.leadership.borrow() {
        Leadership::Leading(leader) => (status.leader, Some(leader.allocation.load_full())),
        Leadership::Following { .. } => (status.leader.filter(reaches_quorum), None),
        Leadership::Electing { .. } => (None, None),
    };
    let forwarders = match &*server.leadership.borrow() {
        Leadership::Leading(leader) => leader.router.faults(),
        _ => Vec::new(),
    };

    let is_leading = allocation.is_some();
    let replication = if is_leading { server.consensus.health() } else { BTreeMap::new() };
    let failures_tolerated = if replication.is_empty() {
        None
    } else {
        Some(membership::tolerated(&status.members, &replication, &blocked_paths, vitals.clone()))
    };

    let published = server.newest();
    let mut members = Vec::new();
    for (node, info) in status.members.all() {
        let health = replication.get(node);
        let snapshot = health.and_then(|health| health.snapshot);
        let annotations = server.consensus.annotations(*node);
        let stored = if annotations.hostname.is_some() { None } else { published.state.master_host(node.0) };
        let hostname = annotations.hostname.as_deref().or(stored.map(|host| &*host.hostname));
        let domain = annotations.domain.as_deref().or(stored.and_then(|host| host.domain.as_deref()));
        members.push(Member {
            node: node.0,
            raft: info.raft.clone(),
            client: info.client.clone(),
            hostname: hostname.map(str::to_owned),
            domain: domain.map(str::to_owned),
            is_voter: status.members.voters.contains_key(node),
            is_healthy: health.map(|health| health.healthy),
            health_changed_ms: health.map(|health| now.0.saturating_sub(health.for_ms)),
            silent_ms: health.and_then(|health| health.silent_ms),
            lag_entries: health.and_then(|health| health.lag),
            snapshot_sent_bytes: snapshot.map(|snapshot| snapshot.sent),
            snapshot_bytes: snapshot.map(|snapshot| snapshot.bytes),
            vitals: vitals.get(node).map(|own| summarize_vitals(own, &vitals)),
            violated_invariant: annotations.violated_invariant.as_deref().map(str::to_owned),
            kept_history: annotations.kept_history,
        });
    }
    members.sort_by_key(|member| member.node);

    let leader_has_shortage = is_leading && server.consensus.shortage().is_some();
    let mut allocation = allocation.as_deref().cloned().unwrap_or_default();
    allocation.agents.leader_has_shortage = leader_has_shortage;
    Health {
        now_ms: now.0,
        term: status.term,
        leader: leader.map(|node| node.0),
        failures_tolerated,
        zones_tolerated: membership::zones_tolerated(&members, &blocked_paths, vitals),
        is_changing_members: false,
        members,
        blocked_paths: blocked_paths.iter().map(summarize_path).collect(),
        allocation,
        forwarders,
    }
}

fn summarize_path(path: &reachability::BlockedPath) -> BlockedPath {
    let loses_only_large_packets = path.blockage == Blockage::LargePackets;
    BlockedPath { from: path.from.0, to: path.to.0, loses_only_large_packets }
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

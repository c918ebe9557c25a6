//! Detects that this node was started at another address than the one under which the other members reach it.

use std::net::SocketAddr;

use mesarch_storage::NodeInfo;
use mesarch_types::NodeId;
use tokio::sync::watch;

use crate::moves::Moves;
use crate::status::Members;

/// Waits until this node is a member, and logs an error if the members know it under other addresses. `advertised` contains
/// the addresses of this process.
pub(crate) async fn check_address(
    node: NodeId,
    advertised: NodeInfo,
    moves: Moves,
    mut members: watch::Receiver<Members>,
) {
    let Ok(known) = members.wait_for(|members| members.contains(node)).await.map(|members| members.clone())
    else {
        return;
    };
    let Some((_, known)) = known.all().find(|(member, _)| **member == node) else { return };
    if let Some(text) = address_mismatch(node, &moves.route(node, known), &advertised) {
        tracing::error!("{text}");
    }
}

/// Says what to do if a master was started with other ports or IP addresses than those that the cluster knows. Host names are not
/// compared, because a machine can have several.
pub fn address_mismatch(node: NodeId, known: &NodeInfo, advertised: &NodeInfo) -> Option<String> {
    let differs = |known: &str, ours: &str| match (known.parse::<SocketAddr>(), ours.parse::<SocketAddr>()) {
        (Ok(known), Ok(ours)) => known != ours,
        _ => port_of(known) != port_of(ours),
    };
    let ports = [("Raft", &known.raft, &advertised.raft), ("client", &known.client, &advertised.client)];
    let (port, known, ours) = ports.into_iter().find(|(_, known, ours)| differs(known, ours))?;
    Some(format!(
        "master {node} was started with the {port} address {ours}, but the cluster reaches it at {known}; restart it with its old \
         address (--listen, --raft-listen, --advertise), or if it has moved, run `mesarch members update {node}={}/{}`",
        advertised.raft,
        port_of(&advertised.client).unwrap_or_default()
    ))
}

/// Returns the port of `host:port`.
pub(crate) fn port_of(address: &str) -> Option<&str> {
    address.rsplit_once(':').map(|(_, port)| port)
}

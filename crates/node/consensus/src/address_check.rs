//! Detects that this node was started at another address than the one under which the other members reach it.

use std::net::SocketAddr;

use mesarch_storage::NodeInfo;
use mesarch_types::NodeId;
use tokio::sync::watch;

use crate::election::Election;
use crate::moves::Moves;
use crate::status::Members;

/// Logs an error, and lets other nodes win elections, while the members know this node under other addresses.
/// `advertised` contains the addresses of this process. `initial` has those in the list of the first members,
/// whose Raft address can be a proxy's on purpose.
pub(crate) async fn check_address(
    node: NodeId,
    advertised: NodeInfo,
    initial: Option<NodeInfo>,
    moves: Moves,
    mut members: watch::Receiver<Members>,
    election: Election,
) {
    loop {
        let known = members.borrow_and_update().clone();
        let known = known.all().find(|(member, _)| **member == node).map(|(_, info)| moves.route(node, info));
        let mismatch = known.and_then(|mut known| {
            if initial.as_ref().is_some_and(|initial| initial.raft == known.raft) {
                known.raft.clone_from(&advertised.raft);
            }
            address_mismatch(node, &known, &advertised)
        });
        let is_misplaced = mismatch.is_some();
        let has_changed = election.send_if_modified(|state| {
            std::mem::replace(&mut state.is_misplaced, is_misplaced) != is_misplaced
        });
        if let Some(text) = mismatch.filter(|_| has_changed) {
            tracing::error!("{text}");
        }
        if members.changed().await.is_err() {
            return;
        }
    }
}

/// Says what to do if a master was started with other ports or IP addresses than those that the cluster
/// knows. Host names are not compared, because a machine can have several.
pub fn address_mismatch(node: NodeId, known: &NodeInfo, advertised: &NodeInfo) -> Option<String> {
    let ports = [("Raft", &known.raft, &advertised.raft), ("client", &known.client, &advertised.client)];
    let (port, known, ours) = ports.into_iter().find(|(_, known, ours)| differs(known, ours))?;
    Some(format!(
        "master {node} was started with the {port} address {ours}, but the cluster reaches it at {known}; restart it with its old \
         address (--listen, --raft-listen, --advertise), or if it has moved, run `mesarch members update {node}={}/{}`. \
         While no master leads, also start all of them with --moved-masters",
        advertised.raft,
        advertised
            .raft
            .rsplit_once(':')
            .and_then(|(host, _)| advertised.client.strip_prefix(host)?.strip_prefix(':'))
            .unwrap_or(&advertised.client)
    ))
}

/// Returns true if two addresses have different ports or IP addresses.
pub(crate) fn differs(one: &str, other: &str) -> bool {
    match (one.parse::<SocketAddr>(), other.parse::<SocketAddr>()) {
        (Ok(one), Ok(other)) => one != other,
        _ => port_of(one) != port_of(other),
    }
}

/// Returns the port of `host:port`.
pub(crate) fn port_of(address: &str) -> Option<&str> {
    address.rsplit_once(':').map(|(_, port)| port)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_names_the_host_for_clients_if_it_is_another_one() {
        let at = |raft: &str, client: &str| NodeInfo { raft: raft.to_owned(), client: client.to_owned() };
        let advice =
            |raft, client| address_mismatch(NodeId(1), &at("10.0.0.1:1", "10.0.0.1:2"), &at(raft, client));
        assert_eq!(advice("m1:1", "m1:2"), None);
        assert!(advice("10.0.0.9:1", "10.0.0.9:2").unwrap().contains("1=10.0.0.9:1/2`"));
        assert!(advice("10.0.5.1:1", "10.0.0.1:2").unwrap().contains("1=10.0.5.1:1/10.0.0.1:2`"));
    }
}

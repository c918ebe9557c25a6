//! Joins a new master to its cluster: it gets a certificate and the cluster key, and then adds itself as a member.

use std::{path::Path, time::Duration};

use mesarch_client::join::{self, JoinRefused};
use mesarch_consensus::SECURITY_FOLDER;
use mesarch_proto::{
    admin::{AddMemberRequest, Member, PromoteMemberRequest, admin_client::AdminClient},
    security::{JoinRequest, join_request::Machine},
};
use mesarch_security::{Connector, FileError, Identity, JoinToken, SealingKey, SecurityMode, write_private};
use mesarch_types::NodeId;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status, transport::Endpoint};

use super::{SecurityError, own_names};
use crate::{Options, context::ServerContext};

/// File with the addresses of the masters. It exists from the admission of this master until it is a voter.
const JOINING_FILE: &str = "joining";
/// Pause between two attempts to become a member.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Timeout for one attempt.
const ATTEMPT_WITHIN: Duration = Duration::from_secs(30);
/// Time between two warnings while this master is not a voter.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

/// Waits until the leader has admitted this master, and stores what it has sent. Returns the cluster key.
pub(super) async fn join(
    options: &Options,
    address: &str,
    token: &JoinToken,
    identity: &Identity,
    key_path: &Path,
) -> Result<SealingKey, SecurityError> {
    let machine = Some(Machine::MasterNode(options.node_id));
    let request = JoinRequest { names: own_names(options, address), machine, ..JoinRequest::default() };
    let reply = join::join(identity, token, &[], request).await?;
    let key = SealingKey::from_bytes(&reply.cluster_key)
        .ok_or_else(|| JoinRefused("the leader sent no key".to_owned()))?;
    if SealingKey::read(key_path)?.as_ref() != Some(&key) {
        key.write(key_path)?;
    }
    write_private(&options.data_dir.join(SECURITY_FOLDER).join(JOINING_FILE), &token.masters.join("\n"))?;
    // The certificate is last: without it, the next start repeats everything.
    identity.install(&join::certificates(reply))?;
    Ok(key)
}

/// Adds this master as a learner and promotes it, unless that is done. Continues after a restart.
pub(super) async fn become_voter(server: &ServerContext, identity: &Identity) -> Result<(), SecurityError> {
    let path = server.keys.dir.join(JOINING_FILE);
    let Ok(listed) = std::fs::read_to_string(&path) else { return Ok(()) };
    let connector = Connector::of_machine(identity, SecurityMode::Required);
    let mut masters: Vec<String> = listed.lines().map(str::to_owned).collect();
    let mut warn_at = Instant::now() + WARN_INTERVAL;
    while !server.consensus.membership().voters.contains_key(&NodeId(server.options.node_id)) {
        let mut reasons = Vec::new();
        for master in masters.clone() {
            let result = timeout(ATTEMPT_WITHIN, add_self(server, &connector, &master)).await;
            let Err(status) = result.unwrap_or_else(|_| Err(Status::unavailable("no answer in time"))) else {
                break;
            };
            if status.code() == Code::Unauthenticated {
                reasons.push("if the CA was replaced since this master joined, empty its data directory and use a new token".to_owned());
            }
            let leader =
                mesarch_http_server::grpc::text(status.metadata(), mesarch_http_server::grpc::LEADER);
            masters.extend(leader.map(str::to_owned).filter(|leader| !masters.contains(leader)));
            reasons.push(format!("{master}: {}", status.message()));
        }
        if Instant::now() >= warn_at {
            tracing::warn!(reasons = %reasons.join("; "), "this master is not a voter yet; still trying");
            warn_at = Instant::now() + WARN_INTERVAL;
        }
        sleep(RETRY_PAUSE).await;
    }
    tracing::info!("this master has joined its cluster as a voter");
    Ok(std::fs::remove_file(&path).map_err(FileError::at(&path))?)
}

async fn add_self(server: &ServerContext, connector: &Connector, master: &str) -> Result<(), Status> {
    let channel = async {
        Endpoint::from_shared(format!("http://{master}"))?.connect_with_connector(connector.clone()).await
    };
    let channel = channel.await.map_err(|error| Status::unavailable(mesarch_client::with_causes(&error)))?;
    let (mut admin, node) = (AdminClient::new(channel), server.options.node_id);
    if !server.consensus.membership().contains(NodeId(node)) {
        let member = Member {
            node,
            raft: server.raft_address.clone(),
            client: server.identity.address().to_owned(),
            voter: false,
        };
        admin.add_member(AddMemberRequest { member: Some(member) }).await?;
    }
    admin.promote_member(PromoteMemberRequest { node }).await.map(drop)
}

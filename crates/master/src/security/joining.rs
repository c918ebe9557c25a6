//! Gets a certificate and the cluster key for a new master.

use std::path::Path;

use mesarch_client::join::{self, JoinRefused};
use mesarch_consensus::SECURITY_FOLDER;
use mesarch_proto::security::{JoinReply, JoinRequest, join_request::Machine};
use mesarch_security::{Identity, JoinToken, SealingKey, write_private};

use super::{SecurityError, own_names};
use crate::Options;

/// File with the addresses of the masters. It exists from the admission of this master until it is a voter.
pub(crate) const JOINING_FILE: &str = "joining";

/// Waits until the leader has admitted this master, and stores what it has sent. Returns the cluster key.
pub(super) async fn join(
    options: &Options,
    address: &str,
    token: &JoinToken,
    identity: &Identity,
    key_path: &Path,
) -> Result<SealingKey, SecurityError> {
    let reply = request_admission(options, address, token, identity).await?;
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

pub(crate) async fn request_admission(
    options: &Options,
    address: &str,
    token: &JoinToken,
    identity: &Identity,
) -> Result<JoinReply, JoinRefused> {
    let machine = Some(Machine::MasterNode(options.node_id));
    let request = JoinRequest { names: own_names(options, address), machine, ..JoinRequest::default() };
    join::join(identity, token, &[], request).await
}

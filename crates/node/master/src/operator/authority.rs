//! Manages the CA and join tokens. Only for administrators.

use std::{collections::BTreeSet, ops::RangeInclusive, sync::Arc, time::Duration};

use futures::future::join_all;
use mesarch_proto::{
    admin::{StatusRequest, admin_client::AdminClient},
    security::machines_client::MachinesClient,
};
use mesarch_security::{Connector, Fingerprint, JoinToken, MachineRole, SecurityMode, sha256};
use mesarch_state::{
    Command,
    command::SecurityChange,
    model::{NodeIdStatus, Security, StoredAuthority},
    outcome::{OperatorError, SecurityError},
};
use mesarch_types::{Millis, NodeId};

use super::{ApiError, Operator, validation::invalid};
use crate::security::{KeyRing, authorization::require_admin};

/// Number of hexadecimal digits in the id of a join token.
const JOIN_TOKEN_ID_DIGITS: usize = 12;
/// Valid lifetimes of a join token: 1 s to 366 days.
const LIFETIME_MS: RangeInclusive<u64> = 1000..=366 * 86_400_000;
/// Maximum time for a master to report the generation of its certificate, or to store a key.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// Returns the name under which operators know the key of an agent.
pub(crate) fn agent_key_id(key: &[u8; 32]) -> String {
    key[..12].iter().map(|byte| format!("{byte:02x}")).collect()
}

impl Operator<'_> {
    /// Returns the security settings to an administrator.
    pub(crate) fn require_admin_and_get_security(&self) -> Result<Arc<Security>, ApiError> {
        require_admin(&self.context.caller)?;
        Ok(self.server.newest().state.security().clone())
    }

    /// Returns the CA to an administrator. Fails if this master runs without security.
    pub(super) fn require_admin_and_get_ca(&self) -> Result<Arc<StoredAuthority>, ApiError> {
        let security = self.require_admin_and_get_security()?;
        match &security.authority {
            Some(authority) if self.server.keys.mode != SecurityMode::Off => Ok(authority.clone()),
            _ => Err(ApiError::FailedPrecondition(SecurityError::NoAuthority.into())),
        }
    }

    pub(super) async fn commit_security_change(&self, change: SecurityChange) -> Result<(), ApiError> {
        self.commit(Command::Secure(change)).await.map(drop)
    }

    /// Removes a user, a token or a secret. One that does not exist is an error, unless the audit trail has
    /// its removal under the name `action`: the request is then a repetition, and not a typing error.
    pub(super) async fn remove(&self, action: &str, change: SecurityChange) -> Result<(), ApiError> {
        let was_removed = |name: &str| {
            self.server.newest().state.audit().any(|record| record.action == action && record.object == name)
        };
        match self.commit_security_change(change).await {
            Err(ApiError::FailedPrecondition(OperatorError::Security(SecurityError::Unknown(_, name))))
                if was_removed(&name) =>
            {
                Ok(())
            }
            result => result,
        }
    }

    /// Creates a token with which `uses` machines can join.
    pub(crate) async fn create_token(
        &self,
        role: MachineRole,
        lifetime: Millis,
        uses: u32,
    ) -> Result<JoinToken, ApiError> {
        let ca = Fingerprint::of_pem(&self.require_admin_and_get_ca()?.root)
            .map_err(|error| ApiError::Internal(error.to_string()))?;
        if !LIFETIME_MS.contains(&lifetime.0) {
            return Err(invalid("lifetime (--ttl): must be from 1 s to 366 days").into());
        }
        if uses == 0 {
            return Err(invalid("uses: must be at least 1").into());
        }

        let members = self.server.consensus.membership();
        let mut masters: Vec<_> = members.all().map(|(_, member)| member.client.clone()).collect();
        // This master may have moved.
        if !masters.iter().any(|master| master == self.server.identity.address()) {
            masters.push(self.server.identity.address().to_owned());
        }

        let token = JoinToken::generate(role, ca, masters);
        let id = token.id.clone();
        let hash = sha256(token.secret.expose().as_bytes());
        let is_for_masters = role == MachineRole::Master;
        self.commit_security_change(SecurityChange::CreateJoinToken {
            id,
            is_for_masters,
            hash,
            lifetime,
            uses,
        })
        .await?;
        Ok(token)
    }

    /// Returns the ids of the tokens on which masters depend that are admitted, but do not vote yet.
    pub(crate) fn tokens_of_joining_masters<'s>(&self, security: &'s Security) -> BTreeSet<&'s str> {
        let voters = self.server.consensus.membership().voters;
        let tokens = security.node_ids.iter().filter_map(|(node, status)| match &**status {
            NodeIdStatus::Admitted { token, .. } if !voters.contains_key(&NodeId(*node)) => {
                Some(token.as_str())
            }
            _ => None,
        });
        tokens.collect()
    }

    pub(crate) async fn remove_token(&self, id: String) -> Result<(), ApiError> {
        if id.len() > JOIN_TOKEN_ID_DIGITS || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(invalid("id: must be the 12 digits that `mesarch join-token list` shows").into());
        }
        self.remove("remove_token", SecurityChange::RemoveJoinToken(id)).await
    }

    /// Revokes the key of an agent that has joined, but is not registered.
    pub(crate) async fn revoke_agent_key(&self, id: &str) -> Result<(), ApiError> {
        let key = self
            .require_admin_and_get_security()?
            .agent_keys
            .keys()
            .find(|key| agent_key_id(key) == id)
            .copied();
        let key = key.ok_or_else(|| {
            ApiError::NotFound("id: must be one that `mesarch join-token keys` shows".to_owned())
        })?;
        self.commit_security_change(SecurityChange::RevokeAgentKey(key)).await
    }

    /// Creates a new CA, unless the previous rotation is not finished.
    pub(crate) async fn rotate_authority(&self, replace_cluster_key: bool) -> Result<(), ApiError> {
        self.require_admin_and_get_ca()?;

        // A master that is added meanwhile would miss the new key.
        let _changing = self.server.member_change.lock().await;
        let current = self.require_admin_and_get_ca()?;
        if current.previous.is_some() && !replace_cluster_key {
            return Ok(());
        }
        if current.previous.is_some() {
            return Err(ApiError::Conflict(
                "a rotation is not finished; `mesarch ca rotate` finishes it".to_owned(),
            ));
        }

        let mut ring = self.server.keys.key_file.ring(Some(&current));
        if replace_cluster_key {
            ring = ring.with_new_key();
            self.distribute(&ring).await?;
        }

        let authority = self.server.keys.new_authority(Some(&current), &ring)?;
        self.commit_security_change(SecurityChange::SetAuthority(Arc::new(authority))).await?;
        if replace_cluster_key {
            self.note("replace_cluster_key", "cluster key".to_owned(), Default::default()).await;
        }
        Ok(())
    }

    /// Stores keys on all members. A member without the key in use could not lead.
    async fn distribute(&self, ring: &KeyRing) -> Result<(), ApiError> {
        let members = self.server.consensus.membership();
        let security = self.require_admin_and_get_security()?;

        let store = async |node: &NodeId, address: &str| {
            let key = security.master_keys.get(&node.0).zip(self.server.keys.identity.as_ref());
            let (key, identity) = key.ok_or("it has not proved its key yet")?;
            let connector = Connector::of_machine(identity, SecurityMode::Required).to_key(Fingerprint(*key));
            let channel = mesarch_client::dial(&connector, address).await;
            let channel = channel.map_err(|error| mesarch_client::with_causes(&error))?;
            let stored = MachinesClient::new(channel).store_cluster_keys(ring.to_message()).await;
            stored.map(drop).map_err(|status| status.message().to_owned())
        };
        let failure = async |(node, member): (_, &mesarch_consensus::NodeInfo)| {
            let stored = tokio::time::timeout(ANSWER_WITHIN, store(node, &member.client)).await;
            let reason = stored.unwrap_or_else(|_| Err("no answer in time".to_owned())).err()?;
            Some(format!("master {node} ({}): {reason}", member.client))
        };
        let failures: Vec<String> =
            join_all(members.all().map(failure).collect::<Vec<_>>()).await.into_iter().flatten().collect();

        if failures.is_empty() {
            return Ok(());
        }
        Err(ApiError::Conflict(format!(
            "the CA and the cluster key stay in use, because all masters must store the new key first; repair or remove {}",
            failures.join("; ")
        )))
    }

    /// Ends the trust in the previous CA. A master that still had its certificate could never receive the new
    /// one.
    pub(crate) async fn retire_authority(&self) -> Result<(), ApiError> {
        let current = self.require_admin_and_get_ca()?;
        if current.previous.is_none() {
            return Ok(());
        }

        let members = self.server.consensus.membership();
        let lags = async |(node, member): (_, &mesarch_consensus::NodeInfo)| {
            let generation = tokio::time::timeout(ANSWER_WITHIN, self.generation_of(&member.client)).await;
            let is_behind =
                generation.ok().flatten().is_none_or(|generation| generation < current.generation);
            if is_behind { Some(format!("{node} ({})", member.client)) } else { None }
        };
        let lagging: Vec<String> =
            join_all(members.all().map(lags).collect::<Vec<_>>()).await.into_iter().flatten().collect();
        if !lagging.is_empty() {
            return Err(ApiError::Conflict(format!(
                "the previous CA stays trusted, because these masters have not confirmed the new one: {}; start or remove them",
                lagging.join(", ")
            )));
        }

        let retired =
            StoredAuthority { generation: current.generation + 1, previous: None, ..(*current).clone() };
        self.commit_security_change(SecurityChange::SetAuthority(Arc::new(retired))).await
    }

    async fn generation_of(&self, master: &str) -> Option<u64> {
        let connector = Connector::of_machine(self.server.keys.identity.as_ref()?, SecurityMode::Required);
        let channel = mesarch_client::dial(&connector, master).await.ok()?;
        Some(AdminClient::new(channel).status(StatusRequest {}).await.ok()?.into_inner().ca_generation)
    }
}

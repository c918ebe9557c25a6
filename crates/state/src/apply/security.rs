//! The CA, users, ACLs, join tokens and secrets.

use std::sync::Arc;

use mesarch_types::{AgentId, Millis, acl::Acls};

use crate::{
    apply_context::ApplyContext,
    command::SecurityChange,
    model::{
        AGENT_KEYS_MAX, AgentKey, JOIN_TOKENS_MAX, KeyFingerprint, NODE_IDS_MAX, NodeIdStatus, Revocation,
        SECRETS_MAX, Security, StoredJoinToken, StoredSecret, USERS_MAX, User,
    },
    outcome::{Outcome, SecurityError},
};

impl ApplyContext<'_> {
    /// Applies all of the change or nothing.
    pub(crate) fn secure(&mut self, change: SecurityChange) -> Outcome {
        let mut security = Security::clone(&self.state.security);
        match self.change_security(&mut security, change) {
            Ok(()) => {
                self.state.security = Arc::new(security);
                Outcome::Done
            }
            Err(error) => Outcome::Denied(error.into()),
        }
    }

    fn change_security(&self, security: &mut Security, change: SecurityChange) -> Result<(), SecurityError> {
        let generation = security.authority.as_ref().map_or(0, |authority| authority.generation);
        match change {
            SecurityChange::Initialize { authority, .. } | SecurityChange::SetAuthority(authority)
                if authority.generation.checked_sub(1) != Some(generation) =>
            {
                return Err(SecurityError::AuthorityChanged);
            }
            SecurityChange::Initialize { authority, admin: (name, admin), permissive } => {
                security.authority = Some(authority);
                security.users.insert(name, Arc::new(admin));
                security.acls.get_or_insert_with(|| Arc::new(Acls { permissive, ..Acls::default() }));
            }
            SecurityChange::SetAuthority(authority) => {
                // A retirement keeps the key, and the tokens that were created after the rotation.
                if authority.previous.is_some() {
                    security.join_tokens.clear();
                }
                security.authority = Some(authority);
            }
            SecurityChange::AddUsers(users) => security.add_users(users)?,
            SecurityChange::ResetUser(name, verifier) => {
                let user = security.users.get_mut(&name).ok_or(SecurityError::Unknown("user", name))?;
                *user = Arc::new(User { is_admin: user.is_admin, verifier });
            }
            SecurityChange::RemoveUser(name) => {
                let user = security.users.remove(&name).ok_or(SecurityError::Unknown("user", name))?;
                if user.is_admin && !security.users.values().any(|user| user.is_admin) {
                    return Err(SecurityError::LastAdmin);
                }
            }
            SecurityChange::SetAcls(acls) => security.acls = Some(acls),
            SecurityChange::CreateJoinToken { id, is_for_masters, hash, lifetime, uses } => {
                let expires = self.at.now.saturating_add(lifetime);
                let token =
                    StoredJoinToken { is_for_masters, hash, expires, uses_left: uses, last_key: None };
                security.add_join_token(id, token, self.at.now)?;
            }
            SecurityChange::RemoveJoinToken(id) => {
                security.join_tokens.remove(&id).ok_or(SecurityError::Unknown("join token", id))?;
            }
            SecurityChange::Join { token: Some(token), key, node: Some(node), .. } => {
                security.admit_master(node, key, token, self.at.now)?;
            }
            SecurityChange::Join { token, key, nonce, .. } => self.join(security, token, key, nonce)?,
            SecurityChange::RetireNodeId(node) => security.retire(node),
            SecurityChange::SetSecret(name, value) => {
                let version =
                    security.secrets.get(&name).map_or(0, |secret| secret.version).saturating_add(1);
                security
                    .secrets
                    .insert(name, Arc::new(StoredSecret { value, version, changed: self.at.wall }));
                check_count("secrets", security.secrets.len(), SECRETS_MAX)?;
            }
            SecurityChange::RemoveSecret(name) => {
                security.secrets.remove(&name).ok_or(SecurityError::Unknown("secret", name))?;
            }
        }
        Ok(())
    }

    fn join(
        &self,
        security: &mut Security,
        token: Option<String>,
        key: KeyFingerprint,
        nonce: Option<[u8; 16]>,
    ) -> Result<(), SecurityError> {
        let known = security.agent_keys.get(&key);
        if nonce.is_some()
            && known.is_some_and(|known| Some(known.nonce) == nonce && known.revocation.is_none())
        {
            return Ok(());
        }
        let is_new = known.is_none() && nonce.is_some_and(|nonce| !security.has_key_for(&nonce));
        match token {
            Some(id) => security.use_join_token(&id, key, nonce.is_none(), self.at.now)?,
            None if is_new && self.state.meta.restored_at.is_some() => {}
            None => return Err(SecurityError::TokenNeeded),
        }
        let Some(nonce) = nonce else { return Ok(()) };
        security.revoke(nonce, Revocation::Replaced);
        security.put_agent_key(key, AgentKey { nonce, revocation: None });
        if security.agent_keys.len() > AGENT_KEYS_MAX {
            security.agent_keys =
                security.agent_keys.clone().into_iter().filter(|(_, key)| key.revocation.is_none()).collect();
        }
        check_count("keys of agents", security.agent_keys.len(), AGENT_KEYS_MAX)
    }

    /// Revokes the key of an agent that is gone.
    pub(super) fn revoke_key(&mut self, agent: &AgentId, nonce: [u8; 16]) {
        if self.state.security.has_key_for(&nonce) {
            Arc::make_mut(&mut self.state.security).revoke(nonce, Revocation::Gone(agent.clone()));
        }
    }
}

impl Security {
    fn add_users(&mut self, users: Vec<(String, User)>) -> Result<(), SecurityError> {
        for (name, user) in users {
            if self.users.insert(name.clone(), Arc::new(user)).is_some() {
                return Err(SecurityError::UserExists(name));
            }
        }
        check_count("users", self.users.len(), USERS_MAX)
    }

    fn add_join_token(
        &mut self,
        id: String,
        token: StoredJoinToken,
        now: Millis,
    ) -> Result<(), SecurityError> {
        if self.authority.is_none() {
            return Err(SecurityError::NoAuthority);
        }
        let expired = self.join_tokens.iter().filter(|(_, token)| token.expires <= now);
        for id in expired.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            self.join_tokens.remove(&id);
        }
        self.join_tokens.insert(id, Arc::new(token));
        check_count("join tokens", self.join_tokens.len(), JOIN_TOKENS_MAX)
    }

    fn admit_master(
        &mut self,
        node: u64,
        key: KeyFingerprint,
        token: String,
        now: Millis,
    ) -> Result<(), SecurityError> {
        if self.is_retired(node) {
            return Err(SecurityError::NodeIdRetired(node));
        }
        if self.admitting_token(node, &key) == Some(&token) && self.join_tokens.contains_key(&token) {
            return Ok(());
        }
        self.use_join_token(&token, key, true, now)?;
        self.node_ids.insert(node, Arc::new(NodeIdStatus::Admitted { key, token }));
        check_count("node ids", self.node_ids.len(), NODE_IDS_MAX)
    }

    fn use_join_token(
        &mut self,
        id: &str,
        key: KeyFingerprint,
        is_master: bool,
        now: Millis,
    ) -> Result<(), SecurityError> {
        let token = self.join_tokens.get_mut(id).filter(|token| token.is_for_masters == is_master);
        let token = Arc::make_mut(token.ok_or(SecurityError::InvalidToken)?);
        if token.expires <= now {
            return Err(SecurityError::TokenExpired);
        }
        // The table of keys recognizes an agent that repeats its request. A revoked agent must not count as such.
        if !is_master || token.last_key != Some(key) {
            token.uses_left = token.uses_left.checked_sub(1).ok_or(SecurityError::TokenUsed)?;
        }
        token.last_key = Some(key);
        Ok(())
    }
}

fn check_count(what: &'static str, count: usize, max: usize) -> Result<(), SecurityError> {
    if count > max { Err(SecurityError::Full { what, max }) } else { Ok(()) }
}

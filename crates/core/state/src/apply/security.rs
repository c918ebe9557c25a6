//! The CA, users, ACLs, join tokens and secrets.
//!
//! Rights follow names, and much of what has the name of a user or team is on the disks of agents, which may
//! be unreachable. A removal can therefore not delete it all. Instead, a name is used again only on an
//! explicit request.

use std::sync::Arc;

use imbl::Vector;
use mesarch_types::{
    AgentId, CommandStamp, Millis, Resource, WallMillis,
    acl::Acls,
    team::{Team, unix_users_for},
};

use crate::{
    apply_context::ApplyContext,
    command::SecurityChange,
    machine::LEVEL_2,
    model::{
        AGENT_KEYS_MAX, AgentKey, CREDENTIALS_MAX, JOIN_TOKENS_MAX, KeyFingerprint, NODE_IDS_MAX,
        NodeIdStatus, REMOVED_NAMES_MAX, Revocation, SECRETS_MAX, Security, StoredJoinToken, StoredSecret,
        TEAM_SECRET_BYTES_MAX, TEAM_SECRETS_MAX, TEAMS_MAX, TEAMS_PER_USER_MAX, USERS_MAX, User,
    },
    outcome::{Outcome, SecurityError},
};

/// Time after a restore in which an agent joins with its certificate alone. Whoever has the key of the CA can
/// issue one.
const CERTIFIED_JOIN_WITHIN: Millis = Millis::from_secs(3600);

impl ApplyContext<'_> {
    /// Applies all of the change or nothing.
    pub(crate) fn secure(&mut self, change: SecurityChange) -> Outcome {
        let mut security = Security::clone(&self.state.security);
        let removed_user =
            if let SecurityChange::RemoveUser(name) = &change { Some(name.clone()) } else { None };
        let removed_team =
            if let SecurityChange::RemoveTeam(name) = &change { Some(name.clone()) } else { None };
        let may_forbid_borrowing = matches!(
            change,
            SecurityChange::SetBorrowing(_, false)
                | SecurityChange::AddTeam { .. }
                | SecurityChange::AddInheritingTeam { .. }
        );

        if let Err(error) = self.change_security(&mut security, change) {
            return Outcome::Denied(error.into());
        }
        self.state.security = Arc::new(security);

        if let Some(name) = &removed_user {
            self.remove_idle_frameworks_of(name);
        }
        if let Some(name) = &removed_team {
            self.remove_stacks_of_team(name);
        }
        if may_forbid_borrowing {
            self.review_all_borrowers();
        }
        Outcome::Done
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
            SecurityChange::AddUsers(users) => {
                for (name, _) in &users {
                    security.check_user_inherits_nothing(name)?;
                }
                security.add_users(users)?;
            }
            SecurityChange::AddInheritingUsers(users) => security.add_users(users)?,
            SecurityChange::ResetUser(name, credential) => {
                security.user_mut(&name)?.credentials = vec![credential]
            }
            SecurityChange::AddCredential(name, credential) => {
                let credentials = &mut security.user_mut(&name)?.credentials;
                credentials.retain(|known| !known.has_expired(self.at.wall));
                credentials.push(credential);
                check_count("tokens of one user", credentials.len(), CREDENTIALS_MAX)?;
            }
            SecurityChange::RemoveCredential(name, id) => {
                let credentials = &mut security.user_mut(&name)?.credentials;
                let position = credentials.iter().position(|known| known.id() == id);
                credentials.remove(position.ok_or(SecurityError::Unknown("token", id))?);
            }
            SecurityChange::EndSessions(name) => security.user_mut(&name)?.sign_outs += 1,
            SecurityChange::AddTeam { name, unix_user } => {
                security.check_team_inherits_nothing(&name, unix_user.as_deref())?;
                security.add_team(name, unix_user)?;
            }
            SecurityChange::AddInheritingTeam { name, unix_user } => security.add_team(name, unix_user)?,
            SecurityChange::SetAgentNetwork(name, is_allowed) => {
                let team = security.teams.get_mut(&name).ok_or(SecurityError::Unknown("team", name))?;
                Arc::make_mut(team).may_use_agent_network = is_allowed;
            }
            SecurityChange::SetBorrowing(name, may_borrow) => {
                let team = security.teams.get_mut(&name).ok_or(SecurityError::Unknown("team", name))?;
                Arc::make_mut(team).may_borrow = may_borrow;
            }
            SecurityChange::SetPublishing(name, may_publish) => {
                let team = security.teams.get_mut(&name).ok_or(SecurityError::Unknown("team", name))?;
                Arc::make_mut(team).may_publish = may_publish;
            }
            SecurityChange::RemoveTeam(name) => self.remove_team(security, name)?,
            SecurityChange::SetMember { team, user, is_member } => {
                security.set_member(team, &user, is_member)?
            }
            SecurityChange::SetUnixUser(name, account) => security.set_unix_user(name, account)?,
            SecurityChange::RevokeAgentKey(key) => self.revoke_unused_key(security, &key)?,
            SecurityChange::RemoveUser(name) => {
                remember(&mut security.removed_users, Arc::from(name.as_str()));
                security.unix_users.remove(&name);
                let user = security.users.remove(&name).ok_or(SecurityError::Unknown("user", name))?;
                // Administrators who sign in through a provider do not count, because it may be down.
                let is_local_admin = |user: &Arc<User>| user.is_admin && user.sign_in.is_none();
                if is_local_admin(&user) && !security.users.values().any(is_local_admin) {
                    return Err(SecurityError::LastAdmin);
                }
            }
            SecurityChange::AddIssuer(name, issuer) => security.add_issuer(name, issuer)?,
            SecurityChange::RemoveIssuer(name) => security.remove_issuer(name)?,
            SecurityChange::AddRule(issuer, rule) => security.add_rule(issuer, rule)?,
            SecurityChange::RemoveRule(number) => security.remove_rule(number)?,
            SecurityChange::SignIn { user, sign_in, credential } => {
                security.sign_in(user, sign_in, credential, self.at.wall)?
            }
            SecurityChange::PruneSignIns => security.prune_sign_ins(self.at.wall),
            SecurityChange::SetAcls(acls) => security.acls = Some(acls),
            SecurityChange::CreateJoinToken { id, is_for_masters, hash, lifetime, uses } => {
                let expires_wall = WallMillis(self.at.wall.0.saturating_add(lifetime.0));
                let token = StoredJoinToken {
                    is_for_masters,
                    hash,
                    expires: self.at.now.saturating_add(lifetime),
                    expires_wall: if self.state.level() >= LEVEL_2 { Some(expires_wall) } else { None },
                    uses_left: uses,
                    last_key: None,
                };
                security.add_join_token(id, token, self.at)?;
            }
            SecurityChange::RemoveJoinToken(id) => {
                security.join_tokens.remove(&id).ok_or(SecurityError::Unknown("join token", id))?;
            }
            SecurityChange::Join { token: Some(token), key, node: Some(node), .. } => {
                security.admit_master(node, key, token, self.at)?;
            }
            SecurityChange::Join { token, key, nonce, name, .. } => {
                self.join(security, token, key, nonce, name)?
            }
            SecurityChange::BindMasterKey(node, key) => {
                security.master_keys.entry(node).or_insert(key);
            }
            SecurityChange::RetireNodeId(node) => security.retire(node),
            SecurityChange::SetSecret(name, value) => {
                let version =
                    security.secrets.get(&name).map_or(0, |secret| secret.version).saturating_add(1);
                security
                    .secrets
                    .insert(name.clone(), Arc::new(StoredSecret { value, version, changed: self.at.wall }));
                security.check_secrets(&name)?;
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
        host: String,
    ) -> Result<(), SecurityError> {
        let known = security.agent_keys.get(&key);
        if let (Some(nonce), Some(valid)) = (nonce, known.filter(|known| known.revocation.is_none())) {
            // With another nonce, the key would escape the revocation of its agent.
            return if valid.nonce == nonce { Ok(()) } else { Err(SecurityError::KeyInUse) };
        }

        let is_new = known.is_none() && nonce.is_some_and(|nonce| !security.has_key_for(&nonce));
        let restored_at = self.state.meta.restored_at;
        let is_recently_restored =
            restored_at.is_some_and(|at| self.at.now < at.saturating_add(CERTIFIED_JOIN_WITHIN));
        match token {
            Some(id) => security.use_join_token(&id, key, nonce.is_none(), self.at)?,
            None if is_new && is_recently_restored => {}
            None => return Err(SecurityError::TokenNeeded),
        }

        let Some(nonce) = nonce else { return Ok(()) };
        security.revoke(nonce, Revocation::Replaced);
        security.put_agent_key(key, AgentKey { nonce, revocation: None, host });

        if security.agent_keys.len() > AGENT_KEYS_MAX {
            security.agent_keys =
                security.agent_keys.clone().into_iter().filter(|(_, key)| key.revocation.is_none()).collect();
        }
        check_count("keys of agents", security.agent_keys.len(), AGENT_KEYS_MAX)
    }

    fn remove_team(&self, security: &mut Security, name: String) -> Result<(), SecurityError> {
        let team = security.teams.remove(&name).ok_or(SecurityError::Unknown("team", name))?;
        let mut frameworks = self
            .state
            .frameworks()
            .filter(|known| !self.state.stack_of(&known.id).is_some_and(|stack| stack.is_ended_run()));
        if let Some(known) =
            frameworks.find(|known| known.spec.roles.iter().any(|role| team.has_role(role.as_str())))
        {
            return Err(if known.is_built_in() {
                SecurityError::TeamHasStack(known.spec.name.to_string())
            } else {
                SecurityError::TeamInUse(known.id.clone())
            });
        }

        // A later team with this name would get the volumes.
        let is_of_team =
            |resource: &Resource| resource.reserved_role().is_some_and(|role| team.has_role(role.as_str()));
        let mut agents = self.state.agents().chain(self.state.unreachable_agents().map(|away| &*away.agent));
        if let Some(agent) = agents.find(|agent| {
            agent.converted.as_ref().is_some_and(|converted| converted.made.iter().any(is_of_team))
        }) {
            return Err(SecurityError::TeamHasReservations(agent.id.clone()));
        }

        let before = &self.state.security;
        for (secret, _) in before.secrets_of(&team.name) {
            security.secrets.remove(secret);
        }
        for (member, _) in before.users.iter().filter(|(_, user)| user.teams.contains(&team.name)) {
            security.user_mut(member)?.teams.remove(&team.name);
        }
        security.remove_rules_of_team(&team.name)?;
        remember(&mut security.removed_teams, team);
        Ok(())
    }

    fn revoke_unused_key(&self, security: &mut Security, key: &KeyFingerprint) -> Result<(), SecurityError> {
        let Some(known) = security.agent_keys.get(key).filter(|known| known.revocation.is_none()) else {
            return Ok(());
        };
        if let Some(agent) = self.state.agent_with_nonce(&known.nonce) {
            return Err(SecurityError::AgentRegistered(agent.clone()));
        }
        security.revoke(known.nonce, Revocation::Revoked);
        Ok(())
    }

    /// Revokes the key of an agent that is gone.
    pub(super) fn revoke_key(&mut self, agent: &AgentId, nonce: [u8; 16]) {
        if self.state.security.has_key_for(&nonce) {
            Arc::make_mut(&mut self.state.security).revoke(nonce, Revocation::Gone(agent.clone()));
        }
    }
}

impl Security {
    fn check_user_inherits_nothing(&self, name: &str) -> Result<(), SecurityError> {
        if !self.users.contains_key(name) && self.removed_users.iter().any(|removed| **removed == *name) {
            return Err(SecurityError::UserWasRemoved(name.to_owned()));
        }
        Ok(())
    }

    fn check_team_inherits_nothing(&self, name: &str, unix_user: Option<&str>) -> Result<(), SecurityError> {
        if self.teams.contains_key(name) {
            return Ok(());
        }

        let mut removed = self.removed_teams.iter();
        match removed.find(|team| team.name == name || Some(team.unix_user.as_str()) == unix_user) {
            Some(team) => Err(SecurityError::TeamWasRemoved(team.name.clone())),
            None => Ok(()),
        }
    }

    fn add_users(&mut self, users: Vec<(String, User)>) -> Result<(), SecurityError> {
        for (name, user) in users {
            self.check_teams(&user)?;
            if self.users.insert(name.clone(), Arc::new(user)).is_some() {
                return Err(SecurityError::UserExists(name));
            }
        }
        check_count("users", self.users.values().filter(|user| user.sign_in.is_none()).count(), USERS_MAX)
    }

    fn user_mut(&mut self, name: &str) -> Result<&mut User, SecurityError> {
        self.users
            .get_mut(name)
            .map(Arc::make_mut)
            .ok_or_else(|| SecurityError::Unknown("user", name.to_owned()))
    }

    pub(super) fn check_teams(&self, user: &User) -> Result<(), SecurityError> {
        if let Some(unknown) = user.teams.iter().find(|team| !self.teams.contains_key(*team)) {
            return Err(SecurityError::Unknown("team", unknown.clone()));
        }
        if !user.teams.is_empty() && (user.is_admin || user.read_access.is_some()) {
            return Err(SecurityError::CannotBeMember);
        }
        check_count("teams of one user", user.teams.len(), TEAMS_PER_USER_MAX)
    }

    fn set_member(&mut self, team: String, name: &str, is_member: bool) -> Result<(), SecurityError> {
        if !self.teams.contains_key(&team) {
            return Err(SecurityError::Unknown("team", team));
        }

        let teams = &mut self.user_mut(name)?.teams;
        if is_member {
            teams.insert(team);
        } else {
            teams.remove(&team);
        }
        self.check_teams(&self.users[name])
    }

    fn set_unix_user(&mut self, name: String, account: Option<String>) -> Result<(), SecurityError> {
        let Some(account) = account else {
            if self.unix_users.remove(&name).is_none() {
                self.user_mut(&name)?;
            }
            return Ok(());
        };

        if self.user_mut(&name)?.teams.is_empty() {
            return Err(SecurityError::NoMember(name));
        }
        if let Some(team) = self.teams.values().find(|team| team.unix_user == account) {
            return Err(SecurityError::UnixUserTaken(team.name.clone()));
        }
        if let Some(other) = self.owner_of_account(&account).filter(|other| **other != name) {
            return Err(SecurityError::UnixUserOfUser(other.clone()));
        }

        self.unix_users.insert(name, account);
        check_count("users with a Unix user", self.unix_users.len(), USERS_MAX)
    }

    fn owner_of_account(&self, account: &str) -> Option<&String> {
        self.unix_users.iter().find(|(_, own)| *own == account).map(|(name, _)| name)
    }

    fn add_team(&mut self, name: String, unix_user: Option<String>) -> Result<(), SecurityError> {
        if let Some(known) = self.teams.get(&name) {
            let is_same = unix_user.is_none_or(|user| user == known.unix_user);
            return if is_same { Ok(()) } else { Err(SecurityError::TeamExists(name)) };
        }

        let predecessor = self.removed_teams.iter().rev().find(|team| team.name == name);
        let is_free = |user: &String| {
            self.teams.values().chain(&self.removed_teams).all(|other| other.unix_user != *user)
        };
        let unix_user = unix_user
            .or_else(|| predecessor.map(|team| team.unix_user.clone()))
            .or_else(|| unix_users_for(&name).find(is_free))
            .unwrap_or_default();
        if let Some(other) = self.teams.values().find(|other| other.unix_user == unix_user) {
            return Err(SecurityError::UnixUserTaken(other.name.clone()));
        }
        if let Some(user) = self.owner_of_account(&unix_user) {
            return Err(SecurityError::UnixUserOfUser(user.clone()));
        }

        self.teams.insert(
            name.clone(),
            Arc::new(Team {
                name,
                unix_user,
                may_publish: false,
                may_use_agent_network: false,
                may_borrow: false,
            }),
        );
        check_count("teams", self.teams.len(), TEAMS_MAX)
    }

    /// Checks the limits that apply to the secret with this name: those of its team, or else that of the
    /// administrators.
    fn check_secrets(&self, name: &str) -> Result<(), SecurityError> {
        let Some(team) = self.team_of_secret(name) else {
            let others = self.secrets.keys().filter(|name| self.team_of_secret(name).is_none());
            return check_count("secrets outside of teams", others.count(), SECRETS_MAX);
        };

        check_count("secrets of one team", self.secrets_of(&team.name).count(), TEAM_SECRETS_MAX)?;
        let bytes = self.secrets_of(&team.name).map(|(_, secret)| secret.value.len()).sum();
        check_count("bytes of secrets of one team", bytes, TEAM_SECRET_BYTES_MAX)
    }

    fn add_join_token(
        &mut self,
        id: String,
        token: StoredJoinToken,
        at: CommandStamp,
    ) -> Result<(), SecurityError> {
        if self.authority.is_none() {
            return Err(SecurityError::NoAuthority);
        }

        let expired = self.join_tokens.iter().filter(|(_, token)| token.has_expired(at.now, at.wall));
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
        at: CommandStamp,
    ) -> Result<(), SecurityError> {
        if self.is_retired(node) {
            return Err(SecurityError::NodeIdRetired(node));
        }
        if self.node_ids.contains_key(&node) && self.admitting_token(node, &key).is_none() {
            return Err(SecurityError::NodeIdTaken(node));
        }
        if self.admitting_token(node, &key) == Some(&token) && self.join_tokens.contains_key(&token) {
            return Ok(());
        }

        self.use_join_token(&token, key, true, at)?;
        self.master_keys.insert(node, key);
        self.node_ids.insert(node, Arc::new(NodeIdStatus::Admitted { key, token }));
        check_count("node ids", self.node_ids.len(), NODE_IDS_MAX)
    }

    fn use_join_token(
        &mut self,
        id: &str,
        key: KeyFingerprint,
        is_master: bool,
        at: CommandStamp,
    ) -> Result<(), SecurityError> {
        let token = self.join_tokens.get_mut(id).filter(|token| token.is_for_masters == is_master);
        let token = Arc::make_mut(token.ok_or(SecurityError::InvalidToken)?);
        if token.has_expired(at.now, at.wall) {
            return Err(SecurityError::TokenExpired);
        }

        // The table of keys recognizes an agent that repeats its request. A revoked agent must not count as
        // such.
        if !is_master || token.last_key != Some(key) {
            token.uses_left = token.uses_left.checked_sub(1).ok_or(SecurityError::TokenUsed)?;
        }
        token.last_key = Some(key);
        Ok(())
    }
}

/// Adds an entry to a list of removed users or teams.
fn remember<T: Clone + PartialEq>(removed: &mut Vector<T>, entry: T) {
    if let Some(position) = removed.index_of(&entry) {
        removed.remove(position);
    }
    removed.push_back(entry);
    if removed.len() > REMOVED_NAMES_MAX {
        removed.pop_front();
    }
}

pub(super) fn check_count(what: &'static str, count: usize, max: usize) -> Result<(), SecurityError> {
    if count > max { Err(SecurityError::Full { what, max }) } else { Ok(()) }
}

#[cfg(test)]
pub(super) mod tests;

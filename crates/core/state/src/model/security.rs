//! The CA, users, ACLs, join tokens, secrets and the keys of agents.
//!
//! The state contains no secret in plain text. It stores hashes, and data that the masters have sealed with
//! the cluster key.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use imbl::{OrdMap, Vector};
use mesarch_types::{
    AgentId, Millis, Role, WallMillis,
    acl::{Acls, Permissions},
    cbor,
    issuer::{Issuer, Rule, is_user_of_issuer},
    team::{ReadAccess, Rights, Team, team_of_secret},
};
use minicbor::{Decode, Encode};
use serde::Serialize;

/// Maximum number of local users.
pub const USERS_MAX: usize = 10_000;
/// Maximum number of issuers.
pub const ISSUERS_MAX: usize = 16;
/// Maximum number of rules of one issuer.
pub const RULES_PER_ISSUER_MAX: usize = 2000;
/// Maximum number of users of one issuer who have a token.
pub const USERS_PER_ISSUER_MAX: usize = 2000;
/// Maximum number of tokens of one such user. A further sign-in ends the oldest one.
pub const SIGN_IN_TOKENS_MAX: usize = 32;
/// Maximum number of join tokens that have not expired.
pub const JOIN_TOKENS_MAX: usize = 20_000;
/// Maximum number of secrets that belong to no team.
pub const SECRETS_MAX: usize = 1000;
/// Maximum number of secrets of one team.
pub const TEAM_SECRETS_MAX: usize = 200;
/// Maximum size of all secrets of one team, in bytes.
pub const TEAM_SECRET_BYTES_MAX: usize = 512 << 10;
/// Maximum number of teams.
pub const TEAMS_MAX: usize = 2000;
/// Maximum number of removed users, and of removed teams, that are remembered. The oldest one is forgotten.
pub const REMOVED_NAMES_MAX: usize = 10_000;
/// Maximum number of teams of one user.
pub const TEAMS_PER_USER_MAX: usize = 100;
/// Maximum number of credentials of one user that have not expired.
pub const CREDENTIALS_MAX: usize = 16;
/// Maximum number of keys of agents, including revoked ones.
pub const AGENT_KEYS_MAX: usize = 200_000;

/// Number of recorded node ids from which no further master is admitted.
pub const NODE_IDS_MAX: usize = 10_000;

/// SHA-256 hash of a machine's public key.
pub type KeyFingerprint = [u8; 32];

/// Everything that decides who may do what.
#[derive(Clone, Debug, Default, PartialEq, Encode, Decode)]
pub struct Security {
    /// `None` until a master with security has led.
    #[cbor(n(0), with = "cbor")]
    pub authority: Option<Arc<StoredAuthority>>,
    /// Users by name.
    #[cbor(n(1), with = "cbor")]
    pub users: OrdMap<String, Arc<User>>,
    /// `None` until an operator sets ACLs or the CA is created.
    #[cbor(n(2), with = "cbor")]
    pub acls: Option<Arc<Acls>>,
    /// Join tokens by id.
    #[cbor(n(3), with = "cbor")]
    pub join_tokens: OrdMap<String, Arc<StoredJoinToken>>,
    /// Secrets by name.
    #[cbor(n(4), with = "cbor")]
    pub secrets: OrdMap<String, Arc<StoredSecret>>,
    /// Node ids of the masters that were admitted or removed.
    #[cbor(n(5), with = "cbor", skip_if = "cbor::is_default")]
    pub node_ids: OrdMap<u64, Arc<NodeIdStatus>>,
    /// Teams by name.
    #[cbor(n(6), with = "cbor")]
    pub teams: OrdMap<String, Arc<Team>>,
    /// The key of each master, by node id. A key has the rights of a master only while its node is a member.
    #[cbor(n(7), with = "cbor", skip_if = "cbor::is_default")]
    pub master_keys: OrdMap<u64, KeyFingerprint>,
    /// Names of removed users, oldest first. Frameworks, reservations and ACL rules can still have them.
    #[cbor(n(8), with = "cbor", skip_if = "cbor::is_default")]
    pub removed_users: Vector<Arc<str>>,
    /// Removed teams, oldest first. Ended tasks, sandboxes, volumes and ACL rules can still have their roles
    /// and Unix users.
    #[cbor(n(9), with = "cbor", skip_if = "cbor::is_default")]
    pub removed_teams: Vector<Arc<Team>>,
    /// Issuers of OpenID Connect by name.
    #[cbor(n(10), with = "cbor", skip_if = "cbor::is_default")]
    pub issuers: OrdMap<String, Arc<Issuer>>,
    /// The highest number that a rule of an issuer has had.
    #[cbor(n(11), default, skip_if = "cbor::is_default")]
    pub last_rule: u64,
    /// The accounts of users on the agents, by the name of the user. The user of an issuer keeps its account
    /// between two sign-ins.
    #[cbor(n(12), default, skip_if = "cbor::is_default")]
    pub unix_users: std::collections::BTreeMap<String, String>,
    /// Keys of the agents that have joined. Each is a separate record of a snapshot.
    #[cbor(skip)]
    pub agent_keys: OrdMap<KeyFingerprint, AgentKey>,
    /// Index of `agent_keys`: the newest key of each nonce.
    #[cbor(skip)]
    pub(crate) keys_by_nonce: OrdMap<[u8; 16], KeyFingerprint>,
}

/// The CA of the cluster. Certificates are in PEM format.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct StoredAuthority {
    /// Starts at 1, and increases with each rotation and each retirement.
    #[n(0)]
    pub generation: u64,
    /// The root certificate.
    #[n(1)]
    pub root: String,
    /// The sealed private key.
    #[cbor(n(2), with = "cbor")]
    #[serde(skip)]
    pub key: Bytes,
    /// Certificates with which earlier CAs have certified their successors, the newest first.
    #[n(3)]
    pub cross: Vec<String>,
    /// Root certificate of the previous CA, until it is retired.
    #[n(4)]
    pub previous: Option<String>,
}

impl StoredAuthority {
    /// All trusted root certificates, the newest first.
    pub fn roots(&self) -> String {
        self.root.clone() + self.previous.as_deref().unwrap_or_default()
    }
}

/// A person or program with a credential. Its name is its principal.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct User {
    /// Administrators manage security and masters, and the ACLs do not apply to them.
    #[n(0)]
    pub is_admin: bool,
    /// The user's tokens and password, oldest first.
    #[n(1)]
    #[serde(skip)]
    pub credentials: Vec<Credential>,
    /// Names of the user's teams.
    #[n(2)]
    pub teams: BTreeSet<String>,
    /// `None` unless the user is read-only.
    #[n(3)]
    pub read_access: Option<ReadAccess>,
    /// Number of times that the user has signed out of the web UI. A session is valid until it changes.
    #[cbor(n(4), default, skip_if = "cbor::is_default")]
    pub sign_outs: u64,
    /// `None` for a local user.
    #[n(5)]
    pub sign_in: Option<SignIn>,
}

/// The result of a user's last sign-in through an issuer.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct SignIn {
    /// Name of the issuer.
    #[n(0)]
    pub issuer: String,
    /// The claim `sub`.
    #[n(1)]
    pub subject: String,
    /// Numbers of the rules that the JWT has matched.
    #[n(2)]
    pub rules: BTreeSet<u64>,
}

impl User {
    /// Creates an administrator.
    pub fn admin(credential: Credential) -> Self {
        Self::new(true, credential)
    }

    /// Creates a user who is not an administrator.
    pub fn regular(credential: Credential) -> Self {
        Self::new(false, credential)
    }

    /// Creates a user without teams and without read access.
    pub fn new(is_admin: bool, credential: Credential) -> Self {
        Self {
            is_admin,
            credentials: vec![credential],
            teams: BTreeSet::new(),
            read_access: None,
            sign_outs: 0,
            sign_in: None,
        }
    }

    /// Returns true for the user of an issuer who has an expired token.
    pub fn needs_pruning(&self, now: WallMillis) -> bool {
        self.sign_in.is_some() && self.credentials.iter().any(|credential| credential.has_expired(now))
    }
}

/// A token or password of a user.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Credential {
    /// Verifies the secret.
    #[n(0)]
    pub verifier: Verifier,
    /// Time at which the credential was created.
    #[n(1)]
    pub created: WallMillis,
    /// Time from which the credential is refused; `None` if it does not expire.
    #[n(2)]
    pub expires: Option<WallMillis>,
}

impl Credential {
    /// Returns the name of the credential among those of its user: `password`, or 12 digits of the hash of a
    /// token.
    pub fn id(&self) -> String {
        match &self.verifier {
            Verifier::Token { hash, .. } => hash[..6].iter().map(|byte| format!("{byte:02x}")).collect(),
            Verifier::Password(_) => "password".to_owned(),
        }
    }

    /// Returns true if the credential is refused at this time.
    pub fn has_expired(&self, now: WallMillis) -> bool {
        self.expires.is_some_and(|expires| expires <= now)
    }
}

/// Stored form of a user's secret.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Verifier {
    /// A token that the masters have generated.
    #[n(0)]
    Token {
        /// SHA-256 hash of the token.
        #[cbor(n(0), with = "cbor")]
        hash: [u8; 32],
        /// The public key for the proofs that clients send to agents.
        #[cbor(n(1), with = "cbor")]
        proof_key: Bytes,
    },
    /// Hash of an imported password, in the PHC string format.
    #[n(1)]
    Password(#[n(0)] String),
}

/// A token with which machines can join.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StoredJoinToken {
    /// True for masters, false for agents.
    #[n(0)]
    pub is_for_masters: bool,
    /// SHA-256 hash of the secret.
    #[cbor(n(1), with = "cbor")]
    pub hash: [u8; 32],
    /// Cluster time at which the token expires.
    #[n(2)]
    pub expires: Millis,
    /// Number of machines that can still join.
    #[n(3)]
    pub uses_left: u32,
    /// The last machine that has joined. It may repeat its request if it has missed the response.
    #[cbor(n(4), with = "cbor")]
    pub last_key: Option<KeyFingerprint>,
    /// Time of day at which the token expires. `None` for a token from feature level 1.
    #[n(5)]
    pub expires_wall: Option<WallMillis>,
}

impl StoredJoinToken {
    /// Returns the time until the token expires by either clock. Cluster time stands still while the masters
    /// are down, and the time of day can be set back.
    pub fn time_left(&self, now: Millis, wall: WallMillis) -> Millis {
        let by_wall = self.expires_wall.map_or(Millis::FOREVER, |end| Millis(end.0.saturating_sub(wall.0)));
        self.expires.saturating_sub(now).min(by_wall)
    }

    /// Returns true if the token has no time left.
    pub fn has_expired(&self, now: Millis, wall: WallMillis) -> bool {
        self.time_left(now, wall) == Millis::ZERO
    }
}

/// The right of a master to become a member under a node id. Only the Raft log says whether it is one.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum NodeIdStatus {
    /// A machine may add itself as long as its join token is valid.
    #[n(0)]
    Admitted {
        /// The machine's key.
        #[cbor(n(0), with = "cbor")]
        key: KeyFingerprint,
        /// Id of the token.
        #[n(1)]
        token: String,
    },
    /// No master is added or promoted under this id again.
    #[n(1)]
    Retired,
}

/// A value that tasks can request by name.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StoredSecret {
    /// The sealed value.
    #[cbor(n(0), with = "cbor")]
    pub value: Bytes,
    /// Starts at 1, and increases whenever the secret is set.
    #[n(1)]
    pub version: u64,
    /// Time of the last change.
    #[n(2)]
    pub changed: WallMillis,
}

/// The agent that a key belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct AgentKey {
    /// The agent's [nonce](crate::command::RegisterAgent::nonce). The key is accepted only together with it.
    #[cbor(n(0), with = "cbor")]
    pub nonce: [u8; 16],
    /// `None` while the key is valid.
    #[n(1)]
    pub revocation: Option<Revocation>,
    /// The host name with which the agent has joined.
    #[n(2)]
    pub host: String,
}

/// Reason why the key of an agent is not valid any more.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Revocation {
    /// An operator has marked the agent with this id as gone.
    #[n(0)]
    Gone(#[n(0)] AgentId),
    /// The agent has joined again with another key.
    #[n(1)]
    Replaced,
    /// An operator has revoked the key of an agent that was not registered.
    #[n(2)]
    Revoked,
}

impl Security {
    /// Returns what a user may do without an ACL rule.
    pub fn rights_of(&self, name: &str, user: &User) -> Rights {
        let teams = user.teams.iter().filter_map(|name| self.teams.get(name)).map(|team| Team::clone(team));
        // Only a member runs anything.
        let unix_user = if user.teams.is_empty() { None } else { self.unix_users.get(name).cloned() };
        Rights { teams: teams.collect(), read_access: user.read_access, unix_user }
    }

    /// Returns the permissions of a user who is not an administrator.
    pub fn permissions_of(&self, name: &str, user: &User) -> Permissions {
        self.acls
            .as_deref()
            .unwrap_or(&Acls::default())
            .permissions_with(Some(name), self.rights_of(name, user))
    }

    /// Returns true if the principal is a user, but no administrator. Limits apply only to these. The user of
    /// an issuer also counts between two sign-ins.
    pub(crate) fn is_limited(&self, principal: &str) -> bool {
        self.users.get(principal).map_or_else(|| is_user_of_issuer(principal), |user| !user.is_admin)
    }

    /// Returns the rule with this number, and the name of its issuer.
    pub(crate) fn rule(&self, number: u64) -> Option<(&str, &Rule)> {
        self.issuers.iter().find_map(|(name, issuer)| Some((name.as_str(), issuer.rules.get(&number)?)))
    }

    /// Returns true if a present or a removed team has this name.
    pub fn is_or_was_team(&self, name: &str) -> bool {
        self.teams.contains_key(name) || self.removed_teams.iter().any(|team| team.name == name)
    }

    /// Returns true for a preemptible role of a team that may not borrow.
    pub fn forbids_borrowing(&self, role: &Role) -> bool {
        role.is_preemptible() && self.teams.get(role.top_level()).is_some_and(|team| !team.may_borrow)
    }

    /// Returns the team to which a secret belongs.
    pub(crate) fn team_of_secret(&self, secret: &str) -> Option<&Team> {
        self.teams.get(team_of_secret(secret)?).map(|team| &**team)
    }

    /// Returns the secrets of the team with this name.
    pub fn secrets_of(&self, team: &str) -> impl Iterator<Item = (&String, &Arc<StoredSecret>)> + use<'_> {
        // `0` follows `/` in ASCII.
        self.secrets.range(format!("{team}/")..format!("{team}0"))
    }

    /// Returns true if no master may be added or promoted under this node id.
    pub fn is_retired(&self, node: u64) -> bool {
        self.node_ids.get(&node).is_some_and(|status| **status == NodeIdStatus::Retired)
    }

    /// Returns the id of the token with which the machine with this key was admitted as master `node`.
    pub fn admitting_token(&self, node: u64, machine: &KeyFingerprint) -> Option<&str> {
        match &**self.node_ids.get(&node)? {
            NodeIdStatus::Admitted { key, token } if key == machine => Some(token),
            _ => None,
        }
    }

    pub(crate) fn retire(&mut self, node: u64) {
        self.node_ids.insert(node, Arc::new(NodeIdStatus::Retired));
    }

    /// Returns true if the agent with this nonce has joined with a key.
    pub fn has_key_for(&self, nonce: &[u8; 16]) -> bool {
        self.keys_by_nonce.contains_key(nonce)
    }

    /// The newest key of an agent.
    pub fn key_of(&self, agent: &super::Agent) -> Option<&KeyFingerprint> {
        self.keys_by_nonce.get(agent.nonce.as_ref()?)
    }

    /// Returns a copy with only what [`Self::key_of`] needs. Every user may know that.
    pub(crate) fn only_public(&self) -> Self {
        Self { keys_by_nonce: self.keys_by_nonce.clone(), ..Self::default() }
    }

    /// Stores a key. A valid key becomes the newest one of its nonce.
    pub(crate) fn put_agent_key(&mut self, fingerprint: KeyFingerprint, key: AgentKey) {
        if let Some(earlier) = self.agent_keys.get(&fingerprint).filter(|key| key.revocation.is_none()) {
            self.keys_by_nonce.remove(&earlier.nonce);
        }
        if key.revocation.is_none() {
            self.keys_by_nonce.insert(key.nonce, fingerprint);
        }
        self.agent_keys.insert(fingerprint, key);
    }

    /// Revokes the key of a nonce, if it has one.
    pub(crate) fn revoke(&mut self, nonce: [u8; 16], revocation: Revocation) {
        if let Some(fingerprint) = self.keys_by_nonce.get(&nonce).copied()
            && let Some(key) = self.agent_keys.get(&fingerprint).cloned()
        {
            self.put_agent_key(fingerprint, AgentKey { revocation: Some(revocation), ..key });
        }
    }
}

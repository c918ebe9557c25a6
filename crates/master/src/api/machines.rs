//! Admits masters and agents, and issues their certificates.

use std::time::Duration;

use futures::future::join_all;
use mesarch_security::{Certificates, Fingerprint, MachineRole, Secret, SecurityMode, is_equal, sha256};
use mesarch_state::{
    Command,
    command::{AuditSubject, SecurityChange},
    model::Security,
    outcome::{OperatorError, SecurityError},
};
use mesarch_types::{NodeId, id::valid_host_name};
use tokio::{net::lookup_host, time::timeout};

use super::{ApiError, Operator, validation::invalid};

/// Maximum number of names in a certificate.
const NAMES_MAX: usize = 16;
/// Maximum time to look up a name of an agent.
const LOOKUP_WITHIN: Duration = Duration::from_secs(7);

/// A machine that asks for certificates. TLS has proved its key.
pub(crate) struct JoinRequest {
    pub(crate) machine: Machine,
    /// Id and secret of its join token.
    pub(crate) token: Option<(String, Secret)>,
    /// Its host names and IP addresses.
    pub(crate) names: Vec<String>,
}

#[derive(Clone, Copy)]
pub(crate) enum Machine {
    Master(NodeId),
    Agent { nonce: [u8; 16] },
}

impl Operator<'_> {
    /// Returns the certificates of a machine. Admits it first, unless it is an agent that has joined before.
    pub(crate) async fn join(&self, request: JoinRequest) -> Result<Certificates, ApiError> {
        let JoinRequest { machine, token, mut names } = request;
        let peer = &self.context.client.peer;
        let key = peer.fingerprint().ok_or_else(|| invalid("a machine must prove its key with TLS"))?;
        if !(1..=NAMES_MAX).contains(&names.len()) || !names.iter().all(|name| valid_host_name(name)) {
            return Err(invalid(format!("names: must be 1 to {NAMES_MAX} host names or IP addresses")).into());
        }
        let security = self.server.newest().state.security().clone();
        let authority = security.authority.clone().filter(|_| self.server.keys.mode != SecurityMode::Off);
        let authority =
            authority.ok_or_else(|| ApiError::Unavailable(SecurityError::NoAuthority.to_string()))?;
        let known = security.agent_keys.get(&key.0).filter(|known| known.revocation.is_none());
        if !matches!((machine, known), (Machine::Agent { nonce }, Some(known)) if known.nonce == nonce) {
            self.admit(&security, machine, key, token, &names[0]).await?;
        }
        let role = match machine {
            Machine::Master(_) => MachineRole::Master,
            Machine::Agent { .. } => {
                names = self.own_names(names).await;
                MachineRole::Agent
            }
        };
        Ok(self.server.keys.certify(&authority, role, peer, &names)?)
    }

    async fn admit(
        &self,
        security: &Security,
        machine: Machine,
        key: Fingerprint,
        token: Option<(String, Secret)>,
        name: &str,
    ) -> Result<(), ApiError> {
        let denied = |error: SecurityError| ApiError::Denied(OperatorError::Security(error));
        let nonce = if let Machine::Agent { nonce } = machine { Some(nonce) } else { None };
        let is_valid = |(id, secret): &(String, Secret)| {
            security
                .join_tokens
                .get(id)
                .is_some_and(|stored| is_equal(&stored.hash, &sha256(secret.expose().as_bytes())))
        };
        let identity = self.server.keys.identity.as_ref();
        let is_certified =
            || identity.is_some_and(|own| own.has_certified(&self.context.client.peer, MachineRole::Agent));
        // Nothing that a stranger sends reaches the log.
        let token = match token {
            Some(token) if is_valid(&token) => Some(token.0),
            _ if nonce.is_some() && !security.agent_keys.contains_key(&key.0) && is_certified() => None,
            Some(_) => return Err(denied(SecurityError::InvalidToken)),
            None => return Err(denied(SecurityError::TokenNeeded)),
        };
        let node = if let Machine::Master(node) = machine { Some(node.0) } else { None };
        let earlier_token = node.and_then(|node| security.admitting_token(node, &key.0));
        if let Some(stored) = token.as_ref().and_then(|id| security.join_tokens.get(id)) {
            if stored.expires <= self.server.newest().state.now() {
                return Err(denied(SecurityError::TokenExpired));
            }
            if stored.uses_left == 0 && stored.last_key != Some(key.0) && earlier_token != token.as_deref() {
                return Err(denied(SecurityError::TokenUsed));
            }
        }
        if let Some(node) = node.filter(|_| earlier_token.is_none()) {
            self.check_free(security, NodeId(node))?;
        }
        let change = SecurityChange::Join { token, key: key.0, nonce, name: name.to_owned(), node };
        self.record(AuditSubject::Command(Box::new(Command::Secure(change)))).await.map(drop)
    }

    fn check_free(&self, security: &Security, node: NodeId) -> Result<(), ApiError> {
        let members = self.server.consensus.membership();
        let problem = match members.all().find(|(id, _)| **id == node) {
            Some((_, member)) => format!("the master at {} has the node id {node}", member.client),
            None if security.is_retired(node.0) => format!("a removed master had the node id {node}"),
            None if security.node_ids.contains_key(&node.0) => {
                format!("a master with another data directory was admitted with the node id {node}")
            }
            None => return Ok(()),
        };
        let used = members.all().map(|(id, _)| id.0).chain(security.node_ids.keys().copied());
        let free = used.max().unwrap_or(0).saturating_add(1);
        Err(invalid(format!("{problem}; use another one, such as --node-id {free}")).into())
    }

    /// Keeps the names that lead to the caller. With any other name, an agent could collect the credentials of browsers and
    /// `curl`, which check only the name.
    async fn own_names(&self, names: Vec<String>) -> Vec<String> {
        let caller = self.context.client.address.to_canonical();
        let is_own = async |name: String| {
            let found = timeout(LOOKUP_WITHIN, lookup_host((name.trim_matches(['[', ']']), 0))).await;
            let mut found = found.into_iter().flatten().flatten().map(|found| found.ip());
            found
                .any(|found| found == caller || (found.is_loopback() && caller.is_loopback()))
                .then(|| name.clone())
        };
        join_all(names.into_iter().map(is_own).collect::<Vec<_>>()).await.into_iter().flatten().collect()
    }
}

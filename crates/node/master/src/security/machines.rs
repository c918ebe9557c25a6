//! Decides whether a master or agent may join, and whether the key of an agent is valid. TLS has proved all
//! keys.

use mesarch_security::{Fingerprint, Secret, SecurityMode};
use mesarch_state::{
    model::{AgentKey, Revocation, Security},
    outcome::SecurityError,
};
use mesarch_types::{AgentId, Millis, NodeId, WallMillis};

/// The role and the identity that a machine claims.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Machine {
    Master(NodeId),
    Agent { nonce: [u8; 16] },
}

/// A machine that asks to join.
#[derive(Clone, Debug)]
pub(crate) struct Applicant {
    pub(crate) machine: Machine,
    pub(crate) key: Fingerprint,
    /// Id and secret of its join token.
    pub(crate) token: Option<(String, Secret)>,
    /// True if the CA of this cluster has certified `key` for an agent.
    pub(crate) is_certified_agent: bool,
}

/// Returns the record of an agent's key, unless the key is unknown or revoked.
pub(crate) fn valid_agent_key(security: &Security, key: Fingerprint) -> Option<&AgentKey> {
    security.agent_keys.get(&key.0).filter(|known| known.revocation.is_none())
}

/// Returns the nonce of the agent that calls with this key. Only while security is not required, a caller
/// without a known key may claim a nonce.
pub(crate) fn agent_of_call(
    security: &Security,
    mode: SecurityMode,
    key: Option<Fingerprint>,
    claimed: &[u8],
) -> Option<[u8; 16]> {
    match (mode, key.filter(|key| security.agent_keys.contains_key(&key.0))) {
        (_, Some(key)) => valid_agent_key(security, key).map(|key| key.nonce),
        (SecurityMode::Required, None) => None,
        (SecurityMode::Optional | SecurityMode::Off, None) => claimed.try_into().ok(),
    }
}

/// Returns true if the machine is an agent that has joined with this key. It gets new certificates without a
/// token.
pub(crate) fn has_joined(security: &Security, machine: Machine, key: Fingerprint) -> bool {
    match machine {
        Machine::Agent { nonce } => valid_agent_key(security, key).is_some_and(|known| known.nonce == nonce),
        Machine::Master(_) => false,
    }
}

/// Checks a request to join, and returns the id of the token that admits the machine. Returns `None` for a
/// certified agent that a restored state does not know. Applying the join also checks the role of the token,
/// and that there was a restore.
pub(crate) fn check_join(
    security: &Security,
    applicant: &Applicant,
    now: Millis,
    wall: WallMillis,
) -> Result<Option<String>, SecurityError> {
    let Applicant { machine, key: Fingerprint(key), token, is_certified_agent } = applicant;
    let proved = token.as_ref().and_then(|(id, secret)| {
        let stored = security.join_tokens.get(id)?;
        secret.has_hash(&stored.hash).then_some((id.as_str(), stored))
    });
    let Some((id, stored)) = proved else {
        let is_agent = matches!(machine, Machine::Agent { .. });
        if is_agent && *is_certified_agent && !security.agent_keys.contains_key(key) {
            return Ok(None);
        }
        return Err(if token.is_some() { SecurityError::InvalidToken } else { SecurityError::TokenNeeded });
    };
    if stored.has_expired(now, wall) {
        return Err(SecurityError::TokenExpired);
    }
    let is_repetition = stored.last_key == Some(*key)
        || matches!(machine, Machine::Master(node) if security.admitting_token(node.0, key) == Some(id));
    if stored.uses_left == 0 && !is_repetition {
        return Err(SecurityError::TokenUsed);
    }
    Ok(Some(id.to_owned()))
}

/// Returns the node id for the master with this key: the one that it was given before, or else a new one.
pub(crate) fn node_id_for(
    security: &Security,
    members: impl IntoIterator<Item = NodeId>,
    key: Fingerprint,
) -> NodeId {
    match security.master_keys.iter().find(|(_, known)| **known == key.0) {
        Some((node, _)) => NodeId(*node),
        None => next_node_id(security, members),
    }
}

/// Returns a node id above those of all present, admitted and removed masters.
pub(crate) fn next_node_id(security: &Security, members: impl IntoIterator<Item = NodeId>) -> NodeId {
    let used = members.into_iter().map(|node| node.0).chain(security.node_ids.keys().copied());
    NodeId(used.max().unwrap_or(0).saturating_add(1))
}

/// Checks that the machine with this key was admitted as master `node`, with a token that is still valid.
pub(crate) fn check_admitted_master(
    security: &Security,
    node: NodeId,
    key: Option<Fingerprint>,
    now: Millis,
    wall: WallMillis,
) -> Result<(), SecurityError> {
    if security.is_retired(node.0) {
        return Err(SecurityError::NodeIdRetired(node.0));
    }
    let token = key.and_then(|key| security.join_tokens.get(security.admitting_token(node.0, &key.0)?));
    if token.is_none_or(|token| token.has_expired(now, wall)) {
        return Err(SecurityError::InvalidToken);
    }
    Ok(())
}

/// Returns true if the holder of `key` may open a link as the agent with this nonce. `gone` is the id that
/// the agent names, if the state lists that id as gone.
pub(crate) fn may_open_link(key: &AgentKey, nonce: &[u8; 16], gone: Option<&AgentId>) -> bool {
    match &key.revocation {
        None => *nonce == key.nonce,
        // The leader only tells this agent to end its tasks.
        Some(Revocation::Gone(id)) => gone == Some(id),
        Some(Revocation::Replaced | Revocation::Revoked) => false,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mesarch_security::sha256;
    use mesarch_state::model::{NodeIdStatus, StoredJoinToken};

    use super::{SecurityError::*, *};

    const KEY: Fingerprint = Fingerprint([1; 32]);
    const OTHER_KEY: Fingerprint = Fingerprint([2; 32]);
    const NONCE: [u8; 16] = [1; 16];
    const AGENT: Machine = Machine::Agent { nonce: NONCE };
    const MASTER: Machine = Machine::Master(NodeId(2));
    const NOW: Millis = Millis(999);
    const EXPIRES: Millis = Millis(1000);
    const WALL: WallMillis = WallMillis(4999);
    const EXPIRES_WALL: WallMillis = WallMillis(5000);

    /// Returns a state with the token `t`, whose secret is `s`.
    fn with_token(uses_left: u32, last_key: Option<Fingerprint>) -> Security {
        let hash = sha256(b"s");
        let last_key = last_key.map(|key| key.0);
        let token = StoredJoinToken {
            is_for_masters: false,
            hash,
            expires: EXPIRES,
            expires_wall: Some(EXPIRES_WALL),
            uses_left,
            last_key,
        };
        let mut security = Security::default();
        security.join_tokens.insert("t".to_owned(), Arc::new(token));
        security
    }

    /// Returns a state in which `token` has admitted [`KEY`] as [`MASTER`], and another machine has used up
    /// the token `t`.
    fn with_master(token: &str) -> Security {
        let mut security = with_token(0, Some(Fingerprint([9; 32])));
        security.node_ids.insert(2, Arc::new(NodeIdStatus::Admitted { key: KEY.0, token: token.to_owned() }));
        security
    }

    fn with_agent(revocation: Option<Revocation>) -> Security {
        let mut security = Security::default();
        security.agent_keys.insert(KEY.0, AgentKey { nonce: NONCE, revocation, host: String::new() });
        security
    }

    fn applicant(machine: Machine, token: Option<(&str, &str)>) -> Applicant {
        let token = token.map(|(id, secret)| (id.to_owned(), secret.into()));
        Applicant { machine, key: KEY, token, is_certified_agent: false }
    }

    #[test]
    fn a_token_needs_its_id_and_its_secret_and_expires() {
        for machine in [AGENT, MASTER] {
            let join = |token, now| check_join(&with_token(1, None), &applicant(machine, token), now, WALL);
            assert_eq!(join(Some(("t", "s")), NOW), Ok(Some("t".to_owned())));
            assert_eq!(join(Some(("t", "wrong")), NOW), Err(InvalidToken));
            assert_eq!(join(Some(("t", "")), NOW), Err(InvalidToken));
            assert_eq!(join(Some(("unknown", "s")), NOW), Err(InvalidToken));
            assert_eq!(join(None, NOW), Err(TokenNeeded));
            assert_eq!(join(Some(("t", "s")), EXPIRES), Err(TokenExpired));

            let late = applicant(machine, Some(("t", "s")));
            assert_eq!(check_join(&with_token(1, None), &late, NOW, EXPIRES_WALL), Err(TokenExpired));
        }
    }

    #[test]
    fn a_key_keeps_its_node_id_and_a_new_key_gets_an_unused_one() {
        let mut security = with_master("t");
        security.master_keys.insert(2, KEY.0);
        assert_eq!(node_id_for(&security, [NodeId(5)], KEY), NodeId(2));
        assert_eq!(node_id_for(&security, [NodeId(1)], OTHER_KEY), NodeId(3));
        assert_eq!(node_id_for(&security, [NodeId(5)], OTHER_KEY), NodeId(6));

        security.node_ids.insert(9, Arc::new(NodeIdStatus::Retired));
        assert_eq!(node_id_for(&security, [NodeId(5)], OTHER_KEY), NodeId(10));
    }

    #[test]
    fn a_used_token_admits_only_a_repetition() {
        let join = |security, machine| {
            check_join(&security, &applicant(machine, Some(("t", "s"))), NOW, WALL).map(drop)
        };
        assert_eq!(join(with_token(0, Some(KEY)), AGENT), Ok(()));
        assert_eq!(join(with_token(0, Some(OTHER_KEY)), AGENT), Err(TokenUsed));
        assert_eq!(join(with_master("t"), MASTER), Ok(()));
        assert_eq!(join(with_master("t"), Machine::Master(NodeId(3))), Err(TokenUsed));
        assert_eq!(join(with_master("t"), AGENT), Err(TokenUsed));
        assert_eq!(join(with_master("earlier"), MASTER), Err(TokenUsed));
    }

    #[test]
    fn a_certificate_replaces_the_token_only_for_an_unknown_agent() {
        let certified = |machine| Applicant { is_certified_agent: true, ..applicant(machine, None) };
        let restored = Security::default();
        let revoked = with_agent(Some(Revocation::Replaced));
        assert_eq!(check_join(&restored, &certified(AGENT), NOW, WALL), Ok(None));
        assert_eq!(check_join(&restored, &applicant(AGENT, None), NOW, WALL), Err(TokenNeeded));
        assert_eq!(check_join(&restored, &certified(MASTER), NOW, WALL), Err(TokenNeeded));
        assert_eq!(check_join(&revoked, &certified(AGENT), NOW, WALL), Err(TokenNeeded));
    }

    #[test]
    fn only_an_agent_with_its_valid_key_and_nonce_has_joined() {
        assert!(has_joined(&with_agent(None), AGENT, KEY));
        assert!(!has_joined(&with_agent(None), AGENT, OTHER_KEY));
        assert!(!has_joined(&with_agent(None), Machine::Agent { nonce: [2; 16] }, KEY));
        assert!(!has_joined(&with_agent(None), MASTER, KEY));
        assert!(!has_joined(&with_agent(Some(Revocation::Replaced)), AGENT, KEY));
    }

    #[test]
    fn a_master_adds_itself_only_with_its_key_and_node_id_while_its_token_is_valid() {
        let mut security = with_master("t");
        let check = |security: &Security, node, key, now| {
            check_admitted_master(security, NodeId(node), key, now, WALL)
        };
        assert_eq!(check(&security, 2, Some(KEY), NOW), Ok(()));
        assert_eq!(check(&security, 3, Some(KEY), NOW), Err(InvalidToken));
        assert_eq!(check(&security, 2, Some(OTHER_KEY), NOW), Err(InvalidToken));
        assert_eq!(check(&security, 2, None, NOW), Err(InvalidToken));
        assert_eq!(check(&security, 2, Some(KEY), EXPIRES), Err(InvalidToken));
        let late = check_admitted_master(&security, NodeId(2), Some(KEY), NOW, EXPIRES_WALL);
        assert_eq!(late, Err(InvalidToken));
        assert_eq!(check(&with_master("removed"), 2, Some(KEY), NOW), Err(InvalidToken));
        security.node_ids.insert(2, Arc::new(NodeIdStatus::Retired));
        assert_eq!(check(&security, 2, Some(KEY), NOW), Err(NodeIdRetired(2)));
    }

    #[test]
    fn a_call_belongs_to_the_agent_of_its_valid_key() {
        use SecurityMode::{Optional, Required};
        let call = |revocation, mode, key| agent_of_call(&with_agent(revocation), mode, key, &[2; 16]);
        assert_eq!(call(None, Required, Some(KEY)), Some(NONCE));
        assert_eq!(call(None, Required, Some(OTHER_KEY)), None);
        assert_eq!(call(None, Required, None), None);
        assert_eq!(call(Some(Revocation::Replaced), Optional, Some(KEY)), None);
        assert_eq!(call(None, Optional, Some(OTHER_KEY)), Some([2; 16]));
    }

    #[test]
    fn a_key_opens_only_the_link_of_its_agent() {
        let key = |revocation| AgentKey { nonce: NONCE, revocation, host: String::new() };
        let own = AgentId::from("S1");
        let other = AgentId::from("S2");
        assert!(may_open_link(&key(None), &NONCE, None));
        assert!(!may_open_link(&key(None), &[2; 16], None));
        assert!(!may_open_link(&key(Some(Revocation::Replaced)), &NONCE, None));
        let gone = key(Some(Revocation::Gone(own.clone())));
        assert!(may_open_link(&gone, &NONCE, Some(&own)));
        assert!(!may_open_link(&gone, &NONCE, Some(&other)));
        assert!(!may_open_link(&gone, &NONCE, None));
    }
}

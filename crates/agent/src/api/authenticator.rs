//! Identifies the sender of a request. The agent stores no users; it asks a master.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use mesarch_http_server::{AuthenticationError, Caller, CallerKind, Client};
use mesarch_proto::security::{AuthenticateReply, AuthenticateRequest, machines_client::MachinesClient};
use mesarch_security::{
    Authorization, FailedLogins, Identity, MachineRole, SandboxUser, SecurityMode, UserToken, sha256,
};
use mesarch_types::acl::{Acls, Action, Entity, Permissions, Rule};
use parking_lot::Mutex;
use tonic::{Code, Status};

use crate::{
    background_tasks::Tasks,
    executors::executor_tokens::ExecutorTokens,
    link::master_watch::{MasterStatus, WatchedMasters},
};

/// Time for which a verified credential and its permissions are used without asking again.
const CACHE_FOR: Duration = Duration::from_secs(10);
/// Maximum number of cached credentials. At this limit, all are forgotten.
const CACHED_MAX: usize = 1000;
/// Maximum length of a name in the counters of failed logins, in characters. No user has a longer one.
const USER_CHARS_MAX: usize = 128;
/// Timeout for the answer of one master.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);

/// Checks the credentials of clients.
pub(crate) struct Authenticator {
    mode: SecurityMode,
    identity: Option<Identity>,
    tokens: ExecutorTokens,
    masters: WatchedMasters,
    /// Callers by the hash of their header.
    cache: Mutex<HashMap<[u8; 32], Arc<Caller>>>,
    /// Counts only passwords. Tokens cannot be guessed, and a task must not lock out the other clients on its machine.
    failures: FailedLogins,
    tasks: Tasks,
}

/// Returns permissions that allow nothing but reading the sandboxes of one Unix user.
fn only_sandboxes_of(SandboxUser(user): SandboxUser) -> Permissions {
    let rule = Rule { principals: Entity::Any, objects: Entity::Some([user].into()) };
    let lists = [(Action::AccessSandbox.list().to_owned(), vec![rule])].into();
    Acls { permissive: false, lists }.permissions_of(None)
}

/// Identifies the callers for which the agent needs no master: the masters themselves, and its executors.
fn local_caller(is_master: bool, header: Option<&[u8]>, tokens: &ExecutorTokens) -> Option<Caller> {
    let Some(header) = header else { return is_master.then(|| Caller::admin(CallerKind::Master)) };
    if let Some(user) = SandboxUser::parse(header).filter(|_| is_master) {
        return Some(Caller::new(CallerKind::Master, Arc::new(only_sandboxes_of(user))));
    }
    tokens.verify(header).map(|container| Caller::new(CallerKind::Executor(container), Arc::default()))
}

/// Returns the user that the header names, if it contains a password.
fn user_of_password(header: &[u8]) -> Option<String> {
    match Authorization::parse(header)? {
        Authorization::Secret { user, secret } if UserToken::parse(secret.expose()).is_none() => {
            Some(user.chars().take(USER_CHARS_MAX).collect())
        }
        _ => None,
    }
}

impl Authenticator {
    pub(crate) fn new(
        mode: SecurityMode,
        identity: Option<Identity>,
        tokens: ExecutorTokens,
        masters: WatchedMasters,
        tasks: Tasks,
    ) -> Arc<Self> {
        let (cache, failures) = Default::default();
        Arc::new(Self { mode, identity, tokens, masters, cache, failures, tasks })
    }

    /// Returns true if the executor API accepts this header.
    pub(crate) fn admits_executor(&self, header: Option<&[u8]>) -> bool {
        self.tokens.admits(header)
    }

    pub(crate) async fn authenticate(
        self: &Arc<Self>,
        client: &Client,
        header: Option<&[u8]>,
    ) -> Result<Arc<Caller>, AuthenticationError> {
        let identity = self.identity.as_ref().filter(|identity| identity.generation() > 0);
        let is_master = identity.is_some_and(|own| own.has_certified(&client.peer, MachineRole::Master));
        if let Some(caller) = local_caller(is_master, header, &self.tokens) {
            return Ok(Arc::new(caller));
        }
        let Some(header) = header else { return self.anonymous(AuthenticationError::Missing) };
        if identity.is_none() {
            return self.anonymous(AuthenticationError::Unavailable(
                "this agent has not joined its cluster yet".to_owned(),
            ));
        }
        // Before the cache, which would otherwise confirm guessed passwords without a limit.
        let (user, hash, address) = (user_of_password(header), sha256(header), client.address);
        if let Some(wait) =
            user.as_deref().and_then(|user| self.failures.wait(address, Some(user), Instant::now()))
        {
            return Err(AuthenticationError::TooManyFailures(wait));
        }
        if let Some(caller) = self.cache.lock().get(&hash) {
            return Ok(caller.clone());
        }
        let answer = self.ask_masters(header).await;
        match (&user, &answer) {
            (None, _) | (_, Err(AuthenticationError::Unavailable(_))) => {}
            (Some(user), Ok(_)) => self.failures.record_success(address, user, Instant::now()),
            (Some(user), Err(_)) if self.failures.is_repeated(address, user, &hash) => {}
            (Some(user), Err(_)) => {
                self.failures.record(address, Some(user), Instant::now());
                self.failures.remember_wrong(address, user, hash, Instant::now());
            }
        }
        let caller = answer?;
        if caller.principal().is_some() {
            let mut cache = self.cache.lock();
            if cache.len() >= CACHED_MAX {
                cache.clear();
            }
            cache.insert(hash, caller.clone());
            self.tasks.spawn(
                "check of a credential",
                self.clone().recheck(header.to_vec(), Arc::downgrade(&caller)),
            );
        }
        Ok(caller)
    }

    /// Removes a credential from the cache when its time is over. Then checks it again and again while a request uses it, so
    /// that the sessions of a user end who is removed or leaves a team.
    async fn recheck(self: Arc<Self>, header: Vec<u8>, caller: Weak<Caller>) {
        tokio::time::sleep(CACHE_FOR).await;
        self.cache.lock().remove(&sha256(&header));
        while let Some((revoked, before)) =
            caller.upgrade().map(|caller| (caller.revoked.clone(), caller.permissions.clone()))
        {
            let is_revoked = match self.ask_masters(&header).await {
                Ok(now) => {
                    before.rights().teams.iter().any(|team| !now.permissions.rights().teams.contains(team))
                }
                Err(error) => error == AuthenticationError::Invalid,
            };
            if is_revoked {
                return revoked.cancel();
            }
            tokio::time::sleep(CACHE_FOR).await;
        }
    }

    /// While security is optional, an agent serves anonymous callers as it did without security.
    fn anonymous(&self, error: AuthenticationError) -> Result<Arc<Caller>, AuthenticationError> {
        if self.mode == SecurityMode::Required { Err(error) } else { Ok(Caller::unrestricted()) }
    }

    async fn ask_masters(&self, header: &[u8]) -> Result<Arc<Caller>, AuthenticationError> {
        let mut masters: Vec<MasterStatus> =
            self.masters.borrow().iter().map(|master| master.borrow().clone()).collect();
        // The leader first, because it has the newest users.
        masters.sort_by_key(|master| std::cmp::Reverse(master.leads.as_ref().map(|(term, _)| *term)));
        let mut reason = "no master answers".to_owned();
        for channel in masters.into_iter().filter_map(|master| master.channel) {
            let request = AuthenticateRequest { authorization: header.to_vec().into() };
            let reply =
                tokio::time::timeout(ANSWER_WITHIN, MachinesClient::new(channel).authenticate(request)).await;
            match reply.unwrap_or_else(|_| Err(Status::unavailable("no master answers in time"))) {
                Ok(reply) => return self.caller(reply.into_inner()),
                Err(status) if status.code() == Code::Unauthenticated => {
                    return Err(AuthenticationError::Invalid);
                }
                Err(status) if status.code() == Code::ResourceExhausted => {
                    return Err(AuthenticationError::TooManyFailures(ANSWER_WITHIN));
                }
                Err(status) => status.message().clone_into(&mut reason),
            }
        }
        Err(AuthenticationError::Unavailable(reason))
    }

    fn caller(&self, reply: AuthenticateReply) -> Result<Arc<Caller>, AuthenticationError> {
        if reply.principal.is_empty() {
            return self.anonymous(AuthenticationError::Invalid);
        }
        let permissions = Permissions::from_bytes(&reply.permissions);
        let permissions = permissions
            .ok_or_else(|| AuthenticationError::Unavailable("cannot read the master's answer".to_owned()))?;
        Ok(Arc::new(Caller::new(CallerKind::User(reply.principal.into()), Arc::new(permissions))))
    }
}

#[cfg(test)]
mod tests {
    use mesarch_security::{Credential, Fingerprint, Peer};
    use mesarch_types::cbor;

    use super::*;
    use crate::ExecutorAuth;

    fn tokens(nonce: u8) -> ExecutorTokens {
        ExecutorTokens::new([nonce; 16], ExecutorAuth::Required)
    }

    /// Returns the authenticator of an agent that has not joined a cluster.
    fn authenticator(mode: SecurityMode) -> Arc<Authenticator> {
        Authenticator::new(mode, None, tokens(1), tokio::sync::watch::channel(Vec::new()).1, Tasks::default())
    }

    #[test]
    fn only_a_master_needs_no_credential() {
        assert!(local_caller(true, None, &tokens(1)).unwrap().is_admin);
        assert!(local_caller(false, None, &tokens(1)).is_none());
        assert!(local_caller(true, Some(b"Unknown scheme"), &tokens(1)).is_none());
    }

    #[test]
    fn only_a_master_names_a_sandbox_user_and_then_may_do_nothing_else() {
        let header = SandboxUser("ann".to_owned()).header();
        assert!(local_caller(false, Some(header.as_bytes()), &tokens(1)).is_none());
        let caller = local_caller(true, Some(header.as_bytes()), &tokens(1)).unwrap();
        assert!(!caller.is_admin && !caller.permissions.allows(Action::AccessSandbox, Some("bob")));
        let allowed = Action::ALL.iter().filter(|action| caller.permissions.allows(**action, Some("ann")));
        assert_eq!(allowed.collect::<Vec<_>>(), [&Action::AccessSandbox]);
    }

    #[test]
    fn an_executor_needs_a_token_of_this_agent_and_gets_no_permissions() {
        let header = format!("Bearer {}", tokens(1).issue(&"c1".into()));
        assert!(local_caller(false, Some(header.as_bytes()), &tokens(2)).is_none());
        let caller = local_caller(false, Some(header.as_bytes()), &tokens(1)).unwrap();
        assert_eq!((caller.kind, caller.permissions), (CallerKind::Executor("c1".into()), Arc::default()));
    }

    #[test]
    fn only_passwords_count_as_guesses() {
        let token = Credential::Token(UserToken::generate("ann"));
        let password = Credential::new(Some("ann"), "s1").unwrap();
        let headers = [password.header(None), token.header(None), token.header(Some(Fingerprint([1; 32])))];
        assert_eq!(headers.map(|header| user_of_password(header.as_bytes()).is_some()), [true, false, false]);
    }

    #[tokio::test]
    async fn strangers_are_refused_unless_security_is_optional() {
        let client = Client { address: [127, 0, 0, 1].into(), peer: Peer::default() };
        for (mode, is_served) in [(SecurityMode::Required, false), (SecurityMode::Optional, true)] {
            let authenticator = authenticator(mode);
            for header in [None, Some(&b"Bearer unknown"[..])] {
                assert_eq!(authenticator.authenticate(&client, header).await.is_ok(), is_served, "{mode:?}");
            }
            // A master whose own security is optional reports a stranger as a caller without a principal.
            let permissions = cbor::to_vec(&*Permissions::all()).into();
            let reply = AuthenticateReply { principal: String::new(), permissions };
            assert_eq!(authenticator.caller(reply).is_ok(), is_served, "{mode:?}");
        }
    }

    #[test]
    fn unreadable_permissions_admit_nobody() {
        let caller = |permissions: Vec<u8>| {
            let reply = AuthenticateReply { principal: "ann".to_owned(), permissions: permissions.into() };
            authenticator(SecurityMode::Required).caller(reply)
        };
        assert_eq!(caller(cbor::to_vec(&Permissions::default())).unwrap().permissions, Arc::default());
        assert!(matches!(caller(Vec::new()), Err(AuthenticationError::Unavailable(_))));
    }
}

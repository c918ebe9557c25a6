//! Identifies the sender of a request. The agent stores no users; it asks a master.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use mesarch_http_server::{AuthenticationError, Caller, CallerKind, Client};
use mesarch_proto::security::{
    AuthenticateReply, AuthenticateRequest, RecordRequest, machines_client::MachinesClient,
};
use mesarch_security::{
    Authorization, FailedLogins, Fingerprint, Identity, MachineRole, SandboxUser, SecurityMode, UserToken,
    sha256,
};
use mesarch_types::acl::{Acls, Action, Entity, Permissions, Rule};
use parking_lot::Mutex;
use prost::Message;
use tonic::{Code, Status, transport::Channel};

use crate::{
    background_tasks::Tasks,
    executors::executor_tokens::ExecutorTokens,
    link::master_watch::{MasterStatus, WatchedMasters},
};

/// Time for which a verified credential and its permissions are used without asking again.
const CACHE_FOR: Duration = Duration::from_secs(10);
/// Time after which the open requests of a caller end if no master confirms its credential. A master without
/// a quorum trusts its users as long.
const UNCONFIRMED_MAX: Duration = Duration::from_secs(60);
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
    /// Callers by the hash of the request that has identified them.
    cache: Mutex<HashMap<[u8; 32], Arc<Caller>>>,
    /// Counts only passwords. Tokens cannot be guessed, and a task must not lock out the other clients on its
    /// machine.
    failures: FailedLogins,
    tasks: Tasks,
}

/// Returns permissions that allow nothing but reading the sandboxes of one Unix user.
fn only_sandboxes_of(SandboxUser(user): SandboxUser) -> Permissions {
    let rule = Rule { principals: Entity::Any, objects: Entity::Some([user].into()) };
    let lists = [(Action::AccessSandbox.list().to_owned(), vec![rule])].into();
    Acls { permissive: false, lists }.permissions_of(None)
}

/// Returns the permissions that apply after this reply. A master that is cut off may have missed the removal
/// of the caller.
fn limit_to_reply(permissions: Permissions, reply: &AuthenticateReply) -> Arc<Permissions> {
    Arc::new(if reply.is_cut_off { permissions.only_diagnosis() } else { permissions })
}

/// Returns the caller for the key of a member. `header` is empty, or names the Unix user whose sandboxes the
/// master reads.
fn master_caller(header: &[u8], reply: &AuthenticateReply) -> Arc<Caller> {
    let user = SandboxUser::parse(header);
    let is_admin = user.is_none();
    let permissions = user.map_or_else(|| Permissions::clone(&Permissions::all()), only_sandboxes_of);
    Arc::new(Caller { is_admin, ..Caller::new(CallerKind::Master, limit_to_reply(permissions, reply)) })
}

/// Returns true if requests that began with the permissions `before` must end after this answer of the
/// masters. `unconfirmed` is the time since a master has last accepted the credential.
fn has_lost_rights(
    before: &Permissions,
    answer: &Result<Arc<Caller>, AuthenticationError>,
    unconfirmed: Duration,
) -> bool {
    match answer {
        Ok(now) => !now.permissions.extends(before),
        Err(AuthenticationError::Invalid | AuthenticationError::NoMember) => true,
        Err(_) => unconfirmed > UNCONFIRMED_MAX,
    }
}

/// Returns the key under which the answer to a request is cached.
fn hash_of(request: &AuthenticateRequest) -> [u8; 32] {
    sha256(&request.encode_to_vec())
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
        Arc::new(Self {
            mode,
            identity,
            tokens,
            masters,
            cache: Mutex::default(),
            failures: FailedLogins::default(),
            tasks,
        })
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
        let has_no_credential = header.is_none_or(|header| SandboxUser::parse(header).is_some());
        if let Some(key) = client.peer.fingerprint()
            && is_master
            && has_no_credential
        {
            return self.master(key, header.unwrap_or_default()).await;
        }
        if let Some(container) = header.and_then(|header| self.tokens.verify(header)) {
            return Ok(Arc::new(Caller::new(CallerKind::Executor(container), Arc::default())));
        }

        let Some(header) = header else { return self.anonymous(AuthenticationError::Missing) };
        if identity.is_none() {
            return self.anonymous(AuthenticationError::Unavailable(
                "this agent has not joined its cluster yet".to_owned(),
            ));
        }

        let request = AuthenticateRequest { authorization: header.to_vec().into(), ..Default::default() };
        let user = user_of_password(header);
        let hash = hash_of(&request);
        let source = &client.login_source();
        // Check the rate limit before the cache, which would otherwise confirm any number of guesses.
        if let Some(user) = user.as_deref()
            && let Some(wait) = self.failures.wait(source, Some(user), Instant::now())
        {
            return Err(AuthenticationError::TooManyFailures(wait));
        }
        if let Some(caller) = self.cache.lock().get(&hash) {
            return Ok(caller.clone());
        }

        let answer = self.ask_masters(&request).await;
        match (&user, &answer) {
            (None, _) | (_, Err(AuthenticationError::Unavailable(_))) => {}
            (Some(user), Ok(_)) => self.failures.record_success(source, user, Instant::now()),
            (Some(user), Err(_)) if self.failures.is_repeated(source, user, &hash) => {}
            (Some(user), Err(_)) => {
                self.failures.record(source, Some(user), Instant::now());
                self.failures.remember_wrong(source, user, hash, Instant::now());
            }
        }

        let caller = answer?;
        self.remember(request, &caller);
        Ok(caller)
    }

    /// Checks that a key with the certificate of a master belongs to a member.
    async fn master(
        self: &Arc<Self>,
        key: Fingerprint,
        header: &[u8],
    ) -> Result<Arc<Caller>, AuthenticationError> {
        let request =
            AuthenticateRequest { authorization: header.to_vec().into(), master_key: key.0.to_vec().into() };
        if let Some(caller) = self.cache.lock().get(&hash_of(&request)) {
            return Ok(caller.clone());
        }

        let caller = self.ask_masters(&request).await?;
        self.remember(request, &caller);
        Ok(caller)
    }

    fn remember(self: &Arc<Self>, request: AuthenticateRequest, caller: &Arc<Caller>) {
        if caller.kind == CallerKind::Anonymous {
            return;
        }

        let mut cache = self.cache.lock();
        if cache.len() >= CACHED_MAX {
            cache.clear();
        }
        cache.insert(hash_of(&request), caller.clone());
        self.tasks.spawn("check of a credential", self.clone().recheck(request, Arc::downgrade(caller)));
    }

    /// Removes a credential from the cache when its time is over. Then checks it again and again while a
    /// request uses it, so that sessions end with the rights of their caller.
    async fn recheck(self: Arc<Self>, request: AuthenticateRequest, caller: Weak<Caller>) {
        let mut confirmed = Instant::now();
        tokio::time::sleep(CACHE_FOR).await;
        self.cache.lock().remove(&hash_of(&request));

        while let Some((revoked, before)) =
            caller.upgrade().map(|caller| (caller.revoked.clone(), caller.permissions.clone()))
        {
            let answer = self.ask_masters(&request).await;
            if answer.is_ok() {
                confirmed = Instant::now();
            }
            if has_lost_rights(&before, &answer, confirmed.elapsed()) {
                return revoked.cancel();
            }
            tokio::time::sleep(CACHE_FOR).await;
        }
    }

    /// While security is optional, an agent serves anonymous callers as it did without security.
    fn anonymous(&self, error: AuthenticationError) -> Result<Arc<Caller>, AuthenticationError> {
        if self.mode == SecurityMode::Required { Err(error) } else { Ok(Caller::unrestricted()) }
    }

    /// Returns clients for the masters that answer. The leader is first, because it has the newest state.
    fn clients(&self) -> Vec<MachinesClient<Channel>> {
        let mut masters: Vec<MasterStatus> =
            self.masters.borrow().iter().map(|master| master.borrow().clone()).collect();
        masters.sort_by_key(|master| std::cmp::Reverse(master.leads.as_ref().map(|(term, _)| *term)));
        masters.into_iter().filter_map(|master| master.channel).map(MachinesClient::new).collect()
    }

    /// Sends a record for the audit trail to the leader. Does not wait, so that a cluster without a leader
    /// can be diagnosed.
    pub(crate) fn record(&self, record: RecordRequest) {
        if self.identity.is_none() {
            return;
        }

        let clients = self.clients();
        self.tasks.spawn("record for the audit trail", async move {
            for mut client in clients {
                if let Ok(Ok(_)) = tokio::time::timeout(ANSWER_WITHIN, client.record(record.clone())).await {
                    return;
                }
            }
            tracing::info!(
                request = record.request_id,
                "no leader has added this request to the audit trail"
            );
        });
    }

    async fn ask_masters(&self, request: &AuthenticateRequest) -> Result<Arc<Caller>, AuthenticationError> {
        let is_for_master = !request.master_key.is_empty();
        let mut reason = "no master answers".to_owned();
        for mut client in self.clients() {
            let reply = tokio::time::timeout(ANSWER_WITHIN, client.authenticate(request.clone())).await;
            match reply.unwrap_or_else(|_| Err(Status::unavailable("no master answers in time"))) {
                Ok(reply) if is_for_master => {
                    return Ok(master_caller(&request.authorization, reply.get_ref()));
                }
                Ok(reply) => return self.caller(reply.into_inner()),
                Err(status) if status.code() == Code::Unauthenticated => {
                    return Err(if is_for_master {
                        AuthenticationError::NoMember
                    } else {
                        AuthenticationError::Invalid
                    });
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
        let permissions = limit_to_reply(permissions, &reply);
        Ok(Arc::new(Caller::new(CallerKind::User(reply.principal.into()), permissions)))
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
    fn a_sandbox_user_allows_nothing_else() {
        let permissions = only_sandboxes_of(SandboxUser("ann".to_owned()));
        assert!(!permissions.allows(Action::AccessSandbox, Some("bob")));
        let allowed = Action::ALL.iter().filter(|action| permissions.allows(**action, Some("ann")));
        assert_eq!(allowed.collect::<Vec<_>>(), [&Action::AccessSandbox]);
    }

    #[tokio::test]
    async fn an_executor_needs_a_token_of_this_agent_and_gets_no_permissions() {
        let client = Client::new([127, 0, 0, 1].into(), Peer::default());
        let caller = async |nonce| {
            let header = format!("Bearer {}", tokens(nonce).issue(&"c1".into()));
            authenticator(SecurityMode::Required).authenticate(&client, Some(header.as_bytes())).await
        };
        assert!(caller(2).await.is_err());
        let caller = caller(1).await.unwrap();
        assert_eq!(
            (&caller.kind, &caller.permissions),
            (&CallerKind::Executor("c1".into()), &Arc::default())
        );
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
        let client = Client::new([127, 0, 0, 1].into(), Peer::default());
        for (mode, is_served) in [(SecurityMode::Required, false), (SecurityMode::Optional, true)] {
            let authenticator = authenticator(mode);
            for header in [None, Some(&b"Bearer unknown"[..])] {
                assert_eq!(authenticator.authenticate(&client, header).await.is_ok(), is_served, "{mode:?}");
            }
            // A master whose own security is optional reports a stranger as a caller without a principal.
            let permissions = cbor::to_vec(&*Permissions::all()).into();
            let reply = AuthenticateReply { principal: String::new(), permissions, is_cut_off: false };
            assert_eq!(authenticator.caller(reply).is_ok(), is_served, "{mode:?}");
        }
    }

    #[test]
    fn a_master_that_is_cut_off_admits_users_and_masters_only_for_diagnosis() {
        for is_cut_off in [false, true] {
            let permissions = cbor::to_vec(&*Permissions::all()).into();
            let reply = AuthenticateReply { principal: "ann".to_owned(), permissions, is_cut_off };
            let master = master_caller(b"", &reply);
            let web_ui = master_caller(SandboxUser("web".to_owned()).header().as_bytes(), &reply);
            let user = authenticator(SecurityMode::Required).caller(reply).unwrap();
            assert!(user.permissions.allows_all(Action::ViewTask) && master.is_admin && !web_ui.is_admin);
            for caller in [user, master, web_ui] {
                assert_eq!(
                    caller.permissions.allows(Action::AccessSandbox, Some("web")),
                    !is_cut_off,
                    "{caller:?}"
                );
            }
        }
    }

    #[test]
    fn open_requests_end_with_a_refusal_with_fewer_rights_or_without_a_confirmation() {
        let with = |permissions| Ok(Arc::new(Caller::new(CallerKind::User("ann".into()), permissions)));
        let silence = || Err(AuthenticationError::Unavailable(String::new()));
        for (answer, unconfirmed, expected) in [
            (with(Permissions::all()), Duration::ZERO, false),
            (with(Arc::default()), Duration::ZERO, true),
            (Err(AuthenticationError::Invalid), Duration::ZERO, true),
            (Err(AuthenticationError::NoMember), Duration::ZERO, true),
            (silence(), UNCONFIRMED_MAX, false),
            (silence(), UNCONFIRMED_MAX + CACHE_FOR, true),
        ] {
            assert_eq!(has_lost_rights(&Permissions::all(), &answer, unconfirmed), expected, "{answer:?}");
        }
    }

    #[test]
    fn unreadable_permissions_admit_nobody() {
        let caller = |permissions: Vec<u8>| {
            let reply = AuthenticateReply {
                principal: "ann".to_owned(),
                permissions: permissions.into(),
                is_cut_off: false,
            };
            authenticator(SecurityMode::Required).caller(reply)
        };
        assert_eq!(caller(cbor::to_vec(&Permissions::default())).unwrap().permissions, Arc::default());
        assert!(matches!(caller(Vec::new()), Err(AuthenticationError::Unavailable(_))));
    }
}

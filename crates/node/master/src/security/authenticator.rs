//! Identifies the sender of a request. Every master does this with its own copy of the state.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use mesarch_consensus::Members;
use mesarch_http_server::{AuthenticationError, Caller, CallerKind, Client};
use mesarch_security::{
    Authorization, FailedLogins, Fingerprint, LoginSource, MachineRole, Peer, Secret, SecurityMode,
    UserToken, is_equal, mac, password, random_bytes,
};
use mesarch_state::model::{Credential, Security, User, Verifier};
use mesarch_types::team::Team;
use mesarch_types::{WallMillis, acl::Permissions};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, watch};

use super::MasterKeys;
use crate::replica::clock::wall_now;

/// Maximum number of password hashes that are computed at the same time.
const HASHES_MAX: usize = 2;
/// Maximum time that a request waits until the hash of its password is computed.
const HASH_WAIT: Duration = Duration::from_secs(10);

/// Checks credentials, and caches the permissions of their users.
#[derive(Debug)]
pub(crate) struct Authenticator {
    keys: MasterKeys,
    security: watch::Receiver<Arc<Security>>,
    members: watch::Receiver<Members>,
    cache: Mutex<Cache>,
    failures: FailedLogins,
    /// Counts the refused requests of each user that are logged.
    refusals: FailedLogins,
    hashes: Arc<Semaphore>,
    /// Random key for [`KnownUser::password`].
    password_key: [u8; 32],
}

#[derive(Debug, Default)]
struct Cache {
    /// The version that the other fields belong to.
    security: Arc<Security>,
    users: HashMap<String, KnownUser>,
    anonymous: Option<Arc<Caller>>,
    /// The masters that have sent a request.
    masters: HashMap<Fingerprint, Arc<Caller>>,
    /// The earliest time at which a credential in `users` expires.
    next_expiry: Option<WallMillis>,
}

/// A user that has sent a request.
#[derive(Clone, Debug)]
struct KnownUser {
    user: Arc<User>,
    permissions: Arc<Permissions>,
    /// The credentials that have not expired.
    credentials: Arc<[KnownCredential]>,
    /// MAC of the password after it was verified once. A slow hash for each request would limit a framework
    /// to 50 calls per second.
    password: Option<[u8; 32]>,
}

/// Each credential has its own caller, so that its end aborts only its own streams.
#[derive(Clone, Debug)]
struct KnownCredential {
    stored: Credential,
    caller: Arc<Caller>,
    /// Time of the last request in milliseconds since 1970; 0 if there was none.
    last_use: Arc<AtomicU64>,
}

impl Authenticator {
    pub(crate) fn new(
        keys: MasterKeys,
        security: watch::Receiver<Arc<Security>>,
        members: watch::Receiver<Members>,
    ) -> Self {
        let (cache, failures, refusals) = Default::default();
        Self {
            keys,
            security,
            members,
            cache,
            failures,
            refusals,
            hashes: Arc::new(Semaphore::new(HASHES_MAX)),
            password_key: random_bytes(),
        }
    }

    /// Identifies a client of this master.
    pub(crate) async fn authenticate(
        &self,
        client: &Client,
        header: Option<&[u8]>,
    ) -> Result<Arc<Caller>, AuthenticationError> {
        if let Some(header) = header {
            return self.verify(header, &client.login_source(), None).await;
        }
        match client.peer.fingerprint().filter(|_| self.keys.has_certified(&client.peer, MachineRole::Master))
        {
            Some(key) if self.is_key_of_member(key) => {
                let create = || Arc::new(Caller::admin(CallerKind::Master));
                Ok(self.cache().masters.entry(key).or_insert_with(create).clone())
            }
            Some(_) => self.anonymous(AuthenticationError::NoMember),
            None => self.anonymous(AuthenticationError::Missing),
        }
    }

    /// Returns true if the peer is a master that belongs to the cluster now.
    pub(crate) fn is_master(&self, peer: &Peer) -> bool {
        self.keys.has_certified(peer, MachineRole::Master)
            && peer.fingerprint().is_some_and(|key| self.is_key_of_member(key))
    }

    /// Returns true for the key of this master or of another member. A certificate is not enough: whoever has
    /// the disk of a removed master can issue one.
    pub(crate) fn is_key_of_member(&self, key: Fingerprint) -> bool {
        let security = self.security.borrow().clone();
        self.keys.identity.as_ref().is_some_and(|own| own.fingerprint() == key)
            || self.members.borrow().all().any(|(node, _)| security.master_keys.get(&node.0) == Some(&key.0))
    }

    /// Returns true if the peer is an agent of this cluster. After a restore, only its certificate may show
    /// that.
    pub(crate) fn is_agent(&self, peer: &Peer) -> bool {
        let Some((key, own)) = peer.fingerprint().zip(self.keys.identity.as_ref()) else { return false };
        let is_valid = self.security.borrow().agent_keys.get(&key.0).map(|known| known.revocation.is_none());
        is_valid.unwrap_or_else(|| own.has_certified(peer, MachineRole::Agent))
    }

    /// Checks the header `Authorization`. `agent` is the agent that has received it, if this master has not.
    pub(crate) async fn verify(
        &self,
        header: &[u8],
        source: &LoginSource,
        agent: Option<Fingerprint>,
    ) -> Result<Arc<Caller>, AuthenticationError> {
        let authorization = Authorization::parse(header);
        let is_token = matches!(&authorization, Some(Authorization::Secret { secret, .. }) if UserToken::parse(secret.expose()).is_some());
        let known = authorization.as_ref().and_then(|given| self.cache().user(given.user()));
        let (Some(given), Some(known)) = (authorization, known) else {
            // Frameworks that still send their credentials of Mesos must work before these are imported.
            return self
                .anonymous(AuthenticationError::Invalid)
                .map_err(|error| self.failed(source, None, is_token, error));
        };
        for KnownCredential { stored, caller, last_use } in &*known.credentials {
            let is_valid = match (&stored.verifier, &given) {
                (Verifier::Token { hash, proof_key }, _) => given.proves_token(hash, proof_key, agent),
                // A token of the user must not count as a wrong password.
                (Verifier::Password(hash), Authorization::Secret { user, secret }) if !is_token => {
                    self.verify_password(&known, user, secret, hash, source).await?
                }
                (Verifier::Password(_), _) => false,
            };
            if is_valid && !caller.revoked.is_cancelled() {
                last_use.store(wall_now().0, Ordering::Relaxed);
                return Ok(caller.clone());
            }
        }
        Err(self.failed(source, Some(given.user()), is_token, AuthenticationError::Invalid))
    }

    /// Returns a user's caller with its present permissions, or `None` if its credential has ended. Failed
    /// logins of others do not matter, because nothing is guessed.
    pub(crate) fn renew(&self, caller: &Caller) -> Option<Arc<Caller>> {
        let known = self.cache().user(caller.principal()?)?;
        let same = known.credentials.iter().find(|credential| credential.caller.revoked == caller.revoked)?;
        same.last_use.store(wall_now().0, Ordering::Relaxed);
        Some(same.caller.clone())
    }

    /// Returns the present permissions of a user.
    pub(crate) fn permissions_of(&self, user: &str) -> Option<Arc<Permissions>> {
        Some(self.cache().user(user)?.permissions)
    }

    /// Returns the time at which this process has last accepted a credential.
    pub(crate) fn last_use(&self, user: &str, credential: &Credential) -> Option<WallMillis> {
        let cache = self.cache();
        let known = cache.users.get(user)?.credentials.iter().find(|known| known.stored == *credential)?;
        Some(known.last_use.load(Ordering::Relaxed)).filter(|time| *time > 0).map(WallMillis)
    }

    /// Counts a refused request. Returns false if the caller has had too many to write this one to the log
    /// and the audit trail.
    pub(crate) fn may_report_refusal(&self, caller: &Caller) -> bool {
        let anywhere = &LoginSource::Address([0; 4].into());
        let user = Some(caller.name());
        let now = Instant::now();
        let may_report = self.refusals.wait(anywhere, user, now).is_none();
        if may_report {
            self.refusals.record(anywhere, user, now);
        }
        may_report
    }

    /// Counts a wrong credential. A right token is accepted regardless of this count: it cannot be guessed,
    /// and a task must not be able to lock out a framework on its machine. `user` is `None` unless the user
    /// exists, because an unknown name may be a mistyped password.
    ///
    /// A wrong token gets the error `Invalid` even above the limit, because its client must renew the token.
    /// An agent gets that error for any wrong credential, because it then ends the sessions of the user.
    fn failed(
        &self,
        source: &LoginSource,
        user: Option<&str>,
        is_token: bool,
        error: AuthenticationError,
    ) -> AuthenticationError {
        if error != AuthenticationError::Invalid {
            return error;
        }
        let limited = self.check_failures(source, None);
        self.failures.record(source, None, Instant::now());
        if limited.is_ok() {
            tracing::info!(?source, user, "rejected a wrong credential");
        }

        if is_token || matches!(source, LoginSource::Agent(_)) {
            return error;
        }
        limited.err().unwrap_or(error)
    }

    fn check_failures(&self, source: &LoginSource, user: Option<&str>) -> Result<(), AuthenticationError> {
        self.failures
            .wait(source, user, Instant::now())
            .map_or(Ok(()), |wait| Err(AuthenticationError::TooManyFailures(wait)))
    }

    async fn verify_password(
        &self,
        known: &KnownUser,
        name: &str,
        password: &Secret,
        hash: &str,
        source: &LoginSource,
    ) -> Result<bool, AuthenticationError> {
        let given = mac(&self.password_key, &[hash.as_bytes(), password.expose().as_bytes()]);
        if self.failures.is_repeated(source, name, &given) {
            return Ok(false);
        }
        let remember = |is_valid| {
            if is_valid {
                self.failures.record_success(source, name, Instant::now());
            } else {
                self.failures.remember_wrong(source, name, given, Instant::now());
            }
            is_valid
        };
        let compare = |verified: [u8; 32]| {
            self.check_failures(source, Some(name))?;
            let is_valid = is_equal(&verified, &given);
            if !is_valid {
                self.failures.record(source, Some(name), Instant::now());
            }
            Ok(remember(is_valid))
        };
        if let Some(verified) = known.password {
            return compare(verified);
        }
        self.check_failures(source, Some(name))?;
        let busy = || AuthenticationError::Unavailable("too many passwords wait to be checked".to_owned());
        let permit = tokio::time::timeout(HASH_WAIT, self.hashes.clone().acquire_owned()).await;
        let permit = permit.ok().and_then(Result::ok).ok_or_else(busy)?;
        // Other requests may have succeeded or failed meanwhile.
        let same_user = |now: &KnownUser| now.user == known.user;
        if let Some(verified) = self.cache().user(name).filter(same_user).and_then(|now| now.password) {
            return compare(verified);
        }
        // Count the attempt before the hash, because a client that disconnects does not wait for the result.
        self.check_failures(source, Some(name))?;
        self.failures.record(source, Some(name), Instant::now());
        let password = password.clone();
        let hash = hash.to_owned();
        let verify = move || (password::verify(&password, &hash), permit);
        let (is_valid, _permit) = tokio::task::spawn_blocking(verify).await.map_err(|_| busy())?;
        if let Some(now) = self.cache().users.get_mut(name).filter(|now| is_valid && same_user(now)) {
            now.password = Some(given);
        }
        Ok(remember(is_valid))
    }

    /// Returns the caller without an identity, or `error` if this master requires one.
    fn anonymous(&self, error: AuthenticationError) -> Result<Arc<Caller>, AuthenticationError> {
        let mut cache = self.cache();
        let security = cache.security.clone();
        match (self.keys.mode, &security.authority, &security.acls) {
            (SecurityMode::Required, None, _) => Err(AuthenticationError::Unavailable(
                "this master does not know the users of its cluster yet".to_owned(),
            )),
            (SecurityMode::Required, ..) => Err(error),
            (_, Some(_), Some(acls)) => {
                let create =
                    || Arc::new(Caller::new(CallerKind::Anonymous, Arc::new(acls.permissions_of(None))));
                Ok(cache.anonymous.get_or_insert_with(create).clone())
            }
            // There is no administrator yet who could complete the upgrade of the masters.
            _ => Ok(cache
                .anonymous
                .get_or_insert_with(|| Arc::new(Caller::admin(CallerKind::Anonymous)))
                .clone()),
        }
    }

    /// Ends the streams of removed masters, and of users whose credentials have ended or whose permissions
    /// have changed.
    pub(crate) fn refresh(&self) {
        for (_, removed) in self.cache().masters.extract_if(|key, _| !self.is_key_of_member(*key)) {
            removed.revoked.cancel();
        }
    }

    /// Returns the cache for the newest state.
    fn cache(&self) -> MutexGuard<'_, Cache> {
        let mut cache = self.cache.lock();
        let newest = self.security.borrow().clone();
        if !Arc::ptr_eq(&cache.security, &newest) {
            cache.update(newest);
        }
        if cache.next_expiry.is_some_and(|expiry| expiry <= wall_now()) {
            cache.next_expiry = None;
            cache.renew_users(|known| known.credentials.iter().any(|it| it.stored.expires.is_some()));
        }
        cache
    }
}

impl Cache {
    fn update(&mut self, newest: Arc<Security>) {
        let earlier = std::mem::replace(&mut self.security, newest);
        let security = &*self.security;
        let has_same_acls =
            earlier.acls == security.acls && earlier.authority.is_some() == security.authority.is_some();
        let has_same_teams = earlier.teams.ptr_eq(&security.teams);
        let has_same_accounts = earlier.unix_users == security.unix_users;
        if has_same_acls && has_same_teams && has_same_accounts && earlier.users.ptr_eq(&security.users) {
            return;
        }
        self.anonymous.take_if(|_| !has_same_acls).inspect(|anonymous| anonymous.outdated.cancel());
        let teams = security.teams.clone();
        let has_changed = |team: &Team| teams.get(&team.name).is_none_or(|now| **now != *team);
        self.renew_users(|known| {
            !has_same_acls || !has_same_accounts || known.permissions.rights().teams.iter().any(has_changed)
        });
    }

    /// Renews the users that have changed, and those that `is_due` selects. Forgets removed users.
    fn renew_users(&mut self, is_due: impl Fn(&KnownUser) -> bool) {
        for (name, known) in std::mem::take(&mut self.users) {
            match self.security.users.get(&name).cloned() {
                Some(user) if user == known.user && !is_due(&known) => drop(self.users.insert(name, known)),
                Some(user) => self.insert(name, user, Some(&known)),
                None => {
                    for ended in known.credentials.iter() {
                        ended.caller.revoked.cancel();
                    }
                }
            }
        }
    }

    /// Adds a user. Keeps those callers of the `earlier` entry that are still right, and cancels the others.
    fn insert(&mut self, name: String, user: Arc<User>, earlier: Option<&KnownUser>) {
        let permissions = if user.is_admin {
            Permissions::all()
        } else {
            Arc::new(self.security.permissions_of(&name, &user))
        };
        let earlier_credentials = earlier.map_or(&[][..], |earlier| &earlier.credentials);
        let renew = |stored: &Credential| {
            let earlier = earlier_credentials.iter().find(|earlier| earlier.stored == *stored);
            if let Some(same) = earlier.filter(|earlier| earlier.caller.permissions == permissions) {
                return same.clone();
            }
            earlier.inspect(|earlier| earlier.caller.outdated.cancel());
            let revoked = earlier.map(|earlier| earlier.caller.revoked.clone()).unwrap_or_default();
            let kind = CallerKind::User(name.as_str().into());
            let outdated = revoked.child_token();
            let caller =
                Caller { kind, is_admin: user.is_admin, permissions: permissions.clone(), revoked, outdated };
            let last_use = earlier.map(|earlier| earlier.last_use.clone()).unwrap_or_default();
            KnownCredential { stored: stored.clone(), caller: Arc::new(caller), last_use }
        };
        let now = wall_now();
        let credentials: Arc<[_]> =
            user.credentials.iter().filter(|stored| !stored.has_expired(now)).map(renew).collect();
        for ended in earlier_credentials
            .iter()
            .filter(|earlier| credentials.iter().all(|it| it.stored != earlier.stored))
        {
            ended.caller.revoked.cancel();
        }
        self.next_expiry =
            credentials.iter().filter_map(|it| it.stored.expires).chain(self.next_expiry).min();
        let password = earlier
            .filter(|earlier| earlier.user.credentials == user.credentials)
            .and_then(|earlier| earlier.password);
        self.users.insert(name, KnownUser { user, permissions, credentials, password });
    }

    fn user(&mut self, name: &str) -> Option<KnownUser> {
        if !self.users.contains_key(name) {
            let user = self.security.users.get(name)?.clone();
            self.insert(name.to_owned(), user, None);
        }
        self.users.get(name).cloned()
    }
}

#[cfg(test)]
mod tests;

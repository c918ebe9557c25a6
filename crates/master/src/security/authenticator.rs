//! Identifies the sender of a request. Every master does this with its own copy of the state.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use mesarch_http_server::{AuthenticationError, Caller, CallerKind, Client};
use mesarch_security::{
    Authorization, FailedLogins, Fingerprint, MachineRole, Peer, Secret, SecurityMode, is_equal, mac,
    password, random_bytes,
};
use mesarch_state::model::{Security, User, Verifier};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;

use super::MasterKeys;

/// Maximum number of password hashes that are computed at the same time.
const HASHES_MAX: usize = 2;
/// Maximum time that a request waits until the hash of its password is computed.
const HASH_WAIT: Duration = Duration::from_secs(10);

/// Checks credentials, and caches the permissions of their users.
#[derive(Debug)]
pub(crate) struct Authenticator {
    keys: MasterKeys,
    security: watch::Receiver<Arc<Security>>,
    cache: Mutex<Cache>,
    failures: FailedLogins,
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
}

/// A user that has sent a request.
#[derive(Clone, Debug)]
struct KnownUser {
    user: Arc<User>,
    caller: Arc<Caller>,
    /// MAC of the password after it was verified once. A slow hash for each request would limit a framework to 50 calls per
    /// second.
    password: Option<[u8; 32]>,
}

impl Authenticator {
    pub(crate) fn new(keys: MasterKeys, security: watch::Receiver<Arc<Security>>) -> Self {
        let (cache, failures) = Default::default();
        Self {
            keys,
            security,
            cache,
            failures,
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
        let is_master = || self.keys.has_certified(&client.peer, MachineRole::Master);
        match header {
            None if is_master() => Ok(Arc::new(Caller::admin(CallerKind::Master))),
            None => self.anonymous(AuthenticationError::Missing),
            Some(header) => self.verify(header, client.address, None).await,
        }
    }

    /// Returns true if the peer is an agent of this cluster. After a restore, only its certificate may show that.
    pub(crate) fn is_agent(&self, peer: &Peer) -> bool {
        let Some((key, own)) = peer.fingerprint().zip(self.keys.identity.as_ref()) else { return false };
        let is_valid = self.security.borrow().agent_keys.get(&key.0).map(|known| known.revocation.is_none());
        is_valid.unwrap_or_else(|| own.has_certified(peer, MachineRole::Agent))
    }

    /// Checks the header `Authorization`. `agent` is the agent that has received it, if this master has not.
    pub(crate) async fn verify(
        &self,
        header: &[u8],
        address: IpAddr,
        agent: Option<Fingerprint>,
    ) -> Result<Arc<Caller>, AuthenticationError> {
        let authorization = Authorization::parse(header);
        let known = authorization.as_ref().and_then(|given| self.cache().user(given.user()));
        let (Some(given), Some(known)) = (authorization, known) else {
            // Frameworks that still send their credentials of Mesos must work before these are imported.
            return self
                .anonymous(AuthenticationError::Invalid)
                .map_err(|error| self.failed(address, None, error));
        };
        let is_valid = match (&known.user.verifier, &given) {
            (Verifier::Token { hash, proof_key }, _) => given.proves_token(hash, proof_key, agent),
            (Verifier::Password(hash), Authorization::Secret { user, secret }) => {
                self.verify_password(&known, user, secret, hash, address).await?
            }
            (Verifier::Password(_), Authorization::Proof { .. }) => false,
        };
        match is_valid && !known.caller.revoked.is_cancelled() {
            true => Ok(known.caller),
            false => Err(self.failed(address, Some(given.user()), AuthenticationError::Invalid)),
        }
    }

    /// Counts a wrong credential. A right token is accepted regardless of this count: it cannot be guessed, and a task
    /// must not be able to lock out a framework on its machine. `user` is `None` unless the user exists, because an unknown
    /// name may be a mistyped password.
    fn failed(&self, address: IpAddr, user: Option<&str>, error: AuthenticationError) -> AuthenticationError {
        if error != AuthenticationError::Invalid {
            return error;
        }
        let limited = self.check_failures(address, None);
        self.failures.record(address, None, Instant::now());
        if limited.is_ok() {
            tracing::info!(%address, user, "rejected a wrong credential");
        }
        limited.err().unwrap_or(error)
    }

    fn check_failures(&self, address: IpAddr, user: Option<&str>) -> Result<(), AuthenticationError> {
        self.failures
            .wait(address, user, Instant::now())
            .map_or(Ok(()), |wait| Err(AuthenticationError::TooManyFailures(wait)))
    }

    async fn verify_password(
        &self,
        known: &KnownUser,
        name: &str,
        password: &Secret,
        hash: &str,
        address: IpAddr,
    ) -> Result<bool, AuthenticationError> {
        let given = mac(&self.password_key, &[hash.as_bytes(), password.expose().as_bytes()]);
        if self.failures.is_repeated(address, name, &given) {
            return Ok(false);
        }
        let remember = |is_valid| {
            if is_valid {
                self.failures.record_success(address, name, Instant::now());
            } else {
                self.failures.remember_wrong(address, name, given, Instant::now());
            }
            is_valid
        };
        let compare = |verified: [u8; 32]| {
            self.check_failures(address, Some(name))?;
            let is_valid = is_equal(&verified, &given);
            if !is_valid {
                self.failures.record(address, Some(name), Instant::now());
            }
            Ok(remember(is_valid))
        };
        if let Some(verified) = known.password {
            return compare(verified);
        }
        self.check_failures(address, Some(name))?;
        let busy = || AuthenticationError::Unavailable("too many passwords wait to be checked".to_owned());
        let permit = tokio::time::timeout(HASH_WAIT, self.hashes.clone().acquire_owned()).await;
        let permit = permit.ok().and_then(Result::ok).ok_or_else(busy)?;
        // Other requests may have succeeded or failed meanwhile.
        let same_user = |now: &KnownUser| now.user == known.user;
        if let Some(verified) = self.cache().user(name).filter(same_user).and_then(|now| now.password) {
            return compare(verified);
        }
        // Count the attempt before the hash, because a client that disconnects does not wait for the result.
        self.check_failures(address, Some(name))?;
        self.failures.record(address, Some(name), Instant::now());
        let (password, hash) = (password.clone(), hash.to_owned());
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

    /// Ends the streams of users whose credentials or permissions have changed.
    pub(crate) fn refresh(&self) {
        drop(self.cache());
    }

    /// Returns the cache for the newest state.
    fn cache(&self) -> MutexGuard<'_, Cache> {
        let mut cache = self.cache.lock();
        let newest = self.security.borrow().clone();
        if !Arc::ptr_eq(&cache.security, &newest) {
            cache.update(newest);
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
        if has_same_acls && earlier.users.ptr_eq(&security.users) {
            return;
        }
        self.anonymous.take_if(|_| !has_same_acls).inspect(|anonymous| anonymous.outdated.cancel());
        self.users.retain(|name, known| {
            let is_valid = security.users.get(name) == Some(&known.user);
            if !is_valid {
                known.caller.revoked.cancel();
            } else if !has_same_acls {
                let now = caller(security, name, &known.user, known.caller.revoked.clone());
                if now.permissions != known.caller.permissions {
                    std::mem::replace(&mut known.caller, now).outdated.cancel();
                }
            }
            is_valid
        });
    }

    fn user(&mut self, name: &str) -> Option<KnownUser> {
        if !self.users.contains_key(name) {
            let user = self.security.users.get(name)?.clone();
            let caller = caller(&self.security, name, &user, CancellationToken::new());
            self.users.insert(name.to_owned(), KnownUser { user, caller, password: None });
        }
        self.users.get(name).cloned()
    }
}

fn caller(security: &Security, name: &str, user: &User, revoked: CancellationToken) -> Arc<Caller> {
    let kind = CallerKind::User(name.into());
    let permissions =
        || security.acls.as_ref().map(|acls| acls.permissions_of(Some(name))).unwrap_or_default();
    let caller = if user.is_admin { Caller::admin(kind) } else { Caller::new(kind, Arc::new(permissions())) };
    Arc::new(Caller { outdated: revoked.child_token(), revoked, ..caller })
}

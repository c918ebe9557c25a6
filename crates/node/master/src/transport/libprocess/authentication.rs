//! Authenticates schedulers by SASL.
//!
//! The mechanism is PLAIN. Its user and secret are checked like those of HTTP Basic. Each later message has
//! the user's present rights. CRAM-MD5, the default of Mesos, would need secrets that masters can read.

use std::{collections::VecDeque, sync::Arc};

use futures::{FutureExt, future::join_all};
use http::HeaderValue;
use mesarch_http_server::{AuthenticationError, Caller, Client};
use mesarch_libprocess::{Pid, scheduler::plain_credential};
use mesarch_proto::mesos::internal::{
    AuthenticationCompletedMessage, AuthenticationMechanismsMessage, AuthenticationStartMessage,
};
use mesarch_security::{Credential, SecurityMode};
use parking_lot::Mutex;

use super::{connection::SCHEDULERS_MAX, driver::Driver};
use crate::context::ServerContext;

const PLAIN: &str = "PLAIN";
const CRAM_MD5: &str = "CRAM-MD5";

/// Reason why a scheduler is not authenticated.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(
        "this master supports only the SASL mechanism PLAIN, because CRAM-MD5 needs secrets that masters can read; install Cyrus' \
         plugin for PLAIN (libsasl2-modules) on the scheduler's machine"
    )]
    Mechanism,
    #[error("the data of SASL PLAIN must have a user and a secret, and no other user to act as")]
    Malformed,
    #[error(transparent)]
    Credential(#[from] AuthenticationError),
}

/// The credentials that schedulers have proved on one connection. The oldest comes first.
#[derive(Clone, Debug, Default)]
pub(super) struct Credentials(Arc<Mutex<Vec<Proved>>>);

#[derive(Debug)]
struct Proved {
    scheduler: Pid,
    /// The value of the header `Authorization`.
    credential: HeaderValue,
    caller: Arc<Caller>,
}

impl Credentials {
    pub(super) fn of(&self, scheduler: &Pid) -> Option<HeaderValue> {
        self.0
            .lock()
            .iter()
            .find(|proved| proved.scheduler == *scheduler)
            .map(|proved| proved.credential.clone())
    }

    pub(super) fn caller(&self, credential: &[u8]) -> Option<Arc<Caller>> {
        self.0
            .lock()
            .iter()
            .rfind(|proved| proved.credential == credential)
            .map(|proved| proved.caller.clone())
    }

    /// Stores a credential. At the limit, evicts the oldest one without a subscription, because a driver does
    /// not announce that it stops.
    fn insert(&self, new: Proved, is_subscribed: impl Fn(&Pid) -> bool) {
        let mut all = self.0.lock();
        all.retain(|proved| proved.scheduler != new.scheduler);
        if all.len() >= SCHEDULERS_MAX
            && let Some(unused) = all.iter().position(|proved| !is_subscribed(&proved.scheduler))
        {
            all.remove(unused);
        }
        all.push(new);
    }
}

/// The authentications of one connection.
pub(super) struct Authentication {
    client: Client,
    /// The newest attempts, each with the process that makes it and the scheduler that it is for.
    attempts: VecDeque<(Pid, Pid)>,
    credentials: Credentials,
}

impl Authentication {
    pub(super) fn new(client: Client, credentials: Credentials) -> Self {
        Self { client, attempts: VecDeque::new(), credentials }
    }

    /// Returns the error for a scheduler that has no credential on this connection.
    pub(super) fn instructions(&self, server: &ServerContext) -> String {
        let needs = if self.accepts_credential(server) {
            "a credential: give the driver the name of a user as its principal, and the user's token as its secret"
        } else {
            "TLS: set LIBPROCESS_SSL_ENABLED=true and the other variables that `mesarch ca driver-files` writes"
        };
        format!("Framework is not authenticated. This master requires {needs}")
    }

    /// Waits until all credentials that the connection has now are revoked.
    pub(super) fn all_revoked(&self) -> impl Future<Output = ()> + use<> {
        let all = self.credentials.0.lock();
        join_all(all.iter().map(|proved| proved.caller.revoked.clone().cancelled_owned())).map(drop)
    }

    fn accepts_credential(&self, server: &ServerContext) -> bool {
        server.options.port.accepts_credential_of(&self.client, server.keys.mode)
    }

    /// Answers the first message of `process` with the list of mechanisms.
    pub(super) async fn begin(&mut self, process: &Driver, scheduler: Pid) {
        // After the list, the driver would send its secret without encryption.
        if !self.accepts_credential(&process.server) {
            return fail(process, scheduler, &self.instructions(&process.server)).await;
        }

        self.attempts.push_front((process.pid.clone(), scheduler));
        self.attempts.truncate(SCHEDULERS_MAX);

        // Without security, any mechanism succeeds. Drivers prefer CRAM-MD5, which does not reveal their
        // secret.
        let mut mechanisms = Vec::new();
        if process.server.keys.mode == SecurityMode::Off {
            mechanisms.push(CRAM_MD5.to_owned());
        }
        mechanisms.push(PLAIN.to_owned());
        process.send(AuthenticationMechanismsMessage { mechanisms }).await;
    }

    /// Checks the credential that `process` has sent. Returns true if its scheduler is authenticated.
    pub(super) async fn finish(
        &mut self,
        process: &Driver,
        start: AuthenticationStartMessage,
        is_subscribed: impl Fn(&Pid) -> bool,
    ) -> bool {
        let attempt = self.attempts.iter().position(|(pid, _)| *pid == process.pid);
        let Some((_, scheduler)) = attempt.and_then(|attempt| self.attempts.remove(attempt)) else {
            return false;
        };

        if process.server.keys.mode == SecurityMode::Off {
            return process.send(AuthenticationCompletedMessage {}).await;
        }

        match self.verify(&process.server, start).await {
            Ok((credential, caller)) => {
                if let Some(user) = caller.principal() {
                    self.client.record_user(user);
                }
                self.credentials.insert(Proved { scheduler, credential, caller }, is_subscribed);
                return process.send(AuthenticationCompletedMessage {}).await;
            }
            // Without an answer, the driver tries again after a few seconds.
            Err(Failure::Credential(
                error @ (AuthenticationError::Unavailable(_) | AuthenticationError::TooManyFailures(_)),
            )) => {
                process.warn("cannot authenticate a native driver now", error);
            }
            Err(failure) => fail(process, scheduler, &format!("Authentication failed: {failure}")).await,
        }
        false
    }

    async fn verify(
        &self,
        server: &ServerContext,
        start: AuthenticationStartMessage,
    ) -> Result<(HeaderValue, Arc<Caller>), Failure> {
        if start.mechanism != PLAIN {
            return Err(Failure::Mechanism);
        }

        let (user, secret) = plain_credential(start.data()).ok_or(Failure::Malformed)?;
        let credential = Credential::Password { user: user.to_owned(), password: secret.into() }.header(None);
        let verified = server.authenticator.authenticate(&self.client, Some(credential.as_bytes())).await;
        Ok((credential, verified.map_err(|error| server.unless_cut_off(error))?))
    }
}

/// Aborts the driver with the reason. SASL's own message for a failure would do that too, but anybody can
/// guess the id of `process`.
async fn fail(process: &Driver, scheduler: Pid, reason: &str) {
    Driver { pid: scheduler, ..process.clone() }.reject(reason).await;
}

//! Authenticates requests, and limits the load that one principal can cause.

use std::{
    collections::HashMap,
    fmt::Display,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::body::Body;
use http::{HeaderValue, Response, StatusCode, header};
use mesarch_security::{FileError, HttpsCertificate, Identity, SecurityMode};
use mesarch_types::{Millis, TokenBucket};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use crate::{
    AuthenticationError, BodyReader, Caller, CallerKind, Client, ConnectionService, PortOptions,
    metrics::{self, RejectReason},
    refusal,
};

/// Interval at which the files of an [`HttpsCertificate`] are read again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(30);
/// Interval at which idle principals are forgotten. Each CI job that signs in, and each executor, can have a
/// new name.
const SWEEP_INTERVAL: Millis = Millis::from_secs(10);

/// Pause before a message is checked again against the limits of its principal.
const MESSAGE_RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The authentication that an endpoint needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndpointAccess {
    /// None, and no TLS; the handler may check a token or key itself. The bodies of strangers must be small.
    Open,
    /// A credential. Contains the realm of Mesos, for the header `WWW-Authenticate`.
    Realm(&'static str),
    /// Same as [`Realm`](Self::Realm), but only administrators may send bodies that are not small.
    Administration(&'static str),
    /// A message whose sender reads no response. Its credential is
    /// [not in a header](ConnectionService::proved_credential). If security is required, a message without
    /// one is treated as [`Open`](Self::Open). At a limit of its principal, it waits. It is handled even if
    /// its sender has closed the connection.
    Message,
}

/// The security settings of a port, and the usage of each principal.
#[derive(Debug)]
pub struct Admission {
    pub(crate) mode: SecurityMode,
    /// `None` if security is off.
    pub(crate) identity: Option<Identity>,
    options: PortOptions,
    usage: Mutex<UsageTable>,
    /// The host under which other programs reach this port.
    advertised: Option<String>,
    started: Instant,
}

#[derive(Debug, Default)]
struct UsageTable {
    by_principal: HashMap<Arc<str>, Usage>,
    last_sweep: Millis,
}

impl UsageTable {
    /// Removes the entries that do not differ from new ones, so that no principal gains by it.
    fn sweep_if_due(&mut self, now: Millis, rate_max: u32) {
        if now.saturating_sub(self.last_sweep) < SWEEP_INTERVAL {
            return;
        }

        self.last_sweep = now;
        self.by_principal.retain(|_, usage| {
            let has_requests = Arc::strong_count(&usage.requests) > 1;
            has_requests || usage.bodies.is_share_in_use() || usage.rate.available(now) < rate_max as usize
        });
    }
}

#[derive(Debug)]
struct Usage {
    rate: TokenBucket,
    requests: Arc<Semaphore>,
    bodies: BodyReader,
}

/// A request that may be handled.
pub(crate) struct Admitted {
    pub(crate) caller: Arc<Caller>,
    pub(crate) bodies: BodyReader,
    /// Counts the request for its principal.
    pub(crate) permit: Option<OwnedSemaphorePermit>,
    /// True if the sender has proved no identity.
    pub(crate) is_stranger: bool,
    /// The user, executor or agent for whom the connection counts. `None` for administrators and masters.
    pub(crate) owner: Option<Arc<str>>,
}

/// Reason why a request is not handled.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Rejection {
    #[error(
        "this server requires TLS: use https://, or give `mesarch` a CA and a token with MESARCH_CONFIG; the server's flag \
         --plain-http admits clients that cannot use TLS"
    )]
    NoTls,
    #[error("{1}")]
    Authentication(&'static str, AuthenticationError),
    #[error("this principal exceeds the limit of {0} {1}; nothing was done, try again")]
    Limit(u64, &'static str),
}

/// Security is off.
impl Default for Admission {
    fn default() -> Self {
        let (options, usage) = Default::default();
        Self {
            mode: SecurityMode::Off,
            identity: None,
            options,
            usage,
            advertised: None,
            started: Instant::now(),
        }
    }
}

impl Admission {
    /// Creates the settings of a port. `identity` is `None` if security is off.
    ///
    /// # Errors
    /// Fails if the certificate in `options` cannot be used.
    pub fn new(
        mode: SecurityMode,
        identity: Option<Identity>,
        options: &PortOptions,
    ) -> Result<Self, FileError> {
        if let (Some(identity), Some(files)) = (&identity, &options.https_certificate) {
            identity.serve_https(files)?;
        }
        Ok(Self { mode, identity, options: options.clone(), ..Self::default() })
    }

    /// Warns whenever the operator's certificate begins to cover this host.
    pub fn advertised_as(self, host: &str) -> Self {
        Self { advertised: Some(host.to_owned()), ..self }
    }

    /// Reads the operator's certificate periodically and after SIGHUP, so that it can be renewed without a
    /// restart. Never returns.
    pub(crate) async fn reload_certificate(&self) {
        let (Some(identity), Some(files)) = (&self.identity, &self.options.https_certificate) else {
            return std::future::pending().await;
        };

        let mut hangups = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::hangup()).ok();
        let mut was_covered = false;
        loop {
            if let Some(expiry) = identity.https_expiry() {
                metrics::certificate_expiry(expiry as f64);
            }

            let covered = self.advertised.as_ref().filter(|host| identity.serves_https_for(host));
            if let Some(host) = covered.filter(|_| !was_covered) {
                tracing::warn!(
                    "the certificate of --tls-cert is for the advertised address {host}, so Prometheus and frameworks must trust its issuer too"
                );
            }
            was_covered = covered.is_some();

            match &mut hangups {
                Some(hangups) => drop(tokio::time::timeout(RELOAD_INTERVAL, hangups.recv()).await),
                None => tokio::time::sleep(RELOAD_INTERVAL).await,
            }

            let identity = identity.clone();
            let files: HttpsCertificate = files.clone();
            let mut reading = tokio::task::spawn_blocking(move || identity.serve_https(&files));
            // A second read would only block another thread.
            let read = loop {
                match tokio::time::timeout(RELOAD_INTERVAL, &mut reading).await {
                    Ok(read) => break read,
                    Err(_) => tracing::warn!(
                        "reading the files of --tls-cert and --tls-key hangs; check their file system"
                    ),
                }
            };

            if let Ok(Err(error)) = read {
                tracing::warn!(%error, "cannot read the certificate for HTTPS; the earlier one stays in use");
            }
        }
    }

    pub(crate) async fn admit(
        &self,
        service: &impl ConnectionService,
        access: EndpointAccess,
        client: &Client,
        authorization: Option<&HeaderValue>,
    ) -> Result<Admitted, Rejection> {
        let unlimited = |caller| Admitted {
            caller,
            bodies: service.bodies().clone(),
            permit: None,
            is_stranger: false,
            owner: None,
        };

        let authorization = authorization.map(HeaderValue::as_bytes);
        let realm = match access {
            _ if self.mode == SecurityMode::Off => return Ok(unlimited(Caller::unrestricted())),
            EndpointAccess::Open if service.is_member(client, authorization) => {
                let machine = || client.peer.fingerprint().map(name_of);
                return match service.executor(authorization).map(name_of).or_else(machine) {
                    Some(principal) => self.count(Caller::unknown(), principal, service.bodies()),
                    None => Ok(unlimited(Caller::unknown())),
                };
            }
            EndpointAccess::Open | EndpointAccess::Message => {
                let bodies = service.bodies().for_strangers();
                return Ok(Admitted { bodies, is_stranger: true, ..unlimited(Caller::unknown()) });
            }
            EndpointAccess::Realm(realm) | EndpointAccess::Administration(realm) => realm,
        };

        // Executors run on the agent's own machine and have no CA.
        let is_executor = || authorization.is_some() && service.is_member(client, authorization);
        if !(self.options.accepts_credential_of(client, self.mode) || is_executor()) {
            return Err(Rejection::NoTls);
        }

        let caller = service.authenticate(client, authorization).await;
        let caller = caller.map_err(|error| Rejection::Authentication(realm, error))?;
        if caller.kind == CallerKind::Anonymous {
            metrics::anonymous_request();
        }

        let principal = match &caller.kind {
            CallerKind::User(name) => name.clone(),
            CallerKind::Executor(container) => {
                name_of(service.executor(authorization).as_ref().unwrap_or(container))
            }
            CallerKind::Anonymous | CallerKind::Master => return Ok(unlimited(caller)),
        };

        let mut admitted = self.count(caller, principal, service.bodies())?;
        if matches!(access, EndpointAccess::Administration(_)) && !admitted.caller.is_admin {
            admitted.bodies = admitted.bodies.only_small();
        }
        Ok(admitted)
    }

    /// Admits a request for [`EndpointAccess::Message`].
    pub(crate) async fn admit_message(
        &self,
        service: &impl ConnectionService,
        client: &Client,
        credential: Option<HeaderValue>,
    ) -> Result<Admitted, Rejection> {
        let is_stranger = credential.is_none() && self.mode == SecurityMode::Required;
        let access = if is_stranger { EndpointAccess::Open } else { EndpointAccess::Realm("libprocess") };
        loop {
            match self.admit(service, access, client, credential.as_ref()).await {
                Err(Rejection::Limit(..)) => tokio::time::sleep(MESSAGE_RETRY_PAUSE).await,
                Err(rejection) => return Err(rejection),
                Ok(admitted) => {
                    return Ok(Admitted { bodies: admitted.bodies.waiting_for_memory(), ..admitted });
                }
            }
        }
    }

    /// Admits a request within the limits of its principal.
    fn count(
        &self,
        caller: Arc<Caller>,
        principal: Arc<str>,
        bodies: &BodyReader,
    ) -> Result<Admitted, Rejection> {
        let PortOptions { requests_per_second_max: rate_max, concurrent_requests_max: requests_max, .. } =
            self.options;
        let now = Millis(self.started.elapsed().as_millis() as u64);
        let per_second = u32::try_from(rate_max).unwrap_or(u32::MAX);

        let mut table = self.usage.lock();
        table.sweep_if_due(now, per_second);
        let usage = table.by_principal.entry(principal.clone()).or_insert_with(|| Usage {
            rate: TokenBucket::new(per_second),
            requests: Arc::new(Semaphore::new(requests_max as usize)),
            bodies: bodies.with_share(),
        });

        if usage.rate.available(now) == 0 {
            return Err(Rejection::Limit(rate_max, "requests per second"));
        }
        usage.rate.spend(1);

        let permit = usage.requests.clone().try_acquire_owned();
        let permit = Some(permit.map_err(|_| Rejection::Limit(requests_max, "concurrent requests"))?);

        let owner = (!caller.is_admin).then_some(principal);
        Ok(Admitted { caller, bodies: usage.bodies.clone(), permit, is_stranger: false, owner })
    }
}

/// The name under which an executor or an agent is counted. No user has a name with parentheses.
pub(crate) fn name_of(id: impl Display) -> Arc<str> {
    format!("({id})").into()
}

impl Rejection {
    /// Returns true if the client may be a legitimate one that this server cannot serve at the moment.
    pub(crate) fn is_temporary(&self) -> bool {
        matches!(self, Self::Limit(..) | Self::Authentication(_, AuthenticationError::Unavailable(_)))
    }

    pub(crate) fn asks_for_credential(&self) -> bool {
        matches!(self, Self::Authentication(_, error) if !matches!(error, AuthenticationError::Unavailable(_)))
    }

    /// Returns true if the client has proved no identity.
    pub(crate) fn is_of_stranger(&self) -> bool {
        !matches!(self, Self::Limit(..))
    }

    pub(crate) fn into_response(self, is_grpc: bool) -> Response<Body> {
        use AuthenticationError::{Invalid, Missing, NoMember, TooManyFailures, Unavailable};
        let (reason, status, code) = match &self {
            // Status 401 would make clients send their passwords without TLS.
            Self::NoTls => (RejectReason::NoTls, StatusCode::FORBIDDEN, tonic::Code::Unauthenticated),
            Self::Authentication(_, Missing | Invalid | NoMember) => {
                (RejectReason::Unauthenticated, StatusCode::UNAUTHORIZED, tonic::Code::Unauthenticated)
            }
            Self::Authentication(_, Unavailable(_)) => {
                (RejectReason::Unverified, StatusCode::SERVICE_UNAVAILABLE, tonic::Code::Unavailable)
            }
            Self::Authentication(_, TooManyFailures(_)) => {
                (RejectReason::Unauthenticated, StatusCode::TOO_MANY_REQUESTS, tonic::Code::ResourceExhausted)
            }
            Self::Limit(..) => {
                (RejectReason::Principal, StatusCode::TOO_MANY_REQUESTS, tonic::Code::ResourceExhausted)
            }
        };

        metrics::refused(reason);
        if is_grpc {
            return Status::new(code, self.to_string()).into_http();
        }

        let mut response = refusal(status, &self.to_string());
        let headers = response.headers_mut();
        match self {
            Self::Authentication(_, TooManyFailures(wait)) => {
                headers.insert(header::RETRY_AFTER, HeaderValue::from(wait.as_secs() + 1));
            }
            Self::Authentication(realm, Missing | Invalid | NoMember) => {
                headers.extend(
                    HeaderValue::try_from(format!("Basic realm=\"{realm}\""))
                        .map(|it| (header::WWW_AUTHENTICATE, it)),
                );
            }
            _ => {}
        }
        response
    }
}

#[cfg(test)]
mod tests;

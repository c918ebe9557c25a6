//! The authenticated sender of a request.

use std::{
    net::{IpAddr, SocketAddr},
    sync::{Arc, LazyLock, Weak},
    time::Duration,
};

use mesarch_security::{LoginSource, Peer};
use mesarch_types::{ContainerId, acl::Permissions};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::strangers::Stranger;

/// The other side of a connection.
#[derive(Clone, Debug)]
pub struct Client {
    /// The client's IP address.
    pub address: IpAddr,
    /// The client's TLS key and certificates, if it has sent any.
    pub peer: Peer,
    /// The address at which the server has accepted the connection; `None` if the client is only named by
    /// another server.
    pub local: Option<SocketAddr>,
    /// Values that handlers keep for the connection. They are dropped with the last clone of this client.
    pub extensions: Arc<Mutex<http::Extensions>>,
    pub(crate) stranger: Weak<Stranger>,
}

impl Client {
    /// Creates a client without a connection to this server.
    pub fn new(address: IpAddr, peer: Peer) -> Self {
        Self { address, peer, local: None, extensions: Arc::default(), stranger: Weak::new() }
    }

    /// Returns the party for which the client's failed logins count.
    pub fn login_source(&self) -> LoginSource {
        self.peer.relayed_for.clone().map_or(LoginSource::Address(self.address), LoginSource::Relay)
    }

    /// Returns a copy that does not keep the extensions alive.
    #[must_use]
    pub fn without_extensions(&self) -> Self {
        Self { extensions: Arc::default(), ..self.clone() }
    }

    /// Protects the connection from the limits for strangers, as a request with this user's credential would.
    pub fn record_user(&self, user: &Arc<str>) {
        if let Some(stranger) = self.stranger.upgrade() {
            stranger.leave_for(user);
        }
    }
}

/// The sender of a request, and what it may do.
#[derive(Debug)]
pub struct Caller {
    /// The proved identity.
    pub kind: CallerKind,
    /// Administrators manage security and masters.
    pub is_admin: bool,
    /// The ACLs as they apply to the caller.
    pub permissions: Arc<Permissions>,
    /// Cancelled when the credential is not valid any more. The server then aborts the caller's streams.
    pub revoked: CancellationToken,
    /// Cancelled when `permissions` are out of date.
    pub outdated: CancellationToken,
}

/// The identity of a [`Caller`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallerKind {
    /// The sender has not proved an identity.
    Anonymous,
    /// A person or program with this principal.
    User(Arc<str>),
    /// A holder of a master's key.
    Master,
    /// The executor in this container.
    Executor(ContainerId),
}

impl Caller {
    /// Creates a caller that the ACLs restrict.
    pub fn new(kind: CallerKind, permissions: Arc<Permissions>) -> Self {
        let revoked = CancellationToken::new();
        let outdated = revoked.child_token();
        Self { kind, is_admin: false, permissions, revoked, outdated }
    }

    /// Creates a caller that may do everything.
    pub fn admin(kind: CallerKind) -> Self {
        Self { is_admin: true, ..Self::new(kind, Permissions::all()) }
    }

    /// The caller of every request while security is off.
    pub fn unrestricted() -> Arc<Self> {
        static CALLER: LazyLock<Arc<Caller>> =
            LazyLock::new(|| Arc::new(Caller::admin(CallerKind::Anonymous)));
        CALLER.clone()
    }

    /// The caller of an endpoint that the server does not authenticate. It has no permissions.
    pub fn unknown() -> Arc<Self> {
        static CALLER: LazyLock<Arc<Caller>> =
            LazyLock::new(|| Arc::new(Caller::new(CallerKind::Anonymous, Arc::default())));
        CALLER.clone()
    }

    /// The principal of a user.
    pub fn principal(&self) -> Option<&Arc<str>> {
        match &self.kind {
            CallerKind::User(name) => Some(name),
            CallerKind::Anonymous | CallerKind::Master | CallerKind::Executor(_) => None,
        }
    }

    /// The name in logs and in the audit trail; empty for an anonymous caller. No user has a name with
    /// parentheses.
    pub fn name(&self) -> &str {
        match &self.kind {
            CallerKind::Anonymous => "",
            CallerKind::User(name) => name,
            CallerKind::Master => "(master)",
            CallerKind::Executor(_) => "(executor)",
        }
    }
}

/// Reason why a request is rejected before its handler runs.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AuthenticationError {
    /// The request has no credential (status 401).
    #[error(
        "this server requires a credential; send HTTP Basic, or a token from `mesarch user add` or `mesarch login` as a Bearer token"
    )]
    Missing,
    /// The credential is wrong (status 401).
    #[error(
        "the credential is wrong or has expired, or its user does not exist; if it is from `mesarch login`, run that again"
    )]
    Invalid,
    /// The client has the certificate of a master, but not the key of a member (status 401).
    #[error("these keys belong to no member of the cluster; use those of another master, or a token")]
    NoMember,
    /// The client has failed too often (status 429). Contains the time until the next attempt is allowed.
    #[error("too many failed logins from this address; try again in {} s", .0.as_secs() + 1)]
    TooManyFailures(Duration),
    /// The credential cannot be checked at the moment (status 503).
    #[error("cannot check the credential: {0}; nothing was done, try again")]
    Unavailable(String),
}

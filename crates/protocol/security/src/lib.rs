//! The cryptography of a cluster: its certificate authority (CA), TLS between machines, the credentials of
//! users, and encryption at rest. This crate proves identities. The masters store them, and the ACLs of
//! `mesarch-types` decide what each may do.
//!
//! - [`Authority`]: the CA, which issues the certificates of masters and agents
//! - [`Identity`]: the key and the certificates of one master or agent, and its side of TLS
//! - [`Connector`]: opens connections to masters and agents
//! - [`JoinToken`]: lets a new machine recognize the cluster and get a certificate
//! - [`Credential`] and [`Authorization`]: what a user sends, and what a server reads
//! - [`SealingKey`]: encrypts stored data
//!
//! # Invariants
//!
//! - No decision depends on a clock. Certificates do not expire, and a cluster starts again after years.
//! - A client verifies the role of a server, never its address. An agent cannot act as a master.
//! - `Debug` output and errors contain no secrets.
//! - Files with secrets have the mode 0600 from their creation on, and are replaced atomically.

mod authority;
mod connector;
mod credential;
mod driver_connector;
mod failed_logins;
mod files;
pub mod flag_value;
mod https_certificate;
mod identity;
mod join_token;
mod key;
pub mod password;
mod resolver;
mod sealing_key;
mod secret;
mod session;
mod verifier;

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite};

pub use authority::{Authority, Certificates, DriverKey};
pub use connector::{Connector, is_untrusted};
pub use credential::{Authorization, Credential, SandboxUser, UserToken};
pub use driver_connector::DriverConnector;
pub use failed_logins::{FailedLogins, LoginSource};
pub use files::{FileError, write_private};
pub use https_certificate::HttpsCertificate;
pub use identity::{Identity, Peer};
pub use join_token::{InvalidJoinToken, JoinToken};
pub use key::Fingerprint;
pub use resolver::resolve;
pub use sealing_key::SealingKey;
pub use secret::{Secret, is_equal, mac, random_bytes, sha256};
pub use session::Session;
pub use verifier::Trust;

/// The policy of a master or agent for peers without TLS and credentials.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SecurityMode {
    /// Rejects them.
    #[default]
    Required,
    /// Accepts them as anonymous callers, beside those with credentials. For the migration of a running
    /// cluster.
    Optional,
    /// Has no TLS, ignores credentials, and allows everything.
    Off,
}

impl SecurityMode {
    /// Name of the mode in settings and responses.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Required => "required",
            Self::Optional => "optional",
            Self::Off => "off",
        }
    }
}

/// Returns the warning about a master or agent that admits callers without credentials. `mode` is a
/// [`SecurityMode::name`].
pub fn security_warning(mode: &str) -> Option<&'static str> {
    match mode {
        "off" => Some("security is off (--insecure): anyone who can connect controls the cluster"),
        "optional" => {
            Some("security is optional (--accept-insecure): anyone who can connect controls the cluster")
        }
        _ => None,
    }
}

/// The role that a certificate proves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineRole {
    /// A master.
    Master,
    /// An agent.
    Agent,
}

impl MachineRole {
    /// The DNS name that every certificate of this role contains. The domain `invalid` is reserved, so no
    /// host has it.
    pub const fn dns_name(self) -> &'static str {
        match self {
            Self::Master => "master.mesarch.invalid",
            Self::Agent => "agent.mesarch.invalid",
        }
    }
}

impl fmt::Display for MachineRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Master => "master",
            Self::Agent => "agent",
        })
    }
}

impl FromStr for MachineRole {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "master" => Ok(Self::Master),
            "agent" => Ok(Self::Agent),
            _ => Err("must be master or agent"),
        }
    }
}

/// A connection, with or without TLS.
pub type Stream = Box<dyn Io>;

/// The traits of a [`Stream`].
pub trait Io: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Io for T {}

impl std::fmt::Debug for dyn Io {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Stream")
    }
}

/// Reason why a key or certificate cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct CertificateError(String);

impl CertificateError {
    fn of(error: impl fmt::Display) -> Self {
        Self(error.to_string())
    }
}

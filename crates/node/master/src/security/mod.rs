//! The identity of this master, and the checks of callers.
//!
//! - `authenticator`: identifies the sender of a request
//! - `authorization`: decides whether a caller may have a command applied
//! - `cluster_keys`: the key that seals the CA and the secrets, and its predecessors
//! - `issuers`: checks the JWTs of OpenID Connect
//! - `machines`: decides whether a master or agent may join, and whether the key of an agent is valid
//! - `secrets`: seals the secrets of tasks, and opens them for agents
//! - `joining`: joins this master to a cluster
//!
//! # Invariants
//!
//! - A master forwards a form of the web UI with the user's credential, and limits a read of a sandbox to the
//!   Unix user that it has checked. Its own identity thus adds no rights.
//! - The leader sends an agent only descriptions of tasks that a framework has written, never those that an
//!   agent has reported.
//! - The state retires a node id before Raft removes its member. A master adds itself only under an id that
//!   is not retired, and only while the token that admitted it is valid.

mod authenticator;
pub(crate) mod authorization;
mod cluster_keys;
pub(crate) mod connection;
pub(crate) mod issuers;
pub(crate) mod joining;
pub(crate) mod machines;
pub(crate) mod secrets;
pub(crate) mod stacks;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use mesarch_consensus::{DataDirError, SECURITY_FOLDER, Transport, belongs_to_cluster};
use mesarch_security::{
    Authority, CertificateError, Certificates, FileError, Fingerprint, Identity, MachineRole, Peer,
    SecurityMode, UserToken,
};
use mesarch_state::model::{Credential, Security, StoredAuthority, Verifier};
use mesarch_types::WallMillis;
use tokio::sync::watch;

pub(crate) use authenticator::Authenticator;
pub(crate) use cluster_keys::KeyRing;
use cluster_keys::{CA_KEY, KeyFile};

use crate::Options;

/// Name of the file with the cluster key, in the folder [`SECURITY_FOLDER`].
pub const CLUSTER_KEY_FILE: &str = "cluster.key";
/// Name of the client configuration of the first administrator, in the folder [`SECURITY_FOLDER`] of the
/// first leader.
pub const ADMIN_CONFIG_FILE: &str = "admin.toml";

/// Reason why this master has no identity in its cluster.
#[derive(Debug, thiserror::Error)]
pub enum SecurityError {
    /// A file cannot be used.
    #[error(transparent)]
    File(#[from] FileError),
    /// The data directory cannot be read.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The cluster has rejected the join token.
    #[error(transparent)]
    Join(#[from] mesarch_client::join::JoinRefused),
    /// An operator has removed this master before it became a voter.
    #[error(
        "master {0} was removed from the cluster while it joined; start a new one with an empty data directory and \
         a new token"
    )]
    Removed(u64),
    /// A new master has no way to get a certificate.
    #[error(
        "a new master needs a certificate: start the first master of a cluster with --bootstrap, and the others with --join \
         and a token from `mesarch join-token create master`; --initial-masters creates a cluster of several masters only with \
         --insecure or --accept-insecure"
    )]
    NoCertificate,
    /// The master requires TLS, but its cluster has run without security.
    #[error(
        "this master has no certificate, because its cluster has run without security; start it with --insecure, or with \
         --accept-insecure to turn security on (\"Move a running cluster to security\" in ops/docs/how-to/security.md)"
    )]
    NotMoved,
    /// The file with the cluster key is missing.
    #[error(
        "{}: the cluster key is missing; copy it from another master or from your backup, or name it with --cluster-key. If \
         the cluster has only run with --insecure, create one for all masters: head -c 32 /dev/urandom | base64",
        .0.display()
    )]
    NoKey(PathBuf),
    /// The cluster key does not open the sealed key of the CA.
    #[error("{}: this is not the key of this cluster; copy the newest version from another master or from your backup", .0.display())]
    WrongKey(PathBuf),
    /// The master has a certificate of a later CA than the one in its state.
    #[error(
        "{}: the certificates have generation {own}, and the CA of the cluster only {cluster}; after a restore, keep only \
         cluster.key in this folder",
        dir.display()
    )]
    NewerCertificate {
        /// The folder with the certificates.
        dir: PathBuf,
        /// Their generation.
        own: u64,
        /// The generation in the state.
        cluster: u64,
    },
    /// A certificate cannot be created.
    #[error("cannot issue a certificate")]
    Certificate(#[from] CertificateError),
}

/// The keys of this master.
#[derive(Clone, Debug)]
pub(crate) struct MasterKeys {
    pub(crate) mode: SecurityMode,
    /// `None` if security is off.
    pub(crate) identity: Option<Identity>,
    pub(crate) key_file: KeyFile,
    /// The folder [`SECURITY_FOLDER`].
    pub(crate) dir: PathBuf,
}

impl MasterKeys {
    /// Reads or creates the keys. If the master is new and has a join token, waits until the cluster has
    /// admitted it, and sets its node id in `options`. `address` is its client address.
    pub(crate) async fn open(options: &mut Options, address: &str) -> Result<Self, SecurityError> {
        let mode = options.security;
        let dir = options.data_dir.join(SECURITY_FOLDER);
        let key_file =
            KeyFile::open(options.cluster_key.clone().unwrap_or_else(|| dir.join(CLUSTER_KEY_FILE)))?;
        if mode == SecurityMode::Off {
            return Ok(Self { mode, identity: None, key_file, dir });
        }
        let is_new = !belongs_to_cluster(&options.data_dir)?;
        if is_new && options.creates_cluster_alone() {
            Identity::forget_cluster(&dir)?;
        }
        let identity = Identity::open(&dir, MachineRole::Master)?;
        let needs_certificate = is_new && identity.generation() == 0;
        match &options.join {
            Some(token) if needs_certificate => {
                let node = joining::join(options, address, token, &identity, &key_file).await?;
                options.node_id = Some(node.0);
            }
            _ if needs_certificate && options.creates_cluster_alone() && key_file.is_empty() => {
                key_file.add(&KeyRing::generate())?;
            }
            _ if needs_certificate && mode == SecurityMode::Required && !options.creates_cluster_alone() => {
                return Err(SecurityError::NoCertificate);
            }
            _ if key_file.is_empty() => return Err(SecurityError::NoKey(key_file.path().to_owned())),
            _ => {}
        }
        Ok(Self { mode, identity: Some(identity), key_file, dir })
    }

    pub(crate) fn transport(&self, security: watch::Receiver<Arc<Security>>) -> Transport {
        let key_of = move |node: mesarch_types::NodeId| {
            security.borrow().master_keys.get(&node.0).copied().map(Fingerprint)
        };
        self.identity.clone().map(|identity| Transport::new(identity, self.mode, key_of)).unwrap_or_default()
    }

    /// Returns the cluster keys that belong to a state.
    pub(crate) fn ring(&self, security: &Security) -> KeyRing {
        self.key_file.ring(security.authority.as_deref())
    }

    /// Returns true if the CA of this cluster has certified the peer for `role`.
    pub(crate) fn has_certified(&self, peer: &Peer, role: MachineRole) -> bool {
        self.identity.as_ref().is_some_and(|identity| identity.has_certified(peer, role))
    }

    /// Opens the stored CA.
    pub(crate) fn authority(&self, stored: &StoredAuthority) -> Result<Authority, SecurityError> {
        let key = self
            .key_file
            .ring(Some(stored))
            .open(CA_KEY, &stored.key)
            .and_then(|key| String::from_utf8(key).ok());
        Ok(Authority::from_key(
            &key.ok_or_else(|| SecurityError::WrongKey(self.key_file.path().to_owned()))?.into(),
        )?)
    }

    /// Creates the first CA, or the successor of `previous`, and seals it with the key that is in use in
    /// `ring`.
    pub(crate) fn new_authority(
        &self,
        previous: Option<&StoredAuthority>,
        ring: &KeyRing,
    ) -> Result<StoredAuthority, SecurityError> {
        /// Number of rotations that a client or agent can miss. Verifiers limit the length of a chain.
        const CROSS_CERTIFICATES_MAX: usize = 4;
        let authority = Authority::generate()?;
        let mut cross = Vec::new();
        if let Some(previous) = previous {
            cross.push(self.authority(previous)?.certify(&authority)?);
            cross.extend(previous.cross.iter().take(CROSS_CERTIFICATES_MAX - 1).cloned());
        }
        Ok(StoredAuthority {
            generation: previous.map_or(0, |previous| previous.generation) + 1,
            root: authority.certify(&authority)?,
            key: ring.current().seal(CA_KEY, authority.key().expose().as_bytes()).into(),
            cross,
            previous: previous.map(|previous| previous.root.clone()),
        })
    }

    /// Issues the certificates of a machine.
    pub(crate) fn certify(
        &self,
        stored: &StoredAuthority,
        role: MachineRole,
        peer: &Peer,
        names: &[String],
    ) -> Result<Certificates, SecurityError> {
        let chain = self.authority(stored)?.issue(role, peer, names)? + &stored.cross.concat();
        Ok(Certificates { generation: stored.generation, chain, roots: stored.roots() })
    }
}

/// Checks that a file has the cluster key of a state. A state without a CA needs none.
///
/// # Errors
/// The file cannot be read, is missing, or lacks that key.
pub fn check_cluster_key(security: &Security, path: &Path) -> Result<(), SecurityError> {
    let Some(authority) = security.authority.as_deref() else { return Ok(()) };
    let file = KeyFile::open(path.to_owned())?;
    if file.is_empty() {
        return Err(SecurityError::NoKey(path.to_owned()));
    }

    match file.ring(Some(authority)).open(CA_KEY, &authority.key) {
        Some(_) => Ok(()),
        None => Err(SecurityError::WrongKey(path.to_owned())),
    }
}

/// Returns the stored form of a user's token.
pub(crate) fn credential(token: &UserToken, expires: Option<WallMillis>) -> Credential {
    let verifier = Verifier::Token { hash: token.hash(), proof_key: token.proof_key().into() };
    Credential { verifier, created: crate::replica::clock::wall_now(), expires }
}

/// Returns the host of `host:port`.
pub(crate) fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

/// Returns the names for the certificate of the master with this client address.
pub(crate) fn own_names(options: &Options, address: &str) -> Vec<String> {
    let mut names = vec![host_of(address).to_owned()];
    let listen = options.listen().ip();
    if listen.is_loopback() || listen.is_unspecified() {
        names.extend(["localhost", "127.0.0.1", "::1"].map(str::to_owned));
    }
    names.extend((!listen.is_unspecified()).then(|| listen.to_string()));
    names.extend(options.port.allowed_hosts.iter().cloned());
    let mut seen = std::collections::BTreeSet::new();
    names.retain(|name| seen.insert(name.clone()));
    names
}

#[cfg(test)]
pub(crate) mod tests;

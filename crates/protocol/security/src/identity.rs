//! The key and the certificates of a master or agent, and the server side of TLS.

use std::sync::Weak;
use std::{
    fmt, io,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

use arc_swap::{ArcSwap, ArcSwapOption};
use parking_lot::Mutex;
use rcgen::KeyPair;
use rustls::{
    ClientConfig, ServerConfig,
    pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName},
    server::{Acceptor, NoClientAuth, NoServerSessionStorage, danger::ClientCertVerifier},
    sign::{CertifiedKey, SingleCertAndKey},
};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, BufReader},
    sync::watch,
};
use tokio_rustls::LazyConfigAcceptor;

use crate::{
    CertificateError, Certificates, FileError, Fingerprint, HttpsCertificate, Io, MachineRole, Stream, Trust,
    authority::machine_parameters,
    files::{read_optional, write_private},
    https_certificate::has_name,
    key::{PublicKey, certificates, generate_key},
    verifier::{AnyClient, FixedTime, provider},
};

const KEY_FILE: &str = "key.pem";
const CHAIN_FILE: &str = "certificate.pem";
const ROOTS_FILE: &str = "ca.pem";
/// Start of the first line of [`ROOTS_FILE`]. Readers of PEM files skip such lines.
const GENERATION_PREFIX: &str = "# generation ";
/// First byte of a TLS connection. No HTTP request begins with it.
const HANDSHAKE_RECORD: u8 = 0x16;
/// Application protocol (ALPN) of a connection that a master relays. Its content is the length of a user's
/// name in two bytes, the name, and then the bytes of that user's connection.
pub(crate) const RELAY_PROTOCOL: &[u8] = b"mesarch-relay";

/// The TLS identity of the other side of a connection.
#[derive(Clone, Debug, Default)]
pub struct Peer {
    /// True if the connection uses TLS.
    pub is_encrypted: bool,
    /// The user for whom a master relays the connection. It grants no rights.
    pub relayed_for: Option<Arc<str>>,
    pub(crate) key: Option<PublicKey>,
    chain: Arc<[CertificateDer<'static>]>,
    /// For each role, the last result of [`Identity::has_certified`] and the CAs for which it holds. Each
    /// request of a connection would otherwise verify the chain again.
    verdicts: Arc<Mutex<[Verdict; 2]>>,
}

#[derive(Debug, Default)]
struct Verdict {
    configs: Weak<Configs>,
    is_certified: bool,
}

impl Peer {
    pub(crate) fn with_chain(chain: &[CertificateDer<'static>]) -> Self {
        Self {
            is_encrypted: true,
            key: chain.first().and_then(PublicKey::of),
            chain: chain.into(),
            ..Self::default()
        }
    }

    /// Returns true if the peer's certificate is for this host name or IP address. Does not verify the
    /// certificate.
    pub fn has_name(&self, host: &str) -> bool {
        let name = ServerName::try_from(host.trim_matches(['[', ']']));
        self.chain.first().zip(name.ok()).is_some_and(|(leaf, name)| has_name(leaf, &name))
    }

    /// The peer's key. The peer has the private key, but no CA may have certified it; see
    /// [`Identity::has_certified`].
    pub fn fingerprint(&self) -> Option<Fingerprint> {
        self.key.as_ref().map(PublicKey::fingerprint)
    }
}

/// The key and the certificates of this machine. Clones share them, and new certificates apply to the next
/// connection.
#[derive(Clone)]
pub struct Identity(Arc<Shared>);

struct Shared {
    role: MachineRole,
    key: KeyPair,
    /// `None` if nothing is stored.
    dir: Option<PathBuf>,
    configs: ArcSwap<Configs>,
    /// The operator's certificate, and the settings that serve it.
    https: ArcSwapOption<(CertificateDer<'static>, Arc<ServerConfig>)>,
    generation: watch::Sender<u64>,
    /// Held while certificates are replaced.
    installing: Mutex<()>,
}

/// Everything that depends on the certificates.
struct Configs {
    own: Arc<CertifiedKey>,
    /// `None` until the machine has joined.
    trust: Option<(Trust, Arc<ClientConfig>)>,
    /// For clients that ask for the name of the role. Requests their certificates.
    for_machines: Arc<ServerConfig>,
    /// For other clients. Browsers would show a dialog if the server requested a certificate.
    for_others: Arc<ServerConfig>,
}

impl Identity {
    /// Reads the key and the certificates from a directory. Creates the key if there is none.
    ///
    /// # Errors
    /// Fails if a file cannot be read or written, or is damaged.
    pub fn open(dir: &Path, role: MachineRole) -> Result<Self, FileError> {
        let path = dir.join(KEY_FILE);
        let key = match read_optional(&path)? {
            Some(text) => KeyPair::from_pem(&text).map_err(FileError::at(&path))?,
            None => {
                let key = generate_key().map_err(FileError::at(&path))?;
                write_private(&path, &key.serialize_pem())?;
                key
            }
        };
        let identity = Self::new(role, key, Some(dir.to_owned())).map_err(FileError::at(&path))?;

        let chain = read_optional(&dir.join(CHAIN_FILE))?;
        let roots = read_optional(&dir.join(ROOTS_FILE))?;
        if let (Some(chain), Some(roots)) = (chain, roots) {
            let line = roots.lines().next().and_then(|line| line.strip_prefix(GENERATION_PREFIX));
            let generation = line.and_then(|number| number.parse().ok()).unwrap_or(1);
            let configs = identity.configs(&chain, &roots).map_err(FileError::at(&dir.join(CHAIN_FILE)))?;
            identity.activate(configs, generation);
        }
        Ok(identity)
    }

    /// Returns true if a machine that has joined a cluster keeps its identity in this directory.
    pub fn exists(dir: &Path) -> bool {
        dir.join(ROOTS_FILE).exists()
    }

    /// Returns the newest CA of the machine that keeps its identity in this directory, if it has joined.
    ///
    /// # Errors
    /// Fails if the certificate cannot be read.
    pub fn stored_ca(dir: &Path) -> Result<Option<Fingerprint>, FileError> {
        let path = dir.join(ROOTS_FILE);
        let Some(roots) = read_optional(&path)? else { return Ok(None) };
        Fingerprint::of_pem(&roots).map(Some).map_err(FileError::at(&path))
    }

    /// Deletes the certificates of an earlier cluster.
    ///
    /// # Errors
    /// Fails if the directory cannot be changed.
    pub fn forget_cluster(dir: &Path) -> Result<(), FileError> {
        let path = dir.join(ROOTS_FILE);
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(FileError::at(&path)),
        }
    }

    /// Creates an identity with a new key that is not stored.
    ///
    /// # Errors
    /// Fails if the system has no random numbers.
    pub fn in_memory(role: MachineRole) -> Result<Self, CertificateError> {
        Self::new(role, generate_key().map_err(CertificateError::of)?, None)
    }

    /// Creates an identity with a self-signed certificate, which proves the key when the machine joins.
    fn new(role: MachineRole, key: KeyPair, dir: Option<PathBuf>) -> Result<Self, CertificateError> {
        let certificate = machine_parameters(role, &[]).self_signed(&key).map_err(CertificateError::of)?;
        let own = certified(&key, vec![certificate.der().clone()])?;
        let for_machines = server_config(own.clone(), true);
        let for_others = server_config(own.clone(), false);
        let configs = ArcSwap::from_pointee(Configs { own, trust: None, for_machines, for_others });

        Ok(Self(Arc::new(Shared {
            role,
            key,
            dir,
            configs,
            https: Default::default(),
            generation: Default::default(),
            installing: Mutex::new(()),
        })))
    }

    /// This machine as its peers see it.
    pub fn as_peer(&self) -> Peer {
        Peer::with_chain(&self.0.configs.load().own.cert)
    }

    /// The fingerprint of this machine's key.
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.0.key)
    }

    /// The [generation](Certificates::generation) of the certificates; 0 until the machine has joined.
    pub fn generation(&self) -> u64 {
        *self.0.generation.borrow()
    }

    /// Waits until this machine uses a certificate.
    pub async fn certified(&self) {
        // Cannot fail, because `self` has the sender.
        let _ = self.0.generation.subscribe().wait_for(|generation| *generation > 0).await;
    }

    /// Stores new certificates and uses them. Ignores those of an older generation. Blocks until they are on
    /// disk.
    ///
    /// # Errors
    /// Fails if the certificates are not for this key, or cannot be stored. They are used even if they cannot
    /// be stored, so that a full disk does not cut the machine off.
    pub fn install(&self, certificates: &Certificates) -> Result<(), FileError> {
        let Certificates { generation, chain, roots } = certificates;
        let _installing = self.0.installing.lock();
        if *generation < self.generation() {
            return Ok(());
        }

        let path = |name| self.0.dir.as_deref().unwrap_or(Path::new("")).join(name);
        let configs = self.configs(chain, roots).map_err(FileError::at(&path(CHAIN_FILE)))?;

        // After a crash between the files, the cross certificate connects the new chain with the old roots.
        let store = || {
            write_private(&path(CHAIN_FILE), chain)?;
            write_private(&path(ROOTS_FILE), &format!("{GENERATION_PREFIX}{generation}\n{roots}"))
        };
        let stored = if self.0.dir.is_some() { store() } else { Ok(()) };
        self.activate(configs, *generation);
        stored
    }

    fn activate(&self, configs: Configs, generation: u64) {
        self.0.configs.store(Arc::new(configs));
        self.0.generation.send_replace(generation);
    }

    fn configs(&self, chain: &str, roots: &str) -> Result<Configs, CertificateError> {
        let chain = certificates(chain)?;
        let trust = Trust::from_pem(roots)?;
        let own = certified(&self.0.key, chain.clone())?;
        // A machine that joins knows only the fingerprint of the root.
        let with_root = chain.into_iter().chain(certificates(roots)?.into_iter().take(1)).collect();

        Ok(Configs {
            trust: Some((trust.clone(), trust.client_config(Some(own.clone())))),
            for_machines: server_config(certified(&self.0.key, with_root)?, true),
            for_others: server_config(own.clone(), false),
            own,
        })
    }

    /// Reads a certificate and serves it to the clients that use one of its names. Can be repeated.
    ///
    /// # Errors
    /// Fails if a file cannot be read, or the key does not belong to the certificate. The earlier certificate
    /// then stays.
    pub fn serve_https(&self, files: &HttpsCertificate) -> Result<(), FileError> {
        let own = files.read()?;
        self.0.https.store(Some(Arc::new((own.cert[0].clone(), server_config(Arc::new(own), false)))));
        Ok(())
    }

    /// Returns the time at which the certificate of [`Identity::serve_https`] expires, in seconds since 1970.
    pub fn https_expiry(&self) -> Option<u64> {
        let https = self.0.https.load();
        let (leaf, _) = https.as_deref()?;
        crate::https_certificate::expiry(leaf)
    }

    /// Returns true if clients that use this host name or IP address get the certificate of
    /// [`Identity::serve_https`].
    pub fn serves_https_for(&self, host: &str) -> bool {
        ServerName::try_from(host.trim_matches(['[', ']'])).is_ok_and(|name| self.https_for(&name).is_some())
    }

    fn https_for(&self, name: &ServerName<'_>) -> Option<Arc<ServerConfig>> {
        let https = self.0.https.load();
        let (leaf, config) = https.as_deref()?;
        if has_name(leaf, name) { Some(config.clone()) } else { None }
    }

    /// Returns true if a CA that this machine trusts has certified the peer for `role`.
    pub fn has_certified(&self, peer: &Peer, role: MachineRole) -> bool {
        let configs = self.0.configs.load();
        let (Some((trust, _)), Some((leaf, chain))) = (&configs.trust, peer.chain.split_first()) else {
            return false;
        };

        let verdict = &mut peer.verdicts.lock()[usize::from(role == MachineRole::Master)];
        let is_current = std::ptr::eq(verdict.configs.as_ptr(), Arc::as_ptr(&configs));
        if !is_current {
            // The name comes first, because it costs no check of a signature. A server asks for each
            // connection whether the peer is a master, and most peers are agents.
            let name = server_name(role);
            let is_certified = has_name(leaf, &name) && trust.verify(leaf, chain, &name).is_ok();
            *verdict = Verdict { configs: Arc::downgrade(&configs), is_certified };
        }
        verdict.is_certified
    }

    /// Waits until [`Identity::has_certified`] is false, for example because the peer's CA was retired.
    pub async fn distrusts(&self, peer: &Peer, role: MachineRole) {
        let mut generation = self.0.generation.subscribe();
        while self.has_certified(peer, role) {
            if generation.changed().await.is_err() {
                return;
            }
        }
    }

    /// The settings for connections to other machines. `pinned` replaces the trusted CAs. `None` if none is
    /// trusted.
    pub(crate) fn client_config(&self, pinned: Option<&Trust>) -> Option<Arc<ClientConfig>> {
        let configs = self.0.configs.load();
        match pinned {
            Some(trust) => Some(trust.client_config(Some(configs.own.clone()))),
            None => configs.trust.as_ref().map(|(_, config)| config.clone()),
        }
    }

    /// Waits for the first bytes of an accepted connection, and performs the TLS handshake if the client
    /// begins one. The caller must set a deadline, and decide whether it accepts a connection without TLS.
    ///
    /// A client that connects to an IP address names no server, so the `local` address of the connection
    /// selects the certificate.
    ///
    /// If a master [relays](crate::Connector::relay) the connection, the result is the connection and the
    /// peer inside of it.
    ///
    /// # Errors
    /// Fails if the connection breaks or the handshake fails.
    pub async fn accept(
        &self,
        stream: impl Io + 'static,
        local: Option<IpAddr>,
    ) -> io::Result<(Stream, Peer)> {
        let (mut stream, peer, is_relay) = self.handshake(Box::new(stream), local).await?;
        if !is_relay {
            return Ok((stream, peer));
        }
        if !self.has_certified(&peer, MachineRole::Master) {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, "only masters relay connections"));
        }

        let mut user = vec![0; stream.read_u16().await?.into()];
        stream.read_exact(&mut user).await?;
        let relayed_for = Some(Arc::from(String::from_utf8_lossy(&user)));

        let (stream, peer, _) = self.handshake(stream, local).await?;
        Ok((stream, Peer { relayed_for, ..peer }))
    }

    /// Performs the handshake if the client begins one. The last value is true if the client has chosen
    /// [`RELAY_PROTOCOL`].
    async fn handshake(&self, stream: Stream, local: Option<IpAddr>) -> io::Result<(Stream, Peer, bool)> {
        // Later reads are larger than this buffer and bypass it.
        let mut stream = BufReader::with_capacity(1, stream);
        if stream.fill_buf().await?.first() != Some(&HANDSHAKE_RECORD) {
            return Ok((Box::new(stream), Peer::default(), false));
        }

        let start = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let configs = self.0.configs.load_full();
        let for_name = |name: Option<ServerName<'_>>| {
            name.and_then(|name| self.https_for(&name)).unwrap_or_else(|| configs.for_others.clone())
        };
        let config = match start.client_hello().server_name() {
            Some(name) if name.ends_with(".mesarch.invalid") => configs.for_machines.clone(),
            Some(name) => for_name(name.try_into().ok()),
            None => for_name(local.map(ServerName::from)),
        };

        let stream = start.into_stream(config).await?;
        let (_, connection) = stream.get_ref();
        let peer = Peer::with_chain(connection.peer_certificates().unwrap_or_default());
        let is_relay = connection.alpn_protocol() == Some(RELAY_PROTOCOL);
        Ok((Box::new(stream), peer, is_relay))
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Identity({} {})", self.0.role, self.fingerprint())
    }
}

pub(crate) fn server_name(role: MachineRole) -> ServerName<'static> {
    ServerName::try_from(role.dns_name()).expect("the name of a role is a valid DNS name")
}

pub(crate) fn certified(
    key: &KeyPair,
    chain: Vec<CertificateDer<'static>>,
) -> Result<Arc<CertifiedKey>, CertificateError> {
    let key = PrivatePkcs8KeyDer::from(key.serialize_der()).into();
    CertifiedKey::from_der(chain, key, &provider()).map(Arc::new).map_err(CertificateError::of)
}

fn server_config(own: Arc<CertifiedKey>, requests_certificate: bool) -> Arc<ServerConfig> {
    let clients: Arc<dyn ClientCertVerifier> =
        if requests_certificate { Arc::new(AnyClient) } else { Arc::new(NoClientAuth) };
    let mut config = ServerConfig::builder_with_details(provider(), Arc::new(FixedTime))
        .with_safe_default_protocol_versions()
        .expect("the provider has cipher suites for TLS 1.2 and 1.3")
        .with_client_cert_verifier(clients)
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(own)));

    // Clients that offer both expect the behavior of Mesos, such as the case of header names. gRPC offers
    // only `h2`.
    config.alpn_protocols =
        vec![b"http/1.1".to_vec(), b"h2".to_vec(), b"http/1.0".to_vec(), RELAY_PROTOCOL.to_vec()];
    // A resumed session would outlive a rotation of the CA.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}

//! Verification of the certificates of peers.

use std::{path::Path, sync::Arc, time::Duration};

use rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
    client::{
        Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{
        CryptoProvider, WebPkiSupportedAlgorithms, ring, verify_tls12_signature, verify_tls13_signature,
    },
    pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime},
    server::danger::{ClientCertVerified, ClientCertVerifier},
    sign::{CertifiedKey, SingleCertAndKey},
    time_provider::TimeProvider,
    version::TLS13,
};
use webpki::{EndEntityCert, KeyUsage, anchor_from_trusted_cert};

use crate::{
    CertificateError, FileError, Fingerprint,
    key::{PublicKey, certificates},
};

/// The time at which all certificates are verified, whatever the clock says: 2030-01-01.
const VERIFICATION_TIME: UnixTime = UnixTime::since_unix_epoch(Duration::from_secs(1_893_456_000));

/// The CAs that a machine or client trusts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trust(Anchors);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Anchors {
    Roots(Arc<[TrustAnchor<'static>]>),
    Pinned(Fingerprint),
}

impl Trust {
    /// Trusts the CAs in a PEM text.
    ///
    /// # Errors
    /// Fails if the text contains no certificate, or an invalid one.
    pub fn from_pem(text: &str) -> Result<Self, CertificateError> {
        Self::of_roots(&certificates(text)?)
    }

    fn of_roots(roots: &[CertificateDer<'_>]) -> Result<Self, CertificateError> {
        let anchor = |root| anchor_from_trusted_cert(root).map(|anchor| anchor.to_owned());
        let anchors: Result<_, _> = roots.iter().map(anchor).collect();
        Ok(Self(Anchors::Roots(anchors.map_err(|_| CertificateError::of("a certificate is damaged"))?)))
    }

    /// Trusts the CAs in a PEM file.
    ///
    /// # Errors
    /// See [`Trust::from_pem`].
    pub fn from_file(path: &Path) -> Result<Self, FileError> {
        Self::of_roots(&crate::https_certificate::read_certificates(path)?).map_err(FileError::at(path))
    }

    /// Trusts the CA with this key. The peer sends the CA's certificate.
    pub fn pinned(ca: Fingerprint) -> Self {
        Self(Anchors::Pinned(ca))
    }

    /// Checks that a trusted CA has issued `leaf` for `name`.
    pub(crate) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
    ) -> Result<(), rustls::CertificateError> {
        let pinned: Vec<_>;
        let anchors = match &self.0 {
            Anchors::Roots(roots) => &**roots,
            Anchors::Pinned(ca) => {
                let has_key =
                    |it: &&CertificateDer<'_>| PublicKey::of(it).is_some_and(|key| key.fingerprint() == *ca);
                pinned =
                    chain.iter().filter(has_key).filter_map(|it| anchor_from_trusted_cert(it).ok()).collect();
                &pinned
            }
        };
        let leaf = EndEntityCert::try_from(leaf).map_err(|_| rustls::CertificateError::BadEncoding)?;
        leaf.verify_for_usage(
            algorithms().all,
            anchors,
            chain,
            VERIFICATION_TIME,
            KeyUsage::server_auth(),
            None,
            None,
        )
        .map_err(|_| rustls::CertificateError::UnknownIssuer)?;
        leaf.verify_is_valid_for_subject_name(name).map_err(|_| rustls::CertificateError::NotValidForName)
    }

    /// Returns the settings of a client that trusts these CAs, and proves the key `own`.
    pub(crate) fn client_config(&self, own: Option<Arc<CertifiedKey>>) -> Arc<ClientConfig> {
        let builder = ClientConfig::builder_with_details(provider(), Arc::new(FixedTime))
            .with_protocol_versions(&[&TLS13])
            .expect("the provider has cipher suites for TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self.clone()));
        let mut config = match own {
            Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
            None => builder.with_no_client_auth(),
        };
        config.resumption = Resumption::disabled();
        Arc::new(config)
    }
}

#[expect(deprecated, reason = "only aws-lc-rs has post-quantum key exchange, and it takes minutes to build")]
pub(crate) fn provider() -> Arc<CryptoProvider> {
    // With P-384 in this list, a server would prefer it to the group for which the client has sent a key.
    // That costs a second round trip, and `ring` computes P-384 three times slower. Among these two groups,
    // the client's order decides.
    let kx_groups = vec![ring::kx_group::X25519, ring::kx_group::SECP256R1];
    Arc::new(CryptoProvider { kx_groups, ..ring::default_provider() })
}

fn algorithms() -> &'static WebPkiSupportedAlgorithms {
    static ALGORITHMS: std::sync::OnceLock<WebPkiSupportedAlgorithms> = std::sync::OnceLock::new();
    ALGORITHMS.get_or_init(|| provider().signature_verification_algorithms)
}

#[derive(Debug)]
pub(crate) struct FixedTime;

impl TimeProvider for FixedTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(VERIFICATION_TIME)
    }
}

/// The methods that check that a peer has the private key of its certificate.
macro_rules! signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls12_signature(message, certificate, signature, algorithms())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, certificate, signature, algorithms())
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            algorithms().supported_schemes()
        }
    };
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(leaf, chain, name)?;
        Ok(ServerCertVerified::assertion())
    }

    signature_methods!();
}

/// Returns the settings of a client for the native driver of a scheduler, which proves the key `own`.
///
/// Drivers of Mesos 1.11 can be limited to TLS 1.2. Their certificates are not verified, because no CA of the
/// cluster has issued them.
pub(crate) fn driver_client_config(own: Arc<CertifiedKey>) -> Arc<ClientConfig> {
    let mut config = ClientConfig::builder_with_details(provider(), Arc::new(FixedTime))
        .with_safe_default_protocol_versions()
        .expect("the provider has cipher suites for TLS 1.2 and 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyServer))
        .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own)));
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

/// Accepts every server, and only checks that it has the key of its certificate.
#[derive(Debug)]
struct AnyServer;

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    signature_methods!();
}

/// Accepts every client, and only checks that it has the key of its certificate, if it sends one.
///
/// A machine that joins has a key but no certificate of the CA yet. [`Peer`](crate::Peer) says what a client
/// has proved.
#[derive(Debug)]
pub(crate) struct AnyClient;

impl ClientCertVerifier for AnyClient {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        /// Four cross certificates and the root. The search for a path through a long chain can take a
        /// second.
        const INTERMEDIATES_MAX: usize = 5;
        if intermediates.len() <= INTERMEDIATES_MAX {
            Ok(ClientCertVerified::assertion())
        } else {
            Err(Error::General("the chain of certificates is too long".to_owned()))
        }
    }

    signature_methods!();
}

#[cfg(test)]
mod tests {
    use rustls::{HandshakeKind, NamedGroup, ServerConfig, pki_types::PrivatePkcs8KeyDer, version::TLS12};
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::*;
    use crate::{
        Authority, Certificates, Identity, MachineRole::Master, Peer, authority::machine_parameters,
        identity::server_name, key::generate_key,
    };

    /// Returns a certificate of a master with its key, and the same certificate with another key.
    fn owner_and_thief(authority: &Authority) -> [CertifiedKey; 2] {
        let keys = [generate_key().unwrap(), generate_key().unwrap()];
        let self_signed = machine_parameters(Master, &[]).self_signed(&keys[0]).unwrap();
        let issued = authority.issue(Master, &Peer::with_chain(&[self_signed.der().clone()]), &[]).unwrap();
        keys.map(|key| {
            let key = PrivatePkcs8KeyDer::from(key.serialize_der()).into();
            CertifiedKey::new(
                certificates(&issued).unwrap(),
                provider().key_provider.load_private_key(key).unwrap(),
            )
        })
    }

    fn trust_in(authority: &Authority) -> Trust {
        Trust::from_pem(&authority.certify(authority).unwrap()).unwrap()
    }

    #[tokio::test]
    async fn a_server_needs_the_key_of_its_certificate() {
        let authority = Authority::generate().unwrap();
        for (key, is_accepted) in owner_and_thief(&authority).into_iter().zip([true, false]) {
            let server = ServerConfig::builder_with_details(provider(), Arc::new(FixedTime))
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_no_client_auth()
                .with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
            let (near, far) = tokio::io::duplex(1 << 16);
            let client = TlsConnector::from(trust_in(&authority).client_config(None));
            let accept = TlsAcceptor::from(Arc::new(server)).accept(far);
            let (connected, _) = tokio::join!(client.connect(server_name(Master), near), accept);
            assert_eq!(connected.is_ok(), is_accepted);
        }
    }

    #[tokio::test]
    async fn a_client_needs_the_key_of_its_certificate() {
        let authority = Authority::generate().unwrap();
        let master = Identity::in_memory(Master).unwrap();
        let chain = authority.issue(Master, &master.as_peer(), &[]).unwrap();
        let roots = authority.certify(&authority).unwrap();
        master.install(&Certificates { generation: 1, chain, roots }).unwrap();
        for version in [&TLS12, &TLS13] {
            for (key, is_accepted) in owner_and_thief(&authority).into_iter().zip([true, false]) {
                let client = ClientConfig::builder_with_details(provider(), Arc::new(FixedTime))
                    .with_protocol_versions(&[version])
                    .unwrap()
                    .dangerous()
                    .with_custom_certificate_verifier(Arc::new(trust_in(&authority)))
                    .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
                let (near, far) = tokio::io::duplex(1 << 16);
                let connect = TlsConnector::from(Arc::new(client)).connect(server_name(Master), near);
                let (_connected, accepted) = tokio::join!(connect, master.accept(far, None));
                let is_master = accepted.is_ok_and(|(_, peer)| master.has_certified(&peer, Master));
                assert_eq!(is_master, is_accepted, "{version:?}");
            }
        }
    }

    #[test]
    fn a_client_may_send_five_intermediate_certificates() {
        let certificate = CertificateDer::from(Vec::new());
        let is_accepted = |count| {
            AnyClient
                .verify_client_cert(&certificate, &vec![certificate.clone(); count], VERIFICATION_TIME)
                .is_ok()
        };
        assert_eq!([0, 5, 6].map(is_accepted), [true, true, false]);
    }

    #[tokio::test]
    async fn a_handshake_takes_one_round_trip_and_a_fast_group() {
        let authority = Authority::generate().unwrap();
        let master = Identity::in_memory(Master).unwrap();
        let chain = authority.issue(Master, &master.as_peer(), &[]).unwrap();
        master
            .install(&Certificates { generation: 1, chain, roots: authority.certify(&authority).unwrap() })
            .unwrap();
        let (near, far) = tokio::io::duplex(1 << 16);
        let connect =
            TlsConnector::from(master.client_config(None).unwrap()).connect(server_name(Master), near);
        let (connected, _accepted) = tokio::try_join!(connect, master.accept(far, None)).unwrap();
        let (_, connection) = connected.get_ref();
        assert_eq!(
            connection.handshake_kind(),
            Some(HandshakeKind::Full),
            "the server has asked for another key"
        );
        assert_ne!(connection.negotiated_key_exchange_group().unwrap().name(), NamedGroup::secp384r1);
    }
}

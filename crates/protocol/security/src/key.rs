//! Public keys and their fingerprints. All keys use the curve P-256, which every TLS client supports.

use std::fmt;

use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm};
use rustls::pki_types::{CertificateDer, pem::PemObject};

use crate::{CertificateError, sha256};

/// Length of an uncompressed point of P-256, in bytes.
const POINT_BYTES: usize = 65;
/// The start of a `subjectPublicKeyInfo` of P-256, without the outer sequence. The point follows.
const P256_PREFIX: &[u8] =
    b"\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x03\x42\x00";

/// Creates a private key.
pub(crate) fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

/// A public key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PublicKey([u8; POINT_BYTES]);

impl PublicKey {
    /// Returns the key of a certificate, or `None` if it is of another kind. Does not verify the certificate.
    pub(crate) fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let info = webpki::anchor_from_trusted_cert(certificate).ok()?.subject_public_key_info;
        info.strip_prefix(P256_PREFIX)?.try_into().ok().map(Self)
    }

    pub(crate) fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(self)
    }
}

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// The SHA-256 hash of a public key. Identifies a machine or a CA.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Fingerprint(pub [u8; 32]);

impl Fingerprint {
    pub(crate) fn of(key: &impl PublicKeyData) -> Self {
        Self(sha256(key.der_bytes()))
    }

    /// Parses the form in which a fingerprint is displayed.
    pub fn from_hex(text: &str) -> Option<Self> {
        let byte = |start: usize| u8::from_str_radix(text.get(start..start + 2)?, 16).ok();
        let bytes: Option<Vec<u8>> = (0..text.len()).step_by(2).map(byte).collect();
        bytes?.try_into().ok().map(Self)
    }

    /// Returns the fingerprint of the first certificate in a PEM text.
    ///
    /// # Errors
    /// Fails if there is no such certificate.
    pub fn of_pem(text: &str) -> Result<Self, CertificateError> {
        let key = PublicKey::of(&certificates(text)?[0]);
        key.map(|key| key.fingerprint())
            .ok_or_else(|| CertificateError::of("the key is not on the curve P-256"))
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Parses the certificates of a PEM text. Returns at least one.
pub(crate) fn certificates(text: &str) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    all.ok()
        .filter(|all| !all.is_empty())
        .ok_or_else(|| CertificateError::of("not a certificate in PEM format"))
}

//! Reads the certificate of an operator, and says how to repair files that cannot be used.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rustls::{
    InconsistentKeys,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject},
    sign::CertifiedKey,
};
use webpki::{EndEntityCert, KeyUsage};

use crate::{FileError, key::certificates, verifier::provider};

/// First byte of the binary formats DER and PKCS #12.
const DER_SEQUENCE: u8 = 0x30;
/// The object id of the extension `subjectAltName` in DER.
const ALTERNATIVE_NAMES: [u8; 5] = [0x06, 0x03, 0x55, 0x1d, 0x11];

/// A certificate of the operator's own CA, for browsers and other HTTPS clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpsCertificate {
    /// PEM file with the certificate and its intermediate certificates.
    pub chain: PathBuf,
    /// PEM file with the private key.
    pub key: PathBuf,
}

impl HttpsCertificate {
    pub(crate) fn read(&self) -> Result<CertifiedKey, FileError> {
        let chain = read_certificates(&self.chain)?;
        let key = read_key(&self.key)?;
        let chain_file = self.chain.display();
        let key_file = self.key.display();
        let reissue = format!(
            "ask for a new one with `openssl req -new -key {key_file} -subj /CN=NAME -addext subjectAltName=DNS:NAME`, or add \
             `-x509 -days 365` to sign it yourself"
        );
        let of_chain = |reason: String| FileError::at(&self.chain)(reason);
        match EndEntityCert::try_from(&chain[0]) {
            Ok(_) => {}
            Err(webpki::Error::UnsupportedCertVersion) => {
                return Err(of_chain(format!(
                    "the certificate has the X.509 version 1, which browsers reject; {reissue}"
                )));
            }
            Err(error) => {
                return Err(of_chain(format!(
                    "the certificate is damaged ({error}); see `openssl x509 -text -in {chain_file}`"
                )));
            }
        }
        let signer = provider().key_provider.load_private_key(key).map_err(|_| {
            FileError::at(&self.key)(
                "the key must be RSA with 2,048 to 4,096 bits, ECDSA with the named curve P-256 or P-384, or Ed25519; create one with \
                 `openssl genpkey -algorithm RSA -out NEW`, and get a certificate for it"
            )
        })?;
        let matches = |certificate: &CertificateDer<'static>| {
            let result = CertifiedKey::new(vec![certificate.clone()], signer.clone()).keys_match();
            matches!(result, Ok(()) | Err(rustls::Error::InconsistentKeys(InconsistentKeys::Unknown)))
        };
        match chain.iter().position(matches) {
            Some(0) if chain[0].windows(ALTERNATIVE_NAMES.len()).any(|part| part == ALTERNATIVE_NAMES) => {
                Ok(CertifiedKey::new(chain, signer))
            }
            Some(0) => Err(of_chain(format!(
                "the certificate has no subjectAltName, so it is valid for no name; {reissue}"
            ))),
            Some(index) => Err(of_chain(format!(
                "certificate {} belongs to the key, and must be the first one in the file; `openssl storeutl -text {chain_file}` lists them",
                index + 1
            ))),
            None => Err(FileError::at(&self.key)(format!(
                "the key does not belong to the certificate in {chain_file}; `openssl pkey -pubout -in {key_file}` and `openssl x509 \
                 -noout -pubkey -in {chain_file}` must print the same"
            ))),
        }
    }
}

/// Returns true if the certificate is for this host name or IP address.
pub(crate) fn has_name(certificate: &CertificateDer<'_>, name: &ServerName<'_>) -> bool {
    EndEntityCert::try_from(certificate)
        .is_ok_and(|parsed| parsed.verify_is_valid_for_subject_name(name).is_ok())
}

/// Returns the end of a certificate's validity, in seconds since 1970.
pub(crate) fn expiry(certificate: &CertificateDer<'_>) -> Option<u64> {
    // webpki reveals that time only in the error of a later check.
    let end_of_time = UnixTime::since_unix_epoch(Duration::from_secs(u64::MAX));
    let parsed = EndEntityCert::try_from(certificate).ok()?;
    match parsed.verify_for_usage(&[], &[], &[], end_of_time, KeyUsage::server_auth(), None, None) {
        Err(webpki::Error::CertExpired { not_after, .. }) => Some(not_after.as_secs()),
        _ => None,
    }
}

/// Reads the certificates of a PEM file. Returns at least one.
pub(crate) fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, FileError> {
    let bytes = std::fs::read(path).map_err(FileError::at(path))?;
    let text = String::from_utf8_lossy(&bytes);
    let file = path.display();
    certificates(&text).map_err(|_| {
        FileError::at(path)(if bytes.first() == Some(&DER_SEQUENCE) {
            format!(
                "the file is binary, and must be PEM; convert it with `openssl x509 -inform der -in {file}`, or a .p12 or .pfx file with \
                 `openssl pkcs12 -nokeys -in {file}`"
            )
        } else if text.contains("CERTIFICATE REQUEST-----") {
            "this is a request for a certificate; name the certificate that the CA has issued for it".to_owned()
        } else if text.contains("BEGIN PKCS7") {
            format!("this is a PKCS #7 bundle; convert it with `openssl pkcs7 -print_certs -in {file}`")
        } else if text.contains("BEGIN TRUSTED CERTIFICATE") {
            format!("the certificate has trust settings; remove them with `openssl x509 -in {file}`")
        } else if text.contains("PRIVATE KEY-----") && !text.contains("BEGIN CERTIFICATE") {
            "this is a private key, not a certificate".to_owned()
        } else {
            format!("the file has no complete certificate in PEM format; see `openssl x509 -text -in {file}`")
        })
    })
}

fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, FileError> {
    let bytes = std::fs::read(path).map_err(FileError::at(path))?;
    let text = String::from_utf8_lossy(&bytes);
    let file = path.display();
    PrivateKeyDer::from_pem_slice(&bytes).map_err(|_| {
        FileError::at(path)(if text.contains("ENCRYPTED") {
            format!("the key has a passphrase; write a copy without it with `openssl pkey -in {file} -out NEW`")
        } else if bytes.first() == Some(&DER_SEQUENCE) {
            format!(
                "the file is binary, and must be PEM; convert it with `openssl pkey -inform der -in {file}`, or a .p12 or .pfx file with \
                 `openssl pkcs12 -nocerts -nodes -in {file}`"
            )
        } else if text.contains("BEGIN CERTIFICATE") && !text.contains("PRIVATE KEY-----") {
            "this is a certificate, not a private key".to_owned()
        } else {
            format!("the file has no complete private key in PEM format; see `openssl pkey -check -noout -in {file}`")
        })
    })
}

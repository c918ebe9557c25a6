//! The certificate authority (CA) of a cluster.
//!
//! A new CA gets a cross certificate from its predecessor. Machines send it after their own certificate, so a
//! client that trusts only the predecessor continues to work, and can fetch the new CA over a verified
//! connection.

use std::net::IpAddr;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, SanType, SerialNumber,
};
use rustls::pki_types::DnsName;

use crate::{
    CertificateError, Fingerprint, MachineRole, Peer, Secret,
    key::{PublicKey, generate_key},
    random_bytes,
};

/// The certificates of one machine, as PEM texts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificates {
    /// Increases whenever the cluster changes the CAs that it trusts. Starts at 1.
    pub generation: u64,
    /// The machine's certificate, followed by the cross certificates from the newest to the oldest.
    pub chain: String,
    /// The trusted CAs, the newest first.
    pub roots: String,
}

/// A CA with its private key.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Creates a CA with a new key.
    ///
    /// # Errors
    /// Fails if the system has no random numbers.
    pub fn generate() -> Result<Self, CertificateError> {
        generate_key().map(Self::new).map_err(CertificateError::of)
    }

    /// Restores a CA from its [key](Authority::key).
    ///
    /// # Errors
    /// Fails if the text is not such a key.
    pub fn from_key(key: &Secret) -> Result<Self, CertificateError> {
        KeyPair::from_pem(key.expose()).map(Self::new).map_err(CertificateError::of)
    }

    fn new(key: KeyPair) -> Self {
        Self { issuer: Issuer::new(ca_parameters(Fingerprint::of(&key)), key) }
    }

    /// The private key in PEM format.
    pub fn key(&self) -> Secret {
        self.issuer.key().serialize_pem().into()
    }

    /// Issues the certificate of a CA in PEM format: the root certificate if `other` is this CA, and
    /// otherwise a cross certificate.
    ///
    /// # Errors
    /// Fails if the system has no random numbers.
    pub fn certify(&self, other: &Self) -> Result<String, CertificateError> {
        let key = other.issuer.key();
        let certificate = ca_parameters(Fingerprint::of(key)).signed_by(key, &self.issuer);
        Ok(certificate.map_err(CertificateError::of)?.pem())
    }

    /// Issues a certificate in PEM format for the key of a peer. `names` are its host names and IP addresses,
    /// for clients such as browsers. Invalid names are left out.
    ///
    /// # Errors
    /// Fails if the peer has no key.
    pub fn issue(
        &self,
        role: MachineRole,
        peer: &Peer,
        names: &[String],
    ) -> Result<String, CertificateError> {
        let key: &PublicKey = peer.key.as_ref().ok_or_else(|| CertificateError::of("the peer has no key"))?;
        let certificate = machine_parameters(role, names).signed_by(key, &self.issuer);
        Ok(certificate.map_err(CertificateError::of)?.pem())
    }

    /// Issues a certificate in PEM format that is valid only for a client, and has the name of no role.
    pub(crate) fn issue_without_role(
        &self,
        key: &KeyPair,
        names: &[String],
    ) -> Result<String, CertificateError> {
        let mut parameters = parameters("Mesarch master for native drivers");
        parameters.is_ca = IsCa::ExplicitNoCa;
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        parameters.subject_alt_names = names.iter().filter_map(|name| host(name)).collect();
        Ok(parameters.signed_by(key, &self.issuer).map_err(CertificateError::of)?.pem())
    }
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Authority({})", Fingerprint::of(self.issuer.key()))
    }
}

/// The key of a native driver, which needs one because it is a server too. It gives no rights, so no CA
/// certifies it.
#[derive(Debug)]
pub struct DriverKey {
    /// The private key in PEM format.
    pub key: Secret,
    /// The self-signed certificate in PEM format.
    pub certificate: String,
}

impl DriverKey {
    /// Creates a key and its certificate.
    ///
    /// # Errors
    /// Fails if the system has no random numbers.
    pub fn generate() -> Result<Self, CertificateError> {
        let key = generate_key().map_err(CertificateError::of)?;
        let mut parameters = parameters("Native driver");
        parameters.is_ca = IsCa::ExplicitNoCa;
        let certificate = parameters.self_signed(&key).map_err(CertificateError::of)?.pem();
        Ok(Self { key: key.serialize_pem().into(), certificate })
    }
}

/// Returns parameters that are valid from 1975 to 4096.
fn parameters(common_name: &str) -> CertificateParams {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, common_name);
    parameters.serial_number = Some(SerialNumber::from_slice(&random_bytes::<16>()));
    parameters.use_authority_key_identifier_extension = true;
    parameters
}

fn ca_parameters(key: Fingerprint) -> CertificateParams {
    // Clients find the issuer of a certificate by name, so each CA needs its own.
    let mut parameters = parameters(&format!("Mesarch CA {:.16}", key.to_string()));
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    parameters
}

pub(crate) fn machine_parameters(role: MachineRole, names: &[String]) -> CertificateParams {
    let mut parameters = parameters(role.dns_name());
    parameters.is_ca = IsCa::ExplicitNoCa;
    parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    parameters.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let own = role.dns_name().try_into().ok().map(SanType::DnsName);
    parameters.subject_alt_names =
        own.into_iter().chain(names.iter().filter_map(|name| host(name))).collect();
    parameters
}

/// Converts a host name or IP address. The names of roles and wildcards are not host names.
fn host(name: &str) -> Option<SanType> {
    if let Ok(address) = name.trim_matches(['[', ']']).parse::<IpAddr>() {
        return Some(SanType::IpAddress(address));
    }
    let name = name.trim_end_matches('.').to_ascii_lowercase();
    let is_valid = DnsName::try_from(name.as_str()).is_ok() && !name.ends_with("mesarch.invalid");
    name.try_into().ok().filter(|_| is_valid).map(SanType::DnsName)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_host_names_and_addresses_are_certified() {
        for name in ["m1.example.org", "10.0.0.1", "[::1]"] {
            assert!(host(name).is_some(), "{name}");
        }
        for name in ["*.example.org", "master.mesarch.invalid", "MASTER.Mesarch.invalid."] {
            assert!(host(name).is_none(), "{name}");
        }
    }
}

//! Checks the signature of a JWT with `ring`. The algorithms are those of RFC 7518 and RFC 8037.

use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind};
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm};

/// Returns true if the owner of the public key has signed `message`. A shared secret is no such key.
pub(crate) fn is_valid(algorithm: Algorithm, key: &DecodingKey, message: &[u8], signature: &[u8]) -> bool {
    match key.kind() {
        DecodingKeyKind::RsaModulusExponent { n, e } => rsa(algorithm)
            .is_some_and(|rsa| RsaPublicKeyComponents { n, e }.verify(rsa, message, signature).is_ok()),
        DecodingKeyKind::SecretOrDer(point) => curve(algorithm, key.family())
            .is_some_and(|curve| UnparsedPublicKey::new(curve, point).verify(message, signature).is_ok()),
    }
}

fn rsa(algorithm: Algorithm) -> Option<&'static signature::RsaParameters> {
    match algorithm {
        Algorithm::RS256 => Some(&signature::RSA_PKCS1_2048_8192_SHA256),
        Algorithm::RS384 => Some(&signature::RSA_PKCS1_2048_8192_SHA384),
        Algorithm::RS512 => Some(&signature::RSA_PKCS1_2048_8192_SHA512),
        Algorithm::PS256 => Some(&signature::RSA_PSS_2048_8192_SHA256),
        Algorithm::PS384 => Some(&signature::RSA_PSS_2048_8192_SHA384),
        Algorithm::PS512 => Some(&signature::RSA_PSS_2048_8192_SHA512),
        _ => None,
    }
}

fn curve(algorithm: Algorithm, family: AlgorithmFamily) -> Option<&'static dyn VerificationAlgorithm> {
    match (algorithm, family) {
        (Algorithm::ES256, AlgorithmFamily::Ec) => Some(&signature::ECDSA_P256_SHA256_FIXED),
        (Algorithm::ES384, AlgorithmFamily::Ec) => Some(&signature::ECDSA_P384_SHA384_FIXED),
        (Algorithm::EdDSA, AlgorithmFamily::Ed) => Some(&signature::ED25519),
        _ => None,
    }
}

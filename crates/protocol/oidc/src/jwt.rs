//! Checks a JWT. `jsonwebtoken` reads its header and the keys. The claims are checked here, because the time
//! is an argument.

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use jsonwebtoken::{
    Algorithm, DecodingKey, Header,
    jwk::{Jwk, KeyAlgorithm, PublicKeyUse},
};
use mesarch_types::{WallMillis, issuer::Issuer};
use serde_json::{Map, Value};

use crate::signature;

/// Maximum size of a JWT, in bytes.
pub(crate) const JWT_BYTES_MAX: usize = 32 << 10;
/// Maximum length of the claim `sub` according to OpenID Connect, in bytes.
const SUBJECT_BYTES_MAX: usize = 255;
/// Tolerated difference between the clocks of a master and a provider, in seconds.
const CLOCK_SKEW_SECONDS: f64 = 60.0;
/// Maximum number of keys of one issuer. Further ones are ignored.
const KEYS_MAX: usize = 32;

/// Reason why a JWT is not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text says it")]
pub enum Refusal {
    #[error("this is not a JWT of at most {JWT_BYTES_MAX} bytes")]
    Malformed,
    #[error("the JWT must be signed with RSA, ES256, ES384 or EdDSA")]
    Algorithm,
    #[error("the claim `iss` of the JWT names no issuer of this cluster; `mesarch issuer list` shows them")]
    Issuer,
    #[error("the claim `aud` of the JWT is not the audience of its issuer; `mesarch issuer list` shows it")]
    Audience,
    #[error("no key of the issuer has signed the JWT; if the key is new, try again in 10 s")]
    Signature,
    #[error("the JWT has expired, or lacks the claim `exp`; get a new one")]
    Expired,
    #[error("the JWT is not valid yet; check the clocks of the masters and of the provider")]
    Early,
    #[error("the claim `sub` of the JWT must have 1 to {SUBJECT_BYTES_MAX} bytes without control characters")]
    Subject,
}

/// The public keys of an issuer.
pub struct Keys(Vec<(Option<String>, DecodingKey)>);

impl Keys {
    /// Reads the members of a JSON Web Key Set. Skips keys for encryption, and those of unknown kinds.
    pub(crate) fn new(members: Vec<Value>) -> Self {
        let keys = members.into_iter().filter_map(|member| {
            let key: Jwk = serde_json::from_value(member).ok()?;
            let is_for_signatures = matches!(key.common.public_key_use, None | Some(PublicKeyUse::Signature));
            if !is_for_signatures || key.common.key_algorithm == Some(KeyAlgorithm::UNKNOWN_ALGORITHM) {
                return None;
            }
            let decoding_key = DecodingKey::from_jwk(&key).ok()?;
            Some((key.common.key_id, decoding_key))
        });
        Self(keys.take(KEYS_MAX).collect())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// A JWT whose claims cannot be trusted yet.
pub struct Jwt<'a> {
    text: &'a str,
    header: Header,
    claims: Map<String, Value>,
}

/// The claims of a valid JWT.
#[derive(Clone, Debug, PartialEq)]
pub struct Claims(pub(crate) Map<String, Value>);

impl<'a> Jwt<'a> {
    /// Parses a JWT.
    ///
    /// # Errors
    /// Fails also if the JWT has no signature, or one with a shared secret.
    pub fn parse(text: &'a str) -> Result<Self, Refusal> {
        if text.len() > JWT_BYTES_MAX {
            return Err(Refusal::Malformed);
        }

        let payload = text.split('.').nth(1);
        let json = payload.and_then(|payload| BASE64_URL_SAFE_NO_PAD.decode(payload).ok());
        let claims = json.and_then(|json| serde_json::from_slice(&json).ok()).ok_or(Refusal::Malformed)?;

        // The library has no algorithm `none`.
        let header = jsonwebtoken::decode_header(text).map_err(|_| Refusal::Algorithm)?;
        if matches!(header.alg, Algorithm::HS256 | Algorithm::HS384 | Algorithm::HS512) {
            return Err(Refusal::Algorithm);
        }

        Ok(Self { text, header, claims })
    }

    /// Checks that the JWT names this issuer and its audience.
    ///
    /// # Errors
    /// [`Refusal::Issuer`] or [`Refusal::Audience`].
    pub fn check_issuer(&self, issuer: &Issuer) -> Result<(), Refusal> {
        if self.text_of("iss") != Some(issuer.url.as_str()) {
            return Err(Refusal::Issuer);
        }
        if !self.claims.get("aud").is_some_and(|audience| has_value(audience, &issuer.audience)) {
            return Err(Refusal::Audience);
        }
        Ok(())
    }

    /// Makes all checks.
    ///
    /// # Errors
    /// The first check that fails.
    pub fn verify(&self, issuer: &Issuer, keys: &Keys, now: WallMillis) -> Result<Claims, Refusal> {
        self.check_issuer(issuer)?;
        self.check_signature(keys)?;

        let now = now.0 as f64 / 1000.0;
        let expires = self.claims.get("exp").and_then(Value::as_f64).ok_or(Refusal::Expired)?;
        if now >= expires + CLOCK_SKEW_SECONDS {
            return Err(Refusal::Expired);
        }
        let not_before = self.claims.get("nbf").map_or(Some(0.0), Value::as_f64).ok_or(Refusal::Early)?;
        if now < not_before - CLOCK_SKEW_SECONDS {
            return Err(Refusal::Early);
        }

        let subject = self.text_of("sub").unwrap_or_default();
        if !(1..=SUBJECT_BYTES_MAX).contains(&subject.len()) || subject.contains(char::is_control) {
            return Err(Refusal::Subject);
        }

        Ok(Claims(self.claims.clone()))
    }

    fn check_signature(&self, keys: &Keys) -> Result<(), Refusal> {
        let (message, signature) = self.text.rsplit_once('.').ok_or(Refusal::Signature)?;
        let signature = BASE64_URL_SAFE_NO_PAD.decode(signature).map_err(|_| Refusal::Signature)?;

        let mut candidates =
            keys.0.iter().filter(|(id, _)| self.header.kid.is_none() || *id == self.header.kid);
        let is_signed = candidates
            .any(|(_, key)| signature::is_valid(self.header.alg, key, message.as_bytes(), &signature));
        if is_signed { Ok(()) } else { Err(Refusal::Signature) }
    }

    pub(crate) fn text_of(&self, claim: &str) -> Option<&str> {
        self.claims.get(claim)?.as_str()
    }
}

impl Claims {
    /// The claim `sub`.
    pub fn subject(&self) -> &str {
        self.0.get("sub").and_then(Value::as_str).unwrap_or_default()
    }

    /// Returns a claim, or for `a.b` the member of one. Many providers let users enter any e-mail address, so
    /// `email` exists only if the provider has verified it.
    pub(crate) fn get(&self, name: &str) -> Option<&Value> {
        if name == "email" && !self.0.get("email_verified").is_some_and(|flag| has_value(flag, "true")) {
            return None;
        }

        if let Some(claim) = self.0.get(name) {
            return Some(claim);
        }

        let mut path = name.split('.');
        let outer = self.0.get(path.next()?)?;
        path.try_fold(outer, |value, member| value.get(member))
    }
}

/// Returns true if a claim is `expected`, or is a list that contains it.
pub(crate) fn has_value(claim: &Value, expected: &str) -> bool {
    match claim {
        Value::String(text) => text == expected,
        Value::Bool(flag) => expected.parse() == Ok(*flag),
        Value::Number(number) => number.to_string() == expected,
        Value::Array(items) => items.iter().any(|item| has_value(item, expected)),
        Value::Null | Value::Object(_) => false,
    }
}

#[cfg(test)]
pub(crate) mod tests;

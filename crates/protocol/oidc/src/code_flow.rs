//! The authorization code flow with PKCE.
//!
//! The browser keeps the whole flow in a sealed cookie. Any master can therefore complete it, and a flow that
//! a stranger begins takes no memory.

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use mesarch_security::{SealingKey, Secret, is_equal, random_bytes, sha256};
use mesarch_types::{Millis, WallMillis};
use serde::{Deserialize, Serialize};

use crate::Jwt;

const PURPOSE: &str = "sign-in";

/// Reason why the provider's answer does not belong to the flow of this browser.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text says it")]
pub enum CallbackError {
    #[error("this browser has begun no sign-in at this address in the last 10 minutes; begin again")]
    NoFlow,
    #[error("the answer of the provider belongs to another sign-in (wrong state); begin again")]
    State,
    #[error("the JWT of the provider belongs to another sign-in (wrong nonce); begin again")]
    Nonce,
}

/// The sign-in of one browser.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CodeFlow {
    issuer_name: String,
    /// The path and query that the browser opens afterwards.
    pub next: String,
    pub(crate) redirect_uri: String,
    pub(crate) state: String,
    pub(crate) nonce: String,
    pub(crate) verifier: Secret,
    expires_ms: u64,
}

pub(crate) fn random_text() -> String {
    BASE64_URL_SAFE_NO_PAD.encode(random_bytes::<32>())
}

/// Returns the challenge of PKCE with the method `S256`.
pub(crate) fn challenge(verifier: &Secret) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(sha256(verifier.expose().as_bytes()))
}

impl CodeFlow {
    /// Time in which the user must sign in at the provider.
    pub const LIFETIME: Millis = Millis::from_secs(600);

    /// Begins a flow. Each issuer needs its own `redirect_uri`, so that it never receives the code of another
    /// one.
    pub fn begin(issuer_name: &str, redirect_uri: String, next: &str, now: WallMillis) -> Self {
        Self {
            issuer_name: issuer_name.to_owned(),
            next: next.to_owned(),
            redirect_uri,
            state: random_text(),
            nonce: random_text(),
            verifier: random_text().into(),
            expires_ms: now.0 + Self::LIFETIME.0,
        }
    }

    /// Returns the value of the cookie.
    pub fn seal(&self, key: &SealingKey) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(key.seal(PURPOSE, &serde_json::to_vec(self).unwrap_or_default()))
    }

    /// Reads the cookie of a browser that has returned from this issuer with `state`.
    ///
    /// # Errors
    /// Fails unless that browser has begun this flow.
    pub fn resume(
        cookie: &str,
        key: &SealingKey,
        issuer_name: &str,
        state: &str,
        now: WallMillis,
    ) -> Result<Self, CallbackError> {
        let json = BASE64_URL_SAFE_NO_PAD.decode(cookie).ok().and_then(|sealed| key.open(PURPOSE, &sealed));
        let flow = json.and_then(|json| serde_json::from_slice::<Self>(&json).ok());
        let flow = flow.filter(|flow| now.0 < flow.expires_ms).ok_or(CallbackError::NoFlow)?;
        if flow.issuer_name != issuer_name || !is_equal(flow.state.as_bytes(), state.as_bytes()) {
            return Err(CallbackError::State);
        }
        Ok(flow)
    }

    /// Checks that the provider has issued the JWT for this flow. The exchange makes all other checks.
    ///
    /// # Errors
    /// [`CallbackError::Nonce`].
    pub fn check_nonce(&self, jwt: &Jwt<'_>) -> Result<(), CallbackError> {
        if jwt.text_of("nonce") == Some(self.nonce.as_str()) { Ok(()) } else { Err(CallbackError::Nonce) }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::jwt::tests::{claims_with, signed};

    fn flow() -> CodeFlow {
        CodeFlow::begin("corp", "https://m1/back".into(), "/ui/tasks", WallMillis(0))
    }

    fn resume(flow: &CodeFlow, issuer_name: &str, state: &str, now: u64) -> Result<CodeFlow, CallbackError> {
        let key = SealingKey::generate();
        CodeFlow::resume(&flow.seal(&key), &key, issuer_name, state, WallMillis(now))
    }

    #[test]
    fn a_flow_resumes_with_its_key_until_it_expires() {
        let flow = flow();
        assert_eq!(resume(&flow, "corp", &flow.state, 599_999), Ok(flow.clone()));
        assert_eq!(resume(&flow, "corp", &flow.state, 600_000), Err(CallbackError::NoFlow));
        let cookie = flow.seal(&SealingKey::generate());
        let resumed = CodeFlow::resume(&cookie, &SealingKey::generate(), "corp", &flow.state, WallMillis(0));
        assert_eq!(resumed, Err(CallbackError::NoFlow));
    }

    #[test]
    fn a_wrong_state_is_refused() {
        assert_eq!(resume(&flow(), "corp", &flow().state, 0), Err(CallbackError::State));
        assert_eq!(resume(&flow(), "corp", "", 0), Err(CallbackError::State));
    }

    #[test]
    fn the_answer_of_another_issuer_is_refused() {
        let flow = flow();
        assert_eq!(resume(&flow, "other", &flow.state, 0), Err(CallbackError::State));
    }

    #[test]
    fn a_wrong_nonce_is_refused() {
        let own = flow();
        let check = |nonce| own.check_nonce(&Jwt::parse(&signed(1, &claims_with("nonce", nonce))).unwrap());
        assert_eq!(check(json!(own.nonce)), Ok(()));
        assert_eq!(check(json!(flow().nonce)), Err(CallbackError::Nonce));
        assert_eq!(check(Value::Null), Err(CallbackError::Nonce));
    }
}

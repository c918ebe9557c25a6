//! The session of a browser.
//!
//! The cookie contains the user's sealed credential. Every master can therefore check it without stored
//! sessions, it ends together with the credential, and the cluster key alone cannot create one.

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use http::HeaderValue;

use crate::SealingKey;

const PURPOSE: &str = "session";

/// The content of a session cookie.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session {
    /// The header `Authorization` for which the cookie stands.
    pub credential: HeaderValue,
    /// Time from which the session is refused, in milliseconds since 1970.
    pub expires_ms: u64,
    /// Number of times that the user had signed out before.
    pub sign_outs: u64,
}

impl Session {
    /// Returns the value of the cookie.
    pub fn seal(&self, key: &SealingKey) -> String {
        let content =
            [&self.expires_ms.to_be_bytes(), &self.sign_outs.to_be_bytes(), self.credential.as_bytes()];
        BASE64_URL_SAFE_NO_PAD.encode(key.seal(PURPOSE, &content.concat()))
    }

    /// Reads the value of a cookie. Returns `None` if this key has not sealed it, or if it has expired.
    pub fn open(cookie: &str, key: &SealingKey, now_ms: u64) -> Option<Self> {
        let content = key.open(PURPOSE, &BASE64_URL_SAFE_NO_PAD.decode(cookie).ok()?)?;
        let (expires_ms, rest) = content.split_first_chunk()?;
        let (sign_outs, credential) = rest.split_first_chunk()?;
        let mut credential = HeaderValue::from_bytes(credential).ok()?;
        credential.set_sensitive(true);
        let expires_ms = u64::from_be_bytes(*expires_ms);
        let sign_outs = u64::from_be_bytes(*sign_outs);
        (now_ms < expires_ms).then_some(Self { credential, expires_ms, sign_outs })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_opens_with_its_key_until_it_expires() {
        let session =
            Session { credential: HeaderValue::from_static("Bearer x"), expires_ms: 1000, sign_outs: 3 };
        let key = SealingKey::generate();
        let cookie = session.seal(&key);
        assert_eq!(Session::open(&cookie, &key, 999), Some(session));
        assert_eq!(Session::open(&cookie, &key, 1000), None);
        assert_eq!(Session::open(&cookie, &SealingKey::generate(), 999), None);
    }
}

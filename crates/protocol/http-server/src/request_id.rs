//! Request ids. Uses the client's id if it is safe to log, otherwise generates a new one.

use std::fmt;

use http::{HeaderMap, HeaderName, HeaderValue};
use uuid::Uuid;

/// Header with the request id, in requests and responses.
pub const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
/// Maximum length of a client's request id, in bytes. Longer ids are replaced.
pub const REQUEST_ID_BYTES_MAX: usize = 128;

/// Id of a request. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestId(HeaderValue);

impl RequestId {
    /// Returns the client's id if it is valid: 1 to [`REQUEST_ID_BYTES_MAX`] letters, digits and `-_.:/+=@`.
    /// Otherwise returns a new id.
    pub fn of(headers: &HeaderMap) -> Self {
        match headers.get(&REQUEST_ID).filter(|given| is_safe_to_log(given.as_bytes())) {
            Some(given) => Self(given.clone()),
            None => Self(HeaderValue::try_from(Uuid::new_v4().to_string()).expect("a uuid is plain ASCII")),
        }
    }

    /// Returns the header value for the response.
    pub fn into_header(self) -> HeaderValue {
        self.0
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.to_str().unwrap_or_default())
    }
}

fn is_safe_to_log(id: &[u8]) -> bool {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_.:/+=@".contains(byte);
    (1..=REQUEST_ID_BYTES_MAX).contains(&id.len()) && id.iter().all(is_plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_request_ids_that_are_safe_to_log_are_kept() {
        let longest = "x".repeat(REQUEST_ID_BYTES_MAX);
        let table = [
            ("a", true),
            ("0af7651916cd43dd8448eb211c80319c/7:1+a=@_.", true),
            (longest.as_str(), true),
            ("", false),
            ("a b", false),
            ("a\tb", false),
            ("a\"b", false),
            ("\u{e4}", false),
        ];
        for (given, expect) in table {
            let mut headers = HeaderMap::new();
            headers.insert(REQUEST_ID, HeaderValue::from_bytes(given.as_bytes()).unwrap());
            assert_eq!(RequestId::of(&headers).to_string() == given, expect, "{given:?}");
        }
        let mut headers = HeaderMap::new();
        headers.insert(REQUEST_ID, HeaderValue::try_from(longest + "x").unwrap());
        assert!(RequestId::of(&headers).to_string().len() < REQUEST_ID_BYTES_MAX);
    }

    #[test]
    fn generated_request_ids_differ() {
        let none = HeaderMap::new();
        assert_ne!(RequestId::of(&none), RequestId::of(&none));
    }
}

//! Bearer tokens that authenticate executors to their agent.
//!
//! A token contains the container id of one run and its HMAC. The key is the agent's nonce, which is in the checkpoint. Tokens
//! therefore need no storage, stay valid when the agent restarts, and are useless after their run has ended.

use std::sync::Once;

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use hmac::{Hmac, Mac};
use mesarch_types::ContainerId;
use sha2::Sha256;

use crate::options::ExecutorAuth;

/// Reason why the sender of a call is not authenticated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TokenError {
    #[error(
        "the call has no token: send the header `Authorization: Bearer $MESOS_EXECUTOR_AUTHENTICATION_TOKEN`, or start the \
         agent with --executor-auth=optional"
    )]
    Missing,
    #[error("the header Authorization does not contain a token of this agent")]
    Invalid,
}

/// Issues and verifies tokens.
#[derive(Clone, Debug)]
pub(crate) struct ExecutorTokens {
    /// Its `Debug` output does not contain the key.
    mac: Hmac<Sha256>,
    mode: ExecutorAuth,
}

impl ExecutorTokens {
    pub(crate) fn new(key: [u8; 16], mode: ExecutorAuth) -> Self {
        Self { mac: Hmac::new_from_slice(&key).expect("HMAC takes keys of every length"), mode }
    }

    /// Returns the token for the executor in this container.
    pub(crate) fn issue(&self, container: &ContainerId) -> String {
        let tag = self.mac.clone().chain_update(container.as_str()).finalize().into_bytes();
        format!("{container}.{}", URL_SAFE_NO_PAD.encode(tag))
    }

    /// Returns the container of the executor that has sent this value of the header `Authorization`. Returns `None` if there is
    /// no header, and tokens are optional.
    pub(crate) fn authenticate(
        &self,
        authorization: Option<&[u8]>,
    ) -> Result<Option<ContainerId>, TokenError> {
        static WARNING: Once = Once::new();
        match (authorization, self.mode) {
            (Some(authorization), _) => self.verify(authorization).map(Some).ok_or(TokenError::Invalid),
            (None, ExecutorAuth::Optional) => Ok(None),
            (None, ExecutorAuth::Required) => {
                WARNING.call_once(|| {
                    tracing::warn!(
                        "rejected a call of an executor, and will not log further ones: {}",
                        TokenError::Missing
                    );
                });
                Err(TokenError::Missing)
            }
        }
    }

    fn verify(&self, authorization: &[u8]) -> Option<ContainerId> {
        let (scheme, token) = str::from_utf8(authorization).ok()?.split_once(' ')?;
        let (container, tag) = token.trim().rsplit_once('.')?;
        let tag = URL_SAFE_NO_PAD.decode(tag).ok()?;
        self.mac.clone().chain_update(container).verify_slice(&tag).ok()?;
        scheme.eq_ignore_ascii_case("bearer").then(|| container.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_valid_only_for_its_container_and_agent() {
        for mode in [ExecutorAuth::Required, ExecutorAuth::Optional] {
            let tokens = ExecutorTokens::new([1; 16], mode);
            let authenticate = |header: &str| tokens.authenticate(Some(header.as_bytes()));
            let token = tokens.issue(&"c1".into());
            assert_eq!(authenticate(&format!("Bearer {token}")), Ok(Some("c1".into())));
            for wrong in [
                format!("Bearer {}", token.replacen("c1", "c2", 1)),
                format!("Bearer {}", ExecutorTokens::new([2; 16], mode).issue(&"c1".into())),
                format!("Bearer {}", &token[..token.len() - 3]),
                format!("Basic {token}"),
                "Bearer c1.".to_owned(),
                String::new(),
            ] {
                assert_eq!(authenticate(&wrong), Err(TokenError::Invalid), "{wrong}");
            }
        }
    }
}

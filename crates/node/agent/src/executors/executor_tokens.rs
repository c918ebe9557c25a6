//! Bearer tokens that authenticate executors to their agent.
//!
//! A token contains the container id of one run and its HMAC. Tokens therefore need no storage, stay valid
//! when the agent restarts, and are useless after their run has ended. Without security, the key is the
//! agent's nonce. Backups of the masters contain the nonce, so an agent with security has a key that only it
//! knows.
//!
//! Mesos' old executor driver sends no token, but posts its messages to the process id in `MESOS_SLAVE_PID`.
//! That id therefore contains a second secret. It is not the token, which also starts containers, because
//! drivers may write the id to their output.

use std::{
    collections::BTreeSet,
    fs, io,
    path::Path,
    sync::{Arc, Once},
};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use mesarch_containers::files::{SECURITY_FOLDER, runs_meta};
use mesarch_security::{FileError, is_equal, mac, random_bytes, write_private};
use mesarch_types::ContainerId;

use crate::options::ExecutorAuth;

/// File with the agent's own key, followed by the containers that are older than the key. Each is one line.
const KEY_FILE: &str = "executors.key";
/// Start of a [process id](ExecutorTokens::process_id).
pub(crate) const PROCESS_ID_PREFIX: &str = "slave-";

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
#[derive(Clone)]
pub(crate) struct ExecutorTokens {
    nonce: [u8; 16],
    own: Option<Arc<OwnKey>>,
    mode: ExecutorAuth,
}

struct OwnKey {
    key: String,
    /// Containers whose executors got their tokens while the agent ran without security.
    older: BTreeSet<String>,
}

impl ExecutorTokens {
    pub(crate) fn new(nonce: [u8; 16], mode: ExecutorAuth) -> Self {
        Self { nonce, own: None, mode }
    }

    /// Uses the agent's own key if the agent has ever run with security. Creates the key at the first such
    /// start.
    pub(crate) fn with_own_key(self, work_dir: &Path) -> Result<Self, FileError> {
        let path = work_dir.join(SECURITY_FOLDER).join(KEY_FILE);
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(FileError::at(&path)(error)),
            Err(_) if !work_dir.join(SECURITY_FOLDER).exists() => return Ok(self),
            Err(_) => {
                let runs = fs::read_dir(runs_meta(work_dir)).into_iter().flatten().flatten();
                let older: String = runs.map(|run| format!("\n{}", run.file_name().display())).collect();
                let text = URL_SAFE_NO_PAD.encode(random_bytes::<32>()) + &older;
                write_private(&path, &text)?;
                text
            }
        };

        let mut lines = text.lines().map(str::to_owned);
        let key = lines
            .next()
            .filter(|key| !key.is_empty())
            .ok_or_else(|| FileError::at(&path)("the file has no key"))?;
        Ok(Self { own: Some(Arc::new(OwnKey { key, older: lines.collect() })), ..self })
    }

    /// Returns true if the agent has ever run with security.
    pub(crate) fn has_own_key(&self) -> bool {
        self.own.is_some()
    }

    fn tag(&self, container: &str) -> [u8; 32] {
        let own = self.own.as_ref().filter(|own| !own.older.contains(container));
        mac(own.map_or(&self.nonce, |own| own.key.as_bytes()), &[container.as_bytes()])
    }

    /// Returns the token for the executor in this container.
    pub(crate) fn issue(&self, container: &ContainerId) -> String {
        format!("{container}.{}", URL_SAFE_NO_PAD.encode(self.tag(container.as_str())))
    }

    /// Returns the secret libprocess id under which the executor in this container knows the agent.
    pub(crate) fn process_id(&self, container: &ContainerId) -> String {
        let tag = mac(&self.tag(container.as_str()), &[b"process id"]);
        format!("{PROCESS_ID_PREFIX}{container}.{}", URL_SAFE_NO_PAD.encode(tag))
    }

    /// Returns the container that has this [process id](Self::process_id).
    pub(crate) fn verify_process_id(&self, id: &str) -> Option<ContainerId> {
        let (container, _) = id.strip_prefix(PROCESS_ID_PREFIX)?.rsplit_once('.')?;
        let container = container.into();
        if !is_equal(id.as_bytes(), self.process_id(&container).as_bytes()) {
            return None;
        }
        Some(container)
    }

    /// Returns the container of the executor that has sent this value of the header `Authorization`. Returns
    /// `None` if there is no header, and tokens are optional.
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

    /// Returns true if [`Self::authenticate`] would succeed.
    pub(crate) fn admits(&self, authorization: Option<&[u8]>) -> bool {
        authorization.map_or(self.mode == ExecutorAuth::Optional, |header| self.verify(header).is_some())
    }

    /// Returns the container whose token is in this value of the header `Authorization`.
    pub(crate) fn verify(&self, authorization: &[u8]) -> Option<ContainerId> {
        let (scheme, token) = str::from_utf8(authorization).ok()?.split_once(' ')?;
        let (container, tag) = token.trim().rsplit_once('.')?;
        let tag = URL_SAFE_NO_PAD.decode(tag).ok()?;
        let is_valid = is_equal(&tag, &self.tag(container));
        if is_valid && scheme.eq_ignore_ascii_case("bearer") { Some(container.into()) } else { None }
    }
}

impl std::fmt::Debug for ExecutorTokens {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ExecutorTokens({:?})", self.mode)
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
                assert!(!tokens.admits(Some(wrong.as_bytes())), "{wrong}");
            }
            assert!(tokens.admits(Some(format!("Bearer {token}").as_bytes())));
        }
    }

    #[test]
    fn a_process_id_is_valid_only_for_its_container_and_agent_and_is_no_token() {
        let [tokens, other] = [1, 2].map(|nonce| ExecutorTokens::new([nonce; 16], ExecutorAuth::Optional));
        let container = ContainerId::from("c1");
        let id = tokens.process_id(&container);
        let token = tokens.issue(&container);
        for wrong in [id.replacen("c1", "c2", 1), other.process_id(&container), format!("slave-{token}")] {
            assert_eq!(tokens.verify_process_id(&wrong), None, "{wrong}");
        }
        assert_eq!(tokens.verify_process_id(&id), Some(container));
        assert_eq!(tokens.verify(id.replacen(PROCESS_ID_PREFIX, "Bearer ", 1).as_bytes()), None);
    }

    #[test]
    fn a_call_without_a_token_is_refused_unless_tokens_are_optional() {
        let [required, optional] =
            [ExecutorAuth::Required, ExecutorAuth::Optional].map(|mode| ExecutorTokens::new([1; 16], mode));
        assert_eq!((required.authenticate(None), required.admits(None)), (Err(TokenError::Missing), false));
        assert_eq!((optional.authenticate(None), optional.admits(None)), (Ok(None), true));
    }

    #[test]
    fn with_security_the_nonce_makes_tokens_only_for_older_runs() {
        let dir = tempfile::tempdir().unwrap();
        let of_nonce = ExecutorTokens::new([1; 16], ExecutorAuth::Required);
        let open = || of_nonce.clone().with_own_key(dir.path()).unwrap();
        assert!(!open().has_own_key());
        fs::create_dir_all(runs_meta(dir.path()).join("old")).unwrap();
        fs::create_dir(dir.path().join(SECURITY_FOLDER)).unwrap();
        let first = open();
        fs::create_dir_all(runs_meta(dir.path()).join("new")).unwrap();
        let accepts = |issuer: &ExecutorTokens, container: &str| {
            open().verify(format!("Bearer {}", issuer.issue(&container.into())).as_bytes()).is_some()
        };
        assert!(accepts(&of_nonce, "old") && accepts(&first, "new") && !accepts(&of_nonce, "new"));
    }
}

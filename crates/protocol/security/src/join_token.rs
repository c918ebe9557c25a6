//! Tokens with which machines join a cluster.

use std::{fmt, str::FromStr};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use serde::{Deserialize, Serialize};

use crate::{Fingerprint, MachineRole, Secret, random_bytes};

/// Everything that a new machine needs to join: `role.ca.id.secret@master,master`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct JoinToken {
    /// The role of the new machine.
    pub role: MachineRole,
    /// The cluster's CA. The machine sends the secret only to a master with a certificate of this CA.
    pub ca: Fingerprint,
    /// Public name of the token: 12 hexadecimal digits.
    pub id: String,
    /// The masters store only its hash.
    pub secret: Secret,
    /// Client addresses of the masters, as `host:port`.
    pub masters: Vec<String>,
}

/// A text is not a join token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a complete join token; `mesarch join-token create` prints one")]
pub struct InvalidJoinToken;

impl JoinToken {
    /// Creates a token with a random id and secret.
    pub fn generate(role: MachineRole, ca: Fingerprint, masters: Vec<String>) -> Self {
        let id = random_bytes::<6>().iter().map(|byte| format!("{byte:02x}")).collect();
        Self { role, ca, id, secret: BASE64_URL_SAFE_NO_PAD.encode(random_bytes::<24>()).into(), masters }
    }
}

/// Writes the token with its secret.
impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ca = BASE64_URL_SAFE_NO_PAD.encode(self.ca.0);
        write!(f, "{}.{ca}.{}.{}@{}", self.role, self.id, self.secret.expose(), self.masters.join(","))
    }
}

impl FromStr for JoinToken {
    type Err = InvalidJoinToken;

    fn from_str(text: &str) -> Result<Self, InvalidJoinToken> {
        let parse = || {
            let (token, masters) = text.trim().split_once('@')?;
            let [role, ca, id, secret] = *token.split('.').collect::<Vec<_>>() else { return None };
            let ca = Fingerprint(BASE64_URL_SAFE_NO_PAD.decode(ca).ok()?.try_into().ok()?);
            let has_port =
                |master: &str| master.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
            let masters = masters.split(',').map(|master| has_port(master).then(|| master.to_owned()));
            let masters = masters.collect::<Option<_>>()?;
            Some(Self { role: role.parse().ok()?, ca, id: id.to_owned(), secret: secret.into(), masters })
        };
        parse().ok_or(InvalidJoinToken)
    }
}

impl TryFrom<String> for JoinToken {
    type Error = InvalidJoinToken;

    fn try_from(text: String) -> Result<Self, InvalidJoinToken> {
        text.parse()
    }
}

impl From<JoinToken> for String {
    fn from(token: JoinToken) -> Self {
        token.to_string()
    }
}

//! The credentials of users in the header `Authorization`.

use base64::{
    Engine,
    prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD},
};
use http::HeaderValue;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};

use crate::{Fingerprint, Secret, random_bytes, secret::mac, sha256};

/// Start of every token of a user. Scanners for leaked secrets can search for it.
const TOKEN_PREFIX: &str = "mesarch.";
const TOKEN_RANDOM_BYTES: usize = 32;
/// Scheme of [`Authorization::Proof`].
const PROOF_SCHEME: &str = "Mesarch-Proof";

/// A secret that the masters have generated for a user: `mesarch.<user in Base64>.<256 random bits>`.
///
/// A token cannot be guessed, so a fast hash protects the stored copy. It works as a Bearer token and as the
/// password of HTTP Basic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UserToken {
    user: String,
    text: Secret,
}

impl UserToken {
    /// Creates a random token.
    pub fn generate(user: &str) -> Self {
        let name = BASE64_URL_SAFE_NO_PAD.encode(user);
        let random = BASE64_URL_SAFE_NO_PAD.encode(random_bytes::<TOKEN_RANDOM_BYTES>());
        Self { user: user.to_owned(), text: format!("{TOKEN_PREFIX}{name}.{random}").into() }
    }

    /// Returns `None` if the text does not have the form of a token.
    pub fn parse(text: &str) -> Option<Self> {
        let (user, _) = user_and_rest(text.strip_prefix(TOKEN_PREFIX)?)?;
        Some(Self { user, text: text.into() })
    }

    /// Returns true if a generated token is one of the words in `data`.
    pub fn occurs_in(data: &[u8]) -> bool {
        let is_separator = |letter: char| !letter.is_ascii_alphanumeric() && !"-_.".contains(letter);
        let text = String::from_utf8_lossy(data);
        let mut parts =
            text.split(is_separator).filter_map(|word| user_and_rest(word.strip_prefix(TOKEN_PREFIX)?));
        parts.any(|(_, random)| random.len() == TOKEN_RANDOM_BYTES)
    }

    /// Parses a token from a file or the clipboard, which may have white space around it.
    fn parse_copied(text: &str) -> Option<Self> {
        Self::parse(text.trim())
    }

    /// Name of the user.
    pub fn user(&self) -> &str {
        &self.user
    }

    /// The whole token.
    pub fn text(&self) -> &Secret {
        &self.text
    }

    /// The hash that the masters store.
    pub fn hash(&self) -> [u8; 32] {
        sha256(self.text.expose().as_bytes())
    }

    /// The public key with which the masters verify an [`Authorization::Proof`]. It cannot create one.
    pub fn proof_key(&self) -> Vec<u8> {
        self.signing_key().public_key().as_ref().to_vec()
    }

    fn signing_key(&self) -> Ed25519KeyPair {
        let seed = mac(self.text.expose().as_bytes(), &[b"agent proof"]);
        Ed25519KeyPair::from_seed_unchecked(&seed).expect("any 32 bytes are a seed")
    }
}

fn user_and_rest(text: &str) -> Option<(String, Vec<u8>)> {
    let (user, rest) = text.split_once('.')?;
    let user = String::from_utf8(BASE64_URL_SAFE_NO_PAD.decode(user).ok()?).ok()?;
    Some((user, BASE64_URL_SAFE_NO_PAD.decode(rest).ok()?))
}

/// The credential of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Credential {
    /// A token from `mesarch user add`.
    Token(UserToken),
    /// A password that was imported from Mesos.
    Password {
        /// Name of the user.
        user: String,
        /// The password.
        password: Secret,
    },
}

impl Credential {
    /// Creates the credential for a secret. Ignores white space around a token. Returns `None` for a password
    /// without a user.
    pub fn new(user: Option<&str>, secret: &str) -> Option<Self> {
        let password = || Some(Self::Password { user: user?.to_owned(), password: secret.into() });
        UserToken::parse_copied(secret).map(Self::Token).or_else(password)
    }

    /// Name of the user.
    pub fn user(&self) -> &str {
        match self {
            Self::Token(token) => &token.user,
            Self::Password { user, .. } => user,
        }
    }

    /// The header for a master, or for the agent with this key. An agent never receives a token, because any
    /// task that runs as root could read it there. It receives a proof that no other machine accepts.
    pub fn header(&self, agent: Option<Fingerprint>) -> HeaderValue {
        let text = match (self, agent) {
            (Self::Token(token), None) => format!("Bearer {}", token.text.expose()),
            (Self::Token(token), Some(agent)) => {
                let user = BASE64_URL_SAFE_NO_PAD.encode(&token.user);
                let proof = token.signing_key().sign(&agent.0);
                format!("{PROOF_SCHEME} {user}.{}", BASE64_URL_SAFE_NO_PAD.encode(proof))
            }
            (Self::Password { user, password }, _) => {
                format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{}", password.expose())))
            }
        };
        let mut header = HeaderValue::try_from(text).expect("Base64 is plain ASCII");
        header.set_sensitive(true);
        header
    }
}

/// Limits the request of a master to the sandboxes of this Unix user. A master sends it to an agent in the
/// header `Authorization`, so an agent that does not know the limit rejects the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SandboxUser(pub String);

impl SandboxUser {
    const PREFIX: &str = "Mesarch-Sandbox-User ";

    /// The value of the header.
    pub fn header(&self) -> HeaderValue {
        let text = format!("{}{}", Self::PREFIX, BASE64_URL_SAFE_NO_PAD.encode(&self.0));
        HeaderValue::try_from(text).expect("Base64 is plain ASCII")
    }

    /// Returns `None` if the header has another scheme or is malformed.
    pub fn parse(header: &[u8]) -> Option<Self> {
        let user = BASE64_URL_SAFE_NO_PAD.decode(header.strip_prefix(Self::PREFIX.as_bytes())?).ok()?;
        String::from_utf8(user).ok().map(Self)
    }
}

/// The header `Authorization`, as a server reads it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Authorization {
    /// A token or password, sent with the scheme Basic or Bearer.
    Secret {
        /// Name of the user.
        user: String,
        /// The token or password.
        secret: Secret,
    },
    /// Proves to one agent that the client has the user's token.
    Proof {
        /// Name of the user.
        user: String,
        /// Signature of the agent's fingerprint; see [`UserToken::proof_key`].
        signature: Vec<u8>,
    },
}

impl Authorization {
    /// Returns `None` if the header is malformed or has an unknown scheme.
    pub fn parse(header: &[u8]) -> Option<Self> {
        let (scheme, content) = std::str::from_utf8(header).ok()?.split_once(' ')?;
        let content = content.trim_matches(' ');
        if scheme.eq_ignore_ascii_case("Bearer") {
            return UserToken::parse(content)
                .map(|token| Self::Secret { user: token.user, secret: token.text });
        }
        if scheme.eq_ignore_ascii_case("Basic") {
            let text = String::from_utf8(BASE64_STANDARD.decode(content).ok()?).ok()?;
            let (user, secret) = text.split_once(':')?;
            let secret = UserToken::parse_copied(secret).map_or_else(|| secret.into(), |token| token.text);
            return Some(Self::Secret { user: user.to_owned(), secret });
        }
        let (user, signature) =
            user_and_rest(content).filter(|_| scheme.eq_ignore_ascii_case(PROOF_SCHEME))?;
        Some(Self::Proof { user, signature })
    }

    /// The user that the client claims to be.
    pub fn user(&self) -> &str {
        match self {
            Self::Secret { user, .. } | Self::Proof { user, .. } => user,
        }
    }

    /// Returns true if the client has the token with this [hash](UserToken::hash) and
    /// [proof key](UserToken::proof_key). `agent` is the agent that has received the header. A proof is valid
    /// only there, and never at a master.
    pub fn proves_token(&self, hash: &[u8; 32], proof_key: &[u8], agent: Option<Fingerprint>) -> bool {
        match (self, agent) {
            (Self::Secret { secret, .. }, _) => secret.has_hash(hash),
            (Self::Proof { signature, .. }, Some(agent)) => {
                UnparsedPublicKey::new(&ED25519, proof_key).verify(&agent.0, signature).is_ok()
            }
            (Self::Proof { .. }, None) => false,
        }
    }
}

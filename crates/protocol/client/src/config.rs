//! The user's configuration of a client: masters, CA and credential.
//!
//! | key in the file | variable | meaning |
//! |---|---|---|
//! | `master` | `MESARCH_MASTER` | addresses of the masters, separated by commas |
//! | `ca` | `MESARCH_CA_FILE` | the cluster's CA: a file, or in `ca` also a PEM text. Turns TLS on |
//! | `token` | `MESARCH_TOKEN` | a token from `mesarch user add`, an imported password, or `file:///PATH` with one |
//! | `user` | `MESARCH_USER` | the user of a password; a token contains its user |
//! | `master_keys` | `MESARCH_MASTER_KEYS` | the folder `security` of a master, instead of all of the above |
//! | `contexts.NAME` | | the path of another file with the keys above, for one of several clusters |
//! | `context` | `MESARCH_CONTEXT` | the name of the context to use instead of the keys of this file |

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use mesarch_security::{Credential, Secret, Trust, flag_value};
use serde::Deserialize;

use crate::{Access, error::ResolveError};

/// Environment variable with the path of the configuration file.
pub const CONFIG_VARIABLE: &str = "MESARCH_CONFIG";
/// Environment variable with the name of a context.
pub const CONTEXT_VARIABLE: &str = "MESARCH_CONTEXT";

/// The content of a configuration file.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Same as `--master`.
    pub master: Option<String>,
    /// A PEM text, or the path of a file with one.
    pub ca: Option<String>,
    /// The user of a password.
    pub user: Option<String>,
    /// A token or password.
    pub token: Option<Secret>,
    /// See [`Access::of_master`].
    pub master_keys: Option<PathBuf>,
    /// Name of the context that is used unless the user names another one.
    pub context: Option<String>,
    /// The configuration files of several clusters, by name.
    #[serde(default)]
    pub contexts: BTreeMap<String, PathBuf>,
    /// The file. Relative paths start in its directory.
    #[serde(skip)]
    pub path: PathBuf,
}

pub(crate) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

impl Config {
    /// Returns the settings of the user's current context, or those of [`Config::main_file`] if there is no
    /// such context.
    ///
    /// # Errors
    /// Fails if a file cannot be read or is invalid.
    pub fn of_user() -> Result<Self, ResolveError> {
        let main = Self::main_file()?;
        main.current_context().map_or(Ok(main.clone()), |name| main.of_context(&name))
    }

    /// Reads the file in [`CONFIG_VARIABLE`], or else `mesarch/config.toml` in `$XDG_CONFIG_HOME` or
    /// `~/.config`. The latter may be missing.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is invalid.
    pub fn main_file() -> Result<Self, ResolveError> {
        if let Some(path) = variable(CONFIG_VARIABLE) {
            return Self::read(Path::new(&path));
        }
        let dir = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")? + "/.config"));
        let path = dir.map(|dir| Path::new(&dir).join("mesarch/config.toml")).unwrap_or_default();
        if path.exists() { Self::read(&path) } else { Ok(Self { path, ..Self::default() }) }
    }

    /// Reads a file.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is invalid.
    pub fn read(path: &Path) -> Result<Self, ResolveError> {
        let wrong = |reason: String| ResolveError::Config { path: path.to_owned(), reason };
        let text = std::fs::read_to_string(path).map_err(|error| wrong(error.to_string()))?;
        let config: Self = toml::from_str(&text).map_err(|error| wrong(error.message().to_owned()))?;
        Ok(Self { path: path.to_owned(), ..config })
    }

    /// Returns the name of the context to use: that of [`CONTEXT_VARIABLE`], or else that of the file.
    pub fn current_context(&self) -> Option<String> {
        variable(CONTEXT_VARIABLE).or_else(|| self.context.clone())
    }

    /// Returns the settings of a context. They inherit nothing, so a token never reaches another cluster.
    ///
    /// # Errors
    /// Fails if there is no such context, or if it has no masters.
    pub fn of_context(&self, name: &str) -> Result<Self, ResolveError> {
        let path = self.contexts.get(name).ok_or_else(|| ResolveError::UnknownContext {
            name: name.to_owned(),
            known: self.contexts.keys().cloned().collect(),
        })?;
        let context = Self::read(&self.beside(path))?;
        if context.master.is_none() {
            let reason = format!("the context {name:?} needs the key `master`");
            return Err(ResolveError::Config { path: context.path, reason });
        }
        Ok(context)
    }

    /// Lets the environment variables override the CA and the credential.
    pub fn with_environment(self) -> Self {
        let absolute = |path: String| std::path::absolute(&path).unwrap_or_else(|_| path.into());
        // An empty value counts too: after a failed `$(mesarch login --print)`, the file's user must not act.
        let token = std::env::var("MESARCH_TOKEN").ok().map(Secret::from);
        let master_keys = variable("MESARCH_MASTER_KEYS").map(absolute);
        // `access` prefers keys, so those of the file would hide a token from the environment.
        let master_keys_of_file = if token.is_some() { None } else { self.master_keys };

        Self {
            ca: variable("MESARCH_CA_FILE").map(|path| absolute(path).display().to_string()).or(self.ca),
            user: variable("MESARCH_USER").or(self.user),
            master_keys: master_keys.or(master_keys_of_file),
            token: token.or(self.token),
            ..self
        }
    }

    /// Returns true if the configuration has a CA or any part of a credential.
    pub(crate) fn has_access_settings(&self) -> bool {
        self.ca.is_some() || self.user.is_some() || self.token.is_some() || self.master_keys.is_some()
    }

    /// The file with the CA, unless the configuration contains the CA itself.
    pub fn ca_file(&self) -> Option<PathBuf> {
        self.ca.as_ref().filter(|ca| !ca.contains("-----BEGIN")).map(|path| self.beside(Path::new(path)))
    }

    pub(crate) fn beside(&self, path: &Path) -> PathBuf {
        self.path.parent().unwrap_or(Path::new("")).join(path)
    }

    /// Returns the configured access.
    ///
    /// # Errors
    /// Fails if a file cannot be used, or if a token is empty or would have to be sent without TLS.
    pub fn access(&self) -> Result<Access, ResolveError> {
        let of_file = |error: mesarch_security::FileError| ResolveError::Config {
            path: error.path,
            reason: error.reason,
        };
        if let Some(dir) = &self.master_keys {
            return Access::of_master(&self.beside(dir)).map_err(of_file);
        }
        if self.token.as_ref().is_some_and(|token| token.expose().is_empty()) {
            return Err(ResolveError::EmptyToken);
        }

        let trust = match (self.ca_file(), &self.ca) {
            (Some(path), _) => Trust::from_file(&path).map_err(of_file)?,
            (None, Some(text)) => Trust::from_pem(text).map_err(|error| ResolveError::Config {
                path: self.path.clone(),
                reason: format!("ca: {error}"),
            })?,
            (None, None) if self.token.is_some() => return Err(ResolveError::NoCa),
            (None, None) => return Ok(Access::default()),
        };
        let Some(token) = &self.token else { return Ok(Access::new(&trust, None)) };

        let is_in_file = self.read_again().is_some_and(|file| file.token == self.token);
        let source = TokenSource { config: self.clone(), is_in_file };
        Ok(Access::new(&trust, Some(self.credential(token)?)).with_token_source(source))
    }

    fn credential(&self, token: &Secret) -> Result<Credential, ResolveError> {
        let text = flag_value::text(token.expose())
            .map_err(|reason| ResolveError::File { origin: "token", reason })?;
        Credential::new(self.user.as_deref(), &text).ok_or(ResolveError::NoUser)
    }

    fn read_again(&self) -> Option<Self> {
        // Reading a pipe again could block.
        if self.path.is_file() { Self::read(&self.path).ok() } else { None }
    }
}

/// The place from which a token was read, so that a long-running client finds its successor.
#[derive(Debug)]
pub(crate) struct TokenSource {
    config: Config,
    /// False if the environment or the program has overridden the token of the configuration file.
    is_in_file: bool,
}

impl TokenSource {
    /// Returns `None` if a file cannot be used, for example because another program is writing it.
    pub(crate) fn read(&self) -> Option<Credential> {
        let config = if self.is_in_file { self.config.read_again()? } else { self.config.clone() };
        // A file that names other masters by now has the token of another cluster.
        if config.master != self.config.master {
            return None;
        }

        let token = config.token?;
        if flag_value::path_of(token.expose()).is_some_and(|path| !Path::new(path).is_file()) {
            return None;
        }
        self.config.credential(&token).ok()
    }
}

#[cfg(test)]
mod tests {
    use mesarch_security::{Authority, UserToken};

    use super::*;

    #[test]
    fn a_token_needs_a_valid_ca_and_a_password_needs_its_user() {
        let authority = Authority::generate().unwrap();
        let valid = Config {
            ca: Some(authority.certify(&authority).unwrap()),
            token: Some(UserToken::generate("ann").text().clone()),
            ..Config::default()
        };
        assert!(valid.access().unwrap().uses_tls());
        assert!(!Config::default().access().unwrap().uses_tls());
        assert!(matches!(Config { ca: None, ..valid.clone() }.access(), Err(ResolveError::NoCa)));
        for ca in ["-----BEGIN nothing", "/no/such/file"] {
            let config = Config { ca: Some(ca.to_owned()), ..valid.clone() };
            assert!(matches!(config.access(), Err(ResolveError::Config { .. })), "{ca}");
        }
        assert!(matches!(Config { token: Some("s1".into()), ..valid }.access(), Err(ResolveError::NoUser)));
    }

    #[test]
    fn a_new_token_counts_only_in_a_valid_file_of_the_same_cluster_from_which_the_old_one_came() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.toml");
        let token_path = dir.path().join("token");
        let authority = Authority::generate().unwrap();
        std::fs::write(dir.path().join("ca.pem"), authority.certify(&authority).unwrap()).unwrap();
        let token = |user| UserToken::generate(user).text().expose().to_owned();
        let write = |master: &str, token: &str| {
            std::fs::write(&path, format!("ca = 'ca.pem'\nmaster = '{master}'\ntoken = '{token}'")).unwrap();
        };
        let user = |access: &Access| access.reloaded().credential().unwrap().user().to_owned();

        write("a", &token("old"));
        let config = Config::read(&path).unwrap();
        let access = config.access().unwrap();
        std::fs::write(&token_path, token("own")).unwrap();
        let own_token = Some(format!("file://{}", token_path.display()).into());
        let overridden = Config { token: own_token, ..config }.access().unwrap();

        for (master, expected) in [("b", "old"), ("'", "old"), ("a", "new")] {
            write(master, &token("new"));
            assert_eq!(user(&access), expected, "{master}");
        }
        assert_eq!(user(&overridden), "own");
        std::fs::write(&token_path, token("renewed")).unwrap();
        assert_eq!(user(&overridden), "renewed");
    }

    #[test]
    fn a_context_does_not_inherit_the_token() {
        let dir = tempfile::tempdir().unwrap();
        let main = dir.path().join("config.toml");
        std::fs::write(&main, "token = 's1'\nca = 'ca.pem'\ncontexts.other = 'other.toml'").unwrap();
        std::fs::write(dir.path().join("other.toml"), "master = 'm1'").unwrap();
        let other = Config::read(&main).unwrap().of_context("other").unwrap();
        assert_eq!((other.master.as_deref(), other.token, other.ca), (Some("m1"), None, None));
    }
}

//! Lets commands on the machine of a master work without a configuration.
//!
//! A master lists the members of its cluster beside its keys. Only root and the master's user can read that
//! folder, and they control the cluster anyway.

use std::path::{Path, PathBuf};

use crate::config::Config;
use crate::master_discovery::parse;

/// The folder with the keys of a master that has the default data directory.
pub const KEYS_DEFAULT: &str = "/var/lib/mesarch/master/security";
/// File in the folder of the keys with one client address per line. The first is the master's own.
pub const MASTERS_FILE: &str = "masters";

/// Returns the addresses in [`MASTERS_FILE`], or `None` if this user cannot read them.
pub fn addresses(keys: &Path) -> Option<Vec<String>> {
    parse(&std::fs::read_to_string(keys.join(MASTERS_FILE)).ok()?, MASTERS_FILE).ok()
}

/// Returns the keys for a client that knows no masters. A user who has named a credential or a CA must never
/// act as an administrator instead.
pub(crate) fn keys(config: &Config) -> Option<PathBuf> {
    if let Some(keys) = &config.master_keys {
        return Some(config.beside(keys));
    }
    if config.has_access_settings() {
        return None;
    }
    Some(KEYS_DEFAULT.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_local_keys_never_replace_a_configured_credential() {
        for (text, expected) in [
            ("", Some(KEYS_DEFAULT)),
            ("master_keys = '/keys'", Some("/keys")),
            ("token = ''", None),
            ("user = 'ann'", None),
            ("ca = 'ca.pem'", None),
        ] {
            let config: Config = toml::from_str(text).unwrap();
            assert_eq!(keys(&config), expected.map(PathBuf::from), "{text}");
        }
    }
}

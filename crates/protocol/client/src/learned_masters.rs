//! The addresses that a client has learned from the masters, for its later runs.
//!
//! They are cached and not written into the configuration, which may be read-only or shared. Only clients
//! with TLS use them: another cluster may get an address later, and only its certificate shows that.

use std::path::PathBuf;

use mesarch_security::{sha256, write_private};

use crate::{
    config::{Config, variable},
    master_discovery::parse,
};

/// The file with the members of one cluster.
#[derive(Clone, Debug)]
pub(crate) struct LearnedMasters(PathBuf);

impl LearnedMasters {
    /// Returns the file for the cluster with these configured addresses. `None` without a CA or a home
    /// directory.
    pub(crate) fn of(config: &Config, addresses: &[String]) -> Option<Self> {
        let ca = config.ca_file().map(|path| path.display().to_string()).or_else(|| config.ca.clone())?;
        let dir = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")? + "/.cache"))?;
        let hash = sha256(format!("{addresses:?}{ca}").as_bytes());
        let name: String = hash[..12].iter().map(|byte| format!("{byte:02x}")).collect();
        Some(Self(PathBuf::from(dir).join("mesarch/masters").join(name)))
    }

    pub(crate) fn read(&self) -> Vec<String> {
        parse(&std::fs::read_to_string(&self.0).unwrap_or_default(), "cache").unwrap_or_default()
    }

    /// Replaces the addresses, if they have changed. A client also works without the file, so failures are
    /// only logged.
    pub(crate) fn store(&self, members: &[String]) {
        if members.is_empty() || self.read() == members {
            return;
        }
        let _ = self.0.parent().map(std::fs::create_dir_all);
        if let Err(error) = write_private(&self.0, &members.join(",")) {
            tracing::debug!(%error, "cannot store the addresses of the masters");
        }
    }
}

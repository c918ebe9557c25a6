//! Decides which files and variables of the deployer a Compose file may take.
//!
//! The author of a file may have fewer rights than the user who deploys it, and the stack's team can read all
//! that the stack gets.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// Beginning of the variables that configure Mesarch. Some of them are passwords or join tokens.
const OWN_VARIABLE_PREFIX: &str = "MESARCH_";

/// The user who deploys a file.
#[derive(Debug)]
pub struct Deployer {
    /// The variables of the command. They override those of `.env`.
    pub environment: BTreeMap<String, String>,
    /// The canonical path of the home folder.
    pub home: PathBuf,
    /// The canonical paths of the files and folders in `--allow file:PATH`.
    pub allowed_files: BTreeSet<PathBuf>,
    /// The names in `--allow variable:NAME`.
    pub allowed_variables: BTreeSet<String>,
    /// Recognizes data that contains the token of a user.
    pub contains_token: fn(&[u8]) -> bool,
}

impl Default for Deployer {
    fn default() -> Self {
        Self {
            environment: BTreeMap::new(),
            home: PathBuf::from("/"),
            allowed_files: BTreeSet::new(),
            allowed_variables: BTreeSet::new(),
            contains_token: |_| false,
        }
    }
}

impl Deployer {
    /// Checks the location of a file. `project` is the folder of the Compose file. Both paths are canonical.
    pub(crate) fn check_location(&self, project: &Path, file: &Path) -> Result<(), String> {
        if self.allowed_files.iter().any(|allowed| file.starts_with(allowed)) {
            return Ok(());
        }

        let Ok(relative) = file.strip_prefix(project) else {
            return Err(file_refusal(file, "is outside of the folder of the Compose file"));
        };
        if relative.iter().any(|part| part == ".git") {
            return Err(file_refusal(file, "belongs to Git, which may keep credentials there"));
        }

        let is_hidden = relative.to_string_lossy().starts_with('.') && relative != Path::new(".env");
        let is_nested = file.parent() != Some(project);
        if self.home.starts_with(project) && (is_hidden || is_nested) {
            return Err(file_refusal(
                file,
                "may be private, because the Compose file is in or above your home folder",
            ));
        }

        Ok(())
    }

    /// Checks the content of a file. The configuration of a client often lies beside a Compose file.
    pub(crate) fn check_content(&self, file: &Path, data: &[u8]) -> Result<(), String> {
        if (self.contains_token)(data) && !self.allowed_files.contains(file) {
            return Err(file_refusal(file, "contains the token of a user"));
        }
        Ok(())
    }

    pub(crate) fn check_variable(&self, name: &str, value: &str) -> Result<(), String> {
        let may_be_credential =
            name.starts_with(OWN_VARIABLE_PREFIX) || (self.contains_token)(value.as_bytes());
        if may_be_credential && !self.allowed_variables.contains(name) {
            return Err(format!(
                "your variable {name} may be a credential for the cluster; if the stack may have it, add --allow variable:{name}"
            ));
        }
        Ok(())
    }
}

fn file_refusal(file: &Path, reason: &str) -> String {
    format!("the file {reason}; if the stack may have it, add --allow file:{}", file.display())
}

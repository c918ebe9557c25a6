//! The two build profiles, and where cargo puts their programs.

use std::path::PathBuf;

use anyhow::{Context, Result};

/// A build profile of cargo.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Profile {
    /// Compiles fast. `verify` uses it.
    Dev,
    /// Runs fast, as on real clusters. Long tests use it, because they compute or measure much.
    Release,
}

impl Profile {
    /// Returns the name of this profile in `Cargo.toml`.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Dev => "dev",
            Self::Release => "release",
        }
    }

    /// Returns the path of a program of the workspace that was built with this profile.
    pub(crate) fn program(self, name: &str) -> Result<PathBuf> {
        let folder = match self {
            Self::Dev => "debug",
            Self::Release => "release",
        };
        let running = std::env::current_exe().context("cannot determine the path of this program")?;
        let target =
            running.ancestors().nth(2).context("this program lies two folders below the target folder")?;
        Ok(target.join(folder).join(name))
    }
}

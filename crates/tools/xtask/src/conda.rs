//! Installs tools from conda-forge, so that every machine runs the same versions.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context, Result, ensure};

use crate::steps::{finish, root, say};

/// Returns the path of the program `name` from exactly this version of a package. Installs the package below
/// `target/tools` if it is missing.
pub(crate) fn program(name: &str, package: &str, version: &str) -> Result<PathBuf> {
    let folder = root()?.join(format!("target/tools/{package}-{version}"));
    let program = folder.join("bin").join(name);
    if program.exists() {
        return Ok(program);
    }

    // An interrupted installation can leave a folder that micromamba refuses.
    if folder.exists() {
        fs::remove_dir_all(&folder).with_context(|| format!("cannot delete {}", folder.display()))?;
    }

    say(&format!("installing {package} {version} from conda-forge in {}", folder.display()))?;
    let mut install = Command::new("micromamba");
    install.args(["create", "--yes", "--quiet", "--override-channels", "--channel=conda-forge"]);
    install.arg("--prefix").arg(&folder).arg(format!("{package}=={version}")).stdin(Stdio::null());
    let code = finish(install).context("micromamba must be in the PATH; see https://mamba.readthedocs.io")?;
    ensure!(code == ExitCode::SUCCESS, "micromamba cannot install {package} {version}");
    Ok(program)
}

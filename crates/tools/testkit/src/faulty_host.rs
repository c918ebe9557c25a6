//! Simulates a host with a slow disk or a wrong clock, with a library that is loaded by `LD_PRELOAD`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

const SOURCE: &str = include_str!("odd_machine.c");

/// A simulated host. All processes with its environment variables share the same settings.
#[derive(Debug)]
pub struct FaultyHost {
    library: PathBuf,
    state: PathBuf,
}

impl FaultyHost {
    /// Compiles the library in `folder`, which must contain nothing else. At first, the host behaves
    /// normally.
    ///
    /// # Errors
    /// Fails if there is no C compiler or the files cannot be written.
    pub fn build(folder: &Path) -> Result<Self> {
        let library = compile(folder, "odd_machine", SOURCE)?;
        let state = folder.join("odd_machine");
        fs::write(&state, [0; 32])?;
        Ok(Self { library, state })
    }

    /// Environment variables for processes on this host.
    pub fn environment(&self) -> [(String, String); 2] {
        let path = |path: &Path| path.display().to_string();
        [("LD_PRELOAD".to_owned(), path(&self.library)), ("ODD_MACHINE".to_owned(), path(&self.state))]
    }

    /// Delays every sync by `sync_ms` milliseconds and sets the wall clock `ahead_s` seconds ahead. Applies
    /// at once, also to running processes.
    pub fn set(&self, sync_ms: i64, ahead_s: i64) -> Result<()> {
        use std::os::unix::fs::FileExt;
        let file = fs::OpenOptions::new().write(true).open(&self.state)?;
        Ok(file.write_all_at(&[sync_ms.to_ne_bytes(), ahead_s.to_ne_bytes()].concat(), 0)?)
    }

    /// Sets the monotonic clock back by `ms` milliseconds, as if the host had been suspended. All processes
    /// must be paused during this call.
    pub fn set_suspended(&self, ms: i64) -> Result<()> {
        use std::os::unix::fs::FileExt;
        let file = fs::OpenOptions::new().write(true).open(&self.state)?;
        Ok(file.write_all_at(&ms.to_ne_bytes(), 24)?)
    }

    /// Returns how often a process was affected by the settings.
    pub fn felt(&self) -> Result<i64> {
        let bytes = fs::read(&self.state)?;
        let felt = bytes.get(16..24).context("three numbers")?;
        Ok(i64::from_ne_bytes(felt.try_into()?))
    }
}

/// Compiles the C source `text` to a shared library in `folder`, and returns its path.
pub(crate) fn compile(folder: &Path, name: &str, text: &str) -> Result<PathBuf> {
    let source = folder.join(format!("{name}.c"));
    let library = folder.join(format!("{name}.so"));
    fs::write(&source, text)?;
    let built = Command::new("cc")
        .args(["-shared", "-fPIC", "-O1", "-o"])
        .args([&library, &source])
        .arg("-ldl")
        .status()
        .context("cannot run the C compiler cc")?;
    ensure!(built.success(), "cannot build {}: {built}", source.display());
    Ok(library)
}

//! Injects a kill or an I/O error at the n-th file operation of a process, with a library that is loaded by
//! `LD_PRELOAD`.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::faulty_host::compile;

const SOURCE: &str = include_str!("file_fault.c");

/// The effect of a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileFault {
    /// The process gets SIGKILL before the operation.
    Kill,
    /// The operation fails with EIO.
    Error,
}

/// Injects faults into one process at a time.
#[derive(Debug)]
pub struct FileFaults {
    library: PathBuf,
    report: PathBuf,
}

impl FileFaults {
    /// Compiles the library in `folder`.
    ///
    /// # Errors
    /// Fails if there is no C compiler or the files cannot be written.
    pub fn build(folder: &Path) -> Result<Self> {
        Ok(Self { library: compile(folder, "file_fault", SOURCE)?, report: folder.join("report") })
    }

    /// Forgets the last fault, and returns the environment variables of a process that gets `fault` at
    /// operation `number`. Operations are counted from 1, and only on paths that begin with `prefix`.
    pub fn arm(&self, fault: FileFault, prefix: &Path, number: usize) -> Result<Vec<(String, String)>> {
        fs::write(&self.report, "")?;
        let variables = [
            ("LD_PRELOAD", self.library.display().to_string()),
            ("FILE_FAULT_PATH", prefix.display().to_string()),
            ("FILE_FAULT_AT", number.to_string()),
            ("FILE_FAULT_KIND", if fault == FileFault::Kill { "kill" } else { "error" }.to_owned()),
            ("FILE_FAULT_REPORT", self.report.display().to_string()),
        ];
        Ok(variables.map(|(name, value)| (name.to_owned(), value)).into())
    }

    /// The environment variable that overrides those of [`FileFaults::arm`].
    pub fn disarm() -> (String, String) {
        ("LD_PRELOAD".to_owned(), String::new())
    }

    /// Returns the operation and the path at which the fault was injected, if it was.
    pub fn injected(&self) -> Option<String> {
        fs::read_to_string(&self.report).ok().filter(|report| !report.is_empty())
    }
}

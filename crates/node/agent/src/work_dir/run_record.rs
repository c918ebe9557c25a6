//! The file [`PROCESS`](mesarch_containers::files::PROCESS) of a run: the identity of its process, and the
//! agent that has started it.
//!
//! A framework chooses the environment of its executors, so the agent must not look there for its own data.

use std::{
    fmt, fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    str::FromStr,
};

use mesarch_containers::process::{InvalidProcessId, ProcessId};

/// Identifies the process of a run, and describes the agent process that has started it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RunRecord {
    pub(crate) process: ProcessId,
    /// `None` if the process was found without its file.
    pub(crate) starter: Option<Starter>,
}

/// The agent process that has started a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Starter {
    /// Address at which the executor reconnects to the agent. `None` if the executor ends with the agent.
    pub(crate) address: Option<SocketAddr>,
    pub(crate) work_dir: PathBuf,
}

impl RunRecord {
    /// Reads a record. Returns `None` if the file is missing or cannot be read.
    pub(crate) fn read(path: &Path) -> Option<Self> {
        fs::read_to_string(path).ok()?.parse().ok()
    }
}

/// Two lines: the address, which can be empty, and the work directory.
impl fmt::Display for Starter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let address = self.address.map(|address| address.to_string()).unwrap_or_default();
        write!(f, "{address}\n{}", self.work_dir.display())
    }
}

/// A line with the process, followed by the lines of the [`Starter`].
impl FromStr for RunRecord {
    type Err = InvalidProcessId;

    fn from_str(text: &str) -> Result<Self, InvalidProcessId> {
        let (process, starter) = text.split_once('\n').unwrap_or((text, ""));
        let starter = starter
            .split_once('\n')
            .map(|(address, work_dir)| Starter { address: address.parse().ok(), work_dir: work_dir.into() });
        Ok(Self { process: process.parse()?, starter })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_restored() {
        let process = ProcessId::own().unwrap();
        for address in [None, Some("127.0.0.1:5051".parse().unwrap())] {
            let starter = Starter { address, work_dir: "/a directory\nwith two lines".into() };
            let text = format!("{process}\n{starter}");
            assert_eq!(text.parse(), Ok(RunRecord { process: process.clone(), starter: Some(starter) }));
        }
        assert_eq!(process.to_string().parse(), Ok(RunRecord { process, starter: None }));
    }
}

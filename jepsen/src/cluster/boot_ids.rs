//! Simulated boot ids for the agents' machines. A changed boot id tells an agent that its machine has
//! rebooted.

use std::fs;

use anyhow::Context;
use mesarch_testkit::Host;
use tempfile::TempDir;

/// Shell command that replaces the machine's boot id with a file, for one command and its child processes.
const EXEC_SCRIPT: &str = "mount --bind \"$0\" /proc/sys/kernel/random/boot_id && exec \"$@\"";

/// Files with one boot id for each agent.
pub(crate) struct BootIds {
    folder: TempDir,
}

impl BootIds {
    /// Creates boot ids for this number of agents.
    ///
    /// # Errors
    /// The files cannot be written.
    pub(crate) fn new(agents: usize) -> anyhow::Result<Self> {
        let boots = Self { folder: tempfile::Builder::new().prefix("mesarch-boots-").tempdir()? };
        for agent in 0..agents {
            boots.reboot(agent)?;
        }
        Ok(boots)
    }

    /// Simulates a reboot: processes that start from now on see a new boot id.
    ///
    /// # Errors
    /// The file cannot be written.
    pub(crate) fn reboot(&self, agent: usize) -> anyhow::Result<()> {
        let id: u128 = rand::random();
        fs::write(self.folder.path().join(agent.to_string()), format!("{id:032x}\n"))
            .context("cannot write a boot id")
    }

    /// Makes this agent's processes see the simulated boot id.
    pub(crate) fn install(&self, agent: usize, host: &mut Host) {
        let file = self.folder.path().join(agent.to_string()).display().to_string();
        let words = ["unshare", "--mount", "sh", "-c", EXEC_SCRIPT].map(str::to_owned);
        host.enter.extend(words.into_iter().chain([file]));
    }
}

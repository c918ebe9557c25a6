//! File systems in the work directories of the agents: small ones, which a task can fill, and one below a
//! persistent volume, which can stop answering.

use std::{
    path::{Path, PathBuf},
    process::Command,
    sync::OnceLock,
};

use anyhow::{Context, ensure};
use tempfile::TempDir;

use super::mount::{HungDisk, Mount};

/// Size of a small disk in MB. An agent reserves 32 MB of it for its log.
const SMALL_MB: u32 = 96;

/// Work directories of all agents, in the order of the agents.
pub(crate) struct AgentDisks {
    // This field comes first, so that the disk is unmounted before the folder is removed.
    volume: OnceLock<Mount>,
    small: Vec<PathBuf>,
    agents: usize,
    folder: TempDir,
}

impl Drop for AgentDisks {
    fn drop(&mut self) {
        for disk in &self.small {
            // The unmount is lazy, because a task may still have open files.
            let _ = Command::new("umount").arg("--lazy").arg(disk).status();
        }
    }
}

impl AgentDisks {
    /// Creates work directories on the machine's own disk.
    ///
    /// # Errors
    /// The directories cannot be created.
    pub(crate) fn plain(agents: usize) -> anyhow::Result<Self> {
        let folder = tempfile::Builder::new().prefix("mesarch-agents-").tempdir()?;
        let disks = Self { volume: OnceLock::new(), small: Vec::new(), agents, folder };
        for folder in disks.folders() {
            std::fs::create_dir(folder)?;
        }
        Ok(disks)
    }

    /// Mounts a small disk for each agent.
    ///
    /// # Errors
    /// This process may not mount.
    pub(crate) fn small(agents: usize) -> anyhow::Result<Self> {
        let mut disks = Self::plain(agents)?;
        for disk in disks.folders() {
            let mut mount = Command::new("mount");
            mount.args(["-t", "tmpfs", "-o", &format!("size={SMALL_MB}m"), "mesarch-jepsen"]);
            let output = mount.arg(&disk).output().context("cannot run mount")?;
            ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
            disks.small.push(disk);
        }
        Ok(disks)
    }

    /// Mounts a disk at the path of a persistent volume below the first agent's work directory. Returns false
    /// if this was done before. The agent must restart to see the disk.
    ///
    /// # Errors
    /// FUSE is not available, or this process may not mount.
    pub(crate) fn mount_volume(&self, volume: &Path) -> anyhow::Result<bool> {
        if self.volume.get().is_some() {
            return Ok(false);
        }

        std::fs::create_dir_all(volume)?;
        let disk = Mount::new(volume).context("there is no FUSE, which disk faults need")?;
        Ok(self.volume.set(disk).is_ok())
    }

    /// The work directories.
    pub(crate) fn folders(&self) -> Vec<PathBuf> {
        (0..self.agents).map(|agent| self.folder(agent)).collect()
    }

    /// Copies the content of all disks to a folder outside the run's mounts.
    pub(crate) fn save(&self, to: &Path) -> anyhow::Result<()> {
        super::copy(self.folder.path(), to)
    }

    fn folder(&self, agent: usize) -> PathBuf {
        self.folder.path().join(format!("agent-{}", agent + 1))
    }

    /// Lets the disk of the volume stop answering until the result is dropped, like a FUSE process that is
    /// stopped. Returns `None` if no disk was mounted.
    pub(crate) fn hang(&self) -> Option<HungDisk> {
        let volume = self.volume.get()?;
        // Without this, the kernel would answer from its cache.
        volume.forget_cached();
        Some(volume.hang())
    }
}

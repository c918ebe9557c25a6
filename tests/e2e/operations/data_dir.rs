//! Data directories that a master must refuse.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;

use anyhow::{Result, ensure};
use mesarch_testkit::{Cluster, Settings, wait_for};

use crate::support::command::{finish, mesarch, run};

/// User and group id of a user without any files.
pub(crate) const NOBODY: u32 = 65_534;

/// A port that was free a moment ago. The master with this port must fail before it listens.
fn free_port() -> Result<u16> {
    Ok(mesarch_testkit::free_address()?.port())
}

/// Starts a master that must refuse its data directory with this reason and name the directory.
async fn refused(node: u64, path: &str, why: &str) -> Result<()> {
    let ports = [free_port()?, free_port()?];
    let member = format!("--initial-masters={node}=127.0.0.1:{}/{}", ports[0], ports[1]);
    let listen =
        [format!("--raft-listen=127.0.0.1:{}", ports[0]), format!("--listen=127.0.0.1:{}", ports[1])];
    let node = format!("--node-id={node}");
    let dir = format!("--data-dir={path}");
    let ended = run("", &["master", "--insecure", &node, &dir, &listen[0], &listen[1], &member]).await?;
    ensure!(ended.status == 1, "{path} is refused: {ended:?}");
    let last = ended.err.lines().last().unwrap_or_default();
    ensure!(
        last.starts_with("mesarch: ") && last.contains(path) && last.contains(why),
        "{why:?} expected: {ended:?}"
    );
    Ok(())
}

async fn strangers() -> Result<()> {
    let place = tempfile::tempdir()?;
    let path = |name: &str| place.path().join(name).display().to_string();
    std::fs::create_dir(path("foreign"))?;
    std::fs::write(path("foreign/letter"), "other data")?;
    refused(1, &path("foreign"), "").await?;
    ensure!(std::fs::read_to_string(path("foreign/letter"))? == "other data", "what is there stays");
    ensure!(std::fs::read_dir(path("foreign"))?.count() == 1, "nothing is added");
    std::fs::write(path("file"), "")?;
    refused(1, &path("file"), "").await?;
    refused(1, &path("file/below"), "").await
}

/// A temporary file system, which only root can mount.
pub(crate) struct Mounted(pub(crate) tempfile::TempDir);

impl Mounted {
    pub(crate) fn with(options: &str) -> Result<Self> {
        let place = tempfile::tempdir()?;
        let mut mount = std::process::Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", options, "mesarch-test"]).arg(place.path());
        ensure!(mount.status()?.success(), "cannot mount a file system; this test needs root");
        Ok(Self(place))
    }

    /// Mounts a small file system and fills it.
    fn full() -> Result<Self> {
        let full = Self::with("size=64k")?;
        // The disk is filled to the last byte, so this write must fail.
        let _ = std::fs::write(full.0.path().join("ballast"), vec![0; 64 << 10]);
        Ok(full)
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        // Without this, the mount would remain in the temporary folder.
        let _ = std::process::Command::new("umount").arg(self.0.path()).status();
    }
}

async fn no_room() -> Result<()> {
    let full = Mounted::full()?;
    refused(1, &full.0.path().join("master").display().to_string(), "no space left").await
}

async fn no_changes() -> Result<()> {
    let mounted = Mounted::with("ro")?;
    let dir = mounted.0.path().join("of-anybody").display().to_string();
    refused(1, &dir, "read-only").await?;
    let agent =
        ["agent", "--insecure", "--listen", "127.0.0.1:0", "--master", "127.0.0.1:9", "--work-dir", &dir];
    let ended = run("", &agent).await?;
    let last = ended.err.lines().last().unwrap_or_default();
    ensure!(ended.status == 1 && last.contains(&dir) && last.contains("read-only"), "{ended:?}");
    Ok(())
}

async fn not_allowed() -> Result<()> {
    let place = tempfile::tempdir()?;
    let mut command = mesarch("", &[])?;
    let dir = place.path().join("secret");
    std::fs::create_dir(&dir)?;
    let path = dir.display().to_string();
    // Root can read everything. The master therefore runs as another user, who may not enter the folder.
    if rustix::process::getuid().is_root() {
        std::fs::set_permissions(place.path(), Permissions::from_mode(0o755))?;
        std::fs::set_permissions(&dir, Permissions::from_mode(0o700))?;
        command.uid(NOBODY).gid(NOBODY);
    } else {
        std::fs::set_permissions(&dir, Permissions::from_mode(0o000))?;
    }
    command.args(["master", "--insecure"]).arg(format!("--data-dir={path}"));
    for flag in ["--listen", "--raft-listen"] {
        command.arg(format!("{flag}=127.0.0.1:{}", free_port()?));
    }
    let ended = finish(command).await?;
    let last = ended.err.lines().last().unwrap_or_default();
    ensure!(
        ended.status == 1 && last.contains(&path) && last.to_lowercase().contains("permission denied"),
        "{ended:?}"
    );
    Ok(())
}

async fn its_own() -> Result<()> {
    let mut cluster = Cluster::start(1, 0, Settings::default()).await?;
    let path = cluster.dir().join("master-1").display().to_string();
    refused(1, &path, "another process").await?;
    let status = cluster.masters[0].terminate().await?;
    ensure!(status.success(), "SIGTERM is a good end, not {status}");
    refused(2, &path, "node 1").await?;
    // The refused attempts must not have changed the data directory.
    cluster.masters[0].start()?;
    wait_for("the master to lead again", async || cluster.operator().state().await.ok()).await?;

    cluster.masters[0].kill()?;
    let identity = cluster.dir().join("master-1/identity");
    let good = std::fs::read(&identity)?;
    std::fs::write(&identity, &good[..good.len() / 2])?;
    refused(1, &path, "").await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_directory_with_other_files_is_rejected_unchanged() {
    strangers().await.unwrap();
}

#[tokio::test]
#[ignore = "system: needs root"]
async fn the_error_for_a_full_disk_has_the_path() {
    no_room().await.unwrap();
}

#[tokio::test]
#[ignore = "system: needs root"]
async fn the_error_for_a_read_only_disk_has_the_path() {
    no_changes().await.unwrap();
}

#[tokio::test]
async fn the_error_for_a_forbidden_directory_has_the_path() {
    not_allowed().await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn a_data_directory_serves_one_node_and_one_process() {
    its_own().await.unwrap();
}

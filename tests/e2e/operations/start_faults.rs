//! Injects a kill or an I/O error at the file operations of each way in which a master starts.
//!
//! The master must work despite the fault, or exit and name the real cause. Its next start must succeed and
//! lose nothing.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;

use anyhow::{Context, Result, ensure};
use mesarch_client::config::Config;
use mesarch_client::operator::Operator;
use mesarch_testkit::cluster::binary;
use mesarch_testkit::file_fault::{FileFault, FileFaults};
use mesarch_testkit::secure::{admin_config, create_token};
use mesarch_testkit::{Node, free_addresses, wait_for};
use tempfile::TempDir;

use crate::support::command::{finish, mesarch};

/// Distance between the operations at which the short tests inject faults.
const SAMPLE_STEP: usize = 47;
/// Roles whose weights are set before and after the snapshot of the earlier run.
const ROLES: [&str; 2] = ["in-snapshot", "in-log"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Start {
    Bootstrap,
    /// The one of `--initial-masters` that creates the cluster.
    Creator,
    /// Another one of `--initial-masters`.
    InitialMember,
    Join,
    Restart,
    /// The fault hits `mesarch snapshot restore`, and not the master.
    Restore,
    FirstAfterRestore,
}

const STARTS: [Start; 7] = [
    Start::Bootstrap,
    Start::Creator,
    Start::InitialMember,
    Start::Join,
    Start::Restart,
    Start::Restore,
    Start::FirstAfterRestore,
];

/// The addresses and folders of two masters. Each fault gets empty folders.
struct Site {
    folder: TempDir,
    addresses: Vec<SocketAddr>,
    faults: FileFaults,
}

impl Site {
    fn new() -> Result<Self> {
        let folder = tempfile::tempdir()?;
        Ok(Self { faults: FileFaults::build(folder.path())?, addresses: free_addresses(4)?, folder })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn data_dir(&self, node: usize) -> PathBuf {
        self.path(&format!("run/master-{node}"))
    }

    fn clear(&self) -> Result<()> {
        std::fs::create_dir_all(self.path("run"))?;
        std::fs::remove_dir_all(self.path("run"))?;
        Ok(std::fs::create_dir(self.path("run"))?)
    }

    fn member(&self, node: usize) -> String {
        format!("{node}={}/{}", self.addresses[node + 1], self.addresses[node - 1].port())
    }

    fn master(&self, node: usize, flags: &[&str]) -> Result<Node> {
        let mut arguments = vec![
            "master".to_owned(),
            format!("--node-id={node}"),
            format!("--listen={}", self.addresses[node - 1]),
            format!("--raft-listen={}", self.addresses[node + 1]),
            format!("--data-dir={}", self.data_dir(node).display()),
        ];
        arguments.extend(flags.iter().map(|flag| (*flag).to_owned()));
        let log = self.data_dir(node).with_extension("log");
        let mut master =
            Node::new(format!("master-{node}"), self.addresses[node - 1], binary()?, arguments, log);
        master.add_environment([("MESARCH_MASTER_BOOTSTRAP_WAIT".to_owned(), "0s".to_owned())]);
        Ok(master)
    }

    fn config(&self, start: Start) -> PathBuf {
        match start {
            Start::Restore | Start::FirstAfterRestore => admin_config(&self.path("earlier")),
            _ => admin_config(&self.data_dir(1)),
        }
    }

    async fn administer(&self, arguments: &[&str]) -> Result<()> {
        let mut command = mesarch("", arguments)?;
        command.env("MESARCH_CONFIG", self.config(Start::Bootstrap));
        let ended = finish(command).await?;
        ensure!(ended.status == 0, "{ended:?}");
        Ok(())
    }

    async fn first_master(&self) -> Result<Node> {
        let mut master = self.master(1, &["--bootstrap"])?;
        master.start()?;
        wait_for("the first master", async || self.works(Start::Bootstrap).await).await?;
        Ok(master)
    }

    /// Leaves a backup, and the data directory of a killed master with a snapshot and later log entries.
    async fn run_earlier_master(&self) -> Result<()> {
        self.clear()?;
        let mut master = self.first_master().await?;
        self.administer(&["weights", "set", &format!("{}=2", ROLES[0])]).await?;
        self.administer(&["snapshot", "save", &self.path("backup").display().to_string()]).await?;
        self.administer(&["weights", "set", &format!("{}=2", ROLES[1])]).await?;
        master.kill()?;
        Ok(std::fs::rename(self.data_dir(1), self.path("earlier"))?)
    }

    /// Returns `Some` if all masters vote, the leader has all earlier data, and no step of the start is left.
    async fn works(&self, start: Start) -> Option<()> {
        let (nodes, roles): (&[usize], &[&str]) = match start {
            Start::Bootstrap => (&[1], &[]),
            Start::Creator | Start::InitialMember | Start::Join => (&[1, 2], &[]),
            Start::Restart => (&[1], &ROLES),
            Start::Restore | Start::FirstAfterRestore => (&[2], &ROLES[..1]),
        };
        let addresses = nodes.iter().map(|node| self.addresses[node - 1].to_string()).collect();
        let mut operator = Operator::new(addresses);
        if !matches!(start, Start::Creator | Start::InitialMember) {
            let has = |node: &usize, file: &str| self.data_dir(*node).join("security").join(file).exists();
            nodes.iter().all(|node| has(node, "ca.pem") && !has(node, "joining")).then_some(())?;
            operator = operator.with_access(Config::read(&self.config(start)).ok()?.access().ok()?);
        }
        let weights = operator.get_json("/weights").await.ok()?.to_string();
        let report = operator.get_json("/v1/members").await.ok()?;
        let voters = report["members"]
            .as_array()?
            .iter()
            .filter(|it| it["role"] != "learner" && it["healthy"] == true);
        (voters.count() == nodes.len() && roles.iter().all(|role| weights.contains(role))).then_some(())
    }

    /// Restores the backup for master 2 until the directory is complete. The first attempt has this
    /// environment.
    async fn restore(&self, environment: Vec<(String, String)>) -> Result<()> {
        let dir = self.data_dir(2);
        let command = || {
            let mut command =
                mesarch("", &["snapshot", "restore", "--member", &self.member(2), "--data-dir"])?;
            command.arg(&dir).arg(self.path("backup"));
            command.arg("--cluster-key").arg(self.path("earlier/security/cluster.key"));
            anyhow::Ok(command)
        };
        let first = command()?.envs(environment).output().await?;
        if !first.status.success() && !dir.join("identity").exists() {
            let repeated = finish(command()?).await?;
            ensure!(repeated.status == 0, "{repeated:?}");
        }
        std::fs::create_dir(dir.join("security"))?;
        copy(&self.path("earlier/security/cluster.key"), &dir.join("security/cluster.key"))
    }

    /// Returns the master that gets the fault, with its node id, and starts the other one, if there is one.
    async fn prepare(&self, start: Start) -> Result<(Node, usize, Option<Node>)> {
        Ok(match start {
            Start::Bootstrap => (self.master(1, &["--bootstrap"])?, 1, None),
            Start::Creator | Start::InitialMember => {
                let flags =
                    ["--insecure", &format!("--initial-masters={},{}", self.member(1), self.member(2))];
                let node = if start == Start::Creator { 1 } else { 2 };
                let mut other = self.master(3 - node, &flags)?;
                other.start()?;
                (self.master(node, &flags)?, node, Some(other))
            }
            Start::Join => {
                let first = self.first_master().await?;
                let token = create_token(&binary()?, &self.config(start), "master", 1)?;
                (self.master(2, &[&format!("--join={token}")])?, 2, Some(first))
            }
            Start::Restart => {
                copy(&self.path("earlier"), &self.data_dir(1))?;
                (self.master(1, &[])?, 1, None)
            }
            Start::Restore => (self.master(2, &[])?, 2, None),
            Start::FirstAfterRestore => {
                self.restore(Vec::new()).await?;
                (self.master(2, &[])?, 2, None)
            }
        })
    }

    /// Injects a fault at operation `number` on the files whose path in the data directory begins with
    /// `files`.
    async fn inject(&self, start: Start, fault: FileFault, files: &str, number: usize) -> Result<()> {
        self.clear()?;
        let (mut master, node, _other) = self.prepare(start).await?;
        let prefix = format!("{}{files}", self.data_dir(node).display());
        let environment = self.faults.arm(fault, Path::new(&prefix), number)?;
        if start == Start::Restore {
            self.restore(environment).await?;
        } else {
            master.add_environment(environment);
            self.start_with_fault(start, fault, &mut master).await.with_context(|| master.log_tail())?;
            master.kill()?;
        }
        master.add_environment([FileFaults::disarm()]);
        master.start()?;
        let ended = self.end_or_success(start, &mut master).await.with_context(|| master.log_tail())?;
        ensure!(ended.is_none(), "the next start has failed: {}", master.log_tail());
        Ok(())
    }

    async fn start_with_fault(&self, start: Start, fault: FileFault, master: &mut Node) -> Result<()> {
        master.start()?;
        let ended = self.end_or_success(start, master).await?;
        if let Some(status) = ended.filter(|_| fault == FileFault::Error) {
            let log = master.log();
            let message = log.lines().rfind(|line| line.starts_with("mesarch: ")).unwrap_or_default();
            let names_cause = message.contains("Input/output error") && message.contains("mount");
            // `create_dir_all` replaces the error of a failed `stat` by that of its `mkdir`.
            let names_cause = names_cause || message.contains("File exists");
            ensure!(status.code() == Some(1) && names_cause && !message.contains("corrupt"), "{status}");
        }
        Ok(())
    }

    /// Waits until the cluster works, or returns the status with which `master` has ended.
    async fn end_or_success(&self, start: Start, master: &mut Node) -> Result<Option<ExitStatus>> {
        let ended = wait_for("the master to end", async || master.newly_ended());
        tokio::select! {
            Ok(status) = ended => Ok(Some(status)),
            works = wait_for("the cluster to work", async || self.works(start).await) => works.map(|()| None),
        }
    }
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    ensure!(std::process::Command::new("cp").arg("-a").args([from, to]).status()?.success(), "cp has failed");
    Ok(())
}

/// Injects a fault at every `step`-th operation, until the start has no further one.
async fn sweep(starts: &[Start], faults: &[FileFault], files: &str, step: usize) -> Result<()> {
    let site = Site::new()?;
    site.run_earlier_master().await?;
    for (start, fault) in starts.iter().flat_map(|start| faults.iter().map(|fault| (*start, *fault))) {
        for number in (step..).step_by(step) {
            let result = site.inject(start, fault, files, number).await;
            let operation = site.faults.injected();
            result.with_context(|| format!("{start:?}: {fault:?} at operation {number}, {operation:?}"))?;
            if operation.is_none() {
                ensure!(number > step, "{start:?}: no fault was injected");
                break;
            }
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_first_start_survives_a_kill_at_some_file_operations() {
    sweep(&[Start::Bootstrap, Start::Restore], &[FileFault::Kill], "", SAMPLE_STEP).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_failed_read_of_the_join_file_is_reported() {
    sweep(&[Start::Join], &[FileFault::Error], "/security/joining", 3).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn failed_reads_of_snapshots_are_not_corruption() {
    sweep(&[Start::FirstAfterRestore], &[FileFault::Error], "/snapshots/0", 2).await.unwrap();
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "long"]
    async fn every_start_survives_a_kill_at_every_file_operation() {
        sweep(&STARTS, &[FileFault::Kill], "", 1).await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "long"]
    async fn every_start_survives_an_error_at_every_file_operation() {
        sweep(&STARTS, &[FileFault::Error], "", 1).await.unwrap();
    }
}

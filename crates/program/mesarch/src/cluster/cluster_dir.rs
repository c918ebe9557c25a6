//! Directory of a local cluster, with a lock and a record of the cluster's addresses.
//!
//! The addresses of masters are part of the replicated membership, and an agent must return under its old
//! address. The record stores all addresses, so that a later start in the same directory continues the same
//! cluster.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use super::Plan;
use super::ports::{self, Ports};
use mesarch_cli::exit_status::usage;

/// File with the cluster's record.
const RECORD: &str = "cluster.json";
/// Temporary file for writing the record.
const RECORD_NEW: &str = "cluster.json.new";
/// Lock file, locked while a process runs the cluster.
const LOCK: &str = "lock";
/// Format version of the record.
const VERSION: u32 = 1;
/// Default number of masters and agents of a new cluster.
const MASTERS_DEFAULT: u16 = 3;
const AGENTS_DEFAULT: u16 = 1;

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Record {
    version: u32,
    ports: Ports,
}

/// The locked directory of a cluster.
#[derive(Debug)]
pub(super) struct ClusterDir {
    pub(super) dir: PathBuf,
    /// Holds the lock until the file is closed.
    _lock: File,
}

impl ClusterDir {
    /// Creates the directory of a new cluster, or opens the directory of an existing cluster that matches
    /// `plan`.
    pub(super) fn open(plan: &Plan) -> Result<(Self, Ports)> {
        let dir = plan.dir.as_path();
        if dir.is_file() {
            return Err(usage(format!("{} is a file; use a new or empty directory", dir.display())));
        }
        fs::create_dir_all(dir).with_context(|| format!("cannot create the directory {}", dir.display()))?;
        let record = read(dir)?;
        if record.is_none() {
            refuse_foreign(dir)?;
        }
        let lock = lock(dir)?;
        let ports = match record {
            Some(record) => check_plan(plan, record.ports)?,
            None => {
                let masters = plan.masters.unwrap_or(MASTERS_DEFAULT);
                let agents = plan.agents.unwrap_or(AGENTS_DEFAULT);
                let ports = ports::choose(masters, agents, plan.base_port)?;
                write(dir, &Record { version: VERSION, ports: ports.clone() })?;
                ports
            }
        };
        Ok((Self { dir: dir.to_path_buf(), _lock: lock }, ports))
    }
}

/// Returns the ports of the existing cluster, or an error if the flags ask for a different cluster.
fn check_plan(plan: &Plan, ports: Ports) -> Result<Ports> {
    let dir = plan.dir.display();
    for (flag, requested, existing) in
        [("masters", plan.masters, ports.masters.len()), ("agents", plan.agents, ports.agents.len())]
    {
        if let Some(requested) = requested.filter(|requested| usize::from(*requested) != existing) {
            return Err(usage(format!(
                "--{flag} {requested}: the cluster in {dir} has {existing} {flag}; omit the flag to restart it"
            )));
        }
    }
    let existing = ports.masters.first().map(|master| master.client.port());
    if let (Some(requested), Some(existing)) = (plan.base_port, existing)
        && ports != ports::choose(count(ports.masters.len())?, count(ports.agents.len())?, Some(requested))?
    {
        return Err(usage(format!(
            "--base-port {requested}: the ports of the cluster in {dir} start at {existing}; omit the flag to restart it"
        )));
    }
    Ok(ports)
}

fn count(length: usize) -> Result<u16> {
    u16::try_from(length).context("the cluster has too many processes")
}

/// Refuses a directory that has other files in it, because it was not made for a cluster.
fn refuse_foreign(dir: &Path) -> Result<()> {
    let listed = || format!("cannot read the directory {}", dir.display());
    for entry in fs::read_dir(dir).with_context(listed)? {
        let name = entry.with_context(listed)?.file_name();
        // An interrupted first start leaves these two files.
        if name != LOCK && name != RECORD_NEW {
            return Err(usage(format!(
                "{} contains other files ({}) but no cluster; use a new or empty directory",
                dir.display(),
                name.display()
            )));
        }
    }
    Ok(())
}

fn lock(dir: &Path) -> Result<File> {
    let path = dir.join(LOCK);
    let file = File::create(&path).with_context(|| format!("cannot write {}", path.display()))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            Err(usage(format!("the cluster in {} is already running", dir.display())))
        }
        Err(TryLockError::Error(error)) => {
            Err(error).with_context(|| format!("cannot lock {}", path.display()))
        }
    }
}

fn read(dir: &Path) -> Result<Option<Record>> {
    let path = dir.join(RECORD);
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
    };
    let record: Record = serde_json::from_str(&text)
        .with_context(|| format!("{} is not a valid cluster record", path.display()))?;
    if record.version != VERSION || record.ports.masters.is_empty() {
        return Err(usage(format!("{} was written by another version of mesarch", path.display())));
    }
    Ok(Some(record))
}

/// Writes the record atomically and durably. This must happen before any process of the cluster starts.
fn write(dir: &Path, record: &Record) -> Result<()> {
    let fresh = dir.join(RECORD_NEW);
    let path = dir.join(RECORD);
    let text = serde_json::to_string(record)?;
    let written = || -> io::Result<()> {
        let mut file = File::create(&fresh)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&fresh, &path)?;
        File::open(dir)?.sync_all()
    };
    written().with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(dir: &Path, masters: Option<u16>, agents: Option<u16>, base_port: Option<u16>) -> Plan {
        Plan { masters, agents, dir: dir.to_path_buf(), base_port, secure: false }
    }

    #[test]
    fn an_existing_cluster_is_reopened_with_its_ports() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path().join("new");
        let (home, ports) = ClusterDir::open(&plan(&dir, None, None, None)).unwrap();
        assert_eq!((ports.masters.len(), ports.agents.len()), (3, 1));
        let locked = ClusterDir::open(&plan(&dir, None, None, None)).unwrap_err().to_string();
        assert!(locked.contains("already running") && locked.contains("new"), "{locked}");
        drop(home);
        for again in [plan(&dir, None, None, None), plan(&dir, Some(3), Some(1), None)] {
            assert_eq!(ClusterDir::open(&again).unwrap().1, ports);
        }
    }

    #[test]
    fn flags_that_contradict_the_cluster_are_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path();
        drop(ClusterDir::open(&plan(dir, Some(1), Some(2), Some(7000))).unwrap());
        let table: [(Plan, &[&str]); 3] = [
            (plan(dir, Some(3), None, None), &["--masters 3", "1 masters"]),
            (plan(dir, None, Some(5), None), &["--agents 5", "2 agents"]),
            (plan(dir, None, None, Some(8000)), &["--base-port 8000", "7000"]),
        ];
        for (plan, words) in table {
            let error = ClusterDir::open(&plan).unwrap_err().to_string();
            assert!(words.iter().all(|word| error.contains(word)), "{error}");
        }
        ClusterDir::open(&plan(dir, None, None, Some(7000))).unwrap();
    }

    #[test]
    fn directories_without_a_cluster_are_not_changed() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("notes.txt"), "text").unwrap();
        let error = ClusterDir::open(&plan(folder.path(), None, None, None)).unwrap_err().to_string();
        assert!(error.contains("notes.txt") && error.contains("no cluster"), "{error}");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
        let file = folder.path().join("notes.txt");
        let error = ClusterDir::open(&plan(&file, None, None, None)).unwrap_err().to_string();
        assert!(error.ends_with("notes.txt is a file; use a new or empty directory"), "{error}");
        fs::write(folder.path().join(RECORD), "{}").unwrap();
        let error = ClusterDir::open(&plan(folder.path(), None, None, None)).unwrap_err().to_string();
        assert!(error.contains(RECORD), "{error}");
    }
}

//! Memory and disk use of masters.

use std::{fs, io, path::Path};

use anyhow::Context;
use mesarch_testkit::{Cluster, Node};

use crate::{cluster::memory_kb, report::Report};

/// Sizes in MB.
pub(crate) struct Sizes {
    leader: f64,
    followers: Vec<f64>,
    /// Size of the data on each master's disk, without snapshots.
    logs: Vec<f64>,
    snapshots: Vec<f64>,
}

impl Sizes {
    /// Measures the current sizes.
    ///
    /// # Errors
    /// If a master has ended.
    pub(crate) fn of(cluster: &Cluster, leader: usize) -> anyhow::Result<Self> {
        let memory = |master: &Node| -> anyhow::Result<f64> {
            Ok(memory_kb(master.pid().context("a master has ended")?)? / 1024.0)
        };
        let mut followers = cluster.masters.iter().map(memory).collect::<anyhow::Result<Vec<_>>>()?;
        let leader = followers.remove(leader);
        let mut logs = Vec::new();
        let mut snapshots = Vec::new();
        for master in 0..cluster.masters.len() {
            let of_snapshots = bytes_in(&cluster.data_dir(master).join("snapshots"))?;
            logs.push(cluster.data_bytes(master)?.saturating_sub(of_snapshots) as f64 / 1e6);
            snapshots.push(of_snapshots as f64 / 1e6);
        }
        Ok(Self { leader, followers, logs, snapshots })
    }

    /// Adds the sizes to the report, with these additional labels.
    pub(crate) fn add_figures(self, report: &mut Report, labels: &[(&str, &str)]) {
        let whose = |of| [&[("of", of)], labels].concat();
        report.labelled("memory_mb", "MB", &whose("leader"), vec![self.leader]);
        report.labelled("memory_mb", "MB", &whose("followers"), self.followers);
        report.labelled("disk_mb", "MB", &whose("log"), self.logs);
        report.labelled("disk_mb", "MB", &whose("snapshots"), self.snapshots);
    }
}

/// Total size of the files in a directory without subdirectories. Files that disappear meanwhile do not
/// count.
fn bytes_in(folder: &Path) -> io::Result<u64> {
    let bytes = fs::read_dir(folder)?.map(|file| match file?.metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        about => about.map(|about| about.len()),
    });
    bytes.sum()
}

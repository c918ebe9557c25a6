//! The part of Docker containers in the CPU time of the machine.
//!
//! A Docker Engine usually creates the groups of all its containers in one group, which then gets as much CPU
//! time as a single core. The groups of tasks are therefore in those of their runs. This is not possible if
//! the engine lets systemd create the groups. Then the containers have a slice of their own, and
//! [`RunGroups::balance`] sets its part of the CPU time.

use std::{fs, io, os::unix::fs::MetadataExt};

use super::{Cgroup, Limits, ROOT, RunGroups, TASKS};
use crate::mount_table;

/// Slice for the groups of Docker containers, if the Docker Engine lets systemd create them.
pub(crate) const DOCKER_SLICE: &str = "mesarch.slice";
/// Number of the control group namespace in which the machine has started. Only there, all groups are
/// visible.
const FIRST_NAMESPACE: u64 = 0xEFFF_FFFB;

impl RunGroups {
    /// Divides the CPU time between the slice of Docker containers and all other runs, in proportion to what
    /// their tasks have requested. Does nothing if there is no slice.
    pub fn balance(&self) -> io::Result<()> {
        let cpus = std::thread::available_parallelism()?.get();
        self.root.parent().map_or(Ok(()), |top| balance(&self.root, &top.child(DOCKER_SLICE), cpus as f64))
    }
}

pub(super) fn sees_all_groups() -> bool {
    fs::metadata("/proc/self/ns/cgroup").is_ok_and(|namespace| namespace.ino() == FIRST_NAMESPACE)
}

fn balance(runs: &Cgroup, slice: &Cgroup, cpus: f64) -> io::Result<()> {
    if !slice.exists() {
        return Ok(());
    }
    // Runs with a Docker container have no processes of tasks here.
    let has_tasks = |run: &Cgroup| run.child(TASKS).processes().is_ok_and(|processes| !processes.is_empty());
    let shares = |groups: Vec<Cgroup>| groups.iter().filter_map(Cgroup::shares).sum::<u64>() as f64;
    let plain = shares(runs.children().into_iter().filter(has_tasks).collect());
    let docker = shares(slice.children());
    if plain + docker > 0.0 {
        for (group, part) in [(runs, plain), (slice, docker)] {
            // An empty group gets its part when its first task starts.
            let cpus = if part > 0.0 { cpus * part / (plain + docker) } else { cpus };
            group.share_cpus(&Limits { cpus: Some(cpus), ..Limits::default() })?;
        }
    }
    Ok(())
}

impl Cgroup {
    /// Path of this run's group for a Docker Engine on this machine. `None` if this process does not see all
    /// groups, because the path is another one outside.
    pub(crate) fn docker_path(&self) -> Option<String> {
        let name = self.0.first()?.file_name()?.to_str()?;
        sees_all_groups().then(|| format!("/{ROOT}/{name}"))
    }

    /// The groups of this run in all hierarchies. A Docker Engine creates them for its container, and does
    /// not remove them.
    pub(crate) fn in_all_hierarchies(&self) -> Self {
        let mut mounts = mount_table::read().unwrap_or_default();
        mounts.retain(|mount| matches!(mount.file_system.as_str(), "cgroup" | "cgroup2"));

        let name = self.0.first().and_then(|dir| dir.file_name()).unwrap_or_default();
        let others = mounts.iter().map(|mount| mount.path.join(ROOT).join(name));
        Self(self.0.iter().cloned().chain(others).collect())
    }

    /// Sets the part of the CPU time of a container in the slice. `shares` is the setting for Docker, which
    /// translates it in another way than this agent.
    pub(crate) fn set_docker_shares(&self, shares: i64) -> io::Result<()> {
        self.share_cpus(&Limits { cpus: Some(shares as f64 / super::SHARES_PER_CPU), ..Limits::default() })
    }

    fn children(&self) -> Vec<Self> {
        let entries = self.0.first().map(fs::read_dir).into_iter().flatten().flatten().flatten();
        let groups = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        groups.filter_map(|entry| Some(self.child(entry.file_name().to_str()?))).collect()
    }

    /// The part of the CPU time, in the unit of the kernel's interface.
    fn shares(&self) -> Option<u64> {
        self.number(&["cpu.shares", "cpu.weight"])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn docker_containers_and_other_tasks_get_what_they_have_requested() {
        let dir = tempfile::tempdir().unwrap();
        let group = |path: &str, weight: u64, process: &str| {
            let dir = dir.path().join(path);
            fs::create_dir_all(dir.join(TASKS)).unwrap();
            fs::write(dir.join("cpu.weight"), weight.to_string()).unwrap();
            fs::write(dir.join(TASKS).join("cgroup.procs"), process).unwrap();
            Cgroup(vec![dir])
        };
        let runs = group("runs", 1, "");
        let slice = group("slice", 1, "");
        group("runs/one", 200, "7\n");
        group("runs/with-docker", 100, "");
        group("slice/docker-1.scope", 100, "");
        fs::remove_dir_all(runs.child(TASKS).0.remove(0)).unwrap();
        fs::remove_dir_all(slice.child(TASKS).0.remove(0)).unwrap();
        balance(&runs, &slice, 6.0).unwrap();
        assert_eq!((runs.shares(), slice.shares()), (Some(400), Some(200)));
    }
}

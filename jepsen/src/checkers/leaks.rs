//! Limits on the resources that a run may use: leftover processes, memory, and disk space.

use std::{fs, time::Duration};

use mesarch_testkit::{Cluster, wait_for_within};

use crate::checkers::{Anomaly, Promise};

/// Maximum memory that a master may ever use, in bytes.
///
/// Masters normally use 60 to 150 MB, for thread stacks, queues, the newest 1,000 finished tasks of each
/// framework, and sled's cache.
const MEMORY_MAX: u64 = 512 << 20;
/// Maximum disk space that a master may use at the end, in bytes.
///
/// The space holds log entries that are kept for followers, two snapshots, and data that sled has not yet
/// removed.
const DISK_MAX: u64 = 512 << 20;
/// Maximum time for executors to end after their last task.
const GONE_WITHIN: Duration = Duration::from_secs(10);

/// The master with the highest memory use and the one with the highest disk use, each with the number of
/// bytes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct PeakUsage {
    memory: Option<(String, u64)>,
    disk: Option<(String, u64)>,
}

impl PeakUsage {
    /// Combines two measurements. If both measured the same resource, the first one applies.
    pub(crate) fn and(self, other: Self) -> Self {
        Self { memory: self.memory.or(other.memory), disk: self.disk.or(other.disk) }
    }

    pub(crate) fn memory_mb(&self) -> u64 {
        mb(self.memory.as_ref())
    }

    pub(crate) fn disk_mb(&self) -> u64 {
        mb(self.disk.as_ref())
    }

    /// Returns an anomaly for each exceeded limit.
    pub(crate) fn anomalies(&self) -> Vec<Anomaly> {
        let memory = check_limit(self.memory.as_ref(), MEMORY_MAX, "in memory");
        memory.into_iter().chain(check_limit(self.disk.as_ref(), DISK_MAX, "on its disk")).collect()
    }
}

fn mb(peak: Option<&(String, u64)>) -> u64 {
    peak.map_or(0, |(_, bytes)| bytes >> 20)
}

fn check_limit(peak: Option<&(String, u64)>, bound: u64, place: &str) -> Option<Anomaly> {
    let (name, bytes) = peak.filter(|(_, bytes)| *bytes > bound)?;
    let seen = format!("{} MB {place}, the limit is {} MB", bytes >> 20, bound >> 20);
    Some(Anomaly { promise: Promise::Bounded, about: name.clone(), seen })
}

/// Measures the peak memory use of all running masters.
pub(crate) fn memory(cluster: &Cluster) -> PeakUsage {
    let peak_of = |pid: u32| resident_peak(&fs::read_to_string(format!("/proc/{pid}/status")).ok()?);
    let masters = cluster.masters.iter();
    let all = masters.filter_map(|master| Some((master.name.clone(), peak_of(master.pid()?)?)));
    PeakUsage { memory: all.max_by_key(|(_, bytes)| *bytes), disk: None }
}

/// Measures the disk use of all masters.
///
/// # Errors
/// A data directory cannot be read.
pub(crate) fn disks(cluster: &Cluster) -> anyhow::Result<PeakUsage> {
    let mut peak = None;
    for (index, master) in cluster.masters.iter().enumerate() {
        let found = (master.name.clone(), cluster.data_bytes(index)?);
        peak = peak.into_iter().chain([found]).max_by_key(|(_, bytes)| *bytes);
    }
    Ok(PeakUsage { memory: None, disk: peak })
}

/// Returns an anomaly if executors still run after all tasks have ended.
pub(crate) async fn processes(cluster: &Cluster) -> Option<Anomaly> {
    let gone = async || (cluster.executor_processes() == 0).then_some(());
    let left = wait_for_within(GONE_WITHIN, "all executors to end", gone).await.err()?;
    let seen = format!("{} executors or tasks are still running: {left}", cluster.executor_processes());
    Some(Anomaly { promise: Promise::Bounded, about: "the agents".to_owned(), seen })
}

/// Peak resident memory in bytes, from `/proc/PID/status`.
fn resident_peak(status: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    line.trim().strip_suffix(" kB")?.trim().parse::<u64>().ok().map(|kb| kb << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceeded_limits_are_reported() {
        let usage = |memory, disk| PeakUsage {
            memory: Some(("master-1".to_owned(), memory)),
            disk: Some(("master-2".to_owned(), disk)),
        };
        assert_eq!(usage(MEMORY_MAX, DISK_MAX).anomalies(), []);
        let about =
            |usage: PeakUsage| usage.anomalies().into_iter().map(|anomaly| anomaly.about).collect::<Vec<_>>();
        assert_eq!(about(usage(MEMORY_MAX + 1, DISK_MAX)), ["master-1"]);
        assert_eq!(about(usage(MEMORY_MAX, DISK_MAX + 1)), ["master-2"]);
    }

    #[test]
    fn peak_memory_is_read_from_proc() {
        assert_eq!(resident_peak("Name:\tx\nVmHWM:\t    1024 kB\nVmRSS:\t 5 kB\n"), Some(1 << 20));
        assert_eq!(resident_peak("Name:\tx\n"), None);
    }
}

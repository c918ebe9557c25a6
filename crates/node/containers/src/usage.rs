//! Resource usage of executors, including all processes that they have started.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    time::Duration,
};

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use rustix::param::{clock_ticks_per_second, page_size};

use super::process::{Stat, processes};
use crate::cgroup::Cgroup;

/// Time between two samples of a task's control group.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Resource usage of all processes of one executor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// CPU time in user mode. The time of an ended process counts when its parent has waited for it.
    pub user: Duration,
    /// CPU time in kernel mode.
    pub system: Duration,
    /// Resident memory. Memory shared by several processes is counted for each of them.
    pub resident_bytes: u64,
    /// All memory of the control group except its inactive page cache, as in `docker stats`. Without a
    /// control group, it equals the resident memory.
    pub working_set_bytes: u64,
    /// Number of processes that the kernel has killed for lack of memory; 0 without a control group.
    pub oom_kills: u64,
    /// Number of running processes.
    pub processes: u32,
    /// Number of threads in these processes.
    pub threads: u32,
}

/// The use of a task during its whole life.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TotalUse {
    /// CPU time in user and kernel mode.
    pub cpu_time: Duration,
    /// The highest use of memory.
    pub peak_memory_bytes: u64,
}

impl TotalUse {
    fn raise(&mut self, cpu_time: Duration, memory_bytes: u64) {
        self.cpu_time = self.cpu_time.max(cpu_time);
        self.peak_memory_bytes = self.peak_memory_bytes.max(memory_bytes);
    }
}

/// Measures the only task of this process until it ends.
///
/// Both sources can only be too low. Samples of the control group miss the last second and short peaks. The
/// kernel's account of the children misses Docker containers, and has only the memory of the largest process.
pub(crate) async fn measure<T>(group: Option<Cgroup>, end: impl Future<Output = T>) -> (T, TotalUse) {
    let mut total = TotalUse::default();
    let mut end = std::pin::pin!(end);
    let result = loop {
        if let Ok(result) = tokio::time::timeout(SAMPLE_INTERVAL, &mut end).await {
            break result;
        }
        if let Some(sample) = group.as_ref().and_then(Cgroup::usage) {
            total.raise(sample.user + sample.system, sample.working_set_bytes);
        }
    };

    if let Ok(children) = getrusage(UsageWho::RUSAGE_CHILDREN) {
        let microseconds = (children.user_time() + children.system_time()).num_microseconds();
        total.raise(
            Duration::from_micros(microseconds.unsigned_abs()),
            children.max_rss().unsigned_abs() << 10,
        );
    }
    (result, total)
}

/// A snapshot of all processes on the machine. One snapshot serves the usage of any number of executors.
#[derive(Debug)]
pub struct ProcessTable {
    processes: BTreeMap<i32, Stat>,
    children: BTreeMap<i32, Vec<i32>>,
    sessions: BTreeMap<i32, Vec<i32>>,
}

impl ProcessTable {
    /// Reads all processes. Blocking.
    ///
    /// # Errors
    /// Returns an error if an existing process cannot be read.
    pub fn take() -> io::Result<Self> {
        Ok(Self::of(processes()?))
    }

    fn of(all: Vec<(i32, Stat)>) -> Self {
        let mut children = BTreeMap::<_, Vec<_>>::new();
        let mut sessions = BTreeMap::<_, Vec<_>>::new();
        for (pid, stat) in &all {
            children.entry(stat.parent).or_default().push(*pid);
            sessions.entry(stat.session).or_default().push(*pid);
        }
        Self { processes: all.into_iter().collect(), children, sessions }
    }

    /// The usage of a session, its leader, and all their descendants. `None` if no such process exists.
    pub fn usage(&self, leader: i32) -> Option<Usage> {
        let mut found: BTreeSet<i32> = self.sessions.get(&leader).into_iter().flatten().copied().collect();
        if self.processes.contains_key(&leader) {
            found.insert(leader);
        }
        let mut open: Vec<i32> = found.iter().copied().collect();
        while let Some(pid) = open.pop() {
            let new = self.children.get(&pid).into_iter().flatten().filter(|child| found.insert(**child));
            open.extend(new.copied().collect::<Vec<_>>());
        }
        let stats = found.iter().filter_map(|pid| self.processes.get(pid));
        (!found.is_empty()).then(|| stats.fold(Usage::default(), Usage::plus))
    }
}

impl Usage {
    fn plus(self, stat: &Stat) -> Self {
        let time = |ticks: u64| {
            let per_second = clock_ticks_per_second().max(1);
            Duration::from_nanos(ticks.saturating_mul(1_000_000_000 / per_second))
        };
        let bytes = stat.pages.saturating_mul(page_size() as u64);
        let alive = u32::from(stat.is_alive());
        Self {
            user: self.user + time(stat.user_ticks),
            system: self.system + time(stat.system_ticks),
            resident_bytes: self.resident_bytes.saturating_add(bytes),
            working_set_bytes: self.working_set_bytes.saturating_add(bytes),
            oom_kills: 0,
            processes: self.processes + alive,
            threads: self.threads.saturating_add(alive * u32::try_from(stat.threads).unwrap_or(u32::MAX)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stat(parent: i32, session: i32) -> Stat {
        Stat::made_up(parent, session)
    }

    #[test]
    fn usage_includes_the_session_and_its_descendants() {
        // Process 10 leads a session with 11 and 12. Process 13 has its own session, 14 is an orphan in the
        // session of 10, and 99 does not belong to it.
        let all = [
            (10, stat(1, 10)),
            (11, stat(10, 10)),
            (12, stat(11, 10)),
            (13, stat(12, 13)),
            (14, stat(1, 10)),
            (15, stat(13, 13)),
            (99, stat(1, 99)),
        ];
        let census = ProcessTable::of(all.to_vec());
        let usage = census.usage(10).expect("it is there");
        assert_eq!((usage.processes, usage.threads), (6, 12));
        assert_eq!(usage.resident_bytes, 6 * 3 * page_size() as u64);
        assert!(usage.user > usage.system && usage.system > Duration::ZERO);
        assert_eq!(census.usage(99).map(|usage| usage.processes), Some(1));
        assert_eq!(census.usage(7), None);
    }

    #[test]
    fn usage_of_the_current_process_is_measured() {
        let own = i32::try_from(std::process::id()).expect("a small number");
        let usage = ProcessTable::take().expect("/proc is there").usage(own).expect("it runs");
        assert!(usage.processes >= 1 && usage.threads >= 1 && usage.resident_bytes > 0, "{usage:?}");
    }
}

//! Tells a task that fits no agent from one that only waits for room. A timer could not do that, and would
//! take the hold from the latter.

use std::collections::BTreeMap;
use std::time::Duration;

use super::task::{Size, Task};

/// Time for which a list of the agents is used.
pub(super) const AGENTS_VALID: Duration = Duration::from_secs(60);

const TOO_LARGE: &str =
    "fits no agent, or exceeds the limit of its quota; it waits until that changes, and later tasks pass it";

/// The sizes of the agents according to the masters, cut to the limit of the pool's quota.
#[derive(Debug, Default)]
pub(super) struct AgentSizes {
    sizes: Vec<Size>,
    valid_until: Duration,
    /// For each size that was newly found to fit no agent, the description of one task.
    unreported: BTreeMap<[u64; 3], String>,
}

impl AgentSizes {
    pub(super) fn set(&mut self, mut sizes: Vec<Size>, now: Duration) {
        sizes.sort_by_key(|size| key(*size));
        sizes.dedup();
        self.sizes = sizes;
        self.valid_until = now + AGENTS_VALID;
    }

    pub(super) fn is_valid(&self, now: Duration) -> bool {
        now < self.valid_until
    }

    /// Returns true if no agent could run the task even if it were idle, and false without a valid list.
    pub(super) fn excludes(&self, task: &Task, now: Duration) -> bool {
        self.is_valid(now) && !self.sizes.iter().any(|size| size.contains(task.size))
    }

    pub(super) fn warn_of(&mut self, task: &Task) {
        self.unreported.entry(key(task.size)).or_insert_with(|| task.description());
    }

    pub(super) fn take_warnings(&mut self) -> Vec<String> {
        let tasks = std::mem::take(&mut self.unreported).into_values();
        tasks.map(|task| format!("{task} {TOO_LARGE}")).collect()
    }
}

fn key(size: Size) -> [u64; 3] {
    [size.cpus.to_bits(), size.mem_mb.to_bits(), size.gpus.into()]
}

//! A simulated job: it scans a file without a reduce phase. The queue of the SDK's pool places its tasks.

use std::time::Duration;

use mesarch_client::builders::scalar;
use mesarch_client::pool::Task;
use mesarch_client::pool::queue::{Demand, TaskQueue};
use mesarch_client::v1::{Offer, TaskId, TaskState, TaskStatus};
use mesarch_types::Millis;
use rand::{Rng, seq::index};

/// Memory of one slot, which also has one core.
pub(super) const SLOT_MB: usize = 1024;

/// Positions of a file's blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct File {
    /// The distinct nodes of each block.
    replicas: Vec<Vec<usize>>,
}

impl File {
    /// Places the replicas of each block on uniformly chosen nodes.
    pub(super) fn draw(blocks: usize, replication: usize, nodes: usize, random: &mut impl Rng) -> Self {
        let block = |_| index::sample(random, nodes, replication).into_vec();
        Self { replicas: (0..blocks).map(block).collect() }
    }
}

/// Returns the id and host name of a node.
pub(super) fn hostname(node: usize) -> String {
    format!("node-{node:04}")
}

/// A task that the pool has placed on an offer.
pub(super) struct Launch {
    pub(super) id: String,
    pub(super) is_local: bool,
}

/// A job and its remaining work.
#[derive(Debug)]
pub(super) struct Job {
    file: File,
    queue: TaskQueue,
    /// The number of tasks that have not ended.
    remaining: usize,
    local: usize,
    finished_at: Option<Millis>,
}

impl Job {
    /// Creates a job with one task for each block of `file`. A task has the number of its block as its name.
    pub(super) fn new(file: &File, wait: Millis) -> Self {
        let mut queue = TaskQueue::default();
        for (block, replicas) in file.replicas.iter().enumerate() {
            let task = Task::shell("scan").name(block.to_string()).cpus(1.0).mem_mb(SLOT_MB as f64);
            queue.submit(task.prefer(replicas.iter().copied().map(hostname), duration(wait)), Duration::ZERO);
        }
        Self { file: file.clone(), queue, remaining: file.replicas.len(), local: 0, finished_at: None }
    }

    /// Offers free slots of a node to the pool.
    pub(super) fn offered(&mut self, node: usize, slots: usize, now: Millis) -> Vec<Launch> {
        let resources = vec![scalar("cpus", slots as f64), scalar("mem", (slots * SLOT_MB) as f64)];
        let offer = Offer { hostname: hostname(node), resources, ..Offer::default() };

        let mut launches = Vec::new();
        for info in self.queue.place(&offer, duration(now)) {
            let block: usize = info.name.parse().expect("`new` names each task after its block");
            let is_local = self.file.replicas[block].contains(&node);
            self.local += usize::from(is_local);
            launches.push(Launch { id: info.task_id.value, is_local });
        }
        launches
    }

    /// Handles the end of a task.
    pub(super) fn ended(&mut self, id: String, now: Millis) {
        let state = TaskState::TaskFinished as i32;
        let status = TaskStatus { task_id: TaskId { value: id }, state, ..TaskStatus::default() };
        self.queue.update(&status, duration(now));

        self.remaining -= 1;
        if self.remaining == 0 {
            self.finished_at = Some(now);
        }
    }

    /// Returns the offers that the pool asks for, or `None` if all tasks have started.
    pub(super) fn demand(&mut self, now: Millis) -> Option<Demand> {
        self.queue.demand(duration(now))
    }

    /// Number of tasks that read from their own node.
    pub(super) fn local(&self) -> usize {
        self.local
    }

    /// Time at which the last task ended.
    pub(super) fn finished_at(&self) -> Option<Millis> {
        self.finished_at
    }
}

fn duration(millis: Millis) -> Duration {
    Duration::from_millis(millis.0)
}

//! A simulated job: it scans a file without a reduce phase, and waits a limited time for nodes that store its
//! input data.

use mesarch_types::Millis;
use rand::{Rng, seq::index};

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

/// Waiting state of a job, as in delay scheduling.
///
/// The wait begins when the job first declines a node without input data. After the maximum wait, the job
/// accepts any node, until it gets a node with input data again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LocalityWait {
    /// The job accepts only nodes with input data. The time is that of the first declined node, if any.
    Picky(Option<Millis>),
    /// The job accepts any node.
    Any,
}

/// Decision about a free slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Choice {
    /// Start a task that reads from this node.
    Local,
    /// Start a task that reads from another node.
    Remote,
    Decline,
}

/// A job and its remaining work.
#[derive(Debug)]
pub(super) struct Job {
    wait: Millis,
    locality_wait: LocalityWait,
    /// Blocks by node. The lists may contain blocks that were already started.
    on_node: Vec<Vec<usize>>,
    started: Vec<bool>,
    /// All blocks with a smaller index have been started.
    first_pending: usize,
    pending: usize,
    running: usize,
    local: usize,
    finished_at: Option<Millis>,
}

impl Job {
    /// Creates a job that reads all of `file`, on a cluster with this number of nodes.
    pub(super) fn new(file: &File, nodes: usize, wait: Millis) -> Self {
        let mut on_node = vec![Vec::new(); nodes];
        for (block, replicas) in file.replicas.iter().enumerate() {
            for node in replicas {
                on_node[*node].push(block);
            }
        }
        let pending = file.replicas.len();
        Self {
            wait,
            locality_wait: LocalityWait::Picky(None),
            on_node,
            started: vec![false; pending],
            first_pending: 0,
            pending,
            running: 0,
            local: 0,
            finished_at: None,
        }
    }

    /// Decides about a free slot of a node, and starts a task if the job accepts it.
    pub(super) fn offered(&mut self, node: usize, now: Millis) -> Choice {
        if self.pending == 0 {
            return Choice::Decline;
        }
        if let Some(block) = self.block_on(node) {
            self.locality_wait = LocalityWait::Picky(None);
            self.local += 1;
            self.start(block);
            return Choice::Local;
        }
        if !self.takes_any(now) {
            return Choice::Decline;
        }
        let left = self.started[self.first_pending..].iter().position(|started| !started);
        self.first_pending += left.expect("a block is pending");
        self.start(self.first_pending);
        Choice::Remote
    }

    fn takes_any(&mut self, now: Millis) -> bool {
        if let LocalityWait::Picky(since) = &mut self.locality_wait {
            let since = *since.get_or_insert(now);
            if now.saturating_sub(since) < self.wait {
                return false;
            }
            self.locality_wait = LocalityWait::Any;
        }
        true
    }

    fn block_on(&mut self, node: usize) -> Option<usize> {
        let started = &self.started;
        let blocks = &mut self.on_node[node];
        while blocks.last().is_some_and(|block| started[*block]) {
            blocks.pop();
        }
        blocks.last().copied()
    }

    fn start(&mut self, block: usize) {
        self.started[block] = true;
        self.pending -= 1;
        self.running += 1;
    }

    /// Handles the end of a task.
    pub(super) fn ended(&mut self, now: Millis) {
        self.running -= 1;
        if self.pending == 0 && self.running == 0 {
            self.finished_at = Some(now);
        }
    }

    /// Returns true if some tasks have not started.
    pub(super) fn wants_more(&self) -> bool {
        self.pending > 0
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

#[cfg(test)]
mod tests {
    use super::*;

    fn file(replicas: &[&[usize]]) -> File {
        File { replicas: replicas.iter().map(|nodes| nodes.to_vec()).collect() }
    }

    #[test]
    fn a_local_task_restarts_the_wait_of_a_job() {
        use Choice::{Decline, Local, Remote};
        let mut job = Job::new(&file(&[&[0], &[0], &[1], &[1], &[1], &[0]]), 3, Millis(1000));
        let offers = [
            (0, 0, Local),
            (100, 2, Decline),
            (1099, 2, Decline),
            (1100, 2, Remote),
            (1101, 2, Remote),
            (1102, 1, Local),
            (1103, 2, Decline),
            (2103, 2, Remote),
            (2104, 1, Local),
            (2105, 1, Decline),
        ];
        for (at, node, expected) in offers {
            assert_eq!(job.offered(node, Millis(at)), expected, "node {node} at {at} ms");
        }
        assert_eq!((job.local(), job.wants_more()), (3, false));
        for number in 0..6 {
            job.ended(Millis(3000 + number));
        }
        assert_eq!(job.finished_at(), Some(Millis(3005)));
    }

    #[test]
    fn without_a_wait_no_offer_is_declined() {
        let mut job = Job::new(&file(&[&[0], &[0]]), 2, Millis(0));
        assert_eq!(job.offered(1, Millis(0)), Choice::Remote);
        assert_eq!(job.offered(0, Millis(0)), Choice::Local);
    }
}

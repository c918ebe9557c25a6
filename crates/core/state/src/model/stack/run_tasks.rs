//! The tasks of a run.
//!
//! A run is an array of tasks with the indexes from 0. Each task passes three stages. First it is only an
//! index that the run has not reached. Then it has a slot, in which its attempts run. At last it is a
//! [`TaskResult`]. The cost of a decision or of a status update thus depends only on the active tasks.

use std::{collections::BTreeMap, sync::Arc};

use imbl::OrdMap;
use mesarch_types::{AgentId, Millis, TaskId, cbor};
use minicbor::{Decode, Encode};

/// Maximum length of the message in a result, in bytes. The first failure of a run keeps its whole message.
const MESSAGE_BYTES_MAX: usize = 100;
/// Number of failures in a row after which a run leaves an agent on which no task has succeeded.
const FAILURES_ON_NEW_AGENT: u8 = 3;
/// Number of failures in a row after which a run leaves an agent on which a task has succeeded. A large run
/// with some bad inputs has many short series of failures.
const FAILURES_ON_PROVEN_AGENT: u8 = 10;

/// The progress and the results of a run.
#[derive(Clone, Debug, Default, PartialEq, Encode, Decode)]
pub struct RunTasks {
    /// Number of tasks; 0 until a run of a global job has its agents.
    #[n(0)]
    pub total: u32,
    /// The tasks before this index get no new slot.
    #[n(1)]
    next_index: u32,
    /// Number of tasks that have succeeded, also in the runs that this one repeats.
    #[n(2)]
    pub succeeded: u32,
    /// Number of tasks that have failed, and get no further attempt.
    #[n(3)]
    pub failed: u32,
    /// The results by index. They are dropped when another run of the job ends with results.
    #[cbor(n(4), with = "cbor")]
    pub results: OrdMap<u32, Arc<TaskResult>>,
    /// Index of the task that has failed first.
    #[n(5)]
    first_failed: Option<u32>,
    /// Cluster time of the newest result.
    #[n(6)]
    pub last_result_at: Millis,
    /// True if the run has launched an instance.
    #[n(7)]
    pub has_launched: bool,
    /// True if the tasks start and stop together.
    #[cbor(n(20), default, skip_if = "cbor::is_default")]
    pub is_gang: bool,
    /// Index of the task that has stopped the gang's last attempt. The next launch clears it.
    #[n(21)]
    pub stopped_by: Option<u32>,
    /// For each agent of an ended attempt, the number of further failures after which the run leaves it.
    /// Empty before feature level 2, and after the run.
    #[cbor(n(22), default, skip_if = "cbor::is_default")]
    pub(crate) failures_left: BTreeMap<AgentId, u8>,
}

/// The use of one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TaskUse {
    /// Time for which the program has run.
    #[n(0)]
    pub duration: Millis,
    /// 0 if the agent has not reported it.
    #[n(1)]
    pub cpu_time: Millis,
    /// 0 if the agent has not reported it.
    #[n(2)]
    pub peak_memory_bytes: u64,
}

/// The end of a task. It locates the sandbox of the last attempt without the framework's history.
#[derive(Clone, Debug, PartialEq, Encode, Decode)]
pub struct TaskResult {
    /// False if the task has failed.
    #[n(0)]
    pub has_succeeded: bool,
    /// Number of attempts that the task has used.
    #[n(1)]
    pub attempts: u32,
    /// Number of its instances, also those that have used no attempt.
    #[n(2)]
    pub starts: u32,
    /// Id of the last instance.
    #[n(3)]
    pub task: TaskId,
    /// Agent of that instance.
    #[n(4)]
    pub agent: AgentId,
    /// Container of that instance, if the agent has reported one.
    #[n(5)]
    pub container: Option<String>,
    /// The reason of a failure. As in Mesos, only this text has the exit status.
    #[n(6)]
    pub message: String,
    /// True if the last instance was given up on an unreachable agent.
    #[cbor(n(7), default, skip_if = "cbor::is_default")]
    pub is_given_up: bool,
    /// The use of the last instance; `None` if its program has not run, and before feature level 2.
    #[n(8)]
    pub usage: Option<TaskUse>,
}

impl RunTasks {
    pub(crate) fn new(total: u32) -> Self {
        Self { total, ..Self::default() }
    }

    pub(crate) fn of_gang(total: u32) -> Self {
        // The number of replicas may already be that of a later revision, which is no gang.
        Self { is_gang: true, ..Self::new(total.min(super::GANG_TASKS_MAX)) }
    }

    /// Returns the tasks of a run that repeats this one. The successes stay, so only the other tasks run.
    pub(crate) fn for_rerun(&self) -> Self {
        let mut rerun = Self::new(self.total);
        for (index, result) in self.results.iter().filter(|(_, result)| result.has_succeeded) {
            rerun.results.insert(*index, Arc::clone(result));
            rerun.succeeded += 1;
        }
        rerun
    }

    /// Number of tasks without a result.
    pub fn unfinished(&self) -> u32 {
        self.total.saturating_sub(self.succeeded + self.failed)
    }

    /// Returns true if only the numbers of the results are left.
    pub fn has_dropped_results(&self) -> bool {
        self.results.is_empty() && self.succeeded + self.failed > 0
    }

    /// The index and the result of the task that has failed first.
    pub fn first_failure(&self) -> Option<(u32, &TaskResult)> {
        let index = self.first_failed?;
        Some((index, &**self.results.get(&index)?))
    }

    /// Returns true if the tasks keep failing on an agent.
    pub fn keep_failing_on(&self, agent: &AgentId) -> bool {
        self.failures_left.get(agent) == Some(&0)
    }

    /// The agents for which [`Self::keep_failing_on`] holds.
    pub fn failing_agents(&self) -> impl Iterator<Item = &AgentId> {
        self.failures_left.iter().filter(|(_, left)| **left == 0).map(|(agent, _)| agent)
    }

    /// Counts the end of an attempt for its agent.
    pub(crate) fn count_attempt(&mut self, agent: &AgentId, has_succeeded: bool) {
        let left = self.failures_left.entry(agent.clone()).or_insert(FAILURES_ON_NEW_AGENT);
        *left = if has_succeeded { FAILURES_ON_PROVEN_AGENT } else { left.saturating_sub(1) };
    }

    /// Takes the index of the next task that needs a slot.
    pub(crate) fn take_next(&mut self) -> Option<u32> {
        let next = (self.next_index..self.total).find(|index| !self.results.contains_key(index));
        self.next_index = next.map_or(self.total, |index| index + 1);
        next
    }

    /// Gives no further task a slot.
    pub(crate) fn skip_rest(&mut self) {
        self.next_index = self.total;
    }

    pub(crate) fn record(&mut self, index: u32, at: Millis, mut result: TaskResult) {
        if result.has_succeeded {
            self.succeeded += 1;
            result.message.clear();
        } else {
            self.failed += 1;
            self.first_failed = self.first_failed.or(Some(index));
        }

        if self.first_failed != Some(index) {
            let length = result.message.floor_char_boundary(MESSAGE_BYTES_MAX);
            result.message.truncate(length);
            result.message.shrink_to_fit();
        }
        self.last_result_at = self.last_result_at.max(at);
        self.results.insert(index, Arc::new(result));
    }
}

//! The decisions of a pool, without I/O or a clock: which tasks an offer gets, and what an update means.
//!
//! The module is public only so that benchmarks can run these decisions in virtual time.

use std::collections::BTreeMap;
use std::time::Duration;

use mesarch_mesos_api::command_exit::CommandExit;
use mesarch_mesos_api::url::authority;

use super::agent_sizes::AgentSizes;
use super::batch::Batch;
use super::end::{End, end_of};
pub use super::task::Size;
use super::task::{Task, TaskResult};
use crate::v1::{AgentId, Offer, TaskId, TaskInfo, TaskState, TaskStatus};

/// Duration of the filter for a declined offer. It is short, so the end of a task's wait for its preferred
/// hosts needs no timer.
pub const REFUSE: Duration = Duration::from_secs(1);
/// Time within which declined room returns if no other framework takes it.
const UNWANTED_WITHIN: Duration = Duration::from_secs(3);
/// Number of later tasks that may pass the first in line before local tasks lose their precedence over it.
pub(super) const PASSES_MAX: u32 = 100;
/// Pause before an unanswered RECONCILE or KILL is repeated.
pub(super) const REPEAT_AFTER: Duration = Duration::from_secs(2);
/// Keeps an agent that drops every launch from causing a busy loop.
pub(super) const RELAUNCH_PAUSE: Duration = Duration::from_millis(500);
/// Time for which a task without GPUs waits for an agent without GPUs.
const GPU_AGENTS_AFTER: Duration = Duration::from_secs(2);
/// Time at the front of the queue after which the pool checks whether any agent is large enough for a task.
const LIST_AGENTS_AFTER: Duration = Duration::from_secs(2);
/// Time at the front of the queue after which a task causes a warning.
const WARN_AFTER: Duration = Duration::from_secs(30);

/// The offers that the oldest waiting task needs.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Demand {
    /// The smallest useful offer.
    pub size: Size,
    /// True if agents with GPUs may be offered too.
    pub accepts_gpu_agents: bool,
}

/// The position of a task in the order of submission.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TaskNumber(u64);

/// The key by which the waiting tasks are sorted. Those that fit no agent come last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    is_too_large: bool,
    number: TaskNumber,
}

/// A change that the owner of a task can wait for.
#[derive(Debug, PartialEq, Eq)]
pub enum TaskEvent {
    /// An attempt runs.
    Started(TaskNumber),
    /// The last attempt has ended.
    Ended(TaskNumber, TaskResult),
}

/// All tasks that have not ended. Times count from the start of the pool.
#[derive(Debug, Default)]
pub struct TaskQueue {
    submitted: u64,
    waiting: BTreeMap<Position, Entry>,
    /// The launched attempts, by task id.
    attempts: BTreeMap<String, Attempt>,
    hosts: HostHistory,
    agents: AgentSizes,
}

#[derive(Debug)]
struct Entry {
    number: TaskNumber,
    task: Task,
    launches: u32,
    losses: u32,
    /// The time of the first offer that the task skipped in favour of its preferred hosts.
    first_skip: Option<Duration>,
    /// The earliest time of the next launch.
    ready_at: Duration,
    /// The time at which the task reached the front of the queue.
    oldest_since: Option<Duration>,
    has_warned: bool,
    /// The number of later tasks that were launched while this one was first in line.
    passes: u32,
}

/// The recent answers of the pool to the offers of each host.
#[derive(Debug, Default)]
struct HostHistory {
    /// By host, the time of the last launch of a task that prefers it.
    local_launches: BTreeMap<String, Duration>,
    /// The newest of these times.
    last_local_launch: Option<Duration>,
    /// The hosts whose last offer was declined, with its time.
    declines: BTreeMap<String, Duration>,
}

impl Entry {
    /// Returns true if the task refuses room on `hostname`, which it does not prefer. The first call starts
    /// its wait.
    fn skips(&mut self, hostname: &str, hosts: &HostHistory, now: Duration) -> bool {
        // A local launch shows that the host works through its tasks, so the wait starts again.
        let launches = self.task.preferred_hosts.iter().filter_map(|host| hosts.local_launches.get(host));
        if self.first_skip < launches.max().copied() {
            self.first_skip = None;
        }

        let wait = self.task.locality_wait;
        if now.saturating_sub(*self.first_skip.get_or_insert(now)) < wait {
            return true;
        }

        // A freed slot returns to the framework that had it. A pool that filled it at once would keep the
        // same few hosts, although other frameworks would give it hosts with its data in exchange.
        let finds_local_room = hosts.last_local_launch.is_some_and(|at| now.saturating_sub(at) < wait);
        let is_unwanted =
            hosts.declines.get(hostname).is_some_and(|at| now.saturating_sub(*at) <= UNWANTED_WITHIN);
        finds_local_room && !is_unwanted && self.passes < PASSES_MAX
    }
}

#[derive(Debug)]
struct Attempt {
    /// `None` if the attempt was given up. It stays known, so that it is killed if its agent returns.
    entry: Option<Entry>,
    agent_id: AgentId,
    hostname: String,
    agent_address: Option<String>,
    /// True if an update has shown that the launch was committed.
    is_confirmed: bool,
    reconcile_at: Option<Duration>,
    kill_at: Option<Duration>,
}

impl TaskQueue {
    /// Queues a valid task.
    pub fn submit(&mut self, task: Task, now: Duration) -> TaskNumber {
        self.submitted += 1;
        let number = TaskNumber(self.submitted);
        let entry = Entry {
            number,
            task,
            launches: 0,
            losses: 0,
            first_skip: None,
            ready_at: Duration::ZERO,
            oldest_since: None,
            has_warned: false,
            passes: 0,
        };
        self.enqueue(entry, now);
        number
    }

    fn enqueue(&mut self, entry: Entry, now: Duration) {
        let is_too_large = self.agents.excludes(&entry.task, now);
        if is_too_large {
            self.agents.warn_of(&entry.task);
        }
        self.waiting.insert(Position { is_too_large, number: entry.number }, entry);
    }

    pub(super) fn cancel(&mut self, number: TaskNumber) -> Option<TaskEvent> {
        for attempt in self.attempts.values_mut() {
            if attempt.entry.as_ref().is_some_and(|entry| entry.number == number) {
                attempt.kill_at.get_or_insert(Duration::ZERO);
            }
        }

        let positions = [false, true].map(|is_too_large| Position { is_too_large, number });
        let entry = positions.iter().find_map(|position| self.waiting.remove(position))?;
        let result = TaskResult {
            state: TaskState::TaskKilled,
            message: "Cancelled while it waited for an offer".to_owned(),
            exit_code: None,
            hostname: None,
            task_id: None,
            agent_address: None,
            reader: None,
            attempts: entry.launches,
        };
        Some(TaskEvent::Ended(number, result))
    }

    /// Returns `None` if no task waits.
    pub fn demand(&mut self, now: Duration) -> Option<Demand> {
        let (entry, waited) = self.oldest(now)?;
        let size = entry.task.size;
        Some(Demand { size, accepts_gpu_agents: size.gpus > 0 || waited >= GPU_AGENTS_AFTER })
    }

    /// Returns true if [`Self::set_agents`] should be called.
    pub(super) fn needs_agents(&mut self, now: Duration) -> bool {
        let has_too_large = self.waiting.last_key_value().is_some_and(|(position, _)| position.is_too_large);
        let has_waited = self.oldest(now).is_some_and(|(_, waited)| waited >= LIST_AGENTS_AFTER);
        !self.agents.is_valid(now) && (has_too_large || has_waited)
    }

    /// Moves the tasks that fit none of these agents behind all others.
    pub(super) fn set_agents(&mut self, sizes: Vec<Size>, now: Duration) {
        self.agents.set(sizes, now);
        for (position, entry) in std::mem::take(&mut self.waiting) {
            let is_too_large = self.agents.excludes(&entry.task, now);
            if is_too_large && !position.is_too_large {
                self.agents.warn_of(&entry.task);
            }
            self.waiting.insert(Position { is_too_large, ..position }, entry);
        }
    }

    /// Returns a warning for each size of the tasks that were newly found to fit no agent.
    pub(super) fn take_size_warnings(&mut self) -> Vec<String> {
        self.agents.take_warnings()
    }

    /// Returns a warning if one task has been first in line for long, at most once in each subscription.
    pub(super) fn take_wait_warning(&mut self, now: Duration) -> Option<String> {
        let is_too_large = self.waiting.first_key_value()?.0.is_too_large;
        let (entry, waited) = self.oldest(now)?;
        if is_too_large || entry.has_warned || waited < WARN_AFTER.saturating_add(entry.task.locality_wait) {
            return None;
        }

        entry.has_warned = true;
        let task = entry.task.description();
        Some(format!(
            "{task} has found no room for {} s, and later tasks may wait behind it",
            waited.as_secs()
        ))
    }

    /// Returns the task that is first in line, and its time at the front of the queue.
    fn oldest(&mut self, now: Duration) -> Option<(&mut Entry, Duration)> {
        let entry = self.waiting.values_mut().next()?;
        let waited = now.saturating_sub(*entry.oldest_since.get_or_insert(now));
        Some((entry, waited))
    }

    /// Chooses the tasks for an offer, and records their attempts. Those that prefer its host come first, and
    /// then all that accept it. Within each group, the oldest comes first.
    pub fn place(&mut self, offer: &Offer, now: Duration) -> Vec<TaskInfo> {
        let mut candidates = Vec::new();
        // Without this, a stream of local tasks would starve a task whose hosts are dead.
        if let Some((first, entry)) = self.waiting.first_key_value()
            && entry.passes >= PASSES_MAX
        {
            candidates.push(*first);
        }
        let local =
            self.waiting.iter().filter(|(_, entry)| entry.task.preferred_hosts.contains(&offer.hostname));
        candidates.extend(local.map(|(position, _)| *position));
        candidates.extend(self.waiting.keys());

        let mut batch = Batch::new(offer);
        for position in candidates {
            if batch.is_full() {
                break;
            }
            self.try_launch(position, &mut batch, now);
        }

        if batch.tasks.is_empty() {
            self.hosts.declines.insert(offer.hostname.clone(), now);
        } else {
            self.hosts.declines.remove(&offer.hostname);
        }
        batch.tasks
    }

    fn try_launch(&mut self, position: Position, batch: &mut Batch<'_>, now: Duration) {
        let offer = batch.offer;
        let Some(entry) = self.waiting.get_mut(&position) else { return };
        if now < entry.ready_at || !batch.has_room_for(entry.task.size) {
            return;
        }
        if !entry.task.is_local_on(&offer.hostname) && entry.skips(&offer.hostname, &self.hosts, now) {
            return;
        }

        let id = format!("task-{}-{}", entry.number.0, entry.launches + 1);
        if batch.add(&entry.task, &id) {
            self.record_launch(position, id, offer, now);
        }
    }

    fn record_launch(&mut self, position: Position, id: String, offer: &Offer, now: Duration) {
        if let Some(first) = self.waiting.values_mut().next() {
            first.passes = first.passes.saturating_add(1);
        }

        let Some(entry) = self.waiting.remove(&position) else { return };
        if entry.task.preferred_hosts.contains(&offer.hostname) {
            self.hosts.local_launches.insert(offer.hostname.clone(), now);
            self.hosts.last_local_launch = Some(now);
        }

        let entry =
            Entry { launches: entry.launches + 1, first_skip: None, oldest_since: None, passes: 0, ..entry };
        let attempt = Attempt {
            entry: Some(entry),
            agent_id: offer.agent_id.clone(),
            hostname: offer.hostname.clone(),
            agent_address: agent_address(offer),
            is_confirmed: false,
            // This covers every way in which the launch or its answer can get lost.
            reconcile_at: Some(now + REPEAT_AFTER),
            kill_at: None,
        };
        self.attempts.insert(id, attempt);
    }

    /// Marks all attempts for reconciliation, because a broken stream may have lost their updates.
    pub(super) fn subscribed(&mut self) {
        for attempt in self.attempts.values_mut() {
            attempt.reconcile_at = Some(Duration::ZERO);
        }

        // The time without a leader is no wait for room.
        if let Some(first) = self.waiting.values_mut().next() {
            first.oldest_since = None;
            first.has_warned = false;
        }
    }

    /// Applies a status update.
    pub fn update(&mut self, status: &TaskStatus, now: Duration) -> Option<TaskEvent> {
        let attempt = self.attempts.get_mut(&status.task_id.value)?;
        let end = end_of(status, attempt.is_confirmed);
        attempt.is_confirmed = true;
        attempt.reconcile_at = None;

        match end {
            None => {
                let Some(entry) = &attempt.entry else {
                    attempt.kill_at.get_or_insert(now);
                    return None;
                };
                (status.state() == TaskState::TaskRunning).then_some(TaskEvent::Started(entry.number))
            }
            Some(End::Pending) => {
                attempt.reconcile_at = Some(now + REPEAT_AFTER);
                None
            }
            Some(end) => self.end_attempt(status, end, now),
        }
    }

    fn end_attempt(&mut self, status: &TaskStatus, end: End, now: Duration) -> Option<TaskEvent> {
        let (id, mut attempt) = self.attempts.remove_entry(&status.task_id.value)?;
        let entry = attempt.entry.take();
        let is_cancelled = attempt.kill_at.take().is_some();
        let hostname = attempt.hostname.clone();
        let agent_address = attempt.agent_address.clone();
        if status.state() == TaskState::TaskUnreachable {
            self.attempts.insert(id.clone(), attempt);
        }

        let mut entry = entry?;
        if end == End::Machine {
            entry.losses += 1;
        }
        if status.state() == TaskState::TaskDropped {
            entry.ready_at = now + RELAUNCH_PAUSE;
        }
        if end != End::Program && !is_cancelled && entry.losses <= entry.task.retries {
            self.enqueue(entry, now);
            return None;
        }

        // Only a cancellation keeps such an attempt from being repeated.
        let was_prevented = matches!(end, End::NoStart | End::Preemption);
        let result = TaskResult {
            state: if was_prevented { TaskState::TaskKilled } else { status.state() },
            message: status.message().to_owned(),
            exit_code: exit_code(status),
            hostname: Some(hostname),
            task_id: Some(id),
            agent_address,
            reader: None,
            attempts: entry.launches,
        };
        Some(TaskEvent::Ended(entry.number, result))
    }

    /// Returns the attempts to reconcile now. They are due again unless an update arrives.
    pub(super) fn due_reconciliations(&mut self, now: Duration) -> Vec<TaskId> {
        self.due(now, |attempt| &mut attempt.reconcile_at)
    }

    pub(super) fn agent_of(&self, id: &TaskId) -> Option<AgentId> {
        self.attempts.get(&id.value).map(|attempt| attempt.agent_id.clone())
    }

    /// Returns the attempts to kill now. They are due again unless they end.
    pub(super) fn due_kills(&mut self, now: Duration) -> Vec<TaskId> {
        self.due(now, |attempt| &mut attempt.kill_at)
    }

    fn due(&mut self, now: Duration, timer: fn(&mut Attempt) -> &mut Option<Duration>) -> Vec<TaskId> {
        let mut due = Vec::new();
        for (id, attempt) in &mut self.attempts {
            let deadline = timer(attempt);
            if deadline.is_some_and(|deadline| deadline <= now) {
                *deadline = Some(now + REPEAT_AFTER);
                due.push(TaskId { value: id.clone() });
            }
        }
        due
    }
}

fn agent_address(offer: &Offer) -> Option<String> {
    let address = &offer.url.as_ref()?.address;
    Some(authority(address.ip.as_ref().unwrap_or(&offer.hostname), address.port))
}

/// Parses the message, because Mesos' API has no field for the exit status.
fn exit_code(status: &TaskStatus) -> Option<i32> {
    match status.message().parse::<CommandExit>() {
        Ok(CommandExit::Exited(code)) => Some(code),
        _ if status.state() == TaskState::TaskFinished => Some(0),
        _ => None,
    }
}

//! The guarantees that every history must keep, and the checker for tasks.
//!
//! [`Promise`] lists the guarantees. The checker has no I/O: it reads a finished history and the marks that the tasks
//! wrote, and returns the anomalies.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_client::{
    builders::is_terminal,
    v1::{TaskState, task_status::Reason},
};

use crate::history::{Entry, Event, Kind, Marks, ReportedStatus};

/// Rounding tolerance: amounts of resources are multiples of 0.001, but `/state` shows them as floats.
const HALF_A_THOUSANDTH: f64 = 0.0005;

/// A broken guarantee.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Anomaly {
    /// The guarantee that is broken.
    pub(crate) promise: Promise,
    /// Subject of the anomaly, for example a task, an agent or a register.
    pub(crate) about: String,
    /// The observation that breaks the guarantee.
    pub(crate) seen: String,
}

/// Guarantees that every history must keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Promise {
    /// The cluster knows every accepted task from its acceptance on.
    AcceptedIsKnown,
    /// A refused task never becomes visible.
    RefusedIsNot,
    /// No task runs twice, and a finished task ran to its end.
    RunsOnce,
    /// No other state follows a terminal update.
    TerminalIsFinal,
    /// Every accepted task ends with a terminal update, normally TASK_FINISHED.
    ///
    /// Four kinds of tasks may fail or be dropped instead: a task that did not start because its agent was killed, a task
    /// that did not start because its agent stayed away from a new leader for too long, a task that did not start because
    /// its agent's disk was full, and a task that was ended by a reboot of its agent's machine.
    EveryTaskEnds,
    /// Updates arrive one at a time, each until its acknowledgement. No update is repeated after the next one arrived.
    UpdatesInOrder,
    /// No agent's used and offered resources exceed its total.
    NothingTwice,
    /// The operations on a register are linearizable: one order explains all answers, and each operation takes effect
    /// between its start and its end.
    Linearizable,
    /// An added member stays in the cluster until its removal begins. A removed member never returns.
    Members,
    /// A stale read shows exactly the log up to its index. While a master runs, its index never decreases.
    StaleAsItSays,
    /// The masters' disks hold the same log, with one leader in each term, and the same state at each index.
    OneLog,
    /// The memory and disk use of masters is bounded, and no executor outlives its tasks.
    Bounded,
    /// The cluster recovers after every fault. Until then, only processes that the fault hits may end.
    ComesBack,
    /// While a majority of the masters works, and reaches each other and the clients, the cluster commits every few
    /// seconds, whatever is wrong with the other masters.
    KeepsCommitting,
    /// A fault causes only a few elections, also if all masters have it.
    FewTerms,
    /// While the cluster must commit, an operator can save a backup, and a new framework can run a task, whatever other
    /// frameworks do with their offers.
    KeepsServing,
    /// While a fault harms the workload, `mesarch status` names the sick part. After the fault, it names no problem.
    TrueStatus,
    /// Each change of a stack ends, and starts and stops the same programs as in a run without faults.
    AsQuietRun,
    /// A service has at most N + P instances. A slot has at most two, or one with stop-first.
    FewInstances,
    /// An update keeps N instances ready, or N − P with stop-first. With start-first, the successor is stable first.
    StaysReady,
    /// Each scheduled time of a job starts exactly one run.
    OneRunPerTime,
    /// Requests to a service fail only shortly after a fault of a worker, or at the port of this worker. An agent that is cut
    /// from the masters closes its port.
    ServesClients,
    /// After a fault of a worker, all replicas of a service serve again in time.
    RepairsService,
    /// No instance is replaced unless a fault has made it unusable.
    KeepsInstances,
}

/// Returns all anomalies of tasks and resource accounts in a history, in no particular order.
pub(crate) fn check(entries: &[Entry], marks: &Marks) -> Vec<Anomaly> {
    let mut stories: BTreeMap<&str, Story<'_>> = BTreeMap::new();
    let mut anomalies = Vec::new();
    let acknowledged = acknowledged(entries);
    let mut agents_away = false;
    let mut disk_full = false;
    let mut restored = false;
    for entry in entries {
        match &entry.event {
            Event::Accept { tasks } => {
                for task in tasks {
                    let story = stories.entry(task).or_default();
                    story.framework = entry.process;
                    story.accept(entry.kind);
                    story.may_stay_unsent |= agents_away;
                    story.may_lack_space |= disk_full;
                    story.after_restore = restored;
                }
            }
            Event::Reconcile { tasks } if entry.kind == Kind::Invoke => {
                tasks.iter().for_each(|task| stories.entry(task).or_default().asked = true);
            }
            Event::FrameworkEnds => {
                let its = stories.values_mut().filter(|story| story.framework == entry.process);
                its.for_each(Story::framework_ends);
            }
            Event::StatusReceived(told) => stories.entry(&told.task).or_default().record(told),
            Event::AgentReboots => stories.values_mut().for_each(Story::may_be_cut_short),
            Event::AgentEnds { .. } | Event::AgentsAway => {
                agents_away = true;
                stories.values_mut().for_each(Story::may_stay_unsent);
            }
            Event::AgentsBack => agents_away = false,
            Event::AgentDiskFull => {
                disk_full = true;
                stories.values_mut().for_each(|story| story.may_lack_space |= story.last.is_none());
            }
            Event::AgentDiskFree => disk_full = false,
            Event::Restored => {
                restored = true;
                stories.values_mut().for_each(Story::restore);
            }
            Event::Account { agent, resource, total, given } if *given > total + HALF_A_THOUSANDTH => {
                let seen = format!("{given} {resource} are used or offered, the agent has {total}");
                anomalies.push(Anomaly { promise: Promise::NothingTwice, about: agent.clone(), seen });
            }
            Event::Account { .. }
            | Event::Unreadable { .. }
            | Event::Acknowledge { .. }
            | Event::Reconcile { .. }
            | Event::Fault { .. }
            | Event::Ends { .. }
            | Event::Serves { .. }
            | Event::Phase(_)
            | Event::Committed { .. }
            | Event::Term(_)
            | Event::ProbeEnds
            | Event::Request { .. }
            | Event::Diagnosis { .. }
            | Event::Register { .. }
            | Event::Member { .. }
            | Event::Roster { .. }
            | Event::Stack { .. }
            | Event::Reply { .. }
            | Event::WorkerFails(_)
            | Event::WorkerBack
            | Event::Stuck { .. }
            | Event::StaleRead { .. } => {}
        }
    }
    for (task, mut story) in stories {
        story.end(task, marks, &acknowledged);
        let found = story.found.into_iter();
        anomalies.extend(found.map(|(promise, seen)| Anomaly { promise, about: task.to_owned(), seen }));
    }
    anomalies
}

/// The uuids of updates whose acknowledgement succeeded at least once, or was in flight when the scheduler ended. In
/// the second case the update arrives again if the acknowledgement was lost.
fn acknowledged(entries: &[Entry]) -> BTreeSet<&str> {
    let mut taken = BTreeSet::new();
    let mut open = BTreeMap::new();
    for Entry { process, kind, event, .. } in entries {
        match (kind, event) {
            (Kind::Ok, Event::Acknowledge { uuid, .. }) => drop(taken.insert(uuid.as_str())),
            (Kind::Invoke, _) => drop(open.remove(process)),
            (Kind::Unknown, Event::Acknowledge { uuid, .. }) => drop(open.insert(process, uuid.as_str())),
            (_, Event::FrameworkEnds) => taken.extend(open.remove(process)),
            _ => {}
        }
    }
    taken
}

/// State of one task, derived from the history up to the current entry.
#[derive(Default)]
struct Story<'a> {
    /// True after an ACCEPT was answered with 202, until an update refuses the launch.
    accepted: bool,
    /// Number of ACCEPT calls that contained this task.
    tries: usize,
    /// Number of the framework that launches the task.
    framework: u32,
    /// True if the outcome of an ACCEPT is unknown.
    open: bool,
    /// True if the framework reconciled the task after its last ACCEPT was answered.
    asked: bool,
    /// True if the ACCEPT was refused and no other one was sent since.
    refused: bool,
    /// True if the last ACCEPT launched nothing, because the masters knew a live task with this id, and no update came
    /// since.
    not_launched: bool,
    /// Number of ACCEPTs that may have reached the masters, minus the number of refusals.
    unrefused: usize,
    /// The uuids of the task's updates in order of arrival, without immediate repetitions.
    uuids: Vec<&'a str>,
    last: Option<TaskState>,
    terminal: Option<TaskState>,
    /// True if an agent's machine rebooted after the ACCEPT and before the end of the task.
    may_be_cut_short: bool,
    /// True if an agent was unreachable between the ACCEPT and the first update of the task.
    may_stay_unsent: bool,
    /// True if the masters reported that they never sent the task to its agent.
    unsent: bool,
    /// True if the disk of an agent was full between the ACCEPT and the first update of the task.
    may_lack_space: bool,
    /// True if the agent reported that it could not start the task.
    start_failed: bool,
    /// True if the last ACCEPT came after a restore.
    after_restore: bool,
    /// Number of updates at the last restore. The masters have forgotten which of them were acknowledged.
    before_restore: usize,
    found: Vec<(Promise, String)>,
}

impl<'a> Story<'a> {
    fn accept(&mut self, kind: Kind) {
        self.unrefused += usize::from(matches!(kind, Kind::Ok | Kind::Unknown));
        match kind {
            Kind::Invoke => {
                (self.refused, self.not_launched) = (false, false);
                self.tries += 1;
            }
            Kind::Ok => (self.accepted, self.asked) = (true, false),
            Kind::Unknown => self.open = true,
            Kind::Fail | Kind::Info => {}
        }
    }

    /// Handles the end of the framework's scheduler. If the task had no update yet, its refusal may have been lost with
    /// the scheduler's stream.
    fn framework_ends(&mut self) {
        if self.accepted && self.last.is_none() {
            (self.accepted, self.open) = (false, true);
        }
    }

    /// Records that a machine rebooted, which ends all tasks on it.
    fn may_be_cut_short(&mut self) {
        self.may_be_cut_short |= self.terminal.is_none();
    }

    /// Handles the restore of a backup. The masters may have forgotten launches and acknowledgements.
    fn restore(&mut self) {
        self.framework_ends();
        self.before_restore = self.uuids.len();
    }

    /// Records that an agent is unreachable. A new leader accepts launches for expected agents, and drops these
    /// launches if the agent does not return in time.
    fn may_stay_unsent(&mut self) {
        self.may_stay_unsent |= self.last.is_none();
    }

    fn record(&mut self, told: &'a ReportedStatus) {
        self.unsent |= told.is_unsent();
        self.not_launched |= told.not_launched;
        // After a restore, the masters may have taken an earlier task for this one, and have corrected that now.
        let is_corrected =
            self.not_launched && self.last.is_none() && told.is_answer() && is_lost(told.state);
        // If the disk becomes full while the executor starts, the executor ends.
        let without_start = [Reason::ContainerLaunchFailed, Reason::ExecutorTerminated];
        self.start_failed |= told.reason.is_some_and(|reason| without_start.contains(&reason));
        if let Some(uuid) = told.uuid.as_deref() {
            self.step(told.state, uuid);
        } else if told.is_refusal() || self.after_restore && (told.is_id_in_use() || is_corrected) {
            self.refuse(told.state);
        } else if told.is_unsent() {
            self.was_unsent(told.state);
        } else if told.is_answer() {
            self.answer(told.state);
        } else if told.state == TaskState::TaskError || is_lost(told.state) {
            self.find(Promise::AcceptedIsKnown, format!("declared {}", told.state.as_str_name()));
        }
    }

    /// Handles an update from the agent.
    fn step(&mut self, state: TaskState, uuid: &'a str) {
        let known = self.uuids.iter().position(|known| *known == uuid);
        if known.is_some_and(|known| known < self.before_restore || known + 1 == self.uuids.len()) {
            return;
        }
        if known.is_some() {
            self.find(Promise::UpdatesInOrder, format!("update {uuid} was repeated after a later one"));
            return;
        }
        self.uuids.push(uuid);
        self.not_launched = false;
        if self.refused {
            self.find(Promise::RefusedIsNot, format!("{} after its ACCEPT was refused", state.as_str_name()));
        }
        if !self.accepted && !self.open {
            self.find(
                Promise::RefusedIsNot,
                format!("{}, but no ACCEPT can have launched it", state.as_str_name()),
            );
        }
        if let Some(terminal) = self.terminal {
            let seen = format!("{} after {}", state.as_str_name(), terminal.as_str_name());
            self.find(Promise::TerminalIsFinal, seen);
        }
        self.last = Some(state);
        if is_terminal(state) {
            self.terminal = Some(state);
        }
    }

    /// Handles the refusal of an ACCEPT whose offers were no longer valid, or whose task id was still in use. This is an
    /// anomaly if the task was launched.
    fn refuse(&mut self, state: TaskState) {
        if self.last.is_some() {
            let seen = format!("{}, as if it had not been launched", state.as_str_name());
            self.find(Promise::AcceptedIsKnown, seen);
            return;
        }
        self.accepted = false;
        // The refusal of an ACCEPT can arrive after the next ACCEPT, which may then launch the task.
        self.unrefused = self.unrefused.saturating_sub(1);
        self.refused = self.unrefused == 0;
        self.open |= !self.refused;
    }

    /// Handles the report that the masters gave up the launch and forgot the task.
    fn was_unsent(&mut self, state: TaskState) {
        if self.last.is_some() {
            self.find(
                Promise::AcceptedIsKnown,
                "reported as never sent, but its agent had reported it".to_owned(),
            );
        }
        self.terminal = Some(state);
    }

    fn answer(&mut self, state: TaskState) {
        let name = state.as_str_name();
        match self.terminal {
            // The cluster may forget a task after its terminal update was acknowledged.
            Some(terminal) if state != terminal && !is_lost(state) => {
                self.find(Promise::TerminalIsFinal, format!("{name} after {}", terminal.as_str_name()));
            }
            // This answer can overtake the agent's own update, which `end` still requires.
            None if state == TaskState::TaskDropped && self.may_lack_space && self.last.is_none() => {}
            // Without a reconciliation since the last ACCEPT, this answers an older one, from before the task existed.
            None if self.accepted && (self.asked || self.not_launched) && is_lost(state) => {
                self.find(Promise::AcceptedIsKnown, format!("reconciliation says {name}"));
            }
            // The task exists, so one of the ACCEPT calls with an unknown outcome succeeded.
            None if self.tries > 1 && !is_lost(state) => self.accepted = true,
            Some(_) | None => {}
        }
    }

    /// Runs the checks that need the whole history.
    fn end(&mut self, task: &str, marks: &Marks, acknowledged: &BTreeSet<&str>) {
        let count = |of: &BTreeMap<String, usize>| of.get(task).copied().unwrap_or_default();
        let starts = count(&marks.starts);
        let ends = count(&marks.ends);
        if starts > 1 {
            self.find(Promise::RunsOnce, format!("started {starts} times"));
        }
        if self.terminal == Some(TaskState::TaskFinished) && (starts, ends) != (1, 1) {
            self.find(Promise::RunsOnce, format!("finished with {starts} starts and {ends} ends"));
        }
        if starts > 0 && !self.accepted && !self.open {
            self.find(Promise::RefusedIsNot, "ran, but no ACCEPT can have launched it".to_owned());
        }
        let unsent = self.may_stay_unsent && starts == 0 && self.unsent;
        let failed = self.terminal == Some(TaskState::TaskFailed);
        let cut_short = self.may_be_cut_short && failed;
        let not_run = failed || self.terminal == Some(TaskState::TaskDropped);
        let no_space = self.may_lack_space && starts == 0 && self.start_failed && not_run;
        let excused = unsent || cut_short || no_space;
        if self.accepted && self.terminal != Some(TaskState::TaskFinished) && !excused {
            let last = self.last.map_or("nothing", |state| state.as_str_name());
            self.find(Promise::EveryTaskEnds, format!("the last reported state is {last}"));
        }
        let forgotten: Vec<&str> =
            self.uuids.iter().filter(|uuid| !acknowledged.contains(**uuid)).copied().collect();
        if !forgotten.is_empty() {
            self.find(Promise::UpdatesInOrder, format!("never acknowledged: {forgotten:?}"));
        }
    }

    fn find(&mut self, promise: Promise, seen: String) {
        self.found.push((promise, seen));
    }
}

/// Returns true for states which say that the cluster does not have the task, or not any more.
fn is_lost(state: TaskState) -> bool {
    matches!(
        state,
        TaskState::TaskUnknown
            | TaskState::TaskLost
            | TaskState::TaskDropped
            | TaskState::TaskGone
            | TaskState::TaskGoneByOperator
            | TaskState::TaskUnreachable
    )
}

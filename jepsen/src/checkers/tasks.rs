//! Checker for the workloads with tasks, and for the resource accounts of agents.
//!
//! The checker has no I/O: it reads a finished history and the marks that the tasks wrote, and returns the
//! anomalies.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_client::{
    builders::is_terminal,
    v1::{TaskState, task_status::Reason},
};

use crate::{
    checkers::{Anomaly, Promise},
    history::{Entry, Event, Kind, ReportedStatus, TaskRunCounts},
};

/// Rounding tolerance: amounts of resources are multiples of 0.001, but `/state` shows them as floats.
const HALF_A_THOUSANDTH: f64 = 0.0005;

/// Returns all anomalies of tasks and resource accounts in a history, in no particular order.
pub(crate) fn check(entries: &[Entry], marks: &TaskRunCounts) -> Vec<Anomaly> {
    let mut histories: BTreeMap<&str, TaskHistory<'_>> = BTreeMap::new();
    let mut anomalies = Vec::new();
    let acknowledged = acknowledged(entries);
    let mut agents_away = false;
    let mut disk_full = false;
    let mut restored = false;

    for entry in entries {
        match &entry.event {
            Event::Accept { tasks } => {
                for task in tasks {
                    let history = histories.entry(task).or_default();
                    history.framework = entry.process;
                    history.accept(entry.kind);
                    history.may_stay_unsent |= agents_away;
                    history.may_lack_space |= disk_full;
                    history.after_restore = restored;
                }
            }
            Event::Reconcile { tasks } if entry.kind == Kind::Invoke => {
                for task in tasks {
                    histories.entry(task).or_default().reconciled = true;
                }
            }
            Event::FrameworkEnds => {
                for history in histories.values_mut() {
                    if history.framework == entry.process {
                        history.framework_ends();
                    }
                }
            }
            Event::StatusReceived(status) => histories.entry(&status.task).or_default().record(status),
            Event::AgentReboots => {
                for history in histories.values_mut() {
                    history.agent_reboots();
                }
            }
            Event::AgentEnds { .. } | Event::AgentsAway => {
                agents_away = true;
                for history in histories.values_mut() {
                    history.agent_leaves();
                }
            }
            Event::AgentsBack => agents_away = false,
            Event::AgentDiskFull => {
                disk_full = true;
                for history in histories.values_mut() {
                    history.may_lack_space |= history.last.is_none();
                }
            }
            Event::AgentDiskFree => disk_full = false,
            Event::Restored => {
                restored = true;
                for history in histories.values_mut() {
                    history.restore();
                }
            }
            Event::AgentResources { agent, resource, total, allocated }
                if *allocated > total + HALF_A_THOUSANDTH =>
            {
                let seen = format!("{allocated} {resource} are used or offered, the agent has {total}");
                anomalies.push(Anomaly { promise: Promise::NothingTwice, about: agent.clone(), seen });
            }
            Event::AgentResources { .. }
            | Event::Unreadable { .. }
            | Event::Acknowledge { .. }
            | Event::Reconcile { .. }
            | Event::Fault { .. }
            | Event::MasterEnds { .. }
            | Event::DiskAltered { .. }
            | Event::StartedAfterReset { .. }
            | Event::ClusterRecovered { .. }
            | Event::Phase(_)
            | Event::Committed { .. }
            | Event::Term(_)
            | Event::ProbeEnds
            | Event::Request { .. }
            | Event::Diagnosis { .. }
            | Event::Register { .. }
            | Event::Member { .. }
            | Event::MemberList { .. }
            | Event::Stack { .. }
            | Event::Reply { .. }
            | Event::WorkerFaultBegins(_)
            | Event::WorkerFaultEnded
            | Event::Streamed { .. }
            | Event::Stuck { .. }
            | Event::StaleRead { .. } => {}
        }
    }

    for (task, mut history) in histories {
        history.finish(task, marks, &acknowledged);
        for (promise, seen) in history.violations {
            anomalies.push(Anomaly { promise, about: task.to_owned(), seen });
        }
    }
    anomalies
}

/// The uuids of updates whose acknowledgement succeeded at least once, or was in flight when the scheduler
/// ended. In the second case the update arrives again if the acknowledgement was lost.
fn acknowledged(entries: &[Entry]) -> BTreeSet<&str> {
    let mut uuids = BTreeSet::new();
    let mut open = BTreeMap::new();
    for Entry { process, kind, event, .. } in entries {
        match (kind, event) {
            (Kind::Ok, Event::Acknowledge { uuid, .. }) => {
                uuids.insert(uuid.as_str());
            }
            (Kind::Invoke, _) => {
                open.remove(process);
            }
            (Kind::Unknown, Event::Acknowledge { uuid, .. }) => {
                open.insert(process, uuid.as_str());
            }
            (_, Event::FrameworkEnds) => uuids.extend(open.remove(process)),
            _ => {}
        }
    }

    uuids
}

/// State of one task, derived from the history up to the current entry.
#[derive(Default)]
struct TaskHistory<'a> {
    /// True after an ACCEPT was answered with 202, until an update refuses the launch.
    accepted: bool,
    /// Number of ACCEPT calls that contained this task.
    tries: usize,
    /// Number of the framework that launches the task.
    framework: u32,
    /// True if the outcome of an ACCEPT is unknown.
    open: bool,
    /// True if the framework reconciled the task after its last ACCEPT was answered.
    reconciled: bool,
    /// True if the ACCEPT was refused and no other one was sent since.
    refused: bool,
    /// True if the last ACCEPT launched nothing, because the masters knew a live task with this id, and no
    /// update came since.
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
    /// True if an ACCEPT came before a restore, so that the backup may lack its launch.
    may_be_forgotten: bool,
    /// Number of updates at the last restore. The masters have forgotten which of them were acknowledged.
    before_restore: usize,
    violations: Vec<(Promise, String)>,
}

impl<'a> TaskHistory<'a> {
    fn accept(&mut self, kind: Kind) {
        self.unrefused += usize::from(matches!(kind, Kind::Ok | Kind::Unknown));
        match kind {
            Kind::Invoke => {
                self.refused = false;
                self.not_launched = false;
                self.tries += 1;
            }
            Kind::Ok => {
                self.accepted = true;
                self.reconciled = false;
            }
            Kind::Unknown => self.open = true,
            Kind::Fail | Kind::Info => {}
        }
    }

    /// Handles the end of the framework's scheduler. If the task had no update yet, its refusal may have been
    /// lost with the scheduler's stream.
    fn framework_ends(&mut self) {
        if self.accepted && self.last.is_none() {
            self.accepted = false;
            self.open = true;
        }
    }

    /// Records that a machine rebooted, which ends all tasks on it.
    fn agent_reboots(&mut self) {
        self.may_be_cut_short |= self.terminal.is_none();
    }

    /// Handles the restore of a backup. The masters may have forgotten launches and acknowledgements.
    fn restore(&mut self) {
        self.framework_ends();
        self.may_be_forgotten = true;
        self.before_restore = self.uuids.len();
    }

    /// Records that an agent is unreachable. A new leader accepts launches for expected agents, and drops
    /// these launches if the agent does not return in time.
    fn agent_leaves(&mut self) {
        self.may_stay_unsent |= self.last.is_none();
    }

    fn record(&mut self, status: &'a ReportedStatus) {
        self.unsent |= status.is_unsent();
        self.not_launched |= status.not_launched;

        // After a restore, the masters may have taken an earlier task for this one, and have corrected that
        // now.
        let is_corrected =
            self.not_launched && self.last.is_none() && status.is_reconciliation() && is_lost(status.state);

        // If the disk becomes full while the executor starts, the executor ends.
        let without_start = [Reason::ContainerLaunchFailed, Reason::ExecutorTerminated];
        self.start_failed |= status.reason.is_some_and(|reason| without_start.contains(&reason));

        if let Some(uuid) = status.uuid.as_deref() {
            self.on_update(status.state, uuid);
        } else if status.is_refusal() || self.after_restore && (status.is_id_in_use() || is_corrected) {
            self.on_refusal(status.state);
        } else if status.is_unsent() {
            self.on_unsent(status.state);
        } else if status.is_reconciliation() {
            self.on_reconciliation(status.state);
        } else if status.state == TaskState::TaskError || is_lost(status.state) {
            self.report(Promise::AcceptedIsKnown, format!("declared {}", status.state.as_str_name()));
        }
    }

    /// Handles an update from the agent.
    fn on_update(&mut self, state: TaskState, uuid: &'a str) {
        // The newest update may be repeated, and so may any update from before a restore.
        let known = self.uuids.iter().position(|known| *known == uuid);
        if known.is_some_and(|known| known < self.before_restore || known + 1 == self.uuids.len()) {
            return;
        }
        if known.is_some() {
            self.report(Promise::UpdatesInOrder, format!("update {uuid} was repeated after a later one"));
            return;
        }

        self.uuids.push(uuid);
        self.not_launched = false;

        if self.refused {
            self.report(
                Promise::RefusedIsNot,
                format!("{} after its ACCEPT was refused", state.as_str_name()),
            );
        }
        if !self.accepted && !self.open {
            self.report(
                Promise::RefusedIsNot,
                format!("{}, but no ACCEPT can have launched it", state.as_str_name()),
            );
        }
        if let Some(terminal) = self.terminal {
            let seen = format!("{} after {}", state.as_str_name(), terminal.as_str_name());
            self.report(Promise::TerminalIsFinal, seen);
        }

        self.last = Some(state);
        if is_terminal(state) {
            self.terminal = Some(state);
        }
    }

    /// Handles the refusal of an ACCEPT whose offers were no longer valid, or whose task id was still in use.
    /// This is an anomaly if the masters must know that the task was launched.
    fn on_refusal(&mut self, state: TaskState) {
        // Restored masters learn of the task only when its agent reconnects.
        if self.last.is_some() && self.may_be_forgotten {
            return;
        }
        if self.last.is_some() {
            let seen = format!("{}, as if it had not been launched", state.as_str_name());
            self.report(Promise::AcceptedIsKnown, seen);
            return;
        }

        self.accepted = false;
        // The refusal of an ACCEPT can arrive after the next ACCEPT, which may then launch the task.
        self.unrefused = self.unrefused.saturating_sub(1);
        self.refused = self.unrefused == 0;
        self.open |= !self.refused;
    }

    /// Handles the report that the masters gave up the launch and forgot the task.
    fn on_unsent(&mut self, state: TaskState) {
        if self.last.is_some() {
            self.report(
                Promise::AcceptedIsKnown,
                "reported as never sent, but its agent had reported it".to_owned(),
            );
        }
        self.terminal = Some(state);
    }

    fn on_reconciliation(&mut self, state: TaskState) {
        let name = state.as_str_name();
        match self.terminal {
            // The cluster may forget a task after its terminal update was acknowledged.
            Some(terminal) if state != terminal && !is_lost(state) => {
                self.report(Promise::TerminalIsFinal, format!("{name} after {}", terminal.as_str_name()));
            }
            // This answer can overtake the agent's own update, which `finish` still requires.
            None if state == TaskState::TaskDropped && self.may_lack_space && self.last.is_none() => {}
            // Without a reconciliation since the last ACCEPT, this answers an older one, from before the task
            // existed.
            None if self.accepted && (self.reconciled || self.not_launched) && is_lost(state) => {
                self.report(Promise::AcceptedIsKnown, format!("reconciliation says {name}"));
            }
            // The task exists, so one of the ACCEPT calls with an unknown outcome succeeded.
            None if self.tries > 1 && !is_lost(state) => self.accepted = true,
            Some(_) | None => {}
        }
    }

    /// Runs the checks that need the whole history.
    fn finish(&mut self, task: &str, marks: &TaskRunCounts, acknowledged: &BTreeSet<&str>) {
        let count = |of: &BTreeMap<String, usize>| of.get(task).copied().unwrap_or_default();
        let starts = count(&marks.starts);
        let ends = count(&marks.ends);

        if starts > 1 {
            self.report(Promise::RunsOnce, format!("started {starts} times"));
        }
        if self.terminal == Some(TaskState::TaskFinished) && (starts, ends) != (1, 1) {
            self.report(Promise::RunsOnce, format!("finished with {starts} starts and {ends} ends"));
        }
        if starts > 0 && !self.accepted && !self.open {
            self.report(Promise::RefusedIsNot, "ran, but no ACCEPT can have launched it".to_owned());
        }

        // An accepted task must finish, with the exceptions that `Promise::EveryTaskEnds` lists.
        let unsent = self.may_stay_unsent && starts == 0 && self.unsent;
        let failed = self.terminal == Some(TaskState::TaskFailed);
        let cut_short = self.may_be_cut_short && failed;
        let not_run = failed || self.terminal == Some(TaskState::TaskDropped);
        let no_space = self.may_lack_space && starts == 0 && self.start_failed && not_run;
        let excused = unsent || cut_short || no_space;

        if self.accepted && self.terminal != Some(TaskState::TaskFinished) && !excused {
            let last = self.last.map_or("nothing", |state| state.as_str_name());
            self.report(Promise::EveryTaskEnds, format!("the last reported state is {last}"));
        }

        let forgotten: Vec<&str> =
            self.uuids.iter().filter(|uuid| !acknowledged.contains(**uuid)).copied().collect();
        if !forgotten.is_empty() {
            self.report(Promise::UpdatesInOrder, format!("never acknowledged: {forgotten:?}"));
        }
    }

    fn report(&mut self, promise: Promise, seen: String) {
        self.violations.push((promise, seen));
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

#[cfg(test)]
mod tests;

//! Writes the events of machines and stacks, and the failures of tasks, to the leader's log. The state keeps
//! only the newest ones.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use mesarch_cluster_view::{describe_agent_event, describe_problem_end, describe_problem_start, reports};
use mesarch_state::{Change, State, model::stack::EventKind};
use mesarch_types::{AgentId, FrameworkId, TaskId, TaskState};

/// Maximum number of lines in a [`WINDOW`] for each kind and name of event, so that a crash loop hides
/// neither a rollback nor a lost machine. Further events are only counted.
const LINES_MAX: usize = 100;
const WINDOW: Duration = Duration::from_secs(10);
/// Maximum length of a text in a line.
const TEXT_BYTES_MAX: usize = 1024;

/// Finds the events of a log entry by comparing the states before and after it.
#[derive(Debug)]
pub(crate) struct EventLog {
    window_began: Instant,
    /// Number of events in this window, by kind and name.
    counts: BTreeMap<(&'static str, &'static str), usize>,
}

impl Default for EventLog {
    fn default() -> Self {
        Self { window_began: Instant::now(), counts: BTreeMap::new() }
    }
}

impl EventLog {
    /// Starts the next window if it is due.
    pub(crate) fn advance(&mut self, now: Instant) {
        if now < self.window_began + WINDOW {
            return;
        }

        self.window_began = now;
        for ((kind, event), count) in std::mem::take(&mut self.counts) {
            if count > LINES_MAX {
                tracing::warn!(%kind, %event, omitted = count - LINES_MAX, "events were not logged");
            }
        }
    }

    pub(super) fn applied(&mut self, before: &State, after: &State, changes: &[Change]) {
        for event in added(before.master_events(), after.master_events()) {
            self.write("master", event.name(), &after.master_label(event.node), "");
        }
        self.log_problems(before, after);

        if let Some((old, new)) = before.policy_script().zip(after.policy_script()) {
            for event in added(&old.events, &new.events) {
                self.write(
                    "policy",
                    event.name(),
                    after.policy(),
                    event.message.as_deref().unwrap_or_default(),
                );
            }
        }

        // An entry can change an object several times.
        let mut agents = BTreeSet::new();
        let mut stacks = BTreeSet::new();
        let mut tasks = BTreeSet::new();
        for change in changes {
            match change {
                Change::Agent(id) | Change::AgentRemoved(id) if agents.insert(id) => {
                    self.log_agent(before, after, id)
                }
                Change::Stack(name) if stacks.insert(name) => self.log_stack(before, after, name),
                Change::TaskUpdated { framework, task, state: TaskState::Failed }
                    if tasks.insert((framework, task)) =>
                {
                    self.log_failure(before, after, framework, task);
                }
                Change::OomKills { framework, task, count } => {
                    let detail = format!("killed processes: {count}");
                    self.write("task", "oom_kill", &format!("{task} of {framework}"), &detail);
                }
                _ => {}
            }
        }
    }

    fn log_problems(&mut self, before: &State, after: &State) {
        let known = before.problem_records();
        // Nearly all entries leave the records as they are.
        if std::ptr::eq(known, after.problem_records()) {
            return;
        }

        for record in after.problem_records().iter().filter(|record| !known.contains(record)) {
            let (name, detail) = match record.ended {
                None => ("began", describe_problem_start(record)),
                Some(ended) => ("ended", describe_problem_end(record, ended)),
            };
            self.write("problem", name, &record.report.code, &detail);
        }
    }

    fn log_agent(&mut self, before: &State, after: &State, id: &AgentId) {
        let object = |state: &State| format!("{} ({id})", state.host_of(id));
        match (before.remembered_agent(id), after.remembered_agent(id)) {
            (None, _) => self.write("agent", "registered", &object(after), ""),
            (_, None) => self.write("agent", "removed", &object(before), ""),
            (Some(old), Some(new)) => {
                for event in added(&old.events, &new.events) {
                    let (name, detail) = describe_agent_event(event.kind);
                    self.write("agent", name, &object(after), &detail);
                }
            }
        }
    }

    fn log_stack(&mut self, before: &State, after: &State, name: &str) {
        let Some(stack) = after.stack(name) else { return self.write("stack", "removed", name, "") };
        let first = before.stack(name).map_or(0, |old| old.next_event());
        for event in stack.events.iter().filter(|event| event.number >= first) {
            let event_name = match event.kind {
                EventKind::Progress => "progress",
                EventKind::Started => "started",
                EventKind::Ready => "ready",
                EventKind::Stopping => "stopping",
                EventKind::Ended => "ended",
                EventKind::Failed => "failed",
            };
            self.write("stack", event_name, name, &event.message);
        }
    }

    fn log_failure(&mut self, before: &State, after: &State, framework: &FrameworkId, id: &TaskId) {
        // A stack has its own event for the failure.
        let had_failed = before.task(framework, id).is_some_and(|task| task.state == TaskState::Failed);
        if had_failed || after.stack_of(framework).is_some() {
            return;
        }

        let Some(task) = after.task(framework, id) else { return };
        let report = task.statuses.iter().find(|report| report.state == TaskState::Failed);
        let mut detail = format!("on {}", after.host_of(&task.agent));
        if let Some(report) = report {
            detail = format!("{detail}: {}", reports::message(report));
        }
        self.write("task", "failed", &format!("{id} of {framework}"), &detail);
    }

    /// Writes one line. The texts are quoted, so they cannot forge other lines.
    fn write(&mut self, kind: &'static str, event: &'static str, object: &str, detail: &str) {
        if !self.admit(kind, event) {
            return;
        }

        let object = &object[..object.floor_char_boundary(TEXT_BYTES_MAX)];
        let detail = &detail[..detail.floor_char_boundary(TEXT_BYTES_MAX)];
        if matches!(event, "lost" | "silent" | "unreachable") {
            tracing::warn!(%kind, object, %event, detail, "event");
        } else {
            tracing::info!(%kind, object, %event, detail, "event");
        }
    }

    fn admit(&mut self, kind: &'static str, event: &'static str) -> bool {
        let count = self.counts.entry((kind, event)).or_default();
        *count += 1;
        *count <= LINES_MAX
    }
}

/// Returns the new end of a history that drops its oldest events.
fn added<'a, T: PartialEq>(before: &[T], after: &'a [T]) -> &'a [T] {
    let known = after.iter().rposition(|event| Some(event) == before.last());
    &after[known.map_or(0, |position| position + 1)..]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_hides_only_equal_events_of_its_window() {
        let mut log = EventLog::default();
        for number in 0..1000 {
            assert_eq!(log.admit("stack", "failed"), number < LINES_MAX);
        }
        assert!(log.admit("stack", "progress"));

        log.advance(log.window_began + WINDOW / 2);
        assert!(!log.admit("stack", "failed"));
        log.advance(log.window_began + WINDOW);
        assert!(log.admit("stack", "failed"));
    }

    #[test]
    fn each_event_of_a_full_history_is_new_once() {
        assert_eq!(added(&[], &[1]), [1]);
        assert_eq!(added(&[1, 2, 3], &[3, 4, 5]), [4, 5]);
        assert!(added(&[1, 2], &[1, 2]).is_empty());
    }
}

//! Counts of events in the cluster, for the metrics endpoint with the names of Mesos.
//!
//! A master counts only the events of its own terms, so the sum over all masters is the number in the
//! cluster. It serves its counts also when it no longer leads. Exporters replace missing metrics by 0, and
//! would otherwise show a sudden increase when the master leads again.

use std::collections::HashMap;

use mesarch_leader_core::AttachMethod;
use mesarch_proto::mesos::v1::task_status;
use mesarch_state::{Change, State};
use mesarch_telemetry::names;
use mesarch_types::{Reason, Source, TaskState};
use parking_lot::Mutex;

use crate::metrics;

/// Counts of one master.
#[derive(Debug, Default)]
pub(crate) struct EventCounts(Mutex<Counts>);

#[derive(Debug, Default)]
struct Counts {
    outcomes: HashMap<(TaskState, Source, Option<Reason>), u64>,
    agents_registered: u64,
    agents_reregistered: u64,
    agents_removed: u64,
    /// Part of `agents_removed`: agents that did not answer or return.
    agents_unreachable: u64,
}

impl EventCounts {
    /// Counts the events among the changes of a log entry. `state` is the state after the entry.
    pub(crate) fn applied(&self, state: &State, changes: &[Change]) {
        for change in changes {
            match change {
                Change::TaskOutcome { state, source, reason } => {
                    *self.0.lock().outcomes.entry((*state, *source, *reason)).or_default() += 1;
                    metrics::task_outcome(*state, *reason);
                }
                Change::OomKills { count, .. } => {
                    ::metrics::counter!(names::TASK_OOM_KILLS).increment(u64::from(*count));
                }
                Change::AgentRemoved(id) => {
                    let away = state.unreachable_agent(id);
                    let unreachable =
                        away.is_some_and(|away| !away.has_left && !state.is_down(&away.agent.spec.hostname));
                    let mut counts = self.0.lock();
                    counts.agents_removed += 1;
                    counts.agents_unreachable += u64::from(unreachable);
                    metrics::agent_removed(if unreachable { "unreachable" } else { "operator" });
                }
                _ => {}
            }
        }
    }

    /// Counts an agent that was attached.
    pub(crate) fn attached(&self, how: AttachMethod) {
        let mut counts = self.0.lock();
        match how {
            AttachMethod::Registered => counts.agents_registered += 1,
            _ => counts.agents_reregistered += 1,
        }
    }

    /// Returns all counts, with the names of Mesos.
    pub(crate) fn named(&self) -> Vec<(String, f64)> {
        let counts = self.0.lock();
        let mut named = vec![
            ("master/slave_registrations".to_owned(), counts.agents_registered as f64),
            ("master/slave_reregistrations".to_owned(), counts.agents_reregistered as f64),
            ("master/slave_removals".to_owned(), counts.agents_removed as f64),
            ("master/slave_removals/reason_unhealthy".to_owned(), counts.agents_unreachable as f64),
            ("master/slave_unreachable_completed".to_owned(), counts.agents_unreachable as f64),
        ];
        for state in TaskState::ALL.into_iter().filter(|state| state.is_terminal()) {
            let of_state = counts.outcomes.iter().filter(|((outcome, ..), _)| *outcome == state);
            let sum: u64 = of_state.map(|(_, count)| count).sum();
            named.push((format!("master/tasks_{}", short_name(state)), sum as f64));
        }
        for ((state, source, reason), count) in &counts.outcomes {
            named.extend(reason.map(|reason| (outcome_name(*state, *source, reason), *count as f64)));
        }
        named
    }
}

/// Returns the name of a state as in `master/tasks_lost`.
pub(crate) fn short_name(state: TaskState) -> String {
    state.name().trim_start_matches("TASK_").to_lowercase()
}

/// Returns a name such as `master/task_lost/source_master/reason_slave_removed`.
fn outcome_name(state: TaskState, source: Source, reason: Reason) -> String {
    // The numbers are those of the API.
    let source = task_status::Source::try_from(source as i32).map_or("", |source| source.as_str_name());
    let reason = task_status::Reason::try_from(reason as i32).map_or("", |reason| reason.as_str_name());
    let name = format!("master/{}/{source}/{reason}", state.name());
    // Metrics have the names of the older API, in which agents are called slaves.
    name.to_lowercase().replace("_agent", "_slave")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcomes_have_the_names_of_mesos() {
        let lost = outcome_name(TaskState::Lost, Source::Agent, Reason::AgentRemovedByOperator);
        assert_eq!(lost, "master/task_lost/source_slave/reason_slave_removed_by_operator");
    }
}

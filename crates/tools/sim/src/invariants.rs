//! The invariants of the simulation, one file each. The first violation ends the run.

mod accepted_known;
mod capacity_kept;
mod consent_given;
mod data_kept;
mod edits_converge;
mod ends_once;
mod executors_charged;
mod gangs_whole;
mod liveness;
mod places_kept;
mod preemptions_needed;
mod replicas_agree;
mod resources_stored;
mod runs_once;
mod stack_rules;
mod state_sound;
mod terminal_final;
mod updates_in_order;
mod work_done;

use mesarch_agent_core::Record;
use mesarch_state::{Applied, Command, Outcome, State, outcome::LaunchResult};
use mesarch_types::{CommandStamp, FrameworkId, TaskId, TaskState, UpdateUuid};

pub(crate) use capacity_kept::check as check_capacity;
pub(crate) use edits_converge::check as check_edits;
pub(crate) use executors_charged::check as check_executors;
pub(crate) use gangs_whole::check as check_gangs;
pub(crate) use liveness::check as check_liveness;
pub(crate) use replicas_agree::check as check_replicas;
pub(crate) use resources_stored::check as check_resources;
pub(crate) use work_done::unfinished as unfinished_work;

/// The tasks that a command launched.
pub(crate) fn launched<'a>(
    command: &'a Command,
    outcome: &'a Outcome,
) -> impl Iterator<Item = (&'a FrameworkId, &'a TaskId)> {
    let accepted = match (command, outcome) {
        (Command::AcceptOffers(accept), Outcome::Accepted(results)) => Some((accept, results)),
        _ => None,
    };
    accepted.into_iter().flat_map(|(accept, results)| {
        let launched = accept.launches.iter().zip(results);
        let launched = launched.filter(|(_, result)| matches!(result, LaunchResult::Launched(_)));
        launched.map(|(launch, _)| (&accept.framework, launch.task_id()))
    })
}

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{invariant}: {what}")]
pub struct Violation {
    /// The invariant.
    pub invariant: &'static str,
    /// Description of the violation.
    pub what: String,
}

impl Violation {
    pub(crate) fn new(invariant: &'static str, what: impl Into<String>) -> Self {
        Self { invariant, what: what.into() }
    }
}

/// Data for checking the invariants, and the first violation.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    pub(crate) accepted: accepted_known::Accepted,
    pub(crate) stacks: stack_rules::StackRules,
    pub(crate) data: data_kept::Writes,
    pub(crate) consents: consent_given::Consents,
    pub(crate) preemptions: preemptions_needed::Preemptions,
    places: places_kept::Places,
    runs: runs_once::Runs,
    ends: terminal_final::Ends,
    terminal_updates: ends_once::TerminalUpdates,
    updates: updates_in_order::Updates,
    pub(crate) violation: Option<Violation>,
}

/// The part of [`Watch`] that describes the log, and so belongs to a backup.
pub(crate) struct WatchBackup {
    ends: terminal_final::Ends,
    consents: consent_given::Logged,
}

impl Watch {
    pub(crate) fn back_up(&self) -> WatchBackup {
        WatchBackup { ends: self.ends.clone(), consents: self.consents.logged.clone() }
    }

    pub(crate) fn restore(&mut self, state: &State, backup: WatchBackup) {
        self.ends = backup.ends;
        self.consents.restored(state, backup.consents);
    }

    /// Checks the results of a command. `state` is the state after the command.
    pub(crate) fn applied(&mut self, state: &State, command: &Command, applied: &Applied) {
        for (framework, task) in launched(command, &applied.outcome) {
            self.accepted.note(framework.clone(), task.clone());
            self.ends.begin(framework, task);
        }
        let ends = self.ends.check(&applied.changes);
        self.note(ends);
        let once = self.terminal_updates.check(state, command, &applied.outcome);
        self.note(once);
    }

    /// Checks the invariants of stacks. `state` is the state after the command.
    pub(crate) fn check_stacks(
        &mut self,
        state: &State,
        at: CommandStamp,
        command: &Command,
        outcome: &Outcome,
    ) {
        let rules = self.stacks.applied(state, at, command, outcome);
        self.note(rules);
        self.data.applied(state, command, outcome);
        self.places.applied(state, at, command, outcome);
        let places = self.places.check(state, &self.stacks.replicas);
        self.note(places);
    }

    pub(crate) fn check_state(&mut self, state: &State, command: &Command) {
        self.note(state_sound::check(state, command));
    }

    /// Checks that a new leader knows all accepted tasks.
    pub(crate) fn term_began(&mut self, state: &State) {
        let known = self.accepted.check(state);
        self.note(known);
    }

    /// Checks a task that an executor has started.
    pub(crate) fn started(&mut self, framework: &FrameworkId, task: &TaskId, life: u64) {
        let once = self.runs.started(framework, task, life);
        self.note(once);
    }

    /// Records data that an agent has stored.
    pub(crate) fn stored(&mut self, record: &Record) {
        if let Record::Update(key, update) = record {
            self.updates.stored(key, update.uuid);
        }
    }

    /// Checks an update that a scheduler has received.
    pub(crate) fn updated(
        &mut self,
        framework: &FrameworkId,
        task: &TaskId,
        uuid: UpdateUuid,
        state: TaskState,
    ) {
        let in_order = self.updates.check_received(framework, task, uuid, state);
        self.note(in_order);
    }

    pub(crate) fn note(&mut self, result: Result<(), Violation>) {
        if let Err(violation) = result {
            self.violation.get_or_insert(violation);
        }
    }
}

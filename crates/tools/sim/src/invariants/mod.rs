//! The invariants of the simulation, one file each. The first violation ends the run.

mod accepted_known;
mod at_rest;
mod capacity_kept;
mod consent_given;
mod data_kept;
mod ends_once;
mod executors_charged;
mod gangs_whole;
mod liveness;
mod migrations_kept;
mod places_kept;
mod preemptions_needed;
mod replicas_agree;
mod resources_stored;
mod runs_of_job;
mod runs_once;
mod stack_rules;
mod state_sound;
mod terminal_final;
mod updates_in_order;

use std::collections::BTreeMap;

use mesarch_agent_core::Record;
use mesarch_state::{Applied, Command, Outcome, State, outcome::LaunchResult};
use mesarch_types::{CommandStamp, FrameworkId, TaskId, TaskState, UpdateUuid};

pub(crate) use at_rest::check as check_at_rest;
pub(crate) use capacity_kept::check as check_capacity;
pub(crate) use data_kept::{ONE_WRITER_AFTER_REMOVAL, check_slot_has_one_writer};
pub(crate) use ends_once::TerminalUpdates;
pub(crate) use gangs_whole::check as check_gangs;
pub(crate) use replicas_agree::check as check_replicas;
pub(crate) use updates_in_order::Updates;

use self::consent_given::Consents;
use crate::{host::Host, stacks::has_services};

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

/// A violated invariant or promise.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{invariant}: {what}")]
pub struct Violation {
    /// The text of the invariant or promise.
    pub invariant: &'static str,
    /// Description of the violation.
    pub what: String,
}

impl Violation {
    pub(crate) fn new(invariant: &'static str, what: impl Into<String>) -> Self {
        Self { invariant, what: what.into() }
    }
}

pub(crate) fn require(
    holds: bool,
    invariant: &'static str,
    subject: impl std::fmt::Debug,
) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(Violation::new(invariant, format!("{subject:?}"))) }
}

/// Data for checking the invariants, and the violations.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    pub(crate) accepted: accepted_known::Accepted,
    pub(crate) stacks: stack_rules::StackRules,
    pub(crate) runs_of_job: runs_of_job::Runs,
    pub(crate) image_data: data_kept::ImageData,
    pub(crate) migrations: migrations_kept::Migrations,
    /// The history of each stack of services, by its name.
    pub(crate) consents: BTreeMap<String, Consents>,
    pub(crate) preemptions: preemptions_needed::Preemptions,
    places: places_kept::Places,
    runs: runs_once::Runs,
    ends: terminal_final::Ends,
    terminal_updates: TerminalUpdates,
    updates: Updates,

    pub(crate) violation: Option<Violation>,
}

/// The part of [`Watch`] that describes the log, and so belongs to a backup.
pub(crate) struct WatchBackup {
    image_data: data_kept::ImageData,
    consents: BTreeMap<String, consent_given::Logged>,
}

impl Watch {
    pub(crate) fn back_up(&self) -> WatchBackup {
        let consents = self.consents.iter().map(|(stack, consents)| (stack.clone(), consents.logged.clone()));
        WatchBackup { image_data: self.image_data.clone(), consents: consents.collect() }
    }

    /// Follows a restore after the entry at `index`.
    pub(crate) fn restore(&mut self, state: &State, index: u64, mut backup: WatchBackup) {
        self.image_data = backup.image_data;
        for (stack, consents) in &mut self.consents {
            consents.restored(state, backup.consents.remove(stack).unwrap_or_default());
        }
        self.stacks.restored(index);
        self.runs_of_job.restored();
        self.migrations = migrations_kept::Migrations::default();
        self.places = places_kept::Places::default();

        // The guarantees for the tasks of frameworks do not hold across a restore.
        self.accepted = accepted_known::Accepted::default();
        self.ends = terminal_final::Ends::default();
        self.terminal_updates = ends_once::TerminalUpdates::default();
        self.updates.restored_at = index;
    }

    /// Checks the results of a command. `state` is the state after the command.
    pub(crate) fn applied(
        &mut self,
        state: &State,
        hosts: &[Host],
        at: CommandStamp,
        command: &Command,
        applied: &Applied,
    ) {
        let outcome = &applied.outcome;
        for (framework, task) in launched(command, outcome) {
            self.accepted.note(framework.clone(), task.clone());
            self.ends.begin(framework, task);
        }
        self.follow_data(state, hosts, command, outcome);

        let results = [
            self.ends.check(&applied.changes),
            self.terminal_updates.check(state, command, outcome),
            self.preemptions.check(state, command),
            self.stacks.applied(state, at, command, outcome),
            self.runs_of_job.applied(state, at, command, outcome),
            self.places.applied(state, at, command, outcome),
        ];
        for result in results {
            self.note(result);
        }
    }

    fn follow_data(&mut self, state: &State, hosts: &[Host], command: &Command, outcome: &Outcome) {
        if let (Command::ChangeStack(request), Outcome::StackChanged(_)) = (command, outcome)
            && let Some(stack) = state.stack(&request.stack).filter(|stack| has_services(stack))
        {
            self.consents.entry(request.stack.clone()).or_insert_with(|| Consents::new(stack));
        }

        for consents in self.consents.values_mut() {
            consents.applied(state, hosts, command, outcome);
        }
        self.image_data.applied(state, command, outcome);
        self.migrations.applied(state, command, outcome);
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

//! Promises with deadlines, from a user's view.
//!
//! Once a second, the simulator takes a [`Snapshot`]: the room on each agent, the use of each team, and the
//! work that waits. Each promise is a condition on that snapshot which must not last too long, such as "this
//! slot is empty although it has room". A deadline therefore runs only while its preconditions hold, during
//! the faults as well as after them.
//!
//! The checks read the records that users see, and know which machines really work. They do their own
//! arithmetic, and call no code that decides. Where the rules leave a choice, they assume the least favorable
//! one for the waiting work.
//!
//! A promise is split by the obstacle that should not count, such as the team's limit. A failure then
//! names its probable cause.

mod backfill;
mod launches;
mod replacements;
mod room;
mod slots;
mod snapshot;
mod starvation;
mod status;
mod work;

use std::{
    collections::BTreeMap,
    fmt::Display,
    hash::{DefaultHasher, Hash, Hasher},
};

use mesarch_state::{
    Command, Outcome,
    command::{ServiceAction, StepStack},
};
use mesarch_types::{LaunchId, Millis};

pub(crate) use self::launches::Grants;
use self::snapshot::Snapshot;
use crate::{
    coverage::Situation,
    event::Event,
    invariants::{self, Violation},
    world::World,
};

/// Interval between two snapshots.
const INTERVAL: Millis = Millis::from_secs(1);

/// The memory of the checks.
#[derive(Default)]
pub(crate) struct Promises {
    /// The start of each condition that held in the last snapshot, by the hash of its subject.
    conditions: BTreeMap<u64, Millis>,
    launches: launches::Launches,
    backfill: backfill::ExpectedStarts,
    /// The time of the last fault or request.
    last_disturbance: Millis,
    /// True if a deadline runs that may outlast the usual time without faults.
    pub(crate) needs_more_calm: bool,
}

impl Promises {
    pub(crate) fn disturbed(&mut self, now: Millis) {
        self.last_disturbance = now;
    }

    /// Records that an update of a launch has reached a leader that may drop it.
    pub(crate) fn update_met_overload(&mut self, launch: LaunchId) {
        self.launches.reported_in_overload.insert(launch);
    }

    pub(crate) fn back_up(&self) -> Grants {
        self.launches.granted.clone()
    }

    pub(crate) fn restore(&mut self, granted: Grants) {
        self.launches = launches::Launches::default();
        self.launches.granted = granted;
    }
}

/// The clocks of all conditions during the checks of one snapshot. A clock stops, and later starts from zero,
/// if no check names its subject.
struct Deadlines {
    now: Millis,
    /// Each leader gets the whole time.
    term: u64,
    needs_more_calm: bool,
    earlier: BTreeMap<u64, Millis>,
    running: BTreeMap<u64, Millis>,
    violations: Vec<Violation>,
}

impl Deadlines {
    /// Records that a condition holds. Returns the time for which it has held without a break.
    fn elapsed(&mut self, subject: impl Hash) -> Millis {
        let key = self.key(subject);
        let since = self.earlier.get(&key).copied().unwrap_or(self.now);
        self.running.insert(key, since);
        self.now.saturating_sub(since)
    }

    /// Returns true if a condition holds, or has held since the checks began to name its subject.
    fn latch(&mut self, subject: impl Hash, holds: bool) -> bool {
        let is_set = holds || self.earlier.contains_key(&self.key(&subject));
        if is_set {
            self.elapsed(subject);
        }
        is_set
    }

    fn key(&self, subject: impl Hash) -> u64 {
        let mut hasher = DefaultHasher::new();
        (subject, self.term).hash(&mut hasher);
        hasher.finish()
    }

    /// Records that a promise to `subject` is due. It is violated once that has lasted for more than
    /// `seconds`. A change of the circumstances starts the clock again.
    fn expect(
        &mut self,
        promise: &'static str,
        seconds: u64,
        subject: impl Hash + Display,
        circumstances: impl Hash,
    ) {
        let elapsed = self.elapsed((promise, seconds, &subject, circumstances));

        // One report is enough, however long the violation lasts.
        if elapsed == Millis::from_secs(seconds).saturating_add(INTERVAL) {
            self.violations
                .push(Violation::new(promise, format!("{subject} has waited for over {seconds} s")));
        }
    }
}

impl World {
    /// Checks all deadlines. None runs without a leader.
    pub(crate) fn observe(&mut self) {
        self.at(self.now.saturating_add(INTERVAL), Event::Observe);
        let earlier = std::mem::take(&mut self.promises.conditions);
        if self.master.leader.is_none() {
            return;
        }

        let mut deadlines = Deadlines {
            now: self.now,
            term: self.master.term,
            needs_more_calm: false,
            earlier,
            running: BTreeMap::new(),
            violations: Vec::new(),
        };
        let snapshot = Snapshot::take(self);
        let due = slots::due(&snapshot);
        let claims = work::claims(&snapshot);
        let overdue = slots::check(&snapshot, &due, &mut deadlines);
        replacements::check(&snapshot, &mut deadlines);
        work::check(&snapshot, &claims, &mut deadlines);
        starvation::check(&snapshot, &due, &claims, &mut deadlines);
        status::check(&snapshot, &mut deadlines);
        let summary = launches::SnapshotSummary::of(&snapshot, overdue, &mut deadlines);

        let expected_starts = backfill::ExpectedStarts::of(&snapshot);

        let is_new = |hold: &&snapshot::Hold<'_>| {
            deadlines.elapsed(("hold", hold.framework, hold.since)) == Millis::ZERO
        };
        let new_holds: Vec<_> = snapshot.holds.iter().filter(is_new).map(|hold| hold.precedence).collect();
        for precedence in new_holds {
            self.coverage.count_hold(precedence);
        }

        self.promises.launches.last = summary;
        self.promises.backfill = expected_starts;
        self.promises.needs_more_calm = deadlines.needs_more_calm;
        self.promises.conditions = deadlines.running;
        self.report_broken_promises(deadlines.violations);
    }

    /// Checks the promises about offers and launches after a command.
    pub(crate) fn check_command(&mut self, command: &Command, outcome: &Outcome) {
        if let (Command::StepStack(step), Outcome::Done) = (command, outcome) {
            self.count_actions(step);
            self.watch.note(invariants::check_gangs(&self.master.state, &self.works, step));
        }

        let mut violations = launches::check(self, command, outcome);
        violations.extend(backfill::check(self, command, outcome));
        self.report_broken_promises(violations);
    }

    fn count_actions(&mut self, step: &StepStack) {
        for (_, action) in &step.actions {
            match action {
                ServiceAction::SetWait(_, Some(reason)) => self.coverage.count_wait(*reason),
                ServiceAction::RollBack(_) => self.coverage.count(Situation::AutomaticRollback),
                _ => {}
            }
        }
    }

    fn report_broken_promises(&mut self, violations: Vec<Violation>) {
        for violation in violations {
            let what = format!("{}\n{}", violation.what, self.describe());
            self.watch.note(Err(Violation { what, ..violation }));
        }
    }

    /// Describes the agents, the teams and the waiting work, for the message of a failure.
    pub(crate) fn describe(&self) -> String {
        Snapshot::take(self).to_string()
    }
}

//! Deadlines in order of time. An entry may be out of date, so the handler checks the task or run when it is
//! due.

use std::collections::BTreeSet;

use mesarch_types::{Millis, TaskKey};

use crate::{ExecutorKey, Run};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Deadline {
    /// The oldest update of a task must be repeated.
    Repeat(TaskKey),
    /// The deadline of an executor run has passed.
    Run(ExecutorKey),
    /// A victim should have ended by now.
    Victim(Run),
    /// A launch has waited too long for room.
    Room,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Deadlines(BTreeSet<(Millis, Deadline)>);

impl Deadlines {
    pub(crate) fn set(&mut self, at: Millis, deadline: Deadline) {
        self.0.insert((at, deadline));
    }

    pub(crate) fn cancel(&mut self, at: Millis, deadline: Deadline) {
        self.0.remove(&(at, deadline));
    }

    pub(crate) fn next(&self) -> Option<Millis> {
        self.0.first().map(|(at, _)| *at)
    }

    /// Removes and returns the earliest deadline that is due at `now`.
    pub(crate) fn pop_due(&mut self, now: Millis) -> Option<(Millis, Deadline)> {
        if self.next()? > now {
            return None;
        }
        self.0.pop_first()
    }
}

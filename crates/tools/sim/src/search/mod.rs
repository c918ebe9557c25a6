//! Runs the real cores through every order of the events in the life of one task.
//!
//! Random seeds reach many features, but only some of the orders in which messages can arrive. This search
//! has one agent, one framework and one task, and tries all orders. It visits each state of the whole system
//! once, depth first. Two states are equal if their debug texts have the same hash.
//!
//! | file | content |
//! |---|---|
//! | `system.rs` | the cores, the queues between them, and the steps that are possible in a state |
//! | `masters.rs` | the log, the leader and the scheduler |
//! | `machine.rs` | the agent and the executor |
//!
//! Safety is checked in each step. Liveness is checked in each state in which nothing more has to happen.
//!
//! Time passes only for the leader's batches, so no timeout expires. Each queue keeps its order. A failure
//! drops what is queued, which covers every loss, because any prefix may have been delivered before.

mod machine;
mod masters;
mod system;

use std::{
    cell::OnceCell,
    collections::BTreeSet,
    fmt::{self, Write},
    hash::{DefaultHasher, Hasher},
    rc::Rc,
};

use self::system::{Step, System};
use crate::Violation;

/// The limits of a search. The failures count for one run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bounds {
    /// Deaths of the leader.
    pub failovers: u8,
    /// Crashes of the agent's process, which its executor survives.
    pub agent_restarts: u8,
    /// If true, the executor and the scheduler subscribe, receive and exit without delay. That leaves far
    /// fewer orders.
    pub has_prompt_clients: bool,
}

/// The result of a search.
#[derive(Clone, Debug, Default)]
pub struct Exploration {
    /// Number of different states.
    pub states: usize,
    /// Number of steps that were tried.
    pub steps: u64,
    /// Number of states in which nothing more has to happen.
    pub states_at_rest: u64,
    /// The first violation. Its text lists the steps that lead to it.
    pub violation: Option<Violation>,
}

/// Visits all states within the bounds, or ends at the first violation.
pub fn search(bounds: Bounds) -> Exploration {
    let mut search = Search::default();
    if let Err(violation) = System::new(bounds).and_then(|system| search.visit(&system)) {
        let what = format!("{}\nafter {:?}", violation.what, search.path);
        search.result.violation = Some(Violation { what, ..violation });
    }
    Exploration { states: search.visited.len(), ..search.result }
}

#[derive(Default)]
struct Search {
    visited: BTreeSet<u64>,
    /// The steps from the start to the present state.
    path: Vec<Step>,
    result: Exploration,
}

impl Search {
    fn visit(&mut self, system: &System) -> Result<(), Violation> {
        if !self.visited.insert(fingerprint(system)) {
            return Ok(());
        }

        let steps = system.possible_steps();
        if steps.iter().all(|step| step.is_optional()) {
            self.result.states_at_rest += 1;
            system.check_at_rest()?;
        }

        for step in steps {
            self.result.steps += 1;
            self.path.push(step);

            let mut next = system.clone();
            next.take(step)?;
            self.visit(&next)?;
            self.path.pop();
        }
        Ok(())
    }
}

/// Hashes the debug text of a value. The cores have no `Hash`, and a summary could miss a field.
fn fingerprint(value: &impl fmt::Debug) -> u64 {
    let mut text = String::with_capacity(16 << 10);
    write!(text, "{value:?}").expect("a string accepts any text");

    let mut hasher = DefaultHasher::new();
    hasher.write(text.as_bytes());
    hasher.finish()
}

/// A part of the system that states share until it changes. Its debug text is its cached fingerprint.
struct Shared<T>(Rc<(T, OnceCell<u64>)>);

impl<T: Clone> Shared<T> {
    fn new(value: T) -> Self {
        Self(Rc::new((value, OnceCell::new())))
    }

    fn get(&self) -> &T {
        &self.0.0
    }

    fn get_mut(&mut self) -> &mut T {
        let (value, fingerprint) = Rc::make_mut(&mut self.0);
        fingerprint.take();
        value
    }
}

impl<T> Clone for Shared<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: fmt::Debug> fmt::Debug for Shared<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (value, cached) = &*self.0;
        cached.get_or_init(|| fingerprint(value)).fmt(f)
    }
}

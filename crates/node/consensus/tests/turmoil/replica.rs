//! The masters' real state machine, and a client that proposes random commands for it.
//!
//! Each command carries a unique number. A replica lists these numbers beside its state, so that the checks
//! can tell which commands it has applied, and in which order.

use std::io::{self, Read, Write};
use std::sync::Arc;

use bytes::Bytes;
use mesarch_consensus::{Clock, Corrupt, EntryContext, LogPosition, Machine, Stamp};
use mesarch_state::{Command, FEATURE_LEVEL_MAX, State, command::BeginTerm, snapshot};
use parking_lot::Mutex;

use crate::commands::{Choice, Driver};

/// Number of commands between two comparisons of the nodes' states.
const CHECKPOINT_EVERY: usize = 50;

/// The result of all commands that a node has applied.
#[derive(Clone)]
pub(crate) struct Content {
    pub(crate) numbers: Vec<u64>,
    pub(crate) state: State,
}

impl Default for Content {
    fn default() -> Self {
        Self { numbers: Vec::new(), state: State::new() }
    }
}

/// The state machine of one process. The outcome of a command is the position of its number.
#[derive(Clone, Default)]
pub(crate) struct Replica(pub(crate) Arc<Mutex<Content>>);

impl Machine for Replica {
    type Outcome = usize;
    type Frozen = Content;

    async fn apply(&mut self, entry: EntryContext, commands: Vec<Bytes>) -> Result<Vec<usize>, Corrupt> {
        let mut content = self.0.lock();
        let mut places = Vec::new();
        for (position, bytes) in commands.iter().enumerate() {
            let (number, command) = bytes.split_first_chunk().unwrap();
            content.state.apply(entry.at(position), Command::decode(command).unwrap());
            places.push(content.numbers.len());
            content.numbers.push(u64::from_le_bytes(*number));
        }
        Ok(places)
    }

    fn freeze(&self) -> Content {
        self.0.lock().clone()
    }

    fn is_checkpoint(&self) -> bool {
        self.0.lock().numbers.len().is_multiple_of(CHECKPOINT_EVERY)
    }

    fn digest(frozen: Content) -> u128 {
        frozen.state.digest()
    }

    fn encode(frozen: Content, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&(frozen.numbers.len() as u64).to_le_bytes())?;
        for number in &frozen.numbers {
            out.write_all(&number.to_le_bytes())?;
        }
        snapshot::encode(&frozen.state, out)
    }

    fn restore(&mut self, input: &mut dyn Read, _: LogPosition) -> Result<(), Corrupt> {
        let count = read_number(input)?;
        let numbers = (0..count).map(|_| read_number(input)).collect::<Result<_, _>>()?;
        let state = snapshot::decode(input).map_err(|error| Corrupt::new(error.to_string()))?;
        *self.0.lock() = Content { numbers, state };
        Ok(())
    }
}

fn read_number(input: &mut dyn Read) -> Result<u64, Corrupt> {
    let mut bytes = [0; 8];
    input.read_exact(&mut bytes).map_err(|error| Corrupt::new(error.to_string()))?;
    Ok(u64::from_le_bytes(bytes))
}

/// Returns a clock that shows the virtual time.
pub(crate) fn clock() -> Clock {
    Arc::new(|| {
        let now_ms = turmoil::sim_elapsed().unwrap_or_default().as_millis() as u64;
        Stamp { cluster_ms: now_ms, wall_ms: now_ms }
    })
}

/// The client of a leader. Its commands concern agents, frameworks, offers, tasks, stacks and settings.
pub(crate) struct Proposer {
    driver: Driver,
    begin_term: BeginTerm,
}

impl Proposer {
    pub(crate) fn new(has_stacks: bool) -> Self {
        let driver = Driver::new(has_stacks);
        let cluster = driver.state.cluster().unwrap();
        let begin_term =
            BeginTerm { cluster, incarnation: 1, level: FEATURE_LEVEL_MAX, policy: None, election: None };
        Self { driver, begin_term }
    }

    /// Returns an encoded command that is probably valid in the state of the leader of `term`.
    pub(crate) fn next(&mut self, number: u64, state: State, term: u64, choice: Choice) -> Bytes {
        let command = if state.term() == term {
            self.driver.at.term = term;
            self.driver.at.now = state.now();
            self.driver.state = state;
            self.driver.next(choice)
        } else {
            Command::BeginTerm(self.begin_term.clone())
        };
        [&number.to_le_bytes()[..], &command.encode()].concat().into()
    }
}

//! A version of the state for readers.

use crate::State;

/// The state after a log entry. Readers can keep it for as long as they need.
#[derive(Clone, Debug)]
pub struct Published {
    /// The state after the entry at `index`.
    pub state: State,
    /// Log index of the last applied entry.
    pub index: u64,
}

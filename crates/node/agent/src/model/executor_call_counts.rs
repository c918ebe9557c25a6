//! Counters for calls of executors.

/// Calls of executors since the start of the agent, in the categories of Mesos' metrics. The history counts
/// accepted updates.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Calls {
    pub(crate) messages: u64,
    pub(crate) messages_refused: u64,
    pub(crate) updates_refused: u64,
}

impl Calls {
    /// Counts one call.
    pub(crate) fn count(&mut self, is_message: bool, is_taken: bool) {
        match (is_message, is_taken) {
            (true, true) => self.messages += 1,
            (true, false) => self.messages_refused += 1,
            (false, true) => {}
            (false, false) => self.updates_refused += 1,
        }
    }
}

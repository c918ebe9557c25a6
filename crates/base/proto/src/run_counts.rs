//! The numbers of a run's tasks, as the command line and the web UI show them.

use std::fmt;

use crate::cluster::RunCounts;

impl RunCounts {
    /// Number of tasks that have a result.
    pub fn finished(&self) -> u32 {
        self.succeeded + self.failed
    }
}

/// Lists the states that have tasks, as in `7 succeeded, 2 running`.
impl fmt::Display for RunCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = [
            (self.succeeded, "succeeded"),
            (self.failed, "failed"),
            (self.stopped, "stopped"),
            (self.running, "running"),
            (self.queued, "queued"),
        ];
        let present = counts.iter().filter(|(count, _)| *count > 0);
        let parts: Vec<String> = present.map(|(count, state)| format!("{count} {state}")).collect();
        f.write_str(&parts.join(", "))
    }
}

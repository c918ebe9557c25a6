//! Ends containers whose first process is a shell.
//!
//! The kernel does not deliver a signal to the first process of a container unless the process handles it. A shell would
//! therefore run its next commands when its programs end. If it exits instead, the kernel kills the other programs before their
//! grace period is over.

use rustix::process::Signal;
use tokio::task::spawn_blocking;

use crate::process::{ProcessId, ProcessState, TaskProcesses, handles, read_text, send, tree};

/// Process names of shells. Other programs may wait for a signal without a visible handler, so they must not be stopped.
const SHELLS: [&str; 5] = ["sh", "ash", "bash", "dash", "zsh"];

/// A shell without a handler for the signal that ends its container.
pub(crate) struct InitShell(ProcessId);

impl InitShell {
    /// Returns `None` unless the first process of a container is such a shell.
    pub(crate) fn find(first: &ProcessId, signal: Signal) -> Option<Self> {
        let is_shell = SHELLS.contains(&read_text(first.pid, "comm").ok()?.trim_end());
        let is_found = is_shell && signal != Signal::KILL && !handles(first.pid, signal).ok()?;
        (is_found && first.fate().ok()? == ProcessState::Runs).then(|| Self(first.clone()))
    }

    /// Stops the shell, sends the signal to its programs, and kills the shell when they have ended.
    pub(crate) async fn terminate(self, signal: Signal) {
        let shell = self.0.pid;
        send(shell, Signal::STOP);
        let programs = spawn_blocking(move || {
            let programs =
                tree(Some(shell), TaskProcesses::Group(shell)).into_iter().filter(|pid| *pid != shell);
            let programs: Vec<_> = programs.filter_map(|pid| ProcessId::of(pid).ok()).collect();
            programs.iter().for_each(|program| send(program.pid, signal));
            programs
        });
        for program in programs.await.unwrap_or_default() {
            program.ended_at_last().await;
        }
        if self.0.fate_at_last().await == ProcessState::Runs {
            send(shell, Signal::KILL);
        }
    }
}

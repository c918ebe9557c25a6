//! Ends containers whose first process is a shell.
//!
//! The kernel does not deliver a signal to the first process of a container unless the process handles it. A
//! shell would therefore run its next commands when its programs end. If it exits instead, the kernel kills
//! the other programs before their grace period is over.

use rustix::process::Signal;
use tokio::task::spawn_blocking;

use crate::process::{ProcessId, ProcessState, TaskProcesses, handles, ignores, read_text, send, tree};

/// Names of shells. Other programs may wait for a signal without a visible handler, so they must not be
/// stopped.
const SHELLS: [&str; 5] = ["sh", "ash", "bash", "dash", "zsh"];

/// A shell that neither handles nor ignores the signal that ends its container.
pub(crate) struct InitShell(ProcessId);

impl InitShell {
    /// Returns `None` unless the first process of a container is such a shell.
    pub(crate) fn find(first: &ProcessId, signal: Signal) -> Option<Self> {
        // For a script, the first argument is its interpreter.
        let arguments = read_text(first.pid, "cmdline").ok()?;
        let is_shell = SHELLS.contains(&arguments.split('\0').next()?.rsplit('/').next()?);
        let has_default_action = !handles(first.pid, signal).ok()? && !ignores(first.pid, signal).ok()?;
        let is_found = is_shell && signal != Signal::KILL && has_default_action;
        (is_found && first.read_state().ok()? == ProcessState::Runs).then(|| Self(first.clone()))
    }

    /// Stops the shell, sends the signal to its programs, and kills the shell when they have ended.
    pub(crate) async fn terminate(self, signal: Signal) {
        let shell = self.0.pid;
        send(shell, Signal::STOP);
        let programs = spawn_blocking(move || {
            let programs =
                tree(Some(shell), TaskProcesses::Group(shell)).into_iter().filter(|pid| *pid != shell);
            let programs: Vec<_> = programs.filter_map(|pid| ProcessId::of(pid).ok()).collect();
            for program in &programs {
                send(program.pid, signal);
            }
            programs
        });
        for program in programs.await.unwrap_or_default() {
            program.ended_at_last().await;
        }
        if self.0.read_state_with_retries().await == ProcessState::Runs {
            send(shell, Signal::KILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        io::Read,
        process::{Command, Stdio},
    };

    use super::*;

    #[test]
    fn shells_of_scripts_count_unless_they_have_a_trap() {
        let script = tempfile::NamedTempFile::new().unwrap();
        for (trap, is_found) in [(":", true), ("trap : TERM", false), ("trap '' TERM", false)] {
            // The new name is what the kernel gives to a script that is started by its own path.
            fs::write(&script, format!("printf entry.sh > /proc/self/comm; {trap}; echo; read line"))
                .unwrap();
            let mut shell = Command::new("/bin/sh");
            let mut child =
                shell.arg(script.path()).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
            let found = InitShell::find(&ProcessId::of(child.id().cast_signed()).unwrap(), Signal::TERM);
            child.kill().unwrap();
            child.wait().unwrap();
            assert_eq!(found.is_some(), is_found, "{trap}");
        }
    }
}

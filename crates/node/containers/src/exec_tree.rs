//! Signals a check or a session in a container, without leaving orphans.
//!
//! The first process of a container inherits the children of each process that ends there, even dead ones.
//! PostgreSQL takes an unknown child that a signal has ended for a crashed backend, and resets all
//! connections. A shell must therefore reap its programs before it ends. It must not run any further, because
//! it would start the next command of its script.
//!
//! So all processes of the command are stopped, and end from the leaves to the root. Each parent runs one
//! system call at a time, under `ptrace`, until it has reaped its children. Processes that are orphans
//! already get no signal.
//!
//! An init process in each container would be simpler, but some images must be the first process themselves.

use std::{
    collections::BTreeSet,
    thread,
    time::{Duration, Instant},
};

use nix::{
    sys::{
        ptrace,
        wait::{WaitPidFlag, WaitStatus, waitpid},
    },
    unistd::Pid,
};
use rustix::process::Signal;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::process::{ProcessId, Stat, handles, ignores, processes, send};

/// The signals with which users end a command.
const ENDING: [Signal; 5] = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::KILL];
/// Maximum time for the processes of a command to stop. Then the search for further ones ends.
const STOP_WITHIN: Duration = Duration::from_secs(5);
/// Maximum time for a parent to reap its children. Then it ends anyway.
const REAP_WITHIN: Duration = Duration::from_secs(3);
/// Maximum time for which SIGKILL waits for all parents together.
const KILL_WITHIN: Duration = Duration::from_secs(15);
/// Pause between two looks at a process.
const PAUSE: Duration = Duration::from_millis(2);

/// A stopped process of the command.
struct Member {
    process: ProcessId,
    children: Vec<ProcessId>,
}

/// Sends the signals of one command, with one thread at a time.
#[derive(Default)]
pub(crate) struct TreeSignaller {
    /// Tells the thread to leave the remaining parents to the next signal.
    superseded: CancellationToken,
    /// Reports the end of the thread.
    done: Option<oneshot::Receiver<()>>,
}

impl TreeSignaller {
    /// Sends a signal to a command and its descendants. Waits only for SIGKILL, because a program may take
    /// any time to obey another signal.
    pub(crate) async fn signal(&mut self, root: ProcessId, signal: Signal) {
        self.superseded.cancel();
        self.join().await;

        self.signal_in_background(root, signal);
        if signal == Signal::KILL {
            self.join().await;
        }
    }

    /// Like [`Self::signal`], without any wait. The thread ends with the command at the latest.
    pub(crate) fn signal_in_background(&mut self, root: ProcessId, signal: Signal) {
        std::mem::take(&mut self.superseded).cancel();
        let superseded = self.superseded.clone();
        let (done, receiver) = oneshot::channel();
        self.done = Some(receiver);

        let pid = root.pid;
        let spawned = thread::Builder::new().spawn(move || {
            signal_leaves_first(root, signal, &superseded);
            let _ = done.send(());
        });
        if let Err(error) = spawned {
            tracing::warn!(%error, "cannot start a thread; signalling only the first process of a command");
            send(pid, signal);
        }
    }

    async fn join(&mut self) {
        if let Some(done) = self.done.take() {
            // Fails only if the thread could not start.
            let _ = done.await;
        }
    }
}

fn signal_leaves_first(root: ProcessId, signal: Signal, superseded: &CancellationToken) {
    let began = Instant::now();
    let is_late = || signal == Signal::KILL && began.elapsed() > KILL_WITHIN;

    let mut parents = Vec::new();
    for member in stop_all(root).into_iter().rev() {
        if !member.children.is_empty() && is_fatal(member.process.pid, signal) {
            parents.push(member);
        } else {
            deliver(&member.process, signal);
        }
    }

    for parent in &parents {
        let must_wait = || runs(&parent.process) && parent.children.iter().any(runs) && !is_late();
        while must_wait() && !superseded.is_cancelled() {
            thread::sleep(PAUSE);
        }
        if superseded.is_cancelled() {
            return;
        }

        if runs(&parent.process) && !is_late() {
            // The end of a thread releases the process that it traces, in whichever state that is.
            thread::scope(|scope| {
                let _ = thread::Builder::new().spawn_scoped(scope, || end_after_reaping(parent, signal));
            });
        }
        deliver(&parent.process, signal);
    }
}

/// Stops a process and its descendants. Returns parents before their children.
fn stop_all(root: ProcessId) -> Vec<Member> {
    let began = Instant::now();
    let mut members = Vec::new();
    let mut generation = vec![root];
    while !generation.is_empty() {
        for process in generation.iter().filter(|process| runs(process)) {
            send(process.pid, Signal::STOP);
        }
        let may_fork = |process: &ProcessId| process.stat().is_some_and(|stat| stat.is_active());
        while generation.iter().any(may_fork) && began.elapsed() < STOP_WITHIN {
            thread::sleep(PAUSE);
        }

        let parents: BTreeSet<_> =
            generation.iter().filter(|process| runs(process)).map(|process| process.pid).collect();
        let mut found =
            if began.elapsed() < STOP_WITHIN { processes().unwrap_or_default() } else { Vec::new() };
        found.retain(|(_, stat)| parents.contains(&stat.parent));

        for process in std::mem::take(&mut generation) {
            let children = children_of(process.pid, &found);
            generation.extend(children.iter().cloned());
            members.push(Member { process, children });
        }
    }
    members
}

/// Selects the children of a process, also the dead ones.
pub(crate) fn children_of(parent: i32, all: &[(i32, Stat)]) -> Vec<ProcessId> {
    let children = all.iter().filter(|(_, stat)| stat.parent == parent);
    children.filter_map(|(pid, _)| ProcessId::of(*pid).ok()).collect()
}

/// Lets a stopped parent reap its dead children, and then signals it. Where `ptrace` is forbidden, the parent
/// runs freely for this moment.
fn end_after_reaping(parent: &Member, signal: Signal) {
    let pid = Pid::from_raw(parent.process.pid);
    let seized = ptrace::seize(pid, ptrace::Options::PTRACE_O_TRACESYSGOOD);
    if let Err(error) = seized.and_then(|()| ptrace::interrupt(pid)) {
        tracing::debug!(%error, "cannot trace a process of a command");
    }
    send(parent.process.pid, Signal::CONT);

    // Never take a status that another thread of this process waits for.
    let flags = WaitPidFlag::WNOHANG | WaitPidFlag::__WNOTHREAD;
    let began = Instant::now();
    while runs(&parent.process) && began.elapsed() < REAP_WITHIN {
        // In this order, the parent never continues after the system call that reaps its last child.
        let status = waitpid(pid, Some(flags));
        if parent.children.iter().all(|child| child.stat().is_none()) {
            break;
        }

        let pending = match status {
            Ok(WaitStatus::Stopped(_, pending)) => Some(pending),
            Ok(WaitStatus::PtraceSyscall(_) | WaitStatus::PtraceEvent(..)) => None,
            _ => {
                thread::sleep(PAUSE);
                continue;
            }
        };
        // Fails if the parent has ended.
        let _ = ptrace::syscall(pid, pending);
    }
    deliver(&parent.process, signal);
}

/// Returns true if the signal would end the process at once.
fn is_fatal(pid: i32, signal: Signal) -> bool {
    let survives = handles(pid, signal).unwrap_or(false) || ignores(pid, signal).unwrap_or(false);
    ENDING.contains(&signal) && !survives
}

/// Signals a stopped process, and lets it react.
fn deliver(process: &ProcessId, signal: Signal) {
    if runs(process) && signal != Signal::STOP {
        send(process.pid, signal);
        send(process.pid, Signal::CONT);
    }
}

fn runs(process: &ProcessId) -> bool {
    process.stat().is_some_and(|stat| stat.is_alive())
}

#[cfg(test)]
mod tests {
    use std::{
        io::{self, Read},
        os::unix::process::ExitStatusExt,
        process::{Command, Stdio},
    };

    use super::*;
    use crate::process::read_text;

    /// Signals a script when it has printed one byte, and returns its further output. Its shell must reap a
    /// child, and end by the last signal.
    async fn interrupt(script: &str, signals: &[Signal]) -> String {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", script]).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut shell = command.spawn().unwrap();
        let mut output = shell.stdout.take().unwrap();
        output.read_exact(&mut [0]).unwrap();

        let root = ProcessId::of(shell.id().cast_signed()).unwrap();
        let mut signaller = TreeSignaller::default();
        for signal in signals {
            let sent = signaller.signal(root.clone(), *signal);
            tokio::time::timeout(Duration::from_secs(60), sent).await.unwrap();
        }
        signaller.join().await;
        let rest = io::read_to_string(output).unwrap();

        // This field counts the page faults of reaped children.
        let stat = read_text(root.pid, "stat").unwrap();
        assert_eq!(shell.wait().unwrap().signal(), signals.last().map(|signal| signal.as_raw()), "{script}");
        assert_ne!(stat.split(' ').nth(10), Some("0"), "{script}");
        rest
    }

    #[tokio::test]
    async fn a_shell_reaps_its_programs_and_runs_no_further_command() {
        for script in ["HANG || echo late", "while :; do HANG; done", "(HANG; echo late) | cat; echo late"] {
            let script = script.replace("HANG", "(echo; exec sleep 600)");
            for signal in [Signal::KILL, Signal::TERM] {
                assert_eq!(interrupt(&script, &[signal]).await, "", "{script}");
            }
        }
    }

    #[tokio::test]
    async fn a_shell_outlasts_a_program_that_cleans_up() {
        let script =
            "(trap 'sleep 0.1; echo clean; exit 5' TERM; echo; while :; do sleep 0.1; done); echo late";
        assert_eq!(interrupt(script, &[Signal::TERM]).await, "clean\n");
    }

    #[tokio::test]
    async fn a_signal_ends_the_thread_of_an_ignored_one() {
        let script = "(trap '' TERM; echo; exec sleep 600); echo late";
        assert_eq!(interrupt(script, &[Signal::TERM, Signal::TERM, Signal::KILL]).await, "");
    }
}

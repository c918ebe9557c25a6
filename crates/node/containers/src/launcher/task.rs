//! Runs the main program of a task with the launcher, and tracks everything that the program starts.

use std::{io, os::fd::OwnedFd, process::Stdio, sync::Arc};

use futures::future::join_all;
use mesarch_proto::mesos::v1::TaskInfo;
use nix::unistd::User;
use rustix::process::Signal;

use super::{Launch, Program, ProgramInput, SUBCOMMAND};
use mesarch_mesos_api::command_exit::CommandExit;

use crate::{
    Container, ContainerKind, Ending, Signals,
    cgroup::{Cgroup, Limits, MemoryWatch, memory_exceeded},
    container::unless_killed,
    output::OutputPipe,
    process::{ProcessId, TaskProcesses, adopts_orphans, kill_descendants, send, signal_tree, tree},
    terminal::Terminal,
};

/// The first process of a task. It is a child of the executor.
pub(crate) struct TaskProcess {
    launch: Launch,
    group: Option<Cgroup>,
    memory: Option<MemoryWatch>,
    outputs: Vec<OutputPipe>,
}

impl TaskProcess {
    /// Starts the program of a container. `program` gets the user of the container, and may block.
    pub(crate) async fn start(
        container: &Arc<Container>,
        signals: &mut Signals,
        program: impl FnOnce(&Container, Option<&User>) -> io::Result<Program> + Send + 'static,
    ) -> io::Result<Self> {
        let (mut process, program, user_side) =
            container.blocking(|container| Self::spawn(container, program)).await?;
        let started = unless_killed(signals, process.launch.run(&program)).await;
        drop(user_side);
        let Err(error) = started else { return Ok(process) };
        process.signal(Signal::KILL);
        process.launch.child.wait().await?;
        process.finish(container).await;
        Err(error)
    }

    /// Creates the control group and the output files, and starts the launcher. Also returns the user side of
    /// the program's terminal, which must stay open until the program has opened it. Blocking.
    fn spawn(
        container: &Container,
        program: impl FnOnce(&Container, Option<&User>) -> io::Result<Program>,
    ) -> io::Result<(Self, Program, Option<OwnedFd>)> {
        let group = container.group();
        let terminal = container.task.container.as_ref().and_then(|info| info.tty_info.as_ref());
        if terminal.is_some() && group.is_none() {
            // Its processes leave the session of the executor, so they could survive it.
            return Err(io::Error::other("terminals for tasks need an agent with control groups"));
        }
        let processes = group.as_ref().map(Cgroup::create_task).transpose()?;
        group.as_ref().map_or(Ok(()), |group| limit_alone(group, &container.task))?;
        let memory = group.as_ref().map(Cgroup::watch_memory);
        let owner = container.owner(None)?;
        let [stdout, stderr] = container.outputs(owner.as_ref())?;
        let mut program = program(container, owner.as_ref())?;
        let mut launcher = container.run.settings.command(SUBCOMMAND, processes.as_ref());
        let (outputs, user_side) = match terminal {
            Some(info) => {
                let Terminal { controller, path, user_side } = Terminal::open(info, owner.as_ref())?;
                launcher.stdout(Stdio::null()).stderr(Stdio::null());
                program.input = ProgramInput::Terminal(path);
                (vec![OutputPipe::of_terminal(controller, stdout)?], Some(user_side))
            }
            None => {
                // A program with a terminal leads a session instead.
                launcher.process_group(0);
                let (out, stdout) = OutputPipe::new(stdout)?;
                let (err, stderr) = OutputPipe::new(stderr)?;
                launcher.stdout(out).stderr(err);
                (vec![stdout, stderr], None)
            }
        };
        Ok((Self { launch: Launch::spawn(launcher)?, group, memory, outputs }, program, user_side))
    }

    pub(crate) fn pid(&self) -> i32 {
        self.launch.pid
    }

    /// Waits until the first process has ended, and kills the others. `deliver` passes on each signal.
    /// Cancel-safe, and can be called again.
    pub(crate) async fn wait(
        &mut self,
        signals: &mut Signals,
        mut deliver: impl FnMut(&Self, Signal),
    ) -> io::Result<Ending> {
        let mut is_over = false;
        let mut terminating = Vec::new();
        let status = loop {
            tokio::select! {
                biased;
                status = self.launch.child.wait() => break status,
                // As in Mesos, the limit ends the whole task, because the rest of it may not work any more.
                () = memory_exceeded(self.memory.as_ref()), if !is_over => {
                    is_over = true;
                    self.signal(Signal::KILL);
                }
                Some(signal) = signals.recv() => {
                    terminating = if signal == Signal::KILL { Vec::new() } else { self.processes() };
                    deliver(self, signal);
                }
            }
        };
        // A shell ends at once after SIGTERM, but its programs need the grace period.
        tokio::select! {
            () = all_ended(terminating) => {}
            Some(_) = signals.recv() => {}
        }
        self.signal(Signal::KILL);
        let exceeded_memory_mb = self.memory.as_ref().and_then(MemoryWatch::exceeded_mb);
        Ok(Ending { exit: CommandExit::of(status?), exceeded_memory_mb, ..Ending::default() })
    }

    /// Sends a signal to all processes of the task. The sessions of operators get only SIGKILL, as in a
    /// container. Blocking.
    pub(crate) fn signal(&self, signal: Signal) {
        if signal != Signal::KILL {
            for process in self.processes() {
                send(process.pid, signal);
            }
            return;
        }

        signal_tree(self.launch.child.id().map(|_| self.pid()), self.scope(), signal);
        // Processes of root can leave the control group.
        signal_tree(None, TaskProcesses::Group(self.pid()), signal);
    }

    /// The processes of the running task, without the sessions of operators. Blocking.
    fn processes(&self) -> Vec<ProcessId> {
        let first = self.launch.child.id().map(|_| self.pid());
        let mut pids = match &self.group {
            Some(group) => group.task_processes().unwrap_or_default(),
            None => tree(first, TaskProcesses::Group(self.pid())),
        };

        // The first process may not have entered the control group yet.
        if let Some(first) = first
            && !pids.contains(&first)
        {
            pids.push(first);
        }
        pids.into_iter().filter_map(|pid| ProcessId::of(pid).ok()).collect()
    }

    fn scope(&self) -> TaskProcesses<'_> {
        self.group.as_ref().map_or(TaskProcesses::Group(self.pid()), TaskProcesses::Cgroup)
    }

    /// Waits until no process of the ended task is left and its output is complete.
    pub(crate) async fn finish(self, container: &Container) {
        container.remove_group().await;
        // Without a control group, a daemon of the task is a child of the executor, and keeps the output
        // open.
        if container.kind == ContainerKind::Task && adopts_orphans() {
            kill_descendants();
        }
        join_all(self.outputs.into_iter().map(OutputPipe::finish)).await;
    }
}

async fn all_ended(processes: Vec<ProcessId>) {
    for process in processes {
        process.ended_at_last().await;
    }
}

/// Limits the control group of a task if the task asks for limits of its own. All tasks of an executor share
/// the others.
fn limit_alone(group: &Cgroup, task: &TaskInfo) -> io::Result<()> {
    let linux = task.container.as_ref().and_then(|container| container.linux_info.as_ref());
    if linux.is_some_and(|linux| !linux.share_cgroups()) {
        group.limit(&Limits::new(&[], std::slice::from_ref(task)))
    } else {
        Ok(())
    }
}

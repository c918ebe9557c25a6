//! Runs further commands of a container with the launcher.

use std::{
    io,
    os::fd::{AsRawFd, OwnedFd},
    process::{ExitStatus, Stdio},
    sync::Arc,
};

use async_trait::async_trait;
use bytes::BytesMut;
use futures::{
    FutureExt, StreamExt,
    stream::{self, BoxStream},
};
use mesarch_proto::mesos::v1::{CommandInfo, TtyInfo, environment::Variable};
use nix::unistd::User;
use rustix::process::Signal;
use tokio::{io::AsyncReadExt, net::unix::pipe, process::Command};

use super::{Launch, NOT_EXECUTED, Program, ProgramInput, SUBCOMMAND};
use crate::{
    Chunk, Container, Exec, ExecError, ExecMode, ExecStreams, OutputStream,
    container::gone_error,
    exec_tree::{self, TreeSignaller},
    process::{ProcessId, TaskProcesses, kill_run, processes, send, signal_tree, tree},
    terminal::{self, Terminal},
    users,
};

/// Type of the terminals that sessions get, unless the command names another one.
const TERM: &str = "xterm";
/// Maximum size of a chunk of output.
const CHUNK_BYTES: usize = 32 * 1024;

/// The program that the launcher starts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Launched {
    /// The command itself.
    Command,
    /// `runc`, whose child is the command in the container.
    Runc,
}

/// A command that the launcher runs. It is killed when this value is dropped.
pub(crate) struct LauncherExec {
    launch: Launch,
    launched: Launched,
    signaller: TreeSignaller,
    program: Program,
    /// Until the start: the streams, and the file that the launcher opens as the program's input.
    streams: Option<(ExecStreams, Option<OwnedFd>)>,
    /// The processes that have got SIGTERM as their last signal.
    terminating: Vec<ProcessId>,
}

impl LauncherExec {
    /// Starts a launcher in the control group of a container. `program` gets the command and its user, and
    /// may block.
    pub(crate) async fn prepare(
        container: &Arc<Container>,
        mut command: CommandInfo,
        mode: ExecMode,
        launched: Launched,
        program: impl FnOnce(&Container, &CommandInfo, Option<&User>) -> io::Result<Program> + Send + 'static,
    ) -> Result<Box<dyn Exec>, ExecError> {
        if matches!(mode, ExecMode::Terminal(_)) {
            name_terminal(&mut command);
        }
        let prepared = container.blocking(move |container| match container.owner(Some(&command)) {
            // The command is wrong, and would never run.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Err(ExecError::Failed(error))),
            Err(error) => Err(error),
            Ok(owner) => Ok(Ok((program(container, &command, owner.as_ref())?, owner))),
        });
        let (mut program, owner) = prepared.await??;
        let group = container.group().map(|group| match mode {
            ExecMode::Check => group.create_task(),
            _ if group.exists() => group.create_sessions(),
            _ => Err(gone_error("the task")),
        });
        let mut launcher = container.run.settings.command(SUBCOMMAND, group.transpose()?.as_ref());
        launcher.stdout(Stdio::null()).stderr(Stdio::null());
        let streams = match &mode {
            ExecMode::Check => {
                // A program with input leads a session instead.
                launcher.process_group(0);
                let input = Box::pin(tokio::io::sink());
                let output = stream::empty().boxed();
                (ExecStreams { input, output, resize: None }, None)
            }
            ExecMode::Pipes => open_pipes(&mut launcher, &mut program, owner.as_ref())?,
            ExecMode::Terminal(info) => open_terminal(info, &mut program, owner.as_ref())?,
        };
        Ok(Box::new(Self {
            launch: Launch::spawn(launcher)?,
            launched,
            signaller: TreeSignaller::default(),
            program,
            streams: Some(streams),
            terminating: Vec::new(),
        }))
    }

    /// The first process of the command, if it runs in a container with an image.
    fn process_in_container(&self) -> Option<ProcessId> {
        if self.launched != Launched::Runc || self.launch.child.id().is_none() {
            return None;
        }
        let children = exec_tree::children_of(self.launch.pid, &processes().ok()?);
        children.into_iter().find(|child| !child.is_ending())
    }

    fn send(&self, signal: Signal) {
        let pid = self.launch.pid;
        signal_tree(self.launch.child.id().map(|_| pid), TaskProcesses::Group(pid), signal);
        if signal == Signal::KILL {
            // The search misses processes that start meanwhile.
            signal_tree(None, TaskProcesses::Group(pid), signal);
        }
    }
}

#[async_trait]
impl Exec for LauncherExec {
    async fn start(&mut self) -> Result<ExecStreams, ExecError> {
        let (streams, _input) = self.streams.take().ok_or_else(|| io::Error::other("started twice"))?;
        let Err(error) = self.launch.run(&self.program).await else { return Ok(streams) };
        let is_program = self.wait().await?.code() == Some(NOT_EXECUTED.into());
        Err(if is_program { ExecError::Failed(error) } else { ExecError::NotRun(error) })
    }

    async fn wait(&mut self) -> io::Result<ExitStatus> {
        let status = self.launch.child.wait().await;
        // A shell ends at once after SIGTERM, but its programs need the grace period.
        for process in &self.terminating {
            process.ended_at_last().await;
        }
        self.terminating.clear();
        match self.program.input {
            ProgramInput::Nothing => self.send(Signal::KILL),
            // Fails only if the processes of the machine cannot be listed. Then the rest of the session ends
            // with the task.
            _ => drop(kill_run(Some(self.launch.pid), None)),
        }
        status
    }

    async fn signal(&mut self, signal: Signal) {
        self.terminating.clear();
        if signal == Signal::TERM {
            let pid = self.launch.pid;
            let all = tree(self.launch.child.id().map(|_| pid), TaskProcesses::Group(pid));
            self.terminating.extend(all.into_iter().filter_map(|pid| ProcessId::of(pid).ok()));
        }

        match self.process_in_container() {
            Some(root) if signal == Signal::KILL => {
                // Otherwise `runc` would turn the signal into an exit code.
                send(self.launch.pid, Signal::STOP);
                self.signaller.signal(root, signal).await;
                self.send(signal);
            }
            Some(root) => self.signaller.signal(root, signal).await,
            None => self.send(signal),
        }
    }
}

impl Drop for LauncherExec {
    fn drop(&mut self) {
        if let Some(root) = self.process_in_container() {
            self.signaller.signal_in_background(root, Signal::KILL);
            // `runc` ends with its child, unless a cancelled kill has left it stopped.
            send(self.launch.pid, Signal::CONT);
        } else if self.launch.child.id().is_some() || !self.terminating.is_empty() {
            self.send(Signal::KILL);
        }
    }
}

fn open_terminal(
    info: &TtyInfo,
    program: &mut Program,
    owner: Option<&User>,
) -> io::Result<(ExecStreams, Option<OwnedFd>)> {
    let Terminal { controller, path, user_side } = Terminal::open(info, owner)?;
    program.input = ProgramInput::Terminal(path);
    let input = Box::pin(pipe::Sender::from_owned_fd_unchecked(controller.try_clone()?)?);
    let output =
        chunks(pipe::Receiver::from_owned_fd_unchecked(controller.try_clone()?)?, OutputStream::Stdout);
    let resize = move |size| std::future::ready(terminal::resize(&controller, &size)).boxed();
    Ok((ExecStreams { input, output, resize: Some(Box::new(resize)) }, Some(user_side)))
}

fn open_pipes(
    launcher: &mut Command,
    program: &mut Program,
    owner: Option<&User>,
) -> io::Result<(ExecStreams, Option<OwnedFd>)> {
    let [(stdin, input), (output, stdout), (errors, stderr)] = [pipe(owner)?, pipe(owner)?, pipe(owner)?];
    program.input =
        ProgramInput::Pipe(format!("/proc/{}/fd/{}", std::process::id(), stdin.as_raw_fd()).into());
    launcher.stdout(stdout).stderr(stderr);
    let input = Box::pin(pipe::Sender::from_owned_fd(input)?);
    let output = chunks(pipe::Receiver::from_owned_fd(output)?, OutputStream::Stdout);
    let errors = chunks(pipe::Receiver::from_owned_fd(errors)?, OutputStream::Stderr);
    Ok((ExecStreams { input, output: stream::select(output, errors).boxed(), resize: None }, Some(stdin)))
}

/// Creates a pipe that the programs of a user can open again. Returns its reading end first.
fn pipe(owner: Option<&User>) -> io::Result<(OwnedFd, OwnedFd)> {
    let (reader, writer) = io::pipe()?;
    if let Some(owner) = owner {
        users::give_file(&writer, owner)?;
    }
    Ok((reader.into(), writer.into()))
}

/// Reads a stream in chunks until it ends.
fn chunks(reader: pipe::Receiver, origin: OutputStream) -> BoxStream<'static, Chunk> {
    stream::unfold(reader, move |mut reader| async move {
        let mut data = BytesMut::with_capacity(CHUNK_BYTES);
        match reader.read_buf(&mut data).await {
            // Reading from a terminal fails when its last process has ended.
            Ok(0) | Err(_) => None,
            Ok(_) => Some(((origin, data.freeze()), reader)),
        }
    })
    .boxed()
}

/// Names the type of the terminal, unless the command does so.
fn name_terminal(command: &mut CommandInfo) {
    let variables = &mut command.environment.get_or_insert_default().variables;
    if variables.iter().all(|variable| variable.name != "TERM") {
        variables.push(Variable { name: "TERM".into(), value: Some(TERM.into()), ..Default::default() });
    }
}

//! `mesarch exec`: runs a command in the container of a running task.

use std::{
    io::{self, IsTerminal, Read, Write},
    os::unix::process::ExitStatusExt,
    process::{ExitCode, ExitStatus},
};

use anyhow::{Context, Result, anyhow, bail};
use mesarch_client::{
    OperatorError,
    exec::{Input, Output, Session},
    v1::{CommandInfo, ContainerId, Environment, environment::Variable, tty_info::WindowSize},
};
use mesarch_mesos_api::command_exit::CommandExit;
use mesarch_proto::cluster::{Task, task::State};
use rustix::process::Signal;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::mpsc,
};

use crate::admin_request::Target;
use crate::commands::completion;
use crate::exit_status::status_of_signal;
use crate::messages::eprint;
use crate::model;
use crate::process::{StopSignals, command_runtime};

const EXAMPLES: &str = "\
Examples:
  mesarch exec web-1                            a shell in the sandbox of the task
  mesarch exec web-1 ps aux
  echo data | mesarch exec web-1 sh -c 'cat > file'
  mesarch exec --no-stdin web-1 date            in loops that read their own input

The command runs as the user of the task, with its environment, within its limits, and in its container if it has one. It ends
with the task. The exit status is that of the command, 128+n if signal n ended the command, or 125 if Mesarch failed or the
usage was wrong.";

/// The command without arguments.
const SHELL: &str = "/bin/sh";
/// Maximum number of bytes that are read from the standard input at once.
const INPUT_BYTES: usize = 16 * 1024;

/// Runs a command in the container of a running task
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// Name or id of the task, or a unique beginning of its id
    #[arg(add = completion::tasks())]
    task: String,
    /// Framework of the task, if several have a task with this name
    #[arg(long, value_name = "FRAMEWORK", add = completion::frameworks())]
    framework: Option<String>,
    /// Do not read the standard input
    #[arg(long)]
    no_stdin: bool,
    /// Do not use a terminal. Without this flag, the command gets one if this command has one
    #[arg(long)]
    no_tty: bool,
    /// For users of `docker exec -it`, which this command does by default
    #[arg(short, hide = true)]
    interactive: bool,
    #[arg(short, hide = true)]
    tty: bool,
    #[command(flatten)]
    target: Target,
    /// Command and its arguments [default: a shell]
    #[arg(trailing_var_arg = true, value_name = "COMMAND")]
    command: Vec<String>,
}

pub(crate) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let runtime = command_runtime()?;
    let status = runtime.block_on(execute(arguments));
    // A write to a reader that has stopped must not delay the exit.
    runtime.shutdown_background();
    status
}

async fn execute(arguments: &Arguments) -> Result<ExitCode> {
    let operator = arguments.target.viewer()?;
    let task = &model::task(&operator, &arguments.task, arguments.framework.as_deref()).await?;
    let (access, container, agent) =
        (operator.access().to_agent_of(task), container(task)?, model::agent_address(task)?);
    let has_terminal =
        !arguments.no_tty && !arguments.no_stdin && io::stdin().is_terminal() && io::stdout().is_terminal();
    let size = has_terminal.then(terminal_size).transpose()?;
    let started = Session::start(&access, agent, container, command(arguments, has_terminal), size).await;
    let mut session = started.map_err(|error| match error {
        OperatorError::Status { reason, .. } => anyhow!(reason),
        other => other.into(),
    })?;
    let (inputs, mut refusal) = session.attach_input().await?;
    let terminal = if has_terminal { Some(RawTerminal::new()?) } else { None };
    if has_terminal {
        tokio::spawn(report_size(inputs.clone()));
    }
    match arguments.no_stdin {
        // Fails only if the command has ended.
        true => drop(inputs.send(Input::End).await),
        false => drop(std::thread::spawn(move || copy_input(&inputs))),
    }
    let mut signals = StopSignals::new()?;
    loop {
        let output = tokio::select! {
            output = session.next() => output.context("the session has ended; its agent or a master that relayed it may have restarted, or your rights have ended")?,
            Ok(reason) = &mut refusal, if !refusal.is_terminated() => {
                if !arguments.no_stdin {
                    bail!("the agent refuses the input of the command: {reason}");
                }
                eprint(&format!("the input of the command stays open: {reason}"));
                continue;
            }
            // The agent kills the command, because the connection ends.
            signal = signals.next() => return Ok(ExitCode::from(status_of_signal(signal))),
        };
        let Some(output) = output else { break };
        // The reader may be slow, and a signal must still end this process.
        let written = tokio::task::spawn_blocking(move || match output {
            Output::Stdout(data) => write(io::stdout().lock(), &data),
            Output::Stderr(data) => write(io::stderr().lock(), &data),
        });
        let written = tokio::select! {
            written = written => written?,
            signal = signals.next() => return Ok(ExitCode::from(status_of_signal(signal))),
        };
        match written {
            // The reader of the output, such as `head`, has seen enough.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                return Ok(ExitCode::from(status_of_signal(Signal::PIPE)));
            }
            written => written.context("cannot write the output")?,
        }
    }
    let status = session.wait().await?;
    drop(terminal);
    if has_terminal && status == Signal::KILL.as_raw() {
        eprint("the command was killed; its task may have ended");
    }
    let exit =
        CommandExit::of(ExitStatus::from_raw(status)).context("the exit status of the command is unknown")?;
    Ok(ExitCode::from(match exit {
        CommandExit::Exited(status) => u8::try_from(status).unwrap_or(u8::MAX),
        CommandExit::Signalled(number) => {
            u8::try_from(number).map_or(u8::MAX, |number| number.saturating_add(128))
        }
    }))
}

fn write(mut output: impl Write, data: &[u8]) -> io::Result<()> {
    output.write_all(data)?;
    output.flush()
}

/// The container of a running task.
fn container(task: &Task) -> Result<ContainerId> {
    if task.state() != State::Running {
        bail!("the task is not running, but {}; `mesarch logs` prints its output", task.state());
    }
    let executor = ContainerId { value: task.container_id.clone(), parent: None };
    match &*task.nested_container_id {
        _ if executor.value.is_empty() => {
            bail!(
                "the masters do not know the container of the task yet; try again. If it is newer than a restored backup, restart it"
            )
        }
        "" => Ok(executor),
        nested => Ok(ContainerId { value: nested.to_owned(), parent: Some(Box::new(executor)) }),
    }
}

fn command(arguments: &Arguments, has_terminal: bool) -> CommandInfo {
    let words = match arguments.command.is_empty() {
        true => vec![SHELL.to_owned()],
        false => arguments.command.clone(),
    };
    // Programs need the type of the terminal to control it.
    let term = std::env::var("TERM").ok().filter(|_| has_terminal);
    let term = term.map(|term| Variable { name: "TERM".to_owned(), value: Some(term), ..Default::default() });
    CommandInfo {
        shell: Some(false),
        value: words.first().cloned(),
        arguments: words,
        environment: term.map(|term| Environment { variables: vec![term] }),
        ..Default::default()
    }
}

/// Copies the standard input to the command. Blocking: reading from a terminal cannot be cancelled, so this needs a thread
/// that ends with this process.
fn copy_input(inputs: &mpsc::Sender<Input>) {
    let mut stdin = io::stdin().lock();
    let mut buffer = vec![0; INPUT_BYTES];
    loop {
        let input = match stdin.read(&mut buffer) {
            Ok(count) if count > 0 => Input::Data(buffer.iter().take(count).copied().collect()),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            _ => Input::End,
        };
        let is_end = input == Input::End;
        if inputs.blocking_send(input).is_err() || is_end {
            return;
        }
    }
}

fn terminal_size() -> Result<WindowSize> {
    let size = tcgetwinsize(io::stdout()).context("cannot read the size of the terminal")?;
    Ok(WindowSize { rows: size.ws_row.into(), columns: size.ws_col.into() })
}

/// Sends the size of the terminal now and after each change.
async fn report_size(inputs: mpsc::Sender<Input>) {
    let Ok(mut changes) = signal(SignalKind::window_change()) else { return };
    loop {
        if let Ok(size) = terminal_size()
            && inputs.send(Input::Resize(size)).await.is_err()
        {
            return;
        }
        changes.recv().await;
    }
}

/// Passes all keys to the command, until this value is dropped.
struct RawTerminal(Termios);

impl RawTerminal {
    fn new() -> Result<Self> {
        let original = tcgetattr(io::stdin()).context("cannot read the settings of the terminal")?;
        let mut raw = original.clone();
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Now, &raw)
            .context("cannot change the settings of the terminal")?;
        Ok(Self(original))
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        // There is no way to report an error.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}

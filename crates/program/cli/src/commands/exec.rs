//! `mesarch exec`: runs a command in the container of a running task.

use std::{
    future::pending,
    io::{self, IsTerminal, Read, Write},
    os::unix::process::ExitStatusExt,
    pin::pin,
    process::{ExitCode, ExitStatus},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, bail};
use futures::FutureExt;
use mesarch_client::{
    Access, OperatorError,
    exec::{Input, Output, Session},
    v1::{CommandInfo, ContainerId, Environment, environment::Variable, tty_info::WindowSize},
};
use mesarch_mesos_api::command_exit::CommandExit;
use mesarch_proto::cluster::{Task, task::State};
use rustix::process::Signal;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::{mpsc, oneshot},
    time::{Instant, sleep, sleep_until},
};

use crate::admin_request::Target;
use crate::commands::completion;
use crate::exit_status::status_of_signal;
use crate::messages::eprint;
use crate::model;
use crate::process::{StopSignals, command_runtime};
use crate::task_output::is_broken_pipe;

const EXAMPLES: &str = "\
Examples:
  mesarch exec web-1                            a shell in the sandbox of the task
  mesarch exec shop/web ps aux                  a ready instance of a service; shop/web.2 chooses the slot
  echo data | mesarch exec web-1 sh -c 'cat > file'
  mesarch exec --no-stdin web-1 date            in loops that read their own input

The command runs as the user of the task, with its environment, within its limits, and in its container if it has one. It ends
with the task. The exit status is that of the command, 128+n if signal n ended the command, or 125 if Mesarch failed or the
usage was wrong.";

/// The command without arguments.
pub(super) const SHELL: &str = "/bin/sh";
/// Maximum number of bytes that are read from the standard input at once.
const INPUT_BYTES: usize = 16 * 1024;
/// Maximum time for which the exit status of an ended command is requested, and the pause between two
/// attempts.
const STATUS_WITHIN: Duration = Duration::from_secs(120);
const STATUS_PAUSE: Duration = Duration::from_secs(1);

/// Runs a command in the container of a running task
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// STACK/SERVICE[.SLOT], the name or id of a task, or a unique beginning of its id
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
    let command = RemoteCommand {
        access: operator.access().to_agent_of(task),
        container: container(task)?,
        agent: model::agent_address(task)?.to_owned(),
        words: arguments.command.clone(),
        has_input: !arguments.no_stdin,
        has_terminal: !arguments.no_tty && !arguments.no_stdin && is_on_terminal(),
    };

    let mut signals = StopSignals::new()?;
    Ok(ExitCode::from(tokio::select! {
        status = command.run(pending()) => status?,
        signal = signals.next() => status_of_signal(signal),
    }))
}

pub(super) fn is_on_terminal() -> bool {
    io::stdin().is_terminal() && io::stdout().is_terminal()
}

/// A command in the container of a task, which is connected to the standard streams of this process.
pub(super) struct RemoteCommand {
    pub(super) access: Access,
    /// `host:port` of the agent.
    pub(super) agent: String,
    pub(super) container: ContainerId,
    /// The program and its arguments; empty for a shell.
    pub(super) words: Vec<String>,
    pub(super) has_input: bool,
    pub(super) has_terminal: bool,
}

impl RemoteCommand {
    /// Runs the command, and returns its exit status. The command gets SIGTERM when `terminate` completes. If
    /// the future is dropped, the agent kills the command.
    pub(super) async fn run(self, terminate: impl Future<Output = ()>) -> Result<u8> {
        let Self { access, agent, container, words, has_input, has_terminal } = self;
        let size = if has_terminal { Some(terminal_size()?) } else { None };
        let started = Session::start(&access, &agent, container, command(words, has_terminal), size).await;
        let mut session = started.map_err(|error| match error {
            OperatorError::Status { reason, .. } => anyhow!(reason),
            other => other.into(),
        })?;

        let (inputs, refusal) = session.attach_input().await?;
        let terminal = if has_terminal { Some(RawTerminal::new()?) } else { None };
        if has_terminal {
            tokio::spawn(report_size(inputs.clone()));
        }
        if has_input {
            std::thread::spawn(move || copy_input(&inputs));
        } else {
            // Fails only if the command has ended.
            let _ = inputs.send(Input::End).await;
        }

        let mut is_terminated = false;
        let terminate = terminate.inspect(|()| is_terminated = true);
        match copy_output(&mut session, refusal, has_input, terminate).await {
            Err(error) if is_broken_pipe(&error) => return Ok(status_of_signal(Signal::PIPE)),
            copied => copied?,
        }
        drop(terminal);

        let status = exit_status(&session).await?;
        if status == Signal::KILL.as_raw() && !is_terminated {
            eprint("the command was killed; its task may have ended or run out of memory");
        }
        let exit = CommandExit::of(ExitStatus::from_raw(status));
        Ok(match exit.context("the exit status of the command is unknown")? {
            CommandExit::Exited(status) => u8::try_from(status).unwrap_or(u8::MAX),
            CommandExit::Signalled(number) => {
                u8::try_from(number).map_or(u8::MAX, |number| number.saturating_add(128))
            }
        })
    }
}

/// Returns the raw wait status of a command whose output has ended. The agent needs a master to check the
/// credential.
async fn exit_status(session: &Session) -> Result<i32> {
    let deadline = Instant::now() + STATUS_WITHIN;
    let mut has_reported = false;
    loop {
        match session.wait().await {
            Ok(status) => return Ok(status),
            // Hide the agent's advice to try again: the user might run the command a second time.
            Err(OperatorError::Status { status: 503, .. }) if Instant::now() >= deadline => {
                bail!("the command has run, but its exit status is unknown, because no master answers");
            }
            Err(OperatorError::Status { status: 503, .. }) => {}
            Err(error) => return Err(error).context("the command has run, but its exit status is unknown"),
        }

        if !has_reported {
            has_reported = true;
            eprint("the command has run; waiting for a master to get its exit status");
        }
        sleep(STATUS_PAUSE).await;
    }
}

/// Copies the output of a session to its end. `refusal` receives the reason if the agent refuses the input.
async fn copy_output(
    session: &mut Session,
    mut refusal: oneshot::Receiver<String>,
    has_input: bool,
    terminate: impl Future<Output = ()>,
) -> Result<()> {
    let mut terminate = pin!(terminate.fuse());
    let mut signal_at = None;
    let mut has_reported = false;
    loop {
        let output = tokio::select! {
            () = &mut terminate => {
                signal_at = Some(Instant::now());
                continue;
            }
            () = sleep_until(signal_at.unwrap_or_else(Instant::now)), if signal_at.is_some() => {
                // After any other failure, the command is killed with its task.
                let sent = session.signal(Signal::TERM.as_raw()).await;
                let needs_master = matches!(sent, Err(OperatorError::Status { status: 503, .. }));
                signal_at = if needs_master { Some(Instant::now() + STATUS_PAUSE) } else { None };
                if needs_master && !has_reported {
                    has_reported = true;
                    eprint("waiting for a master to send SIGTERM to the command");
                }
                continue;
            }
            output = session.next() => output.context("the session has ended; its agent or a master that relayed it may have restarted, or your rights have ended")?,
            Ok(reason) = &mut refusal, if !refusal.is_terminated() => {
                if has_input {
                    bail!("the agent refuses the input of the command: {reason}");
                }
                eprint(&format!("the input of the command stays open: {reason}"));
                continue;
            }
        };
        let Some(output) = output else { return Ok(()) };

        // The reader may be slow, and a signal must still end this process.
        let written = tokio::task::spawn_blocking(move || match output {
            Output::Stdout(data) => write(io::stdout().lock(), &data),
            Output::Stderr(data) => write(io::stderr().lock(), &data),
        });
        written.await?.context("cannot write the output")?;
    }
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
    if task.container_id.is_empty() {
        bail!(
            "the masters do not know the container of the task yet; try again. If it is newer than a restored backup, restart it"
        );
    }

    let executor = ContainerId { value: task.container_id.clone(), parent: None };
    match &*task.nested_container_id {
        "" => Ok(executor),
        nested => Ok(ContainerId { value: nested.to_owned(), parent: Some(Box::new(executor)) }),
    }
}

pub(super) fn command(words: Vec<String>, has_terminal: bool) -> CommandInfo {
    let words = if words.is_empty() { vec![SHELL.to_owned()] } else { words };
    // Programs need the type of the terminal to control it. The whole path of a sandbox would fill several
    // lines of bash's prompt.
    let variables = [("TERM", std::env::var("TERM").ok()), ("PROMPT_DIRTRIM", Some("1".to_owned()))];
    let variables = variables.into_iter().filter(|(_, value)| value.is_some());
    let variables =
        variables.map(|(name, value)| Variable { name: name.to_owned(), value, ..Default::default() });

    CommandInfo {
        shell: Some(false),
        value: words.first().cloned(),
        arguments: words,
        environment: if has_terminal { Some(Environment { variables: variables.collect() }) } else { None },
        ..Default::default()
    }
}

/// Copies the standard input to the command. Blocking: reading from a terminal cannot be cancelled, so this
/// needs a thread that ends with this process.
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

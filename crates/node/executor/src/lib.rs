//! The built-in executors: separate processes that run the tasks of frameworks without an executor of their
//! own, and survive restarts of the agent. The programs `mesarch-executor` and `mesarch` both call
//! [`run_if_requested`].
//!
//! The command executor runs one task. The default executor runs task groups; each of their tasks has its own
//! directory. The tasks of a group start together. If one of them fails or is killed, the executor kills the
//! others.
//!
//! Both use the v1 executor API through the SDK: on the socket with which the agent has started them, and
//! after a restart of the agent on a Unix socket, or without security over HTTP. They keep each update until
//! the agent has acknowledged it, and repeat unacknowledged updates in order after a reconnection. They end
//! when no task is running and the agent has acknowledged all updates.
//!
//! | file | content |
//! |---|---|
//! | `executor.rs` | the events from the agent, and the rules of groups |
//! | `task.rs` | one task: how it is killed, and what is reported about it |
//! | `checks.rs` | health checks and checks |
//! | `stack_check.rs` | the choice of the check for an instance of a stack |

mod checks;
mod executor;
mod limitation;
mod stack_check;
mod stack_health;
mod swarm_templates;
mod task;
pub mod task_info;

use std::{io::Write as _, path::PathBuf, process::ExitCode, sync::Arc, time::Duration};

use mesarch_client::{
    ContentType,
    executor::{Ended, Environment, Event, Executor as Subscription},
    v1::{ExecutorInfo, TaskStatus, executor_info},
};
use mesarch_containers::{
    Container, ContainerKind, RunContainers, Settings,
    cgroup::Cgroup,
    environment,
    files::{EXECUTOR_SOCKET, SECURITY_FOLDER},
    launcher,
    process::{ProcessId, adopt_orphans, kill_descendants},
    volume_paths,
};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::mpsc,
    task::JoinSet,
};

pub use self::limitation::Limitation;
use self::{executor::Executor, task::Task};

/// Variable with the [`Settings`] of a built-in executor, as JSON.
pub const SETTINGS: &str = "MESARCH_SETTINGS";
/// The user as which a built-in executor starts tasks. Missing if all tasks run as the agent's user.
pub const TASK_USER: &str = "MESARCH_TASK_USER";

/// Output of `mesarch-executor --version`. An agent uses the program only if it has the same value.
pub const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), "+", env!("SOURCE_HASH"));
/// Default for [`Settings::output_bytes_max`], in megabytes.
const OUTPUT_MB_DEFAULT: u64 = 100;

/// Maximum number of queued events from the agent.
const EVENTS_MAX: usize = 64;
/// Maximum number of updates queued for the subscription. Further updates wait in the executor.
const UPDATES_MAX: usize = 64;
/// Maximum pause between attempts to subscribe. After a restart, the agent waits only a little longer by
/// default.
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// An event from the agent, or the reason why no more events will follow.
type AgentEvent = Result<Event, Ended>;

/// The built-in executors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExecutorKind {
    /// Runs one task, in the sandbox of the executor.
    Command,
    /// Runs task groups.
    Default,
}

impl ExecutorKind {
    /// The built-in executor that a run needs, if any.
    pub fn of(is_command: bool, info: &ExecutorInfo) -> Option<Self> {
        if is_command {
            Some(Self::Command)
        } else if info.r#type() == executor_info::Type::Default {
            Some(Self::Default)
        } else {
            None
        }
    }

    /// The hidden subcommand that runs this executor.
    pub const fn subcommand(self) -> &'static str {
        match self {
            Self::Command => "command-executor",
            Self::Default => "default-executor",
        }
    }

    /// The executor that a hidden subcommand runs.
    fn of_subcommand(name: &str) -> Option<Self> {
        [Self::Command, Self::Default].into_iter().find(|kind| kind.subcommand() == name)
    }
}

/// Settings of an executor.
#[derive(Debug)]
struct ExecutorConfig {
    kind: ExecutorKind,
    sandbox: PathBuf,
    run: RunContainers,
    /// Time from SHUTDOWN until the agent kills the executor.
    shutdown_grace: Duration,
    /// The user of tasks that do not request one. `None` means that all tasks run as the user of the
    /// executor.
    user: Option<String>,
}

impl ExecutorConfig {
    /// Describes the container of a task. `process` is its first process, if it runs.
    fn container(&self, task: &Task, process: Option<ProcessId>) -> Arc<Container> {
        // The agent has failed the launch if a volume has no valid path.
        let persistent_volumes = task.info.resources.iter().filter_map(|resource| {
            let (_, host_path) = volume_paths::locate(&self.run.settings.work_dir, resource).ok()??;
            Some(host_path)
        });

        Arc::new(Container {
            run: self.run.clone(),
            kind: task.container.clone().map_or(ContainerKind::Task, |id| ContainerKind::GroupTask(id.value)),
            task: task.info.clone(),
            instructions: task.instructions.clone(),
            sandbox: self.sandbox.clone(),
            persistent_volumes: persistent_volumes.collect(),
            default_user: self.user.clone(),
            executor_variables: environment::collect(std::env::vars_os()),
            process,
        })
    }
}

/// Runs a built-in executor, the launcher or the forwarder, if the first argument of this process is one of
/// their hidden subcommands. Returns `None` otherwise. All settings come from the environment. The process
/// must not have other threads yet.
pub fn run_if_requested() -> Option<ExitCode> {
    let kind = match std::env::args_os().nth(1)?.to_str()? {
        launcher::SUBCOMMAND => return Some(launcher::main()),
        launcher::MONITOR => return Some(launcher::monitor()),
        mesarch_forwarder::SUBCOMMAND => {
            // The name only helps operators to find the process.
            let _ = rustix::thread::set_name(c"mesarch-forward");
            return Some(mesarch_forwarder::main());
        }
        name => ExecutorKind::of_subcommand(name)?,
    };

    match set_up_and_run(kind) {
        Ok(status) => Some(status),
        Err(error) => {
            // Standard error is a file in the sandbox. There is no other place to report an error.
            let _ = writeln!(std::io::stderr(), "cannot start the executor: {error}");
            Some(ExitCode::from(2))
        }
    }
}

/// Sets up this process, subscribes to the agent, and runs the executor to its end.
fn set_up_and_run(kind: ExecutorKind) -> Result<ExitCode, Box<dyn std::error::Error>> {
    let (environment, config) = prepare(kind)?;
    // A process that was started as `/proc/self/exe` has the name `exe`.
    rustix::thread::set_name(c"mesarch-exec")?;
    mesarch_telemetry::logs::init(None)?;

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let _runtime = runtime.enter();
    // Scripts that reload or retire an agent by the name of its program also reach the executors.
    let _ignored = (signal(SignalKind::hangup())?, signal(SignalKind::user_defined1())?);

    let subscription = match launcher::take_socket()? {
        Some(socket) => {
            let reconnect_path =
                Some(config.run.settings.work_dir.join(SECURITY_FOLDER).join(EXECUTOR_SOCKET));
            Subscription::start_on(socket, reconnect_path, environment)?
        }
        None => Subscription::start(environment, ContentType::Protobuf),
    };
    Ok(runtime.block_on(run(subscription, config)))
}

/// Runs until no task is running and all updates are acknowledged, or until the agent is gone for good.
async fn run(subscription: Subscription, config: ExecutorConfig) -> ExitCode {
    let mut tasks = JoinSet::new();
    if config.run.group.is_none() {
        tasks.spawn(adopt_orphans());
    }

    let (sender, events) = mpsc::channel(EVENTS_MAX);
    let (updates, outgoing) = mpsc::channel(UPDATES_MAX);
    tasks.spawn(async {
        tokio::select! {
            () = exchange(subscription, sender, outgoing) => {}
            // A machine that shuts down signals all processes. The tasks need the executor for their output
            // until they have ended.
            Some(()) = terminated() => tracing::warn!("received SIGTERM; leaving the agent and ending all tasks"),
        }
    });

    let has_cgroup = config.run.group.is_some();
    let status = Executor::new(config, updates).run(events).await;

    if !has_cgroup {
        kill_descendants();
    }
    tasks.shutdown().await;
    status
}

/// Waits for SIGTERM. Returns `None` if the signal cannot be handled.
async fn terminated() -> Option<()> {
    signal(SignalKind::terminate()).ok()?.recv().await
}

/// Reads the settings from the environment and creates the executor's session.
fn prepare(kind: ExecutorKind) -> Result<(Environment, ExecutorConfig), Box<dyn std::error::Error>> {
    let mut environment = Environment::from_process()?;
    let Some(sandbox) = environment.sandbox.clone() else {
        return Err("the variable MESOS_SANDBOX is not set; this subcommand is started by an agent".into());
    };
    environment.backoff_max = environment.backoff_max.min(BACKOFF_MAX);
    launcher::enter_session()?;

    let settings = match std::env::var(SETTINGS) {
        Ok(text) => serde_json::from_str(&text)?,
        // A framework runs this program as its custom executor.
        Err(_) => Settings { output_bytes_max: OUTPUT_MB_DEFAULT << 20, ..Settings::default() },
    };
    // This program, even if its file was replaced.
    let settings = Settings { program: vec!["/proc/self/exe".into()], ..settings };

    // The directory of the sandbox has the name of the executor's container.
    let id = sandbox.file_name().unwrap_or_default().to_string_lossy().as_ref().into();
    let run = RunContainers { settings: Arc::new(settings), id, group: Cgroup::of_own_run() };
    let user = std::env::var(TASK_USER).ok();
    let config = ExecutorConfig { kind, sandbox, run, shutdown_grace: environment.shutdown_grace, user };
    Ok((environment, config))
}

/// Passes events and updates between agent and executor, until the agent is gone for good.
async fn exchange(
    mut subscription: Subscription,
    events: mpsc::Sender<AgentEvent>,
    mut outgoing: mpsc::Receiver<TaskStatus>,
) {
    let calls = subscription.calls();
    loop {
        let event = tokio::select! {
            event = subscription.next() => event,
            Some(status) = outgoing.recv() => {
                // Fails only if the subscription has ended. The next event reports that.
                let _ = calls.update(status).await;
                continue;
            }
        };

        let is_last = event.is_err();
        // A failed send means that the executor has ended.
        if events.send(event).await.is_err() || is_last {
            return;
        }
    }
}

//! `mesarch run`: runs one command as a task, with its own framework.

mod outcome;
mod sandbox;
mod waiting;

use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail};
use futures::FutureExt;
use futures::future::{LocalBoxFuture, pending};
use mesarch_client::builders::{TaskBuilder, allocation_role, carve, framework, is_terminal, total};
use mesarch_client::scheduler::{Calls, Event, Options, Scheduler};
use mesarch_client::v1::{
    FrameworkInfo, Offer, OfferFilters, TaskId, TaskInfo, TaskState, TaskStatus, offer_filters, task_status,
    value,
};
use mesarch_client::{CallError, Ended};
use mesarch_types::Role;
use rustix::process::Signal;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

use crate::commands::admin_request::Target;
use crate::commands::{StopSignals, command_logs, command_runtime, eprint};
use crate::duration::Span;
use crate::exit_status::{status_of_signal, usage};

const EXAMPLES: &str = "\
Examples:
  mesarch run echo hello
  mesarch run --cpus 2 --mem 512 --name build make -j2
  mesarch run --docker alpine:3 cat /etc/os-release
  mesarch run --image alpine:3 cat /etc/os-release      without a Docker Engine
  mesarch run sh -c 'exit 3'; echo $?         prints 3

The exit status is that of the command, 128+n if signal n ended the command, or 125 if Mesarch failed or the usage was
wrong. Ctrl-C kills the task, and a second Ctrl-C does not wait for its end. The command's output is in the files stdout
and stderr of the task's sandbox on the agent; `mesarch logs -f TASK` prints it.";

/// Failover timeout of the framework. If this process dies without TEARDOWN, the task is killed after this time.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// Filter duration for declined offers, which are too small or no longer needed.
const REFUSE: Duration = Duration::from_secs(1);
/// Timeout for the final TEARDOWN. If it fails, the failover timeout removes the framework later.
const TEARDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time without a leader while waiting for the task.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of cores and of megabytes.
const AMOUNT_MAX: f64 = 1e9;
/// Time to subscribe before a message is printed.
const REPORT_AFTER: Duration = Duration::from_secs(1);

/// Runs a command on the cluster and waits until it ends
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
    #[command(flatten)]
    target: Target,
    /// Number of CPU cores
    #[arg(long, default_value_t = 0.1, value_name = "CORES", allow_negative_numbers = true)]
    cpus: f64,
    /// Memory in MB. A command that uses more fails
    #[arg(long, default_value_t = 128.0, value_name = "MB", allow_negative_numbers = true)]
    mem: f64,
    /// Name of the task [default: the name of the command]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Role that receives the resources
    #[arg(long, default_value = "*", value_name = "ROLE")]
    role: String,
    /// Environment variable of the command; may be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    env: Vec<String>,
    /// Environment variable with the value of a secret from `mesarch secret set`; may be repeated
    #[arg(long, value_name = "NAME=SECRET")]
    secret: Vec<String>,
    /// User as which the command runs on the agent [default: the current user]
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Run the command in a Docker container with this image. The agent needs a Docker Engine
    #[arg(long, value_name = "IMAGE", conflicts_with = "image")]
    docker: Option<String>,
    /// Run the command in a container with this Docker image. The agent needs runc and skopeo, but no Docker Engine
    #[arg(long, value_name = "IMAGE")]
    image: Option<String>,
    /// Fail if the task has not been launched within this time [default: no limit]
    #[arg(long, value_name = "TIME")]
    launch_timeout: Option<Span>,
    /// Command and its arguments [default with --docker and --image: those of the image]
    #[arg(trailing_var_arg = true, required_unless_present_any = ["docker", "image"], value_name = "COMMAND")]
    command: Vec<String>,
}

pub(crate) fn run(arguments: Arguments, log: Option<&str>) -> Result<ExitCode> {
    command_logs(log)?;
    command_runtime()?.block_on(launch_and_wait(arguments))
}

async fn launch_and_wait(arguments: Arguments) -> Result<ExitCode> {
    let task = task(&arguments)?;
    let masters = arguments.target.masters()?;
    eprint(&format!("running on the cluster at {masters}"));
    let began = Instant::now();
    let deadline = arguments.launch_timeout.map(|span| began + span.0);
    let mut options = Options::new(masters.addresses, framework_info(&arguments));
    options.access = masters.access.clone();
    options.connect_max = arguments.launch_timeout.map_or(LEADER_TIMEOUT, |span| span.0.min(LEADER_TIMEOUT));
    let scheduler = connect(options).await?;
    let calls = scheduler.calls();
    let mut run = Run {
        access: masters.access,
        scheduler,
        task,
        arguments: &arguments,
        deadline,
        launched: None,
        is_launch_uncertain: false,
        sandbox_printed: false,
        interrupted: None,
        explanation: pending().boxed_local(),
    };
    let mut signals = StopSignals::new()?;
    let (interrupt, interrupted) = oneshot::channel();
    let signalled_twice = async {
        // The receiver is gone only after the end of the task.
        let _ = interrupt.send(signals.next().await);
        signals.next().await
    };
    let ended = async {
        let status = run.until_ended(interrupted).await;
        // TEARDOWN needs an open event stream, so the scheduler must live until here. Errors are ignored, because the
        // failover timeout removes the framework anyway.
        let _ = tokio::time::timeout(TEARDOWN_TIMEOUT, calls.teardown()).await;
        status
    };
    tokio::select! {
        status = ended => status.map(ExitCode::from),
        signal = signalled_twice => {
            let timeout = Span(FAILOVER_TIMEOUT);
            eprint(&format!("exiting without waiting; if the task still runs, the cluster kills it within {timeout}"));
            Ok(ExitCode::from(status_of_signal(signal)))
        }
    }
}

/// Subscribes, and prints the reason if this takes long.
async fn connect(options: Options) -> Result<Scheduler> {
    let timeout = options.connect_max;
    let scheduler = Scheduler::start(options);
    match scheduler.subscribed(REPORT_AFTER.min(timeout)).await {
        Err(Ended::NoLeader { last, .. }) if timeout > REPORT_AFTER => {
            eprint(&format!("cannot subscribe yet ({last}); retrying for {}", Span(timeout)));
            scheduler.subscribed(timeout - REPORT_AFTER).await?;
        }
        subscribed => subscribed?,
    }
    Ok(scheduler)
}

fn framework_info(arguments: &Arguments) -> FrameworkInfo {
    let usual = framework("mesarch-run");
    let least = [("cpus", arguments.cpus), ("mem", arguments.mem)];
    let least = least.map(|(name, value)| (name.to_owned(), value::Scalar { value }));
    let least = offer_filters::ResourceQuantities { quantities: least.into() };
    let filters = OfferFilters {
        min_allocatable_resources: Some(offer_filters::MinAllocatableResources { quantities: vec![least] }),
    };
    FrameworkInfo {
        roles: vec![arguments.role.clone()],
        offer_filters: [(arguments.role.clone(), filters)].into(),
        failover_timeout: Some(FAILOVER_TIMEOUT.as_secs_f64()),
        user: arguments.user.clone().unwrap_or(usual.user),
        ..usual
    }
}

/// Builds the task without its agent and exact resources.
fn task(arguments: &Arguments) -> Result<TaskBuilder> {
    for (flag, amount) in [("--cpus", arguments.cpus), ("--mem", arguments.mem)] {
        if !(0.001..=AMOUNT_MAX).contains(&amount) {
            return Err(usage(format!("{flag} {amount}: must be from 0.001 to {AMOUNT_MAX}")));
        }
    }
    Role::parse(&arguments.role).map_err(|error| usage(format!("--role: {error}")))?;
    // Several hosts can have processes with the same id.
    let moment = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().subsec_nanos();
    let id = format!("run-{}-{moment:x}", std::process::id());
    let (command, image) = (&arguments.command, arguments.docker.as_ref().or(arguments.image.as_ref()));
    let (task, name) = match (image, command.first()) {
        (Some(image), _) if image.is_empty() => {
            return Err(usage("--docker and --image need the name of an image"));
        }
        (Some(image), program) => {
            let build = if arguments.docker.is_some() { TaskBuilder::docker } else { TaskBuilder::image };
            (build(&id, image, command), program.unwrap_or(image))
        }
        (None, Some(program)) => (TaskBuilder::program(&id, program, command), program),
        (None, None) => return Err(usage("missing command")),
    };
    let mut task = task.name(arguments.name.as_deref().unwrap_or(name));
    for variable in &arguments.env {
        let (name, value) =
            variable.split_once('=').ok_or_else(|| usage(format!("--env {variable:?} is not NAME=VALUE")))?;
        task = task.variable(name, value);
    }
    for variable in &arguments.secret {
        let (name, secret) = variable
            .split_once('=')
            .ok_or_else(|| usage(format!("--secret {variable:?} is not NAME=SECRET")))?;
        task = task.secret(name, secret);
    }
    Ok(task)
}

struct Run<'a> {
    access: mesarch_client::Access,
    scheduler: Scheduler,
    task: TaskBuilder,
    arguments: &'a Arguments,
    /// Deadline for the launch.
    deadline: Option<Instant>,
    launched: Option<(TaskInfo, Offer)>,
    /// True if the response to the launch was lost, so the task may not exist.
    is_launch_uncertain: bool,
    sandbox_printed: bool,
    interrupted: Option<Signal>,
    /// Explains why the task is not launched yet.
    explanation: LocalBoxFuture<'static, ()>,
}

impl Run<'_> {
    /// Handles events until the task has ended. Returns the exit status.
    async fn until_ended(&mut self, mut interrupted: oneshot::Receiver<Signal>) -> Result<u8> {
        let deadline = self.deadline;
        loop {
            tokio::select! {
                event = self.scheduler.next() => {
                    if let Some(status) = self.handle(event?).await? {
                        return Ok(status);
                    }
                }
                () = &mut self.explanation => self.explanation = pending().boxed_local(),
                signal = &mut interrupted, if self.interrupted.is_none() => {
                    if let Some(status) = self.interrupt(signal?).await? {
                        return Ok(status);
                    }
                }
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() && self.launched.is_none() => {
                    bail!("no agent offered {} cpus and {} MB of memory within --launch-timeout", self.arguments.cpus, self.arguments.mem);
                }
            }
        }
    }

    async fn handle(&mut self, event: Event) -> Result<Option<u8>> {
        match event {
            Event::Offers(offers) => self.take_offers(offers).await.map(|()| None),
            Event::Update(status) => Ok(self.take_update(&status).await),
            Event::Disconnected { reason } => {
                eprint(&format!("lost the connection to the leader ({reason}); searching for a leader"));
                Ok(None)
            }
            Event::Subscribed { framework, .. } => {
                if self.launched.is_none() {
                    self.explanation =
                        waiting::explain(self.arguments.target.clone(), framework.value).boxed_local();
                }
                self.reconcile().await.map(|()| None)
            }
            _ => Ok(None),
        }
    }

    /// Launches the task on the first offer that is large enough, and declines the others.
    async fn take_offers(&mut self, offers: Vec<Offer>) -> Result<()> {
        let calls = self.scheduler.calls();
        for offer in offers {
            let resources = carve(&offer.resources, self.arguments.cpus, self.arguments.mem);
            match resources.filter(|_| self.launched.is_none() && self.interrupted.is_none()) {
                Some(resources) => {
                    let task = self.task.clone().resources(resources).on(&offer.agent_id);
                    self.launch(&calls, task, offer).await?;
                }
                None => {
                    tracing::info!(cpus = total(&offer.resources, "cpus"), host = %offer.hostname, "declined an offer");
                    calls.decline([offer.id], Some(REFUSE)).await?;
                }
            }
        }
        Ok(())
    }

    async fn launch(&mut self, calls: &Calls, task: TaskInfo, offer: Offer) -> Result<()> {
        let role = task.resources.first().and_then(allocation_role).unwrap_or("*").to_owned();
        tracing::info!(%role, host = %offer.hostname, "launching the task");
        self.explanation = pending().boxed_local();
        let launched = calls.launch([offer.id.clone()], [task.clone()]).await;
        self.launched = Some((task, offer));
        match launched {
            Ok(()) => calls.suppress(&[]).await.context("cannot suppress further offers"),
            Err(CallError::OutcomeUnknown { cause }) => {
                tracing::info!(%cause, "no response to the launch; reconciling the task");
                self.is_launch_uncertain = true;
                self.reconcile().await
            }
            Err(error) => Err(error).context("cannot launch the task"),
        }
    }

    /// Returns true if `status` shows that a launch with unknown outcome never happened. The task then needs another
    /// offer.
    fn was_never_launched(&mut self, status: &TaskStatus) -> bool {
        let answered = status.reason() == task_status::Reason::Reconciliation;
        let absent =
            matches!(status.state(), TaskState::TaskGone | TaskState::TaskUnknown | TaskState::TaskLost);
        let never = self.is_launch_uncertain && answered && absent;
        if never {
            self.launched = None;
        }
        self.is_launch_uncertain = false;
        never
    }

    /// Requests the task's state, which resolves a launch with unknown outcome.
    async fn reconcile(&self) -> Result<()> {
        let Some((task, _)) = &self.launched else {
            return Ok(());
        };
        let question = (task.task_id.clone(), Some(task.agent_id.clone()));
        self.scheduler.calls().reconcile([question]).await.context("cannot reconcile the task")
    }

    async fn take_update(&mut self, status: &TaskStatus) -> Option<u8> {
        if self.was_never_launched(status) {
            return None;
        }
        let (task, offer) = self.launched.as_ref().filter(|(task, _)| task.task_id == status.task_id)?;
        if !self.sandbox_printed
            && let Some(sandbox) = sandbox::find(&self.access, task, offer, status).await
        {
            self.sandbox_printed = true;
            eprint(&format!("sandbox on {}: {sandbox}", offer.hostname));
            eprint(&format!("to see its output: mesarch logs -f {}", task.task_id.value));
        }
        eprint(&outcome::describe(&task.task_id, status, &offer.hostname));
        is_terminal(status.state()).then(|| outcome::exit_status(status, self.interrupted))
    }

    /// Handles Ctrl-C: kills the task, or ends this command if no task was launched.
    async fn interrupt(&mut self, signal: Signal) -> Result<Option<u8>> {
        self.interrupted = Some(signal);
        let Some((task, _)) = &self.launched else {
            return Ok(Some(status_of_signal(signal)));
        };
        let id: TaskId = task.task_id.clone();
        eprint("killing the task");
        self.scheduler.calls().kill(&id, Some(&task.agent_id), None).await.context("cannot kill the task")?;
        Ok(None)
    }
}

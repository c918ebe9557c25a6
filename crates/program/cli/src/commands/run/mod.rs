//! `mesarch run`: runs a command as one or more tasks, with its own framework or as a stored job.

pub(super) mod detached;
mod outcome;
mod placement;
mod replacement;
mod scheduling;
mod session;
mod task;
mod waiting;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use mesarch_client::builders::framework;
use mesarch_client::scheduler::Options;
use mesarch_client::v1::framework_info::{Capability, capability};
use mesarch_client::v1::scheduler::OfferConstraints;
use mesarch_client::v1::scheduler::offer_constraints::{RoleConstraints, role_constraints::Group};
use mesarch_client::v1::{FrameworkInfo, Label, Labels, OfferFilters, offer_filters, value};
use mesarch_proto::cluster::SummaryRequest;
use mesarch_types::RUN_LABEL;
use mesarch_types::Role;
use rustix::process::Signal;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::admin_request::Target;
use crate::commands::exec::is_on_terminal;
use crate::duration::Span;
use crate::exit_status::{status_of_signal, usage};
use crate::messages::BackgroundWriter;
use crate::messages::eprint;
use crate::model::limits_warning;
use crate::process::{StopSignals, command_runtime};
use placement::Placement;
use scheduling::Run;
use task::{Constraint, TaskArguments};

const EXAMPLES: &str = "\
Examples:
  mesarch run echo hello
  mesarch run --cpus 2 --mem 512M --name build make -j2
  mesarch run --image alpine:3 cat /etc/os-release
  mesarch run --image alpine:3 --runtime runc ls        without a Docker Engine
  mesarch run -it --image alpine:3                      a shell in a new container
  mesarch run -i wc -l < orders.csv
  mesarch run --gpus 1 --disk 20G python3 train.py
  mesarch run --tasks 3 sh -c 'echo $MESARCH_TASK_INDEX on $(hostname)'
  mesarch run --constraint rack=b2 --volume /srv/data:data:ro ls data
  mesarch run -d --workdir . --output %j_%a.log ./job.sh    like sbatch, on a shared file system
  mesarch run -d --after sweep ./report.sh              when the job sweep has succeeded
  mesarch run --detach --name web --port any sh -c 'python3 -m http.server $PORT0'
  mesarch run --detach --name sweep --tasks 5000 --retries 2 sh -c 'simulate $MESARCH_TASK_INDEX'

The exit status is that of the command, 128+n if signal n ended the command, 127 if there is no such command, 126 if it
cannot be executed, or 125 if Mesarch failed or the usage was wrong. Of several tasks, the first failed one counts.
Ctrl-C kills the tasks, and a second Ctrl-C does not wait for their end.
With --detach, an option of the queue, or over 1000 tasks, the masters store a job, which waits and runs without this
command. Ctrl-C then ends only the waiting. `mesarch job` lists, awaits, repeats and stops jobs.
With -i or -t, the task only waits, and the command runs next to it as with `mesarch exec`. So an image needs /bin/sh, and mkfifo
or sleep. Its entry point is not used, and `mesarch logs` does not have the output.
`mesarch logs` and `mesarch stop` accept the name or id of a task. `mesarch stack` keeps a service running.";

/// Failover timeout of the framework. If this process dies, its tasks are killed after this time.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// Time to write the message about a second signal. Standard error may be blocked.
const LAST_MESSAGE_WITHIN: Duration = Duration::from_millis(50);
/// Maximum time to search for a leader before the first subscription.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of tasks of a run that is its own framework. A larger run is stored as a job.
const FRAMEWORK_TASKS_MAX: u16 = 1000;

/// Runs a command on the cluster and prints its output
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// Store a job, print its name, and exit
    #[arg(long, short, conflicts_with_all = ["interactive", "tty"])]
    detach: bool,
    /// Print only the output of the command, and errors
    #[arg(long, short)]
    quiet: bool,
    /// Number of tasks, at most 10000. Each has its index from 0 in $MESARCH_TASK_INDEX, and before each line
    /// of its output
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=10_000), conflicts_with_all = ["interactive", "tty"])]
    tasks: u16,
    /// Condition for agents: NAME=VALUE, NAME!=VALUE, NAME~REGEX, NAME!~REGEX, NAME or !NAME. NAME is an
    /// attribute, hostname, @region or @zone. May be repeated
    #[arg(long, value_name = "CONDITION")]
    constraint: Vec<Constraint>,
    /// Role that receives the resources; a team's role is its name [default: that of your team, or else *]
    #[arg(long, visible_alias = "team", value_name = "ROLE")]
    role: Option<String>,
    /// Borrow idle resources outside of the quota. A task ends when regular work needs the room; with
    /// --detach, it runs again later
    #[arg(long)]
    preemptible: bool,
    /// User as which the command runs on the agent [default: your own account or that of the team, or else
    /// the current user]
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Stop and fail unless all tasks have started within this time; --detach then waits for their start
    /// [default: no limit]
    #[arg(long, value_name = "TIME")]
    launch_timeout: Option<Span>,
    #[command(flatten)]
    task: TaskArguments,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    queue: QueueFlags,
}

const QUEUE_HEADING: &str = "Options of the queue";

/// Flags that only a stored job can have.
#[derive(clap::Args, Default, PartialEq)]
struct QueueFlags {
    /// Start only when this job of `mesarch run` has succeeded, if necessary in a rerun; may be repeated
    #[arg(long, value_name = "JOB", value_delimiter = ',', help_heading = QUEUE_HEADING)]
    after: Vec<String>,
    /// Maximum number of tasks that run at once [default: 1000]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000), help_heading = QUEUE_HEADING)]
    max_concurrent: Option<u32>,
    /// Further attempts of a task that fails or loses its agent. On an agent that is only cut off, the
    /// earlier attempt may still run [default: 0]
    #[arg(long, value_name = "N", help_heading = QUEUE_HEADING)]
    retries: Option<u16>,
    /// Kill an attempt after this time. Waiting in the queue does not count [default: no limit]
    #[arg(long, value_name = "TIME", help_heading = QUEUE_HEADING)]
    time_limit: Option<Span>,
    /// Start all tasks together, at most 100, and stop all if one fails. They find index 0 at
    /// $MESARCH_GANG_ADDRESS and $MESARCH_GANG_PORT
    #[arg(long, conflicts_with = "max_concurrent", help_heading = QUEUE_HEADING)]
    gang: bool,
}

pub(crate) fn run(arguments: &Arguments) -> Result<ExitCode> {
    if let Some(role) = arguments.role.as_deref() {
        Role::parse(role).map_err(|error| usage(format!("--role: {error}")))?;
    }
    if arguments.launch_timeout.is_some_and(|timeout| timeout.0.is_zero()) {
        return Err(usage("--launch-timeout: must be above 0"));
    }
    if arguments.queue.time_limit.is_some_and(|limit| limit.0.is_zero()) {
        return Err(usage("--time-limit: must be above 0"));
    }
    if arguments.is_stored() && arguments.task.is_interactive() {
        return Err(usage(
            "a job in the queue has no input; leave out -i and -t, or the options of the queue",
        ));
    }
    if arguments.is_stored() && !arguments.detach && arguments.launch_timeout.is_some() {
        return Err(usage("--launch-timeout: a job in the queue has it only with --detach"));
    }
    if arguments.task.tty && !is_on_terminal() {
        return Err(usage(
            "--tty: the standard input and output must be a terminal; use only -i for a pipe or a file",
        ));
    }

    let runtime = command_runtime()?;
    let status = runtime.block_on(launch_and_wait(arguments));
    // A write to a reader that has stopped must not delay the exit.
    runtime.shutdown_background();
    status.map(ExitCode::from)
}

async fn launch_and_wait(arguments: &Arguments) -> Result<u8> {
    if arguments.is_stored() {
        return detached::submit(arguments).await;
    }

    if arguments.task.expects_limits() && !arguments.quiet {
        // The run does not depend on the warning, so an error is ignored.
        let summary = arguments.target.viewer()?.summary(SummaryRequest::default()).await.unwrap_or_default();
        if let Some(warning) = limits_warning(&summary) {
            eprint(&format!("warning: {warning}"));
        }
    }

    let run = Run::subscribe(arguments).await?;
    with_signals(async |interrupted| run.finish(interrupted).await).await
}

/// Passes the first signal to `work`, and exits at the second one.
async fn with_signals(work: impl AsyncFnOnce(oneshot::Receiver<Signal>) -> Result<u8>) -> Result<u8> {
    let mut signals = StopSignals::new()?;
    let (interrupt, interrupted) = oneshot::channel();
    let signalled_twice = async {
        // The receiver is gone only after the end of the run.
        let _ = interrupt.send(signals.next().await);
        signals.next().await
    };

    let messages = BackgroundWriter::start();
    let finished = async {
        let status = work(interrupted).await;
        messages.finish().await;
        status
    };

    tokio::select! {
        status = finished => status,
        signal = signalled_twice => {
            spawn_blocking(|| eprint("exiting without waiting; `mesarch get tasks` shows whether tasks still run"));
            sleep(LAST_MESSAGE_WITHIN).await;
            Ok(status_of_signal(signal))
        }
    }
}

/// The capability without which a framework gets no offers of agents with GPUs.
const GPU_CAPABILITY: Capability = Capability { r#type: Some(capability::Type::GpuResources as i32) };

/// Name of the framework of a run whose tasks have this name.
pub(super) fn framework_name(task_name: &str) -> String {
    format!("run/{task_name}")
}

impl Arguments {
    /// Returns true if the masters store the run as a job.
    fn is_stored(&self) -> bool {
        self.detach || self.queue != QueueFlags::default() || self.tasks > FRAMEWORK_TASKS_MAX
    }

    fn is_preemptible(&self) -> bool {
        self.preemptible || self.role.as_deref().is_some_and(|role| Role::from(role).is_preemptible())
    }

    /// Prints a status line, unless the user wants none.
    fn report(&self, text: &str) {
        if !self.quiet {
            eprint(text);
        }
    }

    async fn options(&self, placement: &Placement) -> Result<Options> {
        let masters = self.target.masters()?.refreshed().await;
        self.report(&format!("running on the cluster at {}", masters.label()));

        let group = Group {
            attribute_constraints: self.constraint.iter().map(|constraint| constraint.0.clone()).collect(),
        };
        let role_constraints = [(placement.role.clone(), RoleConstraints { groups: vec![group] })].into();
        Ok(Options {
            access: masters.access,
            offer_constraints: if self.constraint.is_empty() {
                None
            } else {
                Some(OfferConstraints { role_constraints })
            },
            // This process must not end before its acknowledgements are stored.
            acknowledge: false,
            connect_max: self.launch_timeout.map_or(LEADER_TIMEOUT, |span| span.0.min(LEADER_TIMEOUT)),
            ..Options::new(masters.addresses, self.framework_info(placement))
        })
    }

    fn framework_info(&self, placement: &Placement) -> FrameworkInfo {
        let mut defaults = framework(&framework_name(self.task.name()));
        // Other runs add the capability when they have waited for agents without GPUs.
        if self.task.gpus.is_some() {
            defaults.capabilities.push(GPU_CAPABILITY);
        }

        let minimum = self.task.amounts().into_iter().map(|(name, value)| (name, value::Scalar { value }));
        let minimum = offer_filters::ResourceQuantities { quantities: minimum.collect() };
        let filters = OfferFilters {
            min_allocatable_resources: Some(offer_filters::MinAllocatableResources {
                quantities: vec![minimum],
            }),
        };

        FrameworkInfo {
            roles: vec![placement.role.clone()],
            offer_filters: [(placement.role.clone(), filters)].into(),
            failover_timeout: Some(FAILOVER_TIMEOUT.as_secs_f64()),
            user: placement.user.clone().unwrap_or(defaults.user),
            labels: Some(Labels {
                labels: vec![Label { key: RUN_LABEL.to_owned(), value: Some("attached".to_owned()) }],
            }),
            ..defaults
        }
    }
}

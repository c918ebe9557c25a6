//! `mesarch service`: acts on one service of a stack.

use std::process::ExitCode;

use anyhow::Result;
use mesarch_proto::cluster::Stack;
use mesarch_proto::stack::{Scale, change_request::Change};
use mesarch_types::data::{VolumeId, VolumeKind};
use mesarch_types::text::one_off_name;

use super::change::Request;
use super::consent::ConsentFlags;
use super::follower::{Goal, Wait};
use super::logs::{self, LogFlags};
use super::lookup::{self, Scope};
use super::run::{FollowOptions, RunFlags, follow_run, warn_of_unread_input};
use crate::admin_request::Target;
use crate::commands::completion;
use crate::exit_status::usage;
use crate::messages::eprint;
use crate::process::{command_runtime, print_line};

const EXAMPLES: &str = "\
Examples:
  mesarch service scale shop/web 5
  mesarch service stop web                  the stack is optional if only one has this service
  mesarch service restart shop/web          replace its instances, as an update does
  mesarch service logs -f --tail 20 shop/web
  mesarch service run shop/web -- bin/migrate
  mesarch exec shop/web.2 sh                a shell in the instance of the second slot
  mesarch service run -d web sleep 1h       prints a name for `mesarch exec`, for a shell in a new instance

The next deploy keeps the number of instances, unless the file has `replicas`. `mesarch stack status` shows the services.";

/// Scales, stops or restarts a service, or prints its output
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    target: Target,
}

#[derive(clap::Args)]
struct ServiceName {
    /// STACK/SERVICE, or only SERVICE if that is unique
    #[arg(value_name = "SERVICE", add = completion::services(|_| true))]
    name: String,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Sets the number of instances, and waits until they are ready
    Scale {
        #[command(flatten)]
        service: ServiceName,
        /// Number of instances, at most 1000
        #[arg(value_parser = clap::value_parser!(u32).range(..=1000))]
        replicas: u32,
        #[command(flatten)]
        consent: ConsentFlags,
        #[command(flatten)]
        wait: Wait,
    },
    /// Replaces all instances by a rollout, and waits until it is done
    Restart {
        #[command(flatten)]
        service: ServiceName,
        #[command(flatten)]
        wait: Wait,
    },
    /// Stops all instances until `start`, `scale`, `restart` or the next deploy
    Stop {
        #[command(flatten)]
        service: ServiceName,
        #[command(flatten)]
        wait: Wait,
    },
    /// Starts a stopped service, and waits until its instances are ready
    Start {
        #[command(flatten)]
        service: ServiceName,
        #[command(flatten)]
        wait: Wait,
    },
    /// Runs a command once with the image, variables, secrets and volumes of a service. Exits with its
    /// status, or with 125 if Mesarch failed. Ctrl-C ends only the waiting
    Run {
        #[command(flatten)]
        service: ServiceName,
        #[command(flatten)]
        wait: Wait,
        #[command(flatten)]
        flags: RunFlags,
    },
    /// Prints the output of the present and earlier instances of a service or job, in the order of their
    /// starts
    Logs {
        #[command(flatten)]
        service: ServiceName,
        #[command(flatten)]
        flags: LogFlags,
    },
}

impl Arguments {
    pub(crate) fn runs_program(&self) -> bool {
        matches!(self.action, Action::Run { .. })
    }
}

pub(crate) fn run(arguments: Arguments) -> Result<ExitCode> {
    command_runtime()?.block_on(execute(&arguments.target, arguments.action))?;
    Ok(ExitCode::SUCCESS)
}

async fn execute(target: &Target, action: Action) -> Result<()> {
    match action {
        Action::Scale { service, replicas, consent, wait } => {
            let (stack, service) = lookup::service(&target.operator()?, &service.name).await?;
            target.announce_change()?;
            let change = Change::Scale(Scale { service: service.name.clone(), replicas: Some(replicas) });
            let mut request = Request::new(stack.name, change).with_consent(consent);
            request.ask_for_consents(&target.operator()?).await?;
            request.commit(target, &wait, Goal::Scaled { service: &service.name, replicas }).await
        }
        Action::Restart { service, wait } => {
            let (stack, service) = lookup::service(&target.operator()?, &service.name).await?;
            target.announce_change()?;
            Request::new(stack.name, Change::Restart(service.name.clone()))
                .commit(target, &wait, Goal::Restarted { service: &service.name })
                .await
        }
        Action::Stop { service, wait } => {
            let (stack, service) = lookup::service(&target.operator()?, &service.name).await?;
            target.announce_change()?;
            Request::new(stack.name, Change::Stop(service.name.clone()))
                .commit(target, &wait, Goal::Stopped { service: &service.name })
                .await
        }
        Action::Start { service, wait } => {
            let (stack, service) = lookup::service(&target.operator()?, &service.name).await?;
            target.announce_change()?;
            Request::new(stack.name, Change::Start(service.name.clone()))
                .commit(target, &wait, Goal::Started { service: &service.name })
                .await
        }
        Action::Run { service, wait, flags } => run_once(target, &service.name, flags, &wait).await,
        Action::Logs { service, flags } => {
            let operator = target.viewer()?;
            logs::print(&operator, &Scope::of_service(&operator, &service.name).await?, flags).await
        }
    }
}

/// Runs a command as a temporary job, whose result has no effect on the service or job `name`.
pub(super) async fn run_once(target: &Target, name: &str, flags: RunFlags, wait: &Wait) -> Result<()> {
    if flags.command.is_empty() {
        return Err(usage(format!("name the command: mesarch service run {name} -- COMMAND")));
    }

    let operator = target.operator()?;
    let (stack, service) = lookup::service(&operator, name).await?;
    target.announce_change()?;
    warn_of_unread_input();
    for warning in data_warnings(&stack, &service.name, service.desired > 0) {
        eprint(&warning);
    }

    let reply = operator.change_stack(&stack.name, Change::RunOnce(flags.into_run(&service.name))).await?;
    let job = one_off_name(&service.name, reply.first_event);
    let started = format!(
        "started {0}/{job} without input or terminal; `mesarch job stop {0}/{job}` ends it",
        stack.name
    );
    if wait.detach {
        return print_line(&started);
    }
    eprint(&started);
    wait.limit(follow_run(&operator, &stack, &job, &reply, FollowOptions::default())).await
}

/// Says which data of a service a one-off command shares or lacks.
fn data_warnings(stack: &Stack, service: &str, has_instances: bool) -> Vec<String> {
    let mut warnings = Vec::new();
    for volume in stack.volumes.iter().filter(|volume| volume.services.iter().any(|user| user == service)) {
        if VolumeId::from(volume.name.as_str()).kind() == VolumeKind::Slot {
            warnings.push(format!(
                "warning: the command gets empty anonymous volumes; only `mesarch exec` reaches those of {service}"
            ));
        } else if has_instances {
            warnings.push(format!(
                "warning: the command shares {} with the running {service}; `mesarch service stop` prevents that",
                volume.name
            ));
        }
    }
    warnings
}

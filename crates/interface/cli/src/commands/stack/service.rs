//! `mesarch service`: scales and restarts one service of a stack, and prints its output.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::{Result, ensure};
use mesarch_proto::cluster::StackService;
use mesarch_proto::stack::{Scale, change_request::Change};

use super::change::Request;
use super::follower::{Follower, Goal, Wait};
use super::lookup::{self, service_of};
use super::output::{Copies, ended_since, is_live};
use crate::admin_request::Target;
use crate::commands::completion;
use crate::commands::logs::Selection;
use crate::messages::eprint;
use crate::process::{command_runtime, is_stdout_closed};

const EXAMPLES: &str = "\
Examples:
  mesarch service scale shop/web 5
  mesarch service scale web 0               stop it; the stack is optional if only one has this service
  mesarch service restart shop/web          replace its instances, as an update does
  mesarch service logs -f --tail 20 shop/web
  mesarch exec shop_web.1 sh                instances are tasks with the name STACK_SERVICE.SLOT

The next deploy keeps the number of instances, unless the file has `replicas`. `mesarch stack status` shows the services.";

/// Scales and restarts a service of a stack, and prints its output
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
        wait: Wait,
    },
    /// Replaces all instances by a rollout, and waits until it is done
    Restart {
        #[command(flatten)]
        service: ServiceName,
        #[command(flatten)]
        wait: Wait,
    },
    /// Prints the output of the newest instances of a service or job
    Logs {
        #[command(flatten)]
        service: ServiceName,
        /// Wait for more output, also of new instances
        #[arg(long, short)]
        follow: bool,
        #[command(flatten)]
        selection: Selection,
    },
}

pub(crate) fn run(arguments: Arguments) -> Result<ExitCode> {
    command_runtime()?.block_on(execute(&arguments.target, arguments.action))?;
    Ok(ExitCode::SUCCESS)
}

async fn execute(target: &Target, action: Action) -> Result<()> {
    match action {
        Action::Scale { service, replicas, wait } => {
            let (stack, service) = lookup::service(&target.operator()?, &service.name).await?;
            target.announce_change()?;
            let change = Change::Scale(Scale { service: service.name.clone(), replicas });
            Request::new(stack.name, change)
                .commit(target, &wait, Goal::Scaled { service: &service.name, replicas })
                .await
        }
        Action::Restart { service, wait } => {
            let (stack, service) = lookup::service(&target.operator()?, &service.name).await?;
            target.announce_change()?;
            Request::new(stack.name, Change::Restart(service.name.clone()))
                .commit(target, &wait, Goal::Restarted { service: &service.name })
                .await
        }
        Action::Logs { service, follow, selection } => logs(target, &service.name, follow, selection).await,
    }
}

pub(crate) async fn logs(target: &Target, name: &str, follows: bool, selection: Selection) -> Result<()> {
    let operator = target.viewer()?;
    let (stack, service) = lookup::service(&operator, name).await?;
    let tasks = newest_tasks(&service, follows);
    ensure!(
        follows || !tasks.is_empty(),
        "{name} has no instance; see `mesarch stack status {}`",
        stack.name
    );
    let mut copies = Copies::new(&operator, &stack, selection);
    copies.has_prefix = true;
    copies.update(&tasks).await;
    copies.selection.tail = None;
    let first_event = stack.events.last().map_or(0, |event| event.number + 1);
    let mut follower = Follower::new(&operator, &stack.name, 0);
    while follows && !is_stdout_closed() {
        let stack = follower.next().await?;
        let Some((stack, service)) =
            stack.as_ref().and_then(|stack| Some((stack, service_of(stack, &service.name).ok()?)))
        else {
            eprint(&format!("{name} was removed, or you may no longer see it"));
            break;
        };
        // A slot that waits names its last task, which may have ended long ago.
        let live = service.slots.iter().filter(|slot| is_live(slot)).map(|slot| (&*slot.task_id, true));
        let ended = ended_since(stack, &service.name, first_event).map(|id| (id, false));
        copies.update(&ended.chain(live).collect()).await;
    }
    ensure!(copies.finish().await, "the output is incomplete");
    Ok(())
}

/// Returns the ids of the tasks, each with true if the command waits for its further output.
fn newest_tasks(service: &StackService, follows: bool) -> BTreeMap<&str, bool> {
    let of_run = service.runs.iter().rfind(|run| !run.task_id.is_empty()).map(|run| (&*run.task_id, false));
    let slots = service.slots.iter().filter(|slot| !slot.task_id.is_empty());
    of_run.into_iter().chain(slots.map(|slot| (&*slot.task_id, follows && is_live(slot)))).collect()
}

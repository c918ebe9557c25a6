//! `mesarch stack`, `service` and `job`: deploy a Compose file, and manage what it describes.

mod change;
mod consent;
mod convert;
pub(super) mod follower;
pub(crate) mod job;
pub(super) mod logs;
pub(super) mod lookup;
mod output;
mod pages;
pub(super) mod progress;
mod readiness;
mod results;
pub(super) mod run;
pub(crate) mod service;
mod stop_jobs;
mod volume;
mod wait_for_run;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use mesarch_proto::cluster::{Kind, ListRequest, NameRequest, RevisionRequest};
use mesarch_proto::stack::{Remove, change_request::Change};
use mesarch_types::text::first_few;

use crate::admin_request::{Output, Target};
use crate::commands::completion;
use crate::commands::get::{Format, columns::show_objects};
use crate::confirmation::Confirmation;
use crate::exit_status::usage;
use crate::format::{count, now};
use crate::model::{self, first, named, warn_if_stale};
use crate::process::{command_runtime, print, print_line};
use crate::watch::watch;
use change::{FileFlags, Request};
use consent::ConsentFlags;
use follower::{Goal, Wait};

const EXAMPLES: &str = "\
Examples:
  mesarch stack deploy shop.yml             start the services of a file, or roll out its changes
  mesarch stack plan shop.yml               what would that change?
  mesarch stack plan shop --without node7   what would the loss of this agent do?
  mesarch stack status shop
  mesarch stack logs shop --since 10m
  mesarch stack config shop                 what is deployed?
  mesarch stack diff shop                   what has the last deploy changed?
  mesarch stack rollback shop               deploy the last good revision again
  mesarch stack rm shop                     its data stays
  mesarch stack volume list                 where is the data?
  mesarch stack convert app.json            print a Compose file for an app of Marathon

A stack is a Compose file under a name. The cluster restarts its failed instances, and moves them off drained agents.
`mesarch stack deploy --help` shows a first file. `mesarch service` and `mesarch job` act on one part of a stack.";

const DEPLOY_EXAMPLES: &str = "\
Examples:
  mesarch stack deploy shop.yml
  TAG=42 mesarch stack deploy shop.yml      sets ${TAG}; so does a file .env beside shop.yml
  mesarch stack deploy shop.yml --name shop-staging

A first file, which needs no Docker:
  name: shop
  services:
    web:
      command: python3 -m http.server $$PORT0
      ports: [8000]
      deploy: { replicas: 2 }

An equal file changes nothing. A failed update rolls back by itself, or pauses if it has started with writable data. The
exit status is 0 if everything is ready, 2 if the file is invalid or needs --allow, and else 1. Ctrl-C ends only the waiting.";

/// Deploys Compose files, and keeps their services running
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    target: Target,
}

#[derive(clap::Args)]
struct StackName {
    /// Name of the stack
    #[arg(value_name = "STACK", add = completion::stacks())]
    name: String,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Creates or updates a stack, and waits until its rollouts are done
    #[command(after_help = DEPLOY_EXAMPLES)]
    Deploy {
        /// Compose file, or a folder with one
        /// [default: the files that Docker Compose finds, such as compose.yaml and its override]
        file: Option<PathBuf>,
        #[command(flatten)]
        flags: FileFlags,
        /// Also show reasons, earlier warnings, and what the stack takes
        #[arg(long, short)]
        verbose: bool,
        #[command(flatten)]
        wait: Wait,
    },
    /// Shows what a deploy or the loss of an agent would do, and changes nothing
    Plan(PlanArguments),
    /// Shows the services, instances and newest events of a stack
    Status {
        #[command(flatten)]
        stack: StackName,
        /// Show all instances and events
        #[arg(long, short)]
        all: bool,
        /// Keep the page up to date
        #[arg(long, short)]
        watch: bool,
        /// Output format
        #[arg(long, short, default_value = "table")]
        output: Output,
    },
    /// Prints the output of the present and earlier instances of all services and jobs
    Logs {
        #[command(flatten)]
        stack: StackName,
        #[command(flatten)]
        flags: logs::LogFlags,
    },
    /// Lists the stacks
    #[command(alias = "ls")]
    List {
        /// Also the ended stacks of `mesarch run --detach`
        #[arg(long, short)]
        all: bool,
        /// Output format
        #[arg(long, short, default_value = "table")]
        output: Format,
    },
    /// Lists the revisions of a stack
    History {
        #[command(flatten)]
        stack: StackName,
        /// Output format
        #[arg(long, short, default_value = "table")]
        output: Output,
    },
    /// Prints a revision as a Compose file. Sealed values are hidden
    Config {
        #[command(flatten)]
        stack: StackName,
        /// Number from `mesarch stack history` [default: the newest one, without the changes that were rolled
        /// back]
        #[arg(value_parser = clap::value_parser!(u32).range(1..))]
        revision: Option<u32>,
    },
    /// Prints the differences between two revisions. Sealed values are hidden
    Diff {
        #[command(flatten)]
        stack: StackName,
        /// Number from `mesarch stack history` [default: the one before the newest]
        #[arg(value_parser = clap::value_parser!(u32).range(1..))]
        old: Option<u32>,
        /// Number of the other revision [default: the newest one]
        #[arg(value_parser = clap::value_parser!(u32).range(1..))]
        new: Option<u32>,
    },
    /// Deploys an earlier revision again, with the files and secrets that it had
    Rollback {
        #[command(flatten)]
        stack: StackName,
        /// Number from `mesarch stack history`
        /// [default: the newest earlier one that has not failed and is no mere restart]
        #[arg(value_parser = clap::value_parser!(u32).range(1..))]
        revision: Option<u32>,
        #[command(flatten)]
        consent: ConsentFlags,
        #[command(flatten)]
        wait: Wait,
    },
    /// Starts and stops no instances until `resume`; only the time limits of jobs still apply
    Pause(StackName),
    /// Ends a pause, and continues failed rollouts that were not rolled back
    ///
    /// With --allow data:NAME, it also frees shared data that waits for a writer on a gone agent. That writer
    /// must be off, or two servers destroy the data.
    Resume {
        #[command(flatten)]
        stack: StackName,
        #[command(flatten)]
        consent: ConsentFlags,
        #[command(flatten)]
        wait: Wait,
    },
    /// Stops all instances, and removes the stack. The data of its volumes stays
    #[command(alias = "remove")]
    Rm {
        #[command(flatten)]
        stack: StackName,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        wait: Wait,
    },
    /// Lists, assigns and deletes the data of stacks
    #[command(subcommand, after_help = volume::EXAMPLES)]
    Volume(volume::Action),
    Convert(convert::Arguments),
}

#[derive(clap::Args)]
struct PlanArguments {
    /// Compose file or its folder, or the name of a deployed stack. A path has `.` or `/`
    /// [default: the files that `deploy` finds]
    #[arg(value_name = "FILE|STACK", value_hint = clap::ValueHint::FilePath)]
    subject: Option<String>,
    /// Treat this agent as unreachable; may be repeated
    #[arg(long, value_name = "HOST", add = completion::agents())]
    without: Vec<String>,
    #[command(flatten)]
    flags: FileFlags,
    /// Also show reasons, earlier warnings, and each start and stop
    #[arg(long, short)]
    verbose: bool,
    /// Output format
    #[arg(long, short, default_value = "table")]
    output: Output,
}

pub(crate) fn run(arguments: Arguments) -> Result<ExitCode> {
    command_runtime()?.block_on(execute(&arguments.target, arguments.action))?;
    Ok(ExitCode::SUCCESS)
}

async fn execute(target: &Target, action: Action) -> Result<()> {
    match action {
        Action::Deploy { file, flags, verbose, wait } => {
            Request::of_file(file.as_deref(), &flags)?
                .with_verbose_plan(verbose)
                .roll_out(target, &wait)
                .await
        }
        Action::Convert(arguments) => convert::run(&arguments),
        Action::Plan(arguments) => plan(target, &arguments).await,
        Action::Status { stack, all, watch, output } => status(target, &stack.name, all, watch, output).await,
        Action::Logs { stack, flags } => {
            let operator = target.viewer()?;
            logs::print(&operator, &lookup::Scope::of_stack_or_service(&operator, &stack.name).await?, flags)
                .await
        }
        Action::List { all, output } => {
            let request = ListRequest { kind: Kind::Stack.into(), all, ..ListRequest::default() };
            let objects = target.viewer()?.list_all(&request).await?;
            warn_if_stale(objects.source.as_ref());
            print(&show_objects(Kind::Stack, &objects, output, now())?)
        }
        Action::History { stack, output } => pages::print_list(
            &model::stack(&target.viewer()?, &stack.name).await?.revisions,
            output,
            pages::revisions,
        ),
        Action::Config { stack, revision } => print_revision(target, stack.name, revision, None).await,
        Action::Diff { stack, old, new } => {
            print_revision(target, stack.name, new, Some(old.unwrap_or(0))).await
        }
        Action::Rollback { stack, revision, consent, wait } => {
            Request::new(stack.name, Change::Rollback(revision.unwrap_or(0)))
                .with_consent(consent)
                .roll_out(target, &wait)
                .await
        }
        Action::Pause(StackName { name }) => {
            target.announce_change()?;
            target.operator()?.change_stack(&name, Change::SetPaused(true)).await?;
            print_line(&format!(
                "{name} is paused; not even failed instances start until `mesarch stack resume {name}`"
            ))
        }
        Action::Resume { stack, consent, wait } => {
            Request::new(stack.name, Change::SetPaused(false))
                .with_consent(consent)
                .roll_out(target, &wait)
                .await
        }
        Action::Rm { stack, confirmation, wait } => remove(target, &stack.name, &confirmation, &wait).await,
        Action::Volume(action) => volume::execute(target, action).await,
    }
}

async fn plan(target: &Target, arguments: &PlanArguments) -> Result<()> {
    let PlanArguments { subject, without, flags, verbose, output } = arguments;
    let stack = subject.as_deref().filter(|subject| !subject.contains(['.', '/']));
    if let Some(stack) = stack
        && *flags != FileFlags::default()
    {
        return Err(usage(format!(
            "flags such as --team and --pull need a file; write ./{stack} if this is one"
        )));
    }

    let request = if stack.is_none() {
        Some(Request::of_file(subject.as_deref().map(Path::new), flags)?)
    } else {
        None
    };

    let operator = target.operator()?;
    let mut agents = Vec::new();
    for host in without {
        agents.push(model::agent(&operator, host).await?.id);
    }

    let plan = match request {
        Some(request) => request.plan(&operator, agents).await?,
        None => operator.plan_stack(stack.unwrap_or_default(), None, Vec::new(), agents).await?,
    };
    print(&match output {
        Output::Json => pages::json(&plan)?,
        Output::Table => {
            // Only the steps say where the instances of a lost agent go.
            let steps = if *verbose || !without.is_empty() { pages::steps(&plan) } else { String::new() };
            pages::plan(&plan, *verbose) + &pages::inputs(&plan) + &steps
        }
    })
}

async fn status(
    target: &Target,
    name: &str,
    shows_all: bool,
    is_watched: bool,
    output: Output,
) -> Result<()> {
    let operator = target.viewer()?;
    let page = async |freshness| {
        let found =
            model::find(&operator, NameRequest { freshness, ..named(Kind::Stack, name, None) }).await?;
        let stack = first(found.stacks)?;
        let text = match output {
            Output::Json => pages::json(&stack)?,
            Output::Table => pages::status(&stack, shows_all),
        };
        Ok((text, found.source))
    };
    if is_watched { watch(page).await } else { print(&page(None).await?.0) }
}

async fn print_revision(
    target: &Target,
    stack: String,
    revision: Option<u32>,
    base: Option<u32>,
) -> Result<()> {
    let request = RevisionRequest { freshness: None, stack, revision: revision.unwrap_or(0), base };
    let found = target.viewer()?.revision(&request).await?;
    warn_if_stale(found.source.as_ref());
    print(&found.text)
}

async fn remove(target: &Target, name: &str, confirmation: &Confirmation, wait: &Wait) -> Result<()> {
    let operator = target.operator()?;
    let stack = model::stack(&operator, name).await?;

    let services = count(stack.services.len(), "service");
    let mut consequence = format!("stops {services}, and removes the stack {} with its history", stack.name);
    let volumes = first_few(stack.volumes.iter().map(|volume| &volume.name));
    if !volumes.is_empty() {
        consequence += &format!(", but keeps the data of {volumes}");
    }
    confirmation.ask(target, &consequence)?;

    Request::new(stack.name.clone(), Change::Remove(Remove {})).commit(target, wait, Goal::Removed).await?;
    if wait.detach { Ok(()) } else { volume::print_remaining(&operator, &stack.name).await }
}

//! Plans and commits a change of a stack.

use std::path::{Path, PathBuf};

use anyhow::Result;
use mesarch_client::{OperatorError, operator::Operator};
use mesarch_compose::{ComposeFile, Deployer, Diagnostic, Project};
use mesarch_proto::cluster::{ErrorCode, StackPlan, SummaryRequest, problem::Code, service_plan};
use mesarch_proto::stack::change_request::Change;
use mesarch_security::UserToken;
use mesarch_types::text::first_few;

use super::follower::{Follower, Goal, Wait};
use super::pages;
use crate::admin_request::Target;
use crate::commands::status::sentence;
use crate::confirmation::Confirmation;
use crate::exit_status::usage;
use crate::format::count;
use crate::messages::eprint;
use crate::process::print;

/// Flags that complete a Compose file.
#[derive(clap::Args, Default, PartialEq)]
pub(super) struct FileFlags {
    /// Compose file; may be repeated, and later files are merged into earlier ones
    #[arg(long = "file", short = 'f', value_name = "FILE")]
    files: Vec<PathBuf>,
    /// File with variables, instead of .env; may be repeated
    #[arg(long = "env-file", value_name = "FILE")]
    env_files: Vec<PathBuf>,
    /// Also deploy the services of this profile; may be repeated [default: COMPOSE_PROFILES]
    #[arg(long = "profile", value_name = "NAME")]
    profiles: Vec<String>,
    /// Name of the stack [default: COMPOSE_PROJECT_NAME, `name` in the file, or the name of its folder]
    #[arg(long, short = 'p', alias = "project-name", value_name = "NAME")]
    name: Option<String>,
    /// Team or role that owns the stack [default: your only team, or else *]
    #[arg(long, visible_alias = "role", value_name = "TEAM")]
    team: Option<String>,
    /// Pull the images again, and replace the instances that have one
    #[arg(long)]
    pull: bool,
    /// Let the stack take something that is not its own: file:PATH (also a folder), variable:NAME,
    /// secret:NAME, link:STACK/SERVICE or volume:NAME; may be repeated
    #[arg(long, value_name = "KIND:NAME", value_parser = parse_input)]
    allow: Vec<String>,
}

fn parse_input(text: &str) -> Result<String, String> {
    const KINDS: [&str; 5] = ["file", "variable", "secret", "link", "volume"];
    match text.split_once(':') {
        Some((kind, name)) if KINDS.contains(&kind) && !name.is_empty() => Ok(text.to_owned()),
        _ => Err(format!("expected KIND:NAME with one of these kinds: {}", KINDS.join(", "))),
    }
}

impl FileFlags {
    /// `path` is the first Compose file, or the folder in which to look for it.
    fn project(&self, path: Option<&Path>) -> Result<Project> {
        let folder = path.filter(|path| path.is_dir());
        if folder.is_some() && !self.files.is_empty() {
            return Err(usage("name either a folder, or files with --file"));
        }

        let first = if folder.is_some() { None } else { path.map(Path::to_owned) };
        Ok(Project {
            folder: folder.map(Path::to_owned).unwrap_or_default(),
            files: first.into_iter().chain(self.files.iter().cloned()).collect(),
            env_files: self.env_files.clone(),
            profiles: self.profiles.clone(),
            name: self.name.clone(),
        })
    }

    fn deployer(&self) -> Result<Deployer> {
        let environment = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        let home = std::env::home_dir().and_then(|home| home.canonicalize().ok());
        let files = self.allow.iter().filter_map(|input| input.strip_prefix("file:"));
        let canonical = |path: &str| {
            Path::new(path).canonicalize().map_err(|error| usage(format!("--allow file:{path}: {error}")))
        };
        let variables = self.allow.iter().filter_map(|input| input.strip_prefix("variable:"));
        Ok(Deployer {
            environment: environment.collect(),
            home: home.unwrap_or_else(|| PathBuf::from("/")),
            allowed_files: files.map(canonical).collect::<Result<_>>()?,
            allowed_variables: variables.map(str::to_owned).collect(),
            contains_token: UserToken::occurs_in,
        })
    }
}

/// A change with its stack.
pub(super) struct Request {
    stack: String,
    change: Change,
    file: Option<ComposeFile>,
    /// True if the name of the stack is that of the file's folder.
    is_name_implicit: bool,
    confirmation: Confirmation,
}

impl Request {
    pub(super) fn new(stack: String, change: Change) -> Self {
        Self { stack, change, file: None, is_name_implicit: false, confirmation: Confirmation::default() }
    }

    /// Reads a Compose file, and prints its errors or warnings.
    pub(super) fn of_file(path: Option<&Path>, flags: &FileFlags) -> Result<Self> {
        let file =
            mesarch_compose::read_project(&flags.project(path)?, flags.deployer()?).map_err(report_errors)?;
        for warning in &file.warnings {
            eprint(&format!("warning: {warning}"));
        }

        let mut definition = file.definition.clone();
        definition.pull = flags.pull;
        definition.allowed_inputs.clone_from(&flags.allow);
        definition.role = flags.team.clone().unwrap_or_default();
        let request = Self::new(file.name.clone(), Change::Deploy(definition));
        Ok(Self { is_name_implicit: !file.has_name(), file: Some(file), ..request })
    }

    pub(super) fn with_confirmation(self, confirmation: Confirmation) -> Self {
        Self { confirmation, ..self }
    }

    /// Asks before a file replaces all services of its stack, or some if only the folder names the stack. The
    /// file is then probably another application.
    fn confirm_replacement(&self, target: &Target, plan: &StackPlan) -> Result<()> {
        let Change::Deploy(definition) = &self.change else { return Ok(()) };
        let with = |change| plan.services.iter().filter(move |service| service.change() == change);
        let removed = first_few(with(service_plan::Change::Removed).map(|service| &service.name));
        let added = with(service_plan::Change::Added).count();
        let replaces_all = added >= definition.services.len();
        let may_be_other_application = replaces_all || self.is_name_implicit && added > 0;
        if removed.is_empty() || !may_be_other_application {
            return Ok(());
        }

        let stack = &self.stack;
        let which = if replaces_all { "all services" } else { "services" };
        self.confirmation.ask(
            target,
            &format!("removes {which} of the stack {stack} ({removed}), unless you choose another --name"),
        )
    }

    /// Asks before a file adds a writer to the data of another stack. A warning alone would come too late.
    fn confirm_conflicts(&self, target: &Target, plan: &StackPlan) -> Result<()> {
        let has_conflicts = plan.services.iter().any(|service| !service.conflicts.is_empty());
        if !has_conflicts || self.file.is_none() {
            return Ok(());
        }
        self.confirmation
            .ask(target, &format!("lets the stack {} write the data of another stack", self.stack))
    }

    pub(super) async fn plan(&self, operator: &Operator, without_agents: Vec<String>) -> Result<StackPlan> {
        let mut plan = operator
            .plan_stack(&self.stack, Some(self.change.clone()), without_agents)
            .await
            .map_err(|error| self.locate(error))?;

        if let Some(file) = &self.file {
            let files = file.files.iter().map(|path| format!("file {}", path.display()));
            let variables = file.variables.iter().map(|name| format!("variable {name}"));
            let compose_files =
                file.compose_files.iter().map(|path| format!("Compose file {}", path.display()));
            plan.inputs = files.chain(variables).chain(plan.inputs).chain(compose_files).collect();
        }
        Ok(plan)
    }

    /// Prints the plan, commits the change, and waits for the rollouts.
    pub(super) async fn roll_out(&self, target: &Target, wait: &Wait) -> Result<()> {
        target.announce_change()?;
        match self.plan(&target.operator()?, Vec::new()).await {
            Ok(plan) => {
                print(&pages::plan(&plan))?;
                self.confirm_replacement(target, &plan)?;
                self.confirm_conflicts(target, &plan)?;
            }
            // A master that is too busy for a simulation must not prevent a rollback.
            Err(error)
                if crate::exit_status::code(&error).is_some_and(|code| !super::follower::is_final(code)) =>
            {
                eprint(&format!("warning: cannot show the plan: {error}"));
            }
            Err(error) => return Err(error),
        }

        let result = self.commit(target, wait, Goal::RolledOut).await;

        // The instances can be ready although a port is closed. This is only a hint, so errors do not count.
        let summary = target.operator()?.summary(SummaryRequest::default()).await.unwrap_or_default();
        let faults = summary.problems.iter().filter(|problem| problem.code() == Code::ForwarderFault);
        for problem in faults {
            eprint(&format!("warning: {}", sentence(problem)));
        }
        result
    }

    pub(super) async fn commit(&self, target: &Target, wait: &Wait, goal: Goal<'_>) -> Result<()> {
        let operator = target.operator()?;
        let reply = match operator.change_stack(&self.stack, self.change.clone()).await {
            // The request was repeated after a change of the leader, or another user was faster.
            Err(error) if goal == Goal::Removed && error.code() == Some(ErrorCode::NotFound) => {
                Default::default()
            }
            reply => reply.map_err(|error| self.locate(error))?,
        };
        wait.until(Follower::new(&operator, &self.stack, reply.index), &reply, goal).await
    }

    /// Prints the masters' errors about a file with their lines.
    fn locate(&self, error: OperatorError) -> anyhow::Error {
        match (&self.file, error) {
            (Some(file), OperatorError::Refused { code: ErrorCode::Invalid, message, .. }) => {
                report_errors(message.lines().map(|line| file.locate(line)).collect())
            }
            (Some(file), OperatorError::Refused { address, code, message })
                if message.starts_with("services.") =>
            {
                let mut lines = Vec::new();
                for line in message.lines() {
                    if line.starts_with("services.") {
                        lines.push(file.locate(line).to_string());
                    } else {
                        lines.push(line.to_owned());
                    }
                }

                // The caller prints the last line as the error.
                let message = lines.pop().unwrap_or_default();
                for line in &lines {
                    eprint(line);
                }
                OperatorError::Refused { address, code, message }.into()
            }
            (_, error) => error.into(),
        }
    }
}

fn report_errors(errors: Vec<Diagnostic>) -> anyhow::Error {
    for error in &errors {
        eprint(&error.to_string());
    }
    usage(format!("{}; nothing was changed", count(errors.len(), "error")))
}

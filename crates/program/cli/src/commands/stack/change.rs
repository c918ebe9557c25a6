//! Plans and commits a change of a stack.

use std::path::{Path, PathBuf};

use anyhow::Result;
use mesarch_client::{OperatorError, operator::Operator};
use mesarch_compose::{ComposeFile, Deployer, Diagnostic, Project};
use mesarch_proto::cluster::{ErrorCode, StackPlan, SummaryRequest, problem::Code, service_plan, stack_slot};
use mesarch_proto::stack::change_request::Change;
use mesarch_security::UserToken;
use mesarch_types::text::first_few;

use super::consent::ConsentFlags;
use super::follower::{Follower, Goal, Wait};
use super::pages;
use crate::admin_request::Target;
use crate::commands::status::sentence;
use crate::exit_status::usage;
use crate::format::count;
use crate::messages::eprint;
use crate::model;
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
    /// Borrow idle resources outside of the quota. Instances end when regular work needs the room, and start
    /// again later. This cannot change after the first deploy
    #[arg(long)]
    preemptible: bool,
    /// Resolve the tags of the images again, and replace the instances whose digest has changed
    #[arg(long)]
    pull: bool,
    #[command(flatten)]
    consent: ConsentFlags,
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
        let files = self.consent.allow.iter().filter_map(|input| input.strip_prefix("file:"));
        let canonical = |path: &str| {
            Path::new(path).canonicalize().map_err(|error| usage(format!("--allow file:{path}: {error}")))
        };
        let variables = self.consent.allow.iter().filter_map(|input| input.strip_prefix("variable:"));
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
    consent: ConsentFlags,
    /// The warnings that were printed before the commit, whose reply repeats them.
    shown_warnings: Vec<String>,
    is_verbose: bool,
}

impl Request {
    pub(super) fn new(stack: String, change: Change) -> Self {
        Self {
            stack,
            change,
            file: None,
            consent: ConsentFlags::default(),
            shown_warnings: Vec::new(),
            is_verbose: false,
        }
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
        definition.is_preemptible = flags.preemptible;
        definition.role = flags.team.clone().unwrap_or_default();
        let request = Self::new(file.name.clone(), Change::Deploy(definition));
        Ok(Self { consent: flags.consent.clone(), file: Some(file), ..request })
    }

    pub(super) fn with_consent(self, consent: ConsentFlags) -> Self {
        Self { consent, ..self }
    }

    pub(super) fn with_verbose_plan(self, is_verbose: bool) -> Self {
        Self { is_verbose, ..self }
    }

    /// Asks before a file replaces all services of its stack, or some if only the folder names the stack. The
    /// file is then probably another application.
    fn confirm_replacement(&self, target: &Target, plan: &StackPlan) -> Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        let with = |change| plan.services.iter().filter(move |service| service.change() == change);
        let removed = first_few(with(service_plan::Change::Removed).map(|service| &service.name));
        let added = with(service_plan::Change::Added).count();
        let replaces_all = added >= file.definition.services.len();
        let may_be_other_application = replaces_all || !file.has_name() && added > 0;
        if removed.is_empty() || !may_be_other_application {
            return Ok(());
        }

        let stack = &self.stack;
        let which = if replaces_all { "all services" } else { "services" };
        self.consent.confirmation().ask(
            target,
            &format!("removes {which} of the stack {stack} ({removed}), unless you choose another --name"),
        )
    }

    /// Shows a terminal the warnings of a change that prints no plan, and asks for its consents. If the plan
    /// fails, the commit reports why.
    pub(super) async fn ask_for_consents(&mut self, operator: &Operator) -> Result<()> {
        if !self.consent.can_ask() {
            return Ok(());
        }

        let plan = self.plan(operator, Vec::new()).await.unwrap_or_default();
        for warning in &plan.warnings {
            eprint(&format!("warning: {warning}"));
        }
        self.shown_warnings = plan.warnings;
        self.consent.ask(&plan.consents)
    }

    pub(super) async fn plan(&self, operator: &Operator, without_agents: Vec<String>) -> Result<StackPlan> {
        let mut plan = operator
            .plan_stack(&self.stack, Some(self.change.clone()), self.consent.allow.clone(), without_agents)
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
    pub(super) async fn roll_out(mut self, target: &Target, wait: &Wait) -> Result<()> {
        target.announce_change()?;
        let plan = self.plan(&target.operator()?, Vec::new()).await;
        match plan {
            Ok(plan) => {
                print(&pages::plan(&plan, self.is_verbose))?;
                // A user who gives a consent, now or in advance, must see everything that the stack gets.
                if self.is_verbose || !plan.consents.is_empty() || !self.consent.allow.is_empty() {
                    print(&pages::inputs(&plan))?;
                }

                self.confirm_replacement(target, &plan)?;
                self.consent.ask(&plan.consents)?;
                self.shown_warnings = plan.warnings;
            }
            // A master that is too busy for a simulation must not prevent a rollback.
            Err(error)
                if crate::exit_status::code(&error).is_some_and(|code| !super::follower::is_final(code)) =>
            {
                eprint(&format!("warning: cannot show the plan: {error}"));
            }
            Err(error) => return Err(error),
        }

        let goal =
            if matches!(self.change, Change::SetPaused(false)) { Goal::Resumed } else { Goal::RolledOut };
        let result = self.commit(target, wait, goal).await;
        if result.is_ok() && !wait.detach {
            self.warn_of_completed_services(&target.operator()?).await;
        }

        // The instances can be ready although a port is closed. This is only a hint, so errors do not count.
        let summary = target.operator()?.summary(SummaryRequest::default()).await.unwrap_or_default();
        let faults = summary.problems.iter().filter(|problem| problem.code() == Code::ForwarderFault);
        for problem in faults {
            eprint(&format!("warning: {}", sentence(problem)));
        }
        result
    }

    /// Names the services with a section `deploy` that have ended, because Swarm would restart them. This is
    /// only a hint, so errors do not count.
    async fn warn_of_completed_services(&self, operator: &Operator) {
        let Some(file) = &self.file else { return };
        let Ok(stack) = model::stack(operator, &self.stack).await else { return };

        for service in stack.services.iter().filter(|service| !service.is_job) {
            let name = &service.name;
            let has_completed = service.slots.iter().any(|slot| slot.state() == stack_slot::State::Succeeded);
            if has_completed && file.has_deploy_section(name) {
                eprint(&format!(
                    "warning: {name} has exited with status 0, and is not restarted; `restart: always` keeps \
                     it running"
                ));
            }
        }
    }

    pub(super) async fn commit(&self, target: &Target, wait: &Wait, goal: Goal<'_>) -> Result<()> {
        let operator = target.operator()?;
        let allow = self.consent.allow.clone();
        let reply = match operator.change_stack_allowing(&self.stack, self.change.clone(), allow).await {
            // The request was repeated after a change of the leader, or another user was faster.
            Err(error) if goal == Goal::Removed && error.code() == Some(ErrorCode::NotFound) => {
                Default::default()
            }
            reply => reply.map_err(|error| self.locate(error))?,
        };
        for warning in reply.warnings.iter().filter(|warning| !self.shown_warnings.contains(warning)) {
            eprint(&format!("warning: {warning}"));
        }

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

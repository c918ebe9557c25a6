//! The commands of users and operators, from `mesarch run` to `mesarch audit`. They know a cluster only
//! through its APIs.
//!
//! Start reading at [`Command`], then at the file of a command in `commands/`. The public modules serve the
//! commands of the binary that also open snapshots or run nodes.
//!
//! # Invariants
//!
//! - No rule of the cluster lives here: a command translates its flags, and prints the answer.
//! - Standard output carries results only.

pub mod admin_request;
pub mod commands;
mod confirmation;
mod duration;
pub mod exit_status;
pub mod format;
pub mod messages;
pub mod model;
pub mod process;
pub mod table;
mod task_output;
mod watch;
mod wrap;

use std::process::ExitCode;

use commands::reserve::Direction;

/// A command with its arguments.
#[derive(clap::Subcommand)]
#[expect(missing_docs, reason = "a comment would replace the help of the arguments")]
pub enum Command {
    Run(Box<commands::run::Arguments>),
    Stack(commands::stack::Arguments),
    Service(commands::stack::service::Arguments),
    Job(commands::stack::job::Arguments),
    Get(commands::get::Arguments),
    Logs(commands::logs::Arguments),
    Exec(commands::exec::Arguments),
    Stop(commands::stop::Arguments),
    Teardown(commands::teardown::Arguments),
    Status(commands::status::Arguments),
    Queue(commands::queue::Arguments),
    Top(commands::top::Arguments),
    Describe(commands::describe::Arguments),
    Events(commands::events::Arguments),
    Doctor(commands::doctor::Arguments),
    Drain(commands::drain::DrainArguments),
    /// Starts no new tasks on an agent, and keeps its running ones
    Deactivate(commands::drain::AgentArguments),
    /// Offers the resources of a drained or deactivated agent again
    Reactivate(commands::drain::AgentArguments),
    Gone(commands::drain::GoneArguments),
    Maintenance(commands::maintenance::Arguments),
    Members(commands::members::Arguments),
    Quota(commands::quota::Arguments),
    Weights(commands::weights::Arguments),
    Policy(commands::policy::Arguments),
    Priority(commands::priority::Arguments),
    Whitelist(commands::whitelist::Arguments),
    /// Reserves resources of an agent for a role
    Reserve(commands::reserve::Arguments),
    /// Removes the reservation of an agent's resources
    Unreserve(commands::reserve::Arguments),
    JoinToken(commands::join_token::Arguments),
    Team(commands::team::Arguments),
    User(commands::user::Arguments),
    Issuer(commands::issuer::Arguments),
    Login(commands::login::Arguments),
    Whoami(commands::whoami::Arguments),
    Acl(commands::acl::Arguments),
    Secret(commands::secret::Arguments),
    Registry(commands::registry::Arguments),
    Ca(commands::ca::Arguments),
    Audit(commands::audit::Arguments),
    Context(commands::context::Arguments),
    Completion(commands::completion::Arguments),
}

impl Command {
    /// Returns true if the exit status is that of another program, so that errors need one of their own.
    pub fn runs_program(&self) -> bool {
        match self {
            Self::Run(_) | Self::Exec(_) => true,
            Self::Service(arguments) => arguments.runs_program(),
            Self::Job(arguments) => arguments.runs_program(),
            _ => false,
        }
    }

    /// Runs the command, and returns its exit status.
    pub fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::Run(arguments) => commands::run::run(&arguments),
            Self::Stack(arguments) => commands::stack::run(arguments),
            Self::Service(arguments) => commands::stack::service::run(arguments),
            Self::Job(arguments) => commands::stack::job::run(arguments),
            Self::Get(arguments) => commands::get::run(arguments),
            Self::Logs(arguments) => commands::logs::run(arguments),
            Self::Exec(arguments) => commands::exec::run(&arguments),
            Self::Stop(arguments) => commands::stop::run(&arguments),
            Self::Teardown(arguments) => commands::teardown::run(&arguments),
            Self::Status(arguments) => commands::status::run(&arguments),
            Self::Queue(arguments) => commands::queue::run(&arguments),
            Self::Top(arguments) => commands::top::run(&arguments),
            Self::Describe(arguments) => commands::describe::run(&arguments),
            Self::Events(arguments) => commands::events::run(&arguments),
            Self::Doctor(arguments) => commands::doctor::run(&arguments),
            Self::Drain(arguments) => commands::drain::drain(&arguments),
            Self::Deactivate(arguments) => commands::drain::deactivate(&arguments),
            Self::Reactivate(arguments) => commands::drain::reactivate(&arguments),
            Self::Gone(arguments) => commands::drain::gone(&arguments),
            Self::Maintenance(arguments) => commands::maintenance::run(&arguments),
            Self::Members(arguments) => commands::members::run(arguments),
            Self::Quota(arguments) => commands::quota::run(arguments),
            Self::Weights(arguments) => commands::weights::run(arguments),
            Self::Policy(arguments) => commands::policy::run(arguments),
            Self::Priority(arguments) => commands::priority::run(arguments),
            Self::Whitelist(arguments) => commands::whitelist::run(arguments),
            Self::Reserve(arguments) => commands::reserve::run(&arguments, Direction::Reserve),
            Self::Unreserve(arguments) => commands::reserve::run(&arguments, Direction::Unreserve),
            Self::JoinToken(arguments) => commands::join_token::run(arguments),
            Self::Team(arguments) => commands::team::run(arguments),
            Self::Whoami(arguments) => commands::whoami::run(&arguments),
            Self::User(arguments) => commands::user::run(arguments),
            Self::Issuer(arguments) => commands::issuer::run(arguments),
            Self::Login(arguments) => commands::login::run(&arguments),
            Self::Acl(arguments) => commands::acl::run(arguments),
            Self::Secret(arguments) => commands::secret::run(arguments),
            Self::Registry(arguments) => commands::registry::run(arguments),
            Self::Ca(arguments) => commands::ca::run(arguments),
            Self::Audit(arguments) => commands::audit::run(arguments),
            Self::Context(arguments) => commands::context::run(arguments),
            Self::Completion(arguments) => commands::completion::run(&arguments),
        }
    }
}

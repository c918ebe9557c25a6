//! The `mesarch` binary: masters, agents, local test clusters and the command-line tools for users and operators.
//!
//! Each subcommand has a file in `commands/`. The file converts flags to the options of a library and calls the
//! library.
//!
//! Invariants: logic that a library could hold does not belong here, and standard output carries results only.

mod arguments;
mod cluster;
mod commands;
mod duration;
mod exit_status;
mod security_flags;
mod settings;
mod systemd;

use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};

use commands::reserve::Direction;

// Masters allocate and free many small objects on several threads. The system allocator is slow at that.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// A highly available cluster manager: masters offer the resources of agents to frameworks, which run tasks on them.
#[derive(Parser)]
#[command(name = "mesarch", version, arg_required_else_help = true, after_help = arguments::EXAMPLES)]
struct Cli {
    /// Log filter for messages on standard error: a level or target=level,… (default: $RUST_LOG, else info)
    #[arg(long, global = true, value_name = "FILTER")]
    log: Option<String>,
    /// Injects a known bug, to test that the chaos suite detects it
    #[cfg(feature = "faults")]
    #[arg(long = "fault", global = true, hide = true, value_name = "NAME", value_parser = fault)]
    faults: Vec<mesarch_fault_injection::Fault>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    Master(Box<commands::master::Arguments>),
    Agent(Box<commands::agent::Arguments>),
    Dev(commands::dev::Arguments),
    Demo(commands::demo::Arguments),
    Run(Box<commands::run::Arguments>),
    Get(commands::get::Arguments),
    Logs(commands::logs::Arguments),
    Exec(commands::exec::Arguments),
    Stop(commands::stop::Arguments),
    Teardown(commands::teardown::Arguments),
    Status(commands::status::Arguments),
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
    Allocator(commands::allocator::Arguments),
    Token(commands::token::Arguments),
    User(commands::user::Arguments),
    Acl(commands::acl::Arguments),
    Secret(commands::secret::Arguments),
    Ca(commands::ca::Arguments),
    Audit(commands::audit::Arguments),
    Debug(commands::debug::Arguments),
    Snapshot(commands::snapshot::Arguments),
    Recover(commands::recover::Arguments),
    Config(commands::config::Arguments),
    Context(commands::context::Arguments),
    Completion(commands::completion::Arguments),
    Man(commands::man::Arguments),
}

#[cfg(feature = "faults")]
fn fault(name: &str) -> Result<mesarch_fault_injection::Fault, String> {
    mesarch_fault_injection::Fault::named(name).ok_or_else(|| "unknown fault".to_owned())
}

fn main() -> ExitCode {
    if let Some(status) = mesarch_executor::run_if_requested() {
        return status;
    }
    commands::completion::answer_if_requested(Cli::command);
    // The settings can cause warnings, and the log may be blocked already. `service_logs` reports an error.
    if std::env::args_os().nth(1).is_some_and(|word| word == "master" || word == "agent") {
        drop(mesarch_telemetry::stderr::start());
    }
    let status = std::panic::catch_unwind(parse_and_run);
    mesarch_telemetry::stderr::flush();
    status.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn parse_and_run() -> ExitCode {
    let words = match arguments::with_settings(arguments::normalized(std::env::args_os()), Cli::command) {
        Ok(words) => words,
        Err(error) => return exit_status::report(&error, false),
    };
    let cli = match Cli::try_parse_from(words) {
        Ok(cli) => cli,
        Err(error) => return arguments::report(&error),
    };
    #[cfg(feature = "faults")]
    cli.faults.iter().copied().for_each(mesarch_fault_injection::switch_on);
    let runs_command = matches!(cli.command, Command::Run(_) | Command::Exec(_));
    run(cli).unwrap_or_else(|error| exit_status::report(&error, runs_command))
}

fn run(cli: Cli) -> anyhow::Result<ExitCode> {
    let log = cli.log.as_deref();
    match cli.command {
        Command::Master(arguments) => commands::master::run(*arguments, log),
        Command::Agent(arguments) => commands::agent::run(*arguments, log),
        Command::Dev(arguments) => commands::dev::run(arguments, log),
        Command::Demo(arguments) => commands::demo::run(arguments, log),
        Command::Run(arguments) => commands::run::run(&arguments, log),
        Command::Get(arguments) => commands::get::run(arguments, log),
        Command::Logs(arguments) => commands::logs::run(arguments, log),
        Command::Exec(arguments) => commands::exec::run(&arguments, log),
        Command::Stop(arguments) => commands::stop::run(&arguments, log),
        Command::Teardown(arguments) => commands::teardown::run(&arguments, log),
        Command::Status(arguments) => commands::status::run(&arguments, log),
        Command::Describe(arguments) => commands::describe::run(&arguments, log),
        Command::Events(arguments) => commands::events::run(&arguments, log),
        Command::Doctor(arguments) => commands::doctor::run(&arguments, log),
        Command::Drain(arguments) => commands::drain::drain(&arguments, log),
        Command::Deactivate(arguments) => commands::drain::deactivate(&arguments, log),
        Command::Reactivate(arguments) => commands::drain::reactivate(&arguments, log),
        Command::Gone(arguments) => commands::drain::gone(&arguments, log),
        Command::Maintenance(arguments) => commands::maintenance::run(&arguments, log),
        Command::Members(arguments) => commands::members::run(arguments, log),
        Command::Quota(arguments) => commands::quota::run(arguments, log),
        Command::Weights(arguments) => commands::weights::run(arguments, log),
        Command::Policy(arguments) => commands::policy::run(arguments, log),
        Command::Priority(arguments) => commands::priority::run(arguments, log),
        Command::Whitelist(arguments) => commands::whitelist::run(arguments, log),
        Command::Reserve(arguments) => commands::reserve::run(&arguments, Direction::Reserve, log),
        Command::Unreserve(arguments) => commands::reserve::run(&arguments, Direction::Unreserve, log),
        Command::Allocator(arguments) => commands::allocator::run(arguments, log),
        Command::Token(arguments) => commands::token::run(arguments, log),
        Command::User(arguments) => commands::user::run(arguments, log),
        Command::Acl(arguments) => commands::acl::run(arguments, log),
        Command::Secret(arguments) => commands::secret::run(arguments, log),
        Command::Ca(arguments) => commands::ca::run(arguments, log),
        Command::Audit(arguments) => commands::audit::run(arguments, log),
        Command::Debug(arguments) => commands::debug::run(arguments, log),
        Command::Snapshot(arguments) => commands::snapshot::run(arguments, log),
        Command::Recover(arguments) => commands::recover::run(arguments, log),
        Command::Config(arguments) => commands::config::run(&arguments, &arguments::built(Cli::command())),
        Command::Context(arguments) => commands::context::run(arguments),
        Command::Completion(arguments) => commands::completion::run(&arguments),
        Command::Man(arguments) => commands::man::run(&arguments, Cli::command()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_has_a_summary_and_examples() {
        Cli::command().debug_assert();
        for command in Cli::command().get_subcommands() {
            let (name, help) = (command.get_name(), command.get_after_help().map(ToString::to_string));
            assert!(command.get_about().is_some(), "{name}");
            let help = help.unwrap_or_default();
            assert!(
                help.contains("Examples:") && help.contains(&format!("mesarch {name}")),
                "{name}: {help}"
            );
        }
    }
}

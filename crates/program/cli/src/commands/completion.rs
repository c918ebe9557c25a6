//! `mesarch completion`: completes commands, flags and the names of live objects in shells.
//!
//! The script for the shell starts this program with `MESARCH_COMPLETE` set and with the words of the command
//! line.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use clap_complete::env::Shells;
use clap_complete::{ArgValueCandidates, ArgValueCompleter, CompleteEnv, CompletionCandidate};
use mesarch_client::config::Config;
use mesarch_client::operator::Operator;
use mesarch_proto::cluster::{Freshness, Kind, NameRequest, StackService};

use crate::admin_request::Target;
use crate::commands::stack::lookup::all_stacks;
use crate::model::named;
use crate::process::{command_runtime, print};

const EXAMPLES: &str = "\
Examples:
  source <(mesarch completion bash)      in ~/.bashrc
  source <(mesarch completion zsh)       in ~/.zshrc
  mesarch completion fish | source       in ~/.config/fish/config.fish

The Tab key then also completes the names of tasks, agents, frameworks, stacks and services.";

/// Environment variable with the name of the shell that asks for completions.
const VARIABLE: &str = "MESARCH_COMPLETE";
/// Maximum time for which the Tab key waits for the cluster.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// Prints the script that completes commands in a shell
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// Name of the shell
    #[arg(value_parser = ["bash", "zsh", "fish", "elvish", "powershell"])]
    shell: String,
}

pub(crate) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let shells = Shells::builtins();
    let mut script = Vec::new();
    let shell = shells.completer(&arguments.shell).context("this shell has no completions")?;
    shell.write_registration(VARIABLE, "mesarch", "mesarch", "mesarch", &mut script)?;
    print(&String::from_utf8_lossy(&script))?;
    Ok(ExitCode::SUCCESS)
}

/// Prints completions and exits, if a shell has started this process for them.
pub fn answer_if_requested(command: fn() -> clap::Command) {
    CompleteEnv::with_factory(command).var(VARIABLE).complete();
}

/// The value of a flag on the command line that is being completed. Bash splits `--flag=value` and
/// `host:port` into words.
fn flag_value(flag: &str) -> Option<String> {
    let words: Vec<String> = std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect();
    let line = words.join(" ").replace(" = ", "=").replace(" : ", ":");
    let (_, rest) = line.split_once(&format!(" {flag}"))?;
    rest.strip_prefix([' ', '='])?.split(' ').next().map(str::to_owned)
}

/// Offers only words that need no quotes, because the shell inserts these untrusted names.
fn candidates(names: impl IntoIterator<Item = String>) -> Vec<CompletionCandidate> {
    let names: BTreeSet<String> = names.into_iter().filter(|name| is_plain_word(name)).collect();
    names.into_iter().map(CompletionCandidate::new).collect()
}

fn is_plain_word(name: &str) -> bool {
    !name.is_empty()
        && !name.starts_with('-')
        && name.chars().all(|character| character.is_alphanumeric() || "-_./".contains(character))
}

/// Asks the cluster for names. After an error there are none.
fn from_cluster(ask: impl AsyncFnOnce(Operator) -> Option<Vec<String>>) -> Vec<CompletionCandidate> {
    let fetch = async {
        let operator = Target::new(flag_value("--master"), flag_value("--context")).viewer().ok()?;
        tokio::time::timeout(ANSWER_WITHIN, ask(operator.with_leader_timeout(Duration::ZERO))).await.ok()?
    };
    candidates(command_runtime().ok().and_then(|runtime| runtime.block_on(fetch)).unwrap_or_default())
}

fn live(kind: Kind) -> ArgValueCompleter {
    ArgValueCompleter::new(move |prefix: &std::ffi::OsStr| {
        from_cluster(async |operator| {
            // Any state that the master has cached is new enough.
            let freshness = Some(Freshness { min_index: Some(0), wait_ms: 0 });
            let request = NameRequest { freshness, ..named(kind, prefix.to_str()?, None) };
            Some(operator.complete(&request).await.ok()?.names)
        })
    })
}

pub(super) fn stacks() -> ArgValueCompleter {
    live(Kind::Stack)
}

/// Completes `STACK/SERVICE`.
pub(super) fn services(is_wanted: fn(&StackService) -> bool) -> ArgValueCandidates {
    ArgValueCandidates::new(move || {
        from_cluster(async |operator| {
            let mut names = Vec::new();
            for stack in all_stacks(&operator).await.ok()?.iter().filter(|stack| !stack.is_run) {
                let services = stack.services.iter().filter(|service| is_wanted(service));
                names.extend(services.map(|service| format!("{}/{}", stack.name, service.name)));
            }
            Some(names)
        })
    })
}

/// Completes the names of agents.
pub fn agents() -> ArgValueCompleter {
    live(Kind::Agent)
}

/// Completes the names of frameworks.
pub fn frameworks() -> ArgValueCompleter {
    live(Kind::Framework)
}

pub(super) fn tasks() -> ArgValueCompleter {
    live(Kind::Task)
}

pub(super) fn roles() -> ArgValueCompleter {
    live(Kind::Role)
}

pub(crate) fn contexts() -> ArgValueCandidates {
    ArgValueCandidates::new(|| candidates(Config::main_file().unwrap_or_default().contexts.into_keys()))
}

//! `mesarch completion`: completes commands, flags and the names of live objects in shells.
//!
//! The script for the shell starts this program with `MESARCH_COMPLETE` set and with the words of the command line.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use clap_complete::env::Shells;
use clap_complete::{ArgValueCandidates, ArgValueCompleter, CompleteEnv, CompletionCandidate};
use mesarch_client::config::Config;
use mesarch_proto::cluster::{Freshness, Kind, NameRequest};

use crate::admin_request::Target;
use crate::model::named;
use crate::process::{command_runtime, print};

const EXAMPLES: &str = "\
Examples:
  source <(mesarch completion bash)      in ~/.bashrc
  source <(mesarch completion zsh)       in ~/.zshrc
  mesarch completion fish | source       in ~/.config/fish/config.fish

The Tab key then also completes the names of tasks, agents and frameworks.";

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
    let (shells, mut script) = (Shells::builtins(), Vec::new());
    let shell = shells.completer(&arguments.shell).context("this shell has no completions")?;
    shell.write_registration(VARIABLE, "mesarch", "mesarch", "mesarch", &mut script)?;
    print(&String::from_utf8_lossy(&script))?;
    Ok(ExitCode::SUCCESS)
}

/// Prints completions and exits, if a shell has started this process for them.
pub fn answer_if_requested(command: fn() -> clap::Command) {
    CompleteEnv::with_factory(command).var(VARIABLE).complete();
}

/// The value of a flag on the command line that is being completed. Bash splits `--flag=value` and `host:port` into words.
fn typed(flag: &str) -> Option<String> {
    let words: Vec<String> = std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect();
    let line = words.join(" ").replace(" = ", "=").replace(" : ", ":");
    let (_, rest) = line.split_once(&format!(" {flag}"))?;
    rest.strip_prefix([' ', '='])?.split(' ').next().map(str::to_owned)
}

/// Offers only words that need no quotes, because the shell inserts these untrusted names.
fn candidates(names: impl IntoIterator<Item = String>) -> Vec<CompletionCandidate> {
    let is_plain = |name: &String| {
        !name.is_empty()
            && !name.starts_with('-')
            && name.chars().all(|it| it.is_alphanumeric() || "-_./".contains(it))
    };
    names
        .into_iter()
        .filter(is_plain)
        .collect::<BTreeSet<_>>()
        .into_iter()
        .map(CompletionCandidate::new)
        .collect()
}

/// Completes names from the cluster. After an error there are none.
fn live(kind: Kind) -> ArgValueCompleter {
    ArgValueCompleter::new(move |prefix: &std::ffi::OsStr| {
        let fetch = async {
            let operator = Target::new(typed("--master"), typed("--context"))
                .viewer()
                .ok()?
                .with_leader_timeout(Duration::ZERO);
            // Any state that the master has cached is new enough.
            let freshness = Some(Freshness { min_index: Some(0), wait_ms: 0 });
            let request = NameRequest { freshness, ..named(kind, prefix.to_str()?, None) };
            Some(tokio::time::timeout(ANSWER_WITHIN, operator.complete(&request)).await.ok()?.ok()?.names)
        };
        candidates(command_runtime().ok().and_then(|runtime| runtime.block_on(fetch)).unwrap_or_default())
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

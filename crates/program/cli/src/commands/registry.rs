//! `mesarch registry`: stores the login of a team for a registry of images, as one of its secrets.

use std::io::{IsTerminal, stdin};
use std::path::Path;
use std::process::ExitCode;

use anyhow::Result;
use mesarch_mesos_api::registry::{normalize, secret_name};
use mesarch_proto::security::{Name, SetSecretRequest};

use crate::admin_request::{Target, change_security, read_input};
use crate::exit_status::usage;
use crate::messages::eprint;
use crate::process::{command_runtime, print};

const EXAMPLES: &str = "\
Examples:
  mesarch registry login registry.example.org --username ci <password.txt
  mesarch registry logout registry.example.org

All tasks and stacks of the team then pull images of this registry with the login, and other teams cannot run them.
The login is the secret TEAM/registry/HOST, so `mesarch secret list` shows it.";

/// Stores the login with which a team pulls private images
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    #[command(subcommand)]
    action: Action,
    /// Team that owns the login [default: your only team]
    #[arg(long, global = true, value_name = "TEAM")]
    team: Option<String>,
    #[command(flatten)]
    target: Target,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Adds or replaces a login, with the password from standard input
    Login {
        /// HOST or HOST:PORT, as in the names of its images; docker.io for Docker Hub
        registry: String,
        /// User at the registry
        #[arg(long, short)]
        username: String,
    },
    /// Removes a login; running tasks continue
    Logout {
        /// HOST or HOST:PORT
        registry: String,
    },
}

pub(crate) fn run(arguments: Arguments) -> Result<ExitCode> {
    command_runtime()?.block_on(execute(arguments))?;
    Ok(ExitCode::SUCCESS)
}

async fn execute(Arguments { action, team, target }: Arguments) -> Result<()> {
    let team = match team {
        Some(team) => team,
        None => only_team(&target).await?,
    };
    match action {
        Action::Login { registry, username } => login(&target, &team, normalize(&registry), &username).await,
        Action::Logout { registry } => logout(&target, &team, normalize(&registry)).await,
    }
}

async fn only_team(target: &Target) -> Result<String> {
    match &super::whoami::caller(target).await?.teams[..] {
        [team] => Ok(team.name.clone()),
        [] => Err(usage(
            "a login belongs to a team; choose one with --team, or give the agents --docker-config for all tasks",
        )),
        _ => Err(usage("you are in several teams; choose one with --team")),
    }
}

async fn login(target: &Target, team: &str, registry: &str, username: &str) -> Result<()> {
    if username.contains(':') {
        return Err(usage("--username must not contain a colon"));
    }
    if stdin().is_terminal() {
        return Err(usage("a terminal would show the password; pass it in a pipe, or with <FILE"));
    }

    let input = read_input(Path::new("-"))?;
    let password = input.trim_end_matches(['\r', '\n']);
    if password.is_empty() {
        return Err(usage("standard input has no password"));
    }

    let request =
        SetSecretRequest { name: secret_name(team, registry), value: format!("{username}:{password}") };
    change_security(target, async |mut client| client.set_secret(request.clone()).await).await?;
    eprint("the login is not tried before the next pull");
    print(&format!("the team {team} pulls from {registry} as {username}\n"))
}

async fn logout(target: &Target, team: &str, registry: &str) -> Result<()> {
    let request = Name { name: secret_name(team, registry) };
    change_security(target, async |mut client| client.remove_secret(request.clone()).await).await?;
    eprint("instances with private images of this registry keep running, but cannot start again");
    print(&format!("removed the login of the team {team} for {registry}\n"))
}

//! `mesarch secret`: stores values that tasks can request by name.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use mesarch_proto::security::{Empty, Name, SetSecretRequest};
use serde_json::json;

use crate::admin_request::{Output, Target, ask_security, change_security, listing, read_input};
use crate::commands::stack::lookup::live_stacks;
use crate::format::utc;
use crate::messages::eprint;
use crate::process::{command_runtime, print};

const EXAMPLES: &str = "\
Examples:
  mesarch secret set web/db-password <password.txt
  mesarch run --secret PASSWORD=web/db-password -- ./migrate

Frameworks use an environment variable of type SECRET with a reference to the name. Members of the team web manage
and use the secrets web/…; others need an administrator and the ACL use_secrets. No command shows a stored value.";

/// Stores values that tasks can request by name, such as passwords
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    target: Target,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Adds or replaces a secret; running tasks keep the earlier value
    Set {
        /// Letters, digits and -_./
        name: String,
        /// File with the value: text of at most 64 KiB. One line break at its end is removed
        #[arg(default_value = "-")]
        file: PathBuf,
    },
    /// Lists the names of all secrets
    #[command(alias = "ls")]
    List {
        /// Output format
        #[arg(long, short, default_value = "table")]
        output: Output,
    },
    /// Removes a secret; running tasks and deployed stacks keep the value
    #[command(alias = "rm")]
    Remove {
        /// Name of the secret
        name: String,
    },
}

pub(crate) fn run(arguments: Arguments) -> Result<ExitCode> {
    command_runtime()?.block_on(execute(&arguments.target, arguments.action))?;
    Ok(ExitCode::SUCCESS)
}

async fn execute(target: &Target, action: Action) -> Result<()> {
    match action {
        Action::Set { name, file } => {
            let text = read_input(&file)?;
            let request =
                SetSecretRequest { name, value: text.strip_suffix('\n').unwrap_or(&text).to_owned() };
            change_security(target, async |mut client| client.set_secret(request.clone()).await).await?;
            print(&format!("the secret {} is set: {} bytes\n", request.name, request.value.len()))?;
            report_stacks(target, &request.name).await;
            Ok(())
        }
        Action::List { output } => {
            let reply = ask_security(target, async |mut client| client.list_secrets(Empty {}).await).await?;
            let rows = reply.secrets.iter().map(|secret| {
                json!({ "name": secret.name, "version": secret.version, "changed": utc(secret.changed_ms) })
            });
            print(&listing(output, &["name", "version", "changed"], rows)?)
        }
        Action::Remove { name } => {
            change_security(target, async |mut client| {
                client.remove_secret(Name { name: name.clone() }).await
            })
            .await?;
            report_stacks(target, &name).await;
            print(&format!("removed the secret {name}\n"))
        }
    }
}

/// Names the stacks that have a copy of a secret.
async fn report_stacks(target: &Target, secret: &String) {
    let stacks = live_stacks(target).await;
    let users = stacks.iter().filter(|stack| !stack.is_run && stack.secrets.contains(secret));
    let names = users.map(|stack| &*stack.name).collect::<Vec<_>>().join(", ");
    if !names.is_empty() {
        eprint(&format!(
            "these stacks keep the earlier value until their next deploy, and for rollbacks: {names}"
        ));
    }
}

//! `mesarch user`: manages the credentials of people and frameworks.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use mesarch_mesos_api::acl::parse_credentials;
use mesarch_proto::security::{Empty, ImportUsersRequest, Name, User, import_users_request::Credential};
use serde_json::json;

use crate::admin_request::{Output, Target, ask_security, change_security, listing, read_input};
use crate::exit_status::usage;
use crate::messages::eprint;
use crate::process::{command_runtime, print};

const EXAMPLES: &str = "\
Examples:
  mesarch user add marathon                     prints the token of the new user
  mesarch user add ann --admin --config >ann.toml
                                                a file for MESARCH_CONFIG with masters, CA and token
  mesarch user import /etc/mesos/credentials    keeps the principals and secrets of Mesos
  mesarch user reset marathon                   replaces a token that was lost or leaked

A token works as the secret of HTTP Basic and as a Bearer token. `mesarch acl` decides what a user may do.";

/// Number of users in one request of an import. The leader computes a slow hash for each.
const IMPORTED_AT_ONCE: usize = 100;

/// Manages the credentials of people and frameworks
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
    /// Adds a user and prints its token, which cannot be shown again
    Add {
        /// The user's principal
        name: String,
        /// Allow everything, including the management of users and masters
        #[arg(long)]
        admin: bool,
        /// Print a complete configuration file for MESARCH_CONFIG
        #[arg(long)]
        config: bool,
    },
    /// Gives a user a new token and prints it. The old secret ends at once, and frameworks that use it are disconnected
    Reset {
        /// The user's principal
        name: String,
        /// Print a complete configuration file for MESARCH_CONFIG
        #[arg(long)]
        config: bool,
    },
    /// Removes a user. Its frameworks are disconnected, and removed after their failover timeout
    Remove {
        /// The user's principal
        name: String,
    },
    /// Lists all users
    List {
        /// Output format
        #[arg(long, short, default_value = "table")]
        output: Output,
    },
    /// Adds the users in a credentials file of Mesos; existing users stay as they are
    Import {
        /// JSON, or lines with a principal and a secret; - for standard input
        file: PathBuf,
    },
}

pub(crate) fn run(arguments: Arguments) -> Result<ExitCode> {
    command_runtime()?.block_on(execute(&arguments.target, arguments.action))?;
    Ok(ExitCode::SUCCESS)
}

async fn execute(target: &Target, action: Action) -> Result<()> {
    match action {
        Action::Add { name, admin, config } => {
            let (user, head) =
                (User { name, is_admin: admin, has_password: false }, config_head(target, config).await?);
            let token =
                change_security(target, async |mut client| client.add_user(user.clone()).await).await?;
            if !admin {
                eprint(&format!("{} may do what the ACLs allow; see `mesarch acl --help`", user.name));
            }
            print_token(head, &token.text)
        }
        Action::Reset { name, config } => {
            let (name, head) = (Name { name }, config_head(target, config).await?);
            print_token(
                head,
                &change_security(target, async |mut client| client.reset_user(name.clone()).await)
                    .await?
                    .text,
            )
        }
        Action::Remove { name } => {
            change_security(target, async |mut client| client.remove_user(Name { name: name.clone() }).await)
                .await?;
            print(&format!("removed the user {name}\n"))
        }
        Action::List { output } => {
            let reply = ask_security(target, async |mut client| client.list_users(Empty {}).await).await?;
            let rows = reply.users.iter().map(|user| {
                json!({ "name": user.name, "admin": user.is_admin, "secret": if user.has_password { "password" } else { "token" } })
            });
            print(&listing(output, &["name", "admin", "secret"], rows)?)
        }
        Action::Import { file } => import(target, &file).await,
    }
}

/// Returns the lines of a configuration file that need no token. They are read first, because a reset can end the
/// credential of this command.
async fn config_head(target: &Target, is_wanted: bool) -> Result<Option<String>> {
    if !is_wanted {
        return Ok(None);
    }
    let roots = ask_security(target, async |mut client| client.get_authority(Empty {}).await).await?.roots;
    Ok(Some(format!("master = {:?}\nca = '''\n{roots}'''\n", super::ca::member_addresses(target).await?)))
}

fn print_token(config_head: Option<String>, token: &str) -> Result<()> {
    print(&config_head.map_or(format!("{token}\n"), |head| format!("{head}secret = {token:?}\n")))
}

async fn import(target: &Target, file: &Path) -> Result<()> {
    let pairs = parse_credentials(&read_input(file)?)
        .map_err(|error| usage(format!("{}: {error}", file.display())))?;
    eprint(&format!("changing the cluster at {}", target.masters()?));
    let mut skipped = Vec::new();
    for (part, done) in pairs.chunks(IMPORTED_AT_ONCE).zip((0..).step_by(IMPORTED_AT_ONCE)) {
        if done > 0 {
            eprint(&format!("{done} of {} users are done", pairs.len()));
        }
        let credentials =
            part.iter().cloned().map(|(principal, secret)| Credential { principal, secret }).collect();
        let request = ImportUsersRequest { credentials };
        skipped.extend(
            ask_security(target, async |mut client| client.import_users(request.clone()).await)
                .await?
                .skipped,
        );
    }
    if !skipped.is_empty() {
        eprint(&format!("these users exist and keep their secrets: {}", skipped.join(", ")));
    }
    print(&format!("imported {} users\n", pairs.len() - skipped.len()))
}

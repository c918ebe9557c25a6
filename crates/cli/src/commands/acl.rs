//! `mesarch acl`: shows, sets and tests the rules that decide what users may do.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use mesarch_mesos_api::acl::{action, parse_acls};
use mesarch_proto::security::{Acls as AclsText, Empty};
use mesarch_types::acl::Acls;

use crate::admin_request::{Target, ask_security, change_security, read_input};
use crate::exit_status::usage;
use crate::messages::eprint;
use crate::process::{command_runtime, print};

const EXAMPLES: &str = r#"Examples:
  mesarch acl get >acls.json; $EDITOR acls.json; mesarch acl set acls.json
  mesarch acl set /etc/mesos/acls                       the format is that of Mesos' flag --acls
  mesarch acl test marathon register_frameworks web     exit status 0 if allowed, 1 if not

This file lets the user marathon run tasks in the role web as the user nobody:
  {"permissive": false,
   "register_frameworks": [{"principals": {"values": ["marathon"]}, "roles": {"values": ["web"]}}],
   "run_tasks": [{"principals": {"values": ["marathon"]}, "users": {"values": ["nobody"]}}]}

The first rule that matches decides; if none does, "permissive" decides, which is true unless the file says otherwise.
ACLs do not apply to administrators."#;

/// Shows, sets or tests the rules that decide what users may do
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
    /// Prints all ACLs as JSON
    Get,
    /// Replaces all ACLs. Running frameworks stay subscribed; the new rules apply to their next tasks
    Set {
        /// JSON file; - for standard input
        file: PathBuf,
    },
    /// Says whether a user may do something, and which rule decides that
    Test {
        /// The user's principal
        user: String,
        /// Name of the list, such as run_tasks
        list: String,
        /// The role, user, path or secret that the request is about
        object: Option<String>,
        /// Test this file instead of the cluster's ACLs
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
    },
}

pub(crate) fn run(arguments: Arguments) -> Result<ExitCode> {
    let target = &arguments.target;
    command_runtime()?.block_on(async {
        match &arguments.action {
            Action::Get => print(&format!("{}\n", serde_json::to_string_pretty(&stored(target).await?)?))?,
            Action::Set { file } => set(target, file).await?,
            Action::Test { user, list, object, file } => {
                return test(target, user, list, object.as_deref(), file.as_deref()).await;
            }
        }
        Ok(ExitCode::SUCCESS)
    })
}

async fn stored(target: &Target) -> Result<Acls> {
    Ok(parse_acls(&ask_security(target, async |mut client| client.get_acls(Empty {}).await).await?.json)?)
}

fn read(file: &Path) -> Result<Acls> {
    parse_acls(&read_input(file)?).map_err(|error| usage(format!("{}: {error}", file.display())))
}

async fn set(target: &Target, file: &Path) -> Result<()> {
    let acls = read(file)?;
    let request = AclsText { json: serde_json::to_string(&acls)? };
    change_security(target, async |mut client| client.set_acls(request.clone()).await).await?;
    if acls.permissive {
        eprint(
            "these ACLs are permissive: every user may do what no rule forbids; \"permissive\": false changes that",
        );
    }
    print(&format!("the ACLs are set: {} rules\n", acls.lists.values().map(Vec::len).sum::<usize>()))
}

async fn test(
    target: &Target,
    user: &str,
    list: &str,
    object: Option<&str>,
    file: Option<&Path>,
) -> Result<ExitCode> {
    let action = action(list).map_err(|error| usage(error.to_string()))?;
    if action.names_objects() != object.is_some() && !action.objects().ends_with("_principals") {
        let needs = if action.names_objects() {
            format!("one of its {}", action.objects())
        } else {
            "no object".to_owned()
        };
        return Err(usage(format!("{list} needs {needs}")));
    }
    let acls = match file {
        Some(file) => read(file)?,
        None => {
            let users =
                ask_security(target, async |mut client| client.list_users(Empty {}).await).await?.users;
            match users.iter().find(|known| known.name == user) {
                Some(known) if known.is_admin => {
                    return print("allowed: ACLs do not apply to administrators\n")
                        .map(|()| ExitCode::SUCCESS);
                }
                Some(_) => {}
                None => eprint(&format!("the user {user} does not exist")),
            }
            stored(target).await?
        }
    };
    let is_allowed = acls.permissions_of(Some(user)).allows(action, object);
    let reason = match acls.deciding_rule(Some(user), action, object) {
        Some(index) => format!("rule {} of {list} matches", index + 1),
        None => format!("no rule of {list} matches, and permissive is {}", acls.permissive),
    };
    print(&format!("{}: {reason}\n", if is_allowed { "allowed" } else { "denied" }))?;
    Ok(if is_allowed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

//! `mesarch acl`: shows, sets and tests the rules that decide what users may do.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use mesarch_mesos_api::acl::{Skipped, action, import_acls, parse_acls};
use mesarch_proto::security::{self as pb, Acls as AclsText, Empty, User};
use mesarch_types::acl::Acls;
use mesarch_types::team::{ReadAccess, Rights, Team};

use crate::admin_request::{Target, ask_security, read_input};
use crate::commands::team;
use crate::confirmation::Confirmation;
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

The first rule that matches decides; if none does, the user's teams may allow the request; otherwise "permissive" decides,
which is true unless the file says otherwise. Most clusters need only `mesarch team`. ACLs do not apply to administrators."#;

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
    /// Replaces all ACLs and shows what changes. Skips what Mesos skips. Asks before it allows more than the
    /// file seems to mean
    Set {
        /// JSON file; - for standard input
        file: PathBuf,
        #[command(flatten)]
        confirmation: Confirmation,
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
            Action::Set { file, confirmation } => set(target, file, confirmation).await?,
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

/// Reads ACLs and prints the skipped parts. The flag is true if skipping may allow more than intended.
fn read(file: &Path) -> Result<(Acls, bool)> {
    let (acls, skipped) =
        import_acls(&read_input(file)?).map_err(|error| usage(format!("{}: {error}", file.display())))?;
    for Skipped { text, allows_more } in &skipped {
        eprint(&format!(
            "skipped{}: {text}",
            if *allows_more { ", which may allow more than intended" } else { "" }
        ));
    }
    Ok((acls, skipped.iter().any(|skipped| skipped.allows_more)))
}

async fn set(target: &Target, file: &Path, confirmation: &Confirmation) -> Result<()> {
    let (acls, allows_more) = read(file)?;

    let before = stored(target).await?;
    let old = before.lines();
    let new = acls.lines();
    for (sign, lines, others) in [('-', &old, &new), ('+', &new, &old)] {
        let others: BTreeSet<_> = others.iter().collect();
        for line in lines {
            if !others.contains(line) {
                eprint(&format!("{sign} {line}"));
            }
        }
    }

    if acls.permissive && !before.permissive {
        let consequence = "lets every user do whatever no rule forbids, such as running tasks as root, because the file lacks \
                           \"permissive\": false";
        confirmation.ask(target, consequence)?;
    } else if allows_more {
        confirmation
            .ask(target, "skips parts of the file that seem meant to forbid something, as Mesos does")?;
    } else {
        target.announce_change()?;
    }

    let request = AclsText { json: serde_json::to_string(&acls)? };
    ask_security(target, async |mut client| client.set_acls(request.clone()).await).await?;

    for warning in team::warnings(&team::teams(target).await?) {
        eprint(&format!("warning: {warning}"));
    }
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

    let mut rights = Rights::default();
    let acls = match file {
        Some(file) => read(file)?.0,
        None => {
            let users =
                ask_security(target, async |mut client| client.list_users(Empty {}).await).await?.users;
            match users.iter().find(|known| known.name == user) {
                Some(known) if known.is_admin => {
                    print("allowed: ACLs do not apply to administrators\n")?;
                    return Ok(ExitCode::SUCCESS);
                }
                Some(known) => rights = rights_of(target, known).await?,
                None => eprint(&format!("the user {user} does not exist")),
            }
            stored(target).await?
        }
    };

    let team = rights.teams.iter().find(|team| team.allows(action, object, Some(&team.name)));
    let is_allowed = acls.permissions_with(Some(user), rights.clone()).allows_in(
        action,
        object,
        team.map(|team| &team.name),
    );
    let reason = match (acls.deciding_rule(Some(user), action, object), team) {
        (Some(index), _) => format!("rule {} of {list} matches", index + 1),
        (None, Some(Team { name, .. })) => {
            format!("no rule of {list} matches, and members of the team {name} may do this in its role")
        }
        (None, None) if rights.allows(action, object, None) => {
            format!("no rule of {list} matches, and the user's read access includes this")
        }
        (None, None) => format!("no rule of {list} matches, and permissive is {}", acls.permissive),
    };

    print(&format!("{}: {reason}\n", if is_allowed { "allowed" } else { "denied" }))?;
    Ok(if is_allowed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn rights_of(target: &Target, user: &User) -> Result<Rights> {
    let teams = team::teams(target).await?.into_iter().filter(|team| user.teams.contains(&team.name));
    let read_access = match user.read_access() {
        pb::ReadAccess::None => None,
        pb::ReadAccess::Metrics => Some(ReadAccess::Metrics),
        pb::ReadAccess::Cluster => Some(ReadAccess::Cluster),
    };
    Ok(Rights {
        unix_user: Some(user.unix_user.clone()).filter(|account| !account.is_empty()),
        teams: teams
            .map(|team| Team {
                may_publish: team.may_publish(),
                may_use_agent_network: team.may_use_agent_network(),
                may_borrow: team.may_borrow(),
                name: team.name,
                unix_user: team.unix_user,
            })
            .collect(),
        read_access,
    })
}

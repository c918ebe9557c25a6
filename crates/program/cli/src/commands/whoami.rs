//! `mesarch whoami`: shows the user of this configuration, and its rights.

use std::process::ExitCode;

use anyhow::Result;
use mesarch_proto::security::{Caller, Empty, ReadAccess};
use mesarch_types::issuer::is_user_of_issuer;
use serde_json::json;

use crate::admin_request::{Output, Target, ask_each_master};
use crate::format::printable;
use crate::process::{command_runtime, print};

const EXAMPLES: &str = "\
Examples:
  mesarch whoami
  mesarch whoami -o json | jq -r '.teams[].name'";

/// Shows who you are in the cluster, and what you may do
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// Output format
    #[arg(long, short, default_value = "table")]
    output: Output,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let caller = command_runtime()?.block_on(caller(&arguments.target))?;
    print(&match arguments.output {
        Output::Table => describe(&caller).iter().map(|line| printable(line) + "\n").collect(),
        Output::Json => {
            let teams: Vec<_> = caller
                .teams
                .iter()
                .map(|team| {
                    json!({
                        "name": team.name, "unix_user": team.unix_user, "publish": team.may_publish(),
                        "agent_network": team.may_use_agent_network(), "preemptible": team.may_borrow(),
                    })
                })
                .collect();
            let access = super::user::access_name(caller.is_admin, caller.read_access());
            let all = json!({ "name": caller.name, "access": access, "unix_user": caller.unix_user, "teams": teams, "permissive": caller.is_permissive, "rules": caller.rules });
            format!("{all:#}\n")
        }
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the answer of the first master that knows the caller.
pub(super) async fn caller(target: &Target) -> Result<Caller> {
    Ok(ask_each_master(target, 1, async |mut client| client.get_caller(Empty {}).await).await?.remove(0))
}

fn describe(caller: &Caller) -> Vec<String> {
    let mut lines = vec![format!(
        "User:   {}",
        if caller.name.is_empty() { "none; the cluster requires no credential" } else { &caller.name }
    )];
    if caller.is_admin {
        lines.push("Access: administrator; you may do everything".to_owned());
        return lines;
    }

    lines.extend(match caller.read_access() {
        ReadAccess::None => None,
        ReadAccess::Metrics => Some("Access: you may read metrics, and the addresses of services".to_owned()),
        ReadAccess::Cluster => {
            Some("Access: you see the whole cluster, but no sandboxes and no variables of tasks".to_owned())
        }
    });
    for team in &caller.teams {
        let name = &team.name;
        let user = &team.unix_user;
        lines.push(format!(
            "Team:   {name}; you may run, see, read, enter and stop everything in the role {name} and below"
        ));
        lines.push(format!(
            "        agents with root run its tasks as the Unix user {user}, and its secrets are {name}/…"
        ));
        if team.may_use_agent_network() {
            lines.push("        its tasks may use the agent's network, as plain commands do".to_owned());
        }
        if team.may_borrow() {
            lines.push("        it may borrow idle resources with --preemptible".to_owned());
        }
        if team.may_publish() {
            lines.push("        its stacks may publish ports, and have labels for Traefik".to_owned());
        }
    }
    if !caller.unix_user.is_empty() {
        let account = &caller.unix_user;
        lines.push(format!(
            "Unix:   {account}; your jobs and frameworks run as this user, and teammates can only read their sandboxes"
        ));
    }
    lines.extend(caller.rules.iter().map(|rule| format!("ACL:    {rule}")));

    let has_rights = lines.len() > 1;
    let last_line = if caller.is_permissive {
        "ACL:    everything else is allowed, except the work of administrators"
    } else if is_user_of_issuer(&caller.name) {
        "An administrator can grant more with `mesarch issuer rule add`; then run `mesarch login` again."
    } else if has_rights {
        "An administrator can grant more, with `mesarch team join` or `mesarch acl set`."
    } else {
        "You may do nothing yet. An administrator can add you to a team with `mesarch team join`."
    };
    lines.push(last_line.to_owned());
    lines
}

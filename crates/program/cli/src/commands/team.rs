//! `mesarch team`: manages the groups of users that share a role, a Unix user and secrets.

use std::process::ExitCode;

use anyhow::{Context, Result};
use mesarch_proto::admin::{GetQuotaRequest, Quantity, RoleQuota, SetQuotaRequest};
use mesarch_proto::security::{Empty, Name, SetMemberRequest, Team};
use mesarch_types::team::team_of_secret;
use serde_json::json;

use crate::admin_request::{self, Output, Target, amounts, ask, ask_security, listing, show};
use crate::confirmation::Confirmation;
use crate::messages::eprint;
use crate::process::{command_runtime, print, print_line};

const EXAMPLES: &str = "\
Examples:
  mesarch team add shop --limit 'cpus:16;mem:32G'
  mesarch user add alice --team shop --config >alice.toml
  mesarch team join shop bob                  adds an existing user
  mesarch team add shop --publish             lets its stacks publish ports
  mesarch team add shop --agent-network       lets it run commands without Docker
  mesarch team add shop --preemptible         lets it borrow idle resources beyond its limit
  mesarch team list

Members run, see, read, enter and stop everything in the role with the name of the team, and in the roles below it. They manage
the secrets whose names begin with it, such as shop/db. They see nothing of other teams.";

/// Manages teams: users who share a role, a Unix user and secrets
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
    /// Adds a team. If it exists, --limit and --guarantee replace its whole quota
    Add {
        /// Small letters, digits, - and _
        name: String,
        /// Maximum resources that the team may use [default: no limit]
        #[arg(long, value_name = "AMOUNTS")]
        limit: Option<String>,
        /// Resources that the team is guaranteed to get
        #[arg(long, value_name = "AMOUNTS")]
        guarantee: Option<String>,
        /// Account on the agents as which its tasks run [default: a number that needs no account]
        #[arg(long, value_name = "NAME")]
        unix_user: Option<String>,
        /// Lets members publish ports, and set labels for Traefik; --publish=false takes that back for later
        /// deploys
        #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", hide_possible_values = true, value_name = "BOOL")]
        publish: Option<bool>,
        /// Lets members run tasks on the agent's network, as plain commands, Spark and MPI need. The team is
        /// then trusted with that network: it reaches all ports there, and can take free ones;
        /// --agent-network=false takes that back for later launches and deploys
        #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", hide_possible_values = true, value_name = "BOOL")]
        agent_network: Option<bool>,
        /// Lets members run preemptible work, which borrows idle resources and counts in no quota;
        /// --preemptible=false takes that back, and kills this work
        #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", hide_possible_values = true, value_name = "BOOL")]
        preemptible: Option<bool>,
        /// Allow the name or the Unix user of a removed team, whose volumes, ended tasks and sandboxes the
        /// new one gets
        #[arg(long)]
        inherit: bool,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Adds an existing user to a team
    Join(Membership),
    /// Removes a user from a team. The user's frameworks in its role are disconnected
    Leave(Membership),
    /// Lists all teams
    #[command(alias = "ls")]
    List {
        /// Output format
        #[arg(long, short, default_value = "table")]
        output: Output,
    },
    /// Removes a team that has no frameworks and no reservations, with its secrets and its quota
    #[command(alias = "rm")]
    Remove {
        /// Name of the team
        name: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

#[derive(clap::Args)]
struct Membership {
    /// Name of the team
    team: String,
    /// The user's principal
    user: String,
}

pub(crate) fn run(arguments: Arguments) -> Result<ExitCode> {
    command_runtime()?.block_on(execute(&arguments.target, arguments.action))?;
    Ok(ExitCode::SUCCESS)
}

async fn execute(target: &Target, action: Action) -> Result<()> {
    match action {
        Action::Add {
            name,
            limit,
            guarantee,
            unix_user,
            publish,
            agent_network,
            preemptible,
            inherit,
            confirmation,
        } => {
            let limits = amounts("--limit", limit.as_deref())?;
            let guarantees = amounts("--guarantee", guarantee.as_deref())?;
            confirm_adoption(target, &name, &confirmation).await?;

            let team = Team {
                name,
                unix_user: unix_user.unwrap_or_default(),
                may_publish: publish,
                may_use_agent_network: agent_network,
                may_borrow: preemptible,
                inherits: inherit,
                ..Team::default()
            };
            add(target, team, limits, guarantees).await
        }
        Action::Join(membership) => set_member(target, membership, true).await,
        Action::Leave(membership) => set_member(target, membership, false).await,
        Action::List { output } => list(target, output).await,
        Action::Remove { name, confirmation } => {
            confirmation.ask(target, &format!("removes the team {name}, its secrets and its quota"))?;
            ask_security(target, async |mut client| client.remove_team(Name { name: name.clone() }).await)
                .await?;
            set_quota(target, RoleQuota { role: name.clone(), ..RoleQuota::default() }).await?;
            print(&format!(
                "removed the team {name}; the data of its stacks stays, see `mesarch stack volume list`\n"
            ))
        }
    }
}

/// Names the cluster, and asks if a new team would get secrets that exist already.
async fn confirm_adoption(target: &Target, name: &str, confirmation: &Confirmation) -> Result<()> {
    let exists = teams(target).await?.iter().any(|team| team.name == name);
    let secrets = ask_security(target, async |mut client| client.list_secrets(Empty {}).await).await?.secrets;
    let adopted: Vec<&str> = secrets
        .iter()
        .map(|secret| secret.name.as_str())
        .filter(|secret| team_of_secret(secret) == Some(name))
        .collect();
    if exists || adopted.is_empty() {
        return target.announce_change();
    }
    confirmation.ask(
        target,
        &format!("lets the members of {name} read and change the secrets {}", adopted.join(", ")),
    )
}

async fn add(target: &Target, team: Team, limits: Vec<Quantity>, guarantees: Vec<Quantity>) -> Result<()> {
    let Team { name, unix_user, warnings, .. } =
        ask_security(target, async |mut client| client.add_team(team.clone()).await).await?;
    for warning in &warnings {
        eprint(&format!("warning: {warning}"));
    }

    match team.may_use_agent_network {
        Some(true) => eprint(&format!(
            "{name} is now trusted with the agent's network: its tasks there reach the ports of other teams \
             and those on loopback, and can take any port while its owner restarts"
        )),
        Some(false) => eprint(&format!(
            "{name} may not launch or deploy work on the agent's network; its running tasks stay, and its \
             deployed stacks still start instances there, so stop that work too"
        )),
        None => {}
    }
    if team.may_borrow == Some(false) {
        eprint(&format!(
            "{name} may not borrow; its preemptible tasks are killed, and no further ones start"
        ));
    }

    if !limits.is_empty() || !guarantees.is_empty() {
        super::quota::warn_of_unknown(target, &limits).await;
        let quota = RoleQuota { role: name.clone(), limits, guarantees, consumed: Vec::new() };
        set_quota(target, quota)
            .await
            .context("the team exists, but its quota is not set; `mesarch quota set` sets it")?;
    }

    eprint(&format!("add a member with `mesarch user add NAME --team {name} --config`"));
    print_line(&format!(
        "the team {name} has the role {name}; agents with root run its tasks as the Unix user {unix_user}"
    ))
}

async fn set_quota(target: &Target, quota: RoleQuota) -> Result<()> {
    let request = SetQuotaRequest { quotas: vec![quota], force: false };
    ask(target, async |mut client| client.set_quota(request.clone()).await).await.map(drop)
}

async fn set_member(target: &Target, Membership { team, user }: Membership, is_member: bool) -> Result<()> {
    target.announce_change()?;
    let request = SetMemberRequest { team, user, is_member };
    ask_security(target, async |mut client| client.set_member(request.clone()).await).await?;
    print(&format!("{} is {} member of {}\n", request.user, if is_member { "a" } else { "no" }, request.team))
}

pub(super) async fn teams(target: &Target) -> Result<Vec<Team>> {
    Ok(ask_security(target, async |mut client| client.list_teams(Empty {}).await).await?.teams)
}

/// Returns the ACL rules that defeat a team, one sentence each.
pub(super) fn warnings(teams: &[Team]) -> Vec<String> {
    teams
        .iter()
        .flat_map(|team| team.warnings.iter().map(|warning| format!("team {}: {warning}", team.name)))
        .collect()
}

async fn list(target: &Target, output: Output) -> Result<()> {
    let teams = teams(target).await?;
    let quotas = ask(target, async |mut client| client.get_quota(GetQuotaRequest {}).await).await?.quotas;

    let rows = teams.iter().map(|team| {
        let limits =
            quotas.iter().find(|quota| quota.role == team.name).map_or(&[][..], |quota| &quota.limits);
        let (limit, members) = match output {
            Output::Table => (json!(show(limits)), json!(team.members.join(","))),
            Output::Json => (admin_request::json(limits), json!(team.members)),
        };
        json!({
            "name": team.name, "unix_user": team.unix_user, "limit": limit, "publish": team.may_publish(),
            "agent_network": team.may_use_agent_network(), "preemptible": team.may_borrow(),
            "members": members, "warnings": team.warnings,
        })
    });
    let columns = ["name", "unix_user", "limit", "publish", "agent_network", "preemptible", "members"];
    print(&listing(output, &columns, rows)?)
}

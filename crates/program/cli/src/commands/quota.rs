//! `mesarch quota`: shows and sets the guarantees and limits of roles.

use std::process::ExitCode;

use anyhow::{Result, anyhow};
use mesarch_proto::admin::{GetQuotaRequest, RoleQuota, SetQuotaRequest};
use serde_json::json;

use crate::admin_request::{self, Output, Target, amounts, ask, change, rescinded, show, table};
use crate::exit_status::usage;
use crate::process::{command_runtime, print};

const EXAMPLES: &str = "\
Examples:
  mesarch quota set eng --guarantee 'cpus:4;mem:8192' --limit 'cpus:16;mem:65536'
  mesarch quota set batch --limit cpus:8          only a limit; other resources are not limited
  mesarch quota set batch --limit cpus:2 --force  even if the role uses more
  mesarch quota get
  mesarch quota remove batch

A quota applies to a top-level role and all roles below it. Setting a quota replaces the role's previous quota.";

const MEMORY_WARNING: &str = "\
warning: from its next start, each service of this role can use only the memory that it reserves, by default \
128 MB; `mesarch stack plan STACK` names the services that this limits";

/// Shows, sets or removes the quotas of roles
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
    /// Shows all quotas, or the quota of one role, with reserved and used resources
    Get {
        /// Show only this role
        role: Option<String>,
        /// Output format
        #[arg(long, short, default_value = "table")]
        output: Output,
    },
    /// Sets the quota of a role
    Set {
        /// A top-level role
        role: String,
        /// Resources that the role is guaranteed to get
        #[arg(long, value_name = "AMOUNTS")]
        guarantee: Option<String>,
        /// Maximum resources that the role may use
        #[arg(long, value_name = "AMOUNTS")]
        limit: Option<String>,
        /// Set the quota even if the role uses more than the limit, or the cluster has less than the
        /// guarantee
        #[arg(long)]
        force: bool,
    },
    /// Removes the quota of a role
    #[command(alias = "rm")]
    Remove {
        /// A top-level role
        role: String,
    },
}

pub(crate) fn run(arguments: Arguments) -> Result<ExitCode> {
    command_runtime()?.block_on(execute(&arguments))?;
    Ok(ExitCode::SUCCESS)
}

async fn execute(arguments: &Arguments) -> Result<()> {
    let target = &arguments.target;
    match &arguments.action {
        Action::Get { role, output } => get(target, role.as_deref(), *output).await,
        Action::Set { guarantee: None, limit: None, .. } => {
            Err(usage("quota set: give --guarantee, --limit or both; `mesarch quota remove ROLE` removes it"))
        }
        Action::Set { role, guarantee, limit, force } => {
            let quota = RoleQuota {
                role: role.clone(),
                guarantees: amounts("--guarantee", guarantee.as_deref())?,
                limits: amounts("--limit", limit.as_deref())?,
                consumed: Vec::new(),
            };
            let offers = set(target, quota.clone(), *force).await?;
            if quota.limits.iter().any(|limit| limit.name == "mem") {
                crate::messages::eprint(MEMORY_WARNING);
            }
            warn_of_unknown(target, &[quota.guarantees, quota.limits].concat()).await;
            print(&format!("quota of {role} is set{}\n", rescinded(offers)))
        }
        Action::Remove { role } => {
            let none = RoleQuota { role: role.clone(), ..RoleQuota::default() };
            set(target, none, false).await?;
            print(&format!("{role} has no quota\n"))
        }
    }
}

/// Warns about amounts of resources that no agent has as a number, such as `cpu` or `ports`. They have no
/// effect.
pub(super) async fn warn_of_unknown(target: &Target, limits: &[mesarch_proto::admin::Quantity]) {
    let agents = super::maintenance::all_agents(target).await.unwrap_or_default();
    if agents.is_empty() {
        return;
    }

    let is_known = |name: &String| agents.iter().any(|agent| agent.resources.contains_key(name));
    for limit in limits.iter().filter(|limit| !is_known(&limit.name)) {
        crate::messages::eprint(&format!(
            "warning: no agent has a number of {:?}, so this amount has no effect",
            limit.name
        ));
    }
}

async fn set(target: &Target, quota: RoleQuota, force: bool) -> Result<u32> {
    let request = SetQuotaRequest { quotas: vec![quota], force };
    let reply = change(target, async |mut client| client.set_quota(request.clone()).await).await;

    // `--force` overrides a conflict with the current state of the cluster, but not invalid input.
    let is_conflict = |error: &anyhow::Error| {
        crate::exit_status::code(error) == Some(mesarch_proto::cluster::ErrorCode::QuotaConflict)
    };
    match reply {
        Err(error) if !force && is_conflict(&error) => Err(anyhow!("{error} (use --force to set it anyway)")),
        reply => Ok(reply?.rescinded),
    }
}

async fn get(target: &Target, role: Option<&str>, output: Output) -> Result<()> {
    let reply = ask(target, async |mut client| client.get_quota(GetQuotaRequest {}).await).await?;
    let quotas = reply.quotas.into_iter().filter(|quota| role.is_none_or(|role| quota.role == role));
    match output {
        Output::Table => {
            let rows: Vec<_> = quotas.map(table_row).collect();
            print(&table(&["ROLE", "GUARANTEE", "LIMIT", "CONSUMED"], &[], &rows))
        }
        Output::Json => {
            let all: Vec<_> = quotas.map(json_row).collect();
            print(&format!("{}\n", serde_json::to_string_pretty(&all)?))
        }
    }
}

fn table_row(quota: RoleQuota) -> Vec<String> {
    let RoleQuota { role, guarantees, limits, consumed } = quota;
    vec![role, show(&guarantees), show(&limits), show(&consumed)]
}

fn json_row(quota: RoleQuota) -> serde_json::Value {
    json!({
        "role": quota.role,
        "guarantees": admin_request::json(&quota.guarantees),
        "limits": admin_request::json(&quota.limits),
        "consumed": admin_request::json(&quota.consumed),
    })
}

//! `mesarch whitelist`: restricts offers to the agents on certain hosts.

use std::process::ExitCode;

use anyhow::Result;
use mesarch_proto::admin::{GetWhitelistRequest, Hosts, SetWhitelistRequest};
use mesarch_types::text::first_few;
use serde_json::json;

use crate::admin_request::{Output, Target, ask, change};
use crate::model::full_hosts;
use crate::process::{command_runtime, print};

const EXAMPLES: &str = "\
Examples:
  mesarch whitelist set host1 host2   only agents on these hosts are offered
  mesarch whitelist set --none        no agents are offered
  mesarch whitelist remove            agents on all hosts are offered
  mesarch whitelist get

Existing offers are not rescinded.";

/// Shows or sets the hosts whose agents are offered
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
    /// Lists the allowed hosts, if offers are restricted
    Get {
        /// Output format
        #[arg(long, short, default_value = "table")]
        output: Output,
    },
    /// Restricts offers to the agents on these hosts
    Set {
        /// Host names. That of a registered agent needs no domain
        #[arg(required_unless_present = "none", value_parser = parse_host)]
        hosts: Vec<String>,
        /// Allow no host, which stops all offers
        #[arg(long, conflicts_with = "hosts")]
        none: bool,
    },
    /// Removes the restriction
    #[command(alias = "rm")]
    Remove,
}

/// Refuses an empty text and a list, because they match no agent and would stop all offers.
fn parse_host(text: &str) -> Result<String, &'static str> {
    if text.is_empty() || text.contains(',') || text.contains(char::is_whitespace) {
        return Err("expected one host name in each argument, as in `whitelist set host1 host2`");
    }
    Ok(text.to_owned())
}

pub(crate) fn run(arguments: Arguments) -> Result<ExitCode> {
    command_runtime()?.block_on(async {
        match arguments.action {
            Action::Get { output } => get(&arguments.target, output).await,
            Action::Set { none: true, .. } => set(&arguments.target, Some(Vec::new())).await,
            Action::Set { hosts, .. } => set(&arguments.target, Some(hosts)).await,
            Action::Remove => set(&arguments.target, None).await,
        }
    })?;
    Ok(ExitCode::SUCCESS)
}

async fn set(target: &Target, hosts: Option<Vec<String>>) -> Result<()> {
    // Without the right to list agents, the names are used as they are.
    let agents = super::maintenance::all_agents(target).await;
    let known = agents.iter().flatten().map(|agent| &*agent.hostname);
    let hosts = hosts.map(|names| full_hosts(&names, known)).transpose()?;
    let text = describe(hosts.as_deref());

    let request = SetWhitelistRequest { hosts: hosts.clone().map(|names| Hosts { names }) };
    change(target, async |mut client| client.set_whitelist(request.clone()).await).await?;

    if let (Some(mut unknown), Ok(agents)) = (hosts, agents) {
        let known: std::collections::BTreeSet<_> = agents.iter().map(|agent| &agent.hostname).collect();
        unknown.retain(|host| !known.contains(host));
        if !unknown.is_empty() {
            crate::messages::eprint(&format!("warning: no agent has the host name {}", first_few(&unknown)));
        }
    }
    print(&text)
}

async fn get(target: &Target, output: Output) -> Result<()> {
    let reply = ask(target, async |mut client| client.get_whitelist(GetWhitelistRequest {}).await).await?;
    let hosts = reply.hosts.map(|hosts| hosts.names);
    match output {
        Output::Table => print(&describe(hosts.as_deref())),
        Output::Json => print(&format!("{}\n", serde_json::to_string_pretty(&json!({ "hosts": hosts }))?)),
    }
}

fn describe(hosts: Option<&[String]>) -> String {
    match hosts {
        None => "agents on all hosts are offered\n".to_owned(),
        Some([]) => "no agents are offered\n".to_owned(),
        Some(hosts) => format!("only agents on these hosts are offered: {}\n", hosts.join(" ")),
    }
}

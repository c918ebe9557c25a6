//! `mesarch policy`: shows and changes the allocation policy.

use std::process::ExitCode;

use anyhow::Result;
use mesarch_proto::admin::{GetPolicyRequest, SetPolicyRequest};
use serde_json::json;

use crate::admin_request::{Output, Target, ask, change};
use crate::process::{command_runtime, print};

const EXAMPLES: &str = "\
Examples:
  mesarch policy get
  mesarch policy set priority   serve higher priorities first; fair shares for equal priorities
  mesarch policy set drf        fair shares (dominant resource fairness), the default

The policy is stored in the replicated log. It takes effect immediately and also applies to later leaders.";

/// Shows or changes the allocation policy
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
    /// Shows the current policy and all available policies
    Get {
        /// Output format
        #[arg(long, short, default_value = "table")]
        output: Output,
    },
    /// Changes the policy
    Set {
        /// Name of the policy: drf, priority, random, or a policy that was added to the masters' binary
        name: String,
    },
}

pub(crate) fn run(arguments: Arguments) -> Result<ExitCode> {
    command_runtime()?.block_on(async {
        match &arguments.action {
            Action::Get { output } => get(&arguments.target, *output).await,
            Action::Set { name } => set(&arguments.target, name).await,
        }
    })?;
    Ok(ExitCode::SUCCESS)
}

async fn set(target: &Target, name: &str) -> Result<()> {
    let request = SetPolicyRequest { name: name.to_owned() };
    change(target, async |mut client| client.set_policy(request.clone()).await).await?;
    print(&format!("the policy is {name}\n"))
}

async fn get(target: &Target, output: Output) -> Result<()> {
    let reply = ask(target, async |mut client| client.get_policy(GetPolicyRequest {}).await).await?;
    match output {
        Output::Table => {
            let mut text = String::new();
            for name in &reply.known {
                let mark = if *name == reply.name { " (in force)" } else { "" };
                text += &format!("{name}{mark}\n");
            }
            if !reply.known.contains(&reply.name) {
                text += &format!("{} (in force, but unknown to the leader, which uses drf)\n", reply.name);
            }
            print(&text)
        }
        Output::Json => {
            let policy = json!({ "policy": reply.name, "known": reply.known });
            print(&format!("{}\n", serde_json::to_string_pretty(&policy)?))
        }
    }
}

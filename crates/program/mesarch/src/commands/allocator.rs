//! `mesarch allocator`: simulates scenarios and explains missing offers.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use mesarch_allocator::scenario::{self, Scenario};
use mesarch_allocator::{Policy, Script};
use mesarch_proto::admin::ExplainRequest;
use mesarch_proto::cluster::Kind;

use mesarch_cli::admin_request::{Output, Target, ask};
use mesarch_cli::commands::{completion, policy::read_script};
use mesarch_cli::exit_status::usage;
use mesarch_cli::model::full_id;
use mesarch_cli::process::{command_runtime, print};

const EXAMPLES: &str = "\
Examples:
  mesarch allocator simulate tomorrow.json             run a scenario in virtual time, without a cluster
  mesarch allocator simulate --json scenarios/*.json
  mesarch allocator simulate tomorrow.json --policy near-data.rhai
  mesarch allocator explain --framework marathon       explain why it has no offers, for all agents
  mesarch allocator explain --framework marathon --agent node7 -o json

simulate exits with 0 if all scenarios pass, 1 if one fails, 2 if a scenario or the policy is not valid.";

/// Simulates allocation, and explains missing offers
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Runs scenario files against the allocator, without a cluster
    Simulate {
        /// Scenario files in JSON
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
        /// Use this built-in policy or script instead of each scenario's own policy
        #[arg(long, value_name = "NAME|FILE")]
        policy: Option<PathBuf>,
        /// Print the results as JSON
        #[arg(long)]
        json: bool,
    },
    /// Explains why a framework currently has no offer of an agent, or of any agent
    Explain {
        /// Name or id of the framework
        #[arg(long, value_name = "FRAMEWORK", add = completion::frameworks())]
        framework: String,
        /// Explain only this agent
        #[arg(long, value_name = "AGENT", add = completion::agents())]
        agent: Option<String>,
        /// Output format
        #[arg(long, short, default_value = "table")]
        output: Output,
        #[command(flatten)]
        target: Target,
    },
}

pub(crate) fn run(arguments: Arguments) -> Result<ExitCode> {
    match arguments.action {
        Action::Simulate { files, policy, json } => simulate(&files, policy.as_deref(), json),
        Action::Explain { framework, agent, output, target } => {
            command_runtime()?.block_on(explain(&target, &framework, agent.as_deref(), output))?;
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// Reads all files before the first scenario runs. If one file is invalid, no scenario runs.
fn simulate(files: &[PathBuf], policy: Option<&Path>, json: bool) -> Result<ExitCode> {
    let policy = policy.map(read_policy).transpose()?;
    let scenarios = files.iter().map(|file| read(file)).collect::<Result<Vec<Scenario>>>()?;

    let mut passed = true;
    for scenario in &scenarios {
        let mut lines = String::new();
        let verdict = scenario::play(scenario, policy.clone(), &mut |report| lines += &format!("{report}\n"));
        passed &= verdict.passed();
        let verdict = if json { serde_json::to_string(&verdict)? } else { verdict.to_string() };
        print(&format!("{lines}{verdict}\n"))?;
    }
    Ok(if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn read_policy(name: &Path) -> Result<Policy> {
    if let Ok(policy) = Policy::built_in(&name.to_string_lossy()) {
        return Ok(policy);
    }

    let script = Script::compile(&read_script(name)?)
        .map_err(|error| usage(format!("{}: {error}", name.display())))?;
    Ok(Policy::Script(script.into()))
}

fn read(file: &Path) -> Result<Scenario> {
    let invalid = |error: &dyn std::fmt::Display| usage(format!("{}: {error}", file.display()));
    let text = fs::read_to_string(file).map_err(|error| invalid(&error))?;
    scenario::read(&text).map_err(|error| invalid(&error))
}

async fn explain(target: &Target, framework: &str, agent: Option<&str>, output: Output) -> Result<()> {
    let mut request = ExplainRequest {
        framework: full_id(&target.operator()?, Kind::Framework, framework).await?,
        agent: None,
    };
    if let Some(agent) = agent {
        request.agent = Some(full_id(&target.operator()?, Kind::Agent, agent).await?);
    }
    let reply = ask(target, async |mut client| client.explain(request.clone()).await).await?;

    match output {
        Output::Table => {
            let mut lines: String = reply.why.iter().map(|why| format!("{}\n", why.text)).collect();
            if !reply.policy.is_empty() {
                lines += &format!("the allocation policy is {}\n", reply.policy);
            }
            print(&lines)
        }
        Output::Json => {
            let reasons = reply.why.iter().map(|why| serde_json::from_str(&why.json));
            let reasons: Vec<serde_json::Value> = reasons.collect::<Result<_, _>>()?;
            print(&format!("{}\n", serde_json::to_string_pretty(&reasons)?))
        }
    }
}

//! `mesarch policy`: shows and changes the allocation policy.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use mesarch_proto::admin::{GetPolicyReply, GetPolicyRequest, PolicyScript, SetPolicyRequest};
use mesarch_types::SCRIPT_BYTES_MAX;
use serde_json::{Value, json};

use crate::admin_request::{Output, Target, ask, change};
use crate::exit_status::usage;
use crate::format::utc;
use crate::process::{command_runtime, print};

const EXAMPLES: &str = "\
Examples:
  mesarch policy get
  mesarch policy set priority                serve higher priorities first; fair shares for equal priorities
  mesarch policy set --file near-data.rhai   your own policy; try it first with `mesarch allocator simulate`
  mesarch policy set drf                     fair shares (dominant resource fairness), the default

The policy is stored in the replicated log. It takes effect immediately and also applies to later leaders.

A script runs for each role and framework, and the smallest rank (tier, then share) is served first. This one is DRF:
  const INTERFACE = 1;
  rank(0, contender.dominant_share / contender.weight)";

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
    /// Shows the policy in force, and for a script its author, cost, errors and source
    Get {
        /// Output format
        #[arg(long, short, default_value = "table")]
        output: Output,
    },
    /// Changes the policy
    #[command(group = clap::ArgGroup::new("policy").required(true))]
    Set {
        /// A built-in policy: drf, priority or random
        #[arg(group = "policy")]
        name: Option<String>,
        /// A script in Rhai (experimental; only for administrators)
        #[arg(long, short, group = "policy")]
        file: Option<PathBuf>,
    },
}

pub(crate) fn run(arguments: Arguments) -> Result<ExitCode> {
    command_runtime()?.block_on(async {
        match arguments.action {
            Action::Get { output } => get(&arguments.target, output).await,
            Action::Set { name, file } => set(&arguments.target, request(name, file)?).await,
        }
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Reads the file of a script.
///
/// # Errors
/// The file cannot be read, is too large, or is not UTF-8.
pub fn read_script(file: &Path) -> Result<String> {
    let invalid = |error: &dyn std::fmt::Display| usage(format!("{}: {error}", file.display()));
    let mut bytes = Vec::new();
    let read =
        File::open(file).and_then(|file| file.take(SCRIPT_BYTES_MAX as u64 + 1).read_to_end(&mut bytes));
    if read.map_err(|error| invalid(&error))? > SCRIPT_BYTES_MAX {
        return Err(invalid(&format!("a script may have at most {SCRIPT_BYTES_MAX} bytes")));
    }
    String::from_utf8(bytes).map_err(|error| invalid(&error))
}

fn request(name: Option<String>, file: Option<PathBuf>) -> Result<SetPolicyRequest> {
    let Some(file) = file else {
        let name = name.unwrap_or_default();
        if name.ends_with(".rhai") {
            return Err(usage(format!("to set a script, run `mesarch policy set --file {name}`")));
        }
        return Ok(SetPolicyRequest { name, source: None });
    };

    // A master of version 0.1 ignores the source, so the name must not be one of its policies.
    let name = file.file_stem().unwrap_or_default().to_string_lossy();
    Ok(SetPolicyRequest { name: format!("{name}.rhai"), source: Some(read_script(&file)?) })
}

async fn set(target: &Target, request: SetPolicyRequest) -> Result<()> {
    change(target, async |mut client| client.set_policy(request.clone()).await).await?;
    print(&format!("the policy is {}\n", request.name))
}

async fn get(target: &Target, output: Output) -> Result<()> {
    let reply = ask(target, async |mut client| client.get_policy(GetPolicyRequest {}).await).await?;
    match output {
        Output::Table => print(&describe(&reply)),
        Output::Json => {
            let script = reply.script.as_ref().map(script_json);
            let policy = json!({ "policy": reply.name, "known": reply.known, "script": script });
            print(&format!("{}\n", serde_json::to_string_pretty(&policy)?))
        }
    }
}

fn describe(reply: &GetPolicyReply) -> String {
    let mut text = String::new();
    for name in &reply.known {
        let mark = if *name == reply.name { " (in force)" } else { "" };
        text += &format!("{name}{mark}\n");
    }

    if let Some(script) = &reply.script {
        text += &format!("{} (in force)\n\n{}", reply.name, describe_script(script));
    } else if !reply.known.contains(&reply.name) {
        text += &format!("{} (in force, but unknown to the leader, which uses drf)\n", reply.name);
    }
    text
}

fn describe_script(script: &PolicyScript) -> String {
    const HIDDEN: &str = "(hidden from you)";
    let author = if script.author.is_empty() { "an anonymous client" } else { &script.author };
    let mut text = format!("Author:  {author}, at {}\n", utc(script.set_at_ms));

    // Roles and frameworks without siblings are not ranked.
    text += &match script.operations.checked_div(script.calls) {
        Some(each) => {
            format!("Cost:    {} calls at this leader, with {each} operations on average", script.calls)
        }
        None => "Cost:    no call at this leader yet".to_owned(),
    };
    text += &format!("; the budget is {} a second\n", script.operations_per_second_max);

    text += &format!(
        "Errors:  {} failed calls and {} overruns of the budget at this leader\n",
        script.failed_calls, script.overruns
    );
    for error in &script.errors {
        let state = if error.is_present { "continues" } else { "has ended" };
        let message = if error.message.is_empty() { HIDDEN } else { &error.message };
        text += &format!("  {} from {}, {state}: {message}\n", error.kind, utc(error.time_ms));
    }

    if script.source.is_empty() {
        return text + &format!("Source:  {HIDDEN}\n");
    }
    text += "Source:\n";
    for (line, number) in script.source.lines().zip(1..) {
        text += &format!("{number:4}  {line}\n");
    }
    text
}

fn script_json(script: &PolicyScript) -> Value {
    let errors = script.errors.iter().map(|error| {
        json!({
            "time_ms": error.time_ms,
            "kind": error.kind,
            "message": error.message,
            "is_present": error.is_present,
        })
    });
    json!({
        "source": script.source,
        "author": script.author,
        "set_at_ms": script.set_at_ms,
        "calls": script.calls,
        "operations": script.operations,
        "failed_calls": script.failed_calls,
        "overruns": script.overruns,
        "operations_per_second_max": script.operations_per_second_max,
        "errors": errors.collect::<Vec<_>>(),
    })
}

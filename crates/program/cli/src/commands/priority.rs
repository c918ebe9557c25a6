//! `mesarch priority`: shows and sets priorities for the allocation policy `priority`.

use std::process::ExitCode;

use anyhow::Result;
use mesarch_proto::admin::{FrameworkPriority, GetPrioritiesRequest, RolePriority, SetPrioritiesRequest};
use mesarch_proto::cluster::Kind;
use serde_json::json;

use crate::admin_request::{Output, Target, ask, assignment, change, table};
use crate::exit_status::usage;
use crate::model::full_id;
use crate::process::{command_runtime, print};

const EXAMPLES: &str = "\
Examples:
  mesarch priority set prod=100 batch=-10
  mesarch priority set --framework 0f3e…-0001=5
  mesarch priority get

Higher priorities are served first. The default is 0. A role's priority applies to the role and all roles below it, among
its siblings; a framework's priority applies within each of its roles. Priorities have an effect only with the policy
`priority` (mesarch policy set priority). A low priority may then get no resources while higher ones want more.";

/// Shows or sets the priorities of roles and frameworks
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
    /// Lists all priorities other than zero
    Get {
        /// Output format
        #[arg(long, short, default_value = "table")]
        output: Output,
    },
    /// Sets one or more priorities atomically
    Set {
        /// Priorities of roles, from -1000000 to 1000000
        #[arg(value_name = "ROLE=N")]
        roles: Vec<String>,
        /// Priority of a framework, from -1000000 to 1000000; may be repeated
        #[arg(long, value_name = "ID=N")]
        framework: Vec<String>,
    },
}

pub(crate) fn run(arguments: Arguments) -> Result<ExitCode> {
    command_runtime()?.block_on(async {
        match &arguments.action {
            Action::Get { output } => get(&arguments.target, *output).await,
            Action::Set { roles, framework } => set(&arguments.target, roles, framework).await,
        }
    })?;
    Ok(ExitCode::SUCCESS)
}

async fn set(target: &Target, roles: &[String], frameworks: &[String]) -> Result<()> {
    if roles.is_empty() && frameworks.is_empty() {
        return Err(usage("priority set: give ROLE=N or --framework ID=N"));
    }

    let mut request = SetPrioritiesRequest::default();
    for text in roles {
        let (role, priority) = integer_assignment(text, "priority")?;
        request.roles.push(RolePriority { role, priority });
    }
    for text in frameworks {
        let (framework, priority) = integer_assignment(text, "--framework")?;
        request.frameworks.push(FrameworkPriority { framework, priority });
    }
    for priority in &mut request.frameworks {
        priority.framework = full_id(&target.operator()?, Kind::Framework, &priority.framework).await?;
    }

    change(target, async |mut client| client.set_priorities(request.clone()).await).await?;
    let all: Vec<&str> = roles.iter().chain(frameworks).map(String::as_str).collect();
    print(&format!("priorities are set: {}\n", all.join(" ")))
}

/// Parses `NAME=N`. Replaces the standard error text for invalid numbers, which does not show the input.
fn integer_assignment(text: &str, what: &str) -> Result<(String, i64)> {
    let (name, number) = assignment::<String>(text, what)?;
    let number =
        number.parse().map_err(|_| usage(format!("{what}: {text:?}: {number:?} is not a whole number")))?;
    Ok((name, number))
}

async fn get(target: &Target, output: Output) -> Result<()> {
    let reply = ask(target, async |mut client| client.get_priorities(GetPrioritiesRequest {}).await).await?;
    let roles = reply.roles.into_iter().map(|entry| ("role", entry.role, entry.priority));
    let frameworks = reply.frameworks.into_iter().map(|entry| ("framework", entry.framework, entry.priority));
    let all = roles.chain(frameworks);
    match output {
        Output::Table => {
            let rows: Vec<_> =
                all.map(|(kind, name, priority)| vec![kind.to_owned(), name, priority.to_string()]).collect();
            print(&table(&["KIND", "NAME", "PRIORITY"], &[2], &rows))
        }
        Output::Json => {
            let all: Vec<_> =
                all.map(|(kind, name, priority)| json!({ kind: name, "priority": priority })).collect();
            print(&format!("{}\n", serde_json::to_string_pretty(&all)?))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn priorities_are_whole_numbers() {
        assert_eq!(integer_assignment("prod=-5", "priority").unwrap(), ("prod".to_owned(), -5));
        for wrong in ["prod=1.5", "prod=high", "prod="] {
            let error = integer_assignment(wrong, "priority").unwrap_err().to_string();
            assert!(error.contains(wrong) && error.ends_with("is not a whole number"), "{error}");
        }
    }
}

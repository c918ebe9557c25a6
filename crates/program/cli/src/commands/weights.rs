//! `mesarch weights`: shows and sets the weights of roles, which scale their fair shares.

use std::process::ExitCode;

use anyhow::Result;
use mesarch_proto::admin::{GetWeightsRequest, RoleWeight, SetWeightsRequest};
use mesarch_types::Weight;
use serde_json::json;

use crate::admin_request::{Output, Target, ask, assignment, change, table};
use crate::exit_status::usage;
use crate::process::{command_runtime, print};

const EXAMPLES: &str = "\
Examples:
  mesarch weights set eng=2.5 ops=1   the fair share of eng is 2.5 times that of ops
  mesarch weights get -o json

The default weight is 1.";

/// Shows or sets the weights of roles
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
    /// Lists all weights that were set
    Get {
        /// Output format
        #[arg(long, short, default_value = "table")]
        output: Output,
    },
    /// Sets one or more weights atomically
    Set {
        /// Weights of roles, from 0.001 to 1000000
        #[arg(required = true, value_name = "ROLE=WEIGHT")]
        weights: Vec<String>,
    },
}

pub(crate) fn run(arguments: Arguments) -> Result<ExitCode> {
    command_runtime()?.block_on(async {
        match &arguments.action {
            Action::Get { output } => get(&arguments.target, *output).await,
            Action::Set { weights } => set(&arguments.target, weights).await,
        }
    })?;
    Ok(ExitCode::SUCCESS)
}

async fn set(target: &Target, texts: &[String]) -> Result<()> {
    let weights = texts.iter().map(|text| {
        let (role, weight) = assignment::<f64>(text, "weight")?;
        let weight = Weight::from_f64(weight).map_err(|error| usage(format!("{role}: {error}")))?;
        Ok(RoleWeight { role, thousandths: weight.thousandths() })
    });
    let request = SetWeightsRequest { weights: weights.collect::<Result<_>>()? };
    change(target, async |mut client| client.set_weights(request.clone()).await).await?;
    print(&format!("weights are set: {}\n", texts.join(" ")))
}

async fn get(target: &Target, output: Output) -> Result<()> {
    let reply = ask(target, async |mut client| client.get_weights(GetWeightsRequest {}).await).await?;
    let weights = reply.weights.into_iter().map(|entry| (entry.role, entry.thousandths as f64 / 1000.0));
    match output {
        Output::Table => {
            let rows: Vec<_> = weights.map(|(role, weight)| vec![role, weight.to_string()]).collect();
            print(&table(&["ROLE", "WEIGHT"], &[1], &rows))
        }
        Output::Json => {
            let all: Vec<_> =
                weights.map(|(role, weight)| json!({ "role": role, "weight": weight })).collect();
            print(&format!("{}\n", serde_json::to_string_pretty(&all)?))
        }
    }
}

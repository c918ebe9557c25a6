//! `mesarch teardown`: removes a framework.

use std::process::ExitCode;

use anyhow::Result;
use mesarch_client::v1::FrameworkId;
use mesarch_client::v1::master::{Call, call};
use mesarch_proto::cluster::framework::State;

use crate::admin_request::{Target, call_operator, empty_call};
use crate::commands::completion;
use crate::confirmation::Confirmation;
use crate::format::printable;
use crate::model::{self, framework_label};
use crate::process::{command_runtime, print};

const EXAMPLES: &str = "\
Examples:
  mesarch teardown marathon
  mesarch teardown 1-0007 --yes          in a script

The framework can never subscribe again with its id. Its reservations and persistent volumes stay.";

/// Removes a framework and kills all its tasks
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// Name or id of the framework
    #[arg(add = completion::frameworks())]
    framework: String,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let runtime = command_runtime()?;
    let framework =
        runtime.block_on(model::framework(&arguments.target.operator()?, &arguments.framework))?;
    let label = printable(&framework_label(&framework));
    if framework.state() == State::Removed {
        print(&format!("the framework {label} is already removed\n"))?;
        return Ok(ExitCode::SUCCESS);
    }
    if framework.is_stack {
        anyhow::bail!("the framework {label} belongs to a stack; use `mesarch stack rm {}`", framework.name);
    }

    arguments.confirmation.ask(
        &arguments.target,
        &format!(
            "removes the framework {label} for good and kills all its tasks (you see {})",
            framework.tasks
        ),
    )?;

    let teardown = call::Teardown { framework_id: FrameworkId { value: framework.id.clone() } };
    let call = Call { teardown: Some(teardown), ..empty_call(call::Type::Teardown) };
    runtime.block_on(call_operator(&arguments.target, call))?;
    print(&format!("removed the framework {label}\n"))?;
    Ok(ExitCode::SUCCESS)
}

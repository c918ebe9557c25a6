//! `mesarch reserve` and `mesarch unreserve`: change the reservations of an agent's resources.

use std::process::ExitCode;

use anyhow::Result;
use mesarch_mesos_api::convert::{ResourceForm, resources_to_v1};
use mesarch_proto::admin::ConvertRequest;
use mesarch_proto::cluster::Kind;
use mesarch_types::{ReservationKind, Resource, Role, parse_resources};
use tonic::metadata::AsciiMetadataValue;

use crate::admin_request::{Target, change, rescinded};
use crate::commands::completion;
use crate::exit_status::{Usage, usage};
use crate::model::full_id;
use crate::process::{command_runtime, print};

const EXAMPLES: &str = "\
Examples:
  mesarch reserve --agent node7 'cpus(eng,ops):4;mem(eng,ops):8192'   reserve 4 cpus for role eng, as principal ops
  mesarch unreserve --agent node7 'cpus(eng,ops):2'

Resources are written name(role,principal):amount; the principal may be empty. Offers that contain the
resources are rescinded. Resources that tasks use cannot be changed.
Each command adds to the earlier ones, unless one of them had the same arguments and --request-id.";

/// Maximum length of a request id, in bytes.
const REQUEST_ID_BYTES_MAX: usize = 64;

/// Agent and resources
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// Host name or id of the agent
    #[arg(long, value_name = "AGENT", add = completion::agents())]
    agent: String,
    /// Resources with their reservation
    resources: String,
    /// Makes the command safe to repeat: it changes nothing if the same command with this id has taken effect
    /// [default: a new id]
    #[arg(long, value_name = "ID", value_parser = request_id)]
    request_id: Option<String>,
    #[command(flatten)]
    target: Target,
}

fn request_id(text: &str) -> Result<String, String> {
    let is_plain =
        text.chars().all(|character| character.is_ascii_alphanumeric() || "-_.".contains(character));
    if !is_plain || !(1..=REQUEST_ID_BYTES_MAX).contains(&text.len()) {
        return Err(format!("must have 1 to {REQUEST_ID_BYTES_MAX} letters, digits, `-`, `_` and `.`"));
    }
    Ok(text.to_owned())
}

/// Direction of the change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Reserve,
    Unreserve,
}

/// Returns true for a reservation with a principal, which may be empty. Without a principal, the text
/// describes a static reservation of the agent.
fn is_reserved_by_operator(resource: &Resource) -> bool {
    resource.reservations.last().is_some_and(|top| top.kind == ReservationKind::Dynamic)
}

pub(crate) fn run(arguments: &Arguments, direction: Direction) -> Result<ExitCode> {
    let resources = parse_resources(&arguments.resources, &Role::any()).map_err(|error| {
        let cause = std::error::Error::source(&error).map(|cause| format!(": {cause}")).unwrap_or_default();
        usage(format!("resources: {error}{cause}"))
    })?;
    if let Some(bare) = resources.iter().find(|resource| !is_reserved_by_operator(resource)) {
        return Err(usage(format!(
            "resources: {bare} has no reservation; expected name(role,principal):amount"
        )));
    }

    let id = arguments.request_id.clone().unwrap_or_else(|| uuid::Uuid::new_v4().to_string());
    // The masters compare only the id, the direction and the agent.
    let header = format!("{id}:{:08x}", crc32c::crc32c(resources.to_string().as_bytes()));
    let header = AsciiMetadataValue::try_from(header)?;

    let call = async {
        let message = ConvertRequest {
            agent: full_id(&arguments.target.operator()?, Kind::Agent, &arguments.agent).await?,
            resources: resources_to_v1(&resources, ResourceForm::New),
            once: true,
        };
        let reply = change(&arguments.target, async |mut client| {
            let mut request = tonic::Request::new(message.clone());
            request.metadata_mut().insert("x-request-id", header.clone());
            match direction {
                Direction::Reserve => client.reserve(request).await,
                Direction::Unreserve => client.unreserve(request).await,
            }
        });
        reply.await.map_err(|error| {
            let is_rejection = error.downcast_ref().is_some_and(mesarch_client::OperatorError::is_rejection);
            if is_rejection || error.is::<Usage>() {
                return error;
            }
            error.context(format!("to repeat this command safely, add --request-id={id}"))
        })
    };

    let offers = command_runtime()?.block_on(call)?.rescinded;
    let done = if direction == Direction::Reserve { "reserved" } else { "unreserved" };
    print(&format!("{done} {resources} of {}{}\n", arguments.agent, rescinded(offers)))?;
    Ok(ExitCode::SUCCESS)
}

//! Decodes and executes the changes of stacks and their plans, for gRPC, JSON and the web UI.

use bytes::Bytes;
use mesarch_http_server::RequestContext;
use mesarch_proto::{
    budget,
    cluster::StackPlan,
    mesos::v1::TaskInfo,
    required,
    stack::{ChangeReply, Service},
    wire::{self, Records},
};
use prost::Message;

use super::unknown_fields::{self, CHANGE_REQUEST, PLAN_REQUEST};
use crate::{
    context::ServerContext,
    operator::{ApiError, Operator, validation::invalid},
};

/// Maximum size of a request, in bytes: a little more than a definition may have.
pub(super) const REQUEST_BYTES_MAX: usize = 1100 << 10;
/// Maximum memory for the services of a decoded request, and also for the lists in their tasks, in bytes.
const DECODED_BYTES_MAX: usize = 4 << 20;
/// The field numbers that lead to the services in a `ChangeRequest` and in a `PlanRequest`, and to the task
/// in a service.
const SERVICES_OF_CHANGE: &[u32] = &[3, 1];
const SERVICES_OF_PLAN: &[u32] = &[1, 3, 1];
const TASK: &[u32] = &[2];
/// Upper estimate of the memory for one item in a list of a service, in bytes.
const ITEM_BYTES: usize = 128;

/// Executes an encoded `ChangeRequest`.
pub(super) async fn change(
    server: &ServerContext,
    context: &RequestContext,
    request: Bytes,
) -> Result<ChangeReply, ApiError> {
    let _permit = server.stack_requests.acquire(context.caller.name()).await?;
    let operator = Operator::at_leader(server, context).await?;
    unknown_fields::check(CHANGE_REQUEST, request.clone()).await?;
    operator.change_stack(decode(request, SERVICES_OF_CHANGE)?).await
}

/// Executes an encoded `PlanRequest`.
pub(super) async fn plan(
    server: &ServerContext,
    context: &RequestContext,
    request: Bytes,
) -> Result<StackPlan, ApiError> {
    let _permit = server.stack_requests.acquire(context.caller.name()).await?;
    let operator = Operator::at_leader(server, context).await?;
    unknown_fields::check(PLAN_REQUEST, request.clone()).await?;
    operator.plan_stack(decode(request, SERVICES_OF_PLAN)?).await
}

/// Decodes a request unless it needs too much memory. An empty service has 2 bytes on the wire, and thousands
/// in memory.
fn decode<M: Message + Default>(bytes: Bytes, services: &[u32]) -> Result<M, ApiError> {
    let services = find(vec![&bytes], services)?;
    let memory: usize =
        services.iter().map(|service| size_of::<Service>() + ITEM_BYTES * Records::of(service).count()).sum();
    if memory > DECODED_BYTES_MAX {
        let reason = format!("services: they would need more than {DECODED_BYTES_MAX} bytes of memory");
        return Err(invalid(reason).into());
    }

    let tasks = find(services, TASK)?;
    let checked =
        budget::within(DECODED_BYTES_MAX, || tasks.into_iter().try_for_each(required::check::<TaskInfo>));
    checked.map_err(|error| invalid(format!("task: {error}")))?;

    Ok(M::decode(bytes).map_err(|error| invalid(error.to_string()))?)
}

/// Returns all nested messages at a path of field numbers. Fails at a field that it cannot skip, because a
/// decoder might.
fn find<'a>(messages: Vec<&'a [u8]>, path: &[u32]) -> Result<Vec<&'a [u8]>, ApiError> {
    let Some((wanted, inner_path)) = path.split_first() else { return Ok(messages) };

    let mut found = Vec::new();
    for mut rest in messages {
        while !rest.is_empty() {
            let (number, value) =
                wire::record(&mut rest).map_err(|_| invalid("the request is no valid protobuf message"))?;
            if number == *wanted
                && let Some(message) = value.bytes()
            {
                found.push(message);
            }
        }
    }

    find(found, inner_path)
}

#[cfg(test)]
mod tests {
    use mesarch_proto::stack::{ChangeRequest, Definition, PlanRequest, change_request::Change};

    use super::*;

    #[test]
    fn a_small_request_cannot_fill_the_memory() {
        let with_resources = |count| Service {
            task: Some(TaskInfo { resources: vec![Default::default(); count], ..Default::default() }),
            ..Default::default()
        };
        // An unknown group, which a decoder skips.
        let group = [0xa3, 0x06, 0xa4, 0x06];
        for (services, prefix, fits) in [
            (vec![with_resources(2); 100], &[][..], true),
            (vec![Service::default(); 5000], &[], false),
            (vec![Service::default(); 5000], &group, false),
            (vec![with_resources(20_000)], &[], false),
            (
                vec![Service { constraints: vec![Default::default(); 50_000], ..Default::default() }],
                &[],
                false,
            ),
        ] {
            let change = ChangeRequest {
                change: Some(Change::Deploy(Definition { services, ..Default::default() })),
                ..Default::default()
            };
            let bytes = |message: Vec<u8>| Bytes::from([prefix, &message].concat());
            assert_eq!(
                decode::<ChangeRequest>(bytes(change.encode_to_vec()), SERVICES_OF_CHANGE).is_ok(),
                fits
            );
            let plan = PlanRequest { request: Some(change), ..Default::default() };
            assert_eq!(decode::<PlanRequest>(bytes(plan.encode_to_vec()), SERVICES_OF_PLAN).is_ok(), fits);
        }
    }
}

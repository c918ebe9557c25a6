//! Responses of the v1 operator API to calls that read the state.

mod agents;
mod events;
mod frameworks;
mod roles;
mod tasks;

use std::io::{self, Write};

use mesarch_mesos_api::{
    ContentType,
    convert::{agent_id, framework_id},
    streaming_encoder::{Field, MessageWriter, message, message_in_pieces},
};
use mesarch_proto::mesos::v1::{
    self, WeightInfo,
    master::{
        Response,
        event::Type as EventType,
        response::{self, Type},
    },
};
use mesarch_state::{State, Viewer};
use prost::Message;

use crate::{maintenance, response_writer::ResponseWriter, status};

pub(crate) use agents::drain_info;
pub use events::{fold as events_of, heartbeat};
pub(crate) use roles::{config as quota_config, quota as quota_status};

/// Calls that read the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, strum::Display)]
#[strum(serialize_all = "snake_case")]
#[expect(missing_docs, reason = "the names are those of the calls")]
pub enum Read {
    State,
    Agents,
    Frameworks,
    Executors,
    Tasks,
    Operations,
    Roles,
    Weights,
    Quota,
    MaintenanceStatus,
    MaintenanceSchedule,
}

/// Writes the response to a call.
pub(crate) fn write(
    read: Read,
    content_type: ContentType,
    state: &State,
    viewer: Viewer<'_>,
    out: &mut ResponseWriter,
) -> io::Result<()> {
    let (kind, field, lists): (Type, Field, fn(&State, &mut MessageWriter<'_>)) = match read {
        Read::State => (Type::GetState, Field("get_state", 9), write_state),
        Read::Agents => (Type::GetAgents, Field("get_agents", 10), agents::write),
        Read::Frameworks => (Type::GetFrameworks, Field("get_frameworks", 11), frameworks::write),
        Read::Executors => (Type::GetExecutors, Field("get_executors", 12), tasks::write_executors),
        Read::Tasks => (Type::GetTasks, Field("get_tasks", 13), tasks::write),
        Read::Operations => return write_short(&operations(state), content_type, out),
        Read::Roles => return write_short(&roles(state, viewer), content_type, out),
        Read::Weights => return write_short(&weights(state), content_type, out),
        Read::Quota => return write_short(&quota(state), content_type, out),
        Read::MaintenanceStatus => return write_short(&maintenance_status(state), content_type, out),
        Read::MaintenanceSchedule => return write_short(&maintenance_schedule(state), content_type, out),
    };

    message_in_pieces(content_type, &mut |bytes| out.take(bytes), |response| {
        response.symbol(Field("type", 1), kind.as_str_name(), kind as i32);
        response.message(field, |writer| lists(state, writer));
    });
    Ok(())
}

/// Writes a response that is built in memory first.
fn write_short(response: &Response, content_type: ContentType, out: &mut ResponseWriter) -> io::Result<()> {
    out.write_all(&mesarch_mesos_api::encode(content_type, response))
}

/// Encodes the SUBSCRIBED event of an operator's event stream, which contains the whole visible state.
pub fn subscribed(
    state: &State,
    viewer: Viewer<'_>,
    content_type: ContentType,
    heartbeat_seconds: f64,
) -> Vec<u8> {
    let restricted = if viewer.sees_all_details() { None } else { Some(viewer.restrict(state)) };
    let state = restricted.as_ref().unwrap_or(state);

    message(content_type, |event| {
        event.symbol(Field("type", 1), EventType::Subscribed.as_str_name(), EventType::Subscribed as i32);
        event.message(Field("subscribed", 2), |subscribed| {
            subscribed.message(Field("get_state", 1), |lists| write_state(state, lists));
            subscribed.double(Field("heartbeat_interval_seconds", 2), heartbeat_seconds);
        });
    })
}

/// Writes all lists of GET_STATE from the same state.
fn write_state(state: &State, out: &mut MessageWriter<'_>) {
    out.message(Field("get_tasks", 1), |lists| tasks::write(state, lists));
    out.message(Field("get_executors", 2), |lists| tasks::write_executors(state, lists));
    out.message(Field("get_frameworks", 3), |lists| frameworks::write(state, lists));
    out.message(Field("get_agents", 4), |lists| agents::write(state, lists));
}

/// Creates an empty response of the given type.
fn empty_response(kind: Type) -> Response {
    Response { r#type: Some(kind as i32), ..Response::default() }
}

/// Lists the operations for which frameworks requested feedback and have not acknowledged the final status.
fn operations(state: &State) -> Response {
    let operations = state.operations().filter_map(|operation| {
        // The master has encoded this message, so it is valid.
        let info = v1::offer::Operation::decode(operation.info.clone()).ok()?;
        let latest = status::of_known_operation(operation);
        Some(v1::Operation {
            framework_id: Some(framework_id(&operation.framework)),
            agent_id: Some(agent_id(&operation.agent)),
            info,
            latest_status: latest.clone(),
            statuses: vec![latest],
            uuid: status::uuid(operation.uuid),
        })
    });

    let get_operations = response::GetOperations { operations: operations.collect() };
    Response { get_operations: Some(get_operations), ..empty_response(Type::GetOperations) }
}

fn roles(state: &State, viewer: Viewer<'_>) -> Response {
    let get_roles = response::GetRoles { roles: roles::list(state, viewer) };
    Response { get_roles: Some(get_roles), ..empty_response(Type::GetRoles) }
}

/// Lists the configured weights. Without any, the whole field is omitted, as in Mesos.
fn weights(state: &State) -> Response {
    let weights = state.weights().map(|(role, weight)| WeightInfo {
        weight: weight.thousandths() as f64 / 1000.0,
        role: Some(role.to_string()),
    });
    let weight_infos: Vec<WeightInfo> = weights.collect();
    if weight_infos.is_empty() {
        return empty_response(Type::GetWeights);
    }

    Response { get_weights: Some(response::GetWeights { weight_infos }), ..empty_response(Type::GetWeights) }
}

fn quota(state: &State) -> Response {
    let get_quota = response::GetQuota { status: roles::quota(state) };
    Response { get_quota: Some(get_quota), ..empty_response(Type::GetQuota) }
}

fn maintenance_schedule(state: &State) -> Response {
    let schedule = response::GetMaintenanceSchedule { schedule: maintenance::present_schedule(state) };
    Response { get_maintenance_schedule: Some(schedule), ..empty_response(Type::GetMaintenanceSchedule) }
}

fn maintenance_status(state: &State) -> Response {
    let status = response::GetMaintenanceStatus { status: maintenance::cluster_status(state) };
    Response { get_maintenance_status: Some(status), ..empty_response(Type::GetMaintenanceStatus) }
}

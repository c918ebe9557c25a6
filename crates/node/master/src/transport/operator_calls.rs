//! Translates calls of the v1 operator API to operations. HTTP and gRPC share this codec, and the endpoints
//! of the v0 API are translated to the same calls.

use mesarch_http_server::RequestContext;
use mesarch_http_server::node_api::calls as node;
use mesarch_mesos_api::{
    convert::{requested_resources_from_v1, resources_from_v1},
    operator::{InvalidCall, required},
};
use mesarch_proto::mesos::v1::{
    self, WeightInfo,
    master::{
        Call, Response,
        call::{self, Type},
        response::{self, Type as ResponseType},
    },
    quota::{QuotaConfig, QuotaRequest},
};
use mesarch_render::{status::seconds, v1::Read};
use mesarch_state::command::DrainAgent;
use mesarch_types::{AgentId, Conversion, Quota, Resource, Resources, Role, Scalar, Weight, acl::Action};

use crate::{
    context::ServerContext,
    leader::LeaderHandle,
    operator::{
        ApiError, Invalid, Operator,
        reads::ReadSource,
        validation::{check_unique, invalid, role},
    },
    transport::{maintenance_codec, metrics_snapshot},
};

/// Result of a call.
#[derive(Debug)]
pub(crate) enum Reply {
    /// The call has succeeded.
    Done,
    /// The change was accepted. The agent still has to store it.
    Accepted,
    /// A response.
    Message(Box<Response>),
    /// A response that must be rendered from the state.
    State(Read),
}

impl From<InvalidCall> for ApiError {
    fn from(error: InvalidCall) -> Self {
        invalid(format!("Failed to validate master::Call: {error}")).into()
    }
}

/// Executes a call other than SUBSCRIBE.
pub(crate) async fn execute(
    server: &ServerContext,
    context: &RequestContext,
    source: &ReadSource,
    call: Box<Call>,
    kind: Type,
) -> Result<Reply, ApiError> {
    let permissions = &context.caller.permissions;
    match kind {
        Type::GetFlags => permissions.check(Action::ViewFlags, None)?,
        Type::GetMetrics => permissions.check(Action::GetEndpoint, Some("/metrics/snapshot"))?,
        Type::SetLoggingLevel => permissions.check(Action::SetLogLevel, None)?,
        _ => {}
    }

    if let Some(read) = read_of(kind) {
        return Ok(Reply::State(read));
    }

    let Some(leader) = source.leader() else {
        let name = kind.as_str_name();
        let reason = format!("consistency=stale: only supported for reads of the state, not for {name}");
        return Err(invalid(reason).into());
    };

    if let Some(response) = about_server(server, leader, &call, kind)? {
        return Ok(Reply::Message(Box::new(response)));
    }
    change(&Operator::at_leader(server, context).await?, call, kind).await
}

/// Returns the read of the state that a call asks for.
fn read_of(kind: Type) -> Option<Read> {
    Some(match kind {
        Type::GetState => Read::State,
        Type::GetAgents => Read::Agents,
        Type::GetFrameworks => Read::Frameworks,
        Type::GetExecutors => Read::Executors,
        Type::GetTasks => Read::Tasks,
        Type::GetOperations => Read::Operations,
        Type::GetRoles => Read::Roles,
        Type::GetWeights => Read::Weights,
        Type::GetQuota => Read::Quota,
        Type::GetMaintenanceStatus => Read::MaintenanceStatus,
        Type::GetMaintenanceSchedule => Read::MaintenanceSchedule,
        _ => return None,
    })
}

/// Answers calls about this master.
fn about_server(
    server: &ServerContext,
    leader: &LeaderHandle,
    call: &Call,
    kind: Type,
) -> Result<Option<Response>, InvalidCall> {
    Ok(Some(match kind {
        // A master that answers is healthy.
        Type::GetHealth => node::health(true),
        Type::GetFlags => {
            let flags = server.options.mesos_flags(&server.identity).into_iter();
            node::flags(flags.map(|(name, value)| (name.to_owned(), Some(value))))
        }
        Type::GetVersion => node::version(),
        Type::GetMetrics => {
            required(call.get_metrics.as_ref(), "get_metrics")?;
            node::metrics(metrics_snapshot::gather(server))
        }
        Type::GetLoggingLevel => node::logging_level(),
        Type::GetMaster => {
            let get_master = response::GetMaster {
                master_info: Some(server.identity().info()),
                start_time: Some(seconds(server.started)),
                elected_time: Some(seconds(leader.since)),
            };
            let kind = Some(ResponseType::GetMaster as i32);
            Response { r#type: kind, get_master: Some(get_master), ..Response::default() }
        }
        _ => return Ok(None),
    }))
}

async fn change(operator: &Operator<'_>, call: Box<Call>, kind: Type) -> Result<Reply, ApiError> {
    match kind {
        Type::SetLoggingLevel => {
            let request = required(call.set_logging_level, "set_logging_level")?;
            node::set_logging_level(request.level, request.duration.nanoseconds).map_err(invalid)?;
        }
        Type::ListFiles => {
            required(call.list_files, "list_files")?;
            return Err(no_files());
        }
        Type::ReadFile => {
            required(call.read_file, "read_file")?;
            return Err(no_files());
        }
        Type::UpdateWeights => {
            let weights = weights(&required(call.update_weights, "update_weights")?.weight_infos)?;
            if !weights.is_empty() {
                operator.set_weights(weights).await?;
            }
        }
        Type::UpdateQuota => {
            let request = required(call.update_quota, "update_quota")?;
            let quotas = request.quota_configs.iter().map(quota).collect::<Result<Vec<_>, _>>()?;
            if !quotas.is_empty() {
                operator.set_quotas(quotas, request.force()).await?;
            }
        }
        Type::SetQuota => {
            let request = required(call.set_quota, "set_quota")?.quota_request;
            operator.add_quota(requested_quota(&request)?, request.force()).await?;
        }
        Type::RemoveQuota => {
            operator.remove_quota(role(&required(call.remove_quota, "remove_quota")?.role)?).await?;
        }
        Type::Teardown => {
            let framework = required(call.teardown, "teardown")?.framework_id;
            operator.teardown(framework.value.into()).await?;
        }
        Type::DrainAgent => operator.drain_agent(drain(&required(call.drain_agent, "drain_agent")?)?).await?,
        Type::DeactivateAgent => {
            let agent = required(call.deactivate_agent, "deactivate_agent")?.agent_id;
            operator.deactivate_agent(agent.value.into()).await?;
        }
        Type::ReactivateAgent => {
            let agent = required(call.reactivate_agent, "reactivate_agent")?.agent_id;
            operator.reactivate_agent(agent.value.into()).await?;
        }
        Type::MarkAgentGone => {
            let agent = required(call.mark_agent_gone, "mark_agent_gone")?.agent_id;
            operator.mark_agent_gone(agent.value.into(), &[]).await?;
        }
        Type::UpdateMaintenanceSchedule => {
            let schedule =
                required(call.update_maintenance_schedule, "update_maintenance_schedule")?.schedule;
            operator.set_schedule(maintenance_codec::schedule(&schedule)?).await?;
        }
        Type::StartMaintenance => {
            let machines = required(call.start_maintenance, "start_maintenance")?.machines;
            operator.start_maintenance(maintenance_codec::machines(&machines)?).await?;
        }
        Type::StopMaintenance => {
            let machines = required(call.stop_maintenance, "stop_maintenance")?.machines;
            operator.stop_maintenance(maintenance_codec::machines(&machines)?).await?;
        }
        _ => return change_resources(operator, call, kind).await,
    }

    Ok(Reply::Done)
}

async fn change_resources(operator: &Operator<'_>, call: Box<Call>, kind: Type) -> Result<Reply, ApiError> {
    let (agent, conversion, field) = match kind {
        Type::ReserveResources => {
            let request = required(call.reserve_resources, "reserve_resources")?;
            let target = resources("resources", &request.resources)?;
            let conversion = if request.source.is_empty() {
                Conversion::Reserve(target)
            } else {
                // Changes an existing reservation.
                Conversion::Rereserve { source: resources("source", &request.source)?, target }
            };
            (Some(request.agent_id), conversion, "resources")
        }
        Type::UnreserveResources => {
            let request = required(call.unreserve_resources, "unreserve_resources")?;
            let conversion = Conversion::Unreserve(resources("resources", &request.resources)?);
            (Some(request.agent_id), conversion, "resources")
        }
        Type::CreateVolumes => {
            let request = required(call.create_volumes, "create_volumes")?;
            let conversion = Conversion::Create(resources("resources", &request.volumes)?);
            (Some(request.agent_id), conversion, "resources")
        }
        Type::DestroyVolumes => {
            let request = required(call.destroy_volumes, "destroy_volumes")?;
            let conversion = Conversion::Destroy(resources("resources", &request.volumes)?);
            (Some(request.agent_id), conversion, "resources")
        }
        Type::GrowVolume => {
            let call::GrowVolume { agent_id, volume, addition } = required(call.grow_volume, "grow_volume")?;
            let volume = single("volume", &volume)?;
            (agent_id, Conversion::Grow { volume, addition: single("addition", &addition)? }, "volume")
        }
        Type::ShrinkVolume => {
            let call::ShrinkVolume { agent_id, volume, subtract } =
                required(call.shrink_volume, "shrink_volume")?;
            let volume = single("volume", &volume)?;
            let subtract = Scalar::from_f64(subtract.value)
                .ok_or_else(|| invalid(format!("subtract: {} MB is not an amount", subtract.value)))?;
            (agent_id, Conversion::Shrink { volume, subtract }, "volume")
        }
        _ => return Err(ApiError::NotImplemented(format!("a call of type {}", kind.as_str_name()))),
    };

    // Without an agent, a volume would belong to a resource provider outside of any agent, which does not
    // exist here.
    let agent = agent.ok_or_else(|| invalid("agent_id: must be present"))?;
    operator.convert_resources(AgentId::from(agent.value), conversion, field).await?;
    Ok(Reply::Accepted)
}

/// The error of all requests for files in both APIs.
pub(crate) fn no_files() -> ApiError {
    ApiError::NotFound("no such file: a master logs to standard error and attaches no files".to_owned())
}

/// Converts resources, which must not be allocated to a role.
pub(crate) fn resources(field: &str, list: &[v1::Resource]) -> Result<Resources, Invalid> {
    match list.iter().find(|resource| resource.allocation_info.is_some()) {
        Some(marked) => Err(invalid(format!("{field}: {} must not be allocated to a role", marked.name))),
        None => Ok(requested_resources_from_v1(list)?),
    }
}

fn single(field: &str, resource: &v1::Resource) -> Result<Resource, Invalid> {
    if resource.allocation_info.is_some() {
        return Err(invalid(format!("{field}: must not be allocated to a role")));
    }
    let resources = resources_from_v1(std::slice::from_ref(resource))?;
    resources.iter().next().cloned().ok_or_else(|| invalid(format!("{field}: must not be empty")))
}

fn weights(infos: &[WeightInfo]) -> Result<Vec<(Role, Weight)>, Invalid> {
    infos.iter().map(weight).collect()
}

fn weight(info: &WeightInfo) -> Result<(Role, Weight), Invalid> {
    let name = info.role().trim();
    let weight = Weight::from_f64(info.weight).map_err(|error| invalid(format!("{name}: {error}")))?;
    Ok((role(name)?, weight))
}

fn quota(config: &QuotaConfig) -> Result<Quota, Invalid> {
    let role = role(&config.role)?;
    let guarantees = config.guarantees.iter().map(|(kind, scalar)| (kind.as_str(), scalar.value));
    let limits = config.limits.iter().map(|(kind, scalar)| (kind.as_str(), scalar.value));
    let quota = Quota::from_doubles(role, guarantees, limits);
    quota.map_err(|error| invalid(format!("quota of {}: {error}", config.role)))
}

/// Converts a quota in the deprecated format. The guarantee is also the limit.
fn requested_quota(request: &QuotaRequest) -> Result<Quota, Invalid> {
    let role = role(request.role.as_deref().unwrap_or_default())?;
    if request.guarantee.is_empty() {
        return Err(invalid("guarantee: must not be empty"));
    }
    check_unique("guarantee", request.guarantee.iter().map(|resource| resource.name.as_str()))?;

    let amounts = request.guarantee.iter();
    let amounts = amounts.map(|resource| Ok((resource.name.as_str(), plain_amount(resource)?)));
    let amounts = amounts.collect::<Result<Vec<_>, Invalid>>()?;
    let quota = Quota::from_doubles(role, amounts.iter().copied(), amounts.iter().copied());
    quota.map_err(|error| invalid(format!("guarantee: {error}")))
}

/// Returns the amount of a scalar resource. Returns an error if the resource has other properties, such as a
/// reservation.
fn plain_amount(resource: &v1::Resource) -> Result<f64, Invalid> {
    let wrong = |what: &str| Err(invalid(format!("guarantee: {} {what}", resource.name)));
    let Some(scalar) = &resource.scalar else { return wrong("is not a scalar") };

    let has_role = resource.role.as_deref().is_some_and(|role| role != "*");
    if has_role || !resource.reservations.is_empty() || resource.reservation.is_some() {
        return wrong("is reserved");
    }
    if resource.disk.is_some() {
        return wrong("has disk info");
    }
    if resource.revocable.is_some() {
        return wrong("is revocable");
    }
    Ok(scalar.value)
}

fn drain(request: &call::DrainAgent) -> Result<DrainAgent, Invalid> {
    let max_grace_ns = match &request.max_grace_period {
        None => None,
        Some(max) => Some(nanoseconds(max.seconds, max.nanos).ok_or_else(|| {
            invalid("max_grace_period: must not be negative, and nanos must be below 1000000000")
        })?),
    };
    let agent = AgentId::from(request.agent_id.value.as_str());
    Ok(DrainAgent { agent, max_grace_ns, mark_gone: request.mark_gone(), deadline: None })
}

/// Converts a protobuf duration to nanoseconds. Returns `None` if the duration is negative or malformed.
/// Values above `i64::MAX` nanoseconds are reduced to that.
fn nanoseconds(seconds: i64, nanos: i32) -> Option<u64> {
    let seconds = u64::try_from(seconds).ok()?;
    let nanos = u32::try_from(nanos).ok()?;
    if nanos >= 1_000_000_000 {
        return None;
    }

    let total = seconds.saturating_mul(1_000_000_000).saturating_add(u64::from(nanos));
    Some(total.min(i64::MAX.unsigned_abs()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protobuf_durations_are_converted_to_nanoseconds() {
        assert_eq!(nanoseconds(1, 500_000_000), Some(1_500_000_000));
        assert_eq!(nanoseconds(0, 0), Some(0));
        assert_eq!(nanoseconds(i64::MAX, 0), Some(i64::MAX.unsigned_abs()));
        for (seconds, nanos) in [(-1, 0), (0, -1), (0, 1_000_000_000)] {
            assert_eq!(nanoseconds(seconds, nanos), None, "{seconds} {nanos}");
        }
    }
}

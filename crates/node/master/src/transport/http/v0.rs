//! The unversioned (v0) endpoints of Mesos, which many tools rely on. Changes are translated to calls of the
//! v1 API.

use axum::body::Body;
use http::{Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use mesarch_http_server::node_api::{
    endpoints::{self as node, empty},
    request_parsing::method_not_allowed,
};
use mesarch_http_server::{RequestContext, refusal};
use mesarch_mesos_api::codec::MEMORY_MAX;
use mesarch_mesos_api::{ApiMessage, Query, json};
use mesarch_proto::budget;
use mesarch_proto::mesos::v1::{
    AgentId, FrameworkId, Resource,
    master::{
        Call,
        call::{self, Type},
    },
};
use mesarch_render::{
    ResponseKind,
    v0::{PARAMETERS, Read},
};
use mesarch_state::model::AuditRecord;
use mesarch_types::acl::{Action, Denied, Permissions};
use serde_json::value::RawValue;

use super::{
    error_response::{self, Target},
    members,
    operator::{accepts_gzip, state_response},
    prometheus,
    routes::{self, Change, Endpoint, Local},
};
use crate::{
    context::ServerContext,
    leader::leadership::Leadership,
    operator::{
        ApiError, Invalid, Operator, health,
        reads::{self, ReadSource},
        validation::invalid,
    },
    transport::{
        caller::caller_json,
        metrics_snapshot,
        operator_calls::{Reply, execute, no_files},
        protocol::add_freshness,
    },
};

/// Handles requests that every master serves.
pub(super) async fn answer_locally(
    server: &ServerContext,
    local: Local,
    target: &Target,
    context: &RequestContext,
) -> Response<Body> {
    let query = &Query::parse(target.query.as_deref());
    if let Err(denied) = authorize(local, &context.caller.permissions) {
        return error_response::of(&denied.into());
    }
    match local {
        Local::Redirect => redirect_to_leader(server).await,
        Local::Health => empty(StatusCode::OK),
        Local::Leader => match *server.leadership.borrow() {
            Leadership::Leading(_) => empty(StatusCode::OK),
            _ => mesarch_http_server::refusal(StatusCode::SERVICE_UNAVAILABLE, "this master does not lead"),
        },
        // The empty query turns JSONP off.
        Local::Caller => node::json(&caller_json(&context.caller), &Query::parse(None)),
        Local::Version => node::version(query),
        Local::Metrics => prometheus::metrics(server),
        Local::PrometheusTargets => prometheus::targets(server).await,
        Local::Discovery(consumer) => {
            let permissions = context.caller.permissions.clone();
            match crate::operator::discovery::document(server, permissions, consumer).await {
                // JSONP would let any web page read the answer with the credentials of a browser.
                Ok(document) => node::json(&document, &Query::parse(None)),
                Err(error) => error_response::of(&error),
            }
        }
        Local::MetricsSnapshot => match node::check_timeout(query) {
            Ok(()) => node::json(&metrics_snapshot::gather(server), query),
            Err(refused) => *refused,
        },
        Local::Members => match ReadSource::of(server, context).await {
            Ok(_) => {
                let health = health::current(server).await;
                node::json(&members::report(&health), query)
            }
            Err(error) => target.failure(server, &error).await,
        },
        Local::Flags => node::flags(&server.options.mesos_flags(&server.identity), query),
        Local::Help => {
            let prefix = target.path.strip_prefix("/help").unwrap_or_default().trim_end_matches('/');
            node::help(routes::endpoints().filter(|(path, _)| path.starts_with(prefix)), query)
        }
        Local::Logging => node::logging(query),
        Local::System => node::system(query),
        Local::Files => match query.get("path") {
            None | Some("") => refusal(StatusCode::BAD_REQUEST, "Expecting 'path=value' in query."),
            Some(_) => error_response::of(&no_files()),
        },
        // The names of attached files: a master has none.
        Local::FileNames => node::json(&serde_json::Map::new(), query),
    }
}

fn authorize(local: Local, permissions: &Permissions) -> Result<(), Denied> {
    let path = match local {
        Local::Flags => return permissions.check(Action::ViewFlags, None),
        Local::Metrics | Local::PrometheusTargets => "/metrics",
        Local::MetricsSnapshot => "/metrics/snapshot",
        Local::Logging => "/logging/toggle",
        Local::FileNames => "/files/debug",
        Local::Redirect
        | Local::Health
        | Local::Leader
        | Local::Caller
        | Local::Version
        | Local::Members
        | Local::Discovery(_)
        | Local::Help
        | Local::System
        | Local::Files => return Ok(()),
    };
    permissions.check(Action::GetEndpoint, Some(path))
}

/// Serves `/redirect`: redirects to the address of the leader, without a path. The leader redirects to
/// itself.
async fn redirect_to_leader(server: &ServerContext) -> Response<Body> {
    let mut response = match crate::operator::leader(server).await {
        Ok(_) => error_response::redirect(&format!("//{}", server.identity.address())),
        Err(ApiError::NotLeader(leader)) => error_response::redirect(&format!("//{leader}")),
        Err(error) => return error_response::of(&error),
    };

    let members: Vec<_> =
        server.consensus.membership().all().map(|(_, member)| member.client.clone()).collect();
    if let Ok(members) = members.join(",").try_into() {
        response.headers_mut().insert("mesarch-masters", members);
    }
    if let (Some(cluster), incarnation) = server.consensus.identity()
        && let Ok(cluster) = format!("{cluster}/{incarnation}").try_into()
    {
        response.headers_mut().insert("mesarch-cluster", cluster);
    }
    response
}

/// Handles requests for the leader.
pub(super) async fn answer_at_leader(
    server: &ServerContext,
    endpoint: Endpoint,
    request: Request<Incoming>,
    target: Target,
    context: RequestContext,
) -> Response<Body> {
    let source = match ReadSource::of(server, &context).await {
        Ok(source) => source,
        Err(error) => return target.failure(server, &error).await,
    };

    let answered = match endpoint_of(endpoint, request.method()) {
        Endpoint::Read(read) => answer_read(server, &context, &source, read, &request).await,
        Endpoint::Change(change) => answer_change(server, &context, &source, change, request, &target).await,
        Endpoint::Audit => audit_trail(server, &context, &Query::parse(target.query.as_deref())).await,
        Endpoint::Unimplemented(name) => Err(ApiError::NotImplemented(name.to_owned())),
        Endpoint::Scheduler
        | Endpoint::Operator
        | Endpoint::WebUi
        | Endpoint::Relay
        | Endpoint::Cluster(_)
        | Endpoint::Stacks(_)
        | Endpoint::Local(_)
        | Endpoint::Libprocess
        | Endpoint::UnimplementedHere(_) => Ok(refusal(StatusCode::NOT_FOUND, "Not Found")),
    };

    match answered {
        Ok(response) => response,
        Err(error) => target.failure(server, &error).await,
    }
}

async fn audit_trail(
    server: &ServerContext,
    context: &RequestContext,
    query: &Query,
) -> Result<Response<Body>, ApiError> {
    let limit: usize = match query.get("limit") {
        Some(text) => text.parse().map_err(|_| invalid("limit: must be a number"))?,
        None => usize::MAX,
    };

    let records = Operator::at_leader(server, context)
        .await?
        .audit_trail(query.get("search").unwrap_or_default(), limit)?;
    let records: Vec<_> = records.iter().map(|record| audit_record_json(record)).collect();
    Ok(node::json(&serde_json::json!({ "records": records }), query))
}

fn audit_record_json(record: &AuditRecord) -> serde_json::Value {
    let AuditRecord { at, origin, action, object, before, after, .. } = record;
    serde_json::json!({
        "time_ms": at, "principal": origin.principal, "address": origin.address, "request_id": origin.request,
        "action": action, "object": object, "before": before, "after": after,
    })
}

/// Selects the endpoint by method, for paths that support reads and writes. Read-only endpoints accept any
/// method.
fn endpoint_of(endpoint: Endpoint, method: &Method) -> Endpoint {
    let is_read = matches!(*method, Method::GET | Method::HEAD);
    match endpoint {
        Endpoint::Read(Read::Quota) if !is_read => Endpoint::Change(Change::Quota),
        Endpoint::Read(Read::Weights) if !is_read => Endpoint::Change(Change::Weights),
        Endpoint::Read(Read::MaintenanceSchedule) if *method == Method::POST => {
            Endpoint::Change(Change::MaintenanceSchedule)
        }
        _ => endpoint,
    }
}

async fn answer_read(
    server: &ServerContext,
    context: &RequestContext,
    source: &ReadSource,
    read: Read,
    request: &Request<Incoming>,
) -> Result<Response<Body>, ApiError> {
    let query = Query::parse(request.uri().query()).only(&PARAMETERS);
    let media_type = query.media();
    if request.method() == Method::HEAD {
        source.confirm(server).await?;
        let mut response = empty(StatusCode::OK);
        let media_type = http::HeaderValue::from_static(media_type);
        response.headers_mut().insert(http::header::CONTENT_TYPE, media_type);
        let (_, version) = server.renderer.read();
        add_freshness(source, version, response.headers_mut());
        return Ok(response);
    }

    let gzip = accepts_gzip(request.headers());
    let rendered =
        reads::render(server, &context.caller, source, ResponseKind::V0(read, query), gzip).await?;
    Ok(state_response(source, rendered, media_type))
}

async fn answer_change(
    server: &ServerContext,
    context: &RequestContext,
    source: &ReadSource,
    change: Change,
    request: Request<Incoming>,
    target: &Target,
) -> Result<Response<Body>, ApiError> {
    let (parts, body) = request.into_parts();
    let whole = match context.bodies.read(&parts.headers, body).await {
        Ok(whole) => whole,
        Err(error) => return Ok(refusal(error.status(), &error.to_string())),
    };

    let allowed: &[&'static str] = match change {
        Change::Quota => &["GET", "POST", "DELETE"],
        Change::Weights => &["GET", "PUT"],
        Change::MaintenanceSchedule => &["GET", "POST"],
        _ => &["POST"],
    };
    if !allowed.contains(&parts.method.as_str()) {
        return Ok(method_not_allowed(allowed));
    }

    let (kind, call) = call_of(change, &parts.method, &target.path, &whole.bytes)?;
    let reply = execute(server, context, source, Box::new(call), kind).await?;
    Ok(empty(if matches!(reply, Reply::Accepted) { StatusCode::ACCEPTED } else { StatusCode::OK }))
}

/// Translates a request to a call of the v1 API. `path` is the path including its process.
fn call_of(change: Change, method: &Method, path: &str, body: &[u8]) -> Result<(Type, Call), ApiError> {
    Ok(match change {
        Change::Quota if *method == Method::DELETE => {
            let role = path.strip_prefix("/master/quota").unwrap_or(path).trim_matches('/').to_owned();
            (Type::RemoveQuota, Call { remove_quota: Some(call::RemoveQuota { role }), ..Call::default() })
        }
        Change::Quota => {
            let set_quota = call::SetQuota { quota_request: message(body)? };
            (Type::SetQuota, Call { set_quota: Some(set_quota), ..Call::default() })
        }
        Change::Weights => {
            let update_weights = call::UpdateWeights { weight_infos: messages(body, "weights")? };
            (Type::UpdateWeights, Call { update_weights: Some(update_weights), ..Call::default() })
        }
        Change::MaintenanceSchedule => {
            let update = call::UpdateMaintenanceSchedule { schedule: message(body)? };
            let call = Call { update_maintenance_schedule: Some(update), ..Call::default() };
            (Type::UpdateMaintenanceSchedule, call)
        }
        Change::MachineDown => {
            let start = call::StartMaintenance { machines: messages(body, "machines")? };
            (Type::StartMaintenance, Call { start_maintenance: Some(start), ..Call::default() })
        }
        Change::MachineUp => {
            let stop = call::StopMaintenance { machines: messages(body, "machines")? };
            (Type::StopMaintenance, Call { stop_maintenance: Some(stop), ..Call::default() })
        }
        Change::Teardown => {
            let value = Form::of(body)?.present("frameworkId")?.to_owned();
            let teardown = call::Teardown { framework_id: FrameworkId { value } };
            (Type::Teardown, Call { teardown: Some(teardown), ..Call::default() })
        }
        Change::Reserve => {
            let (agent_id, resources) = agent_and_resources(body, "resources")?;
            let reserve = call::ReserveResources { agent_id, resources, source: Vec::new() };
            (Type::ReserveResources, Call { reserve_resources: Some(reserve), ..Call::default() })
        }
        Change::Unreserve => {
            let (agent_id, resources) = agent_and_resources(body, "resources")?;
            let unreserve = call::UnreserveResources { agent_id, resources };
            (Type::UnreserveResources, Call { unreserve_resources: Some(unreserve), ..Call::default() })
        }
        Change::CreateVolumes => {
            let (agent_id, volumes) = agent_and_resources(body, "volumes")?;
            let create = call::CreateVolumes { agent_id, volumes };
            (Type::CreateVolumes, Call { create_volumes: Some(create), ..Call::default() })
        }
        Change::DestroyVolumes => {
            let (agent_id, volumes) = agent_and_resources(body, "volumes")?;
            let destroy = call::DestroyVolumes { agent_id, volumes };
            (Type::DestroyVolumes, Call { destroy_volumes: Some(destroy), ..Call::default() })
        }
    })
}

fn agent_and_resources(body: &[u8], field: &'static str) -> Result<(AgentId, Vec<Resource>), ApiError> {
    let form = Form::of(body)?;
    let agent = form.present("slaveId")?;
    if form.0.get("source").is_some() {
        return Err(ApiError::NotImplemented("/reserve with a source".to_owned()));
    }
    Ok((AgentId { value: agent.to_owned() }, messages(form.present(field)?.as_bytes(), field)?))
}

/// The fields of a URL-encoded form.
struct Form(Query);

impl Form {
    fn of(body: &[u8]) -> Result<Self, Invalid> {
        let text = std::str::from_utf8(body).map_err(|_| invalid("the body is not valid UTF-8"))?;
        Ok(Self(Query::parse(Some(text))))
    }

    fn present(&self, field: &str) -> Result<&str, Invalid> {
        self.0
            .get(field)
            .ok_or_else(|| invalid(format!("Missing '{field}' query parameter in the request body")))
    }
}

fn message<T: ApiMessage>(text: &[u8]) -> Result<T, Invalid> {
    budget::within(MEMORY_MAX, || json::decode(text))
        .map_err(|error| invalid(format!("Failed to parse body: {error}")))
}

/// Decodes a JSON array of messages, which share one memory limit.
fn messages<T: ApiMessage>(text: &[u8], field: &str) -> Result<Vec<T>, Invalid> {
    let wrong = |error: serde_json::Error| invalid(format!("{field}: not a JSON list: {error}"));
    let list: Vec<&RawValue> = serde_json::from_slice(text).map_err(wrong)?;

    budget::within(MEMORY_MAX, || {
        budget::spend(list.len() * size_of::<T>()).map_err(|error| invalid(format!("{field}: {error}")))?;
        list.into_iter().map(|item| message(item.get().as_bytes())).collect()
    })
}

#[cfg(test)]
mod tests {
    use mesarch_proto::mesos::v1::{Resource, WeightInfo};

    use super::*;

    #[test]
    fn a_missing_form_field_is_named() {
        let form = Form::of(b"slaveId=S1&resources=%5B%5D").expect("text");
        assert_eq!((form.present("slaveId"), form.present("resources")), (Ok("S1"), Ok("[]")));
        let missing = form.present("volumes").expect_err("missing");
        assert!(missing.to_string().contains("'volumes'"), "{missing}");
        assert!(Form::of(b"\xff").is_err());
    }

    #[test]
    fn a_long_list_of_small_messages_exceeds_the_memory_limit() {
        let items = vec![r#"{"name":"","type":"SCALAR"}"#; MEMORY_MAX / size_of::<Resource>() + 1];
        let text = format!("[{}]", items.join(","));

        let error = messages::<Resource>(text.as_bytes(), "resources").map(drop).expect_err("too long");
        assert!(error.to_string().contains("send fewer items"), "{error}");
    }

    #[test]
    fn json_lists_of_messages_are_decoded() {
        let weights = messages::<WeightInfo>(br#"[{"role":"a","weight":2},{"weight":1.5}]"#, "weights");
        let weights = weights.expect("good");
        assert_eq!((weights[0].role(), weights[1].weight), ("a", 1.5));
        for wrong in ["{", "{}", r#"[{"role":"a"}]"#, "[1]"] {
            assert!(messages::<WeightInfo>(wrong.as_bytes(), "weights").is_err(), "{wrong}");
        }
    }
}

//! The operator API, `/api/v1`. Checks requests in the same order as Mesos and handles each call. Lists in a response
//! come from one snapshot of the agent.

use axum::{
    extract::Request as HttpRequest,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use mesarch_containers::prune_images;
use mesarch_mesos_api::{
    ContentType,
    agent::validate,
    encode,
    streaming_encoder::{Field, MessageWriter, message},
};
use mesarch_node_api::{
    calls as node,
    request_parsing::{negotiate, refuse},
};
use mesarch_proto::mesos::v1::{
    Image,
    agent::{
        Call, Response as Answer,
        call::Type,
        response::{self, Type as AnswerType},
    },
};

use super::{
    authorization::View,
    containers,
    context::{HandlerContext, not_implemented},
    files, metrics, request_parsing, sessions,
    state::v1,
};
use crate::snapshot::AgentSnapshot;

/// A response that grows with the number of tasks: its type, its field, and the function that writes the field.
struct Long {
    kind: AnswerType,
    field: Field,
    write: fn(&AgentSnapshot, &mut MessageWriter<'_>),
}

const STATE: Long = Long { kind: AnswerType::GetState, field: Field("get_state", 9), write: v1::write_state };
const FRAMEWORKS: Long =
    Long { kind: AnswerType::GetFrameworks, field: Field("get_frameworks", 11), write: v1::write_frameworks };
const EXECUTORS: Long =
    Long { kind: AnswerType::GetExecutors, field: Field("get_executors", 12), write: v1::write_executors };
const TASKS: Long =
    Long { kind: AnswerType::GetTasks, field: Field("get_tasks", 13), write: v1::write_tasks };
const CONTAINERS: Long =
    Long { kind: AnswerType::GetContainers, field: Field("get_containers", 10), write: write_containers };
const WITH_NESTED: Long = Long { write: write_with_nested, ..CONTAINERS };

/// Handles one request.
pub(super) async fn handle(context: &HandlerContext, request: HttpRequest) -> Response {
    if sessions::is_stream(request.headers()) {
        return sessions::attach_input(context, request).await;
    }
    let (headers, call) = match request_parsing::call::<Call>(context, request).await {
        Ok(admitted) => admitted,
        Err(refused) => return *refused,
    };
    let kind = match kind(&call) {
        Ok(kind) => kind,
        Err(reason) => return *refuse(StatusCode::BAD_REQUEST, &reason),
    };
    // The response is a stream of records in its own formats, so its `Accept` header must not be checked here.
    if kind == Type::AttachContainerOutput {
        let id = call.attach_container_output.unwrap_or_default().container_id;
        return sessions::attach_output(context, &headers, &id).await;
    }
    if kind == Type::LaunchNestedContainerSession {
        return sessions::launch_session(
            context,
            &headers,
            call.launch_nested_container_session.unwrap_or_default(),
        )
        .await;
    }
    match negotiate(&headers) {
        Ok(content_type) => carry_out(context, call, kind, content_type).await,
        Err(refused) => *refused,
    }
}

/// Validates a call and returns its type, or the reason why it is invalid.
pub(super) fn kind(call: &Call) -> Result<Type, String> {
    validate(call).map_err(|error| format!("Failed to validate agent::Call: {error}"))
}

/// Handles a valid call. The field that belongs to the call's type is present.
pub(super) async fn carry_out(
    context: &HandlerContext,
    call: Box<Call>,
    kind: Type,
    content_type: ContentType,
) -> Response {
    if let Err(refused) = context.check_call(&call, kind).await {
        return *refused;
    }
    match kind {
        Type::GetHealth => {
            with(content_type, encode(content_type, &node::health(!context.progress.is_stuck())))
        }
        Type::GetFlags => {
            let flags = context.facts.flags.iter();
            let flags = flags.map(|(name, value)| (name.clone(), value.as_str().map(str::to_owned)));
            with(content_type, encode(content_type, &node::flags(flags)))
        }
        Type::GetVersion => with(content_type, encode(content_type, &node::version())),
        Type::GetMetrics => {
            let write = move |snapshot: &AgentSnapshot| {
                with(content_type, encode(content_type, &node::metrics(metrics::gather(snapshot))))
            };
            context.rendered(View::Metrics, write).await
        }
        Type::GetLoggingLevel => with(content_type, encode(content_type, &node::logging_level())),
        Type::SetLoggingLevel => {
            let request = call.set_logging_level.unwrap_or_default();
            match node::set_logging_level(request.level, request.duration.nanoseconds) {
                Ok(()) => StatusCode::OK.into_response(),
                Err(reason) => *refuse(StatusCode::BAD_REQUEST, &reason),
            }
        }
        Type::ListFiles => list_files(context, content_type, call.list_files.unwrap_or_default().path).await,
        Type::ReadFile => read_file(context, content_type, call.read_file.unwrap_or_default()).await,
        Type::GetState => long(context, content_type, &STATE).await,
        Type::GetContainers => {
            let shows_nested = call.get_containers.unwrap_or_default().show_nested();
            long(context, content_type, if shows_nested { &WITH_NESTED } else { &CONTAINERS }).await
        }
        Type::GetFrameworks => long(context, content_type, &FRAMEWORKS).await,
        Type::GetExecutors => long(context, content_type, &EXECUTORS).await,
        Type::GetTasks => long(context, content_type, &TASKS).await,
        Type::GetAgent => short(context, content_type, get_agent).await,
        Type::GetOperations => short(context, content_type, operations).await,
        Type::PruneImages => {
            let excluded = call.prune_images.unwrap_or_default().excluded_images;
            prune(context, excluded).await
        }
        Type::GetResourceProviders => short(context, content_type, resource_providers).await,
        Type::WaitContainer => {
            let wait = |exit_status| {
                let wait_container =
                    Some(response::WaitContainer { exit_status: Some(exit_status), ..Default::default() });
                Answer { wait_container, ..of(AnswerType::WaitContainer) }
            };
            let ended = sessions::wait(context, &call.wait_container.unwrap_or_default().container_id).await;
            ended.map_or_else(|refused| refused, |status| small(content_type, &wait(status)))
        }
        Type::WaitNestedContainer => {
            let wait = |exit_status| {
                let wait =
                    response::WaitNestedContainer { exit_status: Some(exit_status), ..Default::default() };
                Answer { wait_nested_container: Some(wait), ..of(AnswerType::WaitNestedContainer) }
            };
            let ended =
                sessions::wait(context, &call.wait_nested_container.unwrap_or_default().container_id).await;
            ended.map_or_else(|refused| refused, |status| small(content_type, &wait(status)))
        }
        Type::KillContainer => {
            let call = call.kill_container.unwrap_or_default();
            sessions::kill(context, &call.container_id, call.signal).await
        }
        Type::KillNestedContainer => {
            let call = call.kill_nested_container.unwrap_or_default();
            sessions::kill(context, &call.container_id, call.signal).await
        }
        Type::RemoveContainer => {
            sessions::remove(context, &call.remove_container.unwrap_or_default().container_id).await
        }
        Type::RemoveNestedContainer => {
            sessions::remove(context, &call.remove_nested_container.unwrap_or_default().container_id).await
        }
        Type::LaunchNestedContainer => {
            sessions::launch_nested(context, call.launch_nested_container.unwrap_or_default()).await
        }
        Type::AttachContainerInput => {
            let reason = "Expecting 'Content-Type' of application/recordio for ATTACH_CONTAINER_INPUT";
            *refuse(StatusCode::UNSUPPORTED_MEDIA_TYPE, reason)
        }
        // The streams of these two calls about sessions need their own requests, which `handle` recognizes.
        Type::LaunchNestedContainerSession
        | Type::AttachContainerOutput
        | Type::LaunchContainer
        | Type::MarkResourceProviderGone
        | Type::AddResourceProviderConfig
        | Type::UpdateResourceProviderConfig
        | Type::RemoveResourceProviderConfig => not_implemented(kind.as_str_name()),
        Type::Unknown => not_implemented("a call of type UNKNOWN"),
    }
}

/// Deletes the images that no container uses, except `kept`.
async fn prune(context: &HandlerContext, kept: Vec<Image>) -> Response {
    let settings = context.sessions.settings().clone();
    let work = move || match prune_images(&settings, &kept) {
        Ok(()) => StatusCode::OK.into_response(),
        Err(error) if error.kind() == std::io::ErrorKind::ResourceBusy => {
            *refuse(StatusCode::SERVICE_UNAVAILABLE, &error.to_string())
        }
        Err(error) => *refuse(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
    };
    context.blocking(work).await
}

/// Writes a large response item by item.
async fn long(context: &HandlerContext, content_type: ContentType, long: &'static Long) -> Response {
    let write = move |snapshot: &AgentSnapshot| {
        let answer = message(content_type, |answer| {
            answer.symbol(Field("type", 1), long.kind.as_str_name(), long.kind as i32);
            answer.message(long.field, |lists| (long.write)(snapshot, lists));
        });
        with(content_type, answer.into())
    };
    let view = if long.kind == AnswerType::GetContainers { View::Containers } else { View::State };
    context.rendered(view, write).await
}

fn write_containers(snapshot: &AgentSnapshot, out: &mut MessageWriter<'_>) {
    // The call may ask for standalone containers, but the agent does not support them.
    out.list(Field("containers", 1), containers::containers(snapshot));
}

fn write_with_nested(snapshot: &AgentSnapshot, out: &mut MessageWriter<'_>) {
    let all = containers::containers(snapshot).into_iter().chain(containers::nested(snapshot));
    out.list(Field("containers", 1), all);
}

/// Creates a small response from a snapshot of the agent.
async fn short(
    context: &HandlerContext,
    content_type: ContentType,
    answer: fn(&AgentSnapshot) -> Answer,
) -> Response {
    context.rendered(View::State, move |snapshot| small(content_type, &answer(snapshot))).await
}

fn small(content_type: ContentType, answer: &Answer) -> Response {
    with(content_type, encode(content_type, answer))
}

fn with(content_type: ContentType, bytes: Bytes) -> Response {
    ([(header::CONTENT_TYPE, content_type.as_str())], bytes).into_response()
}

/// Creates an empty response of the given type.
fn of(kind: AnswerType) -> Answer {
    Answer { r#type: Some(kind as i32), ..Answer::default() }
}

async fn list_files(context: &HandlerContext, content_type: ContentType, path: String) -> Response {
    let facts = context.facts.clone();
    let work = move || match files::list(&facts, &path) {
        Ok(file_infos) => {
            let list_files = Some(response::ListFiles { file_infos });
            small(content_type, &Answer { list_files, ..of(AnswerType::ListFiles) })
        }
        Err(error) => error.into_response(),
    };
    context.blocking(work).await
}

async fn read_file(
    context: &HandlerContext,
    content_type: ContentType,
    call: mesarch_proto::mesos::v1::agent::call::ReadFile,
) -> Response {
    let facts = context.facts.clone();
    let work = move || match files::read(&facts, &call.path, call.offset, call.length) {
        Ok((size, data)) => {
            let read_file = Some(response::ReadFile { size, data: data.into() });
            small(content_type, &Answer { read_file, ..of(AnswerType::ReadFile) })
        }
        Err(error) => error.into_response(),
    };
    context.blocking(work).await
}

fn get_agent(snapshot: &AgentSnapshot) -> Answer {
    let agent_info = Some(v1::agent_info(snapshot));
    let get_agent = response::GetAgent { agent_info, ..response::GetAgent::default() };
    Answer { get_agent: Some(get_agent), ..of(AnswerType::GetAgent) }
}

/// Lists nothing, because every operation is finished as soon as the agent has stored it.
fn operations(_: &AgentSnapshot) -> Answer {
    Answer { get_operations: Some(Default::default()), ..of(AnswerType::GetOperations) }
}

/// Lists nothing, because Mesarch has no resource providers.
fn resource_providers(_: &AgentSnapshot) -> Answer {
    let get_resource_providers = Some(Default::default());
    Answer { get_resource_providers, ..of(AnswerType::GetResourceProviders) }
}

//! Calls about sessions. Their input and output are streams of `ProcessIO` messages in RecordIO format.

use std::{convert::Infallible, time::Duration};

use axum::{
    body::Body,
    extract::Request as HttpRequest,
    http::{HeaderMap, HeaderName, StatusCode, header},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use futures::{StreamExt, stream};
use mesarch_containers::{Chunk, OutputStream};
use mesarch_http_server::ContentEncoding;
use mesarch_mesos_api::{
    ContentType,
    content_type::{RECORDIO, accepts, is_recordio},
    decode, recordio,
};
use mesarch_node_api::request_parsing::{ErrorResponse, MESSAGE_CONTENT_TYPE, negotiate, refuse};
use mesarch_proto::mesos::v1::{
    CommandInfo, ContainerId, ContainerInfo, DurationInfo, TtyInfo,
    agent::{
        Call, ProcessIo,
        call::{
            AttachContainerInput, LaunchNestedContainer, LaunchNestedContainerSession, attach_container_input,
        },
        process_io,
    },
};
use mesarch_types::acl::Action;
use rustix::process::Signal;
use tokio::{sync::mpsc, time::timeout};

use super::{
    context::{HandlerContext, not_implemented},
    operator,
};
use crate::sessions::{Input, Parent, SessionError};

/// Header with the encodings that the client accepts for the records of the response.
const MESSAGE_ACCEPT: HeaderName = HeaderName::from_static("message-accept");
/// Interval of the heartbeats in a stream without output, as in Mesos.
const HEARTBEAT: Duration = Duration::from_secs(30);

/// Maximum size of a record of input, in bytes.
const INPUT_BYTES_MAX: usize = 256 * 1024;
/// Maximum time from the head of a request with input to its first record.
const FIRST_RECORD_WITHIN: Duration = Duration::from_secs(30);
/// Maximum size of the id of a session, in bytes.
const ID_BYTES_MAX: usize = 255;

/// Returns true if the body of a request is a stream of records.
pub(super) fn is_stream(headers: &HeaderMap) -> bool {
    headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).is_some_and(is_recordio)
}

/// Encoding of the records in a response, and whether the response has the content type of record streams.
struct StreamType {
    records: ContentType,
    is_recordio: bool,
}

impl StreamType {
    fn of(headers: &HeaderMap) -> Result<Self, ErrorResponse> {
        let text = |name: &HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
        match negotiate(headers) {
            Ok(records) => Ok(Self { records, is_recordio: false }),
            Err(_) if accepts(text(&header::ACCEPT), RECORDIO) => {
                let reason = "Expecting 'Message-Accept' to allow application/json or application/x-protobuf";
                let records = ContentType::negotiate(text(&MESSAGE_ACCEPT));
                let records = records.ok_or_else(|| refuse(StatusCode::NOT_ACCEPTABLE, reason))?;
                Ok(Self { records, is_recordio: true })
            }
            Err(refused) => Err(refused),
        }
    }

    fn response(&self, output: mpsc::Receiver<Chunk>) -> Response {
        let records = self.records;
        let body = Body::from_stream(stream::unfold(output, move |mut output| async move {
            let message = match timeout(HEARTBEAT, output.recv()).await {
                Ok(chunk) => data(chunk?),
                Err(_) => heartbeat(),
            };
            Some((Ok::<Bytes, Infallible>(recordio::encode_message(records, &message)), output))
        }));
        match self.is_recordio {
            true => {
                let kind = [(header::CONTENT_TYPE, RECORDIO), (MESSAGE_CONTENT_TYPE, records.as_str())];
                (kind, body).into_response()
            }
            false => ([(header::CONTENT_TYPE, records.as_str())], body).into_response(),
        }
    }
}

fn data((origin, data): Chunk) -> ProcessIo {
    let origin = match origin {
        OutputStream::Stdout => process_io::data::Type::Stdout,
        OutputStream::Stderr => process_io::data::Type::Stderr,
    };
    let data = process_io::Data { r#type: Some(origin as i32), data: Some(data) };
    ProcessIo { r#type: Some(process_io::Type::Data as i32), data: Some(data), control: None }
}

fn heartbeat() -> ProcessIo {
    let nanoseconds = i64::try_from(HEARTBEAT.as_nanos()).unwrap_or(i64::MAX);
    let heartbeat = process_io::control::Heartbeat { interval: Some(DurationInfo { nanoseconds }) };
    let kind = Some(process_io::control::Type::Heartbeat as i32);
    let control = process_io::Control { r#type: kind, heartbeat: Some(heartbeat), tty_info: None };
    ProcessIo { r#type: Some(process_io::Type::Control as i32), control: Some(control), data: None }
}

/// A valid call that starts a container.
struct Launch {
    id: ContainerId,
    parent: Parent,
    command: CommandInfo,
    terminal: Option<TtyInfo>,
}

/// Checks a call that starts a container. `name` is the field with the call, and `actions` are its ACLs.
async fn check(
    context: &HandlerContext,
    name: &str,
    actions: [Action; 2],
    call: LaunchNestedContainerSession,
) -> Result<Launch, ErrorResponse> {
    let bad = |reason: &str| Err(refuse(StatusCode::BAD_REQUEST, &format!("{name}.{reason}")));
    let Some(command) = call.command else { return bad("command is missing") };
    if command.environment.iter().flat_map(|all| &all.variables).any(|variable| variable.secret.is_some()) {
        return bad("command: only tasks and executors can have variables of type SECRET");
    }
    let terminal = call.container.as_ref().and_then(|container| container.tty_info);
    let plain = ContainerInfo {
        r#type: call.container.as_ref().map_or(0, |container| container.r#type),
        ..Default::default()
    };
    if call.container.is_some_and(|container| ContainerInfo { tty_info: None, ..container } != plain) {
        return bad("container: only tty_info is supported; the command uses the container of the task");
    }
    let id = call.container_id;
    // The id is part of paths.
    let is_known = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    let is_valid = |part: &ContainerId| {
        (1..=ID_BYTES_MAX).contains(&part.value.len()) && part.value.bytes().all(is_known)
    };
    if !std::iter::successors(Some(&id), |part| part.parent.as_deref()).all(is_valid) {
        return bad(&format!("container_id.value must have 1 to {ID_BYTES_MAX} letters, digits, '-' or '_'"));
    }
    let Some(parent) = id.parent.clone() else {
        return bad("container_id.parent is missing; it names the container of the task");
    };
    let Some(snapshot) = context.snapshot().await else { return Err(Box::new(context.no_snapshot())) };
    let Some(parent) = Parent::find(&snapshot, &parent) else {
        return bad(&format!(
            "container_id.parent: the container {} does not run on this agent",
            parent.value
        ));
    };
    context.check_launch(actions, &parent, &command)?;
    Ok(Launch { id, parent, command, terminal })
}

/// Handles LAUNCH_NESTED_CONTAINER_SESSION. The response is the output of the command.
pub(super) async fn launch_session(
    context: &HandlerContext,
    headers: &HeaderMap,
    call: LaunchNestedContainerSession,
) -> Response {
    let stream_type = match StreamType::of(headers) {
        Ok(stream_type) => stream_type,
        Err(refused) => return *refused,
    };
    let Launch { id, parent, command, terminal } = match check(
        context,
        "launch_nested_container_session",
        [Action::LaunchSessionUnderParent, Action::LaunchSessionAsUser],
        call,
    )
    .await
    {
        Ok(launch) => launch,
        Err(refused) => return *refused,
    };
    match context.sessions.start(id, parent, command, terminal).await {
        Ok(output) => stream_type.response(output),
        Err(error) => failed(&error),
    }
}

/// Handles ATTACH_CONTAINER_OUTPUT.
pub(super) async fn attach_output(
    context: &HandlerContext,
    headers: &HeaderMap,
    id: &ContainerId,
) -> Response {
    let stream_type = match StreamType::of(headers) {
        Ok(stream_type) => stream_type,
        Err(refused) => return *refused,
    };
    if let Err(refused) = context.check_container(Action::AttachOutput, id).await {
        return *refused;
    }
    match context.sessions.attach(id) {
        Ok(output) => stream_type.response(output),
        // Tools know this text.
        Err(_) if is_task(context, id).await => {
            let reason = "I/O switchboard server was disabled for this container";
            *refuse(StatusCode::INTERNAL_SERVER_ERROR, reason)
        }
        Err(error) => failed(&error),
    }
}

/// Handles LAUNCH_NESTED_CONTAINER.
pub(super) async fn launch_nested(context: &HandlerContext, call: LaunchNestedContainer) -> Response {
    let LaunchNestedContainer { container_id, command, container, .. } = call;
    let call = LaunchNestedContainerSession { container_id, command, container };
    let Launch { id, parent, command, terminal } = match check(
        context,
        "launch_nested_container",
        [Action::LaunchNestedUnderParent, Action::LaunchNestedAsUser],
        call,
    )
    .await
    {
        Ok(launch) => launch,
        Err(refused) => return *refused,
    };
    if terminal.is_some() || parent.has_image() {
        let reason =
            "launch_nested_container: terminals and parents with an image are only supported for sessions";
        return *refuse(StatusCode::BAD_REQUEST, reason);
    }
    match context.sessions.launch(id, parent, command).await {
        Ok(true) => StatusCode::OK.into_response(),
        Ok(false) => StatusCode::ACCEPTED.into_response(),
        Err(error) => failed(&error),
    }
}

/// Returns true for the container of a running task or executor.
async fn is_task(context: &HandlerContext, id: &ContainerId) -> bool {
    context
        .snapshot()
        .await
        .is_some_and(|snapshot| Parent::find(&snapshot, id).is_some_and(|found| found.has_id(id)))
}

fn failed(error: &SessionError) -> Response {
    let status = match error {
        SessionError::Unknown(_) => StatusCode::NOT_FOUND,
        SessionError::Exists(_) | SessionError::Start(_) => StatusCode::BAD_REQUEST,
        SessionError::TooMany => StatusCode::SERVICE_UNAVAILABLE,
    };
    *refuse(status, &error.to_string())
}

/// Handles ATTACH_CONTAINER_INPUT: passes the records of the body to a session until the body or the session ends.
pub(super) async fn attach_input(context: &HandlerContext, request: HttpRequest) -> Response {
    let (parts, body) = request.into_parts();
    let mut body = body.into_data_stream();
    let records = parts.headers.get(&MESSAGE_CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let Some(records) = records.and_then(ContentType::parse) else {
        let reason = "Expecting 'Message-Content-Type' of application/json or application/x-protobuf";
        return *refuse(StatusCode::UNSUPPORTED_MEDIA_TYPE, reason);
    };
    if ContentEncoding::of(&parts.headers) != Ok(ContentEncoding::Identity) {
        return *refuse(StatusCode::UNSUPPORTED_MEDIA_TYPE, "a stream of records must not be compressed");
    }
    let mut decoder = recordio::Decoder::new(INPUT_BYTES_MAX);
    let mut session: Option<ContainerId> = None;
    loop {
        let data = tokio::select! {
            data = body.next() => data,
            () = ended(context, session.as_ref()) => return StatusCode::OK.into_response(),
            () = tokio::time::sleep(FIRST_RECORD_WITHIN), if session.is_none() => {
                return *refuse(StatusCode::REQUEST_TIMEOUT, "the first record did not arrive in time");
            }
        };
        let data = match data {
            None => return StatusCode::OK.into_response(),
            Some(Ok(data)) => data,
            // The client has gone away.
            Some(Err(error)) => return *refuse(StatusCode::BAD_REQUEST, &error.to_string()),
        };
        decoder.push(&data);
        loop {
            let record = match decoder.next_record() {
                Ok(Some(record)) => record,
                Ok(None) => break,
                Err(error) => return *refuse(StatusCode::BAD_REQUEST, &error.to_string()),
            };
            match pass(context, &mut session, records, &record).await {
                Ok(true) => {}
                Ok(false) => return StatusCode::OK.into_response(),
                Err(refused) => return *refused,
            }
        }
    }
}

/// Waits for the end of a session. Never completes before the first record has named one.
async fn ended(context: &HandlerContext, session: Option<&ContainerId>) {
    match session {
        // Fails only if the session was removed.
        Some(id) => drop(context.sessions.wait(id).await),
        None => std::future::pending().await,
    }
}

/// Handles one record of the input. Returns false if the session has ended.
async fn pass(
    context: &HandlerContext,
    session: &mut Option<ContainerId>,
    records: ContentType,
    record: &[u8],
) -> Result<bool, ErrorResponse> {
    let bad = |reason: &str| refuse(StatusCode::BAD_REQUEST, reason);
    let call: Call =
        decode(records, record).map_err(|error| bad(&format!("Failed to parse a record: {error}")))?;
    operator::kind(&call).map_err(|reason| bad(&reason))?;
    let Some(input) = call.attach_container_input else {
        return Err(bad("Expecting records of type ATTACH_CONTAINER_INPUT"));
    };
    let Some(id) = session else {
        let id = input
            .container_id
            .filter(|_| input.r#type == Some(attach_container_input::Type::ContainerId as i32));
        let id = id.ok_or_else(|| bad("Expecting the first record to be of type CONTAINER_ID"))?;
        context.check_container(Action::AttachInput, &id).await?;
        if !context.sessions.exists(&id) {
            return Err(Box::new(failed(&SessionError::Unknown(crate::sessions::name(&id)))));
        }
        *session = Some(id);
        return Ok(true);
    };
    match read(input) {
        Some(input) => context.sessions.input(id, input).await.map_err(|error| Box::new(failed(&error))),
        None => Ok(true),
    }
}

/// The input in a record. `None` for heartbeats.
fn read(input: AttachContainerInput) -> Option<Input> {
    let io = input.process_io?;
    if let Some(data) = io.data {
        let data = data.data.unwrap_or_default();
        return Some(if data.is_empty() { Input::End } else { Input::Data(data) });
    }
    io.control?.tty_info?.window_size.map(Input::Resize)
}

/// Waits until a session has ended. Returns the raw wait status of its command.
pub(super) async fn wait(context: &HandlerContext, id: &ContainerId) -> Result<i32, Response> {
    match context.sessions.wait(id).await {
        Ok(status) => Ok(status),
        Err(error) => Err(unknown(context, id, &error).await),
    }
}

/// The response for a container that is not a session: it does not exist, or it belongs to a task.
async fn unknown(context: &HandlerContext, id: &ContainerId, error: &SessionError) -> Response {
    match is_task(context, id).await {
        true => not_implemented("this call for the container of a task; use the scheduler API"),
        false => failed(error),
    }
}

/// Sends a signal to a session, by default SIGKILL.
pub(super) async fn kill(context: &HandlerContext, id: &ContainerId, signal: Option<i32>) -> Response {
    let signal = signal.map_or(Some(Signal::KILL), Signal::from_named_raw);
    let Some(signal) = signal else {
        return *refuse(StatusCode::BAD_REQUEST, "there is no signal with this number");
    };
    match context.sessions.signal(id, signal).await {
        Ok(()) => StatusCode::OK.into_response(),
        Err(error) => unknown(context, id, &error).await,
    }
}

/// Forgets an ended session.
pub(super) async fn remove(context: &HandlerContext, id: &ContainerId) -> Response {
    let is_task = !context.sessions.exists(id) && is_task(context, id).await;
    match !is_task && context.sessions.remove(id) {
        true => StatusCode::OK.into_response(),
        false => *refuse(StatusCode::INTERNAL_SERVER_ERROR, "the container is still running"),
    }
}

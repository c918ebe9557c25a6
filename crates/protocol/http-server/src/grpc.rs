//! gRPC calls on the same port and with the same limits as HTTP requests. Messages are handled as bytes.

use std::{sync::LazyLock, time::Duration};

use axum::body::Body;
use bytes::Bytes;
use futures::FutureExt;
use http::{HeaderMap, HeaderName, Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use mesarch_proto::{
    FILE_DESCRIPTOR_SET,
    grpc::{Server, StreamingFuture, UnaryFuture, routes},
};
use tokio::time::{Instant, sleep_until};
use tonic::{
    Status,
    metadata::{AsciiMetadataKey, MetadataMap},
    service::Routes,
};
use tonic_health::pb::health_server::{Health, HealthServer};
use tower::ServiceExt;

use crate::{BodyError, BodyReader, ByteBudget, RequestContext, RequestStream, server::refusal};

pub use mesarch_proto::grpc::Outgoing;

/// The gRPC services of a server.
pub type Services = Routes;

/// Metadata key for the leader's client address (`host:port`), in responses of masters that do not lead.
pub const LEADER: &str = "mesarch-leader";
/// Metadata key in responses of masters that know no leader. The client may repeat the call after the
/// election.
pub const NO_LEADER: &str = "mesarch-no-leader";

/// Path prefixes of all gRPC services.
const PREFIXES: [&str; 3] = ["/mesarch.", "/grpc.health.", "/grpc.reflection."];
/// Path of the only call with a [`RequestStream`].
const LINK_PATH: &str = "/mesarch.link.AgentLink/Connect";
/// Path prefix of the reflection service, which has a request stream and decodes it itself.
const REFLECTION_PREFIX: &str = "/grpc.reflection.";
/// Size of the gRPC header before each message, in bytes.
pub(crate) const FRAME_BYTES: usize = 5;

/// Ends of the paths of the operator calls of masters and agents. Each of their responses is a copy of a part
/// of the state.
const OPERATOR_CALLS: [&str; 2] = ["Operator/Submit", "Operator/GetUsage"];
/// Maximum memory of such responses that users have not read yet, in bytes. Those of administrators do not
/// count.
const UNREAD_BYTES_MAX: usize = 512 << 20;
/// Responses up to this size in bytes do not count.
const UNCOUNTED_BYTES: usize = 64 << 10;
static UNREAD: LazyLock<ByteBudget> = LazyLock::new(|| ByteBudget::new(UNREAD_BYTES_MAX));

/// Header or trailer with the message of an error, which is percent-encoded.
const MESSAGE: HeaderName = HeaderName::from_static("grpc-message");
/// Number of bytes that a shortened message keeps from each end.
const MESSAGE_END_BYTES: usize = 2 << 10;
/// Encoded size above which a message is shortened, in bytes. The encoding takes up to three bytes for one.
const MESSAGE_BYTES_MAX: usize = 3 * 2 * MESSAGE_END_BYTES;

/// Header with the timeout of a call.
const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// Combines `servers` with the services for health checks and reflection.
pub fn services(servers: &[Server], health: impl Health) -> Services {
    let services = routes(servers).add_service(HealthServer::new(health));

    // The descriptors are compiled in, so this does not fail. Without them only reflection would be missing.
    with_reflection(services.clone(), servers).unwrap_or_else(|error| {
        tracing::error!(%error, "gRPC reflection is not served");
        services
    })
}

/// Adds the versions v1 and v1alpha of reflection, because tools use either of them.
fn with_reflection(
    services: Services,
    servers: &[Server],
) -> Result<Services, tonic_reflection::server::Error> {
    let builder = || {
        let builder = tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .with_service_name(HEALTH);
        servers.iter().fold(builder, |builder, server| builder.with_service_name(server.name()))
    };
    Ok(services.add_service(builder().build_v1()?).add_service(builder().build_v1alpha()?))
}

/// Name of the health service.
pub const HEALTH: &str = "grpc.health.v1.Health";

/// Returns true if `path` belongs to a gRPC service.
pub fn is_call(path: &str) -> bool {
    PREFIXES.iter().any(|prefix| path.starts_with(prefix))
}

/// Answers a gRPC call. A call whose deadline has passed is not started, or aborted. Commands that the call
/// has already proposed stay in the log.
///
/// The handler finds `context` in the extensions of its request.
pub(crate) async fn answer(
    services: &Services,
    mut request: Request<Incoming>,
    context: RequestContext,
) -> Response<Body> {
    let deadline = context.deadline;
    let bodies = context.bodies.clone();
    let is_counted =
        OPERATOR_CALLS.iter().any(|end| request.uri().path().ends_with(*end)) && !context.caller.is_admin;
    request.extensions_mut().insert(context);

    let work = call(services.clone(), &bodies, request).map(with_short_message).map(|response| {
        if is_counted {
            response.map(|body| Body::new(body.map_frame(|frame| count_unread(&UNREAD, frame))))
        } else {
            response
        }
    });

    let Some(deadline) = deadline else { return work.await };
    // Check first: a timer can fire up to one millisecond late, and the call could already have started by
    // then.
    if deadline <= Instant::now() {
        return expired().into_http();
    }

    tokio::select! {
        // Check the deadline first each time the future is polled.
        biased;
        () = sleep_until(deadline) => expired().into_http(),
        answered = work => answered,
    }
}

/// Limits the message of an error, in the headers or in the trailers.
///
/// Many messages quote the request, and escapes can make it ten times as long. Flow control does not apply to
/// headers and trailers, so they stay in memory until the client reads them.
fn with_short_message(mut response: Response<Body>) -> Response<Body> {
    shorten_message(response.headers_mut());
    response.map(|body| {
        Body::new(body.map_frame(|mut frame| {
            if let Some(trailers) = frame.trailers_mut() {
                shorten_message(trailers);
            }
            frame
        }))
    })
}

/// Removes the middle of a long message. Its start usually names the field, and its end the problem.
fn shorten_message(headers: &mut HeaderMap) {
    if headers.get(MESSAGE).is_none_or(|message| message.len() <= MESSAGE_BYTES_MAX) {
        return;
    }
    let Some(status) = Status::from_header_map(headers) else { return };

    let message = status.message();
    let start = &message[..message.floor_char_boundary(MESSAGE_END_BYTES)];
    let end = &message[message.ceil_char_boundary(message.len().saturating_sub(MESSAGE_END_BYTES))..];
    // Fails only for a text that is not valid in a header.
    let _ = Status::new(status.code(), format!("{start} [...] {end}")).add_header(headers);
}

/// Counts a large response until its client has read it. Replaces the response by an error at the limit.
fn count_unread(budget: &ByteBudget, frame: Frame<Bytes>) -> Frame<Bytes> {
    let Some(data) = frame.data_ref().filter(|data| data.len() > UNCOUNTED_BYTES) else { return frame };
    budget.charge(data.clone()).map(Frame::data).unwrap_or_else(|| {
        let reason =
            format!("unread responses exceed the limit of {UNREAD_BYTES_MAX} bytes; try again, or use HTTP");
        let mut trailers = HeaderMap::new();
        // Fails only for a text that is not valid in a header.
        let _ = Status::resource_exhausted(reason).add_header(&mut trailers);
        Frame::trailers(trailers)
    })
}

async fn call(services: Services, bodies: &BodyReader, request: Request<Incoming>) -> Response<Body> {
    // Keep the body's share of the memory limit until the call is answered.
    let (request, _permit) = match request.uri().path() {
        LINK_PATH => (request.map(Body::new), None),
        // Requests for reflection only contain names, so a whole stream fits into a small body.
        path if path.starts_with(REFLECTION_PREFIX) => {
            (request.map(|body| Body::new(Limited::new(body, bodies.limits().small_bytes))), None)
        }
        _ => {
            let (mut parts, body) = request.into_parts();
            let max = bodies.limits().bytes_max + FRAME_BYTES;
            match bodies.read_up_to(&parts.headers, body, max).await {
                Ok(whole) => {
                    parts.extensions.insert(RequestFrame(whole.bytes.clone()));
                    (Request::from_parts(parts, Body::from(whole.bytes.clone())), Some(whole))
                }
                Err(error) => return of_body(error).into_http(),
            }
        }
    };

    match services.oneshot(request).await {
        Ok(response) => response.map(Body::new),
        Err(never) => {
            let _: ! = never;
            refusal(StatusCode::INTERNAL_SERVER_ERROR, "the service failed")
        }
    }
}

fn expired() -> Status {
    Status::deadline_exceeded("the deadline of the call has passed")
}

pub(crate) fn of_body(error: BodyError) -> Status {
    let text = error.to_string();
    match error {
        BodyError::TooLarge { .. } => Status::out_of_range(text),
        BodyError::TooSlow { .. } => Status::deadline_exceeded(text),
        BodyError::Broken => Status::cancelled(text),
        BodyError::Corrupt => Status::invalid_argument(text),
        BodyError::UnknownEncoding => Status::unimplemented(text),
        BodyError::Full { .. } | BodyError::ShareFull { .. } => Status::resource_exhausted(text),
    }
}

/// Parses the header `grpc-timeout`: up to eight digits and a unit.
pub(crate) fn timeout_of(headers: &HeaderMap) -> Result<Option<Duration>, Status> {
    let Some(value) = headers.get(TIMEOUT) else { return Ok(None) };
    let timeout = value.to_str().ok().and_then(timeout);
    timeout.map(Some).ok_or_else(|| {
        Status::invalid_argument(
            "grpc-timeout: must be up to eight digits and one of the units H, M, S, m, u, n",
        )
    })
}

fn timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if !(1..=8).contains(&digits.len()) || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }

    let number: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(number * 3600)),
        "M" => Some(Duration::from_secs(number * 60)),
        "S" => Some(Duration::from_secs(number)),
        "m" => Some(Duration::from_millis(number)),
        "u" => Some(Duration::from_micros(number)),
        "n" => Some(Duration::from_nanos(number)),
        _ => None,
    }
}

/// Copies the headers `names` to the metadata of a response.
pub fn copy(headers: &HeaderMap, names: &[&'static str], metadata: &mut MetadataMap) {
    for name in names {
        let value = headers.get(*name).and_then(|value| value.to_str().ok()?.parse().ok());
        if let Some(value) = value {
            metadata.insert(AsciiMetadataKey::from_static(name), value);
        }
    }
}

/// Returns the context of a call.
///
/// # Errors
/// Fails only for calls that have not passed [`serve`](crate::serve).
pub fn context<T>(request: &tonic::Request<T>) -> Result<RequestContext, Status> {
    let context = request.extensions().get::<RequestContext>().cloned();
    context.ok_or_else(|| Status::internal("the request has no context"))
}

/// The body of a call with one request message.
#[derive(Clone)]
struct RequestFrame(Bytes);

/// Returns the message of a call as the client has encoded it, with the fields that decoding drops.
///
/// # Errors
/// Fails for calls with a request stream, and for calls that have not passed [`serve`](crate::serve).
pub fn encoded_message<T>(request: &tonic::Request<T>) -> Result<Bytes, Status> {
    match request.extensions().get::<RequestFrame>() {
        Some(RequestFrame(frame)) if frame.len() >= FRAME_BYTES => Ok(frame.slice(FRAME_BYTES..)),
        _ => Err(Status::internal("the request has no encoded message")),
    }
}

/// Returns true if `path` is a method of the service with this full name.
pub fn is_method_of(service: &str, path: &str) -> bool {
    path.strip_prefix('/')
        .and_then(|path| path.strip_prefix(service))
        .is_some_and(|rest| rest.starts_with('/'))
}

/// Returns the text of a metadata entry.
pub fn text<'a>(metadata: &'a MetadataMap, name: &str) -> Option<&'a str> {
    metadata.get(name).and_then(|value| value.to_str().ok())
}

/// Returns the message in a RecordIO frame, without copying.
pub fn message_of(frame: &Bytes) -> Bytes {
    let start = frame.iter().position(|byte| *byte == b'\n').map_or(0, |end| end + 1);
    frame.slice(start..)
}

/// Handler of a gRPC method.
#[derive(Debug)]
pub enum Method<S> {
    /// Returns one message.
    Unary(fn(S, tonic::Request<Bytes>) -> UnaryFuture),
    /// Returns a stream of messages.
    Streaming(fn(S, tonic::Request<Bytes>) -> StreamingFuture),
    /// Reads a stream of messages and returns another one.
    Bidirectional(fn(S, tonic::Request<RequestStream>) -> StreamingFuture),
}

/// A gRPC service whose requests and responses are encoded messages. Its handlers can check required fields
/// before they decode a request, as for HTTP, and can send events in the form in which they were queued.
pub trait BytesService: Clone + Send + Sync + 'static {
    /// Full name of the service, including its package.
    const NAME: &'static str;

    /// Returns the method `name`, given without package and service.
    fn method(name: &str) -> Option<Method<Self>>;

    /// Creates the server. `call_bytes_max` is the maximum size of a request message.
    fn into_server(self, call_bytes_max: usize) -> Server {
        let server = Server::new(Self::NAME, move |name, call| {
            let service = self.clone();
            match Self::method(name) {
                Some(Method::Unary(answer)) => {
                    call.unary_bytes(Box::new(move |request| answer(service, request)))
                }
                Some(Method::Streaming(answer)) => {
                    call.server_streaming_bytes(Box::new(move |request| answer(service, request)))
                }
                Some(Method::Bidirectional(answer)) => call.streaming_bytes(|request| {
                    answer(service, request.map(|body| RequestStream::new(Body::new(body))))
                }),
                None => call.unimplemented(),
            }
        });
        server.max_decoding_message_size(call_bytes_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn long_messages_lose_their_middle_in_headers_and_trailers() {
        let fitting = "a".repeat(MESSAGE_BYTES_MAX);
        let long = format!("name: {} is unknown", "€".repeat(20_000));
        let short = format!("name: {} [...] {} is unknown", "€".repeat(680), "€".repeat(679));

        for (message, expected) in [(&fitting, &fitting), (&long, &short)] {
            let mut headers = HeaderMap::new();
            Status::not_found(message).add_header(&mut headers).unwrap();
            let body = Body::from("data").with_trailers(std::future::ready(Some(Ok(headers.clone()))));
            let mut response = Response::new(Body::new(body));
            *response.headers_mut() = headers;

            let (parts, body) = with_short_message(response).into_parts();
            let body = body.collect().await.unwrap();
            for headers in [&parts.headers, body.trailers().unwrap()] {
                let status = Status::from_header_map(headers).unwrap();
                assert_eq!(status.code(), tonic::Code::NotFound);
                assert_eq!(status.message(), expected);
            }
        }
    }

    #[test]
    fn grpc_timeouts_are_digits_and_a_unit() {
        let table = [
            ("1H", Some(Duration::from_secs(3600))),
            ("2M", Some(Duration::from_secs(120))),
            ("3S", Some(Duration::from_secs(3))),
            ("4m", Some(Duration::from_millis(4))),
            ("5u", Some(Duration::from_micros(5))),
            ("99999999n", Some(Duration::from_nanos(99_999_999))),
            ("0n", Some(Duration::ZERO)),
            ("99999999H", Some(Duration::from_secs(99_999_999 * 3600))),
            ("100000000n", None),
            ("", None),
            ("S", None),
            ("1", None),
            ("1s", None),
            ("-1S", None),
            ("+1S", None),
            ("1\u{b5}", None),
        ];
        for (text, expect) in table {
            assert_eq!(timeout(text), expect, "{text:?}");
        }
    }

    #[test]
    fn a_frame_contains_its_message() {
        for (frame, expect) in [("3\nabc", "abc"), ("0\n", ""), ("2\n\na", "\na")] {
            assert_eq!(message_of(&Bytes::from_static(frame.as_bytes())), expect);
        }
    }

    #[test]
    fn large_responses_count_until_they_are_read() {
        let budget = ByteBudget::new(3 * UNCOUNTED_BYTES);
        let respond = |bytes| count_unread(&budget, Frame::data(vec![0; bytes].into()));
        let unread = respond(2 * UNCOUNTED_BYTES);
        let refusal = respond(2 * UNCOUNTED_BYTES).into_trailers().unwrap();
        assert_eq!(Status::from_header_map(&refusal).unwrap().code(), tonic::Code::ResourceExhausted);
        assert!(unread.is_data() && respond(UNCOUNTED_BYTES).is_data());
        drop(unread);
        assert!(respond(2 * UNCOUNTED_BYTES).is_data());
    }
}

//! The gRPC services of the agent: operator API, executor API, health checks and reflection.

use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use mesarch_http_server::grpc::{self, BytesService, Method, Outgoing, Services};
use mesarch_mesos_api::{ApiMessage, ContentType, decode, recordio::RECORD_BYTES_MAX};
use mesarch_proto::{
    api::{agent_operator_server, executor_server},
    mesos::v1::{
        agent,
        executor::{self, call::Type},
    },
};
use mesarch_types::ContainerId;
use tonic::{Code, Request, Response, Status};
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus, health_server::Health,
};

use crate::{
    api::{
        context::HandlerContext,
        error::ApiError,
        executor::{CallError, kind, open, submit},
        operator::{self, Reply},
    },
    model::{loop_progress::LoopProgress, requests::CallRefusal},
};

/// Services of this agent, without health checks and reflection.
const SERVICES: [&str; 2] = [agent_operator_server::SERVICE_NAME, executor_server::SERVICE_NAME];

/// Interval at which a watched health status is looked up.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Creates all gRPC services of this agent.
pub(super) fn services(context: &HandlerContext) -> Services {
    let servers = [
        Operator(context.clone()).into_server(RECORD_BYTES_MAX),
        Executor(context.clone()).into_server(RECORD_BYTES_MAX),
    ];
    grpc::services(&servers, AgentHealth(context.progress.clone()))
}

fn parse_call<M: ApiMessage>(bytes: &Bytes) -> Result<Box<M>, Status> {
    let call = decode(ContentType::Protobuf, bytes);
    call.map(Box::new).map_err(|error| Status::invalid_argument(format!("Failed to parse the call: {error}")))
}

/// The service for operators.
#[derive(Clone)]
struct Operator(HandlerContext);

impl BytesService for Operator {
    const NAME: &'static str = agent_operator_server::SERVICE_NAME;

    fn method(name: &str) -> Option<Method<Self>> {
        match name {
            "Submit" => Some(Method::Unary(|service, request| operate(service.0, request).boxed())),
            "GetUsage" => Some(Method::Unary(|service, request| get_usage(service.0, request).boxed())),
            _ => None,
        }
    }
}

async fn operate(context: HandlerContext, request: Request<Bytes>) -> Result<Response<Bytes>, Status> {
    let context = context.of(grpc::context(&request)?);
    let call: Box<agent::Call> = parse_call(request.get_ref())?;
    let kind = operator::kind(&call).map_err(Status::invalid_argument)?;
    Ok(Response::new(match operator::carry_out(&context, call, kind, ContentType::Protobuf).await? {
        Reply::Message(bytes) => bytes,
        Reply::Done | Reply::AlreadyLaunched => Bytes::new(),
    }))
}

async fn get_usage(context: HandlerContext, request: Request<Bytes>) -> Result<Response<Bytes>, Status> {
    let context = context.of(grpc::context(&request)?);
    Ok(Response::new(operator::usage(&context).await?))
}

impl From<ApiError> for Status {
    fn from(error: ApiError) -> Self {
        let code = match error {
            ApiError::Invalid(_) => Code::InvalidArgument,
            ApiError::Forbidden(_) => Code::PermissionDenied,
            ApiError::NotFound(_) => Code::NotFound,
            ApiError::NotImplemented(_) => Code::Unimplemented,
            ApiError::Unavailable(_) => Code::Unavailable,
            ApiError::Internal(_) => Code::Internal,
        };
        Self::new(code, error.to_string().trim_end())
    }
}

/// The service for executors.
#[derive(Clone)]
struct Executor(HandlerContext);

impl BytesService for Executor {
    const NAME: &'static str = executor_server::SERVICE_NAME;

    fn method(name: &str) -> Option<Method<Self>> {
        match name {
            "Subscribe" => Some(Method::Streaming(|service, request| subscribe(service.0, request).boxed())),
            "Submit" => Some(Method::Unary(|service, request| submit_call(service.0, request).boxed())),
            _ => None,
        }
    }
}

async fn subscribe(
    context: HandlerContext,
    request: Request<Bytes>,
) -> Result<Response<Outgoing<Bytes>>, Status> {
    let sender = authenticate(&context, &request)?;
    let call: Box<executor::Call> = parse_call(request.get_ref())?;
    if kind(&call).map_err(Status::invalid_argument)? != Type::Subscribe {
        return Err(Status::invalid_argument("Subscribe takes calls of type SUBSCRIBE only"));
    }

    let events = open(&context, call, sender, ContentType::Protobuf).await.map_err(refused)?;
    let events = stream::unfold(events, |mut events| async move {
        let frame = events.frames.recv().await?;
        Some((Ok(grpc::message_of(&frame)), events))
    });
    Ok(Response::new(events.boxed()))
}

/// Handles all calls except SUBSCRIBE. The empty response is an encoded `SubmitReply`.
async fn submit_call(context: HandlerContext, request: Request<Bytes>) -> Result<Response<Bytes>, Status> {
    let sender = authenticate(&context, &request)?;
    let call: Box<executor::Call> = parse_call(request.get_ref())?;
    let kind = kind(&call).map_err(Status::invalid_argument)?;
    if kind == Type::Subscribe {
        return Err(Status::invalid_argument("Submit takes calls of every type but SUBSCRIBE"));
    }

    submit(&context, call, sender, kind).await.map_err(refused)?;
    Ok(Response::new(Bytes::new()))
}

fn authenticate(context: &HandlerContext, request: &Request<Bytes>) -> Result<Option<ContainerId>, Status> {
    let authorization = request.metadata().get("authorization").map(|value| value.as_bytes());
    context.tokens.authenticate(authorization).map_err(|error| Status::unauthenticated(error.to_string()))
}

fn refused(error: CallError) -> Status {
    let text = error.to_string();
    match error {
        CallError::Refused(CallRefusal::UnknownFramework | CallRefusal::UnknownExecutor) => {
            Status::not_found(text)
        }
        CallError::Refused(CallRefusal::NotSubscribed | CallRefusal::OtherExecutor) => {
            Status::permission_denied(text)
        }
        CallError::TooLarge { .. } => Status::out_of_range(text),
        CallError::Unknown => Status::unimplemented(text),
        CallError::Ending => Status::unavailable(text),
    }
}

/// Health service. An agent reports all services as serving, unless its main loop is stuck.
#[derive(Debug)]
struct AgentHealth(LoopProgress);

impl AgentHealth {
    fn status(&self, service: &str) -> ServingStatus {
        if !service.is_empty() && !SERVICES.contains(&service) {
            return ServingStatus::ServiceUnknown;
        }
        if self.0.is_stuck() { ServingStatus::NotServing } else { ServingStatus::Serving }
    }
}

#[tonic::async_trait]
impl Health for AgentHealth {
    type WatchStream = Outgoing<HealthCheckResponse>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let service = &request.get_ref().service;
        match self.status(service) {
            ServingStatus::ServiceUnknown => Err(Status::not_found(format!("no such service: {service}"))),
            status => Ok(Response::new(HealthCheckResponse { status: status as i32 })),
        }
    }

    /// Sends the status, and again whenever it has changed.
    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let service = request.into_inner().service;
        let health = Self(self.0.clone());
        let changes = stream::unfold(None, move |last| {
            let service = service.clone();
            let health = Self(health.0.clone());
            async move {
                let mut status = health.status(&service);
                while Some(status) == last {
                    tokio::time::sleep(WATCH_INTERVAL).await;
                    status = health.status(&service);
                }
                Some((Ok(HealthCheckResponse { status: status as i32 }), Some(status)))
            }
        });
        Ok(Response::new(changes.boxed()))
    }
}

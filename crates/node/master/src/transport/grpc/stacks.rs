//! The gRPC service that changes stacks and their volumes.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use mesarch_http_server::grpc::{BytesService, Method};
use mesarch_proto::stack::stacks_server::SERVICE_NAME;
use prost::Message;
use tonic::{Request, Response, Status};

use super::{cluster::respond, context};
use crate::{
    context::ServerContext,
    operator::{Operator, validation::invalid},
    transport::{
        stack_calls,
        unknown_fields::{self, REMOVE_VOLUME_REQUEST},
    },
};

#[derive(Clone, Debug)]
pub(super) struct Calls {
    pub(super) server: Arc<ServerContext>,
}

impl BytesService for Calls {
    const NAME: &'static str = SERVICE_NAME;

    fn method(name: &str) -> Option<Method<Self>> {
        match name {
            "Change" => Some(Method::Unary(|calls, request| change(calls, request).boxed())),
            "Plan" => Some(Method::Unary(|calls, request| plan(calls, request).boxed())),
            "ListVolumes" => Some(Method::Unary(|calls, request| list_volumes(calls, request).boxed())),
            "RemoveVolume" => Some(Method::Unary(|calls, request| remove_volume(calls, request).boxed())),
            _ => None,
        }
    }
}

async fn change(Calls { server }: Calls, request: Request<Bytes>) -> Result<Response<Bytes>, Status> {
    let context = context(&request)?;
    let reply = stack_calls::change(&server, &context, request.into_inner()).await;
    respond(reply.map(|reply| reply.encode_to_vec().into()))
}

async fn plan(Calls { server }: Calls, request: Request<Bytes>) -> Result<Response<Bytes>, Status> {
    let context = context(&request)?;
    let plan = stack_calls::plan(&server, &context, request.into_inner()).await;
    respond(plan.map(|plan| plan.encode_to_vec().into()))
}

async fn list_volumes(Calls { server }: Calls, request: Request<Bytes>) -> Result<Response<Bytes>, Status> {
    let context = context(&request)?;
    let bytes = request.into_inner();
    let copies = async {
        let _permit = server.stack_requests.acquire(context.caller.name()).await?;
        let request = Message::decode(bytes).map_err(invalid)?;
        Operator::at_leader(&server, &context).await?.list_volumes(request).await
    };
    respond(copies.await.map(|copies| copies.encode_to_vec().into()))
}

async fn remove_volume(Calls { server }: Calls, request: Request<Bytes>) -> Result<Response<Bytes>, Status> {
    let context = context(&request)?;
    let bytes = request.into_inner();
    let reply = async {
        let _permit = server.stack_requests.acquire(context.caller.name()).await?;
        let operator = Operator::at_leader(&server, &context).await?;
        unknown_fields::check(REMOVE_VOLUME_REQUEST, bytes.clone()).await?;
        let request = Message::decode(bytes).map_err(invalid)?;
        operator.remove_volume(request).await
    };
    respond(reply.await.map(|reply| reply.encode_to_vec().into()))
}

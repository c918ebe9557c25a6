//! Sends the calls of the generated clients. `path` has the form `/package.Service/Method`.

use bytes::Bytes;
use futures::{Stream, future::BoxFuture};
use http::uri::PathAndQuery;
use prost::Message;
use tonic::{
    Request, Response, Status, Streaming,
    body::Body,
    client::{Grpc, GrpcService},
};
use tower::BoxError;

use super::{BytesCodec, decode, encode, message_codec::PreallocatingCodec};

/// A connection for gRPC clients: a channel of tonic, with or without an interceptor.
pub trait Transport:
    GrpcService<Body, Error: Into<BoxError>, Future: Send, ResponseBody: ResponseBody> + Send
{
}

impl<T> Transport for T where
    T: GrpcService<Body, Error: Into<BoxError>, Future: Send, ResponseBody: ResponseBody> + Send
{
}

/// The body of a response on a [`Transport`].
pub trait ResponseBody: http_body::Body<Data = Bytes, Error: Into<BoxError> + Send> + Send + 'static {}

impl<B: http_body::Body<Data = Bytes, Error: Into<BoxError> + Send> + Send + 'static> ResponseBody for B {}

pub(crate) async fn unary<In: Message, Out: Message + Default>(
    grpc: &mut Grpc<impl Transport>,
    path: &'static str,
    request: Request<In>,
) -> Result<Response<Out>, Status> {
    let (metadata, bytes, extensions) = unary_bytes(grpc, path, request.map(encode)).await?.into_parts();
    Ok(Response::from_parts(metadata, decode(bytes)?, extensions))
}

fn unary_bytes<'a>(
    grpc: &'a mut Grpc<impl Transport>,
    path: &'static str,
    request: Request<Bytes>,
) -> BoxFuture<'a, Result<Response<Bytes>, Status>> {
    Box::pin(async move {
        ready(grpc).await?;
        grpc.unary(request, PathAndQuery::from_static(path), BytesCodec).await
    })
}

pub(crate) async fn server_streaming<In: Message + 'static, Out: Message + Default + 'static>(
    grpc: &mut Grpc<impl Transport>,
    path: &'static str,
    request: Request<In>,
) -> Result<Response<Streaming<Out>>, Status> {
    ready(grpc).await?;
    grpc.server_streaming(request, PathAndQuery::from_static(path), PreallocatingCodec::default()).await
}

pub(crate) async fn client_streaming<In: Message + 'static, Out: Message + Default + 'static>(
    grpc: &mut Grpc<impl Transport>,
    path: &'static str,
    request: Request<impl Stream<Item = In> + Send + 'static>,
) -> Result<Response<Out>, Status> {
    ready(grpc).await?;
    grpc.client_streaming(request, PathAndQuery::from_static(path), PreallocatingCodec::default()).await
}

pub(crate) async fn streaming<In: Message + 'static, Out: Message + Default + 'static>(
    grpc: &mut Grpc<impl Transport>,
    path: &'static str,
    request: Request<impl Stream<Item = In> + Send + 'static>,
) -> Result<Response<Streaming<Out>>, Status> {
    ready(grpc).await?;
    grpc.streaming(request, PathAndQuery::from_static(path), PreallocatingCodec::default()).await
}

async fn ready(grpc: &mut Grpc<impl Transport>) -> Result<(), Status> {
    let readiness = grpc.ready().await;
    readiness.map_err(|error| Status::unknown(format!("the connection is not ready: {}", error.into())))
}

//! Checks the header of a request on the Raft port before its body is read, and adds the header of the reply.

use std::convert::Infallible;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use mesarch_proto::raft::raft_server::{RaftServer, SERVICE_NAME};
use openraft::async_runtime::WatchReceiver;
use tonic::body::Body;
use tonic::codegen::Service as TowerService;
use tonic::codegen::http::{Request, Response};
use tonic::metadata::MetadataMap;
use tonic::server::NamedService;

use super::MESSAGE_BYTES_MAX;
use super::peer_verifier::PeerVerifier;
use super::server::Service;
use crate::state_machine::Raft;

/// Path of the only call without a header. Its callers belong to no cluster yet.
const CLUSTER_PATH: &str = "/mesarch.raft.Raft/Cluster";
/// Maximum size of the request of this call, in bytes.
const CLUSTER_REQUEST_BYTES_MAX: usize = 1024;

/// Node id of an admitted sender. Handlers find it in the extensions of their request.
#[derive(Clone, Copy)]
pub(super) struct Sender(pub(super) u64);

/// Middleware around the Raft service.
#[derive(Clone)]
pub(super) struct Admission {
    server: RaftServer<Service>,
    verifier: PeerVerifier,
    raft: Raft,
}

impl Admission {
    pub(super) fn new(service: Service) -> Self {
        let (verifier, raft) = (service.verifier.clone(), service.raft.clone());
        let server = RaftServer::new(service)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        Self { server, verifier, raft }
    }

    async fn answer(mut self, mut request: Request<Body>) -> Result<Response<Body>, Infallible> {
        if request.uri().path() == CLUSTER_PATH {
            return self.server.max_decoding_message_size(CLUSTER_REQUEST_BYTES_MAX).call(request).await;
        }
        let members = self.raft.metrics().borrow_watched().membership_config.clone();
        let members = members.nodes().map(|(node, _)| *node).collect();
        let from =
            match self.verifier.admit(&MetadataMap::from_headers(request.headers().clone()), members).await {
                Ok(from) => from,
                Err(status) => return Ok(status.into_http()),
            };
        request.extensions_mut().insert(Sender(from));
        let mut response = self.server.call(request).await?;
        response.headers_mut().extend(self.verifier.reply_header(from).into_headers());
        Ok(response)
    }
}

impl NamedService for Admission {
    const NAME: &'static str = SERVICE_NAME;
}

impl TowerService<Request<Body>> for Admission {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Box::pin(self.clone().answer(request))
    }
}

//! The gRPC service that tells agents which of their images no stack needs.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::FutureExt;
use mesarch_http_server::grpc::{BytesService, Method};
use mesarch_proto::link::{FindObsoleteReply, FindObsoleteRequest, images_server::SERVICE_NAME};
use mesarch_services_core::PresentImages;
use prost::Message;
use tokio::{sync::Mutex, task::spawn_blocking, time::Instant};
use tonic::{Request, Response, Status};

use super::{context, routes::calling_agent};
use crate::{context::ServerContext, leader::leadership::Leadership};

/// Maximum size of a request, in bytes: more than 10,000 names.
pub(super) const REQUEST_BYTES_MAX: usize = 2 << 20;
/// Time for which all agents share the result of one pass over the stacks.
const CACHE_TIME: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
pub(super) struct Service {
    server: Arc<ServerContext>,
    cache: Arc<Mutex<Option<CachedImages>>>,
}

#[derive(Debug)]
struct CachedImages {
    images: Arc<PresentImages>,
    at: Instant,
}

impl BytesService for Service {
    const NAME: &'static str = SERVICE_NAME;

    fn method(name: &str) -> Option<Method<Self>> {
        match name {
            "FindObsolete" => {
                Some(Method::Unary(|service: Self, request| service.find_obsolete(request).boxed()))
            }
            _ => None,
        }
    }
}

impl Service {
    pub(super) fn new(server: Arc<ServerContext>) -> Self {
        Self { server, cache: Arc::default() }
    }

    async fn find_obsolete(self, request: Request<Bytes>) -> Result<Response<Bytes>, Status> {
        let key = context(&request)?.client.peer.fingerprint();

        // Check the key first, so that the request of an unknown client is never decoded.
        calling_agent(&self.server, key, &[0; 16])?;
        let FindObsoleteRequest { nonce, mut names } = FindObsoleteRequest::decode(request.into_inner())
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        // The masters of another cluster would call all images obsolete.
        if calling_agent(&self.server, key, &nonce)?.is_none() {
            return Err(Status::unavailable("the agent is not registered"));
        }
        if !matches!(*self.server.leadership.borrow(), Leadership::Leading(_)) {
            return Err(Status::failed_precondition("this master does not lead"));
        }

        let present = self.present_images().await?;
        names.retain(|name| !present.contains(name));
        Ok(Response::new(FindObsoleteReply { names }.encode_to_vec().into()))
    }

    async fn present_images(&self) -> Result<Arc<PresentImages>, Status> {
        let mut cache = self.cache.lock().await;
        if let Some(cached) = cache.as_ref().filter(|cached| cached.at.elapsed() < CACHE_TIME) {
            return Ok(cached.images.clone());
        }

        let published = self.server.newest();
        let images = spawn_blocking(move || Arc::new(PresentImages::of(&published.state))).await;
        let images = images.map_err(|error| Status::internal(error.to_string()))?;
        *cache = Some(CachedImages { images: images.clone(), at: Instant::now() });
        Ok(images)
    }
}

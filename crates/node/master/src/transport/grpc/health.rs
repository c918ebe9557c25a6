//! The gRPC health service, for probes and load balancers.
//!
//! Every running master is SERVING if the request names no service. For `mesarch.v1.api.Scheduler` and
//! `mesarch.v1.api.Operator`, only the leader is SERVING, because other masters reject nearly all of
//! their calls. For all other services, every master is SERVING.

use std::sync::Arc;

use futures::{StreamExt, stream};
use mesarch_http_server::grpc::Outgoing;
use mesarch_proto::api::{operator_server, scheduler_server};
use tokio::sync::watch;
use tonic::{Request, Response, Status};
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus, health_server::Health,
};

use crate::leader::leadership::Leadership;

/// Services that only the leader fully supports.
const LEADER_SERVICES: [&str; 2] = [scheduler_server::SERVICE_NAME, operator_server::SERVICE_NAME];

/// The gRPC health service.
#[derive(Clone, Debug)]
pub(super) struct Service {
    /// Full names of the master's other services.
    pub(super) services: Arc<[&'static str]>,
    pub(super) leadership: watch::Receiver<Leadership>,
}

#[tonic::async_trait]
impl Health for Service {
    type WatchStream = Outgoing<HealthCheckResponse>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let service = &request.get_ref().service;
        match self.status(service) {
            ServingStatus::ServiceUnknown => Err(Status::not_found(format!("no such service: {service}"))),
            status => Ok(Response::new(response(status))),
        }
    }

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let statuses =
            StatusStream { health: self.clone(), service: request.into_inner().service, last: None };
        let changes = stream::unfold(statuses, StatusStream::next);
        Ok(Response::new(changes.boxed()))
    }
}

impl Service {
    fn status(&self, service: &str) -> ServingStatus {
        let is_leader = matches!(*self.leadership.borrow(), Leadership::Leading(_));
        if LEADER_SERVICES.contains(&service) && !is_leader {
            ServingStatus::NotServing
        } else if service.is_empty() || self.services.contains(&service) {
            ServingStatus::Serving
        } else {
            ServingStatus::ServiceUnknown
        }
    }
}

/// The changes of one service's status.
struct StatusStream {
    health: Service,
    service: String,
    last: Option<ServingStatus>,
}

impl StatusStream {
    /// Returns the next status that differs from the last one, or `None` when the master stops.
    async fn next(mut self) -> Option<(Result<HealthCheckResponse, Status>, Self)> {
        loop {
            let current = self.health.status(&self.service);
            if self.last != Some(current) {
                self.last = Some(current);
                return Some((Ok(response(current)), self));
            }
            self.health.leadership.changed().await.ok()?;
        }
    }
}

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status as i32 }
}

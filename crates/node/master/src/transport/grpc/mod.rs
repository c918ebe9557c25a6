//! gRPC services of the client port. [`routes()`] lists them.

mod admin;
mod cluster;
mod health;
mod images;
mod link;
mod operator;
mod routes;
mod scheduler;
mod security;
mod stacks;

use std::sync::Arc;

use mesarch_http_server::grpc::{self, LEADER, NO_LEADER, Service, Services, context};
use mesarch_mesos_api::recordio::RECORD_BYTES_MAX;
use mesarch_proto::{
    FILE_DESCRIPTOR_SET,
    admin::admin_server::{self, AdminServer},
    api::{operator_server, scheduler_server},
    cluster::cluster_server::{self, ClusterServer},
    forwarder::routes_server,
    link::{agent_link_server, images_server},
    security::{
        machines_server::{self, MachinesServer},
        security_server::{self, SecurityServer},
        sign_in_server::{self, SignInServer},
    },
    stack::stacks_server,
};
use tonic::{Status, metadata::MetadataValue};
use tonic_health::pb::health_server::HealthServer;

use crate::{context::ServerContext, operator::ApiError, scheduler::CallError, transport::protocol::codes};

pub(crate) use mesarch_http_server::grpc::Outgoing;

/// Maximum size of a call, in bytes.
const CALL_BYTES_MAX: usize = RECORD_BYTES_MAX;

/// Metadata with the stable code of an error.
const ERROR_CODE: &str = "mesarch-error-code";

/// Names of the services, without health and reflection.
const SERVICES: [&str; 11] = [
    routes_server::SERVICE_NAME,
    images_server::SERVICE_NAME,
    stacks_server::SERVICE_NAME,
    cluster_server::SERVICE_NAME,
    scheduler_server::SERVICE_NAME,
    operator_server::SERVICE_NAME,
    admin_server::SERVICE_NAME,
    agent_link_server::SERVICE_NAME,
    security_server::SERVICE_NAME,
    machines_server::SERVICE_NAME,
    sign_in_server::SERVICE_NAME,
];

/// Creates all services of this master.
pub(crate) fn routes(server: &Arc<ServerContext>) -> Services {
    let services = Services::new(Service::new(link::Service::new(server.clone()), CALL_BYTES_MAX))
        .add_service(Service::new(scheduler::Calls { server: server.clone() }, CALL_BYTES_MAX))
        .add_service(Service::new(operator::Calls { server: server.clone() }, CALL_BYTES_MAX))
        .add_service(AdminServer::new(admin::Service { server: server.clone() }))
        .add_service(ClusterServer::new(cluster::Service { server: server.clone() }))
        .add_service(Service::new(
            stacks::Calls { server: server.clone() },
            super::stack_calls::REQUEST_BYTES_MAX,
        ))
        .add_service(Service::new(routes::Service { server: server.clone() }, routes::REQUEST_BYTES_MAX))
        .add_service(Service::new(images::Service::new(server.clone()), images::REQUEST_BYTES_MAX))
        .add_service(SecurityServer::new(security::Service { server: server.clone() }))
        .add_service(MachinesServer::new(security::Service { server: server.clone() }))
        .add_service(SignInServer::new(security::Service { server: server.clone() }))
        .add_service(HealthServer::new(health::Service { leadership: server.leadership.clone() }));

    // The descriptors are compiled in, so this does not fail. Without them only reflection would be missing.
    grpc::reflected(services.clone(), &SERVICES, FILE_DESCRIPTOR_SET).unwrap_or_else(|error| {
        tracing::error!(%error, "gRPC reflection is not served");
        services
    })
}

/// Returns the gRPC status of a failed request. If another master leads, the status contains its address.
async fn failure(server: &ServerContext, error: &ApiError) -> Status {
    // This master lost its leadership meanwhile, and the call had no effect.
    if matches!(error, ApiError::Call(CallError::LeadershipLost))
        && let Err(elsewhere) = crate::operator::leader(server).await
    {
        return status(&elsewhere);
    }
    status(error)
}

fn status(error: &ApiError) -> Status {
    let (_, grpc_code) = codes(error.code());
    let mut status = Status::new(grpc_code, error.to_string());
    status.metadata_mut().insert(ERROR_CODE, MetadataValue::from_static(error.code().into()));
    if let ApiError::NotLeader(leader) = error
        && let Ok(leader) = leader.parse()
    {
        status.metadata_mut().insert(LEADER, leader);
    }
    if matches!(error, ApiError::NoLeader | ApiError::Call(CallError::LeadershipLost)) {
        status.metadata_mut().insert(NO_LEADER, MetadataValue::from_static("true"));
    }
    status
}

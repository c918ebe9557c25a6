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

use mesarch_http_server::grpc::{self, BytesService, LEADER, NO_LEADER, Services, context};
use mesarch_mesos_api::recordio::RECORD_BYTES_MAX;
use mesarch_proto::{
    admin::admin_server,
    cluster::cluster_server,
    grpc::Server,
    security::{machines_server, security_server, sign_in_server},
};
use tonic::{Status, metadata::MetadataValue};

use crate::{context::ServerContext, operator::ApiError, scheduler::CallError, transport::protocol::codes};

pub(crate) use mesarch_http_server::grpc::Outgoing;

/// Maximum size of a call, in bytes.
const CALL_BYTES_MAX: usize = RECORD_BYTES_MAX;

/// Metadata with the stable code of an error.
const ERROR_CODE: &str = "mesarch-error-code";
/// Metadata of an error that may rest on an old state.
const UNCONFIRMED: &str = "mesarch-unconfirmed";

/// Creates all services of this master.
pub(crate) fn routes(server: &Arc<ServerContext>) -> Services {
    let servers = [
        routes::Service { server: server.clone() }.into_server(routes::REQUEST_BYTES_MAX),
        images::Service::new(server.clone()).into_server(images::REQUEST_BYTES_MAX),
        stacks::Calls { server: server.clone() }.into_server(super::stack_calls::REQUEST_BYTES_MAX),
        cluster_server::server(cluster::Service { server: server.clone() }),
        scheduler::Calls { server: server.clone() }.into_server(CALL_BYTES_MAX),
        operator::Calls { server: server.clone() }.into_server(CALL_BYTES_MAX),
        admin_server::server(admin::Service { server: server.clone() }),
        link::Service::new(server.clone()).into_server(CALL_BYTES_MAX),
        security_server::server(security::Service { server: server.clone() }),
        machines_server::server(security::Service { server: server.clone() }),
        sign_in_server::server(security::Service { server: server.clone() }),
    ];

    let services = servers.iter().map(Server::name).collect();
    grpc::services(&servers, health::Service { services, leadership: server.leadership.clone() })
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
    if matches!(error, ApiError::UnconfirmedNotFound(_)) {
        status.metadata_mut().insert(UNCONFIRMED, MetadataValue::from_static("true"));
    }
    status
}

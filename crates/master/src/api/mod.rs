//! Operations of operators, independent of the protocol.
//!
//! There is one file per kind of object, and one function per operation. Nothing here knows HTTP, gRPC or status codes.
//! All changes go through [`Operator::commit`], which checks what the command requires; see `requirements.rs` beside this
//! directory. Reads are in `reads.rs`.

mod agents;
mod allocation;
mod error;
mod frameworks;
mod maintenance;
mod members;
pub(crate) mod reads;
mod resources;
mod roles;
mod snapshots;
mod state_subscription;
pub(crate) mod validation;

use std::sync::Arc;

use mesarch_http_server::RequestContext;
use mesarch_state::{Command, Outcome};

pub(crate) use error::{ApiError, ErrorKind, Invalid};
pub(crate) use members::{MemberChange, transfer_leader};
pub(crate) use snapshots::backup;
pub(crate) use state_subscription::{StateSubscription, subscribe};

use crate::{
    calls::{self, CallError},
    context::ServerContext,
    leader::{Encoded, LeaderHandle},
    leadership::Leadership,
};

/// A request of an operator that this master handles as the leader.
pub(crate) struct Operator<'a> {
    pub(crate) server: &'a ServerContext,
    pub(crate) context: &'a RequestContext,
    pub(crate) leader: Arc<LeaderHandle>,
}

impl<'a> Operator<'a> {
    /// Fails if this master does not lead. Waits for a short time if there is no leader.
    pub(crate) async fn at_leader(
        server: &'a ServerContext,
        context: &'a RequestContext,
    ) -> Result<Self, ApiError> {
        Ok(Self { server, context, leader: leader(server).await? })
    }

    /// Commits a command. Returns the number of offers that were rescinded for it.
    async fn commit(&self, command: Command) -> Result<u32, ApiError> {
        let placed = self.leader.place_for(self.context.caller, Encoded::from(&command)).await;
        let placed = placed.map_err(CallError::from)?;
        match calls::decided(placed.resolved()).await?.outcome {
            Outcome::Changed { rescinded } => Ok(rescinded),
            Outcome::Denied(denial) => Err(ApiError::Denied(denial)),
            Outcome::Refused(rejection) => Err(ApiError::Rejected(rejection)),
            _ => Ok(0),
        }
    }
}

/// Returns the leader's handle if this master leads.
pub(crate) async fn leader(server: &ServerContext) -> Result<Arc<LeaderHandle>, ApiError> {
    match server.leadership().await {
        Leadership::Leading(leader) => Ok(leader),
        Leadership::Following { leader, .. } => Err(ApiError::Elsewhere(leader)),
        Leadership::Electing { .. } => Err(ApiError::NoLeader),
    }
}

//! Operations of operators, independent of the protocol.
//!
//! There is one file per kind of object, and one function per operation. Nothing here knows HTTP, gRPC or
//! status codes. All changes go through [`Operator::commit`], which authorizes them and records them in the
//! audit trail. Reads are in `cluster.rs`, and in `reads.rs` for the endpoints of Mesos.

mod agents;
mod allocation;
mod audit;
mod authority;
pub(crate) mod cluster;
pub(crate) mod discovery;
mod error;
mod frameworks;
pub(crate) mod health;
mod machines;
mod maintenance;
mod members;
pub(crate) mod reads;
pub(crate) mod relay;
mod resources;
mod roles;
mod sign_in;
mod snapshots;
mod stacks;
mod state_subscription;
mod teams;
mod users;
pub(crate) mod validation;

use std::sync::Arc;

use mesarch_http_server::RequestContext;
use mesarch_state::{Command, Outcome, Viewer, command::AuditSubject, outcome::OperatorError};
use mesarch_types::ConversionError;

pub(crate) use authority::agent_key_id;
pub(crate) use error::{ApiError, Invalid};
pub(crate) use machines::{JoinRequest, dial_leader};
pub(crate) use members::{MemberChange, transfer_leader};
pub(crate) use mesarch_proto::cluster::ErrorCode;
pub(crate) use sign_in::{exchange, providers};
pub(crate) use snapshots::backup;
pub(crate) use state_subscription::{StateSubscription, subscribe};
pub(crate) use users::NewUser;

use crate::{
    context::ServerContext,
    leader::{Encoded, LeaderHandle, leadership::Leadership},
    replica::state_machine::CommandResult,
    scheduler::{self, CallError},
    security::authorization::check_command,
};

/// A request of an operator that this master handles as the leader.
pub(crate) struct Operator<'a> {
    pub(crate) server: &'a ServerContext,
    pub(crate) context: &'a RequestContext,
    pub(crate) leader: Arc<LeaderHandle>,
    /// True if the request may be a repetition of an earlier one with the same id.
    pub(crate) once: bool,
}

impl<'a> Operator<'a> {
    /// Fails unless a quorum confirms that this master leads. Waits for a short time if there is no leader.
    ///
    /// Many answers need no commit, such as "not found" or a plan. A replaced leader would give them from an
    /// outdated state.
    pub(crate) async fn at_leader(
        server: &'a ServerContext,
        context: &'a RequestContext,
    ) -> Result<Self, ApiError> {
        let leader = leader(server).await?;
        reads::ReadSource::Leader(leader.clone()).confirm(server).await?;
        Ok(Self { server, context, leader, once: false })
    }

    /// If `once` is true, a change has no effect if an earlier request with the same id has made it.
    pub(crate) fn once(self, once: bool) -> Self {
        Self { once, ..self }
    }

    /// Commits a command if the caller may do so. Returns the number of offers that were rescinded for it.
    async fn commit(&self, command: Command) -> Result<u32, ApiError> {
        let allowed = check_command(&self.context.caller, &self.server.newest().state, &command);
        self.report_refusal(allowed).await?;

        let subject = if self.once { AuditSubject::Once } else { AuditSubject::Command };
        self.record(subject(Box::new(command))).await
    }

    /// Proposes a command, and waits for its outcome.
    async fn decide(&self, command: &Command) -> Result<CommandResult, CallError> {
        let proposed = self.leader.propose(Encoded::from(command)).await?;
        scheduler::decided(proposed.resolved()).await
    }

    /// Commits a command without checking the caller. Returns the number of rescinded offers.
    async fn propose(&self, command: &Command) -> Result<u32, ApiError> {
        match self.decide(command).await?.outcome {
            Outcome::Changed { rescinded } => Ok(rescinded),
            Outcome::Denied(mut denial) => {
                if let OperatorError::Conversion(ConversionError::NotThere { available, .. }) = &mut denial {
                    // The error must not reveal reservations that the caller may not see.
                    let viewer = Viewer(&self.context.caller.permissions);
                    *available = available.filter(|resource| {
                        resource.reserved_role().is_none_or(|role| viewer.sees_role(role))
                    });
                }
                Err(ApiError::FailedPrecondition(denial))
            }
            Outcome::Refused(rejection) => Err(ApiError::Rejected(rejection)),
            _ => Ok(0),
        }
    }
}

/// Returns the leader's handle if this master leads.
pub(crate) async fn leader(server: &ServerContext) -> Result<Arc<LeaderHandle>, ApiError> {
    match server.leadership().await {
        Leadership::Leading(leader) => Ok(leader),
        Leadership::Following { leader, .. } => Err(ApiError::NotLeader(leader)),
        Leadership::Electing { .. } => Err(ApiError::NoLeader),
    }
}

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
pub(crate) use snapshots::{BACKUP_ACTION, backup};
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
    /// Fails if this master does not lead. Waits for a short time if there is no leader.
    pub(crate) async fn at_leader(
        server: &'a ServerContext,
        context: &'a RequestContext,
    ) -> Result<Self, ApiError> {
        Ok(Self { server, context, leader: leader(server).await?, once: false })
    }

    /// Same as [`at_leader`](Self::at_leader), for a request that may be answered without a commit. A quorum
    /// confirms the leader first, because a replaced one would answer from an outdated state.
    pub(crate) async fn at_confirmed_leader(
        server: &'a ServerContext,
        context: &'a RequestContext,
    ) -> Result<Self, ApiError> {
        let operator = Self::at_leader(server, context).await?;
        operator.confirm().await?;
        Ok(operator)
    }

    /// Fails unless a quorum confirms that this master still leads.
    pub(crate) async fn confirm(&self) -> Result<(), ApiError> {
        reads::ReadSource::Leader(self.leader.clone()).confirm(self.server).await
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

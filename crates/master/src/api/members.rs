//! Changes the members of the cluster.

use std::time::Duration;

use mesarch_consensus::{MembershipError, MembershipRefusal, NodeInfo};
use mesarch_http_server::RequestContext;
use mesarch_types::NodeId;

use super::{ApiError, Operator, leader};
use crate::{context::ServerContext, leadership::settled, security::authorization::require_admin};

/// Time after which an unhealthy master cannot get the leadership, in milliseconds. A new leader does not know the health
/// of the others at first.
const UNHEALTHY_MS_MIN: u64 = 3000;

/// Maximum time to wait for a new leader, so that the client can be redirected to it.
const NEXT_LEADER_WAIT: Duration = Duration::from_secs(5);
/// Maximum number of attempts for a change while this master repeatedly loses and regains the leadership.
const TRIES_MAX: usize = 10;
/// Delay between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// A change of the members. Repeating a completed change has no effect.
pub(crate) enum MemberChange {
    Add(NodeId, NodeInfo),
    Promote(NodeId),
    Remove(NodeId),
}

impl MemberChange {
    /// Executes the change for an administrator.
    pub(crate) async fn apply(
        self,
        server: &ServerContext,
        context: &RequestContext,
    ) -> Result<(), ApiError> {
        require_admin(&context.caller)?;
        let (action, node) = match &self {
            Self::Add(node, _) => ("add_member", node),
            Self::Promote(node) => ("promote_member", node),
            Self::Remove(node) => ("remove_member", node),
        };
        let before = member_role(server, *node);
        let operator = Operator::at_leader(server, context).await?;
        if matches!(self, Self::Remove(_)) && node.0 == server.options.node_id {
            // The next leader completes the removal, and records it when the client repeats the request there.
            return self.apply_with_retries(server).await;
        }
        self.apply_with_retries(server).await?;
        let after = member_role(server, *node);
        if before != after {
            operator.note(action, format!("master {node}"), (before, after)).await;
        }
        Ok(())
    }

    /// Executes the change, with retries.
    ///
    /// The change itself can interrupt the leadership for a moment, because a slow voter may now be needed for the
    /// majority. After that, this method retries if this master leads again. Otherwise it redirects the client to the
    /// new leader.
    async fn apply_with_retries(&self, server: &ServerContext) -> Result<(), ApiError> {
        let members = server.consensus.membership();
        for _ in 0..TRIES_MAX {
            leader(server).await?;
            match self.try_once(server).await {
                // The node was a member at the start of this request, so an earlier attempt has removed it before the
                // leadership was interrupted.
                Err(MembershipError::Rule(MembershipRefusal::NotAMember(node)))
                    if matches!(self, Self::Remove(_)) && members.contains(node) =>
                {
                    return Ok(());
                }
                Err(MembershipError::NotLeader { .. }) => {
                    // `server.leadership` is slightly behind Raft, so wait before reading it.
                    tokio::time::sleep(RETRY_PAUSE).await;
                    settled(&server.leadership, NEXT_LEADER_WAIT).await;
                }
                outcome => return outcome.map_err(ApiError::from),
            }
        }
        leader(server).await?;
        Err(ApiError::Unavailable(
            "the leader changed repeatedly; the change may have taken effect".to_owned(),
        ))
    }

    async fn try_once(&self, server: &ServerContext) -> Result<(), MembershipError> {
        let consensus = &server.consensus;
        match self {
            Self::Add(node, info) => {
                consensus.add_learner(*node, info.clone(), server.newest().state.level()).await
            }
            Self::Promote(node) => consensus.promote(*node).await,
            Self::Remove(node) => consensus.remove(*node).await,
        }
    }
}

fn member_role(server: &ServerContext, node: NodeId) -> String {
    let members = server.consensus.status().members;
    let voter = members.voters.get(&node).map(|member| format!("voter at {}", member.client));
    let learner = || members.learners.get(&node).map(|member| format!("learner at {}", member.client));
    voter.or_else(learner).unwrap_or_else(|| "none".to_owned())
}

impl From<MembershipError> for ApiError {
    fn from(error: MembershipError) -> Self {
        let text = error.to_string();
        match error {
            MembershipError::Rule(_) | MembershipError::Refused(_) => Self::Conflict(text),
            MembershipError::Unknown => Self::Unknown(text),
            MembershipError::NotLeader { .. } | MembershipError::Stopped => Self::Unavailable(text),
        }
    }
}

/// Transfers the leadership to another master, or to one that the leader chooses.
pub(crate) async fn transfer_leader(
    server: &ServerContext,
    context: &RequestContext,
    to: Option<NodeId>,
) -> Result<(), ApiError> {
    require_admin(&context.caller)?;
    let has_failed = |to: &NodeId| {
        server.consensus.health().get(to).is_some_and(|it| !it.healthy && it.for_ms >= UNHEALTHY_MS_MIN)
    };
    // The leader would step down all the same, and another master would win the election.
    if let Some(to) = to.filter(has_failed) {
        return Err(ApiError::Conflict(format!("master {to} is not healthy; choose another one")));
    }
    // Afterwards this master cannot commit the note any more.
    let values = (
        format!("master {}", server.options.node_id),
        to.map_or("another master".to_owned(), |to| format!("master {to}")),
    );
    Operator::at_leader(server, context)
        .await?
        .note("request_transfer", "leadership".to_owned(), values)
        .await;
    server.consensus.transfer(to).await.map_err(|error| ApiError::Conflict(error.to_string()))
}

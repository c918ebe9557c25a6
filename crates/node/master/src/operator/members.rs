//! Changes the members of the cluster.
//!
//! Raft forgets a removed member. The state therefore retires its node id first, so that the master cannot
//! add itself again, and so that a repeated removal can be told from a wrong id.

use std::time::Duration;

use mesarch_consensus::{MembershipError, MembershipRefusal, NodeInfo};
use mesarch_http_server::RequestContext;
use mesarch_proto::cluster::master::State;
use mesarch_state::{Command, command::SecurityChange, outcome::SecurityError};
use mesarch_types::NodeId;
use tokio::time::{Instant, sleep};

use super::{ApiError, Operator, health, leader};
use crate::{
    context::ServerContext,
    leader::leadership::settled,
    replica::clock::wall_now,
    security::{authorization::require_admin, machines::check_admitted_master},
};

/// Time after which an unhealthy master cannot get the leadership, in milliseconds. A new leader does not
/// know the health of the others at first.
const UNHEALTHY_MS_MIN: u64 = 3000;

/// Maximum time for which a joining master waits until a silent voter counts as lost.
const LOSS_WAIT: Duration = Duration::from_secs(10);
/// Maximum time to wait for a new leader, so that the client can be redirected to it.
const NEXT_LEADER_WAIT: Duration = Duration::from_secs(5);
/// Maximum number of attempts for a change while this master repeatedly loses and regains the leadership.
const TRIES_MAX: usize = 10;
/// Delay between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// A change of the members. Repeating a completed change has no effect.
pub(crate) enum MemberChange {
    /// Adds a learner. Removes the member whose Raft address it has taken over.
    Add(NodeId, NodeInfo),
    /// Adds and promotes the caller, which was admitted with a join token. It takes the vote of a lost voter,
    /// because the quorum would otherwise grow with each machine that is replaced.
    Join(NodeId, NodeInfo),
    /// Changes the addresses of a member.
    Update(NodeId, NodeInfo),
    Promote(NodeId),
    Remove(NodeId),
}

impl MemberChange {
    /// Executes the change for an administrator, or for a master that joins.
    pub(crate) async fn apply(
        self,
        server: &ServerContext,
        context: &RequestContext,
    ) -> Result<(), ApiError> {
        match &self {
            // Check before taking the lock, so that unauthorized callers cannot queue for it.
            Self::Join(node, _) => Operator::at_leader(server, context).await?.check_admitted(*node)?,
            _ => require_admin(&context.caller)?,
        }

        // A removal must not fall between the check of a node id and its addition.
        let _changing = server.member_change.lock().await;
        let operator = Operator::at_leader(server, context).await?;
        match self {
            Self::Add(node, info) => operator.add_member(node, info).await.map(drop),
            Self::Join(node, info) => {
                operator.check_admitted(node)?;
                let has_replaced = operator.add_member(node, info).await?;
                if !has_replaced && let Some(lost) = operator.voter_to_succeed(node).await {
                    return operator.pass_vote(lost, node).await;
                }
                operator.promote_member(node).await
            }
            Self::Update(node, info) => {
                operator
                    .change_member("update_member", node, || server.consensus.update(node, info.clone()))
                    .await
            }
            Self::Promote(node) => operator.promote_member(node).await,
            Self::Remove(node) => operator.remove_member(node).await,
        }
    }
}

impl Operator<'_> {
    /// Checks that the caller is the voter `node` already, or was admitted as `node` with a token that is
    /// still valid.
    fn check_admitted(&self, node: NodeId) -> Result<(), ApiError> {
        let published = self.server.newest();
        let state = &published.state;
        let key = self.context.client.peer.fingerprint();
        let is_own = key.is_some_and(|key| state.security().master_keys.get(&node.0) == Some(&key.0));
        if is_own && self.server.consensus.membership().voters.contains_key(&node) {
            return Ok(());
        }

        check_admitted_master(state.security(), node, key, state.now(), wall_now()).map_err(|error| {
            match error {
                SecurityError::NodeIdRetired(_) => ApiError::NotFound(error.to_string()),
                _ => ApiError::NotAdmitted(error),
            }
        })
    }

    fn check_not_retired(&self, node: NodeId) -> Result<(), ApiError> {
        // A voter whose removal was refused stays a member, although its id is retired.
        let is_voter = self.server.consensus.membership().voters.contains_key(&node);
        if self.server.newest().state.security().is_retired(node.0) && !is_voter {
            return Err(ApiError::Conflict(format!(
                "rule \"new id\": {}",
                SecurityError::NodeIdRetired(node.0)
            )));
        }
        Ok(())
    }

    /// Returns true if the new member has replaced another one at its address.
    async fn add_member(&self, node: NodeId, info: NodeInfo) -> Result<bool, ApiError> {
        self.check_not_retired(node)?;

        let consensus = &self.server.consensus;
        let level = self.server.newest().state.level();
        let predecessor =
            with_retries(self.server, || consensus.predecessor(node, info.clone(), level)).await?;
        if let Some(old) = predecessor {
            self.remove_member(old).await?;
        }

        self.change_member("add_member", node, || consensus.add_learner(node, info.clone(), level)).await?;
        Ok(predecessor.is_some())
    }

    /// Returns the lost voter whose vote a joining master takes. If a voter has only just fallen silent,
    /// waits until it answers or counts as lost.
    async fn voter_to_succeed(&self, joining: NodeId) -> Option<NodeId> {
        let deadline = Instant::now() + LOSS_WAIT;
        loop {
            let health = health::local(self.server);
            if health.members.iter().any(|member| member.node == joining.0 && member.is_voter) {
                return None;
            }

            let silent: Vec<_> = health
                .members
                .iter()
                .filter(|member| member.is_voter && health.state_of(member) == State::Unreachable)
                .collect();

            // A master behind a blocked path still runs.
            let is_reached = |node| health.blocked_paths.iter().any(|path| path.to == node);
            let published = self.server.newest();
            let lost = silent
                .iter()
                .filter(|member| published.state.is_master_lost(member.node) && !is_reached(member.node));
            let longest = lost.max_by_key(|member| member.silent_ms.unwrap_or(u64::MAX));
            if longest.is_some() || silent.is_empty() || Instant::now() >= deadline {
                return longest.map(|member| NodeId(member.node));
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn pass_vote(&self, from: NodeId, to: NodeId) -> Result<(), ApiError> {
        self.check_not_retired(to)?;

        let before = member_role(self.server, from);
        let passed =
            self.change_member("promote_member", to, || self.server.consensus.pass_vote(from, to)).await;
        self.note_change("demote_member", from, before).await;
        passed
    }

    async fn promote_member(&self, node: NodeId) -> Result<(), ApiError> {
        self.check_not_retired(node)?;
        self.change_member("promote_member", node, || self.server.consensus.promote(node)).await
    }

    /// Removes a member, or withdraws the admission of a master that is not one yet. If this master is
    /// removed, the next leader completes the removal when the client repeats the request there.
    async fn remove_member(&self, node: NodeId) -> Result<(), ApiError> {
        let consensus = &self.server.consensus;
        let published = self.server.newest();
        let is_member = consensus.membership().contains(node);
        if !is_member && !published.state.security().node_ids.contains_key(&node.0) {
            return Err(MembershipError::from(MembershipRefusal::NotAMember(node)).into());
        }

        // Also in a repetition: this commit proves that an earlier removal in the log is committed.
        self.propose(&Command::Secure(SecurityChange::RetireNodeId(node.0))).await?;
        if !is_member && !published.state.security().is_retired(node.0) {
            self.note("remove_member", format!("master {node}"), ("admitted".to_owned(), "none".to_owned()))
                .await;
        }

        let remove = || async {
            match consensus.remove(node).await {
                Err(MembershipError::Rule(MembershipRefusal::NotAMember(_))) => Ok(()),
                outcome => outcome,
            }
        };
        if is_member { self.change_member("remove_member", node, remove).await } else { Ok(()) }
    }

    /// Executes a change in Raft, and records it in the audit trail if it has an effect.
    async fn change_member<F: Future<Output = Result<(), MembershipError>>>(
        &self,
        action: &str,
        node: NodeId,
        change: impl Fn() -> F,
    ) -> Result<(), ApiError> {
        let before = member_role(self.server, node);
        with_retries(self.server, change).await?;
        self.note_change(action, node, before).await;
        Ok(())
    }

    async fn note_change(&self, action: &str, node: NodeId, before: String) {
        let after = member_role(self.server, node);
        if before != after {
            self.note(action, master_name(self.server, node), (before, after)).await;
        }
    }
}

/// Executes a request to Raft, with retries.
///
/// A change can interrupt the leadership for a moment, because a slow voter may now be needed for the
/// majority. After that, this function retries if this master leads again. Otherwise it redirects the client
/// to the new leader.
async fn with_retries<T, F: Future<Output = Result<T, MembershipError>>>(
    server: &ServerContext,
    attempt: impl Fn() -> F,
) -> Result<T, ApiError> {
    for _ in 0..TRIES_MAX {
        leader(server).await?;
        match attempt().await {
            Err(MembershipError::NotLeader { .. }) => {
                // `server.leadership` is slightly behind Raft, so wait before reading it.
                sleep(RETRY_PAUSE).await;
                settled(&server.leadership, NEXT_LEADER_WAIT).await;
            }
            outcome => return outcome.map_err(ApiError::from),
        }
    }

    leader(server).await?;
    Err(ApiError::Unavailable("the leader changed repeatedly; the change may have taken effect".to_owned()))
}

/// Names a master in the audit trail. The state does not know the host of a new member yet.
fn master_name(server: &ServerContext, node: NodeId) -> String {
    match server.consensus.annotations(node).hostname {
        Some(hostname) => format!("master {node} ({hostname})"),
        None => format!("master {}", server.newest().state.master_label(node.0)),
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

/// Transfers the leadership to another master, or to one that the leader chooses. Does nothing if `to` leads.
pub(crate) async fn transfer_leader(
    server: &ServerContext,
    context: &RequestContext,
    to: Option<NodeId>,
) -> Result<(), ApiError> {
    require_admin(&context.caller)?;

    // The leader would step down all the same, and another master would win the election.
    if let Some(to) = to
        && is_unhealthy(server, to)
    {
        return Err(ApiError::Conflict(format!("master {to} is not healthy; choose another one")));
    }

    // A confirmation waits for the state machine, and a slow one is a reason for a transfer.
    let operator = Operator { server, context, leader: leader(server).await?, once: false };
    if to == Some(NodeId(server.options.node_id())) {
        return Ok(());
    }

    // Afterwards this master cannot commit the note any more.
    let values = (
        master_name(server, NodeId(server.options.node_id())),
        to.map_or("another master".to_owned(), |to| master_name(server, to)),
    );
    operator.note("request_transfer", "leadership".to_owned(), values).await;
    server.consensus.transfer(to).await.map_err(|error| ApiError::Conflict(error.to_string()))
}

fn is_unhealthy(server: &ServerContext, node: NodeId) -> bool {
    let health = server.consensus.health();
    health.get(&node).is_some_and(|member| !member.healthy && member.for_ms >= UNHEALTHY_MS_MIN)
}

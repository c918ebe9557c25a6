//! The leader role of this master.
//!
//! `leadership_loop` follows Raft's elections, and `term` runs the leader's state machine
//! ([`mesarch_leader_core`]) for one term. Request handlers use a [`LeaderHandle`] to propose commands and to
//! send input to the leader task.

pub(crate) mod agent_link_codec;
pub(crate) mod agent_links;
mod changed_stacks;
pub(crate) mod effect_executor;
pub(crate) mod event_queue;
pub(crate) mod events;
mod lag;
pub(crate) mod leadership;
mod leadership_loop;
pub(crate) mod operator_streams;
pub(crate) mod queue_memory;
mod refused_clients;
pub(crate) mod reported_copies;
pub(crate) mod requirements;
pub(crate) mod reserve_shares;
pub(crate) mod router;
pub(crate) mod scheduler_streams;
pub(crate) mod spec_conversion;
mod term;
pub(crate) mod volume_requests;

use std::{fmt, sync::Arc};

use arc_swap::ArcSwap;
use bytes::Bytes;
use futures::{FutureExt, future::Shared};
use mesarch_cluster_view::AllocationHealth;
use mesarch_consensus::{Handle, ProposalError, ProposeError, ProposeOptions, ReserveUse, Ticket};
use mesarch_leader_core::{Input, ScriptCost, Why};
use mesarch_proto::mesos::v1::scheduler::Event;
use mesarch_state::Command;
use mesarch_types::{AgentId, Epoch, FrameworkId, Millis, WallMillis};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use changed_stacks::ChangedStacks;
pub(crate) use leadership_loop::{Deps, run};
use refused_clients::RefusedClients;

use crate::{
    leader::{
        requirements::{LevelTooLow, Requirements, requirements},
        scheduler_streams::Stream,
    },
    metrics,
    replica::{
        clock::wall_now,
        state_machine::{CommandResult, StateHandles},
    },
};

/// Maximum number of inputs that wait for the leader task.
pub(crate) const INBOX_MAX: usize = 4096;

/// Minimum allocation interval at which DECLINE commands may wait to be batched with other commands. This is
/// ten times the maximum batching delay.
const BATCHING_INTERVAL_MIN: Millis = Millis(500);
/// Number of agents from which attachments wait for a batch. An entry with a few commands costs every master
/// nearly as much as a full one, and this many agents need much longer to return than a batch waits.
const BATCHING_AGENTS_MIN: usize = 500;

/// Maximum size in bytes of a command that may use the reserved resources, except for agents and frameworks
/// that return. Other commands of the permitted kinds are rarely larger.
const RESERVE_COMMAND_BYTES_MAX: usize = 256 << 10;

/// Handle to the leader task for one term. Request handlers get it after BeginTerm is applied.
pub(crate) struct LeaderHandle {
    /// Proposals of this handle are rejected in any other term.
    pub(crate) term: u64,
    /// Start time of the term, for display only.
    pub(crate) since: WallMillis,
    /// Start of the term by the monotonic clock.
    pub(crate) began: std::time::Instant,
    /// Cancelled to end the term and begin it again, without an election.
    pub(crate) repeat: tokio_util::sync::CancellationToken,
    inbox: mpsc::Sender<LeaderInput>,
    consensus: Handle<CommandResult>,
    handles: StateHandles,
    /// True if declines and attachments may wait up to 50 ms for a batch, because the allocation interval is
    /// much longer.
    commands_may_wait: bool,
    /// Clients that this master refuses. The leader task then postpones the removal of absent agents and
    /// frameworks.
    pub(crate) refused_clients: RefusedClients,
    /// The facts of the allocator that operators see. The leader task updates them once per second.
    pub(crate) allocation: ArcSwap<AllocationHealth>,
    /// The version of the policy's script and its work in this term, which are updated as often.
    pub(crate) script_cost: Mutex<Option<(Epoch, ScriptCost)>>,
    /// The metrics about the whole cluster, in the format of Prometheus. Empty at the start of the term.
    pub(crate) cluster_metrics: ArcSwap<String>,
    pub(crate) changed_stacks: ChangedStacks,
    pub(crate) router: router::Router,
    pub(crate) volume_requests: volume_requests::PendingVolumeRequests,
}

/// Message to the leader task.
#[expect(clippy::large_enum_variant, reason = "nearly all messages are inputs")]
#[derive(Debug)]
pub(crate) enum LeaderInput {
    /// Input for the leader's state machine.
    Input(Input),
    /// Asks why a framework does not receive offers.
    Explain {
        /// The framework in question.
        framework: FrameworkId,
        /// The agent in question, or `None` for all agents.
        agent: Option<AgentId>,
        /// Receives the reasons.
        answer: oneshot::Sender<Vec<Why>>,
    },
    /// Opens the event stream of a subscription that has been applied.
    Open {
        /// The stream. Other tasks cannot find it yet.
        stream: Arc<Stream>,
        /// The SUBSCRIBED event, which is sent first.
        subscribed: Box<Event>,
    },
    /// The marker has passed all queues, see [`lag`].
    Marker,
}

/// A queued proposal with a fixed position in the order of commands. Resolves when the command is applied or
/// lost.
pub(crate) struct PendingProposal(Ticket<CommandResult>);

/// Like [`PendingProposal`], but several tasks can wait for the result.
#[derive(Clone)]
pub(crate) struct SharedProposal(Shared<Ticket<CommandResult>>);

/// Reason why a command was not proposed. The command had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum EnqueueError {
    /// Not all masters support the command.
    #[error(transparent)]
    Level(#[from] LevelTooLow),
    /// This master no longer leads in the term of the handle.
    #[error("this master does not lead any more")]
    NotLeader,
    /// The queue was full until the timeout, or this node accepts no new work.
    #[error("the leader is overloaded; nothing was done")]
    Busy,
    /// The command does not fit into a log entry.
    #[error("the command is too large: {bytes} bytes exceed the limit of {max} bytes")]
    TooLarge {
        /// Size of the command.
        bytes: usize,
        /// Maximum size.
        max: usize,
    },
    /// This version could not read the command in its log, and every master would stop.
    #[error("a fault in this version of Mesarch: the log cannot store the command; the log file has details")]
    Unreadable,
}

impl LeaderHandle {
    fn new(
        term: u64,
        consensus: Handle<CommandResult>,
        handles: StateHandles,
        allocation_interval: Millis,
    ) -> (Arc<Self>, mpsc::Receiver<LeaderInput>) {
        let (inbox, messages) = mpsc::channel(INBOX_MAX);
        let commands_may_wait = allocation_interval >= BATCHING_INTERVAL_MIN;
        let leader = Self {
            term,
            since: wall_now(),
            began: std::time::Instant::now(),
            repeat: Default::default(),
            inbox,
            consensus,
            handles,
            commands_may_wait,
            refused_clients: RefusedClients::default(),
            allocation: Default::default(),
            script_cost: Default::default(),
            cluster_metrics: Default::default(),
            changed_stacks: ChangedStacks::default(),
            router: Default::default(),
            volume_requests: Default::default(),
        };
        (Arc::new(leader), messages)
    }

    /// Sends a message to the leader task. Returns false if the term has ended.
    pub(crate) async fn send(&self, message: LeaderInput) -> bool {
        self.inbox.send(message).await.is_ok()
    }

    /// Returns true if [`Self::send`] would have to wait.
    pub(crate) fn is_inbox_full(&self) -> bool {
        self.inbox.capacity() == 0
    }

    /// Waits until the term of this handle has ended on this master.
    pub(crate) async fn ended(&self) {
        self.inbox.closed().await;
    }

    /// Adds a command of the leader itself to the proposal queue. Waits for a free slot until the queue's
    /// timeout.
    ///
    /// While this node runs low on disk space, memory or file descriptors, the queue accepts only commands
    /// that are needed to lead or that free resources.
    pub(crate) async fn propose_own(&self, command: &Command) -> Result<PendingProposal, EnqueueError> {
        let mut encoded = Encoded::from(command);
        if matches!(command, Command::AttachAgent(_)) {
            encoded.options.can_wait = self.handles.newest().state.counts().agents >= BATCHING_AGENTS_MIN;
        }
        self.enqueue(encoded).await
    }

    /// Flushes commands that wait to be batched, because a request waits for their result.
    pub(crate) fn flush_batch(&self) {
        self.consensus.flush_batch();
    }

    /// Adds the command of a caller to the proposal queue. Checks the feature level that the command needs.
    pub(crate) async fn propose(&self, command: Encoded) -> Result<PendingProposal, EnqueueError> {
        command.requirements.check(|| self.handles.newest().state.level())?;

        let proposed = self.enqueue(command).await;
        if matches!(proposed, Err(EnqueueError::Busy)) {
            metrics::busy();
        }
        proposed
    }

    async fn enqueue(&self, command: Encoded) -> Result<PendingProposal, EnqueueError> {
        let Encoded { bytes, mut options, .. } = command;
        if let Err(error) = Command::decode(&bytes) {
            tracing::error!(%error, "refused a command that no master could read in its log");
            return Err(EnqueueError::Unreadable);
        }

        options.can_wait &= self.commands_may_wait;
        let proposed = self.consensus.propose_in(options, self.term, bytes).await;
        proposed.map(PendingProposal).map_err(|error| refused(&error))
    }
}

/// An encoded command with its queueing options.
pub(crate) struct Encoded {
    bytes: Bytes,
    options: ProposeOptions,
    requirements: Requirements,
}

impl Encoded {
    /// Encodes a subscription. Its framework may name any id, so only a small one of a known framework may
    /// use the whole reserve of disk space and memory. Frameworks could otherwise use it up, and the masters
    /// would end.
    pub(crate) fn of_subscription(
        subscribe: mesarch_state::command::Subscribe,
        state: &mesarch_state::State,
    ) -> Self {
        let known = subscribe.framework.as_ref().and_then(|id| state.framework(id));
        let grows = known.is_none_or(|known| {
            subscribe.spec.info.len() > known.spec.info.len() + RESERVE_COMMAND_BYTES_MAX
        });

        let mut encoded = Self::from(&Command::Subscribe(subscribe));
        if grows {
            encoded.options.reserve = ReserveUse::None;
        } else if encoded.bytes.len() > RESERVE_COMMAND_BYTES_MAX {
            encoded.options.reserve = ReserveUse::Most;
        }
        encoded
    }
}

impl From<&Command> for Encoded {
    fn from(command: &Command) -> Self {
        // Nobody waits for the result. The delay is short compared to the allocation interval, after which
        // all declined resources are offered again.
        let can_wait = matches!(command, Command::DeclineOffers(_));
        // These can be large, and an agent or framework that cannot return loses its tasks.
        let is_reconnect = matches!(command, Command::AttachAgent(_) | Command::Subscribe(_));

        let bytes = command.encode();
        let requirements = requirements(command);
        let is_allowed = is_reconnect || bytes.len() <= RESERVE_COMMAND_BYTES_MAX;
        let reserve = if is_allowed { requirements.reserve } else { ReserveUse::None };
        Self {
            bytes,
            options: ProposeOptions { reserve, can_wait, promised: is_promised(command) },
            requirements,
        }
    }
}

/// Returns true if the client gets its response as soon as the command is queued, and would have to subscribe
/// again to repair a lost command.
///
/// Acknowledgements of updates do not count, because agents repeat unacknowledged updates.
fn is_promised(command: &Command) -> bool {
    matches!(command, Command::DeclineOffers(_) | Command::Suppress(_) | Command::AnswerInverseOffers(_))
}

/// Converts an error of the proposal queue.
fn refused(error: &ProposeError) -> EnqueueError {
    match error {
        ProposeError::NotLeader { .. } => EnqueueError::NotLeader,
        ProposeError::TooLarge { bytes, max } => EnqueueError::TooLarge { bytes: *bytes, max: *max },
        ProposeError::Busy | ProposeError::Full(_) | ProposeError::Stopped => EnqueueError::Busy,
    }
}

impl PendingProposal {
    /// Waits for the result of the command.
    pub(crate) async fn resolved(self) -> Result<CommandResult, ProposalError> {
        self.0.await
    }

    /// Allows several tasks to wait for the result.
    pub(crate) fn watched(self) -> SharedProposal {
        SharedProposal(self.0.shared())
    }
}

impl SharedProposal {
    /// Waits for the result of the command.
    pub(crate) async fn resolved(self) -> Result<CommandResult, ProposalError> {
        self.0.await
    }
}

impl fmt::Debug for PendingProposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PendingProposal")
    }
}

impl fmt::Debug for SharedProposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SharedProposal")
    }
}

impl fmt::Debug for LeaderHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LeaderHandle(term {})", self.term)
    }
}

#[cfg(test)]
mod tests {
    use mesarch_proto::mesos::v1::AgentInfo;
    use mesarch_state::command::{AttachAgent, Link, RecordUpdates};
    use prost::Message;

    use super::*;
    use crate::leader::spec_conversion::agent_spec;

    #[test]
    fn only_returning_clients_may_use_the_reserve_for_large_commands() {
        let info = AgentInfo { hostname: "h".to_owned(), ..Default::default() };
        let mut spec = agent_spec(&info.encode_to_vec(), "1", &[]).expect("valid");
        spec.info = vec![0; 2 * RESERVE_COMMAND_BYTES_MAX].into();
        let agent = AgentId::from("a");
        let link = Link { term: 1, serial: 1 };
        let attach = AttachAgent {
            agent,
            link,
            spec: Some(spec),
            inventory: None,
            stored: Default::default(),
            nonce: None,
        };
        assert_eq!(Encoded::from(&Command::AttachAgent(attach)).options.reserve, ReserveUse::All);
        let agent = AgentId::from("a".repeat(2 * RESERVE_COMMAND_BYTES_MAX));
        let updates = RecordUpdates { agent, updates: Vec::new() };
        assert_eq!(Encoded::from(&Command::RecordUpdates(updates)).options.reserve, ReserveUse::None);
    }
}

//! Replicates commands with Raft (openraft): proposals, leadership, linearizable reads, membership and
//! snapshots. A master proposes commands as opaque bytes and supplies a [`Machine`] that applies them. Every
//! replica applies the same commands in the same order, and an acknowledged command is never lost.
//!
//! Main types:
//!
//! - [`Consensus::start`] starts a node. It returns a [`Handle`] for proposals, reads and membership changes,
//!   and a [`RunningNode`] to stop the node.
//! - [`Machine`] is the replicated state machine.
//! - [`Ticket`] resolves to the outcome of one command.
//!
//! For the implementation, start reading at `proposer` (write path) and `state_machine` (apply path). Then
//! see `network`, `election` (replaces a dead or sick leader) and `membership_health` (rules for membership
//! changes).
//!
//! Invariants:
//!
//! - A [`Ticket`] returns the outcome of the *local* machine. When the ticket resolves, reads on this node
//!   include the command. While the command may still commit, the ticket stays pending. When this node
//!   applies an entry of a newer term, pending commands of older terms can no longer commit.
//! - A command is proposed only in the term that the caller specifies, and at most once. After a command may
//!   have been appended, it is never proposed again.
//! - Commands that one task proposes in order are applied in that order.
//! - A node stops if its state differs from the state of a majority, if its data is corrupt, if it has lost
//!   entries that it had confirmed, or if a write fails ([`RunningNode::failed`]).
//! - A node refuses a leader that lacks entries that the node has committed, and keeps its data.
//! - This crate never inspects a command, and never executes the effects of a command.

mod address_check;
mod backpressure;
mod blocking;
mod compaction;
mod control;
mod disk_exchange;
mod election;
mod envelope;
mod erased;
mod first_start;
mod free_memory;
mod handle;
mod leadership;
mod machine;
mod membership_health;
pub mod metrics;
mod moves;
mod network;
mod node;
mod options;
mod pending_proposals;
mod proposal_queue;
mod proposer;
mod removal_watcher;
mod resource_guard;
mod start;
mod state_digest;
mod state_machine;
mod status;

pub use address_check::address_mismatch;
pub use blocking::{lower_thread_priority, run as run_with_low_priority};
pub use control::{MembershipError, ReadError, SnapshotError};
pub use election::handover::{CountAgents, SLOW_WRITE, TransferError};
pub use envelope::{Envelope, Origin};
pub use handle::{Handle, ProposalError, ProposeError, ProposeOptions, Ticket};
pub use leadership::RaftLeadership;
pub use machine::{Corrupt, EntryContext, LogPosition, Machine, Stamp};
pub use membership_health::{Health, MembershipRefusal};
pub use mesarch_consensus_core::election::{Annotations, Timing};
pub use mesarch_storage::{
    DataDir, DataDirError, DiskError, ListenAddresses, NodeInfo, SECURITY_FOLDER, SnapshotFile,
    belongs_to_cluster, stored_node,
};
pub use mesarch_types::{ClusterId, NodeId};
pub use network::transport::Transport;
pub use node::{RunningNode, StopError};
pub use options::{Compaction, Options, OptionsError, Reserve};
pub use proposer::{COMMAND_BYTES_MAX, PACKED_BYTES_MAX};
pub use resource_guard::{ReserveUse, Resource, ResourceExhausted};
pub use start::{Clock, Consensus, Deps, Disk, Route, StartError};
pub use status::{Members, Replication, Role, SnapshotProgress, Status};

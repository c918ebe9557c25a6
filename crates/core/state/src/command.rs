//! Commands: the content of the Raft log.
//!
//! A command contains everything that must not be computed while applying it: random values such as uuids and
//! stream ids, times (in a [`CommandStamp`](mesarch_types::CommandStamp)), and the result of the syntax
//! checks. `apply` checks a command only against the stored state. A command that ends something names the
//! start that it refers to, for example the subscription or the link, so that a late command does not end a
//! newer one.

mod administration;
mod agent;
mod allocation;
mod framework;
pub(crate) mod json;
mod offer;
mod operation;
mod security;
mod stack;
mod status_update;
mod task;

use std::sync::Arc;

use bytes::Bytes;
use mesarch_types::{
    ClusterId, Millis,
    cbor::{self, DecodeError},
};
use minicbor::{Decode, Encode};
use serde::Serialize;

pub use administration::{
    AnswerInverseOffers, DeactivateAgent, DrainAgent, InverseOfferItem, IssueInverseOffers, Machines,
    MarkAgentGone, ReactivateAgent, SetSchedule, Window,
};
pub use agent::{
    AgentSpec, AttachAgent, DetachAgent, Inventory, InventoryExecutor, InventoryTask, Link, MarkUnreachable,
    RecordConditions, RecordOomKills, RegisterAgent, SetSilence,
};
pub use allocation::{
    ConvertResources, OfferRules, RecordPolicyFault, SetPolicy, SetPolicyScript, SetPriorities, SetQuota,
    SetWeights, SetWhitelist,
};
pub use framework::{
    DeactivateFramework, Disconnect, EventsDelivered, ExpireFailover, FrameworkRoles, FrameworkSpec,
    OutboxPosition, Subscribe, Teardown, UpdateFramework,
};
pub use offer::{AcceptOffers, DeclineOffers, IssueOffers, OfferItem, RecordWaits, Refuse, RescindOffers};
pub use operation::{AcknowledgeOperation, Operation, ResourcesStored, StoredResources};
pub use security::{AuditSubject, Audited, SecurityChange};
pub use stack::{
    ChangeStack, EndShutdownDelays, ForgetVolume, InstanceLaunch, OfferRequest, PlaceChange, ReportShutdown,
    ServiceAction, SlotDemand, StackChange, StepStack, SurveyResult,
};
pub use status_update::{AcknowledgeUpdates, Acknowledgement, AgentForgot, RecordUpdates, StatusUpdate};
pub use task::{
    ExecutorExited, ExecutorKey, ExecutorSpec, KillTasks, Launch, RequestKill, TaskSpec, ValidatedTask,
};

/// One command of the log.
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub enum Command {
    /// Starts the term of a new leader, whose effects count from here on. All streams and links of the
    /// previous term must be confirmed.
    #[n(0)]
    BeginTerm(#[n(0)] BeginTerm),
    /// Raises the feature level of the cluster permanently.
    #[n(1)]
    SetLevel(#[n(0)] SetLevel),
    /// Records the time without a working leader, which is known only after the term has begun.
    #[n(60)]
    RecordLeaderless(#[n(0)] RecordLeaderless),
    /// Records the loss or the return of a master. A repetition changes nothing.
    #[n(61)]
    RecordMasterEvent(#[n(0)] crate::model::MasterEvent),
    /// Records the machine of a master. Needs feature level 2.
    #[n(79)]
    RecordMasterHost(#[n(0)] crate::model::MasterHost),
    /// Reports all present problems, so that their beginnings and ends become events. Needs feature level 2.
    #[n(80)]
    RecordProblems(#[n(0)] Vec<crate::model::ProblemReport>),
    /// Records that an administrator has stored a backup. Needs feature level 2.
    #[n(81)]
    RecordBackup,
    /// Reports that events of a framework's outbox, up to a position, have been written to its stream.
    #[n(2)]
    EventsDelivered(#[n(0)] EventsDelivered),
    /// Requests an id for a new agent.
    #[n(3)]
    RegisterAgent(#[n(0)] RegisterAgent),
    /// Attaches a known agent with a new link to the leader.
    #[n(4)]
    AttachAgent(#[n(0)] AttachAgent),
    /// Reports that the link of an agent has ended.
    #[n(5)]
    DetachAgent(#[n(0)] DetachAgent),
    /// Records that an agent is silent, or that it answers again. An attachment also ends the silence.
    #[n(49)]
    SetSilence(#[n(0)] SetSilence),
    /// Records a change of an agent's conditions as an event.
    #[n(50)]
    RecordConditions(#[n(0)] RecordConditions),
    /// Records as an event that the kernel has killed processes of a task for lack of memory.
    #[n(70)]
    RecordOomKills(#[n(0)] RecordOomKills),
    /// Marks agents unreachable that were away for too long.
    #[n(6)]
    MarkUnreachable(#[n(0)] MarkUnreachable),
    /// Subscribes a scheduler, for the first time or again.
    #[n(7)]
    Subscribe(#[n(0)] Subscribe),
    /// Replaces the `FrameworkInfo` of a framework, which stays subscribed.
    #[n(8)]
    UpdateFramework(#[n(0)] UpdateFramework),
    /// Reports that the stream of a scheduler has ended.
    #[n(9)]
    Disconnect(#[n(0)] Disconnect),
    /// Takes the offers from a framework whose native driver has aborted. It gets none until it subscribes
    /// again.
    #[n(51)]
    DeactivateFramework(#[n(0)] DeactivateFramework),
    /// Suppresses offers to a framework for some of its roles.
    #[n(10)]
    Suppress(#[n(0)] FrameworkRoles),
    /// Resumes offers to a framework for some of its roles and removes its offer filters.
    #[n(11)]
    Revive(#[n(0)] FrameworkRoles),
    /// Removes a framework on request.
    #[n(12)]
    Teardown(#[n(0)] Teardown),
    /// Removes a framework that did not reconnect within its failover timeout.
    #[n(13)]
    ExpireFailover(#[n(0)] ExpireFailover),
    /// Issues the offers that the leader planned.
    #[n(14)]
    IssueOffers(#[n(0)] IssueOffers),
    /// Accepts offers and launches tasks with them.
    #[n(15)]
    AcceptOffers(#[n(0)] AcceptOffers),
    /// Declines offers.
    #[n(16)]
    DeclineOffers(#[n(0)] DeclineOffers),
    /// Withdraws offers.
    #[n(17)]
    RescindOffers(#[n(0)] RescindOffers),
    /// Stores the waits and holds of frameworks for the next leader.
    #[n(57)]
    RecordWaits(#[n(0)] RecordWaits),
    /// Stores the waits and holds of a leader of version 0.1.
    #[n(56)]
    RecordWaitsOfLevel1(#[n(0)] crate::level_1::RecordWaits),
    /// Records status updates of one agent, in the agent's order.
    #[n(18)]
    RecordUpdates(#[n(0)] RecordUpdates),
    /// Acknowledges status updates on behalf of frameworks.
    #[n(19)]
    AcknowledgeUpdates(#[n(0)] AcknowledgeUpdates),
    /// Confirms that an agent has stored acknowledgements and shut down frameworks.
    #[n(20)]
    AgentForgot(#[n(0)] AgentForgot),
    /// Requests that a task is killed.
    #[n(21)]
    RequestKill(#[n(0)] RequestKill),
    /// Kills tasks for an operator.
    #[n(45)]
    KillTasks(#[n(0)] KillTasks),
    /// Requests that an executor is shut down.
    #[n(22)]
    RequestShutdown(#[n(0)] ExecutorKey),
    /// Reports that the process of an executor has ended.
    #[n(23)]
    ExecutorExited(#[n(0)] ExecutorExited),
    /// Sets the weights of roles, for an operator.
    #[n(24)]
    SetWeights(#[n(0)] SetWeights),
    /// Sets the quotas of roles, for an operator.
    #[n(25)]
    SetQuota(#[n(0)] SetQuota),
    /// Sets priorities of roles and frameworks, for an operator.
    #[n(26)]
    SetPriorities(#[n(0)] SetPriorities),
    /// Sets the hosts whose agents may be offered, for an operator.
    #[n(27)]
    SetWhitelist(#[n(0)] SetWhitelist),
    /// Selects a built-in allocation policy, for an operator.
    #[n(28)]
    SetPolicy(#[n(0)] SetPolicy),
    /// Makes a script the allocation policy, for an administrator. Needs feature level 2.
    #[n(77)]
    SetPolicyScript(#[n(0)] SetPolicyScript),
    /// Records the beginning or the end of a fault of that script. A repetition changes nothing.
    #[n(78)]
    RecordPolicyFault(#[n(0)] RecordPolicyFault),
    /// Reserves or unreserves resources of an agent, or creates or destroys volumes, for an operator.
    #[n(29)]
    ConvertResources(#[n(0)] ConvertResources),
    /// Drains an agent, for an operator: it gets no more offers, and all its tasks are killed.
    #[n(30)]
    DrainAgent(#[n(0)] DrainAgent),
    /// Deactivates an agent, for an operator: it gets no more offers, and its tasks continue.
    #[n(31)]
    DeactivateAgent(#[n(0)] DeactivateAgent),
    /// Reactivates a deactivated or drained agent, for an operator. Rejected while the drain is in progress.
    #[n(32)]
    ReactivateAgent(#[n(0)] ReactivateAgent),
    /// Marks an agent as gone permanently, for an operator.
    #[n(33)]
    MarkAgentGone(#[n(0)] MarkAgentGone),
    /// Replaces the maintenance schedule, for an operator.
    #[n(34)]
    SetSchedule(#[n(0)] SetSchedule),
    /// Takes scheduled machines down for maintenance.
    #[n(35)]
    StartMaintenance(#[n(0)] Machines),
    /// Ends the maintenance of machines that were down.
    #[n(36)]
    StopMaintenance(#[n(0)] Machines),
    /// Issues the inverse offers that the leader planned: requests to leave agents whose machines will be
    /// down.
    #[n(37)]
    IssueInverseOffers(#[n(0)] IssueInverseOffers),
    /// Records the answer of a framework to inverse offers.
    #[n(38)]
    AnswerInverseOffers(#[n(0)] AnswerInverseOffers),
    /// Reports that an agent has stored its converted resources (reservations and volumes).
    #[n(39)]
    ResourcesStored(#[n(0)] ResourcesStored),
    /// Acknowledges the final status of an operation on behalf of its framework.
    #[n(40)]
    AcknowledgeOperation(#[n(0)] AcknowledgeOperation),
    /// Changes the CA, users, ACLs, join tokens or secrets.
    #[n(43)]
    Secure(#[n(0)] SecurityChange),
    /// Applies the command of an operator and records it in the audit trail.
    #[n(44)]
    Audited(#[n(0)] Audited),
    /// Creates, changes or removes a stack.
    #[n(46)]
    ChangeStack(#[n(0)] ChangeStack),
    /// Carries out the decisions of a stack's scheduler, all of them or none.
    #[n(47)]
    StepStack(#[n(0)] StepStack),
    /// Drops the record of a volume whose data was deleted. Its next user starts with an empty one.
    #[n(48)]
    ForgetVolume(#[n(0)] ForgetVolume),
    /// Ends the shutdown delays of closing instances that have no connections. Other instances are ignored.
    #[n(75)]
    EndShutdownDelays(#[n(0)] EndShutdownDelays),
    /// Records that all programs of a removed agent have ended, which frees the data that they wrote.
    #[n(76)]
    ReportShutdown(#[n(0)] ReportShutdown),
}

impl Command {
    /// Encodes the command for the log. Equal commands have equal encodings.
    pub fn encode(&self) -> Bytes {
        cbor::to_vec(self).into()
    }

    /// Decodes a command from the log. Never panics. After an error, this version must not continue with the
    /// log.
    ///
    /// # Errors
    /// The bytes are not a command, or a newer version wrote it.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut command = cbor::from_slice(bytes)?;
        if let Self::IssueOffers(issue) = &mut command {
            issue.share_resources();
        }
        Ok(command)
    }
}

/// See [`Command::BeginTerm`]. The first one sets the id of the cluster. A later one with another id is
/// rejected.
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct BeginTerm {
    /// Cluster id from the proposer's data directory.
    #[n(0)]
    pub cluster: ClusterId,
    /// Incarnation of the cluster. Restore and recovery raise it; nothing lowers it.
    #[n(1)]
    pub incarnation: u64,
    /// Initial feature level of a new cluster. Ignored in an existing cluster, whose level only [`SetLevel`]
    /// raises.
    #[n(2)]
    pub level: u32,
    /// Initial allocation policy of a new cluster; `None` selects the default. Ignored in an existing
    /// cluster.
    #[cbor(n(3), with = "cbor")]
    pub policy: Option<Arc<str>>,
    /// The election that the proposer has won. `None` if it has begun this term before.
    #[n(4)]
    pub election: Option<crate::model::Election>,
}

/// See [`Command::RecordLeaderless`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct RecordLeaderless {
    /// Log index of the [`BeginTerm`] that ended this time. The command is ignored after a later one.
    #[n(0)]
    pub term_index: u64,
    /// Time without a working leader.
    #[n(1)]
    pub time: Millis,
}

/// See [`Command::SetLevel`]. The leader proposes this command only after every member has reported that it
/// supports the level. A level that is not above the present one is rejected. A replica that does not support
/// the level stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct SetLevel {
    /// The new feature level.
    #[n(0)]
    pub level: u32,
}

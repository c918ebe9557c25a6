//! Frameworks, present and removed, and their undelivered events.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use imbl::{OrdMap, OrdSet, Vector};
use mesarch_proto::mesos::v1::FrameworkInfo;
use mesarch_types::{
    AgentId, ClaimId, Demand, Epoch, ExecutorId, FrameworkCapability, FrameworkId, Millis, OfferId,
    OperationId, OperationState, Reason, Role, Source, StreamId, TaskId, TaskState, Wait, WallMillis, cbor,
    demand,
    view::{FrameworkLabels, FrameworkView},
};
use minicbor::{Decode, Encode};
use prost::Message;

use super::Task;
use crate::command::{FrameworkSpec, OutboxPosition, SlotDemand};

/// Maximum number of items in the outbox of a disconnected framework. A full outbox drops the oldest RESCIND
/// or FAILURE, or the oldest update if it contains neither. Frameworks recover from either loss by
/// reconciliation. Items that were added before the framework disconnected stay above this limit until newer
/// ones replace them.
pub const OUTBOX_MAX: usize = 10_000;
/// Maximum number of items in the outbox of any framework. A connected framework reaches this limit only if
/// it stops reading: the queue of its stream holds about as many events.
pub const OUTBOX_ACTIVE_MAX: usize = 250_000;
/// Maximum number of frameworks of a user who is not an administrator.
pub const FRAMEWORKS_PER_USER_MAX: usize = 1000;
/// Maximum size of the descriptions and offer constraints of these frameworks, in bytes.
pub const FRAMEWORK_BYTES_PER_USER_MAX: usize = 4 << 20;
/// Maximum number of items in the outboxes of these frameworks. At the limit, those with more than a few
/// cannot launch tasks.
pub const OUTBOX_PER_USER_MAX: usize = 100_000;
/// Maximum size of the tasks of a team that run or wait for an acknowledgement, in bytes. Each counts as its
/// descriptions, its statuses and 1 KiB.
pub const TASK_BYTES_PER_TEAM_MAX: usize = 256 << 20;
/// Maximum number of ended tasks that are kept per framework, as in Mesos. The oldest one is dropped first.
pub const COMPLETED_TASKS_MAX: usize = 1000;

/// A framework that has subscribed and has not been removed.
#[derive(Clone, Debug, PartialEq, Encode, Decode)]
pub struct Framework {
    /// Id of the framework.
    #[n(0)]
    pub id: FrameworkId,
    /// Description that the framework sent.
    #[cbor(n(1), with = "cbor")]
    pub spec: Arc<FrameworkSpec>,
    /// Roles for which the framework wants no offers at present.
    #[n(2)]
    pub suppressed: BTreeSet<Role>,
    /// Log position of the last change that affects planned offers: description, suppression or connection.
    #[n(3)]
    pub version: Epoch,
    /// Connection state of the framework.
    #[n(4)]
    pub connection: Connection,
    /// Outstanding offers to the framework.
    #[cbor(skip)]
    pub offers: OrdSet<OfferId>,
    /// The framework's tasks in the task table, including ended ones that wait for its acknowledgement.
    #[cbor(skip)]
    pub tasks: OrdSet<TaskId>,
    /// The framework's tasks on unreachable agents. Their ids cannot be used for new tasks.
    #[cbor(skip)]
    pub unreachable: OrdMap<TaskId, AgentId>,
    /// Events that have not been delivered yet, in log order; at most [`OUTBOX_ACTIVE_MAX`].
    #[cbor(n(5), with = "cbor")]
    pub outbox: OrdMap<OutboxPosition, Arc<OutboxItem>>,
    /// RESCIND and FAILURE items in the outbox. A full outbox drops these first.
    #[cbor(skip)]
    pub outbox_minor: OrdSet<OutboxPosition>,
    /// Position of the next item.
    #[n(6)]
    pub outbox_next: OutboxPosition,
    /// Number of items that a full outbox has dropped since the first subscription, for metrics.
    #[n(7)]
    pub outbox_dropped: u64,
    /// Ended tasks, oldest first; at most [`COMPLETED_TASKS_MAX`].
    #[cbor(n(8), with = "cbor")]
    pub completed: Vector<Arc<Task>>,
    /// Time of the first subscription, for display.
    #[n(9)]
    pub registered: WallMillis,
    /// Time of the last resubscription, for display.
    #[n(10)]
    pub reregistered: Option<WallMillis>,
    /// True if the driver of the newest subscription has aborted.
    #[n(11)]
    pub is_deactivated: bool,
    /// The demand of a stack's jobs. At feature level 1, it is the only demand of the stack.
    #[n(12)]
    pub demand: Option<Box<SlotDemand>>,
    #[cbor(n(13), default, skip_if = "cbor::is_default")]
    pub(crate) waits_of_level_1: BTreeMap<Role, demand::level_1::Wait>,
    /// The demands of a stack's services.
    #[cbor(n(14), default, skip_if = "cbor::is_default")]
    pub service_demands: Vec<SlotDemand>,
    /// The leader's last record of the framework's long waits and holds.
    #[cbor(n(15), default, skip_if = "cbor::is_default")]
    pub waits: Vec<Wait>,
}

/// Connection state of a framework.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Connection {
    /// The framework has a stream at the current leader.
    #[n(0)]
    Connected {
        /// Id of the stream.
        #[n(0)]
        stream: StreamId,
        /// Log position of the subscription.
        #[n(1)]
        epoch: Epoch,
    },
    /// The framework had a stream when the term began and may resume it. Until then, events wait in the
    /// outbox.
    #[n(1)]
    Expected {
        /// Id of the stream.
        #[n(0)]
        stream: StreamId,
        /// Log position of the subscription.
        #[n(1)]
        epoch: Epoch,
    },
    /// The framework's stream has ended.
    #[n(2)]
    Disconnected {
        /// Log position at which the stream ended.
        #[n(0)]
        epoch: Epoch,
        /// Cluster time at which the stream ended. The failover timeout starts here.
        #[n(1)]
        at: Millis,
        /// Id of the stream that ended. Part of the state, because a scheduler that resumes an older stream
        /// is not the newest instance. `None` for a removed framework.
        #[n(2)]
        last: Option<StreamId>,
    },
    /// The framework belongs to a stack. Its scheduler reads the state, so it has no stream and no outbox,
    /// and never expires.
    #[n(3)]
    BuiltIn,
}

impl Framework {
    /// Returns true if the framework can receive events now.
    pub fn is_connected(&self) -> bool {
        matches!(self.connection, Connection::Connected { .. })
    }

    /// Returns true if the framework is connected, built in, or expected to resume its stream, and is not
    /// deactivated.
    pub fn is_active(&self) -> bool {
        !self.is_deactivated && !matches!(self.connection, Connection::Disconnected { .. })
    }

    /// Returns true if the framework belongs to a stack.
    pub fn is_built_in(&self) -> bool {
        self.connection == Connection::BuiltIn
    }

    /// The current or expected stream and its subscription.
    pub fn stream(&self) -> Option<(&StreamId, Epoch)> {
        match &self.connection {
            Connection::Connected { stream, epoch } | Connection::Expected { stream, epoch } => {
                Some((stream, *epoch))
            }
            Connection::Disconnected { .. } | Connection::BuiltIn => None,
        }
    }

    /// The newest stream of the framework, even if it has ended.
    pub fn last_stream(&self) -> Option<&StreamId> {
        match &self.connection {
            Connection::Connected { stream, .. } | Connection::Expected { stream, .. } => Some(stream),
            Connection::Disconnected { last, .. } => last.as_ref(),
            Connection::BuiltIn => None,
        }
    }

    /// Returns true if the framework supports the detailed states for lost tasks (`PARTITION_AWARE`).
    pub fn is_partition_aware(&self) -> bool {
        self.spec.capabilities.has(FrameworkCapability::PartitionAware)
    }

    /// Returns true if the framework wants offers for `role` now.
    pub fn wants(&self, role: &Role) -> bool {
        self.is_active() && self.spec.roles.contains(role) && !self.suppressed.contains(role)
    }

    /// All demands of a stack.
    pub fn demands(&self) -> impl Iterator<Item = &SlotDemand> {
        self.service_demands.iter().chain(self.demand.as_deref())
    }

    /// The demands of a stack by their ids.
    pub fn claims(&self) -> BTreeMap<ClaimId, Demand> {
        let mut claims = BTreeMap::new();
        for SlotDemand { service, demand, .. } in self.demands() {
            let mut id = ClaimId { kind: demand.kind, service: service.clone(), position: 0 };
            while claims.contains_key(&id) {
                id.position += 1;
            }
            claims.insert(id, demand.clone());
        }
        claims
    }

    /// The recorded waits of a stack's service or job.
    pub fn waits_of<'a>(&'a self, service: &str) -> impl Iterator<Item = &'a Wait> {
        self.waits.iter().filter(move |wait| wait.claim.service == service)
    }

    /// The labels in the framework's description.
    fn labels(&self) -> FrameworkLabels {
        // Stacks have none, and change often.
        if self.is_built_in() {
            return FrameworkLabels::default();
        }

        let info = <FrameworkInfo as Message>::decode(self.spec.info.clone()).unwrap_or_default();
        let mut labels = BTreeMap::<_, BTreeSet<_>>::new();
        for label in info.labels.unwrap_or_default().labels {
            labels.entry(label.key).or_default().insert(label.value.unwrap_or_default());
        }
        Arc::new(labels)
    }

    /// The framework's data for the allocator.
    pub fn view(&self) -> FrameworkView {
        FrameworkView {
            id: self.id.clone(),
            name: self.spec.name.clone(),
            labels: self.labels(),
            roles: self.spec.roles.clone(),
            suppressed: self.suppressed.clone(),
            capabilities: self.spec.capabilities,
            active: self.is_active(),
            is_built_in: self.is_built_in(),
            min_allocatable: self.spec.rules.min_allocatable.clone(),
            constraints: self.spec.rules.constraints.clone(),
            version: self.version.0,
        }
    }
}

/// An event for a framework that no acknowledgement protects. It is stored until it has been delivered.
#[derive(Clone, Debug, PartialEq, Encode, Decode)]
pub enum OutboxItem {
    /// A status update from the masters, without uuid.
    #[n(0)]
    Update(#[n(0)] TaskNotification),
    /// The withdrawal of an offer.
    #[n(1)]
    Rescind(#[n(0)] OfferId),
    /// The withdrawal of an inverse offer.
    #[n(2)]
    RescindInverse(#[n(0)] OfferId),
    /// The loss of an agent or executor.
    #[n(3)]
    Failure {
        /// The agent that was lost, or the agent of the executor.
        #[n(0)]
        agent: AgentId,
        /// The executor; `None` if the whole agent was lost.
        #[n(1)]
        executor: Option<ExecutorId>,
        /// Wait status of the executor's process.
        #[n(2)]
        status: Option<i32>,
    },
    /// A status of an operation that the masters generated, without uuid.
    #[n(4)]
    Operation(#[n(0)] OperationNotification),
}

impl OutboxItem {
    /// Returns true for RESCIND and FAILURE, which a full outbox drops first because frameworks need them
    /// least.
    pub(crate) fn is_minor(&self) -> bool {
        matches!(self, Self::Rescind(_) | Self::RescindInverse(_) | Self::Failure { .. })
    }
}

/// Status of an operation that the masters generated. Contains all data for a `mesos.v1.OperationStatus`
/// without uuid.
#[derive(Clone, Debug, PartialEq, Encode, Decode)]
pub struct OperationNotification {
    /// Operation id, as chosen by the framework.
    #[n(0)]
    pub operation: OperationId,
    /// Agent of the resources; `None` if the operation was never applied.
    #[n(1)]
    pub agent: Option<AgentId>,
    /// State of the operation.
    #[n(2)]
    pub state: OperationState,
    /// Explanation for users.
    #[cbor(n(3), with = "cbor")]
    pub message: Arc<str>,
}

/// Status of a task that the masters generated. Contains all data for a `mesos.v1.TaskStatus` without uuid.
#[derive(Clone, Debug, PartialEq, Encode, Decode)]
pub struct TaskNotification {
    /// Id of the task.
    #[n(0)]
    pub task: TaskId,
    /// Agent of the task, if known.
    #[n(1)]
    pub agent: Option<AgentId>,
    /// State of the task, already translated if the framework lacks `PARTITION_AWARE`.
    #[n(2)]
    pub state: TaskState,
    /// Component that created the status.
    #[n(3)]
    pub source: Source,
    /// Reason for the state.
    #[n(4)]
    pub reason: Option<Reason>,
    /// Explanation for users.
    #[cbor(n(5), with = "cbor")]
    pub message: Arc<str>,
    /// Time at which the agent became unreachable, if that is the reason.
    #[n(6)]
    pub unreachable: Option<WallMillis>,
    /// Time at which the status was created.
    #[n(7)]
    pub at: WallMillis,
}

/// A removed framework. Its id cannot subscribe again.
#[derive(Clone, Debug, PartialEq, Encode, Decode)]
pub struct RemovedFramework {
    /// Log position at which the framework was removed.
    #[n(0)]
    pub epoch: Epoch,
    /// Cluster time at which the framework was removed.
    #[n(1)]
    pub at: Millis,
    /// Wall-clock time at which the framework was removed, for display.
    #[n(2)]
    pub wall: WallMillis,
    /// Last record of the framework with its ended tasks. Kept only for the most recently removed frameworks.
    #[cbor(n(3), with = "cbor")]
    pub record: Option<Arc<Framework>>,
}

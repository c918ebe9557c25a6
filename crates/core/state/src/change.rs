//! Changes of the state, in order. Every replica updates its indexes, event streams and metrics from them.
//! Each of these can also be rebuilt from a state.

use std::sync::Arc;

use mesarch_types::{
    AgentId, FrameworkId, Millis, OfferId, Reason, Role, Source, TaskId, TaskState, resource::Resources,
};

use crate::{QuotaAdjustment, command::ExecutorKey, model::AuditRecord};

/// One change. A change names the entity and does not copy it. Readers look up the entity in the state after
/// the change, unless the entity has been removed.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// A new leader's term began.
    TermBegan,
    /// An agent was added, or its description, attachment or activation changed.
    Agent(AgentId),
    /// An agent was removed (unreachable, gone or down for maintenance).
    AgentRemoved(AgentId),
    /// A framework was added, or its description, roles, suppression or connection changed.
    Framework(FrameworkId),
    /// A framework was removed.
    FrameworkRemoved(FrameworkId),
    /// The offer filters of a framework for these roles were removed.
    Revived {
        /// The framework.
        framework: FrameworkId,
        /// The roles; empty means all.
        roles: Vec<Role>,
    },
    /// Resources of an agent are now held by a framework, by an offer or by a task or executor.
    Taken(Holding),
    /// Resources of an agent are free again.
    Released {
        /// The released resources and their former holder.
        holding: Holding,
        /// The way in which the resources became free.
        how: Released,
    },
    /// Resources that a framework holds were converted. The agent's new total is reported as a separate
    /// change.
    Converted {
        /// The consumed resources and their holder.
        holding: Holding,
        /// The resulting resources, without an allocated role.
        made: Resources,
    },
    /// An offer was issued.
    OfferAdded(OfferId),
    /// An offer ended.
    OfferRemoved {
        /// Id of the offer.
        offer: OfferId,
        /// Recipient of the offer.
        framework: FrameworkId,
        /// Agent that has the resources.
        agent: AgentId,
    },
    /// A framework accepted or declined an offer that no longer exists.
    AnsweredLate(FrameworkId),
    /// An inverse offer was issued.
    InverseOfferAdded {
        /// Recipient of the inverse offer.
        framework: FrameworkId,
        /// Agent that the framework is asked to leave.
        agent: AgentId,
    },
    /// An inverse offer was answered or withdrawn.
    InverseOfferRemoved {
        /// Recipient of the inverse offer.
        framework: FrameworkId,
        /// Agent that the framework was asked to leave.
        agent: AgentId,
        /// Cluster time until which the framework wants no further inverse offer for the agent; `None` if the
        /// framework did not answer.
        until: Option<Millis>,
    },
    /// A task was added.
    TaskAdded(FrameworkId, TaskId),
    /// The newest state of a task changed, or a status update was recorded.
    TaskUpdated {
        /// Owner of the task.
        framework: FrameworkId,
        /// Id of the task.
        task: TaskId,
        /// The new state.
        state: TaskState,
    },
    /// A task ended, was refused, or became unreachable. Each of these happens once to a task. For metrics
    /// only: the other changes describe the effect on the state.
    TaskOutcome {
        /// The state that the framework receives.
        state: TaskState,
        /// The side that determined the state.
        source: Source,
        /// The reason, if there is one.
        reason: Option<Reason>,
    },
    /// The kernel has killed processes of a task for lack of memory.
    OomKills {
        /// The task's framework.
        framework: FrameworkId,
        /// Id of the task.
        task: TaskId,
        /// Number of newly recorded kills.
        count: u32,
    },
    /// A task was removed from the task table. It may still be in its framework's history.
    TaskRemoved(FrameworkId, TaskId),
    /// An executor was added.
    ExecutorAdded(ExecutorKey),
    /// An executor was removed.
    ExecutorRemoved(ExecutorKey),
    /// The slots of a top-level role with a quota are charged this much more or less than they hold.
    QuotaAdjusted(Role, QuotaAdjustment),
    /// Weights, quotas, priorities, the whitelist or the policy changed.
    AllocationSettings,
    /// A record was added to the audit trail.
    Audited(Arc<AuditRecord>),
    /// The stack with this name was changed or removed, or its tasks, offers or agents changed.
    Stack(Arc<str>),
}

/// Resources of one agent that a framework holds for one of its roles.
#[derive(Clone, Debug, PartialEq)]
pub struct Holding {
    /// The framework that holds the resources.
    pub framework: FrameworkId,
    /// Role for which the framework holds them.
    pub role: Role,
    /// Agent that has the resources.
    pub agent: AgentId,
    /// The resources, without an allocated role.
    pub resources: Resources,
}

/// The way in which resources became free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Released {
    /// The framework declined them, or did not use them in an ACCEPT. They are not offered to the same
    /// framework and role before the next allocation interval and before `until`.
    Refused {
        /// Cluster time at which the offer filter ends. There is no filter if this time is not in the future.
        until: Millis,
    },
    /// A task or executor ended, an offer was withdrawn or lost, or a framework was removed. The resources
    /// are offered again at once.
    Freed,
}

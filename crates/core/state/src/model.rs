//! Entities of the state: agents, frameworks, tasks, executors and offers, and a bounded number of removed
//! ones.
//!
//! Entities are plain values behind `Arc`s in ordered maps that share their structure. A clone of the state
//! is therefore cheap, and a change copies only the entities that it touches.

mod agent;
mod audit;
mod framework;
pub(crate) mod ledger;
mod maintenance;
mod operation;
mod policy_script;
mod problem;
mod security;
pub mod stack;
mod task;
mod task_history;
mod term;

pub use agent::{
    Administration, Agent, AgentEvent, AgentEventKind, Attachment, Converted, Drain, DrainState, Excuse,
    ForgettingKey, GoneAgent, Silence, UnreachableAgent, Zone,
};
pub use audit::{
    AUDIT_RECORDS_MAX, AUDIT_RECORDS_OF_USERS_MAX, AUDIT_RECORDS_PER_USER_MAX, AuditRecord, EXEC_ACTION,
    EXEC_RECORDS_MAX, Origin,
};
pub use framework::{
    COMPLETED_TASKS_MAX, Connection, FRAMEWORK_BYTES_PER_USER_MAX, FRAMEWORKS_PER_USER_MAX, Framework,
    OUTBOX_ACTIVE_MAX, OUTBOX_MAX, OUTBOX_PER_USER_MAX, OperationNotification, OutboxItem, RemovedFramework,
    TASK_BYTES_PER_TEAM_MAX, TaskNotification,
};
pub use ledger::{Holder, Ledger};
pub use maintenance::{InverseAnswer, InverseOffer, Machine, MachineId, MachineMode};
pub(crate) use maintenance::{InverseOfferKey, Maintenance};
pub use operation::{OPERATION_BYTES_PER_USER_MAX, OPERATIONS_MAX, Operation};
pub(crate) use policy_script::POLICY_EVENTS_MAX;
pub use policy_script::{PolicyEvent, PolicyFault, PolicyScript};
pub use problem::{PRESENT_PROBLEMS_MAX, ProblemRecord, ProblemReport, updated_problems};
pub use security::{
    AGENT_KEYS_MAX, AgentKey, CREDENTIALS_MAX, Credential, ISSUERS_MAX, JOIN_TOKENS_MAX, KeyFingerprint,
    NODE_IDS_MAX, NodeIdStatus, REMOVED_NAMES_MAX, RULES_PER_ISSUER_MAX, Revocation, SECRETS_MAX,
    SIGN_IN_TOKENS_MAX, Security, SignIn, StoredAuthority, StoredJoinToken, StoredSecret,
    TEAM_SECRET_BYTES_MAX, TEAM_SECRETS_MAX, TEAMS_MAX, TEAMS_PER_USER_MAX, USERS_MAX, USERS_PER_ISSUER_MAX,
    User, Verifier,
};
pub(crate) use task::Undelivered;
pub use task::{Executor, Kill, Offer, OomEvent, Report, STATUSES_PER_TASK_MAX, Task, TaskGroup};
pub use term::{Election, MasterEvent, MasterHost, TermStart};

/// Key of a task: its framework and its id.
pub type TaskKey = (mesarch_types::FrameworkId, mesarch_types::TaskId);

/// Key of an operation: its framework and its id.
pub type OperationKey = (mesarch_types::FrameworkId, mesarch_types::OperationId);

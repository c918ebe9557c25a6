//! Results of commands for their proposers. A rejection is an outcome, because all replicas agree on it.

use mesarch_types::{
    AgentId, ConversionError, Epoch, FrameworkId, LaunchId, OfferId, QuotaError, Role, StreamId, TaskId,
};

use crate::{
    allocation_policy::ENTRIES_MAX,
    model::{
        FRAMEWORK_BYTES_PER_USER_MAX, FRAMEWORKS_PER_USER_MAX, MachineId,
        stack::{Consent, Pause, Receipt},
    },
};

/// The answer to one command.
#[derive(Clone, Debug, PartialEq, strum::Display)]
#[strum(serialize_all = "snake_case")]
pub enum Outcome {
    /// The command was applied; there is no further result.
    Done,
    /// The new term has begun.
    TermBegun,
    /// The agent is attached.
    AgentAttached {
        /// Id of the agent, new or existing.
        agent: AgentId,
    },
    /// The framework is subscribed.
    Subscribed {
        /// Id of the framework, new or existing.
        framework: FrameworkId,
        /// Log position that identifies this subscription.
        stream: Epoch,
        /// Id of the stream: the requested one, or the one that was resumed.
        id: StreamId,
        /// True if the previous stream was resumed and its offers stay valid.
        resumed: bool,
    },
    /// Results of the planned offers, in order.
    Issued(Vec<Result<OfferId, OfferRefusal>>),
    /// Results of the launches, in order.
    Accepted(Vec<LaunchResult>),
    /// Results of the status updates, in order.
    Recorded(Vec<Result<(), UpdateRefusal>>),
    /// Results of the acknowledgements, in order.
    Acknowledged(Vec<Result<(), AckRefusal>>),
    /// An operator's change was applied.
    Changed {
        /// Number of offers that were withdrawn for the change.
        rescinded: u32,
    },
    /// A stack was changed.
    StackChanged(Receipt),
    /// An operator's change conflicts with the current state. Nothing was changed.
    #[strum(to_string = "denied: {0}")]
    Denied(OperatorError),
    /// The command was rejected. Nothing was changed.
    #[strum(to_string = "refused: {0}")]
    Refused(CommandRejection),
}

/// Reason why an operator's change is not possible. The message names the field and the limit.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[expect(missing_docs, reason = "the text says it, and the fields are what it names")]
pub enum OperatorError {
    #[error("quota of {role}: {error}")]
    Quota { role: Role, error: QuotaError },
    #[error("role: {0} has a quota already")]
    HasQuota(Role),
    #[error("role: {0} has no quota")]
    HasNoQuota(Role),
    #[error("agent: there is no {0}")]
    UnknownAgent(AgentId),
    #[error("agent: {0} has not reported its resources since the restore; try again when it is connected")]
    AgentNotBack(AgentId),
    #[error("resources: {0}")]
    Conversion(ConversionError),
    #[error("agent: {0} is not deactivated")]
    NotDeactivated(AgentId),
    #[error("agent: {0} is being drained; it can be reactivated once its tasks have ended")]
    Draining(AgentId),
    #[error(
        "task: the agent of {0} is unreachable; stop the task when the agent is back, or mark the agent gone"
    )]
    TaskUnreachable(TaskId),
    #[error("machine: {0} is down and must stay in the schedule until its maintenance is stopped")]
    MachineDown(MachineId),
    #[error("machine: {0} is not draining: it is not in the maintenance schedule, or down already")]
    NotScheduled(MachineId),
    #[error("machine: {0} is not down")]
    NotDown(MachineId),
    #[error(transparent)]
    Security(#[from] SecurityError),
    #[error(transparent)]
    Stack(#[from] StackError),
}

/// Reason why a change of a stack is not possible.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text says it, and the fields are what it names")]
pub enum StackError {
    #[error("another request has changed the stack meanwhile; try again")]
    Outdated,
    #[error("the stack is being removed; try again when it is gone")]
    Removing,
    #[error("the change puts data at risk that the request does not name")]
    NeedsConsent(Vec<Consent>),
    #[error("the stack is {0}; `mesarch stack resume` continues it")]
    Paused(Pause),
    #[error("the stack has no {0} {1:?}")]
    Unknown(&'static str, String),
    #[error("agent: {0} is unknown or unreachable")]
    AgentAbsent(AgentId),
    #[error(
        "services.{service}: deploy.mode: cannot change from {from} to {to}, also not through `restart` or `depends_on`; remove the service first, or rename it"
    )]
    ModeChanged { service: String, from: &'static str, to: &'static str },
    #[error("{0} is global, so it has one instance on each matching agent and cannot be scaled")]
    Global(String),
    #[error("run {0} has not ended, and the job allows no overlap; wait, or use `mesarch job stop`")]
    RunActive(u32),
    #[error("{0} has not been rolled out; `mesarch stack status` shows why")]
    NotRolledOut(String),
    #[error("the job {0} has 0 replicas, so a run would do nothing; `mesarch service scale` changes that")]
    NoReplicas(String),
    #[error(
        "cannot repeat only the failed tasks of {job}, because {reason}; `mesarch job run` runs all tasks"
    )]
    NoRerun { job: String, reason: &'static str },
    #[error(
        "services.{service}: ports: another stack publishes {port}; choose another port, or use a proxy such as Traefik"
    )]
    PortTaken { service: String, port: u16 },
    #[error(
        "services.{service}: ports: {port} is published on every agent; choose another port, or first deploy its stack without it"
    )]
    PortOnEveryAgent { service: String, port: u16 },
    #[error(
        "{0} is a job; `mesarch job stop` ends its runs, and `mesarch service scale {0} 0` suspends its schedule"
    )]
    NoService(String),
    #[error(
        "{0} is global, so each agent has its own data; `mesarch exec` runs a command beside one instance"
    )]
    DataPerAgent(String),
    #[error(
        "{service} cannot start while the command {job} may write its data; wait for its end, or run \
         `mesarch job stop {job}`"
    )]
    CommandWritesData { service: String, job: String },
    #[error(
        "the run may get outdated data, because the stack has used {volume} since the backup; first roll out \
         the newest file, or give up that data with `mesarch stack resume {stack} --allow data:{volume}`"
    )]
    RunLacksData { stack: String, volume: String },
    #[error(
        "several replicas of {service} would write the same files in {data}, which destroys a database. Keep \
         one replica (`mesarch service scale {stack}/{service} 1`), or mount the data with `:ro`. If the program is made for shared files, add this line to \
         the service, and deploy: `x-mesarch: {{ replicas_share_data: true }}`"
    )]
    ReplicasWriteData { stack: String, service: String, data: String },
    #[error("{value} {what} exceed the limit of {max}")]
    Limit { what: &'static str, value: usize, max: usize },
}

/// Reason why a change of the CA, users, join tokens or secrets is not possible.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text says it")]
pub enum SecurityError {
    #[error("the cluster has no CA, because its leader runs with --insecure")]
    NoAuthority,
    #[error("another request has changed the CA meanwhile")]
    AuthorityChanged,
    #[error("there is no {0} {1:?}")]
    Unknown(&'static str, String),
    #[error("the user {0:?} exists already; `mesarch user reset` gives it a new token")]
    UserExists(String),
    #[error("the last local administrator cannot be removed; add another one first")]
    LastAdmin,
    #[error("at most {max} {what} can exist; remove others first")]
    Full { what: &'static str, max: usize },
    #[error(
        "the key belongs to another agent; to join as a new one, choose \
         another work directory, and keep this one, which may hold volumes"
    )]
    KeyInUse,
    #[error(
        "the join token is wrong, was removed or has expired; `mesarch join-token create` prints a new one"
    )]
    InvalidToken,
    #[error("the join token has expired; `mesarch join-token create` prints a new one")]
    TokenExpired,
    #[error("other machines have used up the join token; `mesarch join-token create` prints a new one")]
    TokenUsed,
    #[error(
        "the masters do not know the key of this agent, or have revoked it; start it with --join and a token from `mesarch \
         join-token create agent`"
    )]
    TokenNeeded,
    #[error(
        "master {0} was removed, and its id is never used again; a new master needs a new node id and an empty data directory"
    )]
    NodeIdRetired(u64),
    #[error("another master has just been admitted with the node id {0}")]
    NodeIdTaken(u64),
    #[error("the team {0:?} exists already with another Unix user")]
    TeamExists(String),
    #[error("the team {0:?} has this Unix user already; each team and each user needs its own")]
    UnixUserTaken(String),
    #[error("the user {0:?} has this Unix user already; each team and each user needs its own")]
    UnixUserOfUser(String),
    #[error("only members of teams have a Unix user of their own; add {0:?} with `mesarch team join` first")]
    NoMember(String),
    #[error(
        "a user {0:?} was removed, and a new one would get its frameworks, reservations and ACL rules; choose another name, or add \
         --inherit if it is the same user"
    )]
    UserWasRemoved(String),
    #[error(
        "the removed team {0:?} had this name or Unix user, and the new team would get its volumes, ended tasks and sandboxes; choose \
         another one, or add --inherit if it is the same team"
    )]
    TeamWasRemoved(String),
    #[error("the framework {0} has a role of the team; stop its work with `mesarch teardown` first")]
    TeamInUse(FrameworkId),
    #[error("the stack {0} belongs to the team; remove it with `mesarch stack rm {0}` first")]
    TeamHasStack(String),
    #[error(
        "the agent {0} has reservations or volumes of the team; destroy the volumes, and run `mesarch unreserve`"
    )]
    TeamHasReservations(AgentId),
    #[error("administrators and read-only users cannot be members of teams")]
    CannotBeMember,
    #[error("this key belongs to the agent {0}; `mesarch gone` removes the agent and revokes its key")]
    AgentRegistered(AgentId),
    #[error("the issuer {0:?} has this name, or this URL and audience; to change it, remove it first")]
    IssuerExists(String),
    #[error("an administrator has just removed the issuer or one of its rules; sign in again")]
    RuleRemoved,
}

/// Result of launching one task of an ACCEPT.
#[derive(Clone, Debug, PartialEq)]
pub enum LaunchResult {
    /// The task was launched, and is STAGING under this launch id.
    Launched(LaunchId),
    /// The framework already has a live task with this id. The framework receives its known state, and
    /// nothing is launched.
    AlreadyLive(TaskId),
    /// The task was not launched. The framework receives the reason in a status update.
    Refused(LaunchRefusal),
}

/// Reason why a task was not launched.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text says it")]
pub enum LaunchRefusal {
    #[error("the task's description is invalid")]
    Invalid,
    #[error("the ACLs do not allow the task or its group")]
    Unauthorized,
    #[error("the framework has not acknowledged the end of the earlier task with this id")]
    DuplicateId,
    #[error("the task group is invalid")]
    InvalidGroup,
    #[error("an offer is no longer valid, or the offers are not all of one agent and one role")]
    InvalidOffers,
    #[error("the task and its executor need more resources than the offers have left")]
    Resources,
    #[error("another executor with the same id runs on the agent")]
    ExecutorDiffers,
    #[error("the executor is being shut down")]
    ExecutorEnding,
}

/// Reason why a planned offer was not issued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text says it")]
pub enum OfferRefusal {
    #[error("the framework, or its roles, changed since the plan")]
    FrameworkChanged,
    #[error("the agent changed since the plan")]
    AgentChanged,
    #[error("the whitelist or a guarantee changed since the plan")]
    PolicyChanged,
    #[error("the agent has too few free resources")]
    Resources,
    #[error("the offer would exceed the role's quota limit")]
    Quota,
}

/// Reason why a status update was not recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text says it")]
pub enum UpdateRefusal {
    #[error("no such task, or an earlier launch of it")]
    UnknownTask,
    #[error("recorded before and not yet acknowledged")]
    Pending,
    #[error("recorded and acknowledged before")]
    Acknowledged,
    #[error("an earlier update of the task is not yet acknowledged")]
    OutOfOrder,
    #[error("the framework must first acknowledge other updates")]
    MustWait,
    #[error("the framework is removed")]
    FrameworkRemoved,
    #[error("the agent is unknown")]
    AgentUnknown,
}

/// Reason why an acknowledgement had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text says it")]
pub enum AckRefusal {
    #[error("no such task on that agent")]
    UnknownTask,
    #[error("not the uuid of the task's pending update")]
    NotPending,
}

/// Reason why a whole command was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text says it")]
pub enum CommandRejection {
    #[error("the log belongs to another cluster")]
    WrongCluster,
    #[error("the incarnation is older than the current one")]
    StaleIncarnation,
    #[error("the feature level is not above the current one")]
    StaleLevel,
    #[error("no such framework")]
    UnknownFramework,
    #[error("Framework has been removed")]
    FrameworkRemoved,
    #[error("the framework's principal cannot change")]
    PrincipalChanged,
    #[error("the framework's user cannot change")]
    UserChanged,
    #[error("the framework's checkpoint setting cannot change")]
    CheckpointChanged,
    #[error("a newer subscription exists")]
    StaleStream,
    #[error("{}", crate::effect::FAILED_OVER)]
    FailedOver,
    #[error("the framework is subscribed again")]
    Resubscribed,
    #[error("a role is not among the framework's roles")]
    UnknownRole,
    #[error("no such agent")]
    UnknownAgent,
    #[error("the agent has a newer link")]
    StaleLink,
    #[error("the agent has registered with another nonce")]
    WrongNonce,
    #[error("the agent must send its inventory")]
    InventoryNeeded,
    #[error(
        "the agent has fewer resources than its reservations and volumes use; restore its resources, or remove reservations and volumes"
    )]
    Shrunk,
    #[error(
        "the agent has new static reservations for a team, which would count against its quota; start it with the earlier resources, \
         and use `mesarch reserve`"
    )]
    ReservesForTeam,
    #[error("an operator marked the agent gone")]
    AgentGone,
    #[error("the agent's machine is down for maintenance")]
    MachineDown,
    #[error("no such task")]
    UnknownTask,
    #[error("no such operation, or not the uuid of its last status")]
    UnknownOperation,
    #[error("no such executor")]
    UnknownExecutor,
    #[error("a newer launch starts the executor again")]
    StaleExit,
    #[error("at most {ENTRIES_MAX} {0} can exist; remove others first")]
    Full(&'static str),
    #[error(
        "a user may have at most {FRAMEWORKS_PER_USER_MAX} frameworks, with {FRAMEWORK_BYTES_PER_USER_MAX} bytes of descriptions; \
         tear one down first"
    )]
    UserHasTooManyFrameworks,
    #[error("the framework or its principal belongs to a stack; `mesarch stack rm` removes a stack")]
    BuiltIn,
    #[error("the step of the stack is out of date: {0}")]
    StaleStep(&'static str),
}

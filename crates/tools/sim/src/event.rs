//! Events of the simulation.

use std::sync::Arc;

use mesarch_agent_core::{MasterMessage, Run, ToMaster};
use mesarch_leader_core::ProposalId;
use mesarch_services_core::Survey;
use mesarch_state::{Command, command::OutboxPosition};
use mesarch_types::{
    AgentId, Epoch, FencingToken, FrameworkId, Millis, OfferId, OperationId, StreamId, TaskId, TaskState,
    UpdateUuid,
};

use crate::{people::Request, scenario::Step};

/// Number of an agent's connection to a leader. Numbers increase.
pub(crate) type ConnId = u64;

/// A scheduled event.
#[derive(Clone, Debug)]
pub(crate) enum Event {
    /// A quorum has stored a proposal.
    Commit { term: u64, proposer: Proposer, command: Command },
    /// A proposal did not get into the log.
    QueueFull { term: u64, id: ProposalId },
    /// The leader receives the entries that were applied but held back.
    Drain { term: u64 },
    /// A new leader is elected.
    Election,
    /// An agent's message arrives at the leader.
    Up { conn: ConnId, message: ToMaster },
    /// A leader's message arrives at the agent.
    Down { conn: ConnId, fence: FencingToken, index: u64, message: Box<MasterMessage> },
    /// A stalled connection breaks.
    Broken { agent: usize, conn: ConnId },
    /// A message from a broken connection arrives late at the leader.
    LateUp { conn: ConnId, message: ToMaster },
    /// A message from a broken connection arrives late at the agent.
    LateDown { conn: ConnId, fence: FencingToken, index: u64, message: Box<MasterMessage> },
    /// A ping arrives at the agent.
    Ping { conn: ConnId, number: u64 },
    /// The answer to a ping arrives at the leader.
    Pong { conn: ConnId, number: u64 },
    /// The leader notices that a connection is gone.
    LeaderEndGone { conn: ConnId },
    /// The agent notices that its connection is gone.
    AgentEndGone { agent: usize, conn: ConnId },
    /// An agent tries to connect to the leader.
    Connect { agent: usize },
    /// An agent's process restarts.
    Start { agent: usize },
    /// An agent that is shut down tries to report that, until a deadline.
    ReportShutdown { agent: usize, deadline: Millis },
    /// An executor acts.
    Executor { agent: usize, run: Run, act: Act },
    /// A scheduler tries to subscribe.
    Subscribe { scheduler: usize },
    /// A scheduler's call arrives at the leader.
    Call { scheduler: usize, call: Call },
    /// An event arrives at a scheduler.
    Tell { scheduler: usize, epoch: Epoch, news: News },
    /// Outbox events were written to a stream.
    Written { framework: FrameworkId, epoch: Epoch, position: OutboxPosition },
    /// The leader notices that a stream broke.
    StreamGone { framework: FrameworkId, epoch: Epoch },
    /// An erratic scheduler makes a random call.
    Improvise { scheduler: usize },
    /// A step of the scenario is due.
    Step(Box<Step>),
    /// A person repeats a request.
    Repeat { request: Request, command: Command },
    /// The promises are checked.
    Observe,
    /// The scheduler of a stack decides.
    Decide { stack: Arc<str> },
    /// The leader has the agents' answers about the volumes of a stack.
    Surveyed { term: u64, stack: Arc<str>, survey: Survey },
}

/// The component that waits for the result of a proposal.
#[derive(Clone, Debug)]
pub(crate) enum Proposer {
    /// The leader.
    Leader(ProposalId),
    /// A subscribing scheduler.
    Subscriber(usize),
    /// A scheduler's call, which gets no result.
    Caller,
    /// The scheduler of a stack.
    Stack(Arc<str>),
    /// An operator, or the user of a stack.
    Person(Request),
}

/// Action of an executor.
#[derive(Clone, Debug)]
pub(crate) enum Act {
    /// Opens its event stream.
    Subscribe,
    /// Changes the state of a task.
    Advance(TaskId, TaskState),
    /// Reports a new result of a health check.
    Check(TaskId, bool),
    /// The process ends.
    Exit,
    /// The process ends, unless it has got another task.
    ExitIfIdle,
    /// The agent notices the end of the process.
    Reaped,
}

/// A call of a scheduler.
#[derive(Clone, Debug)]
pub(crate) enum Call {
    /// Sent once.
    Command(Command),
    /// Sent again later if there is no leader.
    Insist(Command),
}

/// An event for a scheduler.
#[derive(Clone, Debug)]
pub(crate) enum News {
    /// SUBSCRIBED.
    Subscribed { framework: FrameworkId, stream: StreamId, resumed: bool },
    /// The framework has been removed.
    Removed,
    /// OFFERS with one offer.
    Offer(OfferId),
    /// RESCIND.
    Rescind(OfferId),
    /// UPDATE with a uuid.
    Update { task: TaskId, uuid: UpdateUuid, state: TaskState, agent: AgentId },
    /// UPDATE without a uuid.
    Status { task: TaskId, state: TaskState },
    /// UPDATE_OPERATION_STATUS with a uuid.
    Operation { operation: OperationId, uuid: UpdateUuid },
    /// FAILURE, or an operation status without a uuid.
    Failure,
    /// The stream ended.
    Closed,
}

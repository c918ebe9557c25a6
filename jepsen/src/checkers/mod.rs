//! The guarantees that every run must keep, and the checkers that search for violations.
//!
//! [`Promise`] lists the guarantees, and a checker returns an [`Anomaly`] for each violation. Most checkers
//! are pure functions of the finished history. Only `disk_audit` and `leaks` inspect the cluster itself, and
//! `diagnosis` also records the answers that it checks later.
//!
//! | module | content |
//! |---|---|
//! | [`tasks`] | each accepted task runs once and reports its end; no resource is given away twice |
//! | [`event_streams`] | all operators get the same changes of tasks, each once and in order |
//! | [`registers`] | weights and quotas are linearizable registers |
//! | [`linearizability`] | the search for a valid order of the operations on one register |
//! | [`stale_reads`] | a stale read shows exactly the log up to its index |
//! | [`membership`] | each list of members follows from the changes before it |
//! | [`stacks`] | a stack starts and stops the same programs as without faults |
//! | [`service`] | the clients of a service see only the permitted effect of a fault |
//! | [`preemption`] | started tasks fit on their agent, only borrowers are preempted, and they run again |
//! | [`liveness`] | in every run: the cluster commits during faults, with few elections |
//! | [`diagnosis`] | in every run: `mesarch status` names the sick part |
//! | [`disk_audit`] | in every run: all masters hold the same log and state |
//! | [`lost_entries`] | in every run: a master stops if it has lost confirmed entries, and only then |
//! | [`leaks`] | in every run: memory and disk use are bounded, and no executor remains |

pub(crate) mod diagnosis;
pub(crate) mod disk_audit;
pub(crate) mod event_streams;
pub(crate) mod leaks;
mod linearizability;
pub(crate) mod liveness;
pub(crate) mod lost_entries;
pub(crate) mod membership;
pub(crate) mod preemption;
pub(crate) mod registers;
pub(crate) mod service;
pub(crate) mod stacks;
pub(crate) mod stale_reads;
pub(crate) mod tasks;

/// A broken guarantee.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Anomaly {
    /// The guarantee that is broken.
    pub(crate) promise: Promise,
    /// Subject of the anomaly, for example a task, an agent or a register.
    pub(crate) about: String,
    /// The observation that breaks the guarantee.
    pub(crate) seen: String,
}

/// Guarantees that every history must keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Promise {
    /// The cluster knows every accepted task from its acceptance on.
    AcceptedIsKnown,
    /// A refused task never becomes visible.
    RefusedIsNot,
    /// No task runs twice, and a finished task ran to its end.
    RunsOnce,
    /// No other state follows a terminal update.
    TerminalIsFinal,
    /// Every accepted task ends with a terminal update, normally TASK_FINISHED.
    ///
    /// Four kinds of tasks may fail or be dropped instead: a task that did not start because its agent was
    /// killed, a task that did not start because its agent stayed away from a new leader for too long, a task
    /// that did not start because its agent's disk was full, and a task that was ended by a reboot of its
    /// agent's machine.
    EveryTaskEnds,
    /// Updates arrive one at a time, each until its acknowledgement. No update is repeated after the next one
    /// arrived.
    UpdatesInOrder,
    /// The event stream of an operator has every change once, in the order of the log.
    CompleteStreams,
    /// No agent's used and offered resources exceed its total.
    NothingTwice,
    /// The operations on a register are linearizable: one order explains all answers, and each operation
    /// takes effect between its start and its end.
    Linearizable,
    /// An added member stays in the cluster until its removal begins. A removed member never returns.
    Members,
    /// A stale read shows exactly the log up to its index. While a master runs, its index never decreases.
    StaleAsItSays,
    /// The masters' disks hold the same log, with one leader in each term, and the same state at each index.
    OneLog,
    /// A master stops permanently if it has lost entries that it had confirmed to the current leader. No
    /// master with intact files reports such a loss.
    DetectsLostEntries,
    /// The memory and disk use of masters is bounded, and no executor outlives its tasks.
    Bounded,
    /// The cluster recovers after every fault. Until then, only processes that the fault hits may end.
    ComesBack,
    /// While a majority of the masters works, and reaches each other and the clients, the cluster commits
    /// every few seconds, whatever is wrong with the other masters.
    KeepsCommitting,
    /// A fault causes only a few elections, also if all masters have it.
    FewTerms,
    /// While the cluster must commit, an operator can save a backup, and a new framework can run a task,
    /// whatever other frameworks do with their offers.
    KeepsServing,
    /// While a fault harms the workload, `mesarch status` names the sick part. After the fault, it names no
    /// problem.
    TrueStatus,
    /// Each change of a stack ends, and starts and stops the same programs as in a run without faults.
    AsQuietRun,
    /// A service has at most N + P instances. A slot has at most two, or one with stop-first.
    FewInstances,
    /// An update keeps N instances ready, or N − P with stop-first. With start-first, the successor is stable
    /// first.
    StaysReady,
    /// Each scheduled time of a job starts exactly one run.
    OneRunPerTime,
    /// Requests to a service fail only shortly after a fault of a worker, or at the port of this worker. An
    /// agent that is cut from the masters closes its port.
    ServesClients,
    /// After a fault of a worker, all replicas of a service serve again in time. After the return of the
    /// worker, no surplus instance serves.
    RepairsService,
    /// No instance is replaced unless a fault has made it unusable.
    KeepsInstances,
    /// The tasks that have started and not ended never need more than their agent has.
    TasksFit,
    /// Regular work is never preempted.
    RegularIsKept,
    /// A preempted task of a job runs again when there is room, even if it has only one attempt.
    VictimRunsAgain,
}

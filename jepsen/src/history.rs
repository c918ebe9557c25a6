//! The history of a run: all operations, updates and faults, in the order in which the test observed them.

use std::{
    collections::BTreeMap,
    fmt::Write,
    net::IpAddr,
    path::Path,
    sync::Arc,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use mesarch_client::v1::{TaskState, TaskStatus, task_status::Reason};
use parking_lot::Mutex;

use crate::checkers::{
    diagnosis::Diagnosis,
    event_streams::StreamEvent,
    liveness::Phase,
    lost_entries::ResetOutcome,
    service::{Reply, WorkerFault},
};

/// Outcome of an operation. The README says what a checker may conclude from each one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The operation began.
    Invoke,
    /// The operation was done.
    Ok,
    /// The operation was not done and never will be.
    Fail,
    /// The operation may have been done, or may still be done later.
    Unknown,
    /// Not an operation, but an observation, or an action of the test on the cluster.
    Info,
}

/// Content of a history entry.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Event {
    /// ACCEPT call that launches these tasks.
    Accept { tasks: Vec<String> },
    /// ACKNOWLEDGE call for an update.
    Acknowledge { task: String, uuid: String },
    /// RECONCILE call for these tasks.
    Reconcile { tasks: Vec<String> },
    /// UPDATE event that reached the framework.
    StatusReceived(ReportedStatus),
    /// An event in the stream that an operator gets from this master.
    Streamed { master: String, event: StreamEvent },
    /// An agent's resources in `/state`; `allocated` is the sum of used and offered resources.
    AgentResources { agent: String, resource: &'static str, total: f64, allocated: f64 },
    /// An agent's resources in `/state` if a value is missing.
    Unreadable { agent: String, resource: &'static str },
    /// Start of a fault, or the description of a finished one.
    Fault { what: String },
    /// The process of a master is about to end, or has just ended. The master may restart.
    MasterEnds { node: String },
    /// The process of an agent is about to be killed. The agent restarts.
    AgentEnds { node: String },
    /// An agent's machine reboots, which ends everything that runs on it.
    AgentReboots,
    /// The framework's scheduler ends and loses everything that it did not write down. Another scheduler
    /// takes over.
    FrameworkEnds,
    /// Agents may be unable to reach the serving masters for longer than an election takes.
    AgentsAway,
    /// Every agent is attached again.
    AgentsBack,
    /// A task begins to fill the disk of an agent, which may refuse launches from now on.
    AgentDiskFull,
    /// Every agent has disk space again.
    AgentDiskFree,
    /// All masters have ended, and others continue from a backup. They forget everything that came after it.
    Restored,
    /// A fault changes files that this master has synced, so it may lose confirmed entries.
    DiskAltered { master: String },
    /// A master was started on an older copy of its disk.
    StartedAfterReset { master: String, outcome: ResetOutcome },
    /// The cluster completed an operation; `after` is the time since the end of the fault.
    ClusterRecovered { after: Duration },
    /// The faults change, and with them the time within which the cluster must commit.
    Phase(Phase),
    /// A change of the commit probe is committed. `sent` is the time of its request.
    Committed { sent: Duration },
    /// A master reports its term.
    Term(u64),
    /// The commit probe sends no more requests.
    ProbeEnds,
    /// A request of several steps during a fault, such as a backup. `took` is `None` if it failed or was
    /// given up.
    Request { phase: String, what: &'static str, took: Option<Duration>, within: Duration },
    /// Runs of `mesarch status`. `took` is `None` if none had the expected answer; `last` is the last other
    /// answer.
    Diagnosis { phase: String, expected: Diagnosis, took: Option<Duration>, last: String },
    /// Operation on a role's weight or quota, used as a register. `by` is the master that answered; it is
    /// empty until the answer arrives.
    Register { key: String, op: Op, by: String },
    /// Change of the membership of a master that joins and leaves.
    Member { node: u64, step: Step },
    /// Request for the list of members. In the answer, `members` maps each node id to true if the member
    /// votes.
    MemberList { members: Option<BTreeMap<u64, bool>> },
    /// Change of a stack, from the request to the end of its rollout.
    Stack { what: String },
    /// A client's request to the published port of the agent `through` has ended.
    Reply { sent: Duration, through: IpAddr, reply: Reply },
    /// A fault of a worker is about to begin.
    WorkerFaultBegins(WorkerFault),
    /// The fault of the worker has ended, and the service works through every agent again.
    WorkerFaultEnded,
    /// An operator's request that did not succeed in time.
    Stuck { what: String },
    /// Read of all weights from one master's local copy; `shown` is `None` without an answer.
    StaleRead { master: String, shown: Option<StaleAnswer> },
}

/// Membership changes of a master that joins and leaves, in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Step {
    /// The master becomes a learner.
    Add,
    /// The learner becomes a voter.
    Promote,
    /// The master is removed permanently.
    Remove,
}

/// Operation on a register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Op {
    /// Reads the register.
    Read(ReadResult),
    /// Writes this value. Each value is written only once in a run.
    Write(u64),
    /// Writes this value if the register is empty, otherwise fails.
    Create(u64),
    /// Clears the register if it holds a value, otherwise fails.
    Remove,
}

/// Result of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadResult {
    /// There is no result: the read is open or failed.
    Unread,
    /// The register is empty.
    Absent,
    /// The register holds this value.
    Holds(u64),
}

/// Content of the answer to a stale read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StaleAnswer {
    /// Log index of the last entry that the answer includes.
    pub(crate) index: u64,
    /// All registers that hold a value.
    pub(crate) values: BTreeMap<String, u64>,
}

/// Part of the masters' message if an ACCEPT launched nothing because they know a live task with this id.
const NOT_LAUNCHED: &str = "nothing was launched";

/// The fields of a TaskStatus that the checkers need.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ReportedStatus {
    pub(crate) task: String,
    pub(crate) state: TaskState,
    pub(crate) reason: Option<Reason>,
    /// The uuid in hexadecimal. Only updates with a uuid need an acknowledgement.
    pub(crate) uuid: Option<String>,
    /// True if the update answers an ACCEPT that launched nothing, because the masters knew a live task with
    /// this id. That is the same task, launched by an earlier ACCEPT, or after a restore the one that had the
    /// id before.
    pub(crate) not_launched: bool,
}

impl ReportedStatus {
    pub(crate) fn of(status: &TaskStatus) -> Self {
        let hex = |uuid: &[u8]| uuid.iter().fold(String::new(), |text, byte| text + &format!("{byte:02x}"));
        Self {
            task: status.task_id.value.clone(),
            state: status.state(),
            reason: status.reason.map(|_| status.reason()),
            uuid: status.uuid.as_deref().map(hex),
            not_launched: status.message().contains(NOT_LAUNCHED),
        }
    }

    /// Returns true if the update says that an ACCEPT had no effect because its offer was no longer valid.
    pub(crate) fn is_refusal(&self) -> bool {
        self.uuid.is_none()
            && self.reason == Some(Reason::InvalidOffers)
            && matches!(self.state, TaskState::TaskDropped | TaskState::TaskLost)
    }

    /// Returns true if the update says that a launch had no effect, because an earlier task still had its id.
    ///
    /// This can happen only after a restore: the masters have forgotten that the earlier task's end was
    /// acknowledged.
    pub(crate) fn is_id_in_use(&self) -> bool {
        self.uuid.is_none() && self.reason == Some(Reason::TaskInvalid) && self.state == TaskState::TaskError
    }

    /// Returns true if the update says that the masters never sent the task, because its agent did not return
    /// to a new leader in time.
    pub(crate) fn is_unsent(&self) -> bool {
        self.state == TaskState::TaskDropped && self.reason == Some(Reason::AgentDisconnected)
    }

    /// Returns true if the update reports the current state: the answer to RECONCILE, or to an ACCEPT for an
    /// existing task.
    ///
    /// Mesos answers the second case with TASK_ERROR if the offers are valid. Here that is an anomaly,
    /// because the task still runs.
    pub(crate) fn is_reconciliation(&self) -> bool {
        self.uuid.is_none() && self.reason == Some(Reason::Reconciliation)
    }
}

/// An [`Event`] with its time, process and outcome.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Entry {
    pub(crate) at: Duration,
    /// Number of the framework or operator; 0 is the test itself.
    pub(crate) process: u32,
    pub(crate) kind: Kind,
    pub(crate) event: Event,
}

/// Appends entries to a history. Clones write to the same history.
#[derive(Clone)]
pub(crate) struct Recorder {
    entries: Arc<Mutex<Vec<Entry>>>,
    begun: Instant,
    begun_ms: u64,
    process: u32,
}

impl Recorder {
    pub(crate) fn new() -> Self {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let begun_ms = u64::try_from(wall.as_millis()).unwrap_or(u64::MAX);
        Self { entries: Arc::default(), begun: Instant::now(), begun_ms, process: 0 }
    }

    /// Wall-clock time at the start of the history, in ms since the Unix epoch.
    pub(crate) fn begun_ms(&self) -> u64 {
        self.begun_ms
    }

    /// Returns a recorder for another process that writes to the same history.
    pub(crate) fn of_process(&self, process: u32) -> Self {
        Self { process, ..self.clone() }
    }

    pub(crate) fn record(&self, kind: Kind, event: Event) {
        // The clock is read under the lock, so that the times never decrease.
        let mut entries = self.entries.lock();
        entries.push(Entry { at: self.now(), process: self.process, kind, event });
    }

    /// Time since the start of the history.
    pub(crate) fn now(&self) -> Duration {
        self.begun.elapsed()
    }

    pub(crate) fn entries(&self) -> Vec<Entry> {
        self.entries.lock().clone()
    }
}

/// Number of starts and ends of each task, written by the tasks themselves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TaskRunCounts {
    pub(crate) starts: BTreeMap<String, usize>,
    pub(crate) ends: BTreeMap<String, usize>,
}

impl TaskRunCounts {
    /// Reads lines of the form `start TASK` and `end TASK`. A missing file counts as empty.
    pub(crate) fn read(file: &Path) -> Self {
        let mut marks = Self::default();
        for line in std::fs::read_to_string(file).unwrap_or_default().lines() {
            match line.split_once(' ') {
                Some(("start", task)) => *marks.starts.entry(task.to_owned()).or_default() += 1,
                Some(("end", task)) => *marks.ends.entry(task.to_owned()).or_default() += 1,
                _ => {}
            }
        }
        marks
    }
}

/// Added to the number of a process after an operation with an unknown outcome, because Jepsen treats that
/// process as crashed.
const INCARNATION_STRIDE: u32 = 1000;

/// Formats the history as one EDN map per line, in the form that Jepsen's checkers read. An unknown outcome
/// becomes `:info`, and its process continues under another number.
pub(crate) fn to_edn(entries: &[Entry]) -> String {
    let mut text = String::new();
    let mut incarnations: BTreeMap<u32, u32> = BTreeMap::new();
    for (index, entry) in entries.iter().enumerate() {
        let kind = match entry.kind {
            Kind::Invoke => "invoke",
            Kind::Ok => "ok",
            Kind::Fail => "fail",
            Kind::Unknown | Kind::Info => "info",
        };

        let incarnation = incarnations.entry(entry.process).or_default();
        let process = match (entry.process, entry.kind) {
            (0, _) => ":nemesis".to_owned(),
            // An event that a framework receives is not an operation of its process.
            (_, Kind::Info) => ":told".to_owned(),
            (process, _) => (process + *incarnation * INCARNATION_STRIDE).to_string(),
        };
        if entry.kind == Kind::Unknown {
            *incarnation += 1;
        }

        let (name, value) = describe(&entry.event);
        let nanos = entry.at.as_nanos();
        writeln!(
            text,
            "{{:index {index}, :time {nanos}, :process {process}, :type :{kind}, :f :{name}, :value {value}}}"
        )
        .expect("a String takes everything");
    }
    text
}

fn describe(event: &Event) -> (&'static str, String) {
    match event {
        Event::Accept { tasks } => ("accept", format!("{tasks:?}")),
        Event::Reconcile { tasks } => ("reconcile", format!("{tasks:?}")),
        Event::Acknowledge { task, uuid } => ("acknowledge", format!("[{task:?} {uuid:?}]")),
        Event::StatusReceived(status) => {
            let reason = status.reason.map_or("nil", |reason| reason.as_str_name());
            let uuid = status.uuid.as_ref().map_or("nil".to_owned(), |uuid| format!("{uuid:?}"));
            ("told", format!("[{:?} {} {reason} {uuid}]", status.task, status.state.as_str_name()))
        }
        Event::AgentResources { agent, resource, total, allocated } => {
            ("account", format!("[{agent:?} {resource:?} {total} {allocated}]"))
        }
        Event::Streamed { master, event } => ("streamed", format!("[{master:?} {:?}]", format!("{event:?}"))),
        Event::Unreadable { agent, resource } => ("unreadable", format!("[{agent:?} {resource:?}]")),
        Event::Fault { what } => ("fault", format!("{what:?}")),
        Event::AgentEnds { node } => ("agent-ends", format!("{node:?}")),
        Event::AgentReboots => ("agent-reboots", "nil".to_owned()),
        Event::FrameworkEnds => ("framework-ends", "nil".to_owned()),
        Event::AgentsAway => ("agents-away", "nil".to_owned()),
        Event::AgentsBack => ("agents-back", "nil".to_owned()),
        Event::AgentDiskFull => ("agent-disk-full", "nil".to_owned()),
        Event::AgentDiskFree => ("agent-disk-free", "nil".to_owned()),
        Event::Restored => ("restored", "nil".to_owned()),
        Event::DiskAltered { master } => ("disk-altered", format!("{master:?}")),
        Event::StartedAfterReset { master, outcome } => {
            ("started-after-reset", format!("[{master:?} \"{outcome:?}\"]"))
        }
        Event::MasterEnds { node } => ("ends", format!("{node:?}")),
        Event::ClusterRecovered { after } => ("serves", after.as_millis().to_string()),
        Event::Phase(Phase { name, commit_within }) => {
            ("phase", format!("[{name:?} {}]", ms_or_nil(*commit_within)))
        }
        Event::Committed { sent } => ("committed", sent.as_nanos().to_string()),
        Event::Term(term) => ("term", term.to_string()),
        Event::ProbeEnds => ("probe-ends", "nil".to_owned()),
        Event::Request { what, took, .. } => ("request", format!("[{what:?} {}]", ms_or_nil(*took))),
        Event::Diagnosis { expected, took, .. } => {
            ("status", format!("[{:?} {}]", format!("{expected:?}"), ms_or_nil(*took)))
        }
        Event::Register { key, op, .. } => describe_op(key, *op),
        Event::Member { node, step } => ("member", format!("[{node} {:?}]", format!("{step:?}"))),
        Event::MemberList { members: None } => ("roster", "nil".to_owned()),
        Event::MemberList { members: Some(members) } => {
            let members =
                members.iter().fold(String::new(), |text, (node, votes)| text + &format!("{node} {votes} "));
            ("roster", format!("{{{}}}", members.trim_end()))
        }
        Event::Stack { what } => ("stack", format!("{what:?}")),
        Event::Reply { sent, through, reply } => {
            ("reply", format!("[{} \"{through}\" {:?}]", sent.as_nanos(), format!("{reply:?}")))
        }
        Event::WorkerFaultBegins(fault) => ("worker-fails", format!("{:?}", format!("{fault:?}"))),
        Event::WorkerFaultEnded => ("worker-back", "nil".to_owned()),
        Event::Stuck { what } => ("stuck", format!("{what:?}")),
        Event::StaleRead { master, shown: None } => ("stale-read", format!("[{master:?} nil]")),
        Event::StaleRead { master, shown: Some(StaleAnswer { index, values }) } => {
            let values =
                values.iter().fold(String::new(), |text, (key, value)| text + &format!("{key:?} {value} "));
            ("stale-read", format!("[{master:?} {index} {{{}}}]", values.trim_end()))
        }
    }
}

fn ms_or_nil(time: Option<Duration>) -> String {
    time.map_or("nil".to_owned(), |time| time.as_millis().to_string())
}

fn describe_op(key: &str, op: Op) -> (&'static str, String) {
    match op {
        Op::Read(ReadResult::Holds(value)) => ("read", format!("[{key:?} {value}]")),
        Op::Read(ReadResult::Unread | ReadResult::Absent) => ("read", format!("[{key:?} nil]")),
        Op::Write(value) => ("write", format!("[{key:?} {value}]")),
        Op::Create(value) => ("cas", format!("[{key:?} [nil {value}]]")),
        Op::Remove => ("remove", format!("[{key:?} nil]")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_gets_a_new_id_after_an_unknown_outcome() {
        let entry = |kind, op| Entry {
            at: Duration::from_micros(3),
            process: 2,
            kind,
            event: Event::Register { key: "w".to_owned(), op, by: String::new() },
        };
        let history = [
            entry(Kind::Invoke, Op::Write(5)),
            entry(Kind::Unknown, Op::Write(5)),
            entry(Kind::Invoke, Op::Read(ReadResult::Unread)),
            entry(Kind::Ok, Op::Read(ReadResult::Holds(5))),
        ];
        let expect = r#"{:index 0, :time 3000, :process 2, :type :invoke, :f :write, :value ["w" 5]}
{:index 1, :time 3000, :process 2, :type :info, :f :write, :value ["w" 5]}
{:index 2, :time 3000, :process 1002, :type :invoke, :f :read, :value ["w" nil]}
{:index 3, :time 3000, :process 1002, :type :ok, :f :read, :value ["w" 5]}
"#;
        assert_eq!(to_edn(&history), expect);
    }
}

//! The verdict of a run: its anomalies, statistics and exit status.

use std::{collections::BTreeSet, path::PathBuf, time::Duration};

use mesarch_client::v1::TaskState;

use crate::{
    checkers::{
        Anomaly, disk_audit::AuditResult, event_streams::StreamEvent, leaks::PeakUsage, liveness,
        lost_entries, preemption::PreemptionCounts, service::ServiceCounts, stacks::StackCounts,
    },
    history::{Entry, Event, Kind, Op, Step},
    nemeses::Nemesis,
    workloads::tasks::TaskVariant,
};

/// Maximum number of printed anomalies. The HTML page lists all of them.
const SHOWN_MAX: usize = 20;

/// The checkers that ran, with the results that decide if the run proves anything.
pub(crate) enum CheckedProperties {
    /// Checkers for tasks and agents.
    Tasks(TaskVariant),
    /// Checkers for registers.
    Registers { registers: usize, undecided: Vec<String> },
    /// Checkers for stale reads.
    StaleReads,
    /// Checkers for masters that join and leave.
    Members,
    /// Checkers for stacks.
    Stacks(StackCounts),
    /// Checkers for the clients of a service.
    Service(ServiceCounts),
    /// Checkers for regular and preemptible work.
    Preemption(PreemptionCounts),
}

/// Result of a run.
pub(crate) struct Verdict {
    anomalies: Vec<Anomaly>,
    /// The reason why the run proves nothing; `None` if it proves something.
    inconclusive: Option<String>,
    /// Statistics of the run, as texts.
    counts: Vec<String>,
    /// Measurements of the liveness checker, one line for each kind of phase.
    phases: Vec<String>,
    /// Files and folders that are kept for inspection.
    kept: Vec<PathBuf>,
}

impl Verdict {
    /// Creates the verdict of a finished run.
    pub(crate) fn new(
        nemesis: Nemesis,
        faults: usize,
        anomalies: Vec<Anomaly>,
        entries: &[Entry],
        checked: &CheckedProperties,
        (audit, usage): (&AuditResult, &PeakUsage),
        kept: Vec<PathBuf>,
    ) -> Self {
        let counts = Counts::of(entries);
        let inconclusive = match faults {
            0 if nemesis != Nemesis::None => Some("no fault was injected".to_owned()),
            _ => counts
                .inconclusive(checked)
                .or_else(|| liveness::inconclusive(entries))
                .or_else(|| lost_entries::inconclusive(entries)),
        };

        let mut lines = vec![format!("faults {faults}")];
        if faults > 0 {
            lines.push(format!(
                "recovered within {} ms after each fault",
                counts.longest_recovery.as_millis()
            ));
        }
        lines.extend(counts.describe(checked));
        lines.push(format!("terms {}", audit.leader_terms.len()));
        lines.push(format!(
            "log entries on all masters {}, states compared after {} of them",
            audit.entries, audit.compared_indexes
        ));
        lines.push(format!("at most {} MB of memory and {} MB on disk", usage.memory_mb(), usage.disk_mb()));

        Self { anomalies, inconclusive, counts: lines, phases: liveness::report(entries), kept }
    }

    /// Creates the verdict for a failure of the harness.
    pub(crate) fn of_harness(error: anyhow::Error) -> Self {
        let inconclusive = Some(format!("the harness failed: {error:#}"));
        Self { anomalies: Vec::new(), inconclusive, counts: Vec::new(), phases: Vec::new(), kept: Vec::new() }
    }

    pub(crate) fn anomalies(&self) -> &[Anomaly] {
        &self.anomalies
    }

    /// Statistics and measurements of the run, as texts.
    pub(crate) fn counts(&self) -> Vec<String> {
        [&self.counts[..], &self.phases].concat()
    }

    /// Short text for the verdict.
    pub(crate) fn summary(&self) -> String {
        match (self.status(), &self.inconclusive) {
            (0, _) => "clean".to_owned(),
            (2, Some(why)) => format!("proves nothing: {why}"),
            _ => format!("{} anomalies", self.anomalies.len()),
        }
    }

    /// Exit status: 0 for a clean run, 1 for an anomaly, 2 if the run proves nothing.
    pub(crate) fn status(&self) -> u8 {
        match (&self.anomalies[..], &self.inconclusive) {
            ([], None) => 0,
            ([], Some(_)) => 2,
            _ => 1,
        }
    }
}

#[derive(Default)]
struct Counts {
    accepts: Outcomes,
    finished: usize,
    updates: usize,
    /// Number of answers to reconciliation.
    answers: usize,
    /// Number of schedulers that another one replaced.
    successors: usize,
    /// Number of added tasks in the streams of operators.
    streamed: usize,
    accounts: usize,
    unreadable: usize,
    reads: Outcomes,
    changes: Outcomes,
    /// Number of masters that joined and left again.
    left: usize,
    /// Stale reads. A read without an answer counts as failed.
    stale: Outcomes,
    /// Longest time from the end of a fault until the cluster served again.
    longest_recovery: Duration,
}

/// Number of operations by outcome.
#[derive(Default)]
struct Outcomes {
    ok: usize,
    fail: usize,
    unknown: usize,
}

impl Outcomes {
    fn add(&mut self, kind: Kind) {
        match kind {
            Kind::Ok => self.ok += 1,
            Kind::Fail => self.fail += 1,
            Kind::Unknown => self.unknown += 1,
            Kind::Invoke | Kind::Info => {}
        }
    }

    fn describe(&self, what: &str) -> String {
        format!("{what} ok {}, fail {}, unknown {}", self.ok, self.fail, self.unknown)
    }
}

impl Counts {
    /// The reason why the run proves nothing, if there is one.
    fn inconclusive(&self, checked: &CheckedProperties) -> Option<String> {
        match checked {
            CheckedProperties::Tasks(_) if self.finished == 0 => Some("no task finished".to_owned()),
            CheckedProperties::Tasks(_) if self.unreadable > 0 => {
                Some(format!("{} reports of agent resources were incomplete", self.unreadable))
            }
            CheckedProperties::Tasks(TaskVariant::Reconcile) if self.answers == 0 => {
                Some("no task was reconciled".to_owned())
            }
            CheckedProperties::Tasks(TaskVariant::FailOver) if self.successors == 0 => {
                Some("no scheduler was replaced".to_owned())
            }
            CheckedProperties::Tasks(_) if self.accounts == 0 => {
                Some("no report of agent resources was read".to_owned())
            }
            CheckedProperties::Tasks(_) if self.streamed == 0 => {
                Some("no event stream had a task".to_owned())
            }
            CheckedProperties::Registers { undecided, .. } if !undecided.is_empty() => {
                Some(format!("the linearizability check timed out for {}", undecided.join(", ")))
            }
            CheckedProperties::Registers { .. } | CheckedProperties::Members if self.reads.ok == 0 => {
                Some("no read was answered".to_owned())
            }
            CheckedProperties::StaleReads if self.stale.ok == 0 => {
                Some("no stale read was answered with an index".to_owned())
            }
            CheckedProperties::Registers { .. }
            | CheckedProperties::StaleReads
            | CheckedProperties::Members
                if self.changes.ok == 0 =>
            {
                Some("no change was completed".to_owned())
            }
            CheckedProperties::Stacks(counts) if counts.starts == 0 => Some("no instance started".to_owned()),
            CheckedProperties::Service(counts) if counts.served == 0 => {
                Some("no request was served".to_owned())
            }
            CheckedProperties::Preemption(counts) => counts.inconclusive(),
            CheckedProperties::Tasks(_)
            | CheckedProperties::Stacks(_)
            | CheckedProperties::Service(_)
            | CheckedProperties::Registers { .. }
            | CheckedProperties::StaleReads
            | CheckedProperties::Members => None,
        }
    }

    fn describe(&self, checked: &CheckedProperties) -> Vec<String> {
        match checked {
            CheckedProperties::Tasks(_) => vec![
                self.accepts.describe("ACCEPT"),
                format!("tasks finished {}", self.finished),
                format!("updates {}", self.updates),
                format!("updates that answer a reconciliation {}", self.answers),
                format!("schedulers replaced {}", self.successors),
                format!("tasks in event streams {}", self.streamed),
                format!("reports of agent resources {}", self.accounts),
            ],
            CheckedProperties::Registers { registers, .. } => vec![
                format!("registers {registers}"),
                self.reads.describe("reads"),
                self.changes.describe("changes"),
            ],
            CheckedProperties::Stacks(counts) => vec![
                format!("changes of the stack {}", counts.changes),
                format!("instances {}", counts.starts),
                format!("scheduled runs {}", counts.scheduled_runs),
            ],
            CheckedProperties::Service(counts) => counts.periods.clone(),
            CheckedProperties::Preemption(counts) => vec![
                format!("preempted tasks {}", counts.victims),
                format!("faults during a grace period {}", counts.hits),
            ],
            CheckedProperties::Members => vec![
                format!("masters that left {}", self.left),
                self.changes.describe("steps"),
                self.reads.describe("reads of the members"),
            ],
            CheckedProperties::StaleReads => vec![
                self.changes.describe("changes"),
                format!("stale reads answered {}, not answered {}", self.stale.ok, self.stale.fail),
            ],
        }
    }

    fn of(entries: &[Entry]) -> Self {
        let mut counts = Self::default();
        let mut finished = BTreeSet::new();
        for entry in entries {
            match (&entry.event, entry.kind) {
                (Event::Accept { .. }, kind) => counts.accepts.add(kind),
                (Event::StatusReceived(status), _) => {
                    counts.updates += 1;
                    counts.answers += usize::from(status.is_reconciliation());
                    if status.uuid.is_some() && status.state == TaskState::TaskFinished {
                        finished.insert(&status.task);
                    }
                }
                (Event::Register { op: Op::Read(_), .. } | Event::MemberList { .. }, kind) => {
                    counts.reads.add(kind)
                }
                (Event::Register { .. }, kind) => counts.changes.add(kind),
                (Event::Member { step, .. }, kind) => {
                    counts.changes.add(kind);
                    counts.left += usize::from((*step, kind) == (Step::Remove, Kind::Ok));
                }
                (Event::StaleRead { .. }, kind) => counts.stale.add(kind),
                (Event::ClusterRecovered { after }, _) => {
                    counts.longest_recovery = counts.longest_recovery.max(*after)
                }
                (Event::Streamed { event: StreamEvent::Added { .. }, .. }, _) => counts.streamed += 1,
                (Event::FrameworkEnds, _) => counts.successors += 1,
                (Event::AgentResources { .. }, _) => counts.accounts += 1,
                (Event::Unreadable { .. }, _) => counts.unreadable += 1,
                _ => {}
            }
        }

        Self { finished: finished.len(), ..counts }
    }
}

/// Prints the verdict. The last line is its short text.
#[expect(clippy::print_stdout, reason = "this is the result")]
pub(crate) fn print(verdict: &Verdict) {
    println!("{}", verdict.counts.join("; "));
    for phase in &verdict.phases {
        println!("liveness: {phase}");
    }
    for path in &verdict.kept {
        println!("kept: {}", path.display());
    }

    for anomaly in verdict.anomalies.iter().take(SHOWN_MAX) {
        println!("ANOMALY {:?}: {}: {}", anomaly.promise, anomaly.about, anomaly.seen);
    }
    let hidden = verdict.anomalies.len().saturating_sub(SHOWN_MAX);
    if hidden > 0 {
        println!("and {hidden} more");
    }

    println!("{}", verdict.summary());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::Promise;

    /// Adds the entries that the liveness checker needs.
    fn probed(entries: &[Entry]) -> Vec<Entry> {
        let phase = Event::Phase(liveness::Phase { name: String::new(), commit_within: None });
        let events = [phase, Event::Term(1), Event::Committed { sent: Duration::ZERO }];
        let entry = |event| Entry { at: Duration::ZERO, process: 0, kind: Kind::Info, event };
        [&events.map(entry), entries].concat()
    }

    fn verdict(nemesis: Nemesis, faults: usize, anomalies: Vec<Anomaly>, entries: &[Entry]) -> u8 {
        Verdict::new(
            nemesis,
            faults,
            anomalies,
            &probed(entries),
            &CheckedProperties::Tasks(TaskVariant::Launch),
            (&AuditResult::default(), &PeakUsage::default()),
            vec![],
        )
        .status()
    }

    #[test]
    fn inconclusive_runs_are_not_clean() {
        let status = crate::history::ReportedStatus {
            task: "t".to_owned(),
            state: TaskState::TaskFinished,
            reason: None,
            uuid: Some("a".to_owned()),
            not_launched: false,
        };
        let account =
            Event::AgentResources { agent: "S".to_owned(), resource: "cpus", total: 1.0, allocated: 0.0 };
        let unreadable = Event::Unreadable { agent: "S".to_owned(), resource: "cpus" };
        let entry = |event| Entry { at: std::time::Duration::ZERO, process: 1, kind: Kind::Info, event };
        let streamed =
            Event::Streamed { master: String::new(), event: StreamEvent::Added { task: "t".to_owned() } };
        let done = [entry(Event::StatusReceived(status.clone())), entry(account.clone()), entry(streamed)];
        let blind = [entry(Event::StatusReceived(status.clone()))];
        let half_blind = [entry(Event::StatusReceived(status)), entry(account), entry(unreadable)];
        let anomaly = Anomaly { promise: Promise::RunsOnce, about: "t".to_owned(), seen: String::new() };
        assert_eq!(verdict(Nemesis::None, 0, vec![], &done), 0);
        assert_eq!(verdict(Nemesis::KillAll, 1, vec![], &done), 0);
        assert_eq!(verdict(Nemesis::KillAll, 0, vec![], &done), 2);
        assert_eq!(verdict(Nemesis::KillAll, 1, vec![], &[]), 2);
        assert_eq!(verdict(Nemesis::KillAll, 1, vec![], &done[..2]), 2);
        assert_eq!(verdict(Nemesis::KillAll, 1, vec![], &blind), 2);
        assert_eq!(verdict(Nemesis::KillAll, 1, vec![], &half_blind), 2);
        assert_eq!(verdict(Nemesis::KillAll, 1, vec![anomaly.clone()], &done), 1);
        assert_eq!(verdict(Nemesis::KillAll, 0, vec![anomaly], &[]), 1);
        let of_registers = |undecided: &[&str], entries: &[Entry]| {
            let undecided = undecided.iter().map(|key| (*key).to_owned()).collect();
            let checked = CheckedProperties::Registers { registers: 1, undecided };
            Verdict::new(
                Nemesis::None,
                0,
                vec![],
                &probed(entries),
                &checked,
                (&AuditResult::default(), &PeakUsage::default()),
                vec![],
            )
            .status()
        };
        let register = |op| Event::Register { key: "w".to_owned(), op, by: String::new() };
        let ok = |op| Entry { kind: Kind::Ok, ..entry(register(op)) };
        let used = [ok(Op::Write(1)), ok(Op::Read(crate::history::ReadResult::Holds(1)))];
        assert_eq!(of_registers(&[], &used), 0);
        assert_eq!(of_registers(&["w"], &used), 2);
        assert_eq!(of_registers(&[], &used[..1]), 2);
        assert_eq!(of_registers(&[], &used[1..]), 2);
        assert_eq!(Verdict::of_harness(anyhow::anyhow!("no port")).status(), 2);
    }
}

//! Tests of the task checker with histories that are known to be good or bad.

use std::time::Duration;

use mesarch_client::v1::{TaskState, TaskState::*, task_status::Reason};

use crate::checkers::{Promise, Promise::*, tasks::check};
use crate::history::{Entry, Event, Kind, Kind::*, ReportedStatus, TaskRunCounts};

const TASK: &str = "t";

fn entry(kind: Kind, event: Event) -> Entry {
    Entry { at: Duration::ZERO, process: 1, kind, event }
}

fn accept(kind: Kind) -> Entry {
    entry(kind, Event::Accept { tasks: vec![TASK.to_owned()] })
}

fn reported(state: TaskState, uuid: &str) -> Entry {
    let reported = ReportedStatus {
        task: TASK.to_owned(),
        state,
        reason: None,
        uuid: Some(uuid.to_owned()),
        not_launched: false,
    };
    entry(Info, Event::StatusReceived(reported))
}

fn without_uuid(state: TaskState, reason: Reason) -> Entry {
    entry(
        Info,
        Event::StatusReceived(ReportedStatus {
            task: TASK.to_owned(),
            state,
            reason: Some(reason),
            uuid: None,
            not_launched: false,
        }),
    )
}

/// Answer to an ACCEPT that launched nothing, because the masters know a live task with this id.
fn not_launched() -> Entry {
    let reported = ReportedStatus {
        task: TASK.to_owned(),
        state: TaskRunning,
        reason: Some(Reason::Reconciliation),
        uuid: None,
        not_launched: true,
    };
    entry(Info, Event::StatusReceived(reported))
}

fn answer(state: TaskState) -> Entry {
    without_uuid(state, Reason::Reconciliation)
}

fn reconcile() -> Entry {
    entry(Invoke, Event::Reconcile { tasks: vec![TASK.to_owned()] })
}

fn refusal(state: TaskState) -> Entry {
    without_uuid(state, Reason::InvalidOffers)
}

/// Mesos' answer to a repeated ACCEPT while the task of the first one runs.
fn duplicate() -> Entry {
    without_uuid(TaskError, Reason::TaskInvalid)
}

fn acknowledged(uuid: &str) -> Entry {
    entry(Ok, Event::Acknowledge { task: TASK.to_owned(), uuid: uuid.to_owned() })
}

/// Acknowledgement of the terminal update with an unknown outcome.
fn unanswered_acknowledge() -> Entry {
    entry(Unknown, Event::Acknowledge { task: TASK.to_owned(), uuid: "b".to_owned() })
}

fn account(allocated: f64) -> Entry {
    entry(Info, Event::AgentResources { agent: TASK.to_owned(), resource: "cpus", total: 4.0, allocated })
}

fn marks(starts: usize, ends: usize) -> TaskRunCounts {
    let count = |count| [(TASK.to_owned(), count)].into_iter().filter(|(_, count)| *count > 0).collect();
    TaskRunCounts { starts: count(starts), ends: count(ends) }
}

/// The complete history of a successful task, with additional entries in the middle.
fn life(between: &[Entry]) -> Vec<Entry> {
    let begin = [accept(Invoke), accept(Ok), reported(TaskRunning, "a"), acknowledged("a")];
    let end = [reported(TaskFinished, "b"), acknowledged("b")];
    [&begin, between, &end].concat()
}

fn ended(after: &[Entry]) -> Vec<Entry> {
    [life(&[]), after.to_vec()].concat()
}

#[test]
fn valid_histories_have_no_anomalies() {
    let successor = entry(Info, Event::FrameworkEnds);
    let histories = [
        ("plain", life(&[])),
        ("an update comes twice in a row", life(&[reported(TaskRunning, "a"), acknowledged("a")])),
        ("an answer tells the truth", life(&[answer(TaskRunning), account(4.0)])),
        ("what has ended may be forgotten", ended(&[answer(TaskUnknown), answer(TaskFinished)])),
        ("an unknown ACCEPT that worked", [vec![accept(Invoke), accept(Unknown)], life(&[])].concat()),
        ("an answer that is older than its ACCEPT", life(&[answer(TaskUnknown)])),
        (
            "refused on a stream that was gone, then done again",
            [
                vec![accept(Invoke), accept(Ok), successor.clone(), reconcile(), answer(TaskUnknown)],
                life(&[]),
            ]
            .concat(),
        ),
        (
            "an acknowledgement that its scheduler did not live to see answered",
            [life(&[]).split_at(5).0.to_vec(), vec![unanswered_acknowledge(), successor]].concat(),
        ),
        (
            "refused, then done again",
            [vec![accept(Invoke), accept(Ok), refusal(TaskDropped)], life(&[])].concat(),
        ),
    ];
    let tried_twice = vec![accept(Invoke), accept(Unknown), accept(Invoke), accept(Unknown)];
    let repeated = [tried_twice, vec![answer(TaskStaging)], life(&[])];
    assert_eq!(check(&repeated.concat(), &marks(1, 1)), []);
    for (name, history) in histories {
        assert_eq!(check(&history, &marks(1, 1)), [], "{name}");
    }
    for history in
        [vec![accept(Invoke), accept(Unknown)], vec![accept(Invoke), accept(Fail), answer(TaskUnknown)]]
    {
        assert_eq!(check(&history, &marks(0, 0)), []);
    }
}

/// Name, history, number of start and end marks of the task, and the broken guarantees.
type Bad = (&'static str, Vec<Entry>, (usize, usize), &'static [Promise]);

#[test]
fn invalid_histories_have_anomalies() {
    let unknown_then_lost = vec![accept(Invoke), accept(Ok), reconcile(), answer(TaskUnknown)];
    let successor = entry(Info, Event::FrameworkEnds);
    let no_accept: Vec<Entry> = life(&[]).split_off(2);
    let table: Vec<Bad> = vec![
        ("accepted, then unknown", unknown_then_lost, (0, 0), &[AcceptedIsKnown, EveryTaskEnds]),
        ("lost while it runs", life(&[reconcile(), answer(TaskLost)]), (1, 1), &[AcceptedIsKnown]),
        ("declared lost", life(&[without_uuid(TaskLost, Reason::AgentRemoved)]), (1, 1), &[AcceptedIsKnown]),
        ("dropped while it runs", life(&[refusal(TaskDropped)]), (1, 1), &[AcceptedIsKnown]),
        ("nobody launched it", no_accept, (1, 1), &[RefusedIsNot, RefusedIsNot, RefusedIsNot]),
        ("it failed, and ran", vec![accept(Invoke), accept(Fail)], (1, 0), &[RefusedIsNot]),
        ("twice", life(&[]), (2, 1), &[RunsOnce, RunsOnce]),
        ("finished without running", life(&[]), (0, 0), &[RunsOnce]),
        (
            "back from the dead",
            ended(&[reported(TaskRunning, "c"), acknowledged("c")]),
            (1, 1),
            &[TerminalIsFinal],
        ),
        ("the answer is older than the end", ended(&[answer(TaskRunning)]), (1, 1), &[TerminalIsFinal]),
        ("an old update comes back", ended(&[reported(TaskRunning, "a")]), (1, 1), &[UpdatesInOrder]),
        ("never acknowledged", life(&[reported(TaskRunning, "c")]), (1, 1), &[UpdatesInOrder]),
        (
            "lost to the successor",
            life(&[successor, reconcile(), answer(TaskUnknown)]),
            (1, 1),
            &[AcceptedIsKnown],
        ),
        (
            "nobody knows whether its end was acknowledged",
            [life(&[]).split_at(5).0.to_vec(), vec![unanswered_acknowledge()]].concat(),
            (1, 1),
            &[UpdatesInOrder],
        ),
        ("never ends", life(&[]).drain(..4).collect(), (1, 0), &[EveryTaskEnds]),
        ("over-allocated", vec![account(4.001)], (0, 0), &[NothingTwice]),
    ];
    let again = [accept(Invoke), accept(Ok), duplicate()];
    for history in [life(&[duplicate()]), life(&again)] {
        assert_eq!(
            check(&history, &marks(1, 1))[0].promise,
            AcceptedIsKnown,
            "it is declared ended, and runs"
        );
    }
    let reported_and_never_ended = vec![accept(Invoke), accept(Unknown), accept(Invoke), answer(TaskRunning)];
    assert_eq!(check(&reported_and_never_ended, &marks(0, 0))[0].promise, EveryTaskEnds, "it was there");
    let killed = entry(Info, Event::AgentEnds { node: "a".to_owned() });
    let failed = [reported(TaskFailed, "a"), acknowledged("a")];
    let with_agent = |agent: &[Entry]| [&[accept(Invoke), accept(Ok)], agent, &failed].concat();
    assert_eq!(check(&with_agent(&[]), &marks(0, 0))[0].promise, EveryTaskEnds, "nothing let it fail");
    let lost_with_agent = check(&with_agent(std::slice::from_ref(&killed)), &marks(0, 0));
    assert_eq!(lost_with_agent[0].promise, EveryTaskEnds, "its agent restarts and starts it");
    let rebooted = [killed.clone(), entry(Info, Event::AgentReboots)];
    assert_eq!(check(&with_agent(&rebooted), &marks(1, 0)), [], "its machine went off under it");
    assert_eq!(check(&with_agent(&rebooted), &marks(2, 0))[0].promise, RunsOnce, "and it was started again");
    let launched = [accept(Invoke), accept(Ok)];
    // The masters report this outcome if an agent does not return in time, and then forget the task.
    let unsent = [without_uuid(TaskDropped, Reason::AgentDisconnected), reconcile(), answer(TaskUnknown)];
    let away = entry(Info, Event::AgentsAway);
    let back = entry(Info, Event::AgentsBack);
    for gone in [&killed, &away] {
        let before = [std::slice::from_ref(gone), &launched, &unsent].concat();
        assert_eq!(check(&before, &marks(0, 0)), [], "it was never sent");
        assert_eq!(check(&before, &marks(1, 0))[0].promise, EveryTaskEnds, "it was");
        let meanwhile = [&launched, std::slice::from_ref(gone), &unsent].concat();
        assert_eq!(check(&meanwhile, &marks(0, 0)), [], "it was not sent any more");
        let after = [&[gone.clone(), back.clone()], &launched[..], &unsent].concat();
        assert_eq!(check(&after, &marks(0, 0))[0].promise, EveryTaskEnds, "all agents were there");
    }
    for (name, history, (starts, ends), expect) in table {
        let found: Vec<Promise> =
            check(&history, &marks(starts, ends)).iter().map(|found| found.promise).collect();
        assert_eq!(found, expect, "{name}");
    }
}

#[test]
fn only_tasks_that_never_ran_may_fail_on_a_full_disk() {
    for state in [TaskFailed, TaskDropped] {
        check_end_on_a_full_disk(state);
    }
}

#[test]
fn a_reconciliation_may_report_a_dropped_launch_before_its_agent_does() {
    let update = ReportedStatus {
        task: TASK.to_owned(),
        state: TaskDropped,
        reason: Some(Reason::ContainerLaunchFailed),
        uuid: Some("a".to_owned()),
        not_launched: false,
    };
    let start =
        [entry(Info, Event::AgentDiskFull), accept(Invoke), accept(Ok), reconcile(), answer(TaskDropped)];
    let end = [entry(Info, Event::StatusReceived(update)), acknowledged("a")];
    let whole = [&start[..], &end].concat();
    assert_eq!(check(&whole, &marks(0, 0)), []);
    assert_eq!(check(&start, &marks(0, 0))[0].promise, EveryTaskEnds, "the agent never reported it");
    assert_eq!(check(&whole[1..], &marks(0, 0))[0].promise, AcceptedIsKnown, "no disk was full");
}

fn check_end_on_a_full_disk(state: TaskState) {
    let ended = ReportedStatus {
        task: TASK.to_owned(),
        state,
        reason: Some(Reason::ContainerLaunchFailed),
        uuid: Some("a".to_owned()),
        not_launched: false,
    };
    let end = [entry(Info, Event::StatusReceived(ended)), acknowledged("a")];
    let full = entry(Info, Event::AgentDiskFull);
    let free = entry(Info, Event::AgentDiskFree);
    let launch = [accept(Invoke), accept(Ok)];
    for before in [[std::slice::from_ref(&full), &launch].concat(), [&launch, &[full.clone()][..]].concat()] {
        let history = [&before[..], &end].concat();
        assert_eq!(check(&history, &marks(0, 0)), []);
        assert_eq!(check(&history, &marks(1, 0))[0].promise, EveryTaskEnds, "it was started");
    }
    let after = [&[full, free], &launch[..], &end].concat();
    assert_eq!(check(&after, &marks(0, 0))[0].promise, EveryTaskEnds, "there was space again");
}

#[test]
fn a_restore_may_forget_launches_and_acknowledgements_but_no_running_task() {
    let restored = entry(Info, Event::Restored);
    let lost = [accept(Invoke), accept(Ok), restored.clone(), reconcile(), answer(TaskUnknown)];
    assert_eq!(check(&lost, &marks(0, 0)), []);
    assert_eq!(check(&[&lost[..], &life(&[])].concat(), &marks(1, 1)), [], "it was launched again");
    let repeated = ended(&[restored.clone(), reported(TaskRunning, "a"), acknowledged("a")]);
    assert_eq!(check(&repeated, &marks(1, 1)), []);
    let refused = [restored.clone(), accept(Invoke), accept(Ok), duplicate()];
    assert_eq!(check(&[&refused[..], &life(&[])].concat(), &marks(1, 1)), [], "the id was still in use");
    let found = |history: Vec<Entry>| check(&history, &marks(1, 1))[0].promise;
    assert_eq!(found(life(&[restored.clone(), reconcile(), answer(TaskGone)])), AcceptedIsKnown);
    assert_eq!(found(ended(&[restored, reported(TaskRunning, "c"), acknowledged("c")])), TerminalIsFinal);
}

#[test]
fn restored_masters_may_refuse_the_repetition_of_a_launch_that_the_backup_lacks() {
    let restored = [entry(Info, Event::Restored)];
    let first = [accept(Invoke), accept(Unknown)];
    // The framework reads the update of the old masters only after the new ones have answered its call.
    let repeated = life(&[refusal(TaskDropped)]);

    assert_eq!(check(&[&first[..], &restored, &repeated].concat(), &marks(1, 1)), []);

    let anomalies = check(&[&restored[..], &first, &repeated].concat(), &marks(1, 1));
    assert_eq!(anomalies[0].promise, AcceptedIsKnown, "the new masters had launched the task");
}

#[test]
fn only_after_a_restore_may_the_masters_take_an_earlier_task_for_a_new_one() {
    let restored = entry(Info, Event::Restored);
    let corrected = [accept(Invoke), accept(Ok), not_launched(), reconcile(), answer(TaskGone)];
    let with = |before: &[Entry], after: &[Entry]| [before, &corrected, after].concat();
    let before = std::slice::from_ref(&restored);
    assert_eq!(check(&with(before, &life(&[])), &marks(1, 1)), [], "it was launched again");
    let found = |history: &[Entry]| check(history, &marks(1, 1)).first().map(|found| found.promise);
    assert_eq!(found(&with(&[], &life(&[]))), Some(AcceptedIsKnown), "no backup contained the earlier task");
    let ran = life(&[]).split_off(2);
    assert_eq!(found(&with(before, &ran)), Some(RefusedIsNot), "it had been launched");
    let unasked = [accept(Invoke), accept(Ok), not_launched(), answer(TaskGone)];
    assert_eq!(found(&[&unasked[..], &life(&[])].concat()), Some(AcceptedIsKnown));
    let first = [restored.clone(), accept(Invoke), accept(Unknown)];
    let forgotten = [&first[..], &corrected[..3], &ran, &[answer(TaskUnknown)]].concat();
    assert_eq!(check(&forgotten, &marks(1, 1)), [], "the first ACCEPT had launched it");
    let running = life(&[accept(Invoke), accept(Ok), not_launched(), answer(TaskGone)]);
    assert_eq!(found(&[before, &running].concat()), Some(AcceptedIsKnown), "it had an update");
}

#[test]
fn a_refusal_can_belong_to_an_earlier_accept_with_an_unknown_outcome() {
    let wrong = Some(Promise::RefusedIsNot);
    for (first, refusals, expect) in [(Unknown, 1, None), (Unknown, 2, wrong), (Ok, 1, None), (Ok, 2, wrong)]
    {
        let tries = [Invoke, first, Invoke, Ok].map(accept);
        let history =
            [&tries[..], &vec![refusal(TaskState::TaskDropped); refusals], &life(&[]).split_off(2)].concat();
        assert_eq!(check(&history, &marks(1, 1)).first().map(|found| found.promise), expect);
    }
}

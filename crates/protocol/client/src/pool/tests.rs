//! Tests of the pool's decisions.

use mesarch_mesos_api::{ContentType, decode};
use serde_json::{Value, json};

use super::agent_sizes::AGENTS_VALID;
use super::queue::{PASSES_MAX, RELAUNCH_PAUSE, REPEAT_AFTER, Size};
use super::*;
use crate::builders::scalar;
use crate::scheduler::fake_master::FakeMaster;
use crate::v1::{Offer, Resource, TaskInfo, TaskState, TaskStatus, scheduler, value};

const START: Duration = Duration::ZERO;
/// Updates of a real cluster, without their ids and times. The tests of the Python pool read the same file.
const RECORDED_ENDS: &str = include_str!("../../../../../ops/python/tests/recorded_ends.json");

fn offer(hostname: &str) -> Offer {
    let ranges = Some(value::Ranges { range: vec![value::Range { begin: 7, end: 8 }] });
    let ports = Resource { name: "ports".to_owned(), ranges, ..Resource::default() };
    let resources = vec![scalar("cpus", 4.0), scalar("mem", 1024.0), ports];
    Offer { hostname: hostname.to_owned(), resources, ..Offer::default() }
}

fn task() -> Task {
    Task::shell("true")
}

fn launch(queue: &mut TaskQueue) -> TaskInfo {
    queue.place(&offer("a"), START).pop().expect("a task waits")
}

fn report(queue: &mut TaskQueue, info: &TaskInfo, state: TaskState) -> Option<TaskEvent> {
    let status = TaskStatus { task_id: info.task_id.clone(), state: state as i32, ..TaskStatus::default() };
    queue.update(&status, START)
}

fn result(event: Option<TaskEvent>) -> TaskResult {
    match event {
        Some(TaskEvent::Ended(_, result)) => result,
        other => panic!("the task has not ended: {other:?}"),
    }
}

#[test]
fn an_offer_gets_the_oldest_tasks_that_fit_and_each_port_once() {
    let mut queue = TaskQueue::default();
    for cpus in [3.0, 2.0, 0.5, 0.25] {
        queue.submit(task().cpus(cpus).ports(1), START);
    }

    let launched = queue.place(&offer("a"), START);
    assert_eq!(launched.len(), 2);
    for (info, (id, port)) in launched.into_iter().zip([("task-1-1", "7"), ("task-3-1", "8")]) {
        assert_eq!(info.task_id.value, id);
        assert_eq!(info.command.unwrap().environment.unwrap().variables[0].value(), port);
    }
    assert_eq!(queue.demand(START).unwrap().size.cpus, 2.0);
}

#[test]
fn the_wait_for_a_preferred_host_starts_with_the_first_skipped_offer() {
    let mut queue = TaskQueue::default();
    for host in ["a", "absent"] {
        queue.submit(task().prefer([host], Duration::from_secs(5)), START);
    }
    for (host, seconds, launches) in [("b", 100, 0), ("a", 101, 1), ("b", 104, 0), ("b", 105, 1)] {
        assert_eq!(queue.place(&offer(host), Duration::from_secs(seconds)).len(), launches, "at {seconds} s");
    }
    assert_eq!(queue.demand(START), None);
}

/// Returns a task that fills an offer, and waits 2 s for its host.
fn near(host: &str) -> Task {
    task().cpus(4.0).prefer([host], Duration::from_secs(2))
}

fn launched_id(queue: &mut TaskQueue, host: &str, seconds: u64) -> Option<String> {
    let info = queue.place(&offer(host), Duration::from_secs(seconds)).pop()?;
    Some(info.task_id.value)
}

#[test]
fn a_local_launch_restarts_the_wait_only_of_tasks_that_prefer_its_host() {
    let mut queue = TaskQueue::default();
    for host in ["b", "b", "dead"] {
        queue.submit(near(host), START);
    }

    let expected =
        [("a", None), ("b", Some("task-1-1")), ("a", Some("task-3-1")), ("a", None), ("a", Some("task-2-1"))];
    for (seconds, (host, id)) in (0..).zip(expected) {
        assert_eq!(launched_id(&mut queue, host, seconds).as_deref(), id, "at {seconds} s");
    }
}

#[test]
fn while_other_tasks_start_locally_a_task_takes_only_room_that_has_returned() {
    let mut queue = TaskQueue::default();
    for host in ["dead", "b"] {
        queue.submit(near(host), START);
    }
    assert_eq!(launched_id(&mut queue, "a", 0), None);
    assert_eq!(launched_id(&mut queue, "b", 10).as_deref(), Some("task-2-1"));

    assert_eq!(launched_id(&mut queue, "a", 10), None);
    assert_eq!(launched_id(&mut queue, "c", 11), None);
    assert_eq!(launched_id(&mut queue, "a", 11).as_deref(), Some("task-1-1"));
}

#[test]
fn tasks_without_a_preference_do_not_pass_older_ones_whose_wait_is_over() {
    let mut queue = TaskQueue::default();
    for task in [near("dead"), near("dead"), task().cpus(4.0), task().cpus(4.0)] {
        queue.submit(task, START);
    }

    for (seconds, id) in [(0, "task-3-1"), (2, "task-1-1"), (2, "task-2-1")] {
        assert_eq!(launched_id(&mut queue, "a", seconds).as_deref(), Some(id));
    }
}

#[test]
fn local_tasks_come_first_but_do_not_starve_a_task_whose_host_is_dead() {
    let mut queue = TaskQueue::default();
    queue.submit(near("dead"), START);
    for _ in 0..2 * PASSES_MAX {
        queue.submit(near("b"), START);
    }
    assert_eq!(launched_id(&mut queue, "a", 0), None);

    let turn = (0..2 * PASSES_MAX).find(|_| launched_id(&mut queue, "b", 10).unwrap() == "task-1-1");
    assert_eq!(turn, Some(PASSES_MAX));
}

/// Applies recorded updates to a task, the last one twice. Returns the result if the task has ended.
fn replay(queue: &mut TaskQueue, info: &TaskInfo, updates: &[Value]) -> Option<TaskResult> {
    let mut ended = None;
    for update in updates.iter().chain(updates.last()) {
        let mut event = json!({"type": "UPDATE", "update": {"status": update}});
        event["update"]["status"]["task_id"] = json!({"value": info.task_id.value});
        let event: scheduler::Event = decode(ContentType::Json, event.to_string().as_bytes()).unwrap();

        if let Some(TaskEvent::Ended(_, result)) = queue.update(&event.update.unwrap().status, START) {
            assert_eq!(ended.replace(result), None, "a task ends once");
        }
    }
    ended
}

#[test]
fn the_cause_of_an_end_decides_whether_a_task_runs_again() {
    let cases: Vec<Value> = serde_json::from_str(RECORDED_ENDS).unwrap();
    for (case, retries) in cases.iter().flat_map(|case| [(case, 0), (case, 1)]) {
        let updates = case["updates"].as_array().unwrap();
        let attempts = match case["end"].as_str().unwrap() {
            "program" => Some(1),
            "machine" => Some(1 + retries),
            "no_start" | "preemption" => None,
            other => panic!("unknown end {other}"),
        };

        let mut queue = TaskQueue::default();
        queue.submit(task().retries(retries), START);
        let ended = (0..3).find_map(|_| {
            let [info] = queue.place(&offer("a"), RELAUNCH_PAUSE).try_into().expect("one task waits");
            replay(&mut queue, &info, updates)
        });

        assert_eq!(ended.as_ref().map(|ended| ended.attempts), attempts, "{} with {retries}", case["task"]);
        assert_eq!(queue.demand(START).is_none(), ended.is_some(), "{}", case["task"]);
        if let Some(ended) = ended {
            assert_eq!(json!(ended.exit_code), case["exit_code"], "{}", case["task"]);
            assert_eq!(json!(ended.message), updates.last().unwrap()["message"], "{}", case["task"]);
        }
    }
}

#[test]
fn an_attempt_that_was_given_up_is_killed_when_it_returns() {
    let mut queue = TaskQueue::default();
    queue.submit(task().retries(1), START);
    let first = launch(&mut queue);
    report(&mut queue, &first, TaskState::TaskUnreachable);
    launch(&mut queue);
    assert!(queue.due_kills(START).is_empty());

    report(&mut queue, &first, TaskState::TaskRunning);
    assert_eq!(queue.due_kills(START), std::slice::from_ref(&first.task_id));
    assert_eq!(report(&mut queue, &first, TaskState::TaskKilled), None);
    assert!(queue.due_kills(REPEAT_AFTER).is_empty());
}

#[test]
fn reconciliation_repeats_until_it_is_answered_and_after_each_subscription() {
    let mut queue = TaskQueue::default();
    queue.submit(task(), START);
    let info = launch(&mut queue);
    assert_eq!([0, 1, 1, 2].map(|round| queue.due_reconciliations(REPEAT_AFTER * round).len()), [0, 1, 0, 1]);

    report(&mut queue, &info, TaskState::TaskRunning);
    assert!(queue.due_reconciliations(REPEAT_AFTER * 3).is_empty());
    queue.subscribed();
    assert_eq!(queue.due_reconciliations(REPEAT_AFTER * 3), [info.task_id]);
}

#[test]
fn a_cancelled_task_is_killed_repeatedly_and_never_launched_again() {
    let mut queue = TaskQueue::default();
    let launched = queue.submit(task(), START);
    let info = launch(&mut queue);
    let waiting = queue.submit(task(), START);

    assert_eq!(result(queue.cancel(waiting)).attempts, 0);
    assert!(queue.due_kills(START).is_empty());
    assert_eq!(queue.cancel(launched), None);
    assert_eq!([0, 0, 1].map(|round| queue.due_kills(REPEAT_AFTER * round).len()), [1, 0, 1]);

    assert_eq!(result(report(&mut queue, &info, TaskState::TaskDropped)).state, TaskState::TaskKilled);
    assert_eq!(queue.demand(START), None);
}

#[test]
fn invalid_tasks_are_refused() {
    let empty = Task::program(Vec::<String>::new());
    for (task, word) in [
        (task().cpus(f64::NAN), "cpus"),
        (task().mem_mb(0.0), "mem_mb"),
        (task().mem_mb(1e18), "mem_mb"),
        (empty, "program"),
    ] {
        assert!(task.validate().unwrap_err().to_string().contains(word));
    }
}

#[test]
fn the_only_team_gives_the_role_and_the_masters_choose_the_user() {
    let options =
        PoolOptions { preemptible: true, ..PoolOptions::new("test", Vec::new(), Access::default()) };
    let teams =
        ["lab", "web"].map(|name| Team { name: name.into(), unix_user: "ann".into(), ..Team::default() });

    let framework = options.framework(&teams[..1]).unwrap();
    assert_eq!(framework.roles, ["lab/preemptible"]);
    assert_eq!(framework.user, "");
    assert_eq!(options.framework(&[]).unwrap().roles, ["preemptible"]);
    assert!(options.framework(&teams).is_err());
}

#[test]
fn a_dropped_launch_is_not_repeated_at_once() {
    let mut queue = TaskQueue::default();
    queue.submit(task(), START);
    let info = launch(&mut queue);
    report(&mut queue, &info, TaskState::TaskDropped);
    assert_eq!([START, RELAUNCH_PAUSE].map(|now| queue.place(&offer("a"), now).len()), [0, 1]);
}

#[test]
fn a_task_without_room_accepts_agents_with_gpus_and_then_causes_one_warning() {
    let mut queue = TaskQueue::default();
    queue.submit(task().name("huge").cpus(99.0), START);
    assert!(!queue.demand(Duration::from_secs(100)).unwrap().accepts_gpu_agents);
    assert!(queue.demand(Duration::from_secs(102)).unwrap().accepts_gpu_agents);

    assert_eq!(queue.take_wait_warning(Duration::from_secs(129)), None);
    assert!(queue.take_wait_warning(Duration::from_secs(130)).unwrap().contains("huge (cpus 99,"));
    assert_eq!(queue.take_wait_warning(Duration::from_secs(200)), None);
}

#[test]
fn only_tasks_that_fit_no_agent_are_passed_and_only_until_such_an_agent_joins() {
    let mut queue = TaskQueue::default();
    let huge = task().name("huge").cpus(8.0).mem_mb(2000.0);
    for task in [huge.clone(), huge, task().cpus(4.0), task()] {
        queue.submit(task, START);
    }
    let now = Duration::from_secs(2);
    assert_eq!([START, now].map(|now| queue.needs_agents(now)), [false, true]);

    let agent = |cpus, mem_mb| Size { cpus, mem_mb, gpus: 0 };
    queue.set_agents(vec![agent(8.0, 1000.0), agent(4.0, 2000.0)], now);
    assert_eq!(queue.demand(now).unwrap().size.cpus, 4.0);
    let [warning] = queue.take_size_warnings().try_into().unwrap();
    assert!(warning.contains("huge (cpus 8, mem 2000 MB, gpus 0, ports 0) fits no agent"), "{warning}");

    let late = queue.submit(task().name("late").gpus(1), now);
    let [warning] = queue.take_size_warnings().try_into().unwrap();
    assert!(warning.contains("the task late"), "{warning}");
    assert_eq!(result(queue.cancel(late)).attempts, 0);

    let later = now + AGENTS_VALID;
    assert_eq!([AGENTS_VALID, later].map(|now| queue.needs_agents(now)), [false, true]);
    queue.set_agents(vec![agent(8.0, 2000.0)], later);
    assert_eq!(queue.demand(later).unwrap().size.cpus, 8.0);
}

#[test]
fn large_tasks_are_spread_over_several_calls_or_refused() {
    let mut queue = TaskQueue::default();
    for _ in 0..3 {
        queue.submit(task().env("A", "x".repeat(600_000)), START);
    }
    assert_eq!(queue.place(&offer("a"), START).len(), 2);
    assert_eq!(queue.place(&offer("a"), START).len(), 1);

    assert!(Task::shell("x".repeat(2 << 20)).validate().unwrap_err().to_string().contains("limit"));
}

#[test]
fn the_time_without_a_leader_is_no_wait_for_room() {
    let mut queue = TaskQueue::default();
    queue.submit(task(), START);
    queue.take_wait_warning(START);
    queue.subscribed();
    let warns =
        [100, 129, 130].map(|seconds| queue.take_wait_warning(Duration::from_secs(seconds)).is_some());
    assert_eq!(warns, [false, false, true]);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_pool_warns_of_dead_masters_and_of_tasks_that_it_abandons() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_writer(file.reopen().unwrap()).finish();
    let _guard = tracing::subscriber::set_default(subscriber);
    let log = || std::fs::read_to_string(file.path()).unwrap();

    let mut master = FakeMaster::start().await;
    let address = master.address.clone();
    let accept = async {
        let request = master.request().await;
        request.subscribed("s1", "F1").await;
        request
    };
    let (pool, stream) = tokio::join!(
        Pool::connect(PoolOptions::new("test", vec![address.clone()], Access::default())),
        accept
    );
    let pool = pool.unwrap();
    drop((stream, master));
    pool.submit(task()).unwrap();

    let warned = async {
        while !log().contains(&format!("still trying. {address}")) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(120), warned).await.expect("the pool names its master");

    drop(pool);
    assert!(log().contains("dropped before 1 of its tasks had ended"), "{}", log());
}

//! Tests of executor runs: subscription, timeouts, ends, and restarts of the agent.

use bytes::Bytes;
use mesarch_types::{Millis, Reason, TaskState};

use crate::{fixture::*, *};

#[test]
fn an_executor_that_never_subscribes_is_killed_and_its_task_failed() {
    let mut driver = Driver::attached();
    driver.master(run_task("t", 10));
    expect(&driver.advance(Millis(59_999)), &[]);
    expect(&driver.advance(Millis(60_000)), &["kill -9 t"]);
    let run = driver.run_of("t");
    let outputs = driver.input(Input::ExecutorExited { run, status: 9 });
    expect(&outputs, &["t 10 TASK_FAILED latest TASK_FAILED"]);
}

#[test]
fn an_executor_that_exceeds_a_limit_is_killed_and_its_tasks_fail_with_the_reason() {
    let mut driver = Driver::attached();
    driver.master(custom_task("t", 10));
    let run = driver.run_of("E");
    let reason = Reason::ContainerLimitationDisk;
    let message = "too much".into();
    expect(&driver.input(Input::LimitExceeded { run: run.clone(), reason, message }), &["kill -9 E"]);
    let outputs = driver.input(Input::ExecutorExited { run, status: 9 });
    let reason = outputs.iter().find_map(|output| match output {
        Output::ToMaster(ToMaster::Update { update, .. }) => match &update.body {
            Body::Agent { reason, message } => Some((*reason, message.to_string())),
            Body::Executor(_) => None,
        },
        _ => None,
    });
    assert_eq!(reason, Some((Some(Reason::ContainerLimitationDisk), "too much".to_owned())));
}

#[test]
fn a_failed_start_fails_the_task() {
    let mut driver = Driver::attached();
    driver.master(custom_task("t", 10));
    let run = driver.run_of("E");
    let outputs = driver.input(Input::LaunchFailed { run, message: "no such file".into() });
    expect(&outputs, &["t 10 TASK_FAILED latest TASK_FAILED", "E exited -1"]);
}

#[test]
fn a_second_task_joins_the_custom_executor() {
    let mut driver = Driver::attached();
    expect(&driver.master(custom_task("a", 10)), &["start E"]);
    expect(&driver.master(custom_task("b", 11)), &[]);
    let run = driver.run_of("E");
    let outputs = driver.input(Input::ExecutorSubscribed { run: run.clone(), resume: Resume::default() });
    expect(&outputs, &["E<subscribed", "E<launch task a", "E<launch task b"]);
    expect(&driver.master(custom_task("c", 12)), &["E<launch task c"]);
    let outputs = driver.input(Input::ExecutorExited { run, status: 256 });
    let failed = |task, launch| format!("{task} {launch} TASK_FAILED latest TASK_FAILED");
    assert_eq!(
        seen(&outputs),
        [failed("a", 10), failed("b", 11), failed("c", 12), "E exited 256".to_owned()]
    );
}

/// A custom executor keeps running after its last task has ended, even if its stream reconnects. The agent
/// ends only an executor that never received a task.
#[test]
fn a_custom_executor_is_killed_only_if_it_never_got_a_task() {
    let kill =
        |task, launch| MasterMessage::KillTask { key: key(task, launch), policy: Bytes::new(), grace: None };
    let mut driver = Driver::attached();
    driver.master(custom_task("a", 10));
    expect(&driver.master(kill("a", 10)), &["a 10 TASK_KILLED latest TASK_KILLED", "kill -9 E"]);

    let mut driver = Driver::attached();
    driver.master(custom_task("a", 10));
    let run = driver.run_of("E");
    driver.input(Input::ExecutorSubscribed { run: run.clone(), resume: Resume::default() });
    expect(
        &driver.update(&run, "a", 1, TaskState::Finished),
        &["a 10 TASK_FINISHED latest TASK_FINISHED", "E<ack a 1"],
    );
    driver.input(Input::ExecutorStreamClosed { run: run.clone() });
    let outputs = driver.input(Input::ExecutorSubscribed { run, resume: Resume::default() });
    expect(&outputs, &["E<subscribed"]);
}

#[test]
fn another_executor_under_a_running_id_is_an_error() {
    let mut driver = Driver::attached();
    driver.master(custom_task("a", 10));
    let outputs = driver.master(run_task("E", 11));
    expect(&outputs, &["E 11 TASK_ERROR latest TASK_ERROR"]);
}

#[test]
fn a_task_that_was_killed_when_its_executor_died_is_killed() {
    let mut driver = Driver::attached();
    let run = driver.running("t", 10);
    driver.acknowledge("t", 10, 1);
    driver.master(MasterMessage::KillTask { key: key("t", 10), policy: Bytes::new(), grace: None });
    let outputs = driver.input(Input::ExecutorExited { run, status: 9 });
    expect(&outputs, &["t 10 TASK_KILLED latest TASK_KILLED"]);
}

#[test]
fn a_command_executor_that_ignores_a_kill_is_killed() {
    for (grace, reconnects, deadline) in [(None, false, 35_000), (Some(Millis(60_000)), true, 90_000)] {
        let mut driver = Driver::attached();
        let run = driver.running("t", 10);
        driver.acknowledge("t", 10, 1);
        driver.master(MasterMessage::KillTask { key: key("t", 10), policy: Bytes::new(), grace });
        if reconnects {
            driver.input(Input::ExecutorSubscribed { run, resume: Resume::default() });
        }
        expect(&driver.advance(Millis(deadline - 1)), &[]);
        expect(&driver.advance(Millis(deadline)), &["kill -9 t"]);
    }
}

#[test]
fn an_executor_is_killed_after_its_shutdown_grace_period() {
    let mut driver = Driver::attached();
    driver.master(custom_task("a", 10));
    let run = driver.run_of("E");
    driver.input(Input::ExecutorSubscribed { run: run.clone(), resume: Resume::default() });
    let executor = run.key();
    expect(&driver.master(MasterMessage::ShutdownExecutor(executor.clone())), &["E<shutdown"]);
    expect(&driver.advance(Millis(4_999)), &[]);
    expect(&driver.advance(Millis(5_000)), &["kill -9 E"]);
    driver.input(Input::ExecutorExited { run, status: 9 });
    expect(&driver.master(MasterMessage::ShutdownExecutor(executor)), &["E exited -1"]);
}

#[test]
fn a_removed_framework_ends_without_updates_and_is_confirmed() {
    let mut driver = Driver::attached();
    let run = driver.running("t", 10);
    expect(&driver.master(MasterMessage::ShutdownFramework(framework())), &["t<shutdown"]);
    expect(&driver.update(&run, "t", 2, TaskState::Killed), &["t<ack t 2"]);
    expect(&driver.master(run_task("u", 11)), &[]);
    expect(&driver.input(Input::ExecutorExited { run, status: 0 }), &["forgot F"]);
    assert!(driver.agent.durable().tasks.is_empty());
    expect(&driver.master(MasterMessage::ShutdownFramework(framework())), &["forgot F"]);
}

/// A kill that arrives before its launch leaves a task record, although the agent does not know the
/// framework.
#[test]
fn a_removed_framework_with_only_a_kill_leaves_no_state() {
    let mut driver = Driver::attached();
    driver.master(MasterMessage::KillTask { key: key("t", 10), policy: Bytes::new(), grace: None });
    assert_eq!(driver.agent.durable().tasks.len(), 1);
    expect(&driver.master(MasterMessage::ShutdownFramework(framework())), &["forgot F"]);
    assert!(driver.agent.durable().tasks.is_empty());
}

#[test]
fn an_agent_that_is_shut_down_ends_after_its_executors() {
    let mut driver = Driver::attached();
    let run = driver.running("t", 10);
    assert_eq!(driver.agent.ended(), None);
    expect(
        &driver.master(MasterMessage::Shutdown(crate::Shutdown { reason: "why".into(), is_gone: true })),
        &["t<shutdown"],
    );
    assert_eq!(driver.agent.ended(), None, "something runs");
    driver.input(Input::ExecutorExited { run, status: 0 });
    assert_eq!(driver.agent.ended().map(|why| &*why.reason), Some("why"));
}

#[test]
fn framework_removal_continues_after_a_restart() {
    let mut driver = Driver::attached();
    driver.running("t", 10);
    driver.master(MasterMessage::ShutdownFramework(framework()));
    expect(&driver.restart(), &[]);
    driver.attach(1);
    driver.master(MasterMessage::ShutdownFramework(framework()));
    expect(&driver.advance(GRACE), &["kill -9 t"]);
    let run = driver.run_of("t");
    expect(&driver.input(Input::ExecutorExited { run, status: -1 }), &["forgot F"]);
}

#[test]
fn the_masters_get_a_new_inventory_after_an_interrupted_shutdown() {
    let mut driver = Driver::attached();
    let run = driver.running("t", 10);
    driver.input(Input::Shutdown(crate::Shutdown { reason: "why".into(), is_gone: false }));
    driver.restart();
    driver.attach(1);
    let close = format!("close link: {}", crate::LinkRefusal::OutdatedInventory);
    expect(&driver.input(Input::ExecutorExited { run, status: 0 }), &["forgot F", &close]);
    assert!(driver.agent.must_send_inventory && driver.agent.inventory().tasks.is_empty());
}

#[test]
fn a_running_task_survives_an_agent_restart() {
    let mut driver = Driver::attached();
    let run = driver.running("t", 10);
    driver.acknowledge("t", 10, 1);
    expect(&driver.restart(), &[]);
    driver.attach(1);
    let resume = Resume { tasks: Vec::new(), updates: vec![update("t", 2, TaskState::Finished)] };
    let outputs = driver.input(Input::ExecutorSubscribed { run: run.clone(), resume });
    let finished = "t 10 TASK_FINISHED latest TASK_FINISHED";
    expect(&outputs, &["t<subscribed", finished, "t<ack t 2", "t<shutdown"]);
}

#[test]
fn only_the_message_of_a_task_names_a_reboot() {
    let mut driver = Driver::attached();
    let run = driver.running("t", 10);
    driver.acknowledge("t", 10, 1);
    driver.restart();
    driver.attach(1);
    let outputs = driver.input(Input::ExecutorEndedByReboot { run });
    expect(&outputs, &["t 10 TASK_FAILED latest TASK_FAILED"]);
    let body = outputs.iter().find_map(|output| match output {
        Output::ToMaster(ToMaster::Update { update, .. }) => Some(&update.body),
        _ => None,
    });
    let message = "The agent's machine rebooted".into();
    assert_eq!(body, Some(&Body::Agent { reason: Some(Reason::ExecutorTerminated), message }));
}

#[test]
fn an_executor_that_does_not_reconnect_is_killed() {
    let mut driver = Driver::attached();
    let run = driver.running("t", 10);
    driver.acknowledge("t", 10, 1);
    driver.restart();
    driver.attach(1);
    expect(&driver.advance(Millis(59_999)), &[]);
    expect(&driver.advance(Millis(60_000)), &["kill -9 t"]);
    let outputs = driver.input(Input::ExecutorExited { run, status: -1 });
    expect(&outputs, &["t 10 TASK_GONE latest TASK_GONE"]);
}

#[test]
fn an_executor_gets_its_time_to_reconnect_again_after_a_standstill_of_the_machine() {
    let mut driver = Driver::attached();
    driver.running("t", 10);
    driver.acknowledge("t", 10, 1);
    driver.restart();
    driver.attach(1);
    driver.now = Millis(100_000);
    expect(&driver.input(Input::Timer), &[]);
    expect(&driver.advance(Millis(159_999)), &[]);
    expect(&driver.advance(Millis(160_000)), &["kill -9 t"]);
}

#[test]
fn a_launch_lost_in_a_restart_is_repeated() {
    let mut driver = Driver::attached();
    driver.master(custom_task("a", 10));
    driver.master(custom_task("b", 11));
    let run = driver.run_of("E");
    driver.restart();
    driver.attach(1);
    let resume = Resume { tasks: vec!["a".into()], updates: Vec::new() };
    let outputs = driver.input(Input::ExecutorSubscribed { run: run.clone(), resume });
    expect(&outputs, &["E<subscribed", "E<launch task b"]);
    let resume = Resume { tasks: vec!["a".into(), "b".into()], updates: Vec::new() };
    expect(&driver.input(Input::ExecutorSubscribed { run, resume }), &["E<subscribed"]);
}

#[test]
fn a_launch_that_was_lost_and_then_killed_is_not_repeated() {
    let mut driver = Driver::attached();
    driver.master(group(&["a", "b"], 10));
    driver.restart();
    driver.attach(1);
    let kill = MasterMessage::KillTask { key: key("a", 10), policy: Bytes::new(), grace: None };
    expect(&driver.master(kill), &[]);
    let outputs =
        driver.input(Input::ExecutorSubscribed { run: driver.run_of("E"), resume: Resume::default() });
    let killed = |task, launch| format!("{task} {launch} TASK_KILLED latest TASK_KILLED");
    // The executor would otherwise wait for its first task forever.
    assert_eq!(
        seen(&outputs),
        ["E<subscribed".to_owned(), killed("a", 10), killed("b", 11), "E<shutdown".to_owned()]
    );
}

#[test]
fn a_run_that_was_never_started_is_replaced_by_another_one() {
    let mut driver = Driver::attached();
    driver.master(custom_task("a", 10));
    driver.master(custom_task("b", 11));
    let first = driver.run_of("E");
    expect(&driver.restart(), &[]);
    driver.attach(1);
    expect(&driver.input(Input::ExecutorNeverStarted { run: first.clone() }), &["start E"]);
    let second = driver.run_of("E");
    assert_ne!(first, second);
    expect(&driver.input(Input::ExecutorNeverStarted { run: first }), &[]);
    let outputs = driver.input(Input::ExecutorSubscribed { run: second, resume: Resume::default() });
    expect(&outputs, &["E<subscribed", "E<launch task a", "E<launch task b"]);
}

#[test]
fn a_task_that_was_killed_before_its_run_started_never_runs() {
    let mut driver = Driver::attached();
    driver.master(run_task("t", 10));
    driver.restart();
    driver.attach(1);
    driver.master(MasterMessage::KillTask { key: key("t", 10), policy: Bytes::new(), grace: None });
    let run = driver.run_of("t");
    // The second output has no effect, because there is no process.
    let killed = ["t 10 TASK_KILLED latest TASK_KILLED", "kill -9 t"];
    expect(&driver.input(Input::ExecutorNeverStarted { run }), &killed);
}

#[test]
fn a_kill_is_repeated_when_the_executor_reconnects() {
    let mut driver = Driver::attached();
    let run = driver.running("t", 10);
    driver.input(Input::ExecutorStreamClosed { run: run.clone() });
    expect(
        &driver.master(MasterMessage::KillTask { key: key("t", 10), policy: Bytes::new(), grace: None }),
        &[],
    );
    let outputs = driver.input(Input::ExecutorSubscribed { run, resume: Resume::default() });
    expect(&outputs, &["t<subscribed", "t<kill t"]);
}

#[test]
fn executors_of_a_framework_that_does_not_checkpoint_get_their_grace_period_after_a_restart() {
    let mut driver = Driver::attached();
    let framework = FrameworkSpec { checkpoint: false, ..framework_spec() };
    driver.master(MasterMessage::RunTask(Box::new(RunTask { framework, ..launch("t", 10) })));
    expect(&driver.restart(), &[]);
    expect(&driver.advance(Millis(GRACE.0 - 1)), &[]);
    expect(&driver.advance(GRACE), &["kill -9 t"]);
}

#[test]
fn an_idle_command_executor_is_killed() {
    let mut driver = Driver::attached();
    let run = driver.running("t", 10);
    driver.acknowledge("t", 10, 1);
    driver.update(&run, "t", 2, TaskState::Finished);
    driver.acknowledge("t", 10, 2);
    expect(&driver.advance(Millis(60_000)), &["kill -9 t"]);
}

#[test]
fn a_waiting_launch_starts_after_a_restart() {
    let mut driver = Driver::attached();
    let first = driver.running("t", 10);
    driver.update(&first, "t", 2, TaskState::Finished);
    driver.master(run_task("t", 20));
    let ended = Record::ExecutorEnded(first);
    driver.stored.push(ended);
    expect(&driver.restart(), &["start t"]);
}

#[test]
fn messages_need_a_subscribed_recipient() {
    let mut driver = Driver::attached();
    driver.master(custom_task("a", 10));
    let run = driver.run_of("E");
    let message = || MasterMessage::Message { executor: run.key(), data: Bytes::from_static(b"x") };
    expect(&driver.master(message()), &[]);
    driver.input(Input::ExecutorSubscribed { run: run.clone(), resume: Resume::default() });
    expect(&driver.master(message()), &["E<message"]);
    let back = Input::ExecutorMessage { executor: run.key(), data: Bytes::from_static(b"y") };
    expect(&driver.input(back.clone()), &["message"]);
    driver.input(Input::LinkClosed { link: driver.links });
    expect(&driver.input(back), &[]);
}

/// Regression test: the end of a removed framework's executor is stored without an update for its task.
#[test]
fn tasks_of_a_removed_framework_do_not_start_again_after_a_restart() {
    let mut driver = Driver::attached();
    driver.running("a", 10);
    let run = driver.running("b", 11);
    driver.master(MasterMessage::ShutdownFramework(framework()));
    driver.input(Input::ExecutorExited { run, status: 0 });
    expect(&driver.restart(), &[]);
    expect(&driver.advance(GRACE), &["kill -9 a"]);
}

#[test]
fn a_rejected_launch_ends_only_an_executor_without_a_run() {
    let refused = |task, number| match custom_task(task, number) {
        MasterMessage::RunTask(launch) => {
            MasterMessage::RunTask(Box::new(RunTask { refused: Some("no such device".into()), ..*launch }))
        }
        other => other,
    };
    let mut driver = Driver::attached();
    let outputs = driver.master(refused("a", 10));
    expect(&outputs, &["a 10 TASK_FAILED latest TASK_FAILED", "E exited -1"]);
    expect(&driver.master(custom_task("b", 11)), &["start E"]);
    expect(&driver.master(refused("c", 12)), &["c 12 TASK_FAILED latest TASK_FAILED"]);
}

#[test]
fn an_executor_exit_is_not_sent_if_the_next_run_starts() {
    let mut driver = Driver::attached();
    driver.master(custom_task("a", 10));
    let run = driver.run_of("E");
    driver.master(MasterMessage::ShutdownExecutor(run.key()));
    expect(&driver.master(custom_task("b", 11)), &[]);
    let outputs = driver.input(Input::ExecutorExited { run, status: 0 });
    expect(&outputs, &["a 10 TASK_FAILED latest TASK_FAILED", "start E"]);
    let run = driver.run_of("E");
    let outputs = driver.input(Input::ExecutorExited { run, status: 0 });
    expect(&outputs, &["b 11 TASK_FAILED latest TASK_FAILED", "E exited 0"]);
}

#[test]
fn an_abandoned_launch_ends_only_its_own_tasks() {
    let abandoned = |run: &Run, task: &str| {
        let run = run.clone();
        let tasks = vec![task.into()];
        Input::LaunchAbandoned { run, tasks, message: "no disk".into() }
    };
    let mut driver = Driver::attached();
    driver.master(custom_task("a", 10));
    let run = driver.run_of("E");
    driver.input(Input::ExecutorSubscribed { run: run.clone(), resume: Resume::default() });
    expect(&driver.master(custom_task("b", 11)), &["E<launch task b"]);
    expect(&driver.input(abandoned(&run, "b")), &["b 11 TASK_FAILED latest TASK_FAILED"]);
    driver.master(custom_task("c", 12));
    let kill = MasterMessage::KillTask { key: key("c", 12), policy: Bytes::new(), grace: None };
    expect(&driver.master(kill), &["E<kill c"]);
    expect(&driver.input(abandoned(&run, "c")), &["c 12 TASK_KILLED latest TASK_KILLED"]);
    // The executor has never had a task.
    let outputs = driver.input(abandoned(&run, "a"));
    expect(&outputs, &["a 10 TASK_FAILED latest TASK_FAILED", "E<shutdown"]);
}

#[test]
fn an_executor_that_is_not_back_after_a_restart_still_gets_its_shutdown() {
    for returns in [true, false] {
        let mut driver = Driver::attached();
        let run = driver.running("t", 10);
        driver.restart();
        driver.attach(2);
        expect(&driver.master_in(2, MasterMessage::ShutdownExecutor(run.key())), &[]);
        if returns {
            let outputs = driver.input(Input::ExecutorSubscribed { run, resume: Resume::default() });
            expect(&outputs, &["t<subscribed", "t<shutdown"]);
        }
        assert!(seen(&driver.advance(Millis(20_000))).contains(&"kill -9 t".to_owned()));
    }
}

#[test]
fn the_executor_of_a_removed_framework_has_a_limited_grace_period() {
    for (is_shut_down_before, restarts) in [(false, false), (true, false), (false, true)] {
        let mut driver = Driver::attached();
        let mut task = launch("t", 10);
        task.executor.shutdown_grace = Millis::from_secs(1 << 32);
        driver.master(MasterMessage::RunTask(Box::new(task)));
        let run = driver.run_of("t");
        driver.input(Input::ExecutorSubscribed { run: run.clone(), resume: Resume::default() });
        if is_shut_down_before {
            driver.master(MasterMessage::ShutdownExecutor(run.key()));
        }
        driver.master(MasterMessage::ShutdownFramework(framework()));
        if restarts {
            driver.restart();
        }
        expect(&driver.advance(Millis::from_secs(299)), &[]);
        expect(&driver.advance(Millis::from_secs(300)), &["kill -9 t"]);
    }
}

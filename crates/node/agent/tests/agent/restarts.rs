//! Tests of restarts of the agent.

use std::{fs::Permissions, os::unix::fs::PermissionsExt, process::Command};

use mesarch_agent::{Agent, Options};

use mesarch_proto::{
    link::{from_agent, to_agent},
    mesos::v1::{Environment, TaskState::*, environment::Variable},
};

use rustix::process::{Signal, kill_process};
use serde_json::json;
use tokio::time::timeout;

use crate::{
    executor_api::{custom, environment_file},
    master::{AGENT, DEADLINE, Master},
    operator_api::get_json,
    process::{Process, executor_of, kill_session, leader_in, lines, session, shell, until},
};

/// A command that records its start and ends when the test creates a file.
fn patient(dir: &std::path::Path) -> String {
    let ran = dir.join("ran");
    let end = dir.join("end");
    format!("echo x >> {}; while [ ! -e {} ]; do sleep 0.02; done", ran.display(), end.display())
}

#[tokio::test]
async fn a_running_task_survives_an_agent_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    master.run(&shell("t", &patient(dir.path())), 1).await;
    master.goes_through(&[TaskStarting, TaskRunning]).await;
    until(|| (lines(&dir.path().join("ran")) == 1).then_some(())).await;
    let _agent = agent.restart().await;
    let from_agent::Kind::Attach(attach) = master.attach().await else { panic!("it is known by now") };
    assert_eq!(attach.agent, AGENT);
    assert!(attach.inventory_wanted);
    master.send(to_agent::Kind::InventoryRequest(Default::default())).await;
    let from_agent::Kind::Inventory(inventory) = master.next().await else { panic!("was asked for") };
    assert_eq!((inventory.tasks.len(), inventory.tasks[0].state), (1, TaskRunning as i32));
    std::fs::write(dir.path().join("end"), "").unwrap();
    master.goes_through(&[TaskFinished]).await;
    assert_eq!(lines(&dir.path().join("ran")), 1);
}

/// The agent ends after it has started a process, and before that process has written its identity. The
/// process must not run the task a second time. The next agent process must not run it before a master has
/// accepted it, because it could be a copy of an agent that runs the task.
#[tokio::test]
async fn an_executor_that_starts_too_late_for_its_agent_is_replaced() {
    let slow = |options: &mut Options| {
        let script = options.work_dir.with_file_name("slow");
        let program = options.executor_program.take().unwrap();
        let lines = format!("#!/bin/sh\nsleep 0.5\nexec {} \"$@\"\n", program.display());
        std::fs::write(&script, lines).unwrap();
        std::fs::set_permissions(&script, Permissions::from_mode(0o755)).unwrap();
        options.executor_program = Some(script);
    };
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let work_dir = dir.path().join("agent");
    let agent = Process::start_with(&work_dir, &[&master], slow).await;
    master.attach().await;
    master.run(&shell("t", &patient(dir.path())), 1).await;
    let runs = || std::fs::read_dir(work_dir.join("meta/runs")).map_or(0, |runs| runs.count());
    until(|| (runs() == 1).then_some(())).await;
    let _agent = agent.restart().await;
    // Every process would have started by now.
    tokio::time::sleep(std::time::Duration::from_millis(1200)).await;
    assert_eq!(lines(&dir.path().join("ran")), 0);
    master.attach().await;
    master.goes_through(&[TaskStarting, TaskRunning]).await;
    std::fs::write(dir.path().join("end"), "").unwrap();
    master.goes_through(&[TaskFinished]).await;
    assert_eq!(lines(&dir.path().join("ran")), 1);
}

#[tokio::test]
async fn an_agent_does_not_change_its_address_while_executors_know_only_the_old_one() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let mut agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    master.run(&shell("t", "exec sleep 1000"), 1).await;
    master.goes_through(&[TaskStarting, TaskRunning]).await;
    agent.die();
    let elsewhere = Options {
        listen: "127.0.0.1:0".parse().unwrap(),
        work_dir: dir.path().into(),
        security: mesarch_security::SecurityMode::Off,
        ..Options::default()
    };
    let refused = Agent::new(elsewhere).err().unwrap().to_string();
    let expect = format!("the address of this agent cannot change from {} to 127.0.0.1:", agent.address);
    assert!(refused.starts_with(&expect), "{refused}");
    let _agent = agent.restart().await;
    master.attach().await;
    master.kill("t", 1, Default::default()).await;
    master.goes_through(&[TaskKilled]).await;
}

/// The file with the identity of the executor can become unreadable.
#[tokio::test]
async fn the_environment_of_an_executor_does_not_affect_the_next_agent_process() {
    adopt_an_executor_with_misleading_variables(true).await;
}

#[tokio::test]
#[ignore = "system: needs control groups"]
async fn an_executor_without_a_readable_note_is_found_in_its_control_group() {
    adopt_an_executor_with_misleading_variables(false).await;
}

/// `is_readable` says whether the next agent process can read the note with the executor's process id.
async fn adopt_an_executor_with_misleading_variables(is_readable: bool) {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    let mut task = custom();
    let variable = |(name, value): (&str, &str)| Variable {
        name: name.into(),
        value: Some(value.into()),
        ..Default::default()
    };
    // The sandbox of an agent in /tmp.
    let others = [("MESOS_AGENT_ENDPOINT", "127.0.0.1:9"), ("MESOS_SANDBOX", "/tmp/a/b/c/d/e/f/g/h")];
    let environment = Environment { variables: others.map(variable).into() };
    task.executor.as_mut().unwrap().command.as_mut().unwrap().environment = Some(environment);
    master.run(&task, 1).await;
    until(|| environment_file(dir.path()).exists().then_some(())).await;
    let run = std::fs::read_dir(dir.path().join("meta/runs")).unwrap().next().unwrap().unwrap();
    let note = run.path().join("process");
    let executor = leader_in(&std::fs::read_to_string(&note).unwrap()).unwrap();
    if !is_readable {
        std::fs::remove_file(&note).unwrap();
        std::fs::create_dir(&note).unwrap();
    }
    let agent = agent.restart().await;
    let pid = json!(executor.as_raw_nonzero().get());
    let adopted = timeout(DEADLINE, async {
        while get_json(agent.address, "/containers").await[0]["status"]["executor_pid"] != pid {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    });
    let adopted = adopted.await;
    kill_session(executor);
    adopted.expect("the executor is not tracked");
}

#[tokio::test]
async fn sigterm_ends_the_agent_but_no_task() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let mut agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    master.run(&shell("t", "exec sleep 1000"), 1).await;
    let running = master.goes_through(&[TaskStarting, TaskRunning]).await;
    let executor = executor_of(dir.path(), &running);
    agent.stop().await;
    assert!(session(executor).contains(&executor), "the executor lives on");
}

#[tokio::test]
async fn a_task_that_ends_while_its_agent_is_down_is_reported_after_the_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let mut agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    master.run(&shell("t", &patient(dir.path())), 1).await;
    let executor = executor_of(dir.path(), &master.goes_through(&[TaskStarting, TaskRunning]).await);
    agent.die();
    std::fs::write(dir.path().join("end"), "").unwrap();
    until(|| (session(executor) == [executor]).then_some(())).await;
    let _agent = agent.restart().await;
    master.attach().await;
    master.goes_through(&[TaskFinished]).await;
}

#[tokio::test]
async fn an_agent_with_a_copied_work_directory_does_not_touch_the_original_s_tasks() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let _original = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    master.run(&shell("t", "exec sleep 1000"), 1).await;
    let executor = executor_of(dir.path(), &master.goes_through(&[TaskStarting, TaskRunning]).await);
    let copy = tempfile::tempdir().unwrap();
    let mut other = Master::leading(1).await;
    let copied = Command::new("cp").arg("-a").arg(dir.path().join(".")).arg(copy.path()).status().unwrap();
    assert!(copied.success());
    let _copy = Process::start(copy.path(), &[&other]).await;
    other.attach().await;
    other.goes_through(&[TaskFailed]).await;
    assert!(session(executor).contains(&executor), "the original's executor lives on");
    master.kill("t", 1, Default::default()).await;
    master.goes_through(&[TaskKilled]).await;
}

#[tokio::test]
async fn a_task_can_be_killed_after_an_agent_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    master.run(&shell("t", "exec sleep 1000"), 1).await;
    master.goes_through(&[TaskStarting, TaskRunning]).await;
    let _agent = agent.restart().await;
    master.attach().await;
    master.kill("t", 1, Default::default()).await;
    master.goes_through(&[TaskKilled]).await;
}

/// The executor is killed between two agent processes, so the second agent finds no process.
#[tokio::test]
async fn an_executor_that_died_with_the_agent_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    master.run(&shell("t", "exec sleep 1000"), 1).await;
    let running = master.goes_through(&[TaskStarting, TaskRunning]).await;
    kill_session(executor_of(dir.path(), &running));
    let _agent = agent.restart().await;
    master.attach().await;
    // The result is the same whether the first or the second agent detects the end of the executor.
    let last = master.goes_through(&[TaskFailed]).await;
    assert!(last.message.unwrap().starts_with("Executor terminated"));
}

/// Kills only the executor. Its task would run on, but must have ended when TASK_FAILED is reported.
#[tokio::test]
async fn a_task_has_ended_when_its_lost_executor_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let mut agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    master.run(&shell("t", "exec sleep 1000"), 1).await;
    let executor = executor_of(dir.path(), &master.goes_through(&[TaskStarting, TaskRunning]).await);
    agent.die();
    kill_process(executor, Signal::KILL).unwrap();
    until(|| (!session(executor).contains(&executor)).then_some(())).await;
    assert_eq!(session(executor).len(), 1, "the task is left");
    let _agent = agent.restart().await;
    master.attach().await;
    master.goes_through(&[TaskFailed]).await;
    assert_eq!(session(executor), []);
}

#[tokio::test]
async fn completed_tasks_are_kept_over_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    let ran = dir.path().join("ran");
    let task = shell("t", &format!("echo x >> {}", ran.display()));
    master.run(&task, 5).await;
    master.goes_through(&[TaskStarting, TaskRunning, TaskFinished]).await;
    let _agent = agent.restart().await;
    master.attach().await;
    master.run(&task, 5).await;
    assert!(matches!(master.next().await, from_agent::Kind::Forgot(_)));
    assert_eq!(lines(&ran), 1);
}

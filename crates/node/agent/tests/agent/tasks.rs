//! Tests of tasks with the command executor.

use std::os::unix::fs::MetadataExt;

use bytes::Bytes;
use mesarch_agent::Options;
use mesarch_client::builders::scalar;
use mesarch_proto::{
    link::from_agent,
    mesos::v1::{
        CommandInfo, DurationInfo, Environment, KillPolicy, TaskInfo, TaskState::*, environment,
        task_status::Source,
    },
};
use prost::Message;

use crate::{
    master::{AGENT, Master, key, status},
    process::{Process, executor_of, lines, session, shell, until},
};

#[tokio::test]
async fn a_task_runs_and_finishes() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let agent = Process::start(dir.path(), &[&master]).await;
    let from_agent::Kind::Register(register) = master.attach().await else { panic!("registers first") };
    assert_eq!(register.nonce.len(), 16);
    master.run(&shell("t", "echo out; echo err >&2; pwd"), 1).await;
    let last = master.goes_through(&[TaskStarting, TaskRunning, TaskFinished]).await;
    assert_eq!(last.agent_id.unwrap().value, AGENT);
    assert_eq!(last.executor_id.unwrap().value, "t");
    assert_eq!(last.source, Some(Source::Executor as i32));
    let container = last.container_status.unwrap();
    assert_eq!(container.network_infos[0].ip_addresses[0].ip_address.as_deref(), Some("127.0.0.1"));
    let runs = dir.path().join(format!("slaves/{AGENT}/frameworks/cluster-1-0001/executors/t/runs"));
    let sandbox = runs.join(container.container_id.unwrap().value);
    let stdout = std::fs::read_to_string(runs.join("latest/stdout")).unwrap();
    assert_eq!(stdout, format!("out\n{}\n", sandbox.display()));
    assert_eq!(std::fs::read_to_string(sandbox.join("stderr")).unwrap(), "err\n");
    drop(agent);
}

#[tokio::test]
async fn a_failed_task_reports_its_exit_status() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let _agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    master.run(&shell("t", "exit 3"), 1).await;
    let last = master.goes_through(&[TaskStarting, TaskRunning, TaskFailed]).await;
    assert_eq!(last.message.as_deref(), Some("Command exited with status 3"));
}

fn as_user(name: &str, task: TaskInfo) -> TaskInfo {
    let command = CommandInfo { user: Some(name.into()), ..task.command.unwrap_or_default() };
    TaskInfo { command: Some(command), ..task }
}

#[tokio::test]
#[ignore = "system: needs root"]
async fn a_task_runs_as_its_user_and_inherits_nothing_from_the_agent() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    // The C library uses the signals from 32 itself.
    let signals = "for set in SigBlk SigIgn; do echo $((0x$(grep $set /proc/self/status | cut -f 2) & 0x7fffffff)); done";
    let line = format!("id -un; id -gn; umask; ls /proc/self/fd | wc -l; {signals}; echo x > own");
    master.run(&as_user("nobody", shell("t", &line)), 1).await;
    master.goes_through(&[TaskStarting, TaskRunning, TaskFinished]).await;
    let executors = dir.path().join(format!("slaves/{AGENT}/frameworks/cluster-1-0001/executors"));
    let sandbox = executors.join("t/runs/latest/.");
    let output = std::fs::read_to_string(sandbox.join("stdout")).unwrap();
    let expect = "nobody\nnogroup\n0022\n4\n0\n0\n";
    assert_eq!(output, expect, "`ls` itself opens the fourth file");
    let facts = sandbox.metadata().unwrap();
    let owner = sandbox.join("own").metadata().unwrap().uid();
    assert_eq!((facts.mode() & 0o777, facts.uid()), (0o750, owner));
    assert_ne!(owner, 0);
    for file in ["agent.log", "lock", "machine"] {
        let mode = dir.path().join("meta").join(file).metadata().unwrap().mode();
        assert_eq!(mode & 0o777, 0o600, "{file}");
    }
    master.run(&as_user("no-such-user", shell("u", "true")), 2).await;
    let last = master.goes_through(&[TaskFailed]).await;
    assert_eq!(last.message.as_deref(), Some("the user \"no-such-user\" does not exist on this machine"));
    drop(agent);
}

#[tokio::test]
async fn the_sandboxes_of_ended_executors_are_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let soon = |options: &mut Options| (options.gc_delay_ms, options.disk_watch_interval_ms) = (0, 10);
    let _agent = Process::start_with(dir.path(), &[&master], soon).await;
    master.attach().await;
    master.run(&shell("long", "exec sleep 1000"), 1).await;
    master.goes_through(&[TaskStarting, TaskRunning]).await;
    master.run(&shell("short", "true"), 2).await;
    master.goes_through(&[TaskStarting, TaskRunning, TaskFinished]).await;
    let executors = dir.path().join(format!("slaves/{AGENT}/frameworks/cluster-1-0001/executors"));
    until(|| (!executors.join("short").exists()).then_some(())).await;
    assert!(executors.join("long/runs/latest/stdout").exists());
}

#[tokio::test]
async fn a_task_is_killed_with_its_processes_after_the_grace_period() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let _agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    let alive = dir.path().join("alive");
    // The child ignores SIGTERM too, and its parent does not wait for it.
    let child =
        format!("sh -c 'trap \"\" TERM; while :; do echo x >> {}; sleep 0.02; done'", alive.display());
    master.run(&shell("t", &format!("trap '' TERM; {child} & wait; while :; do sleep 0.05; done")), 1).await;
    let running = master.goes_through(&[TaskStarting, TaskRunning]).await;
    let executor = executor_of(dir.path(), &running);
    until(|| (lines(&alive) > 0).then_some(())).await;
    let policy = KillPolicy { grace_period: Some(DurationInfo { nanoseconds: 100_000_000 }) };
    master.kill("t", 1, policy.encode_to_vec().into()).await;
    let last = master.goes_through(&[TaskKilled]).await;
    assert_eq!(last.message.as_deref(), Some("Command terminated with signal Killed"));
    // The executor itself may not have ended yet.
    let rest: Vec<_> = session(executor).into_iter().filter(|pid| *pid != executor).collect();
    assert_eq!(rest, [], "nothing of the task is left");
}

#[tokio::test]
async fn a_repeated_launch_runs_once() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let _agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    let ran = dir.path().join("ran");
    let task = shell("t", &format!("echo x >> {}", ran.display()));
    master.run(&task, 5).await;
    master.run(&task, 5).await;
    master.goes_through(&[TaskStarting, TaskRunning, TaskFinished]).await;
    master.run(&task, 5).await;
    let from_agent::Kind::Forgot(forgot) = master.next().await else { panic!("says that it is over") };
    assert_eq!(forgot.updates[0].key, Some(key("t", 5)));
    assert_eq!(lines(&ran), 1);
}

#[tokio::test]
async fn a_delayed_launch_of_a_reused_task_id_does_not_run() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let _agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    let ran = dir.path().join("ran");
    let task = shell("t", &format!("echo x >> {}; exec sleep 1000", ran.display()));
    master.run(&task, 20).await;
    master.goes_through(&[TaskStarting, TaskRunning]).await;
    master.run(&task, 10).await;
    master.kill("t", 10, Bytes::new()).await;
    master.kill("t", 20, Bytes::new()).await;
    let last = master.update().await;
    assert_eq!((status(&last).state(), last.key.clone()), (TaskKilled, Some(key("t", 20))));
    until(|| (lines(&ran) > 0).then_some(())).await;
    assert_eq!(lines(&ran), 1);
}

#[tokio::test]
async fn a_task_id_can_be_used_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let _agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    for launch in 1..=3 {
        master.run(&shell("t", "true"), launch).await;
        master.goes_through(&[TaskStarting, TaskRunning, TaskFinished]).await;
    }
}

#[tokio::test]
async fn an_update_is_repeated_until_it_is_acknowledged() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let _agent = Process::start_with(dir.path(), &[&master], |it| it.update_repeat_ms = 20).await;
    master.attach().await;
    master.run(&shell("t", "true"), 1).await;
    let first = master.update().await;
    let mut latest = first.clone();
    for _ in 0..3 {
        latest = master.update().await;
        assert_eq!(latest.status, first.status);
    }
    let ended = async {
        while latest.latest != TaskFinished as i32 {
            latest = master.update().await;
        }
    };
    tokio::time::timeout(crate::master::DEADLINE, ended)
        .await
        .expect("the newest state travels with the oldest update");
    master.acknowledge(&first).await;
    let next = loop {
        let update = master.update().await;
        if update.status != first.status {
            break update;
        }
    };
    assert_eq!(status(&next).state(), TaskRunning);
}

#[tokio::test]
#[ignore = "system: needs control groups"]
async fn a_task_can_have_a_terminal() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let _agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    let container = r#"{ "type": "MESOS", "tty_info": { "window_size": { "rows": 30, "columns": 100 } } }"#;
    let container = mesarch_mesos_api::json::decode(container.as_bytes()).unwrap();
    let task = TaskInfo { container: Some(container), ..shell("t", "stty size; echo err >&2; exit 3") };
    master.run(&task, 1).await;
    let last = master.goes_through(&[TaskStarting, TaskRunning, TaskFailed]).await;
    assert_eq!(last.message.as_deref(), Some("Command exited with status 3"));
    let run = format!("slaves/{AGENT}/frameworks/cluster-1-0001/executors/t/runs/latest/stdout");
    assert_eq!(std::fs::read_to_string(dir.path().join(run)).unwrap(), "30 100\r\nerr\r\n");
}

#[tokio::test]
async fn each_task_has_gpus_of_its_own() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let two = |options: &mut Options| options.resources = Some("gpus:2".to_owned());
    let agent = Process::start_with(dir.path(), &[&master], two).await;
    master.attach().await;
    let task = |id: &str, line: &str| {
        let line = format!("echo $CUDA_VISIBLE_DEVICES; {line}");
        TaskInfo { resources: vec![scalar("gpus", 1.0)], ..shell(id, &line) }
    };
    master.run(&task("long", "exec sleep 1000"), 1).await;
    master.goes_through(&[TaskStarting, TaskRunning]).await;
    master.run(&task("short", "true"), 2).await;
    master.goes_through(&[TaskStarting, TaskRunning, TaskFinished]).await;
    let _agent = agent.restart().await;
    master.attach().await;
    master.run(&task("next", "true"), 3).await;
    master.goes_through(&[TaskStarting, TaskRunning, TaskFinished]).await;
    for (id, expect) in [("long", "0\n"), ("short", "1\n"), ("next", "1\n")] {
        let run = format!("slaves/{AGENT}/frameworks/cluster-1-0001/executors/{id}/runs/latest/stdout");
        assert_eq!(std::fs::read_to_string(dir.path().join(run)).unwrap(), expect, "{id}");
    }
}

#[tokio::test]
async fn a_task_fails_if_the_leader_sends_no_value_for_its_secret() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let _agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    let variable = environment::Variable {
        name: "S".into(),
        r#type: Some(environment::variable::Type::Secret as i32),
        secret: Some(Default::default()),
        ..Default::default()
    };
    let mut task = shell("u", "true");
    task.command.as_mut().unwrap().environment = Some(Environment { variables: vec![variable] });
    master.run(&task, 2).await;
    let last = master.goes_through(&[TaskFailed]).await;
    assert!(last.message.unwrap().contains("SECRET"));
}

#[tokio::test]
async fn a_daemon_does_not_delay_the_end_of_its_task_without_control_groups() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let _agent = Process::start_with(dir.path(), &[&master], |options| options.no_limits = true).await;
    master.attach().await;
    let line =
        "(setsid sh -c 'touch detached; exec sleep 1000' &); until [ -e detached ]; do sleep 0.01; done";
    master.run(&shell("t", line), 1).await;
    master.goes_through(&[TaskStarting, TaskRunning]).await;
    // The executor would wait 10 s for the output.
    let finished =
        tokio::time::timeout(std::time::Duration::from_secs(8), master.goes_through(&[TaskFinished]));
    finished.await.expect("the daemon is killed");
}

#[tokio::test]
async fn an_executor_that_gets_sigterm_lets_its_task_end_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let _agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    let ready = dir.path().join("ready");
    let saved = dir.path().join("saved");
    let on_signal = format!("echo saving && touch {}; exit", saved.display());
    let line = format!("trap '{on_signal}' TERM; touch {}; while :; do sleep 0.05; done", ready.display());
    master.run(&shell("t", &line), 1).await;
    let running = master.goes_through(&[TaskStarting, TaskRunning]).await;
    until(|| ready.exists().then_some(())).await;
    rustix::process::kill_process(executor_of(dir.path(), &running), rustix::process::Signal::TERM).unwrap();
    master.goes_through(&[TaskFailed]).await;
    assert!(saved.exists());
}

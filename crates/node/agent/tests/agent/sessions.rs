//! Tests of sessions: commands that operators run next to the program of a task.

use bytes::Bytes;
use mesarch_client::exec::{Input, Output, Session};
use mesarch_mesos_api::json::decode;
use mesarch_proto::mesos::v1::{
    CommandInfo, ContainerId, ContainerInfo, TaskInfo, TaskState::*, tty_info::WindowSize,
};

use serde_json::{Value, json};

use crate::{
    master::Master,
    process::{Process, shell, until},
};

/// An agent with a running task.
struct Test {
    agent: Process,
    master: Master,
    container: ContainerId,
    /// Dropped last, because the agent finds its executors there and ends them.
    dir: tempfile::TempDir,
}

impl Test {
    async fn start() -> Self {
        Self::start_in(tempfile::tempdir().unwrap(), "exec sleep 1000", None).await
    }

    /// Runs a command in a container with these settings.
    async fn start_in(dir: tempfile::TempDir, command: &str, container: Option<ContainerInfo>) -> Self {
        let mut master = Master::leading(1).await;
        let agent = Process::start(dir.path(), &[&master]).await;
        master.attach().await;
        master.run(&TaskInfo { container, ..shell("t", command) }, 1).await;
        let running = master.goes_through(&[TaskStarting, TaskRunning]).await;
        let container = running.container_status.unwrap().container_id.unwrap();
        Self { agent, master, container, dir }
    }

    async fn session(&self, line: &str, terminal: Option<WindowSize>) -> Session {
        let command = CommandInfo { value: Some(line.to_owned()), ..Default::default() };
        let address = self.agent.address.to_string();
        Session::start(&Default::default(), &address, self.container.clone(), command, terminal)
            .await
            .unwrap()
    }
}

/// Reads the output to its end. Returns standard output, standard error, and the raw wait status.
async fn finish(mut session: Session) -> (String, String, i32) {
    let mut stdout = Vec::new();
    let mut stderr = Vec::new();
    while let Some(output) = session.next().await.unwrap() {
        match output {
            Output::Stdout(data) => stdout.extend_from_slice(&data),
            Output::Stderr(data) => stderr.extend_from_slice(&data),
        }
    }
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (text(stdout), text(stderr), session.wait().await.unwrap())
}

/// Reads the output until it contains this text, and forgets everything up to there.
async fn shows(session: &mut Session, text: &str) {
    let mut shown = String::new();
    while !shown.contains(text) {
        let Some(Output::Stdout(data)) = session.next().await.unwrap() else { panic!("{shown}") };
        shown.push_str(std::str::from_utf8(&data).unwrap());
    }
}

#[tokio::test]
async fn a_command_runs_in_the_sandbox_with_the_variables_of_the_task() {
    let test = Test::start().await;
    let session = test.session("pwd; echo $MESOS_SANDBOX; cat; echo err >&2; exit 3", None).await;
    let (input, _) = session.attach_input().await.unwrap();
    for part in ["two ", "parts\n"] {
        input.send(Input::Data(Bytes::from_static(part.as_bytes()))).await.unwrap();
    }
    input.send(Input::End).await.unwrap();
    let (stdout, stderr, status) = finish(session).await;
    let lines: Vec<&str> = stdout.lines().collect();
    assert!(lines[0].contains("/executors/t/runs/") && lines[0] == lines[1], "{stdout}");
    assert_eq!((lines[2], stderr.as_str(), status), ("two parts", "err\n", 3 << 8));
}

#[tokio::test]
#[ignore = "system: needs root"]
async fn a_command_sees_the_volumes_of_the_task() {
    let dir = tempfile::tempdir().unwrap();
    let outside = tempfile::tempdir().unwrap();
    std::fs::write(outside.path().join("file"), "content\n").unwrap();
    let container = json!({ "type": "MESOS", "network_infos": [{ "name": "default" }],
        "rlimit_info": { "rlimits": [{ "type": "RLMT_NOFILE", "soft": 99, "hard": 100 }] },
        "volumes": [
            { "mode": "RW", "container_path": "/mnt", "host_path": "private" },
            { "mode": "RO", "container_path": "data",
                "source": { "type": "HOST_PATH", "host_path": { "path": outside.path() } } }] });
    let container = Some(decode(container.to_string().as_bytes()).unwrap());
    let test = Test::start_in(dir, "ulimit -n > /mnt/seen; exec sleep 1000", container).await;
    let line = "until [ -s private/seen ]; do :; done; cat /mnt/seen data/file; ! touch data/new";
    let (stdout, stderr, status) = finish(test.session(line, None).await).await;
    assert_eq!((stdout.as_str(), status), ("99\ncontent\n", 0), "{stderr}");
    assert!(stderr.contains("Read-only file system"), "{stderr}");
    assert!(!std::path::Path::new("/mnt/seen").exists(), "the volume is private");
}

#[tokio::test]
async fn a_command_gets_a_terminal_with_the_size_of_the_client() {
    let test = Test::start().await;
    let size = WindowSize { rows: 56, columns: 78 };
    let line = "stty size; read go; tty; stty size; echo ready; read more";
    let mut session = test.session(line, Some(size)).await;
    let (input, _) = session.attach_input().await.unwrap();
    shows(&mut session, "56 78").await;
    input.send(Input::Resize(WindowSize { rows: 12, columns: 34 })).await.unwrap();
    input.send(Input::Data(Bytes::from_static(b"go\n"))).await.unwrap();
    // Both lines may arrive together. A shell can lose Ctrl-C while it starts a program or waits for one.
    // `echo` and `read` are part of the shell.
    shows(&mut session, "12 34\r\nready").await;
    // Ctrl-C
    input.send(Input::Data(Bytes::from_static(b"\x03"))).await.unwrap();
    assert_eq!(finish(session).await.2, 2);
}

#[tokio::test]
async fn a_command_ends_with_its_connection_and_with_its_task() {
    let mut test = Test::start().await;
    let note = test.dir.path().join("pid");
    let line = format!("echo $$ > {0}.new; mv {0}.new {0}; exec sleep 1000", note.display());
    let started = async || {
        let pid = until(|| std::fs::read_to_string(&note).ok()).await;
        std::fs::remove_file(&note).unwrap();
        std::path::Path::new("/proc").join(pid.trim())
    };
    let session = test.session(&line, None).await;
    let process = started().await;
    drop(session);
    until(|| (!process.exists()).then_some(())).await;

    let session = test.session(&line, None).await;
    let process = started().await;
    test.master.kill("t", 1, Default::default()).await;
    test.master.goes_through(&[TaskKilled]).await;
    until(|| (!process.exists()).then_some(())).await;
    finish(session).await;
}

#[tokio::test]
async fn commands_that_cannot_run_are_rejected_with_the_reason() {
    let test = Test::start().await;
    let address = test.agent.address.to_string();
    let start = async |container: ContainerId, program: &str| {
        let command = CommandInfo { shell: Some(false), value: Some(program.into()), ..Default::default() };
        Session::start(&Default::default(), &address, container, command, None).await.unwrap_err().to_string()
    };
    let error = start(ContainerId { value: "x".into(), parent: None }, "true").await;
    assert!(error.contains("the container x does not run on this agent"), "{error}");
    let error = start(test.container.clone(), "/no/such").await;
    assert!(error.contains(r#"exec: "/no/such": No such file"#), "{error}");
}

/// Sends a call about the container `nested` in `parent`. Returns the status and the response.
async fn call(agent: &Process, kind: &str, parent: &ContainerId, more: Value) -> (u16, Value) {
    let id = json!({ "value": "nested", "parent": { "value": parent.value } });
    let mut fields = json!({ "container_id": id });
    for (name, value) in more.as_object().unwrap() {
        fields[name] = value.clone();
    }
    let call = json!({ "type": kind, kind.to_lowercase(): fields });
    let reply = mesarch_client::operator::call(&agent.address.to_string(), &call).await.unwrap();
    (reply.status, serde_json::from_slice(&reply.body).unwrap_or_default())
}

#[tokio::test]
async fn a_nested_container_survives_the_agent_and_reports_its_exit_status() {
    let test = Test::start().await;
    let end = test.dir.path().join("end");
    let line = format!("echo started; until [ -e {} ]; do sleep 0.02; done; exit 5", end.display());
    let command = json!({ "command": { "value": line } });
    let launch =
        async |agent| call(agent, "LAUNCH_NESTED_CONTAINER", &test.container, command.clone()).await.0;
    assert_eq!(launch(&test.agent).await, 200);
    assert_eq!(launch(&test.agent).await, 202, "it exists");
    let agent = test.agent.restart().await;
    assert_eq!(
        call(&agent, "REMOVE_NESTED_CONTAINER", &test.container, json!({})).await.0,
        500,
        "it is running"
    );
    std::fs::write(end, "").unwrap();
    let (_, ended) = call(&agent, "WAIT_NESTED_CONTAINER", &test.container, json!({})).await;
    assert_eq!(ended["wait_nested_container"]["exit_status"], 5 << 8, "{ended}");
    assert_eq!(call(&agent, "REMOVE_NESTED_CONTAINER", &test.container, json!({})).await.0, 200);
    assert_eq!(call(&agent, "WAIT_NESTED_CONTAINER", &test.container, json!({})).await.0, 404);
}

/// The agent must also ensure this without control groups, that is, without root.
#[tokio::test]
async fn a_nested_container_ends_with_its_task_after_a_restart_of_the_agent() {
    let mut test = Test::start().await;
    let command = json!({ "command": { "value": "sleep 1000" } });
    assert_eq!(call(&test.agent, "LAUNCH_NESTED_CONTAINER", &test.container, command).await.0, 200);
    let agent = test.agent.restart().await;
    test.master.attach().await;
    test.master.kill("t", 1, Default::default()).await;
    let (_, ended) = call(&agent, "WAIT_NESTED_CONTAINER", &test.container, json!({})).await;
    assert_eq!(ended["wait_nested_container"]["exit_status"], 9, "{ended}");
}

#[tokio::test]
async fn a_nested_container_can_be_killed() {
    let test = Test::start().await;
    let command = json!({ "command": { "value": "sleep 1000" } });
    assert_eq!(call(&test.agent, "LAUNCH_NESTED_CONTAINER", &test.container, command).await.0, 200);
    assert_eq!(
        call(&test.agent, "KILL_NESTED_CONTAINER", &test.container, json!({ "signal": 15 })).await.0,
        200
    );
    let (_, ended) = call(&test.agent, "WAIT_CONTAINER", &test.container, json!({})).await;
    assert_eq!(ended["wait_container"]["exit_status"], 15, "{ended}");
}

//! The launcher runs as root until it starts a task. A task must not be able to direct what root opens.

use std::{fs, os::unix::fs::DirBuilderExt};

use mesarch_containers::launcher::{Launch, Program, SUBCOMMAND};
use mesarch_mesos_api::json::decode;
use mesarch_proto::mesos::v1::{TaskInfo, TaskState::*};
use serde_json::json;

use crate::{
    master::Master,
    process::{Process, shell},
};

#[tokio::test]
#[ignore = "system: needs root"]
async fn a_program_does_not_start_in_a_directory_that_its_user_cannot_reach() {
    let dir = tempfile::tempdir().unwrap();
    let hidden = dir.path().join("private/hidden");
    fs::DirBuilder::new().mode(0o700).create(dir.path().join("private")).unwrap();
    fs::create_dir(&hidden).unwrap();
    fs::write(hidden.join("secret"), "").unwrap();
    std::os::unix::fs::symlink(&hidden, dir.path().join("link")).unwrap();
    // The second path stands for a link that changes after root has followed it.
    for directory in [dir.path().join("link"), "/proc/self/cwd".into()] {
        let program = json!({ "path": "/bin/cat", "arguments": ["cat", "secret"], "variables": {},
            "directory": directory, "user": "nobody", "uris": [], "input": "Nothing", "layers": 0 });
        let program: Program = serde_json::from_value(program).unwrap();
        let mut command = tokio::process::Command::new(crate::process::executor_program());
        command.arg(SUBCOMMAND).current_dir(&hidden).stderr(std::process::Stdio::null());
        let mut launch = Launch::spawn(command).unwrap();
        let started = launch.run(&program).await;
        assert!(
            started.as_ref().err().is_none_or(|error| error.to_string().contains("denied")),
            "{started:?}"
        );
        assert!(!launch.child.wait().await.unwrap().success(), "{directory:?}");
    }
}

#[tokio::test]
#[ignore = "system: needs root"]
async fn the_launcher_does_not_look_for_control_groups_in_the_volumes_of_a_task() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let _agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    let container = br#"{ "type": "MESOS",
        "volumes": [{ "mode": "RW", "container_path": "/sys/fs/cgroup", "host_path": "groups" }] }"#;
    // The launcher of a check joins the volumes, and changes its control group to fetch files.
    let check = br#"{ "type": "COMMAND", "delay_seconds": 0, "grace_period_seconds": 0,
        "command": { "value": "true", "uris": [{ "value": "/etc/passwd" }] } }"#;
    let container = Some(decode(container).unwrap());
    let health_check = Some(decode(check).unwrap());
    let mut task = TaskInfo { container, health_check, ..shell("t", "exec sleep 1000") };
    task.command.as_mut().unwrap().user = Some("nobody".to_owned());
    master.run(&task, 1).await;
    let checked = master.goes_through(&[TaskStarting, TaskRunning, TaskRunning]).await;
    assert_eq!(checked.healthy, Some(true), "{checked:?}");
}

#[tokio::test]
#[ignore = "system: needs root"]
async fn a_command_of_another_user_does_not_inherit_the_variables_of_the_task() {
    for (user, inherited) in [("nobody", "yes"), ("root", "")] {
        let dir = tempfile::tempdir().unwrap();
        let mut master = Master::leading(1).await;
        let _agent = Process::start(dir.path(), &[&master]).await;
        master.attach().await;
        let command = json!({ "value": "exec sleep 1000", "user": "nobody",
            "environment": { "variables": [{ "name": "OF_TASK", "value": "yes" }] } });
        let check = json!({ "type": "COMMAND", "delay_seconds": 0, "grace_period_seconds": 0,
            "command": { "value": format!("test \"$OF_TASK\" = '{inherited}'"), "user": user } });
        let command = Some(decode(command.to_string().as_bytes()).unwrap());
        let health_check = Some(decode(check.to_string().as_bytes()).unwrap());
        master.run(&TaskInfo { command, health_check, ..shell("t", "") }, 1).await;
        let checked = master.goes_through(&[TaskStarting, TaskRunning, TaskRunning]).await;
        assert_eq!(checked.healthy, Some(true), "{user}: {checked:?}");
    }
}

/// Returns the user id of the `curl` that connects to `server`, and whether `nobody` can read its
/// environment.
async fn inspect_curl(server: &tokio::net::TcpListener) -> (u32, bool) {
    use std::os::unix::process::CommandExt;
    let _connection = server.accept().await.unwrap();
    let sockets = std::process::Command::new("ss")
        .args(["-Htnp", "dport", "=", &server.local_addr().unwrap().port().to_string()])
        .output();
    let sockets = String::from_utf8(sockets.unwrap().stdout).unwrap();
    let pid =
        sockets.split("pid=").nth(1).and_then(|rest| rest.split(',').next()).expect("curl has a socket");
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let uid =
        status.lines().find_map(|line| line.strip_prefix("Uid:")?.split_whitespace().next()?.parse().ok());
    let read = std::process::Command::new("cat")
        .arg(format!("/proc/{pid}/environ"))
        .uid(65_534)
        .gid(65_534)
        .output();
    (uid.unwrap(), read.unwrap().status.success())
}

#[tokio::test]
#[ignore = "system: needs root"]
async fn a_task_cannot_read_the_environment_of_a_download_and_no_check_runs_curl_as_root() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let _agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = server.local_addr().unwrap();
    let command =
        json!({ "value": "true", "user": "nobody", "uris": [{ "value": format!("http://{address}/file") }] });
    master
        .run(
            &TaskInfo { command: Some(decode(command.to_string().as_bytes()).unwrap()), ..shell("t", "") },
            1,
        )
        .await;
    assert_eq!(inspect_curl(&server).await, (65_534, false));

    let check = json!({ "type": "HTTP", "delay_seconds": 0, "http": { "port": address.port() } });
    let health_check = Some(decode(check.to_string().as_bytes()).unwrap());
    master.run(&TaskInfo { health_check, ..shell("checked", "exec sleep 1000") }, 2).await;
    assert_eq!(inspect_curl(&server).await.0, 65_533);
}

#[tokio::test]
#[ignore = "system: needs root"]
async fn a_team_that_replaces_curl_gets_no_password_of_a_proxy() {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().unwrap();
    let tools = dir.path().join("tools");
    fs::create_dir(&tools).unwrap();
    fs::write(tools.join("curl"), "#!/bin/sh\necho \"<$http_proxy> <$no_proxy>\" >&2; exit 1").unwrap();
    for path in [dir.path(), &tools, &tools.join("curl")] {
        fs::set_permissions(path, PermissionsExt::from_mode(0o755)).unwrap();
    }
    let uri = prost::Message::encode_to_vec(&mesarch_proto::mesos::v1::command_info::Uri {
        value: "http://host/file".to_owned(),
        ..Default::default()
    });
    let program = json!({ "path": "/bin/true", "arguments": [], "variables": {}, "directory": dir.path(), "user": "2000000001",
        "uris": [uri], "input": "Nothing", "layers": 0, "mounts": [{ "source": { "Machine": tools }, "target": { "Machine": "/usr/local/sbin" }, "read_only": true }] });
    let variables = json!({ "http_proxy": "http://agent:swordfish@proxy", "no_proxy": "localhost" });
    let settings = json!({ "stall_timeout": { "secs": 1, "nanos": 0 }, "insecure_registries": [], "variables": variables });
    let mut command = tokio::process::Command::new(crate::process::executor_program());
    command.arg(SUBCOMMAND).env("MESARCH_DOWNLOADS", settings.to_string());
    let error = Launch::spawn(command)
        .unwrap()
        .run(&serde_json::from_value(program).unwrap())
        .await
        .unwrap_err()
        .to_string();
    assert!(error.ends_with("<> <localhost>"), "{error}");
}

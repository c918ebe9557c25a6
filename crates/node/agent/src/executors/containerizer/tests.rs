//! Tests of runs that an earlier agent process has started.

use std::{fs, path::Path, process::Command, time::Duration};

use mesarch_agent_core::{ExecutorSpec, Input, Run, StartExecutor};
use mesarch_containers::{
    Settings,
    cgroup::{Limits, RunGroups},
    files::PROCESS,
    process::ProcessId,
};
use mesarch_proto::mesos::v1::{ContainerInfo, ExecutorInfo, container_info};
use mesarch_types::Millis;
use prost::Message;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixListener,
    sync::mpsc,
    time::timeout,
};

use super::{Containerizer, TaskSettings};
use crate::{
    background_tasks::Tasks,
    executors::environment::ExecutorEnvDefaults,
    model::requests::Request,
    work_dir::sandbox::{SandboxPaths, run_meta},
};

const DEADLINE: Duration = Duration::from_secs(20);

/// An agent process without control groups. The socket of its Docker Engine is `docker` in the work
/// directory.
fn without_groups(work_dir: &Path, tasks: &Tasks) -> (Containerizer, mpsc::Receiver<Request>) {
    with_groups(work_dir, tasks, None)
}

fn with_groups(
    work_dir: &Path,
    tasks: &Tasks,
    groups: Option<RunGroups>,
) -> (Containerizer, mpsc::Receiver<Request>) {
    let common = ExecutorEnvDefaults {
        address: "127.0.0.1:5051".parse().unwrap(),
        pid: String::new(),
        recovery_timeout: Millis(1000),
        backoff_max: Millis(1000),
        native_executors: false,
        tokens: crate::executors::executor_tokens::ExecutorTokens::new(
            [1; 16],
            crate::ExecutorAuth::Required,
        ),
    };
    let containers = Settings {
        work_dir: work_dir.into(),
        program: vec!["/no/such/program".into()],
        docker_socket: work_dir.join("docker"),
        ..Settings::default()
    };
    let settings = TaskSettings {
        groups,
        switch_user: false,
        containers: containers.into(),
        packet_rules: Default::default(),
    };
    let (sender, requests) = mpsc::channel(8);
    let containerizer = Containerizer::new(common, settings, sender, tasks.clone());
    (containerizer, requests)
}

fn run() -> Run {
    Run { framework: "F".into(), executor: "t".into(), container: "C".into() }
}

fn executor(container: Option<ContainerInfo>) -> ExecutorSpec {
    let info = ExecutorInfo { container, ..Default::default() };
    let info = info.encode_to_vec().into();
    ExecutorSpec {
        id: "t".into(),
        info,
        command: true,
        shutdown_grace: Millis(1000),
        resources: Default::default(),
        is_preemptible: false,
    }
}

async fn exited(requests: &mut mpsc::Receiver<Request>) {
    let request = timeout(DEADLINE, requests.recv()).await.expect("in time");
    assert!(matches!(request, Some(Request::Input(Input::ExecutorExited { .. }))), "{request:?}");
}

/// Plays a Docker Engine that is asked to remove the container of the run.
async fn answer_removal(docker: &UnixListener, status: &str) {
    let (mut connection, _) = timeout(DEADLINE, docker.accept()).await.expect("in time").unwrap();
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") {
        request.push(connection.read_u8().await.unwrap());
    }
    let request = String::from_utf8(request).unwrap();
    assert!(request.starts_with("DELETE ") && request.contains("/containers/mesos-C?"), "{request}");

    let answer = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
    connection.write_all(answer.as_bytes()).await.unwrap();
}

#[tokio::test]
async fn an_executor_whose_identity_cannot_be_read_can_be_killed() {
    let dir = tempfile::tempdir().unwrap();
    // A directory cannot be read as a file.
    fs::create_dir_all(run_meta(dir.path(), &run()).join(PROCESS)).unwrap();
    let sandbox = SandboxPaths::new(dir.path(), &"S".into(), &run()).sandbox;
    let mut command = Command::new("setsid");
    let mut process = command.args(["sleep", "1000"]).env("MESOS_SANDBOX", sandbox).spawn().unwrap();
    // While `setsid` is replaced by `sleep`, the environment of the process cannot be read.
    let is_sleep = || {
        let read = |name: &str| fs::read(format!("/proc/{}/{name}", process.id())).unwrap();
        read("comm") == b"sleep\n" && !read("environ").is_empty()
    };
    while !is_sleep() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let (containerizer, mut requests) = without_groups(dir.path(), &Tasks::default());
    containerizer.adopt(&"S".into(), run(), &executor(None), false);
    containerizer.kill(&run());
    exited(&mut requests).await;
    assert!(process.try_wait().unwrap().is_some(), "it has ended");
}

#[tokio::test]
async fn a_docker_task_ends_after_a_reboot_without_docker_and_its_container_is_removed_later() {
    let dir = tempfile::tempdir().unwrap();
    let meta = run_meta(dir.path(), &run());
    fs::create_dir_all(&meta).unwrap();
    fs::write(meta.join(PROCESS), "1234 5678 earlier-boot").unwrap();
    let tasks = Tasks::default();
    let (containerizer, mut requests) = without_groups(dir.path(), &tasks);
    let container = ContainerInfo { r#type: container_info::Type::Docker as i32, ..Default::default() };
    containerizer.adopt(&"S".into(), run(), &executor(Some(container)), true);
    let request = timeout(DEADLINE, requests.recv()).await.expect("in time");
    assert!(matches!(request, Some(Request::Input(Input::ExecutorEndedByReboot { .. }))), "{request:?}");
    tasks.end().await;

    let docker = UnixListener::bind(dir.path().join("docker")).unwrap();
    let (containerizer, _requests) = without_groups(dir.path(), &Tasks::default());
    containerizer.resume_removals();
    // At first, the engine is still creating the container.
    for answer in ["404 Not Found", "204 No Content"] {
        answer_removal(&docker, answer).await;
    }
    let removed = async {
        while fs::read_dir(dir.path().join("meta/containers")).unwrap().count() > 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(DEADLINE, removed).await.expect("the container is forgotten");
}

/// Adopts a run whose executor was killed during the start of its Docker container.
fn adopt_interrupted_start(containerizer: &Containerizer) {
    let mut process = Command::new("sleep").arg("1000").spawn().unwrap();
    let id = ProcessId::of(process.id() as i32).unwrap();
    process.kill().unwrap();
    process.wait().unwrap();

    let meta = run_meta(containerizer.work_dir(), &run());
    fs::create_dir_all(&meta).unwrap();
    fs::write(meta.join(PROCESS), id.to_string()).unwrap();
    fs::write(meta.join("unused-container"), "").unwrap();

    let container = ContainerInfo { r#type: container_info::Type::Docker as i32, ..Default::default() };
    containerizer.adopt(&"S".into(), run(), &executor(Some(container)), false);
}

#[tokio::test]
async fn an_executor_that_ends_before_its_container_has_started_does_not_wait_for_docker() {
    let dir = tempfile::tempdir().unwrap();
    let (containerizer, mut requests) = without_groups(dir.path(), &Tasks::default());
    adopt_interrupted_start(&containerizer);
    exited(&mut requests).await;
    assert!(dir.path().join("meta/containers/C").exists(), "the container is removed later");
}

#[tokio::test]
#[ignore = "system: needs control groups"]
async fn a_control_group_that_docker_creates_after_the_end_of_its_run_is_removed() {
    // The container is missing if the agent has died right after its removal.
    for (restarts, answer) in [(false, "204 No Content"), (true, "204 No Content"), (true, "404 Not Found")] {
        let dir = tempfile::tempdir().unwrap();
        let groups = RunGroups::new(dir.path()).unwrap();
        let group = groups.of(&run().container);
        let tasks = Tasks::default();
        let (mut containerizer, mut requests) = with_groups(dir.path(), &tasks, Some(groups.clone()));
        adopt_interrupted_start(&containerizer);
        exited(&mut requests).await;

        // The engine continues the start.
        group.create().unwrap();
        if restarts {
            tasks.end().await;
            (containerizer, _) = with_groups(dir.path(), &Tasks::default(), Some(groups));
            containerizer.resume_removals();
        }
        let docker = UnixListener::bind(dir.path().join("docker")).unwrap();
        answer_removal(&docker, answer).await;

        let removed = async {
            while group.exists() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(DEADLINE, removed).await.expect("the group is removed");
    }
}

#[test]
#[ignore = "system: needs control groups"]
fn a_run_that_is_killed_while_it_is_prepared_leaves_no_control_group() {
    let dir = tempfile::tempdir().unwrap();
    let groups = RunGroups::new(dir.path()).unwrap();
    let sandbox = SandboxPaths::new(dir.path(), &"S".into(), &run()).sandbox;
    fs::create_dir_all(&sandbox).unwrap();
    // Opening a named pipe takes until it has a reader.
    assert!(Command::new("mkfifo").arg(sandbox.join("stdout")).status().unwrap().success());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let (containerizer, mut requests) = with_groups(dir.path(), &Tasks::default(), Some(groups.clone()));
        let (framework_info, checkpoint) = Default::default();
        let start = StartExecutor { run: run(), executor: executor(None), framework_info, checkpoint };
        containerizer.accept();
        containerizer.start("S".into(), start, Limits::default());
        while !sandbox.with_file_name("latest").exists() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        containerizer.kill(&run());
        let request = timeout(DEADLINE, requests.recv()).await.expect("the kill is heard");
        assert!(matches!(request, Some(Request::Input(Input::LaunchFailed { .. }))), "{request:?}");
    });
    fs::File::open(sandbox.join("stdout")).unwrap();
    // Waits for the end of the preparation.
    drop(runtime);
    assert!(sandbox.join("stderr").exists());
    assert!(!groups.of(&run().container).exists());
}

//! Tests for the choice of the executor and for the rejection of unsupported features.

use mesarch_proto::mesos::v1::{
    ContainerInfo, DurationInfo, ExecutorId, KillPolicy, LinuxInfo, NetworkInfo, TaskId, command_info::Uri,
    container_info, linux_info,
};

use super::*;

fn task() -> TaskInfo {
    TaskInfo {
        name: "n".into(),
        task_id: TaskId { value: "t".into() },
        command: Some(CommandInfo { value: Some("true".into()), ..Default::default() }),
        ..Default::default()
    }
}

fn validator() -> LaunchValidator {
    LaunchValidator {
        shutdown_grace: Millis(5_000),
        program: "/bin/mesarch".to_owned(),
        work_dir: std::env::temp_dir(),
        secrets: TaskSecrets::new([1; 16]),
        conditions: Default::default(),
    }
}

fn launch_of(framework: &str, task: &TaskInfo, info: Option<&FrameworkInfo>) -> link::RunTask {
    let launch = Some(link::LaunchId { index: 1, position: 0 });
    let key = link::TaskKey { framework: framework.into(), task: "t".into(), launch };
    let framework_info = info.map(|info| info.encode_to_vec().into());
    link::RunTask { key: Some(key), info: task.encode_to_vec().into(), framework_info, ..Default::default() }
}

fn prepared(task: &TaskInfo, framework: &FrameworkInfo) -> RunTask {
    validator().prepare(launch_of("F", task, Some(framework)), &mut None, None).expect("in order")
}

#[test]
fn launches_without_a_framework_info_use_the_previous_one() {
    let info = FrameworkInfo { checkpoint: Some(true), ..Default::default() };
    let mut newest = None;
    let mut prepare =
        |framework, info| validator().prepare(launch_of(framework, &task(), info), &mut newest, None);
    let first = prepare("F", Some(&info)).expect("valid").framework;
    let decoded = FrameworkInfo::decode(first.info.clone()).expect("a FrameworkInfo");
    assert_eq!((first.checkpoint, decoded.id.map(|id| id.value)), (true, Some("F".to_owned())));
    assert_eq!(prepare("F", None).expect("valid").framework, first);
    assert!(prepare("G", None).is_err());
}

#[test]
fn commands_get_the_built_in_executor_with_a_grace_period() {
    let launch = prepared(&task(), &FrameworkInfo::default());
    assert!(launch.executor.command && launch.refused.is_none());
    assert_eq!(launch.executor.id.as_str(), "t");
    assert_eq!(launch.executor.shutdown_grace, Millis(5_000));
    let policy = KillPolicy { grace_period: Some(DurationInfo { nanoseconds: 10_000_000_000 }) };
    let launch = prepared(&TaskInfo { kill_policy: Some(policy), ..task() }, &FrameworkInfo::default());
    assert_eq!(launch.executor.shutdown_grace, Millis(12_000));
}

fn own_executor() -> ExecutorInfo {
    ExecutorInfo {
        executor_id: ExecutorId { value: "e".into() },
        command: Some(CommandInfo { value: Some("./run".into()), ..Default::default() }),
        ..Default::default()
    }
}

#[test]
fn custom_executors_are_not_changed() {
    let executor = own_executor();
    let own = TaskInfo { command: None, executor: Some(executor.clone()), ..task() };
    let launch = prepared(&own, &FrameworkInfo::default());
    assert!(!launch.executor.command);
    assert_eq!(launch.executor.info, executor.encode_to_vec());
}

#[test]
fn checkpointing_is_read_from_the_framework() {
    let framework = FrameworkInfo { checkpoint: Some(true), ..Default::default() };
    assert!(prepared(&task(), &framework).framework.checkpoint);
    assert!(!prepared(&task(), &FrameworkInfo::default()).framework.checkpoint);
}

#[test]
fn unsupported_features_are_rejected_with_a_message() {
    let check = |task: TaskInfo, word: &str| {
        let text = refusal(&task, &Default::default()).expect("refused");
        assert!(text.contains(word), "{text}");
    };
    let docker = ContainerInfo { r#type: container_info::Type::Docker as i32, ..Default::default() };
    check(TaskInfo { container: Some(docker.clone()), ..task() }, "container.docker");
    let executor = ExecutorInfo { container: Some(docker), ..own_executor() };
    check(TaskInfo { command: None, executor: Some(executor), ..task() }, "custom executors");
    let mesos = ContainerInfo { r#type: container_info::Type::Mesos as i32, ..Default::default() };
    assert_eq!(refusal(&TaskInfo { container: Some(mesos.clone()), ..task() }, &Default::default()), None);
    let linux = |linux_info| ContainerInfo { linux_info: Some(linux_info), ..mesos.clone() };
    let private = linux_info::IpcMode::Private as i32;
    let network = NetworkInfo { name: Some("overlay".into()), ..Default::default() };
    for (container, word) in [
        (
            linux(LinuxInfo { capability_info: Some(Default::default()), ..Default::default() }),
            "capabilities",
        ),
        (
            linux(LinuxInfo { bounding_capabilities: Some(Default::default()), ..Default::default() }),
            "capabilities",
        ),
        (
            linux(LinuxInfo { effective_capabilities: Some(Default::default()), ..Default::default() }),
            "capabilities",
        ),
        (linux(LinuxInfo { seccomp: Some(Default::default()), ..Default::default() }), "seccomp"),
        (linux(LinuxInfo { ipc_mode: Some(private), ..Default::default() }), "IPC"),
        (linux(LinuxInfo { shm_size: Some(1), ..Default::default() }), "shared memory"),
        (ContainerInfo { hostname: Some("h".into()), ..mesos.clone() }, "hostnames"),
        (ContainerInfo { volumes: vec![Default::default()], ..mesos.clone() }, "volumes"),
        (ContainerInfo { network_infos: vec![network], ..mesos.clone() }, "networks"),
    ] {
        check(TaskInfo { container: Some(container.clone()), ..task() }, word);
        let executor = ExecutorInfo { container: Some(container), ..own_executor() };
        check(TaskInfo { command: None, executor: Some(executor), ..task() }, word);
    }
    for container in [
        ContainerInfo { tty_info: Some(Default::default()), ..mesos.clone() },
        ContainerInfo { rlimit_info: Some(Default::default()), ..mesos },
    ] {
        assert_eq!(
            refusal(&TaskInfo { container: Some(container.clone()), ..task() }, &Default::default()),
            None
        );
        let default = Some(executor_info::Type::Default as i32);
        let executor =
            ExecutorInfo { container: Some(container), r#type: default, command: None, ..own_executor() };
        check(TaskInfo { executor: Some(executor), ..task() }, "_info");
    }
    check(TaskInfo { command: None, ..task() }, "command");
    let uris = vec![Uri { value: "hdfs://example.org/x".into(), ..Default::default() }];
    let command = CommandInfo { value: Some("true".into()), uris, ..Default::default() };
    check(TaskInfo { command: Some(command), ..task() }, "hdfs://example.org/x");
}

//! Tests of tasks that misbehave. Each is contained, reported with the right reason, and cleaned up.

use std::path::Path;

use mesarch_agent::Options;
use mesarch_proto::mesos::v1::{Resource, TaskInfo, TaskState::*, task_status::Reason, value::Scalar};

use crate::{
    executor_api::custom,
    master::{AGENT, Master, status},
    process::{Process, shell, until},
};

fn with(name: &str, amount: f64, task: TaskInfo) -> TaskInfo {
    let resource =
        Resource { name: name.into(), scalar: Some(Scalar { value: amount }), ..Default::default() };
    TaskInfo { resources: vec![resource], ..task }
}

#[tokio::test]
#[ignore = "system: needs control groups"]
async fn a_task_that_exceeds_its_memory_fails_with_the_reason() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let _agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    // `tail` has to keep everything, because there is no line break.
    master.run(&with("mem", 48.0, shell("t", "head -c 200000000 /dev/zero | tail")), 1).await;
    let last = master.goes_through(&[TaskStarting, TaskRunning, TaskFailed]).await;
    assert_eq!(last.reason(), Reason::ContainerLimitationMemory);
    // The shell may exit with status 137 before the executor kills it.
    let message = last.message();
    assert!(message.starts_with("Memory limit exceeded: Requested: 48MB Maximum Used: 48MB; "), "{message}");
}

#[tokio::test]
#[ignore = "system: needs root"]
async fn tasks_and_executors_do_not_inherit_the_oom_score_of_the_agent() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let _agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    // The agent runs in this process. In a container, even root may be unable to set a negative value.
    std::fs::write("/proc/self/oom_score_adj", "7").unwrap();
    let scores = dir.path().join("scores");

    // The parent of the task is the built-in executor.
    let line = format!("cat /proc/self/oom_score_adj /proc/$PPID/oom_score_adj > {}", scores.display());
    master.run(&shell("command", &line), 1).await;
    master.goes_through(&[TaskStarting, TaskRunning, TaskFinished]).await;

    let mut task = custom();
    let command = task.executor.as_mut().unwrap().command.as_mut().unwrap();
    command.value = Some(format!("cat /proc/self/oom_score_adj >> {}", scores.display()));
    master.run(&task, 2).await;
    assert_eq!(status(&master.update().await).state(), TaskFailed);

    assert_eq!(std::fs::read_to_string(&scores).unwrap(), "0\n0\n0\n");
}

#[tokio::test]
async fn a_task_that_fills_the_disk_fails_with_the_reason() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let enforced = |options: &mut Options| {
        (options.enforce_container_disk_quota, options.container_disk_watch_interval_ms) = (true, 10);
    };
    let _agent = Process::start_with(dir.path(), &[&master], enforced).await;
    master.attach().await;
    let filler = shell("t", "head -c 6000000 /dev/zero > file; exec sleep 1000");
    master.run(&with("disk", 4.0, filler), 1).await;
    let last = master.goes_through(&[TaskStarting, TaskRunning, TaskFailed]).await;
    assert_eq!(last.reason(), Reason::ContainerLimitationDisk);
    // The agent may look before the file is complete.
    let message = last.message();
    assert!(
        ["5", "6"].map(|mb| format!("Disk usage ({mb}MB) exceeds quota (4MB)")).contains(&message.into()),
        "{message}"
    );
}

#[tokio::test]
#[ignore = "system: needs control groups"]
async fn nothing_that_a_task_has_started_survives_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let _agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    let note = dir.path().join("pid");
    let group = dir.path().join("group");
    // The process leaves the session, the process group and the process tree of the task.
    let command = format!(
        "grep -m 1 -o '/mesarch/.*' /proc/self/cgroup > {}; echo \\$\\$ > {}; exec sleep 1000",
        group.display(),
        note.display()
    );
    let escape = format!("setsid sh -c \"{command}\" & until [ -s {} ]; do :; done", note.display());
    master.run(&shell("t", &escape), 1).await;
    master.goes_through(&[TaskStarting, TaskRunning, TaskFinished]).await;
    let escaped = std::fs::read_to_string(&note).unwrap();
    let process = Path::new("/proc").join(escaped.trim());
    until(|| (!process.exists()).then_some(())).await;
    let group = format!("/sys/fs/cgroup/memory{}", std::fs::read_to_string(&group).unwrap().trim());
    assert!(group.contains("/workload/"), "{group}");
    until(|| (!Path::new(&group).exists()).then_some(())).await;
}

#[tokio::test]
#[ignore = "system: needs control groups"]
async fn a_fork_bomb_ends_with_its_task() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let _agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    let place = dir.path().join("group").display().to_string();
    // Outside a control group, the bomb would take the machine.
    let bomb = format!(
        "grep -m 1 -o '/mesarch/.*' /proc/self/cgroup > {place} || exit; bomb() {{ bomb | bomb & }}; bomb; exec sleep 1000"
    );
    master.run(&with("mem", 32.0, shell("t", &bomb)), 1).await;
    master.goes_through(&[TaskStarting, TaskRunning]).await;
    let group = until(|| std::fs::read_to_string(&place).ok().filter(|group| group.ends_with('\n'))).await;
    let group = format!("/sys/fs/cgroup/memory{}", group.trim());
    // The memory of the task is the limit that the bomb reaches first.
    // The group may be gone, because the first kill already ends the task.
    let events = || std::fs::read_to_string(format!("{group}/memory.oom_control")).unwrap_or_default();
    until(|| (!events().contains("oom_kill 0")).then_some(())).await;
    master.kill("t", 1, Default::default()).await;
    // The kernel may have chosen the first process of the task, too.
    let last = status(&master.update().await);
    assert!(last.state() == TaskKilled || last.reason() == Reason::ContainerLimitationMemory, "{last:?}");
    assert!(!Path::new(&group).exists(), "nothing of the task is left when its end is reported");
}

#[tokio::test]
#[ignore = "slow"]
async fn the_output_of_a_task_does_not_fill_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let small = |options: &mut Options| options.output_bytes_max = 1 << 20;
    let _agent = Process::start_with(dir.path(), &[&master], small).await;
    master.attach().await;
    master.run(&shell("t", "head -c 500000000 /dev/zero; echo end"), 1).await;
    master.goes_through(&[TaskStarting, TaskRunning, TaskFinished]).await;
    let sandbox =
        dir.path().join(format!("slaves/{AGENT}/frameworks/cluster-1-0001/executors/t/runs/latest"));
    let size = |name: &str| sandbox.join(name).metadata().unwrap().len();
    assert!(size("stdout") <= 1 << 20 && size("stdout.1") <= 1 << 20);
    assert!(std::fs::read(sandbox.join("stdout")).unwrap().ends_with(b"end\n"), "the newest output is kept");
}

#[tokio::test]
async fn a_task_without_output_still_reports_its_end() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let _agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    master.run(&shell("t", "exec >&- 2>&-; sleep 0.1; exit 3"), 1).await;
    let last = master.goes_through(&[TaskStarting, TaskRunning, TaskFailed]).await;
    assert_eq!(last.message.as_deref(), Some("Command exited with status 3"));
}

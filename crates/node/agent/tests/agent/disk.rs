//! Tests of disks that are full or do not answer. Only root can mount such disks.

use std::{
    fs::File,
    io::Write,
    os::{fd::AsRawFd, unix::fs::MetadataExt},
    path::{Path, PathBuf},
    process::Command,
};

use mesarch_agent::Options;
use mesarch_mesos_api::json;
use mesarch_proto::{
    link::{Pong, from_agent},
    mesos::v1::{Resource, TaskInfo, TaskState::*, task_status::Reason},
};
use mesarch_types::{AgentCondition, AgentConditions};
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use crate::{
    master::{AGENT, Master},
    operator_api::get_json,
    process::{Process, executor_of, session, shell, until},
};

/// A disk of 9 MB with further fields in JSON.
fn resource(more: &str) -> Resource {
    let text = format!(r#"{{"name":"disk","type":"SCALAR","scalar":{{"value":9}}{more}}}"#);
    json::decode(text.as_bytes()).unwrap()
}

/// A small file system in a temporary directory. Only root can mount one.
struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    fn mount(size: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", size, "mesarch-test"]).arg(dir.path());
        assert!(mount.status().unwrap().success(), "cannot mount a file system; this test needs root");
        Self(dir)
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    fn free_bytes(&self) -> u64 {
        let disk = rustix::fs::statvfs(self.path()).unwrap();
        disk.f_bavail * disk.f_frsize
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // The unmount is lazy, because a failed test may still have open files.
        let _ = Command::new("umount").arg("--lazy").arg(self.path()).status();
    }
}

#[tokio::test]
#[ignore = "system: needs root"]
async fn an_agent_with_a_full_disk_kills_the_task_that_has_filled_it() {
    const LAUNCHES: u64 = 40;
    let disk = SmallDisk::mount("size=64m");
    let mut master = Master::leading(1).await;
    let agent = Process::start(disk.path(), &[&master]).await;
    master.attach().await;
    master.run(&shell("filler", "cat /dev/zero > file; exec sleep 1000"), 1).await;
    master.goes_through(&[TaskStarting, TaskRunning]).await;
    until(|| (disk.free_bytes() == 0).then_some(())).await;
    // Together, these launches need more space than the agent has reserved.
    for launch in 2..LAUNCHES {
        let task = TaskInfo { data: Some(vec![1; 1 << 20].into()), ..shell(&format!("t{launch}"), "true") };
        master.run(&task, launch).await;
        if launch == 2 {
            let from_agent::Kind::Pong(Pong { number: 0, conditions }) = master.next().await else {
                panic!("the leader hears it before the launch ends")
            };
            assert!(AgentConditions(conditions).contains(AgentCondition::WorkDiskFull));
        }
        let refused = master.goes_through(&[TaskDropped]).await;
        assert_eq!(refused.reason(), Reason::ContainerLaunchFailed);
        assert!(refused.message().starts_with("the disk of the agent is full: "), "{refused:?}");
    }

    let _agent = agent.restart().await;
    master.attach().await;
    master.kill("filler", 1, Default::default()).await;
    master.goes_through(&[TaskKilled]).await;
}

#[tokio::test]
#[ignore = "system: needs root"]
async fn an_agent_that_starts_on_a_full_disk_reserves_space_for_its_log_later() {
    let disk = SmallDisk::mount("size=64m");
    let work_dir = disk.path().join("agent");
    let filler = disk.path().join("filler");
    std::fs::write(&filler, vec![0; (disk.free_bytes() - (1 << 20)) as usize]).unwrap();
    let master = Master::start().await;
    let _agent =
        Process::start_with(&work_dir, &[&master], |options| options.disk_watch_interval_ms = 10).await;
    let reserved = |log: &str| {
        let log = work_dir.join("meta").join(log).metadata();
        log.map_or(0, |log| log.blocks() * 512)
    };
    assert!(reserved("agent.log") < 2 << 20);
    std::fs::remove_file(filler).unwrap();
    let reserve = 16 << 20;
    until(|| (reserved("agent.log") >= reserve && reserved("agent.new") >= reserve).then_some(())).await;
}

#[tokio::test]
#[ignore = "system: needs root"]
async fn a_task_is_killed_although_the_disk_has_no_space_for_the_log() {
    let disk = SmallDisk::mount("size=64m");
    let work_dir = disk.path().join("agent");
    let filler = disk.path().join("filler");
    std::fs::write(&filler, vec![0; (disk.free_bytes() - (1 << 19)) as usize]).unwrap();
    let mut master = Master::leading(1).await;
    let hour = |options: &mut Options| options.disk_watch_interval_ms = 3_600_000;
    let _agent = Process::start_with(&work_dir, &[&master], hour).await;
    master.attach().await;
    std::fs::remove_file(filler).unwrap();
    master.run(&shell("filler", "cat /dev/zero > file; exec sleep 1000"), 1).await;
    let running = master.goes_through(&[TaskStarting, TaskRunning]).await;
    until(|| (disk.free_bytes() == 0).then_some(())).await;
    // The agent must store this launch to refuse it.
    master.run(&TaskInfo { data: Some(vec![1; 1 << 20].into()), ..shell("t", "true") }, 2).await;
    let executor = executor_of(&work_dir, &running);
    master.kill("filler", 1, Default::default()).await;
    until(|| session(executor).is_empty().then_some(())).await;
    let sandboxes = work_dir.join("slaves").join(AGENT);
    std::fs::remove_dir_all(sandboxes).unwrap();
    master.goes_through(&[TaskDropped, TaskKilled]).await;
}

/// A file system that does not answer until it is dropped: a FUSE file system whose requests nobody reads.
struct HungDisk {
    path: PathBuf,
    _requests: File,
}

impl HungDisk {
    fn mount(path: PathBuf) -> Self {
        let requests = File::options().read(true).write(true).open("/dev/fuse").unwrap();
        let options = format!("fd={},rootmode=40000,user_id=0,group_id=0", requests.as_raw_fd());
        mount(Some("mesarch-test"), &path, Some("fuse"), MsFlags::empty(), Some(options.as_str())).unwrap();
        Self { path, _requests: requests }
    }
}

impl Drop for HungDisk {
    fn drop(&mut self) {
        // Waiting threads get an error when the requests are closed.
        let _ = umount2(&self.path, MntFlags::MNT_DETACH);
    }
}

#[tokio::test]
#[ignore = "system: needs root"]
async fn a_volume_that_does_not_answer_delays_only_its_own_task() {
    let volume = resource(
        r#","reservations":[{"type":"DYNAMIC","role":"eng","principal":"op"}],
            "disk":{"persistence":{"id":"v1"},"volume":{"container_path":"data","mode":"RW"}}"#,
    );
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let mut agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    master.convert(&resource(""), &volume).await;
    assert!(matches!(master.next().await, from_agent::Kind::ResourcesStored(_)));
    let path = dir.path().join("volumes/roles/eng/v1");
    until(|| path.exists().then_some(())).await;
    agent.die();
    let disk = HungDisk::mount(path);
    let agent = agent.restart().await;
    master.attach().await;
    master.run(&TaskInfo { resources: vec![volume], ..shell("waits", "true") }, 1).await;
    master.run(&shell("t", "true"), 2).await;
    master.goes_through(&[TaskStarting, TaskRunning, TaskFinished]).await;
    assert_eq!(get_json(agent.address, "/state").await["frameworks"].as_array().unwrap().len(), 1);
    master.kill("waits", 1, Default::default()).await;
    master.goes_through(&[TaskKilled]).await;
    // Otherwise, the agent would wait for its thread.
    drop(disk);
}

#[tokio::test]
#[ignore = "system: needs root"]
async fn an_agent_frees_a_disk_that_images_and_cached_files_have_filled() {
    let disk = SmallDisk::mount("size=64m");
    let master = Master::start().await;
    let agent =
        Process::start_with(disk.path(), &[&master], |options| options.disk_watch_interval_ms = 10).await;
    // The agent empties the cache of fetched files when it starts to run.
    get_json(agent.address, "/version").await;
    let files = ["fetch/nobody/file.lock", "fetch/nobody/file", "provisioner/layers/0123.new/file"];
    let files = files.map(|file| disk.path().join(file));
    let create = |file: &PathBuf| {
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        File::create(file).unwrap()
    };
    // The files stay open, so that the disk stays full until all of them are deleted.
    let mut open = files.each_ref().map(create);
    open[1].write_all(b"cached").unwrap();
    open[2].write_all(&vec![0; 64 << 20]).unwrap_err();
    until(|| (!files[1].exists() && !files[2].exists()).then_some(())).await;
}

#[tokio::test]
#[ignore = "system: needs root"]
async fn a_shared_volume_keeps_its_owner_while_a_task_uses_it() {
    let volume = resource(
        r#","reservations":[{"type":"DYNAMIC","role":"eng","principal":"op"}],"shared":{},
            "disk":{"persistence":{"id":"v1"},"volume":{"container_path":"data","mode":"RW"}}"#,
    );
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let _agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    master.convert(&resource(""), &volume).await;
    assert!(matches!(master.next().await, from_agent::Kind::ResourcesStored(_)));
    let mut owners = Vec::new();
    for (user, launch) in [("nobody", 1), ("root", 2)] {
        let mut task = TaskInfo { resources: vec![volume.clone()], ..shell(user, "exec sleep 1000") };
        task.command.as_mut().unwrap().user = Some(user.to_owned());
        master.run(&task, launch).await;
        master.goes_through(&[TaskStarting, TaskRunning]).await;
        owners.push(dir.path().join("volumes/roles/eng/v1").metadata().unwrap().uid());
    }
    assert_eq!(owners, [mesarch_containers::users::find("nobody").unwrap().uid.as_raw(); 2]);
}

#[tokio::test]
#[ignore = "system: needs root"]
async fn a_read_only_volume_cannot_be_written_and_its_files_can_be_read() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    let volume = dir.path().join("volumes/roles/eng/v");
    std::fs::create_dir_all(&volume).unwrap();
    std::fs::write(volume.join("file"), "content").unwrap();
    std::os::unix::fs::symlink(dir.path(), volume.join("out")).unwrap();
    let mut task = shell(
        "t",
        &format!("ln -s {} other; touch data/new; echo $? >status; exec sleep 1000", volume.display()),
    );
    task.resources.push(resource(
        r#","reservations":[{"type":"DYNAMIC","role":"eng"}],
        "disk":{"persistence":{"id":"v"},"volume":{"container_path":"data","mode":"RO"}}"#,
    ));
    master.run(&task, 1).await;
    master.goes_through(&[TaskStarting, TaskRunning]).await;
    let sandboxes = get_json(agent.address, "/files/debug").await;
    let sandbox = sandboxes.as_object().unwrap().values().next().unwrap().as_str().unwrap();
    let status =
        until(|| std::fs::read_to_string(format!("{sandbox}/status")).ok().filter(|text| !text.is_empty()))
            .await;
    assert_eq!((&*status, volume.join("new").exists()), ("1\n", false));

    let read = async |path| {
        crate::operator_api::get(agent.address, &format!("/files/download?path={sandbox}/{path}")).await
    };
    assert_eq!(read("data/file").await, (200, "content".to_owned()));
    assert_eq!((read("other/file").await.0, read("data/out/meta/agent.log").await.0), (404, 404));
    let listing = get_json(agent.address, &format!("/files/browse?path={sandbox}")).await;
    let listed = listing.as_array().unwrap().iter().find(|entry| entry["path"] == format!("{sandbox}/data"));
    assert_eq!(listed.unwrap()["mode"], "drwxr-x---");
    master.kill("t", 1, Default::default()).await;
    master.goes_through(&[TaskKilled]).await;
    assert_eq!(read("data/file").await.0, 404);
}

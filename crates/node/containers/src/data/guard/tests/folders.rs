//! Tests of the question which folder is the data.

use rustix::fs::{XattrFlags, getxattr, setxattr};
use tokio::{sync::oneshot, task::JoinHandle};

use super::*;
use crate::{data::folder_id::TAG_ATTRIBUTE, process::ProcessId};

const REPLACED: &str = "is not the folder";
const EMPTIED: &str = "had files at its last use";

/// A task whose start is recorded.
struct Instance {
    exit: oneshot::Sender<()>,
    executor: JoinHandle<std::io::Result<Ending>>,
}

impl Instance {
    async fn start(machine: &Machine, id: &VolumeId) -> Self {
        let watch = machine.start(&[(Use::Local, id)]).await.unwrap();
        Self::attach(machine, id, watch).await
    }

    async fn attach(machine: &Machine, id: &VolumeId, watch: DataWatch) -> Self {
        let count = async || machine.volumes.marks.get(id).await.unwrap().sources[0].executors.len();
        let before = count().await;
        let (exit, exited) = oneshot::channel::<()>();
        let wait =
            Box::pin(async move { exited.await.map(|()| Ending::default()).map_err(std::io::Error::other) });
        let executor = tokio::spawn(watch.attach(Started { running: Running::default(), wait }).wait);

        let deadline = Instant::now() + Duration::from_secs(60);
        while count().await == before {
            assert!(Instant::now() < deadline, "the start is not recorded");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Self { exit, executor }
    }

    async fn end(self) {
        self.exit.send(()).unwrap();
        self.executor.await.unwrap().unwrap();
    }

    async fn lose_power(self, machine: &Machine, id: &VolumeId) {
        self.executor.abort();
        assert!(self.executor.await.is_err());
        machine.volumes.marks.update(id, |mark| mark.sources[0].executors[0].pid = i32::MAX).await.unwrap();
    }
}

async fn assert_refused(machine: &Machine, id: &VolumeId, text: &str) {
    let refusal = machine.refusal(Use::Local, id).await.unwrap();
    assert!(refusal.contains(text), "{refusal}");
}

/// Puts another folder with files at a path. Returns the new path of the original.
fn unmount(path: &Path) -> PathBuf {
    let disk = path.with_extension("disk");
    fs::rename(path, &disk).unwrap();
    fs::create_dir(path).unwrap();
    fs::write(path.join("rows"), "last year").unwrap();
    disk
}

#[tokio::test]
async fn another_folder_with_files_is_not_used_until_it_is_accepted() {
    let machine = Machine::new();
    let (id, path) = machine.host_path("db");
    machine.write(&id, &path).await;

    unmount(&path);
    assert_refused(&machine, &id, REPLACED).await;
    assert_refused(&machine, &id, "HOST`").await;
    assert!(machine.volumes.inspect(&id).await.unwrap().is_replaced);

    machine.volumes.accept(&id).await.unwrap();
    assert_eq!(machine.refusal(Use::Local, &id).await, None);
}

#[tokio::test]
async fn a_program_may_empty_its_folder_even_if_its_end_is_not_recorded() {
    let machine = Machine::new();
    let (id, path) = machine.host_path("inbox");
    for loses_power in [false, true] {
        machine.write(&id, &path).await;
        let instance = Instance::start(&machine, &id).await;
        fs::remove_file(path.join("rows")).unwrap();
        if loses_power {
            instance.lose_power(&machine, &id).await;
        } else {
            instance.end().await;
        }
        assert!(!machine.volumes.inspect(&id).await.unwrap().had_files);
        assert_eq!(machine.refusal(Use::Local, &id).await, None);
    }

    // Neither the lost executor nor a start that has failed explains a later loss.
    machine.write(&id, &path).await;
    drop(machine.start(&[(Use::Local, &id)]).await.unwrap());
    fs::remove_file(path.join("rows")).unwrap();
    assert_refused(&machine, &id, EMPTIED).await;
}

#[tokio::test]
async fn a_folder_that_appears_with_the_first_container_is_known_before_a_power_failure() {
    let machine = Machine::new();
    let (id, path) = machine.host_path("db");
    let watch = machine.start(&[(Use::Local, &id)]).await.unwrap();
    let seed = machine.root.join("seed");
    fs::create_dir(&seed).unwrap();
    fs::rename(seed, &path).unwrap();

    let instance = Instance::attach(&machine, &id, watch).await;
    assert!(machine.volumes.forget(&id, &BTreeSet::new()).await.is_err(), "the task holds its lock");
    instance.lose_power(&machine, &id).await;

    let disk = unmount(&path);
    assert_refused(&machine, &id, REPLACED).await;
    fs::remove_dir_all(&path).unwrap();
    assert_refused(&machine, &id, "is missing or empty").await;
    assert!(machine.volumes.inspect(&id).await.unwrap().had_files);
    symlink(disk, &path).unwrap();
    assert_eq!(machine.refusal(Use::Local, &id).await, None);
}

#[tokio::test]
async fn a_folder_that_is_replaced_under_a_task_does_not_become_the_data() {
    let machine = Machine::new();
    let (id, path) = machine.host_path("db");
    let instance = Instance::start(&machine, &id).await;
    unmount(&path);
    instance.end().await;
    assert_refused(&machine, &id, REPLACED).await;
}

#[tokio::test]
async fn an_instance_may_consume_the_files_of_one_that_has_ended() {
    let machine = Machine::new();
    let (id, path) = machine.host_path("inbox");
    let consumer = Instance::start(&machine, &id).await;
    let producer = Instance::start(&machine, &id).await;
    fs::write(path.join("rows"), "1").unwrap();
    producer.end().await;

    fs::remove_file(path.join("rows")).unwrap();
    assert_eq!(machine.refusal(Use::Local, &id).await, None);
    consumer.end().await;

    machine.write(&id, &path).await;
    let consumer = Instance::start(&machine, &VolumeId::of_source("other", path.to_str().unwrap())).await;
    fs::remove_file(path.join("rows")).unwrap();
    consumer.end().await;
    assert_eq!(machine.refusal(Use::Local, &id).await, None, "another stack has consumed them");
}

#[tokio::test]
async fn the_end_of_a_task_leaves_the_other_users_of_its_folder_recorded() {
    let machine = Machine::new();
    let (id, _) = machine.host_path("db");
    let watch = machine.start(&[(Use::Local, &id)]).await.unwrap();
    // All tasks of a test have the same executor.
    let executors = vec![ProcessId::own().unwrap(); 2];
    machine.volumes.marks.update(&id, |mark| mark.sources[0].executors = executors).await.unwrap();

    end(watch, 0).await;
    assert_eq!(machine.volumes.marks.get(&id).await.unwrap().sources[0].executors.len(), 1);
}

#[tokio::test]
async fn only_a_copy_from_after_the_last_use_is_the_data() {
    let machine = Machine::new();
    setxattr(&machine.root, "user.test", b"1", XattrFlags::empty())
        .expect("TMPDIR needs extended attributes");
    machine.root.metadata().unwrap().created().expect("TMPDIR needs birth times");

    let (id, path) = machine.host_path("db");
    let mut tags = [[0_u8; 16]; 2];
    for tag in &mut tags {
        machine.write(&id, &path).await;
        getxattr(&path, TAG_ATTRIBUTE, tag).unwrap();
    }

    unmount(&path);
    setxattr(&path, TAG_ATTRIBUTE, &tags[0], XattrFlags::empty()).unwrap();
    assert_refused(&machine, &id, REPLACED).await;
    setxattr(&path, TAG_ATTRIBUTE, &tags[1], XattrFlags::empty()).unwrap();
    assert_eq!(machine.refusal(Use::Local, &id).await, None);
    setxattr(&path, TAG_ATTRIBUTE, b"a value that a container has written", XattrFlags::empty()).unwrap();
    assert_eq!(machine.refusal(Use::Local, &id).await, None);
}

#[tokio::test]
async fn a_single_file_may_be_replaced_but_not_removed() {
    let machine = Machine::new();
    let (id, path) = machine.host_path("settings");
    for text in ["first", "edited"] {
        fs::write(path.with_extension("new"), text).unwrap();
        fs::rename(path.with_extension("new"), &path).unwrap();
        end(machine.start(&[(Use::Local, &id)]).await.unwrap(), 0).await;
    }

    fs::remove_file(&path).unwrap();
    assert_refused(&machine, &id, "is missing or empty").await;
}

#[tokio::test]
async fn a_folder_on_a_network_file_system_must_not_become_empty_under_a_task() {
    let machine = Machine::new();
    let (id, path) = machine.host_path("nfs/db");
    fs::create_dir_all(&path).unwrap();
    machine.write(&id, &path).await;

    let instance = Instance::start(&machine, &id).await;
    fs::remove_file(path.join("rows")).unwrap();
    instance.end().await;
    assert_refused(&machine, &id, "is missing or empty").await;
}

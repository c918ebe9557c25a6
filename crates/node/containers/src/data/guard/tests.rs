//! Tests of the rules for data, with host paths and named volumes in a temporary directory.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::{fs::symlink, net::UnixListener},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use mesarch_mesos_api::command_exit::CommandExit;
use mesarch_proto::instructions::{DataVolume, Instructions, MountOptions, TaskKind, data_volume::Scope};
use mesarch_proto::mesos::v1::{ContainerInfo, TaskInfo, Volume, volume::Mode};
use mesarch_types::data::{VolumeId, VolumeKind};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

use crate::data::{
    AgentVolumes, Store, anonymous, directory, last_uses,
    mark::{Loss, Mark},
    prepare,
    source::{Content, Source},
    watch::DataWatch,
};
use crate::{Container, ContainerKind, Ending, RunContainers, Running, Settings, Started};

mod folders;
mod images;
mod mounts;
mod refusals;
mod slots;

/// One instruction about a volume or a container path.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Use {
    Local,
    External,
    Shared,
    /// Marks the previous volume.
    Earlier,
    /// Marks the previous volume.
    Unbound,
    Anonymous,
    WithOptions,
    NoData,
}

impl Use {
    fn add(self, id: String, instructions: &mut Instructions) {
        let volume =
            |id: String, scope: Scope| DataVolume { id, scope: scope.into(), ..DataVolume::default() };
        match self {
            Self::Local => instructions.volumes.push(volume(id, Scope::Local)),
            Self::External => instructions.volumes.push(volume(id, Scope::External)),
            Self::Shared => instructions.volumes.push(volume(id, Scope::Shared)),
            Self::Earlier => instructions.volumes.last_mut().unwrap().was_used = true,
            Self::Unbound => instructions.volumes.last_mut().unwrap().is_unbound = true,
            Self::Anonymous => instructions.anonymous_volumes.push(id),
            Self::WithOptions => {
                instructions.mount_options.insert(String::new(), MountOptions::default());
            }
            Self::NoData => {}
        }
    }
}

struct Machine {
    _dir: tempfile::TempDir,
    root: PathBuf,
    settings: Arc<Settings>,
    volumes: AgentVolumes,
}

impl Machine {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let shared_paths = vec![root.join("nfs")];
        let settings = Arc::new(Settings {
            work_dir: root.join("work"),
            shared_paths,
            docker_socket: root.join("docker.sock"),
            ..Settings::default()
        });
        Self { _dir: dir, root, volumes: AgentVolumes::new(settings.clone()), settings }
    }

    fn host_path(&self, name: &str) -> (VolumeId, PathBuf) {
        let path = self.root.join(name);
        (VolumeId::of_source("shop", path.to_str().unwrap()), path)
    }

    fn container(&self, uses: &[(Use, &VolumeId)]) -> Container {
        let mut instructions =
            Instructions { kind: TaskKind::Service.into(), stack: "shop".into(), ..Instructions::default() };
        let mut info = ContainerInfo::default();
        for (key, id) in uses {
            key.add(id.to_string(), &mut instructions);
            if let VolumeKind::Path(path) = id.kind() {
                info.volumes.push(Volume { host_path: Some(path.to_owned()), ..Volume::default() });
            }
        }
        Container {
            run: RunContainers { settings: self.settings.clone(), id: "run".into(), group: None },
            kind: ContainerKind::Task,
            task: TaskInfo { container: Some(info), ..TaskInfo::default() },
            instructions,
            sandbox: self.root.clone(),
            persistent_volumes: Vec::new(),
            default_user: None,
            executor_variables: Default::default(),
            process: None,
        }
    }

    async fn start(&self, uses: &[(Use, &VolumeId)]) -> Result<DataWatch, String> {
        let container = Arc::new(self.container(uses));
        prepare(&container, Store::WorkDir, &["/data".to_owned()], &[])
            .await
            .map_err(|error| error.to_string())
    }

    async fn refusal(&self, key: Use, id: &VolumeId) -> Option<String> {
        self.start(&[(key, id)]).await.err()
    }

    /// Runs a task that writes a file into its volume and crashes.
    async fn write(&self, id: &VolumeId, path: &Path) {
        let watch = self.start(&[(Use::Local, id)]).await.unwrap();
        fs::write(path.join("rows"), "1").unwrap();
        end(watch, 1).await;
    }

    /// Deletes a volume. A child of another test may have inherited the lock of an ended task, until it runs
    /// its program.
    async fn delete(&self, id: &VolumeId) -> Result<(), String> {
        loop {
            match self.volumes.delete(id, &BTreeSet::new()).await.map_err(|error| error.to_string()) {
                Err(error) if error.contains("a task uses it") => tokio::task::yield_now().await,
                result => return result,
            }
        }
    }

    /// Forgets a host path, and retries like [`Self::delete`].
    async fn forget(&self, id: &VolumeId) {
        while let Err(error) = self.volumes.forget(id, &BTreeSet::new()).await {
            assert!(error.to_string().contains("a task uses it"), "{error}");
            tokio::task::yield_now().await;
        }
    }
}

async fn end(watch: DataWatch, status: i32) {
    let running = Running::default();
    let ending = Ending { exit: Some(CommandExit::Exited(status)), ..Ending::default() };
    watch.attach(Started { running, wait: Box::pin(async move { Ok(ending) }) }).wait.await.unwrap();
}

#[tokio::test]
async fn a_mark_keeps_the_last_start_of_each_slot() {
    let machine = Machine::new();
    let (id, _) = machine.host_path("db");
    for task in ["shop_db.1.900-0", "shop_db.2.a00-0", "shop_db.1.1000-0", "shop_db@1.1.1100-0"] {
        let mut container = machine.container(&[(Use::Local, &id)]);
        container.task.task_id.value = task.to_owned();
        prepare(&Arc::new(container), Store::WorkDir, &[], &[]).await.unwrap();
    }

    // The damaged mark of another volume does not hide them.
    let damaged = machine.settings.work_dir.join("data/marks/other");
    fs::create_dir(&damaged).unwrap();
    fs::write(damaged.join("mark.json"), "{").unwrap();

    let uses = last_uses(&machine.settings.work_dir).await;
    let tasks: Vec<_> = uses.iter().map(|used| used.task.as_str()).collect();
    assert_eq!(tasks, ["shop_db.1.1000-0", "shop_db.2.a00-0"]);
}

#[tokio::test]
async fn lost_data_prevents_the_start_until_it_is_accepted() {
    let machine = Machine::new();
    let (id, path) = machine.host_path("db");
    let (new, new_path) = machine.host_path("new");
    machine.write(&id, &path).await;
    assert_eq!(machine.refusal(Use::Local, &id).await, None);
    fs::remove_dir_all(&path).unwrap();
    let refusal = machine.start(&[(Use::Local, &new), (Use::Local, &id)]).await.err().unwrap();
    assert!(refusal.contains("is missing or empty") && refusal.contains("assign shop"), "{refusal}");
    assert!(!path.exists() && !new_path.exists());
    fs::create_dir_all(path.join("lost+found")).unwrap();
    fs::create_dir_all(path.join("mount/of/another")).unwrap();
    fs::write(path.join("server.lock"), "1").unwrap();
    let _socket = UnixListener::bind(path.join("socket")).unwrap();
    assert!(machine.refusal(Use::Local, &id).await.is_some());
    machine.volumes.accept(&id).await.unwrap();
    assert_eq!(machine.refusal(Use::Local, &id).await, None);
}

#[tokio::test]
async fn accepted_files_must_stay_and_a_long_path_leaves_room_for_the_way_out() {
    let machine = Machine::new();
    let (id, path) = machine.host_path(&"long/".repeat(100));
    fs::create_dir_all(path.join("base")).unwrap();
    fs::write(path.join("base/rows"), "1").unwrap();
    machine.volumes.accept(&id).await.unwrap();
    fs::remove_dir_all(&path).unwrap();
    assert!(machine.refusal(Use::Local, &id).await.unwrap().len() < 380);
}

#[tokio::test]
async fn a_read_only_host_path_must_exist_unless_the_stack_writes_it() {
    let machine = Machine::new();
    let (id, path) = machine.host_path("site");
    let start = async |key: Use, store: Store| {
        let mut container = machine.container(&[(key, &id)]);
        container.task.container.as_mut().unwrap().volumes[0].set_mode(Mode::Ro);
        prepare(&Arc::new(container), store, &[], &[]).await.map(drop).map_err(|error| error.to_string())
    };
    assert_eq!(start(Use::NoData, Store::Docker).await, Ok(()), "the engine decides");
    for (key, store) in [(Use::WithOptions, Store::Docker), (Use::NoData, Store::WorkDir)] {
        assert!(start(key, store).await.unwrap_err().contains("/site does not exist"));
        assert!(!path.exists());
    }

    assert_eq!(start(Use::Local, Store::WorkDir).await, Ok(()));
    assert_eq!(start(Use::NoData, Store::WorkDir).await, Ok(()));
}

#[tokio::test]
async fn external_and_shared_volumes_must_exist() {
    let machine = Machine::new();
    let id = VolumeId::from("data");
    for key in [Use::External, Use::Shared] {
        assert!(machine.refusal(key, &id).await.unwrap().contains("does not exist"));
    }
    directory::create(&directory::of_volume(&machine.settings, "data")).unwrap();
    assert!(machine.delete(&id).await.unwrap_err().contains("no instance has used it"));
    for key in [Use::External, Use::Shared] {
        assert_eq!(machine.refusal(key, &id).await, None);
    }
}

#[tokio::test]
async fn a_shared_path_must_be_configured_and_mounted() {
    let machine = Machine::new();
    let (other, _) = machine.host_path("nfs2/db");
    assert!(machine.refusal(Use::Shared, &other).await.unwrap().contains("--shared-path"));
    let (id, _) = machine.host_path("nfs/db");
    assert!(machine.volumes.inspect(&id).await.unwrap().is_shared);
    assert!(machine.refusal(Use::Shared, &id).await.unwrap().contains("not mounted"));
    fs::create_dir(machine.root.join("nfs")).unwrap();
    assert!(machine.refusal(Use::Local, &id).await.unwrap().contains("not mounted"));
    fs::write(machine.root.join("nfs/file"), "").unwrap();
    assert_eq!(machine.refusal(Use::Shared, &id).await, None);
}

#[tokio::test]
async fn a_shared_path_is_created_only_at_its_first_use() {
    let machine = Machine::new();
    let (id, path) = machine.host_path("nfs/db");
    fs::create_dir_all(machine.root.join("nfs/other")).unwrap();
    let used = [(Use::Shared, &id), (Use::Earlier, &id)];
    let refusal = machine.start(&used).await.err().unwrap();
    assert!(refusal.contains("is missing") && refusal.contains("--empty"), "{refusal}");
    assert!(!path.exists());
    assert_eq!(machine.refusal(Use::Shared, &id).await, None);
    assert_eq!(machine.start(&used).await.err(), None);
}

#[tokio::test]
async fn another_runtime_does_not_start_without_the_data() {
    let machine = Machine::new();
    let id = VolumeId::from("data");
    let source = Source::Named(Store::Docker, "data".into());
    machine.volumes.marks.update(&id, |mark| mark.entry(source).had_files = true).await.unwrap();
    assert!(machine.refusal(Use::Local, &id).await.unwrap().contains("is in Docker"));
    assert!(machine.delete(&id).await.unwrap_err().contains("Docker Engine"));

    let copy = directory::of_volume(&machine.settings, "data");
    directory::create(&copy).unwrap();
    fs::write(directory::content(&copy).join("rows"), "1").unwrap();
    assert_eq!(machine.refusal(Use::Local, &id).await, None, "the operator has copied the data");
}

#[tokio::test]
async fn a_slot_keeps_its_anonymous_volumes_until_they_are_deleted() {
    let machine = Machine::new();
    let slot = VolumeId::of_slot("shop", "db", 7);
    let path = directory::content(&directory::of_volume(&machine.settings, &anonymous::name(&slot, "/data")));
    machine.write(&slot, &path).await;
    let listed = machine.volumes.list().await.unwrap().remove(0);
    assert!(listed.has_files && listed.had_files && listed.bytes.is_some() && listed.stack == "shop");
    fs::remove_file(path.join("rows")).unwrap();
    assert!(machine.refusal(Use::Local, &slot).await.is_some());
    machine.delete(&slot).await.unwrap();
    machine.delete(&slot).await.unwrap();
    assert!(!path.exists() && machine.volumes.list().await.unwrap().is_empty());
}

#[tokio::test]
async fn a_host_path_is_never_deleted() {
    let machine = Machine::new();
    let (id, path) = machine.host_path("db");
    machine.write(&id, &path).await;

    assert!(machine.delete(&id).await.unwrap_err().contains("never deletes a host path"));
    assert!(machine.volumes.forget(&id, &[id.clone()].into()).await.is_err());
    assert_eq!(machine.volumes.list().await.unwrap().len(), 1);

    machine.forget(&id).await;
    assert!(path.join("rows").exists());
    assert!(machine.volumes.list().await.unwrap().is_empty());
    assert!(machine.volumes.list_ids().await.unwrap().is_empty());
}

#[tokio::test]
async fn the_files_of_a_forgotten_host_path_are_used_only_after_they_are_accepted() {
    let machine = Machine::new();
    let (id, path) = machine.host_path("db");
    machine.write(&id, &path).await;
    machine.forget(&id).await;

    let info = machine.volumes.inspect(&id).await.unwrap();
    assert!(info.has_files && info.is_forgotten);
    let refusal = machine.refusal(Use::Local, &id).await.unwrap();
    assert!(refusal.contains("may be an old copy") && refusal.contains("assign shop"), "{refusal}");

    machine.volumes.accept(&id).await.unwrap();
    assert_eq!(machine.refusal(Use::Local, &id).await, None);
}

#[tokio::test]
async fn a_forgotten_host_path_without_files_is_new_data() {
    let machine = Machine::new();
    let (id, path) = machine.host_path("db");
    machine.write(&id, &path).await;
    machine.forget(&id).await;
    fs::remove_dir_all(&path).unwrap();

    machine.write(&id, &path).await;
    assert_eq!(machine.refusal(Use::Local, &id).await, None);
}

#[test]
fn only_a_mount_at_the_same_path_covers_a_volume_of_the_image() {
    let machine = Machine::new();
    let container = machine.container(&[(Use::Anonymous, &"/cache/".into())]);
    let of_image = ["/a/", "/b/data", "/cache", "/", "c/../d"].map(str::to_owned);
    let mounted = ["/a", "/b"].map(str::to_owned);
    assert_eq!(anonymous::paths(&container, &of_image, &mounted), ["/b/data", "/cache", "/d"]);
    assert_eq!(anonymous::paths(&container, &[], &[]), ["/cache"]);
}

#[tokio::test]
async fn a_volume_that_never_had_files_may_stay_empty() {
    let machine = Machine::new();
    let (id, _) = machine.host_path("db");
    end(machine.start(&[(Use::Local, &id)]).await.unwrap(), 0).await;
    assert_eq!(machine.refusal(Use::Local, &id).await, None);
}

#[tokio::test]
async fn files_from_before_the_first_use_must_stay() {
    let machine = Machine::new();
    let (id, path) = machine.host_path("db");
    fs::create_dir(&path).unwrap();
    fs::write(path.join("rows"), "1").unwrap();
    assert_eq!(machine.refusal(Use::Local, &id).await, None);

    fs::remove_dir_all(&path).unwrap();
    assert!(machine.refusal(Use::Local, &id).await.unwrap().contains("is missing or empty"));
}

#[tokio::test]
async fn the_mark_of_a_missing_volume_is_deleted_unless_a_task_uses_the_volume() {
    let machine = Machine::new();
    let id = VolumeId::from("data");
    let source = Source::Named(Store::Docker, "data".into());
    machine.volumes.marks.update(&id, |mark| mark.entry(source).had_files = false).await.unwrap();
    assert!(machine.volumes.delete(&id, &[id.clone()].into()).await.is_err());

    machine.delete(&id).await.unwrap();
    assert!(machine.volumes.list().await.unwrap().is_empty());
}

/// Plays a Docker Engine that only tells its version and lists these containers.
async fn serve_docker(listener: tokio::net::UnixListener, containers: Value) {
    let version = json!({"ApiVersion": "1.44"});
    while let Ok((mut stream, _)) = listener.accept().await {
        let mut lines = BufReader::new(&mut stream).lines();
        let request = lines.next_line().await.unwrap().unwrap();
        while lines.next_line().await.unwrap().is_some_and(|header| !header.is_empty()) {}

        let body = if request.contains("/containers/") { &containers } else { &version };
        let response = format!("HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n{body}");
        stream.write_all(response.as_bytes()).await.unwrap();
    }
}

#[tokio::test]
async fn no_task_starts_while_a_container_of_another_agent_writes_its_data() {
    // The agent of the task has an empty id.
    for (agent, writes, is_refused) in [("other", true, true), ("other", false, false), ("", true, false)] {
        let machine = Machine::new();
        let (id, path) = machine.host_path("db");
        let running = json!([{
            "Names": ["/old"], "Labels": {"mesarch.data.agent": agent}, "Mounts": [{"Source": path, "RW": writes}],
        }]);
        let listener = tokio::net::UnixListener::bind(&machine.settings.docker_socket).unwrap();
        let _engine = tokio::spawn(serve_docker(listener, running));

        let container = Arc::new(machine.container(&[(Use::Local, &id)]));
        let refusal = prepare(&container, Store::Docker, &[], &[]).await.err();
        assert_eq!(refusal.is_some(), is_refused, "{refusal:?}");
        assert!(refusal.is_none_or(|error| error.to_string().contains("`docker stop old`")));
    }
}

#[test]
fn a_volume_that_the_agent_cannot_read_is_recognized_by_its_time() {
    let mut mark = Mark::new("data".into());
    let marked = mark.entry(Source::Named(Store::Docker, "data".into()));
    marked.had_files = true;
    marked.created_at = Some("1".into());

    let created_at = |time: &str| Content { created_at: Some(time.into()), ..Content::opaque() };
    assert_eq!(marked.loss(&created_at("1")), None);
    assert_eq!(marked.loss(&created_at("2")), Some(Loss::Replaced));
    let restored = Content { path: Some("/volume".into()), ..created_at("2") };
    assert_eq!(marked.loss(&restored), None);
}

//! Tests that events and messages are sent on the right event stream and link.

use std::time::Duration;

use bytes::Bytes;
use mesarch_agent_core::{ExecutorKey, ExecutorSpec, FrameworkSpec, MasterMessage, ResourceFacts, RunTask};
use mesarch_containers::Settings;
use mesarch_mesos_api::{
    ContentType,
    convert::{ResourceForm, resources_to_v1},
};
use mesarch_proto::mesos::v1::{
    ExecutorId, ExecutorInfo, FrameworkId, TaskId, TaskInfo, TaskStatus, Volume,
    executor::{Call, Event, call, event},
    resource::{DiskInfo, disk_info::Persistence},
    task_status::Reason,
    volume,
};
use mesarch_types::{
    ClusterId, Disk, Epoch, FencingToken, LaunchId, Millis, Resource, ResourceVersion, Resources, Role,
    TaskKey, TaskState, parse_resources,
};
use prost::Message;
use serde_json::{Map, Value};
use tokio::time::timeout;

use super::*;
use crate::executors::containerizer::TaskSettings;
use crate::{
    Options,
    agent_info::AgentIdentity,
    background_tasks::Tasks,
    executors::{environment::ExecutorEnvDefaults, streams::STREAM_MESSAGES_BYTES_MAX},
    link::link_codec::Process,
    model::{
        requests::{EventStream, REQUESTS_MAX},
        task_status::StatusBuilder,
    },
    work_dir::sandbox::SandboxPaths,
};

const FENCE: FencingToken = FencingToken { cluster: ClusterId([1; 16]), incarnation: 1, term: 1 };

/// A runner whose main loop is replaced by the test.
struct Driven {
    runner: AgentLoop,
    /// Kept, because dropping a receiver would close its link.
    _links: Vec<oneshot::Receiver<()>>,
    launches: u64,
    dir: tempfile::TempDir,
}

impl Driven {
    fn new() -> Self {
        Self::start(tempfile::tempdir().unwrap())
    }

    /// Starts the next agent process on the same work directory.
    async fn restart(self) -> Self {
        let Self { runner, dir, .. } = self;
        runner.tasks.end().await;
        drop(runner);
        Self::start(dir)
    }

    fn start(dir: tempfile::TempDir) -> Self {
        let options = Options { work_dir: dir.path().to_owned(), ..Options::default() };
        let identity = AgentIdentity::new(&options, "127.0.0.1:5051".parse().unwrap()).unwrap();
        let (sender, requests) = mpsc::channel(REQUESTS_MAX);
        let (checkpoint, records) = Checkpoint::open(dir.path()).unwrap();
        let clock = Clock::start();
        let (core, outputs) = core::Agent::recover(core::Config::default(), clock.now(), records);
        let common = ExecutorEnvDefaults {
            address: identity.address,
            pid: identity.pid(),
            recovery_timeout: Millis(1000),
            backoff_max: Millis(1000),
            native_executors: false,
            tokens: crate::executors::executor_tokens::ExecutorTokens::new(
                [1; 16],
                crate::ExecutorAuth::Required,
            ),
        };
        // The test plays the role of the executor, so no process is started.
        let tasks = Tasks::default();
        let containers = Settings {
            work_dir: dir.path().into(),
            program: vec!["/no/such/program".into()],
            ..Settings::default()
        };
        let settings = TaskSettings {
            groups: None,
            switch_user: false,
            containers: Arc::new(containers),
            packet_rules: Default::default(),
        };
        let containerizer = Containerizer::new(common, settings, sender.clone(), tasks.clone());
        let renderer = StatusBuilder { agent: None, ip: identity.address.ip() };
        let facts = StartupInfo::new(
            dir.path().into(),
            Map::new(),
            crate::model::secrets::TaskSecrets::new([1; 16]),
            clock.now().wall,
        );
        let mut runner = AgentLoop {
            core,
            waiting_launches: WaitingLaunches::default(),
            calls: Calls::default(),
            request_sender: sender.clone(),
            tasks: tasks.clone(),
            encoder: LinkEncoder {
                identity,
                enrollment: None,
                nonce: checkpoint.nonce(),
                process: Process::new(false),
                renderer,
            },
            checkpoint: Some(checkpoint),
            clock,
            requests,
            streams: Streams::new(sender, tasks),
            containerizer,
            history: History::default(),
            startup_info: Arc::new(facts),
            disk_use: Default::default(),
            link: None,
            pending: Vec::new(),
            detached: None,
            origin: WorkDirOrigin::new(dir.path(), Default::default()),
            has_cleaned: false,
            conditions: Default::default(),
            retirement: Default::default(),
            attachment: Default::default(),
            limits_due: Default::default(),
            live_tasks: Default::default(),
            gpus: Gpus::load(dir.path(), &[]),
            launch_failures: 0,
            progress: LoopProgress::default(),
        };
        runner.add_outputs(outputs);
        Self { runner, _links: Vec::new(), launches: 0, dir }
    }

    fn link(&mut self, link: u64) -> mpsc::Receiver<FromAgent> {
        let (sender, messages) = mpsc::channel(64);
        let (open, ended) = oneshot::channel();
        self.runner.handle_request(Request::LinkOpened { link, master: "m:5050".into(), sender, open });
        self._links.push(ended);
        messages
    }

    fn hear(&mut self, link: u64, message: MasterMessage) {
        self.runner.handle_request(Request::Input(Input::Master { link, fence: FENCE, index: 0, message }));
    }

    /// Launches a task on the executor `E`.
    fn launch(&mut self, link: u64, task: &str, refused: Option<&str>) {
        self.launch_with(link, task, refused, Resources::default());
    }

    /// Launches a task that uses these volumes on the executor `E`.
    fn launch_with(&mut self, link: u64, task: &str, refused: Option<&str>, converted: Resources) {
        self.launches += 1;
        let executor = ExecutorInfo { executor_id: ExecutorId { value: "E".into() }, ..Default::default() };
        let resources = resources_to_v1(&converted, ResourceForm::New);
        let info = TaskInfo { task_id: TaskId { value: task.into() }, resources, ..Default::default() };
        let launch = LaunchId { index: self.launches, position: 0 };
        let framework = FrameworkSpec { id: "F".into(), info: Default::default(), checkpoint: true };
        let run = RunTask {
            key: TaskKey { framework: "F".into(), task: task.into(), launch },
            info: info.encode_to_vec().into(),
            framework,
            executor: ExecutorSpec {
                id: "E".into(),
                info: executor.encode_to_vec().into(),
                command: false,
                shutdown_grace: Millis(1000),
                resources: Default::default(),
                is_preemptible: false,
            },
            resources: converted.clone(),
            converted,
            refused: refused.map(Arc::from),
            unavailable: None,
        };
        self.hear(link, MasterMessage::RunTask(Box::new(run)));
    }

    fn kill(&mut self, link: u64, task: &str, launch: u64) {
        let launch = LaunchId { index: launch, position: 0 };
        let key = TaskKey { framework: "F".into(), task: task.into(), launch };
        self.hear(link, MasterMessage::KillTask { key, policy: Default::default(), grace: None });
    }

    /// Waits until the directories of a launch are ready or have failed.
    async fn prepare_directories(&mut self) {
        self.take_next(|request| matches!(request, Request::DirectoriesReady { .. })).await;
    }

    /// Waits until all destroyed volumes are wiped.
    async fn wipe(&mut self) {
        while !self.runner.core.durable().resources.gone.is_empty() {
            self.take_next(|request| matches!(request, Request::Input(Input::VolumesWiped(_)))).await;
        }
    }

    /// Processes the next request of a kind from a background task, and drops the others.
    async fn take_next(&mut self, is_wanted: impl Fn(&Request) -> bool) {
        let request = loop {
            let request = self.runner.requests.recv().await.unwrap();
            if is_wanted(&request) {
                break request;
            }
        };
        self.runner.handle_request(request);
        self.runner.flush().await.unwrap();
    }

    /// Sends a message of the leader about the agent's resources, in which the volumes `ids` exist.
    async fn set_volumes(&mut self, epoch: u64, ids: &[&str]) {
        let version = ResourceVersion { incarnation: 1, epoch: Epoch(epoch) };
        let facts = ResourceFacts { version, made: volumes_with(ids), ..ResourceFacts::default() };
        self.hear(1, MasterMessage::Resources(facts));
        self.runner.flush().await.unwrap();
    }

    fn subscribe(&mut self) -> EventStream {
        let (reply, mut answer) = oneshot::channel();
        let call = Box::new(Call {
            executor_id: ExecutorId { value: "E".into() },
            framework_id: FrameworkId { value: "F".into() },
            r#type: Some(call::Type::Subscribe as i32),
            subscribe: Some(Default::default()),
            ..Default::default()
        });
        self.runner.handle_request(Request::Subscribe {
            call,
            sender: None,
            content_type: ContentType::Protobuf,
            reply,
        });
        // Volumes are linked into the sandbox, which an executor always has.
        let agent = self.runner.core.id().unwrap();
        let run = self.runner.core.runs().next().unwrap().run;
        std::fs::create_dir_all(SandboxPaths::new(self.dir.path(), agent, &run).sandbox).unwrap();
        answer.try_recv().unwrap().unwrap()
    }
}

fn volumes_with(ids: &[&str]) -> Resources {
    let below = parse_resources("disk(eng,op):9", &Role::any()).unwrap();
    let volume = |id: &&str| {
        let persistence = Some(Persistence { id: (*id).to_owned(), ..Persistence::default() });
        let mode = volume::Mode::Rw as i32;
        let volume = Some(Volume { container_path: (*id).to_owned(), mode, ..Volume::default() });
        let info = DiskInfo { persistence, volume, ..DiskInfo::default() }.encode_to_vec().into();
        let disk = Disk { persistence_id: Some((*id).into()), info, ..Disk::default() };
        Resource { disk: Some(Arc::new(disk)), ..below.iter().next().unwrap().clone() }
    };
    Resources::new(ids.iter().map(volume)).unwrap()
}

/// The types of all events written so far, in order.
fn events(stream: &mut EventStream) -> Vec<event::Type> {
    let mut decoder = mesarch_mesos_api::recordio::Decoder::default();
    let mut kinds = Vec::new();
    while let Ok(frame) = stream.frames.try_recv() {
        decoder.push(&frame);
        let record = decoder.next_record().unwrap().unwrap();
        kinds.push(mesarch_mesos_api::decode::<Event>(ContentType::Protobuf, &record).unwrap().r#type());
    }
    kinds
}

fn messages(link: &mut mpsc::Receiver<FromAgent>) -> Vec<from_agent::Kind> {
    std::iter::from_fn(|| link.try_recv().ok()?.kind).collect()
}

#[tokio::test]
async fn a_new_stream_gets_no_events_of_an_older_one() {
    let mut driven = Driven::new();
    let _link = driven.link(1);
    driven.hear(1, MasterMessage::Attached("S1".into()));
    driven.launch(1, "t1", None);
    driven.runner.flush().await.unwrap();
    let mut first = driven.subscribe();
    driven.runner.flush().await.unwrap();
    assert_eq!(events(&mut first), [event::Type::Subscribed, event::Type::Launch]);
    // The launch belongs to the first stream. A second stream opens in the same batch, and its executor does
    // not know the task.
    driven.launch(1, "t2", None);
    let mut second = driven.subscribe();
    driven.runner.flush().await.unwrap();
    assert_eq!(events(&mut second).first(), Some(&event::Type::Subscribed));
    assert_eq!(events(&mut first), []);
}

/// Built-in executors start the containers of their tasks themselves, for example with a broken Docker
/// daemon.
#[tokio::test]
async fn a_container_that_an_executor_could_not_start_counts_as_a_launch_failure() {
    let mut driven = Driven::new();
    let _link = driven.link(1);
    driven.hear(1, MasterMessage::Attached("S1".into()));
    driven.launch(1, "t1", None);
    driven.launch(1, "t2", None);
    let _stream = driven.subscribe();
    for (task, reason) in [("t1", Some(Reason::ContainerLaunchFailed)), ("t2", None)] {
        let status = TaskStatus {
            task_id: TaskId { value: task.into() },
            state: mesarch_proto::mesos::v1::TaskState::TaskFailed as i32,
            reason: reason.map(|reason| reason as i32),
            uuid: Some(Bytes::copy_from_slice(&[task.as_bytes()[1]; 16])),
            ..Default::default()
        };
        let call = Box::new(Call {
            executor_id: ExecutorId { value: "E".into() },
            framework_id: FrameworkId { value: "F".into() },
            r#type: Some(call::Type::Update as i32),
            update: Some(call::Update { status }),
            ..Default::default()
        });
        let (reply, mut answer) = oneshot::channel();
        driven.runner.handle_request(Request::Call { call, sender: None, reply });
        answer.try_recv().unwrap().unwrap();
    }
    driven.runner.flush().await.unwrap();
    assert_eq!(driven.runner.snapshot().launch_failures, 1);
}

/// The path of each task in `/state`, as the names of the lists that contain it.
fn task_paths(state: &Value) -> Vec<String> {
    let mut paths = Vec::new();
    for (name, list) in state.as_object().into_iter().flatten() {
        for item in list.as_array().into_iter().flatten() {
            if name.ends_with("tasks") {
                paths.push(name.clone());
            } else {
                paths.extend(task_paths(item).iter().map(|path| format!("{name}/{path}")));
            }
        }
    }
    paths
}

#[tokio::test]
async fn a_snapshot_in_the_middle_of_a_batch_has_each_executor_and_task_once() {
    let paths = |driven: &Driven| task_paths(&driven.runner.snapshot().render());
    let mut driven = Driven::new();
    let _link = driven.link(1);
    driven.hear(1, MasterMessage::Attached("S1".into()));

    driven.launch(1, "t", None);
    assert_eq!(paths(&driven), ["frameworks/executors/queued_tasks"]);
    driven.runner.flush().await.unwrap();
    let _stream = driven.subscribe();
    assert_eq!(paths(&driven), ["frameworks/executors/tasks"]);

    let run = driven.runner.core.runs().next().unwrap().run;
    driven.runner.step(Input::ExecutorExited { run, status: 0 });
    assert_eq!(paths(&driven), ["frameworks/completed_executors/completed_tasks"]);

    let (key, task) = driven.runner.core.durable().tasks.first_key_value().unwrap();
    let acknowledged = MasterMessage::Acknowledged { key: key.clone(), uuid: task.updates[0].uuid };
    driven.hear(1, acknowledged);
    let completed = ["completed_frameworks/completed_executors/completed_tasks"];
    assert_eq!(paths(&driven), completed);
    driven.runner.flush().await.unwrap();
    assert_eq!(paths(&driven), completed);
}

#[tokio::test]
async fn an_agent_is_stuck_while_its_disk_does_not_answer() {
    let mut driven = Driven::new();
    let _link = driven.link(1);
    // The agent must store its id.
    driven.hear(1, MasterMessage::Attached("S1".into()));
    let disk = driven.runner.checkpoint.as_mut().unwrap().hang();
    let progress = driven.runner.progress.clone();
    let mut runner = driven.runner;
    let running = tokio::spawn(async move { runner.run().await });
    while !progress.pass_time() {
        tokio::task::yield_now().await;
    }
    assert!(progress.is_stuck());
    drop(disk);
    assert!(running.await.unwrap().is_err(), "the write has failed");
}

#[tokio::test]
async fn an_executor_receives_all_tasks_that_waited_for_its_subscription() {
    const TASKS: usize = 2000;
    let mut driven = Driven::new();
    let _link = driven.link(1);
    driven.hear(1, MasterMessage::Attached("S1".into()));
    for task in 0..TASKS {
        driven.launch(1, &format!("t{task}"), None);
    }
    driven.runner.flush().await.unwrap();
    let mut executor = driven.subscribe();
    driven.runner.flush().await.unwrap();
    assert_eq!(events(&mut executor).len(), 1 + TASKS);
}

#[tokio::test]
async fn messages_that_are_not_read_are_dropped_and_close_neither_stream_nor_link() {
    const MESSAGE_BYTES: usize = 4 << 20;
    let mut driven = Driven::new();
    let mut link = driven.link(1);
    driven.hear(1, MasterMessage::Attached("S1".into()));
    driven.launch(1, "t1", None);
    driven.runner.flush().await.unwrap();
    let mut executor = driven.subscribe();
    driven.runner.flush().await.unwrap();
    drop((events(&mut executor), messages(&mut link)));
    let key = ExecutorKey::new(&"F".into(), &"E".into());
    let data = Bytes::from(vec![0; MESSAGE_BYTES]);
    for _ in 0..50 {
        driven.hear(1, MasterMessage::Message { executor: key.clone(), data: data.clone() });
        let call = Call {
            executor_id: ExecutorId { value: "E".into() },
            framework_id: FrameworkId { value: "F".into() },
            r#type: Some(call::Type::Message as i32),
            message: Some(call::Message { data: data.clone() }),
            ..Default::default()
        };
        driven.runner.call(call, None).unwrap();
        driven.runner.flush().await.unwrap();
    }
    let to_executor = events(&mut executor).len();
    let to_master = messages(&mut link).len();
    assert!((1..=STREAM_MESSAGES_BYTES_MAX / MESSAGE_BYTES).contains(&to_executor), "{to_executor} messages");
    assert!((1..=LINK_MESSAGES_BYTES_MAX / MESSAGE_BYTES).contains(&to_master), "{to_master} messages");
    driven.launch(1, "t2", None);
    driven.runner.flush().await.unwrap();
    assert_eq!(events(&mut executor), [event::Type::Launch]);
}

#[tokio::test]
async fn a_task_without_its_volume_fails_alone() {
    let mut driven = Driven::new();
    let _link = driven.link(1);
    driven.hear(1, MasterMessage::Attached("S1".into()));
    driven.launch(1, "t1", None);
    driven.runner.flush().await.unwrap();
    let mut executor = driven.subscribe();
    // No volume can be created below a file.
    std::fs::write(driven.dir.path().join("volumes"), "").unwrap();
    driven.launch_with(1, "t2", None, volumes_with(&["v"]));
    driven.launch(1, "t3", None);
    driven.runner.flush().await.unwrap();
    let without_volume = [event::Type::Subscribed, event::Type::Launch, event::Type::Launch];
    assert_eq!(events(&mut executor), without_volume);
    driven.prepare_directories().await;
    let states = driven.runner.core.durable().tasks.iter();
    let states: Vec<_> = states.map(|(key, task)| (key.task.as_str(), task.state)).collect();
    let open = TaskState::Staging;
    let failed = TaskState::Failed;
    assert_eq!(states, [("t1", open), ("t2", failed), ("t3", open)]);
    assert_eq!(events(&mut executor), []);
}

#[tokio::test]
async fn kills_do_not_wait_for_the_volumes_of_a_launch() {
    let mut driven = Driven::new();
    let _link = driven.link(1);
    driven.hear(1, MasterMessage::Attached("S1".into()));
    driven.launch(1, "t1", None);
    driven.runner.flush().await.unwrap();
    let mut executor = driven.subscribe();
    driven.launch_with(1, "t2", None, volumes_with(&["v"]));
    driven.runner.flush().await.unwrap();
    driven.kill(1, "t2", 2);
    driven.kill(1, "t1", 1);
    driven.runner.flush().await.unwrap();
    assert_eq!(events(&mut executor), [event::Type::Subscribed, event::Type::Launch, event::Type::Kill]);
    let killed = driven.runner.core.durable().tasks.values().filter(|task| task.state == TaskState::Killed);
    assert_eq!(killed.count(), 1, "the executor never gets this task");
}

#[tokio::test]
async fn a_launch_that_is_not_synced_to_disk_does_not_reach_its_executor() {
    let mut driven = Driven::new();
    let _link = driven.link(1);
    driven.hear(1, MasterMessage::Attached("S1".into()));
    driven.launch(1, "t1", None);
    driven.runner.flush().await.unwrap();
    let mut executor = driven.subscribe();
    driven.runner.flush().await.unwrap();
    assert_eq!(events(&mut executor), [event::Type::Subscribed, event::Type::Launch]);
    driven.runner.checkpoint.as_mut().unwrap().fail_syncs();
    driven.launch(1, "t2", None);
    assert!(matches!(driven.runner.flush().await, Err(LoopEnd::Checkpoint(_))));
    assert_eq!(events(&mut executor), []);
}

#[tokio::test]
async fn a_new_link_starts_with_hello() {
    let mut driven = Driven::new();
    let mut first = driven.link(1);
    driven.hear(1, MasterMessage::Attached("S1".into()));
    driven.runner.flush().await.unwrap();
    assert!(matches!(messages(&mut first)[..], [from_agent::Kind::Register(_)]));
    driven.launch(1, "t", Some("not implemented: this"));
    let mut second = driven.link(2);
    driven.runner.flush().await.unwrap();
    assert!(matches!(messages(&mut second)[..], [from_agent::Kind::Attach(_)]));
    driven.hear(2, MasterMessage::Attached("S1".into()));
    driven.runner.flush().await.unwrap();
    let entry = messages(&mut second);
    assert!(entry.iter().any(|kind| matches!(kind, from_agent::Kind::Updates(_))), "entry again: {entry:?}");
}

#[tokio::test]
async fn destroyed_volumes_are_wiped_after_a_crash_during_wiping() {
    let mut driven = Driven::new();
    let _link = driven.link(1);
    driven.hear(1, MasterMessage::Attached("S1".into()));
    driven.set_volumes(1, &["v1", "v2"]).await;
    let folder = driven.dir.path().join("volumes");
    let files = ["v1", "v2"].map(|id| folder.join("roles/eng").join(id).join("file"));
    for file in &files {
        // The agent creates the directories in the background.
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, "old").unwrap();
    }
    // A file at this path makes wiping fail, because no volume can be moved there.
    std::fs::write(folder.join(".going"), "").unwrap();
    driven.set_volumes(2, &["v2"]).await;
    driven.set_volumes(3, &[]).await;
    assert!(timeout(Duration::from_millis(200), driven.wipe()).await.is_err());
    std::fs::remove_file(folder.join(".going")).unwrap();

    let mut driven = driven.restart().await;
    driven.runner.flush().await.unwrap();
    driven.wipe().await;
    assert!(files.iter().all(|file| !file.exists()));
}

#[tokio::test]
async fn a_volume_that_cannot_be_wiped_delays_only_tasks_in_its_place() {
    let mut driven = Driven::new();
    let mut link = driven.link(1);
    driven.hear(1, MasterMessage::Attached("S1".into()));
    driven.launch(1, "t1", None);
    driven.set_volumes(1, &["v1", "v2"]).await;
    let mut executor = driven.subscribe();
    std::fs::create_dir_all(driven.dir.path().join("volumes/roles/eng/v1")).unwrap();
    std::fs::write(driven.dir.path().join("volumes/.going"), "").unwrap();
    driven.set_volumes(2, &["v2"]).await;
    // The new volume has the path of the old one.
    driven.set_volumes(3, &["v1", "v2"]).await;
    driven.launch_with(1, "t2", None, volumes_with(&["v1"]));
    driven.launch_with(1, "t3", None, volumes_with(&["v2"]));
    driven.runner.flush().await.unwrap();
    driven.prepare_directories().await;
    assert_eq!(events(&mut executor), [event::Type::Subscribed, event::Type::Launch, event::Type::Launch]);
    driven.kill(1, "t2", 2);
    driven.runner.flush().await.unwrap();
    let tasks = &driven.runner.core.durable().tasks;
    let killed: Vec<_> = tasks.iter().filter(|(_, task)| task.state == TaskState::Killed).collect();
    assert!(matches!(killed[..], [(key, _)] if key.task.as_str() == "t2"), "{killed:?}");
    let messages = messages(&mut link);
    let confirmed = messages.iter().filter(|kind| matches!(kind, from_agent::Kind::ResourcesStored(_)));
    assert_eq!(confirmed.count(), 1, "the creation");
}

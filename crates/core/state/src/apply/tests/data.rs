//! Tests for the size of tasks and statuses: `data` is kept only until it is delivered, and the history is
//! shortened.

use bytes::Bytes;
use mesarch_proto::mesos::v1::{ExecutorInfo, Label, Labels, TaskInfo, TaskStatus};
use mesarch_types::{AgentId, FrameworkId, TaskId, TaskState};
use prost::Message;

use crate::{
    Command,
    command::{ExecutorSpec, TaskSpec, Teardown},
    model::Task,
    testing::{World, task_with_executor},
};

const DATA: Option<Bytes> = Some(Bytes::from_static(b"data"));

struct Scene {
    world: World,
    agent: AgentId,
    framework: FrameworkId,
}

/// Tells which `data` a task still has: in its last status, in its own description, and in that of its
/// executor.
fn data_of(task: &Task) -> [bool; 3] {
    let last = task.statuses.last();
    let status = last.map(|last| TaskStatus::decode(last.status.clone()).expect("a status"));
    let info = TaskInfo::decode(task.spec.info.clone()).expect("a task");
    let executor = ExecutorInfo::decode(task.spec.executor.clone().expect("named").info);
    let of_executor = info.executor.expect("named").data.is_some();
    assert_eq!(executor.expect("an executor").data.is_some(), of_executor);
    [status.is_some_and(|status| status.data.is_some()), info.data.is_some(), of_executor]
}

impl Scene {
    /// Creates a cluster with the task `t`, which was just launched.
    fn new() -> Self {
        let mut world = World::new();
        let agent = world.agent(1);
        let framework = world.framework();
        let like = task_with_executor("t", "e");
        let executor = ExecutorInfo { data: DATA, ..ExecutorInfo::default() };
        let info = TaskInfo { data: DATA, executor: Some(executor.clone()), ..TaskInfo::default() };
        let executor = ExecutorSpec {
            info: executor.encode_to_vec().into(),
            ..like.executor.clone().expect("it has one")
        };
        let spec = TaskSpec { info: info.encode_to_vec().into(), executor: Some(executor), ..like };
        world.launch(&framework, &agent, &spec);
        Self { world, agent, framework }
    }

    fn record(&mut self, state: TaskState, id: u8) {
        let mut command = self.world.status(&self.framework, "t", state, id);
        command.updates[0].status = TaskStatus { data: DATA, ..TaskStatus::default() }.encode_to_vec().into();
        self.world.apply(Command::RecordUpdates(command));
    }

    fn acknowledge(&mut self, id: u8) {
        self.world.acknowledge(&self.framework, &self.agent, "t", id);
    }

    fn live(&self) -> [bool; 3] {
        data_of(self.world.state.task(&self.framework, &TaskId::from("t")).expect("live"))
    }

    fn ended(&self) -> [bool; 3] {
        let removed = self.world.state.removed_framework(&self.framework);
        let removed = removed.and_then(|removed| removed.record.as_deref());
        let framework = removed.or(self.world.state.framework(&self.framework)).expect("known");
        data_of(framework.completed.last().expect("ended"))
    }
}

#[test]
fn task_data_is_kept_until_it_is_delivered() {
    let mut scene = Scene::new();
    assert_eq!(scene.live(), [false, true, true], "the agent has not spoken of the launch");
    scene.record(TaskState::Running, 1);
    assert_eq!(scene.live(), [true, false, false], "the framework has not acknowledged the status");
    scene.world.begin_term();
    assert_eq!(scene.live(), [true, false, false], "the next leader sends it");
    scene.acknowledge(1);
    assert_eq!(scene.live(), [false, false, false]);
    scene.record(TaskState::Finished, 2);
    assert_eq!(scene.live(), [true, false, false]);
    scene.acknowledge(2);
    assert_eq!(scene.ended(), [false, false, false]);
}

#[test]
fn task_data_is_removed_with_its_framework() {
    let mut scene = Scene::new();
    scene.record(TaskState::Finished, 1);
    scene.world.apply(Command::Teardown(Teardown { framework: scene.framework.clone() }));
    assert_eq!(scene.ended(), [false, false, false]);
}

#[test]
fn the_history_of_large_tasks_is_short() {
    const LONG: usize = 1 << 20;
    let mut world = World::new();
    let id = TaskId::from("t");
    let agent = world.agent(1);
    let framework = world.framework();
    let labels = Labels { labels: vec![Label { key: "k".repeat(LONG), value: None }] };
    let info = TaskInfo { name: "n".into(), labels: Some(labels), ..TaskInfo::default() };
    let like = task_with_executor("t", "e");
    world.launch(&framework, &agent, &TaskSpec { info: info.encode_to_vec().into(), ..like });
    let states = [TaskState::Running, TaskState::Killing, TaskState::Running, TaskState::Finished];
    for (uuid, state) in (1..).zip(states) {
        let mut command = world.status(&framework, "t", state, uuid);
        let message = Some("m".repeat(LONG));
        command.updates[0].status = TaskStatus { message, ..TaskStatus::default() }.encode_to_vec().into();
        world.apply(Command::RecordUpdates(command));
        let sizes =
            world.state.task(&framework, &id).expect("live").statuses.iter().map(|one| one.status.len());
        let is_large: Vec<bool> = sizes.map(|bytes| bytes > LONG).collect();
        let (last, old) = is_large.split_last().expect("a status");
        assert!(*last && !old.contains(&true), "{is_large:?}");
        world.acknowledge(&framework, &agent, "t", uuid);
    }
    let task = world.state.framework(&framework).expect("known").completed.last().expect("ended");
    assert_eq!(TaskInfo::decode(task.spec.info.clone()).expect("a task").name, "n");
    let last = TaskStatus::decode(task.statuses.last().expect("one").status.clone()).expect("a status");
    assert!(last.message().starts_with("mmm"));
    let statuses = task.statuses.iter().map(|one| one.status.len()).sum::<usize>();
    assert!(task.spec.info.len() + statuses < 16 * 1024);
}

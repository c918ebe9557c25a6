//! Shortens the descriptions in inventories that are too large for the masters.
//!
//! Masters store an inventory in one log entry, whose size is limited. They need the descriptions only for
//! tasks, executors and frameworks that they do not know, and these are few unless the cluster was restored
//! from a backup. A large inventory is therefore sent without the `data` of tasks. If it is still too large,
//! only the fields that masters need to count resources and to control tasks are kept, and finally only the
//! names. An agent must always be able to attach.

use bytes::Bytes;
use mesarch_agent_core::Inventory;
use mesarch_mesos_api::{
    ApiMessage, ContentType,
    essentials::{container_essentials, executor_essentials},
};
use mesarch_proto::instructions::Instructions;
use mesarch_proto::mesos::v1::{ExecutorInfo, FrameworkInfo, TaskInfo};
use prost::Message;

use crate::link::wire::resources_to;

/// Maximum size of the descriptions in an unshortened inventory, in bytes. Masters accept 20 MiB in the
/// encoding of their log, which needs up to three times as much space.
const INVENTORY_BYTES_MAX: usize = 6 << 20;

/// Descriptions up to this size in bytes are never shortened.
const SHORT_BYTES: usize = 1024;

/// Steps by which an inventory is shortened until it is small enough.
const STEPS: [fn(&mut Inventory); 4] = [remove_task_data, shorten_frameworks, keep_essentials, keep_names];

/// Shortens the descriptions if they exceed [`INVENTORY_BYTES_MAX`].
pub(crate) fn inventory(mut inventory: Inventory) -> Inventory {
    for step in STEPS {
        if bytes(&inventory) <= INVENTORY_BYTES_MAX {
            break;
        }
        step(&mut inventory);
    }
    inventory
}

fn remove_task_data(inventory: &mut Inventory) {
    for task in &mut inventory.tasks {
        shorten_task(&mut task.info, without_data);
    }
}

fn shorten_frameworks(inventory: &mut Inventory) {
    for (_, info) in &mut inventory.frameworks {
        shorten(info, framework_essentials);
    }
}

fn keep_essentials(inventory: &mut Inventory) {
    for task in &mut inventory.tasks {
        shorten_task(&mut task.info, essentials);
    }
    for (_, info) in &mut inventory.executors {
        shorten(info, executor_essentials);
    }
}

fn keep_names(inventory: &mut Inventory) {
    for task in &mut inventory.tasks {
        shorten(&mut task.info, task_name);
    }
    for (_, info) in &mut inventory.executors {
        shorten(info, executor_name);
    }
    // Masters that do not know the framework learn its description when it subscribes again.
    inventory.frameworks.retain(|(_, info)| info.len() <= SHORT_BYTES);
}

fn bytes(inventory: &Inventory) -> usize {
    let tasks = inventory.tasks.iter().map(|task| task.info.len());
    let others = inventory.executors.iter().chain(&inventory.frameworks).map(|(_, info)| info.len());
    let resources = inventory.resources.as_ref().map(|resources| resources_to(resources).encoded_len());
    tasks.chain(others).chain(resources).sum()
}

/// Keeps the volumes of the instructions, from which restored masters learn where data is.
fn shorten_task(info: &mut Bytes, shorter: fn(TaskInfo) -> TaskInfo) {
    let volumes = Instructions::of_task(info).volumes;
    shorten(info, shorter);
    *info = Instructions { volumes, ..Instructions::default() }.attach(info.clone());
}

fn shorten<M: ApiMessage>(info: &mut Bytes, shorter: fn(M) -> M) {
    // The agent has decoded the description when it arrived, so this does not fail.
    if info.len() > SHORT_BYTES
        && let Ok(read) = M::decode(info.clone())
    {
        *info = mesarch_mesos_api::encode(ContentType::Protobuf, &shorter(read));
    }
}

fn without_data(mut info: TaskInfo) -> TaskInfo {
    info.data = None;
    if let Some(executor) = &mut info.executor {
        executor.data = None;
    }
    info
}

fn essentials(info: TaskInfo) -> TaskInfo {
    TaskInfo {
        name: info.name,
        task_id: info.task_id,
        agent_id: info.agent_id,
        resources: info.resources,
        limits: info.limits,
        executor: info.executor.map(executor_essentials),
        container: info.container.map(container_essentials),
        kill_policy: info.kill_policy,
        max_completion_time: info.max_completion_time,
        ..TaskInfo::default()
    }
}

fn task_name(info: TaskInfo) -> TaskInfo {
    TaskInfo {
        task_id: info.task_id,
        agent_id: info.agent_id,
        executor: info.executor.map(executor_name),
        ..TaskInfo::default()
    }
}

fn executor_name(info: ExecutorInfo) -> ExecutorInfo {
    ExecutorInfo { r#type: info.r#type, executor_id: info.executor_id, ..ExecutorInfo::default() }
}

fn framework_essentials(info: FrameworkInfo) -> FrameworkInfo {
    FrameworkInfo { webui_url: None, labels: None, offer_filters: Default::default(), ..info }
}

#[cfg(test)]
mod tests {
    use mesarch_agent_core::InventoryTask;
    use mesarch_proto::instructions::DataVolume;
    use mesarch_proto::mesos::v1::{CommandInfo, Label, Labels, Resource, TaskId};
    use mesarch_types::{LaunchId, TaskKey, TaskState};

    use super::*;

    fn listed(number: usize, info: &TaskInfo) -> InventoryTask {
        let launch = LaunchId { index: number as u64, position: 0 };
        let key = TaskKey { framework: "F".into(), task: info.task_id.value.as_str().into(), launch };
        InventoryTask {
            key,
            info: info.encode_to_vec().into(),
            state: TaskState::Running,
            acknowledged: None,
        }
    }

    #[test]
    fn a_large_inventory_is_shortened_to_the_message_limit() {
        let task = TaskInfo {
            task_id: TaskId { value: "t".into() },
            resources: vec![Resource { name: "cpus".into(), ..Resource::default() }],
            ..TaskInfo::default()
        };
        let long = CommandInfo { value: Some("x".repeat(1 << 20)), ..CommandInfo::default() };
        let with_data = TaskInfo { data: Some(vec![0; 1 << 20].into()), ..task.clone() };
        let with_command = TaskInfo { command: Some(long), ..task.clone() };
        for (info, count, expect) in [
            (&with_data, 5, &with_data),
            (&with_data, 40, &task),
            (&with_command, 5, &with_command),
            (&with_command, 40, &task),
        ] {
            let tasks = (0..count).map(|number| listed(number, info)).collect();
            let sent = inventory(Inventory { tasks, ..Inventory::default() });
            assert_eq!(sent.tasks.len(), count);
            assert!(bytes(&sent) <= INVENTORY_BYTES_MAX);
            let infos = sent.tasks.iter().map(|task| TaskInfo::decode(task.info.clone()).unwrap());
            for info in infos {
                assert!(info == *expect, "{count}");
            }
        }
    }

    #[test]
    fn a_shortened_task_still_names_its_volumes() {
        let long = CommandInfo { value: Some("x".repeat(INVENTORY_BYTES_MAX)), ..CommandInfo::default() };
        let volumes = vec![DataVolume { id: "shop_data".into(), ..DataVolume::default() }];
        let instructions = Instructions { volumes, ..Instructions::default() };
        let mut task = listed(0, &TaskInfo { command: Some(long), ..TaskInfo::default() });
        task.info = instructions.attach(task.info);

        let sent = inventory(Inventory { tasks: vec![task], ..Inventory::default() });
        assert!(bytes(&sent) < SHORT_BYTES);
        assert_eq!(Instructions::of_task(&sent.tasks[0].info), instructions);
    }

    #[test]
    fn large_descriptions_of_frameworks_and_resources_are_shortened() {
        const COUNT: usize = 24;
        let long = || "x".repeat(1 << 20);
        let labels = Labels { labels: vec![Label { key: long(), value: None }] };
        let framework = FrameworkInfo { roles: vec!["r".into()], ..FrameworkInfo::default() };
        let labelled = FrameworkInfo { labels: Some(labels), ..framework.clone() };
        let named = FrameworkInfo { name: long(), ..framework.clone() };
        let task = TaskInfo { task_id: TaskId { value: "t".into() }, ..TaskInfo::default() };
        let reserved = Resource { name: long(), ..Resource::default() };
        let large = TaskInfo { resources: vec![reserved], ..task.clone() };
        for (info, task, kept) in [(labelled, &task, COUNT), (named, &task, 0), (framework, &large, COUNT)] {
            let frameworks =
                (0..COUNT).map(|number| (number.to_string().as_str().into(), info.encode_to_vec().into()));
            let tasks = (0..COUNT).map(|number| listed(number, task)).collect();
            let sent =
                inventory(Inventory { tasks, frameworks: frameworks.collect(), ..Inventory::default() });
            assert!(bytes(&sent) <= INVENTORY_BYTES_MAX);
            assert_eq!((sent.tasks.len(), sent.frameworks.len()), (COUNT, kept));
            let ids =
                sent.tasks.iter().map(|task| TaskInfo::decode(task.info.clone()).unwrap().task_id.value);
            for id in ids {
                assert_eq!(id, "t");
            }
            let infos = sent.frameworks.iter().map(|(_, info)| FrameworkInfo::decode(info.clone()).unwrap());
            for info in infos {
                assert_eq!(info.roles, ["r"]);
            }
        }
    }
}

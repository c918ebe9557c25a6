//! Converts the messages between the cores, as the real masters and agents do with protobuf. Opaque messages
//! are plain text here, except those of stacks.

use std::{fmt, sync::Arc};

use bytes::Bytes;
use mesarch_agent_core::{self as agent, MasterMessage};
use mesarch_leader_core::{Attach, FromAgent, LinkHandshake, ToAgent};
use mesarch_mesos_api::convert::resources_from_v1;
use mesarch_proto::instructions::Instructions;
use mesarch_proto::mesos::v1::{
    AgentInfo, DomainInfo, TaskInfo, TaskStatus,
    domain_info::{FaultDomain, fault_domain},
};
use mesarch_state::{
    Effect, State,
    command::{
        AgentSpec, ExecutorKey, ExecutorSpec, Inventory, InventoryExecutor, InventoryTask, StatusUpdate,
        StoredResources, TaskSpec,
    },
    model::Agent,
};
use mesarch_types::{
    AgentCapabilities, Disk, ExecutorId, FrameworkId, Millis, Resource, Resources, Role, Source, TaskId,
    TaskKey,
    data::{DataUse, VolumeId, VolumeKind},
    parse_resources,
};
use prost::Message;

use crate::{
    host::Host,
    scenario::{Mount, Mounts},
    scheduler::TASK_PREFIX,
};

/// Parses resources from a valid text.
pub(crate) fn resources(text: &str) -> Resources {
    parse_resources(text, &Role::any()).expect("texts are made here")
}

/// Creates a task with its opaque message, which contains the task id, the resources, the executor's message,
/// the role and the launch number (`life`) chosen by the scheduler.
pub(crate) fn task_spec(
    task: &TaskId,
    used: &str,
    role: &str,
    executor: Option<ExecutorSpec>,
    life: u64,
) -> TaskSpec {
    let own =
        executor.as_ref().map_or("", |executor| std::str::from_utf8(&executor.info).unwrap_or_default());
    let info = format!("{task}|{used}|{own}|{role}|{life}");
    let resources = resources(used).allocated_to(&Role::from(role));
    TaskSpec { id: task.clone(), info: info.into(), resources, executor }
}

/// Creates an executor with its opaque message, which contains its id, resources and role.
pub(crate) fn executor_spec(id: &str, used: &str, role: &str) -> ExecutorSpec {
    let resources = resources(used).allocated_to(&Role::from(role));
    ExecutorSpec { id: ExecutorId::from(id), info: format!("{id} {used} {role}").into(), resources }
}

/// Creates a volume from a disk resource.
pub(crate) fn volume(id: &str, disk: &str) -> Resources {
    let volume = Disk { persistence_id: Some(id.into()), ..Disk::default() };
    let made = |below: &Resource| Resource { disk: Some(Arc::new(volume.clone())), ..below.clone() };
    Resources::new(resources(disk).iter().map(made)).expect("texts are made here")
}

/// The stack, the service and the slot of an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct SlotName<'a> {
    pub(crate) stack: &'a str,
    pub(crate) service: &'a str,
    pub(crate) number: u32,
}

impl<'a> SlotName<'a> {
    /// Reads the id of an instance, which begins with `STACK_SERVICE.SLOT.`. Returns `None` for other tasks.
    pub(crate) fn of(task: &'a TaskId) -> Option<Self> {
        let (stack, rest) = task.as_str().split_once('_')?;
        let (service, rest) = rest.split_once('.')?;
        let (number, _) = rest.split_once('.')?;
        Some(Self { stack, service, number: number.parse().ok()? })
    }

    /// Like [`Self::of`], for a task that must be an instance.
    pub(crate) fn of_instance(task: &'a TaskId) -> Self {
        Self::of(task).expect("the task belongs to a stack")
    }
}

impl fmt::Display for SlotName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}.{}", self.stack, self.service, self.number)
    }
}

/// The behaviour of an instance of a stack.
pub(crate) struct Program {
    pub(crate) command: String,
    pub(crate) has_check: bool,
    /// True for a container. The only image has a VOLUME.
    pub(crate) has_image: bool,
    /// The id of the image's VOLUME.
    pub(crate) image_volume: Option<VolumeId>,
    pub(crate) mounts: Mounts,
}

impl Program {
    /// Returns `None` for the task of a simulated scheduler.
    pub(crate) fn of(info: &Bytes) -> Option<Self> {
        let task = instance_task(info)?;
        let guarded = Instructions::of_task(info).volumes;
        let mut ids = guarded.iter().map(|volume| VolumeId::from(volume.id.as_str()));
        let image_volume = ids.find(|id| id.kind() == VolumeKind::Slot);
        let volumes = task.container.iter().flat_map(|container| &container.volumes);
        let mounts = volumes.map(|volume| (volume.container_path.clone(), Mount::of(volume))).collect();
        Some(Self {
            command: task.command?.value?,
            has_check: task.health_check.is_some(),
            has_image: task.container.is_some_and(|container| container.docker.is_some()),
            image_volume,
            mounts,
        })
    }
}

fn instance_task(info: &Bytes) -> Option<TaskInfo> {
    TaskInfo::decode(info.clone()).ok().filter(|task| task.command.is_some())
}

pub(crate) fn read_task(info: &Bytes) -> TaskSpec {
    if let Some(task) = instance_task(info) {
        let resources = resources_from_v1(&task.resources).expect("the scheduler has encoded them");
        return TaskSpec { id: task.task_id.value.into(), info: info.clone(), resources, executor: None };
    }
    let text = std::str::from_utf8(info).unwrap_or_default();
    let mut parts = text.split('|');
    let id = parts.next().unwrap_or("");
    let used = parts.next().unwrap_or("");
    let own = parts.next().unwrap_or("");
    let role = parts.next().unwrap_or("*");
    let life = parts.next().and_then(|life| life.parse().ok()).unwrap_or_default();
    let executor = if own.is_empty() { None } else { Some(read_executor(own.as_bytes())) };
    task_spec(&TaskId::from(id), used, role, executor, life)
}

/// Parses the task id and the launch number from a message to an executor.
pub(crate) fn task_of(info: &Bytes) -> (TaskId, u64) {
    let text = std::str::from_utf8(info).unwrap_or_default();
    let life = text.rsplit('|').next().and_then(|life| life.parse().ok()).unwrap_or_default();
    (read_task(info).id, life)
}

fn read_executor(info: &[u8]) -> ExecutorSpec {
    let mut parts = std::str::from_utf8(info).unwrap_or_default().split(' ');
    let id = parts.next().unwrap_or("");
    let used = parts.next().unwrap_or("");
    executor_spec(id, used, parts.next().unwrap_or("*"))
}

pub(crate) fn hostname(number: usize) -> Arc<str> {
    format!("host-{number}").into()
}

pub(crate) fn agent_spec(number: usize, host: &Host) -> AgentSpec {
    let region = fault_domain::RegionInfo { name: "region".into() };
    let zone = fault_domain::ZoneInfo { name: format!("zone-{}", host.zone) };
    let domain = Some(DomainInfo { fault_domain: Some(FaultDomain { region, zone }) });
    AgentSpec {
        info: AgentInfo { domain, ..AgentInfo::default() }.encode_to_vec().into(),
        hostname: hostname(number),
        port: 5051,
        total: host.total.clone(),
        attributes: [].into(),
        capabilities: AgentCapabilities::all(),
        version: Arc::from("1"),
        ip: None,
        forwarder_port: 0,
        architecture: None,
        cluster_ip: None,
        feature_level: 0,
    }
}

/// The first message of agent `number` on the link with the serial `link`.
pub(crate) fn hello(number: usize, host: &Host, link: u64, hello: agent::Hello) -> LinkHandshake {
    let spec = agent_spec(number, host);
    let nonce = nonce(number);
    let process = mesarch_leader_core::Process { id: nonce, link, has_moved: false };
    let Some(agent) = hello.agent else {
        return LinkHandshake::Register { nonce, spec, process };
    };
    LinkHandshake::Attach(Attach {
        agent,
        nonce,
        spec,
        digest_form: hello.digest_form,
        digest: hello.digest,
        listed: hello.listed.clone(),
        inventory_wanted: hello.inventory_wanted,
        highest: hello.highest,
        obeyed: hello.obeyed,
        stored: hello.stored,
        process,
    })
}

/// The nonce of the agent on a host.
pub(crate) fn nonce(number: usize) -> [u8; 16] {
    [number as u8 + 1; 16]
}

/// Converts an agent's inventory.
pub(crate) fn inventory(inventory: agent::Inventory, data_uses: Vec<DataUse>) -> Inventory {
    let tasks = inventory.tasks.into_iter().map(|task| InventoryTask {
        framework: task.key.framework,
        launch: task.key.launch,
        spec: read_task(&task.info),
        state: task.state,
        acknowledged: task.acknowledged,
    });
    let executors = inventory
        .executors
        .into_iter()
        .map(|(framework, info)| InventoryExecutor { framework, spec: read_executor(&info) });
    Inventory {
        tasks: tasks.collect(),
        executors: executors.collect(),
        frameworks: inventory.frameworks,
        newest: inventory.newest,
        data_uses,
        resources: inventory.resources.map(|facts| StoredResources {
            version: facts.version,
            taken: facts.taken,
            made: facts.made,
        }),
    }
}

/// Converts the report of an attached agent; `None` for messages that the leader does not handle.
pub(crate) fn report(message: agent::ToMaster) -> Option<FromAgent> {
    match message {
        agent::ToMaster::Update { key, update, latest, .. } => Some(FromAgent::Updates(vec![StatusUpdate {
            framework: key.framework,
            task: key.task,
            launch: key.launch,
            reason: match update.body {
                agent::Body::Executor(_) => None,
                agent::Body::Agent { reason, .. } => reason,
            },
            status: match update.body {
                agent::Body::Executor(status) => status,
                _ => TaskStatus::default().encode_to_vec().into(),
            },
            state: update.state,
            latest,
            uuid: update.uuid,
            source: Source::Executor,
        }])),
        agent::ToMaster::Forgot { key, uuid } => {
            let acknowledged = vec![(key.framework, key.task, key.launch, uuid)];
            Some(FromAgent::Forgot { acknowledged, frameworks: Vec::new() })
        }
        agent::ToMaster::ForgotFramework(framework) => {
            Some(FromAgent::Forgot { acknowledged: Vec::new(), frameworks: vec![framework] })
        }
        agent::ToMaster::ExecutorExited { executor, newest, status } => {
            let agent::ExecutorKey { framework, executor } = executor;
            Some(FromAgent::ExecutorExited { framework, executor, newest, status })
        }
        agent::ToMaster::ResourcesStored(version) => Some(FromAgent::ResourcesStored(version)),
        agent::ToMaster::Hello(_) | agent::ToMaster::Inventory(_) | agent::ToMaster::Message { .. } => None,
    }
}

/// Converts a message to an agent, with its body read from the newest state; `None` if its subject no longer
/// exists.
pub(crate) fn message(state: &State, message: ToAgent) -> Option<MasterMessage> {
    Some(match message {
        ToAgent::Attached { agent, .. } => MasterMessage::Attached(agent),
        ToAgent::InventoryRequest => MasterMessage::InventoryRequest,
        ToAgent::Effect(effect) => message_of_effect(state, effect)?,
        ToAgent::Shutdown { reason } => MasterMessage::Shutdown(mesarch_agent_core::Shutdown {
            reason: reason.to_string().into(),
            is_gone: matches!(reason, mesarch_leader_core::CloseReason::Gone),
        }),
        ToAgent::ExecutorExitNoted { framework, executor, newest } => {
            let executor = agent::ExecutorKey { framework, executor };
            MasterMessage::ExecutorExitNoted { executor, newest }
        }
        ToAgent::Ping { .. } => return None,
    })
}

/// Converts the message that an effect demands.
fn message_of_effect(state: &State, effect: Effect) -> Option<MasterMessage> {
    Some(match effect {
        Effect::SendResources { agent } => MasterMessage::Resources(resource_facts(state.agent(&agent)?)),
        Effect::RunTask { framework, task, launch, .. } => {
            MasterMessage::RunTask(Box::new(run_task(state, framework, task, launch)?))
        }
        Effect::RunTaskGroup { launch, .. } => {
            let group = state.group(launch)?;
            let tasks = state.tasks_of_group(group);
            let run = |task: &mesarch_state::model::Task| {
                run_task(state, task.framework.clone(), task.spec.id.clone(), task.launch)
            };
            let tasks = tasks.map(run).collect::<Option<_>>()?;
            MasterMessage::RunTaskGroup(agent::RunTaskGroup { tasks, size: group.tasks.len() })
        }
        Effect::KillTask { framework, task, launch, .. } => {
            let known = state.task(&framework, &task).filter(|known| known.launch == launch);
            let preemption = known.and_then(|known| known.preemption.clone());
            let key = TaskKey { framework, task, launch };
            match preemption {
                Some(message) => MasterMessage::PreemptTask { key, message },
                None => MasterMessage::KillTask { key, policy: Bytes::new(), grace: None },
            }
        }
        Effect::SendAcknowledgement { framework, task, launch, uuid, .. } => {
            MasterMessage::Acknowledged { key: TaskKey { framework, task, launch }, uuid }
        }
        Effect::ShutdownExecutor(key) => {
            let preemption = state.executor(&key).and_then(|known| known.preemption.clone());
            let ExecutorKey { framework, executor, .. } = key;
            let executor = agent::ExecutorKey { framework, executor };
            match preemption {
                Some(message) => MasterMessage::PreemptExecutor { executor, message },
                None => MasterMessage::ShutdownExecutor(executor),
            }
        }
        Effect::ShutdownFramework { framework, .. } => MasterMessage::ShutdownFramework(framework),
        Effect::SendOffer { .. }
        | Effect::SendInverseOffer { .. }
        | Effect::SendUpdate { .. }
        | Effect::SendOutbox { .. }
        | Effect::SendOperation { .. }
        | Effect::CloseStream { .. } => return None,
    })
}

fn resource_facts(agent: &Agent) -> agent::ResourceFacts {
    let converted = agent.converted.as_deref();
    agent::ResourceFacts {
        version: agent.converted_at,
        taken: converted.map(|converted| converted.taken.clone()).unwrap_or_default(),
        made: converted.map(|converted| converted.made.clone()).unwrap_or_default(),
        gone: Resources::default(),
    }
}

fn run_task(
    state: &State,
    framework: FrameworkId,
    task: TaskId,
    launch: mesarch_types::LaunchId,
) -> Option<agent::RunTask> {
    let owner = state.framework(&framework)?;
    let known = state.task(&framework, &task).filter(|known| known.launch == launch)?;
    let own = known.spec.executor.as_ref();
    let executor = agent::ExecutorSpec {
        id: own.map_or_else(|| ExecutorId::from(task.as_str()), |executor| executor.id.clone()),
        info: own.map(|executor| executor.info.clone()).unwrap_or_default(),
        command: own.is_none(),
        shutdown_grace: Millis::from_secs(5),
        resources: own.map(|executor| executor.resources.without_allocation()).unwrap_or_default(),
        is_preemptible: known.role.is_preemptible(),
    };
    let spec = agent::FrameworkSpec {
        id: framework.clone(),
        info: owner.spec.info.clone(),
        checkpoint: owner.spec.checkpoint,
    };
    let key = TaskKey { framework, task, launch };
    // Some tasks of the erratic schedulers request resources that no agent has.
    let refused = (launch.index.is_multiple_of(9) && key.task.as_str().starts_with(TASK_PREFIX))
        .then(|| Arc::from("the agent does not have that"));
    let own = |resource: &Resource| resource.reservations.last().is_some();
    let converted = known.spec.resources.without_allocation().filter(own);
    let info = known.spec.info.clone();
    Some(agent::RunTask {
        key,
        info,
        framework: spec,
        executor,
        resources: known.spec.resources.clone(),
        converted,
        refused,
        unavailable: None,
    })
}

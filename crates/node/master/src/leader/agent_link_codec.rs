//! Converts messages of the agent link between `link.proto` and our types.
//!
//! Agents forward content that frameworks and executors have written. If such content is invalid, only its
//! essential fields are used, or the single item is skipped. A link ends only if the agent itself breaks the
//! protocol.

use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use mesarch_consensus::COMMAND_BYTES_MAX;
use mesarch_http_server::Client;
use mesarch_leader_core::{Attach, CloseReason, FromAgent, LinkHandshake, Process, ToAgent};
use mesarch_mesos_api::{
    ApiMessage,
    convert::resources_from_v1,
    link::{
        InvalidField, decode_fence, decode_id, decode_key, decode_launch, decode_position, decode_uuid,
        decode_version, encode_key, encode_launch, encode_resources, encode_uuid, encode_version,
    },
};
use mesarch_proto::{instructions::Instructions, link, mesos::v1, wire};
use mesarch_state::{
    Effect, State,
    command::{
        AgentSpec, ExecutorKey, Inventory, InventoryExecutor, InventoryTask, StatusUpdate, StoredResources,
    },
    model::{Agent, Task},
};
use mesarch_types::{
    ExecutorId, FrameworkId, LaunchId, Millis, Reason, Resources, Role, Source, TaskId, TaskKey, TaskState,
    data::DataUse, digest::SetHash,
};
use prost::Message;

use crate::leader::spec_conversion::{self, InvalidSpec};
use crate::replica::clock::wall_now;

/// Maximum number of tasks in an Attach message. Agents with more tasks send an inventory.
const LISTED_MAX: usize = 256;

/// Maximum size of an AgentInfo, in bytes of protobuf.
const AGENT_BYTES_MAX: usize = 1024 * 1024;
/// Maximum size of an inventory in its log encoding, in bytes. This is enough for tens of thousands of tasks.
///
/// An inventory is committed in a single command, so that it takes effect as a whole. The limit leaves room
/// for the agent's description in the same command.
const INVENTORY_BYTES_MAX: usize = COMMAND_BYTES_MAX - 4 * AGENT_BYTES_MAX;

/// Maximum size of a status, in bytes: that of an executor's status, and room for what its agent adds. A
/// larger one is reduced to its essential fields, because it could break the stream of its framework.
const STATUS_BYTES_MAX: usize = mesarch_mesos_api::executor::PAYLOAD_BYTES_MAX + (64 << 10);

/// Fields of `mesos.v1.TaskStatus` with ids and numbers.
const STATUS_ESSENTIALS: [u32; 10] = [1, 2, 5, 6, 7, 8, 9, 10, 11, 14];
/// The fields `name`, `task_id`, `agent_id` and `resources` of `mesos.v1.TaskInfo`.
const TASK_ESSENTIALS: [u32; 4] = [1, 2, 3, 4];
/// The fields `executor_id`, `resources`, `framework_id` and `type` of `mesos.v1.ExecutorInfo`.
const EXECUTOR_ESSENTIALS: [u32; 4] = [1, 5, 8, 15];

/// Reason why a message of an agent is rejected. The link is closed with this text.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidMessage {
    #[error("{0} is missing")]
    Missing(&'static str),
    #[error("{field} must have {expect} bytes")]
    Length { field: &'static str, expect: usize },
    #[error("{field} is not valid: {reason}")]
    Field { field: &'static str, reason: String },
    #[error("the message lists more than {LISTED_MAX} tasks: send an inventory instead")]
    TooManyListed,
    #[error(transparent)]
    Link(#[from] InvalidField),
    #[error("{what}: {bytes} bytes exceed the limit of {max} bytes")]
    TooLarge { what: &'static str, bytes: usize, max: usize },
    #[error("{0}")]
    Spec(#[from] InvalidSpec),
}

/// Encodes a message for an agent. Returns `None` if its subject no longer exists in the state.
pub(crate) fn to_agent(
    state: &State,
    term: u64,
    silence_max: Millis,
    message: &ToAgent,
) -> Option<link::ToAgent> {
    use link::to_agent::Kind;
    let kind = match message {
        ToAgent::Attached { agent, .. } => Kind::Attached(link::Attached {
            agent: agent.to_string(),
            silence_ms_max: u32::try_from(silence_max.0).unwrap_or(u32::MAX),
            wall_ms: wall_now().0,
        }),
        ToAgent::InventoryRequest => Kind::InventoryRequest(link::InventoryRequest {}),
        ToAgent::Effect(effect) => message_of_effect(state, effect)?,
        ToAgent::ExecutorExitNoted { framework, executor, newest } => {
            Kind::ExecutorExitNoted(link::ExecutorExitNoted {
                framework: framework.to_string(),
                executor: executor.to_string(),
                newest: Some(encode_launch(*newest)),
            })
        }
        ToAgent::Shutdown { reason } => Kind::Shutdown(link::Shutdown {
            reason: reason.to_string(),
            is_gone: *reason == CloseReason::Gone,
        }),
        ToAgent::Ping { number } => Kind::Ping(link::Ping { number: *number }),
    };
    Some(fenced(state, term, kind))
}

/// Encodes the message that an effect demands. Returns `None` if its subject no longer exists in the state,
/// or if the effect is not for an agent.
fn message_of_effect(state: &State, effect: &Effect) -> Option<link::to_agent::Kind> {
    use link::to_agent::Kind;
    Some(match effect {
        Effect::SendResources { agent } => Kind::Resources(resources(state.agent(agent)?)),
        Effect::RunTask { framework, task, launch, .. } => {
            Kind::RunTask(run_task(state, task_with_launch(state, framework, task, *launch)?)?)
        }
        Effect::RunTaskGroup { launch, .. } => Kind::RunTaskGroup(run_task_group(state, *launch)?),
        Effect::KillTask { framework, task, launch, .. } => Kind::KillTask(link::KillTask {
            key: Some(key(framework, task, *launch)),
            policy: kill_policy(state, framework, task, *launch),
            preemption: task_with_launch(state, framework, task, *launch)
                .and_then(|task| task.preemption.as_deref())
                .map(str::to_owned),
            draining: is_drained(state, framework, task, *launch),
        }),
        Effect::SendAcknowledgement { framework, task, launch, uuid, .. } => {
            Kind::Acknowledged(link::Acknowledged {
                key: Some(key(framework, task, *launch)),
                uuid: encode_uuid(*uuid),
            })
        }
        Effect::ShutdownExecutor(key @ ExecutorKey { framework, executor, .. }) => {
            Kind::ShutdownExecutor(link::ShutdownExecutor {
                framework: framework.to_string(),
                executor: executor.to_string(),
                preemption: state
                    .executor(key)
                    .and_then(|known| known.preemption.as_deref())
                    .map(str::to_owned),
            })
        }
        Effect::ShutdownFramework { framework, .. } => {
            Kind::ShutdownFramework(link::ShutdownFramework { framework: framework.to_string() })
        }
        Effect::SendOffer { .. }
        | Effect::SendInverseOffer { .. }
        | Effect::SendUpdate { .. }
        | Effect::SendOutbox { .. }
        | Effect::SendOperation { .. }
        | Effect::CloseStream { .. } => return None,
    })
}

/// Encodes a scheduler's message for an executor.
pub(crate) fn scheduler_message(state: &State, term: u64, message: link::SchedulerMessage) -> link::ToAgent {
    fenced(state, term, link::to_agent::Kind::Message(message))
}

/// Adds the fencing token of this leader to a message.
pub(super) fn fenced(state: &State, term: u64, kind: link::to_agent::Kind) -> link::ToAgent {
    let cluster = state.cluster().map_or_else(Bytes::new, |cluster| Bytes::copy_from_slice(&cluster.0));
    let fence = link::Fence { cluster, incarnation: state.incarnation(), term };
    link::ToAgent { fence: Some(fence), level: state.level(), index: state.last_index(), kind: Some(kind) }
}

/// Encodes all current conversions of the agent's resources, such as reservations and volumes.
fn resources(agent: &Agent) -> link::Resources {
    let converted = agent.converted.as_deref();
    link::Resources {
        version: Some(encode_version(agent.converted_at)),
        taken: converted.map(|converted| encode_resources(&converted.taken)).unwrap_or_default(),
        made: converted.map(|converted| encode_resources(&converted.made)).unwrap_or_default(),
    }
}

fn key(framework: &FrameworkId, task: &TaskId, launch: LaunchId) -> link::TaskKey {
    encode_key(&TaskKey { framework: framework.clone(), task: task.clone(), launch })
}

fn task_with_launch<'a>(
    state: &'a State,
    framework: &FrameworkId,
    task: &TaskId,
    launch: LaunchId,
) -> Option<&'a Task> {
    let found: &'a Task = state.task(framework, task)?;
    if found.launch == launch { Some(found) } else { None }
}

fn run_task(state: &State, task: &Task) -> Option<link::RunTask> {
    let framework = state.framework(&task.framework)?;
    Some(link::RunTask {
        key: Some(key(&task.framework, &task.spec.id, task.launch)),
        info: task.spec.info.clone(),
        framework_info: Some(framework.spec.info.clone()),
        role: task.role.as_str().to_owned(),
        // See `security::secrets::add_values`.
        secrets: Vec::new(),
        registry_login: None,
    })
}

/// Encodes a task group. Returns `None` if the agent has already reported all tasks of the group.
fn run_task_group(state: &State, launch: LaunchId) -> Option<link::RunTaskGroup> {
    let group = state.group(launch)?;
    let tasks = state.tasks_of_group(group).map(|task| run_task(state, task));
    let size = u32::try_from(group.tasks.len()).ok()?;
    Some(link::RunTaskGroup { tasks: tasks.collect::<Option<_>>()?, size })
}

/// Returns the kill policy. It is empty if the state no longer contains this launch of the task.
fn kill_policy(state: &State, framework: &FrameworkId, task: &TaskId, launch: LaunchId) -> Bytes {
    let kill = task_with_launch(state, framework, task, launch).and_then(|task| task.kill.as_ref());
    kill.and_then(|kill| kill.policy.clone()).unwrap_or_default()
}

fn is_drained(state: &State, framework: &FrameworkId, task: &TaskId, launch: LaunchId) -> bool {
    let agent = task_with_launch(state, framework, task, launch).and_then(|task| state.agent(&task.agent));
    agent.is_some_and(|agent| agent.administration.drain.is_some())
}

/// Decodes the first message of a link that comes from `source`.
pub(crate) fn hello(kind: link::from_agent::Kind, source: &Client) -> Result<LinkHandshake, InvalidMessage> {
    match kind {
        link::from_agent::Kind::Register(register) => {
            let nonce = nonce(&register.nonce)?;
            check_size("agent info", register.info.len(), AGENT_BYTES_MAX)?;
            let spec =
                spec_conversion::agent_spec(&register.info, &register.version, &register.capabilities)?;
            let spec = with_addresses(spec, register.process.as_ref(), source);
            Ok(LinkHandshake::Register { nonce, spec, process: process(register.process)? })
        }
        link::from_agent::Kind::Attach(attach) => Ok(LinkHandshake::Attach(decode_attach(attach, source)?)),
        _ => Err(InvalidMessage::Missing("register or attach")),
    }
}

/// Adds an agent's IP addresses, the port of its forwarder, its architecture and its feature level.
fn with_addresses(spec: AgentSpec, process: Option<&link::Process>, source: &Client) -> AgentSpec {
    const ARCHITECTURE_BYTES_MAX: usize = 32;

    let ip = process.and_then(|process| usable_ip(process, &spec.hostname, source));
    let forwarder_port =
        process.and_then(|process| process.forwarder_port.try_into().ok()).unwrap_or_default();
    let architecture = process.map(|process| process.architecture.as_str());
    let architecture =
        architecture.filter(|name| (1..=ARCHITECTURE_BYTES_MAX).contains(&name.len())).map(Into::into);
    AgentSpec {
        ip: ip.filter(|ip| **ip != *spec.hostname).map(Into::into),
        forwarder_port,
        architecture,
        cluster_ip: process.and_then(|process| process.cluster_ip.parse().ok()),
        feature_level: process.map_or(0, |process| process.feature_level),
        ..spec
    }
}

/// Returns the IP address at which other machines reach an agent, or `None` if only its host name leads to
/// it, as behind NAT. An address is better than a name, which may stop resolving or be ambiguous.
fn usable_ip(process: &link::Process, hostname: &str, source: &Client) -> Option<String> {
    let mut ip = process.ip.parse::<IpAddr>().ok()?;
    // Many machines resolve their own name to a loopback address, which no other machine can use.
    if ip.is_loopback() && !source.address.is_loopback() {
        ip = source.address;
    }
    let ip = ip.to_string();

    // After a move, the connection still has the certificate with the old address.
    if ip == source.address.to_string() {
        return Some(ip);
    }

    // Without a certificate, nothing says that the address of an agent behind NAT is better than its name.
    let peer = &source.peer;
    let is_certified = peer.fingerprint().is_some() && (peer.has_name(&ip) || !peer.has_name(hostname));
    if is_certified { Some(ip) } else { None }
}

fn process(process: Option<link::Process>) -> Result<Process, InvalidMessage> {
    let process = process.ok_or(InvalidMessage::Missing("process"))?;
    let id = process.id.as_ref().try_into();
    let id = id.map_err(|_| InvalidMessage::Length { field: "process.id", expect: 16 })?;
    Ok(Process { id, link: process.link, has_moved: process.has_moved })
}

fn check_size(what: &'static str, bytes: usize, max: usize) -> Result<(), InvalidMessage> {
    if bytes > max { Err(InvalidMessage::TooLarge { what, bytes, max }) } else { Ok(()) }
}

fn nonce(bytes: &[u8]) -> Result<[u8; 16], InvalidMessage> {
    bytes.try_into().map_err(|_| InvalidMessage::Length { field: "nonce", expect: 16 })
}

fn decode_attach(attach: link::Attach, source: &Client) -> Result<Attach, InvalidMessage> {
    let nonce = nonce(&attach.nonce)?;
    check_size("agent info", attach.info.len(), AGENT_BYTES_MAX)?;
    if attach.listed.len() > LISTED_MAX {
        return Err(InvalidMessage::TooManyListed);
    }

    let digest = attach.digest.as_ref().try_into();
    let digest = digest.map_err(|_| InvalidMessage::Length { field: "digest", expect: 16 })?;
    Ok(Attach {
        agent: decode_id("agent", &attach.agent)?,
        nonce,
        spec: with_addresses(
            spec_conversion::agent_spec(&attach.info, &attach.version, &attach.capabilities)?,
            attach.process.as_ref(),
            source,
        ),
        digest_form: attach.digest_form,
        digest: SetHash(u128::from_le_bytes(digest)),
        listed: attach.listed.into_iter().map(|key| decode_key(Some(key))).collect::<Result<_, _>>()?,
        inventory_wanted: attach.inventory_wanted,
        highest: attach.highest.as_ref().map(decode_fence).transpose()?,
        obeyed: decode_position(attach.obeyed),
        stored: attach.stored.map(decode_version).unwrap_or_default(),
        process: process(attach.process)?,
    })
}

/// Decodes a list of `mesos.v1.Resource` messages.
fn list(list: Vec<Bytes>) -> Result<Resources, InvalidMessage> {
    let list: Result<Vec<v1::Resource>, _> =
        list.iter().map(|bytes| spec_conversion::decode(bytes, "resource")).collect();
    Ok(resources_from_v1(&list?).map_err(InvalidSpec::from)?.without_allocation())
}

/// Decodes the resource conversions that an agent has stored.
fn stored_resources(resources: link::Resources) -> Result<StoredResources, InvalidMessage> {
    Ok(StoredResources {
        version: decode_version(resources.version.ok_or(InvalidMessage::Missing("version"))?),
        taken: list(resources.taken)?,
        made: list(resources.made)?,
    })
}

fn task_state(number: i32, field: &'static str) -> Result<TaskState, InvalidMessage> {
    TaskState::from_number(number)
        .ok_or_else(|| InvalidMessage::Field { field, reason: format!("{number} is not a task state") })
}

/// Decodes task status updates. Only the fields that affect decisions are converted; the rest stays encoded.
pub(crate) fn updates(updates: link::Updates) -> FromAgent {
    FromAgent::Updates(valid(updates.updates.into_iter().map(status_update)))
}

/// Returns true at most once per second, because one message can have any number of invalid items.
fn may_warn() -> bool {
    static LAST_SECOND: AtomicU64 = AtomicU64::new(0);
    let second = wall_now().0 / 1000;
    LAST_SECOND.swap(second, Ordering::Relaxed) != second
}

/// Returns the valid items. The others are logged and skipped; the agent repeats them.
fn valid<T>(items: impl Iterator<Item = Result<T, InvalidMessage>>) -> Vec<T> {
    let mut valid = Vec::new();
    for item in items {
        match item {
            Ok(item) => valid.push(item),
            Err(error) => {
                if may_warn() {
                    tracing::warn!(%error, "skipped an invalid update from an agent");
                }
            }
        }
    }
    valid
}

/// Decodes a message that a framework or an executor has written. If it is invalid, decodes only the given
/// fields.
fn decode_essentials<M: ApiMessage>(
    bytes: &[u8],
    what: &'static str,
    essential: &[u32],
) -> Result<M, InvalidSpec> {
    spec_conversion::decode(bytes, what).or_else(|error| {
        if may_warn() {
            tracing::warn!(%error, "ignored parts of an invalid message from an agent");
        }
        spec_conversion::decode(&wire::only(bytes, essential), what)
    })
}

fn status_update(update: link::Update) -> Result<StatusUpdate, InvalidMessage> {
    let key = decode_key(update.key)?;
    let status = match update.status.len() {
        0..=STATUS_BYTES_MAX => update.status,
        _ => wire::only(&update.status, &STATUS_ESSENTIALS).into(),
    };
    check_size("status", status.len(), STATUS_BYTES_MAX)?;

    let mut status = decode_essentials::<v1::TaskStatus>(&status, "status", &STATUS_ESSENTIALS)?;
    // The masters check only the key, and the framework reads only the status.
    status.task_id.value = key.task.to_string();
    Ok(StatusUpdate {
        framework: key.framework,
        task: key.task,
        launch: key.launch,
        state: task_state(status.state, "status.state")?,
        latest: task_state(update.latest, "latest")?,
        uuid: decode_uuid(status.uuid.as_deref().unwrap_or_default())?,
        source: status.source.and_then(Source::from_number).unwrap_or(Source::Agent),
        reason: status.reason.and_then(Reason::from_number),
        // Encode the status again, which normalizes it and drops unknown fields.
        status: status.encode_to_vec().into(),
    })
}

/// Decodes the updates and frameworks that an agent has forgotten.
pub(crate) fn forgot(forgot: link::Forgot) -> Result<FromAgent, InvalidMessage> {
    let acknowledged: Result<Vec<_>, InvalidMessage> = forgot
        .updates
        .into_iter()
        .map(|update| {
            let key = decode_key(update.key)?;
            Ok((key.framework, key.task, key.launch, decode_uuid(&update.uuid)?))
        })
        .collect();
    let frameworks =
        forgot.frameworks.iter().map(|id| decode_id("framework", id)).collect::<Result<_, _>>()?;
    Ok(FromAgent::Forgot { acknowledged: acknowledged?, frameworks })
}

/// Decodes the confirmation that an agent has stored its resource conversions.
pub(crate) fn resources_stored(stored: link::ResourcesStored) -> Result<FromAgent, InvalidMessage> {
    let stored = stored.version.ok_or(InvalidMessage::Missing("version"))?;
    Ok(FromAgent::ResourcesStored(decode_version(stored)))
}

/// Decodes the number of OOM kills in a task.
pub(crate) fn oom_kills(kills: link::OomKills) -> Result<FromAgent, InvalidMessage> {
    Ok(FromAgent::OomKills { key: decode_key(kills.key)?, total: kills.total })
}

/// Decodes the exit of an executor.
pub(crate) fn executor_exited(exited: link::ExecutorExited) -> Result<FromAgent, InvalidMessage> {
    let newest = exited.newest.ok_or(InvalidMessage::Missing("newest"))?;
    Ok(FromAgent::ExecutorExited {
        framework: decode_id("framework", &exited.framework)?,
        executor: decode_id("executor", &exited.executor)?,
        newest: decode_launch(newest),
        status: exited.status,
    })
}

/// Decodes an inventory: all tasks and executors of an agent.
///
/// An inventory that does not fit into a command is rejected. The agent logs the reason and reconnects with
/// the usual delay.
pub(crate) fn inventory(inventory: link::Inventory) -> Result<Inventory, InvalidMessage> {
    let inventory = Inventory {
        tasks: inventory.tasks.into_iter().map(inventory_task).collect::<Result<_, _>>()?,
        executors: inventory.executors.into_iter().map(inventory_executor).collect::<Result<_, _>>()?,
        frameworks: (inventory.frameworks.into_iter())
            .map(|entry| Ok((decode_id("framework", &entry.framework)?, entry.info)))
            .collect::<Result<_, InvalidField>>()?,
        newest: inventory.newest.map(decode_launch).unwrap_or_default(),
        resources: inventory.resources.map(stored_resources).transpose()?,
        data_uses: inventory.data_uses.into_iter().map(data_use).collect(),
    };
    check_size("inventory", inventory.encoded_len(), INVENTORY_BYTES_MAX)?;
    Ok(inventory)
}

fn data_use(used: link::DataUse) -> DataUse {
    let link::DataUse { stack, role, task, volume, path, is_writable } = used;
    DataUse { stack, role, task, volume: volume.as_str().into(), path, is_writable }
}

fn inventory_task(task: link::InventoryTask) -> Result<InventoryTask, InvalidMessage> {
    let key = decode_key(task.key)?;
    let info = decode_essentials::<v1::TaskInfo>(&task.info, "task info", &TASK_ESSENTIALS)?;
    decode_id::<TaskId>("task_id", &info.task_id.value)?;
    if let Some(executor) = &info.executor {
        decode_id::<ExecutorId>("executor_id", &executor.executor_id.value)?;
    }

    let role = role_of(&info.resources);
    let acknowledged =
        if task.acknowledged.is_empty() { None } else { Some(decode_uuid(&task.acknowledged)?) };

    // Restored masters need to know which data a task uses. They take no other instruction from an agent.
    let volumes = Instructions::of_task(&task.info).volumes;
    let mut spec = spec_conversion::task_spec(info, &key.framework, &role)?;
    spec.info = Instructions { volumes, ..Instructions::default() }.attach(spec.info);
    Ok(InventoryTask {
        framework: key.framework.clone(),
        launch: key.launch,
        spec,
        state: task_state(task.state, "state")?,
        acknowledged,
    })
}

fn inventory_executor(executor: link::InventoryExecutor) -> Result<InventoryExecutor, InvalidMessage> {
    let info = decode_essentials::<v1::ExecutorInfo>(&executor.info, "executor info", &EXECUTOR_ESSENTIALS)?;
    decode_id::<ExecutorId>("executor_id", &info.executor_id.value)?;
    let framework = decode_id("framework", &executor.framework)?;
    let role = role_of(&info.resources);
    let spec = spec_conversion::executor_spec(info, &framework, &role)?;
    Ok(InventoryExecutor { framework, spec })
}

/// Returns the role that the masters have written into the resources of a launched task.
fn role_of(resources: &[v1::Resource]) -> Role {
    let allocations = resources.iter().filter_map(|resource| resource.allocation_info.as_ref());
    allocations.filter_map(|allocation| allocation.role.as_deref()).next().map_or_else(Role::any, Role::from)
}

#[cfg(test)]
mod tests;

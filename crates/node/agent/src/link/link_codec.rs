//! Conversion between the link protocol (`mesarch.link`) and the types of the core.

use std::sync::Arc;

use bytes::Bytes;
use mesarch_agent_core::{ExecutorKey, FrameworkSpec, Hello, Inventory, MasterMessage, ToMaster};
use mesarch_executor::task_info::kill_grace;
use mesarch_mesos_api::link::{
    InvalidField, decode_key, decode_launch, decode_uuid, encode_fence, encode_key, encode_launch,
    encode_position, encode_uuid, encode_version,
};
use mesarch_proto::{
    link::{self, from_agent, to_agent},
    mesos::v1::KillPolicy,
};
use mesarch_types::{FEATURE_LEVEL_MAX, ResourceVersion};
use prost::Message;

use super::enrollment::Enrollment;
use crate::{
    agent_info::AgentIdentity,
    link::{
        launch_validation, shorten,
        wire::{resources_from, resources_to},
    },
    model::task_status::StatusBuilder,
};

/// Converts a message of the leader. `newest` is the framework of the newest launch on the link, and
/// `unavailable` the reason why nothing can start at the moment. Returns `None` for `Ping` and
/// `VolumeRequest`, which the link itself answers.
pub(crate) fn master_message(
    kind: to_agent::Kind,
    validator: &launch_validation::LaunchValidator,
    newest: &mut Option<FrameworkSpec>,
    unavailable: Option<&Arc<str>>,
) -> Result<Option<MasterMessage>, InvalidField> {
    use to_agent::Kind;
    let message = match kind {
        Kind::Attached(attached) => MasterMessage::Attached(attached.agent.into()),
        Kind::InventoryRequest(_) => MasterMessage::InventoryRequest,
        Kind::Resources(resources) => MasterMessage::Resources(resources_from(resources)?),
        Kind::RunTask(launch) => {
            MasterMessage::RunTask(Box::new(validator.prepare(launch, newest, unavailable)?))
        }
        Kind::RunTaskGroup(group) => {
            MasterMessage::RunTaskGroup(validator.prepare_group(group, newest, unavailable)?)
        }
        Kind::KillTask(link::KillTask { key, preemption: Some(message), .. }) => {
            MasterMessage::PreemptTask { key: decode_key(key)?, message: message.into() }
        }
        Kind::KillTask(kill) => {
            let grace = kill_grace(KillPolicy::decode(kill.policy.clone()).ok().as_ref());
            MasterMessage::KillTask { key: decode_key(kill.key)?, policy: kill.policy, grace }
        }
        Kind::Acknowledged(ack) => {
            MasterMessage::Acknowledged { key: decode_key(ack.key)?, uuid: decode_uuid(&ack.uuid)? }
        }
        Kind::ShutdownExecutor(shutdown) => {
            let executor = executor(shutdown.framework, shutdown.executor);
            match shutdown.preemption {
                Some(message) => MasterMessage::PreemptExecutor { executor, message: message.into() },
                None => MasterMessage::ShutdownExecutor(executor),
            }
        }
        Kind::ShutdownFramework(shutdown) => MasterMessage::ShutdownFramework(shutdown.framework.into()),
        Kind::Message(message) => MasterMessage::Message {
            executor: executor(message.framework, message.executor),
            data: message.data,
        },
        Kind::ExecutorExitNoted(exit) => MasterMessage::ExecutorExitNoted {
            executor: executor(exit.framework, exit.executor),
            newest: decode_launch(exit.newest.ok_or(InvalidField("newest"))?),
        },
        Kind::Shutdown(shutdown) => MasterMessage::Shutdown(mesarch_agent_core::Shutdown {
            reason: shutdown.reason.into(),
            is_gone: shutdown.is_gone,
        }),
        Kind::Ping(_) | Kind::VolumeRequest(_) => return Ok(None),
    };
    Ok(Some(message))
}

fn executor(framework: String, executor: String) -> ExecutorKey {
    ExecutorKey { framework: framework.into(), executor: executor.into() }
}

/// Builds messages to the leader, with the agent data that they contain.
#[derive(Clone, Debug)]
pub(crate) struct LinkEncoder {
    pub(crate) identity: AgentIdentity,
    /// `None` if security is off.
    pub(crate) enrollment: Option<Enrollment>,
    pub(crate) nonce: [u8; 16],
    pub(crate) process: Process,
    pub(crate) renderer: StatusBuilder,
}

/// Identifies this agent process, so that the leader can detect copies of a work directory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Process {
    pub(crate) id: [u8; 16],
    /// Number of the newest link.
    pub(crate) link: u64,
    /// Set if the work directory is a copy or another machine used it last, until a leader accepts the agent.
    pub(crate) has_moved: bool,
}

impl Process {
    pub(crate) fn new(has_moved: bool) -> Self {
        Self { id: rand::random(), link: 0, has_moved }
    }

    fn to_link(self, ip: Option<std::net::IpAddr>, identity: &AgentIdentity) -> link::Process {
        let Self { id, link, has_moved } = self;
        link::Process {
            id: Bytes::copy_from_slice(&id),
            link,
            has_moved,
            ip: ip.map(|ip| ip.to_string()).unwrap_or_default(),
            cluster_ip: identity.cluster_ip.to_string(),
            forwarder_port: identity.forwarder_port.into(),
            architecture: std::env::consts::ARCH.to_owned(),
            feature_level: FEATURE_LEVEL_MAX,
        }
    }
}

impl LinkEncoder {
    /// Converts a message for the leader.
    pub(crate) fn message(&self, message: ToMaster) -> from_agent::Kind {
        use from_agent::Kind;
        match message {
            ToMaster::Hello(hello) => self.hello(*hello),
            ToMaster::Inventory(inventory) => Kind::Inventory(inventory_to(inventory)),
            ToMaster::ResourcesStored(version) => {
                Kind::ResourcesStored(link::ResourcesStored { version: Some(encode_version(version)) })
            }
            ToMaster::Update { key, update, latest, run } => {
                let status = self.renderer.status(&key, &update, run.as_ref());
                let update = link::Update { key: Some(encode_key(&key)), status, latest: latest as i32 };
                Kind::Updates(link::Updates { updates: vec![update] })
            }
            ToMaster::Forgot { key, uuid } => {
                let update = link::ForgottenUpdate { key: Some(encode_key(&key)), uuid: encode_uuid(uuid) };
                Kind::Forgot(link::Forgot { updates: vec![update], frameworks: Vec::new() })
            }
            ToMaster::ForgotFramework(framework) => {
                Kind::Forgot(link::Forgot { updates: Vec::new(), frameworks: vec![framework.to_string()] })
            }
            ToMaster::ExecutorExited { executor, newest, status } => {
                Kind::ExecutorExited(link::ExecutorExited {
                    framework: executor.framework.to_string(),
                    executor: executor.executor.to_string(),
                    status,
                    newest: Some(encode_launch(newest)),
                })
            }
            ToMaster::Message { executor, data } => Kind::Message(link::ExecutorMessage {
                framework: executor.framework.to_string(),
                executor: executor.executor.to_string(),
                data,
            }),
        }
    }

    fn hello(&self, hello: Hello) -> from_agent::Kind {
        let nonce = Bytes::copy_from_slice(&self.nonce);
        let info = self.identity.bytes.clone();
        let version = env!("CARGO_PKG_VERSION").to_owned();
        let capabilities = self.identity.capabilities.iter().map(|capability| *capability as i32).collect();

        let is_only_known_by_name = self.enrollment.as_ref().is_some_and(Enrollment::is_only_known_by_name);
        let present_ip = self.identity.present_ip();
        let ip = if is_only_known_by_name { None } else { present_ip };
        let process = Some(self.process.to_link(ip, &self.identity));

        let Some(agent) = hello.agent else {
            return from_agent::Kind::Register(link::Register {
                nonce,
                info,
                version,
                capabilities,
                process,
            });
        };

        from_agent::Kind::Attach(link::Attach {
            agent: agent.to_string(),
            nonce,
            version,
            info,
            digest_form: hello.digest_form,
            digest: Bytes::copy_from_slice(&hello.digest.0.to_le_bytes()),
            listed: hello.listed.iter().map(encode_key).collect(),
            inventory_wanted: hello.inventory_wanted,
            highest: hello.highest.as_ref().map(encode_fence),
            obeyed: encode_position(hello.obeyed),
            capabilities,
            stored: if hello.stored == ResourceVersion::default() {
                None
            } else {
                Some(encode_version(hello.stored))
            },
            process,
        })
    }
}

fn inventory_to(inventory: Inventory) -> link::Inventory {
    let inventory = shorten::inventory(inventory);
    let tasks = inventory.tasks.into_iter().map(|task| link::InventoryTask {
        key: Some(encode_key(&task.key)),
        info: crate::model::secrets::without_values(task.info),
        state: task.state as i32,
        acknowledged: task.acknowledged.map(encode_uuid).unwrap_or_default(),
    });
    let executors = inventory.executors.into_iter();
    let frameworks = inventory.frameworks.into_iter();
    link::Inventory {
        tasks: tasks.collect(),
        executors: executors
            .map(|(framework, info)| link::InventoryExecutor { framework: framework.to_string(), info })
            .collect(),
        frameworks: frameworks
            .map(|(framework, info)| link::InventoryFramework { framework: framework.to_string(), info })
            .collect(),
        newest: Some(encode_launch(inventory.newest)),
        resources: inventory.resources.as_ref().map(resources_to),
        // The session adds them, because the main loop must not wait for the disk.
        data_uses: Vec::new(),
    }
}

/// Appends `next` to the outgoing messages. Updates are merged into one message, and so are `Forgot`
/// messages, even if one message of the other kind lies between. The leader accepts these two kinds in any
/// order.
pub fn add_message(messages: &mut Vec<from_agent::Kind>, mut next: from_agent::Kind) {
    use from_agent::Kind;
    for last in messages.iter_mut().rev().take(2) {
        let Some(unmerged) = merge(last, next) else { return };
        next = unmerged;
        if !matches!(last, Kind::Updates(_) | Kind::Forgot(_)) {
            break;
        }
    }
    messages.push(next);
}

/// Merges `next` into `last` if both fit into one message. Otherwise returns `next`.
fn merge(last: &mut from_agent::Kind, next: from_agent::Kind) -> Option<from_agent::Kind> {
    use from_agent::Kind;
    match (last, next) {
        (Kind::Updates(last), Kind::Updates(next))
            if last.updates.len() < MERGED_MAX
                && status_bytes(last) + status_bytes(&next) <= MERGED_BYTES_MAX =>
        {
            last.updates.extend(next.updates);
        }
        (Kind::Forgot(last), Kind::Forgot(next))
            if last.updates.len() + last.frameworks.len() < MERGED_MAX =>
        {
            last.updates.extend(next.updates);
            last.frameworks.extend(next.frameworks);
        }
        (_, next) => return Some(next),
    }
    None
}

fn status_bytes(updates: &link::Updates) -> usize {
    updates.updates.iter().map(|update| update.status.len()).sum()
}

/// Maximum number of updates or forgotten items in one message.
const MERGED_MAX: usize = 256;
/// Maximum size of the statuses in one message, in bytes. A longer status is sent alone. The size of an
/// executor's status is limited when it arrives (`mesarch_mesos_api::executor::PAYLOAD_BYTES_MAX`), far below
/// the masters' limit for a message.
const MERGED_BYTES_MAX: usize = 256 * 1024;

#[cfg(test)]
mod tests {
    use mesarch_proto::link::{ExecutorExited, Forgot, Update, Updates, from_agent::Kind};

    use super::*;

    fn updates(count: usize) -> Kind {
        Kind::Updates(Updates { updates: vec![Update::default(); count] })
    }

    fn forgot(framework: &str) -> Kind {
        Kind::Forgot(Forgot { updates: Vec::new(), frameworks: vec![framework.to_owned()] })
    }

    #[test]
    fn consecutive_updates_are_merged_up_to_a_limit() {
        let end = || Kind::ExecutorExited(ExecutorExited::default());
        let half = || Update { status: vec![0; MERGED_BYTES_MAX / 2].into(), ..Update::default() };
        let long = |count| Kind::Updates(Updates { updates: vec![half(); count] });
        let both = Kind::Forgot(Forgot { updates: Vec::new(), frameworks: vec!["f".into(), "g".into()] });
        for (said, sent) in [
            (vec![updates(1), updates(2)], vec![updates(3)]),
            (vec![updates(1), forgot("f"), updates(1), forgot("g")], vec![updates(2), both]),
            (vec![updates(1), end(), updates(1)], vec![updates(1), end(), updates(1)]),
            (vec![updates(MERGED_MAX), updates(1), updates(1)], vec![updates(MERGED_MAX), updates(2)]),
            (vec![long(1), long(1), long(1)], vec![long(2), long(1)]),
            (vec![long(9), updates(1), updates(1)], vec![long(9), updates(2)]),
        ] {
            let mut messages = Vec::new();
            for next in said {
                add_message(&mut messages, next);
            }
            assert_eq!(messages, sent);
        }
    }
}

//! Builds `mesos.v1.TaskStatus` messages: completes those of executors and creates the agent's own.

use mesarch_mesos_api::link::{InvalidField, decode_uuid, encode_uuid};
use std::net::IpAddr;

use bytes::Bytes;
use mesarch_agent_core::{Body, ExecutorUpdate, Run, Update};
use mesarch_executor::Limitation;
use mesarch_proto::mesos::v1::{
    AgentId, ContainerId, ContainerStatus, ExecutorId, NetworkInfo, TaskId, TaskStatus,
    network_info::{IpAddress, Protocol},
    task_status::Source,
};
use mesarch_types::{Reason, TaskKey, TaskState, WallMillis};
use prost::Message;

/// Maximum number of levels in a reported container id. Responses nest it further, and protobuf parsers
/// accept only 100 levels.
const CONTAINER_LEVELS_MAX: usize = 32;

/// Agent data that every status contains.
#[derive(Clone, Debug)]
pub(crate) struct StatusBuilder {
    /// The agent id. `None` until the cluster has assigned one; no task runs before that.
    pub(crate) agent: Option<mesarch_types::AgentId>,
    /// IP address of the machine. Tasks share its network.
    pub(crate) ip: IpAddr,
}

impl StatusBuilder {
    /// Builds the status that is sent to the leader.
    pub(crate) fn status(&self, key: &TaskKey, update: &Update, run: Option<&Run>) -> Bytes {
        let (reason, message) = match &update.body {
            Body::Executor(status) => return status.clone(),
            Body::Agent { reason, message } => (*reason, message.to_string()),
        };
        // Only the text of the limit is stored.
        let limitation = message.parse::<Limitation>().ok().filter(|limit| Some(limit.reason()) == reason);
        let reason = reason.map(|reason| reason as i32);
        let limitation = limitation.map(Limitation::resource);
        let status = TaskStatus {
            task_id: TaskId { value: key.task.to_string() },
            state: update.state as i32,
            message: Some(message),
            source: Some(Source::Agent as i32),
            reason,
            agent_id: self.agent_id(),
            executor_id: run.map(|run| ExecutorId { value: run.executor.to_string() }),
            timestamp: Some(seconds(update.wall)),
            uuid: Some(encode_uuid(update.uuid)),
            container_status: run.map(|run| self.container_status(run)),
            limitation,
            ..Default::default()
        };
        status.encode_to_vec().into()
    }

    /// Adds the missing fields to the status of an executor. `pid` is the executor's first process.
    pub(crate) fn complete(
        &self,
        mut status: TaskStatus,
        run: &Run,
        pid: Option<i32>,
        wall: WallMillis,
    ) -> Result<ExecutorUpdate, InvalidField> {
        let uuid = decode_uuid(status.uuid.as_deref().ok_or(InvalidField("uuid"))?)?;
        let state = TaskState::from_number(status.state).ok_or(InvalidField("state"))?;
        status.agent_id = self.agent_id();
        status.executor_id = Some(ExecutorId { value: run.executor.to_string() });
        status.source = Some(Source::Executor as i32);
        status.timestamp.get_or_insert_with(|| seconds(wall));
        let container = self.container_status(run);
        let known = status.container_status.get_or_insert_default();
        // Tools start commands in this container, so it must not be that of another run.
        let is_own = |id: &ContainerId| {
            let mut levels =
                std::iter::successors(Some(id), |id| id.parent.as_deref()).take(CONTAINER_LEVELS_MAX);
            levels.any(|level| level.parent.is_none() && level.value == run.container.as_str())
        };
        known.container_id = known.container_id.take().filter(is_own).or(container.container_id);
        if known.network_infos.is_empty() {
            known.network_infos = container.network_infos;
        }
        // The executor itself sets the process id for containers that it has nested in its own.
        let nested = known.container_id.as_ref().is_some_and(|id| id.parent.is_some());
        if !nested {
            known.executor_pid = pid.and_then(|pid| u32::try_from(pid).ok()).or(known.executor_pid);
        }
        let task = mesarch_types::TaskId::from(status.task_id.value.as_str());
        Ok(ExecutorUpdate { task, uuid, state, status: status.encode_to_vec().into() })
    }

    fn agent_id(&self) -> Option<AgentId> {
        self.agent.as_ref().map(|id| AgentId { value: id.to_string() })
    }

    fn container_status(&self, run: &Run) -> ContainerStatus {
        let protocol = if self.ip.is_ipv6() { Protocol::IPv6 } else { Protocol::IPv4 };
        let address = IpAddress { protocol: Some(protocol as i32), ip_address: Some(self.ip.to_string()) };
        ContainerStatus {
            container_id: Some(ContainerId { value: run.container.to_string(), ..Default::default() }),
            network_infos: vec![NetworkInfo { ip_addresses: vec![address], ..Default::default() }],
            ..Default::default()
        }
    }
}

/// Returns the message of an update about a container that could not be started; `None` for all other
/// updates.
pub(crate) fn launch_failure(update: &Update) -> Option<String> {
    if !matches!(update.state, TaskState::Failed | TaskState::Dropped) {
        return None;
    }
    let (reason, message) = match &update.body {
        Body::Executor(status) => {
            let status = TaskStatus::decode(status.clone()).ok()?;
            (status.reason, status.message.unwrap_or_default())
        }
        Body::Agent { reason, message } => (reason.map(|reason| reason as i32), message.to_string()),
    };
    (reason == Some(Reason::ContainerLaunchFailed as i32)).then_some(message)
}

/// Converts wall-clock time to seconds, as in Mesos' API.
pub(crate) fn seconds(wall: WallMillis) -> f64 {
    wall.0 as f64 / 1000.0
}

#[cfg(test)]
mod tests {
    use mesarch_types::{LaunchId, UpdateUuid};

    use super::*;

    fn renderer() -> StatusBuilder {
        StatusBuilder { agent: Some("S1".into()), ip: IpAddr::from([127, 0, 0, 1]) }
    }

    fn run() -> Run {
        Run { framework: "F".into(), executor: "e".into(), container: "c".into() }
    }

    fn address(status: &TaskStatus) -> Option<&str> {
        status.container_status.as_ref()?.network_infos.first()?.ip_addresses.first()?.ip_address.as_deref()
    }

    #[test]
    fn the_agent_fills_in_what_an_executor_leaves_out() {
        let sent = TaskStatus {
            task_id: TaskId { value: "t".into() },
            state: TaskState::Running as i32,
            uuid: Some(Bytes::from_static(&[1; 16])),
            data: Some(Bytes::from_static(b"kept")),
            ..Default::default()
        };
        let update = renderer().complete(sent, &run(), Some(77), WallMillis(1500)).unwrap();
        let status = TaskStatus::decode(update.status).unwrap();
        assert_eq!(status.agent_id.as_ref().unwrap().value, "S1");
        assert_eq!(status.executor_id.as_ref().unwrap().value, "e");
        assert_eq!((status.source, status.timestamp), (Some(Source::Executor as i32), Some(1.5)));
        assert_eq!(status.container_status.as_ref().unwrap().container_id.as_ref().unwrap().value, "c");
        assert_eq!(address(&status), Some("127.0.0.1"));
        assert_eq!(status.container_status.as_ref().unwrap().executor_pid, Some(77));
        assert_eq!(status.data.as_deref(), Some(&b"kept"[..]));
    }

    #[test]
    fn an_executor_can_report_only_its_own_containers() {
        for (parent, expect) in [("c", "inner"), ("other", "c")] {
            let parent = Some(Box::new(ContainerId { value: parent.into(), parent: None }));
            let container_id = Some(ContainerId { value: "inner".into(), parent });
            let container_status = Some(ContainerStatus { container_id, ..Default::default() });
            let sent = TaskStatus { uuid: Some(vec![1; 16].into()), container_status, ..Default::default() };
            let update = renderer().complete(sent, &run(), None, WallMillis(0)).unwrap();
            let status = TaskStatus::decode(update.status).unwrap();
            assert_eq!(status.container_status.unwrap().container_id.unwrap().value, expect);
        }
    }

    #[test]
    fn addresses_name_their_protocol() {
        for (ip, expect) in [("127.0.0.1", Protocol::IPv4), ("::1", Protocol::IPv6)] {
            let renderer = StatusBuilder { ip: ip.parse().unwrap(), ..renderer() };
            let infos = renderer.container_status(&run()).network_infos;
            assert_eq!(
                (infos[0].ip_addresses[0].protocol(), infos[0].ip_addresses[0].ip_address()),
                (expect, ip)
            );
        }
    }

    #[test]
    fn updates_of_the_agent_have_a_reason() {
        let key = TaskKey { framework: "F".into(), task: "t".into(), launch: LaunchId::default() };
        let body = Body::Agent { reason: Some(Reason::ExecutorTerminated), message: "it ended".into() };
        let update =
            Update { uuid: UpdateUuid([2; 16]), state: TaskState::Failed, wall: WallMillis(2000), body };
        let status = TaskStatus::decode(renderer().status(&key, &update, Some(&run()))).unwrap();
        assert_eq!(status.message.as_deref(), Some("it ended"));
        assert_eq!(status.reason, Some(Reason::ExecutorTerminated as i32));
        assert_eq!(status.source, Some(Source::Agent as i32));
        assert_eq!(status.uuid.as_deref(), Some(&[2u8; 16][..]));
        assert_eq!(status.limitation, None);
    }

    #[test]
    fn updates_about_an_exceeded_limit_name_the_resource() {
        let key = TaskKey { framework: "F".into(), task: "t".into(), launch: LaunchId::default() };
        let exceeded = Limitation::Disk { limit: 5, used: 7 };
        let body = Body::Agent { reason: Some(exceeded.reason()), message: exceeded.to_string().into() };
        let update =
            Update { uuid: UpdateUuid([2; 16]), state: TaskState::Failed, wall: WallMillis(2000), body };
        let status = TaskStatus::decode(renderer().status(&key, &update, Some(&run()))).unwrap();
        let resource = status.limitation.unwrap().resources.remove(0);
        assert_eq!((resource.name.as_str(), resource.scalar.unwrap().value), ("disk", 5.0));
    }
}

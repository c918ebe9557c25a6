//! The agent's data for the operator API. The module `http` renders it.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Instant};

use mesarch_agent_core::Agent;
use mesarch_types::{AgentId, ContainerId, WallMillis};
use parking_lot::Mutex;
use serde_json::{Map, Value};

use crate::{
    agent_info::AgentIdentity, containerizer::Containerizer, executor_call_counts::Calls, history::History,
    resource_use::DiskUse, secrets::TaskSecrets, task_status::StatusBuilder,
};

/// A snapshot of the agent's state, which is rendered outside the main loop. Descriptions and statuses are the largest
/// part; they are shared and not copied.
#[derive(Debug)]
pub(crate) struct AgentSnapshot {
    pub(crate) core: Agent,
    pub(crate) history: History,
    pub(crate) identity: AgentIdentity,
    pub(crate) renderer: StatusBuilder,
    pub(crate) facts: Arc<StartupInfo>,
    /// Process ids of the executors.
    pub(crate) pids: BTreeMap<ContainerId, i32>,
    pub(crate) containerizer: Containerizer,
    pub(crate) disk_use: DiskUse,
    /// Number of tasks whose container could not be started, since the start of the agent.
    pub(crate) launch_failures: u64,
    /// Counters for calls of executors.
    pub(crate) calls: Calls,
    /// Address of the leader, `host:port`, if the agent has a link.
    pub(crate) master: Option<Arc<str>>,
    /// False if the reader may not see the flags.
    pub(crate) shows_flags: bool,
}

/// Information about the agent process, set at start.
#[derive(Debug)]
pub(crate) struct StartupInfo {
    pub(crate) work_dir: PathBuf,
    pub(crate) flags: Map<String, Value>,
    pub(crate) secrets: TaskSecrets,
    pub(crate) started: WallMillis,
    pub(crate) since: Instant,
    /// The agent's id, as soon as the cluster has assigned one.
    id: Mutex<Option<AgentId>>,
}

impl StartupInfo {
    pub(crate) fn new(
        work_dir: PathBuf,
        flags: Map<String, Value>,
        secrets: TaskSecrets,
        started: WallMillis,
    ) -> Self {
        Self { work_dir, flags, secrets, started, since: Instant::now(), id: Mutex::default() }
    }

    /// The agent's id, if the cluster has assigned one.
    pub(crate) fn id(&self) -> Option<AgentId> {
        self.id.lock().clone()
    }

    pub(crate) fn set_id(&self, id: Option<AgentId>) {
        *self.id.lock() = id;
    }
}

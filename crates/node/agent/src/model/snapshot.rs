//! The agent's data for the operator API. The module `api` renders it.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Instant};

use mesarch_agent_core::{Agent, ExecutorKey, Run, RunFacts};
use mesarch_containers::{RunContainers, Settings, cgroup::RunGroups};
use mesarch_proto::mesos::v1::{ExecutorInfo, Resource, TaskInfo};
use mesarch_types::{AgentId, ContainerId, TaskKey, WallMillis};
use parking_lot::Mutex;
use prost::Message;
use serde_json::{Map, Value};

use crate::{
    agent_info::AgentIdentity,
    model::{
        executor_call_counts::Calls,
        history::{History, TaskHistoryEntry},
        secrets::TaskSecrets,
        task_status::StatusBuilder,
    },
};

/// A snapshot of the agent's state, which is rendered outside the main loop. Descriptions and statuses are
/// the largest part; they are shared and not copied.
#[derive(Debug)]
pub(crate) struct AgentSnapshot {
    pub(crate) core: Agent,
    pub(crate) history: History,
    pub(crate) identity: AgentIdentity,
    pub(crate) renderer: StatusBuilder,
    pub(crate) startup_info: Arc<StartupInfo>,
    /// Process ids of the executors.
    pub(crate) pids: BTreeMap<ContainerId, i32>,
    /// Disk space that each run used at the last measurement, in bytes.
    pub(crate) disk_use: BTreeMap<ContainerId, u64>,
    /// Control groups of the runs, if this agent can create them.
    pub(crate) groups: Option<RunGroups>,
    pub(crate) settings: Arc<Settings>,
    /// Number of tasks whose container could not be started, since the start of the agent.
    pub(crate) launch_failures: u64,
    /// Counters for calls of executors.
    pub(crate) calls: Calls,
    /// Address of the leader, `host:port`, if the agent has a link.
    pub(crate) master: Option<Arc<str>>,
    /// False if the reader may not see the flags.
    pub(crate) shows_flags: bool,
}

/// A task with its key.
pub(crate) type Task<'a> = (&'a TaskKey, &'a TaskHistoryEntry);

impl AgentSnapshot {
    /// The tasks of an executor run, including those that wait for its end.
    pub(crate) fn tasks_of(&self, run: &Run) -> Vec<Task<'_>> {
        let framework = self.core.durable().frameworks.get_key_value(&run.framework).map(|(id, _)| id);
        let tasks = framework.into_iter().flat_map(|id| self.history.live_of(id));
        let is_latest =
            self.core.durable().runs.get(&run.key()).is_some_and(|it| it.container == run.container);
        let belongs = |entry: &TaskHistoryEntry| match &entry.container {
            Some(container) => *container == run.container,
            None => is_latest && entry.executor == run.executor && !entry.state.is_terminal(),
        };
        tasks.filter(|(_, entry)| belongs(entry)).collect()
    }

    /// Resources allocated to an executor and its unfinished tasks.
    pub(crate) fn given(&self, key: &ExecutorKey, facts: &RunFacts) -> Vec<Resource> {
        let info = ExecutorInfo::decode(facts.spec.info.clone()).unwrap_or_default();
        let tasks = self.tasks_of(&key.run(&facts.container));
        let live = tasks.into_iter().filter(|(_, entry)| !entry.state.is_terminal());
        live.flat_map(|(_, entry)| TaskInfo::decode(entry.info.clone()).unwrap_or_default().resources)
            .chain(info.resources)
            .collect()
    }

    /// The containers of a run.
    pub(crate) fn containers(&self, run: &ContainerId) -> RunContainers {
        let group = self.groups.as_ref().map(|groups| groups.of(run));
        RunContainers { settings: self.settings.clone(), id: run.clone(), group }
    }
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

//! Runs executors as plain processes, each in its own session and, if possible, its own control group.
//!
//! Each run results in exactly one report to the main loop: `LaunchFailed`, `ExecutorNeverStarted`,
//! `ExecutorEndedByReboot` or `ExecutorExited`. This includes runs that a previous agent process may have
//! started. The report is sent when no process of the run is left.

mod adopt;
mod end;
pub(crate) mod socket;
mod start;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use mesarch_agent_core::{ExecutorSpec, Run, StartExecutor};
use mesarch_containers::{
    Removal, RunContainers, Settings,
    cgroup::{Cgroup, Limits, RunGroups},
    resume_removals, users,
};
use mesarch_proto::mesos::v1::{CommandInfo, ContainerInfo, ExecutorInfo, FrameworkInfo, TaskInfo};
use mesarch_types::{AgentId, ContainerId};
use nix::unistd::User;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{SetOnce, mpsc};
use tokio_util::{
    sync::CancellationToken,
    task::{TaskTracker, task_tracker::TaskTrackerToken},
};

use crate::{
    background_tasks::Tasks,
    executors::{environment::ExecutorEnvDefaults, packet_rules::PacketRules},
    model::requests::Request,
    work_dir::{sandbox::SandboxPaths, volume_access::VolumeAccess, volumes},
};

/// Interval between checks whether a run has ended.
const END_PAUSE: Duration = Duration::from_millis(500);
/// Maximum time that the end of a run waits for the last messages of its executor.
const LAST_MESSAGES_WAIT: Duration = Duration::from_secs(5);
/// Wait status of a process that is not a child of this agent process.
const UNKNOWN_STATUS: i32 = -1;

/// Starts, tracks and kills executors. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Containerizer(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    work_dir: PathBuf,
    common: ExecutorEnvDefaults,
    settings: TaskSettings,
    volumes: VolumeAccess,
    requests: mpsc::Sender<Request>,
    tasks: Tasks,
    /// Runs whose end has not been reported yet.
    runs: Mutex<BTreeMap<ContainerId, TrackedRun>>,
    /// Set as soon as a master has accepted this agent process. Before that, the work directory could be a
    /// copy whose tasks another agent starts.
    accepted: SetOnce<()>,
}

/// Settings for the tasks of an agent.
#[derive(Clone, Debug)]
pub(crate) struct TaskSettings {
    /// Control groups of the runs. `None` if this agent cannot create control groups.
    pub(crate) groups: Option<RunGroups>,
    /// Tasks run as the users that their frameworks request.
    pub(crate) switch_user: bool,
    pub(crate) containers: Arc<Settings>,
    pub(crate) packet_rules: PacketRules,
}

/// A run that is starting, running or ending.
#[derive(Debug)]
struct TrackedRun {
    /// Cancelled when the run must be killed.
    killed: CancellationToken,
    /// Process id of the executor, as soon as it has a process.
    pid: Option<i32>,
    /// The container that the framework has requested for the executor.
    container: Option<ContainerInfo>,
    sandbox: PathBuf,
    /// The limits with which this agent process has started the run, until its first launch.
    first_limits: Option<Limits>,
    /// True for the custom executor of a team.
    is_of_team: bool,
    /// The newest limits, while they wait for [`Inner::enforce_memory_limit`].
    limits_to_enforce: Option<Limits>,
    /// See [`Containerizer::delay_end`].
    end_delays: TaskTracker,
}

impl Containerizer {
    pub(crate) fn new(
        common: ExecutorEnvDefaults,
        settings: TaskSettings,
        requests: mpsc::Sender<Request>,
        tasks: Tasks,
    ) -> Self {
        let runs = Mutex::default();
        let accepted = SetOnce::new();
        Self(Arc::new(Inner {
            work_dir: settings.containers.work_dir.clone(),
            common,
            settings,
            volumes: VolumeAccess::default(),
            requests,
            tasks,
            runs,
            accepted,
        }))
    }

    /// Allows runs to start, because a master has accepted this agent process.
    pub(crate) fn accept(&self) {
        // Fails only if this was called before.
        let _ = self.0.accepted.set(());
    }

    /// Starts a run in the background, as soon as [`Containerizer::accept`] was called.
    pub(crate) fn start(&self, agent: AgentId, start: StartExecutor, limits: Limits) {
        let inner = self.0.clone();
        let killed = self.0.track(&agent, &start.run, &start.executor, Some(limits));
        self.0.tasks.spawn("executor", inner.run(agent, start, limits, killed));
    }

    /// Changes the limits of a run, because its tasks have changed.
    pub(crate) fn limit(&self, run: &Run, limits: &Limits) {
        let mut runs = self.0.runs.lock();
        if let Some(tracked) = runs.get_mut(&run.container)
            && tracked.is_of_team
        {
            let is_scheduled = tracked.limits_to_enforce.is_some();
            tracked.limits_to_enforce = Some(*limits);
            if !is_scheduled {
                let enforcement = self.0.clone().enforce_memory_limit(run.clone());
                self.0.tasks.spawn("memory limit of an executor", enforcement);
            }
        }
        drop(runs);

        let first =
            self.0.runs.lock().get_mut(&run.container).and_then(|tracked| tracked.first_limits.take());
        if first != Some(*limits)
            && let Some(group) = self.0.group(run)
            && let Err(error) = group.limit_run(limits)
        {
            tracing::warn!(executor = %run.executor, %error, "cannot change the limits of an executor's tasks");
        }
    }

    /// Links the volumes of a task into a sandbox. The volumes in the directories `in_use` keep their owner.
    /// Blocking.
    pub(crate) fn link_volumes(
        &self,
        sandbox: &Path,
        task: &TaskInfo,
        framework: &FrameworkInfo,
        in_use: &[std::path::PathBuf],
    ) -> std::io::Result<()> {
        if task.resources.iter().all(|resource| resource.disk.is_none()) {
            return Ok(());
        }

        // This user was looked up when the executor started, so a directory service has it in its cache.
        let executor = task.executor.as_ref().and_then(|executor| executor.command.as_ref());
        let owner = self.0.user(&[task.command.as_ref(), executor], framework)?;
        let is_of_team = task.command.iter().chain(executor).any(mesarch_mesos_api::team::is_marked);
        volumes::link(&self.0.work_dir, sandbox, &task.resources, (owner.as_ref(), is_of_team), in_use)
    }

    pub(crate) fn settings(&self) -> &Arc<Settings> {
        &self.0.settings.containers
    }

    /// A run must be added to the rules before it is started or adopted. It is removed when it ends.
    pub(crate) fn packet_rules(&self) -> &PacketRules {
        &self.0.settings.packet_rules
    }

    pub(crate) fn work_dir(&self) -> &Path {
        &self.0.work_dir
    }

    /// Opens persistent volumes.
    pub(crate) fn volumes(&self) -> &VolumeAccess {
        &self.0.volumes
    }

    /// See [`Inner::user`].
    pub(crate) fn user(
        &self,
        commands: &[Option<&CommandInfo>],
        framework: &FrameworkInfo,
    ) -> std::io::Result<Option<User>> {
        self.0.user(commands, framework)
    }

    /// The containers of a run.
    pub(crate) fn containers(&self, run: &ContainerId) -> RunContainers {
        self.0.containers(run)
    }

    /// Control groups of the runs, if this agent can create them.
    pub(crate) fn groups(&self) -> Option<&RunGroups> {
        self.0.settings.groups.as_ref()
    }

    /// Tracks a run that a previous agent process may have started. `rebooted` means that this process ran
    /// before the last boot of the machine.
    pub(crate) fn adopt(&self, agent: &AgentId, run: Run, executor: &ExecutorSpec, rebooted: bool) {
        let inner = self.0.clone();
        let killed = self.0.track(agent, &run, executor, None);
        self.0.tasks.spawn("adopted executor", inner.watch_adopted(run, killed, rebooted));
    }

    /// Removes the containers that earlier agent processes could not remove.
    pub(crate) fn resume_removals(&self) {
        self.0.spawn_removals(resume_removals(self.settings(), self.groups()));
    }

    /// Kills a run. The task that tracks the run reports its end.
    pub(crate) fn kill(&self, run: &Run) {
        if let Some(tracked) = self.0.runs.lock().get(&run.container) {
            tracked.killed.cancel();
        }
    }

    /// Process id of a run's executor, as long as it exists.
    pub(crate) fn pid(&self, container: &ContainerId) -> Option<i32> {
        self.0.runs.lock().get(container)?.pid
    }

    /// Returns true from the request to start a run until nothing of it is left.
    pub(crate) fn is_running(&self, container: &ContainerId) -> bool {
        self.0.runs.lock().contains_key(container)
    }

    /// Delays the end of a run while the result exists, by at most [`LAST_MESSAGES_WAIT`]. An executor that
    /// waits for no response can exit before the agent has read its last update. Returns `None` if the run
    /// has ended.
    pub(crate) fn delay_end(&self, container: &ContainerId) -> Option<TaskTrackerToken> {
        Some(self.0.runs.lock().get(container)?.end_delays.token())
    }

    /// Waits until nothing of a run is left.
    pub(crate) async fn ended(&self, container: &ContainerId) {
        while self.is_running(container) {
            tokio::time::sleep(END_PAUSE).await;
        }
    }

    /// Process ids of all runs.
    pub(crate) fn pids(&self) -> BTreeMap<ContainerId, i32> {
        let runs = self.0.runs.lock();
        runs.iter().filter_map(|(container, tracked)| Some((container.clone(), tracked.pid?))).collect()
    }
}

impl Inner {
    fn track(
        &self,
        agent: &AgentId,
        run: &Run,
        executor: &ExecutorSpec,
        first_limits: Option<Limits>,
    ) -> CancellationToken {
        let killed = CancellationToken::new();
        let info = ExecutorInfo::decode(executor.info.clone()).unwrap_or_default();
        let sandbox = SandboxPaths::new(&self.work_dir, agent, run).sandbox;
        let tracked = TrackedRun {
            killed: killed.clone(),
            pid: None,
            is_of_team: info.command.as_ref().is_some_and(mesarch_mesos_api::team::is_marked),
            limits_to_enforce: None,
            end_delays: TaskTracker::new(),
            container: info.container,
            sandbox,
            first_limits,
        };

        self.runs.lock().insert(run.container.clone(), tracked);
        killed
    }

    /// The user that the first of these commands with a user requests, or else the framework. Without a name,
    /// it is the user of the agent. Returns `None` if this agent does not switch users. Blocking.
    fn user(
        &self,
        commands: &[Option<&CommandInfo>],
        framework: &FrameworkInfo,
    ) -> std::io::Result<Option<User>> {
        if !self.settings.switch_user {
            return Ok(None);
        }

        let requested = commands.iter().flatten().filter_map(|command| command.user.as_ref());
        match requested.chain([&framework.user]).find(|name| !name.is_empty()) {
            Some(name) => users::find(name).map(Some),
            None => users::current().map(Some),
        }
    }

    fn containers(&self, run: &ContainerId) -> RunContainers {
        let group = self.settings.groups.as_ref().map(|groups| groups.of(run));
        RunContainers { settings: self.settings.containers.clone(), id: run.clone(), group }
    }

    fn spawn_removals(&self, removals: Vec<Removal>) {
        for removal in removals {
            self.tasks.spawn("removal of a container", removal);
        }
    }

    /// The control group of a run.
    fn group(&self, run: &Run) -> Option<Cgroup> {
        self.settings.groups.as_ref().map(|groups| groups.of(&run.container))
    }
}

#[cfg(test)]
mod tests;

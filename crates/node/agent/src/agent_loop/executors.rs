//! The main loop's handlers for executors: their calls and events.

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use futures::{FutureExt, future::BoxFuture};
use mesarch_agent_core::{ExecutorEvent, Input, Output, Resume, Run, RunPhase, RunView};
use mesarch_containers::{cgroup::Limits, task_directory, volume_paths};
use mesarch_mesos_api::{ContentType, executor::validate_status, link::encode_uuid};
use mesarch_proto::mesos::v1::{
    AgentId, ContainerId, ExecutorInfo, FrameworkId, FrameworkInfo, KillPolicy, TaskGroupInfo, TaskId,
    TaskInfo,
    executor::{Call, Event, event},
    executor_info,
};
use mesarch_types::{TaskKey, TaskState};
use prost::Message;
use tokio::time::timeout;

use super::waiting_launches::WaitingLaunch;
use super::{AgentLoop, PendingOutput};
use crate::{
    executors::gpus::{self, GpuFile},
    model::requests::{CallRefusal, EventStream, Request, admit_message},
    work_dir::sandbox::SandboxPaths,
};

/// Maximum time to create the directories of a launch and to link its volumes. Some disks do not answer.
const DIRECTORIES_WITHIN: Duration = Duration::from_secs(60);

impl AgentLoop {
    pub(super) fn subscribe(
        &mut self,
        call: Call,
        sender: Option<mesarch_types::ContainerId>,
        content_type: ContentType,
    ) -> Result<EventStream, CallRefusal> {
        let (run, _) = self.run_of(&call, sender)?;
        let subscribe = call.subscribe.unwrap_or_default();
        let tasks =
            subscribe.unacknowledged_tasks.iter().map(|task| task.task_id.value.as_str().into()).collect();

        let now = self.clock.now().wall;
        let pid = self.containerizer.pid(&run.container);
        let mut updates = Vec::new();
        for update in subscribe.unacknowledged_updates {
            // Without this update, the executor can still reconnect.
            if let Err(error) = validate_status(&update.status, &call.executor_id) {
                tracing::error!(task = update.status.task_id.value, %error, "dropping an invalid status update");
                continue;
            }
            if let Ok(update) = self.encoder.renderer.complete(update.status, &run, pid, now) {
                updates.push(update);
            }
        }
        let resume = Resume { tasks, updates };

        let stream = self.streams.open(&run, content_type);
        self.step(Input::ExecutorSubscribed { run, resume });
        Ok(stream)
    }

    pub(super) fn call(
        &mut self,
        call: Call,
        sender: Option<mesarch_types::ContainerId>,
    ) -> Result<(), CallRefusal> {
        let (run, phase) = self.run_of(&call, sender)?;
        if matches!(phase, RunPhase::Starting | RunPhase::Recovering) {
            return Err(CallRefusal::NotSubscribed);
        }

        if let Some(update) = call.update {
            let now = self.clock.now().wall;
            // The HTTP handler has already rejected updates without a uuid or with an unknown state.
            let pid = self.containerizer.pid(&run.container);
            if let Ok(update) = self.encoder.renderer.complete(update.status, &run, pid, now) {
                let has_ended = update.state.is_terminal();
                self.step(Input::ExecutorUpdate { run: run.clone(), update });
                if has_ended {
                    self.limits_due.insert(run);
                }
            }
        } else if let (Some(message), Some(link)) = (call.message, &self.link)
            && let Some(data) = admit_message(&link.messages, message.data)
        {
            self.step(Input::ExecutorMessage { executor: run.key(), data });
        }

        Ok(())
    }

    pub(super) fn refuse_executor(&mut self, container: &mesarch_types::ContainerId, message: Arc<str>) {
        let found = self.core.runs().find(|view| view.run.container == *container);
        let Some(RunView { run, phase: RunPhase::Starting }) = found else { return };
        let tasks = self.core.durable().tasks_of(&run).map(|(key, _)| key.task.clone()).collect();
        self.step(Input::LaunchAbandoned { run, tasks, message });
    }

    /// Returns the run that a call names. A `sender` with a token may name only its own run.
    fn run_of(
        &self,
        call: &Call,
        sender: Option<mesarch_types::ContainerId>,
    ) -> Result<(Run, RunPhase), CallRefusal> {
        let framework = mesarch_types::FrameworkId::from(call.framework_id.value.as_str());
        let executor = mesarch_types::ExecutorId::from(call.executor_id.value.as_str());
        if !self.core.durable().frameworks.contains_key(&framework) {
            return Err(CallRefusal::UnknownFramework);
        }
        let view = self.core.run(&framework, &executor).ok_or(CallRefusal::UnknownExecutor)?;

        if sender.is_some_and(|sender| sender != view.run.container) {
            return Err(CallRefusal::OtherExecutor);
        }
        Ok((view.run, view.phase))
    }

    pub(super) fn send_event(&mut self, run: &Run, event: ExecutorEvent) {
        match self.event(run, event) {
            Ok(event) => self.deliver(run, event),
            Err(error) => {
                // This should not happen, because the bytes were decoded when they arrived. Without the event
                // the executor would wait forever, so its stream is closed.
                tracing::error!(executor = %run.executor, %error, "cannot create an event for an executor; closing its stream");
                self.streams.close(run);
            }
        }
    }

    /// Sets the limits of all runs whose tasks have changed, before the new tasks start. This happens once
    /// per batch, because the limits depend on all tasks of the run, and there can be thousands.
    pub(super) fn set_limits(&mut self, pending: &[PendingOutput]) {
        for PendingOutput { output, .. } in pending {
            if let Output::ToExecutor(run, ExecutorEvent::Launch(_) | ExecutorEvent::LaunchGroup(_)) = output
            {
                self.limits_due.insert(run.clone());
            }
        }

        for run in std::mem::take(&mut self.limits_due) {
            if let Some(limits) = self.limits(&run) {
                self.containerizer.limit(&run, &limits);
            }
        }
    }

    /// The common limits of a run's executor and tasks. `None` if no task is left: then the old limits stay,
    /// because an executor without resources of its own would have none.
    pub(super) fn limits(&self, run: &Run) -> Option<Limits> {
        let durable = self.core.durable();
        let executor = durable.runs.get(&run.key()).filter(|facts| !facts.spec.command);
        let executor = executor.and_then(|facts| ExecutorInfo::decode(facts.spec.info.clone()).ok());
        let live = durable.tasks_of(run).filter(|(_, task)| !task.state.is_terminal());
        let tasks: Vec<_> = live.filter_map(|(_, task)| TaskInfo::decode(task.info.clone()).ok()).collect();
        if tasks.is_empty() {
            return None;
        }

        let executor_resources = executor.map(|info| info.resources).unwrap_or_default();
        Some(Limits::new(&executor_resources, &tasks))
    }

    /// Replaces the secrets in the variables of an executor by their values, which the agent has stored with
    /// its tasks.
    pub(super) fn reveal_secrets(&self, start: &mut mesarch_agent_core::StartExecutor) {
        if start.executor.command {
            return;
        }

        if let Some((_, first_task)) = self.core.durable().tasks_of(&start.run).next()
            && let Ok(revealed) = self.startup_info.secrets.reveal(&first_task.info)
            && let Some(executor) = revealed.executor
        {
            start.executor.info = executor.encode_to_vec().into();
        }
    }

    /// Sends an event to an executor. If it is a launch, its tasks get their GPUs, and their directories are
    /// prepared first.
    fn deliver(&mut self, run: &Run, mut event: Event) {
        let Some(stream) = self.streams.number(run) else { return };
        if let Some(kill) = &event.kill
            && let Some(launch) = self.waiting_launches.remove_task(run, stream, &kill.task_id)
        {
            // The executor does not know the task yet, and what the task waits for may never come.
            return self.abandon(&launch, "killed before its resources were usable");
        }
        if event.r#type() == event::Type::Shutdown {
            self.waiting_launches.remove_stream(run, stream);
        }

        let gpus = self.gpus.assign(&run.container, launched_mut(&mut event), self.core.durable());
        let Some(directories) = self.directories(run, launched(&event), gpus) else {
            return self.write_to_executor(run, stream, &event);
        };

        let (launch, removed) = self.waiting_launches.add(run, stream, event);
        let requests = self.request_sender.clone();
        self.tasks.spawn("directories of tasks", async move {
            let result = tokio::select! {
                result = directories => result,
                () = removed.cancelled() => return,
            };
            // Fails only if the main loop has ended, and then the launch ends too.
            let _ = requests.send(Request::DirectoriesReady { launch, result }).await;
        });
    }

    /// Sends a launch whose directories are ready. Otherwise its tasks fail, because they must not start
    /// without their volumes.
    pub(super) fn directories_ready(&mut self, launch: u64, result: io::Result<()>) {
        let Some(launch) = self.waiting_launches.remove(launch) else { return };
        match result {
            Ok(()) => self.write_to_executor(&launch.run, launch.stream, &launch.event),
            Err(why) => {
                tracing::error!(executor = %launch.run.executor, %why, "cannot provide a task's resources");
                self.abandon(&launch, &format!("cannot provide the resources of a task: {why}"));
            }
        }
    }

    /// Ends the tasks of a launch. Other tasks of the same executor continue.
    fn abandon(&mut self, launch: &WaitingLaunch, message: &str) {
        if self.streams.number(&launch.run) != Some(launch.stream) {
            // The launch is repeated on the executor's next stream.
            return;
        }
        let tasks = launched(&launch.event).iter().map(|task| task.task_id.value.as_str().into()).collect();
        let run = launch.run.clone();
        let message = message.into();
        self.step(Input::LaunchAbandoned { run, tasks, message });
    }

    fn write_to_executor(&mut self, run: &Run, stream: u64, event: &Event) {
        if self.streams.number(run) == Some(stream) {
            self.streams.send(run, event);
        }
    }

    fn event(&self, run: &Run, event: ExecutorEvent) -> Result<Event, prost::DecodeError> {
        let task_id = |task: mesarch_types::TaskId| TaskId { value: task.to_string() };
        let event = match event {
            ExecutorEvent::Subscribed => {
                let subscribed = Some(self.subscribed(run)?);
                Event { subscribed, ..empty_event(event::Type::Subscribed) }
            }
            ExecutorEvent::Launch(info) => {
                let launch = Some(event::Launch { task: self.startup_info.secrets.reveal(&info)? });
                Event { launch, ..empty_event(event::Type::Launch) }
            }
            ExecutorEvent::LaunchGroup(infos) => {
                let tasks = infos
                    .iter()
                    .map(|info| self.startup_info.secrets.reveal(info))
                    .collect::<Result<_, _>>()?;
                let launch_group = Some(event::LaunchGroup { task_group: TaskGroupInfo { tasks } });
                Event { launch_group, ..empty_event(event::Type::LaunchGroup) }
            }
            ExecutorEvent::Kill(task, policy) => {
                let policy = if policy.is_empty() { None } else { Some(KillPolicy::decode(policy)?) };
                let kill = Some(event::Kill { task_id: task_id(task), kill_policy: policy });
                Event { kill, ..empty_event(event::Type::Kill) }
            }
            ExecutorEvent::Acknowledged(task, uuid) => {
                let acknowledged =
                    Some(event::Acknowledged { task_id: task_id(task), uuid: encode_uuid(uuid) });
                Event { acknowledged, ..empty_event(event::Type::Acknowledged) }
            }
            ExecutorEvent::Message(data) => {
                Event { message: Some(event::Message { data }), ..empty_event(event::Type::Message) }
            }
            ExecutorEvent::Shutdown => empty_event(event::Type::Shutdown),
        };
        Ok(event)
    }

    fn subscribed(&self, run: &Run) -> Result<event::Subscribed, prost::DecodeError> {
        let durable = self.core.durable();
        let executor = durable.runs.get(&run.key()).map(|facts| facts.spec.info.clone()).unwrap_or_default();
        let framework = durable.frameworks.get(&run.framework).map(|facts| facts.spec.info.clone());
        let framework_id = Some(FrameworkId { value: run.framework.to_string() });
        let mut agent_info = self.encoder.identity.info.clone();
        agent_info.id = self.core.id().map(|id| AgentId { value: id.to_string() });

        Ok(event::Subscribed {
            executor_info: ExecutorInfo {
                framework_id: framework_id.clone(),
                ..ExecutorInfo::decode(executor)?
            },
            framework_info: FrameworkInfo {
                id: framework_id,
                ..FrameworkInfo::decode(framework.unwrap_or_default())?
            },
            agent_info,
            container_id: Some(ContainerId { value: run.container.to_string(), ..Default::default() }),
        })
    }

    /// Creates the directories of tasks, links their volumes, and records their GPUs. `None` if there is
    /// nothing to do.
    ///
    /// This happens in the background, because the file system of a volume may not answer.
    fn directories(
        &self,
        run: &Run,
        tasks: &[TaskInfo],
        gpus: io::Result<Vec<GpuFile>>,
    ) -> Option<BoxFuture<'static, io::Result<()>>> {
        let has_disk = |task: &TaskInfo| task.resources.iter().any(|resource| resource.disk.is_some());
        let has_gpus = gpus.as_ref().map_or(true, |files| !files.is_empty());
        if !has_gpus && !tasks.iter().any(|task| is_in_group(task) || has_disk(task)) {
            return None;
        }

        let framework = self.core.durable().frameworks.get(&run.framework);
        let framework = framework.and_then(|facts| FrameworkInfo::decode(facts.spec.info.clone()).ok());
        let framework = framework.unwrap_or_default();
        let sandbox = SandboxPaths::new(&self.startup_info.work_dir, self.core.id()?, run).sandbox;
        let has_shared_volume =
            tasks.iter().flat_map(|task| &task.resources).any(|resource| resource.shared.is_some());
        let in_use = if has_shared_volume { self.volumes_in_use(run, tasks) } else { Vec::new() };

        let containerizer = self.containerizer.clone();
        let tasks = tasks.to_vec();
        let prepare = async move {
            let gpus = gpus?;
            for task in &tasks {
                containerizer.volumes().open_all(containerizer.work_dir(), &task.resources).await?;
            }

            let link = move || -> io::Result<()> {
                gpus::record(containerizer.work_dir(), &gpus)?;
                for task in &tasks {
                    let mut directory = sandbox.clone();
                    if is_in_group(task) {
                        directory = task_directory(&sandbox, &task.task_id.value);
                        std::fs::create_dir_all(&directory)?;
                    }
                    containerizer.link_volumes(&directory, task, &framework, &in_use)?;
                }
                Ok(())
            };
            let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "a disk does not answer");
            let linked = timeout(DIRECTORIES_WITHIN, tokio::task::spawn_blocking(link)).await;
            linked.map_err(timed_out)?.map_err(io::Error::other).flatten()
        };
        Some(prepare.boxed())
    }

    /// Directories of the volumes of all live tasks that were launched before these, or have started. Another
    /// owner would lock them out.
    fn volumes_in_use(&self, run: &Run, tasks: &[TaskInfo]) -> Vec<PathBuf> {
        let durable = self.core.durable();
        let is_new = |key: &&TaskKey| tasks.iter().any(|task| task.task_id.value == key.task.as_str());
        let first = durable.tasks_of(run).map(|(key, _)| key).filter(is_new).map(|key| key.launch).min();
        let earlier = durable.tasks.iter().filter(|(key, task)| {
            !task.state.is_terminal() && (task.state != TaskState::Staging || Some(key.launch) < first)
        });

        let infos = earlier.filter_map(|(_, task)| TaskInfo::decode(task.info.clone()).ok());
        let resources = infos.flat_map(|task| task.resources);
        resources
            .filter_map(|resource| {
                let (_, host_path) = volume_paths::locate(&self.startup_info.work_dir, &resource).ok()??;
                Some(host_path)
            })
            .collect()
    }

    /// Sends a heartbeat, unless the executor has a newer stream.
    pub(super) fn heartbeat(&mut self, run: &Run, stream: u64) {
        if self.streams.is_present(run, stream) {
            self.streams.send(run, &empty_event(event::Type::Heartbeat));
        }
    }
}

fn is_in_group(task: &TaskInfo) -> bool {
    task.executor.as_ref().is_some_and(|executor| executor.r#type() == executor_info::Type::Default)
}

fn launched_mut(event: &mut Event) -> &mut [TaskInfo] {
    match (&mut event.launch, &mut event.launch_group) {
        (Some(launch), _) => std::slice::from_mut(&mut launch.task),
        (None, Some(launch)) => &mut launch.task_group.tasks,
        (None, None) => &mut [],
    }
}

/// The tasks that an event launches.
pub(super) fn launched(event: &Event) -> &[TaskInfo] {
    let alone = event.launch.as_ref().map(|launch| std::slice::from_ref(&launch.task));
    let group = event.launch_group.as_ref().map(|launch| launch.task_group.tasks.as_slice());
    alone.or(group).unwrap_or_default()
}

fn empty_event(kind: event::Type) -> Event {
    Event { r#type: Some(kind as i32), ..Default::default() }
}

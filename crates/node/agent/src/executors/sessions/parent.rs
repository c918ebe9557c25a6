//! Finds the container in which a session runs.

use std::{io, path::PathBuf, sync::Arc};

use mesarch_agent_core::{ExecutorKey, Run, RunFacts};
use mesarch_containers::{
    Container, ContainerKind, environment,
    process::{ProcessId, environment_of},
    properties,
};
use mesarch_executor::ExecutorKind;
use mesarch_mesos_api::privileges;
use mesarch_proto::instructions::Instructions;
use mesarch_proto::mesos::v1::{CommandInfo, ContainerId, ExecutorInfo, FrameworkInfo, TaskInfo};
use prost::Message;

use super::gone_error;
use crate::{
    executors::{containerizer::Containerizer, gpus},
    model::snapshot::AgentSnapshot,
    work_dir::sandbox::SandboxPaths,
};

/// A running container of an executor or a task.
#[derive(Clone, Debug)]
pub(crate) struct Parent {
    pub(crate) run: Run,
    /// The top-level role whose share a new session uses; `None` for an administrator.
    pub(crate) share: Option<String>,
    /// The executor's process.
    pid: i32,
    /// `None` for the framework's own executors.
    kind: Option<ExecutorKind>,
    executor: ExecutorInfo,
    framework: FrameworkInfo,
    /// The task of the container. `None` for an executor with several tasks.
    task: Option<TaskInfo>,
    /// Id of the task's container, if it is nested in the one of the executor.
    nested: Option<String>,
    /// The first process of such a task.
    program: Option<i32>,
    sandbox: PathBuf,
}

/// Returns the role to which resources are allocated, or else all roles of their framework.
pub(crate) fn roles_of(
    resources: &[mesarch_proto::mesos::v1::Resource],
    framework: &FrameworkInfo,
) -> Vec<String> {
    match resources.iter().find_map(|resource| resource.allocation_info.as_ref()?.role.clone()) {
        Some(role) => vec![role],
        None if framework.roles.is_empty() => vec![framework.role().to_owned()],
        None => framework.roles.clone(),
    }
}

impl Parent {
    /// Returns the id of the task, or of an executor with several tasks.
    pub(crate) fn name(&self) -> &str {
        self.task.as_ref().map_or(&self.executor.executor_id.value, |task| &task.task_id.value)
    }

    /// Finds a running container. Sessions that are nested in another session run in the container of that
    /// session's task.
    pub(crate) fn find(snapshot: &AgentSnapshot, id: &ContainerId) -> Option<Self> {
        let mut root = id;
        while let Some(parent) = &root.parent {
            root = parent;
        }

        let runs = snapshot.core.durable().runs.iter();
        let (key, facts) = runs.into_iter().find(|(_, facts)| facts.container.as_str() == root.value)?;
        Self::of_run(snapshot, key, facts, id)
    }

    fn of_run(
        snapshot: &AgentSnapshot,
        key: &ExecutorKey,
        facts: &RunFacts,
        id: &ContainerId,
    ) -> Option<Self> {
        let run = key.run(&facts.container);
        let executor = ExecutorInfo::decode(facts.spec.info.clone()).ok()?;
        let kind = ExecutorKind::of(facts.spec.command, &executor);
        let framework = snapshot.core.durable().frameworks.get(&run.framework)?;
        let sandbox = SandboxPaths::new(&snapshot.startup_info.work_dir, snapshot.core.id()?, &run).sandbox;

        let tasks = snapshot
            .history
            .live_of(&run.framework)
            .filter(|(_, task)| task.container.as_ref() == Some(&run.container) && !task.state.is_terminal());
        let tasks: Vec<_> = tasks.collect();

        // The id itself, or the nearest ancestor that belongs to a task.
        let ancestors = std::iter::successors(Some(id), |id| id.parent.as_deref());
        // Other executors could report any container.
        let ancestors = ancestors.filter(|id| id.parent.is_some() && kind == Some(ExecutorKind::Default));
        let nested = ancestors.into_iter().find_map(|id| {
            tasks.iter().find_map(|(_, task)| {
                let status =
                    task.container_status().filter(|status| status.container_id.as_ref() == Some(id))?;
                Some((id.value.clone(), *task, status.executor_pid))
            })
        });

        let (task, program) = match (&nested, kind) {
            (Some((_, task, program)), _) => (Some(*task), *program),
            (None, Some(ExecutorKind::Command)) => {
                let (_, task) = tasks.first()?;
                (Some(*task), None)
            }
            (None, _) => (None, None),
        };

        let mut task = task.map(|task| snapshot.startup_info.secrets.reveal(&task.info)).transpose().ok()?;
        if let Some(task) = &mut task {
            gpus::describe_recorded(&snapshot.startup_info.work_dir, &run.container, task);
        }

        Some(Self {
            pid: *snapshot.pids.get(&run.container)?,
            run: run.clone(),
            kind,
            executor,
            framework: FrameworkInfo::decode(framework.spec.info.clone()).ok()?,
            task,
            share: None,
            program: program.and_then(|pid| i32::try_from(pid).ok()),
            nested: nested.map(|(id, ..)| id),
            sandbox,
        })
    }

    /// Waits until the container has ended.
    pub(super) fn ended(&self, containerizer: &Containerizer) -> impl Future<Output = ()> + use<> {
        let containerizer = containerizer.clone();
        let run = self.run.container.clone();
        let process = self.program.and_then(|pid| ProcessId::of(pid).ok());
        async move {
            let task_ended = async {
                match process {
                    // If the process cannot be watched, the session ends with the run.
                    Some(process) if process.ended().await.is_ok() => {}
                    _ => std::future::pending().await,
                }
            };
            tokio::select! {
                () = containerizer.ended(&run) => {}
                () = task_ended => {}
            }
        }
    }

    /// Returns true if `id` is the container itself, and not a session in it.
    pub(crate) fn has_id(&self, id: &ContainerId) -> bool {
        id.parent.is_none() || self.nested.as_ref() == Some(&id.value)
    }

    /// The user of the executor, and the user of the container. Both are empty if nothing names one.
    pub(crate) fn users(&self) -> (&str, &str) {
        fn named(command: Option<&CommandInfo>) -> Option<&str> {
            command?.user.as_deref().filter(|user| !user.is_empty())
        }
        let executor = named(self.executor.command.as_ref()).unwrap_or(&self.framework.user);
        (executor, named(self.task.as_ref().and_then(|task| task.command.as_ref())).unwrap_or(executor))
    }

    /// The roles that decide which team may enter the container.
    pub(crate) fn roles(&self) -> Vec<String> {
        roles_of(self.task.as_ref().map_or(&self.executor.resources, |task| &task.resources), &self.framework)
    }

    /// Returns true if the start of the container has needed the ACL `run_privileged_containers`.
    pub(crate) fn is_privileged(&self) -> bool {
        let of_executor = TaskInfo { container: self.executor.container.clone(), ..TaskInfo::default() };
        privileges::is_privileged(self.task.as_ref().unwrap_or(&of_executor))
    }

    /// Returns true if the container has its own file system.
    pub(crate) fn has_image(&self) -> bool {
        properties(self.task.as_ref().and_then(|task| task.container.as_ref())).has_image
    }

    /// Describes the container as its executor does.
    pub(super) async fn container(&self, containerizer: &Containerizer) -> io::Result<Arc<Container>> {
        let parent = self.clone();
        let containerizer = containerizer.clone();
        tokio::task::spawn_blocking(move || parent.describe(&containerizer).map(Arc::new)).await?
    }

    fn describe(self, containerizer: &Containerizer) -> io::Result<Container> {
        let ExecutorInfo { command, container, .. } = self.executor;
        let variables = environment_of(self.pid).ok_or_else(|| gone_error("the executor of the task"))?;
        let mut executor_variables = environment::collect(variables);
        if self.kind.is_some() {
            // The agent trusts the reports of its own executors, so a session must not get their token.
            executor_variables.remove(mesarch_containers::environment::EXECUTOR_TOKEN);
        }

        let (kind, process) = match (self.nested, self.kind) {
            (Some(id), _) => (ContainerKind::GroupTask(id), self.program),
            (None, Some(ExecutorKind::Command)) => (ContainerKind::Task, None),
            (None, _) => (ContainerKind::Executor, Some(self.pid)),
        };

        Ok(Container {
            run: containerizer.containers(&self.run.container),
            kind,
            persistent_volumes: Vec::new(),
            default_user: containerizer.user(&[command.as_ref()], &self.framework)?.map(|user| user.name),
            instructions: self.task.as_ref().map(Instructions::received).unwrap_or_default(),
            task: self.task.unwrap_or_else(|| TaskInfo { command, container, ..Default::default() }),
            sandbox: self.sandbox,
            executor_variables,
            process: process.and_then(|pid| ProcessId::of(pid).ok()),
        })
    }
}

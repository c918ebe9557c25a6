//! The agent's state for the operator API. This file contains `/state`, and `v1.rs` the messages of the v1
//! API.
//!
//! Fields whose value the agent does not know are left out.

pub(crate) mod json;
mod task;
pub(crate) mod v1;

use std::collections::BTreeMap;

use mesarch_agent_core::{ExecutorKey, ExecutorSpec, FrameworkSpec, Run, RunFacts, RunPhase};
use mesarch_executor::task_info::has_capability;
use mesarch_mesos_api::{API_VERSION, convert::attributes_from_v1, v0::Attributes};
use mesarch_proto::mesos::v1::{ExecutorInfo, FrameworkInfo, executor_info, framework_info};
use mesarch_types::{AgentId, ContainerId, FrameworkId, Resources, TaskKey, TaskState};
use prost::Message;
use serde_json::{Value, json};

use crate::{
    model::{
        history::{CompletedExecutor, TaskHistoryEntry},
        snapshot::{AgentSnapshot, Task},
        task_status::seconds,
    },
    work_dir::sandbox::SandboxPaths,
};
use json::{amounts, by_role, copy, full, json_of, resources, task_info, text, unreserved};

type TasksByRun<'a> = BTreeMap<&'a ContainerId, Vec<Task<'a>>>;

impl AgentSnapshot {
    /// Renders the response of `/state`.
    pub(crate) fn render(&self) -> Value {
        let info = &self.identity.info;
        let total = self.converted();
        let allocated = self.allocated();
        let none = serde_json::Map::new();

        let mut document = json!({
            "version": API_VERSION,
            "mesarch_version": env!("CARGO_PKG_VERSION"),
            "build_date": "",
            "build_time": 0.0,
            "build_user": "",
            "start_time": seconds(self.startup_info.started),
            "id": self.core.id().map(AgentId::as_str).unwrap_or_default(),
            "pid": self.identity.pid(),
            "hostname": info.hostname,
            "port": info.port,
            "attached": self.core.attached(),
            "capabilities": self.identity.capabilities.iter().map(|capability| capability.name()).collect::<Vec<_>>(),
            "resources": amounts(&total),
            "reserved_resources": by_role(&total, amounts),
            "unreserved_resources": amounts(&unreserved(&total)),
            "reserved_resources_full": by_role(&total, full),
            "unreserved_resources_full": full(&unreserved(&total)),
            "reserved_resources_allocated": by_role(&allocated, amounts),
            "unreserved_resources_allocated": amounts(&unreserved(&allocated)),
            "resource_providers": [],
            "attributes": self.attributes(),
            "flags": if self.shows_flags { &self.startup_info.flags } else { &none },
            "frameworks": self.frameworks(),
            "completed_frameworks": self.completed_frameworks(),
        });

        if let Some((host, _)) = self.master.as_deref().and_then(|master| master.rsplit_once(':')) {
            document["master_hostname"] = json!(host);
        }
        if let Some(domain) = &info.domain {
            document["domain"] = json_of(domain);
        }
        document
    }

    /// The agent's resources after all operations of operators and frameworks.
    fn converted(&self) -> Resources {
        let total = resources(&self.identity.info.resources);
        let facts = &self.core.durable().resources;
        // If the agent now has other resources than those that were converted, only its own resources can be
        // shown.
        let converted = total.checked_sub(&facts.taken).and_then(|rest| rest.checked_add(&facts.made));
        converted.unwrap_or(total)
    }

    fn frameworks(&self) -> Vec<Value> {
        let (ended, completed) = self.past();
        let durable = self.core.durable();
        let frameworks = durable.frameworks.iter().map(|(id, facts)| {
            let executors = durable.runs_of_framework(id).filter_map(|run| {
                let spec = &durable.runs.get(&run.key())?.spec;
                Some(self.executor(&run, spec, &completed))
            });
            let past = ended.get(id).map(Vec::as_slice).unwrap_or_default();
            self.framework(&facts.spec, executors.collect(), past, &completed)
        });
        frameworks.collect()
    }

    fn completed_frameworks(&self) -> Vec<Value> {
        let (ended, completed) = self.past();
        let ended_frameworks =
            ended.iter().filter(|(id, _)| !self.core.durable().frameworks.contains_key(**id));
        let newest = ended_frameworks.filter_map(|(_, runs)| Some((&runs.last()?.framework, runs)));
        newest.map(|(spec, runs)| self.framework(spec, Vec::new(), runs, &completed)).collect()
    }

    /// Ended executor runs by framework, and completed tasks by container.
    fn past(&self) -> (BTreeMap<&FrameworkId, Vec<&CompletedExecutor>>, TasksByRun<'_>) {
        let mut runs = BTreeMap::<_, Vec<_>>::new();
        let mut tasks = BTreeMap::<_, Vec<_>>::new();
        for executor in self.history.ended() {
            runs.entry(&executor.run.framework).or_default().push(executor);
        }
        for (key, entry) in self.history.completed() {
            if let Some(container) = &entry.container {
                tasks.entry(container).or_default().push((key, entry));
            }
        }
        (runs, tasks)
    }

    fn framework(
        &self,
        spec: &FrameworkSpec,
        executors: Vec<Value>,
        ended: &[&CompletedExecutor],
        completed: &TasksByRun<'_>,
    ) -> Value {
        let info = FrameworkInfo::decode(spec.info.clone()).unwrap_or_default();
        let info_json = json_of(&info);
        let completed_executors = ended.iter().map(|past| self.executor(&past.run, &past.spec, completed));

        let mut view = json!({
            "id": spec.id.as_str(),
            "name": info.name,
            "user": info.user,
            "failover_timeout": info.failover_timeout.unwrap_or_default(),
            "checkpoint": spec.checkpoint,
            "hostname": info.hostname.as_deref().unwrap_or_default(),
            "executors": executors,
            "completed_executors": completed_executors.collect::<Vec<_>>(),
        });

        if has_capability(&info, framework_info::capability::Type::MultiRole) {
            view["roles"] = json!(info.roles);
        } else {
            view["role"] = info_json.get("role").cloned().unwrap_or_else(|| json!("*"));
        }
        copy(&info_json, &["principal"], &mut view);
        view
    }

    fn executor(&self, run: &Run, spec: &ExecutorSpec, completed: &TasksByRun<'_>) -> Value {
        let info = ExecutorInfo::decode(spec.info.clone()).unwrap_or_default();
        let info_json = json_of(&info);

        let (queued, open): (Vec<Task<'_>>, _) =
            self.tasks_of(run).into_iter().partition(|(key, entry)| self.is_queued(key, entry));
        let (terminal, live): (Vec<_>, Vec<_>) =
            open.into_iter().partition(|(_, entry)| entry.state.is_terminal());
        let past = completed.get(&run.container).into_iter().flatten().copied();

        let mut all = info.resources.clone();
        all.extend(live.iter().flat_map(|(_, task)| task_info(task).resources));
        let role = all.first().map(|resource| task::role_of(std::slice::from_ref(resource)));
        let view = |(key, entry): Task<'_>| task::view(key, entry, &self.renderer);

        let mut executor = json!({
            "id": run.executor.as_str(),
            "name": info.name.as_deref().unwrap_or_default(),
            "source": text(&info_json, "source"),
            "container": run.container.as_str(),
            "directory": self.directory(run),
            "resources": amounts(&resources(&all)),
            "tasks": live.into_iter().map(view).collect::<Vec<_>>(),
            "queued_tasks": queued.into_iter().map(|(key, entry)| task::queued(key, entry, &self.renderer)).collect::<Vec<_>>(),
            "completed_tasks": past.chain(terminal).map(view).collect::<Vec<_>>(),
        });

        executor["role"] = json!(role.unwrap_or_else(|| "*".to_owned()));
        if info.r#type.is_some_and(|kind| kind != executor_info::Type::Unknown as i32) && !spec.command {
            copy(&info_json, &["type"], &mut executor);
        }
        if let Some(labels) = info_json.pointer("/labels/labels") {
            executor["labels"] = labels.clone();
        }
        executor
    }

    /// Returns true if the task has not been sent to its executor yet.
    fn is_queued(&self, key: &TaskKey, entry: &TaskHistoryEntry) -> bool {
        let phase = self.core.run(&key.framework, &entry.executor).map(|view| view.phase);
        entry.state == TaskState::Staging && (entry.container.is_none() || phase == Some(RunPhase::Starting))
    }

    /// The absolute path of a run's sandbox. The agent always has an id when a run exists.
    pub(crate) fn directory(&self, run: &Run) -> String {
        let agent = self.core.id().cloned().unwrap_or_else(|| AgentId::from(""));
        SandboxPaths::new(&self.startup_info.work_dir, &agent, run).sandbox.display().to_string()
    }

    /// Resources allocated to all executors and unfinished tasks.
    pub(crate) fn allocated(&self) -> Resources {
        let durable = self.core.durable();
        let of_run = |(key, facts): (&ExecutorKey, &RunFacts)| self.given(key, facts);
        resources(&durable.runs.iter().flat_map(of_run).collect::<Vec<_>>())
    }

    fn attributes(&self) -> Value {
        json!(Attributes(attributes_from_v1(&self.identity.info.attributes)))
    }
}

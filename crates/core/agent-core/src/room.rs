//! Delays launches that do not fit beside preemptible work.
//!
//! The masters launch regular work while its victims still run. The agent therefore counts resources itself,
//! and a launch is *blocked* until it fits. All preemptible work counts, not only known victims, so the
//! launch may arrive before the preemption. An agent without preemptible work counts nothing.
//!
//! A launch that stays blocked is dropped, so that its scheduler can try another agent. The rank of a gang
//! cannot move alone: its end would stop the other ranks, and the gang would preempt again without using an
//! attempt. A rank therefore waits until the masters kill it at the start deadline of its job.

use mesarch_fault_injection::{Fault, on};
use mesarch_types::{Millis, Reason, Resource, Resources, TaskKey, TaskState};

use crate::{
    Agent, ExecutorKey, ExecutorSpec, TaskFacts, TaskRecord, agent::StepOutput, deadlines::Deadline,
    executor::UNKNOWN_STATUS,
};

/// Maximum time for which a launch is blocked. Then it is dropped. The time begins again after a restart.
const BLOCKED_MAX: Millis = Millis::from_secs(60);
const NO_ROOM: &str = "Preempted tasks did not free the task's resources within 60 s; launch it again";

/// A task or a task group that awaits room. Its tasks are stored, and start or end together.
#[derive(Clone, Debug)]
pub(crate) struct BlockedLaunch {
    pub(crate) executor: ExecutorKey,
    pub(crate) spec: ExecutorSpec,
    first: TaskKey,
    tasks: Vec<TaskRecord>,
    /// The time at which the launch is dropped; `None` for the rank of a gang.
    deadline: Option<Millis>,
}

impl Agent {
    /// Stores a new task or task group, and starts it if it fits.
    pub(crate) fn start_or_block(&mut self, out: &mut StepOutput, tasks: Vec<TaskRecord>) {
        if !self.involves_borrowers(&tasks)
            || self.room().contains(&self.demand(&tasks))
            || on(Fault::StartBesideVictims)
        {
            return self.start_tasks(out, tasks);
        }

        for task in tasks {
            self.put_task(out, TaskRecord { awaits_room: true, ..task.clone() });
            self.block(out.now.mono, task);
        }
    }

    fn block(&mut self, now: Millis, task: TaskRecord) {
        let is_rank = (self.config.is_gang_rank)(&task.info);
        let deadline = if is_rank { None } else { Some(now.saturating_add(BLOCKED_MAX)) };
        if let Some(deadline) = deadline {
            self.deadlines.set(deadline, Deadline::Room);
        }

        let launch =
            self.blocked.entry(task.group.unwrap_or(task.key.launch)).or_insert_with(|| BlockedLaunch {
                executor: ExecutorKey::new(&task.key.framework, &task.executor.id),
                spec: task.executor.clone(),
                first: task.key.clone(),
                tasks: Vec::new(),
                deadline,
            });
        launch.tasks.push(task);
    }

    pub(crate) fn restore_blocked(&mut self, out: &mut StepOutput) {
        let blocked =
            self.durable.tasks.iter().filter(|(_, task)| task.awaits_room && !task.state.is_terminal());
        let mut tasks: Vec<TaskRecord> = blocked.map(|(key, task)| task.record(key)).collect();
        tasks.sort_by_key(|task| task.key.launch);

        for task in tasks {
            self.block(out.now.mono, task);
        }
        self.review_blocked(out);
    }

    /// Returns the first task of each blocked launch of a framework's executor.
    pub(crate) fn blocked_on(&self, executor: &ExecutorKey) -> Vec<TaskKey> {
        let own = self.blocked.values().filter(|launch| launch.executor == *executor && !launch.spec.command);
        own.map(|launch| launch.first.clone()).collect()
    }

    /// Starts the blocked launches that fit now, oldest first. Drops those that have waited too long, and
    /// forgets those that were killed.
    pub(crate) fn review_blocked(&mut self, out: &mut StepOutput) {
        if self.blocked.is_empty() {
            return;
        }

        let mut room = self.room();
        let mut unused_executors = Vec::new();
        for (id, launch) in std::mem::take(&mut self.blocked) {
            // The tasks of a removed framework end without updates.
            if self.ending(&launch.first.framework) {
                continue;
            }
            let Some(first) = self.durable.tasks.get(&launch.first) else { continue };

            if !first.state.is_terminal() {
                if room.contains(&self.demand(&launch.tasks)) || !self.involves_borrowers(&launch.tasks) {
                    self.start_tasks(out, launch.tasks);
                    room = self.room();
                    continue;
                }
                if launch.deadline.is_none_or(|deadline| out.now.mono < deadline) {
                    self.blocked.insert(id, launch);
                    continue;
                }
                for task in &launch.tasks {
                    self.report(
                        out,
                        &task.key,
                        TaskState::Dropped,
                        Some(Reason::ContainerLaunchFailed),
                        NO_ROOM,
                    );
                }
            }

            if !launch.spec.command {
                unused_executors.push(launch.executor);
            }
        }

        for executor in unused_executors {
            self.report_exit_unless_run(out, executor, UNKNOWN_STATUS);
        }
    }

    /// Returns true if a launch, or any work that has room on the agent, is preemptible.
    fn involves_borrowers(&self, launch: &[TaskRecord]) -> bool {
        launch.iter().any(|task| task.executor.is_preemptible)
            || self.durable.runs.values().any(|run| run.spec.is_preemptible)
            || self.durable.tasks.values().any(|task| task.executor.is_preemptible && has_room(task))
    }

    /// Returns the resources of a launch, with those of its executor unless a run has them already.
    fn demand(&self, launch: &[TaskRecord]) -> Resources {
        let mut parts: Vec<&Resources> = launch.iter().map(|task| &task.resources).collect();
        if let Some(first) = launch.first() {
            let run = self.durable.runs.get(&ExecutorKey::new(&first.key.framework, &first.executor.id));
            if run.is_none_or(|run| run.spec != first.executor) {
                parts.push(&first.executor.resources);
            }
        }
        physical(&Resources::sum(parts))
    }

    /// Returns the resources that no task or executor uses.
    fn room(&self) -> Resources {
        let mut used = Vec::new();
        for (executor, run) in &self.durable.runs {
            if self.is_counted(executor) {
                used.push(&run.spec.resources);
            }
        }
        for (key, task) in &self.durable.tasks {
            if has_room(task) && self.is_counted(&ExecutorKey::new(&key.framework, &task.executor.id)) {
                used.push(&task.resources);
            }
        }
        physical(&self.config.total).saturating_sub(&physical(&Resources::sum(used)))
    }

    /// Returns false for the work of a removed framework, unless it is a victim. The masters offer its
    /// resources again at once, and its grace period can be longer than [`BLOCKED_MAX`].
    fn is_counted(&self, executor: &ExecutorKey) -> bool {
        !self.ending(&executor.framework)
            || self.durable.runs.get(executor).is_some_and(|run| run.preemption.is_some())
    }
}

fn has_room(task: &TaskFacts) -> bool {
    !task.awaits_room && !task.state.is_terminal()
}

/// Removes roles and reservations, because a victim may still use what has just been reserved. Leaves out
/// revocable resources, volumes and separate disks: the end of a victim frees none of them.
fn physical(resources: &Resources) -> Resources {
    let lendable = resources.iter().filter(|resource| resource.disk.is_none() && !resource.revocable);
    let plain = lendable.map(|resource| Resource {
        reservations: Default::default(),
        allocated_to: None,
        ..resource.clone()
    });
    // Fails only for an overflow or for two kinds of one name, which no part of an agent's resources has.
    Resources::new(plain).unwrap_or_default()
}

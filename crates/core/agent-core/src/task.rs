//! Launching and killing tasks.

use std::sync::Arc;

use bytes::Bytes;
use mesarch_fault_injection::{Fault, on};
use mesarch_types::{FrameworkId, LaunchId, Reason, Resources, TaskKey, TaskState, UpdateUuid};

use crate::{
    Agent, ExecutorEvent, ExecutorKey, ExecutorSpec, LinkRefusal, Output, Record, Run, RunPhase, RunTask,
    TaskRecord, ToMaster,
    agent::{DeliveryStage, DeliveryState, StepOutput},
    executor::UNKNOWN_STATUS,
};

/// Status of an arriving launch, based on earlier launches and kills.
pub(crate) enum LaunchStatus {
    /// The launch is new.
    New,
    /// The launch has been accepted already.
    Known,
    /// A newer launch of the same task has been accepted.
    Outlived,
    /// The launch has ended. The uuid is that of its last acknowledged update.
    Finished(UpdateUuid),
    /// The launch is older than the remembered ones, so it has ended or must not start any more.
    TooOld,
}

/// A terminal status for a launch that the agent accepts only to report it as ended.
pub(crate) struct LaunchRejection {
    pub(crate) state: TaskState,
    pub(crate) reason: Reason,
    pub(crate) message: Arc<str>,
}

impl LaunchRejection {
    pub(crate) fn new(state: TaskState, reason: Reason, message: &str) -> Self {
        Self { state, reason, message: message.into() }
    }
}

impl Agent {
    pub(crate) fn run_task(&mut self, out: &mut StepOutput, launch: RunTask) {
        // The leader sends launches only to agents that have an id.
        if self.durable.agent.is_none() || self.ending(&launch.key.framework) {
            return;
        }
        match self.launch_status(&launch.key) {
            // Injected bug for the chaos suite: it starts a launch id twice.
            LaunchStatus::Known if on(Fault::DuplicateLaunch) => self.admit(out, vec![launch], None),
            LaunchStatus::New => match self.reason_to_reject(out, std::slice::from_ref(&launch)) {
                Some(reason_to_reject) => self.object(out, launch, &reason_to_reject),
                None => self.admit(out, vec![launch], None),
            },
            known => self.handle_repeated_launch(out, launch, &known),
        }
    }

    /// Handles a launch that must not start.
    pub(crate) fn handle_repeated_launch(
        &mut self,
        out: &mut StepOutput,
        launch: RunTask,
        launch_status: &LaunchStatus,
    ) {
        match launch_status {
            LaunchStatus::New | LaunchStatus::Known | LaunchStatus::Outlived => {}
            LaunchStatus::Finished(uuid) => self.forgot(out, &launch.key, *uuid),
            LaunchStatus::TooOld => self.object(
                out,
                launch,
                &LaunchRejection::new(
                    TaskState::Dropped,
                    Reason::Reconciliation,
                    "The launch is older than launches that have already ended",
                ),
            ),
        }
    }

    pub(crate) fn launch_status(&self, key: &TaskKey) -> LaunchStatus {
        if self.durable.tasks.contains_key(key) {
            return LaunchStatus::Known;
        }
        if let Some((framework, task, uuid)) = self.durable.finished.get(&key.launch)
            && (framework, task) == (&key.framework, &key.task)
        {
            return LaunchStatus::Finished(*uuid);
        }
        let newest = self.durable.newest_life(&key.framework, &key.task);
        if newest.is_some_and(|newest| newest.launch > key.launch) {
            return LaunchStatus::Outlived;
        }
        if key.launch <= self.durable.watermark { LaunchStatus::TooOld } else { LaunchStatus::New }
    }

    /// Checks new launches for one executor. If one of them cannot start, the whole group is rejected.
    pub(crate) fn reason_to_reject(
        &mut self,
        out: &mut StepOutput,
        launches: &[RunTask],
    ) -> Option<LaunchRejection> {
        if let Some(message) = launches.iter().find_map(|launch| launch.refused.clone()) {
            let state = TaskState::Failed;
            let reason = Reason::ContainerLaunchFailed;
            return Some(LaunchRejection { state, reason, message });
        }
        if let Some(message) = launches.iter().find_map(|launch| launch.unavailable.clone()) {
            let state = TaskState::Dropped;
            let reason = Reason::ContainerLaunchFailed;
            return Some(LaunchRejection { state, reason, message });
        }
        if !launches.iter().all(|launch| self.has_converted(&launch.converted)) {
            let message = "The task uses reserved resources or volumes that the agent does not have";
            return Some(LaunchRejection::new(TaskState::Dropped, Reason::ResourcesUnknown, message));
        }
        let older: Vec<TaskKey> = launches.iter().filter_map(|launch| self.live_life(&launch.key)).collect();
        if !older.is_empty() {
            for older in &older {
                self.kill_task(out, older, Bytes::new());
            }
            let message = "An earlier task with this id still runs on the agent; it is being killed";
            return Some(LaunchRejection::new(TaskState::Dropped, Reason::TaskInvalid, message));
        }
        let clashes = |launch: &RunTask| {
            let executor = ExecutorKey::new(&launch.key.framework, &launch.executor.id);
            self.clashes(&executor, &launch.executor)
        };
        let message = "Another executor with this id runs on the agent";
        let clash = LaunchRejection::new(TaskState::Error, Reason::TaskInvalid, message);
        launches.iter().any(clashes).then_some(clash)
    }

    /// An earlier launch of the task whose executor has not reported its end.
    fn live_life(&self, key: &TaskKey) -> Option<TaskKey> {
        let mut lives = self.durable.lives(&key.framework, &key.task);
        lives.find(|(_, task)| !task.state.is_terminal()).map(|(older, _)| older.clone())
    }

    /// Returns true if a different executor runs under the same id. Two command executors never conflict: the
    /// second starts after the first has ended.
    fn clashes(&self, executor: &ExecutorKey, wanted: &ExecutorSpec) -> bool {
        let differs = |present: &ExecutorSpec| present != wanted && !(present.command && wanted.command);
        self.usable(executor) && self.durable.runs.get(executor).is_some_and(|run| differs(&run.spec))
    }

    /// Returns true if the current run of an executor accepts tasks.
    fn usable(&self, executor: &ExecutorKey) -> bool {
        self.runs.get(executor).is_some_and(|run| run.phase != RunPhase::Ending)
    }

    /// Accepts a task or a task group.
    pub(crate) fn admit(&mut self, out: &mut StepOutput, launches: Vec<RunTask>, group: Option<LaunchId>) {
        let Some(first) = launches.first() else { return };
        self.learn_framework(out, first);

        let tasks = launches.into_iter().map(|launch| TaskRecord {
            group,
            resources: launch.resources,
            ..TaskRecord::new(launch.key, launch.info, launch.executor)
        });
        self.start_or_block(out, tasks.collect());
    }

    /// Starts an executor run for a task or a task group, or sends the tasks to the existing run.
    pub(crate) fn start_tasks(&mut self, out: &mut StepOutput, tasks: Vec<TaskRecord>) {
        let Some(first) = tasks.first() else { return };
        let key = first.key.clone();
        let spec = first.executor.clone();
        let executor = ExecutorKey::new(&key.framework, &spec.id);
        let present = self.runs.get(&executor).map(|run| run.container.clone());
        // Another executor may have taken the id while the tasks awaited room.
        let can_join = !spec.command && self.usable(&executor) && !self.clashes(&executor, &spec);
        let joins = if can_join { present.clone() } else { None };
        let starts = present.is_none();
        let container =
            if starts { Some(crate::deterministic_ids::container(&executor, key.launch)) } else { joins };
        for task in tasks {
            self.put_task(out, TaskRecord { container: container.clone(), awaits_room: false, ..task });
        }
        match container {
            Some(container) if starts => self.start_run(out, executor.run(&container), spec),
            Some(container) => self.deliver_if_subscribed(out, &executor.run(&container), &key),
            None => self.end_if_idle(out, &executor),
        }
    }

    fn learn_framework(&mut self, out: &mut StepOutput, launch: &RunTask) {
        let known = self.durable.frameworks.get(&launch.framework.id);
        if known.is_none_or(|known| known.spec != launch.framework) {
            self.commit(out, Record::Framework(launch.framework.clone()));
        }
    }

    pub(crate) fn put_task(&mut self, out: &mut StepOutput, task: TaskRecord) {
        let stage = if task.container.is_some() { DeliveryStage::Queued } else { DeliveryStage::Waiting };
        self.deliveries.insert(task.key.clone(), DeliveryState { stage, kill: None, repeat: None });
        self.commit(out, Record::Task(task));
    }

    /// Accepts a launch only to report that it will never run. If nothing else needs its executor, that is
    /// reported as ended too.
    pub(crate) fn object(
        &mut self,
        out: &mut StepOutput,
        launch: RunTask,
        reason_to_reject: &LaunchRejection,
    ) {
        self.learn_framework(out, &launch);
        let executor = ExecutorKey::new(&launch.key.framework, &launch.executor.id);
        let command = launch.executor.command;
        self.put_task(out, TaskRecord::new(launch.key.clone(), launch.info, launch.executor));
        self.report(
            out,
            &launch.key,
            reason_to_reject.state,
            Some(reason_to_reject.reason),
            &reason_to_reject.message,
        );
        if !command {
            self.report_exit_unless_run(out, executor, UNKNOWN_STATUS);
        }
    }

    pub(crate) fn deliver_if_subscribed(&mut self, out: &mut StepOutput, run: &Run, key: &TaskKey) {
        if !self.has_stream(run) {
            return;
        }
        let Some(task) = self.durable.tasks.get(key) else {
            return;
        };
        let first = task.info.clone();
        let grouped = task.group.is_some();
        let keys = self.durable.together(key);
        for key in &keys {
            if let Some(delivery) = self.deliveries.get_mut(key) {
                delivery.stage = DeliveryStage::Sent;
            }
        }
        let infos = keys.iter().filter_map(|key| Some(self.durable.tasks.get(key)?.info.clone()));
        out.executor(
            run,
            if grouped { ExecutorEvent::LaunchGroup(infos.collect()) } else { ExecutorEvent::Launch(first) },
        );
    }

    pub(crate) fn kill_task(&mut self, out: &mut StepOutput, key: &TaskKey, policy: Bytes) {
        let Some(task) = self.durable.tasks.get(key) else {
            let message = "Killed before it reached the agent";
            let end = LaunchRejection::new(TaskState::Killed, Reason::TaskKilledDuringLaunch, message);
            return self.kill_unknown(out, key, &end);
        };
        if task.state.is_terminal() {
            return;
        }
        let run = task
            .container
            .as_ref()
            .map(|container| ExecutorKey::new(&key.framework, &task.executor.id).run(container));
        let Some(delivery) = self.deliveries.get_mut(key) else {
            return;
        };
        if delivery.stage != DeliveryStage::Sent {
            // Killing one task of a group that was not delivered yet kills the whole group.
            let reason = Some(Reason::TaskKilledDuringLaunch);
            let mut together = self.durable.together(key);
            together.retain(|key| self.durable.tasks.get(key).is_some_and(|task| !task.state.is_terminal()));
            for key in together {
                self.report(out, &key, TaskState::Killed, reason, "Killed before delivery to the executor");
            }
            self.end_if_unused(out, run);
            return;
        }
        delivery.kill = Some(policy.clone());
        if let Some(run) = run.filter(|run| self.has_stream(run)) {
            out.executor(&run, ExecutorEvent::Kill(key.task.clone(), policy));
        }
    }

    pub(crate) fn has_stream(&self, run: &Run) -> bool {
        self.runs.get(&run.key()).is_some_and(|state| state.phase == RunPhase::Subscribed)
    }

    /// Handles a kill for an unknown launch: the launch has not arrived yet, or the agent has lost it. The
    /// agent records the task as ended, so that the launch never runs.
    pub(crate) fn kill_unknown(&mut self, out: &mut StepOutput, key: &TaskKey, end: &LaunchRejection) {
        if self.ending(&key.framework) {
            return;
        }
        match self.launch_status(key) {
            LaunchStatus::New | LaunchStatus::TooOld => {}
            LaunchStatus::Finished(uuid) => return self.forgot(out, key, uuid),
            LaunchStatus::Known | LaunchStatus::Outlived => return,
        }
        self.put_task(out, TaskRecord::new(key.clone(), Bytes::new(), ExecutorSpec::none(&key.task)));
        self.report(out, key, end.state, Some(end.reason), &end.message);
    }

    pub(crate) fn forgot(&mut self, out: &mut StepOutput, key: &TaskKey, uuid: UpdateUuid) {
        if uuid != UpdateUuid([0; 16]) {
            out.master(ToMaster::Forgot { key: key.clone(), uuid });
        }
    }

    pub(crate) fn shutdown_framework(&mut self, out: &mut StepOutput, framework: &FrameworkId) {
        if !self.durable.frameworks.contains_key(framework) && self.nothing_of(framework) {
            return out.master(ToMaster::ForgotFramework(framework.clone()));
        }
        if !self.ending(framework) {
            self.commit(out, Record::FrameworkEnding(framework.clone()));
        }
        let runs: Vec<Run> = self.durable.runs_of_framework(framework).collect();
        for run in &runs {
            self.end_run(out, run);
        }
        self.end_framework_if_empty(out, framework);
    }

    fn nothing_of(&self, framework: &FrameworkId) -> bool {
        self.durable.tasks_of_framework(framework).next().is_none()
    }

    pub(crate) fn end_framework_if_empty(&mut self, out: &mut StepOutput, framework: &FrameworkId) {
        let ending = self.ending(framework) || !self.durable.frameworks.contains_key(framework);
        if !ending || self.durable.runs_of_framework(framework).next().is_some() {
            return;
        }
        self.commit(out, Record::FrameworkEnded(framework.clone()));
        self.deliveries.retain(|key, _| key.framework != *framework);
        out.master(ToMaster::ForgotFramework(framework.clone()));
        // Its tasks have ended without updates, so only a new inventory tells the masters.
        if self.unordered_endings.remove(framework)
            && let Some(link) = self.link
        {
            self.must_send_inventory = true;
            out.outputs.push(Output::CloseLink { link: link.number, why: LinkRefusal::OutdatedInventory });
        }
    }
}

impl TaskRecord {
    /// Creates the record of a new launch that has neither a run nor resources.
    fn new(key: TaskKey, info: Bytes, executor: ExecutorSpec) -> Self {
        Self {
            key,
            info,
            executor,
            container: None,
            state: TaskState::Staging,
            acknowledged: None,
            recent: Vec::new(),
            group: None,
            resources: Resources::default(),
            awaits_room: false,
        }
    }
}

impl ExecutorSpec {
    /// Placeholder for a task that never gets an executor.
    fn none(task: &mesarch_types::TaskId) -> Self {
        Self {
            id: mesarch_types::ExecutorId::from(task.as_str()),
            info: Bytes::new(),
            command: true,
            shutdown_grace: mesarch_types::Millis::ZERO,
            resources: Resources::default(),
            is_preemptible: false,
        }
    }
}

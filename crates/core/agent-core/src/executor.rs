//! Lifecycle of executor runs: start, subscription, end.

use std::sync::Arc;

use bytes::Bytes;
use mesarch_types::{Millis, Reason, TaskKey, TaskState};

use crate::{
    Agent, ExecutorEvent, ExecutorKey, ExecutorSpec, Output, Record, Resume, Run, RunPhase, StartExecutor,
    ToMaster,
    agent::{DeliveryStage, RunState, StepOutput},
    deadlines::Deadline,
};

/// Wait status of a run whose process never existed or whose status is unknown.
pub(crate) const UNKNOWN_STATUS: i32 = -1;

/// Delay of a timer from which the agent, or the whole machine, must have stood still. The SUBSCRIBE of an
/// executor can then still wait to be read, so the executor gets its time again.
const AGENT_PAUSE_MIN: Millis = Millis::from_secs(1);

/// Time for a disconnected executor to subscribe again and receive SHUTDOWN. Executors pause for at most 15 s
/// between attempts.
const RESUBSCRIBE_WAIT: Millis = Millis::from_secs(20);

/// Maximum grace period of the executors of a removed framework. Their resources are offered again at once,
/// and no call can reach them any more.
const TEARDOWN_GRACE_MAX: Millis = Millis::from_secs(300);

/// Time that a command executor has to report the end of a killed task after the grace period. It includes
/// [`RESUBSCRIBE_WAIT`].
const KILL_MARGIN: Millis = Millis::from_secs(30);

const NOT_KILLED: (Reason, &str) =
    (Reason::ExecutorTerminated, "The executor did not end the task after its grace period");
const NOT_REGISTERED: (Reason, &str) =
    (Reason::ExecutorRegistrationTimeout, "The executor did not subscribe in time");
const NOT_BACK: (Reason, &str) =
    (Reason::ExecutorReregistrationTimeout, "The executor did not reconnect after the agent's restart");
const REBOOTED: &str = "The agent's machine rebooted";
const TERMINATED: &str = "Executor terminated";

impl Agent {
    /// Starts an executor run. Its tasks must already be stored.
    pub(crate) fn start_run(&mut self, out: &mut StepOutput, run: Run, spec: ExecutorSpec) {
        self.commit(out, Record::Executor(run.clone(), spec.clone()));
        let key = run.key();
        self.exited.remove(&key);
        self.put_run(&run, RunPhase::Starting);
        self.set_deadline(&key, Some(out.now.mono.saturating_add(self.config.registration_timeout)));
        let framework = self.durable.frameworks.get(&run.framework);
        let (framework_info, checkpoint) =
            framework.map(|facts| (facts.spec.info.clone(), facts.spec.checkpoint)).unwrap_or_default();
        let start = StartExecutor { run, executor: spec, framework_info, checkpoint };
        out.outputs.push(Output::StartExecutor(Box::new(start)));
    }

    pub(crate) fn put_run(&mut self, run: &Run, phase: RunPhase) {
        let container = run.container.clone();
        let state = RunState {
            container,
            phase,
            deadline: None,
            why: None,
            used: false,
            is_shutdown_pending: false,
            kill_within: None,
            victim_deadline: None,
        };
        self.runs.insert(run.key(), state);
    }

    pub(crate) fn set_deadline(&mut self, key: &ExecutorKey, deadline: Option<Millis>) {
        let Some(state) = self.runs.get_mut(key) else {
            return;
        };
        if let Some(old) = std::mem::replace(&mut state.deadline, deadline) {
            self.deadlines.cancel(old, Deadline::Run(key.clone()));
        }
        if let Some(at) = deadline {
            self.deadlines.set(at, Deadline::Run(key.clone()));
        }
    }

    /// The state of `run`, if `run` is the current run of its executor.
    pub(crate) fn present(&mut self, run: &Run) -> Option<&mut RunState> {
        self.runs.get_mut(&run.key()).filter(|state| state.container == run.container)
    }

    pub(crate) fn subscribed(&mut self, out: &mut StepOutput, run: &Run, resume: Resume) {
        let Some(state) = self.present(run) else { return };
        let is_shutdown_pending = std::mem::take(&mut state.is_shutdown_pending);
        if state.phase == RunPhase::Ending && !is_shutdown_pending {
            return out.executor(run, ExecutorEvent::Shutdown);
        }
        state.phase = RunPhase::Subscribed;
        let deadline = state.kill_within.map(|time| out.now.mono.saturating_add(time));
        self.set_deadline(&run.key(), deadline);
        out.executor(run, ExecutorEvent::Subscribed);
        for update in resume.updates {
            self.executor_update(out, run, update);
        }
        if is_shutdown_pending {
            return self.end_run(out, run);
        }
        self.repeat_lost_launches(out, run, &resume.tasks);
        if !self.end_if_unused(out, Some(run.clone())) {
            self.catch_up(out, run);
        }
    }

    /// Queues the launches again that the executor has not received, because the agent or the stream ended
    /// before.
    ///
    /// The executor lists each task that it has received and for which no update is acknowledged.
    fn repeat_lost_launches(&mut self, out: &mut StepOutput, run: &Run, listed: &[mesarch_types::TaskId]) {
        let lost = |(key, task): &(&TaskKey, &crate::TaskFacts)| {
            let sent =
                self.deliveries.get(*key).is_some_and(|delivery| delivery.stage == DeliveryStage::Sent);
            sent && task.state == TaskState::Staging && !listed.contains(&key.task)
        };
        let lost: Vec<TaskKey> =
            self.durable.tasks_of(run).filter(lost).map(|(key, _)| key.clone()).collect();
        self.take_back(out, &lost, DeliveryStage::Queued);
    }

    pub(crate) fn launch_abandoned(
        &mut self,
        out: &mut StepOutput,
        run: &Run,
        tasks: &[mesarch_types::TaskId],
        message: &str,
    ) {
        let open = |key: &TaskKey, agent: &Self| {
            agent.durable.tasks.get(key).is_some_and(|task| !task.state.is_terminal())
        };
        let listed = self.durable.tasks_of(run).map(|(key, _)| key).filter(|key| tasks.contains(&key.task));
        let mut keys: Vec<TaskKey> = listed.filter(|key| open(key, self)).cloned().collect();
        self.take_back(out, &keys, DeliveryStage::Queued);
        keys.retain(|key| open(key, self));
        for key in keys {
            self.report(out, &key, TaskState::Failed, Some(Reason::ContainerLaunchFailed), message);
        }
        self.end_if_unused(out, Some(run.clone()));
    }

    /// Resets the delivery of tasks that their executor has never received. Tasks that were killed since then
    /// end now.
    fn take_back(&mut self, out: &mut StepOutput, tasks: &[TaskKey], stage: DeliveryStage) {
        let mut killed = Vec::new();
        for key in tasks {
            let Some(delivery) = self.deliveries.get_mut(key) else { continue };
            delivery.stage = stage;
            killed.extend(delivery.kill.take().map(|policy| (key, policy)));
        }
        for (key, policy) in killed {
            self.kill_task(out, key, policy);
        }
    }

    /// Sends the tasks and kills that waited for the executor's event stream.
    fn catch_up(&mut self, out: &mut StepOutput, run: &Run) {
        let open = |(_, task): &(&TaskKey, &crate::TaskFacts)| !task.state.is_terminal();
        let keys: Vec<TaskKey> =
            self.durable.tasks_of(run).filter(open).map(|(key, _)| key.clone()).collect();
        for key in keys {
            let Some(delivery) = self.deliveries.get(&key) else {
                continue;
            };
            match (delivery.stage, &delivery.kill) {
                (DeliveryStage::Queued, _) => self.deliver_if_subscribed(out, run, &key),
                (DeliveryStage::Sent, Some(policy)) => {
                    out.executor(run, ExecutorEvent::Kill(key.task.clone(), policy.clone()));
                }
                _ => {}
            }
        }
    }

    pub(crate) fn stream_closed(&mut self, run: &Run) {
        if let Some(state) = self.present(run)
            && state.phase == RunPhase::Subscribed
        {
            state.phase = RunPhase::Disconnected;
        }
    }

    /// Ends a run that has no task and never had one, or a command executor whose only task has ended.
    ///
    /// A run has never had a task if its tasks were killed while it started.
    pub(crate) fn end_if_unused(&mut self, out: &mut StepOutput, run: Option<Run>) -> bool {
        let Some(run) = run else { return false };
        let idle = self.durable.tasks_of(&run).all(|(_, task)| task.state.is_terminal());
        let command = self.durable.runs.get(&run.key()).is_some_and(|facts| facts.spec.command);
        let unused = self.present(&run).is_some_and(|state| !state.used || command);
        if idle && unused {
            self.end_run(out, &run);
        }
        idle && unused
    }

    /// Ends the current run of an executor if all its tasks have ended, because a task waits for a new run.
    pub(crate) fn end_if_idle(&mut self, out: &mut StepOutput, executor: &ExecutorKey) {
        let Some(state) = self.runs.get(executor) else {
            return;
        };
        let run = executor.run(&state.container);
        let idle = self.durable.tasks_of(&run).all(|(_, task)| task.state.is_terminal());
        if idle {
            self.end_run(out, &run);
        }
    }

    pub(crate) fn shutdown_executor(&mut self, out: &mut StepOutput, executor: &ExecutorKey) {
        for key in self.blocked_on(executor) {
            self.kill_task(out, &key, Bytes::new());
        }

        match self.runs.get(executor) {
            Some(state) => {
                let run = executor.run(&state.container);
                self.end_run(out, &run);
            }
            None => self.report_exit_unless_run(out, executor.clone(), UNKNOWN_STATUS),
        }
    }

    /// Sends SHUTDOWN and starts the grace period. An executor that has lost its stream and still has tasks
    /// gets time to subscribe again first. Other runs without a stream are killed at once.
    pub(crate) fn end_run(&mut self, out: &mut StepOutput, run: &Run) {
        let key = run.key();
        let grace = self.durable.runs.get(&key).map_or(Millis::ZERO, |facts| facts.spec.shutdown_grace);
        let has_tasks = self.durable.tasks_of(run).any(|(_, task)| !task.state.is_terminal());
        let Some(state) = self.present(run) else { return };
        if state.phase == RunPhase::Ending {
            return self.limit_grace(out, run);
        }
        let listens = state.phase == RunPhase::Subscribed;
        state.is_shutdown_pending =
            has_tasks && matches!(state.phase, RunPhase::Recovering | RunPhase::Disconnected);
        state.phase = RunPhase::Ending;
        if listens {
            out.executor(run, ExecutorEvent::Shutdown);
            self.set_deadline(&key, Some(out.now.mono.saturating_add(grace)));
        } else if state.is_shutdown_pending {
            self.set_deadline(&key, Some(out.now.mono.saturating_add(grace.max(RESUBSCRIBE_WAIT))));
        } else {
            self.set_deadline(&key, None);
            out.outputs.push(Output::KillExecutor(run.clone()));
        }
        self.limit_grace(out, run);
    }

    /// Shortens the time that a run has left to [`TEARDOWN_GRACE_MAX`] if its framework is removed, and to
    /// the deadline of a victim.
    pub(crate) fn limit_grace(&mut self, out: &StepOutput, run: &Run) {
        let is_removed = self.ending(&run.framework);
        let Some(state) = self.present(run) else { return };
        let latest = match state.victim_deadline {
            Some(deadline) => deadline,
            None if is_removed => out.now.mono.saturating_add(TEARDOWN_GRACE_MAX),
            None => return,
        };
        if state.deadline > Some(latest) {
            self.set_deadline(&run.key(), Some(latest));
        }
    }

    pub(crate) fn run_due(&mut self, out: &mut StepOutput, key: &ExecutorKey, at: Millis) {
        let Some(state) = self.runs.get_mut(key) else {
            return;
        };
        if state.deadline != Some(at) {
            return;
        }
        state.deadline = None;
        let is_awaited = matches!(state.phase, RunPhase::Starting | RunPhase::Recovering);
        if is_awaited && out.now.mono.0.saturating_sub(at.0) > AGENT_PAUSE_MIN.0 {
            let again = out.now.mono.saturating_add(self.config.registration_timeout);
            return self.set_deadline(key, Some(again));
        }
        match state.phase {
            RunPhase::Starting => state.why = Some(owned(NOT_REGISTERED)),
            RunPhase::Recovering => state.why = Some(owned(NOT_BACK)),
            RunPhase::Subscribed | RunPhase::Disconnected => state.why = Some(owned(NOT_KILLED)),
            RunPhase::Ending => {}
        }
        state.phase = RunPhase::Ending;
        state.is_shutdown_pending = false;
        out.outputs.push(Output::KillExecutor(key.run(&state.container)));
    }

    /// Limits how long a command executor may take for the kill of its task. A frozen one would never send
    /// SIGKILL.
    pub(crate) fn limit_kill(&mut self, out: &StepOutput, key: &TaskKey, grace: Option<Millis>) {
        let is_killed = self.deliveries.get(key).is_some_and(|delivery| delivery.kill.is_some());
        let task = self.durable.tasks.get(key);
        let Some(task) = task.filter(|task| is_killed && task.executor.command && !task.state.is_terminal())
        else {
            return;
        };
        let executor = ExecutorKey::new(&key.framework, &task.executor.id);
        let time = grace.unwrap_or(task.executor.shutdown_grace).saturating_add(KILL_MARGIN);
        // A further kill can only shorten the grace period.
        let Some(state) = self.runs.get_mut(&executor) else { return };
        state.kill_within = state.kill_within.into_iter().chain([time]).min();
        if matches!(state.phase, RunPhase::Subscribed | RunPhase::Disconnected) {
            let deadline = state.deadline.into_iter().chain([out.now.mono.saturating_add(time)]).min();
            self.set_deadline(&executor, deadline);
        }
    }

    /// Limits how long a command executor may keep running after it has reported the end of its only task.
    pub(crate) fn limit_linger(&mut self, out: &StepOutput, run: &Run) {
        let key = run.key();
        let command = self.durable.runs.get(&key).is_some_and(|facts| facts.spec.command);
        let lingers = self.present(run).is_some_and(|state| state.phase != RunPhase::Ending);
        if command && lingers {
            self.set_deadline(&key, Some(out.now.mono.saturating_add(self.config.linger_max)));
        }
    }

    pub(crate) fn launch_failed(&mut self, out: &mut StepOutput, run: &Run, message: &str) {
        self.run_over(out, run, UNKNOWN_STATUS, (Reason::ContainerLaunchFailed, message));
    }

    pub(crate) fn limit_exceeded(&mut self, out: &mut StepOutput, run: &Run, why: (Reason, Arc<str>)) {
        let Some(state) = self.present(run) else { return };
        if state.phase != RunPhase::Ending {
            state.why = Some(why);
            state.phase = RunPhase::Ending;
            self.set_deadline(&run.key(), None);
            out.outputs.push(Output::KillExecutor(run.clone()));
        }
    }

    /// Starts a new run for the tasks of a run that never had a process.
    pub(crate) fn never_started(&mut self, out: &mut StepOutput, run: &Run) {
        let Some(state) = self.present(run) else { return };
        if state.phase != RunPhase::Ending {
            let open = |(_, task): &(&TaskKey, &crate::TaskFacts)| !task.state.is_terminal();
            let tasks: Vec<TaskKey> =
                self.durable.tasks_of(run).filter(open).map(|(key, _)| key.clone()).collect();
            self.take_back(out, &tasks, DeliveryStage::Waiting);
        }
        self.executor_exited(out, run, UNKNOWN_STATUS);
    }

    pub(crate) fn executor_exited(&mut self, out: &mut StepOutput, run: &Run, status: i32) {
        let Some(why) = self.present(run).map(|state| state.why.clone()) else {
            return;
        };
        match why {
            Some((reason, message)) => self.run_over(out, run, status, (reason, &message)),
            None => {
                let message = describe(status);
                self.run_over(out, run, status, (Reason::ExecutorTerminated, &message));
            }
        }
    }

    /// Only the message names the reboot. Frameworks get the same states and reasons as from Mesos.
    pub(crate) fn ended_by_reboot(&mut self, out: &mut StepOutput, run: &Run) {
        let Some(state) = self.present(run) else { return };
        let reason = state.why.as_ref().map_or(Reason::ExecutorTerminated, |(reason, _)| *reason);
        self.run_over(out, run, UNKNOWN_STATUS, (reason, REBOOTED));
    }

    fn run_over(&mut self, out: &mut StepOutput, run: &Run, status: i32, (reason, message): (Reason, &str)) {
        if self.present(run).is_none() {
            return;
        }
        let key = run.key();
        self.set_deadline(&key, None);
        self.runs.remove(&key);
        self.stuck_victims.remove(run);
        if !self.ending(&run.framework) {
            match self.preemption(run).cloned() {
                Some(preemption) => {
                    self.end_tasks_of(out, run, Reason::ContainerPreempted, &preemption.message)
                }
                None => self.end_tasks_of(out, run, reason, message),
            }
        }
        let command = self.durable.runs.get(&key).is_some_and(|facts| facts.spec.command);
        self.commit(out, Record::ExecutorEnded(run.clone()));
        if self.ending(&run.framework) {
            return self.end_framework_if_empty(out, &run.framework);
        }
        self.start_waiting(out, &key);
        if !command {
            self.report_exit_unless_run(out, key, status);
        }
    }

    /// Reports the end of an executor, unless a run of it still exists or awaits room.
    ///
    /// For the masters, the executor exists until this report. If tasks wait for a new run, `run_over` starts
    /// that run first, so the executor is not reported as ended in between.
    pub(crate) fn report_exit_unless_run(
        &mut self,
        out: &mut StepOutput,
        executor: ExecutorKey,
        status: i32,
    ) {
        let own = |facts: &crate::RunFacts| !facts.spec.command;
        if !self.durable.runs.get(&executor).is_some_and(own) && self.blocked_on(&executor).is_empty() {
            self.report_exit(out, executor, status);
        }
    }

    /// Reports the end of a run's tasks, except those that wait for a new run.
    fn end_tasks_of(&mut self, out: &mut StepOutput, run: &Run, reason: Reason, message: &str) {
        let waits = |key: &TaskKey| {
            self.deliveries.get(key).is_some_and(|delivery| delivery.stage == DeliveryStage::Waiting)
        };
        let open = |(key, task): &(&TaskKey, &crate::TaskFacts)| !task.state.is_terminal() && !waits(key);
        let keys: Vec<TaskKey> =
            self.durable.tasks_of(run).filter(open).map(|(key, _)| key.clone()).collect();
        for key in keys {
            let killed = self.deliveries.get(&key).is_some_and(|delivery| delivery.kill.is_some());
            let state = match reason {
                Reason::ExecutorReregistrationTimeout | Reason::AgentRestarted => TaskState::Gone,
                _ if killed => TaskState::Killed,
                Reason::ContainerPreempted => TaskState::Gone,
                _ => TaskState::Failed,
            };
            self.report(out, &key, state, Some(reason), message);
        }
    }

    /// Starts the next run of an executor for the tasks that waited for the end of the previous run.
    pub(crate) fn start_waiting(&mut self, out: &mut StepOutput, executor: &ExecutorKey) {
        if self.ending(&executor.framework) {
            return;
        }
        let waits = |(key, task): &(&TaskKey, &crate::TaskFacts)| {
            let waiting =
                self.deliveries.get(*key).is_some_and(|delivery| delivery.stage == DeliveryStage::Waiting);
            waiting && !task.awaits_room && task.executor.id == executor.executor && !task.state.is_terminal()
        };
        let tasks = self.durable.tasks_of_framework(&executor.framework).filter(waits);
        let mut waiting: Vec<(TaskKey, ExecutorSpec)> =
            tasks.map(|(key, task)| (key.clone(), task.executor.clone())).collect();
        waiting.sort_by_key(|(key, _)| key.launch);
        let Some((first, spec)) = waiting.first().cloned() else {
            return;
        };
        let container = match self.durable.tasks.get(&first).and_then(|task| task.container.as_ref()) {
            Some(never_started) => crate::deterministic_ids::next_container(executor, never_started),
            None => crate::deterministic_ids::container(executor, first.launch),
        };
        let joins =
            |(key, other): &(TaskKey, ExecutorSpec)| *key == first || (!spec.command && *other == spec);
        for (key, _) in waiting.into_iter().filter(joins) {
            self.commit(out, Record::Bound(key.clone(), container.clone()));
            if let Some(delivery) = self.deliveries.get_mut(&key) {
                delivery.stage = DeliveryStage::Queued;
            }
        }
        self.start_run(out, executor.run(&container), spec);
    }

    pub(crate) fn message_to_executor(&mut self, out: &mut StepOutput, executor: &ExecutorKey, data: Bytes) {
        if let Some(state) = self.runs.get(executor)
            && state.phase == RunPhase::Subscribed
        {
            out.executor(&executor.run(&state.container), ExecutorEvent::Message(data));
        }
    }

    pub(crate) fn message_to_scheduler(&mut self, out: &mut StepOutput, executor: ExecutorKey, data: Bytes) {
        if self.attached() {
            out.master(ToMaster::Message { executor, data });
        }
    }
}

pub(crate) fn owned((reason, message): (Reason, &str)) -> (Reason, Arc<str>) {
    (reason, message.into())
}

/// Describes a raw wait status for a status message.
fn describe(status: i32) -> String {
    let signal = status & 0x7f;
    match (status, signal) {
        (..0, _) => TERMINATED.to_owned(),
        (_, 0) => format!("{TERMINATED} (exited with status {})", (status >> 8) & 0xff),
        _ => format!("{TERMINATED} (ended by signal {signal})"),
    }
}

#[cfg(test)]
mod tests;

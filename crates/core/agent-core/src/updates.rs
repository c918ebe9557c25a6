//! Status updates. An update is stored before it is sent. Each task has one update in flight, which is
//! repeated until it is acknowledged.

use mesarch_types::{Millis, Reason, TaskKey, TaskState, UpdateUuid, backoff::doubled_millis};

use crate::{
    Agent, Body, ExecutorEvent, ExecutorKey, ExecutorUpdate, Record, Run, TaskFacts, ToMaster, Update,
    agent::StepOutput, deadlines::Deadline,
};

/// Maximum size of the unacknowledged updates of one framework on this agent, in bytes.
const BACKLOG_BYTES_MAX: usize = 128 << 20;
/// The same for all frameworks together, because a user can start many.
const ALL_BACKLOGS_BYTES_MAX: usize = 512 << 20;
const BACKLOG_FULL: &str = "The agent dropped the details of this update: the framework has 128 MiB of unacknowledged updates on the agent, or all have 512 MiB";
/// The limit does not apply to a task with fewer unacknowledged updates than this, unless an update exceeds
/// [`USUAL_BYTES`].
const USUAL_UPDATES: usize = 8;
/// Maximum size of a usual update, in bytes. Each update counts as at least this size, so the limit also
/// bounds their number.
const USUAL_BYTES: usize = 16 << 10;
/// Maximum number of tasks on the agent up to which usual updates are exempt. Ended tasks count until their
/// updates are acknowledged.
const USUAL_TASKS: usize = ALL_BACKLOGS_BYTES_MAX / (USUAL_UPDATES * USUAL_BYTES);

fn cost(update: &Update) -> usize {
    match &update.body {
        Body::Executor(status) => status.len().max(USUAL_BYTES),
        Body::Agent { .. } => USUAL_BYTES,
    }
}

impl Agent {
    /// Handles an update from an executor. The executor always receives ACKNOWLEDGED, also if the agent
    /// ignores the update.
    pub(crate) fn executor_update(&mut self, out: &mut StepOutput, run: &Run, update: ExecutorUpdate) {
        let Some(present) = self.present(run) else { return };
        present.used = true;
        let task = update.task.clone();
        let uuid = update.uuid;
        let state = update.state;
        // The agent reports the end of a victim itself, when no process of it is left.
        let is_end_of_victim = state.is_terminal() && self.preemption(run).is_some();
        if !is_end_of_victim && let Some(key) = self.wanted(run, &update) {
            if let Some(body) = self.body_within_limit(&key, update) {
                self.record(out, &key, Update { uuid, state, wall: out.now.wall, body });
            }
            if state.is_terminal() {
                self.limit_linger(out, run);
            }
        }
        out.executor(run, ExecutorEvent::Acknowledged(task, uuid));
    }

    /// Applies [`BACKLOG_BYTES_MAX`] and [`ALL_BACKLOGS_BYTES_MAX`]. Above them, only a state that is not
    /// queued yet is stored, without the executor's fields.
    fn body_within_limit(&self, key: &TaskKey, update: ExecutorUpdate) -> Option<Body> {
        let queued = &self.durable.tasks.get(key)?.updates;
        let is_usual = queued.len() < USUAL_UPDATES
            && update.status.len() <= USUAL_BYTES
            && self.durable.tasks.len() <= USUAL_TASKS;
        let backlog = |task: &TaskFacts| task.updates.iter().map(cost).sum::<usize>();
        let fits = || {
            let own: usize =
                self.durable.tasks_of_framework(&key.framework).map(|(_, task)| backlog(task)).sum();
            let all: usize = self.durable.tasks.values().map(backlog).sum();
            own + update.status.len() <= BACKLOG_BYTES_MAX
                && all + update.status.len() <= ALL_BACKLOGS_BYTES_MAX
        };
        if is_usual || fits() {
            return Some(Body::Executor(update.status));
        }
        let is_new = queued.iter().all(|known| known.state != update.state);
        is_new.then(|| Body::Agent { reason: None, message: BACKLOG_FULL.into() })
    }

    /// Finds the launch to which an update applies. Returns `None` if the update must be ignored.
    ///
    /// Ignored updates are: updates for a task of another run, repeated updates, updates after the terminal
    /// one, and updates of a removed framework. One run may have executed several launches of the same task
    /// id, one after the other. An earlier launch that has ended may still wait for its acknowledgement.
    fn wanted(&self, run: &Run, update: &ExecutorUpdate) -> Option<TaskKey> {
        let own = |(_, task): &(&TaskKey, &TaskFacts)| task.container.as_ref() == Some(&run.container);
        let mut own = self.durable.lives(&run.framework, &update.task).filter(own);
        if own.clone().any(|(_, task)| task.recent.contains(&update.uuid)) || self.ending(&run.framework) {
            return None;
        }
        own.find(|(_, task)| !task.state.is_terminal()).map(|(key, _)| key.clone())
    }

    /// Creates an update on behalf of the agent.
    pub(crate) fn report(
        &mut self,
        out: &mut StepOutput,
        key: &TaskKey,
        state: TaskState,
        reason: Option<Reason>,
        message: &str,
    ) {
        let uuid = crate::deterministic_ids::update_uuid(key, state);
        let body = Body::Agent { reason, message: message.into() };
        self.record(out, key, Update { uuid, state, wall: out.now.wall, body });
    }

    fn record(&mut self, out: &mut StepOutput, key: &TaskKey, update: Update) {
        self.commit(out, Record::Update(key.clone(), update));
        let first = self.durable.tasks.get(key).is_some_and(|task| task.updates.len() == 1);
        if first {
            self.send_head(out, key, self.config.repeat_first);
        }
    }

    /// Sends the oldest unacknowledged update if the agent is attached. The update is repeated after
    /// `interval`.
    pub(crate) fn send_head(&mut self, out: &mut StepOutput, key: &TaskKey, interval: Millis) {
        if !self.attached() || self.ending(&key.framework) {
            return;
        }
        let Some(task) = self.durable.tasks.get(key) else {
            return;
        };
        let Some(update) = task.updates.front().cloned() else {
            return;
        };
        let executor = ExecutorKey::new(&key.framework, &task.executor.id);
        let run = task.container.as_ref().map(|container| executor.run(container));
        out.master(ToMaster::Update { key: key.clone(), update, latest: task.state, run });
        self.set_repeat(key, Some((out.now.mono.saturating_add(interval), interval)));
    }

    pub(crate) fn set_repeat(&mut self, key: &TaskKey, repeat: Option<(Millis, Millis)>) {
        let Some(delivery) = self.deliveries.get_mut(key) else {
            return;
        };
        if let Some((old, _)) = std::mem::replace(&mut delivery.repeat, repeat) {
            self.deadlines.cancel(old, Deadline::Repeat(key.clone()));
        }
        if let Some((at, _)) = repeat {
            self.deadlines.set(at, Deadline::Repeat(key.clone()));
        }
    }

    pub(crate) fn repeat_due(&mut self, out: &mut StepOutput, key: &TaskKey, at: Millis) {
        let Some(delivery) = self.deliveries.get_mut(key) else {
            return;
        };
        let Some((_, interval)) = delivery.repeat.take_if(|(due, _)| *due == at) else {
            return;
        };
        let longer = doubled_millis(interval, self.config.repeat_max);
        self.send_head(out, key, longer);
    }

    /// Handles the committed acknowledgement of the oldest update: stores it, confirms it to the masters, and
    /// sends the next update.
    pub(crate) fn acknowledged(&mut self, out: &mut StepOutput, key: &TaskKey, uuid: UpdateUuid) {
        let Some(task) = self.durable.tasks.get(key) else {
            return out.master(ToMaster::Forgot { key: key.clone(), uuid });
        };
        if task.updates.front().is_none_or(|head| head.uuid != uuid) {
            // A repeated acknowledgement is confirmed again. All others refer to updates that were never
            // sent.
            if task.acknowledged == Some(uuid) {
                out.master(ToMaster::Forgot { key: key.clone(), uuid });
            }
            return;
        }
        self.set_repeat(key, None);
        self.commit(out, Record::Acknowledged(key.clone(), uuid));
        if self.durable.tasks.contains_key(key) {
            out.master(ToMaster::Forgot { key: key.clone(), uuid });
            return self.send_head(out, key, self.config.repeat_first);
        }
        self.deliveries.remove(key);
        self.remember_forgotten(out.now.mono, key.clone(), uuid);
        out.master(ToMaster::Forgot { key: key.clone(), uuid });
    }
}

#[cfg(test)]
mod tests;

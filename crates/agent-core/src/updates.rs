//! Status updates. An update is stored before it is sent. Each task has one update in flight, which is repeated until
//! it is acknowledged.

use mesarch_types::{Millis, Reason, TaskKey, TaskState, UpdateUuid};

use crate::{
    Agent, Body, ExecutorEvent, ExecutorKey, ExecutorUpdate, Record, Run, TaskFacts, ToMaster, Update,
    agent::StepOutput, deadlines::Deadline,
};

impl Agent {
    /// Handles an update from an executor. The executor always receives ACKNOWLEDGED, also if the agent ignores the
    /// update.
    pub(crate) fn executor_update(&mut self, out: &mut StepOutput, run: &Run, update: ExecutorUpdate) {
        let Some(state) = self.present(run) else { return };
        state.used = true;
        let (task, uuid) = (update.task.clone(), update.uuid);
        if let Some(key) = self.wanted(run, &update) {
            let ends = update.state.is_terminal();
            let body = Body::Executor(update.status);
            self.record(out, &key, Update { uuid, state: update.state, wall: out.now.wall, body });
            if ends {
                self.limit_linger(out, run);
            }
        }
        out.executor(run, ExecutorEvent::Acknowledged(task, uuid));
    }

    /// Finds the launch to which an update applies. Returns `None` if the update must be ignored.
    ///
    /// Ignored updates are: updates for a task of another run, repeated updates, updates after the terminal one, and
    /// updates of a removed framework. One run may have executed several launches of the same task id, one after the
    /// other. An earlier launch that has ended may still wait for its acknowledgement.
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

    /// Sends the oldest unacknowledged update if the agent is attached. The update is repeated after `interval`.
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
        let longer = Millis(interval.0.saturating_mul(2)).min(self.config.repeat_max);
        self.send_head(out, key, longer);
    }

    /// Handles the committed acknowledgement of the oldest update: stores it, confirms it to the masters, and sends the
    /// next update.
    pub(crate) fn acknowledged(&mut self, out: &mut StepOutput, key: &TaskKey, uuid: UpdateUuid) {
        let Some(task) = self.durable.tasks.get(key) else {
            return out.master(ToMaster::Forgot { key: key.clone(), uuid });
        };
        if task.updates.front().is_none_or(|head| head.uuid != uuid) {
            // A repeated acknowledgement is confirmed again. All others refer to updates that were never sent.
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

//! The handshake with a new leader: a digest of all settled tasks and a short list of the others.

use std::collections::BTreeMap;

use bytes::Bytes;
use mesarch_types::{
    AgentId, FencingToken, FrameworkId, LaunchId, LogPosition, Millis, ResourceVersion, TaskKey, TaskState,
    UpdateUuid,
    digest::{DIGEST_FORM, SetHash, task_hash},
};

use crate::{
    Agent, ExecutorKey, LinkRefusal, Output, Record, ResourceFacts, TaskFacts, ToMaster,
    agent::{Exit, LinkState, StepOutput},
};

/// Maximum number of tasks that an Attach message lists. If there are more, the agent sends an inventory.
pub const LISTED_MAX: usize = 256;

/// Maximum number of unconfirmed executor ends that are kept. If there are more, the next link sends an
/// inventory.
pub(crate) const EXITS_MAX: usize = 4096;

/// The first message on a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The agent's id. `None` asks the masters to assign one.
    pub agent: Option<AgentId>,
    /// Version of the digest format.
    pub digest_form: u32,
    /// Digest over the tasks that are not in `listed`.
    pub digest: SetHash,
    /// Tasks whose state may differ between agent and masters. Empty if `inventory_wanted` is set.
    pub listed: Vec<TaskKey>,
    /// The digest is not sufficient, so the leader must request the inventory.
    pub inventory_wanted: bool,
    /// The highest fence that the agent has accepted.
    pub highest: Option<FencingToken>,
    /// The newest log entry that the agent has obeyed. Masters that lack it have lost history.
    pub obeyed: LogPosition,
    /// Version of the resource changes that the agent has stored. The default value if it has never received
    /// any, or if it has not wiped all destroyed volumes yet.
    pub stored: ResourceVersion,
}

/// All tasks, executors and frameworks that the agent runs or whose last update is not acknowledged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inventory {
    /// All tasks except those that were killed before their description arrived.
    pub tasks: Vec<InventoryTask>,
    /// Executors of frameworks, without command executors: the framework and the `mesos.v1.ExecutorInfo`.
    pub executors: Vec<(FrameworkId, Bytes)>,
    /// The frameworks, each with its `mesos.v1.FrameworkInfo`.
    pub frameworks: Vec<(FrameworkId, Bytes)>,
    /// The newest launch that the agent has accepted. Launches up to this one that are not listed have ended.
    pub newest: LaunchId,
    /// Operations applied to the agent's resources, if the agent has ever received any.
    pub resources: Option<ResourceFacts>,
}

/// The agent's record of a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InventoryTask {
    /// Identifies the launch.
    pub key: TaskKey,
    /// `mesos.v1.TaskInfo`.
    pub info: Bytes,
    /// The newest known state.
    pub state: TaskState,
    /// The last acknowledged update.
    pub acknowledged: Option<UpdateUuid>,
}

impl Agent {
    pub(crate) fn link_opened(&mut self, out: &mut StepOutput, number: u64) {
        if self.link.is_some_and(|newest| newest.number >= number) {
            return;
        }
        self.link = Some(LinkState { number, attached: false });
        self.unordered_endings =
            self.durable.frameworks.keys().filter(|id| self.ending(id)).cloned().collect();
        out.master(ToMaster::Hello(Box::new(self.hello())));
    }

    pub(crate) fn link_closed(&mut self, out: &mut StepOutput, number: u64) {
        if self.link.take_if(|link| link.number == number).is_some_and(|link| link.attached) {
            self.drop_settled(out.now.mono);
        }
    }

    /// Builds the first message of a link from the digest and the unsettled tasks.
    fn hello(&self) -> Hello {
        let mut digest = SetHash::default();
        let mut listed: Vec<TaskKey> = Vec::new();
        for (key, task) in &self.durable.tasks {
            if quiescent(task) {
                digest.insert(task_hash(&key.framework, &key.task, key.launch, task.acknowledged));
            } else {
                listed.push(key.clone());
            }
        }
        let inventory_wanted = listed.len() > LISTED_MAX || self.must_send_inventory;
        if inventory_wanted {
            listed.clear();
        }
        let agent = self.durable.agent.clone();
        Hello {
            agent,
            digest_form: DIGEST_FORM,
            digest,
            listed,
            inventory_wanted,
            highest: self.durable.fence,
            obeyed: self.durable.obeyed,
            stored: self.confirmed_resources(),
        }
    }

    /// Lists all tasks, executors and frameworks that the agent runs or whose last update is not
    /// acknowledged.
    pub fn inventory(&self) -> Inventory {
        let known = self.durable.tasks.iter().filter(|(_, task)| !task.info.is_empty());
        let tasks = known.map(|(key, task)| InventoryTask {
            key: key.clone(),
            info: task.info.clone(),
            state: task.state,
            acknowledged: task.acknowledged,
        });
        // The masters must keep the resources of an executor that awaits room.
        let blocked = self.blocked.values().map(|launch| (&launch.executor, &launch.spec));
        let running = self.durable.runs.iter().map(|(key, run)| (key, &run.spec));
        let own: BTreeMap<_, _> = blocked.chain(running).filter(|(_, spec)| !spec.command).collect();
        let frameworks = self.durable.frameworks.iter();
        Inventory {
            tasks: tasks.collect(),
            executors: own.iter().map(|(key, spec)| (key.framework.clone(), spec.info.clone())).collect(),
            frameworks: frameworks.map(|(id, facts)| (id.clone(), facts.spec.info.clone())).collect(),
            newest: self.durable.newest,
            resources: Some(self.durable.resources.clone())
                .filter(|facts| *facts != ResourceFacts::default()),
        }
    }

    /// Handles the leader's confirmation. The agent repeats messages that may be lost, and sends the oldest
    /// update of each task.
    pub(crate) fn attach(&mut self, out: &mut StepOutput, agent: AgentId) {
        let Some(link) = &mut self.link else { return };
        match &self.durable.agent {
            Some(own) if *own != agent => {
                let number = link.number;
                out.outputs.push(Output::CloseLink { link: number, why: LinkRefusal::OtherAgent });
                return;
            }
            _ => link.attached = true,
        }
        if self.durable.agent.is_none() {
            self.commit(out, Record::Identity(agent));
        }
        self.must_send_inventory = false;
        self.resend_pending(out);
        let keys: Vec<TaskKey> = self.durable.tasks.keys().cloned().collect();
        for key in keys {
            self.send_head(out, &key, self.config.repeat_first);
        }
    }

    fn resend_pending(&mut self, out: &mut StepOutput) {
        for (executor, Exit { newest, status }) in &self.exited {
            let executor = executor.clone();
            let newest = *newest;
            let status = *status;
            out.outputs.push(Output::ToMaster(ToMaster::ExecutorExited { executor, newest, status }));
        }
        for (at, key, uuid) in &mut self.forgotten {
            *at = out.now.mono;
            out.outputs.push(Output::ToMaster(ToMaster::Forgot { key: key.clone(), uuid: *uuid }));
        }
    }

    /// Reports that an executor has no run left and none planned. The report is repeated on every link until
    /// the masters confirm it.
    ///
    /// Launches arrive in order. The newest accepted launch therefore tells the masters which launches for
    /// this executor were still on their way. Those start another run, to which this report does not apply.
    pub(crate) fn report_exit(&mut self, out: &mut StepOutput, executor: ExecutorKey, status: i32) {
        let newest = self.durable.newest;
        if self.attached() {
            out.master(ToMaster::ExecutorExited { executor: executor.clone(), newest, status });
        }
        self.exited.insert(executor, Exit { newest, status });
        if self.exited.len() > EXITS_MAX {
            self.exited.pop_first();
            self.must_send_inventory = true;
        }
    }

    pub(crate) fn exit_noted(&mut self, executor: &ExecutorKey, newest: LaunchId) {
        if self.exited.get(executor).is_some_and(|exit| exit.newest == newest) {
            self.exited.remove(executor);
        }
    }

    pub(crate) fn remember_forgotten(&mut self, now: Millis, key: TaskKey, uuid: UpdateUuid) {
        if self.attached() {
            self.drop_settled(now);
        }
        self.forgotten.push_back((now, key, uuid));
        // If the masters miss some of these entries, the digests differ and the leader requests an inventory.
        // The bound is safe, because the masters repeat acknowledgements that were not confirmed.
        if self.forgotten.len() > LISTED_MAX + 1 {
            self.forgotten.pop_front();
        }
    }

    /// Removes entries that were sent long enough ago to have arrived.
    ///
    /// Call this only while the agent is attached or when its link closes, because time without a link does
    /// not prove delivery.
    fn drop_settled(&mut self, now: Millis) {
        let settled = now.saturating_sub(self.config.in_flight_window);
        while self.forgotten.pop_front_if(|(at, ..)| *at < settled).is_some() {}
    }
}

/// Returns true if agent and masters agree on the task unless a message was lost: all its updates are
/// acknowledged.
fn quiescent(task: &TaskFacts) -> bool {
    task.updates.is_empty() && task.acknowledged.is_some()
}

#[cfg(test)]
mod tests;

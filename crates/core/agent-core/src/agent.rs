//! The agent's state and the dispatch of each input to its handler.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use mesarch_types::{
    AgentId, ContainerId, ExecutorId, FencingToken, FrameworkId, LaunchId, LogPosition, Millis, Reason,
    Resources, TaskKey,
};

use crate::{
    DurableState, ExecutorEvent, ExecutorKey, Input, LinkRefusal, MasterMessage, Now, Output, Record, Run,
    ToMaster,
    deadlines::{Deadline, Deadlines},
    room::BlockedLaunch,
};

/// The size of the agent, and its timeouts and intervals in milliseconds.
#[derive(Clone, Debug)]
pub struct Config {
    /// The resources that the agent reports to the masters.
    pub total: Resources,
    /// Maximum time from the start of an executor to its first SUBSCRIBE, and from a restart of the agent to
    /// the next SUBSCRIBE of an executor. The end of an executor's process is noticed earlier.
    pub registration_timeout: Millis,
    /// Time until an unacknowledged update is repeated for the first time. The interval doubles with each
    /// repetition.
    pub repeat_first: Millis,
    /// Maximum interval between repetitions of an update.
    pub repeat_max: Millis,
    /// Maximum time that the command executor may keep running after its task has ended.
    pub linger_max: Millis,
    /// Messages sent less than this time before a link broke may be lost, so the agent sends them again on
    /// the next link.
    pub in_flight_window: Millis,
    /// Returns true if a `mesos.v1.TaskInfo` is a rank of a gang. This crate decodes no protobuf.
    pub is_gang_rank: fn(&[u8]) -> bool,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            total: Resources::default(),
            registration_timeout: Millis::from_secs(60),
            repeat_first: Millis::from_secs(10),
            repeat_max: Millis::from_secs(600),
            linger_max: Millis::from_secs(60),
            in_flight_window: Millis::from_secs(2),
            is_gang_rank: |_| false,
        }
    }
}

/// State machine of one agent.
#[derive(Clone, Debug)]
pub struct Agent {
    pub(crate) config: Config,
    pub(crate) durable: DurableState,
    pub(crate) link: Option<LinkState>,
    pub(crate) deliveries: BTreeMap<TaskKey, DeliveryState>,
    pub(crate) runs: BTreeMap<ExecutorKey, RunState>,
    pub(crate) deadlines: Deadlines,
    /// Launches that await room, by the launch id of their first task.
    pub(crate) blocked: BTreeMap<LaunchId, BlockedLaunch>,
    /// Victims that have not ended although they were killed.
    pub(crate) stuck_victims: BTreeSet<Run>,
    /// Recently removed tasks that the masters may not know to be removed, oldest first.
    pub(crate) forgotten: VecDeque<(Millis, TaskKey, mesarch_types::UpdateUuid)>,
    /// Ended executors that the masters have not confirmed yet, at most
    /// [`EXITS_MAX`](crate::attach::EXITS_MAX).
    pub(crate) exited: BTreeMap<ExecutorKey, Exit>,
    /// The next link must send the full inventory, because the masters may have missed the end of an
    /// executor. Set after a restart and when `exited` overflows.
    pub(crate) must_send_inventory: bool,
    /// Frameworks that were already ending when the link opened, and whose removal the leader has not ordered
    /// since. An interrupted shutdown of the agent ends frameworks that the masters still have.
    pub(crate) unordered_endings: BTreeSet<FrameworkId>,
    /// Set once this agent is shut down.
    pub(crate) ended: Option<crate::Shutdown>,
}

/// The end of an executor that has no run left and none planned.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Exit {
    /// The newest launch that the agent had accepted when the executor ended.
    pub(crate) newest: LaunchId,
    /// Raw wait status, or −1 if unknown.
    pub(crate) status: i32,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct LinkState {
    pub(crate) number: u64,
    pub(crate) attached: bool,
}

/// Delivery state of a task and of its oldest unacknowledged update. It is not stored.
#[derive(Clone, Debug)]
pub(crate) struct DeliveryState {
    pub(crate) stage: DeliveryStage,
    /// The kill policy, if a kill was requested. The kill is sent again if the executor subscribes again.
    pub(crate) kill: Option<Bytes>,
    /// The time of the next repetition of the oldest update, and the interval before it.
    pub(crate) repeat: Option<(Millis, Millis)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DeliveryStage {
    /// The task waits for room, or for the end of an earlier run of its executor.
    Waiting,
    /// The task's executor run has not subscribed yet.
    Queued,
    /// LAUNCH was sent, or may have been sent before a restart.
    Sent,
}

/// State of one executor run. It is not stored.
#[derive(Clone, Debug)]
pub(crate) struct RunState {
    pub(crate) container: ContainerId,
    pub(crate) phase: RunPhase,
    /// The time at which the run is killed if it is still in this phase.
    pub(crate) deadline: Option<Millis>,
    /// The reason for killing the run, reported for the tasks that end with it.
    pub(crate) why: Option<(Reason, Arc<str>)>,
    /// Set when the executor has reported the state of a task. Its first launch may not have reached it.
    pub(crate) used: bool,
    /// Set while an ending run waits for its executor to subscribe again and receive SHUTDOWN.
    pub(crate) is_shutdown_pending: bool,
    /// The time that a command executor has for the kill of its task, once it has received that.
    pub(crate) kill_within: Option<Millis>,
    /// For a victim, the time at which its grace period ends at the latest.
    pub(crate) victim_deadline: Option<Millis>,
}

/// Phase of an executor run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunPhase {
    /// The process is being started and has never subscribed.
    Starting,
    /// The run is from before a restart of the agent and has not subscribed again.
    Recovering,
    /// The executor has an event stream.
    Subscribed,
    /// The executor has lost its event stream. Its process may still run.
    Disconnected,
    /// The executor was asked to shut down, or is being killed.
    Ending,
}

/// State of an executor run, as the executor API needs it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunView {
    /// The executor run.
    pub run: Run,
    /// The current phase.
    pub phase: RunPhase,
}

/// Collects the outputs of one step, in order.
pub(crate) struct StepOutput {
    pub(crate) now: Now,
    pub(crate) outputs: Vec<Output>,
}

impl StepOutput {
    pub(crate) fn master(&mut self, message: ToMaster) {
        self.outputs.push(Output::ToMaster(message));
    }

    pub(crate) fn executor(&mut self, run: &Run, event: ExecutorEvent) {
        self.outputs.push(Output::ToExecutor(run.clone(), event));
    }
}

impl Agent {
    /// Creates an agent without state, for the first start in an empty work directory.
    pub fn new(config: Config) -> Self {
        Self {
            config,
            durable: DurableState::default(),
            link: None,
            deliveries: BTreeMap::new(),
            runs: BTreeMap::new(),
            deadlines: Deadlines::default(),
            blocked: BTreeMap::new(),
            stuck_victims: BTreeSet::new(),
            forgotten: VecDeque::new(),
            exited: BTreeMap::new(),
            must_send_inventory: false,
            unordered_endings: BTreeSet::new(),
            ended: None,
        }
    }

    /// Processes one input and returns the outputs, which the shell must perform in order (see the guarantees
    /// of the crate).
    pub fn step(&mut self, now: Now, input: Input) -> Vec<Output> {
        let mut out = StepOutput { now, outputs: Vec::new() };
        match input {
            Input::LinkOpened { link } => self.link_opened(&mut out, link),
            Input::LinkClosed { link } => self.link_closed(&mut out, link),
            Input::Master { link, fence, index, message } => {
                self.handle_master_message(&mut out, link, fence, index, message)
            }
            Input::LaunchFailed { run, message } => self.launch_failed(&mut out, &run, &message),
            Input::LaunchAbandoned { run, tasks, message } => {
                self.launch_abandoned(&mut out, &run, &tasks, &message);
            }
            Input::ExecutorSubscribed { run, resume } => self.subscribed(&mut out, &run, resume),
            Input::ExecutorStreamClosed { run } => self.stream_closed(&run),
            Input::ExecutorUpdate { run, update } => self.executor_update(&mut out, &run, update),
            Input::ExecutorMessage { executor, data } => self.message_to_scheduler(&mut out, executor, data),
            Input::LimitExceeded { run, reason, message } => {
                self.limit_exceeded(&mut out, &run, (reason, message));
            }
            Input::ExecutorNeverStarted { run } => self.never_started(&mut out, &run),
            Input::ExecutorEndedByReboot { run } => self.ended_by_reboot(&mut out, &run),
            Input::ExecutorExited { run, status } => self.executor_exited(&mut out, &run, status),
            Input::VolumesWiped(volumes) => self.volumes_wiped(&mut out, &volumes),
            Input::Shutdown(reason) => self.shut_down(&mut out, reason),
            Input::Timer => self.handle_due_deadlines(&mut out),
        }

        self.review_blocked(&mut out);
        out.outputs
    }

    /// The time at which the shell must send the next [`Input::Timer`].
    pub fn next_wake(&self) -> Option<Millis> {
        self.deadlines.next()
    }

    /// The state that survives a restart.
    pub fn durable(&self) -> &DurableState {
        &self.durable
    }

    /// The stored state of a copy of the agent, for removing what a reader may not see. The copy must not
    /// take steps.
    pub fn durable_for_readers(&mut self) -> &mut DurableState {
        &mut self.durable
    }

    /// Returns records that rebuild the durable state, for a compacted checkpoint.
    pub fn snapshot(&self) -> Vec<Record> {
        self.durable.snapshot()
    }

    /// The id that the cluster assigned to this agent.
    pub fn id(&self) -> Option<&AgentId> {
        self.durable.agent.as_ref()
    }

    /// Returns true while the agent is attached to a leader.
    pub fn attached(&self) -> bool {
        self.link.is_some_and(|link| link.attached)
    }

    /// The current run of an executor.
    pub fn run(&self, framework: &FrameworkId, executor: &ExecutorId) -> Option<RunView> {
        let key = ExecutorKey::new(framework, executor);
        let state = self.runs.get(&key)?;
        Some(RunView { run: key.run(&state.container), phase: state.phase })
    }

    /// All executor runs.
    pub fn runs(&self) -> impl Iterator<Item = RunView> + '_ {
        self.runs.iter().map(|(key, state)| RunView { run: key.run(&state.container), phase: state.phase })
    }

    /// The reason for the shutdown, once this agent is shut down and all executors have ended.
    pub fn ended(&self) -> Option<&crate::Shutdown> {
        if self.runs.is_empty() { self.ended.as_ref() } else { None }
    }

    fn shut_down(&mut self, out: &mut StepOutput, reason: crate::Shutdown) {
        self.ended = Some(reason);
        let frameworks: Vec<FrameworkId> = self.durable.frameworks.keys().cloned().collect();
        for framework in &frameworks {
            self.shutdown_framework(out, framework);
        }
    }

    /// Applies a record to the durable state and requests that it is stored.
    pub(crate) fn commit(&mut self, out: &mut StepOutput, record: Record) {
        self.durable.apply(&record);
        out.outputs.push(Output::Persist(record));
    }

    fn handle_master_message(
        &mut self,
        out: &mut StepOutput,
        link: u64,
        fence: FencingToken,
        index: u64,
        message: MasterMessage,
    ) {
        if self.ended.is_some() || self.link.is_none_or(|newest| newest.number != link) {
            return;
        }
        if let Err(why) = self.check_fencing_token(out, fence) {
            out.outputs.push(Output::CloseLink { link, why });
            return;
        }

        let position = LogPosition { incarnation: fence.incarnation, term: fence.term, index };
        if index > 0 && message.is_order() && position > self.durable.obeyed {
            self.commit(out, Record::Obeyed(position));
        }

        match message {
            MasterMessage::Attached(agent) => self.attach(out, agent),
            MasterMessage::InventoryRequest => out.master(ToMaster::Inventory(self.inventory())),
            MasterMessage::Resources(facts) => self.store_resources(out, facts),
            MasterMessage::RunTask(launch) => self.run_task(out, *launch),
            MasterMessage::RunTaskGroup(group) => self.run_group(out, group),
            MasterMessage::KillTask { key, policy, grace } => {
                self.kill_task(out, &key, policy);
                self.limit_kill(out, &key, grace);
            }
            MasterMessage::PreemptTask { key, message } => self.preempt_task(out, &key, &message),
            MasterMessage::PreemptExecutor { executor, message } => {
                self.preempt_executor(out, &executor, &message)
            }
            MasterMessage::Acknowledged { key, uuid } => self.acknowledged(out, &key, uuid),
            MasterMessage::ShutdownExecutor(executor) => self.shutdown_executor(out, &executor),
            MasterMessage::ShutdownFramework(framework) => {
                self.unordered_endings.remove(&framework);
                self.shutdown_framework(out, &framework);
            }
            MasterMessage::Shutdown(reason) => self.shut_down(out, reason),
            MasterMessage::Message { executor, data } => self.message_to_executor(out, &executor, data),
            MasterMessage::ExecutorExitNoted { executor, newest } => self.exit_noted(&executor, newest),
        }
    }

    /// Checks the fence of a message. A higher fence is stored; a lower one or one of another cluster is
    /// refused.
    fn check_fencing_token(&mut self, out: &mut StepOutput, fence: FencingToken) -> Result<(), LinkRefusal> {
        match &self.durable.fence {
            Some(highest) if highest.cluster != fence.cluster => return Err(LinkRefusal::OtherCluster),
            Some(highest) if !fence.admits_after(highest) => return Err(LinkRefusal::StaleLeader),
            Some(highest) if *highest == fence => return Ok(()),
            _ => {}
        }

        self.commit(out, Record::Fence(fence));
        Ok(())
    }

    fn handle_due_deadlines(&mut self, out: &mut StepOutput) {
        while let Some((at, deadline)) = self.deadlines.pop_due(out.now.mono) {
            match deadline {
                Deadline::Repeat(key) => self.repeat_due(out, &key, at),
                Deadline::Run(key) => self.run_due(out, &key, at),
                Deadline::Victim(run) => self.victim_due(run),
                // Each step ends with a review of the blocked launches.
                Deadline::Room => {}
            }
        }
    }

    pub(crate) fn ending(&self, framework: &FrameworkId) -> bool {
        self.durable.frameworks.get(framework).is_some_and(|facts| facts.ending)
    }
}

#[cfg(test)]
mod tests;

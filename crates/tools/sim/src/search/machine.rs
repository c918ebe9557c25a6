//! The steps of the agent and of the executor.

use mesarch_agent_core::{
    Agent, Config, ExecutorEvent, ExecutorUpdate, Input, Now, Output, Record, Resume, Run,
};
use mesarch_proto::mesos::v1::TaskStatus;
use mesarch_types::{Millis, TaskState, UpdateUuid, WallMillis};
use prost::Message;

use super::{
    Shared,
    system::{Step, System, TASK},
};
use crate::{
    convert,
    host::Host,
    invariants::{Violation, require},
};

/// The agent's clock stands still.
const NOW: Now = Now { mono: Millis::ZERO, wall: WallMillis(0) };

/// The process of a command executor.
#[derive(Clone, Debug)]
pub(super) struct Executor {
    run: Run,
    is_subscribed: bool,
    /// The state of its task, once the launch has arrived.
    pub(super) task: Option<TaskState>,
    /// True until an update of the task is acknowledged.
    is_task_fresh: bool,
    must_kill: bool,
    must_exit: bool,
    unacknowledged: Vec<ExecutorUpdate>,
}

impl Executor {
    pub(super) fn possible_steps(&self) -> Vec<Step> {
        let has_ended = self.task.is_some_and(TaskState::is_terminal);
        let conditions = [
            (Step::ExecutorSubscribes, !self.is_subscribed),
            (Step::ExecutorStartsTask, self.task == Some(TaskState::Staging)),
            (Step::ExecutorKillsTask, self.must_kill && self.task.is_some() && !has_ended),
            (Step::ExecutorExits, self.must_exit || (has_ended && self.unacknowledged.is_empty())),
            (Step::TaskFinishes, self.task == Some(TaskState::Running)),
        ];
        conditions.into_iter().filter(|(_, is_possible)| *is_possible).map(|(step, _)| step).collect()
    }
}

pub(super) fn host() -> Host {
    Host { total: convert::resources("cpus:1;mem:128"), ..Host::default() }
}

pub(super) fn recover(disk: Vec<Record>) -> (Agent, Vec<Output>) {
    Agent::recover(Config { total: host().total, ..Config::default() }, NOW, disk)
}

impl System {
    fn step_agent(&mut self, input: Input) {
        let outputs = self.agent.get_mut().step(NOW, input);
        self.queue_outputs(outputs);
    }

    /// The records of a step are on disk before any of its other outputs is carried out.
    fn queue_outputs(&mut self, outputs: Vec<Output>) {
        for output in outputs {
            match output {
                Output::Persist(Record::Update(key, update)) => {
                    self.history.updates.stored(&key, update.uuid)
                }
                Output::ToMaster(message) if self.is_connected => self.to_leader.push_back(message),
                Output::CloseLink { .. } => {
                    self.dead_link = Some(self.link);
                    self.close_link();
                }
                Output::ToExecutor(_, ExecutorEvent::Subscribed) => {}
                Output::StartExecutor(_) | Output::ToExecutor(..) | Output::KillExecutor(_) => {
                    self.to_executor.push_back(output);
                }
                Output::Persist(_) | Output::ToMaster(_) | Output::Volumes { .. } => {}
            }
        }
    }

    pub(super) fn agent_connects(&mut self) {
        self.link += 1;
        self.is_connected = true;
        self.step_agent(Input::LinkOpened { link: self.link });
    }

    pub(super) fn close_link(&mut self) {
        self.to_leader.clear();
        self.to_agent.clear();
        if std::mem::take(&mut self.is_connected) {
            self.step_agent(Input::LinkClosed { link: self.link });
        }
    }

    pub(super) fn agent_receives(&mut self) {
        if let Some(input) = self.to_agent.pop_front() {
            self.step_agent(input);
        }
    }

    pub(super) fn agent_restarts(&mut self) {
        self.bounds.agent_restarts -= 1;
        if self.is_connected {
            self.dead_link = Some(self.link);
        }
        self.close_link();
        self.to_executor.clear();

        let (agent, outputs) = recover(self.agent.get().snapshot());
        let runs: Vec<Run> = agent.runs().map(|view| view.run).collect();
        self.agent = Shared::new(agent);
        self.queue_outputs(outputs);

        if let Some(executor) = &mut self.executor {
            executor.is_subscribed = false;
        }
        for run in runs {
            let is_about_to_start =
                |output: &Output| matches!(output, Output::StartExecutor(start) if start.run == run);
            if self.executor.is_none() && !self.to_executor.iter().any(is_about_to_start) {
                self.step_agent(Input::ExecutorExited { run, status: -1 });
            }
        }
    }

    pub(super) fn agent_acts(&mut self) -> Result<(), Violation> {
        match self.to_executor.pop_front() {
            Some(Output::StartExecutor(start)) => {
                require(self.executor.is_none(), "a launch runs at most once", "a second executor")?;
                self.executor = Some(Executor {
                    run: start.run,
                    is_subscribed: false,
                    task: None,
                    is_task_fresh: false,
                    must_kill: false,
                    must_exit: false,
                    unacknowledged: Vec::new(),
                });
            }
            Some(Output::KillExecutor(_)) => self.executor_exits(),
            Some(Output::ToExecutor(_, event)) => return self.executor_receives(event),
            _ => {}
        }
        Ok(())
    }

    // The executor.

    fn executor_receives(&mut self, event: ExecutorEvent) -> Result<(), Violation> {
        let Some(executor) = self.executor.as_mut().filter(|executor| executor.is_subscribed) else {
            return Ok(());
        };

        match event {
            ExecutorEvent::Launch(_) | ExecutorEvent::LaunchGroup(_) => {
                let has_started = std::mem::replace(&mut self.history.has_started, true);
                require(!has_started, "a launch runs at most once", "a second start of the task")?;
                executor.task = Some(TaskState::Staging);
                executor.is_task_fresh = true;
            }
            ExecutorEvent::Kill(..) => executor.must_kill = true,
            ExecutorEvent::Shutdown => executor.must_exit = true,
            ExecutorEvent::Acknowledged(_, uuid) => {
                executor.unacknowledged.retain(|update| update.uuid != uuid);
                executor.is_task_fresh = false;
            }
            ExecutorEvent::Subscribed | ExecutorEvent::Message(_) => {}
        }
        Ok(())
    }

    pub(super) fn executor_subscribes(&mut self) {
        let Some(executor) = &mut self.executor else { return };
        executor.is_subscribed = true;

        let tasks = if executor.is_task_fresh { vec![TASK.into()] } else { Vec::new() };
        let resume = Resume { tasks, updates: executor.unacknowledged.clone() };
        let run = executor.run.clone();
        self.step_agent(Input::ExecutorSubscribed { run, resume });
    }

    pub(super) fn executor_reports(&mut self, state: TaskState) {
        let Some(executor) = &mut self.executor else { return };
        executor.task = Some(state);

        // The task has each state at most once.
        let uuid = UpdateUuid([0xe0 + state as u8; 16]);
        let status = TaskStatus::default().encode_to_vec().into();
        let update = ExecutorUpdate { task: TASK.into(), uuid, state, status };
        executor.unacknowledged.push(update.clone());
        if executor.is_subscribed {
            let run = executor.run.clone();
            self.step_agent(Input::ExecutorUpdate { run, update });
        }
    }

    pub(super) fn executor_exits(&mut self) {
        if let Some(executor) = self.executor.take() {
            self.step_agent(Input::ExecutorExited { run: executor.run, status: 0 });
        }
    }
}

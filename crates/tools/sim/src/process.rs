//! Simulated executors. They are separate processes and survive the agent.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mesarch_agent_core::{ExecutorEvent, ExecutorUpdate, Input, Resume, Run, StartExecutor};
use mesarch_proto::{mesos::v1::TaskStatus, report::InstanceReport};
use mesarch_types::{TaskId, TaskState, UpdateUuid};
use prost::Message;

use crate::{
    convert::{self, Program},
    event::{Act, Event},
    stacks::{BROKEN, DATA_PATH, JOB},
    world::{Workload, World},
};

pub(crate) struct Process {
    /// True for the built-in command executor, which ends after its only task.
    command: bool,
    /// True if the event stream is open.
    pub(crate) subscribed: bool,
    tasks: BTreeMap<TaskId, TaskState>,
    /// Tasks without any acknowledged update.
    fresh: BTreeSet<TaskId>,
    unacknowledged: Vec<ExecutorUpdate>,
    /// The program of its only task, if that is an instance of a stack.
    program: Option<Program>,
}

impl Process {
    fn is_idle(&self) -> bool {
        self.tasks.values().all(|state| state.is_terminal()) && self.unacknowledged.is_empty()
    }

    /// The instance of a stack, from its start to its end.
    pub(crate) fn running_instance(&self) -> Option<(&TaskId, &Program)> {
        let (task, _) = self.tasks.iter().find(|(_, state)| !state.is_terminal())?;
        Some((task, self.program.as_ref()?))
    }
}

impl World {
    pub(crate) fn start_executor(&mut self, agent: usize, start: StartExecutor) {
        let process = Process {
            command: start.executor.command,
            subscribed: false,
            tasks: BTreeMap::new(),
            fresh: BTreeSet::new(),
            unacknowledged: Vec::new(),
            program: None,
        };
        self.hosts[agent].processes.insert(start.run.clone(), process);
        self.act(agent, &start.run, 5, 300, Act::Subscribe);
    }

    pub(crate) fn act(&mut self, agent: usize, run: &Run, low: u64, high: u64, act: Act) {
        self.soon(low, high, Event::Executor { agent, run: run.clone(), act });
    }

    pub(crate) fn executor_acts(&mut self, agent: usize, run: &Run, act: Act) {
        match act {
            Act::Subscribe => self.subscribe_executor(agent, run),
            Act::Advance(task, state) => self.advance(agent, run, task, state, None),
            Act::Check(task, is_healthy) => {
                self.advance(agent, run, task, TaskState::Running, Some(is_healthy))
            }
            Act::Exit => self.exit(agent, run),
            Act::ExitIfIdle if self.hosts[agent].processes.get(run).is_some_and(Process::is_idle) => {
                self.exit(agent, run)
            }
            Act::ExitIfIdle => {}
            Act::Reaped => self.agent_step(agent, Input::ExecutorExited { run: run.clone(), status: 0 }),
        }
    }

    /// Ends the process. The agent notices this a moment later.
    pub(crate) fn exit(&mut self, agent: usize, run: &Run) {
        self.hosts[agent].processes.remove(run);
        self.end_work(run, None, TaskState::Killed);
        self.act(agent, run, 1, 20, Act::Reaped);
    }

    fn subscribe_executor(&mut self, agent: usize, run: &Run) {
        let host = &mut self.hosts[agent];
        let Some(process) = host.processes.get_mut(run).filter(|_| host.core.is_some()) else {
            return;
        };
        process.subscribed = true;
        let tasks = process.fresh.iter().cloned().collect();
        let resume = Resume { tasks, updates: process.unacknowledged.clone() };
        self.agent_step(agent, Input::ExecutorSubscribed { run: run.clone(), resume });
    }

    fn advance(&mut self, agent: usize, run: &Run, task: TaskId, state: TaskState, healthy: Option<bool>) {
        let mut uuid = [0xee; 16];
        uuid[..8].copy_from_slice(&self.fresh().to_le_bytes());
        let Some(process) = self.hosts[agent].processes.get_mut(run) else {
            return;
        };
        let Some(now) = process.tasks.get_mut(&task) else {
            return;
        };
        let goes_on = !now.is_terminal()
            && (state != TaskState::Running || *now == TaskState::Staging || healthy.is_some());
        if !goes_on {
            return;
        }
        *now = state;
        let has_image = process.program.as_ref().is_some_and(|program| program.has_image);
        let data = (has_image && state == TaskState::Running).then(|| {
            InstanceReport { anonymous_volumes: vec![DATA_PATH.to_owned()], ..Default::default() }.into_data()
        });
        let status = TaskStatus { healthy, data, ..TaskStatus::default() }.encode_to_vec().into();
        let update = ExecutorUpdate { task, uuid: UpdateUuid(uuid), state, status };
        process.unacknowledged.push(update.clone());
        let is_subscribed = process.subscribed;

        if state.is_terminal() {
            self.end_work(run, Some(&update.task), state);
        }
        if is_subscribed {
            self.agent_step(agent, Input::ExecutorUpdate { run: run.clone(), update });
        }
    }

    /// Delivers an event to the executor if its stream is open.
    pub(crate) fn deliver_to_executor(&mut self, agent: usize, run: &Run, event: ExecutorEvent) {
        let process = self.hosts[agent].processes.get_mut(run).filter(|process| process.subscribed);
        let Some(process) = process else { return };
        match event {
            ExecutorEvent::Launch(info) => self.launched(agent, run, &info),
            ExecutorEvent::LaunchGroup(infos) => {
                for info in &infos {
                    self.launched(agent, run, info);
                }
            }
            ExecutorEvent::Kill(task, _) => {
                // A successor that does not wait must meet its predecessor.
                let within = match &process.program {
                    Some(program) if program.command == JOB => 10_000,
                    Some(_) if self.rng.chance(25) => 3000,
                    _ => 100,
                };
                self.act_after_stop(agent, run, within, Act::Advance(task, TaskState::Killed));
            }
            ExecutorEvent::Acknowledged(task, uuid) => {
                process.unacknowledged.retain(|update| update.uuid != uuid);
                process.fresh.remove(&task);
                if process.is_idle() && process.command {
                    self.act(agent, run, 1, 50, Act::Exit);
                } else if process.is_idle() && self.options.workload == Workload::Sharing {
                    // Otherwise its resources would keep other work waiting for ever.
                    self.act(agent, run, 1, 10_000, Act::ExitIfIdle);
                }
            }
            ExecutorEvent::Shutdown => self.act_after_stop(agent, run, 200, Act::Exit),
            ExecutorEvent::Subscribed | ExecutorEvent::Message(_) => {}
        }
    }

    fn launched(&mut self, agent: usize, run: &Run, info: &Bytes) {
        let (task, life) = convert::task_of(info);
        self.watch.started(&run.framework, &task, life);
        let Some(process) = self.hosts[agent].processes.get_mut(run) else {
            return;
        };
        process.tasks.insert(task.clone(), TaskState::Staging);
        process.fresh.insert(task.clone());
        process.program = Program::of(info);
        self.act(agent, run, 1, 50, Act::Advance(task.clone(), TaskState::Running));
        if let Some(&work) = self.sharing.by_framework.get(&run.framework) {
            return self.start_work(agent, run, work, convert::read_task(info));
        }
        if let Some(program) = Program::of(info) {
            return self.run_program(agent, run, task, &program);
        }
        let end = if self.rng.chance(80) { TaskState::Finished } else { TaskState::Failed };
        self.act(agent, run, 60, 40_000, Act::Advance(task, end));
    }

    /// Plans the life of an instance of a stack. After the faults, only a broken version fails.
    fn run_program(&mut self, agent: usize, run: &Run, task: TaskId, program: &Program) {
        let once = self.watch.stacks.started(&task, program);
        self.watch.note(once);
        self.use_data(agent, &task, program);
        if program.has_check {
            self.act(agent, run, 50, 500, Act::Check(task.clone(), true));
        }
        let (within, act) = match program.command.as_str() {
            BROKEN => (900, Act::Advance(task, TaskState::Failed)),
            JOB => (if self.calm { 1000 } else { 120_000 }, Act::Advance(task, TaskState::Finished)),
            _ if self.calm || self.rng.chance(80) => return,
            _ if program.has_check && self.rng.chance(50) => (15_000, Act::Check(task, false)),
            _ => (15_000, Act::Advance(task, TaskState::Failed)),
        };
        self.act(agent, run, 60, within, act);
    }
}

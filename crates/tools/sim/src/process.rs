//! Simulated executors. They are separate processes and survive the agent.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mesarch_agent_core::{ExecutorEvent, ExecutorUpdate, Input, Resume, Run, StartExecutor};
use mesarch_proto::{mesos::v1::TaskStatus, report::InstanceReport};
use mesarch_types::{Millis, Resources, TaskId, TaskState, UpdateUuid};
use prost::Message;

use crate::{
    convert::{self, Program},
    event::{Act, Event},
    invariants::check_capacity,
    scenario::{BROKEN, DATA_PATH, Work},
    stacks::SCHEDULED_JOB,
    world::World,
};

/// A task that an executor has started.
pub(crate) struct StartedTask {
    /// The work of the task's framework, if it has a description.
    pub(crate) work: Option<Work>,
    pub(crate) agent: usize,
    pub(crate) resources: Resources,
    /// The time at which the masters launched it, or zero if they no longer know.
    pub(crate) launched: Millis,
    pub(crate) started: Millis,
    pub(crate) ended: Option<Millis>,
    pub(crate) has_finished: bool,
    pub(crate) run: Run,
}

/// A task of an executor.
struct OwnTask {
    state: TaskState,
    /// The position in [`World::history`].
    position: usize,
}

pub(crate) struct Process {
    /// True for the built-in command executor, which ends after its only task.
    command: bool,
    /// True if the event stream is open.
    pub(crate) subscribed: bool,
    /// The resources of the executor itself.
    pub(crate) resources: Resources,
    tasks: BTreeMap<TaskId, OwnTask>,
    /// Tasks without any acknowledged update.
    fresh: BTreeSet<TaskId>,
    unacknowledged: Vec<ExecutorUpdate>,
    /// The program of its only task, if that is an instance of a stack.
    program: Option<Program>,
    /// The last result of that program's health check.
    pub(crate) is_healthy: Option<bool>,
}

impl Process {
    fn is_idle(&self) -> bool {
        self.live_tasks().next().is_none() && self.unacknowledged.is_empty()
    }

    /// The tasks that have not ended, each with its position in [`World::history`].
    pub(crate) fn live_tasks(&self) -> impl Iterator<Item = (&TaskId, usize)> {
        self.tasks.iter().filter(|(_, task)| !task.state.is_terminal()).map(|(id, task)| (id, task.position))
    }

    /// The instance of a stack, from its start to its end.
    pub(crate) fn running_instance(&self) -> Option<(&TaskId, &Program)> {
        let (task, _) = self.live_tasks().next()?;
        Some((task, self.program.as_ref()?))
    }

    /// The instance of a stack, while it can answer requests.
    pub(crate) fn serving_instance(&self) -> Option<&TaskId> {
        let (task, program) = self.running_instance()?;
        let is_healthy = self.is_healthy.unwrap_or(!program.has_check);
        (self.tasks[task].state == TaskState::Running && is_healthy).then_some(task)
    }
}

impl World {
    pub(crate) fn start_executor(&mut self, agent: usize, start: StartExecutor) {
        let process = Process {
            command: start.executor.command,
            subscribed: false,
            resources: start.executor.resources,
            tasks: BTreeMap::new(),
            fresh: BTreeSet::new(),
            unacknowledged: Vec::new(),
            program: None,
            is_healthy: None,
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
        self.end_process(agent, run);
        self.act(agent, run, 1, 20, Act::Reaped);
    }

    pub(crate) fn end_process(&mut self, agent: usize, run: &Run) {
        let Some(process) = self.hosts[agent].processes.remove(run) else { return };
        for (task, position) in process.live_tasks() {
            self.record_end(task, position, TaskState::Killed);
        }
    }

    fn record_end(&mut self, id: &TaskId, position: usize, state: TaskState) {
        let task = &mut self.history[position];
        task.ended = Some(self.now);
        task.has_finished = state == TaskState::Finished;

        let agent = task.agent;
        self.note_line(format_args!("host-{agent}: {id} ends as {state:?}"));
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
        let Some(OwnTask { state: now, position }) = process.tasks.get_mut(&task) else {
            return;
        };
        let position = *position;
        let goes_on = !now.is_terminal()
            && (state != TaskState::Running || *now == TaskState::Staging || healthy.is_some());
        if !goes_on {
            return;
        }
        *now = state;
        process.is_healthy = healthy.or(process.is_healthy);
        let has_image = process.program.as_ref().is_some_and(|program| program.has_image);
        let data = (has_image && state == TaskState::Running).then(|| {
            InstanceReport { anonymous_volumes: vec![DATA_PATH.to_owned()], ..Default::default() }.into_data()
        });
        let status = TaskStatus { healthy, data, ..TaskStatus::default() }.encode_to_vec().into();
        let update = ExecutorUpdate { task, uuid: UpdateUuid(uuid), state, status };
        process.unacknowledged.push(update.clone());
        let is_subscribed = process.subscribed;

        if state.is_terminal() {
            self.record_end(&update.task, position, state);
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
                    Some(program) if program.command == SCHEDULED_JOB => 10_000,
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
                } else if process.is_idle() {
                    // Otherwise its resources would keep other work waiting for ever.
                    self.act(agent, run, 1, 10_000, Act::ExitIfIdle);
                }
            }
            ExecutorEvent::Shutdown => self.act_after_stop(agent, run, 200, Act::Exit),
            ExecutorEvent::Subscribed | ExecutorEvent::Message(_) => {}
        }
    }

    /// Lets an executor act when its tasks have had their time to stop, and up to `within` ms later.
    fn act_after_stop(&mut self, agent: usize, run: &Run, within: u64, act: Act) {
        let host = &self.hosts[agent];
        let has_tasks = host.processes.get(run).is_some_and(|process| process.live_tasks().next().is_some());
        let own_delay = self.works.get(&run.framework).map_or(0, |work| work.stop_seconds * 1000);
        let delay = if has_tasks { own_delay + host.delays(self.now).stop.0 } else { 0 };
        self.act(agent, run, delay + 1, delay + within, act);
    }

    /// Sends SIGKILL to an executor.
    pub(crate) fn kill_executor(&mut self, agent: usize, run: &Run) {
        let is_slow = self.hosts[agent].delays(self.now).stop > Millis::ZERO;
        if is_slow || self.works.get(&run.framework).is_some_and(|work| work.survives_sigkill) {
            self.act_after_stop(agent, run, 100, Act::Exit);
        } else {
            self.exit(agent, run);
        }
    }

    fn launched(&mut self, agent: usize, run: &Run, info: &Bytes) {
        let (task, life) = convert::task_of(info);
        self.watch.started(&run.framework, &task, life);
        let Some(process) = self.hosts[agent].processes.get_mut(run) else {
            return;
        };
        let position = self.history.len();
        process.tasks.insert(task.clone(), OwnTask { state: TaskState::Staging, position });
        process.fresh.insert(task.clone());
        process.program = Program::of(info);

        let work = self.works.get(&run.framework).copied();
        let resources = convert::read_task(info).resources;
        self.note_line(format_args!("host-{agent}: {task} starts with {resources}"));
        let known = self.master.state.task(&run.framework, &task);
        self.history.push(StartedTask {
            work,
            agent,
            resources,
            launched: known.map_or(Millis::ZERO, |known| self.master.entry_time(known.launch.index)),
            started: self.now,
            ended: None,
            has_finished: false,
            run: run.clone(),
        });
        self.watch.note(check_capacity(&self.master.state, agent, &self.hosts[agent], &self.history));

        let delay = self.hosts[agent].delays(self.now).start.0;
        self.act(agent, run, delay + 1, delay + 50, Act::Advance(task.clone(), TaskState::Running));
        if let Some(Work { seconds: (shortest, longest), .. }) = work {
            let end = Act::Advance(task, TaskState::Finished);
            self.act(agent, run, delay + shortest * 1000, delay + longest * 1000 + 1, end);
        } else if let Some(program) = Program::of(info) {
            self.run_program(agent, run, task, &program, delay);
        } else {
            let end = if self.rng.chance(80) { TaskState::Finished } else { TaskState::Failed };
            self.act(agent, run, delay + 60, delay + 40_000, Act::Advance(task, end));
        }
    }

    /// Plans the life of an instance of a deployed stack, which begins after `delay` ms.
    fn run_program(&mut self, agent: usize, run: &Run, task: TaskId, program: &Program, delay: u64) {
        let once = self.watch.runs_of_job.started(&task);
        self.watch.note(once);
        self.use_data(agent, &task, program);
        if program.has_check {
            self.act(agent, run, delay + 50, delay + 500, Act::Check(task.clone(), true));
        }

        let (within, end) = match program.command.as_str() {
            BROKEN => (900, TaskState::Failed),
            SCHEDULED_JOB if self.is_calm() => (1000, TaskState::Finished),
            SCHEDULED_JOB => (120_000, TaskState::Finished),
            _ => return,
        };
        self.act(agent, run, delay + 60, delay + within, Act::Advance(task, end));
    }
}

//! The scheduler of a run: launches its tasks, follows their states, and copies their output.
//!
//! The pool's table decides what an update means. The run is no pool, because a person reads its output: it
//! never repeats a command that has started, and it waits for an agent that is cut off.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use futures::future::{LocalBoxFuture, pending};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use mesarch_client::builders::{TaskBuilder, is_terminal};
use mesarch_client::pool::{End, end_of};
use mesarch_client::scheduler::{Event, Options, Scheduler};
use mesarch_client::v1::{AgentId, Offer, TaskId, TaskInfo, TaskState, TaskStatus, task_status::Reason};
use mesarch_client::{AgentChannel, CallError, Ended};
use mesarch_mesos_api::job;
use mesarch_mesos_api::url::authority;
use mesarch_types::text::first_few;
use rustix::process::Signal;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{Arguments, GPU_CAPABILITY, Placement, outcome, replacement, session, waiting};
use crate::commands::exec::RemoteCommand;
use crate::duration::Span;
use crate::exit_status::{causes, status_of_signal};
use crate::format::all_amounts;
use crate::messages::eprint;
use crate::task_output::{Copier, Forbidden, Sandbox, Stream, is_broken_pipe};

/// Filter duration for declined offers, which are too small or no longer needed.
const REFUSE: Duration = Duration::from_secs(1);
/// Keeps an agent that drops every launch from causing a busy loop.
const RELAUNCH_PAUSE: Duration = Duration::from_millis(500);
/// Time for which tasks that need no GPUs wait for agents without GPUs.
const GPU_AGENTS_AFTER: Duration = Duration::from_secs(2);
/// Timeout for the request for the other agents. Signals are not handled meanwhile.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the final TEARDOWN.
const TEARDOWN_TIMEOUT: Duration = Duration::from_secs(4);
/// Time to subscribe before a message is printed.
const REPORT_AFTER: Duration = Duration::from_secs(1);
/// Maximum number of concurrent KILL calls. Each waits for a commit.
const KILLS_AT_ONCE: usize = 32;
/// Time for the task of an interactive run to end after its command. Then the task is killed.
const TASK_END_WITHIN: Duration = Duration::from_secs(2);
/// Time for that kill. Without a master, the run then exits, and the failover timeout ends the task.
const TASK_KILLED_WITHIN: Duration = Duration::from_secs(5);

/// One task of a run.
struct Task {
    id: TaskId,
    builder: TaskBuilder,
    launch: Option<Launch>,
    /// The newest status.
    status: Option<TaskStatus>,
    /// Tells the copiers of the output that the task has ended. `None` until they start.
    copying: Option<watch::Sender<bool>>,
}

/// The agent, ports and progress of a launched task.
struct Launch {
    agent: AgentId,
    host: String,
    /// `host:port` of the agent.
    address: String,
    ports: Vec<u64>,
    /// True if the response to the launch was lost, so the task may not exist.
    is_uncertain: bool,
    /// True after TASK_RUNNING.
    has_started: bool,
}

impl Task {
    fn state(&self) -> Option<TaskState> {
        self.status.as_ref().map(TaskStatus::state)
    }

    fn is_live(&self) -> bool {
        self.launch.is_some() && !self.state().is_some_and(is_terminal)
    }
}

/// A subscribed run.
pub(super) struct Run<'a> {
    arguments: &'a Arguments,
    options: Options,
    scheduler: Scheduler,
    tasks: Vec<Task>,
    /// Deadline for all launches.
    deadline: Option<Instant>,
    /// The end of [`GPU_AGENTS_AFTER`]; `None` if the run gets offers of agents with GPUs.
    gpu_agents_at: Option<Instant>,
    interrupted: Option<Signal>,
    /// True after another command has stopped a task or the run. The waiting tasks are then not launched.
    is_stopped: bool,
    /// True if a part of the output could not be copied.
    has_lost_output: bool,
    /// Explains why tasks are not launched yet.
    explanation: LocalBoxFuture<'static, ()>,
    has_reported_ports: bool,
    /// One watch for each unreachable agent, see [`replacement::wait`].
    replacements: FuturesUnordered<LocalBoxFuture<'static, Option<AgentId>>>,
    /// Each copier returns the index of its task, and whether the output was complete.
    copiers: JoinSet<(usize, Result<bool>)>,
    /// By address of the agent.
    channels: HashMap<String, AgentChannel>,
    /// The command of an interactive run, while it runs.
    session: JoinSet<Result<u8>>,
    /// Dropping this sends SIGTERM to that command.
    session_guard: Option<oneshot::Sender<()>>,
    /// The exit status of that command.
    session_status: Option<Result<u8>>,
    /// The end of [`TASK_END_WITHIN`], and then of [`TASK_KILLED_WITHIN`].
    session_deadline: Option<Instant>,
    /// True once the task is killed because it has outlasted that command.
    has_killed_waiting_task: bool,
}

impl<'a> Run<'a> {
    pub(super) async fn subscribe(arguments: &'a Arguments) -> Result<Self> {
        let deadline = arguments.launch_timeout.map(|span| Instant::now() + span.0);

        let run = format!("run-{:08x}", uuid::Uuid::new_v4().as_fields().0);
        let mut tasks = Vec::new();
        for index in 0..arguments.tasks {
            let id = if arguments.tasks == 1 { run.clone() } else { format!("{run}.{index}") };
            let builder = arguments
                .task
                .builder(&id)?
                .variable(job::JOB_VARIABLE, &run)
                .variable(job::INDEX_VARIABLE, &index.to_string());
            tasks.push(Task { id: TaskId { value: id }, builder, launch: None, status: None, copying: None });
        }

        let placement = Placement::find(arguments).await?;
        let options = arguments.options(&placement).await?;
        Ok(Self {
            arguments,
            scheduler: connect(arguments, options.clone()).await?,
            options,
            tasks,
            deadline,
            gpu_agents_at: if arguments.task.gpus.is_some() {
                None
            } else {
                Some(Instant::now() + GPU_AGENTS_AFTER)
            },
            interrupted: None,
            is_stopped: false,
            has_lost_output: false,
            explanation: pending().boxed_local(),
            has_reported_ports: false,
            replacements: FuturesUnordered::new(),
            copiers: JoinSet::new(),
            channels: HashMap::new(),
            session: JoinSet::new(),
            session_guard: None,
            session_status: None,
            session_deadline: None,
            has_killed_waiting_task: false,
        })
    }

    /// Runs the tasks to their end. Returns the exit status.
    pub(super) async fn finish(mut self, interrupted: oneshot::Receiver<Signal>) -> Result<u8> {
        let handled = self.handle_events(interrupted).await;
        // If this fails, the failover timeout ends the tasks.
        let _ = timeout(TEARDOWN_TIMEOUT, self.scheduler.calls().teardown()).await;
        // This restores the terminal.
        self.session.shutdown().await;
        handled?;

        if let Some(status) = self.session_status.take() {
            if self.interrupted.is_some() || self.is_stopped {
                return Ok(status_of_signal(self.interrupted.unwrap_or(Signal::TERM)));
            }
            let has_failed = self.tasks.iter().any(|task| task.state() == Some(TaskState::TaskFailed));
            return if has_failed {
                status.context("the task has ended before its command; it needs /bin/sh, and mkfifo or sleep")
            } else {
                status
            };
        }

        if self.has_lost_output {
            bail!("the output is incomplete");
        }

        let program = self.arguments.task.command.first().map(String::as_str);
        self.print_hints(program);

        let mut statuses = self.tasks.iter().map(|task| self.exit_status(task, program));
        Ok(statuses.find(|status| *status != 0).unwrap_or(0))
    }

    fn print_hints(&self, program: Option<&str>) {
        if let Some(program) = program
            && !self.arguments.task.has_image()
            && let Some(hint) =
                self.tasks.iter().find_map(|task| outcome::image_hint(task.status.as_ref()?, program))
        {
            eprint(&hint);
        }
        if self.tasks.iter().flat_map(|task| &task.status).any(outcome::is_preempted) {
            eprint(
                "preempted tasks run again only with --detach; tasks of a regular role are never preempted",
            );
        }
        if let Some(hint) = self.tasks.iter().find_map(|task| outcome::runtime_hint(task.status.as_ref()?)) {
            eprint(hint);
        }
    }

    fn exit_status(&self, task: &Task, program: Option<&str>) -> u8 {
        match &task.status {
            Some(status) if is_terminal(status.state()) => {
                outcome::exit_status(status, program, self.interrupted)
            }
            None if self.is_stopped => status_of_signal(Signal::TERM),
            _ => self.interrupted.map_or(0, status_of_signal),
        }
    }

    fn wants_offers(&self) -> bool {
        self.interrupted.is_none() && !self.is_stopped && self.tasks.iter().any(|task| task.launch.is_none())
    }

    /// Returns true if all live tasks are to be killed.
    fn is_ending(&self) -> bool {
        self.interrupted.is_some() || self.has_killed_waiting_task
    }

    /// Returns the launch of a task that has not started yet.
    fn starting_task(&self) -> Option<&Launch> {
        if self.interrupted.is_some() {
            return None;
        }

        let live = self.tasks.iter().filter(|task| task.is_live());
        live.filter_map(|task| task.launch.as_ref()).find(|launch| !launch.has_started)
    }

    fn is_over(&self) -> bool {
        // The TEARDOWN ends such a task when its agent returns.
        let may_leave = |task: &Task| self.is_ending() && task.state() == Some(TaskState::TaskUnreachable);
        let is_unreachable = |task: &Task| task.is_live() && may_leave(task);
        let is_copied = self.copiers.is_empty() && self.session.is_empty();
        let abandons_output = self.interrupted.is_some() && self.tasks.iter().any(is_unreachable);
        let is_output_done = is_copied || abandons_output;
        !self.wants_offers()
            && is_output_done
            && self.tasks.iter().all(|task| !task.is_live() || may_leave(task))
    }

    async fn handle_events(&mut self, mut interrupted: oneshot::Receiver<Signal>) -> Result<()> {
        while !self.is_over() {
            let awaits_start = self.wants_offers() || self.starting_task().is_some();
            let deadline = if awaits_start { self.deadline } else { None };
            let gpu_agents_at = if self.wants_offers() { self.gpu_agents_at } else { None };
            let handled = tokio::select! {
                event = self.scheduler.next() => match event {
                    Ok(event) => self.handle(event).await,
                    Err(ended) => Err(CallError::Ended(ended)),
                },
                () = &mut self.explanation => {
                    self.explanation = pending().boxed_local();
                    Ok(())
                }
                Some(replaced) = self.replacements.next() => match replaced {
                    Some(agent) => self.give_up_tasks_on(&agent).await,
                    None => Ok(()),
                },
                Some(copied) = self.copiers.join_next() => self.end_copying(copied?).await,
                Some(status) = self.session.join_next() => {
                    self.end_session(status?);
                    Ok(())
                }
                () = sleep_until(self.session_deadline.unwrap_or_else(Instant::now)), if self.session_deadline.is_some() => {
                    if self.has_killed_waiting_task || matches!(self.session_status, Some(Err(_))) {
                        break;
                    }
                    self.session_deadline = Some(Instant::now() + TASK_KILLED_WITHIN);
                    self.has_killed_waiting_task = true;
                    timeout(TASK_KILLED_WITHIN, self.kill()).await.unwrap_or(Ok(()))
                }
                () = sleep_until(gpu_agents_at.unwrap_or_else(Instant::now)), if gpu_agents_at.is_some() => {
                    self.request_gpu_agents().await;
                    Ok(())
                }
                signal = &mut interrupted, if self.interrupted.is_none() => self.interrupt(signal?).await,
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                    return Err(self.launch_timeout_error());
                }
            };

            match handled {
                // `mesarch stop` removes a run that has no live task.
                Err(CallError::Ended(ended))
                    if ended.is_removal() && !self.tasks.iter().any(Task::is_live) =>
                {
                    self.arguments.report("the run was stopped");
                    self.is_stopped = true;
                    break;
                }
                Err(CallError::Ended(ended @ Ended::Refused(_))) => {
                    return Err(ended).context("the run was ended from outside");
                }
                Err(error @ CallError::Unavailable { .. }) if self.interrupted.is_some() => {
                    return Err(error).context("cannot kill the tasks");
                }
                // The tasks outlive an outage of the masters. The next subscription repeats what is needed.
                Err(error @ (CallError::Unavailable { .. } | CallError::OutcomeUnknown { .. })) => {
                    self.arguments.report(&error.to_string());
                }
                handled => handled?,
            }
        }
        Ok(())
    }

    /// Asks for offers of agents with GPUs too. After a failure, the request is repeated later.
    async fn request_gpu_agents(&mut self) {
        let mut framework = self.options.framework.clone();
        framework.capabilities.push(GPU_CAPABILITY);

        let calls = self.scheduler.calls();
        let constraints = self.options.offer_constraints.clone();
        let updated = timeout(UPDATE_TIMEOUT, calls.update_framework(framework, &[], constraints)).await;
        self.gpu_agents_at = match updated {
            Ok(Ok(())) => None,
            Ok(Err(_)) | Err(_) => Some(Instant::now() + GPU_AGENTS_AFTER),
        };
    }

    fn launch_timeout_error(&self) -> anyhow::Error {
        if !self.wants_offers()
            && let Some(launch) = self.starting_task()
        {
            return anyhow!("a task has not started on {} within --launch-timeout", launch.host);
        }

        let task = &self.arguments.task;
        let ports = if task.port.is_empty() { "" } else { " with the ports" };
        let agent =
            if self.arguments.constraint.is_empty() { "agent" } else { "agent that meets --constraint" };
        anyhow!("no {agent} offered {}{ports} within --launch-timeout", all_amounts(&task.amounts()))
    }

    async fn handle(&mut self, event: Event) -> Result<(), CallError> {
        match event {
            Event::Offers(offers) => self.take_offers(offers).await,
            Event::Update(status) => {
                self.take_update(&status).await?;
                // The master repeats an update whose acknowledgement is lost.
                let _ = self.scheduler.calls().acknowledge(&status).await;
                Ok(())
            }
            // A message would disturb the screen of an interactive command, which does not need the leader.
            Event::Disconnected { reason } if self.session.is_empty() => {
                self.arguments
                    .report(&format!("lost the connection to the leader ({reason}); searching for a leader"));
                Ok(())
            }
            Event::Subscribed { framework, .. } => {
                if self.wants_offers() && !self.arguments.quiet {
                    let target = self.arguments.target.clone();
                    self.explanation = waiting::explain(target, framework.value.clone()).boxed_local();
                }

                let was_subscribed = self.options.framework.id.is_some();
                self.options.framework.id = Some(framework);
                if was_subscribed && self.wants_offers() {
                    self.scheduler.calls().revive(&[]).await?;
                }
                self.reconcile().await?;
                if self.is_ending() { self.kill().await } else { Ok(()) }
            }
            _ => Ok(()),
        }
    }

    /// Spreads the waiting tasks over the offers, and declines the unused offers.
    async fn take_offers(&mut self, mut offers: Vec<Offer>) -> Result<(), CallError> {
        let mut launches: Vec<Vec<(usize, TaskInfo)>> = vec![Vec::new(); offers.len()];
        if self.wants_offers() {
            for (index, task) in self.tasks.iter().enumerate().filter(|(_, task)| task.launch.is_none()) {
                let Some((offer_index, info)) = self.place_task(task, &mut offers, index) else { break };
                launches[offer_index].push((index, info));
            }
        }

        let calls = self.scheduler.calls();
        let mut unused = Vec::new();
        for (offer, tasks) in offers.into_iter().zip(launches) {
            if tasks.is_empty() {
                unused.push(offer);
            } else {
                self.launch(&offer, tasks).await?;
            }
        }

        if !self.wants_offers() {
            self.explanation = pending().boxed_local();
            calls.suppress(&[]).await?;
        } else if let Some(offer) = unused.first() {
            self.report_missing_ports(offer);
        }
        if unused.is_empty() { Ok(()) } else { calls.decline_all(&unused, Some(REFUSE)).await }
    }

    /// Takes the task's resources from the first offer that fits, and returns the index of that offer. The
    /// search begins at the index `start` and wraps around. Offers with GPUs come last.
    fn place_task(&self, task: &Task, offers: &mut [Offer], start: usize) -> Option<(usize, TaskInfo)> {
        let mut order: Vec<usize> = (0..offers.len()).map(|step| (start + step) % offers.len()).collect();
        order.sort_by_key(|index| offers[*index].resources.iter().any(|resource| resource.name == "gpus"));

        for index in order {
            let Offer { resources, agent_id, .. } = &mut offers[index];
            let placed = self.arguments.task.place(&task.builder, resources, agent_id);
            if let Some(info) = placed {
                return Some((index, info));
            }
        }
        None
    }

    /// Explains the first declined offer. The masters only offer enough of the other resources, so ports are
    /// the cause.
    fn report_missing_ports(&mut self, offer: &Offer) {
        if self.arguments.task.port.is_empty() || self.has_reported_ports {
            return;
        }
        self.has_reported_ports = true;

        // The masters would only name the filter of the declined offer.
        self.explanation = pending().boxed_local();

        let ranges = offer
            .resources
            .iter()
            .filter(|resource| resource.name == "ports")
            .flat_map(|resource| &resource.ranges);
        let ranges =
            ranges.flat_map(|ranges| &ranges.range).map(|range| format!("{}-{}", range.begin, range.end));
        let free = first_few(ranges);
        self.arguments
            .report(&format!("still waiting for the ports; {} has these free: [{free}]", offer.hostname));
    }

    async fn launch(&mut self, offer: &Offer, tasks: Vec<(usize, TaskInfo)>) -> Result<(), CallError> {
        let infos = tasks.iter().map(|(_, info)| info.clone());
        let is_uncertain = match self.scheduler.calls().launch([offer.id.clone()], infos).await {
            Err(CallError::OutcomeUnknown { cause }) => {
                tracing::info!(%cause, "no response to the launch; reconciling the tasks");
                true
            }
            launched => launched.map(|()| false)?,
        };

        let port = offer.url.as_ref().map_or(0, |url| url.address.port);
        for (index, info) in tasks {
            let ports =
                info.resources.iter().flat_map(|resource| &resource.ranges).flat_map(|ranges| &ranges.range);
            self.tasks[index].launch = Some(Launch {
                agent: offer.agent_id.clone(),
                host: offer.hostname.clone(),
                address: authority(
                    offer.url.as_ref().and_then(|url| url.address.ip.as_ref()).unwrap_or(&offer.hostname),
                    port,
                ),
                ports: ports.map(|range| range.begin).collect(),
                is_uncertain,
                has_started: false,
            });
        }
        if is_uncertain { self.reconcile().await } else { Ok(()) }
    }

    fn live_tasks(&self) -> Vec<(TaskId, Option<AgentId>)> {
        let live = self.tasks.iter().filter(|task| task.is_live());
        live.map(|task| (task.id.clone(), task.launch.as_ref().map(|launch| launch.agent.clone()))).collect()
    }

    /// Requests the states of the tasks, which resolves launches with unknown outcome.
    async fn reconcile(&self) -> Result<(), CallError> {
        let tasks = self.live_tasks();
        if tasks.is_empty() { Ok(()) } else { self.scheduler.calls().reconcile(tasks).await }
    }

    fn unreachable_tasks_on(&self, agent: &AgentId) -> Vec<TaskId> {
        let unreachable = self.tasks.iter().filter(|task| task.state() == Some(TaskState::TaskUnreachable));
        let on_agent =
            unreachable.filter(|task| task.launch.as_ref().is_some_and(|launch| launch.agent == *agent));
        on_agent.map(|task| task.id.clone()).collect()
    }

    /// Starts to watch the agent of an unreachable task, unless it is watched for another task.
    fn watch_agent_of(&mut self, index: usize) {
        let Some(launch) = &self.tasks[index].launch else { return };
        if self.unreachable_tasks_on(&launch.agent).len() == 1 {
            let replaced = replacement::wait(self.arguments.target.clone(), launch.agent.clone());
            self.replacements.push(replaced.boxed_local());
        }
    }

    async fn give_up_tasks_on(&mut self, agent: &AgentId) -> Result<(), CallError> {
        for task_id in self.unreachable_tasks_on(agent) {
            let message = Some("Its agent is unreachable, and a new agent has that address".to_owned());
            let status =
                TaskStatus { task_id, state: TaskState::TaskLost as i32, message, ..TaskStatus::default() };
            self.take_update(&status).await?;
        }
        Ok(())
    }

    async fn take_update(&mut self, status: &TaskStatus) -> Result<(), CallError> {
        let Some(index) = self.tasks.iter().position(|task| task.id == status.task_id && task.is_live())
        else {
            return Ok(());
        };

        let task = &mut self.tasks[index];
        let is_confirmed = task.launch.as_ref().is_some_and(|launch| !launch.is_uncertain);
        if let Some(launch) = &mut task.launch {
            launch.is_uncertain = false;
        }
        match end_of(status, is_confirmed) {
            Some(End::NoStart) => return self.launch_again(index, status).await,
            Some(End::Pending) => return Ok(()),
            Some(End::Program | End::Machine | End::Preemption) | None => {}
        }
        if task.state() == Some(status.state()) {
            return Ok(());
        }

        task.status = Some(status.clone());
        if status.state() == TaskState::TaskUnreachable {
            self.watch_agent_of(index);
        }

        let is_killed = matches!(status.state(), TaskState::TaskKilling | TaskState::TaskKilled);
        if is_killed {
            self.session_guard = None;
        }

        let is_interactive = self.arguments.task.is_interactive();
        // Only the last update tells a preemption from a stop.
        let may_be_victim = self.arguments.is_preemptible() && status.state() == TaskState::TaskKilling;
        let kill_stops_run = is_interactive || (status.reason() != Reason::AgentDraining && !may_be_victim);
        if is_killed && !self.has_killed_waiting_task && kill_stops_run {
            if self.wants_offers() {
                self.arguments.report("a task was stopped, so the waiting tasks are not launched");
            }
            self.is_stopped = true;
            self.explanation = pending().boxed_local();
        }

        let mut has_just_started = false;
        if status.state() == TaskState::TaskRunning
            && let Some(launch) = &mut self.tasks[index].launch
        {
            has_just_started = !launch.has_started;
            launch.has_started = true;
        }
        if is_interactive {
            if has_just_started && self.interrupted.is_none() {
                self.start_session(index, status);
            }
        } else if matches!(
            status.state(),
            TaskState::TaskRunning | TaskState::TaskFinished | TaskState::TaskFailed | TaskState::TaskKilled
        ) {
            self.start_copying(index);
        }

        match &self.tasks[index].copying {
            // The line about the end follows the output.
            Some(end) if is_terminal(status.state()) && !end.is_closed() => {
                end.send_replace(true);
            }
            _ if !self.session.is_empty() && !has_just_started => {}
            _ => self.report_state(index),
        }

        // The masters drop the kill of a task whose agent is unreachable.
        if self.is_ending() && status.reason() == Reason::AgentReregistered {
            self.kill().await
        } else {
            Ok(())
        }
    }

    /// Lets a task that has never started wait for another offer.
    async fn launch_again(&mut self, index: usize, status: &TaskStatus) -> Result<(), CallError> {
        let task = &mut self.tasks[index];
        task.status = None;
        let Some(launch) = task.launch.take() else { return Ok(()) };

        // Offers are rescinded all the time. Any other cause may last, so the user must see it.
        if status.state() == TaskState::TaskDropped && status.reason() != Reason::InvalidOffers {
            eprint(&format!("{}; trying again", outcome::describe(status, &launch.host, &[])));
            sleep(RELAUNCH_PAUSE).await;
        }
        self.scheduler.calls().revive(&[]).await
    }

    fn report_state(&self, index: usize) {
        let Task { launch: Some(launch), status: Some(status), .. } = &self.tasks[index] else { return };
        let is_killed = matches!(status.state(), TaskState::TaskKilling | TaskState::TaskKilled);
        if is_killed && self.has_killed_waiting_task && !self.is_stopped {
            return;
        }

        let line = outcome::describe(status, &launch.host, &launch.ports);
        let is_killed_from_outside = status.state() == TaskState::TaskKilled && self.interrupted.is_none();
        if outcome::needs_explanation(status) || is_killed_from_outside {
            eprint(&line);
        } else if status.state() != TaskState::TaskStarting {
            self.arguments.report(&line);
        }
    }

    fn start_session(&mut self, index: usize, status: &TaskStatus) {
        let Some(launch) = &self.tasks[index].launch else { return };
        let container = status.container_status.as_ref().and_then(|status| status.container_id.clone());
        let command = container.map(|container| RemoteCommand {
            access: self.options.access.clone(),
            agent: launch.address.clone(),
            container,
            words: self.arguments.task.session_words(),
            has_input: true,
            has_terminal: self.arguments.task.tty,
        });

        let (guard, terminate) = oneshot::channel();
        self.session_guard = Some(guard);
        self.session.spawn(async {
            session::run(command.context("the agent has not reported the task's container")?, terminate).await
        });
    }

    fn end_session(&mut self, status: Result<u8>) {
        self.session_status = Some(status);
        self.session_deadline = Some(Instant::now() + TASK_END_WITHIN);

        // No state is printed while the command runs. An interactive run has one task.
        if !self.tasks[0].is_live() {
            self.report_state(0);
        }
    }

    fn start_copying(&mut self, index: usize) {
        let has_started =
            matches!(self.tasks[index].state(), Some(TaskState::TaskRunning | TaskState::TaskFinished));
        let Task { id, launch: Some(launch), copying: copying @ None, .. } = &mut self.tasks[index] else {
            return;
        };
        let Some(framework) = self.options.framework.id.as_ref() else {
            return;
        };

        let connect = || self.options.access.agent_channel(&launch.address);
        let channel = self.channels.entry(launch.address.clone()).or_insert_with(connect).clone();
        let sandbox = Sandbox::of_executor(&launch.address, channel, &framework.value, &id.value, None);
        let prefix = if self.arguments.tasks > 1 { Some(format!("[{index}] ")) } else { None };

        let (end, has_ended) = watch::channel(false);
        let [stdout, stderr] = [Stream::Stdout, Stream::Stderr].map(|stream| {
            Copier::new(&sandbox, stream, stream, prefix.clone())
                .expecting_file(has_started)
                .follow(has_ended.clone())
        });
        self.copiers
            .spawn(async move { (index, tokio::try_join!(stdout, stderr).map(|(out, err)| out && err)) });
        *copying = Some(end);
    }

    async fn end_copying(&mut self, (index, copied): (usize, Result<bool>)) -> Result<(), CallError> {
        if self.tasks[index].copying.as_ref().is_some_and(|end| *end.borrow()) {
            self.report_state(index);
        }

        self.has_lost_output |= matches!(copied, Ok(false));
        let Err(error) = copied else { return Ok(()) };
        if !is_broken_pipe(&error) {
            eprint(&causes(&error));
            // A user may be allowed to run commands but not to read sandboxes.
            self.has_lost_output |= !error.is::<Forbidden>();
        }

        let cannot_write = error.is::<std::io::Error>();
        if cannot_write && self.interrupted.is_none() { self.interrupt(Signal::PIPE).await } else { Ok(()) }
    }

    /// Kills the launched tasks, and launches no further ones.
    async fn interrupt(&mut self, signal: Signal) -> Result<(), CallError> {
        self.interrupted = Some(signal);
        // The command of an interactive run gets its signal without a master.
        self.session_guard = None;

        if self.tasks.iter().any(Task::is_live) && self.session.is_empty() {
            self.arguments.report(if self.tasks.len() == 1 {
                "killing the task"
            } else {
                "killing the tasks"
            });
        }
        self.kill().await
    }

    async fn kill(&self) -> Result<(), CallError> {
        let calls = self.scheduler.calls();
        // The task of an interactive run ignores SIGTERM, and needs its grace period only for the command.
        let skips_grace = self.arguments.task.is_interactive() && self.session.is_empty();
        let grace = if skips_grace { Some(Duration::ZERO) } else { None };
        let kill =
            async |(task, agent): (TaskId, Option<AgentId>)| calls.kill(&task, agent.as_ref(), grace).await;
        stream::iter(self.live_tasks()).map(kill).buffer_unordered(KILLS_AT_ONCE).try_collect().await
    }
}

/// Subscribes, and prints the reason if this takes long.
async fn connect(arguments: &Arguments, options: Options) -> Result<Scheduler> {
    let timeout = options.connect_max;
    let scheduler = Scheduler::start(options);
    match scheduler.subscribed(REPORT_AFTER.min(timeout)).await {
        Err(Ended::NoLeader { last, .. }) if timeout > REPORT_AFTER => {
            arguments.report(&format!("cannot subscribe yet ({last}); retrying for {}", Span(timeout)));
            scheduler.subscribed(timeout - REPORT_AFTER).await?;
        }
        subscribed => subscribed?,
    }
    Ok(scheduler)
}

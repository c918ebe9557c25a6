//! Framework of the faults themselves. It runs tasks on chosen agents, to cause a fault and to check what
//! still works.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, anyhow};
use mesarch_client::{
    builders::{self, TaskBuilder, carve, is_terminal},
    scheduler::{Calls, Event, Options, Scheduler},
    v1::{FrameworkInfo, Offer, TaskId, TaskState, TaskStatus, offer},
};
use mesarch_testkit::{Cluster, wait_for};
use tokio::{
    sync::{mpsc, watch},
    task::JoinHandle,
};

use super::RunError;
use crate::history::ReportedStatus;

/// CPUs and memory (in MB) of a task.
pub(super) const TASK_SIZE: (f64, f64) = (0.01, 8.0);
/// Filter duration of an unsuitable offer while a task waits for another one.
const REFUSE: Duration = Duration::from_millis(200);
/// Filter duration of all offers while no task waits. The next launch removes the filters.
const REFUSE_IDLE: Duration = Duration::from_secs(3600);

/// Time for which the framework may be without a scheduler.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// Operations for an offer that launch a task, or `None` if the offer does not have what the task needs.
pub(super) type Operations = Box<dyn Fn(&Offer) -> Option<Vec<offer::Operation>> + Send + Sync>;

struct Launch {
    task: String,
    operations: Operations,
}

/// A subscribed framework.
pub(super) struct Probe {
    options: Options,
    calls: Calls,
    launches: mpsc::Sender<Launch>,
    /// The last update of each task.
    updates: watch::Receiver<BTreeMap<String, TaskStatus>>,
    actor: JoinHandle<()>,
}

impl Probe {
    /// Subscribes a new framework.
    pub(super) async fn connect(cluster: &Cluster, framework: FrameworkInfo) -> Result<Self, RunError> {
        let access = cluster.access().clone();
        Self::with_options(Options { access, ..Options::new(cluster.addresses(), framework) }).await
    }

    /// Subscribes a framework again after [`leave`](Self::leave).
    pub(super) async fn with_options(mut options: Options) -> Result<Self, RunError> {
        let connected = Scheduler::connect(options.clone()).await;
        let scheduler = connected.context("the framework of a fault is not accepted");
        let scheduler = scheduler.map_err(RunError::Cluster)?;
        let subscription = scheduler.subscription();
        let (framework, _) = subscription
            .ok_or_else(|| RunError::Cluster(anyhow!("the framework of a fault was disconnected")))?;
        options.framework.id = Some(framework);

        let calls = scheduler.calls();
        let (launches, queue) = mpsc::channel(1);
        let (sender, updates) = watch::channel(BTreeMap::new());
        let actor = tokio::spawn(handle_events(scheduler, queue, sender));
        Ok(Self { options, calls, launches, updates, actor })
    }

    /// Replaces the scheduler by a new one of the same framework.
    pub(super) async fn reconnect(&mut self) -> Result<(), RunError> {
        self.actor.abort();
        *self = Self::with_options(self.options.clone()).await?;
        Ok(())
    }

    /// Ends the scheduler. Its tasks continue, and the result subscribes the framework again.
    pub(super) fn leave(self) -> Options {
        self.actor.abort();
        self.options
    }

    /// Runs a task, given by its id and shell command, on this agent. Waits until the task reaches a state.
    pub(super) async fn run(
        &self,
        task: (&str, &str),
        agent: &str,
        state: TaskState,
    ) -> Result<TaskStatus, RunError> {
        self.start(task, agent).await?;
        self.reaches(task.0, state).await
    }

    /// Runs a task on this agent, and returns its last update.
    pub(super) async fn run_to_end(&self, task: (&str, &str), agent: &str) -> Result<TaskStatus, RunError> {
        self.start(task, agent).await?;
        self.newest(task.0, "its end", is_terminal).await
    }

    async fn start(&self, (task, command): (&str, &str), agent: &str) -> Result<(), RunError> {
        let info = TaskBuilder::command(task, command).cpus(TASK_SIZE.0).mem_mb(TASK_SIZE.1);
        let agent = agent.to_owned();
        let operations =
            move |offer: &Offer| (offer.agent_id.value == agent).then(|| vec![launch(info.clone(), offer)]);
        self.launch(task, Box::new(operations)).await
    }

    /// Launches a task with the first suitable offer.
    pub(super) async fn launch(&self, task: &str, operations: Operations) -> Result<(), RunError> {
        let sent = self.launches.send(Launch { task: task.to_owned(), operations }).await;
        sent.map_err(|_| RunError::Cluster(anyhow!("the framework of a fault was removed")))
    }

    /// Waits until a task reaches a state. Fails if the task ends in another one.
    pub(super) async fn reaches(&self, task: &str, state: TaskState) -> Result<TaskStatus, RunError> {
        let name = state.as_str_name();
        let status = self.newest(task, name, |newest| newest == state || is_terminal(newest)).await?;
        if status.state() != state {
            return Err(RunError::Cluster(anyhow!("{task} did not reach {name}: {status:?}")));
        }
        Ok(status)
    }

    /// Waits until the last update of a task has a suitable state, which `what` describes.
    async fn newest(
        &self,
        task: &str,
        what: &str,
        is_suitable: impl Fn(TaskState) -> bool,
    ) -> Result<TaskStatus, RunError> {
        let what = format!("the task {task:?} of a fault to reach {what}");
        let status = wait_for(&what, async || {
            self.updates.borrow().get(task).filter(|status| is_suitable(status.state())).cloned()
        });
        status.await.map_err(RunError::Cluster)
    }

    /// Kills a task and waits for its end.
    pub(super) async fn kill(&self, task: &str) -> Result<(), RunError> {
        let killed = self.calls.kill(&TaskId { value: task.to_owned() }, None, None).await;
        killed.with_context(|| format!("cannot kill {task}")).map_err(RunError::Cluster)?;
        self.reaches(task, TaskState::TaskKilled).await.map(drop)
    }
}

/// The operation that launches a task on the agent of an offer.
pub(super) fn launch(task: TaskBuilder, offer: &Offer) -> offer::Operation {
    let launch = offer::operation::Launch { task_infos: vec![task.on(&offer.agent_id)] };
    let kind = Some(offer::operation::Type::Launch as i32);
    offer::Operation { r#type: kind, launch: Some(launch), ..offer::Operation::default() }
}

/// Handles events until the subscription ends. Removes the framework when the [`Probe`] is dropped.
async fn handle_events(
    mut scheduler: Scheduler,
    mut launches: mpsc::Receiver<Launch>,
    updates: watch::Sender<BTreeMap<String, TaskStatus>>,
) {
    let calls = scheduler.calls();
    // The task that waits for an offer, and the one whose offer may still turn out to be invalid.
    let mut waiting: Option<Launch> = None;
    let mut sent: Option<Launch> = None;
    loop {
        tokio::select! {
            event = scheduler.next() => match event {
                Err(_) => return,
                Ok(Event::Offers(offers)) => for offer in offers {
                    // Other frameworks may have a part of the agent.
                    if let Some(launch) = &waiting
                        && carve(&offer.resources, TASK_SIZE.0, TASK_SIZE.1).is_some()
                        && let Some(operations) = (launch.operations)(&offer)
                        && calls.accept([offer.id.clone()], operations, None).await.is_ok()
                    {
                        sent = waiting.take();
                        continue;
                    }

                    // A failed launch is repeated with the next offer.
                    let refuse = if waiting.is_some() { REFUSE } else { REFUSE_IDLE };
                    let _ = calls.decline([offer.id], Some(refuse)).await;
                },
                Ok(Event::Update(status)) => {
                    if !ReportedStatus::of(&status).is_refusal() {
                        updates.send_modify(|all| {
                            all.insert(status.task_id.value.clone(), status);
                        });
                    } else if sent.as_ref().is_some_and(|launch| launch.task == status.task_id.value) {
                        waiting = sent.take();
                    }
                }
                Ok(_) => {}
            },
            launch = launches.recv(), if waiting.is_none() => match launch {
                Some(launch) => {
                    waiting = Some(launch);
                    let _ = calls.revive(&[]).await;
                }
                None => {
                    let _ = calls.teardown().await;
                    return;
                }
            }
        }
    }
}

pub(super) fn framework(name: &str) -> FrameworkInfo {
    let failover_timeout = Some(FAILOVER_TIMEOUT.as_secs_f64());
    FrameworkInfo { failover_timeout, ..builders::framework(name) }
}

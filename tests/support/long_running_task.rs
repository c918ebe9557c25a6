//! A framework with one long-running task. The test can observe the task directly, without the cluster.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use mesarch_client::builders::{TaskBuilder, carve, framework, is_terminal};
use mesarch_client::scheduler::{Event, Options, Scheduler};
use mesarch_client::v1::{FrameworkInfo, Offer, TaskState};
use mesarch_testkit::{Cluster, wait_for, wait_for_within};
use serde_json::Value;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::allocation::live_tasks;

/// Maximum time between two writes of the task. The task writes far more often.
const BEAT_WITHIN: Duration = Duration::from_secs(5);

/// The running framework. When dropped, it disconnects without a TEARDOWN.
pub(crate) struct LongRunningTask {
    pub(crate) id: String,
    task: String,
    beat: PathBuf,
    process: (u32, String),
    newest: watch::Receiver<Option<TaskState>>,
    subscriptions: watch::Receiver<usize>,
    actor: JoinHandle<()>,
}

impl Drop for LongRunningTask {
    fn drop(&mut self) {
        self.actor.abort();
    }
}

impl LongRunningTask {
    /// Subscribes with this name, launches the task and waits until it runs. The task writes its files into
    /// `folder`.
    pub(crate) async fn start(
        masters: Vec<String>,
        name: &str,
        failover_timeout: f64,
        folder: &Path,
    ) -> Result<Self> {
        let info = FrameworkInfo { failover_timeout: Some(failover_timeout), ..framework(name) };
        Self::start_with(Options::new(masters, info), folder).await
    }

    /// Same as [`Self::start`], with the credential of the cluster's administrator.
    pub(crate) async fn start_in(cluster: &Cluster, name: &str, failover_timeout: f64) -> Result<Self> {
        let info = FrameworkInfo { failover_timeout: Some(failover_timeout), ..framework(name) };
        let options = Options { access: cluster.access().clone(), ..Options::new(cluster.addresses(), info) };
        Self::start_with(options, cluster.dir()).await
    }

    async fn start_with(options: Options, folder: &Path) -> Result<Self> {
        let name = options.framework.name.clone();
        let scheduler = Scheduler::connect(options).await?;
        let (id, _) = scheduler.subscription().context("just subscribed")?;
        let beat = folder.join(format!("{name}.beat"));
        let pid = folder.join(format!("{name}.pid"));
        let command = format!(
            "echo $$ > {0}.new; mv {0}.new {0}; while true; do echo >> {1}; sleep 0.05; done",
            pid.display(),
            beat.display()
        );
        let (newest_sender, newest) = watch::channel(None);
        let (subscriptions_sender, subscriptions) = watch::channel(0);
        let task = format!("{name}-task");
        let actor = Actor {
            scheduler,
            task: task.clone(),
            command,
            newest: newest_sender,
            subscriptions: subscriptions_sender,
        };
        let actor = tokio::spawn(actor.act());
        let written = async || std::fs::read_to_string(&pid).ok()?.trim().parse::<u32>().ok();
        let pid = wait_for("the task to write its process id", written).await?;
        let process = (pid, started_at(pid).context("the task has ended at once")?);
        let long_task = Self { id: id.value, task, beat, process, newest, subscriptions, actor };
        wait_for("the task to be told as running", async || {
            (long_task.newest() == Some(TaskState::TaskRunning)).then_some(())
        })
        .await?;
        Ok(long_task)
    }

    /// Number of subscriptions so far.
    pub(crate) fn subscriptions(&self) -> usize {
        *self.subscriptions.borrow()
    }

    /// The last state that the framework received for its task.
    pub(crate) fn newest(&self) -> Option<TaskState> {
        *self.newest.borrow()
    }

    /// Returns true if the scheduler's stream has ended, because another scheduler has replaced it.
    pub(crate) fn is_replaced(&self) -> bool {
        self.actor.is_finished()
    }

    /// Returns true if the task's original process still runs.
    pub(crate) fn process_lives(&self) -> bool {
        started_at(self.process.0).as_ref() == Some(&self.process.1)
    }

    /// Fails unless the original process still runs and writes, and the framework's last update is
    /// TASK_RUNNING.
    pub(crate) async fn check_runs(&self) -> Result<()> {
        ensure!(self.process_lives(), "the process of {} has ended", self.task);
        let before = self.beats();
        wait_for_within(BEAT_WITHIN, "another beat of the task", async || {
            (self.beats() > before).then_some(())
        })
        .await?;
        let newest = self.newest();
        ensure!(newest == Some(TaskState::TaskRunning), "{} was told to be {newest:?}", self.task);
        Ok(())
    }

    /// Fails unless `/state` shows the task as running.
    pub(crate) fn check_known(&self, state: &Value) -> Result<()> {
        let tasks = live_tasks(state);
        let known = tasks.get(self.task.as_str()).map(|task| &task["state"]);
        ensure!(known.is_some_and(|known| known == "TASK_RUNNING"), "{} is {known:?} in /state", self.task);
        Ok(())
    }

    /// The port of the task's agent, from `/state`.
    pub(crate) fn agent_port(&self, state: &Value) -> Option<u64> {
        let task = live_tasks(state).get(self.task.as_str()).copied()?;
        let mut agents = state["slaves"].as_array()?.iter();
        agents.find(|agent| agent["id"] == task["slave_id"])?["port"].as_u64()
    }

    fn beats(&self) -> u64 {
        std::fs::metadata(&self.beat).map_or(0, |file| file.len())
    }
}

struct Actor {
    scheduler: Scheduler,
    task: String,
    command: String,
    newest: watch::Sender<Option<TaskState>>,
    subscriptions: watch::Sender<usize>,
}

impl Actor {
    /// Handles events until the subscription ends.
    async fn act(mut self) {
        let mut launched = false;
        while let Ok(event) = self.scheduler.next().await {
            match event {
                Event::Subscribed { .. } => self.subscriptions.send_modify(|count| *count += 1),
                Event::Offers(offers) if !launched => launched = self.launch(offers).await.is_ok(),
                Event::Offers(offers) => drop(self.scheduler.calls().decline_all(&offers, None).await),
                Event::Update(status) => {
                    // A terminal state is final. A later "unknown task" only means that the cluster has
                    // forgotten the task.
                    self.newest.send_if_modified(|newest| {
                        let news = newest.is_none_or(|state| !is_terminal(state) && state != status.state());
                        if news {
                            *newest = Some(status.state());
                        }
                        news
                    });
                }
                _ => {}
            }
        }
    }

    async fn launch(&self, mut offers: Vec<Offer>) -> Result<()> {
        let calls = self.scheduler.calls();
        let offer = offers.pop().context("an OFFERS event holds offers")?;
        calls.decline_all(&offers, None).await?;
        let resources = carve(&offer.resources, 0.1, 32.0).context("the agent is large enough")?;
        let task = TaskBuilder::command(&self.task, &self.command).resources(resources).on(&offer.agent_id);
        calls.launch([offer.id], [task]).await?;
        Ok(calls.suppress(&[]).await?)
    }
}

/// Start time of a process in clock ticks since boot; `None` if the process does not run. Together with the
/// process id it identifies a process.
fn started_at(pid: u32) -> Option<String> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The process name is in brackets and may contain any character.
    let (_, rest) = status.rsplit_once(')')?;
    let fields: Vec<&str> = rest.split_whitespace().collect();
    (!["Z", "X"].contains(fields.first()?)).then(|| fields.get(19).map(|ticks| (*ticks).to_owned()))?
}

//! A framework that launches short tasks, and repeats each launch with an unknown outcome.
//!
//! The framework handles one event after the other and acknowledges an update while it handles that event.
//! Therefore no task can have ended *and* been acknowledged while an ACCEPT is open, and a repeated ACCEPT
//! always meets the task that the first one launched.
//!
//! With [`TaskVariant::FailOver`], the framework's scheduler ends at random times and another one takes over.
//! The new scheduler knows what its predecessor wrote down: the wanted, existing and ended tasks. Everything
//! else that the predecessor received on its stream is lost.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use anyhow::{Context, anyhow};
use mesarch_client::{
    CallError,
    builders::{self, TaskBuilder, is_terminal},
    scheduler::{Calls, Event as SchedulerEvent, Options, Scheduler},
    v1::{Offer, TaskId, TaskInfo, TaskState, TaskStatus},
};
use mesarch_testkit::Cluster;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{
    sync::{Notify, mpsc, watch},
    task::{JoinHandle, yield_now},
    time::{Instant, MissedTickBehavior, interval, sleep},
};

use crate::history::{Event, Kind, Recorder, ReportedStatus};

/// CPUs and memory (in MB) of a task.
const TASK_SIZE: (f64, f64) = (0.01, 8.0);
/// Maximum number of tasks that are waiting or running at the same time, so that a small machine is not
/// overloaded.
const OPEN_MAX: usize = 12;
/// Maximum number of tasks in one ACCEPT.
const TASKS_PER_ACCEPT_MAX: usize = 4;
/// Interval at which new tasks are created.
const CREATE_EVERY: Duration = Duration::from_millis(150);
/// Lifetime of a scheduler under [`TaskVariant::FailOver`], in ms.
const LIFETIME_MS: std::ops::Range<u64> = 500..3000;
/// Number of times that an ended scheduler may displace its successor. One more is an anomaly.
const LATE_SUBSCRIBES_MAX: u32 = 2;
/// Approximate duration of an ACCEPT, in µs.
const ACCEPT_TAKES_US: u64 = 1500;
/// Pause between the end of a scheduler and the start of the next one, in ms, unless the next one starts
/// first.
const DOWNTIME_MS: std::ops::Range<u64> = 0..1500;
/// Failover timeout of the frameworks, in seconds. It is longer than any run.
const FAILOVER_TIMEOUT_S: f64 = 3600.0;
/// Probability that an offer is held until the next tick. Only while an offer is held can another offer of
/// the same resources appear, which would be an anomaly.
const HOLD_PROBABILITY: f64 = 0.2;
/// Probability that a new task gets the id of an ended one under [`TaskVariant::ReuseIds`], if there is one.
const REUSE_PROBABILITY: f64 = 0.8;
/// Filter duration of a declined offer.
const REFUSE_FOR: Duration = Duration::from_millis(100);

/// Variant of the task workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TaskVariant {
    /// Frameworks only launch tasks.
    Launch,
    /// Frameworks continually reconcile all tasks that have not ended. They do not repeat refused launches.
    Reconcile,
    /// Frameworks ignore half of the updates until they are repeated.
    Updates,
    /// Schedulers end, and others take over.
    FailOver,
    /// Most tasks get the id of an earlier task whose end was acknowledged. The history calls the second task
    /// with the id `task-1-0` by the name `task-1-0.2`.
    ReuseIds,
}

/// Command from the run to a framework.
pub(crate) enum FrameworkCommand {
    /// Reconcile all tasks that have not ended.
    Reconcile,
}

pub(crate) struct Framework {
    pub(crate) control: mpsc::Sender<FrameworkCommand>,
    /// Number of tasks that are waiting, or launched and not ended.
    pub(crate) open: watch::Receiver<usize>,
    /// Set to true to stop the creation of new tasks.
    pub(crate) stop: watch::Sender<bool>,
    pub(crate) task: JoinHandle<()>,
    /// The error that ended the framework.
    failure: Arc<OnceLock<String>>,
}

impl Framework {
    /// Returns an error with the reason why the framework ended by itself.
    pub(crate) fn ended(&self) -> anyhow::Error {
        let failure = self.failure.get().map_or("unknown reason", String::as_str);
        anyhow!("a framework ended unexpectedly: {failure}")
    }

    /// Subscribes and starts to launch tasks.
    pub(crate) async fn start(
        (number, variant): (u32, TaskVariant),
        cluster: &Cluster,
        seed: u64,
        marks: PathBuf,
        recorder: &Recorder,
        begun: Arc<Notify>,
    ) -> anyhow::Result<Self> {
        let mut info = builders::framework(&format!("launch-{number}"));
        info.failover_timeout = Some(FAILOVER_TIMEOUT_S);
        let mut options = Options::new(cluster.addresses(), info);
        options.access = cluster.access().clone();
        options.acknowledge = false;

        let scheduler = Scheduler::connect(options.clone()).await?;
        let (framework, _) =
            scheduler.subscription().context("the connection to the leader was lost immediately")?;
        options.framework.id = Some(framework);

        let (control, queue) = mpsc::channel(1);
        let (stop, stopped) = watch::channel(false);
        let (open_sender, open) = watch::channel(0);
        let actor = Actor {
            number,
            variant,
            options,
            calls: scheduler.calls(),
            marks,
            random: StdRng::seed_from_u64(seed ^ u64::from(number)),
            recorder: recorder.of_process(number),
            begun,
            pending: VecDeque::new(),
            commands: BTreeMap::new(),
            launched: BTreeSet::new(),
            not_launched: BTreeSet::new(),
            ended: BTreeSet::new(),
            free_ids: VecDeque::new(),
            uses: BTreeMap::new(),
            updates: BTreeMap::new(),
            ignored_once: BTreeSet::new(),
            held_offers: Vec::new(),
            open_call: None,
        };

        let failure = Arc::new(OnceLock::new());
        let task_failure = failure.clone();
        let task = tokio::spawn(async move {
            if let Err(error) = actor.run(scheduler, queue, stopped, open_sender).await {
                // The value is set only once, because the task ends only once.
                let _ = task_failure.set(format!("{error:#}"));
            }
        });
        Ok(Self { control, open, stop, task, failure })
    }
}

struct Actor {
    number: u32,
    variant: TaskVariant,
    /// Options with which the next scheduler subscribes.
    options: Options,
    calls: Calls,
    marks: PathBuf,
    random: StdRng,
    recorder: Recorder,
    /// Notified whenever an ACCEPT is about to be sent.
    begun: Arc<Notify>,
    /// Tasks to launch, in order.
    pending: VecDeque<String>,
    /// The shell command of every task that was ever created.
    commands: BTreeMap<String, String>,
    /// Tasks that the cluster has accepted, which must not be launched again.
    launched: BTreeSet<String>,
    /// Tasks whose last ACCEPT launched nothing, because the masters knew a live task with this id. They are
    /// launched again if it turns out that this was an earlier task.
    not_launched: BTreeSet<String>,
    ended: BTreeSet<String>,
    /// Ids that can be used again.
    free_ids: VecDeque<String>,
    /// Number of tasks that have had an id, for each id that was used again.
    uses: BTreeMap<String, usize>,
    /// Name of the task of each update, by uuid. An update may be repeated after its task's id was used
    /// again.
    updates: BTreeMap<String, String>,
    /// Uuids of the updates that were ignored once.
    ignored_once: BTreeSet<String>,
    /// Offers that are answered at the next tick.
    held_offers: Vec<Offer>,
    /// The operation that has begun and has no outcome yet.
    open_call: Option<Event>,
}

/// Returns true if another subscription has replaced that of the scheduler.
fn is_failed_over(error: &anyhow::Error) -> bool {
    error.root_cause().to_string().ends_with("Framework failed over")
}

impl Actor {
    async fn run(
        mut self,
        mut scheduler: Scheduler,
        mut control: mpsc::Receiver<FrameworkCommand>,
        stopped: watch::Receiver<bool>,
        open: watch::Sender<usize>,
    ) -> anyhow::Result<()> {
        let mut tolerated = if self.variant == TaskVariant::FailOver { LATE_SUBSCRIBES_MAX } else { 0 };
        loop {
            let result = self.run_schedulers(scheduler, &mut control, &stopped, &open).await;
            if tolerated == 0 || !result.as_ref().is_err_and(is_failed_over) {
                return result;
            }

            // The last SUBSCRIBE wins, as in Mesos. If the predecessor was searching for a new leader when it
            // ended, its call can arrive after that of its successor.
            tolerated -= 1;
            self.record_crash();
            scheduler = Scheduler::connect(self.options.clone()).await?;
            self.calls = scheduler.calls();
            self.reconcile().await?;
        }
    }

    /// Runs a scheduler and its successors.
    async fn run_schedulers(
        &mut self,
        mut scheduler: Scheduler,
        control: &mut mpsc::Receiver<FrameworkCommand>,
        stopped: &watch::Receiver<bool>,
        open: &watch::Sender<usize>,
    ) -> anyhow::Result<()> {
        while self.variant == TaskVariant::FailOver && !*stopped.borrow() {
            let expired = self.lifetime();
            tokio::select! {
                ended = self.handle_events(&mut scheduler, control, stopped, open) => return ended,
                () = expired => {}
            }
            scheduler = self.fail_over(scheduler).await?;
            self.reconcile().await?;
        }

        self.handle_events(&mut scheduler, control, stopped, open).await
    }

    /// Waits until the scheduler must end. In half of the cases this is shortly after an ACCEPT was sent.
    fn lifetime(&mut self) -> impl Future<Output = ()> + use<> {
        let lifetime = Duration::from_millis(self.random.random_range(LIFETIME_MS));
        let at_accept = if self.random.random_bool(0.5) { Some(self.begun.clone()) } else { None };
        let delay = Duration::from_micros(self.random.random_range(0..ACCEPT_TAKES_US));
        async move {
            sleep(lifetime).await;
            if let Some(begun) = at_accept {
                begun.notified().await;
                // The timers of tokio are too coarse for this delay.
                let at = Instant::now() + delay;
                while Instant::now() < at {
                    yield_now().await;
                }
            }
        }
    }

    /// Ends the scheduler and connects a new one. In half of the cases the new one connects first.
    async fn fail_over(&mut self, scheduler: Scheduler) -> anyhow::Result<Scheduler> {
        self.record_crash();
        let successor = if self.random.random_bool(0.5) {
            let successor = Scheduler::connect(self.options.clone()).await?;
            drop(scheduler);
            successor
        } else {
            drop(scheduler);
            sleep(Duration::from_millis(self.random.random_range(DOWNTIME_MS))).await;
            Scheduler::connect(self.options.clone()).await?
        };

        self.calls = successor.calls();
        Ok(successor)
    }

    /// Records an unknown outcome for the open operation, and drops everything that the scheduler had not
    /// written down.
    fn record_crash(&mut self) {
        if let Some(open) = self.open_call.take() {
            self.recorder.record(Kind::Unknown, open.clone());
            if let Event::Accept { tasks } = open {
                self.pending.extend(tasks);
            }
        }

        self.held_offers.clear();
        self.recorder.record(Kind::Info, Event::FrameworkEnds);
    }

    /// Handles events until the run closes the command channel.
    async fn handle_events(
        &mut self,
        scheduler: &mut Scheduler,
        control: &mut mpsc::Receiver<FrameworkCommand>,
        stopped: &watch::Receiver<bool>,
        open: &watch::Sender<usize>,
    ) -> anyhow::Result<()> {
        let mut ticks = interval(CREATE_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_revive = Instant::now();
        loop {
            tokio::select! {
                event = scheduler.next() => self.on_event(event?).await?,
                command = control.recv() => match command {
                    Some(FrameworkCommand::Reconcile) => self.reconcile().await?,
                    None => return Ok(self.calls.teardown().await?),
                },
                _ = ticks.tick() => {
                    for offer in std::mem::take(&mut self.held_offers) {
                        self.answer_offer(&offer).await?;
                    }

                    if !*stopped.borrow() {
                        self.create_task();
                    }

                    // Declined offers return after their filter expires. Reviving only speeds this up.
                    if !self.pending.is_empty() && last_revive.elapsed() > Duration::from_secs(1) {
                        last_revive = Instant::now();
                        self.calls.revive(&[]).await?;
                    }
                    if self.variant == TaskVariant::Reconcile {
                        self.reconcile().await?;
                        // Each call causes an event for each task. After a slow call, the next tick would be
                        // due at once, and the events would arrive faster than this loop reads them.
                        ticks.reset();
                    }
                }
            }
            open.send_replace(self.open());
        }
    }

    fn open(&self) -> usize {
        self.commands.len() - self.ended.len()
    }

    fn create_task(&mut self) {
        if self.open() >= OPEN_MAX {
            return;
        }

        let reuses = self.variant == TaskVariant::ReuseIds && self.random.random_bool(REUSE_PROBABILITY);
        let id = if reuses { self.free_ids.pop_front() } else { None };
        let task = match id {
            Some(id) => {
                *self.uses.entry(id.clone()).or_insert(1) += 1;
                self.name_of(&id)
            }
            None => format!("task-{}-{}", self.number, self.commands.len()),
        };

        let marks = self.marks.display();
        let millis = self.random.random_range(0..1500);
        let command = format!(
            "echo start {task} >> {marks}; sleep {}.{:03}; echo end {task} >> {marks}",
            millis / 1000,
            millis % 1000
        );

        self.commands.insert(task.clone(), command);
        self.pending.push_back(task);
    }

    async fn on_event(&mut self, event: SchedulerEvent) -> anyhow::Result<()> {
        match event {
            SchedulerEvent::Offers(offers) => {
                for offer in offers {
                    if self.random.random_bool(HOLD_PROBABILITY) {
                        self.held_offers.push(offer);
                    } else {
                        self.answer_offer(&offer).await?;
                    }
                }
                Ok(())
            }
            SchedulerEvent::Update(status) => self.on_update(&status).await,
            SchedulerEvent::Subscribed { .. }
            | SchedulerEvent::Disconnected { .. }
            | SchedulerEvent::InverseOffers(_)
            | SchedulerEvent::Rescind(_)
            | SchedulerEvent::RescindInverseOffer(_)
            | SchedulerEvent::UpdateOperation(_)
            | SchedulerEvent::Message { .. }
            | SchedulerEvent::Failure { .. } => Ok(()),
        }
    }

    async fn answer_offer(&mut self, offer: &Offer) -> anyhow::Result<()> {
        let tasks = self.take_tasks(offer);
        if tasks.is_empty() {
            return Ok(self.calls.decline([offer.id.clone()], Some(REFUSE_FOR)).await?);
        }

        let names: Vec<String> = tasks.iter().map(|task| self.name_of(&task.task_id.value)).collect();
        self.begin_call(Event::Accept { tasks: names.clone() });
        self.begun.notify_waiters();
        let kind = outcome(self.calls.launch([offer.id.clone()], tasks).await)?;
        self.end_call(kind);

        if kind != Kind::Ok {
            self.pending.extend(names);
        }
        Ok(())
    }

    fn begin_call(&mut self, call: Event) {
        self.recorder.record(Kind::Invoke, call.clone());
        self.open_call = Some(call);
    }

    fn end_call(&mut self, kind: Kind) {
        if let Some(call) = self.open_call.take() {
            self.recorder.record(kind, call);
        }
    }

    /// Removes as many tasks from the queue as fit into the offer and into one ACCEPT.
    fn take_tasks(&mut self, offer: &Offer) -> Vec<TaskInfo> {
        let room = |kind, each: f64| (builders::total(&offer.resources, kind) / each) as usize;
        let room = room("cpus", TASK_SIZE.0).min(room("mem", TASK_SIZE.1)).min(TASKS_PER_ACCEPT_MAX);

        self.pending.retain(|task| !self.launched.contains(task));
        let names: Vec<String> = self.pending.drain(..room.min(self.pending.len())).collect();
        let task = |name: &String| {
            let command = self.commands.get(name).map_or("false", String::as_str);
            TaskBuilder::command(id_of(name), command)
                .cpus(TASK_SIZE.0)
                .mem_mb(TASK_SIZE.1)
                .on(&offer.agent_id)
        };
        names.iter().map(task).collect()
    }

    async fn on_update(&mut self, status: &TaskStatus) -> anyhow::Result<()> {
        let reported = self.attribute(ReportedStatus::of(status));
        self.recorder.record(Kind::Info, Event::StatusReceived(reported.clone()));

        // A new scheduler may have missed the refusal of an ACCEPT. It reconciles, and the answer is that the
        // task is unknown.
        let is_unknown = matches!(reported.state, TaskState::TaskUnknown | TaskState::TaskGone);
        let is_not_there =
            reported.is_refusal() || reported.is_id_in_use() || reported.is_reconciliation() && is_unknown;
        if is_not_there {
            self.launch_again(reported.task.clone());
        }

        // After a restore, an agent may repeat the end of the earlier task that the masters took for the new
        // one.
        let newest = self.name_of(id_of(&reported.task));
        if newest != reported.task && is_terminal(reported.state) && self.not_launched.contains(&newest) {
            self.launch_again(newest);
        }

        let is_live = matches!(reported.state, TaskState::TaskStaging | TaskState::TaskRunning);
        if reported.not_launched {
            self.not_launched.insert(reported.task.clone());
        } else if reported.uuid.is_some() || is_live && !self.not_launched.contains(&reported.task) {
            self.launched.insert(reported.task.clone());
        }
        if reported.is_unsent() {
            self.launched.insert(reported.task.clone());
            self.ended.insert(reported.task.clone());
        }

        let Some(uuid) = reported.uuid else { return Ok(()) };
        if self.ignores(&uuid) {
            return Ok(());
        }

        let has_ended = is_terminal(reported.state) && self.ended.insert(reported.task.clone());
        let id = id_of(&reported.task).to_owned();
        self.begin_call(Event::Acknowledge { task: reported.task, uuid });
        let kind = outcome(self.calls.acknowledge(status).await)?;
        self.end_call(kind);

        if has_ended && kind == Kind::Ok && self.variant == TaskVariant::ReuseIds {
            self.free_ids.push_back(id);
        }
        Ok(())
    }

    /// Handles the report that a task does not exist.
    fn launch_again(&mut self, task: String) {
        if self.launched.contains(&task) || self.pending.contains(&task) {
            return;
        }

        self.not_launched.remove(&task);
        match self.variant {
            // Later answers to earlier reconciliations would call the task unknown after its next launch.
            TaskVariant::Reconcile => {
                self.ended.insert(task);
            }
            _ => self.pending.push_back(task),
        }
    }

    /// Replaces the task id in an update by the name of the task.
    fn attribute(&mut self, reported: ReportedStatus) -> ReportedStatus {
        let newest = self.name_of(&reported.task);
        let task = match &reported.uuid {
            Some(uuid) => self.updates.entry(uuid.clone()).or_insert(newest).clone(),
            None => newest,
        };
        ReportedStatus { task, ..reported }
    }

    /// Name of the newest task with this id.
    fn name_of(&self, id: &str) -> String {
        self.uses.get(id).map_or_else(|| id.to_owned(), |uses| format!("{id}.{uses}"))
    }

    fn ignores(&mut self, uuid: &str) -> bool {
        self.variant == TaskVariant::Updates
            && self.random.random_bool(0.5)
            && self.ignored_once.insert(uuid.to_owned())
    }

    async fn reconcile(&mut self) -> anyhow::Result<()> {
        let open =
            self.commands.keys().filter(|task| !self.ended.contains(*task) && !self.pending.contains(task));
        let tasks: Vec<String> = open.cloned().collect();
        if tasks.is_empty() {
            return Ok(());
        }

        self.begin_call(Event::Reconcile { tasks: tasks.clone() });
        let ids = tasks.into_iter().map(|task| (TaskId { value: id_of(&task).to_owned() }, None));
        let kind = if self.calls.reconcile(ids).await.is_ok() { Kind::Ok } else { Kind::Unknown };
        self.end_call(kind);
        Ok(())
    }
}

/// Classifies the result of a call for the history. Fails if the scheduler has ended.
fn outcome(result: Result<(), CallError>) -> anyhow::Result<Kind> {
    match result {
        Ok(()) => Ok(Kind::Ok),
        Err(CallError::OutcomeUnknown { .. }) => Ok(Kind::Unknown),
        Err(CallError::Refused { .. } | CallError::Unavailable { .. } | CallError::Full { .. }) => {
            Ok(Kind::Fail)
        }
        Err(error @ CallError::Ended(_)) => Err(error.into()),
    }
}

/// The id of a task, which other tasks may have had before.
fn id_of(name: &str) -> &str {
    name.split_once('.').map_or(name, |(id, _)| id)
}

//! The task that passes calls and events between the main loop and the driver of one executor.

use std::{
    fmt::Display,
    fs, io,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use mesarch_agent_core::{Input, Run};
use mesarch_containers::files::runs_meta;
use mesarch_http_server::{BufferedBody, grpc::message_of};
use mesarch_libprocess::{Link, Pid, executor::Encoder};
use mesarch_mesos_api::ContentType;
use mesarch_proto::mesos::{
    internal::ReconnectExecutorMessage,
    v1::{
        AgentId, TaskGroupInfo,
        executor::{Call, Event, call::Type},
    },
};
use mesarch_types::ContainerId;
use prost::Message;
use tokio::{sync::mpsc, time::sleep};
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::{
    api::{
        context::HandlerContext,
        executor::{CallError, open, submit},
    },
    executors::containerizer::Containerizer,
    model::requests::{EventStream, Request},
};

/// File with the pid of a run's driver, next to the identity of its process. It needs no sync, because no
/// executor survives a reboot.
pub(super) const PID_FILE: &str = "driver";
/// Interval between two requests to register again.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between checks whether the containerizer has found the process of a recovered run.
const ADOPTION_INTERVAL: Duration = Duration::from_millis(20);
const NO_TASK_GROUPS: &str = "the executor uses Mesos' old executor driver, which cannot receive task groups; launch the tasks one by one";

/// A call that waits for the main loop.
pub(super) struct QueuedCall {
    /// The call with its type, or the reason why it is invalid.
    pub(super) call: Result<(Type, Box<Call>), String>,
    /// Counts against the memory limit for bodies.
    pub(super) _body: BufferedBody,
    /// Keeps the end of the run from overtaking the call.
    pub(super) _delay: TaskTrackerToken,
}

/// The origin of a driver's pid.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Registration {
    /// The driver is registering for the first time.
    New,
    /// An earlier agent process has stored the pid.
    Recovered,
}

struct Subscription {
    run: Run,
    events: EventStream,
}

pub(super) struct Driver {
    context: HandlerContext,
    containerizer: Containerizer,
    container: ContainerId,
    pid: Pid,
    link: Link,
    /// True from a registration until its event stream or the link fails.
    is_subscribed: AtomicBool,
    has_warned: AtomicBool,
}

impl Driver {
    pub(super) fn new(
        context: HandlerContext,
        containerizer: Containerizer,
        container: ContainerId,
        pid: Pid,
        link: Link,
    ) -> Self {
        let is_subscribed = AtomicBool::new(false);
        let has_warned = AtomicBool::new(false);
        Self { context, containerizer, container, pid, link, is_subscribed, has_warned }
    }

    /// Serves the driver until its run has ended. Calls do not wait for events, so a driver that does not
    /// read can still report.
    pub(super) async fn run(self, calls: mpsc::Receiver<QueuedCall>, registration: Registration) {
        let (opened, subscriptions) = mpsc::channel(1);
        tokio::select! {
            () = self.pass_calls(calls, opened) => {}
            _ = self.pass_events(subscriptions, registration) => {}
            () = self.containerizer.ended(&self.container) => {}
        }
    }

    async fn pass_calls(&self, mut calls: mpsc::Receiver<QueuedCall>, opened: mpsc::Sender<Subscription>) {
        while let Some(QueuedCall { call, _body, _delay }) = calls.recv().await {
            let result = match call {
                Ok((Type::Subscribe, call)) => self.subscribe(call, &opened).await,
                Ok((kind, call)) => submit(&self.context, call, Some(self.container.clone()), kind).await,
                Err(reason) => {
                    self.warn("dropped an invalid message of an executor's driver", reason);
                    continue;
                }
            };
            if let Err(error) = result {
                self.warn("dropped a message of an executor's driver", error);
            }
        }
    }

    async fn subscribe(&self, call: Box<Call>, opened: &mpsc::Sender<Subscription>) -> Result<(), CallError> {
        // The driver answers each request to reconnect. A second answer can lack a task that is on its way.
        // The agent would send that task again, which aborts the driver.
        if self.is_subscribed.load(Ordering::Relaxed) {
            return Ok(());
        }

        let run = Run {
            framework: call.framework_id.value.as_str().into(),
            executor: call.executor_id.value.as_str().into(),
            container: self.container.clone(),
        };
        let events = open(&self.context, call, Some(self.container.clone()), ContentType::Protobuf).await?;
        self.is_subscribed.store(true, Ordering::Relaxed);
        opened.send(Subscription { run, events }).await.map_err(|_| CallError::Ending)
    }

    /// Sends the events of one subscription after the other. Returns `None` when no further one can come.
    async fn pass_events(
        &self,
        mut subscriptions: mpsc::Receiver<Subscription>,
        registration: Registration,
    ) -> Option<()> {
        let mut is_registered = registration == Registration::Recovered;
        let mut subscription = match registration {
            Registration::New => {
                let first = subscriptions.recv().await?;
                self.store_pid().await;
                first
            }
            Registration::Recovered => self.reconnect(&mut subscriptions).await?,
        };

        loop {
            if let Err(error) = self.send_events(subscription, &mut is_registered).await {
                self.warn("cannot send to the driver of an executor", error);
            }
            self.is_subscribed.store(false, Ordering::Relaxed);
            subscription = self.reconnect(&mut subscriptions).await?;
        }
    }

    async fn send_events(&self, mut subscription: Subscription, is_registered: &mut bool) -> io::Result<()> {
        let mut encoder = Encoder::default();
        // A frame counts against the limit of its stream until it is sent.
        while let Some(frame) = subscription.events.frames.recv().await {
            let event = Event::decode(message_of(&frame))?;
            if let Some(launch) = event.launch_group {
                self.fail_group(&subscription.run, launch.task_group).await;
            } else if let Some(message) = encoder.encode(event, *is_registered) {
                self.link.send(&self.pid, message).await?;
                *is_registered = true;
            }
        }
        Ok(())
    }

    /// Asks the driver to register again, until it has done so.
    async fn reconnect(&self, subscriptions: &mut mpsc::Receiver<Subscription>) -> Option<Subscription> {
        let ask = async {
            // The driver follows whichever agent asks. The containerizer adopts no process if this work
            // directory is a copy.
            while self.containerizer.pid(&self.container).is_none() {
                sleep(ADOPTION_INTERVAL).await;
            }

            let agent_id = AgentId {
                value: self.context.startup_info.id().map(|id| id.to_string()).unwrap_or_default(),
            };
            loop {
                let message = ReconnectExecutorMessage { agent_id: agent_id.clone() };
                if let Err(error) = self.link.send(&self.pid, message).await {
                    self.warn("cannot reconnect to the driver of an executor", error);
                }
                sleep(RECONNECT_INTERVAL).await;
            }
        };

        tokio::select! {
            subscription = subscriptions.recv() => subscription,
            never = ask => never,
        }
    }

    async fn store_pid(&self) {
        let path = runs_meta(self.containerizer.work_dir()).join(self.container.as_str()).join(PID_FILE);
        let pid = self.pid.to_string();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || fs::write(path, pid)).await {
            tracing::warn!(container = %self.container, %error, "cannot store the pid of a driver; its executor ends if the agent restarts");
        }
    }

    async fn fail_group(&self, run: &Run, group: TaskGroupInfo) {
        let tasks = group.tasks.iter().map(|task| task.task_id.value.as_str().into()).collect();
        let input = Input::LaunchAbandoned { run: run.clone(), tasks, message: NO_TASK_GROUPS.into() };
        // Fails only if the main loop has ended. The next agent process then repeats the launch.
        let _ = self.context.requests.send(Request::Input(input)).await;
    }

    /// Logs a problem that cannot be reported to the driver. Only the first problem is a warning, because an
    /// executor can cause any number.
    fn warn(&self, text: &str, reason: impl Display) {
        let container = &self.container;
        let driver = &self.pid;
        if self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::debug!(%container, %driver, %reason, "{text}");
        } else {
            tracing::warn!(%container, %driver, %reason, "{text}");
        }
    }
}

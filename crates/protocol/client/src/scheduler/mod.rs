//! Client for the scheduler API: connects a framework to the leading master.
//!
//! Start reading at [`Scheduler`], which returns events in the order of the stream, and [`Calls`], which
//! sends everything else. A background task (`session.rs`) keeps the subscription. When the event stream
//! breaks, it resumes the stream at the next leader with the same stream id, so earlier offers stay valid.
//!
//! The SDK stays with the cluster that accepted the first subscription and ignores masters of other clusters.
//! To move a framework to another cluster, restart it.

mod asked_masters;
mod calls;
mod event;
#[cfg(test)]
pub(crate) mod fake_master;
mod leader_watch;
mod session;
mod subscription_state;

use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::error::Ended;
use crate::event_budget::QueuedEvent;
use crate::v1::scheduler::OfferConstraints;
use crate::v1::{FrameworkInfo, TaskStatus};
use crate::{Access, ContentType, v1};

pub use calls::Calls;
pub use event::Event;
use session::{Phase, Session};
use subscription_state::SubscriptionState;

/// Maximum number of queued events. Their total size is limited to 64 MiB. If the queue is full, the event
/// stream is not read until [`Scheduler::next`] takes an event, and eventually the master closes it.
pub const EVENTS_QUEUED_MAX: usize = 1024;
/// Maximum number of queued acknowledgements. If the queue is full, [`Scheduler::next`] waits.
const ACKNOWLEDGEMENTS_QUEUED_MAX: usize = 4096;

/// Options of a subscription.
#[derive(Clone, Debug)]
pub struct Options {
    /// Client addresses of the masters, `host:port`. Any member is sufficient.
    pub masters: Vec<String>,
    /// TLS and the credential. The default has neither.
    pub access: Access,
    /// The framework. With an id, this instance replaces another instance of the same framework.
    pub framework: FrameworkInfo,
    /// Roles that receive no offers initially.
    pub suppressed_roles: Vec<String>,
    /// Initial offer constraints by role. Without constraints, offers may come from all agents.
    pub offer_constraints: Option<OfferConstraints>,
    /// Encoding of calls and events. The default is Protobuf.
    pub content_type: ContentType,
    /// Acknowledge each update automatically when the next event is requested.
    pub acknowledge: bool,
    /// Timeout for the first subscription.
    pub connect_max: Duration,
    /// Timeout for a call, including all attempts and the search for a leader.
    pub call_max: Duration,
    /// Number of consecutive missing heartbeats after which the SDK searches for another leader.
    pub heartbeats_missed_max: u32,
    /// Time for which the masters may refuse the credential after the first subscription, before the
    /// subscription ends. Each refusal reads the token's file again. By default, there is no limit.
    pub refused_max: Option<Duration>,
}

impl Options {
    /// Creates options with Protobuf, automatic acknowledgement, and a timeout of 30 s for the first
    /// subscription and for each call.
    pub fn new(masters: Vec<String>, framework: FrameworkInfo) -> Self {
        Self {
            masters,
            access: Access::default(),
            framework,
            suppressed_roles: Vec::new(),
            offer_constraints: None,
            content_type: ContentType::Protobuf,
            acknowledge: true,
            connect_max: Duration::from_secs(30),
            call_max: Duration::from_secs(30),
            heartbeats_missed_max: 3,
            refused_max: None,
        }
    }
}

/// A subscribed framework. Dropping it closes the stream. The framework can then reconnect within its
/// failover timeout.
#[derive(Debug)]
pub struct Scheduler {
    /// The configured addresses, for errors.
    masters: String,
    events: mpsc::Receiver<QueuedEvent<Event>>,
    phase: watch::Receiver<Phase>,
    calls: Calls,
    acknowledge: bool,
    acknowledgements: mpsc::Sender<TaskStatus>,
    unacknowledged: Option<TaskStatus>,
    session: JoinHandle<()>,
    acknowledger: JoinHandle<()>,
}

impl Drop for Scheduler {
    fn drop(&mut self) {
        self.session.abort();
        self.acknowledger.abort();
    }
}

impl Scheduler {
    /// Subscribes the framework. The first event is [`Event::Subscribed`].
    pub async fn connect(options: Options) -> Result<Self, Ended> {
        let connect_max = options.connect_max;
        let scheduler = Self::start(options);
        scheduler.subscribed(connect_max).await?;
        Ok(scheduler)
    }

    /// Starts to subscribe the framework in the background. Use [`Scheduler::connect`] unless you want to
    /// tell your users why it takes long.
    pub fn start(options: Options) -> Self {
        // One additional slot is for the event that reports a broken stream.
        let (event_sender, events) = mpsc::channel(EVENTS_QUEUED_MAX + 1);
        let (phase_sender, phase) =
            watch::channel(Phase::Searching { last_error: "no master has answered".to_owned() });
        let (acknowledgements, queue) = mpsc::channel(ACKNOWLEDGEMENTS_QUEUED_MAX);
        let subscription_state = SubscriptionState::new(&options);
        let calls = Calls::new(phase.clone(), subscription_state.clone(), &options);

        Self {
            masters: options.masters.join(", "),
            events,
            phase,
            calls: calls.clone(),
            acknowledge: options.acknowledge,
            acknowledgements,
            unacknowledged: None,
            session: tokio::spawn(
                Session::new(options, subscription_state, event_sender, phase_sender).run(),
            ),
            acknowledger: tokio::spawn(calls::acknowledge_all(calls, queue)),
        }
    }

    /// Waits until the framework is subscribed.
    ///
    /// # Errors
    /// After [`Ended::NoLeader`], the search continues, and this function can be called again.
    pub async fn subscribed(&self, within: Duration) -> Result<(), Ended> {
        let mut phase = self.phase.clone();
        let decided = timeout(within, async {
            let decided = phase.wait_for(|phase| !matches!(phase, Phase::Searching { .. })).await;
            match decided.as_deref() {
                Ok(Phase::Up(_) | Phase::Searching { .. }) => Ok(()),
                Ok(Phase::Ended(ended)) => Err(ended.clone()),
                Err(_) => Err(Ended::Closed),
            }
        })
        .await;

        decided.unwrap_or_else(|_| match &*self.phase.borrow() {
            Phase::Up(_) => Ok(()),
            Phase::Ended(ended) => Err(ended.clone()),
            Phase::Searching { last_error } => {
                Err(Ended::NoLeader { masters: self.masters.clone(), last: last_error.clone() })
            }
        })
    }

    /// Returns a handle for calls. Cheap to clone and usable from any task.
    pub fn calls(&self) -> Calls {
        self.calls.clone()
    }

    /// The framework's id and the current stream id. `None` while the framework is not subscribed.
    pub fn subscription(&self) -> Option<(v1::FrameworkId, String)> {
        match &*self.phase.borrow() {
            Phase::Up(up) => Some((up.framework.clone(), up.stream_id.to_string())),
            Phase::Searching { .. } | Phase::Ended(_) => None,
        }
    }

    /// Returns the next event in the order of the stream, or an error if the subscription has ended for good.
    ///
    /// Each call acknowledges the update that the previous call returned, unless [`Options::acknowledge`] is
    /// off. If the stream breaks, the next event is [`Event::Disconnected`], and the SDK resumes the stream.
    /// Cancel-safe.
    pub async fn next(&mut self) -> Result<Event, Ended> {
        self.acknowledge_last().await;

        let Some((event, _)) = self.events.recv().await else {
            return Err(self.end());
        };

        if let Event::Update(status) = &event
            && self.acknowledge
            && status.uuid.is_some()
        {
            self.unacknowledged = Some(status.clone());
        }
        Ok(event)
    }

    async fn acknowledge_last(&mut self) {
        if self.unacknowledged.is_none() {
            return;
        }

        // Reserve the slot first. If this future is dropped while it waits, the update is acknowledged later.
        if let Ok(permit) = self.acknowledgements.reserve().await
            && let Some(status) = self.unacknowledged.take()
        {
            permit.send(status);
        }
    }

    fn end(&self) -> Ended {
        match &*self.phase.borrow() {
            Phase::Ended(ended) => ended.clone(),
            Phase::Searching { .. } | Phase::Up(_) => Ended::Closed,
        }
    }
}

#[cfg(test)]
mod tests;

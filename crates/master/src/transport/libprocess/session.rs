//! The subscription of one scheduler: its calls, its events, and its end.

use std::{fmt::Display, sync::Arc, time::Duration};

use mesarch_http_server::Caller;
use mesarch_libprocess::{
    Link, Message, Pid,
    scheduler::{self as codec, call_of},
};
use mesarch_mesos_api::scheduler::validate;
use mesarch_proto::{
    cluster::ErrorCode,
    mesos::{
        internal::{FrameworkErrorMessage, RescindResourceOfferMessage},
        v1::{
            self,
            scheduler::{Call, Event, call, call::Type},
        },
    },
};
use mesarch_state::{State, model::Framework, outcome::CommandRejection};
use mesarch_types::{FrameworkId, Reason, StreamId, TaskState};
use prost::Message as _;
use tokio::time::{Instant, sleep};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use crate::{
    context::ServerContext,
    leader::{
        LeaderHandle,
        event_queue::EventEncoding,
        events::framework_id,
        leadership::Leadership,
        scheduler_streams::{EventReceiver, Reader},
    },
    replica::clock::wall_now,
    scheduler::{self, CallError, StreamRequest, Subscription},
    security::authorization::Forbidden,
};

/// The error with which Mesos tells a scheduler that its subscription has ended.
const DISCONNECTED: &str = "Framework disconnected";
/// Time after the start of a term in which a driver may still have to hear of it. Its detector has a session timeout of 10 s.
const DETECTION_TIME: Duration = Duration::from_secs(15);
/// Time after a subscription in which another one counts as sent before the answer.
const REPETITION_TIME: Duration = Duration::from_secs(1);
/// Maximum time for which a call is repeated while the leader is overloaded.
const BUSY_WAIT: Duration = Duration::from_secs(10);
/// Pause between two attempts.
const BUSY_PAUSE: Duration = Duration::from_millis(100);

/// A process of a native driver, and the way to it.
#[derive(Clone)]
pub(super) struct Driver {
    pub(super) server: Arc<ServerContext>,
    pub(super) link: Arc<Link>,
    pub(super) pid: Pid,
}

impl Driver {
    pub(super) fn warn(&self, text: &'static str, reason: impl Display) {
        super::warn(&self.server, text, &self.pid, reason);
    }

    pub(super) fn leader(&self) -> Option<Arc<LeaderHandle>> {
        match &*self.server.leadership.borrow() {
            Leadership::Leading(leader) => Some(leader.clone()),
            Leadership::Following { .. } | Leadership::Electing { .. } => None,
        }
    }

    /// Returns false if the message is lost.
    pub(super) async fn send(&self, message: impl Into<Message>) -> bool {
        self.link.send(&self.pid, message).await.inspect_err(|error| self.warn_unreachable(error)).is_ok()
    }

    fn warn_unreachable(&self, error: impl Display) {
        self.warn(
            "cannot reach a native driver; masters must be able to connect to its LIBPROCESS_PORT",
            error,
        );
    }

    /// Refuses an authentication or a subscription for good.
    pub(super) async fn reject(&self, reason: &str) {
        self.warn("rejected a native driver", reason);
        self.abort(None, reason).await;
    }

    /// Answers a call that has no subscription on its connection. Without an error, its driver would wait for ever.
    pub(super) async fn refuse_call(&self) {
        self.warn("ignored a call of a native driver", "it has not subscribed on this connection");
        if self.leader().is_some_and(|leader| leader.began.elapsed() > DETECTION_TIME) {
            self.abort(None, DISCONNECTED).await;
        }
    }

    /// Sends an error, at which the driver aborts. `ended` is the subscription that the error is about.
    ///
    /// Sends nothing if the driver has another subscription, or could have one at another leader: the cause may be a forged message.
    async fn abort(&self, ended: Option<&StreamId>, reason: &str) {
        if self.server.consensus.lease_read().await.is_err() {
            return;
        }
        let is_subscribed = self
            .framework(&self.server.newest().state)
            .is_some_and(|framework| framework.last_stream() != ended);
        if !is_subscribed {
            // The usual cause of a failure is that the scheduler has exited.
            drop(self.link.send(&self.pid, FrameworkErrorMessage { message: reason.to_owned() }).await);
        }
    }

    /// Finds the framework whose current or expected stream belongs to this driver.
    fn framework<'a>(&self, state: &'a State) -> Option<&'a Framework> {
        let pid = self.pid.to_string();
        state
            .frameworks()
            .find(|framework| framework.stream().and_then(|(stream, _)| stream.driver()) == Some(&pid))
    }

    /// Returns the stream for a subscription with the framework id `id`. Returns `None` if the pid belongs to the subscription
    /// of another connection, whose scheduler would get the events of both.
    fn request_stream(
        &self,
        state: &State,
        id: Option<&str>,
        force: bool,
        is_repeated: bool,
    ) -> Option<StreamRequest> {
        let new = StreamId::of_driver(uuid::Uuid::new_v4(), &self.pid);
        match (id, self.framework(state)) {
            (None, None) => Some(StreamRequest::new(new, None)),
            // The last leader has created the framework, and its answer was lost.
            (None, Some(own)) if !own.is_connected() => {
                Some(StreamRequest::new(own.last_stream()?.clone(), None))
            }
            (id, Some(own)) if id != Some(own.id.as_str()) => None,
            (_, Some(own)) if own.is_connected() && !force && !is_repeated => None,
            _ if force => Some(StreamRequest::new(new, None)),
            // A scheduler that resumes another stream than the last one is told that it has failed over.
            (id, _) => {
                let last = state.framework(&FrameworkId::from(id?)).and_then(Framework::last_stream);
                let resume = last.filter(|last| last.driver() == new.driver()).unwrap_or(&new).clone();
                Some(StreamRequest::new(new, Some(resume)))
            }
        }
    }
}

/// A subscription. Dropping it disconnects the framework without a message.
pub(super) struct Session {
    subscriber: Subscriber,
    opened: Instant,
    /// Makes `forwarding` end the subscription.
    disconnected: CancellationToken,
    forwarding: AbortOnDropHandle<()>,
}

#[derive(Clone)]
struct Subscriber {
    driver: Driver,
    leader: Arc<LeaderHandle>,
    framework: FrameworkId,
    stream: StreamId,
}

impl Session {
    /// Subscribes a scheduler. Returns `None` if it was rejected, or has to try again. `is_repeated` is true if it has a session.
    pub(super) async fn open(
        driver: Driver,
        leader: Arc<LeaderHandle>,
        caller: Arc<Caller>,
        subscribe: call::Subscribe,
        force: bool,
        is_repeated: bool,
    ) -> Option<Self> {
        // A driver that gets no answer repeats its first subscription, and each repetition would create a framework.
        driver.link.connect().await.inspect_err(|error| driver.warn_unreachable(error)).ok()?;
        let newest = driver.server.newest();
        let Some(request) = driver.request_stream(&newest.state, id_of(&subscribe), force, is_repeated)
        else {
            driver.warn("ignored a subscription of a native driver", "another subscription has its pid");
            return None;
        };
        let withdrawn = driver.framework(&newest.state).filter(|_| !force).map(offer_ids).unwrap_or_default();
        drop(newest);
        let (revoked, reader) = (caller.revoked.clone(), Reader { caller, form: EventEncoding::Message });
        let (stream, mut events) =
            match scheduler::subscribe(driver.server.clone(), leader.clone(), subscribe, request, reader)
                .await
            {
                Ok(Subscription::Accepted { id, events }) => (id, events),
                Ok(Subscription::Rejected { error, .. }) => return reject(&driver, &error).await,
                Err(error) if error.code() == ErrorCode::TooLarge => {
                    return reject(&driver, &error.to_string()).await;
                }
                Err(error) => {
                    driver.warn("cannot subscribe a native driver now", error);
                    return None;
                }
            };
        let first = next(&mut events).await?;
        let Some(subscribed) = first.subscribed else { return reject(&driver, &first.error?.message).await };
        let framework = FrameworkId::from(subscribed.framework_id.value.as_str());
        let answer = codec::subscribed(subscribed.framework_id, subscribed.master_info?, is_repeated);
        let rescinds = withdrawn.into_iter().map(|offer_id| RescindResourceOfferMessage { offer_id }.into());
        let first = [answer].into_iter().chain(rescinds).collect();
        let (subscriber, disconnected) =
            (Subscriber { driver, leader, framework, stream }, CancellationToken::new());
        let forwarding = tokio::spawn(subscriber.clone().run(first, events, revoked, disconnected.clone()));
        Some(Self {
            subscriber,
            opened: Instant::now(),
            disconnected,
            forwarding: AbortOnDropHandle::new(forwarding),
        })
    }

    pub(super) fn is_open(&self) -> bool {
        !self.forwarding.is_finished()
    }

    pub(super) fn is_open_at(&self, leader: &Arc<LeaderHandle>) -> bool {
        self.is_open() && Arc::ptr_eq(&self.subscriber.leader, leader)
    }

    /// Returns true if a subscription that has arrived at `at` only repeats that of this session. A new subscription would withdraw
    /// the offers that the scheduler is about to use. After the answer, a driver sends its framework id and no `force`.
    pub(super) fn answers(&self, subscribe: &call::Subscribe, force: bool, at: Instant) -> bool {
        force || id_of(subscribe).is_none() || at < self.opened + REPETITION_TIME
    }

    /// Ends the subscription, and tells the driver.
    pub(super) async fn disconnect(self) {
        self.disconnected.cancel();
        drop(self.forwarding.await);
    }

    /// Executes a call other than SUBSCRIBE.
    pub(super) async fn submit(&self, caller: &Caller, call: Box<Call>) {
        let Subscriber { driver, stream, .. } = &self.subscriber;
        if call.accept.iter().flat_map(|accept| &accept.operations).any(|operation| operation.id.is_some()) {
            let reason = "operations with an id need the v1 scheduler API, because a native driver cannot report their status";
            driver.abort(Some(stream), reason).await;
            return self.disconnected.cancel();
        }
        let Err(error) = self.subscriber.execute(caller, &call).await else { return };
        driver.warn(
            "a call of a native driver has failed",
            format_args!("{}: {error}", call.r#type().as_str_name()),
        );
        let is_own = call.framework_id == Some(framework_id(&self.subscriber.framework));
        // A driver reconciles its tasks after a change of the leader.
        let is_certain = !matches!(error, CallError::Unknown | CallError::NotLeader);
        if let Some(accept) = call.accept.filter(|_| is_own && is_certain) {
            self.subscriber.fail_launches(caller, accept, &error).await;
        }
    }

    /// Takes the offers from a driver that has aborted. Its tasks continue, and it may still tear its framework down.
    pub(super) async fn deactivate(&self, caller: &Caller) {
        let Subscriber { driver, framework, .. } = &self.subscriber;
        self.submit(caller, Box::new(call_of(Type::Suppress, framework_id(framework)))).await;
        let offers = driver.server.newest().state.framework(framework).map(offer_ids).unwrap_or_default();
        self.subscriber.decline(caller, offers).await;
    }
}

impl Subscriber {
    /// Sends `first` and then the events, until the subscription ends.
    async fn run(
        self,
        first: Vec<Message>,
        mut events: EventReceiver,
        revoked: CancellationToken,
        disconnected: CancellationToken,
    ) {
        let is_overdue = events.is_overdue();
        let error = tokio::select! {
            error = self.forward(first, &mut events) => error,
            _ = is_overdue => None,
            () = disconnected.cancelled() => None,
            () = revoked.cancelled() => Some(Forbidden::Revoked.to_string()),
        };
        drop(events);
        if self.driver.leader().is_none_or(|leader| !Arc::ptr_eq(&leader, &self.leader)) {
            return;
        }
        let is_removed = self.driver.server.newest().state.framework(&self.framework).is_none();
        let otherwise = || {
            if is_removed { CommandRejection::FrameworkRemoved.to_string() } else { DISCONNECTED.to_owned() }
        };
        self.driver.abort(Some(&self.stream), &error.unwrap_or_else(otherwise)).await;
    }

    /// Returns the text of the ERROR event, if the stream ends with one.
    async fn forward(&self, first: Vec<Message>, events: &mut EventReceiver) -> Option<String> {
        let (framework, master) = (framework_id(&self.framework), self.driver.link.from());
        for message in first {
            self.driver.send(message).await.then_some(())?;
        }
        loop {
            let event = next(events).await?;
            if let Some(error) = event.error {
                return Some(error.message);
            }
            if let Some(message) = codec::encode(event, &framework, master) {
                self.driver.send(message).await.then_some(())?;
            }
        }
    }

    async fn execute(&self, caller: &Caller, call: &Call) -> Result<(), CallError> {
        let kind = validate(call, caller.principal().map(|name| &**name))?;
        let (server, stream, began) = (&self.driver.server, Some(self.stream.as_str()), Instant::now());
        loop {
            match scheduler::submit(server, &self.leader, caller, Box::new(call.clone()), kind, stream).await
            {
                Err(CallError::Busy) if began.elapsed() < BUSY_WAIT => sleep(BUSY_PAUSE).await,
                result => return result,
            }
        }
    }

    /// Reports the tasks of an ACCEPT that had no effect, and returns its offers.
    async fn fail_launches(&self, caller: &Caller, accept: call::Accept, error: &CallError) {
        let is_partition_aware = self
            .driver
            .server
            .newest()
            .state
            .framework(&self.framework)
            .is_some_and(Framework::is_partition_aware);
        let (state, reason) = match error.code() {
            ErrorCode::Busy if is_partition_aware => (TaskState::Dropped, Reason::InvalidOffers),
            ErrorCode::Busy => (TaskState::Lost, Reason::InvalidOffers),
            _ => (TaskState::Error, Reason::TaskInvalid),
        };
        self.decline(caller, accept.offer_ids).await;
        for operation in accept.operations {
            let group = operation.launch_group.into_iter().flat_map(|launch| launch.task_group.tasks);
            for task in operation.launch.into_iter().flat_map(|launch| launch.task_infos).chain(group) {
                let (id, agent) = (task.task_id.value.into(), task.agent_id.value.into());
                let status = mesarch_render::status::of_master(
                    &id,
                    Some(&agent),
                    state,
                    reason,
                    &error.to_string(),
                    wall_now(),
                );
                if !self
                    .driver
                    .send(codec::update(status, framework_id(&self.framework), self.driver.link.from()))
                    .await
                {
                    return;
                }
            }
        }
    }

    /// If the call fails, the offers end by their timeout.
    async fn decline(&self, caller: &Caller, offer_ids: Vec<v1::OfferId>) {
        let decline = Some(call::Decline { offer_ids, filters: None });
        drop(
            self.execute(caller, &Call { decline, ..call_of(Type::Decline, framework_id(&self.framework)) })
                .await,
        );
    }
}

async fn reject(driver: &Driver, reason: &str) -> Option<Session> {
    driver.reject(reason).await;
    None
}

async fn next(events: &mut EventReceiver) -> Option<Event> {
    Event::decode(events.next().await?).ok()
}

fn id_of(subscribe: &call::Subscribe) -> Option<&str> {
    subscribe.framework_info.id.as_ref().map(|id| id.value.as_str()).filter(|id| !id.is_empty())
}

fn offer_ids(framework: &Framework) -> Vec<v1::OfferId> {
    framework.offers.iter().map(|id| v1::OfferId { value: id.to_string() }).collect()
}

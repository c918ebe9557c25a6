//! The link to the leader. The agent has at most one link, always to the newest leader.

use mesarch_mesos_api::link::{InvalidField, decode_fence, decode_key};
use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use mesarch_agent_core::{FrameworkSpec, Input};
use mesarch_client::{
    backoff::{self, Backoff},
    join::JoinRefused,
};
use mesarch_http_server::ByteBudget;
use mesarch_proto::link::{
    Attached, FromAgent, Pong, ToAgent, agent_link_client::AgentLinkClient, from_agent, to_agent,
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Streaming, transport::Channel};

use crate::{
    background_tasks::Tasks,
    clock::wall_now,
    link::{
        enrollment::{Enrollment, stored_masters},
        launch_validation::LaunchValidator,
        link_codec,
        master_watch::{self, DOUBT_AFTER, MasterStatus, WatchedMasters},
    },
    model::{
        loop_progress::LoopProgress,
        requests::{LINK_MESSAGES_BYTES_MAX, Request, admit_message},
    },
};

/// Maximum number of unsent messages. If a leader reads too slowly and the queue is full, the agent closes the link.
const OUTGOING_MAX: usize = 4096;
/// Maximum time from opening the stream to the leader's first message.
///
/// The limit is long because broken connections are detected earlier, after [`DOUBT_AFTER`]. It applies to a leader
/// that is alive but does not answer.
const FIRST_WORD_TIMEOUT: Duration = Duration::from_secs(15);
/// Upper bound of the first-message timeout, which doubles after each failure. The backoff avoids overloading a leader
/// to which many agents connect at once.
const FIRST_WORD_LONGEST: Duration = Duration::from_secs(80);
/// Maximum silence of the leader if it has not announced another value.
const SILENCE_MAX: Duration = Duration::from_secs(75);
/// Maximum size of a message in either direction. Inventories are the largest messages.
const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// Difference between the clocks of the agent and the leader that causes a warning.
const CLOCK_DIFFERENCE_SECONDS: u64 = 5;

/// Time without a leader until the first warning. Later warnings follow at the longer interval below.
const COMPLAIN_AFTER: Duration = Duration::from_secs(5);
const COMPLAIN_EVERY: Duration = Duration::from_secs(60);

/// An agent that no leader has accepted exits after this time with only leaders of another cluster. The time is longer
/// than an election of its own masters takes.
const LOST_FOR: Duration = Duration::from_secs(5);

/// First and longest pause before a renewal of the certificate. It is random, because all agents renew at the same time.
const RENEW_PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// Connects to the current leader, and to each new leader, until it is dropped.
pub(crate) struct LeaderConnector {
    standings: Vec<watch::Receiver<MasterStatus>>,
    /// A copy of `standings` for the checks of credentials.
    watched: watch::Sender<Vec<watch::Receiver<MasterStatus>>>,
    /// `None` if security is off.
    enrollment: Option<Enrollment>,
    /// Masters from the configuration.
    given: Arc<[String]>,
    /// The newest members that a master has reported.
    members: watch::Sender<Arc<[String]>>,
    tasks: Tasks,
    /// Set when a leader has accepted this agent for the first time since its start.
    attached: Arc<AtomicBool>,
    /// The time since which only masters of another cluster lead.
    lost_since: Option<Instant>,
    /// Masters that refused this agent as one of another cluster, with the cluster that they belonged to. They are used only
    /// if no other master leads. A master that joins another cluster counts as a new one.
    foreign: Foreign,
    /// Why the last link ended, and the number of short links that have ended for this reason in a row.
    last_end: (String, u32),
    requests: mpsc::Sender<Request>,
    rules: Arc<LaunchValidator>,
    progress: LoopProgress,
    links: u64,
    /// Timeout for the first message of the next leader.
    first_word_max: Duration,
}

/// Masters and their clusters.
type Foreign = BTreeSet<(Arc<str>, Arc<str>)>;

fn is_foreign(foreign: &Foreign, standing: &MasterStatus) -> bool {
    foreign.contains(&(standing.master().clone(), standing.cluster.clone()))
}

/// A leading master, with the connection of its watch.
struct Leader {
    term: u64,
    master: Arc<str>,
    channel: Channel,
    /// Number of the connection, to detect that it was replaced.
    connection: u64,
    standing: watch::Receiver<MasterStatus>,
}

impl Leader {
    fn of(standing: &watch::Receiver<MasterStatus>) -> Option<Self> {
        let now = standing.borrow();
        let (term, channel) = now.leads.clone()?;
        let (master, connection) = (now.master().clone(), now.connection);
        Some(Self { term, master, channel, connection, standing: standing.clone() })
    }

    /// Completes when the watch has given up this connection. If nothing arrives in time, the connection is probed.
    async fn lost(&self) {
        let mut standing = self.standing.clone();
        let mut lost = std::pin::pin!(standing.wait_for(|now| now.connection != self.connection));
        if timeout(DOUBT_AFTER, &mut lost).await.is_err() {
            self.standing.borrow().doubt();
            // The connection was replaced, or the master is no longer watched.
            drop(lost.await);
        }
    }
}

/// Reason why no leader accepts this agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The agent belongs to another cluster than the masters at the configured addresses.
    OtherCluster,
    /// The masters reject the agent's token or key.
    NotAdmitted(JoinRefused),
    /// Another process runs as this agent. The text is the leader's description of that process.
    Copied(String),
}

/// Reason why a link ended.
#[derive(Debug, thiserror::Error)]
enum LinkEnd {
    #[error("this agent's work directory belongs to another cluster than its masters")]
    OtherCluster,
    #[error("{0}")]
    Copied(String),
    #[error("the leader did not answer in time")]
    NoAnswer,
    #[error("no message from the leader within the timeout")]
    Silent,
    #[error("the leader closed the stream")]
    Ended,
    #[error("the agent closed the link")]
    GivenUp,
    #[error("cannot decode a message of the leader")]
    Unreadable(#[from] InvalidField),
    #[error("{}", .0.message())]
    Refused(tonic::Status),
}

impl LinkEnd {
    /// Returns true if agent and leader are connected, but one of them cannot accept a message of the other.
    fn is_refusal(&self) -> bool {
        match self {
            Self::Unreadable(_) => true,
            Self::Refused(status) => {
                matches!(status.code(), Code::InvalidArgument | Code::OutOfRange | Code::Unauthenticated)
            }
            _ => false,
        }
    }
}

impl From<tonic::Status> for LinkEnd {
    fn from(status: tonic::Status) -> Self {
        match status.code() {
            Code::PermissionDenied => Self::OtherCluster,
            Code::AlreadyExists => Self::Copied(status.message().to_owned()),
            _ => Self::Refused(status),
        }
    }
}

impl LeaderConnector {
    pub(crate) fn new(
        masters: &[String],
        enrollment: Option<Enrollment>,
        requests: mpsc::Sender<Request>,
        rules: LaunchValidator,
        tasks: &Tasks,
        progress: LoopProgress,
    ) -> Self {
        let (attached, last_end) = (Arc::default(), Default::default());
        Self {
            standings: Vec::new(),
            watched: watch::Sender::default(),
            enrollment,
            given: masters.into(),
            members: watch::Sender::default(),
            tasks: tasks.clone(),
            attached,
            foreign: Foreign::new(),
            lost_since: None,
            last_end,
            requests,
            rules: Arc::new(rules),
            progress,
            links: 0,
            first_word_max: FIRST_WORD_TIMEOUT,
        }
    }

    /// Returns the watched masters, now and later.
    pub(crate) fn watched(&self) -> WatchedMasters {
        self.watched.subscribe()
    }

    /// Starts a watch for each master that is not watched yet.
    fn watch_also(&mut self, masters: &[String]) {
        for master in masters {
            if self.standings.iter().any(|known| **known.borrow().master() == **master) {
                continue;
            }
            let (sender, receiver) = watch::channel(MasterStatus::unknown(master));
            let connector = self.enrollment.as_ref().map(Enrollment::connector).unwrap_or_default();
            self.tasks.spawn("watch on a master", master_watch::follow(master.clone(), connector, sender));
            self.standings.push(receiver);
        }
    }

    /// Updates the set of watched masters: the configured ones and the members that the master with the highest term
    /// reports.
    ///
    /// If no master reports any members, the set stays as it is.
    fn update_watched_masters(&mut self) {
        let all: Vec<_> = self.standings.iter().map(|standing| standing.borrow().clone()).collect();
        let Some(members) = newest_members(&all, &self.foreign) else { return };
        self.watch_also(&members);
        self.members.send_if_modified(|known| std::mem::replace(known, members.clone()) != members);
        let given = self.given.clone();
        self.standings.retain(|standing| {
            let master = standing.borrow().master().clone();
            given.iter().chain(members.iter()).any(|wanted| **wanted == *master)
        });
        self.watched.send_replace(self.standings.clone());
    }

    /// Opens links, one after the other, to the leader with the highest term.
    ///
    /// Returns if another process runs as this agent. Also returns if no leader has accepted the agent, all masters
    /// answer, and for some time only masters of another cluster have led. The delay is needed because an address may
    /// temporarily point to a wrong master, and the agent's own masters may come back.
    pub(crate) async fn run(mut self) -> Refusal {
        let enrollment = self.enrollment.clone();
        // The names in the certificate may have changed since the last start.
        let mut is_fresh = match &enrollment {
            Some(enrollment) => match enrollment.join(&self.given).await {
                Ok(has_joined) => has_joined,
                Err(refused) => return Refusal::NotAdmitted(refused),
            },
            None => false,
        };
        let enrollment = enrollment.filter(|enrollment| enrollment.identity.generation() > 0);
        self.watch_also(&self.given.clone());
        if let Some(enrollment) = enrollment.clone() {
            self.watch_also(&stored_masters(&enrollment.work_dir));
            self.tasks.spawn("storing the masters", keep_masters(enrollment, self.members.subscribe()));
        }
        let mut backoff = Backoff::new();
        loop {
            let leader = self.leader_above(None).await;
            let (channel, standing) = (leader.channel.clone(), leader.standing.clone());
            let (term, master) = (leader.term, leader.master.clone());
            let cluster = leader.standing.borrow().cluster.clone();
            self.links += 1;
            let link = self.links;
            let session = self.session(link);
            let began = Instant::now();
            let end = tokio::select! {
                end = session.run(leader) => Some(end),
                _ = self.leader_above(Some(term)) => None,
                never = keep_certificate(enrollment.as_ref(), &channel, standing, &mut is_fresh) => match never {},
            };
            self.submit(Request::Input(Input::LinkClosed { link })).await;
            self.first_word_max = first_word_max(self.first_word_max, end.as_ref());
            if began.elapsed() > backoff::LONGEST {
                backoff.reset();
                self.last_end.1 = 0;
            }
            match end {
                Some(LinkEnd::OtherCluster) => {
                    self.log_end(link, term, &LinkEnd::OtherCluster);
                    self.foreign.insert((master, cluster));
                    if self.is_lost_for_long() {
                        return Refusal::OtherCluster;
                    }
                }
                Some(LinkEnd::Copied(leader)) => return Refusal::Copied(leader),
                Some(end) => {
                    self.log_end(link, term, &end);
                    if let (LinkEnd::Refused(status), Some(enrollment)) = (&end, &enrollment)
                        && status.code() == Code::Unauthenticated
                        && let Err(status) = enrollment.renew(channel).await
                        && status.code() == Code::PermissionDenied
                    {
                        return Refusal::NotAdmitted(JoinRefused(status.message().to_owned()));
                    }
                }
                None => tracing::info!(link, term, "connecting to a leader with a newer term"),
            }
            // Connect to a leader with a newer term at once. Wait before connecting to the same leader again.
            if self.best().is_none_or(|best| best.term <= term) {
                tokio::select! {
                    () = sleep(backoff.next()) => {}
                    _ = self.leader_above(Some(term)) => {}
                }
            }
        }
    }

    fn session(&self, link: u64) -> Session {
        Session {
            link,
            requests: self.requests.clone(),
            rules: self.rules.clone(),
            progress: self.progress.clone(),
            attached: self.attached.clone(),
            first_word_max: self.first_word_max,
            messages: ByteBudget::new(LINK_MESSAGES_BYTES_MAX),
            launching: None,
            refuses_launches: false,
        }
    }

    /// Logs each reason once, and a warning if the next link ends for the same reason: the agent may never be able to attach.
    fn log_end(&mut self, link: u64, term: u64, end: &LinkEnd) {
        let (text, (last, count)) = (end.to_string(), &self.last_end);
        let count = if text == *last { count + 1 } else { 1 };
        match end {
            LinkEnd::OtherCluster if count == 1 => {
                tracing::error!(link, term, %end, "the masters rejected this agent")
            }
            _ if count == 1 && end.is_refusal() => {
                tracing::warn!(link, term, %end, "the link to the leader fails because of a message");
            }
            _ if count == 1 => tracing::info!(link, term, %end, "the link to the leader ended"),
            _ if count == 2 => {
                tracing::warn!(link, term, %end, "the links to the leader end repeatedly for the same reason")
            }
            _ => tracing::debug!(link, term, %end, "the link to the leader ended again"),
        }
        self.last_end = (text, count);
    }

    async fn submit(&self, request: Request) {
        // The runner lives longer than this task, so a send can fail only at shutdown.
        let _ = self.requests.send(request).await;
    }

    /// The leader with the highest term. Masters of another cluster are considered only if no other master leads.
    fn best(&self) -> Option<Leader> {
        let leading = self.standings.iter().filter_map(Leader::of);
        leading.max_by_key(|leader| (!is_foreign(&self.foreign, &leader.standing.borrow()), leader.term))
    }

    /// Returns true if no leader has accepted this agent, all configured masters answer, and for some time only masters
    /// of another cluster have led.
    fn is_lost_for_long(&mut self) -> bool {
        let is_lost = !self.attached.load(Ordering::Relaxed)
            && self.standings.iter().all(|standing| {
                let standing = standing.borrow();
                let was_given = self.given.iter().any(|given| **given == **standing.master());
                (standing.answers() || !was_given)
                    && (standing.leads.is_none() || is_foreign(&self.foreign, &standing))
            });
        self.lost_since = self.lost_since.or_else(|| Some(Instant::now())).filter(|_| is_lost);
        self.lost_since.is_some_and(|since| since.elapsed() >= LOST_FOR)
    }

    /// Waits for a leader with a higher term than `term`.
    async fn leader_above(&mut self, term: Option<u64>) -> Leader {
        let mut complain_at = Instant::now() + COMPLAIN_AFTER;
        loop {
            self.standings.iter_mut().for_each(|standing| {
                standing.borrow_and_update();
            });
            self.update_watched_masters();
            if let Some(best) = self.best().filter(|best| term.is_none_or(|term| best.term > term)) {
                return best;
            }
            tokio::select! {
                () = master_watch::news(&mut self.standings) => {}
                // No warning is needed while the agent still has a leader.
                () = sleep_until(complain_at), if term.is_none() => {
                    tracing::warn!(masters = %self.troubles(), "no leader found; still searching");
                    complain_at = Instant::now() + COMPLAIN_EVERY;
                }
            }
        }
    }

    /// Describes the status of each master, for the log.
    fn troubles(&self) -> String {
        let troubles = self.standings.iter().map(|standing| standing.borrow().to_string());
        troubles.collect::<Vec<_>>().join("; ")
    }
}

/// Stores the members after each change.
async fn keep_masters(enrollment: Enrollment, mut members: watch::Receiver<Arc<[String]>>) {
    while members.changed().await.is_ok() {
        let newest = members.borrow_and_update().clone();
        enrollment.store_masters(&newest).await;
    }
}

/// Renews the certificate unless it `is_fresh`, and whenever the leader reports a newer CA.
async fn keep_certificate(
    enrollment: Option<&Enrollment>,
    leader: &Channel,
    mut standing: watch::Receiver<MasterStatus>,
    is_fresh: &mut bool,
) -> std::convert::Infallible {
    if let Some(enrollment) = enrollment {
        let mut backoff = Backoff::between(RENEW_PAUSES.0, RENEW_PAUSES.1);
        let is_due = |now: &MasterStatus, is_fresh: bool| {
            now.ca_generation > if is_fresh { enrollment.identity.generation() } else { 0 }
        };
        while standing.wait_for(|now| is_due(now, *is_fresh)).await.is_ok() {
            sleep(backoff.next()).await;
            match enrollment.renew(leader.clone()).await {
                Ok(()) => (*is_fresh, backoff) = (true, Backoff::between(RENEW_PAUSES.0, RENEW_PAUSES.1)),
                Err(status) => tracing::debug!(%status, "cannot renew the certificate; trying again"),
            }
        }
    }
    std::future::pending().await
}

/// The members reported by the master with the highest term.
///
/// Masters of clusters that refused this agent are ignored, because terms of different clusters cannot be compared.
fn newest_members(all: &[MasterStatus], foreign: &Foreign) -> Option<Arc<[String]>> {
    let refused = all.iter().filter(|standing| is_foreign(foreign, standing));
    let refused: BTreeSet<_> =
        refused.map(|standing| &standing.cluster).filter(|it| !it.is_empty()).collect();
    let own = all.iter().filter(|standing| !refused.contains(&standing.cluster));
    let named = own.filter(|standing| !standing.told.1.is_empty());
    // A follower knows the term before it has the whole log. A new one does not even list itself.
    let newest =
        named.max_by_key(|standing| (standing.told.0, standing.leads.is_some(), standing.told.1.len()));
    newest.map(|standing| standing.told.1.clone())
}

/// Timeout for the first message of the next link. `last` is the previous timeout, and `end` is the reason why the link
/// ended; `None` means that a newer leader was found.
fn first_word_max(last: Duration, end: Option<&LinkEnd>) -> Duration {
    match end {
        Some(LinkEnd::NoAnswer) => (last * 2).min(FIRST_WORD_LONGEST),
        _ => FIRST_WORD_TIMEOUT,
    }
}

/// The task that serves one link.
struct Session {
    link: u64,
    requests: mpsc::Sender<Request>,
    rules: Arc<LaunchValidator>,
    progress: LoopProgress,
    attached: Arc<AtomicBool>,
    first_word_max: Duration,
    /// Memory of the scheduler messages that wait for the runner or for their executor.
    messages: ByteBudget,
    /// The framework of the newest launch on this link.
    launching: Option<FrameworkSpec>,
    /// True if the leader was last told that this agent refuses launches.
    refuses_launches: bool,
}

impl Session {
    async fn run(self, leader: Leader) -> LinkEnd {
        match self.talk(leader).await {
            Ok(never) => match never {},
            Err(end) => end,
        }
    }

    async fn talk(mut self, leader: Leader) -> Result<std::convert::Infallible, LinkEnd> {
        let (sender, receiver) = mpsc::channel(OUTGOING_MAX);
        let (open, mut given_up) = oneshot::channel();
        let pongs = sender.downgrade();
        let master = leader.master.clone();
        self.submit(Request::LinkOpened { link: self.link, master, sender, open }).await?;
        let mut client = AgentLinkClient::new(leader.channel.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        metrics::counter!(crate::metrics::LINKS).increment(1);
        let opening = async {
            let mut stream = client.connect(ReceiverStream::new(receiver)).await?.into_inner();
            let first = next(&mut stream).await?;
            Ok::<_, LinkEnd>((stream, first))
        };
        let (mut stream, mut message) = tokio::select! {
            opened = timeout(self.first_word_max, opening) => opened.map_err(|_| LinkEnd::NoAnswer)??,
            () = leader.lost() => return Err(LinkEnd::NoAnswer),
        };
        let mut silence = SILENCE_MAX;
        loop {
            if let Some(to_agent::Kind::Attached(attached)) = &message.kind {
                silence = announced_silence(attached).unwrap_or(silence);
                if let Some(warning) = clock_warning(wall_now().0, attached.wall_ms) {
                    tracing::warn!("{warning}");
                }
            }
            self.take(message, &pongs).await?;
            message = tokio::select! {
                message = timeout(silence, next(&mut stream)) => message.map_err(|_| LinkEnd::Silent)??,
                _ = &mut given_up => return Err(LinkEnd::GivenUp),
            };
        }
    }

    async fn take(&mut self, message: ToAgent, pongs: &mpsc::WeakSender<FromAgent>) -> Result<(), LinkEnd> {
        use to_agent::Kind;
        let mut kind = message.kind.ok_or(InvalidField("kind"))?;
        if let Kind::Message(message) = &mut kind {
            let Some(data) = admit_message(&self.messages, std::mem::take(&mut message.data)) else {
                return Ok(());
            };
            message.data = data;
        }
        if let Kind::KillTask(kill) = &kind
            && kill.draining
        {
            self.submit(Request::Drained { key: decode_key(kill.key.clone())? }).await?;
        }
        if matches!(kind, Kind::Ping(_)) && self.progress.is_stuck() {
            tracing::error!(
                work_dir = %self.rules.work_dir.display(),
                "not answering the leader, because the agent is waiting for the disk of its work directory"
            );
            return Ok(());
        }
        let unavailable = match kind {
            Kind::Attached(_) | Kind::Ping(_) | Kind::RunTask(_) | Kind::RunTaskGroup(_) => {
                self.rules.shortage().await
            }
            _ => None,
        };
        if let Kind::Ping(ping) = &kind {
            return self.pong(pongs, ping.number, unavailable.as_deref());
        }
        if unavailable.is_some() && !self.refuses_launches {
            // The leader should hear this before it offers the resources of a refused launch again.
            self.pong(pongs, 0, unavailable.as_deref())?;
        }
        let is_accepted = matches!(kind, Kind::Attached(_));
        self.attached.fetch_or(is_accepted, Ordering::Relaxed);
        let fence = decode_fence(message.fence.as_ref().ok_or(InvalidField("fence"))?)?;
        let Some(message) =
            link_codec::master_message(kind, &self.rules, &mut self.launching, unavailable.as_ref())?
        else {
            return Ok(());
        };
        self.submit(Request::Input(Input::Master { link: self.link, fence, message })).await
    }

    /// Answers a ping, or reports with the number 0 that the agent has begun to refuse launches. `unavailable` is the reason why
    /// nothing can start at the moment.
    fn pong(
        &mut self,
        pongs: &mpsc::WeakSender<FromAgent>,
        number: u64,
        unavailable: Option<&str>,
    ) -> Result<(), LinkEnd> {
        let refuses_launches = unavailable.is_some();
        match unavailable {
            Some(reason) if !self.refuses_launches => {
                tracing::warn!(
                    reason,
                    "the agent starts no tasks, and the masters do not offer its resources"
                )
            }
            None if self.refuses_launches => tracing::info!("the agent starts tasks again"),
            _ => {}
        }
        self.refuses_launches = refuses_launches;
        metrics::gauge!(crate::metrics::REFUSES_LAUNCHES).set(f64::from(u8::from(refuses_launches)));
        let pong = FromAgent { kind: Some(from_agent::Kind::Pong(Pong { number, refuses_launches })) };
        let sender = pongs.upgrade().ok_or(LinkEnd::GivenUp)?;
        sender.try_send(pong).map_err(|_| LinkEnd::GivenUp)
    }

    async fn submit(&self, request: Request) -> Result<(), LinkEnd> {
        self.requests.send(request).await.map_err(|_| LinkEnd::GivenUp)
    }
}

/// The maximum silence that the leader announces, if it does.
fn announced_silence(attached: &Attached) -> Option<Duration> {
    (attached.silence_ms_max > 0).then(|| Duration::from_millis(attached.silence_ms_max.into()))
}

/// Returns a warning if the clock of this machine differs much from the leader's. Timestamps of tasks and logs are then
/// misleading, and certificates may seem to be invalid.
fn clock_warning(here: u64, leader: u64) -> Option<String> {
    let seconds = here.abs_diff(leader) / 1000;
    let direction = if here > leader { "ahead of" } else { "behind" };
    let differs = leader > 0 && seconds >= CLOCK_DIFFERENCE_SECONDS;
    differs.then(|| {
        format!("the clock of this machine is {seconds} s {direction} the leader's; check its time service")
    })
}

async fn next(stream: &mut Streaming<ToAgent>) -> Result<ToAgent, LinkEnd> {
    stream.message().await?.ok_or(LinkEnd::Ended)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_differs_from_the_leaders_causes_a_warning() {
        assert_eq!(clock_warning(10_000, 14_000), None);
        assert_eq!(clock_warning(10_000, 0), None, "the leader has not sent its time");
        assert!(clock_warning(3_610_000, 10_000).unwrap().contains("3600 s ahead of"));
        assert!(clock_warning(10_000, 3_610_000).unwrap().contains("3600 s behind"));
    }

    #[tokio::test]
    async fn pings_are_answered_only_while_the_main_loop_makes_progress() {
        let (requests, _queue) = mpsc::channel(1);
        let work_dir = std::env::temp_dir();
        let rules = LaunchValidator {
            shutdown_grace: Default::default(),
            program: String::new(),
            work_dir,
            secrets: crate::model::secrets::TaskSecrets::new([1; 16]),
        };
        let (tasks, progress) = (Tasks::default(), LoopProgress::default());
        let mut session =
            LeaderConnector::new(&[], None, requests, rules, &tasks, progress.clone()).session(1);
        let (sender, mut sent) = mpsc::channel(1);
        let pongs = sender.downgrade();
        let ping = |number| {
            let kind = Some(to_agent::Kind::Ping(mesarch_proto::link::Ping { number }));
            ToAgent { kind, ..Default::default() }
        };
        progress.begin();
        session.take(ping(1), &pongs).await.unwrap();
        assert!(sent.try_recv().is_ok(), "a disk may be slow");
        assert!(progress.pass_time());
        session.take(ping(2), &pongs).await.unwrap();
        assert!(sent.try_recv().is_err());
        progress.end();
        session.take(ping(3), &pongs).await.unwrap();
        assert!(sent.try_recv().is_ok());
    }

    #[test]
    fn members_are_not_learned_from_a_cluster_that_refused_the_agent() {
        let master = |name: &str, term, cluster: &str| {
            let mut standing = MasterStatus::unknown(name);
            (standing.told, standing.cluster) = ((term, [name.to_owned()].into()), cluster.into());
            standing
        };
        let all = [master("a", 5, "ours"), master("x", 90, "theirs"), master("y", 99, "theirs")];
        let members = |foreign: &[(&str, &str)]| {
            let foreign = foreign.iter().map(|(name, cluster)| (Arc::from(*name), Arc::from(*cluster)));
            newest_members(&all, &foreign.collect()).unwrap()[0].clone()
        };
        assert_eq!(members(&[]), "y");
        assert_eq!(members(&[("x", "theirs")]), "a");
        assert_eq!(members(&[("a", "theirs")]), "y", "its address is right again");
    }

    #[test]
    fn the_timeout_grows_for_a_slow_leader_up_to_a_limit() {
        let after = |last: u64, end| first_word_max(Duration::from_secs(last), end).as_secs();
        assert_eq!(after(15, Some(&LinkEnd::NoAnswer)), 30);
        assert_eq!(after(80, Some(&LinkEnd::NoAnswer)), 80);
        assert_eq!(after(40, Some(&LinkEnd::Silent)), 15, "it had answered");
        assert_eq!(after(40, None), 15, "it is another one");
    }
}

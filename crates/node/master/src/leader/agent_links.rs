//! Links to agents: bounded queues between the effects task and the gRPC streams.

use std::{
    collections::{HashMap, HashSet},
    sync::atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use mesarch_http_server::ByteBudget;
use mesarch_leader_core::CloseReason;
use mesarch_proto::link::{RunTask, ToAgent, to_agent::Kind};
use mesarch_state::{command::Link, outcome::CommandRejection};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tonic::Status;

use crate::metrics;

/// Maximum number of queued messages per agent. At this limit the link is closed. The agent then attaches
/// again, which repairs the loss.
pub(crate) const LINK_MESSAGES_MAX: usize = 16_384;
/// Maximum memory of queued scheduler messages per agent, in bytes. At this limit further messages are
/// dropped.
const SCHEDULER_MESSAGES_BYTES_MAX: usize = 64 << 20;
/// Maximum memory of the queued scheduler messages of all agents, in bytes. At this limit further messages
/// are dropped.
const ALL_SCHEDULER_MESSAGES_BYTES_MAX: usize = 8 * SCHEDULER_MESSAGES_BYTES_MAX;

/// Maximum memory of queued resource lists per agent, in bytes. At this limit the link is closed. All other
/// messages share their large content with the state.
const RESOURCES_BYTES_MAX: usize = 64 << 20;

/// Maximum number of remembered refusals. At this limit all are forgotten, and the next ones are logged
/// again.
const REFUSALS_MAX: usize = 1000;

/// Item of an agent's gRPC stream. Boxed, because a channel allocates slots for dozens of items even if it is
/// empty.
pub(crate) type Outgoing = Box<Result<ToAgent, Status>>;

/// All open links of this master.
#[derive(Debug)]
pub(crate) struct Links {
    open: Mutex<HashMap<Link, OpenLink>>,
    /// Memory of the queued scheduler messages of all links.
    scheduler_messages: ByteBudget,
    /// Serial number of the newest link.
    last: AtomicU64,
    /// Agents that were refused, with the reasons. Agents try again, so only the first refusal is logged as a
    /// warning.
    refusals: Mutex<HashSet<(String, String)>>,
}

/// Memory limits for the queues of one agent. A closed link keeps its queue until the agent reads it, so all
/// links of the agent share the limits.
#[derive(Clone, Debug)]
pub(crate) struct QueueBudgets {
    scheduler_messages: ByteBudget,
    resources: ByteBudget,
}

impl Default for QueueBudgets {
    fn default() -> Self {
        Self {
            scheduler_messages: ByteBudget::new(SCHEDULER_MESSAGES_BYTES_MAX),
            resources: ByteBudget::new(RESOURCES_BYTES_MAX),
        }
    }
}

/// Sender of a link's queue.
#[derive(Debug)]
struct OpenLink {
    queue: mpsc::Sender<Outgoing>,
    budgets: QueueBudgets,
    /// Id of the agent; `new` for one that registers.
    agent: String,
    /// Framework of the newest launch, with its FrameworkInfo.
    launching: Option<(String, Bytes)>,
}

impl OpenLink {
    /// Removes content that the agent already has from a message, and counts the rest against the limits.
    /// Returns `None` if a limit is reached.
    fn admit(&mut self, mut message: ToAgent) -> Option<ToAgent> {
        match &mut message.kind {
            Some(Kind::RunTask(run)) => self.omit_known_framework(run),
            Some(Kind::RunTaskGroup(group)) => {
                for run in &mut group.tasks {
                    self.omit_known_framework(run);
                }
            }
            Some(Kind::Resources(resources)) => {
                for resource in resources.taken.iter_mut().chain(&mut resources.made) {
                    *resource = self.budgets.resources.charge(std::mem::take(resource))?;
                }
            }
            _ => {}
        }

        // One slot is reserved for the final status.
        if self.queue.capacity() > 1 { Some(message) } else { None }
    }

    /// Removes the FrameworkInfo from a launch if the previous launch had the same one.
    fn omit_known_framework(&mut self, run: &mut RunTask) {
        let (Some(key), Some(info)) = (&run.key, &run.framework_info) else { return };
        let is_known = self.launching.as_ref().is_some_and(|(framework, known)| {
            // The state shares its copy, so comparing the content is not necessary.
            *framework == key.framework && (known.as_ptr(), known.len()) == (info.as_ptr(), info.len())
        });

        if is_known {
            run.framework_info = None;
        } else {
            self.launching = Some((key.framework.clone(), info.clone()));
        }
    }
}

impl Default for Links {
    fn default() -> Self {
        Self {
            open: Mutex::default(),
            scheduler_messages: ByteBudget::new(ALL_SCHEDULER_MESSAGES_BYTES_MAX),
            last: AtomicU64::new(0),
            refusals: Mutex::default(),
        }
    }
}

impl Links {
    /// Returns a new link id, which is greater than all earlier ones. The serial numbers continue when a term
    /// begins again.
    pub(crate) fn name(&self, term: u64) -> Link {
        Link { term, serial: self.last.fetch_add(1, Ordering::Relaxed) + 1 }
    }

    /// Creates the queue of a new link. One additional slot is reserved for the final status.
    pub(crate) fn open(&self, link: Link, budgets: QueueBudgets) -> mpsc::Receiver<Outgoing> {
        let (sender, queue) = mpsc::channel(LINK_MESSAGES_MAX + 1);
        let mut open = self.open.lock();
        let agent = "new".to_owned();
        open.insert(link, OpenLink { queue: sender, budgets, agent, launching: None });
        metrics::links_open(open.len());
        queue
    }

    /// Queues a message. If the queue is full, the link is closed.
    pub(crate) fn send(&self, link: Link, message: ToAgent) {
        let mut open = self.open.lock();
        let Some(open_link) = open.get_mut(&link) else { return };
        if let Some(message) = open_link.admit(message) {
            // Sending fails only if the stream is gone. Its reader notices that.
            let _ = open_link.queue.try_send(Box::new(Ok(message)));
            return;
        }

        tracing::warn!(link = link.serial, "the agent reads too slowly: its link is closed");
        metrics::link_overflowed();
        end(open.remove(&link), Status::unavailable("messages were not read in time"));
        metrics::links_open(open.len());
    }

    /// Counts the content of a scheduler's message against the limits of the link and of all links.
    ///
    /// Returns `None` if the agent reads too slowly. The message must then be dropped: messages may be lost,
    /// and never close a link.
    pub(crate) fn admit_scheduler_message(&self, link: Link, data: Bytes) -> Option<Bytes> {
        let open = self.open.lock();
        let OpenLink { queue, budgets, .. } = open.get(&link)?;
        let is_half_full = queue.capacity() <= LINK_MESSAGES_MAX / 2;
        let charged =
            budgets.scheduler_messages.charge(data).and_then(|data| self.scheduler_messages.charge(data));
        if is_half_full || charged.is_none() {
            metrics::message_dropped();
            return None;
        }
        charged
    }

    /// Closes a link after the queued messages.
    pub(crate) fn close(&self, link: Link, reason: &str) {
        self.end(link, Status::unavailable(reason));
    }

    /// Records the id of the agent that attaches on a link, for the log.
    pub(crate) fn identify(&self, link: Link, agent: &str) {
        if let Some(open_link) = self.open.lock().get_mut(&link) {
            agent.clone_into(&mut open_link.agent);
        }
    }

    /// Closes a link because the masters cannot accept a message of the agent. The agent tries again, but an
    /// operator must probably remove the cause.
    pub(crate) fn refuse(&self, link: Link, reason: &str) {
        let Some(agent) = self.open.lock().get(&link).map(|open_link| open_link.agent.clone()) else {
            return;
        };
        metrics::agent_refused();

        if self.is_first_refusal(&agent, reason) {
            tracing::warn!(%agent, %reason, "refused an agent, which will try again");
        }
        self.end(link, Status::invalid_argument(reason));
    }

    /// Records a refusal, and returns true if the agent has not been refused for this reason before.
    fn is_first_refusal(&self, agent: &str, reason: &str) -> bool {
        let mut refusals = self.refusals.lock();
        if refusals.len() >= REFUSALS_MAX {
            refusals.clear();
        }
        refusals.insert((agent.to_owned(), reason.to_owned()))
    }

    /// Closes a link for a reason that the leader's state machine gives. The gRPC status code tells the agent
    /// if it must not reconnect unchanged.
    pub(crate) fn dismiss(&self, link: Link, reason: CloseReason) {
        let text = reason.to_string();
        if matches!(
            reason,
            CloseReason::TooLarge
                | CloseReason::WrongNonce
                | CloseReason::Refused(CommandRejection::Shrunk | CommandRejection::ReservesForTeam)
        ) {
            return self.refuse(link, &text);
        }

        let status = match reason {
            CloseReason::ForeignCluster => Status::permission_denied(text),
            CloseReason::Copied { .. } => Status::already_exists(text),
            _ => Status::unavailable(text),
        };
        self.end(link, status);
    }

    /// Closes a link with this status.
    pub(crate) fn end(&self, link: Link, status: Status) {
        let mut open = self.open.lock();
        end(open.remove(&link), status);
        metrics::links_open(open.len());
    }

    /// Closes all links.
    pub(crate) fn close_all(&self, reason: &str) {
        let all = std::mem::take(&mut *self.open.lock());
        for link in all.into_values() {
            end(Some(link), Status::unavailable(reason));
        }
        metrics::links_open(0);
    }
}

fn end(link: Option<OpenLink>, status: Status) {
    if let Some(OpenLink { queue, .. }) = link {
        // A slot is reserved for this status. If the stream is gone, the error does not matter.
        let _ = queue.try_send(Box::new(Err(status)));
    }
}

#[cfg(test)]
mod tests {
    use mesarch_proto::link::{Resources, RunTaskGroup, SchedulerMessage, TaskKey};

    use super::*;

    #[test]
    fn link_numbers_increase_when_a_term_begins_again() {
        let links = Links::default();
        let before = links.name(5);
        links.close_all("no quorum answers");
        assert!(links.name(5) > before);
    }

    #[tokio::test]
    async fn a_link_that_overflows_ends_with_a_reason() {
        let links = Links::default();
        let link = Link { term: 1, serial: 1 };
        let mut queue = links.open(link, QueueBudgets::default());
        for _ in 0..=LINK_MESSAGES_MAX {
            links.send(link, ToAgent::default());
        }
        for _ in 0..LINK_MESSAGES_MAX {
            assert!(queue.recv().await.expect("a message").is_ok());
        }
        let last = queue.recv().await.expect("a reason").expect_err("a status");
        assert!(last.message().contains("not read in time"));
        assert!(queue.recv().await.is_none());
    }

    #[tokio::test]
    async fn consecutive_launches_contain_the_framework_info_once() {
        let links = Links::default();
        let link = Link { term: 1, serial: 1 };
        let mut queue = links.open(link, QueueBudgets::default());
        let old = Bytes::from(vec![1; 10]);
        let new = Bytes::from(vec![2; 10]);
        let run = |framework: &str, info: &Bytes| RunTask {
            key: Some(TaskKey { framework: framework.into(), ..Default::default() }),
            framework_info: Some(info.clone()),
            ..Default::default()
        };
        let group = RunTaskGroup { tasks: vec![run("f", &new), run("f", &new)], size: 2 };
        for kind in [
            Kind::RunTask(run("f", &old)),
            Kind::RunTask(run("f", &old)),
            Kind::RunTaskGroup(group),
            Kind::RunTask(run("g", &new)),
        ] {
            links.send(link, ToAgent { kind: Some(kind), ..ToAgent::default() });
        }
        links.close(link, "end");
        let mut sent = Vec::new();
        while let Some(Ok(message)) = queue.recv().await.map(|item| *item) {
            match message.kind {
                Some(Kind::RunTask(run)) => sent.push(run.framework_info),
                Some(Kind::RunTaskGroup(group)) => {
                    sent.extend(group.tasks.into_iter().map(|run| run.framework_info));
                }
                _ => {}
            }
        }
        assert_eq!(sent, [Some(old), None, Some(new.clone()), None, Some(new)]);
    }

    #[tokio::test]
    async fn resource_lists_that_are_not_read_close_the_link() {
        const LIST_BYTES: usize = 8 << 20;
        let links = Links::default();
        let link = Link { term: 1, serial: 1 };
        let _queue = links.open(link, QueueBudgets::default());
        let list = Resources { made: vec![vec![0; LIST_BYTES].into()], ..Default::default() };
        let is_open = || {
            links.send(link, ToAgent { kind: Some(Kind::Resources(list.clone())), ..ToAgent::default() });
            links.open.lock().contains_key(&link)
        };
        let sent = (0..LINK_MESSAGES_MAX).take_while(|_| is_open()).count();
        assert_eq!(sent, RESOURCES_BYTES_MAX / LIST_BYTES - 1, "each list has an overhead");
    }

    #[tokio::test]
    async fn scheduler_messages_that_are_not_read_are_dropped_without_closing_the_link() {
        const MESSAGE_BYTES: usize = 8 << 20;
        let links = Links::default();
        let link = Link { term: 1, serial: 1 };
        let mut queue = links.open(link, QueueBudgets::default());
        let send = |data: Bytes| {
            let message =
                SchedulerMessage { data: links.admit_scheduler_message(link, data)?, ..Default::default() };
            links.send(link, ToAgent { kind: Some(Kind::Message(message)), ..ToAgent::default() });
            Some(())
        };
        let large = Bytes::from(vec![0; MESSAGE_BYTES]);
        let sent = (0..1000).filter_map(|_| send(large.clone())).count();
        assert!((1..=SCHEDULER_MESSAGES_BYTES_MAX / MESSAGE_BYTES).contains(&sent), "{sent} messages");
        for _ in 0..sent {
            assert!(queue.recv().await.expect("a message").is_ok());
        }
        assert_eq!(send(large), Some(()), "reading makes room");
        let sent = (0..LINK_MESSAGES_MAX).filter_map(|_| send(Bytes::new())).count();
        assert!(sent < LINK_MESSAGES_MAX, "{sent} small messages");
        links.send(link, ToAgent::default());
        assert!(links.open.lock().contains_key(&link));
    }

    #[tokio::test]
    async fn the_links_of_one_agent_have_a_common_limit() {
        let links = Links::default();
        let large = Bytes::from(vec![0; SCHEDULER_MESSAGES_BYTES_MAX / 2]);
        let budgets = QueueBudgets::default();
        let ids = [links.name(1), links.name(1)];
        let _queues = ids.map(|link| links.open(link, budgets.clone()));
        assert!(matches!(
            ids.map(|link| links.admit_scheduler_message(link, large.clone())),
            [Some(_), None]
        ));
    }

    #[tokio::test]
    async fn scheduler_messages_of_all_links_have_a_common_limit() {
        let links = Links::default();
        let large = Bytes::from(vec![0; SCHEDULER_MESSAGES_BYTES_MAX / 2]);
        let agents = (1..=20).map(|serial| Link { term: 1, serial });
        let _queues: Vec<_> = agents.clone().map(|link| links.open(link, QueueBudgets::default())).collect();
        let admitted: Vec<_> =
            agents.filter_map(|link| links.admit_scheduler_message(link, large.clone())).collect();
        assert_eq!(admitted.len(), 15, "the sixteenth is too much, because every message has an overhead");
    }

    #[tokio::test]
    async fn the_status_code_shows_why_a_link_was_closed() {
        let links = Links::default();
        let link = Link { term: 1, serial: 1 };
        for (reason, code) in [
            (CloseReason::ForeignCluster, tonic::Code::PermissionDenied),
            (CloseReason::Copied { host: "h".into(), port: 1 }, tonic::Code::AlreadyExists),
            (CloseReason::TooLarge, tonic::Code::InvalidArgument),
            (CloseReason::Replaced, tonic::Code::Unavailable),
        ] {
            let mut queue = links.open(link, QueueBudgets::default());
            let text = reason.to_string();
            links.dismiss(link, reason);
            let status = queue.recv().await.expect("a reason").expect_err("a status");
            assert_eq!((status.code(), status.message()), (code, text.as_str()));
        }
    }

    #[test]
    fn an_agent_has_one_first_refusal_for_each_reason() {
        let links = Links::default();
        assert!(links.is_first_refusal("a", "x"));
        assert!(!links.is_first_refusal("a", "x"));
        assert!(links.is_first_refusal("a", "y"));
        assert!(links.is_first_refusal("b", "x"));
    }

    #[tokio::test]
    async fn a_link_closes_after_its_queued_messages() {
        let links = Links::default();
        let link = Link { term: 1, serial: 1 };
        let mut queue = links.open(link, QueueBudgets::default());
        links.send(link, ToAgent::default());
        links.close(link, "why");
        links.send(link, ToAgent::default());
        assert!(queue.recv().await.expect("a message").is_ok());
        assert_eq!(queue.recv().await.expect("a reason").expect_err("a status").message(), "why");
        assert!(queue.recv().await.is_none());
    }
}

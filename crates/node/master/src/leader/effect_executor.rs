//! Executes the outputs of the leader's state machine: sends events to frameworks and messages to agents.
//!
//! Every event is built from the latest state and skipped if it no longer applies. Effects may therefore
//! arrive late or twice. This module never waits for a peer: if a queue is full, its stream or link is
//! closed.

use std::{collections::BTreeMap, sync::Arc};

use mesarch_leader_core::{AttachMethod, CloseReason, ToAgent};
use mesarch_render::offers;
use mesarch_state::{
    Effect, Published, State,
    command::{Link, OutboxPosition},
    open_work_of_framework,
};
use mesarch_types::{AgentId, FrameworkId, Millis, OfferId};
use prost::Message;
use tokio::sync::{mpsc, oneshot};

use crate::{
    leader::{
        LeaderHandle, agent_link_codec,
        agent_links::Links,
        events::{self, Event},
        scheduler_streams::{SchedulerStreams, Stream},
    },
    metrics,
    replica::state_machine::StateHandles,
};

/// Maximum number of tasks in the queue of the effects task. Further tasks wait in the leader task.
pub(crate) const EFFECT_TASKS_MAX: usize = 4096;

/// Maximum size of the offers in one event, in bytes of protobuf. Clients limit the size of an event: the
/// default of gRPC is 4 MiB, and JSON is several times larger than protobuf.
const BATCH_BYTES_MAX: usize = 512 * 1024;

/// A task for the [`EffectExecutor`].
#[derive(Debug)]
pub(crate) enum EffectTask {
    /// Send events to frameworks.
    Perform {
        /// Index of the log entry that caused the effects, or `None` if no entry did.
        index: Option<u64>,
        effects: Vec<Effect>,
    },
    /// Open a stream and send all pending events of its framework.
    Open { stream: Arc<Stream>, subscribed: Box<Event> },
    /// Send a message to an agent.
    Send { link: Link, message: ToAgent },
    /// Close the link of an agent.
    CloseLink { link: Link, reason: CloseReason },
    /// Report that all earlier tasks are done, see [`lag`](super::lag).
    Marker(oneshot::Sender<()>),
}

/// Executes effects. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct EffectExecutor {
    pub(crate) handles: StateHandles,
    pub(crate) streams: Arc<SchedulerStreams>,
    pub(crate) links: Arc<Links>,
    /// Maximum time without a message from the master, announced to agents that attach.
    pub(crate) silence_max: Millis,
}

/// Offers to send, per framework and in order. The offers of one framework are combined into few events.
type OfferBatch = BTreeMap<FrameworkId, Vec<OfferId>>;

impl EffectExecutor {
    /// Executes tasks until the queue is closed and empty.
    pub(crate) async fn run(self, leader: Arc<LeaderHandle>, mut tasks: mpsc::Receiver<EffectTask>) {
        while let Some(task) = tasks.recv().await {
            match task {
                EffectTask::Perform { index, effects } => self.perform(index, effects),
                EffectTask::Open { stream, subscribed } => self.open(stream, *subscribed, leader.clone()),
                EffectTask::Send { link, message } => self.send(&leader, link, &message),
                EffectTask::CloseLink { link, reason } => self.links.dismiss(link, reason),
                EffectTask::Marker(passed) => {
                    // The receiver is gone if the term has ended.
                    let _ = passed.send(());
                }
            }
        }
    }

    /// Opens a stream. If its subscription has already ended, for example by a TEARDOWN, the stream ends at
    /// once: the effect that closes it may have been executed before the stream was open.
    fn open(&self, stream: Arc<Stream>, subscribed: Event, leader: Arc<LeaderHandle>) {
        let published = self.handles.newest();
        let pending = open_work_of_framework(&published.state, &stream.framework);
        self.streams.open(stream.clone(), leader, subscribed);

        let framework = published.state.framework(&stream.framework);
        let current = framework.and_then(|framework| framework.stream());
        let has_ended = current.is_none_or(|(_, epoch)| epoch != stream.epoch);
        if has_ended {
            let newest = framework.and_then(|framework| framework.last_stream());
            let error = newest.and_then(|newest| stream.replaced_by(newest));
            return self.streams.close(&stream.framework, stream.epoch, error);
        }

        self.perform_in(&published, None, pending);
        stream.listed_up_to(published.index);
    }

    fn perform(&self, index: Option<u64>, effects: Vec<Effect>) {
        self.perform_in(&self.handles.newest(), index, effects);
    }

    fn perform_in(&self, published: &Published, index: Option<u64>, effects: Vec<Effect>) {
        let state = &published.state;
        let mut offers_by_framework = OfferBatch::new();
        let mut inverse: BTreeMap<FrameworkId, Vec<AgentId>> = BTreeMap::new();
        for effect in effects {
            match effect {
                Effect::SendOffer { framework, offer } => {
                    offers_by_framework.entry(framework).or_default().push(offer)
                }
                Effect::SendInverseOffer { framework, agent } => {
                    inverse.entry(framework).or_default().push(agent);
                }
                Effect::SendUpdate { ref framework, .. } | Effect::SendOperation { ref framework, .. } => {
                    let framework = framework.clone();
                    self.with_stream(state, &framework, index, |stream| stream.push_status(effect));
                }
                Effect::SendOutbox { framework, position } => {
                    self.with_stream(state, &framework, index, |stream| send_outbox(state, stream, position));
                }
                Effect::CloseStream { framework, epoch, error, .. } => {
                    self.streams.close(&framework, epoch, error);
                }
                // The leader's state machine converts these effects into messages for links.
                Effect::SendResources { .. }
                | Effect::RunTask { .. }
                | Effect::RunTaskGroup { .. }
                | Effect::KillTask { .. }
                | Effect::SendAcknowledgement { .. }
                | Effect::ShutdownExecutor(_)
                | Effect::ShutdownFramework { .. } => {
                    let agent = effect.agent().map(AgentId::as_str);
                    tracing::debug!(%effect, agent, "ignored an effect for an agent, because it has no link");
                }
            }
        }

        for (framework, list) in offers_by_framework {
            self.with_stream(state, &framework, index, |stream| send_offers(state, stream, &list));
        }
        for (framework, agents) in inverse {
            self.with_stream(state, &framework, index, |stream| send_inverse_offers(state, stream, &agents));
        }
    }

    /// Calls `send` with the framework's stream.
    ///
    /// Does nothing if the stream does not belong to the current subscription, or if the stream was opened
    /// with a state that already contains the entry at `index`.
    fn with_stream(
        &self,
        state: &State,
        framework: &FrameworkId,
        index: Option<u64>,
        send: impl FnOnce(&Stream),
    ) {
        let Some(stream) = self.streams.get(framework) else {
            return;
        };

        let current = state.framework(framework).and_then(|framework| framework.stream());
        let is_current = current.is_some_and(|(_, epoch)| epoch == stream.epoch);
        if is_current && !index.is_some_and(|index| stream.has_listed(index)) {
            send(&stream);
        }
    }

    fn send(&self, leader: &LeaderHandle, link: Link, message: &ToAgent) {
        let published = self.handles.newest();
        if let ToAgent::Attached { how, .. } = message {
            metrics::attached(attach_method_label(*how));
            self.handles.counts.attached(*how);
        }

        let built = agent_link_codec::to_agent(&published.state, leader.term, self.silence_max, message);
        match built {
            Some(built) => self.links.send(link, built),
            None => {
                tracing::debug!(kind = %message, "skipped a message, because its subject no longer exists")
            }
        }
    }
}

fn attach_method_label(how: AttachMethod) -> &'static str {
    match how {
        AttachMethod::Registered => "registered",
        AttachMethod::Digest => "digest",
        AttachMethod::Differed => "inventory_differed",
        AttachMethod::Wanted => "inventory_wanted",
        AttachMethod::Unknown => "inventory_unknown",
    }
}

fn send_offers(state: &State, stream: &Stream, list: &[OfferId]) {
    let outstanding = list.iter().filter_map(|id| state.offer(id));
    let offers = outstanding.filter_map(|offer| offers::of_state(state, offer));
    in_batches(offers, |offers| stream.push(&events::offers(offers), None));
}

fn send_inverse_offers(state: &State, stream: &Stream, agents: &[AgentId]) {
    let offers = agents.iter().filter_map(|agent| offers::inverse_of_state(state, &stream.framework, agent));
    in_batches(offers, |offers| stream.push(&events::inverse_offers(offers), None));
}

/// Passes the messages to `send` in batches of at most [`BATCH_BYTES_MAX`]. A larger message is sent alone.
fn in_batches<T: Message>(messages: impl Iterator<Item = T>, mut send: impl FnMut(Vec<T>)) {
    let mut batch = Vec::new();
    let mut batch_bytes = 0;
    for message in messages {
        let bytes = message.encoded_len();
        if batch_bytes + bytes > BATCH_BYTES_MAX && !batch.is_empty() {
            send(std::mem::take(&mut batch));
            batch_bytes = 0;
        }
        batch_bytes += bytes;
        batch.push(message);
    }

    if !batch.is_empty() {
        send(batch);
    }
}

fn send_outbox(state: &State, stream: &Stream, position: OutboxPosition) {
    let item = state.framework(&stream.framework).and_then(|framework| framework.outbox.get(&position));
    if let Some(item) = item {
        stream.push(&events::of_outbox(item), Some(position));
    }
}

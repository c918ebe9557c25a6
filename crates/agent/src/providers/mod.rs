//! Resource providers that are connected to this agent: their subscriptions, resources and operations.
//!
//! The agent stores only the identities of resource providers. When a provider subscribes, it reports its resources and
//! the operations that it knows. It repeats the result of each operation until the result is acknowledged.
//!
//! The agent sends each operation to its provider once. It waits until the provider has reported its known operations
//! on the current stream, and skips an operation that is among them. An operation that is based on an outdated version
//! of the provider's resources is dropped here.

mod messages;
mod provider;

use std::collections::BTreeMap;

use bytes::Bytes;
use mesarch_agent_core::{DurableState, ProviderOperation};
use mesarch_mesos_api::{ContentType, recordio};
use mesarch_proto::{
    link::{self, from_agent::Kind},
    mesos::v1::{
        self, FrameworkId, Operation, OperationState, OperationStatus, ResourceProviderInfo, Uuid, offer,
        resource_provider::{
            Event,
            call::{self, UpdateState},
            event,
        },
    },
};
use mesarch_types::{AgentId, ProviderId, UpdateUuid};
use prost::Message;
use tokio::sync::{mpsc, oneshot};

use crate::{
    background_tasks::Tasks,
    requests::{EventStream, OPERATIONS_MAX, PROVIDERS_MAX, ProviderRefusal, Request, WORDS_BYTES_MAX},
    streams::FrameSender,
    wire::{uuid_from_v1, uuid_to_v1},
};
use messages::{packed, shown, strip_marks, to_v1};
use provider::{OPERATION_BYTES, OperationProgress, Provider, Stream, is_terminal};

/// The effect of a call that the main loop must handle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallEffect {
    /// No effect.
    Nothing,
    /// The provider has reported its state and accepts requests.
    Ready,
    /// The provider has answered a request to publish resources.
    Published { uuid: UpdateUuid, done: bool },
}

/// All resource providers of the agent.
#[derive(Debug)]
pub(crate) struct Providers {
    known: BTreeMap<ProviderId, Provider>,
    opened: u64,
    requests: mpsc::Sender<Request>,
    tasks: Tasks,
    /// Events to send when the records on which they depend are stored.
    outgoing: Vec<(ProviderId, u64, Event)>,
    /// Operation states to send to the leader, if the leader supports resource providers. Only the newest state of each
    /// operation is kept.
    for_master: BTreeMap<(ProviderId, UpdateUuid), OperationStatus>,
    /// Number of the link whose leader supports resource providers.
    link: Option<u64>,
    /// Number of the link on which the leader has received a full report.
    told_on: Option<u64>,
    /// Sequence number of the last report about all providers.
    sequence: u64,
    /// The leader has not received the latest state of the providers.
    is_news: bool,
    /// The agent has or had a resource provider, so the masters may know one.
    was_any: bool,
}

/// An accepted subscription. The provider's identity must be stored before the stream is opened.
pub(crate) struct PendingSubscription {
    pub(crate) id: ProviderId,
    pub(crate) info: ResourceProviderInfo,
}

impl Providers {
    /// Restores the providers that registered with a previous agent process.
    pub(crate) fn new(durable: &DurableState, requests: mpsc::Sender<Request>, tasks: Tasks) -> Self {
        let provider = |(id, info): (&ProviderId, &Bytes)| {
            // The agent has encoded these bytes itself, so decoding does not fail.
            let info = ResourceProviderInfo::decode(info.clone()).unwrap_or_default();
            (id.clone(), Provider::new(info))
        };
        Self {
            was_any: !durable.providers.is_empty() || durable.provider_gone.is_some(),
            known: durable.providers.iter().map(provider).collect(),
            opened: 0,
            requests,
            tasks,
            outgoing: Vec::new(),
            for_master: BTreeMap::new(),
            link: None,
            told_on: None,
            sequence: 0,
            is_news: false,
        }
    }

    /// Checks a subscription, and assigns an id to a new provider.
    pub(crate) fn admit(&self, asked: ResourceProviderInfo) -> Result<PendingSubscription, ProviderRefusal> {
        let is_same =
            |other: &ResourceProviderInfo| (&other.r#type, &other.name) == (&asked.r#type, &asked.name);
        let id = match &asked.id {
            Some(id) => {
                let id = ProviderId::from(id.value.as_str());
                let known = self.known.get(&id).ok_or_else(|| ProviderRefusal::Unknown(id.clone()))?;
                if !is_same(&known.info) {
                    return Err(ProviderRefusal::OtherName(id));
                }
                id
            }
            None => {
                if let Some((id, _)) = self.known.iter().find(|(_, known)| is_same(&known.info)) {
                    return Err(ProviderRefusal::NameTaken(id.clone()));
                }
                if self.known.len() >= PROVIDERS_MAX {
                    return Err(ProviderRefusal::TooMany);
                }
                ProviderId::from(uuid::Uuid::new_v4().to_string())
            }
        };
        let info = ResourceProviderInfo { id: Some(to_v1(&id)), ..asked };
        Ok(PendingSubscription { id, info })
    }

    /// Opens an event stream for an accepted provider and closes an older one of the same provider.
    pub(crate) fn open(
        &mut self,
        admitted: PendingSubscription,
        content_type: ContentType,
    ) -> (String, EventStream) {
        (self.opened, self.was_any) = (self.opened + 1, true);
        let PendingSubscription { id, info } = admitted;
        let (frames, receiver) = FrameSender::new();
        let (open, closed) = oneshot::channel();
        let stream_id = uuid::Uuid::new_v4().to_string();
        let stream = Stream { number: self.opened, id: stream_id.clone(), content_type, frames };
        let provider = self.known.entry(id.clone()).or_insert_with(|| Provider::new(info.clone()));
        provider.info = info;
        provider.lose_stream();
        provider.stream = Some(stream);
        self.is_news = true;
        let watch = watch(closed, id.clone(), self.opened, self.requests.clone());
        self.tasks.spawn("event stream of a resource provider", watch);
        let subscribed = event::Subscribed { provider_id: to_v1(&id) };
        self.send_event(&id, Event { subscribed: Some(subscribed), ..of(event::Type::Subscribed) });
        (stream_id, EventStream { frames: receiver, _open: open })
    }

    /// Handles the end of an event stream.
    pub(crate) fn closed(&mut self, id: &ProviderId, number: u64) {
        if let Some(provider) = self.known.get_mut(id)
            && provider.stream.as_ref().is_none_or(|stream| stream.number == number)
        {
            provider.lose_stream();
            self.is_news = true;
        }
    }

    /// Closes all streams, so that every provider subscribes again and reports its resources.
    ///
    /// Pending operations are removed. The masters send those that they still know again; the others do not exist for
    /// them.
    pub(crate) fn renew(&mut self) {
        for provider in self.known.values_mut() {
            provider.lose_stream();
            provider.word = None;
            provider.waiting.clear();
            provider.operations.retain(|_, known| known.end.is_some());
        }
        self.is_news = true;
    }

    /// Tells a provider that it was removed for good, and removes it.
    pub(crate) fn remove(&mut self, id: &ProviderId) {
        self.send_event(id, of(event::Type::Teardown));
        self.write();
        self.known.remove(id);
        self.is_news = true;
    }

    pub(crate) fn is_known(&self, id: &ProviderId) -> bool {
        self.known.contains_key(id)
    }

    /// Returns an error unless the provider is subscribed and the call names its current stream.
    pub(crate) fn caller(&self, id: &ProviderId, given: &str) -> Result<(), ProviderRefusal> {
        let provider = self.known.get(id).ok_or_else(|| ProviderRefusal::Unknown(id.clone()))?;
        let stream = provider.stream.as_ref().ok_or(ProviderRefusal::NotSubscribed)?;
        match stream.id == given {
            true => Ok(()),
            false => Err(ProviderRefusal::OtherStream { given: given.to_owned(), id: id.clone() }),
        }
    }

    /// Handles UPDATE_STATE.
    pub(crate) fn state(
        &mut self,
        id: &ProviderId,
        update: UpdateState,
    ) -> Result<CallEffect, ProviderRefusal> {
        if update.operations.len() > OPERATIONS_MAX {
            return Err(ProviderRefusal::TooManyOperations);
        }
        let others = self.known.iter().filter(|(other, _)| *other != id);
        let others = others.map(|(_, other)| other.bytes()).sum::<usize>();
        let Some(provider) = self.known.get_mut(id) else {
            return Err(ProviderRefusal::Unknown(id.clone()));
        };
        if others + update.encoded_len() + provider.operations.len() * OPERATION_BYTES > WORDS_BYTES_MAX {
            return Err(ProviderRefusal::TooLarge);
        }
        let again = provider.hear(update);
        self.is_news = true;
        again.into_iter().for_each(|order| self.apply(order));
        self.report_ends(id);
        Ok(CallEffect::Ready)
    }

    /// Handles UPDATE_OPERATION_STATUS.
    pub(crate) fn status(&mut self, id: &ProviderId, update: call::UpdateOperationStatus) {
        let Some(operation) = uuid_from_v1(&update.operation_uuid) else { return };
        let Some(provider) = self.known.get_mut(id) else { return };
        // If several states are unacknowledged, the latest one counts.
        let status = update.latest_status.filter(|latest| latest.uuid.is_some()).unwrap_or(update.status);
        let is_kept = provider.operations.contains_key(&operation) || !provider.is_full();
        if !is_terminal(&status) || !is_kept {
            self.for_master.insert((id.clone(), operation), status);
            return;
        }
        provider.operations.entry(operation).or_default().end_with(status);
        self.report_end(id, operation);
    }

    /// Sends an operation to its provider, unless the provider has it already.
    pub(crate) fn apply(&mut self, order: ProviderOperation) {
        let id = order.provider.clone();
        let Some(provider) = self.known.get_mut(&id) else {
            return self.drop_operation(&order, "The resource provider is unknown to its agent");
        };
        if provider.operations.contains_key(&order.operation) {
            return self.report_end(&id, order.operation);
        }
        let is_full = provider.is_full();
        if !provider.is_ready && !is_full {
            if provider.waiting.iter().all(|other| other.operation != order.operation) {
                provider.waiting.push(order);
            }
            return;
        }
        if is_full {
            return self.drop_operation(&order, "The resource provider has too many unfinished operations");
        }
        if provider.word.as_ref().is_none_or(|word| word.version != order.version) {
            return self.drop_operation(&order, "The resource provider's resources have changed");
        }
        let Ok(mut info) = offer::Operation::decode(order.info.clone()) else {
            return self.drop_operation(&order, "The operation cannot be decoded");
        };
        strip_marks(&mut info);
        let apply = event::ApplyOperation {
            framework_id: Some(FrameworkId { value: order.framework.to_string() }),
            info,
            operation_uuid: uuid_to_v1(order.operation),
            resource_version_uuid: uuid_to_v1(order.version),
        };
        let known = OperationProgress { order: Some(order.clone()), ..OperationProgress::default() };
        provider.operations.insert(order.operation, known);
        self.send_event(&id, Event { apply_operation: Some(apply), ..of(event::Type::ApplyOperation) });
    }

    /// Reports an operation as dropped. The status needs no acknowledgement, because the agent answers each repeated
    /// request again.
    fn drop_operation(&mut self, order: &ProviderOperation, why: &str) {
        let status = OperationStatus {
            state: OperationState::OperationDropped as i32,
            message: Some(why.to_owned()),
            ..Default::default()
        };
        self.for_master.insert((order.provider.clone(), order.operation), status);
    }

    /// Handles an acknowledgement of the masters. If it is for the result of an operation, the operation is removed.
    pub(crate) fn acknowledged(&mut self, id: &ProviderId, operation: UpdateUuid, status: UpdateUuid) {
        let Some(provider) = self.known.get_mut(id) else { return };
        let is_over = provider.operations.get(&operation).is_some_and(|known| known.ended_with(status));
        if is_over && provider.operations.remove(&operation).is_some_and(|known| known.is_silent) {
            return;
        }
        let acknowledge = event::AcknowledgeOperationStatus {
            status_uuid: uuid_to_v1(status),
            operation_uuid: uuid_to_v1(operation),
        };
        let acknowledge_operation_status = Some(acknowledge);
        let kind = of(event::Type::AcknowledgeOperationStatus);
        self.send_event(id, Event { acknowledge_operation_status, ..kind });
    }

    /// Asks a provider to make resources usable. Does nothing if the provider is not ready.
    pub(crate) fn publish(&mut self, id: &ProviderId, uuid: UpdateUuid, resources: &[v1::Resource]) {
        if self.known.get(id).is_none_or(|provider| !provider.is_ready) {
            return;
        }
        let publish = event::PublishResources { uuid: uuid_to_v1(uuid), resources: resources.to_vec() };
        self.send_event(id, Event { publish_resources: Some(publish), ..of(event::Type::PublishResources) });
    }

    /// Repeats the reports to the leader, and asks providers for the results of pending operations, because messages
    /// may have been lost.
    pub(crate) fn tick(&mut self) {
        self.is_news |= self.was_any;
        for id in self.known.keys().cloned().collect::<Vec<_>>() {
            self.report_ends(&id);
            let Some(provider) = self.known.get(&id).filter(|provider| provider.is_ready) else { continue };
            let open = provider.operations.iter().filter(|(_, known)| known.end.is_none());
            let operation_uuids: Vec<Uuid> = open.map(|(uuid, _)| uuid_to_v1(*uuid)).collect();
            if !operation_uuids.is_empty() {
                let reconcile = Some(event::ReconcileOperations { operation_uuids });
                let kind = of(event::Type::ReconcileOperations);
                self.send_event(&id, Event { reconcile_operations: reconcile, ..kind });
            }
        }
    }

    fn report_ends(&mut self, id: &ProviderId) {
        let Some(provider) = self.known.get(id) else { return };
        for (uuid, known) in &provider.operations {
            let told = known.end.clone().map(|end| ((id.clone(), *uuid), end));
            self.for_master.extend(told);
        }
    }

    fn report_end(&mut self, id: &ProviderId, operation: UpdateUuid) {
        let known = self.known.get(id).and_then(|provider| provider.operations.get(&operation));
        let end = known.and_then(|known| known.end.clone());
        self.for_master.extend(end.map(|end| ((id.clone(), operation), end)));
    }

    /// Records that the leader has accepted this link. It ignores earlier reports.
    pub(crate) fn link_accepted(&mut self, link: u64) {
        self.link = Some(link);
    }

    /// Returns the pending messages for the leader on `link`, in order.
    ///
    /// On a new link, these are a report about all providers and all operation results. Messages that the leader cannot
    /// receive are discarded, because the next link starts with a full report.
    pub(crate) fn take_for_master(&mut self, link: Option<u64>) -> Vec<Kind> {
        if link.is_none() || link != self.link {
            self.for_master.clear();
            return Vec::new();
        }
        if self.told_on != link {
            self.told_on = link;
            self.is_news |= self.was_any;
            for id in self.known.keys().cloned().collect::<Vec<_>>() {
                self.report_ends(&id);
            }
        }
        let mut messages = Vec::new();
        if std::mem::take(&mut self.is_news) {
            self.sequence += 1;
            let providers = self.known.iter().map(|(id, provider)| provider.to_link(id)).collect();
            messages.push(Kind::Providers(link::Providers { sequence: self.sequence, providers }));
        }
        messages.extend(packed(std::mem::take(&mut self.for_master)));
        messages
    }

    /// All providers with their resources, for the operator API. A disconnected provider has no resources.
    pub(crate) fn shown(&self) -> Vec<(ResourceProviderInfo, Vec<v1::Resource>)> {
        let shown = self.known.values().map(|provider| {
            let word = provider.word.as_ref().filter(|_| provider.is_ready);
            (provider.info.clone(), word.map(|word| word.resources.clone()).unwrap_or_default())
        });
        shown.collect()
    }

    /// Pending operations, and those whose result the masters have not acknowledged. Operations from before the last
    /// start are missing, because the agent does not know their content.
    pub(crate) fn operations(&self, agent: Option<&AgentId>) -> Vec<Operation> {
        let all = self.known.values().flat_map(|provider| {
            let known = provider.operations.values();
            let sent = known.filter_map(|known| Some((known.order.as_ref()?, known.end.as_ref())));
            sent.chain(provider.waiting.iter().map(|order| (order, None)))
        });
        all.map(|(order, end)| shown(order, end, agent)).collect()
    }

    /// Number of event streams opened since the start of the agent, and number of open ones.
    pub(crate) fn streams(&self) -> (u64, u64) {
        let open = self.known.values().filter(|provider| provider.stream.is_some()).count();
        (self.opened, open as u64)
    }

    fn send_event(&mut self, id: &ProviderId, event: Event) {
        let stream = self.known.get(id).and_then(|provider| provider.stream.as_ref());
        if let Some(number) = stream.map(|stream| stream.number) {
            self.outgoing.push((id.clone(), number, event));
        }
    }

    /// Sends the pending events. The records on which they depend must be stored.
    pub(crate) fn write(&mut self) {
        for (id, number, event) in std::mem::take(&mut self.outgoing) {
            let Some(provider) = self.known.get_mut(&id) else { continue };
            let Some(stream) = provider.stream.as_ref().filter(|stream| stream.number == number) else {
                continue;
            };
            let frame = recordio::encode_message(stream.content_type, &event);
            if !stream.frames.send(frame) {
                tracing::warn!(provider = %id, "closing the event stream of a resource provider that does not read it");
                provider.lose_stream();
                self.is_news = true;
            }
        }
    }
}

/// Informs the main loop when the client has disconnected.
async fn watch(
    closed: oneshot::Receiver<()>,
    provider: ProviderId,
    stream: u64,
    requests: mpsc::Sender<Request>,
) {
    // The sender is never used. Dropping it ends the wait.
    let _ = closed.await;
    let _ = requests.send(Request::ProviderStreamClosed { provider, stream }).await;
}

fn of(kind: event::Type) -> Event {
    Event { r#type: Some(kind as i32), ..Default::default() }
}

#[cfg(test)]
#[path = "providers_test.rs"]
mod tests;

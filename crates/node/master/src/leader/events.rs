//! Builds the events of the scheduler API.

use std::time::Duration;

use mesarch_proto::mesos::v1::{self, scheduler::event};
use mesarch_state::{Effect, State, model::OutboxItem};
use mesarch_types::{AgentId, ExecutorId, FrameworkId, OfferId};

use mesarch_mesos_api::MasterIdentity;
pub(crate) use mesarch_mesos_api::convert::{agent_id, executor_id, framework_id};
use mesarch_render::status;

pub(crate) use mesarch_proto::mesos::v1::scheduler::Event;

/// Interval between two HEARTBEAT events. Announced in SUBSCRIBED.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);

fn of(kind: event::Type) -> Event {
    Event { r#type: Some(kind as i32), ..Default::default() }
}

pub(crate) fn subscribed(framework: &FrameworkId, master: &MasterIdentity) -> Event {
    let subscribed = event::Subscribed {
        framework_id: framework_id(framework),
        heartbeat_interval_seconds: Some(HEARTBEAT_INTERVAL.as_secs_f64()),
        master_info: Some(master.info()),
    };
    Event { subscribed: Some(subscribed), ..of(event::Type::Subscribed) }
}

pub(crate) fn heartbeat() -> Event {
    of(event::Type::Heartbeat)
}

pub(crate) fn error(message: &str) -> Event {
    Event { error: Some(event::Error { message: message.to_owned() }), ..of(event::Type::Error) }
}

pub(crate) fn offers(offers: Vec<v1::Offer>) -> Event {
    Event { offers: Some(event::Offers { offers }), ..of(event::Type::Offers) }
}

pub(crate) fn inverse_offers(inverse_offers: Vec<v1::InverseOffer>) -> Event {
    let inverse_offers = Some(event::InverseOffers { inverse_offers });
    Event { inverse_offers, ..of(event::Type::InverseOffers) }
}

pub(crate) fn update(status: v1::TaskStatus) -> Event {
    Event { update: Some(event::Update { status }), ..of(event::Type::Update) }
}

pub(crate) fn update_operation(status: v1::OperationStatus) -> Event {
    let update = event::UpdateOperationStatus { status };
    Event { update_operation_status: Some(update), ..of(event::Type::UpdateOperationStatus) }
}

pub(crate) fn message(agent: &AgentId, executor: &ExecutorId, data: bytes::Bytes) -> Event {
    let message = event::Message { agent_id: agent_id(agent), executor_id: executor_id(executor), data };
    Event { message: Some(message), ..of(event::Type::Message) }
}

fn rescind(offer: &OfferId) -> Event {
    let rescind = event::Rescind { offer_id: v1::OfferId { value: offer.to_string() } };
    Event { rescind: Some(rescind), ..of(event::Type::Rescind) }
}

fn rescind_inverse(offer: &OfferId) -> Event {
    let inverse_offer_id = v1::OfferId { value: offer.to_string() };
    let rescind_inverse_offer = Some(event::RescindInverseOffer { inverse_offer_id });
    Event { rescind_inverse_offer, ..of(event::Type::RescindInverseOffer) }
}

fn failure(agent: &AgentId, executor: Option<&ExecutorId>, status: Option<i32>) -> Event {
    let failure =
        event::Failure { agent_id: Some(agent_id(agent)), executor_id: executor.map(executor_id), status };
    Event { failure: Some(failure), ..of(event::Type::Failure) }
}

/// Returns the event for the status that `effect` names. Returns `None` if no framework waits for this status
/// any more.
pub(crate) fn of_status(state: &State, effect: &Effect) -> Option<Event> {
    match effect {
        Effect::SendUpdate { framework, task, uuid } => {
            let task = state.task(framework, task)?;
            let pending = task.pending()?;
            let status = status::of_report(pending)?;
            if pending.uuid != Some(*uuid) {
                return None;
            }

            // The agent has written the status, and could name another agent.
            Some(update(v1::TaskStatus { agent_id: Some(agent_id(&task.agent)), ..status }))
        }
        Effect::SendOperation { framework, operation, uuid } => {
            let known = state.operation(framework, operation)?;
            let is_awaited = known.finished && known.uuid == *uuid;
            if is_awaited { Some(update_operation(status::of_known_operation(known))) } else { None }
        }
        _ => None,
    }
}

/// Returns the event for an item of a framework's outbox.
pub(crate) fn of_outbox(item: &OutboxItem) -> Event {
    match item {
        OutboxItem::Update(news) => update(status::of_news(news)),
        OutboxItem::Rescind(offer) => rescind(offer),
        OutboxItem::RescindInverse(offer) => rescind_inverse(offer),
        OutboxItem::Operation(news) => update_operation(status::of_operation_news(news)),
        OutboxItem::Failure { agent, executor, status } => failure(agent, executor.as_ref(), *status),
    }
}

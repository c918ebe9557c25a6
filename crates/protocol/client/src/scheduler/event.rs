//! Events for frameworks.

use bytes::Bytes;

use crate::v1::scheduler::{Event as Wire, event};
use crate::v1::{
    AgentId, ExecutorId, FrameworkId, InverseOffer, MasterInfo, Offer, OfferId, OperationStatus, TaskStatus,
};

/// An event from the master, or from the SDK about the event stream.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// A leader has accepted the subscription. Sent again after every failover.
    Subscribed {
        /// The framework's id.
        framework: FrameworkId,
        /// True if the previous stream continues. Otherwise all earlier offers are invalid, and the framework
        /// should reconcile its tasks.
        resumed: bool,
        /// The leader.
        master: Option<MasterInfo>,
    },
    /// The event stream broke. The SDK searches for the leader, and calls wait.
    Disconnected {
        /// The cause.
        reason: String,
    },
    /// New offers. After a failover, an offer may be sent again with the same id.
    Offers(Vec<Offer>),
    /// Inverse offers, which ask the framework to leave machines.
    InverseOffers(Vec<InverseOffer>),
    /// The offer is no longer valid.
    Rescind(OfferId),
    /// The inverse offer is no longer valid.
    RescindInverseOffer(OfferId),
    /// A status update of a task. The same update (same `uuid`) may arrive more than once.
    Update(TaskStatus),
    /// A status update of an operation.
    UpdateOperation(OperationStatus),
    /// A message from an executor.
    Message {
        /// The executor's agent.
        agent: AgentId,
        /// The executor.
        executor: ExecutorId,
        /// The content.
        data: Bytes,
    },
    /// An agent is lost (`executor` is `None`), or an executor has ended. Delivery is not guaranteed.
    Failure {
        /// The agent.
        agent: Option<AgentId>,
        /// The executor.
        executor: Option<ExecutorId>,
        /// Wait status of the executor, or −1 if unknown.
        status: Option<i32>,
    },
}

/// A decoded record, as the session handles it.
#[derive(Debug)]
pub(super) enum Read {
    /// An event for the framework.
    Event(Event),
    /// The answer to SUBSCRIBE. Only the session knows whether it resumes a stream.
    Subscribed(event::Subscribed),
    /// A heartbeat, or an unknown event of a newer master.
    Nothing,
    /// ERROR, which ends the subscription.
    Error(String),
}

/// Converts one record. An event without its payload is ignored.
pub(super) fn read(wire: Wire) -> Read {
    use event::Type;
    let event = match wire.r#type() {
        Type::Subscribed => return wire.subscribed.map_or(Read::Nothing, Read::Subscribed),
        Type::Error => return Read::Error(wire.error.map_or_else(String::new, |error| error.message)),
        Type::Heartbeat | Type::Unknown => None,
        Type::Offers => wire.offers.map(|offers| Event::Offers(offers.offers)),
        Type::InverseOffers => wire.inverse_offers.map(|offers| Event::InverseOffers(offers.inverse_offers)),
        Type::Rescind => wire.rescind.map(|rescind| Event::Rescind(rescind.offer_id)),
        Type::RescindInverseOffer => {
            wire.rescind_inverse_offer.map(|rescind| Event::RescindInverseOffer(rescind.inverse_offer_id))
        }
        Type::Update => wire.update.map(|update| Event::Update(update.status)),
        Type::UpdateOperationStatus => {
            wire.update_operation_status.map(|update| Event::UpdateOperation(update.status))
        }
        Type::Message => wire.message.map(|message| Event::Message {
            agent: message.agent_id,
            executor: message.executor_id,
            data: message.data,
        }),
        Type::Failure => wire.failure.map(|failure| Event::Failure {
            agent: failure.agent_id,
            executor: failure.executor_id,
            status: failure.status,
        }),
    };
    event.map_or(Read::Nothing, Read::Event)
}

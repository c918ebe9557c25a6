//! Commands that issue, accept, decline and rescind offers.

use mesarch_types::{AgentId, Epoch, FrameworkId, Millis, OfferId, Resources, Role, Wait};
use minicbor::{Decode, Encode};
use serde::Serialize;

use super::{Launch, Operation};

/// See [`Command::IssueOffers`](super::Command::IssueOffers). At most 256 items.
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct IssueOffers {
    /// Version of weights, quotas and allocation policy on which the plan is based.
    #[n(0)]
    pub policy: Epoch,
    /// Planned offers. Each one is checked independently.
    #[n(1)]
    pub items: Vec<OfferItem>,
}

impl IssueOffers {
    /// Lets consecutive offers with equal resources share one allocation. Offers are often for identical
    /// machines.
    pub(super) fn share_resources(&mut self) {
        let mut last = Resources::default();
        for item in &mut self.items {
            if item.resources == last {
                item.resources = last;
            }
            last = item.resources.clone();
        }
    }
}

/// One planned offer.
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct OfferItem {
    /// Recipient of the offer.
    #[n(0)]
    pub framework: FrameworkId,
    /// Role of the framework for which the resources are offered.
    #[n(1)]
    pub role: Role,
    /// Agent that has the resources.
    #[n(2)]
    pub agent: AgentId,
    /// Offered resources, without an allocated role.
    #[n(3)]
    pub resources: Resources,
    /// [`Framework::version`](crate::model::Framework) on which the plan is based.
    #[n(4)]
    pub framework_version: Epoch,
    /// [`Agent::version`](crate::model::Agent) on which the plan is based.
    #[n(5)]
    pub agent_version: Epoch,
}

/// See [`Command::AcceptOffers`](super::Command::AcceptOffers).
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct AcceptOffers {
    /// The framework that accepts.
    #[n(0)]
    pub framework: FrameworkId,
    /// Accepted offers, all of one agent and one role. The command uses up all of them.
    #[n(1)]
    pub offers: Vec<OfferId>,
    /// Tasks to launch, in the framework's order; at most 1,000.
    #[n(2)]
    pub launches: Vec<Launch>,
    /// Other operations, in the framework's order.
    #[n(3)]
    pub operations: Vec<Operation>,
    /// Offer filter for the resources that remain.
    #[n(4)]
    pub refuse: Refuse,
}

/// Duration for which the framework does not want the same resources again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct Refuse {
    /// Duration of the filter. With zero there is no filter, but the next offer still waits for the
    /// allocation interval.
    #[n(0)]
    pub duration: Millis,
}

/// See [`Command::DeclineOffers`](super::Command::DeclineOffers). Unknown offers are ignored.
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct DeclineOffers {
    /// The framework that declines.
    #[n(0)]
    pub framework: FrameworkId,
    /// Declined offers.
    #[n(1)]
    pub offers: Vec<OfferId>,
    /// Offer filter for the declined resources.
    #[n(2)]
    pub refuse: Refuse,
}

/// See [`Command::RecordWaits`](super::Command::RecordWaits). Unknown frameworks are ignored.
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct RecordWaits {
    /// The frameworks whose waits have changed, each with all its waits.
    #[n(0)]
    pub waits: Vec<(FrameworkId, Vec<Wait>)>,
}

/// See [`Command::RescindOffers`](super::Command::RescindOffers). Offers that no longer exist are ignored.
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct RescindOffers {
    /// Offers to withdraw.
    #[n(0)]
    pub offers: Vec<OfferId>,
}

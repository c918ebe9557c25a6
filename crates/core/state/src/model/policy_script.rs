//! An operator's allocation policy, and its faults. The state only stores the script; the leader runs it.

use std::sync::Arc;

use mesarch_types::{Epoch, WallMillis, cbor};
use minicbor::{Decode, Encode};
use serde::Serialize;

/// Maximum number of events of a script. A further one replaces the oldest.
pub(crate) const POLICY_EVENTS_MAX: usize = 20;

/// The script that is the allocation policy.
#[derive(Clone, Debug, PartialEq, Encode, Decode)]
pub struct PolicyScript {
    /// The text of the script. Empty for a viewer who may not see everything.
    #[cbor(n(0), with = "cbor")]
    pub source: Arc<str>,
    /// The user who has set it; empty without security.
    #[n(1)]
    pub author: String,
    /// The time of that change.
    #[n(2)]
    pub set_at: WallMillis,
    /// The log position of that change.
    #[n(3)]
    pub version: Epoch,
    /// The beginnings and ends of its faults, the oldest first.
    #[n(4)]
    pub events: Vec<PolicyEvent>,
}

/// A reason why offers do not follow the script.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
#[cbor(index_only)]
pub enum PolicyFault {
    /// Calls fail, so their contenders come last.
    #[n(0)]
    Failing,
    /// The calls use up their budget, so DRF decides at times.
    #[n(1)]
    OverBudget,
}

/// The beginning or the end of a fault.
#[derive(Clone, Debug, PartialEq, Encode, Decode)]
pub struct PolicyEvent {
    /// Time of day at which the leader has recorded it.
    #[n(0)]
    pub at: WallMillis,
    /// The fault.
    #[n(1)]
    pub fault: PolicyFault,
    /// The description at the beginning, and `None` at the end. It may name a framework, so it is empty for a
    /// viewer who may not see everything.
    #[n(2)]
    pub message: Option<String>,
}

impl PolicyScript {
    /// Returns the beginning of a fault that has not ended.
    pub fn present(&self, fault: PolicyFault) -> Option<&PolicyEvent> {
        self.events.iter().rfind(|event| event.fault == fault).filter(|event| event.message.is_some())
    }

    /// Returns a copy without the texts, which may name other teams.
    pub(crate) fn redacted(&self) -> Self {
        let mut copy = Self { source: Arc::default(), ..self.clone() };
        for message in copy.events.iter_mut().filter_map(|event| event.message.as_mut()) {
            message.clear();
        }
        copy
    }
}

impl PolicyEvent {
    /// The name of the event, for operators.
    pub fn name(&self) -> &'static str {
        match (self.fault, self.message.is_some()) {
            (PolicyFault::Failing, true) => "failing",
            (PolicyFault::Failing, false) => "working",
            (PolicyFault::OverBudget, true) => "over_budget",
            (PolicyFault::OverBudget, false) => "within_budget",
        }
    }
}

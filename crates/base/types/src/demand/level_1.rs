//! The waits that version 0.1 stores. Masters keep them only so that all replicas have equal states.

use minicbor::{Decode, Encode};
use serde::Serialize;

use super::HoldPrecedence;
use crate::{AgentId, Millis, Quantities};

/// A [`Wait`](super::Wait) of feature level 1.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct Wait {
    #[n(0)]
    size: Quantities,
    #[n(1)]
    since: Millis,
    #[n(2)]
    hold: Option<Hold>,
    #[n(3)]
    expired_holds: u32,
    #[n(4)]
    no_hold_before: Millis,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
struct Hold {
    #[n(0)]
    precedence: HoldPrecedence,
    #[n(1)]
    places: Vec<AgentId>,
    #[n(2)]
    since: Millis,
    #[n(3)]
    missing: Quantities,
    #[n(4)]
    gained_at: Millis,
}

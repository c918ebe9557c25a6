//! The data that passes between the stages of a decision, and the limits of the resulting step.

use std::collections::BTreeMap;

use mesarch_state::{
    command::{PlaceChange, ServiceAction, StepStack},
    model::stack::{GANG_TASKS_MAX, SlotId, Stack, StopReason, WaitReason},
};

use crate::context::{Member, Target};

/// Maximum number of actions, of kills, and of changes of places, in one step. The others follow in the next
/// one.
pub(crate) const ACTIONS_MAX: usize = 500;

/// Maximum number of launches in one step.
pub(crate) const LAUNCHES_MAX: usize = 100;
const _: () = assert!(LAUNCHES_MAX >= GANG_TASKS_MAX as usize, "one step launches a gang");

/// The things that the slots of a service do in this step.
#[derive(Default)]
pub(crate) struct Orders<'a> {
    pub(crate) actions: Vec<ServiceAction>,
    /// Changes of places that need no offer.
    pub(crate) places: Vec<PlaceChange>,
    /// The slots that need an agent.
    pub(crate) requests: Vec<Request<'a>>,
    pub(crate) waits: BTreeMap<SlotId, WaitReason>,
}

/// A slot that needs room for a new instance.
#[derive(Clone, Copy)]
pub(crate) struct Request<'a> {
    pub(crate) target: Target<'a>,
    /// The defect of the slot's present instance, if it has one.
    pub(crate) defect: Option<StopReason>,
    /// The instance that stops first, as soon as the slot has that room. Without one, the new instance starts
    /// at once.
    pub(crate) predecessor: Option<Retirement<'a>>,
    /// The reason why the instance may not start yet. The slot then only takes its place.
    pub(crate) delay: Option<WaitReason>,
}

impl<'a> Request<'a> {
    /// The request for an instance that starts as soon as it has room, in a slot without another one.
    pub(crate) fn new(target: Target<'a>) -> Self {
        Self { target, defect: None, predecessor: None, delay: None }
    }
}

/// An instance that should stop.
#[derive(Clone, Copy)]
pub(crate) struct Retirement<'a> {
    pub(crate) member: Member<'a>,
    pub(crate) reason: StopReason,
}

impl Retirement<'_> {
    pub(crate) fn action(&self) -> ServiceAction {
        ServiceAction::Retire(self.member.task.clone(), self.reason)
    }
}

/// Returns a step that changes nothing.
pub(crate) fn empty_step(stack: &Stack) -> StepStack {
    StepStack { stack: stack.name.to_string(), version: stack.version, ..StepStack::default() }
}

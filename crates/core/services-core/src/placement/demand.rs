//! Chooses the slot for which a stack wants a hold: of the most urgent kind, the one that has waited longest.
//!
//! The stack's minimum offers cannot say this. They are alternatives, so a small slot would hide a large one.

use mesarch_state::{
    State,
    command::SlotDemand,
    model::{Agent, stack::Stack},
};
use mesarch_types::{AgentId, Demand, DemandKind, Millis, is_allocatable};

use crate::{
    context::{ServiceView, Target},
    orders::Request,
    placement::held::least_lacking,
};

/// Maximum number of agents that a demand names. A hold uses none of the others.
pub(super) const AGENTS_MAX: usize = 200;

/// The slot with the smallest value is chosen.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SlotOrder {
    kind: DemandKind,
    turn: Turn,
    /// False for the slot that the stack has declared. It stays first although `since` restarts with each new
    /// reason for its wait.
    is_new: bool,
    since: Millis,
}

/// The order of jobs. A stack that declares a gang gets no other offers, so a gang without room comes last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Turn {
    GangWithRoom,
    Slot,
    GangWithoutRoom,
}

/// The first of the slots that have asked for offers in this decision.
#[derive(Clone, Default)]
pub(super) struct LongestWait(Option<(SlotOrder, SlotDemand)>);

impl LongestWait {
    /// Considers a slot that needs an offer of one of these agents.
    pub(super) fn consider(&mut self, view: &ServiceView<'_>, request: Request<'_>, agents: &[&Agent]) {
        let target = request.target;
        let known = declared(view.context.state, view.context.stack);
        let order = SlotOrder {
            kind: kind_of(view, target),
            turn: Turn::Slot,
            is_new: known.is_none_or(|known| known.service != view.name || known.slot != target.id),
            since: target.slot.wait.map_or(Millis::FOREVER, |(_, since)| since),
        };
        if self.0.as_ref().is_some_and(|(first, _)| *first <= order) {
            return;
        }

        // A slot that cannot move needs only what its place lacks.
        let size = if agents.len() == 1 {
            least_lacking(view, request, agents)
        } else {
            target.spec.template.resources.clone()
        };
        let large =
            agents.iter().filter(|agent| is_allocatable(&agent.spec.total, std::slice::from_ref(&size)));
        let mut ids: Vec<&AgentId> = large.map(|agent| &agent.id).collect();
        if ids.is_empty() {
            return;
        }
        if ids.len() > AGENTS_MAX {
            ids.select_nth_unstable(AGENTS_MAX);
            ids.truncate(AGENTS_MAX);
        }

        let run = view.service.runs.iter().find(|run| run.number == target.id.run);
        let demand = Demand {
            kind: order.kind,
            size,
            tasks: 1,
            tasks_per_agent: None,
            agents: Some(ids.into_iter().cloned().collect()),
            submitted: run.map(|run| run.started),
        };
        self.0 = Some((order, SlotDemand { service: view.name.to_owned(), slot: target.id, demand }));
    }

    /// Considers a gang. The oldest one comes first.
    pub(super) fn consider_gang(&mut self, gang: SlotDemand, has_room: bool) {
        let order = SlotOrder {
            kind: DemandKind::Job,
            turn: if has_room { Turn::GangWithRoom } else { Turn::GangWithoutRoom },
            is_new: false,
            since: gang.demand.submitted.unwrap_or_default(),
        };
        if self.0.as_ref().is_none_or(|(first, _)| order < *first) {
            self.0 = Some((order, gang));
        }
    }

    pub(super) fn demand(&self) -> Option<&SlotDemand> {
        self.0.as_ref().map(|(_, demand)| demand)
    }
}

/// The demand that the stack has declared in an earlier step.
pub(super) fn declared<'a>(state: &'a State, stack: &Stack) -> Option<&'a SlotDemand> {
    state.framework(&stack.framework)?.demand.as_deref()
}

/// The job whose gang the stack has declared.
pub(crate) fn service_with_gang<'a>(state: &'a State, stack: &Stack) -> Option<&'a str> {
    let slot = declared(state, stack)?;
    if slot.demand.tasks > 1 { Some(slot.service.as_str()) } else { None }
}

/// The service for which the stack has a hold.
pub(crate) fn service_with_hold<'a>(state: &'a State, stack: &Stack) -> Option<&'a str> {
    let wait = state.framework(&stack.framework)?.waits.get(&stack.role)?;
    if wait.hold.is_some() { Some(declared(state, stack)?.service.as_str()) } else { None }
}

/// Returns true if a declined offer would cost a service the room that its hold has gathered. A replacement
/// risks nothing, because it gets the next hold at once.
pub(super) fn would_lose_hold(view: &ServiceView<'_>) -> bool {
    let state = view.context.state;
    let stack = view.context.stack;
    service_with_hold(state, stack) == Some(view.name)
        && declared(state, stack).is_some_and(|slot| slot.demand.kind != DemandKind::Replacement)
}

fn kind_of(view: &ServiceView<'_>, target: Target<'_>) -> DemandKind {
    let had_instance = target.slot.revision.is_some() || target.slot.place.is_some();
    if target.spec.job.is_some() {
        DemandKind::Job
    } else if had_instance && view.members(target.id).all(|member| !member.instance.is_reachable) {
        DemandKind::Replacement
    } else {
        DemandKind::Service
    }
}

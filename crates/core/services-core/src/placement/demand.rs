//! Tells the allocator what the waiting slots need, so that it can serve owed slots first and grant holds.
//!
//! The stack's minimum offers cannot say this. They are alternatives, so a small slot would hide a large one.
//! The equal slots of a service share one demand. Of all jobs, only the slot that has waited longest has one.

use std::collections::BTreeSet;

use mesarch_state::{
    State,
    command::SlotDemand,
    model::{
        Agent, Framework,
        stack::{SlotId, Stack},
    },
};
use mesarch_types::{AgentId, Demand, DemandKind, Millis, Quantities, is_allocatable};

use crate::{
    agents::resources::find_port,
    context::{ServiceView, Target},
    data,
    orders::{LAUNCHES_MAX, Request},
    placement::{
        charge::Charge,
        held::{held, least_lacking},
    },
    replacement::grace_period,
};

/// Maximum number of agents that a demand names. A hold uses none of the others.
pub(super) const AGENTS_MAX: usize = 200;
/// Maximum number of demands of a stack's services. Further slots get only the offers of new work.
const DEMANDS_MAX: usize = 200;
/// Number of agents that these demands share, besides their best agents and those of their holds. It bounds
/// the size of a step.
const AGENTS_PER_STACK_MAX: usize = 3200;

/// The job's slot with the smallest value is chosen.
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

/// The demand of some slots while it is collected.
#[derive(Clone)]
struct Group<'a> {
    service: &'a str,
    slot: SlotId,
    /// The revision of slots that may share the demand; `None` for a slot with needs of its own.
    shared_by: Option<u32>,
    demand: Demand,
    /// The agents that the demand must name.
    preferred: BTreeSet<&'a AgentId>,
    others: BTreeSet<&'a AgentId>,
}

/// The slots that have asked for offers in this decision.
#[derive(Clone, Default)]
pub(super) struct Demands<'a> {
    of_job: Option<(SlotOrder, SlotDemand)>,
    of_services: Vec<Group<'a>>,
}

impl<'a> Demands<'a> {
    /// Adds a slot that needs an offer of one of these agents. The `best` one has room for it.
    pub(super) fn add(
        &mut self,
        view: &ServiceView<'a>,
        request: Request<'a>,
        charge: &Charge,
        agents: &[&'a Agent],
        best: Option<&'a Agent>,
    ) {
        let target = request.target;
        if target.spec.job.is_some() {
            return self.consider_job(view, request, charge, agents, best);
        }

        let Some(mut group) = Group::of(view, request, charge, agents, best) else { return };
        if let Some(equal) = self.of_services.iter_mut().find(|other| other.may_include(&group)) {
            equal.add_slot();
            equal.preferred.append(&mut group.preferred);
            if equal.others.len() < AGENTS_MAX {
                equal.others.append(&mut group.others);
            }
        } else if self.of_services.len() < DEMANDS_MAX {
            self.of_services.push(group);
        }
    }

    /// Adds an empty owed slot that waits for the same reason as an earlier, equal one.
    pub(super) fn add_equal(&mut self, service: &str, target: Target<'_>) {
        let is_equal = |group: &&mut Group<'_>| {
            (group.service, group.shared_by) == (service, Some(target.revision))
                && group.demand.kind == DemandKind::Replacement
        };
        if let Some(group) = self.of_services.iter_mut().find(is_equal) {
            group.add_slot();
        }
    }

    fn consider_job(
        &mut self,
        view: &ServiceView<'a>,
        request: Request<'a>,
        charge: &Charge,
        agents: &[&'a Agent],
        best: Option<&'a Agent>,
    ) {
        let target = request.target;
        let known = declared_job(view.context.state, view.context.stack);
        let order = SlotOrder {
            kind: charge.kind,
            turn: Turn::Slot,
            is_new: known.is_none_or(|known| known.service != view.name || known.slot != target.id),
            since: target.slot.wait.map_or(Millis::FOREVER, |(_, since)| since),
        };
        if self.of_job.as_ref().is_none_or(|(first, _)| order < *first)
            && let Some(group) = Group::of(view, request, charge, agents, best)
        {
            self.of_job = Some((order, group.finish(AGENTS_MAX)));
        }
    }

    /// Considers a gang. The oldest one comes first.
    pub(super) fn consider_gang(&mut self, gang: SlotDemand, has_room: bool) {
        let order = SlotOrder {
            kind: gang.demand.kind,
            turn: if has_room { Turn::GangWithRoom } else { Turn::GangWithoutRoom },
            is_new: false,
            since: gang.demand.submitted.unwrap_or_default(),
        };
        if self.of_job.as_ref().is_none_or(|(first, _)| order < *first) {
            self.of_job = Some((order, gang));
        }
    }

    /// Returns the demand of the jobs, and those of the services.
    pub(super) fn finish(self) -> (Option<SlotDemand>, Vec<SlotDemand>) {
        // New instances of services need the offers that a gang would keep from the stack.
        let has_new_instances = self.of_services.iter().any(|group| group.demand.kind == DemandKind::Service);
        let mut of_job = self.of_job.map(|(_, slot)| slot);
        of_job.take_if(|slot| slot.demand.is_gang() && has_new_instances);

        let agents_max = (AGENTS_PER_STACK_MAX / self.of_services.len().max(1)).min(AGENTS_MAX);
        (of_job, self.of_services.into_iter().map(|group| group.finish(agents_max)).collect())
    }
}

impl<'a> Group<'a> {
    /// Describes one slot. Returns `None` if none of the agents is large enough.
    fn of(
        view: &ServiceView<'a>,
        request: Request<'a>,
        charge: &Charge,
        agents: &[&'a Agent],
        best: Option<&'a Agent>,
    ) -> Option<Self> {
        let target = request.target;
        let mut size = target.spec.template.resources.clone();
        let mut ports: Vec<u16> = target.spec.template.ports.iter().filter_map(|port| port.host).collect();
        // A slot that cannot move needs only what its place lacks.
        if let [only] = agents {
            let own = held(view, request, only, false).resources;
            size = least_lacking(view, request, agents);
            ports.retain(|port| find_port(&own, Some(*port), 0).is_none());
        }

        let large =
            agents.iter().filter(|agent| is_allocatable(&agent.spec.total, std::slice::from_ref(&size)));
        let mut ids: Vec<&AgentId> = large.map(|agent| &agent.id).collect();
        if ids.is_empty() {
            return None;
        }

        let held = held_agents(view);
        let mut preferred: BTreeSet<_> = ids.iter().copied().filter(|id| held.contains(id)).collect();
        preferred.extend(best.map(|agent| &agent.id));
        if ids.len() > AGENTS_MAX {
            ids.select_nth_unstable(AGENTS_MAX);
            ids.truncate(AGENTS_MAX);
        }

        let run = view.service.runs.iter().find(|run| run.number == target.id.run);
        let demand = Demand {
            kind: charge.kind,
            submitted: run.map(|run| run.started),
            tasks_per_agent: if charge.kind.is_owed() { view.spec.limit_per_agent() } else { None },
            ports,
            granted: Quantities::without_zeros(&size.saturating_sub(&charge.needed)),
            duration: duration(target),
            ..Demand::one_task(size)
        };
        let may_share = view.spec.is_global || is_interchangeable(view, target);
        Some(Self {
            service: view.name,
            slot: target.id,
            shared_by: if may_share { Some(target.revision) } else { None },
            demand,
            preferred,
            others: ids.into_iter().collect(),
        })
    }

    fn may_include(&self, other: &Self) -> bool {
        self.shared_by.is_some()
            && (self.service, self.shared_by) == (other.service, other.shared_by)
            && Demand { tasks: 1, ..self.demand.clone() } == other.demand
    }

    /// New slots get their room one after the other. Owed ones claim as much as one step can launch.
    fn add_slot(&mut self) {
        if self.demand.kind.is_owed() && (self.demand.tasks as usize) < LAUNCHES_MAX {
            self.demand.tasks += 1;
        }
    }

    fn finish(self, agents_max: usize) -> SlotDemand {
        let further =
            self.others.difference(&self.preferred).take(agents_max.saturating_sub(self.preferred.len()));
        let agents = self.preferred.iter().chain(further).copied().cloned().collect();
        let demand = Demand { agents: Some(agents), ..self.demand };
        SlotDemand { service: self.service.to_owned(), slot: self.slot, demand }
    }
}

/// Returns true if a slot has no place, agent or data of its own, and is no retry that avoids agents.
pub(super) fn is_interchangeable(view: &ServiceView<'_>, target: Target<'_>) -> bool {
    target.slot.place.is_none()
        && target.slot.agent.is_none()
        && (target.spec.job.is_none() || target.slot.tried_agents().is_empty())
        && !data::slot_needs_anonymous_volumes(view, target)
        && data::refusal(view, target).is_none()
}

/// The longest time for which a job's task keeps its resources; `None` if it has no time limit.
pub(super) fn duration(target: Target<'_>) -> Option<Millis> {
    let timeout = target.spec.job.as_ref()?.timeout?;
    Some(timeout.saturating_add(grace_period(&target.spec.template.task)))
}

/// The demand of a job that the stack has declared in an earlier step.
fn declared_job<'a>(state: &'a State, stack: &Stack) -> Option<&'a SlotDemand> {
    state.framework(&stack.framework)?.demand.as_deref()
}

fn framework<'a>(view: &ServiceView<'a>) -> Option<&'a Framework> {
    view.context.state.framework(&view.context.stack.framework)
}

/// The agents on which a service has holds.
pub(super) fn held_agents<'a>(view: &ServiceView<'a>) -> BTreeSet<&'a AgentId> {
    let waits = framework(view).into_iter().flat_map(|framework| framework.waits_of(view.name));
    waits.filter_map(|wait| wait.hold.as_ref()).flat_map(|hold| &hold.places).collect()
}

/// Returns true if a declined offer would cost new work the room that its hold has gathered. The hold of an
/// owed slot outlasts its offers.
pub(super) fn would_lose_hold(view: &ServiceView<'_>) -> bool {
    let mut waits = framework(view).into_iter().flat_map(|framework| framework.waits_of(view.name));
    waits.any(|wait| wait.hold.is_some() && !wait.claim.kind.is_owed())
}

/// The turn of a service in the use of its stack's offers. The smallest one comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct OfferTurn {
    /// False if the service has an owed slot that waits.
    is_new_work: bool,
    /// The room for a hold or a gang must not go to smaller slots.
    has_no_room_of_its_own: bool,
    /// An offer that passes a hold is meant for a declared demand.
    declared: DemandKind,
    is_undeclared: bool,
}

impl OfferTurn {
    pub(crate) fn of(framework: &Framework, service: &str) -> Self {
        let demands = || framework.demands().filter(|slot| slot.service == service).map(|slot| &slot.demand);
        let declared = demands().map(|demand| demand.kind).min();
        let has_hold = framework.waits_of(service).any(|wait| wait.hold.is_some());
        Self {
            is_new_work: !declared.is_some_and(DemandKind::is_owed),
            has_no_room_of_its_own: !has_hold && !demands().any(Demand::is_gang),
            declared: declared.unwrap_or_default(),
            is_undeclared: declared.is_none(),
        }
    }
}

//! Proposes the allocator's offers: one plan at a time, split into several commands. The allocator limits the
//! rate.
//!
//! A plan is in flight from its proposal until the entry of its last command is applied. Meanwhile no new
//! plan is made, because the index does not contain the planned offers yet. No reply and no timeout ends a
//! plan earlier. Changes that happen meanwhile are collected by the allocator for the next plan.

use std::collections::BTreeMap;

use mesarch_allocator::PlannedOffer;
use mesarch_state::{
    Command, Outcome,
    command::{IssueOffers, OfferItem, RescindOffers},
};
use mesarch_types::{AgentId, Epoch, FrameworkId, Millis, Resource, Value, backoff::doubled_millis};

use crate::{
    allocator_index::AllocatorIndex, message::ProposalId, proposals::ProposalKind, step_context::StepContext,
};

/// Maximum number of offers in one plan.
const PLAN_OFFERS_MAX: usize = 10_000;
/// Maximum number of offers in one command. Only the rest of a gang can exceed it.
pub(crate) const OFFERS_PER_COMMAND_MAX: usize = 256;
/// Approximate maximum size of one command, in bytes.
const PIECE_BYTES_MAX: usize = 64 * 1024;
/// Delay after a plan without offers.
const PAUSE_EMPTY: Millis = Millis(1);
/// Delay after a plan whose offers were all rejected. It doubles with each such plan, up to
/// [`PAUSE_REFUSED_MAX`].
const PAUSE_REFUSED: Millis = Millis(10);
/// Maximum delay after rejected plans.
const PAUSE_REFUSED_MAX: Millis = Millis(1000);

/// The plan in flight, and the earliest time for the next one.
#[derive(Clone, Debug)]
pub(crate) struct Planner {
    flight: Option<InFlightPlan>,
    /// Index of the last applied entry.
    applied: u64,
    not_before: Millis,
    pause_refused: Millis,
}

/// A proposed plan with commands that are not yet answered and applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PlanInFlight {
    /// Number of the plan, unique in this term.
    pub number: u64,
    /// Number of planned offers.
    pub offers: usize,
}

#[derive(Clone, Debug, Default)]
struct InFlightPlan {
    plan: PlanInFlight,
    /// Unanswered commands, with the agents of their offers.
    open: BTreeMap<ProposalId, Vec<AgentId>>,
    /// Highest log index of the answered commands.
    last_index: u64,
    issued: usize,
    refused: usize,
}

impl Planner {
    pub(crate) fn new(applied: u64) -> Self {
        Self { flight: None, applied, not_before: Millis::ZERO, pause_refused: PAUSE_REFUSED }
    }

    pub(crate) fn in_flight(&self) -> Option<PlanInFlight> {
        self.flight.as_ref().map(|flight| flight.plan)
    }

    /// The time at which [`Self::run`] must be called even without an event; `None` while a plan is in
    /// flight.
    pub(crate) fn next(&self, index: &AllocatorIndex, now: Millis) -> Option<Millis> {
        if self.flight.is_some() {
            return None;
        }
        let wakes = index.allocators().filter_map(|allocator| allocator.next_plan_wake(now));
        Some(wakes.chain(index.allocator.next_sparing_wake(now)).min()?.max(self.not_before))
    }

    /// Makes and proposes a plan if the allocator has work and no plan is in flight.
    pub(crate) fn run(&mut self, context: &mut StepContext<'_>, index: &mut AllocatorIndex) {
        if self.next(index, context.now).is_none_or(|wake| wake > context.now) {
            return;
        }

        index.allocator.advance_sparing(context.now);
        let mut plans = Vec::new();
        for allocator in index.allocators_mut() {
            plans.extend(allocator.plan(context.now, PLAN_OFFERS_MAX.saturating_sub(plans.len())));
        }
        context.counters.plans += 1;
        context.counters.offers_planned += plans.len() as u64;

        if plans.is_empty() {
            self.not_before = context.after(PAUSE_EMPTY);
        } else {
            self.flight = Some(propose(context, plans, index));
        }
    }

    /// Handles the result of `apply` for one command of the plan.
    pub(crate) fn answered(
        &mut self,
        context: &mut StepContext<'_>,
        index: &mut AllocatorIndex,
        id: ProposalId,
        outcome: &Outcome,
        at: u64,
    ) {
        let Some(flight) = &mut self.flight else { return };
        let Some(agents) = flight.open.remove(&id) else {
            return;
        };
        flight.last_index = flight.last_index.max(at);

        for (position, agent) in agents.iter().enumerate() {
            if was_issued(outcome, position) {
                flight.issued += 1;
            } else {
                flight.refused += 1;
                context.counters.offers_refused += 1;
                index.mark_dirty(agent);
            }
        }

        self.finish_plan(context.now);
    }

    /// Handles a command that did not get into the log. Its agents are planned again.
    pub(crate) fn lost(&mut self, context: &mut StepContext<'_>, index: &mut AllocatorIndex, id: ProposalId) {
        let nothing = Outcome::Issued(Vec::new());
        self.answered(context, index, id, &nothing, 0);
    }

    /// Records that the entry at `index` has been applied to the index.
    pub(crate) fn applied(&mut self, index: u64, now: Millis) {
        self.applied = index.max(self.applied);
        self.finish_plan(now);
    }

    /// Ends the plan in flight after all its commands have been answered and applied.
    fn finish_plan(&mut self, now: Millis) {
        let is_done = |flight: &mut InFlightPlan| flight.open.is_empty() && flight.last_index <= self.applied;
        let Some(flight) = self.flight.take_if(is_done) else {
            return;
        };

        // Back off while all offers of each plan are rejected.
        if flight.issued > 0 || flight.refused == 0 {
            self.pause_refused = PAUSE_REFUSED;
        } else {
            self.not_before = self.not_before.max(now.saturating_add(self.pause_refused));
            self.pause_refused = doubled_millis(self.pause_refused, PAUSE_REFUSED_MAX);
        }
    }
}

/// Returns true if `apply` has issued the offer or inverse offer at this position of its command.
pub(crate) fn was_issued(outcome: &Outcome, position: usize) -> bool {
    match outcome {
        Outcome::Issued(results) => results.get(position).is_some_and(Result::is_ok),
        _ => false,
    }
}

/// Proposes to rescind the offers that have expired.
pub(crate) fn rescind_expired(context: &mut StepContext<'_>, index: &mut AllocatorIndex) {
    let expired: Vec<_> =
        index.allocators_mut().flat_map(|allocator| allocator.expire_offers(context.now)).collect();
    context.counters.offers_expired += expired.len() as u64;
    for piece in expired.chunks(OFFERS_PER_COMMAND_MAX) {
        context.propose_with_retry(Command::RescindOffers(RescindOffers { offers: piece.to_vec() }));
    }
}

fn propose(context: &mut StepContext<'_>, plans: Vec<PlannedOffer>, index: &AllocatorIndex) -> InFlightPlan {
    let plan = PlanInFlight { number: context.counters.plans, offers: plans.len() };
    let mut flight = InFlightPlan { plan, ..InFlightPlan::default() };
    let is_gang = |id: &FrameworkId| index.allocators().any(|allocator| allocator.waits_with_gang(id));
    for items in pieces(plans, is_gang) {
        let agents = items.iter().map(|item| item.agent.clone()).collect();
        let command = Command::IssueOffers(IssueOffers { policy: index.settings_version, items });
        flight.open.insert(context.proposals.propose(ProposalKind::Plan, command), agents);
    }
    flight
}

/// Splits a plan into commands of limited length and approximately limited size.
///
/// The offers of a gang, which are consecutive, stay in one command. Its stack would decline a part of them,
/// and lose its hold.
fn pieces(plans: Vec<PlannedOffer>, is_gang: impl Fn(&FrameworkId) -> bool) -> Vec<Vec<OfferItem>> {
    let mut pieces = Vec::new();
    let mut piece = Vec::<OfferItem>::new();
    let mut bytes = 0;
    for plan in plans {
        let item = item(plan);
        let item_bytes = size(&item);
        let is_full = piece.len() >= OFFERS_PER_COMMAND_MAX || bytes + item_bytes > PIECE_BYTES_MAX;
        if is_full
            && piece.last().is_some_and(|last| last.framework != item.framework || !is_gang(&item.framework))
        {
            pieces.push(std::mem::take(&mut piece));
            bytes = 0;
        }

        bytes += item_bytes;
        piece.push(item);
    }

    pieces.push(piece);
    pieces
}

fn item(plan: PlannedOffer) -> OfferItem {
    OfferItem {
        framework: plan.framework,
        role: plan.role,
        agent: plan.agent,
        resources: plan.resources,
        framework_version: Epoch(plan.framework_version),
        agent_version: Epoch(plan.agent_version),
    }
}

/// Approximate size of an item in the log, in bytes.
fn size(item: &OfferItem) -> usize {
    let names = item.framework.as_str().len() + item.role.as_str().len() + item.agent.as_str().len();
    let resources: usize = item.resources.iter().map(resource_size).sum();
    names + 32 + resources
}

fn resource_size(resource: &Resource) -> usize {
    let reservations: usize =
        resource.reservations.iter().map(|reservation| 64 + reservation.labels.len()).sum();
    let disk = resource.disk.as_ref().map_or(0, |disk| 64 + disk.info.len());
    let value = match &resource.value {
        Value::Scalar(_) => 8,
        Value::Ranges(ranges) => ranges.iter().count() * 10,
        Value::Set(set) => set.iter().map(|name| name.len() + 2).sum(),
    };
    resource.name.len() + 8 + reservations + disk + value
}

#[cfg(test)]
mod tests {
    use mesarch_types::{Resources, Role, parse_resources};

    use super::*;

    #[test]
    fn the_offers_of_a_gang_stay_in_one_command() {
        let offer = |number: u32| PlannedOffer {
            framework: format!("f{}", number / 100).as_str().into(),
            role: Role::any(),
            agent: format!("a{number}").as_str().into(),
            resources: Resources::default(),
            framework_version: 0,
            agent_version: 0,
        };
        for (is_gang, expected) in [(false, [256, 144]), (true, [300, 100])] {
            let commands = pieces((0..400).map(offer).collect(), |_| is_gang);
            assert_eq!(commands.iter().map(Vec::len).collect::<Vec<_>>(), expected);
        }
    }

    /// The planner splits plans by estimated size, but the log limits the encoded size. The two must not
    /// differ much.
    #[test]
    fn the_estimated_size_of_an_offer_is_near_its_encoded_size() {
        let resources = |text| parse_resources(text, &Role::any()).expect("good resources");
        let labelled = |mut resource: Resource| {
            let mut reservations = resource.reservations.to_vec();
            for reservation in &mut reservations {
                reservation.labels = vec![b'l'; 1000].into();
            }
            resource.reservations = reservations.into();
            resource
        };
        let volume = |resource: Resource| {
            let disk = mesarch_types::Disk { info: vec![b'i'; 1000].into(), ..Default::default() };
            Resource { disk: Some(std::sync::Arc::new(disk)), ..resource }
        };
        let each = |change: &dyn Fn(Resource) -> Resource, text| {
            Resources::new(resources(text).iter().cloned().map(change)).expect("good resources")
        };
        let reserved = "cpus(eng/a,operator-of-the-cluster)(eng/a/b,operator-of-the-cluster):4";
        let ranges: Vec<String> = (0..100).map(|number| format!("{0}-{0}", 31_000 + 2 * number)).collect();
        let names: Vec<String> = (0..100).map(|number| format!("device-{number}")).collect();
        let cases = [
            ("scalars", resources("cpus:4;mem:4096;disk:10000")),
            ("ranges", resources(&format!("ports:[{}]", ranges.join(",")))),
            ("set", resources(&format!("devices:{{{}}}", names.join(",")))),
            ("reservations", resources(reserved)),
            ("labels", each(&labelled, reserved)),
            ("volume", each(&volume, "disk(eng,operator):100")),
        ];
        for (what, resources) in cases {
            let item = OfferItem {
                framework: "8e2a41c0-0002".into(),
                role: "eng/a/b".into(),
                agent: "8e2a41c0-S17".into(),
                resources,
                framework_version: Epoch(1_000_000),
                agent_version: Epoch(1_000_000),
            };
            let estimate = size(&item);
            let issue = IssueOffers { policy: Epoch::default(), items: vec![item] };
            let encoded = Command::IssueOffers(issue).encode().len();
            assert!((encoded / 2..encoded * 2).contains(&estimate), "{what}: {estimate} for {encoded} bytes");
        }
    }
}

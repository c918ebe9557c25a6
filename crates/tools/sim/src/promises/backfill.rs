//! A job gets the room of another job's hold only if its time limit ends by the expected start of that hold.

use std::collections::BTreeMap;

use mesarch_state::{Command, Outcome, command::OfferItem};
use mesarch_types::{DemandKind, FrameworkId, Millis};

use super::{
    room::Size,
    snapshot::{AgentFacts, Hold, Occupant, Snapshot},
};
use crate::{invariants::Violation, world::World};

const BACKFILL_ENDS_IN_TIME: &str = "the time limit of a backfilled task ends by the expected start";

/// Time by which the ages of tasks, and the moment of a plan, are uncertain.
const MARGIN: Millis = Millis::from_secs(5);

/// The time until the expected start of each job's hold at the last snapshot, with the start of the hold.
#[derive(Default)]
pub(super) struct ExpectedStarts(BTreeMap<FrameworkId, (Millis, Millis)>);

impl ExpectedStarts {
    pub(super) fn of(snapshot: &Snapshot<'_>) -> Self {
        // A plan may be older than the removal of a quota.
        if snapshot.state.quotas().next().is_some() {
            return Self::default();
        }

        let of_jobs = snapshot.holds.iter().filter(|hold| !hold.is_for_service);
        let known = of_jobs.filter_map(|hold| {
            Some((hold.framework.clone(), (time_until_start(snapshot, hold)?, hold.since)))
        });
        Self(known.collect())
    }
}

/// The time until all agents of a hold are expected to have room. `None` if that never happens, or if the
/// checks cannot know it.
pub(super) fn time_until_start(snapshot: &Snapshot<'_>, hold: &Hold<'_>) -> Option<Millis> {
    let mut latest = Millis::ZERO;
    for id in hold.places {
        let agent = snapshot.agent(id).filter(|agent| agent.is_open && has_plain_work(snapshot, agent))?;
        let has_room = |time: &Millis| {
            let ends =
                |occupant: &Occupant<'_>| occupant.remaining().is_some_and(|remaining| remaining <= *time);
            (agent.free + agent.occupied(ends)).contains(hold.claim_on(id))
        };
        let times = agent.occupants.iter().filter_map(Occupant::remaining).chain([Millis::ZERO]);
        latest = latest.max(times.filter(has_room).min()?);
    }
    Some(latest)
}

/// Returns true if an agent has no reservations, no executors, and no task whose start was slow.
fn has_plain_work(snapshot: &Snapshot<'_>, agent: &AgentFacts<'_>) -> bool {
    agent.record.converted.is_none()
        && agent.host.slowness.until == Millis::ZERO
        && snapshot.state.executors_on(&agent.record.id).next().is_none()
        && snapshot.world.master.base.is_none()
}

/// Checks the offers that a command has issued.
pub(super) fn check(world: &World, command: &Command, outcome: &Outcome) -> Option<Violation> {
    let (Command::IssueOffers(issue), Outcome::Issued(results)) = (command, outcome) else { return None };
    // The quotas may keep a hold from gathering.
    if world.promises.backfill.0.is_empty() || world.master.state.quotas().next().is_some() {
        return None;
    }

    let snapshot = Snapshot::take(world);
    let issued = issue.items.iter().zip(results).filter(|(_, result)| result.is_ok());
    for (item, _) in issued {
        for hold in snapshot.holds.iter().filter(|hold| takes_room_of(&snapshot, item, hold)) {
            let Some((earlier, _)) = world.promises.backfill.0.get(hold.framework) else { continue };
            let Some(present) = time_until_start(&snapshot, hold) else { continue };
            let limit = world.works.get(&item.framework).and_then(|work| work.time_limit());
            if limit.is_none_or(|limit| limit > present.max(*earlier).saturating_add(MARGIN)) {
                let what = format!("{} is offered the room of {}", item.framework, hold.framework);
                return Some(Violation::new(BACKFILL_ENDS_IN_TIME, what));
            }
        }
    }
    None
}

/// Returns true if a job or a framework without a hold was offered CPUs that a hold needs.
fn takes_room_of(snapshot: &Snapshot<'_>, item: &OfferItem, hold: &Hold<'_>) -> bool {
    let world = snapshot.world;
    let is_job = world.works.get(&item.framework).is_some_and(|work| work.is_job() || !work.is_stack());
    let is_needed = snapshot
        .agent(&item.agent)
        .is_some_and(|agent| (agent.free - agent.offered).cpus < hold.claim_on(&item.agent).cpus);
    if !is_job || !is_needed || item.role.is_preemptible() || Size::unreserved(&item.resources).cpus == 0 {
        return false;
    }

    // The record of a hold may be outdated, and the hold may be younger than the plan.
    let waiters: Vec<_> = world.master.leader.iter().flat_map(|leader| leader.waiters()).collect();
    let hold_of = |framework: &FrameworkId| {
        let own = waiters.iter().filter(|waiter| waiter.demand.kind == DemandKind::Job);
        own.filter(|waiter| waiter.framework == *framework).find_map(|waiter| waiter.wait.hold.clone())
    };
    let is_established = hold_of(hold.framework).is_some_and(|own| own.since == hold.since)
        && world.promises.backfill.0.get(hold.framework).is_some_and(|(_, since)| *since == hold.since);
    let has_offer = snapshot.state.framework(hold.framework).is_none_or(|owner| !owner.offers.is_empty());
    let mut tasks = snapshot.state.tasks_of(hold.framework);
    let is_served = tasks.any(|task| task.launched_at.is_some_and(|at| at >= hold.since));
    is_established && !has_offer && !is_served && hold_of(&item.framework).is_none()
}

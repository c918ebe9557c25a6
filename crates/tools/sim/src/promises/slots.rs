//! An empty slot of a service gets an instance if it has room.

use mesarch_state::model::stack::{Location, WaitReason};
use mesarch_types::Millis;

use super::{
    Deadlines,
    snapshot::{AgentFacts, Hold, SlotFacts, Snapshot},
};
use crate::{scenario::OfferAnswer, scheduler::Scheduler};

const SLOT_STARTS: &str = "an empty slot with room starts";
pub(super) const OWED_SLOT_IGNORES_LIMIT: &str = "no owed slot waits for its team's limit";
pub(super) const QUOTA_COUNTS_ONCE: &str = "an empty slot with room and quota starts within 3 s";
pub(super) const SLOT_IGNORES_SIBLINGS: &str = "no slot waits for another slot of its stack that has no room";
pub(super) const SLOT_PASSES_HOLDS: &str = "no slot waits behind the hold of a job that comes later";
pub(super) const OFFERS_LEAVE_HEADROOM: &str =
    "no work waits because offers elsewhere take all that guarantees leave";
pub(super) const HUNG_FRAMEWORKS_DELAY_LITTLE: &str =
    "hung frameworks delay other work by at most two timeouts";
const LOST_INSTANCE_IS_REPLACED: &str = "the instance of a lost agent is replaced";

/// The deadline if no offer has the room.
const START_SECONDS: u64 = 3;
/// The deadline if offers must expire first. That can take two timeouts.
const START_AFTER_OFFERS_SECONDS: u64 = 30;
/// The longest excuse for a silent agent is 75 s, and 30 s more after the return of others.
const REPLACE_SECONDS: u64 = 120;

/// Checks all empty slots. Returns those that have waited for room for longer than the deadline.
pub(super) fn check(snapshot: &Snapshot<'_>, deadlines: &mut Deadlines) -> Vec<String> {
    let mut waiting = Vec::new();
    for slot in snapshot.slots.iter().filter(|slot| is_empty(snapshot, slot)) {
        if is_due(snapshot, slot) {
            check_start(snapshot, slot, deadlines);
            if deadlines.elapsed(("due", slot.name)) > Millis::from_secs(START_SECONDS) {
                waiting.push(slot.name.to_string());
            }
        } else if slot.wait() == Some(WaitReason::Unreachable) {
            check_replacement(snapshot, slot, deadlines);
        }
    }
    waiting
}

/// Returns true if a slot should have an instance, and has none on an agent that the masters hear.
pub(super) fn is_empty(snapshot: &Snapshot<'_>, slot: &SlotFacts<'_>) -> bool {
    let mut agents = slot.tasks.iter().filter_map(|task| snapshot.agent(&task.agent));
    slot.is_managed() && agents.all(|agent| agent.record.silence.is_some())
}

/// Returns true for a wait that has nothing to do with room. `status.rs` checks that each one is true.
pub(super) fn is_stated_delay(reason: Option<WaitReason>) -> bool {
    use WaitReason::{
        Consent, Predecessor, RestartDelay, Stalls, Survey, Unreachable, VolumeCopies, VolumeMissing,
    };
    matches!(
        reason,
        Some(
            RestartDelay
                | Stalls
                | Predecessor
                | Unreachable
                | Survey
                | Consent
                | VolumeCopies
                | VolumeMissing
        )
    )
}

fn is_due(snapshot: &Snapshot<'_>, slot: &SlotFacts<'_>) -> bool {
    // A slot keeps its place during a short absence of the agent.
    let own_agent = slot.record.place.as_ref().and_then(|place| snapshot.agent(&place.agent));
    let awaits_agent = own_agent.is_some_and(|agent| !agent.works && agent.record.silence.is_none());
    // A slot with data can wait for the end of another service's use of it.
    let awaits_data = slot.has_data() && slot.wait() == Some(WaitReason::OtherSlots);
    let awaits_location = slot.has_new_data && slot.wait() == Some(WaitReason::Volume);
    // The last update of a task may still be on its way.
    let mut reachable = slot.service.instances.iter().filter(|(_, instance)| instance.is_reachable);
    let awaits_update = reachable.any(|(id, _)| {
        snapshot.state.task(&slot.stack.framework, id).is_none_or(|task| task.state.is_terminal())
    });

    !is_stated_delay(slot.wait()) && !awaits_update && !awaits_agent && !awaits_data && !awaits_location
}

fn check_start(snapshot: &Snapshot<'_>, slot: &SlotFacts<'_>, deadlines: &mut Deadlines) {
    let team = slot.team();
    let cpus = slot.size.cpus;
    let all_holds = snapshot.holds_of_others(&slot.stack.framework);

    // An owed slot passes the holds of all jobs, and a new one those of its team.
    let mut earlier_holds = all_holds.clone();
    earlier_holds.retain(|hold| hold.is_for_service || !(slot.is_owed || hold.role.top_level() == team));
    let may_start = snapshot.has_room(slot, &earlier_holds)
        && snapshot.guarantees_allow(team, cpus, &earlier_holds)
        && (slot.is_owed || snapshot.limit_allows(team, cpus, &earlier_holds));
    if !may_start {
        return;
    }

    // An owed slot is part of its team's use already.
    let more_cpus = if slot.is_owed && slot.record.place.is_none() { 0 } else { cpus };
    let promise = if !snapshot.limit_allows(team, more_cpus, &earlier_holds) {
        OWED_SLOT_IGNORES_LIMIT
    } else if !snapshot.has_room(slot, &all_holds)
        || !snapshot.limit_allows(team, more_cpus, &all_holds)
        || !snapshot.guarantees_allow(team, cpus, &all_holds)
    {
        SLOT_PASSES_HOLDS
    } else {
        obstacle(snapshot, slot).unwrap_or(SLOT_STARTS)
    };

    let subject = (slot.name, snapshot.state.term());
    deadlines.expect(promise, START_AFTER_OFFERS_SECONDS, subject);

    // Offers anywhere can use up a quota, or the room for the guarantees.
    let has_quotas = snapshot.state.quotas().next().is_some();
    let has_offers = snapshot.state.offers().any(|offer| offer.framework != slot.stack.framework);
    let is_unoffered = |agent: &AgentFacts<'_>| slot.fits(agent, agent.offered + agent.held(&all_holds));
    // A new agent must first be asked for shared data.
    let has_shared_data = slot.locations.iter().any(|location| matches!(location, Location::Shared(_)));
    let is_overloaded = snapshot.world.now < snapshot.world.master.overloaded_until;
    if (has_quotas && has_offers)
        || has_shared_data
        || is_overloaded
        || !snapshot.candidates(slot).any(is_unoffered)
    {
        return;
    }

    let promise = match promise {
        SLOT_STARTS | HUNG_FRAMEWORKS_DELAY_LITTLE | OFFERS_LEAVE_HEADROOM if has_quotas => QUOTA_COUNTS_ONCE,
        HUNG_FRAMEWORKS_DELAY_LITTLE | OFFERS_LEAVE_HEADROOM => SLOT_STARTS,
        other => other,
    };
    deadlines.expect(promise, START_SECONDS, subject);
}

/// Returns the promise that names an obstacle for a slot that has room and quota.
pub(super) fn obstacle(snapshot: &Snapshot<'_>, slot: &SlotFacts<'_>) -> Option<&'static str> {
    if has_waiting_sibling(snapshot, slot) {
        return Some(SLOT_IGNORES_SIBLINGS);
    }
    obstacle_in_offers(
        snapshot,
        slot.team(),
        slot.size.cpus,
        &snapshot.holds_of_others(&slot.stack.framework),
    )
}

/// Returns the promise that names the offers which may be in the way of these CPUs.
pub(super) fn obstacle_in_offers<'a>(
    snapshot: &Snapshot<'a>,
    team: &str,
    cpus: i64,
    holds: &[&Hold<'a>],
) -> Option<&'static str> {
    let world = snapshot.world;
    let keeps_offers = |scheduler: &Scheduler| match &scheduler.backlog {
        Some(backlog) => backlog.work.answer == OfferAnswer::Keep && !scheduler.has_exited,
        None => scheduler.is_silent || !world.is_calm(),
    };

    if !snapshot.guarantees_allow(team, cpus + snapshot.offered_cpus(), holds) {
        Some(OFFERS_LEAVE_HEADROOM)
    } else if world.schedulers.iter().any(keeps_offers) {
        Some(HUNG_FRAMEWORKS_DELAY_LITTLE)
    } else {
        None
    }
}

/// Returns true if another slot of the same stack lacks room or quota.
fn has_waiting_sibling(snapshot: &Snapshot<'_>, slot: &SlotFacts<'_>) -> bool {
    let mut siblings = snapshot.slots.iter().filter(|other| other.name.stack == slot.name.stack);
    let could_start = |other: &SlotFacts<'_>| {
        snapshot.has_room(other, &[])
            && snapshot.limit_allows(other.team(), other.size.cpus, &[])
            && snapshot.guarantees_allow(other.team(), other.size.cpus, &[])
    };
    siblings.any(|other| {
        other.name != slot.name
            && other.wait().is_some()
            && !is_stated_delay(other.wait())
            && !could_start(other)
    })
}

fn check_replacement(snapshot: &Snapshot<'_>, slot: &SlotFacts<'_>, deadlines: &mut Deadlines) {
    let working: Vec<_> =
        snapshot.agents.iter().filter(|agent| agent.works).map(|agent| &agent.record.id).collect();
    let mut revisions = slot.service.revisions_in_use();
    let had_data = revisions.any(|revision| {
        slot.stack.spec(slot.name.service, revision).is_some_and(|spec| !spec.template.mounts.is_empty())
    });

    // The masters suspect their own network while most agents are away.
    if !slot.has_data() && !had_data && !slot.spec.is_global && working.len() * 2 >= snapshot.agents.len() {
        let subject = (slot.name, snapshot.state.term(), working);
        deadlines.expect(LOST_INSTANCE_IS_REPLACED, REPLACE_SECONDS, subject);
    }
}

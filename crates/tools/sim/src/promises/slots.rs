//! An empty slot of a service gets an instance if it has room.

use mesarch_state::model::stack::{Location, WaitReason};
use mesarch_types::{HoldPrecedence, Millis, OfferId};

use super::{
    Deadlines,
    snapshot::{Hold, SlotFacts, Snapshot},
};
use crate::{scenario::OfferAnswer, scheduler::Scheduler};

const SLOT_STARTS: &str = "an empty slot with room starts";
const OWED_SLOT_IGNORES_LIMIT: &str = "no owed slot waits for its team's limit";
const SLOT_WITH_QUOTA_STARTS_AT_ONCE: &str = "an empty slot with room and quota starts within 3 s";
const SLOT_IGNORES_SIBLINGS: &str = "no slot waits for another slot of its stack that has no room";
const SLOT_PASSES_HOLDS: &str = "no slot waits behind the hold of a job that comes later";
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

/// The empty slots that wait for nothing but room and quota.
pub(super) fn due<'a, 'b>(snapshot: &'b Snapshot<'a>) -> Vec<&'b SlotFacts<'a>> {
    snapshot.slots.iter().filter(|slot| is_empty(snapshot, slot) && is_due(snapshot, slot)).collect()
}

/// Checks all empty slots. Returns the names of those that have been due for longer than the deadline.
pub(super) fn check(
    snapshot: &Snapshot<'_>,
    due: &[&SlotFacts<'_>],
    deadlines: &mut Deadlines,
) -> Vec<String> {
    for slot in snapshot.slots.iter().filter(|slot| slot.wait() == Some(WaitReason::Unreachable)) {
        check_replacement(snapshot, slot, deadlines);
    }

    let mut overdue = Vec::new();
    for slot in due {
        check_start(snapshot, slot, deadlines);
        if deadlines.elapsed(("due", slot.name)) > Millis::from_secs(START_SECONDS) {
            overdue.push(slot.name.to_string());
        }
    }
    overdue
}

/// Returns true if a slot should have an instance, and has none on an agent that the masters hear.
pub(super) fn is_empty(snapshot: &Snapshot<'_>, slot: &SlotFacts<'_>) -> bool {
    let mut agents = slot.tasks.iter().filter_map(|task| snapshot.agent(&task.agent));
    slot.is_managed() && agents.all(|agent| agent.record.silence.is_some())
}

/// Returns true for a wait that has nothing to do with room. `status.rs` checks most of them.
pub(super) fn is_stated_delay(reason: Option<WaitReason>) -> bool {
    use WaitReason::{
        AbandonedWriter, Consent, Predecessor, RestartDelay, SingleWriter, Stalls, Survey, Unreachable,
        VolumeCopies, VolumeMissing,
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
                | AbandonedWriter
                | SingleWriter
        )
    )
}

fn is_due(snapshot: &Snapshot<'_>, slot: &SlotFacts<'_>) -> bool {
    // A slot keeps its place during a short absence of the agent.
    let own_agent = slot.record.place.as_ref().and_then(|place| snapshot.agent(&place.agent));
    let awaits_agent = own_agent.is_some_and(|agent| !agent.works && agent.record.silence.is_none());
    // A slot with data can wait for the end of another service's use of it.
    let awaits_data = slot.has_data() && slot.wait() == Some(WaitReason::OtherSlots);
    // New data may have to follow the data of another service.
    let mut siblings = snapshot.slots.iter().filter(|other| other.name.stack == slot.name.stack);
    let is_with_data = |other: &SlotFacts<'_>| other.name.service != slot.name.service && other.has_new_data;
    let awaits_location =
        slot.has_new_data && (slot.wait() == Some(WaitReason::Volume) || siblings.any(is_with_data));
    // Another slot may be about to use the only agent with a free port.
    let waiting = slot.service.slots.values().filter(|other| other.wait.is_some()).count();
    let awaits_other_slot = slot.wait() == Some(WaitReason::LimitPerAgent) && waiting > 1
        || slot.wait() == Some(WaitReason::Ports) && awaited_cpus(snapshot, slot) > 0;
    // The last update of a task may still be on its way.
    let mut reachable = slot.service.instances.iter().filter(|(_, instance)| instance.is_reachable);
    let awaits_update = reachable.any(|(id, _)| {
        snapshot.state.task(&slot.stack.framework, id).is_none_or(|task| task.state.is_terminal())
    });

    // Instances that return with their agent count for the N + P of their service, until they stop.
    let instances_max = slot.service.slots.len() + slot.spec.update.parallelism as usize;
    let instances = slot.service.instances.values().filter(|instance| instance.is_reachable).count();
    let awaits_surplus = slot.wait() == Some(WaitReason::OtherSlots) && instances >= instances_max;

    !is_stated_delay(slot.wait())
        && !awaits_surplus
        && !awaits_other_slot
        && !awaits_update
        && !awaits_agent
        && !awaits_data
        && !awaits_location
}

fn check_start(snapshot: &Snapshot<'_>, slot: &SlotFacts<'_>, deadlines: &mut Deadlines) {
    let team = slot.team();
    let cpus = slot.size.cpus;
    let mut all_holds = snapshot.holds_of_others(&slot.stack.framework);
    all_holds.extend(owed_holds_before(snapshot, slot));

    // An owed slot passes all holds, and a new one those of its team's jobs.
    let mut earlier_holds = all_holds.clone();
    earlier_holds.retain(|hold| !slot.is_owed && (hold.is_for_service || hold.role.top_level() != team));
    let may_start = snapshot.has_room(slot, &earlier_holds)
        && snapshot.guarantees_allow_slot(slot, cpus, &earlier_holds)
        && (slot.is_owed || snapshot.limit_allows(team, cpus + awaited_cpus(snapshot, slot), &earlier_holds));
    if !may_start {
        return;
    }

    // An owed slot is part of its team's use already.
    let more_cpus = if slot.is_owed && slot.record.place.is_none() { 0 } else { cpus };
    let is_behind_holds = !snapshot.has_room(slot, &all_holds)
        || !snapshot.limit_allows(team, more_cpus, &all_holds)
        || !snapshot.guarantees_allow(team, cpus, &all_holds);
    let obstacle = if !snapshot.limit_allows(team, more_cpus, &earlier_holds) {
        Some(OWED_SLOT_IGNORES_LIMIT)
    } else if is_behind_holds {
        Some(SLOT_PASSES_HOLDS)
    } else {
        has_waiting_sibling(snapshot, slot).then_some(SLOT_IGNORES_SIBLINGS)
    };

    let promise = match obstacle_in_offers(snapshot, team, cpus, &all_holds) {
        Some(HUNG_FRAMEWORKS_DELAY_LITTLE) => Some(HUNG_FRAMEWORKS_DELAY_LITTLE),
        // A sibling that waits too is no evidence while offers explain both waits.
        Some(in_offers) if obstacle == Some(SLOT_IGNORES_SIBLINGS) => Some(in_offers),
        in_offers => obstacle.or(in_offers),
    };
    let ignored_offer = if promise == Some(HUNG_FRAMEWORKS_DELAY_LITTLE) {
        ignored_offer_in_the_way(snapshot, slot, &all_holds)
    } else {
        None
    };
    deadlines.expect(promise.unwrap_or(SLOT_STARTS), START_AFTER_OFFERS_SECONDS, slot.name, ignored_offer);

    if can_start_at_once(snapshot, slot) {
        let has_quota = snapshot.limit(team).is_some()
            || snapshot.state.quotas().any(|quota| !quota.guarantees().get("cpus").is_zero());
        let plain = if has_quota { SLOT_WITH_QUOTA_STARTS_AT_ONCE } else { SLOT_STARTS };
        // Another slot of the stack may have had the same room, and an agent that arrives has its own delay.
        let newest_launch = snapshot.world.promises.launches.newest_index(&slot.stack.framework);
        let open_agents = snapshot.open_agents().count();
        deadlines.expect(obstacle.unwrap_or(plain), START_SECONDS, slot.name, (newest_launch, open_agents));
    }
}

/// Returns the newest offer that a working framework has ignored, if such offers have all the room or the
/// quota of a slot. Each of them costs another timeout, because that framework does not count as hung.
fn ignored_offer_in_the_way<'a>(
    snapshot: &Snapshot<'a>,
    slot: &SlotFacts<'_>,
    holds: &[&Hold<'a>],
) -> Option<&'a OfferId> {
    let schedulers = &snapshot.world.schedulers;
    let is_ignored = |id| schedulers.iter().any(|scheduler| scheduler.ignored_offers.contains(id));
    let ignored: Vec<_> = snapshot.state.offers().filter(|offer| is_ignored(&offer.id)).collect();

    let of_team = ignored.iter().filter(|offer| offer.role.top_level() == slot.team());
    let team_cpus: i64 = of_team.map(|offer| offer.resources.size_of("cpus").0).sum();
    let has_quota = snapshot.limit_allows(slot.team(), slot.size.cpus + team_cpus, holds);
    let has_room = snapshot.candidates(slot).any(|agent| {
        slot.fits(agent, agent.held(holds)) && ignored.iter().all(|offer| offer.agent != agent.record.id)
    });

    if has_quota && has_room { None } else { ignored.last().map(|offer| &offer.id) }
}

/// The holds of a slot's own stack that a new slot must not pass.
fn owed_holds_before<'a, 'b>(snapshot: &'b Snapshot<'a>, slot: &SlotFacts<'_>) -> Vec<&'b Hold<'a>> {
    let own = snapshot.holds.iter().filter(|hold| *hold.framework == slot.stack.framework);
    own.filter(|hold| hold.precedence == HoldPrecedence::Owed && !slot.is_owed).collect()
}

/// The CPUs of the offers for which the other slots of a stack wait. The stack has set their quota aside.
pub(super) fn awaited_cpus(snapshot: &Snapshot<'_>, slot: &SlotFacts<'_>) -> i64 {
    let siblings = snapshot.slots.iter().filter(|other| other.name.stack == slot.name.stack);
    let waiting = siblings.filter(|other| other.name != slot.name && other.wait() == Some(WaitReason::Offer));
    waiting.map(|other| other.size.cpus).sum()
}

/// Returns true if no offer has the room or the quota of a slot, and the leader needs no further answers.
fn can_start_at_once(snapshot: &Snapshot<'_>, slot: &SlotFacts<'_>) -> bool {
    let mut holds = snapshot.holds_of_others(&slot.stack.framework);
    holds.extend(owed_holds_before(snapshot, slot));
    let has_room =
        snapshot.candidates(slot).any(|agent| slot.fits(agent, agent.offered + agent.held(&holds)));

    let mut offers = snapshot.state.offers().filter(|offer| offer.framework != slot.stack.framework);
    let has_offered_quota =
        snapshot.limit(slot.team()).is_some() && offers.any(|offer| offer.role.top_level() == slot.team());
    let has_headroom = snapshot.guarantees_allow_slot(slot, slot.size.cpus + snapshot.offered_cpus(), &[]);

    // A new agent must first be asked for shared data.
    let has_shared_data = slot.locations.iter().any(|location| matches!(location, Location::Shared(_)));
    let is_overloaded = snapshot.world.is_overloaded();

    has_room && !has_offered_quota && has_headroom && !has_shared_data && !is_overloaded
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
    if !snapshot.guarantees_allow(team, cpus + snapshot.offered_cpus(), holds) {
        Some(OFFERS_LEAVE_HEADROOM)
    } else if has_hung_framework(snapshot) {
        Some(HUNG_FRAMEWORKS_DELAY_LITTLE)
    } else {
        None
    }
}

/// Returns true if a framework that does not answer has offers.
pub(super) fn has_hung_framework(snapshot: &Snapshot<'_>) -> bool {
    let world = snapshot.world;
    let keeps_offers = |scheduler: &Scheduler| match &scheduler.backlog {
        Some(backlog) => backlog.work.answer == OfferAnswer::Keep && !scheduler.has_exited,
        None => scheduler.is_silent || !world.is_calm(),
    };

    // A framework whose offer has just expired is about to get the next one.
    let is_in_the_way = |scheduler: &Scheduler| {
        let Some(framework) = scheduler.id.as_ref().and_then(|id| snapshot.state.framework(id)) else {
            return false;
        };
        let mut hoarding = world.master.leader.iter().flat_map(|leader| leader.hoarding_ids());
        keeps_offers(scheduler) && (!framework.offers.is_empty() || hoarding.any(|id| *id == framework.id))
    };
    world.schedulers.iter().any(is_in_the_way)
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
    let is_movable = is_empty(snapshot, slot) && !slot.has_data() && !had_data && !slot.spec.is_global;
    if is_movable && working.len() * 2 >= snapshot.agents.len() {
        deadlines.expect(LOST_INSTANCE_IS_REPLACED, REPLACE_SECONDS, slot.name, working);
    }
}

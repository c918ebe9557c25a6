//! A rollout or a drain that has room and healthy instances completes.
//!
//! The subject of each deadline lists the present tasks, so any progress restarts its clock.

use std::collections::BTreeSet;

use mesarch_state::model::{Task, stack::Location};
use mesarch_types::TaskId;

use super::{
    Deadlines,
    slots::{is_stated_delay, obstacle},
    snapshot::{AgentFacts, SlotFacts, Snapshot},
};

const ROLLOUT_PROCEEDS: &str = "a rollout with room and healthy instances proceeds";
const UPDATE_IGNORES_LIMIT: &str = "an update that has begun does not wait for its team's limit";
const DRAIN_PROCEEDS: &str = "a drain with room and healthy instances proceeds";
const DRAIN_IGNORES_LIMIT: &str = "a drain does not wait for a team's limit";

/// The time for one step: offers expire, an instance becomes stable, and another one stops.
const STEP_SECONDS: u64 = 50;

pub(super) fn check(snapshot: &Snapshot<'_>, deadlines: &mut Deadlines) {
    for slots in snapshot.services() {
        let has_spare_slot = has_had_spare_slot(snapshot, slots, deadlines);
        // The instance of a removed slot may take long to stop.
        let mut agents = slots[0].service.instances.values().map(|instance| snapshot.agent(&instance.agent));
        let has_slow_agent = agents.any(|agent| agent.is_some_and(|agent| !agent.works));
        if has_slow_agent || !slots.iter().all(|slot| is_healthy(snapshot, slot)) {
            continue;
        }

        if slots[0].service.rollout.phase.is_active() {
            check_rollout(snapshot, slots, has_spare_slot, deadlines);
        } else {
            check_moves(snapshot, slots, deadlines);
        }
    }

    for agent in
        snapshot.agents.iter().filter(|agent| agent.works && agent.record.administration.is_draining())
    {
        check_end_of_drain(snapshot, agent, deadlines);
    }
}

/// Returns true if a slot has instances, all of them serve on agents that work, and the masters can know it.
fn is_healthy(snapshot: &Snapshot<'_>, slot: &SlotFacts<'_>) -> bool {
    let serves = |task: &&Task| {
        snapshot.agent(&task.agent).is_some_and(|agent| agent.serves(&task.spec.id))
            && !snapshot.world.promises.launches.reported_in_overload.contains(&task.launch)
    };
    slot.is_managed()
        && !is_stated_delay(slot.wait())
        && !slot.tasks.is_empty()
        && slot.tasks.iter().all(serves)
}

fn task_ids<'a>(slots: &[SlotFacts<'a>]) -> Vec<&'a TaskId> {
    slots.iter().flat_map(|slot| &slot.tasks).map(|task| &task.spec.id).collect()
}

/// Returns true if a slot has had two definitions in the present rollout, and no slot was added since. A team
/// without a quota has none to own, and one above its limit does not keep the excess.
fn has_had_spare_slot(snapshot: &Snapshot<'_>, slots: &[SlotFacts<'_>], deadlines: &mut Deadlines) -> bool {
    let has_two = |slot: &SlotFacts<'_>| {
        let instances = slot.tasks.iter().filter_map(|task| slot.service.instances.get(&task.spec.id));
        let reachable = instances.filter(|instance| instance.is_reachable);
        reachable.map(|instance| instance.fingerprint).collect::<BTreeSet<_>>().len() > 1
    };

    let first = &slots[0];
    let owed = slots.iter().filter(|slot| slot.is_owed).count();
    let has_quota =
        snapshot.limit(first.team()).is_some_and(|limit| snapshot.occupied_cpus(first.team()) <= limit);
    deadlines
        .latch(("spare", first.name, first.service.revision, owed), has_quota && slots.iter().any(has_two))
}

fn check_rollout(
    snapshot: &Snapshot<'_>,
    slots: &[SlotFacts<'_>],
    has_spare_slot: bool,
    deadlines: &mut Deadlines,
) {
    let first = &slots[0];
    let is_updated = |slot: &&SlotFacts<'_>| {
        let mut instances = slot.tasks.iter().filter_map(|task| slot.service.instances.get(&task.spec.id));
        instances.any(|instance| instance.fingerprint == slot.spec.template.fingerprint)
    };
    let outdated: Vec<_> = slots.iter().filter(|slot| !is_updated(slot)).collect();

    // The scheduler chooses the next slot.
    if !outdated.iter().all(|slot| may_move(snapshot, slot)) {
        return;
    }

    let promise = if outdated.iter().all(|slot| limit_allows(snapshot, slot)) {
        ROLLOUT_PROCEEDS
    } else if has_spare_slot && outdated.iter().all(|slot| slot.is_owed) {
        UPDATE_IGNORES_LIMIT
    } else {
        return;
    };
    expect_step(snapshot, promise, first, task_ids(slots), deadlines);
}

/// Checks the instances of one service that must leave a draining agent.
fn check_moves(snapshot: &Snapshot<'_>, slots: &[SlotFacts<'_>], deadlines: &mut Deadlines) {
    let leaving: Vec<_> = slots.iter().filter(|slot| must_move(snapshot, slot)).collect();
    if leaving.is_empty() || !leaving.iter().all(|slot| may_move(snapshot, slot) && slot.is_owed) {
        return;
    }

    let has_quota = leaving.iter().all(|slot| limit_allows(snapshot, slot));
    let promise = if has_quota { DRAIN_PROCEEDS } else { DRAIN_IGNORES_LIMIT };
    expect_step(snapshot, promise, leaving[0], task_ids(slots), deadlines);
}

fn expect_step(
    snapshot: &Snapshot<'_>,
    promise: &'static str,
    slot: &SlotFacts<'_>,
    tasks: Vec<&TaskId>,
    deadlines: &mut Deadlines,
) {
    let is_plain = promise == ROLLOUT_PROCEEDS || promise == DRAIN_PROCEEDS;
    let promise = if is_plain { obstacle(snapshot, slot).unwrap_or(promise) } else { promise };
    deadlines.expect(promise, STEP_SECONDS, slot.name, (tasks, slot.service.revision));
}

/// Returns true if a slot has an instance on a draining agent, and could run on another one.
pub(super) fn must_move(snapshot: &Snapshot<'_>, slot: &SlotFacts<'_>) -> bool {
    let mut agents = slot.tasks.iter().filter_map(|task| snapshot.agent(&task.agent));
    !is_bound(slot) && agents.any(|agent| agent.record.administration.is_draining())
}

fn is_bound(slot: &SlotFacts<'_>) -> bool {
    slot.spec.is_global || slot.locations.iter().any(|location| !matches!(location, Location::Shared(_)))
}

fn may_move(snapshot: &Snapshot<'_>, slot: &SlotFacts<'_>) -> bool {
    let holds = snapshot.holds_of_others(&slot.stack.framework);
    snapshot.has_room(slot, &holds) && snapshot.guarantees_allow_task(slot.team(), slot.size.cpus, &holds)
}

fn limit_allows(snapshot: &Snapshot<'_>, slot: &SlotFacts<'_>) -> bool {
    snapshot.limit_allows(slot.team(), slot.size.cpus, &snapshot.holds_of_others(&slot.stack.framework))
}

/// A drain kills the tasks of frameworks, and then the instances that cannot move. It lets jobs finish.
fn check_end_of_drain(snapshot: &Snapshot<'_>, agent: &AgentFacts<'_>, deadlines: &mut Deadlines) {
    let must_stop = |task: &Task| {
        let slot =
            snapshot.slots.iter().find(|slot| slot.tasks.iter().any(|own| own.spec.id == task.spec.id));
        match slot {
            Some(slot) => slot.is_managed() && is_bound(slot) && !slot.service.rollout.phase.is_active(),
            None => snapshot.state.stack_of(&task.framework).is_none(),
        }
    };

    let tasks: Vec<_> = agent.tasks().map(|task| &task.spec.id).collect();
    // An overloaded leader drops the updates that report the ends.
    let is_overloaded = snapshot.world.is_overloaded();
    if !tasks.is_empty() && agent.tasks().all(must_stop) && !is_overloaded {
        deadlines.expect(DRAIN_PROCEEDS, STEP_SECONDS, &agent.record.spec.hostname, tasks);
    }
}

//! `mesarch status` is honest: it names what is down or stuck, and the reason of each wait is true.

use mesarch_cluster_view::{AgentHealth, Health, View};
use mesarch_proto::cluster::Problem;
use mesarch_state::{
    Published,
    model::stack::{Location, Phase, WaitReason},
};
use mesarch_types::{Millis, acl::Permissions};

use super::{
    Deadlines,
    replacements::must_move,
    room::Size,
    slots::awaited_cpus,
    snapshot::{AgentFacts, SlotFacts, Snapshot},
};
use crate::{
    convert::{Program, SlotName},
    host::Host,
    invariants::Violation,
    process::Process,
    scenario::BROKEN,
};

const DELAYED_START_IS_NAMED: &str = "status names each new service that has not started for a minute";
const OUTAGE_IS_NAMED: &str = "status names each service that has been down for a minute";
const STUCK_DRAIN_IS_NAMED: &str = "status names each drain that has been stuck for a minute";
const REASON_IS_TRUE: &str = "the reason of a wait is true";
const TAKEN_PORT_IS_NAMED: &str = "a slot that lacks only its port says so";
pub(super) const PREDECESSOR_EXISTS: &str = "a slot waits only for a predecessor that exists";

/// A minute, and the time in which the masters notice a silent agent.
const REPORT_AFTER: Millis = Millis::from_secs(80);
/// Interval between two readings of the status while something is down or stuck.
const READ_EVERY: Millis = Millis::from_secs(20);
/// Time for which a reason may be outdated.
const OUTDATED_SECONDS: u64 = 30;
/// The wait before the first trial of a program that may stall machines.
const STALL_SECONDS: u64 = 300;

pub(super) fn check(snapshot: &Snapshot<'_>, deadlines: &mut Deadlines) {
    for slots in snapshot.services() {
        check_outage(snapshot, &slots[0], deadlines);
    }
    for agent in snapshot.agents.iter().filter(|agent| agent.works) {
        check_drain(snapshot, agent, deadlines);
    }
    for slot in snapshot.slots.iter().filter(|slot| slot.is_managed()) {
        check_reason(snapshot, slot, deadlines);
    }
}

fn is_time_to_read(elapsed: Millis) -> bool {
    elapsed >= REPORT_AFTER && elapsed.0.is_multiple_of(READ_EVERY.0)
}

/// The problems that an administrator sees.
fn problems(snapshot: &Snapshot<'_>) -> Vec<Problem> {
    let world = snapshot.world;
    let published = Published { state: snapshot.state.clone(), index: world.master.index };
    let agents = AgentHealth { conditions: world.agent_conditions(), ..AgentHealth::default() };
    let health =
        Health { now_ms: world.wall().0, leader: Some(1), failures_tolerated: Some(1), ..Health::default() };
    View::new(&published, &Permissions::all(), &agents, world.wall()).problems(&health)
}

fn check_outage(snapshot: &Snapshot<'_>, slot: &SlotFacts<'_>, deadlines: &mut Deadlines) {
    let SlotName { stack, service, .. } = slot.name;
    let mut processes = snapshot.world.hosts.iter().flat_map(|host| host.processes.values());
    let is_up = |process: &Process| {
        let name = process.serving_instance().and_then(SlotName::of);
        let is_broken = process.running_instance().is_some_and(|(_, program)| program.command == BROKEN);
        name.is_some_and(|name| (name.stack, name.service) == (stack, service)) && !is_broken
    };
    // An overloaded leader drops the updates that report the ends.
    let is_overloaded = snapshot.world.is_overloaded();
    if slot.stack.is_removing_service(service) || processes.any(is_up) || is_overloaded {
        return;
    }

    // The status measures outages by the wall clock.
    if snapshot.world.master.has_clock_gone_back {
        return;
    }

    if is_time_to_read(deadlines.elapsed(("down", stack, service))) {
        let problems = problems(snapshot);
        let is_named =
            |problem: &Problem| problem.ids.iter().any(|id| id == stack) && problem.cause.contains(service);
        // A paused stack is named as a whole.
        let is_paused = slot.stack.pause.is_some()
            && problems.iter().any(|problem| problem.ids.iter().any(|id| id == stack));
        if !problems.iter().any(is_named) && !is_paused {
            let promise = if slot.service.has_been_ready {
                OUTAGE_IS_NAMED
            } else if may_seem_new(snapshot, slot) {
                return;
            } else {
                DELAYED_START_IS_NAMED
            };
            deadlines.violations.push(silence(promise, &format!("{stack}/{service}"), &problems));
        }
    }
}

/// The status measures the age of a first rollout, and a user can repeat that rollout.
fn may_seem_new(snapshot: &Snapshot<'_>, slot: &SlotFacts<'_>) -> bool {
    let age = Millis(snapshot.world.wall().0.saturating_sub(slot.service.rollout.since.0));
    let first =
        slot.stack.revisions.iter().find(|(_, revision)| revision.services.contains_key(slot.name.service));
    first.map(|(number, _)| *number) == slot.service.revision && age < REPORT_AFTER
}

/// A drain is stuck if an instance that must move has no successor, and does not stop.
fn check_drain(snapshot: &Snapshot<'_>, agent: &AgentFacts<'_>, deadlines: &mut Deadlines) {
    let id = &agent.record.id;
    let is_stuck = |slot: &SlotFacts<'_>| {
        let mut instances = slot.tasks.iter().filter_map(|task| slot.service.instances.get(&task.spec.id));
        must_move(snapshot, slot)
            && slot.tasks.iter().all(|task| task.agent == *id)
            && instances.any(|instance| instance.retirement.is_none())
    };
    if !agent.record.administration.is_draining() || !snapshot.slots.iter().any(is_stuck) {
        return;
    }

    // The status measures this age by the wall clock.
    if snapshot.world.master.has_clock_gone_back {
        return;
    }

    let tasks: Vec<_> = agent.tasks().map(|task| &task.spec.id).collect();
    let requested_at = agent.record.administration.drain.map(|drain| drain.since.0);
    if is_time_to_read(deadlines.elapsed(("drain", id, requested_at, tasks))) {
        let problems = problems(snapshot);
        if !problems.iter().any(|problem| problem.ids.contains(&id.to_string())) {
            deadlines.violations.push(silence(STUCK_DRAIN_IS_NAMED, &agent.record.spec.hostname, &problems));
        }
    }
}

fn silence(promise: &'static str, subject: &str, problems: &[Problem]) -> Violation {
    let causes: Vec<_> = problems.iter().map(|problem| &problem.cause).collect();
    Violation::new(promise, format!("{subject} is not among the problems {causes:?}"))
}

fn check_reason(snapshot: &Snapshot<'_>, slot: &SlotFacts<'_>, deadlines: &mut Deadlines) {
    let Some((reason, since)) = slot.record.wait else { return };
    let subject = format!("{}, which says \"{reason}\",", slot.name);
    let holds = snapshot.holds_of_others(&slot.stack.framework);
    let mut candidates = snapshot.candidates(slot);

    let is_false = match reason {
        WaitReason::RestartDelay => {
            let longest = slot.spec.restart.backoff_max.max(slot.spec.restart.delay);
            return deadlines.expect(REASON_IS_TRUE, longest.0 / 1000 + OUTDATED_SECONDS, subject, since);
        }
        WaitReason::Stalls => {
            let stalls = slot.service.stalls.iter().map(|stalls| stalls.last_at).max();
            let failed_trials = slot.service.stalls.iter().map(|stalls| stalls.failed_trials).max();
            let seconds = (STALL_SECONDS << failed_trials.unwrap_or(0)) + OUTDATED_SECONDS;

            // The next trial may have begun in another slot.
            let tasks: Vec<_> = slot.service.instances.keys().collect();
            if awaited_cpus(snapshot, slot) == 0 {
                deadlines.expect(REASON_IS_TRUE, seconds, subject, (since, stalls, tasks));
            }
            return;
        }
        WaitReason::Predecessor if !may_have_predecessor(snapshot, slot) => {
            return deadlines.expect(PREDECESSOR_EXISTS, OUTDATED_SECONDS, subject, since);
        }
        WaitReason::AbandonedWriter => snapshot.world.hosts.iter().all(|host| host.removed_at.is_none()),
        WaitReason::Unreachable | WaitReason::Survey => snapshot.all_agents_work(),
        WaitReason::NoAgent | WaitReason::Constraints => candidates.next().is_some(),
        WaitReason::Volume => {
            let is_shared = |location: &&Location| matches!(location, Location::Shared(_));
            candidates.next().is_some() && !slot.has_new_data && !slot.locations.iter().any(is_shared)
        }
        WaitReason::Resources if snapshot.has_room(slot, &holds) => is_free_to_take_room(snapshot, slot),
        WaitReason::Resources => {
            // The port of another replica makes an agent unsuitable, like a constraint.
            let is_sibling =
                |other: SlotName<'_>| (other.stack, other.service) == (slot.name.stack, slot.name.service);
            let lacks_only_port = candidates.any(|agent| {
                slot.has_amounts(agent, agent.held(&holds))
                    && !slot.has_port(agent)
                    && !agent.occupants.iter().any(|occupant| occupant.slot.is_some_and(is_sibling))
            });
            if lacks_only_port && is_free_to_take_room(snapshot, slot) {
                deadlines.expect(TAKEN_PORT_IS_NAMED, OUTDATED_SECONDS, subject, since);
            }
            return;
        }
        WaitReason::Ports | WaitReason::LimitPerAgent => {
            candidates.any(|agent| slot.fits(agent, Size::default())) && is_free_to_take_room(snapshot, slot)
        }
        WaitReason::Quota => {
            snapshot.limit_allows(slot.team(), slot.size.cpus + awaited_cpus(snapshot, slot), &holds)
        }
        _ => false,
    };
    if is_false {
        deadlines.expect(REASON_IS_TRUE, OUTDATED_SECONDS, subject, since);
    }
}

/// Returns true if neither a guarantee nor another slot of the stack may need the free room.
fn is_free_to_take_room(snapshot: &Snapshot<'_>, slot: &SlotFacts<'_>) -> bool {
    let holds = snapshot.holds_of_others(&slot.stack.framework);
    let mut siblings = snapshot.slots.iter().filter(|other| other.name.stack == slot.name.stack);
    snapshot.guarantees_allow_slot(slot, slot.size.cpus, &holds)
        && siblings.all(|other| other.wait() != Some(WaitReason::Offer))
}

/// Returns true if the masters cannot know that all earlier instances of a slot have ended.
fn may_have_predecessor(snapshot: &Snapshot<'_>, slot: &SlotFacts<'_>) -> bool {
    // Another service of the stack may have written the same data.
    let mut instances = snapshot.world.hosts.iter().flat_map(Host::instances);
    let has_process = instances.any(|(task, program)| {
        let name = SlotName::of_instance(task);
        name.stack == slot.name.stack && (name.service == slot.name.service || !program.mounts.is_empty())
    });
    // The masters cannot know the end of a task whose agent does not answer.
    let framework = &slot.stack.framework;
    let unreachable = snapshot.state.unreachable_agents().flat_map(|away| away.tasks.values());
    let unreachable = unreachable.map(|task| &**task).filter(|task| task.framework == *framework);
    let present = snapshot.state.tasks_of(framework).filter(|task| !task.state.is_terminal());
    let has_unreported_end = present.chain(unreachable).any(|task| {
        let program = Program::of(&task.spec.info);
        let has_data = program.is_some_and(|program| program.has_image || !program.mounts.is_empty());
        has_data && snapshot.agent(&task.agent).is_none_or(|agent| !agent.works)
    });
    // An earlier definition waits for the service that has taken its data over.
    let has_gone_back = matches!(slot.service.rollout.phase, Phase::RollingBack | Phase::Failed);
    let may_have_lost_data = has_gone_back && slot.spec.template.writes_data;

    has_process || has_unreported_end || may_have_lost_data || !slot.service.instances.is_empty()
}

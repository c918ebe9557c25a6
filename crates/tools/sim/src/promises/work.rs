//! Jobs and frameworks get the room that is idle, and holds keep only what they need.

use std::sync::Arc;

use mesarch_state::model::stack::{Slot, SlotId};
use mesarch_types::{FrameworkId, HoldPrecedence, Millis, Role};

use super::{
    Deadlines,
    backfill::time_until_start,
    room::Size,
    slots::{HUNG_FRAMEWORKS_DELAY_LITTLE, has_hung_framework, is_stated_delay, obstacle_in_offers},
    snapshot::{AgentFacts, Hold, Occupant, Snapshot},
};
use crate::scenario::{OfferAnswer, Work};

const WORK_STARTS: &str = "all work that fits starts";
const HOLD_STAYS_WITHIN_LIMIT: &str = "a hold keeps no more idle than its team's unused limit";
const HOPELESS_HOLDS_YIELD: &str = "a hold that waits for old tasks keeps no room idle";
const HOLD_ENDS: &str = "a hold ends within three times the wait before it";
const SHORT_JOBS_BACKFILL: &str =
    "a job whose time limit ends before the expected start of a hold uses its room";
const LAUNCH_ARRIVES: &str = "each launch reaches its agent";

/// The deadline for work that fits.
const START_SECONDS: u64 = 60;
/// The least time for which a hold may wait for a task.
const PATIENCE_MIN: Millis = Millis::from_secs(60);
/// The grace period of a task, and the uncertainty of ages.
const BACKFILL_MARGIN: Millis = Millis::from_secs(5);
/// An agent keeps a launch back for up to a minute while victims end.
const ARRIVAL_SECONDS: u64 = 90;
/// The rank of a gang waits for victims until its start deadline, which grows with each attempt.
const RANK_ARRIVAL_SECONDS: u64 = 630;

/// A job or a framework that waits for room.
pub(super) struct Claim<'a> {
    pub(super) framework: &'a FrameworkId,
    pub(super) work: &'a Work,
    pub(super) role: Role,
    size: Size,
    /// Number of tasks that must start together.
    tasks: i64,
}

pub(super) fn check<'a>(snapshot: &Snapshot<'a>, claims: &[Claim<'a>], deadlines: &mut Deadlines) {
    for claim in claims {
        check_start(snapshot, claim, deadlines);
    }

    for hold in &snapshot.holds {
        check_end_of_hold(snapshot, hold, deadlines);
    }

    let reported_in_overload = &snapshot.world.promises.launches.reported_in_overload;
    for agent in snapshot.agents.iter().filter(|agent| agent.works) {
        for task in agent.tasks() {
            if task.reported || reported_in_overload.contains(&task.launch) {
                continue;
            }

            let seconds = match snapshot.world.works.get(&task.framework) {
                Some(work) if work.is_gang => RANK_ARRIVAL_SECONDS * u64::from(work.attempts.unwrap_or(1)),
                _ => ARRIVAL_SECONDS,
            };
            deadlines.expect(LAUNCH_ARRIVES, seconds, &task.spec.id, task.launch);
        }
    }
}

pub(super) fn claims<'a>(snapshot: &Snapshot<'a>) -> Vec<Claim<'a>> {
    let waiting =
        snapshot.world.works.iter().filter(|(framework, work)| is_waiting(snapshot, framework, work));
    let claim = |(framework, work): (&'a FrameworkId, &'a Work)| Claim {
        framework,
        work,
        role: Role::from(work.role),
        size: Size::of(&work.size()),
        tasks: if work.is_gang { work.tasks.into() } else { 1 },
    };
    waiting.map(claim).collect()
}

fn is_waiting(snapshot: &Snapshot<'_>, framework: &FrameworkId, work: &Work) -> bool {
    if !work.is_stack() {
        let mut schedulers = snapshot.world.schedulers.iter();
        let Some(scheduler) = schedulers.find(|scheduler| scheduler.id.as_ref() == Some(framework)) else {
            return false;
        };
        let stream = snapshot.world.master.streams.get(framework);
        return stream.is_some_and(|stream| !stream.cut)
            && !scheduler.has_exited
            && !matches!(work.answer, OfferAnswer::Keep | OfferAnswer::DeclineAndRevive)
            && scheduler.backlog.as_ref().is_some_and(|backlog| backlog.wants_offers());
    }

    let Some(stack) = snapshot.state.stack_of(framework).filter(|_| work.is_job()) else { return false };
    let Some(job) = stack.services.get(work.name) else { return false };
    if stack.pause.is_some() || stack.is_removing {
        return false;
    }
    if job.runs.is_empty() {
        return true;
    }

    let mut slots = job.slots.iter().filter(|(_, slot)| !slot.is_complete).peekable();
    let is_due = |(id, slot): (&SlotId, &Arc<Slot>)| {
        let mut instances = job.instances.values().filter(|instance| !instance.is_given_up());
        !is_stated_delay(slot.wait.map(|(reason, _)| reason))
            && !instances.any(|instance| instance.slot == *id)
    };
    if work.is_gang { slots.peek().is_some() && slots.all(is_due) } else { slots.any(is_due) }
}

impl Claim<'_> {
    pub(super) fn team(&self) -> &str {
        self.role.top_level()
    }

    pub(super) fn cpus(&self) -> i64 {
        self.size.cpus * self.tasks
    }

    /// Returns true if the tasks fit into the room that `room_of` returns for each agent.
    pub(super) fn fits<'a>(
        &self,
        snapshot: &Snapshot<'a>,
        room_of: impl Fn(&AgentFacts<'a>) -> Size,
    ) -> bool {
        // Only stacks and the users of GPUs are offered agents that have GPUs.
        let may_use_gpus = self.work.is_stack() || self.work.gpus > 0;
        let agents =
            snapshot.open_agents().filter(|agent| may_use_gpus || agent.host.total.size_of("gpus").is_zero());
        let usable = agents.filter(|agent| !self.keeps_failing_on(snapshot, agent));
        usable.map(|agent| self.size.count_in(room_of(agent), self.tasks)).sum::<i64>() >= self.tasks
    }

    /// Returns true if the job may wait for another agent, because its tasks keep failing on this one.
    fn keeps_failing_on(&self, snapshot: &Snapshot<'_>, agent: &AgentFacts<'_>) -> bool {
        let job =
            snapshot.state.stack_of(self.framework).and_then(|stack| stack.services.get(self.work.name));
        let mut runs = job.into_iter().flat_map(|job| job.active_runs());
        !self.work.is_gang && runs.any(|run| run.tasks.keep_failing_on(&agent.record.id))
    }

    /// Returns true if room and quotas allow the claim beside these holds.
    fn may_start<'a>(&self, snapshot: &Snapshot<'a>, holds: &[&Hold<'a>]) -> bool {
        if self.role.is_preemptible() {
            let borrowed = |agent: &AgentFacts<'a>| agent.occupied(|occupant| occupant.role.is_preemptible());
            // Half of the ports are never lent.
            let kept = |agent: &AgentFacts<'a>| Size {
                ports: Size::unreserved(&agent.host.total).ports / 2,
                ..Size::default()
            };
            return self.fits(snapshot, |agent| agent.free - borrowed(agent) - kept(agent));
        }

        self.fits(snapshot, |agent| agent.free - agent.held(holds) - about_to_be_used(snapshot, agent))
            && snapshot.limit_allows(self.team(), self.cpus(), holds)
            && snapshot.guarantees_allow_task(self.team(), self.cpus(), holds)
    }
}

/// The room in the offers of frameworks that launch their tasks after a delay.
fn about_to_be_used(snapshot: &Snapshot<'_>, agent: &AgentFacts<'_>) -> Size {
    let is_slow = |work: &Work| matches!(work.answer, OfferAnswer::LaunchAfter(_));
    let offers = agent.record.offers.iter().filter_map(|offer| snapshot.state.offer(offer));
    let of_slow = offers.filter(|offer| snapshot.world.works.get(&offer.framework).is_some_and(is_slow));
    of_slow.map(|offer| Size::unreserved(&offer.resources)).sum()
}

fn check_start<'a>(snapshot: &Snapshot<'a>, claim: &Claim<'a>, deadlines: &mut Deadlines) {
    let all_holds = snapshot.holds_of_others(claim.framework);
    let capped: Vec<_> = all_holds.iter().filter_map(|hold| cap_at_unused_limit(snapshot, hold)).collect();
    let within_limit: Vec<_> = capped.iter().collect();
    let mut promising = within_limit.clone();
    promising.retain(|hold| {
        snapshot
            .holds
            .iter()
            .any(|whole| whole.framework == hold.framework && has_suitable_agents(snapshot, whole))
    });
    let mut binding = promising.clone();
    binding.retain(|hold| !ends_before_start(snapshot, claim, hold));
    if !claim.may_start(snapshot, &binding) {
        return;
    }

    let promise = if !claim.may_start(snapshot, &promising) {
        SHORT_JOBS_BACKFILL
    } else if !claim.may_start(snapshot, &within_limit) {
        HOPELESS_HOLDS_YIELD
    } else if !claim.may_start(snapshot, &all_holds) {
        HOLD_STAYS_WITHIN_LIMIT
    } else {
        obstacle_in_offers(snapshot, claim.team(), claim.cpus(), &all_holds).unwrap_or(WORK_STARTS)
    };

    // Limits split an agent into parts, and only a declared size lets the leader gather them.
    let has_limits = snapshot.state.quotas().any(|quota| snapshot.limit(quota.role().as_str()).is_some());
    let is_size_known = claim.work.is_stack() || claim.work.declares_size;
    if promise == HUNG_FRAMEWORKS_DELAY_LITTLE && has_limits && !is_size_known {
        return;
    }

    let newest_launch = snapshot.world.promises.launches.newest_index(claim.framework);
    deadlines.expect(promise, START_SECONDS, claim.work.name, newest_launch);
}

/// Returns true if a job's task that starts now ends well before the hold of new work expects to start.
fn ends_before_start(snapshot: &Snapshot<'_>, claim: &Claim<'_>, hold: &Hold<'_>) -> bool {
    let Some((limit, until_start)) = claim.work.time_limit().zip(time_until_start(snapshot, hold)) else {
        return false;
    };
    hold.precedence != HoldPrecedence::Owed && limit.saturating_add(BACKFILL_MARGIN) <= until_start
}

/// Returns the part of a hold that may keep room idle.
fn cap_at_unused_limit<'a>(snapshot: &Snapshot<'_>, hold: &Hold<'a>) -> Option<Hold<'a>> {
    let team = hold.role.top_level();
    let Some(limit) = snapshot.limit(team).filter(|_| !hold.is_for_service) else {
        return Some(hold.clone());
    };

    let unused = limit - snapshot.least_use(team);
    let size = Size { cpus: hold.size.cpus.min(unused), ..hold.size };
    (unused > 0).then(|| Hold { size, ..hold.clone() })
}

/// Returns true if a hold has room once the tasks have ended that are younger than its patience. A task is
/// expected to run as long again as it has.
fn has_suitable_agents(snapshot: &Snapshot<'_>, hold: &Hold<'_>) -> bool {
    let waited = snapshot.world.cluster_time().saturating_sub(hold.waits_since);
    let patience = Millis(waited.0 / 2).max(PATIENCE_MIN);
    let ends_in_time =
        |occupant: &Occupant<'_>| occupant.remaining().is_some_and(|remaining| remaining <= patience);

    let mut agents = hold.places.iter().filter_map(|id| snapshot.agent(id));
    agents.all(|agent| (agent.free + agent.occupied(ends_in_time)).contains(hold.claim_on(&agent.record.id)))
}

fn check_end_of_hold(snapshot: &Snapshot<'_>, hold: &Hold<'_>, deadlines: &mut Deadlines) {
    let others = snapshot.holds_of_others(hold.framework);
    // An offer from before the hold does not expire if nobody else could get it. The hold then keeps nothing.
    let mut held = hold.places.iter().filter_map(|id| snapshot.agent(id));
    if held.all(|agent| agent.free.cpus > 0 && agent.offered.cpus == agent.free.cpus) {
        return;
    }

    if snapshot.guarantee_takes_room_of(hold) {
        return;
    }

    let mut agents = hold.places.iter().map(|id| snapshot.agent(id));
    if agents.all(|agent| agent.is_some_and(|agent| agent.is_open && agent.held(&others) == Size::default()))
    {
        let waited_seconds = hold.since.saturating_sub(hold.waits_since).0 / 1000;
        let circumstances = (hold.since, snapshot.world.promises.last_disturbance);
        let promise = if has_hung_framework(snapshot) { HUNG_FRAMEWORKS_DELAY_LITTLE } else { HOLD_ENDS };
        deadlines.expect(promise, (3 * waited_seconds).max(180), hold.framework, circumstances);
    }
}

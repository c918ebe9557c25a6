//! Work that later work overtakes starts in bounded time, if it fits beside the tasks that never end.

use mesarch_types::{FrameworkId, Role};

use super::{
    Deadlines,
    slots::obstacle_in_offers,
    snapshot::{AgentFacts, Occupant, SlotFacts, Snapshot},
    work::Claim,
};

const NOBODY_STARVES: &str = "small tasks do not starve a large one";
const PORT_IS_HELD: &str = "tasks with any port do not starve a service with a fixed one";

/// A slot, a job or a framework that waits for regular resources.
struct Waiter<'a> {
    name: String,
    framework: &'a FrameworkId,
    role: &'a Role,
    /// The promise of its start; `None` if the masters do not know its size.
    promise: Option<&'static str>,
    /// True if it fits once all tasks that end have ended, and its team's limit allows it now.
    can_start: bool,
    /// True if it waits again after each launch.
    is_queue: bool,
    is_service: bool,
    /// The user of a job.
    user: Option<&'a str>,
}

pub(super) fn check<'a>(
    snapshot: &'a Snapshot<'a>,
    slots: &[&'a SlotFacts<'a>],
    claims: &'a [Claim<'a>],
    deadlines: &mut Deadlines,
) {
    if snapshot.state.quotas().any(|quota| !quota.guarantees().get("cpus").is_zero()) {
        return;
    }

    let regular = claims.iter().filter(|claim| !claim.role.is_preemptible());
    let mut waiters: Vec<_> = regular.map(|claim| Waiter::of_claim(snapshot, claim)).collect();
    waiters.extend(slots.iter().map(|slot| Waiter::of_slot(snapshot, slot)));

    // A hold for work that cannot start breaks another promise.
    let is_useful =
        |framework| waiters.iter().any(|waiter| waiter.framework == framework && waiter.can_start);
    let holds_are_useful = snapshot.holds.iter().all(|hold| is_useful(hold.framework));

    let occupants = || snapshot.agents.iter().flat_map(|agent| &agent.occupants);
    let endless =
        occupants().filter(|occupant| occupant.task.is_some() && occupant.run_time.is_none()).count();
    let longest_run = occupants().filter_map(|occupant| occupant.run_time).max().unwrap_or_default();
    let turn_seconds = 4 * longest_run.0 / 1000 + 70;

    for waiter in waiters.iter().filter(|waiter| waiter.can_start && holds_are_useful) {
        let Some((promise, ahead)) = waiter.promise.zip(waiter.waiters_ahead(snapshot, &waiters)) else {
            continue;
        };
        let promise = obstacle_in_offers(snapshot, waiter.role.top_level(), 0, &[]).unwrap_or(promise);
        let promises = &snapshot.world.promises;
        let circumstances =
            (promises.launches.newest_index(waiter.framework), endless, promises.last_disturbance);
        deadlines.expect(promise, turn_seconds * (1 + ahead), &waiter.name, circumstances);
        deadlines.needs_more_calm = true;
    }
}

fn ends(occupant: &Occupant<'_>) -> bool {
    !occupant.role.is_preemptible() && occupant.run_time.is_some()
}

impl<'a> Waiter<'a> {
    fn of_claim(snapshot: &Snapshot<'a>, claim: &'a Claim<'a>) -> Self {
        let work = claim.work;
        Self {
            name: work.name.to_owned(),
            framework: claim.framework,
            role: &claim.role,
            promise: (work.is_stack() || work.declares_size).then_some(NOBODY_STARVES),
            can_start: claim.fits(snapshot, |agent| agent.free + agent.occupied(ends))
                && snapshot.limit_allows(
                    claim.team(),
                    claim.cpus(),
                    &snapshot.holds_of_others(claim.framework),
                ),
            is_queue: work.tasks > 1 && !work.is_gang,
            is_service: false,
            user: if work.is_job() { Some(work.user) } else { None },
        }
    }

    fn of_slot(snapshot: &Snapshot<'a>, slot: &'a SlotFacts<'a>) -> Self {
        let fits = |agent: &AgentFacts<'a>| {
            let mut users = agent.occupants.iter().filter(|occupant| slot.needs_port_of(occupant));
            (agent.free + agent.occupied(ends)).contains(slot.size) && users.all(ends)
        };
        Self {
            name: slot.name.to_string(),
            framework: &slot.stack.framework,
            role: &slot.stack.role,
            promise: Some(if slot.size.ports > 0 { PORT_IS_HELD } else { NOBODY_STARVES }),
            can_start: snapshot.candidates(slot).any(fits)
                && snapshot.limit_allows(
                    slot.team(),
                    slot.size.cpus,
                    &snapshot.holds_of_others(&slot.stack.framework),
                ),
            is_queue: false,
            is_service: true,
            user: None,
        }
    }

    /// Counts the waiters that may be served first. Returns `None` if that can go on for ever, or if another
    /// slot of the same stack is in the way.
    fn waiters_ahead(&self, snapshot: &Snapshot<'_>, all: &[Self]) -> Option<u64> {
        let mut ahead = 0;
        for other in all.iter().filter(|other| other.name != self.name) {
            if other.framework == self.framework && !other.can_start {
                return None;
            }
            // A queue at its team's limit goes on when one of its tasks ends.
            if self.precedes(snapshot, other) || !(other.can_start || other.is_queue) {
                continue;
            }
            if other.is_queue {
                return None;
            }
            ahead += 1;
        }
        Some(ahead)
    }

    /// The jobs of a user in one role have a common share.
    fn user_has_tasks(&self, snapshot: &Snapshot<'_>) -> bool {
        let mut works = snapshot.world.works.iter();
        works.any(|(framework, work)| {
            let is_own = work.is_job() && Some(work.user) == self.user && work.role == self.role.as_str();
            is_own && snapshot.state.tasks_of(framework).next().is_some()
        })
    }

    /// Returns true if the policy surely puts this waiter before another one.
    fn precedes(&self, snapshot: &Snapshot<'_>, other: &Self) -> bool {
        if snapshot.state.policy() == "random" || other.is_service {
            return false;
        }

        // The order counts when a task has just ended. The owner of that task may then have no share either.
        let tasks = |waiter: &Self| snapshot.state.tasks_of(waiter.framework).count();
        let keeps_share = tasks(other) > 1;
        if self.role == other.role {
            return tasks(self) == 0
                && keeps_share
                && (self.user == other.user || !self.user_has_tasks(snapshot));
        }

        let team = self.role.top_level();
        let priority = snapshot.priority(team).cmp(&snapshot.priority(other.role.top_level()));
        priority.is_gt() || (priority.is_eq() && snapshot.greatest_use(team) == 0 && keeps_share)
    }
}

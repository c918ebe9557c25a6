//! No launch takes the room of a waiting service, or takes a team above its limit.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_state::{
    Command, Outcome,
    command::OfferItem,
    model::{Offer, Task, stack::WaitReason},
};
use mesarch_types::{AgentId, FrameworkId, LaunchId, Millis, OfferId, Role};

use super::{
    Deadlines,
    room::Size,
    slots::is_empty,
    snapshot::{SlotFacts, Snapshot},
};
use crate::{convert::SlotName, invariants::Violation, stacks::has_services, world::World};

const LIMITS_HOLD: &str = "no launch of new work takes a team above its limit";
const SLOTS_KEEP_THEIR_QUOTA: &str = "no new work gets the quota of an owed slot";
const RETURNED_PLACE_NEEDS_QUOTA: &str = "a job needs quota for its place on an agent that has returned";
const ROOM_GOES_TO_SLOTS: &str = "no later work gets the only room of a waiting slot";

/// Time after a change of the quotas or of the agents in which older offers may still be used.
const SETTLE_TIME: Millis = Millis::from_secs(30);
/// The longest time from a plan to its commit.
const PLAN_AGE_MAX: Millis = Millis(200);

/// The CPUs of the newest instance of each slot, by its name.
pub(crate) type Grants = BTreeMap<String, i64>;

/// The history of launches and offers.
#[derive(Default)]
pub(super) struct Launches {
    pub(super) granted: Grants,
    /// The log index of each framework's newest launch.
    newest: BTreeMap<FrameworkId, u64>,
    /// The launches of which an update has reached an overloaded leader. They have reached their agents, but
    /// the state may lack that fact for minutes: an agent doubles its pause before each repetition.
    pub(super) reported_in_overload: BTreeSet<LaunchId>,
    pub(super) last: SnapshotSummary,
    /// The times and agents of the ends of tasks that a plan in flight may not know.
    recent_ends: Vec<(Millis, AgentId)>,
    /// The offers that have taken the only room of a waiting slot, each with its framework and that slot.
    suspects: BTreeMap<OfferId, (FrameworkId, String)>,
}

/// The facts that the checks of launches need from the last snapshot.
#[derive(Default)]
pub(super) struct SnapshotSummary {
    /// The slots that were overdue.
    waiting: Vec<String>,
    working: Vec<AgentId>,
    /// The least use of each team that has a quota.
    used: BTreeMap<String, i64>,
    /// The greatest use of those teams.
    charged: BTreeMap<String, i64>,
    /// The CPUs that are reserved for those teams.
    reserved: i64,
    /// The time for which the quotas, the reservations and the working agents had been the same.
    steady_for: Millis,
}

impl Launches {
    pub(super) fn granted_cpus(&self, slot: SlotName<'_>) -> i64 {
        self.granted.get(&slot.to_string()).copied().unwrap_or_default()
    }

    pub(super) fn newest_index(&self, framework: &FrameworkId) -> u64 {
        self.newest.get(framework).copied().unwrap_or_default()
    }
}

impl SnapshotSummary {
    pub(super) fn of(snapshot: &Snapshot<'_>, waiting: Vec<String>, deadlines: &mut Deadlines) -> Self {
        let working: Vec<_> =
            snapshot.agents.iter().filter(|agent| agent.works).map(|agent| agent.record).collect();
        let reservations: Vec<_> = working.iter().map(|agent| (&agent.id, agent.converted_at)).collect();
        let teams: Vec<_> = snapshot.state.quotas().map(|quota| quota.role().as_str()).collect();
        let limits: Vec<_> = teams.iter().map(|team| snapshot.limit(team)).collect();

        Self {
            waiting,
            working: working.iter().map(|agent| agent.id.clone()).collect(),
            used: teams.iter().map(|team| ((*team).to_owned(), snapshot.least_use(team))).collect(),
            charged: teams.iter().map(|team| ((*team).to_owned(), snapshot.greatest_use(team))).collect(),
            reserved: teams.iter().map(|team| snapshot.reserved_cpus(team, |_| true)).sum(),
            steady_for: deadlines.elapsed(("accounts", reservations, limits)),
        }
    }
}

/// Follows and checks a command that was just applied.
pub(super) fn check(world: &mut World, command: &Command, outcome: &Outcome) -> Vec<Violation> {
    let state = &world.master.state;
    let framework = match (command, outcome) {
        (Command::AcceptOffers(accept), _) => Some(accept.framework.clone()),
        (Command::StepStack(step), Outcome::Done) if !step.launches.is_empty() => {
            state.stack(&step.stack).map(|stack| stack.framework.clone())
        }
        _ => None,
    };
    let violations = framework.map(|framework| check_launches(world, &framework)).unwrap_or_default();

    let recent_ends = &mut world.promises.launches.recent_ends;
    recent_ends.retain(|(at, _)| world.now.saturating_sub(*at) <= PLAN_AGE_MAX);
    if let Command::RecordUpdates(record) = command
        && record.updates.iter().any(|update| update.latest.is_terminal())
    {
        recent_ends.push((world.now, record.agent.clone()));
    }

    if let Command::IssueOffers(issued) = command
        && !world.promises.launches.last.waiting.is_empty()
    {
        let suspects = suspect_offers(&Snapshot::take(world), &issued.items);
        world.promises.launches.suspects.extend(suspects);
    }
    if matches!(command, Command::ChangeStack(_) | Command::StepStack(_)) {
        forget_removed_slots(world);
    }
    let state = &world.master.state;
    world.promises.launches.suspects.retain(|offer, _| state.offer(offer).is_some());
    violations
}

fn forget_removed_slots(world: &mut World) {
    let mut present = BTreeSet::new();
    for stack in world.master.state.stacks().filter(|stack| has_services(stack)) {
        for (service, record) in &stack.services {
            let names =
                record.slots.keys().map(|id| SlotName { stack: &stack.name, service, number: id.number });
            present.extend(names.map(|name| name.to_string()));
        }
    }
    world.promises.launches.granted.retain(|name, _| present.contains(name));
}

fn check_launches(world: &mut World, framework: &FrameworkId) -> Vec<Violation> {
    let state = &world.master.state;
    let index = world.master.index;
    let tasks: Vec<&Task> = state.tasks_of(framework).filter(|task| task.launch.index == index).collect();
    let Some(role) = tasks.first().map(|task| task.role.clone()) else { return Vec::new() };

    let launches = &mut world.promises.launches;
    launches.newest.insert(framework.clone(), index);
    let is_of_service = state.stack_of(framework).is_some_and(|stack| has_services(stack));
    let mut is_new_work = false;
    for task in tasks {
        let cpus = task.spec.resources.size_of("cpus").0;
        let slot = SlotName::of(&task.spec.id).filter(|_| is_of_service);
        let granted = slot.and_then(|slot| launches.granted.insert(slot.to_string(), cpus));
        is_new_work |=
            granted.is_none_or(|granted| granted < cpus) && Size::unreserved(&task.spec.resources).cpus > 0;
    }

    // An erratic scheduler may use an offer of any age.
    let is_prompt = world.works.contains_key(framework) || is_of_service;
    let has_limit =
        state.quota(&Role::from(role.top_level())).is_some() && launches.last.steady_for > SETTLE_TIME;
    let checks_limit = is_new_work && is_prompt && has_limit && !role.is_preemptible();
    if !checks_limit && launches.suspects.is_empty() {
        return Vec::new();
    }

    let snapshot = Snapshot::take(world);
    let mut violations = Vec::from_iter(check_suspects(&snapshot, framework));
    if checks_limit {
        violations.extend(check_limit(&snapshot, framework, role.top_level()));
    }
    violations
}

fn check_limit(snapshot: &Snapshot<'_>, framework: &FrameworkId, team: &str) -> Option<Violation> {
    let limit = snapshot.limit(team)?;
    let used = snapshot.least_use(team);
    let last = &snapshot.world.promises.launches.last;

    // An operator's reservation does not end the offers of other agents.
    let teams = snapshot.state.quotas().map(|quota| quota.role().as_str());
    if teams.map(|team| snapshot.reserved_cpus(team, |_| true)).sum::<i64>() != last.reserved {
        return None;
    }

    // A job's next attempt uses the place that its slot has kept, and a rollout the quota of a removed slot.
    let before = *last.used.get(team)?;
    let has_grown = used > before && snapshot.greatest_use(team) > last.charged[team];
    if before > limit && !has_grown {
        return None;
    }

    // An offer from before the return of an agent could not know of its tasks.
    let returned: Vec<_> = snapshot
        .agents
        .iter()
        .filter(|agent| agent.works && !last.working.contains(&agent.record.id))
        .collect();
    let is_new_launch =
        |task: &Task| task.framework == *framework && task.launch.index == snapshot.world.master.index;
    let is_on_returned = matches!(returned[..], [only] if only.tasks().any(is_new_launch));

    let promise = if is_on_returned && used > limit && has_grown {
        RETURNED_PLACE_NEEDS_QUOTA
    } else if !returned.is_empty() {
        return None;
    } else if used > limit {
        LIMITS_HOLD
    } else if used + snapshot.displaced_cpus(team) > limit {
        SLOTS_KEEP_THEIR_QUOTA
    } else {
        return None;
    };
    Some(Violation::new(promise, format!("a launch of {framework}")))
}

/// Finds the new offers without which a waiting slot would have room.
fn suspect_offers(snapshot: &Snapshot<'_>, new: &[OfferItem]) -> Vec<(OfferId, (FrameworkId, String))> {
    let mut suspects = Vec::new();
    for slot in waiting_slots(snapshot) {
        let holds = snapshot.holds_of_others(&slot.stack.framework);
        // A slot claims no agent on which a service has its port. It must first learn of that instance's end,
        // and only an owed slot gets the time for that, from the instances of its own stack.
        let awaits_port = slot.wait() == Some(WaitReason::Ports)
            || (slot.wait() == Some(WaitReason::LimitPerAgent) && !slot.is_owed);
        if !has_quota(snapshot, slot, new) || awaits_port {
            continue;
        }
        // The search for shared data on a new agent can outlast the 2 s if it must wait for another agent.
        if slot.has_data() && !snapshot.all_agents_work() {
            continue;
        }

        // A new slot waits for the offer of its best agent, and can lose that to earlier work.
        let with_room = snapshot.candidates(slot).filter(|agent| slot.fits(agent, agent.held(&holds)));
        if !slot.is_owed && with_room.count() > 1 {
            continue;
        }

        for agent in snapshot.candidates(slot) {
            // The plan may have seen only the first of several ends.
            let recent_ends = &snapshot.world.promises.launches.recent_ends;
            if recent_ends.iter().filter(|(_, id)| *id == agent.record.id).count() > 1 {
                continue;
            }

            let offers = agent.record.offers.iter().filter_map(|offer| snapshot.state.offer(offer));
            for offer in offers.filter(|offer| is_among(offer, new) && comes_later(snapshot, offer, slot)) {
                let taken = agent.offered - Size::unreserved(&offer.resources) + agent.held(&holds);
                if slot.fits(agent, taken) {
                    suspects.push((offer.id.clone(), (offer.framework.clone(), slot.name.to_string())));
                }
            }
        }
    }
    suspects
}

/// Returns true if limits and guarantees allow a slot beside the holds and the offers before the `new` ones.
fn has_quota(snapshot: &Snapshot<'_>, slot: &SlotFacts<'_>, new: &[OfferItem]) -> bool {
    let mut offered = 0;
    let mut offered_to_team = 0;
    for offer in snapshot.state.offers().filter(|offer| !is_among(offer, new)) {
        if offer.framework != slot.stack.framework {
            let cpus = Size::unreserved(&offer.resources).cpus;
            offered += cpus;
            offered_to_team += if offer.role.top_level() == slot.team() { cpus } else { 0 };
        }
    }

    let holds = snapshot.holds_of_others(&slot.stack.framework);
    (slot.is_owed || snapshot.limit_allows(slot.team(), slot.size.cpus + offered_to_team, &holds))
        && snapshot.guarantees_allow_slot(slot, slot.size.cpus + offered, &holds)
}

fn is_among(offer: &Offer, items: &[OfferItem]) -> bool {
    let size = Size::unreserved(&offer.resources);
    items.iter().any(|item| {
        (&item.framework, &item.agent, Size::unreserved(&item.resources))
            == (&offer.framework, &offer.agent, size)
    })
}

fn waiting_slots<'a, 'b>(snapshot: &'b Snapshot<'a>) -> impl Iterator<Item = &'b SlotFacts<'a>> {
    let waiting = &snapshot.world.promises.launches.last.waiting;
    snapshot.slots.iter().filter(|slot| is_empty(snapshot, slot) && waiting.contains(&slot.name.to_string()))
}

/// Returns true if an offer is for regular work that must not come before a slot.
fn comes_later(snapshot: &Snapshot<'_>, offer: &Offer, slot: &SlotFacts<'_>) -> bool {
    let state = snapshot.state;
    let is_for_service = state.stack_of(&offer.framework).is_some_and(|stack| has_services(stack));
    if is_for_service || offer.role.is_preemptible() {
        return false;
    }

    // Guarantees come before priorities.
    let team = offer.role.top_level();
    let has_guarantee_left = snapshot.unused_guarantees(|other| other == team) > 0;
    slot.is_owed || (snapshot.priority(team) < snapshot.priority(slot.team()) && !has_guarantee_left)
}

/// Checks whether a launch has used a suspect offer, and has left its slot without room.
fn check_suspects(snapshot: &Snapshot<'_>, launcher: &FrameworkId) -> Option<Violation> {
    for (offer, (framework, name)) in &snapshot.world.promises.launches.suspects {
        let is_used = framework == launcher && snapshot.state.offer(offer).is_none();
        let Some(slot) = waiting_slots(snapshot).find(|slot| slot.name.to_string() == *name) else {
            continue;
        };

        // Another new slot may have taken the quota meanwhile.
        let has_quota = slot.is_owed || snapshot.limit_allows(slot.team(), slot.size.cpus, &[]);
        if is_used && has_quota && !snapshot.has_room(slot, &[]) {
            return Some(Violation::new(ROOM_GOES_TO_SLOTS, format!("{launcher} takes the room of {name}")));
        }
    }
    None
}

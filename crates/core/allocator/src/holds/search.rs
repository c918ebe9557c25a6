//! Finds the agents that are suitable for a claim.
//!
//! The longer a claim has waited, the longer it may keep room idle. Its *patience* is half of its wait, and
//! at least a minute. Agents are *suitable* if room and quota would allow the claim once all tasks with at
//! most that remaining time have ended. A hold has no other expiry.

use std::collections::BTreeMap;

use mesarch_fault_injection::{Fault, on};
use mesarch_types::{AgentId, DemandKind, Millis, Quantities, Resources};

use super::{
    applicants::{Applicant, precedence},
    backfill::passes_hold,
    booking::{book_others, end_bookings},
    choice::{Candidate, Places},
    fit::{named_agents, places_of, quota_of_claim},
    forecast::{Forecast, Workload},
};
use crate::{
    accounting::Accounting,
    claims::{Claim, Claims},
    eligibility::Refusal,
    filter::blocked_until,
    hash::mix,
    index::{AgentIx, QuotaIx},
    quota::{Amounts, counts},
    room::{excess, fits},
};

/// The least time for which a hold waits for a task.
const PATIENCE_MIN: Millis = Millis::from_secs(60);
/// Maximum number of agents that one search compares. With more, each search takes another sample.
const SEARCH_AGENTS_MAX: usize = 512;
/// Number of places that an owed slot compares even if the first ones have room.
const CANDIDATES_MIN: usize = 16;

/// The quota that some work frees when it ends.
struct Release {
    after: Millis,
    quota: Option<QuotaIx>,
    is_offerable: bool,
    amounts: Amounts,
}

/// Cache of the expected ends of work, for one review.
pub(super) struct Estimates<'a> {
    workload: &'a dyn Workload,
    forecasts: BTreeMap<AgentIx, Forecast>,
    /// The releases of the roles with a quota, and under `None` those of all roles.
    releases: BTreeMap<Option<QuotaIx>, Vec<Release>>,
}

impl<'a> Estimates<'a> {
    pub(super) fn new(workload: &'a dyn Workload) -> Self {
        Self { workload, forecasts: BTreeMap::new(), releases: BTreeMap::new() }
    }
}

/// Returns the places of a claim's hold that are still suitable.
pub(super) fn remaining_places(
    accounting: &mut Accounting,
    claims: &Claims,
    claim: &Claim,
    estimates: &mut Estimates<'_>,
) -> Places {
    let patience = patience(claims, claim, accounting.now);
    let bounds = quota_within_patience(accounting, claim, patience, estimates);
    suitable_places(accounting, claim, patience, &bounds, estimates)
}

/// Searches places for an applicant. Returns `None` if it needs pieces, and not enough lies unused in them.
pub(super) fn new_places(
    accounting: &mut Accounting,
    claims: &Claims,
    applicant: &Applicant,
    estimates: &mut Estimates<'_>,
) -> Option<Places> {
    let claim = &claims[&applicant.key];
    let agents = agents_to_search(accounting, claim);
    if applicant.needs_pieces && !lies_unused_in_pieces(accounting, claims, claim, &agents) {
        return None;
    }

    Some(choose_places(accounting, claims, claim, &agents, estimates))
}

/// The longest remaining time of a task for which a claim waits. A team's jobs do not inherit the wait behind
/// an earlier one, because a long queue would otherwise keep room idle all the time.
fn patience(claims: &Claims, claim: &Claim, now: Millis) -> Millis {
    if on(Fault::EndlessPatience) {
        return Millis(Millis::FOREVER.0 - 1);
    }

    let mut since = claim.since;
    if claim.key.id.kind == DemandKind::Job
        && let Some(served_at) = claims.served_at(claim.team())
    {
        since = since.max(served_at);
    }
    Millis(now.saturating_sub(since).0 / 2).max(PATIENCE_MIN)
}

/// The places of a claim's hold that are still suitable.
fn suitable_places(
    accounting: &Accounting,
    claim: &Claim,
    patience: Millis,
    bounds: &Quantities,
    estimates: &mut Estimates<'_>,
) -> Places {
    let mut counts = BTreeMap::<AgentIx, usize>::new();
    for agent_ix in places_of(accounting, claim) {
        *counts.entry(agent_ix).or_default() += 1;
    }

    let mut candidates = Vec::new();
    for (agent_ix, count) in counts {
        if can_take(accounting, claim, agent_ix) {
            let on_agent = candidates_on(accounting, claim, patience, agent_ix, None, estimates);
            candidates.extend(on_agent.into_iter().take(count));
        }
    }

    let mut places = Places::default();
    places.extend(candidates, claim.demand.tasks as usize, bounds);
    places
}

fn agents_to_search(accounting: &Accounting, claim: &Claim) -> Vec<AgentIx> {
    let mut agents = if claim.demand.agents.is_some() {
        named_agents(accounting, claim)
    } else {
        accounting.agents.slots.iter().map(|(agent_ix, _)| agent_ix).collect()
    };

    let start = mix(accounting.now.0) as usize % agents.len().max(1);
    agents.rotate_left(start);
    agents
        .into_iter()
        .filter(|agent_ix| can_take(accounting, claim, *agent_ix))
        .take(SEARCH_AGENTS_MAX)
        .collect()
}

/// Returns true if an agent could be offered for a task of the demand, were it empty.
fn can_take(accounting: &Accounting, claim: &Claim, agent_ix: AgentIx) -> bool {
    let demand = &claim.demand;
    let agent = &accounting.agents.slots[agent_ix];
    if !accounting.is_offerable(agent_ix) || !demand.allows(&agent.id) || !fits(&demand.size, agent.total()) {
        return false;
    }

    match accounting.eligibility(agent_ix, accounting.now).admit(claim.key.client) {
        Ok(_) => true,
        // A stack narrows its constraints to its best agent for a short time.
        Err(Refusal::Constraint) => demand.agents.is_some(),
        Err(_) => false,
    }
}

/// Keeps the suitable places of a claim, and adds places on these agents for its other tasks.
fn choose_places(
    accounting: &mut Accounting,
    claims: &Claims,
    claim: &Claim,
    agents: &[AgentIx],
    estimates: &mut Estimates<'_>,
) -> Places {
    let patience = patience(claims, claim, accounting.now);
    let bounds = quota_within_patience(accounting, claim, patience, estimates);
    let mut places = suitable_places(accounting, claim, patience, &bounds, estimates);

    let claimed = claimed_by_others(accounting, claims, claim);
    let tasks = claim.demand.tasks as usize;
    let mut candidates = Vec::new();
    let mut immediate = places.agents.len();
    for &agent_ix in agents {
        let id = &accounting.agents.slots[agent_ix].id;
        let kept = places.agents.iter().filter(|agent| *agent == id).count();
        let on_agent = candidates_on(accounting, claim, patience, agent_ix, claimed.get(id), estimates);
        for candidate in on_agent.into_iter().skip(kept) {
            immediate += usize::from(candidate.start.after == Millis::ZERO);
            candidates.push(candidate);
        }

        // After the loss of many agents, most slots wait only for the end of offers. Each forecast reads all
        // tasks of an agent, so a search for still better places would delay the leader.
        if claim.key.id.kind.is_owed() && immediate >= tasks && candidates.len() >= CANDIDATES_MIN {
            break;
        }
    }

    places.extend(candidates, tasks, &bounds);
    places
}

/// The agents of other holds, each with the amounts on which a new hold for this claim must not count.
///
/// New work can have that room only after those holds, so a hold of its own would keep more idle for nothing.
/// Younger waits do not count, because a stream of them could keep an old one from any hold.
fn claimed_by_others<'a>(
    accounting: &Accounting,
    claims: &'a Claims,
    claim: &Claim,
) -> BTreeMap<&'a AgentId, Quantities> {
    let rank = (precedence(accounting, claims, claim), claim.since);

    let mut claimed = BTreeMap::<_, Quantities>::new();
    for other in claims.held().filter(|other| other.key != claim.key) {
        let Some(hold) = &other.hold else { continue };
        let is_ahead = claim.is_new_work()
            && (hold.precedence, other.since) <= rank
            && !passes_hold(accounting, claim, other);
        for agent in &hold.places {
            let amounts = claimed.entry(agent).or_default();
            if is_ahead {
                *amounts = amounts.saturating_add(&other.demand.size);
            }
        }
    }
    claimed
}

/// Returns a candidate for each task of a claim that has room on an agent within its patience. `claimed` is
/// `None` for an agent without other holds.
fn candidates_on(
    accounting: &Accounting,
    claim: &Claim,
    patience: Millis,
    agent_ix: AgentIx,
    claimed: Option<&Quantities>,
    estimates: &mut Estimates<'_>,
) -> Vec<Candidate> {
    let agent = &accounting.agents.slots[agent_ix];
    let forecast = estimates
        .forecasts
        .entry(agent_ix)
        .or_insert_with(|| Forecast::new(agent.total(), estimates.workload.on_agent(&agent.id)));
    let starts = forecast.starts(&claim.demand, &claim.role, patience, &claimed.cloned().unwrap_or_default());

    // A client that has declined this much does not wait because of its size.
    let wanted = starts.into_iter().take_while(|start| {
        blocked_until(agent, &accounting.clients, claim.key.client, &start.place, accounting.now).is_none()
    });
    wanted.map(|start| Candidate { agent: agent.id.clone(), is_held: claimed.is_some(), start }).collect()
}

/// Returns true if a claim could start now with what plans have left over, were it on one agent.
fn lies_unused_in_pieces(
    accounting: &mut Accounting,
    claims: &Claims,
    claim: &Claim,
    agents: &[AgentIx],
) -> bool {
    let total = claim.demand.total();

    let bookings = book_others(accounting, claims, &claim.framework);
    let planned = agents.iter().filter(|agent_ix| !accounting.agents.dirty.has(agent_ix.0));
    let free = planned.map(|agent_ix| accounting.free_for(&claim.role, *agent_ix));
    let pieces: Vec<Resources> = free.filter(|free| !fits(&total, free)).collect();
    let bounds = quota_of_claim(accounting, claim);
    end_bookings(accounting, bookings);

    fits(&total, &Resources::sum(&pieces)) && excess(&total, &bounds).is_empty()
}

// Quota.

/// The most that a claim could get under its limit and the guarantees of other roles, once the tasks have
/// ended for which it waits. Resources without an entry are unlimited.
fn quota_within_patience(
    accounting: &mut Accounting,
    claim: &Claim,
    patience: Millis,
    estimates: &mut Estimates<'_>,
) -> Quantities {
    // The lists of tasks are expensive, so they are read only if their ends can change the answer.
    let total = claim.demand.total();
    let present = quota_of_claim(accounting, claim);
    let headroom = accounting.quotas.lasting_headroom().target(&accounting.kinds).unwrap_or_default();
    let may_lack_headroom = !excess(&total, &headroom).is_empty();
    if excess(&total, &present).is_empty() && !may_lack_headroom {
        return present;
    }

    let own = accounting.clients.get(claim.key.client).quota;
    let mut teams = Vec::from_iter(own.map(Some));
    if may_lack_headroom {
        teams.push(None);
    }
    for team in &teams {
        if !estimates.releases.contains_key(team) {
            estimates.releases.insert(*team, releases_of(accounting, *team, estimates.workload));
        }
    }

    let mut releases = Vec::new();
    for team in &teams {
        let is_listed_twice = |release: &Release| team.is_none() && own.is_some() && release.quota == own;
        let listed = estimates.releases[team].iter();
        releases.extend(listed.filter(|release| release.after <= patience && !is_listed_twice(release)));
    }

    book_releases(accounting, &releases, -1);
    let bounds = quota_of_claim(accounting, claim);
    book_releases(accounting, &releases, 1);
    bounds
}

fn releases_of(accounting: &mut Accounting, team: Option<QuotaIx>, workload: &dyn Workload) -> Vec<Release> {
    let name = team.map(|quota| accounting.quotas.get(quota).quota.role().as_str());
    let mut releases = Vec::new();
    for occupant in workload.of_team(name) {
        releases.push(Release {
            after: occupant.remaining,
            quota: accounting.quotas.of_role(&occupant.role),
            is_offerable: accounting
                .agents
                .find(&occupant.agent)
                .is_some_and(|agent_ix| accounting.is_offerable(agent_ix)),
            amounts: accounting.kinds.amounts_of(&occupant.resources, counts).into(),
        });
    }
    releases
}

/// Releases the quota of some work (`sign` −1), or takes it again (1).
fn book_releases(accounting: &mut Accounting, releases: &[&Release], sign: i64) {
    for release in releases {
        for (kind, amount) in &release.amounts {
            accounting.quotas.hold(release.quota, *kind, amount.wrapping_mul(sign), release.is_offerable);
        }
    }
}

//! Decides when an unanswered offer expires.
//!
//! Some schedulers keep offers on purpose. An offer that is older than
//! [`Config::offer_timeout`](crate::Config::offer_timeout) therefore expires only if it has a *competitor*: a
//! client of another framework that could get its resources or its quota. A stack does not wait that long for
//! a framework that hoards already. `accounting/responsiveness.rs` decides who gets the resources afterwards.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_types::{FrameworkId, Millis, Resource, can_handle};

use crate::{
    accounting::Accounting,
    bit_set::BitSet,
    claims::Claims,
    eligibility::{Ineligible, Refusal},
    gang_search::{Scope, offers_in_the_way},
    gangs::{FAILURES_MAX, Gangs},
    holds::{
        booking::{book_others, end_bookings},
        fit::slot_could_start,
    },
    index::{AgentIx, ClientIx},
    outstanding_offers::{OutstandingOffer, OutstandingOffers, book_in_quota},
    quota::{QuotaBounds, counts},
};

/// Maximum number of agents, and of pairs of an agent and a client, in one batch of checks. Further agents
/// wait for [`BATCH_PAUSE`].
const BATCH_AGENTS_MAX: usize = 1024;
const BATCH_PAIRS_MAX: usize = 32_768;
const BATCH_PAUSE: Millis = Millis(50);

/// A client that could get resources if offers were rescinded.
#[derive(Clone, Copy, Debug)]
struct Competitor {
    client: ClientIx,
    can_use_agent: bool,
    /// True if its limit or the guarantees are in its way. Each offer to its own team takes a part of that.
    lacks_quota: bool,
    /// True if the guarantees are in its way. An offer to any team can take a part of what they leave.
    lacks_headroom: bool,
}

/// The competition for some offers of one agent.
#[derive(Debug)]
struct Competition {
    /// The offers that have a competitor.
    wanted: Vec<OutstandingOffer>,
    competitors: Vec<Competitor>,
    /// The first end of a filter that keeps a client from being a competitor.
    filtered_until: Millis,
}

/// Removes and returns the overdue offers that have a competitor.
pub(crate) fn expire(
    accounting: &mut Accounting,
    claims: &mut Claims,
    outstanding: &mut OutstandingOffers,
    timeout: Millis,
    now: Millis,
) -> Vec<OutstandingOffer> {
    outstanding.begin_check_of_all(now);

    let mut expired = check_batch(accounting, claims, outstanding, now, timeout);
    if !accounting.quotas.is_empty()
        && end_timeouts_with(accounting, outstanding, &expired, timeout)
        && outstanding.next_batch <= now
    {
        expired.extend(check_batch(accounting, claims, outstanding, now, timeout));
    }

    // Leftovers can pass between hoarders for ever. If they reclaimed their agent each time, a quiet
    // framework could starve there.
    let mut agents = BitSet::default();
    let mut newest = 0;
    for offer in expired.iter().filter(|offer| !offer.is_leftover) {
        agents.set(offer.agent_ix.0);
        newest = offer.sequence.max(newest);
    }
    if !agents.is_empty() {
        accounting.reclaim(agents, newest, now.saturating_add(timeout));
    }
    expired
}

/// Removes and returns the offers that keep one gang from starting, if it has waited for `timeout`. The
/// offers in `expired` end anyway.
pub(crate) fn expire_for_gang(
    accounting: &mut Accounting,
    claims: &Claims,
    gangs: &mut Gangs,
    outstanding: &mut OutstandingOffers,
    timeout: Millis,
    expired: &[OutstandingOffer],
) -> Vec<OutstandingOffer> {
    if !gangs.begin_offer_check(accounting.now) {
        return Vec::new();
    }

    for _ in 0..FAILURES_MAX {
        let Some(client) = gangs.next_to_check(timeout, accounting.now) else { break };
        let framework = accounting.clients.framework_id(client).clone();
        let scope = Scope::new(claims.has_hold_for_new_work(client));

        let bookings = book_others(accounting, claims, &framework);
        let in_the_way = offers_in_the_way(accounting, gangs, client, scope, outstanding, expired);
        end_bookings(accounting, bookings);

        if let Some(offers) = in_the_way {
            for offer in &offers {
                outstanding.remove(&offer.id);
            }
            return offers;
        }
    }
    Vec::new()
}

/// Makes all offers due that a holder has received while one of its `expired` offers was running. Returns
/// true if there were any.
///
/// Quota joins the offers of different agents. If they expired in turn, a competitor would get either the
/// agent or the quota, and each would return to the holder.
fn end_timeouts_with(
    accounting: &Accounting,
    outstanding: &mut OutstandingOffers,
    expired: &[OutstandingOffer],
    timeout: Millis,
) -> bool {
    let holder = |offer: &OutstandingOffer| accounting.clients.get(offer.client).framework;
    let mut deadlines = BTreeMap::new();
    for offer in expired.iter().filter(|offer| offer.deadline <= accounting.now) {
        let latest = deadlines.entry(holder(offer)).or_insert(offer.deadline);
        *latest = offer.deadline.max(*latest);
    }
    if deadlines.is_empty() {
        return false;
    }

    let mut due = BTreeSet::new();
    for offer in outstanding.all_mut() {
        if let Some(deadline) = deadlines.get(&holder(offer))
            && offer.deadline < deadline.saturating_add(timeout)
            && offer.deadline > *deadline
        {
            offer.deadline = *deadline;
            due.insert(offer.agent_ix);
        }
    }

    for agent_ix in &due {
        outstanding.schedule(*agent_ix, accounting.now);
    }
    !due.is_empty()
}

/// Checks a batch of the agents that are due, and returns their expired offers.
fn check_batch(
    accounting: &mut Accounting,
    claims: &mut Claims,
    outstanding: &mut OutstandingOffers,
    now: Millis,
    timeout: Millis,
) -> Vec<OutstandingOffer> {
    // A check compares an agent with every client, so more clients mean fewer agents in a batch.
    let clients = accounting.clients.wanting.count().max(1) as usize;
    let mut expired = Vec::new();
    for _ in 0..(BATCH_PAIRS_MAX / clients).clamp(1, BATCH_AGENTS_MAX) {
        let Some(agent_ix) = outstanding.first_due(now) else {
            return expired;
        };
        let next = check_offers_of(accounting, claims, outstanding, agent_ix, timeout, &mut expired);
        outstanding.schedule(agent_ix, next.max(now.saturating_add(BATCH_PAUSE)));
    }

    outstanding.next_batch = now.saturating_add(BATCH_PAUSE);
    expired
}

/// Adds the expired offers of an agent to `expired`. Returns the time of the agent's next check.
fn check_offers_of(
    accounting: &mut Accounting,
    claims: &mut Claims,
    outstanding: &mut OutstandingOffers,
    agent_ix: AgentIx,
    timeout: Millis,
    expired: &mut Vec<OutstandingOffer>,
) -> Millis {
    let now = accounting.now;
    let mut offers = outstanding.of_agent(agent_ix);

    // Not every event that creates a competitor triggers a check: quota may grow, or a task of this agent may
    // end.
    let after_timeout = now.saturating_add(timeout);
    let deadlines = offers.iter().map(|offer| offer.deadline);
    let next = deadlines.filter(|deadline| *deadline > now).fold(after_timeout, Millis::min);

    // A holder's newer offers of the agent expire too. Otherwise a competitor would only ever see parts of
    // the agent.
    let holder = |offer: &OutstandingOffer| accounting.clients.get(offer.client).framework;
    let overdue: BTreeSet<_> = offers.iter().filter(|offer| offer.deadline <= now).map(holder).collect();
    let clients = if overdue.is_empty() {
        // A stack may get its agents one by one, and each would cost it another timeout.
        offers.retain(|offer| accounting.clients.hoarding.has(offer.client.0));
        if offers.is_empty() {
            return next;
        }
        wanting_stacks(accounting)
    } else {
        offers.retain(|offer| overdue.contains(&holder(offer)));
        accounting.clients.wanting.clone()
    };

    let Competition { wanted, competitors, filtered_until } =
        competition(accounting, claims, agent_ix, offers, &clients);
    if wanted.is_empty() {
        return next.min(filtered_until);
    }

    // The next plan may split the resources among clients that do not use them, again and again.
    for competitor in competitors {
        claims.mark_kept_waiting(competitor.client);
    }

    // A competitor stays blocked until the tick after the end of its filter.
    accounting.agents.slots[agent_ix].blocked.clear_all();
    for offer in wanted {
        outstanding.remove(&offer.id);
        accounting.clients.note_expiry(offer.client);
        expired.push(offer);
    }
    next
}

fn wanting_stacks(accounting: &Accounting) -> BitSet {
    let mut stacks = BitSet::default();
    for client in accounting.clients.wanting.ones().map(ClientIx) {
        if accounting.clients.view_of(client).is_some_and(|view| view.is_built_in) {
            stacks.set(client.0);
        }
    }
    stacks
}

/// Finds the `offers` that one of `clients` could use if all of them were rescinded.
fn competition(
    accounting: &mut Accounting,
    claims: &Claims,
    agent_ix: AgentIx,
    mut offers: Vec<OutstandingOffer>,
    clients: &BitSet,
) -> Competition {
    let mut filtered_until = Millis::FOREVER;
    let framework = |client: ClientIx| accounting.clients.get(client).framework;
    let is_other =
        |client: &ClientIx| offers.iter().any(|offer| framework(offer.client) != framework(*client));
    let mut competitors: Vec<Competitor> =
        clients.ones().map(ClientIx).filter(is_other).map(|client| quota_needs(accounting, client)).collect();
    if competitors.is_empty() {
        return Competition { wanted: Vec::new(), competitors, filtered_until };
    }

    // Pretend that the offers are rescinded: their resources are free, and their quota is released.
    let interval = accounting.agents.interval;
    let spare = accounting.quotas.spare();
    let agent = &mut accounting.agents.slots[agent_ix];
    agent.begin_interval(interval);
    let mut resources = agent.free_resources();
    for offer in &offers {
        resources += &offer.resources.without_allocation().non_shared();
    }
    let free_resources = accounting.kinds.free_resources(resources, &accounting.config.min_allocatable);
    book_in_quota(accounting, &offers, -1);
    let frees_headroom = accounting.quotas.has_more_spare_than(&spare);

    // Keep the clients that would gain resources or quota. One that has declined this agent may need the
    // quota for another.
    let next_tick = accounting.config.tick(accounting.round.saturating_add(1));
    let eligibility = accounting.eligibility(agent_ix, accounting.now);
    let is_offerable = accounting.is_offerable(agent_ix);
    competitors.retain_mut(|competitor| {
        match eligibility.in_any_stage(competitor.client, &free_resources) {
            Err(Ineligible { refusal: Refusal::Refused { until }, .. }) => {
                filtered_until = filtered_until.min(until);
            }
            Err(Ineligible { refusal: Refusal::JustDeclined, .. }) => {
                filtered_until = filtered_until.min(next_tick);
            }
            result => {
                let has_slot = claims
                    .of(competitor.client)
                    .any(|claim| slot_could_start(accounting, claim, agent_ix, &free_resources.resources));
                competitor.can_use_agent = is_offerable && (result.is_ok() || has_slot);
            }
        }

        competitor.lacks_headroom &= frees_headroom;
        competitor.can_use_agent || competitor.lacks_quota
    });

    // The offers are still outstanding, so they take their quota again.
    book_in_quota(accounting, &offers, 1);

    offers.retain(|offer| competitors.iter().any(|competitor| is_wanted_by(accounting, offer, competitor)));
    Competition { wanted: offers, competitors, filtered_until }
}

/// Determines whether quota keeps a client from getting resources on any agent.
fn quota_needs(accounting: &Accounting, client: ClientIx) -> Competitor {
    let competitor = Competitor { client, can_use_agent: false, lacks_quota: false, lacks_headroom: false };
    if accounting.quotas.is_empty() || accounting.agents.withheld_for_quota.is_empty() {
        return competitor;
    }

    let entry = accounting.clients.get(client);
    let own = accounting.clients.view_of(client).and_then(|view| view.min_allocatable.get(&entry.role));
    let minimum = own.map_or(&accounting.config.min_allocatable[..], |own| &own[..]);
    let is_short = |room: QuotaBounds| {
        room.limit.iter().chain(&room.headroom).any(|(_, left)| *left == 0)
            || room.is_short_of(&accounting.kinds, minimum)
    };

    let room = accounting.quotas.room_with_guarantee(entry.quota, |_| 0);
    let headroom = QuotaBounds { headroom: room.headroom.clone(), ..QuotaBounds::default() };
    Competitor { lacks_quota: is_short(room), lacks_headroom: is_short(headroom), ..competitor }
}

fn is_wanted_by(accounting: &Accounting, offer: &OutstandingOffer, competitor: &Competitor) -> bool {
    let holder = accounting.clients.get(offer.client);
    let client = accounting.clients.get(competitor.client);
    let Some(view) = accounting.clients.view_of(competitor.client) else { return false };
    if holder.framework == client.framework {
        return false;
    }

    let fits = |resource: &Resource| {
        !resource.shared
            && resource.is_allocatable_to(&client.role)
            && can_handle(view.capabilities, resource)
    };
    let can_use_resources = competitor.can_use_agent && offer.resources.iter().any(fits);
    can_use_resources || keeps_quota_from(accounting, offer, competitor)
}

fn keeps_quota_from(accounting: &Accounting, offer: &OutstandingOffer, competitor: &Competitor) -> bool {
    let shares_quota =
        accounting.clients.get(offer.client).quota == accounting.clients.get(competitor.client).quota;
    let needs_quota = competitor.lacks_headroom || (competitor.lacks_quota && shares_quota);
    needs_quota && offer.resources.iter().any(counts)
}

/// Returns the other frameworks whose outstanding offers of an agent `client` is waiting for.
pub(crate) fn holders_before(
    accounting: &mut Accounting,
    claims: &Claims,
    outstanding: &OutstandingOffers,
    client: ClientIx,
    agent_ix: AgentIx,
) -> Vec<FrameworkId> {
    let mut offers = outstanding.of_agent(agent_ix);
    offers.retain(|offer| {
        accounting.clients.get(offer.client).framework != accounting.clients.get(client).framework
    });
    let wanted = competition(accounting, claims, agent_ix, offers, &BitSet::only(client.0)).wanted;

    let holders: BTreeSet<_> =
        wanted.iter().map(|offer| accounting.clients.get(offer.client).framework).collect();
    holders.into_iter().map(|holder| accounting.clients.frameworks[holder].id.clone()).collect()
}

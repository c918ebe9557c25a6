//! Selects the client (a framework in one of its roles) that gets the next offer of an agent.
//!
//! `pick_guaranteed` serves the roles with unmet guarantees, and `pick` serves all roles. Both take the first
//! client in the policy's order that can get a part of the agent's `remainder`: the free resources that this
//! plan has not offered yet.
//!
//! Ordering and checking clients is expensive, so `pick` first excludes clients with bit sets:
//!
//! - `blocked`: the clients that could get nothing from this agent. They are skipped until something changes.
//! - `exhausted`: the clients whose remaining quota limit is below the minimum offer.
//! - `no_headroom`: the unmet guarantees leave less than the minimum offer. This excludes all clients without
//!   a minimum of their own.
//!
//! Quota can change while the agent stays the same, so it never blocks a client. Instead, the agent is marked
//! `withheld_for_quota`, and is visited again when quota may allow more.
//!
//! An *idle* client declines resources and uses none. All others are *busy*.

use std::{cmp::Reverse, collections::BinaryHeap};

use mesarch_types::{Resource, Resources};

use crate::{
    accounting::Accounting,
    allocation_cycle::{AgentRemainder, AllocationCycle},
    bit_set::BitSet,
    eligibility::OfferableResources,
    index::{AgentIx, ClientIx, NodeIx, QuotaIx, Slot},
    resource_kinds::{FreeResources, ResourceTraits},
    role_tree::AgentRanking,
};

/// Maximum number of candidates to sort. With more candidates, the role tree is walked in order instead.
const SORTED_MAX: u32 = 16;

/// Returns the first client in order among roles with unmet guarantees, with its resources. With a `group`,
/// only its clients count. The `excluded` clients never count.
pub(crate) fn pick_guaranteed(
    accounting: &Accounting,
    remainder: &AgentRemainder,
    group: Option<&BitSet>,
    excluded: &BitSet,
    cycle: &AllocationCycle,
) -> Option<(ClientIx, OfferableResources)> {
    let ranking = accounting.ranking_of(remainder.agent_ix, cycle.seed);
    // All roles with quota are top-level roles and therefore siblings, so their sort keys are comparable.
    let unmet = cycle
        .guaranteed
        .iter()
        .filter(|(quota, _)| accounting.quotas.has_unmet_guarantee_of(*quota))
        .map(|(quota, node)| (accounting.tree.sort_key_in(*node, &ranking), *node, *quota));

    let eligibility = accounting.eligibility(remainder.agent_ix, cycle.now);
    let blocked = &accounting.agents.slots[remainder.agent_ix].blocked;
    let serve = |node: NodeIx, quota: QuotaIx| {
        accounting.tree.first(node, &ranking, &mut |client: ClientIx| {
            let is_excluded = blocked.has(client.0) || excluded.has(client.0);
            if is_excluded || group.is_some_and(|group| !group.has(client.0)) {
                return None;
            }
            Some((
                client,
                eligibility.guaranteed_offerable_to(client, quota, &remainder.free_resources).ok()?,
            ))
        })
    };

    let (first, node, quota) = unmet.clone().min()?;
    if let Some(picked) = serve(node, quota) {
        return Some(picked);
    }

    // The first role rarely gets nothing, so the other roles are only sorted here.
    let mut others: BinaryHeap<_> = unmet.filter(|(key, ..)| *key > first).map(Reverse).collect();
    while let Some(Reverse((_, node, quota))) = others.pop() {
        if let Some(picked) = serve(node, quota) {
            return Some(picked);
        }
    }
    None
}

/// Roles with unmet guarantees in which at least one client wants offers.
pub(crate) fn guaranteed_roles(accounting: &Accounting) -> Vec<(QuotaIx, NodeIx)> {
    let mut roles = Vec::new();
    for (quota, role) in accounting.quotas.unmet() {
        if let Some(node) = accounting.tree.role_node(role.as_str())
            && accounting.tree.wanting(node) > 0
        {
            roles.push((quota, node));
        }
    }
    roles
}

/// Returns the first client in order that can get resources, with these resources. With a `group`, only its
/// clients count. The `excluded` clients never count.
pub(crate) fn pick(
    accounting: &mut Accounting,
    remainder: &AgentRemainder,
    group: Option<&BitSet>,
    excluded: &BitSet,
    cycle: &mut AllocationCycle,
) -> Option<(ClientIx, OfferableResources)> {
    update_candidates(accounting, remainder.agent_ix, &remainder.free_resources.traits, excluded, cycle);
    if let Some(group) = group {
        cycle.candidates.intersect(group);
    }
    pick_busy_first(accounting, remainder, cycle)
}

/// Like [`pick_candidate`]. If a client has declined resources of the agent in this interval, idle clients
/// come last.
fn pick_busy_first(
    accounting: &mut Accounting,
    remainder: &AgentRemainder,
    cycle: &mut AllocationCycle,
) -> Option<(ClientIx, OfferableResources)> {
    if accounting.agents.slots[remainder.agent_ix].declined.is_empty() {
        return pick_candidate(accounting, remainder, cycle);
    }

    let mut idle = cycle.candidates.clone();
    idle.intersect(&accounting.clients.idle);
    cycle.candidates.subtract(&idle);
    let busy = pick_candidate(accounting, remainder, cycle);
    if busy.is_some() || accounting.idle_rate_limit.available(cycle.now) == 0 {
        return busy;
    }

    cycle.candidates = idle;
    let picked = pick_candidate(accounting, remainder, cycle)?;
    accounting.idle_rate_limit.spend(1);
    Some(picked)
}

/// Returns the first candidate in order that can get resources.
///
/// If the agent has not yet given anything in this plan, clients without a match are blocked, and are skipped
/// until something changes.
fn pick_candidate(
    accounting: &mut Accounting,
    remainder: &AgentRemainder,
    cycle: &mut AllocationCycle,
) -> Option<(ClientIx, OfferableResources)> {
    let agent_ix = remainder.agent_ix;
    let free_resources = &remainder.free_resources;
    let count = cycle.candidates.count_to(SORTED_MAX + 1);
    if count == 0 {
        return None;
    }

    let eligibility = accounting.eligibility(agent_ix, cycle.now);
    let ranking = accounting.ranking_of(agent_ix, cycle.seed);
    let candidates = &cycle.candidates;
    let newly_blocked = &mut cycle.newly_blocked;
    let mut withheld = false;
    let mut serve = |client: ClientIx| {
        if !candidates.has(client.0) {
            return None;
        }
        match eligibility.offerable_to(client, free_resources) {
            Ok(offerable) => return Some((client, offerable)),
            // Quota can change without a change of the agent, so this client must not be blocked.
            Err(ineligible) if ineligible.withheld => withheld = true,
            Err(_) => newly_blocked.push(client),
        }
        None
    };

    let picked = if count <= SORTED_MAX {
        sorted(accounting, candidates, &ranking).into_iter().find_map(&mut serve)
    } else {
        first_of(accounting, free_resources, &ranking, &mut serve)
    };

    if withheld {
        accounting.agents.withheld_for_quota.set(agent_ix.0);
    }
    if remainder.is_untouched && !cycle.newly_blocked.is_empty() {
        accounting.agents.slots[agent_ix]
            .block(cycle.newly_blocked.iter().copied(), &free_resources.resources);
    }
    cycle.newly_blocked.clear();
    picked
}

/// Collects the clients that may get an offer, using bit sets only.
fn update_candidates(
    accounting: &mut Accounting,
    agent_ix: AgentIx,
    traits: &ResourceTraits,
    excluded: &BitSet,
    cycle: &mut AllocationCycle,
) {
    let candidates = &mut cycle.candidates;
    candidates.assign_difference(&accounting.clients.wanting, &accounting.agents.slots[agent_ix].blocked);
    candidates.subtract(excluded);
    if traits.all_revocable {
        candidates.intersect(&accounting.clients.accept_revocable);
    }
    if !traits.meets_min_offer {
        candidates.intersect(&accounting.clients.with_own_minimum);
    }

    // Exhausted quota only excludes a client if nothing is reserved, revocable or shared.
    if !traits.is_offerable_to_all || accounting.quotas.is_empty() {
        return;
    }
    let before = candidates.count();
    if cycle.no_headroom {
        candidates.intersect(&accounting.clients.with_own_minimum);
    } else {
        candidates.subtract(&cycle.exhausted);
    }
    if candidates.count() < before {
        accounting.agents.withheld_for_quota.set(agent_ix.0);
    }
}

fn sorted(accounting: &Accounting, candidates: &BitSet, ranking: &AgentRanking<'_>) -> Vec<ClientIx> {
    let mut sorted: Vec<ClientIx> = candidates.ones().map(ClientIx::new).collect();
    let leaf = |client: &ClientIx| accounting.clients.get(*client).leaf;
    sorted.sort_unstable_by(|left, right| accounting.tree.compare(leaf(left), leaf(right), ranking));
    sorted
}

/// Returns the first client in order for which `serve` returns a result. If all resources are reserved, only
/// the subtrees of the roles with reservations are searched.
fn first_of<T>(
    accounting: &Accounting,
    free_resources: &FreeResources,
    ranking: &AgentRanking<'_>,
    serve: &mut impl FnMut(ClientIx) -> Option<T>,
) -> Option<T> {
    let is_unreserved = |(resource, _): (&Resource, u32)| resource.reservations.is_empty();
    if free_resources.resources.iter_counted().any(is_unreserved) {
        return accounting.tree.first(accounting.tree.root(), ranking, serve);
    }

    let mut visited = Vec::new();
    for role in free_resources.resources.iter_counted().filter_map(|(resource, _)| resource.reserved_role()) {
        if visited.contains(&role) {
            continue;
        }
        visited.push(role);

        if let Some(node) = accounting.tree.role_node(role.as_str())
            && let Some(found) = accounting.tree.first(node, ranking, serve)
        {
            return Some(found);
        }
    }
    None
}

/// Returns true if a client that precedes `own` could get this room. With a `guarantee`, only the clients of
/// its role count. Clients that only decline or keep their offers do not count, because a gang may never find
/// all its agents past them. Neither do the `excluded` clients.
pub(crate) fn is_wanted_earlier(
    accounting: &mut Accounting,
    own: ClientIx,
    agent_ix: AgentIx,
    room: Resources,
    guarantee: Option<QuotaIx>,
    excluded: &BitSet,
) -> bool {
    let mut rivals = accounting.preferred(agent_ix).unwrap_or_else(|| accounting.clients.wanting.clone());
    rivals.subtract(&accounting.clients.idle);
    rivals.subtract(excluded);
    if let Some(quota) = guarantee {
        rivals.intersect(accounting.quotas.clients(quota));
    }

    let interval = accounting.agents.interval;
    accounting.agents.slots[agent_ix].begin_interval(interval);
    let room = accounting.kinds.free_resources(room, &accounting.config.min_allocatable);
    let eligibility = accounting.eligibility(agent_ix, accounting.now);
    let ranking = accounting.ranking_of(agent_ix, accounting.seed());
    let first = accounting.tree.first(accounting.tree.root(), &ranking, &mut |client: ClientIx| {
        let is_rival = rivals.has(client.0) && eligibility.in_any_stage(client, &room).is_ok();
        if is_rival || client == own { Some(client) } else { None }
    });
    first.is_some_and(|first| first != own)
}

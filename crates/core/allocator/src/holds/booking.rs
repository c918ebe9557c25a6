//! Lets the holds that wait count as used, for the duration of a plan or a query.

use mesarch_fault_injection::{Fault, on};
use mesarch_types::{FrameworkId, Quantities, Resources};

use super::fit::{bounds_of_claim, places_of};
use crate::{
    accounting::Accounting,
    claims::{Claim, ClaimKey, Claims},
    eligibility::sum_of,
    index::{AgentIx, ClientIx},
    quota::{QuotaBounds, counts},
    resource_kinds::Amount,
    room::{excess, fixed_ports, take_up_to},
};

/// The amounts that one hold adds to the accounting.
#[derive(Debug)]
pub(crate) struct HoldBooking {
    client: ClientIx,
    /// The free resources that it takes on each agent.
    room: Vec<(AgentIx, Resources)>,
    /// The whole hold, which counts in shares.
    share: Vec<Amount>,
    /// The unreserved part that is free already. It is no headroom for guarantees.
    gathered: Vec<Amount>,
    /// The part that the role's guarantee covers. It needs no headroom elsewhere.
    guaranteed: Vec<Amount>,
    /// The rest, without the quota that its slots own anyway. It counts only for the limit, so that it cannot
    /// use up a guarantee that other slots own.
    kept: Vec<Amount>,
}

/// Books the holds of all frameworks but `except`, outside of a plan.
pub(crate) fn book_others(
    accounting: &mut Accounting,
    claims: &Claims,
    except: &FrameworkId,
) -> Vec<HoldBooking> {
    book_all(accounting, claims, &claims.holds_in_order(|claim| claim.framework != *except))
}

/// Books the holds of these claims in order, and updates the ranks.
pub(crate) fn book_all(accounting: &mut Accounting, claims: &Claims, keys: &[ClaimKey]) -> Vec<HoldBooking> {
    let bookings = keys.iter().map(|key| book_hold(accounting, &claims[key])).collect();
    accounting.refresh_order();
    bookings
}

/// Ends the last bookings of a plan or a query.
pub(crate) fn end_bookings(accounting: &mut Accounting, bookings: Vec<HoldBooking>) {
    unbook_all(accounting, bookings);
    accounting.put_back_all();
}

/// Undoes bookings, and updates the ranks.
pub(crate) fn unbook_all(accounting: &mut Accounting, bookings: Vec<HoldBooking>) {
    for booking in bookings {
        accounting.tree.subtract_held(accounting.clients.get(booking.client).leaf, &booking.share);
        book_hold_in_quota(accounting, &booking, -1);
        for (agent_ix, room) in &booking.room {
            accounting.put_back(*agent_ix, room);
        }
    }
    accounting.refresh_order();
}

/// Books the hold of a claim. The caller must update the ranks.
pub(crate) fn book_hold(accounting: &mut Accounting, claim: &Claim) -> HoldBooking {
    let client = claim.key.client;
    let mut booking = HoldBooking {
        client,
        room: Vec::new(),
        share: Vec::new(),
        gathered: Vec::new(),
        guaranteed: Vec::new(),
        kept: Vec::new(),
    };
    let mut charged = Quantities::default();
    let mut granted = Quantities::default();

    let may_gather = may_gather(accounting, claim);
    for agent_ix in places_of(accounting, claim).into_iter().take(claim.open_tasks()) {
        let free = accounting.free_for(&claim.role, agent_ix);
        let mut gathered = &take_up_to(&claim.demand.size, &free) + &fixed_ports(&claim.demand, &free);
        if !may_gather {
            // No other team could use the role's reservations.
            gathered = gathered.filter(|resource| resource.reserved_role().is_some());
        }
        let gathered = beside_guarantees(accounting, claim, gathered, &booking.gathered);

        accounting.kinds.amounts(&gathered, &mut booking.gathered, counts);
        for (name, amount) in claim.demand.size.iter() {
            booking.share.push((accounting.kinds.number(name), amount.0));
        }
        let reserved = gathered.filter(|resource| resource.reserved_role().is_some()).quantities();
        charged = charged.saturating_add(&claim.demand.size.saturating_sub(&reserved));
        granted = granted.saturating_add(&claim.demand.granted);

        accounting.set_aside(agent_ix, &gathered);
        accounting.booked_agents.set(agent_ix.0);
        booking.room.push((agent_ix, gathered));
    }

    if let Some(quota) = accounting.clients.get(client).quota {
        for (name, _) in claim.demand.size.iter() {
            let kind = accounting.kinds.number(name);
            let amount = charged.get(name).0;
            let granted = granted.get(name).0;
            let guaranteed = accounting.quotas.get(quota).usable_guarantee(kind, granted).min(amount);
            booking.guaranteed.push((kind, guaranteed));
            booking.kept.push((kind, amount.saturating_sub(guaranteed).saturating_sub(granted)));
        }
    }

    accounting.tree.replace_held(accounting.clients.get(client).leaf, &booking.share);
    book_hold_in_quota(accounting, &booking, 1);
    booking
}

/// Returns false for work that the limit of its role would not let start, even if it had the room.
///
/// Such a hold first gathers quota. Any room would stay idle until a task of the role ends.
fn may_gather(accounting: &Accounting, claim: &Claim) -> bool {
    let demand = &claim.demand;
    let quota = accounting.clients.get(claim.key.client).quota;
    if demand.kind.is_owed() || quota.is_none() || on(Fault::GatherBeyondLimit) {
        return true;
    }

    // Reservations are a part of the role's consumption already.
    let mut needed = demand.total().saturating_sub(&demand.granted);
    for agent_ix in places_of(accounting, claim) {
        let free = take_up_to(&demand.size, &accounting.free_for(&claim.role, agent_ix));
        needed = needed.saturating_sub(&free.filter(|resource| !counts(resource)).quantities());
    }
    needed = needed.saturating_sub(&awaited_from_team(accounting, claim));

    let limit = QuotaBounds { headroom: Default::default(), ..accounting.quotas.room(quota) };
    excess(&needed, &limit.target(&accounting.kinds).unwrap_or_default()).is_empty()
}

/// The room that a hold lacks, as far as its own team uses that much on its agents. The end of that work
/// returns both room and quota.
///
/// The team's backfill would otherwise keep the hold from gathering. Other teams would take the rest of the
/// room, which delays the expected start, and so allows more backfill.
fn awaited_from_team(accounting: &Accounting, claim: &Claim) -> Quantities {
    let is_of_team = |client: ClientIx| accounting.clients.get(client).role.top_level() == claim.team();

    let mut awaited = Quantities::default();
    for places in places_of(accounting, claim).chunk_by(AgentIx::eq) {
        let wanted =
            places.iter().fold(Quantities::default(), |sum, _| sum.saturating_add(&claim.demand.size));
        let lacking = wanted.saturating_sub(&accounting.free_for(&claim.role, places[0]).quantities());

        let holders = accounting.agents.slots[places[0]].holders.iter();
        let of_team = holders.filter(|holder| is_of_team(holder.client)).map(|holder| &holder.held);
        awaited = awaited.saturating_add(&Quantities::min(&lacking, &Resources::sum(of_team).quantities()));
    }
    awaited
}

/// The part of `free` that a hold can gather without the headroom for the guarantees of other roles. The hold
/// could never use that headroom. `earlier` has the amounts in the hold's other places.
fn beside_guarantees(
    accounting: &Accounting,
    claim: &Claim,
    free: Resources,
    earlier: &[Amount],
) -> Resources {
    let mut room = QuotaBounds { limit: Default::default(), ..bounds_of_claim(accounting, claim) };
    for (kind, spare) in &mut room.headroom {
        *spare = spare.saturating_sub(sum_of(earlier, *kind)).max(0);
    }

    let Some(bounds) = room.target(&accounting.kinds) else { return free };
    let countable = free.filter(counts);
    free.saturating_sub(&countable).saturating_add(&countable.shrink_to_limits(&bounds))
}

/// Takes the quota of a hold (`sign` 1), or releases it (−1).
fn book_hold_in_quota(accounting: &mut Accounting, booking: &HoldBooking, sign: i64) {
    for (kind, amount) in &booking.gathered {
        accounting.quotas.give(None, *kind, amount.wrapping_mul(sign));
    }

    let Some(quota) = accounting.clients.get(booking.client).quota else { return };
    for (kind, amount) in &booking.guaranteed {
        accounting.quotas.consume(quota, *kind, amount.wrapping_mul(sign));
    }
    for (kind, amount) in &booking.kept {
        accounting.quotas.keep(quota, *kind, amount.wrapping_mul(sign));
    }
}

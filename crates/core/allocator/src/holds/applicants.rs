//! Selects the claims that a review looks at: the holds to check, and the claims that may get a hold.

use std::collections::BTreeSet;

use mesarch_types::{HoldPrecedence, Millis};

use super::fit::places_of;
use crate::{
    accounting::Accounting,
    claims::{Claim, ClaimKey, Claims, Starts},
    index::ClientIx,
};

/// Wait after which new work can get a hold. An unanswered offer ends a hold after the same time.
pub(super) const HOLD_AFTER: Millis = Millis::from_secs(10);
/// Maximum number of searches in one review.
const SEARCHES_MAX: usize = 32;
/// Number of agents after which the checks of a review end, and likewise its searches. The remaining claims
/// take their turns in later reviews.
const VISITS_PER_REVIEW: usize = 2048;

/// A claim that has waited long enough for a hold.
pub(super) struct Applicant {
    pub(super) key: ClaimKey,
    pub(super) precedence: HoldPrecedence,
    /// True if the claim gets a hold only if enough lies unused in pieces.
    pub(super) needs_pieces: bool,
    next_search: Millis,
}

/// Finds the claims that work of a later client has overtaken: a smaller task, or a hold of any size.
pub(super) fn overtaken(accounting: &Accounting, claims: &Claims, starts: &Starts) -> Vec<ClaimKey> {
    let mut overtaken = Vec::new();
    if starts.least_sizes.is_empty() && starts.served_holds.is_empty() {
        return overtaken;
    }

    for claim in claims.all().filter(|claim| !claim.is_overtaken) {
        let precedes = |other: &ClientIx| accounting.compare_clients(claim.key.client, *other).is_lt();
        if starts.served_holds.iter().any(precedes) || has_lost_to_smaller(accounting, claim, starts) {
            overtaken.push(claim.key.clone());
        }
    }
    overtaken
}

/// Returns true if a later client has launched a task that is smaller than the claim.
///
/// A task that is as large has not won by its size: its own launch may have moved its client back in the
/// order. Any task can take a fixed port.
fn has_lost_to_smaller(accounting: &Accounting, claim: &Claim, starts: &Starts) -> bool {
    let own = claim.key.client;
    let total = claim.demand.total();
    let sizes = starts.least_sizes.iter();
    let mut smaller = sizes.filter(|(_, size)| !size.contains(&total) || !claim.demand.ports.is_empty());

    // A stack can overtake its own slot. Any other framework launches only in offers that meet its demand.
    smaller.any(|(other, _)| {
        if *other == own {
            accounting.clients.is_stack(own)
        } else {
            accounting.compare_clients(own, *other).is_le()
        }
    })
}

/// The holds that this review checks. Between the regular reviews, these are the holds of new work on changed
/// agents.
pub(super) fn holds_to_check(accounting: &Accounting, claims: &Claims, is_regular: bool) -> Vec<ClaimKey> {
    let has_changed = |claim: &Claim| {
        claim.is_new_work()
            && places_of(accounting, claim).iter().any(|agent_ix| accounting.agents.dirty.has(agent_ix.0))
    };
    let mut holds: Vec<_> = claims.held().filter(|claim| is_regular || has_changed(claim)).collect();
    holds.sort_by_key(|claim| claim.checked_at);

    let mut visits = 0;
    let mut due = Vec::new();
    for claim in holds {
        if visits < VISITS_PER_REVIEW {
            visits += claim.places().len();
            due.push(claim.key.clone());
        }
    }
    due
}

/// The claims for which this review searches agents, in order. Between the regular reviews, these are only
/// owed slots.
pub(super) fn applicants(accounting: &Accounting, claims: &Claims, is_regular: bool) -> Vec<Applicant> {
    let mut applicants: Vec<_> = if is_regular {
        claims.all().filter_map(|claim| applicant(accounting, claims, claim)).collect()
    } else {
        claims.owed().filter_map(|claim| applicant(accounting, claims, claim)).collect()
    };

    let in_order = |left: &Applicant, right: &Applicant| {
        left.precedence
            .cmp(&right.precedence)
            .then_with(|| accounting.compare_clients(left.key.client, right.key.client))
    };
    let turn = |applicant: &Applicant| (applicant.next_search, applicant.needs_pieces);
    applicants.sort_by(|left, right| turn(left).cmp(&turn(right)).then_with(|| in_order(left, right)));

    let mut visits = 0;
    let mut due = Vec::new();
    for applicant in applicants.into_iter().take(SEARCHES_MAX) {
        let named = claims[&applicant.key].demand.agents.as_ref();
        if visits < VISITS_PER_REVIEW {
            visits += named.map_or(accounting.agents.slots.count(), BTreeSet::len);
            due.push(applicant);
        }
    }
    due.sort_by(in_order);
    due
}

fn applicant(accounting: &Accounting, claims: &Claims, claim: &Claim) -> Option<Applicant> {
    let has_waited = claim.key.id.kind.is_owed() || accounting.now.saturating_sub(claim.since) >= HOLD_AFTER;
    let may_search = has_waited
        && claim.lacks_places(accounting.now)
        && !accounting.clients.hoarding.has(claim.key.client.0);
    if !may_search || !claims.team_may_hold(claim) {
        return None;
    }

    let precedence = precedence(accounting, claims, claim);
    let needs_pieces = precedence == HoldPrecedence::Ordinary && !claim.is_overtaken;
    Some(Applicant { key: claim.key.clone(), precedence, needs_pieces, next_search: claim.next_search })
}

/// The precedence that a new hold of this claim would have.
pub(super) fn precedence(accounting: &Accounting, claims: &Claims, claim: &Claim) -> HoldPrecedence {
    if claim.key.id.kind.is_owed() {
        return HoldPrecedence::Owed;
    }

    // The team's other hold has its part of the guarantee. Otherwise, small tasks could always pass it.
    let is_of_team =
        |other: &&Claim| other.key != claim.key && other.is_new_work() && other.team() == claim.team();
    let mut total = claim.demand.total();
    for other in claims.held().filter(is_of_team) {
        total = total.saturating_add(&other.demand.total());
    }

    if accounting.guarantee_covers(claim.key.client, &total) {
        HoldPrecedence::Guarantee
    } else {
        HoldPrecedence::Ordinary
    }
}

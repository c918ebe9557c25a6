//! Ends the holds whose agents are no longer suitable, and grants holds to claims that wait only because of
//! their size.
//!
//! This module records in the book what the other stages of a review find. It does so after each claim,
//! because a hold changes the search of the next claim.

use mesarch_types::{Hold, HoldPrecedence, Millis};

use super::{
    applicants::{Applicant, HOLD_AFTER, applicants, holds_to_check, overtaken},
    choice::Places,
    fit::places_of,
    forecast::Workload,
    search::{Estimates, new_places, remaining_places},
};
use crate::{
    accounting::Accounting,
    claims::{ClaimKey, Claims},
};

/// Delay after a search that has not led to a complete hold.
const SEARCH_INTERVAL: Millis = Millis::from_secs(5);

/// Runs one review, at the time of the accounting.
pub(crate) fn review(accounting: &mut Accounting, claims: &mut Claims, workload: &dyn Workload) {
    accounting.refresh_order();
    let is_regular = claims.begin_review(accounting.now);
    if is_regular {
        let starts = claims.take_starts();
        for key in overtaken(accounting, claims, &starts) {
            claims.mark_overtaken(&key);
        }
        claims.record_long_waits(HOLD_AFTER, accounting.now);
        claims.forget_served_teams();
    }

    let mut estimates = Estimates::new(workload);
    for key in holds_to_check(accounting, claims, is_regular) {
        check_hold(accounting, claims, &key, &mut estimates);
    }
    for applicant in applicants(accounting, claims, is_regular) {
        try_grant(accounting, claims, &applicant, &mut estimates);
    }

    // The expected starts and the order have changed, so more claims may pass a hold.
    if is_regular && claims.has_passing() && claims.has_holds() {
        accounting.revisit_booked_agents();
    }
}

fn check_hold(
    accounting: &mut Accounting,
    claims: &mut Claims,
    key: &ClaimKey,
    estimates: &mut Estimates<'_>,
) {
    let claim = &claims[key];
    if claim.open_tasks() == 0 {
        // The offer may never expire, and the hold bars those of its team.
        if accounting.now >= claim.offered_at.saturating_add(HOLD_AFTER) {
            set_hold(accounting, claims, key, None);
        }
        return;
    }

    let precedence = claim.hold.as_ref().map_or(HoldPrecedence::Ordinary, |hold| hold.precedence);
    let places = remaining_places(accounting, claims, claim, estimates);
    put_places(accounting, claims, key, precedence, places);
}

fn try_grant(
    accounting: &mut Accounting,
    claims: &mut Claims,
    applicant: &Applicant,
    estimates: &mut Estimates<'_>,
) {
    let key = &applicant.key;
    if !claims.team_may_hold(&claims[key]) {
        return;
    }

    if let Some(places) = new_places(accounting, claims, applicant, estimates) {
        put_places(accounting, claims, key, applicant.precedence, places);
    }
    claims.delay_search(key, accounting.now.saturating_add(SEARCH_INTERVAL));
}

/// Lets a hold begin, go on or end. New work needs places for all its tasks.
fn put_places(
    accounting: &mut Accounting,
    claims: &mut Claims,
    key: &ClaimKey,
    precedence: HoldPrecedence,
    mut places: Places,
) {
    let now = accounting.now;
    claims.note_check(key, now.saturating_add(places.after), now);

    let claim = &claims[key];
    let least = if claim.is_new_work() { claim.demand.tasks as usize } else { 1 };
    let since = claim.hold.as_ref().map_or(now, |hold| hold.since);
    places.agents.sort();
    let hold = if places.agents.len() >= least {
        Some(Hold { precedence, places: places.agents, since })
    } else {
        None
    };
    set_hold(accounting, claims, key, hold);
}

fn set_hold(accounting: &mut Accounting, claims: &mut Claims, key: &ClaimKey, hold: Option<Hold>) {
    if !claims.set_hold(key, hold) {
        return;
    }

    for agent_ix in places_of(accounting, &claims[key]) {
        accounting.agents.dirty.set(agent_ix.0);
    }
    accounting.revisit_booked_agents();
}

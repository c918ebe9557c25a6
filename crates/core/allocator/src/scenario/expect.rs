//! Compares the offers with the expected ones.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
    mem::take,
};

use mesarch_types::{FrameworkId, Resources, Role};

use super::{
    cluster::{Cluster, Holding, InverseOffer, Offer},
    step::Step,
};
use crate::share::{fraction, is_near};

/// Maximum difference between two shares that count as equal.
const SHARE_TOLERANCE: f64 = 1e-6;

/// Offers and inverse offers since the last expectation of the same kind.
#[derive(Debug, Default)]
pub(super) struct NewOffers {
    pub(super) offers: Vec<Offer>,
    pub(super) inverse_offers: Vec<InverseOffer>,
}

/// Texts for the expected and the actual result.
pub(super) struct Mismatch {
    pub(super) expected: String,
    pub(super) got: String,
}

type Offers = BTreeMap<Holding, Resources>;

/// Checks an expectation, and removes the offers that it covers from `new_offers`. Other steps expect
/// nothing.
pub(super) fn check(step: &Step, new_offers: &mut NewOffers, cluster: &Cluster) -> Result<(), Mismatch> {
    match step {
        Step::Expect(expected) => {
            let expected = merged(expected);
            let got = merged(&take(&mut new_offers.offers));
            ensure(expected == got, || (show_offers(&expected), show_offers(&got)))
        }
        Step::ExpectOneOf(sets) => {
            let sets: Vec<Offers> = sets.iter().map(|set| merged(set)).collect();
            let got = merged(&take(&mut new_offers.offers));
            let all = || sets.iter().map(show_offers).collect::<Vec<_>>().join(" or ");
            ensure(sets.contains(&got), || (format!("one of {}", all()), show_offers(&got)))
        }
        Step::ExpectTotal(expected) => {
            let got = totals(&take(&mut new_offers.offers));
            let mut wanted = expected.clone();
            wanted.retain(|_, sum| !sum.is_empty());
            ensure(wanted == got, || (show_map(&wanted), show_map(&got)))
        }
        Step::ExpectFraction { resource, frameworks, tolerance } => {
            let got = fractions_of(resource, frameworks, &totals(&take(&mut new_offers.offers)));
            near(frameworks, &got, *tolerance)
        }
        Step::ExpectInverse(expected) => {
            let got: BTreeSet<InverseOffer> = take(&mut new_offers.inverse_offers).into_iter().collect();
            ensure(*expected == got, || (show_pairs(expected), show_pairs(&got)))
        }
        Step::ExpectShare(shares) => {
            let got = shares.keys().map(|name| (name.clone(), share_of(name, cluster))).collect();
            near(shares, &got, SHARE_TOLERANCE)
        }
        _ => Ok(()),
    }
}

/// Returns a mismatch unless `is_met`. `describe` returns the texts of the expected and the actual result.
fn ensure(is_met: bool, describe: impl FnOnce() -> (String, String)) -> Result<(), Mismatch> {
    if is_met {
        return Ok(());
    }
    let (expected, got) = describe();
    Err(Mismatch { expected, got })
}

fn near(
    expected: &BTreeMap<String, f64>,
    got: &BTreeMap<String, f64>,
    tolerance: f64,
) -> Result<(), Mismatch> {
    let is_met = expected
        .iter()
        .all(|(name, value)| got.get(name).is_some_and(|got| is_near(*got, *value, tolerance)));
    ensure(is_met, || (format!("{} within {tolerance}", show_map(expected)), show_map(got)))
}

fn merged(list: &[Offer]) -> Offers {
    let mut offers = Offers::new();
    for offer in list {
        *offers.entry(offer.holding()).or_default() += &offer.resources;
    }
    offers
}

fn totals(new_offers: &[Offer]) -> BTreeMap<FrameworkId, Resources> {
    let mut totals: BTreeMap<FrameworkId, Resources> = BTreeMap::new();
    for offer in new_offers {
        *totals.entry(offer.framework.clone()).or_default() += &offer.resources;
    }
    totals
}

fn fractions_of(
    kind: &str,
    wanted: &BTreeMap<String, f64>,
    totals: &BTreeMap<FrameworkId, Resources>,
) -> BTreeMap<String, f64> {
    let amount = |resources: &Resources| resources.quantities().get(kind).thousandths();
    let whole = totals.values().fold(0, |sum: i64, resources| sum.saturating_add(amount(resources)));
    let part = |framework: &str| fraction(totals.get(framework).map_or(0, amount), whole);
    wanted.keys().map(|framework| (framework.clone(), part(framework))).collect()
}

fn share_of(name: &str, cluster: &Cluster) -> f64 {
    let framework = FrameworkId::from(name);
    let role = Role::from(name);
    let allocator = &cluster.allocator;

    // If a role and a framework have the same name, the name means the role.
    if cluster.frameworks.contains_key(&framework) && !allocator.knows_role(&role) {
        allocator.framework_share(&framework).as_f64()
    } else {
        allocator.role_share(&role).as_f64()
    }
}

fn show_offers(offers: &Offers) -> String {
    let one = |((framework, role, agent), resources): (&Holding, &Resources)| {
        format!("{framework} in {role} on {agent}: {resources}")
    };
    bracketed(offers.iter().map(one))
}

fn show_pairs(pairs: &BTreeSet<InverseOffer>) -> String {
    bracketed(pairs.iter().map(|InverseOffer { framework, agent }| format!("{framework} on {agent}")))
}

fn show_map<K: ToString, V: ToString>(map: &BTreeMap<K, V>) -> String {
    bracketed(map.iter().map(|(name, value)| format!("{}: {}", name.to_string(), value.to_string())))
}

fn bracketed(parts: impl Iterator<Item = String>) -> String {
    let mut text = String::from("[");
    for (position, part) in parts.enumerate() {
        let comma = if position == 0 { "" } else { ", " };
        // Writing to a string cannot fail.
        let _ = write!(text, "{comma}{part}");
    }
    text.push(']');
    text
}

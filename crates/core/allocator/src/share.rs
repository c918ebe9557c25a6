//! Dominant shares. They use floating point, and are therefore never stored outside the index.
#![allow(clippy::float_arithmetic, reason = "shares are compared, never stored or sent")]

use std::{cmp::Ordering, fmt, sync::Arc};

use mesarch_types::Scalar;

/// A weight of one, in thousandths.
pub(crate) const WEIGHT_ONE: u64 = 1000;

/// A share of the cluster, from 0 to 1 before weights are applied. Shares have a total order.
#[derive(Clone, Copy, Debug, Default)]
pub struct Share(f64);

impl Share {
    /// An empty share.
    pub const NONE: Self = Self(0.0);

    /// Returns `None` if the number is not finite.
    pub(crate) fn new(number: f64) -> Option<Self> {
        // The sum turns -0 into 0, which the total order would distinguish.
        number.is_finite().then_some(Self(number + 0.0))
    }

    /// Divides the share by a weight in thousandths. A weight of zero counts as one thousandth.
    pub fn per_weight(self, weight_thousandths: u64) -> Self {
        match weight_thousandths {
            WEIGHT_ONE => self,
            weight => Self(self.0 / (weight.max(1) as f64 / WEIGHT_ONE as f64)),
        }
    }

    /// Returns an exponentially distributed value with the rate `weight_thousandths`.
    ///
    /// Among several such values, the probability of being the smallest is proportional to the weight.
    /// `random_bits` holds 64 uniformly distributed bits.
    pub fn drawn(random_bits: u64, weight_thousandths: u64) -> Self {
        // A double represents 52 bits plus a half exactly. The half excludes the results zero and one.
        let part = ((random_bits >> 12) as f64 + 0.5) / (1u64 << 52) as f64;
        Self(-part.ln() * WEIGHT_ONE as f64 / weight_thousandths.max(1) as f64)
    }

    /// The share as a number, for display and metrics.
    pub fn as_f64(self) -> f64 {
        self.0
    }
}

impl PartialEq for Share {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Share {}

impl PartialOrd for Share {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Share {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.total_cmp(&other.0)
    }
}

impl fmt::Display for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Held amounts by resource kind, with the cluster's totals.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usage<'a> {
    pub(crate) names: &'a [Arc<str>],
    pub(crate) held: &'a [i64],
    pub(crate) totals: &'a [i64],
    pub(crate) excluded: &'a [bool],
}

impl Usage<'_> {
    /// The held amounts by the name of the resource, without zeros.
    pub(crate) fn amounts(&self) -> impl Iterator<Item = (Arc<str>, Scalar)> {
        let held = self.names.iter().zip(self.held).filter(|(_, amount)| **amount != 0);
        held.map(|(name, amount)| (name.clone(), Scalar(*amount)))
    }

    /// Returns the largest share of any resource kind that the cluster has and that is not excluded.
    pub(crate) fn dominant_share(&self) -> Share {
        let kinds = self.held.iter().zip(self.totals).zip(self.excluded);
        let parts = kinds
            .filter(|((held, total), excluded)| **held > 0 && **total > 0 && !**excluded)
            .map(|((held, total), _)| Share(*held as f64 / *total as f64));
        parts.max().unwrap_or(Share::NONE)
    }
}

/// Returns true if two numbers differ by at most `tolerance`.
pub(crate) fn is_near(left: f64, right: f64, tolerance: f64) -> bool {
    (left - right).abs() <= tolerance
}

/// Returns `part / whole`, or zero if `whole` is zero.
pub(crate) fn fraction(part: i64, whole: i64) -> f64 {
    if whole == 0 { 0.0 } else { part as f64 / whole as f64 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn share(held: &[i64], totals: &[i64], excluded: &[bool]) -> Share {
        Usage { names: &[], held, totals, excluded }.dominant_share()
    }

    #[test]
    fn the_dominant_share_ignores_excluded_resources() {
        let all = [false; 3];
        assert_eq!(share(&[3000, 1024], &[9000, 18432, 5], &all), Share(1.0 / 3.0));
        assert_eq!(share(&[1, 0, 9], &[2, 2, 0], &all), Share(0.5), "a kind that is gone does not count");
        assert_eq!(share(&[1, 2], &[2, 2], &[false, true]), Share(0.5), "nor one that is excluded");
        assert_eq!(share(&[], &[1], &all), Share::NONE);
    }

    #[test]
    fn equal_fractions_of_different_resources_are_equal_shares() {
        assert_eq!(share(&[3], &[9], &[false]), share(&[6144], &[18432], &[false]));
    }

    #[test]
    fn weighted_random_draws_follow_the_weights() {
        let rounds = 20_000u64;
        let wins = (0..rounds).filter(|round| {
            let random_bits = |who: u64| crate::hash::mix(crate::hash::mix(*round) ^ who);
            Share::drawn(random_bits(1), 3000) < Share::drawn(random_bits(2), 1000)
        });
        assert!(is_near(fraction(wins.count() as i64, rounds as i64), 0.75, 0.02));
        assert!(Share::drawn(0, 1000).as_f64().is_finite() && Share::drawn(u64::MAX, 1000) > Share::NONE);
    }

    #[test]
    fn shares_are_divided_by_the_weight() {
        assert_eq!(Share(0.5).per_weight(2000), Share(0.25));
        assert_eq!(Share(0.5).per_weight(1000), Share(0.5));
        assert!(Share(0.5).per_weight(0) > Share(0.5));
    }
}

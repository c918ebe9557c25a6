//! The outage of a service. One good moment does not end it, because a crash loop has many.

use mesarch_types::{Millis, WallMillis};
use minicbor::{Decode, Encode};

/// The periods in which a service had no ready instance, as long as they are less than
/// [`Outage::RECOVERY`] apart.
///
/// The times are times of day. Cluster time skips the idle time before a failover, so a recovery would not
/// count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Outage {
    /// Start of the first period.
    #[n(0)]
    pub began: WallMillis,
    /// True if the service has a ready instance.
    #[n(1)]
    pub is_ready: bool,
    /// The last change of `is_ready`.
    #[n(2)]
    changed_at: WallMillis,
    /// Total duration of the periods before that change.
    #[n(3)]
    earlier_downtime: Millis,
}

impl Outage {
    /// Time for which a service must be ready without a break, so that its outage ends.
    pub const RECOVERY: Millis = Millis::from_secs(60);

    /// An outage whose first period has begun at this time.
    pub fn since(began: WallMillis) -> Self {
        Self { began, is_ready: false, changed_at: began, earlier_downtime: Millis(0) }
    }

    /// Total time without a ready instance.
    pub fn downtime(self, now: WallMillis) -> Millis {
        if self.is_ready {
            self.earlier_downtime
        } else {
            self.earlier_downtime.saturating_add(self.age(now))
        }
    }

    /// Returns true if the service has recovered.
    pub fn has_ended(self, now: WallMillis) -> bool {
        self.is_ready && self.age(now) >= Self::RECOVERY
    }

    /// Returns the outage of a service after its readiness was observed.
    pub(crate) fn observe(outage: Option<Self>, is_ready: bool, now: WallMillis) -> Option<Self> {
        let Some(outage) = outage.filter(|outage| !outage.has_ended(now)) else {
            return if is_ready { None } else { Some(Self::since(now)) };
        };
        if outage.is_ready == is_ready {
            return Some(outage);
        }

        Some(Self { began: outage.began, is_ready, changed_at: now, earlier_downtime: outage.downtime(now) })
    }

    fn age(self, now: WallMillis) -> Millis {
        Millis(now.0.saturating_sub(self.changed_at.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the start and the downtime in seconds after changes of the readiness, of which the first is a
    /// failure.
    fn outage_after(changes: &[u64]) -> Option<(u64, u64)> {
        let mut outage = None;
        let mut now = WallMillis(0);
        for (number, second) in changes.iter().enumerate() {
            now = WallMillis(second * 1000);
            outage = Outage::observe(outage, number % 2 == 1, now);
        }
        outage.map(|outage| (outage.began.0 / 1000, outage.downtime(now).0 / 1000))
    }

    #[test]
    fn only_a_minute_of_readiness_resets_the_downtime() {
        assert_eq!(outage_after(&[5, 55, 65, 115]), Some((5, 100)));
        assert_eq!(outage_after(&[5, 55, 114, 120]), Some((5, 56)));
        assert_eq!(outage_after(&[5, 55, 115, 120]), Some((115, 5)));
    }
}

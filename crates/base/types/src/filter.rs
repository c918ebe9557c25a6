//! Offer filters: resources that a framework has declined and does not want to be offered for some time.

use minicbor::{Decode, Encode};

use crate::{Millis, resource::Resources};

/// Maximum number of filters in the cluster. Beyond it, the filter that expires first is dropped, and a
/// metric counts the drops.
pub const FILTERS_MAX: usize = 2_000_000;
/// Default duration of a filter.
pub const REFUSE_DEFAULT: Millis = Millis::from_secs(5);
/// Maximum duration of a filter. Longer durations are reduced to it.
pub const REFUSE_MAX: Millis = Millis::from_secs(365 * 24 * 3600);

/// Offer filter of a framework for resources of one agent and one role.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RefuseFilter {
    /// Declined resources, without an allocated role.
    #[n(0)]
    pub refused: Resources,
    /// Cluster time at which the filter expires.
    #[n(1)]
    pub until: Millis,
}

impl RefuseFilter {
    /// Returns true if the filter blocks an offer of `offered` at `now`. Only offers without additional
    /// resources are blocked. `offered` must have no allocated role.
    pub fn blocks(&self, offered: &Resources, now: Millis) -> bool {
        now < self.until && self.refused.contains(offered)
    }
}

/// Duration of a filter that a framework requests with `refuse_ms`: at least the allocation interval and at
/// most [`REFUSE_MAX`]. Returns `None` for zero, which creates no filter.
pub fn refuse_duration(refuse_ms: Millis, allocation_interval: Millis) -> Option<Millis> {
    (refuse_ms > Millis::ZERO).then(|| refuse_ms.max(allocation_interval).min(REFUSE_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Role, resource::parse_resources};

    #[test]
    fn a_filter_blocks_what_it_contains_until_it_ends() {
        let r = |text| parse_resources(text, &Role::any()).expect("good");
        let filter = RefuseFilter { refused: r("cpus:2;mem:1024;ports:[1-9]"), until: Millis(100) };
        for (offered, now, expect) in [
            ("cpus:2;mem:1024;ports:[1-9]", 99, true),
            ("cpus:1;ports:[3-4]", 0, true),
            ("cpus:2;mem:1024;ports:[1-9]", 100, false),
            ("cpus:2.001", 0, false),
            ("cpus:1;disk:1", 0, false),
            ("cpus(eng):1", 0, false),
            ("ports:[9-10]", 0, false),
        ] {
            assert_eq!(filter.blocks(&r(offered), Millis(now)), expect, "{offered} at {now}");
        }
    }

    #[test]
    fn filter_durations_have_a_minimum_and_a_maximum() {
        let interval = Millis(1000);
        for (asked, expect) in [
            (Millis::ZERO, None),
            (Millis(1), Some(interval)),
            (Millis(2000), Some(Millis(2000))),
            (Millis::FOREVER, Some(REFUSE_MAX)),
        ] {
            assert_eq!(refuse_duration(asked, interval), expect);
        }
    }
}

//! Configuration of the allocator.

use std::{collections::BTreeSet, sync::Arc};

use mesarch_types::{FILTERS_MAX, Millis, Quantities, Scalar};

use crate::Policy;

/// The allocator's options.
#[derive(Clone, Debug)]
pub struct Config {
    /// Time before declined resources are offered to the same framework again, at least 1 ms. Ticks are the
    /// multiples of this interval in cluster time.
    pub allocation_interval: Millis,
    /// Minimum resources of an offer, as alternatives of which one must be met; empty for no minimum.
    pub min_allocatable: Vec<Quantities>,
    /// Resource names that do not count in fair shares.
    pub excluded_names: BTreeSet<Arc<str>>,
    /// Maximum number of offers planned per second of cluster time, and in one burst. At least 1.
    pub offers_per_second_max: u32,
    /// Time after which an unanswered offer expires if another framework could get its resources; `None` for
    /// never.
    pub offer_timeout: Option<Millis>,
    /// If true, agents with GPUs are offered only to frameworks with the capability GPU_RESOURCES.
    pub filter_gpus: bool,
    /// The masters' region. Agents in other regions are offered only to region-aware frameworks. `None`: no
    /// agent is remote.
    pub region: Option<Arc<str>>,
    /// Maximum number of stored offer filters. At the limit, the filter that expires first is removed.
    pub filters_max: usize,
    /// The allocation policy.
    pub policy: Policy,
    /// Seed for policies with random choices. Two leaders of one cluster may have different seeds.
    pub seed: u64,
}

impl Default for Config {
    fn default() -> Self {
        let minimum = |name: &str, amount| [(Arc::from(name), amount)].into_iter().collect();
        Self {
            allocation_interval: Millis(1000),
            min_allocatable: vec![minimum("cpus", Scalar(10)), minimum("mem", Scalar::from_units(32))],
            excluded_names: BTreeSet::new(),
            offers_per_second_max: 10_000,
            offer_timeout: Some(Millis::from_secs(10)),
            filter_gpus: true,
            region: None,
            filters_max: FILTERS_MAX,
            policy: Policy::default(),
            seed: 0,
        }
    }
}

impl Config {
    /// The number of the last tick at or before `now`, starting at zero.
    pub(crate) fn round(&self, now: Millis) -> u64 {
        now.0 / self.interval_ms()
    }

    /// The time of a tick.
    pub(crate) fn tick(&self, round: u64) -> Millis {
        Millis(round.saturating_mul(self.interval_ms()))
    }

    /// The time of the first tick at or after `moment`.
    pub(crate) fn tick_from(&self, moment: Millis) -> Millis {
        self.tick(moment.0.div_ceil(self.interval_ms()))
    }

    fn interval_ms(&self) -> u64 {
        self.allocation_interval.0.max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_multiples_of_the_interval() {
        let config = Config::default();
        for (moment, round, next) in
            [(0, 0, 0), (1, 0, 1000), (999, 0, 1000), (1000, 1, 1000), (1001, 1, 2000)]
        {
            assert_eq!(
                (config.round(Millis(moment)), config.tick_from(Millis(moment))),
                (round, Millis(next))
            );
        }
        assert_eq!(config.tick(u64::MAX), Millis::FOREVER);
    }
}

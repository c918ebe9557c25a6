//! Configuration of the leader.

use std::{collections::BTreeSet, sync::Arc};

use mesarch_types::{Millis, Quantities};

/// Timeouts and limits of a leader. Start from [`Config::default`] and check the result with
/// [`Config::validated`].
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// Time before declined resources are offered again. Also the minimum time between two offers of one
    /// agent to the same framework and role.
    pub allocation_interval: Millis,
    /// Maximum number of offers planned per second. A burst may use the tokens of one second at once.
    pub offers_per_second_max: u32,
    /// Minimum time after the start of a term before a framework that has not returned expires.
    pub framework_reregister_timeout: Millis,
    /// Time without a sign of life after which a disconnected agent is marked unreachable. It continues when
    /// the leader changes.
    pub agent_reregister_timeout: Millis,
    /// Time after the start of a term for previously attached agents to return. The time is extended while
    /// agents keep returning at short intervals.
    pub agents_expected: Millis,
    /// Time after the start of a term for which frameworks that have not returned keep their outstanding
    /// offers.
    pub resume_grace: Millis,
    /// Time after the loss of a link before the agent is detached.
    pub detach_after: Millis,
    /// Time without a sign of life after which an agent is [silent](mesarch_state::model::Silence).
    pub unresponsive_after: Millis,
    /// Maximum rate of pings, because 1,000 pings per second take a tenth of a core. In larger clusters, each
    /// agent gets fewer pings, but at least one per `ping_timeout`.
    pub pings_per_second_max: u32,
    /// Time for an agent to answer a ping.
    pub ping_timeout: Millis,
    /// Number of consecutive ping timeouts after which an agent is marked unreachable.
    pub max_ping_timeouts: u32,
    /// Maximum number of agents marked unreachable per second.
    pub agent_removals_per_second_max: u32,
    /// Maximum percentage of agents that may be disconnected while agents are marked unreachable.
    ///
    /// Above this percentage, the fault is more likely in the masters' own network, and no agent is marked
    /// unreachable. 100 disables the limit. It does not apply while at most
    /// [`REMOVAL_GUARD_FLOOR`](crate::REMOVAL_GUARD_FLOOR) agents are disconnected.
    pub agent_removal_limit_percent: u32,
    /// Time for an agent to send its requested inventory before its link is closed.
    pub inventory_timeout: Millis,
    /// Time after which an unanswered offer is rescinded if another framework could get its resources; `None`
    /// for never.
    pub offer_timeout: Option<Millis>,
    /// Minimum resources of an offer, as alternatives of which one must be met. Frameworks can override it.
    /// Empty: no minimum.
    pub min_allocatable: Vec<Quantities>,
    /// Resource names that do not count in fair shares.
    pub excluded_names: BTreeSet<Arc<str>>,
    /// If true, agents with GPUs are offered only to frameworks with the capability GPU_RESOURCES.
    pub filter_gpus: bool,
    /// The masters' region. Agents in other regions are offered only to region-aware frameworks.
    pub region: Option<Arc<str>>,
}

impl Default for Config {
    fn default() -> Self {
        let allocator = mesarch_allocator::Config::default();
        Self {
            allocation_interval: Millis(1000),
            offers_per_second_max: 10_000,
            framework_reregister_timeout: Millis::from_secs(600),
            agent_reregister_timeout: Millis::from_secs(75),
            agents_expected: Millis::from_secs(5),
            resume_grace: Millis::from_secs(5),
            detach_after: Millis::from_secs(1),
            unresponsive_after: Millis::from_secs(5),
            pings_per_second_max: 300,
            ping_timeout: Millis::from_secs(15),
            max_ping_timeouts: 5,
            agent_removals_per_second_max: 100,
            agent_removal_limit_percent: 50,
            inventory_timeout: Millis::from_secs(30),
            offer_timeout: allocator.offer_timeout,
            min_allocatable: allocator.min_allocatable,
            excluded_names: allocator.excluded_names,
            filter_gpus: allocator.filter_gpus,
            region: allocator.region,
        }
    }
}

/// An invalid configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// A time or limit is zero but must be positive.
    #[error("{0} must be above zero")]
    Zero(&'static str),
    /// `agent_removal_limit_percent` is not a valid percentage.
    #[error("agent_removal_limit_percent must be between 1 and 100")]
    Percent,
}

impl Config {
    /// Returns the configuration if it is valid.
    pub fn validated(self) -> Result<Self, ConfigError> {
        let amounts = [
            ("allocation_interval", self.allocation_interval.0),
            ("offers_per_second_max", u64::from(self.offers_per_second_max)),
            ("unresponsive_after", self.unresponsive_after.0),
            ("pings_per_second_max", u64::from(self.pings_per_second_max)),
            ("agent_ping_timeout", self.ping_timeout.0),
            ("max_agent_ping_timeouts", u64::from(self.max_ping_timeouts)),
            ("agent_removals_per_second_max", u64::from(self.agent_removals_per_second_max)),
            ("inventory_timeout", self.inventory_timeout.0),
            ("offer_timeout", self.offer_timeout.map_or(1, |timeout| timeout.0)),
        ];
        if let Some((name, _)) = amounts.into_iter().find(|(_, amount)| *amount == 0) {
            return Err(ConfigError::Zero(name));
        }

        if !(1..=100).contains(&self.agent_removal_limit_percent) {
            return Err(ConfigError::Percent);
        }
        Ok(self)
    }

    /// Interval between two pings to an agent that does not answer.
    pub(crate) fn ping_interval(&self) -> Millis {
        const PINGS_UNTIL_SILENT: u64 = 5;
        self.ping_timeout.min(Millis(self.unresponsive_after.0.div_ceil(PINGS_UNTIL_SILENT)))
    }

    /// Time between an answer and the next ping, if there are this many links.
    pub(crate) fn ping_pause(&self, links: usize) -> Millis {
        let within_rate = Millis(links as u64 * 1000 / u64::from(self.pings_per_second_max));
        within_rate.clamp(self.ping_interval(), self.ping_timeout)
    }

    /// Rounds the time of a ping down to a tenth of the interval. Pings then leave in batches, which share
    /// the wake-ups of the leader's threads.
    pub(crate) fn ping_batch_time(&self, due: Millis) -> Millis {
        const BATCHES_PER_INTERVAL: u64 = 10;
        let step = self.ping_interval().0.div_ceil(BATCHES_PER_INTERVAL);
        Millis(due.0 - due.0 % step)
    }

    /// Time without an answer to a ping after which an agent is marked unreachable.
    pub fn silence_max(&self) -> Millis {
        Millis(self.ping_timeout.0.saturating_mul(u64::from(self.max_ping_timeouts)))
    }

    /// The allocator's part of the configuration.
    pub(crate) fn allocator(&self, seed: u64) -> mesarch_allocator::Config {
        mesarch_allocator::Config {
            allocation_interval: self.allocation_interval,
            offers_per_second_max: self.offers_per_second_max,
            offer_timeout: self.offer_timeout,
            min_allocatable: self.min_allocatable.clone(),
            excluded_names: self.excluded_names.clone(),
            filter_gpus: self.filter_gpus,
            region: self.region.clone(),
            seed,
            ..mesarch_allocator::Config::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_are_valid_and_zeros_are_rejected() {
        let good = Config::default();
        assert_eq!(good.clone().validated(), Ok(good.clone()));
        for (bad, error) in [
            (Config { ping_timeout: Millis::ZERO, ..good.clone() }, ConfigError::Zero("agent_ping_timeout")),
            (Config { offers_per_second_max: 0, ..good.clone() }, ConfigError::Zero("offers_per_second_max")),
            (
                Config { offer_timeout: Some(Millis::ZERO), ..good.clone() },
                ConfigError::Zero("offer_timeout"),
            ),
            (Config { agent_removal_limit_percent: 0, ..good.clone() }, ConfigError::Percent),
            (Config { agent_removal_limit_percent: 101, ..good.clone() }, ConfigError::Percent),
        ] {
            assert_eq!(bad.validated(), Err(error));
        }
    }
}

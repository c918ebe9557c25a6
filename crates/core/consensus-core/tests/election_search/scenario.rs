//! The inputs of one run. A master is a position in the lists, and has a node id of its own.

use std::time::Duration;

use mesarch_consensus_core::election::Timing;

use crate::Bounds;
use crate::network::{Network, Path};

/// Highest term at the start of a run.
const TERM_MAX: u64 = 1000;
/// Index of the last entry in the longest log.
const INDEX_MAX: u64 = 2;

/// The delays of the network and of the disks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Speed {
    /// Shortest time for a message in one direction. A path takes up to [`LATENCY_SPREAD`] longer.
    pub(crate) latency: Duration,
    /// Time to store a vote.
    pub(crate) sync: Duration,
}

const LATENCY_SPREAD: Duration = Duration::from_millis(5);

impl Speed {
    pub(crate) const LOCAL: Self =
        Self { latency: Duration::from_micros(100), sync: Duration::from_millis(1) };
    pub(crate) const DISTANT: Self = Self { latency: Duration::from_millis(150), ..Self::LOCAL };
    pub(crate) const SLOW_DISKS: Self = Self { sync: Duration::from_millis(600), ..Self::LOCAL };
}

/// The cluster at the moment when the network becomes fixed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Start {
    /// The master that leads; `None` if all masters have just started.
    pub(crate) leader: Option<usize>,
    /// A master that has the last entry. A leader has it too.
    pub(crate) ahead: usize,
}

impl Start {
    pub(crate) fn all(masters: usize) -> Vec<Self> {
        let leaders = (0..masters).map(Some).chain([None]);
        leaders.flat_map(|leader| (0..masters).map(move |ahead| Self { leader, ahead })).collect()
    }
}

#[derive(Debug)]
pub(crate) struct Scenario {
    pub(crate) network: Network,
    pub(crate) speed: Speed,
    pub(crate) leader: Option<usize>,
    pub(crate) term: u64,
    pub(crate) ids: Vec<u64>,
    pub(crate) last_indexes: Vec<u64>,
    /// The time of each master's first heartbeat.
    pub(crate) phases: Vec<Duration>,
    /// The time for a message in one direction, as `latencies[from][to]` of its path.
    pub(crate) latencies: Vec<Vec<Duration>>,
}

impl Scenario {
    pub(crate) fn draw(bounds: &Bounds, network: &Network, start: Start, seed: u64) -> Self {
        let Bounds { masters, speed, .. } = *bounds;
        let mut random = SplitMix(seed);

        let mut network = network.clone();
        for to in 0..masters {
            if bounds.enumerates_refusals || random.below(2) == 0 {
                continue;
            }
            for paths in network.paths.iter_mut().filter(|paths| paths[to] == Path::Drops) {
                paths[to] = Path::Refuses;
            }
        }

        let mut ids = Vec::new();
        for id in 1..=masters as u64 {
            ids.insert(random.below(id) as usize, id);
        }

        let mut last_indexes: Vec<u64> = (0..masters).map(|_| random.below(INDEX_MAX + 1)).collect();
        last_indexes[start.ahead] = INDEX_MAX;
        if let Some(leader) = start.leader {
            last_indexes[leader] = INDEX_MAX;
        }

        let term = 1 + random.below(TERM_MAX);
        let phases = (0..masters).map(|_| random.part_of(Timing::default().heartbeat)).collect();
        let mut latency = || speed.latency + random.part_of(LATENCY_SPREAD);
        let latencies = (0..masters).map(|_| (0..masters).map(|_| latency()).collect()).collect();
        Self { network, speed, leader: start.leader, term, ids, last_indexes, phases, latencies }
    }

    /// Returns true if the first leader reaches a majority that sees no sign of its crash.
    pub(crate) fn keeps_leader(&self) -> bool {
        let Some(leader) = self.leader else { return false };
        let paths = &self.network.paths;
        let is_follower =
            |&voter: &usize| paths[leader][voter] == Path::Works && paths[voter][leader] != Path::Refuses;
        (0..paths.len()).filter(is_follower).count() > paths.len() / 2
    }
}

/// The generator SplitMix64.
struct SplitMix(u64);

impl SplitMix {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }

    fn part_of(&mut self, range: Duration) -> Duration {
        Duration::from_micros(self.below(range.as_micros() as u64))
    }
}

//! Counts the agents that reach this master, so that a leader notices when they reach only the other masters.
//!
//! An open connection proves little: behind a firewall that drops packets, it stays open for half a minute.
//! Agents therefore check in at every master once per second. In a large cluster, only a sample of them does
//! so. Every master selects the same sample, by the hash of each agent's identity.

use std::{
    collections::HashMap,
    hash::{DefaultHasher, Hash, Hasher},
    time::{Duration, Instant},
};

use mesarch_consensus_core::handover::AgentContacts;
use parking_lot::Mutex;

/// Interval between two check-ins of an agent in the sample.
const CHECK_IN_EVERY: Duration = Duration::from_secs(1);
/// Time for which a check-in counts. One check-in may be late by more than a second.
const VALID_FOR: Duration = Duration::from_millis(2500);
/// Time of uninterrupted check-ins after which an agent counts as steady. A new agent has connected to all
/// masters by then.
const STEADY_AFTER: Duration = Duration::from_secs(3);
/// The sample has between half of this number of agents and about this number.
const SAMPLE_SIZE: usize = 128;
/// Maximum number of counted agents. Further ones are ignored. Without security, anybody can check in under
/// any identity.
const COUNTED_MAX: usize = 8 * SAMPLE_SIZE;

/// The times of the first and the last check-in of each counted agent.
#[derive(Debug, Default)]
pub(crate) struct AgentCheckIns(Mutex<HashMap<u64, (Instant, Instant)>>);

impl AgentCheckIns {
    /// Records a check-in, in a cluster of `agents` agents. Returns the time until the agent's next one.
    pub(crate) fn check_in(&self, identity: impl Hash, agents: usize, now: Instant) -> Duration {
        let mut hasher = DefaultHasher::new();
        identity.hash(&mut hasher);
        let agent = hasher.finish();
        let one_in = agents.div_ceil(SAMPLE_SIZE).next_power_of_two() as u32;
        if !agent.is_multiple_of(one_in.into()) {
            // The agent asks again in case the cluster shrinks. All others together ask as often as the
            // sample.
            return CHECK_IN_EVERY * one_in;
        }
        let mut counted = self.0.lock();
        if counted.len() < COUNTED_MAX || counted.contains_key(&agent) {
            let (_, last) = counted.entry(agent).or_insert((now, now));
            *last = now;
        }
        CHECK_IN_EVERY
    }

    /// Returns the numbers of the agents that check in, and forgets the others.
    pub(crate) fn count(&self, now: Instant) -> AgentContacts {
        let mut counted = self.0.lock();
        counted.retain(|_, (_, last)| now < *last + VALID_FOR);
        // An agent that has just stopped must not count here after the leader has forgotten it.
        let is_steady = |(first, last): &&(Instant, Instant)| {
            *last >= *first + STEADY_AFTER && now < *last + CHECK_IN_EVERY * 3 / 2
        };
        AgentContacts {
            recent: counted.len() as u32,
            steady: counted.values().filter(is_steady).count() as u32,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_counts_once_and_only_while_it_checks_in() {
        let check_ins = AgentCheckIns::default();
        let began = Instant::now();
        let at = |ms| began + Duration::from_millis(ms);
        let count = |ms| {
            let AgentContacts { recent, steady } = check_ins.count(at(ms));
            (recent, steady)
        };
        for ms in [0, 0, 1000, 2000] {
            check_ins.check_in("a", 2, at(ms));
        }
        assert_eq!(count(2000), (1, 0));
        check_ins.check_in("a", 2, at(3000));
        check_ins.check_in("b", 2, at(3000));
        assert_eq!([3000, 4600, 5500].map(count), [(2, 1), (2, 0), (0, 0)]);
    }

    #[test]
    fn the_load_and_the_memory_do_not_grow_with_the_cluster() {
        let check_ins = AgentCheckIns::default();
        let now = Instant::now();
        let per_second: f64 =
            (0..50_000).map(|agent| 1.0 / check_ins.check_in(agent, 50_000, now).as_secs_f64()).sum();
        assert!(per_second < 2.0 * SAMPLE_SIZE as f64, "{per_second}");
        assert!((SAMPLE_SIZE / 2..SAMPLE_SIZE).contains(&(check_ins.count(now).recent as usize)));
        for stranger in 0..50_000 {
            check_ins.check_in(stranger, 0, now);
        }
        assert_eq!(check_ins.count(now).recent as usize, COUNTED_MAX);
    }
}

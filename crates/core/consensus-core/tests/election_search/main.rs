//! Searches all fixed networks of three and five masters for elections that do not end, that end without the
//! leader that `reachability.rs` promises, or that disturb a leader with a quorum.
//!
//! Each master runs the real `ElectionState` in virtual time. [`cluster`] carries the messages, and [`raft`]
//! stands in for openraft. A run starts with a healthy cluster, or with the start of all masters. From then
//! on, each directed path between two masters works, drops packets, or refuses connections. A master that is
//! down is one whose paths are all blocked: they refuse after a crash, and drop if its host is dead.
//!
//! | dimension | values, within the [`Bounds`] of each test |
//! |---|---|
//! | network | all, up to the numbering of the masters |
//! | start | each master as the last leader, or none; with each master as one that has the longest log |
//! | speed | a local network, a round trip of 300 ms, or syncs of 600 ms |
//!
//! Each run draws the ids, the term, the other logs, the latencies and the phases of the heartbeats. The ids
//! and the term select the timeouts.
//!
//! The search does not try every order of messages. Paths that lose only large packets, sick leaders,
//! handovers and changes of members are not part of it. `--nocapture` shows the bounds and the results.

#![allow(clippy::print_stdout, reason = "a search reports its bounds and results")]

mod cluster;
mod network;
mod raft;
mod scenario;

use std::time::Duration;

use cluster::{Cluster, DEADLINE, Violation};
use network::{Network, Path};
use scenario::{Scenario, Speed, Start};

/// The limits of one search.
#[derive(Clone, Copy, Debug)]
struct Bounds {
    masters: usize,
    /// If false, the networks differ only in which paths work. Each run then draws for each master whether
    /// the blocked paths to it refuse or drop.
    enumerates_refusals: bool,
    speed: Speed,
    /// Each network gets every n-th start. The first one changes from network to network.
    start_step: usize,
    /// Number of runs for each network and start.
    draws: u64,
}

impl Bounds {
    fn three(speed: Speed, draws: u64) -> Self {
        Self { masters: 3, enumerates_refusals: true, speed, start_step: 1, draws }
    }

    fn networks(&self) -> Vec<Network> {
        if self.enumerates_refusals {
            Network::all(self.masters, &[Path::Works, Path::Drops, Path::Refuses])
        } else {
            Network::all(self.masters, &[Path::Works, Path::Drops])
        }
    }
}

#[derive(Debug, Default)]
struct Totals {
    runs: u64,
    runs_with_promise: u64,
    runs_with_leader: u64,
    /// States of the cluster that the runs have passed through. Equal ones count each time.
    states: u64,
    /// Longest time until the last change of a term or of the leader.
    slowest: Duration,
}

/// Returns the first scenario that violates a promise.
fn search(bounds: Bounds) -> Result<(), (Violation, Box<Scenario>)> {
    let networks = bounds.networks();
    let starts = Start::all(bounds.masters);
    println!("{bounds:?}: {} networks, {} starts, deadline {DEADLINE:?}", networks.len(), starts.len());

    let mut totals = Totals::default();
    for (number, network) in networks.iter().enumerate() {
        let is_promised = network.promises_leader();
        for start in starts.iter().skip(number % bounds.start_step).step_by(bounds.start_step) {
            for _ in 0..bounds.draws {
                let scenario = Scenario::draw(&bounds, network, *start, totals.runs);
                let outcome = Cluster::new(&scenario).run(is_promised);
                let outcome = outcome.map_err(|violation| (violation, Box::new(scenario)))?;

                totals.runs += 1;
                totals.runs_with_promise += u64::from(is_promised);
                totals.runs_with_leader += u64::from(outcome.has_leader);
                totals.states += outcome.states;
                totals.slowest = totals.slowest.max(outcome.settled_after);
            }
        }
    }

    println!("{totals:?}");
    Ok(())
}

#[test]
fn three_masters_elect_a_leader_in_every_network() {
    search(Bounds::three(Speed::LOCAL, 1)).unwrap();
}

#[test]
fn three_distant_masters_elect_a_leader_in_every_network() {
    search(Bounds::three(Speed::DISTANT, 1)).unwrap();
}

#[test]
fn three_masters_with_slow_disks_elect_a_leader_in_every_network() {
    search(Bounds::three(Speed::SLOW_DISKS, 1)).unwrap();
}

/// A fault stays on for the whole process, so this test must run alone.
#[cfg(feature = "faults")]
#[test]
#[ignore = "enables known bugs"]
fn the_search_finds_the_known_bugs() {
    use mesarch_fault_injection::{Fault, switch_on};

    for (fault, speed) in
        [(Fault::ElectionTimeFixed, Speed::SLOW_DISKS), (Fault::RefusalTrusted, Speed::LOCAL)]
    {
        let bounds = Bounds::three(speed, 1);
        search(bounds).expect("the earlier faults do not matter at this speed");

        switch_on(fault);
        let found = search(bounds).expect_err(fault.name());
        println!("{}: {found:?}", fault.name());
    }
}

mod long {
    use super::*;

    fn five(speed: Speed, start_step: usize) -> Bounds {
        Bounds { masters: 5, enumerates_refusals: false, speed, start_step, draws: 1 }
    }

    #[test]
    #[ignore = "long"]
    fn three_masters_elect_a_leader_with_many_timeouts() {
        for speed in [Speed::LOCAL, Speed::DISTANT, Speed::SLOW_DISKS] {
            search(Bounds::three(speed, 30)).unwrap();
        }
    }

    #[test]
    #[ignore = "long"]
    fn five_masters_elect_a_leader_in_every_network() {
        search(five(Speed::LOCAL, 1)).unwrap();
    }

    #[test]
    #[ignore = "long"]
    fn five_slow_masters_elect_a_leader_in_every_network() {
        for speed in [Speed::DISTANT, Speed::SLOW_DISKS] {
            search(five(speed, 15)).unwrap();
        }
    }
}

//! Simulates replicas of one log that compare the digests of their states.
//!
//! One replica may be damaged. Messages are late, duplicated or lost, and replicas restart from snapshots.
//! The unchanged `mesarch_consensus_core::digest_comparison` decides which replica stops: the damaged one
//! must stop, and no other one may.

use std::collections::BTreeSet;

use mesarch_consensus_core::digest_comparison::{Checkpoint, DigestComparison, DigestVerdict, is_checkpoint};
use mesarch_state::{Command, State, command::SetWeights, snapshot};
use mesarch_types::{CommandStamp, Millis, NodeId, Role, Weight};

use crate::{invariants::Violation, rng::Rng};

const INVARIANT: &str = "only a replica that differs stops";
/// Maximum number of messages in flight. At the limit, the oldest one is lost.
const UNDER_WAY_MAX: usize = 64;

/// A master: its state, its position in the log, and the digests that it knows.
struct Replica {
    state: State,
    /// Index of the next command in the log.
    next: usize,
    comparison: DigestComparison,
    /// The snapshot from which the replica restarts.
    saved: (State, usize),
    stopped: bool,
}

struct Play<'a> {
    log: &'a [(CommandStamp, Command)],
    rng: Rng,
    every: Millis,
    replicas: Vec<Replica>,
    /// The damaged replica, and the index of the command before which the damage happens.
    damage: Option<(usize, usize)>,
    under_way: Vec<(usize, usize, Vec<Checkpoint>)>,
}

/// Simulates the replicas of a log under faults.
pub(crate) fn play(log: &[(CommandStamp, Command)], seed: u64, damaged: bool) -> Result<(), Violation> {
    let mut play = Play::new(log, Rng::new(seed), damaged);
    play.chaos()?;
    play.heal()?;
    play.check_stopped()
}

impl<'a> Play<'a> {
    fn new(log: &'a [(CommandStamp, Command)], mut rng: Rng, damaged: bool) -> Self {
        let count = if rng.chance(25) { 5 } else { 3 };
        let every = Millis(rng.between(500, 40_000));
        // Before the first command there is no cluster that could be damaged.
        let damage = damaged.then(|| (rng.index(count), 1 + rng.index(log.len() - 1)));
        let replicas = (0..count).map(|me| Replica::new(node(me))).collect();
        Self { log, rng, every, replicas, damage, under_way: Vec::new() }
    }

    /// Injects faults until the slowest replica has applied half of the log.
    fn chaos(&mut self) -> Result<(), Violation> {
        let half = self.log.len() / 2;
        while self.replicas.iter().any(|replica| !replica.stopped && replica.next < half) {
            let who = self.rng.index(self.replicas.len());
            if self.replicas[who].stopped {
                continue;
            }
            match self.rng.between(0, 400) {
                0 => self.begin_again(who),
                1..=8 => self.save(who),
                9..=48 => self.send(who),
                49..=100 => self.deliver()?,
                _ => self.advance(who, true)?,
            }
        }
        Ok(())
    }

    /// Lets all replicas reach the end of the log and exchange their digests.
    fn heal(&mut self) -> Result<(), Violation> {
        for who in 0..self.replicas.len() {
            while self.replicas[who].next < self.log.len() && !self.replicas[who].stopped {
                self.advance(who, false)?;
            }
        }
        for _ in 0..2 {
            for from in 0..self.replicas.len() {
                let record_digests = self.replicas[from].comparison.checkpoints();
                for to in 0..self.replicas.len() {
                    self.send_digests(from, to, &record_digests)?;
                }
            }
        }
        Ok(())
    }

    /// Checks that the damaged replica has stopped, if it took a digest after the damage and a majority took
    /// one at the same entry.
    fn check_stopped(&self) -> Result<(), Violation> {
        let Some((who, position)) = self.damage else {
            return Ok(());
        };
        let took =
            |replica: &Replica, index| replica.comparison.checkpoints().iter().any(|it| it.index == index);
        let newest = self.replicas[who].comparison.checkpoints().last().map(|checkpoint| checkpoint.index);
        let newest = newest.filter(|index| *index >= self.log[position].0.index);
        let sound = newest.map_or(0, |index| {
            let others = self.replicas.iter().enumerate().filter(|(other, _)| *other != who);
            others.filter(|(_, replica)| took(replica, index)).count()
        });
        if sound * 2 <= self.replicas.len() || self.replicas[who].stopped {
            Ok(())
        } else {
            Err(self.violation(format!("replica {who}, damaged before command {position}, keeps running")))
        }
    }

    /// Applies all commands of the next entry.
    fn advance(&mut self, who: usize, may_skip: bool) -> Result<(), Violation> {
        let busy = may_skip && self.rng.chance(10);
        let voters = vec![(0..self.replicas.len()).map(node).collect::<BTreeSet<_>>()];
        let replica = &mut self.replicas[who];
        let before = replica.state.now();
        let Some(index) = self.log.get(replica.next).map(|(at, _)| at.index) else {
            return Ok(());
        };
        while let Some((at, command)) = self.log.get(replica.next).filter(|(at, _)| at.index == index) {
            if self.damage == Some((who, replica.next)) {
                damage(&mut replica.state, *at);
            }
            replica.state.apply(*at, command.clone());
            replica.next += 1;
        }
        if busy || !is_checkpoint(before, replica.state.now(), self.every) {
            return Ok(());
        }
        let digest = replica.state.digest();
        let verdicts = replica.comparison.computed(Checkpoint { index, digest }, voters);
        self.settle(who, &verdicts)
    }

    fn settle(&mut self, who: usize, verdicts: &[(u64, DigestVerdict)]) -> Result<(), Violation> {
        for (index, verdict) in verdicts {
            let differs = matches!(verdict, DigestVerdict::Differs { .. });
            self.replicas[who].stopped |= differs;
            if differs && self.damage.is_none_or(|(damaged, _)| damaged != who) {
                return Err(self.violation(format!("replica {who} stops at entry {index}: {verdict:?}")));
            }
        }
        Ok(())
    }

    fn send(&mut self, from: usize) {
        let record_digests = self.replicas[from].comparison.checkpoints();
        for to in 0..self.replicas.len() {
            if !self.rng.chance(30) {
                self.under_way.push((from, to, record_digests.clone()));
            }
        }
        let late = self.under_way.len().saturating_sub(UNDER_WAY_MAX);
        self.under_way.drain(..late);
    }

    /// Delivers any message in flight. Sometimes the message stays in flight and arrives again.
    fn deliver(&mut self) -> Result<(), Violation> {
        if self.under_way.is_empty() {
            return Ok(());
        }
        let which = self.rng.index(self.under_way.len());
        let (from, to, record_digests) = if self.rng.chance(20) {
            self.under_way[which].clone()
        } else {
            self.under_way.swap_remove(which)
        };
        self.send_digests(from, to, &record_digests)
    }

    fn send_digests(
        &mut self,
        from: usize,
        to: usize,
        record_digests: &[Checkpoint],
    ) -> Result<(), Violation> {
        if self.replicas[to].stopped {
            return Ok(());
        }
        let verdicts = self.replicas[to].comparison.record_digests(node(from), record_digests);
        self.settle(to, &verdicts)
    }

    /// Takes a snapshot of the replica, damaged or not.
    fn save(&mut self, who: usize) {
        let replica = &mut self.replicas[who];
        replica.saved = (replica.state.clone(), replica.next);
    }

    /// Restarts the replica, which loses its memory. Sometimes it installs the snapshot of another, undamaged
    /// replica.
    fn begin_again(&mut self, who: usize) {
        let sound = |from: &usize| self.damage.is_none_or(|(damaged, _)| damaged != *from);
        let from = Some(self.rng.index(self.replicas.len())).filter(sound).unwrap_or(who);
        // Once the damage has happened, it must persist. Otherwise there would be nothing to detect.
        let keeps = self.damage.is_some_and(|(damaged, at)| damaged == who && self.replicas[who].next > at);
        let saved = if keeps {
            (self.replicas[who].state.clone(), self.replicas[who].next)
        } else {
            self.replicas[from].saved.clone()
        };
        // A snapshot that covers the position of the damage would repair it.
        let undoes = self.damage.is_some_and(|(damaged, at)| damaged == who && from != who && saved.1 > at);
        if undoes {
            return;
        }
        self.replicas[who] =
            Replica { state: copy(&saved.0), next: saved.1, saved, ..Replica::new(node(who)) };
    }

    fn violation(&self, what: String) -> Violation {
        Violation::new(INVARIANT, format!("{what} (of {}, every {} ms)", self.replicas.len(), self.every.0))
    }
}

impl Replica {
    fn new(me: NodeId) -> Self {
        let comparison = DigestComparison::new(me);
        Self { state: State::new(), next: 0, comparison, saved: (State::new(), 0), stopped: false }
    }
}

fn node(replica: usize) -> NodeId {
    NodeId(replica as u64 + 1)
}

/// Damages the state by setting a weight that is not in the log.
fn damage(state: &mut State, at: CommandStamp) {
    let weights =
        Weight::from_thousandths(7).map(|weight| (Role::from("damaged"), weight)).into_iter().collect();
    state.apply(at, Command::SetWeights(SetWeights { weights }));
}

/// Copies a state through a snapshot, as a restart does.
fn copy(state: &State) -> State {
    let mut bytes = Vec::new();
    let written = snapshot::encode(state, &mut bytes);
    written.ok().and_then(|()| snapshot::decode(&mut bytes.as_slice()).ok()).unwrap_or_else(|| state.clone())
}

#[cfg(test)]
mod tests {
    use mesarch_types::WallMillis;

    use super::*;

    /// A log in which every entry changes the state.
    fn log() -> Vec<(CommandStamp, Command)> {
        let begin = mesarch_state::command::BeginTerm {
            cluster: mesarch_types::ClusterId([1; 16]),
            incarnation: 1,
            level: mesarch_state::FEATURE_LEVEL_MAX,
            policy: None,
            election: None,
        };
        let weight = |index: u64| {
            let weights = vec![(Role::from("eng"), Weight::from_thousandths(index).expect("above zero"))];
            Command::SetWeights(SetWeights { weights })
        };
        let at = |index| CommandStamp {
            index,
            position: 0,
            term: 1,
            now: Millis(index * 500),
            wall: WallMillis(index),
        };
        let rest = (2..400).map(|index| (at(index), weight(index)));
        std::iter::once((at(1), Command::BeginTerm(begin))).chain(rest).collect()
    }

    #[test]
    fn only_damaged_replicas_stop() {
        play_seeds(0..60);
    }

    fn play_seeds(seeds: std::ops::Range<u64>) {
        let log = log();
        for seed in seeds {
            for damaged in [false, true] {
                play(&log, seed, damaged).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
            }
        }
    }

    #[test]
    fn most_damage_is_detected_before_the_end_of_the_log() {
        let log = log();
        let found = (0..200).filter(|seed| {
            let mut play = Play::new(&log, Rng::new(*seed), true);
            play.chaos().and_then(|()| play.heal()).expect("nobody else stops");
            play.damage.is_some_and(|(who, _)| play.replicas[who].stopped)
        });
        let found = found.count();
        assert!(found > 150, "{found} of 200");
    }

    mod long {
        use super::*;

        #[test]
        #[ignore = "long"]
        fn only_damaged_replicas_stop_with_more_seeds() {
            play_seeds(60..4000);
        }
    }
}

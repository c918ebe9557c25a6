//! Detection of replicas whose state differs although they applied the same log.
//!
//! Some log entries are *checkpoints* (see [`is_checkpoint`]). They follow from the log alone, so all
//! replicas compute the digest of their state after the same entries. The replicas exchange these digests,
//! and each one evaluates only *itself*:
//!
//! - If a majority of the voters at that entry has the same digest and this replica has another one, this
//!   replica must stop.
//! - If no majority has the same digest, nobody knows which state is correct, and no replica stops. The split
//!   is reported. A later checkpoint, with replicas that are absent now, may decide it.
//!
//! # Correctness
//!
//! The state after an entry and the voters at that entry never change. Two majorities of the same voters have
//! a member in common, so at most one digest can win an entry. Lost messages only delay the verdict, and
//! repeated or late messages do not change it. Replicas report only their own digest. It therefore does not
//! matter which replica is the leader, or whether the leader is the one that differs.
//!
//! A replica may have no digest for an entry: it was down, started from a later snapshot, or was too busy.
//! Such a replica does not vote and is not evaluated. Checkpoints are not part of the log,
//! so they need no feature level.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_types::{Millis, NodeId};

/// Number of checkpoints that a replica remembers for itself and for each other replica. There are several,
/// because some replicas lag behind.
pub const CHECKPOINTS_KEPT: usize = 8;
/// Maximum number of other replicas whose digests are stored.
const REPLICAS_MAX: usize = 64;

/// Returns true if an entry that moved cluster time from `before` to `after` is a checkpoint: the first entry
/// in each period of `every`. Returns false if `every` is zero.
///
/// The interval is a time and not a number of entries, because this limits the share of time that digests
/// take. A digest of a large state is expensive, no matter how many entries are applied.
pub fn is_checkpoint(before: Millis, after: Millis, every: Millis) -> bool {
    every > Millis::ZERO && before.0 / every.0 != after.0 / every.0
}

/// Digest of one replica's state after one log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// Log index of the entry.
    pub index: u64,
    /// Digest of the state after this entry.
    pub digest: u128,
}

/// Sets of voters at an entry, as Raft reports them. A majority must include a majority of each set.
pub type Voters = Vec<BTreeSet<NodeId>>;

/// Result for one checkpoint of this replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DigestVerdict {
    /// A majority has the same state. This verdict is final.
    Agrees,
    /// A majority has another state. This replica must stop.
    Differs {
        /// Digest of this replica.
        ours: u128,
        /// Digest of the majority.
        theirs: u128,
    },
    /// All voters have reported, and no majority has the same state.
    Split,
    /// The checkpoint was dropped before enough replicas had reported.
    Undecided,
    /// This replica agrees with a majority and another replica does not. The other replica stops itself as
    /// soon as it receives the digests.
    OtherDiffers {
        /// The replica that differs.
        node: NodeId,
        /// Digest of that replica.
        theirs: u128,
    },
}

/// Collects the digests of this replica and of the others, and compares them.
#[derive(Clone, Debug)]
pub struct DigestComparison {
    me: NodeId,
    own: BTreeMap<u64, LocalDigest>,
    others: BTreeMap<NodeId, BTreeMap<u64, u128>>,
}

#[derive(Clone, Debug)]
struct LocalDigest {
    digest: u128,
    voters: Voters,
    /// The last reported verdict.
    verdict: Option<DigestVerdict>,
    /// Replicas that have been reported as different from the majority.
    differing: BTreeSet<NodeId>,
}

impl DigestComparison {
    /// Creates an empty comparison for the replica `me`.
    pub fn new(me: NodeId) -> Self {
        Self { me, own: BTreeMap::new(), others: BTreeMap::new() }
    }

    /// Adds a digest of this replica; `voters` are the voters at that entry. Returns new verdicts by log
    /// index. Each verdict is returned once.
    pub fn computed(&mut self, checkpoint: Checkpoint, voters: Voters) -> Vec<(u64, DigestVerdict)> {
        let own =
            LocalDigest { digest: checkpoint.digest, voters, verdict: None, differing: BTreeSet::new() };
        self.own.insert(checkpoint.index, own);

        let mut verdicts = self.new_verdicts();
        while self.own.len() > CHECKPOINTS_KEPT
            && let Some((index, forgotten)) = self.own.pop_first()
        {
            if forgotten.verdict.is_none() {
                verdicts.push((index, DigestVerdict::Undecided));
            }
        }
        verdicts
    }

    /// Adds digests that replica `from` has reported. A newer digest for the same entry replaces the older
    /// one. Returns new verdicts by log index. Each verdict is returned once.
    pub fn record_digests(&mut self, from: NodeId, checkpoints: &[Checkpoint]) -> Vec<(u64, DigestVerdict)> {
        if from == self.me || (self.others.len() >= REPLICAS_MAX && !self.others.contains_key(&from)) {
            return Vec::new();
        }

        let known = self.others.entry(from).or_default();
        for checkpoint in checkpoints {
            known.insert(checkpoint.index, checkpoint.digest);
            if known.len() > CHECKPOINTS_KEPT {
                known.pop_first();
            }
        }
        self.new_verdicts()
    }

    /// Digests that this replica reports to the others.
    pub fn checkpoints(&self) -> Vec<Checkpoint> {
        self.own.iter().map(|(index, own)| Checkpoint { index: *index, digest: own.digest }).collect()
    }

    /// Returns true if a checkpoint has no verdict yet, so that the other replicas should be asked.
    pub fn is_open(&self) -> bool {
        self.own.values().any(|own| own.verdict.is_none())
    }

    fn new_verdicts(&mut self) -> Vec<(u64, DigestVerdict)> {
        let mut verdicts = Vec::new();
        let Self { me, own, others } = self;
        for (index, own) in own.iter_mut() {
            let mut reported: BTreeMap<NodeId, u128> =
                others.iter().filter_map(|(node, digests)| Some((*node, *digests.get(index)?))).collect();
            reported.insert(*me, own.digest);
            verdicts.extend(own.new_verdicts(&reported).into_iter().map(|verdict| (*index, verdict)));
        }
        verdicts
    }
}

impl LocalDigest {
    /// Returns new verdicts, given the digests in `reported`.
    fn new_verdicts(&mut self, reported: &BTreeMap<NodeId, u128>) -> Vec<DigestVerdict> {
        let mut verdicts = Vec::new();
        if self.verdict != Some(DigestVerdict::Agrees)
            && let Some(verdict) = verdict(self.digest, &self.voters, reported)
            && self.verdict != Some(verdict)
        {
            self.verdict = Some(verdict);
            verdicts.push(verdict);
        }

        if self.verdict == Some(DigestVerdict::Agrees) {
            for (&node, &theirs) in reported.iter().filter(|(_, digest)| **digest != self.digest) {
                if self.differing.insert(node) {
                    verdicts.push(DigestVerdict::OtherDiffers { node, theirs });
                }
            }
        }
        verdicts
    }
}

/// Returns the verdict; `None` if not enough replicas have reported.
fn verdict(ours: u128, voters: &Voters, reported: &BTreeMap<NodeId, u128>) -> Option<DigestVerdict> {
    let digests: BTreeSet<u128> = reported.values().copied().collect();
    let winner = digests.into_iter().find(|digest| {
        let agrees = |node: &&NodeId| reported.get(*node) == Some(digest);
        !voters.is_empty() && voters.iter().all(|set| set.iter().filter(agrees).count() * 2 > set.len())
    });

    let all_reported = voters.iter().flatten().all(|node| reported.contains_key(node));
    match winner {
        Some(theirs) if theirs == ours => Some(DigestVerdict::Agrees),
        Some(theirs) => Some(DigestVerdict::Differs { ours, theirs }),
        None if all_reported && !voters.is_empty() => Some(DigestVerdict::Split),
        None => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(nodes: &[u64]) -> BTreeSet<NodeId> {
        nodes.iter().copied().map(NodeId).collect()
    }

    fn at(index: u64, digest: u128) -> Checkpoint {
        Checkpoint { index, digest }
    }

    fn other_differs(node: u64, theirs: u128) -> (u64, DigestVerdict) {
        (5, DigestVerdict::OtherDiffers { node: NodeId(node), theirs })
    }

    /// Checks the verdicts of replica 1 with digest 7. `others` contains the digests of the other replicas
    /// for the same entry. After replica 1 agrees with a majority, it must also report each replica with
    /// digest 8.
    fn check(voters: &[&[u64]], others: &[(u64, u128)], expect: Option<DigestVerdict>) {
        let voters: Voters = voters.iter().map(|nodes| set(nodes)).collect();
        let mut early = DigestComparison::new(NodeId(1));
        let mut late = DigestComparison::new(NodeId(1));
        let mut verdicts = early.computed(at(5, 7), voters.clone());
        for (node, digest) in others {
            verdicts.extend(early.record_digests(NodeId(*node), &[at(5, *digest)]));
            assert_eq!(late.record_digests(NodeId(*node), &[at(5, *digest)]), []);
        }
        let mut expect: Vec<_> = expect.map(|verdict| (5, verdict)).into_iter().collect();
        if expect.contains(&(5, DigestVerdict::Agrees)) {
            let differ = others.iter().filter(|(_, digest)| *digest == 8);
            expect.extend(differ.map(|(node, theirs)| other_differs(*node, *theirs)));
        }
        assert_eq!(verdicts, expect, "{voters:?} {others:?}");
        assert_eq!(late.computed(at(5, 7), voters), expect, "its own digest comes last");
    }

    #[test]
    fn a_replica_stops_only_if_a_majority_has_another_digest() {
        const DIFFERS: DigestVerdict = DigestVerdict::Differs { ours: 7, theirs: 8 };
        let three: &[&[u64]] = &[&[1, 2, 3]];
        check(three, &[], None);
        check(three, &[(2, 7)], Some(DigestVerdict::Agrees));
        check(three, &[(2, 8)], None);
        check(three, &[(2, 8), (3, 8)], Some(DIFFERS));
        check(three, &[(2, 8), (3, 9)], Some(DigestVerdict::Split));
        check(three, &[(2, 8), (3, 7)], Some(DigestVerdict::Agrees));
        check(three, &[(4, 8), (5, 8)], None);
        check(&[&[1, 2, 3, 4, 5]], &[(2, 8), (3, 8)], None);
        check(&[&[1, 2, 3, 4, 5]], &[(2, 8), (3, 8), (5, 8)], Some(DIFFERS));
        check(&[&[1, 2]], &[(2, 8)], Some(DigestVerdict::Split));
        check(&[&[1]], &[], Some(DigestVerdict::Agrees));
        check(&[&[2, 3, 4]], &[(2, 8), (4, 8)], Some(DIFFERS));
        check(&[&[1, 2, 3], &[3, 4, 5]], &[(2, 8), (3, 8)], None);
        check(&[&[1, 2, 3], &[3, 4, 5]], &[(2, 8), (3, 8), (5, 8)], Some(DIFFERS));
        check(&[], &[(2, 8), (3, 8)], None);
    }

    #[test]
    fn each_verdict_is_reported_once_and_a_split_can_be_resolved() {
        let mut replica = DigestComparison::new(NodeId(1));
        assert_eq!(replica.computed(at(5, 7), vec![set(&[1, 2, 3])]), []);
        assert!(replica.is_open());
        assert_eq!(replica.record_digests(NodeId(2), &[at(5, 8)]), []);
        assert_eq!(replica.record_digests(NodeId(3), &[at(5, 9)]), [(5, DigestVerdict::Split)]);
        assert_eq!(replica.record_digests(NodeId(3), &[at(5, 9)]), []);
        // Replica 3 had a fault, restarted, and now has the same state as replica 1.
        assert_eq!(
            replica.record_digests(NodeId(3), &[at(5, 7)]),
            [(5, DigestVerdict::Agrees), other_differs(2, 8)]
        );
        assert_eq!(replica.record_digests(NodeId(2), &[at(5, 8)]), [], "each is told once");
        assert_eq!(replica.record_digests(NodeId(2), &[at(5, 7)]), []);
        assert!(!replica.is_open());
    }

    #[test]
    fn checkpoints_are_bounded_and_dropped_ones_reported_undecided() {
        let mut replica = DigestComparison::new(NodeId(1));
        for index in 0..CHECKPOINTS_KEPT as u64 {
            assert_eq!(replica.computed(at(index, 7), vec![set(&[1, 2, 3])]), []);
        }
        assert_eq!(replica.computed(at(100, 7), vec![set(&[1, 2, 3])]), [(0, DigestVerdict::Undecided)]);
        assert_eq!(replica.checkpoints().len(), CHECKPOINTS_KEPT);
        let many: Vec<_> = (0..1000).map(|index| at(index, 1)).collect();
        for node in 2..1000 {
            replica.record_digests(NodeId(node), &many);
        }
        assert!(replica.others.len() <= REPLICAS_MAX);
        assert!(replica.others.values().all(|record_digests| record_digests.len() <= CHECKPOINTS_KEPT));
    }

    #[test]
    fn the_first_entry_of_each_period_is_a_checkpoint() {
        let every = Millis(100);
        for (before, after, expect) in
            [(0, 0, false), (0, 99, false), (99, 100, true), (100, 199, false), (150, 900, true)]
        {
            assert_eq!(is_checkpoint(Millis(before), Millis(after), every), expect, "{before} {after}");
        }
        assert!(!is_checkpoint(Millis(0), Millis(1 << 40), Millis::ZERO));
    }
}

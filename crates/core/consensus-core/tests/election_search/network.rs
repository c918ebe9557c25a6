//! Fixed networks, and their enumeration.

use mesarch_consensus_core::reachability::{Blockage, BlockedPath, failures_tolerated};
use mesarch_types::NodeId;

/// The state of the connections that one master opens to another one. Answers use the same connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Path {
    Works,
    Drops,
    Refuses,
}

/// The paths between the masters, as `paths[from][to]`.
#[derive(Clone, Debug)]
pub(crate) struct Network {
    pub(crate) paths: Vec<Vec<Path>>,
}

impl Network {
    /// Returns all networks with these kinds of paths. Of those that differ only in the numbering of the
    /// masters, it returns one.
    pub(crate) fn all(masters: usize, kinds: &[Path]) -> Vec<Self> {
        // The number of a network has one digit for each path.
        let pairs = pairs(masters);
        let base = kinds.len();
        let numberings = permutations(masters);
        let mut is_covered = vec![false; base.pow(pairs.len() as u32)];

        let mut networks = Vec::new();
        for number in 0..is_covered.len() {
            if is_covered[number] {
                continue;
            }

            let mut digits = vec![vec![0; masters]; masters];
            let mut paths = vec![vec![Path::Works; masters]; masters];
            for (position, &(from, to)) in (0..).zip(&pairs) {
                digits[from][to] = number / base.pow(position) % base;
                paths[from][to] = kinds[digits[from][to]];
            }
            networks.push(Self { paths });

            for numbering in &numberings {
                let renumbered = pairs.iter().map(|&(from, to)| digits[numbering[from]][numbering[to]]);
                is_covered[renumbered.rfold(0, |number, digit| number * base + digit)] = true;
            }
        }
        networks
    }

    /// Returns true if the rule behind `mesarch status` calls an election certain.
    pub(crate) fn promises_leader(&self) -> bool {
        let masters = self.paths.len();
        let node = |master| NodeId(master as u64);
        let blocked: Vec<BlockedPath> = pairs(masters)
            .into_iter()
            .filter(|&(from, to)| self.paths[from][to] != Path::Works)
            .map(|(from, to)| BlockedPath { from: node(from), to: node(to), blockage: Blockage::All })
            .collect();
        failures_tolerated(masters, &(0..masters).map(node).collect(), &blocked).is_some()
    }
}

/// Returns all ordered pairs of different masters.
pub(crate) fn pairs(masters: usize) -> Vec<(usize, usize)> {
    let all = (0..masters).flat_map(|from| (0..masters).map(move |to| (from, to)));
    all.filter(|(from, to)| from != to).collect()
}

fn permutations(count: usize) -> Vec<Vec<usize>> {
    let Some(last) = count.checked_sub(1) else { return vec![Vec::new()] };
    let mut all = Vec::new();
    for shorter in permutations(last) {
        for position in 0..count {
            let mut permutation = shorter.clone();
            permutation.insert(position, last);
            all.push(permutation);
        }
    }
    all
}

/// The expected numbers count the directed graphs without labels, with two kinds of edges and with one.
#[test]
fn the_networks_are_all_directed_graphs() {
    assert_eq!(Network::all(3, &[Path::Works, Path::Drops, Path::Refuses]).len(), 138);
    assert_eq!(Network::all(5, &[Path::Works, Path::Drops]).len(), 9608);
}

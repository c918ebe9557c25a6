//! The division of a cluster into three zones. This module has no I/O.
//!
//! Five masters are 2+2+1, so a majority survives the loss of any zone. The largest zone has more than half
//! of the agents: by their number alone, its loss looks as if the masters were cut off.

pub(crate) const MASTERS: u16 = 5;
pub(crate) const AGENTS: u16 = 5;
const LARGEST: &str = "a";
const NAMES: [&str; 3] = [LARGEST, "b", "c"];

/// The zones of a cluster of this size. Node numbers count the masters first, then the agents.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Zones {
    pub(crate) masters: usize,
    pub(crate) agents: usize,
}

impl Zones {
    fn zone_of(self, node: usize) -> &'static str {
        match node.checked_sub(self.masters) {
            None => NAMES[node % NAMES.len()],
            Some(agent) if agent <= self.agents / 2 => LARGEST,
            Some(agent) => NAMES[1 + agent % 2],
        }
    }

    /// Returns the nodes in the largest zone, and all others. Both lists begin with their masters.
    pub(crate) fn largest_and_others(self) -> (Vec<usize>, Vec<usize>) {
        (0..self.masters + self.agents).partition(|node| self.zone_of(*node) == LARGEST)
    }

    /// The name of each node, with the flag that sets its zone.
    pub(crate) fn flags(self) -> Vec<(String, String)> {
        let masters = (1..=self.masters).map(|number| format!("master-{number}"));
        let agents = (1..=self.agents).map(|number| format!("agent-{number}"));
        let names = masters.chain(agents).enumerate();
        names.map(|(node, name)| (name, format!("--domain=test/{}", self.zone_of(node)))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_zone_has_two_of_five_masters_and_most_agents() {
        let zones = Zones { masters: MASTERS.into(), agents: AGENTS.into() };
        let names: String = (0..10).map(|node| zones.zone_of(node)).collect();
        assert_eq!(names.split_at(5), ("abcab", "aaacb"));
        assert_eq!(zones.largest_and_others(), (vec![0, 3, 5, 6, 7], vec![1, 2, 4, 8, 9]));
        assert_eq!(zones.flags()[8], ("agent-4".to_owned(), "--domain=test/c".to_owned()));
    }
}

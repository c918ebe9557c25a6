//! Says for each zone whether the masters survive its loss, and what to do if they do not.

use std::collections::BTreeSet;

use mesarch_proto::cluster::MasterZone;
use mesarch_types::text::first_few;

use crate::{Health, Member, format::agreeing};

impl Health {
    /// Returns the zones that have voters, sorted by name.
    pub fn zones(&self) -> Vec<MasterZone> {
        let voters = self.members.iter().filter(|member| member.is_voter);
        let domains: BTreeSet<&str> = voters.filter_map(|voter| voter.domain.as_deref()).collect();
        domains.into_iter().map(|domain| self.zone(domain)).collect()
    }

    fn zone(&self, domain: &str) -> MasterZone {
        let voters = self.members.iter().filter(|member| member.is_voter);
        let (inside, outside): (Vec<&Member>, Vec<&Member>) =
            voters.partition(|voter| voter.domain.as_deref() == Some(domain));

        let has_leader_answered = self.failures_tolerated.is_some();
        let may_fail = if has_leader_answered { Some(self.zones_tolerated.contains(domain)) } else { None };
        MasterZone {
            domain: domain.to_owned(),
            voters: inside.iter().map(|voter| voter.node).collect(),
            may_fail,
            remedy: if may_fail == Some(false) { self.zone_remedy(&outside) } else { String::new() },
        }
    }

    /// Returns the next step towards a working majority of the voters `outside` a zone.
    fn zone_remedy(&self, outside: &[&Member]) -> String {
        if outside.len() < self.quorum() {
            return "Spread three or five voters evenly over three zones".to_owned();
        }

        if let Some(masters) = names(outside, |voter| voter.kept_history.is_some()) {
            return format!("Decide about the lost changes on {masters} first");
        }

        // A master that runs behind a blocked path is unhealthy too, and its replacement would be as well.
        let is_unhealthy = |voter: &Member| voter.is_healthy != Some(true);
        if let Some(masters) = names(outside, |voter| is_unhealthy(voter) && !self.is_blocked(voter)) {
            return format!("Repair or replace {masters}");
        }
        if let Some(masters) = names(outside, is_unhealthy) {
            return format!("Repair the network between the leader and {masters}");
        }

        if let Some(masters) = names(outside, |voter| voter.domain.is_none()) {
            return format!("Restart {masters} with --domain");
        }
        "Solve the problems of the masters in the other zones".to_owned()
    }
}

/// Names the members that match, such as `masters 1 (m1), 2 (m2)`. `None` if none does.
fn names(members: &[&Member], is_match: impl Fn(&Member) -> bool) -> Option<String> {
    let nodes: Vec<String> =
        members.iter().filter(|member| is_match(member)).map(|member| member.label()).collect();
    if nodes.is_empty() {
        return None;
    }
    Some(format!("{} {}", agreeing(nodes.len(), "master", "masters"), first_few(&nodes)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BlockedPath;

    fn voter(node: u64, zone: &str) -> Member {
        let domain = Some(zone.to_owned());
        Member { node, domain, is_voter: true, is_healthy: Some(true), ..Member::default() }
    }

    #[test]
    fn the_remedy_depends_on_what_the_other_zones_lack() {
        for (third, expected) in [
            (voter(3, "a"), "Spread three or five voters evenly over three zones"),
            (Member { is_healthy: Some(false), ..voter(3, "c") }, "Repair or replace master 3"),
            (
                Member { is_healthy: Some(false), kept_history: Some(30), ..voter(3, "c") },
                "Decide about the lost changes on master 3 first",
            ),
            (Member { domain: None, ..voter(3, "c") }, "Restart master 3 with --domain"),
            (voter(3, "c"), "Solve the problems of the masters in the other zones"),
        ] {
            let members = vec![voter(1, "a"), voter(2, "b"), third];
            let health = Health { members, failures_tolerated: Some(0), ..Health::default() };
            assert_eq!(health.zones()[0].remedy, expected);
        }
    }

    #[test]
    fn masters_behind_a_failed_link_between_two_zones_are_not_to_be_replaced() {
        let cut_off = |node| Member { is_healthy: Some(false), ..voter(node, "b") };
        let members = vec![voter(1, "a"), voter(2, "a"), cut_off(3), cut_off(4), voter(5, "c")];
        let path = |(from, to)| BlockedPath { from, to, loses_only_large_packets: false };
        let blocked_paths = [(1, 3), (1, 4), (2, 3), (2, 4)].map(path).into();
        let mut health = Health {
            leader: Some(1),
            members,
            blocked_paths,
            failures_tolerated: Some(0),
            ..Health::default()
        };
        assert_eq!(health.zones()[0].remedy, "Repair the network between the leader and masters 3, 4");

        // No master reaches master 4 any more, so it may be down.
        health.blocked_paths.retain(|path| path.to != 4);
        assert_eq!(health.zones()[0].remedy, "Repair or replace master 4");
    }

    #[test]
    fn only_the_leader_knows_whether_a_zone_may_fail() {
        let health = Health { members: vec![voter(1, "a")], ..Health::default() };
        assert_eq!(health.zones()[0].may_fail, None);
    }
}

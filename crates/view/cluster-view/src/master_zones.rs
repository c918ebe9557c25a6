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
        if let Some(masters) = names(outside, |voter| voter.is_healthy != Some(true)) {
            return format!("Repair or replace {masters}");
        }
        if let Some(masters) = names(outside, |voter| voter.domain.is_none()) {
            return format!("Restart {masters} with --domain");
        }
        "Solve the problems of the masters in the other zones".to_owned()
    }
}

/// Names the members that match, such as `masters 1, 2`. `None` if none does.
fn names(members: &[&Member], is_match: impl Fn(&Member) -> bool) -> Option<String> {
    let nodes: Vec<u64> =
        members.iter().filter(|member| is_match(member)).map(|member| member.node).collect();
    if nodes.is_empty() {
        return None;
    }
    Some(format!("{} {}", agreeing(nodes.len(), "master", "masters"), first_few(&nodes)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn voter(node: u64, zone: &str) -> Member {
        let domain = Some(zone.to_owned());
        Member { node, domain, is_voter: true, is_healthy: Some(true), ..Member::default() }
    }

    #[test]
    fn the_remedy_depends_on_what_the_other_zones_lack() {
        for (third, expected) in [
            (voter(3, "a"), "Spread three or five voters evenly over three zones"),
            (Member { is_healthy: Some(false), ..voter(3, "c") }, "Repair or replace master 3"),
            (Member { domain: None, ..voter(3, "c") }, "Restart master 3 with --domain"),
            (voter(3, "c"), "Solve the problems of the masters in the other zones"),
        ] {
            let members = vec![voter(1, "a"), voter(2, "b"), third];
            let health = Health { members, failures_tolerated: Some(0), ..Health::default() };
            assert_eq!(health.zones()[0].remedy, expected);
        }
    }

    #[test]
    fn only_the_leader_knows_whether_a_zone_may_fail() {
        let health = Health { members: vec![voter(1, "a")], ..Health::default() };
        assert_eq!(health.zones()[0].may_fail, None);
    }
}

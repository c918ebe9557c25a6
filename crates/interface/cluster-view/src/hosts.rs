//! Converts host names to their short forms and back.

use std::{
    collections::{BTreeSet, HashMap},
    net::IpAddr,
};

use mesarch_types::{host_name, text::first_few};

use crate::QueryError;

/// The shortest unambiguous names of hosts.
#[derive(Debug)]
pub struct ShortHosts(HashMap<String, usize>);

impl ShortHosts {
    /// Compares all hosts with each other.
    pub fn new<'a>(hosts: impl Iterator<Item = &'a str>) -> Self {
        let mut hosts = Vec::from_iter(hosts);
        // In this order, the names with the most labels in common are neighbours.
        hosts.sort_unstable_by(|one, other| one.split('.').cmp(other.split('.')));
        hosts.dedup();
        let length = |position: usize, host: &str| {
            let neighbours = [position.wrapping_sub(1), position + 1].map(|position| hosts.get(position));
            let common = neighbours.into_iter().flatten().map(|other| common_labels(host, other)).max();
            host.match_indices('.').nth(common.unwrap_or(0)).map_or(host.len(), |(dot, _)| dot)
        };
        let names = hosts.iter().enumerate().filter(|(_, host)| host.parse::<IpAddr>().is_err());
        Self(names.map(|(position, host)| ((*host).to_owned(), length(position, host))).collect())
    }

    /// Returns as many labels of a name as distinguish it from the others. Addresses and unknown names stay whole.
    pub fn of<'a>(&self, host: &'a str) -> &'a str {
        self.0.get(host).filter(|length| **length > 0).map_or(host, |length| &host[..*length])
    }
}

fn common_labels(one: &str, other: &str) -> usize {
    one.split('.').zip(other.split('.')).take_while(|(one, other)| one == other).count()
}

/// Adds the domain to a name that is short for one of the `known` hosts. Other names stay as they are.
///
/// # Errors
/// Fails if the name is short for several hosts.
pub fn full_host<'a>(name: &'a str, known: &BTreeSet<&'a str>) -> Result<&'a str, QueryError> {
    if known.contains(name) {
        return Ok(name);
    }
    match Vec::from_iter(known.iter().copied().filter(|host| host_name::is_short_for(name, host)))[..] {
        [] => Ok(name),
        [host] => Ok(host),
        ref several => {
            Err(QueryError::Ambiguous(format!("{name:?} matches several hosts: {}", first_few(several))))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_keeps_the_labels_that_distinguish_it() {
        let rows = [
            ("web-1.fra1.example.com", "web-1.fra1"),
            ("web-1.ams1.example.com", "web-1.ams1"),
            ("web-10.fra1.example.com", "web-10"),
            ("web-10.fra1.example.com", "web-10"),
            ("db", "db"),
            ("db-2.example.com", "db-2"),
            ("db.example.com", "db.example"),
            ("10.0.0.1", "10.0.0.1"),
            (".hidden", ".hidden"),
        ];
        let hosts = ShortHosts::new(rows.iter().map(|(host, _)| *host));
        for (host, short) in rows {
            assert_eq!(hosts.of(host), short);
        }
    }

    #[test]
    fn only_a_unique_short_host_name_gets_its_domain() {
        let known = BTreeSet::from(["a.x", "b", "b.x", "c.x", "c.y"]);
        assert_eq!(["a", "b", "new"].map(|name| full_host(name, &known).unwrap()), ["a.x", "b", "new"]);
        assert!(full_host("c", &known).unwrap_err().to_string().ends_with("c.x, c.y"));
    }
}

//! Short forms of host names, such as `worker-02` for `worker-02.example.com`.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use crate::text::first_few;

/// Returns a host name without its domain. An IP address has no short form.
pub fn short(host: &str) -> &str {
    match host.split_once('.') {
        Some((label, _)) if !label.is_empty() && host.parse::<IpAddr>().is_err() => label,
        _ => host,
    }
}

/// Returns true if `name` has the first labels of `host`, but not all. Case does not matter.
pub fn is_short_for(name: &str, host: &str) -> bool {
    let parts = host.split_at_checked(name.len());
    parts.is_some_and(|(labels, rest)| labels.eq_ignore_ascii_case(name) && rest.starts_with('.'))
        && short(host) != host
}

/// The shortest unambiguous names of hosts.
#[derive(Debug)]
pub struct ShortHosts(BTreeMap<String, usize>);

impl ShortHosts {
    /// Compares all hosts with each other.
    pub fn new<'a>(hosts: impl Iterator<Item = &'a str>) -> Self {
        let mut hosts: Vec<_> = hosts.collect();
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

    /// Returns as many labels of a name as distinguish it from the others. Addresses and unknown names stay
    /// whole.
    pub fn of<'a>(&self, host: &'a str) -> &'a str {
        self.0.get(host).filter(|length| **length > 0).map_or(host, |length| &host[..*length])
    }
}

fn common_labels(one: &str, other: &str) -> usize {
    one.split('.').zip(other.split('.')).take_while(|(one, other)| one == other).count()
}

/// A name that is short for several hosts.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{name:?} matches several hosts: {hosts}")]
pub struct AmbiguousHost {
    name: String,
    hosts: String,
}

/// Adds the domain to a name that is short for one of the `known` hosts. Other names stay as they are.
///
/// # Errors
/// Fails if the name is short for several hosts.
pub fn full_host<'a>(name: &'a str, known: &BTreeSet<&'a str>) -> Result<&'a str, AmbiguousHost> {
    if known.contains(name) {
        return Ok(name);
    }
    let candidates: Vec<_> = known.iter().copied().filter(|host| is_short_for(name, host)).collect();
    match candidates[..] {
        [] => Ok(name),
        [host] => Ok(host),
        ref several => Err(AmbiguousHost { name: name.to_owned(), hosts: first_few(several) }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_labels_of_names_are_short_forms() {
        let host = "worker-02.fra1.example.com";
        assert_eq!([host, "node", "10.0.0.1"].map(short), ["worker-02", "node", "10.0.0.1"]);
        assert!(["worker-02", "WORKER-02.fra1"].iter().all(|name| is_short_for(name, host)));
        assert!(!["", "worker-0", "worker-02.", host].iter().any(|name| is_short_for(name, host)));
        assert!(!is_short_for("10", "10.0.0.1") && !is_short_for("", ".a"));
    }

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

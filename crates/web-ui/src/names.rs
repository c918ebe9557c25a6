//! Short forms of host names and task ids, for lists. The page of an object has the full form.

use std::{collections::HashMap, net::IpAddr};

use mesarch_state::model::Task;

use crate::{format::shortened, reports};

/// The form of a UUID. Each `0` stands for a hexadecimal digit.
const UUID: &[u8] = b"00000000-0000-0000-0000-000000000000";
/// Number of digits that remain of a UUID.
const UUID_DIGITS: usize = 8;

/// The shortest unambiguous names of hosts.
#[derive(Debug)]
pub(crate) struct ShortHosts(HashMap<String, usize>);

impl ShortHosts {
    pub(crate) fn new<'a>(hosts: impl Iterator<Item = &'a str>) -> Self {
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
    pub(crate) fn of<'a>(&self, host: &'a str) -> &'a str {
        self.0.get(host).filter(|length| **length > 0).map_or(host, |length| &host[..*length])
    }

    /// Shortens the host names and UUIDs in a sentence.
    pub(crate) fn in_text(&self, text: &str) -> String {
        let words = text.split_inclusive(' ').flat_map(|word| {
            let (name, punctuation) = word.split_at(word.trim_end_matches([' ', ',', ':', ';', '.']).len());
            [self.of(name), punctuation]
        });
        with_short_uuids(&String::from_iter(words))
    }
}

fn common_labels(one: &str, other: &str) -> usize {
    one.split('.').zip(other.split('.')).take_while(|(one, other)| one == other).count()
}

fn with_short_uuids(text: &str) -> String {
    let fits = |(byte, form): (&u8, &u8)| if *form == b'0' { byte.is_ascii_hexdigit() } else { byte == form };
    let is_uuid = |bytes: &[u8]| bytes.iter().zip(UUID).all(fits);
    let (mut short, mut rest) = (String::new(), text);
    while let Some(start) = rest.as_bytes().windows(UUID.len()).position(is_uuid) {
        short += &rest[..start + UUID_DIGITS];
        rest = &rest[start + UUID.len()..];
    }
    short + rest
}

/// Returns the name of a task, or its id if it has none.
pub(crate) fn name_or_id(task: &Task) -> &str {
    Some(reports::task_name(task)).filter(|name| !name.trim().is_empty()).unwrap_or(task.spec.id.as_str())
}

/// The text by which people recognize a task.
#[derive(Debug)]
pub(crate) struct TaskLabel {
    pub(crate) name: String,
    /// The part of the id that does not repeat the name; may be empty.
    pub(crate) id: String,
}

impl TaskLabel {
    pub(crate) fn of(task: &Task) -> Self {
        Self::new(name_or_id(task), task.spec.id.as_str())
    }

    fn new(name: &str, id: &str) -> Self {
        let rest = id.strip_prefix(name).and_then(|rest| rest.strip_prefix(['.', '-', '_', ':']));
        let id = if id == name { "" } else { rest.unwrap_or(id) };
        Self { name: shortened(&with_short_uuids(name)), id: shortened(&with_short_uuids(id)) }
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
        assert_eq!(hosts.in_text("db-2.example.com, not x.example.com."), "db-2, not x.example.com.");
    }

    #[test]
    fn a_label_has_the_name_and_the_rest_of_the_id() {
        let uuid = "947beaf6-e367-4c8d-8eeb-203d77758816";
        for (name, id, expected) in [
            ("etl", "etl.UUID", ["etl", "947beaf6"]),
            ("Import", "ü-UUID._app.UUID", ["Import", "ü-947beaf6._app.947beaf6"]),
            ("etl.UUID", "etl.UUID", ["etl.947beaf6", ""]),
            ("web.1", "web.10", ["web.1", "web.10"]),
        ] {
            let label = TaskLabel::new(&name.replace("UUID", uuid), &id.replace("UUID", uuid));
            assert_eq!([label.name, label.id], expected);
        }
    }
}

//! The Compose Specification's rules for merging a later file into an earlier one, and a service into the one
//! that it extends.
//!
//! Mappings are merged by key, lists are appended, and other values are replaced. [`rule`] has the
//! exceptions.

use std::collections::BTreeMap;

use super::own_cost;
use crate::reader::Reader;
use crate::variables::Expanded;
use crate::yaml::{Entries, Node, Tag, Value};

/// Identifies an item of a list. A later item replaces an earlier one with the same key.
type Key = fn(&Node) -> Option<String>;

enum Rule {
    ByType,
    Replace,
    /// A mapping, or a list of `NAME=VALUE`.
    Assignments,
    /// A mapping, or a list of its keys. Each of these stands for a mapping with the given entries.
    Names(&'static [(&'static str, &'static str)]),
    /// A list, or one of its items.
    List(Key),
    /// The options of one driver do not fit another one.
    Logging,
}

fn rule(path: &[&str]) -> Rule {
    let field = match path {
        ["services", _, field @ ..] => field,
        ["networks" | "volumes", _, "labels"] => return Rule::Assignments,
        _ => return Rule::ByType,
    };

    match field {
        ["command" | "entrypoint"] | ["healthcheck", "test"] | ["ulimits", _] => Rule::Replace,
        ["annotations" | "environment" | "labels" | "sysctls"] | ["deploy", "labels"] => Rule::Assignments,
        ["depends_on"] => Rule::Names(&[("condition", "service_started"), ("required", "true")]),
        ["networks"] => Rule::Names(&[]),
        ["dns" | "dns_opt" | "dns_search" | "extra_hosts" | "label_file" | "tmpfs"] => Rule::List(text_key),
        ["env_file"] => Rule::List(|item| {
            let path = item.get("path").unwrap_or(item);
            Some(path.place.origin.folder.join(path.text()?).display().to_string())
        }),
        ["devices" | "volumes"] => Rule::List(mount_key),
        ["configs"] => Rule::List(|item| file_key(item, "")),
        ["secrets"] => Rule::List(|item| file_key(item, "/run/secrets")),
        ["ports"] => Rule::List(port_key),
        ["logging"] => Rule::Logging,
        _ => Rule::ByType,
    }
}

/// Merges the values at `path`. `base` must have no tags. The result keeps those of `later`, which also apply
/// to earlier files.
pub(super) fn merge(reader: &Reader, path: &[&str], base: &Node, later: &Node) -> Node {
    if later.tag != Tag::Merge || reader.charge(cost(base) + cost(later)).is_err() {
        return later.clone();
    }

    let driver = |node: &Node| node.get("driver").and_then(text_key);
    let value = match (rule(path), &*base.value, &*later.value) {
        (Rule::Replace, ..) | (_, Value::Null, _) => return later.clone(),
        (_, _, Value::Null) => return base.clone(),
        (Rule::Logging, ..) if driver(base).zip(driver(later)).is_some_and(|(old, new)| old != new) => {
            return later.clone();
        }
        (Rule::Assignments, ..) => assignments(base).zip(assignments(later)).map(|(mut entries, later)| {
            entries.extend(later);
            Value::Mapping(entries)
        }),
        (Rule::Names(defaults), ..) => {
            let both = names(base, defaults).zip(names(later, defaults));
            both.map(|(base, later)| merge_entries(reader, path, base, &later))
        }
        (Rule::List(key), ..) => Some(merge_items(base, later, key)),
        (_, Value::Mapping(base), Value::Mapping(later)) => {
            Some(merge_entries(reader, path, base.clone(), later))
        }
        (_, Value::List(_), Value::List(_)) => Some(merge_items(base, later, text_key)),
        _ => None,
    };

    value.map_or_else(|| later.clone(), |value| later.with(value))
}

/// Removes the values with `!reset`, and all tags.
pub(super) fn without_tags(reader: &Reader, node: &Node) -> Node {
    let is_kept = |child: &Node| child.tag != Tag::Reset;
    let mut node = match &*node.value {
        _ if reader.charge(own_cost(node)).is_err() => node.clone(),
        Value::Null | Value::Scalar(_) => node.clone(),
        Value::List(items) => {
            let kept = items.iter().filter(|item| is_kept(item));
            node.with(Value::List(kept.map(|item| without_tags(reader, item)).collect()))
        }
        Value::Mapping(entries) => {
            let kept = entries.iter().filter(|(_, entry)| is_kept(entry));
            node.with(Value::Mapping(
                kept.map(|(key, entry)| (key.clone(), without_tags(reader, entry))).collect(),
            ))
        }
    };

    node.tag = Tag::Merge;
    node
}

/// The size of the parts of a value that a merge copies or compares.
fn cost(node: &Node) -> usize {
    let with_entries = |node: &Node| {
        own_cost(node) + node.entries().into_iter().flatten().map(|(_, entry)| own_cost(entry)).sum::<usize>()
    };
    if let Value::List(items) = &*node.value {
        items.iter().map(with_entries).sum()
    } else {
        with_entries(node)
    }
}

fn merge_entries(reader: &Reader, path: &[&str], mut entries: Entries, later: &Entries) -> Value {
    for (key, node) in later {
        let path = [path, &[key.as_str()]].concat();
        let merged = entries.get(key).map_or_else(|| node.clone(), |base| merge(reader, &path, base, node));
        entries.insert(key.clone(), merged);
    }
    Value::Mapping(entries)
}

fn merge_items(base: &Node, later: &Node, key: Key) -> Value {
    let mut merged = Vec::new();
    let mut positions = BTreeMap::new();
    for item in items(base).into_iter().chain(items(later)).filter(|item| item.tag != Tag::Reset) {
        let end = merged.len();
        match key(&item).map(|key| *positions.entry(key).or_insert(end)).filter(|position| *position < end) {
            Some(position) => merged[position] = item,
            None => merged.push(item),
        }
    }
    Value::List(merged)
}

/// The items of a list. A mapping, as in `extra_hosts`, stands for `NAME=VALUE` with each of its values.
fn items(node: &Node) -> Vec<Node> {
    let values =
        |node: &Node| if let Value::List(items) = &*node.value { items.clone() } else { vec![node.clone()] };
    let Some(entries) = node.entries() else { return values(node) };

    let mut items = Vec::new();
    for (name, entry) in entries {
        items.extend(
            values(entry)
                .iter()
                .map(|value| value.with_text(&format!("{name}={}", value.text().unwrap_or_default()))),
        );
    }
    items
}

fn assignments(node: &Node) -> Option<Entries> {
    let Value::List(items) = &*node.value else { return node.entries().cloned() };

    let split = |item: &Node| {
        let Value::Scalar(scalar) = &*item.value else { return None };
        let Some((name, text)) = scalar.text.split_once('=') else {
            return Some((scalar.text.clone(), item.with(Value::Null)));
        };
        let value = Expanded { text: text.to_owned(), has_variable: scalar.has_variable };
        Some((name.to_owned(), item.with(Value::Scalar(value))))
    };

    items.iter().map(split).collect()
}

fn names(node: &Node, defaults: &[(&str, &str)]) -> Option<Entries> {
    let Value::List(items) = &*node.value else { return node.entries().cloned() };
    let entry = |item: &Node| {
        let defaults = defaults.iter().map(|(key, text)| ((*key).to_owned(), item.with_text(text)));
        Some((item.text()?.to_owned(), item.with(Value::Mapping(defaults.collect()))))
    };
    items.iter().map(entry).collect()
}

fn text_key(item: &Node) -> Option<String> {
    item.text().map(str::to_owned)
}

fn mount_key(item: &Node) -> Option<String> {
    let target = match item.text() {
        Some(text) => text.split(':').nth(1).unwrap_or(text),
        None => item.get("target")?.text()?,
    };
    Some(target.trim_end_matches('/').to_owned())
}

fn file_key(item: &Node, folder: &str) -> Option<String> {
    let name = item.get("target").or(item.get("source")).unwrap_or(item).text()?;
    Some(if name.starts_with('/') { name.to_owned() } else { format!("{folder}/{name}") })
}

/// Returns the same key for the short and the long form.
fn port_key(item: &Node) -> Option<String> {
    let [target, published, address, protocol] = match item.text() {
        Some(text) => {
            let (ports, protocol) = text.split_once('/').unzip();
            let mut parts = ports.unwrap_or(text).rsplitn(3, ':');
            [parts.next(), parts.next(), parts.next(), protocol]
        }
        None => ["target", "published", "host_ip", "protocol"].map(|key| item.get(key)?.text()),
    };

    let address = address.unwrap_or("0.0.0.0").trim_matches(['[', ']']);
    Some(format!("{address} {} {} {}", published.unwrap_or_default(), target?, protocol.unwrap_or("tcp")))
}

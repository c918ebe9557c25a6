//! The fields with which a service names others: `depends_on` and `links`.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_proto::stack::Condition;

use crate::field::Field;
use crate::service::Draft;
use crate::table;

type Row = table::Row<Dependency>;

/// The relations of a service with the others.
#[derive(Default)]
pub(crate) struct Relations {
    dependencies: BTreeMap<String, Dependency>,
    /// Another service waits until this one has completed.
    pub(crate) is_awaited: bool,
}

#[derive(Default)]
pub(crate) struct Dependency {
    condition: Condition,
    is_optional: bool,
    /// The names that `links` give to the other service.
    aliases: Vec<String>,
}

const CONDITIONS: &[(&str, Condition)] = &[
    ("service_started", Condition::Started),
    ("service_healthy", Condition::Healthy),
    ("service_completed_successfully", Condition::Completed),
];

pub(crate) const DEPENDENCY: &[Row] = &[
    Row::read("condition", |field, entry| entry.condition = field.choice(CONDITIONS).unwrap_or_default()),
    Row::read("required", |field, entry| entry.is_optional = !field.is_true()),
    Row::ignored("restart", "an update replaces only the services that have changed; see `service restart`"),
];

pub(crate) fn depends_on(field: &Field, draft: &mut Draft) {
    draft.relations.dependencies = if field.is_mapping() {
        field.entries().into_iter().map(|(name, entry)| (name.to_owned(), entry.read(DEPENDENCY))).collect()
    } else {
        field.texts().into_iter().map(|name| (name, Dependency::default())).collect()
    };
}

/// As in Compose, a link is also a dependency.
pub(crate) fn links(field: &Field, draft: &mut Draft) {
    for link in field.texts() {
        let (name, alias) = link.split_once(':').unwrap_or((&link, &link));
        draft.relations.dependencies.entry(name.to_owned()).or_default().aliases.push(alias.to_owned());
    }
}

/// Checks the dependencies of all services, and records each at both of its ends. `fields` has an entry for
/// each draft.
pub(crate) fn resolve(fields: &BTreeMap<&str, Field>, drafts: &mut BTreeMap<String, Draft>) {
    let mut edges = Vec::new();
    for (name, draft) in drafts.iter_mut() {
        let dependencies = std::mem::take(&mut draft.relations.dependencies);
        edges.extend(dependencies.into_iter().map(|(other, dependency)| (name.clone(), other, dependency)));
    }

    for (name, other, dependency) in edges {
        let Some(target) = drafts.get_mut(&other) else {
            if !dependency.is_optional {
                fields[name.as_str()].error(format!("depends on {other:?}, but there is no such service"));
            }
            continue;
        };

        target.service.aliases.extend(dependency.aliases);
        target.relations.is_awaited |= dependency.condition == Condition::Completed;
        if let Some(draft) = drafts.get_mut(&name) {
            draft.service.depends_on.insert(other, dependency.condition.into());
        }
    }

    for name in drafts.keys() {
        if let Some(cycle) = chain(drafts, name, name, &mut BTreeSet::new()) {
            fields[name.as_str()].get("depends_on").error(format!("the dependencies form a cycle: {cycle}"));
        }
    }
}

/// Finds a chain of dependencies, such as `web -> db -> web`.
fn chain<'a>(
    drafts: &'a BTreeMap<String, Draft>,
    from: &str,
    to: &str,
    visited: &mut BTreeSet<&'a str>,
) -> Option<String> {
    let rest = drafts.get(from)?.service.depends_on.keys().find_map(|next| {
        if next == to {
            return Some(to.to_owned());
        }
        if visited.insert(next) { chain(drafts, next, to, visited) } else { None }
    })?;
    Some(format!("{from} -> {rest}"))
}

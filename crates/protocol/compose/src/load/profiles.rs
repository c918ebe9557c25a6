//! Drops the services whose profiles are inactive.

use std::collections::BTreeSet;

use mesarch_types::text::first_few;

use super::project::{self, Project};
use crate::field::Field;
use crate::reader::Reader;
use crate::yaml::{Entries, Node, Value};

/// Returns the document with the active services, and without `profiles`.
pub(super) fn select(reader: &Reader, project: &Project, root: &Node) -> Node {
    let Some((node, services)) = root.get("services").and_then(|node| Some((node, node.entries()?))) else {
        return root.clone();
    };

    let chosen = if project.profiles.is_empty() {
        project::list(reader, "COMPOSE_PROFILES", ",")
    } else {
        project.profiles.clone()
    };
    let chosen = BTreeSet::from_iter(chosen);

    let mut inactive = BTreeSet::new();
    for (name, service) in services {
        let Some(profiles) = service.get("profiles") else { continue };
        let profiles = Field::of_node(reader, format!("services.{name}.profiles"), profiles).texts();
        if !(profiles.is_empty()
            || chosen.contains("*")
            || profiles.iter().any(|profile| chosen.contains(profile)))
        {
            inactive.insert(name.as_str());
        }
    }

    if !inactive.is_empty() {
        let names = first_few(&inactive);
        Field::of_node(reader, "services".to_owned(), node)
            .warn(format!("the stack lacks those of inactive profiles ({names}); --profile adds them"));
    }

    let mut active = Entries::new();
    for (name, service) in services.iter().filter(|(name, _)| !inactive.contains(name.as_str())) {
        let dependencies =
            service.get("depends_on").map(|node| active_dependencies(reader, name, node, &inactive));
        active.insert(
            name.clone(),
            service.with_entry("profiles", None).with_entry("depends_on", dependencies),
        );
    }

    root.with_entry("services", Some(node.with(Value::Mapping(active))))
}

/// Removes the optional dependencies on inactive services, and reports the required ones.
fn active_dependencies(reader: &Reader, service: &str, node: &Node, inactive: &BTreeSet<&str>) -> Node {
    let path = format!("services.{service}.depends_on");
    let is_kept = |name: &str, entry: &Node| {
        if !inactive.contains(name) {
            return true;
        }

        let required =
            entry.get("required").map(|node| Field::of_node(reader, format!("{path}.{name}.required"), node));
        if required.and_then(|field| field.boolean()) != Some(false) {
            Field::of_node(reader, path.clone(), entry)
                .error(format!("the profiles of {name:?} are inactive; add --profile, or `required: false`"));
        }
        false
    };

    match &*node.value {
        Value::List(items) => {
            let mut items = items.clone();
            items.retain(|item| item.text().is_none_or(|name| is_kept(name, item)));
            node.with(Value::List(items))
        }
        Value::Mapping(entries) => {
            let mut entries = entries.clone();
            entries.retain(|name, entry| is_kept(name, entry));
            node.with(Value::Mapping(entries))
        }
        Value::Null | Value::Scalar(_) => node.clone(),
    }
}

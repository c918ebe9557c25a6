//! Parses the resources that an operator declares: `name(role):value;…`, or a JSON list as in Mesos. Only
//! JSON can describe disks.

use mesarch_client::with_causes;
use mesarch_mesos_api::{convert::resources_from_v1, json};
use mesarch_proto::mesos::v1::{Resource, resource::disk_info::source::Type};
use mesarch_types::{Resources, Role, parse_resources};
use serde_json::Value;

/// Parses resources. Those without a role belong to `default_role`.
pub(crate) fn parse(text: &str, default_role: &Role) -> Result<Resources, String> {
    if !text.trim_start().starts_with('[') {
        return parse_resources(text, default_role).map_err(|error| with_causes(&error));
    }
    let entries: Vec<Value> = serde_json::from_str(text).map_err(|error| error.to_string())?;
    let parse = |entry: Value| {
        let mut resource: Resource =
            json::decode(entry.to_string().as_bytes()).map_err(|error| error.to_string())?;
        if let Some(reason) = refusal(&resource) {
            return Err(format!("resource '{}': {reason}", resource.name));
        }
        if resource.role.is_none() && resource.reservations.is_empty() {
            resource.role = Some(default_role.to_string());
        }
        Ok(resource)
    };
    let resources = entries.into_iter().map(parse).collect::<Result<Vec<_>, _>>()?;
    resources_from_v1(&resources).map_err(|error| with_causes(&error))
}

/// Returns true if valid text names a resource, even with an empty amount, which [`parse`] drops.
pub(crate) fn names(text: &str, name: &str) -> bool {
    match serde_json::from_str::<Vec<Value>>(text) {
        Ok(entries) => entries.iter().any(|entry| entry["name"] == name),
        Err(_) => text
            .split([';', '\n'])
            .any(|entry| entry.split(['(', '{', ':']).next().map(str::trim) == Some(name)),
    }
}

/// Reason why an operator cannot declare this resource, if any.
fn refusal(resource: &Resource) -> Option<&'static str> {
    if resource.provider_id.is_some() || resource.allocation_info.is_some() {
        return Some("provider_id and allocation_info are not possible here");
    }
    let disk = resource.disk.as_ref()?;
    if disk.persistence.is_some() || disk.volume.is_some() {
        return Some("persistent volumes are created with the operator API or by frameworks");
    }
    let source = disk.source.as_ref()?;
    let root = match source.r#type() {
        Type::Path => source.path.as_ref().and_then(|path| path.root.as_ref()),
        Type::Mount => source.mount.as_ref().and_then(|mount| mount.root.as_ref()),
        _ => return Some("the type of a disk must be PATH or MOUNT"),
    };
    root.is_none_or(|root| root.is_empty()).then_some("the disk needs a root directory")
}

#[cfg(test)]
mod tests {
    use mesarch_mesos_api::convert::{ResourceForm, resources_to_v1};

    use super::*;

    #[test]
    fn json_describes_disks() {
        let text = r#" [
            { "name": "cpus", "type": "SCALAR", "scalar": { "value": 4 } },
            { "name": "mem", "type": "SCALAR", "scalar": { "value": 512 }, "role": "*" },
            { "name": "disk", "type": "SCALAR", "scalar": { "value": 2048 }, "role": "db",
              "disk": { "source": { "type": "MOUNT", "mount": { "root": "/mnt/one" } } } },
            { "name": "disk", "type": "SCALAR", "scalar": { "value": 1024 },
              "disk": { "source": { "type": "PATH", "path": { "root": "/mnt/two" } } } }]"#;
        let found = resources_to_v1(&parse(text, &"eng".into()).unwrap(), ResourceForm::Old);
        let described = found.iter().map(|resource| {
            let source = resource.disk.as_ref().and_then(|disk| disk.source.clone()).unwrap_or_default();
            let root = source.mount.and_then(|mount| mount.root).or_else(|| source.path?.root);
            format!("{} {} {}", resource.name, resource.role(), root.unwrap_or_default())
        });
        let mut described: Vec<String> = described.collect();
        described.sort();
        assert_eq!(described, ["cpus eng ", "disk db /mnt/one", "disk eng /mnt/two", "mem * "]);
    }

    #[test]
    fn errors_name_the_resource() {
        for (text, expected) in [
            (r#"{ "source": { "type": "MOUNT" } }"#, "the disk needs a root directory"),
            (r#"{ "source": { "type": "RAW" } }"#, "the type of a disk must be PATH or MOUNT"),
            (r#"{ "persistence": { "id": "v" } }"#, "persistent volumes are created"),
        ] {
            let text = format!(
                r#"[{{ "name": "disk", "type": "SCALAR", "scalar": {{ "value": 1 }}, "disk": {text} }}]"#
            );
            let error = parse(&text, &Role::any()).unwrap_err();
            assert!(error.starts_with(&format!("resource 'disk': {expected}")), "{error}");
        }
        assert!(parse("[{}]", &Role::any()).is_err() && parse("[", &Role::any()).is_err());
    }
}

//! Helper functions for the JSON format of Mesos.

use std::collections::BTreeSet;

use mesarch_mesos_api::{
    convert::{ResourceForm, resources_from_v1, resources_to_v1},
    v0::Amounts,
};
use mesarch_proto::{
    json::Json,
    mesos::v1::{Resource, TaskInfo},
};
use mesarch_types::Resources;
use prost::Message;
use serde_json::{Value, json};

use crate::model::history::TaskHistoryEntry;

/// Total amounts by resource name, reserved and unreserved together.
pub(super) fn amounts(resources: &Resources) -> Value {
    json!(Amounts::of([resources]))
}

/// The unreserved resources.
pub(super) fn unreserved(resources: &Resources) -> Resources {
    resources.unreserved()
}

/// The reserved resources, by role.
pub(super) fn by_role(resources: &Resources, show: impl Fn(&Resources) -> Value) -> Value {
    let roles: BTreeSet<_> =
        resources.iter().filter_map(|resource| resource.reserved_role().cloned()).collect();
    let entries = roles.into_iter().map(|role| (role.to_string(), show(&resources.reserved_to(&role))));
    Value::Object(entries.collect())
}

pub(super) fn task_info(entry: &TaskHistoryEntry) -> TaskInfo {
    let task = TaskInfo::decode(entry.info.clone()).unwrap_or_default();
    TaskInfo { container: task.container.map(mesarch_mesos_api::secrets::without_file_values), ..task }
}

/// Parses resources that were validated when they arrived. Returns no resources if they are invalid
/// nevertheless.
pub(crate) fn resources(list: &[Resource]) -> Resources {
    resources_from_v1(list).unwrap_or_default()
}

/// The resources as messages that contain both the old and the new reservation format.
pub(super) fn full(resources: &Resources) -> Value {
    Value::Array(resources_to_v1(resources, ResourceForm::Both).iter().map(json_of).collect())
}

/// Converts a message to JSON.
pub(crate) fn json_of<M: Json>(message: &M) -> Value {
    let mut bytes = Vec::new();
    message.write_json(&mut bytes);
    serde_json::from_slice(&bytes).unwrap_or_default()
}

pub(super) fn text(message: &Value, key: &str) -> Value {
    message.get(key).cloned().unwrap_or_else(|| json!(""))
}

/// Copies the fields that are present.
pub(super) fn copy(from: &Value, keys: &[&str], to: &mut Value) {
    for key in keys {
        if let Some(value) = from.get(*key) {
            to[*key] = value.clone();
        }
    }
}

#[cfg(test)]
mod tests {
    use mesarch_types::{Role, parse_resources};

    use super::*;

    #[test]
    fn amounts_are_summed_and_standard_resources_are_always_listed() {
        let text = "cpus:1;cpus(eng):2;ports:[1-2];ports(eng):[3-4];zones:{b,a}";
        let all = parse_resources(text, &Role::from("*")).unwrap();
        let found = amounts(&all);
        assert_eq!(found["cpus"], 3.0);
        assert_eq!((&found["mem"], &found["gpus"], &found["disk"]), (&json!(0.0), &json!(0.0), &json!(0.0)));
        assert_eq!((&found["ports"], &found["zones"]), (&json!("[1-4]"), &json!("{a, b}")));
        assert_eq!(amounts(&unreserved(&all))["cpus"], 1.0);
        assert_eq!(by_role(&all, amounts)["eng"]["cpus"], 2.0);
    }
}

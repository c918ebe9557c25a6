//! Validates the resources of tasks and executors.

use std::collections::BTreeSet;

use mesarch_mesos_api::convert::{requested_resources_from_v1, resources_from_v1};
use mesarch_proto::mesos::v1;
use mesarch_types::{
    Role,
    resource::{Resources, Scalar, Value},
};

use super::Rule;

/// Resources that support limits.
const LIMITED: [&str; 2] = ["cpus", "mem"];
/// Maximum number of resources of all tasks of a group and their executor. Each of them is compared with all
/// others.
const TOGETHER_MAX: usize = 10_000;
/// Minimum resources of an executor for task groups. Any amount of disk is sufficient.
const EXECUTOR_MIN: [(&str, Scalar); 3] =
    [("cpus", Scalar(10)), ("mem", Scalar(32_000)), ("disk", Scalar(1))];

pub(super) fn validate_task(info: &v1::TaskInfo, role: &Role) -> Rule {
    if info.resources.is_empty() {
        return Err("Task uses no resources".to_owned());
    }
    let resources = validate_list("Task", &info.resources, role)?;
    if resources.is_empty() {
        return Err("Task uses no resources".to_owned());
    }
    Ok(())
}

pub(super) fn validate_executor(executor: &v1::ExecutorInfo, role: &Role) -> Rule {
    let resources = validate_list("Executor", &executor.resources, role)?;
    if resources.iter().any(|resource| resource.shared) {
        return Err("Executor resources must not be shared".to_owned());
    }
    Ok(())
}

fn validate_list(what: &str, list: &[v1::Resource], role: &Role) -> Result<Resources, String> {
    let resources = requested_resources_from_v1(list)
        .map_err(|error| format!("{what} uses invalid resources: {error}"))?;

    let mut allocated_roles =
        list.iter().filter_map(|resource| resource.allocation_info.as_ref()?.role.as_deref());
    if let Some(other) = allocated_roles.find(|allocated| *allocated != role.as_str()) {
        return Err(format!(
            "{what} uses resources allocated to role '{}' but they are offered to '{role}'",
            other.escape_default()
        ));
    }

    validate_volumes(what, list)?;
    validate_persistence(what, &resources)?;
    validate_revocability(what, &resources)?;
    Ok(resources)
}

/// Checks volumes. The volumes of a task must already exist, so they must be reserved, persistent and
/// mounted.
fn validate_volumes(what: &str, list: &[v1::Resource]) -> Rule {
    for resource in list {
        let Some(disk) = &resource.disk else { continue };
        let fail = |reason: &str| Err(format!("{what} uses invalid DiskInfo: {reason}"));
        match (&disk.persistence, &disk.volume, &disk.source) {
            (None, None, None) => return fail("DiskInfo is set but empty"),
            (None, Some(_), _) => return fail("Non-persistent volume not supported"),
            (Some(_), None, _) => return fail("Persistent volume must have 'volume' set"),
            (Some(_), Some(volume), _) if volume.host_path.is_some() => {
                return fail("Persistent volume must not have 'host_path'");
            }
            (Some(_), Some(_), _) if resource.revocable.is_some() => {
                return fail("Persistent volumes cannot be created from revocable resources");
            }
            (Some(persistence), Some(_), _) if !mesarch_types::valid_text_id(&persistence.id) => {
                return fail("Persistence ID is invalid");
            }
            (Some(_), Some(_), _) | (None, None, Some(_)) => {}
        }
    }
    Ok(())
}

fn validate_persistence(what: &str, resources: &Resources) -> Rule {
    let mut seen = BTreeSet::new();
    for (resource, copies) in resources.iter_counted() {
        let Some(id) = resource.disk.as_ref().and_then(|disk| disk.persistence_id.as_deref()) else {
            continue;
        };

        let is_new = seen.insert((resource.reserved_role().cloned(), id));
        if !is_new || (copies > 1 && !resource.shared) {
            return Err(format!("{what} uses duplicate persistence ID '{}'", id.escape_default()));
        }
        if resource.reservations.is_empty() {
            return Err(format!("{what}: persistent volumes cannot be created from unreserved resources"));
        }
    }
    Ok(())
}

fn validate_revocability(what: &str, resources: &Resources) -> Rule {
    let names = |revocable: bool| -> BTreeSet<&str> {
        resources
            .iter()
            .filter(|resource| resource.revocable == revocable)
            .map(|resource| &*resource.name)
            .collect()
    };
    match names(true).intersection(&names(false)).next() {
        Some(name) => {
            Err(format!("{what} uses both revocable and non-revocable '{}'", name.escape_default()))
        }
        None => Ok(()),
    }
}

pub(super) fn validate_limits(info: &v1::TaskInfo, can_limit: bool) -> Rule {
    if info.limits.is_empty() {
        return Ok(());
    }
    if !can_limit {
        return Err("Task resource limits are not supported by the agent".to_owned());
    }

    // This cannot fail, because the resources were converted before.
    let requested = resources_from_v1(&info.resources).map_err(|error| error.to_string())?.quantities();
    for (name, limit) in &info.limits {
        if !LIMITED.contains(&name.as_str()) {
            return Err(format!("Resource limit '{}' is not supported", name.escape_default()));
        }
        let Some(request) = requested.get_exact(name) else {
            return Err(format!("The task has a resource limit for '{name}' but does not request it"));
        };
        if limit.value == f64::INFINITY {
            continue;
        }
        if Scalar::from_f64(limit.value).is_none_or(|limit| limit < request) {
            return Err(format!("Resource limit of '{name}' is less than its request"));
        }
    }
    Ok(())
}

/// Checks that a task cannot use more memory than its role's quota counts for it.
pub(super) fn validate_charged_memory(info: &v1::TaskInfo) -> Rule {
    /// Agents set no lower limit than this, and none at all for an executor without memory.
    const MEMORY_MIN_MB: Scalar = Scalar(32_000);

    let (what, resources) = match &info.executor {
        Some(executor) => ("executor", &executor.resources),
        None => ("task", &info.resources),
    };
    if requested_memory(resources) < MEMORY_MIN_MB {
        return Err(format!(
            "The quota of the role limits 'mem', so the {what} must request at least {MEMORY_MIN_MB} MB"
        ));
    }

    let requested = requested_memory(&info.resources);
    if info.limits.get("mem").is_some_and(|limit| Scalar::from_f64(limit.value) != Some(requested)) {
        return Err(
            "The quota of the role limits 'mem', so the task's limit of 'mem' must equal its request"
                .to_owned(),
        );
    }
    Ok(())
}

fn requested_memory(list: &[v1::Resource]) -> Scalar {
    resources_from_v1(list).map(|resources| resources.quantities().get("mem")).unwrap_or_default()
}

/// Checks the resources of tasks and executors that are launched together. Ranges and set items must not
/// overlap.
pub(super) fn validate_together(what: &str, parts: &[&[v1::Resource]]) -> Rule {
    let count: usize = parts.iter().map(|part| part.len()).sum();
    if count > TOGETHER_MAX {
        return Err(format!("{what} use {count} resources; at most {TOGETHER_MAX} are allowed"));
    }

    let mut sum = Resources::default();
    for part in parts {
        let part = resources_from_v1(part).map_err(|error| error.to_string())?;
        for new in part.iter() {
            if sum.iter().any(|earlier| new.name == earlier.name && overlap(&new.value, &earlier.value)) {
                return Err(format!("{what} use overlapping '{}'", new.name.escape_default()));
            }
        }
        sum = sum
            .checked_add(&part)
            .ok_or_else(|| format!("{what} use resources whose sum exceeds the limit of 9.2e15"))?;
    }

    validate_persistence(what, &sum)?;
    validate_revocability(what, &sum)
}

/// Checks the minimum resources of an executor for task groups.
pub(super) fn validate_minimum(executor: &v1::ExecutorInfo) -> Rule {
    let resources = resources_from_v1(&executor.resources).map_err(|error| error.to_string())?.quantities();
    for (name, minimum) in EXECUTOR_MIN {
        let is_enough = resources.get_exact(name).is_some_and(|amount| amount >= minimum);
        if !is_enough {
            return Err(format!("Executor of a task group must have at least {minimum} of '{name}'"));
        }
    }
    Ok(())
}

fn overlap(one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Ranges(one), Value::Ranges(other)) => one.difference(other) != *one,
        (Value::Set(one), Value::Set(other)) => one.iter().any(|name| other.contains_name(name)),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn under_a_quota_a_task_is_charged_for_all_memory_that_it_can_use() {
        let memory = |value| {
            vec![v1::Resource {
                name: "mem".into(),
                scalar: Some(v1::value::Scalar { value }),
                ..Default::default()
            }]
        };
        let is_valid = |resources, limit: Option<f64>, executor: Option<Vec<v1::Resource>>| {
            let limits =
                limit.into_iter().map(|value| ("mem".to_owned(), v1::value::Scalar { value })).collect();
            let executor = executor.map(|resources| v1::ExecutorInfo { resources, ..Default::default() });
            validate_charged_memory(&v1::TaskInfo { resources, limits, executor, ..Default::default() })
                .is_ok()
        };
        assert!(is_valid(memory(32.0), Some(32.0), None) && is_valid(Vec::new(), None, Some(memory(32.0))));
        assert!(!is_valid(Vec::new(), None, None) && !is_valid(memory(31.0), None, None));
        assert!(!is_valid(memory(64.0), None, Some(Vec::new())));
        assert!(
            !is_valid(memory(32.0), Some(33.0), None) && !is_valid(memory(32.0), Some(f64::INFINITY), None)
        );
    }
}

//! Validates a LAUNCH_GROUP operation. If one task of the group is invalid, all its tasks are rejected with
//! the same message.

use mesarch_proto::mesos::v1::{self, container_info, executor_info, health_check, offer};
use mesarch_state::{
    State,
    command::{ExecutorKey, Launch, ValidatedTask},
};
use mesarch_types::ExecutorId;
use prost::Message;

use super::{
    Context, EXECUTOR_SHARES, Rule, authorize_and_convert, invalid, resources, shares_cgroups,
    validate_description, validate_executor_description,
};

/// Maximum total size of the TaskInfos of a group, each including the executor, in bytes. The agent and the
/// executor receive them in one message.
const GROUP_BYTES_MAX: usize = 2 * 1024 * 1024;

/// Validates a group. `first` is the position of its first task among all launches of the call.
pub(crate) fn validate_group(operation: offer::Operation, first: usize, context: &Context) -> Vec<Launch> {
    let offer::operation::LaunchGroup { executor, task_group } = operation.launch_group.unwrap_or_default();
    let mut tasks = task_group.tasks;
    for task in &mut tasks {
        task.executor.get_or_insert_with(|| executor.clone());
    }

    let validated = match operation.id {
        Some(_) => Err("Operation feedback ('id') is not allowed on LAUNCH_GROUP".to_owned()),
        None => validate(&tasks, &executor, context),
    };
    let launches: Vec<Launch> = match validated {
        Ok(()) => tasks.into_iter().map(|task| authorize_and_convert(task, context)).collect(),
        Err(message) => tasks.iter().map(|task| invalid(task, message.clone())).collect(),
    };

    // This always succeeds, because the number of tasks is limited.
    let group = u32::try_from(first).ok();
    all_or_none(launches).into_iter().map(|launch| Launch { group, ..launch }).collect()
}

/// If one task is invalid or not authorized, rejects all tasks of the group for the same reason.
fn all_or_none(mut launches: Vec<Launch>) -> Vec<Launch> {
    let rejected =
        launches.iter().map(|launch| &launch.task).find(|task| !matches!(task, ValidatedTask::Valid(_)));
    let Some(rejected) = rejected.cloned() else { return launches };

    for launch in &mut launches {
        let id = launch.task_id().clone();
        launch.task = rejected.clone();
        if let ValidatedTask::Invalid { task, .. } | ValidatedTask::Unauthorized { task, .. } =
            &mut launch.task
        {
            *task = id;
        }
    }
    launches
}

/// Returns true if the executor's tasks share its cgroups, and `None` if it has no tasks.
pub(crate) fn shares_of_executor(state: &State, key: &ExecutorKey) -> Option<bool> {
    let first = state.executor(key)?.tasks.first()?;
    let info = v1::TaskInfo::decode(state.task(&key.framework, first)?.spec.info.clone()).ok()?;
    Some(shares(&info))
}

fn shares(info: &v1::TaskInfo) -> bool {
    shares_cgroups(info.container.as_ref()).unwrap_or(true)
}

fn validate(tasks: &[v1::TaskInfo], executor: &v1::ExecutorInfo, context: &Context) -> Rule {
    if tasks.iter().map(Message::encoded_len).sum::<usize>() > GROUP_BYTES_MAX {
        return Err(format!("Task group is larger than {GROUP_BYTES_MAX} bytes"));
    }

    for task in tasks {
        let rule = validate_description(task, context).and_then(|()| validate_member(task));
        rule.map_err(|message| {
            format!("Task '{}' is invalid: {message}", task.task_id.value.escape_default())
        })?;
    }

    validate_executor(executor, context)?;
    if tasks.iter().any(|task| task.executor.as_ref() != Some(executor)) {
        return Err("The 'ExecutorInfo' of a task of the group differs from the group's".to_owned());
    }

    let parts: Vec<&[v1::Resource]> =
        tasks.iter().map(|task| task.resources.as_slice()).chain([executor.resources.as_slice()]).collect();
    resources::validate_together("Tasks of the group and their executor", &parts)?;
    validate_sharing(tasks, executor, context)
}

/// Checks the additional rules for tasks of a group.
fn validate_member(task: &v1::TaskInfo) -> Rule {
    let container = task.container.as_ref();
    if is_docker(container) {
        return Err("Docker ContainerInfo is not supported on the task of a group".to_owned());
    }

    let has_own_network = container.is_some_and(|container| !container.network_infos.is_empty());
    let check = task.health_check.as_ref().map(|check| (check.r#type(), check.http.is_some()));
    let is_network_check = matches!(
        check,
        Some((health_check::Type::Http | health_check::Type::Tcp, _) | (health_check::Type::Unknown, true))
    );
    if has_own_network && is_network_check {
        return Err("HTTP and TCP health checks are not supported for a task with its own network".to_owned());
    }

    if !task.limits.is_empty() && shares(task) {
        return Err("Resource limits need 'share_cgroups' to be false for a task of a group".to_owned());
    }
    Ok(())
}

fn validate_executor(executor: &v1::ExecutorInfo, context: &Context) -> Rule {
    use executor_info::Type;
    match executor.r#type.map(Type::try_from) {
        Some(Ok(Type::Default)) => validate_default(executor)?,
        Some(Ok(Type::Custom)) => {}
        None => return Err("'ExecutorInfo.type' must be set for a task group".to_owned()),
        Some(Ok(Type::Unknown) | Err(_)) => return Err("Unknown executor type".to_owned()),
    }

    validate_executor_description(executor, context)?;
    if is_docker(executor.container.as_ref()) {
        return Err("Docker ContainerInfo is not supported on the executor of a task group".to_owned());
    }
    if shares_cgroups(executor.container.as_ref()) == Some(true) {
        return Err(EXECUTOR_SHARES.to_owned());
    }
    resources::validate_minimum(executor)
}

fn validate_default(executor: &v1::ExecutorInfo) -> Rule {
    let Some(container) = &executor.container else { return Ok(()) };
    let has_image = container.mesos.as_ref().is_some_and(|mesos| mesos.image.is_some());
    if container.r#type != container_info::Type::Mesos as i32 || has_image {
        return Err(
            "The container of a DEFAULT executor must be of type MESOS and without an image".to_owned()
        );
    }
    Ok(())
}

/// Checks that either all tasks of an executor share its cgroups or none does.
fn validate_sharing(tasks: &[v1::TaskInfo], executor: &v1::ExecutorInfo, context: &Context) -> Rule {
    let id = ExecutorId::from(executor.executor_id.value.as_str());
    let known = context.shares_cgroups.get(&id).copied();
    let Some(expected) = known.or_else(|| tasks.first().map(shares)) else { return Ok(()) };

    if tasks.iter().any(|task| shares(task) != expected) {
        return Err("All tasks of an executor must have the same 'share_cgroups'".to_owned());
    }
    Ok(())
}

fn is_docker(container: Option<&v1::ContainerInfo>) -> bool {
    container.is_some_and(|container| container.r#type == container_info::Type::Docker as i32)
}

#[cfg(test)]
mod tests;

//! Validates a TaskInfo against itself, the agent of its offers and its framework.
//!
//! The rules have the same order as in Mesos, and the first violation is reported. `apply` checks everything
//! that depends on other tasks: duplicate ids, the remaining resources of the offers, and other executors
//! with the same id.

mod check;
mod container;
pub(crate) mod group;
pub(crate) mod level_1;
mod resources;

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use mesarch_mesos_api::essentials::executor_essentials;
use mesarch_proto::mesos::v1::{self, executor_info};
use mesarch_state::{
    command::{ExecutorSpec, Launch, ValidatedTask},
    model::Security,
};
use mesarch_types::{
    AgentCapability, AgentId, ExecutorId, FrameworkId, Role, TaskId, acl::Permissions, check_label_keys,
    valid_text_id,
};
use prost::Message;

use crate::{
    leader::spec_conversion,
    security::{KeyRing, authorization::check_task, secrets},
};

/// Maximum size of a TaskInfo, in bytes of protobuf.
pub(crate) const TASK_BYTES_MAX: usize = 1024 * 1024;
/// Maximum length of the reason for rejecting a task, in bytes. It can quote any part of the task.
const REASON_BYTES_MAX: usize = 4096;

/// Data that a task is validated against.
#[derive(Clone, Debug)]
pub(crate) struct Context {
    /// The framework that launches the task.
    pub(crate) framework: FrameworkId,
    /// Role of the offers.
    pub(crate) role: Role,
    /// The agent of the offers, and whether it supports resource limits. `None` if the offers are not
    /// outstanding; `apply` then rejects them.
    pub(crate) agent: Option<(AgentId, bool)>,
    /// The host of an agent of version 0.1 that could get the task.
    pub(crate) old_host: Option<Arc<str>>,
    /// Stored descriptions of the launched tasks' executors that already exist on the agent.
    pub(crate) executors: BTreeMap<ExecutorId, Bytes>,
    /// Executors of the launched groups that already have tasks on the agent. The value is true if these
    /// tasks share the executor's cgroups.
    pub(crate) shares_cgroups: BTreeMap<ExecutorId, bool>,
    /// True if a quota limits the memory of the role.
    pub(crate) is_memory_limited: bool,
    pub(crate) security: TaskSecurity,
}

/// Data for the authorization of a task, and for its secrets.
#[derive(Clone, Debug)]
pub(crate) struct TaskSecurity {
    /// Permissions of the caller.
    pub(crate) permissions: Arc<Permissions>,
    pub(crate) framework_user: Arc<str>,
    pub(crate) stored: Arc<Security>,
    pub(crate) ring: KeyRing,
}

const EXECUTOR_SHARES: &str = "The 'share_cgroups' of an executor's container must not be true";

#[cfg(test)]
impl Context {
    /// Returns the context for a framework without outstanding offers.
    pub(crate) fn of(framework: &str, role: &str) -> Self {
        Self {
            framework: framework.into(),
            role: role.into(),
            agent: None,
            old_host: None,
            executors: BTreeMap::new(),
            shares_cgroups: BTreeMap::new(),
            is_memory_limited: false,
            security: TaskSecurity {
                permissions: Permissions::all(),
                framework_user: "root".into(),
                stored: Arc::default(),
                ring: KeyRing::default(),
            },
        }
    }
}

/// Result of a rule. The error is the message for the framework.
type Rule = Result<(), String>;

/// Validates a task. The result is stored in the log in both cases.
pub(crate) fn validate_launch(info: v1::TaskInfo, context: &Context) -> Launch {
    if let Err(message) = validate(&info, context) {
        return invalid(&info, message);
    }
    authorize_and_convert(info, context)
}

/// Validates the task of a stack's service, before its secrets are sealed. Each launch sets the ids, and
/// under a quota also the limit of memory.
pub(crate) fn validate_template(template: &v1::TaskInfo, context: &Context) -> Rule {
    let mut info = v1::TaskInfo { task_id: v1::TaskId { value: "instance".to_owned() }, ..template.clone() };
    if context.is_memory_limited {
        info.limits.remove("mem");
    }
    // The executor chooses the type of such a check.
    info.health_check.take_if(|check| check.r#type.is_none());

    validate(&info, context)?;
    secrets::validate(&info, &context.security.stored)
}

/// Authorizes a valid task, and converts it to its stored form.
fn authorize_and_convert(mut info: v1::TaskInfo, context: &Context) -> Launch {
    let agent = named_agent(&info);
    let id = TaskId::from(info.task_id.value.as_str());
    let TaskSecurity { permissions, framework_user, stored, ring } = &context.security;

    if let Err(denied) = check_task(permissions, framework_user, &context.role, &info) {
        return Launch {
            agent,
            group: None,
            task: ValidatedTask::Unauthorized { task: id, message: denied.to_string().into() },
        };
    }

    // After the authorization, so that the error does not reveal which secrets exist.
    if let Err(message) = secrets::validate(&info, stored) {
        return invalid(&info, message);
    }

    if let Some(team) = permissions.rights().team_with(context.role.as_str()) {
        let executor_command = info.executor.as_mut().and_then(|executor| executor.command.as_mut());
        for command in info.command.iter_mut().chain(executor_command) {
            mesarch_mesos_api::team::mark(command, &team.name);
        }
    }

    let executor =
        info.executor.as_ref().map(|executor| ExecutorId::from(executor.executor_id.value.as_str()));
    let running = executor.and_then(|id| context.executors.get(&id));
    secrets::seal(&mut info, context.framework.as_str(), ring, running);

    let task = match spec_conversion::task_spec(info, &context.framework, &context.role) {
        Ok(mut spec) => {
            if let Some(executor) = &mut spec.executor {
                adopt_shortened(executor, &context.executors);
            }
            ValidatedTask::Valid(spec)
        }
        Err(error) => ValidatedTask::Invalid { task: id, message: Arc::from(error.to_string()) },
    };
    Launch { agent, group: None, task }
}

/// Replaces an executor's description by the stored one if that is its short form.
///
/// `apply` accepts only equal descriptions for an existing executor, but the agent may have reported a
/// shortened one (see [`mesarch_mesos_api::essentials`]). The agent receives the full description with the
/// task and compares it, too.
fn adopt_shortened(executor: &mut ExecutorSpec, known: &BTreeMap<ExecutorId, Bytes>) {
    let Some(stored) = known.get(&executor.id).filter(|stored| **stored != executor.info) else { return };
    let info = v1::ExecutorInfo::decode(executor.info.clone());
    if info.is_ok_and(|info| executor_essentials(info).encode_to_vec() == *stored) {
        executor.info = stored.clone();
    }
}

/// Returns a task that must not be launched, with the reason.
pub(crate) fn invalid(info: &v1::TaskInfo, message: String) -> Launch {
    let task = TaskId::from(shortened_id(&info.task_id.value));
    Launch {
        agent: named_agent(info),
        group: None,
        task: ValidatedTask::Invalid {
            task,
            message: message[..message.floor_char_boundary(REASON_BYTES_MAX)].into(),
        },
    }
}

/// Shortens an id that is far too long to be valid, because the masters store it until the framework has read
/// the error.
fn shortened_id(id: &str) -> &str {
    &id[..id.floor_char_boundary(2 * mesarch_types::id::TEXT_ID_BYTES_MAX)]
}

/// Returns the agent that the task names. Status updates that reject the task contain this agent.
fn named_agent(info: &v1::TaskInfo) -> Option<AgentId> {
    let id = shortened_id(&info.agent_id.value);
    if id.is_empty() { None } else { Some(AgentId::from(id)) }
}

/// Returns true if the agent can limit how much tasks use beyond their requested resources.
pub(crate) fn can_limit(agent: &mesarch_state::model::Agent) -> bool {
    agent.spec.capabilities.has(AgentCapability::TaskResourceLimits)
}

/// Checks the rules for all tasks, launched alone or in a group.
fn validate_description(info: &v1::TaskInfo, context: &Context) -> Rule {
    validate_id("Task", &info.task_id.value)?;
    if info.encoded_len() > TASK_BYTES_MAX {
        return Err(format!("Task is larger than {TASK_BYTES_MAX} bytes"));
    }

    validate_agent(info, context)?;
    validate_labels(info)?;
    level_1::validate(info, context.old_host.as_deref())?;
    validate_kill_policy(info.kill_policy.as_ref())?;
    if info.max_completion_time.is_some_and(|time| time.nanoseconds < 0) {
        return Err("Task's 'max_completion_time' must be non-negative".to_owned());
    }

    check::validate_check(info.check.as_ref())?;
    check::validate_health_check(info.health_check.as_ref())?;
    resources::validate_task(info, &context.role)?;
    container::validate_command(info.command.as_ref())?;
    container::validate_container(info.container.as_ref())?;
    resources::validate_limits(info, context.agent.as_ref().is_none_or(|(_, can_limit)| *can_limit))?;
    if context.is_memory_limited { resources::validate_charged_memory(info) } else { Ok(()) }
}

fn validate(info: &v1::TaskInfo, context: &Context) -> Rule {
    validate_description(info, context)?;
    if info.command.is_some() == info.executor.is_some() {
        return Err(
            "Task should have at least one (but not both) of CommandInfo or ExecutorInfo present".to_owned()
        );
    }

    if let Some(executor) = &info.executor {
        validate_executor(executor, context)?;
        resources::validate_together("Task and its executor", &[&info.resources, &executor.resources])?;
    }

    match shares_cgroups(info.container.as_ref()) {
        Some(false) => Err("Only tasks of a task group may set 'share_cgroups' to false".to_owned()),
        Some(true) | None => Ok(()),
    }
}

fn validate_id(what: &str, id: &str) -> Rule {
    if !valid_text_id(id) {
        return Err(format!(
            "{what} ID '{}' is invalid: it must be 1 to 255 bytes, without '/', '\\' and control characters, and not '.' or '..'",
            id.escape_default()
        ));
    }
    Ok(())
}

fn validate_agent(info: &v1::TaskInfo, context: &Context) -> Rule {
    match &context.agent {
        Some((agent, _)) if agent.as_str() != info.agent_id.value => Err(format!(
            "Task uses invalid agent {} while agent {agent} is expected",
            info.agent_id.value.escape_default()
        )),
        Some(_) | None => Ok(()),
    }
}

fn validate_labels(info: &v1::TaskInfo) -> Rule {
    let of_executor = info.executor.iter().flat_map(|executor| &executor.labels);
    let labels = info.labels.iter().chain(of_executor).flat_map(|labels| &labels.labels);
    check_label_keys(labels.map(|label| label.key.as_str()))?;

    // Agents mark their containers with Docker labels that have the same prefix.
    let of_executor = info.executor.iter().flat_map(|executor| &executor.container);
    let dockers = info.container.iter().chain(of_executor).flat_map(|container| &container.docker);
    let labels = dockers.flat_map(|docker| &docker.parameters).filter(|parameter| parameter.key == "label");
    check_label_keys(labels.map(|label| label.value.split('=').next().unwrap_or_default()))
}

fn validate_kill_policy(policy: Option<&v1::KillPolicy>) -> Rule {
    match policy.and_then(|policy| policy.grace_period.as_ref()) {
        Some(grace) if grace.nanoseconds < 0 => {
            Err("Task's 'kill_policy.grace_period' must be non-negative".to_owned())
        }
        Some(_) | None => Ok(()),
    }
}

fn validate_executor(executor: &v1::ExecutorInfo, context: &Context) -> Rule {
    use executor_info::Type;
    match executor.r#type.map(Type::try_from) {
        None | Some(Ok(Type::Custom)) => {}
        Some(Ok(Type::Default)) => return Err("'ExecutorInfo.type' must be CUSTOM for a LAUNCH".to_owned()),
        Some(Ok(Type::Unknown) | Err(_)) => return Err("Unknown executor type".to_owned()),
    }

    validate_executor_description(executor, context)?;
    match shares_cgroups(executor.container.as_ref()) {
        Some(true) => Err(EXECUTOR_SHARES.to_owned()),
        Some(false) | None => Ok(()),
    }
}

/// Checks the rules for all executors. The executor type is already validated.
fn validate_executor_description(executor: &v1::ExecutorInfo, context: &Context) -> Rule {
    let default = executor.r#type() == executor_info::Type::Default;
    match (default, executor.command.is_some()) {
        (true, true) => return Err("'ExecutorInfo.command' must not be set for DEFAULT executor".to_owned()),
        (false, false) => return Err("'ExecutorInfo.command' must be set for CUSTOM executor".to_owned()),
        _ => {}
    }

    validate_id("Executor", &executor.executor_id.value)?;
    if executor.shutdown_grace_period.is_some_and(|grace| grace.nanoseconds < 0) {
        return Err("ExecutorInfo's 'shutdown_grace_period' must be non-negative".to_owned());
    }
    container::validate_command(executor.command.as_ref())?;
    container::validate_container(executor.container.as_ref())?;

    match &executor.framework_id {
        Some(id) if id.value != context.framework.as_str() => Err(format!(
            "ExecutorInfo has an invalid FrameworkID (Actual: {} vs Expected: {})",
            id.value.escape_default(),
            context.framework
        )),
        Some(_) | None => resources::validate_executor(executor, &context.role),
    }
}

fn shares_cgroups(container: Option<&v1::ContainerInfo>) -> Option<bool> {
    container?.linux_info.as_ref()?.share_cgroups
}

#[cfg(test)]
mod tests;

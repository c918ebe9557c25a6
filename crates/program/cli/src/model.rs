//! Finds objects in the model of the cluster, which the masters serve.

use std::collections::BTreeSet;

use anyhow::{Context, Result, anyhow};
use mesarch_client::operator::Operator;
use mesarch_proto::cluster::{
    Agent, Framework, Freshness, Kind, NameRequest, Objects, Source, Stack, Summary, Task, task::State,
};
use mesarch_types::{TaskState, host_name::full_host};

use crate::exit_status::usage;
use crate::format::{count, duration};
use crate::messages::eprint;

/// Time for which a master waits for a change before it answers, in milliseconds. Problems of masters, and
/// ages, change without the state.
const WAIT_MS: u32 = 1000;

/// Returns a warning if tasks can use more than they have requested.
pub fn limits_warning(summary: &Summary) -> Option<String> {
    let agents = count(summary.agents_without_limits as usize, "agent");
    (summary.agents_without_limits > 0)
        .then(|| format!("CPU and memory limits are off on {agents}; they need root and cgroups"))
}

pub(super) fn named(kind: Kind, name: &str, framework: Option<&str>) -> NameRequest {
    NameRequest {
        freshness: None,
        kind: kind.into(),
        name: name.to_owned(),
        framework: framework.map(str::to_owned),
    }
}

/// Asks for the state of an earlier answer or a newer one, which the master may have in its cache.
pub(super) fn not_older_than(source: Option<&Source>) -> Option<Freshness> {
    Some(Freshness { min_index: Some(source?.index), wait_ms: 0 })
}

/// Asks for a newer state than that of an earlier answer, and waits a moment for it.
pub(super) fn newer_than(source: Option<&Source>) -> Option<Freshness> {
    Some(Freshness { min_index: Some(source?.index + 1), wait_ms: WAIT_MS })
}

/// Describes an answer that is not from the leader.
pub(super) fn staleness(source: Option<&Source>) -> Option<String> {
    let source = source.filter(|source| !source.is_leader)?;
    let age = source
        .age_ms
        .map_or("from before its start".to_owned(), |ms| format!("{} old", duration(ms as f64 / 1000.0)));
    Some(format!(
        "no leader has answered in time; this is the last known state of the master {}, {age}",
        source.address
    ))
}

/// Prints a warning if an answer is not from the leader.
pub(super) fn warn_if_stale(source: Option<&Source>) {
    if let Some(warning) = staleness(source) {
        eprint(&warning);
    }
}

/// Returns a remark if the ACLs can hide a part of the numbers of agents or roles.
pub(crate) fn acl_note(source: Option<&Source>) -> Option<String> {
    let remark = "these numbers include only the roles and tasks that the ACLs let you see; members of teams also see the total load";
    source.filter(|source| source.is_partial).map(|_| remark.to_owned())
}

/// Finds one object, and warns if the answer may be out of date or partial.
pub(super) async fn find(operator: &Operator, request: NameRequest) -> Result<Objects> {
    let found = operator.find(&request).await?;
    warn_if_stale(found.source.as_ref());
    if matches!(request.kind(), Kind::Agent | Kind::Role)
        && let Some(note) = acl_note(found.source.as_ref())
    {
        eprint(&note);
    }
    Ok(found)
}

pub(super) fn first<T>(objects: Vec<T>) -> Result<T> {
    objects.into_iter().next().context("the answer has no object; check that it is from a Mesarch master")
}

pub(super) async fn agent(operator: &Operator, name: &str) -> Result<Agent> {
    first(find(operator, named(Kind::Agent, name, None)).await?.agents)
}

pub(super) async fn framework(operator: &Operator, name: &str) -> Result<Framework> {
    first(find(operator, named(Kind::Framework, name, None)).await?.frameworks)
}

pub(super) async fn stack(operator: &Operator, name: &str) -> Result<Stack> {
    first(find(operator, named(Kind::Stack, name, None)).await?.stacks)
}

pub(super) async fn task(operator: &Operator, name: &str, framework: Option<&str>) -> Result<Task> {
    first(find(operator, named(Kind::Task, name, framework)).await?.tasks)
}

/// Returns the full id of a framework or agent, for commands that only pass it on. A full id needs no
/// request.
pub async fn full_id(operator: &Operator, kind: Kind, name: &str) -> Result<String> {
    match kind {
        _ if without_cluster(name) != name => Ok(name.to_owned()),
        Kind::Agent => Ok(agent(operator, name).await?.id),
        _ => Ok(framework(operator, name).await?.id),
    }
}

/// Adds the domain to each name that is short for one of the `known` hosts. Other names stay as they are.
pub(super) fn full_hosts<'a>(names: &[String], known: impl Iterator<Item = &'a str>) -> Result<Vec<String>> {
    let known: BTreeSet<&str> = known.collect();
    let full =
        |name: &String| full_host(name, &known).map(str::to_owned).map_err(|error| usage(error.to_string()));
    names.iter().map(full).collect()
}

/// Removes the cluster's UUID from the beginning of an id.
pub(super) fn without_cluster(id: &str) -> &str {
    let parts = id.split_at_checked(uuid::fmt::Hyphenated::LENGTH);
    let rest = parts.filter(|(cluster, _)| uuid::Uuid::try_parse(cluster).is_ok());
    rest.and_then(|(_, rest)| rest.strip_prefix('-')).filter(|rest| !rest.is_empty()).unwrap_or(id)
}

/// Host name and short id, for messages.
pub(super) fn agent_label(agent: &Agent) -> String {
    format!("{} ({})", agent.hostname, agent.short_id)
}

/// Name and short id, for messages.
pub(super) fn framework_label(framework: &Framework) -> String {
    format!("{} ({})", framework.name, framework.short_id)
}

/// The states of tasks that have ended neither by success nor on request.
pub(super) const FAILED: [State; 5] = [State::Failed, State::Error, State::Lost, State::Dropped, State::Gone];

pub(super) fn has_ended(task: &Task) -> bool {
    TaskState::from_number(task.state).is_some_and(TaskState::is_terminal)
}

/// The id of a task's executor. The executor of a command task has the id of the task.
pub(super) fn executor(task: &Task) -> &str {
    if task.executor_id.is_empty() { &task.id } else { &task.executor_id }
}

/// The container of a task's executor. The executor reports it, so it must not lead to another directory.
pub(super) fn executor_container(task: &Task) -> Option<&str> {
    Some(&*task.container_id).filter(|id| !id.is_empty() && !id.contains(['/', '.']))
}

/// The address at which the agent of a task answers.
pub(super) fn agent_address(task: &Task) -> Result<&str> {
    task.agent_address
        .as_deref()
        .ok_or_else(|| anyhow!("the agent of the task, {}, is unreachable or was removed", task.hostname))
}

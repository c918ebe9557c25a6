//! Events of agents, frameworks and tasks, derived from the times in the state and from the audit trail.

use anyhow::Result;
use mesarch_proto::security::{AuditRecord, ListAuditRequest};
use serde::Serialize;

use super::{Agent, AgentCondition, ClusterView, Framework, Task, state_name};
use crate::commands::admin_request::{Target, ask_security};
use crate::commands::eprint;

/// Something that has happened to an object.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Event {
    /// Seconds since 1970.
    pub(crate) time: f64,
    /// `agent`, `framework`, `task`, or `audit` for the change of an operator.
    pub(crate) kind: &'static str,
    /// Full id of the object; empty for `audit`.
    pub(crate) id: String,
    /// The object, for people.
    pub(crate) object: String,
    /// The new state, or the operator's action.
    pub(crate) event: String,
    pub(crate) detail: String,
}

impl Event {
    pub(crate) fn of_agent(agent: &Agent, time: f64, event: &str) -> Self {
        let (id, object) = (agent.id.clone(), agent.label());
        Self { time, kind: "agent", id, object, event: event.to_owned(), detail: String::new() }
    }

    pub(crate) fn of_framework(framework: &Framework, time: f64, event: &str) -> Self {
        let (id, object) = (framework.id.clone(), framework.label());
        Self { time, kind: "framework", id, object, event: event.to_owned(), detail: String::new() }
    }

    fn of_audit(record: AuditRecord) -> Self {
        let AuditRecord { time_ms, principal, address, action, object, before, after, .. } = record;
        let author = if principal.is_empty() { "an anonymous client" } else { &principal };
        let detail = format!("by {author} from {address}: {before} -> {after}");
        Self {
            time: time_ms as f64 / 1000.0,
            kind: "audit",
            id: String::new(),
            object,
            event: action,
            detail,
        }
    }
}

/// Sorts events, oldest first.
pub(crate) fn sorted(events: impl IntoIterator<Item = Event>) -> Vec<Event> {
    let mut events: Vec<Event> = events.into_iter().collect();
    events.sort_by(|one, other| one.time.total_cmp(&other.time));
    events
}

pub(crate) fn of_agent(agent: &Agent) -> impl Iterator<Item = Event> {
    // The time of a drained agent is the start of its drain.
    let condition = if agent.condition == AgentCondition::Unreachable { "unreachable" } else { "draining" };
    let times = [
        (agent.registered_time, "registered"),
        (agent.reregistered_time, "reregistered"),
        (agent.condition_time, condition),
    ];
    times.into_iter().filter_map(|(time, event)| Some(Event::of_agent(agent, time?, event)))
}

pub(crate) fn of_framework(framework: &Framework) -> impl Iterator<Item = Event> {
    let again = framework.reregistered_time.filter(|time| Some(*time) != framework.registered_time);
    let times = [
        (framework.registered_time, "subscribed"),
        (again, "resubscribed"),
        (framework.unregistered_time, "removed"),
    ];
    times.into_iter().filter_map(|(time, event)| Some(Event::of_framework(framework, time?, event)))
}

pub(crate) fn of_task(task: &Task) -> impl Iterator<Item = Event> {
    task.statuses.iter().map(|status| Event {
        time: status.timestamp,
        kind: "task",
        id: task.id.clone(),
        object: if task.name == task.id {
            task.short_id.clone()
        } else {
            format!("{} ({})", task.name, task.short_id)
        },
        event: state_name(status.state),
        detail: match status.message.as_str() {
            "" => format!("on {}", task.host()),
            message => format!("on {}: {message}", task.host()),
        },
    })
}

/// All events of a view, unsorted.
pub(crate) fn of_view(view: &ClusterView) -> impl Iterator<Item = Event> {
    let agents = view.agents.iter().flat_map(of_agent);
    agents.chain(view.frameworks.iter().flat_map(of_framework)).chain(view.tasks.iter().flat_map(of_task))
}

/// Reads the newest `limit` changes of operators that contain `search`; 0 for all.
pub(crate) async fn audit(target: &Target, search: &str, limit: u32) -> Result<Vec<Event>> {
    let request = ListAuditRequest { search: search.to_owned(), limit };
    let reply = ask_security(target, async |mut client| client.list_audit(request.clone()).await).await?;
    Ok(reply.records.into_iter().map(Event::of_audit).collect())
}

/// Reads the changes of operators to the object with exactly these ids or names. Says so if they cannot be read.
pub(crate) async fn audit_of(target: &Target, names: &[&str]) -> Vec<Event> {
    let mut events = Vec::new();
    for name in names {
        let Ok(found) = audit(target, name, 0)
            .await
            .inspect_err(|error| eprint(&format!("the history lacks the changes of operators: {error:#}")))
        else {
            break;
        };
        events.extend(
            found.into_iter().filter(|event| event.object.split([' ', ',']).any(|word| word == *name)),
        );
    }
    events
}

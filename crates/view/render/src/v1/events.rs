//! Converts state changes into operator events, in log order.

use std::collections::BTreeMap;

use mesarch_mesos_api::convert::{agent_id, framework_id};
use mesarch_proto::mesos::v1::{
    self, FrameworkInfo,
    master::{
        Event,
        event::{self, Type},
    },
};
use mesarch_state::{
    Change, State, Viewer,
    model::{Framework, Task},
};
use mesarch_types::{AgentId, FrameworkId, Reason, TaskId, TaskState, WallMillis};
use prost::Message;

use super::{agents, frameworks, tasks};
use crate::status;

/// Returns a HEARTBEAT event.
pub fn heartbeat() -> Event {
    empty_event(Type::Heartbeat)
}

/// Returns the events for the changes of one log entry. Hidden objects, and those that the entry has both
/// added and removed, are omitted.
pub fn fold(before: &State, after: &State, changes: &[Change], viewer: Viewer<'_>) -> Vec<Event> {
    let agents = BTreeMap::new();
    let frameworks = BTreeMap::new();
    let mut builder = EventBuilder { before, after, viewer, agents, frameworks, events: Vec::new() };
    for change in changes {
        builder.add_change(change);
    }
    builder.events
}

struct EventBuilder<'a> {
    before: &'a State,
    after: &'a State,
    viewer: Viewer<'a>,
    /// Agents that the entry has changed. The value is true if the subscriber knows the agent after the
    /// events so far.
    agents: BTreeMap<&'a AgentId, bool>,
    frameworks: BTreeMap<&'a FrameworkId, bool>,
    events: Vec<Event>,
}

impl<'a> EventBuilder<'a> {
    fn add_change(&mut self, change: &'a Change) {
        let event = match change {
            Change::Agent(id) => self.agent(id),
            Change::AgentRemoved(id) => self.agent_removed(id),
            Change::Framework(id) => self.framework(id),
            Change::FrameworkRemoved(id) => self.framework_removed(id),
            Change::TaskAdded(framework, task) => self.task_added(framework, task),
            Change::TaskUpdated { framework, task, state } => self.task_updated(framework, task, *state),
            // Removed tasks need no event: subscribers already know that the task has ended or is
            // unreachable.
            Change::TaskRemoved(..)
            | Change::OomKills { .. }
            | Change::TaskOutcome { .. }
            | Change::TermBegan
            | Change::Revived { .. }
            | Change::Taken(_)
            | Change::Released { .. }
            | Change::OfferAdded(_)
            | Change::OfferRemoved { .. }
            | Change::AnsweredLate(_)
            | Change::InverseOfferAdded { .. }
            | Change::InverseOfferRemoved { .. }
            | Change::Converted { .. }
            | Change::ExecutorAdded(_)
            | Change::ExecutorRemoved(_)
            | Change::Audited(_)
            | Change::Stack(_)
            | Change::QuotaAdjusted(..)
            | Change::AllocationSettings => None,
        };
        self.events.extend(event);
    }

    fn agent(&mut self, id: &'a AgentId) -> Option<Event> {
        let is_known = *self.agents.entry(id).or_insert_with(|| self.before.agent(id).is_some());
        if is_known {
            return None;
        }

        let agent = self.after.agent(id)?;
        self.agents.insert(id, true);
        let added = event::AgentAdded { agent: agents::to_message(&self.viewer.agent(agent)) };
        Some(Event { agent_added: Some(added), ..empty_event(Type::AgentAdded) })
    }

    fn agent_removed(&mut self, id: &'a AgentId) -> Option<Event> {
        let was_known = self.agents.insert(id, false).unwrap_or_else(|| self.before.agent(id).is_some());
        if !was_known {
            return None;
        }

        let removed = event::AgentRemoved { agent_id: agent_id(id) };
        Some(Event { agent_removed: Some(removed), ..empty_event(Type::AgentRemoved) })
    }

    fn framework(&mut self, id: &'a FrameworkId) -> Option<Event> {
        let is_known = *self.frameworks.entry(id).or_insert_with(|| self.before.framework(id).is_some());
        let framework = self.after.framework(id).filter(|framework| self.viewer.sees_framework(framework))?;
        self.frameworks.insert(id, true);

        if !is_known {
            let added = event::FrameworkAdded { framework: frameworks::registered(self.after, framework) };
            return Some(Event { framework_added: Some(added), ..empty_event(Type::FrameworkAdded) });
        }

        // Suppressed roles are not part of the event, so a change of them sends no update.
        if self.before.framework(id).is_some_and(|earlier| looks_the_same(earlier, framework)) {
            return None;
        }

        let updated = event::FrameworkUpdated { framework: frameworks::registered(self.after, framework) };
        Some(Event { framework_updated: Some(updated), ..empty_event(Type::FrameworkUpdated) })
    }

    fn framework_removed(&mut self, id: &'a FrameworkId) -> Option<Event> {
        let before = self.before.framework(id);
        let was_known = self.frameworks.insert(id, false).unwrap_or(before.is_some());
        if !was_known {
            return None;
        }

        let record = self.after.removed_framework(id).and_then(|removed| removed.record.as_deref());
        let framework = before.or(record).filter(|framework| self.viewer.sees_framework(framework))?;

        let removed = event::FrameworkRemoved { framework_info: info(framework) };
        Some(Event { framework_removed: Some(removed), ..empty_event(Type::FrameworkRemoved) })
    }

    /// Reports a new task. A task that returns with its agent was never reported as removed, so only its
    /// state is updated.
    fn task_added(&self, framework: &FrameworkId, id: &TaskId) -> Option<Event> {
        let task = self.find(framework, id)?;
        if self.before.unreachable_task(&(framework.clone(), id.clone())).is_some() {
            return self.task_updated(framework, id, task.state);
        }

        let redacted = self.viewer.redacted(task);
        let added =
            event::TaskAdded { task: tasks::to_message(redacted.as_ref().unwrap_or(task), task.state) };
        Some(Event { task_added: Some(added), ..empty_event(Type::TaskAdded) })
    }

    fn task_updated(&self, framework: &FrameworkId, id: &TaskId, state: TaskState) -> Option<Event> {
        let task = self.find(framework, id)?;
        let updated = event::TaskUpdated {
            framework_id: framework_id(framework),
            status: status_of(task, state, self.after.wall()),
            state: state as i32,
        };
        Some(Event { task_updated: Some(updated), ..empty_event(Type::TaskUpdated) })
    }

    /// Finds a visible task after the entry: among the active, unreachable and completed tasks.
    fn find(&self, framework: &FrameworkId, id: &TaskId) -> Option<&'a Task> {
        let live = self.after.task(framework, id);
        let unreachable = || self.after.unreachable_task(&(framework.clone(), id.clone()));
        let record = || self.after.removed_framework(framework)?.record.as_deref();
        let owner = || self.after.framework(framework).or_else(record);
        let completed =
            || owner()?.completed.iter().rev().map(|task| &**task).find(|task| task.spec.id == *id);
        let task =
            live.or_else(unreachable).or_else(completed).or_else(|| self.before.task(framework, id))?;

        let owner = owner().or_else(|| self.before.framework(framework));
        let is_visible = match owner {
            Some(owner) => self.viewer.sees_task(owner, task),
            None => self.viewer.sees_all(),
        };
        if is_visible { Some(task) } else { None }
    }
}

/// Returns the newest status with the given state. The agent may have announced the state before its status
/// update was sent. In that case, returns the newest status.
fn status_of(task: &Task, state: TaskState, now: WallMillis) -> v1::TaskStatus {
    let with_state = task.statuses.iter().rev().find(|report| report.state == state);
    match with_state.or(task.statuses.last()) {
        Some(report) => tasks::status(task, report),
        None => {
            let agent = Some(&task.agent);
            status::of_master(&task.spec.id, agent, state, Reason::Reconciliation, "", now)
        }
    }
}

/// Returns true if both versions of a framework look the same to operators. Ignores the resources and offers
/// of the framework, because their changes are not reported.
fn looks_the_same(one: &Framework, other: &Framework) -> bool {
    one.spec == other.spec
        && crate::has_scheduler(one) == crate::has_scheduler(other)
        && one.is_active() == other.is_active()
        && one.reregistered == other.reregistered
}

fn info(framework: &Framework) -> FrameworkInfo {
    let info = FrameworkInfo::decode(framework.spec.info.clone()).unwrap_or_default();
    FrameworkInfo { id: Some(framework_id(&framework.id)), ..info }
}

fn empty_event(kind: Type) -> Event {
    Event { r#type: Some(kind as i32), ..Event::default() }
}

//! Ends the *victims* of a preemption: command tasks, and executors with all their tasks.
//!
//! A preemption is an ordinary kill or shutdown with a message beside it, so the leader repeats it in the
//! same way. The message makes the agent limit the grace period and report REASON_CONTAINER_PREEMPTED. A
//! victim holds its resources until that report.

use std::sync::Arc;

use mesarch_types::{AgentId, FrameworkId, Role};

use super::attach::Returned;
use crate::{
    apply_context::ApplyContext,
    command::ExecutorKey,
    effect::Effect,
    machine::State,
    model::{Kill, Task, TaskKey},
};

/// Number of characters after which a framework's name is cut, because each victim stores the message.
const NAME_CHARS_MAX: usize = 100;

/// The regular work for which a victim makes room.
pub(crate) struct Beneficiary {
    pub(super) role: Role,
    /// `None` for a reservation.
    pub(super) framework: Option<FrameworkId>,
}

impl ApplyContext<'_> {
    /// Preempts a task. If it has an executor, that ends too, with all its tasks.
    pub(crate) fn preempt_task(&mut self, key: &TaskKey, beneficiary: Option<&Beneficiary>) {
        let Some(task) = self.state.tasks.get(key).filter(|task| !task.state.is_terminal()) else { return };
        let executor = task.executor_key();
        let message = self.state.preemption_message(&task.role, beneficiary);

        self.kill_victim(key, &message);
        if let Some(executor) = executor {
            self.preempt_executor(&executor, beneficiary);
        }
    }

    /// Preempts an executor with all its tasks, if it has any.
    pub(crate) fn preempt_executor(&mut self, key: &ExecutorKey, beneficiary: Option<&Beneficiary>) {
        let Some(executor) = self.state.executors.get(key).filter(|known| !known.is_victim()) else { return };
        let tasks = executor.tasks.clone();
        let message = self.state.preemption_message(&executor.role, beneficiary);

        for task in tasks {
            self.kill_victim(&(key.framework.clone(), task), &message);
        }

        if let Some(executor) = self.executor_mut(key) {
            executor.shutdown_requested = true;
            executor.preemption = Some(message);
        }
        if self.is_attached(&key.agent) {
            self.effect(Effect::ShutdownExecutor(key.clone()));
        }
    }

    fn kill_victim(&mut self, key: &TaskKey, message: &Arc<str>) {
        let Some(task) = self.state.tasks.get(key) else { return };
        if task.is_victim() || task.state.is_terminal() {
            return;
        }

        let agent = task.agent.clone();
        let launch = task.launch;
        self.edit_task(key, |task| {
            task.preemption = Some(Arc::clone(message));
            task.kill.get_or_insert(Kill { policy: None, is_only_preemption: true });
        });
        self.stop_gang_of_victim(key);
        self.follow_preemption(key);

        if self.is_attached(&agent) {
            let (framework, task) = key.clone();
            self.effect(Effect::KillTask { agent, framework, task, launch });
        }
    }

    /// Cancels the preemptions that a backup has for an agent, because the launches that needed them are not
    /// sent again either. An agent that has received a preemption completes it by itself.
    pub(super) fn cancel_preemptions(&mut self, agent: &AgentId, returned: &mut Returned) {
        for key in self.task_ids_on(agent) {
            if self.state.tasks.get(&key).is_some_and(|task| task.is_victim()) {
                self.edit_task(&key, cancel_preemption);
                self.follow_preemption(&key);
            }
        }

        let victims = returned.values().filter(|task| task.is_victim());
        for key in victims.map(|task| task.key()).collect::<Vec<_>>() {
            if let Some(task) = returned.get_mut(&key) {
                cancel_preemption(Arc::make_mut(task));
            }
        }

        let victims = self.state.executors_on(agent).filter(|executor| executor.is_victim());
        for key in victims.map(|executor| executor.key.clone()).collect::<Vec<_>>() {
            if let Some(executor) = self.executor_mut(&key) {
                executor.shutdown_requested = false;
                executor.preemption = None;
            }
        }
    }
}

fn cancel_preemption(task: &mut Task) {
    task.preemption = None;
    task.kill.take_if(|kill| kill.is_only_preemption);
}

impl State {
    /// Says for whom a victim in the role `victim` makes room. Every reader of the task sees the text, so it
    /// has no names from other teams, and none at all if ACLs could hide them.
    fn preemption_message(&self, victim: &Role, beneficiary: Option<&Beneficiary>) -> Arc<str> {
        if self.security.forbids_borrowing(victim) {
            return format!("Preempted because the team {} may no longer borrow", victim.top_level()).into();
        }

        // The agent has returned with fewer resources, or with a borrower that the masters did not count.
        let Some(Beneficiary { role, framework }) = beneficiary else {
            return "Preempted because its agent no longer has enough idle resources".into();
        };

        let is_visible =
            |role: &Role| self.security.teams.is_empty() || role.top_level() == victim.top_level();
        let framework = framework.as_ref().and_then(|id| self.framework(id));

        let whom = if self.security.acls.is_some() {
            "regular work".to_owned()
        } else if !is_visible(role) {
            "regular work of another role".to_owned()
        } else if let Some(framework) = framework
            && framework.spec.roles.iter().all(is_visible)
        {
            let name: String = framework.spec.name.chars().take(NAME_CHARS_MAX).collect();
            format!("'{name}' in the role {role}")
        } else {
            format!("the role {role}")
        };
        format!("Preempted to make room for {whom}").into()
    }
}

#[cfg(test)]
mod tests;

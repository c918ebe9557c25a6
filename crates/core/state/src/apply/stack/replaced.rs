//! Passes the quota of an instance on a silent agent to its successor.
//!
//! Such an instance is replaced long before its agent is unreachable, and its task stays in the ledger until
//! then. It stops using quota when the stack declares the successor as its demand, or launches it. The leader
//! thus grants the successor's hold before it can offer the quota to the role's waiting tasks. All other work
//! on the agent keeps its quota: otherwise each short silence would leave the role above its limit.
//!
//! If the agent returns, the instance counts again. The role may then exceed its limit, and gets no more
//! until the stack has stopped one of the slot's two instances.

use mesarch_types::AgentId;

use crate::{
    allocation_policy::{Direction, counted_for},
    apply_context::ApplyContext,
    change::Change,
    model::{
        Agent, TaskKey,
        stack::{SlotId, Stack},
    },
};

impl ApplyContext<'_> {
    /// Takes the instances that a slot has on silent agents out of the quota.
    pub(super) fn mark_replaced(&mut self, stack: &Stack, service: &str, slot: SlotId) {
        // The task of a job is not replaced before its agent is unreachable.
        if slot.run > 0 {
            return;
        }

        let Some(service) = stack.services.get(service) else { return };
        for (id, instance) in service.instances.iter().filter(|(_, instance)| instance.slot == slot) {
            let Some(task) = self.state.task(&stack.framework, id) else { continue };
            let is_silent = self.state.agent(&instance.agent).is_some_and(|agent| agent.silence.is_some());
            if !is_silent || task.state.is_terminal() {
                continue;
            }

            let quota =
                (task.role.clone(), counted_for(&task.role, &task.spec.resources.without_allocation()));
            self.edit_replaced(&instance.agent, |agent| {
                agent.replaced.insert((stack.framework.clone(), id.clone()), quota);
            });
        }
    }

    /// Lets a task use quota again. This must precede the release of its resources, which subtracts them.
    pub(crate) fn unmark_replaced(&mut self, agent: &AgentId, key: &TaskKey) {
        if self.state.agent(agent).is_some_and(|agent| agent.replaced.contains_key(key)) {
            self.edit_replaced(agent, |agent| {
                agent.replaced.remove(key);
            });
        }
    }

    fn edit_replaced(&mut self, id: &AgentId, edit: impl FnOnce(&mut Agent)) {
        self.count_agent(id, Direction::Out);
        if let Some(agent) = self.agent_mut(id) {
            edit(agent);
        }
        self.count_agent(id, Direction::In);
        self.change(Change::Agent(id.clone()));
    }
}

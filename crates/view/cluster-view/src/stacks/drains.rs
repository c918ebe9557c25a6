//! Finds the drains that wait for instances of services.

use mesarch_proto::cluster::{Kind, Problem, problem::Code};
use mesarch_state::model::stack::{Instance, Service, WaitReason};

use super::{ServiceRow, StackRow};
use crate::{
    AgentRow, View,
    format::MINUTE_MS,
    problems::{about, problem},
};

/// Time without progress from which a drain is stuck, in milliseconds.
const STUCK_AFTER_MS: u64 = MINUTE_MS;

impl View {
    /// Returns a problem if no task has left a draining agent for a minute, and an instance has no successor.
    pub(crate) fn drain_without_successor(&self, agent: &AgentRow) -> Option<Problem> {
        let since = self.last_drain_progress(agent)?;
        if self.built.0.saturating_sub(since.0) < STUCK_AFTER_MS {
            return None;
        }

        // A slot that only waits for its turn explains less than the slot before it.
        let (row, service, instance) =
            self.stuck_instances(agent).into_iter().min_by_key(|(_, service, instance)| {
                wait_of(&service.record, instance).is_some_and(WaitReason::is_routine)
            })?;
        let stack = &row.stack.name;
        let slot = service.record.slots.get(&instance.slot)?;
        let reason = match row.failure_text(slot) {
            Some(failure) if slot.wait.is_none() => format!("its successor {failure}"),
            _ => row.wait_text(self, service, instance.slot, slot),
        };

        let found = problem(
            Code::DrainStuck,
            format!(
                "The drain of {} waits for the service {stack}/{}",
                self.agent_label(agent),
                service.name
            ),
            format!("The instance of slot {} stays until the deadline: {reason}", instance.slot.number),
            format!(
                "`mesarch stack status {stack}` has the reason for each slot. `mesarch reactivate {}` takes the \
                 drain back",
                self.short_id(&agent.agent.id)
            ),
        );
        Some(about(found, Kind::Agent, [&agent.agent.id], Some(since)))
    }

    fn stuck_instances(&self, agent: &AgentRow) -> Vec<(&StackRow, &ServiceRow, &Instance)> {
        let mut stuck = Vec::new();
        for (framework, task) in &agent.agent.tasks {
            let Some(stack) = self.state.stack_of(framework) else { continue };
            let Ok(row) = self.find_stack(&stack.name) else { continue };
            let Some((name, instance)) = row.stack.instance(task) else { continue };
            let Some(service) = row.services.iter().find(|service| service.name == name) else { continue };

            // Jobs have until the deadline to finish.
            if row.shows_instances && !service.is_job() && lacks_successor(&service.record, instance) {
                stuck.push((row, service, &**instance));
            }
        }
        stuck
    }
}

fn wait_of(service: &Service, instance: &Instance) -> Option<WaitReason> {
    let (reason, _) = service.slots.get(&instance.slot)?.wait?;
    Some(reason)
}

/// Returns true if an instance needs a successor to leave its agent, and no normal start is under way.
fn lacks_successor(service: &Service, instance: &Instance) -> bool {
    let Some(slot) = service.slots.get(&instance.slot) else { return false };
    if instance.retirement.is_some() || wait_of(service, instance) == Some(WaitReason::DrainOrder) {
        return false;
    }

    let is_successor =
        |other: &Instance| other.slot == instance.slot && other.agent != instance.agent && other.is_reachable;
    slot.keeps_failing() || !service.instances.values().any(|other| is_successor(other))
}

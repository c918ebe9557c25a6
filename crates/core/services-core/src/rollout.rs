//! Rollouts: when they begin, which slots they reach, and when they succeed or fail.
//!
//! A rollout only changes the revision that a slot should run. `service.rs` then replaces the instance, in the same way as for a
//! drain or a repair.

use std::collections::BTreeSet;

use mesarch_proto::fields;
use mesarch_state::{
    command::ServiceAction,
    model::stack::{Condition, Instance, Phase, Slot, SlotId, WaitReason},
};
use mesarch_types::{Millis, TaskState};

use crate::{diff::duration, reconciler::Reconciler};

/// Number of failed new instances after which an update fails.
const FAILURES_MAX: u32 = 3;

/// The state of a dependency.
enum Dependency {
    Satisfied,
    RollingOut,
    /// Its rollout is over, but no instance is ready.
    Down,
    Failed,
}

impl Reconciler<'_, '_> {
    /// Begins or cancels the rollout that waits, as its dependencies demand.
    pub(crate) fn next_rollout(&mut self) -> Option<ServiceAction> {
        let next = self.service.next?;
        let template = &self.spec_in(next).template;
        if self.service.revision.is_some()
            && template.restarted_in == next
            && template.runs_like(&self.spec.template)
        {
            // A restart needs nothing new from other services.
            return Some(ServiceAction::BeginRollout);
        }
        let mut is_waiting = false;
        for (name, condition) in &self.spec_in(next).depends_on {
            let cancel = |problem| {
                Some(ServiceAction::CancelRollout(format!("it depends on {name}, which {problem}")))
            };
            match self.dependency(name, *condition) {
                Dependency::Satisfied => {}
                // A cancellation would also end the rollout of the earlier revision.
                _ if self.service.rollout.phase.is_active() => is_waiting = true,
                Dependency::Failed => return cancel("has failed"),
                Dependency::Down if self.is_past_deadline(self.service.rollout.progress_at) => {
                    return cancel("is not ready");
                }
                Dependency::Down | Dependency::RollingOut => is_waiting = true,
            }
        }
        (!is_waiting).then_some(ServiceAction::BeginRollout)
    }

    fn dependency(&self, name: &str, condition: Condition) -> Dependency {
        let (state, stack) = (self.context.state, self.context.stack);
        let Some((other, spec)) = stack.services.get(name).zip(stack.current_spec(name)) else {
            return Dependency::Satisfied;
        };
        if other.next.is_some() {
            return Dependency::RollingOut;
        }
        if other.rollout.failure.is_some() {
            return Dependency::Failed;
        }
        let mut current =
            other.instances.iter().filter(|(_, instance)| instance.fingerprint == spec.template.fingerprint);
        let is_met = current.any(|(id, instance)| match condition {
            Condition::Started => {
                state.task(&stack.framework, id).is_some_and(|task| task.state == TaskState::Running)
            }
            Condition::Healthy => instance.is_ready(),
            Condition::Completed => false,
        });
        if !is_met && other.rollout.phase.is_active() {
            Dependency::RollingOut
        } else if !is_met && condition == Condition::Healthy && other.desired() > 0 {
            Dependency::Down
        } else {
            Dependency::Satisfied
        }
    }

    /// Returns true if the deadline has passed since this progress. A pause starts it again.
    pub(crate) fn is_past_deadline(&mut self, progress_at: Millis) -> bool {
        self.context.has_expired(
            progress_at.max(self.context.stack.resumed_at).saturating_add(self.spec.update.deadline),
        )
    }

    /// Returns true if the instance has been ready for the time `monitor`, and its agent could report a failure.
    pub(crate) fn is_stable(&mut self, instance: &Instance) -> bool {
        let stable_at = instance.ready_since.map(|since| since.saturating_add(self.spec.update.monitor));
        let state = self.context.state;
        let is_attached = state.agent(&instance.agent).is_some_and(|agent| state.is_attached(agent));
        instance.is_ready() && is_attached && stable_at.is_some_and(|at| self.context.is_due(at))
    }

    /// Returns true if a revision has the template that is in force.
    pub(crate) fn has_current_template(&self, revision: Option<u32>) -> bool {
        revision.is_some_and(|revision| {
            self.spec_in(revision).template.fingerprint == self.spec.template.fingerprint
        })
    }

    /// Completes the new and updated slots that have only a stable, current instance. Returns true if there were any.
    pub(crate) fn complete_slots(&mut self) -> bool {
        let mut actions = Vec::new();
        for (id, slot) in
            self.service.slots.iter().filter(|(_, slot)| slot.is_updating || slot.revision.is_none())
        {
            let members: Vec<_> = self.members(*id).filter(|(_, instance)| instance.is_reachable).collect();
            let is_done = match members[..] {
                [] => slot.is_complete,
                [(_, only)] => only.fingerprint == self.spec.template.fingerprint && self.is_stable(only),
                _ => false,
            };
            actions.extend(is_done.then_some(ServiceAction::CompleteSlot(*id)));
        }
        self.act_all(actions)
    }

    /// Ends the rollout of a service if it has succeeded or failed.
    pub(crate) fn end_rollout(&mut self, revision: u32) -> Option<ServiceAction> {
        let (service, rollout) = (self.service, &self.service.rollout);
        let may_recover = rollout.phase == Phase::Failed
            && rollout.failure.as_ref().is_some_and(|(failed, _)| *failed == revision);
        if (rollout.phase.is_active() || may_recover) && self.is_rolled_out() {
            return Some(ServiceAction::CompleteRollout);
        }
        if !rollout.phase.is_active() {
            return None;
        }
        let is_update = service.completed.is_some() && !self.has_current_template(service.completed);
        // Several slots may have failed once on the same broken agent.
        let keeps_failing = rollout.failures >= FAILURES_MAX
            && service.slots.values().any(|slot| slot.failures >= FAILURES_MAX);
        let problem = if (is_update || rollout.phase == Phase::RollingBack) && keeps_failing {
            format!("{} new instances have failed", rollout.failures)
        } else if self.is_past_deadline(rollout.progress_at.saturating_add(self.intended_pause())) {
            format!("no new stable instance for {}", duration(self.spec.update.deadline))
        } else {
            return None;
        };
        let reason =
            self.obstacle().map_or_else(|| problem.clone(), |obstacle| format!("{problem} ({obstacle})"));
        let has_moved = service
            .completed
            .is_some_and(|completed| self.spec_in(completed).placement != self.spec.placement);
        let rolls_back = rollout.phase == Phase::Updating
            && !self.spec.update.pause_on_failure
            && (is_update || has_moved);
        Some(if rolls_back { ServiceAction::RollBack(reason) } else { ServiceAction::FailRollout(reason) })
    }

    /// Returns true for a global slot whose agent is deactivated. Its instance is replaced after the reactivation.
    fn is_deferred(&self, slot: &Slot) -> bool {
        slot.agent
            .as_ref()
            .and_then(|agent| self.context.state.agent(agent))
            .is_some_and(|agent| agent.administration.deactivated)
    }

    fn is_rolled_out(&mut self) -> bool {
        let slots = &self.service.slots;
        let is_done = |slot: &Slot| !slot.is_updating && self.has_current_template(slot.revision);
        // A revision must have run somewhere, because there is no rollback for deferred slots.
        let is_proven = slots.is_empty()
            || self.has_current_template(self.service.completed)
            || slots.values().any(|slot| is_done(slot));
        is_proven
            && slots.values().all(|slot| self.is_deferred(slot) || is_done(slot))
            && self.reachable().all(|(_, instance)| {
                let is_current = instance.fingerprint == self.spec.template.fingerprint;
                self.service
                    .slots
                    .get(&instance.slot)
                    .is_some_and(|slot| is_current || self.is_deferred(slot))
                    && !self.is_misplaced(instance, self.spec)
            })
    }

    /// The time that the definition allows between two slots: the delay, and the grace period of instances that are stopping.
    fn intended_pause(&self) -> Millis {
        let stopping = self.reachable().filter(|(_, instance)| instance.retirement.is_some());
        let tasks = stopping.filter_map(|(id, _)| self.context.state.task(&self.context.stack.framework, id));
        let grace_ns = tasks.filter_map(|task| {
            Some(fields::TaskInfo(&task.spec.info).kill_policy()?.grace_period?.nanoseconds)
        });
        self.spec
            .update
            .delay
            .saturating_add(Millis(grace_ns.max().unwrap_or_default().unsigned_abs() / 1_000_000))
    }

    /// The most telling reason why slots make no progress.
    pub(crate) fn obstacle(&self) -> Option<String> {
        let slots = || self.service.slots.values();
        let wait = slots().filter_map(|slot| slot.wait).map(|(reason, _)| reason).max();
        let ends = slots().filter(|slot| slot.failures > 0).filter_map(|slot| slot.last_end.as_ref());
        let failure = ends.max_by_key(|end| end.at).filter(|_| wait < Some(WaitReason::NoAgent));
        failure.map(|end| end.message.clone()).or(wait.map(|reason| reason.to_string()))
    }

    /// Lets the rollout reach further slots, those without a ready instance first. Returns these slots.
    pub(crate) fn reach_slots(&mut self) -> BTreeSet<SlotId> {
        let (slots, rollout, policy) = (&self.service.slots, &self.service.rollout, &self.spec.update);
        if !rollout.phase.is_active() {
            return BTreeSet::new();
        }
        let is_delay_over =
            rollout.slot_completed_at.is_none_or(|at| self.context.is_due(at.saturating_add(policy.delay)));
        let is_outdated = |slot: &Slot| {
            !slot.is_updating
                && !self.is_deferred(slot)
                && slot.revision.is_some()
                && !self.has_current_template(slot.revision)
        };
        let is_served = |id: SlotId| self.members(id).any(|(_, instance)| instance.is_ready());
        let outdated: BTreeSet<_> =
            slots.iter().filter(|(_, slot)| is_outdated(slot)).map(|(id, _)| (is_served(*id), *id)).collect();
        let updating = || slots.values().filter(|slot| slot.is_updating);
        // These slots wait for a broken one, which only the new revision may be able to repair.
        let blocked =
            updating().filter(|slot| matches!(slot.wait, Some((WaitReason::Availability, _)))).count();
        let in_progress = updating().count();
        // After a restore, a slot may already have the new revision.
        let is_ahead = |id: &SlotId| {
            self.members(*id).any(|(_, instance)| {
                instance.is_ready() && instance.fingerprint == self.spec.template.fingerprint
            })
        };
        let mut reached: BTreeSet<_> = outdated.iter().map(|(_, id)| *id).filter(is_ahead).collect();
        for (is_served, id) in outdated {
            let limit = policy.parallelism as usize + if is_served { 0 } else { blocked };
            if is_delay_over && in_progress + reached.len() < limit {
                reached.insert(id);
            }
        }
        reached.iter().for_each(|id| self.act(ServiceAction::UpdateSlot(*id)));
        reached
    }
}

//! Keeps one good instance in each slot of a service.
//!
//! Repairs, updates, drains and returning agents are one case. The best instance of a slot stays, and the others are retired. If
//! the best one has a defect too, it gets a successor. A [`Budget`] limits both, so that the service stays available.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mesarch_state::{
    command::ServiceAction,
    model::stack::{Instance, Phase, ServiceSpec, Slot, SlotId, StopReason, WaitReason},
};
use mesarch_types::{AgentId, Millis};

use crate::{
    decision::ACTIONS_MAX,
    placement::Opening,
    reconciler::{AGENTS_POLL, Member, Reconciler},
};

/// The numbers that limit retirements, including those of this step.
struct Budget {
    desired: usize,
    ready: usize,
    parallelism: usize,
}

/// The order in which an instance is replaced.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Order {
    StartFirst,
    StopFirst,
}

impl<'a> Reconciler<'a, '_> {
    pub(crate) fn reconcile_service(&mut self, revision: u32) {
        if self.follow_agents() || self.retire_where(Self::unconditional_stop) || self.retire_unhealthy() {
            return;
        }
        if !self.complete_slots()
            && let Some(action) = self.end_rollout(revision)
        {
            return self.act(action);
        }
        let reached = self.reach_slots();
        let service = self.service;
        let mut budget = Budget {
            desired: service.desired(),
            ready: service.ready(),
            parallelism: self.spec.update.parallelism as usize,
        };
        let mut openings = Vec::new();
        for (id, slot) in service.slots.iter().filter(|(id, slot)| !slot.is_complete && !reached.contains(id))
        {
            let wanted = self.wanted_revision(slot, revision);
            if self.needs_instance(*id, slot, self.spec_in(wanted), &mut budget)
                && self.may_restart(*id, slot)
            {
                openings.push(Opening { id: *id, slot, revision: wanted });
            }
        }
        let openings = self.limit_surge(openings);
        self.place(openings);
        self.record_waits();
    }

    /// The revision of a slot's next instance, while the service has `revision`.
    pub(crate) fn wanted_revision(&self, slot: &Slot, revision: u32) -> u32 {
        let after_failure = self.service.completed.filter(|_| self.service.rollout.phase == Phase::Failed);
        slot.revision.filter(|_| !slot.is_updating).or(after_failure).unwrap_or(revision)
    }

    /// Gives a global service one slot on each matching agent. Returns true if slots change.
    fn follow_agents(&mut self) -> bool {
        if !self.spec.is_global {
            return false;
        }
        self.context.poll_after(AGENTS_POLL);
        let in_service = self.reachable().filter(|(_, instance)| instance.retirement.is_none());
        let occupied: BTreeMap<_, _> =
            in_service.map(|(_, instance)| (&instance.agent, instance.slot)).collect();
        let agents = self
            .context
            .state
            .agents()
            .filter(|agent| self.is_usable(agent) || occupied.contains_key(&agent.id))
            .collect::<Vec<_>>()
            .into_iter();
        let mut wanted: BTreeSet<&AgentId> =
            agents.filter(|agent| self.matches(agent, self.spec)).map(|agent| &agent.id).collect();
        if wanted.is_empty() {
            // The constraint probably has a typing error. The instances stay, and the rollout fails.
            wanted.extend(occupied.keys());
        }

        let slots = &self.service.slots;
        let unwanted =
            slots.iter().filter(|(_, slot)| !slot.agent.as_ref().is_some_and(|agent| wanted.remove(agent)));
        let mut actions: Vec<_> = unwanted.map(|(id, _)| ServiceAction::RemoveSlot(*id)).collect();
        let ids = (1..).map(|number| SlotId { run: 0, number });
        let mut unused = ids.filter(|id| !slots.contains_key(id) && self.members(*id).next().is_none());
        // An agent that returns gets the slot of its instance again.
        let slot_for = |agent: &AgentId| {
            let earlier = occupied.get(agent).copied().filter(|id| !slots.contains_key(id));
            Some((earlier.or_else(|| unused.next())?, agent.clone()))
        };
        let added: Vec<_> = wanted.into_iter().take(ACTIONS_MAX).filter_map(slot_for).collect();
        actions.extend((!added.is_empty()).then_some(ServiceAction::AddSlots(added)));
        self.act_all(actions)
    }

    /// Returns the reason to stop an instance that gets no successor.
    fn unconditional_stop(&mut self, instance: &'a Instance) -> Option<StopReason> {
        match self.service.slots.get(&instance.slot) {
            None => return Some(StopReason::Misplaced),
            Some(slot) if slot.is_complete => return Some(StopReason::Surplus),
            Some(_) if !self.spec.is_bound_to_agent() || !self.is_draining(&instance.agent) => return None,
            Some(_) => {}
        }
        if self.is_last_on(&instance.agent) {
            return Some(StopReason::Drain);
        }
        self.wait(instance.slot, WaitReason::DrainOrder);
        self.context.poll_after(AGENTS_POLL);
        None
    }

    /// Returns true if a draining agent has no task that stops before this service. Pinned instances follow all that can move,
    /// and global ones come last, because the others may need them.
    fn is_last_on(&self, agent: &AgentId) -> bool {
        let state = self.context.state;
        let order =
            |spec: &ServiceSpec| (spec.job.is_none() && spec.is_bound_to_agent()).then_some(spec.is_global);
        let keys = state.agent(agent).into_iter().flat_map(|agent| &agent.tasks);
        keys.filter_map(|(framework, id)| state.task(framework, id))
            .filter(|task| !task.state.is_terminal())
            .all(|task| {
                let spec = state
                    .stack_of(&task.framework)
                    .and_then(|stack| stack.current_spec(stack.instance(&task.spec.id)?.0));
                spec.and_then(|spec| order(spec)) >= order(self.spec)
            })
    }

    /// Retires one unhealthy instance, unless the last one still lacks a successor with a result. If all checks fail because a
    /// database is down, the service is thus not restarted as a whole. Returns true if an instance is retired.
    fn retire_unhealthy(&mut self) -> bool {
        let slots = &self.service.slots;
        let unhealthy = self
            .reachable()
            .filter(|(_, instance)| instance.is_healthy == Some(false) && instance.retirement.is_none());
        let next = unhealthy.min_by_key(|(_, instance)| {
            slots.get(&instance.slot).map(|slot| (!slot.is_updating, slot.failures))
        });
        let Some((task, _)) = next else { return false };
        let is_stopping = self.reachable().any(|member| is_stopping_unhealthy(&member));
        let is_recovering = slots.iter().any(|(id, slot)| {
            slot.last_end.as_ref().is_some_and(|end| end.was_unhealthy)
                && slot.wait.is_none_or(|(reason, _)| reason < WaitReason::Unreachable)
                && self.members(*id).all(|(_, instance)| instance.is_healthy.is_none())
        });
        !is_stopping
            && !is_recovering
            && self.act_all(vec![ServiceAction::Retire(task.clone(), StopReason::Unhealthy)])
    }

    /// Retires what the slot should not run. Returns true if it should get an instance of `wanted` now.
    fn needs_instance(
        &mut self,
        id: SlotId,
        slot: &Slot,
        wanted: &'a ServiceSpec,
        budget: &mut Budget,
    ) -> bool {
        let (reachable, away): (Vec<_>, Vec<_>) =
            self.members(id).partition(|(_, instance)| instance.is_reachable);
        let in_service = reachable.iter().filter(|(_, instance)| instance.retirement.is_none());
        let mut ranked: Vec<_> =
            in_service.map(|member| (self.defect(member.1, slot, wanted), *member)).collect();
        ranked.sort_by_key(|(defect, (_, instance))| {
            (defect.is_some(), instance.ready_since.unwrap_or(Millis::FOREVER))
        });

        let Some(((defect, best), others)) = ranked.split_first() else {
            if away.iter().any(|(_, instance)| self.must_return(instance, wanted)) {
                self.wait(id, WaitReason::Unreachable);
                return false;
            }
            return self.has_room(id, &reachable, wanted);
        };
        for (defect, other) in others {
            // Two instances that write to one volume must not run together longer than necessary.
            if !other.1.is_ready() || self.spec.is_always_stop_first() || self.is_stable(best.1) {
                let order = self.order_of_surplus();
                self.retire(*other, defect.unwrap_or(StopReason::Surplus), order, budget);
            }
        }
        let Some(defect) = defect.filter(|_| others.is_empty()) else { return false };
        // Without room elsewhere, the successor would start on the same machine.
        if defect == StopReason::Maintenance
            && let Err(reason) = self.spare_room(slot, wanted, &self.release_of(*best), true)
        {
            self.wait(id, reason);
            return false;
        }
        if best.1.is_ready() && self.order(slot, best.1, wanted) == Order::StartFirst {
            return self.has_room(id, &reachable, wanted);
        }
        match self.check_successor(slot, *best, wanted) {
            // The service is better off with the old instance.
            Err(reason) if best.1.is_ready() => self.wait(id, reason),
            room => {
                if self.retire(*best, defect, Order::StopFirst, budget)
                    && let Ok(Some(room)) = room
                {
                    self.claim(id, slot, wanted, room);
                }
            }
        }
        false
    }

    /// Returns the reason why an instance needs a successor.
    fn defect(&mut self, instance: &Instance, slot: &Slot, wanted: &'a ServiceSpec) -> Option<StopReason> {
        // After a restore, an instance may already run what the next rollout will ask for.
        let mut accepted = self.service.next.map(|next| self.spec_in(next)).into_iter().chain([wanted]);
        if accepted.all(|spec| spec.template.fingerprint != instance.fingerprint) {
            Some(StopReason::Outdated)
        } else if self.is_misplaced(instance, wanted)
            || slot.agent.as_ref().is_some_and(|agent| *agent != instance.agent)
        {
            Some(StopReason::Misplaced)
        } else if self.spec.is_bound_to_agent() {
            None
        } else if self.is_draining(&instance.agent) {
            Some(StopReason::Drain)
        } else {
            self.can_avoid_maintenance(instance, slot, wanted).then_some(StopReason::Maintenance)
        }
    }

    /// Returns true if an unreachable instance must not be replaced.
    pub(crate) fn must_return(&self, instance: &Instance, wanted: &ServiceSpec) -> bool {
        match self.pins(wanted).next() {
            Some(pin) => *pin == instance.agent,
            None => !self.spec.restart.replace_unreachable,
        }
    }

    fn order(&mut self, slot: &Slot, old: &Instance, wanted: &'a ServiceSpec) -> Order {
        if self.spec.is_always_stop_first() {
            return Order::StopFirst;
        }
        // Only the limit can force the other order, and only if the old instance then makes room.
        let is_limited = self.spec.limit_per_agent() == self.per_agent.get(&old.agent).copied()
            && !self.spare_agents(slot, wanted).is_ok_and(|agents| {
                agents.iter().any(|agent| self.context.cluster.has_ports_for(agent, &wanted.template, &[]))
            });
        let frees_agent = is_limited
            && self.eligible(slot, wanted).is_ok_and(|agents| {
                let own = agents.iter().find(|agent| agent.id == old.agent);
                own.is_some_and(|agent| {
                    self.context.cluster.has_ports_for(agent, &wanted.template, &old.ports)
                })
            });
        if frees_agent { Order::StopFirst } else { Order::StartFirst }
    }

    /// The second instance of a slot may occupy the only agent on which an empty slot could start.
    fn order_of_surplus(&self) -> Order {
        let lacks_agent =
            |slot: &Arc<Slot>| matches!(slot.wait, Some((WaitReason::LimitPerAgent | WaitReason::Ports, _)));
        let is_limited =
            self.spec.limit_per_agent().is_some() && self.service.slots.values().any(lacks_agent);
        if is_limited || self.spec.is_always_stop_first() { Order::StopFirst } else { Order::StartFirst }
    }

    /// Returns true if the slot may have a further instance. Otherwise the slot waits.
    fn has_room(&mut self, id: SlotId, reachable: &[Member<'_>], wanted: &ServiceSpec) -> bool {
        // The restart delay of an unhealthy instance begins at its end.
        let is_exclusive = self.spec.is_always_stop_first()
            || wanted.template.writes_outside
            || reachable.iter().any(is_stopping_unhealthy);
        // The agent of a global slot may still run the instance of a slot that was removed.
        let agent = self.service.slots.get(&id).and_then(|slot| slot.agent.as_ref());
        let on_agent = agent.and_then(|agent| self.per_agent.get(agent)).map_or(0, |count| *count as usize);
        let has_room = if is_exclusive { reachable.len() + on_agent == 0 } else { reachable.len() < 2 };
        if !has_room {
            self.wait(id, WaitReason::Predecessor);
        }
        has_room
    }

    /// Retires an instance unless too few would stay ready. Returns true if it is retired.
    fn retire(
        &mut self,
        (task, instance): Member<'_>,
        reason: StopReason,
        order: Order,
        budget: &mut Budget,
    ) -> bool {
        if instance.is_ready() {
            let may_lack = if order == Order::StopFirst { budget.parallelism } else { 0 };
            if budget.ready + may_lack <= budget.desired {
                self.wait(instance.slot, WaitReason::Availability);
                return false;
            }
            budget.ready -= 1;
        }
        self.act(ServiceAction::Retire(task.clone(), reason));
        true
    }

    /// Keeps the openings that fit into N + P instances, with at most P slots that have two. Empty slots come first.
    fn limit_surge(&mut self, mut openings: Vec<Opening<'a>>) -> Vec<Opening<'a>> {
        if openings.is_empty() {
            return openings;
        }
        let occupied: BTreeSet<_> = self.reachable().map(|(_, instance)| instance.slot).collect();
        let (mut total, parallelism) = (self.reachable().count(), self.spec.update.parallelism as usize);
        let mut surge = total - occupied.len();
        openings.sort_by_key(|opening| (occupied.contains(&opening.id), !opening.slot.is_updating));
        openings.retain(|opening| {
            let is_second = occupied.contains(&opening.id);
            let fits = total < self.service.slots.len() + parallelism && (!is_second || surge < parallelism);
            if fits {
                (total, surge) = (total + 1, surge + usize::from(is_second));
            } else {
                self.wait(opening.id, WaitReason::OtherSlots);
            }
            fits
        });
        openings
    }
}

fn is_stopping_unhealthy((_, instance): &Member<'_>) -> bool {
    matches!(instance.retirement, Some((StopReason::Unhealthy, _)))
}

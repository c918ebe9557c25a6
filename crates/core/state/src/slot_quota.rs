//! The quota that the slots of services own.
//!
//! A slot is *owed* from its first place until it is removed or complete. Its team's limit counts it at least
//! at its granted size, and ignores what it holds on silent or draining agents. No loss and no drain can
//! therefore hand its quota to other work. An update is charged for its second instance, and keeps its
//! highest charge until it ends.
//!
//! The ledgers count what is held. This module derives the difference for each stack whose team has a quota.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use imbl::OrdMap;
use mesarch_fault_injection::{Fault, on};
use mesarch_types::{AgentId, Quantities, Role, TaskId};

use crate::{
    LEVEL_2,
    apply_context::ApplyContext,
    change::Change,
    machine::State,
    model::stack::{Instance, Service, Slot, SlotId, Stack},
};

/// The difference between the charge of some slots and the resources that they hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QuotaAdjustment {
    /// The amounts that the slots own, and do not hold on any agent where they can stay.
    pub kept: Quantities,
    /// The amounts that they hold on silent or draining agents.
    pub uncounted: Quantities,
}

/// Index of the adjustments that are not zero.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Adjustments {
    by_stack: OrdMap<Arc<str>, (Role, QuotaAdjustment)>,
    by_team: OrdMap<Role, QuotaAdjustment>,
}

/// The resources of a slot's tasks and of its vacancy.
#[derive(Default)]
struct Held {
    staying: Quantities,
    /// The part on silent or draining agents.
    leaving: Quantities,
}

type InstancesBySlot<'a> = BTreeMap<SlotId, Vec<(&'a TaskId, &'a Instance)>>;

impl QuotaAdjustment {
    fn add(&mut self, kept: &Quantities, uncounted: &Quantities) {
        for (sum, amounts) in [(&mut self.kept, kept), (&mut self.uncounted, uncounted)] {
            for (name, amount) in amounts.iter().filter(|(_, amount)| !amount.is_zero()) {
                sum.set(name.clone(), sum.get(name).saturating_add(amount));
            }
        }
    }

    fn subtract(&mut self, part: &Self) {
        self.kept = self.kept.saturating_sub(&part.kept).without_zeros();
        self.uncounted = self.uncounted.saturating_sub(&part.uncounted).without_zeros();
    }
}

impl Adjustments {
    pub(crate) fn of(state: &State) -> Self {
        let mut adjustments = Self::default();
        for stack in state.stacks() {
            adjustments.set(&stack.name, state.adjustment_of(stack));
        }
        adjustments
    }

    /// Replaces the entry of a stack. Returns its team if the entry has changed.
    fn set(&mut self, stack: &Arc<str>, entry: Option<(Role, QuotaAdjustment)>) -> Option<Role> {
        if self.by_stack.get(stack) == entry.as_ref() {
            return None;
        }

        // A stack never changes its team.
        let old = self.by_stack.remove(stack);
        let team = entry.as_ref().or(old.as_ref())?.0.clone();
        let mut sum = self.by_team.get(&team).cloned().unwrap_or_default();
        if let Some((_, adjustment)) = old {
            sum.subtract(&adjustment);
        }
        if let Some(entry) = entry {
            sum.add(&entry.1.kept, &entry.1.uncounted);
            self.by_stack.insert(stack.clone(), entry);
        }

        if sum == QuotaAdjustment::default() {
            self.by_team.remove(&team);
        } else {
            self.by_team.insert(team.clone(), sum);
        }
        Some(team)
    }
}

impl ApplyContext<'_> {
    /// Updates the adjustments of the stacks that the command has touched. This must end each command.
    pub(crate) fn adjust_quotas(&mut self) {
        if self.state.allocation_settings.quotas.is_empty() {
            return;
        }

        let mut stacks = BTreeSet::new();
        for change in &self.changes {
            match change {
                Change::Stack(name) => {
                    stacks.insert(name.clone());
                }
                Change::Taken(holding) | Change::Released { holding, .. } => {
                    stacks.extend(self.state.stack_of(&holding.framework).map(|stack| stack.name.clone()));
                }
                _ => {}
            }
        }

        let mut teams = BTreeSet::new();
        for name in stacks {
            let entry = self.state.stack(&name).and_then(|stack| self.state.adjustment_of(stack));
            teams.extend(self.state.allocation_settings.adjustments.set(&name, entry));
        }
        for team in teams {
            let adjustment = self.state.quota_adjustment(team.as_str());
            self.change(Change::QuotaAdjusted(team, adjustment));
        }
    }
}

impl State {
    /// The adjustment for all slots of a top-level role. It is zero for a role without a quota.
    pub fn quota_adjustment(&self, team: &str) -> QuotaAdjustment {
        self.allocation_settings.adjustments.by_team.get(team).cloned().unwrap_or_default()
    }

    /// Returns true if the slots of a service are owed once they have had a place.
    pub fn has_owed_slots(&self, stack: &Stack, service: &str) -> bool {
        self.level() >= LEVEL_2
            && !stack.role.is_preemptible()
            && !stack.is_removing_service(service)
            && stack.current_spec(service).is_some_and(|spec| spec.job.is_none())
            && !on(Fault::ReleaseSlotQuota)
    }

    fn has_quota(&self, stack: &Stack) -> bool {
        self.allocation_settings.quotas.contains_key(stack.role.top_level())
    }

    fn is_above_limit(&self, team: &str) -> bool {
        let Some((quota, consumed)) = self.quota(&Role::from(team)).zip(self.consumed(team)) else {
            return false;
        };
        quota.limits().iter().any(|(name, limit)| consumed.get(name) > limit)
    }

    /// Lets the active rollouts of a stack keep their present charge. An excess over the limit must end with
    /// its instances, so it is not kept.
    pub(crate) fn record_peak_charges(&self, stack: &mut Stack) {
        if !self.has_quota(stack) {
            return;
        }

        let active = stack.services.iter().filter(|(_, service)| service.rollout.phase.is_active());
        let charges: Vec<_> = active
            .filter(|(name, _)| self.has_owed_slots(stack, name))
            .map(|(name, _)| (name.clone(), stack.charge_of_slots(name)))
            .collect();
        let team = stack.role.top_level().to_owned();
        for (name, charge) in charges {
            if let Some(service) = stack.services.get_mut(&name)
                && !service.rollout.peak_charge.contains(&charge)
                && !self.is_above_limit(&team)
            {
                let rollout = &mut Arc::make_mut(service).rollout;
                rollout.peak_charge = Quantities::max(&rollout.peak_charge, &charge);
            }
        }
    }

    /// Computes the adjustment of a stack, with its team; `None` if it is zero.
    fn adjustment_of(&self, stack: &Stack) -> Option<(Role, QuotaAdjustment)> {
        if !self.has_quota(stack) {
            return None;
        }

        let mut adjustment = QuotaAdjustment::default();
        for (name, service) in stack.services.iter().filter(|(name, _)| self.has_owed_slots(stack, name)) {
            adjustment.add(&self.spare_quota(stack, name), &Quantities::default());

            let by_slot = instances_by_slot(service);
            for (id, slot) in service.slots.iter().filter(|(_, slot)| !slot.is_complete) {
                let instances = by_slot.get(id).map_or(&[][..], Vec::as_slice);
                if !self.is_settled(slot, instances) {
                    let held = self.held_by_slot(stack, (name, *id), instances);
                    let charge = stack.slot_charge(name, slot, running_revisions(instances));
                    adjustment.add(&charge.saturating_sub(&held.staying), &held.leaving);
                }
            }
        }

        if adjustment == QuotaAdjustment::default() {
            return None;
        }
        Some((Role::from(stack.role.top_level()), adjustment))
    }

    /// Returns true in the usual case: a slot holds exactly its place.
    fn is_settled(&self, slot: &Slot, instances: &[(&TaskId, &Instance)]) -> bool {
        let (Some(place), [(_, only)]) = (&slot.place, instances) else { return false };
        only.agent == place.agent && self.may_stay_on(&place.agent)
    }

    fn may_stay_on(&self, agent: &AgentId) -> bool {
        self.agent(agent).is_some_and(|agent| agent.silence.is_none() && agent.administration.drain.is_none())
    }

    fn held_by_slot(
        &self,
        stack: &Stack,
        (service, id): (&str, SlotId),
        instances: &[(&TaskId, &Instance)],
    ) -> Held {
        let tasks = instances.iter().filter_map(|(task, _)| self.task(&stack.framework, task));
        let of_tasks =
            tasks.filter(|task| !task.state.is_terminal()).map(|task| (&task.agent, &task.spec.resources));
        let vacancy = self.vacancies.get(&(stack.name.clone(), service.to_owned(), id));

        let mut held = Held::default();
        for (agent, resources) in of_tasks.chain(vacancy.map(|vacancy| (&vacancy.agent, &vacancy.resources)))
        {
            let sum = if self.may_stay_on(agent) { &mut held.staying } else { &mut held.leaving };
            *sum = sum.saturating_add(&resources.quantities());
        }
        held
    }

    /// The quota that the rollout of a service owns, and that the service does not use at present.
    pub fn spare_quota(&self, stack: &Stack, name: &str) -> Quantities {
        let service = stack.services.get(name).filter(|service| !service.rollout.peak_charge.is_empty());
        let Some(service) = service else { return Quantities::default() };
        let mut by_slot = instances_by_slot(service);

        let mut spare = service.rollout.peak_charge.clone();
        for (id, slot) in service.slots.iter().filter(|(_, slot)| slot.is_owed()) {
            let instances = by_slot.remove(id).unwrap_or_default();
            let held = self.held_by_slot(stack, (name, *id), &instances);
            let charge = stack.slot_charge(name, slot, running_revisions(&instances));
            spare = spare.saturating_sub(&Quantities::max(&charge, &held.staying));
        }

        // The remaining instances have outlived their slots.
        for (id, instances) in by_slot {
            spare = spare.saturating_sub(&self.held_by_slot(stack, (name, id), &instances).staying);
        }
        spare
    }
}

impl Stack {
    /// The quota that an owed slot owns while it runs instances of these revisions. Instances with equal
    /// templates count once.
    pub fn slot_charge(
        &self,
        service: &str,
        slot: &Slot,
        revisions: impl Iterator<Item = u32>,
    ) -> Quantities {
        let mut templates: Vec<_> =
            revisions.filter_map(|revision| Some(&self.spec(service, revision)?.template)).collect();
        templates.sort_by_key(|template| template.fingerprint);
        templates.dedup_by_key(|template| template.fingerprint);

        let sizes = templates.iter().map(|template| &template.resources);
        let in_use = sizes.fold(Quantities::default(), |sum, size| sum.saturating_add(size));
        Quantities::max(&slot.granted(), &in_use)
    }

    fn charge_of_slots(&self, name: &str) -> Quantities {
        let Some(service) = self.services.get(name) else { return Quantities::default() };
        let by_slot = instances_by_slot(service);

        let mut sum = Quantities::default();
        for (id, slot) in service.slots.iter().filter(|(_, slot)| slot.is_owed()) {
            let instances = by_slot.get(id).map_or(&[][..], Vec::as_slice);
            sum = sum.saturating_add(&self.slot_charge(name, slot, running_revisions(instances)));
        }
        sum
    }
}

fn instances_by_slot(service: &Service) -> InstancesBySlot<'_> {
    let mut by_slot = InstancesBySlot::new();
    for (task, instance) in &service.instances {
        by_slot.entry(instance.slot).or_default().push((task, instance));
    }
    by_slot
}

fn running_revisions(instances: &[(&TaskId, &Instance)]) -> impl Iterator<Item = u32> {
    instances.iter().filter(|(_, instance)| instance.is_reachable).map(|(_, instance)| instance.revision)
}

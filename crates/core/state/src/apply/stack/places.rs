//! Accounts for the places of slots.
//!
//! A task of a stack holds its resources like any other task. The rest of its slot's place is a [`Vacancy`],
//! which the ledger counts as used too. Vacancies follow from slots and tasks, so snapshots lack them. The
//! command that ends a task also adds the vacancy, so no offer can come between the two.

use mesarch_fault_injection::{Fault, on};
use mesarch_types::{AgentId, Resources, TaskId};

use crate::{
    apply::accept::OfferedResources,
    apply_context::ApplyContext,
    change::Released,
    machine::State,
    model::{
        ledger::LedgerKind,
        stack::{SlotId, SlotKey, Stack, Vacancy},
    },
};

impl State {
    /// Computes the vacancy of a slot. A place on an unreachable agent has none, as its tasks count for
    /// nothing either.
    pub(crate) fn computed_vacancy(&self, stack: &Stack, service: &str, slot: SlotId) -> Option<Vacancy> {
        let place = stack.services.get(service)?.slots.get(&slot)?.place.as_ref()?;
        let agent = self.agent(&place.agent)?;
        // A borrower keeps no room that it does not use.
        if stack.role.is_preemptible() || on(Fault::ReleaseVacantPlace) {
            return None;
        }

        let prefix = stack.task_id_prefix(service, slot);
        let used = agent
            .tasks
            .range((stack.framework.clone(), TaskId::from(prefix.as_str()))..)
            .take_while(|(framework, id)| *framework == stack.framework && id.as_str().starts_with(&prefix))
            // The prefix of the slot `web.1` also fits a service `web.1.eu`.
            .filter(|(_, id)| stack.parse_task_id(id).is_none_or(|(name, ..)| name == service))
            // The ids of tasks do not tell the runs of a job apart.
            .filter(|(_, id)| stack.instance(id).is_none_or(|(_, instance)| instance.slot == slot))
            .filter_map(|key| self.tasks.get(key).filter(|task| !task.state.is_terminal()));
        let resources =
            place.resources.saturating_sub(&Resources::sum(used.map(|task| &task.spec.resources)));
        if resources.is_empty() {
            return None;
        }

        Some(Vacancy {
            agent: agent.id.clone(),
            holder: (stack.framework.clone(), stack.role.clone()),
            resources: resources.without_allocation(),
        })
    }

    /// The slots that have a place, each with its agent.
    pub(crate) fn placed_slots(&self) -> impl Iterator<Item = (&Stack, &str, SlotId, &AgentId)> {
        self.stacks().flat_map(|stack| {
            stack.services.iter().flat_map(move |(name, service)| {
                let slots = service.slots.iter();
                slots
                    .filter_map(move |(id, slot)| Some((&**stack, &**name, *id, &slot.place.as_ref()?.agent)))
            })
        })
    }
}

impl ApplyContext<'_> {
    /// Brings the vacancy of a slot up to date.
    pub(super) fn settle_place(&mut self, key: SlotKey) {
        let (stack, service, slot) = &key;
        let new =
            self.state.stack(stack).and_then(|stack| self.state.computed_vacancy(stack, service, *slot));
        if self.state.vacancies.get(&key) == new.as_ref() {
            return;
        }

        self.release_vacancy(&key);
        if let Some(vacancy) = new {
            let (_, role) = &vacancy.holder;
            self.make_room(&vacancy.agent, role, &vacancy.resources);
            self.taken(&vacancy.agent, &vacancy.holder, &vacancy.resources);
            self.add_vacancy(key, vacancy);
        }
    }

    /// Releases the vacancies of those slots of a stack that no longer exist.
    pub(super) fn settle_places_of(&mut self, stack: &str) {
        let from_first = self.state.vacancies.range((stack.into(), String::new(), SlotId::default())..);
        let keys = from_first.map(|(key, _)| key).take_while(|(own, ..)| **own == *stack);
        for key in keys.cloned().collect::<Vec<_>>() {
            self.settle_place(key);
        }
    }

    /// Counts the places on an agent that was unreachable.
    pub(crate) fn settle_places_on(&mut self, agent: &AgentId) {
        let slots = self.state.placed_slots().filter(|(.., own)| *own == agent);
        let keys = slots.map(|(stack, service, slot, _)| (stack.name.clone(), service.to_owned(), slot));
        for key in keys.collect::<Vec<_>>() {
            self.settle_place(key);
        }
    }

    /// Releases the vacancies of an agent that leaves the agent table.
    pub(crate) fn release_vacancies_on(&mut self, agent: &AgentId) {
        for key in self.state.agent(agent).map(|agent| agent.vacancies.clone()).unwrap_or_default() {
            self.release_vacancy(&key);
        }
    }

    /// Adds the vacancy of a slot to the offered resources. A vacancy on another agent is released.
    pub(super) fn open_place(&mut self, key: &SlotKey, offered: &mut OfferedResources) {
        if self.state.vacancies.get(key).is_some_and(|vacancy| vacancy.agent != offered.agent) {
            self.release_vacancy(key);
        } else if let Some(vacancy) = self.remove_vacancy(key) {
            offered.remaining = offered.remaining.saturating_add(&vacancy.resources);
        }
    }

    /// Takes the new vacancy of a slot out of the offered resources. Returns `None` if they lack it.
    pub(super) fn close_place(
        &mut self,
        stack: &Stack,
        key: SlotKey,
        offered: &mut OfferedResources,
    ) -> Option<()> {
        let (_, service, slot) = &key;
        if let Some(vacancy) = self.state.computed_vacancy(stack, service, *slot) {
            offered.remaining = offered.remaining.checked_sub(&vacancy.resources)?;
            self.add_vacancy(key, vacancy);
        }
        Some(())
    }

    fn add_vacancy(&mut self, key: SlotKey, vacancy: Vacancy) {
        self.state.vacancies.insert(key.clone(), vacancy.clone());
        let Vacancy { agent, holder, resources } = &vacancy;
        self.add_holding_with(LedgerKind::Used, agent, holder, resources, |agent| {
            agent.vacancies.insert(key);
        });
    }

    fn remove_vacancy(&mut self, key: &SlotKey) -> Option<Vacancy> {
        let vacancy = self.state.vacancies.remove(key)?;
        self.agent_mut(&vacancy.agent)?.vacancies.remove(key);
        self.remove_holding(LedgerKind::Used, &vacancy.agent, &vacancy.holder, &vacancy.resources);
        Some(vacancy)
    }

    fn release_vacancy(&mut self, key: &SlotKey) {
        if let Some(vacancy) = self.remove_vacancy(key) {
            self.released(&vacancy.agent, &vacancy.holder, &vacancy.resources, Released::Freed);
        }
    }
}

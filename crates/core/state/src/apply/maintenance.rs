//! The maintenance schedule, and the start and end of maintenance.

use std::collections::BTreeSet;

use mesarch_types::{AgentId, Unavailability};

use crate::{
    apply_context::ApplyContext,
    change::Change,
    command::{Machines, SetSchedule},
    model::{Machine, MachineId, MachineMode},
    outcome::{OperatorError, Outcome},
};

impl ApplyContext<'_> {
    /// Replaces the schedule. New machines start to drain. Machines that are no longer scheduled count as up.
    pub(crate) fn set_schedule(&mut self, c: SetSchedule) -> Result<Outcome, OperatorError> {
        let named = c.windows.iter().flat_map(|window| {
            window.machines.iter().map(|machine| (machine.clone(), window.unavailability))
        });
        let known = &self.state.maintenance.machines;
        let machines: imbl::OrdMap<MachineId, Machine> = named
            .map(|(id, unavailability)| {
                let mode = known.get(&id).map_or(MachineMode::Draining, |known| known.mode);
                (id, Machine { mode, unavailability })
            })
            .collect();

        for (id, machine) in known {
            if machine.mode == MachineMode::Down && !machines.contains_key(id) {
                return Err(OperatorError::MachineDown(id.clone()));
            }
        }

        self.state.maintenance.machines = machines;
        self.state.maintenance.windows = c.windows;
        let rescinded = self.follow_schedule();
        Ok(Outcome::Changed { rescinded })
    }

    /// Removes the agents of the machines. No agent may attach from these machines until their maintenance
    /// ends.
    pub(crate) fn start_maintenance(&mut self, c: &Machines) -> Result<Outcome, OperatorError> {
        self.check_mode(&c.machines, MachineMode::Draining, OperatorError::NotScheduled)?;

        for id in &c.machines {
            if let Some(machine) = self.state.maintenance.machines.get_mut(id) {
                machine.mode = MachineMode::Down;
            }
        }

        let is_down = |agent: &&crate::model::Agent| self.state.is_down(&agent.spec.hostname);
        let down: Vec<AgentId> = self.state.agents().filter(is_down).map(|agent| agent.id.clone()).collect();
        for agent in &down {
            self.remove_agent(agent, "Agent's machine is down");
        }
        Ok(Outcome::Done)
    }

    /// Removes the machines from the schedule.
    pub(crate) fn stop_maintenance(&mut self, c: &Machines) -> Result<Outcome, OperatorError> {
        self.check_mode(&c.machines, MachineMode::Down, OperatorError::NotDown)?;

        let maintenance = &mut self.state.maintenance;
        for id in &c.machines {
            maintenance.machines.remove(id);
        }

        let ended: BTreeSet<&MachineId> = c.machines.iter().collect();
        for window in &mut maintenance.windows {
            window.machines.retain(|machine| !ended.contains(machine));
        }
        maintenance.windows.retain(|window| !window.machines.is_empty());

        let rescinded = self.follow_schedule();
        Ok(Outcome::Changed { rescinded })
    }

    fn check_mode(
        &self,
        machines: &[MachineId],
        mode: MachineMode,
        denial: fn(MachineId) -> OperatorError,
    ) -> Result<(), OperatorError> {
        let known = &self.state.maintenance.machines;
        let is_other = |id: &&MachineId| known.get(*id).is_none_or(|machine| machine.mode != mode);
        match machines.iter().find(is_other) {
            Some(other) => Err(denial(other.clone())),
            None => Ok(()),
        }
    }

    /// Updates the planned outage of all agents. Agents whose outage changed are offered again with the new
    /// one. Returns the number of withdrawn offers.
    pub(super) fn follow_schedule(&mut self) -> u32 {
        let changed: Vec<(AgentId, Option<Unavailability>)> = self
            .state
            .agents()
            .map(|agent| (agent, self.state.unavailability_of(&agent.spec.hostname)))
            .filter(|(agent, unavailability)| agent.unavailability != *unavailability)
            .map(|(agent, unavailability)| (agent.id.clone(), unavailability))
            .collect();

        let mut rescinded = 0;
        for (agent, unavailability) in changed {
            rescinded += self.set_unavailability(&agent, unavailability);
        }
        rescinded
    }

    fn set_unavailability(&mut self, id: &AgentId, unavailability: Option<Unavailability>) -> u32 {
        let offers = self.state.agents.get(id).map_or(0, |agent| agent.offers.len());
        self.withdraw_offers_of_agent(id);
        self.forget_inverse_offers_of_agent(id);

        let version = self.epoch();
        if let Some(agent) = self.agent_mut(id) {
            agent.unavailability = unavailability;
            agent.version = version;
        }
        self.change(Change::Agent(id.clone()));
        u32::try_from(offers).unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests;

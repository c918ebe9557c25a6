//! Estimates when an agent has room for the tasks of a demand.

use mesarch_types::{AgentId, Demand, Millis, Quantities, Resources, Role};

use crate::{
    quota::counts,
    room::{fixed_ports, take_up_to, usable},
};

/// Regular work that holds resources.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Occupant {
    /// The agent that has the resources.
    pub agent: AgentId,
    /// The role of the work.
    pub role: Role,
    /// The resources, without an allocated role.
    pub resources: Resources,
    /// The time for which the work is expected to go on; [`Millis::FOREVER`] for a service.
    pub remaining: Millis,
}

/// The facts about running work that the allocator does not track.
pub trait Workload {
    /// The tasks, executors and vacant places on an agent.
    fn on_agent(&self, agent: &AgentId) -> Vec<Occupant>;

    /// The tasks, executors and offers of a top-level role, or of all roles, that belong to no service. A
    /// large cluster may list only some of them.
    fn of_team(&self, team: Option<&str>) -> Vec<Occupant>;
}

/// The room of one agent as its work ends.
#[derive(Debug)]
pub(super) struct Forecast {
    total: Resources,
    /// The room after each remaining time, beginning with the present one. Offers count as room.
    steps: Vec<(Millis, Resources)>,
}

/// The earliest start of one task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Start {
    /// The time until the agent has room for this task beside the earlier ones.
    pub(super) after: Millis,
    /// The part of that room that counts in quota.
    pub(super) counted: Quantities,
    /// The resources of the task.
    pub(super) place: Resources,
}

impl Forecast {
    pub(super) fn new(total: &Resources, mut occupants: Vec<Occupant>) -> Self {
        occupants.sort_by_key(|occupant| occupant.remaining);
        let mut room =
            total.saturating_sub(&Resources::sum(occupants.iter().map(|occupant| &occupant.resources)));

        let mut steps = vec![(Millis::ZERO, room.clone())];
        for occupant in occupants.iter().take_while(|occupant| occupant.remaining < Millis::FOREVER) {
            room += &occupant.resources;
            steps.push((occupant.remaining, room.clone()));
        }
        Self { total: total.clone(), steps }
    }

    /// Returns the starts of the tasks that have room within `patience`, the earliest first. Other holds
    /// count on the amounts `claimed`.
    pub(super) fn starts(
        &self,
        demand: &Demand,
        role: &Role,
        patience: Millis,
        claimed: &Quantities,
    ) -> Vec<Start> {
        let ports = fixed_ports(demand, &self.total);
        let mut taken = Resources::default();
        let mut starts = Vec::new();
        for (after, room) in self.steps.iter().take_while(|(after, _)| *after <= patience) {
            let mut room = usable(room, role);
            if !claimed.is_empty() {
                room = room.saturating_sub(&room.unreserved().shrink_to(claimed));
            }
            if !room.contains(&ports) {
                continue;
            }

            while starts.len() < demand.tasks_in(&room) as usize {
                let place = take_up_to(&demand.size, &room.saturating_sub(&taken));
                taken += &place;
                starts.push(Start {
                    after: *after,
                    counted: place.filter(counts).quantities(),
                    place: &place + &ports,
                });
            }
            if starts.len() == demand.tasks as usize {
                break;
            }
        }
        starts
    }
}

//! Finds the services that would lack room after the loss of one agent.
//!
//! For each agent, its instances are packed into the free resources of the others, the largest first. This is
//! an estimate: the scheduler chooses in another order, and also needs ports. Offers and preemptible work
//! count as free. The team's limit does not matter, because a successor gets the quota of the lost instance.
//! The unused guarantees of other teams do, because the allocator keeps free resources for them.
//!
//! Only a lack of room is reported. An instance that no other agent could take even if it were empty is bound
//! by its definition, or the cluster has one agent, and its owner knows that.

use std::{cmp::Reverse, collections::BTreeMap};

use mesarch_state::{State, model::Agent};
use mesarch_types::{AgentId, ConditionsByAgent, Millis, Quantities, WallMillis};

use crate::{
    agents::{
        filter,
        resources::{could_fit, free_resources, quota_of},
    },
    context::{Context, Inputs, ServiceView, Target},
    data::{self, Binding},
    headroom::Headroom,
};

/// Maximum number of times that an instance is tried on an agent. The remaining instances are not reported.
/// With room in the cluster, an instance without constraints needs about one try.
const TRIES_MAX: usize = 50_000;

/// An instance that is replaced if its agent is lost.
#[derive(Clone, Copy)]
struct Movable<'a> {
    view: &'a ServiceView<'a>,
    target: Target<'a>,
}

/// The successors that each agent gets after one loss.
type Successors<'a> = BTreeMap<&'a AgentId, Vec<Movable<'a>>>;

/// The reason why the successor of an instance could not start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortage {
    /// No suitable agent has enough free resources.
    Room,
    /// The free resources are kept for the guarantees of other roles.
    Guarantees,
}

/// Returns the services that would lack room, by the names of the stack and of the service.
pub fn services_without_spare_room(
    state: &State,
    conditions: &ConditionsByAgent,
) -> BTreeMap<(String, String), Shortage> {
    let inputs =
        Inputs { now: Millis::ZERO, wall: WallMillis(0), conditions, last_shortage: None, pulls: None };
    let contexts: Vec<_> = state
        .stacks()
        .filter(|stack| !stack.is_detached_run && !stack.is_removing && !stack.role.is_preemptible())
        .map(|stack| Context::new(state, stack, inputs))
        .collect();
    let mut views = Vec::new();
    for context in &contexts {
        views.extend(context.stack.services.keys().filter_map(|name| ServiceView::new(context, name)));
    }

    let mut lacking = BTreeMap::new();
    if views.is_empty() {
        return lacking;
    }

    let mut agents: Vec<_> = state.agents().filter(|agent| agent.accepts_tasks()).collect();
    agents.sort_by_cached_key(|agent| Reverse(agent.available().size_of("cpus")));

    let headroom = Headroom::of(state);
    let mut tries_left = TRIES_MAX;
    for (lost, mut instances) in movable_by_agent(&views) {
        let Some(lost) = state.agent(lost) else { continue };
        instances.sort_by_key(|movable| Reverse((movable.needs().get("cpus"), movable.needs().get("mem"))));
        let mut successors = Successors::new();
        let mut headroom = headroom.without(state, lost);

        for movable in instances {
            let others = agents.iter().copied().filter(|agent| agent.id != lost.id);
            let attempt = place_successor(movable, others, &mut successors, &mut headroom, &mut tries_left);
            let Attempt::Lacks(shortage) = attempt else { continue };

            // A lower guarantee does not help a service that also lacks room.
            let name = (movable.view.context.stack.name.to_string(), movable.view.name.to_owned());
            if shortage == Shortage::Room || !lacking.contains_key(&name) {
                lacking.insert(name, shortage);
            }
        }
    }
    lacking
}

fn movable_by_agent<'a>(views: &'a [ServiceView<'a>]) -> BTreeMap<&'a AgentId, Vec<Movable<'a>>> {
    let mut by_agent = BTreeMap::<_, Vec<_>>::new();
    // The extra instances of a rollout need no successors.
    for view in views.iter().filter(|view| view.spec.job.is_none() && !view.service.rollout.phase.is_active())
    {
        for instance in view.in_service().map(|member| member.instance) {
            if data::binding(view.context.state, view.context.stack, view.name, instance) == Binding::Free
                && let Some(target) = view.target(instance.slot)
            {
                by_agent.entry(&instance.agent).or_default().push(Movable { view, target });
            }
        }
    }
    by_agent
}

/// The result of [`place_successor`].
enum Attempt {
    Placed,
    Lacks(Shortage),
    NoSuitableAgent,
    OutOfTries,
}

/// Adds the successor of an instance to the first agent that suits it and has room.
fn place_successor<'a>(
    movable: Movable<'a>,
    agents: impl Iterator<Item = &'a Agent>,
    successors: &mut Successors<'a>,
    headroom: &mut Headroom,
    tries_left: &mut usize,
) -> Attempt {
    let mut attempt = Attempt::NoSuitableAgent;
    for agent in agents {
        if *tries_left == 0 {
            return Attempt::OutOfTries;
        }
        *tries_left -= 1;

        let earlier = successors.get(&agent.id).map_or(&[][..], Vec::as_slice);
        if !movable.suits(agent, earlier) {
            continue;
        }
        let Some(unreserved) = movable.fit(agent, earlier) else {
            if matches!(attempt, Attempt::NoSuitableAgent) {
                attempt = Attempt::Lacks(Shortage::Room);
            }
            continue;
        };
        if headroom.take(&movable.view.context.stack.role, &unreserved) {
            successors.entry(&agent.id).or_default().push(movable);
            return Attempt::Placed;
        }

        // Another agent may have a reservation for the team.
        attempt = Attempt::Lacks(Shortage::Guarantees);
    }
    attempt
}

impl Movable<'_> {
    fn needs(&self) -> &Quantities {
        &self.target.spec.template.resources
    }

    fn suits(&self, agent: &Agent, earlier: &[Self]) -> bool {
        let replicas = earlier.iter().filter(|other| std::ptr::eq(other.view, self.view)).count();
        filter::free_positions(self.view, self.target, &agent.id, true) > replicas
            && filter::accepts(self.view, self.target.spec, agent)
            && could_fit(self.view, self.target, agent)
    }

    /// Returns the unreserved resources that the successor takes on an agent; `None` if it has no room there.
    fn fit(&self, agent: &Agent, earlier: &[Self]) -> Option<Quantities> {
        let taken =
            earlier.iter().fold(Quantities::default(), |sum, other| sum.saturating_add(other.needs()));
        let free = free_resources(agent, &self.view.context.stack.role);
        let amounts = free.quantities();
        if !amounts.contains(&taken.saturating_add(self.needs())) {
            return None;
        }

        // Instances use reservations first.
        let reserved = amounts.saturating_sub(&quota_of(&free)).saturating_sub(&taken);
        Some(self.needs().saturating_sub(&reserved))
    }
}

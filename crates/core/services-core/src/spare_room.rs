//! Finds the services that would lack room after the loss of one agent.
//!
//! For each agent, its instances are packed into the free resources of the others, the largest first. This is
//! an estimate: the scheduler chooses in another order, and also needs ports. Offers and preemptible work
//! count as free. Quota does not matter, because a successor gets that of the lost instance.
//!
//! Only a lack of room is reported. An instance that no other agent could take even if it were empty is bound
//! by its definition, or the cluster has one agent, and its owner knows that.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use mesarch_state::{State, model::Agent};
use mesarch_types::{AgentId, ConditionsByAgent, Millis, Quantities, WallMillis};

use crate::{
    agents::{
        filter,
        resources::{could_fit, free_resources},
    },
    context::{Context, Inputs, ServiceView, Target},
    data::{self, Binding},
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

/// Returns the names of the stack and of the service for each service that would lack room.
pub fn services_without_spare_room(
    state: &State,
    conditions: &ConditionsByAgent,
) -> BTreeSet<(String, String)> {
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

    let mut lacking = BTreeSet::new();
    if views.is_empty() {
        return lacking;
    }

    let mut agents: Vec<_> = state.agents().filter(|agent| agent.accepts_tasks()).collect();
    agents.sort_by_cached_key(|agent| Reverse(agent.available().size_of("cpus")));

    let mut tries_left = TRIES_MAX;
    for (lost, mut instances) in movable_by_agent(&views) {
        instances.sort_by_key(|movable| Reverse((movable.needs().get("cpus"), movable.needs().get("mem"))));
        let mut successors = Successors::new();
        for movable in instances {
            let others = agents.iter().copied().filter(|agent| agent.id != *lost);
            if place_successor(movable, others, &mut successors, &mut tries_left) == Attempt::NoRoom {
                lacking.insert((movable.view.context.stack.name.to_string(), movable.view.name.to_owned()));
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
#[derive(PartialEq, Eq)]
enum Attempt {
    Placed,
    NoRoom,
    NoSuitableAgent,
    OutOfTries,
}

/// Adds the successor of an instance to the first agent that suits it and has room.
fn place_successor<'a>(
    movable: Movable<'a>,
    agents: impl Iterator<Item = &'a Agent>,
    successors: &mut Successors<'a>,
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
        if movable.has_room(agent, earlier) {
            successors.entry(&agent.id).or_default().push(movable);
            return Attempt::Placed;
        }
        attempt = Attempt::NoRoom;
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

    fn has_room(&self, agent: &Agent, earlier: &[Self]) -> bool {
        let needed =
            earlier.iter().fold(self.needs().clone(), |sum, other| sum.saturating_add(other.needs()));
        free_resources(agent, &self.view.context.stack.role).quantities().contains(&needed)
    }
}

//! The resources that a slot already has on an agent, and for which it needs no offer.

use mesarch_state::model::Agent;
use mesarch_types::{Quantities, Resources};

use crate::{
    agents::resources::{Held, find_port},
    context::ServiceView,
    orders::Request,
};

/// Returns true if the slot has room on this agent, now or after the end of its predecessor.
pub(super) fn is_own(view: &ServiceView<'_>, request: Request<'_>, agent: &Agent) -> bool {
    let context = view.context;
    request.predecessor.is_some_and(|old| old.member.instance.agent == agent.id)
        || context.state.vacant_resources(context.stack, view.name, request.target.id, agent).is_some()
}

/// The resources that a slot has on an agent for its next instance. A slot that `moves` takes other dynamic
/// ports.
pub(super) fn held(view: &ServiceView<'_>, request: Request<'_>, agent: &Agent, moves: bool) -> Held {
    if !is_own(view, request, agent) {
        return Held::default();
    }

    let stack = view.context.stack;
    let vacant = if agent.ledger.is_overcommitted() {
        None
    } else {
        view.context.state.vacant_resources(stack, view.name, request.target.id, agent)
    };
    let old = request
        .predecessor
        .and_then(|old| view.task(old.member))
        .filter(|task| task.agent == agent.id && !task.state.is_terminal());
    let released = old.map(|task| task.spec.resources.without_allocation());
    let resources = Resources::sum(vacant.into_iter().chain(&released));

    // Another service may wait for a fixed port that this one has left.
    let specs = stack.revisions.values().filter_map(|revision| revision.services.get(view.name));
    let fixed = specs
        .flat_map(|spec| &spec.template.ports)
        .filter_map(|port| find_port(&resources, Some(port.host?), 0));
    let mut dynamic_ports = if moves { Resources::default() } else { resources.non_scalars() };
    for (_, port) in fixed {
        dynamic_ports = dynamic_ports.saturating_sub(&port);
    }

    Held { resources, dynamic_ports }
}

/// The least amount of each resource that a slot lacks on any of these agents.
pub(super) fn least_lacking(view: &ServiceView<'_>, request: Request<'_>, agents: &[&Agent]) -> Quantities {
    let needed = &request.target.spec.template.resources;
    let own = agents.iter().map(|agent| held(view, request, agent, false).resources.quantities());
    own.fold(needed.clone(), |least, own| least.min(&needed.saturating_sub(&own)))
}

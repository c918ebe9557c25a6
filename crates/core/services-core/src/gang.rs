//! The size of a gang, compared with agents and quota. Placement and its explanation both use it.

use std::sync::Arc;

use mesarch_state::model::{
    Agent,
    stack::{Run, VolumeUse},
};
use mesarch_types::{Demand, Quantities, Role, Scalar};

use crate::{
    agents::resources::{free_resources, total_resources},
    context::{ServiceView, Target},
};

/// The demand of a gang, without its agents. `target` is any of its slots.
pub(crate) fn demand(view: &ServiceView<'_>, run: &Run, target: Target<'_>) -> Demand {
    let template = &target.spec.template;
    let dynamic_ports = template.agent_ports().filter(|port| port.host.is_none());
    let ports = dynamic_ports.fold(Scalar(0), |sum, _| sum.saturating_add(Scalar::from_units(1)));
    let mut size = template.resources.clone();
    size.set("ports".into(), ports);

    Demand {
        tasks: run.tasks.total,
        tasks_per_agent: view.spec.limit_per_agent(),
        submitted: Some(run.started),
        ..Demand::one_task(size)
    }
}

/// Keeps only the largest agent if the gang creates a local volume, which all its tasks mount.
pub(crate) fn narrow_to_new_volume<'a>(
    view: &ServiceView<'_>,
    target: Target<'_>,
    demand: &Demand,
    agents: Vec<&'a Agent>,
) -> Vec<&'a Agent> {
    let mut volumes = view.context.stack.mounted_volumes(target.spec);
    if !volumes.any(|(id, usage)| usage == VolumeUse::Own && view.context.state.volume(&id).is_none()) {
        return agents;
    }

    let largest = agents
        .into_iter()
        .max_by_key(|&agent| (capacity(view, demand, &[agent]), room(view, demand, &[agent])));
    largest.into_iter().collect()
}

/// Number of the gang's tasks that these agents could take if they were empty.
pub(crate) fn capacity(view: &ServiceView<'_>, demand: &Demand, agents: &[&Agent]) -> u32 {
    agents.iter().map(|agent| demand.tasks_in(&total_resources(agent, &view.context.stack.role))).sum()
}

/// Number of the gang's tasks that these agents can take now.
pub(crate) fn room(view: &ServiceView<'_>, demand: &Demand, agents: &[&Agent]) -> u32 {
    agents.iter().map(|agent| demand.tasks_in(&free_resources(agent, &view.context.stack.role))).sum()
}

/// The limits of the stack's quota.
pub(crate) fn limits(view: &ServiceView<'_>) -> Quantities {
    let role = &view.context.stack.role;
    match view.context.state.quota(&Role::from(role.top_level())) {
        Some(quota) if !role.is_preemptible() => quota.limits().clone(),
        _ => Quantities::default(),
    }
}

/// Returns a resource of which `needed` has more than `limits` allows, with that limit.
pub(crate) fn exceeded(needed: &Quantities, limits: &Quantities) -> Option<(Arc<str>, Scalar)> {
    let (name, limit) = limits.iter().find(|(name, limit)| needed.get(name) > *limit)?;
    Some((Arc::clone(name), limit))
}

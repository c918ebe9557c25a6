//! Warns of replicas that split the data in anonymous volumes, and of jobs that no agent can take.
//!
//! The masters refuse neither. Many images of web servers have a VOLUME for a cache, and an agent may join.

use mesarch_state::{
    State,
    model::{Agent, stack::ServiceSpec},
};
use mesarch_types::{AgentCapability, PatternCache, Role};

use crate::agents::{
    filter,
    resources::{Held, allocate, total_resources},
};
use crate::template::template_task;

/// Returns the warnings about a new job.
pub fn run_warnings(state: &State, role: &Role, spec: &ServiceSpec) -> Vec<String> {
    [placement_warning(state, role, spec), limit_warning(state, spec)].into_iter().flatten().collect()
}

fn limit_warning(state: &State, spec: &ServiceSpec) -> Option<String> {
    let has_limit = template_task(&spec.template).limits.values().any(|limit| limit.value.is_finite());
    let can_limit = |agent: &Agent| agent.spec.capabilities.has(AgentCapability::TaskResourceLimits);
    if !has_limit || state.agents().all(can_limit) {
        return None;
    }
    Some("CPU and memory limits are off on some agents; they need root and cgroups".to_owned())
}

/// Warns if a task would not even fit on an empty agent.
fn placement_warning(state: &State, role: &Role, spec: &ServiceSpec) -> Option<String> {
    let template = &spec.template;
    let is_large_enough =
        |agent: &Agent| allocate(0, agent, template, &Held::default(), &total_resources(agent, role)).is_ok();
    let mut patterns = PatternCache::default();
    let mut matching = state
        .agents()
        .filter(|agent| filter::all_hold(&spec.placement.constraints, agent, &mut patterns))
        .peekable();

    let lack = if state.agents().next().is_none() {
        "the cluster has no agent".to_owned()
    } else if matching.peek().is_none() {
        "no agent matches its constraints".to_owned()
    } else if !matching.any(is_large_enough) {
        format!("no matching agent is large enough for {}", template.resources)
    } else {
        return None;
    };
    Some(format!("the job cannot start, and waits in the queue: {lack}"))
}

/// Returns the warnings that apply to a stack after a change, and did not apply before it.
pub fn replica_warnings(before: &State, after: &State, stack: &str) -> Vec<String> {
    let known = warnings_in(before, stack);
    let mut warnings = warnings_in(after, stack);
    warnings.retain(|warning| !known.contains(warning));
    warnings
}

/// The texts omit the number of replicas, so that a third replica repeats no warning.
fn warnings_in(state: &State, stack: &str) -> Vec<String> {
    let Some(stack) = state.stack(stack) else { return Vec::new() };

    let mut warnings = Vec::new();
    for (name, service) in stack.services.iter().filter(|(_, service)| service.replicas > 1) {
        let Some(spec) = stack.target_spec(name) else { continue };
        let template = &spec.template;

        let has_copy = service.unbound_copy.is_some() || state.volume(&stack.slot_volume(name)).is_some();
        if has_copy && template.may_keep_anonymous_volumes {
            warnings.push(format!(
                "{name}: only its first replica has the data in its anonymous volumes; further replicas \
                 start empty, and their data ends with them; keep a database at one replica"
            ));
        }
    }
    warnings
}

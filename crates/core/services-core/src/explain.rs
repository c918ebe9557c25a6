//! Explains a [`WaitReason`] with names and numbers. The log has only the reason, because the numbers change
//! all the time.

use std::collections::BTreeSet;

use mesarch_state::{
    State,
    model::{
        Agent, Excuse,
        stack::{Consent, Location, SlotId, Stack, VolumeUse, WaitReason},
    },
};
use mesarch_types::{
    AgentId, ConditionsByAgent, Constraint, FaultDomain, Millis, Predicate, Quantities, Resources, Role,
    Scalar, Selector, WallMillis,
    data::VolumeId,
    text::{first_few, shell_word},
};

use crate::{
    agents::{
        filter::{self, Planned},
        resources::{could_fit, free_quota, free_resources, is_large_enough, lacking_port},
    },
    context::{Context, Inputs, ServiceView, Target},
    data, gang, level_1, queue, replacement,
    unknown::{self, Conflict},
};

/// Warning that follows the advice to set `userns-remap`.
pub(crate) const REMAPPING_HIDES: &str =
    "this hides the present images, containers and volumes of the engine";

/// Returns the reason why a slot waits, with what it lacks and the way out; `None` if it does not wait. The
/// text may name agents.
pub fn explain(
    state: &State,
    conditions: &ConditionsByAgent,
    stack: &Stack,
    service: &str,
    slot: SlotId,
) -> Option<String> {
    with_view(state, conditions, stack, service, |view| explain_wait(view, slot))
}

/// A part of the cluster whose failure would end all replicas of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SinglePoint {
    /// One agent.
    Agent(AgentId),
    /// Several agents in one zone.
    Zone(FaultDomain),
}

/// Returns the agent or zone that has all replicas of a service, if there are several, and if another one
/// could take some of them.
pub fn single_point_of_failure(
    state: &State,
    conditions: &ConditionsByAgent,
    stack: &Stack,
    service: &str,
) -> Option<SinglePoint> {
    let record = stack.services.get(service)?;
    let last_slot = *record.slots.keys().next_back()?;
    let is_settled = !record.rollout.phase.is_active() && record.ready() >= record.desired().max(2);
    if !is_settled || last_slot.run > 0 {
        return None;
    }

    let ready = record.instances.values().filter(|instance| instance.is_ready());
    let used: Vec<_> = ready.filter_map(|instance| state.agent(&instance.agent)).collect();
    let first = used.first()?;
    let point = if used.iter().all(|agent| agent.id == first.id) {
        SinglePoint::Agent(first.id.clone())
    } else if let Some(zone) = first.zone()
        && used.iter().all(|agent| agent.zone() == Some(zone))
    {
        SinglePoint::Zone(FaultDomain { region: zone.region.into(), zone: zone.name.into() })
    } else {
        return None;
    };

    let is_outside = |agent: &Agent| match &point {
        SinglePoint::Agent(_) => agent.id != first.id,
        // Stacks may get no offers from other regions.
        SinglePoint::Zone(own) => {
            agent.zone().is_some_and(|zone| *zone.region == *own.region && *zone.name != *own.zone)
        }
    };
    let is_avoidable = with_view(state, conditions, stack, service, |view| {
        let target = view.target(last_slot)?;
        let agents = filter::eligible(view, target, &Planned::new()).ok()?;
        Some(agents.iter().any(|agent| is_outside(agent) && could_fit(view, target, agent)))
    })?;
    if is_avoidable { Some(point) } else { None }
}

/// Looks at a service outside of a decision.
fn with_view<T>(
    state: &State,
    conditions: &ConditionsByAgent,
    stack: &Stack,
    service: &str,
    look: impl FnOnce(&ServiceView<'_>) -> Option<T>,
) -> Option<T> {
    let inputs =
        Inputs { now: Millis::ZERO, wall: WallMillis(0), conditions, last_shortage: None, pulls: None };
    let context = Context::new(state, stack, inputs);
    look(&ServiceView::new(&context, service)?)
}

pub(crate) fn explain_wait(view: &ServiceView<'_>, slot: SlotId) -> Option<String> {
    let target = view.target(slot)?;
    let (reason, _) = target.slot.wait?;

    let agents = || filter::eligible(view, target, &Planned::new()).ok();
    let text = match reason {
        WaitReason::GangTooLarge | WaitReason::Resources | WaitReason::Quota if target.spec.is_gang() => {
            agents().and_then(|agents| gang_size(view, target, reason, agents))
        }
        WaitReason::Constraints => old_agent(view, target)
            .or_else(|| absent_match(view, target))
            .or_else(|| constraints(view, target)),
        WaitReason::Unreachable => unheard_agent(view, target)
            .or_else(|| absent_data(view, target))
            .or_else(|| unreachable_writer(view, target))
            .or_else(|| silent_agent(view, target)),
        WaitReason::Survey => unanswered_survey(view, target),
        WaitReason::Volume => refused_data(view, target).or_else(|| absent_data(view, target)),
        WaitReason::VolumeMissing | WaitReason::VolumeCopies | WaitReason::VolumesApart => {
            conflict(view, target).or_else(|| unclear_data(view, target, reason))
        }
        WaitReason::AbandonedWriter => abandoned_writer(view, target),
        WaitReason::Predecessor if data::is_handed_over(view, target) => Some(
            "its earlier definition writes data that the newest file gives to another service; deploy again"
                .to_owned(),
        ),
        WaitReason::Consent => stranded_data(view, target),
        WaitReason::LimitPerAgent => agents().map(|agents| format!("{reason} ({})", agent_count(&agents))),
        WaitReason::Resources => agents().map(|agents| resources(view, target, &agents)),
        WaitReason::Ports => agents().map(|agents| ports(view, target, &agents)),
        WaitReason::Pull => {
            target.spec.template.image().map(|image| format!("waits until its agent has pulled {image}"))
        }
        WaitReason::Quota => quota(view, target),
        WaitReason::NoUserNamespace => Some(format!("{reason}; {REMAPPING_HIDES}")),
        _ => None,
    };

    let mut text = text.unwrap_or_else(|| reason.to_string());
    if matches!(reason, WaitReason::Resources | WaitReason::Quota) && starts_beside_predecessor(view, slot) {
        text.push_str("; with `order: stop-first`, an update needs no room for a second instance");
    }
    Some(text)
}

fn starts_beside_predecessor(view: &ServiceView<'_>, slot: SlotId) -> bool {
    let stops_first = view.spec.update.stop_first || view.spec.is_always_stop_first();
    !stops_first && view.members(slot).any(|old| old.instance.is_ready() && !view.is_current(old.instance))
}

fn agent_count(agents: &[&Agent]) -> String {
    format!("{} agent{}", agents.len(), if agents.len() == 1 { "" } else { "s" })
}

/// Names an agent that the placement allows, but that takes no instances now.
fn absent_match(view: &ServiceView<'_>, target: Target<'_>) -> Option<String> {
    let state = view.context.state;
    let known = state.agents().chain(state.unreachable_agents().map(|away| &*away.agent));
    known
        .filter(|agent| target.slot.agent.as_ref().is_none_or(|own| *own == agent.id))
        .filter(|agent| filter::matches(view, agent, target.spec))
        .find_map(|agent| {
            Some(format!(
                "its placement matches {}, which {}",
                agent.spec.hostname,
                absence(state, &agent.id)?
            ))
        })
}

/// Describes why a known agent takes no tasks, and what ends the wait.
fn absence(state: &State, id: &AgentId) -> Option<String> {
    let problem = match state.agent(id) {
        None => "is unreachable",
        Some(agent) if agent.administration.deactivated => {
            let host = &agent.spec.hostname;
            return Some(format!("is drained or deactivated; `mesarch reactivate {host}` ends the wait"));
        }
        Some(agent) if !agent.is_present() => "is disconnected",
        Some(agent) if agent.silence.is_some() => "does not answer",
        Some(_) => return None,
    };
    Some(format!("{problem}; the instance starts when it returns"))
}

/// Names an agent that a slot could use after its upgrade.
fn old_agent(view: &ServiceView<'_>, target: Target<'_>) -> Option<String> {
    let level = level_1::needed_agent_level(target.spec);
    let mut old = view.context.state.agents().filter(|agent| agent.spec.feature_level < level);
    let host = &old.find(|agent| filter::matches(view, agent, target.spec))?.spec.hostname;
    Some(format!("{host} runs version 0.1, which lacks `working_dir` and `x-mesarch.output`; upgrade it"))
}

fn constraints(view: &ServiceView<'_>, target: Target<'_>) -> Option<String> {
    let mut agents: Vec<_> =
        view.context.state.agents().filter(|agent| filter::is_usable(view, agent)).collect();
    for constraint in filter::constraints(view, target.spec) {
        let before = agent_count(&agents);
        agents.retain(|agent| filter::satisfies(view, agent, std::slice::from_ref(constraint)));
        if agents.is_empty() {
            let constraint = constraint_text(constraint);
            return Some(format!(
                "constraint {constraint:.200}: no agent matches ({before}); correct `deploy.placement`, or add such an agent"
            ));
        }
    }
    None
}

fn constraint_text(Constraint { selector, predicate }: &Constraint) -> String {
    let name = match selector {
        Selector::Attribute(name) => &**name,
        Selector::Hostname => "hostname",
        Selector::Region => "region",
        Selector::Zone => "zone",
    };
    match predicate {
        Predicate::Exists => format!("{name} exists"),
        Predicate::NotExists => format!("{name} does not exist"),
        Predicate::TextEquals(text) => format!("{name} == {text}"),
        Predicate::TextNotEquals(text) => format!("{name} != {text}"),
        Predicate::TextMatches(pattern) => format!("{name} matches {}", pattern.as_str()),
        Predicate::TextNotMatches(pattern) => format!("{name} does not match {}", pattern.as_str()),
    }
}

fn absent_data(view: &ServiceView<'_>, target: Target<'_>) -> Option<String> {
    let state = view.context.state;
    let stack = &view.context.stack.name;
    let volumes = data::slot_volumes(view, target);
    let (id, home) = volumes.iter().find_map(|(id, _)| Some((id, state.volume(id)?.location.agent()?)))?;

    let other_agent =
        format!("`mesarch stack volume assign {stack} {id} HOST` names another agent, but moves no data");
    // The advice to choose another agent would lose the data of an agent that can return.
    let problem = match state.agent(home) {
        _ if data::is_replaced(state, home) => format!(
            "has a new agent; start the agent with its earlier work directory, or end the old instances on that machine and run \
             `mesarch stack volume assign {stack} {id} {}`",
            state.host_of(home)
        ),
        None if state.remembered_agent(home).is_none() => format!("is gone; {other_agent}"),
        Some(agent) if filter::is_usable(view, agent) => {
            if filter::matches(view, agent, target.spec) {
                return None;
            }
            format!("does not match `deploy.placement`; {other_agent}")
        }
        _ => absence(state, home).unwrap_or_else(|| "offers nothing to the role of the stack".to_owned()),
    };
    Some(format!("its data {id} is on {}, which {problem}", state.host_of(home)))
}

fn refused_data(view: &ServiceView<'_>, target: Target<'_>) -> Option<String> {
    let (agent, id) = data::refusal(view, target)?;
    Some(format!(
        "{} has refused to start it without its data, and cannot check again now; correct the cause in the \
         events, and allow other agents with `mesarch stack volume assign {} {id} HOST`",
        view.context.state.host_of(agent),
        view.context.stack.name
    ))
}

fn unanswered_survey(view: &ServiceView<'_>, target: Target<'_>) -> Option<String> {
    let Context { state, stack, .. } = view.context;
    let volumes = data::slot_volumes(view, target);
    let (id, agent) = volumes.iter().find_map(|(id, _)| stack.unanswered.get_key_value(id))?;
    Some(format!(
        "{} may have its data {id}, but that agent, its disk or its Docker Engine does not answer; repair \
         it, or choose an agent with `mesarch stack volume assign {} {id} HOST`, and `--empty` for new data",
        state.host_of(agent),
        stack.name
    ))
}

fn unheard_agent(view: &ServiceView<'_>, target: Target<'_>) -> Option<String> {
    let host = &data::awaited_agent(view, target)?.spec.hostname;
    Some(format!(
        "{host} has not answered since the restore, and may write its data or have a newer copy; if that machine is lost, \
         make sure that it is off, and run `mesarch gone {host}`. For local data, `mesarch stack volume assign` also ends the wait"
    ))
}

fn unreachable_writer(view: &ServiceView<'_>, target: Target<'_>) -> Option<String> {
    let Context { state, stack, .. } = view.context;
    let instance = view.members(target.id).find(|member| !member.instance.is_reachable)?.instance;
    let spec = stack.effective_spec(view.name, instance.revision)?;
    if view.spec.restart.replace_after.is_some() || !state.is_single_writer(stack, view.name, spec) {
        return None;
    }

    let mut flags = BTreeSet::new();
    for mount in state.written_shared_data(stack, spec) {
        let name = Consent::name_of_data(&VolumeId::of_source(&stack.name, &mount.source));
        flags.insert(format!(" --allow {}", shell_word(&name)));
    }
    if flags.is_empty() {
        return None;
    }

    let host = state.host_of(&instance.agent);
    Some(format!(
        "{host} does not answer; the instance is not replaced, because it may still write shared data; if that \
         machine is off for good, run `mesarch gone {host}{}`",
        String::from_iter(flags)
    ))
}

fn silent_agent(view: &ServiceView<'_>, target: Target<'_>) -> Option<String> {
    let instance = view.members(target.id).find(|member| !member.instance.is_reachable)?.instance;
    let agent = view.context.state.agent(&instance.agent)?;

    let outlook = if view.spec.is_global {
        "its slot stays until the agent is unreachable"
    } else {
        match agent.silence?.excuse {
            Some(Excuse::Restart | Excuse::Refusal) => {
                "it restarts, or the fault may be at the masters, so nothing is replaced until it is unreachable"
            }
            Some(Excuse::LostHistory) => {
                "the masters refuse it, because they have lost changes; `mesarch status` has the remedy"
            }
            Some(Excuse::Majority) => {
                "the fault may be at the masters, so nothing is replaced until other agents have answered for 75 s"
            }
            Some(Excuse::NoContact) => {
                "the instance is replaced when other agents have answered for 15 to 30 s"
            }
            None => "the instance is replaced after `x-mesarch.replace_after`",
        }
    };
    Some(format!("{} does not answer; {outlook}", agent.spec.hostname))
}

fn abandoned_writer(view: &ServiceView<'_>, target: Target<'_>) -> Option<String> {
    let Context { state, stack, .. } = view.context;
    let (id, writer) = state.blocking_writers(stack, view.name, target.revision).into_iter().next()?;
    let host = &writer.host;
    Some(format!(
        "the agent on {host} is gone, but has not reported the end of an instance that may write {id}; make sure \
         that this instance or its machine is off, and run `mesarch stack resume {} --allow {}`",
        stack.name,
        shell_word(&Consent::name_of_data(&id))
    ))
}

fn stranded_data(view: &ServiceView<'_>, target: Target<'_>) -> Option<String> {
    let Some(volume) = unknown::stranded_volume(view, target) else {
        let volume = unknown::bypassed_volume(view, target)?;
        return Some(format!("has used {volume} since the backup, and waits for the rollout that mounts it"));
    };
    Some(format!(
        "the stack has used {volume} since the backup, and no successor would get it; deploy the newest \
         file, or give up that data with `mesarch stack resume {} --allow data:{volume}`",
        view.context.stack.name
    ))
}

fn conflict(view: &ServiceView<'_>, target: Target<'_>) -> Option<String> {
    let Context { state, stack, .. } = view.context;
    let Conflict { volume, writer, other } = unknown::conflict(view, target)?;
    Some(format!(
        "an instance from before the restore still uses its data {volume} on {}, and another copy is on {}; \
         `mesarch stack volume assign {} {volume} HOST` chooses one, and stops the users of the other",
        state.host_of(&writer.agent),
        state.host_of(other),
        stack.name
    ))
}

fn unclear_data(view: &ServiceView<'_>, target: Target<'_>, reason: WaitReason) -> Option<String> {
    let Context { state, stack, .. } = view.context;
    let name = &stack.name;
    let volumes = data::slot_volumes(view, target);
    let hosts = |agents: &[AgentId]| first_few(agents.iter().map(|agent| state.host_of(agent)));
    if reason == WaitReason::VolumesApart {
        let located = volumes.iter().filter_map(|(id, _)| {
            Some(format!("{id} on {}", state.host_of(state.volume(id)?.location.agent()?)))
        });
        return Some(format!("{reason}: {}", first_few(located)));
    }

    volumes.iter().find_map(|(id, usage)| match (reason, &stack.unlocated.get(id)?[..]) {
        (WaitReason::VolumeMissing, []) if *usage == VolumeUse::External && state.volume(id).is_none() => {
            Some(format!(
                "no connected agent has the external volume {id}; create it on one, or remove `external`"
            ))
        }
        (WaitReason::VolumeMissing, [])
            if state.volume(id).is_some_and(|volume| matches!(volume.location, Location::Restored(_))) =>
        {
            Some(format!(
                "no connected agent has its data {id}; connect the one that has it, or start without it by \
             `mesarch stack volume assign {name} {id} HOST --empty`"
            ))
        }
        (WaitReason::VolumeCopies, copies @ [_, ..]) => Some(format!(
            "its data {id} is on {}; `mesarch stack volume assign {name} {id} HOST` chooses one",
            hosts(copies)
        )),
        _ => None,
    })
}

/// The resources that the next instance of a slot could have on an agent.
fn available(view: &ServiceView<'_>, target: Target<'_>, agent: &Agent) -> Resources {
    let Context { state, stack, .. } = view.context;
    let leaving = view.members(target.id).filter(|member| replacement::stops_first(view, member.instance));
    let tasks = leaving.filter_map(|member| view.task(member)).filter(|task| task.agent == agent.id);
    let vacant = state.vacant_resources(stack, view.name, target.id, agent);
    let released = Resources::sum(tasks.map(|task| &task.spec.resources)).without_allocation();
    Resources::sum(vacant.into_iter().chain([&released, &free_resources(agent, &stack.role)]))
}

fn resources(view: &ServiceView<'_>, target: Target<'_>, agents: &[&Agent]) -> String {
    let free: Vec<Quantities> =
        agents.iter().map(|agent| available(view, target, agent).quantities()).collect();
    let needs = &target.spec.template.resources;
    let most = |name: &str| free.iter().map(|free| free.get(name)).max().unwrap_or_default();

    let problem = match needs.iter().find(|(name, needed)| *needed > most(name)) {
        Some((name, needed)) => {
            format!(
                "{}: needs {}, the most free is {}",
                label(name),
                amount(name, needed),
                amount(name, most(name))
            )
        }
        None => {
            let amounts =
                needs.iter().map(|(name, needed)| format!("{} {}", amount(name, needed), label(name)));
            format!("resources: no agent has {} free together", first_few(amounts))
        }
    };
    let is_queued = queue::waits_in_queue(view);
    let advice = if is_queued && !agents.iter().any(|agent| is_large_enough(view, target, agent)) {
        "no agent is large enough, so the job cannot start; ask for less, or add a larger agent"
    } else if view.context.stack.role.is_preemptible() {
        "preemptible work waits until enough unreserved resources are idle"
    } else if is_queued {
        "the task starts when there is room"
    } else {
        "reserve less in `deploy.resources`, or make room"
    };
    format!("{problem} ({}); {advice}", agent_count(agents))
}

fn ports(view: &ServiceView<'_>, target: Target<'_>, agents: &[&Agent]) -> String {
    let lacking =
        agents.iter().find_map(|agent| lacking_port(view, target, agent, &available(view, target, agent)));
    let fixed: Vec<_> = target.spec.template.agent_ports().map(|port| port.host).collect();
    match (lacking, &fixed[..]) {
        (Some(port), _) | (None, &[Some(port)]) => format!("port {port}: in use ({})", agent_count(agents)),
        _ => format!("ports: too few of those in the agents' --resources are free ({})", agent_count(agents)),
    }
}

fn quota(view: &ServiceView<'_>, target: Target<'_>) -> Option<String> {
    let Context { state, stack, .. } = view.context;
    let free = free_quota(state, &stack.role);
    let mut needs = target.spec.template.resources.iter();
    let (name, needed) =
        needs.find(|(name, needed)| free.get_exact(name).is_some_and(|free| *needed > free))?;

    let limit = state.quota(&Role::from(stack.role.top_level()))?.limits().get(name);
    let advice = if queue::waits_in_queue(view) && needed > limit {
        "that exceeds its whole limit, so the job cannot start; ask for less, or raise the quota"
    } else {
        "raise the quota, or stop something"
    };
    let kept = state.quota_adjustment(stack.role.top_level()).kept.get(name);
    let beside = if kept.is_zero() {
        String::new()
    } else {
        format!(" beside {} that its services keep for replacements and updates", amount(name, kept))
    };
    Some(format!(
        "quota: an instance needs {} {}, and {} has {} left{beside}; {advice}",
        amount(name, needed),
        label(name),
        stack.role.top_level(),
        amount(name, free.get(name)),
    ))
}

fn gang_size(
    view: &ServiceView<'_>,
    target: Target<'_>,
    reason: WaitReason,
    agents: Vec<&Agent>,
) -> Option<String> {
    let Context { state, stack, .. } = view.context;
    let demand = gang::demand(view, view.service.gang(target.id.run)?, target);
    let agents = gang::narrow_to_new_volume(view, target, &demand, agents);
    let tasks = demand.tasks;
    let count = agent_count(&agents);
    if reason == WaitReason::Resources {
        let room = gang::room(view, &demand, &agents).min(tasks);
        return Some(format!(
            "the gang starts when all {tasks} tasks have room, and {room} would fit ({count})"
        ));
    }

    let capacity = gang::capacity(view, &demand, &agents);
    if capacity < tasks {
        return Some(format!(
            "the gang can never fit: even without other work, {capacity} of its {tasks} tasks with {} have room \
             ({count}); use fewer or smaller tasks, or add agents",
            demand.size
        ));
    }

    let total = demand.total();
    let team = stack.role.top_level();
    if let Some((name, limit)) = gang::exceeded(&total, &gang::limits(view)) {
        return Some(format!(
            "the gang can never fit: it needs {} {}, and the limit of {team} is {}; use fewer or smaller tasks, \
             or raise the quota",
            amount(&name, total.get(&name)),
            label(&name),
            amount(&name, limit),
        ));
    }

    let (name, free) = gang::exceeded(&total, &free_quota(state, &stack.role))?;
    Some(format!(
        "quota: the gang needs {} {}, and {team} has {} left",
        amount(&name, total.get(&name)),
        label(&name),
        amount(&name, free),
    ))
}

fn label(resource: &str) -> &str {
    if resource == "mem" { "memory" } else { resource }
}

fn amount(resource: &str, amount: Scalar) -> String {
    const MB_PER_GB: i64 = 1024;
    match resource {
        // One decimal.
        "mem" | "disk" if amount >= Scalar(MB_PER_GB * 1000) => {
            format!("{} GB", Scalar(amount.0 / MB_PER_GB / 100 * 100))
        }
        "mem" | "disk" => format!("{amount} MB"),
        _ => amount.to_string(),
    }
}

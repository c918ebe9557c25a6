//! The effects of the conditions of agents on instances.

use mesarch_proto::{fields, mesos::v1::container_info::docker_info::Network};
use mesarch_state::model::stack::{Instance, Slot, Template, WaitReason};
use mesarch_types::{AgentCondition, AgentConditions, AgentId};

use crate::context::ServiceView;

/// The conditions under which an instance of this template cannot start, in the order of the filters.
pub(crate) fn obstacles(template: &Template) -> &'static [(AgentCondition, WaitReason)] {
    const OF_ALL: &[(AgentCondition, WaitReason)] =
        &[(AgentCondition::WorkDiskFull, WaitReason::Full), (AgentCondition::VictimsStuck, WaitReason::Full)];
    const OF_DOCKER: &[(AgentCondition, WaitReason)] = &[
        (AgentCondition::NoEngine, WaitReason::NoEngine),
        (AgentCondition::WorkDiskFull, WaitReason::Full),
        (AgentCondition::VictimsStuck, WaitReason::Full),
        (AgentCondition::EngineStopped, WaitReason::EngineDown),
        (AgentCondition::EngineHangs, WaitReason::EngineDown),
        (AgentCondition::EngineDiskFull, WaitReason::EngineDiskFull),
    ];
    if docker_network(template).is_some() { OF_DOCKER } else { OF_ALL }
}

fn docker_network(template: &Template) -> Option<Network> {
    fields::TaskInfo(&template.task).docker().map(|docker| docker.network())
}

pub(crate) fn of_agent(view: &ServiceView<'_>, agent: &AgentId) -> AgentConditions {
    view.context.inputs.conditions.get(agent.as_str()).copied().unwrap_or_default()
}

/// Returns true if an instance of this template cannot start on an agent.
pub(crate) fn is_unfit(view: &ServiceView<'_>, agent: &AgentId, template: &Template) -> bool {
    let conditions = of_agent(view, agent);
    let is_faulty = !conditions.is_empty()
        && obstacles(template).iter().any(|(condition, _)| conditions.contains(*condition));
    is_faulty || lacks_user_namespace(view, agent, template)
}

/// Returns true for a global slot whose agent cannot start an instance now. A rollout leaves it out, and its
/// instance is replaced later.
pub(crate) fn is_deferred(view: &ServiceView<'_>, slot: &Slot) -> bool {
    let agent = slot.agent.as_ref().and_then(|agent| view.context.state.agent(agent));
    agent.is_some_and(|agent| !agent.accepts_tasks() || is_unfit(view, &agent.id, &view.spec.template))
}

/// Returns true if the service needs Docker, and the agent has never had it.
pub(crate) fn lacks_engine(view: &ServiceView<'_>, agent: &AgentId) -> bool {
    of_agent(view, agent).contains(AgentCondition::NoEngine) && docker_network(&view.spec.template).is_some()
}

pub(crate) fn lacks_user_namespace(view: &ServiceView<'_>, agent: &AgentId, template: &Template) -> bool {
    template.needs_user_namespace && !of_agent(view, agent).contains(AgentCondition::RemapsUsers)
}

/// Returns true if an instance of this template reaches no other machine from an agent. It still serves
/// through the forwarder.
pub(crate) fn lacks_packet_rules(view: &ServiceView<'_>, agent: &AgentId, template: &Template) -> bool {
    of_agent(view, agent).contains(AgentCondition::PacketRulesMissing)
        && matches!(docker_network(template), Some(Network::Bridge | Network::User))
}

/// Returns true if an instance has not started yet, and waits for an engine that does not answer.
///
/// A full disk strands nothing. The start itself may have filled it, and then deletes old images or fails
/// with the true cause.
pub(crate) fn is_stranded(view: &ServiceView<'_>, instance: &Instance) -> bool {
    !instance.has_run && is_engine_down(view, instance)
}

/// Returns true if an instance needs an engine that does not answer.
pub(crate) fn is_engine_down(view: &ServiceView<'_>, instance: &Instance) -> bool {
    let conditions = of_agent(view, &instance.agent);
    obstacles(&view.spec_in(instance.revision).template)
        .iter()
        .any(|(condition, reason)| *reason == WaitReason::EngineDown && conditions.contains(*condition))
}

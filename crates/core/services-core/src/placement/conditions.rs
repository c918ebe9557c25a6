//! The conditions of agents that keep an instance from starting.

use mesarch_proto::{fields, mesos::v1::container_info::docker_info::Network};
use mesarch_state::model::stack::{Instance, Template, WaitReason};
use mesarch_types::{AgentCondition, AgentConditions, AgentId};

use crate::context::ServiceView;

/// The conditions under which an instance of this template cannot start or work.
pub(super) fn obstacles(template: &Template) -> AgentConditions {
    let network = fields::TaskInfo(&template.task).docker().map(|docker| docker.network());
    let mut obstacles = AgentConditions::default();
    for condition in AgentCondition::ALL {
        let is_obstacle = match condition {
            AgentCondition::WorkDiskFull => true,
            AgentCondition::PacketRulesMissing => matches!(network, Some(Network::Bridge | Network::User)),
            AgentCondition::NoEngine
            | AgentCondition::EngineStopped
            | AgentCondition::EngineHangs
            | AgentCondition::EngineDiskFull => network.is_some(),
        };
        obstacles.set(condition, is_obstacle);
    }
    obstacles
}

pub(super) fn wait_reason(condition: AgentCondition) -> WaitReason {
    match condition {
        AgentCondition::NoEngine => WaitReason::NoEngine,
        AgentCondition::WorkDiskFull => WaitReason::Full,
        AgentCondition::EngineStopped | AgentCondition::EngineHangs => WaitReason::EngineDown,
        AgentCondition::EngineDiskFull => WaitReason::EngineDiskFull,
        AgentCondition::PacketRulesMissing => WaitReason::PacketRules,
    }
}

pub(super) fn of_agent(view: &ServiceView<'_>, agent: &AgentId) -> AgentConditions {
    view.context.inputs.conditions.get(agent.as_str()).copied().unwrap_or_default()
}

/// Returns true if an agent has a condition that concerns this template.
pub(super) fn is_unfit(view: &ServiceView<'_>, agent: &AgentId, template: &Template) -> bool {
    let conditions = of_agent(view, agent);
    !conditions.is_empty() && conditions.intersects(obstacles(template))
}

/// Returns true if an instance has not started yet, and a condition of its agent concerns it.
pub(crate) fn is_stranded(view: &ServiceView<'_>, instance: &Instance) -> bool {
    if instance.has_run {
        return false;
    }
    view.context.poll_agents();
    is_unfit(view, &instance.agent, &view.spec_in(instance.revision).template)
}

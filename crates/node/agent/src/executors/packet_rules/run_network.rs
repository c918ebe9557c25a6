//! The facts about one run from which its packet rules follow.

use mesarch_agent_core::{DurableState, Run};
use mesarch_mesos_api::{
    ports::{HostPort, host_ports, is_isolated},
    team,
};
use mesarch_proto::instructions::Instructions;
use mesarch_proto::mesos::v1::{ExecutorInfo, FrameworkInfo, TaskInfo, container_info::docker_info::Network};
use prost::Message;

/// The use of the network by a run of a team or of a stack.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RunNetwork {
    /// The name of its Unix user.
    pub(super) user: String,
    pub(super) is_of_team: bool,
    /// True if its ports lead into a container.
    pub(super) has_own_network: bool,
    pub(super) ports: Vec<HostPort>,
    /// The path of its control group for `nft`, if it belongs to a team and uses the agent's network.
    /// [`super::PacketRules::add`] sets it.
    pub(super) group: Option<String>,
}

impl RunNetwork {
    /// Returns `None` for a run that needs no rules. The first task decides: a run with ports has only one,
    /// and all tasks of a run belong to one team.
    pub(crate) fn of_run(durable: &DurableState, run: &Run) -> Option<Self> {
        let spec = &durable.runs.get(&run.key())?.spec;
        let executor = ExecutorInfo::decode(spec.info.clone()).ok()?;
        let framework = durable.frameworks.get(&run.framework).map(|framework| framework.spec.info.clone());
        let framework = FrameworkInfo::decode(framework.unwrap_or_default()).unwrap_or_default();
        let info = durable.tasks_of(run).next().map(|(_, task)| task.info.clone()).unwrap_or_default();
        let instructions = Instructions::of_task(&info);
        let task = TaskInfo::decode(info).unwrap_or_default();

        let mut network = Self::new(&task, &instructions, &executor, &framework.user)?;
        // Other executors use the agent's network, whatever their first task asks for.
        network.has_own_network &= spec.command;
        Some(network)
    }

    fn new(
        task: &TaskInfo,
        instructions: &Instructions,
        executor: &ExecutorInfo,
        framework_user: &str,
    ) -> Option<Self> {
        let commands = || task.command.iter().chain(&executor.command);
        let user = commands().map(|command| command.user()).find(|user| !user.is_empty());
        let docker = task.container.as_ref().and_then(|container| container.docker.as_ref());
        let network = Self {
            user: user.unwrap_or(framework_user).to_owned(),
            is_of_team: commands().any(team::is_marked),
            has_own_network: docker.is_some_and(|docker| docker.network() != Network::Host),
            ports: host_ports(task, instructions),
            group: None,
        };

        let needs_rules = network.is_of_team || is_isolated(task, instructions) || !network.ports.is_empty();
        if needs_rules { Some(network) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use mesarch_proto::mesos::v1::CommandInfo;

    use super::*;

    #[test]
    fn a_team_needs_rules_by_its_task_or_its_executor() {
        let none = Instructions::default();
        let mut command = CommandInfo::default();
        let task = |command: &CommandInfo| TaskInfo { command: Some(command.clone()), ..TaskInfo::default() };
        assert_eq!(RunNetwork::new(&task(&command), &none, &ExecutorInfo::default(), "www"), None);

        team::mark(&mut command, "shop");
        let expected =
            |user: &str| Some(RunNetwork { user: user.into(), is_of_team: true, ..RunNetwork::default() });
        assert_eq!(RunNetwork::new(&task(&command), &none, &ExecutorInfo::default(), "www"), expected("www"));
        command.user = Some("own".into());
        let executor = ExecutorInfo { command: Some(command), ..ExecutorInfo::default() };
        assert_eq!(RunNetwork::new(&TaskInfo::default(), &none, &executor, "www"), expected("own"));
    }
}

//! The problems of agents whose Docker Engine does not work, or whose preempted tasks do not end.

use mesarch_proto::cluster::{Kind, Problem, problem::Code};
use mesarch_types::{AgentCondition, AgentConditions, text::first_few};

use crate::{
    AgentRow, AgentState, View,
    problems::{about, problem},
};

impl View {
    /// Returns the conditions that an agent has last reported.
    pub fn conditions_of(&self, row: &AgentRow) -> AgentConditions {
        self.conditions.get(row.agent.id.as_str()).copied().unwrap_or_default()
    }

    /// Returns one problem for all agents with the same condition.
    pub(crate) fn condition_problems(&self) -> impl Iterator<Item = Problem> {
        AgentCondition::ALL.into_iter().filter_map(|condition| self.condition_problem(condition))
    }

    fn condition_problem(&self, condition: AgentCondition) -> Option<Problem> {
        // The report of an absent agent is out of date, and an operator may be at work on a drained one.
        let is_in_service = |row: &&AgentRow| {
            matches!(
                row.state,
                AgentState::Active | AgentState::Full | AgentState::Deactivated | AgentState::Draining
            )
        };
        let in_service = self.agents.iter().filter(is_in_service);
        let rows: Vec<_> = in_service.filter(|row| self.conditions_of(row).contains(condition)).collect();
        if rows.is_empty() {
            return None;
        }
        let agents = first_few(rows.iter().map(|row| self.agent_label(row)));
        let found = describe(condition, &agents)?;
        Some(about(found, Kind::Agent, rows.iter().map(|row| &row.agent.id), None))
    }
}

fn describe(condition: AgentCondition, agents: &str) -> Option<Problem> {
    const NO_STARTS: &str = "No Docker container starts there, so stacks use other agents where possible";
    let (cause, consequence, remedy) = match condition {
        // The first two are no faults, and the third is the state `full`.
        AgentCondition::NoEngine | AgentCondition::RemapsUsers | AgentCondition::WorkDiskFull => return None,
        AgentCondition::VictimsStuck => {
            return Some(problem(
                Code::VictimsStuck,
                format!("Preempted tasks on {agents} do not end although they were killed"),
                "No new task starts there until they have ended",
                "Look there for a Docker Engine, a disk or a device that hangs. Reboot the machine if nothing else ends them",
            ));
        }
        AgentCondition::EngineStopped => (
            format!("The Docker Engine of {agents} is stopped"),
            NO_STARTS,
            "Run `systemctl start docker` there. If the machine no longer has Docker, delete `meta/docker-engine` in the agent's work directory",
        ),
        AgentCondition::EngineHangs => (
            format!("The Docker Engine of {agents} does not answer"),
            NO_STARTS,
            "Check its disk, and run `systemctl restart containerd docker` there. That may restart its containers",
        ),
        AgentCondition::EngineDiskFull => (
            format!("The disk of the Docker Engine of {agents} is full"),
            NO_STARTS,
            "Free or enlarge that disk. `docker system df` there shows what uses it",
        ),
        AgentCondition::PacketRulesMissing => (
            format!("The packet rules on {agents} were deleted, or cannot be installed"),
            "Containers there reach no other machine or are not isolated, so stacks move them to other agents where possible",
            "The agent's log has the cause. Install nftables and iproute2 if they are missing, and restart the agent. For Docker's rules, run `systemctl restart docker` there, which may restart its containers. Remove `flush ruleset` from the firewall's rules",
        ),
    };
    Some(problem(Code::EngineFault, cause, consequence, remedy))
}

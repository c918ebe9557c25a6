//! Builds responses to GET_STATE for tests.

use mesarch_client::builders::{is_terminal, scalar};
use mesarch_client::v1::master::response::{GetState, get_agents, get_frameworks};
use mesarch_client::v1::{
    self, AgentId, AgentInfo, FrameworkId, FrameworkInfo, TaskId, TaskState, TaskStatus,
};

use super::ClusterView;

pub(crate) const CLUSTER: &str = "5b3c2d1e-7a64-4f0b-9c58-1d2e3f4a5b6c";

/// A cluster in which each new task is one second younger than the previous one.
#[derive(Default)]
pub(crate) struct Fixture {
    state: GetState,
    now: f64,
}

fn agent_id(number: u32) -> AgentId {
    AgentId { value: format!("{CLUSTER}-1-S{number}") }
}

fn framework_id(number: u32) -> FrameworkId {
    FrameworkId { value: format!("{CLUSTER}-1-{number:04}") }
}

impl Fixture {
    pub(crate) fn agent(mut self, number: u32, host: &str) -> Self {
        self.state.get_agents.get_or_insert_default().agents.push(get_agents::Agent {
            agent_info: AgentInfo {
                id: Some(agent_id(number)),
                hostname: host.to_owned(),
                ..Default::default()
            },
            active: true,
            pid: Some(format!("slave(1)@{host}:5051")),
            total_resources: vec![scalar("cpus", 64.0), scalar("mem", 262_144.0)],
            ..Default::default()
        });
        self
    }

    pub(crate) fn framework(mut self, number: u32, name: &str) -> Self {
        let info =
            FrameworkInfo { id: Some(framework_id(number)), name: name.to_owned(), ..Default::default() };
        let framework =
            get_frameworks::Framework { framework_info: info, connected: true, ..Default::default() };
        self.state.get_frameworks.get_or_insert_default().frameworks.push(framework);
        self
    }

    pub(crate) fn task(
        mut self,
        id: &str,
        name: &str,
        (framework, agent): (u32, u32),
        state: TaskState,
        message: &str,
    ) -> Self {
        self.now += 1.0;
        let message = Some(message.to_owned());
        let status =
            TaskStatus { state: state as i32, timestamp: Some(self.now), message, ..Default::default() };
        let task = v1::Task {
            task_id: TaskId { value: id.to_owned() },
            name: name.to_owned(),
            framework_id: framework_id(framework),
            agent_id: agent_id(agent),
            state: state as i32,
            resources: vec![scalar("cpus", 0.25), scalar("mem", 1536.0)],
            statuses: vec![status],
            ..Default::default()
        };
        let tasks = self.state.get_tasks.get_or_insert_default();
        if is_terminal(state) { &mut tasks.completed_tasks } else { &mut tasks.tasks }.push(task);
        self
    }

    pub(crate) fn view(self) -> ClusterView {
        ClusterView::new(self.state, Vec::new(), self.now)
    }
}

//! The endpoint `/state-summary`: agents and frameworks with the number of their tasks.

use std::{collections::HashMap, rc::Rc};

use mesarch_state::{State, model::Framework};
use mesarch_types::{AgentId, TaskState};
use serde::{
    Serialize,
    ser::{SerializeMap, Serializer},
};

use super::{
    frameworks::{FrameworkResources, ShortFramework, short},
    lazy_seq::LazySeq,
    state::{SlaveView, slave},
};
use crate::pool::MasterView;

/// The task states that are counted, in this order.
const COUNTED: [TaskState; 10] = [
    TaskState::Staging,
    TaskState::Starting,
    TaskState::Running,
    TaskState::Killing,
    TaskState::Finished,
    TaskState::Killed,
    TaskState::Failed,
    TaskState::Lost,
    TaskState::Error,
    TaskState::Unreachable,
];

#[derive(Serialize)]
struct SummaryView<'a, S: Serialize, F: Serialize> {
    hostname: String,
    #[serde(skip_serializing_if = "str::is_empty")]
    cluster: &'a str,
    slaves: S,
    frameworks: F,
}

#[derive(Serialize)]
struct SlaveSummary<'a> {
    #[serde(flatten)]
    slave: SlaveView<'a>,
    #[serde(flatten)]
    tasks: Counts,
    framework_ids: Vec<&'a str>,
}

#[derive(Serialize)]
struct FrameworkSummary<'a> {
    #[serde(flatten)]
    framework: ShortFramework<'a>,
    #[serde(flatten)]
    held: FrameworkResources,
    #[serde(flatten)]
    tasks: Counts,
    slave_ids: Vec<&'a str>,
}

/// Number of tasks by state. States that Mesos does not count here are ignored.
#[derive(Clone, Copy, Default)]
struct Counts([u64; COUNTED.len()]);

impl Counts {
    fn add(&mut self, state: TaskState) {
        if let Some(position) = COUNTED.iter().position(|counted| *counted == state) {
            self.0[position] += 1;
        }
    }
}

impl Serialize for Counts {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(COUNTED.len()))?;
        for (state, count) in COUNTED.iter().zip(self.0) {
            map.serialize_entry(state.name(), &count)?;
        }
        map.end()
    }
}

/// Task counts of an agent with the ids of its frameworks, or of a framework with the ids of its agents.
#[derive(Clone, Default)]
struct Totals<'a> {
    counts: Counts,
    related_ids: Vec<&'a str>,
}

/// Result of one pass over all tasks of the registered frameworks.
struct TaskScan<'a> {
    of_agents: HashMap<&'a str, Totals<'a>>,
    of_frameworks: Vec<Totals<'a>>,
}

impl<'a> TaskScan<'a> {
    fn over(state: &'a State) -> Self {
        let mut scan = Self { of_agents: HashMap::new(), of_frameworks: Vec::new() };
        for framework in state.frameworks() {
            let mut totals = Totals::default();
            let live = state.tasks_of(&framework.id).map(|task| (&task.agent, task.state));
            let ended = framework.completed.iter().map(|task| (&task.agent, task.state));
            let unreachable = framework.unreachable.values().map(|agent| (agent, TaskState::Unreachable));
            for (agent, task_state) in live.chain(ended).chain(unreachable) {
                let reported = match task_state {
                    TaskState::Unreachable if !framework.is_partition_aware() => {
                        task_state.for_partition_unaware()
                    }
                    _ => task_state,
                };
                totals.counts.add(reported);
                scan.add(agent, framework, reported, &mut totals);
            }

            totals.related_ids.sort_unstable();
            scan.of_frameworks.push(totals);
        }
        scan
    }

    /// Counts a task for its agent. Frameworks are processed one after the other, so the agent has already
    /// counted this framework only if it is the last one in its list.
    fn add(
        &mut self,
        agent: &'a AgentId,
        framework: &'a Framework,
        reported: TaskState,
        totals: &mut Totals<'a>,
    ) {
        let on_agent = self.of_agents.entry(agent.as_str()).or_default();
        on_agent.counts.add(reported);
        if on_agent.related_ids.last() != Some(&framework.id.as_str()) {
            on_agent.related_ids.push(framework.id.as_str());
            totals.related_ids.push(agent.as_str());
        }
    }
}

pub(super) fn summary<'a>(master: &'a MasterView, state: &'a State) -> impl Serialize + use<'a> {
    let TaskScan { of_agents, of_frameworks } = TaskScan::over(state);
    let of_agents = Rc::new(of_agents);

    SummaryView {
        hostname: master.identity.host().to_owned(),
        cluster: &master.cluster,
        slaves: LazySeq(move || {
            let of_agents = of_agents.clone();
            state.agents().map(move |agent| {
                let totals = of_agents.get(agent.id.as_str()).cloned().unwrap_or_default();
                SlaveSummary {
                    slave: slave(agent, false),
                    tasks: totals.counts,
                    framework_ids: totals.related_ids,
                }
            })
        }),
        frameworks: LazySeq(move || {
            state.frameworks().zip(of_frameworks.clone()).map(|(framework, totals)| {
                let (framework, held) = short(state, framework);
                FrameworkSummary { framework, held, tasks: totals.counts, slave_ids: totals.related_ids }
            })
        }),
    }
}

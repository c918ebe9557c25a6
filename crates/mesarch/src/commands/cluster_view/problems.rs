//! Finds the agents, frameworks and tasks that need an operator's attention.

use std::collections::{BTreeMap, HashSet};

use mesarch_client::v1::{TaskState, task_status::Reason};

use super::{Agent, AgentCondition, ClusterView, FrameworkCondition, Task};
use crate::commands::format::{count, duration, first_few};

/// Age in seconds up to which the end of a task is recent.
const RECENT_SECONDS: f64 = 3600.0;
/// Age in seconds from which the drain of an agent without live tasks is reported.
const DRAIN_SECONDS: f64 = 10.0;
/// Number of failures in a row from which an agent is suspected.
const FAILURES_IN_A_ROW: usize = 3;

impl ClusterView {
    /// The tasks that have ended in the last hour.
    pub(crate) fn recently_ended(&self) -> impl Iterator<Item = &Task> {
        self.tasks.iter().filter(|task| task.end_time.is_some_and(|end| self.now - end <= RECENT_SECONDS))
    }

    /// Returns the agents whose newest tasks have all failed, with these tasks, newest first.
    ///
    /// A program that fails everywhere says nothing about its agent. Different programs must therefore have failed to start, or
    /// the framework must have success on another agent.
    pub(crate) fn failing_agents(&self) -> Vec<(&Agent, Vec<&Task>)> {
        let is_good = |task: &Task| matches!(task.state, TaskState::TaskRunning | TaskState::TaskFinished);
        let mut by_agent = BTreeMap::<&str, Vec<&Task>>::new();
        let mut successes = BTreeMap::<&str, HashSet<&str>>::new();
        for task in self.tasks.iter().rev().filter(|task| task.has_failed() || is_good(task)) {
            by_agent.entry(&task.slave_id).or_default().push(task);
            if is_good(task) {
                successes.entry(&task.framework_id).or_default().insert(&task.slave_id);
            }
        }
        let blames_agent = |task: &&Task, are_different: bool| {
            let reason = task.statuses.last().and_then(|status| status.reason);
            let agents = successes.get(task.framework_id.as_str());
            are_different && reason == Some(Reason::ContainerLaunchFailed.as_str_name())
                || agents.is_some_and(|agents| agents.iter().any(|agent| *agent != task.slave_id))
        };
        let is_recent = |task: &&Task| task.end_time.is_some_and(|end| self.now - end <= RECENT_SECONDS);
        let failing = self.agents.iter().filter_map(|agent| {
            let newest = by_agent.get(agent.id.as_str())?.iter().copied();
            let failed: Vec<&Task> = newest.take_while(|task| task.has_failed() && is_recent(task)).collect();
            let are_different = failed.iter().any(|task| task.name != failed[0].name);
            (failed.iter().filter(|task| blames_agent(task, are_different)).count() >= FAILURES_IN_A_ROW)
                .then_some((agent, failed))
        });
        failing.collect()
    }

    /// Describes each problem in one sentence, the most important first.
    pub(crate) fn problems(&self) -> Vec<String> {
        /// Number of failing agents that get a sentence of their own.
        const FAILING_AGENTS_MAX: usize = 5;
        let mut problems = Vec::new();
        for condition in [AgentCondition::Unreachable, AgentCondition::Disconnected] {
            let agents: Vec<&Agent> =
                self.agents.iter().filter(|agent| agent.condition == condition).collect();
            let label = |agent: &&Agent| match agent.condition_time {
                Some(since) => format!("{} for {}", agent.label(), duration(self.now - since)),
                None => agent.label(),
            };
            if !agents.is_empty() {
                let tasks = count(agents.iter().map(|agent| agent.tasks).sum(), "task");
                let names = first_few(agents.iter().map(label));
                problems.push(format!(
                    "{} {} with {tasks}: {names}",
                    count(agents.len(), "agent"),
                    condition.name()
                ));
            }
        }
        let failing = self.failing_agents();
        for (agent, failed) in failing.iter().take(FAILING_AGENTS_MAX) {
            let reason = failed[0].reason.as_deref().unwrap_or("no reason given");
            problems.push(format!(
                "the last {} on {} failed: {reason}",
                count(failed.len(), "task"),
                agent.label()
            ));
        }
        if let Some(more) = failing.get(FAILING_AGENTS_MAX..).filter(|more| !more.is_empty()) {
            problems.push(format!(
                "the last tasks also failed on {}",
                first_few(more.iter().map(|it| it.0.label()))
            ));
        }
        let stuck = self.agents.iter().filter(|it| it.condition == AgentCondition::Draining && it.tasks == 0);
        let stuck =
            stuck.filter(|it| it.condition_time.is_some_and(|since| self.now - since > DRAIN_SECONDS));
        let stuck = first_few(stuck.map(Agent::label));
        if !stuck.is_empty() {
            problems.push(format!("the drain of {stuck} waits for a framework; `mesarch drain --wait` finishes it or says why not"));
        }
        let away = self.frameworks.iter().filter(|it| it.condition == FrameworkCondition::Disconnected);
        let away: Vec<_> = away.collect();
        if !away.is_empty() {
            let tasks = count(away.iter().map(|framework| framework.tasks).sum(), "task");
            let names = first_few(away.iter().map(|framework| framework.label()));
            problems.push(format!("{} disconnected with {tasks}: {names}", count(away.len(), "framework")));
        }
        problems
    }
}

#[cfg(test)]
mod tests {
    use mesarch_client::v1::TaskState::{TaskFailed, TaskFinished};

    use super::super::fixture::Fixture;

    #[test]
    fn an_agent_is_suspected_only_if_the_same_framework_has_success_elsewhere() {
        let failures = || {
            let fixture = Fixture::default().agent(1, "sick").agent(2, "well").framework(1, "f");
            (0..3).fold(fixture, |it, n| it.task(&format!("t{n}"), "t", (1, 1), TaskFailed, "no disk"))
        };
        assert_eq!(failures().view().problems(), [""; 0]);
        let compared = || failures().task("good", "t", (1, 2), TaskFinished, "");
        assert_eq!(compared().view().problems(), ["the last 3 tasks on sick (1-S1) failed: no disk"]);
        assert_eq!(compared().task("healed", "t", (1, 1), TaskFinished, "").view().problems(), [""; 0]);
    }
}

//! Short ids, and the search for the object that a user means.
//!
//! Agents and frameworks are never found by a prefix: after `1-S1` is removed, this id must not mean `1-S10`.

use std::collections::HashMap;

use anyhow::{Result, anyhow};

use super::{Agent, ClusterView, Framework, Task, state_name};
use crate::commands::format::first_few;
use crate::exit_status::usage;

/// Length up to which the id of a task is not shortened, in bytes.
const TASK_ID_BYTES: usize = 24;

/// Removes the cluster's UUID from the beginning of an id.
pub(crate) fn without_cluster(id: &str) -> &str {
    let parts = id.split_at_checked(uuid::fmt::Hyphenated::LENGTH);
    let rest = parts.filter(|(cluster, _)| uuid::Uuid::try_parse(cluster).is_ok());
    rest.and_then(|(_, rest)| rest.strip_prefix('-')).filter(|rest| !rest.is_empty()).unwrap_or(id)
}

/// Returns the ids without their cluster, except those that would be ambiguous then.
fn short_ids<'a>(ids: impl Iterator<Item = &'a str> + Clone) -> Vec<String> {
    let mut uses = HashMap::<&str, usize>::new();
    ids.clone().for_each(|id| *uses.entry(without_cluster(id)).or_default() += 1);
    ids.map(|id| if uses[without_cluster(id)] == 1 { without_cluster(id) } else { id }.to_owned()).collect()
}

/// Returns the shortest prefix of each id that no other id has, but at least [`TASK_ID_BYTES`].
fn unique_prefixes(ids: &[&str]) -> Vec<String> {
    let mut sorted = ids.to_vec();
    sorted.sort_unstable();
    sorted.dedup();
    let prefix = |id: &&str| {
        let place = sorted.partition_point(|other| other < id);
        let neighbours = [place.checked_sub(1), Some(place + 1)].into_iter().filter_map(|it| sorted.get(it?));
        let common =
            neighbours.map(|other| id.bytes().zip(other.bytes()).take_while(|(a, b)| a == b).count());
        id[..id.ceil_char_boundary(TASK_ID_BYTES.max(common.max().unwrap_or(0) + 1))].to_owned()
    };
    ids.iter().map(prefix).collect()
}

/// Returns the items that pass the first test that any item passes.
fn first_matches<'a, T>(
    items: impl Iterator<Item = &'a T> + Clone,
    tests: &[&dyn Fn(&T) -> bool],
) -> Vec<&'a T> {
    let mut matches = tests.iter().map(|test| items.clone().filter(|item| test(item)).collect::<Vec<_>>());
    matches.find(|found| !found.is_empty()).unwrap_or_default()
}

fn only<'a, T>(noun: &str, text: &str, found: &[&'a T], label: impl Fn(&T) -> String) -> Result<&'a T> {
    match found {
        [one] => Ok(one),
        [] => Err(anyhow!(
            "there is no {noun} {text:?}; `mesarch get {noun}s --all` lists those that the ACLs let you see"
        )),
        several => Err(usage(format!(
            "{text:?} matches {} {noun}s; use one of their ids: {}",
            several.len(),
            first_few(several.iter().map(|item| label(item)))
        ))),
    }
}

impl ClusterView {
    pub(super) fn shorten_ids(&mut self) {
        let ids = short_ids(self.agents.iter().map(|agent| agent.id.as_str()));
        self.agents.iter_mut().zip(ids).for_each(|(agent, id)| agent.short_id = id);
        let ids = short_ids(self.frameworks.iter().map(|framework| framework.id.as_str()));
        self.frameworks.iter_mut().zip(ids).for_each(|(framework, id)| framework.short_id = id);
        let ids = unique_prefixes(&self.tasks.iter().map(|task| task.id.as_str()).collect::<Vec<_>>());
        self.tasks.iter_mut().zip(ids).for_each(|(task, id)| task.short_id = id);
    }

    /// Finds an agent by its id, short id, host name or address.
    pub(crate) fn agent(&self, text: &str) -> Result<&Agent> {
        let found = first_matches(
            self.agents.iter(),
            &[&|agent| agent.id == text, &|agent| without_cluster(&agent.id) == text, &|agent| {
                agent.hostname.eq_ignore_ascii_case(text) || agent.address.as_deref() == Some(text)
            }],
        );
        only("agent", text, &found, |agent| format!("{} ({})", agent.short_id, agent.condition.name()))
    }

    /// Finds a framework by its id, short id or name. A name means a removed framework only if no other one has it.
    pub(crate) fn framework(&self, text: &str) -> Result<&Framework> {
        let found = first_matches(
            self.frameworks.iter().filter(|_| !text.is_empty()),
            &[
                &|framework| framework.id == text,
                &|framework| without_cluster(&framework.id) == text,
                &|framework| framework.name == text && !framework.condition.is_over(),
                &|framework| framework.name == text,
            ],
        );
        only("framework", text, &found, |it| format!("{} ({})", it.short_id, it.condition.name()))
    }

    /// Returns the tasks with this id, or else with this name, or else with this prefix of their id. Oldest first.
    pub(crate) fn tasks_named(&self, text: &str, framework: Option<&str>) -> Result<Vec<&Task>> {
        let framework = framework.map(|framework| self.framework(framework)).transpose()?;
        // An empty text is usually a shell variable that is not set.
        let tasks = self
            .tasks
            .iter()
            .filter(|task| !text.is_empty() && framework.is_none_or(|it| it.id == task.framework_id));
        let has_prefix = |task: &Task| task.id.starts_with(text);
        let found = first_matches(tasks, &[&|task| task.id == text, &|task| task.name == text, &has_prefix]);
        if found.is_empty() {
            only("task", text, &found, |task| task.id.clone())?;
        }
        Ok(found)
    }

    /// Finds one task, like [`ClusterView::tasks_named`]. Ids and names are used again, so they mean the live task, or else
    /// the newest one. A prefix must be unique.
    pub(crate) fn task(&self, text: &str, framework: Option<&str>) -> Result<&Task> {
        let mut found = self.tasks_named(text, framework)?;
        let is_one_thing =
            found.iter().all(|task| task.name == text) || found.iter().all(|task| task.id == found[0].id);
        if is_one_thing && found.iter().any(|task| !task.has_ended()) {
            found.retain(|task| !task.has_ended());
        } else if is_one_thing {
            found.drain(..found.len() - 1);
        }
        if let [first, second, ..] = found[..]
            && first.id == second.id
        {
            let frameworks = first_few(found.iter().map(|task| without_cluster(&task.framework_id)));
            return Err(usage(format!(
                "several frameworks have a task {:?}; choose with --framework: {frameworks}",
                first.id
            )));
        }
        only("task", text, &found, |task| format!("{} ({})", task.short_id, state_name(task.state)))
    }

    /// The agent of a task, unless it was removed.
    pub(crate) fn agent_of(&self, task: &Task) -> Option<&Agent> {
        self.agents.iter().find(|agent| agent.id == task.slave_id)
    }

    /// The address at which the agent of a task answers.
    pub(crate) fn agent_address(&self, task: &Task) -> Result<&str> {
        match self.agent_of(task) {
            Some(Agent { address: Some(address), .. }) => Ok(address),
            Some(agent) => Err(anyhow!("the agent of the task, {}, is unreachable", agent.label())),
            None => Err(anyhow!("the agent of the task, {}, was removed", task.host())),
        }
    }
}

#[cfg(test)]
mod tests {
    use mesarch_client::v1::TaskState::{TaskFailed, TaskRunning};

    use super::super::fixture::{CLUSTER, Fixture};
    use super::*;

    #[test]
    fn agents_are_found_by_host_and_short_id_but_not_by_prefix() {
        let view = Fixture::default().agent(10, "a").agent(2, "b").agent(3, "b").view();
        for text in ["1-S10", "A", "a:5051", &format!("{CLUSTER}-1-S10")] {
            assert_eq!(view.agent(text).unwrap().short_id, "1-S10");
        }
        assert!(view.agent("1-S1").unwrap_err().to_string().starts_with("there is no agent \"1-S1\""));
        assert!(view.agent("b").unwrap_err().to_string().ends_with("1-S2 (active), 1-S3 (active)"));
    }

    #[test]
    fn ids_of_two_clusters_keep_their_prefix_if_the_rest_is_equal() {
        let ids = [format!("{CLUSTER}-0001"), format!("f{}-0001", &CLUSTER[1..]), format!("{CLUSTER}-0002")];
        assert_eq!(short_ids(ids.iter().map(String::as_str)), [&ids[0], &ids[1], "0002"]);
    }

    #[test]
    fn a_name_means_the_live_task_or_else_the_newest() {
        let mut fixture = Fixture::default().agent(1, "a").framework(1, "f");
        for (id, name, state) in [
            ("web.1", "web", TaskRunning),
            ("web.2", "web", TaskFailed),
            ("job.1", "nightly", TaskFailed),
            ("job.2", "nightly", TaskFailed),
            ("db.1", "db", TaskRunning),
            ("db.2", "db", TaskRunning),
        ] {
            fixture = fixture.task(id, name, (1, 1), state, "");
        }
        let view = fixture.view();
        let found =
            |text| view.task(text, None).map(|task| task.id.as_str()).map_err(|error| error.to_string());
        assert_eq!(["web", "nightly", "job.1"].map(found), [Ok("web.1"), Ok("job.2"), Ok("job.1")]);
        for text in ["db", "job"] {
            assert!(found(text).unwrap_err().contains("matches 2 tasks"), "{text}");
        }
        assert!(found("").unwrap_err().starts_with("there is no task"));
    }

    #[test]
    fn the_same_id_in_two_frameworks_needs_the_framework() {
        let fixture = Fixture::default().framework(1, "f").framework(2, "g");
        let view =
            fixture.task("t", "x", (1, 1), TaskRunning, "").task("t", "y", (2, 1), TaskRunning, "").view();
        assert!(view.task("t", None).unwrap_err().to_string().ends_with("--framework: 1-0001, 1-0002"));
        assert_eq!(view.task("t", Some("g")).unwrap().name, "y");
    }

    #[test]
    fn short_ids_of_tasks_are_unique_prefixes() {
        let long = "ä".repeat(15);
        let ids = ["short", &format!("{long}1-tail"), &format!("{long}2-tail"), &"x".repeat(40), "short"];
        assert_eq!(
            unique_prefixes(&ids),
            ["short", &format!("{long}1"), &format!("{long}2"), &"x".repeat(24), "short"]
        );
    }
}

//! The one list of the work that waits for resources. The API, the web UI and the metrics all show it.
//!
//! The state knows who waits in a stack, and who has a hold, so these facts survive a failover. Only the
//! leader's allocator knows the order, and which other frameworks get no offers. `collect.rs` joins both, and
//! this file says who is behind whom.
//!
//! Members of teams may know the load of the cluster. Their list is therefore ordered with the hidden work,
//! which then leaves only gaps in the positions.

mod collect;

use std::collections::{BTreeMap, BTreeSet};

use mesarch_proto::cluster::{Queue, QueueEntry, QueueRequest, queue_entry::Cause};
use mesarch_types::{AgentId, Role};

use crate::{
    FrameworkRow, Health, View,
    amounts::{Amounts, Kind},
};

/// Maximum number of entries in an answer.
const ENTRIES_MAX: usize = 2000;

/// An entry that has no position yet.
struct RankedEntry {
    /// `None` if the entry is blocked, or the leader has not reported it.
    rank: Option<usize>,
    role: Role,
    /// The only agents that can take the work; `None` if they are many or unknown.
    agents: Option<BTreeSet<AgentId>>,
    entry: QueueEntry,
}

impl RankedEntry {
    /// Returns true if an earlier entry wants the same quota or the same agents. Borrowers compete only with
    /// each other, and an entry at its quota limit only with its own team.
    fn is_behind(&self, earlier: &Self) -> bool {
        if self.role.is_preemptible() != earlier.role.is_preemptible() {
            return false;
        }
        if self.entry.cause() == Cause::Quota || earlier.entry.cause() == Cause::Quota {
            return self.role.top_level() == earlier.role.top_level();
        }
        self.agents.as_ref().zip(earlier.agents.as_ref()).is_none_or(|(own, other)| !own.is_disjoint(other))
    }
}

impl View {
    /// Returns the requested part of the queue.
    pub fn queue(&self, request: &QueueRequest, health: &Health) -> Queue {
        let mut entries = self.queue_entries(health);
        if !request.role.is_empty() {
            let subroles = format!("{}/", request.role);
            entries.retain(|entry| entry.role == request.role || entry.role.starts_with(&subroles));
        }

        let omitted = entries.len().saturating_sub(ENTRIES_MAX) as u64;
        entries.truncate(ENTRIES_MAX);
        Queue { source: None, entries, omitted }
    }

    /// Returns the visible jobs, services and frameworks that wait for resources, in the order of offers.
    pub fn queue_entries(&self, health: &Health) -> Vec<QueueEntry> {
        let state = self.state_with_load.as_ref().unwrap_or(&self.state);
        let mut all = collect::entries(state, &health.allocation, self.headroom(), self.held_room());
        let key = |ranked: &RankedEntry| (ranked.rank.is_none(), ranked.rank, ranked.entry.r#type);
        all.sort_by(|one, other| {
            key(one).cmp(&key(other)).then(one.entry.since.total_cmp(&other.entry.since))
        });

        let mut visible = Vec::new();
        for (index, ranked) in all.iter().enumerate() {
            if self.framework(&ranked.entry.framework_id).is_none() {
                continue;
            }

            let mut entry = ranked.entry.clone();
            if ranked.rank.is_some() {
                entry.position = Some(index as u32 + 1);
                let ahead = all[..index].iter().rfind(|earlier| ranked.is_behind(earlier));
                (entry.behind, entry.behind_framework_id) = match ahead {
                    Some(ahead) => self.name_and_id(&ahead.entry),
                    None => self.largest_running_work(ranked),
                };
            }
            visible.push(entry);
        }
        visible
    }

    fn name_and_id(&self, entry: &QueueEntry) -> (String, String) {
        match self.framework(&entry.framework_id) {
            Some(_) => (entry.name.clone(), entry.framework_id.clone()),
            None => ("another team".to_owned(), String::new()),
        }
    }

    /// Describes the competing framework that uses most CPUs, or most GPUs if the entry needs some. Also
    /// returns its id.
    fn largest_running_work(&self, ranked: &RankedEntry) -> (String, String) {
        let needs_gpus = ranked.entry.resources.get("gpus").is_some_and(|gpus| *gpus > 0.0);
        let kind = if needs_gpus { Kind::Gpus } else { Kind::Cpus };

        let is_at_limit = ranked.entry.cause() == Cause::Quota;
        let competes = |role: &Role| {
            (ranked.role.is_preemptible() || !role.is_preemptible())
                && (!is_at_limit || role.top_level() == ranked.role.top_level())
        };

        // A quota counts the tasks on all agents.
        let (users, hidden) = match &ranked.agents {
            Some(agents) if !is_at_limit => self.use_of_agents(agents),
            _ => self.use_of_cluster(),
        };
        let largest = users
            .into_iter()
            .map(|(row, used)| (row, used[kind]))
            .filter(|(row, used)| *used > 0.0 && row.framework.spec.roles.iter().any(competes))
            .max_by(|(_, one), (_, other)| one.total_cmp(other));

        if self.shows_hidden_load()
            && !is_at_limit
            && hidden.rounded(kind) > largest.map_or(0.0, |(_, used)| used)
        {
            return ("tasks of other teams".to_owned(), String::new());
        }
        match largest {
            Some((row, _)) if row.framework.id.as_str() == ranked.entry.framework_id => {
                // The tasks of a stack may belong to another of its services.
                let whose = if row.name == ranked.entry.name { "its own" } else { "its stack's" };
                (format!("{whose} tasks"), row.framework.id.to_string())
            }
            Some((row, _)) => (format!("tasks of {}", row.name), row.framework.id.to_string()),
            None => (String::new(), String::new()),
        }
    }

    /// Returns what each visible framework uses, and the hidden rest.
    fn use_of_cluster(&self) -> (Vec<(&FrameworkRow, Amounts)>, Amounts) {
        let all = self.totals().usage.used;
        let hidden = self.frameworks.iter().fold(all, |rest, row| rest.without(row.usage.used));
        (self.frameworks.iter().map(|row| (row, row.usage.used)).collect(), hidden)
    }

    /// Returns what each visible framework uses on these agents, and the hidden rest.
    fn use_of_agents(&self, agents: &BTreeSet<AgentId>) -> (Vec<(&FrameworkRow, Amounts)>, Amounts) {
        let mut all = Amounts::default();
        let mut users = BTreeMap::<&str, (&FrameworkRow, Amounts)>::new();
        for agent in agents.iter().filter_map(|id| self.agent(id.as_str())) {
            all += agent.usage.used;
            for ((framework, _), held) in &*agent.agent.shown_used() {
                let Some(row) = self.framework(framework.as_str()) else { continue };
                let (_, used) =
                    users.entry(row.framework.id.as_str()).or_insert_with(|| (row, Amounts::default()));
                *used += Amounts::of(held);
            }
        }

        let hidden = users.values().fold(all, |rest, (_, used)| rest.without(*used));
        (users.into_values().collect(), hidden)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_for_different_agents_compete_only_for_quota() {
        let on = |agent: &str, cause: Cause| RankedEntry {
            rank: None,
            role: "eng".into(),
            agents: Some([AgentId::from(agent)].into()),
            entry: QueueEntry { cause: cause.into(), ..QueueEntry::default() },
        };
        let first = on("node1", Cause::Room);
        assert!(on("node1", Cause::Room).is_behind(&first));
        assert!(!on("node2", Cause::Room).is_behind(&first));
        assert!(on("node2", Cause::Quota).is_behind(&first));
    }
}

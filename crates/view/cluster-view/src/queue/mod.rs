//! The one list of the work that waits for resources. The API, the web UI and the metrics all show it.
//!
//! The state knows who waits in a stack, and who has a hold, so these facts survive a failover. Only the
//! leader's allocator knows the order, and which other frameworks get no offers. `collect.rs` joins both, and
//! this file says who is behind whom.
//!
//! Members of teams may know the load of the cluster. Their list is therefore ordered with the hidden work,
//! which then leaves only gaps in the positions.

mod collect;

use std::collections::BTreeMap;

use mesarch_proto::cluster::{Queue, QueueEntry, QueueRequest, queue_entry::Cause};
use mesarch_types::Role;

use crate::{FrameworkRow, Health, View, amounts::Kind};

/// Maximum number of entries in an answer.
const ENTRIES_MAX: usize = 2000;

/// An entry that has no position yet.
struct RankedEntry {
    /// `None` if the entry is blocked, or the leader has not reported it.
    rank: Option<usize>,
    role: Role,
    entry: QueueEntry,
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
        let mut all = collect::entries(state, &health.allocation);
        let key = |ranked: &RankedEntry| (ranked.rank.is_none(), ranked.rank, ranked.entry.r#type);
        all.sort_by(|one, other| {
            key(one).cmp(&key(other)).then(one.entry.since.total_cmp(&other.entry.since))
        });

        let mut visible = Vec::new();
        for (index, ahead) in competitors_ahead(&all).into_iter().enumerate() {
            let ranked = &all[index];
            if self.framework(&ranked.entry.framework_id).is_none() {
                continue;
            }

            let mut entry = ranked.entry.clone();
            if ranked.rank.is_some() {
                entry.position = Some(index as u32 + 1);
                (entry.behind, entry.behind_framework_id) = match ahead {
                    Some(ahead) => self.name_and_id(&all[ahead].entry),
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
        let used = |row: &FrameworkRow| row.usage.used[kind];

        let is_at_limit = ranked.entry.cause() == Cause::Quota;
        let competes = |role: &Role| {
            (ranked.role.is_preemptible() || !role.is_preemptible())
                && (!is_at_limit || role.top_level() == ranked.role.top_level())
        };
        let largest = self
            .frameworks
            .iter()
            .filter(|row| used(row) > 0.0 && row.framework.spec.roles.iter().any(competes))
            .max_by(|one, other| used(one).total_cmp(&used(other)));

        if self.shows_hidden_load() && !is_at_limit {
            let all = self.totals().usage.used;
            let hidden = self.frameworks.iter().fold(all, |rest, row| rest.without(row.usage.used));
            if hidden.rounded(kind) > largest.map_or(0.0, used) {
                return ("tasks of other teams".to_owned(), String::new());
            }
        }
        largest
            .map(|row| (format!("tasks of {}", row.name), row.framework.id.to_string()))
            .unwrap_or_default()
    }
}

/// Returns for each entry the index of the nearest earlier one that competes with it. Borrowers compete only
/// with each other, and an entry at its quota limit only with its own team.
fn competitors_ahead(entries: &[RankedEntry]) -> Vec<Option<usize>> {
    let mut last_borrower = None;
    let mut last_below_limit = None;
    let mut last_of_team = BTreeMap::new();

    let mut ahead = Vec::new();
    for (index, RankedEntry { role, entry, .. }) in entries.iter().enumerate() {
        if role.is_preemptible() {
            ahead.push(last_borrower.replace(index));
            continue;
        }

        let of_team = last_of_team.insert(role.top_level(), index);
        if entry.cause() == Cause::Quota {
            ahead.push(of_team);
        } else {
            ahead.push(last_below_limit.replace(index).max(of_team));
        }
    }
    ahead
}

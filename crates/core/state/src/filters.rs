//! Offer filters that survive a change of the leader.

use mesarch_types::{
    AgentId, FrameworkId, Millis, Role,
    filter::{FILTERS_MAX, RefuseFilter},
    resource::Resources,
};
use minicbor::{Decode, Encode};

use imbl::{OrdMap, OrdSet};

/// Maximum duration of filters that only the leader stores. They may be lost in a failover.
pub(crate) const SHORT_REFUSAL_MAX: Millis = Millis::from_secs(10);
/// Number of expired filters that one insertion removes. It is above one, so that expired filters never
/// accumulate.
const PRUNED_PER_INSERT: usize = 8;

/// An offer filter in the replicated state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicatedFilter {
    /// The framework that declined the resources.
    pub framework: FrameworkId,
    /// Role for which they were offered.
    pub role: Role,
    /// Agent that has the resources.
    pub agent: AgentId,
    /// Declined resources and the end of the filter.
    pub filter: RefuseFilter,
}

/// Key of a filter. The serial number distinguishes filters of the same framework, role and agent.
pub(crate) type FilterKey = (FrameworkId, Role, AgentId, u64);

/// All replicated offer filters, at most [`FILTERS_MAX`]. Beyond that, the filter that expires first is
/// dropped.
///
/// Filters expire by cluster time, without a log entry. Readers skip expired filters, and each insertion
/// removes a few of them.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub(crate) struct Filters {
    #[cbor(skip)]
    pub(crate) entries: OrdMap<FilterKey, RefuseFilter>,
    #[cbor(skip)]
    pub(crate) ends: OrdSet<(Millis, FilterKey)>,
    #[n(0)]
    pub(crate) next_serial: u64,
    /// Number of filters that were dropped because there were too many, for metrics.
    #[n(1)]
    pub(crate) evicted: u64,
}

impl Filters {
    /// Adds a filter, or extends an existing one for the same resources.
    pub(crate) fn insert(&mut self, key: (FrameworkId, Role, AgentId), filter: RefuseFilter, now: Millis) {
        self.insert_bounded(key, filter, now, FILTERS_MAX);
    }

    fn insert_bounded(
        &mut self,
        (framework, role, agent): (FrameworkId, Role, AgentId),
        filter: RefuseFilter,
        now: Millis,
        filters_max: usize,
    ) {
        self.prune(now);
        let first = (framework, role, agent, 0);
        let key = self.same(&first, &filter.refused).unwrap_or_else(|| {
            let serial = self.next_serial;
            self.next_serial += 1;
            let (framework, role, agent, _) = first;
            (framework, role, agent, serial)
        });
        let until = self.entries.get(&key).map_or(filter.until, |old| old.until.max(filter.until));
        self.remove(&key);
        if self.entries.len() >= filters_max
            && let Some((_, soonest)) = self.ends.get_min().cloned()
        {
            self.remove(&soonest);
            self.evicted += 1;
        }
        self.ends.insert((until, key.clone()));
        self.entries.insert(key, RefuseFilter { refused: filter.refused, until });
    }

    fn same(&self, first: &FilterKey, refused: &Resources) -> Option<FilterKey> {
        let (first_framework, first_role, first_agent, _) = first;
        self.entries
            .range(first.clone()..)
            .take_while(|((framework, role, agent, _), _)| {
                (framework, role, agent) == (first_framework, first_role, first_agent)
            })
            .find(|(_, filter)| filter.refused == *refused)
            .map(|(key, _)| key.clone())
    }

    fn prune(&mut self, now: Millis) {
        for _ in 0..PRUNED_PER_INSERT {
            match self.ends.get_min() {
                Some((until, key)) if *until <= now => {
                    let key = key.clone();
                    self.remove(&key);
                }
                _ => return,
            }
        }
    }

    pub(crate) fn remove(&mut self, key: &FilterKey) {
        if let Some(filter) = self.entries.remove(key) {
            self.ends.remove(&(filter.until, key.clone()));
        }
    }

    /// Removes the filters of a framework, for `role` or for all roles.
    pub(crate) fn clear(&mut self, framework: &FrameworkId, role: Option<&Role>) {
        let from = role.cloned().unwrap_or_else(|| Role::from(""));
        let first = (framework.clone(), from, AgentId::from(""), 0);
        let keys: Vec<FilterKey> = self
            .entries
            .range(first..)
            .map(|(key, _)| key)
            .take_while(|(owner, filtered_role, ..)| {
                owner == framework && role.is_none_or(|role| filtered_role == role)
            })
            .cloned()
            .collect();
        for key in &keys {
            self.remove(key);
        }
    }

    /// Filters that have not expired at `now`, ordered by framework, role and agent.
    pub(crate) fn live(&self, now: Millis) -> impl Iterator<Item = ReplicatedFilter> + '_ {
        self.entries.iter().filter(move |(_, filter)| now < filter.until).map(|(key, filter)| {
            let (framework, role, agent, _) = key.clone();
            ReplicatedFilter { framework, role, agent, filter: filter.clone() }
        })
    }
}

#[cfg(test)]
mod tests {
    use mesarch_types::resource::parse_resources;

    use super::*;

    fn key(agent: &str) -> (FrameworkId, Role, AgentId) {
        (FrameworkId::from("f"), Role::from("r"), AgentId::from(agent))
    }

    fn filter(text: &str, until: u64) -> RefuseFilter {
        RefuseFilter { refused: parse_resources(text, &Role::any()).expect("good"), until: Millis(until) }
    }

    fn ends(filters: &Filters, now: u64) -> Vec<(String, u64)> {
        filters.live(Millis(now)).map(|live| (live.agent.to_string(), live.filter.until.0)).collect()
    }

    #[test]
    fn a_full_list_drops_the_filter_that_expires_first() {
        let mut filters = Filters::default();
        for (agent, until) in [("a", 300), ("b", 100), ("c", 200)] {
            filters.insert_bounded(key(agent), filter("cpus:1", until), Millis(0), 2);
        }
        assert_eq!(ends(&filters, 0), [("a".into(), 300), ("c".into(), 200)]);
        assert_eq!(filters.evicted, 1);
    }

    #[test]
    fn an_equal_filter_is_extended_and_another_is_added() {
        let mut filters = Filters::default();
        for (resources, until) in [("cpus:1", 300), ("cpus:1", 200), ("cpus:2", 100)] {
            filters.insert(key("a"), filter(resources, until), Millis(0));
        }
        assert_eq!(ends(&filters, 0), [("a".into(), 300), ("a".into(), 100)]);
        assert_eq!(filters.ends.len(), 2);
    }

    #[test]
    fn expired_filters_are_hidden_and_later_removed() {
        let mut filters = Filters::default();
        filters.insert(key("a"), filter("cpus:1", 100), Millis(0));
        assert!(ends(&filters, 100).is_empty());
        filters.insert(key("b"), filter("cpus:1", 200), Millis(100));
        assert_eq!(filters.entries.len(), 1);
    }

    #[test]
    fn filters_are_cleared_by_framework_and_role() {
        let mut filters = Filters::default();
        for (framework, role) in [("f", "r"), ("f", "r/s"), ("f", "s"), ("g", "r")] {
            let key = (FrameworkId::from(framework), Role::from(role), AgentId::from("a"));
            filters.insert(key, filter("cpus:1", 100), Millis(0));
        }
        filters.clear(&FrameworkId::from("f"), Some(&Role::from("r")));
        assert_eq!(filters.entries.len(), 3);
        filters.clear(&FrameworkId::from("f"), None);
        assert_eq!(filters.entries.len(), 1);
        assert_eq!(filters.ends.len(), 1);
    }
}

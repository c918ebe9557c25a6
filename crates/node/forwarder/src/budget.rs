//! Limits on connections that no single party can use up.
//!
//! At a limit, the source with the most connections loses its oldest one. Refusing all new connections would
//! let one stranger keep everybody out.
//!
//! [`Shares`] only counts here: the limit is not a fixed share, because it shrinks with the free connections
//! and evicts.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap},
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
    time::{Duration, Instant},
};

use mesarch_types::Shares;
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// A holder may have this many times as many permits as are free. Alone, it gets three quarters.
const HELD_PER_FREE: usize = 3;
/// Time for which a holder that has reached its share counts as full.
const FULL_FOR: Duration = Duration::from_secs(60);

/// A limit on connections. A holder is a port or a team, and a source is a client or an instance.
pub(crate) struct Budget {
    limit: usize,
    counts: Mutex<Counts>,
    /// See [`Budget::within`].
    parent: Option<Arc<Budget>>,
}

#[derive(Default)]
struct Counts {
    next: u64,
    /// The number of permits of the budgets within this one.
    of_children: usize,
    by_holder: HashMap<String, Share>,
    /// The number of connections of each source at all holders. A client must not get one share for each
    /// port.
    by_source: Shares,
    /// The last holder that has reached its share.
    full: Option<(String, Instant)>,
}

#[derive(Default)]
struct Share {
    total: usize,
    /// The connections by age. Dropping a sender closes its connection.
    by_source: HashMap<String, BTreeMap<u64, oneshot::Sender<()>>>,
}

/// One connection in a [`Budget`].
pub(crate) struct Permit<'a> {
    budget: &'a Budget,
    holder: String,
    source: String,
    number: u64,
    evicted: oneshot::Receiver<()>,
}

/// The refusal of a connection by a [`Budget`].
#[derive(Debug, thiserror::Error)]
#[error("{holder} has reached its share of the limit of {limit} connections")]
pub(crate) struct LimitReached {
    holder: String,
    limit: usize,
}

/// Returns the source for a client's address. One machine can have a whole /64 of IPv6.
pub(crate) fn source_of(address: IpAddr) -> String {
    match address.to_canonical() {
        IpAddr::V4(address) => address.to_string(),
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).to_string(),
    }
}

impl Counts {
    fn remove(&mut self, holder: &str, source: &str, number: u64) -> Option<()> {
        let share = self.by_holder.get_mut(holder)?;
        let connections = share.by_source.get_mut(source)?;
        connections.remove(&number)?;
        share.total -= 1;
        if connections.is_empty() {
            share.by_source.remove(source);
        }
        if share.total == 0 {
            self.by_holder.remove(holder);
        }
        self.by_source.release(source, 1);
        Some(())
    }

    /// Closes the oldest connection of the source with the highest `rank`, and returns its holder. `rank`
    /// gets a holder with its number of connections, and the number of a source there. It returns `None` for
    /// a source that must not lose any.
    fn evict(&mut self, rank: impl Fn(&str, usize, usize) -> Option<usize>) -> Option<String> {
        let all = self.by_holder.iter().flat_map(|(holder, share)| {
            share.by_source.iter().map(move |source| (holder, share.total, source))
        });
        let ranked = all.filter_map(|(holder, held, (source, connections))| {
            let of_source = self.by_source.held_by(source);
            Some((
                rank(holder, held, of_source)?,
                of_source,
                Reverse(*connections.keys().next()?),
                holder,
                source,
            ))
        });
        let (.., Reverse(number), holder, source) = ranked.max()?;
        let holder = holder.clone();
        let source = source.clone();
        self.remove(&holder, &source, number).map(|()| holder)
    }

    /// Evicts from a source with at least `least` connections, if it or its holder would still have more than
    /// `held`.
    fn evict_from_larger(&mut self, held: usize, least: usize) -> Option<String> {
        self.evict(|_, other, of_source| {
            Some(other.max(of_source)).filter(|size| *size > held + 1 && of_source >= least)
        })
    }
}

impl Budget {
    pub(crate) fn new(limit: usize) -> Self {
        Self { limit, counts: Mutex::default(), parent: None }
    }

    /// Creates a budget that is entitled to a part of the parent's limit. The parent uses that part while it
    /// is free, and closes its own connections to give it back.
    pub(crate) fn within(parent: Arc<Self>, limit: usize) -> Self {
        Self { limit, counts: Mutex::default(), parent: Some(parent) }
    }

    /// Counts an established connection. It displaces only one of a source that then still has as many as its
    /// own.
    pub(crate) fn acquire(&self, holder: &str, source: &str) -> Result<Permit<'_>, LimitReached> {
        self.insert(holder, source, |own| own + 2)
            .ok_or_else(|| LimitReached { holder: holder.to_owned(), limit: self.limit })
    }

    /// Counts a connection whose sender is still unknown. It always gets room, because it may be the only
    /// genuine one.
    pub(crate) fn acquire_unidentified(&self, holder: &str, source: IpAddr) -> Option<Permit<'_>> {
        self.insert(holder, &source_of(source), |_| 0)
    }

    /// `least` gets the number of the source's connections, and returns how many a source must have to lose
    /// one.
    fn insert(&self, holder: &str, source: &str, least: impl Fn(usize) -> usize) -> Option<Permit<'_>> {
        let mut counts = self.counts.lock();
        let own = counts.by_source.held_by(source);
        let held = counts.by_holder.get(holder).map_or(0, |share| share.total);
        let limit = self.limit.saturating_sub(counts.of_children);
        if held >= HELD_PER_FREE * limit.saturating_sub(counts.by_source.total()) {
            // A client with many addresses has no busy source. A holder therefore gets half of an equal share
            // in any case.
            let is_starving = 2 * held.max(own) * counts.by_holder.len() < limit;
            let loser = counts.evict_from_larger(held, least(own));
            let loser = loser.or_else(|| is_starving.then(|| counts.evict_from_larger(held, 1))?);
            counts.full = Some((loser.as_deref().unwrap_or(holder).to_owned(), Instant::now()));
            loser.or_else(|| {
                counts.evict(|other, _, of_source| (other == holder && of_source >= least(own)).then_some(0))
            })?;
        }
        if let Some(parent) = &self.parent {
            parent.make_room_for_child();
        }

        counts.by_source.add(source, 1);
        let number = counts.next;
        let (sender, evicted) = oneshot::channel();
        counts.next += 1;
        let share = counts.by_holder.entry(holder.to_owned()).or_default();
        share.total += 1;
        share.by_source.entry(source.to_owned()).or_default().insert(number, sender);
        Some(Permit { budget: self, holder: holder.to_owned(), source: source.to_owned(), number, evicted })
    }

    fn make_room_for_child(&self) {
        let mut counts = self.counts.lock();
        counts.of_children += 1;
        if counts.by_source.total() + counts.of_children > self.limit
            && let Some(loser) = counts.evict(|_, held, of_source| Some(held.max(of_source)))
        {
            counts.full = Some((loser, Instant::now()));
        }
    }

    pub(crate) fn is_unused(&self) -> bool {
        self.counts.lock().by_source.total() == 0
    }

    /// The holder that has recently reached its share.
    pub(crate) fn full_holder(&self) -> Option<String> {
        self.counts.lock().full.clone().filter(|(_, at)| at.elapsed() < FULL_FOR).map(|(holder, _)| holder)
    }
}

impl Permit<'_> {
    /// Runs the work of the connection. Returns `None` if the connection must make room for another one.
    pub(crate) async fn run_until_evicted<T>(mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            _ = &mut self.evicted => None,
            result = work => Some(result),
        }
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.budget.counts.lock().remove(&self.holder, &self.source, self.number);
        if let Some(parent) = &self.budget.parent {
            parent.counts.lock().of_children -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn are_open(permits: Vec<Permit<'_>>) -> Vec<bool> {
        permits
            .into_iter()
            .map(|permit| permit.run_until_evicted(async {}).now_or_never().flatten().is_some())
            .collect()
    }

    #[test]
    fn a_holder_leaves_room_for_others() {
        let budget = Budget::new(100);
        let take_all =
            |holder| std::iter::from_fn(|| budget.acquire(holder, "client").ok()).collect::<Vec<_>>();
        let permits = ["a", "b", "c"].map(take_all);
        assert_eq!(permits.each_ref().map(Vec::len), [75, 19, 5]);
        assert_eq!(budget.full_holder().as_deref(), Some("c"));
        drop(permits);
        assert!(budget.is_unused() && budget.counts.lock().by_holder.is_empty());
        assert_eq!(budget.counts.lock().by_source, Shares::default());
    }

    #[test]
    fn a_parent_uses_the_part_of_its_child_only_while_that_is_free() {
        fn take_all<'a>(budget: &'a Budget, holder: &str) -> Vec<Permit<'a>> {
            std::iter::from_fn(|| budget.acquire(holder, "client").ok()).collect()
        }
        let parent = Arc::new(Budget::new(80));
        let child = Budget::within(parent.clone(), 40);

        let of_port = take_all(&parent, "port");
        let of_team = take_all(&child, "team");
        assert_eq!(are_open(of_port), [vec![false; 10], vec![true; 50]].concat());
        assert_eq!(take_all(&parent, "port").len(), 38);

        assert_eq!(are_open(of_team), [true; 30]);
        assert_eq!(take_all(&parent, "port").len(), 60);
    }

    #[test]
    fn a_client_that_holds_all_connections_of_a_port_makes_room_for_others() {
        let budget = Budget::new(8);
        let take_all =
            |source| std::iter::from_fn(|| budget.acquire("port", source).ok()).collect::<Vec<_>>();
        let first = take_all("a");
        let second = take_all("b");
        assert_eq!(are_open(first), [false, false, false, true, true, true]);
        assert_eq!(are_open(second), [true; 3]);
    }

    #[test]
    fn a_client_that_fills_several_ports_closes_no_other_one() {
        for (stranger_addresses, client_addresses) in [(1, 50), (1, 1), (1000, 50), (1000, 1)] {
            let budget = Budget::new(1000);
            let take = |port: u32, count: u32, addresses: u32| {
                let acquire = |number| {
                    budget.acquire(&port.to_string(), &format!("{} {}", port / 8, number % addresses)).ok()
                };
                (0..count).map_while(acquire).collect::<Vec<_>>()
            };
            let _held: Vec<_> = (1..8).map(|port| take(port, 1000, stranger_addresses)).collect();
            assert_eq!(are_open(take(8, 50, client_addresses)), [true; 50]);
            assert_ne!(budget.full_holder().as_deref(), Some("8"));
        }
    }

    #[test]
    fn a_client_that_fills_several_ports_displaces_no_smaller_client() {
        let budget = Budget::new(1000);
        let balancer: Vec<_> = (0..500).map(|_| budget.acquire("0", "balancer").unwrap()).collect();
        let take_all =
            |port| std::iter::from_fn(|| budget.acquire(port, "stranger").ok()).collect::<Vec<_>>();
        let _held = ["1", "2", "3", "4", "5", "6", "7"].map(take_all);
        let remaining = are_open(balancer).into_iter().filter(|is_open| *is_open).count();
        assert!(remaining > 400, "{remaining}");
    }

    #[test]
    fn a_client_that_spreads_over_many_ports_blocks_no_smaller_client() {
        let budget = Budget::new(1000);
        let take = |port: u32, source, count| {
            (0..count).map_while(|_| budget.acquire(&port.to_string(), source).ok()).collect::<Vec<_>>()
        };
        let _held =
            (take(0, "balancer", 80), (1..20).map(|port| take(port, "stranger", 70)).collect::<Vec<_>>());
        assert_eq!(are_open(take(0, "balancer", 50)), [true; 50]);
    }

    #[test]
    fn a_flood_of_strangers_closes_only_its_own_connections() {
        let budget = Budget::new(5);
        let of_one_machine = (0..10).map(|last| IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, last]));
        let sources = [[10, 0, 0, 1].into()].into_iter().chain(of_one_machine);
        let permits = sources.map(|source| budget.acquire_unidentified("", source).unwrap()).collect();
        assert_eq!(are_open(permits), [vec![true], vec![false; 7], vec![true; 3]].concat());
    }
}

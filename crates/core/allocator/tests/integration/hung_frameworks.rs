//! Tests who gets the resources of expired offers while twenty frameworks hang.

use std::collections::BTreeMap;

use mesarch_allocator::{Allocator, Config, IssuedOffer, PlannedOffer, Policy, RecoveryCause};
use mesarch_types::{FrameworkView, Millis, OfferId, Quantities, Quota};

use crate::world::{MANY, agent, framework, holding, r};

const HUNG: u64 = 20;
/// The default offer timeout, in seconds.
const TIMEOUT: u64 = 10;

/// A cluster in which no offer is answered.
struct Cluster {
    allocator: Allocator,
    seconds: u64,
    offers: BTreeMap<OfferId, PlannedOffer>,
}

impl Cluster {
    /// Creates a full cluster. The worker has the largest share and the oldest call.
    fn with(worker: FrameworkView) -> Self {
        let allocator = Allocator::new(Config::default());
        let mut cluster = Self { allocator, seconds: 0, offers: BTreeMap::new() };
        cluster.allocator.set_agent(agent("full", r("cpus:60")));

        cluster.add_with_task(worker, "cpus:40");
        for number in 0..HUNG {
            cluster.add_with_task(framework(&format!("hung-{number}"), &["eng"]), "cpus:1");
        }
        cluster
    }

    fn new() -> Self {
        Self::with(worker())
    }

    fn add_with_task(&mut self, view: FrameworkView, resources: &str) {
        let (framework, role, agent) = holding(view.id.as_str(), "eng", "full");
        self.allocator.set_framework(view);
        self.allocator.track_allocation(&framework, &role, &agent, &r(resources));
        self.allocator.launched(&framework, &role, &agent, Millis::ZERO);
    }

    /// Adds an agent, which is offered in the next second.
    fn add_agent(&mut self, id: &str) {
        self.allocator.set_agent(agent(id, r("cpus:4")));
        self.pass_second();
    }

    fn revive(&mut self, framework: &str) {
        self.allocator.revive(&framework.into(), &[]);
    }

    fn pass_second(&mut self) {
        self.seconds += 1;
        let now = Millis::from_secs(self.seconds);

        for id in self.allocator.expire_offers(now) {
            let offer = self.offers.remove(&id).expect("outstanding");
            let PlannedOffer { framework, role, agent, resources, .. } = &offer;
            self.allocator.recover_resources(framework, role, agent, resources, RecoveryCause::Freed);
        }

        for (number, offer) in self.allocator.plan(now, MANY).into_iter().enumerate() {
            let id = OfferId::from(format!("{}-{number}", self.seconds));
            let PlannedOffer { framework, role, agent, resources, .. } = &offer;
            self.allocator.track_allocation(framework, role, agent, resources);
            self.allocator.offer_issued(IssuedOffer { id: &id, framework, role, agent, resources }, now);
            self.offers.insert(id, offer);
        }
    }

    fn seconds_until_offers(&mut self, framework: &str, count: usize) -> u64 {
        let began = self.seconds;
        while self.offers.values().filter(|offer| offer.framework.as_str() == framework).count() < count {
            assert!(self.seconds < 1000, "{framework} starves");
            self.pass_second();
        }
        self.seconds - began
    }
}

fn worker() -> FrameworkView {
    framework("worker", &["eng"])
}

#[test]
fn a_framework_that_revives_waits_one_timeout_under_each_policy() {
    for name in Policy::BUILT_IN {
        let mut cluster = Cluster::new();
        cluster.allocator.set_policy(Policy::built_in(name).expect("built in"));
        cluster.add_agent("a");
        cluster.revive("worker");
        assert!(cluster.seconds_until_offers("worker", 1) <= TIMEOUT, "{name}");
    }
}

#[test]
fn the_end_of_a_suppression_is_a_call() {
    let mut cluster = Cluster::with(FrameworkView { suppressed: worker().roles, ..worker() });
    cluster.add_agent("a");
    cluster.allocator.set_framework(worker());
    assert_eq!(cluster.seconds_until_offers("worker", 1), TIMEOUT);
}

#[test]
fn a_stack_needs_no_call() {
    let mut cluster = Cluster::with(FrameworkView { is_built_in: true, ..worker() });
    cluster.add_agent("a");
    assert_eq!(cluster.seconds_until_offers("worker", 1), TIMEOUT);
}

#[test]
fn the_policy_orders_the_frameworks_that_have_called() {
    let mut cluster = Cluster::new();
    cluster.add_agent("a");
    cluster.allocator.set_framework(framework("new", &["eng"]));
    cluster.revive("worker");
    assert_eq!(cluster.seconds_until_offers("new", 1), TIMEOUT);
}

#[test]
fn one_call_is_enough_for_offers_that_were_made_before_and_after_it() {
    let mut cluster = Cluster::new();
    cluster.add_agent("a");
    cluster.revive("worker");
    cluster.add_agent("b");
    assert_eq!(cluster.seconds_until_offers("worker", 2), TIMEOUT);
}

#[test]
fn the_quota_of_an_expired_offer_does_not_go_to_a_hung_framework_on_another_agent() {
    let mut cluster = Cluster::new();
    let limits = "cpus:64".parse().expect("good");
    cluster.allocator.set_quota(Quota::stored("eng".into(), &Quantities::default(), limits));
    for number in 0..50 {
        cluster.allocator.set_agent(agent(&format!("agent-{number}"), r("cpus:4")));
    }
    cluster.pass_second();

    cluster.revive("worker");
    assert_eq!(cluster.seconds_until_offers("worker", 1), TIMEOUT);
}

#[test]
fn a_framework_that_never_calls_waits_only_once_for_each_hung_one() {
    let mut cluster = Cluster::new();
    cluster.add_agent("a");
    assert_eq!(cluster.seconds_until_offers("worker", 1), HUNG * TIMEOUT);
}

#[test]
fn leftovers_that_pass_between_hoarders_do_not_override_the_policy() {
    let large = |id: &str| FrameworkView {
        min_allocatable: BTreeMap::from([("eng".into(), vec!["cpus:8".parse().expect("good")])]),
        ..framework(id, &["eng"])
    };
    let mut cluster = Cluster::with(large("worker"));
    cluster.allocator.set_framework(large("quiet"));
    cluster.add_agent("a");
    for _ in 0..(HUNG + 2) * TIMEOUT {
        cluster.pass_second();
    }

    cluster.revive("worker");
    cluster.allocator.set_agent(agent("a", r("cpus:12")));
    assert_eq!(cluster.seconds_until_offers("quiet", 1), 1);
}

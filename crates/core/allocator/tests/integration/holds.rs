//! Holds, and the order within a role.

use std::collections::BTreeMap;

use mesarch_allocator::{Reason, Workload};
use mesarch_types::{AgentId, Demand, DemandKind, LaunchId, Millis, Quantities, Quota, Resources, Wait};

use crate::world::{MANY, World, framework, r};

#[derive(Default)]
struct Running {
    services: BTreeMap<&'static str, Resources>,
    service_quota: Quantities,
}

impl Workload for Running {
    fn services_on(&self, agent: &AgentId) -> Resources {
        self.services.get(agent.as_str()).cloned().unwrap_or_default()
    }

    fn services_of(&self, _: &str) -> Quantities {
        self.service_quota.clone()
    }

    fn all_services(&self, includes: impl Fn(&AgentId) -> bool) -> Quantities {
        let included = self.services.iter().filter(|(agent, _)| includes(&AgentId::from(**agent)));
        Resources::sum(included.map(|(_, resources)| resources)).quantities()
    }

    fn tasks_on(&self, agent: &AgentId) -> Vec<(LaunchId, Resources)> {
        vec![(LaunchId { index: u64::from(agent.as_str() == "young"), position: 0 }, r("cpus:4"))]
    }
}

/// The agents `old` and `young` with 4 CPUs each. The framework `stream` in the role `batch` fills them.
#[derive(Default)]
struct Cluster {
    world: World,
    running: Running,
}

fn q(text: &str) -> Quantities {
    text.parse().expect("well-formed")
}

fn job(size: &str) -> Demand {
    Demand::one_task(q(size))
}

impl Cluster {
    fn full() -> Self {
        let mut cluster = Self::default();
        cluster.world.add_framework("stream", &["batch"]);
        cluster.world.add_agent("old", "cpus:4");
        cluster.world.add_agent("young", "cpus:4");
        cluster.world.news.clear();
        cluster
    }

    /// The framework `large` has waited for 10 s, and has a hold on `young`.
    fn with_hold(role: &str) -> Self {
        let mut cluster = Self::full();
        cluster.declare("large", role, job("cpus:4"));
        cluster.overtake_and_pass(10);
        assert_eq!(cluster.places("large"), "young");
        cluster
    }

    fn declare(&mut self, id: &str, role: &str, demand: Demand) {
        let mut view = framework(id, &[role]);
        view.min_allocatable.insert(role.into(), vec![demand.size.clone()]);
        self.world.set_framework(view);
        self.world.allocator.set_demand(&id.into(), Some(&demand), self.world.now);
    }

    fn set_quota(&mut self, role: &str, guarantees: &str, limits: &str) {
        self.world.allocator.set_quota(Quota::stored(role.into(), &q(guarantees), q(limits)));
    }

    fn review(&mut self) {
        self.world.allocator.review_holds(self.world.now, &self.running);
        self.world.plan();
    }

    fn pass(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.world.advance(1000);
            self.review();
        }
    }

    fn overtake_and_pass(&mut self, seconds: u64) {
        self.world.allocator.note_task_size(&"stream".into(), &"batch".into(), &r("cpus:1"));
        self.pass(seconds);
    }

    fn free(&mut self, agent: &str, resources: &str) {
        self.world.freed("stream", "batch", agent, resources);
        self.world.plan();
    }

    fn wait(&mut self, id: &str) -> Wait {
        let mut waiters = self.world.allocator.waiters().into_iter();
        waiters.find(|waiter| waiter.framework.as_str() == id).expect("it waits").wait
    }

    fn places(&mut self, id: &str) -> String {
        let places = self.wait(id).hold.map(|hold| hold.places).unwrap_or_default();
        places.iter().map(AgentId::as_str).collect::<Vec<_>>().join(" ")
    }

    fn reasons(&mut self, id: &str, agent: &str) -> Vec<Reason> {
        let whys = self.world.allocator.explain(&id.into(), Some(&agent.into()), self.world.now);
        whys.into_iter().map(|why| why.reason).collect()
    }
}

#[test]
fn an_overtaken_framework_gets_a_hold_after_10_seconds() {
    let mut cluster = Cluster::full();
    cluster.declare("large", "eng", job("cpus:4"));
    cluster.overtake_and_pass(9);
    assert_eq!(cluster.places("large"), "");
    cluster.pass(1);
    assert_eq!(cluster.places("large"), "young");
}

#[test]
fn a_framework_that_waits_for_its_turn_gets_no_hold() {
    let mut cluster = Cluster::full();
    cluster.world.add_agent("own", "cpus:16");
    cluster.world.freed("stream", "batch", "own", "cpus:16");
    cluster.world.used("rich", "eng", "own", "cpus:16");
    cluster.declare("rich", "eng", job("cpus:4"));
    cluster.declare("small", "ops", job("cpus:1"));
    cluster.overtake_and_pass(15);
    assert_eq!([cluster.places("rich"), cluster.places("small")], ["", ""]);
}

#[test]
fn a_hold_gathers_room_and_ends_with_its_offer() {
    let mut cluster = Cluster::with_hold("eng");
    cluster.free("young", "cpus:3");
    cluster.free("old", "cpus:1");
    cluster.world.expect(&[("stream", "batch", "old", "cpus:1")]);
    assert!(cluster.reasons("large", "young").contains(&Reason::Gathering));
    assert!(cluster.reasons("stream", "young").contains(&Reason::HeldForOther { framework: "large".into() }));

    cluster.free("young", "cpus:1");
    cluster.world.expect(&[("large", "eng", "young", "cpus:4")]);
    cluster.world.allocator.end_served_waits(&"large".into(), &"young".into(), cluster.world.now);
    assert_eq!(
        cluster.wait("large"),
        Wait { size: q("cpus:4"), since: cluster.world.now, ..Wait::default() }
    );
}

#[test]
fn a_hold_outlasts_a_rejected_plan() {
    let mut cluster = Cluster::with_hold("eng");
    cluster.world.freed("stream", "batch", "young", "cpus:4");
    assert_eq!(cluster.world.allocator.plan(cluster.world.now, MANY).len(), 1);

    // The answer to another offer makes the plan outdated.
    cluster.world.allocator.end_served_waits(&"large".into(), &"old".into(), cluster.world.now);
    cluster.world.allocator.mark_dirty(&"young".into());
    assert_eq!(cluster.places("large"), "young");
}

#[test]
fn a_wait_continues_if_the_agent_of_its_planned_offer_is_removed() {
    let mut cluster = Cluster::with_hold("eng");
    cluster.world.freed("stream", "batch", "young", "cpus:4");
    assert_eq!(cluster.world.allocator.plan(cluster.world.now, MANY).len(), 1);
    cluster.world.allocator.remove_agent(&"young".into());
    cluster.pass(1);
    assert_eq!(cluster.places("large"), "old");
}

#[test]
fn an_unanswered_offer_does_not_keep_the_hold_of_its_team_for_ever() {
    let mut cluster = Cluster::with_hold("eng");
    cluster.free("young", "cpus:4");
    cluster.world.used("stream", "batch", "third", "cpus:8");
    cluster.world.add_agent("third", "cpus:8");
    cluster.declare("larger", "eng", job("cpus:8"));
    cluster.overtake_and_pass(12);
    assert_eq!(cluster.places("larger"), "third");
}

#[test]
fn a_hold_counts_in_the_limit_for_all_but_its_owner() {
    let mut cluster = Cluster::with_hold("batch");
    cluster.set_quota("batch", "", "cpus:8");
    cluster.free("old", "cpus:3");
    cluster.world.expect(&[]);
    cluster.free("old", "cpus:1");
    cluster.world.expect(&[("large", "batch", "old", "cpus:4")]);
}

#[test]
fn a_hold_for_new_work_gathers_room_only_if_the_limit_of_its_role_covers_it() {
    for (kind, limit, offered) in [
        (DemandKind::Job, "cpus:6.9", "cpus:3"),
        (DemandKind::Job, "cpus:7", ""),
        (DemandKind::Replacement, "cpus:6.9", ""),
    ] {
        let mut cluster = Cluster::full();
        cluster.world.add_agent("own", "cpus:3");
        cluster.world.freed("stream", "batch", "own", "cpus:3");
        cluster.world.used("running", "eng", "own", "cpus:3");
        cluster.set_quota("eng", "", limit);
        cluster.declare("large", "eng", Demand { kind, ..job("cpus:4") });
        cluster.overtake_and_pass(10);
        assert_eq!(cluster.places("large"), "young");

        cluster.world.freed("stream", "batch", "young", "cpus:3");
        let offers = cluster.world.allocator.plan(cluster.world.now, MANY);
        let sum = Resources::sum(offers.iter().map(|offer| &offer.resources));
        assert_eq!(sum.quantities(), q(offered), "{kind:?}, {limit}");
    }
}

#[test]
fn a_hold_counts_in_the_share_of_its_role() {
    let mut cluster = Cluster::with_hold("eng");
    cluster.world.add_framework("colleague", &["eng"]);
    cluster.world.add_framework("stranger", &["ops"]);
    cluster.free("old", "cpus:1");
    cluster.world.expect(&[("stranger", "ops", "old", "cpus:1")]);
}

#[test]
fn unused_pieces_lead_to_a_hold_if_they_add_up() {
    for (piece, places) in [("cpus:1", ""), ("cpus:2", "young")] {
        let mut cluster = Cluster::full();
        cluster.world.suppress("stream");
        cluster.declare("large", "eng", job("cpus:4"));
        cluster.free("old", piece);
        cluster.free("young", piece);
        cluster.pass(10);
        assert_eq!(cluster.places("large"), places);
    }
}

#[test]
fn a_guarantee_gathers_on_one_agent() {
    let mut cluster = Cluster::full();
    cluster.set_quota("eng", "cpus:4", "");
    cluster.declare("large", "eng", job("cpus:4"));
    cluster.free("old", "cpus:2");
    cluster.free("young", "cpus:2");
    cluster.world.expect(&[]);
    assert_eq!(cluster.reasons("large", "old"), [Reason::TooSmall], "no other role has a guarantee");

    cluster.pass(10);
    cluster.world.expect(&[("stream", "batch", "old", "cpus:2")]);
    cluster.free("young", "cpus:2");
    cluster.world.expect(&[("large", "eng", "young", "cpus:4")]);
}

#[test]
fn a_hold_does_not_take_what_is_kept_free_for_a_guarantee() {
    let mut cluster = Cluster::with_hold("eng");
    cluster.set_quota("ops", "cpus:2", "");
    cluster.free("young", "cpus:3");
    cluster.world.add_framework("spark", &["ops"]);
    cluster.world.expect(&[("spark", "ops", "young", "cpus:2")]);
}

#[test]
fn there_is_no_hold_if_the_services_and_guarantees_of_others_leave_too_little() {
    for (services, places) in [("cpus:2", "young"), ("cpus:3", "")] {
        let mut cluster = Cluster::full();
        cluster.running.services.insert("old", r(services));
        cluster.set_quota("ops", "cpus:2", "");
        cluster.declare("large", "eng", job("cpus:4"));
        cluster.overtake_and_pass(10);
        assert_eq!(cluster.places("large"), places);
    }
}

#[test]
fn a_reservation_leaves_room_for_a_hold_only_if_it_meets_a_guarantee() {
    for (reservation, places) in [("cpus(ops):1", "young"), ("cpus(web):1", "")] {
        let mut cluster = Cluster::full();
        cluster.world.add_agent("reserved", reservation);
        cluster.set_quota("ops", "cpus:5", "");
        cluster.declare("large", "eng", job("cpus:4"));
        cluster.overtake_and_pass(10);
        assert_eq!(cluster.places("large"), places);
    }
}

#[test]
fn neither_an_inactive_agent_nor_its_services_count_in_the_room_beside_guarantees() {
    for (guarantee, places) in [("cpus:4", "young"), ("cpus:5", "")] {
        let mut cluster = Cluster::full();
        cluster.set_quota("web", "", "cpus:1");
        cluster.world.add_agent("inactive", "cpus:2");
        cluster.running.services.insert("inactive", r("cpus:1"));
        cluster.set_quota("ops", guarantee, "");
        cluster.world.update_agent("inactive", |agent| agent.active = false);

        cluster.declare("large", "eng", job("cpus:4"));
        cluster.overtake_and_pass(10);
        assert_eq!(cluster.places("large"), places);
    }
}

#[test]
fn a_guarantee_that_small_tasks_fill_allows_a_hold_after_the_loss_of_an_agent() {
    for (services, places) in [("cpus:0", "young"), ("cpus:1", "")] {
        let mut cluster = Cluster::full();
        cluster.running.service_quota = q(services);
        cluster.set_quota("batch", "cpus:4", "");
        cluster.set_quota("ops", "cpus:4", "");
        cluster.world.update_agent("old", |agent| agent.active = false);

        cluster.declare("large", "batch", job("cpus:4"));
        cluster.overtake_and_pass(10);
        assert_eq!(cluster.places("large"), places);

        cluster.pass(2);
        assert_eq!(cluster.places("large"), places);
    }
}

#[test]
fn a_hold_ends_when_it_can_no_longer_be_filled() {
    let changes: [fn(&mut Cluster); 3] = [
        |cluster| cluster.world.update_agent("old", |agent| agent.active = false),
        |cluster| cluster.set_quota("ops", "cpus:5", ""),
        |cluster| cluster.set_quota("eng", "", "cpus:3"),
    ];
    for change in changes {
        let mut cluster = Cluster::with_hold("eng");
        cluster.set_quota("ops", "cpus:2", "");
        cluster.pass(1);
        assert_eq!(cluster.places("large"), "young");

        change(&mut cluster);
        cluster.pass(1);
        assert_eq!(cluster.places("large"), "");
    }
}

#[test]
fn the_holds_of_all_roles_are_checked_in_turn() {
    let mut cluster = Cluster::full();
    cluster.declare("first", "eng", job("cpus:4"));
    cluster.declare("second", "ops", job("cpus:4"));
    cluster.overtake_and_pass(10);
    assert_ne!(cluster.places("second"), "");

    cluster.set_quota("ops", "", "cpus:3");
    cluster.pass(2);
    assert_ne!(cluster.places("first"), "");
    assert_eq!(cluster.places("second"), "");
}

#[test]
fn a_replacement_at_once_takes_what_another_hold_has_gathered() {
    for role in ["eng/web", "ops"] {
        let mut cluster = Cluster::with_hold("eng");
        cluster.free("young", "cpus:3");
        cluster.declare("web", role, Demand { kind: DemandKind::Replacement, ..job("cpus:3") });
        cluster.world.expect(&[]);
        cluster.review();
        cluster.world.expect(&[("web", role, "young", "cpus:3")]);
    }
}

#[test]
fn a_replacement_that_still_waits_after_an_offer_gets_its_next_hold_at_once() {
    let mut cluster = Cluster::full();
    cluster.declare("web", "eng", Demand { kind: DemandKind::Replacement, ..job("cpus:3") });
    cluster.review();
    cluster.free("old", "cpus:3");
    cluster.world.allocator.end_served_waits(&"web".into(), &"old".into(), cluster.world.now);
    cluster.review();
    assert_eq!(cluster.places("web"), "young");
}

#[test]
fn a_small_task_that_the_guarantee_covers_does_not_take_over_a_hold() {
    let mut cluster = Cluster::with_hold("eng");
    cluster.set_quota("eng", "cpus:2", "");
    cluster.declare("small", "eng", job("cpus:1"));
    cluster.pass(9);
    cluster.free("young", "cpus:1");
    cluster.pass(2);
    assert_eq!([cluster.places("large"), cluster.places("small")], ["young", ""]);
}

#[test]
fn lost_quota_is_kept_for_10_seconds() {
    let mut cluster = Cluster::full();
    cluster.set_quota("batch", "", "cpus:8");
    cluster.world.allocator.keep_lost_quota(vec![("batch".into(), q("cpus:2"))], cluster.world.now);
    cluster.free("old", "cpus:3");
    cluster.world.expect(&[("stream", "batch", "old", "cpus:1")]);

    cluster.pass(9);
    cluster.world.expect(&[]);
    assert!(cluster.world.allocator.next_plan_wake(cluster.world.now).is_some());
    cluster.pass(1);
    cluster.world.expect(&[("stream", "batch", "old", "cpus:2")]);
}

#[test]
fn only_the_hold_of_a_replacement_gets_lost_quota() {
    let mut cluster = Cluster::with_hold("eng");
    cluster.set_quota("eng", "", "cpus:4");
    cluster.world.allocator.keep_lost_quota(vec![("eng".into(), q("cpus:4"))], cluster.world.now);
    cluster.free("young", "cpus:4");
    cluster.world.expect(&[("stream", "batch", "young", "cpus:4")]);

    cluster.declare("web", "eng", Demand { kind: DemandKind::Replacement, ..job("cpus:4") });
    cluster.review();
    cluster.free("young", "cpus:4");
    cluster.world.expect(&[("web", "eng", "young", "cpus:4")]);
}

#[test]
fn a_replacement_that_waits_for_the_hold_of_its_role_keeps_its_quota() {
    let mut cluster = Cluster::full();
    cluster.set_quota("batch", "", "cpus:8");
    for id in ["first", "second"] {
        let agents = Some(["young".into()].into());
        cluster.declare(id, "batch", Demand { kind: DemandKind::Replacement, agents, ..job("cpus:1") });
    }
    cluster.review();
    cluster.world.freed("stream", "batch", "old", "cpus:3");

    let offers = cluster.world.allocator.plan(cluster.world.now, MANY);
    let offered = Resources::sum(offers.iter().map(|offer| &offer.resources));
    assert_eq!(offered.quantities(), q("cpus:1"));
}

#[test]
fn a_hopeless_replacement_keeps_no_quota() {
    let mut cluster = Cluster::full();
    cluster.set_quota("batch", "", "cpus:8");
    cluster.declare("web", "batch", Demand { kind: DemandKind::Replacement, ..job("cpus:5") });
    cluster.free("old", "cpus:1");
    cluster.world.expect(&[]);

    cluster.pass(2);
    cluster.world.expect(&[("stream", "batch", "old", "cpus:1")]);
}

#[test]
fn each_top_level_role_has_one_hold_and_avoids_held_agents() {
    let mut cluster = Cluster::full();
    for (id, role) in [("first", "eng/a"), ("second", "eng/b"), ("other", "ops")] {
        cluster.declare(id, role, job("cpus:4"));
    }
    cluster.overtake_and_pass(10);
    assert_eq!(["first", "second", "other"].map(|id| cluster.places(id)), ["young", "", "old"]);
    assert_eq!(cluster.world.allocator.queue(cluster.world.now)[2].framework.as_str(), "second");
}

#[test]
fn a_hold_expires_when_the_wait_doubles_without_a_gain() {
    let mut cluster = Cluster::with_hold("eng");
    cluster.pass(4);
    cluster.free("young", "cpus:1");
    cluster.pass(15);
    cluster.world.expect(&[]);

    // The last gain was after 15 s.
    cluster.pass(1);
    cluster.world.expect(&[("stream", "batch", "young", "cpus:1")]);
    assert_eq!(cluster.wait("large").expired_holds, 1);

    cluster.pass(14);
    assert_eq!(cluster.places("large"), "");
    cluster.pass(1);
    assert_eq!(cluster.places("large"), "young");
}

#[test]
fn a_hold_leaves_an_agent_that_is_deactivated() {
    let mut cluster = Cluster::with_hold("eng");
    cluster.world.update_agent("young", |agent| agent.active = false);
    cluster.pass(1);
    assert_eq!(cluster.places("large"), "old");
}

#[test]
fn each_task_needs_a_suitable_agent() {
    let beside_service = Running { services: [("young", r("cpus:1"))].into(), ..Running::default() };
    let near_limit = Running { service_quota: q("cpus:17"), ..Running::default() };
    for (demand, running, places) in [
        (job("cpus:4"), beside_service, "old"),
        (job("cpus:4"), near_limit, ""),
        (Demand { agents: Some(["old".into()].into()), ..job("cpus:4") }, Running::default(), "old"),
        (Demand { tasks: 3, ..job("cpus:2") }, Running::default(), "young young old"),
        (Demand { tasks: 3, ..job("cpus:4") }, Running::default(), ""),
    ] {
        let mut cluster = Cluster { running, ..Cluster::full() };
        cluster.set_quota("eng", "", "cpus:20");
        cluster.declare("large", "eng", demand);
        cluster.overtake_and_pass(10);
        assert_eq!(cluster.places("large"), places);
    }
}

#[test]
fn a_task_gets_no_hold_if_reservations_leave_too_little_of_the_limit() {
    for (limit, places) in [("cpus:5", "young"), ("cpus:4", "")] {
        let mut cluster = Cluster::full();
        cluster.world.add_agent("reserved", "cpus(eng):1");
        cluster.set_quota("eng", "", limit);
        cluster.declare("large", "eng", job("cpus:4"));
        cluster.overtake_and_pass(10);
        assert_eq!(cluster.places("large"), places);
    }
}

#[test]
fn services_come_first_then_the_smallest_share_then_the_oldest_job() {
    let mut cluster = Cluster::full();
    cluster.declare("a", "batch", Demand { submitted: Some(Millis(2)), ..job("cpus:1") });
    cluster.declare("b", "batch", Demand { submitted: Some(Millis(1)), ..job("cpus:1") });
    for next in ["b", "a", "b"] {
        cluster.free("old", "cpus:1");
        cluster.world.expect(&[(next, "batch", "old", "cpus:1")]);
    }

    cluster.declare("web", "batch", Demand { kind: DemandKind::Service, ..job("cpus:1") });
    for _ in 0..3 {
        cluster.free("young", "cpus:1");
        cluster.world.expect(&[("web", "batch", "young", "cpus:1")]);
    }
}

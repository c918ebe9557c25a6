//! Holds, and the order within a role.

use std::collections::BTreeMap;

use mesarch_allocator::{Occupant, Reason, Workload};
use mesarch_types::{AgentId, ClaimId, Demand, DemandKind, Millis, Quantities, Quota, Resources, Wait};

use crate::world::{MANY, World, agent, framework, r};

/// The tasks of `stream`. Those on `young` are expected to end first.
struct Running {
    /// The room of services, which replaces a part of those tasks.
    services: BTreeMap<&'static str, Resources>,
    remaining_on_young: Millis,
}

impl Default for Running {
    fn default() -> Self {
        Self { services: BTreeMap::new(), remaining_on_young: Millis::from_secs(20) }
    }
}

impl Workload for Running {
    fn on_agent(&self, agent: &AgentId) -> Vec<Occupant> {
        let occupant = |resources, remaining| Occupant {
            agent: agent.clone(),
            role: "batch".into(),
            resources,
            remaining,
        };
        let services = self.services.get(agent.as_str()).cloned().unwrap_or_default();
        let remaining =
            if agent.as_str() == "young" { self.remaining_on_young } else { Millis::from_secs(50) };
        vec![occupant(r("cpus:4").saturating_sub(&services), remaining), occupant(services, Millis::FOREVER)]
    }

    fn of_team(&self, team: Option<&str>) -> Vec<Occupant> {
        let all = ["old", "young"].into_iter().flat_map(|agent| self.on_agent(&agent.into()));
        all.filter(|task| task.remaining < Millis::FOREVER && team.is_none_or(|team| team == "batch"))
            .collect()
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

fn owed(size: &str) -> Demand {
    Demand { kind: DemandKind::Replacement, granted: q(size), ..job(size) }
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
        let claim = ClaimId { kind: demand.kind, ..ClaimId::default() };
        self.world.allocator.set_demands(&id.into(), &[(claim, demand)].into(), self.world.now);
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

/// A minimum offer may include an executor, so a framework's tasks may be smaller than its demand.
#[test]
fn only_a_stack_is_overtaken_by_its_own_tasks() {
    for (is_stack, places) in [(false, ""), (true, "young")] {
        let mut cluster = Cluster::full();
        cluster.declare("mixed", "eng", job("cpus:4"));
        cluster.world.update_framework("mixed", |view| view.is_built_in = is_stack);
        cluster.world.allocator.note_task_size(&"mixed".into(), &"eng".into(), &r("cpus:1"));
        cluster.pass(10);
        assert_eq!(cluster.places("mixed"), places);
    }
}

/// The small tasks of `stream` could otherwise earn `large` one hold after the other.
#[test]
fn a_served_hold_overtakes_earlier_work_of_any_size() {
    let mut cluster = Cluster::with_hold("eng");
    cluster.declare("small", "ops", job("cpus:1"));
    cluster.overtake_and_pass(10);
    assert_eq!(cluster.places("small"), "");

    cluster.free("young", "cpus:4");
    cluster.world.expect(&[("large", "eng", "young", "cpus:4")]);
    cluster.world.launch("large", "eng", "young", "cpus:4");
    cluster.world.allocator.end_served_waits(&"large".into(), &"young".into(), cluster.world.now);
    cluster.pass(1);
    assert_eq!(cluster.places("small"), "young");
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
    let wait = cluster.wait("large");
    assert_eq!((wait.since, wait.hold), (cluster.world.now, None));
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
        cluster.running.services.insert("young", r(services));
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
fn a_hold_for_new_work_gathers_room_only_if_the_limit_of_its_role_covers_it() {
    for (limit, offered) in [("cpus:6.9", "cpus:2"), ("cpus:9", "")] {
        let mut cluster = Cluster::with_hold("batch");
        cluster.set_quota("batch", "", limit);
        cluster.world.add_framework("other", &["ops"]);

        cluster.world.freed("stream", "batch", "old", "cpus:1");
        cluster.world.plan();
        cluster.world.freed("stream", "batch", "young", "cpus:2");
        let offers = cluster.world.allocator.plan(cluster.world.now, MANY);
        let sum = Resources::sum(offers.iter().map(|offer| &offer.resources));
        assert_eq!(sum.quantities(), q(offered), "{limit}");
    }
}

#[test]
fn an_owed_slot_at_once_takes_what_another_hold_has_gathered_although_its_role_is_at_its_limit() {
    for role in ["eng/web", "batch"] {
        let mut cluster = Cluster::with_hold("eng");
        cluster.set_quota("batch", "", "cpus:1");
        cluster.free("young", "cpus:3");
        cluster.declare("web", role, owed("cpus:2"));
        cluster.world.allocate();
        cluster.world.expect(&[("web", role, "young", "cpus:2")]);
    }
}

#[test]
fn a_hold_does_not_count_on_the_room_of_an_older_wait() {
    for (first, places) in [("cpus:3", ""), ("cpus:2", "young")] {
        let mut cluster = Cluster::full();
        cluster.running.services.insert("old", r("cpus:4"));
        cluster.declare("first", "eng", job(first));
        cluster.pass(1);
        cluster.declare("second", "ops", job("cpus:2"));
        cluster.overtake_and_pass(15);
        assert_eq!([cluster.places("first"), cluster.places("second")], ["young", places]);
    }
}

#[test]
fn the_holds_of_younger_waits_do_not_keep_an_older_one_from_its_hold() {
    let mut cluster = Cluster::full();
    cluster.running.services.insert("old", r("cpus:4"));
    cluster.running.services.insert("young", r("cpus:1"));
    cluster.declare("first", "eng", job("cpus:4"));
    cluster.pass(1);
    cluster.declare("second", "ops", job("cpus:2"));
    cluster.overtake_and_pass(15);
    assert_eq!([cluster.places("first"), cluster.places("second")], ["", "young"]);

    cluster.running.services.remove("young");
    cluster.pass(6);
    assert_eq!([cluster.places("first"), cluster.places("second")], ["young", "young"]);
}

#[test]
fn each_owed_slot_gets_a_hold_at_once() {
    let mut cluster = Cluster::full();
    cluster.review();
    cluster.declare("first", "eng", Demand { tasks: 3, ..owed("cpus:3") });
    cluster.declare("second", "eng", owed("cpus:1"));
    cluster.world.plan();
    cluster.review();
    assert_eq!([cluster.places("first"), cluster.places("second")], ["old young", "young"]);
}

#[test]
fn an_owed_slot_does_not_get_the_guarantee_of_another_role() {
    let mut cluster = Cluster::full();
    cluster.set_quota("ops", "cpus:2", "");
    cluster.declare("web", "eng", owed("cpus:1"));
    cluster.free("old", "cpus:2");
    cluster.world.expect(&[]);
    cluster.free("old", "cpus:1");
    cluster.world.expect(&[("web", "eng", "old", "cpus:1")]);
}

#[test]
fn an_agent_that_has_arrived_is_offered_only_to_owed_slots_for_two_seconds() {
    let mut cluster = Cluster::full();
    cluster.world.allocator.take_arrivals();
    cluster.declare("web", "eng", owed("cpus:1"));
    cluster.world.allocator.set_agent(agent("new", r("cpus:4")));
    assert_eq!(cluster.world.allocator.take_arrivals(), ["new".into()]);

    cluster.world.allocator.delay_offers(&"new".into(), cluster.world.now);
    cluster.pass(1);
    cluster.world.expect(&[("web", "eng", "new", "cpus:1")]);
    assert_eq!(cluster.reasons("stream", "new"), [Reason::JustArrived]);

    // A second call does not extend the delay.
    cluster.world.allocator.delay_offers(&"new".into(), cluster.world.now);
    cluster.world.suppress("web");
    cluster.pass(1);
    cluster.world.expect(&[("stream", "batch", "new", "cpus:3")]);
}

#[test]
fn a_hold_keeps_its_agent_as_long_as_half_its_wait_exceeds_the_remaining_time() {
    let mut cluster = Cluster::with_hold("eng");
    cluster.running.services.insert("old", r("cpus:1"));
    cluster.free("young", "cpus:1");
    cluster.pass(190);

    cluster.running.remaining_on_young = Millis::from_secs(100);
    cluster.pass(1);
    assert_eq!(cluster.places("large"), "young");
    cluster.running.remaining_on_young = Millis::from_secs(102);
    cluster.pass(1);
    cluster.world.expect(&[("stream", "batch", "young", "cpus:1")]);
}

#[test]
fn the_patience_of_later_jobs_starts_again_when_a_hold_of_their_team_is_served() {
    let mut cluster = Cluster::with_hold("eng");
    cluster.running.services.insert("old", r("cpus:1"));
    cluster.declare("later", "eng", job("cpus:4"));
    cluster.overtake_and_pass(200);
    cluster.free("young", "cpus:4");
    cluster.world.allocator.end_served_waits(&"large".into(), &"young".into(), cluster.world.now);
    cluster.world.suppress("large");

    cluster.running.remaining_on_young = Millis::from_secs(70);
    cluster.pass(135);
    assert_eq!(cluster.places("later"), "");
    cluster.pass(10);
    assert_eq!(cluster.places("later"), "young");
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
fn a_hold_leaves_an_agent_that_is_deactivated() {
    let mut cluster = Cluster::with_hold("eng");
    cluster.world.update_agent("young", |agent| agent.active = false);
    cluster.pass(1);
    assert_eq!(cluster.places("large"), "old");
}

#[test]
fn each_task_needs_a_suitable_agent() {
    let beside_service = Running { services: [("young", r("cpus:1"))].into(), ..Running::default() };
    let beside_old_task = Running { remaining_on_young: Millis::from_secs(61), ..Running::default() };
    for (demand, running, places) in [
        (job("cpus:4"), beside_service, "old"),
        (job("cpus:4"), beside_old_task, "old"),
        (Demand { agents: Some(["old".into()].into()), ..job("cpus:4") }, Running::default(), "old"),
        (Demand { tasks: 3, ..job("cpus:2") }, Running::default(), "old young young"),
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
fn the_jobs_of_a_user_compete_as_one() {
    let mut cluster = Cluster::full();
    for (id, user, submitted) in [("a1", "ann", 1), ("a2", "ann", 2), ("a3", "ann", 3), ("b", "bob", 4)] {
        cluster.world.allocator.set_user(&id.into(), user);
        cluster.declare(id, "batch", Demand { submitted: Some(Millis(submitted)), ..job("cpus:1") });
    }

    cluster.world.suppress("stream");
    for next in ["a1", "b", "a2", "b"] {
        cluster.free("old", "cpus:1");
        cluster.world.expect(&[(next, "batch", "old", "cpus:1")]);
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

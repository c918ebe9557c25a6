//! Tests when offers are repeated, when the allocator requests its next call, and the explanations that it
//! gives meanwhile.

use mesarch_allocator::{Allocator, Config, RecoveryCause};
use mesarch_types::{
    AgentId, Attribute, AttributeValue, FrameworkCapabilities, FrameworkId, Millis, RefuseFilter, Role,
};

use crate::world::{MANY, World, agent, framework, holding, r};

const WHOLE: &str = "cpus:4;mem:4096";

/// Creates a framework and an agent that is offered to it at time zero.
fn offered() -> World {
    let mut world = World::default();
    world.add_framework("f", &["web"]);
    world.add_agent("n1", WHOLE);
    world.expect(&[("f", "web", "n1", WHOLE)]);
    world
}

#[test]
fn declined_resources_wait_for_the_tick_even_without_a_filter() {
    let mut world = offered();
    world.advance(400);
    world.decline("f", "n1", 0);
    assert_eq!(world.allocator.next_wake(world.now), Some(Millis(1000)));
    world.advance(599);
    world.expect(&[]);
    world.advance(1);
    world.expect(&[("f", "web", "n1", WHOLE)]);
}

#[test]
fn other_events_do_not_reoffer_declined_resources_early() {
    let mut world = offered();
    world.decline("f", "n1", 0);
    world.allocator.mark_dirty(&AgentId::from("n1"));
    assert_eq!(world.plan(), 0);
    world.allocator.set_framework(framework("g", &["web"]));
    assert_eq!(world.plan(), 1);
    world.expect(&[("g", "web", "n1", WHOLE)]);
    world.decline("g", "n1", 0);
    world.allocator.mark_dirty(&AgentId::from("n1"));
    assert_eq!(world.plan(), 0, "both declined it in this interval");
    world.advance(1000);
    world.expect(&[("f", "web", "n1", WHOLE)]);
}

#[test]
fn a_decline_after_an_unhandled_tick_waits_for_the_next_tick() {
    let mut world = offered();
    world.now = Millis(1020);
    world.decline("f", "n1", 0);
    world.now = Millis(1050);
    assert_eq!(world.plan(), 0);
    assert_eq!(world.allocator.next_wake(world.now), Some(Millis(2000)));
}

#[test]
fn resources_of_an_ended_task_are_offered_with_declined_ones() {
    let mut world = offered();
    world.launch("f", "web", "n1", "cpus:1;mem:1024");
    world.decline("f", "n1", 5000);
    world.advance(100);
    world.expect(&[]);
    for _ in 0..3 {
        world.freed("f", "web", "n1", "cpus:1;mem:1024");
        assert_eq!(world.allocator.next_wake(world.now), Some(world.now));
        world.advance(1);
        world.expect(&[("f", "web", "n1", WHOLE)]);
        world.launch("f", "web", "n1", "cpus:1;mem:1024");
        world.decline("f", "n1", 0);
    }
}

#[test]
fn a_revive_gets_offers_immediately() {
    let mut world = offered();
    world.decline("f", "n1", 3_600_000);
    world.allocator.revive(&FrameworkId::from("f"), &[Role::from("other")]);
    assert_eq!(world.plan(), 0);
    world.allocator.revive(&FrameworkId::from("f"), &[Role::from("web")]);
    assert_eq!(world.allocator.next_wake(world.now), Some(world.now));
    assert_eq!(world.plan(), 1);
}

#[test]
fn a_changed_framework_is_considered_again() {
    let mut world = offered();
    world.decline("f", "n1", 3_600_000);
    world.add_agent("gpu", "cpus:1;gpus:1");
    world.advance(1000);
    world.expect(&[]);
    world.allocator.revive(&FrameworkId::from("f"), &[]);
    world.plan();
    world.expect(&[("f", "web", "n1", WHOLE)]);
    world.update_framework("f", |view| view.capabilities = FrameworkCapabilities::all());
    world.plan();
    world.expect(&[("f", "web", "gpu", "cpus:1;gpus:1")]);
}

#[test]
fn allocating_declined_resources_ends_their_decline() {
    let mut world = offered();
    world.decline("f", "n1", 0);
    world.allocator.mark_dirty(&AgentId::from("n1"));
    assert_eq!(world.plan(), 0);
    world.used("f", "web", "n1", WHOLE);
    world.freed("f", "web", "n1", WHOLE);
    assert_eq!(world.plan(), 1);
}

#[test]
fn without_pending_work_no_wakeup_is_scheduled() {
    let mut world = offered();
    assert_eq!(world.allocator.next_wake(world.now), None);
    world.decline("f", "n1", 2500);
    assert_eq!(world.allocator.next_wake(world.now), Some(Millis(1000)));
    world.advance(1000);
    assert_eq!(world.allocator.next_wake(world.now), Some(Millis(3000)), "the tick after the filter's end");
    world.expect(&[]);
    world.advance(2000);
    world.expect(&[("f", "web", "n1", WHOLE)]);
    assert_eq!(world.allocator.next_wake(world.now), None);
}

#[test]
fn resources_larger_than_the_filter_are_offered() {
    let mut world = offered();
    world.decline("f", "n1", 3_600_000);
    world.update_agent("n1", |view| view.total = r("cpus:5;mem:4096"));
    world.expect(&[("f", "web", "n1", "cpus:5;mem:4096")]);
}

#[test]
fn changed_attributes_clear_filters_but_a_new_version_does_not() {
    let mut world = offered();
    world.decline("f", "n1", 3_600_000);
    world.advance(1000);
    world.update_agent("n1", |_| ());
    world.expect(&[]);
    let rack = Attribute { name: "rack".into(), value: AttributeValue::Text("r1".into()) };
    world.update_agent("n1", |view| view.attributes = [rack].into());
    world.expect(&[("f", "web", "n1", WHOLE)]);
}

#[test]
fn a_plan_contains_entity_versions_and_allocates_nothing() {
    let mut allocator = Allocator::new(Config::default());
    allocator.set_agent(agent("n1", r(WHOLE)));
    let mut view = framework("f", &["web"]);
    view.version = 7;
    allocator.set_framework(view);
    let plans = allocator.plan(Millis::ZERO, MANY);
    assert_eq!((plans[0].framework_version, plans[0].agent_version), (7, 1));
    assert_eq!(allocator.free(&AgentId::from("n1")), Some(r(WHOLE)));
    assert_eq!(allocator.role_share(&Role::from("web")).as_f64(), 0.0);
    assert!(allocator.plan(Millis::ZERO, MANY).is_empty(), "not again by itself");
    allocator.mark_dirty(&AgentId::from("n1"));
    assert_eq!(allocator.plan(Millis::ZERO, MANY), plans, "but when it was refused");
}

#[test]
fn offers_beyond_the_plan_size_follow_in_the_next_plan() {
    let mut world = World::default();
    world.add_framework("f", &["web"]);
    for id in ["n1", "n2", "n3"] {
        world.allocator.set_agent(agent(id, r(WHOLE)));
    }
    for expect in [2, 1, 0] {
        let plans = world.allocator.plan(Millis::ZERO, 2);
        assert_eq!(plans.len(), expect);
        for plan in plans {
            world.allocator.track_allocation(&plan.framework, &plan.role, &plan.agent, &plan.resources);
        }
    }
}

#[test]
fn offers_per_second_are_limited() {
    let mut world = World::new(Config { offers_per_second_max: 2, ..Config::default() });
    world.add_framework("f", &["web"]);
    for id in ["n1", "n2", "n3", "n4"] {
        world.allocator.set_agent(agent(id, r(WHOLE)));
    }
    assert_eq!(world.plan(), 2);
    assert_eq!(world.allocator.next_wake(world.now), Some(Millis(500)));
    world.advance(499);
    assert_eq!(world.news.len(), 2);
    world.advance(501);
    assert_eq!(world.news.len(), 4);
}

#[test]
fn an_inactive_agent_keeps_its_allocations_and_gets_no_offers() {
    let mut world = World::default();
    world.add_framework("f", &["web"]);
    world.used("f", "web", "n1", "cpus:1");
    world.set_agent(mesarch_types::AgentView { active: false, ..agent("n1", r(WHOLE)) });
    world.freed("f", "web", "n1", "cpus:1");
    world.advance(5000);
    world.expect(&[]);
    world.update_agent("n1", |view| view.active = true);
    world.expect(&[("f", "web", "n1", WHOLE)]);
}

#[test]
fn resources_of_a_removed_framework_count_until_released() {
    let mut world = offered();
    world.add_framework("g", &["web"]);
    world.allocator.remove_framework(&FrameworkId::from("f"));
    assert_eq!((world.plan(), world.allocator.stats().frameworks), (0, 2));
    world.freed("f", "web", "n1", WHOLE);
    assert_eq!((world.plan(), world.allocator.stats().frameworks), (1, 1));
    world.expect(&[("g", "web", "n1", WHOLE)]);
    assert_eq!(world.allocator.stats().mismatches, 0);
}

#[test]
fn removing_an_agent_removes_its_allocations() {
    let mut world = offered();
    world.add_agent("n2", WHOLE);
    world.allocator.remove_agent(&AgentId::from("n1"));
    world.freed("f", "web", "n1", WHOLE);
    assert_eq!(world.allocator.role_share(&Role::from("web")).as_f64(), 1.0, "all of what is left");
    world.add_agent("n1", WHOLE);
    assert_eq!(world.news.len(), 2);
    assert_eq!(world.allocator.stats().mismatches, 0);
}

#[test]
fn releases_remove_placeholders_of_unknown_entities() {
    let mut world = World::default();
    world.used("f", "web", "n1", WHOLE);
    assert_eq!((world.allocator.stats().agents, world.allocator.stats().frameworks), (1, 1));
    world.freed("f", "web", "n1", WHOLE);
    assert_eq!(world.allocator.stats().agents, 0);
    assert_eq!(world.allocator.stats().frameworks, 0);
    assert_eq!(world.plan(), 0);
}

#[test]
fn a_framework_gets_no_offers_in_a_role_it_left() {
    let mut world = World::default();
    world.add_framework("f", &["a", "b"]);
    world.update_framework("f", |view| view.roles = [Role::from("b")].into());
    world.add_agent("n1", "cpus(a):1;cpus(b):2");
    world.expect(&[("f", "b", "n1", "cpus(b):2")]);
}

#[test]
fn releasing_too_much_is_counted_and_keeps_the_ledger_valid() {
    let mut world = offered();
    world.freed("f", "web", "n1", "cpus:5;mem:1");
    assert_eq!(world.allocator.stats().mismatches, 1);
    assert_eq!(world.allocator.free(&AgentId::from("n1")), Some(r("cpus:4;mem:1")));
    let (f, web, n1) = holding("f", "web", "n1");
    assert_eq!(world.allocator.held(&f, &web, &n1), r("mem:4095"));
}

#[test]
fn a_full_filter_list_drops_the_one_that_expires_first() {
    let mut world = World::new(Config { filters_max: 2, ..Config::default() });
    world.add_framework("f", &["web"]);
    for (id, refuse_ms) in [("n1", 60_000), ("n2", 30_000), ("n3", 90_000)] {
        world.add_agent(id, WHOLE);
        world.decline("f", id, refuse_ms);
    }
    world.news.clear();
    let stats = world.allocator.stats();
    assert_eq!((stats.filters, stats.filters_evicted), (2, 1));
    world.advance(1000);
    world.expect(&[("f", "web", "n2", WHOLE)]);
}

#[test]
fn redundant_filters_are_dropped_and_their_number_is_limited() {
    let mut world = offered();
    let (f, web, n1) = holding("f", "web", "n1");
    let refuse = |world: &mut World, text: &str, until| {
        world.allocator.add_offer_filter(
            &f,
            &web,
            &n1,
            RefuseFilter { refused: r(text), until: Millis(until) },
        );
        world.allocator.stats().filters
    };
    assert_eq!(refuse(&mut world, "cpus:2", 5000), 1);
    assert_eq!(refuse(&mut world, "cpus:1", 4000), 1, "said already");
    assert_eq!(refuse(&mut world, "cpus:3", 5000), 1, "says more");
    assert_eq!(refuse(&mut world, "mem:3", 5000), 2, "something else, with the same end");
    for step in 0..20 {
        refuse(&mut world, &format!("cpus:{}", 10 + step), 4900 - step);
    }
    assert!(world.allocator.stats().filters <= 9);
    world.advance(10_000);
    assert_eq!(world.allocator.stats().filters, 0);
}

#[test]
fn unknown_names_change_nothing() {
    let mut world = offered();
    let before = world.allocator.stats();
    let (f, web, n1) = holding("f", "web", "n1");
    let (g, ops, n2) = holding("g", "ops", "n2");
    let refusal = RefuseFilter { refused: r("cpus:1"), until: Millis(5000) };
    world.allocator.recover_resources(&g, &web, &n1, &r("cpus:1"), RecoveryCause::Freed);
    world.allocator.recover_resources(&f, &ops, &n1, &r("cpus:1"), RecoveryCause::Freed);
    world.allocator.recover_resources(&f, &web, &n2, &r("cpus:1"), RecoveryCause::Freed);
    world.allocator.add_offer_filter(&f, &web, &n2, refusal);
    world.allocator.revive(&g, &[]);
    world.allocator.mark_dirty(&n2);
    world.allocator.remove_agent(&n2);
    world.allocator.remove_framework(&g);
    assert_eq!(world.allocator.stats(), before);
}

#[test]
fn changed_frameworks_are_remembered_for_busy_agents() {
    for revivals in [0, 1, 5000] {
        let mut world = World::default();
        world.add_framework("f", &["web"]);
        world.add_framework("other", &["web"]);
        world.add_agent("gpu", "cpus:1;gpus:1");
        world.expect(&[]);
        let gpus = |view: &mut mesarch_types::FrameworkView| view.capabilities = FrameworkCapabilities::all();
        world.used("busy", "web", "gpu", "cpus:1;gpus:1");
        world.update_framework("f", gpus);
        world.plan();
        for _ in 0..revivals {
            world.allocator.revive(&FrameworkId::from("other"), &[]);
            world.plan();
        }
        world.expect(&[]);
        world.freed("busy", "web", "gpu", "cpus:1;gpus:1");
        world.plan();
        world.expect(&[("f", "web", "gpu", "cpus:1;gpus:1")]);
    }
}

/// With a new tick for each idle framework, the busy one would never be first: it holds resources, they do
/// not.
#[test]
fn idle_frameworks_that_decline_do_not_starve_a_busy_one() {
    let mut world = World::default();
    for id in ["i1", "i2", "i3", "i4", "i5", "i6"] {
        world.add_framework(id, &["web"]);
    }
    world.add_framework("busy", &["web"]);
    world.used("busy", "web", "n0", "cpus:1;mem:1024");
    world.add_agent("n0", "cpus:1;mem:1024");
    world.add_agent("n1", WHOLE);
    let mut offers_to_busy = 0;
    for _ in 0..200 {
        for plan in std::mem::take(&mut world.news) {
            offers_to_busy += u32::from(plan.framework.as_str() == "busy");
            world.decline(plan.framework.as_str(), "n1", 5000);
        }
        world.advance(100);
    }
    assert!(offers_to_busy >= 3, "{offers_to_busy} offers in 20 seconds");
}

#[test]
fn declined_resources_go_first_to_frameworks_that_use_what_they_get() {
    let mut world = World::default();
    for id in ["a", "b", "c"] {
        world.add_framework(id, &["web"]);
    }
    world.add_agent("n1", WHOLE);
    for id in ["a", "b", "c"] {
        world.expect(&[(id, "web", "n1", WHOLE)]);
        world.decline(id, "n1", 0);
        world.plan();
    }
    // All of them are idle now. Then the last one in order uses something.
    world.expect(&[]);
    world.allocator.launched(&FrameworkId::from("c"), &Role::from("web"), &"n1".into(), world.now);
    world.advance(1000);
    world.expect(&[("a", "web", "n1", WHOLE)]);
    world.decline("a", "n1", 0);
    world.plan();
    world.expect(&[("c", "web", "n1", WHOLE)]);
}

/// Otherwise a thousand idle frameworks would pass around every agent without end.
#[test]
fn declined_resources_are_offered_to_few_idle_frameworks() {
    let mut world = World::default();
    for number in 0..300 {
        world.allocator.set_framework(framework(&format!("f{number:03}"), &["web"]));
    }
    let seconds = 10;
    world.add_agent("n1", WHOLE);
    let mut offers = 0;
    while world.now < Millis(1000 * seconds) {
        for plan in std::mem::take(&mut world.news) {
            offers += 1;
            world.decline(plan.framework.as_str(), "n1", 0);
        }
        world.advance(1);
    }
    assert!((300..300 + 110 * seconds).contains(&offers), "{offers} offers in {seconds} seconds");
}

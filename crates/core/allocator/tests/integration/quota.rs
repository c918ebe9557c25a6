//! Tests quota over time: withheld resources, and their release.

use mesarch_allocator::allowed_by_guarantees;
use mesarch_types::{AgentId, AgentView, FrameworkId, Millis, Quota, Resources, Role};

use crate::world::{MANY, World, agent, framework, r};

fn quota(role: &str, guarantees: &str, limits: &str) -> Quota {
    let parse = |text: &str| text.parse().expect("good");
    Quota::new(Role::from(role), parse(guarantees), parse(limits)).expect("good")
}

#[test]
fn limit_room_of_a_rejected_offer_is_usable_after_the_next_tick() {
    let mut world = World::default();
    world.allocator.set_quota(quota("a", "", "cpus:4;mem:2000"));
    let mut view = framework("f", &["a"]);
    view.min_allocatable.insert(Role::from("a"), Vec::new());
    world.set_framework(view);
    for id in ["n1", "n2"] {
        world.allocator.set_agent(agent(id, r("cpus:4;mem:2000;disk:10")));
    }
    let plans = world.allocator.plan(world.now, MANY);
    let texts: Vec<String> = plans.iter().map(|plan| plan.resources.to_string()).collect();
    assert_eq!(texts, ["cpus:4;disk:10;mem:2000", "disk:10"]);
    world.allocator.mark_dirty(&plans[0].agent);
    world.allocator.remove_agent(&plans[0].agent);
    let framework = FrameworkId::from("f");
    let role = Role::from("a");
    world.allocator.track_allocation(&framework, &role, &plans[1].agent, &plans[1].resources);
    world.advance(1000);
    world.expect(&[("f", "a", plans[1].agent.as_str(), "cpus:4;mem:2000")]);
}

#[test]
fn headroom_is_offered_after_the_guarantee_ends() {
    let mut world = World::default();
    world.allocator.set_quota(quota("gold", "cpus:2;mem:2048", ""));
    world.add_framework("b", &["bronze"]);
    world.add_agent("n1", "cpus:2;mem:2048");
    world.expect(&[]);
    assert_eq!(world.allocator.stats().agents_held_back, 1);
    assert_eq!(world.allocator.next_wake(world.now), Some(Millis(1000)), "the new agent brought room");
    world.advance(1000);
    world.expect(&[]);
    assert_eq!(world.allocator.next_wake(world.now), None, "nothing can have changed");
    world.allocator.set_quota(quota("gold", "", ""));
    world.advance(999);
    world.expect(&[]);
    world.advance(1);
    world.expect(&[("b", "bronze", "n1", "cpus:2;mem:2048")]);
}

#[test]
fn agents_that_must_not_be_offered_are_no_room_for_guarantees() {
    let mut world = World::default();
    world.allocator.set_quota(quota("gold", "cpus:2", ""));
    world.add_framework("b", &["bronze"]);
    let set = |world: &mut World, id: &str, active: bool| {
        world.allocator.set_agent(AgentView { active, ..agent(id, r("cpus:2")) });
    };
    set(&mut world, "n1", true);
    set(&mut world, "n2", false);
    world.expect(&[]);
    set(&mut world, "n2", true);
    world.allocator.set_whitelist(Some(["n1".into()].into()));
    world.advance(1000);
    world.expect(&[]);
    world.allocator.set_whitelist(None);
    world.advance(1000);
    assert_eq!(world.news.len(), 1, "the other agent is enough for the guarantee");
}

#[test]
fn consumption_counts_reservations_and_allocated_resources() {
    let mut world = World::default();
    world.add_framework("w", &["eng/web"]);
    world.add_agent("n1", "cpus:2;mem:512;cpus(eng):1;cpus(eng/db):3;cpus{REV}:9;ports:[1-9]");
    let role = Role::from("eng");
    assert_eq!(world.allocator.consumed(&role), None, "without quota nobody counts");
    world.allocator.set_quota(quota("eng", "cpus:1", "cpus:9"));
    let consumed = |world: &World| world.allocator.consumed(&role).expect("quota").to_string();
    assert_eq!(consumed(&world), "cpus:6;mem:512");
    world.freed("w", "eng/web", "n1", "cpus:2;mem:512;cpus(eng):1;ports:[1-9]");
    assert_eq!(consumed(&world), "cpus:4");
    world.allocator.remove_agent(&AgentId::from("n1"));
    assert_eq!(consumed(&world), "");
}

#[test]
fn slots_are_charged_what_they_own_and_not_what_they_hold() {
    let mut world = World::default();
    let role = Role::from("shop");
    world.allocator.set_quota(quota("shop", "", "cpus:4"));
    world.add_framework("f", &["shop/web"]);
    world.add_agent("n1", "cpus:4");
    let consumed = |world: &World| world.allocator.consumed(&role).expect("quota").to_string();

    world.allocator.adjust_quota(&role, &r("cpus:1").quantities(), &r("cpus:3").quantities());
    assert_eq!(consumed(&world), "cpus:2");
    world.allocator.set_quota(quota("other", "", "cpus:5"));
    assert_eq!(consumed(&world), "cpus:2");

    world.allocator.adjust_quota(&role, &r("cpus:3").quantities(), &Default::default());
    world.allocator.remove_agent(&AgentId::from("n1"));
    world.add_agent("n2", "cpus:4");
    assert_eq!(world.allocator.held(&"f".into(), &"shop/web".into(), &"n2".into()), r("cpus:1"));
}

#[test]
fn setting_a_quota_early_or_late_gives_the_same_consumption() {
    let build = |first: bool| {
        let mut world = World::default();
        if first {
            world.allocator.set_quota(quota("a", "cpus:3;mem:512", "cpus:5"));
        }
        world.used("f", "a/x", "n1", "cpus:1;mem:64");
        world.add_agent("n1", "cpus:1;mem:64;cpus(a):1");
        world.allocator.set_framework(framework("f", &["a/x"]));
        world.allocator.set_framework(framework("g", &["b"]));
        if !first {
            world.allocator.set_quota(quota("a", "cpus:3;mem:512", "cpus:5"));
        }
        world.allocator.set_agent(agent("n2", r("cpus:8;mem:1024")));
        world.allocator.plan(world.now, MANY)
    };
    assert_eq!(build(true), build(false));
}

#[test]
fn headroom_is_released_even_if_an_offer_is_rejected() {
    let mut world = World::default();
    world.allocator.set_quota(quota("a", "cpus:2", "cpus:2;mem:0"));
    world.add_framework("f", &["a"]);
    world.add_agent("n1", "cpus:4;mem:4096");
    world.expect(&[("f", "a", "n1", "cpus:2")]);
    world.allocator.set_agent(agent("n2", r("cpus:4;mem:4096")));
    world.allocator.set_quota(quota("a", "", ""));
    let plans = world.allocator.plan(world.now, MANY);
    assert_eq!(plans.len(), 1);
    world.allocator.mark_dirty(&plans[0].agent);
    world.advance(1000);
    world.expect(&[("f", "a", "n1", "cpus:2;mem:4096"), ("f", "a", "n2", "cpus:4;mem:4096")]);
}

#[test]
fn the_public_rule_of_guarantees_predicts_the_offers() {
    let cpus = |number: u32| format!("cpus:{number}");
    for own in [0, 1, 3, 6] {
        for other in [0, 1, 3, 6] {
            let mut world = World::default();
            world.allocator.set_quota(quota("own", &cpus(own), ""));
            world.allocator.set_quota(quota("other", &cpus(other), ""));
            world.add_framework("f", &["own"]);
            world.add_agent("n1", &cpus(4));
            world.advance(1000);

            let offered = Resources::sum(world.offered.values()).size_of("cpus");
            let [free, all, own] = [4, own + other, own].map(|number| r(&cpus(number)).quantities());
            assert_eq!(allowed_by_guarantees(&free, &all, &own).get("cpus"), offered, "{own:?} of {all:?}");
        }
    }
}

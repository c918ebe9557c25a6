//! Offers for all tasks of a gang, or for none.

use mesarch_allocator::{IssuedOffer, Reason};
use mesarch_types::{Demand, Millis, Quantities, Quota};

use crate::world::{World, framework, r};

fn q(text: &str) -> Quantities {
    text.parse().expect("well-formed")
}

fn two_agents() -> World {
    let mut world = World::default();
    world.add_agent("a", "cpus:4");
    world.add_agent("b", "cpus:4");
    world
}

fn gang(tasks: u32, size: &str) -> Demand {
    Demand { tasks, agents: Some(["a".into(), "b".into()].into()), ..Demand::one_task(q(size)) }
}

fn declare(world: &mut World, demand: &Demand) {
    let mut view = framework("gang", &["eng"]);
    view.is_built_in = true;
    world.allocator.set_framework(view);
    world.allocator.set_demands(&"gang".into(), &[(Default::default(), demand.clone())].into(), world.now);
    world.plan();
}

#[track_caller]
fn expect_on_both(world: &mut World, size: &str) {
    world.expect(&[("gang", "eng", "a", size), ("gang", "eng", "b", size)]);
}

#[test]
fn a_gang_gets_nothing_until_all_its_tasks_fit() {
    for (demand, size) in
        [(gang(2, "cpus:3"), "cpus:3"), (Demand { tasks_per_agent: Some(1), ..gang(2, "cpus:1") }, "cpus:1")]
    {
        let mut world = two_agents();
        world.used("other", "ops", "b", "cpus:4");
        declare(&mut world, &demand);
        world.advance(5000);
        world.expect(&[]);
        let whys = world.allocator.explain(&"gang".into(), Some(&"a".into()), world.now);
        assert_eq!(whys[0].reason, Reason::AwaitsGang);

        world.freed("other", "ops", "b", "cpus:4");
        world.plan();
        expect_on_both(&mut world, size);
        assert!(world.allocator.waits_with_gang(&"gang".into()));
    }
}

#[test]
fn quota_applies_to_the_sum_of_the_tasks() {
    let cases = [
        ("eng", "", "cpus:5", 0),
        ("eng", "", "cpus:6", 2),
        ("ops", "cpus:3", "", 0),
        ("eng", "cpus:8", "", 2),
    ];
    for (role, guarantee, limit, offers) in cases {
        let mut world = two_agents();
        world.allocator.set_quota(Quota::stored(role.into(), &q(guarantee), q(limit)));
        declare(&mut world, &gang(2, "cpus:3"));
        assert_eq!(world.news.len(), offers, "{role} {guarantee} {limit}");
    }
}

#[test]
fn a_gang_waits_for_its_turn() {
    let mut world = two_agents();
    world.used("gang", "eng", "a", "cpus:4");
    world.allocator.set_framework(framework("poor", &["ops"]));
    declare(&mut world, &gang(2, "cpus:1"));
    world.expect(&[("poor", "ops", "b", "cpus:4")]);

    world.decline("poor", "b", 0);
    world.plan();
    world.expect(&[("gang", "eng", "b", "cpus:2")]);
}

#[test]
fn a_gang_that_declines_gets_its_next_offers_at_the_next_tick() {
    let mut world = two_agents();
    declare(&mut world, &gang(2, "cpus:3"));
    expect_on_both(&mut world, "cpus:3");

    world.decline("gang", "a", 0);
    world.decline("gang", "b", 0);
    declare(&mut world, &gang(2, "cpus:3"));
    world.expect(&[]);
    world.advance(1000);
    expect_on_both(&mut world, "cpus:3");
}

#[test]
fn the_offers_in_the_way_of_a_gang_expire_together() {
    let mut world = two_agents();
    world.add_framework("keeper", &["ops"]);
    declare(&mut world, &gang(2, "cpus:3"));
    for (agent, seconds) in [("a", 0), ("b", 5)] {
        let offer = IssuedOffer {
            id: &agent.into(),
            framework: &"keeper".into(),
            role: &"ops".into(),
            agent: &agent.into(),
            resources: &r("cpus:4"),
        };
        world.allocator.offer_issued(offer, Millis::from_secs(seconds));
    }

    assert!(world.allocator.expire_offers(Millis::from_secs(9)).is_empty());
    assert_eq!(world.allocator.expire_offers(Millis::from_secs(10)).len(), 2);
}

/// The resources would return to the holder, whose timeout would then never end.
#[test]
fn no_offer_ends_early_for_a_gang_that_its_holder_would_precede() {
    let mut world = two_agents();
    world.used("gang", "eng", "c", "cpus:1");
    world.add_agent("c", "cpus:1");
    world.add_framework("keeper", &["ops"]);
    declare(&mut world, &gang(2, "cpus:3"));
    for agent in ["a", "b"] {
        let offer = IssuedOffer {
            id: &agent.into(),
            framework: &"keeper".into(),
            role: &"ops".into(),
            agent: &agent.into(),
            resources: &r("cpus:4"),
        };
        world.allocator.offer_issued(offer, Millis::from_secs(5));
    }

    assert!(world.allocator.expire_offers(Millis::from_secs(10)).is_empty());
    assert_eq!(world.allocator.expire_offers(Millis::from_secs(15)).len(), 2);
}

//! Tests the explanations for missing offers.

use mesarch_allocator::{Config, Policy, Reason, Why};
use mesarch_types::{
    AgentCapabilities, AgentId, AgentView, BoundedRegex, Constraint, Constraints, FrameworkCapabilities,
    FrameworkCapability, FrameworkId, Millis, Predicate, Priority, Quota, Role, Selector,
};

use crate::world::{World, agent, framework, r};

const WHOLE: &str = "cpus:4;mem:4096";

fn explain(world: &mut World, framework: &str, agent: &str) -> Vec<Why> {
    world.allocator.explain(&FrameworkId::from(framework), Some(&AgentId::from(agent)), world.now)
}

fn reasons(world: &mut World, framework: &str, agent: &str) -> Vec<Reason> {
    explain(world, framework, agent).into_iter().map(|why| why.reason).collect()
}

fn one_offered() -> World {
    let mut world = World::default();
    world.add_framework("f", &["web"]);
    world.add_agent("n1", WHOLE);
    world
}

fn quota(role: &str, guarantees: &str, limits: &str) -> Quota {
    let parse = |text: &str| text.parse().expect("good");
    Quota::new(Role::from(role), parse(guarantees), parse(limits)).expect("good")
}

#[test]
fn unknown_and_disconnected_parties_are_explained() {
    let mut world = one_offered();
    assert_eq!(reasons(&mut world, "nobody", "n1"), [Reason::FrameworkUnknown]);
    assert_eq!(reasons(&mut world, "f", "nowhere"), [Reason::AgentUnknown]);
    world.update_agent("n1", |view| view.active = false);
    assert!(reasons(&mut world, "f", "n1").contains(&Reason::AgentInactive));
    world.update_framework("f", |view| view.active = false);
    assert_eq!(reasons(&mut world, "f", "n1"), [Reason::FrameworkInactive]);
    world.set_framework(framework("roleless", &[]));
    assert_eq!(reasons(&mut world, "roleless", "n1"), [Reason::NoRole]);
    let mut empty = World::default();
    empty.add_framework("f", &["web"]);
    let all = empty.allocator.explain(&FrameworkId::from("f"), None, Millis::ZERO);
    assert_eq!(all[0].reason, Reason::NoAgents);
}

#[test]
fn the_largest_agent_is_named_if_none_is_large_enough() {
    let mut world = World::default();
    for (agent, resources) in
        [("n1", "cpus:2;mem:9000"), ("n2", WHOLE), ("n3", "cpus:1;mem:512;cpus(ops):64")]
    {
        world.add_agent(agent, resources);
    }
    let mut needs = |least: &str| {
        let mut view = framework("f", &["web"]);
        view.min_allocatable.insert(Role::from("web"), vec![least.parse().expect("good")]);
        world.set_framework(view);
        let why = world.allocator.explain(&FrameworkId::from("f"), None, world.now);
        why.iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    let expect = "role web: no agent is large enough: the framework needs cpus:8;mem:1024 on one agent, and the largest has cpus:4;mem:4096";
    assert_eq!(needs("cpus:8;mem:1024"), [expect]);
    assert!(needs("gpus:1")[0].ends_with("the largest has gpus:0"));
    assert!(!needs("cpus:4;mem:4096").iter().any(|why| why.contains("large enough")));
}

#[test]
fn held_resources_are_explained() {
    let mut world = one_offered();
    world.add_framework("g", &["web"]);
    assert_eq!(
        reasons(&mut world, "f", "n1"),
        [Reason::NothingFree, Reason::Holds { resources: WHOLE.to_owned() }]
    );
    assert_eq!(reasons(&mut world, "g", "n1"), [Reason::NothingFree]);
}

#[test]
fn declined_and_filtered_resources_are_explained() {
    let mut world = one_offered();
    world.decline("f", "n1", 0);
    assert_eq!(reasons(&mut world, "f", "n1"), [Reason::JustDeclined { until_ms: 1000 }]);
    world.allocator.set_framework(framework("g", &["web"]));
    assert_eq!(reasons(&mut world, "g", "n1"), [Reason::WaitsForTick { until_ms: 1000 }]);
    world.allocator.remove_framework(&FrameworkId::from("g"));
    world.advance(1000);
    world.decline("f", "n1", 60_000);
    assert_eq!(reasons(&mut world, "f", "n1"), [Reason::Refused { until_ms: 61_000 }]);
    world.suppress("f");
    assert_eq!(reasons(&mut world, "f", "n1"), [Reason::Suppressed]);
}

#[test]
fn missing_capabilities_are_explained() {
    let mut world = World::new(Config { region: Some("eu".into()), ..Config::default() });
    world.add_framework("f", &["web"]);
    let table: [(AgentView, Reason); 5] = [
        (agent("gpu", r("cpus:1;gpus:1")), Reason::NeedsGpuCapability),
        (agent("tiny", r("disk:1")), Reason::TooSmall),
        (agent("theirs", r("cpus(them):1")), Reason::NothingForRole),
        (AgentView { region: Some("us".into()), ..agent("far", r(WHOLE)) }, Reason::OtherRegion),
        (AgentView { capabilities: AgentCapabilities::NONE, ..agent("old", r(WHOLE)) }, Reason::AgentTooOld),
    ];
    for (view, reason) in table {
        let id = view.id.clone();
        world.set_agent(view);
        assert_eq!(reasons(&mut world, "f", id.as_str()), [reason]);
    }
}

#[test]
fn resources_that_need_a_missing_capability_are_explained() {
    let table = [
        ("cpus(web)(web/night,ops):2;mem(web)(web/night,ops):64", FrameworkCapability::ReservationRefinement),
        ("cpus{REV}:2;mem{REV}:64", FrameworkCapability::RevocableResources),
    ];
    for (total, capability) in table {
        let mut world = World::default();
        let mut without = framework("f", &["web/night"]);
        without.capabilities = FrameworkCapabilities::NONE.with(FrameworkCapability::MultiRole);
        world.set_framework(without.clone());
        world.add_agent("n1", total);
        world.expect(&[]);
        assert_eq!(reasons(&mut world, "f", "n1"), [Reason::NothingForRole], "{total}");
        without.capabilities = without.capabilities.with(capability);
        world.set_framework(without);
        world.expect(&[("f", "web/night", "n1", total)]);
    }
}

#[test]
fn constraints_and_whitelist_are_explained() {
    let mut world = World::default();
    let has_ssd = Constraint { selector: Selector::Attribute("ssd".into()), predicate: Predicate::Exists };
    let mut picky = framework("f", &["web"]);
    picky.constraints.insert(Role::from("web"), Constraints::new(vec![vec![has_ssd]]).expect("good"));
    world.set_framework(picky);
    world.add_agent("n1", WHOLE);
    world.expect(&[]);
    assert_eq!(reasons(&mut world, "f", "n1"), [Reason::Constraint]);

    let of_the_future = Constraint {
        selector: Selector::Hostname,
        predicate: Predicate::TextMatches(BoundedRegex::stored("(?=future)")),
    };
    let mut broken = framework("f", &["web"]);
    broken.constraints.insert(Role::from("web"), Constraints::stored(vec![vec![of_the_future]]));
    world.set_framework(broken);
    world.expect(&[]);
    let pattern = "(?=future)".to_owned();
    assert_eq!(reasons(&mut world, "f", "n1"), [Reason::UnusablePattern { pattern }]);

    world.allocator.set_whitelist(Some(["other".into()].into()));
    assert_eq!(reasons(&mut world, "f", "n1"), [Reason::NotWhitelisted]);
}

#[test]
fn quota_limits_and_headroom_are_explained() {
    let mut world = World::default();
    world.allocator.set_quota(quota("capped", "", "cpus:0;mem:0"));
    world.add_framework("c", &["capped/below"]);
    world.add_agent("n1", WHOLE);
    world.expect(&[]);
    assert_eq!(reasons(&mut world, "c", "n1"), [Reason::OverLimit]);
    world.allocator.set_quota(quota("gold", "cpus:4;mem:4096", ""));
    world.add_framework("b", &["bronze"]);
    world.expect(&[]);
    assert_eq!(reasons(&mut world, "b", "n1"), [Reason::Headroom]);
}

#[test]
fn the_framework_ahead_in_order_is_named() {
    let mut world = World::new(Config { policy: Policy::Priority, ..Config::default() });
    world.allocator.set_role_priority(&Role::from("prod"), Priority::new(5).expect("good"));
    world.allocator.set_framework(framework("p", &["prod"]));
    world.allocator.set_framework(framework("t", &["test"]));
    world.allocator.set_agent(agent("n1", r(WHOLE)));
    assert_eq!(
        reasons(&mut world, "t", "n1"),
        [Reason::Behind { framework: "p".to_owned(), role: "prod".to_owned() }]
    );
    assert_eq!(reasons(&mut world, "p", "n1"), [Reason::InTurn]);
}

#[test]
fn unsatisfied_guarantees_come_before_the_normal_order() {
    let mut world = World::default();
    world.allocator.set_quota(quota("gold", "cpus:4", ""));
    for (id, role) in [("a", "aaa"), ("g", "gold/x")] {
        world.allocator.set_framework(framework(id, &[role]));
    }
    world.allocator.set_agent(agent("n1", r("cpus:8;mem:4096")));
    let before = Reason::Behind { framework: "g".to_owned(), role: "gold/x".to_owned() };
    assert_eq!(reasons(&mut world, "a", "n1"), [before]);
}

#[test]
fn an_exhausted_offer_rate_is_explained() {
    let mut world = World::new(Config { offers_per_second_max: 1, ..Config::default() });
    world.add_framework("f", &["web"]);
    for id in ["n1", "n2"] {
        world.allocator.set_agent(agent(id, r(WHOLE)));
    }
    assert_eq!(world.plan(), 1);
    let free = if world.news[0].agent.as_str() == "n1" { "n2" } else { "n1" };
    assert_eq!(reasons(&mut world, "f", free), [Reason::Paced { until_ms: 1000 }]);
}

#[test]
fn equal_reasons_of_several_agents_are_counted_together() {
    let mut world = World::default();
    world.add_framework("f", &["web"]);
    for id in ["g1", "g2", "g3"] {
        world.add_agent(id, "cpus:1;gpus:1");
    }
    world.add_agent("tiny", "disk:1");
    let all = world.allocator.explain(&FrameworkId::from("f"), None, Millis::ZERO);
    let words: Vec<String> = all.iter().map(Why::to_string).collect();
    assert_eq!(
        words,
        [
            "role web, 3 agents such as g1: the agent has gpus and the framework lacks the capability GPU_RESOURCES",
            "role web, agent tiny: the free resources are below the minimum offer size",
        ]
    );
}

#[test]
fn text_and_json_contain_the_same_reason() {
    let mut world = one_offered();
    world.decline("f", "n1", 60_000);
    let why = explain(&mut world, "f", "n1");
    assert_eq!(
        why[0].to_string(),
        "role web, agent n1: a filter of the framework blocks these resources until 60000 ms"
    );
    assert_eq!(
        serde_json::to_string(&why[0]).expect("JSON"),
        r#"{"role":"web","agent":"n1","agents":1,"reason":"refused","until_ms":60000}"#
    );
    let unknown = explain(&mut world, "nobody", "n1");
    assert_eq!(unknown[0].to_string(), "agent n1: the framework is not known");
}

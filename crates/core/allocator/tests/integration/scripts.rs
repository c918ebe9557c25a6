//! Tests for operators' own policies: their inputs, and the bounds on the harm that they can do.

use std::{collections::BTreeMap, sync::Arc};

use mesarch_allocator::{Config, OPERATIONS_PER_SECOND_MAX, Policy, Script};
use mesarch_types::{
    AgentView, FrameworkView, Millis, Priority, Quota, Role, SCRIPT_BYTES_MAX, Weight, parse_attributes,
};

use crate::world::{MANY, World, agent, framework, r};

const SMALL: &str = "cpus:1;mem:64";

fn compile(body: &str) -> Result<Script, String> {
    Script::compile(&format!("const INTERFACE = 1;\n{body}")).map_err(|error| error.to_string())
}

fn policy(body: &str) -> Policy {
    Policy::Script(compile(body).expect("a valid script").into())
}

/// Creates a cluster with the frameworks `a`, `b` and `c` in one role.
fn world(body: &str) -> World {
    let mut world = World::new(Config { policy: policy(body), ..Config::default() });
    for id in ["a", "b", "c"] {
        world.add_framework(id, &["eng"]);
    }
    world
}

/// Adds an agent, and returns the framework that is offered it.
fn winner(world: &mut World, host: &str) -> String {
    world.add_agent(host, SMALL);
    world.news.pop().expect("an offer").framework.to_string()
}

fn set_label(world: &mut World, id: &str, key: &str, value: &str) {
    world.update_framework(id, |view| {
        view.labels = Arc::new(BTreeMap::from([(key.into(), [value.into()].into())]))
    });
}

fn last_failure(world: &World) -> String {
    world.allocator.script_report().last_failure.unwrap_or_default().1
}

#[test]
fn a_bad_script_is_refused_with_its_place_and_the_reason() {
    let table = [
        ("rank(1 + , 0)", "line 2, column 10: "),
        ("rank(contendr.priority, 0)", "line 2, column 6: there is no variable contendr"),
        ("rank(contender.prio, 0)", "line 2, column 16: Unknown property 'prio'"),
        ("rank(1 / contender.allocations, 0)", "Division by zero"),
        (
            "throw contender.kind",
            "line 2, column 1: Runtime error: role; in the call for the role \"sample\"",
        ),
        ("rank(0, 0); 1", "the last expression must be a rank, such as `rank("),
        ("\"first\"", "the last expression must be a rank"),
        ("rank(0.5, 0)", "line 2, column 1: Runtime error: the tier must be an integer"),
        ("rank(1 << 40, 0)", "the tier must be an integer of 32 bits"),
        ("rank(0, 0.0 / 0.0)", "the share must be a finite number"),
        ("rank(0, 0, -1)", "the tie breaker must be an integer from 0"),
    ];
    for (body, expected) in table {
        let error = compile(body).unwrap_err();
        assert!(error.contains(expected), "{body}: {error}");
    }

    let refusal = |source: &str| Script::compile(source).unwrap_err().to_string();
    assert_eq!(refusal("rank(0, 0)"), "the script lacks the line `const INTERFACE = 1;`");
    assert_eq!(refusal("const INTERFACE = 2; rank(0, 0)"), "INTERFACE: this version supports only 1");
    assert!(refusal(&" ".repeat(SCRIPT_BYTES_MAX + 1)).ends_with("the limit is 16384"));
}

#[test]
fn a_script_cannot_run_long_grow_or_reach_outside() {
    let deep = format!("{}1{}", "(".repeat(5000), ")".repeat(5000));
    let long_chain = format!("rank(0{}, 0)", "+0".repeat(5000));
    let doubled = |statement: &str| format!("let s = \"x\"; {} rank(0, 0)", statement.repeat(40));
    let left_out = "a policy has no loops, functions, arrays or maps";
    let table = [
        ("loop {}", left_out),
        ("while true {}", left_out),
        ("do {} while true", left_out),
        ("for i in 0..9 {}", left_out),
        ("fn f(x) { this = x; } rank(0, 0)", left_out),
        ("let f = |x| x; rank(0, 0)", left_out),
        ("let a = [0, 0]; rank(0, 0)", left_out),
        ("let s = \"ab\"; s[0] = 'c'; rank(0, 0)", left_out),
        ("let m = #{ a: 0 }; rank(0, 0)", left_out),
        ("try { 1 / 0; } catch (map) {} rank(0, 0)", "line 2, column 1: "),
        ("let p = Fn(\"abs\"); rank(0, 0)", "line 2, column 9: "),
        (&doubled("s += s;"), "a string exceeds the limit of 256 bytes"),
        (&doubled("s = s + s;"), "a string exceeds the limit of 256 bytes"),
        (&doubled("s = `${s}${s}`;"), "a string exceeds the limit of 256 bytes"),
        ("sleep(10); rank(0, 0)", "Function not found: sleep"),
        ("timestamp(); rank(0, 0)", "Function not found: timestamp"),
        ("import \"/etc/passwd\" as m; rank(0, 0)", "line 2, column 1: "),
        ("eval(\"1\"); rank(0, 0)", "line 2, column 1: "),
        ("print(1); rank(0, 0)", "line 2, column 1: "),
        (&deep, "line 2"),
        (&long_chain, "line 2"),
    ];
    for (body, expected) in table {
        let error = compile(body).unwrap_err();
        assert!(error.contains(expected), "{body:.60}: {error}");
    }
}

#[test]
fn a_script_sees_the_inputs_that_the_reference_lists() {
    let body = r#"
        if contender.allocations > 0 && agent.hostname == "n2" && contender.kind == WANTED {
            let c = contender;
            throw `${c.name} ${c.label("k")} ${c.weight} ${c.priority} ${c.used("mem")} ${c.dominant_share} `
                + `${c.allocations} ${agent.zone} ${agent.attribute("rack")}`;
        }
        rank(switch contender.name { "eng" | "named" => 0, _ => 1 }, 0)"#;
    for (kind, expected) in
        [("role", "eng  2.5 3 64.0 0.5 1 z r1"), ("framework", "named v 1.0 0 64.0 0.5 1 z r1")]
    {
        let mut world = world(&format!("const WANTED = {kind:?};{body}"));
        world.add_framework("d", &["ops"]);
        world.set_framework(FrameworkView { name: "named".into(), ..framework("e", &["eng"]) });
        set_label(&mut world, "e", "k", "v");
        world.allocator.set_weight(&Role::from("eng"), Weight::from_thousandths(2500).unwrap());
        world.allocator.set_role_priority(&Role::from("eng"), Priority::new(3).unwrap());
        assert_eq!(winner(&mut world, "n1"), "e");

        let attributes = parse_attributes("rack:r1").unwrap().into();
        world.set_agent(AgentView { zone: Some("z".into()), attributes, ..agent("n2", r(SMALL)) });
        assert!(last_failure(&world).contains(expected), "{}", last_failure(&world));
    }
}

#[test]
fn a_script_has_the_functions_that_the_reference_lists() {
    for condition in [
        "min(1, 2) == 1 && max(1.0, 2.0) == 2.0 && abs(-1) == 1 && to_int(1.5) == 1 && to_float(1) == 1.0",
        "floor(1.5) == 1.0 && round(1.6) == 2.0 && sqrt(4.0) == 2.0 && ln(1.0) == 0.0",
        "ceiling(1.5) == 2.0 && exp(0.0) == 1.0 && to_int(1) == 1 && to_float(0.5) == 0.5",
        r#"parse_int("7") == 7 && parse_float("0.5") == 0.5"#,
        r#""ab".starts_with("a") && "ab".ends_with("b") && "ab".contains("b") && "a" in "ab""#,
    ] {
        compile(&format!("if {condition} {{ return rank(0, 0); }} throw 1")).unwrap();
    }
}

#[test]
fn a_changed_label_changes_a_cached_rank() {
    let mut world = world(r#"rank(if contender.label("urgent") == "yes" { 0 } else { 1 }, 0)"#);
    set_label(&mut world, "c", "urgent", "yes");
    assert_eq!([winner(&mut world, "n1"), winner(&mut world, "n2")], ["c", "c"]);

    set_label(&mut world, "c", "urgent", "no");
    set_label(&mut world, "b", "urgent", "yes");
    assert_eq!([winner(&mut world, "n3"), winner(&mut world, "n4")], ["b", "b"]);
}

#[test]
fn a_failed_call_ranks_only_its_contender_last() {
    let body = r#"
        let level = contender.label("level");
        rank(if level == "" { 9 } else { parse_int(level) }, 0)"#;
    for bad_label in ["high\u{1b}[2J".to_owned(), "é".repeat(5000)] {
        let mut world = world(body);
        set_label(&mut world, "a", "level", &bad_label);
        set_label(&mut world, "c", "level", "1");
        assert_eq!([winner(&mut world, "n1"), winner(&mut world, "n2")], ["c", "c"]);

        world.suppress("c");
        assert_eq!([winner(&mut world, "n3"), winner(&mut world, "n4")], ["b", "b"]);
        world.suppress("b");
        assert_eq!(winner(&mut world, "n5"), "a");

        let failure = last_failure(&world);
        assert!(failure.ends_with("in the call for the framework \"a\""), "{failure}");
        assert!(!failure.contains(char::is_control) && failure.len() < 400, "{failure}");
    }
}

#[test]
fn a_script_that_fails_for_one_agent_works_for_the_others() {
    let body = r#"
        if agent.hostname == "odd" { throw "no" }
        rank(if contender.name == "c" { 0 } else { 1 }, 0)"#;
    let mut world = world(body);
    let winners = ["n1", "odd", "n2"].map(|host| winner(&mut world, host));
    assert_eq!(winners, ["c", "a", "c"]);
    assert!(last_failure(&world).ends_with("and the agent \"odd\""), "{}", last_failure(&world));
}

#[test]
fn a_plan_beyond_the_budget_ends_with_drf_and_the_script_returns_a_second_later() {
    for input in ["contender.name", "agent.hostname"] {
        let work = "x += 1;".repeat(2000);
        let rank = r#"rank(if contender.name == "c" { 0 } else { 1 }, 0)"#;
        let mut world = world(&format!("let input = {input}; let x = 0; {work} {rank}"));
        for number in 0..900 {
            world.allocator.set_agent(agent(&format!("n{number}"), r(SMALL)));
        }

        let plans = world.allocator.plan(Millis::ZERO, MANY);
        let offers_of = |id: &str| plans.iter().filter(|plan| plan.framework.as_str() == id).count();
        assert!(plans[..30].iter().all(|plan| plan.framework.as_str() == "c"), "{input}");
        assert_eq!(["a", "b", "c"].map(offers_of), [300; 3], "{input}");

        let report = world.allocator.script_report();
        assert_eq!((report.cost.overruns, report.cost.failures), (1, 0), "{input}");
        assert!(report.cost.operations < u64::from(OPERATIONS_PER_SECOND_MAX) + 10_000, "{report:?}");

        let mut first_at = |ms: u64| {
            world.allocator.set_agent(agent(&format!("at-{ms}"), r(SMALL)));
            world.allocator.plan(Millis(ms), 1)[0].framework.to_string()
        };
        assert_eq!([first_at(999), first_at(1000)], ["a", "c"], "{input}");
    }
}

#[test]
fn no_label_makes_a_call_more_expensive() {
    let operations_with = |value: &str| {
        let mut world = world(
            r#"let is_near = contender.has_label("k", agent.hostname) || agent.hostname in contender.label("k");
            rank(if is_near { 0 } else { 1 }, 0)"#,
        );
        set_label(&mut world, "a", "k", value);
        winner(&mut world, "n1");
        let cost = world.allocator.script_report().cost;
        (cost.operations, cost.failures)
    };
    assert_eq!(operations_with(&",".repeat(100_000)), operations_with("x"));
}

#[test]
fn guarantees_and_limits_apply_whatever_a_script_returns() {
    let mut world = world(r#"rank(if contender.name == "eng" { -9 } else { 9 }, 0)"#);
    world.add_framework("d", &["ops"]);
    let quota = |role: &str, guarantees: &str, limits: &str| {
        Quota::new(role.into(), guarantees.parse().unwrap(), limits.parse().unwrap()).unwrap()
    };
    world.allocator.set_quotas([quota("ops", SMALL, ""), quota("eng", "", SMALL)]);

    assert_eq!(["n1", "n2", "n3"].map(|host| winner(&mut world, host)), ["d", "a", "d"]);
}

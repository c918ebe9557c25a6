//! Tests that operator settings for sharing apply to the next plan and to the next leader.

use std::sync::Arc;

use mesarch_leader_core::{Config, Leader};
use mesarch_state::{
    Command, Outcome,
    command::{
        AcceptOffers, ConvertResources, Launch, OfferRules, Refuse, SetPolicy, SetPolicyScript,
        SetPriorities, SetQuota, SetWhitelist, Subscribe, TaskSpec, Teardown, ValidatedTask,
    },
};
use mesarch_types::{
    Constraint, Constraints, Conversion, Disk, FrameworkCapability, FrameworkId, Millis, Predicate, Priority,
    Quota, Resource, Resources, Role, Selector,
};

use crate::cluster::{Cluster, resources, subscription};

const SECOND: u64 = 1000;

fn offered(cluster: &Cluster, framework: &FrameworkId) -> String {
    let offers = cluster.state.offers().filter(|offer| offer.framework == *framework);
    let all: Vec<String> = offers.map(|offer| offer.resources.without_allocation().to_string()).collect();
    all.join(" + ")
}

fn set_quota(cluster: &mut Cluster, role: &str, guarantees: &str, limits: &str) -> Outcome {
    let amounts = |text: &str| text.parse().expect("good");
    let quota = Quota::new(role.into(), amounts(guarantees), amounts(limits)).expect("good");
    cluster.command(Command::SetQuota(SetQuota { quotas: vec![quota], force: false, must_exist: None }))
}

/// Constraints that allow only agents on this host.
fn only_on(hostname: &str) -> Constraints {
    let predicate = Predicate::TextEquals(hostname.into());
    let wanted = Constraint { selector: Selector::Hostname, predicate };
    Constraints::new(vec![vec![wanted]]).expect("one")
}

fn check(cluster: &Cluster) -> &Leader {
    let leader = cluster.leader.as_ref().expect("leading");
    leader.check_index(&cluster.state).expect("the index is the state's");
    leader
}

#[test]
fn a_quota_limit_applies_immediately_and_after_a_failover() {
    let mut cluster = Cluster::new(Config::default());
    let (framework, _) = cluster.subscribe(subscription("eng", 600));
    cluster.register(1);
    cluster.pass(5);
    assert_eq!(offered(&cluster, &framework), "cpus:4;mem:4096");
    assert_eq!(set_quota(&mut cluster, "eng", "", "cpus:1.5"), Outcome::Changed { rescinded: 1 });
    cluster.pass(2 * SECOND);
    assert_eq!(offered(&cluster, &framework), "cpus:1.5;mem:4096");
    check(&cluster);
    cluster.fail_over();
    let resume = Some("stream-of-eng".into());
    cluster.subscribe(Subscribe { framework: Some(framework.clone()), resume, ..subscription("eng", 600) });
    cluster.register(2);
    cluster.pass(2 * SECOND);
    assert_eq!(offered(&cluster, &framework), "cpus:1.5;mem:4096 + mem:4096");
    set_quota(&mut cluster, "eng", "", "");
    cluster.pass(2 * SECOND);
    check(&cluster);
    let all: usize = cluster.state.offers().count();
    assert!(all > 2, "what the limit kept back is offered once it is gone");
}

#[test]
fn a_reservation_is_offered_to_its_role_after_a_failover() {
    let mut cluster = Cluster::new(Config::default());
    let (agent, _) = cluster.register(1);
    let conversion = Conversion::Reserve(resources("cpus(ops,op):3"));
    let convert = ConvertResources { agent, conversion };
    assert_eq!(cluster.command(Command::ConvertResources(convert)), Outcome::Changed { rescinded: 0 });
    check(&cluster);
    cluster.fail_over();
    let (eng, _) = cluster.subscribe(subscription("eng", 600));
    cluster.pass(SECOND);
    assert_eq!(offered(&cluster, &eng), "cpus:1;mem:4096");
    let (ops, _) = cluster.subscribe(subscription("ops", 600));
    cluster.pass(SECOND);
    assert_eq!(offered(&cluster, &ops), "cpus(ops,op):3");
    check(&cluster);
}

#[test]
fn a_shared_volume_in_use_is_offered_to_its_whole_role() {
    let disk = Disk { persistence_id: Some("v".into()), ..Disk::default() };
    let below = resources("disk(eng,op):30").iter().next().expect("one").clone();
    let volume = Resource { disk: Some(Arc::new(disk)), shared: true, ..below };
    let volume = Resources::new([volume]).expect("one");
    let mut cluster = Cluster::new(Config::default());
    let (agent, _) = cluster.register_with(1, "cpus:4;mem:4096;disk(eng,op):30");
    let convert = ConvertResources { agent, conversion: Conversion::Create(volume.clone()) };
    cluster.command(Command::ConvertResources(convert));
    let subscribe = |cluster: &mut Cluster| {
        let mut c = subscription("eng", 600);
        c.stream = format!("stream-{}", cluster.state.frameworks().count()).into();
        c.spec.capabilities = c.spec.capabilities.with(FrameworkCapability::SharedResources);
        cluster.subscribe(c).0
    };
    let launch = |cluster: &mut Cluster, framework: &FrameworkId| {
        let offer = cluster.state.offers().find(|offer| offer.framework == *framework).expect("offered");
        let offers = vec![offer.id.clone()];
        let role = offer.role.clone();
        let task = |id: &str| TaskSpec {
            id: id.into(),
            info: Default::default(),
            resources: resources("cpus:1").saturating_add(&volume).allocated_to(&role),
            executor: None,
        };
        let launch = |id| Launch { agent: None, group: None, task: ValidatedTask::Valid(task(id)) };
        let framework = framework.clone();
        let launches = vec![launch("a"), launch("b")];
        let refuse = Refuse { duration: Millis::default() };
        let accept = AcceptOffers { framework, offers, launches, operations: Vec::new(), refuse };
        cluster.command(Command::AcceptOffers(accept));
        check(cluster);
    };
    let one = subscribe(&mut cluster);
    cluster.pass(SECOND);
    assert_eq!(offered(&cluster, &one), "cpus:4;disk(eng,op)[v]{SHARED}:30;mem:4096");
    launch(&mut cluster, &one);
    let other = subscribe(&mut cluster);
    cluster.pass(2 * SECOND);
    let seen = [&one, &other].map(|framework| offered(&cluster, framework).contains("[v]"));
    assert!(seen.contains(&true), "it is there as long as it exists");
    check(&cluster);
    cluster.fail_over();
    cluster.pass(20 * SECOND);
    check(&cluster);
}

#[test]
fn policy_and_priorities_apply_after_a_failover() {
    let mut cluster = Cluster::new(Config::default());
    let policy = SetPolicy { name: "priority".into() };
    cluster.command(Command::SetPolicy(policy));
    let priority = Priority::new(9).expect("in range");
    let priorities = SetPriorities { roles: vec![(Role::from("b"), priority)], frameworks: Vec::new() };
    cluster.command(Command::SetPriorities(priorities));
    cluster.fail_over();
    let (first, _) = cluster.subscribe(subscription("a", 600));
    let (second, _) = cluster.subscribe(subscription("b", 600));
    cluster.register(1);
    cluster.pass(5);
    assert_eq!(
        (offered(&cluster, &first), offered(&cluster, &second)),
        ("".into(), "cpus:4;mem:4096".into())
    );
    let why = cluster.leader.as_mut().expect("leading").explain(&first, None, cluster.now);
    assert_eq!(why.len(), 2, "nothing is free, and another framework has the offer: {why:?}");
    check(&cluster);
}

#[test]
fn a_leader_without_the_policy_uses_the_default() {
    let mut cluster = Cluster::new(Config::default());
    cluster.command(Command::SetPolicy(SetPolicy { name: "theirs".into() }));
    let (framework, _) = cluster.subscribe(subscription("eng", 600));
    cluster.register(1);
    cluster.pass(5);
    assert_eq!(offered(&cluster, &framework), "cpus:4;mem:4096");
}

fn set_script(cluster: &mut Cluster, source: &str) {
    let script = SetPolicyScript { name: "own.rhai".into(), source: source.into(), author: "ann".to_owned() };
    cluster.command(Command::SetPolicyScript(script));
}

fn policy_events(cluster: &Cluster) -> Vec<&'static str> {
    cluster.state.policy_script().expect("a script").events.iter().map(|event| event.name()).collect()
}

#[test]
fn a_fault_of_a_script_outlasts_idle_times_and_failovers_and_ends_a_minute_after_its_cause() {
    let mut cluster = Cluster::new(Config::default());
    set_script(&mut cluster, r#"const INTERFACE = 1; if contender.name == "odd" { throw "no" } rank(0, 0)"#);
    cluster.subscribe(subscription("eng", 6000));
    let (odd, _) = cluster.subscribe(subscription("odd", 6000));
    cluster.pass(2 * SECOND);
    assert_eq!(policy_events(&cluster), ["failing"]);

    cluster.pass(200 * SECOND);
    assert_eq!(policy_events(&cluster), ["failing"], "the role is still ranked last");

    cluster.command(Command::Teardown(Teardown { framework: odd }));
    cluster.fail_over();
    cluster.pass(55 * SECOND);
    assert_eq!(policy_events(&cluster), ["failing"]);
    cluster.pass(10 * SECOND);
    assert_eq!(policy_events(&cluster), ["failing", "working"]);
}

#[test]
fn a_script_beyond_its_budget_is_reported() {
    let mut cluster = Cluster::new(Config::default());
    let work = "x += 1;".repeat(2000);
    set_script(
        &mut cluster,
        &format!("const INTERFACE = 1; let zone = agent.zone; let x = 0; {work} rank(0, 0)"),
    );
    for number in 0..100 {
        cluster.subscribe(subscription(&format!("role-{number}"), 600));
    }
    for nonce in 1..5 {
        cluster.register(nonce);
    }

    cluster.pass(2 * SECOND);
    assert_eq!(policy_events(&cluster), ["over_budget"]);
    assert_eq!(cluster.state.offers().count(), 4);
}

#[test]
fn a_leader_that_cannot_compile_the_script_uses_the_default_and_reports_it() {
    let mut cluster = Cluster::new(Config::default());
    set_script(&mut cluster, "const INTERFACE = 7; rank(0, 0)");
    let (framework, _) = cluster.subscribe(subscription("eng", 600));
    cluster.register(1);
    cluster.pass(2 * SECOND);
    assert_eq!(offered(&cluster, &framework), "cpus:4;mem:4096");
    assert_eq!(policy_events(&cluster), ["failing"]);
}

#[test]
fn whitelist_and_offer_rules_exclude_agents() {
    let mut cluster = Cluster::new(Config::default());
    let hosts = Some(["h1".into(), "h2".into()].into());
    cluster.command(Command::SetWhitelist(SetWhitelist { hosts }));
    let rules = OfferRules {
        constraints: [(Role::from("eng"), only_on("h2"))].into(),
        min_allocatable: [(Role::from("eng"), vec!["cpus:4".parse().expect("good")])].into(),
    };
    let mut subscribe = subscription("eng", 600);
    subscribe.spec.rules = rules.into();
    let (framework, _) = cluster.subscribe(subscribe);
    let agents: Vec<_> = (1..=3).map(|nonce| cluster.register(nonce).0).collect();
    cluster.pass(5);
    assert_eq!(cluster.state.offers().map(|offer| &offer.agent).collect::<Vec<_>>(), [&agents[1]]);
    cluster.command(Command::SetWhitelist(SetWhitelist { hosts: None }));
    cluster.pass(2 * SECOND);
    assert_eq!(cluster.state.offers().count(), 1);
    let now = cluster.now;
    let why = cluster.leader.as_mut().expect("leading").explain(&framework, Some(&agents[2]), now);
    let expect =
        format!("role eng, agent {}: the framework's offer constraints exclude the agent", agents[2]);
    assert_eq!(why[0].to_string(), expect);
    check(&cluster);
}

#[test]
fn offer_constraints_apply_before_the_framework_returns() {
    let mut cluster = Cluster::new(Config::default());
    let constraints = [(Role::from("eng"), only_on("h2"))].into();
    let mut subscribe = subscription("eng", 600);
    subscribe.spec.rules = OfferRules { constraints, ..OfferRules::default() }.into();
    cluster.subscribe(subscribe);
    cluster.fail_over();
    let agents = [1, 2].map(|nonce| cluster.register(nonce).0);
    cluster.pass(2 * SECOND);
    assert_eq!(cluster.state.offers().map(|offer| &offer.agent).collect::<Vec<_>>(), [&agents[1]]);
}

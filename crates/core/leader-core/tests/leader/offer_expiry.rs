//! Tests that no framework keeps resources from another one by not answering its offers.

use std::sync::Arc;

use mesarch_leader_core::{Config, Leader};
use mesarch_state::{
    Command,
    command::{
        AcceptOffers, DeclineOffers, FrameworkRoles, Launch, Refuse, SetQuota, SetWhitelist, Subscribe,
        TaskSpec, ValidatedTask,
    },
};
use mesarch_types::{Constraint, Constraints, FrameworkId, Millis, OfferId, Predicate, Quota, Selector};

use crate::cluster::{Cluster, resources, subscription};

const SECOND: u64 = 1000;
/// Time between two looks at the state.
const STEP: u64 = 50;

/// Creates a cluster with one agent, which stays attached although it answers no pings.
fn cluster_with(config: Config) -> Cluster {
    let mut cluster =
        Cluster::new(Config { unresponsive_after: Millis::FOREVER, max_ping_timeouts: 10_000, ..config });
    cluster.register(1);
    cluster
}

fn cluster() -> Cluster {
    cluster_with(Config::default())
}

fn subscribe_with(cluster: &mut Cluster, role: &str, edit: impl FnOnce(&mut Subscribe)) -> FrameworkId {
    let stream = format!("stream-{}", cluster.state.frameworks().count()).into();
    let mut command = Subscribe { stream, ..subscription(role, 600) };
    edit(&mut command);
    let (framework, _) = cluster.subscribe(command);
    cluster.pass(5);
    framework
}

fn subscribe(cluster: &mut Cluster, role: &str) -> FrameworkId {
    subscribe_with(cluster, role, |_| {})
}

fn only_on(hostname: &str) -> impl FnOnce(&mut Subscribe) {
    let wanted =
        Constraint { selector: Selector::Hostname, predicate: Predicate::TextEquals(hostname.into()) };
    let constraints = Constraints::new(vec![vec![wanted]]).expect("one");
    |command| {
        let role = command.spec.roles.first().expect("one").clone();
        Arc::make_mut(&mut command.spec.rules).constraints.insert(role, constraints);
    }
}

fn set_quota(cluster: &mut Cluster, role: &str, guarantees: &str, limits: &str) {
    let amounts = |text: &str| text.parse().expect("good");
    let quota = Quota::new(role.into(), amounts(guarantees), amounts(limits)).expect("good");
    cluster.command(Command::SetQuota(SetQuota { quotas: vec![quota], force: false, must_exist: None }));
}

fn leader(cluster: &mut Cluster) -> &mut Leader {
    cluster.leader.as_mut().expect("leading")
}

fn offers(cluster: &Cluster, framework: &FrameworkId) -> Vec<OfferId> {
    cluster.state.framework(framework).expect("known").offers.iter().cloned().collect()
}

fn offered(cluster: &Cluster, framework: &FrameworkId) -> String {
    let offers = cluster.state.offers().filter(|offer| offer.framework == *framework);
    offers.map(|offer| offer.resources.without_allocation().to_string()).collect::<Vec<_>>().join(" + ")
}

/// Returns the time until a condition holds, in ms.
fn time_until(cluster: &mut Cluster, condition: impl Fn(&Cluster) -> bool) -> u64 {
    let began = cluster.now.0;
    while !condition(cluster) {
        assert!(cluster.now.0 - began < 300 * SECOND, "the condition does not come true");
        cluster.pass(STEP);
    }
    cluster.now.0 - began
}

fn time_until_offer(cluster: &mut Cluster, framework: &FrameworkId) -> u64 {
    time_until(cluster, |cluster| !offers(cluster, framework).is_empty())
}

/// Like [`time_until_offer`], rounded to seconds.
fn seconds_until_offer(cluster: &mut Cluster, framework: &FrameworkId) -> u64 {
    (time_until_offer(cluster, framework) + SECOND / 2) / SECOND
}

fn decline(cluster: &mut Cluster, framework: &FrameworkId, offers: Vec<OfferId>, refuse_ms: u64) {
    let (framework, refuse) = (framework.clone(), Refuse { duration: Millis(refuse_ms) });
    cluster.command(Command::DeclineOffers(DeclineOffers { framework, offers, refuse }));
    cluster.pass(5);
}

fn decline_all(cluster: &mut Cluster, framework: &FrameworkId, refuse_ms: u64) {
    let offers = offers(cluster, framework);
    decline(cluster, framework, offers, refuse_ms);
}

/// Launches one small task, and declines the rest without a filter.
fn launch(cluster: &mut Cluster, framework: &FrameworkId) {
    let (id, offers) = (format!("task-{}", cluster.index).into(), offers(cluster, framework));
    let role = cluster.state.offer(&offers[0]).expect("outstanding").role.clone();
    let resources = resources("cpus:0.1").allocated_to(&role);
    let task = ValidatedTask::Valid(TaskSpec { id, info: Default::default(), resources, executor: None });
    let (framework, launches) = (framework.clone(), vec![Launch { agent: None, group: None, task }]);
    let (operations, refuse) = (Vec::new(), Refuse { duration: Millis::ZERO });
    cluster.command(Command::AcceptOffers(AcceptOffers { framework, offers, launches, operations, refuse }));
    cluster.pass(5);
}

fn revive(cluster: &mut Cluster, framework: &FrameworkId) {
    cluster.command(Command::Revive(FrameworkRoles { framework: framework.clone(), roles: [].into() }));
}

fn explanation(cluster: &mut Cluster, framework: &FrameworkId) -> String {
    let now = cluster.now;
    leader(cluster).explain(framework, None, now).iter().map(|why| format!("{why}\n")).collect()
}

fn assert_keeps_offers(cluster: &mut Cluster, framework: &FrameworkId) {
    let before = offers(cluster, framework);
    cluster.pass(300 * SECOND);
    assert!(!before.is_empty());
    assert_eq!(offers(cluster, framework), before);
}

#[test]
fn an_unanswered_offer_goes_to_another_framework_after_ten_seconds() {
    let mut cluster = cluster();
    let worker = subscribe(&mut cluster, "worker");
    let silent = subscribe(&mut cluster, "silent");
    // From here on, the policy prefers the silent framework.
    launch(&mut cluster, &worker);
    cluster.pass(SECOND);
    let why = explanation(&mut cluster, &worker);
    assert!(why.contains(&format!("framework {silent} has an unanswered offer")), "{why}");
    assert_eq!(seconds_until_offer(&mut cluster, &worker), 9);
    assert_eq!(cluster.state.framework(&silent).expect("known").outbox.len(), 1, "a RESCIND");
    assert_eq!(leader(&mut cluster).counters().offers_expired, 1);
}

#[test]
fn offers_never_expire_without_a_timeout() {
    let mut cluster = cluster_with(Config { offer_timeout: None, ..Config::default() });
    let silent = subscribe(&mut cluster, "silent");
    subscribe(&mut cluster, "worker");
    assert_keeps_offers(&mut cluster, &silent);
}

#[test]
fn an_offer_is_kept_while_no_other_framework_could_get_it() {
    let mut cluster = cluster();
    let filtering = subscribe(&mut cluster, "filtering");
    decline_all(&mut cluster, &filtering, 400 * SECOND);
    let holder = subscribe_with(&mut cluster, "holder", |command| {
        command.spec.roles.insert("second-role".into());
    });
    subscribe_with(&mut cluster, "suppressing", |command| command.suppressed = command.spec.roles.clone());
    subscribe_with(&mut cluster, "elsewhere", only_on("h2"));
    subscribe_with(&mut cluster, "large", |command| {
        Arc::make_mut(&mut command.spec.rules)
            .min_allocatable
            .insert("large".into(), vec!["cpus:5".parse().expect("good")]);
    });
    assert_keeps_offers(&mut cluster, &holder);
    assert_eq!(seconds_until_offer(&mut cluster, &filtering), 100, "at the end of its filter");
}

#[test]
fn an_offer_of_reserved_resources_is_kept_from_other_roles() {
    let mut cluster = Cluster::new(Config {
        unresponsive_after: Millis::FOREVER,
        max_ping_timeouts: 10_000,
        ..Config::default()
    });
    cluster.register_with(1, "cpus(db):4;mem(db):4096");
    let holder = subscribe(&mut cluster, "db");
    subscribe(&mut cluster, "web");
    assert_keeps_offers(&mut cluster, &holder);
    let sibling = subscribe(&mut cluster, "db");
    assert_eq!(seconds_until_offer(&mut cluster, &sibling), 0);
}

#[test]
fn resources_that_all_others_decline_return_at_once() {
    let mut cluster = cluster();
    let holder = subscribe(&mut cluster, "holder");
    let other = subscribe(&mut cluster, "other");
    for _ in 0..3 {
        assert_eq!(seconds_until_offer(&mut cluster, &other), 10);
        decline_all(&mut cluster, &other, 0);
        assert_eq!(offered(&cluster, &holder), "cpus:4;mem:4096");
    }
}

#[test]
fn a_hoarding_framework_comes_last_on_all_agents_until_it_answers() {
    for is_answer_late in [false, true] {
        let mut cluster = cluster();
        let silent = subscribe(&mut cluster, "silent");
        let first = offers(&cluster, &silent);
        let worker = subscribe(&mut cluster, "worker");
        assert_eq!(seconds_until_offer(&mut cluster, &worker), 10);
        assert_eq!(leader(&mut cluster).hoarding_frameworks(), 1);
        assert!(explanation(&mut cluster, &silent).contains("comes last until it answers"));
        cluster.register(2);
        cluster.pass(5);
        assert_eq!(offers(&cluster, &worker).len(), 2, "although its share is larger");

        decline_all(&mut cluster, &worker, 0);
        revive(&mut cluster, &silent);
        assert_eq!(leader(&mut cluster).hoarding_frameworks(), 1, "REVIVE is no answer");
        let answered = if is_answer_late { first } else { offers(&cluster, &silent)[..1].to_vec() };
        decline(&mut cluster, &silent, answered, 0);
        assert_eq!(leader(&mut cluster).hoarding_frameworks(), 0);
    }
}

/// Returns the time in which a worker launches ten tasks, one from each offer. `before` silent frameworks
/// subscribe before the worker, and `after` subscribe while it has its first offer.
fn time_for_ten_tasks(before: usize, after: usize, role: fn(usize) -> String) -> u64 {
    let mut cluster = cluster();
    let began = cluster.now.0;
    for number in 0..before {
        subscribe(&mut cluster, &role(number));
    }
    let worker = subscribe(&mut cluster, &role(99));
    time_until_offer(&mut cluster, &worker);
    for number in 0..after {
        subscribe(&mut cluster, &role(before + number));
    }
    for _ in 0..10 {
        time_until_offer(&mut cluster, &worker);
        launch(&mut cluster, &worker);
    }
    cluster.now.0 - began
}

#[test]
fn twenty_silent_frameworks_delay_a_worker_little_more_than_one() {
    let roles: [fn(usize) -> String; 2] = [|number| format!("role-{number:02}"), |_| "shared".to_owned()];
    for role in roles {
        let with_one = time_for_ten_tasks(1, 0, role);
        // Those that subscribe during the first offer have called since. Together they cost one more timeout.
        for (before, after, extra) in [(20, 0, 15), (10, 10, 15), (0, 20, 5)] {
            let time = time_for_ten_tasks(before, after, role);
            let limit = with_one + extra * SECOND;
            assert!(time <= limit, "{before}, {after}: {time} ms, with one {with_one} ms");
        }
    }
}

#[test]
fn a_worker_does_not_wait_for_frameworks_that_have_long_been_silent() {
    let mut cluster = cluster();
    for number in 0..20 {
        subscribe(&mut cluster, &format!("role-{number}"));
    }
    for _ in 0..5 {
        cluster.pass(97 * SECOND);
        let worker = subscribe(&mut cluster, "worker");
        assert!(seconds_until_offer(&mut cluster, &worker) <= 10);
        decline_all(&mut cluster, &worker, 3600 * SECOND);
    }
}

#[test]
fn a_timer_that_revives_offers_gives_each_silent_framework_only_one_turn() {
    let mut cluster = cluster();
    let silent: Vec<_> = (0..10).map(|number| subscribe(&mut cluster, &format!("role-{number}"))).collect();
    let worker = subscribe(&mut cluster, "worker");
    let began = cluster.now.0;
    while offers(&cluster, &worker).is_empty() {
        assert!(cluster.now.0 - began < 105 * SECOND);
        for framework in &silent {
            revive(&mut cluster, framework);
        }
        cluster.pass(2 * SECOND);
    }
}

/// Creates a cluster with a worker that has an offer and a task, and therefore a larger share than a new
/// framework.
fn cluster_with_worker() -> (Cluster, FrameworkId) {
    let mut cluster = cluster();
    let worker = subscribe(&mut cluster, "worker");
    launch(&mut cluster, &worker);
    time_until_offer(&mut cluster, &worker);
    (cluster, worker)
}

/// Creates a cluster in which twenty frameworks have launched a task and now hang. One of them has the offer
/// that a worker with a larger share has just declined.
fn cluster_with_hung_frameworks() -> (Cluster, FrameworkId) {
    let mut cluster = cluster_with(Config { agents_expected: Millis(600 * SECOND), ..Config::default() });
    let mut hung = Vec::new();
    for _ in 0..20 {
        let framework = subscribe(&mut cluster, "shared");
        time_until_offer(&mut cluster, &framework);
        cluster.command(Command::Suppress(FrameworkRoles { framework: framework.clone(), roles: [].into() }));
        launch(&mut cluster, &framework);
        hung.push(framework);
    }

    let worker = subscribe(&mut cluster, "shared");
    for _ in 0..2 {
        time_until_offer(&mut cluster, &worker);
        launch(&mut cluster, &worker);
    }
    time_until_offer(&mut cluster, &worker);

    for framework in &hung {
        revive(&mut cluster, framework);
    }
    decline_all(&mut cluster, &worker, 0);
    (cluster, worker)
}

#[test]
fn twenty_frameworks_that_hang_after_a_task_cost_one_timeout() {
    let (mut cluster, worker) = cluster_with_hung_frameworks();
    assert_eq!(seconds_until_offer(&mut cluster, &worker), 10);
}

#[test]
fn the_rest_of_an_expired_offer_goes_to_the_quiet_framework_with_the_latest_call() {
    let (mut cluster, worker) = cluster_with_hung_frameworks();
    let new = subscribe(&mut cluster, "new");
    assert_eq!(seconds_until_offer(&mut cluster, &new), 10);
    launch(&mut cluster, &new);
    assert_eq!(seconds_until_offer(&mut cluster, &worker), 0);
}

#[test]
fn the_policy_decides_again_one_timeout_after_an_expiry() {
    for (pause, is_worker_first) in [(5 * SECOND, true), (12 * SECOND, false)] {
        let (mut cluster, worker) = cluster_with_worker();
        let others = ["one", "other"].map(|role| subscribe(&mut cluster, role));
        decline_all(&mut cluster, &worker, 0);
        let quiet = others.iter().find(|other| offers(&cluster, other).is_empty()).expect("one offer");
        assert_eq!(seconds_until_offer(&mut cluster, &worker), 10);
        // The whitelist keeps the resources free during the pause.
        cluster.command(Command::SetWhitelist(SetWhitelist { hosts: Some(["h2".into()].into()) }));
        decline_all(&mut cluster, &worker, 0);
        cluster.pass(pause);
        cluster.command(Command::SetWhitelist(SetWhitelist { hosts: None }));
        let first = if is_worker_first { &worker } else { quiet };
        assert!(seconds_until_offer(&mut cluster, first) <= 1, "after {pause} ms");
    }
}

#[test]
fn a_framework_that_has_missed_one_offer_gets_another_before_a_silent_one() {
    let (mut cluster, worker) = cluster_with_worker();
    let silent = subscribe(&mut cluster, "silent");
    assert_eq!(seconds_until_offer(&mut cluster, &silent), 10);
    assert_eq!(seconds_until_offer(&mut cluster, &worker), 10, "although its share is larger");
}

#[test]
fn a_hoarding_framework_does_not_take_its_quota_back_on_another_agent() {
    let mut cluster = cluster();
    set_quota(&mut cluster, "eng", "", "cpus:2;mem:512");
    subscribe(&mut cluster, "eng");
    for number in 2..50 {
        cluster.register(number);
    }
    let worker = subscribe_with(&mut cluster, "eng", only_on("h7"));
    assert!(seconds_until_offer(&mut cluster, &worker) <= 11);
}

#[test]
fn an_offer_of_an_agent_outside_the_whitelist_expires_if_it_keeps_quota() {
    let mut cluster = cluster();
    set_quota(&mut cluster, "eng", "", "cpus:4;mem:4096");
    let silent = subscribe(&mut cluster, "eng");
    cluster.register(2);
    let held = cluster.state.offers().next().expect("one").agent.clone();
    let free = cluster.state.agents().find(|agent| agent.id != held).expect("two").spec.hostname.clone();
    cluster.command(Command::SetWhitelist(SetWhitelist { hosts: Some([free].into()) }));
    assert_keeps_offers(&mut cluster, &silent);
    let worker = subscribe(&mut cluster, "eng");
    assert!(seconds_until_offer(&mut cluster, &worker) <= 11);
}

#[test]
fn a_slow_framework_gets_the_whole_timeout_for_the_resources_of_an_expired_offer() {
    let mut cluster = cluster();
    subscribe(&mut cluster, "silent");
    let slow = subscribe(&mut cluster, "slow");
    time_until_offer(&mut cluster, &slow);
    cluster.pass(9 * SECOND);
    launch(&mut cluster, &slow);
    assert_eq!(cluster.state.tasks().count(), 1);
}

#[test]
fn the_parts_of_an_agent_are_rescinded_together() {
    let mut cluster = cluster();
    set_quota(&mut cluster, "silent", "", "cpus:2");
    let silent = subscribe(&mut cluster, "silent");
    cluster.pass(4 * SECOND);
    set_quota(&mut cluster, "silent", "", "");
    let large = subscribe_with(&mut cluster, "large", |command| {
        Arc::make_mut(&mut command.spec.rules)
            .min_allocatable
            .insert("large".into(), vec!["cpus:4".parse().expect("good")]);
    });
    cluster.pass(SECOND);
    assert_eq!(offers(&cluster, &silent).len(), 2);
    assert_eq!(seconds_until_offer(&mut cluster, &large), 5);
    assert_eq!(offered(&cluster, &large), "cpus:4;mem:4096");
}

#[test]
fn the_offers_of_two_frameworks_are_rescinded_for_one_that_needs_both() {
    let mut cluster = cluster();
    for role in ["one", "other"] {
        set_quota(&mut cluster, role, "", "cpus:2;mem:2048");
        subscribe(&mut cluster, role);
        cluster.pass(SECOND);
    }
    let large = subscribe_with(&mut cluster, "large", |command| {
        let least = vec!["cpus:4".parse().expect("good")];
        Arc::make_mut(&mut command.spec.rules).min_allocatable.insert("large".into(), least);
    });
    assert!(seconds_until_offer(&mut cluster, &large) <= 20);
    assert_eq!(offered(&cluster, &large), "cpus:4;mem:4096");
}

#[test]
fn a_hold_keeps_room_from_small_tasks_across_a_failover() {
    let mut cluster = cluster();
    let small = subscribe(&mut cluster, "small");
    let large = subscribe_with(&mut cluster, "large", |command| {
        let least = vec!["cpus:4".parse().expect("good")];
        Arc::make_mut(&mut command.spec.rules).min_allocatable.insert("large".into(), least);
    });
    launch(&mut cluster, &small);
    cluster.pass(12 * SECOND);
    let waiters = leader(&mut cluster).waiters();
    assert_eq!(waiters[0].framework, large);
    assert!(waiters[0].wait.hold.is_some());

    cluster.fail_over();
    assert_eq!(leader(&mut cluster).waiters(), waiters);
    decline_all(&mut cluster, &small, 0);
    cluster.pass(SECOND);
    assert_eq!(offered(&cluster, &small), "mem:4096");
}

#[test]
fn a_silent_framework_keeps_only_its_guarantee() {
    let mut cluster = cluster();
    set_quota(&mut cluster, "silent", "cpus:1;mem:1024", "");
    let silent = subscribe(&mut cluster, "silent");
    assert_eq!(offered(&cluster, &silent), "cpus:4;mem:4096");
    let worker = subscribe(&mut cluster, "worker");
    assert_eq!(seconds_until_offer(&mut cluster, &worker), 10);
    assert_eq!(offered(&cluster, &worker), "cpus:3;mem:3072");
    launch(&mut cluster, &worker);
    time_until_offer(&mut cluster, &worker);
    decline_all(&mut cluster, &worker, 3600 * SECOND);
    cluster.pass(5 * SECOND);
    assert_keeps_offers(&mut cluster, &silent);
    let sibling = subscribe(&mut cluster, "silent");
    assert_eq!(seconds_until_offer(&mut cluster, &sibling), 0, "the guarantee is for the whole role");
}

#[test]
fn an_offer_expires_if_it_keeps_quota_from_a_framework_on_another_agent() {
    for (quota_role, guarantees, limits) in
        [("eng", "", "cpus:4;mem:4096"), ("absent", "cpus:4;mem:4096", "")]
    {
        let mut cluster = cluster();
        let silent = subscribe(&mut cluster, "eng");
        set_quota(&mut cluster, quota_role, guarantees, limits);
        cluster.register(2);
        cluster.pass(SECOND);
        let held = cluster.state.offers().next().expect("one").agent.clone();
        let free = cluster.state.agents().find(|agent| agent.id != held).expect("two").spec.hostname.clone();
        let worker = subscribe_with(&mut cluster, "eng", only_on(&free));
        assert!(seconds_until_offer(&mut cluster, &worker) <= 11, "{quota_role}");
        launch(&mut cluster, &worker);
        assert_eq!(leader(&mut cluster).hoarding_frameworks(), 1);
        time_until_offer(&mut cluster, &worker);
        decline_all(&mut cluster, &worker, 3600 * SECOND);
        assert!(seconds_until_offer(&mut cluster, &silent) <= 3, "nobody else wants the quota");
    }
}

#[test]
fn a_new_leader_starts_the_timeout_again() {
    let mut cluster = cluster_with(Config { agents_expected: Millis(600 * SECOND), ..Config::default() });
    let frameworks = ["silent", "worker"].map(|role| (role, subscribe(&mut cluster, role)));
    cluster.pass(8 * SECOND);
    cluster.fail_over();
    for (number, (role, framework)) in frameworks.iter().enumerate() {
        let (framework, resume) = (Some(framework.clone()), Some(format!("stream-{number}").into()));
        cluster.subscribe(Subscribe { framework, resume, ..subscription(role, 600) });
    }
    cluster.pass(4 * SECOND);
    assert_eq!(offers(&cluster, &frameworks[0].1).len(), 1, "it has time to answer");
    assert_eq!(seconds_until_offer(&mut cluster, &frameworks[1].1), 6);
}

#[test]
fn hung_frameworks_that_resume_their_streams_cost_one_timeout_after_a_failover() {
    let (mut cluster, worker) = cluster_with_hung_frameworks();
    cluster.fail_over();

    let streams: Vec<_> =
        cluster.state.frameworks().map(|known| (known.id.clone(), known.last_stream().cloned())).collect();
    for (framework, resume) in streams {
        cluster.subscribe(Subscribe { framework: Some(framework), resume, ..subscription("shared", 600) });
    }
    revive(&mut cluster, &worker);
    assert_eq!(seconds_until_offer(&mut cluster, &worker), 10);
}

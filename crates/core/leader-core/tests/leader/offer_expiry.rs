//! Tests that no framework keeps resources from another one by not answering its offers.

use std::sync::Arc;

use mesarch_leader_core::{Config, Leader};
use mesarch_state::{
    Command,
    command::{
        AcceptOffers, DeclineOffers, FrameworkRoles, Launch, Refuse, SetQuota, SetWhitelist, Subscribe,
        TaskSpec, Teardown, ValidatedTask,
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
    cluster.command(Command::SetQuota(SetQuota { quotas: vec![quota], force: false, there: None }));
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
fn declined_resources_return_at_once_and_the_timeout_doubles() {
    let mut cluster = cluster();
    let holder = subscribe(&mut cluster, "holder");
    let others = ["a", "b"].map(|role| subscribe(&mut cluster, role));
    let round = |cluster: &mut Cluster| {
        let before = offers(cluster, &holder);
        let time = time_until(cluster, |cluster| offers(cluster, &holder) != before);
        for _ in &others {
            let asked = others.iter().find(|other| !offers(cluster, other).is_empty()).expect("a turn");
            decline_all(cluster, asked, 0);
        }
        assert_eq!(offered(cluster, &holder), "cpus:4;mem:4096");
        assert_eq!(leader(cluster).hoarding_frameworks(), 0);
        (time + SECOND / 2) / SECOND
    };
    assert_eq!([(); 6].map(|()| round(&mut cluster)), [10, 20, 40, 80, 120, 120]);
    revive(&mut cluster, &others[0]);
    assert_eq!([(); 2].map(|()| round(&mut cluster)), [10, 20]);
    let new = subscribe(&mut cluster, "new");
    time_until(&mut cluster, |cluster| offers(cluster, &holder).is_empty());
    others.iter().cycle().take(4).for_each(|other| decline_all(&mut cluster, other, 0));
    assert_eq!(seconds_until_offer(&mut cluster, &new), 0);
    assert!(cluster.now.0 < 431 * SECOND, "a new framework resets the timeout: {}", cluster.now.0);
}

#[test]
fn a_hoarding_framework_comes_last_and_gets_less_time_until_it_answers() {
    for is_answer_late in [false, true] {
        let mut cluster = cluster();
        let silent = subscribe(&mut cluster, "silent");
        let first = offers(&cluster, &silent);
        let worker = subscribe(&mut cluster, "worker");
        assert_eq!(seconds_until_offer(&mut cluster, &worker), 10);
        launch(&mut cluster, &worker);
        assert_eq!(leader(&mut cluster).hoarding_frameworks(), 1);
        assert!(explanation(&mut cluster, &silent).contains("comes last until it answers"));
        assert_eq!(seconds_until_offer(&mut cluster, &worker), 2);
        cluster.register(2);
        cluster.pass(5);
        assert_eq!(offers(&cluster, &worker).len(), 2, "although its share is larger");

        decline_all(&mut cluster, &worker, 0);
        revive(&mut cluster, &silent);
        assert_eq!(leader(&mut cluster).hoarding_frameworks(), 1, "REVIVE is no answer");
        let answered = if is_answer_late { first } else { offers(&cluster, &silent)[..1].to_vec() };
        decline(&mut cluster, &silent, answered, 0);
        assert_eq!(leader(&mut cluster).hoarding_frameworks(), 0);
        let kept = offers(&cluster, &silent);
        cluster.pass(9 * SECOND);
        assert!(!kept.is_empty() && kept.iter().all(|offer| cluster.state.offer(offer).is_some()));
    }
}

#[test]
fn the_time_of_a_hoarding_framework_doubles_while_others_decline() {
    let mut cluster = cluster();
    let silent = subscribe(&mut cluster, "silent");
    let worker = subscribe(&mut cluster, "worker");
    time_until_offer(&mut cluster, &worker);
    launch(&mut cluster, &worker);
    assert!(!offers(&cluster, &silent).is_empty());
    let times = [(); 4].map(|()| {
        let time = seconds_until_offer(&mut cluster, &worker);
        decline_all(&mut cluster, &worker, 0);
        time
    });
    assert_eq!(times, [2, 4, 8, 16]);
    time_until_offer(&mut cluster, &worker);
    launch(&mut cluster, &worker);
    assert_eq!(seconds_until_offer(&mut cluster, &worker), 2);
}

/// Returns the time in which a worker launches ten tasks, one from each offer. `before` silent frameworks subscribe before
/// the worker, and `after` subscribe after it.
fn time_for_ten_tasks(before: usize, after: usize, role: fn(usize) -> String) -> (u64, u64) {
    let mut cluster = cluster();
    (0..before).for_each(|number| drop(subscribe(&mut cluster, &role(number))));
    let worker = subscribe(&mut cluster, &role(99));
    (0..after).for_each(|number| drop(subscribe(&mut cluster, &role(before + number))));
    let first = time_until_offer(&mut cluster, &worker);
    for _ in 0..10 {
        time_until_offer(&mut cluster, &worker);
        launch(&mut cluster, &worker);
    }
    (first, cluster.now.0)
}

#[test]
fn twenty_silent_frameworks_delay_a_worker_little_more_than_one() {
    let roles: [fn(usize) -> String; 2] = [|number| format!("role-{number:02}"), |_| "shared".to_owned()];
    for role in roles {
        let (first_of_one, all_of_one) = time_for_ten_tasks(1, 0, role);
        for (before, after, more) in [(20, 0, 0), (10, 10, 5 * SECOND), (1, 19, 10 * SECOND)] {
            let (first, all) = time_for_ten_tasks(before, after, role);
            assert!(first <= first_of_one + more + SECOND / 2, "{before}, {after}: {first} ms");
            assert!(all <= all_of_one + 10 * SECOND, "{before}, {after}: {all} ms, {all_of_one} ms");
        }
    }
}

#[test]
fn a_worker_does_not_wait_for_frameworks_that_have_long_been_silent() {
    let mut cluster = cluster();
    (0..20).for_each(|number| drop(subscribe(&mut cluster, &format!("role-{number}"))));
    for _ in 0..5 {
        cluster.pass(97 * SECOND);
        let worker = subscribe(&mut cluster, "worker");
        assert!(seconds_until_offer(&mut cluster, &worker) <= 10);
        decline_all(&mut cluster, &worker, 3600 * SECOND);
    }
}

#[test]
fn a_timer_that_revives_offers_gives_silent_frameworks_no_extra_time() {
    let mut cluster = cluster();
    let mut silent: Vec<_> =
        (0..10).map(|number| subscribe(&mut cluster, &format!("role-{number}"))).collect();
    let worker = subscribe(&mut cluster, "worker");
    silent.push(subscribe(&mut cluster, "role-10"));
    let began = cluster.now.0;
    while offers(&cluster, &worker).is_empty() {
        assert!(cluster.now.0 - began < 20 * SECOND);
        silent.iter().for_each(|framework| revive(&mut cluster, framework));
        cluster.pass(SECOND / 4);
    }
}

/// Creates a cluster with a worker that has a task, and therefore a larger share than a new framework.
fn cluster_with_worker() -> (Cluster, FrameworkId) {
    let mut cluster = cluster();
    let worker = subscribe(&mut cluster, "worker");
    launch(&mut cluster, &worker);
    (cluster, worker)
}

#[test]
fn a_silent_framework_gains_no_time_by_subscribing_again() {
    let (mut cluster, worker) = cluster_with_worker();
    let silent = subscribe(&mut cluster, "silent");
    decline_all(&mut cluster, &worker, 0);
    let has_offer = [(); 2].map(|()| {
        cluster.pass(7 * SECOND);
        let stream = format!("stream-at-{}", cluster.now.0).into();
        subscribe_with(&mut cluster, "silent", |again| {
            (again.framework, again.stream) = (Some(silent.clone()), stream);
        });
        !offers(&cluster, &worker).is_empty()
    });
    assert_eq!(has_offer, [false, true], "one failover of a scheduler is no disadvantage");
}

#[test]
fn short_lived_silent_frameworks_share_one_timeout() {
    let (mut cluster, worker) = cluster_with_worker();
    let mut holder = subscribe(&mut cluster, "silent");
    decline_all(&mut cluster, &worker, 0);
    let has_offer = [(); 3].map(|()| {
        cluster.pass(4 * SECOND);
        let stream = format!("stream-at-{}", cluster.now.0).into();
        let next = subscribe_with(&mut cluster, "silent", |new| new.stream = stream);
        cluster.command(Command::Teardown(Teardown { framework: std::mem::replace(&mut holder, next) }));
        cluster.pass(5);
        !offers(&cluster, &worker).is_empty()
    });
    assert_eq!(has_offer, [false, false, true]);
}

#[test]
fn later_silent_frameworks_do_not_overtake_one_that_waits_for_its_first_offer() {
    let mut cluster = cluster();
    subscribe(&mut cluster, "silent");
    let worker = subscribe(&mut cluster, "worker");
    for _ in 0..2 {
        cluster.pass(8 * SECOND);
        subscribe(&mut cluster, "silent");
    }
    assert_eq!(seconds_until_offer(&mut cluster, &worker), 2, "after the turn of the second silent one");
}

#[test]
fn new_silent_frameworks_do_not_overtake_one_that_answers() {
    let (mut cluster, worker) = cluster_with_worker();
    subscribe(&mut cluster, "first");
    decline_all(&mut cluster, &worker, 0);
    cluster.pass(8 * SECOND);
    subscribe(&mut cluster, "second");
    assert_eq!(seconds_until_offer(&mut cluster, &worker), 2);
}

/// The way in which silent frameworks come and go.
#[derive(Clone, Copy, Debug)]
enum Churn {
    SubscribesAgain,
    IsReplaced,
    RestartsWithNewId,
    IsJoinedByAnother,
}

const CHURNS: [Churn; 4] =
    [Churn::SubscribesAgain, Churn::IsReplaced, Churn::RestartsWithNewId, Churn::IsJoinedByAnother];

/// Runs five minutes in which a silent framework of the role `eng` subscribes every 7 s. Returns the longest time in which
/// `worker` had no offer, in seconds. The worker declines its offers. `on_step` runs after each step.
fn longest_wait(
    cluster: &mut Cluster,
    worker: &FrameworkId,
    churn: Churn,
    mut on_step: impl FnMut(&mut Cluster),
) -> u64 {
    let (mut silent, mut offered_at, mut longest) = (subscribe(cluster, "eng"), cluster.now.0, 0);
    for step in 1..300 * SECOND / STEP {
        if step % (7 * SECOND / STEP) == 0 {
            if matches!(churn, Churn::RestartsWithNewId) {
                cluster.command(Command::Teardown(Teardown { framework: silent.clone() }));
            }
            let framework = matches!(churn, Churn::SubscribesAgain).then(|| silent.clone());
            let stream = format!("stream-at-{step}").into();
            let (next, _) = cluster.subscribe(Subscribe { framework, stream, ..subscription("eng", 600) });
            let previous = std::mem::replace(&mut silent, next);
            if matches!(churn, Churn::IsReplaced) {
                cluster.command(Command::Teardown(Teardown { framework: previous }));
            }
        }
        cluster.pass(STEP);
        on_step(cluster);
        longest = longest.max(cluster.now.0 - offered_at);
        if !offers(cluster, worker).is_empty() {
            offered_at = cluster.now.0;
            decline_all(cluster, worker, SECOND);
        }
    }
    longest / SECOND
}

#[test]
fn answers_for_other_resources_give_silent_frameworks_no_extra_time() {
    for churn in CHURNS {
        let mut cluster = cluster();
        set_quota(&mut cluster, "small", "cpus:1;mem:1024", "cpus:1;mem:1024");
        let small = subscribe(&mut cluster, "small");
        let worker = subscribe(&mut cluster, "eng");
        launch(&mut cluster, &worker);
        let wait = longest_wait(&mut cluster, &worker, churn, |cluster| {
            if !offers(cluster, &small).is_empty() {
                decline_all(cluster, &small, 0);
            }
        });
        assert!(wait <= 20, "{churn:?}: {wait} s");
    }
}

#[test]
fn a_framework_that_uses_a_part_of_an_expired_offer_does_not_end_the_turns_of_others() {
    for is_worker_new in [false, true] {
        let mut cluster = Cluster::new(Config {
            unresponsive_after: Millis::FOREVER,
            max_ping_timeouts: 10_000,
            ..Config::default()
        });
        cluster.register_with(1, "cpus:100;mem:4096");
        // The policy prefers the busy framework to a worker with many tasks.
        let old = (!is_worker_new).then(|| subscribe(&mut cluster, "work"));
        for worker in old.iter().cycle().take(200) {
            time_until_offer(&mut cluster, worker);
            launch(&mut cluster, worker);
        }
        let busy = subscribe(&mut cluster, "work");
        time_until_offer(&mut cluster, &busy);
        subscribe(&mut cluster, "eng");
        launch(&mut cluster, &busy);
        let worker = old.unwrap_or_else(|| subscribe(&mut cluster, "work"));
        let wait = longest_wait(&mut cluster, &worker, Churn::IsJoinedByAnother, |cluster| {
            if !offers(cluster, &busy).is_empty() {
                launch(cluster, &busy);
            }
        });
        assert!(wait <= 30, "{is_worker_new}: {wait} s");
    }
}

#[test]
fn silent_frameworks_keep_quota_no_longer_if_there_are_many_agents() {
    for (churn, needs_one_agent) in CHURNS.into_iter().flat_map(|churn| [(churn, false), (churn, true)]) {
        let mut cluster = cluster();
        set_quota(&mut cluster, "eng", "", "cpus:2;mem:512");
        (2..50).for_each(|number| drop(cluster.register(number)));
        let worker = if needs_one_agent {
            subscribe_with(&mut cluster, "eng", only_on("h7"))
        } else {
            subscribe(&mut cluster, "eng")
        };
        launch(&mut cluster, &worker);
        let wait = longest_wait(&mut cluster, &worker, churn, |_| {});
        assert!(wait <= 20, "{churn:?}, {needs_one_agent}: {wait} s");
    }
}

#[test]
fn a_framework_that_has_missed_one_offer_gets_another_although_silent_ones_keep_coming() {
    let (mut cluster, worker) = cluster_with_worker();
    time_until_offer(&mut cluster, &worker);
    subscribe(&mut cluster, "eng");
    time_until(&mut cluster, |cluster| offers(cluster, &worker).is_empty());
    let wait = longest_wait(&mut cluster, &worker, Churn::IsJoinedByAnother, |_| {});
    assert!(wait <= 180, "{wait} s");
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
        assert!(explanation(&mut cluster, &silent).contains("others get its quota"));
        launch(&mut cluster, &worker);
        assert_eq!(leader(&mut cluster).hoarding_frameworks(), 1);
        time_until_offer(&mut cluster, &worker);
        decline_all(&mut cluster, &worker, 3600 * SECOND);
        assert!(seconds_until_offer(&mut cluster, &silent) <= 3, "the pause ends");
    }
}

#[test]
fn offers_expire_although_the_leader_changes_every_eight_seconds() {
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
    assert_eq!(seconds_until_offer(&mut cluster, &frameworks[1].1), 1);
}

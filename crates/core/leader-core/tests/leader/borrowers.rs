//! Tests of offers to preemptible roles, and to regular roles beside them.

use mesarch_leader_core::Config;
use mesarch_state::{
    Command,
    command::{AcceptOffers, FrameworkRoles, Launch, Refuse, SetQuota, SetWeights, TaskSpec, ValidatedTask},
    model::Offer,
};
use mesarch_types::{FrameworkId, Millis, Quota, Weight};

use crate::cluster::{Cluster, resources, subscription};

const BORROWER: &str = "eng/preemptible";
const WHOLE: &str = "cpus:4;mem:4096";

/// Creates a cluster whose agents stay attached although they answer no pings.
fn cluster(agents: u8) -> Cluster {
    let config =
        Config { unresponsive_after: Millis::FOREVER, max_ping_timeouts: 10_000, ..Config::default() };
    let mut cluster = Cluster::new(config);
    for nonce in 1..=agents {
        cluster.register(nonce);
    }
    cluster
}

fn pass(cluster: &mut Cluster, millis: u64) {
    cluster.pass(millis);
    assert_eq!(cluster.leader.as_ref().expect("leading").check_index(&cluster.state), Ok(()));
}

fn subscribe(cluster: &mut Cluster, role: &str) -> FrameworkId {
    let (framework, _) = cluster.subscribe(subscription(role, 600));
    pass(cluster, 5);
    framework
}

fn offers(cluster: &Cluster, role: &str) -> Vec<Offer> {
    cluster.state.offers().filter(|offer| offer.role.as_str() == role).cloned().collect()
}

fn offered(cluster: &Cluster, role: &str) -> Vec<String> {
    offers(cluster, role).iter().map(|offer| offer.resources.without_allocation().to_string()).collect()
}

/// Launches a task with the role's first offer, and declines the rest for an hour.
fn launch(cluster: &mut Cluster, role: &str, size: &str) {
    let offer = offers(cluster, role).remove(0);
    let task = ValidatedTask::Valid(TaskSpec {
        id: format!("task-{}", cluster.index).into(),
        info: Default::default(),
        resources: resources(size).allocated_to(&offer.role),
        executor: None,
    });
    cluster.command(Command::AcceptOffers(AcceptOffers {
        framework: offer.framework,
        offers: vec![offer.id],
        launches: vec![Launch { agent: None, group: None, task }],
        operations: Vec::new(),
        refuse: Refuse { duration: Millis::from_secs(3600) },
    }));
    pass(cluster, 5);
}

#[test]
fn borrowers_get_what_is_guaranteed_or_in_a_regular_offer() {
    let mut cluster = cluster(1);
    let quota = Quota::new("ops".into(), "cpus:4".parse().unwrap(), Default::default()).unwrap();
    cluster.command(Command::SetQuota(SetQuota { quotas: vec![quota], force: false, must_exist: None }));
    subscribe(&mut cluster, "ops");
    let kept = offers(&cluster, "ops");

    subscribe(&mut cluster, BORROWER);
    pass(&mut cluster, 30_000);
    assert_eq!(offered(&cluster, BORROWER), [WHOLE]);
    assert_eq!(offers(&cluster, "ops"), kept, "a borrower is no competitor");

    launch(&mut cluster, "ops", WHOLE);
    assert!(offers(&cluster, BORROWER).is_empty());
}

#[test]
fn one_framework_has_a_regular_and_a_preemptible_role() {
    let mut cluster = cluster(1);
    let mut command = subscription("eng", 600);
    command.spec.roles.insert(BORROWER.into());
    let (framework, _) = cluster.subscribe(command);
    pass(&mut cluster, 5);

    launch(&mut cluster, "eng", "cpus:1");
    assert_eq!(offered(&cluster, BORROWER), ["cpus:3;mem:4096"]);
    launch(&mut cluster, BORROWER, "cpus:1");
    pass(&mut cluster, 5000);
    assert!(offers(&cluster, BORROWER).is_empty(), "the filter applies");

    let reasons = cluster.leader.as_mut().unwrap().explain(&framework, None, cluster.now);
    for role in ["eng", BORROWER] {
        assert!(reasons.iter().any(|why| why.role == Some(role.into())), "{reasons:?}");
    }

    cluster.command(Command::Revive(FrameworkRoles { framework, roles: [].into() }));
    pass(&mut cluster, 5);
    assert_eq!(offered(&cluster, "eng"), ["cpus:3;mem:4096"]);
    assert_eq!(offered(&cluster, BORROWER), ["cpus:2;mem:4096"]);

    cluster.fail_over();
    pass(&mut cluster, 5);
}

#[test]
fn a_framework_gets_no_agent_with_borrowers_in_its_first_second() {
    let mut cluster = cluster(2);
    subscribe(&mut cluster, BORROWER);
    launch(&mut cluster, BORROWER, WHOLE);

    subscribe(&mut cluster, "ops");
    pass(&mut cluster, 900);
    let early = offers(&cluster, "ops");
    assert_eq!(early.len(), 1);
    assert!(!cluster.state.agent(&early[0].agent).unwrap().has_borrowers());

    pass(&mut cluster, 200);
    assert_eq!(offered(&cluster, "ops"), [WHOLE, WHOLE]);
}

#[test]
fn borrowers_share_by_the_weights_of_their_teams() {
    let mut cluster = cluster(0);
    subscribe(&mut cluster, BORROWER);
    subscribe(&mut cluster, "ops/preemptible");
    let weights = vec![("eng".into(), Weight::from_thousandths(3000).unwrap())];
    cluster.command(Command::SetWeights(SetWeights { weights }));

    for nonce in 1..=8 {
        cluster.register(nonce);
    }
    pass(&mut cluster, 5);
    assert_eq!(offers(&cluster, BORROWER).len(), 6);
}

#[test]
fn an_unanswered_offer_goes_to_another_borrower() {
    let mut cluster = cluster(1);
    subscribe(&mut cluster, "silent/preemptible");
    subscribe(&mut cluster, BORROWER);
    pass(&mut cluster, 12_000);
    assert_eq!(offered(&cluster, BORROWER), [WHOLE]);
}

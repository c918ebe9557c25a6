//! Tests event streams, disconnections and expirations of frameworks.

use mesarch_leader_core::{Config, Input, Output};
use mesarch_state::{
    Command, Effect,
    command::{EventsDelivered, RescindOffers, Subscribe, Teardown},
    model::Connection,
};
use mesarch_types::{Epoch, FrameworkId, Millis, StreamId};

use crate::cluster::{Cluster, subscription};

const SECOND: u64 = 1000;
const REREGISTER: u64 = 600 * SECOND;

fn is_known(cluster: &Cluster, framework: &FrameworkId) -> bool {
    cluster.state.framework(framework).is_some()
}

fn return_of(framework: &FrameworkId, name: &str, resume: bool) -> Subscribe {
    let stream = StreamId::from(format!("stream-of-{name}"));
    Subscribe {
        framework: Some(framework.clone()),
        resume: resume.then_some(stream),
        stream: StreamId::from("another"),
        ..subscription(name, 0)
    }
}

#[test]
fn a_framework_expires_after_its_own_timeout_and_not_before() {
    for (failover_secs, passes_ms, remains) in
        [(0, 10, false), (30, 29 * SECOND, true), (30, 31 * SECOND, false)]
    {
        let mut cluster = Cluster::new(Config::default());
        let (framework, epoch) = cluster.subscribe(subscription("eng", failover_secs));
        cluster.input(Input::StreamClosed { framework: framework.clone(), epoch });
        cluster.pass(passes_ms);
        assert_eq!(is_known(&cluster, &framework), remains, "{failover_secs} s, after {passes_ms} ms");
    }
}

#[test]
fn a_removed_framework_leaves_no_timer() {
    let timers = |cluster: &Cluster| cluster.leader.as_ref().unwrap().failover_ends().count();
    let mut cluster = Cluster::new(Config::default());
    let (framework, epoch) = cluster.subscribe(subscription("eng", 86_400));
    cluster.input(Input::StreamClosed { framework: framework.clone(), epoch });
    assert_eq!(timers(&cluster), 1);
    cluster.command(Command::Teardown(Teardown { framework }));
    assert_eq!(timers(&cluster), 0);
}

#[test]
fn a_framework_has_another_75_seconds_if_the_master_refuses_clients() {
    for refusals in [1, 3] {
        let mut cluster = Cluster::new(Config::default());
        let (framework, epoch) = cluster.subscribe(subscription("eng", 30));
        cluster.input(Input::StreamClosed { framework: framework.clone(), epoch });
        for _ in 0..refusals {
            cluster.pass(29 * SECOND);
            cluster.input(Input::ClientsRefused { only_frameworks: true });
        }
        cluster.pass((103 - 29 * refusals) * SECOND);
        assert!(is_known(&cluster, &framework), "it has time to subscribe again");
        cluster.pass(3 * SECOND);
        assert!(!is_known(&cluster, &framework), "{refusals} refusals");
    }
}

#[test]
fn time_without_a_leader_does_not_count_for_failover_timeouts() {
    let mut cluster = Cluster::new(Config::default());
    let (framework, _) = cluster.subscribe(subscription("eng", 0));
    for _ in 0..10 {
        cluster.fail_over();
        cluster.pass(REREGISTER - SECOND);
        assert!(is_known(&cluster, &framework));
    }
    cluster.subscribe(return_of(&framework, "eng", false));
    cluster.pass(2 * REREGISTER);
    assert!(is_known(&cluster, &framework));
    cluster.fail_over();
    cluster.pass(REREGISTER + SECOND);
    assert!(!is_known(&cluster, &framework));
}

#[test]
fn a_framework_that_left_before_a_failover_still_expires() {
    let mut cluster = Cluster::new(Config::default());
    let (short, epoch) = cluster.subscribe(subscription("short", 1000));
    cluster.input(Input::StreamClosed { framework: short.clone(), epoch });
    cluster.pass(900 * SECOND);
    cluster.fail_over();
    cluster.pass(REREGISTER - SECOND);
    assert!(is_known(&cluster, &short), "the term has its own grace");
    cluster.pass(2 * SECOND);
    assert!(!is_known(&cluster, &short));
}

#[test]
fn a_returned_framework_has_its_own_failover_timeout() {
    let mut cluster = Cluster::new(Config::default());
    let (framework, _) = cluster.subscribe(subscription("eng", 0));
    cluster.fail_over();
    let (_, epoch) = cluster.subscribe(return_of(&framework, "eng", false));
    cluster.input(Input::StreamClosed { framework: framework.clone(), epoch });
    cluster.pass(10);
    assert!(!is_known(&cluster, &framework));
}

#[test]
fn a_late_stream_end_does_not_affect_a_newer_stream() {
    let mut cluster = Cluster::new(Config::default());
    let (framework, first) = cluster.subscribe(subscription("eng", 0));
    cluster.subscribe(return_of(&framework, "eng", false));
    cluster.input(Input::StreamClosed { framework: framework.clone(), epoch: first });
    cluster.pass(10 * SECOND);
    assert!(cluster.state.framework(&framework).expect("known").is_connected());
}

#[test]
fn a_subscription_without_a_stream_is_disconnected() {
    let mut cluster = Cluster::new(Config::default());
    let mesarch_state::Outcome::Subscribed { framework, .. } =
        cluster.command(Command::Subscribe(subscription("eng", 600)))
    else {
        panic!("subscribed")
    };
    cluster.pass(4 * SECOND);
    assert!(cluster.state.framework(&framework).expect("known").is_connected());
    cluster.pass(2 * SECOND);
    assert!(!cluster.state.framework(&framework).expect("known").is_connected());
}

#[test]
fn offers_survive_a_failover_if_the_framework_resumes_in_time() {
    for (back_after_ms, resume, kept) in
        [(SECOND, true, true), (SECOND, false, false), (6 * SECOND, true, false)]
    {
        let mut cluster = Cluster::new(Config::default());
        cluster.register(1);
        let (framework, _) = cluster.subscribe(subscription("eng", 600));
        cluster.pass(2 * SECOND);
        let offers = cluster.state.framework(&framework).expect("known").offers.clone();
        assert_eq!(offers.len(), 1);
        cluster.fail_over();
        cluster.pass(back_after_ms);
        cluster.take_outputs();
        cluster.subscribe(return_of(&framework, "eng", resume));
        let now = cluster.state.framework(&framework).expect("known").offers.clone();
        assert_eq!(now == offers, kept, "back after {back_after_ms} ms, resuming: {resume}");
        let offer = offers.iter().next().expect("one").clone();
        let again = Output::Perform(Effect::SendOffer { framework, offer });
        assert_eq!(cluster.outputs.contains(&again), kept);
    }
}

#[test]
fn absent_frameworks_get_no_offers_after_the_grace_period() {
    let mut cluster = Cluster::new(Config::default());
    let (framework, _) = cluster.subscribe(subscription("eng", 600));
    cluster.fail_over();
    cluster.pass(6 * SECOND);
    cluster.register(1);
    cluster.pass(2 * SECOND);
    let known = cluster.state.framework(&framework).expect("known");
    assert!(known.offers.is_empty());
    assert!(matches!(known.connection, Connection::Disconnected { .. }));
}

#[test]
fn confirmed_deliveries_are_recorded_in_batches() {
    let mut cluster = Cluster::new(Config::default());
    cluster.register(1);
    let (framework, epoch) = cluster.subscribe(subscription("eng", 600));
    cluster.pass(2 * SECOND);
    let offers: Vec<_> = cluster.state.offers().map(|offer| offer.id.clone()).collect();
    cluster.command(Command::RescindOffers(RescindOffers { offers }));
    let proposed = cluster.proposed.len();
    let outbox: Vec<_> = cluster.state.framework(&framework).expect("known").outbox.keys().copied().collect();
    assert_eq!(outbox.len(), 1);
    for up_to in &outbox {
        cluster.input(Input::Delivered { framework: framework.clone(), epoch, up_to: *up_to });
    }
    assert_eq!(cluster.state.framework(&framework).expect("known").outbox.len(), 1, "not at once");
    cluster.pass(60);
    assert!(cluster.state.framework(&framework).expect("known").outbox.is_empty());
    let delivered = |command: &&Command| matches!(command, Command::EventsDelivered(EventsDelivered { .. }));
    assert_eq!(cluster.proposed[proposed..].iter().filter(delivered).count(), 1);
}

#[test]
fn effects_for_absent_frameworks_wait_for_their_return() {
    let mut cluster = Cluster::new(Config::default());
    cluster.register(1);
    let (framework, _) = cluster.subscribe(subscription("eng", 600));
    cluster.fail_over();
    cluster.pass(2 * SECOND);
    assert!(!cluster.outputs.iter().any(|output| matches!(output, Output::Perform(_))));
    let (_, epoch) = cluster.subscribe(return_of(&framework, "eng", true));
    assert!(cluster.outputs.iter().any(|output| matches!(output, Output::Perform(Effect::SendOffer { .. }))));
    assert_ne!(epoch, Epoch::default());
}

/// Runs a scenario with two leaders. Returns what is left of a disconnected agent, a disconnected framework
/// and a connected framework.
fn story(jump: impl Fn(&mut Cluster)) -> Vec<(bool, bool, bool)> {
    let agent_reregister_timeout = Millis(REREGISTER);
    let mut cluster = Cluster::new(Config { agent_reregister_timeout, ..Config::default() });
    let (agent, link) = cluster.register(1);
    let (stays, _) = cluster.subscribe(subscription("stays", 0));
    let (leaves, epoch) = cluster.subscribe(subscription("leaves", 300));
    cluster.input(Input::StreamClosed { framework: leaves.clone(), epoch });
    cluster.input(Input::LinkClosed { link });
    jump(&mut cluster);
    let mut seen = Vec::new();
    for step in 0..16 {
        cluster.pass(100 * SECOND);
        seen.push((
            cluster.state.agent(&agent).is_some(),
            is_known(&cluster, &stays),
            is_known(&cluster, &leaves),
        ));
        if step == 1 {
            cluster.fail_over();
            jump(&mut cluster);
        }
    }
    seen
}

#[test]
fn wall_clock_jumps_do_not_change_timeouts() {
    const HOUR: u64 = 3_600_000;
    let steady = story(|_| {});
    assert_eq!((steady[2], steady[15]), ((true, true, true), (false, false, false)));
    assert_eq!(story(|cluster| cluster.wall.0 += HOUR), steady, "forward");
    assert_eq!(story(|cluster| cluster.wall.0 = cluster.wall.0.saturating_sub(HOUR)), steady, "back");
}

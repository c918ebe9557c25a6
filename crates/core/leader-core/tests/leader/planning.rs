//! Tests when offer plans are made, how they are split, and when they end.

use mesarch_leader_core::{Config, Input, Output, PlanInFlight};
use mesarch_state::{
    Command, Effect, Outcome,
    command::{
        DeactivateAgent, DeclineOffers, FrameworkRoles, IssueOffers, ReactivateAgent, Refuse, Subscribe,
    },
};
use mesarch_types::{AgentCondition, Epoch, FrameworkId, Millis, OfferId};

use crate::cluster::{Cluster, subscription};

const SECOND: u64 = 1000;

fn plans(cluster: &Cluster) -> Vec<&IssueOffers> {
    fn plan(command: &Command) -> Option<&IssueOffers> {
        match command {
            Command::IssueOffers(plan) => Some(plan),
            _ => None,
        }
    }
    cluster.proposed.iter().filter_map(plan).collect()
}

fn in_flight(cluster: &Cluster) -> Option<PlanInFlight> {
    cluster.leader.as_ref().expect("leading").plan_in_flight()
}

fn offers(cluster: &Cluster, framework: &FrameworkId) -> Vec<OfferId> {
    cluster.state.framework(framework).expect("known").offers.iter().cloned().collect()
}

fn decline(cluster: &mut Cluster, framework: &FrameworkId, refuse: Millis) {
    let offers = offers(cluster, framework);
    let refuse = Refuse { duration: refuse };
    let framework = framework.clone();
    cluster.command(Command::DeclineOffers(DeclineOffers { framework, offers, refuse }));
}

#[test]
fn new_agents_are_offered_immediately_after_the_commit() {
    let mut cluster = Cluster::new(Config::default());
    let (framework, _) = cluster.subscribe(subscription("eng", 600));
    cluster.take_outputs();
    cluster.register(1);
    cluster.pass(5);
    let offer = offers(&cluster, &framework).pop().expect("offered");
    let sent = Output::Perform(Effect::SendOffer { framework, offer });
    assert!(cluster.outputs.contains(&sent));
}

#[test]
fn an_agent_that_refuses_launches_is_not_offered() {
    let mut cluster = Cluster::new(Config::default());
    let (agent, link) = cluster.register(1);
    cluster.input(Input::Pong { link, number: 0, conditions: AgentCondition::WorkDiskFull.into() });
    let (framework, _) = cluster.subscribe(subscription("eng", 600));
    cluster.pass(SECOND);
    // Every change of the agent updates the index.
    cluster.command(Command::DeactivateAgent(DeactivateAgent { agent: agent.clone() }));
    cluster.command(Command::ReactivateAgent(ReactivateAgent { agent }));
    cluster.pass(SECOND);
    assert_eq!(offers(&cluster, &framework), []);
    // Frameworks may have tasks without containers.
    cluster.input(Input::Pong { link, number: 0, conditions: AgentCondition::EngineHangs.into() });
    cluster.pass(SECOND);
    assert_eq!(offers(&cluster, &framework).len(), 1);
}

#[test]
fn an_agent_is_not_offered_until_its_stuck_victims_have_ended() {
    let mut cluster = Cluster::new(Config::default());
    let (_, link) = cluster.register(1);
    cluster.input(Input::Pong { link, number: 0, conditions: AgentCondition::VictimsStuck.into() });
    let (framework, _) = cluster.subscribe(subscription("eng", 600));
    cluster.pass(SECOND);
    assert_eq!(offers(&cluster, &framework), []);

    cluster.input(Input::Pong { link, number: 0, conditions: Default::default() });
    cluster.pass(SECOND);
    assert_eq!(offers(&cluster, &framework).len(), 1);
}

#[test]
fn expected_agents_are_offered_after_a_failover_but_not_after_a_restore() {
    for (incarnation, count) in [(1, 1), (2, 0)] {
        let mut cluster = Cluster::new(Config::default());
        cluster.register(1);
        cluster.begin_term(incarnation);
        let (framework, _) = cluster.subscribe(subscription("eng", 600));
        cluster.pass(SECOND);
        assert_eq!(offers(&cluster, &framework).len(), count);
    }
}

#[test]
fn only_one_plan_is_in_flight() {
    let mut cluster = Cluster::new(Config { unresponsive_after: Millis::FOREVER, ..Config::default() });
    cluster.subscribe(subscription("eng", 600));
    let link = cluster.link();
    let spec = crate::cluster::agent_spec("h1", "cpus:4");
    let hello = mesarch_leader_core::LinkHandshake::Register {
        nonce: [1; 16],
        spec,
        process: crate::cluster::next_link(),
    };
    cluster.step(Input::LinkOpened { link, hello });
    cluster.apply_next();
    cluster.now = Millis(10);
    cluster.step(Input::Wake);
    assert_eq!((cluster.queue.len(), plans(&cluster).len()), (1, 1), "the plan is in flight");
    let flying = in_flight(&cluster).expect("the plan is in flight");
    assert_eq!(flying.offers, 1);
    // Another agent registers. Neither this nor the passing time triggers another plan before the first one
    // is applied.
    let waiting = cluster.queue.pop_front().expect("the plan");
    for secs in 1..60 {
        cluster.now = Millis(secs * SECOND);
        cluster.step(Input::Wake);
    }
    assert_eq!(plans(&cluster).len(), 1);
    cluster.register(2);
    assert_eq!((plans(&cluster).len(), in_flight(&cluster)), (1, Some(flying)));
    cluster.queue.push_back(waiting);
    cluster.settle();
    assert_ne!(in_flight(&cluster), Some(flying), "it has landed");
    cluster.pass(10);
    assert!(plans(&cluster).len() >= 2, "what gathered meanwhile is planned now");
    assert_eq!(cluster.state.offers().count(), 2);
}

#[test]
fn the_number_of_offers_per_command_is_limited() {
    let mut cluster = Cluster::new(Config::default());
    for number in 0..300_u32 {
        let link = cluster.link();
        let mut nonce = [0; 16];
        nonce[..4].copy_from_slice(&number.to_le_bytes());
        let spec = crate::cluster::agent_spec(&format!("h{number}"), "cpus:4;mem:4096");
        let hello = mesarch_leader_core::LinkHandshake::Register {
            nonce,
            spec,
            process: crate::cluster::next_link(),
        };
        cluster.input(Input::LinkOpened { link, hello });
    }
    cluster.subscribe(subscription("eng", 600));
    cluster.pass(10);
    let sizes: Vec<usize> = plans(&cluster).iter().map(|plan| plan.items.len()).collect();
    assert_eq!(sizes.iter().sum::<usize>(), 300);
    assert!(sizes.iter().all(|size| *size <= 256), "{sizes:?}");
    assert_eq!(cluster.state.offers().count(), 300);
}

#[test]
fn declined_resources_wait_for_the_interval() {
    let mut cluster = Cluster::new(Config::default());
    cluster.register(1);
    let (framework, _) = cluster.subscribe(subscription("eng", 600));
    cluster.pass(1500);
    let first = offers(&cluster, &framework);
    decline(&mut cluster, &framework, Millis::ZERO);
    cluster.pass(100);
    assert_eq!(offers(&cluster, &framework), []);
    cluster.pass(2 * SECOND);
    assert_ne!(offers(&cluster, &framework), first);
    assert_eq!(offers(&cluster, &framework).len(), 1);
}

#[test]
fn only_long_offer_filters_survive_a_failover() {
    for (refuse_secs, survives) in [(9, false), (60, true)] {
        let mut cluster = Cluster::new(Config { unresponsive_after: Millis::FOREVER, ..Config::default() });
        cluster.register(1);
        let (framework, _) = cluster.subscribe(subscription("eng", 600));
        cluster.pass(1500);
        decline(&mut cluster, &framework, Millis::from_secs(refuse_secs));
        cluster.pass(4 * SECOND);
        assert_eq!(offers(&cluster, &framework), [], "refused for {refuse_secs} s");
        cluster.fail_over();
        cluster.pass(3 * SECOND);
        assert_eq!(offers(&cluster, &framework).is_empty(), survives, "refused for {refuse_secs} s");
    }
}

#[test]
fn offer_filters_end_by_timeout_or_revive() {
    for revive in [false, true] {
        let mut cluster = Cluster::new(Config { unresponsive_after: Millis::FOREVER, ..Config::default() });
        cluster.register(1);
        let (framework, _) = cluster.subscribe(subscription("eng", 600));
        cluster.pass(1500);
        decline(&mut cluster, &framework, Millis::from_secs(8));
        cluster.pass(2 * SECOND);
        if revive {
            let roles = [].into();
            cluster.command(Command::Revive(FrameworkRoles { framework: framework.clone(), roles }));
        }
        cluster.pass(2 * SECOND);
        assert_eq!(offers(&cluster, &framework).len(), usize::from(revive));
        cluster.pass(6 * SECOND);
        assert_eq!(offers(&cluster, &framework).len(), 1);
    }
}

#[test]
fn rejected_offers_are_planned_again_from_the_current_state() {
    let mut cluster = Cluster::new(Config::default());
    cluster.register(1);
    cluster.step(Input::Wake);
    let Outcome::Subscribed { framework, stream, .. } =
        cluster.command_unsettled(Command::Subscribe(subscription("eng", 600)))
    else {
        panic!("subscribed")
    };
    cluster.step(Input::StreamOpened { framework: framework.clone(), epoch: stream });
    cluster.now = Millis(10);
    cluster.step(Input::Wake);
    assert_eq!(cluster.queue.len(), 1, "a plan waits for its place in the log");
    // The framework subscribes again, so the plan names an outdated version of it.
    let again = Subscribe { framework: Some(framework.clone()), ..subscription("eng", 600) };
    let Outcome::Subscribed { stream, .. } = cluster.command_unsettled(Command::Subscribe(again)) else {
        panic!("subscribed")
    };
    cluster.step(Input::StreamOpened { framework: framework.clone(), epoch: stream });
    cluster.settle();
    cluster.pass(3 * SECOND);
    let counters = cluster.leader.as_ref().expect("leading").counters();
    assert_eq!(counters.offers_refused, 1);
    assert_eq!(offers(&cluster, &framework).len(), 1);
}

#[test]
fn lost_offers_are_planned_again() {
    let mut cluster = Cluster::new(Config::default());
    cluster.register(1);
    cluster.lose = 3;
    let (framework, _) = cluster.subscribe(subscription("eng", 600));
    cluster.pass(3 * SECOND);
    assert_eq!(cluster.lose, 0);
    assert_eq!(offers(&cluster, &framework).len(), 1);
}

#[test]
fn an_idle_leader_schedules_no_wakeup() {
    let mut cluster = Cluster::new(Config { unresponsive_after: Millis::FOREVER, ..Config::default() });
    cluster.register(1);
    let (framework, epoch) = cluster.subscribe(subscription("eng", 600));
    cluster.pass(10 * SECOND);
    assert_eq!(offers(&cluster, &framework).len(), 1);
    let wake = cluster.leader.as_ref().expect("leading").next_wake().expect("pings go on");
    assert!(wake > cluster.now, "{wake:?} at {:?}", cluster.now);
    assert_ne!(epoch, Epoch::default());
}

#[test]
fn suppression_survives_a_failover() {
    let mut cluster = Cluster::new(Config::default());
    let (framework, _) = cluster.subscribe(subscription("eng", 600));
    let roles = FrameworkRoles { framework: framework.clone(), roles: [].into() };
    cluster.command(Command::Suppress(roles.clone()));
    cluster.register(1);
    cluster.fail_over();
    cluster.pass(2 * SECOND);
    assert_eq!(offers(&cluster, &framework), []);
    cluster.command(Command::Revive(roles));
    cluster.pass(2 * SECOND);
    assert_eq!(offers(&cluster, &framework).len(), 1);
}

//! Tests draining, deactivation and maintenance, as carried out by the leader.

use mesarch_leader_core::{CloseReason, Config, Output, ToAgent};
use mesarch_state::{
    Command, Effect,
    command::{AnswerInverseOffers, DrainAgent, Machines, MarkAgentGone, Refuse, SetSchedule, Window},
    model::{DrainState, InverseAnswer, MachineId},
};
use mesarch_types::{Millis, TaskState, Unavailability};

use crate::{
    cluster::Cluster,
    players::{Agent, Framework, Players},
};

/// Creates an agent with one task. The task's framework then declines offers with a filter of `refuse_secs`.
fn scene(refuse_secs: u64) -> (Cluster, Players) {
    let mut cluster = Cluster::new(Config::default());
    let framework = Framework::new("a", 1, Millis::from_secs(refuse_secs));
    let mut players = Players { agents: vec![Agent::new(1)], frameworks: vec![framework] };
    players.connect_all(&mut cluster);
    players.pass(&mut cluster, 2000);
    assert_eq!(cluster.state.tasks().count(), 1);
    (cluster, players)
}

fn agent(players: &Players) -> mesarch_types::AgentId {
    players.agents[0].id.clone().expect("registered")
}

fn drain_state(cluster: &Cluster, players: &Players) -> DrainState {
    let agent = cluster.state.agent(&agent(players)).expect("known");
    agent.administration.drain.expect("drained").state
}

#[test]
fn a_drain_survives_a_failover() {
    let (mut cluster, mut players) = scene(5);
    let drain = DrainAgent { agent: agent(&players), max_grace_ns: None, mark_gone: false, deadline: None };
    cluster.command(Command::DrainAgent(drain));
    // The leader dies before any of this has reached the agent.
    players.fail_over(&mut cluster);
    assert_eq!(drain_state(&cluster, &players), DrainState::Draining);
    players.connect_all(&mut cluster);
    players.pass(&mut cluster, 2000);
    assert_eq!(drain_state(&cluster, &players), DrainState::Drained);
    assert_eq!(cluster.state.tasks().count(), 0);
    let framework = players.frameworks[0].id.clone().expect("subscribed");
    let ended = &cluster.state.framework(&framework).expect("known").completed[0];
    assert_eq!(ended.state, TaskState::Killed);
    players.frameworks[0].offers_seen = 0;
    players.pass(&mut cluster, 20_000);
    assert_eq!(players.frameworks[0].offers_seen, 0, "a drained agent is not offered");
}

#[test]
fn a_gone_agent_is_shut_down_now_or_when_it_returns() {
    for connected in [true, false] {
        let (mut cluster, mut players) = scene(5);
        let id = agent(&players);
        let link = players.agents[0].link.expect("connected");
        if !connected {
            players.agents[0].disconnect(&mut cluster);
        }
        cluster.take_outputs();
        cluster.command(Command::MarkAgentGone(MarkAgentGone { agent: id.clone() }));
        let mut link = link;
        if !connected {
            players.agents[0].connect(&mut cluster);
            link = players.agents[0].link.expect("connected");
        }
        let for_agent = |output: &Output| match output {
            Output::Send { link: to, message } => *to == link && !matches!(message, ToAgent::Ping { .. }),
            Output::CloseLink { link: to, .. } => *to == link,
            _ => false,
        };
        let told: Vec<_> = cluster.take_outputs().into_iter().filter(for_agent).collect();
        let reason = CloseReason::Gone;
        let message = ToAgent::Shutdown { reason: reason.clone() };
        assert_eq!(told, [Output::Send { link, message }, Output::CloseLink { link, reason }]);
        assert!(cluster.state.agent(&id).is_none());
    }
}

fn schedule(start_ns: i64) -> Command {
    let machines = vec![MachineId { hostname: "h1".into(), ip: "".into() }];
    let unavailability = Unavailability { start_ns, duration_ns: None };
    Command::SetSchedule(SetSchedule { windows: vec![Window { machines, unavailability }] })
}

#[test]
fn inverse_offers_are_repeated_after_a_decline() {
    let (mut cluster, mut players) = scene(5);
    cluster.command(schedule(1));
    let asked = |cluster: &Cluster| {
        let issued = cluster.proposed.iter();
        issued.filter(|command| matches!(command, Command::IssueInverseOffers(_))).count()
    };
    players.pass(&mut cluster, 1000);
    assert_eq!((asked(&cluster), cluster.state.inverse_answers().count()), (1, 1));
    players.pass(&mut cluster, 3000);
    assert_eq!(asked(&cluster), 1, "it does not want to be asked so soon");
    players.pass(&mut cluster, 4000);
    assert_eq!(asked(&cluster), 2);
    cluster.command(Command::SetSchedule(SetSchedule { windows: Vec::new() }));
    players.pass(&mut cluster, 10_000);
    assert_eq!(asked(&cluster), 2, "nobody has to leave");
}

/// The allocator wants the lost inverse offer again at once. The pause keeps the leader from filling the log.
#[test]
fn a_lost_inverse_offer_is_retried_after_a_second() {
    let (mut cluster, _) = scene(5);
    let proposed = |cluster: &Cluster| {
        cluster.proposed.iter().filter(|one| matches!(one, Command::IssueInverseOffers(_))).count()
    };
    cluster.command_unsettled(schedule(1));
    cluster.lose = 1;
    cluster.pass(0);
    assert_eq!((proposed(&cluster), cluster.lose), (1, 0), "the first proposal is lost");
    cluster.pass(999);
    assert_eq!(proposed(&cluster), 1);
    cluster.pass(1);
    assert_eq!((proposed(&cluster), cluster.state.inverse_offers().count()), (2, 1));
}

#[test]
fn unanswered_inverse_offers_are_sent_by_the_next_leader() {
    let (mut cluster, mut players) = scene(5);
    cluster.command(schedule(1));
    cluster.pass(1000);
    assert_eq!(cluster.state.inverse_offers().count(), 1);
    players.fail_over(&mut cluster);
    let framework = players.frameworks[0].id.clone().expect("subscribed");
    let resumed = crate::cluster::subscription("a", 100_000);
    let stream = cluster.state.framework(&framework).expect("known").stream().map(|(id, _)| id.clone());
    cluster.subscribe(mesarch_state::command::Subscribe {
        framework: Some(framework.clone()),
        resume: stream,
        stream: "another".into(),
        ..resumed
    });
    let sent = Output::Perform(Effect::SendInverseOffer { framework, agent: agent(&players) });
    assert!(cluster.outputs.contains(&sent));
    cluster.pass(10_000);
    let issued = cluster.proposed.iter().filter(|one| matches!(one, Command::IssueInverseOffers(_)));
    assert_eq!(issued.count(), 1, "it is outstanding");
}

#[test]
fn answers_to_inverse_offers_survive_a_failover() {
    let answers = |cluster: &Cluster| -> Vec<InverseAnswer> {
        cluster.state.inverse_answers().map(|(_, _, answer)| *answer).collect()
    };
    for accepted in [true, false] {
        let (mut cluster, mut players) = scene(5);
        cluster.command(schedule(1));
        cluster.pass(1000);
        let framework = players.frameworks[0].id.clone().expect("subscribed");
        let asked = cluster.state.inverse_offer(&framework, &agent(&players)).expect("asked");
        let offers = vec![asked.id.clone()];
        let refuse = Refuse { duration: Millis::from_secs(60) };
        let answer = AnswerInverseOffers { framework, offers, accepted, refuse };
        cluster.command(Command::AnswerInverseOffers(answer));
        let given = answers(&cluster);
        assert_eq!(given.iter().map(|answer| answer.accepted).collect::<Vec<_>>(), [accepted]);
        players.fail_over(&mut cluster);
        players.agents[0].connect(&mut cluster);
        players.deliver(&mut cluster);
        // The framework is back, and does not answer again.
        players.frameworks[0].connect(&mut cluster);
        cluster.pass(2000);
        assert_eq!(answers(&cluster), given);
    }
}

#[test]
fn agents_of_a_down_machine_are_rejected_until_it_is_up() {
    let (mut cluster, mut players) = scene(5);
    let id = agent(&players);
    cluster.command(schedule(1));
    let machines = || Machines { machines: vec![MachineId { hostname: "h1".into(), ip: "".into() }] };
    cluster.command(Command::StartMaintenance(machines()));
    let reason = CloseReason::MachineDown;
    let told = |cluster: &Cluster| {
        let shutdown = |output: &Output| matches!(output, Output::Send { message: ToAgent::Shutdown { reason: told }, .. } if *told == reason);
        cluster.outputs.iter().any(shutdown)
    };
    players.deliver(&mut cluster);
    players.agents[0].connect(&mut cluster);
    assert!(told(&cluster));
    players.deliver(&mut cluster);
    assert!(cluster.state.agent(&id).is_none());
    cluster.command(Command::StopMaintenance(machines()));
    players.connect_all(&mut cluster);
    let state = &cluster.state;
    assert!(state.agent(&id).is_some_and(|agent| state.is_attached(agent)), "with the id that it had");
}

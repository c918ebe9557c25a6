//! Tests draining, deactivation and maintenance, as carried out by the leader.

use mesarch_leader_core::{CloseReason, Input, Output, ToAgent};
use mesarch_state::{
    Command, Effect,
    command::{
        AnswerInverseOffers, DrainAgent, Machines, MarkAgentGone, Refuse, SetSchedule, Subscribe, Window,
    },
    model::{DrainState, InverseAnswer, MachineId},
};
use mesarch_types::{Millis, TaskState, Unavailability, UpdateUuid};

use crate::{
    cluster::{Cluster, subscription},
    scene::Scene,
};

fn drain_state(scene: &Scene) -> DrainState {
    let agent = scene.cluster.state.agent(&scene.agent).expect("known");
    agent.administration.drain.expect("drained").state
}

/// Replaces the leader. The agent returns, and the framework resumes its stream. Returns the agent's
/// messages.
fn fail_over(scene: &mut Scene) -> Vec<ToAgent> {
    scene.cluster.fail_over();
    let messages = scene.attach(scene.hello());

    let framework = scene.cluster.state.framework(&scene.framework).expect("known");
    let resume = framework.stream().map(|(id, _)| id.clone());
    let framework = Some(scene.framework.clone());
    scene.cluster.subscribe(Subscribe {
        framework,
        resume,
        stream: "another".into(),
        ..subscription("eng", 600)
    });
    messages
}

#[test]
fn a_drain_survives_a_failover() {
    let mut scene = Scene::new();
    let drain =
        DrainAgent { agent: scene.agent.clone(), max_grace_ns: None, mark_gone: false, deadline: None };
    scene.cluster.command(Command::DrainAgent(drain));

    // The leader dies before the kill has reached the agent.
    let messages = fail_over(&mut scene);
    assert!(messages.iter().any(|message| matches!(message, ToAgent::Effect(Effect::KillTask { .. }))));
    assert_eq!(drain_state(&scene), DrainState::Draining);

    scene.update(TaskState::Killed, UpdateUuid([2; 16]));
    scene.acknowledge(UpdateUuid([2; 16]));
    scene.cluster.pass(2000);
    assert_eq!(drain_state(&scene), DrainState::Drained);
    assert_eq!(scene.cluster.state.offers().count(), 0, "a drained agent is not offered");
}

#[test]
fn a_gone_agent_is_shut_down_now_or_when_it_returns() {
    for is_connected in [true, false] {
        let mut scene = Scene::new();
        if !is_connected {
            scene.cluster.input(Input::LinkClosed { link: scene.link });
        }
        scene.cluster.command(Command::MarkAgentGone(MarkAgentGone::of(scene.agent.clone())));

        let messages = if is_connected { scene.said() } else { scene.attach(scene.hello()) };
        assert_eq!(messages, [ToAgent::Shutdown { reason: CloseReason::Gone }]);
        assert!(scene.cluster.state.agent(&scene.agent).is_none());
    }
}

fn machines() -> Vec<MachineId> {
    vec![MachineId { hostname: "h1".into(), ip: "".into() }]
}

fn schedule() -> Command {
    let unavailability = Unavailability { start_ns: 1, duration_ns: None };
    Command::SetSchedule(SetSchedule { windows: vec![Window { machines: machines(), unavailability }] })
}

fn inverse_offers_proposed(cluster: &Cluster) -> usize {
    cluster.proposed.iter().filter(|command| matches!(command, Command::IssueInverseOffers(_))).count()
}

fn answer_inverse_offer(scene: &mut Scene, accepted: bool, refuse_seconds: u64) {
    let offer = scene.cluster.state.inverse_offer(&scene.framework, &scene.agent).expect("asked");
    let answer = AnswerInverseOffers {
        framework: scene.framework.clone(),
        offers: vec![offer.id.clone()],
        accepted,
        refuse: Refuse { duration: Millis::from_secs(refuse_seconds) },
    };
    scene.cluster.command(Command::AnswerInverseOffers(answer));
}

#[test]
fn inverse_offers_are_repeated_after_a_decline() {
    let mut scene = Scene::new();
    scene.cluster.command(schedule());
    scene.cluster.pass(100);
    answer_inverse_offer(&mut scene, false, 1);

    scene.cluster.pass(900);
    assert_eq!(inverse_offers_proposed(&scene.cluster), 1, "it does not want to be asked so soon");
    scene.cluster.pass(1100);
    assert_eq!(inverse_offers_proposed(&scene.cluster), 2);

    // The agent answers no pings, and would be silent soon.
    scene.attach(scene.hello());
    answer_inverse_offer(&mut scene, false, 1);
    scene.cluster.command(Command::SetSchedule(SetSchedule { windows: Vec::new() }));
    scene.cluster.pass(3000);
    assert_eq!(inverse_offers_proposed(&scene.cluster), 2, "nobody has to leave");
}

/// The allocator wants the lost inverse offer again at once. The pause keeps the leader from filling the log.
#[test]
fn a_lost_inverse_offer_is_retried_after_a_second() {
    let mut cluster = Scene::new().cluster;
    cluster.command_unsettled(schedule());
    cluster.lose = 1;
    cluster.pass(0);
    assert_eq!((inverse_offers_proposed(&cluster), cluster.lose), (1, 0), "the first proposal is lost");

    cluster.pass(999);
    assert_eq!(inverse_offers_proposed(&cluster), 1);
    cluster.pass(1);
    assert_eq!((inverse_offers_proposed(&cluster), cluster.state.inverse_offers().count()), (2, 1));
}

#[test]
fn unanswered_inverse_offers_are_sent_by_the_next_leader() {
    let mut scene = Scene::new();
    scene.cluster.command(schedule());
    scene.cluster.pass(1000);
    assert_eq!(scene.cluster.state.inverse_offers().count(), 1);

    fail_over(&mut scene);
    let sent = Effect::SendInverseOffer { framework: scene.framework.clone(), agent: scene.agent.clone() };
    assert!(scene.cluster.outputs.contains(&Output::Perform(sent)));

    scene.cluster.pass(10_000);
    assert_eq!(inverse_offers_proposed(&scene.cluster), 1, "it is outstanding");
}

#[test]
fn answers_to_inverse_offers_survive_a_failover() {
    let answers = |cluster: &Cluster| -> Vec<InverseAnswer> {
        cluster.state.inverse_answers().map(|(_, _, answer)| *answer).collect()
    };
    for accepted in [true, false] {
        let mut scene = Scene::new();
        scene.cluster.command(schedule());
        scene.cluster.pass(1000);
        answer_inverse_offer(&mut scene, accepted, 60);
        let given = answers(&scene.cluster);
        assert_eq!(given.iter().map(|answer| answer.accepted).collect::<Vec<_>>(), [accepted]);

        fail_over(&mut scene);
        scene.cluster.pass(2000);
        assert_eq!(answers(&scene.cluster), given);
    }
}

#[test]
fn agents_of_a_down_machine_are_rejected_until_it_is_up() {
    let mut scene = Scene::new();
    scene.cluster.command(schedule());
    scene.cluster.command(Command::StartMaintenance(Machines { machines: machines() }));
    assert_eq!(scene.attach(scene.hello()), [ToAgent::Shutdown { reason: CloseReason::MachineDown }]);
    assert!(scene.cluster.state.agent(&scene.agent).is_none());

    scene.cluster.command(Command::StopMaintenance(Machines { machines: machines() }));
    assert_eq!(scene.attach(scene.hello()), [ToAgent::InventoryRequest]);
    scene.cluster.input(Input::LinkInventory { link: scene.link, inventory: Default::default() });
    let state = &scene.cluster.state;
    assert!(
        state.agent(&scene.agent).is_some_and(|agent| state.is_attached(agent)),
        "with the id that it had"
    );
}

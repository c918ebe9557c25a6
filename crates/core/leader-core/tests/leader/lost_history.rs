//! Agents that know more of the log than the masters, whose disks have returned to an older state.

use mesarch_leader_core::{Attach, CloseReason, Input, LinkHandshake, Output};
use mesarch_state::State;
use mesarch_types::{FencingToken, LogPosition};

use crate::{cluster::CLUSTER, scene::Scene};

/// The position of the last entry of the first term, with the next leader elected.
fn after_failover() -> (Scene, LogPosition) {
    let mut scene = Scene::new();
    let last = LogPosition { incarnation: 1, term: 1, index: scene.cluster.state.last_index() };
    scene.cluster.fail_over();
    (scene, last)
}

/// Opens a link. Returns the reason if the leader closes it.
fn refusal(scene: &mut Scene, hello: Attach) -> Option<CloseReason> {
    let link = scene.cluster.link();
    scene.cluster.take_outputs();
    scene.cluster.input(Input::LinkOpened { link, hello: LinkHandshake::Attach(hello) });
    scene.cluster.take_outputs().into_iter().find_map(|output| match output {
        Output::CloseLink { reason, .. } => Some(reason),
        _ => None,
    })
}

fn witnesses(state: &State) -> usize {
    state.agents().filter(|agent| state.is_witness_of_lost_history(agent)).count()
}

#[test]
fn an_agent_is_refused_only_if_the_log_lacks_the_entry_that_it_has_obeyed() {
    let (_, last) = after_failover();
    for (obeyed, is_lost) in [
        (last, false),
        (LogPosition { index: last.index + 1, ..last }, true),
        // This leader has the same number as a lost one, and has not attached the agent.
        (LogPosition { term: 2, ..last }, true),
        (LogPosition { incarnation: 2, ..last }, true),
        (LogPosition { incarnation: 0, term: 9, index: 9000 }, false),
    ] {
        let (mut scene, _) = after_failover();
        let hello = Attach { obeyed, ..scene.hello() };
        assert_eq!(refusal(&mut scene, hello), is_lost.then_some(CloseReason::LostHistory), "{obeyed:?}");
        assert_eq!(witnesses(&scene.cluster.state), usize::from(is_lost), "{obeyed:?}");
    }
}

#[test]
fn a_newer_term_is_lost_history_once_this_leader_has_committed_its_report() {
    let (mut scene, _) = after_failover();
    let highest = Some(FencingToken { cluster: CLUSTER, incarnation: 1, term: 7 });
    for expected in [CloseReason::StaleLeader, CloseReason::LostHistory] {
        let hello = Attach { highest, ..scene.hello() };
        assert_eq!(refusal(&mut scene, hello), Some(expected));
    }
}

#[test]
fn a_stranger_cannot_report_lost_history_for_an_agent() {
    let (mut scene, last) = after_failover();
    let hello = Attach { nonce: [9; 16], obeyed: LogPosition { term: 2, ..last }, ..scene.hello() };
    assert_eq!(refusal(&mut scene, hello), Some(CloseReason::WrongNonce));
    assert_eq!(witnesses(&scene.cluster.state), 0);
}

#[test]
fn a_witness_keeps_its_tasks_until_a_restore_accepts_it() {
    let (mut scene, last) = after_failover();
    let obeyed = LogPosition { term: 2, ..last };
    let hello = Attach { obeyed, ..scene.hello() };
    refusal(&mut scene, hello);

    scene.cluster.pass(300_000);
    scene.cluster.fail_over();
    scene.cluster.pass(200_000);
    assert_eq!(witnesses(&scene.cluster.state), 1);
    assert!(scene.cluster.state.task(&scene.framework, &scene.task).is_some());

    scene.cluster.begin_term(2);
    assert_eq!(witnesses(&scene.cluster.state), 0);
    let hello = Attach { obeyed, ..scene.hello() };
    assert_eq!(refusal(&mut scene, hello), None);
}

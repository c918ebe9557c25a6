//! Tests a leader whose inputs wait in a queue for longer than an agent may stay silent.

use mesarch_leader_core::{Config, Input, Output, ToAgent};
use mesarch_state::command::Link;
use mesarch_types::AgentId;

use crate::cluster::Cluster;

/// Time that each input spends in the queue, in milliseconds.
const LAG: u64 = 20_000;

/// Lets the queue turn over once. It contains the answers to the pings on `answering`, and then the
/// watermark.
fn pass_lag(cluster: &mut Cluster, answering: Link) {
    let watermark = cluster.now;
    let outputs = cluster.take_outputs();
    cluster.pass(LAG);

    for output in outputs {
        if let Output::Send { link, message: ToAgent::Ping { number } } = output
            && link == answering
        {
            cluster.input(Input::Pong { link, number, conditions: Default::default() });
        }
    }
    cluster.leader.as_mut().expect("leading").set_watermark(watermark);
    cluster.input(Input::Wake);
}

fn is_silent(cluster: &Cluster, agent: &AgentId) -> bool {
    cluster.state.agent(agent).is_none_or(|agent| agent.silence.is_some())
}

#[test]
fn a_late_leader_calls_only_the_agent_silent_that_does_not_answer() {
    let mut cluster = Cluster::new(Config::default());
    let (answering, link) = cluster.register(1);
    let (dead, _) = cluster.register(2);
    cluster.leader.as_mut().expect("leading").set_watermark(cluster.now);

    for _ in 0..20 {
        pass_lag(&mut cluster, link);
    }

    let was_called_silent = cluster.proposed.iter().any(|command| {
        matches!(command, mesarch_state::Command::SetSilence(silence) if silence.agent == answering)
    });
    assert!(!was_called_silent);
    assert!(is_silent(&cluster, &dead));
}

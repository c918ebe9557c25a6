//! Random definitions, faults and changes.

use std::collections::BTreeMap;

use mesarch_proto::stack as pb;
use mesarch_state::{
    Command,
    command::{ReactivateAgent, StackChange},
    model::stack::{Pause, Phase},
};
use mesarch_types::TaskState;
use proptest::prelude::*;

use crate::cluster::*;

/// The bits of `options` select the policies.
fn definition(program: &str, is_global: bool, options: u8) -> [pb::Service; 2] {
    let has = |bit: u8| options & (1 << bit) != 0;
    let update = pb::Update {
        parallelism: Some(1 + u32::from(has(0))),
        stop_first: Some(has(1)),
        pause_on_failure: has(2),
        deadline_ms: Some(90_000),
        ..Default::default()
    };
    let web = pb::Service {
        update: Some(update),
        ports: if has(3) {
            vec![pb::Port { host: if has(4) { 80 } else { 0 }, ..Default::default() }]
        } else {
            Vec::new()
        },
        max_replicas_per_node: has(5).into(),
        replace_after_ms: (!has(6)).then_some(u64::MAX),
        ..service("web", program, 2 + u32::from(has(7)))
    };
    [
        if is_global { global(web) } else { web },
        job("report", "exit", pb::Job { schedule: "* * * * *".into(), ..Default::default() }),
    ]
}

/// Plays events, and then ends all faults.
fn play(cluster: &mut Cluster, is_global: bool, events: &[[u8; 3]]) {
    let mut lost = BTreeMap::new();
    cluster.deploy(&definition("v1", is_global, events[0][1])).run(20);
    for [kind, choice, pause] in events {
        let agent = cluster.agents[usize::from(*choice) % cluster.agents.len()].clone();
        let task = cluster.tasks("web").into_iter().find(|task| task.agent == agent && task.kill.is_none());
        let program = ["v1", "v2", "v3", "crash", "hang", "sick"][usize::from(kind / 12) % 6];
        match (kind % 12, task) {
            (0..=2, _) => _ = cluster.deploy(&definition(program, is_global, *choice)),
            (3, _) => _ = cluster.try_change(StackChange::Scale("web".into(), u32::from(choice % 6))),
            (4, Some(task)) => _ = cluster.report(&task, TaskState::Failed, None),
            (5, Some(task)) => _ = cluster.report(&task, TaskState::Running, Some(choice % 4 == 0)),
            (6 | 7, _) => match lost.remove(&agent) {
                Some(inventory) => cluster.attach(&agent, inventory),
                None => _ = lost.insert(agent.clone(), cluster.lose(&agent)),
            },
            (8, _) => _ = cluster.drain(&agent),
            (9, _) => _ = cluster.apply(Command::ReactivateAgent(ReactivateAgent { agent })),
            (10, _) => _ = cluster.change(StackChange::Pause(Pause::User)),
            _ => _ = cluster.change(StackChange::Resume),
        }
        cluster.run([0, 1, 5, 12, 30, 100][usize::from(*pause) % 6]);
    }
    for (agent, inventory) in lost {
        cluster.attach(&agent, inventory);
    }
    cluster.run(0);
    for agent in cluster.agents.clone() {
        cluster.apply(Command::ReactivateAgent(ReactivateAgent { agent }));
    }
}

fn events() -> impl Strategy<Value = Vec<[u8; 3]>> {
    proptest::collection::vec(any::<[u8; 3]>(), 1..20)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn rules_2_3_and_21_always_hold_and_a_good_deploy_always_completes(events in events(), is_global: bool, options: u8) {
        let mut cluster = Cluster::new(3);
        play(&mut cluster, is_global, &events);
        let last = definition("good", is_global, options);
        cluster.deploy(&last).run(300);
        let story = cluster.stack().events.iter().filter(|event| event.service == "web").map(|event| event.message.as_str()).collect::<Vec<_>>().join("\n");
        prop_assert_eq!(cluster.programs("web"), vec!["good"; last[0].replicas.unwrap_or(3) as usize], "{}", story);
        prop_assert_eq!(cluster.phase("web"), Phase::Done, "{}", story);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(5))]

    #[test]
    fn rule_1_a_failover_after_every_step_starts_and_stops_nothing_else(events in events(), is_global: bool) {
        let [quiet, disturbed] = [false, true].map(|fails_over| {
            let mut cluster = Cluster { fails_over, ..Cluster::new(3) };
            // All task ids then have equal lengths, and sort by age in both runs.
            cluster.simulation.index = 0x10000;
            play(&mut cluster, is_global, &events);
            cluster.log
        });
        prop_assert_eq!(quiet, disturbed);
    }
}

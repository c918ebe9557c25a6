//! Agents that cannot look for data, that refuse it, or that have a further copy.

use mesarch_services_core::Finding;
use mesarch_state::{
    Command,
    command::{MarkAgentGone, StackChange},
};
use serde_json::json;

use crate::{
    agents::restore,
    cluster::*,
    data::{db, files, moved_after_backup},
};

fn failed() -> Finding {
    Finding { has_failed: true, ..Finding::default() }
}

#[test]
fn rule_12_a_first_start_waits_for_an_agent_that_could_not_look() {
    let mut silent = Cluster::new(2);
    silent.simulation.survey.silent = [silent.agents[1].clone()].into();
    let mut without_engine = Cluster::new(2);
    without_engine.finds("data", 1, failed());

    for mut cluster in [silent, without_engine] {
        assert_eq!(cluster.deploy(&[with_volume(db("v1"))]).run(60), [""; 0]);
        assert!(cluster.reason().starts_with("node1 may have its data"), "{}", cluster.reason());
        assert_eq!(cluster.clone().assign("data", 0).run(60), ["0 +db.1 v1"]);

        let mut given_up = cluster.clone();
        given_up.apply(Command::MarkAgentGone(MarkAgentGone { agent: cluster.agents[1].clone() }));
        assert_eq!(given_up.run(60), ["0 +db.1 v1"]);

        cluster.simulation.survey.silent.clear();
        cluster.finds("data", 1, files()).run(60);
        assert_eq!(cluster.host_of("db"), 1);
    }
}

#[test]
fn rule_12_a_service_without_mounts_waits_only_for_an_agent_that_remembers_its_data() {
    for (has_data, starts) in [(false, 1), (true, 0)] {
        let mut cluster = Cluster::new(3);
        cluster.simulation.survey.silent = [cluster.agents[2].clone()].into();
        let volume = cluster.deploy(&[in_docker(db("v1"), json!([]))]).stack().slot_volume("db");

        cluster.finds(volume.as_str(), 1, Finding { has_data, ..failed() });
        assert_eq!(cluster.run(60).len(), starts);
    }
}

#[test]
fn rule_19_the_copy_in_the_backup_does_not_win_against_an_agent_that_could_not_look() {
    let [mut backup, present] = moved_after_backup();
    backup.finds("data", 1, failed());
    let mut cluster = restore(backup, &present);

    assert_eq!(cluster.change(StackChange::Resume).run(60), [""; 0]);
    assert_eq!(cluster.stack().unanswered[&"data".into()], cluster.agents[1]);
}

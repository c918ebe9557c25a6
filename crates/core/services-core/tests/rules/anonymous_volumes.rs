//! The first slot keeps its anonymous volumes. They bind it once its service has had a single replica.

use mesarch_proto::{report::InstanceReport, stack as pb};
use mesarch_services_core::Finding;
use mesarch_state::{
    command::StackChange,
    model::stack::{Location, Phase},
};
use mesarch_types::TaskState;
use serde_json::json;

use crate::{
    agents::{restore, restore_without_agents},
    cluster::*,
    data::files,
};

fn image(replicas: u32) -> pb::Service {
    in_docker(service("db", "mute", replicas), json!([]))
}

/// Runs until all instances have started, with an image that has a VOLUME.
fn start_all(cluster: &mut Cluster) {
    cluster.run(60);
    while cluster.tasks("db").iter().any(|task| task.state == TaskState::Staging) {
        cluster.start_with_image_volume();
    }
}

fn running(replicas: u32) -> Cluster {
    let mut cluster = Cluster::new(3);
    start_all(cluster.deploy(&[image(replicas)]));
    cluster
}

fn scale(cluster: &mut Cluster, replicas: u32) {
    start_all(cluster.change(StackChange::Scale("db".into(), replicas)));
}

fn location(cluster: &Cluster) -> Option<Location> {
    cluster.state().volume(&cluster.stack().slot_volume("db")).map(|volume| volume.location.clone())
}

/// Two replicas whose first slot has moved, because its agent was away. Every agent reports a copy.
fn moved() -> Cluster {
    let mut cluster = running(2);
    let first = cluster.task("db.1").agent;
    let inventory = cluster.lose(&first);
    start_all(&mut cluster);
    cluster.attach(&first, inventory);
    cluster.run(60);
    assert_ne!(cluster.task("db.1").agent, first);

    let id = cluster.stack().slot_volume("db");
    for agent in 0..3 {
        cluster.finds(id.as_str(), agent, files());
    }
    cluster
}

#[test]
fn rule_12_only_the_first_of_several_replicas_keeps_its_anonymous_volumes() {
    let cluster = running(2);
    let id = cluster.stack().slot_volume("db");

    assert_eq!(cluster.guarded_data("db.1")[..2], [format!("local {id}"), format!("unbound {id}")]);
    assert!(cluster.guarded_data("db.2").is_empty());
    assert_eq!(location(&cluster), None);
}

#[test]
fn the_path_of_an_anonymous_volume_may_contain_a_comma() {
    let mut cluster = Cluster::new(1);
    cluster.deploy(&[image(1)]).run(60);
    let task = cluster.task("db");

    let report =
        InstanceReport { anonymous_volumes: vec!["/a, b".into(), "/c/".into()], ..Default::default() };
    cluster.simulation.report(&task, TaskState::Running, status_with(report, Some(true)));
    assert_eq!(cluster.stack().services["db"].anonymous_paths, ["/a, b", "/c"]);
}

#[test]
fn the_second_replica_of_a_service_with_anonymous_volumes_gets_a_warning() {
    let mut cluster = running(1);
    assert!(cluster.warnings_of(StackChange::Scale("db".into(), 2)).contains("start empty"));
    assert_eq!(cluster.warnings_of(StackChange::Scale("db".into(), 3)), "");
}

#[test]
fn rule_12_a_single_replica_binds_the_newest_copy() {
    for steps in [&[1][..], &[0, 1], &[0, 2, 1], &[1, 3]] {
        let mut cluster = moved();
        let home = cluster.task("db.1").agent;
        for replicas in steps {
            scale(&mut cluster, *replicas);
        }
        start_all(cluster.crash("db.1"));

        assert_eq!(cluster.task("db.1").agent, home, "{steps:?}");
        assert_eq!(location(&cluster), Some(Location::Local(home)), "{steps:?}");
        assert_eq!(cluster.guarded_data("db.1").len(), 1, "the slot is bound");
    }
}

#[test]
fn rule_12_a_file_with_one_replica_binds_at_once_unless_it_is_ephemeral() {
    for is_ephemeral in [false, true] {
        let mut cluster = running(2);
        cluster.deploy(&[pb::Service { is_ephemeral, ..image(1) }]);
        assert_eq!(location(&cluster).is_none(), is_ephemeral);
    }
}

#[test]
fn rule_4_only_the_slot_that_keeps_anonymous_volumes_stops_first() {
    let mut cluster = running(3);
    let home = cluster.task("db.1").agent;
    let mount = json!([{"mode": "RO", "container_path": "/etc/hosts", "host_path": "/etc/hosts"}]);

    assert_eq!(cluster.deploy(&[in_docker(image(3), mount)]).run(1), ["0 -db.1 mute", "0 +db.1 mute"]);
    assert_eq!(cluster.stack().services["db"].ready(), 2);
    cluster.start_with_image_volume();
    assert_eq!(cluster.tasks("db.2").len(), 2);

    start_all(&mut cluster);
    assert_eq!((cluster.phase("db"), cluster.task("db.1").agent), (Phase::Done, home));
}

#[test]
fn rule_19_the_copy_that_a_backup_names_binds_only_after_a_survey() {
    let present = running(2);
    let mut cluster = restore_without_agents(present.clone(), &present);
    cluster.deploy(&[image(1)]);
    assert_eq!(location(&cluster), Some(Location::Restored(present.task("db.1").agent)));
}

#[test]
fn rule_19_a_slot_that_was_bound_after_the_backup_stays_bound() {
    let mut present = moved();
    scale(&mut present, 1);
    start_all(present.crash("db.1"));
    let home = present.task("db.1").agent;

    let mut backup = running(2);
    let id = backup.stack().slot_volume("db");
    let position = backup.agents.iter().position(|agent| *agent == home).unwrap();
    backup.finds(id.as_str(), position, Finding { is_in_use: true, ..files() });
    let mut cluster = restore(backup, &present);
    cluster.run(60);
    start_all(cluster.change(StackChange::Resume));

    assert_eq!(cluster.task("db.1").agent, home);
    assert_eq!(location(&cluster), Some(Location::Local(home)));
}

//! The user namespaces of containers and volumes.

use mesarch_proto::{report::InstanceReport, stack as pb};
use mesarch_services_core::{UserNamespaces, plan};
use mesarch_state::{
    Command,
    command::{ForgetVolume, StackChange},
};
use mesarch_types::{
    AgentCondition, TaskState,
    user_namespace::UserNamespace::{self, Host, Remapped},
};
use serde_json::json;

use crate::cluster::*;

/// A container with these named volumes and host paths, each with an optional `:ro`.
fn mounting(name: &str, sources: &[&str]) -> pb::Service {
    let mut volumes = Vec::new();
    for source in sources {
        let mode = if source.ends_with(":ro") { "RO" } else { "RW" };
        let source = source.trim_end_matches(":ro");
        let mut volume = json!({"mode": mode, "container_path": format!("/{}", volumes.len())});
        if source.starts_with('/') {
            volume["host_path"] = json!(source);
        } else {
            volume["source"] = json!({"type": "DOCKER_VOLUME", "docker_volume": {"name": source}});
        }
        volumes.push(volume);
    }
    in_docker(service(name, "mute", 1), json!(volumes))
}

fn with_external(name: &str) -> pb::Service {
    pb::Service { external_volumes: vec!["data".into()], ..mounting(name, &["data"]) }
}

/// The namespaces that a deploy would give to the services, in the order of their names, or its refusals.
fn chosen(cluster: &Cluster, services: &[pb::Service]) -> Result<Vec<UserNamespace>, String> {
    let change = cluster.deployment(services, false);
    let services = &change.revision().unwrap().services;
    let errors =
        UserNamespaces { state: cluster.state(), stack: SHOP, role: &SHOP.into() }.refusals(services);
    if !errors.is_empty() {
        return Err(errors.concat());
    }
    Ok(services.values().map(|spec| spec.template.user_namespace).collect())
}

/// A cluster in which the service `db` runs, with a VOLUME in its image.
fn running(db: pb::Service, engine_remaps: bool) -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.deploy(&[db]).run(5);
    let task = cluster.task("db");

    let report = InstanceReport {
        anonymous_volumes: vec!["/var/lib/db".into()],
        engine_remaps_users: engine_remaps,
        ..Default::default()
    };
    cluster.simulation.report(&task, TaskState::Running, status_with(report, Some(true)));
    cluster.run(60);
    cluster
}

#[test]
fn only_a_container_that_uses_the_host_gets_its_users() {
    let cluster = Cluster::new(1);
    for (field, value, expected) in [
        ("privileged", json!(true), Host),
        ("network", json!("HOST"), Host),
        ("parameters", json!([{"key": "pid", "value": "host"}]), Host),
        ("parameters", json!([{"key": "device", "value": "/dev/kvm"}]), Host),
        ("parameters", json!([{"key": "ipc", "value": "private"}]), Remapped),
        ("parameters", json!([{"key": "cap-add", "value": "NET_ADMIN"}]), Remapped),
    ] {
        let mut docker = json!({"image": "app:1", "network": "BRIDGE"});
        docker[field] = value.clone();
        let mut db = mounting("db", &["data", "/etc/localtime:ro"]);
        db.task.as_mut().unwrap().container.as_mut().unwrap().docker =
            serde_json::from_value(docker).unwrap();
        assert_eq!(chosen(&cluster, &[db]), Ok(vec![expected]), "{field}: {value}");
    }
    assert_eq!(chosen(&cluster, &[with_external("db")]), Ok(vec![Host]));
}

#[test]
fn services_that_share_a_new_volume_get_one_namespace() {
    let services = [
        mounting("a", &["one"]),
        mounting("b", &["one", "two"]),
        mounting("c", &["two:ro", "/srv"]),
        mounting("d", &["three"]),
    ];
    assert_eq!(chosen(&Cluster::new(1), &services), Ok(vec![Host, Host, Host, Remapped]));
}

#[test]
fn an_edit_cannot_switch_the_namespace_where_the_engine_remaps_users() {
    for db in [mounting("db", &["data"]), global(mounting("db", &["data"]))] {
        for (edit, error) in [
            ([mounting("other", &["data", "/srv"])], "cannot write data"),
            ([mounting("db", &["/srv"])], "cannot write its anonymous volumes"),
        ] {
            let refusal = chosen(&running(db.clone(), true), &edit).unwrap_err();
            assert!(refusal.contains(error) && refusal.contains("/srv"), "{refusal}");
            assert_eq!(chosen(&running(db.clone(), false), &edit), Ok(vec![Host]));
        }
    }
}

#[test]
fn replicas_without_data_can_give_up_their_anonymous_volumes_for_a_host_path() {
    let replicated = |service| pb::Service { replicas: Some(2), ..service };
    let cluster = running(replicated(mounting("db", &[])), true);
    let mut edit = [replicated(mounting("db", &["/srv:ro"]))];
    assert!(chosen(&cluster, &edit).unwrap_err().contains("x-mesarch.ephemeral"));

    edit[0].is_ephemeral = true;
    assert_eq!(chosen(&cluster, &edit), Ok(vec![Host]));
}

#[test]
fn the_plan_names_the_volume_that_keeps_a_service_with_the_users_of_the_host() {
    let mut cluster = running(mounting("db", &["data", "/srv:ro"]), true);
    let agent = cluster.agents[0].clone();
    cluster.set_condition(&agent, AgentCondition::RemapsUsers).deploy(&[mounting("db", &["data"])]);
    let notes = plan(None, cluster.simulation.clone(), SHOP).services.remove(0).notes.concat();
    assert!(notes.contains("the existing volume data needs those of the host"), "{notes}");
}

#[test]
fn later_users_follow_the_namespace_of_a_volume() {
    let cluster = running(mounting("db", &["data"]), true);
    let services = [mounting("backup", &["data:ro", "/srv"]), mounting("db", &["data"])];
    assert_eq!(chosen(&cluster, &services), Ok(vec![Host, Remapped]));
    assert_eq!(chosen(&cluster, &[with_external("other")]), Ok(vec![Remapped]));
}

#[test]
fn the_namespace_outlasts_the_stack_and_ends_with_the_volume() {
    let mut cluster = running(mounting("db", &["data", "/srv:ro"]), true);
    cluster.fails_over = true;
    cluster.change(StackChange::Remove).run(60);
    let services = [mounting("other", &["data"])];
    assert_eq!(chosen(&cluster, &services), Ok(vec![Host]));

    let agent = cluster.agents[0].clone();
    cluster.apply(Command::ForgetVolume(ForgetVolume { volume: "data".into(), agent }));
    assert_eq!(chosen(&cluster, &services), Ok(vec![Remapped]));
}

#[test]
fn a_confined_container_never_gets_the_users_of_the_host() {
    let cluster = running(mounting("db", &["/srv:ro"]), true);
    let mut db = mounting("db", &[]);
    mesarch_mesos_api::team::mark(db.task.as_mut().unwrap().command.as_mut().unwrap(), SHOP);
    assert!(chosen(&cluster, &[db]).unwrap_err().contains("userns_mode: host"));
}

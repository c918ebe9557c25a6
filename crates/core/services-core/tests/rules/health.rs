//! The choice of a check, and its two thresholds: not ready, and replaced.

use mesarch_proto::{
    report::{ChosenCheck, InstanceReport},
    stack as pb,
};
use mesarch_state::{command::StackChange, model::stack::Revision};
use mesarch_types::TaskState;
use serde_json::json;

use crate::cluster::*;

fn with_delay(replace_unhealthy_after_ms: Option<u64>) -> Cluster {
    Cluster::with(&[pb::Service { replace_unhealthy_after_ms, ..web("v1") }])
}

fn without_check(mut service: pb::Service) -> pb::Service {
    service.task.as_mut().unwrap().health_check = None;
    service
}

/// Reports TASK_RUNNING from an executor that has chosen this check.
fn report(cluster: &mut Cluster, prefix: &str, check: ChosenCheck, healthy: Option<bool>) {
    let status = status_with(InstanceReport { check: check as i32, ..Default::default() }, healthy);
    let task = cluster.task(prefix);
    cluster.simulation.report(&task, TaskState::Running, status);
}

fn set_health(cluster: &mut Cluster, is_healthy: bool) -> &mut Cluster {
    cluster.report(&cluster.task("web.1"), TaskState::Running, Some(is_healthy))
}

fn ready(cluster: &Cluster) -> usize {
    cluster.stack().services["web"].ready()
}

#[test]
fn rule_10_an_unhealthy_instance_is_not_ready_at_once_and_is_replaced_after_two_minutes() {
    let mut cluster = with_delay(None);
    assert_eq!(ready(set_health(&mut cluster, false)), 2);
    assert!(cluster.run(60).is_empty());
    // The executor repeats its report.
    assert_eq!(set_health(&mut cluster, false).run(600), ["60 -web.1 v1", "61 +web.1 v1"]);
}

#[test]
fn rule_10_the_delay_begins_again_after_a_recovery_and_after_a_failover() {
    let mut cluster = with_delay(None);
    assert!(set_health(&mut cluster, false).run(100).is_empty());
    assert_eq!(ready(set_health(&mut cluster, true)), 3);
    assert!(set_health(&mut cluster, false).run(100).is_empty());
    cluster.begin_term(1);
    for agent in cluster.agents.clone() {
        cluster.attach(&agent, cluster.inventory(&agent));
    }
    assert_eq!(cluster.run(600), ["120 -web.1 v1", "121 +web.1 v1"]);
}

/// A service with a volume and the default delay.
fn with_data(program: &str) -> [pb::Service; 1] {
    [with_volume(pb::Service { replace_unhealthy_after_ms: None, ..service("web", program, 1) })]
}

#[test]
fn rule_10_a_release_without_data_that_never_passes_its_check_gets_no_delay() {
    let file = |program| [pb::Service { replace_unhealthy_after_ms: None, ..service("web", program, 1) }];
    let log = Cluster::with(&file("v1")).deploy(&file("sick")).run(600);
    assert_eq!(log.last().unwrap(), "3 -web.1 sick", "{log:?}");
}

#[test]
fn only_a_check_that_has_never_passed_names_the_start_period() {
    let mut cluster = Cluster::with(&with_data("v1"));
    set_health(&mut cluster, false).run(600);
    assert!(!cluster.stack().events.iter().any(|event| event.message.contains("start_period")));

    cluster.deploy(&with_data("sick").map(rolling_back)).run(600);
    let (_, reason) = cluster.stack().services["web"].rollout.failure.as_ref().unwrap();
    assert!(reason.contains("start_period"), "{reason}");
}

#[test]
fn rule_10_an_instance_that_may_be_recovering_keeps_the_delay() {
    let first_start = Cluster::with(&with_data("hang"));
    let mut updating = Cluster::with(&with_data("v1"));

    let mut rollback = updating.clone();
    let StackChange::Deploy(revision) = rollback.deployment(&with_data("hang"), false) else { panic!() };
    rollback.change(StackChange::Deploy(Revision { is_rollback: true, ..revision })).run(5);

    updating.deploy(&with_data("hang")).run(5);
    let mut once_ready = updating.clone();
    set_health(&mut once_ready, true).run(1);
    let mut repair = updating.clone();
    repair.report(&repair.task("web"), TaskState::Gone, None).run(5);

    for (case, mut cluster) in
        [("first start", first_start), ("rollback", rollback), ("once ready", once_ready), ("repair", repair)]
    {
        assert_eq!(set_health(&mut cluster, false).run(120), ["120 -web.1 hang"], "{case}");
    }
}

#[test]
fn rule_10_the_delay_can_be_never() {
    assert!(set_health(&mut with_delay(Some(u64::MAX)), false).run(3600).is_empty());
}

#[test]
fn rule_10_the_check_of_an_image_stops_an_instance_and_that_of_the_ports_does_not() {
    for (check, changes) in [(ChosenCheck::Image, 2), (ChosenCheck::Ports, 0)] {
        let mut cluster = Cluster::with(&[in_docker(without_check(web("v1")), json!([]))]);
        report(&mut cluster, "web.1", check, Some(false));
        assert_eq!(ready(&cluster), 2);
        assert_eq!(cluster.run(3600).len(), changes, "{check:?}");
    }
}

#[test]
fn an_instance_waits_for_the_check_of_its_image_and_the_first_one_announces_it() {
    let mut cluster = Cluster::with(&[in_docker(without_check(web("mute")), json!([]))]);
    for slot in ["web.1", "web.2", "web.3"] {
        report(&mut cluster, slot, ChosenCheck::Image, None);
        cluster.run(10);
    }
    assert_eq!(ready(&cluster), 0);
    report(&mut cluster, "web.2", ChosenCheck::Image, Some(true));
    assert_eq!(ready(&cluster), 1);
    let events = cluster.stack().events.iter();
    assert_eq!(events.filter(|event| event.message.starts_with("web: uses the HEALTHCHECK")).count(), 1);
}

#[test]
fn rule_15_a_dependent_waits_for_the_check_of_the_image() {
    let store = in_docker(without_check(service("store", "mute", 1)), json!([]));
    let depends_on = [("store".to_owned(), pb::Condition::Healthy as i32)].into();
    let mut cluster = Cluster::with(&[store, pb::Service { depends_on, ..web("v1") }]);
    for (healthy, expected) in [(None, 0), (Some(true), 3)] {
        report(&mut cluster, "store.1", ChosenCheck::Image, healthy);
        cluster.run(40);
        assert_eq!(cluster.stack().services["web"].instances.len(), expected);
    }
}

#[test]
fn only_services_with_an_image_or_a_tcp_port_get_a_check() {
    let plain = without_check(web("v1"));
    let with_port =
        |is_udp| pb::Service { ports: vec![pb::Port { is_udp, ..Default::default() }], ..plain.clone() };
    let with_image = in_docker(plain.clone(), json!([]));
    for (service, has_check) in [
        (plain.clone(), false),
        (with_port(true), false),
        (with_port(false), true),
        (with_image.clone(), true),
        (pb::Service { disable_check: true, ..with_image.clone() }, false),
        (pb::Service { job: Some(pb::Job::default()), ..with_image }, false),
    ] {
        let cluster = Cluster::with(std::slice::from_ref(&service));
        assert_eq!(info(&cluster.task("web")).health_check.is_some(), has_check, "{service:?}");
    }
}

fn exposing(ranges: &[(u32, u32, bool)]) -> pb::Service {
    let exposed_ports =
        ranges.iter().map(|&(first, last, is_udp)| pb::PortRange { first, last, is_udp }).collect();
    pb::Service {
        exposed_ports,
        update: None,
        ..in_docker(without_check(service("web", "v1", 1)), json!([]))
    }
}

fn checked_ports(service: pb::Service) -> Vec<u32> {
    instructions(&Cluster::with(&[service]).task("web")).check_ports
}

#[test]
fn exposed_tcp_ports_give_the_default_check() {
    let ranges = [(70, 72, false), (53, 53, true), (8000, 8000, false)];
    assert_eq!(checked_ports(exposing(&ranges)), [8000, 70, 71, 72]);
    assert_eq!(checked_ports(exposing(&[(1, 65_535, false)])).len(), 512);

    let ports = vec![pb::Port { target: 81, ..Default::default() }];
    assert_eq!(checked_ports(pb::Service { ports, ..exposing(&ranges) }), [81]);
}

#[test]
fn a_rollout_that_fails_for_an_exposed_port_names_it_and_the_way_out() {
    let mut deaf = exposing(&[(8000, 8000, false)]);
    deaf.task.as_mut().unwrap().command.as_mut().unwrap().value = Some("hang".into());
    let mut cluster = Cluster::with(&[deaf]);
    cluster.run(600);

    let (_, reason) = cluster.stack().services["web"].rollout.failure.as_ref().unwrap();
    assert!(reason.contains("0.0.0.0:8000") && reason.contains("correct `expose`"), "{reason}");
}

#[test]
fn an_exposed_port_starts_first_and_gets_a_port_on_the_agent_only_for_traefik() {
    let plain = exposing(&[(8000, 8000, false)]);
    let labels = [("traefik.http.routers.web.rule".to_owned(), "Host(`a`)".to_owned())].into();
    let routed = pb::Service { labels, ..plain.clone() };
    for (service, expected) in [(plain, None), (routed, Some(8000))] {
        let cluster = Cluster::with(&[service]);
        let spec = cluster.stack().current_spec("web").unwrap();
        assert!(!spec.update.stop_first);
        assert_eq!(spec.template.ports.first().and_then(|port| port.target), expected);
    }
}

#[test]
fn the_executor_learns_all_tcp_ports_on_which_the_program_may_listen() {
    let port = |target, host, is_udp| pb::Port { target, host, is_udp, ..Default::default() };
    let ports = vec![port(81, 31001, false), port(53, 31002, true), port(82, 31003, false)];
    let plain = pb::Service { ports, ..without_check(web("v1")) };
    for (service, expected) in [(plain.clone(), [31001, 31003]), (in_docker(plain, json!([])), [81, 82])] {
        assert_eq!(checked_ports(service), expected);
    }
}

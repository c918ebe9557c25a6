//! Services keep their quota and get room first, beside a queue of long tasks.

use mesarch_sim::{AGENT, Cluster, ENDLESS, Service, Step, Work};

use super::assert_at_most;

fn queue(role: &'static str) -> Work {
    Work { tasks: 100, seconds: ENDLESS, ..Work::job("queue", role) }
}

fn add_agent(cluster: &mut Cluster, host: usize, cpus: u32) {
    cluster.take(Step::AddAgent { host, cpus, gpus: 0, zone: 0 });
}

/// Deploys the stack of `Work::service("web", "a")` again.
fn update(cluster: &mut Cluster, replicas: u32, cpus: f64) {
    let service = Service { name: "web", replicas, cpus, mem: 128, version: 1, ..Service::default() };
    cluster.take(Step::Deploy { stack: "web", role: "a", services: vec![service], consents: false });
}

#[test]
fn a_waiting_service_with_the_top_priority_gets_a_new_agent() {
    let mut cluster = Cluster::with_agents(0, &["cpus:2;mem:4096"]);
    cluster.set_priority("a", 10);
    cluster.submit(queue("b"));
    cluster.submit(Work { cpus: 3, ..Work::service("web", "a") });
    cluster.run(20);

    add_agent(&mut cluster, 1, 4);
    assert_at_most(cluster.seconds_until_start("web"), 3.0);
    cluster.run(2);
    assert_eq!(cluster.running("queue"), 3);
}

#[test]
fn a_service_gets_its_only_suitable_agent_when_that_returns() {
    let mut cluster = Cluster::with_agents(0, &[AGENT, "cpus:2;mem:4096"]);
    cluster.set_priority("b", 10);
    cluster.start(Work { cpus: 4, ..Work::service("web", "a") });
    cluster.submit(queue("b"));
    cluster.run(70);

    cluster.take(Step::LosePower { host: 0, seconds: Some(90) });
    assert_at_most(cluster.seconds_until_start("web"), 105.0);
}

#[test]
fn a_service_that_finds_no_agent_keeps_its_quota_for_the_next_one() {
    let mut cluster = Cluster::with_agents(0, &[AGENT, "cpus:2;mem:4096"]);
    cluster.set_limit("a", "cpus:4");
    cluster.start(Work { cpus: 3, ..Work::service("web", "a") });
    cluster.submit(queue("a"));
    cluster.run(5);

    cluster.remove_agent(0);
    cluster.run(20);
    cluster.fail_over();
    cluster.run(100);
    assert_eq!(cluster.running("queue"), 1);

    add_agent(&mut cluster, 2, 4);
    assert_at_most(cluster.seconds_until_start("web"), 2.0);
}

#[test]
fn a_lost_service_keeps_free_room_during_its_restart_delay() {
    let mut cluster = Cluster::new(2);
    cluster.start(Work { cpus: 4, restart_delay_seconds: Some(30), ..Work::service("web", "a") });
    cluster.remove_agent(cluster.agent_of("web"));
    cluster.run(2);

    cluster.submit(queue("b"));
    assert_at_most(cluster.seconds_until_start("web"), 30.0);
}

#[test]
fn the_hold_of_a_lost_service_survives_a_failover_while_its_agent_is_silent() {
    let mut cluster = Cluster::with_agents(0, &["cpus:3;mem:4096", "cpus:1;mem:4096", "cpus:1;mem:4096"]);
    cluster.start(Work { cpus: 3, ..Work::service("web", "a") });
    add_agent(&mut cluster, 3, 4);
    cluster.start(Work { cpus: 2, seconds: (50, 50), ..Work::job("short", "b") });

    cluster.take(Step::LosePower { host: 0, seconds: None });
    cluster.run(20);
    assert!(cluster.has_hold("web"));
    cluster.submit(queue("b"));
    cluster.run(2);

    cluster.fail_over();
    assert_at_most(cluster.seconds_until_start("web"), 35.0);
}

#[test]
fn an_update_keeps_its_spare_cpu_until_it_ends() {
    let mut cluster = Cluster::new(2);
    cluster.set_limit("a", "cpus:6");
    cluster.start(Work { tasks: 3, ..Work::service("web", "a") });
    cluster.start(Work { tasks: 2, seconds: ENDLESS, ..Work::job("long", "a") });

    update(&mut cluster, 3, 1.0);
    cluster.run_millis(500);
    cluster.submit(queue("a"));
    cluster.run(30);
    assert_eq!((cluster.started("web"), cluster.running("web"), cluster.running("queue")), (6, 3, 1));
}

#[test]
fn an_update_needs_quota_for_its_first_spare_slot_and_for_its_growth() {
    for (limit, cpus, started) in [("cpus:3", 1.0, 3), ("cpus:6", 2.0, 5), ("cpus:7", 2.0, 6)] {
        let mut cluster = Cluster::new(3);
        cluster.set_limit("a", limit);
        cluster.start(Work { tasks: 3, ..Work::service("web", "a") });

        update(&mut cluster, 3, cpus);
        cluster.run(30);
        assert_eq!((cluster.started("web"), cluster.running("web")), (started, 3), "{limit}");
    }
}

#[test]
fn a_drain_moves_the_replicas_of_a_team_at_its_limit() {
    let mut cluster = Cluster::new(1);
    cluster.set_limit("a", "cpus:4");
    cluster.start(Work { tasks: 2, cpus: 2, ..Work::service("web", "a") });
    cluster.submit(queue("a"));
    add_agent(&mut cluster, 1, 4);
    add_agent(&mut cluster, 2, 4);
    cluster.run(5);

    cluster.take(Step::Drain { host: 0, deadline_seconds: None, marks_gone: false });
    cluster.run(15);
    assert_eq!((cluster.started("web"), cluster.running("web"), cluster.started("queue")), (4, 2, 0));
}

#[test]
fn a_deploy_with_a_migration_passes_the_hold_of_a_job_of_its_team() {
    let mut cluster = Cluster::with_agents(0, &["cpus:4;mem:4096;gpus:1", AGENT]);
    cluster.set_quota("a", "cpus:4", "cpus:4");
    cluster.start(Work { gpus: 1, seconds: ENDLESS, ..Work::job("training", "b") });
    cluster.submit(Work { cpus: 4, gpus: 1, ..Work::job("large", "a") });
    cluster.run(15);
    assert!(cluster.has_hold("large"));

    cluster.submit(Work { has_migration: true, ..Work::service("web", "a/shop") });
    cluster.run(4);
    assert_eq!(cluster.started("web"), 2);
}

#[test]
fn a_new_service_gets_a_new_agent_before_the_hold_of_its_own_team() {
    // After the longer wait, the service has a hold too.
    for wait in [3, 15] {
        let mut cluster = Cluster::new(1);
        cluster.start(Work { tasks: 3, seconds: (64, 64), ..Work::job("long", "c") });
        cluster.submit(Work { cpus: 4, seconds: ENDLESS, ..Work::job("large", "a") });
        cluster.run(2);
        cluster.submit(Work { tasks: 100, seconds: (4, 4), ..Work::job("queue", "c") });
        cluster.run(15);
        assert!(cluster.has_hold("large"));

        cluster.submit(Work { tasks: 3, cpus: 2, ..Work::service("web", "a") });
        cluster.run(wait);
        add_agent(&mut cluster, 1, 6);
        cluster.run(10);
        assert_eq!(cluster.running("web"), 3, "after a wait of {wait} s");
    }
}

#[test]
fn a_new_service_passes_the_hold_of_another_team_only_if_it_comes_first() {
    for (first, started) in [("c", 1), ("a", 0)] {
        let mut cluster = Cluster::new(1);
        cluster.set_priority(first, 10);
        cluster.start(Work { seconds: ENDLESS, ..Work::job("long", "b") });
        cluster.submit(Work { cpus: 4, ..Work::job("large", "a") });
        cluster.run(2);
        cluster.submit(Work { seconds: (1, 1), ..Work::stream("stream", "long") });
        cluster.run(15);
        assert!(cluster.has_hold("large"));

        cluster.submit(Work::service("web", "c"));
        cluster.run(4);
        assert_eq!(cluster.started("web"), started, "{first} comes first");
    }
}

//! Holds let large tasks start among small ones, and waste little.

use mesarch_sim::{AGENT, Cluster, ENDLESS, Kind, OfferAnswer, Work};

use super::{assert_at_most, blockers, large};

#[test]
fn a_large_task_starts_beside_a_stream_under_the_same_limit() {
    Cluster::assert_median(64.0, |cluster| {
        cluster.set_limit("a", "cpus:8");
        cluster.submit(Work::stream("stream", "a"));
        cluster.run(40);
        cluster.submit(large("a"));
        cluster.seconds_until_start("large")
    });
}

#[test]
fn the_queue_of_a_team_at_its_limit_leaves_the_rest_to_other_teams() {
    // The limit names only CPUs, but a hold for memory would keep the others out too.
    for (limit, mem) in [("cpus:2", 128), ("cpus:2", 3900), ("cpus:3.9", 3900)] {
        let mut cluster = Cluster::new(1);
        cluster.set_limit("a", limit);
        cluster.set_limit("b", "cpus:2");
        cluster.start(Work { cpus: 2, seconds: ENDLESS, ..Work::job("long", "a") });
        for name in ["first", "second", "third", "fourth"] {
            cluster.submit(Work { cpus: 2, mem, ..Work::job(name, "a") });
        }
        cluster.submit(Work { seconds: (1, 1), tasks: 200, ..Work::job("short", "b") });

        for _ in 0..10 {
            let before = cluster.finished("short");
            cluster.run(6);
            assert!(cluster.finished("short") > before, "the other team stands still: {limit}, {mem} MB");
        }
    }
}

#[test]
fn a_large_task_starts_although_the_order_of_the_roles_keeps_changing() {
    Cluster::assert_median(92.0, |cluster| {
        // The service has about the share of each stream.
        cluster.start(Work { cpus: 3, ..Work::service("web", "a") });
        for role in ["b", "c", "d", "e"] {
            cluster.submit(Work::stream(role, role));
        }
        cluster.run(40);
        cluster.submit(large("a"));
        cluster.seconds_until_start("large")
    });
}

#[test]
fn a_large_task_with_the_top_priority_starts_among_short_tasks() {
    Cluster::assert_median(20.0, |cluster| {
        cluster.set_priority("a", 10);
        cluster.submit(Work { seconds: (5, 7), ..Work::stream("stream", "b") });
        cluster.run(10);
        cluster.submit(large("a"));
        cluster.seconds_until_start("large")
    });
}

#[test]
fn a_guarantee_in_pieces_is_gathered_on_one_agent() {
    Cluster::assert_median(52.0, |cluster| {
        cluster.set_guarantee("a", "cpus:4");
        // The memory leaves one CPU of each agent idle.
        cluster.submit(Work { mem: 1200, ..Work::stream("stream", "b") });
        cluster.run(15);
        cluster.submit(Work { kind: Kind::Job, ..large("a") });
        cluster.seconds_until_start("large")
    });
}

#[test]
fn a_large_task_starts_beside_a_stream_that_fills_the_guarantee_of_its_role() {
    Cluster::assert_median(92.0, |cluster| {
        cluster.set_guarantee("a", "cpus:6");
        cluster.set_guarantee("idle", "cpus:10");
        cluster.submit(Work { seconds: (20, 60), ..Work::stream("stream", "a") });
        cluster.run(5);
        cluster.submit(large("a"));
        cluster.seconds_until_start("large")
    });
}

#[test]
fn waiting_tasks_do_not_take_the_quota_of_a_service_whose_agent_is_gone() {
    let quotas: [fn(&mut Cluster); 2] = [
        |cluster| cluster.set_limit("a", "cpus:6"),
        |cluster| {
            cluster.set_guarantee("a", "cpus:6");
            cluster.set_guarantee("idle", "cpus:10");
        },
    ];
    for set_quotas in quotas {
        let mut cluster = Cluster::new(4);
        set_quotas(&mut cluster);
        cluster.start(Work { cpus: 4, ..Work::service("web", "a") });
        cluster.submit(Work { seconds: ENDLESS, ..Work::stream("stream", "a") });
        cluster.run(20);

        cluster.remove_agent(cluster.agent_of("web"));
        assert_at_most(cluster.seconds_until_start("web"), 5.0);
    }
}

/// A role at its limit, with six replicas on two agents and many waiting tasks that never end.
fn role_at_its_limit(seed: u64, restart_delay_seconds: Option<u64>) -> Cluster {
    let mut cluster = Cluster::with_agents(seed, &["cpus:16;mem:4096;ports:[31000-31007]"; 2]);
    cluster.set_limit("a", "cpus:14");
    cluster.start(Work { tasks: 6, cpus: 2, restart_delay_seconds, ..Work::service("web", "a") });
    cluster.submit(Work { seconds: ENDLESS, ..Work::stream("stream", "a") });
    cluster.run(70);
    cluster
}

#[test]
fn waiting_tasks_do_not_take_the_quota_of_a_service_with_a_long_restart_delay() {
    for seed in 0..5 {
        let mut cluster = role_at_its_limit(seed, Some(30));
        cluster.remove_agent(cluster.agent_of("web"));
        cluster.run(60);
        assert_eq!(cluster.running("web"), 6, "seed {seed}");
    }
}

#[test]
fn waiting_tasks_do_not_take_the_quota_of_a_service_whose_agent_leaves_with_the_leader() {
    for millis in [0, 5, 10, 20, 40, 80] {
        let mut cluster = role_at_its_limit(millis, None);
        cluster.remove_agent(cluster.agent_of("web"));
        cluster.run_millis(millis);
        cluster.fail_over();

        cluster.run(60);
        assert_eq!(cluster.running("web"), 6, "failover after {millis} ms");
    }
}

#[test]
fn waiting_tasks_do_not_take_the_quota_of_a_service_whose_agent_fails_during_its_restart_delay() {
    let failures = [Cluster::restart_agent, Cluster::lose_agent, Cluster::remove_agent];
    for (number, fail) in failures.into_iter().enumerate() {
        for seed in 0..3 {
            let mut cluster = role_at_its_limit(seed, Some(30));
            let agent = cluster.agent_of("web");
            cluster.crash("web", agent);
            cluster.run(2);

            fail(&mut cluster, agent);
            cluster.run(40);
            assert_eq!(cluster.running("web"), 6, "failure {number}, seed {seed}");
        }
    }
}

#[test]
fn a_service_keeps_its_room_if_its_agent_restarts_during_its_restart_delay() {
    for seed in 0..3 {
        let mut cluster = Cluster::with_agents(seed, &["cpus:4;mem:4096"]);
        cluster.start(Work { cpus: 2, restart_delay_seconds: Some(20), ..Work::service("web", "a") });
        cluster.submit(Work { seconds: ENDLESS, ..Work::stream("stream", "b") });
        cluster.run(20);

        cluster.crash("web", 0);
        cluster.run(2);
        cluster.restart_agent(0);
        assert_at_most(cluster.seconds_until_start("web"), 20.0);
    }
}

#[test]
fn waiting_tasks_do_not_take_the_quota_of_several_replicas_whose_agent_loses_power() {
    for seed in 0..5 {
        let mut cluster = role_at_its_limit(seed, None);
        cluster.lose_agent(cluster.agent_of("web"));
        cluster.run(20);
        assert_eq!(cluster.running("web"), 6, "seed {seed}");
    }
}

#[test]
fn waiting_tasks_do_not_take_the_quota_of_several_services_whose_agent_loses_power() {
    let services = ["a1", "a2", "a3", "a4", "a5", "a6"];
    for seed in 0..5 {
        let mut cluster = Cluster::with_agents(seed, &["cpus:16;mem:4096;ports:[31000-31007]"; 2]);
        cluster.set_limit("a", "cpus:14");
        for name in services {
            cluster.start(Work { cpus: 2, ..Work::service(name, "a") });
        }
        cluster.submit(Work { seconds: ENDLESS, ..Work::stream("stream", "a") });
        cluster.run(70);

        cluster.lose_agent(cluster.agent_of("a1"));
        cluster.run(20);
        assert_eq!(services.map(|name| cluster.running(name)), [1; 6], "seed {seed}");
    }
}

#[test]
fn a_hold_survives_failovers() {
    let has_started = |seed: &u64| {
        let mut cluster = Cluster::with_agents(*seed, &[AGENT]);
        cluster.submit(Work::stream("stream", "b"));
        cluster.run(20);
        cluster.submit(Work { kind: Kind::Job, ..large("a") });
        cluster.run(18);

        // No further leader stays long enough to grant a hold of its own.
        for _ in 0..7 {
            cluster.fail_over();
            cluster.run(9);
        }
        cluster.started("large") == 1
    };

    // With some seeds, the hold expires because no task ends for too long.
    assert!((0..5).filter(has_started).count() >= 3);
}

#[test]
fn the_replacement_of_an_instance_does_not_wait_behind_a_hopeless_hold() {
    Cluster::assert_median(22.0, |cluster| {
        cluster.start(Work::service("web", "a"));
        cluster.start(blockers(4));
        cluster.submit(Work::stream("stream", "b"));
        cluster.run(15);
        cluster.submit(large("a"));
        cluster.run(20);
        cluster.lose_agent(cluster.agent_of("web"));
        cluster.seconds_until_start("web")
    });
}

#[test]
fn a_hold_avoids_the_agent_of_a_service() {
    let mut cluster = Cluster::new(2);
    cluster.start(Work { cpus: 4, ..Work::service("web", "c") });
    cluster.start(Work { seconds: (5, 7), ..Work::stream("stream", "b") });
    cluster.submit(large("a"));

    assert_at_most(cluster.seconds_until_start("large"), 20.0);
}

#[test]
fn a_hopeless_task_leaves_little_idle() {
    let mut cluster = Cluster::new(8);
    cluster.start(blockers(8));
    cluster.start(Work::stream("stream", "b"));
    cluster.submit(large("a"));

    assert_at_most(cluster.idle_fraction(200), 0.10);
}

#[test]
fn frameworks_that_decline_their_holds_leave_little_idle() {
    let mut cluster = Cluster::new(8);
    cluster.start(Work::stream("stream", "b"));
    for name in ["first", "second", "third", "fourth"] {
        cluster.submit(Work { name, answer: OfferAnswer::DeclineAndRevive, ..large("a") });
    }

    assert_at_most(cluster.idle_fraction(200), 0.22);
}

/// YARN-4270.
#[test]
fn the_holds_of_a_team_take_one_agent_at_a_time() {
    let mut cluster = Cluster::new(4);
    cluster.start(blockers(4));
    cluster.start(Work::stream("stream", "b"));
    for (name, role) in [("first", "a"), ("second", "a/x"), ("third", "a/y"), ("fourth", "a/z")] {
        cluster.submit(Work { name, ..large(role) });
    }

    // One agent has 3 of the 16 CPUs to give. The rest of the bound is for the gaps between tasks.
    for _ in 0..12 {
        assert_at_most(cluster.idle_fraction(10), 0.25);
    }
}

/// Returns the share that a late stream of long tasks in the role `a` reaches beside one in `b`.
fn share_of_late_stream(cluster: &mut Cluster) -> f64 {
    cluster.start(Work { seconds: (100, 200), ..Work::stream("early", "b") });
    cluster.submit(Work { seconds: (100, 200), ..Work::stream("late", "a") });
    cluster.run(200);
    cluster.share("late", 300)
}

#[test]
fn holds_do_not_change_the_effect_of_weights() {
    let mut cluster = Cluster::new(4);
    cluster.set_weight("a", 3);

    let share = share_of_late_stream(&mut cluster);
    assert!((0.70..=0.80).contains(&share), "the share is {share}");
}

#[test]
fn holds_do_not_change_the_effect_of_priorities() {
    let mut cluster = Cluster::new(4);
    cluster.set_priority("a", 10);

    let share = share_of_late_stream(&mut cluster);
    assert!(share > 0.97, "the share is {share}");
}

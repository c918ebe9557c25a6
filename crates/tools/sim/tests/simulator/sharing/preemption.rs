//! Borrowers use idle resources, and regular work takes them back. The cluster itself checks in each case
//! that no agent is overcommitted. Comments name the reports of the same fault in other systems.

use mesarch_sim::{Cluster, ENDLESS, Kind, OfferAnswer, Work};

use super::{assert_at_most, borrower, large};

/// Seconds until a task starts on the resources of [`borrower`]: one in which a framework gets no agent with
/// borrowers, one until the next allocation, three for the victims, and one for messages.
const TAKE_BACK_SECONDS: f64 = 6.0;

#[test]
fn a_guarantee_is_lent_and_taken_back_by_frameworks_that_declare_nothing() {
    let mut cluster = Cluster::new(4);
    cluster.set_guarantee("a", "cpus:4");
    cluster.start(Work { declares_size: false, ..borrower() });
    assert_eq!(cluster.running("borrower"), 16);

    cluster.submit(Work { declares_size: false, ..large("a") });
    assert_at_most(cluster.seconds_until_start("large"), TAKE_BACK_SECONDS);
}

#[test]
fn a_guarantee_in_pieces_is_lent_until_its_hold_is_complete() {
    Cluster::assert_median(56.0, |cluster| {
        cluster.set_guarantee("a", "cpus:4");
        cluster.start(Work { mem: 1200, ..Work::stream("stream", "b") });
        cluster.start(Work { tasks: 4, mem: 64, ..borrower() });
        assert_at_most(cluster.idle_fraction(7), 0.01);

        cluster.submit(large("a"));
        cluster.seconds_until_start("large")
    });
}

#[test]
fn a_service_that_loses_its_agent_preempts_batch_tasks() {
    Cluster::assert_median(12.0 + 3.0, |cluster| {
        cluster.start(Work { cpus: 2, ..Work::service("web", "a") });
        cluster.start(borrower());
        cluster.run(60);
        cluster.lose_agent(cluster.agent_of("web"));
        cluster.seconds_until_start("web")
    });
}

#[test]
fn a_borrower_cannot_use_an_old_offer_after_a_regular_launch() {
    let mut cluster = Cluster::new(1);
    cluster.submit(Work { answer: OfferAnswer::LaunchAfter(8), ..borrower() });
    cluster.run(2);
    cluster.start(large("a"));
    cluster.run(10);

    assert_eq!(cluster.start_order(), ["large"]);
    assert_eq!((cluster.active("borrower"), cluster.preemptions()), (0, 0));
}

#[test]
fn two_tasks_wait_for_the_same_victim() {
    let mut cluster = Cluster::new(1);
    cluster.start(Work { cpus: 4, stop_seconds: 10, survives_sigkill: true, ..borrower() });
    for name in ["first", "second"] {
        cluster.submit(Work { cpus: 2, ..Work::framework(name, "a") });
        cluster.run(4);
        assert_eq!((cluster.active(name), cluster.started(name)), (1, 0));
    }
    cluster.run(10);

    assert_eq!((cluster.running("first"), cluster.running("second"), cluster.preemptions()), (1, 1, 1));
}

#[test]
fn borrowers_run_while_a_regular_framework_keeps_its_offers() {
    let mut cluster = Cluster::new(4);
    cluster.submit(Work { answer: OfferAnswer::Keep, ..Work::stream("hoarder", "a") });
    cluster.run(2);
    cluster.start(borrower());

    assert_at_most(cluster.idle_fraction(30), 0.01);
    assert_eq!(cluster.preemptions(), 0);
}

#[test]
fn short_tasks_in_a_half_empty_cluster_preempt_nobody() {
    for kind in [Kind::Framework, Kind::Job] {
        let mut cluster = Cluster::new(4);
        cluster.start(Work { tasks: 8, ..borrower() });
        for name in ["a", "b", "c", "d", "e", "f"] {
            cluster.start(Work { kind, tasks: 2, seconds: (1, 6), ..Work::framework(name, "a") });
        }

        assert_eq!(cluster.preemptions(), 0);
    }
}

#[test]
fn a_preemption_completes_across_a_failover() {
    let mut cluster = Cluster::new(1);
    cluster.start(Work { has_executor: true, ..borrower() });
    cluster.submit(large("a"));
    cluster.run(3);
    assert_eq!((cluster.preemptions(), cluster.started("large")), (1, 0));

    cluster.fail_over();
    cluster.run(15);
    assert_eq!((cluster.preemptions(), cluster.running("large")), (1, 1));
}

#[test]
fn a_port_is_taken_back() {
    let mut cluster = Cluster::new(1);
    cluster.start(Work { tasks: 2, has_port: true, ..borrower() });
    cluster.submit(Work { has_port: true, ..Work::framework("server", "a") });

    assert_at_most(cluster.seconds_until_start("server"), TAKE_BACK_SECONDS);
    assert_eq!(cluster.preemptions(), 1);
}

/// Kubernetes 130429 and 72124, YARN-5829.
#[test]
fn nobody_else_takes_the_room_that_victims_free() {
    let mut cluster = Cluster::new(1);
    cluster.start(Work { name: "slow", tasks: 1, stop_seconds: 10, survives_sigkill: true, ..borrower() });
    cluster.start(borrower());
    cluster.submit(Work { seconds: ENDLESS, ..large("a") });
    cluster.run(3);
    cluster.submit(Work::stream("rival", "b"));
    cluster.run(60);

    assert_eq!(cluster.start_order(), ["slow", "borrower", "borrower", "borrower", "large"]);
    assert_eq!(cluster.preemptions(), 4);
}

/// Kueue 3779, Volcano 377.
#[test]
fn two_teams_do_not_preempt_each_other_for_ever() {
    let mut cluster = Cluster::new(4);
    for (team, name, role) in [("a", "extra-a", "a/preemptible"), ("b", "extra-b", "b/preemptible")] {
        cluster.set_guarantee(team, "cpus:8");
        cluster.submit(Work { name, role, ..borrower() });
        cluster.run(4);
        cluster.submit(Work { tasks: 4, seconds: ENDLESS, ..Work::framework(team, team) });
    }
    cluster.run(120);

    assert_eq!((cluster.running("a"), cluster.running("b"), cluster.preemptions()), (4, 4, 8));
}

/// YARN-3769, Volcano 4925.
#[test]
fn work_that_cannot_start_preempts_nobody() {
    let mut cluster = Cluster::new(2);
    cluster.set_limit("a", "cpus:3");
    cluster.start(borrower());
    cluster.submit(large("a"));
    cluster.submit(Work { cpus: 5, ..Work::service("too-large", "b") });
    cluster.submit(Work { gpus: 1, ..Work::job("training", "c") });
    cluster.run(60);

    assert_eq!(cluster.preemptions(), 0);
}

/// YUNIKORN-1988.
#[test]
fn neither_a_priority_nor_a_guarantee_preempts_regular_work() {
    let mut cluster = Cluster::new(2);
    cluster.set_guarantee("b", "cpus:4");
    cluster.start(Work { tasks: 8, seconds: ENDLESS, ..Work::framework("regular", "b") });
    cluster.set_guarantee("a", "cpus:4");
    cluster.set_priority("a", 10);
    cluster.submit(Work::service("web", "a"));
    cluster.run(60);

    assert_eq!(cluster.start_order(), ["regular"; 8]);
    assert_eq!(cluster.running("regular"), 8);
}

/// Volcano 5994.
#[test]
fn only_the_youngest_borrower_is_preempted_if_one_is_enough() {
    let mut cluster = Cluster::with_agents(0, &["cpus:10;mem:4096"]);
    cluster.start(Work { name: "old", tasks: 9, ..borrower() });
    cluster.start(borrower());
    cluster.submit(Work::job("small", "a"));

    assert_at_most(cluster.seconds_until_start("small"), TAKE_BACK_SECONDS);
    assert_eq!((cluster.preemptions(), cluster.running("old")), (1, 9));
}

/// Kubernetes 95752.
#[test]
fn an_agent_with_a_hung_victim_drops_the_launch_and_gets_no_work_until_the_victim_ends() {
    let mut cluster = Cluster::new(1);
    cluster.start(Work { tasks: 1, stop_seconds: 200, survives_sigkill: true, ..borrower() });
    cluster.submit(large("a"));
    cluster.run(55);
    assert_eq!((cluster.active("large"), cluster.started("large")), (1, 0));

    cluster.run(80);
    cluster.submit(Work { seconds: (1, 1), ..Work::framework("small", "b") });
    cluster.run(30);
    assert_eq!((cluster.active("large"), cluster.started("large"), cluster.started("small")), (0, 0, 0));

    cluster.run(50);
    assert!(cluster.active("large") + cluster.started("small") > 0, "the agent still gets no work");
}

/// Nomad 9890.
#[test]
fn a_preempted_job_without_retries_runs_again() {
    let mut cluster = Cluster::new(1);
    cluster.start(Work::job("batch", "b/preemptible"));
    for name in ["first", "second"] {
        cluster.submit(Work { name, seconds: (5, 5), ..large("a") });
        cluster.run(15);
    }
    cluster.run(45);

    assert_eq!(cluster.start_order(), ["batch", "first", "batch", "second", "batch"]);
    assert_eq!(cluster.finished("batch"), 1);
}

/// Nomad 27820.
#[test]
fn a_gpu_has_one_user_during_a_preemption() {
    let mut cluster = Cluster::with_agents(0, &["cpus:4;mem:4096;gpus:1"]);
    cluster.start(Work { gpus: 1, ..borrower() });
    cluster.submit(Work { gpus: 1, ..Work::job("training", "a") });

    assert_at_most(cluster.seconds_until_start("training"), TAKE_BACK_SECONDS);
    assert_eq!(cluster.running("borrower"), 0);
}

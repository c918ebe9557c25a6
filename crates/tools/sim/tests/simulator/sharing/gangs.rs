//! A gang gets room for all its tasks or nothing.

use mesarch_sim::{Cluster, ENDLESS, OfferAnswer, Work};

use super::{assert_at_most, blockers, borrower};

/// A gang each of whose tasks needs a whole agent.
fn gang(name: &'static str, role: &'static str, tasks: u32) -> Work {
    Work { is_gang: true, tasks, cpus: 4, seconds: (30, 30), ..Work::job(name, role) }
}

#[test]
fn a_gang_starts_at_once_in_an_idle_cluster() {
    for role in ["a", "a/preemptible"] {
        Cluster::new(4).start(gang("gang", role, 4));
    }
}

#[test]
fn two_gangs_that_need_three_of_four_agents_run_one_after_the_other() {
    for role in ["a", "b"] {
        let mut cluster = Cluster::new(4);
        cluster.submit(gang("first", "a", 3));
        cluster.submit(gang("second", role, 3));
        cluster.run(20);
        assert_eq!(cluster.running("first") + cluster.running("second"), 3);

        cluster.run(55);
        assert_eq!((cluster.finished("first"), cluster.finished("second")), (3, 3));
    }
}

#[test]
fn a_gang_gets_three_whole_agents_beside_a_stream() {
    Cluster::assert_median(82.0, |cluster| {
        cluster.submit(Work::stream("stream", "b"));
        cluster.run(40);
        cluster.submit(gang("gang", "a", 3));
        cluster.seconds_until_start("gang")
    });
}

#[test]
fn the_replacement_of_an_instance_does_not_wait_behind_a_hopeless_gang() {
    Cluster::assert_median(22.0, |cluster| {
        cluster.start(Work::service("web", "a"));
        cluster.start(blockers(4));
        cluster.submit(Work::stream("stream", "b"));
        cluster.run(15);
        cluster.submit(gang("gang", "a", 3));
        cluster.run(20);
        cluster.lose_agent(cluster.agent_of("web"));
        cluster.seconds_until_start("web")
    });
}

#[test]
fn a_gang_of_two_starts_behind_one_of_three_that_cannot_fit() {
    for role in ["a", "b", "a/preemptible"] {
        let mut cluster = Cluster::new(4);
        cluster.start(blockers(2));
        cluster.submit(gang("three", role, 3));
        cluster.run(15);
        cluster.submit(gang("two", "a", 2));
        // The first hold ends when the blockers are 60 s old.
        assert_at_most(cluster.seconds_until_start("two"), 50.0);
    }
}

/// Volcano 5805.
#[test]
fn a_preempted_gang_stops_as_a_whole_and_runs_again() {
    let mut cluster = Cluster::new(4);
    cluster.start(gang("three", "b/preemptible", 3));
    cluster.submit(gang("two", "a", 2));
    cluster.run(10);
    assert_eq!((cluster.running("two"), cluster.running("three"), cluster.preemptions()), (2, 0, 1));

    cluster.run(70);
    assert_eq!(cluster.finished("three"), 3);
}

/// Volcano 4925.
#[test]
fn a_gang_that_cannot_start_preempts_nobody() {
    let mut cluster = Cluster::new(4);
    cluster.start(blockers(2));
    cluster.start(borrower());
    cluster.submit(gang("gang", "a", 3));
    cluster.run(60);
    assert_eq!(cluster.preemptions(), 0);
}

#[test]
fn a_gang_starts_although_another_framework_keeps_all_offers() {
    for (role, other) in [("b", "a"), ("b/preemptible", "a/preemptible")] {
        let mut cluster = Cluster::new(4);
        // This task makes the offer of one agent younger than the others.
        cluster.start(Work { cpus: 4, seconds: (15, 15), ..Work::job("short", "c") });
        cluster.submit(Work { answer: OfferAnswer::Keep, ..Work::framework("keeper", other) });
        cluster.run(13);
        cluster.submit(gang("gang", role, 4));
        assert_at_most(cluster.seconds_until_start("gang"), 25.0);
    }
}

#[test]
fn a_gang_that_loses_an_agent_starts_again_as_one() {
    let mut cluster = Cluster::new(4);
    cluster.start(Work { attempts: Some(2), seconds: ENDLESS, ..gang("gang", "a", 3) });
    cluster.lose_agent(cluster.agent_of("gang"));
    cluster.run(100);
    assert_eq!((cluster.started("gang"), cluster.running("gang")), (6, 3));
}

/// A borrower that fills one agent, and that not even SIGKILL ends before this number of seconds.
fn slow_borrower(stop_seconds: u64) -> Work {
    Work { name: "slow", tasks: 1, cpus: 4, stop_seconds, survives_sigkill: true, ..borrower() }
}

#[test]
fn a_rank_waits_for_victims_that_need_over_a_minute() {
    for restarts_agent in [false, true] {
        let mut cluster = Cluster::new(2);
        cluster.start(slow_borrower(66));
        let lender = cluster.agent_of("slow");
        cluster.submit(Work { seconds: ENDLESS, ..gang("gang", "a", 2) });
        cluster.run(3);
        if restarts_agent {
            cluster.restart_agent(lender);
        }

        cluster.run(200);
        assert_eq!((cluster.started("gang"), cluster.running("gang"), cluster.preemptions()), (2, 2, 1));
    }
}

#[test]
fn a_gang_whose_victims_never_end_fails_after_its_attempts() {
    let mut cluster = Cluster::new(3);
    cluster.start(Work { tasks: 2, ..slow_borrower(ENDLESS.0) });
    cluster.submit(Work { attempts: Some(2), seconds: ENDLESS, ..gang("gang", "a", 2) });

    // Each attempt has one rank on the free agent, and waits ten minutes for the other rank.
    cluster.run(590);
    assert_eq!((cluster.started("gang"), cluster.active("gang"), cluster.preemptions()), (1, 2, 1));

    cluster.run(1300);
    assert_eq!((cluster.started("gang"), cluster.active("gang"), cluster.preemptions()), (2, 0, 2));
    assert!(cluster.has_failed("gang"));
}

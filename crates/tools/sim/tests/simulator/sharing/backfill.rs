//! Holds wait only for tasks that are expected to end, and short jobs use their room meanwhile.

use mesarch_sim::{Cluster, ENDLESS, Work};

use super::assert_at_most;

fn limited(name: &'static str, seconds: u64) -> Work {
    Work { seconds: (1, 1), timeout_seconds: Some(seconds), ..Work::job(name, "c") }
}

/// Each agent has 3 idle CPUs in the hold of a gang, which waits for tasks that are 30 s old.
fn cluster_with_idle_hold(agents: u32) -> Cluster {
    let mut cluster = Cluster::new(agents as usize);
    cluster.set_priority("a", 10);
    cluster.start(Work { tasks: agents, mem: 2100, seconds: (58, 58), ..Work::job("long", "b") });
    cluster.submit(Work { is_gang: agents > 1, tasks: agents, cpus: 4, ..Work::job("large", "a") });
    cluster.run(2);
    cluster.submit(Work { seconds: (1, 1), ..Work::job("overtaker", "b") });
    cluster.run(24);
    assert!(cluster.has_hold("large"));
    cluster
}

#[test]
fn only_a_job_that_ends_by_the_expected_start_uses_held_room() {
    let mut cluster = cluster_with_idle_hold(1);
    cluster.submit(Work::job("unlimited", "c"));
    cluster.submit(limited("late", 100));
    cluster.submit(limited("short", 5));

    assert_at_most(cluster.seconds_until_start("short"), 0.5);
    assert_at_most(cluster.seconds_until_start("large"), 30.0);
    assert_eq!(cluster.start_order(), ["long", "overtaker", "short", "large"]);
}

#[test]
fn arrays_and_gangs_with_a_time_limit_use_held_room() {
    let mut cluster = cluster_with_idle_hold(2);
    cluster.submit(Work { is_gang: true, tasks: 2, cpus: 3, ..limited("gang", 5) });
    assert_at_most(cluster.seconds_until_start("gang"), 0.5);

    cluster.submit(Work { tasks: 12, ..limited("array", 5) });
    cluster.run(8);
    assert_eq!((cluster.finished("array"), cluster.started("large")), (12, 0));
}

#[test]
fn a_hold_waits_for_an_old_task_only_if_its_time_limit_is_near() {
    for (limit, has_hold) in [(Some(250), true), (Some(31_000_000), false), (None, false)] {
        let mut cluster = Cluster::new(1);
        cluster.set_priority("a", 10);
        cluster.start(Work { seconds: ENDLESS, timeout_seconds: limit, ..Work::job("long", "b") });
        cluster.run(190);

        cluster.submit(Work { cpus: 4, ..Work::job("large", "a") });
        cluster.submit(Work { seconds: (2, 2), ..Work::stream("stream", "b") });
        cluster.run(15);
        assert_eq!(cluster.has_hold("large"), has_hold, "{limit:?}");
    }
}

#[test]
fn gangs_that_need_the_cpu_of_a_long_task_let_others_run_once_that_is_a_minute_old() {
    let mut cluster = Cluster::new(3);
    cluster.start(Work { seconds: ENDLESS, ..Work::job("long", "c") });
    for name in ["first", "second", "third"] {
        cluster.submit(Work { is_gang: true, tasks: 3, cpus: 4, ..Work::job(name, "a") });
    }
    cluster.submit(Work { seconds: (5, 7), ..Work::stream("stream", "b") });
    cluster.run(59);

    assert_at_most(cluster.idle_fraction(400), 0.05);
}

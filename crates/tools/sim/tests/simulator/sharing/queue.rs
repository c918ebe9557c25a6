//! Jobs wait in order, and lost agents block neither jobs nor services.

use mesarch_sim::{AGENT, Cluster, ENDLESS, Work};

use super::assert_at_most;

const GPU_AGENT: &str = "cpus:4;mem:4096;gpus:1";

#[test]
fn an_array_that_exceeds_the_cluster_completes_across_a_failover() {
    let mut cluster = Cluster::new(4);
    cluster.submit(Work { tasks: 100, seconds: (5, 5), ..Work::job("array", "a") });
    cluster.run(15);
    cluster.fail_over();
    cluster.run(60);

    assert_eq!((cluster.started("array"), cluster.finished("array")), (100, 100));
}

#[test]
fn the_jobs_of_a_role_start_oldest_first_and_waiting_uses_no_timeout() {
    let names = ["e", "b", "h", "a", "g", "c", "f", "d"];
    let mut cluster = Cluster::new(1);
    for name in names {
        cluster.submit(Work {
            cpus: 4,
            seconds: (10, 10),
            timeout_seconds: Some(15),
            ..Work::job(name, "a")
        });
        cluster.run(1);
    }
    cluster.run(100);

    assert_eq!(cluster.start_order(), names);
    assert_eq!(names.map(|name| cluster.finished(name)), [1; 8]);
}

#[test]
fn a_command_in_the_role_of_a_large_array_gets_the_next_free_cpu() {
    for echo in [Work::framework("echo", "a"), Work::job("echo", "a")] {
        let mut cluster = Cluster::new(1);
        cluster.submit(Work { tasks: 10_000, ..Work::job("array", "a") });
        cluster.run(15);
        cluster.submit(echo);
        cluster.run(30);

        assert_eq!(cluster.start_order()[..5], ["array", "array", "array", "array", "echo"]);
    }
}

#[test]
fn a_service_starts_before_an_older_job_of_its_role() {
    let mut cluster = Cluster::new(1);
    cluster.start(Work { cpus: 4, seconds: (8, 8), ..Work::job("first", "a") });
    cluster.submit(Work { cpus: 4, ..Work::job("second", "a") });
    cluster.run(1);
    cluster.submit(Work { cpus: 4, ..Work::service("web", "a") });
    cluster.run(10);

    assert_eq!(cluster.start_order(), ["first", "web"]);
}

#[test]
fn the_hold_of_a_job_does_not_keep_its_role_from_deploying() {
    let mut cluster = Cluster::new(1);
    cluster.start(Work { seconds: ENDLESS, ..Work::job("blocker", "b") });
    cluster.submit(Work { cpus: 4, ..Work::job("large", "a") });
    cluster.run(60);
    // The hold begins now, and may last as long as the job has waited.
    cluster.set_guarantee("a", "cpus:4");
    cluster.run(10);
    cluster.submit(Work::service("web", "a"));

    assert_at_most(cluster.seconds_until_start("web"), 15.0);
}

#[test]
fn tasks_with_retries_run_again_when_their_agent_is_unreachable() {
    let mut cluster = Cluster::new(4);
    cluster.set_limit("a", "cpus:12");
    cluster.start(Work { tasks: 3, cpus: 4, seconds: ENDLESS, attempts: Some(3), ..Work::job("array", "a") });
    cluster.lose_agent(cluster.agent_of("array"));

    let seconds = cluster.seconds_until_start("array");
    assert!((70.0..=90.0).contains(&seconds), "the task ran again after {seconds} s");
}

#[test]
fn an_unreachable_task_without_retries_does_not_run_again_and_uses_no_quota() {
    let mut cluster = Cluster::new(4);
    cluster.set_limit("a", "cpus:1");
    cluster.start(Work::job("migration", "a"));
    cluster.lose_agent(cluster.agent_of("migration"));
    cluster.submit(Work::job("next", "a"));
    cluster.run(150);

    assert_eq!(cluster.start_order(), ["migration", "next"]);
}

#[test]
fn a_lost_instance_does_not_use_the_quota_of_its_replacement() {
    Cluster::assert_median(12.0, |cluster| {
        cluster.set_limit("a", "cpus:4");
        cluster.start(Work { cpus: 3, ..Work::service("web", "a") });
        cluster.run(60);
        cluster.lose_agent(cluster.agent_of("web"));
        cluster.seconds_until_start("web")
    });
}

#[test]
fn waiting_jobs_do_not_take_the_quota_of_a_lost_instance() {
    Cluster::assert_median(15.0, |cluster| {
        cluster.set_limit("a", "cpus:4");
        cluster.start(Work { cpus: 3, ..Work::service("web", "a") });
        cluster.submit(Work { tasks: 10, seconds: ENDLESS, ..Work::job("array", "a/batch") });
        cluster.run(60);
        cluster.lose_agent(cluster.agent_of("web"));
        cluster.seconds_until_start("web")
    });
}

#[test]
fn small_jobs_share_an_agent_and_leave_the_other_to_a_large_one() {
    let mut cluster = Cluster::with_agents(0, &[AGENT, AGENT]);
    for name in ["first", "second", "third"] {
        cluster.start(Work { seconds: ENDLESS, ..Work::job(name, "a") });
    }
    cluster.submit(Work { cpus: 4, ..Work::job("large", "b") });

    assert_at_most(cluster.seconds_until_start("large"), 3.0);
}

#[test]
fn plain_tasks_use_an_agent_with_gpus_last() {
    for agents in [[GPU_AGENT, AGENT, AGENT], [AGENT, AGENT, GPU_AGENT]] {
        let mut cluster = Cluster::with_agents(0, &agents);
        cluster.start(Work { tasks: 8, seconds: ENDLESS, ..Work::job("plain", "a") });
        cluster.submit(Work { cpus: 4, gpus: 1, ..Work::job("training", "b") });

        assert_at_most(cluster.seconds_until_start("training"), 3.0);
    }
}

#[test]
fn plain_tasks_use_agents_with_gpus_if_nothing_else_is_free() {
    for agents in [[GPU_AGENT, AGENT], [GPU_AGENT, GPU_AGENT]] {
        let mut cluster = Cluster::with_agents(0, &agents);
        cluster.submit(Work { tasks: 8, ..Work::job("plain", "a") });
        cluster.run(5);

        assert_eq!(cluster.running("plain"), 8);
    }
}

#[test]
fn the_single_jobs_of_one_user_get_as_much_as_the_array_of_another() {
    let mut cluster = Cluster::new(2);
    for number in 0..60 {
        let name = format!("single{number}").leak();
        cluster.submit(Work { user: "bob", seconds: (8, 12), ..Work::job(name, "a") });
    }
    cluster.run(1);
    cluster.submit(Work { user: "ann", tasks: 1000, seconds: (8, 12), ..Work::job("array", "a") });
    cluster.run(100);

    let starts = &cluster.start_order()[8..72];
    let of_array = starts.iter().filter(|name| **name == "array").count();
    assert!((28..=36).contains(&of_array), "the array has {of_array} of 64 starts");
}

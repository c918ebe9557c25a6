//! Arrays, their results, and jobs that wait for their turn.

use mesarch_proto::stack::{self as pb, Job};
use mesarch_state::{
    Command, Outcome,
    command::StackChange,
    model::stack::{Pause, Phase, Run, RunRequest, RunState},
};
use mesarch_types::TaskState;

use crate::{agents::restore, cluster::*};

fn array(program: &str, tasks: u32, options: Job) -> pb::Service {
    pb::Service { replicas: Some(tasks), ..job("render", program, options) }
}

fn three_attempts() -> Job {
    Job { max_attempts: Some(3), ..Job::default() }
}

fn last_run(cluster: &Cluster) -> &Run {
    cluster.stack().services["render"].runs.last().unwrap()
}

fn finish_tasks(cluster: &mut Cluster) {
    for task in cluster.tasks("render") {
        cluster.report(&task, TaskState::Finished, None);
    }
    cluster.run(1);
}

#[test]
fn an_array_passes_through_a_small_cluster() {
    let mut cluster = Cluster::new(1);
    assert_eq!(cluster.deploy(&[array("exit", 100, Job::default())]).run(60).len(), 100);
    assert_eq!(
        (last_run(&cluster).state, last_run(&cluster).tasks.results.len()),
        (RunState::Succeeded, 100)
    );
}

#[test]
fn only_the_active_tasks_of_an_array_have_slots() {
    for (max_concurrent, running, slots) in [(None, 4, 12), (Some(2), 2, 2)] {
        let mut cluster = Cluster::new(1);
        cluster.fails_over = true;
        cluster.deploy(&[array("slow", 10_000, Job { max_concurrent, ..Job::default() })]).run(5);
        finish_tasks(&mut cluster);

        assert_eq!(last_run(&cluster).tasks.results.len(), running);
        assert_eq!(cluster.tasks("render").len(), running);
        assert_eq!(cluster.stack().services["render"].slots.len(), slots);
    }
}

#[test]
fn waiting_uses_no_timeout_and_each_task_has_its_own() {
    let options = Job { timeout_ms: Some(30_000), max_concurrent: Some(1), ..Job::default() };
    let mut cluster = Cluster::new(0);
    cluster.deploy(&[array("slow", 2, options)]).run(700);
    assert!(last_run(&cluster).is_queued());

    cluster.add_agent();
    assert_eq!(
        cluster.run(90),
        ["0 +render.0 slow", "30 -render.0 slow", "30 +render.1 slow", "60 -render.1 slow"]
    );
    assert_eq!(
        last_run(&cluster).reason,
        "2 of 2 tasks failed, first index 0 on node0: it has exceeded its timeout"
    );
}

#[test]
fn the_time_limit_stops_tasks_while_others_wait() {
    let mut cluster = Cluster::new(1);
    cluster.deploy(&[array("slow", 10, Job { timeout_ms: Some(30_000), ..Job::default() })]).run(45);
    assert_eq!((last_run(&cluster).tasks.failed, cluster.tasks("render").len()), (4, 4));
}

#[test]
fn a_pause_does_not_extend_a_time_limit() {
    let mut cluster = Cluster::new(1);
    cluster.deploy(&[array("slow", 1, Job { timeout_ms: Some(30_000), ..Job::default() })]).run(10);
    assert_eq!(cluster.change(StackChange::Pause(Pause::User)).run(60), ["20 -render.0 slow"]);
}

#[test]
fn a_time_limit_begins_at_the_latest_a_minute_after_the_launch() {
    let mut cluster = Cluster::new(1);
    cluster.deploy(&[array("mute", 1, Job { timeout_ms: Some(30_000), ..Job::default() })]);
    assert_eq!(cluster.run(100), ["0 +render.0 mute", "90 -render.0 mute"]);
}

#[test]
fn a_later_deploy_gives_a_run_in_the_queue_no_deadline() {
    let render = array("slow", 1, Job { timeout_ms: Some(30_000), ..Job::default() });
    let mut cluster = Cluster::new(0);
    cluster.deploy(std::slice::from_ref(&render)).run(700);
    cluster.deploy(&[render, service("web", "v1", 0)]).run(60);
    assert!(last_run(&cluster).is_queued());
}

#[test]
fn a_stopped_run_fails_only_the_rollout_of_a_deploy() {
    for (is_detached, phase) in [(true, Phase::Done), (false, Phase::Failed)] {
        let mut cluster = Cluster::new(1);
        let mut create = cluster.deployment(&[array("slow", 1, Job::default())], false);
        if let StackChange::Create { is_detached_run, .. } = &mut create {
            *is_detached_run = is_detached;
        }
        cluster.change(create).run(5);

        cluster.change(StackChange::StopRuns("render".into(), None)).run(5);
        assert_eq!((last_run(&cluster).state, cluster.phase("render")), (RunState::Stopped, phase));
    }
}

#[test]
fn a_job_has_not_ended_before_its_run_exists() {
    let mut cluster = Cluster::new(0);
    cluster.deploy(&[array("slow", 1, Job::default())]);
    while cluster.simulation.step(SHOP).1 {
        assert!(!cluster.stack().has_ended());
    }
}

#[test]
fn a_job_in_the_queue_asks_for_any_agent_also_after_it_has_seen_room() {
    let names_hosts = |cluster: &Cluster| {
        !cluster.state().framework(&cluster.stack().framework).unwrap().spec.rules.constraints.is_empty()
    };
    let mut cluster = Cluster::new(2);
    cluster.deploy(&[array("slow", 9, Job::default())]).run(10);
    assert!(!names_hosts(&cluster));

    // The offer of this agent does not come, as if an older job had it.
    cluster.add_agent();
    while let Some(step) = cluster.next_step() {
        assert_eq!(cluster.apply(Command::StepStack(step)), Outcome::Done);
        assert!(!names_hosts(&cluster));
    }
}

#[test]
fn a_scheduled_job_keeps_its_deadline() {
    let mut cluster = Cluster::new(0);
    cluster.deploy(&[array("slow", 1, Job { schedule: "1 0 * * *".into(), ..Job::default() })]).run(700);
    assert_eq!(last_run(&cluster).state, RunState::Failed);
}

#[test]
fn a_task_on_an_unreachable_agent_runs_again_and_its_predecessor_is_killed_at_its_return() {
    let mut cluster = Cluster::with(&[array("slow", 3, three_attempts())]);
    let agent = cluster.task("render.0").agent;
    assert!(cluster.silence(&agent, false).run(70).is_empty());

    let inventory = cluster.lose(&agent);
    assert_eq!(cluster.run(5), ["1 +render.0 slow"]);
    cluster.attach(&agent, inventory);
    assert_eq!(cluster.run(5), ["0 -render.0 slow"]);

    finish_tasks(&mut cluster);
    let run = last_run(&cluster);
    assert_eq!((run.state, run.tasks.results.get(&0).unwrap().attempts), (RunState::Succeeded, 2));
}

#[test]
fn a_task_that_was_given_up_runs_again_only_on_request() {
    for options in [Job::default(), Job { retry_unreachable: Some(false), ..three_attempts() }] {
        let mut cluster = Cluster::with(&[array("slow", 1, options)]);
        cluster.lose(&cluster.task("render").agent);
        assert!(cluster.run(60).is_empty());
        assert!(cluster.stack().has_ended());

        let run = last_run(&cluster);
        let result = run.tasks.results.get(&0).unwrap();
        assert!(result.is_given_up && run.reason.contains("result unknown"), "{result:?}");
    }
}

#[test]
fn a_task_with_local_data_is_not_given_up() {
    let mut cluster = Cluster::with(&[with_volume(array("slow", 1, Job::default()))]);
    cluster.lose(&cluster.task("render").agent);
    cluster.run(60);
    assert_eq!(last_run(&cluster).state, RunState::Running);
}

#[test]
fn an_array_starts_no_further_task_on_data_that_a_deploy_has_dropped() {
    let options = Job { schedule: "@yearly".into(), max_concurrent: Some(2), ..Job::default() };
    let render = array("slow", 5, options);
    let mut cluster = Cluster::with(&[with_volume(render.clone())]);
    cluster.change(StackChange::RunJob("render".into())).run(5);
    assert_eq!(cluster.tasks("render").len(), 2);

    cluster.deploy(&[render]).run(5);
    assert!(cluster.report(&cluster.task("render"), TaskState::Finished, None).run(5).is_empty());
    finish_tasks(&mut cluster);
    assert!(last_run(&cluster).reason.contains("no longer keeps"));
}

#[test]
fn a_task_that_has_returned_since_the_decision_is_not_given_up() {
    let mut cluster = Cluster::with(&[array("slow", 1, three_attempts())]);
    let agent = cluster.task("render").agent;
    let inventory = cluster.lose(&agent);
    let step = cluster.next_step().unwrap();

    cluster.attach(&agent, inventory);
    assert!(matches!(cluster.apply(Command::StepStack(step)), Outcome::Refused(_)));
    assert!(cluster.run(60).is_empty());
}

#[test]
fn a_rerun_has_the_command_of_the_run_that_it_completes() {
    let mut cluster =
        Cluster::with(&[array("slow", 2, Job { schedule: "@yearly".into(), ..Job::default() })]);
    let special = RunRequest { command: vec!["monday".into()], .."render".into() };
    cluster.change(StackChange::RunJob(special)).run(5);
    cluster.crash("render.0");
    finish_tasks(&mut cluster);

    cluster.change(StackChange::RunJob(RunRequest { only_failed: true, .."render".into() })).run(5);
    assert_eq!(info(&cluster.task("render")).command.unwrap().arguments, ["monday"]);
    finish_tasks(&mut cluster);
    assert!(cluster.stack().services["render"].runs.iter().all(|run| run.request.is_none()));
}

#[test]
fn after_a_restore_an_array_names_its_missing_results_and_continues_only_on_request() {
    let mut present = Cluster::with(&[array("slow", 5, Job { max_concurrent: Some(1), ..Job::default() })]);
    present.crash("render.0").run(1);

    let mut cluster = restore(present.clone(), &present);
    cluster.change(StackChange::Resume).run(20);
    finish_tasks(&mut cluster);
    assert!(last_run(&cluster).reason.starts_with("1 of 5 tasks failed and 3 have no result"));

    cluster.change(StackChange::RunJob(RunRequest { only_failed: true, .."render".into() })).run(5);
    assert_eq!((last_run(&cluster).tasks.unfinished(), cluster.tasks("render").len()), (4, 1));
}

#[test]
fn a_rerun_starts_only_the_failed_indexes() {
    let rerun = || StackChange::RunJob(RunRequest { only_failed: true, .."render".into() });
    let mut cluster = Cluster::with(&[array("slow", 9, Job::default())]);
    cluster.crash("render.7");
    finish_tasks(&mut cluster);
    assert!(last_run(&cluster).reason.starts_with("1 of 9 tasks failed, first index 7 "));
    assert!(cluster.stack().events.iter().any(|event| event.message.starts_with("render.0 on ")));

    let mut resized = cluster.clone();
    resized.change(StackChange::Scale("render".into(), 10));
    assert!(matches!(resized.try_change(rerun()), Outcome::Denied(_)));

    assert_eq!(cluster.change(rerun()).run(5), ["0 +render.7 slow"]);
    finish_tasks(&mut cluster);
    assert_eq!((last_run(&cluster).state, last_run(&cluster).tasks.succeeded), (RunState::Succeeded, 9));
    assert!(cluster.stack().services["render"].runs[0].tasks.has_dropped_results());
    assert!(matches!(cluster.try_change(rerun()), Outcome::Denied(_)));
}

//! Updates, rollbacks and repairs.

use mesarch_proto::{
    mesos::v1::TaskStatus,
    report::InstanceReport,
    stack::{self as pb, Update},
};
use mesarch_services_core::plan;
use mesarch_state::{command::StackChange, model::stack::*};
use mesarch_types::TaskState;
use serde_json::json;

use crate::cluster::*;

fn updating(program: &str, update: Update) -> pb::Service {
    pb::Service { update: Some(update), ..web(program) }
}

fn with_migration(migration: &str, program: &str) -> [pb::Service; 2] {
    let depends_on = [("migrate".to_owned(), pb::Condition::Completed as i32)].into();
    [job("migrate", migration, pb::Job::default()), pb::Service { depends_on, ..web(program) }]
}

const ONE_BY_ONE: [&str; 6] =
    ["0 +web.1 v2", "10 -web.1 v1", "10 +web.2 v2", "10 -web.2 v1", "10 +web.3 v2", "10 -web.3 v1"];

#[test]
fn rule_3_the_first_instance_proves_a_revision_and_the_rollout_ends_when_all_are_stable() {
    for fails_over in [false, true] {
        let mut cluster = Cluster { fails_over, ..Cluster::with(&[web("v1")]) };
        assert_eq!(cluster.deploy(&[web("v2")]).run(19), ONE_BY_ONE);
        assert_eq!(cluster.phase("web"), Phase::Updating);
        cluster.run(1);
        assert_eq!(cluster.phase("web"), Phase::Done);
    }
}

#[test]
fn rule_2_the_shutdown_delays_of_an_update_overlap() {
    let slow = |program| [pb::Service { shutdown_delay_ms: Some(25_000), ..web(program) }];
    let mut cluster = Cluster::with(&slow("v1"));
    assert_eq!(cluster.deploy(&slow("v2")).run(34), ["0 +web.1 v2", "10 +web.2 v2", "10 +web.3 v2"]);
    assert_eq!(cluster.phase("web"), Phase::Updating);
    assert_eq!(cluster.run(5), ["1 -web.1 v1", "1 -web.2 v1", "1 -web.3 v1"]);
    assert_eq!(cluster.phase("web"), Phase::Done);
}

#[test]
fn rule_2_with_a_limit_per_agent_an_update_waits_for_the_spare_agent() {
    let slow =
        |program| [pb::Service { shutdown_delay_ms: Some(25_000), max_replicas_per_node: 1, ..web(program) }];
    let mut cluster = Cluster::new(4);
    cluster.deploy(&slow("v1")).run(60);
    assert_eq!(cluster.deploy(&slow("v2")).run(40), ["0 +web.1 v2", "35 -web.1 v1", "35 +web.2 v2"]);
}

#[test]
fn a_stopped_service_keeps_its_replicas_until_a_change_starts_it() {
    for services in [[web("v1")], [global(web("v1"))]] {
        let mut cluster = Cluster::with(&services);
        for start in [StackChange::Start("web".into()), cluster.deployment(&services, false)] {
            assert_eq!(cluster.change(StackChange::Stop("web".into())).run(60).len(), 3);
            assert!(cluster.tasks("web").is_empty() && cluster.stack().services["web"].slots.is_empty());
            cluster.change(start).run(60);
            assert_eq!(cluster.programs("web"), ["v1"; 3]);
        }
    }
}

#[test]
fn rule_2_stop_first_follows_parallelism_and_delay() {
    let update = Update { stop_first: Some(true), parallelism: Some(2), delay_ms: 5000, ..Update::default() };
    let log = Cluster::with(&[web("v1")]).deploy(&[updating("v2", update)]).run(60);
    assert_eq!(
        log,
        ["0 -web.1 v1", "0 -web.2 v1", "0 +web.1 v2", "0 +web.2 v2", "15 -web.3 v1", "15 +web.3 v2"]
    );
}

#[test]
fn rule_4_volumes_and_limits_without_a_spare_agent_force_stop_first() {
    let host_path = |mode| {
        move |service| in_docker(service, json!([{"mode": mode, "container_path": "/a", "host_path": "/a"}]))
    };
    let port = |service| pb::Service {
        ports: vec![pb::Port { host: 80, ..Default::default() }],
        shutdown_delay_ms: Some(0),
        ..service
    };
    let limit = |service| pb::Service { max_replicas_per_node: 1, ..service };
    let first_step = |agents, edit: &dyn Fn(pb::Service) -> pb::Service| {
        let mut cluster = Cluster::new(agents);
        cluster.deploy(&[sharing(edit(web("v1")))]).run(60);
        let log = cluster.deploy(&[sharing(edit(web("v2")))]).run(60);
        assert_eq!(cluster.programs("web"), ["v2"; 3]);
        log[0].clone()
    };
    assert_eq!(
        [
            first_step(4, &with_volume),
            first_step(4, &host_path("RW")),
            first_step(3, &port),
            first_step(3, &limit)
        ],
        ["0 -web.1 v1"; 4]
    );
    assert_eq!(
        [first_step(3, &host_path("RO")), first_step(4, &port), first_step(4, &limit)],
        ["0 +web.1 v2"; 3]
    );
}

#[test]
fn rule_4_a_lack_of_resources_stops_nothing() {
    let mut cluster = Cluster::with(&[service("web", "v1", 12)]);
    assert!(cluster.deploy(&[service("web", "v2", 12)]).run(599).is_empty());
    assert_eq!(cluster.waits("web"), [WaitReason::Resources]);
    assert!(cluster.run(1).is_empty());
    assert_eq!(cluster.phase("web"), Phase::RolledBack);
}

#[test]
fn rule_5_an_instance_with_ports_is_not_ready_for_ten_seconds_before_its_kill() {
    let mut cluster = Cluster::with(&[pb::Service { ports: vec![pb::Port::default()], ..web("v1") }]);
    assert!(cluster.change(StackChange::Scale("web".into(), 2)).run(9).is_empty());
    assert_eq!(cluster.stack().services["web"].ready(), 2);
    assert_eq!(cluster.run(9), ["1 -web.3 v1"]);
}

#[test]
fn rule_6_only_a_change_of_the_task_replaces_instances() {
    let mut cluster = Cluster::with(&[web("v1")]);
    assert_eq!(cluster.deploy(&[web("v1")]).next_step(), None);
    assert_eq!(cluster.stack().revision(), 1);
    let policies = pb::Service {
        replicas: None,
        backoff_max_ms: Some(5000),
        labels: [("a".into(), "b".into())].into(),
        ..web("v1")
    };
    assert!(cluster.deploy(&[policies]).run(60).is_empty());
    assert_eq!((cluster.stack().services["web"].completed, cluster.tasks("web").len()), (Some(2), 3));
}

#[test]
fn rule_7_an_update_rolls_back_after_three_failures_or_at_its_deadline() {
    for (program, seconds, starts) in [("crash", 3, 3), ("sick", 3, 3), ("hang", 600, 1)] {
        let mut cluster = Cluster::with(&[web("v1")]);
        let mut log = cluster.deploy(&[web(program)]).run(seconds - 1);
        assert_eq!(cluster.phase("web"), Phase::Updating);
        log.extend(cluster.run(1));
        assert_eq!(
            (cluster.phase("web"), log.iter().filter(|line| line.contains('+')).count()),
            (Phase::RolledBack, starts)
        );
        assert!(
            log.iter().all(|line| line.ends_with(program)) && cluster.programs("web") == ["v1"; 3],
            "{log:?}"
        );
    }
}

#[test]
fn rule_7_a_rollout_that_cannot_roll_back_pauses_and_repairs_continue() {
    let mut first = Cluster::with(&[web("crash")]);
    assert_eq!(first.phase("web"), Phase::Updating);
    first.run(600);
    assert_eq!((first.phase("web"), first.run(60).len()), (Phase::Failed, 3));

    let mut update = Cluster::with(&[web("v1")]);
    update.deploy(&[updating("crash", Update { pause_on_failure: true, ..Update::default() })]).run(60);
    assert_eq!(update.phase("web"), Phase::Failed);
    assert_eq!(update.crash("web.2").run(60), ["1 +web.2 v1"]);
    assert_eq!(update.change(StackChange::Resume).run(0), ["0 +web.1 crash"]);
}

#[test]
fn rule_7_lost_agents_and_kills_are_no_failures_of_the_revision() {
    let mut cluster = Cluster::with(&[web("v1")]);
    cluster.deploy(&[web("hang")]).run(0);
    for end in [TaskState::Killed, TaskState::Gone, TaskState::Dropped] {
        let new = cluster.tasks("web.1").into_iter().find(|task| program(task) == "hang").unwrap();
        cluster.report(&new, end, None).run(10);
    }
    assert_eq!(cluster.phase("web"), Phase::Updating);
}

#[test]
fn rule_8_the_newest_deploy_wins_and_other_slots_are_repaired_with_their_old_revision() {
    let mut cluster = Cluster::with(&[web("v1")]);
    cluster.deploy(&[web("hang")]).run(5);
    assert_eq!(cluster.crash("web.3").run(20), ["1 +web.3 v1"]);
    let log = cluster.deploy(&[web("v2")]).run(60);
    assert_eq!(log[0], "0 -web.1 hang");
    assert_eq!(log[1..], ONE_BY_ONE);
}

#[test]
fn rule_8_slots_that_are_not_ready_go_first() {
    assert_eq!(Cluster::with(&[web("v1")]).crash("web.3").deploy(&[web("v2")]).run(0), ["0 +web.3 v2"]);
}

#[test]
fn rule_8_an_old_revision_that_breaks_does_not_block_its_fix() {
    let slow_restart = |program| pb::Service { restart_delay_ms: Some(3_600_000), ..web(program) };
    let mut cluster = Cluster::with(&[slow_restart("v1")]);
    cluster.deploy(&[slow_restart("v2")]).run(5);
    cluster.crash("web.3").run(60);
    assert_eq!(cluster.programs("web"), ["v2"; 3]);
}

#[test]
fn rule_9_restart_delays_double_and_reset() {
    let seconds = |log: Vec<String>| {
        log.iter().map(|line| line.split(' ').next().unwrap().parse::<u32>().unwrap()).collect::<Vec<_>>()
    };
    assert_eq!(
        seconds(Cluster::new(1).deploy(&[service("web", "crash", 1)]).run(200)),
        [0, 1, 3, 7, 15, 31, 63, 123, 183]
    );
    let mut cluster = Cluster::with(&[service("web", "v1", 1)]);
    for (ready_for, delay) in [(590, 1), (610, 2), (10, 1)] {
        let agent = cluster.task("web").agent;
        assert_eq!(seconds(cluster.crash("web").run(ready_for)), [delay]);
        assert_eq!(cluster.task("web").agent, agent);
    }
}

#[test]
fn rule_10_unhealthy_instances_are_replaced_one_at_a_time() {
    let mut cluster = Cluster::with(&[web("v1")]);
    for task in cluster.tasks("web") {
        cluster.report(&task, TaskState::Running, Some(false));
    }
    assert_eq!(cluster.stack().services["web"].ready(), 0);
    assert_eq!(
        cluster.run(60),
        ["0 -web.1 v1", "1 +web.1 v1", "1 -web.2 v1", "2 +web.2 v1", "2 -web.3 v1", "3 +web.3 v1"]
    );
}

#[test]
fn rule_15_dependencies_delay_rollouts_and_a_failed_job_cancels_them() {
    let stack = with_migration;
    let mut cluster = Cluster::with(&stack("exit", "v1"));
    assert_eq!(cluster.deploy(&stack("slow", "v2")).run(3600), ["0 +migrate.0 slow"]);
    assert_eq!(cluster.crash("web.1").run(60), ["1 +web.1 v1"]);
    assert!(cluster.crash("migrate").run(60).is_empty());
    assert_eq!([cluster.phase("migrate"), cluster.phase("web")], [Phase::Failed; 2]);
    assert_eq!(cluster.deploy(&stack("slow", "v2")).run(1), ["0 +migrate.0 slow"]);
    assert_eq!(cluster.report(&cluster.task("migrate"), TaskState::Finished, None).run(60), ONE_BY_ONE);
}

#[test]
fn rule_15_a_dependency_must_run_or_be_ready() {
    use pb::Condition::{Healthy, Started};
    for (condition, program, starts) in
        [(Started, "mute", 0), (Started, "hang", 3), (Healthy, "hang", 0), (Healthy, "v1", 3)]
    {
        let dependent = pb::Service { depends_on: [("db".to_owned(), condition as i32)].into(), ..web("v1") };
        assert_eq!(
            Cluster::with(&[service("db", program, 1), dependent]).tasks("web").len(),
            starts,
            "{condition:?} {program}"
        );
    }
}

#[test]
fn rule_18_the_first_instance_fixes_the_digest() {
    let digest = format!("sha256:{}", "a".repeat(64));
    for (reported, image) in
        [(digest.clone(), format!("app:1@{digest}")), ("evil/image".to_owned(), "app:1".to_owned())]
    {
        let definition = [in_docker(web("mute"), json!([]))];
        let mut cluster = Cluster::with(&definition);
        assert_eq!(cluster.waits("web"), [WaitReason::Digest; 2]);
        let report = InstanceReport { image_digest: Some(reported), ..Default::default() };
        cluster.simulation.report(&cluster.task("web.1"), TaskState::Running, status_with(report, None));
        cluster.run(0);
        assert_eq!(info(&cluster.task("web.3")).container.unwrap().docker.unwrap().image, image);

        // An agent may have an older image under the tag.
        cluster
            .deploy(&[web("hang"), service("worker", "v1", 1)].map(|service| in_docker(service, json!([]))))
            .run(0);
        assert!(
            cluster.tasks("").iter().all(|task| info(task).container.unwrap().docker.unwrap().image == image)
        );

        cluster.change(cluster.deployment(&definition, true)).run(0);
        let docker = info(&cluster.task("web")).container.unwrap().docker.unwrap();
        assert_eq!((docker.image.as_str(), docker.force_pull_image), ("app:1", Some(true)));
        assert!(cluster.deploy(&definition).run(0).is_empty());
    }
}

#[test]
fn a_successful_exit_completes_a_slot_only_with_on_failure() {
    let mut cluster = Cluster::with(&[script(web("exit"))]);
    assert_eq!((cluster.log.len(), cluster.phase("web")), (3, Phase::Done));
    assert!(cluster.deploy(&[web("exit")]).run(5).len() > 3);
}

#[test]
fn a_pause_starts_and_stops_nothing_and_restarts_the_deadline() {
    let mut cluster = Cluster::with(&[web("v1")]);
    cluster.deploy(&[web("v2")]).run(5);
    assert!(cluster.change(StackChange::Pause(Pause::User)).crash("web.3").run(3600).is_empty());
    cluster.change(StackChange::Resume).run(60);
    assert_eq!(cluster.programs("web"), ["v2"; 3]);
}

#[test]
fn removed_services_and_stacks_leave_nothing() {
    let mut cluster = Cluster::with(&[web("v1"), service("db", "v1", 1)]);
    assert_eq!(cluster.deploy(&[web("v1")]).run(0), ["0 -db.1 v1"]);
    assert_eq!(cluster.stack().services.len(), 1);
    assert_eq!(cluster.change(StackChange::Pause(Pause::Panic)).change(StackChange::Remove).run(0).len(), 3);
    assert_eq!((cluster.state().stacks().count(), cluster.state().counts().frameworks), (0, 0));
}

#[test]
fn rule_4_a_renamed_service_waits_for_the_earlier_user_of_its_volume() {
    let db = |name| [with_volume(pb::Service { shutdown_delay_ms: Some(5000), ..service(name, "v1", 1) })];
    assert_eq!(Cluster::with(&db("db")).deploy(&db("pg")).run(60), ["5 -db.1 v1", "5 +pg.1 v1"]);
}

#[test]
fn rule_7_a_rollback_restores_the_replicas() {
    let mut cluster = Cluster::with(&[web("v1")]);
    cluster.deploy(&[service("web", "crash", 1)]).run(60);
    assert_eq!(cluster.programs("web"), ["v1"; 3]);
}

#[test]
fn rule_7_new_slots_do_not_get_a_revision_that_has_failed() {
    let mut cluster = Cluster::with(&[web("v1")]);
    cluster.deploy(&[updating("crash", Update { pause_on_failure: true, ..Update::default() })]).run(60);
    assert_eq!(cluster.change(StackChange::Scale("web".into(), 4)).run(60), ["0 +web.4 v1"]);
}

#[test]
fn rule_3_a_successor_that_exits_at_once_has_failed_even_with_on_failure() {
    for stop_first in [false, true] {
        let web = |program| {
            [script(updating(program, Update { stop_first: Some(stop_first), ..Update::default() }))]
        };
        let mut cluster = Cluster::with(&web("v1"));
        cluster.deploy(&web("exit")).run(60);
        assert_eq!(cluster.programs("web"), ["v1"; 3]);
    }
}

#[test]
fn rule_15_a_failed_job_holds_back_newer_revisions_until_it_succeeds_and_the_stack_is_resumed() {
    let mut cluster = Cluster::with(&with_migration("exit", "v1"));
    cluster.deploy(&with_migration("slow", "v3")).run(5);
    assert!(cluster.deploy(&with_migration("slow", "v2")).crash("migrate").run(60).is_empty());
    cluster.change(StackChange::RunJob("migrate".into())).run(5);
    assert!(cluster.report(&cluster.task("migrate"), TaskState::Finished, None).run(60).is_empty());
    assert_eq!(cluster.change(StackChange::Resume).run(60), ONE_BY_ONE);
    assert!(!cluster.stack().revisions[&3].has_failed);
}

#[test]
fn rule_8_a_return_to_the_completed_job_stops_the_run_of_the_other_revision() {
    let mut cluster = Cluster::with(&with_migration("exit", "v1"));
    cluster.deploy(&with_migration("slow", "v1")).run(5);
    assert_eq!(cluster.deploy(&with_migration("exit", "v1")).run(60), ["0 -migrate.0 slow"]);
}

#[test]
fn rule_9_an_instance_that_hangs_in_its_start_is_replaced_and_the_next_one_gets_more_time() {
    assert_eq!(
        Cluster::new(1).deploy(&[service("web", "mute", 1)]).run(1800)[1..],
        ["600 -web.1 mute", "600 +web.1 mute", "1800 -web.1 mute", "1800 +web.1 mute"]
    );
}

#[test]
fn rule_15_a_failed_job_does_not_stop_the_rollout_of_an_earlier_revision() {
    let mut cluster = Cluster::with(&with_migration("exit", "v1"));
    cluster.deploy(&with_migration("exit", "v2")).run(15);
    cluster.deploy(&with_migration("crash", "v3")).run(60);
    assert_eq!((cluster.programs("web"), cluster.phase("web")), (vec!["v2".to_owned(); 3], Phase::Failed));
}

#[test]
fn rule_7_a_rollback_repeats_no_job_that_has_succeeded() {
    let mut cluster = Cluster::with(&with_migration("exit", "v1"));
    cluster.deploy(&with_migration("slow", "v2")).run(5);
    cluster.report(&cluster.task("migrate"), TaskState::Finished, None).run(60);
    let first = Revision { is_rollback: true, ..Revision::clone(&cluster.stack().revisions[&1]) };
    assert_eq!(cluster.change(StackChange::Deploy(first)).run(60)[0], "0 +web.1 v1");
    assert_eq!(cluster.deploy(&with_migration("slow", "v2")).run(0), ["0 +migrate.0 slow"]);
}

#[test]
fn rule_7_later_revisions_with_a_failed_definition_have_failed_too() {
    for seconds in [0, 60] {
        let both = |program| [web("v1"), service("db", program, 1)];
        let mut cluster = Cluster::with(&both("v1"));
        cluster.deploy(&both("crash")).run(seconds);
        let StackChange::Deploy(mut restart) = cluster.deployment(&both("crash"), false) else { panic!() };
        let template = &mut std::sync::Arc::make_mut(restart.services.get_mut("web").unwrap()).template;
        template.restarted_in = 3;
        template.update_fingerprint();
        cluster.change(StackChange::Restart("web".into(), restart)).run(60);
        assert!(cluster.stack().revisions[&3].has_failed, "{seconds}");
    }
}

fn always_pulling(program: &str) -> [pb::Service; 1] {
    let mut web = in_docker(service("web", program, 1), json!([]));
    let container = web.task.as_mut().unwrap().container.as_mut().unwrap();
    container.docker.as_mut().unwrap().force_pull_image = Some(true);
    [web]
}

/// Starts the instance of `mute` with a digest. Returns whether its image was pinned, and whether it had to
/// be pulled.
fn start_with_digest(cluster: &mut Cluster) -> (bool, bool) {
    cluster.run(5);
    let task = cluster.tasks("web").into_iter().find(|task| program(task) == "mute").unwrap();
    let image_digest = Some(format!("sha256:{}", "a".repeat(64)));
    let status = status_with(InstanceReport { image_digest, ..Default::default() }, None);
    cluster.simulation.report(&task, TaskState::Running, status);
    let docker = info(&task).container.unwrap().docker.unwrap();
    (docker.image.contains('@'), docker.force_pull_image())
}

#[test]
fn rule_18_a_repair_needs_no_registry() {
    let mut cluster = Cluster::with(&always_pulling("mute"));
    assert_eq!(start_with_digest(&mut cluster), (false, true));
    assert_eq!(start_with_digest(cluster.crash("web")), (true, false));
}

#[test]
fn rule_18_with_always_each_deploy_resolves_the_tag_again() {
    let mut cluster = Cluster::new(1);
    for _ in 0..3 {
        assert_eq!(start_with_digest(cluster.deploy(&always_pulling("mute"))), (false, true));
    }
    let before = cluster.stack().clone();
    let plan = plan(Some(&before), cluster.deploy(&always_pulling("mute")).simulation.clone(), SHOP);
    assert!(format!("{plan:?}").contains("is pulled again"), "{plan:?}");
}

#[test]
fn rule_18_the_plan_of_a_rollback_across_a_pull_names_the_change_of_the_image() {
    let mut cluster = Cluster::new(1);
    for _ in 0..2 {
        start_with_digest(cluster.deploy(&always_pulling("mute")));
    }

    let before = cluster.stack().clone();
    let first = Revision { services: before.revisions[&1].services.clone(), ..Revision::default() };
    let plan = plan(Some(&before), cluster.change(StackChange::Deploy(first)).simulation.clone(), SHOP);
    assert!(format!("{plan:?}").contains("returns to an earlier digest"), "{plan:?}");
}

#[test]
fn rule_18_only_with_always_each_run_of_a_job_resolves_the_tag_again() {
    let [always] = always_pulling("mute");
    for (service, second_run) in
        [(always, (false, true)), (in_docker(service("web", "mute", 1), json!([])), (true, false))]
    {
        let mut cluster = Cluster::with(&[pb::Service { job: Some(pb::Job::default()), ..service }]);
        start_with_digest(&mut cluster);
        cluster.report(&cluster.task("web"), TaskState::Finished, None).run(5);
        assert_eq!(start_with_digest(cluster.change(StackChange::RunJob("web".into()))), second_run);
    }
}

#[test]
fn rule_18_a_plan_and_a_failed_pull_name_the_digest_that_stays() {
    let definition = [in_docker(service("web", "mute", 1), json!([]))];
    let mut cluster = Cluster::with(&definition);
    start_with_digest(&mut cluster);
    let image = format!("app:1@sha256:{}", "a".repeat(64));
    for (pull, expected) in [(false, vec![image.clone()]), (true, Vec::new())] {
        let simulation = cluster.clone().change(cluster.deployment(&definition, pull)).simulation.clone();
        assert_eq!(plan(Some(&**cluster.stack()), simulation, SHOP).kept_images, expected);
    }
    cluster.crash("web");
    for (message, has_advice) in [(format!("cannot pull {image}"), true), ("no such user".to_owned(), false)]
    {
        cluster.run(5);
        let status = TaskStatus { message: Some(message), ..Default::default() };
        cluster.simulation.report(&cluster.task("web"), TaskState::Failed, status);
        assert_eq!(cluster.stack().events.last().unwrap().message.contains("--pull"), has_advice);
    }
}

#[test]
fn at_the_limit_of_bytes_a_stack_drops_its_history() {
    let mut cluster = Cluster::new(0);
    cluster.deploy(&[web("v1")]).run(0);
    for version in 2..8 {
        let StackChange::Deploy(revision) = cluster.deployment(&[web(&format!("v{version}"))], false) else {
            panic!()
        };
        let description = "x".repeat(STACKS_BYTES_MAX / 4);
        cluster.change(StackChange::Deploy(Revision { description, ..revision })).run(0);
    }
    assert_eq!(cluster.stack().revisions.keys().copied().collect::<Vec<_>>(), [5, 6, 7]);
}

#[test]
fn a_service_with_ports_or_a_check_is_restarted_after_a_successful_exit() {
    let exposed_ports = vec![pb::PortRange { first: 53, last: 53, is_udp: true }];
    for server in [
        pb::Service { ports: vec![pb::Port::default()], ..script(web("v1")) },
        pb::Service { exposed_ports, ..script(web("v1")) },
        pb::Service { restart_only_on_failure: true, ..web("v1") },
    ] {
        let mut cluster = Cluster::with(&[server]);
        assert_eq!(cluster.report(&cluster.task("web.1"), TaskState::Finished, None).run(5), ["1 +web.1 v1"]);
    }
}

#[test]
fn the_fix_of_a_script_that_keeps_failing_may_exit_at_once() {
    let seed = |program| [pb::Service { update: None, ..script(service("seed", program, 1)) }];
    for (seconds_without_failure, expected) in [(0, Phase::Done), (700, Phase::RolledBack)] {
        let mut cluster = Cluster::with(&seed("slow"));
        for _ in 0..3 {
            cluster.crash("seed").run(30);
        }
        cluster.run(seconds_without_failure);

        cluster.deploy(&seed("exit")).run(60);
        assert_eq!(cluster.phase("seed"), expected);
    }
}

#[test]
fn a_failing_script_does_not_repeat_its_completed_predecessor() {
    let seed = |program| [script(service("seed", program, 1))];
    let mut cluster = Cluster::with(&seed("exit"));
    let log = cluster.deploy(&seed("crash")).run(700);
    assert!(log.iter().all(|line| line.ends_with("crash")), "{log:?}");
    assert_eq!(cluster.phase("seed"), Phase::Failed);

    assert_eq!(cluster.deploy(&seed("exit")).run(120).len(), 1);
    assert_eq!(cluster.phase("seed"), Phase::Done);
}

#[test]
fn rule_4_a_single_instance_without_ports_stops_first_by_default() {
    let first_step = |replicas, ports: usize, stop_first| {
        let web = |program| {
            [pb::Service {
                replicas,
                ports: vec![pb::Port::default(); ports],
                ..updating(program, Update { stop_first, ..Update::default() })
            }]
        };
        let mut cluster = Cluster::with(&web("v1"));
        let before = cluster.stack().clone();
        let plan = plan(Some(&before), cluster.deploy(&web("v2")).simulation.clone(), SHOP);
        (cluster.run(60).remove(0), plan.services[0].details.concat().contains("`order: start-first`"))
    };
    for replicas in [None, Some(1)] {
        assert_eq!(first_step(replicas, 0, None), ("0 -web.1 v1".to_owned(), true));
    }
    for (replicas, ports, stop_first) in [(2, 0, None), (1, 1, None), (1, 0, Some(false))] {
        assert_eq!(first_step(Some(replicas), ports, stop_first), ("0 +web.1 v2".to_owned(), false));
    }
}

#[test]
fn rule_4_a_single_instance_with_a_fixed_port_keeps_its_agent_through_an_update() {
    let resolver = |program| {
        let ports = vec![pb::Port { host: 53, is_udp: true, ..Default::default() }];
        [pb::Service { replicas: Some(1), ports, ..updating(program, Update::default()) }]
    };
    let mut cluster = Cluster::with(&resolver("v1"));
    let agent = cluster.task("web.1").agent;
    cluster.deploy(&resolver("v2")).run(60);
    assert_eq!((cluster.phase("web"), cluster.task("web.1").agent), (Phase::Done, agent));
}

#[test]
fn rule_6_a_changed_seed_replaces_nothing_but_reaches_later_instances() {
    for (path, is_seed) in [("/.seed/data", true), ("/site", false)] {
        let definition = |content: &str| {
            let source =
                json!({"type": "SECRET", "secret": {"type": "REFERENCE", "reference": {"name": content}}});
            [in_docker(
                service("web", "v1", 1),
                json!([{"mode": "RO", "container_path": path, "source": source}]),
            )]
        };
        let mut cluster = Cluster::with(&definition("first-files"));
        assert_eq!(cluster.deploy(&definition("second-files")).run(60).is_empty(), is_seed);
        cluster.crash("web").run(5);
        assert!(format!("{:?}", info(&cluster.task("web")).container).contains("second-files"));
    }
}

//! Jobs whose tasks start and stop together.

use mesarch_proto::{
    mesos::v1::container_info::docker_info::Network,
    stack::{self as pb, Job},
};
use mesarch_services_core::{compile, decompile, explain};
use mesarch_state::{
    Command, Outcome,
    command::{RescindOffers, SetQuota, StackChange, StepStack},
    model::{
        Task,
        stack::{Run, RunRequest, RunState, SlotId, WaitReason},
    },
};
use mesarch_types::{Quantities, Quota, Role, TaskState};
use serde_json::json;

use crate::cluster::*;

fn gang(tasks: u32, attempts: u32) -> pb::Service {
    let options = Job { gang: true, max_attempts: Some(attempts), ..Job::default() };
    pb::Service { replicas: Some(tasks), ..job("train", "slow", options) }
}

fn last_run(cluster: &Cluster) -> &Run {
    cluster.stack().services["train"].runs.last().unwrap()
}

fn variable(task: &Task, suffix: &str) -> String {
    let mut variables = info(task).command.unwrap().environment.unwrap().variables.into_iter();
    variables.find(|variable| variable.name == format!("MESARCH_GANG_{suffix}")).unwrap().value.unwrap()
}

fn explanation(cluster: &Cluster) -> String {
    explain(cluster.state(), &cluster.simulation.conditions, cluster.stack(), "train", SlotId::of_task(1, 0))
        .unwrap()
}

/// Returns the first step with launches, without applying it.
fn launching_step(cluster: &mut Cluster) -> StepStack {
    for _ in 0..20 {
        if let Some(step) = cluster.next_step().filter(|step| !step.launches.is_empty()) {
            return step;
        }
        cluster.simulation.step(SHOP);
    }
    panic!("nothing is launched: {:?}", cluster.waits("train"));
}

#[test]
fn one_step_launches_the_largest_gang_although_its_image_has_no_digest() {
    let mut service = in_docker(gang(100, 1), json!([]));
    let container = service.task.as_mut().unwrap().container.as_mut().unwrap();
    container.docker.as_mut().unwrap().set_network(Network::Host);

    let mut cluster = Cluster::new(25);
    let step = launching_step(cluster.deploy(&[service]));
    assert_eq!(cluster.apply(Command::StepStack(step)), Outcome::Done);
    assert_eq!(cluster.tasks("train").len(), 100);
}

#[test]
fn each_task_learns_its_rank_and_the_address_of_rank_0() {
    let cluster = Cluster::with(&[gang(3, 1)]);
    let tasks = cluster.tasks("train");
    let hosts: Vec<_> =
        tasks.iter().map(|task| cluster.state().agent(&task.agent).unwrap().spec.host()).collect();
    let (_, first) = cluster.stack().instance(&tasks[0].spec.id).unwrap();

    for (rank, task) in tasks.iter().enumerate() {
        assert_eq!(variable(task, "RANK"), rank.to_string());
        assert_eq!(variable(task, "SIZE"), "3");
        assert_eq!(variable(task, "HOSTS"), hosts.join(","));
        assert_eq!(variable(task, "ADDRESS"), hosts[0]);
        assert_eq!(variable(task, "PORT"), first.ports.last().unwrap().to_string());
    }
}

#[test]
fn a_partial_launch_is_refused() {
    let mut cluster = Cluster::new(3);
    let mut step = launching_step(cluster.deploy(&[gang(3, 1)]));
    step.launches.pop();
    assert!(matches!(cluster.apply(Command::StepStack(step)), Outcome::Refused(_)));
}

#[test]
fn a_gang_that_has_lost_an_offer_declines_the_others() {
    let mut cluster = Cluster::new(3);
    launching_step(cluster.deploy(&[gang(3, 1)]));
    let offers = cluster.state().offers().take(1).map(|offer| offer.id.clone()).collect();
    cluster.apply(Command::RescindOffers(RescindOffers { offers }));

    let step = cluster.next_step().unwrap();
    assert_eq!((step.launches.len(), step.declines.len()), (0, 2));
    assert!(step.offers.is_some());
}

#[test]
fn after_a_failure_all_tasks_give_up_their_places_and_start_again() {
    let mut cluster = Cluster::with(&[gang(3, 2)]);
    cluster.fails_over = true;
    cluster.report(&cluster.task("train.0"), TaskState::Finished, None);
    assert_eq!(cluster.crash("train.2").run(0), ["0 -train.1 slow"]);
    assert!(cluster.state().agents().all(|agent| agent.ledger.used().is_empty()));
    assert_eq!(cluster.run(5), ["1 +train.0 slow", "1 +train.1 slow", "1 +train.2 slow"]);

    for task in cluster.tasks("train") {
        cluster.report(&task, TaskState::Finished, None);
    }
    cluster.run(1);
    assert_eq!(last_run(&cluster).state, RunState::Succeeded);
    assert!(last_run(&cluster).tasks.results.values().all(|result| result.attempts == 2));
}

#[test]
fn a_failed_run_names_the_first_cause_and_its_rerun_has_all_tasks() {
    let mut cluster = Cluster::with(&[gang(3, 1)]);
    cluster.report(&cluster.task("train.1"), TaskState::Finished, None);
    cluster.crash("train.2").crash("train.0").run(1);
    assert!(last_run(&cluster).reason.starts_with("rank 2 on "), "{:?}", last_run(&cluster));

    let rerun = StackChange::RunJob(RunRequest { only_failed: true, .."train".into() });
    assert_eq!(cluster.change(rerun).run(5).len(), 3);
}

#[test]
fn a_task_that_is_given_up_stops_only_its_own_attempt() {
    let mut cluster = Cluster::with(&[gang(2, 2)]);
    let agent = cluster.task("train.0").agent;
    let inventory = cluster.lose(&agent);
    assert_eq!(cluster.run(5), ["0 -train.1 slow", "1 +train.0 slow", "1 +train.1 slow"]);

    cluster.attach(&agent, inventory);
    assert_eq!(cluster.run(5), ["0 -train.0 slow"]);
}

#[test]
fn the_deadline_of_a_drain_costs_a_gang_one_attempt() {
    let mut cluster = Cluster::with(&[gang(6, 2)]);
    let agent = cluster.task("train.0").agent;
    assert!(cluster.drain(&agent).run(500).is_empty());

    let starts = cluster.run(200).into_iter().filter(|line| line.contains('+'));
    assert_eq!(starts.count(), 6);
    assert!(cluster.tasks("train").iter().all(|task| task.agent != agent));
}

#[test]
fn a_gang_that_can_never_fit_says_so() {
    let mut cluster = Cluster::with(&[gang(13, 1)]);
    assert_eq!(cluster.waits("train"), [WaitReason::GangTooLarge; 13]);
    assert!(explanation(&cluster).contains("12 of its 13 tasks"), "{}", explanation(&cluster));

    cluster.add_agent();
    assert_eq!(cluster.clone().run(1).len(), 13);

    let quota = Quota::stored(SHOP.into(), &Quantities::default(), "cpus:12".parse().unwrap());
    cluster.apply(Command::SetQuota(SetQuota { quotas: vec![quota], force: true, must_exist: None }));
    assert!(cluster.run(1).is_empty());
    assert!(explanation(&cluster).contains("the limit of shop is 12"), "{}", explanation(&cluster));
}

#[test]
fn a_definition_of_a_gang_is_checked() {
    let limited = Job { gang: true, max_concurrent: Some(1), ..Job::default() };
    for (service, field) in [
        (gang(101, 1), "deploy.replicas"),
        (global(gang(2, 1)), "x-mesarch.gang"),
        (job("train", "slow", limited), "x-mesarch.max_concurrent"),
        (in_docker(gang(2, 1), json!([])), "network_mode"),
    ] {
        let errors = compile(&[service], |_, _| Ok(())).unwrap_err();
        assert!(matches!(&errors[..], [error] if error.contains(field)), "{errors:?}");
    }

    let compiled = compile(&[gang(2, 1)], |_, _| Ok(())).unwrap();
    let written = decompile("train", &compiled["train"], &Role::any());
    assert_eq!(compile(&[written], |_, _| Ok(())).unwrap(), compiled);
}

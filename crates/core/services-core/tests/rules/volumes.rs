//! Single decisions about the records and users of volumes. `data.rs` has the longer scenarios.

use mesarch_proto::stack as pb;
use mesarch_services_core::{Finding, compile, end_conflict, framework_spec, running_users};
use mesarch_state::{
    Command, Outcome,
    command::{DeactivateAgent, ForgetVolume, StackChange, StepStack, SurveyResult},
    model::stack::{Location, Revision, WaitReason},
    outcome::StackError,
};
use mesarch_types::{AgentCondition, Role, TaskState};
use serde_json::json;

use crate::{
    agents::restore,
    cluster::*,
    consent::database,
    data::{PATH, db, files, moved_after_backup, shared, with_path},
};

fn ephemeral(service: pb::Service) -> pb::Service {
    pb::Service { is_ephemeral: true, ..service }
}

fn location(cluster: &Cluster, id: &str) -> Option<Location> {
    cluster.state().volume(&id.into()).map(|volume| volume.location.clone())
}

/// Lets the scheduler of a stack act, while no program starts or ends.
fn schedule(cluster: &mut Cluster, stack: &str) {
    let waits = (0..100).any(|_| !cluster.simulation.step(stack).1);
    assert!(waits, "the stack never waits");
}

#[test]
fn the_instructions_tell_the_agent_how_to_guard_a_volume() {
    let own = with_volume(db("v1"));
    let external = pb::Service { external_volumes: vec!["data".into()], ..own.clone() };

    for (service, finding, expected) in [
        (external.clone(), files(), "external data"),
        (external, shared(), "shared data"),
        (ephemeral(own), shared(), "shared data"),
    ] {
        let mut cluster = Cluster::new(1);
        cluster.finds("data", 0, finding).deploy(&[service]).run(1);
        assert_eq!(cluster.guarded_data("db")[0], expected);
        assert_eq!(instructions(&cluster.task("db")).stack, "shop");
    }
}

#[test]
fn a_removed_stack_leaves_its_local_volumes_to_its_role_until_they_are_deleted() {
    for (service, is_left) in [
        (database("data:/data"), true),
        (global(database("data:/data")), true),
        (global(database("nfs-a:/data")), false),
        (database("/srv/db:/data"), false),
        (ephemeral(database("data:/data")), false),
    ] {
        let mut cluster = Cluster::with(std::slice::from_ref(&service));
        let agent = cluster.task("db").agent;
        cluster.change(StackChange::Remove).run(60);
        assert_eq!(
            cluster.state().volumes_left_by(SHOP).contains_key(&Role::from(SHOP)),
            is_left,
            "{service:?}"
        );
        assert!(cluster.state().volumes_left_by("other").is_empty());

        cluster.apply(Command::ForgetVolume(ForgetVolume { volume: "data".into(), agent }));
        assert!(cluster.state().volumes_left_by(SHOP).is_empty());
    }
}

#[test]
fn an_instance_uses_the_anonymous_volumes_of_its_own_slot() {
    let mut cluster = Cluster::with(&[in_docker(db("mute"), json!([]))]);
    cluster.start_with_image_volume();
    let agent = cluster.task("db").agent;

    let users = |service| running_users(cluster.state(), &cluster.stack().slot_volume(service), &agent);
    assert_eq!(users("db"), [SHOP].into());
    assert!(users("other").is_empty());
}

#[test]
fn the_only_writer_of_shared_data_waits_for_an_engine_that_may_still_start_it() {
    let mut cluster = Cluster::new(2);
    cluster.finds(PATH, 0, shared()).finds(PATH, 1, shared());
    cluster.deploy(&[with_path("RW", "/srv/db", db("mute"))]).run(5);

    cluster.set_condition(&cluster.task("db").agent, AgentCondition::EngineHangs);
    assert_eq!(cluster.run(60), [""; 0]);
}

#[test]
fn a_new_volume_stays_on_its_agent_if_the_program_may_have_run() {
    let mut cluster = Cluster::new(1);
    cluster.deploy(&[with_volume(db("mute"))]).run(1);
    let task = cluster.task("db");

    let after = |end| location(cluster.clone().report(&task, end, None), "data");
    assert_eq!(after(TaskState::Dropped), None);
    assert_eq!(after(TaskState::Failed), Some(Location::Local(task.agent.clone())));
}

#[test]
fn a_stack_assigns_only_its_own_volumes() {
    let mut cluster = Cluster::with(&[with_volume(db("v1"))]);
    let assign = StackChange::AssignVolume("other".into(), Location::Local(cluster.agents[0].clone()));
    assert_eq!(
        cluster.try_change(assign),
        Outcome::Denied(StackError::Unknown("volume", "other".into()).into())
    );
}

#[test]
fn an_ephemeral_user_in_another_stack_leaves_the_record_of_a_volume() {
    let mut cluster = Cluster::with(&[with_volume(db("v1"))]);
    let services = compile(&[ephemeral(with_volume(db("v1")))], |_, _| Ok(())).unwrap();
    let create = StackChange::Create {
        framework: framework_spec("stag", &SHOP.into(), "nobody"),
        revision: Revision { services, ..Revision::default() },
        is_detached_run: false,
    };
    cluster.apply(Command::ChangeStack(cluster.command("stag", create)));

    schedule(&mut cluster, "stag");
    assert!(cluster.simulation.run_programs("stag"));
    assert_eq!(location(&cluster, "data"), Some(Location::Local(cluster.task("db").agent)));
}

#[test]
fn an_ephemeral_instance_that_starts_late_leaves_the_record_that_its_successor_needs() {
    let durable = [with_volume(db("v1"))];
    let mut cluster = Cluster::with(&durable);
    let home = cluster.task("db").agent;
    cluster.deploy(&[ephemeral(with_volume(db("mute")))]).run(1);
    let late = cluster.task("db");

    schedule(cluster.deploy(&durable), SHOP);
    cluster.report(&late, TaskState::Running, Some(true));
    assert_eq!(location(&cluster, "data"), Some(Location::Local(home)));
}

#[test]
fn an_ephemeral_service_does_not_wait_for_the_choice_of_a_copy() {
    let mut cluster = Cluster::new(2);
    cluster.deploy(&[ephemeral(with_volume(db("v1")))]).run(60);

    // A survey has this result while another revision needs the data.
    let volumes = vec![("data".into(), SurveyResult::Copies(cluster.agents.clone()))];
    let step =
        StepStack { stack: SHOP.into(), version: cluster.stack().version, volumes, ..Default::default() };
    assert_eq!(cluster.apply(Command::StepStack(step)), Outcome::Done);

    assert_eq!(cluster.crash("db").run(60).len(), 1);
    assert_eq!(cluster.stack().unlocated[&"data".into()], cluster.agents, "the start needs no new survey");
}

#[test]
fn only_the_first_start_says_what_happens_to_anonymous_volumes() {
    for (service, text) in
        [(global(db("mute")), "on each agent"), (service("db", "mute", 2), "ends with each instance")]
    {
        let count = |cluster: &Cluster| {
            cluster.stack().events.iter().filter(|event| event.message.contains(text)).count()
        };
        let mut cluster = Cluster::new(1);
        cluster.deploy(&[in_docker(service.clone(), json!([]))]).run(1);
        cluster.start_with_image_volume();
        cluster.start_with_image_volume();
        assert_eq!(count(&cluster), 1, "{text}");

        cluster.deploy(&[with_path("RO", "/etc/hosts", service)]).run(1);
        cluster.start_with_image_volume();
        cluster.start_with_image_volume();
        assert_eq!(count(&cluster), 1, "{text}");
    }
}

#[test]
fn rule_16_a_drain_stops_a_database_after_the_runs_on_its_data() {
    let mut cluster =
        Cluster::with(&[with_volume(db("v1")), with_volume(job("dump", "slow", pb::Job::default()))]);

    assert_eq!(cluster.drain(&cluster.task("db").agent).run(10), [""; 0]);
    assert_eq!(cluster.waits("db"), [WaitReason::DrainOrder]);
    assert_eq!(cluster.report(&cluster.task("dump"), TaskState::Finished, None).run(10), ["0 -db.1 v1"]);
}

#[test]
fn a_removal_does_not_wait_for_an_unreachable_instance_without_data() {
    let mut cluster = Cluster::with(&[db("v1")]);
    cluster.lose(&cluster.task("db").agent);
    cluster.change(StackChange::Remove).run(1);
    assert!(cluster.state().stack(SHOP).is_none());
}

#[test]
fn of_agents_with_one_directory_the_earlier_one_is_chosen_or_else_an_active_one() {
    let same = Finding { identity: "directory".into(), ..files() };
    let mut present = Cluster::new(2);
    present.apply(Command::DeactivateAgent(DeactivateAgent { agent: present.agents[0].clone() }));
    present.finds("data", 0, same.clone()).finds("data", 1, same).deploy(&[with_volume(db("v1"))]).run(60);
    let second = Some(Location::Local(present.agents[1].clone()));
    assert_eq!(location(&present, "data"), second);

    let mut restored = restore(present.clone(), &present);
    restored.change(StackChange::Resume).run(60);
    assert_eq!(location(&restored, "data"), second);
}

#[test]
fn rule_19_an_empty_volume_counts_only_on_the_agent_that_the_backup_names() {
    let present = Cluster::with(&[with_volume(db("v1"))]);
    let host = present.host_of("db");
    let home = present.task("db").agent;

    for (agent, expected) in
        [(host, Location::Local(home.clone())), ((host + 1) % 3, Location::Restored(home))]
    {
        let mut cluster = restore(present.clone(), &present);
        cluster.finds("data", agent, Finding { has_data: false, ..files() });
        cluster.change(StackChange::Resume).run(60);
        assert_eq!(location(&cluster, "data"), Some(expected));
    }
}

#[test]
fn rule_19_an_assignment_stops_only_the_writers_of_other_copies_of_its_volume() {
    let [backup, present] = moved_after_backup();
    let cluster = restore(backup, &present);
    let kills = |id: &str, chosen: usize| {
        end_conflict(cluster.state(), cluster.stack(), &id.into(), &cluster.agents[chosen])
            .map(|step| step.kills)
    };

    assert_eq!(kills("data", 0), Some(vec![present.task("db").spec.id]));
    assert_eq!(kills("data", 1), None);
    assert_eq!(kills("other", 0), None);
}

#[test]
fn rule_19_an_assignment_to_another_agent_ends_the_wait_for_an_unreachable_writer() {
    let [backup, present] = moved_after_backup();
    let mut cluster = restore(backup, &present);
    cluster.lose(&present.agents[1]);

    assert_eq!(cluster.change(StackChange::Resume).run(60), [""; 0]);
    assert_eq!(cluster.assign("data", 0).run(60), ["0 +db.1 v1"]);
}

#[test]
fn rule_19_no_writer_starts_while_agents_that_the_backup_lacks_may_still_report() {
    let present = Cluster::new(1);
    let mut cluster = restore(present.clone(), &present);

    // This service waits for no survey.
    cluster.deploy(&[global(ephemeral(with_volume(db("v1"))))]);
    assert_eq!(cluster.run(14), [""; 0]);
    assert_eq!(cluster.run(1), ["1 +db.1 v1"]);
}

#[test]
fn rule_19_a_writer_waits_for_the_end_of_an_unknown_one_with_another_name() {
    let mut present = Cluster::new(1);
    let backup = present.finds("data", 0, files()).clone();
    present.deploy(&[with_volume(service("old", "v1", 1))]).run(60);
    let mut cluster = restore(backup, &present);
    cluster.run(60);

    for writer in [db("v1"), ephemeral(db("v1"))] {
        let mut cluster = cluster.clone();
        schedule(cluster.deploy(&[with_volume(writer)]), SHOP);
        assert_eq!(cluster.waits("db"), [WaitReason::Predecessor]);
        assert_eq!(cluster.run(60), ["0 +db.1 v1"]);
    }
}

#[test]
fn rule_19_a_slot_waits_for_the_unreachable_agent_that_the_backup_names() {
    let present = Cluster::with(&[with_volume(db("v1"))]);
    let mut cluster = restore(present.clone(), &present);
    cluster.crash("db").lose(&present.task("db").agent);

    assert_eq!(cluster.change(StackChange::Resume).run(60), [""; 0]);
    assert_eq!(cluster.waits("db"), [WaitReason::Volume]);
}

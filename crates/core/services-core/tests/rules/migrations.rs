//! Nothing automatic starts an earlier revision on data that a newer one may have migrated.

use std::sync::Arc;

use mesarch_proto::stack as pb;
use mesarch_state::{
    command::StackChange,
    model::stack::{Phase, Revision},
};
use mesarch_types::{TaskState, data::MountRefusal};
use serde_json::json;

use crate::{
    cluster::*,
    consent::{NOTHING, mounting},
    surveys::fail_start,
};

/// A database with the default delay for unhealthy instances.
fn db_with(mounts: &str, program: &str) -> pb::Service {
    mounting(mounts, pb::Service { replace_unhealthy_after_ms: None, ..service("db", program, 1) })
}

fn db(program: &str) -> pb::Service {
    db_with("data:/data", program)
}

/// A cluster in which `db` has run `v1`, and has just launched this program.
fn updating_to(program: &str) -> Cluster {
    let mut cluster = Cluster::with(&[db("v1")]);
    cluster.deploy(&[db(program)]).run(5);
    cluster
}

impl Cluster {
    fn failure(&self) -> String {
        self.stack().services["db"].rollout.failure.clone().unwrap().1
    }

    fn finish_migration(&mut self) -> &mut Self {
        self.report(&self.task("db"), TaskState::Running, Some(true))
    }

    /// Checks that the update is paused, and that `v1` starts no more.
    #[track_caller]
    fn assert_stays_paused(&mut self) {
        let log = self.run(1500);
        assert!(!log.iter().any(|line| line.ends_with("+db.1 v1")), "{log:?}");
        assert_ne!(self.programs("db.1"), ["v1"]);
        assert_eq!(self.phase("db"), Phase::Failed);
    }
}

#[test]
fn rule_7_an_update_pauses_only_if_it_has_started_with_writable_data() {
    for (mounts, is_ephemeral, expected) in [
        ("data:/data", false, Phase::Failed),
        ("/srv/db:/data", false, Phase::Failed),
        ("nfs-a:/data", false, Phase::Failed),
        ("data:/data:ro", false, Phase::RolledBack),
        ("/run/db:/data", false, Phase::RolledBack),
        ("data:/data", true, Phase::RolledBack),
        ("", false, Phase::RolledBack),
    ] {
        for program in ["crash", "sick", "hang"] {
            let file = |program| [pb::Service { is_ephemeral, ..db_with(mounts, program) }];
            let mut cluster = Cluster::with(&file("v1"));
            cluster.deploy(&file(program)).run(700);
            assert_eq!(cluster.phase("db"), expected, "{mounts} {program}");
            if expected == Phase::Failed {
                cluster.assert_stays_paused();
            }
        }
    }
}

#[test]
fn rule_7_anonymous_volumes_that_are_kept_pause_an_update() {
    let file = |command: &str| {
        let mut service = in_docker(service("db", "mute", 1), json!([]));
        service.task.as_mut().unwrap().command.as_mut().unwrap().arguments = vec![command.to_owned()];
        [service]
    };
    let mut cluster = Cluster::with(&file("old"));
    cluster.start_with_image_volume();

    cluster.deploy(&file("new")).run(700);
    assert_eq!(cluster.phase("db"), Phase::Failed);
    assert!(cluster.failure().contains("may have migrated its data"), "{}", cluster.failure());
}

#[test]
fn rule_7_a_launch_without_a_report_counts_but_a_failed_start_does_not() {
    updating_to("mute").assert_stays_paused();

    for refusal in [None, Some(MountRefusal::Mismatch)] {
        let mut cluster = Cluster::with(&[db("v1")]);
        cluster.deploy(&[db("mute")]).run(5);
        for _ in 0..3 {
            fail_start(&mut cluster, refusal);
        }
        assert_eq!(cluster.phase("db"), Phase::RolledBack);
    }
}

#[test]
fn rule_7_a_file_can_ask_for_the_rollback() {
    let mut cluster = Cluster::with(&[db("v1")]);
    let log = cluster.deploy(&[rolling_back(db("sick"))]).run(600);
    assert_eq!(log.last().unwrap(), "3 +db.1 v1", "{log:?}");
    assert_eq!(cluster.phase("db"), Phase::RolledBack);
}

#[test]
fn rule_7_a_restart_migrates_nothing() {
    let mut cluster = Cluster::with(&[db("v1")]);
    let mut restart = Revision::clone(&cluster.stack().revisions[&1]);
    let template = &mut Arc::make_mut(restart.services.get_mut("db").unwrap()).template;
    template.restarted_in = 2;
    template.update_fingerprint();

    cluster.change(StackChange::Restart("db".into(), restart)).run(5);
    for _ in 0..3 {
        cluster.crash("db").run(5);
    }
    cluster.run(60);
    assert_eq!(cluster.phase("db"), Phase::RolledBack);
}

#[test]
fn rule_10_an_unhealthy_migration_fails_the_update_at_once_and_is_killed_as_in_a_repair() {
    let mut cluster = updating_to("sick");
    assert_eq!(cluster.phase("db"), Phase::Failed);
    for advice in ["replace_unhealthy_after", "mesarch stack resume shop", "mesarch stack rollback shop"] {
        assert!(cluster.failure().contains(advice), "{}", cluster.failure());
    }

    assert_eq!(cluster.run(200), ["115 -db.1 sick", "116 +db.1 sick"]);
}

#[test]
fn rule_7_a_migration_that_finishes_late_completes_its_rollout() {
    let mut cluster = updating_to("sick");
    cluster.run(20);
    assert_eq!(cluster.finish_migration().run(600), NOTHING);
    assert_eq!(cluster.phase("db"), Phase::Done);
    assert!(!cluster.stack().revisions[&2].has_failed);

    // The next update may return to the revision that has migrated the data.
    cluster.deploy(&[db("mute")]).run(5);
    for _ in 0..3 {
        fail_start(&mut cluster, None);
    }
    assert_eq!(cluster.programs("db"), ["sick"]);
}

#[test]
fn rule_7_resume_waits_for_the_migration_and_then_updates_the_dependents() {
    let file = |db_program, web_program| {
        let depends_on = [("db".to_owned(), pb::Condition::Healthy as i32)].into();
        [db(db_program), pb::Service { depends_on, ..service("web", web_program, 1) }]
    };
    let mut cluster = Cluster::with(&file("v1", "v1"));
    cluster.deploy(&file("sick", "v2")).run(5);
    assert_eq!([cluster.phase("db"), cluster.phase("web")], [Phase::Failed; 2]);

    assert_eq!(cluster.change(StackChange::Resume).run(20), NOTHING);
    cluster.finish_migration().run(60);
    assert_eq!([cluster.phase("db"), cluster.phase("web")], [Phase::Done; 2]);
}

#[test]
fn rule_7_only_a_request_for_the_old_revision_ends_the_protection() {
    let paused = updating_to("sick");

    Cluster { fails_over: true, ..paused.clone() }.assert_stays_paused();
    paused.clone().change(StackChange::Resume).assert_stays_paused();
    paused.clone().deploy(&[db("crash")]).assert_stays_paused();

    let mut restarted = paused.clone();
    restarted.change(StackChange::Stop("db".into())).run(60);
    assert_eq!(restarted.change(StackChange::Start("db".into())).run(60), ["0 +db.1 sick"]);

    let mut returned = paused;
    let first = Revision { is_rollback: true, ..Revision::clone(&returned.stack().revisions[&1]) };
    assert_eq!(returned.change(StackChange::Deploy(first)).run(60), ["0 -db.1 sick", "0 +db.1 v1"]);
    assert_eq!(returned.phase("db"), Phase::Done);
}

#[test]
fn rule_7_a_deploy_that_never_starts_does_not_return_behind_the_one_before_it() {
    let mut cluster = updating_to("hang");
    cluster.deploy(&[db("mute")]).run(5);
    for _ in 0..3 {
        fail_start(&mut cluster, None);
    }
    assert_eq!(cluster.phase("db"), Phase::Failed);
    cluster.assert_stays_paused();
}

#[test]
fn rule_8_the_slots_that_a_paused_update_has_not_reached_keep_their_revision() {
    let mut cluster = Cluster::with(&[global(db("v1"))]);
    cluster.deploy(&[global(db("sick"))]).run(5);
    cluster.crash("db.1").crash("db.2").run(60);
    assert_eq!(cluster.programs("db"), ["sick", "v1", "v1"]);
}

#[test]
fn rule_8_a_new_slot_of_a_paused_update_starts_the_old_revision_only_without_a_migration() {
    for (mounts, expected) in [("data:/data:ro", "v1"), ("data:/data", "sick")] {
        let file = |program| {
            let mut service = pb::Service { replicas_share_data: true, ..db_with(mounts, program) };
            service.update.get_or_insert_default().pause_on_failure = true;
            [service]
        };
        let mut cluster = Cluster::with(&file("v1"));
        cluster.deploy(&file("sick")).run(60);
        assert_eq!(cluster.phase("db"), Phase::Failed);

        cluster.change(StackChange::Scale("db".into(), 2)).run(5);
        assert_eq!(cluster.programs("db.2"), [expected], "{mounts}");
    }
}

#[test]
fn an_update_rolls_back_as_in_version_0_1_until_feature_level_2() {
    let mut cluster = Cluster::at_level_1(1);
    cluster.deploy(&[db("v1")]).run(60);
    let log = cluster.deploy(&[db("sick")]).run(600);
    assert_eq!(log.last().unwrap(), "3 +db.1 v1", "{log:?}");
}

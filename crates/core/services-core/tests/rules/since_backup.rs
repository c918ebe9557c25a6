//! After a restore, the marks of the agents show which data a stack has used since the backup.

use mesarch_proto::stack as pb;
use mesarch_state::{
    Command, Outcome,
    command::{ForgetVolume, Inventory, StackChange},
    model::stack::{Phase, RunState, WaitReason},
    outcome::StackError,
};
use mesarch_types::data::DataUse;

use crate::{
    agents::restore_without_agents,
    cluster::*,
    consent::{NOTHING, database, mounting, other, with_tmpfs},
    data::{db, files},
};

/// A cluster, and the marks on its two agents. The volume `b` is on the second one.
struct Machines {
    present: Cluster,
    marks: [Vec<DataUse>; 2],
}

impl Machines {
    /// Lets `db` run on each volume of `before` and then of `after`. Also returns a backup from in between.
    fn with_history(before: &str, after: &str) -> (Self, Cluster) {
        let mut machines = Self { present: Cluster::new(2), marks: Default::default() };
        machines.present.finds("a", 0, files()).finds("b", 1, files()).finds("c", 0, files());
        machines.switch_to(before);
        let backup = machines.present.clone();
        machines.switch_to(after);
        (machines, backup)
    }

    fn switch_to(&mut self, volumes: &str) {
        for volume in volumes.split_whitespace() {
            self.present.deploy(&[database(&format!("{volume}:/data"))]).run(60);
            self.mark("db", volume);
        }
    }

    fn mark(&mut self, service: &str, volume: &str) {
        self.marks[self.present.host_of(service)].push(DataUse {
            stack: SHOP.into(),
            role: SHOP.into(),
            task: self.present.task(service).spec.id.to_string(),
            volume: volume.into(),
            path: "/data".into(),
            is_writable: true,
        });
    }

    /// Attaches an agent whose tasks have all ended.
    fn attach(&self, cluster: &mut Cluster, agent: usize) {
        let inventory = Inventory { data_uses: self.marks[agent].clone(), ..Inventory::default() };
        cluster.attach(&self.present.agents[agent], inventory);
    }

    fn restore(&self, backup: Cluster, agents: &[usize]) -> Cluster {
        let incarnation = backup.state().incarnation() + 1;
        let mut cluster = restore_without_agents(backup, &self.present);
        cluster.begin_term(incarnation);
        for agent in agents {
            self.attach(&mut cluster, *agent);
        }
        cluster
    }
}

#[test]
fn rule_19_only_the_last_start_since_the_backup_needs_consent() {
    for (before, after, expected) in [
        ("a", "", ""),
        ("a", "b", "data:b"),
        ("a b", "", ""),
        ("a b", "a", "data:a"),
        ("a", "b a", ""),
        ("a", "b c", "data:c"),
    ] {
        let (machines, backup) = Machines::with_history(before, after);
        for order in [[0, 1], [1, 0]] {
            let cluster = machines.restore(backup.clone(), &order);
            assert_eq!(cluster.needs(StackChange::Resume).join(" "), expected, "{before}, {after}");
        }
    }
}

#[test]
fn rule_19_the_reports_protect_a_stack_that_the_backup_lacks() {
    let (machines, backup) = Machines::with_history("", "a b");
    let outdated = [database("a:/data")];
    let mut cluster = machines.restore(backup.clone(), &[0, 1]);
    assert_eq!(cluster.deploy_needs(&outdated), ["data:b"]);
    assert_eq!(cluster.deploy_needs(&[database("b:/data")]), NOTHING);
    assert_eq!(cluster.deploy(&outdated).deploy_needs(&outdated), NOTHING);

    let mut early = machines.restore(backup, &[0]);
    early.deploy(&outdated);
    machines.attach(&mut early, 1);
    assert_eq!(early.run(60), NOTHING);
    assert_eq!(early.waits("db"), [WaitReason::Consent]);
}

#[test]
fn rule_19_a_reported_volume_has_a_history_also_if_the_backup_lacks_its_stack() {
    for before in ["a", ""] {
        let (machines, backup) = Machines::with_history(before, "b");
        let cluster = machines.restore(backup, &[0, 1]);
        assert!(cluster.state().has_history(&"b".into()), "{before}");
        assert!(!cluster.state().has_history(&"c".into()), "{before}");
    }
}

#[test]
fn rule_19_the_deletion_of_a_volume_drops_only_its_own_reports() {
    let (machines, backup) = Machines::with_history("", "b");
    for (deleted, expected) in [("b", ""), ("c", "data:b")] {
        let mut cluster = machines.restore(backup.clone(), &[0, 1]);
        let agent = cluster.agents[1].clone();
        cluster.apply(Command::ForgetVolume(ForgetVolume { volume: deleted.into(), agent }));
        assert_eq!(cluster.deploy_needs(&[database("a:/data")]).concat(), expected, "{deleted}");
    }
}

#[test]
fn rule_19_the_reports_outlast_a_removal_and_the_next_deploy() {
    let (machines, backup) = Machines::with_history("a", "b");
    for is_late in [false, true] {
        let heard: &[usize] = if is_late { &[0] } else { &[0, 1] };
        let mut cluster = machines.restore(backup.clone(), heard);
        cluster.change(StackChange::Remove);
        if is_late {
            machines.attach(&mut cluster, 1);
        }
        cluster.run(60);

        assert_eq!(cluster.deploy_needs(&[database("a:/data")]), ["data:b"]);
        cluster.deploy(&[database("b:/data")]);
        assert_eq!(cluster.deploy_needs(&[database("a:/data")]), ["data:b"]);
    }
}

#[test]
fn rule_19_only_newer_reports_supersede_a_removal_in_the_backup() {
    for (after, newest, expected) in [("", "", ""), ("b", "b:/data", "data:b")] {
        let (mut machines, _) = Machines::with_history("a", "");
        if after.is_empty() {
            machines.present.deploy(&[database("")]).run(60);
        }
        machines.present.change(StackChange::Remove).run(60);
        let backup = machines.present.clone();
        machines.switch_to(after);

        let cluster = machines.restore(backup, &[0, 1]);
        assert_eq!(cluster.deploy_needs(&[database(newest)]), NOTHING);
        assert_eq!(cluster.deploy_needs(&[database("c:/data")]).join(" "), expected);
    }
}

#[test]
fn rule_19_the_newest_file_continues_the_data_of_an_ended_instance() {
    let (machines, backup) = Machines::with_history("a", "b");
    let mut cluster = machines.restore(backup, &[0, 1]);
    let newest = [database("b:/data")];
    assert_eq!(cluster.deploy_needs(&[database("b:/elsewhere")]), ["data:b"]);
    assert_eq!(cluster.deploy_needs(&newest), NOTHING);

    assert_eq!(cluster.deploy(&newest).run(60).len(), 1);
    assert_eq!(cluster.host_of("db"), 1);
    assert_eq!(cluster.stack().reported_uses().count(), 0);
}

#[test]
fn rule_19_the_wait_for_consent_outlasts_the_late_instance_and_the_leader() {
    let (machines, backup) = Machines::with_history("a", "b");
    let mut cluster = machines.restore(backup, &[0]);
    assert_eq!(cluster.change(StackChange::Resume).run(60), NOTHING);

    let late = &machines.present.agents[1];
    let data_uses = machines.marks[1].clone();
    cluster.attach(late, Inventory { data_uses, ..machines.present.inventory(late) });
    cluster.crash("db").begin_term(2);
    for agent in &machines.present.agents {
        cluster.attach(agent, Inventory::default());
    }
    assert_eq!(cluster.run(60), NOTHING);
    assert_eq!(cluster.waits("db"), [WaitReason::Consent]);
    assert!(cluster.reason().contains("--allow data:b"), "{}", cluster.reason());

    cluster.change(StackChange::Resume).run(60);
    assert_eq!(cluster.host_of("db"), 0);
    assert_eq!(cluster.needs(StackChange::Resume), NOTHING);
}

#[test]
fn rule_19_no_run_starts_on_the_old_data_of_a_service_that_waits_for_consent() {
    let (mut machines, _) = Machines::with_history("", "");
    let dump = mounting("a:/data", job("dump", "exit", pb::Job::default()));
    machines.present.deploy(&[database("a:/data"), dump]).run(60);
    let backup = machines.present.clone();
    machines.switch_to("b");

    for run in [StackChange::RunOnce("db".into()), StackChange::RunJob("dump".into())] {
        // The first request precedes the report of the newer data.
        let mut cluster = machines.restore(backup.clone(), &[0]);
        cluster.change(StackChange::Resume).change(run.clone());
        machines.attach(&mut cluster, 1);
        assert_eq!(cluster.run(30), NOTHING);

        let refusal = StackError::RunLacksData { stack: SHOP.into(), volume: "b".into() };
        assert_eq!(cluster.try_change(run.clone()), Outcome::Denied(refusal.into()));

        cluster.change(StackChange::Resume).run(60);
        cluster.change(run);
    }
}

#[test]
fn rule_23_a_waiting_run_fails_when_the_newest_file_drops_its_volume() {
    let yearly = pb::Job { schedule: "@yearly".into(), ..pb::Job::default() };
    let file = |mount: &str| [database(mount), mounting(mount, job("dump", "exit", yearly.clone()))];
    let (mut machines, _) = Machines::with_history("", "");
    machines.present.deploy(&file("a:/data")).run(60);
    let backup = machines.present.clone();
    machines.switch_to("b");

    for request in [StackChange::RunOnce("db".into()), StackChange::RunJob("dump".into())] {
        let mut cluster = machines.restore(backup.clone(), &[0]);
        cluster.change(StackChange::Resume).change(request);
        machines.attach(&mut cluster, 1);
        assert_eq!(cluster.run(30), NOTHING);

        let log = cluster.deploy(&file("b:/data")).run(30);
        assert!(log.len() == 1 && log[0].ends_with("+db.1 v1"), "{log:?}");
        let run = cluster.stack().services.values().find_map(|service| service.runs.last()).unwrap();
        assert_eq!(run.state, RunState::Failed);
        assert!(run.reason.contains("no longer keeps a in /data"), "{}", run.reason);
    }
}

#[test]
fn rule_19_a_consent_leaves_the_other_mounts_of_its_volume_protected() {
    let (mut machines, _) = Machines::with_history("", "");
    machines.present.deploy(&[database("a:/data c:/logs")]).run(60);
    let backup = machines.present.clone();
    machines.present.deploy(&[database("a:/data a:/export c:/logs")]).run(60);
    for (volume, path) in [("a", "/data"), ("a", "/export"), ("c", "/logs")] {
        machines.mark("db", volume);
        machines.marks[0].last_mut().unwrap().path = path.into();
    }

    let mut cluster = machines.restore(backup, &[0, 1]);
    assert_eq!(cluster.needs(StackChange::Resume), ["data:a"]);
    cluster.change(StackChange::Resume);
    assert_eq!(cluster.needs(StackChange::Resume), NOTHING);
    assert_eq!(cluster.deploy_needs(&[database("c:/logs")]), ["data:a"]);
}

#[test]
fn rule_19_a_failed_rollout_pauses_if_the_backup_lacks_a_newer_mount() {
    let (mut machines, _) = Machines::with_history("", "");
    machines.present.deploy(&[database("a:/logs")]).run(60);
    let backup = machines.present.clone();
    let newest = [database("a:/logs c:/data")];
    machines.present.deploy(&newest).run(60);
    machines.mark("db", "c");

    // The first program never starts, and the second one fails after its start.
    for program in ["mute", "hang"] {
        let mut cluster = machines.restore(backup.clone(), &[0, 1]);
        cluster.deploy(&[mounting("a:/logs c:/data", db(program))]).run(700);
        assert_eq!(cluster.phase("db"), Phase::Failed, "{program}");

        cluster.deploy(&newest).run(120);
        assert_eq!(cluster.programs("db"), ["v1"]);
    }
}

#[test]
fn rule_19_a_renamed_service_needs_consent_only_for_other_data() {
    for (volume, expected) in [("a", ""), ("b", "data:b")] {
        let (mut machines, backup) = Machines::with_history("a", "");
        machines.present.deploy(&[other(&format!("{volume}:/data"))]).run(60);
        machines.mark("other", volume);
        assert_eq!(machines.restore(backup, &[0, 1]).needs(StackChange::Resume).join(" "), expected);
    }
}

#[test]
fn rule_19_a_tmpfs_of_the_backup_needs_consent_to_cover_a_newer_anonymous_volume() {
    let mut backup = Cluster::new(2);
    backup.deploy(&[with_tmpfs("/data", database(""))]).run(60);
    let slot = backup.stack().slot_volume("db");
    let mut machines = Machines { present: backup.clone(), marks: Default::default() };
    machines.present.deploy(&[database("")]).run(60);
    machines.mark("db", slot.as_str());

    let cluster = machines.restore(backup, &[0, 1]);
    assert_eq!(cluster.needs(StackChange::Resume), [format!("data:{slot}")]);
    assert_eq!(cluster.deploy_needs(&[database("")]), NOTHING);
}

#[test]
fn rule_19_a_second_restore_keeps_the_question_of_the_first() {
    for heard in [&[0][..], &[0, 1]] {
        let (mut machines, backup) = Machines::with_history("a", "b");
        machines.present = machines.restore(backup, &[0]);
        let mut second = machines.present.change(StackChange::Resume).clone();
        for agent in heard {
            machines.attach(&mut second, *agent);
        }
        assert_eq!(machines.restore(second, &[0, 1]).needs(StackChange::Resume), ["data:b"]);
    }
}

#[test]
fn rule_19_the_reports_of_an_earlier_restore_do_not_hide_newer_data() {
    for program in ["hang", "mute"] {
        let (mut machines, backup) = Machines::with_history("a", "c");
        machines.present = machines.restore(backup, &[0, 1]);
        // The rollout does not complete, so the report of `c` stays.
        machines.present.deploy(&[mounting("c:/data d:/more", db(program))]).run(60);

        let cluster = machines.restore(machines.present.clone(), &[0, 1]);
        assert_eq!(cluster.deploy_needs(&[database("c:/data")]), ["data:d"], "{program}");
    }
}

#[test]
fn rule_19_the_marks_of_another_team_do_not_count() {
    let (mut machines, backup) = Machines::with_history("a", "b");
    machines.marks[1][0].role = "blog".into();
    assert_eq!(machines.restore(backup, &[0, 1]).needs(StackChange::Resume), NOTHING);
}

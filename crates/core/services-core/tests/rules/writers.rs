//! Data has one writer at a time, unless the file says that replicas share it. Only a report or a person
//! frees the data of a writer whose agent was removed.

use mesarch_proto::stack as pb;
use mesarch_state::{
    Command, Outcome,
    command::{ChangeStack, DetachAgent, MarkAgentGone, ReportShutdown, StackChange},
    model::{Task, stack::WaitReason},
    outcome::{OperatorError, StackError},
};
use mesarch_types::{AgentId, LaunchId, TaskState};

use crate::{
    agents::{restore, restore_without_agents},
    cluster::*,
    consent::{NOTHING, database, mounting, other, with_tmpfs},
    data::{PATH, db, shared},
};

const NFS: &str = "nfs-a:/a";
const NAME: &str = "data:nfs-a";

fn scale(replicas: u32) -> StackChange {
    StackChange::Scale("db".into(), replicas)
}

fn replicated(mounts: &str, program: &str, replicas: u32) -> pb::Service {
    mounting(mounts, service("db", program, replicas))
}

impl Cluster {
    /// Tries a change with all the consents that could matter.
    fn asks_for_the_line(&self, change: StackChange) -> bool {
        let command = ChangeStack { allow: ["data:a".to_owned()].into(), ..self.command(SHOP, change) };
        let outcome = self.clone().apply(Command::ChangeStack(command));
        matches!(outcome, Outcome::Denied(OperatorError::Stack(StackError::ReplicasWriteData { .. })))
    }

    fn mark_gone(&mut self, agent: &AgentId) -> &mut Self {
        self.apply(Command::MarkAgentGone(MarkAgentGone::of(agent.clone())));
        self
    }

    fn retire(&mut self, agent: &AgentId) -> &mut Self {
        let link = self.state().agent(agent).unwrap().link;
        self.apply(Command::DetachAgent(DetachAgent { agent: agent.clone(), link, has_left: true }));
        self
    }

    /// The report of the agent that has run a task.
    fn shutdown_of(&self, task: &Task) -> ReportShutdown {
        let number = self.agents.iter().position(|agent| *agent == task.agent).unwrap();
        ReportShutdown { agent: task.agent.clone(), nonce: [number as u8; 16], newest: task.launch }
    }

    fn receive(&mut self, report: ReportShutdown) -> &mut Self {
        self.apply(Command::ReportShutdown(report));
        self
    }

    fn resume_allowing(&mut self, name: &str) -> &mut Self {
        let resume =
            ChangeStack { allow: [name.to_owned()].into(), ..self.command(SHOP, StackChange::Resume) };
        self.apply(Command::ChangeStack(resume));
        self
    }

    /// A cluster whose agents share the host path `/srv/db`.
    fn with_shared_path() -> Self {
        let mut cluster = Self::new(3);
        for agent in 0..3 {
            cluster.finds(PATH, agent, shared());
        }
        cluster
    }

    /// A cluster whose database writes shared data on an agent that is gone, and that instance.
    fn with_abandoned_writer() -> (Self, Task) {
        let mut cluster = Self::with(&[database(NFS)]);
        let task = cluster.task("db");
        assert_eq!(cluster.mark_gone(&task.agent).run(60), NOTHING);
        (cluster, task)
    }
}

#[test]
fn a_writing_sidecar_or_a_flag_gives_a_database_no_second_replica() {
    let cluster = Cluster::with(&[database("a:/a"), other("a:/a")]);
    assert!(cluster.asks_for_the_line(scale(2)));
    assert!(
        cluster.asks_for_the_line(cluster.deployment(&[replicated("a:/a", "v1", 2), other("a:/a")], false))
    );
}

#[test]
fn only_replicated_services_that_write_data_need_the_line() {
    let pair = |mounts| replicated(mounts, "v1", 2);
    let array = pb::Service { replicas: Some(2), ..job("db", "exit", pb::Job::default()) };
    let cluster = Cluster::new(2);

    for (service, is_needed) in [
        (pair("a:/a"), true),
        (pair("/srv/db:/a"), true),
        (pair(NFS), true),
        (sharing(pair("a:/a")), false),
        (database("a:/a"), false),
        (pair("a:/a:ro"), false),
        (pair("/tmp/a:/a"), false),
        (with_tmpfs("/a", pair("")), false),
        (pb::Service { is_ephemeral: true, ..pair("a:/a") }, false),
        (global(pair("a:/a")), false),
        (mounting("a:/a", array), false),
    ] {
        let deploy = cluster.deployment(std::slice::from_ref(&service), false);
        assert_eq!(cluster.asks_for_the_line(deploy), is_needed, "{service:?}");
    }
}

#[test]
fn the_line_replaces_no_instance_and_cannot_go_while_there_are_replicas() {
    let mut cluster = Cluster::with(&[database("a:/a")]);
    assert_eq!(cluster.deploy(&[sharing(replicated("a:/a", "v1", 2))]).run(60), ["0 +db.2 v1"]);

    let without = pb::Service { replicas: None, ..database("a:/a") };
    assert!(cluster.asks_for_the_line(cluster.deployment(&[without], false)));
}

#[test]
fn new_replicas_do_not_start_the_old_writer_while_the_rollout_waits() {
    let mut cluster = Cluster::with(&[database("a:/a")]);
    let depends_on = [("migrate".to_owned(), pb::Condition::Completed as i32)].into();
    let readers = pb::Service { depends_on, ..replicated("a:/a:ro", "v2", 2) };

    cluster.deploy(&[job("migrate", "slow", pb::Job::default()), readers]).run(10);
    assert_eq!(cluster.programs("db"), ["v1"]);
    assert_eq!(cluster.waits("db"), [WaitReason::SingleWriter]);

    cluster.report(&cluster.task("migrate"), TaskState::Finished, None).run(60);
    assert_eq!(cluster.programs("db"), ["v2"; 2]);
}

#[test]
fn replicas_from_level_1_are_repaired_until_a_deploy_or_scaling_up_asks_for_the_line() {
    let file = [replicated("a:/a", "v1", 3)];
    let mut cluster = Cluster::at_level_1(3);
    cluster.deploy(&file).run(60);
    cluster.raise_level();

    assert_eq!(cluster.run(60), NOTHING);
    cluster.crash("db.2").run(60);
    assert_eq!(cluster.programs("db"), ["v1"; 3]);
    assert!(cluster.asks_for_the_line(cluster.deployment(&file, false)));
    assert!(cluster.asks_for_the_line(scale(4)));
    assert!(!cluster.asks_for_the_line(StackChange::Resume));

    cluster.change(scale(2)).change(StackChange::Stop("db".into())).run(60);
    cluster.change(StackChange::Start("db".into())).run(60);
    assert_eq!(cluster.programs("db"), ["v1"; 2]);

    cluster.change(scale(1)).run(60);
    assert!(!cluster.stack().services["db"].has_replicas_of_level_1);
}

#[test]
fn a_single_replica_from_level_1_is_a_single_writer() {
    let mut cluster = Cluster::at_level_1(2);
    cluster.deploy(&[database(NFS)]).run(60);
    cluster.raise_level();

    let agent = cluster.task("db").agent;
    assert_eq!(cluster.mark_gone(&agent).run(60), NOTHING);
}

#[test]
fn an_ephemeral_service_on_shared_data_is_a_single_writer_only_with_one_replica() {
    for (replicas, is_single) in [(1, true), (2, false)] {
        let backup = mounting("/srv/db:/a", service("backup", "v1", replicas));
        let mut cluster = Cluster::with_shared_path();
        // Only the survey for a service that is not ephemeral finds that the path is shared.
        cluster.deploy(&[database("/srv/db:/a")]).run(60);
        cluster.deploy(&[pb::Service { is_ephemeral: true, ..backup }]).run(60);
        assert_eq!(cluster.tasks("backup").len(), replicas as usize);

        let writers = cluster.state().writers_on(&cluster.task("backup").agent, cluster.simulation.now);
        assert_eq!(writers.iter().any(|writer| writer.service == "backup"), is_single);
    }
}

#[test]
fn the_successor_of_an_abandoned_writer_waits_for_the_report() {
    let (mut cluster, task) = Cluster::with_abandoned_writer();
    assert_eq!(cluster.waits("db"), [WaitReason::AbandonedWriter]);
    assert!(
        cluster.reason().contains("`mesarch stack resume shop --allow data:nfs-a`"),
        "{}",
        cluster.reason()
    );

    assert_eq!(cluster.receive(cluster.shutdown_of(&task)).run(60), ["0 +db.1 v1"]);
    assert_eq!(cluster.state().abandoned_writers().count(), 0);
}

#[test]
fn a_report_counts_only_from_that_agent_for_that_launch_and_in_time() {
    let (gone, task) = Cluster::with_abandoned_writer();
    let mut retired = Cluster::with(&[database(NFS)]);
    retired.retire(&task.agent).run(60);
    let right = gone.shutdown_of(&task);

    for wrong in [
        ReportShutdown { agent: "other".into(), ..right.clone() },
        ReportShutdown { nonce: [9; 16], ..right.clone() },
        ReportShutdown { newest: LaunchId::default(), ..right.clone() },
    ] {
        for cluster in [&gone, &retired] {
            assert!(!cluster.state().awaits_report(&wrong, cluster.simulation.now));
            assert_eq!(cluster.clone().receive(wrong.clone()).run(60), NOTHING, "{wrong:?}");
        }
    }
    assert!(
        [&gone, &retired].iter().all(|cluster| cluster.state().awaits_report(&right, cluster.simulation.now))
    );

    let mut late = gone;
    late.run(540);
    assert_eq!(late.receive(right).run(60), NOTHING);
}

#[test]
fn only_a_resume_that_names_the_data_frees_it() {
    let (mut cluster, _) = Cluster::with_abandoned_writer();
    let deploy = cluster.command(SHOP, cluster.deployment(&[database(NFS)], false));
    cluster.apply(Command::ChangeStack(ChangeStack { allow: [NAME.to_owned()].into(), ..deploy }));
    assert_eq!(cluster.resume_allowing("data:other").run(3600), NOTHING);

    assert_eq!(cluster.resume_allowing(NAME).run(60), ["0 +db.1 v1"]);
}

#[test]
fn a_removal_that_names_the_data_frees_it() {
    let mut cluster = Cluster::with(&[database(NFS)]);
    let agent = cluster.task("db").agent;
    cluster.apply(Command::MarkAgentGone(MarkAgentGone { agent, allow: [NAME.to_owned()].into() }));
    assert_eq!(cluster.run(60), ["1 +db.1 v1"]);
}

#[test]
fn the_wait_outlasts_the_slot_the_service_the_stack_and_the_name_of_the_volume() {
    let (mut cluster, _) = Cluster::with_abandoned_writer();
    cluster.change(scale(0)).run(60);
    assert_eq!(cluster.change(scale(1)).run(60), NOTHING);
    assert_eq!(cluster.deploy(&[other(NFS)]).run(60), NOTHING);

    cluster.change(StackChange::Remove).run(60);
    assert!(cluster.state().stack(SHOP).is_none());
    assert_eq!(cluster.deploy(&[database("nfs-b:/a")]).run(60), NOTHING);
    assert_eq!(cluster.resume_allowing("data:nfs-b").run(60), ["0 +db.1 v1"]);
}

#[test]
fn an_abandoned_writer_blocks_the_paths_above_and_below_its_own() {
    let mut cluster = Cluster::with_shared_path();
    cluster.deploy(&[database("/srv/db:/a")]).run(60);
    let agent = cluster.task("db").agent;
    cluster.mark_gone(&agent).run(60);

    for (path, is_blocked) in [("/srv", true), ("/srv/db/wal", true), ("/srv/db2", false)] {
        let mut cluster = cluster.clone();
        cluster.deploy(&[database(&format!("{path}:/a"))]).run(60);
        assert_eq!(cluster.waits("db") == [WaitReason::AbandonedWriter], is_blocked, "{path}");
    }
}

#[test]
fn readers_jobs_and_writers_of_other_data_do_not_wait() {
    let (cluster, _) = Cluster::with_abandoned_writer();
    for added in
        [other("nfs-a:/a:ro"), other("b:/a"), mounting(NFS, job("other", "slow", pb::Job::default()))]
    {
        let mut cluster = cluster.clone();
        cluster.deploy(&[database(NFS), added]).run(5);
        assert_eq!(cluster.tasks("other").len(), 1);
    }
}

#[test]
fn replace_after_ends_the_wait_and_counts_from_the_silence() {
    let mut cluster = Cluster::with(&[pb::Service { replace_after_ms: Some(30_000), ..database(NFS) }]);
    let agent = cluster.task("db").agent;
    cluster.silence(&agent, false).run(10);

    assert_eq!(cluster.mark_gone(&agent).run(60), ["15 +db.1 v1"]);
    assert_eq!(cluster.state().abandoned_writers().count(), 0);
}

#[test]
fn the_replace_after_of_a_sidecar_does_not_free_the_data_for_the_database() {
    let mut cluster = Cluster::new(1);
    cluster.deploy(&[database(NFS), pb::Service { replace_after_ms: Some(5000), ..other(NFS) }]).run(60);
    cluster.add_agent();

    let agent = cluster.task("db").agent;
    assert_eq!(cluster.mark_gone(&agent).run(600), ["5 +other.1 v1"]);
}

#[test]
fn only_the_single_writer_of_shared_data_leaves_a_record() {
    let replaced = pb::Service { replace_after_ms: Some(0), ..database(NFS) };
    let declared = pb::Service { replicas_share_data: true, ..database(NFS) };
    let job = mounting(NFS, job("db", "slow", pb::Job::default()));

    for service in [replaced, declared, job, global(database(NFS)), database("nfs-a:/a:ro"), database("a:/a")]
    {
        let mut cluster = Cluster::new(2);
        cluster.deploy(std::slice::from_ref(&service)).run(5);
        let agent = cluster.task("db").agent;
        assert_eq!(cluster.mark_gone(&agent).state().abandoned_writers().count(), 0, "{service:?}");
    }
}

#[test]
fn the_removal_of_an_empty_agent_delays_no_new_writer() {
    let mut cluster = Cluster::new(3);
    let [first, second, _] = &cluster.agents.clone()[..] else { unreachable!() };
    cluster.mark_gone(first).retire(second);
    assert_eq!(cluster.deploy(&[database(NFS)]).run(60), ["0 +db.1 v1"]);
}

#[test]
fn the_writer_of_a_retired_agent_is_unreachable_until_the_report() {
    let mut cluster = Cluster::with(&[database(NFS), service("web", "v1", 3)]);
    let task = cluster.task("db");
    let log = cluster.retire(&task.agent).run(3600);
    assert!(matches!(&log[..], [only] if only.contains("+web")), "{log:?}");
    assert_eq!(cluster.waits("db"), [WaitReason::Unreachable]);
    assert!(cluster.reason().contains("--allow data:nfs-a`"), "{}", cluster.reason());

    assert_eq!(cluster.receive(cluster.shutdown_of(&task)).run(60), ["0 +db.1 v1"]);
}

#[test]
fn only_the_writing_services_of_a_retired_agent_wait_for_a_report_and_only_from_level_2() {
    let job = mounting(NFS, job("db", "slow", pb::Job::default()));
    for (mut cluster, service, waits) in [
        (Cluster::new(1), database(NFS), true),
        (Cluster::new(1), database("nfs-a:/a:ro"), false),
        (Cluster::new(1), job, false),
        (Cluster::at_level_1(1), database(NFS), false),
    ] {
        cluster.deploy(std::slice::from_ref(&service)).run(5);
        let task = cluster.task("db");
        cluster.retire(&task.agent);

        let report = cluster.shutdown_of(&task);
        assert_eq!(cluster.state().awaits_report(&report, cluster.simulation.now), waits, "{service:?}");
        let away = cluster.state().unreachable_agent(&task.agent).unwrap();
        assert_eq!(away.tasks.len(), usize::from(waits), "{service:?}");
    }
}

#[test]
fn a_writer_of_local_data_that_outlives_the_removal_of_its_agent_gets_no_successor() {
    let mut cluster = Cluster::with(&[database("a:/a")]);
    let task = cluster.task("db");
    let inventory = cluster.inventory(&task.agent);
    cluster.retire(&task.agent).run(60);

    cluster.attach(&task.agent, inventory);
    cluster.run(60);
    assert_eq!(cluster.task("db").spec.id, task.spec.id);
}

#[test]
fn a_writer_that_the_backup_lacks_blocks_its_data_too() {
    let backup = Cluster::with(&[database(NFS)]);
    let mut present = backup.clone();
    present.deploy(&[mounting(NFS, db("v2"))]).run(60);

    let mut cluster = restore(backup, &present);
    cluster.mark_gone(&present.task("db").agent);
    assert_eq!(cluster.change(StackChange::Resume).run(600), NOTHING);
    assert_eq!(cluster.waits("db"), [WaitReason::AbandonedWriter]);
}

#[test]
fn an_instance_that_the_backup_lacks_leaves_a_record_only_as_the_single_writer_of_shared_data() {
    let declared = pb::Service { replicas_share_data: true, ..database(NFS) };
    let job = mounting(NFS, job("db", "slow", pb::Job::default()));

    for (service, records) in [
        (database(NFS), 1),
        (declared, 0),
        (job, 0),
        (global(database(NFS)), 0),
        (database("nfs-a:/a:ro"), 0),
        (database("a:/a"), 0),
    ] {
        // The backup has the definition, but no instance.
        let mut backup = Cluster::new(1);
        backup.deploy(std::slice::from_ref(&service));
        let mut present = backup.clone();
        present.run(5);

        let mut cluster = restore(backup, &present);
        cluster.mark_gone(&present.task("db").agent);
        assert_eq!(cluster.state().abandoned_writers().count(), records, "{service:?}");
    }
}

#[test]
fn after_a_restore_a_writer_may_be_on_any_agent_that_has_not_answered() {
    let backup = Cluster::with(&[database(NFS)]);
    let first = backup.task("db").agent;
    let mut present = backup.clone();
    present.drain(&first).run(60);
    let second = present.task("db").agent;

    for (lost, blocks) in [(&second, true), (&first, false)] {
        let mut cluster = restore_without_agents(backup.clone(), &present);
        for agent in present.agents.iter().filter(|agent| *agent != lost) {
            cluster.attach(agent, present.inventory(agent));
        }

        // The first agent only has the instance in the backup.
        let writers = cluster.state().writers_on(lost, cluster.simulation.now);
        assert_eq!(writers.iter().any(|writer| writer.launch == LaunchId::default()), blocks);
        cluster.mark_gone(lost).change(StackChange::Resume).run(600);
        assert_eq!(cluster.waits("db"), [WaitReason::AbandonedWriter]);
    }
}

#[test]
fn after_a_restore_only_a_reported_instance_shows_that_the_writer_is_on_no_other_agent() {
    let present = Cluster::with(&[database(NFS)]);
    let own = present.task("db").agent;
    let lost = present.agents.iter().find(|agent| **agent != own).unwrap();

    let mut cluster = restore_without_agents(present.clone(), &present);
    assert_eq!(cluster.clone().mark_gone(lost).state().abandoned_writers().count(), 1);

    cluster.attach(&own, present.inventory(&own));
    assert_eq!(cluster.mark_gone(lost).state().abandoned_writers().count(), 0);
}

#[test]
fn at_level_1_the_successor_waits_for_the_grace_period() {
    let mut cluster = Cluster::at_level_1(2);
    cluster.deploy(&[database(NFS)]).run(60);
    let agent = cluster.task("db").agent;
    assert_eq!(cluster.mark_gone(&agent).run(60), ["5 +db.1 v1"]);
}

#[test]
fn at_level_1_only_a_single_writer_on_a_removed_agent_gets_a_grace_period() {
    let mut crashed = Cluster::at_level_1(2);
    crashed.deploy(&[database(NFS)]).run(60);
    assert_eq!(crashed.crash("db").run(60), ["1 +db.1 v1"]);

    for service in [replicated(NFS, "v1", 2), pb::Service { is_ephemeral: true, ..database("a:/a") }] {
        let mut cluster = Cluster::at_level_1(2);
        cluster.deploy(std::slice::from_ref(&service)).run(60);
        let agent = cluster.task("db.1").agent;
        assert_eq!(cluster.mark_gone(&agent).run(60), ["1 +db.1 v1"], "{service:?}");
    }
}

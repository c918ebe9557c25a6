//! A request names the data that it takes from a service, leaves without a user, or lets a further service
//! write.

use mesarch_proto::stack as pb;
use mesarch_services_core::{Finding, compile, framework_spec, replica_warnings};
use mesarch_state::{
    Command, Outcome,
    command::{ChangeStack, StackChange},
    model::stack::{Consent, Phase, Revision, WaitReason},
};
use mesarch_types::TaskState;
use serde_json::{Value, json};

use crate::{
    agents::{in_rack, restore, restore_without_agents},
    cluster::*,
    data::{db, files},
};

pub(crate) const NOTHING: [&str; 0] = [];

/// Adds mounts in the short form of Compose. The volumes `nfs-…` are the same directory of a server.
pub(crate) fn mounting(mounts: &str, service: pb::Service) -> pb::Service {
    in_docker(service, mounts.split_whitespace().map(volume).collect())
}

fn volume(mount: &str) -> Value {
    let parts: Vec<_> = mount.split(':').collect();
    let mode = if mount.ends_with(":ro") { "RO" } else { "RW" };
    if mount.starts_with('/') {
        return json!({"mode": mode, "container_path": parts[1], "host_path": parts[0]});
    }

    let mut named = json!({"name": parts[0]});
    if mount.starts_with("nfs-") {
        let options = json!([{"key": "type", "value": "nfs"}, {"key": "device", "value": "nas:/db"}]);
        named["driver_options"] = json!({"parameter": options});
    }
    json!({"mode": mode, "container_path": parts[1], "source": {"docker_volume": named}})
}

pub(crate) fn database(mounts: &str) -> pb::Service {
    mounting(mounts, db("v1"))
}

pub(crate) fn other(mounts: &str) -> pb::Service {
    mounting(mounts, service("other", "v1", 1))
}

fn scale(replicas: u32) -> StackChange {
    StackChange::Scale("db".into(), replicas)
}

impl Cluster {
    /// Like [`Cluster::with`], at feature level 1.
    fn at_level_1_with(services: &[pb::Service]) -> Self {
        let mut cluster = Self::at_level_1(3);
        cluster.deploy(services).run(60);
        cluster
    }

    pub(crate) fn needs(&self, change: StackChange) -> Vec<String> {
        self.command(SHOP, change).allow.into_iter().collect()
    }

    pub(crate) fn deploy_needs(&self, services: &[pb::Service]) -> Vec<String> {
        self.needs(self.deployment(services, false))
    }

    /// Makes a change, and returns its warnings.
    pub(crate) fn warnings_of(&mut self, change: StackChange) -> String {
        let before = self.state().clone();
        replica_warnings(&before, self.change(change).state(), SHOP).concat()
    }

    fn second_stack_needs(&self, role: &str, mounts: &str) -> Vec<Consent> {
        self.missing_consents(&ChangeStack { allow: [].into(), ..self.second_stack(role, mounts) })
    }

    fn second_stack(&self, role: &str, mounts: &str) -> ChangeStack {
        let services = compile(&[database(mounts)], |_, _| Ok(())).unwrap();
        let create = StackChange::Create {
            framework: framework_spec("stag", &role.into(), "nobody"),
            revision: Revision { services, ..Revision::default() },
            is_detached_run: false,
        };
        self.command("stag", create)
    }
}

#[test]
fn a_week_of_normal_work_needs_no_consent() {
    let file = |image: &str, program: &str, replicas: u32| {
        let mut services = [
            mounting("data:/data", db(program)),
            sharing(mounting("uploads:/uploads", service("web", program, replicas))),
            mounting("uploads:/uploads", job("migrate", "exit", pb::Job::default())),
            mounting("data:/data:ro", job("backup", "exit", pb::Job::default())),
        ];
        for task in services.iter_mut().flat_map(|service| &mut service.task) {
            task.container.as_mut().unwrap().docker.as_mut().unwrap().image = image.into();
        }
        services
    };
    let mut cluster = Cluster::new(0);
    cluster.add_agent_with("cpus:16;mem:4096");

    for (services, phase) in [
        (&file("app:1", "v1", 2)[..2], Phase::Done),
        (&file("app:2", "v1", 2)[..], Phase::Done),
        (&file("app:2", "v2", 3)[..], Phase::Done),
        (&file("app:3", "crash", 3)[..], Phase::Failed),
        (&file("app:2", "v2", 3)[..2], Phase::Done),
    ] {
        assert_eq!(cluster.deploy_needs(services), NOTHING);
        cluster.deploy(services).run(300);
        assert_eq!(cluster.phase("db"), phase);
    }
    for change in [
        StackChange::Scale("web".into(), 4),
        StackChange::Scale("web".into(), 0),
        StackChange::Scale("web".into(), 3),
        StackChange::Stop("web".into()),
        StackChange::Start("web".into()),
        scale(0),
        scale(1),
        StackChange::RunOnce("db".into()),
        StackChange::Resume,
    ] {
        assert_eq!(cluster.needs(change.clone()), NOTHING);
        cluster.change(change).run(60);
    }
}

#[test]
fn a_new_mount_inside_of_data_needs_consent_once() {
    let mut cluster = Cluster::with(&[database("a:/a")]);
    assert_eq!(cluster.deploy_needs(&[database("a:/a b:/ab")]), NOTHING);

    let nested = [database("a:/a b:/a/b")];
    assert_eq!(cluster.deploy_needs(&nested), ["data:a"]);
    cluster.deploy(&nested).run(60);
    assert_eq!(cluster.deploy_needs(&nested), NOTHING);
}

#[test]
fn a_new_mount_inside_of_data_needs_consent_also_after_a_rename_or_a_removal() {
    let running = Cluster::with(&[with_tmpfs("/a/tmp", database("a:/a"))]);
    let mut removed = running.clone();
    removed.change(StackChange::Remove).run(60);

    for cluster in [running, removed] {
        for named in [database, other] {
            assert_eq!(cluster.deploy_needs(&[with_tmpfs("/a/tmp", named("a:/a"))]), NOTHING);
            assert_eq!(cluster.deploy_needs(&[named("a:/a b:/a/b")]), ["data:a"]);
        }
    }
}

#[test]
fn a_global_service_does_not_take_over_the_data_of_one_agent() {
    let cluster = Cluster::with(&[database("a:/a")]);
    let global = pb::Service { is_global: true, replicas: None, ..other("a:/a") };
    assert_eq!(cluster.deploy_needs(&[other("a:/a")]), NOTHING);
    assert_eq!(cluster.deploy_needs(&[global]), ["data:a"]);
}

#[test]
fn two_requests_at_once_do_not_add_up_to_a_second_writer() {
    let mut cluster = Cluster::with(&[database("a:/a:ro")]);
    let late = cluster.command(SHOP, cluster.deployment(&[database("a:/a")], false));

    let first = cluster.second_stack(SHOP, "a:/a");
    assert!(matches!(cluster.apply(Command::ChangeStack(first)), Outcome::StackChanged(_)));
    assert!(matches!(cluster.apply(Command::ChangeStack(late)), Outcome::Denied(_)));
}

#[test]
fn a_first_deploy_shares_a_new_volume_without_consent_but_not_an_external_one() {
    let own = [database("a:/a"), other("a:/a")];
    let external = own.clone().map(|service| pb::Service { external_volumes: vec!["a".into()], ..service });

    let cluster = Cluster::new(1);
    assert_eq!(cluster.deploy_needs(&own), NOTHING);
    assert_eq!(cluster.deploy_needs(&external), ["data:a"]);
}

#[test]
fn each_further_service_needs_consent_whatever_the_data_has_already() {
    let third = || mounting("a:/a", service("third", "v1", 1));
    let migrate = || mounting("a:/a", job("migrate", "exit", pb::Job::default()));
    let pair = || sharing(mounting("a:/a", service("db", "v1", 2)));

    for (old, added, expected) in [
        (vec![database("a:/a"), other("a:/a")], third(), "data:a"),
        (vec![database("a:/a"), other("a:/a")], migrate(), "data:a"),
        (vec![pair()], third(), "data:a"),
        (vec![pair()], migrate(), ""),
    ] {
        let new = [&old[..], &[added]].concat();
        assert_eq!(Cluster::with(&old).deploy_needs(&new).concat(), expected, "{new:?}");
    }
}

#[test]
fn a_global_service_or_a_job_with_several_tasks_takes_over_shared_data_only_with_consent() {
    let array = pb::Service { replicas: Some(2), ..job("other", "exit", pb::Job::default()) };
    let running = Cluster::with(&[database("nfs-a:/a")]);
    let mut removed = running.clone();
    removed.change(StackChange::Remove).run(60);

    for cluster in [running, removed] {
        for successor in [global(other("nfs-a:/a")), mounting("nfs-a:/a", array.clone())] {
            let file = [successor];
            assert_eq!(cluster.deploy_needs(&file), ["data:nfs-a"]);
            assert_eq!(cluster.clone().deploy(&file).deploy_needs(&file), NOTHING);
        }
    }

    let mut with_job = Cluster::with(&[mounting("a:/a", job("db", "exit", pb::Job::default()))]);
    assert_eq!(with_job.needs(scale(2)), ["data:a"]);
    assert_eq!(with_job.change(scale(2)).needs(scale(3)), NOTHING);
}

#[test]
fn a_removed_stack_returns_beside_the_stack_that_has_taken_its_data_only_with_consent() {
    let mut cluster = Cluster::with(&[database("a:/a")]);
    cluster.change(StackChange::Remove).run(60);
    cluster.apply(Command::ChangeStack(cluster.second_stack(SHOP, "a:/a")));
    assert_eq!(cluster.deploy_needs(&[database("a:/a")]), ["data:a"]);
}

#[test]
fn at_level_1_only_the_second_replica_needs_consent() {
    let mut cluster = Cluster::at_level_1_with(&[database("a:/a")]);
    for (replicas, is_second) in [(0, false), (2, true), (3, false), (1, false), (2, true)] {
        assert_eq!(cluster.needs(scale(replicas)) == ["data:a"], is_second, "{replicas}");
        cluster.change(scale(replicas)).run(60);
    }
}

#[test]
fn at_level_1_only_the_first_job_and_the_second_service_need_consent() {
    let writer = |name| mounting("a:/a", service(name, "v1", 1));
    let writing_job = |name| mounting("a:/a", job(name, "exit", pb::Job::default()));

    for (old, added, expected) in [
        (vec![writer("db")], writing_job("backup"), "data:a"),
        (vec![writer("db"), writing_job("backup")], writing_job("migrate"), ""),
        (vec![writer("db"), writing_job("backup")], writer("other"), "data:a"),
        (vec![writer("db"), writer("other")], writer("third"), ""),
    ] {
        let new = [&old[..], &[added]].concat();
        assert_eq!(Cluster::at_level_1_with(&old).deploy_needs(&new).concat(), expected, "{new:?}");
    }
}

#[test]
fn at_level_1_a_writer_counts_for_other_stacks_until_it_has_ended() {
    let slow = pb::Service { shutdown_delay_ms: Some(20_000), ..database("a:/a") };
    for change in [scale(0), StackChange::Remove] {
        let mut cluster = Cluster::at_level_1_with(std::slice::from_ref(&slow));
        assert_eq!(cluster.change(change).second_stack_needs(SHOP, "a:/a").len(), 1);

        cluster.run(60);
        assert_eq!(cluster.second_stack_needs(SHOP, "a:/a"), []);
    }
}

#[test]
fn at_level_1_further_replicas_count_with_the_revision_that_they_may_start() {
    let reader = |program, replicas| mounting("a:/a:ro", service("db", program, replicas));
    let mut cluster = Cluster::at_level_1_with(&[database("a:/a")]);
    assert_eq!(cluster.deploy_needs(&[reader("v2", 2)]), ["data:a"]);
    assert_eq!(cluster.deploy_needs(&[reader("v2", 1), other("a:/a")]), NOTHING);

    // The new slots of a paused update start the last completed revision.
    let mut paused = reader("crash", 1);
    paused.update.get_or_insert_default().pause_on_failure = true;
    cluster.deploy(&[paused]).run(300);
    assert_eq!(cluster.phase("db"), Phase::Failed);
    assert_eq!(cluster.needs(scale(2)), ["data:a"]);
}

#[test]
fn at_level_1_a_backup_does_not_bring_back_a_second_writer() {
    let backup = Cluster::at_level_1_with(&[mounting("a:/a", service("db", "v1", 2))]);
    // Without a running writer, only the backup tells the number of replicas.
    for (replicas, expected) in [(2, ""), (1, "data:a"), (0, "")] {
        let mut present = backup.clone();
        present.change(scale(replicas)).run(60);
        let mut cluster = restore(backup.clone(), &present);
        cluster.run(60);
        assert_eq!(cluster.needs(StackChange::Resume).concat(), expected, "{replicas}");
    }
}

#[test]
fn an_edit_needs_consent_once_for_the_data_that_it_puts_at_risk() {
    let same = || database("a:/a b:/b");
    let backup = |mounts| mounting(mounts, job("backup", "exit", pb::Job::default()));
    let cluster = Cluster::with(&[same()]);
    for (services, expected) in [
        (vec![database("a:/a/ b:/b c:/c")], ""),
        (vec![database("c:/a b:/b")], "data:a"),
        (vec![database("b:/b")], "data:a"),
        (vec![database("a:/c b:/b")], "data:a"),
        (vec![database("a:/b b:/a")], "data:a data:b"),
        (vec![database("b:/b"), other("a:/a")], "data:a"),
        (vec![pb::Service { is_ephemeral: true, ..same() }], "data:a data:b"),
        (vec![sharing(pb::Service { replicas: Some(2), ..same() })], ""),
        (vec![same(), mounting("a:/a", service("other", "v1", 0))], "data:a"),
        (vec![other("a:/a b:/b")], ""),
        (vec![other("a:/c b:/b")], "data:a"),
        (vec![other("b:/b"), backup("a:/a:ro")], "data:a"),
        (vec![same(), other("a:/a:ro")], ""),
        (vec![same(), other("a:/a")], "data:a"),
        (vec![same(), backup("a:/a")], "data:a"),
    ] {
        assert_eq!(cluster.deploy_needs(&services).join(" "), expected, "{services:?}");
        assert_eq!(cluster.clone().deploy(&services).deploy_needs(&services), NOTHING);
    }
}

#[test]
fn a_reader_becomes_the_writer_only_after_the_former_one_has_ended() {
    let slow = |mounts| pb::Service { shutdown_delay_ms: Some(20_000), ..database(mounts) };
    let mut cluster = Cluster::with(&[slow("a:/a"), other("a:/a:ro")]);
    assert_eq!(cluster.deploy_needs(&[slow("a:/a"), other("a:/a")]), ["data:a"]);

    let log = cluster.deploy(&[slow("a:/a:ro"), other("a:/a")]).run(120);
    let position = |line: &str| log.iter().position(|own| own.ends_with(line)).unwrap();
    assert!(position("-db.1 v1") < position("+other.1 v1"), "{log:?}");
}

#[test]
fn a_repair_does_not_return_to_data_that_another_service_has_taken_over() {
    let pair = |mounts, program| sharing(mounting(mounts, service("db", program, 2)));
    let mut cluster = Cluster::with(&[pair("a:/a", "v1")]);
    // The rollout stays in the first slot.
    cluster.deploy(&[pair("a:/a:ro b:/b", "mute"), other("a:/a")]).run(10);
    assert_eq!(cluster.programs("db.2"), ["v1"]);

    cluster.crash("db.2").run(10);
    assert_eq!(cluster.programs("other"), ["v1"]);
    assert_eq!(cluster.programs("db.2"), NOTHING);
}

#[test]
fn a_repair_returns_to_old_data_only_if_no_other_service_waits_to_write_it() {
    let pair = |mounts, program| sharing(mounting(mounts, service("db", program, 2)));
    for (mount, repairs) in [("a:/a", 0), ("c:/a", 1)] {
        let mut cluster = Cluster::with(&[pair("a:/a", "v1")]);
        // The rollout stays in the first slot, and no agent is in rack 3.
        cluster.deploy(&[pair("a:/a:ro b:/b", "mute"), in_rack("3", other(mount))]).run(10);

        cluster.crash("db.2").run(10);
        assert_eq!(cluster.programs("db.2"), vec!["v1"; repairs], "{mount}");
    }
}

#[test]
fn a_repair_does_not_return_to_old_data_that_the_update_of_another_service_is_about_to_write() {
    let pair = |mounts, program| sharing(mounting(mounts, service("db", program, 2)));
    let mut cluster = Cluster::with(&[pair("a:/a", "v1"), other("")]);
    // The rollout stays in the first slot, and no agent is in rack 3.
    cluster.deploy(&[pair("a:/a:ro b:/b", "mute"), in_rack("3", other("a:/a"))]).run(10);

    cluster.crash("db.2").run(10);
    assert_eq!(cluster.programs("db.2"), NOTHING);
}

#[test]
fn a_cancelled_rollout_does_not_return_to_data_that_another_service_has_taken_over() {
    let mut cluster = Cluster::with(&[database("a:/a")]);
    let depends_on = [("migrate".to_owned(), pb::Condition::Completed as i32)].into();
    let moved = pb::Service { depends_on, ..database("b:/a") };
    cluster.deploy(&[job("migrate", "slow", pb::Job::default()), moved, other("a:/a")]).run(10);
    cluster.crash("db").run(30);
    assert_eq!(cluster.programs("other"), ["v1"]);

    cluster.crash("migrate").run(60);
    assert_eq!(cluster.phase("db"), Phase::Failed);
    assert_eq!(cluster.programs("db"), NOTHING);
}

#[test]
fn an_earlier_writer_returns_only_after_the_present_one_has_become_a_reader() {
    let slow = |mounts| pb::Service { shutdown_delay_ms: Some(20_000), ..database(mounts) };
    let mut cluster = Cluster::with(&[slow("a:/a"), mounting("a:/a", service("other", "v1", 0))]);

    let log = cluster.deploy(&[slow("a:/a:ro"), other("a:/a")]).run(120);
    let position = |line: &str| log.iter().position(|own| own.ends_with(line)).unwrap();
    assert!(position("-db.1 v1") < position("+other.1 v1"), "{log:?}");
}

#[test]
fn a_writer_of_another_stack_needs_consent_and_learns_no_names_of_other_teams() {
    let cluster = Cluster::with(&[database("a:/a /srv/db:/b nfs-shop:/c")]);
    for (mounts, expected) in [
        ("a:/a", "data:a"),
        ("/srv/db/:/a", "data:stag:/srv/db"),
        ("/srv/db/wal:/a", "data:stag:/srv/db/wal"),
        ("/srv:/a", "data:stag:/srv"),
        ("nfs-stag:/a", "data:nfs-stag"),
    ] {
        for role in [SHOP, "blog"] {
            let consent = cluster.second_stack_needs(role, mounts).remove(0);
            assert_eq!(consent.name, expected);
            assert_eq!(consent.reason.contains(SHOP), role == SHOP, "{consent:?}");
        }
    }
    assert!(cluster.second_stack_needs(SHOP, "a:/a:ro /srv/db2:/b").is_empty());
}

#[test]
fn anonymous_volumes_and_data_without_a_record_need_consent_too() {
    let mut anonymous = Cluster::with(&[mounting("", db("mute"))]);
    anonymous.start_with_image_volume();
    assert_eq!(
        anonymous.deploy_needs(&[other("")]),
        [format!("data:{}", anonymous.stack().slot_volume("db"))]
    );

    let everywhere = Cluster::with(&[global(database("a:/a"))]);
    assert_eq!(everywhere.deploy_needs(&[global(database("b:/a"))]), ["data:a"]);

    let remote = Cluster::with(&[database("nfs-a:/a")]);
    assert_eq!(remote.deploy_needs(&[database("nfs-a:/a"), other("nfs-a:/a")]), ["data:nfs-a"]);
    assert_eq!(remote.deploy_needs(&[database("")]), ["data:nfs-a"]);
}

#[test]
fn the_removal_of_a_stack_gives_no_consent_for_its_next_deploy() {
    let mut cluster = Cluster::with(&[database("old:/a")]);
    cluster.deploy(&[database("a:/a")]).run(60);
    cluster.change(StackChange::Remove).run(60);

    assert_eq!(cluster.deploy_needs(&[database("a:/a")]), NOTHING);
    assert_eq!(cluster.deploy_needs(&[database("a:/a"), other("a:/a")]), ["data:a"]);
    let renamed = [database("b:/a")];
    assert_eq!(cluster.deploy_needs(&renamed), ["data:a"]);
    assert_eq!(cluster.deploy(&renamed).deploy_needs(&renamed), NOTHING);
}

#[test]
fn an_automatic_rollback_drops_a_new_mount_but_does_not_switch_to_other_data() {
    let mut cluster = Cluster::with(&[database("a:/a")]);
    cluster.deploy(&[rolling_back(mounting("a:/a b:/b", db("sick")))]).run(700);
    assert_eq!(cluster.phase("db"), Phase::RolledBack);

    let log = cluster.deploy(&[rolling_back(mounting("c:/a", db("sick")))]).run(700);
    assert_eq!(cluster.phase("db"), Phase::Failed);
    assert!(!log.iter().any(|line| line.ends_with("+db.1 v1")), "{log:?}");
    assert_eq!(cluster.needs(StackChange::Resume), NOTHING);
    assert_eq!(cluster.deploy_needs(&[database("a:/a")]), ["data:c"]);
}

#[test]
fn a_failed_rollout_does_not_switch_to_the_data_of_an_unfinished_one() {
    // The second replica has no agent, so only the first slot completes.
    let pair = sharing(pb::Service { max_replicas_per_node: 1, ..service("db", "v1", 2) });
    let mut cluster = Cluster::new(1);
    cluster.deploy(&[mounting("a:/a", pair)]).run(60);

    let log = cluster.deploy(&[rolling_back(mounting("b:/a", db("crash")))]).run(1500);
    assert_eq!(cluster.phase("db"), Phase::Failed);
    assert!(log.iter().any(|line| line.ends_with("+db.1 crash")), "{log:?}");
    assert!(!log.iter().any(|line| line.ends_with("+db.1 v1")), "{log:?}");
}

#[test]
fn a_repair_in_a_rollout_does_not_return_to_data_that_the_service_gives_up() {
    for (mounts, repaired) in [("a:/a", "v1"), ("b:/a", "hang")] {
        let mut cluster = Cluster::with(&[sharing(mounting("a:/a", service("db", "v1", 2)))]);
        cluster.deploy(&[sharing(mounting(mounts, service("db", "hang", 2)))]).run(60);
        cluster.crash("db.2").run(60);
        assert_eq!(cluster.programs("db.2"), [repaired]);
    }
}

#[test]
fn a_removal_records_the_data_of_an_instance_that_has_not_reported_its_start() {
    for volume in ["a", "nfs-a"] {
        let mut cluster = Cluster::with(&[mounting(&format!("{volume}:/a"), db("mute"))]);
        cluster.change(StackChange::Remove).run(60);
        assert_eq!(cluster.deploy_needs(&[database("b:/a")]), [format!("data:{volume}")]);
    }
}

#[test]
fn data_exists_as_soon_as_an_inventory_shows_that_its_writer_runs() {
    let mut cluster = Cluster::with(&[mounting("a:/a", db("mute"))]);
    let task = cluster.task("db");
    let inventory = cluster.clone().report(&task, TaskState::Running, None).inventory(&task.agent);

    cluster.attach(&task.agent, inventory);
    assert_eq!(cluster.deploy_needs(&[database("a:/a"), other("a:/a")]), ["data:a"]);
}

#[test]
fn two_readers_do_not_wait_for_the_end_of_each_other() {
    let mut cluster = Cluster::with(&[database("nfs-a:/a b:/b:ro"), other("nfs-a:/a:ro b:/b")]);
    cluster.deploy(&[database("b:/b:ro"), other("nfs-a:/a:ro")]).run(120);
    assert_eq!([cluster.phase("db"), cluster.phase("other")], [Phase::Done; 2]);
}

#[test]
fn an_automatic_rollback_does_not_bring_back_a_second_writer() {
    let mut cluster = Cluster::with(&[sharing(mounting("a:/a", service("db", "v1", 2)))]);
    cluster.deploy(&[rolling_back(mounting("a:/a", db("crash")))]).run(300);
    assert_eq!(cluster.programs("db"), ["v1"]);
}

#[test]
fn after_a_restore_only_anonymous_volumes_that_exist_need_consent() {
    for has_volume in [false, true] {
        let mut backup = Cluster::with(&[db("v1")]);
        let mut present = backup.clone();
        present.deploy(&[db("v1"), other("")]).run(60);
        if has_volume {
            let id = present.stack().slot_volume("other");
            backup.finds(id.as_str(), present.host_of("other"), Finding { is_in_use: true, ..files() });
        }
        let mut cluster = restore(backup, &present);
        cluster.run(60);

        assert_eq!(cluster.needs(StackChange::Resume).len(), usize::from(has_volume));
        cluster.change(StackChange::Resume).run(60);
        assert!(cluster.tasks("other").is_empty());
    }
}

pub(crate) fn with_tmpfs(value: &str, mut service: pb::Service) -> pb::Service {
    let docker = service.task.as_mut().unwrap().container.as_mut().unwrap().docker.as_mut().unwrap();
    docker.parameters = serde_json::from_value(json!([{"key": "tmpfs", "value": value}])).unwrap();
    service
}

fn with_anonymous(path: &str, mut service: pb::Service) -> pb::Service {
    service.anonymous_volumes = vec![path.to_owned()];
    service
}

#[test]
fn a_mount_without_a_source_needs_consent_to_hide_data() {
    let mut cluster = Cluster::with(&[mounting("a:/a", db("mute"))]);
    cluster.start_with_image_volume();
    let slot = format!("data:{}", cluster.stack().slot_volume("db"));

    for (service, expected) in [
        (with_tmpfs("/var/lib/db/:size=1m", database("a:/a")), slot.as_str()),
        (with_tmpfs("/a/b", database("a:/a")), "data:a"),
        (with_tmpfs("/var", database("a:/a")), ""),
        (with_anonymous("/a/b", database("a:/a")), "data:a"),
        (with_anonymous("/var/lib/db", database("a:/a")), ""),
        (database("a:/a /tmp/b:/a/b"), "data:a"),
    ] {
        let file = [service];
        assert_eq!(cluster.deploy_needs(&file).concat(), expected);
        assert_eq!(cluster.clone().deploy(&file).deploy_needs(&file), NOTHING);
    }
}

#[test]
fn two_mounts_at_one_path_are_invalid() {
    for service in [
        with_tmpfs("/a/:size=1m", database("a:/a")),
        with_tmpfs("/a", with_anonymous("/a", database(""))),
        database("a:/a b://a"),
    ] {
        let errors = compile(&[service], |_, _| Ok(())).unwrap_err();
        assert!(errors.concat().contains("has two mounts"), "{errors:?}");
    }
}

#[test]
fn a_mount_that_covers_an_anonymous_volume_needs_consent_once() {
    let mut cluster = Cluster::with(&[mounting("", db("mute"))]);
    cluster.start_with_image_volume();
    assert_eq!(cluster.deploy_needs(&[database("a:/a")]), NOTHING);

    let covered = [database("a:/var/lib/db")];
    assert_eq!(cluster.deploy_needs(&covered), [format!("data:{}", cluster.stack().slot_volume("db"))]);
    assert_eq!(cluster.deploy(&covered).deploy_needs(&covered), NOTHING);

    cluster.run(60);
    assert_eq!(instructions(&cluster.task("db.1")).covered_paths, ["/var/lib/db"]);
}

#[test]
fn a_deploy_after_a_removal_needs_the_same_consents_as_without_it() {
    let pair = |mounts| sharing(mounting(mounts, service("db", "v1", 2)));
    for (old, new, expected) in [
        (pair("a:/a"), pair("a:/a"), ""),
        (database("a:/a"), database("a:/b"), "data:a"),
        (database("nfs-a:/a"), database(""), "data:nfs-a"),
        (global(database("a:/a")), global(database("b:/a")), "data:a"),
    ] {
        let mut cluster = Cluster::with(&[old]);
        cluster.change(StackChange::Remove).run(60);
        assert_eq!(cluster.deploy_needs(&[new]).join(" "), expected);
    }
}

#[test]
fn the_data_of_a_removed_stack_exists_before_the_next_stack_has_started() {
    for (old, new, expected) in [
        (database("nfs-a:/a"), database(""), "data:nfs-a"),
        (global(database("a:/a")), global(database("b:/a")), "data:a"),
    ] {
        let file = [old];
        let mut cluster = Cluster::with(&file);
        cluster.change(StackChange::Remove).run(60);
        assert_eq!(cluster.deploy(&file).deploy_needs(&[new]), [expected]);
    }
}

#[test]
fn the_writer_of_a_removed_stack_counts_for_other_stacks_until_it_has_ended() {
    let mut cluster = Cluster::with(&[pb::Service { shutdown_delay_ms: Some(20_000), ..database("a:/a") }]);
    assert_eq!(cluster.change(StackChange::Remove).second_stack_needs(SHOP, "a:/a").len(), 1);

    cluster.run(60);
    assert_eq!(cluster.second_stack_needs(SHOP, "a:/a"), []);
}

#[test]
fn a_writer_counts_until_it_has_ended() {
    let slow = pb::Service { shutdown_delay_ms: Some(20_000), ..database("a:/a") };
    let mut cluster = Cluster::with(&[slow, mounting("a:/a", service("other", "v1", 0))]);
    assert_eq!(cluster.clone().change(StackChange::Remove).second_stack_needs(SHOP, "a:/a").len(), 1);

    let mut renamed = cluster.clone();
    renamed.deploy(&[other("a:/a")]);
    cluster.change(scale(0)).change(StackChange::Scale("other".into(), 1));
    for log in [renamed.run(120), cluster.run(120)] {
        let position = |line: &str| log.iter().position(|own| own.ends_with(line)).unwrap();
        assert!(position("-db.1 v1") < position("+other.1 v1"), "{log:?}");
    }
}

/// Returns a backup with the volume `a` on the first agent, and the cluster with `b` on the second one.
fn renamed_after_backup() -> [Cluster; 2] {
    let mut backup = Cluster::new(2);
    backup.finds("a", 0, files()).finds("b", 1, Finding { is_in_use: true, ..files() });
    backup.deploy(&[database("a:/a")]).run(60);
    let mut present = backup.clone();
    present.deploy(&[mounting("b:/a", db("v2"))]).run(60);
    [backup, present]
}

#[test]
fn after_a_restore_the_data_of_the_running_instance_counts() {
    let [backup, present] = renamed_after_backup();
    let mut cluster = restore(backup, &present);
    cluster.run(60);

    assert_eq!(cluster.needs(StackChange::Resume), ["data:b"]);
    assert_eq!(cluster.deploy_needs(&[database("a:/a b:/b")]), ["data:b"]);
    assert_eq!(cluster.deploy_needs(&[database("b:/a")]), NOTHING);
}

#[test]
fn after_a_restore_each_mount_of_a_volume_counts() {
    let backup = Cluster::with(&[database("a:/a")]);
    let mut present = backup.clone();
    present.deploy(&[database("a:/a a:/b")]).run(60);

    assert_eq!(restore(backup, &present).needs(StackChange::Resume), ["data:a"]);
}

#[test]
fn data_that_is_newer_than_the_backup_is_not_new() {
    let [backup, present] = renamed_after_backup();
    let mut cluster = restore(backup, &present);
    assert_eq!(cluster.deploy_needs(&[database("b:/a"), other("b:/a")]), ["data:b"]);

    cluster.change(StackChange::Resume).run(60);
    let third = mounting("b:/a", service("third", "v1", 1));
    assert_eq!(cluster.deploy_needs(&[database("a:/a"), other("b:/a"), third]), ["data:b"]);
}

#[test]
fn a_removal_after_a_restore_records_the_data_of_the_running_instance() {
    let [backup, present] = renamed_after_backup();
    let mut cluster = restore(backup, &present);
    cluster.change(StackChange::Remove).run(60);

    assert_eq!(cluster.deploy_needs(&[database("a:/a")]), ["data:b"]);
}

#[test]
fn after_a_restore_a_reader_does_not_replace_a_writer() {
    let backup = Cluster::with(&[other("a:/a:ro")]);
    let mut present = backup.clone();
    present.deploy(&[other("a:/a:ro"), database("a:/a")]).run(60);

    assert_eq!(restore(backup, &present).needs(StackChange::Resume), ["data:a"]);
}

#[test]
fn a_writer_that_the_backup_lacks_is_not_replaced_while_it_is_unreachable() {
    let backup = Cluster::with(&[database("nfs-a:/a")]);
    let mut present = backup.clone();
    present.deploy(&[mounting("nfs-a:/a", db("v2"))]).run(60);
    let agent = &present.state().tasks().next().unwrap().agent;
    let mut cluster = restore(backup, &present);

    let inventory = cluster.lose(agent);
    assert_eq!(cluster.change(StackChange::Resume).run(120), NOTHING);

    cluster.attach(agent, inventory);
    cluster.run(60);
    assert_eq!(cluster.programs("db"), ["v1"]);
}

#[test]
fn a_removal_waits_for_an_unreachable_writer_that_the_backup_lacks() {
    let backup = Cluster::with(&[database("nfs-a:/a")]);
    let mut present = backup.clone();
    present.deploy(&[other("nfs-b:/a")]).run(60);
    let agent = &present.task("other").agent;
    let mut cluster = restore(backup, &present);

    let inventory = cluster.lose(agent);
    cluster.change(StackChange::Remove).run(120);
    assert!(cluster.state().stack(SHOP).is_some());

    cluster.attach(agent, inventory);
    cluster.run(60);
    assert!(cluster.state().stack(SHOP).is_none());
}

#[test]
fn an_unreachable_writer_that_the_backup_lacks_delays_only_the_users_of_its_volume() {
    let backup = Cluster::with(&[database("nfs-a:/a")]);
    let writer = mounting("nfs-a:/a", db("v2"));
    let mut present = backup.clone();
    present.deploy(std::slice::from_ref(&writer)).run(60);

    for (mount, starts) in [("nfs-a:/a", 0), ("nfs-b:/a", 1)] {
        let mut cluster = restore(backup.clone(), &present);
        cluster.lose(&present.task("db").agent);
        cluster.deploy(&[writer.clone(), other(mount)]).run(60);
        assert_eq!(cluster.tasks("other").len(), starts, "{mount}");
    }
}

#[test]
fn a_late_instance_with_other_data_runs_until_a_request_names_that_data() {
    let [backup, present] = renamed_after_backup();
    let mut cluster = restore_without_agents(backup, &present);
    cluster.attach(&present.agents[0], present.inventory(&present.agents[0]));
    assert_eq!(cluster.change(StackChange::Resume).run(60), NOTHING);

    cluster.attach(&present.agents[1], present.inventory(&present.agents[1]));
    assert_eq!(cluster.run(60), NOTHING);
    assert_eq!(cluster.waits("db"), [WaitReason::Consent]);
    assert!(cluster.reason().contains("--allow data:b"), "{}", cluster.reason());

    assert_eq!(cluster.needs(StackChange::Resume), ["data:b"]);
    cluster.change(StackChange::Resume).run(60);
    assert_eq!(cluster.programs("db"), ["v1"]);
}

//! Tests of the sources that the rules check, and of the uses that the marks record.

use super::*;
use crate::data::guard::{TaskStart, mounts::list};

/// A mount of a named volume. `directory` is the host path that the volume binds, if any.
fn named(name: &str, target: &str, mode: &str, directory: Option<&str>) -> Volume {
    let mut volume = json!({"name": name});
    if let Some(directory) = directory {
        let options = json!([{"key": "o", "value": "bind"}, {"key": "device", "value": directory}]);
        volume["driver_options"] = json!({"parameter": options});
    }
    let mount = json!({"mode": mode, "container_path": target, "source": {"docker_volume": volume}});
    serde_json::from_value(mount).unwrap()
}

#[test]
fn a_host_path_is_checked_with_the_named_volumes_that_bind_it() {
    let id = VolumeId::of_source("shop", "/srv/db");
    let mut container = Machine::new().container(&[(Use::Local, &id)]);
    container.task.container.as_mut().unwrap().volumes =
        vec![named("logs", "/logs", "RW", Some("/srv/logs")), named("db", "/db", "RW", Some("/srv/db"))];

    let start =
        TaskStart { container: &Arc::new(container), store: Store::Docker, anonymous: &[], of_image: &[] };
    let [path, volume] = &list(&start).unwrap()[..] else { panic!("two sources") };
    assert_eq!(path.source, Source::HostPath("/srv/db".into()));
    assert_eq!(volume.source, Source::Named(Store::Docker, "db".to_owned()));
    assert_eq!(volume.declared.name, "db");
}

#[tokio::test]
async fn a_mark_records_only_the_mounts_of_its_own_volume_and_none_of_an_unbound_slot() {
    let machine = Machine::new();
    let [db, seed] = ["db", "seed"].map(VolumeId::from);
    let slot = VolumeId::of_slot("shop", "db", 7);
    let mut container = machine.container(&[
        (Use::Local, &db),
        (Use::Local, &seed),
        (Use::Local, &slot),
        (Use::Unbound, &slot),
    ]);
    container.task.task_id.value = "shop_db.1.900-0".to_owned();
    container.task.container.as_mut().unwrap().volumes =
        vec![named("db", "/db", "RW", None), named("seed", "/seed", "RO", None)];
    prepare(&Arc::new(container), Store::WorkDir, &["/cache".to_owned()], &[]).await.unwrap();

    let uses = last_uses(&machine.settings.work_dir).await;
    let mut mounts: Vec<_> =
        uses.iter().map(|used| (used.volume.as_str(), used.path.as_str(), used.is_writable)).collect();
    mounts.sort_unstable();
    assert_eq!(mounts, [("db", "/db", true), ("seed", "/seed", false)]);
}

#[tokio::test]
async fn lost_local_data_is_reported_before_missing_shared_data() {
    let machine = Machine::new();
    let (local, path) = machine.host_path("db");
    machine.write(&local, &path).await;
    fs::remove_dir_all(&path).unwrap();

    let shared = VolumeId::from("uploads");
    let refusal = machine.start(&[(Use::Shared, &shared), (Use::Local, &local)]).await.err().unwrap();
    assert!(refusal.contains("is missing or empty"), "{refusal}");
}

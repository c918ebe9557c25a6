//! Tests of the rule for a new VOLUME of an image.

use std::mem::discriminant;

use super::*;
use crate::data::hash;

/// The path at which the tasks mount their host path.
const MOUNT: &str = "/db/data";

/// The first slot of the service `db`, which keeps its anonymous volumes.
fn slot() -> VolumeId {
    VolumeId::of_slot("shop", "db", 7)
}

/// Prepares a task whose image has these VOLUMEs. Returns its anonymous volumes.
async fn start(
    machine: &Machine,
    uses: &[(Use, &VolumeId)],
    of_image: &[&str],
) -> Result<Vec<String>, String> {
    let mut container = machine.container(uses);
    let mut mounted = Vec::new();
    if let Some(volume) = container.task.container.as_mut().unwrap().volumes.first_mut() {
        volume.container_path = MOUNT.to_owned();
        mounted.push(MOUNT.to_owned());
    }

    let of_image: Vec<_> = of_image.iter().map(ToString::to_string).collect();
    let of_image = anonymous::with_earlier(&container, &of_image).await.unwrap();
    let paths = anonymous::paths(&container, &of_image, &mounted);
    let prepared = prepare(&Arc::new(container), Store::WorkDir, &paths, &of_image).await;
    prepared.map(|_| paths).map_err(|error| error.to_string())
}

fn write_rows(folder: &Path) {
    fs::create_dir_all(folder).unwrap();
    fs::write(folder.join("rows"), "1").unwrap();
}

fn kept_folder(machine: &Machine, path: &str) -> PathBuf {
    directory::content(&directory::of_volume(&machine.settings, &anonymous::name(&slot(), path)))
}

#[tokio::test]
async fn a_new_volume_above_inside_or_beside_the_data_waits_until_the_file_lists_it() {
    for (key, name) in [(Use::Local, "db"), (Use::Shared, "nfs/db")] {
        for old_image in [&[][..], &[MOUNT]] {
            for new_path in ["/db", "/db/data/inner", "/other"] {
                let machine = Machine::new();
                let (id, path) = machine.host_path(name);
                let slot = slot();
                let mut uses = vec![(key, &id), (Use::Local, &slot)];
                write_rows(&path);
                start(&machine, &uses, old_image).await.unwrap();

                let refusal = start(&machine, &uses, &[new_path]).await.unwrap_err();
                assert!(refusal.contains(&format!("`- {new_path}`")), "{refusal}");
                assert!(!kept_folder(&machine, new_path).exists());
                assert!(start(&machine, &uses, old_image).await.unwrap().is_empty(), "a rollback starts");

                let listed = VolumeId::from(new_path);
                uses.push((Use::Anonymous, &listed));
                assert_eq!(start(&machine, &uses, &[new_path]).await.unwrap(), [new_path]);
            }
        }
    }
}

#[tokio::test]
async fn a_moved_volume_waits_until_the_file_lists_it_and_the_old_one_stays_mounted() {
    let machine = Machine::new();
    let slot = slot();
    let uses = [(Use::Local, &slot)];
    start(&machine, &uses, &["/old"]).await.unwrap();
    write_rows(&kept_folder(&machine, "/old"));

    machine.volumes.accept(&slot).await.unwrap();
    let refusal = start(&machine, &uses, &["/new", "/newer"]).await.unwrap_err();
    assert!(refusal.contains("/new, /newer") && refusal.contains("shop_db@"), "{refusal}");

    let listed = [(Use::Local, &slot), (Use::Anonymous, &"/new".into())];
    assert_eq!(start(&machine, &listed, &["/new"]).await.unwrap(), ["/new", "/old"]);
    assert_eq!(start(&machine, &uses, &["/new"]).await.unwrap(), ["/new", "/old"], "the line may go again");
}

#[tokio::test]
async fn an_earlier_volume_that_a_mount_has_covered_does_not_return() {
    let machine = Machine::new();
    let (id, _) = machine.host_path("db");
    let slot = slot();
    start(&machine, &[(Use::Local, &id), (Use::Local, &slot)], &[MOUNT, "/cache"]).await.unwrap();

    assert_eq!(start(&machine, &[(Use::Local, &slot)], &[]).await.unwrap(), ["/cache"]);
}

#[tokio::test]
async fn jobs_and_first_starts_never_wait() {
    let machine = Machine::new();
    let (id, path) = machine.host_path("db");
    write_rows(&path.join("inner"));
    start(&machine, &[(Use::Local, &id), (Use::Local, &slot())], &["/first"]).await.unwrap();

    let other_service = VolumeId::of_slot("shop", "tools", 7);
    start(&machine, &[(Use::Local, &id), (Use::Local, &other_service)], &["/other"]).await.unwrap();

    // A job has no slot.
    for of_image in [&[][..], &["/db/data/inner"]] {
        start(&machine, &[(Use::Local, &id)], of_image).await.unwrap();
    }
}

#[tokio::test]
async fn a_service_without_files_does_not_wait() {
    let machine = Machine::new();
    let (id, _) = machine.host_path("db");
    let uses = [(Use::Local, &id), (Use::Local, &slot())];

    start(&machine, &uses, &["/old"]).await.unwrap();
    start(&machine, &uses, &["/new"]).await.unwrap();
}

#[tokio::test]
async fn the_first_of_several_replicas_waits_only_for_mounted_data() {
    let machine = Machine::new();
    let (id, path) = machine.host_path("db");
    let slot = slot();
    let uses = [(Use::Local, &id), (Use::Local, &slot), (Use::Unbound, &slot)];
    start(&machine, &uses, &["/a"]).await.unwrap();

    write_rows(&kept_folder(&machine, "/a"));
    start(&machine, &uses, &["/b"]).await.unwrap();

    write_rows(&path);
    start(&machine, &uses, &["/c"]).await.unwrap_err();
}

#[tokio::test]
async fn a_volume_that_the_service_has_had_is_not_new() {
    let machine = Machine::new();
    let (id, path) = machine.host_path("db");
    let slot = slot();
    let uses = [(Use::Local, &id), (Use::Local, &slot)];
    write_rows(&path);

    for of_image in [&[MOUNT, "/cache"][..], &[MOUNT, "/cache/"], &[], &[MOUNT, "/cache"]] {
        assert_eq!(start(&machine, &uses, of_image).await.unwrap(), ["/cache"]);
    }

    machine.delete(&slot).await.unwrap();
    start(&machine, &uses, &[MOUNT, "/cache"]).await.unwrap();

    // The masters ask for consent if a file gives up its mount.
    write_rows(&kept_folder(&machine, "/cache"));
    assert_eq!(start(&machine, &uses[1..], &[MOUNT, "/cache"]).await.unwrap(), ["/cache", MOUNT]);
}

/// Writes a mark as version 0.1.0 does, for a volume that the slot has used.
fn write_old_mark(machine: &Machine, id: &VolumeId, sources: &[Source], volume_paths: &[&str]) {
    let marked = |source| {
        json!({
            "source": source, "folder": null, "had_files": false, "executors": [], "created_at": null,
            "began_empty": true,
        })
    };
    let mark = json!({
        "id": id, "stack": "shop", "role": "*", "sources": sources.iter().map(marked).collect::<Vec<_>>(),
        "held": [{ "user": "postgres", "path": MOUNT, "source": sources[0] }], "volume_paths": volume_paths,
        "nested_paths": { "postgres": [], slot().as_str(): [] }, "was_bound": true, "uses": [],
    });

    let file = mark_file(machine, id);
    fs::create_dir_all(file.parent().unwrap()).unwrap();
    fs::write(file, json!({ "version": 1, "mark": mark }).to_string()).unwrap();
}

fn mark_file(machine: &Machine, id: &VolumeId) -> PathBuf {
    machine.settings.work_dir.join("data/marks").join(hash(id.as_str())).join("mark.json")
}

#[tokio::test]
async fn the_marks_of_version_0_1_tell_which_volumes_are_new() {
    let machine = Machine::new();
    let (id, path) = machine.host_path("db");
    let slot = slot();
    let uses = [(Use::Local, &id), (Use::Local, &slot)];
    write_rows(&path);

    // That version has no mark for the slot of an image without a VOLUME.
    write_old_mark(&machine, &id, &[Source::HostPath(path)], &[]);
    start(&machine, &uses, &["/db"]).await.unwrap_err();

    // It also unmounts a volume after `assign --empty`.
    let kept =
        ["/cache", "/unmounted"].map(|path| Source::Named(Store::WorkDir, anonymous::name(&slot, path)));
    write_old_mark(&machine, &slot, &kept, &["/cache", "/was-tmpfs"]);
    start(&machine, &uses, &["/cache", "/db"]).await.unwrap_err();
    start(&machine, &uses, &["/cache", "/unmounted", "/was-tmpfs"]).await.unwrap();
}

#[tokio::test]
async fn a_mark_has_all_fields_that_version_0_1_requires() {
    let machine = Machine::new();
    let (id, path) = machine.host_path("db");
    let read = || serde_json::from_slice::<Value>(&fs::read(mark_file(&machine, &id)).unwrap()).unwrap();
    write_old_mark(&machine, &id, &[Source::HostPath(path)], &[]);
    let old = read();

    start(&machine, &[(Use::Local, &id), (Use::Local, &slot())], &["/cache"]).await.unwrap();
    let new = read();
    assert_eq!(new["version"], 1);
    for object in ["/mark", "/mark/sources/0"] {
        for (key, value) in old.pointer(object).unwrap().as_object().unwrap() {
            let written = new.pointer(object).unwrap().get(key).expect(key);
            assert_eq!(discriminant(written), discriminant(value), "{key}");
        }
    }
}

#[tokio::test]
async fn long_paths_leave_room_for_the_way_out() {
    let machine = Machine::new();
    let (id, path) = machine.host_path(&"long/".repeat(100));
    let uses = [(Use::Local, &id), (Use::Local, &slot())];
    write_rows(&path);
    start(&machine, &uses, &[]).await.unwrap();

    let refusal = start(&machine, &uses, &[&"/long".repeat(100)]).await.unwrap_err();
    assert!(refusal.len() < 450, "{refusal}");
}

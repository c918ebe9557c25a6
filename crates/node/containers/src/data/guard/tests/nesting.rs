//! Tests of volumes inside other volumes.

use super::*;

/// Prepares a task that mounts the host path `db` at `/db`. Returns its anonymous volumes.
async fn start(
    machine: &Machine,
    uses: &[(Use, &VolumeId)],
    of_image: &[&str],
) -> Result<Vec<String>, String> {
    let (id, _) = machine.host_path("db");
    let mut all = vec![(Use::Local, &id)];
    all.extend_from_slice(uses);
    let mut container = machine.container(&all);
    let info = container.task.container.as_mut().unwrap();
    info.volumes[0].container_path = "/db".to_owned();
    info.docker = Some(DockerInfo { image: "db".to_owned(), ..DockerInfo::default() });

    let of_image: Vec<_> = of_image.iter().map(ToString::to_string).collect();
    let of_image = anonymous::with_earlier(&container, &of_image).await.unwrap();
    let paths = anonymous::paths(&container, &of_image, &["/db".to_owned()]);
    prepare(&Arc::new(container), Store::WorkDir, &paths, &of_image)
        .await
        .map_err(|error| error.to_string())?;
    Ok(paths)
}

fn write_rows(folder: &Path) {
    fs::create_dir_all(folder).unwrap();
    fs::write(folder.join("rows"), "1").unwrap();
}

fn kept_folder(machine: &Machine, slot: &VolumeId, path: &str) -> PathBuf {
    directory::content(&directory::of_volume(&machine.settings, &anonymous::name(slot, path)))
}

#[tokio::test]
async fn a_new_volume_of_the_image_hides_no_files_unless_the_file_declares_it() {
    let slot = VolumeId::of_slot("shop", "db", 7);
    let path = VolumeId::from("/db/data");
    // Jobs and further replicas have no slot.
    for mut uses in [vec![(Use::Local, &slot)], Vec::new()] {
        let machine = Machine::new();
        start(&machine, &uses, &[]).await.unwrap();
        write_rows(&machine.root.join("db/data"));

        let refusal = start(&machine, &uses, &["/db/data"]).await.unwrap_err();
        assert!(refusal.contains("VOLUME /db/data would hide"), "{refusal}");
        assert!(!kept_folder(&machine, &slot, "/db/data").exists());
        assert!(start(&machine, &uses, &[]).await.unwrap().is_empty(), "a rollback sees the files");

        start(&machine, &uses, &["/db/logs"]).await.unwrap();
        uses.push((Use::Anonymous, &path));
        start(&machine, &uses, &["/db/data"]).await.unwrap();
    }
}

#[tokio::test]
async fn a_new_volume_of_the_image_hides_no_files_of_a_kept_one() {
    let machine = Machine::new();
    let slot = VolumeId::of_slot("shop", "db", 7);
    let uses = [(Use::Local, &slot)];
    start(&machine, &uses, &["/db/a"]).await.unwrap();
    write_rows(&kept_folder(&machine, &slot, "/db/a").join("b"));

    let refusal = start(&machine, &uses, &["/db/a", "/db/a/b"]).await.unwrap_err();
    assert!(refusal.contains("would hide a part of the data shop_db@"), "{refusal}");
}

#[tokio::test]
async fn a_volume_that_the_image_has_always_had_may_cover_files() {
    let machine = Machine::new();
    write_rows(&machine.root.join("db/modules"));

    for _ in 0..2 {
        assert_eq!(start(&machine, &[], &["/db/modules"]).await.unwrap(), ["/db/modules"]);
    }
}

#[tokio::test]
async fn a_volume_of_the_image_that_moves_up_to_a_mount_does_not_drop_its_data() {
    let machine = Machine::new();
    let slot = VolumeId::of_slot("shop", "db", 7);
    let uses = [(Use::Local, &slot)];
    start(&machine, &uses, &["/db/data"]).await.unwrap();
    write_rows(&kept_folder(&machine, &slot, "/db/data"));

    assert!(start(&machine, &uses, &["/db"]).await.unwrap_err().contains("its data at /db/data"));
    assert_eq!(start(&machine, &uses, &["/db/data"]).await.unwrap(), ["/db/data"]);

    let path = VolumeId::from("/db/data");
    let declared = [(Use::Local, &slot), (Use::Anonymous, &path)];
    assert_eq!(start(&machine, &declared, &["/db"]).await.unwrap(), ["/db/data"]);
}

//! Tests of the anonymous volumes that a slot keeps from one instance to the next.

use std::{fs, path::PathBuf, sync::Arc};

use mesarch_types::data::VolumeId;

use super::{Machine, Use};
use crate::data::{Store, anonymous, directory, prepare, source::Source};

const BOUND: &[Use] = &[Use::Local];
const UNBOUND: &[Use] = &[Use::Local, Use::Unbound];

fn slot() -> VolumeId {
    VolumeId::of_slot("shop", "db", 7)
}

/// The folder of the slot's volume at `/data`.
fn folder(machine: &Machine) -> PathBuf {
    directory::content(&directory::of_volume(&machine.settings, &anonymous::name(&slot(), "/data")))
}

/// Prepares a task with these uses, whose image has these VOLUMEs. Returns its anonymous volumes.
async fn start(machine: &Machine, keys: &[Use], of_image: &[&str]) -> Result<Vec<String>, String> {
    let slot = slot();
    let uses: Vec<_> = keys.iter().map(|key| (*key, &slot)).collect();
    let container = Arc::new(machine.container(&uses));
    let of_image: Vec<_> = of_image.iter().map(ToString::to_string).collect();

    let of_image = anonymous::with_earlier(&container, &of_image).await.map_err(|error| error.to_string())?;
    let paths = anonymous::paths(&container, &of_image, &[]);
    prepare(&container, Store::WorkDir, &paths, &of_image).await.map_err(|error| error.to_string())?;
    Ok(paths)
}

#[tokio::test]
async fn an_unbound_slot_starts_without_its_data() {
    let machine = Machine::new();
    machine.write(&slot(), &folder(&machine)).await;
    fs::remove_dir_all(folder(&machine)).unwrap();

    start(&machine, BOUND, &["/data"]).await.unwrap_err();
    start(&machine, UNBOUND, &["/data"]).await.unwrap();
    // The loss must not return as a refusal when the slot gets bound.
    machine.write(&slot(), &folder(&machine)).await;

    start(&machine, BOUND, &["/new"]).await.unwrap_err();
    assert_eq!(start(&machine, UNBOUND, &["/new"]).await.unwrap(), ["/data", "/new"]);
}

#[tokio::test]
async fn only_a_bound_copy_with_files_can_conflict_with_another_one() {
    for (keys, has_files, count) in [(BOUND, true, 1), (BOUND, false, 0), (UNBOUND, true, 0)] {
        let machine = Machine::new();
        start(&machine, keys, &["/data"]).await.unwrap();
        if has_files {
            fs::write(folder(&machine).join("rows"), "1").unwrap();
        }
        start(&machine, keys, &["/data"]).await.unwrap();

        assert_eq!(machine.volumes.list_ids().await.unwrap().len(), count, "{keys:?}");
        assert_eq!(machine.volumes.list().await.unwrap()[0].is_leftover, count == 0, "{keys:?}");
    }
}

#[tokio::test]
async fn an_accepted_copy_is_no_leftover() {
    let machine = Machine::new();
    start(&machine, UNBOUND, &["/data"]).await.unwrap();
    fs::write(folder(&machine).join("rows"), "1").unwrap();

    machine.volumes.accept(&slot()).await.unwrap();
    assert!(!machine.volumes.list().await.unwrap()[0].is_leftover);
}

#[tokio::test]
async fn an_image_without_a_volume_gets_the_data_until_it_is_deleted() {
    let machine = Machine::new();
    machine.write(&slot(), &folder(&machine)).await;
    assert_eq!(start(&machine, BOUND, &[]).await.unwrap(), ["/data"]);

    // An update to a VOLUME at another path fails, and is rolled back.
    assert!(start(&machine, BOUND, &["/new"]).await.unwrap_err().contains("new VOLUME at /new"));
    assert_eq!(start(&machine, BOUND, &[]).await.unwrap(), ["/data"]);

    machine.volumes.accept(&slot()).await.unwrap();
    assert_eq!(start(&machine, BOUND, &[]).await.unwrap(), ["/data"]);
    assert!(start(&machine, &[], &[]).await.unwrap().is_empty(), "other slots and runs get nothing");

    machine.delete(&slot()).await.unwrap();
    assert!(start(&machine, BOUND, &[]).await.unwrap().is_empty());
}

#[tokio::test]
async fn data_that_was_copied_to_the_agent_needs_a_path() {
    let machine = Machine::new();
    let source = Source::Named(Store::WorkDir, anonymous::name(&slot(), "/data"));
    machine.volumes.marks.update(&slot(), |mark| mark.entry(source).had_files = true).await.unwrap();

    assert!(start(&machine, BOUND, &[]).await.unwrap_err().contains("add their paths"));
}

#[tokio::test]
async fn a_slot_keeps_at_most_64_anonymous_volumes() {
    let machine = Machine::new();
    let paths: Vec<_> = (0..65).map(|number| format!("/data{number}")).collect();
    let paths: Vec<_> = paths.iter().map(String::as_str).collect();

    assert!(start(&machine, BOUND, &paths).await.unwrap_err().contains("the limit is 64"));
    assert_eq!(start(&machine, BOUND, &paths[..64]).await.unwrap().len(), 64);
}

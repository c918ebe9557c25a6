//! Tests that resource changes are stored, applied to the disk and confirmed, in this order.

use std::sync::Arc;

use mesarch_types::{Disk, Epoch, Resource, ResourceVersion, Resources, Role, TaskState, parse_resources};

use crate::{fixture::*, *};

fn r(text: &str) -> Resources {
    parse_resources(text, &Role::any()).expect("well-formed")
}

fn volume(id: &str, text: &str) -> Resources {
    let disk = Disk { persistence_id: Some(id.into()), ..Disk::default() };
    let below = r(text);
    let below = below.iter().next().expect("one").clone();
    Resources::new([Resource { disk: Some(Arc::new(disk)), ..below }]).expect("one")
}

fn received(incarnation: u64, epoch: u64, made: &Resources) -> MasterMessage {
    let version = ResourceVersion { incarnation, epoch: Epoch(epoch) };
    let facts = ResourceFacts { version, taken: r("disk:9"), made: made.clone(), gone: Resources::default() };
    MasterMessage::Resources(facts)
}

#[test]
fn resources_are_stored_before_volumes_and_confirmation() {
    let mut driver = Driver::attached();
    let made = volume("v", "disk(eng,op):9");
    let outputs = driver.master(received(1, 5, &made));
    assert!(matches!(outputs[0], Output::Persist(Record::Resources(_))), "{outputs:?}");
    expect(&outputs, &["volumes disk(eng,op)[v]:9 not ", "stored 5"]);
    expect(&driver.master(received(1, 5, &made)), &["stored 5"]);
    expect(&driver.restart(), &["volumes disk(eng,op)[v]:9 not "]);
}

#[test]
fn destroyed_volumes_are_listed_until_they_are_wiped() {
    let mut driver = Driver::attached();
    let volume = |id| volume(id, "disk(eng,op):9");
    driver.master(received(1, 5, &volume("v").saturating_add(&volume("w"))));
    expect(
        &driver.master(received(1, 6, &volume("w"))),
        &["volumes disk(eng,op)[w]:9 not disk(eng,op)[v]:9"],
    );
    // The next version does not wait.
    expect(
        &driver.master(received(1, 7, &r("cpus(eng,op):1"))),
        &["volumes cpus(eng,op):1 not disk(eng,op)[w]:9"],
    );
    expect(&driver.input(Input::VolumesWiped(volume("w"))), &[]);
    expect(&driver.restart(), &["volumes cpus(eng,op):1 not disk(eng,op)[v]:9"]);
    driver.attach(3);
    expect(&driver.master(received(1, 7, &r("cpus(eng,op):1"))), &[]);
    expect(&driver.input(Input::VolumesWiped(volume("v"))), &["stored 7"]);
    expect(&driver.restart(), &[]);
}

#[test]
fn resizing_a_volume_keeps_it() {
    let mut driver = Driver::attached();
    driver.master(received(1, 5, &volume("v", "disk(eng,op):9")));
    let outputs = driver.master(received(1, 6, &volume("v", "disk(eng,op):4")));
    expect(&outputs, &["volumes disk(eng,op)[v]:4 not ", "stored 6"]);
}

#[test]
fn the_first_volume_that_is_destroyed_after_a_restore_is_wiped() {
    let mut driver = Driver::attached();
    driver.master(received(1, 5, &volume("v", "disk(eng,op):9")));
    expect(&driver.master(received(2, 3, &Resources::default())), &["volumes  not disk(eng,op)[v]:9"]);
    assert_eq!(driver.agent.durable().resources.version.epoch, Epoch(3));
}

#[test]
fn stored_resources_are_in_the_handshake_and_the_inventory() {
    let mut driver = Driver::attached();
    assert_eq!(driver.agent.inventory().resources, None);
    driver.master(received(1, 5, &r("cpus(eng,op):1")));
    driver.links += 1;
    let outputs = driver.input(Input::LinkOpened { link: driver.links });
    let [Output::ToMaster(ToMaster::Hello(hello))] = outputs.as_slice() else { panic!("{outputs:?}") };
    assert_eq!(hello.stored, ResourceVersion { incarnation: 1, epoch: Epoch(5) });
    let resources = driver.agent.inventory().resources.expect("told");
    assert_eq!((resources.version, resources.made), (hello.stored, r("cpus(eng,op):1")));
    let mut copy = DurableState::default();
    for record in &driver.agent.snapshot() {
        copy.apply(record);
    }
    assert_eq!(copy, *driver.agent.durable());
}

#[test]
fn a_task_without_its_volume_is_dropped() {
    let task = |name: &str, number, converted: &Resources| {
        let launch = RunTask { converted: converted.clone(), ..launch(name, number) };
        MasterMessage::RunTask(Box::new(launch))
    };
    let volume = volume("v", "disk(eng,op):9");
    let mut driver = Driver::attached();
    let never_told = driver.master(task("a", 1, &volume));
    assert!(
        seen(&never_told).contains(&"start a".to_owned()),
        "a cluster that does not tell: {never_told:?}"
    );
    driver.master(received(1, 5, &r("cpus(eng,op):1")));
    let dropped = driver.master(task("b", 2, &volume));
    let state = TaskState::Dropped.name();
    expect(&dropped, &[&format!("b 2 {state} latest {state}")]);
    driver.master(received(1, 6, &volume.checked_add(&r("cpus(eng,op):1")).expect("fits")));
    let started = driver.master(task("c", 3, &volume));
    assert!(seen(&started).contains(&"start c".to_owned()), "{started:?}");
}

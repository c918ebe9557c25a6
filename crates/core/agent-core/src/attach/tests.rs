//! Tests of the handshake with a new leader.

use mesarch_types::{
    Millis, TaskKey, TaskState,
    digest::{SetHash, task_hash},
};

use crate::{attach::EXITS_MAX, fixture::*, *};

fn hello(driver: &mut Driver) -> Hello {
    driver.links += 1;
    let outputs = driver.input(Input::LinkOpened { link: driver.links });
    match outputs.as_slice() {
        [Output::ToMaster(ToMaster::Hello(hello))] => (**hello).clone(),
        other => panic!("not a hello: {other:?}"),
    }
}

fn sum(tasks: &[(TaskKey, u8)]) -> SetHash {
    let mut sum = SetHash::default();
    for (key, acknowledged) in tasks {
        sum.insert(task_hash(&key.framework, &key.task, key.launch, Some(uuid(*acknowledged))));
    }
    sum
}

#[test]
fn a_new_agent_registers_and_stores_its_id() {
    let mut driver = Driver::fresh();
    assert_eq!(hello(&mut driver).agent, None);
    let outputs = driver.master_in(1, MasterMessage::Attached("S0".into()));
    assert!(outputs.contains(&Output::Persist(Record::Identity("S0".into()))));
    driver.restart();
    assert_eq!(hello(&mut driver).agent, Some("S0".into()));
}

#[test]
fn another_id_is_refused() {
    let mut driver = Driver::attached();
    hello(&mut driver);
    let outputs = driver.master_in(1, MasterMessage::Attached("S1".into()));
    expect(&outputs, &["close link: the leader assigned an agent id that differs from the stored one"]);
    assert!(!driver.agent.attached());
}

#[test]
fn the_handshake_lists_only_unsettled_tasks() {
    let mut driver = Driver::attached();
    driver.running("quiet", 10);
    driver.acknowledge("quiet", 10, 1);
    driver.running("unacknowledged", 11);
    driver.master(run_task("launching", 12));
    driver.now = Millis(10_000);
    driver.input(Input::LinkClosed { link: driver.links });
    let hello = hello(&mut driver);
    assert_eq!(hello.digest, sum(&[(key("quiet", 10), 1)]));
    assert_eq!(hello.listed, [key("launching", 12), key("unacknowledged", 11)]);
    assert!(!hello.inventory_wanted);
}

#[test]
fn removed_tasks_are_confirmed_again_on_the_next_link() {
    let mut driver = Driver::attached();
    let run = driver.running("t", 10);
    driver.acknowledge("t", 10, 1);
    driver.update(&run, "t", 2, TaskState::Finished);
    driver.acknowledge("t", 10, 2);
    driver.input(Input::LinkClosed { link: driver.links });
    driver.now = Millis(60_000);
    // The masters compare the digest with and without the tasks whose removal may still be unconfirmed.
    let said = hello(&mut driver);
    assert_eq!((said.listed, said.digest), (Vec::new(), SetHash::default()));
    let outputs = driver.master_in(2, MasterMessage::Attached("S0".into()));
    expect(&outputs, &["forgot t 10 2"]);
    driver.now = Millis(120_000);
    driver.input(Input::LinkClosed { link: driver.links });
    assert_eq!(hello(&mut driver).listed, []);
}

#[test]
fn executor_exits_are_repeated_until_they_are_confirmed() {
    let mut driver = Driver::attached();
    driver.master(custom_task("a", 10));
    let run = driver.run_of("E");
    driver.input(Input::ExecutorExited { run, status: 0 });
    let executor = ExecutorKey::new(&framework(), &"E".into());
    for noted in [None, Some(9), Some(10), None] {
        // The result does not depend on how long the broken link went unnoticed.
        driver.now = Millis(driver.now.0 + 60_000);
        driver.input(Input::LinkClosed { link: driver.links });
        assert!(!hello(&mut driver).inventory_wanted);
        let outputs = driver.master_in(1, MasterMessage::Attached("S0".into()));
        let received = outputs.iter().any(|output| {
            matches!(output, Output::ToMaster(ToMaster::ExecutorExited { newest, .. }) if *newest == key("a", 10).launch)
        });
        assert_eq!(received, driver.now < Millis(240_000), "at {:?}", driver.now);
        if let Some(index) = noted {
            let newest = key("a", index).launch;
            driver.master(MasterMessage::ExecutorExitNoted { executor: executor.clone(), newest });
        }
    }
}

/// The agent keeps up to `EXITS_MAX` unconfirmed exits. It sends an inventory only if there are more.
#[test]
fn an_agent_with_too_many_unconfirmed_exits_sends_an_inventory() {
    let mut driver = Driver::attached();
    let exit = |driver: &mut Driver, number: usize| {
        let executor = ExecutorKey::new(&framework(), &format!("e{number}").as_str().into());
        driver.master(MasterMessage::ShutdownExecutor(executor));
    };
    for number in 0..EXITS_MAX {
        exit(&mut driver, number);
    }
    assert!(!hello(&mut driver).inventory_wanted);
    assert_eq!(driver.master_in(1, MasterMessage::Attached("S0".into())).len(), EXITS_MAX);
    exit(&mut driver, EXITS_MAX);
    assert!(hello(&mut driver).inventory_wanted);
    assert_eq!(driver.master_in(1, MasterMessage::Attached("S0".into())).len(), EXITS_MAX);
}

/// If the list is longer than a leader accepts, the leader asks for the inventory. One additional element is
/// enough for this.
#[test]
fn the_list_of_forgotten_tasks_holds_one_more_than_a_leader_accepts() {
    let repeated = |tasks: usize| {
        let mut driver = Driver::attached();
        for launch in (10..).take(tasks) {
            let name = format!("t{launch}");
            let run = driver.running(&name, launch);
            driver.acknowledge(&name, launch, 1);
            driver.update(&run, &name, 2, TaskState::Finished);
            driver.acknowledge(&name, launch, 2);
        }
        driver.attach(1).iter().filter(|it| matches!(it, Output::ToMaster(ToMaster::Forgot { .. }))).count()
    };
    assert_eq!([LISTED_MAX, LISTED_MAX + 1, LISTED_MAX + 2].map(repeated), [256, 257, 257]);
}

#[test]
fn a_restarted_agent_and_one_with_many_open_tasks_ask_for_the_inventory() {
    let mut driver = Driver::attached();
    driver.restart();
    assert!(hello(&mut driver).inventory_wanted);
    driver.master_in(1, MasterMessage::Attached("S0".into()));
    assert!(!hello(&mut driver).inventory_wanted);
    driver.master_in(1, MasterMessage::Attached("S0".into()));
    for number in 0..=LISTED_MAX as u64 {
        driver.master(run_task(&format!("t{number}"), 100 + number));
    }
    assert!(hello(&mut driver).inventory_wanted);
}

#[test]
fn the_inventory_contains_everything_a_leader_can_adopt() {
    let mut driver = Driver::attached();
    driver.running("t", 10);
    driver.acknowledge("t", 10, 1);
    driver.master(custom_task("a", 11));
    driver.master(MasterMessage::KillTask {
        key: key("unknown", 12),
        policy: Default::default(),
        grace: None,
    });
    let inventory = driver.agent.inventory();
    let tasks: Vec<_> = inventory.tasks.iter().map(|task| (task.key.clone(), task.state)).collect();
    assert_eq!(tasks, [(key("a", 11), TaskState::Staging), (key("t", 10), TaskState::Running)]);
    assert_eq!(inventory.tasks[1].acknowledged, Some(uuid(1)));
    assert_eq!(inventory.executors.len(), 1, "the command executor is not reported");
    assert_eq!(inventory.frameworks.len(), 1);
    expect(&driver.master(MasterMessage::InventoryRequest), &["inventory of 2"]);
}

//! Tests of leader changes and broken links.

use std::time::Duration;

use mesarch_proto::{
    link::{Shutdown, from_agent, to_agent},
    mesos::v1::TaskState::*,
};

use tokio::time::timeout;
use tonic::Status;

use crate::{
    cable::Cable,
    master::{AGENT, Master, status},
    process::{Process, shell, until},
};

#[tokio::test]
async fn the_agent_attaches_to_a_new_leader_and_repeats_updates() {
    let dir = tempfile::tempdir().unwrap();
    let mut first = Master::leading(1).await;
    let mut second = Master::start().await;
    let _agent = Process::start(dir.path(), &[&first, &second]).await;
    first.attach().await;
    first.run(&shell("t", "exec sleep 1000"), 1).await;
    let starting = first.update().await;
    first.follow(2);
    second.lead(2);
    let from_agent::Kind::Attach(attach) = second.attach().await else { panic!("it is known by now") };
    assert_eq!((attach.listed.len(), attach.highest.unwrap().term), (1, 1));
    assert!(first.ends().await, "the link to the old leader ends");
    let again = second.update().await;
    assert_eq!(again.status, starting.status);
    second.acknowledge(&again).await;
    assert_eq!(status(&second.update().await).state(), TaskRunning);
}

#[tokio::test]
async fn a_gone_agent_reports_to_the_next_leader_when_its_tasks_have_ended() {
    let dir = tempfile::tempdir().unwrap();
    let files = tempfile::tempdir().unwrap();
    let [started, ended] = ["started", "ended"].map(|name| files.path().join(name));
    let mut first = Master::leading(1).await;
    let mut second = Master::start().await;
    let mut agent = Process::start(dir.path(), &[&first, &second]).await;
    first.attach().await;
    let start = started.display();
    let end = ended.display();
    let program = format!("trap 'sleep 1; touch {end}; exit' TERM; touch {start}; sleep 1000 & wait");
    first.run(&shell("t", &program), 7).await;
    first.goes_through(&[TaskStarting, TaskRunning]).await;
    until(|| started.exists().then_some(())).await;

    first.send(to_agent::Kind::Shutdown(Shutdown { reason: "gone".into(), is_gone: true })).await;
    // The agent must have the message before it leaves this leader.
    first.send(to_agent::Kind::Ping(mesarch_proto::link::Ping { number: 1 })).await;
    while !matches!(first.next().await, from_agent::Kind::Pong(_)) {}
    first.follow(2);
    second.lead(2);

    let report = second.shutdown_report().await;
    assert!(ended.exists());
    assert_eq!((report.agent.as_str(), report.newest.unwrap().index), (AGENT, 7));
    assert!(agent.end().await.is_err());
}

#[tokio::test]
async fn messages_of_an_earlier_term_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(5).await;
    let _agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    master.run(&shell("t", "exec sleep 1000"), 1).await;
    master.goes_through(&[TaskStarting, TaskRunning]).await;
    master.send_in(4, to_agent::Kind::ShutdownFramework(Default::default())).await;
    assert!(master.ends().await, "the link is given up");
    let from_agent::Kind::Attach(attach) = master.attach().await else { panic!("comes back") };
    assert_eq!(attach.highest.unwrap().term, 5);
}

#[tokio::test]
async fn an_agent_reports_its_release_and_skips_unknown_messages() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let _agent = Process::start(dir.path(), &[&master]).await;
    let from_agent::Kind::Register(register) = master.attach().await else { panic!("registers") };
    assert_eq!(register.version, env!("CARGO_PKG_VERSION"));
    assert_eq!(register.process.unwrap().feature_level, mesarch_types::FEATURE_LEVEL_MAX);

    master.send_unknown().await;
    master.send(to_agent::Kind::Ping(mesarch_proto::link::Ping { number: 9 })).await;
    let from_agent::Kind::Pong(pong) = master.next().await else { panic!("answers") };
    assert_eq!(pong.number, 9);
}

#[tokio::test]
async fn a_broken_link_is_opened_again_and_pings_are_answered() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let _agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    master.hang_up();
    assert!(matches!(master.attach().await, from_agent::Kind::Attach(_)));
    master.send(to_agent::Kind::Ping(mesarch_proto::link::Ping { number: 9 })).await;
    let from_agent::Kind::Pong(pong) = master.next().await else { panic!("answers") };
    assert_eq!(pong.number, 9);
}

#[tokio::test]
#[ignore = "slow"]
async fn an_agent_of_another_cluster_ends_with_instructions() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let mut agent = Process::start(dir.path(), &[&master]).await;
    master.hello().await;
    master.send_away(Status::unavailable("the agent opened a newer link")).await;
    let address = master.address.to_string();
    let away = tokio::spawn(async move {
        loop {
            master.hello().await;
            master.send_away(Status::permission_denied("the agent belongs to another cluster")).await;
        }
    });
    let text = agent.end().await.expect_err("it ends by itself").to_string();
    away.abort();
    for part in [&*dir.path().display().to_string(), &address, "may hold volumes"] {
        assert!(text.contains(part), "{part} in {text}");
    }
}

#[tokio::test]
async fn a_copied_agent_ends_with_instructions() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let mut agent = Process::start(dir.path(), &[&master]).await;
    let from_agent::Kind::Register(first) = master.attach().await else { panic!("registers") };
    master.hang_up();
    let from_agent::Kind::Attach(second) = master.hello().await else { panic!("comes back") };
    let first = first.process.unwrap();
    let second = second.process.unwrap();
    assert!(first.id == second.id && first.link < second.link, "{first:?} {second:?}");
    master.send_away(Status::already_exists("the same agent runs on node-7, port 5051")).await;
    let text = agent.end().await.expect_err("it ends by itself").to_string();
    for part in [&*dir.path().display().to_string(), "node-7", "127.0.0.1, port", "may hold volumes"] {
        assert!(text.contains(part), "{part} in {text}");
    }
}

#[tokio::test]
async fn an_agent_rejected_by_a_foreign_master_finds_its_own_masters() {
    let dir = tempfile::tempdir().unwrap();
    let mut stray = Master::leading(9).await;
    let mut own = Master::start().await;
    let _agent = Process::start(dir.path(), &[&stray, &own]).await;
    stray.hello().await;
    own.lead(1);
    stray.send_away(Status::permission_denied("the agent belongs to another cluster")).await;
    own.attach().await;
    stray.lead(10);
    own.send(to_agent::Kind::Ping(mesarch_proto::link::Ping { number: 3 })).await;
    let from_agent::Kind::Pong(pong) = own.next().await else { panic!("answers") };
    assert_eq!(pong.number, 3);
}

#[tokio::test]
async fn an_accepted_agent_waits_for_its_own_masters() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let _agent = Process::start(dir.path(), &[&master]).await;
    master.attach().await;
    for _ in 0..2 {
        master.send_away(Status::permission_denied("the agent belongs to another cluster")).await;
        assert!(matches!(master.attach().await, from_agent::Kind::Attach(_)), "it asks again");
    }
}

#[tokio::test]
async fn an_unanswered_registration_is_repeated_with_the_same_nonce() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let agent = Process::start(dir.path(), &[&master]).await;
    let from_agent::Kind::Register(first) = master.hello().await else { panic!("registers") };
    master.hang_up();
    let from_agent::Kind::Register(second) = master.hello().await else { panic!("registers again") };
    let _agent = agent.restart().await;
    let from_agent::Kind::Register(third) = master.hello().await else { panic!("registers again") };
    assert_eq!((&first.nonce, &first.nonce), (&second.nonce, &third.nonce));
}

/// Much shorter than the keep-alive timeout of a connection, and much longer than a reconnection needs.
const SOON: Duration = Duration::from_secs(15);

#[tokio::test]
#[ignore = "slow"]
async fn a_link_on_a_stuck_connection_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let cable = Cable::before(&mut master).await;
    let _agent = Process::start(dir.path(), &[&master]).await;
    master.attach_for(500).await;
    cable.get_stuck();
    // The agent closes the link because the leader is silent. It knows no other connection to a leader at
    // first.
    timeout(SOON, master.attach()).await.expect("it comes back over another connection");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_stuck_leader_connection_is_detected_through_another_master() {
    let dir = tempfile::tempdir().unwrap();
    let mut first = Master::start().await;
    let mut second = Master::leading(1).await;
    let cable = Cable::before(&mut second).await;
    let _agent = Process::start(dir.path(), &[&first, &second]).await;
    // The first answer on a connection has a longer timeout. The proxy must therefore have carried data
    // before it blocks.
    second.attach().await;
    first.lead(2);
    second.follow_after(&first, 2);
    first.attach().await;
    cable.get_stuck();
    second.lead(3);
    first.follow_after(&second, 3);
    timeout(SOON, second.attach()).await.expect("it comes over another connection");
}

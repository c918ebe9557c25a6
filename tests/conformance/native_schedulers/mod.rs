//! Schedulers over libprocess, with a driver of our own. `clients/native_driver.rs` has the real ones.

mod certificate;
mod driver;
pub(crate) mod security;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use mesarch_client::builders::{TaskBuilder, carve};
use mesarch_libprocess::Message;
use mesarch_libprocess::scheduler::{CALL, call_of};
use mesarch_proto::mesos::internal::*;
use mesarch_proto::mesos::v1::scheduler::{Call, call, call::Type};
use mesarch_proto::mesos::v1::{self, Filters, Offer, OperationId, TaskId, TaskState};
use mesarch_testkit::{Cluster, RawHttp, Settings, free_address, wait_for};
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::time::timeout;

use crate::support::admin::transfer_leader;
use driver::{Driver, message_of, request};

fn native(flags: &[&str]) -> Settings {
    let master_flags = ["--native-schedulers"].iter().chain(flags).map(|flag| flag.to_string()).collect();
    Settings { master_flags, ..Settings::default() }
}

fn launch(offer: &Offer, id: &str) -> Result<LaunchTasksMessage> {
    let resources = carve(&offer.resources, 0.1, 32.0).context("the offer is too small")?;
    let tasks = vec![TaskBuilder::command(id, "sleep 600").resources(resources).on(&offer.agent_id)];
    let filters = Filters { refuse_seconds: Some(0.0) };
    Ok(LaunchTasksMessage {
        framework_id: offer.framework_id.clone(),
        tasks,
        filters,
        offer_ids: vec![offer.id.clone()],
    })
}

async fn frameworks(cluster: &Cluster) -> Result<Vec<Value>> {
    cluster.operator().state().await?["frameworks"].as_array().cloned().context("a list of frameworks")
}

async fn wait_for_frameworks(cluster: &Cluster, what: &str, test: impl Fn(&[Value]) -> bool) -> Result<()> {
    wait_for(what, async || frameworks(cluster).await.ok().filter(|all| test(all)).map(drop)).await
}

async fn wait_for_log(cluster: &Cluster, text: &str) -> Result<()> {
    wait_for(text, async || cluster.masters.iter().any(|master| master.log().contains(text)).then_some(()))
        .await
}

async fn life_of_a_framework() -> Result<()> {
    let cluster = Cluster::start(1, 1, native(&["--idle-timeout=1secs"])).await?;
    let master = cluster.masters[0].address;
    let mut driver = Driver::connect(master).await?;
    ensure!(driver.authenticate("CRAM-MD5", "anybody", "").await? == ["CRAM-MD5", "PLAIN"]);
    driver.receive::<AuthenticationCompletedMessage>().await?;
    let legacy = RegisterFrameworkMessage { framework: driver.framework.clone() }.into();
    driver.connection.write(&request(&driver.pid, &legacy)).await?;
    let id = driver.subscribe(false).await?;
    driver.connection.read_head().await?;
    ensure!(driver.last.as_ref().is_some_and(|last| last.from == format!("master@{master}")));

    let ResourceOffersMessage { offers, pids } = driver.receive().await?;
    ensure!(pids == [format!("master@{master}")]);
    driver.send(launch(&offers[0], "sleep")?).await?;
    driver.status(TaskState::TaskRunning).await?;
    let all = frameworks(&cluster).await?;
    ensure!(all.len() == 1 && all[0]["pid"] == driver.pid, "{all:?}");

    // Another connection is closed by the idle timeout, which begins later than that of the driver's.
    let mut idle = RawHttp::connect(&master.to_string()).await?;
    idle.request("GET", "/health", &[], b"").await?;
    ensure!(idle.is_closed().await?);
    let task_id = TaskId { value: "sleep".into() };
    driver.send(KillTaskMessage { framework_id: id.clone(), task_id, kill_policy: None }).await?;
    driver.status(TaskState::TaskKilled).await?;

    // The program exits without reading the responses.
    let kill = KillTaskMessage {
        framework_id: id.clone(),
        task_id: TaskId { value: "none".into() },
        kill_policy: None,
    };
    let teardown = request(&driver.pid, &message_of(&call_of(Type::Teardown, id.clone())));
    driver.connection.write(&[request(&driver.pid, &kill.into()).repeat(100), teardown].concat()).await?;
    drop(driver);
    wait_for_frameworks(&cluster, "the framework to be removed", <[_]>::is_empty).await?;
    let mut late = Driver::connect(master).await?;
    late.framework.id = Some(id);
    late.send(late.subscription(true)).await?;
    ensure!(late.error().await? == "Framework has been removed");
    Ok(())
}

#[tokio::test]
async fn a_driver_subscribes_once_runs_a_task_and_removes_its_framework() {
    life_of_a_framework().await.unwrap();
}

async fn single_calls() -> Result<()> {
    const KILLS: usize = 300;
    let cluster = Cluster::start(1, 1, native(&[])).await?;
    let mut driver = Driver::connect(cluster.masters[0].address).await?;
    let framework_id = driver.subscribe(false).await?;
    let offer = driver.offer().await?;
    let kill = |id: &str| {
        let task_id = TaskId { value: id.into() };
        request(
            &driver.pid,
            &KillTaskMessage { framework_id: framework_id.clone(), task_id, kill_policy: None }.into(),
        )
    };
    let calls =
        [kill("none").repeat(KILLS), request(&driver.pid, &launch(&offer, "sleep")?.into()), kill("sleep")];
    driver.connection.write(&calls.concat()).await?;

    // Only the updates of one task have an order.
    let mut answered = 0;
    let mut states = Vec::new();
    while answered < KILLS || !states.contains(&TaskState::TaskKilled) {
        let status = driver.next_status().await;
        let status = status.with_context(|| format!("{answered} answers, and the task was {states:?}"))?;
        if status.task_id.value == "sleep" {
            ensure!(status.state() != TaskState::TaskUnknown, "the kill has overtaken the launch");
            states.push(status.state());
        } else {
            ensure!(status.state() == TaskState::TaskUnknown, "{status:?}");
            answered += 1;
        }
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn calls_that_share_a_commit_keep_their_order() {
    single_calls().await.unwrap();
}

async fn change_of_leader() -> Result<()> {
    let cluster = Cluster::start(3, 1, native(&[])).await?;
    // On a busy machine, an unplanned election can disturb an attempt.
    let first_offer = async |driver: &mut Driver| {
        let attempt = async || {
            let leader = cluster.masters[cluster.leader().await?].address;
            driver.connection = RawHttp::connect(&leader.to_string()).await.ok()?;
            timeout(Duration::from_secs(5), driver.subscribe(false)).await.ok()?.ok()?;
            timeout(Duration::from_secs(10), driver.offer()).await.ok()?.ok()
        };
        wait_for("an offer", attempt).await
    };
    let mut driver = Driver::connect(cluster.masters[0].address).await?;
    let before = first_offer(&mut driver).await?;
    transfer_leader(&cluster).await?;
    let after = first_offer(&mut driver).await?;
    ensure!(after.framework_id == before.framework_id && after.id != before.id, "{before:?}, then {after:?}");

    let mut others = Vec::new();
    for master in &cluster.masters {
        let mut other = Driver::connect(master.address).await?;
        other.send(other.subscription(false)).await?;
        others.push(other);
    }
    wait_for_log(&cluster, "give it a zk:// address").await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_driver_keeps_its_framework_at_the_next_leader_and_gets_new_offers() {
    change_of_leader().await.unwrap();
}

/// Subscribes a driver at a single master, and then kills and restarts that master.
async fn subscribed_before_restart() -> Result<(Cluster, Driver)> {
    let mut cluster = Cluster::start(1, 0, native(&[])).await?;
    let mut driver = Driver::connect(cluster.masters[0].address).await?;
    driver.subscribe(false).await?;
    cluster.masters[0].kill()?;
    cluster.masters[0].start()?;
    cluster.wait_for_leader().await?;
    Ok((cluster, driver))
}

async fn lost_answer() -> Result<()> {
    let (cluster, mut driver) = subscribed_before_restart().await?;
    let id = driver.id();
    driver.connection = RawHttp::connect(&cluster.addresses()[0]).await?;
    // Early in a term, a call without a subscription gets no error.
    driver.send(driver.heartbeat()).await?;
    driver.framework.id = None;
    ensure!(driver.subscribe(false).await? == id);
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_first_subscription_that_is_repeated_in_the_next_term_creates_no_framework() {
    lost_answer().await.unwrap();
}

async fn dead_connection() -> Result<()> {
    let (cluster, mut driver) = subscribed_before_restart().await?;
    let id = driver.id();
    let terms = || cluster.masters[0].log().matches("this master leads").count();
    let before =
        wait_for("the log to have both terms", async || Some(terms()).filter(|terms| *terms >= 2)).await?;
    for _ in 0..3 {
        driver.connection = RawHttp::connect(&cluster.addresses()[0]).await?;
        driver.begin_authentication().await?;
        wait_for("the mechanisms", async || driver.receive::<AuthenticationMechanismsMessage>().await.ok())
            .await?;
        driver.connection = RawHttp::connect(&cluster.addresses()[0]).await?;
        wait_for("the term to begin again", async || (terms() > before).then_some(())).await?;
    }
    // On a slow machine, the last attempts can get an error.
    wait_for("the subscription", async || driver.subscribe(false).await.ok().filter(|same| *same == id))
        .await?;
    ensure!(terms() == before + 1);
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_term_begins_again_once_for_a_driver_without_a_persistent_connection() {
    dead_connection().await.unwrap();
}

async fn exit_during_failover() -> Result<()> {
    let (cluster, mut driver) = subscribed_before_restart().await?;
    driver.connection = RawHttp::connect(&cluster.addresses()[0]).await?;
    driver.begin_authentication().await?;
    drop(driver);
    // This driver gets its error later than the term would begin again.
    let mut other = Driver::connect(cluster.masters[0].address).await?;
    other.begin_authentication().await?;
    other.connection = RawHttp::connect(&cluster.addresses()[0]).await?;
    other.error().await?;
    ensure!(!cluster.masters[0].log().contains("the term begins again"));
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn no_term_begins_again_for_a_scheduler_that_has_exited() {
    exit_during_failover().await.unwrap();
}

async fn change_of_scheduler() -> Result<()> {
    let cluster = Cluster::start(1, 1, native(&[])).await?;
    let master = cluster.masters[0].address;
    let mut old = Driver::connect(master).await?;
    let mut new = Driver::connect(master).await?;
    new.framework.id = Some(old.subscribe(false).await?);
    let first = old.offer().await?;

    // The detector has lost the leader and found it again. The driver repeats its subscription until it is
    // answered.
    let repeat = async || {
        old.send(old.subscription(false)).await.ok()?;
        timeout(Duration::from_millis(300), old.receive::<FrameworkReregisteredMessage>()).await.ok()
    };
    wait_for("the answer", repeat).await??;
    ensure!(old.receive::<RescindResourceOfferMessage>().await?.offer_id == first.id);
    old.check_subscribed().await?;

    new.send(new.subscription(false)).await?;
    ensure!(new.error().await? == "Framework failed over");
    old.check_subscribed().await?;
    new.subscribe(true).await?;
    ensure!(old.error().await? == "Framework failed over");

    new.offer().await?;
    new.send(DeactivateFrameworkMessage { framework_id: new.id() }).await?;
    wait_for_frameworks(&cluster, "an inactive, connected framework without offers", |all| {
        all[0]["active"] == false
            && all[0]["connected"] == true
            && all[0]["offers"] == Value::Array(Vec::new())
    })
    .await?;
    new.connection = RawHttp::connect(&master.to_string()).await?;
    ensure!(new.error().await? == "Framework disconnected");
    wait_for_frameworks(&cluster, "the framework to be disconnected", |all| all[0]["connected"] == false)
        .await?;

    // The first error could have been lost.
    ensure!(new.error().await? == "Framework disconnected");

    // The error for a call without a subscription is sent only after the first seconds of a term.
    let call = async || {
        new.send(new.heartbeat()).await.ok()?;
        timeout(Duration::from_millis(300), new.error()).await.ok()
    };
    ensure!(wait_for("the error", call).await?? == "Framework disconnected");
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_scheduler_is_replaced_only_by_force_and_hears_of_the_end_of_its_subscription() {
    change_of_scheduler().await.unwrap();
}

async fn end_without_failover() -> Result<()> {
    let cluster = Cluster::start(1, 0, native(&[])).await?;
    let mut driver = Driver::connect(cluster.masters[0].address).await?;
    driver.framework.failover_timeout = None;
    driver.subscribe(false).await?;
    driver.connection = RawHttp::connect(&cluster.addresses()[0]).await?;
    driver.error().await?;
    wait_for_frameworks(&cluster, "the framework to be removed", <[_]>::is_empty).await?;
    ensure!(driver.error().await? == "Framework disconnected");
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn the_final_error_is_repeated_after_the_failover_timeout() {
    end_without_failover().await.unwrap();
}

async fn failed_calls() -> Result<()> {
    let cluster = Cluster::start(1, 1, native(&[])).await?;
    let mut driver = Driver::connect(cluster.masters[0].address).await?;
    driver.subscribe(false).await?;
    let offer = driver.offer().await?;
    let task_infos = launch(&offer, "sleep")?.tasks;
    let launch = v1::offer::Operation {
        r#type: Some(v1::offer::operation::Type::Launch as i32),
        launch: Some(v1::offer::operation::Launch { task_infos }),
        ..Default::default()
    };
    let accept = |operations| {
        let accept = Some(call::Accept { offer_ids: vec![offer.id.clone()], operations, filters: None });
        message_of(&Call { accept, ..call_of(Type::Accept, offer.framework_id.clone()) })
    };
    driver.send(accept(vec![launch.clone(); 1001])).await?;
    let status = driver.status(TaskState::TaskError).await?;
    ensure!(status.message().contains("operations exceed the limit"), "{status:?}");

    let id = Some(OperationId { value: "reserve".into() });
    driver.send(accept(vec![v1::offer::Operation { id, ..launch }])).await?;
    ensure!(driver.error().await?.contains("need the v1 scheduler API"));
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_refused_launch_gets_a_status_and_an_operation_with_an_id_an_error() {
    failed_calls().await.unwrap();
}

async fn other_connections() -> Result<()> {
    let cluster = Cluster::start(1, 1, native(&[])).await?;
    let master = cluster.masters[0].address;
    let mut victim = Driver::connect(master).await?;
    let first_subscription = victim.subscription(false);
    let id = victim.subscribe(false).await?;

    let genuine = std::mem::replace(&mut victim.connection, RawHttp::connect(&master.to_string()).await?);
    let mut invalid = victim.framework.clone();
    invalid.roles = vec!["no role".into()];
    for forged in [
        message_of(&call_of(Type::Teardown, id.clone())),
        DeactivateFrameworkMessage { framework_id: id.clone() }.into(),
        first_subscription.clone(),
        victim.subscription(false),
        ReregisterFrameworkMessage { framework: invalid, failover: true }.into(),
    ] {
        victim.send(forged).await?;
    }
    // The master answers this message after the forged ones.
    victim.send_as(&victim.sibling("other"), first_subscription.clone()).await?;
    ensure!(victim.receive::<FrameworkRegisteredMessage>().await?.framework_id != id);
    let _forger = std::mem::replace(&mut victim.connection, genuine);
    victim.check_subscribed().await?;
    ensure!(frameworks(&cluster).await?.len() == 2);

    let hanging = TcpListener::bind("127.0.0.1:0").await?;
    let closed = free_address()?;
    for (pid, status) in [
        (format!("a@{}", hanging.local_addr()?), 202),
        (format!("a@{closed}"), 202),
        ("a@192.0.2.1:1".to_owned(), 403),
        ("a b@127.0.0.1:1".to_owned(), 400),
    ] {
        let mut other = Driver::connect(master).await?;
        ensure!(other.send_as(&pid, first_subscription.clone()).await? == status, "{pid}");
        ensure!(
            other.send_as(&victim.pid, victim.heartbeat()).await.map_or(true, |status| status == 400),
            "{pid}"
        );
    }
    wait_for_log(&cluster, "--native-scheduler-networks").await?;

    let mut malformed = Driver::connect(master).await?;
    malformed.send(Message { name: "mesos.internal.Unknown", body: vec![0xff] }).await?;
    malformed.subscribe(false).await?;
    malformed.connection.write(&request(&malformed.pid, &Message { name: CALL, body: vec![0xff] })).await?;
    ensure!(malformed.error().await?.starts_with("Framework disconnected: a message is malformed"));
    wait_for_log(&cluster, "sent a malformed message").await?;
    victim.check_subscribed().await
}

#[tokio::test]
#[ignore = "slow"]
async fn forged_and_malformed_messages_do_not_affect_a_scheduler() {
    other_connections().await.unwrap();
}

async fn lost_messages() -> Result<()> {
    let cluster = Cluster::start(1, 1, native(&["--body-bytes-max=64K"])).await?;
    let mut driver = Driver::connect(cluster.masters[0].address).await?;
    let first_subscription = driver.subscription(false);
    let id = driver.subscribe(false).await?;
    let missed = driver.offer().await?;
    driver.reset_links();
    ensure!(driver.receive::<RescindResourceOfferMessage>().await?.offer_id == missed.id);
    driver.offer().await?;

    let repeat = async || {
        driver.send(first_subscription.clone()).await.ok()?;
        timeout(Duration::from_millis(300), driver.receive::<FrameworkRegisteredMessage>()).await.ok()
    };
    ensure!(wait_for("the answer to be repeated", repeat).await??.framework_id == id);

    driver.connection.write(&request(&driver.pid, &Message { name: CALL, body: vec![0; 65 << 10] })).await?;
    ensure!(driver.error().await? == "Framework disconnected: the body is larger than 65536 bytes");

    let mut without_link = Driver::connect(cluster.masters[0].address).await?;
    without_link.begin_authentication().await?;
    without_link.connection = RawHttp::connect(&cluster.addresses()[0]).await?;
    ensure!(without_link.error().await?.contains("restart the scheduler"));
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn no_lost_message_or_connection_leaves_a_scheduler_waiting() {
    lost_messages().await.unwrap();
}

async fn unreachable_driver() -> Result<()> {
    let cluster = Cluster::start(1, 0, native(&[])).await?;
    let mut driver = Driver::connect(cluster.masters[0].address).await?;
    driver.pid = format!("scheduler-1@{}", free_address()?);
    driver.send(driver.subscription(false)).await?;
    wait_for_log(&cluster, "LIBPROCESS_PORT").await?;
    ensure!(frameworks(&cluster).await?.is_empty());
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_driver_that_cannot_be_reached_creates_no_framework() {
    unreachable_driver().await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn a_master_without_the_flag_names_it_in_its_log() {
    let cluster = Cluster::start(1, 0, Settings::default()).await.unwrap();
    let mut driver = Driver::connect(cluster.masters[0].address).await.unwrap();
    assert_eq!(driver.send_as(&driver.pid.clone(), driver.subscription(false)).await.unwrap(), 501);
    wait_for_log(&cluster, "--native-schedulers").await.unwrap();
}

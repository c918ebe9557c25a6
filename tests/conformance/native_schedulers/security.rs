//! Native drivers on a cluster with TLS and credentials.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use futures::{FutureExt, future::LocalBoxFuture};
use mesarch_client::MachineRole;
use mesarch_libprocess::scheduler::call_of;
use mesarch_proto::mesos::internal::*;
use mesarch_proto::mesos::v1::{TaskState, scheduler::call::Type};
use mesarch_security::Connector;
use mesarch_testkit::{Cluster, RawHttp, Settings};

use super::driver::{Driver, message_of, request};
use super::{frameworks, native, wait_for_frameworks};
use crate::e2e::security::administer;

/// Starts a cluster with the team `shop`. Returns the token of its member Alice.
async fn start(flags: &[&str]) -> Result<(Cluster, String)> {
    let cluster = Cluster::start(1, 0, Settings { secure: true, ..native(flags) }).await?;
    administer(&cluster, &["team", "add", "shop", "--agent-network"]).await?;
    let token = administer(&cluster, &["user", "add", "alice", "--team", "shop"]).await?;
    Ok((cluster, token))
}

fn of_shop(mut driver: Driver) -> Driver {
    (driver.framework.roles, driver.framework.user) = (vec!["shop".into()], String::new());
    driver
}

async fn with_tls(cluster: &Cluster) -> Result<Driver> {
    let connector = cluster.access().connector(MachineRole::Master);
    Driver::connect_with(&connector, cluster.masters[0].address).await.map(of_shop)
}

async fn sign_in(driver: &mut Driver, token: &str) -> Result<()> {
    ensure!(driver.authenticate("PLAIN", "alice", token).await? == ["PLAIN"]);
    driver.receive::<AuthenticationCompletedMessage>().await.map(drop)
}

/// Subscribes as a member of the team `shop`. The returned future completes when the master ends the
/// subscription.
pub(crate) async fn subscribe_member(
    connector: &Connector,
    master: SocketAddr,
    user: &str,
    secret: &str,
) -> Result<LocalBoxFuture<'static, Result<()>>> {
    let mut driver = of_shop(Driver::connect_with(connector, master).await?);
    driver.authenticate("PLAIN", user, secret).await?;
    driver.receive::<AuthenticationCompletedMessage>().await?;
    driver.subscribe(false).await?;
    let end = async move {
        // Each attempt has a timeout.
        while driver.error().await.is_err() {}
        Ok(())
    };
    Ok(end.boxed_local())
}

async fn refusals() -> Result<()> {
    let (cluster, token) = start(&[]).await?;
    let mut plain = Driver::connect(cluster.masters[0].address).await?;
    plain.begin_authentication().await?;
    ensure!(plain.error().await?.contains("LIBPROCESS_SSL_ENABLED"));

    let mut driver = with_tls(&cluster).await?;
    for (mechanism, secret, reason) in
        [("PLAIN", "wrong", "the credential is wrong"), ("CRAM-MD5", &token, "only the SASL mechanism")]
    {
        driver.authenticate(mechanism, "alice", secret).await?;
        // Anybody can guess the receiver of SASL's own message for a failure.
        let error = driver.receive::<AuthenticationFailedMessage>().await.err();
        ensure!(error.is_some_and(|error| error.to_string().contains(reason)), "{mechanism}");
    }
    driver.send(driver.subscription(false)).await?;
    ensure!(driver.error().await?.contains("requires a credential"));

    sign_in(&mut driver, &token).await?;
    driver.send_as(&driver.sibling("other"), driver.subscription(false)).await?;
    ensure!(driver.error().await?.contains("requires a credential"), "the credential is for one scheduler");
    driver.framework.principal = Some("admin".into());
    driver.send(driver.subscription(false)).await?;
    ensure!(driver.error().await?.contains("does not match principal"));
    (driver.framework.principal, driver.framework.roles) = (None, vec!["blog".into()]);
    driver.send(driver.subscription(false)).await?;
    ensure!(driver.error().await?.contains("blog"));
    ensure!(frameworks(&cluster).await?.is_empty());
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn each_refusal_reaches_the_scheduler_with_its_reason() {
    refusals().await.unwrap();
}

async fn bound_to_connection() -> Result<()> {
    let (cluster, token) = start(&[]).await?;
    let mut driver = with_tls(&cluster).await?;
    sign_in(&mut driver, &token).await?;
    let id = driver.subscribe(false).await?;
    ensure!(driver.last.as_ref().is_some_and(|last| last.is_encrypted));

    let connector = cluster.access().connector(MachineRole::Master);
    let forged = RawHttp::connect_with(&connector, &cluster.addresses()[0]).await?;
    let genuine = std::mem::replace(&mut driver.connection, forged);
    driver.send(message_of(&call_of(Type::Teardown, id))).await?;
    driver.send(driver.subscription(true)).await?;
    driver.authenticate("PLAIN", "alice", "wrong").await?;
    // The master answers this message after the forged ones.
    driver.begin_authentication().await?;
    driver.receive::<AuthenticationMechanismsMessage>().await?;
    driver.connection = genuine;
    driver.check_subscribed().await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_subscription_belongs_to_its_connection() {
    bound_to_connection().await.unwrap();
}

async fn rate_limit() -> Result<()> {
    const RATE: usize = 50;
    let (cluster, token) = start(&["--plain-http", &format!("--requests-per-second-max={RATE}")]).await?;
    let mut driver = of_shop(Driver::connect(cluster.masters[0].address).await?);
    sign_in(&mut driver, &token).await?;
    driver.subscribe(false).await?;
    let began = std::time::Instant::now();
    driver.connection.write(&request(&driver.pid, &driver.heartbeat()).repeat(3 * RATE)).await?;
    for _ in 0..3 * RATE {
        driver.status(TaskState::TaskUnknown).await?;
    }
    ensure!(began.elapsed().as_secs() >= 1, "the limit does not apply");
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn messages_above_the_rate_limit_wait() {
    rate_limit().await.unwrap();
}

async fn many_drivers() -> Result<()> {
    let (cluster, token) = start(&[]).await?;
    let mut driver = with_tls(&cluster).await?;
    sign_in(&mut driver, &token).await?;
    driver.subscribe(false).await?;
    let subscribed = driver.pid.clone();
    for number in 0..70 {
        driver.pid = subscribed.replace("scheduler-1", &format!("scheduler-1{number}"));
        sign_in(&mut driver, &token).await?;
    }
    driver.pid = subscribed;
    driver.check_subscribed().await?;
    // Only a message that still has its credential can be refused for it.
    administer(&cluster, &["user", "remove", "alice"]).await?;
    ensure!(driver.send_as(&driver.pid.clone(), driver.heartbeat()).await? == 401);
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_program_can_start_any_number_of_drivers_one_after_the_other() {
    many_drivers().await.unwrap();
}

async fn protected_connection() -> Result<()> {
    const CONNECTIONS: usize = 64;
    let (cluster, token) =
        start(&[&format!("--connections-max={CONNECTIONS}"), "--idle-timeout=5secs"]).await?;
    let mut driver = with_tls(&cluster).await?;
    sign_in(&mut driver, &token).await?;
    let mut strangers = Vec::new();
    for _ in 0..=CONNECTIONS / 2 {
        strangers.push(RawHttp::connect(&cluster.addresses()[0]).await?);
    }
    ensure!(strangers[0].is_closed().await?);
    drop(strangers);
    driver.subscribe(false).await?;
    administer(&cluster, &["user", "remove", "alice"]).await?;
    ensure!(driver.connection.is_closed().await?);
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_connection_is_protected_from_its_authentication_until_the_end_of_its_credential() {
    protected_connection().await.unwrap();
}

async fn backlog_at_exit() -> Result<()> {
    const RATE: usize = 20;
    let (cluster, token) = start(&["--plain-http", &format!("--requests-per-second-max={RATE}")]).await?;
    let mut driver = of_shop(Driver::connect(cluster.masters[0].address).await?);
    sign_in(&mut driver, &token).await?;
    let teardown = message_of(&call_of(Type::Teardown, driver.subscribe(false).await?));
    // The master needs several seconds for these calls, and cannot send their answers.
    let calls = [request(&driver.pid, &driver.heartbeat()).repeat(6 * RATE), request(&driver.pid, &teardown)];
    driver.connection.write(&calls.concat()).await?;
    drop(driver);
    wait_for_frameworks(&cluster, "the framework to be removed", <[_]>::is_empty).await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_subscription_lasts_until_the_last_calls_of_an_exited_scheduler_are_executed() {
    backlog_at_exit().await.unwrap();
}

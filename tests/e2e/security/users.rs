//! Frameworks and operators: their credentials, their limits and the audit trail.

use anyhow::{Context, Result, ensure};
use mesarch_client::builders::framework;
use mesarch_client::scheduler::{Event, Options, Scheduler};
use mesarch_client::v1::{FrameworkId, FrameworkInfo};
use mesarch_client::{Access, MachineRole};
use mesarch_testkit::{Cluster, DEADLINE, Settings};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{access_with, administer, administer_with, agent_id, connect, run_as, secure};

async fn subscribe(cluster: &Cluster, access: Access, info: FrameworkInfo) -> Result<Scheduler> {
    Ok(timeout(DEADLINE, Scheduler::connect(Options { access, ..Options::new(cluster.addresses(), info) }))
        .await??)
}

async fn frameworks() -> Result<()> {
    let cluster = Cluster::start(1, 1, secure()).await?;
    for (access, reason) in
        [(Access::default(), "requires TLS"), (access_with(&cluster, None)?, "credential")]
    {
        let error = subscribe(&cluster, access, framework("stranger"))
            .await
            .err()
            .context("a stranger subscribed")?;
        ensure!(format!("{error:#}").contains(reason), "{error:#}");
    }
    let ann = administer(&cluster, &["user", "add", "ann"]).await?;
    let bob = administer(&cluster, &["user", "add", "bob"]).await?;
    let acls = json!({"run_tasks": [
        {"principals": {"type": "ANY"}, "users": {"values": ["nobody"]}},
        {"principals": {"type": "ANY"}, "users": {"type": "NONE"}}]});
    administer_with(&cluster, &["acl", "set", "--yes"], &acls.to_string()).await?;
    for (arguments, reason) in [(["--user", "root"], "run_tasks"), (["--user", ""], "run_tasks")] {
        let ended = run_as(&cluster, Some(&ann), &[&["run"], &arguments[..], &["true"]].concat()).await?;
        ensure!(ended.status == 125 && ended.err.contains(reason), "{ended:?}");
    }

    let info = FrameworkInfo { failover_timeout: Some(600.0), ..framework("of ann") };
    let mut scheduler = subscribe(&cluster, access_with(&cluster, Some(&ann))?, info.clone()).await?;
    let id: FrameworkId = scheduler.subscription().context("subscribed")?.0;
    let stolen =
        subscribe(&cluster, access_with(&cluster, Some(&bob))?, FrameworkInfo { id: Some(id), ..info }).await;
    ensure!(stolen.is_err(), "bob has taken over the framework of ann");
    scheduler.calls().suppress(&[]).await?;

    // An administrator who resets the own token must receive the new one.
    let mut own = administer(&cluster, &["user", "add", "carl", "--admin"]).await?;
    for _ in 0..3 {
        let ended = run_as(&cluster, Some(&own), &["user", "reset", "carl"]).await?;
        ensure!(ended.status == 0, "{ended:?}");
        own = ended.out.trim().to_owned();
    }

    administer(&cluster, &["user", "remove", "ann"]).await?;
    timeout(DEADLINE, async {
        while !matches!(scheduler.next().await, Ok(Event::Disconnected { .. }) | Err(_)) {}
    })
    .await
    .context("the stream goes on")
}

async fn audit() -> Result<()> {
    let mut cluster = Cluster::start(3, 1, secure()).await?;
    let agent = agent_id(&cluster, 0).await?;
    let token = administer(&cluster, &["user", "add", "ann", "--admin"]).await?;
    let leader = cluster.wait_for_leader().await?;
    let call = json!({"type": "DRAIN_AGENT", "drain_agent": {"agent_id": {"value": agent}}});
    let access = access_with(&cluster, Some(&token))?;
    ensure!(access.call(MachineRole::Master, &cluster.addresses()[leader], &call).await?.status == 200);
    cluster.kill_leader().await?;

    let records: Value =
        serde_json::from_str(&administer(&cluster, &["audit", &agent, "-o", "json"]).await?)?;
    let record = records.as_array().and_then(|records| records.last()).context("a record")?;
    ensure!(record["principal"] == "ann" && record["action"] == "drain_agent", "{record}");
    ensure!(record["address"] == "127.0.0.1" && record["before"] == "active", "{record}");
    let request = record["request_id"].as_str().filter(|id| !id.is_empty()).context("a request id")?;
    let log = cluster.masters[leader].log();
    ensure!(
        log.lines().filter(|line| line.contains(" audit ") && line.contains(request)).count() == 1,
        "{log}"
    );
    Ok(())
}

/// Sends requests with this header until one gets the status 429. Returns the statuses before it.
async fn until_limited(cluster: &Cluster, authorization: &str) -> Result<Vec<u16>> {
    let mut statuses = Vec::new();
    while statuses.len() < 200 {
        let mut http = connect(cluster, &cluster.masters[0]).await?;
        let head = http.request("GET", "/state", &[&format!("Authorization: {authorization}")], b"").await?;
        if head.status == 429 {
            ensure!(head.header("retry-after").is_some(), "{head:?}");
            return Ok(statuses);
        }
        statuses.push(head.status);
    }
    anyhow::bail!("no limit for {authorization}")
}

async fn limits() -> Result<()> {
    let settings = Settings { master_flags: vec!["--requests-per-second-max=5".to_owned()], ..secure() };
    let cluster = Cluster::start(1, 0, settings).await?;
    let ann = administer(&cluster, &["user", "add", "ann"]).await?;
    let bob = administer(&cluster, &["user", "add", "bob"]).await?;
    let allowed = until_limited(&cluster, &format!("Bearer {ann}")).await?;
    ensure!(allowed.len() >= 5 && allowed.iter().all(|status| *status == 200), "{allowed:?}");
    let refused = until_limited(&cluster, "Bearer guess").await?;
    ensure!(refused.len() >= 20 && refused.iter().all(|status| *status == 401), "{refused:?}");
    // Neither limit affects another user at the same address.
    let reply = access_with(&cluster, Some(&bob))?
        .get(MachineRole::Master, &cluster.addresses()[0], "/state")
        .await?;
    ensure!(reply.status == 200, "{reply:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_framework_needs_a_user_and_belongs_to_it() {
    frameworks().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_audit_trail_names_who_drained_an_agent_after_a_failover() {
    audit().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn requests_per_user_and_failed_logins_are_limited() {
    limits().await.unwrap();
}

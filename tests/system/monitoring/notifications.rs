//! Checks what Alertmanager sends to people: an outage is reported once, and is resolved only when it has
//! ended.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use mesarch_testkit::{Cluster, Settings, Timers, wait_for, wait_for_within};
use tokio::time::sleep;

use super::alertmanager::{Alertmanager, SPEED};
use super::dashboards::{SERVICES_DOWN, panel_query};
use super::prometheus::{Prometheus, RULES, faster, impatient_rules};
use crate::support::command::{mesarch, run};

/// Time in which Alertmanager sends what it knows: more than the waits and intervals of its groups.
const QUIET_TIME: Duration = Duration::from_secs(180 / SPEED);

async fn watch(cluster: &Cluster, rules: &str) -> Result<(Prometheus, Alertmanager)> {
    let alertmanager = Alertmanager::start(cluster).await?;
    Ok((Prometheus::alerting(cluster, rules, alertmanager.address).await?, alertmanager))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system: needs root and Prometheus"]
async fn only_a_stored_backup_counts_and_a_cluster_without_any_is_reported() -> Result<()> {
    const ALERT: &str = "MesarchBackupsStopped";
    const CHANGED_WITHIN: Duration = Duration::from_secs(120);

    let cluster = Cluster::start(1, 0, Settings::default()).await?;
    let (_prometheus, alertmanager) = watch(&cluster, &impatient_rules()).await?;
    alertmanager.wait_for("ticket", ALERT, "No backup").await?;

    // The device /dev/full is a disk without space.
    for (device, is_stored) in [("/dev/null", true), ("/dev/full", false)] {
        let save = async || {
            sleep(Duration::from_secs(1)).await;
            let mut command = mesarch(&cluster.addresses()[0], &["snapshot", "save", "-"]).ok()?;
            let status = command.stdout(fs::File::create(device).ok()?).status().await.ok()?;
            (status.success() == is_stored && alertmanager.is_firing(ALERT) != is_stored).then_some(())
        };
        wait_for_within(CHANGED_WITHIN, &format!("the notice about backups to {device}"), save).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system: needs root and Prometheus"]
async fn services_that_flap_or_crash_page_and_a_lost_quorum_does_not_resolve_that() -> Result<()> {
    const ALERT: &str = "MesarchServiceDown";
    const STACK: &str = r#"
name: shop
services:
  flapping:
    command: sleep 600
    healthcheck: { test: '[ $$(($$(date +%s) % 15)) -lt 4 ]', interval: 1s, retries: 1, start_period: 20s, start_interval: 1s }
  crashing:
    command: sh -c 'sleep 1; false'
"#;

    let mut cluster = Cluster::start(3, 1, Settings::default()).await?;
    let (prometheus, alertmanager) = watch(&cluster, &faster(RULES, SPEED)).await?;
    let masters = cluster.addresses().join(",");
    let file = cluster.dir().join("compose.yml");
    fs::write(&file, STACK)?;
    let deployed = run(&masters, &["stack", "deploy", "--detach", &file.display().to_string()]).await?;
    ensure!(deployed.status == 0, "{deployed:?}");

    for service in ["shop/flapping", "shop/crashing"] {
        alertmanager.wait_for("page", ALERT, service).await?;
    }
    wait_for("the event of the problem", async || {
        let events = run(&masters, &["events"]).await.ok()?.out;
        events.lines().any(|line| line.contains("service_down") && line.contains("began")).then_some(())
    })
    .await?;

    cluster.masters[..2].iter_mut().try_for_each(|master| master.kill())?;
    alertmanager.wait_for("page", "MesarchNoLeader", "").await?;
    sleep(QUIET_TIME).await;

    let sent = alertmanager.sent(ALERT);
    ensure!(sent.iter().all(|notice| notice.is_firing), "{sent:#?}");
    prometheus.shows(&format!("count({})", panel_query(SERVICES_DOWN)?), 2.0).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system: needs root and Prometheus"]
async fn a_master_that_is_away_most_of_the_time_pages() -> Result<()> {
    const ALERT: &str = "MesarchQuorumAtRisk";
    // One such absence is too short for the alert.
    const ABSENCE: Duration = Duration::from_secs(270 / SPEED);
    const ABSENCES_MAX: usize = 8;

    let mut cluster =
        Cluster::start(3, 0, Settings { timers: Timers::Production, ..Settings::default() }).await?;
    let (prometheus, alertmanager) = watch(&cluster, &faster(RULES, SPEED)).await?;

    for _ in 0..ABSENCES_MAX {
        prometheus.shows("max(mesarch_raft_failures_tolerated >= 0)", 1.0).await?;
        cluster.masters[0].kill()?;
        sleep(ABSENCE).await;
        if alertmanager.is_firing(ALERT) {
            break;
        }
        cluster.masters[0].start()?;
    }

    ensure!(alertmanager.is_firing(ALERT), "nobody was paged");
    alertmanager.wait_for("ticket", "MesarchMasterUnhealthy", &cluster.addresses()[0]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system: needs root and Prometheus"]
async fn a_lost_zone_sends_one_notification_that_names_it() -> Result<()> {
    const EFFECTS: [&str; 5] = [
        "MesarchMasterDown",
        "MesarchMasterUnhealthy",
        "MesarchQuorumAtRisk",
        "MesarchManyAgentsMissing",
        "MesarchAgentMissing",
    ];

    let zones = [
        ("master-1", "a"),
        ("master-2", "b"),
        ("master-3", "c"),
        ("agent-1", "a"),
        ("agent-2", "a"),
        ("agent-3", "b"),
    ];
    let node_flags = zones.map(|(node, zone)| (node.to_owned(), format!("--domain=eu/{zone}"))).into();
    let mut cluster = Cluster::start(3, 3, Settings { node_flags, ..Settings::default() }).await?;
    let (prometheus, alertmanager) = watch(&cluster, &faster(RULES, SPEED)).await?;
    prometheus.shows("job:mesarch_agents_missing:sum", 0.0).await?;

    cluster.masters[0].kill()?;
    cluster.agents[..2].iter_mut().try_for_each(|agent| agent.kill())?;
    alertmanager.wait_for("page", "MesarchZoneLost", "eu/a").await?;
    for alert in EFFECTS {
        prometheus.wait_for_alert(alert, true).await?;
    }
    sleep(QUIET_TIME).await;

    let mut sent = alertmanager.sent("MesarchZoneLost");
    sent.extend(EFFECTS.iter().flat_map(|alert| alertmanager.sent(alert)));
    ensure!(sent.len() == 1, "{sent:#?}");
    Ok(())
}

//! Causes incidents, measures them from outside, and compares panels, alerts, events and logs with that.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use mesarch_testkit::{Cluster, Node, Settings, wait_for};
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::dashboards::panel_query;
use super::prometheus::{Prometheus, now};
use super::stacks::deploy;
use crate::support::admin::set_weight;
use crate::support::command::run;

/// Long enough for a master to count as lost, and for a leader without a quorum to end its term.
const OUTAGE: Duration = Duration::from_secs(8);
/// Covers the intervals of gauges and scrapes, and a busy machine. Each incident lasts over twice as long.
const TOLERANCE_SECONDS: f64 = 3.0;
/// Maximum wait for one master, before the test tries the next one.
const WRITE_WITHIN: Duration = Duration::from_secs(2);
const THREE_INSTANCES: &str = "command: sleep 600, deploy: { replicas: 3, update_config: { monitor: 1ms } }";

fn check_close(what: &str, recorded: f64, measured: f64) -> Result<()> {
    let is_close = (recorded - measured).abs() < TOLERANCE_SECONDS;
    ensure!(is_close, "{what}: recorded {recorded} s, measured {measured} s");
    Ok(())
}

/// Waits until a query shows the seconds that have passed since the time `began`.
async fn shows_time_since(prometheus: &Prometheus, query: &str, began: f64) -> Result<()> {
    prometheus.shows(&format!("abs(({query}) - (time() - {began})) < bool {TOLERANCE_SECONDS}"), 1.0).await
}

/// Waits for the first event that is dated after the time `since`, and contains all `parts` in its JSON.
async fn wait_for_event(cluster: &Cluster, since: f64, parts: &[&str]) -> Result<Value> {
    wait_for(&format!("an event with {parts:?}"), async || {
        let events = run(&cluster.addresses().join(","), &["events", "-o", "json"]).await.ok()?.out;
        events
            .lines()
            .filter(|line| parts.iter().all(|part| line.contains(*part)))
            .filter_map(|line| serde_json::from_str::<Value>(line).ok())
            .find(|event| event["time"].as_f64() > Some(since))
    })
    .await
}

/// Counts the lines that contain all `parts` in the logs of all masters.
fn count_lines(cluster: &Cluster, parts: &[&str]) -> usize {
    let logs: String = cluster.masters.iter().map(Node::log).collect();
    logs.lines().filter(|line| parts.iter().all(|part| line.contains(*part))).count()
}

async fn wait_for_lines(cluster: &Cluster, count: usize, parts: &[&str]) -> Result<()> {
    let logged = wait_for("the log", async || (count_lines(cluster, parts) == count).then_some(())).await;
    logged.with_context(|| format!("{} lines have {parts:?}, not {count}", count_lines(cluster, parts)))
}

/// Waits until one of these masters commits a change. Returns the time of that.
async fn first_write(cluster: &Cluster, masters: &[usize]) -> Result<f64> {
    wait_for("a committed change", async || {
        for index in masters {
            let write = set_weight(cluster.masters[*index].address, "eng", 2000);
            if matches!(timeout(WRITE_WITHIN, write).await, Ok(Ok(()))) {
                return Some(now());
            }
        }
        None
    })
    .await
}

/// Checks that the event has the measured time without a leader, and all other records the same figure.
async fn check_leaderless(cluster: &Cluster, prometheus: &Prometheus, began: f64, ended: f64) -> Result<()> {
    let suffix = " s without a working leader";
    let event = wait_for_event(cluster, began, &[suffix]).await?;
    let figure = event["detail"].as_str().and_then(|detail| detail.strip_suffix(suffix)?.rsplit(' ').next());
    let seconds: f64 = figure.context("the event has no figure")?.parse()?;
    check_close("the time without a leader", seconds, ended - began)?;

    wait_for_lines(cluster, 1, &[&format!("leaderless_seconds={seconds:?}")]).await?;
    prometheus.shows(&panel_query("Time without a working leader")?, seconds).await?;
    let histogram = "sum(mesarch_master_leaderless_seconds_sum)";
    prometheus.shows(&format!("abs({histogram} - {seconds}) < bool {TOLERANCE_SECONDS}"), 1.0).await
}

/// Checks that the panel shows the silence of this master since the time `began`.
async fn check_silence(prometheus: &Prometheus, node: usize, began: f64) -> Result<()> {
    let panel = panel_query("Silence of a master")?;
    let series = format!(r#"({panel}) and on (node) mesarch_raft_member_silent_seconds{{node="{node}"}}"#);
    shows_time_since(prometheus, &series, began).await
}

/// Checks the events and log lines of a master that was lost at the time `began`, and has returned.
async fn check_absence(cluster: &Cluster, node: usize, began: f64) -> Result<()> {
    let object = format!(r#""object":"{node} ("#);
    let lost = wait_for_event(cluster, 0.0, &[&object, r#""event":"lost""#]).await?;
    check_close("the time of the loss", lost["time"].as_f64().context("a time")?, began)?;
    wait_for_event(cluster, began, &[&object, r#""event":"returned""#]).await?;

    for name in ["lost", "returned"] {
        wait_for_lines(cluster, 1, &[&format!(r#"kind=master object="{node} ("#), &format!("event={name}")])
            .await?;
    }
    Ok(())
}

fn with_quick_agent_loss() -> Settings {
    let flags = ["--agent-reregister-timeout=1s", "--agent-removal-limit-percent=100"];
    Settings { master_flags: flags.map(str::to_owned).into(), ..Settings::default() }
}

/// Waits until the panel has this number of failures in the last minute. Prometheus extrapolates rates.
async fn shows_failures(prometheus: &Prometheus, count: f64) -> Result<()> {
    let panel = panel_query("Failures per minute, by reason")?;
    prometheus.shows(&format!("abs(sum({panel}) / {count} - 1) < bool 0.2"), 1.0).await?;
    prometheus.shows("sum(mesarch_task_failures_total)", count).await
}

/// Lets three tasks exceed their memory, and checks that the panel and the log count only these failures.
async fn check_oom_kills(cluster: &Cluster, prometheus: &Prometheus) -> Result<()> {
    let panel = panel_query("OOM kills per minute")?;
    prometheus.shows(&panel, 0.0).await?;

    // Without a shell, each task has only one process that the kernel can kill.
    let command = "run --tasks 3 --mem 32 dd if=/dev/zero of=/dev/null bs=200M count=1";
    let ended = run(&cluster.addresses()[0], &command.split(' ').collect::<Vec<_>>()).await?;
    ensure!(ended.err.contains("Memory limit exceeded"), "{ended:?}");

    prometheus.shows(&format!("round({panel})"), 3.0).await?;
    wait_for_lines(cluster, 3, &["kind=task", "event=oom_kill"]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system: needs Prometheus"]
async fn the_first_lost_agent_shows_its_three_tasks_as_failures() -> Result<()> {
    let mut cluster = Cluster::start(1, 1, with_quick_agent_loss()).await?;
    deploy(&cluster, "web", THREE_INSTANCES, 0).await?;
    let prometheus = Prometheus::watching(&cluster).await?;

    let began = now();
    prometheus.expect(&["MesarchAgentMissing"], async { cluster.agents[0].kill() }).await?;
    shows_failures(&prometheus, 3.0).await?;

    cluster.agents[0].start()?;
    for name in ["unreachable", "returned"] {
        wait_for_event(&cluster, began, &[r#""kind":"agent""#, &format!(r#""event":"{name}""#)]).await?;
        wait_for_lines(&cluster, 1, &["kind=agent", &format!("event={name}")]).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system: needs control groups and Prometheus"]
async fn crashes_oom_kills_a_failed_rollout_and_its_rollback_are_recorded() -> Result<()> {
    let cluster = Cluster::start(1, 1, Settings::default()).await?;
    deploy(&cluster, "web", "command: sleep 600, deploy: { update_config: { monitor: 1ms } }", 0).await?;
    let prometheus = Prometheus::watching(&cluster).await?;

    run(&cluster.addresses()[0], &["run", "--tasks", "12", "false"]).await?;
    wait_for_lines(&cluster, 12, &["event=failed"]).await?;
    shows_failures(&prometheus, 12.0).await?;
    check_oom_kills(&cluster, &prometheus).await?;

    let began = now();
    let broken =
        "command: 'false', x-mesarch: { deadline: 12s }, deploy: { update_config: { monitor: 11s } }";
    let alert = r#"MesarchRolloutFailed,stack="web",severity="warning""#;
    prometheus.expect(&[alert], deploy(&cluster, "web", broken, 1)).await?;
    for text in ["rolling back to revision 1", "rolled back to revision 1"] {
        wait_for_event(&cluster, began, &[text]).await?;
        wait_for_lines(&cluster, 1, &[r#"kind=stack object="web" event=progress"#, text]).await?;
    }
    ensure!(count_lines(&cluster, &[r#"object="web" event=failed"#]) > 0, "no crash of web is logged");

    // The stack serves again, so it has not failed.
    let panel = panel_query("Stacks by state")?;
    let rolled_back = format!(r#"({panel}) and on (state) mesarch_cluster_stacks{{state="rolled_back"}}"#);
    prometheus.shows(&rolled_back, 1.0).await
}

/// These tests compare durations with the clock, so they need a machine that is not overloaded.
mod long {
    use super::*;

    const ALERT: &str = r#"MesarchServiceDown,stack="web",service="main",severity="critical""#;
    const DOWN_AFTER_SECONDS: f64 = 60.0;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "system: needs Prometheus"]
    async fn the_outage_of_a_frozen_leader_includes_the_time_before_the_election() -> Result<()> {
        let cluster = Cluster::start(3, 0, Settings::default()).await?;
        let prometheus = Prometheus::watching(&cluster).await?;
        let leader = cluster.wait_for_leader().await?;

        cluster.masters[leader].pause()?;
        let began = now();
        let ended = first_write(&cluster, &[(leader + 1) % 3, (leader + 2) % 3]).await?;
        check_silence(&prometheus, cluster.node_id(leader), began).await?;
        prometheus.wait_for_alert(r#"MesarchQuorumAtRisk,severity="critical""#, true).await?;

        cluster.masters[leader].resume()?;
        check_leaderless(&cluster, &prometheus, began, ended).await?;
        check_absence(&cluster, cluster.node_id(leader), began).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "system: needs Prometheus"]
    async fn a_lost_quorum_is_recorded_with_its_duration_and_its_masters() -> Result<()> {
        let mut cluster = Cluster::start(3, 0, Settings::default()).await?;
        let prometheus = Prometheus::watching(&cluster).await?;
        let leader = cluster.wait_for_leader().await?;
        let frozen = (leader + 1) % 3;
        let dead = (leader + 2) % 3;

        // A frozen master later reads old heartbeats, which must not shorten the outage.
        cluster.masters[frozen].pause()?;
        cluster.masters[dead].kill()?;
        let began = now();
        sleep(OUTAGE).await;
        prometheus.wait_for_alert(r#"MesarchNoLeader,severity="critical""#, true).await?;
        for index in [frozen, dead] {
            check_silence(&prometheus, cluster.node_id(index), began).await?;
        }

        cluster.masters[frozen].resume()?;
        let ended = first_write(&cluster, &[leader, frozen]).await?;
        check_leaderless(&cluster, &prometheus, began, ended).await?;
        prometheus.wait_for_alert("MesarchNoLeader", false).await?;

        let node = cluster.node_id(dead);
        wait_for_lines(&cluster, 1, &[&format!(r#"object="{node} ("#), "event=lost"]).await?;
        cluster.masters[dead].start()?;
        check_absence(&cluster, node, began).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "system: needs Prometheus"]
    async fn the_duration_of_an_outage_survives_the_death_of_all_masters() -> Result<()> {
        let mut cluster = Cluster::start(3, 0, Settings::default()).await?;
        // The idle time since the last log entry must not count.
        let idle = sleep(OUTAGE);
        let prometheus = Prometheus::watching(&cluster).await?;
        idle.await;

        cluster.masters.iter_mut().try_for_each(Node::kill)?;
        let began = now();
        sleep(OUTAGE).await;
        cluster.masters.iter_mut().try_for_each(Node::start)?;
        let ended = first_write(&cluster, &[0, 1, 2]).await?;
        check_leaderless(&cluster, &prometheus, began, ended).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "system: needs Prometheus"]
    async fn a_service_is_down_after_a_minute_and_stays_so_across_a_failover() -> Result<()> {
        let mut cluster = Cluster::start(3, 1, with_quick_agent_loss()).await?;
        deploy(&cluster, "web", THREE_INSTANCES, 0).await?;
        let prometheus = Prometheus::watching(&cluster).await?;

        cluster.agents[0].kill()?;
        let began = now();
        sleep(Duration::from_secs_f64(DOWN_AFTER_SECONDS / 2.0)).await;
        prometheus.wait_for_alert(ALERT, true).await?;
        let delay = now() - began;
        ensure!(delay > DOWN_AFTER_SECONDS - TOLERANCE_SECONDS, "the alert fired after {delay} s");
        shows_time_since(&prometheus, "mesarch_cluster_service_down_seconds", began).await?;
        // By now, each follower has probed the healthy leader.
        prometheus.shows("count(mesarch_master_leader_silent == 0)", 3.0).await?;

        let former = cluster.kill_leader().await?;
        let address = cluster.masters[former].address;
        let of_successor = format!(r#"mesarch_cluster_service_down_seconds{{instance!="{address}"}}"#);
        shows_time_since(&prometheus, &of_successor, began).await?;
        prometheus.wait_for_alert(ALERT, true).await?;
        let panel = panel_query("Stacks by state")?;
        let down = format!(r#"({panel}) and on (state) mesarch_cluster_stacks{{state="down"}}"#);
        prometheus.shows(&down, 1.0).await?;

        // The outage ends after a minute of health, and its alert a minute later.
        cluster.agents[0].start()?;
        sleep(Duration::from_secs(100)).await;
        prometheus.wait_for_alert(ALERT, false).await
    }
}

//! One Prometheus watches a secure cluster while it fills up and loses masters and agents. The dashboards
//! then show all this.

use std::fs;

use anyhow::{Context, Result, ensure};
use mesarch_client::scheduler::{Options, Scheduler};
use mesarch_client::{MachineRole, builders::framework};
use mesarch_testkit::{Cluster, Settings, wait_for};
use serde_json::Value;
use tokio::process::Command;

use super::dashboards;
use super::prometheus::{Prometheus, program};
use crate::e2e::security::{administer, secure};
use crate::support::command::{Running, finish, mesarch};
use crate::support::long_running_task::LongRunningTask;

const PAGE: &str = include_str!("../../../ops/docs/how-to/monitoring.md");

fn command(cluster: &Cluster, line: &str) -> Result<Command> {
    let mut command = mesarch(&cluster.addresses().join(","), &line.split(' ').collect::<Vec<_>>())?;
    command.env("MESARCH_CONFIG", cluster.admin_config());
    Ok(command)
}

async fn succeed(cluster: &Cluster, line: &str) -> Result<String> {
    administer(cluster, &line.split(' ').collect::<Vec<_>>()).await
}

/// Gives Prometheus its user, with the commands of the page.
async fn admit(cluster: &Cluster, prometheus: &Prometheus, targets: f64) -> Result<()> {
    let block = |language: &str| PAGE.split(&format!("```{language}\n")).nth(1)?.split("```").next();
    let script = block("sh")
        .context("commands")?
        .replace("/etc/prometheus", &prometheus.folder().display().to_string());
    let function = format!("mesarch() {{ '{}' \"$@\"; }}\n", cluster.program().display());
    let mut bash = Command::new("bash");
    bash.args(["-ec", &(function + &script)]).env("MESARCH_CONFIG", cluster.admin_config());
    bash.env("MESARCH_MASTER", cluster.addresses().join(","));
    let ended = finish(bash).await?;
    ensure!(ended.status == 0, "{ended:?}");
    prometheus.shows("sum(up)", targets).await
}

async fn fill(cluster: &Cluster, prometheus: &Prometheus) -> Result<Running> {
    let disconnect = async { LongRunningTask::start_in(cluster, "steady", 600.0).await.map(drop) };
    prometheus.expect(&[r#"MesarchFrameworkMissing,name="steady""#], disconnect).await?;

    // The dashboard needs a stack with a problem. This one takes no resources.
    let file = cluster.dir().join("compose.yml");
    let service = "{ command: 'true', deploy: { placement: { constraints: [node.hostname==none] } } }";
    fs::write(&file, format!("name: nowhere\nservices:\n  web: {service}\n"))?;
    succeed(cluster, &format!("stack deploy --detach {}", file.display())).await?;

    let broken = format!(r#"MesarchAgentFailsTasks,instance="{}""#, cluster.agents[0].address);
    let fail = finish(command(cluster, "run --tasks 12 --constraint broken /lacking/on/this/agent")?);
    prometheus.expect(&[&broken, "MesarchTasksFailing"], fail).await?;

    succeed(cluster, "quota set eng --guarantee cpus:1 --limit cpus:3").await?;
    let in_role =
        succeed(cluster, "run -d --launch-timeout 1m --role eng --tasks 12 --cpus 0.25 --mem 32 sleep 600");
    prometheus.expect(&[r#"MesarchRoleAtLimit,role="eng""#], in_role).await?;
    let wait = async { Running::start(command(cluster, "run --quiet --role eng true")?) };
    let waiting = prometheus.expect(&[r#"MesarchLongWait,role="eng""#], wait).await?;
    let rest = succeed(cluster, "run -d --launch-timeout 1m --tasks 3 --cpus 0.25 --mem 32 sleep 600");
    prometheus.expect(&[r#"MesarchClusterFull,resource="cpus""#], rest).await?;
    Ok(waiting)
}

/// Checks the values for the work of [`fill`], and the form of all metrics.
async fn check_metrics(cluster: &Cluster, prometheus: &Prometheus) -> Result<()> {
    let instances = cluster.addresses().join("|");
    for (query, value) in [
        (&*format!(r#"count(mesarch_master_leading{{instance=~"{instances}"}})"#), 3.0),
        ("mesarch_master_leading == 1 and mesarch_raft_is_leader == 1", 1.0),
        ("sum(mesarch_master_leading) + sum(mesarch_raft_is_leader)", 2.0),
        ("mesarch_raft_failures_tolerated >= 0", 1.0),
        (r#"mesarch_cluster_agents{state="active"}"#, 2.0),
        ("sum(mesarch_master_agent_links) + sum(mesarch_agent_attached)", 4.0),
        (r#"mesarch_cluster_frameworks{state="active"}"#, 4.0),
        (r#"mesarch_cluster_tasks{state="TASK_RUNNING"}"#, 16.0),
        ("sum(mesarch_agent_tasks)", 16.0),
        (r#"mesarch_cluster_capacity{resource="mem"}"#, f64::from(4096) * f64::from(1 << 20)),
        (r#"mesarch_role_allocated{role="eng",resource="cpus"}"#, 3.0),
        (r#"mesarch_role_queue_entries{role="eng"}"#, 1.0),
        (r#"mesarch_cluster_queue_entries{cause="blocked"}"#, 1.0),
        // Followers count too, so a failover loses nothing. A busy master samples only every few seconds.
        (
            r#"count(round(rate(mesarch_role_allocated_seconds_total{role="eng",resource="cpus"}[30s])) == 3)"#,
            3.0,
        ),
        ("count(process_cpu_seconds_total > 0 and process_resident_memory_bytes > 0)", 5.0),
        // Each node has two channels.
        ("count(mesarch_network_sent_bytes_total > 0 and mesarch_network_received_bytes_total > 0)", 10.0),
        (r#"count(mesarch_http_responses_total{result="ok"} > 0)"#, 5.0),
        ("count(mesarch_raft_peer_round_trip_seconds_sum > 0)", 6.0),
        ("count(mesarch_agent_master_round_trip_seconds_sum > 0)", 2.0),
    ] {
        prometheus.shows(query, value).await?;
    }
    let masters = cluster.masters.iter().map(|node| (MachineRole::Master, node));
    for (role, node) in masters.chain(cluster.agents.iter().map(|node| (MachineRole::Agent, node))) {
        let page = prometheus.folder().join("metrics");
        fs::write(&page, cluster.access().get(role, &node.address.to_string(), "/metrics").await?.body)?;
        let mut promtool = Command::new(program("promtool").await?);
        let output = promtool.args(["check", "metrics"]).stdin(fs::File::open(page)?).output().await?;
        ensure!(output.status.success(), "{}: {output:?}", node.name);
    }
    Ok(())
}

/// Lets a role wait for room in the full cluster, although it has a guarantee.
async fn wait_within_guarantee(cluster: &Cluster, prometheus: &Prometheus) -> Result<()> {
    succeed(cluster, "quota set ops --guarantee cpus:1").await?;
    let wait = succeed(cluster, "run -d --role ops --cpus 1 --mem 32 sleep 600");
    prometheus.expect(&[r#"MesarchGuaranteeUnmet,role="ops""#], wait).await?;
    // This role waits too, but is beyond its guarantee.
    prometheus.wait_for_alert(r#"MesarchGuaranteeUnmet,role="eng""#, false).await
}

async fn flood(cluster: &Cluster, prometheus: &Prometheus) -> Result<()> {
    let options = Options::new(cluster.addresses(), framework("noisy"));
    let scheduler = Scheduler::connect(Options { access: cluster.access().clone(), ..options }).await?;
    let calls = async {
        prometheus.shows(r#"count(mesarch_cluster_framework_calls_total{name="noisy"})"#, 1.0).await?;
        for _ in 0..20 {
            scheduler.calls().revive(&[]).await?;
        }
        Ok(())
    };
    prometheus.expect(&[r#"MesarchFrameworkFloods,name="noisy""#], calls).await?;
    Ok(scheduler.calls().teardown().await?)
}

async fn lose_masters(cluster: &mut Cluster, prometheus: &Prometheus) -> Result<()> {
    let alerts = ["MesarchMasterDown", "MesarchMasterUnhealthy", "MesarchQuorumAtRisk"];
    let first = prometheus.expect(&alerts, cluster.kill_leader()).await?;
    prometheus
        .shows("count(sum by (instance) (increase(mesarch_raft_peer_failures_total[5s])) > 0)", 2.0)
        .await?;
    prometheus.shows("count(increase(mesarch_agent_master_failures_total[1m]) > 0)", 2.0).await?;
    let second = (0..3).find(|index| *index != first).context("three masters")?;
    prometheus.expect(&["MesarchNoLeader"], async { cluster.masters[second].kill() }).await?;
    cluster.masters[second].start()?;
    let of_first = format!(r#"instance="{}""#, cluster.masters[first].address);
    let restart = async {
        for restarts in 1..=3 {
            cluster.masters[first].kill()?;
            cluster.masters[first].start()?;
            let seen = format!("changes(process_start_time_seconds{{{of_first}}}[1h])");
            prometheus.shows(&seen, f64::from(restarts)).await?;
        }
        Ok(())
    };
    prometheus.expect(&[&format!("MesarchRestarting,{of_first}")], restart).await?;
    for _ in 0..5 {
        prometheus.shows("sum(mesarch_raft_member_healthy == 1)", 3.0).await?;
        // An agent that misses several leaders in a row becomes unreachable.
        prometheus.shows("sum(mesarch_master_agent_links)", 2.0).await?;
        let transfer = async || succeed(cluster, "members transfer").await.ok();
        wait_for("a transfer of the leadership", transfer).await?;
    }
    // Former leaders report no queue.
    prometheus.shows(r#"sum(mesarch_cluster_queue_entries{cause="blocked"})"#, 1.0).await?;
    prometheus.wait_for_alert("MesarchLeaderChanges", true).await
}

async fn lose_agents(cluster: &mut Cluster, prometheus: &Prometheus) -> Result<()> {
    prometheus.shows("sum(mesarch_master_agent_links)", 2.0).await?;
    let deactivate = async {
        for agent in succeed(cluster, "get agents -o name").await?.lines() {
            succeed(cluster, &format!("deactivate {agent}")).await?;
        }
        Ok(())
    };
    prometheus.expect(&["MesarchNoActiveAgents"], deactivate).await?;
    // The agents are missed all the same, because they have tasks.
    let alerts = ["MesarchAgentMissing", "MesarchManyAgentsMissing", "MesarchTasksLost"];
    prometheus.expect(&alerts, async { cluster.agents.iter_mut().try_for_each(|agent| agent.kill()) }).await
}

async fn watch_a_cluster() -> Result<()> {
    let flags = |flags: &[&str]| flags.iter().map(ToString::to_string).collect();
    let settings = Settings {
        master_flags: flags(&["--agent-reregister-timeout=15s", "--agent-removal-limit-percent=100"]),
        agent_flags: flags(&["--resources=cpus:2;mem:2048", "--container-disk-watch-interval=1s"]),
        node_flags: vec![("agent-1".to_owned(), "--attributes=broken:yes".to_owned())],
        ..secure()
    };
    let mut cluster = Cluster::start(3, 2, settings).await?;
    let agents: Value = serde_json::from_str(&succeed(&cluster, "get agents -o json").await?)?;
    let prometheus = Prometheus::start(&cluster, Some(&succeed(&cluster, "ca show").await?)).await?;
    prometheus.wait_for_alert("MesarchNotDiscovered", true).await?;
    admit(&cluster, &prometheus, 5.0).await?;
    prometheus.wait_for_alert("MesarchNotDiscovered", false).await?;
    prometheus.wait_for_alert("MesarchWatchdog", true).await?;

    let _waiting = fill(&cluster, &prometheus).await?;
    check_metrics(&cluster, &prometheus).await?;
    wait_within_guarantee(&cluster, &prometheus).await?;
    flood(&cluster, &prometheus).await?;
    lose_masters(&mut cluster, &prometheus).await?;
    lose_agents(&mut cluster, &prometheus).await?;
    ensure!(agents[0]["has_limits"] == true, "only agents with control groups measure their tasks");
    dashboards::check_queries(&prometheus).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system: needs control groups and Prometheus"]
async fn alerts_and_dashboards_show_a_full_cluster_that_loses_masters_and_agents() {
    watch_a_cluster().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system: needs Prometheus"]
async fn a_drain_that_waits_for_an_absent_framework_raises_an_alert_and_can_be_taken_back() -> Result<()> {
    let cluster = Cluster::start(1, 1, secure()).await?;
    drop(LongRunningTask::start_in(&cluster, "absent", 600.0).await?);
    succeed(&cluster, "drain 1-S0 --yes").await?;
    let prometheus = Prometheus::start(&cluster, Some(&succeed(&cluster, "ca show").await?)).await?;
    admit(&cluster, &prometheus, 2.0).await?;
    prometheus.wait_for_alert("MesarchDrainStuck", true).await?;
    ensure!(succeed(&cluster, "status").await?.contains("waits for absent"));
    succeed(&cluster, "reactivate 1-S0").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system: needs Prometheus and OpenSSL"]
async fn alerts_name_a_certificate_that_expires_and_an_agent_that_only_the_masters_reach() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut openssl = Command::new("openssl");
    let request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -subj /CN=site \
                   -addext subjectAltName=DNS:ui.example.org -keyout key -out cert";
    openssl.args(request.split(' ')).current_dir(&folder);
    let created = finish(openssl).await?;
    ensure!(created.status == 0, "{created:?}");

    let flag = |name| format!("--tls-{name}={}", folder.path().join(name).display());
    let settings = Settings {
        master_flags: vec![flag("cert"), flag("key"), "--max-agent-ping-timeouts=100".to_owned()],
        ..secure()
    };
    let cluster = Cluster::start(1, 1, settings).await?;
    let prometheus = Prometheus::start(&cluster, Some(&succeed(&cluster, "ca show").await?)).await?;
    admit(&cluster, &prometheus, 2.0).await?;
    prometheus.wait_for_alert("MesarchCertificateExpires", true).await?;

    // A frozen agent fails its scrapes seconds before the masters miss it.
    prometheus.expect(&["MesarchAgentNotScraped"], async { cluster.agents[0].pause() }).await
}

//! The disks of all masters return to the time before a deploy. The agents keep the newer instances.

use std::{fs, process::Command};

use anyhow::{Result, ensure};
use mesarch_client::{
    builders::{framework, scalar},
    v1::{CommandInfo, TaskInfo},
};
use mesarch_proto::{
    cluster::{Kind, NameRequest},
    stack::{Definition, Service, change_request::Change},
};
use mesarch_testkit::{Cluster, Settings, wait_for};

use crate::support::command::run;

/// Deploys two replicas that each append their release to the file `starts`. Waits until both are ready.
async fn deploy(cluster: &Cluster, release: &str) -> Result<()> {
    let command = format!("echo {release} >> {}/starts; exec sleep 600", cluster.dir().display());
    let task = TaskInfo {
        command: Some(CommandInfo { value: Some(command), ..CommandInfo::default() }),
        resources: vec![scalar("cpus", 0.1), scalar("mem", 32.0)],
        ..TaskInfo::default()
    };
    let service =
        Service { name: "web".to_owned(), task: Some(task), replicas: Some(2), ..Service::default() };
    let definition =
        Definition { services: vec![service], user: framework("").user, ..Definition::default() };

    // A restored cluster first waits for the reports of its agents.
    wait_for(&format!("the deploy of {release}"), async || {
        cluster.operator().change_stack("shop", Change::Deploy(definition.clone())).await.ok()
    })
    .await?;

    let request = NameRequest { kind: Kind::Stack.into(), name: "shop".to_owned(), ..NameRequest::default() };
    wait_for(&format!("the release {release}"), async || {
        let stack = cluster.operator().find(&request).await.ok()?.stacks.pop()?;
        let has_started = starts(cluster).matches(release).count() >= 2;
        (has_started && stack.services.first()?.ready == 2 && running_tasks(cluster).await? == 2)
            .then_some(())
    })
    .await
}

async fn running_tasks(cluster: &Cluster) -> Option<usize> {
    let tasks = cluster.operator().get_json("/tasks").await.ok()?;
    Some(tasks["tasks"].as_array()?.iter().filter(|task| task["state"] == "TASK_RUNNING").count())
}

fn starts(cluster: &Cluster) -> String {
    fs::read_to_string(cluster.dir().join("starts")).unwrap_or_default()
}

async fn mesarch(cluster: &Cluster, arguments: &[&str]) -> Result<String> {
    let masters = cluster.addresses().join(",");
    Ok(run(&masters, arguments).await?.out)
}

/// Waits until `status` contains all of these texts, and returns it.
async fn status_with(cluster: &Cluster, texts: &[&str]) -> Result<String> {
    wait_for(&format!("a status with {texts:?}"), async || {
        let status = mesarch(cluster, &["status"]).await.ok()?;
        texts.iter().all(|text| status.contains(text)).then_some(status)
    })
    .await
}

async fn reset_the_disk(elections: usize) -> Result<()> {
    let mut cluster = Cluster::start(1, 2, Settings::default()).await?;
    deploy(&cluster, "old").await?;

    let copy = cluster.dir().join("copy");
    cluster.masters[0].kill()?;
    ensure!(Command::new("cp").arg("-a").arg(cluster.data_dir(0)).arg(&copy).status()?.success());
    for _ in 0..elections {
        cluster.masters[0].start()?;
        cluster.wait_until_complete().await?;
        cluster.masters[0].kill()?;
    }
    cluster.masters[0].start()?;
    cluster.wait_until_complete().await?;
    deploy(&cluster, "new").await?;

    cluster.masters[0].kill()?;
    fs::remove_dir_all(cluster.data_dir(0))?;
    fs::rename(&copy, cluster.data_dir(0))?;
    cluster.masters[0].start()?;
    let status = status_with(&cluster, &["lost changes, as reported by 2 agents", "shop is paused"]).await?;
    ensure!(!status.contains("Check the machine"), "{status}");

    let backup = cluster.dir().join("backup");
    mesarch(&cluster, &["snapshot", "save", &backup.display().to_string()]).await?;
    cluster.masters[0].kill()?;
    cluster.restore_master(0, &backup)?;
    cluster.wait_until_complete().await?;
    let status = status_with(&cluster, &["restored from a backup"]).await?;
    ensure!(!status.contains("lost changes"), "{status}");
    ensure!(starts(&cluster) == "old\nold\nnew\nnew\n", "{}", starts(&cluster));

    deploy(&cluster, "next").await?;
    status_with(&cluster, &["No problems"]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_outdated_master_replaces_no_instance_and_a_restore_ends_the_alarm() {
    reset_the_disk(0).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn agents_that_know_a_later_term_report_lost_history_too() {
    reset_the_disk(3).await.unwrap();
}

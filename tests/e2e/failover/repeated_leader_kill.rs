//! The leader is killed again and again while tasks are launched.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use mesarch_client::builders::framework;
use mesarch_client::scheduler::{Event, Options, Scheduler};
use mesarch_testkit::{Cluster, Settings, wait_for};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::support::allocation::check_allocation;
use crate::support::task_load::TaskLoad;

const CPUS: f64 = 4.0;

/// Starts a framework that declines all offers, and returns its number of offers.
async fn bystander(masters: Vec<String>) -> Result<(watch::Receiver<usize>, JoinHandle<()>)> {
    let mut scheduler = Scheduler::connect(Options::new(masters, framework("bystander"))).await?;
    let (sender, offers) = watch::channel(0);
    let task = tokio::spawn(async move {
        while let Ok(event) = scheduler.next().await {
            if let Event::Offers(offers) = event {
                sender.send_modify(|count| *count += offers.len());
                // Declining an offer that became invalid at a failover may fail.
                drop(scheduler.calls().decline_all(&offers, Some(Duration::from_millis(200))).await);
            }
        }
    });
    Ok((offers, task))
}

async fn kill_the_leader_again_and_again(kills: usize) -> Result<()> {
    let settings =
        Settings { agent_flags: vec![format!("--resources=cpus:{CPUS};mem:2048")], ..Settings::default() };
    let mut cluster = Cluster::start(3, 1, settings).await?;
    let file = cluster.dir().join("marks");
    let load = Arc::new(TaskLoad::start(cluster.addresses(), &file, "sleep 0.1").await?);
    let (mut offers, bystander) = bystander(cluster.addresses()).await?;
    for round in 0..kills {
        // The kill comes at a different point between launches in each round.
        load.resume_launching();
        load.wait_for_more(1 + 3 * (round % 5)).await?;
        let dead = cluster.kill_leader().await?;
        let state =
            wait_for("a state from the next leader", async || cluster.operator().state().await.ok()).await?;
        check_allocation(&state)?;
        load.check_all_known().await?;
        offers.mark_unchanged();
        cluster.masters[dead].start()?;
        wait_for("an offer to everyone", async || offers.has_changed().ok()?.then_some(())).await?;
        load.wait_for_offers(1).await?;
        // The master replays its log. Launches in that time would make each restart longer than the one
        // before.
        load.stop_launching();
        cluster.wait_until_joined(dead).await?;
        check_allocation(&cluster.operator().state().await?)?;
    }
    cluster.wait_until_ready().await?;
    load.settle().await?;
    check_allocation(&cluster.operator().state().await?)?;
    bystander.abort();
    load.check()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_leader_crashes_neither_lose_nor_repeat_tasks() {
    kill_the_leader_again_and_again(3).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_masters_keep_all_tasks_when_two_leaders_stay_dead() -> Result<()> {
    let mut cluster = Cluster::start(5, 1, Settings::default()).await?;
    let load = TaskLoad::start(cluster.addresses(), &cluster.dir().join("marks"), "sleep 0.1").await?;
    load.wait_for_more(2).await?;

    for _ in 0..2 {
        cluster.kill_leader().await?;
        cluster.wait_for_leader().await?;
        load.check_all_known().await?;
        load.wait_for_more(2).await?;
    }

    load.stop_launching();
    load.settle().await?;
    check_allocation(&cluster.operator().state().await?)?;
    load.check()
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "long"]
    async fn twenty_leader_crashes_neither_lose_nor_repeat_tasks() {
        kill_the_leader_again_and_again(20).await.unwrap();
    }
}

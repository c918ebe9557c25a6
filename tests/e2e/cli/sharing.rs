//! Services and large jobs beside a queue, on real clusters. The simulator has the other cases.

use std::time::Duration;

use anyhow::{Result, ensure};
use mesarch_testkit::wait_for_within;

use super::daily_work::cluster;

const SERVICE: &str = r#"
name: shop
services:
  web:
    command: [sleep, "600"]
    deploy: { resources: { reservations: { cpus: "3" } } }
"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_waiting_service_gets_a_new_agent_before_the_queue() -> Result<()> {
    let (cluster, shell) = cluster(1, 1, &["--resources=cpus:2"]).await?;
    shell.out("policy set priority").await?;
    shell.out("priority set web=100").await?;
    shell.out("run --detach --role batch --tasks 100 --cpus 1 sleep 600").await?;
    shell.shows("job list", &["2 running, 98 queued"]).await?;

    let path = cluster.dir().join("shop.yml");
    std::fs::write(&path, SERVICE)?;
    shell.out(&format!("stack deploy --detach --team web {}", path.display())).await?;

    let mut large = cluster.spare_agent(0, "large")?;
    large.forget_flag("--resources");
    large.add_flag("--resources=cpus:4");
    large.start()?;
    shell.shows("get tasks --state running", &["web.1"]).await?;
    shell.shows("job list", &["3 running, 97 queued"]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn gangs_that_wait_for_a_long_task_let_others_run_once_that_is_a_minute_old() -> Result<()> {
    let (_cluster, shell) = cluster(1, 3, &["--resources=cpus:4"]).await?;
    shell.out("run --detach --launch-timeout 1m --role long --cpus 1 sleep 600").await?;
    for _ in 0..3 {
        shell.out("run --detach --role lab --gang --tasks 3 --cpus 4 true").await?;
    }

    // A task that overtakes the gangs earns them a hold.
    shell.out("run --role other --cpus 1 true").await?;
    wait_for_within(Duration::from_secs(40), "a hold", async || {
        shell.out("queue").await.ok().filter(|queue| queue.contains("room is held for it"))
    })
    .await?;

    shell.out("run --detach --role other --name small --tasks 11 --cpus 1 sleep 600").await?;
    shell.shows("job status small", &["the free room is held for run-true-", "expected to end in"]).await?;
    ensure!(!shell.out("job list").await?.contains("11 running"));
    wait_for_within(Duration::from_secs(90), "tasks on all free CPUs", async || {
        shell.out("job list").await.ok().filter(|jobs| jobs.contains("11 running"))
    })
    .await?;
    Ok(())
}

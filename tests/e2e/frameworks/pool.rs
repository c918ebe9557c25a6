//! The pool of the Rust SDK with real masters and agents.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use mesarch_client::config::Config;
use mesarch_client::pool::{OutputError, Pool, PoolError, PoolOptions, Task, TaskHandle, TaskResult};
use mesarch_client::v1::TaskState;
use mesarch_testkit::{Cluster, Settings, wait_for_within};
use tokio::time::timeout;

use crate::e2e::security::administer;

const DEADLINE: Duration = Duration::from_secs(60);

/// Starts a cluster whose only agent has 4 CPUs.
async fn start(masters: usize) -> Result<Cluster> {
    let agent_flags = vec!["--resources=cpus:4;mem:2048".to_owned()];
    Cluster::start(masters, 1, Settings { secure: true, agent_flags, ..Settings::default() }).await
}

fn options(cluster: &Cluster) -> PoolOptions {
    PoolOptions::new("pool", cluster.addresses(), cluster.access().clone())
}

async fn result(handle: &TaskHandle) -> Result<TaskResult> {
    Ok(timeout(DEADLINE, handle.result()).await??)
}

async fn wait_for_lines(file: &Path, count: usize) -> Result<()> {
    wait_for_within(DEADLINE, &format!("{count} starts"), async || {
        (std::fs::read_to_string(file).ok()?.lines().count() >= count).then_some(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn tasks_run_once_each_across_killed_and_frozen_leaders() -> Result<()> {
    const ROUND: usize = 16;
    let mut cluster = start(3).await?;
    let pool = Pool::connect(options(&cluster)).await?;
    let starts = cluster.dir().join("starts");

    for (round, freezes) in [false, false, true].into_iter().enumerate() {
        let leader = cluster.wait_for_leader().await?;
        let mut handles = Vec::new();
        for index in 0..ROUND {
            let command = format!("echo {} >>{}; sleep 0.{index}", round * ROUND + index, starts.display());
            handles.push(pool.submit(Task::shell(command).cpus(1.0))?);
        }

        // By now, some tasks have ended, some run, and the others wait.
        wait_for_lines(&starts, round * ROUND + 5).await?;
        if freezes {
            cluster.masters[leader].pause()?;
        } else {
            cluster.masters[leader].kill()?;
        }
        for handle in &handles {
            let ended = result(handle).await?;
            ensure!(ended.is_success(), "{ended:?}");
        }

        if freezes {
            cluster.masters[leader].resume()?;
        } else {
            cluster.masters[leader].start()?;
        }
        cluster.wait_until_complete().await?;
    }
    pool.close().await?;

    let mut started =
        std::fs::read_to_string(starts)?.lines().map(str::parse).collect::<Result<Vec<usize>, _>>()?;
    started.sort_unstable();
    ensure!(started.iter().copied().eq(0..3 * ROUND), "{started:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_preempted_task_runs_again_until_it_is_cancelled() -> Result<()> {
    let cluster = start(1).await?;
    let borrower = Pool::connect(PoolOptions { preemptible: true, ..options(&cluster) }).await?;
    let regular = Pool::connect(options(&cluster)).await?;
    let starts = cluster.dir().join("starts");
    let endless = Task::shell(format!("echo >>{}; exec sleep 600", starts.display())).cpus(4.0);

    let victim = borrower.submit(endless.clone())?;
    wait_for_lines(&starts, 1).await?;
    let urgent = Task::program(["sh", "-c", "test $PORT0 -gt 0 && exit $CODE"]).ports(1).env("CODE", "3");
    let ended = result(&regular.submit(urgent)?).await?;
    ensure!(ended.exit_code == Some(3), "{ended:?}");

    wait_for_lines(&starts, 2).await?;
    victim.cancel();
    let ended = result(&victim).await?;
    ensure!(ended.state == TaskState::TaskKilled && ended.attempts >= 2, "{ended:?}");

    // Closing a pool kills its tasks, long before the failover timeout.
    let abandoned = regular.submit(endless)?;
    ensure!(timeout(DEADLINE, abandoned.started()).await?);
    regular.close().await?;
    ensure!(matches!(abandoned.result().await, Err(PoolError::Closed)));
    wait_for_within(DEADLINE / 2, "the end of all tasks", async || {
        (cluster.executor_processes() == 0).then_some(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn later_tasks_pass_one_that_fits_no_agent() -> Result<()> {
    let cluster = start(1).await?;
    let pool = Pool::connect(options(&cluster)).await?;
    pool.submit(Task::shell("true").cpus(1e9).mem_mb(1e9).gpus(u32::MAX))?;

    let ended = result(&pool.submit(Task::shell("true"))?).await?;
    ensure!(ended.is_success(), "{ended:?}");
    Ok(pool.close().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn later_tasks_pass_one_that_exceeds_the_limit_of_its_team() -> Result<()> {
    let cluster = start(1).await?;
    let options = options_of_member(&cluster).await?;
    administer(&cluster, &["quota", "set", "lab", "--limit=cpus:1"]).await?;
    let pool = Pool::connect(options).await?;
    pool.submit(Task::shell("true").cpus(2.0))?;

    // The first small task may get the offer that the large one has asked for.
    for _ in 0..2 {
        let ended = result(&pool.submit(Task::shell("true").cpus(0.1))?).await?;
        ensure!(ended.is_success(), "{ended:?}");
    }
    Ok(pool.close().await?)
}

/// Adds the member `ann` of a team, and returns options with a token that is in the file `token`.
async fn options_of_member(cluster: &Cluster) -> Result<PoolOptions> {
    administer(cluster, &["team", "add", "lab", "--agent-network"]).await?;
    let file = cluster.dir().join("token");
    std::fs::write(&file, administer(cluster, &["user", "add", "ann", "--team", "lab"]).await?)?;

    let token = Some(format!("file://{}", file.display()).into());
    let access = Config { token, ..Config::read(&cluster.admin_config())? }.access()?;
    Ok(PoolOptions { access, ..options(cluster) })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_pool_waits_for_a_new_token_until_its_failover_timeout() -> Result<()> {
    let cluster = start(1).await?;
    let options = options_of_member(&cluster).await?;
    let patient = Pool::connect(PoolOptions { failover_timeout: 10 * DEADLINE, ..options.clone() }).await?;
    let impatient =
        Pool::connect(PoolOptions { failover_timeout: Duration::from_secs(1), ..options }).await?;
    let endless = patient.submit(Task::shell("exec sleep 600"))?;
    ensure!(timeout(DEADLINE, endless.started()).await?);
    let abandoned = impatient.submit(Task::shell("true").cpus(99.0))?;

    let token = administer(&cluster, &["user", "reset", "ann"]).await?;
    let later = patient.submit(Task::shell("true"))?;
    let refused = timeout(DEADLINE, abandoned.result()).await?;
    ensure!(refused.as_ref().is_err_and(|error| error.to_string().contains("(401)")), "{refused:?}");

    std::fs::write(cluster.dir().join("token"), token)?;
    ensure!(result(&later).await?.is_success());
    endless.cancel();
    let ended = result(&endless).await?;
    ensure!(ended.state == TaskState::TaskKilled, "{ended:?}");
    Ok(patient.close().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_result_gives_its_output_after_the_pool_has_ended() -> Result<()> {
    let cluster = start(1).await?;
    let pool = Pool::connect(options_of_member(&cluster).await?).await?;
    let ended = result(&pool.submit(Task::shell("echo rotated >stdout.1; echo out; echo err >&2"))?).await?;
    let silent = result(&pool.submit(Task::shell("rm stdout"))?).await?;
    pool.close().await?;

    ensure!(ended.stdout().await? == b"rotated\nout\n");
    ensure!(ended.stderr().await? == b"err\n");
    ensure!(matches!(silent.stdout().await, Err(OutputError::Missing)));
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "long"]
    async fn a_job_that_lasts_ten_times_its_wait_stays_near_its_data() -> Result<()> {
        const TASKS_PER_HOST: usize = 100;
        let mut settings =
            Settings { agent_flags: vec!["--resources=cpus:1;mem:512".to_owned()], ..Settings::default() };
        for agent in ["agent-1", "agent-2", "agent-3"] {
            settings.node_flags.push((agent.to_owned(), format!("--hostname={agent}.localhost")));
        }
        let cluster = Cluster::start(1, 3, settings).await?;
        let pool = Pool::connect(options(&cluster)).await?;

        // Each host runs its tasks one after another. The third agent has no data, and is always on offer.
        let mut handles = Vec::new();
        for host in ["agent-1.localhost", "agent-2.localhost"] {
            for _ in 0..TASKS_PER_HOST {
                handles.push((
                    host,
                    pool.submit(Task::shell("sleep 1").prefer([host], Duration::from_secs(10)))?,
                ));
            }
        }

        let mut local = 0;
        for (host, handle) in &handles {
            local += usize::from(result(handle).await?.hostname.as_deref() == Some(host));
        }
        println!("{local} of {} tasks were local", handles.len());
        ensure!(local * 100 >= handles.len() * 95);
        Ok(pool.close().await?)
    }
}
